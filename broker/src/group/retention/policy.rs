//! Which segments may go now. Pure: everything it depends on is in [`Facts`].

use mq_store::{LogIndex, LogOffset};

use crate::config::{DiskSection, RetentionSection, WhenFull};
use crate::state::SealedSegment;

/// Segments that one pass gives up because of the disk, at most (RocketMQ's `deleteFileBatchMax`).
const DISK_BATCH: usize = 10;
const MS_OF_HOUR: u64 = 3_600_000;

/// What a pass goes by.
#[derive(Clone, Debug)]
pub struct Facts {
    /// The group's due time, ms; 0 = not known yet.
    pub due_time: u64,
    /// Sealed segments above the bound, oldest first.
    pub segments: Vec<SealedSegment>,
    /// Behind the last frame.
    pub log_end: LogOffset,
    /// What every member seen lately has.
    pub held_by_all: LogIndex,
    /// Use of the fullest file system among the members that answer, in percent.
    pub used_percent: u64,
    /// What was given up before has left this node's disk.
    pub disk_follows: bool,
}

/// What an administrator asked for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Manual {
    /// Expired segments go at any hour.
    pub any_hour: bool,
    /// Also those that a member which is behind still needs; it gets a snapshot then.
    pub past_members: bool,
}

/// Why a segment goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Why {
    /// Its last message is older than `file_reserved_s`.
    Age,
    /// The log is longer than `log_bytes_max`.
    Size,
    /// The disk is used to `clean_forcibly_percent` or more.
    Disk,
}

/// The oldest segments that go, how many, and the rule that asked for the most.
#[must_use]
pub fn decide(
    retention: &RetentionSection,
    disk: &DiskSection,
    facts: &Facts,
    manual: Manual,
    settled: &mut dyn FnMut(LogOffset) -> bool,
) -> Option<(usize, Why)> {
    let wishes = [
        (expired(retention, disk, facts, manual), Why::Age),
        (too_long(retention, facts), Why::Size),
        (for_room(retention, disk, facts, settled), Why::Disk),
    ];
    let (count, why) = wishes.into_iter().max_by_key(|(count, _)| *count)?;
    let held = facts.segments.iter().take_while(|segment| segment.last <= facts.held_by_all).count();
    let count = if manual.past_members { count } else { count.min(held) };
    (count > 0).then_some((count, why))
}

fn expired(retention: &RetentionSection, disk: &DiskSection, facts: &Facts, manual: Manual) -> usize {
    let hour = facts.due_time / MS_OF_HOUR % 24;
    let in_window = retention.delete_when.is_empty()
        || retention.delete_when.iter().any(|allowed| u64::from(*allowed) == hour);
    if !in_window && !manual.any_hour && facts.used_percent < disk.clean_percent {
        return 0;
    }
    let reserved = retention.file_reserved_s.saturating_mul(1_000);
    let old = |segment: &&SealedSegment| segment.store_time.saturating_add(reserved) <= facts.due_time;
    facts.segments.iter().take_while(old).count()
}

fn too_long(retention: &RetentionSection, facts: &Facts) -> usize {
    if retention.log_bytes_max == 0 {
        return 0;
    }
    let kept_from =
        |segment: &&SealedSegment| facts.log_end.0.saturating_sub(segment.base.0) > retention.log_bytes_max;
    facts.segments.iter().take_while(kept_from).count()
}

