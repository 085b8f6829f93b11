//! Idle consumers cost nothing, deleted topics and groups leave nothing behind, and settings are reported as
//! configured.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::mock_name_server::{self, SPREAD_TOPIC};
use crate::polling_groups::{separate_groups, start_with_topic, wait_for_route};
use crate::pop::bodies;
use crate::support::{
    Client, OK, admin, code, dev_config, digests, message, put_group, put_topic, receive_and_hold, resource,
    stable_leader, start, started_with, stop, test_permit, wait_until,
};
use futures::stream::{FuturesUnordered, StreamExt as _};
use futures::{FutureExt as _, future};
use mq_broker::group::consume::ConsumeService;
use mq_broker::{Broker, Config};
use mq_protocol::cluster::{DeleteSubscriptionGroupRequest, DeleteTopicRequest, GetConfigRequest};
use mq_protocol::v2;
use mq_timing::{DEADLINE, speed_bound};

/// The longest poll that a broker can be configured to allow.
const POLL_MS: u64 = 60_000;

fn allow_long_polls(config: &mut Config) {
    config.limits.poll_ms_max = POLL_MS;
}

/// Returns a speed bound that stays below the poll time, so that an expired poll does not pass as a woken one.
fn wake_limit(seconds: u64) -> Duration {
    speed_bound(Duration::from_secs(seconds)).min(Duration::from_millis(POLL_MS / 2))
}

/// Fifty consumers long-poll an empty topic.
#[tokio::test(flavor = "multi_thread")]
async fn idle_consumers_write_nothing_to_the_log() {
    let (_env, configs, brokers) = started_with(3, stable_leader).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let client = Client::for_node(&configs[0]);
    let log_ends =
        || brokers.iter().map(|broker| broker.groups().only().expect("one group").raft.status().log_end.0);
    client.receive(receive_and_hold("g", "t", 0)).await;
    wait_until("all members have the subscription", async || log_ends().min() == log_ends().max()).await;
    let before: Vec<u64> = log_ends().collect();
    for _ in 0..2 {
        let polls = (0..50).map(|_| client.receive(receive_and_hold("g", "t", 1_500)));
        let responses = futures::future::join_all(polls).await;
        assert!(responses.iter().all(|(code, messages)| (*code, messages.len()) == (40_401, 0)));
    }
    assert_eq!(log_ends().collect::<Vec<_>>(), before, "no member's log grew");
    crate::support::stop(brokers).await;
}

fn consumer_of(broker: &Broker) -> &ConsumeService {
    &broker.groups().only().expect("one group").open().expect("open").consumer
}

fn patient(config: &Config) -> Client {
    Client { timeout: DEADLINE, ..Client::for_node(config) }
}

/// Keeps `waiting` receives open on the first node while `count` messages go to the broker groups one by one. Returns
/// the increase of `meter` per message.
async fn cost_per_message(configs: &[Config], waiting: usize, count: usize, meter: impl Fn() -> f64) -> f64 {
    let client = &patient(&configs[0]);
    let producer = |config: &Config| patient(config).with("x-mq-broker-group", &config.broker.group[0].name);
    let producers: Vec<_> = configs.iter().map(producer).collect();
    let acked = &tokio::sync::Semaphore::new(0);
    let consume = |_| async move {
        loop {
            for message in client.receive(receive_and_hold("g", SPREAD_TOPIC, POLL_MS)).await.1 {
                assert_eq!(code(&client.ack("g", &message).await.status), OK);
                acked.add_permits(1);
            }
        }
    };
    let produce = async {
        let mut before = 0.0;
        tokio::time::sleep(Duration::from_millis(300 + waiting as u64)).await;
        // This receive queues behind the others, whose first selections must not be counted.
        client.receive(receive_and_hold("g", SPREAD_TOPIC, 0)).await;
        // The first round opens the connections.
        for (number, producer) in producers.iter().cycle().take(producers.len() + count).enumerate() {
            before = if number == producers.len() { meter() } else { before };
            producer.store(message(SPREAD_TOPIC, "x")).await;
            let delivered = tokio::time::timeout(wake_limit(4), acked.acquire()).await;
            delivered.expect("a receive is woken").expect("open").forget();
        }
        (meter() - before) / count as f64
    };
    let mut consumers: FuturesUnordered<_> = (0..waiting).map(consume).collect();
    tokio::select! {
        cost = produce => cost,
        _ = consumers.next() => unreachable!("consumers never stop"),
    }
}

async fn start_groups(dir: &std::path::Path, count: usize) -> (Vec<Config>, Vec<Broker>) {
    let mut configs = separate_groups(dir, count);
    configs.iter_mut().for_each(allow_long_polls);
    mock_name_server::serve(&mut configs, Default::default()).await;
    let brokers = start_with_topic(&configs).await;
    wait_for_route(&configs[0], count).await;
    (configs, brokers)
}

