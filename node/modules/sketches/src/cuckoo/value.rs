//! The cuckoo filter value type, its RDB format, and the header of `CF.SCANDUMP`.

use holdfast_engine::Content;
use holdfast_engine::boxed::{BoxedType, LoadItems, SaveItems};
use holdfast_engine::compare::Window;
use holdfast_engine::digest::ValueDigest;

use super::{BYTES_MAX, Cuckoo, Layer};
use crate::chunks::{CHUNK, Chunks};

impl Content for Cuckoo {
    fn encoding(&self) -> &'static str {
        "raw"
    }

    fn elements(&self) -> usize {
        self.layers.iter().map(|layer| layer.bytes.count()).sum()
    }

    fn full_bytes(&self) -> usize {
        self.layers.iter().map(|it| it.bytes.len()).sum()
    }

    fn memory(&self) -> usize {
        let bytes = self.layers.iter().map(|layer| layer.bytes.memory());
        size_of::<Self>() + self.layers.capacity() * size_of::<Layer>() + bytes.sum::<usize>()
    }

    fn discard(&mut self, mut elements: usize) -> bool {
        while let Some(layer) = self.layers.last_mut() {
            elements -= layer.bytes.discard(elements);
            if layer.bytes.count() > 0 {
                return true;
            }
            self.layers.pop();
        }
        false
    }

    fn list_items(&self, window: &mut Window) {
        window.item(|it| it.add(&self.head()));
        for layer in &self.layers {
            layer.bytes.list_items(window);
        }
    }

    fn digest(&self, digest: &mut ValueDigest) {
        digest.mix(&self.head());
        for layer in &self.layers {
            layer.bytes.digest(digest);
        }
    }
}

/// A save cursor holds the layer index from this bit up, and the chunk index below it.
const LAYER: u32 = 32;

impl BoxedType for Cuckoo {
    const NAME: &'static str = "MBbloomCF";
    const VERSION: u16 = 4;
    const SHARES_PARTS: bool = true;

    fn save(&self, from: usize, out: &mut dyn SaveItems) -> Option<usize> {
        if from == 0 {
            for number in [
                self.layers.len() as u64,
                self.buckets,
                self.items,
                self.deleted,
                self.bucket_size.into(),
                self.iterations.into(),
                self.growth.into(),
            ] {
                out.integer(number);
            }
        }
        let (mut number, mut chunk) = (from >> LAYER, from & ((1 << LAYER) - 1));
        let mut given = 0;
        while let Some(layer) = self.layers.get(number) {
            if given >= CHUNK {
                return Some(number << LAYER | chunk);
            }
            if chunk == 0 {
                out.integer(layer.buckets);
                out.begin_string(layer.bytes.len());
            }
            let bytes = layer.bytes.chunk(chunk);
            out.piece(bytes);
            given += bytes.len();
            chunk += 1;
            if chunk == layer.bytes.count() {
                (number, chunk) = (number + 1, 0);
            }
        }
        None
    }

    fn load(version: u16, items: &mut dyn LoadItems) -> Result<Self, String> {
        if version > Self::VERSION {
            return Err(format!("a cuckoo filter of version {version}"));
        }
        let mut numbers = || items.integer();
        let (layers_len, buckets, has) = (numbers()?, numbers()?, numbers()?);
        let [deleted, bucket_size, iterations, growth] = match version {
            4 => [numbers()?, numbers()?, numbers()?, numbers()?],
            _ => [0, 2, 20, 1],
        };
        let mut filter = Cuckoo::of([has, buckets, deleted], [bucket_size, iterations, growth])
            .ok_or("a cuckoo filter with impossible numbers")?;
        for _ in 0..layers_len {
            let buckets = if version == 4 {
                items.integer()?
            } else {
                buckets
            };
            let bytes = Chunks::load(items)?;
            let wanted = buckets.checked_mul(bucket_size);
            if buckets == 0 || wanted != Some(bytes.len() as u64) {
                return Err("a malformed layer of a cuckoo filter".into());
            }
            filter.layers.push(Layer { buckets, bytes });
        }
        if filter.layers.is_empty() || filter.layers.len() > usize::from(u16::MAX) {
            return Err("a cuckoo filter without layers, or with too many".into());
        }
        Ok(filter)
    }
}

