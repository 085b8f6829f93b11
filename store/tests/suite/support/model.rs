//! Model of a log after a crash: all acknowledged operations, plus some prefix of the unacknowledged ones.

use std::sync::Arc;

use bytes::Bytes;
use mq_store::{
    AppendEntry, CommitLog, EntryId, FlushCallback, GroupFiles, LogIndex, StoreError, VoteRecord,
};
use parking_lot::Mutex;

use super::read_all;

#[derive(Clone, Debug)]
pub enum Op {
    Append(Vec<AppendEntry>),
    Truncate(Option<u64>),
    Vote(VoteRecord),
    Purge(EntryId),
}

/// Content of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Model {
    pub entries: Vec<(EntryId, Bytes)>,
    pub purged: Option<EntryId>,
    pub vote: Option<VoteRecord>,
}

impl Model {
    pub fn from_log(log: &CommitLog, files: &GroupFiles) -> Result<Self, StoreError> {
        let entries = read_all(log)?.into_iter().map(|e| (e.entry.id(), e.entry.body)).collect();
        Ok(Self { entries, purged: log.purged(), vote: files.vote() })
    }

    pub fn last(&self) -> Option<EntryId> {
        self.entries.last().map(|(id, _)| *id).or(self.purged)
    }

    pub fn apply(&mut self, op: &Op) {
        match op {
            Op::Append(entries) => self.entries.extend(entries.iter().map(model_entry)),
            Op::Truncate(last) => self.entries.retain(|(id, _)| last.is_some_and(|l| id.index.0 <= l)),
            Op::Vote(vote) => self.vote = Some(*vote),
            Op::Purge(upto) => {
                if self.purged.is_none_or(|p| p.index < upto.index) {
                    self.purged = Some(*upto);
                }
                self.entries.retain(|(id, _)| id.index > upto.index);
            }
        }
    }

    /// Returns every state that a crash may leave while `pending` is unacknowledged.
    pub fn outcomes(&self, pending: &[Op]) -> Vec<Self> {
        let mut state = self.clone();
        let mut all = vec![state.clone()];
        for op in pending {
            if let Op::Append(entries) = op {
                for entry in entries {
                    state.entries.push(model_entry(entry));
                    all.push(state.clone());
                }
            } else {
                state.apply(op);
                all.push(state.clone());
            }
        }
        all
    }

    /// Summarizes the model for failure messages.
    pub fn summary(&self) -> String {
        let ids: Vec<String> = self
            .entries
            .iter()
            .map(|(id, body)| format!("{id}:{:04x}", crc32c::crc32c(body) & 0xFFFF))
            .collect();
        format!("[{}] purged {:?} vote {:?}", ids.join(" "), self.purged, self.vote)
    }
}

fn model_entry(entry: &AppendEntry) -> (EntryId, Bytes) {
    (entry.entry.id(), entry.entry.body.clone())
}

/// The operations submitted to a log, and their results.
#[derive(Default)]
pub struct Submitted {
    pub ops: Vec<Op>,
    notified: Arc<Mutex<Vec<(usize, bool)>>>,
}

impl Submitted {
    /// Submits an operation without waiting.
    pub fn submit(&mut self, log: &CommitLog, op: Op) {
        let number = self.ops.len();
        let notified = Arc::clone(&self.notified);
        let done: FlushCallback = Box::new(move |result| notified.lock().push((number, result.is_ok())));
        self.ops.push(op.clone());
        match op {
            Op::Append(entries) => {
                if log.append(entries, done).is_err() {
                    self.notified.lock().push((number, false));
                }
            }
            Op::Truncate(last) => log.truncate_after(last.map(LogIndex), done),
            Op::Vote(vote) => log.save_vote(vote, done),
            Op::Purge(upto) => log.purge(upto, done),
        }
    }

    /// Returns whether any operation has failed.
    pub fn failed(&self) -> bool {
        self.notified.lock().iter().any(|(_, ok)| !ok)
    }

    /// Returns the number of completed operations.
    pub fn notified(&self) -> usize {
        self.notified.lock().len()
    }

    /// Returns whether the last operation has completed.
    pub fn settled(&self) -> bool {
        self.notified.lock().len() == self.ops.len()
    }

    /// Splits the operations, which must all be complete, into the acknowledged prefix and the rest.
    pub fn outcome(self) -> Result<(Vec<Op>, Vec<Op>), String> {
        let notified = self.notified.lock().clone();
        if notified.len() != self.ops.len() {
            return Err(format!("{} operations submitted, {} completed", self.ops.len(), notified.len()));
        }
        // Operations submitted after a failure are rejected at once, possibly before pending ones fail.
        let acknowledged = notified.iter().take_while(|(_, ok)| *ok).count();
        if notified[..acknowledged].iter().enumerate().any(|(at, (number, _))| at != *number) {
            return Err(format!("completed out of order: {notified:?}"));
        }
        if notified[acknowledged..].iter().any(|(_, ok)| *ok) {
            return Err(format!("something succeeded after a failure: {notified:?}"));
        }
        let mut ops = self.ops;
        let pending = ops.split_off(acknowledged);
        Ok((ops, pending))
    }
}
