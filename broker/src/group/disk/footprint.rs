//! Detects that a member's disk usage may not show its latest deletion yet. The log start rises before the files go, which can take
//! seconds, and the usage is measured later still.

use mq_store::LogOffset;

/// What a member stores of a group, and its free space.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Footprint {
    pub log_start: LogOffset,
    pub kept_bytes: u64,
    free_bytes: Option<u64>,
    /// Set from a deletion until the free space stops growing.
    pub is_shrinking: bool,
}

impl Footprint {
    /// Returns the footprint after a sample that was taken about a second after this one.
    pub(super) fn updated(self, log_start: LogOffset, kept_bytes: u64, free_bytes: Option<u64>) -> Self {
        let has_deleted = log_start > self.log_start || kept_bytes < self.kept_bytes;
        let is_shrinking = has_deleted || self.is_shrinking && free_bytes > self.free_bytes;
        Self { log_start, kept_bytes, free_bytes, is_shrinking }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deletion_lasts_until_the_free_space_stops_growing() {
        let mut footprint = Footprint::default();
        let samples =
            [(0, 5, 10), (0, 5, 20), (9, 5, 20), (9, 5, 30), (9, 5, 40), (9, 5, 39), (9, 2, 39), (9, 2, 39)];
        let shrinking = samples.map(|(start, kept_bytes, free)| {
            footprint = footprint.updated(LogOffset(start), kept_bytes, Some(free));
            footprint.is_shrinking
        });
        assert_eq!(shrinking, [false, false, true, true, true, false, true, false]);
    }
}
