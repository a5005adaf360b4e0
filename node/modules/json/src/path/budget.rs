//! Limits on path evaluation. They count work instead of time, so they do not depend on load.
//!
//! A short path can select each value many times: the cost of `$..*..*..*` grows with the cube of
//! the document's depth. Each evaluation therefore has an allowance in proportion to the document's
//! size, which suffices to visit every value several times. Costs above the allowance come from a
//! reserve that all paths of a command share.

use std::cell::{Cell, RefCell};

use super::Fault;
use super::pattern_cache::Patterns;

/// The peak memory of a change, as a multiple of its size.
const COPIES: usize = 6;
/// The peak memory that a command uses per match, and per level of its location.
const MATCH_BYTES: usize = 256;
const LEVEL_BYTES: usize = 16;

/// Maximum number of steps of one path, whatever the document's size.
const PATH_STEPS_MAX: usize = 10_000_000;
/// Maximum number of steps of all paths of a command.
const COMMAND_STEPS_MAX: usize = 5 * PATH_STEPS_MAX;
/// Maximum number of matches of one path, whatever the document's size.
const MATCHES_MAX: usize = 2_000_000;
/// Maximum total length of the locations of one path's matches. They then use 128 MB.
const LEVELS_MAX: usize = 16 * MATCHES_MAX;

/// The resources that an evaluation has used, or may use.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Cost {
    /// Values visited, counting repeats, and other work in the same unit.
    pub steps: usize,
    pub matches: usize,
    /// The total size of the matches. It bounds the work that a command then does with them.
    pub bytes: usize,
    /// The total length of the matches' locations.
    pub levels: usize,
}

impl Cost {
    const UNLIMITED: Cost = Cost {
        steps: usize::MAX,
        matches: usize::MAX,
        bytes: usize::MAX,
        levels: usize::MAX,
    };

    /// Returns the allowance for a document of `size` bytes. Each value takes at least one byte.
    fn allowance(size: usize) -> Cost {
        Cost {
            steps: size.saturating_mul(16),
            matches: size,
            bytes: size.saturating_mul(16),
            levels: LEVELS_MAX,
        }
    }

    /// Returns whether the matches may take more than `room` bytes.
    pub fn exceeds(self, room: usize) -> bool {
        self.matches > room / MATCH_BYTES || self.levels > room / LEVEL_BYTES
    }

    fn zip(self, other: Cost, combine: impl Fn(usize, usize) -> usize) -> Cost {
        Cost {
            steps: combine(self.steps, other.steps),
            matches: combine(self.matches, other.matches),
            bytes: combine(self.bytes, other.bytes),
            levels: combine(self.levels, other.levels),
        }
    }
}

/// What the remaining paths of a command may cost. Create one for each command.
#[derive(Clone, Debug)]
pub struct Budget {
    reserve: Cell<Cost>,
    steps_left: Cell<usize>,
    /// The memory that the command may still allocate, in bytes.
    room: Cell<usize>,
    /// The number of updates that the command makes, whose effects all stay until it ends.
    pub(crate) updates: usize,
    /// The length of the longest key, which each effect repeats.
    pub(crate) key_len: usize,
    /// The regular expressions that earlier paths have paid for.
    pub(super) patterns: RefCell<Patterns>,
}

impl Default for Budget {
    fn default() -> Budget {
        Budget::with_reserve(1_000_000, 100_000)
    }
}

impl Budget {
    /// The budget of a command that may allocate `room` bytes to update each of `keys` once.
    pub fn within<'k>(room: usize, keys: impl ExactSizeIterator<Item = &'k [u8]>) -> Budget {
        Budget {
            updates: keys.len(),
            key_len: keys.map(<[u8]>::len).max().unwrap_or(0),
            room: Cell::new(room),
            ..Budget::default()
        }
    }

    /// Lifts the limit on memory, for changes that have already been charged.
    pub fn lift_memory_limit(&self) {
        self.room.set(usize::MAX);
    }

    /// Exchanges the regular expressions that have been paid for, so that a command's later budget
    /// charges no more for a path than the one that it was checked with.
    pub fn swap_patterns(&self, other: &Budget) {
        self.patterns.swap(&other.patterns);
    }

    pub(crate) fn room(&self) -> usize {
        self.room.get()
    }

    /// Returns whether [`Budget::allocate`] would succeed.
    pub(crate) fn fits(&self, bytes: usize) -> bool {
        bytes.saturating_mul(COPIES) <= self.room()
    }

    /// Charges the memory for building `bytes` of JSON, storing it, and logging its text.
    pub(crate) fn allocate(&self, bytes: usize) -> Result<(), Fault> {
        let left = self.room().checked_sub(bytes.saturating_mul(COPIES));
        self.room.set(left.ok_or(Fault::NoMemory)?);
        Ok(())
    }

    /// A smaller budget, for a path that is evaluated on each of many documents.
    pub(super) fn per_document(room: usize) -> Budget {
        Budget {
            room: Cell::new(room),
            ..Budget::with_reserve(100_000, 10_000)
        }
    }

    fn with_reserve(steps: usize, matches: usize) -> Budget {
        Budget {
            reserve: Cell::new(Cost {
                steps,
                matches,
                bytes: 64 << 20,
                levels: 0,
            }),
            steps_left: Cell::new(COMMAND_STEPS_MAX),
            room: Cell::new(usize::MAX),
            updates: 1,
            key_len: 0,
            patterns: RefCell::default(),
        }
    }

    /// Returns the limit for the next evaluation, on a document of `size` bytes.
    pub(super) fn limit(budget: Option<&Budget>, size: usize) -> Cost {
        let Some(budget) = budget else {
            return Cost::UNLIMITED;
        };
        let limit = Cost::allowance(size).zip(budget.reserve.get(), usize::saturating_add);
        Cost {
            steps: limit.steps.min(PATH_STEPS_MAX).min(budget.steps_left.get()),
            matches: limit
                .matches
                .min(MATCHES_MAX)
                .min(budget.room() / MATCH_BYTES),
            levels: limit.levels.min(budget.room() / LEVEL_BYTES),
            ..limit
        }
    }

    /// Deducts the cost of an evaluation on a document of `size` bytes.
    pub(super) fn charge(&self, spent: Cost, size: usize) {
        let excess = spent.zip(Cost::allowance(size), usize::saturating_sub);
        self.reserve
            .update(|left| left.zip(excess, usize::saturating_sub));
        let steps = spent.steps + spent.matches + spent.levels;
        self.steps_left.update(|left| left.saturating_sub(steps));
    }
}
