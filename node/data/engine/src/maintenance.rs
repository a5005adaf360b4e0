//! Incremental work between commands: active expiry, lazy freeing, snapshots, and operations on
//! whole slots.

use crate::call::Call;
use crate::effects::{Cause, Effects};
use crate::engine::Engine;
use crate::events::EventClass;
use crate::garbage::Reaper;
use crate::keyspace::entry::{Cold, Entry, FREE_AT_ONCE};
use crate::keyspace::table::Table;
use crate::keyspace::{Db, Place, field_index, place};
use crate::repair::KeyNames;
use crate::slots::{SlotFilter, key_slot};
use crate::snapshot::{SnapshotId, SnapshotProgress, SnapshotSink};
use crate::types::hash_value::ALL_FIELDS;
use crate::types::record_table::LATE_MS;
use crate::types::{HashValue, ZsetValue};
use crate::value::{Type, Value, ValueMut, ValueRef};
use holdfast_ids::SlotSet;

/// Maximum number of large values passed to the reaper per step.
const REAPED_AT_ONCE: usize = 100;

impl Engine {
    /// Returns whether all databases are empty.
    pub fn is_empty(&self) -> bool {
        self.dbs.iter().all(|space| space.len() == 0)
    }

    /// Deletes up to `budget` expired keys and about as many expired hash fields, each as a
    /// separate effect. Returns whether there may be more.
    ///
    /// Only a primary runs active expiry; replicas wait for its deletions.
    pub fn active_expire_step(&mut self, now_ms: u64, budget: usize, fx: &mut Effects) -> bool {
        let more_keys = self.expire_keys_step(now_ms, budget, fx);
        let more_fields = self.expire_fields_step(now_ms, budget, fx);
        let more_derived = self.expire_derived_step(now_ms, budget, fx);
        more_keys || more_fields || more_derived
    }

    /// Returns a lower bound on the next expiry of a key or hash field, in Unix milliseconds, or
    /// `None` if nothing expires.
    pub fn next_expiry_ms(&self) -> Option<u64> {
        self.dbs.iter().filter_map(|db| db.next_expiry()).min()
    }

    /// Moves [`next_expiry_ms`](Self::next_expiry_ms) past keys that are gone or have a later
    /// expiry, in up to `budget` steps. On a primary, active expiry does this.
    pub fn raise_next_expiry(&mut self, now_ms: u64, mut budget: usize) {
        for db in 0..self.dbs.len() {
            while budget > 0 && self.dbs[db].raise_due(now_ms) {
                budget -= 1;
            }
        }
    }

    /// Returns a lower bound on when [`active_expire_step`](Self::active_expire_step) next has
    /// fields to delete, in Unix milliseconds. The result is a multiple of 64 ms.
    pub fn next_field_expiry_ms(&self) -> Option<u64> {
        let first = self.dbs.iter().filter_map(|db| db.fields().next((0, 0)));
        first.map(|(at_ms, ..)| at_ms).min()
    }

    fn expire_keys_step(&mut self, now_ms: u64, budget: usize, fx: &mut Effects) -> bool {
        let mut budget = budget;
        for db in 0..self.dbs.len() {
            let mut from = self.expiry_resume.get(db).copied().unwrap_or_default();
            while budget > 0 {
                let Some(slot) = self.dbs.get(db).and_then(|d| d.due_slot(from, now_ms)) else {
                    from = 0;
                    break;
                };
                from = slot;
                if self.is_hidden(slot as u16) {
                    from += 1;
                    continue;
                }
                let space = self.dbs.get_mut(db);
                let Some(keys) = space.and_then(|d| d.expired_in(slot, now_ms, budget)) else {
                    from += 1;
                    continue;
                };
                budget -= keys.len();
                for key in keys {
                    let place = place(self.hasher, self.config.cluster, Some(slot as u16), &key);
                    fx.begin_unit();
                    self.expire_now(db as u16, place, &key, fx);
                    fx.end_unit();
                }
            }
            if let Some(resume) = self.expiry_resume.get_mut(db) {
                *resume = from;
            }
        }
        budget == 0
    }

