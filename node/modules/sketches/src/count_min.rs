//! `CMS.*`: count-min sketches, compatible with RedisBloom. Each item maps to one counter per row,
//! which it may share with other items.

use std::collections::BTreeMap;

use holdfast_engine::boxed::{BoxedType, LoadItems, SaveItems};
use holdfast_engine::compare::Window;
use holdfast_engine::digest::ValueDigest;
use holdfast_engine::rows::{ModuleCategory, Row, counted_keys, key_at};
use holdfast_engine::{Call, CmdError, CmdResult, Command, Content, DONE, Engine, EventClass};

use crate::chunks::{CHUNK, Chunks};
use crate::murmur;
use crate::rows::{check_chunks, check_counters, check_new, double, int};

/// Maximum number of rows in a sketch that is loaded from a file.
const DEPTH_MAX: u64 = 1 << 16;

#[derive(Clone, Debug)]
pub struct CountMin {
    width: u64,
    depth: u64,
    /// The sum of all increments.
    count: u64,
    /// The `u32` counters in row-major order.
    counters: Chunks,
}

impl CountMin {
    /// Creates an empty sketch. Returns `None` if it would be too large.
    fn new(width: u64, depth: u64) -> Option<CountMin> {
        let len = CountMin::bytes_len(width, depth)?;
        Some(CountMin {
            width,
            depth,
            count: 0,
            counters: Chunks::zeros(len),
        })
    }

    fn bytes_len(width: u64, depth: u64) -> Option<usize> {
        let len = usize::try_from(width.checked_mul(depth)?.checked_mul(4)?).ok()?;
        let is_sound = width > 0 && (1..=DEPTH_MAX).contains(&depth);
        (is_sound && len <= holdfast_engine::STR_BYTES_MAX).then_some(len)
    }

    /// Iterates over the index of the item's counter in each row.
    fn places<'a>(&self, item: &'a [u8]) -> impl Iterator<Item = usize> + use<'a> {
        let width = self.width;
        let place = move |row: u64| {
            let hash = murmur::hash32(item, row as u32);
            (u64::from(hash) % width + row * width) as usize
        };
        (0..self.depth).map(place)
    }

    /// Increments an item's count and returns its new estimate.
    fn add(&mut self, item: &[u8], by: u64) -> u32 {
        let more = u32::try_from(by).unwrap_or(u32::MAX);
        let places = self.places(item);
        self.count = self.count.wrapping_add(by);
        let least = if self.counters.count() == 1 {
            // Do the copy-on-write check only once, because it stalls on memory.
            let counters = self.counters.chunk_mut(0).as_chunks_mut::<4>().0;
            let add = |place: usize| {
                let new = u32::from_le_bytes(counters[place]).saturating_add(more);
                counters[place] = new.to_le_bytes();
                new
            };
            places.map(add).min()
        } else {
            let add = |place: usize| {
                let new = self.counters.number(place).saturating_add(more);
                self.counters.set_number(place, new);
                new
            };
            places.map(add).min()
        };
        least.unwrap_or(u32::MAX)
    }

    fn estimate(&self, item: &[u8]) -> u32 {
        let counters = self.places(item).map(|place| self.counters.number(place));
        counters.min().unwrap_or(0)
    }

    /// Returns the weighted sum of sketches with equal dimensions, or `None` if a counter would be
    /// out of range.
    fn merged(sources: &[(&CountMin, i64)]) -> Option<CountMin> {
        let (first, _) = sources.first()?;
        let mut merged = CountMin::new(first.width, first.depth)?;
        let count = sources.iter().try_fold(0_i64, |sum, (sketch, weight)| {
            sum.checked_add((sketch.count as i64).checked_mul(*weight)?)
        });
        merged.count = u64::try_from(count?).ok()?;
        let mut sums = vec![0_i64; CHUNK / 4];
        for chunk in 0..merged.counters.count() {
            sums.fill(0);
            for (sketch, weight) in sources {
                let Some(numbers) = sketch.counters.filled(chunk) else {
                    continue;
                };
                let numbers = numbers.as_chunks::<4>().0;
                for (sum, number) in sums.iter_mut().zip(numbers) {
                    let number = i64::from(u32::from_le_bytes(*number));
                    *sum = sum.checked_add(number.checked_mul(*weight)?)?;
                }
            }
            if sums.iter().all(|sum| *sum == 0) {
                continue;
            }
            let counters = merged.counters.chunk_mut(chunk).as_chunks_mut::<4>().0;
            for (counter, sum) in counters.iter_mut().zip(&sums) {
                *counter = u32::try_from(*sum).ok()?.to_le_bytes();
            }
        }
        Some(merged)
    }
}

