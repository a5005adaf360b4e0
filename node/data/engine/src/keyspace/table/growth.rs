//! How a table grows and shrinks: group by group as entries come and go, or in larger steps when it
//! is known how many will come, or that all are to go.

use super::entries::place_again;
use super::{FILL_MAX, FILL_MIN, GROUP_MAX, GROW, SEGMENT, Table};
use crate::keyspace::due::NEVER;
use crate::keyspace::entry::Entry;
use crate::keyspace::hash::KeyHasher;
use crate::keyspace::slabs::Slabs;

/// Groups that are made, and given up, in one step: a small part of a millisecond.
const GROUPS_A_STEP: usize = 32 * SEGMENT;
const MERGES_A_STEP: usize = 1000;
/// The same behind one removal: less than a millisecond.
const MERGES_A_REMOVAL: usize = 4 * SEGMENT;

/// Groups looked at with each split and merge, whether they lie alone in a page.
const TIDIED: usize = 8;

/// With so many entries a group is crowded. Keyed hashes fill none like that, unless keys come in
/// the order of another table that chooses groups alike.
pub(super) const CROWDED: usize = 160;
/// How much one insertion does about that: so many empty groups are split in less than 1 ms.
pub(super) const RELIEF: usize = 32 * SEGMENT;
/// From here on it does as much as is needed: a group that is full ends the process.
const NEARLY_FULL: usize = GROUP_MAX / 4 * 3;
/// An entry that may have to move takes as long as so many of them.
const ENTRY_RELIEF: usize = 8;

impl Table {
    /// Makes a table without entries ready for so many: then it need not be split while they come. To be called until it says that there is
    /// no more to do. What comes may be less, or more; [`settle`](Self::settle) is called at the end.
    pub fn reserve(&mut self, entries: usize) -> bool {
        let groups = entries.div_ceil(FILL_MAX);
        if self.used > 0 || self.groups >= groups {
            return false;
        }
        let upto = groups.min(self.groups + GROUPS_A_STEP);
        while self.groups < upto {
            let in_segment = self.groups % SEGMENT;
            if in_segment == 0 {
                self.segments.push(Vec::with_capacity(SEGMENT));
            }
            let more = (SEGMENT - in_segment).min(upto - self.groups);
            if let Some(segment) = self.segments.last_mut() {
                segment.resize(in_segment + more, 0);
            }
            self.groups += more;
        }
        self.mask = self.groups.next_power_of_two() - 1;
        self.expected = entries;
        self.groups < groups
    }

    /// Nearly the room that a group will need for its share of the entries that are expected; somewhat less, since some get fewer.
    pub(super) fn share(&self, index: usize) -> usize {
        let (low, split) = self.level();
        let halves = if index < split || index > low { 2 } else { 1 };
        let share = self.expected / (low + 1) / halves;
        (share - share / 4)
            .clamp(1, FILL_MAX * 2)
            .next_multiple_of(GROW)
    }

    /// No more entries are expected. Gives up groups if there are far too many, some with each call. Whether there is more to do.
    pub fn settle(&mut self, slabs: &mut Slabs) -> bool {
        self.expected = 0;
        self.give_up_groups(MERGES_A_STEP, slabs)
    }

    /// An entry was removed. Mostly that makes one group too many, or none.
    ///
    /// If keys go in the order in which `SCAN` finds them, some groups stay full to the end. So the
    /// last ones cannot be merged, and all others wait behind them. They go at once then: nobody is
    /// to look for few keys in many empty groups.
    pub(super) fn shrink(&mut self, slabs: &mut Slabs) {
        let most = match self.expected {
            0 => MERGES_A_REMOVAL,
            // They will be needed.
            _ => 1,
        };
        self.give_up_groups(most, slabs);
    }

    /// Gives up so many groups at most, if there are far too many. Whether there may be more.
    fn give_up_groups(&mut self, most: usize, slabs: &mut Slabs) -> bool {
        for _ in 0..most {
            if !self.has_spare_group() {
                return false;
            }
            self.merge(slabs);
        }
        true
    }

    /// Adds a group and moves into it what belongs there.
    pub(super) fn split(&mut self, hasher: KeyHasher, slabs: &mut Slabs) {
        let new = self.groups;
        if new.is_multiple_of(SEGMENT) && new > 0 {
            self.segments.push(Vec::with_capacity(SEGMENT));
        }
        if let Some(segment) = self.segments.last_mut() {
            segment.push(0);
        }
        self.groups += 1;
        self.mask = self.groups.next_power_of_two() - 1;
        let old = new & self.mask >> 1;
        if !self.divide(old, new, hasher, slabs) {
            return;
        }
        if let Some(due) = &mut self.due {
            // Which of the two it was does not matter: too early is not wrong.
            let at = due.at(old);
            if at != NEVER {
                due.note(new, at);
            }
        }
        self.tidy(slabs);
    }

