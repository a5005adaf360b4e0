//! Active defragmentation: incrementally moves entries, tables, values and indexes out of sparse
//! pages, so that those pages can be returned to the OS.
//!
//! A move changes neither a value nor the order of its elements, so snapshots, cursors and paused
//! commands are not affected.

use holdfast_heap::{Clearing, Mover, Relocate};

use crate::derived::States;
use crate::engine::Engine;
use crate::keyspace::Db;
use crate::keyspace::slabs::Slabs;

/// Approximate number of allocations examined per step, which takes about 100 µs.
const ALLOCATIONS_PER_STEP: usize = 1200;

/// The state of a defragmentation run in progress.
#[derive(Default)]
pub(crate) struct Run {
    clearing: Clearing,
    mover: Mover,
    stage: Stage,
    db: usize,
    slot: usize,
    /// `None` until the table's own allocations have been moved.
    cursor: Option<u64>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Choosing,
    Moving,
    MovingIndexes,
    Releasing,
}

impl Run {
    /// Performs one step. Returns whether work remains.
    fn step(&mut self, dbs: &mut [Db], slabs: &mut Slabs, derived: &mut States) -> bool {
        self.mover.begin_step(ALLOCATIONS_PER_STEP);
        let stage = self.stage;
        match stage {
            Stage::Choosing if self.clearing.choose_step(slabs) => {}
            Stage::Choosing if self.clearing.has_chosen() => self.stage = Stage::Moving,
            Stage::Moving if self.move_some(dbs, slabs) => {}
            Stage::Moving => self.stage = Stage::MovingIndexes,
            Stage::MovingIndexes => {
                derived.relocate(&mut self.mover);
                if !self.mover.has_stopped() {
                    self.stage = Stage::Releasing;
                }
            }
            Stage::Choosing => self.stage = Stage::Releasing,
            Stage::Releasing => return self.clearing.release_step(slabs),
        }
        true
    }

    /// Spends the mover's budget. Returns whether tables remain.
    fn move_some(&mut self, dbs: &mut [Db], slabs: &mut Slabs) -> bool {
        while self.mover.has_budget() {
            let Some(space) = dbs.get_mut(self.db) else {
                return false;
            };
            let Some(slot) = space.next_slot(self.slot) else {
                (self.db, self.slot, self.cursor) = (self.db + 1, 0, None);
                continue;
            };
            if slot != self.slot {
                (self.slot, self.cursor) = (slot, None);
            }
            let next = space.relocate(slot, self.cursor, slabs, &mut self.mover);
            if self.mover.has_stopped() {
                break;
            }
            self.slot += usize::from(next.is_none());
            self.cursor = next;
        }
        true
    }
}

impl Engine {
    /// Starts a defragmentation run unless one is in progress.
    pub fn defrag_begin(&mut self) {
        self.defrag.get_or_insert_default();
    }

    /// Starts a run that moves every allocation, whatever its page. For tests.
    pub fn defrag_begin_moving_everything(&mut self) {
        self.defrag = Some(Run {
            mover: Mover::of_everything(),
            stage: Stage::Moving,
            ..Run::default()
        });
    }

    /// Returns whether a defragmentation run is in progress.
    pub fn is_defragging(&self) -> bool {
        self.defrag.is_some()
    }

    /// Makes the defragmentation run skip to its last stage, which moves nothing.
    pub fn defrag_end(&mut self) {
        if let Some(run) = &mut self.defrag {
            run.stage = Stage::Releasing;
        }
    }

    /// Performs one defragmentation step. Once no work remains, returns the bytes that the run has
    /// freed.
    pub fn defrag_step(&mut self) -> Option<usize> {
        let Some(run) = &mut self.defrag else {
            return Some(0);
        };
        let has_more = run.step(&mut self.dbs, &mut self.slabs, &mut self.feed.derived);
        self.stats.defrag_moved += run.mover.moved;
        self.stats.defrag_left += run.mover.left;
        let finished = self.defrag.take_if(|_| !has_more)?;
        Some(finished.clearing.freed_bytes())
    }

    /// See [`holdfast_heap::wasted_bytes`].
    pub fn wasted_bytes(&self) -> usize {
        holdfast_heap::wasted_bytes(&self.slabs)
    }

    /// See [`holdfast_heap::age`].
    pub fn age_memory(&mut self) {
        holdfast_heap::age(&mut self.slabs);
    }

    /// Returns all free memory to the OS (`MEMORY PURGE`).
    pub fn purge_memory(&mut self) {
        holdfast_heap::purge(&mut self.slabs);
    }
}
