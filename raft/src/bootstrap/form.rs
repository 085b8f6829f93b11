//! The bootstrap loop: probe all members, then wait, join or propose an identity.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mq_protocol::cluster as wire;
use mq_protocol::feature_level::from_wire;
use mq_runtime::random::Random;
use mq_store::seeded::{self, Bug};

use crate::config::{GroupConfig, NodeId, Role};
use crate::endpoint::Endpoint;
use crate::error::IdentityMismatch;
use crate::membership::codec::role_to_wire;
use crate::network::local::Uuid;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How Raft starts.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Start {
    /// From the existing log, or with the entries that the first member will send.
    Join,
    /// As the first member: with these store ids, at the highest feature level that all members support.
    Initialize(BTreeMap<NodeId, String>, u32),
}

/// The probe results of one round.
type Responses = BTreeMap<NodeId, Result<wire::ProbeResponse, String>>;

#[derive(Debug, PartialEq)]
enum Decision {
    Wait(String),
    /// A peer's group is formed and this member belongs to it.
    Join,
    /// All members are empty: this one, the first, proposes that UUID, or a new one.
    Propose(Option<String>),
    Reject(&'static str, String, String),
}

/// Formats the parts of a member list that must be equal on all founding members.
fn describe(list: &[wire::Member]) -> String {
    let one = |member: &wire::Member| {
        let role = if member.role == role_to_wire(Role::Witness) { " as witness" } else { "" };
        format!("{} at {}{role}", member.node, member.raft_address)
    };
    format!("[{}]", list.iter().map(one).collect::<Vec<_>>().join(", "))
}

/// Decides the next step. `own` is this member's group UUID, `first` whether it is first in the list.
fn decide(own: Option<&str>, first: bool, list: &[wire::Member], responses: &Responses) -> Decision {
    let mut missing = Vec::new();
    let mut known = None;
    for (id, response) in responses {
        let name = list.iter().find(|m| m.id == *id).map_or("?", |m| &m.node);
        let response = match response {
            Ok(response) => response,
            Err(error) => {
                missing.push(format!("{name} ({error})"));
                continue;
            }
        };
        let uuid = response.identity.as_ref().map(|i| i.group_uuid.as_str());
        if response.joined {
            let theirs = uuid.unwrap_or_default().to_owned();
            return match own {
                Some(own) if own == theirs => Decision::Join,
                Some(own) => Decision::Reject("group UUID", own.to_owned(), theirs),
                None => Decision::Reject(
                    "identity",
                    format!("the member of {theirs} that {name} knows"),
                    "an emptied data directory (start the node with `--join`, then run `mqadmin joinNode`)"
                        .to_owned(),
                ),
            };
        }
        if response.members != list {
            missing.push(format!("{name} (has a different member list: {})", describe(&response.members)));
        }
        known = known.or(uuid);
    }
    if !missing.is_empty() {
        return Decision::Wait(missing.join(", "));
    }
    if first {
        return Decision::Propose(own.or(known).map(str::to_owned));
    }
    match (own, list.first()) {
        (Some(_), _) => Decision::Join,
        (None, first) => Decision::Wait(format!("{} (to form the group)", first.map_or("?", |m| &m.node))),
    }
}

/// Runs until this member has an identity with which Raft may start.
pub(crate) async fn form(
    endpoint: &Arc<Endpoint>,
    config: &GroupConfig,
    random: &Random,
) -> Result<Start, IdentityMismatch> {
    let bootstrap = &endpoint.bootstrap;
    let first = endpoint.local.me() == 1;
    let mut formed = bootstrap.formed.subscribe();
    loop {
        if !first && *formed.borrow_and_update() {
            return Ok(Start::Join);
        }
        if bootstrap.awaits_invitation() {
            let own = bootstrap.own_record();
            let waiting_for =
                format!("the leader to add it (mqadmin addMember: {} at {})", own.node, own.raft_address);
            bootstrap.set_waiting_for(waiting_for);
            formed.changed().await.ok();
            continue;
        }
        let responses = probe_all(endpoint).await;
        if seeded::has(Bug::WipedNodeReturns) {
            let known = responses.values().flatten().filter(|response| response.joined);
            for identity in known.filter_map(|response| response.identity.clone()) {
                bootstrap.accept(identity, &endpoint.local).await;
            }
        }
        let own = bootstrap.identity().map(|i| i.group_uuid);
        let waiting_for = match decide(own.as_deref(), first, &bootstrap.members, &responses) {
            Decision::Wait(waiting_for) => waiting_for,
            Decision::Join => return Ok(Start::Join),
            Decision::Reject(what, expected, found) => {
                let place = config.dir.display().to_string();
                let found = match find_duplicate_node(endpoint).await {
                    Some(duplicate) if own.is_none() => format!("{found}; {duplicate}"),
                    _ => found,
                };
                return Err(IdentityMismatch { place, what, expected, found });
            }
            Decision::Propose(uuid) => {
                let uuid = uuid.unwrap_or_else(|| random.uuid());
                match propose(endpoint, config, uuid).await {
                    Ok(start) => return Ok(start),
                    Err(waiting_for) => waiting_for,
                }
            }
        };
        bootstrap.set_waiting_for(waiting_for);
        tokio::time::timeout(RETRY_INTERVAL, formed.changed()).await.ok();
    }
}

/// Describes another process that responds at this member's address with the same node id.
async fn find_duplicate_node(endpoint: &Arc<Endpoint>) -> Option<String> {
    let me = endpoint.local.me();
    let listed = endpoint.bootstrap.members.iter().find(|member| member.id == me)?;
    let response = probe(endpoint, listed).await.ok()?;
    let store = response.header?.store_id;
    let other = store != endpoint.local.store_id;
    other.then(|| {
        format!(
            "node {me} ({}) is already running at {} with store {store}",
            listed.node, listed.raft_address
        )
    })
}

async fn probe_all(endpoint: &Arc<Endpoint>) -> Responses {
    let others = endpoint.bootstrap.members.iter().filter(|m| m.id != endpoint.local.me());
    let probes = others.map(|member| async move { (member.id, probe(endpoint, member).await) });
    futures::future::join_all(probes).await.into_iter().collect()
}

async fn probe(endpoint: &Endpoint, member: &wire::Member) -> Result<wire::ProbeResponse, String> {
    let header = Some(endpoint.local.header(member.id));
    let request = wire::ProbeRequest { header, members: endpoint.bootstrap.members.clone() };
    let rpc = async {
        endpoint.faults.wait_for_link(member.id).await;
        endpoint
            .peers
            .get(&member.raft_address)?
            .control()
            .probe(request)
            .await
            .map_err(|e| failure_reason(&e))
    };
    let response = tokio::time::timeout(REQUEST_TIMEOUT, rpc).await.map_err(|_| "no response")??.into_inner();
    endpoint
        .local
        .check_response(response.header.as_ref(), member.id, Uuid::Any)
        .map_err(|e| e.to_string())?;
    Ok(response)
}

fn failure_reason(status: &tonic::Status) -> String {
    match status.code() {
        tonic::Code::Unavailable => "not reachable".to_owned(),
        _ => mq_node::failure_text(status),
    }
}

/// Persists the identity locally, then on every member. The error names the member to wait for.
async fn propose(endpoint: &Arc<Endpoint>, config: &GroupConfig, uuid: String) -> Result<Start, String> {
    let bootstrap = &endpoint.bootstrap;
    let identity = bootstrap.identity().unwrap_or_else(|| wire::GroupIdentity {
        cluster: config.cluster.clone(),
        group: config.group.clone(),
        group_uuid: uuid,
        members: config.member_names(),
        segment_size: config.segment_size,
        frame_limit: config.frame_limit,
    });
    if let Some(reason) = bootstrap.accept(identity.clone(), &endpoint.local).await {
        return Err(format!("itself ({reason})"));
    }
    let mut level = endpoint.local.max_feature_level;
    let mut stores = BTreeMap::from([(endpoint.local.me(), endpoint.local.store_id.clone())]);
    for member in bootstrap.members.iter().filter(|m| m.id != endpoint.local.me()) {
        match propose_to(endpoint, member, &identity).await {
            Ok(header) => {
                level = level.min(from_wire(header.max_feature_level));
                stores.insert(member.id, header.store_id)
            }
            Err(error) => return Err(format!("{} ({error})", member.node)),
        };
    }
    Ok(Start::Initialize(stores, level))
}

async fn propose_to(
    endpoint: &Endpoint,
    member: &wire::Member,
    identity: &wire::GroupIdentity,
) -> Result<wire::RaftHeader, String> {
    let header = Some(endpoint.local.header(member.id));
    let request = wire::ProposeIdentityRequest { header, identity: Some(identity.clone()) };
    let rpc = async {
        endpoint.faults.wait_for_link(member.id).await;
        let mut control = endpoint.peers.get(&member.raft_address)?.control();
        control.propose_identity(request).await.map_err(|e| failure_reason(&e))
    };
    let response = tokio::time::timeout(REQUEST_TIMEOUT * 4, rpc).await.map_err(|_| "no response")??;
    let wire::ProposeIdentityResponse { header, ready, refused } = response.into_inner();
    endpoint.local.check_response(header.as_ref(), member.id, Uuid::Any).map_err(|e| e.to_string())?;
    match (ready, header) {
        (true, Some(header)) => Ok(header),
        _ => Err(refused),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list() -> Vec<wire::Member> {
        [1, 2, 3].map(|id| wire::Member { id, node: format!("b{id}"), ..wire::Member::default() }).to_vec()
    }

    fn empty(uuid: Option<&str>) -> Result<wire::ProbeResponse, String> {
        let identity =
            uuid.map(|u| wire::GroupIdentity { group_uuid: u.to_owned(), ..wire::GroupIdentity::default() });
        Ok(wire::ProbeResponse { members: list(), empty: true, identity, ..wire::ProbeResponse::default() })
    }

    fn joined(uuid: &str) -> Result<wire::ProbeResponse, String> {
        empty(Some(uuid)).map(|response| wire::ProbeResponse { joined: true, empty: false, ..response })
    }

    #[test]
    fn first_member_waits_for_all_and_names_the_missing() {
        let responses = BTreeMap::from([(2, empty(None)), (3, Err("not reachable".to_owned()))]);
        assert_eq!(decide(None, true, &list(), &responses), Decision::Wait("b3 (not reachable)".to_owned()));
        let responses = BTreeMap::from([(2, empty(None)), (3, empty(None))]);
        assert_eq!(decide(None, true, &list(), &responses), Decision::Propose(None));
        assert_eq!(decide(Some("u"), true, &list(), &responses), Decision::Propose(Some("u".to_owned())));
    }

    #[test]
    fn first_member_adopts_uuid_of_an_empty_member() {
        let responses = BTreeMap::from([(2, empty(None)), (3, empty(Some("u")))]);
        assert_eq!(decide(None, true, &list(), &responses), Decision::Propose(Some("u".to_owned())));
    }

    #[test]
    fn mismatched_member_list_blocks_bootstrap() {
        let mut members = list()[..2].to_vec();
        (members[0].raft_address, members[1].raft_address) = ("h1:1".to_owned(), "h2:1".to_owned());
        members[1].role = role_to_wire(Role::Witness);
        let other = wire::ProbeResponse { members, ..empty(None).expect("response") };
        let responses = BTreeMap::from([(2, Ok(other)), (3, empty(None))]);
        let decision = decide(None, true, &list(), &responses);
        let reason = "b2 (has a different member list: [b1 at h1:1, b2 at h2:1 as witness])";
        assert_eq!(decision, Decision::Wait(reason.to_owned()));
    }

    #[test]
    fn wiped_member_is_rejected_and_initialized_member_joins() {
        let responses = BTreeMap::from([(1, joined("u")), (3, Err("not reachable".to_owned()))]);
        assert!(matches!(decide(None, false, &list(), &responses), Decision::Reject("identity", _, _)));
        assert_eq!(decide(Some("u"), false, &list(), &responses), Decision::Join);
        assert!(matches!(
            decide(Some("v"), false, &list(), &responses),
            Decision::Reject("group UUID", _, _)
        ));
    }
}