impl Content for CountMin {
    fn encoding(&self) -> &'static str {
        "raw"
    }

    fn elements(&self) -> usize {
        self.counters.count()
    }

    fn full_bytes(&self) -> usize {
        self.counters.len()
    }

    fn memory(&self) -> usize {
        size_of::<Self>() + self.counters.memory()
    }

    fn discard(&mut self, elements: usize) -> bool {
        self.counters.discard(elements);
        self.counters.count() > 0
    }

    fn list_items(&self, window: &mut Window) {
        window.item(|it| it.add_numbers(&[self.width, self.depth, self.count]));
        self.counters.list_items(window);
    }

    fn digest(&self, digest: &mut ValueDigest) {
        for number in [self.width, self.depth, self.count] {
            digest.mix(&number.to_le_bytes());
        }
        self.counters.digest(digest);
    }
}

impl BoxedType for CountMin {
    const NAME: &'static str = "CMSk-TYPE";
    const VERSION: u16 = 0;
    const SHARES_PARTS: bool = true;

    fn save(&self, from: usize, out: &mut dyn SaveItems) -> Option<usize> {
        if from == 0 {
            for number in [self.width, self.depth, self.count] {
                out.integer(number);
            }
            out.begin_string(self.counters.len());
        }
        out.piece(self.counters.chunk(from));
        Some(from + 1).filter(|next| *next < self.counters.count())
    }

    fn load(version: u16, items: &mut dyn LoadItems) -> Result<Self, String> {
        if version > Self::VERSION {
            return Err(format!("a count-min sketch of version {version}"));
        }
        let (width, depth) = (items.integer()?, items.integer()?);
        let count = items.integer()?;
        let counters = Chunks::load(items)?;
        if CountMin::bytes_len(width, depth) != Some(counters.len()) {
            return Err("a count-min sketch with impossible numbers".into());
        }
        Ok(CountMin {
            width,
            depth,
            count,
            counters,
        })
    }
}

const NO_KEY: CmdError = CmdError::Static("CMS: key does not exist");
const OVERFLOW: CmdError = CmdError::Static("CMS: MERGE overflow");

fn create(engine: &mut Engine, call: &mut Call<'_>, width: u64, depth: u64) -> CmdResult {
    let key = call.arg(1);
    let too_large = "CMS: Insufficient memory to create the key";
    check_counters(call, (width, depth), 4, [too_large, "CMS: invalid depth"])?;
    let sketch = CountMin::new(width, depth).ok_or(CmdError::Static(too_large))?;
    check_new(call, &sketch)?;
    engine.write_or_create(call, key, || sketch)?;
    call.notify(EventClass::MODULE, "cms.init", key);
    call.modified(key, 1);
    call.reply_ok();
    DONE
}

fn check_absent(engine: &mut Engine, call: &mut Call<'_>) -> Result<(), CmdError> {
    match engine.exists(call, call.arg(1)) {
        true => Err(CmdError::Static("CMS: key already exists")),
        false => Ok(()),
    }
}

fn init_by_dim(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    check_absent(engine, call)?;
    let number = |at: usize, error| match int(call.arg(at), error)? {
        number @ 1.. => Ok(number as u64),
        _ => Err(CmdError::Static(error)),
    };
    let width = number(2, "CMS: invalid width")?;
    let depth = number(3, "CMS: invalid depth")?;
    create(engine, call, width, depth)
}

fn init_by_prob(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    check_absent(engine, call)?;
    let number = |at: usize, error| match double(call, call.arg(at), error)? {
        number if number > 0.0 && number < 1.0 => Ok(number),
        _ => Err(CmdError::Static(error)),
    };
    let error = number(2, "CMS: invalid overestimation value")?;
    let probability = number(3, "CMS: invalid prob value")?;
    let width = (2.0 / error).ceil() as u64;
    // RedisBloom computes this in single precision.
    let depth = libm::log10f(probability as f32) / libm::log10f(0.5);
    create(engine, call, width, depth.ceil() as u64)
}

fn incr_by(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    if !call.argv.len().is_multiple_of(2) {
        return Err(CmdError::wrong_arity("cms.incrby"));
    }
    let key = call.arg(1);
    let sketch = engine.write::<CountMin>(call, key)?.ok_or(NO_KEY)?;
    let pairs = call.argv[2..].as_chunks::<2>().0.iter();
    check_chunks(call, sketch, pairs.len() * sketch.depth as usize, 0)?;
    let mut increments = Vec::with_capacity(pairs.len());
    for pair in pairs {
        match int(pair[1], "CMS: Cannot parse number")? {
            ..0 => return Err(CmdError::Static("CMS: Number cannot be negative")),
            by => increments.push((pair[0], by as u64)),
        }
    }
    call.reply_array(increments.len());
    for (item, by) in &increments {
        match sketch.add(item, *by) {
            u32::MAX => call.reply.error(b"CMS: INCRBY overflow"),
            count => call.reply_int(count.into()),
        }
    }
    if increments.iter().any(|(_, by)| *by > 0) {
        call.notify(EventClass::MODULE, "cms.incrby", key);
        call.modified(key, increments.len() as u64);
    }
    DONE
}

fn query(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let sketch = engine.read::<CountMin>(call, call.arg(1))?;
    let sketch = sketch.ok_or(NO_KEY)?;
    let items = &call.argv[2..];
    call.reply_array(items.len());
    for item in items {
        call.reply_int(sketch.estimate(item).into());
    }
    DONE
}

