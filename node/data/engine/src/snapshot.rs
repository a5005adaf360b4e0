//! Point-in-time snapshots, taken incrementally between commands without forking or copying the
//! keyspace.
//!
//! Snapshots are numbered in start order, and the latest number is the *epoch*. Each entry stores a
//! *version*: the epoch at which its value was last captured. A snapshot with a higher number has
//! not captured the entry yet, and the entry still holds the value that this snapshot needs.
//!
//! - Before an entry is modified or removed, and when a snapshot's iteration reaches it, it is
//!   passed to *all* running snapshots that still need it, and its version is set to the epoch.
//! - A new entry starts at the current epoch, so no running snapshot includes it.
//!
//! Every key that existed when a snapshot started is therefore captured exactly once, with its
//! value at that time. Iteration may visit an entry twice, or miss one that was removed (and thus
//! already captured); it only has to reach every entry that remains.
//!
//! A flush hands the tables to the running snapshots, which iterate over them too. The tables are
//! freed once no snapshot needs them.

mod frozen;
mod large;
mod named;
mod overflow;
mod sink;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::derived::MemoryGauge;
use crate::keyspace::Db;
use crate::keyspace::entry::Entry;
use crate::keyspace::hash::KeyHasher;
use crate::keyspace::slabs::Slabs;
use crate::keyspace::table::Table;
use crate::repair::KeyNames;
use crate::slots::SlotFilter;
use crate::tier::{SegmentState, Segments};
use crate::value::{StrRef, Value, ValueRef};
use frozen::FrozenMemory;
pub use frozen::is_divisible;
pub(crate) use large::is_huge;
use large::{Given, Large, Place};
use overflow::Overflows;
pub use sink::SnapshotSink;

/// Identifies a running snapshot. IDs are unique across all engines in the process, because the
/// holder may not yet know that the engine was replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotId(u64);

/// Number of snapshots started in this process.
static BEGUN: AtomicU64 = AtomicU64::new(0);

/// The result of a snapshot step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotProgress {
    /// More steps are needed.
    More,
    /// All keys have been passed to the sink. Call `snapshot_finish`.
    Done,
    /// There is no such snapshot.
    Unknown,
}

/// A set of tables that a snapshot still has to iterate. Databases are identified by stable number;
/// see `Databases`.
#[derive(Debug)]
enum Work {
    Live { db: u16, slot: usize, cursor: u64 },
    Flushed { id: u64, table: usize, cursor: u64 },
    Named(named::Cursor),
}

struct Running {
    id: SnapshotId,
    number: u32,
    filter: SlotFilter,
    /// If set, the snapshot includes only the keys with these names.
    only: Option<KeyNames>,
    sink: Box<dyn SnapshotSink>,
    work: VecDeque<Work>,
    /// Maps each stable database number to the client-visible number at the snapshot's start.
    names: Vec<u16>,
}

/// Tables flushed from a database that running snapshots may still need.
pub(crate) struct Flushed {
    id: u64,
    /// The epoch at the time of the flush. Later snapshots must not see these tables.
    latest: u32,
    db: u16,
    tables: Vec<(u16, Table)>,
    /// The number of keys in `tables`.
    keys: usize,
    /// Their mean size, or 0 if no snapshot was running at the time of the flush.
    bytes_each: usize,
}

/// Estimates the memory of one key from a sample.
fn mean_key_bytes(tables: &[(u16, Table)]) -> usize {
    const SAMPLES: usize = 256;
    // Measuring a collection takes longer the larger it is.
    const SAMPLE_BYTES: usize = 16 << 20;
    let tables = tables.iter().map(|it| &it.1);
    let keys: usize = tables.clone().map(Table::len).sum();
    let entries = tables.flat_map(|it| (0..it.groups()).flat_map(|at| it.entries(at)));
    let (mut count, mut bytes, mut huge) = (0, 0, 0);
    for entry in entries.take(SAMPLES) {
        let size = entry.own_bytes() + entry.value().map_or(0, ValueRef::memory);
        if size > SAMPLE_BYTES && huge == 0 {
            // This value may be the only huge one, so it counts once.
            huge = size;
            continue;
        }
        (count, bytes) = (count + 1, bytes + size);
        if bytes > SAMPLE_BYTES {
            break;
        }
    }
    size_of::<Entry>() + bytes / count.max(1) + huge / keys.max(1)
}

