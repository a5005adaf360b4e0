//! Bounds the deleted users in the map, without letting one return.
//!
//! One entry holds two versions: the *floor*, above which all new changes of users lie, and the
//! *horizon*, which is the previous floor. When enough revocations have accumulated above the
//! floor, both advance, and the tombstones up to the horizon are dropped, with all revocations of
//! their users. Users that exist keep theirs, which [`super::checkpoints`] bounds.
//!
//! A user that was created at or below the horizon and that the map lacks therefore counts as
//! deleted, whatever a node that was away has done to it. The price is that such a node also loses
//! the users that were created on its side of a partition while the horizon advanced twice.
//!
//! A user's entry has its [`Lineage`] in a trailer, with the high half of each version first:
//!
//! ```text
//! commands  DIGEST... | created 2 | forgotten 2 | low half of the entry's version 1
//! ```

use super::stamps::LEAP;
use crate::settings::map::{Entry, HORIZON, Map, Subject, user_key, users_of};
use crate::settings::revocations::{Revoked, keys_of};

/// The distance of a new floor from the highest version. It keeps the changes of an absent node
/// below the floor.
const MARGIN: u64 = LEAP << 10;

/// Distinguishes a user from earlier ones with the same name.
struct Lineage {
    /// The version that created the user, or that of its tombstone.
    created: u64,
    /// The horizon when the name entered the map. Versions up to it belong to earlier users.
    forgotten: Option<u64>,
}

impl Entry {
    /// Splits a user's commands into the digests and the trailer, which earlier releases lack.
    pub(super) fn split_commands(&self) -> (&[u32], Option<&[u32; 5]>) {
        match self.commands.split_last_chunk() {
            Some((digests, trailer)) if self.has_stamped() => (digests, Some(trailer)),
            _ => (&self.commands, None),
        }
    }

    fn lineage(&self) -> Lineage {
        let version_at = |at: usize| {
            let trailer = self.split_commands().1?;
            let version = u64::from(trailer[at]) << 32 | u64::from(trailer[at + 1]);
            (version <= self.version).then_some(version)
        };
        Lineage {
            created: version_at(0).unwrap_or(self.version),
            forgotten: version_at(2).filter(|it| *it > 0),
        }
    }
}

impl Map {
    /// Returns the trailer for a change. If `is_continued`, the user exists before and after it.
    pub(super) fn trailer(&self, key: &[u8], version: u64, is_continued: bool) -> Vec<u32> {
        let (created, forgotten) = match (self.get(key).map(Entry::lineage), is_continued) {
            (Some(old), true) => (old.created, old.forgotten),
            // The user comes from a file, so revocations of any age can concern it.
            (None, true) => (version, None),
            (_, false) => (version, self.forgotten(key)),
        };
        let forgotten = forgotten.unwrap_or(0);
        let halves = [created >> 32, created, forgotten >> 32, forgotten, version];
        halves.map(|it| it as u32).into()
    }

    /// Returns the version that created a user, or that of its tombstone.
    pub(super) fn created(&self, key: &[u8]) -> Option<u64> {
        self.get(key).map(|it| it.lineage().created)
    }

    /// Returns the version up to which the users that were created under `key` count as deleted.
    pub(super) fn forgotten(&self, key: &[u8]) -> Option<u64> {
        self.get(key)
            .map_or_else(|| self.horizon(), |it| it.lineage().forgotten)
    }

    /// Removes a user or its tombstone, with its revocations, if its entry is selected.
    fn drop_user(&mut self, name: &[u8], selects: impl Fn(&[u8], &Entry) -> bool) {
        let key = user_key(name);
        if name != b"default" && self.get(&key).is_some_and(|it| selects(&key, it)) {
            self.remove(&key);
            for key in Vec::from_iter(self.revocations(name).map(|it| it.0.clone())) {
                self.remove(&key);
            }
        }
    }

    /// Removes a user if `other` has forgotten its deletion.
    fn drop_deleted(&mut self, name: &[u8], other: &Map) {
        if other.horizon().is_some() {
            self.drop_user(name, |key, it| {
                Some(it.lineage().created) <= other.forgotten(key)
            });
        }
    }

    /// Merges another node's map, including the deletions that either has forgotten.
    pub(super) fn receive(&mut self, mut other: Map) {
        let (own, mut keys) = (self.clone(), self.differences(&other));
        // Only a new horizon affects the users on which the maps agree.
        if own.horizon() != other.horizon() {
            keys.extend(own.keys().cloned());
        }
        let names = users_of(&keys);
        for name in &names {
            self.drop_deleted(name, &other);
            other.drop_deleted(name, &own);
        }
        let furthest = std::cmp::max_by_key(&own, &other, |it| it.horizon());
        let (horizon, entry) = (furthest.horizon(), furthest.get(HORIZON).cloned());
        self.merge(other);
        // The higher floor can come with the lower horizon, which would let deleted users return.
        if let Some(mut entry) = entry.filter(|_| self.horizon() < horizon) {
            entry.version = self.floor();
            self.0.insert(HORIZON.into(), entry.into());
        }
        for name in names {
            self.drop_forgotten(name);
            self.drop_covered_of(name);
        }
    }

    /// Advances the floor and the horizon.
    pub(super) fn compact(&mut self) {
        let (old, floor) = (self.clone(), self.floor());
        let highest = self.0.iter().map(|it| it.1.version).max().unwrap_or(floor);
        let mut entry = Entry {
            version: highest.saturating_add(MARGIN),
            value: self.get(HORIZON).map(|_| floor.to_string().into()),
            ..Entry::default()
        };
        self.put(HORIZON.into(), entry.clone());
        for name in users_of(&Vec::from_iter(old.keys().cloned())) {
            self.drop_forgotten(name);
        }
        entry.commands = vec![old.forgotten_checksum(self, self)];
        self.0.insert(HORIZON.into(), entry.into());
    }

    /// Records a forgotten deletion again.
    pub(super) fn renew_tombstone(&mut self, key: &[u8]) {
        let version = self.floor().saturating_add(LEAP);
        let entry = Entry {
            version,
            commands: self.trailer(key, version, false),
            ..Entry::default()
        };
        self.put(key.into(), entry);
        if let Subject::User(name) = Subject::of(key) {
            // Above the floor, renewals would cause further compactions.
            let entry = Entry {
                version: self.floor(),
                ..Entry::default()
            };
            self.add_revocation(name, 0, &entry, &Revoked::User);
        }
    }

    fn drop_forgotten(&mut self, name: &[u8]) {
        let Some(horizon) = self.horizon() else {
            return;
        };
        self.drop_user(name, |_, it| it.value.is_none() && it.version <= horizon);
        // Earlier releases forget nothing, so they send a user with its predecessors' revocations.
        let limit = self.forgotten(&user_key(name)).min(Some(horizon));
        let old = self
            .0
            .range(keys_of(name))
            .filter(|it| Some(it.1.version) <= limit);
        for key in old.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.0.remove(&key);
        }
    }
}
