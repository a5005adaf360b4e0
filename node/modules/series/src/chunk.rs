//! A chunk of consecutive samples in timestamp order, either compressed or uncompressed.

use std::ops::RangeInclusive;

use crate::gorilla::Packed;
use holdfast_heap::{Mover, Relocate};

/// The valid chunk sizes, in bytes.
pub const SIZES: RangeInclusive<u32> = 48..=1 << 20;
/// Maximum size of a chunk loaded from a file, in bytes.
pub const SIZE_MAX: u32 = 1 << 26;

const SAMPLE_BYTES: u32 = 16;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Sample {
    /// The timestamp, by convention Unix time in milliseconds.
    pub time: u64,
    pub value: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    Compressed,
    Uncompressed,
}

impl Encoding {
    pub fn name(self) -> &'static str {
        match self {
            Encoding::Compressed => "compressed",
            Encoding::Uncompressed => "uncompressed",
        }
    }

    pub fn named(name: &[u8]) -> Option<Encoding> {
        let all = [Encoding::Compressed, Encoding::Uncompressed];
        let is_it = |it: &Encoding| name.eq_ignore_ascii_case(it.name().as_bytes());
        all.into_iter().find(is_it)
    }
}

#[derive(Clone, Debug)]
pub enum Chunk {
    Packed(Packed),
    Plain {
        samples: Vec<Sample>,
        /// The chunk's capacity in bytes.
        size: u32,
    },
}

impl Chunk {
    pub fn new(encoding: Encoding, size: u32) -> Chunk {
        match encoding {
            Encoding::Compressed => Chunk::Packed(Packed::new(size)),
            Encoding::Uncompressed => Chunk::Plain {
                samples: Vec::new(),
                size,
            },
        }
    }

    pub fn len(&self) -> usize {
        match self {
            Chunk::Packed(packed) => packed.len(),
            Chunk::Plain { samples, .. } => samples.len(),
        }
    }

    /// Returns the chunk's capacity in bytes.
    pub fn size(&self) -> u32 {
        match self {
            Chunk::Packed(packed) => packed.size(),
            Chunk::Plain { size, .. } => *size,
        }
    }

    pub fn memory(&self) -> usize {
        size_of::<Self>()
            + match self {
                Chunk::Packed(packed) => packed.memory(),
                Chunk::Plain { samples, .. } => samples.capacity() * size_of::<Sample>(),
            }
    }

    pub fn first(&self) -> Option<Sample> {
        match self {
            Chunk::Packed(packed) => packed.first(),
            Chunk::Plain { samples, .. } => samples.first().copied(),
        }
    }

    pub fn last(&self) -> Option<Sample> {
        match self {
            Chunk::Packed(packed) => packed.last(),
            Chunk::Plain { samples, .. } => samples.last().copied(),
        }
    }

    /// Appends a sample. Returns `false` if the chunk is full.
    pub fn push(&mut self, sample: Sample) -> bool {
        match self {
            Chunk::Packed(packed) => packed.push(sample),
            Chunk::Plain { samples, size } => {
                let has_room = samples.len() < (*size / SAMPLE_BYTES) as usize;
                if has_room {
                    samples.push(sample);
                }
                has_room
            }
        }
    }

