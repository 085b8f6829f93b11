//! A checkpoint's `record` file, which ties it to the log and vote.
//!
//! ```text
//!  0 "MQCP"
//!  4 version u16
//!  6 flags u16          1 = a vote is recorded, 2 = it was committed
//!  8 applied term u64   C: the newest entry whose effects are in the state
//! 16 applied index u64
//! 24 vote term u64
//! 32 vote node u64
//! 40 log end u64        CommitLog offset after the frame of C
//! 48 chain u32          head_crc of the frame of C
//! 52 crc32c u32         of the 52 bytes before it                                  all little-endian
//! ```
//!
//! Invariant: when the record was written, C was committed and flushed locally and the vote was durable. A
//! member whose log lacks C or differs there, or whose vote is older, has lost data and must not vote.

use std::path::Path;

use bytes::Buf;

use crate::commit_log::CommitLog;
use crate::group_files::VoteRecord;
use crate::{EntryId, LogIndex, LogOffset, StoreError};

const MAGIC: &[u8; 4] = b"MQCP";
const VERSION: u16 = 1;
const VOTED: u16 = 1;
const COMMITTED: u16 = 2;
pub(super) const RECORD_LEN: usize = 56;

/// The node's log position and vote at a checkpoint. The position is that of the last applied entry, which
/// cannot be truncated, not that of the uncommitted tail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckpointRecord {
    /// The durable vote.
    pub vote: Option<VoteRecord>,
    /// CommitLog offset after the frame of the newest applied entry.
    pub log_end: LogOffset,
    /// The head_crc of that frame.
    pub chain: u32,
}

impl CheckpointRecord {
    pub(super) fn encode(&self, applied: EntryId) -> [u8; RECORD_LEN] {
        let vote = self.vote.unwrap_or(VoteRecord { term: 0, node: 0, committed: false });
        let flags = if self.vote.is_some() { VOTED } else { 0 } | if vote.committed { COMMITTED } else { 0 };
        let mut bytes = Vec::with_capacity(RECORD_LEN);
        bytes.extend(MAGIC);
        bytes.extend(VERSION.to_le_bytes());
        bytes.extend(flags.to_le_bytes());
        for number in [applied.term.0, applied.index.0, vote.term, vote.node, self.log_end.0] {
            bytes.extend(number.to_le_bytes());
        }
        bytes.extend(self.chain.to_le_bytes());
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes.try_into().expect("4 + 2 + 2 + 5 * 8 + 4 + 4 bytes")
    }

    pub(super) fn decode(path: &Path, bytes: &[u8]) -> Result<(EntryId, Self), StoreError> {
        let corrupted = |found: String| StoreError::corrupt(path, 0, "a checkpoint record", found);
        let bytes: &[u8; RECORD_LEN] =
            bytes.try_into().map_err(|_| corrupted(format!("{} bytes, not {RECORD_LEN}", bytes.len())))?;
        let crc = crc32c::crc32c(&bytes[..RECORD_LEN - 4]);
        let stored = (&bytes[RECORD_LEN - 4..]).get_u32_le();
        if crc != stored {
            return Err(corrupted(format!("checksum {stored:08x} over bytes with {crc:08x}")));
        }
        let mut fields = &bytes[MAGIC.len()..];
        let (version, flags) = (fields.get_u16_le(), fields.get_u16_le());
        if &bytes[..4] != MAGIC || version != VERSION {
            return Err(corrupted(format!("magic {:02x?}, version {version}", &bytes[..4])));
        }
        let applied = EntryId::new(fields.get_u64_le(), fields.get_u64_le());
        let (term, node) = (fields.get_u64_le(), fields.get_u64_le());
        let vote =
            (flags & VOTED != 0).then_some(VoteRecord { term, node, committed: flags & COMMITTED != 0 });
        Ok((applied, Self { vote, log_end: LogOffset(fields.get_u64_le()), chain: fields.get_u32_le() }))
    }

    /// Rejects a vote older than the recorded one, which means that a durable vote was lost.
    pub(super) fn check_vote(&self, path: &Path, current: Option<VoteRecord>) -> Result<(), StoreError> {
        let order = |vote: VoteRecord| (vote.term, vote.committed);
        match (self.vote, current) {
            (None, _) => Ok(()),
            (Some(recorded), Some(current)) if order(current) >= order(recorded) => Ok(()),
            (Some(recorded), current) => {
                let expected = format!("a vote in raft/vote that is not older than {recorded:?}");
                Err(StoreError::corrupt(path, 0, expected, format!("{current:?}")))
            }
        }
    }

    /// Rejects a log that lacks the entry `applied` with the recorded chain value.
    pub(super) fn check_log(&self, path: &Path, applied: EntryId, log: &CommitLog) -> Result<(), StoreError> {
        let expected = || format!("entry {applied} ending at {} with chain {:08x}", self.log_end, self.chain);
        let mismatch = |found: String| StoreError::corrupt(path, 0, expected(), found);
        if log.purged().is_some_and(|purged| purged.index >= applied.index) {
            return Ok(());
        }
        if log.last().is_none_or(|last| last.index < applied.index) {
            return Err(mismatch(format!("a log that ends at {:?}", log.last())));
        }
        let next = LogIndex(applied.index.0 + 1);
        let found = log.read(applied.index, next, 0)?;
        let Some(found) = found.first() else { return Err(mismatch("no such entry".to_owned())) };
        if found.entry.term != applied.term || found.head_crc != self.chain {
            let (term, head_crc) = (found.entry.term, found.head_crc);
            return Err(mismatch(format!("an entry of term {term} with {head_crc:08x}")));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> CheckpointRecord {
        CheckpointRecord {
            vote: Some(VoteRecord { term: 7, node: 2, committed: true }),
            log_end: LogOffset(1 << 33),
            chain: 0xdead_beef,
        }
    }

    #[test]
    fn record_round_trips_and_detects_bit_flips() {
        let path = Path::new("record");
        let applied = EntryId::new(7, 1 << 40);
        let bytes = record().encode(applied);
        assert_eq!(CheckpointRecord::decode(path, &bytes).expect("intact"), (applied, record()));
        for bit in 0..RECORD_LEN * 8 {
            let mut bytes = bytes;
            bytes[bit / 8] ^= 1 << (bit % 8);
            CheckpointRecord::decode(path, &bytes).expect_err("a bit flip is detected");
        }
        CheckpointRecord::decode(path, &bytes[..RECORD_LEN - 1]).expect_err("short");
    }

    #[test]
    fn older_vote_is_rejected() {
        let path = Path::new("record");
        let vote = |term, committed| Some(VoteRecord { term, node: 1, committed });
        record().check_vote(path, vote(7, true)).expect("the same");
        record().check_vote(path, vote(8, false)).expect("a newer one");
        record().check_vote(path, vote(7, false)).expect_err("no longer committed");
        record().check_vote(path, vote(6, true)).expect_err("older");
        record().check_vote(path, None).expect_err("forgotten");
    }
}
