//! Replacements for `find`, `match`, `gmatch`, `gsub` and `rep` in Lua's `string` library that are
//! safe for untrusted scripts.
//!
//! Lua calls these functions directly. They run Lua code, and any C API call may longjmp over them,
//! so they must not own anything that needs dropping. Their output is built on the Lua stack. Only
//! the search itself runs inside [`enter`].

use crate::api::set_function;
use crate::buffer::{Buffer, SMALL};
use crate::interpreter::weigh;
use crate::lua::{Stack, State, enter};
use crate::pattern::{Captured, Search};
use mlua_sys as sys;
use std::ffi::{CStr, c_int};
use std::ops::Range;
use std::slice;

const REP_BYTES_MAX: usize = 1 << 30;

/// Installs the functions in the `string` table, which must be on top of the stack.
pub(crate) fn replace(lua: Stack) {
    set_function(lua, "find", find);
    set_function(lua, "match", find_captures);
    set_function(lua, "gmatch", gmatch);
    // The Lua 5.0 name of `gmatch`.
    set_function(lua, "gfind", gmatch);
    set_function(lua, "gsub", gsub);
    set_function(lua, "rep", rep);
}

// SAFETY, for all functions below: Lua calls them with a valid state, and nothing in them needs
// dropping. String slices are valid while their values are on the stack, which is until the
// function returns.

/// Returns a string argument. Numbers are converted.
#[inline]
unsafe fn text<'a>(state: *mut State, at: c_int) -> &'a [u8] {
    let mut len = 0;
    unsafe {
        let mut start = sys::lua_tolstring(state, at, &raw mut len);
        if start.is_null() {
            start = sys::luaL_checklstring(state, at, &raw mut len);
        }
        slice::from_raw_parts(start.cast(), len)
    }
}

/// Interprets a Lua string as a pattern, which ends at the first NUL byte.
unsafe fn pattern(text: &[u8]) -> &CStr {
    // Lua strings are always NUL-terminated.
    unsafe { CStr::from_ptr(text.as_ptr().cast()) }
}

unsafe fn push(state: *mut State, text: &[u8]) {
    unsafe { sys::lua_pushlstring_(state, text.as_ptr().cast(), text.len()) }
}

unsafe fn push_place(state: *mut State, place: usize) {
    unsafe { sys::lua_pushinteger(state, place as sys::lua_Integer) }
}

/// Returns the next match. See [`Search::find`].
unsafe fn next(state: *mut State, search: &mut Search<'_>, from: usize) -> Option<Range<usize>> {
    let mut found = None;
    unsafe {
        enter(state, |_| {
            found = search.find(from)?;
            Ok(0)
        });
    }
    found
}

/// Returns a capture or raises an error. If the pattern has no captures, the whole match `all` is
/// the first capture.
unsafe fn capture<'a>(
    state: *mut State,
    search: &Search<'a>,
    index: usize,
    all: &'a [u8],
) -> Captured<'a> {
    match search.capture(index) {
        Ok(captured) => captured,
        Err(_) if index == 0 && search.captures() == 0 => Captured::Text(all),
        Err(text) => unsafe {
            sys::luaL_error(state, text.as_ptr());
            unreachable!("raising a Lua error does not return")
        },
    }
}

/// Pushes the first `count` captures and returns `count`.
unsafe fn push_captures(state: *mut State, search: &Search<'_>, count: usize, all: &[u8]) -> c_int {
    /// Lua guarantees more free stack slots than this on entry to a C function.
    const ROOM: usize = 10;
    unsafe {
        if count > ROOM {
            sys::luaL_checkstack_(state, count as c_int, c"too many captures".as_ptr());
        }
        for index in 0..count {
            match capture(state, search, index, all) {
                Captured::Text(text) => push(state, text),
                Captured::Position(place) => push_place(state, place),
            }
        }
    }
    count as c_int
}

/// Returns the start offset given by argument 3, which is 1-based and counts from the end if
/// negative.
unsafe fn start(state: *mut State, len: usize) -> usize {
    let place = unsafe { sys::luaL_optinteger(state, 3, 1) } as i64;
    let from_end = if place < 0 { len as i64 + 1 } else { 0 };
    usize::try_from(place + from_end - 1).map_or(0, |start| start.min(len))
}

