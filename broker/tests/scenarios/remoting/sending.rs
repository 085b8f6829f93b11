//! Sends of remoting producers: order, duplicates, batches, delays and topic creation.

use std::time::{Duration, Instant};

use mq_protocol::v2::MessageType;
use mq_remoting::{Client, Frame, batch, request, response};
use mq_timing::speed_bounds;

use super::support::{bodies, connect, encode_properties, ok, property, pull, records, send};
use crate::support::{
    default_waits, dev_config, leader, make_leader, put_group, put_topic, start, started, started_with, stop,
    stored, test_permit, wait_until,
};

/// Returns the bodies of a queue's first `count` messages.
async fn read(client: &mut Client, topic: &str, queue: u32, count: usize) -> Vec<String> {
    let mut all = Vec::new();
    while all.len() < count {
        all.extend(bodies(&ok(client, pull("g", topic, queue, all.len() as u64, 15_000)).await));
    }
    all
}

fn batch_of(bodies: &[&'static str]) -> Frame {
    let entry = |body: &&'static str| {
        let properties = encode_properties(&[("UNIQ_KEY", body), ("TAGS", "tag")]).into();
        batch::Entry { flag: 5, body: (*body).into(), properties }
    };
    let entries: Vec<_> = bodies.iter().map(entry).collect();
    Frame { code: request::SEND_BATCH_MESSAGE, ..send("t", 1, batch::encode(&entries), &[]) }
}

