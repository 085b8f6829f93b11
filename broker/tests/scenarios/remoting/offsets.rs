//! Offsets of remoting consumers: commits, queries, resets, and responses without a quorum.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use mq_broker::Broker;
use mq_protocol::cluster::{
    DeleteExpiredCommitLogRequest, PutSubscriptionGroupRequest, PutTopicRequest, ResetOffsetRequest,
    reset_offset_request::To,
};
use mq_protocol::v2;
use mq_remoting::{Client, Frame, request, response};
use mq_timing::speed_bounds;

use super::pulling::{code, heartbeat, outcome, produce, put_topic, started, started_with, update_group};
use super::support::{bodies, connect, elected_in_time, ok, pull, records, send};
use crate::support::{self, OK, admin, leader, receive, stop, wait_for_leader, wait_until};

/// Builds a request about queue 0 of `t`.
fn about_queue(code: i32) -> Frame {
    Frame::request(code).with("topic", "t").with("queueId", 0)
}

pub fn query(group: &str) -> Frame {
    about_queue(request::QUERY_CONSUMER_OFFSET).with("consumerGroup", group)
}

pub fn commit(offset: i64) -> Frame {
    about_queue(request::UPDATE_CONSUMER_OFFSET).with("consumerGroup", "g").with("commitOffset", offset)
}

fn committing_pull(offset: u64, commit: u64) -> Frame {
    pull("g", "t", 0, offset, 0).with("sysFlag", 5).with("commitOffset", commit)
}

pub fn reset(timestamp: i64, force: bool) -> Frame {
    let request =
        Frame::request(request::INVOKE_BROKER_TO_RESET_OFFSET).with("topic", "t").with("group", "g");
    request.with("timestamp", timestamp).with("isForce", force)
}

pub async fn offset(client: &mut Client, request: Frame) -> u64 {
    ok(client, request).await.number("offset").expect("present")
}

/// Returns the notification of a reset that has completed, if there was one.
async fn notification(client: &mut Client) -> Option<Frame> {
    let timeout = std::mem::replace(&mut client.timeout, Duration::from_secs(2));
    let received = client.server_request(request::RESET_CONSUMER_CLIENT_OFFSET).await;
    client.timeout = timeout;
    received.ok()
}

