//! Keeps a recovered group from starting while a member of the group that it replaces is running.
//!
//! Members that were merely unreachable during the recovery may still have a quorum, and fencing them would discard what they
//! have acknowledged. Their Raft addresses are in `raft/former-members`, one per line, until the first start.

use std::collections::BTreeSet;
use std::sync::Arc;

use mq_protocol::cluster as wire;
use mq_store::{GroupFiles, StoreError};

use super::{PROBE_TIMEOUT, fence, marker};
use crate::config::NodeId;
use crate::context::Context;
use crate::error::{IdentityMismatch, StartError};

const FILE: &str = "former-members";

/// Records the addresses, in addition to those of an earlier attempt of the same recovery.
pub(super) fn record<'a>(
    files: &GroupFiles,
    addresses: impl Iterator<Item = &'a str>,
) -> Result<(), StoreError> {
    let earlier = marker::load(files, FILE)?.unwrap_or_default();
    let mut all: BTreeSet<&str> = addresses.collect::<BTreeSet<&'a str>>();
    all.extend(earlier.lines());
    marker::save(files, FILE, &Vec::from_iter(all).join("\n"))
}

/// Fails if this is the first start after a forced recovery and a former member responds with its data. Must run before
/// the group receives messages, because it fences their senders.
pub(crate) async fn check(cx: &Context) -> Result<(), StartError> {
    let Some(addresses) = with_files(cx, |files| marker::load(files, FILE)).await? else { return Ok(()) };
    let probes = addresses.lines().map(|address| async move { Some((address, probe(cx, address).await?)) });
    if let Some((address, found)) = futures::future::join_all(probes).await.into_iter().flatten().next() {
        let place = format!(
            "{} was recovered by force, but a former member is running at {address} (to keep that member's data, \
             replace this one; to discard it, stop that member and start this one again)",
            cx.config.group
        );
        let expected = cx.endpoint.local.uuid().to_string();
        return Err(IdentityMismatch { place, what: "group UUID", expected, found }.into());
    }
    with_files(cx, |files| marker::remove(files, FILE)).await
}

/// Returns the UUID of another generation of this group that runs at `address`.
async fn probe(cx: &Context, address: &str) -> Option<String> {
    let mut control = cx.endpoint.peers.get(address).ok()?.control();
    // The member's id is unknown, since it may have been recovered too. Every member rejects this one.
    let request =
        wire::ProbeRequest { header: Some(cx.endpoint.local.header(NodeId::MAX)), members: Vec::new() };
    let rejection = tokio::time::timeout(PROBE_TIMEOUT, control.probe(request)).await.ok()?.err()?;
    fence::rival(&rejection).map(str::to_owned)
}

async fn with_files<T: Send + 'static>(
    cx: &Context,
    operation: fn(&GroupFiles) -> Result<T, StoreError>,
) -> Result<T, StartError> {
    let files = Arc::clone(&cx.files);
    let done = cx.runtime.spawn_blocking(move || operation(&files)).await;
    Ok(done.map_err(|error| StartError::Raft(error.to_string()))??)
}
