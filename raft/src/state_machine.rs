//! Adapts openraft's state machine interface to [`Apply`], with one apply thread per group.
//!
//! openraft may deliver entries that a quorum has stored but the local disk has not. Applying them could
//! leave state that points past the end of the log after a crash, so the thread first waits for the local
//! flushed watermark.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures::{Stream, StreamExt};
use mq_store::commit_log::{FlushedWatermark, FrameKind};
use mq_store::{LogOffset, StateStore};
use openraft::OptionalSend;
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf};
use tokio::sync::oneshot;

use crate::apply::{Apply, ApplyError, CommittedFrame, RequiredLevel};
use crate::fatal::FatalCell;
use crate::log::storage::{LogStorage, missing_entry};
use crate::membership::feature_level::AppliedLevel;
use crate::snapshot::pin::{self, Builder, Pinned};
use crate::types::{
    EncodedMembers, Entry, FrameResponse, Location, LogId, Payload, Proposal, StoredMembers, TypeConfig,
    entry_id, log_id,
};

/// Entries per call of [`Apply::apply`].
const BATCH_ENTRIES: usize = 64;
/// Bytes per call of [`Apply::apply`], at least one entry.
const BATCH_BYTES: usize = 4 << 20;
/// Batches between openraft's task and the thread.
const QUEUED_BATCHES: usize = 2;
const IDLE: Duration = Duration::from_secs(1);

type Responders = Vec<Option<ApplyResponder<TypeConfig>>>;

enum Job {
    State(oneshot::Sender<Result<(Option<LogId>, StoredMembers), ApplyError>>),
    Apply {
        frames: Vec<CommittedFrame>,
        responders: Responders,
        done: oneshot::Sender<Result<(), ApplyError>>,
    },
    Stop {
        checkpoint: bool,
        done: oneshot::Sender<Result<(), ApplyError>>,
    },
}

/// openraft's side of the thread.
pub(crate) struct StateMachine {
    jobs: SyncSender<Job>,
    checkpoints: Option<Arc<StateStore>>,
    log: LogStorage,
}

/// The owner's handle, which stops the thread.
pub(crate) struct ApplyThread {
    jobs: SyncSender<Job>,
    thread: Option<JoinHandle<()>>,
    pub required_level: RequiredLevel,
}

impl ApplyThread {
    pub(crate) fn start(
        group: &str,
        apply: Box<dyn Apply>,
        level: AppliedLevel,
        log: LogStorage,
        watermark: Arc<dyn FlushedWatermark>,
        fatal: FatalCell,
    ) -> Result<(Self, StateMachine), io::Error> {
        let (jobs, queue) = sync_channel(QUEUED_BATCHES);
        let checkpoints = apply.checkpoints();
        let required_level = apply.required_level();
        let worker = Worker { apply, level, watermark, fatal, failed: None };
        let thread =
            std::thread::Builder::new().name(format!("apply-{group}")).spawn(move || worker.run(&queue))?;
        Ok((
            Self { jobs: jobs.clone(), thread: Some(thread), required_level },
            StateMachine { jobs, checkpoints, log },
        ))
    }

    /// Stops the thread. With `checkpoint`, it calls [`Apply::stop`] first.
    pub(crate) async fn stop(&mut self, checkpoint: bool) -> Result<(), ApplyError> {
        let Some(thread) = self.thread.take() else { return Ok(()) };
        let jobs = self.jobs.clone();
        let ended = tokio::task::spawn_blocking(move || {
            let (done, outcome) = oneshot::channel();
            let sent = jobs.send(Job::Stop { checkpoint, done });
            let outcome = if sent.is_ok() { outcome.blocking_recv().unwrap_or(Ok(())) } else { Ok(()) };
            // A panic has already been reported as a failed job.
            drop(thread.join());
            outcome
        });
        ended.await.unwrap_or_else(|e| Err(ApplyError::Other(format!("apply thread: {e}"))))
    }
}

struct Worker {
    level: AppliedLevel,
    apply: Box<dyn Apply>,
    watermark: Arc<dyn FlushedWatermark>,
    fatal: FatalCell,
    failed: Option<ApplyError>,
}

