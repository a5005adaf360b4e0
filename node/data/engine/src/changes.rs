//! The change feed, which records modified keys regardless of the cause.
//!
//! On every node, the engine records the keys changed by client commands, log entries, a primary's
//! stream, file loading, expiry, eviction and slot migration. Listeners such as `WATCH` take the
//! list after each command and each engine step ([`Engine::take_changes`]).
//!
//! - During a command, only the keys that the command reports are recorded
//!   ([`Call::modified`](crate::Call::modified)), because it may look up a key for writing and then
//!   leave it unchanged.
//! - Outside commands, a key is recorded at the point where it is removed or inserted, which is
//!   also where snapshots receive its old value.
//! - A bulk change is a single entry for a database, a set of slots, or everything. Such entries
//!   also replace a key list that has grown too long.
//! - [Derived state](crate::derived) is notified of each change immediately and does not use the
//!   list.

use crate::derived::States;
use crate::effects::{Effects, KeyList};
use crate::engine::Engine;
use crate::injected::injected;
use crate::slots::key_slot;
use holdfast_ids::SlotSet;

/// Maximum number of individually listed keys.
const KEYS_MAX: usize = 1 << 20;
/// Maximum total size of the individually listed keys.
const KEY_BYTES_MAX: usize = 64 << 20;

/// Selects which changes are recorded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Listening {
    #[default]
    Nothing,
    /// Only bulk changes: databases, slots, or the whole data set.
    Spans,
    All,
}

/// The changes recorded since the list was last taken.
#[derive(Debug, Default)]
pub struct Changes {
    keys: KeyList,
    loaded: KeyList,
    expired: KeyList,
    databases: Vec<Option<u16>>,
    slots: Option<SlotSet>,
    is_replaced: bool,
    /// Databases whose keys are no longer listed individually because the list overflowed.
    too_many_in: Vec<u16>,
}

impl Changes {
    /// Returns the keys that were created or deleted, or whose value or expiry changed, with their
    /// databases. Keys appear in order, once per change.
    pub fn keys(&self) -> impl Iterator<Item = (u16, &[u8])> {
        self.keys.iter()
    }

    /// Returns the keys that were loaded from a file or imported from their slot's previous owner.
    pub fn loaded(&self) -> impl Iterator<Item = (u16, &[u8])> {
        self.loaded.iter()
    }

    /// Returns the subset of [`Changes::keys`] that a command found expired on lookup. The command
    /// may have recreated them since.
    pub fn expired(&self) -> impl Iterator<Item = (u16, &[u8])> {
        self.expired.iter()
    }

    /// Returns the databases in which any key may have changed, for example by a flush. A `None`
    /// entry means all databases.
    pub fn databases(&self) -> &[Option<u16>] {
        &self.databases
    }

    /// Returns the slots whose keys were removed or may now be modified by other nodes.
    pub fn slots(&self) -> Option<&SlotSet> {
        self.slots.as_ref()
    }

    /// Returns whether the entire data set was replaced, for example by a new snapshot.
    pub fn is_replaced(&self) -> bool {
        self.is_replaced
    }

    /// Returns whether the key may have changed.
    pub fn concern(&self, db: u16, key: &[u8]) -> bool {
        self.is_replaced
            || self.databases.iter().any(|it| it.is_none_or(|it| it == db))
            || self
                .slots
                .as_ref()
                .is_some_and(|it| it.contains(key_slot(key)))
            || self.keys().chain(self.loaded()).any(|it| it == (db, key))
    }

    fn clear(&mut self) {
        self.keys.clear();
        self.loaded.clear();
        self.expired.clear();
        self.databases.clear();
        self.slots = None;
        self.is_replaced = false;
        self.too_many_in.clear();
    }

    fn add_database(&mut self, db: Option<u16>) {
        if !self.databases.contains(&db) {
            self.databases.push(db);
        }
    }

    fn add_key(&mut self, db: u16, key: &[u8], is_loaded: bool) {
        if self.too_many_in.contains(&db) {
            return;
        }
        let count = self.keys.len() + self.loaded.len();
        let bytes = self.keys.bytes_len() + self.loaded.bytes_len() + key.len();
        if count >= KEYS_MAX || bytes > KEY_BYTES_MAX {
            return self.widen(db);
        }
        match is_loaded {
            true => self.loaded.push(db, key),
            false => self.keys.push(db, key),
        }
    }

    /// Replaces the listed keys with one entry per database.
    #[cold]
    fn widen(&mut self, db: u16) {
        let (keys, loaded) = (
            std::mem::take(&mut self.keys),
            std::mem::take(&mut self.loaded),
        );
        let listed = keys.iter().chain(loaded.iter()).map(|(db, _)| db);
        for db in listed.chain([db]) {
            if !self.too_many_in.contains(&db) {
                self.too_many_in.push(db);
                self.add_database(Some(db));
            }
        }
    }
}

/// Accumulates changes until the listeners take them.
#[derive(Debug, Default)]
pub(crate) struct Feed {
    listening: Listening,
    pub derived: States,
    /// Whether listeners or derived state need individual keys.
    lists_keys: bool,
    /// Whether a command is executing, in which case the command reports its own changes.
    in_command: bool,
    has_any: bool,
    list: Changes,
}

impl Feed {
    #[inline]
    pub fn lists_keys(&self) -> bool {
        self.lists_keys
    }

