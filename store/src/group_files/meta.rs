//! A member's identity and log metadata, stored in `raft/meta`.
//!
//! ```text
//!  version u16 = 2, or 3 on a witness
//!  cluster, group, group_uuid, store_id, node  each: length u16, UTF-8
//!  members                                     count u16, each as above
//!  segment_size u64 · frame_limit u32 · node_id u64 · joined u8
//!  purged                                      0 | 1, term u64, index u64
//!  physical_start u64 · chain_start u32
//!  intent                                      0 | 1 (truncation), cut u64, first u64, old_end u64, head_crc u32
//!                                                | 2 (install), term u64, index u64, physical start u64, chain start u32
//!  corrupt ranges                              count u16, each: offset u64, len u64, chain_before u32, chain_after u32
//!  lost tail, only while there is one          term u64, index u64 · synced: 0 | 1, term u64, index u64
//!  little-endian, one after the other
//! ```
//!
//! A release that does not know the lost tail rejects a record that has one, so it cannot vote with the truncated log.

use crate::error::Result;
use crate::snapshot::Install;
use crate::{EntryId, LogOffset, StoreError};
use bytes::{Buf, TryGetError};

const VERSION: u16 = 2;
/// The layout is the same. A release that knows no witnesses rejects the record instead of serving from their logs.
const WITNESS_VERSION: u16 = 3;

/// An in-progress change to the log's files, which recovery completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// Removes everything from `cut` on.
    Truncate {
        /// End of the last frame that is kept.
        cut: LogOffset,
        /// Offset of the first removed frame; in the next segment if it did not fit at `cut`.
        first: LogOffset,
        /// End of the log before.
        old_end: LogOffset,
        /// head_crc of the first removed frame.
        head_crc: u32,
    },
    /// Replaces the log, queues and state with the staged snapshot.
    Install(Install),
}

/// Frames of the log that a read found corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CorruptRange {
    /// First byte.
    pub offset: LogOffset,
    /// Number of bytes.
    pub len: u64,
    /// head_crc of the frame before the range.
    pub chain_before: u32,
    /// prev_crc of the frame after the range.
    pub chain_after: u32,
}

impl CorruptRange {
    /// Returns the offset after the range.
    #[must_use]
    pub const fn end(&self) -> LogOffset {
        LogOffset(self.offset.0 + self.len)
    }
}

/// Entries that recovery found missing at the end of the log. This member may have acknowledged them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LostTail {
    /// No lost entry had a higher id.
    pub upto: EntryId,
    /// The last lost entry that is known to have reached the disk; `None` if a torn write explains the loss.
    pub synced: Option<EntryId>,
}

/// Identity of a member and of its log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupMeta {
    /// Name of the cluster.
    pub cluster: String,
    /// Name of the group.
    pub group: String,
    /// Generated at bootstrap. A forced recovery or a restore adds a suffix that begins with `.`.
    pub group_uuid: String,
    /// The members at bootstrap.
    pub members: Vec<String>,
    /// Bytes of a segment, fixed at bootstrap.
    pub segment_size: u64,
    /// Maximum frame in bytes, fixed at bootstrap.
    pub frame_limit: u32,
    /// Id of this member; 0 while a node waits to be added.
    pub node_id: u64,
    /// Name of this node.
    pub node: String,
    /// Generated when the directory is created.
    pub store_id: String,
    /// This member has voted or appended, or is about to.
    pub joined: bool,
    /// Entries up to here are purged from the Raft log.
    pub purged: Option<EntryId>,
    /// Where the oldest segment begins.
    pub physical_start: LogOffset,
    /// prev_crc of the frame at `physical_start`.
    pub chain_start: u32,
    /// A change that has begun.
    pub intent: Option<Intent>,
    /// Corruption that reads have found.
    pub damage: Vec<CorruptRange>,
    /// Set by recovery; the log's owner clears it once the entries are restored or known to be uncommitted.
    pub lost_tail: Option<LostTail>,
    /// The directory belongs to a witness. Its segment size and frame limit are its own, not the group's.
    pub witness: bool,
}

