//! No message is skipped silently: where subscriptions start, what they protect, and how skips are counted.

use mq_broker::config::{GroupSection, PortSection};
use mq_broker::{Broker, Config};
use mq_protocol::cluster::message_admin_client::MessageAdminClient;
use mq_protocol::cluster::subscription_admin_client::SubscriptionAdminClient;
use mq_protocol::cluster::{
    DeleteExpiredCommitLogRequest, DeleteSubscriptionGroupRequest, DeleteTopicRequest,
    EndSubscriptionRequest, ExchangeSubscriptionsRequest, ExplainMessageRequest, GetConsumerProgressRequest,
    NamedSubscription, PutTopicRequest, ResetOffsetRequest, SubscriptionState, explain_message_request::By,
    reset_offset_request::To,
};
use mq_remoting::{Client, Frame, request, response};
use mq_runtime::shutdown::Shutdown;

use super::offsets::{commit, offset, query, reset};
use super::pulling::{code, heartbeat, outcome, produce, put_topic, started};
use super::support::{bodies, connect, ok, pull, records, send};
use crate::support::{self, OK, admin, channel, message, receive, stop, wait_for_leader, wait_until};

const ALL: (&str, &str, u64) = ("TAG", "*", 1);

pub fn lite_heartbeat(model: &str) -> Frame {
    let push = heartbeat("lite-1", model, ALL);
    let body = String::from_utf8_lossy(&push.body).replace("PASSIVELY", "ACTIVELY");
    push.with_body(body)
}

fn heartbeat_by_time() -> Frame {
    let push = heartbeat("push-1", "CLUSTERING", ALL);
    let body = String::from_utf8_lossy(&push.body).replace("LAST_OFFSET", "TIMESTAMP");
    push.with_body(body)
}

/// Store times have a resolution of 1 ms.
async fn next_store_time() {
    tokio::time::sleep(std::time::Duration::from_millis(5)).await;
}

fn lite_pull(offset: u64, batch: u32) -> Frame {
    pull("g", "t", 0, offset, 0).with("sysFlag", 4 | 16).with("maxMsgNums", batch)
}

/// Returns the lag of a group in `t` and its skips by retention and by reset, or `None` if it does not subscribe.
async fn balance(config: &Config, broker_group: &str, group: &str) -> Option<[u64; 3]> {
    let request = GetConsumerProgressRequest {
        group: broker_group.into(),
        consumer_group: group.into(),
        ..Default::default()
    };
    let response = MessageAdminClient::new(channel(&config.api_listen)).get_consumer_progress(request).await;
    let topics = response.expect("a response").into_inner().consumer_groups.pop()?.topics;
    let topic = topics.into_iter().find(|topic| topic.name == "t")?;
    let skipped = topic.skipped.unwrap_or_default();
    Some([topic.queues.iter().map(|queue| queue.lag).sum(), skipped.retention, skipped.reset])
}

/// Commits as a lite pull consumer does, and returns the stored offset.
async fn commit_one_way(client: &mut Client, to: i64) -> u64 {
    client.send(commit(to).into_one_way()).await.expect("sends");
    offset(client, query("g")).await
}

/// Gives a node small segments, which it purges only on request.
fn use_small_segments(config: &mut Config) {
    (config.log.segment_size, config.log.frame_limit, config.limits.body_bytes_max) =
        (64 << 10, 32 << 10, 16 << 10);
    config.retention.clean_interval_ms = 600_000;
}

async fn start_small(config: &mut Config) -> Vec<Broker> {
    use_small_segments(config);
    support::start(std::slice::from_ref(config)).await
}

/// Runs retention and returns the number of purged segments.
async fn purge(config: &Config, broker_group: &str) -> u64 {
    let request = DeleteExpiredCommitLogRequest { group: broker_group.into(), past_members: true };
    let response = admin(config).delete_expired_commit_log(request).await.expect("a response").into_inner();
    assert_eq!(response.result.map(|result| result.code), Some(OK));
    response.segments
}

pub async fn create_copy(config: &Config, broker_group: &str) {
    let request = PutTopicRequest {
        group: broker_group.into(),
        name: "t".into(),
        queues: Some(1),
        ..Default::default()
    };
    assert_eq!(admin(config).put_topic(request).await.expect("a response").into_inner().code, OK);
}

async fn delete_copy(config: &Config, broker_group: &str) {
    let request = DeleteTopicRequest { group: broker_group.into(), name: "t".into(), ..Default::default() };
    assert_eq!(admin(config).delete_topic(request).await.expect("a response").into_inner().code, OK);
}

