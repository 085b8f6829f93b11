//! The state of a live migration from RocketMQ, as JSON in the name servers' key-value store.
//!
//! `mqadmin migrate` writes it. Brokers derive from it what they publish in RocketMQ's name servers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use mq_protocol::cluster::KvEntry;
use mq_protocol::plan::{READ, WRITE};
use serde::{Deserialize, Serialize};

/// Key-value namespace: [`SOURCE_KEY`] maps to the [`Source`], and a [`topic_key`] to a [`Move`].
pub const STATE: &str = "MIGRATION";
/// Key-value namespace: a [`topic_key`] maps to a [`Measurement`], and [`SOURCE_KEY`] to that of no single topic.
pub const MEASUREMENTS: &str = "MIGRATION_STATUS";
/// Key-value namespace: its keys are further names of the cluster, for the scripts that named RocketMQ's. They outlast the
/// migration.
pub const CLUSTER_ALIASES: &str = "CLUSTER_ALIASES";
pub const SOURCE_KEY: &str = "source";
const TOPIC_PREFIX: &str = "topic/";

#[must_use]
pub fn topic_key(topic: &str) -> String {
    format!("{TOPIC_PREFIX}{topic}")
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Migration {
    pub source: Source,
    pub topics: BTreeMap<String, Move>,
}

impl Migration {
    /// Decodes the entries of [`STATE`]. Returns `None` if no migration has started.
    pub fn decode(entries: &[KvEntry]) -> Result<Option<Self>, String> {
        let (mut source, mut topics) = (None, BTreeMap::new());
        for KvEntry { key, value, .. } in entries {
            let invalid = |error| format!("key {key:?} in namespace {STATE} is invalid: {error}");
            if key == SOURCE_KEY {
                source = Some(serde_json::from_slice(value).map_err(invalid)?);
            } else if let Some(topic) = key.strip_prefix(TOPIC_PREFIX) {
                topics.insert(topic.to_owned(), serde_json::from_slice(value).map_err(invalid)?);
            }
        }
        Ok(source.map(|source| Self { source, topics }))
    }
}

/// The RocketMQ cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Source {
    /// Empty after a restore, which suspends the migration.
    pub name_servers: Vec<String>,
    /// The cluster name under which RaftMQ registers there.
    pub raftmq_cluster: String,
    /// Every broker name that was ever seen, because the name servers forget a broker that is down.
    pub masters: BTreeSet<String>,
    /// How often the applications refresh their routes.
    pub route_refresh_ms: u64,
    /// The move of all `%RETRY%` topics, which `finish` begins.
    pub retry_topics: Option<Move>,
    pub finished: bool,
    /// Whether it was `finished` at some time since the last move back. RaftMQ may then have topics that RocketMQ lacks.
    #[serde(default)]
    pub was_finished: bool,
    /// The cluster names of its masters.
    #[serde(default)]
    pub clusters: BTreeSet<String>,
    /// Set once `finish --carry` has begun to freeze topics. There is no way back from then on.
    pub carry: Option<Carry>,
}

impl Source {
    /// Returns whether RocketMQ is frozen, and RaftMQ may lack some of its pending messages.
    #[must_use]
    pub fn is_carrying(&self) -> bool {
        self.carry.is_some_and(|carry| !carry.is_complete)
    }
}

/// The progress of copying the messages that RocketMQ has yet to deliver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Carry {
    /// Since when the frozen topics and all retry topics have been unreadable, in milliseconds since the epoch.
    pub frozen_at: Option<u64>,
    /// Whether the messages that were not due yet have been copied.
    pub is_pending_copied: bool,
    /// Whether those that had become due have been copied after that.
    pub is_complete: bool,
    /// When a copy last found a message that a producer had sent to a frozen topic.
    pub late_send_at: Option<u64>,
}

/// By master and queue: the first offset that a consumer group still needed, and the queue's end.
pub type Unread = BTreeMap<String, Vec<[u64; 2]>>;

/// The stages of a move, from the side that a topic leaves (the origin) to the other (the destination).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// Only the origin is in the route.
    #[default]
    Announced,
    /// Consumers read both sides, from here on.
    Reading,
    /// Both sides of an unordered topic take sends.
    Opening,
    /// Neither side of an ordered topic takes sends.
    Closing,
    /// The destination takes the sends.
    Switched,
    /// The origin has nothing left to deliver.
    Drained,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Direction {
    /// To RaftMQ.
    #[default]
    Forward,
    Back,
}

/// The progress of one topic. Times are in milliseconds since the epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Move {
    pub stage: Stage,
    pub direction: Direction,
    pub ordered: bool,
    /// Whether [`Stage::Closing`] lasts until every producer has seen it.
    pub pause: bool,
    /// Whether the destination rejects reads, because the origin may have earlier messages of an ordered topic.
    pub held: bool,
    /// The topic's permission on each of RocketMQ's masters before the migration.
    pub permissions: BTreeMap<String, u32>,
    /// The only master that takes sends, if several cannot be opened at once.
    pub only_master: Option<String>,
    /// The consumer groups whose backlog does not count.
    pub abandoned: BTreeSet<String>,
    /// The consumer and producer groups that need not reach the destination.
    pub unchecked: BTreeSet<String>,
    /// Set if RocketMQ rejects reads for good, to what was unread just before.
    pub frozen: Option<Unread>,
    /// Since when every name server has had the routes of this stage.
    pub confirmed_at: Option<u64>,
    pub mark: Option<Mark>,
}

