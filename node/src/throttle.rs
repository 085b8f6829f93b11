//! Limits the rate of warnings that a peer can cause.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const INTERVAL: Duration = Duration::from_secs(30);
const SUBJECTS_MAX: usize = 32;

/// Admits one event per subject and interval, for a limited number of subjects.
#[derive(Debug, Default)]
pub(crate) struct Throttle(Mutex<HashMap<String, Instant>>);

impl Throttle {
    pub(crate) fn admit(&self, subject: &str) -> bool {
        let mut admitted = self.0.lock();
        admitted.retain(|_, at| at.elapsed() < INTERVAL);
        let admit = admitted.len() < SUBJECTS_MAX && !admitted.contains_key(subject);
        if admit {
            admitted.insert(subject.to_owned(), Instant::now());
        }
        admit
    }
}
