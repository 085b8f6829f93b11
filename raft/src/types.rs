//! The openraft type configuration, shared by all groups of both servers.
//!
//! A payload keeps the bytes that are stored and sent. Proposals and memberships are never re-encoded, so a
//! frame is identical on every replica.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use mq_store::commit_log::{AppendEntry, FrameKind, LogEntry, PlacedEntry};
use mq_store::{EntryId, LogIndex, LogOffset, Term};
use openraft::OptionalSend;
use openraft::entry::{RaftEntry, RaftPayload};
use openraft::impls::leader_id_std;
use openraft::raft::responder::Responder;

use crate::config::{NodeId, Role};
use crate::error::Malformed;
use crate::membership::codec;

/// A member's record in the membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Node {
    pub node: String,
    pub raft_address: String,
    pub api_address: String,
    pub client_address: String,
    pub role: Role,
    pub store_id: String,
    /// The group's feature level, equal in all records of a membership; 0 stands for the base level.
    pub feature_level: u32,
}

/// A batch of items built by the proposer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Proposal {
    pub kind: FrameKind,
    pub flags: u8,
    pub count: u32,
    pub store_time: u64,
    pub lease_time: u64,
    pub body: Bytes,
    pub body_crc: u32,
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} items, {} bytes", self.count, self.body.len())
    }
}

/// The apply results and timestamps of a frame.
#[derive(Clone, Debug, Default)]
pub(crate) struct FrameResponse {
    pub store_time: u64,
    pub lease_time: u64,
    pub items: Vec<Bytes>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TypeConfig;

impl openraft::RaftTypeConfig for TypeConfig {
    type D = Proposal;
    type R = FrameResponse;
    type NodeId = NodeId;
    type Node = Node;
    type Term = u64;
    type LeaderId = leader_id_std::LeaderId<u64, NodeId>;
    type Vote = openraft::Vote<Self::LeaderId>;
    type Membership = Members;
    type MembershipEdit = openraft::ChangeMembers<NodeId, Node>;
    type Payload = Payload;
    type Entry = Entry;
    type AsyncRuntime = openraft_rt_tokio::TokioRuntime;
    type Responder<T>
        = FrameResponder<T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

pub(crate) type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub(crate) type Members = openraft::Membership<NodeId, Node>;
pub(crate) type StoredMembers = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type AppendRequest = openraft::raft::AppendEntriesRequest<TypeConfig>;
pub(crate) type AppendResult = openraft::raft::AppendResult<TypeConfig>;
pub(crate) type VoteRequest = openraft::raft::VoteRequest<TypeConfig>;
pub(crate) type VoteResponse = openraft::raft::VoteResponse<TypeConfig>;
pub(crate) type Raft = openraft::Raft<TypeConfig, crate::state_machine::StateMachine>;

pub(crate) fn log_id(id: EntryId) -> LogId {
    LogId::new_term_index(id.term.0, id.index.0)
}

pub(crate) fn entry_id(id: &LogId) -> EntryId {
    EntryId { term: Term(id.leader_id.term), index: LogIndex(id.index) }
}

/// A membership with its encoded form in the log.
#[derive(Clone, Debug)]
pub(crate) struct EncodedMembers {
    pub members: Arc<Members>,
    pub bytes: Bytes,
    pub crc: u32,
}

impl EncodedMembers {
    pub(crate) fn encode(members: Members) -> Self {
        let bytes = codec::encode(&members);
        let crc = crc32c::crc32c(&bytes);
        Self { members: Arc::new(members), bytes, crc }
    }

    pub(crate) fn decode(bytes: Bytes, crc: u32) -> Result<Self, Malformed> {
        let members = codec::decode(&bytes)?;
        Ok(Self { members: Arc::new(members), bytes, crc })
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Payload {
    Blank,
    Items(Proposal),
    Membership(EncodedMembers),
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Blank => f.write_str("blank"),
            Self::Items(proposal) => proposal.fmt(f),
            Self::Membership(encoded) => write!(f, "membership {}", encoded.members),
        }
    }
}

impl RaftPayload for Payload {
    type D = Proposal;
    type Membership = Members;

    fn blank() -> Self {
        Self::Blank
    }

    fn with_normal(self, data: Proposal) -> Self {
        Self::Items(data)
    }

    fn with_membership(self, membership: Members) -> Self {
        Self::Membership(EncodedMembers::encode(membership))
    }

