//! The script sandbox: read-only tables, and replacements for the functions that could bypass them.
//!
//! Stock Lua has no read-only tables. A protected table is therefore replaced by an empty proxy,
//! whose metatable forwards reads to the real table and rejects writes. Scripts never obtain the
//! real table: functions that bypass metatables are either replaced here or wrapped with a check of
//! their first argument.

use crate::api::set_function;
use crate::interpreter::{REAL_GLOBALS, raise_kill};
use crate::lua::{
    Function, GLOBALS, REGISTRY, Raise, Returned, Stack, State, Type, enter, function,
};
use crate::memory::QUOTE_COPIES;
use crate::shared::Shared;
use holdfast_resp::quoting::excerpt;
use mlua_sys as sys;
use std::ffi::{c_int, c_void};

/// A marker whose address is the key under which a proxy's metatable stores the real table.
static REAL: u8 = 0;

const READ_ONLY: &str = "Attempt to modify a readonly table";
/// The maximum source size. Longer input overflows a counter in the lexer (CVE-2025-46819).
const SOURCE_BYTES_MAX: usize = 256 << 20;

fn push_key(lua: Stack) {
    lua.push_pointer((&raw const REAL).cast_mut().cast::<c_void>());
}

/// If the value at `at` is a proxy, pushes the real table and returns `true`.
fn push_real(lua: Stack, at: c_int) -> bool {
    if lua.kind(at) != Type::Table || !lua.get_metatable(at) {
        return false;
    }
    push_key(lua);
    lua.get_by_top(-2);
    let found = lua.kind(-1) == Type::Table;
    match found {
        true => lua.remove(-2),
        false => lua.pop(2),
    }
    found
}

/// Returns `true` if the value at `at` is a read-only proxy.
pub(crate) fn is_protected(lua: Stack, at: c_int) -> bool {
    let found = push_real(lua, at);
    if found {
        lua.pop(1);
    }
    found
}

/// Replaces the table on top of the stack with a read-only proxy. `shown` is the index of the value
/// that `getmetatable` returns for the proxy.
pub(crate) fn protect(lua: Stack, shown: Option<c_int>) {
    let shown = shown.map(|at| lua.absolute(at));
    lua.push_table(0, 0);
    lua.push_table(0, 4);
    lua.copy(-3);
    lua.set(-2, "__index");
    lua.push_function(function!(|lua| Err(lua.error(READ_ONLY))));
    lua.set(-2, "__newindex");
    match shown {
        Some(at) => lua.copy(at),
        None => lua.push_bool(false),
    }
    lua.set(-2, "__metatable");
    push_key(lua);
    lua.copy(-4);
    lua.set_by_top(-3);
    lua.set_metatable(-2);
    lua.remove(-2);
}

/// Makes reading a missing key from the table on top of the stack raise an error.
pub(crate) fn refuse_missing(lua: Stack) {
    lua.push_table(0, 1);
    lua.push_function(function!(missing));
    lua.set(-2, "__index");
    lua.set_metatable(-2);
}

pub(crate) fn missing(lua: Stack) -> Returned {
    let name = lua.text(2).unwrap_or(b"?");
    lua.require(lua.may_buffer(name.len() * QUOTE_COPIES))?;
    let name = excerpt(name).into_owned();
    Err(lua.error(&format!(
        "Script attempted to access nonexistent global variable '{name}'"
    )))
}

/// Calls the wrapped C function, stored in the first upvalue, with the current stack.
///
/// # Safety
/// Must only be called from a function that Lua invoked and that has nothing to drop.
unsafe fn call_wrapped(state: *mut State) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe {
        match sys::lua_tocfunction(state, Stack::own(1)) {
            Some(function) => function(state),
            None => 0,
        }
    }
}

/// Wraps a function that reads its first argument without metamethods, substituting the real table
/// for a proxy.
unsafe extern "C-unwind" fn reading(state: *mut State) -> c_int {
    // SAFETY: Lua calls this, and nothing here needs dropping.
    unsafe {
        enter(state, |lua| {
            if push_real(lua, 1) {
                lua.replace(1);
            }
            Ok(0)
        });
        call_wrapped(state)
    }
}

/// Wraps a function that writes to its first argument without metamethods, rejecting read-only
/// tables.
unsafe extern "C-unwind" fn writing(state: *mut State) -> c_int {
    // SAFETY: Lua calls this, and nothing here needs dropping.
    unsafe {
        enter(state, |lua| match is_protected(lua, 1) {
            true => {
                lua.push_bytes(READ_ONLY.as_bytes());
                Err(Raise)
            }
            false => Ok(0),
        });
        call_wrapped(state)
    }
}

/// Wraps `getfenv` to return the proxy instead of the real globals table.
unsafe extern "C-unwind" fn getfenv(state: *mut State) -> c_int {
    // SAFETY: Lua calls this, and nothing here needs dropping.
    unsafe {
        let count = call_wrapped(state);
        enter(state, |lua| {
            lua.get_element(REGISTRY, REAL_GLOBALS);
            let is_real = lua.identity(-1) == lua.identity(-2);
            lua.pop(1);
            if is_real {
                lua.pop(1);
                lua.copy(GLOBALS);
            }
            Ok(0)
        });
        count
    }
}

