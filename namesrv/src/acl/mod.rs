//! Users and their access rules.
//!
//! The table is deterministic. Invariants:
//! - A request applies all its changes or none, and increments the revision by one if the table differs afterwards.
//! - A user's rules are ordered by policy and resource, and no two have the same pair.
//! - A request whose id is remembered is not applied again, so a late copy cannot undo a later change.

mod draft;
pub(crate) mod install;
mod validate;

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use mq_protocol::acl::TABLE_BYTES_LIMIT;
use mq_protocol::cluster::acl_change::Change;
use mq_protocol::cluster::name_acl_result::Outcome;
use mq_protocol::cluster::{AclTable, ChangeAclRequest, NameAclRecord, NameAclResult, User, name_acl_record};
use mq_raft::ApplyError;
use mq_store::{FileSystem, State, StoreError, WriteBatch};
use prost::Message;
use sha2::{Digest, Sha256};

use self::draft::Draft;
pub(crate) use self::validate::validate;
use crate::state_machine::COUNTERS;

/// Number of request ids that are remembered. It affects apply, so changing it requires a new feature level.
const REQUESTS_KEPT: usize = 1_024;
/// The largest encoding of a table's revision.
const REVISION_BYTES: usize = 11;
pub(crate) const RECORD_KEY: &[u8] = b"acl";
pub(crate) const USER_PREFIX: &[u8] = b"user\0";
const USERS_END: &[u8] = b"user\x01";

/// All users, in memory.
#[derive(Debug, Default)]
pub struct Users {
    by_name: BTreeMap<String, User>,
    record: NameAclRecord,
    /// The encoded size of the users within an [`AclTable`].
    bytes: usize,
    /// Built on first use, so that replaying the log does not copy the table for every entry.
    published: OnceLock<Arc<Published>>,
}

/// The table as nodes receive it, with the secrets.
#[derive(Debug)]
pub(crate) struct Published {
    pub table: AclTable,
    pub digest: Bytes,
}

fn size(user: &User) -> usize {
    let len = user.encoded_len();
    1 + prost::length_delimiter_len(len) + len
}

impl Users {
    /// Reads the rows that [`Self::apply`] wrote.
    pub(crate) fn load(state: &dyn State) -> Result<Self, ApplyError> {
        let unreadable = |key: &[u8]| {
            ApplyError::Other(format!("state family counters: unreadable row \"{}\"", key.escape_ascii()))
        };
        let (mut by_name, mut scanned) = (BTreeMap::new(), Ok(()));
        state.scan(COUNTERS, USER_PREFIX, Some(USERS_END), &mut |key, value| {
            match User::decode(value) {
                Ok(user) => drop(by_name.insert(user.name.clone(), user)),
                Err(_) => scanned = Err(unreadable(key)),
            }
            scanned.is_ok()
        })?;
        scanned?;
        let record = state.get(COUNTERS, RECORD_KEY)?.unwrap_or_default();
        let record = NameAclRecord::decode(&record[..]).map_err(|_| unreadable(RECORD_KEY))?;
        Ok(Self { bytes: by_name.values().map(size).sum(), by_name, record, published: OnceLock::new() })
    }