    /// Makes more groups until the one that this hash belongs to is not crowded any more. The next
    /// insertions go on if that is much: each does about `most` of it. A seventh of the groups is
    /// enough that all keys of the other table need in the end.
    #[cold]
    pub(super) fn relieve(&mut self, hash: u64, most: usize, hasher: KeyHasher, slabs: &mut Slabs) {
        let mut left = most;
        let len = self.group(self.index(hash)).len;
        if len >= NEARLY_FULL {
            // All others may have their turn before this one, with all the keys that they have.
            let round = self.groups + self.used * ENTRY_RELIEF;
            let insertions = (GROUP_MAX - len) / 4;
            left = left.max(round / insertions.max(1));
        }
        while left > 0 && self.group(self.index(hash)).len >= CROWDED {
            let (_, next) = self.level();
            left = left.saturating_sub(1 + self.group(next).len * ENTRY_RELIEF);
            self.split(hasher, slabs);
        }
    }

    /// Whether there are far too many groups, and the entries of the last one have room where it
    /// was split off.
    fn has_spare_group(&self) -> bool {
        if self.groups == 1 || self.used >= self.groups * FILL_MIN {
            return false;
        }
        let last = self.groups - 1;
        let target = last & self.mask >> 1;
        self.group(last).len + self.group(target).len < CROWDED / 2
    }

    /// As a table grows, the sizes of its groups go up and down in waves, and leave pages behind of which little is in use: what is left there
    /// moves to where there is more. This saves nearly a byte a key.
    fn tidy(&mut self, slabs: &mut Slabs) {
        for _ in 0..TIDIED.min(self.groups) {
            self.untidy = if self.untidy + 1 < self.groups {
                self.untidy + 1
            } else {
                0
            };
            let group = self.group(self.untidy);
            if group.cap > 0 && slabs.is_lonely(group.at) {
                let moved = place_again(group, slabs);
                self.set_group(self.untidy, moved);
            }
        }
    }

    /// Gives up the last group; its content goes back to where it was split off.
    pub(super) fn merge(&mut self, slabs: &mut Slabs) {
        let last = self.groups - 1;
        let target = last & self.mask >> 1;
        let mut moved = Vec::with_capacity(self.group(last).len);
        self.empty_group(last, slabs, |tag, entry| moved.push((tag, entry)));
        self.groups = last;
        self.mask = self.groups.next_power_of_two() - 1;
        for (tag, entry) in moved {
            self.push(target, tag, entry, slabs);
        }
        if let Some(due) = &mut self.due {
            let at = due.at(last);
            if at != NEVER {
                due.note(target, at);
                due.set(last, NEVER);
            }
        }
        let whole = self.segments.len();
        if let Some(segment) = self.segments.last_mut() {
            segment.pop();
            if whole == 1 && segment.capacity() > 16 && segment.len() * 4 <= segment.capacity() {
                segment.shrink_to(segment.len() * 2);
            }
        }
        if last.is_multiple_of(SEGMENT) && whole > 1 {
            self.segments.pop();
        }
        self.tidy(slabs);
    }

    /// Gives up the memory of the groups of a table without entries.
    pub fn clear(&mut self, slabs: &mut Slabs) {
        debug_assert_eq!(self.used, 0);
        self.due = None;
        for index in 0..self.groups {
            self.empty_group(index, slabs, |_, _| {});
        }
    }

    /// Takes the entries of the last group and gives the group up: to empty a table in small steps. `false` when there
    /// was nothing left to take.
    pub fn pop_group(
        &mut self,
        slabs: &mut Slabs,
        mut taken: impl FnMut(&mut Slabs, Entry),
    ) -> bool {
        if self.used == 0 {
            if self.settle(slabs) {
                return true;
            }
            self.clear(slabs);
            return false;
        }
        let mut moved = Vec::new();
        self.empty_group(self.groups - 1, slabs, |_, entry| {
            entry.prefetch();
            moved.push(entry);
        });
        for entry in moved {
            self.used -= 1;
            taken(slabs, entry);
        }
        if self.groups > 1 {
            self.merge(slabs);
        }
        true
    }
}
