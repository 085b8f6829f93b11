//! Many messages that wait, on RocksDB: each is shown in its second, whatever else waits.
//! In full: `cargo test -p mq-broker --test scenarios -- --ignored --nocapture delay_load`.

use std::time::{Duration, Instant};

use futures::stream::{self, StreamExt as _};
use mq_broker::{Broker, Deps};
use mq_protocol::cluster::DeleteTopicRequest;
use mq_protocol::v2;
use mq_runtime::shutdown::Shutdown;
use mq_store::Backend;

use crate::delay::{delayed, now_ms, shown};
use crate::support::{Client, OK, admin, code, deps, dev, message, put_topic, until};

/// Messages of one send.
const BATCH: usize = 100;
/// Sends at the same time.
const AT_ONCE: usize = 8;
const HOUR: i64 = 3_600_000;

struct Load {
    broker: Broker,
    config: mq_broker::Config,
    client: Client,
    _folder: tempfile::TempDir,
}

async fn start() -> Load {
    start_with(2_000, 5_000).await
}

/// Half messages are checked so long after they came, and topics without producers looked at again after a pause.
async fn start_with(check_after_ms: u64, check_interval_ms: u64) -> Load {
    let folder = tempfile::tempdir().expect("a folder");
    let mut config = dev(folder.path());
    config.limits.transaction_check_after_ms = check_after_ms;
    config.limits.transaction_check_interval_ms = check_interval_ms;
    let deps = Deps { backend: Backend::Rocks, ..deps() };
    let broker = Broker::start(config.clone(), deps, Shutdown::new()).await.expect("starts");
    until("ready", async || broker.readiness()().ready).await;
    let mut client = Client::of(&config);
    client.timeout = Duration::from_secs(20);
    Load { broker, config, client, _folder: folder }
}

/// Stores so many messages, made by their number, and says how many a second that were.
async fn store_all(client: &Client, count: usize, make: impl Fn(usize) -> v2::Message) -> f64 {
    let began = Instant::now();
    let batches = (0..count.div_ceil(BATCH)).map(|batch| {
        let messages: Vec<_> = (batch * BATCH..((batch + 1) * BATCH).min(count)).map(&make).collect();
        async move {
            loop {
                let answer = client.send_all(messages.clone()).await.into_inner();
                match code(&answer.status) {
                    OK => return,
                    busy if busy == v2::Code::TooManyRequests as i32 => {
                        tokio::time::sleep(Duration::from_millis(20)).await;
                    }
                    other => panic!("{other}: {:?}", answer.status),
                }
            }
        }
    });
    stream::iter(batches).buffer_unordered(AT_ONCE).collect::<Vec<()>>().await;
    count as f64 / began.elapsed().as_secs_f64()
}

fn half(topic: &str) -> v2::Message {
    let mut half = message(topic, vec![0; 1_024]);
    half.system_properties.get_or_insert_default().message_type = v2::MessageType::Transaction as i32;
    half
}

async fn delete_topic(config: &mq_broker::Config, name: &str) {
    let request = DeleteTopicRequest { name: name.into(), ..Default::default() };
    let answer = admin(config).delete_topic(request).await.expect("answered").into_inner();
    assert_eq!(answer.code, OK, "{}", answer.message);
}

