//! Serialization of series for RDB files and `DUMP`, in RedisTimeSeries' format. Writes what
//! version 1.12 writes, and reads all encodings up to 9, which Redis 8.6 introduced.

use holdfast_engine::boxed::{BoxedType, LoadItems, SaveItems};
use holdfast_engine::{Call, Engine};

use crate::aggregate::{Fold, Kind};
use crate::chunk::{Chunk, Encoding, SIZE_MAX, SIZES, Sample};
use crate::gorilla::{Head, Packed};
use crate::policy::Duplicates;
use crate::rule::{Buckets, Rule};
use crate::rules;
use crate::series::{Series, Settings, term};

/// Padding for chunks, which occupy their full capacity in a file.
const ZEROS: [u8; 4096] = [0; 4096];
/// Size of an uncompressed sample in a file.
const SAMPLE_BYTES: usize = 16;

impl BoxedType for Series {
    const NAME: &'static str = "TSDB-TYPE";
    const VERSION: u16 = 8;
    const SHARES_PARTS: bool = true;
    const LINKS_KEYS: bool = true;

    fn links(&self) -> Vec<&[u8]> {
        let destinations = self.rules.iter().map(|rule| &*rule.to);
        destinations.chain(self.source.as_deref()).collect()
    }

    fn name_copies(&self) -> usize {
        self.rules.len() + usize::from(self.source.is_some())
    }

    /// Part 0 holds the metadata, and each subsequent part holds one chunk.
    fn save(&self, from: usize, out: &mut dyn SaveItems) -> Option<usize> {
        match from.checked_sub(1) {
            None => self.save_head(out),
            Some(at) => save_chunk(self.chunks().get(at)?, out),
        }
        (from < self.chunks().len()).then_some(from + 1)
    }

    fn load(version: u16, items: &mut dyn LoadItems) -> Result<Self, String> {
        if version > 9 {
            return Err(format!("a time series of version {version}"));
        }
        load(version, items)
    }

    fn terms(&self, each: &mut dyn FnMut(&[u8])) {
        for (name, value) in &self.settings.labels {
            each(&term(name, value));
        }
    }

    /// Returns a copy without compaction rules, because rules link series by key name.
    fn detached(&self) -> Option<Self> {
        let mut own = self.clone();
        own.source = None;
        own.rules.clear();
        Some(own)
    }

    fn has_redis8_state(&self) -> bool {
        let mut kinds = self.rules.iter().map(|rule| rule.fold.kind());
        let mut samples = self.chunks().iter().flat_map(|chunk| chunk.iter());
        kinds.any(|kind| matches!(kind, Kind::CountNan | Kind::CountAll))
            || samples.any(|sample| sample.value.is_nan())
    }

    fn placed(engine: &mut Engine, call: &mut Call<'_>, key: &[u8]) {
        rules::renamed(engine, call, key);
    }
}

impl Series {
    fn save_head(&self, out: &mut dyn SaveItems) {
        let Settings {
            retention,
            encoding,
            chunk_bytes,
            duplicates,
            ignore,
            labels,
        } = &self.settings;
        let last = self.last().unwrap_or_default();
        out.string(&self.name);
        out.integer(*retention);
        out.integer((*chunk_bytes).into());
        out.integer(match encoding {
            Encoding::Uncompressed => 1,
            Encoding::Compressed => 2,
        });
        out.integer(last.time);
        out.double(last.value);
        out.integer(self.len() as u64);
        out.integer(duplicates.map_or(0, Duplicates::number));
        out.integer(self.source.is_some().into());
        self.source.iter().for_each(|source| out.string(source));
        out.integer(ignore.0);
        out.double(ignore.1);
        out.integer(labels.len() as u64);
        for (name, value) in labels {
            out.string(name);
            out.string(value);
        }
        out.integer(self.rules.len() as u64);
        for rule in &self.rules {
            out.string(&rule.to);
            out.integer(rule.buckets.duration);
            out.integer(rule.buckets.align);
            out.integer(rule.fold.kind().number());
            out.integer(rule.start.unwrap_or(u64::MAX));
            rule.fold.save(out);
        }
        out.integer(self.chunks().len() as u64);
    }
}

fn save_chunk(chunk: &Chunk, out: &mut dyn SaveItems) {
    match chunk {
        Chunk::Packed(packed) => {
            let head = packed.head();
            for number in [
                head.size,
                head.count,
                head.len,
                head.first_value,
                head.first_time,
                head.last_time,
                head.last_step,
                head.last_value,
                head.leading,
                head.trailing,
            ] {
                out.integer(number);
            }
            let size = head.size as usize;
            out.begin_string(size);
            let mut bytes = Vec::with_capacity(packed.words().len() * 8);
            let words = packed.words().iter();
            words.for_each(|word| bytes.extend_from_slice(&word.to_le_bytes()));
            bytes.truncate(size);
            put(&bytes, size, out);
        }
        Chunk::Plain { samples, size } => {
            out.integer(samples.first().map_or(0, |first| first.time));
            out.integer(samples.len() as u64);
            out.integer((*size).into());
            let size = *size as usize;
            out.begin_string(size);
            let mut bytes = Vec::with_capacity(samples.len() * SAMPLE_BYTES);
            for sample in samples {
                bytes.extend_from_slice(&sample.time.to_le_bytes());
                bytes.extend_from_slice(&sample.value.to_le_bytes());
            }
            put(&bytes, size, out);
        }
    }
}

