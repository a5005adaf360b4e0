//! Snapshots of a given set of keys. They look up each name instead of scanning the tables.

use std::ops::Bound;

use super::large::Place;
use super::{Running, SnapshotId, SnapshotSink, Snapshots, Work, defer, give, string_cost};
use crate::keyspace::{Db, place};
use crate::repair::KeyNames;
use crate::slots::SlotFilter;
use crate::tier::Segments;

/// A snapshot's progress through its key names in one database.
#[derive(Debug)]
pub(super) struct Cursor {
    /// The stable number of the database.
    db: u16,
    cluster: bool,
    /// The last name that was looked up.
    last: Option<Box<[u8]>>,
}

impl Snapshots {
    pub fn begin_keys(
        &mut self,
        names: KeyNames,
        cluster: bool,
        sink: Box<dyn SnapshotSink>,
        dbs: &mut [Db],
    ) -> SnapshotId {
        let id = self.begin(SlotFilter::All, sink, dbs);
        let snapshot = self.running.last_mut().expect("it has just begun");
        snapshot.only = Some(names);
        for work in &mut snapshot.work {
            if let Work::Live { db, .. } = *work {
                let last = None;
                *work = Work::Named(Cursor { db, cluster, last });
            }
        }
        id
    }

    /// Captures the next key of the snapshot at index `at`. Returns the budget cost in keys.
    pub(super) fn named_step(&mut self, at: usize, dbs: &mut [Db], segments: &Segments) -> isize {
        let Running { work, only, .. } = &mut self.running[at];
        let (Some(Work::Named(cursor)), Some(names)) = (work.front_mut(), only) else {
            unreachable!("the snapshot has no key names to look up");
        };
        let from = (cursor.last.as_deref()).map_or(Bound::Unbounded, Bound::Excluded);
        let Some(key) = names.range::<[u8], _>((from, Bound::Unbounded)).next() else {
            work.pop_front();
            return 1;
        };
        cursor.last = Some(key.clone());
        let (db, epoch) = (cursor.db, self.epoch);
        let space = &mut dbs[usize::from(self.databases.current(db))];
        let hasher = space.hasher();
        let place = place(hasher, cursor.cluster, None, key);
        let Some(entry) = space.find_mut(place, key).filter(|it| !it.is_at(epoch)) else {
            return 1;
        };
        let location = (Place::Live, db, place.slot);
        if defer(&mut self.large, Some(hasher), u32::MAX, location, entry) {
            return 1;
        }
        give(
            &mut self.running,
            epoch,
            epoch,
            db,
            place.slot,
            entry,
            segments,
        );
        1 + string_cost(entry)
    }
}