impl GroupMeta {
    pub(super) fn encode(&self) -> Result<Vec<u8>> {
        let Self {
            cluster,
            group,
            group_uuid,
            members,
            segment_size,
            frame_limit,
            node_id,
            node,
            store_id,
            joined,
            purged,
            physical_start,
            chain_start,
            intent,
            damage,
            lost_tail,
            witness,
        } = self;
        let mut out = if *witness { WITNESS_VERSION } else { VERSION }.to_le_bytes().to_vec();
        for text in [cluster, group, group_uuid, store_id, node] {
            put_text(&mut out, text)?;
        }
        put_count(&mut out, "members", members.len())?;
        for member in members {
            put_text(&mut out, member)?;
        }
        out.extend_from_slice(&segment_size.to_le_bytes());
        out.extend_from_slice(&frame_limit.to_le_bytes());
        out.extend_from_slice(&node_id.to_le_bytes());
        out.push(u8::from(*joined));
        put_optional_id(&mut out, *purged);
        out.extend_from_slice(&physical_start.0.to_le_bytes());
        out.extend_from_slice(&chain_start.to_le_bytes());
        put_intent(&mut out, intent.as_ref());
        put_count(&mut out, "corrupt ranges", damage.len())?;
        for range in damage {
            out.extend_from_slice(&range.offset.0.to_le_bytes());
            out.extend_from_slice(&range.len.to_le_bytes());
            out.extend_from_slice(&range.chain_before.to_le_bytes());
            out.extend_from_slice(&range.chain_after.to_le_bytes());
        }
        if let Some(LostTail { upto, synced }) = lost_tail {
            put_id(&mut out, *upto);
            put_optional_id(&mut out, *synced);
        }
        Ok(out)
    }

    pub(super) fn decode(mut bytes: &[u8]) -> Result<Self, DecodeError> {
        let buf = &mut bytes;
        let version = buf.try_get_u16_le()?;
        if version != VERSION && version != WITNESS_VERSION {
            return Err(DecodeError::Invalid(format!("meta version {version}")));
        }
        let [cluster, group, group_uuid, store_id, node] =
            [get_text(buf)?, get_text(buf)?, get_text(buf)?, get_text(buf)?, get_text(buf)?];
        // Fields are listed in wire order.
        let meta = Self {
            cluster,
            group,
            group_uuid,
            store_id,
            node,
            members: (0..buf.try_get_u16_le()?).map(|_| get_text(buf)).collect::<Result<_, _>>()?,
            segment_size: buf.try_get_u64_le()?,
            frame_limit: buf.try_get_u32_le()?,
            node_id: buf.try_get_u64_le()?,
            joined: get_flag(buf)?,
            purged: get_optional_id(buf)?,
            physical_start: LogOffset(buf.try_get_u64_le()?),
            chain_start: buf.try_get_u32_le()?,
            intent: get_intent(buf)?,
            damage: (0..buf.try_get_u16_le()?).map(|_| get_range(buf)).collect::<Result<_, _>>()?,
            lost_tail: match buf.is_empty() {
                true => None,
                false => Some(LostTail { upto: get_id(buf)?, synced: get_optional_id(buf)? }),
            },
            witness: version == WITNESS_VERSION,
        };
        if !buf.is_empty() {
            return Err(DecodeError::Invalid(format!("{} trailing bytes", buf.len())));
        }
        Ok(meta)
    }
}

fn put_id(out: &mut Vec<u8>, id: EntryId) {
    out.extend_from_slice(&id.term.0.to_le_bytes());
    out.extend_from_slice(&id.index.0.to_le_bytes());
}

fn put_optional_id(out: &mut Vec<u8>, id: Option<EntryId>) {
    out.push(u8::from(id.is_some()));
    if let Some(id) = id {
        put_id(out, id);
    }
}

fn put_intent(out: &mut Vec<u8>, intent: Option<&Intent>) {
    let (kind, numbers, crc) = match intent {
        None => return out.push(0),
        Some(Intent::Truncate { cut, first, old_end, head_crc }) => {
            (1, [cut.0, first.0, old_end.0], head_crc)
        }
        Some(Intent::Install(Install { snapshot, physical_start, chain_start })) => {
            (2, [snapshot.term.0, snapshot.index.0, physical_start.0], chain_start)
        }
    };
    out.push(kind);
    for number in numbers {
        out.extend_from_slice(&number.to_le_bytes());
    }
    out.extend_from_slice(&crc.to_le_bytes());
}