/// Returns `true` if the pattern has no special characters before its first NUL byte.
fn is_plain(pattern: &[u8]) -> bool {
    let special = |byte: &u8| {
        matches!(
            byte,
            b'^' | b'$' | b'*' | b'+' | b'?' | b'.' | b'(' | b'[' | b'%' | b'-'
        )
    };
    let end = pattern.iter().position(|byte| *byte == 0 || special(byte));
    end.is_none_or(|end| pattern[end] == 0)
}

fn find_text(text: &[u8], sought: &[u8]) -> Option<usize> {
    /// Up to this product of lengths, a naive search is cheaper than setting up `memmem`.
    const TRIED_BYTES: usize = 4096;
    match sought {
        [] => Some(0),
        [first, ..] if text.len().saturating_mul(sought.len()) <= TRIED_BYTES => {
            let mut places = memchr::memchr_iter(*first, text);
            places.find(|at| text[*at..].starts_with(sought))
        }
        _ => memchr::memmem::find(text, sought),
    }
}

/// Implements `string.find`.
unsafe extern "C-unwind" fn find(state: *mut State) -> c_int {
    unsafe {
        let (text, sought) = (text(state, 1), text(state, 2));
        let from = start(state, text.len());
        if sys::lua_toboolean(state, 4) != 0 || is_plain(sought) {
            weigh(Stack(state), text.len() - from);
            let Some(found) = find_text(&text[from..], sought) else {
                sys::lua_pushnil(state);
                return 1;
            };
            push_place(state, from + found + 1);
            push_place(state, from + found + sought.len());
            return 2;
        }
        let mut search = Search::anchored(Stack(state), text, pattern(sought));
        let Some(found) = next(state, &mut search, from) else {
            sys::lua_pushnil(state);
            return 1;
        };
        push_place(state, found.start + 1);
        push_place(state, found.end);
        2 + push_captures(state, &search, search.captures(), &[])
    }
}

/// Implements `string.match`.
unsafe extern "C-unwind" fn find_captures(state: *mut State) -> c_int {
    unsafe {
        let (text, pattern) = (text(state, 1), pattern(text(state, 2)));
        let from = start(state, text.len());
        let mut search = Search::anchored(Stack(state), text, pattern);
        let Some(found) = next(state, &mut search, from) else {
            sys::lua_pushnil(state);
            return 1;
        };
        push_captures(state, &search, search.captures().max(1), &text[found])
    }
}

/// Implements `string.gmatch`.
unsafe extern "C-unwind" fn gmatch(state: *mut State) -> c_int {
    unsafe {
        text(state, 1);
        text(state, 2);
        sys::lua_settop(state, 2);
        push_place(state, 0);
        sys::lua_pushcclosure(state, next_captures, 3);
        1
    }
}

/// The iterator that `gmatch` returns. Its upvalues are the text, the pattern and the next offset.
unsafe extern "C-unwind" fn next_captures(state: *mut State) -> c_int {
    unsafe {
        let (text, pattern) = (
            text(state, Stack::own(1)),
            pattern(text(state, Stack::own(2))),
        );
        let from = sys::lua_tointeger_(state, Stack::own(3)) as usize;
        let mut search = Search::new(Stack(state), text, pattern);
        // An empty match at the end of the text ends the iteration.
        let found = (from <= text.len()).then(|| next(state, &mut search, from));
        let Some(found) = found.flatten() else {
            return 0;
        };
        push_place(state, found.end + usize::from(found.is_empty()));
        sys::lua_replace(state, Stack::own(3));
        push_captures(state, &search, search.captures().max(1), &text[found])
    }
}

