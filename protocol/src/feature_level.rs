//! Feature levels: the versions of the rules by which a Raft group applies its log.
//!
//! A change to the behaviour of `apply` declares its level here and takes effect only in frames at or above
//! it, so that all members agree and old logs replay unchanged. See `docs/operations/upgrades.md`.

/// The first release. Unknown and undecodable commands are skipped.
pub const BASE: u32 = 1;

/// An unknown or undecodable command stops the member.
pub const STRICT_COMMANDS: u32 = 2;

/// The name servers can forget a broker group.
pub const FORGET_BROKER_GROUP: u32 = 2;

/// A topic records its write queues and the placement of its message groups.
pub const TOPIC_PLACEMENT: u32 = 3;

/// An ordered delivery blocks only its message group, and postponed retries do not hold up new messages.
pub const INDEPENDENT_DELIVERIES: u32 = 3;

/// The state of remoting clients: consumer lists, queue locks, offset fences and messages that were sent back.
pub const REMOTING: u32 = 4;

/// A broker group may have a witness.
pub const WITNESS: u32 = 5;

/// The name servers store users and access rules.
pub const ACL: u32 = 6;

/// A dead letter can be redriven to its consumer group.
pub const REDRIVE: u32 = 7;

/// A broker group stores the settings that were changed at run time.
pub const RUNTIME_SETTINGS: u32 = 7;

/// Subscriptions are durable, skipped messages are counted by reason, and a recovery fences all cursors.
pub const SUBSCRIPTIONS: u32 = 8;

/// A consumer group stores the topics that its remoting consumers read in POP mode.
pub const REMOTING_POP: u32 = 9;

/// The settings that a broker group stores include limits, the switches for automatic creation and its permission.
pub const RUNTIME_LIMITS: u32 = 9;

/// A topic may be named `BenchmarkTest`. Earlier name servers reject every report that has it.
pub const BENCHMARK_TOPIC: u32 = 9;

/// A subscription records that its consumers start at a time of their choice.
pub const START_BY_TIME: u32 = 9;

/// A member of a consumer group records that some of its subscriptions are forbidden.
pub const FORBIDDEN_SUBSCRIPTIONS: u32 = 9;

/// A frame may start a new segment before the open one is full. Earlier releases would give it another offset.
pub const EARLY_SEAL: u32 = 10;

/// Deletions and subscriptions of a consumer group are ordered without clocks, and a store time in the future can be corrected.
pub const CLOCK_INDEPENDENCE: u32 = 11;

/// A FIFO topic records the broker groups that owned its message groups before a drain.
pub const ORDERED_REPLAY: u32 = 11;

/// A message becomes one dead letter, however often it is sent back, and never one that points to a purged record.
pub const SINGLE_DEAD_LETTER: u32 = 11;

/// Retention can raise the minimum of single queues, and a topic records that it has had a subscription.
pub const TRIM: u32 = 11;

/// A consumer group can be deleted without its offsets.
pub const KEPT_OFFSETS: u32 = 11;

/// A lite pull consumer's offset passes the messages that it never gets.
pub const PASS_EXCLUDED: u32 = 11;

/// Seeks and stale positions of pull consumers outlast a leader, and the correction of a position cannot undo a reset.
pub const PULL_HISTORY: u32 = 12;

/// Needed messages outlast their segments in kept files, and queues count their bytes.
pub const KEPT_FILES: u32 = 13;

/// A topic can have its own retention.
pub const TOPIC_RETENTION: u32 = 13;

/// A message body may exceed 4 MiB, and a frame with a single item may exceed a frame limit of 8 MiB.
pub const LARGE_BODIES: u32 = 14;

/// Every member finds delayed messages by their id, which `mqadmin migrate finish --carry` needs. The log does not change.
pub const MIGRATION_CARRY: u32 = 14;

/// The highest level this build supports.
pub const LATEST: u32 = 14;

/// Reads a level from a protobuf field, which the first release leaves unset.
#[must_use]
pub fn from_wire(level: u32) -> u32 {
    level.max(BASE)
}
