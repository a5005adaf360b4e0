//! The time series type: its chunks, settings and compaction links.

use std::sync::Arc;

use holdfast_engine::Content;
use holdfast_engine::compare::Window;
use holdfast_engine::digest::ValueDigest;

use crate::chunk::{Chunk, Encoding, SIZES, Sample};
use crate::policy::Duplicates;
use crate::rule::Rule;

/// A chunk is split once out-of-order insertions have grown it beyond this multiple of the
/// configured size.
const SPLIT_FACTOR: f64 = 1.2;
/// Maximum number of bytes by which one more sample can grow a chunk.
const GROWN_BYTES: f64 = 64.0;
/// Maximum number of samples to sort when a loaded series is out of order.
const UNORDERED_MAX: usize = 1 << 24;

pub type Label = (Box<[u8]>, Box<[u8]>);

/// The user-configurable settings of a series.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// Retention period in milliseconds, relative to the last sample. 0 keeps samples forever.
    pub retention: u64,
    pub encoding: Encoding,
    pub chunk_bytes: u32,
    pub duplicates: Option<Duplicates>,
    /// `IGNORE`: a sample within this time and value distance of the last sample is ignored.
    pub ignore: (u64, f64),
    pub labels: Vec<Label>,
}

impl Settings {
    /// Returns about the memory that a copy of the labels takes.
    pub fn label_bytes(&self) -> usize {
        let labels = self.labels.iter();
        labels
            .map(|(name, value)| name.len() + value.len() + size_of::<Label>())
            .sum()
    }
}

#[derive(Clone, Debug)]
pub struct Series {
    /// The series' own key name. It is stored in RDB files, and other series' rules refer to it.
    pub name: Box<[u8]>,
    pub settings: Settings,
    /// The source series that compacts into this one.
    pub source: Option<Arc<[u8]>>,
    pub rules: Vec<Rule>,
    /// At least one chunk. A chunk may be empty only if it is the only one. Clones share chunks
    /// copy-on-write.
    chunks: Vec<Arc<Chunk>>,
    count: usize,
    last: Sample,
}

impl Series {
    pub fn new(name: &[u8], settings: Settings) -> Series {
        let chunk = Chunk::new(settings.encoding, settings.chunk_bytes);
        Series {
            name: name.into(),
            settings,
            source: None,
            rules: Vec::new(),
            chunks: vec![Arc::new(chunk)],
            count: 0,
            last: Sample::default(),
        }
    }

    /// Builds a series from untrusted chunks, sorting the samples if they are out of order. Returns
    /// `None` if there are too many to sort.
    pub fn of_chunks(name: &[u8], settings: Settings, chunks: Vec<Chunk>) -> Option<Series> {
        let mut series = Series::new(name, settings);
        let mut last = None;
        let is_next = |it: Sample| last.replace(it.time) < Some(it.time);
        let is_ordered = chunks.iter().flat_map(|it| it.iter()).all(is_next);
        if is_ordered {
            chunks.into_iter().for_each(|chunk| series.append(chunk));
            return Some(series);
        }
        if chunks.iter().map(Chunk::len).sum::<usize>() > UNORDERED_MAX {
            return None;
        }
        let mut samples: Vec<_> = chunks.iter().flat_map(|it| it.iter()).collect();
        samples.sort_by_key(|sample| sample.time);
        // For duplicate timestamps, the last sample wins.
        samples.dedup_by(|next, kept| {
            let is_same = next.time == kept.time;
            if is_same {
                *kept = *next;
            }
            is_same
        });
        samples.into_iter().for_each(|sample| series.push(sample));
        Some(series)
    }

    /// Appends a loaded chunk. An oversized chunk is split up, because chunks are decoded as a
    /// whole. An empty chunk is kept if it is the only one: its capacity determines where the next
    /// chunk starts, which must be the same on all nodes.
    fn append(&mut self, chunk: Chunk) {
        if f64::from(chunk.size()) > f64::from(*SIZES.end()) * SPLIT_FACTOR + GROWN_BYTES {
            chunk.iter().for_each(|sample| self.push(sample));
            return;
        }
        if self.count == 0 {
            self.chunks.clear();
        } else if chunk.len() == 0 {
            return;
        }
        self.count += chunk.len();
        self.last = chunk.last().unwrap_or_default();
        self.chunks.push(Arc::new(chunk));
    }

    pub fn len(&self) -> usize {
        self.count
    }

    pub fn last(&self) -> Option<Sample> {
        (self.count > 0).then_some(self.last)
    }

    pub fn chunks(&self) -> &[Arc<Chunk>] {
        &self.chunks
    }

    /// Returns the oldest timestamp within the retention period.
    pub fn oldest(&self) -> u64 {
        match self.settings.retention {
            0 => 0,
            retention => self.last.time.saturating_sub(retention),
        }
    }

