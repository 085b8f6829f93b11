//! The send path on the leader: validation, admission control, encoding and the Raft proposal.

mod duplicates;
mod encode;
#[cfg(feature = "seeded-bugs")]
mod seeded_bugs;
mod validate;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use mq_node::health::Limit;
use mq_protocol::cluster::MessageResult;
use mq_protocol::feature_level::LARGE_BODIES;
use mq_protocol::message::properties::name;
use mq_protocol::message::{BODY_LIMIT, Release};
use mq_protocol::placement::queue_of_message_group;
use mq_protocol::predefined;
use mq_raft::{ProposeError, Proposed};
use mq_store::Term;
use mq_store::item::EncodedItem;

pub(crate) use self::encode::encode_record;
use crate::group::events::Event;
use crate::group::{BrokerGroup, decode_result, internal};
use crate::model::{BrokerError, Error, Holder, Message, ProducerSequence, property};
use crate::state::{PRODUCER_WINDOW, Topic};

/// A batch of messages to store in one topic.
#[derive(Debug)]
pub struct Produce<'a> {
    /// The topic in the leader's state.
    pub topic: Arc<Topic>,
    /// The validated messages.
    pub messages: &'a [Message],
    /// The producer's client id.
    pub client_id: &'a str,
    /// Sequence numbers of an idempotent send.
    pub producer: Option<ProducerSequence>,
    /// The client's address, if known.
    pub born_host: Option<SocketAddr>,
    /// This node's address.
    pub store_host: SocketAddr,
    /// This node's wall clock in ms, used as the born time of messages without one.
    pub received_ms: u64,
    /// The leader's term.
    pub term: Term,
    /// Deadline for the commit.
    pub deadline: Instant,
    /// Maximum delivery delay.
    pub delay_ms_max: u64,
    /// Default delay before the first transaction check.
    pub check_after_ms: u64,
}

/// What a send key covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeyScope {
    /// What it covers in every release, so that a retry is recognized during an upgrade.
    Common,
    /// Also the request id of a remoting send, or the properties and the whole body of another.
    Exact,
}

impl BrokerGroup {
    /// Returns whether the group has topics of its own and none of them takes sends.
    pub(crate) fn is_closed(&self) -> bool {
        let Ok(shared) = self.open().map(|open| open.view.shared()) else { return false };
        let catalog = shared.catalog.read();
        // Retry topics come first, and the first writable topic decides.
        predefined::is_closed(catalog.all_topics().rev().map(|topic| (topic.name.as_str(), topic.permission)))
    }

    /// Rejects a body size that a member of an earlier release could not handle.
    pub(crate) fn require_body_support(
        &self,
        mut sizes: impl Iterator<Item = usize>,
    ) -> Result<(), BrokerError> {
        let Some(bytes) = sizes.find(|bytes| *bytes > BODY_LIMIT) else { return Ok(()) };
        self.require_level(LARGE_BODIES, &format!("a body of {bytes} bytes, which is above {BODY_LIMIT},"))
    }