impl Worker {
    fn run(mut self, queue: &Receiver<Job>) {
        let mut next_idle = Instant::now() + IDLE;
        loop {
            let job = match queue.recv_timeout(next_idle.saturating_duration_since(Instant::now())) {
                Ok(job) => Some(job),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            match job {
                Some(Job::State(response)) => drop(response.send(self.state())),
                Some(Job::Apply { mut frames, responders, done }) => {
                    drop(done.send(self.apply(&mut frames, responders)));
                }
                Some(Job::Stop { checkpoint, done }) => {
                    let clean = checkpoint && self.failed.is_none();
                    drop(done.send(if clean { self.apply.stop() } else { Ok(()) }));
                    return;
                }
                None => {}
            }
            if Instant::now() >= next_idle {
                next_idle = Instant::now() + IDLE;
                if self.failed.is_none() {
                    let idle = self.apply.idle();
                    self.record_failure(idle).ok();
                }
            }
        }
    }

    /// Makes a failure permanent: the group stops, and later jobs get the same error.
    fn record_failure<T>(&mut self, result: Result<T, ApplyError>) -> Result<T, ApplyError> {
        if let Err(error) = &result {
            self.fatal.raise_apply(error);
            self.failed = Some(error.clone());
        }
        result
    }

    fn state(&self) -> Result<(Option<LogId>, StoredMembers), ApplyError> {
        let applied = self.apply.applied()?.map(log_id);
        let Some(stored) = self.apply.membership()? else { return Ok((applied, StoredMembers::default())) };
        Ok((applied, pin::stored_members(&stored).map_err(ApplyError::Other)?))
    }

    fn apply(&mut self, frames: &mut [CommittedFrame], responders: Responders) -> Result<(), ApplyError> {
        if let Some(failed) = &self.failed {
            return Err(failed.clone());
        }
        let Some(last) = frames.last() else { return Ok(()) };
        // A stopped writer is a shutdown or has been reported already; it is not an apply failure.
        self.watermark.wait(last.id.index).map_err(ApplyError::Store)?;
        let mut results = Vec::with_capacity(frames.len());
        let applied = self.level.assign(frames).and_then(|()| self.apply.apply(frames, &mut results));
        self.record_failure(applied)?;
        if results.len() != frames.len() {
            let text = format!("{} results for {} frames", results.len(), frames.len());
            return self.record_failure(Err(ApplyError::Other(text)));
        }
        for ((frame, items), responder) in frames.iter().zip(results).zip(responders) {
            if let Some(responder) = responder {
                responder.send(FrameResponse {
                    store_time: frame.store_time,
                    lease_time: frame.lease_time,
                    items,
                });
            }
        }
        Ok(())
    }
}

impl StateMachine {
    pub(crate) fn checkpoints(&self) -> Option<Arc<StateStore>> {
        self.checkpoints.clone()
    }

    async fn send(&self, mut job: Job) -> Result<(), io::Error> {
        // The queue is rarely full, because the caller waits for each batch.
        loop {
            match self.jobs.try_send(job) {
                Ok(()) => return Ok(()),
                Err(std::sync::mpsc::TrySendError::Full(returned)) => {
                    job = returned;
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                Err(std::sync::mpsc::TrySendError::Disconnected(_)) => return Err(stopped()),
            }
        }
    }

    async fn apply_batch(
        &self,
        frames: Vec<CommittedFrame>,
        responders: Responders,
    ) -> Result<(), io::Error> {
        let (done, outcome) = oneshot::channel();
        self.send(Job::Apply { frames, responders, done }).await?;
        outcome.await.map_err(|_| stopped())?.map_err(io::Error::other)
    }
}

fn stopped() -> io::Error {
    io::Error::other("the apply thread stopped")
}

fn committed_frame(entry: Entry) -> CommittedFrame {
    let id = entry_id(&entry.log_id);
    // openraft's storage suite applies entries that were never in a log.
    let (offset, head_crc) = match entry.location {
        Location::Local { offset, head_crc } => (offset, head_crc),
        Location::Peer { head_crc } => (LogOffset(0), head_crc),
        Location::New => (LogOffset(0), 0),
        Location::Unread { .. } => unreachable!("entry {id} is applied without its payload"),
    };
    let blank = CommittedFrame {
        kind: FrameKind::Blank,
        id,
        offset,
        store_time: 0,
        lease_time: 0,
        count: 0,
        body: bytes::Bytes::new(),
        head_crc,
        feature_level: 0, // assigned on the apply thread
    };
    match entry.payload {
        Payload::Blank => blank,
        Payload::Items(Proposal { kind, flags: _, count, store_time, lease_time, body, body_crc: _ }) => {
            CommittedFrame { kind, store_time, lease_time, count, body, ..blank }
        }
        Payload::Membership(EncodedMembers { bytes, .. }) => {
            CommittedFrame { kind: FrameKind::Membership, body: bytes, ..blank }
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Pinned;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembers), io::Error> {
        let (response, state) = oneshot::channel();
        self.send(Job::State(response)).await?;
        state.await.map_err(|_| stopped())?.map_err(io::Error::other)
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let (mut frames, mut responders, mut bytes) = (Vec::new(), Vec::new(), 0);
        let mut read = Vec::new().into_iter();
        while let Some(next) = entries.next().await {
            let (mut entry, responder) = next?;
            if let Location::Unread { end } = entry.location {
                let id = entry.log_id;
                if read.as_slice().is_empty() {
                    read = self.log.read_repaired(id.index, end).await?.into_iter();
                }
                entry =
                    read.next().filter(|read| read.log_id == id).ok_or_else(|| missing_entry(id.index))?;
            }
            let frame = committed_frame(entry);
            bytes += frame.body.len();
            frames.push(frame);
            responders.push(responder);
            if frames.len() >= BATCH_ENTRIES || bytes >= BATCH_BYTES {
                self.apply_batch(std::mem::take(&mut frames), std::mem::take(&mut responders)).await?;
                bytes = 0;
            }
        }
        if frames.is_empty() {
            return Ok(());
        }
        self.apply_batch(frames, responders).await
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<Builder> {
        self.checkpoints.clone().map(|checkpoints| Builder { checkpoints: Some(checkpoints) })
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder { checkpoints: self.checkpoints.clone() }
    }

    /// Always fails: snapshots are installed while Raft is stopped (see `snapshot::receive`).
    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        _snapshot: Pinned,
    ) -> Result<(), io::Error> {
        let text =
            format!("snapshot at {:?} can only be installed by restarting the group", meta.last_log_id);
        Err(io::Error::new(io::ErrorKind::Unsupported, text))
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf<TypeConfig, Pinned>>, io::Error> {
        self.checkpoints.as_deref().map_or(Ok(None), pin::newest)
    }
}
