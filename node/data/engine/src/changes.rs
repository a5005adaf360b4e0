//! The change feed: which keys have changed, whatever the cause.
//!
//! The engine lists them, on every node: keys that a client's command has changed, an entry of the
//! log, a primary's stream, a file, expiry, eviction, or a slot that comes or goes. Listeners such
//! as `WATCH` take the list after each command and each step of the engine ([`Engine::take_changes`]).
//!
//! - A command's keys are those that it reports ([`Call::modified`](crate::Call::modified)): it may
//!   look at a key to change it, and find that there is nothing to change.
//! - Outside of commands a key is listed where it is removed or put in, as snapshots are given its
//!   old value there.
//! - What concerns many keys is one entry: a database, some slots, or all. An entry of this kind
//!   also takes the place of a list that has grown too long.
//! - [Derived state](crate::derived) gets each change at once, and needs no list.

use crate::derived::States;
use crate::effects::{Effects, KeyList};
use crate::engine::Engine;
use crate::planted::planted;
use crate::slots::key_slot;
use holdfast_ids::SlotSet;

/// More keys than this are not listed one by one.
const KEYS_MAX: usize = 1 << 20;
/// Nor are keys with more bytes.
const KEY_BYTES_MAX: usize = 64 << 20;

/// Which changes are listed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Listening {
    #[default]
    Nothing,
    /// Only those that concern many keys.
    Spans,
    All,
}

/// What has changed since the list was taken last.
#[derive(Debug, Default)]
pub struct Changes {
    keys: KeyList,
    loaded: KeyList,
    expired: KeyList,
    databases: Vec<Option<u16>>,
    slots: Option<SlotSet>,
    is_replaced: bool,
    /// Databases of which keys are not listed any more.
    too_many_in: Vec<u16>,
}

impl Changes {
    /// Keys with another value or expiry than before, and keys that have come or gone, with their
    /// databases. In the order of the changes; a key that has changed twice comes twice.
    pub fn keys(&self) -> impl Iterator<Item = (u16, &[u8])> {
        self.keys.iter()
    }

    /// Keys that were put in from a file, or from the node that had their slot.
    pub fn loaded(&self) -> impl Iterator<Item = (u16, &[u8])> {
        self.loaded.iter()
    }

    /// Those of [`Changes::keys`] whose time had passed when a command looked for them. It may have put in others since.
    pub fn expired(&self) -> impl Iterator<Item = (u16, &[u8])> {
        self.expired.iter()
    }

    /// Databases of which any key may have changed: emptied ones, for example. `None` is all.
    pub fn databases(&self) -> &[Option<u16>] {
        &self.databases
    }

    /// Slots whose keys have gone, or may be changed by others from now on.
    pub fn slots(&self) -> Option<&SlotSet> {
        self.slots.as_ref()
    }

    /// Whether these are other data altogether, such as those of a new snapshot.
    pub fn is_replaced(&self) -> bool {
        self.is_replaced
    }

    /// Whether the key may have changed.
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

    /// Lists databases in place of their keys.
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

/// Where the engine lists changes until somebody takes them.
#[derive(Debug, Default)]
pub(crate) struct Feed {
    listening: Listening,
    pub derived: States,
    /// Listeners or derived state need each key.
    lists_keys: bool,
    /// A command is being executed. It reports what it changes.
    in_command: bool,
    has_any: bool,
    list: Changes,
}

impl Feed {
    #[inline]
    pub fn lists_keys(&self) -> bool {
        self.lists_keys
    }

    /// To be called when listeners or derived state have changed.
    pub fn update(&mut self) {
        self.lists_keys = self.listening == Listening::All || self.derived.is_active();
    }

    /// A command begins. To be called if keys are listed.
    #[cold]
    pub fn begin_command(&mut self, fx: &mut Effects) {
        self.in_command = true;
        fx.begin_report();
    }

    /// The command has ended: lists what it has reported.
    #[cold]
    pub fn end_command(&mut self, fx: &mut Effects) {
        self.in_command = false;
        fx.end_report(|db, key| self.add_key(db, key, false));
    }

    /// A key has changed or gone.
    #[inline]
    pub fn changed(&mut self, db: u16, key: &[u8]) {
        if self.lists_keys() && !self.in_command && !planted("index_misses_expiry") {
            self.add_key(db, key, false);
        }
    }

    /// The time of a key has passed, which is noted while a command looks for it.
    #[inline]
    pub fn expired(&mut self, db: u16, key: &[u8]) {
        if self.in_command && self.listening == Listening::All && self.list.expired.len() < KEYS_MAX
        {
            self.list.expired.push(db, key);
        }
    }

    /// A key was put in.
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

    /// Any key of a database may have changed. `None`: of all.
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
    /// Says which changes are to be listed from now on.
    pub fn listen(&mut self, to: Listening) {
        self.feed.listening = to;
        if to == Listening::Nothing && self.feed.has_any {
            self.feed.has_any = false;
            self.feed.list = Changes::default();
        }
        self.feed.update();
    }

    /// Whether changed keys are listed.
    #[inline]
    pub fn lists_keys(&self) -> bool {
        self.feed.lists_keys()
    }

    /// Whether anything has changed since the changes were taken last, as far as they are listed.
    #[inline]
    pub fn has_changes(&self) -> bool {
        self.feed.has_any
    }

    /// Takes the list of what has changed.
    pub fn take_changes(&mut self) -> Changes {
        self.feed.has_any = false;
        std::mem::take(&mut self.feed.list)
    }

    /// Gives back the memory of a list that all listeners have read.
    pub fn reuse_changes(&mut self, mut changes: Changes) {
        if !self.feed.has_any {
            changes.clear();
            self.feed.list = changes;
        }
    }

    /// All keys may be others now.
    pub fn note_replaced(&mut self) {
        self.feed.replaced();
    }

    /// Other nodes may change the keys of these slots from now on, and nothing here tells of it.
    pub fn note_lost_slots(&mut self, slots: &SlotSet) {
        self.feed.slots(slots);
    }

    /// Takes the place of another engine: goes on with what that one has counted, and lists what
    /// it has listed. All keys may be others for those who listen.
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
    fn a_list_that_is_too_long_becomes_one_of_databases() {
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
    fn few_long_keys_are_too_many_as_well() {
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
