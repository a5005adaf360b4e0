//! Bounds the revocations of one user, such as one whose password is rotated forever.
//!
//! When enough revocations have accumulated, a change adds a *checkpoint*: a revocation that lists
//! the highest version that the change has seen from each process. The changes of one process are
//! ordered, so the list *covers* exactly the revocations that the change has seen.
//!
//! A checkpoint has no effect until a later one covers it. It is then *active*, and replaces the
//! revocations that it covers, also when a stale node sends them again. A change that wins without
//! having seen an active checkpoint may have missed any of them, so the user loses all access.

use super::stamps::writer_id;
use crate::settings::map::{Entry, Map, user_key};
use crate::settings::revocations::{Revoked, keys_of};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The most revocations between two checkpoints. A rotation makes two.
const INTERVAL_MAX: usize = 256;
/// In a map with more entries, the interval shrinks in proportion.
const CROWDED_ENTRIES: usize = 1024;
/// How many processes a checkpoint takes over from earlier ones. If a stale node sends the
/// revocations of an older process, they apply again.
const WRITERS_MAX: usize = 64;

/// The highest version from each process, by [`writer_id`].
pub(super) type Seen = BTreeMap<u32, u64>;

fn covers(seen: &Seen, revocation: &Entry) -> bool {
    seen.get(&revocation.writer()) >= Some(&revocation.version)
}

fn highest(versions: impl IntoIterator<Item = (u32, u64)>) -> Seen {
    let mut seen = Seen::new();
    for (writer, version) in versions {
        let known = seen.entry(writer).or_default();
        *known = version.max(*known);
    }
    seen
}

impl Map {
    fn checkpoints(&self, name: &[u8]) -> impl Iterator<Item = (&Entry, Seen)> {
        let all = self
            .0
            .range(keys_of(name))
            .filter(|it| it.1.is_checkpoint());
        all.filter_map(|(_, entry)| match Revoked::decode(entry)?.1 {
            Revoked::Checkpoint(seen) => Some((&**entry, seen)),
            _ => None,
        })
    }

    pub(super) fn is_active(&self, name: &[u8], checkpoint: &Entry) -> bool {
        self.checkpoints(name).any(|it| covers(&it.1, checkpoint))
    }

    /// Checkpoints are rare until an upgrade is finalized. A node of an earlier release keeps the
    /// covered revocations, so its map would differ from ours and be exchanged again and again.
    pub(super) fn checkpoint_interval(&self, is_finalized: bool) -> usize {
        let longest = INTERVAL_MAX * if is_finalized { 1 } else { 16 };
        (longest * CROWDED_ENTRIES / self.0.len().max(CROWDED_ENTRIES)).max(2)
    }

    /// Adds a checkpoint to the change that `writer` has just made, if `interval` earlier
    /// revocations are not covered.
    pub(super) fn add_checkpoint(&mut self, name: &[u8], writer: u64, interval: usize) {
        let version = self.get(&user_key(name)).map_or(0, |it| it.version);
        let covered = highest(self.checkpoints(name).flat_map(|it| it.1));
        let earlier = Vec::from_iter(
            self.0
                .range(keys_of(name))
                .filter(|it| it.1.version < version),
        );
        let uncovered = earlier
            .iter()
            .filter(|it| !it.1.is_checkpoint() && !covers(&covered, it.1));
        if uncovered.count() < interval {
            return;
        }
        let mut seen = Vec::from_iter(covered);
        seen.sort_by_key(|it| Reverse(it.1));
        seen.truncate(WRITERS_MAX);
        seen.extend(earlier.iter().map(|it| (it.1.writer(), it.1.version)));
        let entry = Entry {
            version,
            commands: vec![0, writer_id(writer)],
            ..Entry::default()
        };
        self.add_revocation(name, writer, &entry, &Revoked::Checkpoint(highest(seen)));
        self.drop_covered_of(name);
    }

    /// Removes the revocations of a user that active checkpoints replace.
    pub(super) fn drop_covered_of(&mut self, name: &[u8]) {
        let active = self
            .checkpoints(name)
            .filter(|it| self.is_active(name, it.0));
        let covered = highest(active.flat_map(|it| it.1));
        if covered.is_empty() {
            return;
        }
        // Nodes and proxies that have missed the last deletion must still close connections.
        let deletion = self.deletions(name).into_iter().max();
        let old = self.revocations(name).filter(|(_, entry, _, revoked)| {
            covers(&covered, entry)
                && (*revoked != Revoked::User || Some(entry.version) != deletion)
        });
        for key in Vec::from_iter(old.map(|it| it.0.clone())) {
            self.remove(&key);
        }
    }
}