/// Writes `bytes`, zero-padded to `size`.
fn put(bytes: &[u8], size: usize, out: &mut dyn SaveItems) {
    bytes.chunks(1 << 16).for_each(|piece| out.piece(piece));
    let mut rest = size - bytes.len();
    while rest > 0 {
        let len = rest.min(ZEROS.len());
        out.piece(&ZEROS[..len]);
        rest -= len;
    }
}

fn malformed(what: &str) -> String {
    format!("a time series with {what}")
}

/// Reads a timestamp or duration. Like client input, it must be below 2^63.
fn time(items: &mut dyn LoadItems) -> Result<u64, String> {
    let time = items.integer()?;
    match i64::try_from(time) {
        Ok(_) => Ok(time),
        Err(_) => Err(malformed("a time out of range")),
    }
}

fn load(version: u16, items: &mut dyn LoadItems) -> Result<Series, String> {
    let name = items.string()?.into_owned();
    let retention = time(items)?;
    let mut chunk_bytes = items.integer()?;
    if version < 2 {
        chunk_bytes = chunk_bytes.saturating_mul(SAMPLE_BYTES as u64);
    }
    let chunk_bytes = u32::try_from(chunk_bytes).unwrap_or(u32::MAX);
    let options = if version >= 1 { items.integer()? } else { 1 };
    let encoding = match options & 1 {
        1 => Encoding::Uncompressed,
        _ => Encoding::Compressed,
    };
    let (mut duplicates, mut source) = (None, None);
    if version >= 2 {
        // Skip the last sample and the sample count, which are recomputed from the chunks.
        items.integer()?;
        items.double()?;
        items.integer()?;
        if version >= 3 {
            duplicates = Duplicates::numbered(items.integer()?);
        }
        if items.integer()? != 0 {
            source = Some(items.string()?.into());
        }
    }
    let mut ignore = (0, 0.0);
    if version >= 8 {
        ignore = (time(items)?, items.double()?);
    }
    let mut labels = Vec::new();
    for _ in 0..items.integer()? {
        let name = items.string()?.into();
        labels.push((name, items.string()?.into()));
    }
    let mut rules = Vec::new();
    for _ in 0..items.integer()? {
        rules.push(load_rule(version, items)?);
    }
    let settings = Settings {
        retention,
        encoding,
        // Early versions of RedisTimeSeries accepted any size.
        chunk_bytes: chunk_bytes.clamp(*SIZES.start(), *SIZES.end()),
        duplicates,
        ignore,
        labels,
    };
    let mut chunks = Vec::new();
    if version < 2 {
        chunks.push(load_samples(items)?);
    } else {
        for _ in 0..items.integer()? {
            chunks.push(load_chunk(encoding, items)?);
        }
    }
    let series = Series::of_chunks(&name, settings, chunks);
    let mut series = series.ok_or_else(|| malformed("too many samples out of order"))?;
    let last = series.last().unwrap_or_default();
    if i64::try_from(last.time).is_err() {
        return Err(malformed("a time out of range"));
    }
    // A compaction destination cannot also be a source.
    series.rules = if source.is_none() { rules } else { Vec::new() };
    series.source = source;
    Ok(series)
}

fn load_rule(version: u16, items: &mut dyn LoadItems) -> Result<Rule, String> {
    let to = items.string()?.into_owned();
    let duration = time(items)?;
    let align = if version >= 6 { time(items)? } else { 0 };
    let kind = Kind::numbered(items.integer()?);
    let kind = kind.ok_or_else(|| malformed("an unknown aggregation"))?;
    if duration == 0 {
        return Err(malformed("buckets of no length"));
    }
    let start = Some(items.integer()?).filter(|start| i64::try_from(*start).is_ok());
    let mut rule = Rule::new(&to, kind, Buckets { duration, align });
    let has_samples = version < 9 || items.integer()? != 0;
    rule.start = start.filter(|_| has_samples);
    rule.fold = Fold::load(kind, version, items)?;
    Ok(rule)
}

/// Loads samples stored individually, as in encoding versions 0 and 1.
fn load_samples(items: &mut dyn LoadItems) -> Result<Chunk, String> {
    let mut samples = Vec::new();
    for _ in 0..items.integer()? {
        let time = items.integer()?;
        let value = items.double()?;
        samples.push(Sample { time, value });
    }
    // An impossible size, which causes the samples to be repacked into chunks with the series'
    // settings.
    let size = u32::MAX;
    Ok(Chunk::Plain { samples, size })
}