    /// Deletes about `budget` expired hash fields, one hash at a time. A hash that loses its last
    /// field is deleted.
    fn expire_fields_step(&mut self, now_ms: u64, budget: usize, fx: &mut Effects) -> bool {
        let mut left = budget;
        for db in 0..self.dbs.len() {
            let mut from = (0, 0);
            while left > 0 {
                let due = self.dbs.get(db).and_then(|d| d.fields().next(from));
                let Some((at, place, behind)) = due.filter(|(at, ..)| *at <= now_ms) else {
                    break;
                };
                if self.is_hidden(place.slot) {
                    from = behind;
                    continue;
                }
                let Some(space) = self.dbs.get_mut(db) else {
                    break;
                };
                let Some(entry) = space.find_noted(place, at) else {
                    space.fields_mut().remove(at, place);
                    continue;
                };
                let key = Box::<[u8]>::from(entry.key());
                // The slot's next hash may be due at the same time.
                from = from.min((at, place.slot));
                let names_fields = fx.wanted_events().meets(EventClass::FIELD_DESTINATIONS);
                let take = |hash: &mut HashValue| {
                    let mut gone = hash.take_expired(now_ms, left);
                    if names_fields {
                        // Keep the event independent of this node's hash seed.
                        gone.sort_unstable();
                    }
                    gone
                };
                let gone = self.expire_some_fields(db as u16, place, &key, take, true, fx);
                left = left.saturating_sub(gone.max(1));
            }
        }
        left == 0
    }

    /// Deletes a key's expired fields now instead of waiting for
    /// [`active_expire_step`](Self::active_expire_step). Used before a reply reveals that the
    /// fields are gone.
    ///
    /// If `named` is given, only those fields are considered. Otherwise about `budget` fields are
    /// examined.
    pub fn expire_fields_of(
        &mut self,
        db: u16,
        key: &[u8],
        named: Option<&[&[u8]]>,
        due: (u64, usize),
        fx: &mut Effects,
    ) {
        self.expire_accessed_fields((db, key), named, due, true, fx);
    }

    /// Deletes the expired fields that Redis deletes when it executes the hash command `name`.
    pub fn expire_fields_as_redis(
        &mut self,
        db: u16,
        (name, argv): (&str, &[&[u8]]),
        due: (u64, usize),
        fx: &mut Effects,
    ) {
        let [_, key, words @ ..] = argv else { return };
        let has_fxx = || words.iter().any(|it| it.eq_ignore_ascii_case(b"FXX"));
        let (named, announces_last) = match name {
            "hget" | "hexists" | "hstrlen" | "hsetnx" | "hincrby" | "hincrbyfloat" => {
                (words.get(..1), false)
            }
            "hmget" => (Some(words), false),
            "hgetdel" | "hgetex" => (Some(words), true),
            "hsetex" if has_fxx() => (Some(words), true),
            "hrandfield" => (None, true),
            _ => return,
        };
        self.expire_accessed_fields((db, key), named, due, announces_last, fx);
    }

    /// Unless `announces_last` is set, `hexpired` omits the field whose deletion empties the hash.
    fn expire_accessed_fields(
        &mut self,
        (db, key): (u16, &[u8]),
        named: Option<&[&[u8]]>,
        (now_ms, budget): (u64, usize),
        announces_last: bool,
        fx: &mut Effects,
    ) {
        let place = place(self.hasher, self.config.cluster, None, key);
        let space = self.dbs.get(usize::from(db));
        let due = space.and_then(|space| space.fields().next((0, 0)));
        let soon_ms = now_ms + LATE_MS;
        if due.is_some_and(|(at, ..)| at <= soon_ms)
            && !self.is_hidden(place.slot)
            && let Some(entry) = space.and_then(|space| space.find(place, key))
            && field_index::noted(entry) <= soon_ms
            && let Ok(ValueRef::Hash(hash)) = entry.value()
        {
            let mut gone: Vec<Box<[u8]>> = match named {
                Some(named) => {
                    let has_expired = |field: &&&[u8]| hash.has_expired(field, now_ms);
                    let expired = named.iter().filter(has_expired);
                    expired.map(|field| (*field).into()).collect()
                }
                None => hash.first_expired(now_ms, budget),
            };
            if gone.is_empty() {
                return;
            }
            let take = |hash: &mut HashValue| {
                // A command may name a field twice.
                gone.retain(|field| hash.remove(field, ALL_FIELDS));
                gone
            };
            self.expire_some_fields(db, place, key, take, announces_last, fx);
        }
    }

