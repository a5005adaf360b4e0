//! A thin layer over Lua's C interface, with the rules that keep Rust's frames whole.
//!
//! An error in Lua is a jump to the nearest protected call, over all frames in between. No frame of ours that has
//! something to drop may be among them:
//!
//! 1. What Lua calls is made by [`function!`]. Its body returns [`Raise`], and the jump is made when the body's frame
//!    is gone.
//! 2. While a body runs, allocation does not fail (see [`Shared`]), so what allocates raises no error.
//! 3. A body runs no Lua code and no metamethods, but in a protected call ([`Stack::call`]).
//!
//! A [`Stack`] is valid while the function runs that was given it. Bytes from it are valid as long as their value
//! lies on the stack or in a table.

use crate::shared::Shared;
use mlua_sys as sys;
use std::ffi::{CStr, c_int, c_void};
use std::slice;

pub(crate) use sys::lua_State as State;

/// An error: its value lies on top of the stack.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Raise;

/// What a function does: how many results it has put on top of the stack.
pub(crate) type Returned = Result<c_int, Raise>;

pub(crate) const REGISTRY: c_int = sys::LUA_REGISTRYINDEX;
/// The table of globals.
pub(crate) const GLOBALS: c_int = sys::LUA_GLOBALSINDEX;

/// The types of Lua's values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Type {
    None,
    Nil,
    Boolean,
    LightUserdata,
    Number,
    String,
    Table,
    Function,
    Other,
}

/// The values that a function works with. Places count from 1 at the bottom and from -1 at the top.
#[derive(Clone, Copy)]
pub(crate) struct Stack(pub *mut State);

/// Makes a function that Lua can call of one that takes a [`Stack`].
macro_rules! function {
    ($body:expr) => {{
        unsafe extern "C-unwind" fn called(state: *mut $crate::lua::State) -> ::std::ffi::c_int {
            // SAFETY: Lua calls it, with its own state.
            unsafe { $crate::lua::enter(state, $body) }
        }
        called as $crate::lua::Function
    }};
}
pub(crate) use function;

/// A function that Lua can call.
pub(crate) type Function = sys::lua_CFunction;

/// Runs a function's body, and raises its error when all that it had is dropped.
///
/// # Safety
/// To be called by Lua only.
#[inline]
pub(crate) unsafe fn enter(state: *mut State, body: impl FnOnce(Stack) -> Returned) -> c_int {
    let shared = Shared::of(state);
    // SAFETY: it lives as long as the state.
    let before = unsafe { std::mem::replace(&mut (*shared).lenient, true) };
    let returned = body(Stack(state));
    // SAFETY: as above. The error lies on the stack, and no frame from here to Lua has anything to drop.
    unsafe {
        (*shared).lenient = before;
        match returned {
            Ok(results) => results,
            Err(Raise) => sys::lua_error(state),
        }
    }
}

// SAFETY, for all calls of the C interface below: the state is alive as long as the function that was given it. None of
// them raises an error under the rules above, and all places are there, as their callers see to.
impl Stack {
    pub fn top(self) -> c_int {
        unsafe { sys::lua_gettop(self.0) }
    }

    pub fn set_top(self, top: c_int) {
        unsafe { sys::lua_settop(self.0, top) }
    }

    pub fn pop(self, count: c_int) {
        unsafe { sys::lua_settop(self.0, -count - 1) }
    }

    /// Makes room for more values. `false`: there are too many.
    pub fn reserve(self, count: c_int) -> bool {
        unsafe { sys::lua_checkstack(self.0, count) != 0 }
    }

    pub fn copy(self, at: c_int) {
        unsafe { sys::lua_pushvalue(self.0, at) }
    }

    /// Moves the top value to this place, and those from there on up.
    pub fn insert(self, at: c_int) {
        unsafe { sys::lua_insert(self.0, at) }
    }

    /// Puts the top value into the place of another.
    pub fn replace(self, at: c_int) {
        unsafe { sys::lua_replace(self.0, at) }
    }

    pub fn remove(self, at: c_int) {
        unsafe { sys::lua_remove(self.0, at) }
    }

    pub fn kind(self, at: c_int) -> Type {
        match unsafe { sys::lua_type(self.0, at) } {
            sys::LUA_TNONE => Type::None,
            sys::LUA_TNIL => Type::Nil,
            sys::LUA_TBOOLEAN => Type::Boolean,
            sys::LUA_TLIGHTUSERDATA => Type::LightUserdata,
            sys::LUA_TNUMBER => Type::Number,
            sys::LUA_TSTRING => Type::String,
            sys::LUA_TTABLE => Type::Table,
            sys::LUA_TFUNCTION => Type::Function,
            _ => Type::Other,
        }
    }

