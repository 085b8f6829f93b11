//! Extracts the metadata that apply needs from a message item.

use mq_protocol::command;
use mq_protocol::message::properties::{self, name};
use mq_protocol::message::tag::tag_hash;
use mq_protocol::message::{MessageItem, MessagePointer, Origin, Record, Release};
use mq_store::item::{ITEM_HEADER_LEN, ItemView};
use mq_store::{ItemRead, LogOffset, QueueId, Unit};

use super::pointers::unit_of;

/// The parts of a message that apply uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MessageMeta {
    pub queue: QueueId,
    pub size: u32,
    pub tag_hash: i64,
    /// How duplicates are detected.
    pub origin: Origin,
    /// When it becomes visible.
    pub release: Release,
}

impl MessageMeta {
    pub(crate) fn unit(&self, frame: LogOffset, item: &ItemView) -> Unit {
        let offset = LogOffset(frame.0 + u64::from(item.position) + ITEM_HEADER_LEN as u64);
        Unit { offset, size: self.size, tag_hash: self.tag_hash }
    }
}

/// Parses the metadata of a message item.
pub(crate) fn read(item: &ItemView) -> Result<MessageMeta, String> {
    let message = MessageItem::parse(&item.body, item.flags).map_err(|error| error.to_string())?;
    let record = Record::parse(&message.record).map_err(|error| error.to_string())?;
    Ok(MessageMeta {
        queue: QueueId::new(message.trailer.topic_id, message.trailer.incarnation, record.queue_id),
        size: message.record.len() as u32,
        tag_hash: tag_hash(properties::find(record.properties, name::TAGS)),
        origin: message.trailer.origin,
        release: message.trailer.release,
    })
}

/// Returns the queue and unit of a message or pointer in the frame at `frame`. A pending message has none:
/// its pointer gets the queue offset.
pub(crate) fn unit(frame: LogOffset, item: &ItemView) -> Option<(QueueId, Unit)> {
    if item.version != command::VERSION {
        return None;
    }
    match item.kind {
        command::MESSAGE => {
            let meta = read(item).ok().filter(|meta| meta.release == Release::AtOnce)?;
            Some((meta.queue, meta.unit(frame, item)))
        }
        command::POINTER => Some(unit_of(frame, item, &MessagePointer::parse(&item.body).ok()?)),
        _ => None,
    }
}

/// Like [`unit`], for the item that was read at `offset`.
pub(crate) fn unit_at(offset: LogOffset, item: &ItemRead) -> Option<(QueueId, Unit)> {
    let ItemRead { kind, flags, version, ref body, .. } = *item;
    let header = LogOffset(offset.0 - ITEM_HEADER_LEN as u64);
    unit(header, &ItemView { kind, flags, version, position: 0, body: body.clone() })
}
