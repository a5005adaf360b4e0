//! An interruptible `table.sort`. Sorting can be slow if the strings are long and similar or the
//! input is a worst case.
//!
//! This is Lua 5.1's quicksort with exactly the same comparisons, because scripts can observe the
//! order of equal elements and the result of an inconsistent comparator. As in `strings.rs`,
//! nothing here may need dropping.

use crate::interpreter::worked;
use crate::lua::{State, enter};
use crate::pattern::WORK_STEP;
use mlua_sys as sys;
use std::ffi::c_int;

/// The fixed cost of one comparison, in addition to the length of any string.
const COMPARISON: usize = 64;

/// The state of a sort. The table is at stack index 1 and the comparator (a function or nil) at
/// index 2.
struct Sort {
    state: *mut State,
    has_order: bool,
    /// The approximate number of bytes examined since the last interrupt check.
    work: usize,
}

/// Implements `table.sort`.
pub(crate) unsafe extern "C-unwind" fn sort(state: *mut State) -> c_int {
    // SAFETY: only Lua calls this, with a valid state.
    unsafe {
        sys::luaL_checktype(state, 1, sys::LUA_TTABLE);
        let len = sys::lua_objlen(state, 1) as c_int;
        let has_order = sys::lua_type(state, 2) > sys::LUA_TNIL;
        if has_order {
            sys::luaL_checktype(state, 2, sys::LUA_TFUNCTION);
        }
        sys::lua_settop(state, 2);
        Sort {
            state,
            has_order,
            work: 0,
        }
        .range(1, len);
    }
    0
}

// SAFETY, for all C API calls below: they run within `sort`, which Lua called, and each method
// keeps the stack layout that it documents.
impl Sort {
    /// Sorts the elements in `low..=high`.
    fn range(&mut self, mut low: c_int, mut high: c_int) {
        while low < high {
            self.order(low, high);
            let middle = low + (high - low) / 2;
            if middle > low && !self.order(low, middle) {
                self.order(middle, high);
            }
            if high - low <= 2 {
                return;
            }
            let pivot = self.partition(low, middle, high);
            // Recurse into the smaller part only, to bound the recursion depth.
            if pivot - low < high - pivot {
                self.range(low, pivot - 1);
                low = pivot + 1;
            } else {
                self.range(pivot + 1, high);
                high = pivot - 1;
            }
        }
    }

    /// Partitions the range around the element at `middle` and returns that element's final index.
    /// The elements at `low` and `high` must already be on the correct sides.
    fn partition(&mut self, low: c_int, middle: c_int, high: c_int) -> c_int {
        /// The stack index of the pivot value.
        const PIVOT: c_int = 3;
        self.push(middle);
        self.swap(middle, high - 1);
        let (mut left, mut right) = (low, high - 1);
        loop {
            left += 1;
            self.push(left);
            while self.is_less(PIVOT + 1, PIVOT) {
                self.check(left <= high);
                left += 1;
                self.set_top(PIVOT);
                self.push(left);
            }
            right -= 1;
            self.push(right);
            while self.is_less(PIVOT, PIVOT + 2) {
                self.check(right >= low);
                right -= 1;
                self.set_top(PIVOT + 1);
                self.push(right);
            }
            if right < left {
                break;
            }
            self.pop_into(left);
            self.pop_into(right);
        }
        self.set_top(PIVOT - 1);
        self.swap(high - 1, left);
        left
    }

    /// Swaps two elements if the second is less than the first. Returns `true` if it swapped them.
    fn order(&mut self, first: c_int, second: c_int) -> bool {
        self.push(first);
        self.push(second);
        let is_less = self.is_less(4, 3);
        if is_less {
            self.pop_into(first);
            self.pop_into(second);
        } else {
            self.set_top(2);
        }
        is_less
    }

    fn swap(&self, first: c_int, second: c_int) {
        self.push(first);
        self.push(second);
        self.pop_into(first);
        self.pop_into(second);
    }

    fn push(&self, index: c_int) {
        unsafe { sys::lua_rawgeti_(self.state, 1, index) }
    }

    fn pop_into(&self, index: c_int) {
        unsafe { sys::lua_rawseti_(self.state, 1, index) }
    }

    fn set_top(&self, top: c_int) {
        unsafe { sys::lua_settop(self.state, top) }
    }

    fn check(&self, is_within: bool) {
        if !is_within {
            unsafe { sys::luaL_error(self.state, c"invalid order function for sorting".as_ptr()) };
        }
    }

    /// Compares the values at two stack indices.
    fn is_less(&mut self, first: c_int, second: c_int) -> bool {
        let state = self.state;
        unsafe {
            self.work += COMPARISON;
            if sys::lua_type(state, first) == sys::LUA_TSTRING {
                self.work += sys::lua_objlen(state, first);
            }
            if self.work >= WORK_STEP {
                self.work = 0;
                enter(state, |lua| worked(lua).map(|()| 0));
            }
            if !self.has_order {
                return sys::lua_lessthan(state, first, second) != 0;
            }
            sys::lua_pushvalue(state, 2);
            sys::lua_pushvalue(state, first);
            sys::lua_pushvalue(state, second);
            sys::lua_call(state, 2, 1);
            let is_less = sys::lua_toboolean(state, -1) != 0;
            sys::lua_settop(state, -2);
            is_less
        }
    }
}
