//! Cuckoo filters, compatible with RedisBloom. Each item is stored as a one-byte fingerprint in one
//! of two buckets.
//!
//! If both buckets are full, existing fingerprints are relocated to their alternate buckets. If
//! that fails too, a new layer is added.

mod commands;
mod value;

use crate::chunks::Chunks;
use crate::murmur;

pub use commands::COMMANDS;

/// Maximum size of a layer in bytes, so that it can still be loaded from a file.
const BYTES_MAX: u64 = holdfast_engine::STR_BYTES_MAX as u64;
/// Maximum number of layers that clients can configure or load. Every lookup checks all layers.
const CLIENT_LAYERS_MAX: usize = 512;
/// Maximum `MAXITERATIONS` that clients can request. An insertion into a full filter uses all
/// iterations.
const ITERATIONS_MAX: u16 = 5000;

#[derive(Clone, Debug)]
pub struct Cuckoo {
    layers: Vec<Layer>,
    /// The number of buckets in the first layer; a power of two.
    buckets: u64,
    bucket_size: u16,
    /// The maximum number of relocations per insertion.
    iterations: u16,
    /// The size ratio between consecutive layers: a power of two, or 0 for a non-scaling filter.
    growth: u16,
    items: u64,
    /// The number of deletions since the last compaction.
    deleted: u64,
}

#[derive(Clone, Debug)]
struct Layer {
    buckets: u64,
    bytes: Chunks,
}

/// An item's fingerprint and candidate buckets.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    fingerprint: u8,
    /// The hashes that select the two buckets.
    hashes: [u64; 2],
}

/// Returns the hash of a fingerprint's alternate bucket, valid for layers of any size.
fn other(fingerprint: u8, hash: u64) -> u64 {
    hash ^ u64::from(fingerprint).wrapping_mul(0x5bd1_e995)
}

impl Place {
    pub fn of(item: &[u8]) -> Place {
        let hash = murmur::hash64(item, 0);
        Place::new((hash % 255) as u8 + 1, hash)
    }

    fn new(fingerprint: u8, hash: u64) -> Place {
        Place {
            fingerprint,
            hashes: [hash, other(fingerprint, hash)],
        }
    }
}

impl Layer {
    fn bucket(&self, hash: u64, size: u16) -> std::ops::Range<usize> {
        let at = (hash % self.buckets) as usize * usize::from(size);
        at..at + usize::from(size)
    }

    /// Returns the index of the first `wanted` byte in the two buckets of `place`.
    fn find(&self, place: Place, size: u16, wanted: u8) -> Option<usize> {
        let mut buckets = place.hashes.into_iter();
        buckets.find_map(|hash| self.bytes.find(self.bucket(hash, size), wanted))
    }

    fn put(&mut self, place: Place, size: u16) -> bool {
        let free = self.find(place, size, 0);
        if let Some(at) = free {
            *self.bytes.byte_mut(at) = place.fingerprint;
        }
        free.is_some()
    }

    /// Inserts by relocating other fingerprints. If `iterations` relocations are not enough, undoes
    /// them and returns `false`.
    fn put_with_relocation(&mut self, place: Place, size: u16, iterations: u16) -> bool {
        let (mut fingerprint, mut hash) = (place.fingerprint, place.hashes[0] % self.buckets);
        let mut moved = Vec::new();
        for step in 0..usize::from(iterations) {
            let victim = self.bucket(hash, size).start + step % usize::from(size);
            fingerprint = std::mem::replace(self.bytes.byte_mut(victim), fingerprint);
            moved.push(victim);
            hash = other(fingerprint, hash) % self.buckets;
            if let Some(at) = self.bytes.find(self.bucket(hash, size), 0) {
                *self.bytes.byte_mut(at) = fingerprint;
                return true;
            }
        }
        for victim in moved.into_iter().rev() {
            fingerprint = std::mem::replace(self.bytes.byte_mut(victim), fingerprint);
        }
        false
    }
}

