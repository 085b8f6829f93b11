//! Combines the explanations and skip counts of several broker groups.

use std::cmp::Reverse;

use crate::cluster::explanation::State;
use crate::cluster::{Explanation, SkippedMessages};

/// Keeps one verdict for a message of `topic` that has a retry or dead letter in another broker group: a delivery that is
/// still to come, or else the dead letter, or else the newest copy. Each verdict is paired with its broker group.
#[must_use]
pub fn merge(topic: &str, mut verdicts: Vec<(String, Explanation)>) -> Vec<(String, Explanation)> {
    verdicts.sort_by_key(|(_, verdict)| {
        let rank = match verdict.state() {
            State::AcknowledgedOrSkipped | State::BeforeStart | State::FilteredOut | State::NotQueued => 0,
            State::DeadLettered => 1,
            _ => 2,
        };
        Reverse((rank, verdict.topic != topic, verdict.store_time))
    });
    let mut merged: Vec<(String, Explanation)> = Vec::new();
    for (group, verdict) in verdicts {
        let same = merged.iter_mut().find(|(other, kept)| {
            let is_copy = *other != group && (kept.topic != topic || verdict.topic != topic);
            is_copy && !kept.message_id.is_empty() && kept.message_id == verdict.message_id
        });
        let Some((_, kept)) = same else {
            merged.push((group, verdict));
            continue;
        };
        kept.store_time = kept.store_time.min(verdict.store_time);
        if verdict.state() == State::DeadLettered {
            kept.reason = format!("{} It is also a dead letter in {group}.", kept.reason);
        }
    }
    merged.sort_by_key(|(_, verdict)| Reverse(verdict.store_time));
    merged
}

impl SkippedMessages {
    /// Returns each reason's name and count.
    #[must_use]
    pub fn by_reason(&self) -> [(&'static str, u64); 3] {
        [("retention", self.retention), ("reset", self.reset), ("restore", self.restore)]
    }
}

impl std::iter::Sum for SkippedMessages {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |sum, part| Self {
            retention: sum.retention + part.retention,
            reset: sum.reset + part.reset,
            restore: sum.restore + part.restore,
        })
    }
}
