//! Reads stored messages by physical offset, following pointers.

use std::borrow::Cow;

use bytes::Bytes;
use mq_protocol::command;
use mq_protocol::message::{MessageItem, MessagePointer, Record, properties};
use mq_store::commit_log::ReadHint;
use mq_store::seeded::ThinBug;
use mq_store::{ItemRead, LogOffset, QueueId, QueueOffset, StoreError, Unit};

use crate::model::{BrokerError, Delivery, reconsume_times};
use crate::state::epochs::Epochs;
use crate::state::kept_writer::target_of;
use crate::state::{RecordReader, Shared, StateView};

/// A stored message as seen from one queue.
#[derive(Clone, Debug)]
pub(crate) struct StoredMessage {
    pub record: Bytes,
    pub store_time: u64,
    /// Physical offset of the item that was read: the message, or a pointer to it.
    pub physical_offset: LogOffset,
    /// Physical offset of the original item's body, which a new pointer to this record must refer to.
    pub target: LogOffset,
    /// `physical_offset` as clients see it.
    pub public_offset: u64,
    /// `target` as clients see it.
    pub public_target: u64,
    /// Encoded properties with which a pointer overrides those of the record. Empty if there are none.
    pub overlay: Bytes,
    /// Delivery attempts made before the message entered this queue.
    pub attempts_before: u32,
}

impl StoredMessage {
    /// Returns the message as a delivery without a receipt handle. `attempt` counts deliveries from this queue.
    pub(crate) fn delivery(&self, queue_id: u32, queue_offset: u64, attempt: u32) -> Delivery {
        Delivery {
            record: self.record.clone(),
            overlay: self.overlay.clone(),
            queue_id,
            queue_offset,
            physical_offset: self.public_offset,
            store_time_ms: self.store_time,
            attempt: attempt.saturating_add(self.attempts_before),
            ..Delivery::default()
        }
    }

    /// Returns the deliveries that failed before the message entered this queue.
    pub(crate) fn failed_attempts(&self, record: &Record<'_>) -> u32 {
        match self.attempts_before {
            0 => u32::try_from(reconsume_times(record, &self.overlay)).unwrap_or(0),
            attempts => attempts,
        }
    }

    /// Returns the encoded properties, including the overlay.
    pub(crate) fn properties(&self) -> Result<Cow<'_, [u8]>, BrokerError> {
        let properties = Record::parse(&self.record).map_err(|error| corrupt(&error))?.properties;
        if self.overlay.is_empty() {
            return Ok(Cow::Borrowed(properties));
        }
        let mut all = properties.to_vec();
        if all.last().is_some_and(|last| *last != properties::VALUE_END) {
            all.push(properties::VALUE_END);
        }
        // For a duplicate key, the last value wins.
        all.extend_from_slice(&self.overlay);
        Ok(Cow::Owned(all))
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    #[error("unexpected cache miss in a blocking read")]
    WouldBlock,
    #[error(transparent)]
    Failed(#[from] BrokerError),
}

impl From<ReadError> for BrokerError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Failed(error) => error,
            ReadError::WouldBlock => Self::Internal { detail: error.to_string() },
        }
    }
}

fn corrupt(error: &dyn std::fmt::Display) -> BrokerError {
    BrokerError::Internal { detail: format!("failed to parse stored record: {error}") }
}

/// `None` means that the record has been purged.
type ReadResult = Result<Option<StoredMessage>, BrokerError>;

/// Returns the messages at `offsets` in order, or the first error. Cache misses are read on a blocking
/// thread.
pub(crate) async fn read(
    records: &RecordReader,
    offsets: Vec<LogOffset>,
) -> Result<Vec<Option<StoredMessage>>, BrokerError> {
    read_each(records, offsets).await?.into_iter().collect()
}

/// Like [`read`], but returns `None` for an unreadable message unless all of them are unreadable.
pub(super) async fn read_best_effort(
    records: &RecordReader,
    offsets: Vec<LogOffset>,
) -> Result<Vec<Option<StoredMessage>>, BrokerError> {
    let mut found = read_each(records, offsets.clone()).await?;
    if found.iter().all(Result::is_err)
        && let Some(Err(error)) = found.pop()
    {
        return Err(error);
    }
    let readable = found.into_iter().zip(offsets).map(|(found, offset)| {
        found.unwrap_or_else(|error| {
            tracing::warn!(physical_offset = %offset, %error, "failed to read message; delivering the rest of the batch");
            None
        })
    });
    Ok(readable.collect())
}

