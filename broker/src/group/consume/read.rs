//! Reads the records of messages that are to be handed out.

use std::borrow::Cow;

use bytes::Bytes;
use mq_protocol::command;
use mq_protocol::message::{MessageItem, Place, Record, properties};
use mq_store::{ItemRead, LogOffset, StoreError};

use super::selector::PickError;
use crate::model::{BrokerError, Delivery};
use crate::state::RecordReader;

/// A stored message, as its queue shows it.
#[derive(Clone, Debug)]
pub(crate) struct Stored {
    pub record: Bytes,
    pub store_time: u64,
    /// What a further pointer to the record names: where the body of the item lies that stored it first.
    pub target: LogOffset,
    /// Properties that a pointer lays over the record's, encoded; empty without.
    pub overlay: Bytes,
    /// Deliveries that went before those of this queue.
    pub attempts_before: u32,
}

impl Stored {
    /// Returns the message as a delivery without a receipt handle. `attempt` counts deliveries from this queue.
    pub(crate) fn delivery(&self, queue_id: u32, queue_offset: u64, attempt: u32) -> Delivery {
        Delivery {
            record: self.record.clone(),
            overlay: self.overlay.clone(),
            queue_id,
            queue_offset,
            store_time_ms: self.store_time,
            attempt: attempt.saturating_add(self.attempts_before),
            ..Delivery::default()
        }
    }

    /// The encoded properties, with those of a pointer.
    pub(crate) fn properties(&self) -> Result<Cow<'_, [u8]>, BrokerError> {
        let properties =
            Record::parse(&self.record).map(|record| record.properties).map_err(|error| damaged(&error))?;
        if self.overlay.is_empty() {
            return Ok(Cow::Borrowed(properties));
        }
        let mut all = properties.to_vec();
        if all.last().is_some_and(|last| *last != properties::VALUE_END) {
            all.push(properties::VALUE_END);
        }
        // Of a key that stands twice the last value counts.
        all.extend_from_slice(&self.overlay);
        Ok(Cow::Owned(all))
    }
}

/// A pointer that waits for its record.
#[derive(Clone, Debug)]
struct Pointing {
    target: LogOffset,
    overlay: Bytes,
    attempts_before: u32,
    store_time: u64,
}

fn damaged(error: &dyn std::fmt::Display) -> BrokerError {
    BrokerError::Internal { detail: format!("stored record: {error}") }
}

/// What is at one place; `None` = the log was given up there meanwhile.
type Found = Result<Option<Stored>, BrokerError>;

/// The messages at these places, in this order, or the first error. What memory does not hold is read on a thread that may
/// wait.
pub(crate) async fn read(
    records: &RecordReader,
    places: Vec<LogOffset>,
) -> Result<Vec<Option<Stored>>, BrokerError> {
    read_each(records, places).await?.into_iter().collect()
}

/// The same for messages that are on their way already: one that cannot be read is left out, unless all are such.
pub(crate) async fn read_readable(
    records: &RecordReader,
    places: Vec<LogOffset>,
) -> Result<Vec<Option<Stored>>, BrokerError> {
    let mut found = read_each(records, places.clone()).await?;
    if found.iter().all(Result::is_err)
        && let Some(Err(error)) = found.pop()
    {
        return Err(error);
    }
    let readable = found.into_iter().zip(places).map(|(found, place)| {
        found.unwrap_or_else(|error| {
            tracing::warn!(%place, %error, "a message cannot be read; the others of its answer are handed out");
            None
        })
    });
    Ok(readable.collect())
}

async fn read_each(records: &RecordReader, places: Vec<LogOffset>) -> Result<Vec<Found>, BrokerError> {
    let hot: Vec<Found> =
        places.iter().map(|place| resolve(*place, |at| Ok(records.read_cached(at)))).collect();
    if !hot.iter().any(|found| matches!(found, Ok(None))) {
        return Ok(hot);
    }
    let records = records.clone();
    let cold = move || {
        let found = places.iter().zip(hot);
        found
            .map(|(place, found)| match found {
                Ok(None) => read_one(&records, *place),
                found => found,
            })
            .collect()
    };
    let reading = tokio::task::spawn_blocking(cold).await;
    reading.map_err(BrokerError::from)
}

/// The message at a place, read here and now: `Cold` when that would have to wait for a file and may not. `None` = the
/// log was given up there meanwhile.
pub(crate) fn read_now(
    records: &RecordReader,
    place: LogOffset,
    may_block: bool,
) -> Result<Option<Stored>, PickError> {
    match resolve(place, |at| Ok(records.read_cached(at))).map_err(PickError::Record)? {
        Some(stored) => Ok(Some(stored)),
        None if may_block => read_one(records, place).map_err(PickError::Record),
        None => Err(PickError::Cold),
    }
}

/// The message at one place; `None` = the log was given up there meanwhile. Waits for the disk.
pub(crate) fn read_one(records: &RecordReader, place: LogOffset) -> Result<Option<Stored>, BrokerError> {
    resolve(place, |at| records.read(at))
}

/// The message that the item at `place` is or points to, if `item` has all that this takes.
fn resolve(
    place: LogOffset,
    mut item: impl FnMut(LogOffset) -> Result<Option<ItemRead>, StoreError>,
) -> Result<Option<Stored>, BrokerError> {
    let Some(found) = item(place)? else { return Ok(None) };
    match found.kind {
        command::MESSAGE => {
            let store_time = found.store_time;
            message(&found, Pointing { target: place, overlay: Bytes::new(), attempts_before: 0, store_time })
        }
        command::PLACE => {
            let pointer = Place::parse(&found.body).map_err(|error| damaged(&error))?;
            let pointing = Pointing {
                target: LogOffset(pointer.target_offset),
                overlay: found.body.slice_ref(pointer.overlay),
                attempts_before: pointer.attempt,
                store_time: found.store_time,
            };
            let Some(target) = item(pointing.target)? else { return Ok(None) };
            message(&target, pointing)
        }
        kind => {
            let detail = format!("a unit points to an item of kind {}", command::kind_name(kind));
            Err(BrokerError::Internal { detail })
        }
    }
    .map(Some)
}

fn message(item: &ItemRead, pointing: Pointing) -> Result<Stored, BrokerError> {
    if item.kind != command::MESSAGE {
        let detail = format!("a pointer names an item of kind {}", command::kind_name(item.kind));
        return Err(BrokerError::Internal { detail });
    }
    let message = MessageItem::parse(&item.body, item.flags).map_err(|error| damaged(&error))?;
    let Pointing { target, overlay, attempts_before, store_time } = pointing;
    Ok(Stored { record: message.record, store_time, target, overlay, attempts_before })
}
