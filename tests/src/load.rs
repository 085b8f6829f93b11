//! Background traffic from the Rust client.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mq_client::{ClientBuilder, FilterExpression, Message, MessageView};
use mq_timing::{speed_bound, speed_bounds};
use tokio::time::{MissedTickBehavior, sleep};

use crate::{Cluster, TIMEOUT, assert_exactly_once, block_on, wait_until};

const INVISIBLE: Duration = Duration::from_secs(10);
/// The client retries a receive only until its poll ends, so the poll must outlast a failover.
const POLL: Duration = Duration::from_secs(13);
/// The client's default for sends and acks.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A producer of consecutive numbers and a consumer that acknowledges them. No request of theirs may fail.
#[derive(Debug)]
pub struct Load {
    state: Arc<State>,
    producer: Option<JoinHandle<()>>,
    consumer: Option<JoinHandle<Vec<u64>>>,
}

#[derive(Debug, Default)]
struct State {
    sent: AtomicU64,
    longest_send_ms: AtomicU64,
    received_any: AtomicBool,
    stop_sending: AtomicBool,
    drain: AtomicBool,
    await_redeliveries: AtomicBool,
    abort: AtomicBool,
}

/// The result of a [`Load`].
#[derive(Debug)]
pub struct LoadReport {
    /// The numbers from 1 to this one were acknowledged.
    pub sent: u64,
    /// All deliveries in order of arrival, including duplicates.
    pub received: Vec<u64>,
    /// The longest time that a send took, including its retries.
    pub longest_send: Duration,
}

impl Load {
    /// Starts sending about `rate` messages per second, and returns once the first is delivered.
    ///
    /// The topic and the consumer group must exist, and the topic must hold the numbers `1..=already_sent`.
    pub fn start(cluster: &Cluster, topic: &str, group: &str, already_sent: u64, rate: u64) -> Self {
        let state = Arc::new(State { sent: already_sent.into(), ..State::default() });
        let producer = produce(cluster.client(), topic.to_owned(), rate, Arc::clone(&state));
        let consumer = consume(cluster.client(), topic.to_owned(), group.to_owned(), Arc::clone(&state));
        let load = Self {
            state,
            producer: Some(std::thread::spawn(|| block_on(producer))),
            consumer: Some(std::thread::spawn(|| block_on(consumer))),
        };
        wait_until("the first message is delivered", || {
            load.assert_running();
            load.state.received_any.load(SeqCst)
        });
        load
    }

    /// Returns the highest acknowledged number.
    pub fn sent(&self) -> u64 {
        self.state.sent.load(SeqCst)
    }

    /// Asserts that no request has failed so far.
    #[track_caller]
    pub fn assert_running(&self) {
        assert!(!self.producer.as_ref().is_some_and(JoinHandle::is_finished), "the producer failed");
        assert!(!self.consumer.as_ref().is_some_and(JoinHandle::is_finished), "the consumer failed");
    }

    /// Waits until `count` more sends are acknowledged.
    #[track_caller]
    pub fn wait_for_sends(&self, count: u64) {
        let target = self.sent() + count;
        wait_until("sends continue", || {
            self.assert_running();
            self.sent() >= target
        });
    }

    /// Like [`Self::finish`], but also waits for the duplicate that a lost ack would cause.
    #[track_caller]
    pub fn finish_with_redeliveries(self) -> LoadReport {
        self.state.await_redeliveries.store(true, SeqCst);
        self.finish()
    }

    /// Stops the load, drains the topic, and asserts that every acknowledged message was delivered.
    #[track_caller]
    pub fn finish(mut self) -> LoadReport {
        self.state.stop_sending.store(true, SeqCst);
        self.producer.take().and_then(|thread| thread.join().ok()).expect("the producer failed");
        self.state.drain.store(true, SeqCst);
        let received =
            self.consumer.take().and_then(|thread| thread.join().ok()).expect("the consumer failed");
        let mut distinct = received.clone();
        distinct.sort_unstable();
        distinct.dedup();
        assert_exactly_once(&distinct, self.sent());
        let longest_send = Duration::from_millis(self.state.longest_send_ms.load(SeqCst));
        LoadReport { sent: self.sent(), received, longest_send }
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.state.stop_sending.store(true, SeqCst);
        self.state.abort.store(true, SeqCst);
    }
}

async fn produce(client: ClientBuilder, topic: String, rate: u64, state: Arc<State>) {
    let client = client.build().expect("invalid client settings");
    let producer = client.producer().preserve_order(true).timeout(speed_bound(REQUEST_TIMEOUT));
    let producer = producer.build().expect("invalid producer settings");
    let batch = rate.div_ceil(10);
    let mut ticks = tokio::time::interval(Duration::from_millis(100));
    // Catching up after a stall keeps the average rate, but would saturate a slow machine.
    if !speed_bounds() {
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    }
    while !state.stop_sending.load(SeqCst) {
        ticks.tick().await;
        let (sent, started) = (state.sent.load(SeqCst), Instant::now());
        let sends = (sent + 1..=sent + batch).map(|n| producer.send(Message::new(&topic, n.to_string())));
        futures::future::try_join_all(sends).await.expect("a send failed");
        state.longest_send_ms.fetch_max(started.elapsed().as_millis() as u64, SeqCst);
        state.sent.store(sent + batch, SeqCst);
    }
}

async fn consume(client: ClientBuilder, topic: String, group: String, state: Arc<State>) -> Vec<u64> {
    let client = client.build().expect("invalid client settings");
    let consumer = client.simple_consumer(group).subscribe(topic, FilterExpression::all());
    let consumer = consumer.timeout(speed_bound(REQUEST_TIMEOUT)).build().expect("invalid consumer settings");
    let (mut received, mut distinct) = (Vec::new(), BTreeSet::new());
    loop {
        let next_batch = async {
            loop {
                let messages =
                    consumer.receive(32, INVISIBLE, speed_bound(POLL)).await.expect("a receive failed");
                if !messages.is_empty() {
                    break messages;
                }
            }
        };
        let messages: Vec<MessageView> = tokio::select! {
            messages = next_batch => messages,
            () = idle_limit(&state, distinct.len() as u64) => return received,
        };
        for result in consumer.ack_all(&messages).await {
            result.expect("an ack failed");
        }
        for message in &messages {
            let number: u64 =
                String::from_utf8_lossy(message.body()).parse().expect("the body is not a number");
            received.push(number);
            distinct.insert(number);
        }
        state.received_any.store(true, SeqCst);
    }
}

/// Completes when a consumer that has received `distinct` different numbers should stop waiting for more.
async fn idle_limit(state: &State, distinct: u64) {
    while !state.drain.load(SeqCst) {
        if state.abort.load(SeqCst) {
            return;
        }
        sleep(Duration::from_millis(100)).await;
    }
    if distinct < state.sent.load(SeqCst) {
        sleep(TIMEOUT).await;
    } else if state.await_redeliveries.load(SeqCst) {
        sleep(INVISIBLE + Duration::from_secs(1)).await;
    }
}
