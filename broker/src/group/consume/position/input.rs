//! What the rules know about a request and about the replicated state of its queue.

use std::net::SocketAddr;
use std::sync::Arc;

use mq_protocol::cluster::PullHistoryCommand;
use mq_store::QueueId;

use crate::model::ClientInfo;
use crate::state::delivery::{Deliveries, Moved};
use crate::state::keys::{GroupRef, ProgressKey};

/// Stands for a group that does not exist yet. No group has the id 0, so it has no state.
const ABSENT_GROUP: GroupRef = GroupRef { id: 0, incarnation: 0 };

/// The kind of consumer behind a request. `is_member` says that a clustering member of the group speaks for the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Reader {
    /// A remoting push consumer. It reads a queue in order, starting at its committed offset.
    Push,
    /// `DefaultLitePullConsumer`. It prefetches, and commits what the application has polled.
    Lite { is_member: bool },
    /// Another remoting pull consumer.
    Classic { is_member: bool },
    /// A remoting client without a heartbeat, which may be a push consumer.
    Unknown,
    /// A client of `PullMessage`.
    Grpc,
    /// RaftMQ's own pull consumer, which learns of resets from `SyncQueues`.
    Rust,
}

impl Reader {
    pub(super) fn is_remoting(self) -> bool {
        !matches!(self, Self::Grpc | Self::Rust)
    }

    /// Returns whether the consumer is known to choose its offsets itself.
    pub(super) fn can_seek(self) -> bool {
        !matches!(self, Self::Push | Self::Unknown)
    }

    pub(super) fn is_member(self) -> bool {
        matches!(self, Self::Push | Self::Lite { is_member: true } | Self::Classic { is_member: true })
    }
}

/// A query, pull or commit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request<'a> {
    pub group: &'a str,
    pub key: ProgressKey,
    pub reader: Reader,
    pub client_id: &'a str,
    pub address: Option<SocketAddr>,
    pub offset: u64,
    /// The commit that a pull carries.
    pub commit: Option<u64>,
    /// The pull has waited elsewhere, as for another leader, so its commit may date from before a reset.
    pub is_late: bool,
}

impl<'a> Request<'a> {
    /// Returns a request of an anonymous client that carries no commit.
    pub(crate) fn new(group: &'a str, key: ProgressKey, reader: Reader, offset: u64) -> Self {
        Self { group, key, reader, client_id: "", address: None, offset, commit: None, is_late: false }
    }

    /// Returns a remoting offset query. Unlike other requests, it does not create its group.
    pub(super) fn query(name: &'a str, group: Option<GroupRef>, queue: QueueId) -> Self {
        Self::new(name, ProgressKey { group: group.unwrap_or(ABSENT_GROUP), queue }, Reader::Unknown, 0)
    }

    pub(super) fn has_group(&self) -> bool {
        self.key.group != ABSENT_GROUP
    }

    pub(crate) fn with_client(self, client: &'a ClientInfo) -> Self {
        Self { client_id: &client.id, address: client.address, ..self }
    }
}

/// What decides an offset query, apart from the state of its queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct Query {
    /// The offset of the group's cursor, or else the one that its deletion has kept.
    pub stored: Option<u64>,
    /// The client accepts no other offset.
    pub only_stored: bool,
    /// The consumer wants no older messages than it is owed.
    pub wants_latest: bool,
}

/// A group's position in a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Cursor {
    /// The first message that is not consumed.
    pub offset: u64,
    /// Log index of the last reset, or 0.
    pub reset_index: u64,
    /// No consumer has followed the last reset yet.
    pub(super) fenced: bool,
    /// What has set the cursor, until a consumer moves it.
    pub(super) moved: Option<Moved>,
    /// The first message that no pop has delivered. Without unsettled deliveries, it equals `offset`.
    pub end: u64,
    /// A pop has moved `end` last.
    pub popped: bool,
    /// The last commit of a consumer that pulls, while it is below `end`.
    pub(super) pull_commit: Option<u64>,
}

impl Cursor {
    pub(super) fn read(deliveries: &Deliveries, key: ProgressKey) -> Option<Self> {
        deliveries.progress(&key).map(|progress| Self {
            offset: progress.first_unsettled(),
            reset_index: progress.reset_index,
            fenced: progress.fenced,
            moved: progress.moved,
            end: progress.cursor,
            popped: progress.popped,
            pull_commit: progress.pull_commit,
        })
    }

    /// Returns the offset below which a pull goes back. `offset` is past the popped or excluded messages that follow a commit.
    pub(crate) fn position(&self) -> u64 {
        self.pull_commit.unwrap_or(self.offset)
    }

    pub(super) fn is_fenced_by_recovery(&self) -> bool {
        self.fenced && self.moved == Some(Moved::ByRecovery)
    }
}

/// The steps that the executor has taken for one request, and their results.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(super) struct Done {
    pub barrier: bool,
    pub flush: bool,
    /// A history is stored, or the log is too busy for it.
    pub history: bool,
    /// The first offset that a group without a cursor is owed.
    pub start: Option<u64>,
    /// The offset from which clients may know other messages, unless retention has passed it.
    pub first_reused: Option<Option<u64>>,
    /// The queue still has its first message, and that is recent.
    pub is_young: Option<bool>,
}

/// One consumer group's state in one queue.
#[derive(Clone, Debug)]
pub(super) struct QueueState {
    pub key: ProgressKey,
    pub min: u64,
    pub end: u64,
    pub cursor: Option<Cursor>,
    /// The cursor or else the recorded start, within the queue.
    pub first_owed: u64,
    pub history: Option<Arc<PullHistoryCommand>>,
    /// Subscriptions are durable, and the group has one.
    pub is_subscribed: bool,
    /// The group has no cursor, and was created with `--from-latest`.
    pub from_latest: bool,
    /// The group has no cursor, and its subscription is older than the purge of the first reused offset.
    pub predates_purge: bool,
    /// The first log index after the last recovery.
    pub recovery_index: Option<u64>,
    pub feature_level: u32,
    pub done: Done,
}

impl QueueState {
    pub(super) fn new(deliveries: &Deliveries, key: ProgressKey, (min, end): (u64, u64), done: Done) -> Self {
        let cursor = Cursor::read(deliveries, key);
        Self {
            key,
            min,
            end,
            cursor,
            first_owed: cursor.map_or_else(|| deliveries.settled(key), |cursor| cursor.offset).max(min),
            history: deliveries.pull_history(key).cloned(),
            is_subscribed: deliveries.records_subscriptions() && deliveries.is_subscribed(key.subscription()),
            from_latest: false,
            predates_purge: cursor.is_none() && deliveries.predates_purge_of_reused(&key),
            recovery_index: None,
            feature_level: deliveries.feature_level(),
            done,
        }
    }

    pub(super) fn reset_index(&self) -> u64 {
        self.cursor.map_or(0, |cursor| cursor.reset_index)
    }
}
