//! Assignments, ordered groups, dead letters and pulls, through every node and across leader changes.

use std::collections::BTreeSet;
use std::time::Duration;

use mq_broker::Config;
use mq_protocol::cluster::PutSubscriptionGroupRequest;
use mq_protocol::v2;
use mq_protocol::v2::pull_message_response::Content;
use mq_timing::{DEADLINE, speed_bound};

use crate::receiving::{LONG_POLL_MS, wake_bound};
use crate::support::{
    Client, OK, admin, attempt, cluster, code, handle, make_leader, message, put_group, put_ordered_group,
    put_topic, receive, receive_and_hold, resource, stable_leader, start, started_with, wait_for_leader,
};

pub fn duration(ms: u64) -> Option<prost_types::Duration> {
    let nanos = i32::try_from(ms % 1_000 * 1_000_000).expect("in range");
    Some(prost_types::Duration { seconds: i64::try_from(ms / 1_000).expect("in range"), nanos })
}

pub async fn put(config: &Config, request: PutSubscriptionGroupRequest) {
    let result = admin(config).put_subscription_group(request).await.expect("a response").into_inner();
    assert_eq!(result.code, OK, "{}", result.message);
}

pub fn grouped(topic: &str, message_group: &str, body: &str) -> v2::Message {
    let mut message = message(topic, body.to_owned());
    if let Some(system) = &mut message.system_properties {
        system.message_type = v2::MessageType::Fifo as i32;
        system.message_group = Some(message_group.to_owned());
    }
    message
}

pub fn bodies(messages: &[v2::Message]) -> Vec<String> {
    messages.iter().map(|message| String::from_utf8_lossy(&message.body).into_owned()).collect()
}

pub fn named_queue(topic: &str, id: i32) -> Option<v2::MessageQueue> {
    Some(v2::MessageQueue { topic: resource(topic), id, ..Default::default() })
}

pub async fn forward(client: &Client, group: &str, message: &v2::Message) -> i32 {
    let request = v2::ForwardMessageToDeadLetterQueueRequest {
        group: resource(group),
        topic: message.topic.clone(),
        receipt_handle: handle(message),
        message_id: message.system_properties.clone().unwrap_or_default().message_id,
        delivery_attempt: attempt(message),
        max_delivery_attempts: 3,
        ..Default::default()
    };
    let mut stub = client.stub.clone();
    let response =
        stub.forward_message_to_dead_letter_queue(client.request(request)).await.expect("a response");
    code(&response.into_inner().status)
}

/// An assignment names a broker group at its leader's address.
#[tokio::test(flavor = "multi_thread")]
async fn every_node_assigns_the_same_queues() {
    let (_env, configs, brokers) = started_with(3, stable_leader).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    put_ordered_group(&configs[0], "o").await;
    let mut responses = Vec::new();
    for config in &configs {
        let client = Client::for_node(config);
        // Followers may apply the topic and group slightly later.
        crate::support::wait_until("every node has the topic and group", async || {
            brokers.iter().all(|broker| {
                let mut groups = broker.groups().iter();
                groups.all(|group| {
                    group.topic("", "t").is_some() && group.subscription_group("", "o").is_some()
                })
            })
        })
        .await;
        let query = async |group: &str, topic: &str| {
            let request = v2::QueryAssignmentRequest {
                topic: resource(topic),
                group: resource(group),
                endpoints: None,
            };
            client
                .stub
                .clone()
                .query_assignment(client.request(request))
                .await
                .expect("a response")
                .into_inner()
        };
        let all = query("g", "t").await;
        assert_eq!((code(&all.status), all.assignments.len()), (OK, 1));
        let per_queue = query("o", "t").await;
        assert_eq!((code(&per_queue.status), per_queue.assignments.len()), (OK, 4));
        assert_eq!(code(&query("g", "nowhere").await.status), 40_402);
        assert_eq!(code(&query("", "t").await.status), 40_003);
        responses.push((all.assignments, per_queue.assignments));
    }
    assert!(responses.iter().all(|response| *response == responses[0]), "{responses:?}");
    let queue = responses[0].0[0].message_queue.clone().expect("a queue");
    assert_eq!((queue.id, queue.permission()), (-1, v2::Permission::ReadWrite));
    crate::support::stop(brokers).await;
}

