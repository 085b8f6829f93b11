//! Prefetches messages from all sources at once.
//!
//! Each source has a fixed share of the buffer, so a poll that waits at one never keeps another from polling. If the shares
//! would be too small for efficient batches, half of the buffer is a pool from which the sources with a backlog borrow.
//! Concurrent receives cannot reorder messages: the broker delivers nothing that must follow an unsettled message.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::Origin;
use super::lease::{Delivery, Leases};
use super::receive::{Batch, RECEIVE_MARGIN, Receive, Source};
use super::sources::{Failures, Sources, pause_after};
use crate::error::ReceiveError;
use crate::message::MessageView;

/// Maximum messages per receive. A broker may return fewer.
const BATCH_MAX: usize = 256;
/// A source's share is split into batches no smaller than this, if it has room for two.
const BATCH_MIN: usize = 32;
/// Maximum concurrent receives per source.
const PIPELINE: usize = 4;
/// Size of the bodies in the shares at which no further receive starts. The pool has room for only a few responses.
const BUFFER_BYTES: usize = 64 << 20;
/// A source is busy for this long after it has yielded a message.
const BUSY_FOR: Duration = Duration::from_secs(1);
/// Polling time while messages are likely. Cancelling such a poll could strand them, so a closing consumer waits for it.
const SHORT_POLL: Duration = Duration::from_millis(500);
const LONG_POLL: Duration = Duration::from_secs(15);
/// How long a closing consumer waits for a long poll before it cancels it.
const CANCEL_GRACE: Duration = Duration::from_millis(200);
/// Minimum duration of an empty poll. A broker that is stopping ends every poll at once.
const EMPTY_POLL_MIN: Duration = Duration::from_millis(25);
/// A poll probes for a new leader when it is this much overdue.
const PROBE_AFTER: Duration = Duration::from_secs(1);

/// The deliveries of one response. They count against their source's share or the pool until this is dropped.
#[derive(Debug)]
pub(super) struct Prefetched {
    pub(super) deliveries: std::vec::IntoIter<Delivery>,
    _charge: Charge,
}

impl Prefetched {
    /// Takes the deliveries out of the buffer.
    pub(super) fn into_deliveries(self) -> Vec<Delivery> {
        self.deliveries.collect()
    }
}

/// What a source has in the buffer.
#[derive(Debug, Default)]
struct Usage {
    messages: AtomicUsize,
    bytes: AtomicUsize,
    freed: Notify,
}

/// Space in the buffer for the response to one receive.
struct Room {
    max: usize,
    /// `None` if the space is in the source's share.
    loan: Option<OwnedSemaphorePermit>,
}

impl Room {
    fn in_share(&self) -> usize {
        if self.loan.is_some() { 0 } else { self.max }
    }
}

#[derive(Debug)]
struct Charge {
    usage: Arc<Usage>,
    messages: usize,
    bytes: usize,
    loan: Option<OwnedSemaphorePermit>,
}

impl Charge {
    fn new(usage: &Arc<Usage>, batch: &Batch, loan: Option<OwnedSemaphorePermit>) -> Self {
        let in_share = if loan.is_some() { &[] } else { batch.messages.as_slice() };
        let (messages, bytes) = (in_share.len(), in_share.iter().map(MessageView::stored_size).sum());
        usage.messages.fetch_add(messages, Ordering::Relaxed);
        usage.bytes.fetch_add(bytes, Ordering::Relaxed);
        Self { usage: Arc::clone(usage), messages, bytes, loan }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.usage.messages.fetch_sub(self.messages, Ordering::Relaxed);
        self.usage.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        drop(self.loan.take());
        self.usage.freed.notify_one();
    }
}

/// What the fetchers of a consumer share. Its channels close when the last of them has stopped.
pub(super) struct Prefetch {
    pub(super) leases: Arc<Leases>,
    pub(super) limit: usize,
    /// Has a permit for each message in half of the limit.
    pub(super) pool: Arc<Semaphore>,
    pub(super) source_count: AtomicUsize,
    pub(super) batches: mpsc::Sender<Prefetched>,
    /// An error is dropped if the application has not taken the previous one.
    pub(super) errors: mpsc::Sender<ReceiveError>,
}

impl Prefetch {
    /// Runs a fetcher for each source until `stop` is cancelled.
    pub(super) async fn run(self, stop: CancellationToken) {
        let mut sources = Sources::new(Arc::clone(&self.leases.shared), stop.clone());
        let (prefetch, mut next) = (Arc::new(self), stop.run_until_cancelled(sources.update()).await);
        while let Some(update) = next {
            prefetch.source_count.store(sources.len().max(1), Ordering::Relaxed);
            if let Some(error) = update.error {
                let _ = prefetch.errors.try_send(error);
            }
            for (source, stop) in update.added {
                let (prefetch, origin) = (Arc::clone(&prefetch), Arc::new(source.origin()));
                crate::spawn(
                    "prefetch",
                    Fetcher { prefetch, source, origin, stop, usage: Arc::default() }.run(),
                );
            }
            next = stop.run_until_cancelled(sources.next_update()).await;
        }
    }
}

/// Returns the size of the receives of a source that may have `share` messages.
fn batch_size(share: usize) -> usize {
    (share / PIPELINE).max(BATCH_MIN.min(share / 2)).clamp(1, BATCH_MAX)
}

