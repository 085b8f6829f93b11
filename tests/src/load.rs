//! Background traffic from the Rust client.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mq_client::{ClientBuilder, FilterExpression, Message};

use crate::{Cluster, assert_exactly_once, block_on, wait_until};

const INVISIBLE: Duration = Duration::from_secs(10);
/// Longer than [`INVISIBLE`], so that the consumer sees the redelivery after a lost response or ack.
const POLL: Duration = Duration::from_secs(13);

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
    let producer = client.producer().preserve_order(true).build().expect("invalid producer settings");
    let batch = rate.div_ceil(10);
    // After a stall the interval catches up, which keeps the average rate.
    let mut ticks = tokio::time::interval(Duration::from_millis(100));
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
    let consumer = consumer.build().expect("invalid consumer settings");
    let (mut received, mut idle_since) = (Vec::new(), Instant::now());
    while !state.abort.load(SeqCst) && idle_since.elapsed() < INVISIBLE + Duration::from_secs(1) {
        // The client retries a receive only until its poll ends, so the poll must outlast a failover.
        let messages = consumer.receive(32, INVISIBLE, POLL).await.expect("a receive failed");
        for result in consumer.ack_all(&messages).await {
            result.expect("an ack failed");
        }
        for message in &messages {
            received.push(String::from_utf8_lossy(message.body()).parse().expect("the body is not a number"));
            state.received_any.store(true, SeqCst);
        }
        if !messages.is_empty() || !state.drain.load(SeqCst) {
            idle_since = Instant::now();
        }
    }
    received
}