/// A pending long poll gets the next message as soon as the previous one is acked, not at its timeout.
#[tokio::test(flavor = "multi_thread")]
async fn ack_in_an_ordered_group_wakes_a_long_poll() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = cluster(dir.path(), 1).remove(0);
    let brokers = start(std::slice::from_ref(&config)).await;
    put_topic(&config, "f", v2::MessageType::Fifo).await;
    put_ordered_group(&config, "o").await;
    let mut client = Client::for_node(&config);
    client.timeout = DEADLINE;
    for number in 0..2 {
        client.store(grouped("f", "only", &number.to_string())).await;
    }
    let (_, held) = client.receive(receive_and_hold("o", "f", 3_000)).await;
    assert_eq!(bodies(&held), ["0"]);
    let start_time = std::time::Instant::now();
    let waiting = client.receive(receive_and_hold("o", "f", LONG_POLL_MS));
    let acking = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert_eq!(code(&client.ack("o", &held[0]).await.status), OK);
    };
    let ((status, next), ()) = tokio::join!(waiting, acking);
    assert_eq!((status, bodies(&next)), (OK, vec!["1".to_owned()]));
    assert!(start_time.elapsed() < wake_bound(Duration::from_secs(8)), "{:?}", start_time.elapsed());
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn order_is_kept_across_a_leader_change_with_a_message_in_flight() {
    let (_env, configs, brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "f", v2::MessageType::Fifo).await;
    put_ordered_group(&configs[0], "o").await;
    let clients: Vec<_> = configs.iter().map(Client::for_node).collect();
    // One request with several messages, then one by one through every node.
    let first = clients[0].send_all((0..3).map(|n| grouped("f", "only", &n.to_string())).collect()).await;
    assert_eq!(code(&first.into_inner().status), OK);
    for number in 3..9 {
        clients[number % 3].store(grouped("f", "only", &number.to_string())).await;
    }
    let conflict = clients[0].send(message("f", "no message group")).await;
    assert_eq!(code(&conflict.status), 40_014);
    let old = wait_for_leader(&brokers).await;
    let held = clients[(old + 1) % 3].receive(receive_and_hold("o", "f", 3_000)).await;
    assert_eq!(
        (held.0, bodies(&held.1)),
        (OK, vec!["0".to_owned()]),
        "one in-flight message per message group"
    );
    make_leader(&configs, &brokers, (old + 1) % 3).await;
    let (status, none) = clients[old].receive(receive_and_hold("o", "f", 600)).await;
    assert_eq!((status, none.len()), (40_401, 0), "still locked under the new leader");
    assert_eq!(code(&clients[old].ack("o", &held.1[0]).await.status), OK);
    for number in 1..9 {
        let client = &clients[number % 3];
        let (status, messages) = client.receive(receive_and_hold("o", "f", 5_000)).await;
        assert_eq!((status, bodies(&messages)), (OK, vec![number.to_string()]));
        assert_eq!(code(&client.ack("o", &messages[0]).await.status), OK);
    }
    crate::support::stop(brokers).await;
}