/// Number of snapshots after which a version sweep starts. Entries store only 16 bits of their
/// version, so it must not lag far behind the epoch. The sweep advances the versions of entries
/// that no running snapshot needs.
const SWEEP_AFTER: u32 = 1 << 12;
/// Maximum lag of a version behind the epoch. At this limit, the sweep is completed synchronously.
const BEHIND_MAX: u32 = u16::MAX as u32 - 1;

/// A scan of all entries that raises old versions to `floor`.
#[derive(Default)]
struct Sweep {
    floor: u32,
    db: usize,
    slot: usize,
    cursor: u64,
}

#[derive(Default)]
pub(crate) struct Snapshots {
    epoch: u32,
    /// A lower bound on the versions of all entries.
    swept: u32,
    sweep: Option<Sweep>,
    running: Vec<Running>,
    /// Whether any running snapshot's sink is [`SnapshotSink::is_among_effects`].
    among_effects: bool,
    /// Whether reads must capture entries too: `among_effects` is set and the current command may
    /// generate effects.
    reads_matter: bool,
    flushed: Vec<Flushed>,
    flushed_count: u64,
    /// Queue of large values that iteration has reached, that a write is waiting for, or that are
    /// frozen. Only the first can be partially captured.
    large: VecDeque<Large>,
    pub frozen: FrozenMemory,
    /// Whether a large value was completely captured since the last `take_gave_large`.
    gave_large: bool,
    databases: Databases,
    overflows: Overflows,
}

/// Maps client-visible database numbers to stable numbers. A database's stable number is its
/// initial number, which `SWAPDB` does not change.
#[derive(Default)]
struct Databases(Vec<u16>);

impl Databases {
    /// Returns the stable number for a client-visible database number.
    fn lasting(&self, db: u16) -> u16 {
        self.0.get(usize::from(db)).copied().unwrap_or(db)
    }

    /// Returns the client-visible number for a stable database number.
    fn current(&self, lasting: u16) -> u16 {
        let found = self.0.iter().position(|db| *db == lasting);
        found.map_or(lasting, |db| db as u16)
    }

    fn swap(&mut self, a: u16, b: u16) {
        let len = self.0.len() as u16;
        self.0.extend(len..=a.max(b));
        self.0.swap(usize::from(a), usize::from(b));
    }

    /// Returns the client-visible numbers, indexed by stable number.
    fn names(&self) -> Vec<u16> {
        (0..self.0.len() as u16).map(|n| self.current(n)).collect()
    }
}

/// Number of skipped empty slots that cost as much of the step budget as one key.
const EMPTY_SLOTS_PER_KEY: usize = 64;
/// Budget cost of freeing an entry whose value has a separate allocation.
const HEAP_ENTRY_COST: usize = 6;
/// Budget cost, in keys, of one chunk of a large value.
const KEYS_PER_CHUNK: isize = 64;
/// Number of copied string bytes that cost as much as one additional key.
const BYTES_PER_KEY: usize = 4096;
const KEYS_PER_MIB: isize = (1 << 20) / BYTES_PER_KEY as isize;

impl Snapshots {
    /// Returns the current epoch, which is the version of new entries.
    #[inline]
    pub fn epoch(&self) -> u32 {
        self.epoch
    }

    fn note_running(&mut self) {
        self.among_effects = self.running.iter().any(|s| s.sink.is_among_effects());
    }

    /// Called at the start of each command. `writes` is whether the command may generate effects.
    #[inline]
    pub fn on_command(&mut self, writes: bool) {
        self.reads_matter = self.among_effects && writes;
        self.frozen.write = None;
    }

