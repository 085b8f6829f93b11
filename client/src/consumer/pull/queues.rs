//! The queues that a pull consumer holds, and its progress in each.

use std::collections::BTreeMap;
use std::sync::Arc;

use mq_protocol::cluster::{QueueEpoch, QueuePosition};
use tokio::time::Instant;

use super::reader::Reader;
use super::{Pull, queue_of};
use crate::consumer::receive::Source;
use crate::error::ReceiveError;
use crate::message::{MessageQueue, MessageView};

/// Held during a coordinator's request and during a rewind, which an earlier automatic commit would otherwise undo.
pub(super) type SyncOrder = Arc<tokio::sync::Mutex<()>>;

#[derive(Debug, Default)]
pub(super) struct Queues {
    pub(super) held: BTreeMap<MessageQueue, Held>,
    /// The latest failure that no poll has returned.
    pub(super) error: Option<ReceiveError>,
    /// A queue that was taken away or reset while the application worked on its messages.
    pub(super) lost: Option<MessageQueue>,
    /// Where a broadcasting consumer stopped in the queues that have left the route, in case they return.
    pub(super) suspended: BTreeMap<MessageQueue, (Option<QueueEpoch>, u64)>,
    /// The index of the queue at which the next poll starts.
    turn: usize,
}

#[derive(Debug)]
pub(super) struct Held {
    pub(super) source: Source,
    id: u32,
    pub(super) epoch: Option<QueueEpoch>,
    /// The offset of the next message for the application.
    pub(super) position: u64,
    /// The position before the last poll, or at the last commit.
    pub(super) processed: u64,
    pub(super) committed: Option<u64>,
    /// Whether the application has sought back, and the committed offset has yet to follow.
    pub(super) rewinding: bool,
    /// The coordinator's [`SyncOrder`].
    pub(super) sync_order: SyncOrder,
    /// The lock ends no earlier than this. `None` if the queue needs no lock.
    pub(super) locked_until: Option<Instant>,
    /// Since when the queue is assigned to another member.
    pub(super) revoked: Option<Instant>,
    reader: Reader,
}

impl Held {
    pub(super) fn new(
        pull: &Arc<Pull>,
        source: &Source,
        sync_order: &SyncOrder,
        stored: &QueuePosition,
        offset: u64,
    ) -> Self {
        Self {
            source: source.clone(),
            id: stored.queue,
            epoch: stored.epoch,
            position: offset,
            processed: offset,
            committed: stored.committed.then_some(stored.offset),
            rewinding: false,
            sync_order: Arc::clone(sync_order),
            locked_until: None,
            revoked: None,
            reader: Reader::start(pull, source, stored.queue, offset),
        }
    }

    pub(super) fn move_to(&mut self, pull: &Arc<Pull>, offset: u64) {
        (self.position, self.processed) = (offset, offset);
        self.reader = Reader::start(pull, &self.source, self.id, offset);
    }

    pub(super) fn seek(&mut self, pull: &Arc<Pull>, offset: u64) {
        self.rewinding |= offset < self.position.max(self.committed.unwrap_or(0));
        self.move_to(pull, offset);
    }

    /// Returns whether the application may still be working on messages of this queue.
    pub(super) fn is_in_use(&self) -> bool {
        self.processed != self.position
    }

    pub(super) fn has_lapsed(&self, now: Instant) -> bool {
        self.locked_until.is_some_and(|until| now >= until)
    }

    /// Returns the commit of `offset`, unless it would change nothing.
    pub(super) fn commit(&self, offset: u64) -> Option<QueuePosition> {
        (Some(offset) > self.committed).then_some(QueuePosition {
            queue: self.id,
            offset,
            epoch: self.epoch,
            committed: false,
        })
    }
}

impl Queues {
    /// Iterates over the queues of one source.
    pub(super) fn of(&mut self, source: &Source) -> impl Iterator<Item = (u32, &mut Held)> {
        self.held
            .range_mut(queue_of(source, 0)..=queue_of(source, u32::MAX))
            .map(|(queue, held)| (queue.id, held))
    }

    pub(super) fn remove(&mut self, queue: MessageQueue) {
        if self.held.remove(&queue).is_some_and(|held| held.is_in_use()) {
            self.lost = Some(queue);
        }
    }

    /// Marks everything before as processed and takes at most `max` buffered messages. The queues take turns.
    pub(super) fn take(&mut self, max: usize) -> Result<Vec<MessageView>, ReceiveError> {
        self.held.values_mut().for_each(|held| held.processed = held.position);
        self.lost = None;
        self.error.take().map_or(Ok(()), Err)?;
        let (now, mut messages) = (Instant::now(), Vec::new());
        let mut queues: Vec<_> = self.held.values_mut().enumerate().collect();
        let first = self.turn.min(queues.len());
        queues.rotate_left(first);
        for (index, held) in
            queues.into_iter().filter(|(_, held)| held.revoked.is_none() && !held.has_lapsed(now))
        {
            let before = messages.len();
            held.reader.take(&mut messages, max, &mut held.position);
            if messages.len() == before {
                held.processed = held.position;
            } else {
                self.turn = index + 1;
            }
        }
        Ok(messages)
    }

    /// Returns the commits of all positions, and a queue whose position can no longer be committed.
    pub(super) fn uncommitted(&mut self) -> (Vec<(Source, QueuePosition)>, Option<MessageQueue>) {
        let mut commits = Vec::new();
        for held in self.held.values_mut() {
            match held.commit(held.position) {
                Some(commit) => commits.push((held.source.clone(), commit)),
                // Its rewind has failed, so the position is not committed.
                None if held.rewinding => {}
                None => held.processed = held.position,
            }
        }
        (commits, self.lost.take())
    }

    /// Records the result of an explicit commit.
    pub(super) fn record_commits(&mut self, source: &Source, commits: &[QueuePosition], rejected: &[u32]) {
        for commit in commits.iter().filter(|commit| !rejected.contains(&commit.queue)) {
            let held = self.held.get_mut(&queue_of(source, commit.queue));
            if let Some(held) = held.filter(|held| held.epoch == commit.epoch) {
                (held.committed, held.processed) = (held.committed.max(Some(commit.offset)), held.position);
            }
        }
    }
}
