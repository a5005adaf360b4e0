//! Scalable Bloom filters: a stack of layers, where a new layer is added when the last one is full.
//!
//! There are two formats, valkey-bloom's and RedisBloom's, which differ in hashing, sizing and
//! serialization. A filter keeps the format in which it was created, so that its original module
//! can load it again. Both formats support the same commands.

mod commands;
mod files;
mod insert;
mod layer;
mod rows;
mod value;

use std::hash::{Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use siphasher::sip::SipHasher13;

use crate::{murmur, power};
use layer::{Hashes, Layer, valkey_bytes};

pub use rows::COMMANDS;
pub use value::{REDIS_TYPE, VALKEY_TYPE};

/// Maximum size of a layer in bytes, so that it can still be loaded from a file.
pub const BYTES_MAX: usize = holdfast_engine::STR_BYTES_MAX;

/// The seed used when random seeds are disabled.
pub const FIXED_SEED: [u8; 32] = [
    89, 15, 245, 34, 234, 120, 17, 218, 167, 20, 216, 9, 59, 62, 123, 217, 29, 137, 138, 115, 62,
    152, 136, 135, 48, 127, 151, 205, 40, 7, 51, 131,
];

#[derive(Clone, Debug)]
pub struct Filter {
    form: Form,
    layers: Vec<Layer>,
    counted: Counted,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Form {
    Valkey(Valkey),
    Redis {
        /// The option flags stored in RDB files. See [`redis_option`].
        options: u32,
        /// The capacity ratio between consecutive layers.
        growth: u32,
    },
}

/// The parameters of a valkey-bloom filter.
#[derive(Clone, Debug, PartialEq)]
pub struct Valkey {
    pub seed: [u8; 32],
    /// The false positive rate of the first layer.
    pub error: f64,
    /// The ratio of each layer's false positive rate to that of the previous layer.
    pub tightening: f64,
    /// The capacity ratio between consecutive layers, or 0 for a non-scaling filter.
    pub expansion: u32,
}

/// The option flags of a RedisBloom filter.
pub mod redis_option {
    /// Use all bits, instead of rounding their number to a power of two.
    pub const NO_ROUND: u32 = 1;
    pub const ENTRIES_ARE_BITS: u32 = 2;
    /// Use 64-bit instead of 32-bit hashes.
    pub const HASH_64: u32 = 4;
    pub const NO_SCALING: u32 = 8;
    pub const ALL: u32 = NO_ROUND | ENTRIES_ARE_BITS | HASH_64 | NO_SCALING;
}

/// The reason why an item cannot be added or a filter cannot be created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The filter is full and non-scaling.
    Full,
    /// The filter would exceed its memory limit.
    TooLarge,
    /// The next layer's false positive rate would underflow to zero.
    NoError,
    /// The next layer's capacity would overflow.
    Capacity,
    /// The layer limit has been reached.
    Layers,
}

/// Layer limit for valkey-bloom filters. Every lookup checks all layers.
const VALKEY_LAYERS_MAX: usize = 1 << 16;
/// Layer limit for RedisBloom filters. RedisBloom refuses to load more.
const REDIS_LAYERS_MAX: usize = 999;
/// Limit on a layer's hash count, sufficient for the smallest representable false positive rate.
const HASHES_MAX: u32 = 1100;

impl Valkey {
    /// Returns the false positive rate of a layer. Fails on underflow, except that the first layer
    /// may have any positive rate.
    fn error_at(&self, layer: usize) -> Result<f64, Refusal> {
        let error = self.error * power(self.tightening, layer as u32);
        (error > f64::MIN_POSITIVE || layer == 0 && error > 0.0)
            .then_some(error)
            .ok_or(Refusal::NoError)
    }

    /// Returns the maximum total capacity that a filter can reach within `bytes_max`, given a first
    /// layer of `capacity`. If `wanted` is set, stops once that capacity is reached, and fails if
    /// it cannot be.
    pub fn capacity_within(
        &self,
        capacity: u64,
        bytes_max: usize,
        wanted: Option<u64>,
    ) -> Result<u64, Refusal> {
        let (mut next, mut total, mut bytes) = (capacity, 0_u64, 0_usize);
        for layer in 0.. {
            if wanted.is_some_and(|wanted| total >= wanted) {
                break;
            }
            let size = self.error_at(layer).and_then(|error| {
                let size = size_in_valkey(valkey_bytes(next, error));
                let all = object_in_valkey(layer + 1).saturating_add(bytes.saturating_add(size));
                (all <= bytes_max).then_some(size).ok_or(Refusal::TooLarge)
            });
            match size {
                Ok(size) => bytes += size,
                Err(_) if wanted.is_none() => break,
                Err(refusal) => return Err(refusal),
            }
            total = total.saturating_add(next);
            let expansion = u64::from(self.expansion);
            next = next
                .checked_mul(expansion)
                .filter(|next| i64::try_from(*next).is_ok())
                .ok_or(Refusal::Capacity)?;
        }
        Ok(total)
    }
}

/// Returns the memory usage that valkey-bloom reports for a layer with a bit array of `bytes`.
fn size_in_valkey(bytes: usize) -> usize {
    bytes.saturating_add(208)
}

/// Returns the overhead that valkey-bloom reports for a filter, excluding its layers.
fn object_in_valkey(layers: usize) -> usize {
    let places = match layers {
        0 | 1 => 1,
        more => more.next_power_of_two().max(4),
    };
    48 + 8 * places
}

impl Filter {
    /// Creates an empty valkey-bloom filter. Fails if its size, as that module computes it, exceeds
    /// `bytes_max`.
    pub fn valkey(with: Valkey, capacity: u64, bytes_max: usize) -> Result<Filter, Refusal> {
        let bytes = valkey_bytes(capacity, with.error);
        let size = object_in_valkey(1).saturating_add(size_in_valkey(bytes));
        if size > bytes_max || bytes >= BYTES_MAX - files::HEADER {
            return Err(Refusal::TooLarge);
        }
        let layers = vec![Layer::valkey(capacity, with.error)];
        Ok(Filter::of(Form::Valkey(with), layers))
    }

    /// Creates an empty RedisBloom filter. It is non-scaling if `growth` is `None`.
    pub fn redis(capacity: u64, error: f64, growth: Option<u32>) -> Result<Filter, Refusal> {
        let (scaling, error) = match growth {
            Some(_) => (0, error * 0.5),
            None => (redis_option::NO_SCALING, error),
        };
        let form = Form::Redis {
            options: redis_option::HASH_64 | redis_option::NO_ROUND | scaling,
            growth: growth.unwrap_or(2),
        };
        let layer = Layer::redis(capacity, error, BYTES_MAX).ok_or(Refusal::TooLarge)?;
        Ok(Filter::of(form, vec![layer]))
    }

    fn of(form: Form, layers: Vec<Layer>) -> Filter {
        let counted = Counted::new(&layers);
        Filter {
            form,
            layers,
            counted,
        }
    }

    #[inline]
    fn hashes(&self, item: &[u8]) -> Hashes {
        match &self.form {
            Form::Valkey(with) => {
                let [a, b] = [&with.seed[..16], &with.seed[16..]].map(|key| {
                    let key = key.first_chunk().copied().unwrap_or_default();
                    let mut hasher = SipHasher13::new_with_key(&key);
                    item.hash(&mut hasher);
                    hasher.finish()
                });
                Hashes::Valkey(a, b)
            }
            Form::Redis { options, .. } if options & redis_option::HASH_64 != 0 => {
                let a = murmur::hash64(item, 0xc6a4_a793_5bd1_e995);
                Hashes::Redis(a, murmur::hash64(item, a))
            }
            Form::Redis { .. } => {
                let a = murmur::hash32(item, 0x9747_b28c);
                Hashes::Redis(a.into(), murmur::hash32(item, a).into())
            }
        }
    }

    /// Returns whether an item may be present. False positives are possible.
    pub fn has(&self, item: &[u8]) -> bool {
        let item = self.hashes(item);
        self.layers.iter().rev().any(|layer| layer.has(item))
    }

    /// Adds an item. Returns `false` if it already appears to be present.
    pub fn add(&mut self, item: &[u8], bytes_max: usize) -> Result<bool, Refusal> {
        let item = self.hashes(item);
        let Some((last, others)) = self.layers.split_last_mut() else {
            return Err(Refusal::Full);
        };
        if others.iter().any(|layer| layer.has(item)) {
            return Ok(false);
        }
        let is_new = if !last.is_full() {
            last.add(item)
        } else if last.has(item) {
            false
        } else {
            let mut next = self.next_layer(bytes_max)?;
            next.add(item);
            self.counted.add_layer(&next);
            self.layers.push(next);
            true
        };
        self.counted.add_items(is_new);
        Ok(is_new)
    }

    /// Creates the layer to append when the last one is full.
    fn next_layer(&self, bytes_max: usize) -> Result<Layer, Refusal> {
        let last = self.layers.last().ok_or(Refusal::Full)?;
        let next = |by: u32| {
            let next = last.capacity.checked_mul(by.into());
            let next = next.filter(|next| i64::try_from(*next).is_ok());
            next.ok_or(Refusal::Capacity)
        };
        match &self.form {
            Form::Valkey(with) => {
                if with.expansion == 0 {
                    return Err(Refusal::Full);
                }
                if self.layers.len() >= VALKEY_LAYERS_MAX {
                    return Err(Refusal::Layers);
                }
                let error = with.error_at(self.layers.len())?;
                let capacity = next(with.expansion)?;
                let bytes = valkey_bytes(capacity, error);
                let size = self.size().saturating_add(size_in_valkey(bytes));
                if size > bytes_max || bytes >= BYTES_MAX - files::HEADER {
                    return Err(Refusal::TooLarge);
                }
                Ok(Layer::valkey(capacity, error))
            }
            Form::Redis { options, .. } if options & redis_option::NO_SCALING != 0 => {
                Err(Refusal::Full)
            }
            Form::Redis { .. } if self.layers.len() >= REDIS_LAYERS_MAX => Err(Refusal::Layers),
            Form::Redis { growth, .. } => {
                // Layers created here always use all of their bits.
                let layer = Layer::redis(next(*growth)?, last.error * 0.5, BYTES_MAX);
                layer.ok_or(Refusal::TooLarge)
            }
        }
    }

    /// Returns the number of items added.
    pub fn items(&self) -> u64 {
        let items = self.layers.iter().map(|layer| layer.items);
        items.fold(0, u64::saturating_add)
    }

    /// Returns the number of items the filter can hold before it must grow.
    pub fn capacity(&self) -> u64 {
        let capacities = self.layers.iter().map(|layer| layer.capacity);
        capacities.fold(0, u64::saturating_add)
    }

    /// Returns the memory usage as the filter's original module reports it.
    pub fn size(&self) -> usize {
        let bytes = self.layers.iter().map(|layer| layer.bytes.len());
        match self.form {
            Form::Valkey(_) => {
                object_in_valkey(self.layers.len()) + bytes.map(size_in_valkey).sum::<usize>()
            }
            Form::Redis { .. } => 32 + bytes.map(|bytes| 64 + bytes).sum::<usize>(),
        }
    }

    /// Returns the capacity ratio between consecutive layers, or `None` for a non-scaling filter.
    pub fn growth(&self) -> Option<u32> {
        match &self.form {
            Form::Valkey(with) => Some(with.expansion).filter(|by| *by > 0),
            Form::Redis { options, growth } => {
                (options & redis_option::NO_SCALING == 0).then_some(*growth)
            }
        }
    }

    /// Returns the equivalent valkey-bloom parameters for this filter.
    pub fn as_valkey(&self) -> Valkey {
        match &self.form {
            Form::Valkey(with) => with.clone(),
            Form::Redis { .. } => {
                let first = self.layers.first().map_or(0.5, |layer| layer.error);
                let growth = self.growth();
                Valkey {
                    seed: FIXED_SEED,
                    error: if growth.is_some() { first * 2.0 } else { first },
                    tightening: 0.5,
                    expansion: growth.unwrap_or(0),
                }
            }
        }
    }
}

static FILTERS: AtomicU64 = AtomicU64::new(0);
static LAYERS: AtomicU64 = AtomicU64::new(0);
static BYTES: AtomicU64 = AtomicU64::new(0);
static ITEMS: AtomicU64 = AtomicU64::new(0);
static CAPACITY: AtomicU64 = AtomicU64::new(0);

/// A guard that counts a filter in the `INFO` metrics until it is dropped.
#[derive(Debug, Default)]
struct Counted {
    filters: u64,
    layers: u64,
    bytes: u64,
    items: u64,
    capacity: u64,
}

impl Counted {
    fn new(layers: &[Layer]) -> Counted {
        FILTERS.fetch_add(1, Relaxed);
        let mut counted = Counted {
            filters: 1,
            ..Counted::default()
        };
        for layer in layers {
            counted.add_layer(layer);
            counted.items = counted.items.wrapping_add(layer.items);
        }
        ITEMS.fetch_add(counted.items, Relaxed);
        counted
    }

    fn add_layer(&mut self, layer: &Layer) {
        let bytes = layer.bytes.len() as u64;
        self.layers += 1;
        self.bytes += bytes;
        self.capacity = self.capacity.wrapping_add(layer.capacity);
        LAYERS.fetch_add(1, Relaxed);
        BYTES.fetch_add(bytes, Relaxed);
        CAPACITY.fetch_add(layer.capacity, Relaxed);
    }

    fn add_items(&mut self, added: bool) {
        if added {
            self.items = self.items.wrapping_add(1);
            ITEMS.fetch_add(1, Relaxed);
        }
    }
}

impl Clone for Counted {
    fn clone(&self) -> Counted {
        FILTERS.fetch_add(self.filters, Relaxed);
        LAYERS.fetch_add(self.layers, Relaxed);
        BYTES.fetch_add(self.bytes, Relaxed);
        ITEMS.fetch_add(self.items, Relaxed);
        CAPACITY.fetch_add(self.capacity, Relaxed);
        Counted { ..*self }
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        FILTERS.fetch_sub(self.filters, Relaxed);
        LAYERS.fetch_sub(self.layers, Relaxed);
        BYTES.fetch_sub(self.bytes, Relaxed);
        ITEMS.fetch_sub(self.items, Relaxed);
        CAPACITY.fetch_sub(self.capacity, Relaxed);
    }
}

/// The title of the `INFO` section.
pub const FIGURES: &str = "bloom_core_metrics";

/// Returns the body of the `INFO` section, using valkey-bloom's field names.
pub fn figures() -> String {
    [
        ("bloom_total_memory_bytes", &BYTES),
        ("bloom_num_objects", &FILTERS),
        ("bloom_num_filters_across_objects", &LAYERS),
        ("bloom_num_items_across_objects", &ITEMS),
        ("bloom_capacity_across_objects", &CAPACITY),
    ]
    .map(|(name, figure)| format!("{name}:{}\r\n", figure.load(Relaxed)))
    .concat()
}

holdfast_heap::relocate!(Filter { layers });

#[cfg(test)]
mod tests {
    use super::*;

    fn valkey(error: f64, tightening: f64, expansion: u32) -> Valkey {
        Valkey {
            seed: FIXED_SEED,
            error,
            tightening,
            expansion,
        }
    }

    /// The capacity that a filter can grow to must match the values in valkey-bloom's own tests.
    #[test]
    fn how_far_a_filter_can_grow() {
        let within =
            |with: Valkey, capacity, wanted| with.capacity_within(capacity, 128 << 20, wanted);
        assert_eq!(within(valkey(0.01, 0.5, 2), 100, None), Ok(26_214_300));
        assert_eq!(within(valkey(0.5, 0.5, 2), 2000, None), Ok(32_766_000));
        assert_eq!(within(valkey(0.001, 0.5, 2), 10_000, None), Ok(20_470_000));
        let steep = || valkey(1e-17, 0.5, 25);
        assert!(within(steep(), 100, Some(1_627_600)).is_ok());
        assert_eq!(
            within(steep(), 100, Some(1_627_601)),
            Err(Refusal::TooLarge)
        );
        let flat = || valkey(0.01, 0.5, 1);
        assert!(within(flat(), 100, Some(101_600)).is_ok());
        assert_eq!(within(flat(), 100, Some(101_601)), Err(Refusal::NoError));
    }

    #[test]
    fn no_false_negatives_and_few_false_positives() {
        let of_valkey = Filter::valkey(valkey(0.01, 0.5, 2), 100, 128 << 20);
        let of_redis = Filter::redis(100, 0.01, Some(2));
        for filter in [of_valkey, of_redis] {
            let mut filter = filter.expect("a small filter");
            let mut added = 0;
            for n in 0..10_000 {
                let item = format!("item {n}");
                added += u64::from(filter.add(item.as_bytes(), 128 << 20).expect("room"));
                assert!(filter.has(item.as_bytes()));
            }
            assert_eq!((filter.items(), filter.layers.len()), (added, 7));
            assert!(added > 9700, "{added}");
            let wrong = (0..10_000).filter(|n| filter.has(format!("none {n}").as_bytes()));
            let wrong = wrong.count();
            assert!(wrong < 300, "{wrong}");
        }
    }

    #[test]
    fn non_scaling_filter_fills_up() {
        let of_valkey = Filter::valkey(valkey(0.01, 0.5, 0), 3, 1 << 20);
        for filter in [of_valkey, Filter::redis(3, 0.01, None)] {
            let mut filter = filter.expect("a small filter");
            let answers =
                ["a", "b", "b", "c", "d", "a"].map(|item| filter.add(item.as_bytes(), 1 << 20));
            let full = Err(Refusal::Full);
            assert_eq!(
                answers,
                [Ok(true), Ok(true), Ok(false), Ok(true), full, Ok(false)]
            );
            assert_eq!(filter.growth(), None);
        }
        let too_large = Filter::valkey(valkey(0.01, 0.5, 0), 1 << 30, 1 << 20).map(drop);
        assert_eq!(too_large, Err(Refusal::TooLarge));
        assert!(Filter::redis(u64::MAX, 0.01, None).is_err());
    }
}
