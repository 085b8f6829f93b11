//! Node status, replica digests, retention and leadership transfer.

use std::time::{Duration, Instant};

use mq_protocol::cluster::{
    AdminResult, ConfirmDeliveriesRequest, DeleteExpiredCommitLogRequest, DeleteExpiredCommitLogResponse,
    DigestMarkCommand, DigestPart, GetStatusRequest, GetStatusResponse, GroupStatus, MarkDigestRequest,
    MarkDigestResponse, ReadDigestRequest, ReadDigestResponse, TransferLeadershipRequest,
};
use mq_protocol::command;
use mq_protocol::health::{self, Check, Finding};
use mq_protocol::token::ReceiptHandle;
use mq_raft::TransferError;
use mq_store::DigestError;

use super::{AdminService, clocks, ok};
use crate::group::ready::{self, GroupReadiness};
use crate::group::retention::policy::PurgeOptions;
use crate::group::retention::{self, Pass, PassError};
use crate::group::{BrokerGroup, encode_command};
use crate::model::{BrokerError, Error, ErrorCode, InvalidRequest, RequestContext, Result};
use crate::service::delivery_tracker::{CONFIRM_TIMEOUT, HANDLES_MAX};
use crate::service::{ClusterView, traced};

const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

impl AdminService {
    /// Returns the status of this node's members of the named broker group, or of all. The name `*` selects the groups
    /// that have not started.
    pub async fn get_status(
        &self,
        cx: &RequestContext,
        request: &GetStatusRequest,
    ) -> Result<GetStatusResponse> {
        let (config, ClusterView { groups, routes, .. }) = (&self.broker.config, &*self.broker.cluster);
        traced(cx, "get_status", async {
            let started =
                groups.iter().filter(|group| request.group.is_empty() || group.name == request.group);
            let started = started.map(|group| self.status_of(group));
            // Only on request: clients discover members from the full list, and these groups have none to report.
            let selected = |absent: &GroupReadiness| request.group == "*" || absent.group == request.group;
            let absent = ready::absent(groups).filter(selected).map(|absent| {
                let GroupReadiness { group, state, waiting_for, leader: _ } = absent;
                GroupStatus { group, state: state.to_owned(), waiting_for, ..GroupStatus::default() }
            });
            let [warnings, failures] = health::warnings_and_failures(&self.node_findings());
            Ok(GetStatusResponse {
                cluster: config.cluster.clone(),
                node: config.node.clone(),
                groups: started.chain(absent).collect(),
                disk_used_percent: self.disk.used_percent(),
                disk_refuse_percent: self.disk.refuse_percent(),
                disk_closed: self.disk.is_exhausted(),
                disk_free_bytes: self.disk.free_bytes(),
                warnings,
                failures,
                name_servers: routes.reachable_name_servers(),
            })
        })
        .await
    }

    fn status_of(&self, group: &BrokerGroup) -> GroupStatus {
        let routes = &self.broker.cluster.routes;
        GroupStatus {
            uses_name_servers: routes.has_name_servers(),
            name_server_error: routes.name_server_error().unwrap_or_default(),
            registration_error: group.registration.reason().unwrap_or_default(),
            kept_bytes: group.open().map_or(0, |open| open.view.kept_bytes()),
            ..group.raft.status().into_wire()
        }
    }

    fn node_findings(&self) -> Vec<Finding> {
        // A gateway stores no messages.
        let full_disk = self.disk.shortage().filter(|_| !self.broker.config.is_gateway());
        let mut findings = mq_node::health::of_node(&self.broker.tls, full_disk);
        findings.extend(self.broker.cluster.migration.findings());
        for group in self.broker.cluster.groups.serving() {
            findings.extend(group.raft.task_findings());
            findings.extend(self.retention.finding(group));
            findings.extend(clocks::findings(group));
            let Ok(open) = group.open() else { continue };
            let shared = open.view.shared();
            findings.extend(shared.index.failure().map(|error| {
                let text =
                    format!("{} has failed to update its key index: {error}; it is retried", group.name);
                Check::AuxiliaryTasks.because(text)
            }));
            findings
                .extend(shared.rebuild.findings(None).into_iter().map(|found| found.in_group(&group.name)));
            findings.extend(open.consumer.handover_stall().map(|text| Check::OrderedConsumers.because(text)));
        }
        findings
    }

    /// Runs the health checks of the process and of all its members.
    pub(crate) fn all_findings(&self) -> Vec<Finding> {
        let groups = &self.broker.cluster.groups;
        let members = groups.iter().filter(|group| !group.is_retired()).map(|group| self.status_of(group));
        let witnesses = self.witnesses.all().into_iter().map(|witness| witness.status().into_wire());
        let absent = ready::absent(groups).map(|group| Check::Serving.because(group.waiting_for));
        members
            .chain(witnesses)
            .flat_map(mq_node::health::of_group)
            .chain(absent)
            .chain(self.node_findings())
            .collect()
    }

