//! Scripting commands: `EVAL`, `FCALL` and their variants, `SCRIPT` and `FUNCTION`.

use super::start::run_script;
use crate::connection::{Close, ConnId};
use crate::core::format_levels;
use crate::core::input_limits::fits_as_text;
use crate::executor::Executor;
use crate::memory::margin::Allowance;
use crate::rows::*;
use crate::scripts::loading::{load_timeout_check, may_refuse};
use crate::scripts::running::keys_of_script;
use crate::scripts::{Kind, Policy, Program, sha_of};
use holdfast_engine::BadPayload;
use holdfast_engine::catalog::Kind::Library;
use holdfast_resp::quoting::excerpt;
use holdfast_resp::{Memory, UNCHECKED_BYTES, write};
use holdfast_script::{FLAGS, sha1};
use holdfast_shard::entry::Level;
use holdfast_shard::fields::to_hex;

/// The error for an unknown script hash, in Redis's wording. Valkey omits "Please use EVAL.", but
/// some lock libraries compare the whole message.
const NO_SCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";

const FORKED_DEBUG_UNSUPPORTED: &str = "ERR Forked debugging sessions are not supported: use SCRIPT DEBUG \
     SYNC (valkey-cli --ldb-sync-mode), which blocks all clients";

fn run_eval(ex: &mut Executor, id: ConnId, argv: &[&[u8]], is_read_only: bool) {
    ex.core.feed_script(id, argv);
    let start = ex.core.out(id).len();
    match ex.core.conns[id].script_debug.is_refused() {
        true => ex.core.reply_error(id, FORKED_DEBUG_UNSUPPORTED),
        false => run_body(ex, id, argv, is_read_only),
    }
    let scripting = ex.core.is_scripting(id);
    let c = &mut ex.core.conns[id];
    if c.script_debug.is_refused() || c.script_debug.is_on() && !scripting {
        // No debug session was started. Send `<endsession>` first, so that the client does not
        // mistake the error for debugger output.
        c.script_debug.set(false);
        let end = b"*1\r\n+<endsession>\r\n";
        c.out.buf.splice(start..start, end.iter().copied());
        c.close_when(Close::AfterReplies);
    }
}

fn reply_load_error(ex: &mut Executor, id: ConnId, text: &str) {
    let code = match text.ends_with(holdfast_script::NO_MEMORY) {
        true => "OOM",
        false => "ERR",
    };
    ex.core.reply_error(id, &format!("{code} {text}"));
}

fn run_body(ex: &mut Executor, id: ConnId, argv: &[&[u8]], is_read_only: bool) {
    if keys_of_script(&mut ex.core, id, argv, Kind::Script).is_none() {
        return;
    }
    // The debugger splits the script into lines.
    if ex.core.conns[id].script_debug.is_on() && !fits_as_text(&ex.core, &argv[1..2]) {
        return (ex.core).reply_error(id, holdfast_engine::CmdError::NO_MEMORY_TEXT);
    }
    let sha = sha1(argv[1]);
    match ex.scripts.known(&mut ex.core, sha, argv[1], false, true) {
        Ok(known) => {
            let program = Program::Script(known.script, sha);
            run_script(ex, id, argv, program, known.flags, is_read_only);
        }
        Err(text) => reply_load_error(ex, id, &text),
    }
}

fn run_evalsha(ex: &mut Executor, id: ConnId, argv: &[&[u8]], is_read_only: bool) {
    ex.core.feed_script(id, argv);
    if ex.core.conns[id].script_debug.is_on() {
        return ex
            .core
            .reply_error(id, "ERR Please use EVAL instead of EVALSHA for debugging");
    }
    if keys_of_script(&mut ex.core, id, argv, Kind::Script).is_none() {
        return;
    }
    let sha = sha_of(argv[1]);
    let found = sha.and_then(|sha| Some((sha, ex.scripts.by_sha(&mut ex.core, sha)?)));
    let Some((sha, known)) = found else {
        return ex.core.reply_error(id, NO_SCRIPT);
    };
    let program = Program::Script(known.script, sha);
    run_script(ex, id, argv, program, known.flags, is_read_only);
}