    /// Returns the number of requests that have changed the table.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.record.revision
    }

    /// Returns the named user, or all users if `name` is empty, without secrets.
    #[must_use]
    pub fn list(&self, name: &str) -> AclTable {
        let selected = self.by_name.values().filter(|user| name.is_empty() || user.name == name);
        let users = selected.map(|user| User { secret: None, ..user.clone() }).collect();
        AclTable { revision: self.revision(), users }
    }

    pub(crate) fn published(&self) -> Arc<Published> {
        Arc::clone(self.published.get_or_init(|| {
            let table =
                AclTable { revision: self.revision(), users: self.by_name.values().cloned().collect() };
            let digest = Sha256::digest(table.encode_to_vec()).to_vec().into();
            Arc::new(Published { table, digest })
        }))
    }

    /// Applies a validated request and adds the changed rows to `batch`.
    pub(crate) fn apply(&mut self, request: &ChangeAclRequest, batch: &mut WriteBatch) -> NameAclResult {
        if let Some(first) = self.record.recent.iter().find(|recent| recent.id == request.request_id) {
            return first.result.unwrap_or_default();
        }
        let result = self.change(request, batch);
        let result = NameAclResult { revision: self.revision(), ..result };
        if !request.request_id.is_empty() {
            // A copy, because the id shares the memory of its frame.
            let id = Bytes::copy_from_slice(&request.request_id);
            let recent = &mut self.record.recent;
            recent.push(name_acl_record::Request { id, result: Some(result) });
            recent.drain(..recent.len().saturating_sub(REQUESTS_KEPT));
        }
        batch.put(COUNTERS, RECORD_KEY, &self.record.encode_to_vec());
        result
    }

    fn change(&mut self, request: &ChangeAclRequest, batch: &mut WriteBatch) -> NameAclResult {
        let result = |outcome: Outcome| NameAclResult { outcome: outcome.into(), ..NameAclResult::default() };
        let mut drafts = BTreeMap::new();
        for (position, change) in (0..).zip(&request.changes) {
            let name = change.user.as_str();
            let draft = drafts.entry(name).or_insert_with(|| Draft::new(self.by_name.get(name)));
            if let Err(outcome) = draft.change(change) {
                return NameAclResult { change: position, ..result(outcome) };
            }
        }
        let finished = drafts.into_iter().map(|(name, draft)| (name, draft.finish()));
        let changed: Vec<_> =
            finished.filter(|(name, user)| user.as_ref() != self.by_name.get(*name)).collect();
        if changed.is_empty() {
            return result(Outcome::Unchanged);
        }
        let removed: usize = changed.iter().filter_map(|(name, _)| self.by_name.get(*name)).map(size).sum();
        let added: usize = changed.iter().filter_map(|(_, user)| user.as_ref()).map(size).sum();
        let bytes = self.bytes - removed + added;
        // A full table must not prevent disabling a user, which adds a field.
        if bytes + REVISION_BYTES > TABLE_BYTES_LIMIT && added > removed && !only_revokes(request) {
            return NameAclResult { bytes: (bytes + REVISION_BYTES) as u64, ..result(Outcome::Full) };
        }
        for (name, user) in changed {
            let key = [USER_PREFIX, name.as_bytes()].concat();
            if let Some(user) = user {
                batch.put(COUNTERS, &key, &user.encode_to_vec());
                self.by_name.insert(name.to_owned(), user);
            } else {
                batch.delete(COUNTERS, &key);
                self.by_name.remove(name);
            }
        }
        (self.bytes, self.published) = (bytes, OnceLock::new());
        self.record.revision += 1;
        result(Outcome::Applied)
    }
}

/// Returns whether a request only deletes users or rules, or disables users. It affects apply.
pub(crate) fn only_revokes(request: &ChangeAclRequest) -> bool {
    request.changes.iter().all(|change| match &change.change {
        Some(Change::DeleteUser(_) | Change::DeleteRules(_)) => true,
        Some(Change::UpdateUser(update)) => {
            update.disabled == Some(true) && update.secret.is_none() && update.r#type.is_none()
        }
        _ => false,
    })
}

/// Creates the Raft group's directory and closes it to other users. This precedes the first user, because secrets
/// reach the log and staged snapshots before they are applied.
pub(crate) fn protect_directory(fs: &dyn FileSystem, directory: &Path) -> Result<(), StoreError> {
    mq_store::fs::create_dir_durably(fs, directory)?;
    // Only the owner can change the mode, and a directory of another owner may be in use through its group.
    if let Err(error) = std::fs::set_permissions(directory, std::fs::Permissions::from_mode(0o700)) {
        tracing::warn!(path = %directory.display(), %error, "failed to restrict the directory that stores secrets to its owner");
    }
    Ok(())
}
