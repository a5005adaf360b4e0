//! Which places a search has seen.

#[derive(Default)]
pub(crate) struct Visited {
    bits: Vec<u64>,
    /// What has to be cleared: searches see few places.
    seen: Vec<u32>,
}

impl Visited {
    /// Forgets all places, and makes room for so many.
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

    /// Adds a place. `false` if it was there.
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
