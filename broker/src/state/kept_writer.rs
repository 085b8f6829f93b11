//! The thread that writes and indexes kept files.
//!
//! Invariants:
//! - A file holds exactly what apply has captured, whatever has been trimmed since, so it is the same on all members.
//! - It is read back against the runs' digests and the pins before it replaces its source.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mq_node::health::{Task, TaskHealth};
use mq_protocol::command;
use mq_protocol::message::MessagePointer;
use mq_store::kept::{KeptFiles, KeptFloor, KeptName, KeptReader};
use mq_store::seeded::ThinBug;
use mq_store::{
    CommitLog, ItemRead, LogIndex, LogOffset, QueueOffset, QueueRun, QueueTable, StoreError, Unit,
    running_digest,
};
use parking_lot::Mutex;

use super::dispatch::MessageKeys;
use super::pace::Pace;
use super::queue_ranges::{Items, units_in};
use super::records::RecordReader;

const WRITE: Task = Task::essential("write a kept file");
const INDEX: Task = Task::auxiliary("index a kept file");
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const IDLE_INTERVAL: Duration = Duration::from_secs(3_600);
/// Leaves a copy about a tenth of a core and of the disk's time.
const PAUSE: Duration = Duration::from_micros(4_500);
/// Checkpoints wait for the files, and a backup waits 120 s for a checkpoint, so the copies then go on without pauses.
const PACED_MAX: Duration = Duration::from_secs(90);

/// What survives of a segment.
#[derive(Debug, Default)]
pub(crate) struct Contents {
    pub runs: Vec<QueueRun>,
    /// The offsets of its pinned records.
    pub pinned: Vec<LogOffset>,
    /// The sorted offsets of its messages that got no queue offset.
    pub unplaced: Vec<LogOffset>,
}

/// The latest generation that each segment has been asked for. It replaces an earlier one that is not written yet.
type Jobs = Arc<Mutex<BTreeMap<LogOffset, (KeptName, Arc<Contents>)>>>;

/// Handle of the thread, which stops on drop.
#[derive(Debug)]
pub(super) struct KeptWriter {
    kept: KeptFiles,
    jobs: Jobs,
    thread: Option<JoinHandle<()>>,
}

impl KeptWriter {
    pub(super) fn start(
        (log, queues): (CommitLog, QueueTable),
        records: RecordReader,
        health: Arc<TaskHealth>,
    ) -> Result<Self, StoreError> {
        let (kept, jobs) = (records.kept.clone(), Jobs::default());
        let worker = Worker {
            log,
            queues,
            kept: kept.clone(),
            keys: MessageKeys(records),
            jobs: Arc::clone(&jobs),
            health,
        };
        let thread = std::thread::Builder::new().name("kept".to_owned()).spawn(move || worker.run());
        let thread = thread.map_err(|error| StoreError::io("start thread for", "kept".as_ref(), error))?;
        Ok(Self { kept, jobs, thread: Some(thread) })
    }

    /// Schedules the files of a `thin` command. A segment of which nothing survives gets none.
    pub(super) fn thin(
        &self,
        floor: KeptFloor,
        generation: LogIndex,
        segments: BTreeMap<LogOffset, Contents>,
    ) {
        let (mut jobs, mut write, mut remove) = (self.jobs.lock(), Vec::new(), Vec::new());
        for (segment, mut contents) in segments {
            if contents.runs.is_empty() && contents.pinned.is_empty() {
                remove.push(segment);
            } else {
                // Only the first command finds them, and the source is the log until some generation is written.
                contents.unplaced.extend(jobs.get(&segment).into_iter().flat_map(|(_, old)| &old.unplaced));
                write.push(segment);
                jobs.insert(segment, (KeptName { segment, generation }, Arc::new(contents)));
            }
        }
        self.kept.thin(floor, generation, &write, &remove);
    }
}

impl Drop for KeptWriter {
    /// Joins the thread so that it cannot write after the directory is reopened.
    fn drop(&mut self) {
        self.kept.close();
        drop(self.thread.take().map(JoinHandle::join));
    }
}

