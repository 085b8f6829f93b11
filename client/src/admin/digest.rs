//! Are the replicas of a group equal? A mark goes through the log; every member computes digests of what it has when
//! it applies the mark; here they are compared.

use std::time::Duration;

use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::cluster::registry_client::RegistryClient;
use mq_protocol::{cluster, v2};
use tokio::time::Instant;

use super::{Admin, AdminError, WRITE_TIMEOUT, check, status_cause, rpc_error};
use crate::Cause;
use crate::core::RpcError;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Longest wait for a member that reads its log: some terabytes.
const COMPUTING_MAX: Duration = Duration::from_secs(12 * 3_600);
/// Marks tried for one comparison.
const MARKS_MAX: usize = 3;

/// What one member computed.
#[derive(Debug, Clone)]
pub struct MemberDigest {
    /// Its name or address.
    pub node: String,
    /// Its parts in its order, or why there are none.
    pub parts: Result<Vec<cluster::DigestPart>, String>,
}

type Parts = Result<Vec<cluster::DigestPart>, AdminError>;

impl MemberDigest {
    fn new(node: String, parts: Parts) -> Self {
        Self { node, parts: parts.map_err(|error| error.to_string()) }
    }
}

/// Whether retention or a topic deletion removed data before the member had read it.
fn is_outdated(error: &AdminError) -> bool {
    matches!(error, AdminError::Failed(Cause::Status { code, .. }) if *code == v2::Code::PreconditionFailed as i32)
}

/// The first part in which two members differ.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Difference {
    /// Name of the part.
    pub part: String,
    /// A member that has one value, and that value.
    pub one: (String, String),
    /// A member that has another value, and that value.
    pub other: (String, String),
}

/// Outcome of a comparison.
#[derive(Debug, Clone)]
pub struct DigestReport {
    /// The group.
    pub group: String,
    /// Index of the mark.
    pub index: u64,
    /// What each member answered.
    pub members: Vec<MemberDigest>,
    /// The first difference.
    pub difference: Option<Difference>,
}

impl DigestReport {
    fn new(group: String, index: u64, members: Vec<MemberDigest>) -> Self {
        let difference = first_difference(&members);
        Self { group, index, members, difference }
    }

    /// All members answered, and all say the same.
    #[must_use]
    pub fn is_equal(&self) -> bool {
        self.difference.is_none() && self.is_complete()
    }

    /// All members answered.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        !self.members.is_empty() && self.members.iter().all(|member| member.parts.is_ok())
    }
}