/// Brings the loaded functions up to date. On failure, replies with an error and returns `false`.
fn load_functions(ex: &mut Executor, id: ConnId) -> bool {
    let may_refuse = may_refuse(&ex.core, id);
    let are_loaded = ex.scripts.follow_functions(&mut ex.core, may_refuse);
    if !are_loaded {
        let text = "OOM This node lacks the memory to load its function libraries";
        ex.core.reply_error(id, text);
    }
    are_loaded
}

fn run_fcall(ex: &mut Executor, id: ConnId, argv: &[&[u8]], is_read_only: bool) {
    ex.core.feed_script(id, argv);
    if !load_functions(ex, id) {
        return;
    }
    let Some(found) = ex.scripts.loaded.find(argv[1]).cloned() else {
        return ex.core.reply_error(id, "ERR Function not found");
    };
    let flags = Some(found.flags);
    run_script(ex, id, argv, Program::Function(found), flags, is_read_only);
}

fn eval(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    run_eval(ex, id, argv, false);
}

fn eval_ro(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    run_eval(ex, id, argv, true);
}

fn evalsha(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    run_evalsha(ex, id, argv, false);
}

fn evalsha_ro(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    run_evalsha(ex, id, argv, true);
}

fn fcall(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    run_fcall(ex, id, argv, false);
}

fn fcall_ro(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    run_fcall(ex, id, argv, true);
}

fn script_load(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let sha = sha1(argv[2]);
    // Nothing evicts these scripts, so they must leave memory for the data.
    let bytes = ex.scripts.cache.bytes() + argv[2].len();
    if bytes > ex.core.host.room().max(UNCHECKED_BYTES) && !ex.scripts.cache.is_pinned(&sha) {
        return (ex.core).reply_error(id, holdfast_engine::CmdError::NO_MEMORY_TEXT);
    }
    match ex.scripts.known(&mut ex.core, sha, argv[2], true, true) {
        Ok(_) => write::bulk(ex.core.out(id), to_hex(&sha).as_bytes()),
        Err(text) => reply_load_error(ex, id, &text),
    }
}

fn script_exists(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let exists = |digits: &&[u8]| {
        let sha = sha_of(digits);
        sha.is_some_and(|sha| ex.scripts.cache.body(&sha).is_some())
    };
    let all: Vec<bool> = argv[2..].iter().map(exists).collect();
    let out = ex.core.out(id);
    write::array(out, all.len());
    all.iter().for_each(|it| write::int(out, i64::from(*it)));
}

fn script_show(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let body = sha_of(argv[2]).and_then(|sha| ex.scripts.cache.body(&sha));
    if !ex.core.admits_reply(id, body.map_or(0, <[u8]>::len)) {
        return;
    }
    match body {
        Some(body) => write::bulk(ex.core.out(id), body),
        None => ex.core.reply_error(id, NO_SCRIPT),
    }
}

/// Returns whether the optional argument after `FLUSH` is a valid mode.
fn is_flush_mode(argv: &[&[u8]]) -> bool {
    match argv {
        [_, _] => true,
        [_, _, mode] => mode.eq_ignore_ascii_case(b"sync") || mode.eq_ignore_ascii_case(b"async"),
        _ => false,
    }
}

fn script_flush(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if !is_flush_mode(argv) {
        return ex
            .core
            .reply_error(id, "ERR SCRIPT FLUSH only support SYNC|ASYNC option");
    }
    drop(ex.scripts.forget_scripts());
    write::ok(ex.core.out(id));
}

fn script_kill(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    ex.scripts.kill(&mut ex.core, id, Kind::Script);
}

