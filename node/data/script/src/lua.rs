//! A thin wrapper around Lua's C API, with rules that keep Lua errors from skipping Rust
//! destructors.
//!
//! A Lua error longjmps to the nearest protected call, across all frames in between. None of those
//! frames may own a value that needs dropping:
//!
//! 1. Functions that Lua calls are created with [`function!`]. The body returns [`Raise`], and the
//!    jump happens only after the body's frame is gone.
//! 2. Allocation does not fail while a body runs (see [`Shared`]), so API calls that allocate raise
//!    no errors.
//! 3. A body runs Lua code or metamethods only in a protected call ([`Stack::call`]).
//!
//! A [`Stack`] is valid while the function that received it is running. Byte slices obtained from
//! it are valid while their value stays on the stack or in a table.

use crate::shared::Shared;
use mlua_sys as sys;
use std::ffi::{CStr, c_int, c_void};
use std::slice;

pub(crate) use sys::lua_State as State;

/// Marks a Lua error whose value is on top of the stack.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Raise;

/// The result of a native function: the number of values it pushed, or an error.
pub(crate) type Returned = Result<c_int, Raise>;

pub(crate) const REGISTRY: c_int = sys::LUA_REGISTRYINDEX;
/// The pseudo-index of the globals table.
pub(crate) const GLOBALS: c_int = sys::LUA_GLOBALSINDEX;

/// The type of a Lua value.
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

/// A function's Lua stack. Indices count from 1 at the bottom and from -1 at the top.
#[derive(Clone, Copy)]
pub(crate) struct Stack(pub *mut State);

/// Wraps a function that takes a [`Stack`] as a C function that Lua can call.
macro_rules! function {
    ($body:expr) => {{
        unsafe extern "C-unwind" fn called(state: *mut $crate::lua::State) -> ::std::ffi::c_int {
            // SAFETY: only Lua calls this, with a valid state.
            unsafe { $crate::lua::enter(state, $body) }
        }
        called as $crate::lua::Function
    }};
}
pub(crate) use function;

/// A C function that Lua can call.
pub(crate) type Function = sys::lua_CFunction;

/// Runs a native function's body, and raises its error only after all its locals have been dropped.
///
/// # Safety
/// Must only be called from a function that Lua invoked.
#[inline]
pub(crate) unsafe fn enter(state: *mut State, body: impl FnOnce(Stack) -> Returned) -> c_int {
    let shared = Shared::of(state);
    // SAFETY: `shared` lives as long as the state.
    let before = unsafe { std::mem::replace(&mut (*shared).lenient, true) };
    // SAFETY: as above.
    let used = unsafe { (*shared).heap.used };
    let returned = body(Stack(state));
    // SAFETY: `shared` is still valid.
    if returned.is_ok() && unsafe { (*shared).heap.is_overdrawn() && (*shared).heap.used > used } {
        // SAFETY: as below. The allocation fails, which raises Lua's own memory error. Unlike other
        // errors, that does not call the error handler, which would allocate too.
        unsafe {
            (*shared).lenient = false;
            sys::lua_newuserdata(state, isize::MAX as usize);
        }
    }
    // SAFETY: `shared` is still valid. The error is on the stack, and no frame between here and Lua
    // has anything to drop.
    unsafe {
        (*shared).lenient = before;
        match returned {
            Ok(results) => results,
            Err(Raise) => sys::lua_error(state),
        }
    }
}