/// The leader changes between the two requests. The single dead letter keeps its origin.
#[tokio::test(flavor = "multi_thread")]
async fn dead_lettering_a_message_twice_stores_one_copy() {
    let (_env, configs, brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    put_group(&configs[0], "reader").await;
    let clients: Vec<_> = configs.iter().map(Client::for_node).collect();
    let mut sent = message("t", "give up");
    sent.user_properties.insert("price".into(), "7".into());
    if let Some(system) = &mut sent.system_properties {
        (system.tag, system.keys) = (Some("tag".into()), vec!["k1".into(), "k2".into()]);
    }
    clients[0].store(sent.clone()).await;
    let (_, messages) = clients[1].receive(receive_and_hold("g", "t", 3_000)).await;
    assert_eq!(messages.len(), 1);
    let old = wait_for_leader(&brokers).await;
    assert_eq!(forward(&clients[(old + 1) % 3], "g", &messages[0]).await, OK);
    make_leader(&configs, &brokers, (old + 1) % 3).await;
    assert_eq!(forward(&clients[old], "g", &messages[0]).await, OK, "retried under a new leader");
    assert_eq!(code(&clients[0].ack("g", &messages[0]).await.status), OK, "the delivery is already complete");
    let (status, dead) = clients[2].receive(receive_and_hold("reader", "%DLQ%g", 5_000)).await;
    assert_eq!((status, dead.len()), (OK, 1));
    let (original, copy) =
        (sent.system_properties.unwrap_or_default(), dead[0].system_properties.clone().unwrap_or_default());
    let origin = copy.dead_letter_queue.expect("an origin");
    assert_eq!((origin.topic.as_str(), &origin.message_id), ("t", &original.message_id));
    assert_eq!(
        (&copy.tag, &copy.keys, &copy.message_id),
        (&original.tag, &original.keys, &original.message_id)
    );
    assert_eq!((&dead[0].body, &dead[0].user_properties), (&sent.body, &sent.user_properties));
    assert_eq!(copy.delivery_attempt, Some(2), "one attempt on the original topic plus this one");
    assert_eq!(code(&clients[0].ack("reader", &dead[0]).await.status), OK);
    let (status, none) = clients[0].receive(receive_and_hold("reader", "%DLQ%g", 600)).await;
    assert_eq!((status, none.len()), (40_401, 0), "one copy");
    assert_eq!(
        forward(&clients[0], "g", &v2::Message { topic: resource("t"), ..Default::default() }).await,
        40_013
    );
    crate::support::stop(brokers).await;
}

/// After three deliveries the message is dead-lettered without a further receive from its group.
#[tokio::test(flavor = "multi_thread")]
async fn message_is_dead_lettered_when_its_attempts_are_exhausted() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut configs = cluster(dir.path(), 1);
    configs[0].limits.invisible_ms_min = 200;
    let brokers = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put(
        &configs[0],
        PutSubscriptionGroupRequest { name: "g".into(), max_attempts: Some(3), ..Default::default() },
    )
    .await;
    put_group(&configs[0], "reader").await;
    let client = Client::for_node(&configs[0]);
    client.store(message("t", "m")).await;
    for number in 1..=3 {
        let short = v2::ReceiveMessageRequest {
            invisible_duration: duration(200),
            ..receive("g", "t", LONG_POLL_MS)
        };
        let (_, messages) = client.receive(short).await;
        assert_eq!(messages.iter().map(attempt).collect::<Vec<_>>(), [number]);
    }
    let start_time = std::time::Instant::now();
    // The dead-letter topic is created with its first message.
    let created = async || brokers[0].groups().with_topic("", "%DLQ%g").is_some();
    crate::support::wait_until("the dead-letter topic exists", created).await;
    let (_, dead) = client.receive(receive_and_hold("reader", "%DLQ%g", LONG_POLL_MS)).await;
    assert!(start_time.elapsed() < speed_bound(Duration::from_secs(5)), "{:?}", start_time.elapsed());
    assert_eq!(bodies(&dead), ["m"]);
    let (status, none) = client.receive(receive_and_hold("g", "t", 600)).await;
    assert_eq!((status, none.len()), (40_401, 0));
    crate::support::stop(brokers).await;
}

pub async fn pull(
    client: &Client,
    offset: i64,
    filter: Option<v2::FilterExpression>,
) -> (i32, Vec<v2::Message>, i64) {
    let request = v2::PullMessageRequest {
        group: resource("g"),
        message_queue: named_queue("t", 0),
        offset,
        batch_size: 2,
        filter_expression: filter,
        long_polling_timeout: duration(300),
    };
    let mut stream =
        client.stub.clone().pull_message(client.request(request)).await.expect("a response").into_inner();
    let (mut status, mut messages, mut next) = (0, Vec::new(), -1);
    while let Some(item) = stream.message().await.expect("a stream") {
        match item.content {
            Some(Content::Status(found)) => status = found.code,
            Some(Content::Message(message)) => messages.push(message),
            Some(Content::NextOffset(offset)) => next = offset,
            None => panic!("an item without content"),
        }
    }
    (status, messages, next)
}

