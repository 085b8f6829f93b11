//! State that the components of a group share.
//!
//! Components borrow a [`Context`] and never see the group that owns it. Starting and stopping belong to `group`; the one
//! operation that a component needs from there is [`Owner::restart`].

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use futures::future::BoxFuture;
use mq_store::fs::FileSystem;
use mq_store::{CommitLog, GroupFiles, StateStore, StoreError};
use parking_lot::RwLock;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::apply::RequiredLevel;
use crate::config::{GroupConfig, MemberConfig, NodeId, Role};
use crate::endpoint::Endpoint;
use crate::error::StartError;
use crate::fatal::FatalCell;
use crate::network::local::KnownMember;
use crate::proposer::Pending;
use crate::snapshot::progress::Transfers;
use crate::state_machine::ApplyThread;
use crate::types::Raft;
use crate::view::Leadership;

pub(crate) struct Context {
    pub config: GroupConfig,
    pub fs: Arc<dyn FileSystem>,
    pub runtime: Handle,
    pub endpoint: Arc<Endpoint>,
    pub fatal: FatalCell,
    pub leadership: watch::Sender<Leadership>,
    pub files: Arc<GroupFiles>,
    /// Number of leadership transfers that currently block proposals.
    pub proposal_blocks: Arc<AtomicUsize>,
    pub stopping: AtomicBool,
    pub running: RwLock<Option<Arc<Running>>>,
    /// Held while a snapshot is received. After the disk ran full, has the delay of the next attempt.
    pub installing: tokio::sync::Mutex<Option<SpaceBackoff>>,
    /// Held by each blocking operation on the staged snapshot, which may outlive a cancelled transfer.
    pub staging: Arc<tokio::sync::Mutex<()>>,
    pub transfers: Transfers,
}

/// The pause after a snapshot for which the disk had no space.
#[derive(Clone, Copy)]
pub(crate) struct SpaceBackoff {
    pub pause: std::time::Duration,
    pub until: tokio::time::Instant,
}

/// A change to the group's files that requires Raft, the state and the log to be stopped.
pub(crate) type FileChange = Box<dyn FnOnce(&GroupFiles) -> Result<(), StoreError> + Send>;

/// The group that owns a [`Context`]. Holding it keeps the group alive.
pub(crate) trait Owner: Send + Sync {
    fn context(&self) -> &Context;

    /// Stops the group, runs `change` and starts the group again.
    fn restart(self: Arc<Self>, change: FileChange) -> BoxFuture<'static, Result<(), StartError>>;
}

/// Another member and its address.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub id: NodeId,
    pub node: String,
    pub raft_address: String,
}

/// A running Raft instance. A restart in place replaces it.
pub(crate) struct Running {
    pub raft: Raft,
    pub log: CommitLog,
    pub pending: Arc<Pending>,
    pub apply: tokio::sync::Mutex<ApplyThread>,
    pub body_limit: usize,
    /// Replaces `body_limit` for an item that has a frame to itself, once the feature level allows it.
    pub item_limit: usize,
    /// For closing the state at shutdown, when the endpoint may already have dropped it.
    pub state: Weak<StateStore>,
    pub required_level: RequiredLevel,
}

impl Context {
    pub(crate) fn log(&self) -> Option<CommitLog> {
        self.running().map(|running| running.log.clone())
    }

    pub(crate) fn running(&self) -> Option<Arc<Running>> {
        self.running.read().clone()
    }

    pub(crate) fn take_running(&self) -> Option<Arc<Running>> {
        self.running.write().take()
    }

    pub(crate) fn set_running(&self, running: Running) {
        *self.running.write() = Some(Arc::new(running));
    }

    /// Returns the other members that can supply frames and snapshots, according to the newest membership, or to the
    /// settings if there is none yet.
    pub(crate) fn peers(&self) -> Vec<Peer> {
        let me = self.endpoint.local.me();
        let members = self.endpoint.local.peers();
        if members.is_empty() {
            let listed =
                self.config.members.iter().filter(|member| member.id != me && member.role != Role::Witness);
            let peer = |member: &MemberConfig| Peer {
                id: member.id,
                node: member.node.clone(),
                raft_address: member.raft_address.clone(),
            };
            return listed.map(peer).collect();
        }
        let peer = |(id, member): (NodeId, KnownMember)| Peer {
            id,
            node: member.node,
            raft_address: member.raft_address,
        };
        members.into_iter().filter(|(_, member)| member.role != Role::Witness).map(peer).collect()
    }

    pub(crate) fn stopped(&self) -> bool {
        self.stopping.load(Ordering::Acquire) || self.fatal.get().is_some()
    }

    /// Stops the group because a background start, restart or repair failed.
    pub(crate) fn raise(&self, error: &StartError) {
        match error {
            StartError::Store(StoreError::Stopped) if self.stopped() => {}
            StartError::Identity(mismatch) => self.fatal.raise_identity(mismatch),
            StartError::Store(error) => self.fatal.raise_store(error),
            StartError::Apply(error) => self.fatal.raise_apply(error),
            error => self.fatal.raise_internal(error),
        }
    }
}
