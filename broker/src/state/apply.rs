//! The only writer of a broker group's state: runs the state machine over committed frames, writes the
//! changes and takes checkpoints.
//!
//! Invariant: `dispatched <= applied <= committed`. Changes are written in one batch with the applied entry
//! id. A crash at any step loses only data that replay restores, because a restart begins at a checkpoint
//! whose queues were synced before it became valid.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;

use mq_protocol::cluster::{DigestMarkCommand, TrimAllCommand};
use mq_raft::{
    Apply, ApplyDeps, ApplyError, CommittedFrame, FrameResults, RetentionFloor, encode_membership,
};
use mq_store::seeded::ThinBug;
use mq_store::{
    Backend, CheckpointPolicy, CheckpointRecord, DigestSource, EntryId, FRAME_HEADER_LEN, FrameKind,
    GroupFiles, LogOffset, QueueConfig, QueueId, QueueTable, StateStore, StoreError, WriteBatch,
};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::dispatch::{self, Dispatch, Rebuild};
use super::kept_writer::KeptWriter;
use super::keys::FAMILIES;
use super::machine::{Effects, Machine, Skipped, Thin, Windows};
use super::pointers::{OUTCOME_FAMILIES, TIMER_FAMILIES};
use super::queue_ranges::{self, StateQueues};
use super::records::RecordReader;
use super::retention::LogFloor;
use super::schedule::{Schedule, ScheduleView};
use super::transactions::{EXPIRED_FAMILIES, HALF_FAMILIES};
use super::trims::QueueTrim;
use super::types::{FrameHead, MachineError};
use super::view::{Shared, StateView};

/// Applies a broker group's log to its state.
pub struct BrokerApply {
    machine: Machine,
    store: Arc<StateStore>,
    files: Arc<GroupFiles>,
    shared: Arc<Shared>,
    dispatch: Dispatch,
    kept_writer: KeptWriter,
    _rebuild: Rebuild,
    batch: WriteBatch,
    /// End and chain value of the newest frame applied by this process.
    last: Option<(LogOffset, u32)>,
    checkpoints: Checkpoints,
    /// Tells Raft how far the log may be purged.
    retention: RetentionFloor,
}

#[derive(Debug)]
struct Checkpoints {
    policy: CheckpointPolicy,
    running: Option<JoinHandle<Result<(), StoreError>>>,
}

impl Drop for Checkpoints {
    /// Joins the thread so that it cannot rename files after the directory is reopened.
    fn drop(&mut self) {
        if let Some(running) = self.running.take() {
            drop(running.join());
        }
    }
}

impl Drop for BrokerApply {
    /// Stops the index thread so that it cannot write after the directory is reopened.
    fn drop(&mut self) {
        self.shared.index.close();
    }
}

impl std::fmt::Debug for BrokerApply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BrokerApply").field("last", &self.last).finish_non_exhaustive()
    }
}

/// Opens the state at its newest checkpoint and truncates the queues to it. Later log entries are replayed.
///
/// # Errors
/// Fails if the state, the queues or the log are corrupt or older than the checkpoint.
pub fn open(
    deps: ApplyDeps,
    storage: (Backend, QueueConfig),
) -> Result<(BrokerApply, StateView), ApplyError> {
    let (apply, shared) = open_parts(deps, storage, None)?;
    Ok((apply, StateView::new(shared)))
}

/// Like [`open`], for a group restarted in place: switches `view` and its clones to the new state.
///
/// # Errors
/// Fails like [`open`], leaving `view` unchanged.
pub fn reopen(
    deps: ApplyDeps,
    storage: (Backend, QueueConfig),
    view: &StateView,
) -> Result<BrokerApply, ApplyError> {
    let (apply, shared) = open_parts(deps, storage, Some(&view.shared()))?;
    view.swap(shared);
    Ok(apply)
}

