//! A list of server addresses: configured seeds, plus addresses discovered from responses.

use std::sync::Arc;

use parking_lot::Mutex;

/// Maximum number of discovered addresses.
const LEARNED_MAX: usize = 16;

/// Seed addresses, which are always kept, and the addresses from the latest response.
#[derive(Debug)]
pub struct Addresses {
    seeds: Vec<String>,
    all: Mutex<Arc<Vec<String>>>,
}

impl Addresses {
    /// Creates the list. If `seeds` is empty, the list stays empty.
    #[must_use]
    pub fn new(seeds: Vec<String>) -> Self {
        let all = Mutex::new(Arc::new(seeds.clone()));
        Self { seeds, all }
    }

    /// Returns all addresses, seeds first.
    #[must_use]
    pub fn all(&self) -> Arc<Vec<String>> {
        Arc::clone(&self.all.lock())
    }

    /// Returns whether there are no seeds.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.seeds.is_empty()
    }

    /// Replaces the discovered addresses, unless `advertised` is empty.
    pub fn learn(&self, advertised: &[String]) {
        let new = |address: &&String| !address.is_empty() && !self.seeds.contains(address);
        let learned: Vec<String> = advertised.iter().filter(new).take(LEARNED_MAX).cloned().collect();
        let mut all = self.all.lock();
        if !self.seeds.is_empty()
            && advertised.iter().any(|address| !address.is_empty())
            && all[self.seeds.len()..] != learned
        {
            *all = Arc::new(self.seeds.iter().cloned().chain(learned).collect());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strings(list: &[&str]) -> Vec<String> {
        list.iter().map(|text| (*text).to_owned()).collect()
    }

    #[test]
    fn discovered_addresses_follow_the_seeds() {
        let known = Addresses::new(strings(&["a:1"]));
        known.learn(&strings(&["a:1", "", "b:1"]));
        assert_eq!(*known.all(), ["a:1", "b:1"]);
        known.learn(&strings(&["c:1"]));
        assert_eq!(*known.all(), ["a:1", "c:1"], "b was replaced");
        known.learn(&[]);
        assert_eq!(*known.all(), ["a:1", "c:1"], "an empty list is ignored");
        known.learn(&strings(&["a:1"]));
        assert_eq!(*known.all(), ["a:1"], "c was removed");
        let many: Vec<String> = (0..40).map(|n| format!("h{n}:1")).collect();
        known.learn(&many);
        assert_eq!(known.all().len(), 1 + LEARNED_MAX);
        let none = Addresses::new(Vec::new());
        none.learn(&strings(&["b:1"]));
        assert!(none.is_empty() && none.all().is_empty(), "nothing is discovered without seeds");
    }
}
