//! Advertised addresses that do not work from where the client stands, and large responses.

use std::net::TcpListener;
use std::time::Duration;

use mq_client::{BODY_BYTES_MAX, Client, FilterExpression, Message};
use mq_protocol::cluster::{FindMessagesRequest, PutTopicRequest, ReadQueueRequest};
use tokio::time::Instant;

use crate::mock::clock::simulate_time;
use crate::mock::messaging::ReceiveStep;
use crate::mock::{MockCluster, TOPIC, reserve_port};

const WAIT: Duration = Duration::from_secs(5);

fn client_of(mock: &MockCluster, node: usize) -> Client {
    Client::builder().brokers([mock.address(node)]).build().expect("valid address")
}

/// Uses a group whose members all advertise `advertised`, through a follower.
async fn use_through_a_follower(advertised: String) {
    let mock = MockCluster::start();
    mock.state.lock().advertised = vec![advertised.clone(); 3];
    mock.state.lock().receive.push_back(ReceiveStep::Messages(vec!["a"]));
    let (client, started) = (client_of(&mock, 1), Instant::now());
    let request = PutTopicRequest { name: TOPIC.into(), ..Default::default() };
    client.admin().put_topic(request).await.expect("created");
    assert_eq!(client.admin().topics("", false).await.expect("listed").len(), 1);
    let producer = client.producer().build().expect("valid settings");
    for _ in 0..20 {
        assert_eq!(producer.send(Message::new(TOPIC, "a")).await.expect("stored").attempts, 1);
    }
    let consumer = client.simple_consumer("readers").subscribe(TOPIC, FilterExpression::all());
    let consumer = consumer.build().expect("valid settings");
    let messages = consumer.receive(1, WAIT, WAIT).await.expect("receive");
    consumer.ack(&messages[0]).await.expect("acknowledged");
    consumer.close().await;
    assert!(started.elapsed() < Duration::from_secs(4), "{advertised}: {:?}", started.elapsed());
    assert!(mock.sends().iter().all(|send| send.node == 1 && !send.no_forward));
    let state = mock.state.lock();
    assert_eq!((state.topics.len(), state.log.len(), state.acked.len()), (1, 20, 1));
}

#[tokio::test]
async fn closed_or_silent_addresses_are_bypassed() {
    simulate_time();
    let socket = reserve_port();
    let address = socket.local_addr().expect("bound").to_string();
    use_through_a_follower(address.clone()).await;
    let _silent = socket.listen(128).expect("listens");
    use_through_a_follower(address).await;
}

#[tokio::test]
async fn status_of_unreachable_members_is_relayed() {
    simulate_time();
    let mock = MockCluster::start();
    let silent = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port"));
    let addresses = silent.iter().map(|listener| listener.local_addr().expect("bound").to_string());
    mock.state.lock().advertised = addresses.collect();
    let status = client_of(&mock, 1).admin().cluster_status().await.expect("status");
    assert_eq!(status.problems(), [""; 0]);
    let members = status.broker_groups[0].members.iter();
    let ids: Vec<_> = members.map(|view| view.status.as_ref().expect("relayed").node_id).collect();
    assert_eq!(ids, [1, 2, 3]);
}

#[tokio::test]
async fn another_cluster_at_the_advertised_address_is_left_alone() {
    simulate_time();
    let other = MockCluster::with_nodes(1);
    other.state.lock().receive.push_back(ReceiveStep::Messages(vec!["foreign"]));
    use_through_a_follower(other.address(0)).await;
    let state = other.state.lock();
    assert_eq!((state.topics.len(), state.sends.len(), state.receive.len()), (0, 0, 1));
}

#[tokio::test]
async fn follower_forwards_when_all_members_advertise_its_address() {
    simulate_time();
    let mock = MockCluster::start();
    mock.state.lock().advertised = vec![mock.address(1); 3];
    let producer = client_of(&mock, 1).producer().build().expect("valid settings");
    producer.send(Message::new(TOPIC, "a")).await.expect("stored");
    assert_eq!(mock.sends().iter().map(|send| send.no_forward).collect::<Vec<_>>(), [true, false]);
}

#[tokio::test]
async fn reachable_leader_is_used_directly() {
    simulate_time();
    let mock = MockCluster::start();
    let (producer, started) =
        (client_of(&mock, 1).producer().build().expect("valid settings"), Instant::now());
    while !mock.sends().last().is_some_and(|send| send.node == 0 && send.no_forward) {
        assert!(started.elapsed() < 4 * WAIT, "the sends are still forwarded");
        producer.send(Message::new(TOPIC, "a")).await.expect("stored");
    }
}

#[tokio::test]
async fn next_broker_forwards_when_one_fails() {
    simulate_time();
    let mut mock = MockCluster::start();
    mock.state.lock().advertised = vec![mock.address(0); 3];
    mock.kill(0);
    let client =
        Client::builder().brokers([mock.address(1), mock.address(2)]).build().expect("valid addresses");
    let producer = client.producer().build().expect("valid settings");
    producer.send(Message::new(TOPIC, "a")).await.expect("stored");
    mock.kill(1);
    producer.send(Message::new(TOPIC, "b")).await.expect("stored");
    assert_eq!(mock.log(), ["a", "b"]);
}

#[tokio::test]
async fn largest_message_is_received_and_queried() {
    let mock = MockCluster::with_nodes(1);
    let body: &'static str = "x".repeat(BODY_BYTES_MAX).leak();
    mock.state.lock().queried_body = Some(body);
    mock.state.lock().receive.push_back(ReceiveStep::Messages(vec![body]));
    let (client, admin) = (mock.client(), mock.client().admin());
    let consumer = client.simple_consumer("readers").subscribe(TOPIC, FilterExpression::all());
    let messages = consumer.build().expect("valid settings").receive(1, WAIT, WAIT).await.expect("receive");
    assert_eq!(messages[0].body().len(), BODY_BYTES_MAX);
    let read = admin.read_queue(ReadQueueRequest { from: 2, ..Default::default() }).await.expect("read");
    assert_eq!(read.records[0].body.len(), BODY_BYTES_MAX);
    let found = admin.find_messages(FindMessagesRequest::default()).await.expect("found");
    assert_eq!(found.messages[0].record.as_ref().map(|record| record.body.len()), Some(BODY_BYTES_MAX));
}