fn open_parts(
    deps: ApplyDeps,
    (backend, queue_config): (Backend, QueueConfig),
    previous: Option<&Shared>,
) -> Result<(BrokerApply, Arc<Shared>), ApplyError> {
    let store = StateStore::open(Arc::clone(&deps.fs), &deps.dir.join("state"), FAMILIES, backend)?;
    store.check(&deps.log, deps.files.vote())?;
    let machine = Machine::load(&store.state(), Windows::new(deps.meta.segment_size)).map_err(apply_error)?;
    let (state, applied) = (store.state(), store.applied()?.unwrap_or_default());
    machine.catalog.write().opened_at(applied.index.0);
    let Readers { queues, records, index, rebuild, kept_writer } =
        open_readers(&deps, &store, &machine, queue_config)?;
    let ApplyDeps { log, files, meta, retention, .. } = deps;
    let (arrivals, topics_changed) = match previous {
        Some(previous) => (Arc::clone(&previous.arrivals), Arc::clone(&previous.topics_changed)),
        None => (Arc::default(), Arc::new(watch::Sender::new(applied.index.0))),
    };
    let schedule = |families, schedule: &Schedule, previous: Option<&Arc<ScheduleView>>| {
        let notifier = previous.map_or_else(Arc::default, |previous| Arc::clone(&previous.notifier));
        let view = ScheduleView::new(&state, families, notifier);
        view.set_len(schedule.len());
        Arc::new(view)
    };
    let timers = schedule(TIMER_FAMILIES, &machine.timers, previous.map(|previous| &previous.timers));
    #[cfg(feature = "seeded-bugs")]
    timers.forget_up_to(log.last().map_or(0, |last| last.index.0));
    let shared = Arc::new(Shared {
        log,
        records,
        timers,
        halves: schedule(HALF_FAMILIES, &machine.halves, previous.map(|previous| &previous.halves)),
        expired: schedule(EXPIRED_FAMILIES, &machine.expired, None),
        outcomes: ScheduleView::new(&state, OUTCOME_FAMILIES, Arc::default()),
        queues: queues.clone(),
        rebuild: Arc::clone(&rebuild.health),
        index,
        catalog: Arc::clone(&machine.catalog),
        deliveries: Arc::clone(&machine.deliveries),
        members: Arc::clone(&machine.members),
        redriven: Arc::clone(&machine.redriven),
        handovers: Arc::clone(&machine.handovers),
        request_modes: Arc::clone(&machine.request_modes),
        retained: Arc::clone(&machine.retained),
        arrivals: Arc::clone(&arrivals),
        digests: Arc::default(),
        applied: Mutex::new(applied),
        term_start: Mutex::default(),
        topics_changed,
        oldest_message: Mutex::default(),
        topics_removed: AtomicU64::new(0),
    });
    let apply = BrokerApply {
        machine,
        store: Arc::new(store),
        files,
        shared: Arc::clone(&shared),
        dispatch: Dispatch::new(queues, arrivals),
        kept_writer,
        _rebuild: rebuild,
        batch: WriteBatch::new(),
        last: None,
        checkpoints: Checkpoints { policy: CheckpointPolicy::staggered(&meta.store_id), running: None },
        retention,
    };
    Ok((apply, shared))
}

/// What reads messages, and the threads that write its files.
struct Readers {
    queues: QueueTable,
    records: RecordReader,
    index: mq_store::Index,
    rebuild: Rebuild,
    kept_writer: KeptWriter,
}

fn open_readers(
    ApplyDeps { log, dir, meta, fs, retention, .. }: &ApplyDeps,
    store: &StateStore,
    machine: &Machine,
    queue_config: QueueConfig,
) -> Result<Readers, StoreError> {
    let (state, segment_size) = (store.state(), meta.segment_size);
    let (floor, is_thinned) = {
        let retained = machine.retained.read();
        (retained.floor(), retained.is_thinned())
    };
    let kept = store.open_kept_files(dir, segment_size)?;
    kept.purge(floor.offset);
    let queues = QueueTable::open_with(Arc::clone(fs), &dir.join("consumequeue"), queue_config)?;
    let source =
        StateQueues { state: Arc::downgrade(&state), log: log.clone(), kept: kept.clone(), segment_size };
    let missing = queues.truncate_and_verify(&machine.tails(), &store.queue_ranges(), Arc::new(source))?;
    let rebuild = Rebuild::start(&queues, missing)?;
    let (epochs, corrections) = (machine.groups.epochs.clone(), machine.corrections.clone());
    let records = RecordReader::new((log.clone(), kept), &state, epochs, corrections);
    let kept_writer =
        KeptWriter::start((log.clone(), queues.clone()), records.clone(), Arc::clone(&rebuild.health))?;
    let applied_end = store.newest_record().map_or(LogOffset(0), |record| record.log_end);
    let index =
        dispatch::index(Arc::clone(fs), dir, log.clone(), records.clone(), (segment_size, applied_end))?;
    index.drop_below(floor.offset);
    // Raft takes the floor of a thinned log from the checkpoints.
    if floor != LogFloor::default() && !is_thinned {
        retention.raise(floor.index, floor.offset);
    }
    Ok(Readers { queues, records, index, rebuild, kept_writer })
}

