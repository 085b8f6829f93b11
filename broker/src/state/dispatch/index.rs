//! Extracts message keys for the key index.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use mq_protocol::command;
use mq_protocol::message::properties::{self, name};
use mq_protocol::message::{MessageItem, MessagePointer, Record};
use mq_store::item::{ITEM_HEADER_LEN, applied_items};
use mq_store::{
    CommitLog, FileSystem, FrameKind, Index, IndexConfig, IndexEntry, IndexKeys, LogOffset, PlacedEntry,
    StoreError, key_hash,
};

use crate::state::records::RecordReader;

/// Opens the index of a broker group; see [`Index::open`].
pub(crate) fn index(
    fs: Arc<dyn FileSystem>,
    group: &Path,
    log: CommitLog,
    records: RecordReader,
    sizes: (u64, LogOffset),
) -> Result<Index, StoreError> {
    let keys = MessageKeys(records);
    Index::open(fs, &group.join("index"), log, sizes, IndexConfig::default(), Arc::new(keys))
}

/// Indexes the keys and id of every message, and again at each pointer to it. Messages without a queue offset
/// are filtered out at lookup, because no queue has a unit for them.
#[derive(Debug)]
pub(crate) struct MessageKeys(pub RecordReader);

impl IndexKeys for MessageKeys {
    fn keys(&self, frame: &PlacedEntry, found: &mut Vec<IndexEntry>) -> Result<(), StoreError> {
        if frame.entry.kind != FrameKind::Items {
            return Ok(());
        }
        for item in applied_items(&frame.entry.body) {
            let item = item?;
            if item.version != command::VERSION {
                continue;
            }
            let offset = LogOffset(frame.offset.0 + u64::from(item.position) + ITEM_HEADER_LEN as u64);
            self.add((item.kind, item.flags, &item.body), offset, frame.entry.store_time, found)?;
        }
        Ok(())
    }
}

impl MessageKeys {
    /// Adds the keys of the item at `offset`.
    pub(crate) fn add(
        &self,
        (kind, flags, body): (u8, u8, &Bytes),
        offset: LogOffset,
        store_time: u64,
        found: &mut Vec<IndexEntry>,
    ) -> Result<(), StoreError> {
        let seconds = u32::try_from(store_time / 1_000).unwrap_or(u32::MAX);
        // An undecodable message has no queue offset either.
        let hashes = match kind {
            command::MESSAGE => key_hashes(body, flags, None),
            command::POINTER => self.pointer_hashes(body)?,
            _ => None,
        };
        found.extend(hashes.into_iter().flatten().map(|hash| IndexEntry { hash, offset, seconds }));
        Ok(())
    }

    fn pointer_hashes(&self, body: &Bytes) -> Result<Option<Vec<u64>>, StoreError> {
        let Ok(pointer) = MessagePointer::parse(body) else { return Ok(None) };
        // `None` if the record has been purged.
        let target = self.0.probe(LogOffset(pointer.target_offset))?;
        let target = target.filter(|target| target.kind == command::MESSAGE);
        Ok(target.and_then(|target| key_hashes(&target.body, target.flags, Some(pointer.topic_id))))
    }
}

/// Returns the distinct hashes of a message's keys and id. For a pointer, `topic` is the destination topic.
fn key_hashes(body: &Bytes, flags: u8, topic: Option<u32>) -> Option<Vec<u64>> {
    let message = MessageItem::parse(body, flags).ok()?;
    let record = Record::parse(&message.record).ok()?;
    let topic_id = topic.unwrap_or(message.trailer.topic_id);
    let mut hashes = Vec::with_capacity(4);
    properties::for_each_key(record.properties, |key| hashes.push(key_hash(topic_id, key)));
    hashes.extend(properties::find(record.properties, name::UNIQ_KEY).map(|id| key_hash(topic_id, id)));
    hashes.sort_unstable();
    hashes.dedup();
    Some(hashes)
}
