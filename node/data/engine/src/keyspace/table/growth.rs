//! Table resizing: one group at a time on insertion and removal, or in larger steps for bulk loads
//! and for draining a table.

use super::{FILL_MAX, FILL_MIN, GROUP_MAX, GROW, SEGMENT, Table};
use crate::keyspace::due::NEVER;
use crate::keyspace::entry::Entry;
use crate::keyspace::hash::KeyHasher;
use crate::keyspace::slabs::Slabs;

/// Number of groups created or merged per incremental step, which takes well under a millisecond.
const GROUPS_PER_STEP: usize = 32 * SEGMENT;
const MERGES_PER_STEP: usize = 1000;
/// Maximum number of merges after a single removal, which takes less than a millisecond.
const MERGES_PER_REMOVAL: usize = 4 * SEGMENT;

/// Number of groups that each split or merge checks for being in a sparse page.
const TIDIED: usize = 8;

/// Length at which a group counts as crowded. With a keyed hash, this only happens when keys arrive
/// in the order of another table with the same salt.
pub(super) const CROWDED: usize = 160;
/// Work budget per insertion for splitting a crowded group. Splitting this many empty groups takes
/// less than 1 ms.
pub(super) const RELIEF: usize = 32 * SEGMENT;
/// Length from which the work budget is raised as far as needed, because overflowing a group aborts
/// the process.
const NEARLY_FULL: usize = GROUP_MAX / 4 * 3;
/// Cost of rehashing one entry, relative to splitting an empty group.
const ENTRY_RELIEF: usize = 8;

impl Table {
    /// Presizes an empty table for `entries` entries, so that loading them needs no splits. Works
    /// incrementally: call it until it returns `false`.
    ///
    /// The actual number of entries may differ. Call [`settle`](Self::settle) when loading is
    /// complete.
    pub fn reserve(&mut self, entries: usize) -> bool {
        let groups = entries.div_ceil(FILL_MAX);
        if self.used > 0 || self.groups >= groups {
            return false;
        }
        let upto = groups.min(self.groups + GROUPS_PER_STEP);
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

    /// Returns a group's initial capacity during a bulk load: somewhat less than its share of the
    /// expected entries, since some groups receive fewer.
    pub(super) fn share(&self, index: usize) -> usize {
        let (low, split) = self.level();
        let halves = if index < split || index > low { 2 } else { 1 };
        let share = self.expected / (low + 1) / halves;
        (share - share / 4)
            .clamp(1, FILL_MAX * 2)
            .next_multiple_of(GROW)
    }

    /// Ends a bulk load and incrementally merges excess groups. Returns whether work remains.
    pub fn settle(&mut self, slabs: &mut Slabs) -> bool {
        self.expected = 0;
        self.give_up_groups(MERGES_PER_STEP, slabs)
    }

    /// Merges excess groups after a removal, usually at most one.
    ///
    /// Only the last group can be merged. If keys are removed in `SCAN` order, some groups stay
    /// full until the end, which can block that merge and therefore all others. Once it is
    /// possible, the excess groups are merged in bulk, so that scans and sampling do not have to
    /// search many empty groups for a few keys.
    pub(super) fn shrink(&mut self, slabs: &mut Slabs) {
        let most = match self.expected {
            0 => MERGES_PER_REMOVAL,
            // A bulk load is in progress and will need the groups.
            _ => 1,
        };
        self.give_up_groups(most, slabs);
    }

    /// Merges up to `most` excess groups. Returns whether there may be more.
    fn give_up_groups(&mut self, most: usize, slabs: &mut Slabs) -> bool {
        for _ in 0..most {
            if !self.has_spare_group() {
                return false;
            }
            self.merge(slabs);
        }
        true
    }

    /// Adds a group by splitting the next group in sequence.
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
            // Either half may hold the earliest key. Give both the deadline, since a lower bound is
            // enough.
            let at = due.at(old);
            if at != NEVER {
                due.note(new, at);
            }
        }
        self.tidy(slabs);
    }

    /// Splits groups until the group for `hash` is no longer crowded, or about `most` units of work
    /// are spent. Later insertions continue the work.
    ///
    /// Crowding occurs when keys arrive in the order of another table with the same salt. It ends
    /// once this table has about a seventh of the groups that all of those keys will need.
    #[cold]
    pub(super) fn relieve(&mut self, hash: u64, most: usize, hasher: KeyHasher, slabs: &mut Slabs) {
        let mut left = most;
        let len = self.group(self.index(hash)).len;
        if len >= NEARLY_FULL {
            // Raise the budget so that this group is split before it overflows. Groups split in
            // sequence, so all other groups and their keys may have to be processed first.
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

    /// Returns whether the table is underfilled and the last group can be merged into its sibling
    /// without crowding it.
    fn has_spare_group(&self) -> bool {
        if self.groups == 1 || self.used >= self.groups * FILL_MIN {
            return false;
        }
        let last = self.groups - 1;
        let target = last & self.mask >> 1;
        self.group(last).len + self.group(target).len < CROWDED / 2
    }

    /// Moves a few groups out of sparse slab pages. Group sizes rise and fall in waves as the table
    /// grows, which leaves mostly empty pages in the previous size classes. Compacting them saves
    /// nearly a byte per key.
    fn tidy(&mut self, slabs: &mut Slabs) {
        for _ in 0..TIDIED.min(self.groups) {
            self.untidy = if self.untidy + 1 < self.groups {
                self.untidy + 1
            } else {
                0
            };
            let group = self.group(self.untidy);
            // SAFETY: a group with capacity owns its allocation, and is given the new one at once.
            unsafe {
                if group.cap > 0 && slabs.is_in_sparse_page(group.at) {
                    let at = slabs.move_piece(group.at);
                    self.set_group(self.untidy, super::Group { at, ..group });
                }
            }
        }
    }

    /// Merges the last group back into the group that it was split from.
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

    /// Frees the group memory of an empty table.
    pub fn clear(&mut self, slabs: &mut Slabs) {
        debug_assert_eq!(self.used, 0);
        self.due = None;
        for index in 0..self.groups {
            self.empty_group(index, slabs, |_, _| {});
        }
    }

    /// Passes the entries of the last group to `taken` and removes the group, to drain a table
    /// incrementally. Returns `false` once the table is fully drained.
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
