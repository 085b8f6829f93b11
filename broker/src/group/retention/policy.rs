//! The retention policy: a pure function that decides which segments to purge.

use mq_store::seeded::{self, Bug};
use mq_store::{LogIndex, LogOffset};

use crate::config::{DiskSection, RetentionSection, WhenFull};
use crate::state::SealedSegment;

/// Segments purged per pass under disk pressure (RocketMQ's `deleteFileBatchMax`), unless those free too little.
pub(super) const DISK_BATCH: usize = 10;
/// Purged segments are freed without pauses from this many percentage points below a watermark.
const HURRY_MARGIN_PERCENT: u64 = 5;
/// Kept files are written without pauses from this many percentage points below the rejection of sends.
const COPY_MARGIN_PERCENT: u64 = 3;
const MS_PER_HOUR: u64 = 3_600_000;

#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct RetentionInput {
    /// The group's due time in ms, or 0 if not yet known.
    pub due_time: u64,
    /// Sealed segments above the retention floor, oldest first.
    pub segments: Vec<SealedSegment>,
    pub log_end: LogOffset,
    /// The last log index that every recently active member has.
    pub min_matched: LogIndex,
    /// The highest disk usage among the reachable members.
    pub used_percent: u64,
    /// Whether this node has deleted the files of earlier purges, and so has a member with a nearly full disk, if there is any.
    pub last_purge_done: bool,
}

impl RetentionInput {
    /// Advances each segment's `base` by the `unused` bytes that follow it, so that its distance from `log_end` is a size
    /// on disk. A segment that was sealed early is mostly unused.
    pub(super) fn without_gaps(mut self, unused: impl Fn(LogOffset) -> u64) -> Self {
        let mut gaps = 0;
        for segment in self.segments.iter_mut().rev() {
            gaps += unused(segment.base);
            segment.base.0 += gaps;
        }
        self
    }
}

/// Overrides for a pass that an administrator requested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PurgeOptions {
    /// Purge expired segments regardless of `retention.delete_when`.
    pub any_hour: bool,
    /// Also purge segments that a lagging member needs. That member then gets a snapshot.
    pub past_members: bool,
}

#[doc(hidden)]
#[deprecated(note = "use `PurgeOptions`")]
pub type Manual = PurgeOptions;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum PurgeReason {
    Age,
    Size,
    Disk,
}

impl PurgeReason {
    pub(super) fn description(self) -> &'static str {
        match self {
            Self::Age => "older than retention.file_reserved_s",
            Self::Size => "log exceeds retention.log_bytes_max",
            Self::Disk => "disk usage reached disk.clean_forcibly_percent",
        }
    }
}

/// Returns how many of the oldest segments to purge, and the rule that selected the most.
#[doc(hidden)]
pub fn decide(
    retention: &RetentionSection,
    disk: &DiskSection,
    input: &RetentionInput,
    options: PurgeOptions,
    settled: &mut dyn FnMut(LogOffset) -> bool,
) -> Option<(usize, PurgeReason)> {
    let candidates = [
        (expired(retention, disk, input, options), PurgeReason::Age),
        (over_size_limit(retention, input), PurgeReason::Size),
        (under_disk_pressure(retention, disk, input, settled), PurgeReason::Disk),
    ];
    let (count, reason) = candidates.into_iter().max_by_key(|(count, _)| *count)?;
    let count = count.min(replicated(input, options));
    (count > 0).then_some((count, reason))
}

/// Returns whether space that is freed late could make a leader purge more, or reject sends.
pub(super) fn needs_space(disk: &DiskSection, used_percent: u64) -> bool {
    used_percent + HURRY_MARGIN_PERCENT >= disk.clean_forcibly_percent.min(disk.refuse_percent)
}

/// Returns whether freeing space matters more than the latency of sends.
pub(super) fn is_about_to_reject(disk: &DiskSection, used_percent: u64) -> bool {
    used_percent + COPY_MARGIN_PERCENT >= disk.refuse_percent
}

