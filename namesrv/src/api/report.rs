//! Handles the reports by which broker groups register. A heartbeat updates only the leader's memory; any
//! other change goes through the log.

use mq_protocol::cluster::name_result::Outcome;
use mq_protocol::cluster::registry_client::RegistryClient;
use mq_protocol::cluster::{
    FullReport, IncrementReport, MemberStatus, NameForget, NameFull, NameIncrement, NameMember, NameReport,
    NameResult, NameTopic, ReportRequest, ReportResponse, Stamp, TopicInfo,
};
use mq_protocol::names;
use mq_raft::recovery::supersedes;
use mq_store::Term;

use super::context::RequestContext;
use super::registry::forwarded;
use super::status;
use crate::command::Command;
use crate::error::NameError;
use crate::node::{Leader, Node};
use crate::route_table::FULL_PARTS_MAX;

/// Maximum length of a broker group's name, in bytes.
const GROUP_NAME_MAX: usize = 127;
/// Maximum number of members in a broker group.
const MEMBERS_MAX: usize = 64;

/// Validates a report and processes it on the leader.
pub(super) async fn report(node: &Node, context: &RequestContext, request: ReportRequest) -> ReportResponse {
    let outcome = match validate(&node.cluster, &request) {
        Ok(()) => dispatch(node, context, request).await,
        Err(error) => Err(error),
    };
    outcome.unwrap_or_else(|error| ReportResponse {
        result: Some(status::result(&Err(error))),
        stamp: Some(node.state.read().stamp()),
        ..ReportResponse::default()
    })
}

async fn dispatch(
    node: &Node,
    context: &RequestContext,
    request: ReportRequest,
) -> Result<ReportResponse, NameError> {
    match node.leader(context).await? {
        Leader::Local(term) => process(node, context, term, into_command(request)).await,
        Leader::Remote(channel) => {
            let mut client = RegistryClient::new(channel);
            await_forwarded(context, client.report(forwarded(node, context, request))).await
        }
    }
}

/// Waits for the leader's response. The outcome of a failed request is unknown unless it was never sent.
pub(super) async fn await_forwarded<T>(
    context: &RequestContext,
    response: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, NameError> {
    match tokio::time::timeout(context.remaining(), response).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) if mq_node::request_not_sent(&status) => Err(NameError::NoLeader),
        Ok(Err(_)) => Err(NameError::Unknown("the connection to the leader failed")),
        Err(_) => Err(NameError::Unknown("timed out waiting for the leader")),
    }
}

async fn process(
    node: &Node,
    context: &RequestContext,
    term: Term,
    report: NameReport,
) -> Result<ReportResponse, NameError> {
    node.liveness.lead(term, node.now_ms());
    let group = report.broker_group.clone();
    if replaces_lost_group(node, &report) {
        let forget = Command::Forget(NameForget { broker_group: group.clone() });
        node.propose::<NameResult>(term, &forget, context.deadline).await?;
        tracing::warn!(group, uuid = report.group_uuid, "a recovered broker group replaces the lost one");
    }
    let mut outcome = outcome_without_proposal(node, &report);
    if outcome == Some(Outcome::Unchanged) {
        // The group is alive, even if the barrier fails.
        node.liveness.record_heartbeat(&group, node.now_ms());
    }
    if outcome.is_some() {
        // A deposed leader lacks the newest reports, and its response would keep the broker group from finding the new one.
        node.barrier(context.deadline).await?;
        outcome = outcome_without_proposal(node, &report);
    }
    let outcome = match outcome {
        Some(outcome) => outcome,
        None => {
            let applied: NameResult = node.propose(term, &Command::Report(report), context.deadline).await?;
            applied.outcome()
        }
    };
    if matches!(outcome, Outcome::Applied | Outcome::Unchanged | Outcome::Staged | Outcome::Resync) {
        node.liveness.record_heartbeat(&group, node.now_ms());
    }
    let name_servers = node.name_servers();
    let tables = node.state.read();
    let record = tables.table.group(&group).map(|group| group.record());
    Ok(ReportResponse { name_servers, ..build_response(outcome, record, tables.stamp(), &group) })
}

