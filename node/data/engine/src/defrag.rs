//! Active defragmentation: incrementally moves allocations out of nearly empty pages and returns
//! those pages to the OS.
//!
//! Only slab allocations are moved. These are the many small objects: entries, including inline
//! strings of up to 1 KiB, and hash table groups.

use crate::keyspace::Db;
use crate::keyspace::slabs::{Clearing, Slabs};

/// Number of 1 MiB page chunks examined per step, which takes tens of microseconds.
const CHUNKS_PER_STEP: usize = 64;
/// Approximate number of allocations examined per step.
const ALLOCATIONS_PER_STEP: u64 = 600;
/// Cost of moving an allocation relative to examining one, including the cost of releasing pages to
/// the OS.
const COST_OF_MOVE: u64 = 4;

/// The state of a defragmentation run in progress.
#[derive(Default)]
pub(crate) struct Run {
    clearing: Clearing,
    stage: Stage,
    db: usize,
    slot: usize,
    cursor: u64,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Choosing,
    Moving,
    Releasing,
}

impl Run {
    /// Stops moving allocations and skips to releasing pages.
    pub fn end(&mut self) {
        if self.stage != Stage::Releasing {
            self.stage = Stage::Releasing;
            self.clearing.rewind();
        }
    }

    /// Performs one step, counting the moved and skipped allocations in `moved`. Returns whether
    /// work remains.
    pub fn step(&mut self, dbs: &mut [Db], slabs: &mut Slabs, moved: &mut (u64, u64)) -> bool {
        match self.stage {
            Stage::Choosing => {
                if !self.clearing.choose_step(slabs, CHUNKS_PER_STEP) {
                    self.stage = Stage::Moving;
                }
            }
            Stage::Moving => {
                while moved.0 * COST_OF_MOVE + moved.1 < ALLOCATIONS_PER_STEP {
                    let Some(space) = dbs.get_mut(self.db) else {
                        self.stage = Stage::Releasing;
                        self.clearing.rewind();
                        break;
                    };
                    let Some(slot) = space.next_slot(self.slot) else {
                        (self.db, self.slot, self.cursor) = (self.db + 1, 0, 0);
                        continue;
                    };
                    if slot != self.slot {
                        (self.slot, self.cursor) = (slot, 0);
                    }
                    if let Some(table) = space.table_mut(slot) {
                        self.cursor = table.relocate(self.cursor, slabs, moved);
                    }
                    if self.cursor == 0 {
                        self.slot += 1;
                    }
                }
            }
            Stage::Releasing => {
                return self.clearing.release_step(slabs, CHUNKS_PER_STEP);
            }
        }
        true
    }
}
