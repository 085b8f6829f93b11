//! Changes that are not in RocksDB yet.
//!
//! Most rows are short-lived: a delivery until its ack, a producer's results until its floor passes them. Others, such as
//! cursors, are overwritten by every frame. The cache keeps the last change of each key, so neither reaches RocksDB often.

use rustc_hash::FxHashMap;

use super::{Change, WriteBatch, own_changes};

/// Bounds the memory of the cache and the time that writing it out takes.
const ROWS_MAX: usize = 8_192;
const BYTES_MAX: usize = 1 << 20;

#[derive(Debug)]
struct Row {
    /// `None` deletes the key.
    value: Option<Vec<u8>>,
    /// The database does not have the key, so deleting it needs no write.
    is_new: bool,
}

#[derive(Debug)]
pub(super) struct WriteCache {
    /// By family; the last is the store's own.
    families: Vec<FxHashMap<Vec<u8>, Row>>,
    /// Bytes of all values.
    bytes: usize,
}

impl WriteCache {
    pub(super) fn new(families: usize) -> Self {
        Self { families: (0..families).map(|_| FxHashMap::default()).collect(), bytes: 0 }
    }

    pub(super) fn add(&mut self, batch: &WriteBatch) {
        for (change, is_new) in batch.changes().zip(batch.inserts()) {
            match change {
                Change::Put { family, key, value } => self.set(family, key, Some(value), is_new),
                Change::Delete { family, key } => self.set(family, key, None, false),
            }
        }
        for (key, value) in own_changes(batch) {
            self.set(self.families.len() - 1, key, Some(&value), false);
        }
    }

    fn set(&mut self, family: usize, key: &[u8], value: Option<&[u8]>, is_new: bool) {
        let (rows, value) = (&mut self.families[family], value.map(<[u8]>::to_vec));
        self.bytes += value.as_ref().map_or(0, Vec::len);
        let Some(row) = rows.get_mut(key) else {
            rows.insert(key.to_vec(), Row { value, is_new });
            return;
        };
        self.bytes -= std::mem::replace(&mut row.value, value).map_or(0, |old| old.len());
        if row.is_new && row.value.is_none() {
            rows.remove(key);
        }
    }

    /// Returns the latest change of a key: its value, or `Some(None)` if it was deleted.
    pub(super) fn get(&self, family: usize, key: &[u8]) -> Option<Option<&[u8]>> {
        Some(self.families[family].get(key)?.value.as_deref())
    }

    pub(super) fn has_changes(&self, family: usize) -> bool {
        !self.families[family].is_empty()
    }

    /// Returns whether the cache holds `factor` times its limit.
    pub(super) fn exceeds(&self, factor: usize) -> bool {
        self.bytes >= factor * BYTES_MAX
            || self.families.iter().map(FxHashMap::len).sum::<usize>() >= factor * ROWS_MAX
    }

    /// Returns the changes of one family, in no particular order.
    pub(super) fn family(&self, family: usize) -> impl Iterator<Item = (Vec<u8>, Option<Vec<u8>>)> {
        self.families[family].iter().map(|(key, row)| (key.clone(), row.value.clone()))
    }

    /// Returns the changes in key order, in which RocksDB inserts them fastest.
    pub(super) fn changes(&self) -> impl Iterator<Item = Change<'_>> {
        self.families.iter().enumerate().flat_map(|(family, rows)| {
            let mut rows: Vec<_> = rows.iter().collect();
            rows.sort_unstable_by_key(|(key, _)| *key);
            rows.into_iter().map(move |(key, row)| match &row.value {
                Some(value) => Change::Put { family, key, value },
                None => Change::Delete { family, key },
            })
        })
    }

    pub(super) fn take(&mut self) -> Self {
        std::mem::replace(self, Self::new(self.families.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_change_of_a_key_remains() {
        let (mut cache, mut batch) = (WriteCache::new(2), WriteBatch::new());
        batch.insert(0, b"acked", b"1");
        batch.put(0, b"acked", b"2");
        batch.delete(0, b"acked");
        batch.put(0, b"cursor", b"1");
        batch.put(0, b"cursor", b"22");
        // The database may have these two.
        batch.put(0, b"old", b"1");
        batch.delete(0, b"old");
        batch.delete(0, b"replaced");
        batch.insert(0, b"replaced", b"1");
        batch.delete(0, b"replaced");
        cache.add(&batch);
        let expected = [
            Change::Put { family: 0, key: b"cursor", value: b"22" },
            Change::Delete { family: 0, key: b"old" },
            Change::Delete { family: 0, key: b"replaced" },
        ];
        assert_eq!(cache.changes().collect::<Vec<_>>(), expected);
        assert_eq!((cache.get(0, b"acked"), cache.get(0, b"old"), cache.bytes), (None, Some(None), 2));
    }
}