    async fn produce_scoped(
        &self,
        user: Option<&str>,
        request: &Produce<'_>,
        scope: KeyScope,
    ) -> Result<Vec<Result<MessageResult, BrokerError>>, Error> {
        let topic = &request.topic;
        if !topic.writable() {
            return Err(BrokerError::NotWritable { topic: topic.name.clone() }.into());
        }
        let (due, received) = self.raft.due_and_current_time();
        let now = due.max(self.open()?.view.due_time());
        let latest = now.max(received).saturating_add(request.delay_ms_max);
        let settings = self.settings();
        let limits = validate::TimeLimits {
            now,
            received,
            latest,
            check_after_ms: request.check_after_ms,
            last_first_check_ms: settings.limits.last_first_check_ms(),
            delay_levels: &settings.delay_levels,
        };
        let mut releases = Vec::with_capacity(request.messages.len());
        for message in request.messages {
            match message.remoting {
                Some(_) => validate::check_queue(topic, message)?,
                None => validate::check_type(&topic.name, topic.message_type, message)?,
            }
            releases.push(validate::release(message, &limits)?);
        }
        if let Some(sequence) = request.producer {
            check_window(sequence, request.messages.len())?;
        }
        self.disk.admit()?;
        self.quorum_capacity.admit()?;
        let routed = self.open()?.view.routed_queues(topic);
        let queues: Vec<u32> =
            request.messages.iter().map(|message| self.queue_for(topic, routed, message)).collect();
        let mut items = Vec::with_capacity(request.messages.len());
        for (((index, message), queue), release) in (0..).zip(request.messages).zip(&queues).zip(&releases) {
            items.push(encode::item(request, index, message, *queue, *release, scope)?);
        }
        #[cfg(feature = "seeded-bugs")]
        let proposed = match seeded_bugs::propose(self, user, request, items, &queues).await? {
            seeded_bugs::Outcome::Proposed(proposed) => proposed,
            seeded_bugs::Outcome::Fabricated(results) => return Ok(results.into_iter().map(Ok).collect()),
        };
        #[cfg(not(feature = "seeded-bugs"))]
        let proposed = self.propose_messages(user, request, items).await.map_err(BrokerError::from)?;
        if proposed.results.len() != request.messages.len() {
            let (results, messages) = (proposed.results.len(), request.messages.len());
            return Err(internal(format!("apply returned {results} results for {messages} messages")).into());
        }
        let result = |bytes| {
            let result = decode_result(Some(bytes))?;
            match BrokerError::from_result(&result, &topic.name) {
                Some(error) => Err(error),
                None => result.message.ok_or_else(|| internal("apply returned no message result")),
            }
        };
        let results: Vec<_> = proposed.results.iter().map(result).collect();
        for ((message, release), result) in request.messages.iter().zip(releases).zip(&results) {
            if result.as_ref().is_ok_and(|stored| !stored.repeat) {
                self.record_stored(topic, message, release, now);
            }
        }
        Ok(results)
    }

    fn record_stored(&self, topic: &Topic, message: &Message, release: Release, now: u64) {
        if let Release::Due(due) = release {
            let delay_s = due.saturating_sub(now).div_ceil(1_000);
            self.events.record(Event::Delayed { topic: topic.id, delay_s });
        }
        self.record_if_dead_letter(topic, &message.properties);
    }

    async fn propose_messages(
        &self,
        user: Option<&str>,
        Produce { topic, term, deadline, .. }: &Produce<'_>,
        items: Vec<EncodedItem>,
    ) -> Result<Proposed, ProposeError> {
        let result = self.raft.propose_from(Holder::of((topic.id, user)).0, *term, items, *deadline).await;
        if let Err(error @ ProposeError::Busy { .. }) = &result {
            let (name, group) = (&topic.name, &self.name);
            Limit::PendingSends.reached(format_args!("{group} rejected a send to topic {name:?} ({error})"));
            self.events.record(Event::Busy { topic: topic.id });
        }
        result
    }

    /// Selects a write queue by message group, priority, the producer's choice or round-robin, in that order. The choice
    /// of a remoting producer comes first, if it is among the `routed` queues.
    fn queue_for(&self, topic: &Topic, routed: u32, message: &Message) -> u32 {
        let queues = topic.write_queue_count().max(1);
        if let Some(queue) = message.queue.filter(|_| message.remoting.is_some()) {
            // A broadcasting consumer would start at the end of a queue that returns to the routes.
            return if queue < routed { queue } else { queue % queues };
        }
        if let Some(message_group) = property(message, name::SHARDING_KEY) {
            return queue_of_message_group(message_group, queues);
        }
        if let Some(priority) = property(message, name::PRIORITY) {
            return priority.parse().unwrap_or(0).min(queues - 1);
        }
        // An outdated route can name a former write queue. Its messages stay together, so that batches keep their order.
        message.queue.unwrap_or_else(|| self.next_queue.fetch_add(1, Ordering::Relaxed)) % queues
    }
}

/// Rejects sequence numbers beyond the producer window up front, since apply would certainly reject them.
fn check_window(sequence: ProducerSequence, messages: usize) -> Result<(), BrokerError> {
    match sequence.first_sequence.checked_add(messages as u64) {
        Some(next) if next <= sequence.floor.saturating_add(PRODUCER_WINDOW) => Ok(()),
        _ => Err(BrokerError::SequenceTooFar),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_beyond_the_window_is_rejected_before_proposing() {
        let sequence = ProducerSequence { producer_id: 1, epoch: 0, floor: 10, first_sequence: 1_033 };
        assert!(check_window(sequence, 1).is_ok());
        assert!(matches!(check_window(sequence, 2), Err(BrokerError::SequenceTooFar)));
        let last = ProducerSequence { first_sequence: u64::MAX, ..sequence };
        assert!(matches!(check_window(last, 2), Err(BrokerError::SequenceTooFar)));
    }
}