fn script_debug(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    match argv[2].to_ascii_lowercase().as_slice() {
        _ if !ex.core.conns[id].out.is_empty() => {
            ex.core
                .reply_error(id, "ERR SCRIPT DEBUG must be called outside a pipeline");
        }
        _ if argv.len() > 4 => crate::rows::wrong_arguments(ex, id, argv),
        _ if argv
            .get(3)
            .is_some_and(|name| !name.eq_ignore_ascii_case(b"lua")) =>
        {
            let name = excerpt(argv[3]);
            let text = format!("ERR No scripting engine found with name '{name}' to enable debug");
            ex.core.reply_error(id, &text);
        }
        b"no" => {
            ex.core.conns[id].script_debug.set(false);
            write::ok(ex.core.out(id));
        }
        b"sync" => {
            ex.core.conns[id].script_debug.set(true);
            write::ok(ex.core.out(id));
        }
        b"yes" => {
            ex.core.conns[id].script_debug.refuse();
            ex.core.reply_error(id, FORKED_DEBUG_UNSUPPORTED);
        }
        _ => ex.core.reply_error(id, "ERR Use SCRIPT DEBUG YES/SYNC/NO"),
    }
}

/// Adds a command that changed the function libraries to the write stream, so that it is logged and
/// replicated.
fn propagate(ex: &mut Executor, argv: &[&[u8]]) {
    ex.core.fx.begin_unit();
    ex.core.fx.propagate(0, argv);
    ex.core.fx.end_unit();
    ex.core.fx.add_dirty(1);
}

/// Returns whether the function libraries may be changed. They may not while a member of the shard
/// runs an older version that cannot apply such log entries. In that case, also replies with an
/// error.
fn may_change(ex: &mut Executor, id: ConnId) -> bool {
    let may = ex.core.shard.journal.reaches(Level::FUNCTIONS);
    if !may {
        let text =
            "ERR Functions cannot be changed while this shard has a member of an older version";
        let text = format_levels::refusal(&ex.core, Level::FUNCTIONS, text);
        ex.core.reply_error(id, text);
    }
    may
}

fn function_load(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let (code, options) = (argv[argv.len() - 1], &argv[2..argv.len() - 1]);
    let unknown = |option: &&&[u8]| !option.eq_ignore_ascii_case(b"replace");
    if let Some(option) = options.iter().find(unknown) {
        let option = excerpt(option);
        return ex
            .core
            .reply_error(id, &format!("ERR Unknown option given: {option}"));
    }
    if !may_change(ex, id) {
        return;
    }
    let replaces = !options.is_empty();
    let name = match ex.scripts.load_library(&mut ex.core, id, code, replaces) {
        Ok(name) => name,
        Err(text) => return reply_load_error(ex, id, &text),
    };
    // Without Raft, propagate `REPLACE` only if the client gave it, as Valkey does. A writable
    // replica then keeps its own library of the same name. Under `durability quorum`, all members
    // have the same libraries, so `REPLACE` is harmless and is always used.
    match replaces || ex.core.shard.journal.gates_replies() {
        true => propagate(ex, &Library.load(code)),
        false => propagate(ex, &[b"FUNCTION", b"LOAD", code]),
    }
    ex.core.note_functions_written();
    write::bulk(ex.core.out(id), &name);
}

fn function_delete(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if !may_change(ex, id) {
        return;
    }
    // Libraries that do not fit into memory can still be deleted.
    let are_loaded = ex.scripts.follow_functions(&mut ex.core, true);
    let existed = ex.core.engine.catalog.remove(Library, argv[2]);
    if are_loaded {
        let mut interpreter = ex.scripts.take(Kind::Function, &mut ex.core.rng);
        ex.scripts.loaded.remove(&mut interpreter, argv[2]);
        ex.scripts.give_back(Kind::Function, interpreter);
        ex.scripts.loaded.note(ex.core.engine.catalog.of(Library));
    }
    if !existed {
        return ex.core.reply_error(id, "ERR Library not found");
    }
    propagate(ex, &[b"FUNCTION", b"DELETE", argv[2]]);
    ex.core.note_functions_written();
    write::ok(ex.core.out(id));
}

fn function_flush(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if argv.len() > 3 {
        return crate::rows::wrong_arguments(ex, id, argv);
    }
    if !is_flush_mode(argv) {
        return ex
            .core
            .reply_error(id, "ERR FUNCTION FLUSH only supports SYNC|ASYNC option");
    }
    if !may_change(ex, id) {
        return;
    }
    ex.core.engine.catalog.clear(Library);
    ex.scripts.forget_functions();
    ex.scripts.loaded.note(ex.core.engine.catalog.of(Library));
    propagate(ex, &Library.flush());
    ex.core.note_functions_written();
    write::ok(ex.core.out(id));
}