async fn read_each(records: &RecordReader, offsets: Vec<LogOffset>) -> Result<Vec<ReadResult>, BrokerError> {
    let mut hint = ReadHint::default();
    let cached: Vec<ReadResult> = offsets
        .iter()
        .map(|offset| resolve(&records.epochs, *offset, |at| Ok(records.read_cached(at, &mut hint))))
        .collect();
    if !cached.iter().any(|found| matches!(found, Ok(None))) {
        return Ok(cached);
    }
    let records = records.clone();
    let read_misses = move || {
        let read_miss = |(offset, found): (&LogOffset, ReadResult)| match found {
            Ok(None) => read_one(&records, *offset),
            found => found,
        };
        offsets.iter().zip(cached).map(read_miss).collect()
    };
    Ok(tokio::task::spawn_blocking(read_misses).await?)
}

/// Reads a message on the current thread, or returns `None` if it was purged. A cache miss needs `may_block`.
pub(super) fn read_inline(
    records: &RecordReader,
    offset: LogOffset,
    may_block: bool,
) -> Result<Option<StoredMessage>, ReadError> {
    match resolve(&records.epochs, offset, |at| Ok(records.read_cached(at, &mut ReadHint::default())))? {
        Some(stored) => Ok(Some(stored)),
        None if may_block => Ok(read_one(records, offset)?),
        None => Err(ReadError::WouldBlock),
    }
}

/// Reads a message, or returns `None` if it was purged. Blocks on disk.
pub(crate) fn read_one(
    records: &RecordReader,
    offset: LogOffset,
) -> Result<Option<StoredMessage>, BrokerError> {
    resolve(&records.epochs, offset, |at| records.read(at))
}

/// Fails if a queue still has the entry whose message a read has not found, because a consumer would pass it uncounted. Blocks
/// on disk.
pub(super) fn require_purged(shared: &Shared, queue: QueueId, offset: LogOffset) -> Result<(), BrokerError> {
    let Some(position) = shared.queues.find(queue, offset)? else { return Ok(()) };
    // Below feature level 11, a dead letter could point to a purged record.
    let target = shared.records.read(offset)?.as_ref().and_then(target_of);
    if target.is_some_and(|target| target < shared.retained.read().purged())
        || ThinBug::UnreadableIsPurged.is_enabled()
    {
        return Ok(());
    }
    Err(BrokerError::Internal {
        detail: format!("the record of entry {position} of queue {queue} is missing"),
    })
}

/// Like [`read`], for entries of queues. `None` means that the entry was dropped too.
pub(super) async fn read_entries(
    view: &StateView,
    entries: Vec<(QueueId, LogOffset)>,
) -> Result<Vec<Option<StoredMessage>>, BrokerError> {
    let shared = view.shared();
    let found = read(&shared.records, entries.iter().map(|(_, offset)| *offset).collect()).await?;
    let missing = Vec::from_iter(
        entries.into_iter().zip(&found).filter_map(|(entry, found)| found.is_none().then_some(entry)),
    );
    if !missing.is_empty() {
        let check = move || {
            missing.into_iter().try_for_each(|(queue, offset)| require_purged(&shared, queue, offset))
        };
        tokio::task::spawn_blocking(check).await??;
    }
    Ok(found)
}

/// Returns the queue position of the message at a public offset. Blocks on disk.
pub(crate) fn locate_public(
    view: &StateView,
    public_offset: u64,
) -> Result<Option<(QueueId, QueueOffset)>, BrokerError> {
    let shared = view.shared();
    let Some(offset) = shared.records.epochs.offset(public_offset) else { return Ok(None) };
    let Some(item) = shared.records.probe(offset)? else { return Ok(None) };
    Ok(locate(&shared, offset, &item)?)
}

/// Returns the queue position of the item that was read at `offset`, or `None` if no queue has it. A message body can
/// imitate an item, so one from an untrusted offset is valid only if it has a position. Blocks on disk.
pub(crate) fn locate(
    shared: &Shared,
    offset: LogOffset,
    item: &ItemRead,
) -> Result<Option<(QueueId, QueueOffset)>, StoreError> {
    let queue = match item.kind {
        command::MESSAGE => MessageItem::parse(&item.body, item.flags).ok().and_then(|message| {
            let queue = Record::parse(&message.record).ok()?.queue_id;
            Some(QueueId::new(message.trailer.topic_id, message.trailer.incarnation, queue))
        }),
        command::POINTER => MessagePointer::parse(&item.body)
            .ok()
            .map(|pointer| QueueId::new(pointer.topic_id, pointer.incarnation, pointer.queue)),
        _ => None,
    };
    let Some(queue) = queue else { return Ok(None) };
    Ok(shared.queues.find(queue, offset)?.map(|position| (queue, position)))
}