    /// Recomputes `lists_keys`. Must be called whenever the listeners or the derived states change.
    pub fn update(&mut self) {
        self.lists_keys = self.listening == Listening::All || self.derived.is_active();
    }

    /// Marks the start of a command. Only needed if `lists_keys` is true.
    #[cold]
    pub fn begin_command(&mut self, fx: &mut Effects) {
        self.in_command = true;
        fx.begin_report();
    }

    /// Marks the end of a command and records the keys that it reported.
    #[cold]
    pub fn end_command(&mut self, fx: &mut Effects) {
        self.in_command = false;
        fx.end_report(|db, key| self.add_key(db, key, false));
    }

    /// Records that a key was modified or removed outside a command.
    #[inline]
    pub fn changed(&mut self, db: u16, key: &[u8]) {
        if self.lists_keys() && !self.in_command && !injected("index_misses_expiry") {
            self.add_key(db, key, false);
        }
    }

    /// Records that a command found a key expired on lookup.
    #[inline]
    pub fn expired(&mut self, db: u16, key: &[u8]) {
        if self.in_command && self.listening == Listening::All && self.list.expired.len() < KEYS_MAX
        {
            self.list.expired.push(db, key);
        }
    }

    /// Records that a key was loaded.
    #[inline]
    pub fn loaded(&mut self, db: u16, key: &[u8]) {
        if self.lists_keys() {
            self.add_key(db, key, true);
        }
    }

    #[cold]
    fn add_key(&mut self, db: u16, key: &[u8], is_loaded: bool) {
        self.derived.on_key(db, key);
        if self.listening == Listening::All {
            self.has_any = true;
            self.list.add_key(db, key, is_loaded);
        }
    }

    fn add_span(&mut self, add: impl FnOnce(&mut Changes)) {
        if self.listening != Listening::Nothing {
            self.has_any = true;
            add(&mut self.list);
        }
    }

    /// Records that any key in `db` may have changed. `None` means all databases.
    pub fn database(&mut self, db: Option<u16>) {
        self.derived.on_database(db);
        self.add_span(|list| list.add_database(db));
    }

    pub fn slots(&mut self, slots: &SlotSet) {
        self.add_span(|list| {
            list.slots.get_or_insert_default().extend(slots);
        });
    }

    pub fn replaced(&mut self) {
        self.add_span(|list| list.is_replaced = true);
    }
}

impl Engine {
    /// Selects which changes are recorded from now on.
    pub fn listen(&mut self, to: Listening) {
        self.feed.listening = to;
        if to == Listening::Nothing && self.feed.has_any {
            self.feed.has_any = false;
            self.feed.list = Changes::default();
        }
        self.feed.update();
    }

    /// Returns whether individual keys are being recorded.
    #[inline]
    pub fn lists_keys(&self) -> bool {
        self.feed.lists_keys()
    }

    /// Returns whether any change has been recorded since the list was last taken.
    #[inline]
    pub fn has_changes(&self) -> bool {
        self.feed.has_any
    }

    /// Takes the recorded changes, leaving the list empty.
    pub fn take_changes(&mut self) -> Changes {
        self.feed.has_any = false;
        std::mem::take(&mut self.feed.list)
    }

    /// Hands back a list that all listeners have processed, so that its allocation can be reused.
    pub fn reuse_changes(&mut self, mut changes: Changes) {
        if !self.feed.has_any {
            changes.clear();
            self.feed.list = changes;
        }
    }

    /// Records that the entire data set was replaced.
    pub fn note_replaced(&mut self) {
        self.feed.replaced();
    }

    /// Records that other nodes may now modify the keys of `slots`. This feed will not see those
    /// changes.
    pub fn note_lost_slots(&mut self, slots: &SlotSet) {
        self.feed.slots(slots);
    }

    /// Takes over from the engine `before`, inheriting its statistics and its change feed settings.
    /// Listeners are notified that the entire data set was replaced.
    pub fn succeed(&mut self, before: &Engine) {
        self.stats = before.stats;
        self.feed.listening = before.feed.listening;
        self.feed.derived = before.feed.derived.successor();
        self.feed.update();
        self.feed.replaced();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overflowing_key_list_collapses_to_databases() {
        let mut feed = Feed {
            listening: Listening::All,
            lists_keys: true,
            ..Feed::default()
        };
        feed.changed(3, b"first");
        for n in 0..KEYS_MAX as u32 {
            feed.changed(1, &n.to_be_bytes());
        }
        feed.changed(1, b"one more");
        feed.changed(2, b"other");
        let list = &feed.list;
        assert_eq!(list.databases(), [Some(3), Some(1)]);
        assert_eq!(list.keys().collect::<Vec<_>>(), [(2, &b"other"[..])]);
        assert!(list.concern(3, b"x") && list.concern(2, b"other") && !list.concern(2, b"x"));
    }

    #[test]
    fn few_long_keys_exceed_the_byte_limit() {
        let mut feed = Feed {
            listening: Listening::All,
            lists_keys: true,
            ..Feed::default()
        };
        let key = vec![b'k'; KEY_BYTES_MAX / 4];
        (0..5).for_each(|_| feed.loaded(0, &key));
        assert_eq!(feed.list.databases(), [Some(0)]);
        assert_eq!(feed.list.loaded().count(), 0);
    }
}
