//! Verifies that the replicas of a group are identical. A mark is replicated through the Raft log, each
//! member computes digests when it applies the mark, and the client compares them.

use std::time::Duration;

use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::cluster::registry_client::RegistryClient;
use mq_protocol::cluster::{DigestPart, MarkDigestRequest, ReadDigestRequest, ReadDigestResponse};
use mq_protocol::v2;
use tokio::time::Instant;
use tonic::Request;

use super::request::{check, retry_if_unavailable, status_cause};
use super::{Admin, AdminError, BrokerGroupEntry, WRITE_TIMEOUT};
use crate::Cause;
use crate::core::{RpcFuture, method};
use crate::raw::Channel;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum wait for a member that is still hashing its log; enough for several terabytes.
const COMPUTING_MAX: Duration = Duration::from_secs(12 * 3_600);
/// Maximum number of marks proposed for one comparison.
const MARKS_MAX: usize = 3;

/// The digests computed by one member.
#[derive(Debug, Clone)]
pub struct MemberDigest {
    /// The member's name or address.
    pub node: String,
    /// The digest of each part in the order reported, or the error.
    pub parts: Result<Vec<DigestPart>, String>,
}

type Parts = Result<Vec<DigestPart>, AdminError>;

impl MemberDigest {
    fn new(node: String, parts: Parts) -> Self {
        Self { node, parts: parts.map_err(|error| error.to_string()) }
    }
}

/// Returns whether retention or a topic deletion removed data before the member had read it.
fn is_outdated(error: &AdminError) -> bool {
    matches!(error, AdminError::Failed(Cause::Status { code, .. }) if *code == v2::Code::PreconditionFailed as i32)
}

/// The first part in which two members differ.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Difference {
    /// Name of the part.
    pub part: String,
    /// One member's name and its value for the part.
    pub one: (String, String),
    /// Another member's name and its differing value.
    pub other: (String, String),
}

/// The result of comparing the replicas of a group.
#[derive(Debug, Clone)]
pub struct DigestReport {
    /// Name of the group.
    pub group: String,
    /// Raft log index at which the digests were computed.
    pub index: u64,
    /// Each member's digests.
    pub members: Vec<MemberDigest>,
    /// The first difference, if any.
    pub difference: Option<Difference>,
}

impl DigestReport {
    fn new(group: String, index: u64, members: Vec<MemberDigest>) -> Self {
        let difference = first_difference(&members);
        Self { group, index, members, difference }
    }

    /// Returns `true` if all members responded with identical digests.
    #[must_use]
    pub fn is_equal(&self) -> bool {
        self.difference.is_none() && self.is_complete()
    }

    /// Returns `true` if all members responded.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        !self.members.is_empty() && self.members.iter().all(|member| member.parts.is_ok())
    }
}

/// Reduces each member's digests to those that must match on all members.
///
/// Members purge log segments independently, so segments before the latest log start are omitted. If members
/// start at different frames of that segment, only its chain value is compared, which covers everything
/// before it. Log indexes have no gaps, so differing frame counts identify this case.
#[must_use]
pub fn comparable(members: &[&[DigestPart]]) -> Vec<Vec<DigestPart>> {
    let is_log = |part: &&DigestPart| part.name.starts_with("log/");
    // Names have a fixed length, so they sort by offset.
    let first_segment =
        |parts: &[DigestPart]| parts.iter().filter(is_log).map(|part| part.name.clone()).min();
    let latest = members.iter().filter_map(|parts| first_segment(parts)).max().unwrap_or_default();
    let first = |parts: &&[DigestPart]| parts.iter().find(|part| part.name == latest).map(|part| part.count);
    let counts: Vec<Option<u64>> = members.iter().map(first).collect();
    let starts_differ = counts.iter().flatten().any(|count| Some(*count) != counts[0]);
    // A member has no log parts if it has purged the whole requested range.
    let all_have_log = members.iter().all(|parts| first_segment(parts).is_some());
    let kept = |part: &&DigestPart| !is_log(part) || (all_have_log && part.name >= latest);
    let normalize = |part: &DigestPart| {
        let mut part = part.clone();
        if starts_differ && part.name == latest {
            part.count = 0;
            part.digest = part.digest.slice(part.digest.len().min(4)..);
        }
        part
    };
    members.iter().map(|parts| parts.iter().filter(kept).map(normalize).collect()).collect()
}

