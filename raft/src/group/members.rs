//! The group's membership API.

use std::time::Instant;

use mq_store::LogIndex;

use super::RaftGroup;
use crate::config::NodeId;
use crate::election::lost_tail;
use crate::error::MemberError;
use crate::membership::{Added, Reconfiguration, Step};
use crate::view::MemberView;

impl RaftGroup {
    fn reconfigure(&self) -> Reconfiguration<'_> {
        Reconfiguration { cx: &self.inner.cx }
    }

    /// Returns the members known to this node, ordered by id, including learners.
    #[must_use]
    pub fn members(&self) -> Vec<MemberView> {
        self.status().members
    }

    /// Adds the node `name`, which waits at `raft_address`, as a learner. Its other addresses come from its own settings.
    ///
    /// # Errors
    /// See [`MemberError`]. A retry after an unknown outcome resumes, or reports that the node is already a member.
    pub async fn add_learner(
        &self,
        name: &str,
        raft_address: &str,
        deadline: Instant,
    ) -> Result<Added, MemberError> {
        self.reconfigure().add_learner(name, raft_address, deadline).await
    }

    /// Promotes a learner to voter. Returns the index of the membership entry once it is applied locally.
    ///
    /// # Errors
    /// See [`MemberError`]; `certainly_not_changed` indicates whether a retry is safe.
    pub async fn promote(&self, id: NodeId, deadline: Instant) -> Result<LogIndex, MemberError> {
        self.reconfigure().step(Step::Promote(id), deadline).await
    }

    /// Demotes a voter to learner.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn demote(&self, id: NodeId, deadline: Instant) -> Result<LogIndex, MemberError> {
        self.reconfigure().step(Step::Demote(id), deadline).await
    }

    /// Removes a member. Its acknowledgements no longer count.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn remove(&self, id: NodeId, deadline: Instant) -> Result<LogIndex, MemberError> {
        self.reconfigure().step(Step::Remove(id), deadline).await
    }

    /// Moves member `id` to `raft_address`, where it must respond with the same node id and store id. Its other addresses come
    /// from its own settings.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn update_address(
        &self,
        id: NodeId,
        raft_address: &str,
        deadline: Instant,
    ) -> Result<LogIndex, MemberError> {
        self.reconfigure().update_address(id, Some(raft_address), deadline).await
    }

    /// Like [`Self::update_address`], but keeps the current Raft address, which the caller may not know yet.
    #[doc(hidden)]
    pub async fn refresh_addresses(&self, id: NodeId, deadline: Instant) -> Result<LogIndex, MemberError> {
        self.reconfigure().update_address(id, None, deadline).await
    }

    /// Raises the group's feature level and returns the index of the membership that records it. Idempotent.
    ///
    /// # Errors
    /// A voter or learner does not respond or does not support `level`, or the group is already above it.
    pub async fn raise_feature_level(&self, level: u32, deadline: Instant) -> Result<LogIndex, MemberError> {
        self.reconfigure().raise_feature_level(level, deadline).await
    }

    /// Lets this member vote and campaign although it may have lost acknowledged entries. If the next leader lacks them,
    /// they are lost permanently.
    ///
    /// # Errors
    /// The member's vote is not restricted, or the group has stopped.
    pub async fn accept_data_loss(&self) -> Result<(), MemberError> {
        lost_tail::accept_data_loss(&self.inner.cx).await
    }
}