    /// Must be called when a command reads an entry. Captures the entry if the command's effects
    /// may depend on it.
    #[inline]
    pub fn secure_read(&mut self, db: u16, slot: u16, entry: &mut Entry, segments: &Segments) {
        if self.reads_matter {
            self.secure(db, slot, entry, segments);
        }
    }

    /// Passes an entry to all running snapshots that still need it. Must be called before the entry
    /// is modified or removed.
    #[inline]
    pub fn secure(&mut self, db: u16, slot: u16, entry: &mut Entry, segments: &Segments) {
        if self.frozen.is_in_use() {
            self.make_room_to_change(entry);
        }
        if !entry.is_at(self.epoch) {
            self.capture(self.databases.lasting(db), slot, entry, segments);
        }
    }

    #[inline(never)]
    fn capture(&mut self, db: u16, slot: u16, entry: &mut Entry, segments: &Segments) {
        if self.freeze(db, slot, entry) {
            return;
        }
        let (running, epoch) = (&mut self.running, self.epoch);
        for snapshot in running.iter_mut().filter(|s| s.lacks(epoch, slot, entry)) {
            if let Ok(value) = entry.value() {
                snapshot.sink.on_early(value);
            }
        }
        large::finish(&mut self.large, running, epoch, db, slot, entry, segments);
        give(running, epoch, epoch, db, slot, entry, segments);
        if self.end_overflowed() {
            self.overflows.blame(db, entry, epoch);
        }
    }

    /// Returns whether a running snapshot still needs a live entry.
    fn lacks(&self, slot: u16, entry: &Entry) -> bool {
        self.running
            .iter()
            .any(|s| s.lacks(self.epoch, slot, entry))
    }

    /// Returns whether any snapshot is running.
    #[inline]
    pub fn are_running(&self) -> bool {
        !self.running.is_empty()
    }

    /// Returns whether a write to the entry should wait for queued values. Queues the entry to be
    /// captured next if it is huge, still needed and cannot be frozen. `room` is the free memory.
    pub fn hurry(&mut self, db: u16, slot: u16, hash: u64, entry: &Entry, room: usize) -> bool {
        let Ok(value) = entry.value() else {
            return false;
        };
        if !self.lacks(slot, entry)
            || !large::delays_writes(value, room)
            || self.frozen.admit(value, room).is_some()
        {
            return self.frozen.delays(value, room);
        }
        let (db, key) = (self.databases.lasting(db), entry.key());
        if !self.large.iter().any(|item| item.is_of(db, slot, key)) {
            // Insert after the first item, which may be partially captured.
            let next = self.large.len().min(1);
            let item = Large::new(Place::Live, db, slot, hash, key, u32::MAX);
            self.large.insert(next, item);
        }
        true
    }

    /// Returns whether a key with this name may be partially captured. The position of the next
    /// chunk is only valid while the value stays in memory.
    pub fn is_capturing(&self, key: &[u8]) -> bool {
        self.large.front().is_some_and(|it| *it.key == *key)
    }

    /// Returns whether a large value was completely captured since the last call.
    pub fn take_gave_large(&mut self) -> bool {
        std::mem::take(&mut self.gave_large)
    }

    /// Captures one chunk of the next queued large value. Returns whether any large values remain.
    pub fn give_piece(&mut self, dbs: &mut [Db], segments: &Segments) -> bool {
        self.large_step(dbs, segments);
        self.end_overflowed();
        !self.large.is_empty()
    }

    /// Records that two databases were swapped.
    pub fn swap_databases(&mut self, a: u16, b: u16) {
        self.databases.swap(a, b);
    }

