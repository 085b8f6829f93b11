//! One-time bootstrap of a group.
//!
//! ```text
//! directory ──► store id ──► identity synced ──► `joined` synced ──► first vote or entry
//!                            (UUID, members, sizes)
//! ```
//! The first member in the list proposes the identity once *all* members report that they are empty and have
//! the same list. It syncs the identity before proposing, and the others before responding *ready*. Then it
//! initializes Raft.
//!
//! Invariants:
//! - A node without an identity whose peer has joined was wiped. It must not vote again under its old id.
//! - Before `joined`, a node has neither voted nor stored an entry, so every earlier step may be repeated
//!   after a crash.
//! - A node with `joined` but no vote and no entry crashed in between and joins again. Otherwise the first
//!   member could wait forever for an entry that only it can propose.
//! - A node started with `--join` and an empty directory skips bootstrap and waits for the leader's
//!   invitation ([`Bootstrap::handle_invite`]).

mod form;

use std::sync::Arc;

use mq_protocol::cluster as wire;
use mq_runtime::random::Random;
use mq_store::StoreError;
use mq_store::commit_log::{CommitLog, CommitLogConfig};
use mq_store::{GroupFiles, GroupMeta};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::config::{GroupConfig, LATER_IDS, MAX_FRAME, MemberConfig, NodeId, Role};
use crate::error::{IdentityMismatch, StartError};
use crate::log::vote;
use crate::membership::codec::role_to_wire;
use crate::network::local::Local;
use crate::recovery::fence;

pub(crate) use form::{Start, form};

/// This member's bootstrap state. Lives as long as the group, to respond to probes.
#[derive(Debug)]
pub(crate) struct Bootstrap {
    files: Arc<GroupFiles>,
    cluster: String,
    group: String,
    /// This node's record from its settings, without node id and store id.
    own: wire::Member,
    /// With an empty directory, wait to be added instead of bootstrapping.
    join: bool,
    members: Vec<wire::Member>,
    formed: watch::Sender<bool>,
    saving: Mutex<()>,
    waiting_for: Mutex<String>,
}

impl Bootstrap {
    /// Checks the directory against the settings, and creates a store id if it is new.
    pub(crate) fn open(
        files: Arc<GroupFiles>,
        config: &GroupConfig,
        random: &Random,
    ) -> Result<Self, StartError> {
        // Must come first: during an unfinished install the log directory may be missing without having been
        // wiped.
        mq_store::snapshot::finish_install(&files)?;
        if let Some(successor) = fence::load(&files)? {
            return Err(fence::error(&files, &successor).into());
        }
        let own = config.me()?;
        let me = if config.join { 0 } else { own.id };
        let witness = config.is_witness();
        let mut meta = match files.meta() {
            Some(meta) if !meta.store_id.is_empty() => meta,
            _ => {
                let meta = GroupMeta {
                    cluster: config.cluster.clone(),
                    group: config.group.clone(),
                    node_id: me,
                    node: config.node_name.clone(),
                    store_id: random.uuid(),
                    witness,
                    ..GroupMeta::default()
                };
                if has_log(&files)? || files.vote().is_some() {
                    let missing = IdentityMismatch {
                        place: files.meta_path().display().to_string(),
                        ..mismatch(&files, "identity", "one for the existing log", "none")
                    };
                    return Err(missing.into());
                }
                files.save_meta(&meta)?;
                meta
            }
        };
        if meta.group_uuid.is_empty()
            && !meta.joined
            && files.vote().is_none()
            && (meta.node_id, meta.witness) != (me, witness)
        {
            // The node never joined a group, so its id and role may still change.
            (meta.node_id, meta.node, meta.witness) = (me, config.node_name.clone(), witness);
            files.save_meta(&meta)?;
        }
        check_meta(&files, &meta, config, own.id)?;
        if meta.joined && never_participated(&files, &meta)? {
            files.update_meta(|meta| meta.joined = false)?;
        }
        let members = config.members.iter().map(listed_record).collect();
        Ok(Self {
            files,
            cluster: config.cluster.clone(),
            group: config.group.clone(),
            own: own_record(own),
            join: config.join,
            members,
            formed: watch::channel(!meta.group_uuid.is_empty()).0,
            saving: Mutex::default(),
            waiting_for: Mutex::default(),
        })
    }

    pub(crate) fn configured_members(&self) -> Vec<wire::Member> {
        self.members.clone()
    }

    pub(crate) fn awaits_invitation(&self) -> bool {
        self.join && self.meta().group_uuid.is_empty()
    }

    /// Returns this node's record with its persisted node id and store id.
    pub(crate) fn own_record(&self) -> wire::Member {
        let GroupMeta { node_id: id, store_id, .. } = self.meta();
        wire::Member { id, store_id, ..self.own.clone() }
    }

    pub(crate) fn meta(&self) -> GroupMeta {
        self.files.meta().unwrap_or_default()
    }

    pub(crate) fn waiting_for(&self) -> String {
        self.waiting_for.lock().clone()
    }

