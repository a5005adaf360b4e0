//! A string builder for native functions that does not leak if a Lua error longjmps past the
//! function.

use crate::lua::State;
use mlua_sys as sys;
use std::ffi::c_int;
use std::mem::MaybeUninit;
use std::slice;

/// The initial storage of a [`Buffer`], in the caller's stack frame.
pub(crate) type Small = [MaybeUninit<u8>; 512];

pub(crate) const SMALL: Small = [MaybeUninit::uninit(); 512];

/// A byte buffer that spills into Lua userdata, which the garbage collector frees even after an
/// error.
pub(crate) struct Buffer {
    state: *mut State,
    /// The Lua stack index that anchors the userdata.
    place: c_int,
    bytes: *mut u8,
    len: usize,
    room: usize,
}

impl Buffer {
    /// Creates a buffer that may overwrite the Lua stack slot `place`.
    ///
    /// # Safety
    /// While the buffer is in use, `small` must not move, and the native function that created the
    /// buffer must still be running.
    pub unsafe fn new(state: *mut State, place: c_int, small: &mut Small) -> Buffer {
        Buffer {
            state,
            place,
            bytes: small.as_mut_ptr().cast(),
            len: 0,
            room: small.len(),
        }
    }

    /// Appends `text`. `more` is a hint of how many bytes will follow.
    #[inline]
    pub fn add(&mut self, text: &[u8], more: usize) {
        self.reserve(text.len(), more);
        // SAFETY: `reserve` ensured sufficient capacity.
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
        // SAFETY: the buffer's native function is running. If Lua raises an error, nothing here
        // needs dropping.
        unsafe {
            let grown = sys::lua_newuserdata(self.state, room).cast::<u8>();
            grown.copy_from_nonoverlapping(self.bytes, self.len);
            sys::lua_replace(self.state, self.place);
            (self.bytes, self.room) = (grown, room);
        }
    }

    /// Appends `text` `count` times.
    pub fn repeat(&mut self, text: &[u8], count: usize) {
        let len = text.len() * count;
        self.reserve(len, 0);
        let end = self.len + len;
        self.add(&text[..text.len().min(len)], 0);
        // Double the repeated part on each iteration.
        while self.len < end {
            let there = len - (end - self.len);
            // SAFETY: `there` bytes are initialized, and the full length was reserved, so `add`
            // does not reallocate.
            let there = unsafe {
                let start = self.bytes.add(end - len);
                slice::from_raw_parts(start, there.min(end - self.len))
            };
            self.add(there, 0);
        }
    }

    /// Pushes the contents onto the Lua stack as a string.
    pub fn push(&self) {
        // SAFETY: as in `grow`.
        unsafe { sys::lua_pushlstring_(self.state, self.bytes.cast(), self.len) }
    }
}
