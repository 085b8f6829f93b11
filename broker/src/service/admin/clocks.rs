//! Checks the clocks of a broker group, and corrects a store time that is ahead of them.

use mq_protocol::cluster::{CorrectTimeRequest, CorrectTimeResponse, TimeCommand};
use mq_protocol::command;
use mq_protocol::feature_level::CLOCK_INDEPENDENCE;
use mq_protocol::health::{self, CLOCK_SKEW_MS_MAX, Finding};
use mq_raft::internal::ClockReport;

use super::{AdminService, ok};
use crate::group::{BrokerGroup, encode_command};
use crate::model::{BrokerError, Error, ErrorCode, RequestContext, Result};
use crate::service::Leader;

/// Checks the clocks of a broker group that this node leads.
pub(super) fn findings(group: &BrokerGroup) -> Vec<Finding> {
    let Some(ClockReport { offsets, ahead_ms, .. }) = group.raft.clock_report() else { return Vec::new() };
    let members = group.raft.status().members.into_iter();
    members
        .filter_map(|member| health::of_clock(&group.name, &member.node, *offsets.get(&member.id)?))
        .chain(health::of_store_time(&group.name, ahead_ms))
        .collect()
}

impl Leader<'_> {
    /// Returns the time by the clocks of the broker group, in Unix ms.
    pub(crate) fn now(self) -> u64 {
        self.group.raft.now()
    }
}

impl AdminService {
    /// Sets store time and due time back to the voters' clocks.
    ///
    /// Only an operator can tell a log that is ahead from clocks that are behind, by which messages would expire early.
    pub(crate) async fn correct_time(
        &self,
        cx: &RequestContext,
        request: &CorrectTimeRequest,
    ) -> Result<CorrectTimeResponse> {
        let result = self.on_leader(cx, &request.group, request, |group, term, deadline| async move {
            group.read_barrier(deadline).await?;
            let (name, level) = (&group.name, group.raft.status().feature_level);
            let tied = || {
                let text = format!("no majority of the clocks of {name} agrees; `mqadmin status` names them");
                Error::new(ErrorCode::PreconditionFailed, text)
            };
            let report = group.raft.clock_report().ok_or(BrokerError::NoQuorum)?;
            if report.is_tied {
                return Err(tied());
            }
            if report.ahead_ms <= CLOCK_SKEW_MS_MAX {
                return Ok(CorrectTimeResponse { result: Some(ok(false)), corrected_ms: 0 });
            }
            if level < CLOCK_INDEPENDENCE {
                let detail = format!(
                    "correcting the time needs feature level {CLOCK_INDEPENDENCE}, and broker group {name:?} is at \
                     {level}; run `mqadmin feature-level raise`"
                );
                return Err(BrokerError::Unsupported { detail }.into());
            }
            if !group.raft.correct_time(term) {
                return Err(tied());
            }
            // Any frame is the correction. This one makes sure that there is one.
            let item = encode_command(command::TIME, &TimeCommand { due_time: group.raft.due_time() });
            group.raft.propose_ignoring_capacity(term, vec![item], deadline).await.map_err(BrokerError::from)?;
            tracing::warn!(group = name, corrected_ms = report.ahead_ms, "set the store time back");
            Ok(CorrectTimeResponse { result: Some(ok(true)), corrected_ms: report.ahead_ms })
        });
        result.await
    }
}