/// Reads the message at a queue offset, or returns `None` if it was purged. Blocks on disk.
pub(crate) fn read_at(
    view: &StateView,
    id: QueueId,
    offset: u64,
) -> Result<Option<(Unit, StoredMessage)>, BrokerError> {
    let shared = view.shared();
    let unit = empty_if_purged(shared.queues.read(id, QueueOffset(offset), 1))?.pop();
    let Some(unit) = unit else { return Ok(None) };
    Ok(read_one(&shared.records, unit.offset)?.map(|stored| (unit, stored)))
}

/// Returns the unit at a queue offset, or `None` if that is out of range. Blocks on disk.
pub(crate) fn unit_at(view: &StateView, id: QueueId, offset: u64) -> Result<Option<Unit>, BrokerError> {
    if offset >= view.queue_range(id).1 {
        return Ok(None);
    }
    Ok(empty_if_purged(view.shared().queues.read(id, QueueOffset(offset), 1))?.pop())
}

/// Returns the first queue offset whose item is at or after a physical offset, or the queue's end. Blocks on disk.
pub(crate) fn first_from(view: &StateView, id: QueueId, physical: LogOffset) -> Result<u64, BrokerError> {
    // Physical offsets increase along a queue.
    let reached = |offset| Ok(unit_at(view, id, offset)?.is_some_and(|unit| unit.offset >= physical));
    // The end of the queue is the usual result for a reader that follows it.
    let (min, end) = view.queue_range(id);
    if min == end || !reached(end - 1)? {
        return Ok(end);
    }
    binary_search(view, id, reached)
}

/// Treats units that were purged after the caller checked the queue's range as an empty result.
pub(crate) fn empty_if_purged(units: Result<Vec<Unit>, StoreError>) -> Result<Vec<Unit>, BrokerError> {
    match units {
        Err(StoreError::BelowMinimum { .. }) => Ok(Vec::new()),
        units => Ok(units?),
    }
}

/// Returns the first offset of a queue for which the monotonic predicate `reached` holds, or the queue's end.
pub(super) fn binary_search<E>(
    view: &StateView,
    id: QueueId,
    reached: impl Fn(u64) -> Result<bool, E>,
) -> Result<u64, E> {
    let (mut low, mut high) = view.queue_range(id);
    while low < high {
        let middle = low + (high - low) / 2;
        if reached(middle)? { high = middle } else { low = middle + 1 }
    }
    Ok(low)
}

/// Returns the message that the item at `offset` holds or points to, or `None` if `read_item` misses either.
fn resolve(
    epochs: &Epochs,
    offset: LogOffset,
    mut read_item: impl FnMut(LogOffset) -> Result<Option<ItemRead>, StoreError>,
) -> ReadResult {
    let unexpected = |source, kind| BrokerError::Internal {
        detail: format!("{source} refers to an item of kind {}", command::kind_name(kind)),
    };
    let Some(mut item) = read_item(offset)? else { return Ok(None) };
    let store_time = item.store_time;
    let (mut target, mut overlay, mut attempts_before) = (offset, Bytes::new(), 0);
    if item.kind == command::POINTER {
        let pointer = MessagePointer::parse(&item.body).map_err(|error| corrupt(&error))?;
        (target, attempts_before) = (LogOffset(pointer.target_offset), pointer.attempt);
        overlay = item.body.slice_ref(pointer.overlay);
        let Some(original) = read_item(target)? else { return Ok(None) };
        if original.kind != command::MESSAGE {
            return Err(unexpected("pointer", original.kind));
        }
        item = original;
    } else if item.kind != command::MESSAGE {
        return Err(unexpected("consume queue unit", item.kind));
    }
    let record = MessageItem::parse(&item.body, item.flags).map_err(|error| corrupt(&error))?.record;
    Ok(Some(StoredMessage {
        record,
        store_time,
        physical_offset: offset,
        target,
        public_offset: epochs.public_offset(offset),
        public_target: epochs.public_offset(target),
        overlay,
        attempts_before,
    }))
}
