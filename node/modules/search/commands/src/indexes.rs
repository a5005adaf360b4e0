//! Finds indexes by name or by key, and passes each write to those that cover it.

use std::collections::{BTreeMap, BTreeSet};

use crate::built::Built;
use crate::definitions::Name;
use crate::live::Live;
use crate::prefixes::Prefixes;
use crate::roster::Roster;
use holdfast_engine::catalog::Scoped;

/// The memory that the key queues of a database's indexes may take even if the host has no room.
const QUEUES_BYTES: usize = 4 << 20;

#[derive(Default)]
pub(crate) struct Indexes {
    /// Sorted by database and name.
    pub roster: Roster,
    prefixes: BTreeMap<u16, Prefixes>,
    /// The indexes that have been asked to admit a write since the last write or step.
    asked: BTreeSet<usize>,
    /// Whether a write to unknown keys has been requested since the last step. An idle index always
    /// admits it, and is asked only when one of its keys changes.
    has_unknown_keys: bool,
}

impl Indexes {
    /// Adds an index that sorts after all others.
    pub fn push(&mut self, built: Built) {
        let prefixes = self.prefixes.entry(built.live.db).or_default();
        prefixes.add(self.roster.all().len(), &built.live.index.schema().prefixes);
        self.roster.push(built);
    }

    pub fn take_all(&mut self) -> Vec<Built> {
        self.prefixes.clear();
        self.asked.clear();
        self.roster.take_all()
    }

    fn position(&self, db: u16, name: &[u8]) -> Option<usize> {
        let all = self.roster.all();
        all.binary_search_by(|it| it.id().cmp(&(db, name))).ok()
    }

    pub fn find(&self, db: u16, name: &[u8]) -> Option<&Built> {
        Some(&self.roster.all()[self.position(db, name)?])
    }

    pub fn get(&mut self, db: u16, name: &[u8]) -> Option<&mut Live> {
        let at = self.position(db, name)?;
        Some(&mut self.roster.activate(at).live)
    }

    pub fn covering(&self, db: u16, key: &[u8]) -> impl Iterator<Item = &Live> {
        let found = self.prefixes.get(&db).map(|it| it.covering(key));
        found
            .into_iter()
            .flatten()
            .map(|at| &self.roster.all()[at].live)
    }

    /// Handles one added or replaced definition. Returns `false` if it defines an index, which
    /// requires a full sync.
    pub fn note_put(&mut self, full_name: &[u8]) -> bool {
        let Some((db, name)) = Scoped::split_name(full_name) else {
            return false;
        };
        if let Some((index, synonym)) = Name::split_synonym(name)
            && let Some(at) = self.position(db, index)
        {
            self.roster.activate(at).add_synonym(synonym);
        }
        !Name::is_index(name)
    }

    /// Invalidates the indexes of one database, or of all. Returns `false` if the one has none.
    pub fn lose(&mut self, db: Option<u16>) -> bool {
        if db.is_some_and(|db| !self.prefixes.contains_key(&db)) {
            return false;
        }
        for at in 0..self.roster.all().len() {
            if db.is_none_or(|db| db == self.roster.all()[at].live.db) {
                self.roster.activate(at).live.lose();
            }
        }
        true
    }

    /// Queues a changed key. Returns whether an index that covers it must be rebuilt.
    pub fn on_key(&mut self, db: u16, key: &[u8]) -> bool {
        let Some(prefixes) = self.prefixes.get(&db) else {
            return false;
        };
        let mut is_lost = false;
        for at in prefixes.covering(key) {
            if self.has_unknown_keys && self.roster.is_idle(at) {
                self.asked.insert(at);
                self.roster.activate(at).live.holds_write();
            }
            let live = &mut self.roster.activate(at).live;
            live.on_key(key);
            live.limit_queues(QUEUES_BYTES / prefixes.index_count);
            is_lost |= live.is_lost();
        }
        is_lost
    }

    /// Returns whether a write to `key` should wait for background steps. `None` is any key.
    pub fn holds_write(&mut self, db: u16, key: Option<&[u8]>) -> bool {
        let Some(prefixes) = self.prefixes.get(&db) else {
            return false;
        };
        self.has_unknown_keys |= key.is_none();
        let mut holds = |at, built: &mut Built| {
            self.asked.insert(at);
            built.live.db == db && built.live.holds_write()
        };
        match key {
            Some(key) => prefixes
                .covering(key)
                .any(|at| holds(at, self.roster.activate(at))),
            None => self
                .roster
                .find_active(|at, it| holds(at, it).then_some(()))
                .is_some(),
        }
    }

    pub fn after_write(&mut self) {
        while let Some(at) = self.asked.pop_first() {
            self.roster.activate(at).live.pace.after_write();
        }
    }

    /// Prepares the indexes for a step. Returns whether one must be rebuilt.
    pub fn begin_step(&mut self, now_ms: u64) -> bool {
        self.asked.clear();
        self.has_unknown_keys = false;
        self.roster.check_field_timers(now_ms);
        let mut is_lost = false;
        self.roster.for_each_active(|Built { live, .. }| {
            live.pace.on_step();
            live.restart_unchecked_lifetime(now_ms);
            is_lost |= live.is_lost();
        });
        is_lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::definitions::body_of;
    use holdfast_engine::{Engine, EngineConfig};
    use holdfast_index::Schema;
    use holdfast_rdb::DumpCodec;

    #[test]
    fn a_write_activates_only_the_indexes_that_cover_its_key() {
        let engine = Engine::new(EngineConfig::default(), Box::new(DumpCodec::default()));
        let mut indexes = Indexes::default();
        for name in ["a", "ab", "b"] {
            let args = ["PREFIX", "1", name, "SCHEMA", "f", "TAG"].map(str::as_bytes);
            let body = body_of(&Schema::parse(&args).expect("a schema"));
            indexes.push(Built::new(&engine, 0, name.as_bytes(), &body, false).expect("an index"));
        }
        for (db, key, active) in [(0, "c", 0), (0, "abc", 2), (0, "b", 1), (1, "b", 0)] {
            indexes.begin_step(0);
            assert!(
                indexes
                    .roster
                    .step(0, |it| it.advance(&engine, 0, &mut 1000))
            );
            for _ in 0..2 {
                assert!(!indexes.holds_write(db, Some(key.as_bytes())));
            }
            assert_eq!(indexes.asked.len(), active, "{key}");
            indexes.on_key(db, key.as_bytes());
            indexes.after_write();
            assert_eq!(indexes.roster.active().count(), active, "{key}");
        }
    }
}