    /// Returns whether a key may have expired fields that have not been deleted yet.
    pub fn may_have_expired_fields(&self, db: u16, key: &[u8], now_ms: u64) -> bool {
        let place = place(self.hasher, self.config.cluster, None, key);
        let space = self.dbs.get(usize::from(db));
        let entry = space.and_then(|space| space.find(place, key));
        entry.is_some_and(|entry| match entry.value() {
            Ok(ValueRef::Hash(hash)) => hash.next_due() <= now_ms + LATE_MS,
            _ => false,
        })
    }

    /// Deletes the expired fields that `take` removes from the hash, and returns their number.
    fn expire_some_fields(
        &mut self,
        db: u16,
        place: Place,
        key: &[u8],
        take: impl FnOnce(&mut HashValue) -> Vec<Box<[u8]>>,
        announces_last: bool,
        fx: &mut Effects,
    ) -> usize {
        let Some(space) = self.dbs.get_mut(usize::from(db)) else {
            return 0;
        };
        let Some(entry) = space.find_mut(place, key) else {
            return 0;
        };
        self.snapshots
            .secure(db, place.slot, entry, &self.slabs.segments);
        self.retained.keep(db, entry);
        self.uncommitted.note(key);
        let Ok(ValueMut::Hash(hash)) = entry.value_mut() else {
            return 0;
        };
        let gone = take(hash);
        let is_empty = hash.is_empty();
        space.note_fields(place, key);
        if !gone.is_empty() {
            if !is_empty {
                // If the hash is empty, removing the key records the change instead.
                self.feed.changed(db, key);
            }
            let announced = &gone[..gone.len() - usize::from(is_empty && !announces_last)];
            if !announced.is_empty() {
                let class = match self.config.names_redis {
                    true => EventClass::EXPIRED.and(EventClass::HASH),
                    false => EventClass::EXPIRED,
                };
                fx.notify_fields((class, "hexpired"), db, key, announced);
            }
            self.report_expired_fields(db, place, key, &gone, is_empty, fx);
        }
        gone.len()
    }

    /// Emits the effects for expired fields, and deletes the key if the hash is empty.
    fn report_expired_fields(
        &mut self,
        db: u16,
        place: Place,
        key: &[u8],
        gone: &[Box<[u8]>],
        is_empty: bool,
        fx: &mut Effects,
    ) {
        self.stats.expired_fields += gone.len() as u64;
        fx.begin_unit();
        let mut argv: Vec<&[u8]> = vec![b"HDEL", key];
        argv.extend(gone.iter().map(|field| &**field));
        fx.propagate_deletion(db, &argv, Cause::Expiry);
        if is_empty {
            self.remove(db, place, key);
            fx.propagate_deletion(db, &[self.expiry_delete_command(), key], Cause::Expiry);
            fx.notify(EventClass::GENERIC, "del", db, key);
        }
        fx.touch(db, key);
        fx.end_unit();
    }

    /// Returns whether keys were flushed since the last call. Their memory counts as used until
    /// [`free_step`](Self::free_step) frees it.
    pub fn has_more_to_free(&mut self) -> bool {
        std::mem::take(&mut self.garbage.has_more)
    }

    /// Frees about `budget` keys or elements of flushed data and deleted large values. Returns
    /// whether work remains.
    pub fn free_step(&mut self, budget: usize) -> bool {
        let more_evicted = self.free_evicted(budget.max(1));
        self.free_garbage(budget) || more_evicted
    }

    fn free_garbage(&mut self, budget: usize) -> bool {
        let released = &mut self.snapshots.frozen.released;
        self.garbage.values.append(released);
        if let Some(reaper) = &mut self.garbage.reaper {
            for _ in 0..budget.min(REAPED_AT_ONCE) {
                let Some(value) = self.garbage.values.pop() else {
                    break;
                };
                if let Err(value) = reaper.take(value) {
                    self.garbage.values.push(value);
                    break;
                }
                self.stats.lazy_freed += 1;
            }
        }
        if let Some(value) = self.garbage.values.last_mut() {
            if !value.discard(budget.max(1)) {
                self.garbage.values.pop();
                self.stats.lazy_freed += 1;
            }
            return true;
        }
        if let Some(fields) = self.garbage.fields.last_mut() {
            if !fields.pop_some(budget.max(1)) {
                self.garbage.fields.pop();
            }
            return true;
        }
        let large = &mut self.garbage.values;
        self.snapshots.free_step(budget, large, &mut self.slabs)
            || !large.is_empty()
            || self.snapshots.thaw_step(&mut self.dbs)
            || self.snapshots.sweep_step(budget, &mut self.dbs)
    }

