//! `TOPK.*`: tracks the most frequent items with the HeavyKeeper algorithm, as RedisBloom does.
//!
//! An item maps to one bucket per row. If that bucket belongs to another item, its count decays
//! probabilistically until the new item takes it over. The random state is stored in the value, so
//! replicas that execute the same commands stay identical.

use holdfast_engine::boxed::{BoxedType, LoadItems, SaveItems};
use holdfast_engine::compare::Window;
use holdfast_engine::digest::ValueDigest;
use holdfast_engine::rows::{ModuleCategory, Row, key_at};
use holdfast_engine::{Call, CmdError, CmdResult, Command, Content, DONE, Engine, EventClass, Rng};

use crate::chunks::Chunks;
use crate::rows::{check_chunks, check_counters, check_new, double, int, reply_flag};
use crate::{murmur, power};

/// Maximum k. Each added item may be searched for linearly among the k entries.
const K_MAX: i64 = 100_000;
/// Maximum number of rows in a list that is loaded from a file.
const DEPTH_MAX: u64 = 1 << 12;
const INCREMENT_MAX: i64 = 100_000;

#[derive(Clone, Debug)]
pub struct TopK {
    width: u32,
    depth: u32,
    decay: f64,
    /// The buckets in row-major order, each a `u32` fingerprint and a `u32` count.
    buckets: Chunks,
    /// A min-heap by count. Unused entries have count 0.
    heap: Vec<Entry>,
    /// The state of the random number generator.
    chance: u64,
}

#[derive(Clone, Debug, Default)]
struct Entry {
    fingerprint: u32,
    count: u32,
    item: Box<[u8]>,
}

fn fingerprint(item: &[u8]) -> u32 {
    murmur::hash32(item, 1919)
}

impl TopK {
    fn new(k: usize, width: u64, depth: u64, decay: f64) -> Option<TopK> {
        Some(TopK {
            buckets: Chunks::zeros(TopK::bytes_len(width, depth)?),
            width: width as u32,
            depth: depth as u32,
            decay,
            heap: vec![Entry::default(); k],
            chance: 0,
        })
    }

    fn bytes_len(width: u64, depth: u64) -> Option<usize> {
        let len = usize::try_from(width.checked_mul(depth)?.checked_mul(8)?).ok()?;
        let is_sound = width > 0 && (1..=DEPTH_MAX).contains(&depth);
        (is_sound && len <= holdfast_engine::STR_BYTES_MAX).then_some(len)
    }