fn put_count(out: &mut Vec<u8>, what: &'static str, count: usize) -> Result<()> {
    let count = u16::try_from(count).map_err(|_| StoreError::limit(what, count as u64, u16::MAX.into()))?;
    out.extend_from_slice(&count.to_le_bytes());
    Ok(())
}

fn put_text(out: &mut Vec<u8>, text: &str) -> Result<()> {
    put_count(out, "bytes of a name", text.len())?;
    out.extend_from_slice(text.as_bytes());
    Ok(())
}

/// Why a meta or vote record could not be decoded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum DecodeError {
    #[error("a truncated record")]
    Truncated(#[from] TryGetError),
    #[error("{0}")]
    Invalid(String),
}

pub(super) fn get_flag(buf: &mut &[u8]) -> Result<bool, DecodeError> {
    match buf.try_get_u8()? {
        flag @ (0 | 1) => Ok(flag == 1),
        other => Err(DecodeError::Invalid(format!("flag {other}, not 0 or 1"))),
    }
}

fn get_id(buf: &mut &[u8]) -> Result<EntryId, DecodeError> {
    Ok(EntryId::new(buf.try_get_u64_le()?, buf.try_get_u64_le()?))
}

fn get_optional_id(buf: &mut &[u8]) -> Result<Option<EntryId>, DecodeError> {
    get_flag(buf)?.then(|| get_id(buf)).transpose()
}

fn get_range(buf: &mut &[u8]) -> Result<CorruptRange, DecodeError> {
    let (offset, len) = (LogOffset(buf.try_get_u64_le()?), buf.try_get_u64_le()?);
    Ok(CorruptRange { offset, len, chain_before: buf.try_get_u32_le()?, chain_after: buf.try_get_u32_le()? })
}

fn get_intent(buf: &mut &[u8]) -> Result<Option<Intent>, DecodeError> {
    match buf.try_get_u8()? {
        0 => Ok(None),
        1 => Ok(Some(Intent::Truncate {
            cut: LogOffset(buf.try_get_u64_le()?),
            first: LogOffset(buf.try_get_u64_le()?),
            old_end: LogOffset(buf.try_get_u64_le()?),
            head_crc: buf.try_get_u32_le()?,
        })),
        2 => Ok(Some(Intent::Install(Install {
            snapshot: get_id(buf)?,
            physical_start: LogOffset(buf.try_get_u64_le()?),
            chain_start: buf.try_get_u32_le()?,
        }))),
        other => Err(DecodeError::Invalid(format!("intent {other}"))),
    }
}

fn get_text(buf: &mut &[u8]) -> Result<String, DecodeError> {
    let mut text = vec![0; usize::from(buf.try_get_u16_le()?)];
    buf.try_copy_to_slice(&mut text)?;
    String::from_utf8(text).map_err(|error| DecodeError::Invalid(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn meta_round_trips() {
        let mut meta = GroupMeta {
            cluster: "c".into(),
            group: "broker-a".into(),
            group_uuid: "u-1".into(),
            members: vec!["n1=h:1".into(), "n2=h:2".into()],
            segment_size: 1 << 30,
            frame_limit: 8 << 20,
            node_id: 3,
            node: "n3".into(),
            store_id: "s".into(),
            joined: true,
            purged: Some(EntryId::new(7, 20)),
            physical_start: LogOffset(1 << 30),
            chain_start: 0xABCD,
            intent: Some(Intent::Truncate {
                cut: LogOffset(8),
                first: LogOffset(16),
                old_end: LogOffset(96),
                head_crc: 5,
            }),
            damage: vec![CorruptRange { offset: LogOffset(24), len: 8, chain_before: 1, chain_after: 2 }],
            lost_tail: None,
            witness: true,
        };
        let install = Install {
            snapshot: EntryId::new(7, 90),
            physical_start: LogOffset(1 << 30),
            chain_start: 0xDCBA,
        };
        for _ in 0..3 {
            let bytes = meta.encode().expect("small");
            assert_eq!(GroupMeta::decode(&bytes).as_ref(), Ok(&meta));
            for len in 0..bytes.len() {
                assert!(GroupMeta::decode(&bytes[..len]).is_err(), "truncated to {len} bytes");
            }
            let next =
                matches!(meta.intent, Some(Intent::Truncate { .. })).then_some(Intent::Install(install));
            (meta.purged, meta.intent, meta.damage) = (None, next, Vec::new());
        }
    }
}