    pub(crate) fn set_waiting_for(&self, text: String) {
        let mut waiting_for = self.waiting_for.lock();
        if *waiting_for != text {
            if !text.is_empty() {
                tracing::info!(group = %self.group, "waiting for {text}");
            }
            *waiting_for = text;
        }
    }

    pub(crate) fn identity(&self) -> Option<wire::GroupIdentity> {
        let GroupMeta { cluster, group, group_uuid, members, segment_size, frame_limit, .. } = self.meta();
        (!group_uuid.is_empty()).then_some(wire::GroupIdentity {
            cluster,
            group,
            group_uuid,
            members,
            segment_size,
            frame_limit,
        })
    }

    pub(crate) fn probe_response(&self, header: wire::RaftHeader) -> wire::ProbeResponse {
        let joined = self.meta().joined;
        wire::ProbeResponse {
            header: Some(header),
            members: self.members.clone(),
            joined,
            empty: !joined,
            identity: self.identity(),
            member: Some(self.own_record()),
            health: None,
        }
    }

    /// Adopts a proposed identity. Returns `None` once it is durable, or the reason for rejecting it.
    pub(crate) async fn accept(
        self: &Arc<Self>,
        identity: wire::GroupIdentity,
        local: &Arc<Local>,
    ) -> Option<String> {
        let (this, local) = (self.clone(), local.clone());
        let accepted = tokio::task::spawn_blocking(move || this.accept_blocking(&identity, &local)).await;
        accepted.unwrap_or_else(|error| Err(error.to_string())).err()
    }

    fn accept_blocking(&self, identity: &wire::GroupIdentity, local: &Local) -> Result<(), String> {
        let _guard = self.saving.lock();
        let wire::GroupIdentity { cluster, group, group_uuid, members, .. } = identity;
        let names: Vec<_> = self.members.iter().map(|m| m.node.clone()).collect();
        if *cluster != self.cluster || *group != self.group || *members != names {
            return Err(format!(
                "is {}/{} of [{}], not {cluster}/{group} of [{}]",
                self.cluster,
                self.group,
                names.join(", "),
                members.join(", ")
            ));
        }
        check_sizes(identity)?;
        match self.identity() {
            // A witness stores sizes of its own.
            Some(own) if own == *identity || (self.meta().witness && own.group_uuid == *group_uuid) => {
                return Ok(());
            }
            Some(own) => return Err(format!("has the identity {}, not {group_uuid}", own.group_uuid)),
            None => {}
        }
        self.become_member(identity, local, None)
    }

    /// Persists the identity and, for an invited node, its id.
    fn become_member(
        &self,
        identity: &wire::GroupIdentity,
        local: &Local,
        id: Option<NodeId>,
    ) -> Result<(), String> {
        let saved = self.files.update_meta(|meta| {
            meta.group_uuid.clone_from(&identity.group_uuid);
            meta.members.clone_from(&identity.members);
            (meta.segment_size, meta.frame_limit) = match meta.witness {
                true => crate::witness::log_layout(identity.segment_size, identity.frame_limit),
                false => (identity.segment_size, identity.frame_limit),
            };
            meta.chain_start = CommitLogConfig::for_group(meta).chain_start;
            meta.node_id = id.unwrap_or(meta.node_id);
        });
        saved.map_err(|e| e.to_string())?;
        local.set_uuid(&identity.group_uuid);
        if let Some(id) = id {
            local.set_me(id);
        }
        self.formed.send_replace(true);
        Ok(())
    }

    /// Handles the leader's invitation, which gives this node its id and the group's identity.
    ///
    /// Both are durable before the node responds *ready*, and a directory holds one id for its whole
    /// lifetime. When invited again, after a leader crash or after being removed with its log and vote
    /// intact, the node returns that id.
    pub(crate) async fn handle_invite(
        self: &Arc<Self>,
        request: wire::InviteRequest,
        local: &Arc<Local>,
    ) -> wire::InviteResponse {
        let (this, local) = (self.clone(), local.clone());
        let result = tokio::task::spawn_blocking(move || this.handle_invite_blocking(&request, &local)).await;
        let refused = result.unwrap_or_else(|error| Err(error.to_string())).err();
        wire::InviteResponse {
            header: None,
            ready: refused.is_none(),
            refused: refused.unwrap_or_default(),
            member: Some(self.own_record()),
        }
    }

    fn handle_invite_blocking(&self, request: &wire::InviteRequest, local: &Local) -> Result<(), String> {
        let _guard = self.saving.lock();
        let wire::InviteRequest { header, node, id, identity } = request;
        let uuid = header.as_ref().map_or("", |header| header.group_uuid.as_str());
        let own = self.meta();
        if *node != self.own.node {
            return Err(format!("this is node {} with id {}, not {node}", self.own.node, local.me()));
        }
        if own.group_uuid == uuid && !uuid.is_empty() {
            return match own.node_id {
                0 => Err("has no id in this group".to_owned()),
                _ => Ok(()),
            };
        }
        if !own.group_uuid.is_empty() {
            return Err(format!("is node {} of the group {}, not of {uuid}", own.node_id, own.group_uuid));
        }
        if !self.join {
            return Err("is not waiting to be added: start it with --join and an empty directory".to_owned());
        }
        let Some(identity) = identity.as_ref().filter(|_| *id != 0) else { return Ok(()) };
        if identity.cluster != self.cluster || identity.group != self.group || identity.group_uuid != uuid {
            let (cluster, group) = (&identity.cluster, &identity.group);
            return Err(format!("is {}/{}, not {cluster}/{group} of {uuid}", self.cluster, self.group));
        }
        if *id <= LATER_IDS {
            return Err(format!("invalid id {id} for an added member: must be above {LATER_IDS}"));
        }
        check_sizes(identity)?;
        self.become_member(identity, local, Some(*id))
    }
}

