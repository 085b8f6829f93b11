//! This member's identity, and validation of message headers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mq_protocol::cluster as wire;
use mq_protocol::feature_level::{BASE, from_wire};
use mq_store::seeded::{self, Bug};
use parking_lot::{Mutex, RwLock};

use crate::config::{NodeId, Role};
use crate::error::IdentityMismatch;

/// A rejection is logged again only after it has not occurred for this long.
const REJECTION_QUIET: Duration = Duration::from_secs(60);
const REJECTIONS_MAX: usize = 64;

/// Identity of this member in one group.
#[derive(Debug)]
pub(crate) struct Local {
    pub cluster: String,
    pub group: String,
    /// 0 while the node waits to be added.
    me: AtomicU64,
    pub store_id: String,
    pub max_feature_level: u32,
    uuid: RwLock<Arc<str>>,
    members: RwLock<BTreeMap<NodeId, KnownMember>>,
    /// Checksums of recently logged rejections, with their last occurrence.
    rejections: Mutex<BTreeMap<u32, Instant>>,
}

/// A member's record from the newest membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KnownMember {
    pub node: String,
    pub raft_address: String,
    pub store_id: String,
    pub feature_level: u32,
    pub role: Role,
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

    /// Sets the id of a node that has been added. Called once.
    pub(crate) fn set_me(&self, id: NodeId) {
        self.me.store(id, Ordering::Release);
    }

    pub(crate) fn uuid(&self) -> Arc<str> {
        self.uuid.read().clone()
    }

    pub(crate) fn set_uuid(&self, uuid: &str) {
        *self.uuid.write() = uuid.into();
    }

    pub(crate) fn set_members(&self, members: BTreeMap<NodeId, KnownMember>) {
        *self.members.write() = members;
    }

    /// Returns the other members of the newest membership; empty before there is one.
    pub(crate) fn peers(&self) -> BTreeMap<NodeId, KnownMember> {
        let mut members = self.members.read().clone();
        members.remove(&self.me());
        members
    }

    pub(crate) fn has_witness(&self) -> bool {
        self.members.read().values().any(|known| known.role == Role::Witness)
    }

    pub(crate) fn is_witness(&self, member: NodeId) -> bool {
        self.members.read().get(&member).is_some_and(|known| known.role == Role::Witness)
    }

    pub(crate) fn address_of(&self, member: NodeId) -> Option<String> {
        self.members.read().get(&member).map(|known| known.raft_address.clone())
    }

    /// Returns the feature level of the newest membership, committed or not.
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

    /// Checks an invitation's header, except for the receiver id, which this node may not know yet.
    pub(crate) fn check_invitation(
        &self,
        header: Option<&wire::RaftHeader>,
    ) -> Result<NodeId, IdentityMismatch> {
        let header = header.map(|header| wire::RaftHeader { to: self.me(), ..header.clone() });
        self.check(header.as_ref(), Uuid::Any)
    }

    /// Checks a message's header and returns the sender's id.
    pub(crate) fn check(
        &self,
        header: Option<&wire::RaftHeader>,
        uuid: Uuid,
    ) -> Result<NodeId, IdentityMismatch> {
        let empty = wire::RaftHeader::default();
        let wire::RaftHeader { cluster, group, group_uuid, from, to, store_id, max_feature_level, .. } =
            header.unwrap_or(&empty);
        let place = || format!("message from node {from} to group {}", self.group);
        let mismatch = |what, expected: &str, found: &str| {
            let (expected, found) = (expected.to_owned(), found.to_owned());
            Err(IdentityMismatch { place: place(), what, expected, found })
        };
        if *cluster != self.cluster {
            return mismatch("cluster", &self.cluster, cluster);
        }
        if *group != self.group {
            return mismatch("group", &self.group, group);
        }
        let me = self.me();
        if *to != me {
            return mismatch("node id", &me.to_string(), &to.to_string());
        }
        let own = self.uuid();
        if uuid == Uuid::Equal && *own != **group_uuid {
            return mismatch("group UUID", &own, group_uuid);
        }
        // A wiped member must be able to learn that it was one, so its new store id is accepted until it has
        // a UUID.
        if uuid == Uuid::Equal
            && let Some(known) = self.members.read().get(from)
            && !known.store_id.is_empty()
            && known.store_id != *store_id
            && !seeded::has(Bug::WipedNodeReturns)
        {
            return mismatch("store id", &known.store_id, store_id);
        }
        let (supported, level) = (from_wire(*max_feature_level), self.feature_level());
        if uuid == Uuid::Equal && supported < level {
            return mismatch("supported feature level", &format!("at least {level}"), &supported.to_string());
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

    /// Checks that a response comes from `peer`.
    pub(crate) fn check_response(
        &self,
        header: Option<&wire::RaftHeader>,
        peer: NodeId,
        uuid: Uuid,
    ) -> Result<(), IdentityMismatch> {
        let from = self.check(header, uuid)?;
        if from != peer {
            let place = format!("response to group {}", self.group);
            let (expected, found) = (peer.to_string(), from.to_string());
            return Err(IdentityMismatch { place, what: "node id", expected, found });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn local(me: NodeId) -> Local {
        Local::new("c", "g", me, &format!("s{me}"), "u", 2)
    }

    #[test]
    fn mismatched_header_is_rejected_with_both_values() {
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
            let error = two.check(Some(&header), Uuid::Equal).expect_err("differs");
            assert_eq!(error.what, what);
            assert!(error.to_string().contains(&error.expected), "{error}");
            assert!(error.to_string().contains(&error.found), "{error}");
        }
        assert!(two.check(None, Uuid::Equal).is_err());
        let known = KnownMember { store_id: "other".into(), ..KnownMember::default() };
        two.set_members(BTreeMap::from([(1, known)]));
        assert_eq!(two.check(Some(&good), Uuid::Equal).expect_err("differs").what, "store id");
    }

    #[test]
    fn a_peer_that_reports_no_level_is_rejected_above_the_base_level() {
        let (one, two) = (local(1), local(2));
        let old = wire::RaftHeader { max_feature_level: 0, feature_level: 0, ..one.header(2) };
        assert_eq!(two.check(Some(&old), Uuid::Equal), Ok(1));
        two.set_members(BTreeMap::from([(1, KnownMember { feature_level: 2, ..KnownMember::default() })]));
        assert_eq!(two.check(Some(&old), Uuid::Equal).expect_err("too old").what, "supported feature level");
        assert_eq!(two.check(Some(&one.header(2)), Uuid::Equal), Ok(1));
    }

    #[test]
    fn response_from_another_member_is_rejected() {
        let (one, two) = (local(1), local(2));
        assert!(one.check_response(Some(&two.header(1)), 2, Uuid::Equal).is_ok());
        assert!(one.check_response(Some(&two.header(1)), 3, Uuid::Equal).is_err());
    }
}
