//! Ends a snapshot whose buffers do not fit into memory, and lets the next one succeed.
//!
//! A change that cannot wait, such as a log entry at a replica, makes a snapshot buffer the whole
//! old value. If that overflows a sink, the key is *hot*: it would probably end the next snapshot
//! too. Later snapshots therefore capture hot keys first, and all writes wait until they have.

use std::collections::VecDeque;

use super::{SnapshotId, Snapshots, large};
use crate::engine::Engine;
use crate::keyspace::entry::Entry;

/// The number of hot keys, and of ended snapshots, that are remembered.
const REMEMBERED_MAX: usize = 64;
/// The number of snapshots for which a key stays hot.
const HOT_SNAPSHOTS: u32 = 16;

#[derive(Default)]
pub(super) struct Overflows {
    /// Each with the stable number of its database, and the epoch in which it became hot.
    hot_keys: VecDeque<(u16, Box<[u8]>, u32)>,
    ended: VecDeque<SnapshotId>,
    /// The snapshots that an unreadable value has ended.
    unreadable: VecDeque<SnapshotId>,
}

fn remember<T>(list: &mut VecDeque<T>, item: T) {
    list.push_front(item);
    list.truncate(REMEMBERED_MAX);
}

impl Overflows {
    /// Records that a change to `entry` has overflowed a sink.
    #[cold]
    pub fn blame(&mut self, db: u16, entry: &Entry, epoch: u32) {
        if entry.value().is_ok_and(large::is_large) {
            self.add_hot(db, entry.key(), epoch);
        }
    }

    fn add_hot(&mut self, db: u16, key: &[u8], epoch: u32) {
        if !self.is_hot(db, key) {
            remember(&mut self.hot_keys, (db, key.into(), epoch));
        }
    }

    fn is_hot(&self, db: u16, key: &[u8]) -> bool {
        self.hot_keys.iter().any(|it| it.0 == db && *it.1 == *key)
    }
}

impl Snapshots {
    /// Ends the snapshots that hold frozen copies, if a change to `entry` may have to copy more of
    /// the shared parts than fit into memory.
    #[cold]
    pub(super) fn make_room_to_change(&mut self, entry: &Entry) {
        if !entry
            .value()
            .is_ok_and(|it| self.frozen.is_too_short_for(it))
        {
            return;
        }
        while let Some(item) =
            (self.large.iter()).find(|it| it.frozen.is_some() && !it.left.is_empty())
            && let Some(snapshot) = self.running.iter().find(|s| item.is_for(s.number))
        {
            if snapshot.sink.is_for_disk() {
                self.overflows.add_hot(item.db, &item.key, self.epoch);
            }
            remember(&mut self.overflows.ended, snapshot.id);
            self.end(snapshot.id);
        }
        self.frozen.released.clear();
    }

    /// Ends the snapshots that have dropped data, so that they cannot be finished. Returns whether
    /// one of them was for the disk.
    pub(super) fn end_overflowed(&mut self) -> bool {
        let mut is_for_disk = false;
        while let Some(id) =
            (self.running.iter()).find_map(|s| s.sink.has_overflowed().then_some(s.id))
        {
            if self.sink(id).is_some_and(|it| it.has_failed_read()) {
                self.end(id);
                remember(&mut self.overflows.unreadable, id);
                continue;
            }
            // Other values cannot be written while a large one is incomplete.
            if self
                .sink(id)
                .is_some_and(|it| it.is_for_disk() && it.aside_bytes() > 0)
                && let Some(open) = self.large.front()
            {
                self.overflows.add_hot(open.db, &open.key, self.epoch);
            }
            is_for_disk |= self.end(id).is_some_and(|it| it.is_for_disk());
            remember(&mut self.overflows.ended, id);
        }
        is_for_disk
    }
}

impl Engine {
    /// Queues the hot keys for a snapshot that has just begun.
    pub(crate) fn hurry_hot_keys(&mut self) {
        let (epoch, keys) = (self.snapshots.epoch, &mut self.snapshots.overflows.hot_keys);
        keys.retain(|it| epoch - it.2 <= HOT_SNAPSHOTS);
        for (db, key, _) in keys.clone() {
            self.hurry_key(self.snapshots.databases.current(db), &key, 0);
        }
    }

    /// Returns whether all writes should wait, because a snapshot for the disk is capturing values
    /// that did not fit into memory when they last changed under a snapshot.
    pub fn snapshot_lacks_hot(&self) -> bool {
        let all = &self.snapshots;
        !all.overflows.hot_keys.is_empty()
            && (all.large.iter()).any(|it| all.overflows.is_hot(it.db, &it.key))
            && all.running.iter().any(|s| s.sink.is_for_disk())
    }

    /// Returns whether a recent snapshot has ended for lack of memory.
    pub fn snapshot_has_overflowed(&self, id: SnapshotId) -> bool {
        self.snapshots.overflows.ended.contains(&id)
    }

    /// Returns why a snapshot that its owner has not ended no longer exists.
    pub fn snapshot_failure(&self, id: SnapshotId) -> &'static str {
        match self.snapshot_has_overflowed(id) {
            true => "the node lacks the memory to buffer the snapshot",
            false if self.snapshots.overflows.unreadable.contains(&id) => {
                "a value cannot be read from the disk"
            }
            false => "the dataset was replaced",
        }
    }
}