fn check_sizes(identity: &wire::GroupIdentity) -> Result<(), String> {
    let wire::GroupIdentity { group_uuid, segment_size, frame_limit, .. } = identity;
    if group_uuid.is_empty() || *frame_limit > MAX_FRAME || *segment_size < u64::from(*frame_limit) {
        return Err(format!("invalid identity: segment size {segment_size}, frame limit {frame_limit}"));
    }
    Ok(())
}

/// Returns the parts of a member's settings that must be equal on all founding members.
fn listed_record(member: &MemberConfig) -> wire::Member {
    wire::Member {
        id: member.id,
        node: member.node.clone(),
        raft_address: member.raft_address.clone(),
        // The first release compares records without a role.
        role: if member.role == Role::Data { 0 } else { role_to_wire(member.role) },
        ..wire::Member::default()
    }
}

fn own_record(own: &MemberConfig) -> wire::Member {
    let MemberConfig { id: _, node, raft_address, api_address, client_address, role } = own.clone();
    wire::Member {
        id: 0,
        node,
        raft_address,
        api_address,
        client_address,
        role: role_to_wire(role),
        store_id: String::new(),
        feature_level: 0,
    }
}

/// Returns whether no vote or entry was ever durable here. Then the node has made no promise, because it
/// syncs a vote before it campaigns or first responds to a candidate or leader.
fn never_participated(files: &Arc<GroupFiles>, meta: &GroupMeta) -> Result<bool, StoreError> {
    if files.vote().as_ref().and_then(vote::from_record).is_some() {
        return Ok(false);
    }
    let config = CommitLogConfig {
        segment_size: meta.segment_size,
        frame_limit: meta.frame_limit,
        ring_bytes: 0,
        write_batch_bytes: meta.frame_limit as usize,
        chain_start: meta.chain_start,
        ..CommitLogConfig::default()
    };
    let (log, _) = CommitLog::open(files.clone(), config, None)?;
    let empty = log.last().or(log.purged()).is_none();
    log.stop();
    Ok(empty)
}

fn has_log(files: &GroupFiles) -> Result<bool, StoreError> {
    let log_dir = files.dir().join("commitlog");
    Ok(files.fs().exists(&log_dir)? && !files.fs().read_dir(&log_dir)?.is_empty())
}

fn mismatch(
    files: &GroupFiles,
    what: &'static str,
    expected: impl ToString,
    found: impl ToString,
) -> IdentityMismatch {
    let (expected, found) = (expected.to_string(), found.to_string());
    IdentityMismatch { place: files.dir().display().to_string(), what, expected, found }
}

fn check_meta(
    files: &GroupFiles,
    meta: &GroupMeta,
    config: &GroupConfig,
    me: NodeId,
) -> Result<(), StartError> {
    if meta.cluster != config.cluster {
        return Err(mismatch(files, "cluster", &config.cluster, &meta.cluster).into());
    }
    if meta.group != config.group {
        return Err(mismatch(files, "group", &config.group, &meta.group).into());
    }
    if meta.witness != config.is_witness() {
        let role = |witness| if witness { Role::Witness } else { Role::Data }.as_str();
        return Err(mismatch(files, "role", role(config.is_witness()), role(meta.witness)).into());
    }
    let added_later = meta.node_id > LATER_IDS;
    if added_later && meta.node != config.node_name {
        return Err(mismatch(files, "node", &config.node_name, &meta.node).into());
    }
    let founding_member = !added_later && !meta.group_uuid.is_empty();
    if founding_member && meta.node_id != me {
        return Err(mismatch(files, "node id", me, meta.node_id).into());
    }
    let names = config.member_names();
    if founding_member && meta.members != names {
        let found = format!("[{}]", meta.members.join(", "));
        return Err(mismatch(files, "member list", format!("[{}]", names.join(", ")), found).into());
    }
    // A member that voted and crashed before its first entry has a log directory, although an empty one.
    let log_dir = files.fs().exists(&files.dir().join("commitlog"))?;
    if meta.joined && (files.vote().is_none() || !log_dir) {
        let (name, found) =
            if files.vote().is_none() { ("raft/vote", "no vote") } else { ("commitlog", "no log") };
        let missing = IdentityMismatch {
            place: files.dir().join(name).display().to_string(),
            ..mismatch(files, "content", "vote and log of a member", found)
        };
        return Err(missing.into());
    }
    Ok(())
}
