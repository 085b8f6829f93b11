//! Who this member is, and whether a message is from and for whom it says.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mq_protocol::cluster as wire;
use mq_protocol::feature_level::{BASE, from_wire};
use mq_store::seeded::{self, Bug};
use parking_lot::{Mutex, RwLock};
use tonic::Status;

use crate::config::NodeId;
use crate::error::IdentityMismatch;

/// A rejection is logged again only after it has not occurred for this long.
const REJECTION_QUIET: Duration = Duration::from_secs(60);
const REJECTIONS_MAX: usize = 64;

/// Identity of this member of one group (D12).
#[derive(Debug)]
pub(crate) struct Local {
    pub cluster: String,
    pub group: String,
    /// 0: a node that waits to be added has no id yet.
    me: AtomicU64,
    pub store_id: String,
    pub max_feature_level: u32,
    uuid: RwLock<Arc<str>>,
    members: RwLock<BTreeMap<NodeId, Known>>,
    /// Checksums of recently logged rejections, with their last occurrence.
    rejections: Mutex<BTreeMap<u32, Instant>>,
}

/// What the membership says of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Known {
    pub node: String,
    pub raft_address: String,
    pub store_id: String,
    pub feature_level: u32,
}

/// How strictly the group UUID is compared.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Uuid {
    Equal,
    /// Before the group has one.
    Any,
}

impl Local {
    pub(crate) fn new(
        cluster: &str,
        group: &str,
        me: NodeId,
        store_id: &str,
        uuid: &str,
        max_feature_level: u32,
    ) -> Self {
        Self {
            cluster: cluster.into(),
            group: group.into(),
            me: AtomicU64::new(me),
            store_id: store_id.into(),
            max_feature_level,
            uuid: RwLock::new(uuid.into()),
            members: RwLock::default(),
            rejections: Mutex::default(),
        }
    }

    pub(crate) fn me(&self) -> NodeId {
        self.me.load(Ordering::Acquire)
    }

    /// Once, when a node that waited to be added was.
    pub(crate) fn set_me(&self, id: NodeId) {
        self.me.store(id, Ordering::Release);
    }

    pub(crate) fn uuid(&self) -> Arc<str> {
        self.uuid.read().clone()
    }

    pub(crate) fn set_uuid(&self, uuid: &str) {
        *self.uuid.write() = uuid.into();
    }

    /// The members by the newest membership that this node has.
    pub(crate) fn set_members(&self, members: BTreeMap<NodeId, Known>) {
        *self.members.write() = members;
    }

    /// The members without this one, by the newest membership; empty before there was one.
    pub(crate) fn peers(&self) -> BTreeMap<NodeId, Known> {
        let mut members = self.members.read().clone();
        members.remove(&self.me());
        members
    }

    /// Where a member is reached now.
    pub(crate) fn address_of(&self, member: NodeId) -> Option<String> {
        self.members.read().get(&member).map(|known| known.raft_address.clone())
    }

    /// The feature level of the newest membership, committed or not.
    pub(crate) fn feature_level(&self) -> u32 {
        self.members.read().values().map(|known| known.feature_level).fold(BASE, u32::max)
    }

    pub(crate) fn header(&self, to: NodeId) -> wire::RaftHeader {
        wire::RaftHeader {
            cluster: self.cluster.clone(),
            group: self.group.clone(),
            group_uuid: self.uuid().to_string(),
            from: self.me(),
            to,
            store_id: self.store_id.clone(),
            max_feature_level: self.max_feature_level,
            feature_level: self.feature_level(),
        }
    }

    /// Checks an invitation's header: whom it is for, this node may not know yet.
    pub(crate) fn check_inviting(
        &self,
        header: Option<&wire::RaftHeader>,
    ) -> Result<NodeId, IdentityMismatch> {
        let header = header.map(|header| wire::RaftHeader { to: self.me(), ..header.clone() });
        self.check(header.as_ref(), Uuid::Any)
    }

