//! Kinds of the items in a broker group's log.
//!
//! The kind is persisted in every item header, so numbers are never changed or reused. Messages, pointers and
//! relocations have binary bodies ([`crate::message`]); every other body is the named protobuf message from
//! `proto/cluster/v1/command.proto`. [`required_level`] gives the feature level needed to propose a kind.

use crate::feature_level;

/// A message: record and trailer.
pub const MESSAGE: u8 = 1;
/// A pointer to a message that is already in the log.
pub const POINTER: u8 = 2;

/// `DeliverCommand`: delivers messages of a queue to a client.
pub const DELIVER: u8 = 10;
/// `AckCommand`: acknowledges deliveries.
pub const ACK: u8 = 11;
/// `ChangeInvisibleCommand`: changes when a message is redelivered.
pub const CHANGE_INVISIBLE: u8 = 12;
/// `ClientGoneCommand`: a client shut down gracefully.
pub const CLIENT_GONE: u8 = 13;
/// `CommitOffsetCommand`: sets a group's cursor in a queue.
pub const COMMIT_OFFSET: u8 = 14;
/// `CommitOffsetCommand`: sets a group's cursor in a queue and fences it against running consumers.
pub const RESET_OFFSET: u8 = 15;
/// `QueueLockCommand`: locks or unlocks a queue for an orderly consumer.
pub const QUEUE_LOCK: u8 = 16;
/// `EndTransactionCommand`: rolls back or expires a transaction (a commit is a pointer).
pub const END_TRANSACTION: u8 = 17;
/// `CheckTransactionCommand`: a producer was asked for the outcome of a transaction.
pub const CHECK_TRANSACTION: u8 = 18;
/// `RecallCommand`: recalls a delayed message.
pub const RECALL: u8 = 19;

/// `TopicCommand`: creates, updates or deletes a topic.
pub const TOPIC: u8 = 20;
/// `SubscriptionGroupCommand`: creates, updates or deletes a consumer group.
pub const SUBSCRIPTION_GROUP: u8 = 21;
/// `ProducerCommand`: raises a native producer's epoch.
pub const PRODUCER: u8 = 22;
/// `RetentionCommand`: raises the retention floor of the log.
pub const RETENTION: u8 = 23;
/// A record relocated before its segment is purged ([`crate::message::relocation`]).
pub const RELOCATE: u8 = 24;
/// `ConsumerMemberCommand`: a remoting consumer joins or leaves its group.
pub const CONSUMER_MEMBER: u8 = 25;
/// `SendBackCommand`: schedules the retry or dead letter of a message that a remoting consumer failed to process.
pub const SEND_BACK: u8 = 26;
/// `PullCommitCommand`: stores the offset of a remoting consumer.
pub const PULL_COMMIT: u8 = 27;
/// `SubscriptionCommand` of `subscription.proto`: begins or ends a consumer group's subscription to a topic.
pub const SUBSCRIPTION: u8 = 28;
/// `SkippingCommitCommand` of `subscription.proto`: stores an offset and counts the unread messages that it passes.
pub const SKIPPING_COMMIT: u8 = 29;

/// `DigestMarkCommand`: every member computes its digests here.
pub const DIGEST_MARK: u8 = 30;
/// `FeatureLevelCommand`: has no effect. The level is part of the membership.
pub const FEATURE_LEVEL: u8 = 31;
/// `TimeCommand`: advances the due time.
pub const TIME: u8 = 32;
/// `SettingsCommand` of `settings.proto`: stores or removes settings of the broker group.
pub const SETTINGS: u8 = 33;
/// `RequestModeCommand` of `consumer_command.proto`: sets whether remoting consumers pop or pull a topic.
pub const REQUEST_MODE: u8 = 34;
/// `HandoverCommand` of `handover.proto`: orders a topic's messages after those of another broker group.
pub const HANDOVER: u8 = 36;
/// `TrimCommand`: raises the minimum offset of one queue.
pub const TRIM: u8 = 38;
/// `PullHistoryCommand` of `subscription.proto`: records seeks and stale positions for later leaders.
pub const PULL_HISTORY: u8 = 39;
/// `TrimAllCommand`: raises the minimum offsets of all queues by the retention rules.
pub const TRIM_ALL: u8 = 40;
/// `ThinCommand`: raises the retention floor, and copies the needed items below it into kept files.
pub const THIN: u8 = 41;

