//! From a checked send to the group's log: admission by state and load, encoding (once), proposal, result.

mod encode;
#[cfg(feature = "seeded-bugs")]
mod seeded_bugs;
mod validate;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use mq_protocol::cluster::MessageResult;
use mq_protocol::message::properties::name;
use mq_protocol::placement::queue_of_message_group;
use mq_store::Term;
use tokio::sync::SemaphorePermit;

pub(crate) use self::encode::{encode_record, format_error};
use crate::group::{BrokerGroup, decode_result};
use crate::model::{BrokerError, Error, Message, ProducerSequence, property};
use crate::state::{PRODUCER_WINDOW, Topic};

/// Messages of one topic that are to be stored together.
#[derive(Debug)]
pub struct Produce<'a> {
    /// The topic as the leader knows it.
    pub topic: Arc<Topic>,
    /// The validated messages.
    pub messages: &'a [Message],
    /// Who sends.
    pub client_id: &'a str,
    /// Numbers of a native producer.
    pub producer: Option<ProducerSequence>,
    /// Where the call came from, as far as known.
    pub born_host: Option<SocketAddr>,
    /// Node that stores.
    pub store_host: SocketAddr,
    /// Wall clock of this node, ms; the born time of a message that names none.
    pub received_ms: u64,
    /// The term in which this node leads.
    pub term: Term,
    /// Until when the commit is waited for.
    pub deadline: Instant,
    /// Longest delay, ms.
    pub delay_ms_max: u64,
    /// Pause before the first check of a transaction whose message names none, ms.
    pub check_after_ms: u64,
}

impl BrokerGroup {
    /// Stores messages of one topic: one result per message, in order. Whoever gets an OK result may forget the
    /// message: it is fsynced on a majority of the group and visible to consumers here. All messages of a call lie
    /// in one frame. An error of the whole call means that nothing was stored, unless it is `Unknown`.
    pub async fn produce(
        &self,
        call: &Produce<'_>,
    ) -> Result<Vec<Result<MessageResult, BrokerError>>, Error> {
        let topic = &call.topic;
        if !topic.writable() {
            return Err(BrokerError::NotWritable { topic: topic.name.clone() }.into());
        }
        let now = self.raft.due_time().max(self.open()?.view.due_time());
        let latest = now.max(call.received_ms).saturating_add(call.delay_ms_max);
        let bounds = validate::Bounds { now, latest, check_after_ms: call.check_after_ms };
        let mut releases = Vec::with_capacity(call.messages.len());
        for message in call.messages {
            validate::check_type(&topic.name, topic.message_type, message)?;
            releases.push(validate::release(message, &bounds)?);
        }
        if let Some(numbers) = call.producer {
            check_window(numbers, call.messages.len())?;
        }
        self.disk.admit()?;
        self.disk_of_majority.admit()?;
        let _in_flight = self.take_bytes(call.messages)?;
        let queues: Vec<u32> = call.messages.iter().map(|message| self.queue_for(topic, message)).collect();
        let mut items = Vec::with_capacity(call.messages.len());
        for (((at, message), queue), release) in (0..).zip(call.messages).zip(&queues).zip(releases) {
            items.push(encode::item(call, at, message, *queue, release)?);
        }
        #[cfg(feature = "seeded-bugs")]
        let proposed = match seeded_bugs::propose(self, call, items, &queues).await? {
            seeded_bugs::Outcome::Proposed(proposed) => proposed,
            seeded_bugs::Outcome::Told(results) => return Ok(results.into_iter().map(Ok).collect()),
        };
        #[cfg(not(feature = "seeded-bugs"))]
        let proposed = self.raft.propose(call.term, items, call.deadline).await.map_err(BrokerError::from)?;
        if proposed.results.len() != call.messages.len() {
            let detail = format!("{} results for {} messages", proposed.results.len(), call.messages.len());
            return Err(BrokerError::Internal { detail }.into());
        }
        let result = |bytes| {
            let result = decode_result(Some(bytes))?;
            match BrokerError::from_result(&result, &topic.name) {
                Some(error) => Err(error),
                None => {
                    result.message.ok_or_else(|| BrokerError::Internal { detail: "no message result".into() })
                }
            }
        };
        Ok(proposed.results.iter().map(result).collect())
    }

    /// Takes room for the bodies until their commit, or says "busy".
    fn take_bytes(&self, messages: &[Message]) -> Result<SemaphorePermit<'_>, BrokerError> {
        let bytes: usize = messages.iter().map(|message| message.body.len() + 1_024).sum();
        let busy = || BrokerError::Busy {
            what: "bytes of sends in flight",
            value: self.in_flight_max - self.in_flight.available_permits() as u64 + bytes as u64,
            limit: self.in_flight_max,
        };
        let permits = u32::try_from(bytes).map_err(|_| busy())?;
        self.in_flight.try_acquire_many(permits).map_err(|_| busy())
    }

    /// A message group has one queue, a priority as well; else a native producer chose it, or the queues take turns.
    fn queue_for(&self, topic: &Topic, message: &Message) -> u32 {
        let queues = topic.queues.max(1);
        if let Some(message_group) = property(message, name::SHARDING_KEY) {
            return queue_of_message_group(message_group, queues);
        }
        if let Some(priority) = property(message, name::PRIORITY) {
            return priority.parse().unwrap_or(0).min(queues - 1);
        }
        let requested = message.queue.filter(|queue| *queue < queues);
        requested.unwrap_or_else(|| self.turn.fetch_add(1, Ordering::Relaxed) % queues)
    }
}

/// Refuses what apply would refuse for certain, before anything is proposed.
fn check_window(numbers: ProducerSequence, messages: usize) -> Result<(), BrokerError> {
    let next = numbers.first_sequence.checked_add(messages as u64);
    match next {
        Some(next) if next <= numbers.floor.saturating_add(PRODUCER_WINDOW) => Ok(()),
        _ => Err(BrokerError::SequenceTooFar),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sequence_too_far_above_the_floor_is_refused_before_it_is_proposed() {
        let numbers = ProducerSequence { producer_id: 1, epoch: 0, floor: 10, first_sequence: 1_033 };
        assert!(check_window(numbers, 1).is_ok());
        assert!(matches!(check_window(numbers, 2), Err(BrokerError::SequenceTooFar)));
        let last = ProducerSequence { first_sequence: u64::MAX, ..numbers };
        assert!(matches!(check_window(last, 2), Err(BrokerError::SequenceTooFar)));
    }
}
