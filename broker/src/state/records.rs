//! Items of the log by the names that units, pointers and the state have for them. A record that was rescued is found
//! where it lies now, and looks like the item that stored it first.

use std::fmt;
use std::sync::{Arc, Weak};

use mq_protocol::command;
use mq_protocol::message::Rescue;
use mq_store::{CommitLog, ItemRead, LogOffset, State, StoreError};

use super::pins::moved_to;

/// Reads them. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RecordReader {
    log: CommitLog,
    /// Not held: whoever opens the group again must not meet an open RocksDB because of an old reader.
    state: Weak<dyn State>,
}

impl fmt::Debug for RecordReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Records").finish_non_exhaustive()
    }
}

impl RecordReader {
    pub(crate) fn new(log: CommitLog, state: &Arc<dyn State>) -> Self {
        Self { log, state: Arc::downgrade(state) }
    }

    /// The item, if memory has it and it still lies where its name says.
    pub(crate) fn read_cached(&self, name: LogOffset) -> Option<ItemRead> {
        self.log.read_item_hot(name).map(first_stored)
    }

    /// The item; `None` = the log was given up there. Waits for the disk.
    pub(crate) fn read(&self, name: LogOffset) -> Result<Option<ItemRead>, StoreError> {
        // As long as the first place is there, it is as good as the new one.
        let mut place = name;
        loop {
            let error = match self.log.read_item(place) {
                Ok(item) => return Ok(Some(first_stored(item))),
                Err(error) => error,
            };
            if place >= self.log.physical_start() {
                return Err(error);
            }
            let state = self.state.upgrade().ok_or(StoreError::Stopped)?;
            // Places only rise, so that this ends.
            match moved_to(&*state, name)? {
                Some(moved) if moved > place => place = moved,
                _ => return Ok(None),
            }
        }
    }

    /// As [`Self::read`], for places of which nobody says that an item begins there: what is no item is nobody's damage.
    pub(crate) fn probe(&self, name: LogOffset) -> Result<Option<ItemRead>, StoreError> {
        let mut found = self.log.item_at(name)?;
        if found.is_none() && name < self.log.physical_start() {
            let state = self.state.upgrade().ok_or(StoreError::Stopped)?;
            if let Some(place) = moved_to(&*state, name)? {
                found = self.log.item_at(place)?;
            }
        }
        Ok(found.map(first_stored))
    }
}

/// A rescued record as it was stored; any other item as it is.
fn first_stored(item: ItemRead) -> ItemRead {
    if item.kind != command::RESCUE {
        return item;
    }
    match Rescue::parse(&item.body) {
        Ok(Rescue { store_time, flags, body, .. }) => {
            ItemRead { kind: command::MESSAGE, flags, body, store_time, ..item }
        }
        // Then whoever reads it says what it is not.
        Err(_) => item,
    }
}
