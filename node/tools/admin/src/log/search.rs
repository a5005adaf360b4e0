//! Collects the writes that match a query, in bounded memory.

use super::flushes::Flushes;
use super::outline::{Outline, Transaction};
use super::skipped::Skipped;
use crate::common::selectors::Patterns;
use holdfast_engine::catalog::Scoped;
use holdfast_engine::{KEYS_EFFECT, Key, glob, key_slot};
use holdfast_feed::{Body, Position, Record, ShardSlots};
use holdfast_ids::{SLOTS, ShardId, SlotSet};
use holdfast_replay::{Effect, each_effect};
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, RangeInclusive};
use std::rc::Rc;

/// Limits on the part of a command that is kept.
const WORDS_MAX: usize = 6;
const WORD_BYTES_MAX: usize = 48;
const KEYS_MAX: usize = 100;
const KEY_BYTES_MAX: usize = 8 << 10;

/// A command without keys is sent to each shard separately, presumably within this time.
pub const SPREAD_MS_MAX: u64 = 300_000;

/// Log commands that are not writes of clients.
const INTERNAL: [&[u8]; 5] = [b"PING", b"REPLCONF", b"MULTI", b"EXEC", KEYS_EFFECT];

/// Commands that only remove keys from their database.
const DELETIONS: [&str; 3] = ["del", "unlink", "move"];

/// Commands that can be undone for only some of their keys. Others may move data between keys.
const SEPARABLE: [&str; 7] = [
    "del",
    "unlink",
    "mset",
    "msetex",
    "msetnx",
    "json.mset",
    "ts.madd",
];

#[derive(Default)]
pub struct Query {
    /// A pattern for the command's name.
    pub command: String,
    pub patterns: Patterns,
    pub since_ms: Option<u64>,
    pub until_ms: u64,
    pub limit: usize,
    pub skips_damage: bool,
}

impl Query {
    /// Returns the words that say that a restore is limited to the patterns.
    pub fn scope(&self) -> &'static str {
        match self.patterns.is_empty() {
            true => "",
            false => " for the matching keys",
        }
    }
}

/// What the list shows of a hit, in addition to its time and position.
pub struct Row {
    pub has_time: bool,
    pub db: u16,
    pub words: Vec<Vec<u8>>,
}

/// A matching write. Hits are ordered by time.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hit {
    /// If its record has no time, that of the closest earlier one that has.
    pub time_ms: u64,
    pub position: Position,
    pub db: u16,
    /// The start of the command, whose name is in upper case.
    pub words: Vec<Vec<u8>>,
    /// The ranges of slots that the shard owned.
    pub slots: Rc<[(u16, u16)]>,
    /// The selected keys in `db` that it or earlier hits of its transaction may have changed. `None`
    /// if a command line cannot name them, or if they may be in another database.
    pub keys: Option<Vec<Vec<u8>>>,
    /// Whether those keys were only deleted, so that an undo need not overwrite any.
    pub only_deletes: bool,
    /// Set if it is one of several effects of a transaction, a script or a single command.
    pub transaction: Option<Transaction>,
    /// Whether a snapshot precedes the write.
    pub can_be_undone: bool,
    /// Whether this is a flush that deleted nothing, because only flushes followed an earlier one.
    pub repeats: bool,
}

impl Hit {
    /// Returns where a restore before it stops: at its position, or at that of its `MULTI`.
    pub fn start(&self) -> Position {
        let multi = self.transaction.map(|it| self.position.at(it.first));
        multi.unwrap_or(self.position)
    }

    pub fn is_flush(&self) -> bool {
        self.words[0].starts_with(b"FLUSH")
    }

    /// Returns whether the command has no keys. In a cluster, it is then sent to each shard.
    pub fn is_keyless(&self) -> bool {
        self.keys.as_ref().is_some_and(Vec::is_empty)
    }

    /// Adds the keys of an earlier hit.
    fn include(&mut self, earlier: &Hit) {
        self.only_deletes &= earlier.only_deletes;
        let both = earlier.keys.clone().zip(self.keys.take());
        self.keys = both.and_then(|(mut all, mut keys)| {
            keys.retain(|key| !all.contains(key));
            all.extend(keys);
            (earlier.db == self.db && can_be_named(&all)).then_some(all)
        });
    }
}

/// Returns the slots that the hits' shards owned.
pub fn slots_of(hits: &[&Hit]) -> SlotSet {
    SlotSet::from_ranges(hits.iter().flat_map(|it| it.slots.iter().copied()))
}

/// The data that a restore selects, given some hits.
#[derive(Clone, Copy)]
pub enum Point {
    /// The state before them.
    Before,
    /// What they deleted.
    Flushed,
    /// The state at this time.
    Until(u64),
}

/// Returns whether the keys fit in a command line, whose arguments cannot contain a NUL byte.
fn can_be_named(keys: &[impl AsRef<[u8]>]) -> bool {
    keys.len() <= KEYS_MAX
        && keys.iter().all(|key| !key.as_ref().contains(&0))
        && keys.iter().map(|it| it.as_ref().len()).sum::<usize>() <= KEY_BYTES_MAX
}