#[tokio::test(flavor = "multi_thread")]
async fn selections_per_message_do_not_depend_on_the_number_of_waiting_receives() {
    let _permit = test_permit().await;
    for groups in [1, 3] {
        let dir = tempfile::tempdir().expect("a directory");
        let (configs, brokers) = start_groups(dir.path(), groups).await;
        let scans = || brokers.iter().map(|broker| consumer_of(broker).scans()).sum::<u64>() as f64;
        let per_message = cost_per_message(&configs, 200, 60, scans).await;
        assert!(per_message < 15.0, "{per_message} selections per message in {groups} broker groups");
        stop(brokers).await;
    }
}

/// Returns the CPU time in a `stat` file of `/proc`, in microseconds.
fn cpu_micros(path: &str) -> f64 {
    let stat = std::fs::read_to_string(path).expect("Linux");
    let times = stat.rsplit_once(") ").expect("a name").1.split(' ').skip(11).take(2);
    times.map(|ticks| ticks.parse::<f64>().expect("a number") * 10_000.0).sum()
}

/// The clients run on a thread of their own, whose CPU time is not counted.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark; run it alone, with --nocapture"]
async fn cpu_per_message_by_waiting_receives() {
    for groups in [1, 3] {
        let dir = tempfile::tempdir().expect("a directory");
        let (configs, brokers) = start_groups(dir.path(), groups).await;
        let measure = move || {
            let run = |waiting| {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                let meter = || cpu_micros("/proc/self/stat") - cpu_micros("/proc/thread-self/stat");
                runtime.expect("a runtime").block_on(cost_per_message(&configs, waiting, 2_000, meter))
            };
            let rounds = [(); 3].map(|()| [10, 1_000].map(run));
            [0, 1].map(|index| {
                let mut costs = rounds.map(|round| round[index]);
                costs.sort_by(f64::total_cmp);
                costs[1]
            })
        };
        let [few, many] = tokio::task::spawn_blocking(measure).await.expect("measured");
        println!(
            "{groups} broker groups: {few:.0} µs per message with 10 waiting receives, {many:.0} µs with 1,000, ratio {:.2}",
            many / few
        );
        stop(brokers).await;
    }
}

/// Only an idempotent producer can choose the queue.
async fn store_in_queue(client: &Client, id: i32, sequence: u64) {
    let mut message = message("t", format!("queue {id}"));
    message.system_properties.get_or_insert_default().queue_id = id;
    client.clone().with("x-mq-producer", &format!("7,0,1,{sequence}")).store(message).await;
}

