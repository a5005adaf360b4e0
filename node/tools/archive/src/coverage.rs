//! Decides when the chains of several shards form a backup, and for which range of time.

use crate::timeline::TOLERANCE_MS;
use crate::{Backup, Catalog, Chain, ChainState, Kind, Mark, names};
use holdfast_ids::{SLOTS, ShardId, SlotSet};
use std::cmp::Ordering;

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
        if slot_without_target(&chains).is_some() {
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

    /// Returns whether the chains of a backup have a time in common. A one-time backup has none if
    /// the shards' clocks differ much, and can then be restored only to the ends of its chains.
    pub fn has_common_time(&self, backup: &Backup) -> bool {
        let chains = Vec::from_iter(self.chains_in(backup));
        backup.kind != Kind::Full || self.covered_from_ms(&chains) <= Some(backup.until_ms)
    }

    /// Returns whether the running one-time backup covers all slots, but has no common time yet.
    pub fn awaits_common_time(&self) -> bool {
        self.coverage(Kind::Full)
            .is_some_and(|it| it.from_ms > it.until_ms)
    }

    /// Returns a slot that is migrating key by key to a shard that has no chain in this state.
    pub fn slot_without_target(&self, state: ChainState) -> Option<u16> {
        slot_without_target(&Vec::from_iter(
            self.chains.iter().filter(|it| it.state == state),
        ))
    }

    /// Returns the parts of a backup during which a key-by-key migration was open that was later
    /// aborted. Its target may have no chain, which only a replay can determine.
    pub fn aborted_migrations(&self, backup: &Backup) -> Vec<[u64; 2]> {
        let all = self.chains_in(backup).flat_map(|it| &it.moves.aborts_ms);
        let within =
            all.map(|&[from, until]| [from.max(backup.from_ms), until.min(backup.until_ms)]);
        let mut ranges = Vec::from_iter(within.filter(|[from, until]| from <= until));
        ranges.sort_unstable();
        ranges
    }

    /// Returns the last gain of each shard from each other shard: its time, and the chains of the
    /// source that had started by then, each with whether it has reached the move.
    fn gains<'a>(&'a self, backup: &'a Backup) -> Vec<(u64, Vec<(&'a Chain, bool)>)> {
        let mut gains = Vec::new();
        let names = Vec::from_iter(self.chains.iter().map(|it| it.shard.to_string()));
        for target in self.chains_in(backup) {
            for (peer, &gain_ms) in target.moves.gains_ms.iter().filter(|it| !it.0.is_empty()) {
                let sources = self.chains.iter().zip(&names).filter(|it| it.1 == peer);
                let sources = sources.filter_map(|(source, _)| {
                    let has_job = have_same_move(source, target);
                    let first = source.snapshots.first();
                    let had_started = first.is_none_or(|it| it.mark.time_ms <= gain_ms);
                    had_started.then_some((source, has_job || source.end.time_ms >= gain_ms))
                });
                gains.push((gain_ms, sources.collect()));
            }
        }
        gains
    }

    /// Returns whether a chain of `source` reaches a move that its target logged at `gain_ms`. The
    /// chain can end just before that time, if the shard was then removed.
    pub fn reaches_move(&self, source: ShardId, gain_ms: u64) -> bool {
        let name = source.to_string();
        // Migrations without an ID are indistinguishable from each other.
        let is_target = |it: &&Chain| {
            it.moves.gains_ms.get(&name) >= Some(&gain_ms)
                && it
                    .moves
                    .last_moves
                    .get(&name)
                    .is_some_and(|id| !id.is_empty())
        };
        let mut chains = self.chains.iter().filter(|it| it.shard == source);
        chains.any(|chain| {
            let mut targets = self.chains.iter().filter(is_target);
            chain.end.time_ms >= gain_ms
                || !self.serves_keys(&chain.end) && targets.any(|it| have_same_move(chain, it))
        })
    }

    /// Returns whether slots came from a shard that looks empty only because its chain is behind.
    fn awaits_source(&self, backup: &Backup) -> bool {
        let mut sources = self.gains(backup).into_iter().flat_map(|(_, it)| it);
        sources.any(|(chain, has_move)| {
            !has_move && chain.state == ChainState::Following && !self.serves_keys(&chain.end)
        })
    }

    /// Returns whether slots came, after the end of `open`, from a shard that was not being archived.
    fn has_missed_shard(&self, backup: &Backup, open: &Backup) -> bool {
        let covers = |&(chain, has_move): &(&Chain, bool)| {
            chain.state == ChainState::Following || has_move && open.chains.contains(&chain.id)
        };
        let mut gains = self.gains(backup).into_iter();
        let seen_ms = open.until_ms.max(open.from_ms);
        gains.any(|(gain_ms, sources)| gain_ms > seen_ms && !sources.iter().any(covers))
    }

    /// Returns the earliest end that the open backup may get. It moves back only with the clock of
    /// a shard that serves keys, and not because an idle shard's chain is behind.
    fn earliest_end_ms(&self, open: &Backup) -> u64 {
        let is_behind = |it: &Chain| self.serves_keys(&it.end) && it.end.time_ms < open.until_ms;
        match self.chains_in(open).any(is_behind) {
            true => 0,
            false => open.until_ms,
        }
    }

    /// Returns the end of an open backup that cannot advance. A progress marker may have taken it
    /// just past the start of a migration without a target, where no restore succeeds.
    fn stalled_end_ms(&self, open: &Backup) -> u64 {
        if self.slot_without_target(ChainState::Following).is_none() {
            return open.until_ms;
        }
        let earliest_ms = open.from_ms.max(open.until_ms.saturating_sub(TOLERANCE_MS));
        self.chains_in(open)
            .filter(|it| it.end.slots.all_migrating().next().is_some())
            .filter_map(|it| it.moves.migrating_ms.checked_sub(1))
            .filter(|ms| *ms >= earliest_ms)
            .fold(open.until_ms, u64::min)
    }

    /// Returns the time from which no slot was in a shard whose history `chains` lack.
    fn covered_from_ms(&self, chains: &[&Chain]) -> Option<u64> {
        let starts = chains.iter().map(|it| start(it));
        let starts = starts
            .filter(|it| self.serves_keys(it))
            .map(|it| it.time_ms);
        let gains = chains.iter().flat_map(|it| &it.moves.gains_ms);
        let gains = gains.map(|(peer, &gain_ms)| {
            let peer = chains.iter().find(|it| it.shard.to_string() == *peer);
            peer.map_or(gain_ms, |peer| gain_ms.min(start(peer).time_ms))
        });
        starts.chain(gains).max()
    }

    /// Extends the open backup, or opens one. Returns whether the list of backups has changed.
    pub(crate) fn extend_backup(&mut self) -> bool {
        let covered = self.coverage(Kind::Continuous);
        let covered = covered.filter(|it| !self.awaits_source(it));
        let Some(at) = self.backups.iter().rposition(|it| it.is_open) else {
            return covered.is_some_and(|backup| self.start_backup(backup));
        };
        self.backups[at].is_exact = false;
        let open = &self.backups[at];
        let Some(covered) = covered.filter(|it| it.until_ms >= self.earliest_end_ms(open)) else {
            self.backups[at].until_ms = self.stalled_end_ms(open);
            return false;
        };
        if self.has_missed_shard(&covered, open) {
            self.record_gap();
            self.start_backup(covered);
            return true;
        }
        let open = &mut self.backups[at];
        (open.until_ms, open.is_exact) = (covered.until_ms, covered.is_exact);
        open.chains.extend(covered.chains);
        open.chains.sort_unstable();
        open.chains.dedup();
        // One-time backups may have been added while no archiver was following.
        let (open, next) = (&self.backups[at], self.backups.get(at + 1));
        let has_overtaken = next.is_some_and(|next| {
            self.compare_ends(open, next)
                .then(open.until_ms.cmp(&next.until_ms))
                .is_gt()
        });
        if has_overtaken {
            self.backups.swap(at, at + 1);
            self.extend_backup();
        }
        has_overtaken
    }

    fn start_backup(&mut self, mut backup: Backup) -> bool {
        // The last backup counts as the newest, so chains that predate it must first catch up.
        if let Some(last) = self.backups.last()
            && self
                .compare_ends(&backup, last)
                .then(backup.until_ms.cmp(&last.until_ms))
                .is_lt()
        {
            return false;
        }
        // The snapshot of a rebuilt shard can predate writes that only the previous backup has.
        let previous = self.backups.iter().rfind(|it| it.kind == Kind::Continuous);
        if let Some(previous) = previous.filter(|it| it.until_ms <= backup.until_ms) {
            backup.from_ms = backup.from_ms.max(previous.until_ms.saturating_add(1));
        }
        // Chains that have no time in common although all are current have different clocks. The
        // first read may have begun before the newest chain did.
        let are_current = self.chains_in(&backup).all(|it| it.complete_reads > 1);
        let starts_ms =
            (self.chains_in(&backup)).filter_map(|it| it.timeline.set_back_from(backup.from_ms));
        let is_valid = starts_ms.fold(backup.from_ms, u64::min) <= backup.until_ms
            || backup.is_exact && are_current;
        self.backups.extend(is_valid.then_some(backup));
        is_valid
    }

    /// Compares the ends of two backups by their positions. The result is `Less` if `ours` lacks any
    /// write, and `Equal` if positions show no difference.
    fn compare_ends(&self, ours: &Backup, theirs: &Backup) -> Ordering {
        let (chains, mut order) = (self.chains_of(ours), Ordering::Equal);
        if ours.chains.first() > theirs.chains.last() {
            return Ordering::Greater;
        }
        for other in self
            .chains_of(theirs)
            .into_iter()
            .filter(|_| theirs.kind != Kind::Plain)
        {
            let Some(chain) = chains.iter().find(|it| it.shard == other.shard) else {
                continue;
            };
            let [end, other_end] = [chain, other].map(|it| it.end.position);
            // A rebuilt shard reuses indexes, so a greater one from an earlier writer proves nothing.
            let is_comparable = end.tag == other_end.tag || generation(chain) > generation(other);
            match end.index.cmp(&other_end.index) {
                _ if end == other_end => {}
                _ if chain.id > other.id => order = Ordering::Greater,
                Ordering::Greater if is_comparable => order = Ordering::Greater,
                Ordering::Greater | Ordering::Equal => {}
                Ordering::Less => return Ordering::Less,
            }
        }
        order
    }

    /// Ends the open backup, because a part of some slot's history is missing.
    pub(crate) fn record_gap(&mut self) {
        for backup in self.backups.iter_mut().filter(|it| it.is_open) {
            (backup.is_open, backup.is_exact) = (false, false);
        }
    }
}

