//! Judges a message in a queue by the consumer group's progress, its settings and its consumers.

use mq_protocol::cluster::Explanation;
use mq_protocol::cluster::explanation::State;
use mq_protocol::message::properties::{self, name};

use super::pending::becoming_dead;
use super::trail::Item;
use super::{Inquiry, verdict};
use crate::group::consume::{Filter, read, start_offset};
use crate::model::BrokerError;
use crate::service::admin::messages::consumers::{Consumer, Kind};
use crate::state::delivery::{InFlight, NO_MESSAGE_GROUP, Progress, SkipReason, message_group_hash};
use crate::state::keys::ProgressKey;

/// What the progress says about an offset.
enum Standing {
    Delivered(InFlight),
    /// The cursor has passed it. `reset` is whether the cursor was ever reset.
    Settled {
        reset: bool,
    },
    /// It was never delivered. `blocker` is the offset that must be settled first.
    Undelivered {
        ahead: u64,
        blocker: Option<u64>,
    },
}

fn standing(progress: &Progress, offset: u64, message_group: Option<u64>) -> Standing {
    if let Some(delivery) = progress.in_flight.get(&offset) {
        return Standing::Delivered(delivery.clone());
    }
    if progress.is_settled(offset) {
        return Standing::Settled { reset: progress.reset_index != 0 };
    }
    let waiting = progress.message_groups.waiting();
    let of_message_group = |hash: u64| {
        let delivered = progress.in_flight.iter().find(|(_, delivery)| delivery.message_group == Some(hash));
        let first_waiting = || waiting.range(..offset).find(|(_, other)| **other == hash).map(|(at, _)| *at);
        delivered.map(|(at, _)| *at).or_else(first_waiting)
    };
    let blocker = match waiting.get(&offset).copied().or(message_group) {
        None => None,
        Some(hash) if hash != NO_MESSAGE_GROUP && !progress.is_locked() => of_message_group(hash),
        // Without message groups the whole queue keeps its order.
        Some(_) => Some(progress.first_unsettled()).filter(|first| *first < offset.min(progress.cursor)),
    };
    let ahead = offset.saturating_sub(progress.cursor) + waiting.range(..offset).count() as u64;
    Standing::Undelivered { ahead, blocker }
}

impl Inquiry {
    fn standing(&self, item: &Item, offset: u64) -> Option<Standing> {
        let key = ProgressKey { group: self.consumer.key(), queue: item.queue };
        let message_group = properties::find(&item.properties, name::SHARDING_KEY);
        let message_group = self.consumer.ordered.then(|| message_group_hash(message_group));
        let shared = self.view.shared();
        let deliveries = shared.deliveries.lock();
        deliveries.progress(&key).map(|progress| standing(progress, offset, message_group))
    }

    /// Returns whether the consumer group is done with an item that got this verdict.
    pub(super) fn is_passed(&self, item: &Item, verdict: &Explanation) -> bool {
        let is_settled = |offset| matches!(self.standing(item, offset), Some(Standing::Settled { .. }));
        verdict.state() == State::BeforeStart
            || verdict.state() != State::WaitingForRetry && item.offset.is_some_and(is_settled)
    }

    pub(super) fn queued(&self, item: &Item, offset: u64) -> Result<Explanation, BrokerError> {
        let clients: Vec<_> = self.clients.iter().filter(|client| client.may_consume(&item.topic)).collect();
        if !clients.is_empty() && clients.iter().all(|client| client.kind == Kind::Broadcasting) {
            let reason =
                "It is in its queue. The group's consumers broadcast and keep their offsets themselves.";
            return Ok(verdict(State::Untracked, reason));
        }
        let standing = match self.standing(item, offset) {
            Some(standing) => standing,
            None => match offset.checked_sub(start_offset(&self.view, &self.consumer, item.queue)?) {
                Some(ahead) => Standing::Undelivered { ahead, blocker: None },
                None => Standing::Settled { reset: false },
            },
        };
        Ok(match standing {
            Standing::Delivered(delivery) => self.delivered(item, &delivery, &clients),
            Standing::Settled { reset } => {
                self.unconsumed(item, offset, reset).unwrap_or_else(|| self.settled(item, reset, &clients))
            }
            Standing::Undelivered { ahead, blocker } => {
                Explanation { ahead: Some(ahead), ..self.undelivered(item, ahead, blocker, &clients)? }
            }
        })
    }

