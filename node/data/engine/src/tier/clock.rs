//! Selects the values to spill with a two-handed CLOCK over the hash tables.
//!
//! The front hand serializes the values that have no location. The back hand frees cached values,
//! but a value that commands have used repeatedly survives a few of its revolutions. Neither needs a
//! hook on writes or memory per key. A third hand only counts the values that cannot spill.
//!
//! Budgets are in visited entries, which take about 20 ns each.

use std::sync::Arc;

use super::location::{can_spill, has_field_ttl, may_be_cold};
use super::pins::Pins;
use super::{ColdKey, Handle, RECORD_BYTES_MAX, Record, SegmentState, Summary};
use crate::derived::States;
use crate::engine::Engine;
use crate::garbage::Garbage;
use crate::keyspace::entry::Entry;
use crate::keyspace::hash::KeyHasher;
use crate::keyspace::slabs::Slabs;
use crate::keyspace::{Db, place};
use crate::snapshot::Snapshots;
use crate::value::{Type, ValueRef};

/// A record repeats its key, so the value of a longer key stays resident.
const KEY_BYTES_MAX: usize = 64 << 10;
/// Strings from this size on are shared with the sink instead of being copied.
const SHARED_BYTES_MIN: usize = 256 << 10;
/// Budget cost of serializing, freeing or listing a value, in addition to that of its size.
const VALUE_COST: usize = 8;
/// Number of copied bytes, and of measured or freed elements, that cost as much as one entry.
const BYTES_PER_COST: usize = 64;
const ELEMENTS_PER_COST: usize = 128;
const NS_PER_COST: usize = 20;

/// Writes values to segments.
pub trait SpillSink {
    /// Appends a record to a segment that is being written, or returns `None` if there is no room
    /// now. `shared` has the bytes of a long string, which should not be copied on this thread.
    fn append(
        &mut self,
        key: &[u8],
        value: ValueRef<'_>,
        shared: Option<Arc<Vec<u8>>>,
    ) -> Option<Record>;
}

/// The sizes of the values that spill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpillLimits {
    pub bytes_min: usize,
    pub string_bytes_max: usize,
    /// The limit for other types, which are serialized in one step.
    pub other_bytes_max: usize,
}

impl SpillLimits {
    /// The widest limits. For tests.
    pub const ANY: SpillLimits = SpillLimits {
        bytes_min: 0,
        string_bytes_max: 128 << 20,
        other_bytes_max: 32 << 20,
    };

    /// Returns the limits for a value of `ext-storage-max-spill-size`.
    pub fn new(bytes_max: usize) -> SpillLimits {
        SpillLimits {
            bytes_min: 128,
            string_bytes_max: bytes_max.min(SpillLimits::ANY.string_bytes_max),
            other_bytes_max: bytes_max.min(1 << 20),
        }
    }
}

/// What one step of a hand has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Step {
    /// The number of serialized or freed values, and the size of their records.
    pub values: usize,
    pub bytes: usize,
    pub ends_revolution: bool,
    /// Whether that whole revolution has found no work, so that the hand should rest.
    pub is_exhausted: bool,
}

/// The memory of the values that cannot spill, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Census {
    pub small_bytes: u64,
    pub large_bytes: u64,
    pub field_ttl_bytes: u64,
    pub indexed_bytes: u64,
    pub type_bytes: u64,
}

/// A position in a scan of all databases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    db: usize,
    slot: usize,
    at: u64,
}

impl Cursor {
    /// Visits the next few entries. Returns the position after them, or `None` if there are none.
    fn visit(self, dbs: &mut [Db], mut each: impl FnMut(u16, &mut Entry)) -> Option<Cursor> {
        let first = |db| if db == self.db { self.slot } else { 0 };
        let (db, slot) =
            (self.db..dbs.len()).find_map(|db| Some((db, dbs[db].next_slot(first(db))?)))?;
        let from = if (db, slot) == (self.db, self.slot) {
            self.at
        } else {
            0
        };
        let table = dbs[db].table_mut(slot)?;
        table.prefetch_after(from);
        let at = table.scan_mut(from, &mut |entry| each(db as u16, entry));
        let slot = slot + usize::from(at == 0);
        Some(Cursor { db, slot, at })
    }
}

