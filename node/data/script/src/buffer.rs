//! A text that a function of ours builds for Lua, while errors may jump over that function.

use crate::lua::State;
use mlua_sys as sys;
use std::ffi::c_int;
use std::mem::MaybeUninit;
use std::slice;

/// Where a text begins, in the frame of its function.
pub(crate) type Small = [MaybeUninit<u8>; 512];

pub(crate) const SMALL: Small = [MaybeUninit::uninit(); 512];

/// The text goes on in memory of Lua's, which the collector frees whatever happens.
pub(crate) struct Buffer {
    state: *mut State,
    /// Where on Lua's stack that memory is.
    place: c_int,
    bytes: *mut u8,
    len: usize,
    room: usize,
}

impl Buffer {
    /// The value at `place` is the buffer's.
    ///
    /// # Safety
    /// As long as the buffer is used, `small` stays where it is, and Lua runs the function that has made it.
    pub unsafe fn new(state: *mut State, place: c_int, small: &mut Small) -> Buffer {
        Buffer {
            state,
            place,
            bytes: small.as_mut_ptr().cast(),
            len: 0,
            room: small.len(),
        }
    }

    /// Appends a text. `more` bytes are likely to follow.
    #[inline]
    pub fn add(&mut self, text: &[u8], more: usize) {
        self.reserve(text.len(), more);
        // SAFETY: there is room for it.
        unsafe {
            let end = self.bytes.add(self.len);
            end.copy_from_nonoverlapping(text.as_ptr(), text.len());
        }
        self.len += text.len();
    }

    #[inline]
    fn reserve(&mut self, bytes: usize, more: usize) {
        if bytes > self.room - self.len {
            self.grow(self.len + bytes + more);
        }
    }

    #[cold]
    fn grow(&mut self, room: usize) {
        let room = room.max(self.room / 2 * 3);
        // SAFETY: Lua runs the buffer's function. An error finds nothing here that is to be dropped.
        unsafe {
            let grown = sys::lua_newuserdata(self.state, room).cast::<u8>();
            grown.copy_from_nonoverlapping(self.bytes, self.len);
            sys::lua_replace(self.state, self.place);
            (self.bytes, self.room) = (grown, room);
        }
    }

    /// Appends a text again and again.
    pub fn repeat(&mut self, text: &[u8], count: usize) {
        let len = text.len() * count;
        self.reserve(len, 0);
        let end = self.len + len;
        self.add(&text[..text.len().min(len)], 0);
        // What is there becomes twice as much.
        while self.len < end {
            let there = len - (end - self.len);
            // SAFETY: so much is there, and for all there is room.
            let there = unsafe {
                let start = self.bytes.add(end - len);
                slice::from_raw_parts(start, there.min(end - self.len))
            };
            self.add(there, 0);
        }
    }

    /// Pushes the text.
    pub fn push(&self) {
        // SAFETY: as for `grow`.
        unsafe { sys::lua_pushlstring_(self.state, self.bytes.cast(), self.len) }
    }
}