/// The state of the search in one shard's log.
pub struct Cursor {
    shard: ShardId,
    /// The index of the oldest snapshot.
    snapshot: Option<u64>,
    /// Writes to these slots are copies from another shard.
    hidden: SlotSet,
    slots: Rc<[(u16, u16)]>,
    time_ms: u64,
    /// The database of each matching flush since the last other write. `None` stands for all.
    flushed: BTreeSet<Option<u16>>,
    /// The last hit with keys that belongs to a transaction.
    joined: Option<Rc<Hit>>,
}

impl Cursor {
    pub fn new(shard: ShardId, slots: &ShardSlots, snapshot: Option<Position>) -> Cursor {
        Cursor {
            shard,
            snapshot: snapshot.map(|it| it.index),
            hidden: slots.hidden(),
            slots: slots.owned().ranges().collect(),
            time_ms: 0,
            flushed: BTreeSet::new(),
            joined: None,
        }
    }

    /// A restore cannot stop within a transaction, so an undo covers its earlier hits too.
    fn join_transaction(&mut self, mut hit: Hit) -> Rc<Hit> {
        if hit.transaction.is_none() || hit.is_keyless() {
            return Rc::new(hit);
        }
        if let Some(earlier) = self.joined.as_ref().filter(|it| it.start() == hit.start()) {
            hit.include(earlier);
        }
        self.joined.insert(Rc::new(hit)).clone()
    }
}

#[derive(Default)]
pub struct Search {
    pub query: Query,
    /// The latest hits, up to the query's limit, by time and position.
    pub rows: BTreeMap<(u64, Position), Row>,
    pub has_more: bool,
    /// The first and the last hit of each shard. A flush that repeats the previous write deletes
    /// nothing, and does not count.
    pub bounds: BTreeMap<ShardId, [Rc<Hit>; 2]>,
    pub flushes: Flushes,
    /// The times at which the source has all shards.
    pub covered_ms: Option<Vec<RangeInclusive<u64>>>,
    /// Up to this time, one shard held all keys, whatever its slots.
    pub server_until_ms: Option<u64>,
    /// When each shard last handed slots to one whose log was searched.
    pub hand_offs_ms: BTreeMap<ShardId, u64>,
    /// The time and position of the last `SWAPDB`, whether or not it matches.
    pub swap: Option<(u64, Position)>,
    pub skipped: Skipped,
}

impl Search {
    /// Returns whether the source has all shards at a time, or `None` if it has no limits.
    pub fn covers(&self, time_ms: u64) -> Option<bool> {
        let ranges = self.covered_ms.as_ref()?;
        Some(ranges.iter().any(|it| it.contains(&time_ms)))
    }

    /// Returns the time of a `SWAPDB` after `point`. Database numbers then meant other databases,
    /// so that data must not be sent to the server.
    pub fn swap_after(&self, hits: &[&Hit], point: Point) -> Option<u64> {
        let swap @ (time_ms, _) = self.swap?;
        let follows = match point {
            Point::Before => hits.iter().any(|it| (it.time_ms, it.start()) <= swap),
            Point::Flushed => hits.iter().any(|it| (it.time_ms, it.position) <= swap),
            Point::Until(until_ms) => until_ms < time_ms,
        };
        follows.then_some(time_ms)
    }

    /// Examines the next record of a log. Logs may overlap.
    pub fn add(&mut self, cursor: &mut Cursor, record: &Record) -> Result<(), String> {
        cursor.time_ms = record.time_ms.unwrap_or(cursor.time_ms);
        let times_ms = self.query.since_ms.unwrap_or(0)..=self.query.until_ms;
        match &record.body {
            Body::Slots(change) => {
                cursor.hidden = change.state.hidden();
                cursor.flushed.clear();
                cursor.slots = change.state.owned().ranges().collect();
                if let Some(peer) = change.peer.filter(|_| !change.gained.is_empty()) {
                    let time_ms = self.hand_offs_ms.entry(peer).or_default();
                    *time_ms = cursor.time_ms.max(*time_ms);
                }
            }
            Body::Effects(_) if record.time_ms.is_some_and(|it| !times_ms.contains(&it)) => {}
            Body::Effects(effects) => {
                let outline = LazyCell::new(|| Outline::of(effects));
                let read = each_effect(effects, |effect| {
                    self.add_effect(cursor, record, effect, &outline);
                    Ok(())
                });
                read.map_err(|error| format!("{}: {error}", record.end(cursor.shard)))?;
            }
        }
        Ok(())
    }

