//! The backlog that a broker group reports.

use mq_broker::Config;
use mq_protocol::cluster::placement_admin_client::PlacementAdminClient;
use mq_protocol::cluster::{GetBacklogRequest, PutTopicRequest};
use mq_protocol::{topic_type, v2};

use crate::delay::{delayed, now_ms, recall, store};
use crate::support::{
    Client, OK, admin, channel, code, message, put_group, receive_and_hold, started, stop, wait_until,
};
use crate::transactions::{end_in, half};

/// Returns the stored, delayed and half messages of the only topic, and the backlog of each consumer group.
async fn backlog(config: &Config) -> ([u64; 3], Vec<u64>) {
    let mut client = PlacementAdminClient::new(channel(&config.api_listen));
    let response = client.get_backlog(GetBacklogRequest::default()).await.expect("a response").into_inner();
    let [topic] = &response.topics[..] else { panic!("expected one topic: {response:?}") };
    let consumers = topic.consumers.iter().map(|consumer| consumer.messages);
    ([topic.stored, topic.delayed, topic.open_transactions], consumers.collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_topic_counts_every_message_until_it_is_acknowledged() {
    let (_env, configs, brokers) = started(1).await;
    let (config, client) = (&configs[0], Client::for_node(&configs[0]));
    let put_topic = async |permission| {
        let (permission, message_type) = (Some(permission), Some(topic_type::MIXED));
        let request = PutTopicRequest { name: "t".into(), permission, message_type, ..Default::default() };
        assert_eq!(admin(config).put_topic(request).await.expect("a response").get_ref().code, OK);
    };
    put_topic(6).await;
    put_group(config, "g").await;
    client.store(message("t", "1")).await;
    client.store(message("t", "2")).await;
    let distant = store(&client, delayed("t", now_ms() + 3_600_000)).await;
    let transaction = client.send(half("t")).await.entries.remove(0).transaction_id;
    assert_eq!(backlog(config).await, ([2, 1, 1], vec![]));

    let (_, first) =
        client.receive(v2::ReceiveMessageRequest { batch_size: 1, ..receive_and_hold("g", "t", 0) }).await;
    assert_eq!(backlog(config).await, ([2, 1, 1], vec![2]), "one is in flight, one is not delivered");
    assert_eq!(code(&client.ack("g", &first[0]).await.status), OK);
    assert_eq!(backlog(config).await, ([2, 1, 1], vec![1]));

    store(&client, delayed("t", now_ms() + 1_000)).await;
    put_topic(4).await;
    assert_eq!(end_in("t", &client, &transaction, v2::TransactionResolution::Commit).await, OK);
    assert_eq!(code(&recall(&client, "t", &distant).await.status), OK);
    wait_until("the delayed message is due", async || backlog(config).await == ([4, 0, 0], vec![3])).await;
    for message in client.receive(receive_and_hold("g", "t", 0)).await.1 {
        assert_eq!(code(&client.ack("g", &message).await.status), OK);
    }
    assert_eq!(backlog(config).await, ([4, 0, 0], vec![0]));
    stop(brokers).await;
}