fn function_dump(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    let bytes = ex.core.engine.catalog.of(Library).bytes();
    if !ex.core.may_show_functions(id) || !ex.core.admits_reply(id, bytes) {
        return;
    }
    // The payload is encoded in a buffer that doubles, and then compressed.
    if bytes > UNCHECKED_BYTES.max(ex.core.host.room() / 4) {
        return ex
            .core
            .reply_error(id, holdfast_engine::CmdError::NO_MEMORY_TEXT);
    }
    let codec = crate::core::engine::dump_codec(&ex.core.config, ex.core.engine.config().limits).0;
    let payload = codec.encode_functions(ex.core.engine.catalog.of(Library).iter());
    write::bulk(ex.core.out(id), &payload);
}

fn function_restore(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if argv.len() > 4 {
        return crate::rows::wrong_arguments(ex, id, argv);
    }
    let policy = argv.get(3).map(|word| word.to_ascii_lowercase());
    let policy = match policy.as_deref() {
        None | Some(b"append") => Policy::Append,
        Some(b"replace") => Policy::Replace,
        Some(b"flush") => Policy::Flush,
        Some(_) => {
            let text =
                "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.";
            return ex.core.reply_error(id, text);
        }
    };
    if !may_change(ex, id) {
        return;
    }
    let codec = crate::core::engine::dump_codec(&ex.core.config, ex.core.engine.config().limits).0;
    let may_refuse = may_refuse(&ex.core, id);
    let room = Allowance::new(&*ex.core.host, may_refuse).room();
    // The code is also compiled, stored and logged.
    let bytes_max = (room / 8).max(holdfast_resp::UNCHECKED_BYTES);
    let all = match codec.decode_functions(argv[2], bytes_max) {
        Ok(all) => all,
        Err(BadPayload::VersionOrChecksum) => {
            return ex
                .core
                .reply_error(id, "ERR DUMP payload version or checksum are wrong");
        }
        Err(BadPayload::NoMemory) => {
            return ex
                .core
                .reply_error(id, holdfast_engine::CmdError::NO_MEMORY_TEXT);
        }
        Err(BadPayload::Malformed(reason)) => {
            return ex.core.reply_error(id, &format!("ERR {reason}"));
        }
    };
    if !load_functions(ex, id) {
        return;
    }
    let mut interpreter = ex.scripts.take(Kind::Function, &mut ex.core.rng);
    let loaded = &mut ex.scripts.loaded;
    let restored = loaded.restore(
        &mut interpreter,
        &all,
        policy,
        &Allowance::new(&*ex.core.host, may_refuse),
        &mut load_timeout_check(&ex.core.observer, id),
    );
    ex.scripts.give_back(Kind::Function, interpreter);
    if let Err(text) = restored {
        return reply_load_error(ex, id, &text);
    }
    ex.core.fx.begin_unit();
    if policy == Policy::Flush {
        ex.core.engine.catalog.clear(Library);
        propagate(ex, &Library.flush());
    }
    for code in &all {
        // Cannot fail: the name was parsed when the library was loaded.
        let named = ex.core.engine.catalog.put(Library, code);
        debug_assert!(named.is_ok());
        propagate(ex, &Library.load(code));
    }
    ex.core.fx.end_unit();
    ex.scripts.loaded.note(ex.core.engine.catalog.of(Library));
    ex.core.note_functions_written();
    write::ok(ex.core.out(id));
}

