//! A test state machine with a key-value store, one queue and checkpoints, like a real one.

use std::sync::Arc;

use bytes::Bytes;
use mq_store::commit_log::FrameKind;
use mq_store::item::items;
use mq_store::{
    Backend, CheckpointRecord, CommitLog, FRAME_HEADER_LEN, GroupFiles, LogOffset, QueueId, QueueOffset,
    QueueTable, StateStore, StoreError, Unit, WriteBatch,
};

use super::map_state::AppliedLog;
use crate::apply::{Apply, ApplyDeps, ApplyError, CommittedFrame, FrameResults, encode_membership};

const FAMILIES: &[&str] = &["items"];
const QUEUE: QueueId = QueueId { topic_id: 1, incarnation: 1, queue: 0 };
const ITEM_HEADER_LEN: u64 = 16;

/// Stores each item by frame index and item number, appends it to a queue, and checkpoints periodically.
#[derive(Debug)]
pub struct KeptState {
    store: Arc<StateStore>,
    queues: QueueTable,
    log: CommitLog,
    files: Arc<GroupFiles>,
    applied: AppliedLog,
    last: Option<(LogOffset, u32)>,
    interval: u64,
    frames_since_checkpoint: u64,
}

impl KeptState {
    /// Opens the newest checkpoint and checkpoints every `interval` frames. `applied` exposes the applied
    /// items to the test.
    ///
    /// # Errors
    /// The state, the queues and the log are inconsistent.
    pub fn open(deps: ApplyDeps, applied: &AppliedLog, interval: u64) -> Result<Self, ApplyError> {
        let ApplyDeps { log, files, dir, meta: _, fs, retention: _ } = deps;
        let store = StateStore::open(Arc::clone(&fs), &dir.join("state"), FAMILIES, Backend::Memory)?;
        store.check(&log, files.vote())?;
        let queues = QueueTable::open(fs, &dir.join("consumequeue"))?;
        let mut stored = Vec::new();
        store.state().scan(0, &[], None, &mut |key, value| {
            let key_parts = key.split_first_chunk::<8>().zip(key.last_chunk::<4>());
            if let Some(((index, _), number)) = key_parts {
                let key_parts = (u64::from_be_bytes(*index), u32::from_be_bytes(*number));
                stored.push((key_parts, Bytes::copy_from_slice(value)));
            }
            true
        })?;
        let next = QueueOffset(stored.len() as u64);
        let ends = (next.0 > 0).then_some((QUEUE, next)).into_iter().collect();
        queues.truncate_to_ranges(&ends, &store.queue_ranges())?;
        applied.install(store.applied()?, store.membership()?.map(Bytes::from));
        applied.extend_items(stored);
        let store = Arc::new(store);
        Ok(Self {
            store,
            queues,
            log,
            files,
            applied: applied.clone(),
            last: None,
            interval,
            frames_since_checkpoint: 0,
        })
    }

    fn apply_frame(
        &self,
        frame: &CommittedFrame,
        batch: &mut WriteBatch,
    ) -> Result<FrameResults, ApplyError> {
        let mut results = FrameResults::new();
        match frame.kind {
            FrameKind::Membership => batch.set_membership(&encode_membership(frame)),
            FrameKind::Blank => {}
            FrameKind::Items => {
                for (number, item) in (0_u32..).zip(items(&frame.body)) {
                    let item = item?;
                    let offset = LogOffset(frame.offset.0 + u64::from(item.position) + ITEM_HEADER_LEN);
                    let size = item.body.len() as u32;
                    let sequence = self.applied.count() as u64;
                    self.queues.append(QUEUE, QueueOffset(sequence), Unit { offset, size, tag_hash: 0 })?;
                    let index = frame.id.index.0;
                    batch.put(0, &[&index.to_be_bytes()[..], &number.to_be_bytes()].concat(), &item.body);
                    self.applied.extend_items([((index, number), item.body)]);
                    results.push(Bytes::copy_from_slice(&sequence.to_le_bytes()));
                }
            }
        }
        Ok(results)
    }

    fn checkpoint(&mut self) -> Result<(), StoreError> {
        let Some((log_end, chain)) = self.last else { return Ok(()) };
        self.frames_since_checkpoint = 0;
        self.store.checkpoint(&self.queues, CheckpointRecord { vote: self.files.vote(), log_end, chain })?;
        if let Some(checkpointed) = self.store.checkpointed() {
            self.log.checkpointed(checkpointed.index);
        }
        Ok(())
    }
}

impl Apply for KeptState {
    fn apply(
        &mut self,
        frames: &[CommittedFrame],
        results: &mut Vec<FrameResults>,
    ) -> Result<(), ApplyError> {
        for frame in frames {
            let mut batch = WriteBatch::new();
            results.push(self.apply_frame(frame, &mut batch)?);
            batch.set_applied(frame.id);
            self.store.state().write(&batch)?;
            self.queues.publish()?;
            self.applied.set_applied(frame.id);
            let len = (FRAME_HEADER_LEN + frame.body.len()).next_multiple_of(8) as u64;
            self.last = Some((LogOffset(frame.offset.0 + len), frame.head_crc));
            self.frames_since_checkpoint += 1;
            if self.frames_since_checkpoint >= self.interval {
                self.checkpoint()?;
            }
        }
        Ok(())
    }

    fn checkpoints(&self) -> Option<Arc<StateStore>> {
        Some(Arc::clone(&self.store))
    }

    fn idle(&mut self) -> Result<(), ApplyError> {
        Ok(self.checkpoint()?)
    }

    fn stop(&mut self) -> Result<(), ApplyError> {
        Ok(self.checkpoint()?)
    }
}
