//! Sends a request to several broker groups at once, and keeps track of those that give no result.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{join_all, select_ok};
use mq_protocol::cluster::QueueOffsetsRequest;
use tokio::time::{Instant, sleep, timeout};

use super::{OperationError, Result};
use crate::admin::{Admin, AdminError, BrokerGroupEntry, ClusterStatus, GroupView};
use crate::error::Cause;

/// How often to check whether a broker group that has not responded is down.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The broker groups that an operation works on.
#[derive(Clone)]
pub struct BrokerGroups {
    pub admin: Admin,
    entries: Vec<BrokerGroupEntry>,
    /// Whether to wait for a broker group that is down until the timeout.
    patient: bool,
}

/// The responses of several broker groups.
pub struct Survey<T> {
    pub found: Vec<(String, T)>,
    /// The error of a broker group that does not have the requested object.
    pub not_found: Option<AdminError>,
    pub gaps: Gaps,
}

/// The broker groups whose request failed.
#[derive(Clone, Default)]
pub struct Gaps(Vec<Gap>);

#[derive(Clone)]
struct Gap {
    group: BrokerGroupEntry,
    error: AdminError,
}

impl BrokerGroups {
    /// Returns all broker groups, which must include those in `named`.
    pub async fn including(admin: Admin, named: &[String], patient: bool) -> Result<Self> {
        // A caller that names a broker group or a timeout also waits for servers that are starting.
        let (waits, deadline) = (patient || !named.is_empty(), admin.deadline()?);
        let entries = loop {
            let result = admin.broker_groups().await;
            let retry = match &result {
                // The name servers are electing a leader.
                Err(AdminError::Unavailable(Cause::Status { .. })) => true,
                Err(error) => waits && matches!(error, AdminError::Unavailable(_)),
                Ok(entries) => waits && entries.is_empty(),
            };
            if !retry || Instant::now() >= deadline {
                break result?;
            }
            sleep(RETRY_INTERVAL).await;
        };
        let all = Self { admin, entries, patient };
        all.check_names(named)?;
        Ok(all)
    }

    /// Returns the broker groups that one broker is configured with, including those that do not run there.
    pub async fn hosted_by(admin: Admin, address: &str, named: &[String]) -> Result<Self> {
        let (started, absent) =
            tokio::join!(admin.broker_status(address, ""), admin.broker_status(address, "*"));
        let names: BTreeSet<_> =
            started?.groups.into_iter().chain(absent?.groups).map(|status| status.group).collect();
        let entry = |name| BrokerGroupEntry { name, leader_id: 0, term: 0, members: Vec::new(), lost: false };
        Self { admin, entries: names.into_iter().map(entry).collect(), patient: true }.select(named)
    }

    /// Returns the broker groups that have a leader in `status`.
    pub fn with_leader(admin: Admin, status: &ClusterStatus) -> Self {
        let entry = |group: &GroupView| BrokerGroupEntry {
            name: group.name.clone(),
            leader_id: 0,
            term: 0,
            members: group.members.iter().map(|view| view.member.clone()).collect(),
            lost: false,
        };
        let led = status.broker_groups.iter().filter(|group| group.leader().is_some());
        Self { admin, entries: led.map(entry).collect(), patient: false }
    }

    /// Narrows the selection to `named`, unless that is empty.
    pub fn select(mut self, named: &[String]) -> Result<Self> {
        self.check_names(named)?;
        self.entries.retain(|entry| named.is_empty() || named.contains(&entry.name));
        Ok(self)
    }

    fn check_names(&self, named: &[String]) -> Result {
        let names = self.names();
        if names.is_empty() {
            return Err(OperationError::unavailable("no broker group is registered yet".to_owned()));
        }
        named.iter().find(|name| !names.contains(name)).map_or(Ok(()), |unknown| {
            Err(OperationError::not_found(format!(
                "unknown broker group {unknown:?}; found: {}",
                names.join(", ")
            )))
        })
    }

    /// Leaves out the broker groups that have already failed.
    pub fn without(mut self, gaps: &Gaps) -> Self {
        self.entries.retain(|entry| !gaps.contains(&entry.name));
        self
    }

    /// Returns whether all broker groups that respond have reached a feature level.
    pub async fn have_level(&self, level: u32) -> bool {
        let views = join_all(self.entries.iter().map(|entry| self.admin.broker_group_status(entry))).await;
        views.iter().filter_map(GroupView::feature_level).all(|reached| reached >= level)
    }

    pub fn entries(&self) -> &[BrokerGroupEntry] {
        &self.entries
    }

    pub fn names(&self) -> Vec<String> {
        self.entries.iter().map(|entry| entry.name.clone()).collect()
    }

    /// Runs `request` for all broker groups concurrently. One that is down does not hold up the results of the others.
    pub async fn ask<T>(&self, request: impl AsyncFn(&Admin, String) -> Result<T, AdminError>) -> Survey<T> {
        self.ask_each(|group| request(&self.admin, group)).await
    }

    /// Like [`Self::ask`], with a future that the compiler can prove `Send`.
    pub(super) async fn ask_each<T, F: Future<Output = Result<T, AdminError>>>(
        &self,
        request: impl Fn(String) -> F,
    ) -> Survey<T> {
        let (impatient, request) = (!self.patient && self.entries.len() > 1, &request);
        let responses = self.entries.iter().map(|entry| async move {
            tokio::select! {
                biased;
                response = request(entry.name.clone()) => response,
                error = self.wait_until_down(entry), if impatient => Err(error),
            }
        });
        let mut survey = Survey { found: Vec::new(), not_found: None, gaps: Gaps::default() };
        for (entry, response) in self.entries.iter().zip(join_all(responses).await) {
            match response {
                Ok(value) => survey.found.push((entry.name.clone(), value)),
                Err(error @ AdminError::NotFound(_)) => survey.not_found = Some(error),
                Err(error) => survey.gaps.0.push(Gap { group: entry.clone(), error }),
            }
        }
        survey
    }