    /// Drops a value, freeing it lazily if it is large.
    pub(crate) fn set_aside(&mut self, value: Value) {
        if value.as_ref().elements() > FREE_AT_ONCE {
            self.garbage.values.push(value);
        }
    }

    /// Sets the reaper that frees large values in the background.
    pub fn set_reaper(&mut self, reaper: Box<dyn Reaper>) {
        self.garbage.reaper = Some(reaper);
    }

    /// Estimates the memory of flushed keys that a snapshot has kept from being freed.
    pub fn pinned_bytes(&self) -> usize {
        self.snapshots.pinned_bytes()
    }

    /// Returns the additional memory of the collections that have changed during a snapshot.
    #[inline]
    pub fn frozen_bytes(&self) -> usize {
        self.snapshots.frozen.meter.bytes()
    }

    /// Returns the number of values and flushed keys waiting to be freed.
    pub fn pending_free(&self) -> usize {
        let reaper = self.garbage.reaper.as_ref();
        self.garbage.values.len()
            + usize::from(self.garbage.evicted.is_some())
            + self.snapshots.flushed_keys()
            + self.snapshots.frozen.released.len()
            + reaper.map_or(0, |reaper| reaper.pending())
    }

    /// Starts a point-in-time snapshot of the keys in `slots`.
    pub fn snapshot_begin(
        &mut self,
        slots: SlotFilter,
        mut sink: Box<dyn SnapshotSink>,
    ) -> SnapshotId {
        sink.limit_memory(self.derived_memory());
        self.snapshots.frozen.gauge = self.derived_memory();
        let id = self.snapshots.begin(slots, sink, &mut self.dbs);
        self.hurry_hot_keys();
        id
    }

    /// Starts a snapshot of only the keys in `names`. Its cost does not depend on the other keys.
    pub fn snapshot_begin_keys(
        &mut self,
        names: KeyNames,
        mut sink: Box<dyn SnapshotSink>,
    ) -> SnapshotId {
        sink.limit_memory(self.derived_memory());
        self.snapshots.frozen.gauge = self.derived_memory();
        self.snapshots
            .begin_keys(names, self.config.cluster, sink, &mut self.dbs)
    }

    /// Advances a snapshot by about `budget_keys` keys.
    pub fn snapshot_step(&mut self, id: SnapshotId, budget_keys: usize) -> SnapshotProgress {
        self.snapshots
            .step(id, budget_keys, &mut self.dbs, &self.slabs.segments)
    }

    /// Returns whether any snapshot is in progress.
    #[inline]
    pub fn has_snapshots(&self) -> bool {
        self.snapshots.are_running()
    }

    /// Returns whether a write to this key should wait because a running snapshot has not yet
    /// captured its huge value, and cannot freeze it. Capturing it at once would take too long; see
    /// [`snapshot_give_piece`](Self::snapshot_give_piece).
    pub fn snapshot_lacks_huge(&mut self, db: u16, key: &[u8]) -> bool {
        self.hurry_key(db, key, self.derived_memory().room())
    }

    pub(crate) fn hurry_key(&mut self, db: u16, key: &[u8], room: usize) -> bool {
        let place = place(self.hasher, self.config.cluster, None, key);
        let space = self.dbs.get(usize::from(db));
        let entry = space.and_then(|space| space.find(place, key));
        entry.is_some_and(|entry| {
            self.snapshots
                .hurry(db, place.slot, place.hash, entry, room)
        })
    }

    /// Returns whether snapshots have finished capturing a large value since the last call.
    pub fn snapshot_gave_large(&mut self) -> bool {
        self.snapshots.take_gave_large()
    }

    /// Passes snapshots the next chunk of a value that a write is waiting for. Returns whether more
    /// remains.
    pub fn snapshot_give_piece(&mut self) -> bool {
        self.snapshots
            .give_piece(&mut self.dbs, &self.slabs.segments)
    }

    /// Returns the bytes buffered in the fullest sink of any running snapshot. A step feeds every
    /// snapshot that still needs the keys, so callers should not step while any sink is too full.
    pub fn snapshots_pending(&self) -> usize {
        self.snapshots.pending_bytes()
    }