/// The sum of the maximum offsets of the origin's queues at some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Mark {
    pub end: u64,
    pub at: u64,
}

impl Move {
    /// Returns whether only RaftMQ takes the sends.
    #[must_use]
    pub fn has_moved(&self) -> bool {
        self.direction == Direction::Forward && self.stage >= Stage::Switched
    }

    /// Returns whether RaftMQ's copy must be unreadable.
    #[must_use]
    pub fn holds_raftmq(&self) -> bool {
        self.held && self.direction == Direction::Forward
    }

    /// Returns the permissions of the origin and the destination in routes.
    fn routes(&self) -> (u32, u32) {
        match self.stage {
            Stage::Announced => (READ | WRITE, 0),
            Stage::Reading => (READ | WRITE, READ),
            Stage::Opening => (READ | WRITE, READ | WRITE),
            Stage::Closing => (READ, READ),
            Stage::Switched | Stage::Drained => (READ, READ | WRITE),
        }
    }

    /// Returns the permission that RaftMQ publishes for a copy that takes sends. A held copy is published as readable, so
    /// that consumers keep its queues.
    #[must_use]
    pub fn raftmq_permission(&self) -> u32 {
        let (origin, destination) = self.routes();
        if self.direction == Direction::Forward { destination } else { origin }
    }

    /// Returns the permission that a master had before the migration, which is the `current` one unless it is recorded.
    #[must_use]
    pub fn original(&self, master: &str, current: u32) -> u32 {
        self.permissions.get(master).copied().unwrap_or(current)
    }

    /// Returns the permission that a master must have. It never exceeds the original one.
    #[must_use]
    pub fn rocketmq_permission(&self, master: &str, current: u32) -> u32 {
        let (origin, destination) = self.routes();
        let mut allowed = match self.direction {
            Direction::Forward if self.frozen.is_some() => origin & !READ,
            Direction::Forward => origin,
            Direction::Back if self.held => destination & !READ,
            Direction::Back => destination,
        };
        if self.only_master.as_ref().is_some_and(|only| only != master) {
            allowed &= !WRITE;
        }
        self.original(master, current) & (allowed | !(READ | WRITE))
    }
}

/// What `mqadmin` last found. Only it has the credentials to ask RocketMQ's brokers.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Measurement {
    pub at: u64,
    pub remaining: Vec<Remainder>,
    /// The number of further remainders.
    pub omitted: usize,
}

/// One reason why a move is not complete.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Remainder {
    pub kind: Kind,
    pub broker: Option<String>,
    pub consumer_group: Option<String>,
    /// May be too high, but never too low.
    pub messages: Option<u64>,
    pub detail: String,
    /// When it ends at the latest, in milliseconds since the epoch, if that is known.
    pub until: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    Backlog,
    Retries,
    Delayed,
    Timers,
    Transactions,
    LateSends,
    DeadLetters,
    Consumers,
    Producers,
    Route,
    Unknown,
}

impl Kind {
    /// Returns whether `finish --carry` copies such messages.
    #[must_use]
    pub fn can_be_carried(self) -> bool {
        matches!(self, Self::Retries | Self::Delayed | Self::Timers)
    }
}

impl Remainder {
    pub fn new(kind: Kind, detail: impl Into<String>) -> Self {
        Self { kind, broker: None, consumer_group: None, messages: None, detail: detail.into(), until: None }
    }

    #[must_use]
    pub fn on(self, broker: &str) -> Self {
        Self { broker: Some(broker.to_owned()), ..self }
    }

    #[must_use]
    pub fn of(self, consumer_group: &str) -> Self {
        Self { consumer_group: Some(consumer_group.to_owned()), ..self }
    }

    #[must_use]
    pub fn count(self, messages: u64) -> Self {
        Self { messages: Some(messages), ..self }
    }
}

impl fmt::Display for Remainder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.kind.serialize(&mut *f)?;
        self.consumer_group.iter().try_for_each(|group| write!(f, " of {group}"))?;
        self.broker.iter().try_for_each(|broker| write!(f, " on {broker}"))?;
        f.write_str(":")?;
        self.messages.iter().try_for_each(|count| write!(f, " {count}"))?;
        write!(f, " {}", self.detail)
    }
}

impl fmt::Display for Move {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.stage.serialize(&mut *f)?;
        let is_back = self.direction == Direction::Back;
        let notes = [
            (is_back, "back to RocketMQ"),
            (self.ordered, "ordered"),
            (self.held, "new messages held"),
            (self.frozen.is_some(), "frozen on RocketMQ"),
        ];
        notes.iter().filter(|(applies, _)| *applies).try_for_each(|(_, note)| write!(f, ", {note}"))
    }
}