/// Wraps `coroutine.resume` so that a killed script cannot continue once the coroutine yields or
/// ends.
unsafe extern "C-unwind" fn resume(state: *mut State) -> c_int {
    // SAFETY: Lua calls this, and nothing here needs dropping.
    unsafe {
        let count = call_wrapped(state);
        enter(state, |lua| match is_killed(lua) {
            true => Err(raise_kill(lua)),
            false => Ok(0),
        });
        count
    }
}

/// Replaces the function `name` in the table on top of the stack with the wrapper `by`, which gets
/// the original as its upvalue.
fn wrap(lua: Stack, name: &str, by: Function) {
    lua.get(-1, name);
    lua.push_closure(by, 1);
    lua.set(-2, name);
}

fn pairs(lua: Stack) -> Returned {
    lua.table_argument(1)?;
    // The stock `next` would see a proxy as empty, so use the wrapped one.
    let next = if is_protected(lua, 1) { 2 } else { 1 };
    lua.copy(Stack::own(next));
    lua.copy(1);
    lua.push_nil();
    Ok(3)
}

/// Implements `pcall`. An error table is returned as its message.
fn pcall(lua: Stack) -> Returned {
    if lua.top() == 0 {
        return Err(lua.bad_argument(1, "value expected"));
    }
    match lua.call(lua.top() - 1, sys::LUA_MULTRET, 0) {
        Ok(()) => {
            if !lua.reserve(1) {
                return Err(lua.error("stack overflow"));
            }
            lua.push_bool(true);
            lua.insert(1);
        }
        // A killed script cannot catch errors.
        Err(Raise) if is_killed(lua) => return Err(Raise),
        Err(Raise) => {
            if lua.kind(-1) == Type::Table {
                lua.get(-1, "err");
                match lua.kind(-1) {
                    Type::String | Type::Number => lua.replace(-2),
                    _ => lua.pop(1),
                }
            }
            lua.push_bool(false);
            lua.insert(-2);
            return Ok(2);
        }
    }
    Ok(lua.top())
}

fn is_killed(lua: Stack) -> bool {
    // SAFETY: no other borrow of the shared state is live.
    let run = unsafe { &(*Shared::of(lua.0)).run };
    run.as_ref().is_some_and(|run| run.killed)
}

/// Implements `xpcall`, but calls the handler after unwinding. Stock Lua calls it at the point of
/// the error, which may be inside a hook, where it could not be interrupted.
fn xpcall(lua: Stack) -> Returned {
    if lua.top() < 2 {
        return Err(lua.bad_argument(2, "value expected"));
    }
    lua.set_top(2);
    lua.insert(1);
    // The handler is now at index 1, with the function above it.
    match lua.call(0, sys::LUA_MULTRET, 0) {
        Ok(()) => {
            if !lua.reserve(1) {
                return Err(lua.error("stack overflow"));
            }
            lua.push_bool(true);
            lua.replace(1);
        }
        Err(Raise) if is_killed(lua) => return Err(Raise),
        Err(Raise) => {
            if lua.call(1, 1, 0).is_err() && is_killed(lua) {
                return Err(Raise);
            }
            lua.push_bool(false);
            lua.insert(1);
        }
    }
    Ok(lua.top())
}

fn loadstring(lua: Stack) -> Returned {
    let code = lua.text_argument(1)?;
    let name = match lua.kind(2) {
        Type::None | Type::Nil => code,
        _ => lua.text_argument(2)?,
    };
    // A NUL byte would silently truncate the chunk name.
    let name = match std::ffi::CString::new(name) {
        Ok(name) => name,
        Err(_) if lua.kind(2) == Type::String => {
            return Err(lua.bad_argument(2, "chunk name with a zero"));
        }
        Err(_) => c"=?".to_owned(),
    };
    if code.len() > SOURCE_BYTES_MAX {
        return Err(lua.error("the code is too long"));
    }
    match lua.compile(code, &name) {
        Ok(()) => Ok(1),
        Err(Raise) => {
            lua.push_nil();
            lua.insert(-2);
            Ok(2)
        }
    }
}

/// Implements `unpack` without overflowing on extreme bounds (CVE-2025-46817).
fn unpack(lua: Stack) -> Returned {
    lua.table_argument(1)?;
    let clamp = |n: i64| n.clamp(i64::from(i32::MIN), i64::from(i32::MAX));
    let first = clamp(lua.int_argument_or(2, 1)?);
    let last = clamp(lua.int_argument_or(3, lua.len(1) as i64)?);
    if first > last {
        return Ok(0);
    }
    let count = last - first + 1;
    let room = i32::try_from(count).ok().filter(|n| lua.reserve(*n));
    let Some(count) = room else {
        return Err(lua.error("too many results to unpack"));
    };
    (first..=last).for_each(|i| lua.get_element(1, i as c_int));
    Ok(count)
}