    /// Completes when a broker group has no leader and cannot be expected to elect one soon.
    async fn wait_until_down(&self, entry: &BrokerGroupEntry) -> AdminError {
        loop {
            sleep(PROBE_INTERVAL).await;
            let view = self.admin.broker_group_status(entry).await;
            let mut statuses = view.members.iter().filter_map(|member| member.status.as_ref().ok());
            if statuses.any(|status| status.leader_id != 0 && status.unavailable.is_empty()) {
                continue;
            }
            let voters = view.members.iter().filter(|member| member.member.voter);
            let running = voters
                .clone()
                .filter(|member| member.status.as_ref().is_ok_and(|status| status.state != "stopped"));
            let (running, voters) = (running.count(), voters.count());
            if entry.lost || running * 2 <= voters {
                let message = format!("no quorum; {running} of {voters} voters respond");
                return AdminError::Unavailable(Cause::Status { code: 50_002, message, reason: None });
            }
        }
    }
}

impl<T> Survey<T> {
    /// Fails if there is nothing to show because requests failed.
    pub fn require_any(self) -> Result<Self> {
        if self.found.is_empty() {
            self.gaps.check("no result from")?;
        }
        Ok(self)
    }

    /// Drops the gaps that cannot affect a request for this topic.
    pub async fn for_topic(self, admin: &Admin, namespace: &str, topic: &str) -> Self {
        Self { gaps: self.gaps.for_topic(admin, namespace, topic).await, ..self }
    }
}

impl Gaps {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether there are gaps and all are rejections, which a retry would not change.
    pub fn are_rejections(&self) -> bool {
        !self.is_empty() && self.0.iter().all(|gap| matches!(gap.error, AdminError::Refused(_)))
    }

    pub fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|gap| gap.group.name == name)
    }

    pub fn names(&self) -> Vec<String> {
        self.0.iter().map(|gap| gap.group.name.clone()).collect()
    }

    /// Returns the gaps in the named broker groups.
    pub fn among(&self, names: &[String]) -> Self {
        Self(self.0.iter().filter(|gap| names.contains(&gap.group.name)).cloned().collect())
    }

    pub fn extend(&mut self, other: Self) {
        for gap in other.0 {
            if !self.contains(&gap.group.name) {
                self.0.push(gap);
            }
        }
    }

    /// Returns the gaps in broker groups that have the topic or may have it.
    pub async fn for_topic(&self, admin: &Admin, namespace: &str, topic: &str) -> Self {
        let known = self.have_topic(admin, namespace, topic).await;
        Self(self.0.iter().filter(|gap| !known.contains(&(gap.group.name.clone(), false))).cloned().collect())
    }

    /// Returns the broker groups for which the routes or a surviving member tell whether they have the topic.
    pub(super) async fn have_topic(
        &self,
        admin: &Admin,
        namespace: &str,
        topic: &str,
    ) -> Vec<(String, bool)> {
        let mut known = Vec::new();
        for gap in &self.0 {
            if matches!(gap.error, AdminError::Unavailable(_))
                && let Some(has_topic) = has_topic(admin, &gap.group, namespace, topic).await
            {
                known.push((gap.group.name.clone(), has_topic));
            }
        }
        known
    }

    /// Fails unless there is no gap. The message is `prefix` followed by the broker groups and their errors.
    pub fn check(&self, prefix: &str) -> Result {
        let Some(first) = self.0.first() else { return Ok(()) };
        let parts =
            self.0.chunk_by(|one, other| one.error.to_string() == other.error.to_string()).map(|same| {
                let names: Vec<_> = same.iter().map(|gap| gap.group.name.as_str()).collect();
                format!("{} ({})", names.join(", "), same[0].error)
            });
        let text = format!("{prefix} {}", parts.collect::<Vec<_>>().join(", "));
        Err(OperationError::new(first.error.clone(), text))
    }
}

/// Returns whether a broker group without a leader has a topic, or `None` if nobody knows.
async fn has_topic(admin: &Admin, group: &BrokerGroupEntry, namespace: &str, topic: &str) -> Option<bool> {
    match admin.topic_route(namespace, topic).await {
        Ok(route) => return Some(route.groups.iter().any(|listed| listed.broker_group == group.name)),
        Err(AdminError::NotFound(_)) => return Some(false),
        // Without name servers, the surviving members may know.
        Err(_) => {}
    }
    if group.members.is_empty() {
        return None;
    }
    let (namespace, topic) = (namespace.to_owned(), topic.to_owned());
    let request = &QueueOffsetsRequest { group: group.name.clone(), namespace, topic, local: true };
    let members = group.data_members().map(|member| {
        Box::pin(async move {
            match admin.queue_offsets_at(&member.api_address, request.clone()).await {
                Ok(_) => Ok(true),
                Err(AdminError::NotFound(cause)) if cause.code() == Some(40_402) => Ok(false),
                Err(error) => Err(error),
            }
        })
    });
    Some(timeout(PROBE_INTERVAL, select_ok(members)).await.ok()?.ok()?.0)
}
