//! Tracks which shard has the newest claim to each slot, according to the Raft logs of the shards
//! that use `durability quorum`.
//!
//! Config epochs cannot decide which of two such shards owns a slot, because each shard raises its
//! own whenever another node claims its slots. A *slot epoch* decides instead. It is a version
//! number that is stored in the owning shard's log and increases each time the slot moves to
//! another shard.
//!
//! Nodes with `durability async` have no log, and own slots by config epoch alone. An operator may
//! still give them the slots of a Raft-replicated shard that is presumed lost. That is recorded as
//! a claim with a new slot epoch and no owner, which overrides the lost shard's claim if it
//! returns.

use holdfast_ids::{SETTLED, SLOTS, ShardId, SlotEpoch, SlotSet};
use std::sync::Arc;

/// A range of slots that one shard's log owns under one epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SlotClaim {
    pub first: u16,
    pub last: u16,
    pub epoch: SlotEpoch,
    pub owner: ShardId,
}

impl SlotClaim {
    /// Returns the key that orders claims to a slot; the greater one wins. The shard ID only breaks
    /// ties. Two shards have the same epoch for a slot only if neither one's log records how it
    /// acquired the slot.
    fn rank(&self) -> (SlotEpoch, ShardId) {
        (self.epoch, self.owner)
    }

    /// Creates the claim that records an operator's assignment of slots to a `durability async`
    /// node. Such a node has no Raft log, so the claim names no owning shard. `taken` is a new
    /// cluster epoch, so the claim beats those of all earlier owners, even if the slots move again
    /// later.
    pub(crate) fn without_log((first, last): (u16, u16), taken: u64) -> SlotClaim {
        let (by, moves) = (ShardId::NONE, 0);
        SlotClaim {
            first,
            last,
            epoch: SlotEpoch { taken, by, moves },
            owner: ShardId::NONE,
        }
    }

    /// Returns whether this claim records an operator's assignment of the slots to a
    /// `durability async` node. Such a claim names no owning shard.
    pub(crate) fn is_without_log(&self) -> bool {
        self.owner == ShardId::NONE
    }

    /// Returns this claim restricted to `first..=last`.
    pub(crate) fn part(&self, first: u16, last: u16) -> SlotClaim {
        SlotClaim {
            first,
            last,
            ..*self
        }
    }

    /// Returns whether the claim covers `slot`.
    pub fn has(&self, slot: u16) -> bool {
        (self.first..=self.last).contains(&slot)
    }
}

/// The newest known claim to each slot, stored as sorted, disjoint ranges.
///
/// The ranges are in an `Arc` to make cloning cheap: there can be one range per slot, and every new
/// routing table takes a clone.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SlotClaims(Arc<Vec<SlotClaim>>);

/// The claims advertised by the leaders of several shards.
#[derive(Clone, Debug, Default)]
pub struct ClaimsOfLeaders(Vec<SlotClaims>);

impl ClaimsOfLeaders {
    /// Returns the newest claim to `slot`.
    pub fn get(&self, slot: u16) -> Option<&SlotClaim> {
        let claims = self.0.iter().filter_map(|claims| claims.get(slot));
        claims.max_by_key(|claim| claim.rank())
    }
}

impl FromIterator<SlotClaims> for ClaimsOfLeaders {
    fn from_iter<I: IntoIterator<Item = SlotClaims>>(claims: I) -> ClaimsOfLeaders {
        ClaimsOfLeaders(claims.into_iter().collect())
    }
}

impl SlotClaims {
    /// Wraps claims that are already sorted and disjoint.
    pub(crate) fn sorted(runs: Vec<SlotClaim>) -> SlotClaims {
        debug_assert!(runs.is_sorted_by(|a, b| a.last < b.first));
        SlotClaims(Arc::new(runs))
    }

