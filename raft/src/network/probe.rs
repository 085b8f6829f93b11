//! Requests without side effects that members of every release serve.

use std::time::Duration;

use mq_protocol::cluster as wire;

use super::convert;
use super::endpoint::Endpoint;
use crate::config::NodeId;
use crate::types::{Vote, VoteRequest};

const TIMEOUT: Duration = Duration::from_millis(1500);

/// Probes a member of a formed group and verifies its identity.
pub(crate) async fn probe(
    endpoint: &Endpoint,
    member: NodeId,
    address: &str,
) -> Result<wire::ProbeResponse, String> {
    let request = wire::ProbeRequest { header: Some(endpoint.local.header(member)), members: Vec::new() };
    let mut control = endpoint.peers.get(address)?.control();
    endpoint.request(member, TIMEOUT, control.probe(request), |response| response.header.as_ref()).await
}

/// Reads a member's vote and last log id with a pre-vote request for term 0. Returns `None` on failure or timeout.
pub(crate) async fn probe_vote(
    endpoint: &Endpoint,
    member: NodeId,
    address: &str,
    timeout: Duration,
) -> Option<wire::VoteResponse> {
    let request = VoteRequest::new(Vote::new(0, endpoint.local.me()), None);
    let request = convert::vote_request_to_wire(&request, endpoint.local.header(member));
    let mut control = endpoint.peers.get(address).ok()?.control();
    endpoint
        .request(member, timeout, control.request_pre_vote(request), |response| response.header.as_ref())
        .await
        .ok()
}