    pub fn begin(
        &mut self,
        filter: SlotFilter,
        sink: Box<dyn SnapshotSink>,
        dbs: &mut [Db],
    ) -> SnapshotId {
        if self.epoch - self.swept >= BEHIND_MAX {
            self.sweep = None;
            while self.sweep_step(usize::MAX, dbs) {}
        }
        assert!(
            self.epoch - self.swept < BEHIND_MAX,
            "a snapshot was still running after {BEHIND_MAX} later ones started"
        );
        self.epoch += 1;
        let used = dbs.iter().enumerate().filter(|(_, db)| db.len() > 0);
        let work = used
            .map(|(db, _)| Work::Live {
                db: self.databases.lasting(db as u16),
                slot: 0,
                cursor: 0,
            })
            .collect();
        let id = SnapshotId(BEGUN.fetch_add(1, Ordering::Relaxed));
        self.running.push(Running {
            id,
            number: self.epoch,
            filter,
            only: None,
            sink,
            work,
            names: self.databases.names(),
        });
        self.note_running();
        id
    }

    /// Advances the version sweep, if one is needed, by about `budget` entries. Returns whether
    /// work remains.
    pub fn sweep_step(&mut self, budget: usize, dbs: &mut [Db]) -> bool {
        let oldest = self.running.iter().map(|s| s.number).min();
        let floor = oldest.map_or(self.epoch, |number| number - 1);
        // Flushed tables are not swept: they are freed long before their versions become too old.
        if self.sweep.is_none() && (floor - self.swept < SWEEP_AFTER || !self.flushed.is_empty()) {
            return false;
        }
        let sweep = self.sweep.get_or_insert(Sweep {
            floor,
            ..Sweep::default()
        });
        let (epoch, floor) = (self.epoch, sweep.floor);
        let mut left = budget;
        while left > 0 {
            let Some(db) = dbs.get_mut(sweep.db) else {
                self.swept = floor;
                self.sweep = None;
                return false;
            };
            let Some(slot) = db.next_slot(sweep.slot) else {
                (sweep.db, sweep.slot, sweep.cursor) = (sweep.db + 1, 0, 0);
                continue;
            };
            if slot != sweep.slot {
                (sweep.slot, sweep.cursor) = (slot, 0);
            }
            if let Some(table) = db.table_mut(slot) {
                sweep.cursor = table.scan_mut(sweep.cursor, &mut |entry| {
                    left = left.saturating_sub(1);
                    if entry.version(epoch) < floor {
                        entry.set_version(floor);
                    }
                });
                sweep.slot += usize::from(sweep.cursor == 0);
            }
            left = left.saturating_sub(1);
        }
        true
    }

    fn position(&self, id: SnapshotId) -> Option<usize> {
        self.running.iter().position(|s| s.id == id)
    }

    pub fn sink(&mut self, id: SnapshotId) -> Option<&mut dyn SnapshotSink> {
        let at = self.position(id)?;
        Some(self.running.get_mut(at)?.sink.as_mut())
    }

    /// Returns the drainable bytes of the fullest sink. All sinks count, because a step of one
    /// snapshot also feeds the others.
    pub fn pending_bytes(&self) -> usize {
        let sinks = self.running.iter().map(|s| &s.sink);
        let pending = sinks.map(|s| s.pending_bytes().saturating_sub(s.aside_bytes()));
        pending.max().unwrap_or(0)
    }

    /// Returns the total bytes buffered in file sinks. Sinks that are interleaved with effects are
    /// accounted with the effects instead.
    pub fn file_bytes(&self) -> usize {
        let files = self.running.iter().filter(|s| !s.sink.is_among_effects());
        files.map(|s| s.sink.pending_bytes()).sum()
    }

    /// Returns the largest number of bytes that one snapshot could write to the disk now.
    pub fn writable_bytes(&self) -> usize {
        let files = self.running.iter().filter(|s| s.sink.is_for_disk());
        let bytes = files.map(|s| s.sink.pending_bytes().saturating_sub(s.sink.aside_bytes()));
        bytes.max().unwrap_or(0)
    }

