//! An ordered set of integer pairs, stored in sorted blocks of up to 4 KiB.
//!
//! A `BTreeSet` would spread the pairs over many small nodes, which cannot be moved. A full-size
//! block need not move, because it fills an OS page. Sparse blocks are merged.

use std::collections::BTreeMap;

type Pair = (u64, u64);

/// Maximum number of pairs per block.
const BLOCK_MAX: usize = 4096 / size_of::<Pair>();
/// Minimum number of pairs per block, unless there is only one block.
const BLOCK_MIN: usize = BLOCK_MAX * 3 / 8;

/// An ordered set of pairs; see the module documentation.
#[derive(Default)]
pub(crate) struct PairSet {
    /// The block of the lowest pairs. It is outside the map, so that a small set is one allocation.
    first: Vec<Pair>,
    /// The other blocks, each under a bound that separates it from the previous block.
    rest: BTreeMap<Pair, Vec<Pair>>,
}

impl PairSet {
    pub fn first(&self) -> Option<Pair> {
        self.first.first().copied()
    }

    /// Returns the number of pairs. Takes time linear in the number of blocks.
    pub fn count(&self) -> usize {
        self.first.len() + self.rest.values().map(Vec::len).sum::<usize>()
    }

    /// Iterates in order over the pairs that are not less than `from`.
    pub fn iter_from(&self, from: Pair) -> impl Iterator<Item = Pair> {
        let found = self.rest.range(..from).next_back();
        let block = found.map_or(&self.first, |(_, block)| block);
        let later = self.rest.range(from..).flat_map(|(_, block)| block);
        let start = block.partition_point(|pair| *pair < from);
        block[start..].iter().chain(later).copied()
    }

    /// Returns the block to which `pair` belongs, and its bound unless it is the first block.
    fn block_of(&mut self, pair: Pair) -> (&mut Vec<Pair>, Option<Pair>) {
        match self.rest.range_mut(..=pair).next_back() {
            Some((bound, block)) => (block, Some(*bound)),
            None => (&mut self.first, None),
        }
    }

    /// Inserts `pair`. Returns `true` if it was not present.
    pub fn insert(&mut self, pair: Pair) -> bool {
        let (block, _) = self.block_of(pair);
        let Err(at) = block.binary_search(&pair) else {
            return false;
        };
        if block.len() < BLOCK_MAX {
            block.insert(at, pair);
            return true;
        }
        let mut upper = Vec::with_capacity(BLOCK_MAX);
        upper.extend(block.drain(BLOCK_MAX / 2..));
        self.rest.insert(upper[0], upper);
        self.insert(pair)
    }

    /// Removes `pair`. Returns `true` if it was present.
    pub fn remove(&mut self, pair: Pair) -> bool {
        let (block, bound) = self.block_of(pair);
        let Ok(at) = block.binary_search(&pair) else {
            return false;
        };
        block.remove(at);
        if block.len() < BLOCK_MIN {
            let capacity = block.capacity();
            match bound.or_else(|| self.rest.keys().next().copied()) {
                Some(bound) => self.rebalance(bound),
                None if self.first.len() < capacity / 3 => self.first.shrink_to(capacity / 2),
                None => {}
            }
        }
        true
    }

    /// Merges the block under `bound` into the previous one, or evens them out if they do not fit.
    fn rebalance(&mut self, bound: Pair) {
        let mut upper = self.rest.remove(&bound).expect("the bound of a block");
        let (lower, _) = self.block_of(bound);
        let total = lower.len() + upper.len();
        if total <= BLOCK_MAX {
            return lower.append(&mut upper);
        }
        if lower.len() > total / 2 {
            upper.splice(..0, lower.drain(total / 2..));
        } else {
            lower.extend(upper.drain(..total / 2 - lower.len()));
        }
        self.rest.insert(upper[0], upper);
    }

    /// Frees the blocks of about `pairs` pairs. Returns `true` if more may remain.
    pub fn discard(&mut self, pairs: usize) -> bool {
        (0..pairs.div_ceil(BLOCK_MIN)).all(|_| self.rest.pop_last().is_some())
    }
}

holdfast_heap::relocate!(PairSet { first });

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;
    use std::collections::BTreeSet;

    #[test]
    fn behaves_as_an_ordered_set_in_dense_blocks() {
        let mut rng = Rng::new(3);
        let (mut set, mut model) = (PairSet::default(), BTreeSet::new());
        for step in 0..60_000 {
            let pair = (rng.below(100), rng.below(100));
            // The set grows and empties three times: from the front, at random and from the back.
            let victim = match step / 10_000 {
                1 => model.first(),
                3 => model.range(pair..).next(),
                5 => model.last(),
                _ => None,
            };
            if step / 10_000 % 2 == 0 && rng.below(4) > 0 {
                assert_eq!(set.insert(pair), model.insert(pair));
            } else {
                let pair = victim.copied().unwrap_or(pair);
                assert_eq!(set.remove(pair), model.remove(&pair));
            }
            assert_eq!(set.first(), model.first().copied());
            assert_eq!(set.count(), model.len());
            if step % 100 == 0 {
                assert!(set.iter_from(pair).eq(model.range(pair..).copied()));
                for block in set.rest.values().chain([&set.first]) {
                    assert!(block.capacity() <= BLOCK_MAX.min(block.len() * 3 + 4));
                }
            }
        }
    }

    #[test]
    fn is_freed_in_steps() {
        let mut set = PairSet::default();
        assert!((0..10_000).all(|n| set.insert((n, n))));
        assert!(set.discard(1_000) && set.count() > 8_000);
        assert!(!set.discard(10_000) && set.count() <= BLOCK_MAX);
    }
}