impl Cuckoo {
    /// Creates an empty filter. Returns `None` if it would be too large.
    fn new(capacity: u64, bucket_size: u16, iterations: u16, growth: u16) -> Option<Cuckoo> {
        let buckets = (capacity / u64::from(bucket_size)).checked_next_power_of_two()?;
        let mut filter = Cuckoo {
            layers: Vec::new(),
            buckets,
            bucket_size,
            iterations,
            growth: match growth {
                0 => 0,
                growth => growth.next_power_of_two(),
            },
            items: 0,
            deleted: 0,
        };
        filter.grow().then_some(filter)
    }

    /// Returns the bucket count of the given layer, or `None` if the layer would be too large.
    fn buckets_of(&self, layer: usize) -> Option<u64> {
        let growth = u64::from(self.growth).checked_pow(layer as u32)?;
        let buckets = self.buckets.checked_mul(growth)?;
        let bytes = buckets.checked_mul(self.bucket_size.into())?;
        (1..=BYTES_MAX).contains(&bytes).then_some(buckets)
    }

    fn grow(&mut self) -> bool {
        let buckets = self.buckets_of(self.layers.len());
        if let Some(buckets) = buckets {
            let bytes = Chunks::zeros(buckets as usize * usize::from(self.bucket_size));
            self.layers.push(Layer { buckets, bytes });
        }
        buckets.is_some()
    }

    pub fn has(&self, place: Place) -> bool {
        let has = |layer: &Layer| layer.find(place, self.bucket_size, place.fingerprint);
        self.layers.iter().any(|layer| has(layer).is_some())
    }

    /// Returns an estimate of how many times an item has been added.
    pub fn count(&self, place: Place) -> u64 {
        let buckets = |layer: &Layer| {
            let buckets = place.hashes.into_iter();
            let pieces = buckets.flat_map(|hash| {
                let bucket = layer.bucket(hash, self.bucket_size);
                layer.bytes.pieces(bucket)
            });
            let counts = pieces.map(|it| memchr::memchr_iter(place.fingerprint, it).count() as u64);
            counts.sum::<u64>()
        };
        self.layers.iter().map(buckets).sum()
    }

    /// Adds an item, creating a new layer if needed, up to `layers_max`. Returns `false` if the
    /// filter is full.
    pub fn add(&mut self, place: Place, layers_max: usize) -> bool {
        let size = self.bucket_size;
        let mut there = self
            .layers
            .iter_mut()
            .rev()
            .any(|layer| layer.put(place, size));
        if !there && let Some(last) = self.layers.last_mut() {
            there = last.put_with_relocation(place, size, self.iterations);
        }
        if !there && self.growth > 0 && self.layers.len() < layers_max && self.grow() {
            there = self
                .layers
                .last_mut()
                .is_some_and(|last| last.put(place, size));
        }
        // A loaded filter can have any counts.
        self.items = self.items.wrapping_add(there.into());
        there
    }

    /// Removes one occurrence of an item. Returns whether it was found.
    pub fn remove(&mut self, place: Place) -> bool {
        let size = self.bucket_size;
        let mut layers = self.layers.iter_mut().rev();
        let found = layers.any(|layer| {
            let found = layer.find(place, size, place.fingerprint);
            if let Some(at) = found {
                *layer.bytes.byte_mut(at) = 0;
            }
            found.is_some()
        });
        if found {
            let compacts = self.removal_compacts();
            self.items = self.items.saturating_sub(1);
            self.deleted = self.deleted.wrapping_add(1);
            if compacts {
                self.compact(false);
            }
        }
        found
    }

    /// Returns whether the next removal compacts the filter.
    fn removal_compacts(&self) -> bool {
        let (deleted, items) = (self.deleted.wrapping_add(1), self.items.saturating_sub(1));
        self.layers.len() > 1 && deleted as f64 > items as f64 * 0.1
    }

    /// Returns the size of the unallocated chunks into which a compaction can move items.
    fn compaction_bytes(&self) -> usize {
        let earlier = self.layers.iter().rev().skip(1);
        earlier
            .map(|it| it.bytes.len().saturating_sub(it.bytes.memory()))
            .sum()
    }

