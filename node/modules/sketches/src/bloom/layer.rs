//! One bit array of a Bloom filter.

use std::f64::consts::LN_2;

use crate::chunks::Chunks;

/// Divides by the same number again and again.
#[derive(Clone, Copy, Debug)]
struct Modulus {
    by: u64,
    /// Rounded down, so that a quotient is too small by at most one.
    inverse: u64,
}

impl Modulus {
    fn new(by: u64) -> Modulus {
        let by = by.max(1);
        Modulus {
            by,
            inverse: u64::MAX / by,
        }
    }

    #[inline]
    fn of(self, value: u64) -> u64 {
        let quotient = (u128::from(value) * u128::from(self.inverse)) >> 64;
        let rest = value - quotient as u64 * self.by;
        if rest >= self.by {
            rest - self.by
        } else {
            rest
        }
    }
}

/// What places of bits are computed from.
#[derive(Clone, Copy, Debug)]
pub enum Hashes {
    Valkey(u64, u64),
    Redis(u64, u64),
}

/// valkey-bloom divides sums by it, the largest prime of 64 bits.
const PRIME: u64 = 0xffff_ffff_ffff_ffc5;

impl Hashes {
    #[inline]
    fn number(self, n: u64) -> u64 {
        match self {
            Hashes::Redis(a, b) => a.wrapping_add(n.wrapping_mul(b)),
            Hashes::Valkey(a, _) if n == 0 => a,
            Hashes::Valkey(_, b) if n == 1 => b,
            Hashes::Valkey(a, b) => a.wrapping_add(n.wrapping_mul(b)) % PRIME,
        }
    }
}

#[derive(Clone, Debug)]
pub struct Layer {
    /// Items that it takes.
    pub capacity: u64,
    /// Items that it has.
    pub items: u64,
    /// Of its items.
    pub error: f64,
    pub hashes: u32,
    /// Only in RedisBloom's form.
    pub extra: Extra,
    modulus: Modulus,
    pub bytes: Chunks,
}

/// Numbers that RedisBloom keeps with a layer.
#[derive(Clone, Copy, Debug, Default)]
pub struct Extra {
    /// Bits an item.
    pub bits_an_item: f64,
    /// So many bits are used, as a power of two; 0 if all are.
    pub used_log2: u8,
}

/// ln(2)², as RedisBloom has it.
const REDIS_LN_2_SQUARED: f64 = 0.480453013918201;
/// ln(2), as RedisBloom has it.
#[expect(clippy::approx_constant, reason = "sizes are those of RedisBloom")]
const REDIS_LN_2: f64 = 0.693147180559945;

/// Bytes of a layer of valkey-bloom.
pub fn valkey_bytes(capacity: u64, error: f64) -> usize {
    (capacity as f64 * libm::log(error) / (-8.0 * (LN_2 * LN_2))).ceil() as usize
}

/// Bits an item and bytes of a layer of RedisBloom.
fn redis_size(capacity: u64, error: f64) -> (f64, usize) {
    let bits_an_item = (libm::log(error) / REDIS_LN_2_SQUARED).abs();
    let bits = (capacity as f64 * bits_an_item) as u64;
    let bytes = bits.max(1).div_ceil(64).saturating_mul(8);
    (bits_an_item, bytes as usize)
}

pub fn redis_hashes(bits_an_item: f64) -> u32 {
    (REDIS_LN_2 * bits_an_item).ceil() as u32
}

impl Layer {
    /// An empty layer of valkey-bloom. The size has been checked.
    pub fn valkey(capacity: u64, error: f64) -> Layer {
        let bytes = valkey_bytes(capacity, error);
        let bits = bytes as u64 * 8;
        let hashes = (bits as f64 / capacity as f64 * LN_2).round() as u32;
        Layer {
            capacity,
            items: 0,
            error,
            hashes: hashes.max(1),
            extra: Extra::default(),
            modulus: Modulus::new(bits),
            bytes: Chunks::zeros(bytes),
        }
    }

