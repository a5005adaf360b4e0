//! The memory limits of a Lua state, and garbage collection in bounded steps.
//!
//! The allocator enforces the limit for Lua code. Allocation cannot fail within a native function
//! (see `lua.rs`), so those whose results can be large check before they allocate.

use crate::lua::{Raise, Stack, State};
use crate::shared::Shared;
use std::ffi::c_int;

pub const NO_MEMORY: &str = "not enough memory";

/// The room that a state below [`SMALL_STATE_BYTES`] always gets, so that small scripts can still
/// read and delete keys on a full node.
const ROOM_BYTES_MIN: usize = 1 << 20;
const SMALL_STATE_BYTES: usize = 16 << 20;
/// How far native functions may exceed the limit, which they need in order to report an error.
const GRACE_BYTES: usize = 256 << 10;
/// A cycle that frees less than this ends a collection.
const SETTLED_BYTES: usize = 16 << 10;
/// The number of Lua's collector steps in one of ours, which then takes about 200 µs.
const LUA_STEPS: usize = 32;

/// The size of an element in a table's array part.
pub(crate) const ELEMENT_BYTES: usize = 16;
/// The size of an entry in a table's hash part.
pub(crate) const FIELD_BYTES: usize = 40;

/// An upper bound for the memory that a message needs, as a multiple of the text that it quotes.
pub(crate) const QUOTE_COPIES: usize = 16;

unsafe extern "C-unwind" {
    /// Defined in `build.rs`. Returns whether the step has completed a cycle.
    fn holdfast_gc_step(state: *mut State) -> c_int;
}

/// The size of a Lua heap and its limits, in bytes.
#[derive(Debug, Default)]
pub(crate) struct Heap {
    pub used: usize,
    /// The size after the last collection that no script has interrupted.
    pub live: usize,
    /// The limit if the process has enough room.
    max: usize,
    /// The size above which Lua's allocations fail.
    pub limit: usize,
    /// The limit for the heap together with a native function's buffers.
    ceiling: usize,
    /// The size above which the running script collects. Lua fails an allocation without
    /// collecting first.
    pub collect_above: usize,
}

impl Heap {
    pub fn new(max: usize) -> Heap {
        let mut heap = Heap {
            max,
            ..Heap::default()
        };
        heap.lift_limits();
        heap
    }

    pub fn lift_limits(&mut self) {
        (self.limit, self.ceiling) = (self.max, usize::MAX);
        self.plan_collection(0);
    }

    /// Lowers the limit to half of the process's `room`. The rest is for buffers, and for the
    /// script's writes and reply.
    pub fn fit_into(&mut self, room: usize) {
        let room = match self.used < SMALL_STATE_BYTES {
            true => room.max(ROOM_BYTES_MIN),
            false => room,
        };
        let excess = self
            .limit
            .saturating_sub(self.used.saturating_add(room / 2));
        self.limit -= excess;
        self.ceiling = self.ceiling.min(self.used.saturating_add(room / 4 * 3));
        self.collect_above = self.collect_above.saturating_sub(excess);
    }

    /// Schedules the next collection, after `survived` bytes have survived one. The minimum
    /// distance bounds the number of futile collections while a script grows to its limit.
    pub fn plan_collection(&mut self, survived: usize) {
        self.live = self.live.min(self.used);
        let (from, left) = (survived.max(self.live), |it| self.limit.saturating_sub(it));
        self.collect_above = from + (left(from) / 2).max(left(self.live) / 8).max(SETTLED_BYTES);
    }

    /// Returns whether native functions have taken the heap well beyond its limit.
    pub fn is_overdrawn(&self) -> bool {
        self.used.saturating_sub(GRACE_BYTES) > self.limit
    }
}

/// A collection of all garbage. It takes several cycles, because the first may have begun before
/// the objects died, and each only halves Lua's buffers and its string table.
#[derive(Debug, Default)]
pub(crate) struct Collection {
    /// The heap's size at the end of the previous cycle.
    previous: Option<usize>,
    /// Whether a script has run since the collection began, so that garbage may remain.
    pub is_interrupted: bool,
}

impl Collection {
    /// Does a bounded amount of work. Returns whether the collection is complete.
    pub fn step(&mut self, lua: Stack) -> bool {
        if !collect_some(lua, LUA_STEPS) {
            return false;
        }
        let used = lua.heap().used;
        self.previous
            .replace(used)
            .is_some_and(|previous| used + SETTLED_BYTES > previous)
    }
}

/// Runs up to `steps` of Lua's collector steps. Returns whether a cycle has ended.
pub(crate) fn collect_some(lua: Stack, steps: usize) -> bool {
    // SAFETY: the state is valid; see the rules in `lua.rs`.
    (0..steps).any(|_| unsafe { holdfast_gc_step(lua.0) } != 0)
}

impl Stack {
    /// The result must not be kept across a call into Lua.
    pub fn heap<'a>(self) -> &'a mut Heap {
        // SAFETY: the shared state outlives the stack, and is borrowed by one function at a time.
        unsafe { &mut (*Shared::of(self.0)).heap }
    }

    /// Returns whether Lua may allocate `bytes` more.
    pub fn has_room(self, bytes: usize) -> bool {
        let heap = self.heap();
        heap.used.saturating_add(bytes) <= heap.limit
    }

    /// Returns whether a table with `len` entries of `entry_bytes` may get another. A full table
    /// doubles in size.
    pub fn has_room_for_entry(self, len: usize, entry_bytes: usize) -> bool {
        self.has_room(if len.is_power_of_two() {
            2 * len * entry_bytes
        } else {
            0
        })
    }

    /// Returns whether a native function may hold `bytes` in buffers of its own.
    pub fn may_buffer(self, bytes: usize) -> bool {
        bytes <= GRACE_BYTES || {
            let heap = self.heap();
            heap.used.saturating_add(bytes) <= heap.ceiling
        }
    }

    /// Raises a memory error unless `has_room` is set.
    pub fn require(self, has_room: bool) -> Result<(), Raise> {
        match has_room {
            true => Ok(()),
            false => Err(self.error(NO_MEMORY)),
        }
    }

    /// Ensures that an encoder can append `bytes`, and a header or number, without allocating.
    #[inline]
    pub fn reserve_output(self, out: &mut Vec<u8>, bytes: usize) -> Result<(), Raise> {
        let needed = out.len() + bytes + 64;
        if needed <= out.capacity() {
            return Ok(());
        }
        // Growing may copy the buffer.
        let capacity = (needed + 64).max(out.capacity() / 2 * 3);
        let fits = self.may_buffer(capacity + out.capacity());
        self.require(fits && out.try_reserve_exact(capacity - out.len()).is_ok())
    }

    /// Pushes the output of an encoder as a string.
    pub fn push_output(self, out: Vec<u8>) -> Result<(), Raise> {
        self.require(self.has_room(out.len()) && self.may_buffer(out.capacity() + out.len()))?;
        self.push_bytes(&out);
        Ok(())
    }
}
