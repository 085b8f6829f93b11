//! Random choices that are independent of the servers' own.

use mq_runtime::random::Random;

pub struct Dice(Random);

impl Dice {
    pub fn new(seed: u64) -> Self {
        Self(Random::seeded(seed))
    }

    pub fn below(&self, bound: u64) -> u64 {
        self.0.below(bound)
    }

    pub fn percent(&self, percent: u64) -> bool {
        self.below(100) < percent
    }

    pub fn coin(&self) -> bool {
        self.percent(50)
    }

    pub fn choose<T>(&self, options: impl IntoIterator<Item = T>) -> Option<T> {
        let mut options = Vec::from_iter(options);
        (!options.is_empty()).then(|| options.swap_remove(self.below(options.len() as u64) as usize))
    }

    pub fn pick<T, const N: usize>(&self, options: [T; N]) -> T {
        self.choose(options).expect("at least one option")
    }

    /// Returns a number from `min` to `max` on a logarithmic scale.
    pub fn scale(&self, min: u64, max: u64) -> u64 {
        (min as f64 * (max as f64 / min as f64).powf(self.below(1_001) as f64 / 1_000.0)).round() as u64
    }

    pub fn shuffled<T>(&self, items: impl IntoIterator<Item = T>) -> Vec<T> {
        let mut items = Vec::from_iter(items);
        (1..items.len()).for_each(|at| items.swap(at, self.below(at as u64 + 1) as usize));
        items
    }
}
