//! The `server` table (also named `redis`), which is the API that scripts use to access the server.

use crate::debugger::session;
use crate::interpreter::{may_continue, raise_kill, weigh};
use crate::lua::{Function, Raise, Returned, Stack, Type, function};
use crate::memory::{NO_MEMORY, QUOTE_COPIES};
use crate::reply::{arguments, mark_as_counted, push_error, push_field, push_reply};
use crate::shared::{Run, Shared};
use crate::{Called, LogLevel, Options};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

/// Pushes an error table and returns the marker that raises it.
fn raise(lua: Stack, text: &str) -> Raise {
    push_error(lua, text.as_bytes());
    Raise
}

/// Implements `server.call` and `server.pcall`.
fn execute(lua: Stack, raises: bool) -> Returned {
    let run = Shared::run(lua.0);
    run.calls = run.calls.wrapping_add(1);
    // A command can be slow yet take few Lua instructions, so check for interruption here too.
    //
    // SAFETY: this is called from Lua, and no local needs dropping yet.
    if run.killed || run.calls.is_multiple_of(CALLS_PER_STEP) && !unsafe { may_continue(lua.0) } {
        return Err(raise_kill(lua));
    }
    let argv = match arguments(lua) {
        Ok(argv) => argv,
        Err(raise) if raises => return Err(raise),
        Err(_) => return Ok(1),
    };
    // A write copies its arguments, which may all be the same long string, into the data and the
    // effects.
    lua.require(lua.may_buffer(argv.iter().map(|it| 2 * it.len()).sum()))?;
    if let Some(debugger) = session(lua) {
        debugger.on_command(&argv);
    }
    let run = Shared::run(lua.0);
    if run.calling {
        return Err(raise(lua, "server.call() was called recursively"));
    }
    run.calling = true;
    let call = run.call;
    let mut reply = std::mem::take(&mut run.reply);
    reply.clear();
    let mut called = run.server().call(&argv, call, &mut reply);
    drop(argv);
    while let Ok(Called::Pending) = called {
        // SAFETY: a script is running, and no borrow of its state is live.
        if !unsafe { Run::wait(Shared::run(lua.0)) } {
            called = Err("Cannot wait for the reply in this context".into());
        } else if Shared::run(lua.0).killed {
            called = Err(Shared::run(lua.0).kill_text.into());
        } else if Shared::run(lua.0).server().answer(&mut reply) {
            called = Ok(Called::Answered);
        }
    }
    // Clear the stack, which the arguments may have filled completely.
    lua.set_top(0);
    if let Some(debugger) = session(lua) {
        let reply = called.as_ref().map(|_| &reply[..]);
        debugger.on_reply(reply.map_err(|text| &text[..]));
    }
    let failed = match called {
        Ok(_) => push_reply(lua, &reply).unwrap_or_else(|text| {
            lua.set_top(0);
            push_error(lua, text.as_bytes());
            true
        }),
        Err(text) => {
            push_error(lua, text.as_bytes());
            mark_as_counted(lua);
            true
        }
    };
    let run = Shared::run(lua.0);
    run.calling = false;
    if reply.capacity() <= REPLY_BYTES_KEPT {
        run.reply = reply;
    }
    if failed && raises { Err(Raise) } else { Ok(1) }
}

/// The number of commands between checks of whether the script may continue.
const CALLS_PER_STEP: u32 = 16;
/// The maximum reply buffer capacity retained between commands.
const REPLY_BYTES_KEPT: usize = 64 << 10;

/// Implements `server.call`.
pub(crate) fn call(lua: Stack) -> Returned {
    execute(lua, true)
}

/// Implements `server.breakpoint`, which returns whether a debugger is attached.
fn breakpoint(lua: Stack) -> Returned {
    let debugger = session(lua);
    lua.push_bool(debugger.is_some());
    if let Some(debugger) = debugger {
        debugger.called = true;
    }
    Ok(1)
}

fn error_reply(lua: Stack) -> Returned {
    let (1, Some(text)) = (lua.top(), lua.string(1)) else {
        push_error(lua, b"wrong number or type of arguments");
        return Ok(1);
    };
    lua.require(lua.may_buffer(text.len() * QUOTE_COPIES))?;
    match text.first() {
        Some(b'-') => push_error(lua, text),
        _ => push_error(lua, &[b"-", text].concat()),
    }
    Ok(1)
}