    /// Iterates over the item's bucket in each row, as the index of the fingerprint. The count is
    /// at the next index.
    fn places<'a>(&self, item: &'a [u8]) -> impl Iterator<Item = usize> + use<'a> {
        let width = self.width;
        let place = move |row: u32| {
            let column = murmur::hash32(item, row) % width;
            (row as usize * width as usize + column as usize) * 2
        };
        (0..self.depth).map(place)
    }

    /// Decays a bucket's `count` for `others` occurrences of a different item. Returns the
    /// remaining count and, if that is 0, the count with which the new item takes over.
    ///
    /// High counts decay in steps, within which the probability is nearly constant, so this takes
    /// at most a few hundred iterations.
    fn decayed(&mut self, mut count: u32, mut others: u32) -> (u32, u32) {
        while count > 0 {
            let chance = power(self.decay, count);
            if chance < f64::MIN_POSITIVE {
                return (count, 0);
            }
            let successes = f64::from(others) * chance;
            let step = (count / 32).min((successes / 2.0) as u32).max(1);
            // The number of occurrences needed for the next decrement, drawn from a geometric
            // distribution as if each were tried individually. For a step of several decrements,
            // use the expected value.
            let tries = if step > 1 {
                (f64::from(step) / power(self.decay, count - step / 2)).ceil()
            } else if chance >= 1.0 {
                1.0
            } else {
                let mut rng = Rng::new(self.chance);
                self.chance = rng.next_u64();
                let drawn = 1.0 - rng.unit();
                (libm::log(drawn) / libm::log1p(-chance)).floor() + 1.0
            };
            if tries > f64::from(others) {
                return (count, 0);
            }
            others -= tries as u32;
            count -= step;
        }
        // The occurrence that caused the last decrement also counts for the new item.
        (0, others + 1)
    }

    fn position(&self, item: &[u8], fingerprint: u32) -> Option<usize> {
        let is_it = |entry: &Entry| {
            entry.fingerprint == fingerprint && entry.count > 0 && *entry.item == *item
        };
        self.heap.iter().rposition(is_it)
    }

    /// Counts an item. Returns the item that it displaces from the top k, if any.
    fn add(&mut self, item: &[u8], by: u32) -> Option<Box<[u8]>> {
        let fingerprint = fingerprint(item);
        let mut most = 0;
        for place in self.places(item) {
            let old = self.buckets.number(place + 1);
            let count = if old == 0 {
                by
            } else if self.buckets.number(place) == fingerprint {
                old.saturating_add(by)
            } else {
                match self.decayed(old, by) {
                    (0, left) => left,
                    (left, _) => {
                        if left != old {
                            self.buckets.set_number(place + 1, left);
                        }
                        continue;
                    }
                }
            };
            self.buckets.set_number(place, fingerprint);
            self.buckets.set_number(place + 1, count);
            most = most.max(count);
        }
        if most == 0 || most < self.heap.first()?.count {
            return None;
        }
        if let Some(at) = self.position(item, fingerprint) {
            self.heap[at].count = most;
            self.sift_down(at);
            return None;
        }
        let new = Entry {
            fingerprint,
            count: most,
            item: item.into(),
        };
        let old = std::mem::replace(self.heap.first_mut()?, new);
        self.sift_down(0);
        (old.count > 0).then_some(old.item)
    }

    /// Restores the heap order after the count at index `at` has increased.
    fn sift_down(&mut self, mut at: usize) {
        // The first swap also happens for equal counts, which reproduces RedisBloom's ordering.
        let mut passes_equal = true;
        loop {
            let below = 2 * at + 1..(2 * at + 3).min(self.heap.len());
            let Some(least) = below.min_by_key(|at| self.heap[*at].count) else {
                return;
            };
            let (count, other) = (self.heap[at].count, self.heap[least].count);
            if other > count || other == count && !passes_equal {
                return;
            }
            passes_equal = false;
            self.heap.swap(at, least);
            at = least;
        }
    }

    fn count(&self, item: &[u8]) -> u32 {
        let fingerprint = fingerprint(item);
        let least = self.heap.first().map_or(0, |entry| entry.count);
        let is_listed = self.position(item, fingerprint).is_some();
        let own = |place: &usize| self.buckets.number(*place) == fingerprint;
        let counts = self.places(item).filter(own);
        let counts = counts.map(|place| self.buckets.number(place + 1));
        let counts = counts.filter(|count| !is_listed || *count >= least);
        counts.max().unwrap_or(0)
    }

    /// Returns the entries, most frequent first.
    fn list(&self) -> Vec<&Entry> {
        let listed = self.heap.iter().filter(|entry| entry.count > 0);
        let mut list: Vec<&Entry> = listed.collect();
        list.sort_by_key(|entry| std::cmp::Reverse(entry.count));
        list
    }
}

impl Content for TopK {
    fn encoding(&self) -> &'static str {
        "raw"
    }

    fn elements(&self) -> usize {
        self.buckets.count() + self.heap.len()
    }

    fn full_bytes(&self) -> usize {
        self.buckets.len().max(self.memory())
    }

    fn memory(&self) -> usize {
        let items = self.heap.iter().map(|entry| entry.item.len());
        let entries = self.heap.capacity() * size_of::<Entry>() + items.sum::<usize>();
        size_of::<Self>() + self.buckets.memory() + entries
    }

    fn discard(&mut self, elements: usize) -> bool {
        let elements = elements - self.buckets.discard(elements);
        let left = self.heap.len().saturating_sub(elements);
        self.heap.truncate(left);
        self.buckets.count() > 0 || left > 0
    }

    fn list_items(&self, window: &mut Window) {
        self.buckets.list_items(window);
        window.items(self.heap.len(), |window, index| {
            window.add(&self.heap[index].count.to_le_bytes());
            window.add(&self.heap[index].item);
        });
    }

    fn digest(&self, digest: &mut ValueDigest) {
        digest.mix(&self.width.to_le_bytes());
        digest.mix(&self.depth.to_le_bytes());
        digest.mix(&self.decay.to_le_bytes());
        digest.mix(&self.chance.to_le_bytes());
        self.buckets.digest(digest);
        for entry in &self.heap {
            digest.mix(&entry.count.to_le_bytes());
            digest.mix(&entry.item);
        }
    }
}