    /// Moves items into earlier layers, and drops the last layer if it becomes empty. Stops at the
    /// first layer that cannot be emptied, unless `all` is set.
    pub fn compact(&mut self, all: bool) {
        // Count free slots up front, so that full layers, the common case, are not searched for
        // each item.
        let layers = self.layers.iter();
        let mut free: Vec<usize> = layers.map(|layer| layer.bytes.zeros_len()).collect();
        for number in (1..self.layers.len()).rev() {
            let is_empty = self.empty_layer(number, &mut free);
            if is_empty && number + 1 == self.layers.len() {
                self.layers.pop();
            }
            if !is_empty && !all {
                break;
            }
        }
        self.deleted = 0;
    }

    /// Moves a layer's items into earlier layers, whose free slot counts are in `free`. Returns
    /// whether the layer is now empty.
    fn empty_layer(&mut self, number: usize, free: &mut [usize]) -> bool {
        let size = self.bucket_size;
        let (earlier, layer) = self.layers.split_at_mut(number);
        let Some(layer) = layer.first_mut() else {
            return true;
        };
        let mut is_empty = true;
        let mut at = 0;
        while let Some((slot, fingerprint)) = layer.bytes.next_filled(at) {
            at = slot + 1;
            // Earlier layers are no larger, so the bucket index can stand in for the hash.
            let place = Place::new(fingerprint, (slot / usize::from(size)) as u64);
            let mut layers = earlier.iter_mut().zip(free.iter_mut());
            let has_moved = layers.any(|(layer, free)| {
                let there = *free > 0 && layer.put(place, size);
                *free -= usize::from(there);
                there
            });
            if has_moved {
                *layer.bytes.byte_mut(slot) = 0;
            } else {
                is_empty = false;
            }
        }
        is_empty
    }

    /// Returns the memory usage as RedisBloom reports it.
    fn size(&self) -> usize {
        let layers = self.layers.iter().map(|layer| 16 + layer.bytes.len());
        40 + layers.sum::<usize>()
    }
}

holdfast_heap::relocate! {
    Cuckoo { layers }
    Layer { bytes }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAYERS_MAX: usize = 32;

    /// A cuckoo filter must grow to the same number of layers as in RedisBloom.
    #[test]
    fn grows_as_redisbloom_does() {
        for (capacity, size, growth, iterations, layers) in [
            (64, 1, 1, 20, 18),
            (64, 2, 1, 20, 17),
            (256, 4, 1, 500, 4),
            (64, 2, 2, 20, 5),
            (64, 2, 4, 500, 3),
        ] {
            let mut filter = Cuckoo::new(capacity, size, iterations, growth).expect("small");
            let items = (0..1000).map(|n: i32| Place::of(n.to_string().as_bytes()));
            for item in items.clone() {
                assert!(filter.add(item, LAYERS_MAX));
            }
            assert!(items.clone().all(|item| filter.has(item)));
            assert_eq!((filter.items, filter.layers.len()), (1000, layers));
            let mut all = items.clone();
            assert!(all.all(|item| filter.remove(item)));
            assert_eq!((filter.items, filter.layers.len()), (0, 1));
        }
    }

    #[test]
    fn failed_insert_changes_nothing() {
        let mut filter = Cuckoo::new(64, 2, 20, 0).expect("small");
        let mut refused = 0;
        for n in 0..200 {
            let item = Place::of(&[n]);
            let before: Vec<u8> = filter.layers[0]
                .bytes
                .pieces(0..64)
                .flatten()
                .copied()
                .collect();
            if !filter.add(item, LAYERS_MAX) {
                refused += 1;
                assert!(filter.layers[0].bytes.pieces(0..64).flatten().eq(&before));
            }
        }
        assert_eq!(filter.items, 200 - refused);
        assert!(refused >= 136, "{refused}");
        assert!(Cuckoo::new(1 << 40, 2, 20, 1).is_none());
        assert!(Cuckoo::new(u64::MAX, 1, 20, 1).is_none());
    }
}