    fn get_membership(&self) -> Option<Members> {
        match self {
            Self::Membership(encoded) => Some(Members::clone(&encoded.members)),
            Self::Blank | Self::Items(_) => None,
        }
    }
}

/// An entry's location, known once it has been appended locally or at the sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Location {
    /// Proposed here and not appended yet, or a blank entry that a witness created.
    New,
    /// Received from a peer, with the peer's chain value.
    Peer { head_crc: u32 },
    /// In the local log.
    Local { offset: LogOffset, head_crc: u32 },
    /// A placeholder that may lack its payload, in a range of the local log that ends before the index `end`.
    Unread { end: u64 },
}

impl Location {
    pub(crate) fn head_crc(self) -> Option<u32> {
        match self {
            Self::Peer { head_crc } | Self::Local { head_crc, .. } => Some(head_crc),
            Self::New | Self::Unread { .. } => None,
        }
    }
}

/// A Raft entry, stored as one frame.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub log_id: LogId,
    pub payload: Payload,
    pub location: Location,
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.log_id, self.payload)
    }
}

impl RaftEntry for Entry {
    type CommittedLeaderId = openraft::vote::leader_id_std::CommittedLeaderId<u64>;
    type Payload = Payload;

    fn new(log_id: LogId, payload: Payload) -> Self {
        Self { log_id, payload, location: Location::New }
    }

    fn log_id_parts(&self) -> (&Self::CommittedLeaderId, u64) {
        (&self.log_id.leader_id, self.log_id.index)
    }

    fn get_membership(&self) -> Option<Members> {
        self.payload.get_membership()
    }
}

impl Entry {
    /// Converts to the frame to append, with its expected chain value.
    pub(crate) fn into_append(self) -> AppendEntry {
        let id = entry_id(&self.log_id);
        let (term, index) = (id.term, id.index);
        let blank = LogEntry {
            kind: FrameKind::Blank,
            flags: 0,
            term,
            index,
            store_time: 0,
            lease_time: 0,
            count: 0,
            body: Bytes::new(),
            body_crc: crc32c::crc32c(&[]),
        };
        let entry = match self.payload {
            Payload::Blank => blank,
            Payload::Items(Proposal { kind, flags, count, store_time, lease_time, body, body_crc }) => {
                LogEntry { kind, flags, term, index, store_time, lease_time, count, body, body_crc }
            }
            Payload::Membership(EncodedMembers { members: _, bytes, crc }) => {
                LogEntry { kind: FrameKind::Membership, body: bytes, body_crc: crc, ..blank }
            }
        };
        AppendEntry { entry, expected_head_crc: self.location.head_crc() }
    }

    pub(crate) fn from_placed(placed: PlacedEntry) -> Result<Self, Malformed> {
        let PlacedEntry { entry, offset, prev_crc: _, head_crc } = placed;
        Self::from_log_entry(entry, Location::Local { offset, head_crc })
    }

    pub(crate) fn from_log_entry(entry: LogEntry, location: Location) -> Result<Self, Malformed> {
        let LogEntry { kind, flags, term, index, store_time, lease_time, count, body, body_crc } = entry;
        let payload = match kind {
            FrameKind::Items => {
                Payload::Items(Proposal { kind, flags, count, store_time, lease_time, body, body_crc })
            }
            FrameKind::Membership => Payload::Membership(EncodedMembers::decode(body, body_crc)?),
            FrameKind::Blank => Payload::Blank,
        };
        Ok(Self { log_id: log_id(EntryId { term, index }), payload, location })
    }
}

type Done<T> = Box<dyn FnOnce(Option<T>) + Send>;

/// Delivers a frame's outcome exactly once: `None`, meaning unknown, if openraft drops the responder.
pub struct FrameResponder<T: 'static> {
    done: Option<Done<T>>,
}

impl<T: 'static> FrameResponder<T> {
    pub(crate) fn new(done: impl FnOnce(Option<T>) + Send + 'static) -> Self {
        Self { done: Some(Box::new(done)) }
    }

    fn finish(&mut self, outcome: Option<T>) {
        if let Some(done) = self.done.take() {
            done(outcome);
        }
    }
}

impl<T: 'static> Drop for FrameResponder<T> {
    fn drop(&mut self) {
        self.finish(None);
    }
}

impl<T: OptionalSend + 'static> Responder<TypeConfig, T> for FrameResponder<T> {
    fn on_complete(mut self, result: T) {
        self.finish(Some(result));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn reports_once_when_completed_or_dropped() {
        let (sender, receiver) = channel();
        let again = sender.clone();
        drop(FrameResponder::<u8>::new(move |outcome| sender.send(outcome).expect("receiver lives")));
        FrameResponder::new(move |outcome| again.send(outcome).expect("receiver lives")).on_complete(7);
        assert_eq!(receiver.iter().collect::<Vec<Option<u8>>>(), [None, Some(7)]);
    }
}
