//! Records which keys a primary has modified since its last committed write.
//!
//! The engine records a key wherever it inserts one or preserves one for snapshots. The list is
//! thus complete whatever caused the change. It may also contain keys that did not change.

use std::collections::VecDeque;

use super::{KEY_BYTES_MAX, StaleKeys};
use crate::engine::Engine;

/// Maximum capacity of a buffer that is kept for reuse.
const SPARE_BYTES_MAX: usize = 256 << 10;

/// The changes between two calls of [`Engine::track_uncommitted`].
#[derive(Debug, Default)]
struct Batch {
    /// Key names, each preceded by its length as a native-endian `u32`.
    keys: Vec<u8>,
    /// Whether keys changed that are not listed, because of a flush or because the list was full.
    is_incomplete: bool,
}

/// The keys that uncommitted writes have modified.
#[derive(Debug, Default)]
pub(crate) struct Uncommitted {
    is_on: bool,
    open: Batch,
    /// Earlier batches, each with the journal position at which all its changes are committed.
    closed: VecDeque<(u64, Batch)>,
    closed_bytes: usize,
    closed_capacity: usize,
}

impl Uncommitted {
    /// Records that `key` is about to be inserted, modified or removed.
    #[inline]
    pub fn note(&mut self, key: &[u8]) {
        if self.is_on {
            self.push(key);
        }
    }

    #[inline(never)]
    fn push(&mut self, key: &[u8]) {
        let keys = &mut self.open.keys;
        if self.closed_bytes + keys.len() + key.len() > KEY_BYTES_MAX {
            return self.note_bulk_change();
        }
        keys.extend_from_slice(&(key.len() as u32).to_ne_bytes());
        keys.extend_from_slice(key);
    }

    /// Records a change to keys that cannot be listed.
    pub fn note_bulk_change(&mut self) {
        self.open.is_incomplete = true;
    }
}

impl Engine {
    /// Starts or continues recording modified keys, and forgets those whose writes have committed.
    ///
    /// The effects of every change so far must end at or before journal position `executed`, so
    /// this must not be called during a script.
    pub fn track_uncommitted(&mut self, executed: u64, committed: u64) {
        let list = &mut self.uncommitted;
        // Changes from before the recording started are unknown.
        list.open.is_incomplete |= !std::mem::replace(&mut list.is_on, true);
        if list.open.is_incomplete || !list.open.keys.is_empty() {
            let batch = std::mem::take(&mut list.open);
            list.closed_bytes += batch.keys.len();
            match list.closed.back_mut() {
                // Once the list is full, add no more batches, however long commits stall.
                Some((end, last)) if last.is_incomplete && batch.keys.is_empty() => *end = executed,
                _ => {
                    list.closed_capacity += batch.keys.capacity();
                    list.closed.push_back((executed, batch));
                }
            }
        }
        while list
            .closed
            .front()
            .is_some_and(|(end, _)| *end <= committed)
            && let Some((_, Batch { mut keys, .. })) = list.closed.pop_front()
        {
            list.closed_bytes -= keys.len();
            list.closed_capacity -= keys.capacity();
            if keys.capacity() <= SPARE_BYTES_MAX {
                keys.clear();
                list.open.keys = keys;
            }
        }
    }

    /// Returns the memory of the recorded keys.
    pub fn uncommitted_bytes(&self) -> usize {
        self.uncommitted.closed_capacity + self.uncommitted.open.keys.capacity()
    }

    /// Stops recording modified keys, and discards the list.
    pub fn stop_tracking_uncommitted(&mut self) {
        self.uncommitted = Uncommitted::default();
    }

    /// Stops recording, and returns the keys modified after journal position `committed`. Returns
    /// `None` if they are unknown or too many.
    pub fn take_uncommitted(&mut self, committed: u64) -> Option<StaleKeys> {
        let list = std::mem::take(&mut self.uncommitted);
        let closed = list.closed.iter().filter(|(end, _)| *end > committed);
        let mut stale = StaleKeys::default();
        for batch in closed.map(|(_, batch)| batch).chain([&list.open]) {
            if batch.is_incomplete {
                return None;
            }
            let mut keys = &batch.keys[..];
            while let Some((len, rest)) = keys.split_first_chunk() {
                let (key, rest) = rest.split_at(u32::from_ne_bytes(*len) as usize);
                stale.insert(key);
                if stale.exceeds_limits() {
                    return None;
                }
                keys = rest;
            }
        }
        list.is_on.then_some(stale)
    }
}