fn apply_error(error: MachineError) -> ApplyError {
    match error {
        MachineError::Store(error) => ApplyError::Store(error),
        MachineError::BadCommand { detail, .. } => ApplyError::Other(detail),
        MachineError::State(error) => ApplyError::Other(error.to_string()),
    }
}

impl BrokerApply {
    fn apply_frame(
        &mut self,
        frame: &CommittedFrame,
        effects: &mut Effects,
    ) -> Result<FrameResults, ApplyError> {
        let len = (FRAME_HEADER_LEN + frame.body.len()).next_multiple_of(8) as u64;
        self.last = Some((LogOffset(frame.offset.0 + len), frame.head_crc));
        self.checkpoints.policy.applied(len);
        let head = FrameHead {
            index: frame.id.index.0,
            offset: frame.offset,
            store_time: frame.store_time,
            lease_time: frame.lease_time,
            feature_level: frame.feature_level,
        };
        self.machine.begin_frame(head, &mut self.batch);
        match frame.kind {
            FrameKind::Items => {
                self.machine.apply_frame(head, &frame.body, &mut self.batch, effects).map_err(apply_error)
            }
            FrameKind::Membership => {
                self.batch.set_membership(&encode_membership(frame));
                // A raised feature level can unblock ordered queues.
                effects.wake.extend(self.machine.topics().iter().map(|topic| topic.id));
                Ok(Vec::new())
            }
            FrameKind::Blank => {
                *self.shared.term_start.lock() = self.machine.topics().all_next();
                #[cfg(feature = "seeded-bugs")]
                self.machine.begin_term(&mut self.batch);
                Ok(Vec::new())
            }
        }
    }

    /// Writes all changes up to entry `id` and makes them visible.
    fn commit(&mut self, id: EntryId, effects: &mut Effects) -> Result<(), ApplyError> {
        let Effects {
            units,
            removed,
            wake,
            topics_changed,
            changed_queues,
            marks,
            timer,
            check,
            floor,
            trims,
            trim_all,
            thin,
        } = std::mem::take(effects);
        self.machine.forget_queues(&*self.store.state(), &removed, &mut self.batch)?;
        self.machine.flush(&mut self.batch);
        self.dispatch.append(&units)?;
        self.write(id)?;
        self.dispatch.publish(&removed)?;
        let shared = &self.shared;
        if let Some(earliest) = timer {
            shared.timers.added(earliest);
        }
        if let Some(earliest) = check {
            shared.halves.added(earliest);
        }
        for (view, schedule) in [
            (&shared.timers, &self.machine.timers),
            (&shared.halves, &self.machine.halves),
            (&shared.expired, &self.machine.expired),
        ] {
            view.set_len(schedule.len());
        }
        if !trims.is_empty() {
            let first_at = |queue, below| self.shared.queues.first_at(queue, below);
            let accepted = self.machine.accept_trims(&trims, first_at, &mut self.batch)?;
            self.trim(accepted, id)?;
        }
        floor.map_or(Ok(()), |floor| self.purge(floor, id))?;
        trim_all.iter().try_for_each(|command| self.trim_all(command, id))?;
        thin.map_or(Ok(()), |thin| self.thin(&thin, id))?;
        if let Some((end, _)) = self.last {
            self.shared.index.follow(end);
        }
        // Trims may have emptied closed queues.
        let routes_changed = self.machine.update_routes(id.index.0);
        *self.shared.applied.lock() = id;
        if topics_changed || routes_changed {
            self.shared.catalog.write().end_frame(id.index.0);
            let removed = self.shared.catalog.read().topics_removed();
            self.shared.topics_removed.store(removed, Ordering::Release);
            self.shared.topics_changed.send_replace(id.index.0);
        }
        marks.into_iter().for_each(|mark| self.digest(mark, id));
        self.dispatch.wake(&wake);
        self.shared.arrivals.wake_queues(changed_queues);
        Ok(())
    }