fn first_difference(members: &[MemberDigest]) -> Option<Difference> {
    let responders: Vec<(&String, &[DigestPart])> = members
        .iter()
        .filter_map(|member| Some((&member.node, member.parts.as_ref().ok()?.as_slice())))
        .collect();
    let all: Vec<&[DigestPart]> = responders.iter().map(|(_, parts)| *parts).collect();
    let all = comparable(&all);
    let mut responders = responders.iter().map(|(node, _)| *node).zip(&all);
    let (first_node, first) = responders.next()?;
    responders.find_map(|(node, parts)| {
        let names = first.iter().chain(parts).map(|part| &part.name);
        let mut names: Vec<&String> = names.collect();
        names.dedup();
        names.into_iter().find_map(|name| {
            let (one, other) = (value(first, name), value(parts, name));
            (one != other).then(|| Difference {
                part: name.clone(),
                one: (first_node.clone(), one),
                other: (node.clone(), other),
            })
        })
    })
}

fn value(parts: &[DigestPart], name: &str) -> String {
    let part = parts.iter().find(|part| part.name == name);
    part.map_or_else(|| "absent".to_owned(), |part| format!("{} x {}", part.count, hex::encode(&part.digest)))
}

impl Admin {
    /// Compares the replicas of a broker group: state machine, queues, and the log segments that overlap the
    /// physical offsets `log_from..log_to`. Waits past the timeout for members that are still computing.
    pub async fn digest(
        &self,
        group: &str,
        log_from: u64,
        log_to: Option<u64>,
    ) -> Result<DigestReport, AdminError> {
        let request = MarkDigestRequest { group: group.to_owned(), log_from, log_to };
        let mut marks = 1;
        loop {
            let (index, members) = self.digests_at_new_mark(&request).await?;
            if marks == MARKS_MAX || !members.iter().any(|(_, parts)| parts.as_ref().is_err_and(is_outdated))
            {
                let members = members.into_iter().map(|(node, parts)| MemberDigest::new(node, parts));
                return Ok(DigestReport::new(request.group, index, members.collect()));
            }
            marks += 1;
        }
    }

    /// Proposes a mark. Returns its index and each member's name and digests.
    async fn digests_at_new_mark(
        &self,
        request: &MarkDigestRequest,
    ) -> Result<(u64, Vec<(String, Parts)>), AdminError> {
        let group = request.group.as_str();
        let mark = self.request_group(group, request, method!(BrokerAdminClient::mark_digest)).await?;
        let groups = self.broker_groups().await?;
        let entry = groups.iter().find(|entry| entry.name == group);
        let request = ReadDigestRequest { group: group.to_owned(), mark: mark.mark };
        let requests = entry.into_iter().flat_map(BrokerGroupEntry::data_members).map(|member| async {
            let read = method!(BrokerAdminClient::read_digest);
            (member.node.clone(), self.poll_digest(&member.api_address, &request, read).await)
        });
        Ok((mark.index, futures::future::join_all(requests).await))
    }

    /// Compares the replicas of the name server group.
    pub async fn name_digest(&self) -> Result<DigestReport, AdminError> {
        // Not hedged: each request appends a mark, and a member keeps the digests of only a few.
        let (request, propose) = (MarkDigestRequest::default(), method!(RegistryClient::mark_name_digest));
        let mark = self.retry_name_servers(WRITE_TIMEOUT, request, propose, retry_if_unavailable).await?;
        let group =
            self.name_group().await?.ok_or_else(|| AdminError::Failed(status_cause(0, "no name server")))?;
        let request = ReadDigestRequest { group: String::new(), mark: mark.mark };
        let requests = group.members.iter().map(|view| async {
            let read = method!(RegistryClient::read_name_digest);
            let parts = self.poll_digest(&view.member.api_address, &request, read).await;
            MemberDigest::new(view.member.node.clone(), parts)
        });
        Ok(DigestReport::new(group.name.clone(), mark.index, futures::future::join_all(requests).await))
    }

