//! Bounds the tombstones and revocations in the map, without letting a deleted user return.
//!
//! One entry holds two versions: the *floor*, above which all new changes of users lie, and the
//! *horizon*, which is the previous floor. When enough revocations have accumulated above the
//! floor, both advance, and the tombstones and revocations up to the horizon are dropped.
//!
//! A user at or below the horizon that the map lacks therefore counts as deleted, however long the
//! node that still has it was away. The price is that such a node also loses the users that were
//! created on its side of a partition while the horizon advanced twice.

use super::map::{Entry, HORIZON, Map, Subject, user_key};
use super::revocations::{FIRST_VERSION, LEAP, Revoked};

/// The size of the revocations above the floor at which it advances: about 2,000 deletions.
const RECENT_BYTES_MAX: usize = 128 << 10;
/// The limit while the horizon should not advance: until an upgrade is finalized, because the users
/// that earlier releases create lie below it, and within one command.
const RECENT_BYTES_HARD_MAX: usize = 8 * RECENT_BYTES_MAX;
/// The distance of a new floor from the highest version. It keeps the changes of an absent node
/// below the floor.
const MARGIN: u64 = LEAP << 10;

impl Map {
    pub(crate) fn floor(&self) -> u64 {
        self.get(HORIZON).map_or(FIRST_VERSION, |it| it.version)
    }

    fn horizon(&self) -> Option<u64> {
        std::str::from_utf8(self.value(HORIZON)?).ok()?.parse().ok()
    }

    /// Returns whether `other` may have forgotten deletions that this map has never had.
    pub(crate) fn is_far_behind(&self, other: &Map) -> bool {
        other.horizon() > Some(self.floor())
    }

    /// Removes the users whose deletion `other` has forgotten.
    fn drop_deleted(&mut self, other: &Map) {
        let Some(horizon) = other.horizon() else {
            return;
        };
        self.0.retain(|key, entry| {
            !matches!(Subject::of(key), Subject::User(name) if name != b"default")
                || entry.value.is_none()
                || entry.version > horizon
                || other.get(key).is_some()
        });
    }

    /// Removes the replacements of all passwords that `other` has superseded and forgotten. They
    /// would become pending, and bring back passwords that have been revoked since.
    fn drop_superseded(&mut self, other: &Map) {
        let horizon = other.horizon();
        let old = self.0.iter().filter(|(key, entry)| {
            let Subject::Revocation(name) = Subject::of(key) else {
                return false;
            };
            Some(entry.version) <= horizon
                && other.get(key).is_none()
                && other.get(&user_key(name)) > self.get(&user_key(name))
                && matches!(Revoked::decode(entry), Some((_, Revoked::AllBut(_))))
        });
        for key in old.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.0.remove(&key);
        }
    }

    /// Merges another node's map, including the deletions that either has forgotten.
    pub(crate) fn receive(&mut self, mut other: Map) {
        other.drop_deleted(self);
        self.drop_deleted(&other);
        other.drop_superseded(self);
        self.drop_superseded(&other);
        self.merge(other);
        self.drop_forgotten();
    }

    /// Returns whether the map has enough recent revocations for [`Map::compact`].
    pub(crate) fn needs_compaction(&self, is_convenient: bool) -> bool {
        let floor = self.floor();
        let recent = self.0.iter().filter(|(key, entry)| {
            entry.version > floor && matches!(Subject::of(key), Subject::Revocation(_))
        });
        let sizes = recent.map(|(key, it)| key.len() + it.value.as_ref().map_or(0, Vec::len));
        let limit = match is_convenient {
            true => RECENT_BYTES_MAX,
            false => RECENT_BYTES_HARD_MAX,
        };
        sizes.sum::<usize>() >= limit
    }

    /// Advances the floor and the horizon.
    pub(crate) fn compact(&mut self) {
        let floor = self.floor();
        let highest = self.0.values().map(|it| it.version).max().unwrap_or(floor);
        let entry = Entry {
            version: highest.saturating_add(MARGIN),
            value: self.get(HORIZON).map(|_| floor.to_string().into()),
            ..Entry::default()
        };
        self.put(HORIZON.into(), entry);
        self.drop_forgotten();
    }

    /// Records a forgotten deletion again.
    pub(crate) fn renew_tombstone(&mut self, key: &[u8]) {
        let entry = Entry {
            version: self.floor().saturating_add(LEAP),
            ..Entry::default()
        };
        self.put(key.into(), entry);
    }

    fn drop_forgotten(&mut self) {
        let Some(horizon) = self.horizon() else {
            return;
        };
        let is_forgotten = |key: &[u8], entry: &Entry| match Subject::of(key) {
            Subject::User(_) => entry.value.is_none(),
            Subject::Revocation(name) => {
                Revoked::decode(entry).is_none_or(|(stamp, _)| !self.is_pending(name, stamp))
            }
            Subject::Horizon | Subject::Node | Subject::Directive => false,
        };
        let old = self
            .0
            .iter()
            .filter(|(key, it)| it.version <= horizon && is_forgotten(key, it));
        for key in old.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.0.remove(&key);
        }
    }
}
