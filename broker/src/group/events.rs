//! Counts what the leader does with delayed messages, transactions and dead letters. The metrics take the counts every
//! second, which bounds them.

use mq_protocol::message::properties::{self, name};
use mq_protocol::names::DEAD_LETTER_PREFIX;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::BrokerGroup;
use crate::state::Topic;

/// A change that has been applied. Topics and consumer groups are given by id.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq)]
pub(crate) enum Event {
    Delayed {
        topic: u32,
        delay_s: u64,
    },
    Released {
        topic: u32,
    },
    Committed {
        topic: u32,
        age_ms: u64,
    },
    RolledBack {
        topic: u32,
    },
    DeadLetter {
        topic: u32,
        consumer_group: u32,
    },
    /// A send was rejected instead, because too many were waiting.
    Busy {
        topic: u32,
    },
}

#[derive(Debug, Default)]
pub(crate) struct Events(Mutex<FxHashMap<Event, u64>>);

impl Events {
    pub(super) fn record(&self, event: Event) {
        *self.0.lock().entry(event).or_default() += 1;
    }

    /// Returns how often each event has occurred since the last call.
    pub(crate) fn take(&self) -> FxHashMap<Event, u64> {
        std::mem::take(&mut self.0.lock())
    }
}

impl BrokerGroup {
    /// Records a remoting consumer's failed message if `destination` is a dead-letter topic.
    pub(super) fn record_if_dead_letter(&self, destination: &Topic, properties: &[u8]) {
        if let Some(consumer) = destination.name.strip_prefix(DEAD_LETTER_PREFIX)
            && let Some(consumer) = self.subscription_group(&destination.namespace, consumer)
            && let Some(origin) = properties::find(properties, name::RETRY_TOPIC)
            && let Some(origin) = self.topic(&destination.namespace, origin)
        {
            self.events.record(Event::DeadLetter { topic: origin.id, consumer_group: consumer.id });
        }
    }
}
