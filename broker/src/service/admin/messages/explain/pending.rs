//! Judges messages that wait in a schedule, or have left one without entering their queue.

use mq_protocol::cluster::Explanation;
use mq_protocol::cluster::explanation::State;

use super::trail::Item;
use super::{Inquiry, verdict};
use crate::model::BrokerError;
use crate::state::pointers::Outcome;
use crate::state::send_back::{self, SentBack};
use crate::state::transactions::HalfMessage;

impl Inquiry {
    pub(super) fn pending(&self, item: &Item) -> Result<Explanation, BrokerError> {
        let shared = self.view.shared();
        let unknown = "It is stored but in no queue. It was recalled or rolled back longer ago than outcomes are kept, \
                       or it is entering its queue at this moment.";
        let Some(id) = item.pending else { return Ok(verdict(State::NotQueued, unknown)) };
        if let Some(entry) = shared.timers.get(id)? {
            if item.topic.id != self.topic.id {
                return Ok(self.retry_at(entry.time, item.failed_attempts));
            }
            let reason = format!("It is a delayed message, due {}.", self.when(entry.time));
            return Ok(Explanation { until: Some(entry.time), ..verdict(State::NotDue, reason) });
        }
        if let Some(entry) = shared.halves.get(id)? {
            let (checks, until) =
                (HalfMessage::decode(&entry.value).map_or(0, |half| half.checks), self.wall_time(entry.time));
            let reason = format!(
                "Its transaction is neither committed nor rolled back. Checks sent to a producer: {checks}; the next is due {}.",
                self.when(until)
            );
            return Ok(Explanation { until: Some(until), ..verdict(State::TransactionOpen, reason) });
        }
        let outcome =
            shared.outcomes.get(id)?.and_then(|entry| Outcome::try_from(*entry.value.first()?).ok());
        Ok(match outcome.or(shared.expired.get(id)?.map(|_| Outcome::Expired)) {
            Some(Outcome::Recalled) => {
                verdict(State::Recalled, "Its producer recalled it before it was due.")
            }
            Some(Outcome::RolledBack) => {
                verdict(State::TransactionRolledBack, "Its transaction was rolled back.")
            }
            Some(Outcome::Expired) => verdict(
                State::TransactionExpired,
                "Its transaction was still open after the last check, so it is never delivered.",
            ),
            Some(Outcome::Committed) => verdict(
                State::NotQueued,
                "Its transaction was committed during the lookup; repeat the request.",
            ),
            None => verdict(State::NotQueued, unknown),
        })
    }

    /// Judges a message that a remoting consumer has sent back and that has not reached its next queue.
    pub(super) fn sent_back(&self, item: &Item) -> Result<Option<Explanation>, BrokerError> {
        for (topic, is_dead) in [(&self.retries, false), (&self.dead_letters, true)] {
            let Some(topic) = topic else { continue };
            let Some(entry) = self.view.shared().timers.get(send_back::id(item.physical.0, topic.id))? else {
                continue;
            };
            let attempt = SentBack::from_entry(&entry).map_or(0, |sent_back| sent_back.attempt);
            return Ok(Some(if is_dead {
                becoming_dead(attempt)
            } else {
                self.retry_at(entry.time, attempt)
            }));
        }
        Ok(None)
    }

    fn retry_at(&self, time: u64, attempt: u32) -> Explanation {
        let reason =
            format!("A consumer sent it back after attempt {attempt}. The retry is due {}.", self.when(time));
        Explanation { until: Some(time), attempt: Some(attempt), ..verdict(State::WaitingForRetry, reason) }
    }
}

pub(super) fn becoming_dead(attempt: u32) -> Explanation {
    let reason =
        format!("Attempt {attempt}, its last, has failed. It is being moved to the dead-letter topic.");
    Explanation { attempt: Some(attempt), ..verdict(State::DeadLettered, reason) }
}
