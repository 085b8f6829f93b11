//! The name servers' state machine: applies commands to the tables, persists the changes and writes
//! checkpoints.
//!
//! Column families and keys (the values are messages from `name_command.proto`):
//!
//! ```text
//! groups   broker group                        -> NameGroupRecord
//! topics   broker group, 0, namespace, 0, name -> NameTopic
//! staged   broker group, 0, part u32 be        -> NameFull
//! kv       namespace, 0, key                   -> NameKvRecord
//! counters "kv"                                -> NameKvCounter
//! counters "acl"                               -> NameAclRecord
//! counters "user", 0, name                     -> User
//! ```
//!
//! Users have no family of their own, because older releases could not open a state that has one.
//!
//! Invariants:
//! - No name contains a zero byte, so keys are unambiguous.
//! - A frame's changes and its applied index are written in one batch.
//! - Readers see the tables and the stamp change atomically, before the batch is written, so they never wait
//!   for RocksDB. This is safe because the entry is committed and flushed, and is reapplied after a crash.

use std::sync::Arc;

use bytes::Bytes;
use mq_protocol::cluster::name_kv_result::Outcome as KvOutcome;
use mq_protocol::cluster::name_result::Outcome;
use mq_protocol::cluster::{
    NameFull, NameGroupRecord, NameKv, NameKvCounter, NameKvRecord, NameKvResult, NameResult, NameTopic,
};
use mq_protocol::feature_level;
use mq_raft::{
    Apply, ApplyDeps, ApplyError, CommittedFrame, FrameResults, RetentionFloor, encode_membership,
};
use mq_store::{
    Backend, CheckpointPolicy, CheckpointRecord, CommitLog, DigestSource, EntryId, FRAME_HEADER_LEN,
    FrameKind, GroupFiles, ItemView, LogIndex, LogOffset, State, StateStore, StoreError, WriteBatch, items,
};
use prost::Message;

use crate::acl::Users;
use crate::command::{self, Command, required_level};
use crate::kv::{self, KvTable};
use crate::name_state::{NameState, Tables};
use crate::route_changes::RouteChanges;
use crate::route_table::{Applied, Change, Group, RouteTable, topic_key};

/// The column families of the state.
pub const FAMILIES: &[&str] = &["groups", "topics", "staged", "kv", "counters"];
pub(crate) const GROUPS: usize = 0;
pub(crate) const TOPICS: usize = 1;
pub(crate) const STAGED: usize = 2;
pub(crate) const KV: usize = 3;
pub(crate) const COUNTERS: usize = 4;
const KV_COUNTER: &[u8] = b"kv";
/// Present once full reports have been requested at the level that stores placements.
const RESYNCED: &[u8] = b"resynced";

/// The name servers' state machine.
pub struct NameApply {
    store: Arc<StateStore>,
    state: NameState,
    log: CommitLog,
    files: Arc<GroupFiles>,
    /// End offset and chain checksum of the last frame applied by this process.
    last: Option<(LogOffset, u32)>,
    policy: CheckpointPolicy,
    retention: RetentionFloor,
    log_bytes_max: u64,
}

impl std::fmt::Debug for NameApply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NameApply").field("last", &self.last).finish_non_exhaustive()
    }
}

/// Opens the state at its latest checkpoint and publishes it in `state`. Later log entries are reapplied, and
/// the log is purged down to `log_bytes_max`.
///
/// # Errors
/// Fails if the state or the log is corrupt, or older than the checkpoint's record.
pub fn open(
    deps: ApplyDeps,
    backend: Backend,
    state: NameState,
    log_bytes_max: u64,
) -> Result<NameApply, ApplyError> {
    let ApplyDeps { log, files, dir, meta: _, fs, retention } = deps;
    let store = Arc::new(StateStore::open(fs, &dir.join("state"), FAMILIES, backend)?);
    store.check(&log, files.vote())?;
    let (table, kv, applied) = (load(&*store.state())?, load_kv(&*store.state())?, store.applied()?);
    let changes = RouteChanges::starting_at(applied.unwrap_or_default().index.0);
    let users = Users::load(&*store.state())?;
    let opened_latest_users =
        applied.is_some_and(|id| changes_users_after(&log, id.index).is_ok_and(|changes| !changes));
    state.update(|tables| *tables = Tables { table, changes, kv, users, opened_latest_users, applied });
    let policy = CheckpointPolicy::default();
    Ok(NameApply { store, state, log, files, last: None, policy, retention, log_bytes_max })
}

