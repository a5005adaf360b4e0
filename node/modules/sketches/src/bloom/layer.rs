//! One layer of a scalable Bloom filter: a single bit array.

use std::f64::consts::LN_2;

use crate::chunks::Chunks;

/// Fast remainder by a fixed divisor, using a precomputed reciprocal.
#[derive(Clone, Copy, Debug)]
struct Modulus {
    by: u64,
    /// The fixed-point reciprocal. It is rounded down, so a quotient is too small by at most one.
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

/// The two base hashes from which an item's bit positions are derived.
#[derive(Clone, Copy, Debug)]
pub enum Hashes {
    Valkey(u64, u64),
    Redis(u64, u64),
}

/// The largest 64-bit prime. valkey-bloom reduces combined hashes modulo this value.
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
    /// The number of items the layer is sized for.
    pub capacity: u64,
    /// The number of items added.
    pub items: u64,
    /// The false positive rate at full capacity.
    pub error: f64,
    pub hashes: u32,
    /// Used only by RedisBloom filters.
    pub extra: Extra,
    modulus: Modulus,
    pub bytes: Chunks,
}

/// Additional layer parameters that RedisBloom stores.
#[derive(Clone, Copy, Debug, Default)]
pub struct Extra {
    /// Bits per item.
    pub bits_per_item: f64,
    /// The base-2 logarithm of the number of bits in use, or 0 if all bits are used.
    pub used_log2: u8,
}

/// ln(2)², with RedisBloom's precision.
const REDIS_LN_2_SQUARED: f64 = 0.480453013918201;
/// ln(2), with RedisBloom's precision.
#[expect(clippy::approx_constant, reason = "sizes are those of RedisBloom")]
const REDIS_LN_2: f64 = 0.693147180559945;

/// Returns the size in bytes of a valkey-bloom layer's bit array.
pub fn valkey_bytes(capacity: u64, error: f64) -> usize {
    (capacity as f64 * libm::log(error) / (-8.0 * (LN_2 * LN_2))).ceil() as usize
}

/// Returns the bits per item and the size in bytes of a RedisBloom layer.
fn redis_size(capacity: u64, error: f64) -> (f64, usize) {
    let bits_per_item = (libm::log(error) / REDIS_LN_2_SQUARED).abs();
    let bits = (capacity as f64 * bits_per_item) as u64;
    let bytes = bits.max(1).div_ceil(64).saturating_mul(8);
    (bits_per_item, bytes as usize)
}

pub fn redis_hashes(bits_per_item: f64) -> u32 {
    (REDIS_LN_2 * bits_per_item).ceil() as u32
}

impl Layer {
    /// Creates an empty valkey-bloom layer. The caller must have checked its size.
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

    /// Creates an empty RedisBloom layer. Returns `None` if it would exceed `bytes_max` or the
    /// error rate is not positive.
    pub fn redis(capacity: u64, error: f64, bytes_max: usize) -> Option<Layer> {
        if error <= 0.0 {
            return None;
        }
        let (bits_per_item, bytes) = redis_size(capacity, error);
        if bytes > bytes_max {
            return None;
        }
        Some(Layer {
            capacity,
            items: 0,
            error,
            hashes: redis_hashes(bits_per_item),
            extra: Extra {
                bits_per_item,
                used_log2: 0,
            },
            modulus: Modulus::new(bytes as u64 * 8),
            bytes: Chunks::zeros(bytes),
        })
    }

    /// Creates a layer from stored parameters. Returns `None` if `bits` is zero or exceeds the size
    /// of `bytes`.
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

    /// Returns the number of bits in use.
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

    /// Adds an item. Returns `false` if it already appears to be present.
    #[inline]
    pub fn add(&mut self, item: Hashes) -> bool {
        // Avoid branching on individual bits, whose values are unpredictable.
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
                    // Write only unset bits, so that copy-on-write chunks stay shared where
                    // possible.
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

holdfast_heap::relocate!(Layer { bytes });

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

    /// Layer sizes must match those reported by RedisBloom's `BF.DEBUG` and valkey-bloom's
    /// `BF.INFO`.
    #[test]
    fn sizes_match_the_modules() {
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
