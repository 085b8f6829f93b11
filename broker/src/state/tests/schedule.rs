//! Reads of a schedule that race with apply.

use std::collections::VecDeque;
use std::path::Path;

use mq_store::{Rows, StoreError};
use parking_lot::Mutex;

use super::super::schedule::{Entry, Schedule, ScheduleView, time_key};
use super::super::transactions::HALF_FAMILIES;
use super::*;
use crate::state::types::ItemId;

const ID: ItemId = ItemId { index: 1, item: 0 };

/// A state that writes the next batch after each read by id.
#[derive(Debug)]
struct Racing {
    state: Arc<dyn State>,
    batches: Mutex<VecDeque<WriteBatch>>,
}

impl State for Racing {
    fn get(&self, family: usize, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        let value = self.state.get(family, key)?;
        let batch = if family == HALF_FAMILIES.by_id { self.batches.lock().pop_front() } else { None };
        if let Some(batch) = batch {
            self.state.write(&batch)?;
        }
        Ok(value)
    }

    fn scan(
        &self,
        family: usize,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        self.state.scan(family, from, to, visit)
    }

    fn snapshot(&self, read: &mut dyn FnMut(&dyn Rows)) {
        self.state.snapshot(read);
    }

    fn write(&self, batch: &WriteBatch) -> Result<(), StoreError> {
        self.state.write(batch)
    }

    fn checkpoint(&self, path: &Path) -> Result<(), StoreError> {
        self.state.checkpoint(path)
    }

    fn families(&self) -> usize {
        self.state.families()
    }
}

fn entry(time: u64) -> Entry {
    Entry { time, id: ID, value: time.to_be_bytes().to_vec() }
}

/// Reads an entry of time 0 while `change` is applied `count` times, each time with its number.
fn get_during(count: u64, change: impl Fn(&mut Schedule, u64, &mut WriteBatch)) -> Option<Entry> {
    let state = memory();
    let mut schedule = Schedule::load(&state, HALF_FAMILIES).expect("an empty state");
    let mut first = WriteBatch::default();
    schedule.insert(entry(0), &mut first);
    state.write(&first).expect("in-memory state");
    let batches = (0..count).map(|number| {
        let mut batch = WriteBatch::default();
        change(&mut schedule, number, &mut batch);
        batch
    });
    let racing: Arc<dyn State> = Arc::new(Racing { state, batches: Mutex::new(batches.collect()) });
    ScheduleView::new(&racing, HALF_FAMILIES, Arc::default()).get(ID).expect("in-memory state")
}

#[test]
fn entry_that_is_rescheduled_during_a_read_is_found() {
    for count in 0..=3 {
        let found = get_during(count, |schedule, time, batch| {
            schedule.remove(&entry(time), batch);
            schedule.insert(entry(time + 1), batch);
        });
        assert_eq!(found, Some(entry(count)));
    }
}

#[test]
fn entry_that_is_removed_during_a_read_is_absent() {
    assert_eq!(get_during(1, |schedule, time, batch| schedule.remove(&entry(time), batch)), None);
}

#[test]
fn read_ends_if_the_families_disagree() {
    let found = get_during(1, |_, time, batch| {
        batch.delete(HALF_FAMILIES.by_time, &time_key(time, ID));
    });
    assert_eq!(found, None);
}
