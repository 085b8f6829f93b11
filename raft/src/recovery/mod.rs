//! Forced recovery: makes one stopped member the only voter of a group that continues its log under a new UUID.
//!
//! The log is kept whole, including entries that were not known to be committed. The steps are ordered so that a crash
//! leaves either the old member or a node that cannot lead, and the recovery can be repeated in both cases.

pub mod command;
pub(crate) mod fence;
pub(crate) mod first_start;
mod lineage;
pub(crate) mod marker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use mq_protocol::feature_level::LATEST;
use mq_runtime::random::Random;
use mq_store::commit_log::{FlushCallback, FrameKind};
use mq_store::{
    AppendEntry, BodyBuilder, CommitLog, EncodedItem, EntryId, FileSystem, GroupFiles, GroupMeta, LogEntry,
    LogIndex, StoreError, VoteRecord,
};

pub use self::lineage::supersedes;
use crate::apply::{ApplyDeps, MakeApply, RecoveryMarker, RetentionFloor};
use crate::config::{GroupConfig, LATER_IDS, Role};
use crate::error::{ApplyError, StartError};
use crate::log::open_log;
use crate::membership::{codec, feature_level, peers_file};
use crate::snapshot::pin::stored_members;
use crate::types::{EncodedMembers, Entry, Location, LogId, Members, Node, Payload};

/// Terms are skipped because clients and name servers may have seen later ones than this member.
const SKIPPED_TERMS: u64 = 1_000_000;
const READ_BYTES: usize = 4 << 20;
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Where the directory of a [`Recovery`] comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A member of a group that has lost its majority. The new group replaces that one and fences its members.
    Survivor,
    /// A backup. The new group is independent of the original, which may keep running.
    Backup,
}

/// A stopped member whose log and state have opened.
#[derive(Debug)]
pub struct Recovery {
    config: GroupConfig,
    files: Arc<GroupFiles>,
    log: CommitLog,
    last: EntryId,
    members: Members,
    marker: Option<RecoveryMarker>,
    /// The segments whose kept files may exist only on other members.
    missing_segments: u64,
}

impl Recovery {
    /// Opens the group in `config.dir` as a start would, without comparing its identity with `config`. The caller holds the
    /// [`DataLock`](mq_store::DataLock). Blocks.
    ///
    /// # Errors
    /// Fails if the directory is corrupt, or holds a witness or no entries.
    pub fn open(
        config: &GroupConfig,
        fs: &Arc<dyn FileSystem>,
        make_apply: &MakeApply,
    ) -> Result<Self, StartError> {
        let unusable = |reason: &str| StartError::Config(format!("{} {reason}", config.dir.display()));
        let empty = || unusable("holds no log; recover from a member that has one");
        if !fs.exists(&config.dir.join("commitlog"))? {
            return Err(empty());
        }
        let files = Arc::new(GroupFiles::open(Arc::clone(fs), &config.dir)?);
        let meta = files.meta().filter(|meta| !meta.group_uuid.is_empty()).ok_or_else(empty)?;
        if meta.witness || config.is_witness() {
            return Err(unusable("belongs to a witness, which stores no messages"));
        }
        let known_level = peers_file::load(&files).values().map(|known| known.feature_level).max();
        feature_level::check_supported(known_level.unwrap_or(0), LATEST)?;
        let log = open_log(&files, config)?;
        let last = log.last().or(log.purged()).ok_or_else(empty)?;
        let state = make_apply(ApplyDeps {
            log: log.clone(),
            dir: config.dir.clone(),
            meta: files.meta().unwrap_or_default(),
            fs: Arc::clone(fs),
            files: Arc::clone(&files),
            retention: RetentionFloor::default(),
        })?;
        let members = match (last_logged_members(&log, state.applied()?)?, state.membership()?) {
            (Some(members), _) => members,
            (None, Some(stored)) => stored_members(&stored).map_err(ApplyError::Other)?.membership().clone(),
            (None, None) => return Err(empty()),
        };
        feature_level::check_supported(feature_level::from_members(&members), LATEST)?;
        let missing =
            |store: Arc<mq_store::StateStore>| Some(store.kept_files()?.missing_below(log.physical_start()));
        let (marker, missing_segments) =
            (state.recovery_marker(), state.checkpoints().and_then(missing).unwrap_or(0));
        Ok(Self { config: config.clone(), files, log, last, members, marker, missing_segments })
    }

    fn meta(&self) -> GroupMeta {
        self.files.meta().unwrap_or_default()
    }