/// The length of [`Cuckoo::head`].
pub const HEAD: usize = 4 * 8 + 3 * 2;

impl Cuckoo {
    /// Creates a filter without layers. Returns `None` if the parameters are invalid.
    fn of(
        [items, buckets, deleted]: [u64; 3],
        [bucket_size, iterations, growth]: [u64; 3],
    ) -> Option<Cuckoo> {
        let is_sound = buckets.is_power_of_two()
            && (1..=255).contains(&bucket_size)
            && iterations > 0
            && (growth == 0 || growth.is_power_of_two());
        let narrow = |number| u16::try_from(number).ok();
        is_sound.then_some(Cuckoo {
            layers: Vec::new(),
            buckets,
            bucket_size: narrow(bucket_size)?,
            iterations: narrow(iterations)?,
            growth: narrow(growth)?,
            items,
            deleted,
        })
    }

    /// Encodes the filter's parameters as the header that `CF.SCANDUMP` returns first.
    pub fn head(&self) -> [u8; HEAD] {
        let mut head = [0; HEAD];
        let (long, short) = head.split_at_mut(32);
        let numbers = [
            self.items,
            self.buckets,
            self.deleted,
            self.layers.len() as u64,
        ];
        for (bytes, number) in long.as_chunks_mut::<8>().0.iter_mut().zip(numbers) {
            *bytes = number.to_le_bytes();
        }
        let numbers = [self.bucket_size, self.iterations, self.growth];
        for (bytes, number) in short.as_chunks_mut::<2>().0.iter_mut().zip(numbers) {
            *bytes = number.to_le_bytes();
        }
        head
    }

    /// Creates an empty filter from a `CF.SCANDUMP` header. The fingerprints are loaded afterwards.
    pub fn of_head(head: &[u8; HEAD]) -> Option<Cuckoo> {
        let (long, short) = head.split_at(32);
        let long = |at: usize| u64::from_le_bytes(long.as_chunks::<8>().0[at]);
        let short = |at: usize| u64::from(u16::from_le_bytes(short.as_chunks::<2>().0[at]));
        let numbers = [long(0), long(1), long(2)];
        let mut filter = Cuckoo::of(numbers, [short(0), short(1), short(2)])?;
        let (layers_len, mut room) = (long(3), BYTES_MAX);
        if !(1..=u64::from(u16::MAX)).contains(&layers_len) {
            return None;
        }
        for _ in 0..layers_len {
            if !filter.grow() {
                return None;
            }
            let bytes = filter.layers.last().map_or(0, |layer| layer.bytes.len());
            room = room.checked_sub(bytes as u64)?;
        }
        Some(filter)
    }
}

#[cfg(test)]
mod tests {
    use super::super::Place;
    use super::*;
    use holdfast_engine::Rng;

    #[test]
    fn corrupted_headers() {
        let mut filter = Cuckoo::new(64, 2, 20, 2).expect("small");
        for n in 0..=255 {
            filter.add(Place::of(&[n]), 32);
        }
        let head = filter.head();
        assert_eq!(Cuckoo::of_head(&head).map(|it| it.head()), Some(head));
        let (mut rng, mut taken) = (Rng::new(1), 0);
        for _ in 0..20_000 {
            let mut other = head;
            for _ in 0..=rng.below(2) {
                other[rng.index(HEAD)] = [0, 1, 2, 16, 255, rng.below(256) as u8][rng.index(6)];
            }
            if let Some(mut made) = Cuckoo::of_head(&other) {
                taken += 1;
                made.add(Place::of(b"x"), 32);
                made.remove(Place::of(b"x"));
            }
        }
        assert!(taken > 1000, "{taken}");
    }
}
