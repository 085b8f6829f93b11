//! Body of a membership frame: `raftmq.cluster.v1.Membership`, lists sorted by id.
//!
//! The encoding is deterministic, so a restarted leader produces the same bytes. Followers store the bytes as
//! received and never re-encode them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mq_protocol::cluster as wire;
use mq_protocol::feature_level::BASE;
use prost::Message;

use crate::config::{NodeId, Role};
use crate::error::Malformed;
use crate::types::{Members, Node};

pub(crate) fn encode(members: &Members) -> Bytes {
    let configs = members
        .get_joint_config()
        .iter()
        .map(|set| wire::VoterSet { ids: set.iter().copied().collect() })
        .collect();
    let nodes = members.nodes().map(|(id, node)| to_wire(*id, node)).collect();
    wire::Membership { configs, nodes }.encode_to_vec().into()
}

pub(crate) fn decode(bytes: &Bytes) -> Result<Members, Malformed> {
    let wire::Membership { configs, nodes } = wire::Membership::decode(bytes.clone())
        .map_err(|e| Malformed(format!("membership of {} bytes: {e}", bytes.len())))?;
    let configs: Vec<BTreeSet<NodeId>> =
        configs.into_iter().map(|wire::VoterSet { ids }| ids.into_iter().collect()).collect();
    let nodes: BTreeMap<NodeId, Node> = nodes.into_iter().map(from_wire).collect::<Result<_, Malformed>>()?;
    Members::new(configs, nodes).map_err(|e| Malformed(format!("membership: {e}")))
}

/// The first release ignores `feature_level` but rejects a role it does not know. Offsetting the roles keeps it from
/// storing or opening a log above the base level.
fn role_offset(feature_level: u32) -> u32 {
    if feature_level > BASE { 1000 } else { 0 }
}

pub(crate) fn to_wire(id: NodeId, node: &Node) -> wire::Member {
    let Node { node, raft_address, api_address, client_address, role, store_id, feature_level } =
        node.clone();
    let role = role_to_wire(role) + role_offset(feature_level);
    // At the base level the bytes are those that the first release writes.
    let feature_level = if feature_level > BASE { feature_level } else { 0 };
    wire::Member { id, node, raft_address, api_address, client_address, role, store_id, feature_level }
}

fn from_wire(member: wire::Member) -> Result<(NodeId, Node), Malformed> {
    let wire::Member { id, node, raft_address, api_address, client_address, role, store_id, feature_level } =
        member;
    let role = role_from_wire(role.saturating_sub(role_offset(feature_level)))?;
    Ok((id, Node { node, raft_address, api_address, client_address, role, store_id, feature_level }))
}

pub(crate) fn role_to_wire(role: Role) -> u32 {
    match role {
        Role::Data => 1,
        Role::Witness => 2,
        Role::Learner => 3,
    }
}

pub(crate) fn role_from_wire(role: u32) -> Result<Role, Malformed> {
    match role {
        1 => Ok(Role::Data),
        2 => Ok(Role::Witness),
        3 => Ok(Role::Learner),
        other => Err(Malformed(format!("role {other}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members() -> Members {
        let nodes: BTreeMap<NodeId, Node> = [3u64, 1, 2]
            .into_iter()
            .map(|id| {
                let node = Node {
                    node: format!("b{id}"),
                    raft_address: format!("h{id}:10912"),
                    role: if id == 3 { Role::Witness } else { Role::Data },
                    store_id: format!("s{id}"),
                    ..Node::default()
                };
                (id, node)
            })
            .collect();
        Members::new(vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 2])], nodes).expect("valid")
    }

    #[test]
    fn encoding_round_trips_and_is_deterministic() {
        let bytes = encode(&members());
        let decoded = decode(&bytes).expect("decodes");
        assert_eq!(decoded, members());
        assert_eq!(encode(&decoded), bytes);
    }

    #[test]
    fn the_first_release_can_read_only_base_level_records() {
        let at = |feature_level| Node { feature_level, ..Node::default() };
        assert_eq!(to_wire(1, &at(1)), wire::Member { id: 1, role: 1, ..wire::Member::default() });
        let raised = to_wire(1, &at(2));
        assert!(role_from_wire(raised.role).is_err());
        assert_eq!(from_wire(raised), Ok((1, at(2))));
    }

    #[test]
    fn unknown_role_and_truncated_input_are_rejected() {
        assert!(role_from_wire(9).is_err());
        let bytes = encode(&members());
        assert!(decode(&bytes.slice(..bytes.len() - 1)).is_err());
    }
}