    /// Makes the node of the configuration the group's only member, under the configured cluster name, node name and
    /// addresses. Returns the group's new UUID. Blocks.
    ///
    /// # Errors
    /// Fails if the disk does. The recovery can then be repeated.
    pub fn take_over(self, origin: Origin, random: &Random) -> Result<String, StartError> {
        let GroupMeta { group_uuid, store_id, .. } = self.meta();
        let Self { config, files, log, last, members, marker, .. } = self;
        let own = config.me()?;
        let index = last.index.0 + 1 + u64::from(marker.is_some());
        let id = LATER_IDS + index;
        let term = files.vote().map_or(0, |vote| vote.term).max(last.term.0) + SKIPPED_TERMS;
        let uuid = lineage::successor(&fence::load(&files)?.unwrap_or(group_uuid), origin, random);
        if origin == Origin::Survivor {
            // A survivor of an earlier recovery knows the other hosts only from its settings.
            let logged = members.nodes().map(|(_, node)| node.raft_address.as_str());
            let all = logged.chain(config.members.iter().map(|member| member.raft_address.as_str()));
            first_start::record(&files, all.filter(|address| *address != own.raft_address))?;
        }
        let node = Node {
            node: own.node.clone(),
            raft_address: own.raft_address.clone(),
            api_address: own.api_address.clone(),
            client_address: own.client_address.clone(),
            role: Role::Data,
            store_id,
            feature_level: feature_level::from_members(&members),
        };
        let members = Members::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, node)]))
            .map_err(|error| StartError::Raft(error.to_string()))?;
        // Before the log changes, so that the old members can never replicate what follows.
        files.update_meta(|meta| {
            meta.cluster.clone_from(&config.cluster);
            meta.group_uuid.clone_from(&uuid);
            meta.node.clone_from(&own.node);
            meta.members = vec![own.node.clone()];
            (meta.node_id, meta.joined, meta.lost_tail) = (id, true, None);
        })?;
        fence::remove(&files)?;
        durably(|done| {
            log.save_vote(VoteRecord { term, node: id, committed: false }, done);
            Ok(())
        })?;
        // Before the membership, so that the node cannot lead without it.
        if let Some(marker) = marker {
            append_commands(&log, last, &marker(LogIndex(last.index.0 + 1), random.u64()))?;
        }
        let entry = Entry {
            log_id: LogId::new_term_index(term, index),
            payload: Payload::Membership(EncodedMembers::encode(members.clone())),
            location: Location::New,
        };
        durably(|done| log.append(vec![entry.into_append()], done))?;
        peers_file::save(&files, &members)?;
        log.stop();
        Ok(uuid)
    }
}

/// Returns the newest membership among the entries after `applied`.
fn last_logged_members(log: &CommitLog, applied: Option<EntryId>) -> Result<Option<Members>, StartError> {
    let (Some(first), Some(last)) = (log.first(), log.last()) else { return Ok(None) };
    let mut next = applied.map_or(0, |id| id.index.0 + 1).max(first.index.0);
    let mut newest = None;
    while next <= last.index.0 {
        for placed in log.read(LogIndex(next), LogIndex(last.index.0 + 1), READ_BYTES)? {
            next = placed.entry.index.0 + 1;
            if placed.entry.kind == FrameKind::Membership {
                newest = Some(placed.entry.body);
            }
        }
    }
    let decoded = newest.map(|body| codec::decode(&body)).transpose();
    Ok(decoded.map_err(|error| ApplyError::Other(error.to_string()))?)
}

/// Durably appends one entry after `last`, in the same term and without advancing the group's clocks. Returns its id.
pub(crate) fn append_commands(
    log: &CommitLog,
    last: EntryId,
    commands: &[EncodedItem],
) -> Result<EntryId, StoreError> {
    let (store_time, lease_time) =
        log.last_items(None)?.map_or((0, 0), |times| (times.store_time, times.lease_time));
    let (id, mut body) = (EntryId::new(last.term.0, last.index.0 + 1), BodyBuilder::new());
    for command in commands {
        body.push(command);
    }
    let entry = LogEntry::new(FrameKind::Items, id, body.finish().body);
    let entry = LogEntry { store_time, lease_time, count: commands.len() as u32, ..entry };
    durably(|done| log.append(vec![AppendEntry { entry, expected_head_crc: None }], done))?;
    Ok(id)
}

/// Submits an operation to the log writer and waits until it is durable.
pub(crate) fn durably(
    submit: impl FnOnce(FlushCallback) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let (done, flushed) = sync_channel(1);
    submit(Box::new(move |result| drop(done.send(result))))?;
    flushed.recv().unwrap_or(Err(StoreError::Stopped))
}
