//! Clients that do not read their responses.

use futures::StreamExt as _;
use mq_protocol::v2;
use mq_timing::DEADLINE;

use crate::support::{Client, message, put_group, put_topic, resource, started, stop, wait_for_leader};

/// All requests that a follower forwards share one connection to the leader.
#[tokio::test(flavor = "multi_thread")]
async fn unread_responses_do_not_block_other_forwarded_requests() {
    let (_env, configs, brokers) = started(3).await;
    let follower = &configs[(wait_for_leader(&brokers).await + 1) % 3];
    crate::sending::one_queue(follower, "large", v2::MessageType::Normal).await;
    put_topic(follower, "t", v2::MessageType::Normal).await;
    put_group(follower, "g").await;
    let client = Client::for_node(follower);
    for _ in 0..18 {
        client.store(message("large", vec![7; 1 << 20])).await;
    }
    let mut unread = Vec::new();
    for _ in 0..10 {
        let pull = v2::PullMessageRequest {
            group: resource("g"),
            message_queue: Some(v2::MessageQueue { topic: resource("large"), ..Default::default() }),
            ..Default::default()
        };
        let mut slow = Client { timeout: DEADLINE, ..Client::for_node(follower) };
        let request = slow.request(pull);
        unread.push(slow.stub.pull_message(request).await.expect("a response").into_inner());
    }
    client.store(message("t", "beside them")).await;
    assert_eq!(unread.remove(0).count().await, 1 + 15 + 1, "status, at most 16 MiB of messages, next offset");
    drop(unread);
    stop(brokers).await;
}