    /// Checks a message's header; the sender's id.
    pub(crate) fn check(
        &self,
        header: Option<&wire::RaftHeader>,
        uuid: Uuid,
    ) -> Result<NodeId, IdentityMismatch> {
        let empty = wire::RaftHeader::default();
        let wire::RaftHeader { cluster, group, group_uuid, from, to, store_id, max_feature_level, .. } =
            header.unwrap_or(&empty);
        let place = || format!("message from node {from} to group {}", self.group);
        let differ = |what, expected: &str, found: &str| {
            let (expected, found) = (expected.to_owned(), found.to_owned());
            Err(IdentityMismatch { place: place(), what, expected, found })
        };
        if *cluster != self.cluster {
            return differ("cluster", &self.cluster, cluster);
        }
        if *group != self.group {
            return differ("group", &self.group, group);
        }
        let me = self.me();
        if *to != me {
            return differ("node id", &me.to_string(), &to.to_string());
        }
        let own = self.uuid();
        if uuid == Uuid::Equal && *own != **group_uuid {
            return differ("group UUID", &own, group_uuid);
        }
        // A wiped member must be told that it was one: before it has a UUID its new store is no reason to refuse.
        if uuid == Uuid::Equal
            && let Some(known) = self.members.read().get(from)
            && !known.store_id.is_empty()
            && known.store_id != *store_id
            && !seeded::has(Bug::WipedNodeReturns)
        {
            return differ("store id", &known.store_id, store_id);
        }
        let (supported, level) = (from_wire(*max_feature_level), self.feature_level());
        if uuid == Uuid::Equal && supported < level {
            return differ("supported feature level", &format!("at least {level}"), &supported.to_string());
        }
        Ok(*from)
    }

    /// Logs a rejected message once, however often its sender retries.
    pub(crate) fn log_rejection(&self, mismatch: &IdentityMismatch) {
        let key = crc32c::crc32c(mismatch.to_string().as_bytes());
        let mut recent = self.rejections.lock();
        recent.retain(|_, at| at.elapsed() < REJECTION_QUIET);
        if recent.len() < REJECTIONS_MAX && recent.insert(key, Instant::now()).is_none() {
            tracing::warn!("rejected: {mismatch}");
        }
    }

    /// Checks an answer of `peer`.
    pub(crate) fn check_answer(
        &self,
        header: Option<&wire::RaftHeader>,
        peer: NodeId,
        uuid: Uuid,
    ) -> Result<(), IdentityMismatch> {
        let from = self.check(header, uuid)?;
        if from != peer {
            let place = format!("answer to group {}", self.group);
            let (expected, found) = (peer.to_string(), from.to_string());
            return Err(IdentityMismatch { place, what: "node id", expected, found });
        }
        Ok(())
    }
}

/// How a refused message is answered.
pub(crate) fn refusal(mismatch: &IdentityMismatch) -> Status {
    Status::failed_precondition(mismatch.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn local(me: NodeId) -> Local {
        Local::new("c", "g", me, &format!("s{me}"), "u", 2)
    }

    #[test]
    fn a_message_for_another_cluster_group_node_or_uuid_is_refused_naming_both() {
        let (one, two) = (local(1), local(2));
        let good = one.header(2);
        assert_eq!(two.check(Some(&good), Uuid::Equal), Ok(1));
        let cases = [
            ("cluster", wire::RaftHeader { cluster: "x".into(), ..good.clone() }),
            ("group", wire::RaftHeader { group: "x".into(), ..good.clone() }),
            ("node id", wire::RaftHeader { to: 3, ..good.clone() }),
            ("group UUID", wire::RaftHeader { group_uuid: "x".into(), ..good.clone() }),
        ];
        for (what, header) in cases {
            let refused = two.check(Some(&header), Uuid::Equal).expect_err("differs");
            assert_eq!(refused.what, what);
            assert!(refused.to_string().contains(&refused.expected), "{refused}");
            assert!(refused.to_string().contains(&refused.found), "{refused}");
        }
        assert!(two.check(None, Uuid::Equal).is_err());
        let known = Known { store_id: "other".into(), ..Known::default() };
        two.set_members(BTreeMap::from([(1, known)]));
        assert_eq!(two.check(Some(&good), Uuid::Equal).expect_err("differs").what, "store id");
    }

    #[test]
    fn a_peer_that_reports_no_level_is_rejected_above_the_base_level() {
        let (one, two) = (local(1), local(2));
        let old = wire::RaftHeader { max_feature_level: 0, feature_level: 0, ..one.header(2) };
        assert_eq!(two.check(Some(&old), Uuid::Equal), Ok(1));
        two.set_members(BTreeMap::from([(1, Known { feature_level: 2, ..Known::default() })]));
        assert_eq!(two.check(Some(&old), Uuid::Equal).expect_err("too old").what, "supported feature level");
        assert_eq!(two.check(Some(&one.header(2)), Uuid::Equal), Ok(1));
    }

    #[test]
    fn an_answer_of_another_member_is_refused() {
        let (one, two) = (local(1), local(2));
        assert!(one.check_answer(Some(&two.header(1)), 2, Uuid::Equal).is_ok());
        assert!(one.check_answer(Some(&two.header(1)), 3, Uuid::Equal).is_err());
    }
}
