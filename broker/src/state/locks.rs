//! Queue locks, which let one client of a consumer group consume a queue in order.
//!
//! Invariant: a lock passes to another client only after its holder released it or its lease expired.

use std::collections::{BTreeMap, BTreeSet};

use mq_protocol::cluster::{QueueLockCommand, item_result::Code};
use mq_store::{State, StoreError, WriteBatch};

use super::keys::{KeyReader, LOCK_PREFIX, META, ProgressKey};
use super::types::{MachineError, load_prefix};

/// Maximum number of locks in a broker group.
pub(super) const MAX_LOCKS: usize = 131_072;

#[derive(Debug)]
struct Lock {
    client_id: String,
    /// Lease time at which the lock ends.
    expires: u64,
    /// The highest request number among the holder's grants, and the end of that grant's lease. A request can wait in
    /// a stalled node while the client locks the queue again through another one, so an older release is ignored.
    sequence: u32,
    sequence_expires: u64,
}

impl Lock {
    /// Returns whether the holder may rely on a grant that it requested after the request `sequence`. The lease limits
    /// this, because a restarted client can have the same id and counts from zero.
    fn has_grant_after(&self, sequence: u32, now: u64) -> bool {
        now < self.sequence_expires && self.sequence.wrapping_sub(sequence).cast_signed() > 0
    }

    fn encode(&self) -> Vec<u8> {
        let (expires, sequence_expires) = (self.expires.to_be_bytes(), self.sequence_expires.to_be_bytes());
        [&expires[..], &self.sequence.to_be_bytes(), &sequence_expires, self.client_id.as_bytes()].concat()
    }

    fn decode(value: &[u8]) -> Option<Self> {
        let mut value = KeyReader(value);
        let (expires, sequence, sequence_expires) = (value.u64()?, value.u32()?, value.u64()?);
        Some(Self {
            client_id: str::from_utf8(value.rest()).ok()?.to_owned(),
            expires,
            sequence,
            sequence_expires,
        })
    }
}

fn row_key(key: &ProgressKey) -> Vec<u8> {
    [LOCK_PREFIX, &key.encode()].concat()
}

/// Returns the client that holds a lock at lease time `now`, and the number of its latest grant. Blocks on disk I/O.
pub(super) fn holder(
    state: &dyn State,
    key: &ProgressKey,
    now: u64,
) -> Result<Option<(String, u32)>, StoreError> {
    let lock = state.get(META, &row_key(key))?.and_then(|value| Lock::decode(&value));
    Ok(lock.filter(|lock| now < lock.expires).map(|lock| (lock.client_id, lock.sequence)))
}

/// The unexpired locks of all consumer groups.
#[derive(Debug, Default)]
pub(crate) struct QueueLocks {
    locks: BTreeMap<ProgressKey, Lock>,
    by_expiry: BTreeSet<(u64, ProgressKey)>,
}

impl QueueLocks {
    pub(super) fn load(state: &dyn State) -> Result<Self, MachineError> {
        let mut loaded = Self::default();
        load_prefix(state, META, LOCK_PREFIX, |key, value| {
            loaded.insert(ProgressKey::decode(&mut KeyReader(key))?, Lock::decode(value)?);
            Some(())
        })?;
        Ok(loaded)
    }

    /// Removes the locks that have expired at lease time `now`. Must precede the commands of each frame.
    pub(super) fn expire(&mut self, now: u64, batch: &mut WriteBatch) {
        while let Some(&(_, key)) = self.by_expiry.first().filter(|(expires, _)| *expires <= now) {
            self.remove(key, batch);
        }
    }

    /// Grants or renews a lock.
    pub(super) fn lock(
        &mut self,
        key: ProgressKey,
        command: QueueLockCommand,
        now: u64,
        batch: &mut WriteBatch,
    ) -> Result<(), (Code, String)> {
        let QueueLockCommand { client_id, lease_ms, sequence, .. } = command;
        let expires = now.saturating_add(lease_ms);
        let mut lock = Lock { client_id, expires, sequence, sequence_expires: expires };
        match self.locks.get(&key) {
            Some(held) if held.client_id != lock.client_id => return Err((Code::Rejected, String::new())),
            Some(held) => {
                lock.expires = expires.max(held.expires);
                if held.has_grant_after(sequence, now) {
                    (lock.sequence, lock.sequence_expires) = (held.sequence, held.sequence_expires);
                }
            }
            None if self.locks.len() >= MAX_LOCKS => {
                let detail = format!("the broker group has reached the limit of {MAX_LOCKS} queue locks");
                return Err((Code::Invalid, detail));
            }
            None => {}
        }
        batch.put(META, &row_key(&key), &lock.encode());
        self.insert(key, lock);
        Ok(())
    }

    /// Releases a lock if the client holds it and has not requested it again since.
    pub(super) fn release(
        &mut self,
        key: ProgressKey,
        command: &QueueLockCommand,
        now: u64,
        batch: &mut WriteBatch,
    ) {
        let held = self.locks.get(&key).filter(|held| held.client_id == command.client_id);
        if held.is_some_and(|held| !held.has_grant_after(command.sequence, now)) {
            self.remove(key, batch);
        }
    }

    /// Removes the locks of a deleted group or topic.
    pub(super) fn forget(&mut self, deleted: impl Fn(&ProgressKey) -> bool, batch: &mut WriteBatch) {
        let keys: Vec<_> = self.locks.keys().copied().filter(deleted).collect();
        keys.into_iter().for_each(|key| self.remove(key, batch));
    }

    fn insert(&mut self, key: ProgressKey, lock: Lock) {
        let expires = lock.expires;
        if let Some(old) = self.locks.insert(key, lock) {
            self.by_expiry.remove(&(old.expires, key));
        }
        self.by_expiry.insert((expires, key));
    }

    fn remove(&mut self, key: ProgressKey, batch: &mut WriteBatch) {
        if let Some(lock) = self.locks.remove(&key) {
            self.by_expiry.remove(&(lock.expires, key));
            batch.delete(META, &row_key(&key));
        }
    }
}