fn status_reply(lua: Stack) -> Returned {
    match (lua.top(), lua.string(1)) {
        (1, Some(text)) => push_field(lua, "ok", text),
        _ => push_error(lua, b"wrong number or type of arguments"),
    }
    Ok(1)
}

fn sha1hex(lua: Stack) -> Returned {
    if lua.top() != 1 {
        return Err(raise(lua, "wrong number of arguments"));
    }
    let text = lua.text(1).unwrap_or_default();
    weigh(lua, text.len());
    lua.push_bytes(crate::sha1_hex(text).as_bytes());
    Ok(1)
}

/// Returns the SHA-1 of `text`, which is how scripts are identified.
pub fn sha1(text: &[u8]) -> [u8; 20] {
    let mut bytes = [0; 20];
    bytes.copy_from_slice(digest(&SHA1_FOR_LEGACY_USE_ONLY, text).as_ref());
    bytes
}

/// Returns [`sha1`] as a hexadecimal string.
pub fn sha1_hex(text: &[u8]) -> String {
    let digits = sha1(text).into_iter();
    digits.map(|byte| format!("{byte:02x}")).collect()
}

fn log(lua: Stack) -> Returned {
    let count = lua.top();
    if count < 2 {
        return Err(raise(lua, "server.log() requires two arguments or more."));
    }
    let Some(level) = lua.number(1) else {
        return Err(raise(lua, "First argument must be a number (log level)."));
    };
    let level = match level as i64 {
        0 => LogLevel::Debug,
        1 => LogLevel::Verbose,
        2 => LogLevel::Notice,
        3 => LogLevel::Warning,
        _ => return Err(raise(lua, "Invalid log level.")),
    };
    let words: Vec<&[u8]> = (2..=count).filter_map(|at| lua.text(at)).collect();
    lua.require(lua.may_buffer(words.iter().map(|it| it.len() * QUOTE_COPIES).sum()))?;
    let text = words.join(&b' ');
    // `run` is `None` while a library is being loaded.
    //
    // SAFETY: no other borrow of the shared state is live.
    let run = unsafe { (*Shared::of(lua.0)).run.as_mut() };
    if let Some(run) = run {
        run.server().log(level, &String::from_utf8_lossy(&text));
    }
    Ok(0)
}

fn set_resp(lua: Stack) -> Returned {
    if lua.top() != 1 {
        return Err(raise(lua, "server.setresp() requires one argument."));
    }
    Shared::run(lua.0).call.resp3 = match lua.number(1).map(|version| version as i64) {
        Some(2) => false,
        Some(3) => true,
        _ => return Err(raise(lua, "RESP version must be 2 or 3.")),
    };
    Ok(0)
}

const TO_FILE: i64 = 1;
const TO_REPLICAS: i64 = 2;

fn set_repl(lua: Stack) -> Returned {
    if lua.top() != 1 {
        return Err(raise(lua, "server.set_repl() requires one argument."));
    }
    let targets = lua.number(1).unwrap_or_default() as i64;
    if targets & !(TO_FILE | TO_REPLICAS) != 0 {
        return Err(raise(
            lua,
            "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.",
        ));
    }
    let call = &mut Shared::run(lua.0).call;
    call.to_file = targets & TO_FILE != 0;
    call.to_replicas = targets & TO_REPLICAS != 0;
    Ok(0)
}

fn acl_check_cmd(lua: Stack) -> Returned {
    let argv = arguments(lua)?;
    match Shared::run(lua.0).server().may_execute(&argv) {
        Some(may) => lua.push_bool(may),
        None => {
            return Err(raise(
                lua,
                "Invalid command passed to server.acl_check_cmd()",
            ));
        }
    }
    Ok(1)
}

/// Implements `os.clock`.
pub(crate) fn clock(lua: Stack) -> Returned {
    let run: &mut Run = Shared::run(lua.0);
    let seconds = run.server().clock();
    lua.push_number(seconds);
    Ok(1)
}

