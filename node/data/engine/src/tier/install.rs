//! Applies the results of reads, repairs and cleaning, provided that the location still matches.

use super::{ColdKey, ColdRef, Location, Record, SegmentState};
use crate::engine::Engine;
use crate::injected::injected;
use crate::keyspace::entry::{Entry, EntryMut, NEVER};
use crate::keyspace::place;
use crate::value::Value;

impl Engine {
    /// Returns a key's entry, even if it is expired or hidden.
    #[inline]
    pub(crate) fn entry(&self, db: u16, key: &[u8]) -> Option<&Entry> {
        let place = place(self.hasher, self.config.cluster, None, key);
        self.dbs.get(usize::from(db))?.find(place, key)
    }

    /// Returns the entries with this name in all databases.
    pub(super) fn entries_named(&self, key: &[u8]) -> impl Iterator<Item = (u16, &Entry)> {
        let place = place(self.hasher, self.config.cluster, None, key);
        let dbs = (0..=u16::MAX).zip(&self.dbs);
        dbs.filter_map(move |(number, db)| Some((number, db.find(place, key)?)))
    }

    /// Finds the entry that has a record. `SWAPDB` may have moved it to any database.
    fn owner(
        &mut self,
        key: &[u8],
        is_record: impl Fn(u128, u32) -> bool,
    ) -> Option<(EntryMut<'_>, Location)> {
        let place = place(self.hasher, self.config.cluster, None, key);
        let slabs = &mut self.slabs;
        let (entry, location) = self.dbs.iter_mut().find_map(|db| {
            let entry = db.find_mut(place, key)?;
            let at = entry.location()?;
            is_record(slabs.segments.handle(at).id(), at.offset).then_some((entry, at))
        })?;
        Some((EntryMut { entry, slabs }, location))
    }

    /// Caches a fetched value. Returns `false` unless the key is still cold at the same location.
    pub fn install(&mut self, key: &ColdKey, value: Value) -> bool {
        self.tier.touch(&key.key);
        let record = (key.cold.segment.id(), key.cold.offset);
        let is_record = |id, offset| (id, offset) == record || injected("stale_install");
        match self.owner(&key.key, is_record) {
            Some((it, at)) if it.is_cold() && at.summary.admits(value.as_ref()) => {
                it.entry.warm(value, it.slabs);
                true
            }
            _ => false,
        }
    }

    /// Makes a key resident and drops its location. `value` must have the record's content. Returns
    /// `false` if the location or the type differs.
    pub fn replace(&mut self, key: &ColdKey, value: Value) -> bool {
        self.install(key, value);
        let record = (key.cold.segment.id(), key.cold.offset);
        match self.owner(&key.key, |id, offset| (id, offset) == record) {
            Some((it, _)) if !it.is_cold() => {
                it.entry.forget_location(it.slabs);
                true
            }
            _ => false,
        }
    }

    /// Returns whether a key in any database has the record at `offset` of a segment.
    pub fn is_live_record(&self, key: &[u8], segment: u128, offset: u32) -> bool {
        let mut locations = self.entries_named(key).filter_map(|it| it.1.location());
        locations.any(|at| at.offset == offset && self.slabs.segments.handle(at).id() == segment)
    }

    /// Points a key to a copy of its record. Returns `false` if the original is not live, or if the
    /// copy is not durable.
    pub fn relocate_record(&mut self, key: &[u8], segment: u128, offset: u32, to: &Record) -> bool {
        match self.owner(key, |id, at| (id, at) == (segment, offset)) {
            Some((it, old)) if to.segment.state() == SegmentState::Durable => {
                it.entry.set_location(to, old.summary, it.slabs);
                true
            }
            _ => false,
        }
    }

    /// Like [`load_key`](Self::load_key), for a cold value. Creates a missing database.
    pub fn load_cold_key(
        &mut self,
        db: u16,
        key: &[u8],
        expire_at_ms: Option<u64>,
        cold: &ColdRef,
    ) {
        self.make_database(db);
        let place = place(self.hasher, self.config.cluster, None, key);
        self.remove(db, place, key);
        let (epoch, until) = (self.snapshots.epoch(), expire_at_ms.unwrap_or(NEVER));
        let record = (&cold.segment, cold.location(0));
        let entry = Entry::new_cold_until(&mut self.slabs, key, record, epoch, until);
        self.add(db, place, entry);
        self.feed.loaded(db, key);
    }
}