    fn delivered(&self, item: &Item, delivery: &InFlight, clients: &[&Consumer]) -> Explanation {
        let (attempt, until) = (delivery.attempt, self.wall_time(delivery.invisible_end));
        let (client, when) = (&delivery.client, self.when(until));
        let of = format!("attempt {attempt} of {}", self.consumer.max_attempts);
        let next = if delivery.last_attempt { "becomes a dead letter" } else { "is delivered again" };
        let found = match delivery.invisible_end > self.lease_now {
            true if delivery.postponed => verdict(
                State::WaitingForRetry,
                format!(
                    "Consumer {client} got it as {of} and changed its invisible duration, to retry it later or to keep \
                     working on it. Without an acknowledgment it {next} {when}."
                ),
            ),
            true => {
                let renewed =
                    if delivery.auto_renew { ", unless the broker renews it for the consumer" } else { "" };
                let reason = format!(
                    "Consumer {client} has it as {of}. Without an acknowledgment it {next} {when}{renewed}."
                );
                verdict(State::InFlight, reason)
            }
            false if delivery.last_attempt => becoming_dead(attempt),
            false => {
                let obstacle = self.obstacle(item, clients).map(|obstacle| format!(" {}", obstacle.reason));
                let reason = format!("Consumer {client} did not acknowledge {of}, and the retry is due.");
                verdict(State::WaitingForRetry, reason + &obstacle.unwrap_or_default())
            }
        };
        Explanation { attempt: Some(attempt), until: Some(until), client_id: client.to_string(), ..found }
    }

    /// Explains a passed message that counts as skipped, or that the subscription does not cover.
    fn unconsumed(&self, item: &Item, offset: u64, reset: bool) -> Option<Explanation> {
        let (key, shared) =
            (ProgressKey { group: self.consumer.key(), queue: item.queue }, self.view.shared());
        let deliveries = shared.deliveries.lock();
        let (skip_reason, cause) = match deliveries.skips().reason(key, offset) {
            Some(SkipReason::Reset) => {
                ("reset", "an offset reset or a consumer's seek moved the group past it")
            }
            Some(SkipReason::Restore) => {
                ("restore", "a consumer kept its position from before a restore or forced recovery")
            }
            None if !reset && !self.consumer.from_latest && offset < deliveries.recorded_start(&key)? => {
                let reason = "It was stored before the group's current subscription began, and was delivered only earlier or if a consumer \
                              asked for older messages.";
                return Some(verdict(State::BeforeStart, reason));
            }
            None => return None,
        };
        let skipped = verdict(
            State::AcknowledgedOrSkipped,
            format!("It was skipped without an acknowledgment: {cause}."),
        );
        Some(Explanation { skip_reason: skip_reason.to_owned(), ..skipped })
    }

    fn settled(&self, item: &Item, reset: bool, clients: &[&Consumer]) -> Explanation {
        if self.consumer.from_latest && item.physical < self.consumer.created_at && !reset {
            let reason = "It was stored before the consumer group was created, and the group starts at the latest message.";
            return verdict(State::BeforeStart, reason);
        }
        if let Some(filter) = excluding_filter(item, clients) {
            let reason = format!(
                "The consumer group has passed it, and it does not match the filter {filter:?}. It was skipped unless \
                 the group had another filter then."
            );
            return verdict(State::FilteredOut, reason);
        }
        let reason = "The consumer group is done with it, and no skip is recorded: it was acknowledged, or fetched \
                      and committed, or filtered out, \
                      unless its offset was changed below feature level 8.";
        verdict(State::AcknowledgedOrSkipped, reason)
    }

