
use mq_store::{LogOffset, QueueId, QueueOffset, QueueRun};

use crate::state::keys::KeyReader;

/// The end of a queue, now and (`rolled`) at the start of the active segment.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QueueTail {
    pub(super) next: u64,
    /// Running digest of all units.
    pub(super) digest: u32,
    pub(super) rolled: u64,
    pub(super) rolled_digest: u32,
    /// First offset that is not purged.
    pub(super) min: u64,
    /// Not in the store yet.
    pub(super) dirty: bool,
}

impl QueueTail {
    /// Encodes next u64, digest u32, rolled u64, rolled digest u32, min u64.
    pub(super) fn encode(&self) -> [u8; 32] {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&self.next.to_be_bytes());
        bytes[8..12].copy_from_slice(&self.digest.to_be_bytes());
        bytes[12..20].copy_from_slice(&self.rolled.to_be_bytes());
        bytes[20..24].copy_from_slice(&self.rolled_digest.to_be_bytes());
        bytes[24..].copy_from_slice(&self.min.to_be_bytes());
        bytes
    }

    pub(super) fn decode(mut numbers: KeyReader<'_>) -> Option<Self> {
        let (next, digest) = (numbers.u64()?, numbers.u32()?);
        let (rolled, rolled_digest, min) = (numbers.u64()?, numbers.u32()?, numbers.u64()?);
        let whole = numbers.rest().is_empty() && rolled <= next && min <= next;
        whole.then_some(Self { next, digest, rolled, rolled_digest, min, dirty: false })
    }

    pub(super) fn run(&self, id: QueueId, segment: LogOffset) -> QueueRun {
        QueueRun {
            id,
            segment,
            first: QueueOffset(self.rolled),
            next: QueueOffset(self.next),
            digest_before: self.rolled_digest,
            digest: self.digest,
        }
    }
}

/// Decodes a queue's newest run from its value in family `queues`.
pub(crate) fn tail_of(id: QueueId, value: &[u8], segment: LogOffset) -> Option<QueueRun> {
    QueueTail::decode(KeyReader(value)).map(|tail| tail.run(id, segment))
}