/// Returns whether a log entry after `index` changes users.
fn changes_users_after(log: &CommitLog, index: LogIndex) -> Result<bool, StoreError> {
    let (mut next, end) = (index.0 + 1, log.last().map_or(0, |last| last.index.0 + 1));
    while next < end {
        for placed in log.read(LogIndex(next), LogIndex(end), 1 << 20)? {
            let may_change = |item: Result<ItemView, _>| !item.is_ok_and(|item| item.kind != command::ACL);
            if placed.entry.kind == FrameKind::Items && items(&placed.entry.body).any(may_change) {
                return Ok(true);
            }
            next += 1;
        }
    }
    Ok(false)
}

impl NameApply {
    fn apply_frame(
        &mut self,
        tables: &mut Tables,
        frame: &CommittedFrame,
        batch: &mut WriteBatch,
        marks: &mut Vec<u64>,
    ) -> Result<FrameResults, ApplyError> {
        let mut results = Vec::new();
        match frame.kind {
            FrameKind::Items => {
                for item in items(&frame.body) {
                    let command = decode(&item?, frame.feature_level, frame.id)?;
                    results.push(apply_item(tables, command, frame.id, batch, marks));
                }
            }
            FrameKind::Membership => {
                batch.set_membership(&encode_membership(frame));
                resync(&*self.store.state(), tables, frame.feature_level, batch)?;
            }
            FrameKind::Blank => {}
        }
        let len = (FRAME_HEADER_LEN + frame.body.len()).next_multiple_of(8) as u64;
        self.last = Some((LogOffset(frame.offset.0 + len), frame.head_crc));
        self.policy.applied(len);
        Ok(results)
    }

    fn checkpoint(&mut self) -> Result<(), ApplyError> {
        let Some((log_end, chain)) = self.last else { return Ok(()) };
        let record = CheckpointRecord { vote: self.files.vote(), log_end, chain };
        self.policy.begun();
        self.store.checkpoint(None, record)?;
        if let Some(checkpointed) = self.store.checkpointed() {
            self.log.checkpointed(checkpointed.index);
            self.purge_log(checkpointed.index)?;
        }
        Ok(())
    }

    /// Releases the segments that are fully checkpointed and lie more than `log_bytes_max` before the end of
    /// the log.
    fn purge_log(&self, covered: LogIndex) -> Result<(), ApplyError> {
        let floor = self.log.end().0.saturating_sub(self.log_bytes_max);
        if floor <= self.log.physical_start().0 {
            return Ok(());
        }
        let segments = match self.log.outline(covered) {
            Ok(segments) => segments,
            Err(error @ StoreError::Io { .. }) if !error.is_unreadable() => return Err(error.into()),
            // A segment was dropped concurrently or is corrupt, which its readers handle. Purging is optional
            // and is retried at the next checkpoint.
            Err(error) => {
                tracing::warn!(%error, "skipped purging the log");
                return Ok(());
            }
        };
        let older = segments.windows(2).take_while(|pair| pair[1].base.0 <= floor).last();
        if let Some(pair) = older {
            self.retention.raise(pair[0].last.index, pair[1].base);
        }
        Ok(())
    }

    fn checkpoint_when_due(&mut self) -> Result<(), ApplyError> {
        if self.policy.due_in(&self.files) { self.checkpoint() } else { Ok(()) }
    }
}

impl Apply for NameApply {
    fn apply(
        &mut self,
        frames: &[CommittedFrame],
        results: &mut Vec<FrameResults>,
    ) -> Result<(), ApplyError> {
        let state = self.state.clone();
        for frame in frames {
            // One batch per frame: a digest mark sees the state after its own frame, however frames are grouped.
            let mut batch = WriteBatch::new();
            let mut marks = Vec::new();
            let frame_results = state.update(|tables| {
                let frame_results = self.apply_frame(tables, frame, &mut batch, &mut marks);
                tables.applied = Some(frame.id);
                frame_results
            })?;
            results.push(frame_results);
            batch.set_applied(frame.id);
            self.store.state().write(&batch)?;
            if !marks.is_empty() {
                let source = DigestSource {
                    index: frame.id.index,
                    state: self.store.state(),
                    families: FAMILIES,
                    log: self.log.clone(),
                    log_range: LogOffset::ALL,
                    queues: None,
                };
                state.digests().take(&marks, source);
            }
        }
        self.checkpoint_when_due()
    }

    fn required_level(&self) -> mq_raft::RequiredLevel {
        required_level
    }

    fn checkpoints(&self) -> Option<Arc<StateStore>> {
        Some(Arc::clone(&self.store))
    }