    /// Iterates over the ranges in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = &SlotClaim> {
        self.0.iter()
    }

    /// Returns the newest claim to `slot`.
    pub fn get(&self, slot: u16) -> Option<&SlotClaim> {
        let after = self.0.partition_point(|run| run.first <= slot);
        self.0
            .get(after.checked_sub(1)?)
            .filter(|run| run.has(slot))
    }

    /// Returns the greatest [`SlotEpoch::taken`].
    pub fn max_taken(&self) -> u64 {
        self.0.iter().map(|run| run.epoch.taken).max().unwrap_or(0)
    }

    /// Merges `claims`, keeping the newest claim to each slot. Returns whether anything changed.
    ///
    /// Every message from a leader repeats all of its claims, so merging known claims must be
    /// cheap.
    pub fn merge(&mut self, claims: &[SlotClaim]) -> bool {
        let is_news = |it: &&SlotClaim| it.first <= it.last && it.last < SLOTS && !self.knows(it);
        let news: Vec<&SlotClaim> = claims.iter().filter(is_news).collect();
        let spans = news.iter().map(|it| (it.first, it.last));
        let Some((first, last)) = spans.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1))) else {
            return false;
        };
        let mut newest: Vec<Option<&SlotClaim>> = vec![None; usize::from(last - first) + 1];
        for claim in self.0.iter().chain(news) {
            for slot in claim.first.max(first)..=claim.last.min(last) {
                let known = &mut newest[usize::from(slot - first)];
                if known.is_none_or(|known| claim.rank() > known.rank()) {
                    *known = Some(claim);
                }
            }
        }
        let mut all = Vec::new();
        for run in self.0.iter().filter(|it| it.first < first) {
            push(&mut all, run.part(run.first, run.last.min(first - 1)));
        }
        for (slot, claim) in (first..).zip(&newest) {
            if let Some(claim) = claim {
                push(&mut all, claim.part(slot, slot));
            }
        }
        for run in self.0.iter().filter(|it| it.last > last) {
            push(&mut all, run.part(run.first.max(last + 1), run.last));
        }
        let changed = all != *self.0;
        self.0 = Arc::new(all);
        changed
    }

    /// Merges another set of claims, like `merge`.
    pub(crate) fn merge_all(&mut self, claims: &SlotClaims) -> bool {
        self.merge(&claims.0)
    }

    /// Removes the claims of `owner` to slots outside `has`, the slots that it currently
    /// advertises. Returns whether anything was removed.
    pub(crate) fn give_up(&mut self, owner: ShardId, has: &SlotSet) -> bool {
        let is_whole =
            |run: &SlotClaim| run.owner != owner || has.contains_run(run.first, run.last);
        if self.0.iter().all(is_whole) {
            return false;
        }
        let mut left = Vec::with_capacity(self.0.len());
        for run in self.0.iter() {
            if is_whole(run) {
                push(&mut left, *run);
                continue;
            }
            let kept = (run.first..=run.last).filter(|slot| has.contains(*slot));
            kept.for_each(|slot| push(&mut left, run.part(slot, slot)));
        }
        self.0 = Arc::new(left);
        true
    }

    /// Lowers the stored epochs of a shard's slots to those that its leader advertises in `said`.
    /// Returns whether anything changed.
    ///
    /// A slot's epoch rises when the slot moves away and comes back. If the shard's log is then
    /// restored to an earlier state, its leader advertises the lower epoch again. The slot's next
    /// owner derives its epoch from that lower one. If we kept the greater epoch, it would beat the
    /// new owner's claim and force that shard to quarantine the keys.
    pub(crate) fn fall_back(&mut self, said: &SlotClaims) -> bool {
        if !said.iter().any(|now| self.exceeds(now)) {
            return false;
        }
        let mut left = Vec::with_capacity(self.0.len());
        for run in self.0.iter() {
            let is_less = |now: &&SlotClaim| now.owner == run.owner && now.epoch < run.epoch;
            for slot in run.first..=run.last {
                let now = said.get(slot).filter(is_less);
                push(&mut left, now.unwrap_or(run).part(slot, slot));
            }
        }
        self.0 = Arc::new(left);
        true
    }

    /// Returns whether any slot in `said` has a stored claim by the same shard with a greater
    /// epoch.
    fn exceeds(&self, said: &SlotClaim) -> bool {
        let from = self.0.partition_point(|run| run.last < said.first);
        let known = self.0.iter().skip(from);
        known
            .take_while(|run| run.first <= said.last)
            .any(|run| run.owner == said.owner && run.epoch > said.epoch)
    }

    /// Removes the claims of `owner`, except for slots that an operator assigned to it. Those
    /// claims are kept to override the slots' previous owner, which may still return.
    pub(crate) fn forget(&mut self, owner: ShardId) {
        let is_kept = |run: &SlotClaim| run.owner != owner || run.epoch.taken > SETTLED;
        if !self.0.iter().all(is_kept) {
            Arc::make_mut(&mut self.0).retain(is_kept);
        }
    }

    /// Returns whether `new` contains nothing newer than the known claims.
    fn knows(&self, new: &SlotClaim) -> bool {
        let from = self.0.partition_point(|run| run.last < new.first);
        let mut next = u32::from(new.first);
        for run in self.0.iter().skip(from) {
            if next > new.last.into() || u32::from(run.first) > next || new.rank() > run.rank() {
                break;
            }
            next = u32::from(run.last) + 1;
        }
        next > new.last.into()
    }
}