    /// Ends a snapshot, complete or not, and returns its sink.
    pub fn end(&mut self, id: SnapshotId) -> Option<Box<dyn SnapshotSink>> {
        let at = self.position(id)?;
        let Running {
            mut sink, number, ..
        } = self.running.remove(at);
        // What the owner appends must not be dropped, because no overflow check follows.
        sink.limit_memory(MemoryGauge::default());
        self.note_running();
        for mut item in std::mem::take(&mut self.large) {
            item.left.retain(|it| it.0 != number);
            // Without snapshots, no further step would drain the queue.
            match self.running.is_empty() || item.frozen.is_some() && item.left.is_empty() {
                true => self.frozen.release(item),
                false => self.large.push_back(item),
            }
        }
        Some(sink)
    }

    pub fn step(
        &mut self,
        id: SnapshotId,
        budget_keys: usize,
        dbs: &mut [Db],
        segments: &Segments,
    ) -> SnapshotProgress {
        let Some(at) = self.position(id) else {
            return SnapshotProgress::Unknown;
        };
        let mut budget = budget_keys.max(1) as isize;
        let mut skipped = 0;
        let hasher = dbs.first().map(Db::hasher);
        while budget > 0 {
            if !self.large.is_empty() {
                let before = self.pending_bytes();
                budget -= self.large_step(dbs, segments);
                // A chunk holds at least one element, however long that is.
                budget -=
                    (self.pending_bytes().saturating_sub(before) >> 20) as isize * KEYS_PER_MIB;
                continue;
            }
            let Some(Running { work, filter, .. }) = self.running.get_mut(at) else {
                break;
            };
            let Some(item) = work.front_mut() else {
                break;
            };
            match item {
                Work::Named(_) => budget -= self.named_step(at, dbs, segments),
                Work::Live { db, slot, cursor } => {
                    let (db_number, slot_number) = (*db, *slot);
                    let Some(db) = dbs
                        .get_mut(usize::from(self.databases.current(db_number)))
                        .filter(|db| slot_number < db.tables_len())
                    else {
                        work.pop_front();
                        continue;
                    };
                    let covered = filter.contains(slot_number as u16);
                    let Some(table) = db.table_mut(slot_number).filter(|t| covered && t.len() > 0)
                    else {
                        (*slot, *cursor) = (slot_number + 1, 0);
                        skipped += 1;
                        budget -= isize::from(skipped % EMPTY_SLOTS_PER_KEY == 0);
                        continue;
                    };
                    let from = *cursor;
                    let (running, epoch) = (&mut self.running, self.epoch);
                    let large = &mut self.large;
                    let slot = slot_number as u16;
                    let next = table.scan_mut(from, &mut |entry| {
                        budget -= 1;
                        if !entry.is_at(epoch) {
                            let place = (Place::Live, db_number, slot);
                            if !defer(large, hasher, u32::MAX, place, entry) {
                                budget -= string_cost(entry);
                                give(running, epoch, epoch, db_number, slot, entry, segments);
                            }
                        }
                    });
                    budget -= 1;
                    if let Some(Work::Live { slot, cursor, .. }) =
                        self.running.get_mut(at).and_then(|s| s.work.front_mut())
                    {
                        *cursor = next;
                        *slot += usize::from(next == 0);
                    }
                }
                Work::Flushed { id, table, cursor } => {
                    let (id, index, from) = (*id, *table, *cursor);
                    let flushed = self.flushed.iter_mut().find(|f| f.id == id);
                    let Some((db, latest, (slot, table))) =
                        flushed.and_then(|f| Some((f.db, f.latest, f.tables.get_mut(index)?)))
                    else {
                        work.pop_front();
                        continue;
                    };
                    let (running, epoch, slot) = (&mut self.running, self.epoch, *slot);
                    let large = &mut self.large;
                    let next = table.scan_mut(from, &mut |entry| {
                        budget -= 1;
                        if !entry.is_at(epoch) {
                            let place = (Place::Flushed(id, index), db, slot);
                            if !defer(large, hasher, latest, place, entry) {
                                budget -= string_cost(entry);
                                give(running, epoch, latest, db, slot, entry, segments);
                            }
                        }
                    });
                    budget -= 1;
                    if let Some(Work::Flushed { table, cursor, .. }) =
                        self.running.get_mut(at).and_then(|s| s.work.front_mut())
                    {
                        *cursor = next;
                        *table += usize::from(next == 0);
                    }
                }
            }
        }
        self.end_overflowed();
        match self.running.iter().find(|s| s.id == id) {
            Some(s) if s.work.is_empty() && self.large.is_empty() => SnapshotProgress::Done,
            Some(_) => SnapshotProgress::More,
            None => SnapshotProgress::Unknown,
        }
    }