    fn digest(&self, DigestMarkCommand { mark, log_from, log_to }: DigestMarkCommand, id: EntryId) {
        let ends = self.machine.topics().all_next();
        let range = |(queue, next)| (queue, (self.shared.queues.range(queue).0, next));
        let source = DigestSource {
            index: id.index,
            state: self.store.state(),
            families: FAMILIES,
            log: self.shared.log.clone(),
            log_range: LogOffset(log_from)..log_to.map_or(LogOffset::ALL.end, LogOffset),
            queues: Some((self.shared.queues.clone(), ends.into_iter().map(range).collect())),
        };
        self.shared.digests.take_with_kept(&[mark], source, Some(&self.shared.records.kept));
    }

    /// Drops all queue entries and pins below a new retention floor.
    fn purge(&mut self, floor: LogFloor, id: EntryId) -> Result<(), ApplyError> {
        queue_ranges::drop_unplaced(&*self.store.state(), floor.offset, &mut self.batch)?;
        self.machine.drop_below(floor.offset, &mut self.batch).map_err(apply_error)?;
        let queues = &self.shared.queues;
        let trim = |queue| Ok((queue, QueueTrim::below(floor.offset, queues.first_at(queue, floor.offset)?)));
        self.trim(queues.queues().into_iter().map(trim).collect::<Result<_, StoreError>>()?, id)?;
        self.shared.records.kept.purge(floor.offset);
        self.shared.index.drop_below(floor.offset);
        self.retention.raise(floor.index, floor.offset);
        tracing::info!(offset = %floor.offset, index = %floor.index, "retention floor raised");
        Ok(())
    }

    fn trim_all(&mut self, command: &TrimAllCommand, id: EntryId) -> Result<(), ApplyError> {
        let bounds = {
            let retained = self.machine.retained.read();
            (retained.due_time(), retained.sealed_end())
        };
        let trims = self.shared.trims(&*self.store.state(), command, bounds)?.queues;
        for (queue, trim) in &trims {
            self.machine.retained.write().released.trim(*queue, trim.segments.end, &mut self.batch);
        }
        self.trim(trims, id)
    }

    /// Advances queues to a physical offset and a minimum each, with their cursors and deliveries. A crash before this further
    /// batch is safe: a restart begins at a checkpoint, and none is taken between the batches of one frame.
    fn trim(&mut self, trims: BTreeMap<QueueId, QueueTrim>, id: EntryId) -> Result<(), ApplyError> {
        let (state, mut minimums, mut effects) = (self.store.state(), BTreeMap::new(), Effects::default());
        for (queue, QueueTrim { segments, min }) in trims {
            self.shared.queues.raise_minimum(queue, min);
            self.machine
                .topics
                .uncount(queue, queue_ranges::drop_runs(&*state, queue, segments, &mut self.batch)?);
            minimums.insert(queue, min);
        }
        let skipped = self.machine.raise_minimums(&minimums, &mut self.batch, &mut effects);
        self.write(id)?;
        self.report(&skipped);
        self.dispatch.wake(&effects.wake);
        Ok(())
    }

    /// Captures what survives of the thinned segments, and hands it to the writer of kept files.
    fn thin(&mut self, thin: &Thin, id: EntryId) -> Result<(), ApplyError> {
        let state = self.store.state();
        let contents =
            self.machine.capture(thin, (&self.shared, &*state), &mut self.batch).map_err(apply_error)?;
        self.write(id)?;
        let floor = self.machine.retained.read().floor();
        self.kept_writer.thin((floor.offset, floor.index), id.index, contents);
        if ThinBug::SourceDeletedEarly.is_enabled() {
            self.retention.raise(floor.index, floor.offset);
        }
        Ok(())
    }

