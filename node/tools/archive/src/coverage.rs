//! Decides when the chains of several shards form a backup, and for which range of time.

use crate::{Backup, Catalog, Chain, ChainState, Kind, Mark};
use holdfast_ids::{SLOTS, SlotSet};

impl Catalog {
    /// Returns whether clients can reach keys in the shard. The target of a key-by-key migration
    /// serves keys before it owns their slot.
    pub(crate) fn serves_keys(&self, Mark { slots, .. }: &Mark) -> bool {
        !self.is_cluster || !slots.owned().is_empty() || slots.all_importing().next().is_some()
    }

    /// Returns the backup that the unfinished chains of this kind form, if they own all slots at
    /// their ends. `from_ms` exceeds `until_ms` while one chain ends before another one starts.
    pub(crate) fn coverage(&self, kind: Kind) -> Option<Backup> {
        let state = match kind {
            Kind::Continuous => ChainState::Following,
            Kind::Full | Kind::Plain => ChainState::Copying,
        };
        let is_usable = |it: &&Chain| it.state == state && !it.snapshots.is_empty();
        let chains: Vec<&Chain> = self.chains.iter().filter(is_usable).collect();
        let has_slots = self.is_cluster && kind != Kind::Plain;
        let states = || chains.iter().map(|it| &it.end.slots);
        let migrating = || states().flat_map(|it| it.all_migrating());
        // While keys move one by one, a shard that was empty at its end may have received some.
        let needs_all = !has_slots || migrating().next().is_some();
        let needed = chains
            .iter()
            .filter(|it| needs_all || self.serves_keys(&it.end));
        let mut backup = Backup {
            kind,
            from_ms: chains.iter().map(|it| start(it).time_ms).max()?,
            until_ms: needed.map(|it| it.end.time_ms).min()?,
            chains: chains.iter().map(|it| it.id).collect(),
            is_exact: true,
            is_open: kind == Kind::Continuous,
        };
        if !has_slots {
            return Some(backup);
        }
        let has_target = |(slot, _)| states().any(|it| it.importing(slot).is_some());
        if kind == Kind::Full && !migrating().all(has_target) {
            return None;
        }
        let mut owned = SlotSet::new();
        for slots in states() {
            let mut open_slots = slots.all_migrating().chain(slots.all_importing());
            backup.is_exact &= !owned.intersects(slots.owned()) && open_slots.next().is_none();
            owned.extend(slots.owned());
        }
        backup.from_ms = self.covered_from_ms(&chains)?;
        (owned.len() == usize::from(SLOTS)).then_some(backup)
    }

    /// Returns the time from which no slot was in a shard whose history `chains` lack.
    fn covered_from_ms(&self, chains: &[&Chain]) -> Option<u64> {
        let starts = chains.iter().map(|it| start(it));
        let starts = starts
            .filter(|it| self.serves_keys(it))
            .map(|it| it.time_ms);
        let gains = chains.iter().flat_map(|it| &it.gains_ms);
        let gains = gains.map(|(peer, &gain_ms)| {
            let peer = chains.iter().find(|it| it.shard.to_string() == *peer);
            peer.map_or(gain_ms, |peer| gain_ms.min(start(peer).time_ms))
        });
        starts.chain(gains).max()
    }

    /// Extends the open backup, or opens one. Returns whether the list of backups has changed.
    pub(crate) fn extend_backup(&mut self) -> bool {
        let covered = self.coverage(Kind::Continuous);
        let Some(at) = self.backups.iter().rposition(|it| it.is_open) else {
            return covered.is_some_and(|backup| self.start_backup(backup));
        };
        let open = &mut self.backups[at];
        open.is_exact = false;
        let Some(covered) = covered.filter(|it| it.until_ms >= open.from_ms) else {
            return false;
        };
        (open.until_ms, open.is_exact) = (covered.until_ms, covered.is_exact);
        open.chains.extend(covered.chains);
        open.chains.sort_unstable();
        open.chains.dedup();
        // One-time backups may have been added while no archiver was following.
        let next = self.backups.get(at + 1);
        let has_overtaken = next.is_some_and(|it| it.until_ms < covered.until_ms);
        if has_overtaken {
            self.backups.swap(at, at + 1);
            self.extend_backup();
        }
        has_overtaken
    }

    fn start_backup(&mut self, mut backup: Backup) -> bool {
        // The snapshot of a rebuilt shard can predate writes that only the previous backup has.
        let previous = self.backups.iter().rfind(|it| it.kind == Kind::Continuous);
        if let Some(previous) = previous.filter(|it| it.until_ms <= backup.until_ms) {
            backup.from_ms = backup.from_ms.max(previous.until_ms + 1);
        }
        let is_valid = backup.from_ms <= backup.until_ms;
        self.backups.extend(is_valid.then_some(backup));
        is_valid
    }

    /// Ends the open backup, because a part of some slot's history is missing.
    pub(crate) fn record_gap(&mut self) {
        for backup in self.backups.iter_mut().filter(|it| it.is_open) {
            (backup.is_open, backup.is_exact) = (false, false);
        }
    }
}

fn start(chain: &Chain) -> &Mark {
    &chain.snapshots[0].mark
}