    /// Captures one chunk of the first large value. Returns the budget cost in keys.
    fn large_step(&mut self, dbs: &mut [Db], segments: &Segments) -> isize {
        let Some(first) = self.large.front_mut() else {
            return 0;
        };
        let table = match first.place {
            Place::Frozen => None,
            Place::Live => dbs
                .get_mut(usize::from(self.databases.current(first.db)))
                .and_then(|db| db.table_mut(usize::from(first.slot))),
            Place::Flushed(id, index) => self
                .flushed
                .iter_mut()
                .find(|f| f.id == id)
                .and_then(|f| Some(&mut f.tables.get_mut(index)?.1)),
        };
        let entry = table.and_then(|t| t.find_mut(first.hash, |e| *e.key() == *first.key));
        let text = entry.as_deref().map_or(0, string_cost);
        let given = match entry {
            None => first.give_from(&mut self.running, None, segments),
            // The entry was captured when it was modified.
            Some(entry) if entry.is_at(self.epoch) => Given::All,
            Some(entry) => first.give_piece(&mut self.running, self.epoch, entry, segments),
        };
        if given == Given::All
            && let Some(item) = self.large.pop_front()
        {
            self.gave_large = true;
            self.frozen.release(item);
        }
        text.max(KEYS_PER_CHUNK)
    }

    /// Takes ownership of flushed tables and keeps them while any running snapshot needs them.
    pub fn take_flushed(&mut self, db: u16, tables: Vec<(u16, Table)>) {
        self.flushed_count += 1;
        let id = self.flushed_count;
        for snapshot in &mut self.running {
            // Process flushed tables first so that their memory is freed sooner.
            snapshot.work.push_front(Work::Flushed {
                id,
                table: 0,
                cursor: 0,
            });
        }
        let lasting = self.databases.lasting(db);
        for item in &mut self.large {
            if item.place == Place::Live
                && item.db == lasting
                && let Some(index) = tables.iter().position(|(slot, _)| *slot == item.slot)
            {
                item.place = Place::Flushed(id, index);
                item.latest = item.latest.min(self.epoch);
            }
        }
        self.flushed.push(Flushed {
            id,
            latest: self.epoch,
            db: self.databases.lasting(db),
            keys: tables.iter().map(|it| it.1.len()).sum(),
            bytes_each: match self.running.is_empty() {
                true => 0,
                false => mean_key_bytes(&tables),
            },
            tables,
        });
    }

    /// Returns the number of flushed keys that have not been freed yet.
    pub fn flushed_keys(&self) -> usize {
        self.flushed_tables().map(Table::len).sum()
    }

    pub fn flushed_tables(&self) -> impl Iterator<Item = &Table> {
        self.flushed.iter().flat_map(|f| &f.tables).map(|it| &it.1)
    }

    /// Estimates the memory of the keys that were flushed during a snapshot, and are not freed yet.
    pub fn pinned_bytes(&self) -> usize {
        self.flushed.iter().map(|it| it.keys * it.bytes_each).sum()
    }

    fn needs_flushed(&self, id: u64) -> bool {
        let mut work = self.running.iter().flat_map(|it| &it.work);
        work.any(|it| matches!(it, Work::Flushed { id: other, .. } if *other == id))
            || (self.large.iter())
                .any(|it| matches!(it.place, Place::Flushed(other, _) if other == id))
    }