    fn write(&mut self, id: EntryId) -> Result<(), StoreError> {
        self.batch.set_applied(id);
        self.store.state().write(&self.batch)?;
        self.batch.clear();
        Ok(())
    }

    /// Logs a warning for each group and topic that lost messages.
    fn report(&self, skipped: &[Skipped]) {
        let catalog = self.machine.catalog.read();
        for Skipped { group, topic_id, count } in skipped {
            let group = catalog.group_by_id(group.id).map_or_else(String::new, |group| group.name.clone());
            let topic = catalog.topic_by_id(*topic_id).map_or_else(String::new, |topic| topic.name.clone());
            tracing::warn!(
                group,
                topic,
                count,
                "messages were removed by retention before the group had them"
            );
        }
    }

    fn checkpoint_when_due(&mut self) -> Result<(), ApplyError> {
        let Checkpoints { policy, running } = &self.checkpoints;
        if running.as_ref().is_none_or(JoinHandle::is_finished)
            && policy.due_in(&self.files)
            && self.shared.records.kept.is_complete()
        {
            // The kept files below the floor are written, and have indexes of their own.
            self.shared.index.drop_below(self.machine.retained.read().floor().offset);
            self.join_checkpoint()?;
            self.begin_checkpoint()?;
        }
        Ok(())
    }

    fn join_checkpoint(&mut self) -> Result<(), ApplyError> {
        match self.checkpoints.running.take().map(JoinHandle::join) {
            None => Ok(()),
            Some(Ok(done)) => Ok(done?),
            Some(Err(_)) => Err(ApplyError::Other("the checkpoint thread panicked".to_owned())),
        }
    }

    /// Captures the state between two applies. A background thread does all disk I/O.
    fn begin_checkpoint(&mut self) -> Result<(), ApplyError> {
        let Some((log_end, chain)) = self.last else { return Ok(()) };
        let record = CheckpointRecord { vote: self.files.vote(), log_end, chain };
        self.checkpoints.policy.begun();
        if let Some(captured) = self.store.capture_checkpoint(&self.shared.queues, record)? {
            let (store, queues) = (Arc::clone(&self.store), self.shared.queues.clone());
            let log = self.shared.log.clone();
            let finish = move || {
                captured.write(&store)?.finish(&store, &queues)?;
                if let Some(checkpointed) = store.checkpointed() {
                    log.checkpointed(checkpointed.index);
                }
                Ok(())
            };
            let thread = std::thread::Builder::new().name("checkpoint".to_owned()).spawn(finish);
            let thread =
                thread.map_err(|error| StoreError::io("start thread for", "checkpoint".as_ref(), error))?;
            self.checkpoints.running = Some(thread);
        }
        Ok(())
    }
}

impl Apply for BrokerApply {
    fn apply(
        &mut self,
        frames: &[CommittedFrame],
        results: &mut Vec<FrameResults>,
    ) -> Result<(), ApplyError> {
        let mut effects = Effects::default();
        for frame in frames {
            results.push(self.apply_frame(frame, &mut effects)?);
            if effects.are_urgent() {
                self.commit(frame.id, &mut effects)?;
            }
        }
        if let Some(last) = frames.last() {
            self.commit(last.id, &mut effects)?;
        }
        self.checkpoint_when_due()
    }

    fn required_level(&self) -> mq_raft::RequiredLevel {
        mq_protocol::command::required_level
    }

    fn recovery_marker(&self) -> Option<fn(mq_store::LogIndex, u64) -> Vec<mq_store::EncodedItem>> {
        Some(super::epochs::marker)
    }

    fn checkpoints(&self) -> Option<Arc<StateStore>> {
        Some(Arc::clone(&self.store))
    }

    fn idle(&mut self) -> Result<(), ApplyError> {
        if self.checkpoints.running.as_ref().is_some_and(JoinHandle::is_finished) {
            self.join_checkpoint()?;
        }
        self.checkpoint_when_due()
    }

    fn stop(&mut self) -> Result<(), ApplyError> {
        self.join_checkpoint()?;
        self.begin_checkpoint()?;
        self.join_checkpoint()
    }
}