/// A recovered group already acknowledges writes when it reports, so a predecessor that still runs must be fenced at once.
fn replaces_lost_group(node: &Node, report: &NameReport) -> bool {
    let tables = node.state.read();
    let record = tables.table.group(&report.broker_group).map(|group| group.record());
    record.is_some_and(|record| supersedes(&report.group_uuid, &record.group_uuid))
}

/// Returns the outcome of a heartbeat or a fenced report, which need no log entry. It holds only after a read barrier.
fn outcome_without_proposal(node: &Node, report: &NameReport) -> Option<Outcome> {
    let tables = node.state.read();
    let group = tables.table.group(&report.broker_group)?;
    group.fence(report).or_else(|| group.is_keep_alive(report).then_some(Outcome::Unchanged))
}

fn build_response(
    outcome: Outcome,
    record: Option<&mq_protocol::cluster::NameGroupRecord>,
    stamp: Stamp,
    group: &str,
) -> ReportResponse {
    let result = match outcome {
        Outcome::Applied | Outcome::Staged => Ok(true),
        Outcome::Unchanged | Outcome::Stale | Outcome::Resync => Ok(false),
        Outcome::OtherUuid => {
            let owner = record.map_or("?", |record| record.group_uuid.as_str());
            Err(NameError::Forbidden(format!(
                "the name {group} belongs to the broker group with UUID {owner}; if that group no longer exists, \
                 run `mqadmin forgetBrokerGroup -b {group}`"
            )))
        }
        Outcome::Unknown | Outcome::Unspecified => {
            Err(NameError::BadRequest(format!("invalid report from broker group {group}")))
        }
    };
    let staged = outcome == Outcome::Staged;
    let has_view = record.is_some_and(|record| record.has_view);
    ReportResponse {
        resync: result.is_ok()
            && outcome != Outcome::Stale
            && !staged
            && (outcome == Outcome::Resync || !has_view),
        stale: outcome == Outcome::Stale,
        stored_index: record.map_or(0, |record| record.view_index),
        stamp: Some(stamp),
        result: Some(status::result(&result)),
        owner_uuid: record
            .filter(|_| outcome == Outcome::OtherUuid)
            .map(|record| record.group_uuid.clone())
            .unwrap_or_default(),
        name_servers: Vec::new(),
    }
}

/// Rejects malformed reports and those from another cluster.
fn validate(cluster: &str, request: &ReportRequest) -> Result<(), NameError> {
    let invalid = |text: String| Err(NameError::BadRequest(text));
    let ReportRequest { broker_group, group_uuid, members, full, increment, .. } = request;
    if request.cluster != cluster {
        let text = format!("report is for cluster {}, but this is cluster {cluster}", request.cluster);
        return Err(NameError::Forbidden(text));
    }
    let is_valid =
        |name: &str| name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'%' && byte != b'/');
    if broker_group.is_empty() || broker_group.len() > GROUP_NAME_MAX || !is_valid(broker_group) {
        return invalid(format!("invalid broker group name {broker_group:?}"));
    }
    if group_uuid.is_empty() || group_uuid.len() > 64 {
        return invalid(format!("invalid broker group UUID {group_uuid:?}"));
    }
    if members.len() > MEMBERS_MAX {
        return invalid(format!("report has {} members, the limit is {MEMBERS_MAX}", members.len()));
    }
    if full.is_some() && increment.is_some() {
        return invalid("report contains both a full view and an increment".to_owned());
    }
    if let Some(FullReport { part, of, .. }) = full
        && (part >= of || *of > FULL_PARTS_MAX)
    {
        return invalid(format!("invalid report part {part} of {of}, the limit is {FULL_PARTS_MAX} parts"));
    }
    if let Some(IncrementReport { from, to, .. }) = increment
        && from > to
    {
        return invalid(format!("invalid increment: start {from} is after end {to}"));
    }
    let full = full.iter().flat_map(|full| &full.topics);
    for topic in full.chain(increment.iter().flat_map(|increment| &increment.changed)) {
        names::namespace(&topic.namespace)?;
        names::topic(&topic.name)?;
    }
    Ok(())
}