/// Size of a serialized heap entry. RedisBloom writes its in-memory struct: fingerprint, item
/// length, pointer, count and padding. Readers ignore the pointer, so the first entry's pointer
/// field stores [`TopK::chance`].
const ENTRY: usize = 24;

/// Number of items to write per save step.
const PART: usize = 256;

impl BoxedType for TopK {
    const NAME: &'static str = "TopK-TYPE";
    const VERSION: u16 = 0;
    const SHARES_PARTS: bool = true;

    fn save(&self, from: usize, out: &mut dyn SaveItems) -> Option<usize> {
        let chunks = self.buckets.count();
        if from == 0 {
            out.integer(self.heap.len() as u64);
            out.integer(self.width.into());
            out.integer(self.depth.into());
            out.double(self.decay);
            out.begin_string(self.buckets.len());
        }
        if from < chunks {
            out.piece(self.buckets.chunk(from));
            return Some(from + 1);
        }
        if from == chunks {
            out.begin_string(self.heap.len() * ENTRY);
            let mut chance = self.chance;
            for entry in &self.heap {
                let mut bytes = [0; ENTRY];
                bytes[..4].copy_from_slice(&entry.fingerprint.to_le_bytes());
                bytes[4..8].copy_from_slice(&(entry.item.len() as u32).to_le_bytes());
                bytes[8..16].copy_from_slice(&std::mem::take(&mut chance).to_le_bytes());
                bytes[16..20].copy_from_slice(&entry.count.to_le_bytes());
                out.piece(&bytes);
            }
            return Some(from + 1);
        }
        let first = from - chunks - 1;
        let part = self.heap.iter().skip(first).take(PART);
        for entry in part {
            // Items are saved as NUL-terminated C strings.
            out.begin_string(entry.item.len() + 1);
            out.piece(&entry.item);
            out.piece(&[0]);
        }
        (first + PART < self.heap.len()).then_some(from + PART)
    }

    fn load(version: u16, items: &mut dyn LoadItems) -> Result<Self, String> {
        if version > Self::VERSION {
            return Err(format!("a top-k list of version {version}"));
        }
        let impossible = || "a top-k list with impossible numbers".to_owned();
        let (k, width, depth) = (items.integer()?, items.integer()?, items.integer()?);
        let decay = items.double()?;
        let buckets = Chunks::load(items)?;
        let is_sound = TopK::bytes_len(width, depth) == Some(buckets.len())
            && u32::try_from(width).is_ok()
            && decay > 0.0
            && decay <= 1.0;
        let entries = items.string()?.into_owned();
        let (entries, rest) = entries.as_chunks::<ENTRY>();
        if !is_sound || !rest.is_empty() || entries.is_empty() || entries.len() as u64 != k {
            return Err(impossible());
        }
        let word = |entry: &[u8; ENTRY], at: usize| {
            let word = entry[at..].first_chunk();
            word.copied().map_or(0, u32::from_le_bytes)
        };
        let chance = u64::from(word(&entries[0], 8)) | u64::from(word(&entries[0], 12)) << 32;
        let mut heap: Vec<Entry> = entries
            .iter()
            .map(|entry| Entry {
                fingerprint: word(entry, 0),
                count: word(entry, 16),
                item: Box::default(),
            })
            .collect();
        for entry in &mut heap {
            let item = items.string()?;
            let item = item.strip_suffix(&[0]).ok_or_else(impossible)?;
            if entry.count > 0 {
                entry.item = item.into();
            }
        }
        Ok(TopK {
            width: width as u32,
            depth: depth as u32,
            decay,
            buckets,
            heap,
            chance,
        })
    }
}

const NO_KEY: CmdError = CmdError::Static("TopK: key does not exist");

