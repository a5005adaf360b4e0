//! The set of nodes that a search has visited.

#[derive(Default)]
pub(crate) struct Visited {
    bits: Vec<u64>,
    /// The visited ids. A search visits few nodes, so only their bits need to be cleared.
    seen: Vec<u32>,
}

impl Visited {
    /// Empties the set and ensures capacity for `places` nodes.
    pub(crate) fn clear(&mut self, places: usize) {
        // Filling is several times faster per word than clearing scattered words.
        if self.bits.len() < 4 * self.seen.len() {
            self.bits.fill(0);
            self.seen.clear();
        }
        for place in self.seen.drain(..) {
            self.bits[place as usize / 64] = 0;
        }
        self.grow(places);
    }

    /// Ensures capacity for `places` nodes.
    pub(crate) fn grow(&mut self, places: usize) {
        let words = places.div_ceil(64);
        if self.bits.len() < words {
            self.bits.resize(words, 0);
        }
    }

    pub(crate) fn capacity(&self) -> usize {
        self.seen.capacity()
    }

    pub(crate) fn seen(&self) -> &[u32] {
        &self.seen
    }

    /// Marks nodes as visited, and returns those that were not visited before.
    #[inline]
    pub(crate) fn add(&mut self, places: &[u32]) -> &[u32] {
        let start = self.seen.len();
        self.seen.extend_from_slice(places);
        let (bits, new) = (&mut self.bits[..], &mut self.seen[start..]);
        let mut count = 0;
        // The CPU cannot predict which nodes are new, so the loop does not branch on that.
        for &place in places {
            let (word, bit) = (&mut bits[place as usize / 64], 1 << (place % 64));
            new[count] = place;
            count += usize::from(*word & bit == 0);
            *word |= bit;
        }
        self.seen.truncate(start + count);
        &self.seen[start..]
    }
}
