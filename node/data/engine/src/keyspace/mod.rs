//! A database: one hash table of entries per slot (a single table in standalone mode), and the
//! earliest expiry of each table.

pub(crate) mod due;
pub(crate) mod entry;
mod expiries;
pub(crate) mod field_index;
pub(crate) mod hash;
pub(crate) mod slabs;
pub(crate) mod table;
pub(crate) mod terms;

use crate::rng::Rng;
use crate::slots::key_slot;
use crate::value::ValueRef;
use due::DueTree;
use entry::{Entry, NEVER};
use expiries::Expiries;
use field_index::{FieldIndex, SlotFields};
use hash::KeyHasher;
use holdfast_heap::{Mover, Relocate};
use holdfast_ids::{SLOTS, SlotSet};
use slabs::Slabs;
use smallvec::SmallVec;
use table::Table;
use terms::{TermIndex, terms_in, terms_of};

/// A key's slot and hash, computed once per command and reused for each lookup.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Place {
    pub slot: u16,
    pub hash: u64,
}

/// Minimum number of keys for prefetching. Smaller databases fit in the CPU cache anyway.
const PREFETCH_MIN: usize = 2048;
/// Maximum number of keys prefetched at once, so that later prefetches do not evict earlier ones
/// from the cache.
pub(crate) const PREFETCH_MAX: usize = 64;

/// Number of consecutive slots whose keys are counted together. These counts allow picking a random
/// slot, weighted by key count, in 2 × 128 steps.
const GROUP: usize = 128;

pub(crate) struct Db {
    cluster: bool,
    hasher: KeyHasher,
    /// The tables, indexed by slot. In cluster mode, this grows to cover all slots when the first
    /// key is inserted.
    tables: Vec<Option<Box<Table>>>,
    /// The number of keys in each group of slots.
    groups: Vec<usize>,
    keys: usize,
    /// Statistics of the keys with an expiry.
    expiries: Expiries,
    /// For each slot, a lower bound on its earliest key expiry.
    due: DueTree,
    /// Hashes that have fields with an expiry.
    fields: FieldIndex,
    /// Secondary index of keys by term.
    terms: TermIndex,
    /// Whether this database has ever held a value that can link to other keys.
    may_link_keys: bool,
}

impl Db {
    pub fn new(cluster: bool, hasher: KeyHasher) -> Db {
        Db {
            cluster,
            hasher,
            tables: Vec::new(),
            groups: Vec::new(),
            keys: 0,
            expiries: Expiries::default(),
            due: DueTree::default(),
            fields: FieldIndex::default(),
            terms: TermIndex::default(),
            may_link_keys: false,
        }
    }

    pub fn len(&self) -> usize {
        self.keys
    }

    /// Number of keys with an expiry.
    pub fn expiries_len(&self) -> usize {
        self.expiries.len()
    }

    /// Returns the average expiry time in Unix milliseconds.
    pub fn average_expiry_ms(&self) -> Option<u64> {
        self.expiries.average_ms()
    }

    /// Returns a lower bound on the earliest expiry of any key or hash field.
    pub fn next_expiry(&self) -> Option<u64> {
        let key = Some(self.due.least()).filter(|at| *at != due::NEVER);
        let field = self.fields.next((0, 0)).map(|(at, ..)| at);
        key.into_iter().chain(field).min()
    }

    /// Returns the first slot at or after `from` that may have expired keys.
    pub fn due_slot(&self, from: usize, now_ms: u64) -> Option<usize> {
        self.due.next_due(from, now_ms)
    }

    /// Returns up to `max` expired keys from one group of a slot's table, which the caller must
    /// remove. Returns `None` if none are left, in which case the slot is no longer due.
    pub fn expired_in(&mut self, slot: usize, now_ms: u64, max: usize) -> Option<Vec<Box<[u8]>>> {
        let Some(table) = self.tables.get_mut(slot).and_then(|t| t.as_deref_mut()) else {
            self.due.set(slot, due::NEVER);
            return None;
        };
        while let Some(group) = table.due_group(now_ms) {
            let keys = table.settle_group(group, now_ms, max);
            if !keys.is_empty() {
                return Some(keys);
            }
        }
        self.due.set(slot, table.due());
        None
    }

    /// Raises one bound on expiry times that has passed. Returns false if there is none, or if an
    /// expired key justifies it.
    pub fn raise_due(&mut self, now_ms: u64) -> bool {
        let Some(slot) = self.due_slot(0, now_ms) else {
            return false;
        };
        let due_group = |db: &Db| db.table(slot)?.due_group(now_ms);
        let Some(group) = due_group(self) else {
            let due = self.table(slot).map_or(due::NEVER, Table::due);
            self.due.set(slot, due);
            return true;
        };
        self.settle_group(slot, group);
        due_group(self) != Some(group)
    }

