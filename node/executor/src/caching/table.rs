//! The tables behind `CLIENT TRACKING`, which record which clients may have cached which keys.
//!
//! Both tables are ordered by key, so iteration is deterministic. Clients are identified by
//! [`ConnId`], which is never reused. Entries of disconnected clients can therefore stay until
//! their key changes or its client list grows.

use crate::account::{Account, Charge};
use crate::connection::ConnId;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

type Key = Box<[u8]>;

/// Once a key's client list has at least this length, disconnected clients are removed from it
/// whenever its length reaches a power of two.
const PRUNED_FROM: usize = 8;

/// Approximate memory of a key's entry in the table, without its name.
const ENTRY_BYTES: usize = 60;
/// A table up to this size is part of the process's fixed overhead.
const FIXED_BYTES: usize = 512 << 10;

/// The clients that track one key. Most keys have only one.
#[derive(Debug)]
enum Holders {
    One(ConnId),
    /// Sorted. Boxed to keep table entries small.
    #[expect(clippy::box_collection)]
    Many(Box<Vec<ConnId>>),
}

const _: () = assert!(size_of::<Holders>() <= 16);

impl Holders {
    /// Returns the memory of the list.
    fn bytes(&self) -> usize {
        match self {
            Holders::One(_) => 0,
            Holders::Many(ids) => size_of::<Vec<ConnId>>() + ids.capacity() * size_of::<ConnId>(),
        }
    }

    fn as_slice(&self) -> &[ConnId] {
        match self {
            Holders::One(id) => std::slice::from_ref(id),
            Holders::Many(ids) => ids,
        }
    }
}

/// Maps each tracked key to the clients that have read it.
#[derive(Debug, Default)]
pub(crate) struct KeyTable {
    keys: BTreeMap<Key, Holders>,
    items: usize,
    /// The eviction cursor: the key evicted last.
    hand: Key,
    /// Cleared tables that are being freed incrementally.
    discarded: Vec<BTreeMap<Key, Holders>>,
    /// The memory of `keys` and of `discarded`.
    bytes: usize,
    discarded_bytes: usize,
    charge: Charge,
}

fn entry_bytes(key: &[u8]) -> usize {
    ENTRY_BYTES + holdfast_heap::block_bytes(key.len())
}

impl KeyTable {
    pub fn new(account: &Account) -> KeyTable {
        KeyTable {
            charge: account.charge(0),
            ..KeyTable::default()
        }
    }

