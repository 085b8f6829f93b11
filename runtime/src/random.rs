//! Random numbers. Code that needs them takes a [`Random`], so that tests can seed it.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng};

/// A random number generator. Clones share its state.
#[derive(Debug, Clone)]
pub struct Random {
    source: Arc<Mutex<StdRng>>,
}

impl Random {
    /// Creates a generator seeded by the operating system.
    #[must_use]
    pub fn from_os() -> Self {
        Self { source: Arc::new(Mutex::new(StdRng::from_os_rng())) }
    }

    /// Creates a deterministic generator, for tests and simulation.
    #[must_use]
    pub fn seeded(seed: u64) -> Self {
        Self { source: Arc::new(Mutex::new(StdRng::seed_from_u64(seed))) }
    }

    /// Returns a random number.
    #[must_use]
    pub fn u64(&self) -> u64 {
        self.source.lock().next_u64()
    }

    /// Returns a random number in `0..bound`, or 0 if `bound` is 0.
    #[must_use]
    pub fn below(&self, bound: u64) -> u64 {
        // Multiply and shift. The bias is negligible for bounds far below 2^64.
        let scaled = (u128::from(self.u64()) * u128::from(bound)) >> 64;
        u64::try_from(scaled).unwrap_or(0)
    }

    /// Returns a hyphenated version 4 UUID.
    #[must_use]
    pub fn uuid(&self) -> String {
        let mut bytes = [0; 16];
        self.source.lock().fill_bytes(&mut bytes);
        uuid::Builder::from_random_bytes(bytes).into_uuid().to_string()
    }
}

/// Returns the process-wide generator, for values that need not be reproducible.
#[must_use]
pub fn process() -> &'static Random {
    static PROCESS: OnceLock<Random> = OnceLock::new();
    PROCESS.get_or_init(Random::from_os)
}

/// Returns a random number from the process-wide generator.
#[must_use]
pub fn u64() -> u64 {
    process().u64()
}

/// Returns a UUID from the process-wide generator.
#[must_use]
pub fn uuid() -> String {
    process().uuid()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_determined_by_the_seed() {
        let numbers = |seed| {
            let random = Random::seeded(seed);
            [random.u64(), random.u64(), random.clone().u64(), random.below(1_000)]
        };
        assert_eq!(numbers(7), numbers(7));
        assert_ne!(numbers(7), numbers(8));
        assert_ne!(u64(), u64());
    }

    #[test]
    fn uuid_has_version_and_variant() {
        let random = Random::seeded(1);
        for _ in 0..100 {
            let uuid = random.uuid();
            assert_eq!(uuid.len(), 36);
            let dashes: Vec<_> = uuid.match_indices('-').map(|(at, _)| at).collect();
            assert_eq!(dashes, [8, 13, 18, 23]);
            assert_eq!(&uuid[14..15], "4");
            assert!(matches!(&uuid[19..20], "8" | "9" | "a" | "b"), "{uuid}");
        }
        assert_ne!(uuid(), uuid());
    }

    #[test]
    fn uuid_is_the_generator_output_with_version_and_variant_bits() {
        let mut bytes = [0; 16];
        StdRng::seed_from_u64(1).fill_bytes(&mut bytes);
        bytes[6] = bytes[6] & 0x0F | 0x40;
        bytes[8] = bytes[8] & 0x3F | 0x80;
        assert_eq!(Random::seeded(1).uuid().replace('-', ""), format!("{:032x}", u128::from_be_bytes(bytes)));
    }
    #[test]
    fn below_stays_below_and_reaches_both_ends() {
        let random = Random::seeded(3);
        let mut seen = [false; 5];
        for _ in 0..1_000 {
            seen[usize::try_from(random.below(5)).expect("below 5")] = true;
        }
        assert_eq!(seen, [true; 5]);
        assert_eq!(random.below(0), 0);
    }
}
