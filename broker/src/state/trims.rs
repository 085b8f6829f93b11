//! Evaluates a `trim_all` command. The leader does so to plan, and apply to decide, so a change needs a feature level.

use std::collections::BTreeMap;
use std::ops::Range;

use mq_protocol::cluster::TrimAllCommand;
use mq_protocol::names::DEAD_LETTER_PREFIX;
use mq_store::{LogOffset, QueueId, QueueOffset, State, StoreError};

use super::catalog::Topic;
use super::queue_ranges::Runs;
use super::view::Shared;

/// What a queue loses.
#[derive(Debug)]
pub(crate) struct QueueTrim {
    /// The segments of the dropped entries. The queue has no run below them, so a scan can skip the tombstones of earlier trims.
    pub segments: Range<LogOffset>,
    /// The new minimum.
    pub min: QueueOffset,
}

impl QueueTrim {
    /// Drops everything below a physical offset.
    pub(super) fn below(offset: LogOffset, min: QueueOffset) -> Self {
        Self { segments: LogOffset(0)..offset, min }
    }
}

/// The effect of a command.
#[derive(Debug, Default)]
pub(crate) struct Trims {
    /// The queues that lose entries.
    pub queues: BTreeMap<QueueId, QueueTrim>,
    /// The highest offset up to which any rule applies.
    pub reach: LogOffset,
    /// The number of dropped runs, by the end of their segment.
    pub runs: BTreeMap<LogOffset, u64>,
}

impl Trims {
    /// Splits their command into several that drop about `runs_max` runs each, oldest first. Returns none if nothing is dropped.
    pub(crate) fn steps(&self, command: TrimAllCommand, runs_max: u64) -> Vec<TrimAllCommand> {
        let (mut steps, mut count) = (Vec::new(), 0);
        for (end, runs) in self.runs.iter().rev() {
            if steps.is_empty() {
                steps.push(command);
            } else if count + runs > runs_max {
                count = 0;
                steps.push(TrimAllCommand {
                    all_below: command.all_below.min(end.0),
                    settled_below: command.settled_below.min(end.0),
                    expired_below: command.expired_below.min(end.0),
                    own_retention_below: command.own_retention_below.min(end.0),
                    ..command
                });
            }
            count += runs;
        }
        steps.reverse();
        steps
    }
}

impl Shared {
    /// Returns the queues of a topic that have entries, each with its minimum and next offset.
    pub(super) fn filled_queues<'a>(
        &'a self,
        topic: &'a Topic,
    ) -> impl Iterator<Item = (QueueId, u64, u64)> + 'a {
        (0..topic.queues).filter_map(|queue| {
            let id = QueueId::new(topic.id, topic.incarnation, queue);
            let (min, next) = self.queues.range(id);
            (min < next).then_some((id, min.0, next.0))
        })
    }

    /// Returns what a command drops below `limit`, a segment's end, at a due time. Blocks on disk I/O.
    pub(crate) fn trims(
        &self,
        state: &dyn State,
        command: &TrimAllCommand,
        (due_time, limit): (u64, LogOffset),
    ) -> Result<Trims, StoreError> {
        let (size, runs, mut trims) = (self.log.segment_size(), Runs::new(state)?, Trims::default());
        let bounded = |offset: u64| LogOffset(offset - offset % size).min(limit);
        let segments = {
            let retained = self.retained.read();
            [retained.kept_segments(), retained.segments(), vec![retained.open_segment()]].concat()
        };
        let needs = (command.settled_below > 0).then(|| self.needs());
        let topics = self.catalog.read().topics();
        // Also without any topic.
        trims.reach = bounded(command.all_below.max(command.settled_below).max(command.expired_below));
        for topic in topics {
            let expired_below = match self.own_retention_s(&topic, command).saturating_mul(1_000) {
                0 => command.expired_below,
                age => {
                    let count = segments
                        .partition_point(|segment| segment.store_time.saturating_add(age) <= due_time);
                    segments[..count].last().map_or(0, |last| last.end.0).min(command.own_retention_below)
                }
            };
            let forced = bounded(expired_below.max(command.all_below));
            let reach = forced.max(bounded(command.settled_below));
            trims.reach = trims.reach.max(reach);
            for (queue, min, _) in self.filled_queues(&topic).take_while(|_| reach.0 > 0) {
                let start = self.retained.read().released.trimmed_below(queue);
                let needed = needs
                    .as_ref()
                    .filter(|_| start < reach)
                    .map_or(0, |needs| needs.of(&topic, queue, min).offset);
                runs.scan(queue, start..reach, &mut |run, _| {
                    let is_dropped = run.segment < forced || run.next.0 <= needed;
                    if is_dropped {
                        let end = LogOffset(run.segment.0 + size);
                        trims.queues.insert(queue, QueueTrim { segments: start..end, min: run.next });
                        *trims.runs.entry(end).or_default() += 1;
                    }
                    is_dropped
                })?;
            }
        }
        Ok(trims)
    }

    fn own_retention_s(&self, topic: &Topic, command: &TrimAllCommand) -> u64 {
        match self.retained.read().topic_retention_s(topic.id) {
            0 if topic.name.starts_with(DEAD_LETTER_PREFIX) => command.dead_letter_reserved_s,
            seconds => seconds,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_runs_are_dropped_in_steps_that_end_with_the_whole_command() {
        let command = TrimAllCommand {
            all_below: 15,
            expired_below: 90,
            own_retention_below: 99,
            ..Default::default()
        };
        let runs = [(10, 4), (20, 4), (30, 11), (40, 5), (50, 5)].map(|(end, runs)| (LogOffset(end), runs));
        let trims = Trims { runs: runs.into(), ..Trims::default() };
        let bounds = |step: &TrimAllCommand| (step.all_below, step.expired_below, step.own_retention_below);
        assert_eq!(
            Vec::from_iter(trims.steps(command, 10).iter().map(bounds)),
            [(15, 20, 20), (15, 30, 30), (15, 90, 99)]
        );
        assert_eq!((trims.steps(command, 29), Trims::default().steps(command, 10)), (vec![command], vec![]));
    }
}
