//! Detects that a member's disk usage may not show its latest deletion yet. The log start rises before the files go, which can take
//! seconds, and the usage is measured later still.

use mq_store::LogOffset;

/// What a member has of a group, and its free space.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sample {
    pub log_start: LogOffset,
    pub kept_bytes: u64,
    pub free_bytes: Option<u64>,
}

/// Follows samples that are about a second apart.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Freeing {
    last: Sample,
    /// Set from a deletion until the free space stops growing.
    pub is_active: bool,
}

impl Freeing {
    pub(super) fn after(self, now: Sample) -> Self {
        let has_deleted = now.log_start > self.last.log_start || now.kept_bytes < self.last.kept_bytes;
        Self { last: now, is_active: has_deleted || self.is_active && now.free_bytes > self.last.free_bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deletion_lasts_until_the_free_space_stops_growing() {
        let mut freeing = Freeing::default();
        let samples =
            [(0, 5, 10), (0, 5, 20), (9, 5, 20), (9, 5, 30), (9, 5, 40), (9, 5, 39), (9, 2, 39), (9, 2, 39)];
        let active = samples.map(|(start, kept_bytes, free)| {
            freeing =
                freeing.after(Sample { log_start: LogOffset(start), kept_bytes, free_bytes: Some(free) });
            freeing.is_active
        });
        assert_eq!(active, [false, false, true, true, true, false, true, false]);
    }
}