/// Appends a range, merging it with the last one if possible.
fn push(runs: &mut Vec<SlotClaim>, run: SlotClaim) {
    match runs.last_mut() {
        Some(last) if last.last + 1 == run.first && last.rank() == run.rank() => {
            last.last = run.last;
        }
        _ => runs.push(run),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(first: u16, last: u16, taken: u64) -> SlotClaim {
        let owner = ShardId([taken as u8; 20]);
        let epoch = SlotEpoch {
            taken,
            by: owner,
            moves: 0,
        };
        SlotClaim {
            first,
            last,
            epoch,
            owner,
        }
    }

    #[test]
    fn the_newest_claim_to_each_slot_is_kept() {
        // Uses SplitMix64 for randomness, and a table with one entry per slot as the reference
        // model.
        let mut seed = 1u64;
        let mut below = |n: u64| {
            seed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let z = (seed ^ (seed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb) % n
        };
        for _ in 0..200 {
            let mut claims = SlotClaims::default();
            let mut table = [0; 12];
            for _ in 0..20 {
                let (a, b) = (below(12) as u16, below(12) as u16);
                let taken = below(6) + 1;
                let before = table;
                for slot in a.min(b)..=a.max(b) {
                    let known = &mut table[usize::from(slot)];
                    *known = taken.max(*known);
                }
                let stored = Arc::clone(&claims.0);
                let news = claims.merge(&[claim(a.min(b), a.max(b), taken)]);
                assert_eq!(news, table != before);
                // A known claim must not rebuild the ranges.
                assert_eq!(Arc::ptr_eq(&stored, &claims.0), !news);
                for (slot, taken) in (0..).zip(table) {
                    let known = claims.get(slot).map_or(0, |run| run.epoch.taken);
                    assert_eq!(known, taken, "slot {slot} in {claims:?}");
                }
                let runs = claims.0.windows(2);
                assert!(runs.into_iter().all(|w| w[0].last < w[1].first));
            }
        }
    }

    /// Merging claims that are already known must be cheap and report no change, because shards
    /// repeat all of their claims in every message.
    #[test]
    fn merging_known_claims_is_cheap() {
        let owned = |first: u16| {
            let slots = (first..SLOTS).step_by(2);
            slots.map(move |slot| claim(slot, slot, first.into()))
        };
        let both = [0, 1].map(|first| owned(first).collect::<Vec<_>>());
        let mut claims = SlotClaims::default();
        assert!(both.iter().all(|owned| claims.merge(owned)));
        for _ in 0..50 {
            assert!(!both.iter().any(|owned| claims.merge(owned)));
        }
        assert_eq!(claims.iter().count(), usize::from(SLOTS));
    }

    #[test]
    fn give_up_removes_released_slots() {
        let mut claims = SlotClaims::default();
        let (theirs, other) = (claim(0, 99, 7), claim(100, 199, 8));
        assert!(claims.merge(&[theirs, other]));
        let has = |slots: &[(u16, u16)]| SlotSet::from_ranges(slots.iter().copied());
        assert!(!claims.give_up(theirs.owner, &has(&[(0, 99)])));
        assert!(claims.give_up(theirs.owner, &has(&[(0, 9), (20, 99)])));
        let left = [theirs.part(0, 9), theirs.part(20, 99), other];
        assert_eq!(*claims.0, left);
        assert!(claims.give_up(theirs.owner, &SlotSet::new()));
        assert_eq!(*claims.0, [other]);
    }

    #[test]
    fn fall_back_lowers_epochs_of_the_same_shard() {
        let (owner, by) = (ShardId([1; 20]), ShardId([2; 20]));
        let moved = |first, last, moves| SlotClaim {
            first,
            last,
            epoch: SlotEpoch {
                taken: 7,
                by,
                moves,
            },
            owner,
        };
        let mut claims = SlotClaims::default();
        let other = claim(50, 59, 8);
        assert!(claims.merge(&[moved(0, 99, 2), other]));
        assert!(!claims.fall_back(&SlotClaims::sorted(vec![moved(0, 99, 2)])));
        let mut repeated = SlotClaims::default();
        repeated.merge(&[moved(0, 99, 2), moved(0, 99, 0)]);
        assert!(!claims.fall_back(&repeated), "it has the greater one, too");
        assert!(claims.fall_back(&SlotClaims::sorted(vec![moved(10, 99, 0)])));
        let left = [moved(0, 9, 2), moved(10, 49, 0), other, moved(60, 99, 0)];
        assert_eq!(*claims.0, left);
        assert!(!claims.fall_back(&SlotClaims::sorted(vec![moved(10, 99, 0)])));
    }

    #[test]
    fn adjacent_claims_merge_into_one_range() {
        let mut claims = SlotClaims::default();
        assert!(claims.merge(&[claim(100, SLOTS - 1, 1)]));
        assert!(claims.merge(&[claim(0, 99, 1)]));
        assert!(!claims.merge(&[claim(0, SLOTS - 1, 1)]));
        assert_eq!(claims.iter().count(), 1);
        assert_eq!(claims.max_taken(), 1);
    }
}
