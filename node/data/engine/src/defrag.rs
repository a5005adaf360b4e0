//! Active defragmentation: what lies in nearly empty pages is moved together, in small steps, and the pages go back to the system.
//!
//! Only what lies in the slabs is moved, which is the many small pieces: entries, with strings up to a kilobyte in them, and the groups of the tables.

use crate::keyspace::Db;
use crate::keyspace::slabs::{Clearing, Slabs};

/// Chunks of pages (1 MiB each) that are looked at in a step: some ten µs.
const CHUNKS_A_STEP: usize = 64;
/// Pieces looked at in a step, about.
const PIECES_A_STEP: u64 = 600;
/// To move one costs as much as to look at so many, the pages included that go back to the system.
const COST_OF_MOVE: u64 = 4;

/// A run under way.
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
    /// Moves nothing more, and releases the pages.
    pub fn end(&mut self) {
        if self.stage != Stage::Releasing {
            self.stage = Stage::Releasing;
            self.clearing.rewind();
        }
    }

    /// Takes a step, and counts the pieces that it has moved and left. Whether there is more to do.
    pub fn step(&mut self, dbs: &mut [Db], slabs: &mut Slabs, moved: &mut (u64, u64)) -> bool {
        match self.stage {
            Stage::Choosing => {
                if !self.clearing.choose_step(slabs, CHUNKS_A_STEP) {
                    self.stage = Stage::Moving;
                }
            }
            Stage::Moving => {
                while moved.0 * COST_OF_MOVE + moved.1 < PIECES_A_STEP {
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
                return self.clearing.release_step(slabs, CHUNKS_A_STEP);
            }
        }
        true
    }
}
