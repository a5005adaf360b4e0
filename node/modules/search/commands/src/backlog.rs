//! Tracks the keys that an index must reindex: changed keys, and hashes with expiring fields.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::sync::Arc;

pub(crate) type Key = Arc<[u8]>;

/// Capacity that the queue retains when it becomes empty.
const KEPT_CAPACITY: usize = 2048;

/// A deduplicated queue of changed keys, in order of first change.
#[derive(Default)]
pub(crate) struct Pending {
    queue: VecDeque<Key>,
    queued: HashSet<Key>,
    bytes: usize,
}

impl Pending {
    /// Enqueues a key. Returns `false` if it was already queued.
    pub fn push(&mut self, key: &[u8]) -> bool {
        let key = Key::from(key);
        if !self.queued.insert(key.clone()) {
            return false;
        }
        self.bytes += key.len();
        self.queue.push_back(key);
        true
    }

    pub fn pop(&mut self) -> Option<Key> {
        let key = self.queue.pop_front()?;
        self.queued.remove(&key);
        self.bytes -= key.len();
        if self.queue.is_empty() {
            self.queue.shrink_to(KEPT_CAPACITY);
            self.queued.shrink_to(KEPT_CAPACITY);
        }
        Some(key)
    }

    pub fn len(&self) -> usize {
        self.queue.len()
    }

    /// Returns the total length of the queued keys in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

/// Hashes, each with the expiry time of one of its fields. A hash must be reindexed when the clock
/// crosses that time, even though it has not changed.
#[derive(Default)]
pub(crate) struct Expiring {
    by_time: BTreeSet<(u64, Key)>,
    /// A hash table would double in one step, which a replica cannot refuse.
    by_key: BTreeMap<Key, u64>,
}

impl Expiring {
    /// Sets the last millisecond at which the key's field exists, or clears it with `None`.
    pub fn set(&mut self, key: &Key, at_ms: Option<u64>) {
        if !self.by_key.is_empty()
            && let Some(old_ms) = self.by_key.remove(key)
        {
            self.by_time.remove(&(old_ms, key.clone()));
        }
        if let Some(at_ms) = at_ms {
            self.by_key.insert(key.clone(), at_ms);
            self.by_time.insert((at_ms, key.clone()));
        }
    }

    pub fn len(&self) -> usize {
        self.by_time.len()
    }

    pub fn first_ms(&self) -> Option<u64> {
        self.by_time.first().map(|it| it.0)
    }

    pub fn last_ms(&self) -> Option<u64> {
        self.by_time.last().map(|it| it.0)
    }

    /// Iterates over the keys whose field has expired.
    pub fn expired(&self, now_ms: u64) -> impl Iterator<Item = &Key> {
        let expired = self.by_time.iter().take_while(move |it| it.0 < now_ms);
        expired.map(|(_, key)| key)
    }

    /// Iterates over the keys whose field has not expired.
    pub fn unexpired(&self, now_ms: u64) -> impl Iterator<Item = &Key> {
        let latest_first = self.by_time.iter().rev();
        let unexpired = latest_first.take_while(move |it| it.0 >= now_ms);
        unexpired.map(|(_, key)| key)
    }
}
