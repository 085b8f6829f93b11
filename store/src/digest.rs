//! Digests of replicated data, taken at a marker entry in the log to compare members.
//!
//! Applying the marker only opens a state snapshot. A background thread hashes it, then the queues and the
//! log, which are immutable before the marker. If retention or a topic deletion removes units first, the
//! marker is [outdated](DigestError::Outdated).
//!
//! Parts, in order:
//! * `log/<segment>`: the verified frames, without node-local fields. Members may retain different segments.
//! * `kept/<segment>-<generation>`: the length and checksum of a verified kept file.
//! * `queue/<queue>`: the units in the queue's range at the marker.
//! * `state/<family>`: keys and values.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use crate::commit_log::{CommitLog, SegmentSummary};
use crate::consume_queue::{QueueId, QueueTable};
use crate::kept::{KeptFile, KeptFiles, KeptName};
use crate::state::{Rows, State};
use crate::{LogIndex, LogOffset, QueueOffset, StoreError};

/// Maximum number of retained reports, and of concurrent computations.
const KEPT: usize = 4;
const READ_UNITS: usize = 16 * 1024;
/// Maximum wait for a flushed entry to become readable from disk.
const FLUSH_VISIBLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum wait for a corrupt range to be repaired.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// One digest. Parts with the same name must be equal on all members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DigestPart {
    /// Name of the part.
    pub name: String,
    /// Frames, units or keys in it.
    pub count: u64,
    /// SHA-256; for a segment of the log its summed checksum and its chain value.
    pub digest: Vec<u8>,
}

/// One member's digests for a marker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DigestReport {
    /// Log index of the mark.
    pub index: u64,
    /// The comparable parts.
    pub parts: Vec<DigestPart>,
}

/// Why a mark has no digests.
#[derive(Clone, Debug, thiserror::Error)]
pub enum DigestError {
    /// Units were removed before they were read. A new mark can succeed.
    #[error("queue {0} was trimmed or deleted after the mark")]
    Outdated(QueueId),
    /// A read failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

type Outcome = Result<DigestReport, DigestError>;

/// The first and next offset of each queue.
pub type QueueRanges = BTreeMap<QueueId, (QueueOffset, QueueOffset)>;

/// The data to digest.
#[derive(Debug)]
pub struct DigestSource {
    /// Index of the mark; the newest entry in the state.
    pub index: LogIndex,
    /// The state.
    pub state: Arc<dyn State>,
    /// Names of its families.
    pub families: &'static [&'static str],
    /// The log.
    pub log: CommitLog,
    /// Its segments that hold a byte of this range are read.
    pub log_range: Range<LogOffset>,
    /// The queues and the current ranges of the live ones.
    pub queues: Option<(QueueTable, QueueRanges)>,
}

/// The digests of the most recent marks.
#[derive(Debug, Default)]
pub struct Digests {
    reports: Mutex<VecDeque<(u64, Option<Outcome>)>>,
    computing: AtomicUsize,
}

impl Digests {
    /// Returns a marker's digests, or `None` if they are pending, failed or evicted.
    #[must_use]
    pub fn report(&self, mark: u64) -> Option<DigestReport> {
        self.outcome(mark)?.ok()
    }

    /// Returns the error that ended the computation for a mark.
    #[must_use]
    pub fn error(&self, mark: u64) -> Option<DigestError> {
        self.outcome(mark)?.err()
    }

    fn outcome(&self, mark: u64) -> Option<Outcome> {
        self.reports.lock().iter().find(|(found, _)| *found == mark)?.1.clone()
    }

    /// Returns whether the digests of a mark are being computed.
    #[must_use]
    pub fn is_computing(&self, mark: u64) -> bool {
        self.reports.lock().iter().any(|(found, outcome)| *found == mark && outcome.is_none())
    }

    /// Starts digesting `source`, returning once its state is snapshotted. Must be called on the apply
    /// thread.
    pub fn take(self: &Arc<Self>, marks: &[u64], source: DigestSource) {
        self.take_with_kept(marks, source, None);
    }

    /// Like [`Self::take`], and includes the kept files within the source's range.
    #[doc(hidden)]
    pub fn take_with_kept(
        self: &Arc<Self>,
        marks: &[u64],
        mut source: DigestSource,
        kept: Option<&KeptFiles>,
    ) {
        if self.computing.fetch_add(1, Ordering::AcqRel) >= KEPT {
            self.computing.fetch_sub(1, Ordering::AcqRel);
            tracing::warn!(?marks, limit = KEPT, "skipping digests: too many concurrent computations");
            return;
        }
        self.register_pending(marks);
        // Units that are missing now lower the count. Only those that disappear later make the mark outdated.
        if let Some((queues, ranges)) = &mut source.queues {
            for (queue, (_, next)) in ranges {
                *next = queues.range(*queue).1.min(*next);
            }
        }
        let kept = kept.map(|kept| (kept.clone(), kept.wanted_within(&source.log_range)));
        let (digests, pending, marks) = (Arc::clone(self), marks, marks.to_vec());
        let (opened, is_open) = sync_channel(1);
        let compute = move || {
            let DigestSource { index, state, families, log, log_range, queues } = source;
            let mut state_digests = Err(StoreError::Stopped);
            state.snapshot(&mut |rows| {
                // The apply thread may now change the state, or may already have exited.
                let _ = opened.send(());
                state_digests = state_parts(rows, families);
            });
            // Reading the log is slow. Do not block RocksDB's cleanup or an in-place restart of the group.
            drop(state);
            let outcome = state_digests.map_err(DigestError::from).and_then(|state_digests| {
                // Queues first: retention could overtake them while a long log is read.
                let queue_digests = queue_parts(queues.as_ref())?;
                let kept_digests = kept.map_or(Ok(Vec::new()), |(kept, files)| kept_parts(&kept, files))?;
                let parts = [log_parts(&log, index, &log_range)?, kept_digests, queue_digests, state_digests]
                    .concat();
                Ok(DigestReport { index: index.0, parts })
            });
            if let Err(DigestError::Store(error)) = &outcome {
                tracing::warn!(?marks, %index, %error, "failed to compute digests");
            }
            digests.store(&marks, &outcome);
            digests.computing.fetch_sub(1, Ordering::AcqRel);
        };
        match std::thread::Builder::new().name("digest".to_owned()).spawn(compute) {
            // Ends with an error if the thread dies before it is open: then there is nothing to wait for.
            Ok(_) => drop(is_open.recv()),
            Err(error) => {
                self.computing.fetch_sub(1, Ordering::AcqRel);
                self.forget(pending);
                tracing::warn!(%error, "failed to spawn digest thread");
            }
        }
    }

