//! Compares the model with `consumerProgress` and `explain`.

use crate::topic::Bounds;
use crate::{Checked, Fate, Model, Outcome, Place, QueueId, Reason, require, violation};

const REASONS: [Reason; 3] = [Reason::Retention, Reason::Reset, Reason::Restore];

/// The progress of a consumer group in one copy of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicReport {
    pub group: String,
    pub topic: String,
    pub broker_group: &'static str,
    /// By retention, resets and restores.
    pub skipped: [u64; 3],
    pub queues: Vec<QueueReport>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueReport {
    pub number: u32,
    /// Every entry below it is settled.
    pub offset: usize,
    pub lag: u64,
}

impl TopicReport {
    fn id(&self, number: u32) -> QueueId {
        QueueId { topic: self.topic.clone(), broker_group: self.broker_group, number }
    }
}

impl Model {
    /// Checks the reports of all broker groups, and takes them for the outcomes that were unknown.
    pub fn reported(&mut self, reports: &[TopicReport]) -> Checked {
        for (name, topic) in &self.topics {
            for (group, id) in
                topic.subscribers().flat_map(|group| std::iter::repeat(group).zip(topic.queues.keys()))
            {
                let is_own = |report: &&TopicReport| {
                    (&report.group, &report.topic, report.broker_group) == (group, name, id.broker_group)
                };
                let is_listed = reports
                    .iter()
                    .filter(is_own)
                    .flat_map(|report| &report.queues)
                    .any(|queue| queue.number == id.number);
                require!(Balance, is_listed, "{group} subscribes to {name}, but has no progress in {id:?}");
            }
        }
        reports.iter().try_for_each(|report| self.check_report(report))?;
        reports.iter().for_each(|report| self.adopt(report));
        Ok(())
    }

    /// Returns the reported skips. After a restore or a recreation, the broker cannot tell a seek from a stale offset.
    fn skips(&self, report: &TopicReport) -> impl Iterator<Item = (Reason, u64)> + use<> {
        let [retention, reset, restore] = report.skipped;
        REASONS.into_iter().zip(if self.reused.contains(&report.topic) {
            [retention, reset + restore, 0]
        } else {
            report.skipped
        })
    }

    fn check_report(&self, report: &TopicReport) -> Checked {
        let TopicReport { group: name, topic, broker_group, .. } = report;
        let balance = self
            .topics
            .get(topic)
            .filter(|topic| topic.is_subscribed(name))
            .map(|topic| &topic.balances[name]);
        let balance = balance.ok_or_else(|| violation!(Balance, "{report:?} has no subscription"))?;
        for (reason, count) in self.skips(report) {
            let expected = balance.skipped.get(&(broker_group, reason)).copied().unwrap_or_default();
            require!(
                Balance,
                expected.contains(count),
                "the skips by {reason:?} are not within {expected:?} in {report:?}"
            );
        }
        for reported in &report.queues {
            let id = report.id(reported.number);
            self.check_reached(name, &id, reported.offset)?;
            let mut lag = Bounds(0, self.filtered_from(name, &id, reported.offset).len() as u64);
            for (at, entry, slot) in self.topics[topic].queues[&id].open(name) {
                let is_uncommitted = matches!(slot.fate, Fate::Pulled | Fate::Sought);
                let is_certain =
                    (slot.is_due() || is_uncommitted) && entry.is_for(topic, (name, &self.groups[name]));
                require!(
                    Balance,
                    at >= reported.offset || !is_certain,
                    "{name} has not committed {at} in {id:?}: {reported:?}"
                );
                if slot.fate == (Fate::Committed { is_certain: true }) {
                    require!(
                        Balance,
                        at < reported.offset,
                        "{name} has committed {at} in {id:?}: {reported:?}"
                    );
                } else if at >= reported.offset {
                    lag.add(is_certain);
                }
            }
            require!(
                Balance,
                lag.contains(reported.lag),
                "{name}'s lag in {id:?} is not within {lag:?}: {reported:?}, at {:?}",
                self.slot(name, &(id.clone(), reported.offset))
            );
        }
        Ok(())
    }

    /// Returns the filtered-out entries from `offset` on. A lite pull consumer's commit can take its group back to them.
    fn filtered_from(&self, name: &str, id: &QueueId, offset: usize) -> std::ops::Range<usize> {
        let slots = self.topics[&id.topic].queues[id].readers[name].slots.iter().skip(offset);
        offset..offset + slots.take_while(|slot| slot.fate == Fate::Settled(Outcome::FilteredOut)).count()
    }

