//! A partitioned leader that does not know that the others have elected a new one.

use crate::pop::named_queue;
use crate::receiving::{receive_status, without_deadline};
use crate::support::{
    Client, OK, admin, code, default_waits, message, put_group, put_topic, receive_and_hold, resource,
    started_with, wait_for_leader, wait_until,
};
use mq_broker::Config;
use mq_protocol::cluster::{PutTopicRequest, QueueOffsetsRequest};
use mq_protocol::v2;
use mq_protocol::v2::pull_message_response::Content;

/// Returns the status code of a pull at `offset`.
async fn pull(client: &Client, offset: i64) -> i32 {
    let request = v2::PullMessageRequest {
        group: resource("g"),
        message_queue: named_queue("t", 0),
        offset,
        batch_size: 8,
        long_polling_timeout: Some(prost_types::Duration { seconds: 0, nanos: 100_000_000 }),
        ..Default::default()
    };
    let stream = client.stub.clone().pull_message(without_deadline(client, request)).await;
    let first = stream.expect("a response").into_inner().message().await.expect("a stream").expect("an item");
    match first.content {
        Some(Content::Status(status)) => status.code,
        other => panic!("the first item is {other:?}"),
    }
}

async fn route_of(client: &Client, topic: &str) -> i32 {
    let request = without_deadline(client, v2::QueryRouteRequest { topic: resource(topic), endpoints: None });
    code(&client.stub.clone().query_route(request).await.expect("a response").into_inner().status)
}

async fn offset_of(client: &Client, group: &str) -> i32 {
    let get = v2::GetOffsetRequest { group: resource(group), message_queue: named_queue("t", 0) };
    let response = client.stub.clone().get_offset(client.request(get)).await.expect("a response");
    code(&response.into_inner().status)
}

async fn queues_of(config: &Config, topic: &str) -> i32 {
    let request = QueueOffsetsRequest { topic: topic.into(), ..Default::default() };
    let response = admin(config).queue_offsets(request).await.expect("a response").into_inner();
    response.result.map_or(0, |result| result.code)
}

/// A deposed leader must not return "not found" or "offset out of range": the new leader may have created the
/// resource, and clients act on the response (a pull would rewind and redeliver).
#[tokio::test(flavor = "multi_thread")]
async fn deposed_leader_never_reports_not_found() {
    let (_env, configs, brokers) = started_with(3, default_waits).await;
    let topic = PutTopicRequest { name: "t".into(), queues: Some(1), ..Default::default() };
    assert_eq!(admin(&configs[0]).put_topic(topic).await.expect("a response").into_inner().code, OK);
    put_group(&configs[0], "g").await;
    let old = wait_for_leader(&brokers).await;
    let others: Vec<usize> = (0..3).filter(|index| *index != old).collect();
    let stale = Client::for_node(&configs[old]);
    stale.store(message("t", "0")).await;
    assert_eq!(pull(&stale, 0).await, OK);

    for other in &others {
        brokers[old].faults().cut(*other as u64 + 1);
        brokers[*other].faults().cut(old as u64 + 1);
    }
    let is_leader = |index: usize| brokers[index].groups().iter().all(|group| group.leads());
    wait_until("a new leader is elected", async || others.iter().any(|other| is_leader(*other))).await;
    let new = &configs[*others.iter().find(|other| is_leader(**other)).expect("the node is the leader")];
    let client = Client::for_node(new);
    put_topic(new, "new", v2::MessageType::Normal).await;
    put_group(new, "late").await;
    for number in 1..5 {
        client.store(message("t", number.to_string())).await;
    }
    let (status, got) = client.receive(receive_and_hold("late", "t", 500)).await;
    assert_eq!((status, got.len()), (OK, 5));
    assert!(is_leader(old), "the old leader must still consider itself the leader");

    let (route, topic_code, group_code, pulled, offset, acked, queues) = tokio::join!(
        route_of(&stale, "new"),
        receive_status(&stale, receive_and_hold("g", "new", 100)),
        receive_status(&stale, receive_and_hold("late", "t", 100)),
        pull(&stale, 4),
        offset_of(&stale, "late"),
        stale.ack("late", &got[0]),
        queues_of(&configs[old], "new"),
    );
    // 40401 only means "no new message right now".
    for (case, code) in [
        ("a route", route),
        ("a receive from a topic", topic_code),
        ("a receive of a group", group_code),
        ("a pull", pulled),
        ("an offset", offset),
        ("an ack", code(&acked.status)),
        ("queue offsets", queues),
    ] {
        assert!(code >= 50_000 || code == 40_401, "{case} by the old leader: {code}");
    }
    assert!(is_leader(old), "the old leader is still unaware");

    brokers.iter().for_each(|broker| broker.faults().heal());
    wait_until("the old leader steps down", async || !is_leader(old)).await;
    wait_until("the new topic is visible", async || queues_of(&configs[old], "new").await == OK).await;
    assert_eq!(pull(&stale, 4).await, OK);
    assert_eq!(code(&stale.ack("late", &got[0]).await.status), OK);
    crate::support::stop(brokers).await;
}
