//! Closed-loop and open-loop load.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngCore as _, SeedableRng as _};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until, timeout};

use crate::meter::{Meter, Report, mark_begin, mark_end};

/// How long a run waits for outstanding work before it counts that work as failed.
pub const GRACE: Duration = Duration::from_secs(20);
const OUTSTANDING_MAX: u32 = 65_536;
const POOL_BYTES: usize = 8 << 20;
const ERROR_BACKOFF: Duration = Duration::from_millis(10);

/// A client of the system under test.
pub trait Sender: Send + Sync + 'static {
    /// Sends a message and waits for its acknowledgement. `number` selects the topic, queue and connection.
    fn send(&self, number: u64, body: Bytes) -> impl Future<Output = Result<()>> + Send;
}

/// Random bodies that differ from their neighbours, so that neither a message nor a batch compresses.
#[derive(Debug, Clone)]
pub struct Bodies {
    pool: Bytes,
    size: usize,
    numbered: bool,
}

impl Bodies {
    /// Creates bodies of `size` bytes, at least 8. Numbered ones start with the message's number.
    pub fn new(size: usize, numbered: bool) -> Self {
        let mut pool = vec![0; POOL_BYTES + size];
        SmallRng::seed_from_u64(1).fill_bytes(&mut pool);
        Self { pool: pool.into(), size, numbered }
    }

    /// Returns the body of a message.
    pub fn get(&self, number: u64) -> Bytes {
        let start = number as usize * self.size % POOL_BYTES;
        let body = self.pool.slice(start..start + self.size);
        if self.numbered { [&number.to_be_bytes(), &body[8..]].concat().into() } else { body }
    }

    /// Returns the number in a numbered body, or `None` if the body is not one of these.
    pub fn number_of(&self, body: &[u8]) -> Option<u64> {
        let (number, rest) = body.split_first_chunk()?;
        let number = u64::from_be_bytes(*number);
        let start = (number as usize).checked_mul(self.size)? % POOL_BYTES;
        (*rest == self.pool[start + 8..start + self.size]).then_some(number)
    }
}

/// The warm-up and the measured interval that follows it.
#[derive(Debug, Clone, Copy)]
pub struct Window {
    /// Start of the warm-up.
    pub start: Instant,
    /// Start of the measured interval.
    pub begin: Instant,
    /// End of the measured interval.
    pub end: Instant,
}

impl Window {
    /// Starts a warm-up now.
    pub fn starting_now(warm_up: Duration, duration: Duration) -> Self {
        let start = Instant::now();
        Self { start, begin: start + warm_up, end: start + warm_up + duration }
    }

    /// Returns when a message is due at `rate` messages per second.
    pub fn due(&self, number: u64, rate: u32) -> Instant {
        self.start + Duration::from_secs(number) / rate
    }

    /// Returns how many messages are due before the end.
    pub fn total(&self, rate: u32) -> u64 {
        ((self.end - self.start).as_nanos() * u128::from(rate)).div_ceil(1_000_000_000) as u64
    }
}

/// Keeps `in_flight` messages outstanding, and counts those acknowledged in the measured interval.
pub async fn closed_loop(
    sender: Arc<impl Sender>,
    bodies: &Bodies,
    window: Window,
    in_flight: u32,
) -> Result<Report> {
    let (meter, next) = (Arc::new(Meter::new()?), Arc::new(AtomicU64::new(0)));
    let mut tasks = JoinSet::new();
    for _ in 0..in_flight {
        let (sender, bodies, meter, next) = (sender.clone(), bodies.clone(), meter.clone(), next.clone());
        tasks.spawn(async move {
            let mut now = Instant::now();
            while now < window.end {
                let (number, sent) = (next.fetch_add(1, Relaxed), now);
                if let Err(error) = sender.send(number, bodies.get(number)).await {
                    meter.fail(1, error);
                    sleep(ERROR_BACKOFF).await;
                    now = Instant::now();
                    continue;
                }
                now = Instant::now();
                if (window.begin..window.end).contains(&now) {
                    meter.record(now - sent);
                }
            }
        });
    }
    sleep_until(window.begin.into()).await;
    mark_begin();
    sleep_until(window.end.into()).await;
    mark_end();
    let join = async {
        while let Some(outcome) = tasks.join_next().await {
            outcome?;
        }
        anyhow::Ok(())
    };
    match timeout(GRACE, join).await {
        Ok(outcome) => outcome?,
        Err(_) => meter.fail(tasks.len() as u64, "a send got no response"),
    }
    Ok(meter.report(window.end - window.begin))
}

