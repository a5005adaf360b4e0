//! The keys that an index has yet to read: changed ones, and those with fields that will expire.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;

pub(crate) type Key = Arc<[u8]>;

/// An empty queue keeps room for so many keys.
const KEPT_CAPACITY: usize = 2048;

/// Changed keys, each once, in the order of their first change.
#[derive(Default)]
pub(crate) struct Pending {
    queue: VecDeque<Key>,
    queued: HashSet<Key>,
    bytes: usize,
}

impl Pending {
    /// Returns whether the key is new here.
    pub fn push(&mut self, key: &[u8]) -> bool {
        if self.queued.contains(key) {
            return false;
        }
        let key = Key::from(key);
        self.bytes += key.len();
        self.queued.insert(key.clone());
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

    /// Of all keys.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

/// Hashes with an indexed field that expires. A replica hides such a field before it gets the
/// deletion, so the hash must be read again although it has not changed.
#[derive(Default)]
pub(crate) struct Expiring {
    by_time: BTreeSet<(u64, Key)>,
    by_key: HashMap<Key, u64>,
}

impl Expiring {
    /// Sets the last millisecond in which the key's document is valid. `None`: it has no end.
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

    /// The keys with a field that has expired.
    pub fn due(&self, now_ms: u64) -> impl Iterator<Item = &Key> {
        let due = self.by_time.iter().take_while(move |it| it.0 < now_ms);
        due.map(|(_, key)| key)
    }
}
