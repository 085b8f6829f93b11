//! Wall-clock jumps affect neither redelivery nor the order of store times.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use mq_broker::{Broker, Config, Deps};
use mq_protocol::cluster::ReadQueueRequest;
use mq_protocol::v2;
use mq_runtime::clock::{Clock, SystemClock};
use mq_runtime::shutdown::Shutdown;
use mq_timing::speed_bound;

use crate::reset::{drain_topic, reset, to_time};
use crate::support::{
    Client, OK, admin, attempt, cluster, code, deps, leader, make_leader, message, put_group, put_topic,
    receive, receive_and_hold, stable_leader, wait_for_leader, wait_until,
};

const HOUR: i64 = 3_600_000;

/// The system clock with an adjustable wall-clock offset.
#[derive(Debug, Default)]
struct SkewedClock {
    skew_ms: AtomicI64,
    system: SystemClock,
}

impl Clock for SkewedClock {
    fn wall_ms(&self) -> u64 {
        self.system.wall_ms().saturating_add_signed(self.skew_ms.load(Ordering::SeqCst))
    }

    fn monotonic_ms(&self) -> u64 {
        self.system.monotonic_ms()
    }
}

async fn start(
    dir: &Path,
    skew_ms: [i64; 3],
    edit: fn(&mut Config),
) -> (Vec<Config>, Vec<Broker>, Vec<Arc<SkewedClock>>) {
    let mut configs = cluster(dir, 3);
    configs.iter_mut().for_each(edit);
    let clocks: Vec<Arc<SkewedClock>> = skew_ms
        .iter()
        .map(|skew_ms| {
            Arc::new(SkewedClock { skew_ms: AtomicI64::new(*skew_ms), system: SystemClock::new() })
        })
        .collect();
    let mut brokers = Vec::new();
    for (config, clock) in configs.iter().zip(&clocks) {
        let deps = Deps { clock: clock.clone(), ..deps() };
        brokers.push(Broker::start(config.clone(), deps, Shutdown::new()).await.expect("starts"));
    }
    wait_until("a leader is ready", async || leader(&brokers).is_some()).await;
    (configs, brokers, clocks)
}

/// Scaled down to an invisible duration of 10 s.
#[tokio::test(flavor = "multi_thread")]
async fn clock_jumps_do_not_affect_redelivery() {
    check_redelivery_during_clock_jumps(10).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes more than a minute; part of `make long`"]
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
    let ahead = clocks[0].wall_ms() + 1_000;
    for queue in 0..4 {
        let times = store_times(&configs[0], queue).await;
        assert!(times.is_sorted(), "queue {queue}: {times:?}");
        assert!(times.iter().all(|time| *time <= ahead), "store time is ahead of the fastest clock");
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