/// Each receive begins to wait after those that cannot take its message.
#[tokio::test(flavor = "multi_thread")]
async fn message_wakes_a_receive_that_can_take_it() {
    let (_env, configs, brokers) = started_with(1, allow_long_polls).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    let client = &patient(&configs[0]).with("x-mq-no-forward", "1");
    let assigned = |group, id| {
        let mut request =
            v2::ReceiveMessageRequest { auto_renew: true, ..receive_and_hold(group, "t", POLL_MS) };
        request.message_queue.get_or_insert_default().id = id;
        request
    };
    let mut filtered = receive_and_hold("filters", "t", POLL_MS);
    filtered.filter_expression = Some(v2::FilterExpression { r#type: 1, expression: "absent".into() });
    let idle = [assigned("queues", 0), filtered, receive_and_hold("cancelled", "t", POLL_MS)];
    let woken = [
        assigned("queues", 2),
        receive_and_hold("cancelled", "t", POLL_MS),
        receive_and_hold("other", "t", POLL_MS),
    ];
    let (mut open, mut count) = ([Vec::new(), Vec::new()], 0);
    for (open, requests) in open.iter_mut().zip([idle, woken]) {
        for request in requests {
            let mut call = client.receive(request).boxed();
            count += 1;
            let waiting = wait_until("it waits", async || consumer_of(&brokers[0]).receives() == count);
            tokio::select! {
                response = &mut call => panic!("unexpected {response:?}"),
                () = waiting => open.push(call),
            }
        }
    }
    let [mut idle, woken] = open;
    drop(idle.pop());
    wait_until("it is cancelled", async || consumer_of(&brokers[0]).receives() == count - 1).await;
    store_in_queue(client, 2, 1).await;
    let responses = tokio::time::timeout(wake_limit(5), future::join_all(woken)).await;
    for (_, messages) in responses.expect("all are woken") {
        assert_eq!(bodies(&messages), ["queue 2"]);
    }
    drop(idle);
    stop(brokers).await;
}

/// The broker has not noticed that the client gave up its first attempt.
#[tokio::test(flavor = "multi_thread")]
async fn retried_receive_behind_another_gets_the_messages_of_its_first_attempt() {
    let (_env, configs, brokers) = started_with(1, allow_long_polls).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    crate::support::put_ordered_group(&configs[0], "g").await;
    let (client, consumer) = (patient(&configs[0]), consumer_of(&brokers[0]));
    let mut calls = Vec::new();
    for id in ["retried", "other", "retried"] {
        let request =
            v2::ReceiveMessageRequest { attempt_id: Some(id.into()), ..receive_and_hold("g", "t", POLL_MS) };
        let mut call = client.receive(request).boxed();
        let count = calls.len() + 1;
        tokio::select! {
            response = &mut call => panic!("unexpected {response:?}"),
            () = wait_until("it waits", async || consumer.receives() == count) => calls.push(call),
        }
    }
    client.store(message("t", "m")).await;
    let other = calls.remove(1);
    let responses = tokio::time::timeout(wake_limit(8), future::join_all(calls)).await;
    for (_, messages) in responses.expect("both attempts return") {
        assert_eq!((bodies(&messages), crate::support::attempt(&messages[0])), (vec!["m".to_owned()], 1));
    }
    drop(other);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pulls_are_woken_only_by_their_queue() {
    let (_env, configs, brokers) = started_with(1, allow_long_polls).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let (client, consumer) = (&patient(&configs[0]).with("x-mq-no-forward", "1"), consumer_of(&brokers[0]));
    let pull = |_| async move {
        let request = v2::PullMessageRequest {
            group: resource("g"),
            message_queue: Some(v2::MessageQueue { topic: resource("t"), id: 1, ..Default::default() }),
            batch_size: 1,
            ..Default::default()
        };
        let response = client.stub.clone().pull_message(client.request(request)).await.expect("a response");
        let status = response.into_inner().message().await.expect("a stream").and_then(|item| item.content);
        assert!(matches!(status, Some(v2::pull_message_response::Content::Status(s)) if s.code == OK));
    };
    let produce = async {
        wait_until("all wait", async || consumer.scans() >= 50).await;
        for sequence in 1..=10 {
            store_in_queue(client, 0, sequence).await;
        }
        assert!(consumer.scans() <= 100, "{} scans", consumer.scans());
        store_in_queue(client, 1, 11).await;
    };
    let all = future::join(future::join_all((0..50).map(pull)), produce);
    tokio::time::timeout(wake_limit(15), all).await.expect("all are woken");
    stop(brokers).await;
}

/// Deletion frees the queue files, and the consumer progress and deduplication entries in the state.
#[tokio::test(flavor = "multi_thread")]
async fn deleted_topics_and_groups_leave_nothing_behind() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    let client = Client::for_node(&config);
    client.store(message("stays", "x")).await;
    let count = async || {
        let parts = digests(std::slice::from_ref(&config)).await.remove(0);
        let count_family = |family: &str| {
            parts.iter().filter(|(name, _)| name.contains(family)).map(|(_, part)| part.count).sum::<u64>()
        };
        ["queues", "cursors", "in_flight", "repeats", "skipped", "rolls"].map(count_family)
    };
    let initial = count().await;
    for round in 0..12 {
        let (topic, group) = (format!("t{round}"), format!("g{round}"));
        for number in 0..10 {
            client.store(message(&topic, format!("{number}"))).await;
        }
        let (status, messages) = client.receive(receive_and_hold(&group, &topic, 1_000)).await;
        assert_eq!(status, OK);
        for message in messages.iter().skip(3) {
            assert_eq!(code(&client.ack(&group, message).await.status), OK, "three stay in flight");
        }
        let request = DeleteTopicRequest { name: topic, ..Default::default() };
        let result = admin(&config).delete_topic(request).await.expect("a response").into_inner();
        assert_eq!(result.code, OK, "{}", result.message);
        let request = DeleteSubscriptionGroupRequest { name: group, ..Default::default() };
        let result =
            admin(&config).delete_subscription_group(request).await.expect("a response").into_inner();
        assert_eq!(result.code, OK, "{}", result.message);
    }
    assert_eq!(count().await, initial, "the state is back to its initial size");
    let queues = config.data.join("broker-a").join("consumequeue");
    let topics = || -> BTreeSet<String> {
        let entries = std::fs::read_dir(&queues).expect("readable").map(|entry| entry.expect("an entry"));
        entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
    };
    wait_until("two checkpoints follow the deletions", async || {
        client.store(message("stays", "x")).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        topics().len() == 1
    })
    .await;
    assert_eq!(topics(), BTreeSet::from(["1-1".to_owned()]), "only the remaining topic has files");
    crate::support::stop(brokers).await;
}

/// Settings are used exactly as configured, without clamping.
#[tokio::test(flavor = "multi_thread")]
async fn broker_reports_its_effective_settings() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut config = dev_config(dir.path());
    config.disk.refuse_percent = 250;
    let text = config.validate().expect_err("out of range").to_string();
    assert!(text.contains("250") && text.contains("1 to 99"), "{text}");
    config.disk.refuse_percent = 99;
    config.retention.file_reserved_s = 315_360_000;
    let brokers = start(std::slice::from_ref(&config)).await;
    let response = admin(&config).get_config(GetConfigRequest {}).await.expect("a response").into_inner();
    assert_eq!(response.node, "b1");
    for line in
        ["refuse_percent = 99", "file_reserved_s = 315360000", "apply_lag_max = 256", "profile = \"test\""]
    {
        assert!(response.toml.lines().any(|actual| actual == line), "{line} in\n{}", response.toml);
    }
    crate::support::stop(brokers).await;
}