    /// Releases unused memory once no more samples will be appended.
    pub fn close(&mut self) {
        match self {
            Chunk::Packed(packed) => packed.shrink(),
            Chunk::Plain { samples, .. } => samples.shrink_to_fit(),
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = Sample> + Clone {
        let (packed, plain) = match self {
            Chunk::Packed(packed) => (Some(packed.iter()), &[][..]),
            Chunk::Plain { samples, .. } => (None, &samples[..]),
        };
        packed.into_iter().flatten().chain(plain.iter().copied())
    }

    /// Passes the samples in `from..=to` to `each` in batches of bounded size, for which `buffer` is
    /// used. Returns `false` as soon as `each` does.
    pub fn read_batches(
        &self,
        (from, to): (u64, u64),
        is_reverse: bool,
        buffer: &mut Vec<Sample>,
        each: &mut dyn FnMut(&mut Vec<Sample>) -> bool,
    ) -> bool {
        const BATCH_LEN: usize = 1 << 15;
        let mut pass = |fill: &mut dyn FnMut(&mut Vec<Sample>)| {
            buffer.clear();
            fill(buffer);
            if is_reverse {
                buffer.reverse();
            }
            buffer.is_empty() || each(buffer)
        };
        if self.len() <= BATCH_LEN {
            return pass(&mut |out| self.read(from, to, out));
        }
        // Samples can only be decoded forwards, so remember the decoder at each batch's start.
        let mut rest = self
            .iter()
            .skip_while(|it| it.time < from)
            .take_while(|it| it.time <= to)
            .peekable();
        let mut starts = Vec::new();
        while rest.peek().is_some() {
            if is_reverse {
                starts.push(rest.clone());
                rest.nth(BATCH_LEN - 1);
            } else if !pass(&mut |out| out.extend(rest.by_ref().take(BATCH_LEN))) {
                return false;
            }
        }
        starts
            .iter_mut()
            .rev()
            .all(|start| pass(&mut |out| out.extend(start.take(BATCH_LEN))))
    }

    /// Appends the samples in `from..=to` to `out`.
    pub fn read(&self, from: u64, to: u64, out: &mut Vec<Sample>) {
        match self {
            Chunk::Packed(packed) => {
                let last = packed.last().map_or(0, |last| last.time);
                let iter = packed.iter();
                // Fast path: most chunks lie entirely within the range.
                if packed.first().is_some_and(|first| first.time >= from) && last <= to {
                    out.reserve(packed.len());
                    iter.for_each(|sample| out.push(sample));
                } else {
                    let inside = iter.skip_while(|it| it.time < from);
                    out.extend(inside.take_while(|it| it.time <= to));
                }
            }
            Chunk::Plain { samples, .. } => {
                let start = samples.partition_point(|it| it.time < from);
                let end = samples.partition_point(|it| it.time <= to);
                out.extend(samples.get(start..end).unwrap_or_default());
            }
        }
    }

    /// Inserts a sample in timestamp order, replacing any with the same timestamp. Returns whether
    /// the timestamp was new.
    pub fn insert(&mut self, sample: Sample) -> bool {
        match self {
            Chunk::Packed(packed) => {
                let copy = packed.clone();
                let rest = packed.split_off(&copy, sample.time);
                let is_new = rest.clone().next().is_none_or(|it| it.time != sample.time);
                packed.push_growing(sample);
                let behind = rest.filter(|it| it.time != sample.time);
                behind.for_each(|it| packed.push_growing(it));
                is_new
            }
            Chunk::Plain { samples, size } => {
                let at = samples.partition_point(|it| it.time < sample.time);
                match samples.get_mut(at).filter(|it| it.time == sample.time) {
                    Some(old) => {
                        *old = sample;
                        false
                    }
                    None => {
                        samples.insert(at, sample);
                        *size = (*size).max(samples.len() as u32 * SAMPLE_BYTES);
                        true
                    }
                }
            }
        }
    }

    /// Removes the samples in `from..=to` and returns their number.
    pub fn remove(&mut self, from: u64, to: u64) -> usize {
        let before = self.len();
        match self {
            Chunk::Packed(packed) => {
                let copy = packed.clone();
                let rest = packed.split_off(&copy, from);
                let kept = rest.filter(|it| it.time > to);
                kept.for_each(|it| packed.push_growing(it));
            }
            Chunk::Plain { samples, .. } => {
                samples.retain(|it| it.time < from || it.time > to);
            }
        }
        before - self.len()
    }

    /// Splits off the second half of the samples as a new chunk.
    pub fn split(&mut self) -> Chunk {
        let size = self.size();
        let keep = self.len() - self.len() / 2;
        match self {
            Chunk::Packed(packed) => {
                let middle = packed.iter().nth(keep).map_or(u64::MAX, |it| it.time);
                let mut second = Packed::new(size);
                let copy = packed.clone();
                let rest = packed.split_off(&copy, middle);
                rest.for_each(|it| second.push_growing(it));
                packed.trim();
                second.trim();
                Chunk::Packed(second)
            }
            Chunk::Plain { samples, size } => {
                let second = samples.split_off(keep);
                samples.shrink_to_fit();
                *size = samples.len() as u32 * SAMPLE_BYTES;
                Chunk::Plain {
                    size: second.len() as u32 * SAMPLE_BYTES,
                    samples: second,
                }
            }
        }
    }
}

holdfast_heap::relocate!(Sample {});

impl Relocate for Chunk {
    fn relocate(&mut self, mover: &mut Mover) {
        match self {
            Chunk::Packed(it) => it.relocate(mover),
            Chunk::Plain { samples, .. } => samples.relocate(mover),
        }
    }
}