/// A hand's position, and the results of its revolution so far.
#[derive(Clone, Copy, Default)]
struct Hand {
    cursor: Cursor,
    census: Census,
    has_worked: bool,
}

#[derive(Default)]
pub(super) struct Clock {
    front: Hand,
    back: Hand,
    counting: Hand,
    /// The result of the last complete revolution.
    census: Census,
}

/// One step of a hand, with the parts of the engine that it needs next to the tables.
struct Turn<'a> {
    slabs: &'a mut Slabs,
    garbage: &'a mut Garbage,
    derived: &'a States,
    snapshots: &'a Snapshots,
    pins: &'a Pins,
    hasher: KeyHasher,
    hand: Hand,
    step: Step,
    budget: usize,
    /// Whether the step has ended within a group, which must be visited again.
    is_interrupted: bool,
}

impl Turn<'_> {
    fn charge(&mut self, cost: usize) {
        self.budget = self.budget.saturating_sub(cost);
    }

    fn on_value(&mut self, len: u32, cost: usize) {
        self.step.values += 1;
        self.step.bytes += len as usize;
        self.hand.has_worked = true;
        self.charge(VALUE_COST + cost);
    }

    /// Moves the hand until the budget is spent or the revolution ends.
    fn run(&mut self, dbs: &mut [Db], mut each: impl FnMut(&mut Self, u16, &mut Entry)) {
        while self.budget > 0 {
            let Hand { cursor, census, .. } = self.hand;
            let next = cursor.visit(dbs, |db, entry| {
                if !self.is_interrupted {
                    each(self, db, entry);
                    self.charge(1);
                }
            });
            if self.is_interrupted {
                self.hand.census = census;
                return;
            }
            let Some(next) = next else {
                self.step.ends_revolution = true;
                self.step.is_exhausted = !self.hand.has_worked;
                return;
            };
            self.hand.cursor = next;
            self.charge(1);
        }
    }

    /// Returns whether an entry is cached in a durable segment. Drops a location that is of no use.
    fn check_location(&mut self, db: u16, entry: &mut Entry) -> bool {
        let Some(location) = entry.is_cached().then(|| entry.location()).flatten() else {
            return false;
        };
        let state = self.slabs.segments.handle(location).state();
        if state == SegmentState::Retired || self.derived.keeps_resident(db, entry) {
            entry.forget_location(self.slabs);
            return false;
        }
        state == SegmentState::Durable
    }

    /// Returns whether a value should be serialized. Counts it if it cannot spill.
    fn admits(&mut self, limits: SpillLimits, db: u16, entry: &mut Entry) -> bool {
        self.check_location(db, entry);
        let (false, Ok(value)) = (entry.is_cached(), entry.value()) else {
            return false;
        };
        self.charge(value.elements() / ELEMENTS_PER_COST);
        let (bytes, bytes_max) = match value {
            ValueRef::Str(text) => (text.len(), limits.string_bytes_max),
            other => (other.memory(), limits.other_bytes_max),
        };
        let is_large =
            || bytes > bytes_max || !may_be_cold(value) || value.full_bytes() > bytes_max;
        let census = &mut self.hand.census;
        *match () {
            () if !can_spill(value.ty()) => &mut census.type_bytes,
            () if self.derived.keeps_resident(db, entry) => &mut census.indexed_bytes,
            () if has_field_ttl(value) => &mut census.field_ttl_bytes,
            () if bytes < limits.bytes_min => &mut census.small_bytes,
            () if is_large() || entry.key().len() > KEY_BYTES_MAX => &mut census.large_bytes,
            () => return true,
        } += bytes as u64;
        false
    }

    fn spill(&mut self, limits: SpillLimits, sink: &mut dyn SpillSink, db: u16, entry: &mut Entry) {
        if !self.admits(limits, db, entry) {
            return;
        }
        // A group can hold dozens of large values.
        self.is_interrupted = self.budget == 0 && self.step.values > 0;
        let shared = entry.share(SHARED_BYTES_MIN);
        let (false, Ok(value)) = (self.is_interrupted, entry.value()) else {
            return;
        };
        let (fingerprint, ns) = crate::compare::fingerprint(value, 0);
        self.charge(ns / NS_PER_COST);
        let Some(summary) = Summary::of(value, entry.encoding(), fingerprint) else {
            return;
        };
        match sink.append(entry.key(), value, shared) {
            None => self.is_interrupted = true,
            Some(record) if record.len > RECORD_BYTES_MAX => {}
            Some(record) => {
                self.on_value(
                    record.len,
                    value.elements() + record.len as usize / BYTES_PER_COST,
                );
                entry.set_location(&record, summary, self.slabs);
            }
        }
    }

    fn may_cool(&mut self, db: u16, entry: &mut Entry) -> bool {
        self.check_location(db, entry)
            && !self.snapshots.is_capturing(entry.key())
            && !self.pins.holds(self.hasher.hash(entry.key()))
    }

    fn cool(&mut self, entry: &mut Entry) {
        let elements = entry.value().map_or(0, ValueRef::elements);
        if entry.ty() == Type::Str
            && let Some(huge) = entry.take_if_large()
        {
            self.garbage.values.push(huge);
            self.garbage.has_more = true;
        }
        entry.cool(self.slabs);
        self.on_value(entry.cold_location().len, elements / ELEMENTS_PER_COST);
    }
}

