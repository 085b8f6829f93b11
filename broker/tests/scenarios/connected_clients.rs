//! Listing connected clients through the admin API of each node.

use std::collections::BTreeMap;

use crate::support::{
    Client, OK, admin, cluster, code, join, message, put_group, put_topic, receive, resource, wait_until,
};
use crate::telemetry::command;
use mq_broker::Config;
use mq_protocol::cluster::list_clients_request::Of;
use mq_protocol::cluster::{ConnectedClient, ListClientsRequest};
use mq_protocol::v2;
use mq_protocol::v2::settings::PubSub;
use tokio_stream::wrappers::ReceiverStream;

async fn list_clients(config: &Config, of: Of) -> BTreeMap<String, ConnectedClient> {
    let request = ListClientsRequest { of: Some(of), ..Default::default() };
    let response = admin(config).list_clients(request).await.expect("a response").into_inner();
    assert_eq!(response.result.map(|result| result.code), Some(OK));
    assert_eq!(response.node, config.node);
    response.clients.into_iter().map(|client| (client.client_id.clone(), client)).collect()
}

async fn consumers(config: &Config) -> BTreeMap<String, ConnectedClient> {
    list_clients(config, Of::SubscriptionGroup("g".into())).await
}

fn client_with_id(config: &Config, id: &str) -> Client {
    let client = Client::for_node(config).with("x-mq-language", "JAVA").with("x-mq-client-version", "5.2.0");
    Client { id: id.to_owned(), ..client }
}

async fn check_producer_is_listed_by_topic(config: &Config) {
    let producer = client_with_id(config, "producer");
    producer.store(message("t", "m")).await;
    let publishing = v2::Publishing { topics: vec![resource("t").expect("a name")], ..Default::default() };
    let settings = v2::Settings {
        client_type: Some(v2::ClientType::Producer as i32),
        pub_sub: Some(PubSub::Publishing(publishing)),
        ..Default::default()
    };
    let (sender, stream) = tokio::sync::mpsc::channel(8);
    let responses = producer.stub.clone().telemetry(producer.request(ReceiverStream::new(stream))).await;
    sender.send(command(settings)).await.expect("open");
    responses.expect("open").into_inner().message().await.expect("a stream").expect("a response");
    let clients = list_clients(config, Of::Topic("t".into())).await;
    assert_eq!(clients.keys().collect::<Vec<_>>(), ["producer"]);
    assert!(list_clients(config, Of::Topic("u".into())).await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_are_listed_once_at_their_node_from_the_first_receive() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let configs = cluster(dir.path(), 3);
    let brokers = join(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;

    // A client that only receives is listed, on followers as well as on the leader.
    for (index, config) in configs.iter().enumerate() {
        let consumer = client_with_id(config, &format!("simple-{index}"));
        consumer.receive(receive("g", "t", 10)).await;
        let clients = consumers(config).await;
        let client = &clients[&consumer.id];
        assert_eq!((client.language.as_str(), client.version.as_str()), ("JAVA", "5.2.0"));
        assert_eq!(client.client_type, v2::ClientType::SimpleConsumer as i32);
        assert_eq!(client.node, config.node);
        assert!(client.address.starts_with("127.0.0.1:"), "{client:?}");
        assert_eq!(client.subscriptions[0].topic, "t");
        assert_eq!(clients.len(), 1, "clients of other nodes must not be listed: {clients:?}");
        drop(consumer);
        wait_until("the disconnected client is unlisted", async || consumers(config).await.is_empty()).await;
    }

    // A client that sends its settings is also known to the leader, which reports the node it is connected
    // to.
    let push_consumer = client_with_id(&configs[1], "push");
    let filter = v2::FilterExpression { expression: "a || b".into(), r#type: v2::FilterType::Tag as i32 };
    let entry = v2::SubscriptionEntry { topic: resource("t"), expression: Some(filter) };
    let settings = v2::Settings {
        client_type: Some(v2::ClientType::PushConsumer as i32),
        pub_sub: Some(PubSub::Subscription(v2::Subscription {
            group: resource("g"),
            subscriptions: vec![entry],
            ..Default::default()
        })),
        ..Default::default()
    };
    let (sender, stream) = tokio::sync::mpsc::channel(8);
    let responses =
        push_consumer.stub.clone().telemetry(push_consumer.request(ReceiverStream::new(stream))).await;
    let mut responses = responses.expect("open").into_inner();
    for _ in 0..2 {
        sender.send(command(settings.clone())).await.expect("open");
        responses.message().await.expect("a stream").expect("a response");
    }
    let heartbeat =
        v2::HeartbeatRequest { group: resource("g"), client_type: v2::ClientType::PushConsumer as i32 };
    let response =
        push_consumer.stub.clone().heartbeat(push_consumer.request(heartbeat)).await.expect("a response");
    assert_eq!(code(&response.into_inner().status), OK);
    let local = consumers(&configs[1]).await;
    assert_eq!(local.len(), 1, "each once: {local:?}");
    assert_eq!(
        (local["push"].subscriptions.len(), local["push"].subscriptions[0].expression.as_str()),
        (1, "a || b")
    );
    for other in [&configs[0], &configs[2]] {
        let remote = consumers(other).await;
        assert!(remote.values().all(|client| client.node == "b2" && client.address.is_empty()), "{remote:?}");
    }

    check_producer_is_listed_by_topic(&configs[2]).await;
    let invalid = ListClientsRequest::default();
    let response = admin(&configs[0]).list_clients(invalid).await.expect("a response").into_inner();
    assert_eq!(response.result.map(|result| result.code), Some(40_000));
    crate::support::stop(brokers).await;
}
