//! Reports the deliveries that a migration has paused. Only a running `mqadmin migrate` resumes them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mq_protocol::health::{Check, Finding};
use mq_remoting::migration::{Direction, Migration, Move};

/// A move holds a topic for two route refreshes, and for two more with `--pause`. One more is allowed for its rounds.
const HOLD_REFRESHES: u64 = 3;
const PAUSE_REFRESHES: u64 = 2;
const CARRY_TIME: Duration = Duration::from_secs(300);

/// When each pause should have ended. Times count from when this node learned of it, so no clocks are compared.
#[derive(Debug, Default)]
pub(super) struct Pauses {
    held: BTreeMap<String, (Instant, Direction)>,
    carry: Option<Instant>,
}

impl Pauses {
    pub(super) fn update(&mut self, migration: Option<&Migration>, now: Instant) {
        let Some(Migration { source, topics }) = migration else {
            *self = Self::default();
            return;
        };
        let held =
            topics.iter().filter(|(_, state)| state.held).map(|(topic, Move { pause, direction, .. })| {
                let refreshes = HOLD_REFRESHES + if *pause { PAUSE_REFRESHES } else { 0 };
                let new = || now + Duration::from_millis(source.route_refresh_ms.saturating_mul(refreshes));
                (topic.clone(), (self.held.get(topic).map_or_else(new, |(end, _)| *end), *direction))
            });
        self.held = held.collect();
        let is_carrying = source.is_carrying() && !source.finished;
        self.carry = is_carrying.then(|| self.carry.unwrap_or(now + CARRY_TIME));
    }

    pub(super) fn findings(&self, now: Instant) -> Vec<Finding> {
        let check = |end: Instant| if now < end { Check::MigrationPause } else { Check::Migration };
        let oldest = self.held.iter().min_by_key(|(_, (end, _))| *end).map(|(topic, (end, direction))| {
            let others = match self.held.len() - 1 {
                0 => String::new(),
                count => format!(" and {count} more"),
            };
            let command = if *direction == Direction::Forward { "move" } else { "back" };
            check(*end).because(format!(
                "an ordered migration holds the new messages of topic {topic}{others}; `mqadmin migrate status` has the \
                 cause, and if no `mqadmin migrate {command}` is running, repeat it"
            ))
        });
        let carry = self.carry.map(|end| {
            check(end).because(
                "RocketMQ no longer delivers its retries and delayed messages, and RaftMQ does not have all of them yet; \
                 if no `mqadmin migrate finish` is running, repeat it",
            )
        });
        oldest.into_iter().chain(carry).collect()
    }
}

#[cfg(test)]
mod tests {
    use mq_remoting::migration::{Carry, Source};

    use super::*;

    #[test]
    fn a_pause_is_a_warning_at_first_and_a_failure_once_it_outlasts_a_move() {
        let (mut pauses, start) = (Pauses::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let checks =
            |pauses: &Pauses, seconds| Vec::from_iter(pauses.findings(at(seconds)).iter().map(|it| it.check));
        let mut migration = Migration {
            source: Source { route_refresh_ms: 30_000, ..Source::default() },
            topics: [("ledger".to_owned(), Move { held: true, ..Move::default() })].into(),
        };
        pauses.update(Some(&migration), at(0));
        migration
            .topics
            .insert("a-later-one".to_owned(), Move { held: true, pause: true, ..Move::default() });
        pauses.update(Some(&migration), at(60));
        assert_eq!([checks(&pauses, 89), checks(&pauses, 90)], [[Check::MigrationPause], [Check::Migration]]);
        assert!(pauses.findings(at(90))[0].text.contains("topic ledger and 1 more"));

        migration.topics.insert("ledger".to_owned(), Move::default());
        migration.source.carry = Some(Carry::default());
        pauses.update(Some(&migration), at(100));
        assert_eq!(checks(&pauses, 209), [Check::MigrationPause; 2]);
        assert_eq!(checks(&pauses, 400), [Check::Migration; 2]);
        pauses.update(None, at(400));
        assert!(pauses.findings(at(400)).is_empty());
    }
}
