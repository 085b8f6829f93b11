//! One wrong wall clock changes nothing, and a broker group whose time is ahead can be corrected.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use mq_broker::config::GroupSection;
use mq_broker::{Broker, Config, Deps};
use mq_protocol::cluster::clock_admin_client::ClockAdminClient;
use mq_protocol::cluster::find_messages_request::By;
use mq_protocol::cluster::message_admin_client::MessageAdminClient;
use mq_protocol::cluster::subscription_admin_client::SubscriptionAdminClient;
use mq_protocol::cluster::{
    CorrectTimeRequest, DeleteExpiredCommitLogRequest, DeleteSubscriptionGroupRequest,
    ExchangeSubscriptionsRequest, FindMessagesRequest, GetConsumerProgressRequest, GetStatusRequest,
    NamedSubscription, PutSubscriptionGroupRequest, ReadQueueRequest, SubscriptionState,
};
use mq_protocol::v2;
use mq_remoting::{Frame, request};
use mq_runtime::clock::{Clock, SystemClock};
use mq_runtime::shutdown::Shutdown;
use mq_timing::speed_bound;
use serde_json::json;

use crate::remoting::skipping::create_copy;
use crate::remoting::support::{connect, ok, pull, send};
use crate::reset::{drain_topic, reset, to_time};
use crate::support::{
    Client, OK, admin, attempt, channel, cluster, code, deps, leader, make_leader, message, put_group,
    put_topic, receive, receive_and_hold, stable_leader, wait_for_leader, wait_until,
};

const HOUR: i64 = 3_600_000;
const MONTH: i64 = 30 * 24 * HOUR;

/// The system clock with an adjustable wall-clock offset.
#[derive(Debug, Default)]
struct SkewedClock {
    skew_ms: AtomicI64,
    system: SystemClock,
}

impl SkewedClock {
    fn set(&self, skew_ms: i64) {
        self.skew_ms.store(skew_ms, Ordering::SeqCst);
    }
}

impl Clock for SkewedClock {
    fn wall_ms(&self) -> u64 {
        self.system.wall_ms().saturating_add_signed(self.skew_ms.load(Ordering::SeqCst))
    }

    fn monotonic_ms(&self) -> u64 {
        self.system.monotonic_ms()
    }
}

async fn start_broker(config: &Config, clock: &Arc<SkewedClock>) -> Broker {
    let deps = Deps { clock: clock.clone(), ..deps() };
    Broker::start(config.clone(), deps, Shutdown::new()).await.expect("starts")
}

async fn start<const NODES: usize>(
    dir: &Path,
    skew_ms: [i64; NODES],
    edit: fn(&mut Config),
) -> (Vec<Config>, Vec<Broker>, Vec<Arc<SkewedClock>>) {
    let mut configs = cluster(dir, NODES);
    configs.iter_mut().for_each(edit);
    let clocks: Vec<Arc<SkewedClock>> = skew_ms
        .iter()
        .map(|skew_ms| {
            Arc::new(SkewedClock { skew_ms: AtomicI64::new(*skew_ms), system: SystemClock::new() })
        })
        .collect();
    let mut brokers = Vec::new();
    for (config, clock) in configs.iter().zip(&clocks) {
        brokers.push(start_broker(config, clock).await);
    }
    for group in &configs[0].broker.group {
        let leads = |broker: &Broker| broker.groups().named(&group.name).is_some_and(|member| member.leads());
        wait_until("a leader is ready", async || brokers.iter().any(leads)).await;
    }
    (configs, brokers, clocks)
}

