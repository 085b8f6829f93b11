//! Limits the rate of warnings that a peer can cause.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const INTERVAL: Duration = Duration::from_secs(30);
const SUBJECTS_MAX: usize = 32;

/// Admits one event per subject and interval, for a limited number of subjects.
#[derive(Debug, Default)]
pub struct Throttle(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    admitted: HashMap<String, Instant>,
    suppressed: u64,
}

impl Throttle {
    pub(crate) fn admit(&self, subject: &str) -> bool {
        self.admit_counting(subject).is_some()
    }

    /// Returns the number of events of any subject suppressed since the last admitted one, or `None` to suppress this one.
    pub fn admit_counting(&self, subject: &str) -> Option<u64> {
        let State { admitted, suppressed } = &mut *self.0.lock();
        admitted.retain(|_, at| at.elapsed() < INTERVAL);
        if admitted.len() >= SUBJECTS_MAX || admitted.contains_key(subject) {
            *suppressed += 1;
            return None;
        }
        admitted.insert(subject.to_owned(), Instant::now());
        Some(std::mem::take(suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_are_counted_in_the_next_admitted_event() {
        let throttle = Throttle::default();
        let admitted = ["a", "a", "a", "b", "c"].map(|subject| throttle.admit_counting(subject));
        assert_eq!(admitted, [Some(0), None, None, Some(2), Some(0)]);
    }
}
