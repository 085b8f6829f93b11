//! Delayed and half messages under load, on RocksDB: a large backlog does not hold up due messages or sends.
//! Full scale: `cargo test -p mq-broker --test scenarios -- --ignored --nocapture delay_load`.

use std::time::{Duration, Instant};

use futures::stream::{self, StreamExt as _};
use mq_broker::{Broker, Deps};
use mq_protocol::cluster::DeleteTopicRequest;
use mq_protocol::v2;
use mq_runtime::shutdown::Shutdown;
use mq_store::Backend;
use mq_timing::{DEADLINE, speed_bounds};

use crate::delay::{delayed, now_ms, visible_entries};
use crate::support::{Client, OK, admin, code, deps, dev_config, message, put_topic, wait_until};

/// Messages per send.
const BATCH: usize = 100;
/// Concurrent sends.
const CONCURRENCY: usize = 8;
const HOUR: i64 = 3_600_000;

struct Load {
    broker: Broker,
    config: mq_broker::Config,
    client: Client,
    _dir: tempfile::TempDir,
}

async fn start() -> Load {
    start_with(2_000, 5_000).await
}

/// Starts a broker that first checks half messages after `check_after_ms` and rescans topics without
/// producers every `check_interval_ms`.
async fn start_with(check_after_ms: u64, check_interval_ms: u64) -> Load {
    let dir = tempfile::tempdir().expect("a directory");
    let mut config = dev_config(dir.path());
    config.limits.transaction_check_after_ms = check_after_ms;
    config.limits.transaction_check_interval_ms = check_interval_ms;
    let deps = Deps { backend: Backend::Rocks, ..deps() };
    let broker = Broker::start(config.clone(), deps, Shutdown::new()).await.expect("starts");
    wait_until("ready", async || broker.readiness()().ready).await;
    let mut client = Client::for_node(&config);
    client.timeout = DEADLINE;
    Load { broker, config, client, _dir: dir }
}

/// Stores `count` messages built by `make` and returns the rate in messages per second.
async fn store_all(client: &Client, count: usize, make: impl Fn(usize) -> v2::Message) -> f64 {
    let start_time = Instant::now();
    let batches = (0..count.div_ceil(BATCH)).map(|batch| {
        let messages: Vec<_> = (batch * BATCH..((batch + 1) * BATCH).min(count)).map(&make).collect();
        async move {
            loop {
                let response = client.send_all(messages.clone()).await.into_inner();
                match code(&response.status) {
                    OK => return,
                    busy if busy == v2::Code::TooManyRequests as i32 => {
                        tokio::time::sleep(Duration::from_millis(20)).await;
                    }
                    other => panic!("{other}: {:?}", response.status),
                }
            }
        }
    });
    stream::iter(batches).buffer_unordered(CONCURRENCY).collect::<Vec<()>>().await;
    count as f64 / start_time.elapsed().as_secs_f64()
}

fn half(topic: &str) -> v2::Message {
    let mut half = message(topic, vec![0; 1_024]);
    half.system_properties.get_or_insert_default().message_type = v2::MessageType::Transaction as i32;
    half
}

async fn delete_topic(config: &mq_broker::Config, name: &str) {
    let request = DeleteTopicRequest { name: name.into(), ..Default::default() };
    let response = admin(config).delete_topic(request).await.expect("a response").into_inner();
    assert_eq!(response.code, OK, "{}", response.message);
}

/// Checks delivery latency when `per_second` messages become due for `seconds`, behind a backlog of `pending`
/// messages due in an hour.
async fn check_latency_with_backlog(pending: usize, per_second: usize, seconds: usize) {
    let Load { broker, config, client, _dir } = start().await;
    put_topic(&config, "far", v2::MessageType::Delay).await;
    put_topic(&config, "t", v2::MessageType::Delay).await;
    let hour = now_ms() + HOUR;
    let rate = store_all(&client, pending, |_| delayed("far", hour)).await;
    println!("stored {pending} pending messages at {rate:.0}/s");
    let due = per_second * seconds;
    // The latency bound needs all messages to be stored before the first is due.
    let storing_ms = if speed_bounds() { (4_000.0 * due as f64 / rate) as i64 } else { 0 };
    let first = now_ms() + 2_000 + storing_ms;
    let at = |number: usize| first + i64::try_from(number * 1_000 / per_second).expect("in range");
    store_all(&client, due, |number| delayed("t", at(number))).await;
    assert!(
        now_ms() < first || !speed_bounds(),
        "the machine is too slow to store them before the first is due"
    );
    let wait = u64::try_from(at(due) - now_ms()).unwrap_or(0) + 500;
    tokio::time::sleep(Duration::from_millis(wait)).await;
    wait_until("all messages are visible", async || visible_entries(&config, "t").await.len() == due).await;
    let mut late: Vec<i64> = visible_entries(&config, "t")
        .await
        .into_values()
        .flatten()
        .map(|(due, stored)| stored - due)
        .collect();
    late.sort_unstable();
    assert_eq!(late.len(), due, "each exactly once");
    let (first, last) = (late[0], late[due - 1]);
    println!("{due} visible {first} to {last} ms after their due time, median {} ms", late[due / 2]);
    assert!(first >= 0 && (last <= 1_000 || !speed_bounds()), "{first} to {last} ms");
    broker.stop().await;
}

