//! Consume workloads. They verify that each message arrives once and intact, and that its ack is confirmed.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use anyhow::Result;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::load::{self, Bodies, GRACE, Sender, Window};
use crate::meter::{Meter, Report, mark_begin, mark_end};

/// What one consumer group has received and acknowledged.
#[derive(Debug)]
pub struct Deliveries {
    bodies: Bodies,
    meter: Arc<Meter>,
    /// With the rate, gives the time at which each message was due.
    schedule: Option<(Window, u32)>,
    seen: Vec<AtomicBool>,
    wanted: u64,
    acked: AtomicU64,
    done: Notify,
}

impl Deliveries {
    fn new(bodies: &Bodies, meter: &Arc<Meter>, stored: u64, wanted: u64) -> Self {
        Self {
            bodies: bodies.clone(),
            meter: meter.clone(),
            schedule: None,
            seen: (0..stored).map(|_| AtomicBool::new(false)).collect(),
            wanted,
            acked: AtomicU64::new(0),
            done: Notify::new(),
        }
    }

    /// Checks a delivered message.
    pub fn received(&self, body: &[u8]) {
        let number = self.bodies.number_of(body);
        let Some((number, seen)) = number.and_then(|number| Some((number, self.seen.get(number as usize)?)))
        else {
            return self.failed("received a message that was not sent");
        };
        if seen.swap(true, Relaxed) {
            return self.failed(format_args!("received message {number} twice"));
        }
        if let Some((window, rate)) = self.schedule
            && let due = window.due(number, rate)
            && due >= window.begin
        {
            self.meter.record(due.elapsed());
        }
    }

    /// Counts an ack that the broker has confirmed.
    pub fn acked(&self) {
        if self.acked.fetch_add(1, Relaxed) + 1 == self.wanted {
            self.done.notify_one();
        }
    }

    /// Counts a failed receive or ack.
    pub fn failed(&self, cause: impl Display) {
        self.meter.fail(1, cause);
    }

    /// Waits for the wanted acks, and counts the rest as errors once there is no progress.
    async fn finish(&self) {
        let mut before = self.acked.load(Relaxed);
        while timeout(GRACE, self.done.notified()).await.is_err() {
            let acked = self.acked.load(Relaxed);
            if acked == before {
                let cause = format_args!("only {acked} of {} messages were acknowledged", self.wanted);
                return self.meter.fail(self.wanted.saturating_sub(acked), cause);
            }
            before = acked;
        }
    }
}

/// Measures how long `groups` consumer groups take to receive and acknowledge `wanted` of `stored` messages each.
/// `consume` starts the consumer of a group.
pub async fn drain(
    bodies: &Bodies,
    (stored, wanted): (u64, u64),
    groups: u32,
    consume: impl Fn(u32, Arc<Deliveries>) -> Result<()>,
) -> Result<Report> {
    let meter = Arc::new(Meter::new()?);
    let all: Vec<_> =
        (0..groups).map(|_| Arc::new(Deliveries::new(bodies, &meter, stored, wanted))).collect();
    mark_begin();
    let begin = Instant::now();
    for (group, deliveries) in (0..).zip(&all) {
        consume(group, deliveries.clone())?;
    }
    for deliveries in &all {
        deliveries.finish().await;
    }
    let report = meter.report(begin.elapsed());
    let messages = all.iter().map(|deliveries| deliveries.acked.load(Relaxed)).sum();
    mark_end();
    Ok(Report { messages, ..report })
}

/// Sends at a fixed rate, and measures the time from when a message was due until the consumer has it.
pub async fn end_to_end(
    sender: Arc<impl Sender>,
    bodies: &Bodies,
    window: Window,
    rate: u32,
    consume: impl FnOnce(Arc<Deliveries>) -> Result<()>,
) -> Result<Report> {
    fan_out(sender, bodies, (window, rate), 1, |mut all| all.pop().map_or(Ok(()), consume)).await
}

/// Like [`end_to_end`], but each message is delivered to `groups` consumer groups.
#[doc(hidden)]
pub async fn fan_out(
    sender: Arc<impl Sender>,
    bodies: &Bodies,
    (window, rate): (Window, u32),
    groups: u32,
    consume: impl FnOnce(Vec<Arc<Deliveries>>) -> Result<()>,
) -> Result<Report> {
    let (meter, total, schedule) = (Arc::new(Meter::new()?), window.total(rate), Some((window, rate)));
    let new = |_| Arc::new(Deliveries { schedule, ..Deliveries::new(bodies, &meter, total, total) });
    let all = Vec::from_iter((0..groups).map(new));
    consume(all.clone())?;
    load::send_on_schedule(sender, bodies, window, rate, meter.clone(), false).await?;
    futures::future::join_all(all.iter().map(|deliveries| deliveries.finish())).await;
    mark_end();
    Ok(meter.report(Instant::now().max(window.end) - window.begin))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn duplicate_unknown_and_corrupt_messages_are_errors() -> Result<()> {
        let bodies = Bodies::new(16, true);
        let mut corrupt = bodies.get(2).to_vec();
        corrupt[15] ^= 1;
        let consume = |_, deliveries: Arc<Deliveries>| {
            for body in [bodies.get(0), bodies.get(1), bodies.get(1), bodies.get(3), corrupt.clone().into()] {
                deliveries.received(&body);
            }
            (0..3).for_each(|_| deliveries.acked());
            Ok(())
        };
        let report = drain(&bodies, (3, 3), 1, consume).await?;
        assert_eq!((report.errors, report.error.as_deref()), (3, Some("received message 1 twice")));
        Ok(())
    }
}
