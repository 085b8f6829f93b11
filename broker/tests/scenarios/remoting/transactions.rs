//! Transactions and request-reply of remoting producers.

use mq_protocol::message::id::offset_of_message_id;
use mq_protocol::v2::MessageType;
use mq_remoting::{Frame, request, response};

use super::support::{bodies, connect, ok, property, pull, records, send};
use crate::support::{cluster, make_leader, put_group, put_topic, start, started, stop, stored, test_permit};

const COMMIT: i32 = 8;
const ROLLBACK: i32 = 12;

fn half(body: &'static str) -> Frame {
    send("t", 0, body, &[("UNIQ_KEY", body), ("TRAN_MSG", "true"), ("PGROUP", "producers")]).with("f", 4)
}

fn end(table_offset: &str, physical_offset: u64, decision: i32) -> Frame {
    Frame::request(request::END_TRANSACTION)
        .with("producerGroup", "producers")
        .with("tranStateTableOffset", table_offset)
        .with("commitLogOffset", physical_offset)
        .with("commitOrRollback", decision)
}

fn end_sent(sent: &Frame, decision: i32) -> Frame {
    let offset = offset_of_message_id(sent.text("msgId").expect("an id")).expect("an offset");
    end(sent.text("queueOffset").expect("an offset"), offset, decision)
}

fn heartbeat(client_id: &str, group: &str) -> Frame {
    let body = serde_json::json!({ "clientID": client_id, "producerDataSet": [{ "groupName": group }], "consumerDataSet": [] });
    Frame::request(request::HEART_BEAT).with_json(&body)
}