    fn undelivered(
        &self,
        item: &Item,
        ahead: u64,
        blocker: Option<u64>,
        clients: &[&Consumer],
    ) -> Result<Explanation, BrokerError> {
        let obstacle = self.obstacle(item, clients);
        let lasting = obstacle.as_ref().is_some_and(|obstacle| obstacle.state() != State::NoConsumer);
        let wait =
            |offset| self.service.handover_wait((&self.consumer, &item.topic), item.queue.queue, offset);
        if let Some(reason) = item.offset.filter(|_| !lasting).and_then(wait) {
            let also = obstacle.map(|obstacle| format!(" {}", obstacle.reason)).unwrap_or_default();
            return Ok(verdict(State::Blocked, reason + &also));
        }
        if let Some(blocker) = blocker.filter(|_| !lasting)
            && let Some((_, stored)) = read::read_at(&self.view, item.queue, blocker)?
        {
            let encoded = stored.properties()?;
            let id = properties::find(&encoded, name::UNIQ_KEY).unwrap_or_default();
            let whose = match properties::find(&encoded, name::SHARDING_KEY) {
                Some(group) if group == item.message_group => format!("message group {group:?}"),
                _ => "queue".to_owned(),
            };
            let also = obstacle.map(|obstacle| format!(" {}", obstacle.reason)).unwrap_or_default();
            let reason = format!(
                "The consumer group is ordered and has not acknowledged the earlier message {id} of its {whose}, at \
                 offset {blocker}.{also}"
            );
            return Ok(Explanation { blocked_by: id.to_owned(), ..verdict(State::Blocked, reason) });
        }
        let place = match ahead {
            0 => "It is next in its queue".to_owned(),
            1 => "It waits behind 1 message in its queue".to_owned(),
            _ => format!("It waits behind {ahead} messages in its queue"),
        };
        Ok(match obstacle {
            Some(obstacle) => verdict(obstacle.state(), format!("{} {place}.", obstacle.reason)),
            None if clients.iter().any(|client| client.kind == Kind::Remoting) => verdict(
                State::Waiting,
                format!("{place}, by the committed offset. A remoting consumer may have pulled it already."),
            ),
            None => verdict(State::Waiting, format!("{place}.")),
        })
    }

    /// Returns what keeps every consumer from getting the message.
    fn obstacle(&self, item: &Item, clients: &[&Consumer]) -> Option<Explanation> {
        Some(if !self.consumer.consume_enabled {
            verdict(State::ConsumptionDisabled, "Consumption is disabled for the consumer group.")
        } else if !item.topic.readable() && self.is_held {
            let reason = "The ordered move from RocketMQ holds the topic until its earlier messages are consumed there. \
                          If no `mqadmin migrate move` is running, repeat it.";
            verdict(State::ConsumptionDisabled, reason)
        } else if !item.topic.readable() {
            verdict(State::ConsumptionDisabled, "The topic has no read permission.")
        } else if clients.is_empty()
            && self.view.subscription(&self.consumer, &item.topic).is_some_and(|state| state.ended)
        {
            verdict(State::NoConsumer, "The group's subscription to the topic has ended.")
        } else if clients.is_empty() {
            verdict(
                State::NoConsumer,
                "The leader knows of no connected consumer of the group for this topic.",
            )
        } else {
            let filter = excluding_filter(item, clients)?;
            verdict(State::FilteredOut, format!("It does not match the consumers' filter {filter:?}."))
        })
    }
}

/// Returns one of the consumers' filters if all are known and none matches the message.
fn excluding_filter<'a>(item: &Item, clients: &[&'a Consumer]) -> Option<&'a str> {
    let filters: Vec<_> = clients.iter().map(|client| client.filter(&item.topic)).collect::<Option<_>>()?;
    let excludes =
        |(text, sql): &(&str, bool)| Filter::parse(text, *sql).is_ok_and(|it| !it.matches(&item.properties));
    filters.first().filter(|_| filters.iter().all(excludes)).map(|(text, _)| *text)
}
