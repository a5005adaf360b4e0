//! Keys that clients watch (`WATCH`): a change of one breaks the watch, and `EXEC` executes nothing.

use crate::connection::{ConnId, Connections, Watched};
use crate::core::Core;
use holdfast_engine::{Changes, Engine, Mode, key_slot};
use std::collections::{BTreeMap, BTreeSet};

/// A database, and a key there.
type Key = (u16, Box<[u8]>);

/// Who watches which keys. What has become of a key is noted with each client.
#[derive(Debug, Default)]
pub(crate) struct Watchers(BTreeMap<Key, BTreeSet<ConnId>>);

impl Watchers {
    fn add(&mut self, key: Key, id: ConnId) {
        self.0.entry(key).or_default().insert(id);
    }

    fn remove(&mut self, key: &Key, id: ConnId) {
        if let Some(ids) = self.0.get_mut(key) {
            ids.remove(&id);
            if ids.is_empty() {
                self.0.remove(key);
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// How many keys are watched.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Breaks the watches of keys that have changed.
    pub fn on_changes(
        &self,
        changes: &Changes,
        conns: &mut Connections,
        engine: &Engine,
        now_ms: u64,
    ) {
        if self.is_empty() {
            return;
        }
        for (db, key) in changes.keys().chain(changes.loaded()) {
            let key: Key = (db, Box::from(key));
            let Some(ids) = self.0.get(&key) else {
                continue;
            };
            let absent = engine.key_type(db, &key.1, now_ms).is_none();
            for id in ids {
                let Some(c) = conns.get_mut(*id) else {
                    continue;
                };
                // A key that is absent before and after may have been there in between.
                match c.transaction.watched_mut(&key) {
                    Some(was) if absent && *was == Watched::Expired => *was = Watched::Absent,
                    _ => c.transaction.break_watch(),
                }
            }
        }
        for database in changes.databases() {
            for (key, ids) in &self.0 {
                if database.is_some_and(|db| db != key.0) {
                    continue;
                }
                // After an exchange of databases it may be there now.
                let absent = engine.key_type(key.0, &key.1, now_ms).is_none();
                for id in ids {
                    let Some(c) = conns.get_mut(*id) else {
                        continue;
                    };
                    // A key that was absent before and is now is no other. One whose time has
                    // passed may have come in its place.
                    match c.transaction.watched_mut(key) {
                        Some(was) if absent && *was != Watched::Present => *was = Watched::Expired,
                        _ => c.transaction.break_watch(),
                    }
                }
            }
        }
        if let Some(slots) = changes.slots() {
            self.break_in(conns, |slot| slots.contains(slot));
        }
        if changes.is_replaced() {
            self.break_in(conns, |_| true);
        }
    }

    /// Breaks the watches of keys in slots that begin to come from another node, or have gone to
    /// one. Clients may change the keys there, and nothing here says which. And a client that is
    /// sent on would begin its transaction anew without the watch.
    pub fn break_in(&self, conns: &mut Connections, moves: impl Fn(u16) -> bool) {
        for ((_, key), ids) in &self.0 {
            if !moves(key_slot(key)) {
                continue;
            }
            for id in ids {
                if let Some(c) = conns.get_mut(*id) {
                    c.transaction.break_watch();
                }
            }
        }
    }

    pub(crate) fn watch(&mut self, core: &mut Core, id: ConnId, key: &[u8]) {
        let Some(db) = core.conns.get(id).map(|c| c.db) else {
            return;
        };
        let was = if core.key_exists(db, key) {
            Watched::Present
        } else if core.key_info(db, key, Mode::Apply).is_some() {
            Watched::Expired
        } else {
            Watched::Absent
        };
        let Some(c) = core.conns.get_mut(id) else {
            return;
        };
        let key = (db, Box::from(key));
        if !c.transaction.watch(&key, was) {
            return;
        }
        self.add(key, id);
        core.interest.watches = true;
        core.update_tracking();
    }

    /// Watches nothing any more.
    pub(crate) fn unwatch(&mut self, core: &mut Core, id: ConnId) {
        let Some(c) = core.conns.get_mut(id) else {
            return;
        };
        let watched = c.transaction.unwatch();
        if watched.is_empty() {
            return;
        }
        for key in watched.into_keys() {
            self.remove(&key, id);
        }
        core.interest.watches = !self.is_empty();
        core.update_tracking();
    }
}

/// Whether a key that was there when it was watched has expired since, noticed by nobody.
pub(crate) fn watched_key_expired(core: &mut Core, id: ConnId) -> bool {
    let Some(c) = core.conns.get(id) else {
        return false;
    };
    let keys: Vec<(u16, Box<[u8]>)> = c
        .transaction
        .watched()
        .iter()
        .filter(|(_, was)| **was == Watched::Present)
        .map(|(key, _)| key.clone())
        .collect();
    keys.iter().any(|(db, key)| !core.key_exists(*db, key))
}