/// Current body version of every kind.
pub const VERSION: u16 = 1;

/// Returns the feature level that introduced this kind and version, or `None` if they are unknown.
#[must_use]
pub fn required_level(kind: u8, version: u16) -> Option<u32> {
    match (kind, version) {
        (
            MESSAGE | POINTER | DELIVER..=COMMIT_OFFSET | END_TRANSACTION..=RELOCATE | DIGEST_MARK..=TIME,
            1,
        ) => Some(feature_level::BASE),
        (RESET_OFFSET | QUEUE_LOCK | CONSUMER_MEMBER..=PULL_COMMIT, 1) => Some(feature_level::REMOTING),
        (SETTINGS, 1) => Some(feature_level::RUNTIME_SETTINGS),
        (SUBSCRIPTION | SKIPPING_COMMIT, 1) => Some(feature_level::SUBSCRIPTIONS),
        (REQUEST_MODE, 1) => Some(feature_level::REMOTING_POP),
        (HANDOVER, 1) => Some(feature_level::ORDERED_REPLAY),
        (TRIM, 1) => Some(feature_level::TRIM),
        (PULL_HISTORY, 1) => Some(feature_level::PULL_HISTORY),
        (TRIM_ALL | THIN, 1) => Some(feature_level::KEPT_FILES),
        _ => None,
    }
}

/// Returns the name of a kind as used in dumps and metric labels.
#[must_use]
pub fn kind_name(kind: u8) -> &'static str {
    match kind {
        MESSAGE => "message",
        POINTER => "place",
        DELIVER => "deliver",
        ACK => "ack",
        CHANGE_INVISIBLE => "change_invisible",
        CLIENT_GONE => "client_gone",
        COMMIT_OFFSET => "commit_offset",
        RESET_OFFSET => "reset_offset",
        QUEUE_LOCK => "queue_lock",
        END_TRANSACTION => "end_transaction",
        CHECK_TRANSACTION => "check_transaction",
        RECALL => "recall",
        TOPIC => "topic",
        SUBSCRIPTION_GROUP => "subscription_group",
        PRODUCER => "producer",
        RETENTION => "retention",
        RELOCATE => "rescue",
        CONSUMER_MEMBER => "consumer_member",
        SEND_BACK => "send_back",
        PULL_COMMIT => "pull_commit",
        SUBSCRIPTION => "subscription",
        SKIPPING_COMMIT => "skipping_commit",
        DIGEST_MARK => "digest_mark",
        FEATURE_LEVEL => "feature_level",
        TIME => "time",
        SETTINGS => "settings",
        REQUEST_MODE => "request_mode",
        HANDOVER => "handover",
        TRIM => "trim",
        PULL_HISTORY => "pull_history",
        TRIM_ALL => "trim_all",
        THIN => "thin",
        _ => "unknown",
    }
}

#[doc(hidden)]
#[deprecated(note = "use `POINTER`")]
pub const PLACE: u8 = POINTER;
#[doc(hidden)]
#[deprecated(note = "use `RELOCATE`")]
pub const RESCUE: u8 = RELOCATE;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn kind_numbers_are_stable() {
        let kinds = [
            (1, "message"),
            (2, "place"),
            (10, "deliver"),
            (11, "ack"),
            (12, "change_invisible"),
            (13, "client_gone"),
            (14, "commit_offset"),
            (15, "reset_offset"),
            (16, "queue_lock"),
            (17, "end_transaction"),
            (18, "check_transaction"),
            (19, "recall"),
            (20, "topic"),
            (21, "subscription_group"),
            (22, "producer"),
            (23, "retention"),
            (25, "consumer_member"),
            (26, "send_back"),
            (27, "pull_commit"),
            (28, "subscription"),
            (29, "skipping_commit"),
            (30, "digest_mark"),
            (31, "feature_level"),
            (32, "time"),
            (33, "settings"),
            (34, "request_mode"),
            (36, "handover"),
            (38, "trim"),
            (39, "pull_history"),
            (40, "trim_all"),
            (41, "thin"),
        ];
        for (number, name) in kinds {
            assert_eq!(kind_name(number), name);
        }
        let known: Vec<_> = (0..=u8::MAX).map(kind_name).filter(|name| *name != "unknown").collect();
        assert_eq!(known.iter().collect::<BTreeSet<_>>().len(), known.len(), "names must be unique");
    }
}
