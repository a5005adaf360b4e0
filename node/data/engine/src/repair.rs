//! Replaces individual keys whose values are wrong, instead of reloading the whole keyspace.
//!
//! A primary executes writes before they commit. If they never do, the keys that they modified are
//! *stale*. The node fetches those keys from another member, which has usually applied more of the
//! log, so the node must first apply the effects in between:
//!
//! - An effect that names no stale key is applied as usual.
//! - An effect that names a stale key is skipped, because it could fail or copy a wrong value. All
//!   its other keys become stale too. The same applies to an effect whose cold value is unreadable.
//!
//! Every key that is not stale therefore has the correct value after each effect. Keys are tracked
//! by name in all databases at once, so `MOVE` and `SWAPDB` need no special handling.

mod lost;
mod uncommitted;

use std::collections::BTreeSet;

use crate::ValueRef;
use crate::apply::{ApplyError, ApplyState};
use crate::catalog::Kind;
use crate::engine::{Engine, Ttl};
use crate::injected::injected;
use crate::keyspace::{Db, place};
use crate::spec::Flags;
pub use lost::{LOST_SEGMENT, is_lost, lost_segment};
pub(crate) use uncommitted::Uncommitted;

/// A set of key names. Each name stands for the keys with that name in all databases.
pub type KeyNames = BTreeSet<Box<[u8]>>;

/// Limits on the stale keys of one repair. They bound the size of the request to the other member,
/// and the time that the executor needs to replace the keys.
const KEYS_MAX: usize = 1 << 18;
const KEY_BYTES_MAX: usize = 16 << 20;

/// The keys whose values may be wrong.
#[derive(Debug, Default)]
pub struct StaleKeys {
    names: KeyNames,
    /// The number and total size of all names ever added, including those replaced since.
    added: usize,
    added_bytes: usize,
}

impl StaleKeys {
    pub fn names(&self) -> &KeyNames {
        &self.names
    }

    pub fn insert(&mut self, key: &[u8]) {
        if !self.names.contains(key) {
            self.names.insert(key.into());
            self.added += 1;
            self.added_bytes += key.len();
        }
    }

    fn exceeds_limits(&self) -> bool {
        self.added > KEYS_MAX || self.added_bytes > KEY_BYTES_MAX
    }
}

impl Engine {
    /// Applies one effect unless it depends on a stale key; see the module documentation.
    pub(crate) fn apply_unless_stale(
        &mut self,
        argv: &[&[u8]],
        stale: &mut StaleKeys,
        state: &mut ApplyState,
        now_ms: u64,
    ) -> Result<(), ApplyError> {
        let name = argv.first().copied().unwrap_or_default();
        let command = Engine::command(name).filter(|_| Kind::of_command(name).is_none());
        let spec = command.map(|command| &command.resolve(argv).spec);
        // A blind write is applied even if it names a stale key, so that it does not make its other
        // keys stale.
        let Some(spec) = spec.filter(|spec| !spec.flags.has(Flags::BLIND_WRITE)) else {
            return self.apply_one(argv, state, now_ms);
        };
        let refused = |why: &str| ApplyError::Refused {
            command: spec.name.into(),
            error: why.into(),
        };
        let mut keys = Vec::new();
        let found = spec.each_key(argv, &mut |at, _| keys.extend(argv.get(at).copied()));
        let is_keyless_write = keys.is_empty() && spec.flags.has(Flags::WRITE);
        if found.is_err() || spec.has_unknown_keys() || is_keyless_write {
            return Err(refused("it does not name all of its keys"));
        }
        let is_skipped = keys.iter().any(|key| stale.names.contains(*key))
            || match self.apply_one(argv, state, now_ms) {
                Err(ApplyError::Unreadable(_)) => true,
                result => result.map(|()| false)?,
            };
        if is_skipped {
            keys.iter().for_each(|key| stale.insert(key));
            state.fx.logged_result = None;
        }
        // Only a key that has links can be changed without being named. The type of a stale key is
        // unknown, but the others must hold such a type for the command to follow any link.
        let is_linkable = |key: &&[u8]| {
            let value = self.resident(state.db, key).map(|it| it.0);
            matches!(value, Some(ValueRef::Boxed(value)) if value.links_keys())
        };
        if spec.flags.has(Flags::FOLLOWS_LINKS)
            && self.dbs.iter().any(Db::may_link_keys)
            && (is_skipped || keys.iter().any(is_linkable))
        {
            return Err(refused("it may access linked time series"));
        }
        match stale.exceeds_limits() {
            true => Err(refused("too many keys depend on uncommitted writes")),
            false => Ok(()),
        }
    }

    /// Records that a value in `db` has started to refer to another key.
    pub fn note_link(&mut self, db: u16) {
        (self.dbs.get_mut(usize::from(db)).into_iter()).for_each(Db::note_link);
    }

    /// Deletes the keys in `names` that have huge values and marks them as stale, so that memory
    /// never holds both such a value and its replacement.
    pub fn drop_huge(&mut self, names: &KeyNames, stale: &mut StaleKeys) {
        for db in self.used_databases() {
            for key in names {
                let stored = self.resident(db, key);
                if stored.is_some_and(|(value, _)| crate::snapshot::is_huge(value)) {
                    self.remove(db, place(self.hasher, self.config.cluster, None, key), key);
                    stale.insert(key);
                }
            }
        }
    }

    /// Replaces the keys in `names`, and all definitions, with those of `source`. Keys that
    /// `source` lacks are deleted. The replaced keys are no longer stale.
    ///
    /// `source` must hold the state at the position that this engine has applied, all in memory.
    pub fn replace_stale(
        &mut self,
        stale: &mut StaleKeys,
        names: &KeyNames,
        source: &mut Engine,
        now_ms: u64,
    ) {
        let (own_dbs, source_dbs) = (self.used_databases(), source.used_databases());
        for key in names {
            stale.names.remove(key);
            let own_place = place(self.hasher, self.config.cluster, None, key);
            let source_place = place(source.hasher, source.config.cluster, None, key);
            let is_in_both = || self.stored(0, key).is_some() && source.stored(0, key).is_some();
            if injected("repair_keeps_stale_value") && is_in_both() {
                continue;
            }
            for &db in &own_dbs {
                self.remove(db, own_place, key);
            }
            for &db in &source_dbs {
                let access = source.access_note(db, key, now_ms);
                let Some((value, ttl)) = source.take(db, source_place, key) else {
                    continue;
                };
                let expiry = match ttl {
                    Ttl::At(at_ms) => Some(at_ms),
                    Ttl::Clear | Ttl::Keep => None,
                };
                self.make_database(db);
                self.load_key(db, key, expiry, value);
                // A client may have cached the key as missing.
                self.feed.changed(db, key);
                if let Some(access) = access {
                    self.set_access(db, key, access, now_ms);
                }
            }
        }
        self.catalog.replace_with(&source.catalog);
    }

    /// Returns the number of keys in all databases, including expired and hidden ones.
    pub fn stored_len(&self) -> usize {
        self.dbs.iter().map(Db::len).sum()
    }

    fn used_databases(&self) -> Vec<u16> {
        let used = (0..=u16::MAX).zip(&self.dbs).filter(|(_, db)| db.len() > 0);
        used.map(|(number, _)| number).collect()
    }
}
