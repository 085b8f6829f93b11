//! Registers a broker group and its topics with the name servers.
//!
//! The leader sends a full report after an election, a change of permission or on request, an incremental report when topics change,
//! and otherwise a heartbeat every second. The name servers ignore a report that a newer one has superseded.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_protocol::cluster::registry_client::RegistryClient;
use mq_protocol::cluster::{
    FullReport, IncrementReport, ReportRequest, ReportResponse, TopicInfo, TopicName,
};
use mq_protocol::v2;
use mq_raft::{GroupStatusView, MemberView};
use mq_store::Term;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::cluster::routes::NameServers;
use crate::group::BrokerGroup;
use crate::state::{ChangedTopics, StateView, Topic};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// The timeout for one report, across all name servers.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
const TOPICS_PER_PART: usize = 1_000;

/// The state that the name servers have received in this term.
#[derive(Debug, Default)]
struct Reported {
    term: Term,
    /// The log index of the topic list that they accepted; `None` if the next report must be a full one.
    index: Option<u64>,
    /// The index of a topic list that the name servers hold but this log did not produce, as after a restore
    /// from a backup. It is detected by being ahead of the applied index, and remembered because the list
    /// is still wrong once the log has grown past that index.
    diverged_index: Option<u64>,
    /// The broker group's permission in the reports of this term, which masks that of each topic.
    permission: Option<u32>,
    /// The applied index at which that permission was first reported. No report has a lower index, because the name
    /// servers ignore topics that are not newer than theirs.
    floor: u64,
    /// The highest index of any report, accepted or not.
    sent: u64,
}

/// The outcome of one reporting round.
#[derive(Debug, PartialEq, Eq)]
enum Round {
    Done,
    /// No name server responded, or the failure is transient. Retried after a backoff.
    Failed,
    Rejected(String),
}

/// Reports whenever this node is the leader, until `stop` is cancelled.
pub async fn run(
    cluster: String,
    group: Arc<BrokerGroup>,
    servers: Arc<NameServers>,
    stop: CancellationToken,
) {
    if servers.is_empty() {
        return;
    }
    let reporter = Reporter { cluster, group, servers };
    tokio::select! {
        () = stop.cancelled() => {}
        () = reporter.run() => {}
    }
}

struct Reporter {
    cluster: String,
    group: Arc<BrokerGroup>,
    servers: Arc<NameServers>,
}