/// Disables broadcasting for the group and checks that every node rejects pulls.
async fn check_pull_requires_broadcast(config: &Config, clients: &[Client]) {
    let request = mq_protocol::cluster::PutSubscriptionGroupRequest {
        name: "g".into(),
        broadcast_enabled: Some(false),
        ..Default::default()
    };
    let result = admin(config).put_subscription_group(request).await.expect("a response").into_inner();
    assert_eq!((result.code, result.changed), (OK, true), "{}", result.message);
    for client in clients {
        assert_eq!(
            pull(client, 0, None).await.0,
            40_300,
            "pulling would deliver every message to each consumer"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pull_and_offset_requests_work_through_every_node() {
    let (_env, configs, brokers) = crate::support::started(3).await;
    let queues =
        mq_protocol::cluster::PutTopicRequest { name: "t".into(), queues: Some(1), ..Default::default() };
    assert_eq!(admin(&configs[0]).put_topic(queues).await.expect("a response").into_inner().code, OK);
    put_group(&configs[0], "g").await;
    let clients: Vec<_> = configs.iter().map(Client::for_node).collect();
    for number in 0..4 {
        clients[0].store(message("t", number.to_string())).await;
    }
    let get = async |client: &Client| {
        let request = v2::GetOffsetRequest { group: resource("g"), message_queue: named_queue("t", 0) };
        let response =
            client.stub.clone().get_offset(client.request(request)).await.expect("a response").into_inner();
        (code(&response.status), response.offset)
    };
    let update = async |client: &Client, offset| {
        let request =
            v2::UpdateOffsetRequest { group: resource("g"), message_queue: named_queue("t", 0), offset };
        let response = client.stub.clone().update_offset(client.request(request)).await.expect("a response");
        code(&response.into_inner().status)
    };
    let query = async |client: &Client, policy: v2::QueryOffsetPolicy| {
        let request = v2::QueryOffsetRequest {
            message_queue: named_queue("t", 0),
            query_offset_policy: policy as i32,
            timestamp: None,
        };
        let response =
            client.stub.clone().query_offset(client.request(request)).await.expect("a response").into_inner();
        (code(&response.status), response.offset)
    };
    assert_eq!(get(&clients[0]).await.0, 40_404);
    for (number, client) in (0..).zip(&clients) {
        let (status, messages, next) = pull(client, number, None).await;
        assert_eq!((status, messages.len(), next), (OK, 2, number + 2));
        assert_eq!(pull(client, 4, None).await, (40_401, vec![], 4));
        assert_eq!(pull(client, 7, None).await, (40_019, vec![], 4));
        assert_eq!(query(client, v2::QueryOffsetPolicy::Beginning).await, (OK, 0));
        assert_eq!(query(client, v2::QueryOffsetPolicy::End).await, (OK, 4));
        assert_eq!(
            query(client, v2::QueryOffsetPolicy::Timestamp).await.0,
            40_000,
            "the timestamp is missing"
        );
        assert_eq!(update(client, number + 1).await, OK);
        for other in &clients {
            assert_eq!(get(other).await, (OK, number + 1));
        }
        assert_eq!(update(client, 9).await, 40_019);
        assert_eq!(update(client, -1).await, 40_000);
        let broken =
            v2::FilterExpression { r#type: v2::FilterType::Sql as i32, expression: "price >".into() };
        assert_eq!(pull(client, 0, Some(broken.clone())).await.0, 40_010);
        let invalid = v2::ReceiveMessageRequest { filter_expression: Some(broken), ..receive("g", "t", 300) };
        assert_eq!(client.receive(invalid).await.0, 40_010);
        let lite = v2::SyncLiteSubscriptionRequest { topic: resource("t"), ..Default::default() };
        let response =
            client.stub.clone().sync_lite_subscription(client.request(lite)).await.expect("a response");
        assert_eq!(code(&response.into_inner().status), 50_100);
    }
    let (_, rest) = clients[1].receive(receive_and_hold("g", "t", 2_000)).await;
    assert_eq!(bodies(&rest), ["3"], "delivery resumes at the committed offset");
    let ids: BTreeSet<_> = rest.iter().map(handle).collect();
    assert_eq!(ids.len(), 1);
    check_pull_requires_broadcast(&configs[0], &clients).await;
    assert_eq!(code(&clients[1].ack("g", &rest[0]).await.status), OK, "receives and acks still work");
    crate::support::stop(brokers).await;
}
