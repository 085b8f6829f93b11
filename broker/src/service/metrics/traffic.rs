//! Recent message rates, for admin tools that ask the broker for rates instead of deriving them from counters.
//!
//! Memory is bounded: one history of at most 50 samples for each metric series, removed with the series.

use std::collections::VecDeque;
use std::ops::{AddAssign, Sub};
use std::time::{Duration, Instant};

use rustc_hash::FxHashMap;

/// The step and the span of each ring of samples, in seconds.
const RINGS: [(u64, u64); 4] = [(10, 60), (60, 600), (600, 3_600), (3_600, 86_400)];

/// A number of messages and their body bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Volume {
    pub messages: u64,
    pub bytes: u64,
}

impl AddAssign for Volume {
    fn add_assign(&mut self, other: Self) {
        self.messages += other.messages;
        self.bytes += other.bytes;
    }
}

impl Sub for Volume {
    type Output = Self;

    fn sub(self, earlier: Self) -> Self {
        Self { messages: self.messages - earlier.messages, bytes: self.bytes - earlier.bytes }
    }
}

/// The volume of a recent period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Window {
    pub volume: Volume,
    /// At least the requested length, and at most one sampling step more.
    pub length: Duration,
}

impl Window {
    /// Converts one of the window's counts to a rate.
    pub(crate) fn per_second(&self, count: u64) -> f64 {
        count as f64 / self.length.as_secs_f64()
    }

    pub(crate) fn messages_per_second(&self) -> f64 {
        self.per_second(self.volume.messages)
    }
}

/// A total since the process started, with samples of its earlier values.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    pub total: Volume,
    rings: [VecDeque<(Instant, Volume)>; RINGS.len()],
}

impl History {
    fn sample(&mut self, now: Instant) {
        for (ring, (step, span)) in self.rings.iter_mut().zip(RINGS) {
            if ring.back().is_none_or(|(at, _)| now.duration_since(*at).as_secs() >= step) {
                if ring.len() as u64 > span / step {
                    ring.pop_front();
                }
                ring.push_back((now, self.total));
            }
        }
    }

    /// Returns the volume of the `length` before `now`, which must be at most one day.
    pub(crate) fn window(&self, length: Duration, now: Instant) -> Window {
        let ring = self.rings.iter().zip(RINGS).find(|(_, (_, span))| length.as_secs() <= *span);
        let mut samples = ring.into_iter().flat_map(|(ring, _)| ring).rev();
        match samples.find(|(at, _)| now.duration_since(*at) >= length) {
            Some((at, before)) => Window { volume: self.total - *before, length: now.duration_since(*at) },
            // The history is shorter than the window.
            None => Window { volume: self.total, length },
        }
    }
}

/// What a history counts.
#[derive(Clone, Debug, Hash, PartialEq, Eq)]
pub(crate) enum Flow {
    Stored,
    Delivered,
    StoredIn { topic: String },
    DeliveredTo { topic: String, consumer_group: String },
}

/// The traffic of one broker group on this node.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    pub flows: FxHashMap<Flow, History>,
    /// The messages stored and delivered up to the last two midnights (UTC), the earlier one first.
    pub midnights: [(u64, u64); 2],
    day: u64,
}

impl Traffic {
    pub(super) fn add(&mut self, flow: Flow, volume: Volume) {
        self.flows.entry(flow).or_default().total += volume;
    }

    pub(super) fn sample(&mut self, now: Instant, wall_ms: u64) {
        self.flows.values_mut().for_each(|history| history.sample(now));
        let day = wall_ms / 86_400_000;
        if self.day != 0 && day > self.day {
            let total = |flow| self.flows.get(&flow).map_or(0, |history| history.total.messages);
            self.midnights = [self.midnights[1], (total(Flow::Stored), total(Flow::Delivered))];
        }
        self.day = self.day.max(day);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_cover_their_own_period_in_bounded_memory() {
        let (start, mut traffic) = (Instant::now(), Traffic::default());
        // Two days at 1 message per second, then 15 minutes at 100.
        let (slow, end) = (2 * 86_400, 2 * 86_400 + 900);
        for second in 0..=end {
            let messages = if second <= slow { 1 } else { 100 };
            traffic.add(Flow::Stored, Volume { messages, bytes: 8 * messages });
            traffic.sample(start + Duration::from_secs(second), (86_400 + second) * 1_000);
        }
        let history = &traffic.flows[&Flow::Stored];
        let window = |seconds| history.window(Duration::from_secs(seconds), start + Duration::from_secs(end));
        assert_eq!([10, 60, 600].map(|seconds| window(seconds).messages_per_second()), [100.0; 3]);
        assert_eq!(window(60).volume, Volume { messages: 6_000, bytes: 48_000 });
        assert_eq!(window(3_600).volume.messages, 90_000 + 3_000);
        assert_eq!(window(86_400).volume.messages, 90_000 + 86_400);
        assert_eq!(history.rings.iter().map(VecDeque::len).sum::<usize>(), 50);
        assert_eq!(traffic.midnights, [(86_401, 0), (172_801, 0)]);
    }

    #[test]
    fn young_history_counts_everything() {
        let (now, mut history) = (Instant::now(), History::default());
        history.total += Volume { messages: 30, bytes: 0 };
        history.sample(now);
        assert_eq!(history.window(Duration::from_secs(60), now).messages_per_second(), 0.5);
    }
}
