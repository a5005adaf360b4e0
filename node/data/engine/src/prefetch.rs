//! Fetching the memory of keys before commands need it.

use smallvec::SmallVec;

use crate::engine::Engine;
use crate::keyspace::{Place, place};

/// Keys whose memory is being fetched: see [`Engine::prefetch_keys`]. What it knows of them may be outdated when commands have been executed
/// since; then the wrong memory is fetched.
#[derive(Debug, Default)]
pub struct Prefetch {
    db: u16,
    places: SmallVec<[Place; Engine::PREFETCH_MAX]>,
    /// Slot, group, and place in the group.
    entries: SmallVec<[(u16, usize, usize); Engine::PREFETCH_MAX]>,
}

impl Engine {
    /// Has the memory of up to [`PREFETCH_MAX`](Self::PREFETCH_MAX) keys of a database fetched, of which commands are about to be executed. Changes nothing.
    ///
    /// This is the first of three steps; each needs what the one before it has asked for. Who has something else to do in between
    /// does not wait for memory: [`prefetch_entries`](Self::prefetch_entries), and then [`prefetch_values`](Self::prefetch_values).
    pub fn prefetch_keys<'a>(&self, db: u16, keys: impl Iterator<Item = &'a [u8]>) -> Prefetch {
        let mut places = SmallVec::new();
        if let Some(known) = self.dbs.get(usize::from(db))
            && known.is_worth_prefetching()
        {
            let place = |key| place(self.hasher, self.config.cluster, None, key);
            places.extend(keys.take(Self::PREFETCH_MAX).map(place));
            known.prefetch_groups(&places);
        }
        Prefetch {
            db,
            places,
            entries: SmallVec::new(),
        }
    }

    pub fn prefetch_entries(&self, keys: &mut Prefetch) {
        if let Some(db) = self.dbs.get(usize::from(keys.db)) {
            keys.entries.extend(db.prefetch_entries(&keys.places));
        }
    }

    pub fn prefetch_values(&self, keys: &Prefetch) {
        if let Some(db) = self.dbs.get(usize::from(keys.db)) {
            db.prefetch_values(&keys.entries);
        }
    }

    /// Keys that [`prefetch_keys`](Self::prefetch_keys) takes at once.
    pub const PREFETCH_MAX: usize = crate::keyspace::PREFETCH_MAX;
}