    /// Returns the snapshot bytes that have not yet been written to files. Modifying or removing a
    /// key before a snapshot has captured it increases this amount.
    pub fn snapshot_file_bytes(&self) -> usize {
        self.snapshots.file_bytes()
    }

    /// Like [`Engine::snapshot_file_bytes`], for the file that is furthest behind, and without the
    /// bytes that wait for a huge key instead of the disk.
    pub fn snapshot_writable_bytes(&self) -> usize {
        self.snapshots.writable_bytes()
    }

    /// Returns the sink of a running snapshot.
    pub fn snapshot_sink(&mut self, id: SnapshotId) -> Option<&mut dyn SnapshotSink> {
        self.snapshots.sink(id)
    }

    /// Ends a completed snapshot and returns its sink.
    pub fn snapshot_finish(&mut self, id: SnapshotId) -> Option<Box<dyn SnapshotSink>> {
        self.snapshots.end(id)
    }

    /// Aborts a running snapshot and returns its sink.
    pub fn snapshot_abort(&mut self, id: SnapshotId) -> Option<Box<dyn SnapshotSink>> {
        self.snapshots.end(id)
    }

    /// Loads a key from a snapshot, replacing any existing value, without generating effects.
    /// Returns `false` if the database does not exist.
    pub fn load_key(
        &mut self,
        db: u16,
        key: &[u8],
        expire_at_ms: Option<u64>,
        value: Value,
    ) -> bool {
        if usize::from(db) >= self.dbs.len() {
            return false;
        }
        let place = place(self.hasher, self.config.cluster, None, key);
        self.remove(db, place, key);
        let entry = Entry::new(&mut self.slabs, key, value, self.snapshots.epoch());
        self.add(db, place, entry);
        if let Some(at) = expire_at_ms {
            self.dbs[usize::from(db)].set_expiry(place, key, at, &mut self.slabs);
        }
        self.feed.loaded(db, key);
        true
    }

    /// Empties one or all databases, including their catalog definitions, without generating
    /// effects. Returns the number of keys removed.
    ///
    /// The keys disappear immediately; [`free_step`](Self::free_step) frees their memory later.
    pub fn flush(&mut self, db: Option<u16>) -> usize {
        let mut gone = 0;
        for (number, space) in self.dbs.iter_mut().enumerate() {
            if db.is_none_or(|db| usize::from(db) == number) && space.len() > 0 {
                gone += space.len();
                self.uncommitted.note_bulk_change();
                self.snapshots.take_flushed(number as u16, space.take_all());
                self.garbage.fields.extend(space.take_fields(None));
            }
        }
        self.garbage.has_more |= gone > 0;
        self.catalog.clear_database(db);
        self.feed.database(db);
        gone
    }

    /// Swaps two databases without generating effects. Returns `false` if either does not exist.
    pub fn swap_databases(&mut self, a: u16, b: u16) -> bool {
        let (a_at, b_at) = (usize::from(a), usize::from(b));
        if a_at.max(b_at) >= self.dbs.len() {
            return false;
        }
        self.dbs.swap(a_at, b_at);
        self.tier.damage_epoch += 1;
        self.expiry_resume.swap(a_at, b_at);
        self.snapshots.swap_databases(a, b);
        self.uncommitted.note_bulk_change();
        if a != b {
            self.catalog.swap_databases(a, b);
            self.feed.database(Some(a));
            self.feed.database(Some(b));
        }
        true
    }

    /// Deletes all keys in `slots` from all databases. Generates no effects, because each replica
    /// does the same when it applies the ownership change.
    pub fn flush_slots(&mut self, slots: &SlotSet) -> usize {
        if slots.is_empty() {
            return 0;
        }
        if !self.config.cluster {
            return self.flush_keys_of(slots);
        }
        let mut gone = 0;
        for (number, space) in self.dbs.iter_mut().enumerate() {
            if space.len() == 0 {
                continue;
            }
            let mut tables = Vec::new();
            for slot in slots.iter() {
                if let Some(table) = space.take_slot(slot) {
                    gone += table.len();
                    tables.push((slot, table));
                    self.garbage.fields.extend(space.take_fields(Some(slot)));
                }
            }
            if !tables.is_empty() {
                self.snapshots.take_flushed(number as u16, tables);
            }
        }
        if gone > 0 {
            self.garbage.has_more = true;
            self.uncommitted.note_bulk_change();
            self.feed.derived.on_database(None);
            self.feed.slots(slots);
        }
        gone
    }

