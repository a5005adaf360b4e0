//! Maps slots to their epochs, which decide between competing owners; see [`SlotEpoch`].

use std::collections::BTreeMap;
use std::fmt;

use holdfast_ids::{SLOTS, ShardId, SlotEpoch, SlotRanges};

/// The epochs of a set of slots.
///
/// Maps the first slot of each range to its last slot and epoch. Adjacent ranges with the same
/// epoch are always merged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SlotEpochs(BTreeMap<u16, (u16, SlotEpoch)>);

impl SlotEpochs {
    /// Assigns the same epoch to all of `slots`.
    pub fn uniform(slots: &SlotRanges, epoch: SlotEpoch) -> Self {
        let runs = slots.ranges().iter();
        Self(runs.map(|&(first, last)| (first, (last, epoch))).collect())
    }

    /// Builds the map from inclusive ranges. Returns `None` unless they are sorted, disjoint and in
    /// range.
    pub fn from_runs(runs: impl IntoIterator<Item = (u16, u16, SlotEpoch)>) -> Option<Self> {
        let mut it = Self::default();
        let mut end = None;
        for (first, last, epoch) in runs {
            if end >= Some(first) || first > last || last >= SLOTS {
                return None;
            }
            end = Some(last);
            it.put(first, last, epoch);
        }
        Some(it)
    }

    /// Iterates over the inclusive ranges and their epochs, in ascending order.
    pub fn runs(&self) -> impl ExactSizeIterator<Item = (u16, u16, SlotEpoch)> + '_ {
        let run = |(&first, &(last, epoch)): (&u16, &(u16, SlotEpoch))| (first, last, epoch);
        self.0.iter().map(run)
    }

    /// Returns the range that contains `slot`.
    fn run_of(&self, slot: u16) -> Option<(u16, u16, SlotEpoch)> {
        let (&first, &(last, epoch)) = self.0.range(..=slot).next_back()?;
        (last >= slot).then_some((first, last, epoch))
    }

    /// Adds a range of slots that have no epoch yet, merging it with its neighbors.
    fn put(&mut self, mut first: u16, mut last: u16, epoch: SlotEpoch) {
        let before = first.checked_sub(1).and_then(|slot| self.run_of(slot));
        if let Some((start, _, of)) = before
            && of == epoch
        {
            first = start;
        }
        if let Some(&(end, of)) = self.0.get(&(last + 1))
            && of == epoch
        {
            self.0.remove(&(last + 1));
            last = end;
        }
        self.0.insert(first, (last, epoch));
    }

    /// Parses the [`fmt::Display`] format, for example `0-99:7.<shard>.0,100-100:7.<shard>.1`.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let run = |run: &str| {
            let (slots, epoch) = run.split_once(':')?;
            let (first, last) = slots.split_once('-')?;
            let (taken, epoch) = epoch.split_once('.')?;
            let (by, moves) = epoch.split_once('.')?;
            let epoch = SlotEpoch {
                taken: taken.parse().ok()?,
                by: ShardId::parse(by.as_bytes())?,
                moves: moves.parse().ok()?,
            };
            Some((first.parse().ok()?, last.parse().ok()?, epoch))
        };
        let runs: Option<Vec<_>> = std::str::from_utf8(text)
            .ok()?
            .split(',')
            .map(run)
            .collect();
        Self::from_runs(runs?)
    }

    /// Returns the epoch of `slot`, if it is in the set.
    pub fn get(&self, slot: u16) -> Option<SlotEpoch> {
        self.run_of(slot).map(|(_, _, epoch)| epoch)
    }

    /// Returns whether the set has no slots.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether all slots have the default (lowest) epoch. Earlier releases record no
    /// epochs, so their slots always have this one.
    pub fn are_least(&self) -> bool {
        self.runs()
            .all(|(_, _, epoch)| epoch == SlotEpoch::default())
    }

    /// Iterates over the slots and their epochs, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (u16, SlotEpoch)> + '_ {
        self.runs()
            .flat_map(|(first, last, epoch)| (first..=last).map(move |slot| (slot, epoch)))
    }

    pub(crate) fn insert(&mut self, slot: u16, epoch: SlotEpoch) {
        self.remove(slot);
        self.put(slot, slot, epoch);
    }

    pub(crate) fn remove(&mut self, slot: u16) {
        let Some((first, last, epoch)) = self.run_of(slot) else {
            return;
        };
        self.0.remove(&first);
        if first < slot {
            self.0.insert(first, (slot - 1, epoch));
        }
        if slot < last {
            self.0.insert(slot + 1, (last, epoch));
        }
    }
}

impl fmt::Display for SlotEpochs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, (first, last, epoch)) in self.runs().enumerate() {
            let comma = if i == 0 { "" } else { "," };
            write!(f, "{comma}{first}-{last}:{epoch}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_match_per_slot_model() {
        let epochs = [1, 2, 3].map(|taken| SlotEpoch::taken(taken, ShardId([9; 20])));
        let mut runs = SlotEpochs::default();
        let mut single = BTreeMap::new();
        let mut random = 7u64;
        for _ in 0..20_000 {
            random = random.wrapping_mul(6364136223846793005).wrapping_add(1);
            let slot = [0, 16364][(random >> 40) as usize % 2] + (random >> 50) as u16 % 20;
            match epochs.get((random >> 33) as usize % 4) {
                Some(&epoch) => {
                    runs.insert(slot, epoch);
                    single.insert(slot, epoch);
                }
                None => {
                    runs.remove(slot);
                    single.remove(&slot);
                }
            }
            assert!(
                runs.iter()
                    .eq(single.iter().map(|(&slot, &epoch)| (slot, epoch)))
            );
            assert_eq!(runs.get(slot), single.get(&slot).copied());
            // Unmerged adjacent ranges would make equal sets compare unequal.
            assert_eq!(SlotEpochs::from_runs(runs.runs()), Some(runs.clone()));
            let slots = runs.iter().map(|(slot, epoch)| (slot, slot, epoch));
            assert_eq!(SlotEpochs::from_runs(slots), Some(runs.clone()));
        }
    }

    #[test]
    fn text_format_round_trips() {
        let by = ShardId([0xab; 20]);
        let runs = [
            (0, 9, SlotEpoch::taken(7, by)),
            (10, 10, SlotEpoch::taken(7, by).moved()),
            (16383, 16383, SlotEpoch::default()),
        ];
        let epochs = SlotEpochs::from_runs(runs).unwrap();
        let none = "0".repeat(40);
        assert_eq!(
            epochs.to_string(),
            format!("0-9:7.{by}.0,10-10:7.{by}.1,16383-16383:0.{none}.0")
        );
        assert_eq!(
            SlotEpochs::parse(epochs.to_string().as_bytes()),
            Some(epochs)
        );
        for bad in [
            "",
            "5",
            "5-4:1.B.0",
            "0-16384:1.B.0",
            "0-3:1.B.0,3-4:1.B.0",
            "1-1:1.0",
        ] {
            let bad = bad.replace('B', &by.to_string());
            assert_eq!(SlotEpochs::parse(bad.as_bytes()), None, "{bad}");
        }
    }
}