fn merge(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let argv = call.argv;
    let key = argv[1];
    let target = engine.look::<CountMin>(call, key)?.ok_or(NO_KEY)?;
    let size = (target.width, target.depth);
    let keys_len = int(argv[2], "CMS: invalid numkeys")?;
    let rest = &argv[3..];
    let weights_at = rest
        .iter()
        .position(|it| it.eq_ignore_ascii_case(b"WEIGHTS"));
    let keys_len = usize::try_from(keys_len).unwrap_or(usize::MAX);
    let (keys, weights) = match weights_at {
        None if keys_len == rest.len() => (rest, None),
        None => return Err(CmdError::Static("CMS: wrong number of keys")),
        Some(at) if at == keys_len && rest.len() == 2 * at + 1 => {
            (&rest[..at], Some(&rest[at + 1..]))
        }
        Some(_) => return Err(CmdError::Static("CMS: wrong number of keys/weights")),
    };
    for key in keys {
        engine.touch_key(call, key);
    }
    // If a key is listed several times, its weights are summed.
    let mut sources = BTreeMap::new();
    for (at, key) in keys.iter().enumerate() {
        let weight = match weights {
            Some(weights) => int(weights[at], "CMS: invalid weight value")?,
            None => 1,
        };
        let source = engine.peek::<CountMin>(call, key)?.ok_or(NO_KEY)?;
        if (source.width, source.depth) != size {
            return Err(CmdError::Static("CMS: width/depth is not equal"));
        }
        let (_, sum) = sources.entry(*key).or_insert((source, 0_i64));
        *sum = sum.checked_add(weight).ok_or(OVERFLOW)?;
    }
    let sources: Vec<_> = sources.into_values().collect();
    call.check_room(sources.first().map_or(0, |it| it.0.full_bytes()))?;
    let merged = CountMin::merged(&sources).ok_or(OVERFLOW)?;
    if let Some(target) = engine.write::<CountMin>(call, key)? {
        *target = merged;
    }
    call.notify(EventClass::MODULE, "cms.merge", key);
    call.modified(key, 1);
    call.reply_ok();
    DONE
}

fn info(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let sketch = engine.read::<CountMin>(call, call.arg(1))?;
    let sketch = sketch.ok_or(NO_KEY)?;
    let facts = [
        ("width", sketch.width),
        ("depth", sketch.depth),
        ("count", sketch.count),
    ];
    call.reply_map(facts.len());
    for (name, fact) in facts {
        call.reply_simple(name);
        call.reply_int(fact as i64);
    }
    DONE
}

pub const COMMANDS: &[Command] = &ModuleCategory("cms").commands([
    Row::write("cms.incrby", -4, incr_by)
        .flags("denyoom")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key {item increment:int}<data>...")
        .docs("1.0.0", "O(N), where N is the number of items")
        .summary("Counts items in a count-min sketch."),
    Row::read("cms.info", 2, info)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key")
        .docs("1.0.0", "O(1)")
        .summary("Returns what is known of a count-min sketch."),
    Row::write("cms.initbydim", 4, init_by_dim)
        .flags("denyoom")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key width:int depth:int")
        .docs("1.0.0", "O(1)")
        .summary("Creates a count-min sketch of this size."),
    Row::write("cms.initbyprob", 4, init_by_prob)
        .flags("denyoom")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key error:double probability:double")
        .docs("1.0.0", "O(1)")
        .summary("Creates a count-min sketch with the given error bounds."),
    Row::write("cms.merge", -4, merge)
        .flags("denyoom")
        .keys(&[key_at(1, "RW update"), counted_keys(2, 1, "RO access")])
        .args("destination:key numkeys:int source:key#1... [WEIGHTS=weight:int...]")
        .docs("1.0.0", "O(N), where N is the number of sketches")
        .summary("Replaces a count-min sketch by the sum of others."),
    Row::read("cms.query", -3, query)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key item...")
        .docs("1.0.0", "O(N), where N is the number of items")
        .summary("Estimates how often items were counted in a count-min sketch."),
]);

holdfast_heap::relocate!(CountMin { counters });

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_saturate_and_sums_must_fit() {
        let mut sketch = CountMin::new(2, 2).expect("small");
        assert_eq!(sketch.add(b"a", 4_000_000_000), 4_000_000_000);
        let merged = |weights: [i64; 2]| {
            let sources = weights.map(|weight| (&sketch, weight));
            CountMin::merged(&sources).map(|sum| (sum.count, sum.estimate(b"a")))
        };
        assert_eq!(merged([1, 0]), Some((4_000_000_000, 4_000_000_000)));
        assert_eq!(merged([i64::MAX / 8_000_000_000, 0]), None);
        assert_eq!(merged([1, -2]), None);
        assert_eq!(merged([3, -2]), Some((4_000_000_000, 4_000_000_000)));
        assert_eq!(sketch.add(b"a", u64::MAX), u32::MAX);
        assert_eq!(
            (sketch.estimate(b"a"), sketch.estimate(b"none")),
            (u32::MAX, 0)
        );
    }
}
