//! Replicated state of a broker group: topics, subscription groups, deliveries, producers and send
//! deduplication.
//!
//! The state is a function of the group's log. `machine` computes changes without a clock, `apply` is the
//! only writer, and the rest of the broker reads through [`StateView`].

mod apply;
mod catalog;
mod compat;
mod corrections;
pub(crate) mod dead_letters;
mod dedup;
pub(crate) mod delivery;
mod describe;
pub(crate) mod dispatch;
pub(crate) mod epochs;
mod groups;
pub(crate) mod handovers;
pub(crate) mod kept_writer;
pub(crate) mod keys;
mod locks;
mod machine;
pub(crate) mod members;
mod message;
pub(crate) mod needs;
pub(crate) mod pace;
pub(crate) mod pins;
pub(crate) mod pointers;
mod producers;
mod queue_ranges;
mod records;
pub(crate) mod redrive;
pub(crate) mod request_modes;
mod retention;
pub(crate) mod schedule;
pub(crate) mod send_back;
pub(crate) mod settings;
mod size;
pub(crate) mod survivors;
mod topics;
pub(crate) mod transactions;
pub(crate) mod trims;
pub(crate) mod types;
mod usage;
mod view;

#[cfg(test)]
pub(crate) mod tests;

pub use apply::{BrokerApply, open, reopen};
pub use catalog::{ChangedTopics, DEFAULT_BACKOFF_MS, Exponential, READ, SubscriptionGroup, Topic, WRITE};
pub use compat::*;
pub use dedup::{DEDUP_TTL_MS, MAX_DEDUP_ENTRIES};
pub use delivery::{MAX_IN_FLIGHT, MAX_IN_FLIGHT_PER_QUEUE};
pub(crate) use describe::describe_row;
pub use groups::{DEFAULT_MAX_ATTEMPTS, MAX_BACKOFF_STEPS};
pub use keys::{CorruptState, FAMILIES};
pub use members::{MAX_MEMBERS_PER_GROUP, MAX_REGISTRATION_BYTES, Member};
pub use mq_protocol::feature_level::LATEST as KNOWN_FEATURE_LEVEL;
pub(crate) use pins::RecordPin;
pub use producers::{MAX_PRODUCERS, PRODUCER_AGE_MS, PRODUCER_WINDOW};
pub(crate) use records::RecordReader;
pub use retention::{LogFloor, SealedSegment};
pub use topics::{DEFAULT_QUEUES, MAX_QUEUES};
pub(crate) use view::Shared;
pub use view::StateView;