/// Returns whether two chains agree on the last migration between their shards.
fn have_same_move(a: &Chain, b: &Chain) -> bool {
    let job = a.moves.last_moves.get(&b.shard.to_string());
    job.is_some() && job == b.moves.last_moves.get(&a.shard.to_string())
}

fn slot_without_target(chains: &[&Chain]) -> Option<u16> {
    chains.iter().find_map(|source| {
        let mut migrating = source.end.slots.all_migrating().map(|(slot, _)| slot);
        migrating.find(|&slot| {
            let others = chains.iter().filter(|it| it.shard != source.shard);
            !others.map(|it| &it.end.slots).any(|it| {
                let is_claimed = it.claims().values().any(|it| it.slots.contains(slot));
                it.importing(slot).is_some() || is_claimed || it.owns(slot)
            })
        })
    })
}

/// Returns the generation of the last writer that has stored an object of the chain.
fn generation(chain: &Chain) -> Option<u64> {
    let snapshot = chain
        .snapshots
        .last()
        .and_then(|it| names::parse(&it.object.name));
    chain
        .writers
        .values()
        .next_back()
        .copied()
        .max(snapshot.map(|it| it.1))
}

fn start(chain: &Chain) -> &Mark {
    chain.snapshots.first().map_or(&chain.end, |it| &it.mark)
}
