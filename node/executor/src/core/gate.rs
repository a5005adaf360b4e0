//! Tracks which uncommitted journal position a reply has to wait for.
//!
//! The reply to a write depends on the write itself. A read depends on the newest uncommitted write
//! of the keys it names, and a whole-keyspace read on the newest write of any key. Used only if
//! [`crate::journal::Journal::gates_replies`] is true.

use crate::journal::JournalPos;
use holdfast_engine::KeyHasher;
use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, VecDeque};

/// Hash of a database and key. A collision is harmless: a read of one key also waits for a write of
/// the other.
type Key = u64;

/// Approximate memory per entry in the tree, including its spare capacity.
const NOTE_BYTES: usize = 28;

/// If a commit covers all tracked writes and there are this many, they are dropped without lookups.
const CLEARED_MIN: usize = 64;

/// Maximum number of writes that are not indexed yet. It bounds the work of a single read.
const UNINDEXED_MAX: usize = 4096;

fn key_of(db: u16, key: &[u8]) -> Key {
    KeyHasher::new([1, 2]).hash(key) ^ u64::from(db)
}

/// The newest uncommitted position of each key. The size is bounded by the number of uncommitted
/// key writes, which the journal limits.
#[derive(Debug, Default)]
pub struct Gate {
    writes: RefCell<Writes>,
    /// Position of the newest write that affects every key, such as `FLUSHALL`.
    all: JournalPos,
    durable: JournalPos,
}

/// The uncommitted writes of single keys. They are indexed only when a read needs them, so a write
/// that commits before the next read never enters the tree.
#[derive(Debug, Default)]
struct Writes {
    keys: BTreeMap<Key, JournalPos>,
    /// The indexed writes in order of position, for removing entries as they commit.
    order: VecDeque<(JournalPos, Key)>,
    /// The writes that follow those in `order`.
    unindexed: VecDeque<(JournalPos, Key)>,
}

impl Writes {
    fn index(&mut self) {
        while let Some((at, key)) = self.unindexed.pop_front() {
            if self.keys.insert(key, at) != Some(at) {
                self.order.push_back((at, key));
            }
        }
    }

    fn remove_upto(&mut self, upto: JournalPos) {
        while self.unindexed.front().is_some_and(|it| it.0 <= upto) {
            self.unindexed.pop_front();
        }
        if self.order.len() >= CLEARED_MIN && self.order.back().is_some_and(|it| it.0 <= upto) {
            self.keys.clear();
            self.order.clear();
        }
        while let Some((at, _)) = self.order.front()
            && *at <= upto
        {
            let Some((at, key)) = self.order.pop_front() else {
                break;
            };
            if self.keys.get(&key) == Some(&at) {
                self.keys.remove(&key);
            }
        }
    }
}

impl Gate {
    /// Records an uncommitted write of `key`. It is committed once the write stream is committed up
    /// to position `at`.
    pub fn on_write(&mut self, db: u16, key: &[u8], at: JournalPos) {
        let writes = self.writes.get_mut();
        writes.unindexed.push_back((at, key_of(db, key)));
        if writes.unindexed.len() >= UNINDEXED_MAX {
            writes.index();
        }
    }

    /// Records an uncommitted write that affects every key. It is committed once the write stream
    /// is committed up to position `at`.
    pub fn on_write_all(&mut self, at: JournalPos) {
        self.all = at;
    }

    /// Removes the writes up to `upto`, which are now committed.
    pub fn on_durable(&mut self, upto: JournalPos) {
        self.durable = self.durable.max(upto);
        self.writes.get_mut().remove_upto(upto);
    }

    /// Returns the position that a read of `key` depends on, or zero if there is none.
    pub fn of_key(&self, db: u16, key: &[u8]) -> JournalPos {
        let all = if self.all > self.durable {
            self.all
        } else {
            JournalPos(0)
        };
        let keys = &self.indexed().keys;
        if keys.is_empty() {
            return all;
        }
        keys.get(&key_of(db, key)).map_or(all, |at| all.max(*at))
    }