/// Adds the logging and version entries, which the `server` table has in every context.
pub(crate) fn set_common(lua: Stack, options: &Options) {
    set_function(lua, "log", function!(log));
    for (name, level) in [
        ("LOG_DEBUG", 0),
        ("LOG_VERBOSE", 1),
        ("LOG_NOTICE", 2),
        ("LOG_WARNING", 3),
    ] {
        lua.push_number(f64::from(level));
        lua.set(-2, name);
    }
    for (name, version) in [
        ("REDIS", &options.redis_version),
        ("VALKEY", &options.valkey_version),
    ] {
        let parts = version.split('.').map(|part| part.parse().unwrap_or(0));
        let number = parts.fold(0_u32, |number, part: u32| number << 8 | part & 0xFF);
        lua.push_number(f64::from(number));
        lua.set(-2, &format!("{name}_VERSION_NUM"));
        lua.push_bytes(version.as_bytes());
        lua.set(-2, &format!("{name}_VERSION"));
    }
    lua.push_bytes(options.server_name.as_bytes());
    lua.set(-2, "SERVER_NAME");
}

pub(crate) fn set_function(lua: Stack, name: &str, function: Function) {
    lua.push_function(function);
    lua.set(-2, name);
}

/// Adds the entries that are available to running scripts and functions.
pub(crate) fn set_all(lua: Stack, options: &Options) {
    set_common(lua, options);
    set_function(lua, "call", function!(call));
    set_function(lua, "pcall", function!(|lua| execute(lua, false)));
    set_function(lua, "error_reply", function!(error_reply));
    set_function(lua, "status_reply", function!(status_reply));
    set_function(lua, "sha1hex", function!(sha1hex));
    set_function(lua, "setresp", function!(set_resp));
    set_function(lua, "set_repl", function!(set_repl));
    set_function(lua, "acl_check_cmd", function!(acl_check_cmd));
    for (name, targets) in [
        ("REPL_NONE", 0),
        ("REPL_AOF", TO_FILE),
        ("REPL_SLAVE", TO_REPLICAS),
        ("REPL_REPLICA", TO_REPLICAS),
        ("REPL_ALL", TO_FILE | TO_REPLICAS),
    ] {
        lua.push_number(targets as f64);
        lua.set(-2, name);
    }
}

/// Adds the entries that are available to scripts but not to functions.
pub(crate) fn set_for_scripts(lua: Stack) {
    // A no-op, since scripts are always replicated as effects.
    set_function(
        lua,
        "replicate_commands",
        function!(|lua| {
            lua.push_bool(true);
            Ok(1)
        }),
    );
    set_function(lua, "breakpoint", function!(breakpoint));
    set_function(lua, "debug", function!(crate::debugger::show_values));
}

/// The error handler. Converts the raised value to an error table and adds its source location. Lua
/// calls it at the point of the error, before unwinding.
pub(crate) fn handle_error(lua: Stack) -> Returned {
    // Scripts can call the handler directly with any arguments.
    lua.set_top(1);
    // A read-only table must not be modified, so wrap it like a non-table value.
    if lua.kind(1) != Type::Table || crate::sandbox::is_protected(lua, 1) {
        let text = match (lua.text(1), lua.kind(1)) {
            (Some(text), _) if !lua.may_buffer(text.len() * QUOTE_COPIES) => NO_MEMORY.into(),
            (Some(text), _) => text.to_vec(),
            (None, Type::Nil) => b"nil".to_vec(),
            (None, Type::Boolean) => lua.truth(1).to_string().into_bytes(),
            (None, _) => format!("{}: {:#x}", lua.kind_name(1), lua.identity(1)).into_bytes(),
        };
        lua.push_table(0, 4);
        lua.push_bytes(&[b"ERR ", &text[..]].concat());
        lua.set(-2, "err");
        lua.replace(1);
    }
    // Find the location of the error. If a C function raised it, use its caller.
    let place = (1..=2).find_map(|level| {
        let info = lua.info(level, c"Sl")?;
        // SAFETY: Lua returns NUL-terminated strings.
        let (what, source) = unsafe {
            let text = |text| std::ffi::CStr::from_ptr(text).to_bytes();
            (text(info.what), text(info.source))
        };
        (what != b"C" || level == 2).then(|| (source.to_vec(), info.currentline))
    });
    if let Some((source, line)) = place {
        lua.push_bytes(&source);
        lua.set(1, "source");
        lua.push_number(f64::from(line));
        lua.set(1, "line");
    }
    Ok(1)
}