    fn add_effect(
        &mut self,
        cursor: &mut Cursor,
        record: &Record,
        effect: Effect<'_>,
        outline: &impl Deref<Target = Outline>,
    ) {
        let (argv, patterns) = (effect.argv, &self.query.patterns);
        let (time_ms, is_flush) = (cursor.time_ms, effect.is_flush());
        let position = record.end(cursor.shard).at(effect.place);
        if is_version_change(argv) {
            return;
        }
        if effect.is("swapdb") {
            self.swap = self.swap.max(Some((time_ms, position)));
        }
        if !is_flush && !is_one_of(effect, &["multi", "exec"]) {
            cursor.flushed.clear();
        }
        let name = match effect.is("del") && outline.departures.contains(&effect.place) {
            true => b"MIGRATE",
            false => argv[0],
        };
        if !glob::matches_nocase(self.query.command.as_bytes(), name) {
            let flush_ms = is_flush.then_some(time_ms);
            self.flushes.unmatched_ms = self.flushes.unmatched_ms.max(flush_ms);
            return;
        }
        let mut keys = written_keys(effect);
        let is_selected = match keys.first() {
            Some(key) if cursor.hidden.contains(key_slot(key)) => false,
            Some(_) => keys.iter().any(|key| patterns.select(key)),
            None => patterns.is_empty() || is_flush || effect.is("swapdb"),
        };
        if !is_selected || is_one_of(effect, &INTERNAL) {
            return;
        }
        if is_one_of(effect, &SEPARABLE) {
            keys.retain(|key| patterns.select(key));
        }
        let names_db =
            effect.is("copy") && argv.iter().skip(3).any(|it| it.eq_ignore_ascii_case(b"db"));
        let has_names = !names_db && can_be_named(&keys);
        let db = effect.is("flushdb").then_some(effect.db);
        let hit = Hit {
            time_ms,
            position,
            db: effect.db,
            words: abbreviated(name, argv),
            slots: match Some(time_ms) <= self.server_until_ms {
                true => [(0, SLOTS - 1)].into(),
                false => cursor.slots.clone(),
            },
            keys: has_names.then(|| keys.iter().map(|key| key.to_vec()).collect()),
            only_deletes: is_one_of(effect, &DELETIONS),
            transaction: outline.transaction_at(effect.place),
            can_be_undone: cursor.snapshot.is_some_and(|index| index < record.index),
            repeats: is_flush && (cursor.flushed.contains(&None) || !cursor.flushed.insert(db)),
        };
        self.insert(cursor.join_transaction(hit), record.time_ms.is_some());
    }

    fn insert(&mut self, hit: Rc<Hit>, has_time: bool) {
        let bounds = self.bounds.entry(hit.position.shard);
        let [first, last] = bounds.or_insert_with(|| [hit.clone(), hit.clone()]);
        if hit < *first {
            *first = hit.clone();
        } else if hit > *last && !hit.repeats {
            *last = hit.clone();
        }
        if hit.is_flush() {
            self.flushes.insert(&hit);
        }
        let row = Row {
            has_time,
            db: hit.db,
            words: hit.words.clone(),
        };
        self.rows.insert((hit.time_ms, hit.position), row);
        if self.rows.len() > self.query.limit {
            self.rows.pop_first();
            self.has_more = true;
        }
    }
}

fn is_one_of(effect: Effect<'_>, names: &[impl AsRef<[u8]>]) -> bool {
    names.iter().any(|name| effect.is(name))
}

/// Returns the search definition that a command stores or deletes.
fn definition_in<'a>(argv: &[&'a [u8]]) -> Option<Scoped<'a>> {
    match *argv {
        [b"FT._DEFINE", b"LOAD", _, text] => Scoped::parse(text),
        [b"FT._DEFINE", b"DELETE", name] => Scoped::split_name(name).map(|(db, name)| Scoped {
            db,
            name,
            body: b"",
        }),
        _ => None,
    }
}

/// A cluster logs a new version of its search definitions after each change, including a flush.
fn is_version_change(argv: &[&[u8]]) -> bool {
    definition_in(argv).is_some_and(|it| holdfast_search::is_version_record(&it))
}

pub(crate) fn written_keys(effect: Effect<'_>) -> Vec<&[u8]> {
    let mut keys = Vec::new();
    if let Some(spec) = effect.spec() {
        // This fails only after the last key, if optional ones are absent.
        let _ = spec.each_key(effect.argv, &mut |at, flags| {
            keys.extend(effect.argv.get(at).filter(|_| !flags.has(Key::RO)));
        });
    }
    keys
}

fn abbreviated(name: &[u8], argv: &[&[u8]]) -> Vec<Vec<u8>> {
    // A definition is binary, and its name starts with a type tag.
    let readable = definition_in(argv).and_then(|it| Some([name, argv[1], it.name.get(1..)?]));
    let argv = readable.as_ref().map_or(argv, |it| it);
    let shorten = |word: &&[u8]| match word.len() > WORD_BYTES_MAX {
        true => [&word[..WORD_BYTES_MAX], b"..."].concat(),
        false => word.to_vec(),
    };
    let mut words: Vec<_> = argv.iter().take(WORDS_MAX).map(shorten).collect();
    words[0] = name.to_ascii_uppercase();
    words.extend((argv.len() > WORDS_MAX).then(|| b"...".to_vec()));
    words
}