    fn indexed(&self) -> RefMut<'_, Writes> {
        let mut writes = self.writes.borrow_mut();
        writes.index();
        writes
    }

    /// Drops all tracked writes, after the keyspace that they refer to has been discarded.
    pub fn clear(&mut self) {
        *self = Gate {
            durable: self.durable,
            ..Gate::default()
        };
    }

    /// Returns the number of keys with uncommitted writes.
    pub fn len(&self) -> usize {
        self.indexed().keys.len()
    }

    /// Returns the approximate memory usage in bytes.
    pub fn memory_bytes(&self) -> usize {
        let writes = self.writes.borrow();
        // Only `order` keeps much capacity after a stall.
        let queued = writes.order.capacity() + writes.unindexed.len();
        writes.keys.len() * NOTE_BYTES + queued * size_of::<(JournalPos, Key)>()
    }

    /// Returns the number of tracked writes, including superseded ones.
    #[cfg(test)]
    pub fn notes(&self) -> usize {
        self.indexed().order.len()
    }

    /// Whether no key has uncommitted writes.
    pub fn is_empty(&self) -> bool {
        let writes = self.writes.borrow();
        writes.keys.is_empty() && writes.unindexed.is_empty() && self.all <= self.durable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_commit_keeps_later_writes() {
        let mut g = Gate::default();
        (0..200).for_each(|n| g.on_write(0, &[n], JournalPos(1 + u64::from(n / 100))));
        g.on_durable(JournalPos(1));
        assert_eq!((g.len(), g.of_key(0, &[100])), (100, JournalPos(2)));
        g.on_durable(JournalPos(2));
        assert_eq!((g.len(), g.notes()), (0, 0));
    }

    #[test]
    fn a_read_depends_on_the_newest_uncommitted_write_of_its_key() {
        let mut g = Gate::default();
        g.on_write(0, b"a", JournalPos(10));
        g.on_write(0, b"b", JournalPos(20));
        g.on_write(0, b"a", JournalPos(30));
        assert_eq!(g.of_key(0, b"a"), JournalPos(30));
        assert_eq!(g.of_key(1, b"a"), JournalPos(0));
        g.on_durable(JournalPos(20));
        assert_eq!(g.of_key(0, b"a"), JournalPos(30));
        assert_eq!(g.of_key(0, b"b"), JournalPos(0));
        g.on_durable(JournalPos(30));
        assert!(g.is_empty());
        g.on_write_all(JournalPos(40));
        assert_eq!(g.of_key(3, b"x"), JournalPos(40));
        g.on_durable(JournalPos(40));
        assert!(g.is_empty());
    }

    /// The gate must agree with a plain list of all writes, under a random sequence of writes,
    /// commits and reads.
    #[test]
    fn gate_matches_model_of_uncommitted_writes() {
        let mut random = 1u64;
        let mut draw = |n: u64| {
            random = random.wrapping_mul(6364136223846793005).wrapping_add(1);
            (random >> 33) % n
        };
        let (mut gate, mut writes, mut durable) = (Gate::default(), Vec::new(), 0);
        for at in 1..20_000 {
            let (db, key) = (draw(2) as u16, [draw(4) as u8]);
            match draw(10) {
                0 => {
                    gate.on_write_all(JournalPos(at));
                    writes.push((at, None));
                }
                1..6 => {
                    gate.on_write(db, &key, JournalPos(at));
                    writes.push((at, Some((db, key))));
                }
                6..9 => {
                    durable = (durable + draw(8)).min(at);
                    gate.on_durable(JournalPos(durable));
                }
                _ => {
                    gate.clear();
                    writes.clear();
                }
            }
            writes.retain(|(at, _)| *at > durable);
            assert_eq!(gate.is_empty(), writes.is_empty());
            // Reads index the writes, so let some commits happen without one.
            if draw(2) == 0 {
                continue;
            }
            for (db, key) in [(0, [0]), (0, [3]), (1, [0])] {
                let its = writes
                    .iter()
                    .filter(|(_, of)| of.is_none_or(|of| of == (db, key)));
                let newest = its.map(|(at, _)| *at).max().unwrap_or(0);
                assert_eq!(gate.of_key(db, &key), JournalPos(newest), "{at}");
            }
        }
    }
}