    /// Implements [`flush_slots`](Self::flush_slots) for standalone mode, where one table holds all
    /// keys. Needed when a node that has left its cluster replays slot changes from its log.
    fn flush_keys_of(&mut self, slots: &SlotSet) -> usize {
        let mut gone = 0;
        for db in 0..self.dbs.len() {
            let mut keys: Vec<Box<[u8]>> = Vec::new();
            if let Some(table) = self.dbs[db].table(0) {
                table.for_each(&mut |entry| {
                    if slots.contains(key_slot(entry.key())) {
                        keys.push(entry.key().into());
                    }
                });
            }
            for key in keys {
                let place = place(self.hasher, false, None, &key);
                gone += usize::from(self.remove(db as u16, place, &key));
            }
        }
        gone
    }

    /// Returns whether `key` belongs to a [hidden slot](Self::set_hidden_slots).
    pub fn hides_key(&self, key: &[u8]) -> bool {
        self.hidden.is_some() && self.is_hidden(crate::key_slot(key))
    }

    /// Hides slots from clients while they are being imported and are not yet owned. Their keys are
    /// excluded from counts, scans, sampling and active expiry. Access to named keys is prevented
    /// by routing, not here.
    pub fn set_hidden_slots(&mut self, slots: SlotSet) {
        // A standalone engine has no slots to hide.
        self.hidden = Some(slots).filter(|s| self.config.cluster && !s.is_empty());
    }

    /// Returns the number of keys in a slot across all databases.
    pub fn slot_count(&self, slot: u16) -> usize {
        self.dbs
            .iter()
            .filter_map(|db| db.table(usize::from(slot)))
            .map(|t| t.len())
            .sum()
    }

    /// Returns the number of keys in a slot of one database (`CLUSTER COUNTKEYSINSLOT`), or 0 if
    /// the slot is hidden.
    pub fn slot_count_in(&self, db: u16, slot: u16) -> usize {
        match self.is_hidden(slot) {
            true => 0,
            false => self.slot_len_in(db, slot),
        }
    }

    /// Like [`slot_count_in`](Self::slot_count_in), but also counts a hidden slot.
    pub fn slot_len_in(&self, db: u16, slot: u16) -> usize {
        self.dbs
            .get(usize::from(db))
            .and_then(|db| db.table(usize::from(slot)))
            .map_or(0, |t| t.len())
    }

    /// Returns up to `count` keys of a slot in one database (`CLUSTER GETKEYSINSLOT`), or none if
    /// the slot is hidden.
    pub fn slot_keys(&self, db: u16, slot: u16, count: usize) -> Vec<Box<[u8]>> {
        match self.is_hidden(slot) {
            true => Vec::new(),
            false => self.all_slot_keys(db, slot, count),
        }
    }

    /// Like [`slot_keys`](Self::slot_keys), but also lists a hidden slot.
    pub fn all_slot_keys(&self, db: u16, slot: u16, count: usize) -> Vec<Box<[u8]>> {
        let mut keys = Vec::new();
        self.each_slot_key(db, slot, count, |key| keys.push(key.into()));
        keys
    }

    /// Visits the keys that [`all_slot_keys`](Self::all_slot_keys) returns.
    pub fn each_slot_key(&self, db: u16, slot: u16, count: usize, mut each: impl FnMut(&[u8])) {
        // In standalone mode, one table holds the keys of all slots.
        let is_split = self.config.cluster;
        let table = if is_split { usize::from(slot) } else { 0 };
        let Some(table) = self.dbs.get(usize::from(db)).and_then(|db| db.table(table)) else {
            return;
        };
        let (mut cursor, mut left) = (0, count);
        while left > 0 {
            cursor = table.scan(cursor, &mut |entry| {
                if left > 0 && (is_split || key_slot(entry.key()) == slot) {
                    left -= 1;
                    each(entry.key());
                }
            });
            if cursor == 0 {
                break;
            }
        }
    }

    /// Returns the type of an existing, unexpired key. Used to check whether a blocked client can
    /// proceed.
    pub fn key_type(&self, db: u16, key: &[u8], now_ms: u64) -> Option<Type> {
        let place = place(self.hasher, self.config.cluster, None, key);
        let entry = self.dbs.get(usize::from(db))?.find(place, key)?;
        (entry.expire_at_ms() >= now_ms).then(|| entry.ty())
    }

