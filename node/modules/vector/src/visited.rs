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
        for place in self.seen.drain(..) {
            self.bits[place as usize / 64] = 0;
        }
        let words = places.div_ceil(64);
        if self.bits.len() < words {
            self.bits.resize(words, 0);
        }
    }

    pub(crate) fn seen(&self) -> &[u32] {
        &self.seen
    }

    /// Marks a node as visited. Returns `false` if it already was.
    #[inline]
    pub(crate) fn add(&mut self, place: u32) -> bool {
        let (word, bit) = (&mut self.bits[place as usize / 64], 1 << (place % 64));
        if *word & bit != 0 {
            return false;
        }
        *word |= bit;
        self.seen.push(place);
        true
    }
}