/// Scaled down to an invisible duration of 10 s.
#[tokio::test(flavor = "multi_thread")]
async fn clock_jumps_do_not_affect_redelivery() {
    check_redelivery_during_clock_jumps(10).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes more than a minute; see `.ci/job long:list`"]
async fn clock_jumps_for_a_minute_do_not_affect_redelivery() {
    check_redelivery_during_clock_jumps(60).await;
}

async fn check_redelivery_during_clock_jumps(invisible_s: u64) {
    let invisible = || v2::ReceiveMessageRequest {
        invisible_duration: Some(prost_types::Duration {
            seconds: i64::try_from(invisible_s).expect("in range"),
            nanos: 0,
        }),
        ..receive("g", "t", 1_000)
    };
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let (configs, brokers, clocks) = start(dir.path(), [0; 3], stable_leader).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let client = Client::for_node(&configs[0]);
    for number in 0..100 {
        client.store(message("t", format!("{number}"))).await;
    }
    let mut held: BTreeMap<String, Instant> = BTreeMap::new();
    while held.len() < 100 {
        let before = Instant::now();
        let (status, messages) = client.receive(invisible()).await;
        assert_eq!(status, OK);
        for message in messages {
            assert_eq!(attempt(&message), 1);
            held.insert(String::from_utf8_lossy(&message.body).into_owned(), before);
        }
    }
    let leader_index = wait_for_leader(&brokers).await;
    let mut redelivered = 0;
    let start_time = Instant::now();
    let mut step = 0;
    while redelivered < 100 {
        // The leader's clock jumps back and forth; the followers' clocks jump once.
        step += 1;
        let skew_ms = if step % 2 == 0 { HOUR } else { -HOUR };
        clocks[leader_index].skew_ms.store(skew_ms, Ordering::SeqCst);
        if step == 3 {
            clocks[(leader_index + 1) % 3].skew_ms.store(-HOUR, Ordering::SeqCst);
            clocks[(leader_index + 2) % 3].skew_ms.store(HOUR, Ordering::SeqCst);
        }
        let (_, messages) = client.receive(receive_and_hold("g", "t", 200)).await;
        for message in messages {
            let since = held[&*String::from_utf8_lossy(&message.body)].elapsed();
            assert!(since >= Duration::from_secs(invisible_s), "early, after {since:?}");
            assert!(since < speed_bound(Duration::from_secs(invisible_s + 5)), "late, after {since:?}");
            assert_eq!(attempt(&message), 2);
            assert_eq!(code(&client.ack("g", &message).await.status), OK);
            redelivered += 1;
        }
        assert!(
            start_time.elapsed() < speed_bound(Duration::from_secs(invisible_s + 10)),
            "only {redelivered} of 100 were redelivered"
        );
        assert_eq!(leader(&brokers), Some(leader_index), "no election");
    }
    crate::support::stop(brokers).await;
}

async fn store_times(config: &Config, queue: u32) -> Vec<u64> {
    let request = ReadQueueRequest { topic: "t".into(), queue, max: 10_000, ..ReadQueueRequest::default() };
    let read = admin(config).read_queue(request).await.expect("a response").into_inner();
    assert_eq!(read.result.map(|result| result.code), Some(OK));
    read.records.iter().map(|record| record.store_time).collect()
}

/// The clocks differ by up to 10 s.
#[tokio::test(flavor = "multi_thread")]
async fn store_times_are_monotonic_when_the_new_leaders_clock_is_behind() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let (configs, brokers, clocks) = start(dir.path(), [0, -10_000, -5_000], |_| {}).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    let client = Client::for_node(&configs[0]);
    let mut expected = 0;
    for round in 0..6_usize {
        make_leader(&configs, &brokers, round % 3).await;
        for number in 0..20 {
            let status = client.send(message("t", format!("{round} {number}"))).await;
            expected += usize::from(code(&status.status) == OK);
        }
    }
    let mut found = 0;
    let ahead = clocks[2].wall_ms() + 1_000;
    for queue in 0..4 {
        let times = store_times(&configs[0], queue).await;
        assert!(times.is_sorted(), "queue {queue}: {times:?}");
        assert!(times.iter().all(|time| *time <= ahead), "store time is ahead of the median");
        found += times.len();
    }
    assert!(found >= expected && expected > 80, "{found} stored, {expected} acknowledged");
    // A reset by timestamp uses these store times, whichever node leads.
    put_group(&configs[0], "g").await;
    let time = store_times(&configs[0], 1).await[8];
    let mut later = 0;
    for queue in 0..4 {
        later += store_times(&configs[0], queue).await.iter().filter(|stored| **stored >= time).count();
    }
    make_leader(&configs, &brokers, 1).await;
    assert_eq!(reset(&configs[2], to_time(time)).await.0, OK);
    let got = drain_topic(&client, "g", "t").await.len();
    assert!(got == later && got < found, "{got} received of {later} that were stored at {time} or later");
    crate::support::stop(brokers).await;
}

fn now() -> u64 {
    SystemClock::wall_now_ms()
}