    /// Returns the average TTL in milliseconds of the keys with an expiry, or 0 if there are none.
    pub fn average_ttl_ms(&self, db: u16, now_ms: u64) -> u64 {
        let db = self.dbs.get(usize::from(db));
        let at_ms = db.and_then(Db::average_expiry_ms);
        at_ms.map_or(0, |at_ms| at_ms.saturating_sub(now_ms))
    }

    /// Returns the `DEBUG HTSTATS` text for a database. The per-slot tables are reported as one,
    /// and the expires section is empty because there is no separate expiry table.
    pub fn describe_keyspace(&self, db: u16) -> Option<String> {
        let db = self.dbs.get(usize::from(db))?;
        let tables = (0..db.tables_len()).filter_map(|slot| db.table(slot));
        let room: usize = tables.map(Table::room).sum();
        Some(format!(
            "[Dictionary HT]\nHash table 0 stats (main hash table):\n table size: {room}\n number of entries: {}\n \
             rehashing index: -1\n[Expires HT]\n",
            db.len()
        ))
    }

    /// Returns the `DEBUG HTSTATS-KEY` text for a key, or `None` if its value has no hash table to
    /// describe.
    pub fn describe_table(&self, db: u16, key: &[u8]) -> Option<String> {
        let place = place(self.hasher, self.config.cluster, None, key);
        match self
            .dbs
            .get(usize::from(db))?
            .find(place, key)?
            .value()
            .ok()?
        {
            ValueRef::Set(set) => set.describe_table(),
            ValueRef::Zset(ZsetValue::Ordered(ordered)) => Some(ordered.describe_table()),
            _ => None,
        }
    }

    /// Returns the `DEBUG OBJECT` details of a value, even if the key has expired. Costs as much as
    /// a `DUMP`. Returns `None` for a cold value.
    pub fn value_info(&self, db: u16, key: &[u8]) -> Option<ValueInfo> {
        /// `DUMP` framing: the type byte before the value, and the version and checksum after it.
        const FRAME_BYTES: usize = 11;
        let place = place(self.hasher, self.config.cluster, None, key);
        let value = self
            .dbs
            .get(usize::from(db))?
            .find(place, key)?
            .value()
            .ok()?;
        let list = match value {
            ValueRef::List(list) => list
                .nodes_and_bytes()
                .map(|(nodes, bytes)| (list.len(), nodes, bytes)),
            _ => None,
        };
        Some(ValueInfo {
            serialized_len: self.codec.dump(value).len().saturating_sub(FRAME_BYTES),
            list,
        })
    }

    /// Returns a key's metadata for `DEBUG OBJECT` and tests.
    pub fn key_info(&self, call: &Call<'_>, key: &[u8]) -> Option<KeyInfo> {
        let place = self.place(call, key);
        let entry = self.dbs.get(usize::from(call.db))?.find(place, key)?;
        if call.mode.honors_expiry() && entry.expire_at_ms() < call.now_ms {
            return None;
        }
        Some(KeyInfo {
            encoding: entry.encoding(),
            expire_at_ms: entry.expiry(),
            idle_s: entry.idle_s(call.now_ms),
            entry_bytes: entry.own_bytes(),
            value_bytes: match entry.value() {
                Ok(value) => value.memory(),
                Err(Cold) => entry.cold_location().len as usize,
            },
        })
    }
}

/// Value details that `DEBUG OBJECT` reports in addition to [`KeyInfo`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValueInfo {
    /// Size of the value in a snapshot, in bytes.
    pub serialized_len: usize,
    /// For a large list: the element count, the node count and the total node size in bytes.
    pub list: Option<(usize, usize, usize)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyInfo {
    /// The encoding reported by `OBJECT ENCODING`.
    pub encoding: &'static str,
    /// The expiry in Unix milliseconds.
    pub expire_at_ms: Option<u64>,
    /// Seconds since the last access.
    pub idle_s: u32,
    /// Size of the entry in bytes, excluding memory owned by a collection.
    pub entry_bytes: usize,
    /// Approximate bytes that a collection uses outside the entry, or a cold value on the disk.
    pub value_bytes: usize,
}