    fn idle(&mut self) -> Result<(), ApplyError> {
        self.checkpoint_when_due()
    }

    fn stop(&mut self) -> Result<(), ApplyError> {
        self.checkpoint()
    }
}

/// Decodes a command that exists at `level`. Anything else is skipped (`None`) at the base level and fatal above it.
fn decode(item: &ItemView, level: u32, id: EntryId) -> Result<Option<Command>, ApplyError> {
    let exists = required_level(item.kind, item.version).is_some_and(|required| required <= level);
    match Command::decode(item).filter(|_| exists) {
        None if level >= feature_level::STRICT_COMMANDS => Err(ApplyError::Other(format!(
            "cannot apply log entry {}: unknown or undecodable command: kind {}, version {}",
            id.index, item.kind, item.version
        ))),
        Some(Command::Report(mut report)) if level < feature_level::TOPIC_PLACEMENT => {
            // Members that do not know these fields drop them.
            let full = report.full.iter_mut().flat_map(|full| &mut full.topics);
            for topic in full.chain(report.increment.iter_mut().flat_map(|increment| &mut increment.changed))
            {
                topic.write_queues = 0;
                topic.placement.clear();
            }
            Ok(Some(Command::Report(report)))
        }
        command => Ok(command),
    }
}

/// Requests the fields that earlier reports lost at a lower level, once. A level is raised by a membership entry.
fn resync(
    state: &dyn State,
    tables: &mut Tables,
    level: u32,
    batch: &mut WriteBatch,
) -> Result<(), StoreError> {
    if level >= feature_level::TOPIC_PLACEMENT && state.get(COUNTERS, RESYNCED)?.is_none() {
        tables.table.apply_resync().iter().for_each(|change| persist(change, batch));
        batch.put(COUNTERS, RESYNCED, &[]);
    }
    Ok(())
}

/// Applies one item and returns its encoded result.
fn apply_item(
    tables: &mut Tables,
    command: Option<Command>,
    id: EntryId,
    batch: &mut WriteBatch,
    marks: &mut Vec<u64>,
) -> Bytes {
    let (group, outcome) = match command {
        Some(Command::Kv(command)) => return apply_kv(tables, &command, batch),
        Some(Command::Acl(request)) => return tables.users.apply(&request, batch).encode_to_vec().into(),
        Some(Command::Report(report)) => {
            let outcome =
                change_routes(tables, &report.broker_group, id, batch, |table| table.apply_report(&report));
            (report.broker_group, outcome)
        }
        Some(Command::Lost(lost)) => {
            let outcome =
                change_routes(tables, &lost.broker_group, id, batch, |table| table.apply_lost(&lost));
            (lost.broker_group, outcome)
        }
        Some(Command::Forget(forget)) => {
            let group = forget.broker_group;
            let outcome = change_routes(tables, &group, id, batch, |table| table.apply_forget(&group));
            (group, outcome)
        }
        Some(Command::DigestMark(mark)) => {
            marks.push(mark.mark);
            (String::new(), Outcome::Applied)
        }
        None => (String::new(), Outcome::Unknown),
    };
    encode_result(tables, outcome, &group, id)
}

fn change_routes(
    tables: &mut Tables,
    group: &str,
    id: EntryId,
    batch: &mut WriteBatch,
    apply: impl FnOnce(&mut RouteTable) -> Applied,
) -> Outcome {
    let before = tables.table.group(group).map(Group::routing_state);
    let Applied { outcome, changes } = apply(&mut tables.table);
    let after = tables.table.group(group).map(Group::routing_state);
    tables.changes.record(id.index.0, &changes, before != after);
    for change in &changes {
        persist(change, batch);
    }
    outcome
}

fn apply_kv(tables: &mut Tables, command: &NameKv, batch: &mut WriteBatch) -> Bytes {
    let outcome = tables.kv.apply(command);
    let name = (command.namespace.clone(), command.key.clone());
    let entry = tables.kv.get(&name);
    if outcome == kv::Outcome::Applied {
        let key = key(&name.0, name.1.as_bytes());
        match entry {
            Some(kv::Entry { value, revision, created }) => {
                let record = NameKvRecord { value: value.clone(), revision: *revision, created: *created };
                batch.put(KV, &key, &record.encode_to_vec());
            }
            None => batch.delete(KV, &key),
        }
        let counter = NameKvCounter { revision: tables.kv.revision() };
        batch.put(COUNTERS, KV_COUNTER, &counter.encode_to_vec());
    }
    let outcome = match outcome {
        kv::Outcome::Applied => KvOutcome::Applied,
        kv::Outcome::Unchanged => KvOutcome::Unchanged,
        kv::Outcome::Mismatch => KvOutcome::Mismatch,
        kv::Outcome::Full => KvOutcome::Full,
    };
    let kv::Entry { value, revision, created } = entry.cloned().unwrap_or_default();
    let result = NameKvResult {
        outcome: outcome.into(),
        revision: tables.kv.revision(),
        present: entry.is_some(),
        value,
        key_revision: revision,
        created,
    };
    result.encode_to_vec().into()
}