fn function_list(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let (mut with_code, mut pattern) = (false, None);
    let mut words = argv[2..].iter();
    while let Some(word) = words.next() {
        if !with_code && word.eq_ignore_ascii_case(b"withcode") {
            with_code = true;
        } else if pattern.is_none() && word.eq_ignore_ascii_case(b"libraryname") {
            let Some(name) = words.next() else {
                return ex
                    .core
                    .reply_error(id, "ERR library name argument was not given");
            };
            pattern = Some(*name);
        } else {
            let word = excerpt(word);
            return ex
                .core
                .reply_error(id, &format!("ERR Unknown argument {word}"));
        }
    }
    if !ex.core.may_show_functions(id) {
        return;
    }
    if !load_functions(ex, id) {
        return;
    }
    let fits = |name: &[u8]| {
        pattern.is_none_or(|pattern| holdfast_engine::glob::matches_nocase(pattern, name))
    };
    reply_bounded(ex, id, |ex, out, proto| {
        let loaded = ex.scripts.loaded.iter();
        let found: Vec<_> = loaded.filter(|(name, _)| fits(name)).collect();
        out.array(found.len());
        for (name, functions) in found {
            out.map(proto, if with_code { 4 } else { 3 });
            out.bulk(b"library_name");
            out.bulk(name);
            out.bulk(b"engine");
            out.bulk(b"LUA");
            out.bulk(b"functions");
            out.array(functions.len());
            for function in functions {
                out.map(proto, 3);
                out.bulk(b"name");
                out.bulk(&function.name);
                out.bulk(b"description");
                match &function.description {
                    Some(text) => out.bulk(text),
                    None => out.null(proto),
                }
                out.bulk(b"flags");
                let flags = FLAGS.iter().enumerate();
                let flags = flags.filter(|(i, _)| function.flags & 1 << i != 0);
                out.set(proto, flags.clone().count());
                flags.for_each(|(_, flag)| out.simple(flag));
            }
            if with_code {
                let is_it = |code: &&[u8]| Library.name_of(code).as_deref() == Some(name);
                out.bulk(b"library_code");
                let code = ex.core.engine.catalog.of(Library).iter().find(is_it);
                out.bulk(code.unwrap_or_default());
            }
        }
    });
}

fn function_stats(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    if !ex.scripts.is_paused() && !ex.core.may_show_functions(id) {
        return;
    }
    let paused = ex.scripts.paused();
    if let Some(paused) = paused.filter(|paused| paused.run.program.kind() == Kind::Script) {
        let text = paused.run.program.kind().busy();
        return ex.core.reply_error(id, text);
    }
    let counts = match paused {
        // The running function holds the interpreter, so the libraries cannot be refreshed.
        Some(_) => ex.scripts.loaded.counts(),
        None => {
            if !load_functions(ex, id) {
                return;
            }
            ex.scripts.loaded.counts()
        }
    };
    reply_bounded(ex, id, |ex, out, proto| {
        out.map(proto, 2);
        out.bulk(b"running_script");
        match ex.scripts.paused() {
            None => out.null(proto),
            Some(paused) => {
                let took_ns = ex
                    .core
                    .observer
                    .now_ns()
                    .saturating_sub(paused.run.begun_ns);
                out.map(proto, 3);
                out.bulk(b"name");
                out.bulk(paused.run.program.name().as_bytes());
                out.bulk(b"command");
                let command = paused.measured.first().map(|m| &m.argv[..]);
                let command = command.unwrap_or_default();
                out.array(command.len());
                command.iter().for_each(|arg| out.bulk(arg));
                out.bulk(b"duration_ms");
                out.int((took_ns / 1_000_000) as i64);
            }
        }
        out.bulk(b"engines");
        out.map(proto, 1);
        out.bulk(b"LUA");
        out.map(proto, 2);
        for (name, count) in ["libraries_count", "functions_count"].iter().zip(counts) {
            out.bulk(name.as_bytes());
            out.int(count as i64);
        }
    });
}

fn function_kill(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    ex.scripts.kill(&mut ex.core, id, Kind::Function);
}

const ALL_SHARDS: AtProxy = AtProxy::AllShards(Merge::Same);
const BY_TEXT: &str = "script numkeys:int [key:key...] [arg...]";
const BY_SHA: &str = "sha1 numkeys:int [key:key...] [arg...]";
const BY_NAME: &str = "function numkeys:int [key:key...] [arg...]";