/// Selects small segments, which expire after a second and are purged only on request.
fn short_retention(config: &mut Config) {
    (config.log.segment_size, config.log.frame_limit, config.limits.body_bytes_max) =
        (64 << 10, 32 << 10, 16 << 10);
    (config.retention.file_reserved_s, config.retention.clean_interval_ms) = (1, 600_000);
}

fn two_broker_groups(config: &mut Config) {
    short_retention(config);
    config.broker.group.push(GroupSection { name: "broker-b".into(), ..config.broker.group[0].clone() });
}

async fn fill(client: &Client, count: usize, bytes: usize) {
    for _ in 0..count {
        client.store(message("t", vec![0; bytes])).await;
    }
}

/// Runs retention and returns the number of purged segments.
async fn purge(config: &Config, broker_group: &str) -> u64 {
    let request = DeleteExpiredCommitLogRequest { group: broker_group.into(), past_members: true };
    admin(config).delete_expired_commit_log(request).await.expect("a response").into_inner().segments
}

/// What `consumerProgress` shows for the group `g`.
#[derive(Debug)]
struct Progress {
    lag: u64,
    skipped: u64,
    age_ms: u64,
}

/// Returns `None` unless the group subscribes to `t`.
async fn progress(config: &Config, broker_group: &str) -> Option<Progress> {
    let request = GetConsumerProgressRequest {
        group: broker_group.into(),
        consumer_group: "g".into(),
        ..Default::default()
    };
    let response = MessageAdminClient::new(channel(&config.api_listen)).get_consumer_progress(request).await;
    let mut response = response.expect("a response").into_inner();
    let topic = response.consumer_groups.pop()?.topics.into_iter().find(|topic| topic.name == "t")?;
    let oldest = topic.queues.iter().filter_map(|queue| queue.oldest_store_time).min();
    Some(Progress {
        lag: topic.queues.iter().map(|queue| queue.lag).sum(),
        skipped: topic.skipped.unwrap_or_default().retention,
        age_ms: oldest.map_or(0, |time| response.now.saturating_sub(time)),
    })
}

/// Returns the warnings of the nodes, as `mqadmin status` gets them.
async fn warnings(configs: &[Config]) -> String {
    let mut all = Vec::new();
    for config in configs {
        let status = admin(config).get_status(GetStatusRequest::default()).await;
        all.extend(status.expect("a response").into_inner().warnings);
    }
    all.join("\n")
}

