//! Digests of everything that must be equal on all members, taken at a mark in the log.
//!
//! Where the mark is applied a snapshot of the state is opened, which costs nothing; everything else is computed by a thread
//! beside the traffic: first the state's families from the snapshot, which ends then, afterwards log and queues from their
//! files, whose bytes before the mark never change.
//!
//! Parts, in this order:
//! * `log/<segment>`: every frame of a segment, read and checked, without the field that is a member's own. Members may
//!   begin with different segments; those that both have compare equal.
//! * `queue/<queue>`: its units, from its first position as of the mark to its next one.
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
use crate::state::{Rows, State};
use crate::{LogIndex, LogOffset, QueueOffset, StoreError};

/// Marks whose digests are kept, and digests computed at the same time at most.
const KEPT: usize = 4;
const READ_UNITS: usize = 16 * 1024;
/// Longest time in which a flushed entry is to be found in the files.
const FLUSH_SHOWN: Duration = Duration::from_secs(10);

/// Longest wait for another member's frames in the place of damaged ones.
const REPAIR: Duration = Duration::from_secs(30);
const REPAIR_LOOK: Duration = Duration::from_millis(50);

/// One comparable part: equal names compare equal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DigestPart {
    /// What it is.
    pub name: String,
    /// Frames, units or keys in it.
    pub count: u64,
    /// SHA-256; for a segment of the log its summed checksum and its chain value.
    pub digest: Vec<u8>,
}

/// What one member computed for a mark.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DigestReport {
    /// Log index of the mark.
    pub index: u64,
    /// The comparable parts.
    pub parts: Vec<DigestPart>,
}

/// First and next position of queues.
pub type QueueRanges = BTreeMap<QueueId, (QueueOffset, QueueOffset)>;

/// What digests are taken of.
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
    /// The queues, and the ranges of the living ones now.
    pub queues: Option<(QueueTable, QueueRanges)>,
}

/// The digests of the last marks; a mark that is still being computed has none yet.
#[derive(Debug, Default)]
pub struct Digests {
    reports: Mutex<VecDeque<(u64, Option<DigestReport>)>>,
    computing: AtomicUsize,
}

impl Digests {
    /// The digests of a mark; `None` while it is not applied here, not computed, or forgotten.
    #[must_use]
    pub fn report(&self, mark: u64) -> Option<DigestReport> {
        let reports = self.reports.lock();
        reports.iter().find(|(found, _)| *found == mark).and_then(|(_, report)| report.clone())
    }

    /// Whether the digests of a mark are being computed.
    #[must_use]
    pub fn is_computing(&self, mark: u64) -> bool {
        self.reports.lock().contains(&(mark, None))
    }

    /// Takes the digests of `source` as it is now. Only the apply thread calls it; it goes on at once.
    pub fn take(self: &Arc<Self>, marks: &[u64], source: DigestSource) {
        if self.computing.fetch_add(1, Ordering::AcqRel) >= KEPT {
            self.computing.fetch_sub(1, Ordering::AcqRel);
            tracing::warn!(?marks, "digests not computed: {KEPT} others are being computed");
            return;
        }
        self.await_reports(marks);
        let (digests, awaited, marks) = (Arc::clone(self), marks, marks.to_vec());
        let (opened, is_open) = sync_channel(1);
        let compute = move || {
            let DigestSource { index, state, families, log, log_range, queues } = source;
            let mut of_state = Err(StoreError::Stopped);
            state.snapshot(&mut |rows| {
                // From here on the apply thread may change the state. It may also be gone.
                let _ = opened.send(());
                of_state = state_parts(rows, families);
            });
            // The log may take long: nothing holds back what RocksDB could free, nor a restart of the group in place.
            drop(state);
            match of_state
                .and_then(|of_state| parts(log_parts(&log, index, &log_range)?, queues.as_ref(), of_state))
            {
                Ok(parts) => digests.store(&marks, &DigestReport { index: index.0, parts }),
                Err(error) => {
                    tracing::warn!(?marks, %index, %error, "digests not computed");
                    digests.forget(&marks);
                }
            }
            digests.computing.fetch_sub(1, Ordering::AcqRel);
        };
        match std::thread::Builder::new().name("digest".to_owned()).spawn(compute) {
            // Ends with an error if the thread dies before it is open: then there is nothing to wait for.
            Ok(_) => drop(is_open.recv()),
            Err(error) => {
                self.computing.fetch_sub(1, Ordering::AcqRel);
                self.forget(awaited);
                tracing::warn!(%error, "no thread for digests");
            }
        }
    }

    fn await_reports(&self, marks: &[u64]) {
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

    fn store(&self, marks: &[u64], report: &DigestReport) {
        for (_, slot) in self.reports.lock().iter_mut().filter(|(found, _)| marks.contains(found)) {
            *slot = Some(report.clone());
        }
    }
}

fn parts(
    mut parts: Vec<DigestPart>,
    queues: Option<&(QueueTable, QueueRanges)>,
    of_state: Vec<DigestPart>,
) -> Result<Vec<DigestPart>, StoreError> {
    if let Some((queues, ranges)) = queues {
        for (queue, range) in ranges {
            parts.push(queue_part(queues, *queue, *range)?);
        }
    }
    parts.extend(of_state);
    Ok(parts)
}

fn part(name: String, count: u64, hash: Sha256) -> DigestPart {
    DigestPart { name, count, digest: hash.finalize().to_vec() }
}

fn state_parts(rows: &dyn Rows, families: &[&str]) -> Result<Vec<DigestPart>, StoreError> {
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
) -> Result<DigestPart, StoreError> {
    let (mut hash, mut count, mut at) = (Sha256::new(), 0, first);
    while at < next {
        let want = usize::try_from(next.0 - at.0).unwrap_or(READ_UNITS).min(READ_UNITS);
        let units = queues.read(queue, at, want)?;
        if units.is_empty() {
            break; // The topic was deleted since.
        }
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
    let began = Instant::now();
    loop {
        match log.summaries_within(last, range) {
            // The writer says that an entry is flushed a moment before it lets readers look it up in the files.
            Err(StoreError::Missing { .. }) if began.elapsed() < FLUSH_SHOWN => {
                std::thread::sleep(Duration::from_millis(1));
            }
            // The read has told of the damage; what is fetched is what the others have.
            Err(StoreError::Damaged { .. }) if began.elapsed() < REPAIR => std::thread::sleep(REPAIR_LOOK),
            summaries => return Ok(summaries?.into_iter().map(part).collect()),
        }
    }
}