    fn register_pending(&self, marks: &[u64]) {
        let mut reports = self.reports.lock();
        for &mark in marks {
            reports.retain(|(found, _)| *found != mark);
            reports.push_back((mark, None));
            if reports.len() > KEPT {
                reports.pop_front();
            }
        }
    }

    fn forget(&self, marks: &[u64]) {
        self.reports.lock().retain(|(found, _)| !marks.contains(found));
    }

    fn store(&self, marks: &[u64], outcome: &Outcome) {
        for (_, slot) in self.reports.lock().iter_mut().filter(|(found, _)| marks.contains(found)) {
            *slot = Some(outcome.clone());
        }
    }
}

fn queue_parts(queues: Option<&(QueueTable, QueueRanges)>) -> Result<Vec<DigestPart>, DigestError> {
    let Some((queues, ranges)) = queues else { return Ok(Vec::new()) };
    ranges.iter().map(|(queue, range)| queue_part(queues, *queue, *range)).collect()
}

fn kept_parts(
    kept: &KeptFiles,
    files: Vec<(KeptName, Option<KeptFile>)>,
) -> Result<Vec<DigestPart>, DigestError> {
    let part = |(name, known)| {
        // A file that is replaced before this member has written it follows a trim of an unknown queue.
        let file = kept
            .verify(name, REPAIR_TIMEOUT)?
            .or(known)
            .ok_or(DigestError::Outdated(QueueId::new(0, 0, 0)))?;
        Ok(DigestPart {
            name: format!("kept/{name}"),
            count: file.len,
            digest: file.crc.to_be_bytes().to_vec(),
        })
    };
    files.into_iter().map(part).collect()
}

fn part(name: String, count: u64, hash: Sha256) -> DigestPart {
    DigestPart { name, count, digest: hash.finalize().to_vec() }
}

pub(crate) fn state_parts(rows: &dyn Rows, families: &[&str]) -> Result<Vec<DigestPart>, StoreError> {
    let mut parts = Vec::new();
    for (family, name) in families.iter().enumerate() {
        let (mut hash, mut count) = (Sha256::new(), 0);
        rows.scan(family, &mut |key, value| {
            for field in [key, value] {
                hash.update((field.len() as u64).to_le_bytes());
                hash.update(field);
            }
            count += 1;
            true
        })?;
        parts.push(part(format!("state/{name}"), count, hash));
    }
    Ok(parts)
}

fn queue_part(
    queues: &QueueTable,
    queue: QueueId,
    (first, next): (QueueOffset, QueueOffset),
) -> Result<DigestPart, DigestError> {
    let (mut hash, mut count, mut at) = (Sha256::new(), 0, first);
    let contains = |(min, max), at| (min..max).contains(&at);
    while at < next {
        let want = usize::try_from(next.0 - at.0).unwrap_or(READ_UNITS).min(READ_UNITS);
        let units = match queues.read(queue, at, want) {
            Ok(units) if !units.is_empty() => units,
            Err(error) if contains(queues.range(queue), at) => return Err(error.into()),
            _ => return Err(DigestError::Outdated(queue)),
        };
        units.iter().for_each(|unit| hash.update(unit.encode()));
        at.0 += units.len() as u64;
        count += units.len() as u64;
    }
    Ok(part(format!("queue/{queue}"), count, hash))
}

fn log_parts(
    log: &CommitLog,
    last: LogIndex,
    range: &Range<LogOffset>,
) -> Result<Vec<DigestPart>, StoreError> {
    let part = |SegmentSummary { outline, digest }| DigestPart {
        name: format!("log/{:020}", outline.base.0),
        count: outline.last.index.0 - outline.first.index.0 + 1,
        digest: [digest.to_be_bytes(), outline.chain.to_be_bytes()].concat(),
    };
    let started = Instant::now();
    loop {
        let start = log.physical_start();
        match log.summaries_within(last, range) {
            // The writer reports an entry as flushed just before it becomes readable from disk.
            Err(StoreError::Missing { .. }) if started.elapsed() < FLUSH_VISIBLE_TIMEOUT => {
                std::thread::sleep(Duration::from_millis(1));
            }
            // The read reported the corruption; wait for the repair.
            Err(StoreError::Damaged { .. }) if started.elapsed() < REPAIR_TIMEOUT => {
                std::thread::sleep(REPAIR_POLL_INTERVAL)
            }
            // Retention deleted the segment that was being read.
            Err(StoreError::Limit { .. }) if log.physical_start() > start => {}
            summaries => {
                // A segment that was read and then deleted may precede one that was deleted unread.
                let start = log.physical_start();
                let retained = summaries?.into_iter().filter(|summary| summary.outline.base >= start);
                return Ok(retained.map(part).collect());
            }
        }
    }
}
