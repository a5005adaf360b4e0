//! The sizes by which the map is limited and compacted. They follow its differences.

use super::map::{Entry, MAP_BYTES_MAX, Map, Subject, user_key, users_of};
use super::revocations::keys_of;

/// The size up to which the revocations of existing users do not count towards [`MAP_BYTES_MAX`].
const REVOCATION_BYTES_FREE: usize = 4 * MAP_BYTES_MAX;
/// The size of the revocations above the floor at which it advances: about 2,000 deletions.
const RECENT_BYTES_MAX: usize = 128 << 10;
/// The limit while the horizon should not advance: until an upgrade is finalized, because the users
/// that earlier releases create lie below it, and within one command.
const RECENT_BYTES_HARD_MAX: usize = 8 * RECENT_BYTES_MAX;

#[derive(Default)]
pub(crate) struct Sizes {
    measured: Map,
    /// Everything except revocations and tombstones.
    values: usize,
    /// The revocations of existing users.
    revoked: usize,
    /// The revocations above the [floor](Map::floor).
    recent: usize,
}

fn size(key: &[u8], entry: &Entry) -> usize {
    entry.value.as_ref().map_or(0, |it| key.len() + it.len())
}

/// Measures the entries with these keys, and the revocations of their users.
fn measure(map: &Map, keys: &[Vec<u8>]) -> Sizes {
    let (mut sizes, floor) = (Sizes::default(), map.floor());
    for (key, entry) in keys.iter().filter_map(|key| Some((key, map.get(key)?))) {
        match Subject::of(key) {
            Subject::Revocation(_) if entry.version > floor => sizes.recent += size(key, entry),
            Subject::Revocation(_) => {}
            _ => sizes.values += size(key, entry),
        }
    }
    for name in users_of(keys) {
        if map.value(&user_key(name)).is_some() {
            let revocations = map.0.range(keys_of(name));
            let own = revocations.filter(|it| Subject::of(it.0) == Subject::Revocation(name));
            sizes.revoked += own.map(|(key, it)| size(key, it)).sum::<usize>();
        }
    }
    sizes
}

impl Sizes {
    fn follow(&mut self, map: &Map) {
        if map.floor() != self.measured.floor() {
            *self = Sizes::default();
        }
        let keys = map.differences(&self.measured);
        let (old, new) = (measure(&self.measured, &keys), measure(map, &keys));
        *self = Sizes {
            measured: map.clone(),
            values: self.values + new.values - old.values,
            revoked: self.revoked + new.revoked - old.revoked,
            recent: self.recent + new.recent - old.recent,
        };
    }

    /// Returns the size of the keys that are not deleted, and of their values. Revocations count
    /// only beyond an allowance. Those of deleted users have their own limit. The allowance begins
    /// when an upgrade is finalized, because earlier releases have none.
    pub fn bytes(&mut self, map: &Map, is_finalized: bool) -> usize {
        self.follow(map);
        let allowance = usize::from(is_finalized) * REVOCATION_BYTES_FREE;
        self.values + self.revoked.saturating_sub(allowance)
    }

    /// Returns whether the map has enough recent revocations to forget the older deletions.
    pub fn needs_compaction(&mut self, map: &Map, is_convenient: bool) -> bool {
        self.follow(map);
        match is_convenient {
            true => self.recent >= RECENT_BYTES_MAX,
            false => self.recent >= RECENT_BYTES_HARD_MAX,
        }
    }
}