    fn push(&mut self, sample: Sample) {
        let last = self.chunks.last_mut().map(Arc::make_mut);
        if !last.is_some_and(|chunk| chunk.push(sample)) {
            let oldest = self.oldest();
            let is_old = |it: &Arc<Chunk>| it.last().is_none_or(|last| last.time < oldest);
            let old = self.chunks.iter().take_while(|it| is_old(it)).count();
            for chunk in self.chunks.drain(..old) {
                self.count -= chunk.len();
            }
            if let Some(full) = self.chunks.last_mut() {
                Arc::make_mut(full).close();
            }
            let Settings {
                encoding,
                chunk_bytes,
                ..
            } = self.settings;
            let mut chunk = Chunk::new(encoding, chunk_bytes);
            chunk.push(sample);
            self.chunks.push(Arc::new(chunk));
        }
        self.last = sample;
        self.count += 1;
    }

    /// Returns the index of the chunk that contains, or would contain, a sample at `time`.
    fn chunk_of(&self, time: u64) -> usize {
        let begins = |it: &Arc<Chunk>| it.first().is_some_and(|first| first.time <= time);
        self.chunks.partition_point(begins).saturating_sub(1)
    }

    /// Inserts a sample, replacing any with the same timestamp.
    pub fn put(&mut self, sample: Sample) {
        if self.count == 0 || sample.time > self.last.time {
            return self.push(sample);
        }
        let mut at = self.chunk_of(sample.time);
        let size_max = f64::from(self.settings.chunk_bytes) * SPLIT_FACTOR;
        let chunk = Arc::make_mut(&mut self.chunks[at]);
        if f64::from(chunk.size()) > size_max && chunk.len() > 1 {
            let second = chunk.split();
            let is_there = second.first().is_some_and(|it| it.time <= sample.time);
            self.chunks.insert(at + 1, Arc::new(second));
            at += usize::from(is_there);
        }
        let is_new = Arc::make_mut(&mut self.chunks[at]).insert(sample);
        self.count += usize::from(is_new);
        if sample.time == self.last.time {
            self.last = sample;
        }
    }

    /// Returns the value of the sample at exactly `time`.
    pub fn at(&self, time: u64) -> Option<f64> {
        match self.last()? {
            last if last.time == time => Some(last.value),
            _ => self.iter(time, time).next().map(|it| it.value),
        }
    }

    /// Removes the samples in `from..=to` and returns their number.
    pub fn remove(&mut self, from: u64, to: u64) -> usize {
        if from > to || self.count == 0 {
            return 0;
        }
        let before = self.count;
        let begins = |it: &Arc<Chunk>| it.first().is_some_and(|first| first.time <= to);
        let end = self.chunks.partition_point(begins);
        // The range of chunks to drop entirely. If all samples are removed, one chunk stays and
        // becomes empty.
        let mut whole = end..end;
        for at in self.chunk_of(from)..end {
            let chunk = &mut self.chunks[at];
            let is_inside = chunk.first().is_some_and(|first| first.time >= from)
                && chunk.last().is_some_and(|last| last.time <= to);
            if is_inside && chunk.len() < self.count {
                self.count -= chunk.len();
                whole = whole.start.min(at)..at + 1;
            } else if chunk.last().is_some_and(|last| last.time >= from) {
                self.count -= Arc::make_mut(chunk).remove(from, to);
            }
        }
        self.chunks.drain(whole);
        let last = self.chunks.last().and_then(|chunk| chunk.last());
        self.last = last.unwrap_or_default();
        before - self.count
    }

    /// Passes the samples in `from..=to` to `each` in batches, in ascending or descending order,
    /// until it returns `false`. Samples outside the retention period are skipped.
    pub fn read(
        &self,
        from: u64,
        to: u64,
        is_reverse: bool,
        each: &mut dyn FnMut(&mut Vec<Sample>) -> bool,
    ) {
        let from = from.max(self.oldest());
        if from > to {
            return;
        }
        let (first, last) = (self.chunk_of(from), self.chunk_of(to));
        let mut samples = Vec::new();
        for step in 0..=last.saturating_sub(first) {
            let at = if is_reverse {
                last - step
            } else {
                first + step
            };
            if let Some(chunk) = self.chunks.get(at)
                && !chunk.read_batches((from, to), is_reverse, &mut samples, each)
            {
                return;
            }
        }
    }

    /// Iterates over the samples in `from..=to` that are within the retention period.
    pub fn iter(&self, from: u64, to: u64) -> impl Iterator<Item = Sample> {
        let from = from.max(self.oldest());
        let chunks = self.chunks.iter().skip(self.chunk_of(from));
        let samples = chunks.flat_map(|chunk| chunk.iter());
        let samples = samples.skip_while(move |it| it.time < from);
        samples.take_while(move |it| it.time <= to)
    }