/// Parts that all members can have: each drops old segments of the log by itself, so those below the latest beginning are
/// left out. Where members begin at different frames of that segment (indices have no holes, so that another number of
/// frames says just that), its chain value is compared, which stands for everything before it.
#[must_use]
pub fn comparable(members: &[&[cluster::DigestPart]]) -> Vec<Vec<cluster::DigestPart>> {
    let is_log = |part: &&cluster::DigestPart| part.name.starts_with("log/");
    // Names have a fixed length, so that they are ordered as the offsets in them.
    let first_segment =
        |parts: &[cluster::DigestPart]| parts.iter().filter(is_log).map(|part| part.name.clone()).min();
    let latest = members.iter().filter_map(|parts| first_segment(parts)).max().unwrap_or_default();
    let first =
        |parts: &&[cluster::DigestPart]| parts.iter().find(|part| part.name == latest).map(|part| part.count);
    let counts: Vec<Option<u64>> = members.iter().map(first).collect();
    let starts_differ = counts.iter().flatten().any(|count| Some(*count) != counts[0]);
    // A member has no log parts if it has dropped the whole requested range.
    let all_have_log = members.iter().all(|parts| first_segment(parts).is_some());
    let kept = |part: &&cluster::DigestPart| !is_log(part) || (all_have_log && part.name >= latest);
    let normalize = |part: &cluster::DigestPart| {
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
    let responders: Vec<(&String, &[cluster::DigestPart])> = members
        .iter()
        .filter_map(|member| Some((&member.node, member.parts.as_ref().ok()?.as_slice())))
        .collect();
    let all: Vec<&[cluster::DigestPart]> = responders.iter().map(|(_, parts)| *parts).collect();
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

fn value(parts: &[cluster::DigestPart], name: &str) -> String {
    let part = parts.iter().find(|part| part.name == name);
    part.map_or_else(|| "absent".to_owned(), |part| format!("{} x {}", part.count, hex(&part.digest)))
}

fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write;
    bytes.iter().fold(String::new(), |mut text, byte| {
        // Writing to a string cannot fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}

impl Admin {
    /// Compares the members of a broker group: state, queues, and the segments of the log that hold a byte of these physical
    /// offsets. Waits beyond the timeout for members that say that they are still reading.
    pub async fn digest(
        &self,
        group: &str,
        log_from: u64,
        log_to: Option<u64>,
    ) -> Result<DigestReport, AdminError> {
        let request = cluster::MarkDigestRequest { group: group.to_owned(), log_from, log_to };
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
        request: &cluster::MarkDigestRequest,
    ) -> Result<(u64, Vec<(String, Parts)>), AdminError> {
        let group = request.group.as_str();
        let mark = self
            .ask_group(group, |mut broker, core| {
                let request = core.identity.request(request.clone(), WRITE_TIMEOUT);
                async move {
                    let response = broker.mark_digest(request).await?;
                    Ok(response.map(|response| (response.result.clone(), response)))
                }
            })
            .await?;
        let groups = self.broker_groups().await?;
        let entry = groups.iter().find(|entry| entry.name == group);
        let members = entry.map(|entry| entry.members.clone()).unwrap_or_default();
        let request = cluster::ReadDigestRequest { group: group.to_owned(), mark: mark.mark };
        let requests = members.iter().map(|member| async {
            let ask = || async {
                let request = self.core.identity.request(request.clone(), WRITE_TIMEOUT);
                let rpc =
                    |channel| async move { BrokerAdminClient::new(channel).read_digest(request).await };
                self.core.rpc(&member.api_address, WRITE_TIMEOUT, rpc).await
            };
            (member.node.clone(), self.parts(&member.api_address, ask).await)
        });
        Ok((mark.index, futures::future::join_all(requests).await))
    }

    /// Compares the name servers.
    pub async fn name_digest(&self) -> Result<DigestReport, AdminError> {
        let deadline = self.deadline()?;
        let mark = loop {
            let response = self
                .ask_name_server(|mut registry, core| {
                    let request =
                        core.identity.request(cluster::MarkDigestRequest::default(), WRITE_TIMEOUT);
                    async move { registry.mark_name_digest(request).await }
                })
                .await;
            match response.and_then(|response| check(response.result.as_ref()).map(|()| response)) {
                Err(AdminError::Unavailable(_)) if Instant::now() < deadline => {
                    tokio::time::sleep(POLL_INTERVAL).await
                }
                response => break response?,
            }
        };
        let group = self.name_group().await.ok_or_else(|| AdminError::Failed(status_cause(0, "no name server")))?;
        let request = cluster::ReadDigestRequest { group: String::new(), mark: mark.mark };
        let requests = group.members.iter().map(|view| async {
            let address = &view.member.api_address;
            let ask = || async {
                let request = self.core.identity.request(request.clone(), WRITE_TIMEOUT);
                let rpc =
                    |channel| async move { RegistryClient::new(channel).read_name_digest(request).await };
                self.core.rpc(address, WRITE_TIMEOUT, rpc).await
            };
            MemberDigest::new(view.member.node.clone(), self.parts(address, ask).await)
        });
        Ok(DigestReport::new(group.name.clone(), mark.index, futures::future::join_all(requests).await))
    }

    /// Asks one member until it has applied the mark or the time is over.
    async fn parts<R>(&self, address: &str, ask: impl Fn() -> R) -> Parts
    where
        R: Future<Output = Result<cluster::ReadDigestResponse, RpcError>>,
    {
        let (started, mut deadline) = (Instant::now(), self.deadline()?);
        loop {
            let error = match ask().await {
                Ok(response) if response.computing && started.elapsed() < COMPUTING_MAX => {
                    tokio::time::sleep((started.elapsed() / 10).clamp(POLL_INTERVAL, 50 * POLL_INTERVAL)).await;
                    deadline = self.deadline()?;
                    continue;
                }
                Ok(response) => match check(response.result.as_ref()) {
                    Ok(()) => return Ok(response.parts),
                    Err(error) => error,
                },
                Err(error) => rpc_error(error, address),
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
        let part = |(name, count, byte): &(&str, u64, u8)| cluster::DigestPart {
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
    fn the_first_difference_is_named() {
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
    fn segments_that_a_member_dropped_are_not_compared() {
        let one = member("b1", &[("log/00", 3, 1), ("log/10", 3, 1), ("queue/1-0/0", 5, 2)]);
        let other = member("b2", &[("log/10", 3, 1), ("queue/1-0/0", 5, 2)]);
        assert!(DigestReport::new("a".into(), 9, vec![one.clone(), other.clone()]).is_equal());
        let short = member("b3", &[("log/00", 3, 1), ("queue/1-0/0", 5, 2)]);
        let report = DigestReport::new("a".into(), 9, vec![short, one.clone()]);
        assert_eq!(report.difference.expect("the newest segment is no matter of retention").part, "log/10");
        let beyond_the_range = member("b5", &[("queue/1-0/0", 5, 2)]);
        assert!(DigestReport::new("a".into(), 9, vec![one.clone(), beyond_the_range]).is_equal());
        let wrong = member("b4", &[("log/10", 3, 9), ("queue/1-0/0", 5, 2)]);
        let report = DigestReport::new("a".into(), 9, vec![one, wrong]);
        assert_eq!(report.difference.expect("they differ").part, "log/10");
    }

    #[test]
    fn a_member_without_an_answer_is_not_equal() {
        let silent = MemberDigest { node: "b2".into(), parts: Err("refused".into()) };
        let report = DigestReport::new("a".into(), 9, vec![member("b1", &[("frames", 1, 1)]), silent]);
        assert!(report.difference.is_none() && !report.is_equal());
        assert!(!DigestReport::new("a".into(), 9, Vec::new()).is_equal());
    }
}