    /// An empty layer of RedisBloom, unless it takes more than so many bytes.
    pub fn redis(capacity: u64, error: f64, bytes_max: usize) -> Option<Layer> {
        if error <= 0.0 {
            return None;
        }
        let (bits_an_item, bytes) = redis_size(capacity, error);
        if bytes > bytes_max {
            return None;
        }
        Some(Layer {
            capacity,
            items: 0,
            error,
            hashes: redis_hashes(bits_an_item),
            extra: Extra {
                bits_an_item,
                used_log2: 0,
            },
            modulus: Modulus::new(bytes as u64 * 8),
            bytes: Chunks::zeros(bytes),
        })
    }

    /// A layer whose numbers are known. `None` if there are fewer bits than are to be used, or none.
    pub fn of(
        (capacity, items): (u64, u64),
        (error, hashes, extra): (f64, u32, Extra),
        bits: u64,
        bytes: Chunks,
    ) -> Option<Layer> {
        let is_there = (1..=bytes.len() as u64 * 8).contains(&bits);
        is_there.then(|| Layer {
            capacity,
            items,
            error,
            hashes,
            extra,
            modulus: Modulus::new(bits),
            bytes,
        })
    }

    /// Number of bits that are used.
    pub fn bits(&self) -> u64 {
        self.modulus.by
    }

    pub fn is_full(&self) -> bool {
        self.items >= self.capacity
    }

    #[inline]
    fn places(&self, of: Hashes) -> impl Iterator<Item = (usize, u8)> + use<> {
        let modulus = self.modulus;
        (0..u64::from(self.hashes)).map(move |n| {
            let bit = modulus.of(of.number(n));
            ((bit / 8) as usize, 1 << (bit % 8))
        })
    }

    #[inline]
    pub fn has(&self, item: Hashes) -> bool {
        self.places(item)
            .all(|(at, bit)| self.bytes.get(at) & bit != 0)
    }

    /// Adds an item, unless it seems to be there. Whether it was added.
    #[inline]
    pub fn add(&mut self, item: Hashes) -> bool {
        // No branches where bits may be set or not: nobody can foretell it.
        let is_new = if self.bytes.count() == 1 {
            let (mut missing, places) = (0, self.places(item));
            let bytes = self.bytes.chunk_mut(0);
            for (at, bit) in places {
                missing |= bit & !bytes[at];
                bytes[at] |= bit;
            }
            missing != 0
        } else {
            let places = self.places(item);
            let missing = places.fold(0, |sum, (at, bit)| sum | (bit & !self.bytes.get(at)));
            if missing != 0 {
                for (at, bit) in self.places(item) {
                    // What a copy shares stays shared if it can.
                    if self.bytes.get(at) & bit == 0 {
                        *self.bytes.byte_mut(at) |= bit;
                    }
                }
            }
            missing != 0
        };
        self.items += u64::from(is_new);
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_engine::Rng;

    #[test]
    fn remainders_are_exact() {
        let mut rng = Rng::new(1);
        for round in 0..200_000 {
            let by = (rng.next_u64() >> (round % 64)).max(1);
            let value = match round % 3 {
                0 => rng.next_u64(),
                1 => by.wrapping_mul(rng.next_u64() >> 32).wrapping_sub(1),
                _ => u64::MAX - rng.below(3),
            };
            assert_eq!(Modulus::new(by).of(value), value % by, "{value} % {by}");
        }
    }

    /// As `BF.DEBUG` of RedisBloom, and valkey-bloom's `BF.INFO`, say.
    #[test]
    fn sizes_are_those_of_the_modules() {
        for (capacity, error, bytes, hashes) in [
            (100, 0.0005, 200, 11),
            (3200, 1.5625e-05, 9216, 16),
            (50_000, 0.0005, 98_880, 11),
            (3, 0.01, 8, 7),
        ] {
            let layer = Layer::redis(capacity, error, 1 << 20).expect("a small layer");
            assert_eq!((layer.bytes.len(), layer.hashes), (bytes, hashes));
        }
        for (capacity, error, bytes, hashes) in [
            (100, 0.01, 120, 7),
            (1000, 0.001, 1798, 10),
            (2000, 0.5, 361, 1),
            (1, 0.5, 1, 6),
        ] {
            let layer = Layer::valkey(capacity, error);
            assert_eq!((layer.bytes.len(), layer.hashes), (bytes, hashes));
        }
        assert!(Layer::redis(100, 0.01, 100).is_none());
    }
}