    /// Returns the memory of the tracked keys.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    fn update_charge(&mut self) {
        (self.charge).resize((self.bytes + self.discarded_bytes).saturating_sub(FIXED_BYTES));
    }

    /// Returns the number of tracked keys.
    pub fn keys(&self) -> usize {
        self.keys.len()
    }

    /// Returns the number of (key, client) pairs.
    pub fn items(&self) -> usize {
        self.items
    }

    /// Returns whether the client is recorded as having read the key.
    pub fn is_held_by(&self, key: &[u8], id: ConnId) -> bool {
        let holders = self.keys.get(key);
        holders.is_some_and(|it| it.as_slice().binary_search(&id).is_ok())
    }

    /// Records that client `id` read `key`. When the list is pruned, `is_alive` decides which
    /// clients to keep.
    pub fn remember(&mut self, key: &[u8], id: ConnId, is_alive: impl Fn(ConnId) -> bool) {
        let Some(holders) = self.keys.get_mut(key) else {
            self.keys.insert(key.into(), Holders::One(id));
            self.items += 1;
            self.bytes += entry_bytes(key);
            self.update_charge();
            // Cleared tables must shrink faster than this one grows.
            self.free_step(2);
            return;
        };
        self.bytes -= holders.bytes();
        match holders {
            Holders::One(other) if *other == id => {}
            Holders::One(other) => {
                let mut both = vec![*other, id];
                both.sort_unstable();
                *holders = Holders::Many(Box::new(both));
                self.items += 1;
            }
            Holders::Many(ids) => {
                if let Err(at) = ids.binary_search(&id) {
                    ids.insert(at, id);
                    self.items += 1;
                    let len = ids.len();
                    if len >= PRUNED_FROM && len.is_power_of_two() {
                        ids.retain(|other| is_alive(*other));
                        self.items -= len - ids.len();
                    }
                }
            }
        }
        self.bytes += holders.bytes();
        self.update_charge();
    }

    /// Removes a key and returns its clients.
    pub fn take(&mut self, key: &[u8]) -> Option<Vec<ConnId>> {
        let holders = self.keys.remove(key)?;
        self.bytes -= entry_bytes(key) + holders.bytes();
        self.update_charge();
        let ids = match holders {
            Holders::One(id) => vec![id],
            Holders::Many(ids) => *ids,
        };
        self.items -= ids.len();
        Some(ids)
    }

    /// Removes one client of a key.
    pub fn forget(&mut self, key: &[u8], id: ConnId) {
        match self.keys.get_mut(key) {
            Some(Holders::Many(ids)) if ids.len() > 1 => {
                if let Ok(at) = ids.binary_search(&id) {
                    ids.remove(at);
                    self.items -= 1;
                }
            }
            Some(holders) if holders.as_slice() == [id] => drop(self.take(key)),
            _ => {}
        }
    }

    /// Returns the next key to evict, in round-robin order.
    pub fn next_victim(&mut self) -> Option<Key> {
        let behind = (Bound::Excluded(&self.hand[..]), Bound::Unbounded);
        let key = match self.keys.range::<[u8], _>(behind).next() {
            Some((key, _)) => key.clone(),
            None => self.keys.keys().next()?.clone(),
        };
        self.hand.clone_from(&key);
        Some(key)
    }

    /// Scans up to `count` keys following `after`. Returns those that match `wanted`, and the last
    /// key scanned, or `None` at the end of the table.
    pub fn search(
        &self,
        after: Option<&[u8]>,
        count: usize,
        wanted: impl Fn(&[u8]) -> bool,
    ) -> (Vec<Key>, Option<Key>) {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut keys = self.keys.range::<[u8], _>((from, Bound::Unbounded));
        let mut found = Vec::new();
        let mut last = None;
        for _ in 0..count {
            let Some((key, _)) = keys.next() else {
                return (found, None);
            };
            if wanted(key) {
                found.push(key.clone());
            }
            last = Some(key);
        }
        (found, last.cloned())
    }

    /// Removes all keys. [`KeyTable::free_step`] frees their memory later.
    pub fn clear(&mut self) {
        if !self.keys.is_empty() {
            self.discarded.push(std::mem::take(&mut self.keys));
        }
        self.items = 0;
        self.discarded_bytes += std::mem::take(&mut self.bytes);
    }

    /// Frees up to `count` keys of cleared tables. Returns whether any remain.
    pub fn free_step(&mut self, count: usize) -> bool {
        for _ in 0..count {
            let Some(table) = self.discarded.last_mut() else {
                return false;
            };
            match table.pop_first() {
                Some((key, holders)) => self.discarded_bytes -= entry_bytes(&key) + holders.bytes(),
                None => drop(self.discarded.pop()),
            }
            self.update_charge();
        }
        !self.discarded.is_empty()
    }

    /// Asserts the table's invariants.
    #[cfg(test)]
    fn check(&self) {
        let items: usize = self.keys.values().map(|h| h.as_slice().len()).sum();
        assert_eq!(items, self.items);
        let entries = self
            .keys
            .iter()
            .map(|(key, it)| entry_bytes(key) + it.bytes());
        assert_eq!(entries.sum::<usize>(), self.bytes);
        for holders in self.keys.values() {
            assert!(holders.as_slice().is_sorted());
        }
    }
}

/// Changed keys, each with the client that changed it last, if any.
pub(crate) type Changed = BTreeMap<Arc<[u8]>, Option<ConnId>>;

/// The clients that track a prefix, and its keys that changed since the last broadcast.
#[derive(Debug, Default)]
pub(crate) struct Prefix {
    /// The clients to notify.
    pub clients: BTreeSet<ConnId>,
    pub changed: Changed,
}

/// The prefixes tracked by clients in broadcast mode.
#[derive(Debug, Default)]
pub(crate) struct PrefixTable {
    prefixes: BTreeMap<Key, Prefix>,
    /// Prefixes that have changed keys.
    pending: BTreeSet<Key>,
    /// Approximate memory of the changed keys.
    pub changed_bytes: usize,
}

impl PrefixTable {
    pub fn len(&self) -> usize {
        self.prefixes.len()
    }

    /// Whether any prefix has changes to broadcast.
    pub fn is_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Registers a client for a prefix.
    pub fn add(&mut self, prefix: &[u8], id: ConnId) {
        let entry = self.prefixes.entry(prefix.into()).or_default();
        entry.clients.insert(id);
    }

    /// Unregisters a client from a prefix.
    pub fn remove(&mut self, prefix: &[u8], id: ConnId) {
        if let Some(entry) = self.prefixes.get_mut(prefix) {
            entry.clients.remove(&id);
            if entry.clients.is_empty() {
                self.prefixes.remove(prefix);
                self.pending.remove(prefix);
            }
        }
    }

