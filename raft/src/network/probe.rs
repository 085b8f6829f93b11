//! A request without side effects that every release serves: is this member there, and what does it support?

use std::time::Duration;

use mq_protocol::cluster as wire;

use super::endpoint::Endpoint;
use super::local::Uuid;
use crate::config::NodeId;

const TIMEOUT: Duration = Duration::from_millis(1500);

/// Probes a member of a formed group and verifies its identity.
pub(crate) async fn probe(
    endpoint: &Endpoint,
    member: NodeId,
    address: &str,
) -> Result<wire::ProbeResponse, String> {
    let request = wire::ProbeRequest { header: Some(endpoint.local.header(member)), members: Vec::new() };
    let call = async {
        endpoint.faults.pass(member).await;
        endpoint
            .peers
            .get(address)?
            .control()
            .probe(request)
            .await
            .map_err(|status| status.message().to_owned())
    };
    let response = tokio::time::timeout(TIMEOUT, call).await;
    let response = response.map_err(|_| format!("no response within {TIMEOUT:?}"))??.into_inner();
    endpoint
        .local
        .check_answer(response.header.as_ref(), member, Uuid::Equal)
        .map_err(|error| error.to_string())?;
    Ok(response)
}