/// Scaled down: a backlog of up to 10,000, and 300 due per second.
#[tokio::test(flavor = "multi_thread")]
async fn small_backlog_does_not_delay_due_messages() {
    let _permit = crate::support::test_permit().await;
    let (pending, seconds) = if speed_bounds() { (10_000, 4) } else { (2_000, 2) };
    check_latency_with_backlog(pending, 300, seconds).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; see `.ci/job long:list`"]
async fn backlog_of_a_million_does_not_delay_due_messages() {
    check_latency_with_backlog(1_000_000, 2_000, 60).await;
}

/// Returns the rate and the CPU seconds that the process used while measuring it.
async fn timed(rate: impl Future<Output = f64>) -> (f64, f64) {
    let used = || {
        let stat = std::fs::read_to_string("/proc/self/stat").expect("Linux");
        let fields: Vec<&str> = stat.rsplit(')').next().expect("fields").split_whitespace().collect();
        let ticks = |at: usize| fields[at].parse::<f64>().expect("ticks");
        (ticks(11) + ticks(12)) / 100.0
    };
    let before = used();
    let rate = rate.await;
    (rate, used() - before)
}

/// Returns the send rate without and with `half_count` pending half messages. The measurements alternate, so
/// that machine load and log growth affect both equally.
async fn compare_send_rates(load: Load, half_count: usize, (rounds, sends): (u32, usize)) -> (f64, f64) {
    let Load { broker, config, client, _dir } = load;
    put_topic(&config, "n", v2::MessageType::Normal).await;
    let normal = |count| store_all(&client, count, |_| message("n", vec![0; 1_024]));
    normal(sends / 2).await;
    let wait_for_pending = async |count| {
        let group = broker.groups().only().expect("one group").clone();
        wait_until("the expected number of half messages is pending", async || {
            group.open().is_ok_and(|open| open.view.pending_counts()[1] == count)
        })
        .await;
    };
    let (mut baseline, mut loaded) = (0.0, 0.0);
    for _ in 0..rounds {
        let (rate, cpu) = timed(normal(sends)).await;
        println!("baseline: {rate:.0}/s, {cpu:.2} s CPU");
        baseline += rate / f64::from(rounds);
        put_topic(&config, "half", v2::MessageType::Transaction).await;
        store_all(&client, half_count, |_| half("half")).await;
        wait_for_pending(half_count as u64).await;
        // Wait until the transaction checks are due. No producer is connected to handle them.
        tokio::time::sleep(Duration::from_millis(config.limits.transaction_check_after_ms)).await;
        let (rate, cpu) = timed(normal(sends)).await;
        println!("with half messages: {rate:.0}/s, {cpu:.2} s CPU");
        loaded += rate / f64::from(rounds);
        wait_for_pending(half_count as u64).await;
        delete_topic(&config, "half").await;
        wait_for_pending(0).await;
    }
    broker.stop().await;
    (baseline, loaded)
}

/// Scaled down to 2,000 half messages. They are rolled back although no producer was available for a check.
#[tokio::test(flavor = "multi_thread")]
async fn pending_half_messages_are_rolled_back_with_their_topic() {
    let _permit = crate::support::test_permit().await;
    compare_send_rates(start_with(300, 300).await, 2_000, (1, 500)).await;
}

/// With 100,000 pending half messages, sends keep 80 % of their rate.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures the whole machine: run it alone; see `.ci/job long:list`"]
async fn pending_half_messages_do_not_slow_down_sends() {
    let (baseline, loaded) = compare_send_rates(start().await, 100_000, (3, 50_000)).await;
    println!(
        "{baseline:.0} sends/s baseline, {loaded:.0} with 100,000 half messages, ratio {:.2}",
        loaded / baseline
    );
    assert!(loaded >= 0.8 * baseline);
}