    /// Recomputes the earliest expiry of a group from its keys.
    pub fn settle_group(&mut self, slot: usize, group: usize) {
        if let Some(table) = self.tables.get_mut(slot).and_then(|t| t.as_deref_mut()) {
            table.settle_group(group, 0, 0);
            self.due.set(slot, table.due());
        }
    }

    /// Picks a random table group that has, or recently had, keys with an expiry, excluding
    /// `hidden` slots. Returns the slot and the group index.
    pub fn volatile_group(
        &self,
        hidden: Option<&SlotSet>,
        rng: &mut Rng,
    ) -> Option<(usize, usize)> {
        let slot = self.volatile_slot(rng.index(self.tables.len()), hidden)?;
        let group = self.table(slot)?.volatile_group(rng)?;
        Some((slot, group))
    }

    /// Returns whether any slot outside `hidden` may have keys with an expiry.
    pub fn has_volatile(&self, hidden: Option<&SlotSet>) -> bool {
        self.expiries.len() > 0 && self.volatile_slot(0, hidden).is_some()
    }

    /// Returns the first non-hidden slot at or after `from` that may have keys with an expiry,
    /// wrapping around at the end.
    fn volatile_slot(&self, from: usize, hidden: Option<&SlotSet>) -> Option<usize> {
        let first = self.due.any(from)?;
        let mut slot = first;
        while hidden.is_some_and(|hidden| hidden.contains(slot as u16)) {
            slot = self.due.any(slot + 1)?;
            if slot == first {
                return None;
            }
        }
        Some(slot)
    }

    /// Returns the index of hashes that have fields with an expiry.
    pub fn fields(&self) -> &FieldIndex {
        &self.fields
    }

    pub fn fields_mut(&mut self) -> &mut FieldIndex {
        &mut self.fields
    }

    pub fn terms(&self) -> &TermIndex {
        &self.terms
    }

    pub fn may_link_keys(&self) -> bool {
        self.may_link_keys
    }

    /// Updates `may_link_keys` for a value that is being stored.
    pub fn note_links(&mut self, value: ValueRef<'_>) {
        self.may_link_keys |=
            matches!(value, ValueRef::Boxed(value) if !value.linked_keys().is_empty());
    }

    pub fn note_link(&mut self) {
        self.may_link_keys = true;
    }

    pub fn terms_mut(&mut self) -> &mut TermIndex {
        &mut self.terms
    }

    /// Finds the hash at `place` that is in the field expiry index under `at_ms`.
    pub fn find_noted(&mut self, place: Place, at_ms: u64) -> Option<&mut Entry> {
        self.table_mut(usize::from(place.slot))?
            .find_mut(place.hash, |e| field_index::noted(e) == at_ms)
    }

    /// Re-indexes a hash under its earliest field expiry.
    pub fn note_fields(&mut self, place: Place, key: &[u8]) {
        let Some(entry) = self.find_mut(place, key) else {
            return;
        };
        let old = field_index::noted(entry);
        let new = field_index::note(entry);
        if new != old {
            self.fields.remove(old, place);
            self.fields.insert(new, place);
        }
    }

    /// Returns the length of the table array, an exclusive upper bound on the slots that have a
    /// table.
    pub fn tables_len(&self) -> usize {
        self.tables.len()
    }

    pub fn table(&self, slot: usize) -> Option<&Table> {
        self.tables.get(slot)?.as_deref()
    }

    pub fn table_mut(&mut self, slot: usize) -> Option<&mut Table> {
        self.tables.get_mut(slot)?.as_deref_mut()
    }

    /// Relocates a slot's table and indexes if `cursor` is `None`, and otherwise the entries at that cursor.
    /// Returns the next cursor, or `None` after the last.
    pub fn relocate(
        &mut self,
        slot: usize,
        cursor: Option<u64>,
        slabs: &mut Slabs,
        mover: &mut Mover,
    ) -> Option<u64> {
        let table = self.tables.get_mut(slot)?.as_mut()?;
        let Some(cursor) = cursor else {
            let indexes = [
                self.fields.pairs_mut(slot as u16),
                self.terms.pairs_mut(slot as u16),
            ];
            let mut parts: SmallVec<&mut dyn Relocate, 3> = SmallVec::inline([table as _]);
            parts.extend(indexes.into_iter().flatten().map(|it| it as _));
            mover.parts(&mut parts);
            return Some(0);
        };
        Some(table.relocate_entries(cursor, slabs, mover)).filter(|next| *next != 0)
    }

    /// Returns the key hash function.
    pub fn hasher(&self) -> KeyHasher {
        self.hasher
    }