/// Returns the offset of `g` that a member has applied. Unlike a query, this does not flush.
fn applied(broker: &Broker) -> Option<u64> {
    let names = mq_broker::group::consume::Subscription {
        namespace: "",
        group_namespace: "",
        group: "g",
        topic: "t",
    };
    broker.groups().iter().find_map(|group| group.open().ok()?.consumer.committed(names, 0).ok()?)
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_reach_the_cursor() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    produce(client, &["a"; 6]).await;
    ok(client, commit(-1)).await;
    ok(client, commit(1).with("topic", "%RETRY%other")).await;
    assert_eq!(applied(&brokers[0]), None);
    ok(client, commit(1)).await;
    assert_eq!(applied(&brokers[0]), Some(1));
    ok(client, committing_pull(3, 2)).await;
    wait_until("the commit of the pull is stored", async || applied(&brokers[0]) == Some(2)).await;
    client.send(commit(4).into_one_way()).await.expect("sends");
    ok(client, committing_pull(3, 1)).await;
    assert_eq!(offset(client, query("g")).await, 4, "a query flushes, and a pull never lowers");

    // A pull consumer seeks back.
    client.send(commit(5).into_one_way()).await.expect("sends");
    client.send(commit(3).into_one_way()).await.expect("sends");
    assert_eq!(offset(client, query("g")).await, 3);
    let beyond = client.call(commit(7)).await.expect("a response");
    assert!(beyond.code != 0 && beyond.remark.contains("0 to 6"), "{}", beyond.remark);
    assert_eq!(code(client, commit(-2)).await, response::INVALID_PARAMETER);

    let view = &brokers[0].groups().only().expect("one group").open().expect("open").view;
    let before = view.applied().index.0;
    for _ in 0..50 {
        ok(client, commit(3)).await;
    }
    assert!(view.applied().index.0 < before + 25, "unchanged offsets must not be logged");

    // Go does not read the responses when it shuts down.
    let mut leaving = connect(&configs[0]).await;
    for offset in 4..=6 {
        leaving.send(Frame { language: "GO", ..commit(offset) }).await.expect("sends");
    }
    drop(leaving);
    wait_until("the last commit is stored", async || applied(&brokers[0]) == Some(6)).await;
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_pull_does_not_repeat_its_commit_when_a_message_arrives() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    produce(client, &["a", "b"]).await;
    ok(client, pull("g", "t", 0, 0, 0)).await;
    let waiting = committing_pull(2, 2).with("sysFlag", 7).with("suspendTimeoutMillis", 25_000);
    let waiting = client.send(waiting).await.expect("sends");
    wait_until("its commit is stored", async || applied(&brokers[0]) == Some(2)).await;
    ok(client, commit(1)).await;
    ok(client, send("t", 0, "c", &[])).await;
    assert_eq!(bodies(&client.response(waiting).await.expect("a response")), ["c"]);
    assert_eq!(offset(client, query("g")).await, 1);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_pull_does_not_repeat_its_commit_on_the_next_leader() {
    let (_env, configs, mut brokers) = started(3).await;
    let old = wait_for_leader(&brokers).await;
    let client = &mut connect(&configs[(old + 1) % 3]).await;
    produce(client, &["a", "b"]).await;
    ok(client, pull("g", "t", 0, 0, 0)).await;
    let waiting = committing_pull(2, 2).with("sysFlag", 7).with("suspendTimeoutMillis", 25_000);
    let waiting = client.send(waiting).await.expect("sends");
    wait_until("its commit is stored", async || applied(&brokers[old]) == Some(2)).await;
    ok(client, commit(1)).await;
    tokio::time::sleep(Duration::from_millis(1_200)).await;
    stop(vec![brokers.remove(old)]).await;
    wait_for_leader(&brokers).await;
    ok(client, send("t", 0, "c", &[])).await;
    client.response(waiting).await.expect("a response");
    assert_eq!(offset(client, query("g")).await, 1);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn late_commit_of_a_push_consumer_does_not_lower_the_offset() {
    let (_env, configs, brokers) = started(1).await;
    let (old, new) = (&mut connect(&configs[0]).await, &mut connect(&configs[0]).await);
    produce(old, &["a"; 4]).await;
    ok(old, heartbeat("old", "CLUSTERING", ("TAG", "*", 1))).await;
    ok(new, heartbeat("new", "CLUSTERING", ("TAG", "*", 2))).await;
    ok(new, commit(3)).await;
    assert_eq!(code(old, commit(1)).await, response::SYSTEM_ERROR);
    old.send(commit(2).into_one_way()).await.expect("sends");
    assert_eq!(offset(old, query("g")).await, 3);
    let tool = connect(&configs[0]).await.call(commit(0)).await.expect("a response");
    assert!(tool.code != 0 && tool.remark.contains("reset the offset instead"), "{}", tool.remark);
    assert_eq!(
        outcome(new, pull("g", "t", 0, 9, 0)).await,
        (response::PULL_OFFSET_MOVED, 3),
        "skips nothing"
    );
    new.send(commit(4).into_one_way()).await.expect("sends");
    assert_eq!(offset(new, query("g")).await, 3, "void until the consumer has followed");
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_group_starts_as_in_rocketmq() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    assert_eq!(offset(client, query("g")).await, 0);
    produce(client, &["a", "b"]).await;
    let latest =
        PutSubscriptionGroupRequest { name: "latest".into(), from_latest: Some(true), ..Default::default() };
    update_group(&configs[0], latest).await;
    produce(client, &["c"]).await;
    assert_eq!(offset(client, query("latest")).await, 2);
    for request in
        [query("g"), query("unknown"), query("TOOLS_CONSUMER"), query("g").with("topic", "%RETRY%g")]
    {
        assert_eq!(offset(client, request.clone()).await, 0);
        assert_eq!(code(client, request.with("setZeroIfNotFound", false)).await, response::QUERY_NOT_FOUND);
    }

    ok(client, pull("g", "t", 0, 2, 0)).await;
    assert_eq!(applied(&brokers[0]), None, "a pull consumer may read anywhere");
    ok(client, heartbeat("c1", "CLUSTERING", ("TAG", "*", 1))).await;
    assert_eq!(outcome(client, pull("g", "t", 0, 1, 0)).await, (response::PULL_OFFSET_MOVED, 0));
    assert_eq!(applied(&brokers[0]), Some(0), "a push consumer starts where its subscription does");
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_moves_consumers_and_fences_to_the_oldest_message() {
    let (_permit, dir) = (support::test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut configs = support::cluster(dir.path(), 1);
    let config = &mut configs[0];
    (config.log.segment_size, config.log.frame_limit, config.limits.body_bytes_max) =
        (64 << 10, 32 << 10, 16 << 10);
    (config.retention.file_reserved_s, config.retention.delete_when) = (1, Vec::new());
    config.retention.clean_interval_ms = 600_000;
    let brokers = support::start(&configs).await;
    put_topic(&configs[0], "t", 6).await;
    support::put_group(&configs[0], "g").await;
    let client = &mut connect(&configs[0]).await;
    ok(client, reset(0, true)).await;
    for _ in 0..10 {
        ok(client, send("t", 0, vec![0; 8 << 10], &[])).await;
    }
    let mut min = 0;
    wait_until("a segment is purged", async || {
        admin(&configs[0])
            .delete_expired_commit_log(DeleteExpiredCommitLogRequest::default())
            .await
            .expect("a response");
        min = offset(client, about_queue(request::GET_MIN_OFFSET)).await;
        min > 0
    })
    .await;
    assert_eq!(code(client, query("new")).await, response::QUERY_NOT_FOUND);
    for group in ["g", "TOOLS_CONSUMER"] {
        assert_eq!(outcome(client, pull(group, "t", 0, 0, 0)).await, (response::PULL_OFFSET_MOVED, min));
    }
    assert_eq!(outcome(client, pull("g", "t", 0, min, 0)).await, (response::SUCCESS, 10));
    ok(client, commit(10)).await;
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn queue_offsets_are_found_by_position_and_time() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    let earliest = || about_queue(request::GET_EARLIEST_MSG_STORETIME);
    assert_eq!(ok(client, earliest()).await.number("timestamp"), Ok(-1));
    let mut times = Vec::new();
    while times.first() == times.last() {
        produce(client, &["a"]).await;
        times.push(records(&ok(client, pull("g", "t", 0, times.len() as u64, 0)).await)[0].store_timestamp);
    }
    let (first, last, end) = (times[0], times[times.len() - 1], times.len() as u64);
    assert_eq!(ok(client, earliest()).await.number("timestamp"), Ok(first));
    assert_eq!(offset(client, about_queue(request::GET_MIN_OFFSET)).await, 0);
    assert_eq!(offset(client, about_queue(request::GET_MAX_OFFSET)).await, end);
    for (time, lower, upper) in
        [(0, 0, 0), (first, 0, end - 2), (last, end - 1, end - 1), (last + 1, end, end - 1)]
    {
        let search = about_queue(request::SEARCH_OFFSET_BY_TIMESTAMP).with("timestamp", time);
        assert_eq!(offset(client, search.clone()).await, lower, "{time} in {times:?}");
        assert_eq!(offset(client, search.with("boundaryType", "UPPER")).await, upper, "{time} in {times:?}");
    }
    for (name, value) in [("topic", "u"), ("queueId", "1000"), ("queueId", "-1")] {
        assert_eq!(offset(client, about_queue(request::GET_MAX_OFFSET).with(name, value)).await, 0, "{name}");
    }
    assert_eq!(code(client, query("g").with("queueId", -1)).await, response::QUERY_NOT_FOUND);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reset_holds_against_a_running_consumer_and_a_failover() {
    let (_env, configs, mut brokers) = started(3).await;
    let old = wait_for_leader(&brokers).await;
    let follower = &configs[(old + 1) % 3];
    let (client, tool) = (&mut connect(follower).await, &mut connect(follower).await);
    produce(client, &["a", "b", "c"]).await;
    ok(client, heartbeat("c1", "CLUSTERING", ("TAG", "*", 1))).await;
    ok(client, committing_pull(0, 0)).await;
    ok(client, committing_pull(2, 2)).await;
    let second = &mut connect(&configs[(old + 2) % 3]).await;
    ok(second, heartbeat("c1", "CLUSTERING", ("TAG", "*", 1))).await;

    let table = br#"{"offsetTable":{{"brokerName":"broker-a","queueId":0,"topic":"t"}:0}}"#;
    assert_eq!(ok(tool, reset(0, true)).await.body, table[..]);
    let (first, second) = tokio::join!(notification(client), notification(second));
    let notifications: Vec<_> = first.into_iter().chain(second).map(|frame| frame.body).collect();
    assert_eq!(notifications, [&table[..]], "a client that does not pull is told once");
    brokers.remove(old).kill().await;
    wait_until("a new leader is elected", async || leader(&brokers).is_some()).await;
    client.send(commit(3).into_one_way()).await.expect("sends");
    assert_eq!(code(client, commit(3)).await, response::SYSTEM_ERROR);
    for stale in [committing_pull(3, 3), pull("g", "t", 0, 3, 0)] {
        assert_eq!(outcome(client, stale).await, (response::PULL_OFFSET_MOVED, 0));
    }
    ok(client, commit(0)).await;
    assert_eq!(offset(client, query("g")).await, 0);

    assert_eq!(bodies(&ok(client, committing_pull(0, 3)).await), ["a", "b", "c"]);
    assert_eq!(offset(client, query("g")).await, 0, "the commit dates from before the reset");
    ok(client, committing_pull(2, 1)).await;
    assert_eq!(offset(client, query("g")).await, 1);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_reset_reaches_the_consumer() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    produce(client, &["a", "b", "c"]).await;
    ok(client, commit(1)).await;
    let single = |offset: u64| reset(0, false).with("queueId", 0).with("offset", offset);
    for (request, expected) in
        [(reset(-1, false), 1), (reset(-1, true), 3), (reset(0, false), 0), (single(2), 2), (single(3), 3)]
    {
        ok(client, request).await;
        assert_eq!(offset(client, query("g")).await, expected);
    }
    assert_ne!(code(client, single(4)).await, 0);
    assert_eq!(
        code(client, reset(0, true).with("group", "unknown")).await,
        response::SUBSCRIPTION_GROUP_NOT_EXIST
    );

    ok(client, heartbeat("c1", "CLUSTERING", ("TAG", "*", 1))).await;
    let held = client.send(pull("g", "t", 0, 3, 25_000)).await.expect("sends");
    let consumer = &brokers[0].groups().only().expect("one group").open().expect("open").consumer;
    wait_until("the pull waits", async || consumer.receives() == 1).await;
    let to = Some(To::StoreTime(0));
    let native =
        ResetOffsetRequest { topic: "t".into(), subscription_group: "g".into(), to, ..Default::default() };
    let (mut tool, start) = (admin(&configs[0]), Instant::now());
    let consume = async {
        assert_eq!(client.response(held).await.expect("the poll ends").code, response::PULL_NOT_FOUND);
        assert_eq!(outcome(client, pull("g", "t", 0, 3, 0)).await, (response::PULL_OFFSET_MOVED, 0));
        start.elapsed()
    };
    let (result, noticed_after) = tokio::join!(tool.reset_offset(native.clone()), consume);
    assert_eq!(result.expect("a response").into_inner().queues[0].after, 0);
    assert!(noticed_after < Duration::from_secs(10), "the reset must end the poll");
    // On a slow machine, the broker may rightly take the consumer for stalled.
    assert!(notification(client).await.is_none() || noticed_after >= Duration::from_millis(900));

    ok(client, heartbeat("c1", "BROADCASTING", ("TAG", "*", 1))).await;
    tool.reset_offset(native).await.expect("a response");
    client.server_request(request::RESET_CONSUMER_CLIENT_OFFSET).await.expect("notified");
    assert_eq!(
        bodies(&ok(client, pull("g", "t", 0, 2, 0)).await),
        ["c"],
        "broadcast offsets are the client's"
    );
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn group_moves_from_pop_to_pull_but_never_uses_both() {
    let (_env, configs, brokers) = started(1).await;
    let (client, grpc) = (&mut connect(&configs[0]).await, support::Client::for_node(&configs[0]));
    produce(client, &["a"]).await;
    let (_, popped) = grpc.receive(receive("g", "t", 500)).await;
    assert_eq!(support::code(&grpc.ack("g", &popped[0]).await.status), OK);
    produce(client, &["b", "c"]).await;
    for request in [pull("g", "t", 0, 1, 0), commit(3)] {
        let rejected = client.call(request).await.expect("a response");
        assert_eq!(rejected.code, response::NO_PERMISSION);
        assert!(rejected.remark.contains("in POP mode"), "{}", rejected.remark);
        assert!(rejected.remark.contains("awaiting its acknowledgement"), "{}", rejected.remark);
    }
    assert_eq!(offset(client, query("g")).await, 1);
    wait_until("the gRPC consumers are idle", async || {
        tokio::time::sleep(Duration::from_millis(250)).await;
        code(client, committing_pull(2, 2)).await == 0
    })
    .await;
    assert_eq!(grpc.receive(receive("g", "t", 100)).await.0, v2::Code::Forbidden as i32);
    assert_eq!(offset(client, query("g")).await, 2);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_way_commit_during_an_election_is_stored() {
    let (_env, configs, mut brokers) = started(3).await;
    let old = wait_for_leader(&brokers).await;
    let client = &mut connect(&configs[(old + 1) % 3]).await;
    produce(client, &["a", "b"]).await;
    brokers.remove(old).kill().await;
    let sent = Instant::now();
    client.send(commit(2).into_one_way()).await.expect("sends");
    if !elected_in_time(&brokers, sent).await {
        client.send(commit(2).into_one_way()).await.expect("sends");
    }
    wait_until("the new leader has the offset", async || {
        brokers.iter().any(|broker| applied(broker) == Some(2))
    })
    .await;
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_for_many_queues_complete_after_the_client_has_gone() {
    // The broker drops one-way commits that it has not stored within 2 s.
    let queues: u32 = if speed_bounds() { 500 } else { 65 };
    let (_env, configs, brokers) = started_with(3, support::stable_leader).await;
    let topic = PutTopicRequest { name: "wide".into(), queues: Some(queues), ..Default::default() };
    assert_eq!(admin(&configs[0]).put_topic(topic).await.expect("a response").into_inner().code, OK);
    let about = |request: Frame, queue| request.with("topic", "wide").with("queueId", queue);
    let follower = &configs[(wait_for_leader(&brokers).await + 1) % 3];
    let mut leaving = connect(follower).await;
    ok(&mut leaving, about(commit(0), 0)).await;
    for queue in 0..queues {
        leaving.send(about(commit(0), queue).into_one_way()).await.expect("sends");
    }
    drop(leaving);
    let client = &mut connect(follower).await;
    for queue in 0..queues {
        let stored = about(query("g"), queue).with("setZeroIfNotFound", false);
        wait_until("the offset is stored", async || code(client, stored.clone()).await == response::SUCCESS)
            .await;
    }
    stop(brokers).await;
}

/// A consumer that shuts down does not repeat its commits.
#[tokio::test(flavor = "multi_thread")]
async fn last_commit_survives_a_leadership_transfer_and_a_stop() {
    let (_env, configs, mut brokers) = started(3).await;
    let client = &mut connect(&configs[0]).await;
    produce(client, &["a"; 5]).await;
    for offset in 1..=5 {
        // The response shows that the leader has the commit. Otherwise it is handled like a one-way request.
        ok(client, Frame { language: "GO", ..commit(offset) }).await;
        match offset {
            5 => brokers.remove(1).stop().await,
            _ => support::make_leader(&configs, &brokers, offset as usize % 3).await,
        }
        assert_eq!(self::offset(client, query("g")).await, offset as u64);
    }
    stop(brokers).await;
}

/// Sends every request whose stale or failed response would make a consumer skip or repeat messages.
async fn assert_no_misleading_response(client: &mut Client) {
    let start = Instant::now();
    let (beyond, silent) = (client.send(pull("g", "t", 0, 3, 0)).await.expect("sends"), query("g"));
    let silent = client.send(silent.with("setZeroIfNotFound", false)).await.expect("sends");
    let mut searches = Vec::new();
    for code in request::SEARCH_OFFSET_BY_TIMESTAMP..=request::GET_EARLIEST_MSG_STORETIME {
        searches.push(client.send(about_queue(code).with("timestamp", 0)).await.expect("sends"));
    }
    let pulled = client.response(beyond).await.expect("a response");
    assert_eq!((pulled.code, pulled.number("nextBeginOffset")), (response::PULL_NOT_FOUND, Ok(3)));
    assert!(start.elapsed() >= Duration::from_secs(1), "the client would spin");
    for opaque in searches {
        assert_eq!(client.response(opaque).await.expect("a response").code, response::SERVICE_NOT_AVAILABLE);
    }
    // Requests of this kind run in order, so the query has ended when the commit has.
    assert_ne!(code(client, commit(1)).await, 0);
    client.timeout = Duration::from_millis(200);
    assert_eq!(client.response(silent).await.expect_err("no response").kind(), ErrorKind::TimedOut);
}

#[tokio::test(flavor = "multi_thread")]
async fn deposed_leader_never_misleads_a_consumer() {
    let (_env, configs, brokers) = started_with(3, support::default_waits).await;
    let old = wait_for_leader(&brokers).await;
    let stale = &mut connect(&configs[old]).await;
    produce(stale, &["a"]).await;
    let others = [(old + 1) % 3, (old + 2) % 3];
    for other in others {
        brokers[old].faults().cut(other as u64 + 1);
        brokers[other].faults().cut(old as u64 + 1);
    }
    let find_new = || others.into_iter().find(|other| leader(&brokers[*other..=*other]).is_some());
    wait_until("a new leader is elected", async || find_new().is_some()).await;
    let client = &mut connect(&configs[find_new().expect("elected")]).await;
    produce(client, &["b", "c"]).await;
    ok(client, commit(3)).await;
    assert_no_misleading_response(stale).await;
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_without_a_quorum_never_misleads_a_consumer() {
    let (_env, configs, mut brokers) = started_with(3, support::default_waits).await;
    let survivor = (wait_for_leader(&brokers).await + 1) % 3;
    let client = &mut connect(&configs[survivor]).await;
    produce(client, &["a"]).await;
    let survivor = brokers.remove(survivor);
    for broker in brokers {
        broker.kill().await;
    }
    assert_no_misleading_response(client).await;
    survivor.stop().await;
}
