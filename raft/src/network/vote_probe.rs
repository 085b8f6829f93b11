//! Reads another member's vote and last log id without changing anything there.
//!
//! The probe is a pre-vote request for term 0, so members of every release respond to it.

use std::time::Duration;

use mq_protocol::cluster as wire;

use super::convert;
use super::endpoint::Endpoint;
use crate::config::NodeId;
use crate::types::{Vote, VoteRequest};

/// Returns the member's response, or `None` if there is none within `timeout`.
pub(crate) async fn probe(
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
