//! Extracts message keys for the key index.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use mq_protocol::command;
use mq_protocol::message::properties::{Properties, name};
use mq_protocol::message::{MessageItem, Place, Record};
use mq_store::item::{ITEM_HEADER_LEN, ItemView, items};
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
    let keys = MessageKeys { records };
    Index::open(fs, &group.join("index"), log, sizes, IndexConfig::default(), Arc::new(keys))
}

/// Indexes the keys and id of every message, and again at each pointer to it. Messages without a queue offset
/// are filtered out at lookup, because no queue has a unit for them.
#[derive(Debug)]
struct MessageKeys {
    records: RecordReader,
}

impl IndexKeys for MessageKeys {
    fn keys(&self, frame: &PlacedEntry, found: &mut Vec<IndexEntry>) -> Result<(), StoreError> {
        if frame.entry.kind != FrameKind::Items {
            return Ok(());
        }
        for item in items(&frame.entry.body) {
            let item = item?;
            if item.version != command::VERSION {
                continue;
            }
            let offset = LogOffset(frame.offset.0 + u64::from(item.position) + ITEM_HEADER_LEN as u64);
            let seconds = u32::try_from(frame.entry.store_time / 1_000).unwrap_or(u32::MAX);
            // An undecodable message has no queue offset either.
            let _ = match item.kind {
                command::MESSAGE => index_message(&item.body, item.flags, None, (offset, seconds), found),
                command::PLACE => self.index_pointer(&item, (offset, seconds), found)?,
                _ => None,
            };
        }
        Ok(())
    }
}

impl MessageKeys {
    fn index_pointer(
        &self,
        item: &ItemView,
        at: (LogOffset, u32),
        found: &mut Vec<IndexEntry>,
    ) -> Result<Option<()>, StoreError> {
        let Ok(pointer) = Place::parse(&item.body) else { return Ok(None) };
        // `None` if the record has been purged.
        let target = self.records.probe(LogOffset(pointer.target_offset))?;
        let target = target.filter(|target| target.kind == command::MESSAGE);
        Ok(target
            .and_then(|target| index_message(&target.body, target.flags, Some(pointer.topic_id), at, found)))
    }
}

/// Adds a message's index entries. For a pointer, `topic` is the destination topic.
fn index_message(
    body: &Bytes,
    flags: u8,
    topic: Option<u32>,
    (offset, seconds): (LogOffset, u32),
    found: &mut Vec<IndexEntry>,
) -> Option<()> {
    let message = MessageItem::parse(body, flags).ok()?;
    let record = Record::parse(&message.record).ok()?;
    let properties = Properties::parse(record.properties).ok()?;
    let topic_id = topic.unwrap_or(message.trailer.topic_id);
    let mut hashes: Vec<u64> = properties.keys().iter().map(|key| key_hash(topic_id, key)).collect();
    hashes.extend(properties.get(name::UNIQ_KEY).map(|id| key_hash(topic_id, id)));
    hashes.sort_unstable();
    hashes.dedup();
    found.extend(hashes.into_iter().map(|hash| IndexEntry { hash, offset, seconds }));
    Some(())
}