fn load_chunk(encoding: Encoding, items: &mut dyn LoadItems) -> Result<Chunk, String> {
    if encoding == Encoding::Compressed {
        // The fields are read in this order.
        let head = Head {
            size: items.integer()?,
            count: items.integer()?,
            len: items.integer()?,
            first_value: items.integer()?,
            first_time: items.integer()?,
            last_time: items.integer()?,
            last_step: items.integer()?,
            last_value: items.integer()?,
            leading: items.integer()?,
            trailing: items.integer()?,
        };
        return Packed::from_file(&head, &items.string()?).map(Chunk::Packed);
    }
    items.integer()?;
    let (count, size) = (items.integer()?, items.integer()?);
    let bytes = items.string()?;
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    let size = u32::try_from(size).ok().filter(|size| *size <= SIZE_MAX);
    let used = bytes.get(..count.saturating_mul(SAMPLE_BYTES));
    let (Some(size), Some(used)) = (size, used) else {
        return Err(malformed("a chunk that is too short"));
    };
    if used.len() > size as usize {
        return Err(malformed("a chunk that is too full"));
    }
    let word = |at: usize, part: &[u8]| {
        let word = part.get(at..at + 8).and_then(|it| it.first_chunk());
        word.copied().map_or(0, u64::from_le_bytes)
    };
    let samples: Vec<_> = used
        .as_chunks::<SAMPLE_BYTES>()
        .0
        .iter()
        .map(|part| Sample {
            time: word(0, part),
            value: f64::from_bits(word(8, part)),
        })
        .collect();
    Ok(Chunk::Plain { samples, size })
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use holdfast_engine::boxed::Item;

    use super::*;

    struct Items(std::vec::IntoIter<Item<'static>>);

    impl LoadItems for Items {
        fn next(&mut self) -> Result<Option<Item<'_>>, String> {
            Ok(self.0.next())
        }
    }

    fn name() -> Item<'static> {
        Item::String(Cow::Borrowed(b"a"))
    }

    fn int(value: u64) -> Item<'static> {
        Item::Integer(value)
    }

    /// Loads a series with one uncompressed chunk whose samples have the given timestamps.
    fn plain(times: &[u64], size: u64) -> Result<Series, String> {
        let mut bytes = Vec::new();
        for time in times {
            bytes.extend_from_slice(&time.to_le_bytes());
            bytes.extend_from_slice(&1f64.to_le_bytes());
        }
        let count = times.len() as u64;
        let mut items = vec![name(), int(0), int(4096), int(1)];
        items.extend([int(0), Item::Double(0.0), int(count), int(0), int(0)]);
        items.extend([int(0), Item::Double(0.0), int(0), int(0)]);
        items.extend([int(1), int(0), int(count), int(size)]);
        items.push(Item::String(bytes.into()));
        Series::load(8, &mut Items(items.into_iter()))
    }

    #[test]
    fn loads_foreign_uncompressed_chunks() {
        assert_eq!(plain(&[1, 2], 32).map(|it| it.len()), Ok(2));
        assert!(plain(&[1, 2], 16).is_err(), "more samples than fit");
        assert!(plain(&[u64::MAX, 5], 32).is_err(), "no such time");
        let series = plain(&[7, 5, 7, 5], 64).expect("times that come twice");
        assert_eq!(
            (series.len(), series.last().map(|it| it.time)),
            (2, Some(7))
        );
        let times: Vec<_> = (0..100_000).collect();
        let series = plain(&times, 1_600_000).expect("a large chunk");
        assert_eq!((series.len(), series.chunks().len()), (100_000, 391));
    }

    #[test]
    fn loads_version_9_rules() {
        for (has_samples, start) in [(1, Some(20)), (0, None)] {
            let items = vec![
                name(),
                int(10),
                int(0),
                int(14),
                int(20),
                int(has_samples),
                Item::Double(has_samples as f64),
            ];
            let rule = load_rule(9, &mut Items(items.into_iter())).expect("a rule");
            assert_eq!((rule.fold.kind(), rule.start), (Kind::CountNan, start));
            assert_eq!(rule.fold.value(), Some(has_samples as f64));
        }
    }

    #[test]
    fn loads_version_1_compressed_series() {
        let mut items = vec![name(), int(0), int(360), int(0)];
        items.extend([int(0), int(0), int(2)]);
        items.extend([int(5), Item::Double(1.0), int(6), Item::Double(2.0)]);
        let series = Series::load(1, &mut Items(items.into_iter())).expect("a series");
        assert_eq!(series.len(), 2);
        assert!(matches!(*series.chunks()[0], Chunk::Packed(_)));
    }
}