impl Reporter {
    async fn run(&self) {
        let mut leadership = self.group.leadership();
        let mut reported = Reported::default();
        loop {
            if !self.group.leads() {
                self.group.registration.clear();
            }
            let Ok(now) = leadership.wait_for(|now| now.me && now.ready).await.map(|now| now.clone()) else {
                return;
            };
            let Ok(open) = self.group.open() else {
                tokio::time::sleep(RETRY_BACKOFF).await;
                continue;
            };
            if self.group.is_retired() {
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
                continue;
            }
            if reported.term != now.term {
                reported = Reported { term: now.term, ..Reported::default() };
            }
            let view = open.view.clone();
            let mut changed = view.topics_changed();
            changed.borrow_and_update();
            let delay = match self.round(&mut reported, &view).await {
                Round::Done => {
                    if self.group.registration.clear() {
                        tracing::info!(group = self.group.name, "registration accepted again");
                    }
                    HEARTBEAT_INTERVAL
                }
                Round::Failed => RETRY_BACKOFF,
                Round::Rejected(reason) => {
                    // Rejection is expected for a deposed leader, so confirm leadership first.
                    let leads = self.group.read_barrier(Instant::now() + HEARTBEAT_INTERVAL).await.is_ok()
                        && self.group.leads();
                    if leads && self.group.registration.fail(&reason) {
                        tracing::warn!(group = self.group.name, reason, "registration rejected");
                    }
                    HEARTBEAT_INTERVAL
                }
            };
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                _ = leadership.changed() => {}
                _ = changed.changed(), if delay == HEARTBEAT_INTERVAL => {}
            }
        }
    }

    /// Sends a heartbeat, an incremental report or a full report, whichever the name servers need.
    async fn round(&self, reported: &mut Reported, view: &StateView) -> Round {
        let status = self.group.raft.status();
        let permission = self.group.permission();
        if reported.permission != Some(permission) {
            let applied = view.applied().index.0;
            if reported.permission.is_some() && applied <= reported.sent {
                // The frame with the change is still being applied.
                return Round::Failed;
            }
            (reported.index, reported.permission, reported.floor) = (None, Some(permission), applied);
        }
        let current_index = view.topics_index().max(reported.floor);
        let masked = |topic: &Arc<Topic>| TopicInfo {
            queues: view.routed_queues(topic),
            permission: topic.permission & permission,
            ..topic_info(topic)
        };
        let (index, increment, full) = if reported.index == Some(current_index) {
            // Nothing changed: a report without topics is a heartbeat.
            (current_index, None, None)
        } else if let Some(from) = reported.index
            && let Some(changed) = view.topics_changed_since(from).filter(fits_one_part)
        {
            (changed.index, Some(increment(from, changed, masked)), None)
        } else {
            // This is the first report or a resync, or the changes are unknown or too many for an increment.
            let (index, topics) = view.topics_with_index();
            (index.max(reported.floor), None, Some(topics.iter().map(masked).collect::<Vec<_>>()))
        };
        // A later change of the permission must have a higher index than this report.
        if self.group.permission() != permission {
            return Round::Failed;
        }
        reported.sent = reported.sent.max(index);
        let term = reported.term;
        let base = || self.base(&status, term, view.applied().index.0.max(index));
        let outcome = match full {
            Some(topics) => self.full(&base, index, &topics).await,
            None => self.report(ReportRequest { increment, ..base() }).await,
        };
        let Some(response) = outcome else { return Round::Failed };
        self.group.raft.fence(&response.owner_uuid).await;
        if let Some(result) = response.result.filter(|result| result.code != v2::Code::Ok as i32) {
            let transient = result.code == v2::Code::ProxyTimeout as i32;
            return if transient { Round::Failed } else { Round::Rejected(result.message) };
        }
        if response.resync {
            // The name servers need a full report, which the next round sends.
            (reported.index, reported.diverged_index) = (None, None);
            return Round::Failed;
        }
        if !response.stale {
            reported.index = Some(index);
            self.group.members.topics_reported(index);
        }
        // An index that this leader has not applied must come from another history of the log.
        if response.stored_index > view.applied().index.0.max(index) {
            reported.diverged_index = Some(response.stored_index);
        }
        let diverged = reported.diverged_index == Some(response.stored_index);
        if response.stale || diverged {
            return Round::Rejected(format!(
                "the name servers hold a newer state of this group; if its brokers were restored from a backup, \
                 run `mqadmin forgetBrokerGroup -b {}`",
                self.group.name
            ));
        }
        Round::Done
    }

    fn base(&self, status: &GroupStatusView, term: Term, applied_index: u64) -> ReportRequest {
        ReportRequest {
            cluster: self.cluster.clone(),
            broker_group: self.group.name.clone(),
            group_uuid: status.group_uuid.clone(),
            term: term.0,
            applied_index,
            leader_id: status.node_id,
            members: status.members.iter().map(MemberView::to_wire).collect(),
            full: None,
            increment: None,
        }
    }

    async fn full(
        &self,
        base: &impl Fn() -> ReportRequest,
        to: u64,
        infos: &[TopicInfo],
    ) -> Option<ReportResponse> {
        let parts = u32::try_from(infos.len().div_ceil(TOPICS_PER_PART).max(1)).unwrap_or(u32::MAX);
        let mut response = None;
        for part in 0..parts {
            let from = part as usize * TOPICS_PER_PART;
            let topics = infos[from..infos.len().min(from + TOPICS_PER_PART)].to_vec();
            let full = FullReport { to, part, of: parts, topics };
            let part_response = self.report(ReportRequest { full: Some(full), ..base() }).await?;
            let accepted = !part_response.stale
                && part_response.result.as_ref().is_none_or(|result| result.code == v2::Code::Ok as i32);
            response = Some(part_response);
            if !accepted {
                break;
            }
        }
        response
    }

    async fn report(&self, request: ReportRequest) -> Option<ReportResponse> {
        let send = |mut client: RegistryClient<Channel>| {
            let request = request.clone();
            async move { client.report(request).await }
        };
        self.servers.request(Instant::now() + REPORT_TIMEOUT, send).await
    }
}

/// Returns whether the changes fit in an incremental report; larger ones need a full report.
fn fits_one_part(changed: &ChangedTopics) -> bool {
    changed.present.len() + changed.deleted.len() <= TOPICS_PER_PART
}

fn increment(from: u64, changed: ChangedTopics, info: impl Fn(&Arc<Topic>) -> TopicInfo) -> IncrementReport {
    let ChangedTopics { index: to, present, deleted } = changed;
    let removed = deleted.into_iter().map(|(namespace, name)| TopicName { namespace, name }).collect();
    IncrementReport { from, to, changed: present.iter().map(info).collect(), removed }
}

/// Converts a topic for administrators, without its usage and the offset ranges of its queues.
pub(crate) fn listed_topic(view: &StateView, topic: &Topic) -> TopicInfo {
    TopicInfo { retention_s: view.topic_retention_s(topic), ..topic_info(topic) }
}

/// Converts a topic for reports and listings, without its retention and the offset ranges of its queues.
pub fn topic_info(topic: &Topic) -> TopicInfo {
    TopicInfo {
        namespace: topic.namespace.clone(),
        name: topic.name.clone(),
        id: topic.id,
        incarnation: topic.incarnation,
        queues: topic.queues,
        permission: topic.permission,
        message_type: topic.message_type,
        write_queues: topic.write_queues,
        placement: topic.placement.clone(),
        ..TopicInfo::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn increment_lists_changed_and_deleted_topics() {
        let topic = Arc::new(Topic {
            namespace: "ns".to_owned(),
            name: "wider".to_owned(),
            id: 1,
            incarnation: 1,
            queues: 16,
            permission: 6,
            message_type: 1,
            write_queues: 0,
            placement: Vec::new(),
        });
        let deleted = vec![("ns".to_owned(), "gone".to_owned())];
        let report = increment(5, ChangedTopics { index: 9, present: vec![topic], deleted }, |topic| {
            topic_info(topic)
        });
        assert_eq!((report.from, report.to), (5, 9));
        assert_eq!(
            report.changed.iter().map(|topic| (topic.name.as_str(), topic.queues)).collect::<Vec<_>>(),
            [("wider", 16)]
        );
        assert_eq!(report.removed.iter().map(|topic| topic.name.as_str()).collect::<Vec<_>>(), ["gone"]);
    }
}