/// Implements `collectgarbage`. The collector is shared by all scripts, so they may query and run
/// it but not stop or tune it.
fn collectgarbage(lua: Stack) -> Returned {
    let option = match lua.kind(1) {
        Type::None | Type::Nil => b"collect",
        _ => lua.text_argument(1)?,
    };
    let number = match option {
        b"count" => lua.heap().used as f64 / 1024.0,
        b"collect" | b"step" => {
            // SAFETY: the state is valid; see the rules in `lua.rs`.
            unsafe { sys::lua_gc(lua.0, sys::LUA_GCCOLLECT, 0) };
            0.0
        }
        b"stop" | b"restart" => 0.0,
        b"setpause" | b"setstepmul" => 200.0,
        _ => {
            lua.require(lua.may_buffer(option.len() * QUOTE_COPIES))?;
            let option = excerpt(option).into_owned();
            return Err(lua.bad_argument(1, &format!("invalid option '{option}'")));
        }
    };
    lua.push_number(number);
    Ok(1)
}

fn random(lua: Stack) -> Returned {
    // SAFETY: no other borrow of the shared state is live.
    let r = unsafe { (*Shared::of(lua.0)).random.next() };
    let empty = |at| lua.bad_argument(at, "interval is empty");
    let number = match lua.top() {
        0 => r,
        1 => {
            let max = lua.int_argument(1)?;
            if max < 1 {
                return Err(empty(1));
            }
            (r * max as f64).floor() + 1.0
        }
        2 => {
            let (min, max) = (lua.int_argument(1)?, lua.int_argument(2)?);
            if min > max {
                return Err(empty(2));
            }
            (r * (max as f64 - min as f64 + 1.0)).floor() + min as f64
        }
        _ => return Err(lua.error("wrong number of arguments")),
    };
    lua.push_number(number);
    Ok(1)
}

fn randomseed(lua: Stack) -> Returned {
    let seed = lua.int_argument(1)? as i32;
    // SAFETY: no other borrow of the shared state is live.
    unsafe { (*Shared::of(lua.0)).random.seed(seed) };
    Ok(0)
}

/// An implementation of `load` that collects the chunks and passes them to the sandboxed
/// `loadstring`.
const LOAD: &std::ffi::CStr = c"
local loadstring, concat, type, error = loadstring, table.concat, type, error
return function(read, name)
  local parts, count = {}, 0
  while true do
    local part = read()
    if part == nil or part == '' then break end
    if type(part) ~= 'string' then error('reader function must return a string') end
    count = count + 1
    parts[count] = part
  end
  return loadstring(concat(parts), name or '=(load)')
end";

/// Removes forbidden functions from the globals table on top of the stack, and replaces those that
/// could bypass the sandbox.
pub(crate) fn prepare_globals(lua: Stack, allows_insecure: bool) {
    const REMOVED: [&str; 5] = ["dofile", "loadfile", "print", "module", "require"];
    const INSECURE: [&str; 3] = ["newproxy", "setfenv", "getfenv"];
    let insecure = INSECURE.iter().filter(|_| !allows_insecure);
    for name in REMOVED.iter().chain(insecure) {
        lua.push_nil();
        lua.set(-2, name);
    }
    if allows_insecure {
        wrap(lua, "getfenv", getfenv);
    }
    lua.get(-1, "next");
    lua.get(-2, "next");
    lua.push_closure(reading, 1);
    lua.push_closure(function!(pairs), 2);
    lua.set(-2, "pairs");
    for name in ["next", "rawget"] {
        wrap(lua, name, reading);
    }
    for name in ["rawset", "setmetatable"] {
        wrap(lua, name, writing);
    }
    for (name, function) in [
        ("pcall", function!(pcall)),
        ("xpcall", function!(xpcall)),
        ("loadstring", function!(loadstring)),
        ("unpack", function!(unpack)),
        ("collectgarbage", function!(collectgarbage)),
    ] {
        lua.push_function(function);
        lua.set(-2, name);
    }
    let loaded = lua
        .compile(LOAD.to_bytes(), c"=load")
        .and_then(|()| lua.call(0, 1, 0));
    assert!(loaded.is_ok(), "{:?}", lua.text(-1).map(excerpt));
    lua.set(-2, "load");
    lua.get(-1, "string");
    crate::strings::replace(lua);
    lua.pop(1);
    lua.get(-1, "table");
    set_function(lua, "sort", crate::sort::sort);
    for name in ["insert", "remove", "sort", "setn"] {
        wrap(lua, name, writing);
    }
    lua.pop(1);
    lua.get(-1, "coroutine");
    wrap(lua, "resume", resume);
    lua.pop(1);
    lua.get(-1, "math");
    lua.push_function(function!(random));
    lua.set(-2, "random");
    lua.push_function(function!(randomseed));
    lua.set(-2, "randomseed");
    lua.pop(1);
}
