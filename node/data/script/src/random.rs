//! The generator for `math.random`. It implements `lrand48`, so that a seed gives the same sequence
//! as on other servers.

/// The 48-bit generator state.
#[derive(Clone, Debug)]
pub(crate) struct Random(u64);

const MASK: u64 = (1 << 48) - 1;
const FACTOR: u64 = 0x5_DEEC_E66D;
const ADDEND: u64 = 0xB;
const TAIL: u64 = 0x330E;

impl Random {
    pub fn new(seed: u64) -> Random {
        Random(seed & MASK)
    }

    /// Implements `math.randomseed`.
    pub fn seed(&mut self, seed: i32) {
        self.0 = u64::from(seed as u32) << 16 | TAIL;
    }

    /// Returns a number in `[0, 1)`.
    pub fn next(&mut self) -> f64 {
        const MAX: u64 = i32::MAX as u64;
        self.0 = self.0.wrapping_mul(FACTOR).wrapping_add(ADDEND) & MASK;
        ((self.0 >> 17) % MAX) as f64 / MAX as f64
    }
}
