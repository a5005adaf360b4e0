//! Moves the blocks of a data structure out of pages that are being evacuated, in bounded steps.
//!
//! A block moves by an ordinary allocation, copy and free, through `&mut` of its owner. Nothing can
//! refer to it meanwhile. Blocks with several owners stay where they are, unless the traversal is
//! meant to [unshare](Mover::unsharing) them.

use std::collections::{BTreeSet, VecDeque};
use std::mem::needs_drop;
use std::sync::Arc;

use crate::region;

/// Cost of moving a block relative to examining one.
const COST_OF_MOVE: usize = 4;
/// Number of copied bytes that cost as much as examining a block.
const BYTES_PER_COST: usize = 512;
/// Maximum length of a B-tree that is rebuilt, which is the only way to move its nodes.
const REBUILT_MAX: usize = 512;

/// A value whose heap blocks can be moved. [`relocate!`](crate::relocate!) implements it for structs.
pub trait Relocate {
    /// Moves the blocks that `mover` selects, without changing the value or any capacity.
    ///
    /// An implementation may move blocks of its own, and then descend at most once: into one part,
    /// or into several with [`Mover::each`] or [`Mover::parts`].
    fn relocate(&mut self, mover: &mut Mover);
}

/// Implements [`Relocate`] for types, each followed by its fields that own heap blocks.
#[macro_export]
macro_rules! relocate {
    ($($type:ty { $($field:tt),* })*) => {$(
        impl $crate::Relocate for $type {
            fn relocate(&mut self, mover: &mut $crate::Mover) {
                mover.parts(&mut [$(&mut self.$field),*]);
            }
        }
    )*};
}

/// Selects the blocks to move, and interrupts a traversal when a step's budget is spent.
///
/// The position in an interrupted traversal is one index per level. If the structure changes before
/// the next step, some blocks are skipped or examined twice, which is harmless.
#[derive(Debug, Default)]
pub struct Mover {
    moves_all: bool,
    unshares: bool,
    budget: usize,
    /// Where the last step stopped, innermost index first. Consumed on the way down.
    resume: Vec<usize>,
    /// Where this step has stopped. Filled on the way up.
    stop: Vec<usize>,
    /// Number of blocks moved in this step.
    pub moved: u64,
    /// Number of blocks examined and left in place in this step.
    pub left: u64,
}

impl Mover {
    /// Returns a mover that selects every block, for tests.
    pub fn of_everything() -> Mover {
        Mover {
            moves_all: true,
            ..Mover::default()
        }
    }

    /// Returns a mover that copies all shared blocks in one step. It turns a clone into a value that
    /// takes as much memory as it will when it is loaded from a file.
    pub fn unsharing() -> Mover {
        Mover {
            unshares: true,
            budget: usize::MAX,
            ..Mover::default()
        }
    }

    /// Returns whether shared blocks are to be copied.
    pub fn unshares(&self) -> bool {
        self.unshares
    }

    /// Starts a step that examines about `budget` blocks. If the last one stopped, the caller must
    /// repeat the same traversal, which then resumes.
    pub fn begin_step(&mut self, budget: usize) {
        self.resume.clear();
        std::mem::swap(&mut self.resume, &mut self.stop);
        (self.budget, self.moved, self.left) = (budget, 0, 0);
    }

    pub fn has_budget(&self) -> bool {
        self.budget > 0
    }

    /// Returns whether a traversal was interrupted in this step.
    pub fn has_stopped(&self) -> bool {
        !self.stop.is_empty()
    }

    /// Returns whether the caller is to move the block that contains `value`.
    #[inline]
    pub fn selects<T: ?Sized>(&mut self, value: &T) -> bool {
        self.selects_at(std::ptr::from_ref(value).cast(), size_of_val(value))
    }

    /// Like [`selects`](Self::selects), for `bytes` bytes at any address.
    #[inline]
    pub fn selects_at(&mut self, address: *const u8, bytes: usize) -> bool {
        let is_selected = self.moves_all || region::is_leaving(address);
        let cost = if is_selected {
            self.moved += 1;
            COST_OF_MOVE + bytes / BYTES_PER_COST
        } else {
            self.left += 1;
            1
        };
        self.budget = self.budget.saturating_sub(cost);
        is_selected
    }