    /// Records a change of `key` under every matching prefix. Uses ordered lookups instead of
    /// scanning all prefixes.
    pub fn on_change(&mut self, key: &[u8], by: Option<ConnId>) {
        let (mut upto, mut shared) = (key, None);
        loop {
            let at_most = (Bound::Unbounded, Bound::Included(upto));
            let Some((prefix, entry)) = self.prefixes.range_mut::<[u8], _>(at_most).next_back()
            else {
                return;
            };
            if upto.starts_with(prefix) {
                let name = shared.get_or_insert_with(|| Arc::<[u8]>::from(key)).clone();
                if entry.changed.insert(name, by).is_none() {
                    self.changed_bytes += entry_bytes(key);
                    if entry.changed.len() == 1 {
                        self.pending.insert(prefix.clone());
                    }
                }
                // Any other matching prefix is shorter.
                match prefix.len().checked_sub(1) {
                    Some(len) => upto = &key[..len],
                    None => return,
                }
            } else {
                // This entry is not a prefix of the key. Any remaining match sorts before it, and
                // so can be no longer than the bytes that this entry and the key have in common.
                // Continue the search from those bytes.
                let common = prefix.iter().zip(upto).take_while(|(a, b)| a == b).count();
                upto = &key[..common];
            }
        }
    }

    /// Takes the pending changes: for each prefix, the clients to notify and the changed keys.
    pub fn take_changes(&mut self) -> Vec<(Vec<ConnId>, Changed)> {
        self.changed_bytes = 0;
        let mut changes = Vec::new();
        for prefix in std::mem::take(&mut self.pending) {
            if let Some(entry) = self.prefixes.get_mut(&prefix) {
                let clients = entry.clients.iter().copied().collect();
                changes.push((clients, std::mem::take(&mut entry.changed)));
            }
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_engine::Rng;

    fn id(index: u32) -> ConnId {
        ConnId { index, serial: 0 }
    }

    #[test]
    fn key_lists_each_client_once() {
        let mut t = KeyTable::default();
        for n in [3, 1, 2, 1, 3] {
            t.remember(b"k", id(n), |_| true);
            t.check();
        }
        t.remember(b"l", id(1), |_| true);
        assert_eq!((t.keys(), t.items()), (2, 4));
        t.forget(b"k", id(2));
        t.forget(b"l", id(2));
        t.check();
        assert_eq!(t.take(b"k"), Some(vec![id(1), id(3)]));
        assert_eq!(t.take(b"k"), None);
        assert_eq!((t.keys(), t.items()), (1, 1));
    }

    #[test]
    fn long_list_prunes_disconnected_clients() {
        let mut t = KeyTable::default();
        for n in 0..1000 {
            t.remember(b"k", id(n), |other| other.index + 3 > n);
            t.check();
            assert!(t.items() < 2 * PRUNED_FROM);
        }
    }

    #[test]
    fn eviction_is_round_robin() {
        let mut t = KeyTable::default();
        for key in [b"a", b"b", b"c"] {
            t.remember(key, id(0), |_| true);
        }
        let turns: Vec<u8> = (0..4).map(|_| t.next_victim().unwrap()[0]).collect();
        assert_eq!(turns, b"abca");
        t.clear();
        assert_eq!(t.next_victim(), None);
        assert_eq!(t.items(), 0);
        assert!(t.free_step(2));
        assert!(!t.free_step(10));
    }

    #[test]
    fn search_resumes_from_cursor() {
        let mut t = KeyTable::default();
        for n in 0..10u8 {
            t.remember(&[n], id(0), |_| true);
        }
        let mut at = None;
        let mut all = Vec::new();
        loop {
            let (found, last) = t.search(at.as_deref(), 3, |key| key[0] % 2 == 0);
            all.extend(found);
            at = last;
            if at.is_none() {
                break;
            }
        }
        let even: Vec<Key> = (0..5u8).map(|n| Box::from([2 * n])).collect();
        assert_eq!(all, even);
    }

    /// The lookup for a changed key must find the same prefixes as a linear scan.
    #[test]
    fn a_changed_key_finds_all_its_prefixes() {
        let mut rng = Rng::new(5);
        for _ in 0..2000 {
            let mut t = PrefixTable::default();
            let mut word = |len: u64| -> Vec<u8> {
                (0..rng.below(len))
                    .map(|_| b"ab"[rng.below(2) as usize])
                    .collect()
            };
            let prefixes: BTreeSet<Vec<u8>> = (0..8).map(|_| word(5)).collect();
            for (n, prefix) in prefixes.iter().enumerate() {
                t.add(prefix, id(n as u32));
            }
            let key = word(7);
            t.on_change(&key, None);
            t.on_change(&key, Some(id(1)));
            let mut told: Vec<u32> = Vec::new();
            for (clients, keys) in t.take_changes() {
                told.extend(clients.iter().map(|c| c.index));
                assert_eq!(keys.len(), 1);
                assert_eq!(keys.get(&key[..]), Some(&Some(id(1))));
            }
            told.sort();
            let wanted: Vec<u32> = (0..)
                .zip(&prefixes)
                .filter(|(_, p)| key.starts_with(p))
                .map(|(n, _)| n)
                .collect();
            assert_eq!(told, wanted, "{key:?} {prefixes:?}");
            assert!(!t.is_pending());
        }
    }
}
