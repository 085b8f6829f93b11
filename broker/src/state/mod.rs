//! State of a broker group: topics, subscription groups, deliveries, producers, and the windows of repeated sends.
//!
//! Everything here follows from the group's log. `machine` decides (no I/O, no clock), `apply` carries out and is the
//! only writer, [`StateView`] is what the rest of the broker sees.

mod apply;
mod catalog;
pub(crate) mod dead_letters;
pub(crate) mod delivery;
mod describe;
mod groups;
pub(crate) mod keys;
mod machine;
mod message;
mod pins;
pub(crate) mod pointers;
mod producers;
mod records;
mod dedup;
mod retention;
mod queue_ranges;
pub(crate) mod schedule;
mod settled;
mod topics;
pub(crate) mod transactions;
mod view;

#[cfg(test)]
mod tests;

pub use apply::{BrokerApply, open, reopen};
pub use catalog::{ChangedTopics, DEFAULT_PAUSES_MS, Exponential, READ, SubscriptionGroup, Topic, WRITE};
pub use delivery::{MAX_IN_FLIGHT, MAX_IN_FLIGHT_PER_QUEUE};
pub(crate) use describe::describe_row;
pub use groups::{DEFAULT_MAX_ATTEMPTS, MAX_RETRY_PAUSES};
pub use keys::{BadState, FAMILIES};
pub use mq_protocol::feature_level::LATEST as KNOWN_FEATURE_LEVEL;
pub(crate) use pins::Need;
pub use producers::{MAX_PRODUCERS, PRODUCER_AGE_MS, PRODUCER_WINDOW};
pub(crate) use records::Records;
pub use dedup::{MAX_REPEATS, REPEAT_AGE_MS};
pub use retention::{LogFloor, SealedSegment};
pub use topics::{DEFAULT_QUEUES, MAX_QUEUES};
pub(crate) use view::Shared;
pub use view::StateView;