fn reserve(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    if !matches!(call.argv.len(), 3 | 6) {
        return Err(CmdError::wrong_arity("topk.reserve"));
    }
    let key = call.arg(1);
    if engine.exists(call, key) {
        return Err(CmdError::Static("TopK: key already exists"));
    }
    let number = |at: usize, most: i64, error| match int(call.arg(at), error)? {
        number if (1..=most).contains(&number) => Ok(number as u64),
        _ => Err(CmdError::Static(error)),
    };
    let k = number(2, K_MAX, "TopK: invalid k")?;
    let (width, depth, decay) = match call.argv.len() {
        3 => (8, 7, 0.9),
        _ => {
            let width = number(3, u32::MAX.into(), "TopK: invalid width")?;
            let depth = number(4, u32::MAX.into(), "TopK: invalid depth")?;
            let error = "TopK: invalid decay value. must be '<= 1' & '> 0'";
            match double(call, call.arg(5), error)? {
                decay if decay > 0.0 && decay <= 1.0 => (width, depth, decay),
                _ => return Err(CmdError::Static(error)),
            }
        }
    };
    let too_large = "ERR Insufficient memory to create topk data structure";
    check_counters(call, (width, depth), 8, [too_large, "TopK: invalid depth"])?;
    let list = TopK::new(k as usize, width, depth, decay).ok_or(CmdError::Static(too_large))?;
    check_new(call, &list)?;
    engine.write_or_create(call, key, || list)?;
    call.notify(EventClass::MODULE, "topk.reserve", key);
    call.modified(key, 1);
    call.reply_ok();
    DONE
}

fn reply_item(call: &mut Call<'_>, item: Option<&[u8]>) {
    match item {
        Some(item) => call.reply_bulk(item),
        None => call.reply_null(),
    }
}

fn add(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, items) = (call.arg(1), &call.argv[2..]);
    let list = engine.write::<TopK>(call, key)?.ok_or(NO_KEY)?;
    check_chunks(call, list, call.argv.len() * list.depth as usize, 0)?;
    call.reply_array(items.len());
    for item in items {
        reply_item(call, list.add(item, 1).as_deref());
    }
    call.notify(EventClass::MODULE, "topk.add", key);
    call.modified(key, items.len() as u64);
    DONE
}

fn incr_by(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    if !call.argv.len().is_multiple_of(2) {
        return Err(CmdError::wrong_arity("topk.incrby"));
    }
    let key = call.arg(1);
    let list = engine.write::<TopK>(call, key)?.ok_or(NO_KEY)?;
    check_chunks(call, list, call.argv.len() * list.depth as usize, 0)?;
    let pairs = call.argv[2..].as_chunks::<2>().0.iter();
    let sound = |pair: &&[&[u8]; 2]| {
        let by = holdfast_resp::parse_i64(pair[1]);
        by.is_some_and(|by| (0..=INCREMENT_MAX).contains(&by))
    };
    // Pairs before the first invalid increment are still applied.
    let taken = pairs.clone().take_while(sound).count();
    call.reply_array(pairs.len().min(taken + 1));
    for pair in pairs.clone().take(taken) {
        let by = holdfast_resp::parse_i64(pair[1]).unwrap_or(0);
        reply_item(call, list.add(pair[0], by as u32).as_deref());
    }
    if taken < pairs.len() {
        let error = b"TopK: increment must be an integer greater or equal to 0 and smaller or equal to 100,000";
        call.reply.error(error);
    }
    if taken > 0 {
        if taken < pairs.len() {
            call.rewrite(&call.argv[..2 + 2 * taken]);
        }
        call.notify(EventClass::MODULE, "topk.incrby", key);
        call.modified(key, taken as u64);
    }
    DONE
}

fn query(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let list = engine.read::<TopK>(call, call.arg(1))?.ok_or(NO_KEY)?;
    let items = &call.argv[2..];
    call.reply_array(items.len());
    for item in items {
        let there = list.position(item, fingerprint(item)).is_some();
        reply_flag(call, there);
    }
    DONE
}

fn count(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let list = engine.read::<TopK>(call, call.arg(1))?.ok_or(NO_KEY)?;
    let items = &call.argv[2..];
    call.reply_array(items.len());
    for item in items {
        call.reply_int(list.count(item).into());
    }
    DONE
}

fn list(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let with_counts = match &call.argv[2..] {
        [] => false,
        [word] if word.eq_ignore_ascii_case(b"WITHCOUNT") => true,
        [_] => return Err(CmdError::Static("WITHCOUNT keyword expected")),
        _ => return Err(CmdError::wrong_arity("topk.list")),
    };
    let list = engine.read::<TopK>(call, call.arg(1))?.ok_or(NO_KEY)?;
    let list = list.list();
    call.reply_array(list.len() * (1 + usize::from(with_counts)));
    for entry in list {
        call.reply_bulk(&entry.item);
        if with_counts {
            call.reply_int(entry.count.into());
        }
    }
    DONE
}