    fn first_number(&self, from: u64, to: u64, is_reverse: bool) -> Option<Sample> {
        let mut found = None;
        self.read(from, to, is_reverse, &mut |samples| {
            found = samples.iter().copied().find(|it| !it.value.is_nan());
            found.is_none()
        });
        found
    }

    /// Returns the last sample before `time` that is not NaN.
    pub fn before(&self, time: u64) -> Option<Sample> {
        self.first_number(0, time.checked_sub(1)?, true)
    }

    /// Returns the first sample at or after `time` that is not NaN.
    pub fn at_or_after(&self, time: u64) -> Option<Sample> {
        self.first_number(time, u64::MAX, false)
    }

    /// Returns the number of samples that are outside the retention period but have not been
    /// removed yet.
    pub fn len_too_old(&self) -> usize {
        let oldest = self.oldest();
        let all = self.chunks.iter().flat_map(|it| it.iter());
        all.take_while(|it| it.time < oldest).count()
    }

    /// Returns the memory usage as RedisTimeSeries reports it for a series with `rules` rules.
    /// Chunks count with their full capacity.
    pub fn module_memory(&self, rules: usize) -> usize {
        let labels = self.settings.labels.iter();
        let labels = labels.map(|(name, value)| name.len() + value.len() + 18);
        let head = match self.settings.encoding {
            Encoding::Compressed => 80,
            Encoding::Uncompressed => 32,
        };
        let chunks = self.chunks.iter().map(|it| it.size() as usize + head);
        8 + 64 * rules + labels.sum::<usize>() + chunks.sum::<usize>()
    }

    pub fn label(&self, name: &[u8]) -> Option<&[u8]> {
        let mut labels = self.settings.labels.iter();
        let found = labels.find(|(known, _)| **known == *name);
        found.map(|(_, value)| &**value)
    }
}

/// Encodes a label and its value as a term of the keyspace's label index. A length prefix delimits
/// the name.
pub fn term(name: &[u8], value: &[u8]) -> Vec<u8> {
    let len = (name.len() as u32).to_le_bytes();
    [&len, name, value].concat()
}

impl Content for Series {
    fn encoding(&self) -> &'static str {
        "raw"
    }

    fn elements(&self) -> usize {
        self.chunks.len()
    }

    fn memory(&self) -> usize {
        let rules = self.rules.iter();
        let rules = rules.map(|rule| size_of::<Rule>() + rule.to.len());
        let chunks = self.chunks.iter();
        size_of::<Self>()
            + self.name.len()
            + self.settings.label_bytes()
            + rules.sum::<usize>()
            + chunks.map(|chunk| chunk.memory() + 24).sum::<usize>()
    }

    fn discard(&mut self, elements: usize) -> bool {
        let left = self.chunks.len().saturating_sub(elements.max(1));
        self.chunks.truncate(left);
        left > 0
    }

    /// Omits chunk boundaries and the samples before the retention period, which depend on them.
    fn list_items(&self, window: &mut Window) {
        window.item(|window| window.add_numbers(&[self.settings.retention]));
        window.items(self.settings.labels.len(), |window, index| {
            let (name, value) = &self.settings.labels[index];
            window.add(name);
            window.add(value);
        });
        // Start with the newest sample. In the other direction, a busy series would never end.
        let Some(Ok(first)) = window.section().map(u64::try_from) else {
            return;
        };
        self.read(0, !first, true, &mut |samples| {
            for sample in samples.iter() {
                if !window.enter((!sample.time).into()) {
                    return false;
                }
                // The sign of a computed NaN can differ between copies.
                let value = Some(sample.value).filter(|it| !it.is_nan());
                window.add_numbers(&[value.map_or(u64::MAX, f64::to_bits)]);
                window.charge(20);
            }
            true
        });
    }

    fn digest(&self, digest: &mut ValueDigest) {
        let Settings {
            retention,
            encoding,
            chunk_bytes,
            duplicates,
            ignore,
            labels,
        } = &self.settings;
        digest.mix(
            format!("{retention} {encoding:?} {chunk_bytes} {duplicates:?} {ignore:?}").as_bytes(),
        );
        for (name, value) in labels {
            digest.mix(&term(name, value));
        }
        digest.mix(self.source.as_deref().unwrap_or_default());
        for rule in &self.rules {
            digest.mix(&rule.to);
            digest.mix(format!("{:?}", (rule.start, &rule.fold)).as_bytes());
        }
        for sample in self.chunks.iter().flat_map(|it| it.iter()) {
            digest.mix(&sample.time.to_le_bytes());
            digest.mix(&sample.value.to_bits().to_le_bytes());
        }
    }
}

holdfast_heap::relocate! {
    Settings { labels }
    Series { name, settings, source, rules, chunks }
}