/// Without leave only what every consumer has settled; sends are refused before anything else would go.
fn for_room(
    retention: &RetentionSection,
    disk: &DiskSection,
    facts: &Facts,
    settled: &mut dyn FnMut(LogOffset) -> bool,
) -> usize {
    if facts.used_percent < disk.clean_forcibly_percent || !facts.disk_follows {
        return 0;
    }
    let oldest = facts.segments.iter().take(DISK_BATCH);
    match retention.when_full {
        WhenFull::Delete => oldest.count(),
        WhenFull::Refuse => oldest.take_while(|segment| settled(segment.end)).count(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = MS_OF_HOUR;
    const SEGMENT: u64 = 1 << 20;

    /// Segment n holds entries up to 10 n and ends at hour n.
    fn facts(segments: u64) -> Facts {
        let sealed = |n: u64| SealedSegment {
            base: LogOffset((n - 1) * SEGMENT),
            end: LogOffset(n * SEGMENT),
            last: LogIndex(n * 10),
            store_time: n * HOUR,
        };
        Facts {
            due_time: 4 * HOUR,
            segments: (1..=segments).map(sealed).collect(),
            log_end: LogOffset(segments * SEGMENT + 100),
            held_by_all: LogIndex(u64::MAX),
            used_percent: 10,
            disk_follows: true,
        }
    }

    fn settings() -> (RetentionSection, DiskSection) {
        (
            RetentionSection { file_reserved_s: 2 * 3_600, ..RetentionSection::default() },
            DiskSection::default(),
        )
    }

    fn of(retention: &RetentionSection, facts: &Facts) -> Option<(usize, Why)> {
        let disk = DiskSection::default();
        decide(retention, &disk, facts, Manual::default(), &mut |_| false)
    }

    #[test]
    fn a_segment_is_old_by_its_last_message_and_goes_at_its_hour() {
        let (retention, _) = settings();
        assert_eq!(of(&retention, &facts(6)), Some((2, Why::Age)), "04:00: what ended at hour 1 and 2");
        let at = |due_time| of(&retention, &Facts { due_time, ..facts(6) });
        assert_eq!(at(4 * HOUR - 1), None, "03:59");
        assert_eq!(at(5 * HOUR), None, "05:00");
        assert_eq!(at(28 * HOUR), Some((6, Why::Age)), "the next day all are");
        assert_eq!(at(0), None, "no majority's clocks were heard");
        let any = RetentionSection { delete_when: Vec::new(), ..retention.clone() };
        assert_eq!(of(&any, &Facts { due_time: 5 * HOUR, ..facts(6) }), Some((3, Why::Age)));
        let full = Facts { due_time: 5 * HOUR, used_percent: 75, ..facts(6) };
        assert_eq!(of(&retention, &full), Some((3, Why::Age)), "a disk at 75 % does not wait for the hour");
        let manual = Manual { any_hour: true, past_members: false };
        let (disk, facts) = (DiskSection::default(), Facts { due_time: 5 * HOUR, ..facts(6) });
        assert_eq!(decide(&retention, &disk, &facts, manual, &mut |_| false), Some((3, Why::Age)));
    }

    #[test]
    fn a_log_that_is_too_long_loses_its_oldest_segments() {
        let retention = RetentionSection { log_bytes_max: 3 * SEGMENT, ..RetentionSection::default() };
        let due_time = 5 * HOUR;
        assert_eq!(of(&retention, &Facts { due_time, ..facts(2) }), None);
        assert_eq!(of(&retention, &Facts { due_time, ..facts(3) }), Some((1, Why::Size)));
        assert_eq!(of(&retention, &Facts { due_time, ..facts(8) }), Some((6, Why::Size)));
    }

    #[test]
    fn a_full_disk_costs_only_what_was_settled_unless_told_otherwise() {
        let (_, disk) = settings();
        let retention = RetentionSection::default();
        let full = Facts { due_time: 5 * HOUR, used_percent: 85, ..facts(12) };
        let below = |settled: u64| {
            let mut asked = |offset: LogOffset| offset.0 <= settled * SEGMENT;
            decide(&retention, &disk, &full, Manual::default(), &mut asked)
        };
        assert_eq!([below(0), below(3)], [None, Some((3, Why::Disk))]);
        assert_eq!(below(12), Some((10, Why::Disk)), "one pass at a time");
        let delete = RetentionSection { when_full: WhenFull::Delete, ..retention.clone() };
        assert_eq!(of(&delete, &full), Some((10, Why::Disk)));
        assert_eq!(
            of(&delete, &Facts { disk_follows: false, ..full.clone() }),
            None,
            "one pass has to land first"
        );
        assert_eq!(of(&delete, &Facts { used_percent: 84, ..full }), None);
    }

    #[test]
    fn nothing_goes_that_a_member_seen_lately_lacks_unless_forced() {
        let (retention, disk) = settings();
        let behind = Facts { held_by_all: LogIndex(19), ..facts(6) };
        assert_eq!(of(&retention, &behind), Some((1, Why::Age)));
        assert_eq!(of(&retention, &Facts { held_by_all: LogIndex(9), ..facts(6) }), None);
        let forced = Manual { any_hour: true, past_members: true };
        assert_eq!(decide(&retention, &disk, &behind, forced, &mut |_| false), Some((2, Why::Age)));
    }
}