struct Worker {
    log: CommitLog,
    queues: QueueTable,
    kept: KeptFiles,
    keys: MessageKeys,
    jobs: Jobs,
    health: Arc<TaskHealth>,
}

impl Worker {
    fn run(&self) {
        let mut pending_since = None;
        while let Some(version) = self.kept.version() {
            let since = pending_since.unwrap_or_else(Instant::now);
            let unwritten = self.write_pending(since);
            pending_since = (!self.kept.is_complete()).then_some(since);
            self.health.record(WRITE, None, unwritten.as_ref());
            let unindexed = self.index_files(unwritten.is_some());
            self.health.record(INDEX, None, unindexed.as_ref());
            let has_failed = unwritten.or(unindexed).is_some();
            self.kept.wait(version, if has_failed { RETRY_INTERVAL } else { IDLE_INTERVAL });
        }
    }

    /// Returns a function that pauses when a pause is due, unless the work that began at `since` has become urgent.
    fn pacer(&self, since: Instant, delays_other_work: impl Fn() -> bool) -> impl Fn() {
        let is_urgent = move || self.kept.is_urgent() || since.elapsed() >= PACED_MAX || delays_other_work();
        let pace = Pace::start();
        move || pace.step_with(|| if is_urgent() { Duration::ZERO } else { PAUSE })
    }

    /// Attempts each pending file once, and returns the first error.
    fn write_pending(&self, since: Instant) -> Option<StoreError> {
        let pending = {
            let mut jobs = self.jobs.lock();
            jobs.retain(|_, (name, _)| self.kept.is_pending(*name));
            Vec::from_iter(jobs.values().cloned())
        };
        let (mut files, mut failure, step) = (0, None, self.pacer(since, || false));
        for (name, contents) in pending {
            match self.write(name, &contents, &step) {
                Ok(()) => files += 1,
                Err(StoreError::Stopped) => {}
                // Its source may be a later generation by now.
                Err(_) if !self.kept.is_pending(name) => {}
                Err(error) => {
                    // Its source may be corrupt, or was deleted when the disk was full.
                    if !error.is_no_space() {
                        self.kept.request_copy(name.segment, &error);
                    }
                    failure.get_or_insert(error);
                }
            }
        }
        if files > 0 {
            tracing::info!(files, total_bytes = self.kept.bytes(), "wrote kept files");
        }
        failure
    }

    /// Indexes the files that need it, and returns the first error. A new file comes first, since checkpoints wait for it.
    fn index_files(&self, has_failed_write: bool) -> Option<StoreError> {
        let (mut from, mut failure) = (LogOffset(0), None);
        let step = self.pacer(Instant::now(), || !self.kept.is_complete());
        while let Some(segment) = self
            .kept
            .next_unindexed(from)
            .filter(|_| has_failed_write && !self.kept.lacks_space() || self.kept.is_complete())
        {
            let indexed = self.kept.index(segment, &|offset, item, found| {
                step();
                self.kept.version().ok_or(StoreError::Stopped)?;
                self.keys.add((item.kind, item.flags, &item.body), offset, item.store_time, found)
            });
            match indexed {
                Err(StoreError::Stopped) => break,
                indexed => failure = failure.or(indexed.err()),
            }
            from = LogOffset(segment.0 + 1);
        }
        failure
    }

    fn write(&self, name: KeptName, contents: &Contents, step: &dyn Fn()) -> Result<(), StoreError> {
        if self.kept.file(name.segment).is_none() && name.segment >= self.log.physical_start() {
            return self.copy(name, contents, Items::Log(&self.log, &contents.unplaced), step);
        }
        self.kept
            .with_reader(name.segment, |file| self.copy(name, contents, Items::Kept(file), step))
            .map(drop)
    }