/// Returns whether a disk is full enough for retention to write entries in order to free space.
pub(super) fn is_filling(disk: &DiskSection, used_percent: u64) -> bool {
    used_percent >= disk.clean_percent.min(disk.clean_forcibly_percent).min(disk.refuse_percent)
}

/// Returns whether the disk rule applies.
pub(super) fn is_under_pressure(disk: &DiskSection, used_percent: u64) -> bool {
    used_percent >= disk.clean_forcibly_percent
}

/// Returns how many of the oldest segments no member needs any more.
pub(super) fn replicated(input: &RetentionInput, options: PurgeOptions) -> usize {
    input
        .segments
        .iter()
        .take_while(|segment| options.past_members || segment.last <= input.min_matched)
        .count()
}

pub(super) fn expired(
    retention: &RetentionSection,
    disk: &DiskSection,
    input: &RetentionInput,
    options: PurgeOptions,
) -> usize {
    let hour = input.due_time / MS_PER_HOUR % 24;
    let in_window = retention.delete_when.is_empty()
        || retention.delete_when.iter().any(|allowed| u64::from(*allowed) == hour);
    if !in_window && !options.any_hour && input.used_percent < disk.clean_percent {
        return 0;
    }
    let ms_per_second = if seeded::has(Bug::RetentionSkipsMessages) { 1 } else { 1_000 };
    let reserved = retention.file_reserved_s.saturating_mul(ms_per_second);
    let old = |segment: &&SealedSegment| segment.store_time.saturating_add(reserved) <= input.due_time;
    input.segments.iter().take_while(old).count()
}

pub(super) fn over_size_limit(retention: &RetentionSection, input: &RetentionInput) -> usize {
    if retention.log_bytes_max == 0 {
        return 0;
    }
    let over_limit =
        |segment: &&SealedSegment| input.log_end.0.saturating_sub(segment.base.0) > retention.log_bytes_max;
    input.segments.iter().take_while(over_limit).count()
}