    fn adopt(&mut self, report: &TopicReport) {
        for (reason, count) in self.skips(report) {
            let bounds = self.skipped(&report.group, &report.id(0), reason);
            // A commit that is still on its way can add more.
            *bounds = Bounds(count, if reason == Reason::Reset { bounds.1 } else { count });
        }
        for reported in &report.queues {
            let id = report.id(reported.number);
            for at in self.filtered_from(&report.group, &id, reported.offset) {
                self.change(&report.group, &(id.clone(), at)).fate = Fate::Pulled;
            }
            let topic = self.topics.get_mut(&report.topic).expect("it was checked");
            let queue = topic.queues.get_mut(&id).expect("it was checked");
            let reader = queue.readers.get_mut(&report.group).expect("it was checked");
            for slot in reader.slots.iter_mut().take(reported.offset).skip(reader.first_open) {
                reader.has_offset |=
                    matches!(slot.fate, Fate::Committed { .. } | Fate::Settled(Outcome::Acknowledged));
                slot.fate = Fate::Settled(match slot.fate {
                    Fate::Settled(outcome) => outcome,
                    Fate::Committed { .. } => Outcome::Acknowledged,
                    Fate::Optional => Outcome::Passed,
                    _ => Outcome::FilteredOut,
                });
            }
            reader.first_open = reader.first_open.max(reported.offset);
        }
    }

    /// Fails while a group that has processed all its messages is reported to have any left, except in the queues where its commit is
    /// [stale](crate::Exception::StaleCommit).
    pub fn check_no_lag(&self, name: &str, is_stale: impl Fn(&QueueId) -> bool) -> Checked {
        for topic in self.topics.values().filter(|topic| topic.is_subscribed(name)) {
            for (id, queue) in &topic.queues {
                let Some((at, entry, slot)) = queue.open(name).next() else { continue };
                require!(
                    Progress,
                    is_stale(id),
                    "{name} has finished, but lags from {entry:?} at {at} in {id:?}: {slot:?}"
                );
            }
        }
        Ok(())
    }

    /// Returns the message of an entry, if it is retained and has never been in another queue or waited for one.
    pub fn only_copy(&self, (id, offset): &Place) -> Option<u64> {
        let queue = self.queue(id).filter(|queue| queue.min <= *offset)?;
        let number = queue.entries.get(*offset)?.number?;
        (self.messages[&number].copies == 1 && !self.promises.contains_key(&number)).then_some(number)
    }

    /// Checks the state and the skip reason that `explain` gives for an [only copy](Self::only_copy).
    pub fn check_explained(&self, name: &str, place: &Place, state: &str, reason: &str) -> Checked {
        let slot = self.slot(name, place).expect("the group reads the queue");
        let (topic, entry) =
            (&self.topics[&place.0.topic], &self.topics[&place.0.topic].queues[&place.0].entries[place.1]);
        let is_waiting = matches!(state, "WAITING" | "NO_CONSUMER" | "BLOCKED");
        let is_hidden = matches!(state, "IN_FLIGHT" | "WAITING_FOR_RETRY");
        let is_passed = matches!(state, "ACKNOWLEDGED_OR_SKIPPED" | "BEFORE_START");
        let is_dead = state == "DEAD_LETTERED" && self.exhausted_at(name, place).is_some();
        let has_lost = topic.balances[name].lost > 0;
        let agrees = match slot.fate {
            _ if state == "FILTERED_OUT" => !entry.is_for(&place.0.topic, (name, &self.groups[name])),
            Fate::Owed if !entry.is_for(&place.0.topic, (name, &self.groups[name])) => {
                is_waiting || is_passed
            }
            Fate::Owed => is_waiting || is_dead || (is_hidden && has_lost),
            // A group that pulls keeps the expired deliveries of its former consumers.
            Fate::Pulled | Fate::Sought => is_waiting || (state == "WAITING_FOR_RETRY" && has_lost),
            Fate::InFlight(lease) => {
                is_hidden || ((is_waiting || is_dead) && lease.earliest <= self.now + crate::CLOCK_TOLERANCE)
            }
            Fate::Optional | Fate::Committed { .. } => is_waiting || is_hidden || is_passed,
            Fate::Settled(Outcome::Skipped(_)) => is_passed && reason == "reset",
            Fate::Settled(Outcome::DeadLettered) => state == "DEAD_LETTERED" || is_passed,
            Fate::Settled(_) => is_passed,
        };
        require!(
            Balance,
            agrees,
            "{entry:?} at {place:?} is {slot:?} for {name}, but is explained as {state} {reason}"
        );
        Ok(())
    }
}
