//! The documents that an index lacks because the host had no memory for them.
//!
//! While there are any, the index's backfill is paused and its queries fail. Changed keys are still
//! processed, so that writers do not wait and deletions free memory.

use std::collections::BTreeMap;

use crate::backlog::Key;

/// The room that a backfill leaves to clients. Their own writes are indexed without this margin, so
/// that a node that fills up refuses writes before its queries fail.
pub(crate) const BACKFILL_MARGIN_BYTES: usize = 6 << 20;
/// Indexing resumes with this much more room than it needs, so that it does not stop again at once.
const RESUME_BYTES: usize = 1 << 20;
/// Limits on the remembered keys.
const KEYS_MAX: usize = 4096;
const KEY_BYTES_MAX: usize = 1 << 20;

#[derive(Default)]
pub(crate) struct Shortage {
    /// The memory that each document needs.
    needs: BTreeMap<Key, usize>,
    key_bytes: usize,
}

impl Shortage {
    pub fn len(&self) -> usize {
        self.needs.len()
    }

    /// Remembers a key that is not listed yet. Returns `false` if the list is full.
    pub fn add(&mut self, key: &Key, needed: usize) -> bool {
        let has_room = self.len() < KEYS_MAX && self.key_bytes < KEY_BYTES_MAX;
        if has_room {
            self.key_bytes += key.len();
            self.needs.insert(key.clone(), needed);
        }
        has_room
    }

    pub fn remove(&mut self, key: &[u8]) {
        if self.needs.remove(key).is_some() {
            self.key_bytes -= key.len();
        }
    }

    /// Takes all keys if the first document fits into `room`, so that every attempt makes progress.
    pub fn take_if_fits(&mut self, room: usize) -> Option<impl Iterator<Item = Key> + use<>> {
        let needed = self.needs.values().next()?.saturating_add(RESUME_BYTES);
        (needed <= room).then(|| std::mem::take(self).needs.into_keys())
    }
}