/// Starts three brokers. The leader stores one message while its clock is 30 days ahead, and is then corrected.
async fn after_a_jump_of_the_leader(dir: &Path, edit: fn(&mut Config)) -> (Config, Vec<Broker>, Client) {
    let (mut configs, brokers, clocks) = start(dir, [0; 3], edit).await;
    make_leader(&configs, &brokers, 0).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let client = Client::for_node(&configs[0]);
    clocks[0].set(MONTH);
    fill(&client, 1, 1).await;
    clocks[0].set(0);
    (configs.remove(0), brokers, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_by_time_repeats_nothing_after_a_jump_of_the_leaders_clock() {
    let (_permit, dir) = (crate::support::test_permit().await, tempfile::tempdir().expect("a directory"));
    let (config, brokers, client) = after_a_jump_of_the_leader(dir.path(), |_| {}).await;
    fill(&client, 20, 1).await;
    assert_eq!(drain_topic(&client, "g", "t").await.len(), 21);
    assert_eq!(reset(&config, to_time(now())).await.0, OK);
    assert_eq!(drain_topic(&client, "g", "t").await.len(), 0);
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_expire_after_a_jump_of_the_leaders_clock() {
    let (_permit, dir) = (crate::support::test_permit().await, tempfile::tempdir().expect("a directory"));
    let (config, brokers, client) = after_a_jump_of_the_leader(dir.path(), short_retention).await;
    fill(&client, 20, 8 << 10).await;
    wait_until("segments expire", async || purge(&config, "").await > 0).await;
    crate::support::stop(brokers).await;
}

/// The leader's clock is wrong in both directions, and another broker is down.
#[tokio::test(flavor = "multi_thread")]
async fn the_lag_has_its_true_age_and_status_names_the_wrong_clock() {
    let (_permit, dir) = (crate::support::test_permit().await, tempfile::tempdir().expect("a directory"));
    let (configs, mut brokers, clocks) = start(dir.path(), [8 * HOUR, 0, 0], |_| {}).await;
    make_leader(&configs, &brokers, 0).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let (client, began) = (Client::for_node(&configs[0]), now());
    assert_eq!(drain_topic(&client, "g", "t").await.len(), 0);
    fill(&client, 1, 1).await;
    let check_age = async || {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let age_ms = progress(&configs[0], "").await.expect("a subscription").age_ms;
        assert!((1..=now() - began + 1_000).contains(&age_ms), "{age_ms} ms old");
    };
    clocks[0].set(0);
    check_age().await;
    for (skew_ms, text) in
        [(MONTH, "the clock of b1 is 30 d ahead of"), (-8 * HOUR, "the clock of b1 is 8 h behind")]
    {
        clocks[0].set(skew_ms);
        check_age().await;
        wait_until("status names only b1", async || {
            let warnings = warnings(&configs).await;
            warnings.contains(text) && warnings.lines().count() == 1
        })
        .await;
    }
    clocks[0].set(0);
    wait_until("the warning ends", async || warnings(&configs).await.is_empty()).await;

    // The next leader gets only two readings.
    make_leader(&configs, &brokers, 2).await;
    brokers.remove(2).stop().await;
    for (index, skew_ms) in [(0, MONTH), (1, -MONTH), (0, -MONTH), (1, MONTH)] {
        clocks[index].set(skew_ms);
        make_leader(&configs, &brokers, 1).await;
        make_leader(&configs, &brokers, 0).await;
        let before = now();
        fill(&client, 4, 1).await;
        let stored = *store_times(&configs[0], 0).await.last().expect("a message");
        assert!((before - 1_000..=now() + 1_000).contains(&stored), "{stored} at {before}, with {skew_ms}");
        check_age().await;
        clocks[index].set(0);
    }
    crate::support::stop(brokers).await;
}

async fn create_group(config: &Config, broker_group: &str) {
    let request =
        PutSubscriptionGroupRequest { group: broker_group.into(), name: "g".into(), ..Default::default() };
    assert_eq!(
        admin(config).put_subscription_group(request).await.expect("a response").into_inner().code,
        OK
    );
}

/// `broker-b` deletes the group while the first node's clock is ahead, and its successor subscribes in `broker-a`.
async fn check_recreated_group<const NODES: usize>() {
    let (_permit, dir) = (crate::support::test_permit().await, tempfile::tempdir().expect("a directory"));
    let (configs, brokers, clocks) = start(dir.path(), [0; NODES], |config| {
        two_broker_groups(config);
        config.retention.log_bytes_max = 3 * (64 << 10);
    })
    .await;
    crate::broker_groups::make_leader(&configs, &brokers, [0, 0]).await;
    let config = &configs[0];
    create_group(config, "broker-b").await;
    clocks[0].set(8 * HOUR);
    let delete =
        DeleteSubscriptionGroupRequest { group: "broker-b".into(), name: "g".into(), ..Default::default() };
    assert_eq!(
        admin(config).delete_subscription_group(delete).await.expect("a response").into_inner().code,
        OK
    );
    clocks[0].set(0);
    create_group(config, "broker-a").await;
    create_copy(config, "broker-a").await;
    assert_eq!(drain_topic(&Client::for_node(config), "g", "t").await.len(), 0);
    create_copy(config, "broker-b").await;
    fill(&Client::for_node(config).with("x-mq-broker-group", "broker-b"), 40, 8 << 10).await;
    wait_until("segments are purged", async || purge(config, "broker-b").await > 0).await;
    let Progress { lag, skipped, .. } = progress(config, "broker-b").await.expect("a subscription");
    assert!(skipped > 0 && lag + skipped == 40, "{lag} remain and {skipped} are counted");
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recreated_group_misses_nothing_after_a_jump_of_the_leaders_clock() {
    check_recreated_group::<3>().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recreated_group_misses_nothing_after_a_jump_of_the_only_clock() {
    check_recreated_group::<1>().await;
}

async fn exchange(config: &Config, offered: Vec<NamedSubscription>) -> Vec<NamedSubscription> {
    let request = ExchangeSubscriptionsRequest { offered, ..Default::default() };
    let response =
        SubscriptionAdminClient::new(channel(&config.api_listen)).exchange_subscriptions(request).await;
    response.expect("a response").into_inner().subscriptions
}

/// The offer comes late, from a broker group whose only clock is ahead.
#[tokio::test(flavor = "multi_thread")]
async fn a_subscription_starts_at_its_first_request_whatever_clock_dated_that() {
    let (_permit, dir) = (crate::support::test_permit().await, tempfile::tempdir().expect("a directory"));
    let (configs, brokers, clocks) = start(dir.path(), [0], |_| {}).await;
    let (config, client) = (&configs[0], Client::for_node(&configs[0]));
    create_copy(config, "").await;
    create_group(config, "").await;
    fill(&client, 5, 1).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let requested = now() - 500;
    fill(&client, 3, 1).await;
    let state = SubscriptionState {
        since: requested.saturating_add_signed(8 * HOUR),
        by_time: true,
        ..Default::default()
    };
    let offered = NamedSubscription {
        consumer_group: "g".into(),
        topic: "t".into(),
        state: Some(state),
        age_ms: now() - requested,
        ..Default::default()
    };
    exchange(config, vec![offered]).await;
    assert_eq!(progress(config, "").await.expect("a subscription").lag, 3);
    for skew_ms in [-MONTH, MONTH] {
        clocks[0].set(skew_ms);
        let age_ms = exchange(config, Vec::new()).await[0].age_ms;
        assert!((500..=now() - requested + 10).contains(&age_ms), "passed on as {age_ms} ms old");
    }
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broadcasting_consumer_retracts_its_subscription_after_a_jump_of_the_only_clock() {
    let (_permit, dir) = (crate::support::test_permit().await, tempfile::tempdir().expect("a directory"));
    let (configs, brokers, clocks) = start(dir.path(), [0], |_| {}).await;
    let (config, client) = (&configs[0], &mut connect(&configs[0]).await);
    create_copy(config, "").await;
    create_group(config, "").await;
    fill(&Client::for_node(config), 1, 1).await;
    let query = Frame::request(request::QUERY_CONSUMER_OFFSET).with("consumerGroup", "g").with("topic", "t");
    ok(client, query.with("queueId", 0)).await;
    ok(client, pull("g", "t", 0, 0, 0)).await;
    let has_ended = async || exchange(config, Vec::new()).await[0].state.expect("a state").ended;
    assert!(!has_ended().await);
    clocks[0].set(HOUR);
    let consumer =
        json!({ "groupName": "g", "consumeType": "CONSUME_ACTIVELY", "messageModel": "BROADCASTING" });
    let body = json!({ "clientID": "lite-1", "producerDataSet": [], "consumerDataSet": [consumer] });
    ok(client, Frame::request(request::HEART_BEAT).with_json(&body)).await;
    assert!(has_ended().await);
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delay_level_is_not_shortened_by_a_tie_after_a_restart() {
    let (_permit, dir) = (crate::support::test_permit().await, tempfile::tempdir().expect("a directory"));
    let (configs, brokers, clocks) = start(dir.path(), [0; 3], |_| {}).await;
    let config = &configs[0];
    put_topic(config, "d", v2::MessageType::Delay).await;
    crate::support::stop(brokers).await;
    clocks[1].set(-8 * HOUR);
    let mut brokers =
        vec![start_broker(config, &clocks[0]).await, start_broker(&configs[1], &clocks[1]).await];
    wait_for_leader(&brokers).await;
    ok(&mut connect(config).await, send("d", 0, "in two hours", &[("DELAY", "18")])).await;
    brokers.push(start_broker(&configs[2], &clocks[2]).await);
    Client::for_node(config).store(crate::delay::delayed("d", now().cast_signed() + 1_000)).await;
    let due = now() + 1_500;
    let is_released = async || now() > due && crate::support::stored(config, "d").await > 0;
    wait_until("the short delay ends", is_released).await;
    assert_eq!(crate::support::stored(config, "d").await, 1);
    crate::support::stop(brokers).await;
}

/// Returns by how many ms the time was set back.
async fn correct_time(config: &Config) -> u64 {
    let response =
        ClockAdminClient::new(channel(&config.api_listen)).correct_time(CorrectTimeRequest::default()).await;
    let response = response.expect("a response").into_inner();
    assert_eq!(response.result.as_ref().map(|result| result.code), Some(OK), "{response:?}");
    response.corrected_ms
}

/// Stores a message with the key `k`, well apart from others. Returns the times before and after.
async fn store_keyed(client: &Client, body: &'static str) -> (u64, u64) {
    let mut message = message("t", body);
    message.system_properties.get_or_insert_default().keys = vec!["k".into()];
    let (before, pause) = (now(), Duration::from_millis(300));
    tokio::time::sleep(pause).await;
    client.store(message).await;
    tokio::time::sleep(pause).await;
    (before, now())
}

async fn find_keyed(config: &Config, (begin_ms, end_ms): (u64, u64)) -> Vec<bytes::Bytes> {
    let by = Some(By::Key("k".into()));
    let request = FindMessagesRequest { topic: "t".into(), by, begin_ms, end_ms, ..Default::default() };
    let found = admin(config).find_messages(request).await.expect("a response").into_inner().messages;
    found.into_iter().map(|found| found.record.expect("a record").body).collect()
}

/// All clocks are 30 days ahead while a delayed message is released, which leaves store time and due time there.
async fn check_correction<const NODES: usize>() {
    let (_permit, dir) = (crate::support::test_permit().await, tempfile::tempdir().expect("a directory"));
    let (configs, brokers, clocks) = start(dir.path(), [0; NODES], short_retention).await;
    let (config, client) = (&configs[0], Client::for_node(&configs[0]));
    put_topic(config, "d", v2::MessageType::Delay).await;
    create_copy(config, "").await;
    put_group(config, "g").await;
    assert_eq!(drain_topic(&client, "g", "t").await.len(), 0);
    assert_eq!(correct_time(config).await, 0);
    let early = store_keyed(&client, "early").await;
    let original = store_times(config, 0).await[0];
    let delayed = |ms: i64| crate::delay::delayed("d", now().cast_signed() + ms);
    client.store(delayed(HOUR)).await;
    clocks.iter().for_each(|clock| clock.set(MONTH));
    wait_until("the message is released", async || crate::support::stored(config, "d").await == 1).await;
    clocks.iter().for_each(|clock| clock.set(0));
    let ahead = store_keyed(&client, "ahead").await;
    fill(&client, 20, 8 << 10).await;
    let finding = "the store time of broker-a is 30 d ahead";
    wait_until("status shows it", async || warnings(&configs).await.contains(finding)).await;
    assert!(find_keyed(config, ahead).await.is_empty());

    let follower = (wait_for_leader(&brokers).await + 1) % NODES;
    assert!(correct_time(&configs[follower]).await > (MONTH - HOUR).cast_unsigned());
    let late = store_keyed(&client, "late").await;
    let check = async |brokers: &[Broker]| {
        make_leader(&configs, brokers, follower).await;
        client.store(delayed(HOUR)).await;
        assert_eq!(warnings(&configs).await, "");
        assert_eq!(correct_time(config).await, 0);
        let times = store_times(config, 0).await;
        assert!(
            times.is_sorted() && times[0].abs_diff(original) < 100,
            "{times:?}, the first was {original}"
        );
        for (range, body) in [(early, "early"), (ahead, "ahead"), (late, "late")] {
            assert_eq!(find_keyed(config, range).await, [body]);
        }
        for (time, lag) in [(early.0, 23), (late.1, 0), (late.0 + 100, 1), (ahead.1 - 100, 21), (ahead.0, 22)]
        {
            assert_eq!(reset(config, to_time(time)).await.0, OK);
            assert_eq!(progress(config, "").await.expect("a subscription").lag, lag);
        }
        let (least, age_ms) = (now() - ahead.1, progress(config, "").await.expect("a subscription").age_ms);
        assert!((least..=now() - ahead.0).contains(&age_ms), "{age_ms} ms old");
        assert_eq!(crate::support::stored(config, "d").await, 1, "no delayed message is early");
    };
    check(&brokers).await;
    crate::support::stop(brokers).await;
    let mut brokers = Vec::new();
    for (config, clock) in configs.iter().zip(&clocks) {
        brokers.push(start_broker(config, clock).await);
    }
    check(&brokers).await;

    assert_eq!(drain_topic(&client, "g", "t").await.len(), 22);
    client.store(delayed(100)).await;
    wait_until("a delayed message is released", async || crate::support::stored(config, "d").await == 2)
        .await;
    let digests = crate::support::digests(&configs).await;
    assert!(digests.iter().all(|digest| *digest == digests[0]));
    wait_until("segments expire", async || purge(config, "").await > 0).await;
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_that_is_ahead_is_corrected_on_three_members() {
    check_correction::<3>().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_that_is_ahead_is_corrected_on_a_single_member() {
    check_correction::<1>().await;
}
