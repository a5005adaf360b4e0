//! Prefetches keys into the CPU cache before commands access them.

use smallvec::SmallVec;

use crate::engine::Engine;
use crate::keyspace::{Place, place};

/// The state of a staged prefetch; see [`Engine::prefetch_keys`]. If commands run between stages,
/// it may be stale, which only causes useless prefetches.
#[derive(Debug, Default)]
pub struct Prefetch {
    db: u16,
    places: SmallVec<Place, { Engine::PREFETCH_MAX }>,
    /// The slot, group and position in the group of each entry.
    entries: SmallVec<(u16, usize, usize), { Engine::PREFETCH_MAX }>,
}

impl Engine {
    /// Starts prefetching up to [`PREFETCH_MAX`](Self::PREFETCH_MAX) keys that upcoming commands
    /// will access.
    ///
    /// This is the first of three stages, followed by [`prefetch_entries`](Self::prefetch_entries)
    /// and [`prefetch_values`](Self::prefetch_values). Each stage reads the memory that the
    /// previous one requested, so do other work between them to avoid stalls.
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

    /// Prefetches the keys of a command that has more of them than its caller prefetches. Call this
    /// before accessing each key, which is at `args[index * step]`.
    #[inline]
    pub(crate) fn prefetch_from(&self, db: u16, args: &[&[u8]], index: usize, step: usize) {
        if index > 0 && index.is_multiple_of(Self::PREFETCH_MAX) {
            self.prefetch_now(db, args[index * step..].iter().step_by(step).copied());
        }
    }

    /// Runs all stages at once.
    pub(crate) fn prefetch_now<'a>(&self, db: u16, keys: impl Iterator<Item = &'a [u8]>) {
        let mut keys = self.prefetch_keys(db, keys);
        self.prefetch_entries(&mut keys);
        self.prefetch_values(&keys);
    }

    /// Maximum number of keys per call to [`prefetch_keys`](Self::prefetch_keys).
    pub const PREFETCH_MAX: usize = crate::keyspace::PREFETCH_MAX;
}
