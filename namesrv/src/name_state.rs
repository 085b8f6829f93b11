//! The in-memory state that the state machine writes and the API reads.

use std::sync::Arc;

use mq_protocol::cluster::Stamp;
use mq_store::{Digests, EntryId};
use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::watch;

use crate::acl::Users;
use crate::kv::KvTable;
use crate::route_changes::RouteChanges;
use crate::route_table::RouteTable;

#[doc(hidden)]
#[deprecated(note = "use `Tables`")]
pub type Shown = Tables;

/// The routes, key-value entries and users as of one log entry.
#[derive(Debug, Default)]
pub struct Tables {
    /// Broker groups and their topics.
    pub table: RouteTable,
    /// Recently changed routes.
    pub(crate) changes: RouteChanges,
    /// The key-value store.
    pub kv: KvTable,
    /// Users and their rules.
    pub users: Users,
    /// Whether `users` was opened at a checkpoint that no entry in the local log changes.
    pub(crate) opened_latest_users: bool,
    /// The last entry applied to the tables.
    pub applied: Option<EntryId>,
}

impl Tables {
    /// Returns the term and index of the last applied entry, by which clients order responses.
    #[must_use]
    pub fn stamp(&self) -> Stamp {
        let applied = self.applied.unwrap_or_default();
        Stamp { term: applied.term.0, index: applied.index.0 }
    }
}

/// A shared read handle to the state machine, empty until that is opened.
#[derive(Clone, Debug, Default)]
pub struct NameState {
    tables: Arc<RwLock<Tables>>,
    digests: Arc<Digests>,
    /// The current revision of the key-value store.
    revision: Arc<watch::Sender<u64>>,
    users_revision: Arc<watch::Sender<u64>>,
}

impl NameState {
    /// Locks the tables for reading. The guard blocks the state machine, so do not hold it across an await.
    pub fn read(&self) -> RwLockReadGuard<'_, Tables> {
        self.tables.read()
    }

    /// Returns the digests computed at marks.
    #[must_use]
    pub fn digests(&self) -> &Arc<Digests> {
        &self.digests
    }

    /// Subscribes to the revision of the key-value store.
    #[must_use]
    pub fn revision(&self) -> watch::Receiver<u64> {
        self.revision.subscribe()
    }

    /// Subscribes to the revision of the users.
    pub(crate) fn users_revision(&self) -> watch::Receiver<u64> {
        self.users_revision.subscribe()
    }

    /// Updates the tables and the stamp atomically.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut Tables) -> T) -> T {
        let (result, kv, users) = {
            let mut tables = self.tables.write();
            (change(&mut tables), tables.kv.revision(), tables.users.revision())
        };
        for (sender, revision) in [(&self.revision, kv), (&self.users_revision, users)] {
            sender.send_if_modified(|published| std::mem::replace(published, revision) != revision);
        }
        result
    }
}