fn into_command(request: ReportRequest) -> NameReport {
    let mut members: Vec<NameMember> = request.members.into_iter().map(member).collect();
    members.sort_by_key(|member| member.node_id);
    let topics = |topics: Vec<TopicInfo>| topics.into_iter().map(topic).collect();
    NameReport {
        broker_group: request.broker_group,
        group_uuid: request.group_uuid,
        term: request.term,
        applied_index: request.applied_index,
        leader_id: request.leader_id,
        members,
        full: request.full.map(|full| {
            let FullReport { to, part, of, topics: infos } = full;
            NameFull { to, part, of, topics: topics(infos) }
        }),
        increment: request.increment.map(|increment| {
            let IncrementReport { from, to, changed, removed } = increment;
            NameIncrement { from, to, changed: topics(changed), removed }
        }),
    }
}

fn member(status: MemberStatus) -> NameMember {
    NameMember {
        node_id: status.node_id,
        node: status.node,
        raft_address: status.raft_address,
        api_address: status.api_address,
        client_address: status.client_address,
        role: status.role,
        voter: status.voter,
    }
}

fn topic(info: TopicInfo) -> NameTopic {
    NameTopic {
        namespace: info.namespace,
        name: info.name,
        id: info.id,
        incarnation: info.incarnation,
        queues: info.queues,
        permission: info.permission,
        message_type: info.message_type,
        write_queues: info.write_queues,
        placement: info.placement,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request() -> ReportRequest {
        ReportRequest {
            cluster: "prod".into(),
            broker_group: "broker-a".into(),
            group_uuid: "uuid".into(),
            term: 1,
            ..ReportRequest::default()
        }
    }

    fn error_code(change: impl FnOnce(&mut ReportRequest)) -> i32 {
        let mut request = request();
        change(&mut request);
        status::code(&validate("prod", &request).expect_err("must be rejected")) as i32
    }

    #[test]
    fn invalid_reports_are_rejected_before_proposing() {
        validate("prod", &request()).expect("a keep-alive");
        assert_eq!(error_code(|r| r.cluster = "test".into()), 40_300);
        assert_eq!(error_code(|r| r.broker_group.clear()), 40_000);
        assert_eq!(error_code(|r| r.broker_group = "a\0b".into()), 40_000);
        assert_eq!(error_code(|r| r.group_uuid.clear()), 40_000);
        assert_eq!(error_code(|r| r.members = vec![MemberStatus::default(); 65]), 40_000);
        assert_eq!(
            error_code(|r| r.full = Some(FullReport { part: 1, of: 1, ..FullReport::default() })),
            40_000
        );
        let backwards = IncrementReport { from: 2, to: 1, ..IncrementReport::default() };
        assert_eq!(error_code(|r| r.increment = Some(backwards)), 40_000);
        let topic = TopicInfo { name: "no spaces".into(), ..TopicInfo::default() };
        let full = FullReport { part: 0, of: 1, topics: vec![topic], ..FullReport::default() };
        assert_eq!(error_code(|r| r.full = Some(full)), 40_002);
    }

    #[test]
    fn a_group_without_a_view_is_asked_for_one() {
        let record = |has_view| mq_protocol::cluster::NameGroupRecord {
            has_view,
            view_index: 7,
            ..Default::default()
        };
        let resync = |outcome, has_view| {
            build_response(outcome, Some(&record(has_view)), Stamp::default(), "g").resync
        };
        assert!(resync(Outcome::Unchanged, false));
        assert!(resync(Outcome::Applied, false));
        assert!(resync(Outcome::Resync, true));
        assert!(!resync(Outcome::Staged, false), "more parts will follow");
        assert!(!resync(Outcome::Stale, false), "the sender is no longer the leader");
        assert!(!resync(Outcome::Applied, true));
        let stale = build_response(Outcome::Stale, Some(&record(true)), Stamp::default(), "g");
        assert!(stale.stale && stale.stored_index == 7);
        let other = build_response(Outcome::OtherUuid, Some(&record(true)), Stamp::default(), "g");
        assert_eq!(other.result.map(|result| result.code), Some(40_300));
    }
}