/// Implements `string.gsub`.
unsafe extern "C-unwind" fn gsub(state: *mut State) -> c_int {
    const TOP: c_int = 5;
    unsafe {
        let (text, pattern) = (text(state, 1), pattern(text(state, 2)));
        let kind = sys::lua_type(state, 3);
        let max = sys::luaL_optinteger(state, 4, text.len() as sys::lua_Integer + 1) as c_int;
        let template = match kind {
            sys::LUA_TNUMBER | sys::LUA_TSTRING => Some(self::text(state, 3)),
            sys::LUA_TFUNCTION | sys::LUA_TTABLE => None,
            _ => {
                sys::luaL_argerror(state, 3, c"string/function/table expected".as_ptr());
                None
            }
        };
        sys::lua_settop(state, TOP);
        let mut small = SMALL;
        let mut buffer = Buffer::new(state, TOP, &mut small);
        let mut search = Search::anchored(Stack(state), text, pattern);
        let (mut count, mut at) = (0, 0);
        while count < max {
            let Some(found) = next(state, &mut search, at) else {
                break;
            };
            count += 1;
            let (all, rest) = (&text[found.clone()], text.len() - found.end);
            buffer.add(&text[at..found.start], all.len() + rest);
            match template {
                Some(template) => add_template(state, &mut buffer, &search, all, template, rest),
                None => {
                    buffer.add(look_up(state, &search, all), rest);
                    sys::lua_settop(state, TOP);
                }
            }
            at = found.end;
            if found.is_empty() {
                // After an empty match, copy one byte so that the search advances.
                let Some(byte) = text.get(at..=at) else {
                    break;
                };
                buffer.add(byte, rest);
                at += 1;
            }
            if search.is_anchored {
                break;
            }
        }
        buffer.add(&text[at..], 0);
        buffer.push();
        sys::lua_pushinteger(state, count.into());
        2
    }
}

/// Returns the replacement for a match from the function or table in argument 3. Leaves the value
/// on top of the stack.
unsafe fn look_up<'a>(state: *mut State, search: &Search<'a>, all: &'a [u8]) -> &'a [u8] {
    unsafe {
        if sys::lua_type(state, 3) == sys::LUA_TFUNCTION {
            sys::lua_pushvalue(state, 3);
            let count = push_captures(state, search, search.captures().max(1), all);
            sys::lua_call(state, count, 1);
        } else {
            push_captures(state, search, 1, all);
            sys::lua_gettable(state, 3);
        }
        if sys::lua_toboolean(state, -1) == 0 {
            return all;
        }
        if sys::lua_isstring(state, -1) == 0 {
            let kind = sys::luaL_typename(state, -1);
            sys::luaL_error(state, c"invalid replacement value (a %s)".as_ptr(), kind);
        }
        text(state, -1)
    }
}

/// Appends a replacement string, expanding `%0` to the whole match and `%1` to `%9` to the
/// captures.
unsafe fn add_template(
    state: *mut State,
    buffer: &mut Buffer,
    search: &Search<'_>,
    all: &[u8],
    mut template: &[u8],
    more: usize,
) {
    while let Some(at) = template.iter().position(|byte| *byte == b'%') {
        buffer.add(&template[..at], more);
        // For a trailing `%`, stock Lua reads the string's NUL terminator.
        let escaped = template.get(at + 1).unwrap_or(&0);
        match escaped {
            b'0' => buffer.add(all, more),
            b'1'..=b'9' => unsafe {
                match capture(state, search, usize::from(escaped - b'1'), all) {
                    Captured::Text(text) => buffer.add(text, more),
                    Captured::Position(place) => {
                        push_place(state, place);
                        buffer.add(text(state, -1), more);
                        sys::lua_settop(state, -2);
                    }
                }
            },
            _ => buffer.add(slice::from_ref(escaped), more),
        }
        template = template.get(at + 2..).unwrap_or_default();
    }
    buffer.add(template, more);
}

/// Implements `string.rep`.
unsafe extern "C-unwind" fn rep(state: *mut State) -> c_int {
    unsafe {
        let text = text(state, 1);
        let count = sys::luaL_checkinteger(state, 2) as c_int;
        let count = usize::try_from(count).unwrap_or(0);
        let len = text.len().saturating_mul(count);
        if len > REP_BYTES_MAX {
            sys::luaL_error(state, c"resulting string too large".as_ptr());
        }
        weigh(Stack(state), len);
        sys::lua_settop(state, 2);
        let mut small = SMALL;
        let mut buffer = Buffer::new(state, 2, &mut small);
        buffer.repeat(text, count);
        buffer.push();
        1
    }
}
