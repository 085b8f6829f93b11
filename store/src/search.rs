//! Searches sorted blocks on disk, where every step can cost a read.

use std::ops::Range;

use crate::error::Result;

/// Evenly spread keys need fewer. Others continue by bisection, so they cost at most this many more reads.
const INTERPOLATIONS_MAX: u32 = 4;

/// Finds the first block that ends with `key` or a higher one.
#[derive(Debug)]
pub(crate) struct BlockSearch {
    key: u64,
    /// The result is one of these, or their end.
    blocks: Range<u64>,
    /// The nearest known keys before and after them.
    below: Option<u64>,
    above: Option<u64>,
}

impl BlockSearch {
    pub(crate) fn new(blocks: u64, key: u64) -> Self {
        Self { key, blocks: 0..blocks, below: None, above: None }
    }

    /// Returns the next block of a bisection, or `None` if the result is known.
    pub(crate) fn middle(&self) -> Option<u64> {
        (!self.blocks.is_empty()).then(|| self.blocks.start.midpoint(self.blocks.end))
    }

    /// Narrows the search by the last key of a block.
    pub(crate) fn narrow(&mut self, block: u64, last: u64) {
        if last < self.key {
            (self.blocks.start, self.below) = (block + 1, Some(last));
        } else {
            (self.blocks.end, self.above) = (block, Some(last));
        }
    }

    /// Returns the block, or the number of blocks if there is none. `read` returns a block's first and last key.
    pub(crate) fn finish(mut self, mut read: impl FnMut(u64) -> Result<(u64, u64)>) -> Result<u64> {
        let mut interpolations = 0..INTERPOLATIONS_MAX;
        while let Some(middle) = self.middle() {
            let block = self.interpolate().filter(|_| interpolations.next().is_some()).unwrap_or(middle);
            let (first, last) = read(block)?;
            if first < self.key && self.key <= last {
                return Ok(block);
            }
            self.narrow(block, last);
        }
        Ok(self.blocks.start)
    }

    fn interpolate(&self) -> Option<u64> {
        let (below, above, Range { start, end }) = (self.below?, self.above?, &self.blocks);
        // The keys after `below`, up to `above`, fill the blocks `start..=end`.
        let skipped =
            u128::from(self.key - below - 1) * u128::from(end - start + 1) / u128::from(above - below);
        Some((start + skipped as u64).min(end - 1))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the result and the number of reads.
    fn search(blocks: u64, key: u64, keys_of: impl Fn(u64) -> (u64, u64)) -> (u64, u32) {
        let mut reads = 0;
        let found = BlockSearch::new(blocks, key).finish(|block| {
            reads += 1;
            Ok(keys_of(block))
        });
        (found.expect("no read fails"), reads)
    }

    #[test]
    fn evenly_spread_keys_take_one_read_once_they_are_enclosed() {
        let keys_of = |block| (block * 100, block * 100 + 99);
        assert_eq!(search(1_000_000, 31_415_926, keys_of), (314_159, 3));
    }

    proptest! {
        #[test]
        fn any_keys_are_found_in_logarithmic_time(
            mut keys in prop::collection::vec((any::<u64>(), 0..64_u32).prop_map(|(key, shift)| key >> shift), 0..300),
            block_len in 1..5_usize,
        ) {
            keys.sort_unstable();
            let blocks: Vec<_> = keys.chunks(block_len).map(|block| (block[0], block[block.len() - 1])).collect();
            for key in keys.iter().flat_map(|key| [*key, key.wrapping_add(1)]).chain([0, u64::MAX]) {
                let (found, reads) = search(blocks.len() as u64, key, |block| blocks[block as usize]);
                prop_assert_eq!(found as usize, blocks.partition_point(|(_, last)| *last < key));
                prop_assert!(reads <= 9 + INTERPOLATIONS_MAX);
            }
        }
    }
}