fn info(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let list = engine.read::<TopK>(call, call.arg(1))?.ok_or(NO_KEY)?;
    call.reply_map(4);
    let facts = [
        ("k", list.heap.len()),
        ("width", list.width as usize),
        ("depth", list.depth as usize),
    ];
    for (name, fact) in facts {
        call.reply_simple(name);
        call.reply_len(fact);
    }
    call.reply_simple("decay");
    call.reply_double(list.decay);
    DONE
}

const MANY: &str = "O(N*K), where N is the number of items and K the length of the list";

pub const COMMANDS: &[Command] = &ModuleCategory("topk").commands([
    Row::write("topk.add", -3, add)
        .flags("denyoom")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key item...")
        .docs("1.0.0", MANY)
        .summary(
            "Counts items once each. Returns those that leave the list of the most frequent ones.",
        ),
    Row::read("topk.count", -3, count)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key item...")
        .docs("1.0.0", MANY)
        .summary("Estimates how often items were counted."),
    Row::write("topk.incrby", -4, incr_by)
        .flags("denyoom")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key {item increment:int}<data>...")
        .docs("1.0.0", MANY)
        .summary("Counts items. Returns those that leave the list of the most frequent ones."),
    Row::read("topk.info", 2, info)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key")
        .docs("1.0.0", "O(1)")
        .summary("Returns what a list of the most frequent items was created with."),
    Row::read("topk.list", -2, list)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key [WITHCOUNT]")
        .docs("1.0.0", "O(K*log(K)), where K is the length of the list")
        .summary("Returns the most frequent items."),
    Row::read("topk.query", -3, query)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key item...")
        .docs("1.0.0", MANY)
        .summary("Determines whether items are among the most frequent ones."),
    Row::write("topk.reserve", -3, reserve)
        .flags("denyoom")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key topk:int [{width:int depth:int decay:double}<size>]")
        .docs("1.0.0", "O(1)")
        .summary("Creates a list of the most frequent items."),
]);

holdfast_heap::relocate! {
    TopK { buckets, heap }
    Entry { item }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_items_are_found_among_many() {
        let mut list = TopK::new(10, 200, 5, 0.9).expect("small");
        let mut rng = Rng::new(1);
        for _ in 0..50_000 {
            let n = rng
                .below(10_000)
                .min(rng.below(10_000))
                .min(rng.below(10_000));
            list.add(&n.to_le_bytes(), 1);
            list.add(&rng.below(10).to_le_bytes()[..7], 1);
        }
        let found = list.list();
        assert!(found.iter().all(|entry| entry.item.len() == 7), "{found:?}");
        for entry in found {
            assert!((4000..6000).contains(&entry.count), "{entry:?}");
            assert_eq!(list.count(&entry.item), entry.count);
        }
    }

    /// On average, one large increment has the same effect as many single increments.
    #[test]
    fn counts_decay_by_chance() {
        let mut list = TopK::new(1, 1, 1, 0.9).expect("small");
        let mean = |list: &mut TopK, by: u32, times: u32| {
            let mut sum = 0;
            for _ in 0..2000 {
                let (mut count, mut left) = (10, 0);
                for _ in 0..times {
                    if count > 0 {
                        (count, left) = list.decayed(count, by);
                    }
                }
                sum += i64::from(count) - i64::from(left.min(1));
            }
            sum as f64 / 2000.0
        };
        let (together, single) = (mean(&mut list, 12, 1), mean(&mut list, 1, 12));
        assert!((together - single).abs() < 0.25, "{together} {single}");
        assert!((1.0..7.0).contains(&together), "{together}");
        list.decay = 1.0;
        assert_eq!(list.decayed(5, 3), (2, 0));
        assert_eq!(list.decayed(5, 7), (0, 3));
        assert_eq!(list.decayed(90_000, 100_000), (0, 10_001));
        // Expected remaining count: ln(e² - 5) / 0.0001.
        list.decay = 0.9999;
        for _ in 0..100 {
            let (left, _) = list.decayed(20_000, 50_000);
            assert!((8200..9200).contains(&left), "{left}");
        }
    }
}