async fn consume(client: &support::Client, group: &str, count: usize) {
    let mut left = count;
    while left > 0 {
        let (_, messages) = client.receive(receive(group, "t", 2_000)).await;
        assert!(!messages.is_empty(), "{group} lacks {left} of {count} messages");
        for message in &messages {
            assert_eq!(support::code(&client.ack(group, message).await.status), OK);
        }
        left -= messages.len();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_poll_protects_every_future_copy_from_cleaning_until_the_subscription_ends() {
    let (_permit, dir) = (support::test_permit().await, tempfile::tempdir().expect("a directory"));
    let config = &mut support::two_groups(dir.path());
    (config.disk.clean_percent, config.disk.clean_forcibly_percent) = (1, 1);
    let brokers = start_small(config).await;
    let client = &support::Client::for_node(config);
    create_copy(config, "broker-a").await;
    for group in ["slow", "abandoned"] {
        assert_eq!(client.receive(receive(group, "t", 50)).await.1, []);
    }
    create_copy(config, "broker-b").await;
    delete_copy(config, "broker-a").await;
    for _ in 0..20 {
        client.store(message("t", vec![0; 8 << 10])).await;
    }
    consume(client, "fast", 20).await;
    assert_eq!(purge(config, "broker-b").await, 0);
    assert_eq!(balance(config, "broker-b", "slow").await, Some([20, 0, 0]));
    consume(client, "slow", 20).await;
    assert_eq!(purge(config, "broker-b").await, 0);

    // A copy that has missed the end must not revive the subscription.
    create_copy(config, "broker-a").await;
    wait_until("the copy has the subscription", async || {
        balance(config, "broker-a", "abandoned").await.is_some()
    })
    .await;
    let end = EndSubscriptionRequest {
        group: "broker-b".into(),
        consumer_group: "abandoned".into(),
        topic: "t".into(),
        ..Default::default()
    };
    // The second request is like one that arrives after the end has spread from another broker group.
    for changed in [true, false] {
        let ended =
            SubscriptionAdminClient::new(channel(&config.api_listen)).end_subscription(end.clone()).await;
        let ended = ended.expect("a response").into_inner();
        assert_eq!((ended.result.map(|result| result.changed), ended.lag), (Some(changed), 20));
    }
    assert!(purge(config, "broker-b").await > 0);
    assert_eq!(balance(config, "broker-b", "abandoned").await, None);
    assert_ne!(client.receive(receive("abandoned", "t", 2_000)).await.1, []);
    assert!(
        matches!(balance(config, "broker-b", "abandoned").await, Some([1..20, 0, 0])),
        "a request subscribes again"
    );
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscription_in_another_broker_group_does_not_revive_a_deleted_group() {
    let (_permit, dir) = (support::test_permit().await, tempfile::tempdir().expect("a directory"));
    let config = &mut support::two_groups(dir.path());
    let brokers = start_small(config).await;
    create_copy(config, "broker-a").await;
    support::Client::for_node(config).receive(receive("g", "t", 50)).await;
    create_copy(config, "broker-b").await;
    wait_until("the copy has the subscription", async || balance(config, "broker-b", "g").await.is_some())
        .await;
    let delete =
        DeleteSubscriptionGroupRequest { group: "broker-b".into(), name: "g".into(), ..Default::default() };
    assert_eq!(
        admin(config).delete_subscription_group(delete).await.expect("a response").into_inner().code,
        OK
    );
    // The deletion offers the subscription to the remaining copy.
    delete_copy(config, "broker-a").await;
    assert!(brokers[0].groups().named("broker-b").expect("a member").subscription_group("", "g").is_none());

    // Nor does the end of a predecessor's subscription, from a broker group that missed the deletion, end the new one.
    support::Client::for_node(config).receive(receive("g", "t", 50)).await;
    let state = Some(SubscriptionState { generation: 3, ended: true, ..Default::default() });
    let offered = vec![NamedSubscription {
        consumer_group: "g".into(),
        topic: "t".into(),
        state,
        ..Default::default()
    }];
    let exchange = ExchangeSubscriptionsRequest { group: "broker-b".into(), offered, from: 0 };
    let merged =
        SubscriptionAdminClient::new(channel(&config.api_listen)).exchange_subscriptions(exchange).await;
    let merged = merged.expect("a response").into_inner().subscriptions[0].state.expect("a state");
    assert_eq!((merged.generation, merged.ended), (4, false));
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_behind_does_not_revive_the_subscriptions_of_a_deleted_topic() {
    let (_permit, dir) = (support::test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut configs = support::cluster(dir.path(), 3);
    let members = configs[0].broker.group[0].members[..1].to_vec();
    configs[0].broker.group.push(GroupSection { name: "broker-b".into(), members });
    (configs[0].disk.clean_percent, configs[0].disk.clean_forcibly_percent) = (1, 1);
    configs.iter_mut().for_each(use_small_segments);
    let (config, mut brokers) = (&configs[0], support::join(&configs).await);
    let client = &support::Client::for_node(config);
    // Trimming a trace from these segments makes a purge fetch the subscriptions.
    create_copy(config, "broker-b").await;
    let trace = mq_protocol::names::TRACE_TOPIC;
    let put = mq_protocol::cluster::PutTopicRequest {
        group: "broker-b".into(),
        name: trace.into(),
        ..Default::default()
    };
    support::admin(config).put_topic(support::admin_request(put)).await.expect("a response");
    client.store(message(trace, "trace")).await;
    for _ in 0..20 {
        client.store(message("t", vec![0; 8 << 10])).await;
    }
    consume(client, "g", 20).await;
    create_copy(config, "broker-a").await;
    delete_copy(config, "broker-b").await;
    let member = brokers[0].groups().named("broker-a").expect("a member").clone();
    let index = member.raft.status().last;
    wait_until("the member is up to date", async || member.raft.status().applied >= index).await;
    drop(member);
    brokers.remove(0).stop().await;
    wait_for_leader(&brokers).await;
    delete_copy(&configs[1], "broker-a").await;
    stop(brokers).await;

    // Its member of broker-a still has the topic, and no leader.
    let first = Broker::start(config.clone(), support::deps(), Shutdown::new()).await.expect("starts");
    let member = |name| first.groups().named(name).expect("a member");
    wait_until("broker-b serves", async || member("broker-b").leads()).await;
    wait_until("the old topic is loaded", async || member("broker-a").topic("", "t").is_some()).await;
    create_copy(config, "broker-b").await;
    let purged = purge(config, "broker-b").await;
    assert_eq!((balance(config, "broker-b", "g").await, purged), (None, 0));
    let mut brokers = support::join(&configs[1..]).await;
    wait_until("cleaning resumes", async || purge(config, "broker-b").await > 0).await;
    assert_eq!(balance(config, "broker-b", "g").await, None);
    brokers.push(first);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_starts_at_the_end_gets_everything_since_its_first_heartbeat() {
    let (_permit, dir) = (support::test_permit().await, tempfile::tempdir().expect("a directory"));
    let config = &mut support::cluster(dir.path(), 1).remove(0);
    config.retention.log_bytes_max = 3 * (64 << 10);
    let brokers = start_small(config).await;
    put_topic(config, "t", 6).await;
    let client = &mut connect(config).await;
    for _ in 0..30 {
        ok(client, send("t", 0, vec![0; 8 << 10], &[])).await;
    }
    assert!(purge(config, "").await > 0);
    next_store_time().await;
    ok(client, heartbeat("lite-1", "CLUSTERING", ALL)).await;
    produce(client, &["a", "b"]).await;
    assert_eq!(balance(config, "", "g").await, Some([2, 0, 0]));
    assert_eq!(offset(client, query("g")).await, 30);

    ok(client, lite_heartbeat("CLUSTERING")).await;
    assert_eq!(code(client, query("g")).await, response::QUERY_NOT_FOUND, "it may want the first offset");
    assert_eq!(outcome(client, lite_pull(32, 32)).await, (response::PULL_OFFSET_MOVED, 30));
    assert_eq!(outcome(client, lite_pull(30, 32)).await, (response::SUCCESS, 32));
    assert_eq!(commit_one_way(client, 32).await, 32);

    let wider = PutTopicRequest { name: "t".into(), queues: Some(2), ..Default::default() };
    assert_eq!(admin(config).put_topic(wider).await.expect("a response").into_inner().code, OK);
    for _ in 0..30 {
        ok(client, send("t", 1, vec![0; 8 << 10], &[])).await;
    }
    assert!(purge(config, "").await > 0);
    let min =
        offset(client, Frame::request(request::GET_MIN_OFFSET).with("topic", "t").with("queueId", 1)).await;
    assert!(min > 0);
    assert_eq!(offset(client, query("g").with("queueId", 1)).await, min);
    assert_eq!(balance(config, "", "g").await, Some([30 - min, min, 0]));
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_group_starts_at_its_time_and_never_after_its_first_heartbeat() {
    let (_env, configs, brokers) = started(3).await;
    let (config, client) = (&configs[0], &mut connect(&configs[0]).await);
    let queues = |count| PutTopicRequest { name: "t".into(), queues: Some(count), ..Default::default() };
    assert_eq!(admin(config).put_topic(queues(2)).await.expect("a response").into_inner().code, OK);
    ok(client, send("t", 1, "old", &[])).await;
    produce(client, &["old"; 10]).await;
    next_store_time().await;
    produce(client, &["a", "b"]).await;
    let time = records(&ok(client, pull("TOOLS_CONSUMER", "t", 0, 10, 0)).await)[0].store_timestamp;
    next_store_time().await;
    ok(client, heartbeat_by_time()).await;
    assert_eq!(balance(config, "", "g").await, Some([0, 0, 0]));
    let follower = (wait_for_leader(&brokers).await + 1) % 3;
    support::make_leader(&configs, &brokers, follower).await;

    assert_eq!(code(client, query("g")).await, response::QUERY_NOT_FOUND);
    let search = Frame::request(request::SEARCH_OFFSET_BY_TIMESTAMP).with("topic", "t").with("queueId", 0);
    assert_eq!(offset(client, search.with("timestamp", time)).await, 10);
    assert_eq!(bodies(&ok(client, pull("g", "t", 0, 10, 0)).await), ["a", "b"]);
    assert_eq!(balance(config, "", "g").await, Some([2, 0, 0]));

    // It restarts with a later time, before it has pulled from the second queue and a new one.
    assert_eq!(admin(config).put_topic(queues(3)).await.expect("a response").into_inner().code, OK);
    for queue in [1, 2] {
        ok(client, send("t", queue, "new", &[])).await;
    }
    let client = &mut connect(config).await;
    ok(client, heartbeat_by_time()).await;
    assert_eq!(offset(client, query("g")).await, 10);
    assert_eq!(outcome(client, pull("g", "t", 1, 2, 0)).await, (response::PULL_OFFSET_MOVED, 1));
    assert_eq!(offset(client, query("g").with("queueId", 2)).await, 0);
    assert_eq!(balance(config, "", "g").await, Some([4, 0, 0]));
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_by_time_applies_to_all_broker_groups_and_only_once() {
    let (_permit, dir) = (support::test_permit().await, tempfile::tempdir().expect("a directory"));
    let config = &mut support::two_groups(dir.path());
    let port = PortSection { group: "broker-a".into(), listen: config.api_listen.clone(), advertise: None };
    config.remoting.port.push(port);
    let brokers = start_small(config).await;
    create_copy(config, "broker-b").await;
    support::Client::for_node(config).store(message("t", "old")).await;
    create_copy(config, "broker-a").await;
    let client = &mut connect(config).await;
    produce(client, &["old"]).await;
    next_store_time().await;
    ok(client, heartbeat_by_time()).await;
    wait_until("the copy has the subscription", async || balance(config, "broker-b", "g").await.is_some())
        .await;
    produce(client, &["new"]).await;
    assert_eq!(balance(config, "broker-a", "g").await, Some([1, 0, 0]));
    assert_eq!(balance(config, "broker-b", "g").await, Some([0, 0, 0]));

    let end = EndSubscriptionRequest {
        group: "broker-a".into(),
        consumer_group: "g".into(),
        topic: "t".into(),
        ..Default::default()
    };
    SubscriptionAdminClient::new(channel(&config.api_listen))
        .end_subscription(end)
        .await
        .expect("a response");
    ok(client, heartbeat_by_time()).await;
    assert_eq!(offset(client, query("g")).await, 0);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn broadcasting_consumers_and_queries_subscribe_to_nothing() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    produce(client, &["a", "b"]).await;
    ok(client, lite_pull(0, 1)).await;
    ok(client, lite_heartbeat("BROADCASTING")).await;
    ok(client, lite_pull(1, 1)).await;
    ok(client, query("g")).await;
    ok(client, reset(0, true)).await;
    assert_eq!(balance(&configs[0], "", "g").await, None);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_heartbeat_of_a_broadcasting_pull_consumer_retracts_its_subscription() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    produce(client, &["a"]).await;
    ok(client, pull("g", "t", 0, 0, 0)).await;
    assert_eq!(balance(&configs[0], "", "g").await, Some([1, 0, 0]));
    ok(client, lite_heartbeat("BROADCASTING")).await;
    ok(client, pull("g", "t", 0, 0, 0)).await;
    assert_eq!(balance(&configs[0], "", "g").await, None);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_outlasts_the_commits_of_a_lite_pull_consumer_and_names_it() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    produce(client, &["a"; 6]).await;
    ok(client, lite_heartbeat("CLUSTERING")).await;
    ok(client, lite_pull(0, 2)).await;
    assert_eq!(commit_one_way(client, 2).await, 2);
    let to = Some(To::StoreTime(u64::MAX));
    let to_end =
        ResetOffsetRequest { topic: "t".into(), subscription_group: "g".into(), to, ..Default::default() };
    assert_eq!(
        admin(&configs[0]).reset_offset(to_end).await.expect("a response").into_inner().unfenced_consumers,
        ["lite-1"]
    );
    assert_eq!(outcome(client, lite_pull(2, 2)).await, (response::PULL_OFFSET_MOVED, 6));
    assert_eq!(outcome(client, lite_pull(6, 2)).await, (response::PULL_NOT_FOUND, 6));
    assert_eq!(commit_one_way(client, 2).await, 6);
    assert_eq!(balance(&configs[0], "", "g").await, Some([0, 0, 4]));

    ok(client, reset(0, true)).await;
    ok(client, lite_pull(0, 1)).await;
    assert_eq!(commit_one_way(client, 2).await, 0);
    assert_eq!(commit_one_way(client, 1).await, 1);
    assert_eq!(
        outcome(client, lite_pull(7, 1)).await,
        (response::PULL_OFFSET_MOVED, 6),
        "no offset is reused"
    );
    stop(brokers).await;
}

/// Java commits the offset after the last message that the application has polled, also to a new leader.
#[tokio::test(flavor = "multi_thread")]
async fn a_lite_pull_consumer_has_no_lag_of_messages_that_it_will_never_get() {
    let (_env, configs, mut brokers) = started(1).await;
    let only_a = |offset| lite_pull(offset, 32).with("subscription", "a");
    let client = &mut connect(&configs[0]).await;
    produce(client, &["a", "b", "b"]).await;
    ok(client, lite_heartbeat("CLUSTERING")).await;
    assert_eq!(outcome(client, only_a(0)).await, (response::SUCCESS, 3));
    assert_eq!(commit_one_way(client, 0).await, 0);
    assert_eq!(outcome(client, only_a(3)).await, (response::PULL_NOT_FOUND, 3));
    assert_eq!(offset(client, query("g")).await, 0, "the application has not polled the first message");
    assert_eq!(commit_one_way(client, 1).await, 1);
    assert_eq!(outcome(client, only_a(3)).await, (response::PULL_NOT_FOUND, 3));
    for _ in 0..2 {
        let client = &mut connect(&configs[0]).await;
        assert_eq!(commit_one_way(client, 1).await, 3);
        assert_eq!(balance(&configs[0], "", "g").await, Some([0, 0, 0]));
        stop(brokers).await;
        brokers = support::start(&configs).await;
    }
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lite_pull_consumer_passes_excluded_messages_without_a_commit_and_keeps_a_reset() {
    let (_env, configs, mut brokers) = started(1).await;
    let only_a = |offset| lite_pull(offset, 32).with("subscription", "a");
    let client = &mut connect(&configs[0]).await;
    ok(client, lite_heartbeat("CLUSTERING")).await;
    produce(client, &["b", "b"]).await;
    assert_eq!(outcome(client, only_a(0)).await.1, 2);
    assert_eq!(outcome(client, only_a(2)).await.1, 2);
    assert_eq!(offset(client, query("g")).await, 2);

    produce(client, &["a"]).await;
    ok(client, reset(i64::MAX, true)).await;
    produce(client, &["b"]).await;
    assert_eq!(outcome(client, only_a(3)).await.1, 4);
    assert_eq!(outcome(client, only_a(4)).await.1, 4);
    assert_eq!(commit_one_way(client, 2).await, 4);
    stop(brokers).await;
    brokers = support::start(&configs).await;
    let client = &mut connect(&configs[0]).await;
    assert_eq!(commit_one_way(client, 2).await, 4, "the commit still dates from before the reset");
    assert_eq!(balance(&configs[0], "", "g").await, Some([0, 0, 1]));
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn passing_excluded_messages_repeats_no_message_that_was_received_and_acknowledged() {
    let (_env, configs, brokers) = started(1).await;
    let only_a = |offset| lite_pull(offset, 32).with("subscription", "a");
    let (client, grpc) = (&mut connect(&configs[0]).await, support::Client::for_node(&configs[0]));
    produce(client, &["a"; 3]).await;
    let (_, messages) = grpc.receive(support::receive_and_hold("g", "t", 10_000)).await;
    assert_eq!(messages.len(), 3);
    for message in &messages[1..] {
        assert_eq!(support::code(&grpc.ack("g", message).await.status), OK);
    }
    let postponed = grpc.change("g", &messages[0], &support::handle(&messages[0]), 3_600).await;
    assert_eq!(support::code(&postponed.status), OK);
    // A new leader admits pulls at once.
    stop(brokers).await;
    let brokers = support::start(&configs).await;
    let client = &mut connect(&configs[0]).await;
    ok(client, lite_heartbeat("CLUSTERING")).await;
    assert_eq!(bodies(&ok(client, only_a(0)).await), ["a"]);
    assert_eq!(commit_one_way(client, 1).await, 3);
    produce(client, &["b"]).await;
    assert_eq!(outcome(client, only_a(3)).await.1, 4);
    assert_eq!(outcome(client, only_a(4)).await.1, 4);
    assert_eq!(commit_one_way(client, 1).await, 4);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repeating_a_purged_offset_takes_no_lite_pull_consumer_back() {
    let (_env, dir) = (support::test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut config = support::cluster(dir.path(), 1).remove(0);
    config.retention.log_bytes_max = 192 << 10;
    let brokers = start_small(&mut config).await;
    create_copy(&config, "").await;
    let client = &mut connect(&config).await;
    ok(client, lite_heartbeat("CLUSTERING")).await;
    assert_eq!(commit_one_way(client, 0).await, 0);
    for _ in 0..40 {
        ok(client, send("t", 0, vec![7; 8 << 10], &[("TAGS", "b")])).await;
    }
    assert!(purge(&config, "").await > 0);
    let min = offset(client, query("g")).await;
    for offset in [min, 40] {
        assert_eq!(outcome(client, lite_pull(offset, 32).with("subscription", "a")).await.1, 40);
    }
    assert_eq!(commit_one_way(client, 0).await, 40);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lite_pull_consumer_can_seek_back_to_messages_that_its_filter_has_excluded() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    produce(client, &["b", "b"]).await;
    ok(client, lite_heartbeat("CLUSTERING")).await;
    assert_eq!(commit_one_way(client, 0).await, 0);
    for offset in [0, 2] {
        assert_eq!(outcome(client, lite_pull(offset, 32).with("subscription", "a")).await.1, 2);
    }
    assert_eq!(commit_one_way(client, 0).await, 2);
    assert_eq!(bodies(&ok(client, lite_pull(0, 32)).await), ["b", "b"]);
    assert_eq!(commit_one_way(client, 0).await, 0, "a successor would get them too");
    assert_eq!(commit_one_way(client, 1).await, 1);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn excluded_messages_that_follow_acknowledged_ones_can_be_pulled_after_a_seek() {
    let (_env, configs, brokers) = started(1).await;
    produce(&mut connect(&configs[0]).await, &["a"; 3]).await;
    consume(&support::Client::for_node(&configs[0]), "g", 3).await;
    // A new leader admits pulls at once.
    stop(brokers).await;
    let brokers = support::start(&configs).await;
    let client = &mut connect(&configs[0]).await;
    ok(client, lite_heartbeat("CLUSTERING")).await;
    produce(client, &["b", "b"]).await;
    for offset in [3, 5] {
        assert_eq!(outcome(client, lite_pull(offset, 32).with("subscription", "a")).await.1, 5);
    }
    assert_eq!(commit_one_way(client, 3).await, 5);
    assert_eq!(bodies(&ok(client, lite_pull(3, 32)).await), ["b", "b"]);
    assert_eq!(commit_one_way(client, 3).await, 3);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abandoned_long_poll_passes_no_message_that_the_new_filter_selects() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    ok(client, lite_heartbeat("CLUSTERING")).await;
    produce(client, &["a"]).await;
    assert_eq!(bodies(&ok(client, lite_pull(0, 32)).await), ["a"]);
    assert_eq!(commit_one_way(client, 1).await, 1);
    let poll = lite_pull(1, 32).with("subscription", "a").with("sysFlag", 2 | 4 | 16);
    let abandoned = client.send(poll.with("suspendTimeoutMillis", 1_000)).await.expect("sends");
    assert_eq!(outcome(client, lite_pull(1, 32)).await, (response::PULL_NOT_FOUND, 1));
    produce(client, &["b"]).await;
    assert_eq!(bodies(&ok(client, lite_pull(1, 32)).await), ["b"]);
    client.response(abandoned).await.expect("a response");
    assert_eq!(commit_one_way(client, 1).await, 1);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lite_pull_consumer_has_no_lag_of_messages_that_only_its_former_filter_selects() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    ok(client, lite_heartbeat("CLUSTERING")).await;
    produce(client, &["a", "b"]).await;
    for (tag, stored) in [("a", 0), ("c", 2)] {
        for offset in [0, 2] {
            assert_eq!(outcome(client, lite_pull(offset, 32).with("subscription", tag)).await.1, 2);
        }
        assert_eq!(commit_one_way(client, 0).await, stored);
    }
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_seek_counts_what_it_skips_and_a_failover_counts_nothing() {
    let (_env, configs, brokers) = started(3).await;
    let follower = (wait_for_leader(&brokers).await + 1) % 3;
    let (config, client) = (&configs[follower], &mut connect(&configs[follower]).await);
    ok(client, lite_heartbeat("CLUSTERING")).await;
    assert_eq!(code(client, lite_pull(0, 2)).await, response::PULL_NOT_FOUND);
    for key in 0..10 {
        ok(client, send("t", 0, "x", &[("KEYS", &key.to_string())])).await;
    }
    let skip_reason = async |key: &str| {
        let by = Some(By::Key(key.into()));
        let request =
            ExplainMessageRequest { topic: "t".into(), consumer_group: "g".into(), by, ..Default::default() };
        let response = MessageAdminClient::new(channel(&config.api_listen)).explain_message(request).await;
        response.expect("a response").into_inner().messages.remove(0).skip_reason
    };
    ok(client, lite_pull(0, 2)).await;
    ok(client, lite_pull(5, 4)).await;
    assert_eq!(commit_one_way(client, 7).await, 7);
    support::make_leader(&configs, &brokers, follower).await;
    assert_eq!(commit_one_way(client, 9).await, 9);
    assert_eq!(balance(config, "", "g").await, Some([1, 0, 3]));
    for (key, reason) in [("1", ""), ("2", "reset"), ("4", "reset"), ("5", "")] {
        assert_eq!(skip_reason(key).await, reason, "{key}");
    }
    ok(client, commit(4)).await;
    ok(client, lite_pull(4, 32)).await;
    ok(client, commit(10)).await;
    assert_eq!([skip_reason("3").await, skip_reason("4").await], ["reset", ""], "it was consumed after all");
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_seek_is_counted_if_any_leader_has_seen_it() {
    let (_env, configs, mut brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    ok(client, lite_heartbeat("CLUSTERING")).await;
    produce(client, &["a"; 20]).await;
    ok(client, lite_pull(0, 2)).await;
    ok(client, lite_pull(5, 2)).await;
    // The requests after each restart, the commit, and the number of skips by then.
    let rounds = [
        (vec![], 7, 3),
        (vec![lite_pull(7, 1), lite_pull(10, 1)], 11, 5),
        (vec![query("g"), lite_pull(15, 1)], 16, 9),
    ];
    for (requests, commit, skipped) in rounds {
        stop(brokers).await;
        brokers = support::start(&configs).await;
        let client = &mut connect(&configs[0]).await;
        for request in requests {
            ok(client, request).await;
        }
        assert_eq!(commit_one_way(client, commit).await, commit as u64);
        assert_eq!(balance(&configs[0], "", "g").await, Some([20 - commit as u64, 0, skipped]));
    }
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_seek_that_is_undone_counts_nothing_under_the_next_leader() {
    let (_env, configs, mut brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    ok(client, lite_heartbeat("CLUSTERING")).await;
    produce(client, &["a"; 10]).await;
    for (offset, batch) in [(0, 2), (5, 2), (1, 32)] {
        ok(client, lite_pull(offset, batch)).await;
    }
    stop(brokers).await;
    brokers = support::start(&configs).await;
    assert_eq!(commit_one_way(&mut connect(&configs[0]).await, 10).await, 10);
    assert_eq!(balance(&configs[0], "", "g").await, Some([0, 0, 0]));
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_leader_stores_the_former_commit_of_a_consumer_that_had_prefetched() {
    let (_env, configs, mut brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    delete_copy(&configs[0], "").await;
    create_copy(&configs[0], "").await;
    ok(client, lite_heartbeat("CLUSTERING")).await;
    produce(client, &["a"; 10]).await;
    assert_eq!(outcome(client, lite_pull(7, 32)).await, (response::PULL_OFFSET_MOVED, 0));
    assert_eq!(outcome(client, lite_pull(0, 32)).await, (response::SUCCESS, 10));
    assert_eq!(commit_one_way(client, 5).await, 0);
    stop(brokers).await;
    brokers = support::start(&configs).await;
    // It polls the old messages, and then the first new ones. Java then takes the new 5 and 6 for polled.
    for (commit, stored) in [(5, 0), (7, 0), (2, 2), (7, 2)] {
        let client = &mut connect(&configs[0]).await;
        assert_eq!(outcome(client, lite_pull(10, 32)).await, (response::PULL_NOT_FOUND, 10));
        assert_eq!(commit_one_way(client, commit).await, stored, "{commit}");
    }
    assert_eq!(balance(&configs[0], "", "g").await, Some([8, 0, 0]));
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_reports_that_it_began_a_subscription() {
    let (_env, configs, brokers) = started(1).await;
    for expected in [true, false] {
        let to = Some(To::StoreTime(0));
        let rewind = ResetOffsetRequest {
            topic: "t".into(),
            subscription_group: "g".into(),
            to,
            ..Default::default()
        };
        assert_eq!(
            admin(&configs[0]).reset_offset(rewind).await.expect("a response").into_inner().subscribed,
            expected
        );
    }
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_counts_only_unacknowledged_deliveries() {
    let (_env, configs, brokers) = started(1).await;
    let (client, grpc) = (&mut connect(&configs[0]).await, support::Client::for_node(&configs[0]));
    produce(client, &["a"; 3]).await;
    let (_, messages) = grpc.receive(receive("g", "t", 2_000)).await;
    assert_eq!(support::code(&grpc.ack("g", &messages[1]).await.status), OK);
    produce(client, &["b"; 2]).await;
    for _ in 0..2 {
        ok(client, reset(-1, true)).await;
        assert_eq!(balance(&configs[0], "", "g").await, Some([0, 0, 4]));
    }
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_position_in_a_deleted_topic_skips_nothing_in_its_successor() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    ok(client, lite_heartbeat("CLUSTERING")).await;
    delete_copy(&configs[0], "").await;
    create_copy(&configs[0], "").await;
    produce(client, &["a"; 3]).await;
    assert_eq!(commit_one_way(client, 2).await, 0);
    assert_eq!(outcome(client, lite_pull(2, 32)).await, (response::PULL_OFFSET_MOVED, 0));
    ok(client, lite_heartbeat("BROADCASTING")).await;
    assert_eq!(outcome(client, lite_pull(9, 32)).await, (response::PULL_OFFSET_MOVED, 0));
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_push_consumer_that_is_redirected_before_its_heartbeat_can_commit_its_former_offset() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    delete_copy(&configs[0], "").await;
    create_copy(&configs[0], "").await;
    produce(client, &["a"; 2]).await;
    let pull_from = |offset| pull("g", "t", 0, offset, 0).with("sysFlag", 1).with("commitOffset", offset);
    assert_eq!(outcome(client, pull_from(2)).await, (response::PULL_OFFSET_MOVED, 0));
    ok(client, heartbeat("push-1", "CLUSTERING", ALL)).await;
    assert_eq!(outcome(client, pull_from(0)).await, (response::SUCCESS, 2));
    assert_eq!(commit_one_way(client, 2).await, 2);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lite_pull_consumer_cannot_commit_its_former_offset_beside_a_push_consumer() {
    let (_env, configs, brokers) = started(1).await;
    let (push, lite) = (&mut connect(&configs[0]).await, &mut connect(&configs[0]).await);
    delete_copy(&configs[0], "").await;
    create_copy(&configs[0], "").await;
    ok(push, heartbeat("push-1", "CLUSTERING", ALL)).await;
    produce(lite, &["a"; 3]).await;
    assert_eq!(outcome(lite, lite_pull(2, 32)).await, (response::PULL_OFFSET_MOVED, 0));
    assert_eq!(outcome(lite, lite_pull(0, 32)).await, (response::SUCCESS, 3));
    assert_eq!(commit_one_way(lite, 2).await, 0);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscribed_lite_pull_consumer_is_redirected_from_its_former_offset_before_its_heartbeat() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    delete_copy(&configs[0], "").await;
    create_copy(&configs[0], "").await;
    ok(client, lite_heartbeat("CLUSTERING")).await;
    let unregister = Frame::request(request::UNREGISTER_CLIENT).with("clientID", "lite-1");
    ok(client, unregister.with("consumerGroup", "g")).await;
    produce(client, &["a"; 3]).await;
    assert_eq!(balance(&configs[0], "", "g").await, Some([3, 0, 0]));
    let returned = &mut connect(&configs[0]).await;
    assert_eq!(outcome(returned, lite_pull(2, 32)).await, (response::PULL_OFFSET_MOVED, 0));
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_reset_does_not_subscribe() {
    let (_permit, dir) = (support::test_permit().await, tempfile::tempdir().expect("a directory"));
    let config = &mut support::two_groups(dir.path());
    let brokers = start_small(config).await;
    create_copy(config, "broker-a").await;
    assert_eq!(support::Client::for_node(config).receive(receive("g", "t", 50)).await.1, []);
    // The group remains, without a subscription.
    delete_copy(config, "broker-a").await;
    create_copy(config, "broker-a").await;
    for (queue, offset, is_valid) in [(1, 0, false), (0, 1, false), (0, 0, true)] {
        let request = ResetOffsetRequest {
            group: "broker-a".into(),
            topic: "t".into(),
            subscription_group: "g".into(),
            queue: Some(queue),
            to: Some(To::Offset(offset)),
            ..Default::default()
        };
        let response = admin(config).reset_offset(request).await.expect("a response").into_inner();
        assert_eq!(response.result.is_some_and(|result| result.code == OK), is_valid);
        assert_eq!(balance(config, "broker-a", "g").await.is_some(), is_valid, "queue {queue} to {offset}");
    }
    stop(brokers).await;
}