    /// The name of a value's type, for messages.
    pub fn kind_name(self, at: c_int) -> &'static str {
        let name = unsafe {
            let name = sys::lua_typename(self.0, sys::lua_type(self.0, at));
            CStr::from_ptr(name)
        };
        name.to_str().unwrap_or("value")
    }

    /// The bytes of a string. Not of a number.
    pub fn string<'a>(self, at: c_int) -> Option<&'a [u8]> {
        (self.kind(at) == Type::String).then(|| self.text(at))?
    }

    /// The bytes of a string, or of a number, which becomes one.
    pub fn text<'a>(self, at: c_int) -> Option<&'a [u8]> {
        let mut len = 0;
        unsafe {
            let start = sys::lua_tolstring(self.0, at, &raw mut len);
            (!start.is_null()).then(|| slice::from_raw_parts(start.cast(), len))
        }
    }

    /// A number, or a string that is one.
    pub fn number(self, at: c_int) -> Option<f64> {
        unsafe { (sys::lua_isnumber(self.0, at) != 0).then(|| sys::lua_tonumber(self.0, at)) }
    }

    /// Whether a value counts as true.
    pub fn truth(self, at: c_int) -> bool {
        unsafe { sys::lua_toboolean(self.0, at) != 0 }
    }

    pub fn pointer(self, at: c_int) -> *mut c_void {
        unsafe { sys::lua_touserdata(self.0, at) }
    }

    /// What tells a table or function from others.
    pub fn identity(self, at: c_int) -> usize {
        unsafe { sys::lua_topointer(self.0, at) as usize }
    }

    /// The length of a string, or a length of a table.
    pub fn len(self, at: c_int) -> usize {
        unsafe { sys::lua_objlen(self.0, at) }
    }

    pub fn push_nil(self) {
        unsafe { sys::lua_pushnil(self.0) }
    }

    pub fn push_bool(self, value: bool) {
        unsafe { sys::lua_pushboolean(self.0, c_int::from(value)) }
    }

    pub fn push_number(self, value: f64) {
        unsafe { sys::lua_pushnumber(self.0, value) }
    }

    pub fn push_bytes(self, value: &[u8]) {
        unsafe { sys::lua_pushlstring_(self.0, value.as_ptr().cast(), value.len()) }
    }

    pub fn push_pointer(self, value: *mut c_void) {
        unsafe { sys::lua_pushlightuserdata(self.0, value) }
    }

    pub fn push_function(self, function: Function) {
        unsafe { sys::lua_pushcclosure(self.0, function, 0) }
    }

    /// A function with the top values as its own.
    pub fn push_closure(self, function: Function, values: c_int) {
        unsafe { sys::lua_pushcclosure(self.0, function, values) }
    }

    /// Where a function's own value is.
    pub const fn own(index: c_int) -> c_int {
        sys::lua_upvalueindex(index)
    }

    /// A new table with room for so many elements and fields.
    pub fn push_table(self, elements: usize, fields: usize) {
        /// More room is made when it is needed.
        const AT_ONCE_MAX: usize = 1 << 16;
        let room = |n: usize| n.min(AT_ONCE_MAX) as c_int;
        unsafe { sys::lua_createtable(self.0, room(elements), room(fields)) }
    }

    /// A new thread, which has the globals and the hook of this one. It lives while it is on top here.
    pub fn push_thread(self) -> Stack {
        Stack(unsafe { sys::lua_newthread(self.0) })
    }

    /// Puts the field on top, without metamethods.
    pub fn get(self, table: c_int, name: &str) {
        let table = self.absolute(table);
        self.push_bytes(name.as_bytes());
        self.get_by_top(table);
    }

    /// Replaces the key on top with its value, without metamethods.
    pub fn get_by_top(self, table: c_int) {
        unsafe { sys::lua_rawget_(self.0, table) }
    }

    pub fn get_element(self, table: c_int, index: c_int) {
        unsafe { sys::lua_rawgeti_(self.0, table, index) }
    }

    /// Takes the value on top and makes it a field, without metamethods.
    pub fn set(self, table: c_int, name: &str) {
        let table = self.absolute(table);
        self.push_bytes(name.as_bytes());
        self.insert(-2);
        self.set_by_top(table);
    }

    /// Takes key and value from the top, without metamethods. The key is neither nil nor NaN.
    pub fn set_by_top(self, table: c_int) {
        unsafe { sys::lua_rawset(self.0, table) }
    }

    pub fn set_element(self, table: c_int, index: c_int) {
        unsafe { sys::lua_rawseti_(self.0, table, index) }
    }

    /// Replaces the key on top with the next key and its value; `false` behind the last, with nothing on top. The key is
    /// one of the table's.
    pub fn next(self, table: c_int) -> bool {
        unsafe { sys::lua_next(self.0, table) != 0 }
    }

    /// Puts the metatable on top, if there is one.
    pub fn get_metatable(self, at: c_int) -> bool {
        unsafe { sys::lua_getmetatable(self.0, at) != 0 }
    }

    /// Takes a table, or nil, from the top.
    pub fn set_metatable(self, at: c_int) {
        unsafe {
            sys::lua_setmetatable(self.0, at);
        }
    }

    /// Makes the table on top the table of globals.
    pub fn replace_globals(self) {
        self.replace(GLOBALS);
    }

    /// A place counted from the bottom.
    pub fn absolute(self, at: c_int) -> c_int {
        match at {
            -1000..0 => self.top() + at + 1,
            at => at,
        }
    }

    /// Calls the function that lies below `arguments`, with the handler at `handler`, if that is not 0. Its results, or its
    /// error, take their place.
    pub fn call(self, arguments: c_int, results: c_int, handler: c_int) -> Result<(), Raise> {
        let shared = Shared::of(self.0);
        let status = unsafe {
            let before = std::mem::replace(&mut (*shared).lenient, false);
            let status = sys::lua_pcall(self.0, arguments, results, handler);
            (*shared).lenient = before;
            status
        };
        if status == 0 { Ok(()) } else { Err(Raise) }
    }

    /// Compiles a text, and leaves a function or an error's text on top.
    ///
    /// The collector stands still meanwhile, whatever the parser holds on to (CVE-2025-49844). Bytecode,
    /// which nobody checks, is read as text, since a blank stands in front of it.
    pub fn compile(self, code: &[u8], name: &CStr) -> Result<(), Raise> {
        struct Parts<'a>([&'a [u8]; 2]);
        unsafe extern "C-unwind" fn read(
            _: *mut State,
            parts: *mut c_void,
            len: *mut usize,
        ) -> *const std::ffi::c_char {
            // SAFETY: these are the parts below, which outlive the compilation.
            unsafe {
                let Parts(parts) = &mut *parts.cast::<Parts<'_>>();
                let next = parts.iter_mut().find(|part| !part.is_empty());
                let next = next.map(std::mem::take).unwrap_or_default();
                *len = next.len();
                next.as_ptr().cast()
            }
        }
        let mut parts = Parts([b" ", code]);
        let shared = Shared::of(self.0);
        let status = unsafe {
            sys::lua_gc(self.0, sys::LUA_GCSTOP, 0);
            let before = std::mem::replace(&mut (*shared).lenient, false);
            let status = sys::lua_load(self.0, read, (&raw mut parts).cast(), name.as_ptr());
            (*shared).lenient = before;
            sys::lua_gc(self.0, sys::LUA_GCRESTART, 0);
            status
        };
        if status == 0 { Ok(()) } else { Err(Raise) }
    }

    /// Raises a text with the place in the script that a function was called from.
    pub fn error(self, text: &str) -> Raise {
        let place = self.place(1);
        self.push_bytes(format!("{place}{text}").as_bytes());
        Raise
    }

    /// Where in a script a function on the way here is: `user_script:3: `.
    fn place(self, level: c_int) -> String {
        let Some(info) = self.info(level, c"Sl") else {
            return String::new();
        };
        if info.currentline <= 0 {
            return String::new();
        }
        let source = unsafe { CStr::from_ptr(info.short_src.as_ptr()) };
        format!("{}:{}: ", source.to_string_lossy(), info.currentline)
    }

    /// What is known of a function on the way here.
    pub fn info(self, level: c_int, what: &CStr) -> Option<sys::lua_Debug> {
        let mut info = std::mem::MaybeUninit::<sys::lua_Debug>::zeroed();
        // Zeros are a value of this plain structure, which Lua fills.
        unsafe {
            if sys::lua_getstack(self.0, level, info.as_mut_ptr()) == 0 {
                return None;
            }
            sys::lua_getinfo(self.0, what.as_ptr(), info.as_mut_ptr());
            Some(info.assume_init())
        }
    }

    /// An argument is not what it should be.
    pub fn bad_argument(self, at: c_int, why: &str) -> Raise {
        let info = self.info(0, c"n");
        let name = info
            .filter(|info| !info.name.is_null())
            .map(|info| unsafe { CStr::from_ptr(info.name).to_string_lossy().into_owned() });
        let name = name.as_deref().unwrap_or("?");
        self.error(&format!("bad argument #{at} to '{name}' ({why})"))
    }

    fn wrong_type(self, at: c_int, expected: &str) -> Raise {
        let found = match self.kind(at) {
            Type::None => "no value",
            _ => self.kind_name(at),
        };
        self.bad_argument(at, &format!("{expected} expected, got {found}"))
    }

    /// An argument that is a string or a number.
    pub fn text_argument<'a>(self, at: c_int) -> Result<&'a [u8], Raise> {
        self.text(at).ok_or_else(|| self.wrong_type(at, "string"))
    }

    /// An argument that is a number, or a string that is one.
    pub fn number_argument(self, at: c_int) -> Result<f64, Raise> {
        self.number(at).ok_or_else(|| self.wrong_type(at, "number"))
    }

    /// An argument that is a table.
    pub fn table_argument(self, at: c_int) -> Result<(), Raise> {
        match self.kind(at) {
            Type::Table => Ok(()),
            _ => Err(self.wrong_type(at, "table")),
        }
    }

    /// A whole number; what is beyond the range becomes its end.
    pub fn int_argument(self, at: c_int) -> Result<i64, Raise> {
        self.number_argument(at).map(|n| n as i64)
    }

    /// The same, with a value for one that is not given.
    pub fn int_argument_or(self, at: c_int, otherwise: i64) -> Result<i64, Raise> {
        match self.kind(at) {
            Type::None | Type::Nil => Ok(otherwise),
            _ => self.int_argument(at),
        }
    }
}