    /// Returns whether the database is too large to be assumed to fit in the CPU cache.
    pub fn is_worth_prefetching(&self) -> bool {
        self.keys >= PREFETCH_MIN
    }

    fn tables_of<'a>(&'a self, places: &'a [Place]) -> impl Iterator<Item = (&'a Table, u64)> {
        let of = |place: &Place| Some((self.table(usize::from(place.slot))?, place.hash));
        places.iter().filter_map(of)
    }

    /// Prefetches the table groups of these keys.
    pub fn prefetch_groups(&self, places: &[Place]) {
        self.tables_of(places)
            .for_each(|(table, hash)| table.prefetch_word(hash));
        self.tables_of(places)
            .for_each(|(table, hash)| table.prefetch_group(hash));
    }

    /// Prefetches the entries of these keys, once their groups are cached. Yields
    /// `(slot, group, position)` for each.
    pub fn prefetch_entries<'a>(
        &'a self,
        places: &'a [Place],
    ) -> impl Iterator<Item = (u16, usize, usize)> + 'a {
        places.iter().filter_map(|place| {
            let table = self.table(usize::from(place.slot))?;
            let (index, at) = table.prefetch_entry(place.hash)?;
            Some((place.slot, index, at))
        })
    }

    /// Prefetches the out-of-line values of these entries, once the entries are cached.
    pub fn prefetch_values(&self, entries: &[(u16, usize, usize)]) {
        for (slot, index, at) in entries {
            if let Some(table) = self.table(usize::from(*slot)) {
                table.prefetch_value(*index, *at);
            }
        }
    }

    #[inline]
    pub fn find(&self, place: Place, key: &[u8]) -> Option<&Entry> {
        self.table(usize::from(place.slot))?
            .find(place.hash, |e| e.key() == key)
    }

    #[inline]
    pub fn find_mut(&mut self, place: Place, key: &[u8]) -> Option<&mut Entry> {
        self.table_mut(usize::from(place.slot))?
            .find_mut(place.hash, |e| e.key() == key)
    }

    fn make_tables(&mut self, slot: usize) {
        if self.tables.len() <= slot {
            let slots = if self.cluster { usize::from(SLOTS) } else { 1 };
            self.tables.resize_with(slots, || None);
            self.groups = vec![0; slots.div_ceil(GROUP)];
        }
    }

    /// Presizes a slot's table for `keys` keys, if it is empty. Works incrementally: call it until
    /// it returns `false`.
    pub fn reserve(&mut self, slot: usize, keys: usize) -> bool {
        self.make_tables(slot);
        let Some(table) = self.tables.get_mut(slot) else {
            return false;
        };
        table.get_or_insert_default().reserve(keys)
    }

    /// Inserts an entry whose key must not exist yet.
    pub fn insert(&mut self, place: Place, mut entry: Entry, slabs: &mut Slabs) -> &mut Entry {
        self.fields.insert(field_index::note(&mut entry), place);
        if let Ok(value @ ValueRef::Boxed(_)) = entry.value() {
            self.terms.insert(&terms_of(self.hasher, value), place);
            self.note_links(value);
        }
        let slot = usize::from(place.slot);
        self.make_tables(slot);
        self.keys += 1;
        self.groups[slot / GROUP] += 1;
        let until = entry.expire_at_ms();
        self.expiries.add(until);
        if until != NEVER {
            self.due.note(slot, until);
        }
        self.tables[slot]
            .get_or_insert_default()
            .insert(place.hash, entry, self.hasher, slabs)
    }

    /// Removes a key and its expiry.
    pub fn remove(&mut self, place: Place, key: &[u8], slabs: &mut Slabs) -> Option<Entry> {
        let slot = usize::from(place.slot);
        let table = self.tables.get_mut(slot)?;
        let is = |e: &Entry| e.key() == key;
        let entry = table.as_mut()?.remove(place.hash, is, slabs)?;
        if self.cluster && table.as_ref().is_some_and(|t| t.len() == 0) {
            if let Some(mut empty) = table.take() {
                empty.clear(slabs);
            }
            self.due.set(slot, due::NEVER);
        }
        self.keys -= 1;
        self.groups[slot / GROUP] -= 1;
        self.expiries.remove(entry.expire_at_ms());
        self.fields.remove(field_index::noted(&entry), place);
        self.terms.remove(&terms_in(self.hasher, &entry), place);
        Some(entry)
    }

    /// Changes the expiry of a key. [`NEVER`] removes the expiry.
    pub fn set_expiry(&mut self, place: Place, key: &[u8], at_ms: u64, slabs: &mut Slabs) {
        let slot = usize::from(place.slot);
        let Some(table) = self.tables.get_mut(slot).and_then(|t| t.as_mut()) else {
            return;
        };
        let Some(old) = table.set_expiry(place.hash, |e| e.key() == key, at_ms, slabs) else {
            return;
        };
        self.expiries.remove(old);
        self.expiries.add(at_ms);
        if at_ms < old {
            self.due.note(slot, at_ms);
        }
    }

    /// Returns the number of keys in `slots`.
    pub fn count_in(&self, slots: &SlotSet) -> usize {
        if self.keys == 0 {
            return 0;
        }
        slots
            .iter()
            .filter_map(|slot| self.table(usize::from(slot)))
            .map(Table::len)
            .sum()
    }

    /// Returns a uniformly random entry.
    pub fn random(&self, rng: &mut Rng) -> Option<&Entry> {
        let slot = self.random_slot(rng)?;
        self.table(slot)?.random(rng)
    }

    /// Like [`random`](Self::random), but excludes `hidden` slots. Takes time linear in the number
    /// of slots.
    pub fn random_beside(&self, hidden: &SlotSet, rng: &mut Rng) -> Option<&Entry> {
        let shown = self.keys.saturating_sub(self.count_in(hidden));
        if shown == 0 {
            return None;
        }
        let mut nth = rng.index(shown);
        for (slot, table) in self.tables.iter().enumerate() {
            let Some(table) = table.as_ref().filter(|_| !hidden.contains(slot as u16)) else {
                continue;
            };
            if nth < table.len() {
                return table.random(rng);
            }
            nth -= table.len();
        }
        None
    }

    /// Picks a random slot, weighted by key count, and a random group of its table.
    pub fn random_group(&self, rng: &mut Rng) -> Option<(usize, usize)> {
        let slot = self.random_slot(rng)?;
        let groups = self.table(slot)?.groups();
        Some((slot, rng.index(groups)))
    }

    /// Picks a random slot, weighted by key count.
    fn random_slot(&self, rng: &mut Rng) -> Option<usize> {
        if self.keys == 0 {
            return None;
        }
        let mut nth = rng.index(self.keys);
        let group = self.groups.iter().position(|count| {
            let here = nth < *count;
            nth -= if here { 0 } else { *count };
            here
        })?;
        let tables = self.tables.get(group * GROUP..)?;
        let in_group = tables.iter().position(|table| {
            let len = table.as_ref().map_or(0, |t| t.len());
            let here = nth < len;
            nth -= if here { 0 } else { len };
            here
        })?;
        Some(group * GROUP + in_group)
    }

    /// Returns the first non-empty slot at or after `slot`.
    pub fn next_slot(&self, slot: usize) -> Option<usize> {
        let mut at = slot;
        while at < self.tables.len() {
            if at.is_multiple_of(GROUP) && self.groups.get(at / GROUP) == Some(&0) {
                at += GROUP;
                continue;
            }
            if self.table(at).is_some_and(|t| t.len() > 0) {
                return Some(at);
            }
            at += 1;
        }
        None
    }

    /// Removes and returns all tables, leaving the database empty.
    pub fn take_all(&mut self) -> Vec<(u16, Table)> {
        self.groups.fill(0);
        self.keys = 0;
        self.expiries = Expiries::default();
        self.due = DueTree::default();
        let tables = std::mem::take(&mut self.tables);
        tables
            .into_iter()
            .enumerate()
            .filter_map(|(slot, t)| Some((slot as u16, *t?)))
            .collect()
    }

    /// Removes the field expiry index and the term index of one slot, or of all slots if `slot` is
    /// `None`. Must accompany the removal of those slots' tables.
    pub fn take_fields(&mut self, slot: Option<u16>) -> Vec<SlotFields> {
        let mut taken = self.terms.take(slot);
        match slot {
            Some(slot) => taken.extend(self.fields.take_slot(slot)),
            None => taken.extend(std::mem::take(&mut self.fields).into_slots()),
        }
        taken
    }

    /// Removes and returns the table of one slot without visiting its keys.
    pub fn take_slot(&mut self, slot: u16) -> Option<Table> {
        let table = *self.tables.get_mut(usize::from(slot))?.take()?;
        self.keys -= table.len();
        self.groups[usize::from(slot) / GROUP] -= table.len();
        self.expiries.remove_many(table.volatile());
        self.due.set(usize::from(slot), due::NEVER);
        Some(table)
    }
}

/// Computes the slot and hash of a key.
#[inline(always)]
pub(crate) fn place(hasher: KeyHasher, cluster: bool, slot: Option<u16>, key: &[u8]) -> Place {
    let slot = if !cluster {
        0
    } else {
        slot.unwrap_or_else(|| key_slot(key))
    };
    Place {
        slot,
        hash: hasher.hash(key),
    }
}
