//! `table.sort`, which may take long: strings may be long and alike, and the order the worst one.
//!
//! It is the quicksort of Lua 5.1, comparison by comparison: scripts can see in which order equal elements end up, and what
//! becomes of an order that contradicts itself. As in `strings.rs`, nothing here is ever to be dropped.

use crate::interpreter::worked;
use crate::lua::{State, enter};
use crate::pattern::WORK_STEP;
use mlua_sys as sys;
use std::ffi::c_int;

/// What a comparison costs besides the bytes of a string.
const COMPARISON: usize = 64;

/// Lua's stack has the table at 1 and the order, a function or nil, at 2.
struct Sort {
    state: *mut State,
    has_order: bool,
    /// About so many bytes have been looked at since the script was last asked whether it goes on.
    work: usize,
}

/// `table.sort`
pub(crate) unsafe extern "C-unwind" fn sort(state: *mut State) -> c_int {
    // SAFETY: Lua calls it, with its own state.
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

// SAFETY, for all calls of the C interface below: Lua runs `sort`, and each function leaves the stack as it says.
impl Sort {
    /// Sorts the elements from `low` to `high`.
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
            // The smaller part is sorted by recursion, which bounds its depth.
            if pivot - low < high - pivot {
                self.range(low, pivot - 1);
                low = pivot + 1;
            } else {
                self.range(pivot + 1, high);
                high = pivot - 1;
            }
        }
    }

    /// Moves what comes before the middle element to its left, and what comes behind it to its right. Returns where the element
    /// is then. The first and the last one are already on their sides.
    fn partition(&mut self, low: c_int, middle: c_int, high: c_int) -> c_int {
        /// Where the middle element is on Lua's stack.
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

    /// Swaps two elements if the second one is less. Returns whether it was.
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

    /// Compares two values on Lua's stack.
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