/// RocketMQ's proxy sends on some connections, and expects the checks on another one.
#[tokio::test(flavor = "multi_thread")]
async fn checks_prefer_a_connection_with_heartbeats() {
    let (_env, configs, brokers) = started(1).await;
    put_topic(&configs[0], "t", MessageType::Normal).await;
    let (sender, checker) = (&mut connect(&configs[0]).await, &mut connect(&configs[0]).await);
    ok(checker, heartbeat("proxy", "producers")).await;
    for _ in 0..8 {
        let properties = [("TRAN_MSG", "true"), ("CHECK_IMMUNITY_TIME_IN_SECONDS", "1")];
        ok(sender, send("t", 0, "a", &properties).with("f", 4)).await;
    }
    for _ in 0..8 {
        let check = checker.server_request(request::CHECK_TRANSACTION_STATE).await.expect("a check");
        assert_eq!(property(&records(&check)[0], "TRANSACTION_CHECK_TIMES"), Some("1"));
    }
    sender.timeout = std::time::Duration::from_millis(100);
    assert!(sender.server_request(request::CHECK_TRANSACTION_STATE).await.is_err());
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_first_matching_decision_counts() {
    let (_env, configs, brokers) = started(3).await;
    put_topic(&configs[0], "t", MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    make_leader(&configs, &brokers, 0).await;
    let mut client = connect(&configs[1]).await;
    let (kept, dropped) = (ok(&mut client, half("kept")).await, ok(&mut client, half("dropped")).await);
    for forged in [
        end_sent(&dropped, COMMIT).with("producerGroup", "other"),
        end_sent(&dropped, COMMIT).with("commitLogOffset", 1),
    ] {
        assert_ne!(client.call(forged).await.expect("a response").code, response::SUCCESS);
    }
    ok(&mut client, end_sent(&kept, 0)).await;
    assert_eq!(stored(&configs[0], "t").await, 0);
    for (sent, decision) in
        [(&dropped, ROLLBACK), (&dropped, COMMIT), (&kept, COMMIT), (&kept, COMMIT), (&kept, ROLLBACK)]
    {
        ok(&mut client, end_sent(sent, decision)).await;
    }
    assert_eq!(stored(&configs[0], "t").await, 1);
    assert_eq!(bodies(&ok(&mut client, pull("g", "t", 0, 0, 15_000)).await), ["kept"]);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn check_reaches_the_producer_group_on_any_node_despite_absent_groups() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut configs = cluster(dir.path(), 3);
    for config in &mut configs {
        (config.limits.transaction_check_after_ms, config.limits.transaction_check_interval_ms) = (300, 300);
        config.limits.transaction_checks_max = 1_000;
    }
    let brokers = start(&configs).await;
    put_topic(&configs[0], "t", MessageType::Normal).await;
    make_leader(&configs, &brokers, 0).await;
    let mut sender = connect(&configs[0]).await;
    // More than one batch of checks that nobody can receive.
    for number in 0..70 {
        ok(&mut sender, half("orphan").with("a", "gone").with("h", number)).await;
    }
    ok(&mut sender, half("checked")).await;
    drop(sender);
    let mut producer = connect(&configs[2]).await;
    ok(&mut producer, heartbeat("p@1", "producers")).await;
    let check = producer.server_request(request::CHECK_TRANSACTION_STATE).await.expect("a check");
    let record = records(&check)[0];
    assert_eq!(
        (record.body, record.topic, property(&record, "PGROUP")),
        (&b"checked"[..], "t", Some("producers"))
    );
    assert_eq!((check.text("transactionId"), check.one_way), (Ok("checked"), true));
    let offset = check.number("commitLogOffset").expect("an offset");
    ok(&mut producer, end(check.text("tranStateTableOffset").expect("an offset"), offset, COMMIT)).await;
    assert_eq!(stored(&configs[0], "t").await, 1);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_of_an_absent_grpc_producer_do_not_starve_the_checks_of_others() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut configs = cluster(dir.path(), 1);
    let limits = &mut configs[0].limits;
    (limits.transaction_check_after_ms, limits.transaction_check_interval_ms) = (300, 300);
    let brokers = start(&configs).await;
    put_topic(&configs[0], "t", MessageType::Transaction).await;
    // More than one batch.
    let absent = crate::support::Client::for_node(&configs[0]);
    for _ in 0..70 {
        absent.store(crate::transactions::half("t")).await;
    }
    let mut producer = connect(&configs[0]).await;
    ok(&mut producer, half("checked")).await;
    let check = producer.server_request(request::CHECK_TRANSACTION_STATE).await.expect("a check");
    assert_eq!(check.text("transactionId"), Ok("checked"));
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_transaction_is_checked_with_every_producer() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut configs = cluster(dir.path(), 1);
    let limits = &mut configs[0].limits;
    (limits.transaction_check_after_ms, limits.transaction_check_interval_ms) = (300, 300);
    limits.transaction_checks_max = 1_000;
    let brokers = start(&configs).await;
    put_topic(&configs[0], "t", MessageType::Normal).await;
    let mut producers = [connect(&configs[0]).await, connect(&configs[0]).await];
    for (producer, id) in producers.iter_mut().zip(["first", "second"]) {
        ok(producer, heartbeat(id, "producers")).await;
        ok(producer, half(id)).await;
    }
    for producer in &mut producers {
        let mut unchecked = vec!["first", "second"];
        for _ in 0..30 {
            let check = producer.server_request(request::CHECK_TRANSACTION_STATE).await.expect("a check");
            assert_eq!(records(&check)[0].reconsume_times, 0);
            unchecked.retain(|id| check.text("transactionId") != Ok(id));
            if unchecked.is_empty() {
                break;
            }
        }
        assert_eq!(unchecked, [""; 0]);
    }
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reply_reaches_the_requester_on_another_node() {
    let (_env, configs, brokers) = started(3).await;
    let (mut requester, mut responder) = (connect(&configs[1]).await, connect(&configs[2]).await);
    ok(&mut requester, heartbeat("requester@1", "producers")).await;
    let reply = |to| Frame {
        code: request::SEND_REPLY_MESSAGE_V2,
        ..send("test_REPLY_TOPIC", 0, "pong", &[("REPLY_TO_CLIENT", to)])
    };
    let opaque = responder.send(reply("requester@1")).await.expect("open");
    let pushed = requester.server_request(request::PUSH_REPLY_MESSAGE_TO_CLIENT).await.expect("the reply");
    assert_eq!(pushed.body, "pong");
    requester.send(Frame { opaque: pushed.opaque, ..Frame::ok() }).await.expect("open");
    assert_eq!(responder.response(opaque).await.expect("a response").code, response::SUCCESS);
    // A requester that has reconnected is known by its request. A consumer that passes one on is not.
    put_topic(&configs[0], "t", MessageType::Normal).await;
    let mut requester = connect(&configs[1]).await;
    ok(&mut requester, send("t", 0, "ping", &[("REPLY_TO_CLIENT", "requester@2")])).await;
    ok(&mut requester, send("t", 0, "ping", &[("REPLY_TO_CLIENT", "absent@1"), ("CLUSTER", "test")])).await;
    let opaque = responder.send(reply("requester@2")).await.expect("open");
    let pushed = requester.server_request(request::PUSH_REPLY_MESSAGE_TO_CLIENT).await.expect("the reply");
    requester.send(Frame { opaque: pushed.opaque, ..Frame::ok() }).await.expect("open");
    assert_eq!(responder.response(opaque).await.expect("a response").code, response::SUCCESS);
    let failed = responder.call(reply("absent@1")).await.expect("a response");
    assert!(failed.code == response::SYSTEM_ERROR && failed.remark.contains("absent@1"), "{failed:?}");
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn half_message_sent_again_after_a_rollback_is_a_new_transaction() {
    let (_env, configs, brokers) = started(1).await;
    put_topic(&configs[0], "t", MessageType::Normal).await;
    for decision in [ROLLBACK, COMMIT] {
        let mut client = connect(&configs[0]).await;
        let sent = ok(&mut client, half("same")).await;
        ok(&mut client, end_sent(&sent, decision)).await;
    }
    assert_eq!(stored(&configs[0], "t").await, 1);
    stop(brokers).await;
}
