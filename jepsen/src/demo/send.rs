//! Sends all lines at a steady rate, with a bounded number in flight.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use mq_client::{Client, Message, Producer, SendError};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use super::checker::{Outcome, Sent};
use crate::speed;

const IN_FLIGHT_MAX: usize = 64;
/// Timeout of a send, including retries.
const SEND_TIMEOUT: Duration = Duration::from_secs(15);

/// Sends the lines and exposes its progress to the nemesis.
#[derive(Debug, Clone)]
pub struct Sender {
    producer: Producer,
    topic: String,
    lines: Arc<Vec<Vec<u8>>>,
    rate: u32,
    progress: Arc<Progress>,
}

#[derive(Debug)]
struct Progress {
    started: Instant,
    begun: AtomicU64,
    in_flight: AtomicUsize,
    /// Number of lines whose send may start.
    released: watch::Sender<u64>,
}

/// Handle to the background send task.
#[derive(Debug)]
pub struct Sending {
    task: JoinSet<anyhow::Result<(Vec<Sent>, Duration)>>,
}

impl Sender {
    /// Creates a sender with its own producer.
    pub fn new(client: &Client, topic: &str, lines: Arc<Vec<Vec<u8>>>, rate: u32) -> anyhow::Result<Self> {
        let producer = client.producer().timeout(speed::bound(SEND_TIMEOUT)).build()?;
        let progress = Progress {
            started: Instant::now(),
            begun: AtomicU64::new(0),
            in_flight: AtomicUsize::new(0),
            released: watch::Sender::new(u64::MAX),
        };
        Ok(Self { producer, topic: topic.into(), lines, rate, progress: Arc::new(progress) })
    }

    /// Returns the percentage of lines whose send has started.
    pub fn percent(&self) -> u64 {
        self.progress.begun.load(Ordering::Relaxed) * 100 / self.lines.len().max(1) as u64
    }

    /// Returns the number of sends in flight.
    pub fn in_flight(&self) -> usize {
        self.progress.in_flight.load(Ordering::Relaxed)
    }

    /// Holds back the lines after the first `percent`.
    pub(super) fn hold_at(&self, percent: u64) {
        self.progress.released.send_replace(self.lines.len() as u64 * percent / 100);
    }

    /// Releases the first `percent` of the lines.
    pub(super) fn release_to(&self, percent: u64) {
        let lines = self.lines.len() as u64 * percent / 100;
        self.progress.released.send_modify(|released| *released = lines.max(*released));
    }

    /// Starts sending in the background.
    pub fn start(&self) -> Sending {
        let mut task = JoinSet::new();
        task.spawn(self.clone().send_all());
        Sending { task }
    }

    async fn send_all(self) -> anyhow::Result<(Vec<Sent>, Duration)> {
        let permits = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
        let step = Duration::from_secs(1) / self.rate;
        let began = Instant::now();
        let (mut due, mut running, mut sent) = (began, JoinSet::new(), Vec::with_capacity(self.lines.len()));
        let mut released = self.progress.released.subscribe();
        for index in 0..self.lines.len() {
            released.wait_for(|lines| *lines > index as u64).await?;
            // Do not burst to catch up after a stall. The slack allows for the timer resolution of 1 ms.
            due = due.max(Instant::now().checked_sub(Duration::from_millis(5)).unwrap_or(due));
            if due > Instant::now() {
                tokio::time::sleep_until(due.into()).await;
            }
            due += step;
            let permit = Arc::clone(&permits).acquire_owned().await?;
            let sender = self.clone();
            running.spawn(async move {
                let sent = sender.send(index).await;
                drop(permit);
                sent
            });
            while let Some(done) = running.try_join_next() {
                sent.push(done?);
            }
        }
        while let Some(done) = running.join_next().await {
            sent.push(done?);
        }
        sent.sort_by_key(|sent| sent.line);
        Ok((sent, began.elapsed()))
    }

    async fn send(&self, index: usize) -> Sent {
        let message = Message::new(&self.topic, self.lines[index].clone());
        let begin = self.now();
        self.progress.begun.fetch_add(1, Ordering::Relaxed);
        self.progress.in_flight.fetch_add(1, Ordering::Relaxed);
        let result = self.producer.send(message).await;
        self.progress.in_flight.fetch_sub(1, Ordering::Relaxed);
        let broker_group = result.as_ref().ok().map(|receipt| receipt.broker_group.clone());
        let outcome = match result {
            Ok(receipt) => Outcome::Acknowledged { queue: receipt.queue, offset: receipt.offset },
            Err(error @ SendError::Unknown { .. }) => Outcome::Unknown(error.to_string()),
            Err(error) => Outcome::NotStored(error.to_string()),
        };
        Sent { line: index as u64 + 1, begin, end: self.now(), outcome, broker_group }
    }

    fn now(&self) -> u64 {
        u64::try_from(self.progress.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

impl Sending {
    /// Waits for all sends. Returns their outcomes in line order, and the elapsed time.
    pub async fn outcome(mut self) -> anyhow::Result<(Vec<Sent>, Duration)> {
        match self.task.join_next().await {
            Some(done) => done?,
            None => anyhow::bail!("nothing was sent"),
        }
    }
}