impl Engine {
    fn turn(&mut self, hand: Hand, budget: usize) -> (Turn<'_>, &mut [Db]) {
        let turn = Turn {
            slabs: &mut self.slabs,
            garbage: &mut self.garbage,
            derived: &self.feed.derived,
            snapshots: &self.snapshots,
            pins: &self.tier.pins,
            hasher: self.hasher,
            hand,
            step: Step::default(),
            budget: budget.max(1),
            is_interrupted: false,
        };
        (turn, &mut self.dbs)
    }

    fn advance(
        &mut self,
        hand: Hand,
        budget: usize,
        each: impl FnMut(&mut Turn<'_>, u16, &mut Entry),
    ) -> (Hand, Step) {
        let (mut turn, dbs) = self.turn(hand, budget);
        turn.run(dbs, each);
        (turn.hand, turn.step)
    }

    fn visit_key(
        &mut self,
        db: u16,
        key: &[u8],
        visit: impl FnOnce(&mut Turn<'_>, &mut Entry) -> bool,
    ) -> bool {
        let place = place(self.hasher, self.config.cluster, None, key);
        let (mut turn, dbs) = self.turn(Hand::default(), usize::MAX);
        let entry = dbs
            .get_mut(usize::from(db))
            .and_then(|db| db.find_mut(place, key));
        entry.is_some_and(|entry| visit(&mut turn, entry))
    }

    /// Moves the front hand, which serializes values and leaves them cached.
    pub fn spill_step(
        &mut self,
        limits: SpillLimits,
        budget: usize,
        sink: &mut dyn SpillSink,
    ) -> Step {
        let (mut hand, step) = self.advance(self.tier.clock.front, budget, |turn, db, entry| {
            if !entry.is_cold() {
                turn.spill(limits, sink, db, entry);
            }
        });
        if step.ends_revolution {
            self.tier.clock.census = std::mem::take(&mut hand).census;
        }
        self.tier.clock.front = hand;
        step
    }

    /// Moves the hand that only updates the [census](Self::census).
    pub fn census_step(&mut self, limits: SpillLimits, budget: usize) -> Step {
        let (mut hand, step) = self.advance(self.tier.clock.counting, budget, |turn, db, entry| {
            turn.hand.has_worked |= !entry.is_cold() && turn.admits(limits, db, entry);
        });
        if step.ends_revolution {
            self.tier.clock.census = std::mem::take(&mut hand).census;
            self.tier.pins.prune();
        }
        self.tier.clock.counting = hand;
        step
    }

    /// Moves the back hand, until it has freed cached values of about `bytes_wanted`.
    pub fn cool_step(&mut self, bytes_wanted: usize, budget: usize) -> Step {
        let (hand, step) = self.advance(self.tier.clock.back, budget, |turn, db, entry| {
            if entry.is_cached() && turn.step.bytes < bytes_wanted && turn.may_cool(db, entry) {
                turn.hand.has_worked = true;
                if !entry.age() {
                    turn.cool(entry);
                }
            }
            if turn.step.bytes >= bytes_wanted {
                turn.budget = 0;
            }
        });
        self.tier.clock.back = if step.ends_revolution {
            Hand::default()
        } else {
            hand
        };
        step
    }

    /// Returns the result of the last complete revolution.
    pub fn census(&self) -> Census {
        self.tier.clock.census
    }

    /// Makes all hands start a new revolution.
    pub fn rewind_clock(&mut self) {
        let census = self.census();
        self.tier.clock = Clock {
            census,
            ..Clock::default()
        };
    }

    /// Like [`cool_key`](Self::cool_key), for all keys at once. Returns the number of freed values.
    pub fn cool_all(&mut self) -> usize {
        let (_, step) = self.advance(Hand::default(), usize::MAX, |turn, db, entry| {
            if turn.may_cool(db, entry) {
                turn.cool(entry);
            }
        });
        step.values
    }

    /// Serializes a key's value if it can spill. Returns whether the value has a location.
    pub fn spill_key(
        &mut self,
        db: u16,
        key: &[u8],
        limits: SpillLimits,
        sink: &mut dyn SpillSink,
    ) -> bool {
        self.visit_key(db, key, |turn, entry| {
            turn.spill(limits, sink, db, entry);
            entry.location().is_some()
        })
    }

    /// Frees a cached value if possible, however recently it was used. Returns whether it is cold.
    pub fn cool_key(&mut self, db: u16, key: &[u8]) -> bool {
        self.visit_key(db, key, |turn, entry| {
            if turn.may_cool(db, entry) {
                turn.cool(entry);
            }
            entry.is_cold()
        })
    }

    /// Lists the next cold keys of one segment or of all, and drops such locations of cached values.
    /// Returns `None` at the end. A scan that overlaps with `SWAPDB` can miss keys.
    pub fn recall_step(
        &mut self,
        from: Cursor,
        segment: Option<u128>,
        budget: usize,
        out: &mut Vec<ColdKey>,
    ) -> Option<Cursor> {
        self.recall(
            from,
            |it| segment.is_none_or(|id| id == it.id()),
            budget,
            out,
        )
    }

    /// Like [`recall_step`](Self::recall_step), for all retired segments.
    pub fn damage_step(
        &mut self,
        from: Cursor,
        budget: usize,
        out: &mut Vec<ColdKey>,
    ) -> Option<Cursor> {
        self.recall(from, |it| it.state() == SegmentState::Retired, budget, out)
    }

    fn recall(
        &mut self,
        from: Cursor,
        selects: impl Fn(&Handle) -> bool,
        budget: usize,
        out: &mut Vec<ColdKey>,
    ) -> Option<Cursor> {
        let hand = Hand {
            cursor: from,
            ..Hand::default()
        };
        let (hand, step) = self.advance(hand, budget, |turn, db, entry| {
            let segments = &turn.slabs.segments;
            if let Some(at) = entry.location()
                && selects(segments.handle(at))
            {
                match entry.is_cold() {
                    true => out.push(segments.cold_key(db, entry)),
                    false => entry.forget_location(turn.slabs),
                }
                turn.charge(VALUE_COST);
            }
        });
        (!step.ends_revolution).then_some(hand.cursor)
    }
}
