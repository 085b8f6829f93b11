//! Serves administrators and other nodes.
//!
//! The leader executes changes, and any other node forwards them once. Reads pass a read barrier on the leader unless
//! they ask for the local member's view.

mod acl;
mod backlog;
pub(crate) mod browse;
mod catalog;
mod clients;
mod clocks;
pub(crate) mod cluster_progress;
mod cluster_wide;
mod copies;
mod deletion;
mod first_placement;
mod gather;
mod groups;
mod lookup;
mod maintenance;
mod messages;
mod migration;
mod progress;
mod queues;
mod quotas;
mod raft_groups;
pub(crate) mod reset_preview;
mod settings;
mod storage;
mod topic_locks;
mod topics;
mod transactions;

use std::sync::Arc;
use std::time::Instant;

use mq_protocol::cluster::{AdminResult, ItemResult, item_result};
use mq_runtime::random::Random;
use mq_store::Term;

pub(crate) use self::catalog::Consumers;
pub(crate) use self::copies::TopicSettings;
pub(crate) use self::gather::{Gathered, GroupRequest};
pub(crate) use self::progress::{ProgressScope, QueueProgress, TopicProgress};
pub(crate) use self::raft_groups::MemberReport;
pub(crate) use self::storage::{Storage, Usage};
use super::routing::Target;
use super::{BrokerService, traced};
use crate::cluster::forward::Operation;
use crate::group::BrokerGroup;
use crate::group::disk::DiskMonitor;
use crate::group::retention::Retention;
use crate::model::{BrokerError, Error, ErrorCode, InvalidRequest, RequestContext, Result};

/// Manages topics, consumer groups and broker groups, and inspects stored messages.
pub struct AdminService {
    pub(crate) broker: Arc<BrokerService>,
    pub(crate) witnesses: Arc<mq_raft::Witnesses>,
    /// The source of digest marks.
    pub(crate) random: Random,
    pub(crate) disk: Arc<DiskMonitor>,
    pub(crate) retention: Arc<Retention>,
    pub(crate) topic_locks: Arc<topic_locks::TopicLocks>,
}

impl AdminService {
    /// Executes a request on the leader of the named broker group.
    async fn on_leader<R: Operation, F: Future<Output = Result<R::Response>> + Send>(
        &self,
        cx: &RequestContext,
        group: &str,
        request: &R,
        local: impl Fn(Arc<BrokerGroup>, Term, Instant) -> F + Send + Sync,
    ) -> Result<R::Response> {
        traced(cx, R::NAME, async {
            cx.check_deadline()?;
            let (group, deadline) = (self.group(group)?, cx.respond_by());
            let local = |_, term| local(Arc::clone(&group), term, deadline);
            self.broker.cluster.on_leader(cx, &Target::Local(Arc::clone(&group)), request, local).await
        })
        .await
    }

    /// Executes a linearizable read on the leader, or with `local` a possibly stale one on this member.
    async fn read<R: Operation, F: Future<Output = Result<R::Response>> + Send>(
        &self,
        cx: &RequestContext,
        group: &str,
        local: bool,
        request: &R,
        read: impl Fn(Arc<BrokerGroup>, Instant) -> F + Send + Sync,
    ) -> Result<R::Response> {
        let read = &read;
        if local {
            let result = traced(cx, R::NAME, async {
                let group = self.group(group)?;
                if group.has_stopped() {
                    return Err(not_running(&group.name));
                }
                read(group, cx.respond_by()).await
            });
            return result.await;
        }
        let result = self.on_leader(cx, group, request, |group, _, deadline| async move {
            group.read_barrier(deadline).await?;
            read(group, deadline).await
        });
        result.await
    }

    /// Returns a local broker group. The name may be empty if there is only one.
    pub(crate) fn group(&self, name: &str) -> Result<Arc<BrokerGroup>> {
        let groups = &self.broker.cluster.groups;
        let found = if name.is_empty() { groups.only() } else { groups.named(name) };
        match found {
            Some(group) => Ok(Arc::clone(group)),
            None if groups.is_configured(name) => Err(not_running(name)),
            None => Err(InvalidRequest::UnknownBrokerGroup(name.to_owned()).into()),
        }
    }
}

/// Unlike "not found", this makes the caller try another member.
fn not_running(group: &str) -> Error {
    Error::new(ErrorCode::HaNotAvailable, format!("broker group {group:?} is not running on this node"))
}

fn admin_result(result: &ItemResult, name: &str) -> Result<AdminResult> {
    if result.code() == item_result::Code::Exists {
        return Err(BrokerError::Exists { name: name.to_owned() }.into());
    }
    Ok(ok(result.topic.as_ref().is_none_or(|topic| topic.changed)))
}

pub(super) fn ok(changed: bool) -> AdminResult {
    AdminResult { code: ErrorCode::Ok as i32, message: "OK".into(), changed }
}