/// The command table entries for this module.
pub(crate) const COMMANDS: &[ServerCommand] = &Group::Scripting.commands([
    Row::command("eval", -3, eval)
        .policy(Runs::Primary, AtProxy::Forward, Repeat::Script)
        .flags("noscript stale skip_monitor may_replicate no_mandatory_keys script_body")
        .keys(&[counted_keys(2, 1, "RW access update")])
        .args(BY_TEXT)
        .docs("2.6.0", "")
        .summary("Runs a script."),
    Row::command("eval_ro", -3, eval_ro)
        .policy(Runs::Primary, AtProxy::Forward, Repeat::Script)
        .flags("readonly noscript stale skip_monitor no_mandatory_keys script_body")
        .keys(&[counted_keys(2, 1, "RO access")])
        .args(BY_TEXT)
        .docs("7.0.0", "")
        .summary("Runs a read-only script."),
    Row::command("evalsha", -3, evalsha)
        .policy(Runs::Primary, AtProxy::Forward, Repeat::Script)
        .flags("noscript stale skip_monitor may_replicate no_mandatory_keys script_sha")
        .keys(&[counted_keys(2, 1, "RW access update")])
        .args(BY_SHA)
        .docs("2.6.0", "")
        .summary("Runs a cached script by its SHA-1 hash."),
    Row::command("evalsha_ro", -3, evalsha_ro)
        .policy(Runs::Primary, AtProxy::Forward, Repeat::Script)
        .flags("readonly noscript stale skip_monitor no_mandatory_keys script_sha")
        .keys(&[counted_keys(2, 1, "RO access")])
        .args(BY_SHA)
        .docs("7.0.0", "")
        .summary("Runs a cached read-only script by its SHA-1 hash."),
    Row::command("fcall", -3, fcall)
        .policy(Runs::Primary, AtProxy::Forward, Repeat::Script)
        .flags("noscript stale skip_monitor may_replicate no_mandatory_keys function")
        .keys(&[counted_keys(2, 1, "RW access update")])
        .args(BY_NAME)
        .docs("7.0.0", "")
        .summary("Calls a function."),
    Row::command("fcall_ro", -3, fcall_ro)
        .policy(Runs::Primary, AtProxy::Forward, Repeat::Script)
        .flags("readonly noscript stale skip_monitor no_mandatory_keys function")
        .keys(&[counted_keys(2, 1, "RO access")])
        .args(BY_NAME)
        .docs("7.0.0", "")
        .summary("Calls a read-only function."),
    Row::command("script", -2, CONTAINER)
        .policy(Runs::Primary, AtProxy::Forward, Repeat::Safe)
        .docs("2.6.0", "")
        .summary("Manages scripts.")
        .subcommands(SCRIPT_SUBCOMMANDS),
    Row::command("function", -2, CONTAINER)
        .policy(Runs::Primary, AtProxy::Forward, Repeat::Safe)
        .docs("7.0.0", "")
        .summary("Manages functions.")
        .subcommands(FUNCTION_SUBCOMMANDS),
]);

const SCRIPT_SUBCOMMANDS: &[ServerCommand] = &Group::Scripting.commands([
    Row::command("debug", -3, script_debug)
        .policy(Runs::Primary, AtProxy::Refused, Repeat::Safe)
        .flags("noscript debugs_scripts")
        .args("(YES | SYNC | NO)<mode> [engine@9.1.0]")
        .docs("3.2.0", "O(1)")
        .summary("Sets the script debugging mode."),
    Row::command("exists", -3, script_exists)
        .policy(
            Runs::Primary,
            AtProxy::AllShards(Merge::AllFlags),
            Repeat::Safe,
        )
        .flags("noscript stale")
        .args("sha1...")
        .tips("request_policy:all_shards response_policy:agg_logical_and")
        .docs("2.6.0", "O(N)")
        .summary("Checks whether scripts are in the cache."),
    Row::command("flush", -2, script_flush)
        .policy(Runs::Primary, ALL_SHARDS, Repeat::Never)
        .flags("noscript stale")
        .args("[(ASYNC | SYNC)<flush-type>@6.2.0]")
        .tips("request_policy:all_nodes response_policy:all_succeeded")
        .docs("2.6.0", "O(N)")
        .summary("Removes all scripts from the cache."),
    Row::help("5.0.0", help).policy(Runs::Primary, AtProxy::Forward, Repeat::Safe),
    Row::command("kill", 2, script_kill)
        .policy(
            Runs::Primary,
            AtProxy::AllShards(Merge::AnySuccess),
            Repeat::Never,
        )
        .flags("noscript allow_busy awaits_busy")
        .tips("request_policy:all_shards response_policy:one_succeeded")
        .docs("2.6.0", "O(1)")
        .summary("Terminates the running script if it has not performed a write."),
    Row::command("load", 3, script_load)
        .policy(Runs::Primary, ALL_SHARDS, Repeat::Safe)
        .flags("noscript stale")
        .args("script")
        .tips("request_policy:all_nodes response_policy:all_succeeded")
        .docs("2.6.0", "O(N)")
        .summary("Caches a script without running it."),
    Row::command("show", 3, script_show)
        .policy(Runs::Primary, AtProxy::Forward, Repeat::Safe)
        .flags("noscript stale")
        .args("sha1")
        .docs("8.0.0", "O(1).")
        .summary("Returns the source of a cached script."),
]);

