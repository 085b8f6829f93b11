//! Messages that remoting consumers send back.

use std::io::ErrorKind;
use std::time::Duration;

use mq_protocol::message::id::offset_of_message_id;
use mq_protocol::v2::MessageType;
use mq_remoting::{Client, Frame, request, version};

use super::admin::body_with_a_pointer;
use super::support::{bodies, connect, ok, property, pull, records, send};
use crate::support::{digests, make_leader, put_group, put_topic, started, stop, stored};

fn send_back(offset: u64, delay_level: i32) -> Frame {
    Frame::request(request::CONSUMER_SEND_MSG_BACK)
        .with("group", "g")
        .with("offset", offset)
        .with("delayLevel", delay_level)
        .with("maxReconsumeTimes", 2)
}

async fn send_one(client: &mut Client, properties: &[(&str, &str)]) -> u64 {
    let sent = ok(client, send("t", 1, "body", properties)).await;
    offset_of_message_id(sent.text("msgId").expect("an id")).expect("an offset")
}

/// Waits for a message, also if this node has not applied the creation of its topic yet.
async fn pull_one(client: &mut Client, topic: &str, offset: u64) -> Frame {
    let mut pulled = Frame::ok();
    let arrived = async || {
        pulled = client.call(pull("g", topic, 0, offset, 5_000)).await.expect("a response");
        pulled.code == 0
    };
    crate::support::wait_until("the message arrives", arrived).await;
    pulled
}

#[tokio::test(flavor = "multi_thread")]
async fn message_is_retried_up_to_the_limit_and_then_dead_lettered_across_leaders() {
    let (_env, configs, brokers) = started(3).await;
    put_topic(&configs[0], "t", MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let mut client = connect(&configs[1]).await;
    let mut offset = send_one(&mut client, &[("UNIQ_KEY", "ID"), ("TAGS", "tag")]).await;
    for (round, topic, queue_offset) in [(1, "%RETRY%g", 0), (2, "%RETRY%g", 1), (3, "%DLQ%g", 0)] {
        ok(&mut client, send_back(offset, 1)).await;
        make_leader(&configs, &brokers, round % 3).await;
        let pulled = pull_one(&mut client, topic, queue_offset).await;
        let [record] = records(&pulled)[..] else { panic!("expected one message: {pulled:?}") };
        assert_eq!((record.topic, record.body, record.reconsume_times), (topic, &b"body"[..], round as i32));
        let origin =
            ["RETRY_TOPIC", "ORIGIN_MESSAGE_ID", "UNIQ_KEY", "TAGS"].map(|key| property(&record, key));
        assert_eq!(origin, ["t", "ID", "ID", "tag"].map(Some));
        assert_eq!(property(&record, "DELAY"), Some(if round < 3 { "1" } else { "0" }));
        offset = record.physical_offset;
    }
    assert_eq!(stored(&configs[0], "%RETRY%g").await, 2);
    let all = digests(&configs).await;
    assert!(all.iter().all(|digest| *digest == all[0]), "replicas are equal");
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_from_a_consumer_obeys_the_same_limit() {
    let (_env, configs, brokers) = started(1).await;
    put_group(&configs[0], "g").await;
    let mut client = connect(&configs[0]).await;
    let cases = [
        ("a", version::V4_9_4, 1),
        ("b", version::V4_9_4, 2),
        ("c", version::V5_0_0, 2),
        ("d", version::V5_0_0, 3),
    ];
    for (body, version, times) in cases {
        let copy = send("%RETRY%g", 0, body, &[("RETRY_TOPIC", "t"), ("DELAY", "1"), ("TRAN_MSG", "true")]);
        ok(&mut client, Frame { version, ..copy.with("j", times).with("l", 2) }).await;
    }
    assert_eq!(bodies(&pull_one(&mut client, "%DLQ%g", 0).await), ["b", "d"]);
    pull_one(&mut client, "%RETRY%g", 1).await;
    assert_eq!(bodies(&pull_one(&mut client, "%RETRY%g", 0).await), ["a", "c"]);
    stop(brokers).await;
}

/// The Go client takes any response for success and drops the message.
#[tokio::test(flavor = "multi_thread")]
async fn send_back_that_is_not_stored_gets_no_response() {
    let (_env, configs, mut brokers) = started(3).await;
    put_topic(&configs[0], "t", MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    make_leader(&configs, &brokers, 0).await;
    let mut client = connect(&configs[0]).await;
    let offset = send_one(&mut client, &[]).await;
    let half = send_one(&mut client, &[("TRAN_MSG", "true")]).await;
    let mut opaques = Vec::new();
    for request in [
        send_back(half, 1),
        send_back(offset + 1, 1),
        send_back(u64::MAX, 1),
        send_back(offset, 1).with("group", "a b"),
    ] {
        assert_ne!(client.call(request.clone()).await.expect("other clients handle an error").code, 0);
        opaques.push(client.send(Frame { language: "GO", ..request }).await.expect("open"));
    }
    ok(&mut client, send_back(offset, 18)).await;
    assert_eq!(
        brokers[0].groups().iter().next().expect("a group").open().expect("open").view.pending_counts()[0],
        1
    );
    for broker in brokers.split_off(1) {
        broker.kill().await;
    }
    opaques.push(client.send(send_back(offset, -1)).await.expect("open"));
    client.timeout = Duration::from_secs(4);
    for opaque in opaques.into_iter().rev() {
        assert_eq!(client.response(opaque).await.map_err(|error| error.kind()), Err(ErrorKind::TimedOut));
        client.timeout = Duration::from_millis(1);
    }
    brokers.remove(0).kill().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_that_imitates_an_item_cannot_be_sent_back() {
    let (_env, configs, brokers) = started(1).await;
    put_topic(&configs[0], "t", MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let mut client = connect(&configs[0]).await;
    // Through a pointer, the uncommitted message would become visible.
    let half = send_one(&mut client, &[("TRAN_MSG", "true")]).await;
    let (body, distance) = body_with_a_pointer(half);
    let sent = ok(&mut client, send("t", 0, body, &[])).await;
    let imitation = offset_of_message_id(sent.text("msgId").expect("an id")).expect("an offset") + distance;
    let response = client.call(send_back(imitation, 1)).await.expect("a response");
    assert!(response.remark.contains(&format!("no message at offset {imitation}")), "{response:?}");
    stop(brokers).await;
}