/// By default, purges only segments that all consumer groups have settled; the broker rejects sends instead.
fn under_disk_pressure(
    retention: &RetentionSection,
    disk: &DiskSection,
    input: &RetentionInput,
    settled: &mut dyn FnMut(LogOffset) -> bool,
) -> usize {
    if !is_under_pressure(disk, input.used_percent) || !input.last_purge_done {
        return 0;
    }
    let oldest = input.segments.iter().take(DISK_BATCH);
    match retention.when_full {
        WhenFull::Delete => oldest.count(),
        WhenFull::Refuse => oldest.take_while(|segment| settled(segment.end)).count(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = MS_PER_HOUR;
    const SEGMENT: u64 = 1 << 20;

    /// Segment n holds the entries up to 10 * n and ends at hour n.
    fn input(segments: u64) -> RetentionInput {
        let sealed = |n: u64| SealedSegment {
            base: LogOffset((n - 1) * SEGMENT),
            end: LogOffset(n * SEGMENT),
            last: LogIndex(n * 10),
            store_time: n * HOUR,
        };
        RetentionInput {
            due_time: 4 * HOUR,
            segments: (1..=segments).map(sealed).collect(),
            log_end: LogOffset(segments * SEGMENT + 100),
            min_matched: LogIndex(u64::MAX),
            used_percent: 10,
            last_purge_done: true,
        }
    }

    fn settings() -> (RetentionSection, DiskSection) {
        (
            RetentionSection { file_reserved_s: 2 * 3_600, ..RetentionSection::default() },
            DiskSection::default(),
        )
    }

    fn decision(retention: &RetentionSection, input: &RetentionInput) -> Option<(usize, PurgeReason)> {
        let disk = DiskSection::default();
        decide(retention, &disk, input, PurgeOptions::default(), &mut |_| false)
    }

    #[test]
    fn expired_segments_are_purged_at_the_configured_hour() {
        let (retention, _) = settings();
        assert_eq!(decision(&retention, &input(6)), Some((2, PurgeReason::Age)), "04:00: segments 1 and 2");
        let at = |due_time| decision(&retention, &RetentionInput { due_time, ..input(6) });
        assert_eq!(at(4 * HOUR - 1), None, "03:59");
        assert_eq!(at(5 * HOUR), None, "05:00");
        assert_eq!(at(28 * HOUR), Some((6, PurgeReason::Age)), "all have expired by the next day");
        assert_eq!(at(0), None, "due time is not known yet");
        let any = RetentionSection { delete_when: Vec::new(), ..retention.clone() };
        assert_eq!(
            decision(&any, &RetentionInput { due_time: 5 * HOUR, ..input(6) }),
            Some((3, PurgeReason::Age))
        );
        let full = RetentionInput { due_time: 5 * HOUR, used_percent: 75, ..input(6) };
        assert_eq!(decision(&retention, &full), Some((3, PurgeReason::Age)), "75% usage ignores the hour");
        let options = PurgeOptions { any_hour: true, past_members: false };
        let (disk, input) = (DiskSection::default(), RetentionInput { due_time: 5 * HOUR, ..input(6) });
        assert_eq!(decide(&retention, &disk, &input, options, &mut |_| false), Some((3, PurgeReason::Age)));
    }

    #[test]
    fn oversized_log_purges_its_oldest_segments() {
        let retention = RetentionSection { log_bytes_max: 3 * SEGMENT, ..RetentionSection::default() };
        let due_time = 5 * HOUR;
        assert_eq!(decision(&retention, &RetentionInput { due_time, ..input(2) }), None);
        assert_eq!(
            decision(&retention, &RetentionInput { due_time, ..input(3) }),
            Some((1, PurgeReason::Size))
        );
        assert_eq!(
            decision(&retention, &RetentionInput { due_time, ..input(8) }),
            Some((6, PurgeReason::Size))
        );
    }

    #[test]
    fn disk_pressure_purges_only_settled_segments_by_default() {
        let (_, disk) = settings();
        let retention = RetentionSection::default();
        let full = RetentionInput { due_time: 5 * HOUR, used_percent: 85, ..input(12) };
        let below = |settled: u64| {
            let mut is_settled = |offset: LogOffset| offset.0 <= settled * SEGMENT;
            decide(&retention, &disk, &full, PurgeOptions::default(), &mut is_settled)
        };
        assert_eq!([below(0), below(3)], [None, Some((3, PurgeReason::Disk))]);
        assert_eq!(below(12), Some((10, PurgeReason::Disk)), "limited to one batch per pass");
        let delete = RetentionSection { when_full: WhenFull::Delete, ..retention.clone() };
        assert_eq!(decision(&delete, &full), Some((10, PurgeReason::Disk)));
        assert_eq!(
            decision(&delete, &RetentionInput { last_purge_done: false, ..full.clone() }),
            None,
            "the previous purge must finish first"
        );
        assert_eq!(decision(&delete, &RetentionInput { used_percent: 84, ..full }), None);
    }

    #[test]
    fn segments_needed_by_an_active_member_are_kept_unless_forced() {
        let (retention, disk) = settings();
        let behind = RetentionInput { min_matched: LogIndex(19), ..input(6) };
        assert_eq!(decision(&retention, &behind), Some((1, PurgeReason::Age)));
        assert_eq!(decision(&retention, &RetentionInput { min_matched: LogIndex(9), ..input(6) }), None);
        let forced = PurgeOptions { any_hour: true, past_members: true };
        assert_eq!(decide(&retention, &disk, &behind, forced, &mut |_| false), Some((2, PurgeReason::Age)));
    }

    #[test]
    fn purged_space_is_freed_before_the_disk_forces_another_purge() {
        let disk = DiskSection::default();
        assert_eq!([79, 80, 100].map(|used| needs_space(&disk, used)), [false, true, true]);
    }
}