    /// Polls one member until it has computed its digests or the timeout elapses.
    async fn poll_digest<R: RpcFuture<ReadDigestResponse>>(
        &self,
        address: &str,
        request: &ReadDigestRequest,
        read: impl Fn(Channel, Request<ReadDigestRequest>) -> R,
    ) -> Parts {
        let (started, mut deadline) = (Instant::now(), self.deadline()?);
        loop {
            let error = match self.request_node(address, WRITE_TIMEOUT, request.clone(), &read).await {
                Ok(response) if response.computing && started.elapsed() < COMPUTING_MAX => {
                    tokio::time::sleep((started.elapsed() / 10).clamp(POLL_INTERVAL, 50 * POLL_INTERVAL))
                        .await;
                    deadline = self.deadline()?;
                    continue;
                }
                Ok(response) => match check(response.result.as_ref()) {
                    Ok(()) => return Ok(response.parts),
                    Err(error) => error,
                },
                Err(error) => error,
            };
            let retryable = matches!(error, AdminError::NotFound(_) | AdminError::Unavailable(_));
            if !retryable || Instant::now() >= deadline {
                return Err(error);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(node: &str, parts: &[(&str, u64, u8)]) -> MemberDigest {
        let part = |(name, count, byte): &(&str, u64, u8)| DigestPart {
            name: (*name).to_owned(),
            count: *count,
            digest: vec![*byte; 32].into(),
        };
        MemberDigest { node: node.to_owned(), parts: Ok(parts.iter().map(part).collect()) }
    }

    #[test]
    fn equal_members_are_equal() {
        let parts = [("frames", 3, 1), ("state/topics", 1, 2)];
        let report = DigestReport::new("a".into(), 9, vec![member("b1", &parts), member("b2", &parts)]);
        assert!(report.is_equal());
    }

    #[test]
    fn first_difference_is_reported() {
        let one = member("b1", &[("frames", 3, 1), ("queue/1-0/0", 5, 2)]);
        let other = member("b2", &[("frames", 3, 1), ("queue/1-0/0", 4, 2)]);
        let report = DigestReport::new("a".into(), 9, vec![one.clone(), other]);
        let difference = report.difference.as_ref().expect("they differ");
        assert_eq!(difference.part, "queue/1-0/0");
        assert!(difference.one.1.starts_with("5 x ") && difference.other.1.starts_with("4 x "));
        let shorter = member("b3", &[("frames", 3, 1)]);
        let report = DigestReport::new("a".into(), 9, vec![one, shorter]);
        assert_eq!(report.difference.expect("a part is missing").other.1, "absent");
    }

    #[test]
    fn purged_segments_are_not_compared() {
        let one = member("b1", &[("log/00", 3, 1), ("log/10", 3, 1), ("queue/1-0/0", 5, 2)]);
        let other = member("b2", &[("log/10", 3, 1), ("queue/1-0/0", 5, 2)]);
        assert!(DigestReport::new("a".into(), 9, vec![one.clone(), other.clone()]).is_equal());
        let short = member("b3", &[("log/00", 3, 1), ("queue/1-0/0", 5, 2)]);
        let report = DigestReport::new("a".into(), 9, vec![short, one.clone()]);
        assert_eq!(report.difference.expect("retention never purges the newest segment").part, "log/10");
        let beyond_the_range = member("b5", &[("queue/1-0/0", 5, 2)]);
        assert!(DigestReport::new("a".into(), 9, vec![one.clone(), beyond_the_range]).is_equal());
        let corrupt = member("b4", &[("log/10", 3, 9), ("queue/1-0/0", 5, 2)]);
        let report = DigestReport::new("a".into(), 9, vec![one, corrupt]);
        assert_eq!(report.difference.expect("they differ").part, "log/10");
    }

    #[test]
    fn missing_response_is_not_equal() {
        let unreachable = MemberDigest { node: "b2".into(), parts: Err("timed out".into()) };
        let report = DigestReport::new("a".into(), 9, vec![member("b1", &[("frames", 1, 1)]), unreachable]);
        assert!(report.difference.is_none() && !report.is_equal());
        assert!(!DigestReport::new("a".into(), 9, Vec::new()).is_equal());
    }
}