    /// Frees about `budget` entries of flushed tables that no snapshot needs. Large values are
    /// moved to `large` for lazy freeing. Returns whether work remains.
    pub fn free_step(&mut self, budget: usize, large: &mut Vec<Value>, slabs: &mut Slabs) -> bool {
        let mut budget = budget.max(1);
        let Some(at) = self.flushed.iter().position(|f| !self.needs_flushed(f.id)) else {
            return false;
        };
        while budget > 0 {
            let Some(flushed) = self.flushed.get_mut(at) else {
                return false;
            };
            let Some((_, table)) = flushed.tables.last_mut() else {
                self.flushed.remove(at);
                return !self.flushed.is_empty();
            };
            let before = table.len();
            let more = table.pop_group(slabs, |slabs, mut entry| {
                let cost = if entry.is_pointing() {
                    HEAP_ENTRY_COST
                } else {
                    1
                };
                large.extend(entry.take_if_large());
                entry.free(slabs);
                budget = budget.saturating_sub(cost);
            });
            flushed.keys -= before - table.len();
            if !more {
                flushed.tables.pop();
            }
            budget = budget.saturating_sub(1);
        }
        true
    }
}

impl Running {
    /// Passes a reference in place of the value, if the value is cold or the sink prefers that.
    #[inline]
    fn give_location(&mut self, db: u16, slot: u16, entry: &Entry, segments: &Segments) -> bool {
        let Some(location) = entry.location() else {
            return false;
        };
        let is_durable = || segments.handle(location).state() == SegmentState::Durable;
        let is_given = entry.is_cold() || self.sink.takes_locations() && is_durable();
        if is_given {
            let (db, cold) = (self.name(db), segments.reference(location));
            self.sink.cold(db, slot, entry.key(), entry.expiry(), cold);
        }
        is_given
    }

    fn lacks(&self, epoch: u32, slot: u16, entry: &Entry) -> bool {
        self.number > entry.version(epoch) && self.includes(slot, entry.key())
    }

    fn includes(&self, slot: u16, key: &[u8]) -> bool {
        self.filter.contains(slot) && self.only.as_ref().is_none_or(|only| only.contains(key))
    }

    /// Returns the client-visible number that the database with stable number `db` had at the
    /// snapshot's start.
    fn name(&self, db: u16) -> u16 {
        self.names.get(usize::from(db)).copied().unwrap_or(db)
    }
}

/// Returns the additional budget cost, in keys, of copying the entry's string.
fn string_cost(entry: &Entry) -> isize {
    match entry.value() {
        Ok(ValueRef::Str(StrRef::Bytes(text))) => (text.len() / BYTES_PER_KEY) as isize,
        _ => 0,
    }
}

/// Queues the entry for chunked capture if its value is large. Returns whether it was queued.
fn defer(
    list: &mut VecDeque<Large>,
    hasher: Option<KeyHasher>,
    latest: u32,
    (place, db, slot): (Place, u16, u16),
    entry: &Entry,
) -> bool {
    let Some(hasher) = hasher.filter(|_| entry.value().is_ok_and(large::is_large)) else {
        return false;
    };
    let hash = hasher.hash(entry.key());
    list.push_back(Large::new(place, db, slot, hash, entry.key(), latest));
    true
}

/// Passes an entry to every running snapshot that still needs it, up to number `latest`. The limit
/// keeps flushed entries out of snapshots that started after the flush.
#[inline(never)]
fn give(
    running: &mut [Running],
    epoch: u32,
    latest: u32,
    db: u16,
    slot: u16,
    entry: &mut Entry,
    segments: &Segments,
) {
    let version = entry.version(epoch);
    for snapshot in running
        .iter_mut()
        .filter(|s| s.number > version && s.number <= latest && s.includes(slot, entry.key()))
    {
        snapshot.sink.accessed(entry.access());
        if !snapshot.give_location(db, slot, entry, segments)
            && let Ok(value) = entry.value()
        {
            let db = snapshot.name(db);
            snapshot
                .sink
                .key(db, slot, entry.key(), entry.expiry(), value);
        }
    }
    entry.set_version(epoch);
}
