//! Limits the topics and consumer groups that have series of their own, by `limits.metric_names_max`.

use parking_lot::Mutex;
use rustc_hash::FxHashSet;

/// The label value under which the others are summed.
pub(super) const OTHER: &str = "%OTHER%";

/// The first names that were used. Each keeps its place until it is deleted, so that counters never move.
#[derive(Debug)]
pub(super) struct OwnNames {
    pub max: usize,
    names: Mutex<FxHashSet<String>>,
}

impl Default for OwnNames {
    fn default() -> Self {
        Self::new(usize::MAX)
    }
}

impl OwnNames {
    pub(super) fn new(max: usize) -> Self {
        Self { max, names: Mutex::default() }
    }

    /// Returns the label value for a name.
    pub(super) fn label(&self, name: String) -> String {
        let mut names = self.names.lock();
        if names.contains(&name) || names.len() < self.max && names.insert(name.clone()) {
            name
        } else {
            OTHER.to_owned()
        }
    }

    pub(super) fn retain(&self, keep: impl Fn(&str) -> bool) {
        self.names.lock().retain(|name| keep(name));
    }
}