/// Sends at a fixed rate, and measures latency from the time at which each message was due.
pub async fn open_loop(
    sender: Arc<impl Sender>,
    bodies: &Bodies,
    window: Window,
    rate: u32,
) -> Result<Report> {
    let meter = Arc::new(Meter::new()?);
    send_on_schedule(sender, bodies, window, rate, meter.clone(), true).await?;
    mark_end();
    Ok(meter.report(Instant::now().max(window.end) - window.begin))
}

/// Sends every message when it is due, marks the begin, and waits for the responses.
pub(crate) async fn send_on_schedule(
    sender: Arc<impl Sender>,
    bodies: &Bodies,
    window: Window,
    rate: u32,
    meter: Arc<Meter>,
    record_latency: bool,
) -> Result<()> {
    let slots = Arc::new(Semaphore::new(OUTSTANDING_MAX as usize));
    let (bodies, free_slots, send_meter) = (bodies.clone(), slots.clone(), meter.clone());
    // Tokio's timers round up to a millisecond, which would count as latency.
    let pacer = tokio::task::spawn_blocking(move || {
        for number in 0..window.total(rate) {
            let due = window.due(number, rate);
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            let Ok(slot) = free_slots.clone().try_acquire_owned() else {
                send_meter.fail(1, format_args!("{OUTSTANDING_MAX} sends are outstanding"));
                continue;
            };
            let (sender, body, meter) = (sender.clone(), bodies.get(number), send_meter.clone());
            tokio::spawn(async move {
                match sender.send(number, body).await {
                    Ok(()) if record_latency && due >= window.begin => meter.record(due.elapsed()),
                    Ok(()) => {}
                    Err(error) => meter.fail(1, error),
                }
                drop(slot);
            });
        }
    });
    sleep_until(window.begin.into()).await;
    mark_begin();
    pacer.await?;
    let timed_out = timeout(GRACE, slots.acquire_many(OUTSTANDING_MAX)).await.is_err();
    if timed_out {
        meter.fail(u64::from(OUTSTANDING_MAX) - slots.available_permits() as u64, "a send got no response");
    }
    Ok(())
}

/// Stores the messages numbered `0..count`, and fails at the first error.
pub async fn fill(sender: Arc<impl Sender>, bodies: &Bodies, count: u64, in_flight: u32) -> Result<()> {
    let next = Arc::new(AtomicU64::new(0));
    let mut tasks = JoinSet::new();
    for _ in 0..in_flight {
        let (sender, bodies, next) = (sender.clone(), bodies.clone(), next.clone());
        tasks.spawn(async move {
            loop {
                let number = next.fetch_add(1, Relaxed);
                if number >= count {
                    return anyhow::Ok(());
                }
                timeout(GRACE, sender.send(number, bodies.get(number))).await??;
            }
        });
    }
    while let Some(outcome) = tasks.join_next().await {
        outcome?.context("cannot store the backlog")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Serves one message at a time, and rejects the fourth.
    struct Slow(tokio::sync::Mutex<()>);

    impl Sender for Slow {
        async fn send(&self, number: u64, _: Bytes) -> Result<()> {
            let _turn = self.0.lock().await;
            sleep(Duration::from_millis(5)).await;
            anyhow::ensure!(number != 3, "rejected");
            Ok(())
        }
    }

    #[tokio::test]
    async fn open_loop_counts_queueing_as_latency_and_skips_the_warm_up() -> Result<()> {
        let window = Window::starting_now(Duration::from_millis(10), Duration::from_millis(20));
        let report = open_loop(Arc::new(Slow(().into())), &Bodies::new(8, false), window, 1000).await?;
        assert_eq!((report.messages, report.errors, report.error.as_deref()), (20, 1, Some("rejected")));
        // The last of 30 messages is due at 29 ms and cannot be served before 150 ms.
        assert!(report.max_ms >= Some(120.0) && report.seconds >= 0.14, "{report:?}");
        Ok(())
    }
}