// SAFETY, for all C API calls below: the state outlives the function that received it. Under the
// module's rules none of the calls raises an error, and callers ensure that the indices are valid.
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

    /// Reserves `count` more stack slots. Returns `false` if the stack cannot grow that much.
    pub fn reserve(self, count: c_int) -> bool {
        unsafe { sys::lua_checkstack(self.0, count) != 0 }
    }

    pub fn copy(self, at: c_int) {
        unsafe { sys::lua_pushvalue(self.0, at) }
    }

    /// Moves the top value to index `at`, shifting the values from there up.
    pub fn insert(self, at: c_int) {
        unsafe { sys::lua_insert(self.0, at) }
    }

    /// Pops the top value and stores it at index `at`.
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

    /// Returns the name of a value's type, for error messages.
    pub fn kind_name(self, at: c_int) -> &'static str {
        let name = unsafe {
            let name = sys::lua_typename(self.0, sys::lua_type(self.0, at));
            CStr::from_ptr(name)
        };
        name.to_str().unwrap_or("value")
    }

    /// Returns the bytes of a string. Does not convert numbers.
    pub fn string<'a>(self, at: c_int) -> Option<&'a [u8]> {
        (self.kind(at) == Type::String).then(|| self.text(at))?
    }

    /// Returns the bytes of a string, or of a number, which is converted to a string in place.
    pub fn text<'a>(self, at: c_int) -> Option<&'a [u8]> {
        let mut len = 0;
        unsafe {
            let start = sys::lua_tolstring(self.0, at, &raw mut len);
            (!start.is_null()).then(|| slice::from_raw_parts(start.cast(), len))
        }
    }

    /// Returns the value of a number or a numeric string.
    pub fn number(self, at: c_int) -> Option<f64> {
        unsafe { (sys::lua_isnumber(self.0, at) != 0).then(|| sys::lua_tonumber(self.0, at)) }
    }

    /// Returns `true` unless the value is `nil` or `false`.
    pub fn truth(self, at: c_int) -> bool {
        unsafe { sys::lua_toboolean(self.0, at) != 0 }
    }

    pub fn pointer(self, at: c_int) -> *mut c_void {
        unsafe { sys::lua_touserdata(self.0, at) }
    }

    /// Returns the address of a table or function, for identity comparison.
    pub fn identity(self, at: c_int) -> usize {
        unsafe { sys::lua_topointer(self.0, at) as usize }
    }

    /// Returns the length of a string or table, like the `#` operator.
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

    /// Pops `values` values and pushes a closure that has them as upvalues.
    pub fn push_closure(self, function: Function, values: c_int) {
        unsafe { sys::lua_pushcclosure(self.0, function, values) }
    }

    /// Returns the pseudo-index of an upvalue of the running function.
    pub const fn own(index: c_int) -> c_int {
        sys::lua_upvalueindex(index)
    }

    /// Pushes a new table, preallocated for the given numbers of array elements and hash fields.
    pub fn push_table(self, elements: usize, fields: usize) {
        /// The preallocation limit. Larger tables grow on demand.
        const AT_ONCE_MAX: usize = 1 << 16;
        let room = |n: usize| n.min(AT_ONCE_MAX) as c_int;
        unsafe { sys::lua_createtable(self.0, room(elements), room(fields)) }
    }

    /// Pushes a new Lua thread that inherits this one's globals and hook. It stays alive while it
    /// is on this stack.
    pub fn push_thread(self) -> Stack {
        Stack(unsafe { sys::lua_newthread(self.0) })
    }

    /// Pushes `table[name]`, without invoking metamethods.
    pub fn get(self, table: c_int, name: &str) {
        let table = self.absolute(table);
        self.push_bytes(name.as_bytes());
        self.get_by_top(table);
    }

    /// Replaces the key on top of the stack with its value in `table`, without invoking
    /// metamethods.
    pub fn get_by_top(self, table: c_int) {
        unsafe { sys::lua_rawget_(self.0, table) }
    }

    pub fn get_element(self, table: c_int, index: c_int) {
        unsafe { sys::lua_rawgeti_(self.0, table, index) }
    }

    /// Pops a value and stores it as `table[name]`, without invoking metamethods.
    pub fn set(self, table: c_int, name: &str) {
        let table = self.absolute(table);
        self.push_bytes(name.as_bytes());
        self.insert(-2);
        self.set_by_top(table);
    }

    /// Pops a key and a value and stores them in `table`, without invoking metamethods. The key
    /// must not be nil or NaN.
    pub fn set_by_top(self, table: c_int) {
        unsafe { sys::lua_rawset(self.0, table) }
    }

    pub fn set_element(self, table: c_int, index: c_int) {
        unsafe { sys::lua_rawseti_(self.0, table, index) }
    }

    /// Pops a key and pushes the next key and value of `table`. At the end, pushes nothing and
    /// returns `false`. The popped key must be nil or present in the table.
    pub fn next(self, table: c_int) -> bool {
        unsafe { sys::lua_next(self.0, table) != 0 }
    }

    /// Pushes the value's metatable and returns `true` if it has one.
    pub fn get_metatable(self, at: c_int) -> bool {
        unsafe { sys::lua_getmetatable(self.0, at) != 0 }
    }

    /// Pops a table or nil and sets it as the metatable of the value at `at`.
    pub fn set_metatable(self, at: c_int) {
        unsafe {
            sys::lua_setmetatable(self.0, at);
        }
    }

    /// Pops a table and makes it the globals table.
    pub fn replace_globals(self) {
        self.replace(GLOBALS);
    }

    /// Converts a relative stack index to an absolute one.
    pub fn absolute(self, at: c_int) -> c_int {
        match at {
            -1000..0 => self.top() + at + 1,
            at => at,
        }
    }

    /// Calls the function below the top `arguments` values in protected mode, replacing them all
    /// with the results or the error. `handler` is the index of the error handler, or 0 for none.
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

    /// Compiles source code and pushes the resulting function or the error message.
    ///
    /// The garbage collector is stopped during compilation, so that it cannot free objects that the
    /// parser still uses (CVE-2025-49844). A space is prepended to the code, so that bytecode,
    /// which Lua does not verify, is parsed as text.
    pub fn compile(self, code: &[u8], name: &CStr) -> Result<(), Raise> {
        struct Parts<'a>([&'a [u8]; 2]);
        unsafe extern "C-unwind" fn read(
            _: *mut State,
            parts: *mut c_void,
            len: *mut usize,
        ) -> *const std::ffi::c_char {
            // SAFETY: `parts` points to the `Parts` created below, which outlives the compilation.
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

    /// Pushes an error message, prefixed with the calling script's location.
    pub fn error(self, text: &str) -> Raise {
        let place = self.place(1);
        self.push_bytes(format!("{place}{text}").as_bytes());
        Raise
    }

    /// Returns the source location of the call frame at `level`, such as `user_script:3: `.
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

    /// Returns debug information about the call frame at `level`.
    pub fn info(self, level: c_int, what: &CStr) -> Option<sys::lua_Debug> {
        let mut info = std::mem::MaybeUninit::<sys::lua_Debug>::zeroed();
        // All zeros is a valid value of this plain C struct, which Lua then fills in.
        unsafe {
            if sys::lua_getstack(self.0, level, info.as_mut_ptr()) == 0 {
                return None;
            }
            sys::lua_getinfo(self.0, what.as_ptr(), info.as_mut_ptr());
            Some(info.assume_init())
        }
    }

    /// Pushes a "bad argument" error for argument `at`.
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

    /// Returns a string argument. Numbers are converted.
    pub fn text_argument<'a>(self, at: c_int) -> Result<&'a [u8], Raise> {
        self.text(at).ok_or_else(|| self.wrong_type(at, "string"))
    }

    /// Returns a number argument. Numeric strings are converted.
    pub fn number_argument(self, at: c_int) -> Result<f64, Raise> {
        self.number(at).ok_or_else(|| self.wrong_type(at, "number"))
    }

    /// Checks that an argument is a table.
    pub fn table_argument(self, at: c_int) -> Result<(), Raise> {
        match self.kind(at) {
            Type::Table => Ok(()),
            _ => Err(self.wrong_type(at, "table")),
        }
    }

    /// Returns an integer argument. Out-of-range values saturate.
    pub fn int_argument(self, at: c_int) -> Result<i64, Raise> {
        self.number_argument(at).map(|n| n as i64)
    }

    /// Like `int_argument`, but returns `otherwise` if the argument is absent or nil.
    pub fn int_argument_or(self, at: c_int, otherwise: i64) -> Result<i64, Raise> {
        match self.kind(at) {
            Type::None | Type::Nil => Ok(otherwise),
            _ => self.int_argument(at),
        }
    }
}
