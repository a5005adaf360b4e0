//! HyperLogLog for the `HLL` and `HLL_SUM` reducers. Estimates have a standard error of 6.5 %.

use crate::Result;
use crate::value::Value;

const BITS: u32 = 8;
const REGISTERS: usize = 1 << BITS;
/// Serialization header: four flag bytes followed by [`BITS`]. The first flag distinguishes this
/// format from RediSearch's, which uses a different hash function.
const HEADER: [u8; 5] = [1, 0, 0, 0, BITS as u8];

#[derive(Debug)]
pub(crate) struct Sketch([u8; REGISTERS]);

impl Default for Sketch {
    fn default() -> Self {
        Sketch([0; REGISTERS])
    }
}

/// FNV-1a with a final mix. Users store sketches, so it must never change.
fn hash(value: &Value) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    let items = value.first().items().iter();
    let hash = items.fold(0xcbf2_9ce4_8422_2325, |hash, item| {
        item.to_text().iter().chain(&[0]).fold(hash, step)
    });
    let hash = (hash ^ hash >> 33).wrapping_mul(0xff51_afd7_ed55_8ccd);
    let hash = (hash ^ hash >> 33).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    hash ^ hash >> 33
}

impl Sketch {
    pub fn add(&mut self, value: &Value) {
        let hash = hash(value);
        let register = &mut self.0[hash as usize % REGISTERS];
        *register = (hash.leading_zeros() as u8 + 1).max(*register);
    }

    pub fn merge(&mut self, bytes: &[u8]) -> Result<()> {
        let others = bytes
            .strip_prefix(&HEADER)
            .filter(|it| it.len() == REGISTERS);
        let others = others.ok_or("HLL_SUM needs values that the reducer HLL has made")?;
        for (own, other) in self.0.iter_mut().zip(others) {
            *own = (*other).max(*own);
        }
        Ok(())
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        [&HEADER[..], &self.0].concat()
    }

    pub fn estimate(&self) -> f64 {
        let count = REGISTERS as f64;
        let sum: f64 = self.0.iter().map(|it| (-f64::from(*it)).exp2()).sum();
        let raw = 0.7213 / (1.0 + 1.079 / count) * count * count / sum;
        let empty = self.0.iter().filter(|it| **it == 0).count() as f64;
        match raw <= 2.5 * count && empty > 0.0 {
            true => (count * (count / empty).ln()).round(),
            false => raw.round(),
        }
    }
}