#[tokio::test(flavor = "multi_thread")]
async fn pipelined_sends_keep_their_order_through_a_follower_and_a_leader_change() {
    let (_env, configs, brokers) = started(3).await;
    put_topic(&configs[0], "t", MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    make_leader(&configs, &brokers, 0).await;
    let mut client = connect(&configs[1]).await;
    // Each send has 2.7 s, including the time that it waits behind the others.
    let (count, burst): (usize, usize) = if speed_bounds() { (600, 10) } else { (120, 2) };
    let sending = async {
        let mut opaques = Vec::new();
        for number in 0..count {
            opaques.push(
                client.send(send("t", number as u32 % 3, number.to_string(), &[])).await.expect("open"),
            );
            if number.is_multiple_of(burst) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
        opaques
    };
    let (opaques, ()) = tokio::join!(sending, make_leader(&configs, &brokers, 2));
    for (number, opaque) in opaques.into_iter().enumerate() {
        let response = client.response(opaque).await.expect("a response");
        assert_eq!(
            (response.number("queueOffset"), response.number("queueId")),
            (Ok(number / 3), Ok(number % 3)),
            "{response:?}"
        );
    }
    assert_eq!(
        read(&mut client, "t", 2, count / 3).await,
        (2..count).step_by(3).map(|number| number.to_string()).collect::<Vec<_>>()
    );
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_acknowledged_send_of_one_message_has_its_own_copy() {
    let (_env, configs, brokers) = started(3).await;
    put_topic(&configs[0], "t", MessageType::Normal).await;
    let message = |queue| send("t", queue, "same", &[("UNIQ_KEY", "ID"), ("a", "1"), ("b", "2")]);
    let mut first = connect(&configs[0]).await;
    let mut second = connect(&configs[1]).await;
    for (client, queue) in [(&mut first, 0), (&mut second, 1)] {
        assert_eq!(ok(client, message(queue)).await.number("queueId"), Ok(queue));
    }
    // Each of these producers disconnects after its acknowledgment.
    for offset in 0..2 {
        let response = ok(&mut connect(&configs[0]).await, message(2)).await;
        assert_eq!((response.number("queueId"), response.number("queueOffset")), (Ok(2), Ok(offset)));
    }
    for client in [&mut first, &mut second] {
        let mut opaques = Vec::new();
        for number in 0..50 {
            opaques.push(client.send(message(number % 4)).await.expect("open"));
        }
        for opaque in opaques {
            assert_eq!(client.response(opaque).await.expect("a response").code, response::SUCCESS);
        }
    }
    assert_eq!(stored(&configs[0], "t").await, 104);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn send_without_a_quorum_fails_and_its_retry_is_stored_once() {
    let (_env, configs, mut brokers) = started_with(3, default_waits).await;
    put_topic(&configs[0], "t", MessageType::Normal).await;
    make_leader(&configs, &brokers, 0).await;
    let mut client = connect(&configs[0]).await;
    for broker in brokers.split_off(1) {
        broker.kill().await;
    }
    let message = send("t", 0, "once", &[]);
    let failed = client.call(message.clone()).await.expect("a response");
    assert!([response::SYSTEM_ERROR, response::SERVICE_NOT_AVAILABLE].contains(&failed.code), "{failed:?}");
    let restarted = mq_broker::Broker::start(
        configs[1].clone(),
        crate::support::deps(),
        mq_runtime::shutdown::Shutdown::new(),
    );
    brokers.push(restarted.await.expect("starts"));
    wait_until("the retry succeeds", async || {
        client.call(message.clone()).await.expect("a response").code == 0
    })
    .await;
    assert_eq!(stored(&configs[leader(&brokers).unwrap_or(0)], "t").await, 1);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_is_stored_whole_and_in_order_or_not_at_all() {
    let (_env, configs, brokers) = started(1).await;
    put_topic(&configs[0], "t", MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let mut client = connect(&configs[0]).await;
    assert_eq!(
        ok(&mut client, batch_of(&["a", "b", "a"])).await.text("msgId").expect("ids").split(',').count(),
        3
    );
    assert_eq!(ok(&mut client, batch_of(&["a", "c"])).await.number("queueOffset"), Ok(3));
    let truncated = batch_of(&["d", "e"]);
    let truncated = truncated.clone().with_body(truncated.body.slice(..truncated.body.len() - 1));
    let entry = |body: Vec<u8>| batch::Entry { flag: 0, body: body.into(), properties: "".into() };
    let too_large = batch_of(&[]).with_body(batch::encode(&[entry(vec![0]), entry(vec![0; (4 << 20) + 1])]));
    for rejected in [too_large, truncated] {
        assert_eq!(client.call(rejected).await.expect("a response").code, response::MESSAGE_ILLEGAL);
    }
    let pulled = ok(&mut client, pull("g", "t", 1, 0, 0)).await;
    assert_eq!(bodies(&pulled), ["a", "b", "a", "a", "c"]);
    assert!(
        records(&pulled).iter().all(|record| (record.flag, property(record, "TAGS")) == (5, Some("tag")))
    );
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_send_fails_alone_with_its_value_and_limit() {
    let (_env, configs, brokers) = started(1).await;
    put_topic(&configs[0], "t", MessageType::Normal).await;
    let mut client = connect(&configs[0]).await;
    let long = "x".repeat(32_767);
    let cases = [
        (send("t", 1, "ok", &[]), response::SUCCESS, ""),
        (send("t", 0, "", &[]), response::SUCCESS, ""),
        (send("t", 0, "ok", &[]), response::SUCCESS, ""),
        (send("t", 0, "x", &[("TIMER_DELAY_SEC", "99999999")]), response::MESSAGE_ILLEGAL, "99999999 s"),
        (send("t", 0, vec![0; (4 << 20) + 1], &[]), response::MESSAGE_ILLEGAL, "4194305"),
        (send("t", 0, "x", &[("k", &long)]), response::MESSAGE_ILLEGAL, "32767"),
        (send("t", 0, "x", &[("DELAY", "soon")]), response::MESSAGE_ILLEGAL, "soon"),
        (send("t", 0, "x", &[("DELAY", "1"), ("TRAN_MSG", "true")]), response::MESSAGE_ILLEGAL, "delayed"),
        (send("t", 4, "x", &[]), response::INVALID_PARAMETER, "4 queues"),
        (send("t", 0, "x", &[]).with("e", "x"), response::INVALID_PARAMETER, "field e"),
        (send("absent", 0, "x", &[]), response::TOPIC_NOT_EXIST, "absent"),
        (send("%RETRY%new", 0, "x", &[]), response::SUCCESS, ""),
        (send("%DLQ%TOOLS_CONSUMER", 0, "x", &[]), response::TOPIC_NOT_EXIST, "TOOLS_CONSUMER"),
        (send("SCHEDULE_TOPIC_XXXX", 0, "x", &[]), response::NO_PERMISSION, "reserved"),
        (send("t", 0, "x", &[("UNIQ_KEY", &long[..256])]), response::MESSAGE_ILLEGAL, "256 bytes"),
        (send("t", 0, "x", &[("TRAN_MSG", "true")]).with("a", ""), response::MESSAGE_ILLEGAL, "0 bytes"),
        (send("t", 0, "ok", &[("UNIQ_KEY", " ")]).with("a", &long[..256]), response::SUCCESS, ""),
        (send("a/b", 0, "x", &[]), response::INVALID_PARAMETER, "'/'"),
        (send("t", 0, "ok", &[("__SHARDINGKEY", "any queue")]), response::SUCCESS, ""),
    ];
    let mut pending = Vec::new();
    for (request, code, text) in cases {
        pending.push((client.send(request).await.expect("open"), code, text));
    }
    for (opaque, code, text) in pending {
        let response = client.response(opaque).await.expect("a response");
        assert!(response.code == code && response.remark.contains(text), "{text}: {response:?}");
    }
    assert_eq!(stored(&configs[0], "t").await, 5);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_messages_appear_when_due_unless_recalled() {
    let (_env, configs, brokers) = started(1).await;
    put_topic(&configs[0], "t", MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let (mut client, sent) = (connect(&configs[0]).await, Instant::now());
    let recalled =
        ok(&mut client, send("t", 0, "recalled", &[("UNIQ_KEY", "R"), ("TIMER_DELAY_SEC", "3600")])).await;
    ok(&mut client, send("t", 0, "level", &[("DELAY", "1"), ("TIMER_DELAY_SEC", "3600")])).await;
    ok(&mut client, send("t", 0, "timer", &[("TIMER_DELAY_MS", "1500")])).await;
    let recall = Frame::request(request::RECALL_MESSAGE).with("topic", "t");
    let recall = recall.with("recallHandle", recalled.text("recallHandle").expect("a handle"));
    let malformed = client.call(recall.clone().with("recallHandle", "x")).await.expect("a response");
    assert_eq!(malformed.code, response::ILLEGAL_OPERATION);
    assert_eq!(ok(&mut client, recall).await.text("msgId"), Ok("R"));
    read(&mut client, "t", 0, 1).await;
    assert!(sent.elapsed() >= Duration::from_millis(990), "{:?}", sent.elapsed());
    assert_eq!(read(&mut client, "t", 0, 2).await, ["level", "timer"]);
    let group = brokers[0].groups().iter().next().expect("a group").clone();
    assert_eq!(group.open().expect("open").view.pending_counts()[0], 0);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn send_through_the_template_topic_creates_the_topic() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let config = dev_config(dir.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    let mut client = connect(&config).await;
    for (topic, wanted, queues) in [("two", 2, 2), ("many", 1_000, mq_protocol::placement::DEFAULT_QUEUES)] {
        ok(&mut client, send(topic, 1, "x", &[]).with("d", wanted)).await;
        assert_eq!(
            brokers[0].groups().iter().find_map(|group| group.topic("", topic)).expect("created").queues,
            queues
        );
    }
    let response = client.call(send("other", 0, "x", &[]).with("c", "NoTemplate")).await.expect("a response");
    assert_eq!(response.code, response::TOPIC_NOT_EXIST);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_object_sent_to_several_queues_keeps_its_place_in_each() {
    let (_env, configs, brokers) = started(1).await;
    put_topic(&configs[0], "t", MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let mut client = connect(&configs[0]).await;
    let mut frames = Vec::new();
    // The first send of `same` waits behind another, so that the second is stored before it.
    for (queue, body) in [(0, "1"), (0, "same"), (1, "same"), (0, "2"), (0, "same"), (0, "3")] {
        let request = send("t", queue, body, &[("UNIQ_KEY", body)]).into_one_way();
        frames.extend_from_slice(&mq_remoting::codec::encode(&request).expect("valid"));
    }
    client.send_bytes(&frames).await.expect("open");
    assert_eq!(read(&mut client, "t", 0, 5).await, ["1", "same", "2", "same", "3"]);
    assert_eq!(read(&mut client, "t", 1, 1).await, ["same"]);
    stop(brokers).await;
}