const FUNCTION_SUBCOMMANDS: &[ServerCommand] = &Group::Scripting.commands([
    Row::command("delete", 3, function_delete)
        .policy(Runs::Primary, ALL_SHARDS, Repeat::Write)
        .flags("write noscript")
        .args("library-name")
        .tips("request_policy:all_shards response_policy:all_succeeded")
        .docs("7.0.0", "O(1)")
        .summary("Deletes a library."),
    Row::command("dump", 2, function_dump)
        .policy(Runs::Primary, AtProxy::Forward, Repeat::Safe)
        .flags("noscript")
        .docs("7.0.0", "O(N)")
        .summary("Serializes all libraries for use with FUNCTION RESTORE."),
    Row::command("flush", -2, function_flush)
        .policy(Runs::Primary, ALL_SHARDS, Repeat::Write)
        .flags("write noscript")
        .args("[(ASYNC | SYNC)<flush-type>]")
        .tips("request_policy:all_shards response_policy:all_succeeded")
        .docs("7.0.0", "O(N)")
        .summary("Deletes all libraries."),
    Row::help("7.0.0", help).policy(Runs::Primary, AtProxy::Forward, Repeat::Safe),
    Row::command("kill", 2, function_kill)
        .policy(
            Runs::Primary,
            AtProxy::AllShards(Merge::AnySuccess),
            Repeat::Never,
        )
        .flags("noscript allow_busy awaits_busy")
        .tips("request_policy:all_shards response_policy:one_succeeded")
        .docs("7.0.0", "O(1)")
        .summary("Terminates the running function if it has not performed a write."),
    Row::command("list", -2, function_list)
        .policy(Runs::Primary, AtProxy::Forward, Repeat::Safe)
        .flags("noscript")
        .args("[LIBRARYNAME=library-name-pattern] [WITHCODE]")
        .tips("nondeterministic_output_order")
        .docs("7.0.0", "O(N)")
        .summary("Lists the libraries with their functions."),
    Row::command("load", -3, function_load)
        .policy(Runs::Primary, ALL_SHARDS, Repeat::Write)
        .flags("write denyoom noscript")
        .args("[REPLACE] function-code")
        .tips("request_policy:all_shards response_policy:all_succeeded")
        .docs("7.0.0", "O(1)")
        .summary("Creates a library of functions."),
    Row::command("restore", -3, function_restore)
        .policy(Runs::Primary, ALL_SHARDS, Repeat::Write)
        .flags("write denyoom noscript")
        .args("serialized-value [(FLUSH | APPEND | REPLACE)<policy>]")
        .tips("request_policy:all_shards response_policy:all_succeeded")
        .docs("7.0.0", "O(N)")
        .summary("Restores libraries serialized by FUNCTION DUMP."),
    Row::command("stats", 2, function_stats)
        .policy(Runs::Primary, AtProxy::Forward, Repeat::Safe)
        .flags("noscript allow_busy awaits_busy")
        .tips("nondeterministic_output request_policy:all_shards response_policy:special")
        .docs("7.0.0", "O(1)")
        .summary("Describes the running function and the engines."),
]);
