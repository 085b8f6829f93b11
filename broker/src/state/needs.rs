//! Decides which queue entries and pinned records somebody still needs. The disk rule purges the rest.
//!
//! ```text
//! rows of `meta`    key "unsubscribed/", topic u32, incarnation u32    value queue offset u64       big-endian
//!                   key "trimmed/", queue key                          value physical offset u64
//! ```
//!
//! Apply checks a trim with [`Needs`], so a change of its rules needs a feature level.

use std::collections::BTreeMap;
use std::ops::Range;

use mq_protocol::names::{DEAD_LETTER_PREFIX, TRACE_TOPIC};
use mq_store::{LogOffset, QueueId, State, WriteBatch};
use parking_lot::{Mutex, RwLock};

use super::catalog::Topic;
use super::delivery::Deliveries;
use super::delivery::subscriptions::is_void;
use super::keys::{
    GroupRef, KeyReader, META, SubscriptionKey, TRIMMED_PREFIX, UNSUBSCRIBED_PREFIX, queue_key,
};
use super::pins::RecordPin;
use super::redrive::Redriven;
use super::retention::Retained;
use super::types::{MachineError, load_prefix};

/// The id and incarnation of a topic.
type TopicKey = (u32, u32);

fn unsubscribed_key((id, incarnation): TopicKey) -> Vec<u8> {
    [UNSUBSCRIBED_PREFIX, &id.to_be_bytes(), &incarnation.to_be_bytes()].concat()
}

fn trimmed_key(queue: QueueId) -> Vec<u8> {
    [TRIMMED_PREFIX, &queue_key(queue)].concat()
}

/// What deletions of consumer groups and trims have given up.
#[derive(Debug, Default)]
pub(crate) struct Released {
    /// For the topics of deleted consumer groups: the offset below which their queues await no first subscriber.
    unsubscribed: BTreeMap<TopicKey, u64>,
    /// The physical offset below which a queue has no entry, while another queue may have one below it.
    trimmed: BTreeMap<QueueId, LogOffset>,
}

impl Released {
    pub(super) fn load(state: &dyn State) -> Result<Self, MachineError> {
        let mut loaded = Self::default();
        load_prefix(state, META, UNSUBSCRIBED_PREFIX, |key, value| {
            let mut key = KeyReader(key);
            loaded.unsubscribed.insert((key.u32()?, key.u32()?), KeyReader(value).u64()?);
            Some(())
        })?;
        load_prefix(state, META, TRIMMED_PREFIX, |key, value| {
            loaded.trimmed.insert(KeyReader(key).queue()?, LogOffset(KeyReader(value).u64()?));
            Some(())
        })?;
        Ok(loaded)
    }

    /// Records that the messages of a topic below `offset` are needed only by its subscriptions, also if it has none.
    pub(super) fn unsubscribe(&mut self, topic: TopicKey, offset: u64, batch: &mut WriteBatch) {
        let below = self.unsubscribed.entry(topic).or_default();
        *below = offset.max(*below);
        batch.put(META, &unsubscribed_key(topic), &below.to_be_bytes());
    }

    pub(super) fn trim(&mut self, queue: QueueId, below: LogOffset, batch: &mut WriteBatch) {
        let trimmed = self.trimmed.entry(queue).or_default();
        *trimmed = below.max(*trimmed);
        batch.put(META, &trimmed_key(queue), &trimmed.0.to_be_bytes());
    }

    /// Returns whether a trim has dropped the queue's entry at this physical offset.
    pub(super) fn is_trimmed(&self, queue: QueueId, entry: LogOffset) -> bool {
        entry < self.trimmed_below(queue)
    }

    pub(super) fn trimmed_below(&self, queue: QueueId) -> LogOffset {
        self.trimmed.get(&queue).copied().unwrap_or_default()
    }

    /// Forgets the trims up to the oldest entry of all queues, and those of deleted queues.
    pub(super) fn drop_below(
        &mut self,
        start: LogOffset,
        exists: impl Fn(QueueId) -> bool,
        batch: &mut WriteBatch,
    ) {
        for (queue, _) in self.trimmed.extract_if(.., |queue, below| *below <= start || !exists(*queue)) {
            batch.delete(META, &trimmed_key(queue));
        }
    }