fn encode_result(tables: &Tables, outcome: Outcome, group: &str, id: EntryId) -> Bytes {
    let record = tables.table.group(group).map(|group| group.record());
    let result = NameResult {
        outcome: outcome.into(),
        view_index: record.map_or(0, |record| record.view_index),
        has_view: record.is_some_and(|record| record.has_view),
        term: id.term.0,
        index: id.index.0,
    };
    result.encode_to_vec().into()
}

fn key(group: &str, rest: &[u8]) -> Vec<u8> {
    [group.as_bytes(), &[0], rest].concat()
}

/// Adds a change to `batch`, in the layout that [`load`] reads.
fn persist(change: &Change, batch: &mut WriteBatch) {
    match change {
        Change::Group(record) => batch.put(GROUPS, record.broker_group.as_bytes(), &record.encode_to_vec()),
        Change::GroupGone(group) => batch.delete(GROUPS, group.as_bytes()),
        Change::Topic { group, topic } => {
            let topic_key = topic_key(&topic.namespace, &topic.name);
            batch.put(TOPICS, &key(group, topic_key.as_bytes()), &topic.encode_to_vec());
        }
        Change::TopicGone { group, key: topic } => batch.delete(TOPICS, &key(group, topic.as_bytes())),
        Change::Staged { group, full } => {
            batch.put(STAGED, &key(group, &full.part.to_be_bytes()), &full.encode_to_vec());
        }
        Change::StagedGone { group, part } => batch.delete(STAGED, &key(group, &part.to_be_bytes())),
    }
}

fn load(state: &dyn State) -> Result<RouteTable, ApplyError> {
    let records: Vec<(String, NameGroupRecord)> = rows(state, GROUPS)?;
    let topics: Vec<(String, NameTopic)> = rows(state, TOPICS)?;
    let staged: Vec<(String, NameFull)> = rows(state, STAGED)?;
    Ok(RouteTable::load(records.into_iter().map(|(_, record)| record).collect(), topics, staged))
}

fn load_kv(state: &dyn State) -> Result<KvTable, ApplyError> {
    let mut records = Vec::new();
    let mut unreadable = None;
    state.scan(KV, &[], None, &mut |key, value| {
        let name = std::str::from_utf8(key).ok().and_then(|key| key.split_once('\0'));
        match (name, NameKvRecord::decode(value)) {
            (Some((namespace, key)), Ok(record)) => {
                records.push(((namespace.to_owned(), key.to_owned()), record));
            }
            _ => unreadable = Some(key.escape_ascii().to_string()),
        }
        unreadable.is_none()
    })?;
    let counter = match state.get(COUNTERS, KV_COUNTER)? {
        None => Ok(NameKvCounter::default()),
        Some(bytes) => NameKvCounter::decode(&bytes[..]),
    };
    match (unreadable, counter) {
        (None, Ok(NameKvCounter { revision })) => Ok(KvTable::load(records, revision)),
        (Some(key), _) => {
            Err(ApplyError::Other(format!("state family {}: unreadable row {key:?}", FAMILIES[KV])))
        }
        (None, Err(error)) => Err(ApplyError::Other(format!("state family {}: {error}", FAMILIES[COUNTERS]))),
    }
}

/// Returns all rows of a family, each with the broker group that prefixes its key.
fn rows<T: Message + Default>(state: &dyn State, family: usize) -> Result<Vec<(String, T)>, ApplyError> {
    let mut rows = Vec::new();
    let mut corrupt = None;
    state.scan(family, &[], None, &mut |key, value| {
        let group = key.split(|byte| *byte == 0).next().unwrap_or_default();
        match (std::str::from_utf8(group), T::decode(value)) {
            (Ok(group), Ok(row)) => rows.push((group.to_owned(), row)),
            _ => corrupt = Some(key.escape_ascii().to_string()),
        }
        corrupt.is_none()
    })?;
    match corrupt {
        Some(key) => {
            Err(ApplyError::Other(format!("state family {}: unreadable row {key:?}", FAMILIES[family])))
        }
        None => Ok(rows),
    }
}

#[cfg(test)]
mod tests;