/// `pending` messages wait for an hour; beside them `per_second` become due in each of `seconds`.
async fn many_wait(pending: usize, per_second: usize, seconds: usize) {
    let Load { broker, config, client, _folder } = start().await;
    put_topic(&config, "far", v2::MessageType::Delay).await;
    put_topic(&config, "t", v2::MessageType::Delay).await;
    let hour = now_ms() + HOUR;
    let rate = store_all(&client, pending, |_| delayed("far", hour)).await;
    println!("{pending} messages that wait stored at {rate:.0} a second");
    let due = per_second * seconds;
    // All are stored before the first is due, also on a machine that is busy with other things.
    let first = now_ms() + 2_000 + (4_000.0 * due as f64 / rate) as i64;
    let at = |number: usize| first + i64::try_from(number * 1_000 / per_second).expect("small");
    store_all(&client, due, |number| delayed("t", at(number))).await;
    assert!(now_ms() < first, "the machine is too slow to store them before the first is due");
    let wait = u64::try_from(at(due) - now_ms()).expect("ahead") + 500;
    tokio::time::sleep(Duration::from_millis(wait)).await;
    until("all are shown", async || shown(&config, "t").await.len() == due).await;
    let mut late: Vec<i64> =
        shown(&config, "t").await.into_values().flatten().map(|(due, stored)| stored - due).collect();
    late.sort_unstable();
    assert_eq!(late.len(), due, "each once");
    let (first, last) = (late[0], late[due - 1]);
    println!("{due} shown {first} to {last} ms after their time, half of them within {} ms", late[due / 2]);
    assert!(first >= 0 && last <= 1_000, "{first} to {last} ms");
    broker.stop().await;
}

/// P8 (scaled: 10,000 wait, 300 a second for 4 s)
#[tokio::test(flavor = "multi_thread")]
async fn thousands_that_wait_do_not_delay_those_that_are_due() {
    let _turn = crate::support::turn().await;
    many_wait(10_000, 300, 4).await;
}

/// P8 in full
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; part of `make long`"]
async fn a_million_that_wait_do_not_delay_those_that_are_due() {
    many_wait(1_000_000, 2_000, 60).await;
}

/// The rate, and the seconds of processor that the process took meanwhile.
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

/// Rates of sends alone and beside so many half messages, measured in turn: whatever else the machine does, and however
/// long the log has become, meets both.
async fn rates_beside(load: Load, halves: usize, (rounds, sends): (u32, usize)) -> (f64, f64) {
    let Load { broker, config, client, _folder } = load;
    put_topic(&config, "n", v2::MessageType::Normal).await;
    let normal = |count| store_all(&client, count, |_| message("n", vec![0; 1_024]));
    normal(sends / 2).await;
    let waiting = async |count| {
        let group = broker.groups().only().expect("one").clone();
        until("they wait, or do not", async || {
            group.open().is_ok_and(|open| open.view.pending_counts()[1] == count)
        })
        .await;
    };
    let (mut alone, mut beside) = (0.0, 0.0);
    for _ in 0..rounds {
        let (rate, cpu) = timed(normal(sends)).await;
        println!("alone {rate:.0} a second, {cpu:.2} s of processor");
        alone += rate / f64::from(rounds);
        put_topic(&config, "half", v2::MessageType::Transaction).await;
        store_all(&client, halves, |_| half("half")).await;
        waiting(halves as u64).await;
        // Their checks are due, and nobody is there to be asked.
        tokio::time::sleep(Duration::from_millis(config.limits.transaction_check_after_ms)).await;
        let (rate, cpu) = timed(normal(sends)).await;
        println!("beside {rate:.0} a second, {cpu:.2} s of processor");
        beside += rate / f64::from(rounds);
        waiting(halves as u64).await;
        delete_topic(&config, "half").await;
        waiting(0).await;
    }
    broker.stop().await;
    (alone, beside)
}

/// P9 (scaled: 2,000 wait): whose topic is gone is rolled back, though nobody could be asked for it.
#[tokio::test(flavor = "multi_thread")]
async fn half_messages_wait_beside_sends_and_go_with_their_topic() {
    let _turn = crate::support::turn().await;
    rates_beside(start_with(300, 300).await, 2_000, (1, 500)).await;
}

/// 100,000 half messages that wait: sends keep four fifths of their rate.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures the whole machine: run it alone; part of `make long`"]
async fn half_messages_that_wait_do_not_slow_other_sends_down() {
    let (alone, beside) = rates_beside(start().await, 100_000, (3, 50_000)).await;
    println!(
        "{alone:.0} sends a second alone, {beside:.0} beside 100,000 half messages: {:.2}",
        beside / alone
    );
    assert!(beside >= 0.8 * alone);
}