    pub(super) fn remove_topic(&mut self, topic: TopicKey, batch: &mut WriteBatch) {
        if self.unsubscribed.remove(&topic).is_some() {
            batch.delete(META, &unsubscribed_key(topic));
        }
    }
}

/// Returns false for the pin of a pointer that a trim or the deletion of its topic has dropped.
pub(super) fn is_held(
    pin: &RecordPin,
    retained: &RwLock<Retained>,
    exists: impl Fn(QueueId) -> bool,
) -> bool {
    pin.pointer()
        .is_none_or(|(queue, pointer)| exists(queue) && !retained.read().released.is_trimmed(queue, pointer))
}

/// The oldest entry of a queue that is still needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Need {
    /// Its queue offset, which is at or beyond the end if there is none.
    pub offset: u64,
    /// The slowest subscriber. Otherwise the entry awaits the topic's first subscriber or a redrive.
    pub group: Option<GroupRef>,
}

/// The subscriptions at one moment, with access to their progress. Holds at most one lock at a time.
pub(crate) struct Needs<'a> {
    deliveries: &'a Mutex<Deliveries>,
    redriven: &'a RwLock<Redriven>,
    retained: &'a RwLock<Retained>,
    subscriptions: BTreeMap<TopicKey, Vec<SubscriptionKey>>,
    ended: BTreeMap<TopicKey, Vec<SubscriptionKey>>,
}

/// Returns the first offset from `min` on that is not released, redriven, or within one of the `read` ranges, which ascend.
pub(super) fn first_unread(
    (redriven, retained): (&RwLock<Redriven>, &RwLock<Retained>),
    queue: QueueId,
    min: u64,
    read: &[Range<u64>],
) -> u64 {
    let released = retained.read().released.unsubscribed.get(&(queue.topic_id, queue.incarnation)).copied();
    let redriven = redriven.read();
    let first = redriven.next_pending(queue, min.max(released.unwrap_or(0)));
    read.iter().fold(first, |first, read| match read.contains(&first) {
        true => redriven.next_pending(queue, read.end),
        false => first,
    })
}

impl<'a> Needs<'a> {
    pub(super) fn new(
        deliveries: &'a Mutex<Deliveries>,
        redriven: &'a RwLock<Redriven>,
        retained: &'a RwLock<Retained>,
    ) -> Self {
        let (mut subscriptions, mut ended) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::new());
        let all = deliveries.lock().subscriptions();
        for (key, state) in all.into_iter().filter(|(_, state)| !is_void(*state)) {
            let table = if state.ended { &mut ended } else { &mut subscriptions };
            table.entry((key.topic_id, key.incarnation)).or_default().push(key);
        }
        Self { deliveries, redriven, retained, subscriptions, ended }
    }

    /// Returns what is needed of a queue whose minimum offset is `min`.
    pub(crate) fn of(&self, topic: &Topic, queue: QueueId, min: u64) -> Need {
        let key = (topic.id, topic.incarnation);
        let [running, ended] =
            [&self.subscriptions, &self.ended].map(|table| table.get(&key).map_or(&[][..], Vec::as_slice));
        let deliveries = self.deliveries.lock();
        let slowest =
            running.iter().map(|key| (deliveries.settled(key.queue(queue.queue)).max(min), key.group)).min();
        // Dead letters await an operator, so a subscription releases only those that it has covered.
        let read = match topic.name.starts_with(DEAD_LETTER_PREFIX) {
            true => Some(Vec::from_iter(
                running.iter().chain(ended).map(|key| deliveries.covered(key.queue(queue.queue))),
            )),
            // Clients write traces whether or not anybody reads them.
            false => (running.is_empty() && ended.is_empty() && topic.name != TRACE_TOPIC).then(Vec::new),
        };
        drop(deliveries);
        let unread = read.map_or(u64::MAX, |mut read| {
            read.sort_unstable_by_key(|range| range.start);
            first_unread((self.redriven, self.retained), queue, min, &read)
        });
        match slowest.filter(|(offset, _)| *offset <= unread) {
            Some((offset, group)) => Need { offset, group: Some(group) },
            None => Need { offset: unread, group: None },
        }
    }
}