struct Fetcher {
    prefetch: Arc<Prefetch>,
    source: Source,
    /// Each unsettled delivery of the source holds a reference.
    origin: Arc<Origin>,
    stop: CancellationToken,
    usage: Arc<Usage>,
}

impl Fetcher {
    async fn run(self) {
        let (mut polls, mut requested, mut has_backlog) = (FuturesUnordered::new(), 0, false);
        let (mut failures, mut busy_until, mut not_before) =
            (Failures::default(), Instant::now(), Instant::now());
        loop {
            let (stopping, busy) = (self.stop.is_cancelled(), Instant::now() < busy_until);
            let depth = if busy && !failures.any() { PIPELINE } else { 1 };
            while !stopping
                && polls.len() < depth
                && let Some(room) = self.room(requested, has_backlog)
            {
                // Settling a delivery can free the next message of its message group.
                let is_short = busy || Arc::strong_count(&self.origin) > 1;
                requested += room.in_share();
                polls.push(self.poll(room.max, is_short, not_before).map(|polled| (room, polled)));
            }
            if stopping && polls.is_empty() {
                return;
            }
            let (room, (started, result)) = tokio::select! {
                Some(polled) = polls.next() => polled,
                () = self.usage.freed.notified() => continue,
                () = self.stop.cancelled(), if !stopping => continue,
            };
            requested -= room.in_share();
            has_backlog =
                matches!(&result, Some(Ok(batch)) if batch.messages.len() >= room.max.min(BATCH_MIN));
            match result {
                Some(Ok(batch)) if batch.messages.is_empty() => {
                    failures.clear();
                    not_before = started + EMPTY_POLL_MIN;
                }
                Some(Ok(batch)) => {
                    failures.clear();
                    busy_until = Instant::now() + BUSY_FOR;
                    self.buffer(batch, room).await;
                }
                Some(Err(error)) => {
                    not_before = Instant::now() + pause_after(&error);
                    if failures.record(&self.prefetch.leases.shared, &self.source, &error, started) {
                        let _ = self.prefetch.errors.try_send(error);
                    }
                }
                None => {}
            }
        }
    }

    /// Returns room for another receive, if there is any. `requested` is what the running ones need of the share.
    fn room(&self, requested: usize, has_backlog: bool) -> Option<Room> {
        let Prefetch { limit, pool, source_count, .. } = &*self.prefetch;
        let sources = source_count.load(Ordering::Relaxed);
        let pooled = if sources > 1 && limit / sources < 2 * BATCH_MIN { limit / 2 } else { 0 };
        let max = batch_size(pooled);
        if has_backlog
            && pooled > 0
            && let Ok(loan) = Arc::clone(pool).try_acquire_many_owned(max as u32)
        {
            return Some(Room { max, loan: Some(loan) });
        }
        let share = ((limit - pooled) / sources).max(1);
        let (messages, bytes) =
            (self.usage.messages.load(Ordering::Relaxed), self.usage.bytes.load(Ordering::Relaxed));
        let max = batch_size(share);
        (messages + requested + max <= share && bytes <= BUFFER_BYTES / sources)
            .then_some(Room { max, loan: None })
    }

    /// Returns the start of the poll, and its result unless it was cancelled.
    async fn poll(
        &self,
        max: usize,
        is_short: bool,
        not_before: Instant,
    ) -> (Instant, Option<Result<Batch, ReceiveError>>) {
        if Instant::now() < not_before
            && self.stop.run_until_cancelled(sleep_until(not_before)).await.is_none()
        {
            return (not_before, None);
        }
        let Leases { shared, invisible, .. } = &*self.prefetch.leases;
        // A lease counts from the start of its poll, and must not be due for renewal when it arrives.
        let wait = if is_short { SHORT_POLL } else { LONG_POLL }.min(*invisible / 3);
        let receive = Receive {
            source: self.source.clone(),
            max,
            invisible: *invisible,
            probe_after: wait + PROBE_AFTER,
        };
        let started = Instant::now();
        let poll_end = started + wait;
        // An abandoned response hides its messages for their invisible duration, so a late one is worth waiting for.
        let deadline = poll_end + shared.timeout.max(RECEIVE_MARGIN);
        let cancelled = async {
            self.stop.cancelled().await;
            sleep(CANCEL_GRACE).await;
        };
        tokio::select! {
            biased;
            result = shared.receive_from(&receive, poll_end, poll_end + RECEIVE_MARGIN, deadline) => (started, Some(result)),
            () = cancelled, if !is_short => (started, None),
        }
    }

    async fn buffer(&self, batch: Batch, room: Room) {
        let charge = Charge::new(&self.usage, &batch, room.loan);
        // A broker that forwards the receive may serve it from another broker group.
        let other = batch.messages.first().filter(|first| first.broker_group() != self.origin.broker_group);
        let origin = other.map_or_else(|| Arc::clone(&self.origin), |first| Arc::new(Origin::of(first)));
        let deliveries = self.prefetch.leases.hold(&origin, batch).into_iter();
        let _ = self.prefetch.batches.send(Prefetched { deliveries, _charge: charge }).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_fit_the_share_and_leave_room_for_a_second_receive() {
        let sizes = [1, 2, 5, 64, 100, 341, 1_024, 1_000_000].map(batch_size);
        assert_eq!(sizes, [1, 1, 2, 32, 32, 85, 256, 256]);
    }
}