    fn copy(
        &self,
        name: KeptName,
        contents: &Contents,
        source: Items<'_>,
        step: &dyn Fn(),
    ) -> Result<(), StoreError> {
        let read = |offset: LogOffset| {
            step();
            if !self.kept.is_pending(name) || self.kept.version().is_none() {
                return Err(StoreError::Stopped);
            }
            match source {
                Items::Log(log, _) => log.read_item(offset),
                Items::Kept(file) => {
                    file.read(offset)?.ok_or_else(|| incomplete(name, format!("item {offset}")))
                }
            }
        };
        let mut offsets = match self.queued(&contents.runs) {
            Some(offsets) => offsets,
            None => entries_in(source, name, &contents.runs, step)?,
        };
        // A pointer does not pin a record in its own segment.
        let mut targets = BTreeSet::new();
        for offset in &offsets {
            targets.extend(target_of(&read(*offset)?).filter(|target| *target >= name.segment));
        }
        targets.retain(|_| !ThinBug::PointerTargetDropped.is_enabled());
        targets.extend(&contents.pinned);
        offsets.extend(&targets);
        offsets.sort_unstable();
        offsets.dedup();
        let check = |file: &KeptReader| {
            entries_in(Items::Kept(file), name, &contents.runs, step)?;
            targets.iter().try_for_each(|offset| {
                step();
                file.read(*offset)?.map(drop).ok_or_else(|| incomplete(name, format!("record {offset}")))
            })
        };
        self.kept.write(
            name,
            |file| offsets.iter().try_for_each(|offset| file.push(*offset, &read(*offset)?)),
            check,
        )
    }

    /// Returns the offsets of the runs' items from the ConsumeQueues, which saves reading the whole segment. Returns `None` if a
    /// queue has lost its run since.
    fn queued(&self, runs: &[QueueRun]) -> Option<Vec<LogOffset>> {
        let mut offsets = Vec::new();
        for run in runs {
            let mut progress = Progress::new(run);
            while progress.next < run.next {
                let units =
                    self.queues.read(run.id, progress.next, (run.next.0 - progress.next.0) as usize).ok();
                progress.add(&units.filter(|units| !units.is_empty())?, &mut offsets);
            }
            progress.has_completed(run).then_some(())?;
        }
        Some(offsets)
    }
}

/// The part of a run that has been found.
struct Progress {
    next: QueueOffset,
    digest: u32,
}

impl Progress {
    fn new(run: &QueueRun) -> Self {
        Self { next: run.first, digest: run.digest_before }
    }

    fn add(&mut self, units: &[Unit], offsets: &mut Vec<LogOffset>) {
        self.next.0 += units.len() as u64;
        self.digest = units.iter().fold(self.digest, running_digest);
        offsets.extend(units.iter().map(|unit| unit.offset));
    }

    fn has_completed(&self, run: &QueueRun) -> bool {
        (self.next, self.digest) == (run.next, run.digest)
    }
}

/// Reads all items of a segment, and returns the offsets of those in the runs. Fails unless they match the runs' digests.
fn entries_in(
    source: Items<'_>,
    name: KeptName,
    runs: &[QueueRun],
    step: &dyn Fn(),
) -> Result<Vec<LogOffset>, StoreError> {
    let (mut progress, mut offsets) = (Vec::from_iter(runs.iter().map(Progress::new)), Vec::new());
    units_in(source, runs, step, &mut |run, units| {
        progress[run].add(units, &mut offsets);
        Ok(())
    })?;
    match runs.iter().zip(&progress).find(|(run, progress)| !progress.has_completed(run)) {
        Some((run, _)) => {
            Err(incomplete(name, format!("entries {} to {} of queue {}", run.first, run.next, run.id)))
        }
        None => Ok(offsets),
    }
}

/// Returns the offset of the record that an item points to.
pub(crate) fn target_of(item: &ItemRead) -> Option<LogOffset> {
    let pointer = (item.kind == command::POINTER).then(|| MessagePointer::parse(&item.body).ok())??;
    Some(LogOffset(pointer.target_offset))
}

fn incomplete(name: KeptName, expected: String) -> StoreError {
    StoreError::corrupt(format!("the items for kept file {name}").as_ref(), 0, expected, "none or others")
}