    /// Visits the indexes below `len`, from where the last step stopped until the budget is spent.
    /// A part whose index keeps rising may never be finished.
    #[inline]
    pub fn each(&mut self, len: usize, mut visit: impl FnMut(&mut Mover, usize)) {
        let from = self.resume.pop().unwrap_or(0);
        for index in from..len {
            // Visiting the first index regardless of the budget guarantees progress.
            if index > from && !self.has_budget() {
                return self.stop.push(index);
            }
            self.budget = self.budget.saturating_sub(1);
            visit(self, index);
            self.resume.clear();
            if self.has_stopped() {
                return self.stop.push(index);
            }
        }
        self.resume.clear();
    }

    /// Relocates the fields of a struct.
    #[inline]
    pub fn parts(&mut self, parts: &mut [&mut dyn Relocate]) {
        self.each(parts.len(), |mover, at| parts[at].relocate(mover));
    }

    /// Moves a box if it is selected, but not the blocks that its content owns.
    pub fn move_box<T>(&mut self, boxed: &mut Box<T>) {
        if self.selects(&**boxed) {
            // SAFETY: the old box is read once and overwritten. Nothing in between unwinds, because
            // a failed allocation aborts.
            unsafe { std::ptr::write(boxed, Box::new(*std::ptr::read(boxed))) };
        }
    }
}

relocate!(u8 {} u16 {} u32 {} u64 {} i64 {} f32 {} f64 {} [f64; 2] {} () {});

impl<A: Relocate, B: Relocate> Relocate for (A, B) {
    fn relocate(&mut self, mover: &mut Mover) {
        mover.parts(&mut [&mut self.0, &mut self.1]);
    }
}

impl<T: Relocate> Relocate for Option<T> {
    fn relocate(&mut self, mover: &mut Mover) {
        if let Some(value) = self {
            value.relocate(mover);
        }
    }
}

impl<T: Relocate> Relocate for [T] {
    fn relocate(&mut self, mover: &mut Mover) {
        if needs_drop::<T>() {
            mover.each(self.len(), |mover, at| self[at].relocate(mover));
        }
    }
}

impl<T: Relocate> Relocate for Vec<T> {
    fn relocate(&mut self, mover: &mut Mover) {
        if self.capacity() > 0 && mover.selects(&**self) {
            let mut old = std::mem::replace(self, Vec::with_capacity(self.capacity()));
            self.append(&mut old);
        }
        (**self).relocate(mover);
    }
}

impl<T: Relocate> Relocate for VecDeque<T> {
    fn relocate(&mut self, mover: &mut Mover) {
        if self.capacity() > 0 && mover.selects(self.as_slices().0) {
            let mut old = std::mem::replace(self, VecDeque::with_capacity(self.capacity()));
            self.append(&mut old);
        }
        if needs_drop::<T>() {
            mover.each(self.len(), |mover, at| self[at].relocate(mover));
        }
    }
}

impl<T: Relocate> Relocate for Box<T> {
    fn relocate(&mut self, mover: &mut Mover) {
        mover.move_box(self);
        (**self).relocate(mover);
    }
}

impl<T: Relocate> Relocate for Box<[T]> {
    fn relocate(&mut self, mover: &mut Mover) {
        let mut items = std::mem::take(self).into_vec();
        items.relocate(mover);
        *self = items.into_boxed_slice();
    }
}

impl Relocate for Box<str> {
    fn relocate(&mut self, mover: &mut Mover) {
        if mover.selects(&**self) {
            *self = self.clone();
        }
    }
}

impl<T: Relocate + Clone> Relocate for Arc<T> {
    fn relocate(&mut self, mover: &mut Mover) {
        if mover.unshares {
            return Arc::make_mut(self).relocate(mover);
        }
        if Arc::get_mut(self).is_some() && mover.selects(&**self) {
            // SAFETY: as in `Mover::move_box`.
            unsafe {
                let old = Arc::try_unwrap(std::ptr::read(self));
                std::ptr::write(self, old.map_or_else(|shared| shared, Arc::new));
            }
        }
        if let Some(value) = Arc::get_mut(self) {
            value.relocate(mover);
        }
    }
}

impl Relocate for Arc<[u8]> {
    fn relocate(&mut self, mover: &mut Mover) {
        let is_copied = match Arc::strong_count(self) {
            1 => mover.selects(&**self),
            _ => mover.unshares,
        };
        if is_copied {
            *self = Arc::from(&**self);
        }
    }
}

impl<T: Copy + Ord> Relocate for BTreeSet<T> {
    fn relocate(&mut self, mover: &mut Mover) {
        if self.len() <= REBUILT_MAX && self.iter().any(|it| mover.selects(it)) {
            *self = self.clone();
        }
    }
}
