//! Every kind of Rust consumer, each in its own consumer group, across the death of a leader.
//!
//! The topics `events` and `payments` are in three broker groups. Each gets the numbers up to `HALF` before the kill and
//! the rest after it.

mod pop;
mod pull;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{LocalBoxFuture, join_all, try_join_all};
use mq_client::{AckError, Client, Interceptor, Message, MessageView};
use mq_tests::{Cluster, CommandExt, TIMEOUT};
use tokio::sync::{Semaphore, watch};

const HALF: u64 = 120;
const TOTAL: u64 = 2 * HALF;
const ACCOUNTS: u64 = 12;

struct Run {
    cluster: Cluster,
    /// One permit for each scenario that is ready for the kill.
    ready: Semaphore,
    killed: watch::Sender<bool>,
    victim: OnceLock<String>,
}

impl Run {
    /// Waits until every scenario has called this and the leader is dead.
    async fn kill(&self) {
        self.ready.add_permits(1);
        killed(self.killed.subscribe()).await;
    }

    fn client(&self) -> (Client, Ledger) {
        let ledger = Ledger::default();
        (self.cluster.client().interceptor(ledger.clone()).build().expect("valid settings"), ledger)
    }
}

async fn killed(mut signal: watch::Receiver<bool>) {
    signal.wait_for(|killed| *killed).await.expect("the test has ended");
}

/// What the interceptors of a client have seen.
#[derive(Clone, Default)]
struct Ledger(Arc<Mutex<Entries>>);

#[derive(Default)]
struct Entries {
    /// Number and delivery attempt.
    received: Vec<(u64, u32)>,
    acked: BTreeSet<u64>,
    received_after_ack: Vec<u64>,
}

impl Ledger {
    fn entries(&self) -> std::sync::MutexGuard<'_, Entries> {
        self.0.lock().expect("poisoned")
    }

    fn acked(&self) -> u64 {
        self.entries().acked.len() as u64
    }

    fn attempts(&self, of: u64) -> Vec<u32> {
        self.entries()
            .received
            .iter()
            .filter(|(number, _)| *number == of)
            .map(|(_, attempt)| *attempt)
            .collect()
    }

    #[track_caller]
    fn assert_all_acked_except(&self, dead: &[u64]) {
        let entries = self.entries();
        assert_eq!((1..=TOTAL).filter(|number| !entries.acked.contains(number)).collect::<Vec<_>>(), dead);
        assert_eq!(entries.received_after_ack, [0; 0]);
    }
}

impl Interceptor for Ledger {
    fn on_receive(&self, _: &str, message: &MessageView) {
        let (mut entries, number) = (self.entries(), number(message));
        entries.received.push((number, message.delivery_attempt()));
        if entries.acked.contains(&number) {
            entries.received_after_ack.push(number);
        }
    }

    fn after_ack(&self, _: &str, message: &MessageView, result: Result<(), &AckError>) {
        self.entries().acked.extend(result.ok().map(|()| number(message)));
    }
}

fn number(message: &MessageView) -> u64 {
    String::from_utf8_lossy(message.body()).parse().expect("a number")
}

async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn send(client: &Client, numbers: std::ops::RangeInclusive<u64>) {
    let producer = client.producer().timeout(TIMEOUT).build().expect("valid settings");
    let event =
        |number: u64| Message::new("events", number.to_string()).tag(["even", "odd"][number as usize % 2]);
    let events = try_join_all(numbers.clone().map(|number| producer.send(event(number))));
    let payments = try_join_all((0..ACCOUNTS).map(async |account| {
        for number in numbers.clone().filter(|number| number % ACCOUNTS == account) {
            producer
                .send(Message::new("payments", number.to_string()).message_group(account.to_string()))
                .await?;
        }
        Ok(())
    }));
    futures::try_join!(events, payments).expect("failed to send");
}

#[test]
fn consumers_survive_a_leader_kill() {
    let cluster = Cluster::builder()
        .three_groups()
        .set("limits.invisible_ms_min", "1000")
        .set("auto_create_topics", "true")
        .start();
    let everywhere = "--queues 2 --broker-group broker-a,broker-b,broker-c";
    for command in [
        format!("topic create -t events {everywhere}"),
        format!("topic create -t retired {everywhere}"),
        format!("topic create -t payments --type FIFO --allow-several-broker-groups {everywhere}"),
        "topic create -t notices --namespace tenant --queues 1 --broker-group broker-c".to_owned(),
        "group create --group concurrent --max-attempts 3 --retry-pauses 300ms".to_owned(),
        "group create --group by-account --ordered true --retry-pauses 50ms".to_owned(),
        "group create --group by-queue --ordered true --max-attempts 5 --retry-pauses 50ms".to_owned(),
    ] {
        cluster.admin(&command).run();
    }
    let run = &Run {
        cluster,
        ready: Semaphore::new(0),
        killed: watch::Sender::new(false),
        victim: OnceLock::new(),
    };
    let scenarios: Vec<(&str, LocalBoxFuture<'_, ()>)> = vec![
        ("stream", pop::stream(run).boxed_local()),
        ("closing", pop::closing_releases_messages(run).boxed_local()),
        ("concurrent push", pop::concurrent_push(run).boxed_local()),
        ("message group order", pop::message_group_order(run).boxed_local()),
        ("queue order", pop::queue_order(run).boxed_local()),
        ("rebalancing", pull::rebalancing(run).boxed_local()),
        ("manual assignment", pull::manual_assignment_seek_and_reset(run).boxed_local()),
        ("broadcasting", pull::broadcasting(run).boxed_local()),
        ("returning copy", pull::broadcast_resumes_in_a_copy_that_returns(run).boxed_local()),
        ("dead member", pull::dead_member_cannot_lower_an_offset(run).boxed_local()),
        ("retired copy", pull::pull_does_not_revive_a_deleted_copy(run).boxed_local()),
    ];
    // The consumers' tasks must keep running while the harness blocks this thread.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.expect("failed to start a runtime").block_on(async {
        let (client, count) = (run.client().0, scenarios.len() as u32);
        send(&client, 1..=HALF).await;
        let kill = async {
            drop(run.ready.acquire_many(count).await);
            run.cluster.kill(&[run.victim.get_or_init(|| run.cluster.leader("-b broker-a"))]);
            run.killed.send_replace(true);
            send(&client, HALF + 1..=TOTAL).await;
        };
        let scenarios = scenarios.into_iter().map(async |(name, scenario)| {
            tokio::time::timeout(TIMEOUT, scenario).await.unwrap_or_else(|_| panic!("{name} timed out"));
            eprintln!("{name} passed");
        });
        tokio::join!(kill, join_all(scenarios));
    });
}