    /// Appends a mark at which every member computes digests of its state.
    pub async fn mark_digest(
        &self,
        cx: &RequestContext,
        request: &MarkDigestRequest,
    ) -> Result<MarkDigestResponse> {
        let (mark, log_from, log_to) = (self.random.u64(), request.log_from, request.log_to);
        let result = self.on_leader(cx, &request.group, request, |group, term, deadline| async move {
            let item = encode_command(command::DIGEST_MARK, &DigestMarkCommand { mark, log_from, log_to });
            let result = group.propose_one(item, "digest mark", term, deadline).await?;
            Ok(MarkDigestResponse { result: Some(ok(false)), mark, index: result.index })
        });
        result.await
    }

    /// Returns this member's digests at a mark. If there are none, the response gives the reason and whether to retry.
    pub async fn read_digest(
        &self,
        cx: &RequestContext,
        request: &ReadDigestRequest,
    ) -> Result<ReadDigestResponse> {
        traced(cx, "read_digest", async {
            let (group, mark) = (self.group(&request.group)?, request.mark);
            let view = group.open().ok().map(|open| &open.view);
            // Checked first, so that a computation that ends in between is found below.
            let computing = view.is_some_and(|view| view.shared().digests.is_computing(mark));
            let Some(report) = view.and_then(|view| view.digest(mark)) else {
                let error = match view.and_then(|view| view.shared().digests.error(mark)) {
                    None => {
                        Error::new(ErrorCode::NotFound, format!("mark {mark} is not computed here (yet)"))
                    }
                    Some(error @ DigestError::Outdated(_)) => {
                        Error::new(ErrorCode::PreconditionFailed, error.to_string())
                    }
                    Some(error) => {
                        Error::new(ErrorCode::InternalServerError, format!("cannot compute digests: {error}"))
                    }
                };
                return Ok(ReadDigestResponse {
                    result: Some(error.into()),
                    computing,
                    ..Default::default()
                });
            };
            let parts = report.parts.into_iter();
            Ok(ReadDigestResponse {
                result: Some(ok(false)),
                node_id: group.raft.node_id(),
                index: report.index,
                parts: parts
                    .map(|part| DigestPart { name: part.name, count: part.count, digest: part.digest.into() })
                    .collect(),
                computing: false,
            })
        })
        .await
    }

    /// Runs retention now, regardless of the cleaning hour.
    pub async fn delete_expired_commit_log(
        &self,
        cx: &RequestContext,
        request: &DeleteExpiredCommitLogRequest,
    ) -> Result<DeleteExpiredCommitLogResponse> {
        let result = self.on_leader(cx, &request.group, request, |group, term, deadline| async move {
            let options = PurgeOptions { any_hour: true, past_members: request.past_members };
            let pass = Pass { group: &group, term, options, deadline: Some(deadline) };
            let ((purged, held_by), reason) = match self.retention.run_pass(pass).await {
                Ok(purged) => (purged, String::new()),
                Err(PassError::Failed(error)) => return Err(error.into()),
                Err(kept) => ((retention::unchanged(&group.open()?.view), None), kept.to_string()),
            };
            Ok(DeleteExpiredCommitLogResponse {
                result: Some(ok(purged.bound.changed)),
                segments: purged.segments as u64,
                offset: purged.bound.offset,
                index: purged.bound.index,
                reason,
                held_by: held_by.unwrap_or_default(),
            })
        });
        result.await
    }

    /// Transfers leadership to the given member, or to any that is caught up.
    pub async fn transfer_leadership(
        &self,
        cx: &RequestContext,
        request: &TransferLeadershipRequest,
    ) -> Result<AdminResult> {
        let target = Some(request.target).filter(|target| *target != 0);
        let result = self.on_leader(cx, &request.group, request, |group, _, deadline| async move {
            if target == Some(group.raft.node_id()) {
                group.read_barrier(deadline).await?;
                return Ok(ok(false));
            }
            match group
                .raft
                .transfer_leadership(target, deadline.min(Instant::now() + TRANSFER_TIMEOUT))
                .await
            {
                Ok(()) => Ok(ok(true)),
                Err(TransferError::NotLeader { leader }) => Err(BrokerError::NotLeader { leader }.into()),
                Err(TransferError::NoTarget(text)) => Err(InvalidRequest::BadRequest(text).into()),
                Err(TransferError::Deadline) => {
                    Err(BrokerError::Unknown { reason: "no new leader in time" }.into())
                }
                Err(TransferError::Stopped) => Err(BrokerError::Stopped.into()),
            }
        });
        result.await
    }

    /// Records that deliveries reached their consumers through another node. The request is not forwarded.
    pub async fn confirm_deliveries(
        &self,
        cx: &RequestContext,
        request: &ConfirmDeliveriesRequest,
    ) -> Result<AdminResult> {
        traced(cx, "confirm_deliveries", async {
            if request.handles.len() > HANDLES_MAX {
                let text = format!("{} handles, the limit is {HANDLES_MAX}", request.handles.len());
                return Err(InvalidRequest::BadRequest(text).into());
            }
            let handles: Vec<_> =
                request.handles.iter().filter_map(|text| ReceiptHandle::decode(text).ok()).collect();
            self.group(&request.group)?
                .open()?
                .consumer
                .confirm(&handles, Instant::now() + CONFIRM_TIMEOUT)
                .await?;
            Ok(ok(false))
        })
        .await
    }
}
