//! A request without side effects that every release serves: is this member there, and what does it support?

use std::time::Duration;

use mq_protocol::cluster as wire;

use super::endpoint::Endpoint;
use crate::config::NodeId;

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
