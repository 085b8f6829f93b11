//! The key-value store. Entries are addressed by namespace and key, and carry the revision of their last
//! change.
//!
//! The table is deterministic and uses no I/O or clock. Invariants:
//! - Every change, and nothing else, increments the table's revision by one.
//! - Conditions are evaluated at apply time, so only one of two writes that expect the same revision
//!   succeeds.
//! - Outcomes depend only on the commands applied so far. The bounded [`History`] serves reads only, and is
//!   empty after a restart.

mod history;

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use mq_protocol::cluster::{NameKv, NameKvRecord};

pub use history::{Event, History, Page};

/// Maximum length of a namespace, in bytes.
pub const NAMESPACE_MAX: usize = 127;
/// Maximum length of a key, in bytes.
pub const KEY_MAX: usize = 512;
/// Maximum length of a value, in bytes.
pub const VALUE_MAX: usize = 64 << 10;
/// Maximum number of keys across all namespaces. It affects apply, so changing it requires a new feature
/// level.
pub const KEYS_MAX: usize = 100_000;
/// Maximum total bytes of keys and values. Changing it also requires a new feature level.
pub const BYTES_MAX: usize = 32 << 20;

/// A namespace and a key. Neither contains a zero byte.
pub type Name = (String, String);

/// A value with its revisions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// The value.
    pub value: Bytes,
    /// Revision of its last change.
    pub revision: u64,
    /// Revision at which the key was created.
    pub created: u64,
}

/// The result of applying a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The key was written or deleted.
    Applied,
    /// The key to delete did not exist.
    Unchanged,
    /// The key's revision is not the expected one.
    Mismatch,
    /// The write would exceed [`KEYS_MAX`] or [`BYTES_MAX`].
    Full,
}

/// All entries, in memory.
#[derive(Clone, Debug, Default)]
pub struct KvTable {
    entries: BTreeMap<Name, Entry>,
    revision: u64,
    bytes: usize,
    history: History,
}

/// Returns the bytes that an entry counts toward [`BYTES_MAX`].
fn size(name: &Name, value: &Bytes) -> usize {
    name.0.len() + name.1.len() + value.len()
}

impl KvTable {
    /// Rebuilds the table from stored records.
    #[must_use]
    pub fn load(records: Vec<(Name, NameKvRecord)>, revision: u64) -> Self {
        let entry = |(name, record): (Name, NameKvRecord)| {
            let NameKvRecord { value, revision, created } = record;
            (name, Entry { value, revision, created })
        };
        let entries: BTreeMap<Name, Entry> = records.into_iter().map(entry).collect();
        let bytes = entries.iter().map(|(name, entry)| size(name, &entry.value)).sum();
        Self { entries, revision, bytes, history: History::starting_at(revision) }
    }

    /// Returns the revision of the latest change to any key.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns a key's entry.
    #[must_use]
    pub fn get(&self, name: &Name) -> Option<&Entry> {
        self.entries.get(name)
    }

    /// Returns the keys and entries of a namespace, in key order.
    pub fn namespace<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = (&'a str, &'a Entry)> {
        let entries = self.entries.range((namespace.to_owned(), String::new())..);
        entries.take_while(move |(name, _)| name.0 == namespace).map(|(name, entry)| (name.1.as_str(), entry))
    }

    /// Returns the number of keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether there are no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the total bytes of keys and values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the recent changes.
    #[must_use]
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Applies a command.
    pub fn apply(&mut self, command: &NameKv) -> Outcome {
        let NameKv { namespace, key, value, expected } = command;
        let name = (namespace.clone(), key.clone());
        let before = self.entries.get(&name);
        let revision = before.map_or(0, |entry| entry.revision);
        if expected.is_some_and(|expected| expected != revision) {
            return Outcome::Mismatch;
        }
        match (value, before) {
            (None, None) => return Outcome::Unchanged,
            (Some(value), before) => {
                let old = before.map_or(0, |entry| size(&name, &entry.value));
                let too_many = before.is_none() && self.entries.len() >= KEYS_MAX;
                if too_many || self.bytes - old + size(&name, value) > BYTES_MAX {
                    return Outcome::Full;
                }
            }
            (None, Some(_)) => {}
        }
        self.change(name, value.clone());
        Outcome::Applied
    }

    fn change(&mut self, name: Name, value: Option<Bytes>) {
        self.revision += 1;
        let revision = self.revision;
        let before = match &value {
            Some(value) => {
                let created = self.entries.get(&name).map_or(revision, |entry| entry.created);
                self.bytes += size(&name, value);
                self.entries.insert(name.clone(), Entry { value: value.clone(), revision, created })
            }
            None => self.entries.remove(&name),
        };
        if let Some(before) = &before {
            self.bytes -= size(&name, &before.value);
        }
        let after = self.entries.get(&name).cloned();
        self.history.push(Event { name, revision, after, before });
    }

    /// Returns up to `limit` entries of `namespace` (empty for all) that follow `after`, as of `revision`.
    /// Returns `None` if that revision is no longer retained. Revision 0 means the latest; the caller must
    /// reject future revisions.
    #[must_use]
    pub fn page(&self, namespace: &str, after: &Name, limit: usize, revision: u64) -> Option<Page> {
        let revision = if revision == 0 { self.revision } else { revision };
        let historical = self.history.values_at(revision)?;
        let mut entries = Vec::new();
        let mut bytes = 0;
        let start = if namespace.is_empty() || after.0.as_str() >= namespace {
            Bound::Excluded(after.clone())
        } else {
            Bound::Included((namespace.to_owned(), String::new()))
        };
        let mut current = self.entries.range((start.clone(), Bound::Unbounded)).peekable();
        let mut old = historical.range((start, Bound::Unbounded)).peekable();
        let mut more = false;
        loop {
            let next = match (current.peek(), old.peek()) {
                (None, None) => break,
                (Some((current, _)), Some((old, _))) => (*current).min(*old).clone(),
                (Some((name, _)), None) | (None, Some((name, _))) => (*name).clone(),
            };
            let present = current.next_if(|(name, _)| **name == next).map(|(_, entry)| entry);
            let entry =
                old.next_if(|(name, _)| **name == next).map_or(present, |(_, before)| before.as_ref());
            if !namespace.is_empty() && next.0 != namespace {
                break;
            }
            let Some(entry) = entry else { continue };
            let len = size(&next, &entry.value);
            if entries.len() == limit || (!entries.is_empty() && bytes + len > history::PAGE_BYTES) {
                more = true;
                break;
            }
            bytes += len;
            entries.push((next, entry.clone()));
        }
        Some(Page { entries, more, revision })
    }
}

#[cfg(test)]
mod tests;
