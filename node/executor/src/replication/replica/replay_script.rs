//! Replays scripts that appear verbatim in a primary's stream or an append-only file.
//!
//! Redis before 5 replicates `EVAL` instead of the script's effects, as do Redis 5 and 6 with
//! `lua-replicate-commands no`. Such a script is executed again here, and finishes before the next
//! command of the stream. A slow one is suspended like a client's script, except within a
//! transaction. Execution is made deterministic as in Redis: `math.random` is reseeded, unordered
//! replies are sorted, and writes are forbidden after a non-deterministic command.
//!
//! A shard's log and the append-only file receive the script's effects as one unit. Under
//! `durability async`, this node's replicas receive the script itself, like everything else from
//! the primary, so that offsets match on all nodes.
//!
//! `EVALSHA` refers to scripts sent earlier in the stream, so those are kept for the lifetime of
//! the process. Because the stream can be resumed after an RDB file, they are also saved there as
//! auxiliary fields named `lua`, as in Redis 4 to 6. A server that is not a replica ignores those
//! fields. If a script is still missing, this node requests a full sync, after which the primary
//! sends every script again.

use super::apply::{end_streamed, is, selected_db};
use super::cold::execute_with_retries;
use super::failed_writes::report_failed_write;
use super::logged::LACKS_MEMORY;
use crate::connection::ConnId;
use crate::core::Core;
use crate::core::format_levels::{modules, redis8};
use crate::core::host::Now;
use crate::executor::Executor;
use crate::memory::margin::{self, Allowance};
use crate::persistence::aof::AppendOnly;
use crate::scripts::{self, Kind, Program, Replayed, Scripts, sha_of};
use crate::table::Run;
use holdfast_engine::tier::UNREADABLE;
use holdfast_engine::{Flags, Foreign};
use holdfast_resp::{Proto, ReplyWriter, parse_i64, write};
use holdfast_script::{Called, Interpreter, Interrupt, LogLevel, Progress, Script, Server, sha1};

/// Commands whose replies Redis sorts before passing them to a script.
const SORTED: [&str; 7] = [
    "hkeys", "hvals", "keys", "sdiff", "sinter", "smembers", "sunion",
];
/// Non-deterministic commands. Redis forbids a script to write after calling one.
const RANDOM: [&str; 10] = [
    "hscan",
    "lastsave",
    "pubsub",
    "randomkey",
    "scan",
    "spop",
    "srandmember",
    "sscan",
    "time",
    "zscan",
];

/// The [`Server`] implementation for a replayed script.
struct Replay<'a> {
    ex: &'a mut Executor,
    run: &'a mut scripts::Run,
    state: &'a mut Replayed,
}

/// Compiles and pins a script that the primary may later call by its SHA-1.
///
/// # Errors
/// Returns the error text if the script is invalid.
pub(super) fn keep_streamed_script(
    core: &mut Core,
    scripts: &mut Scripts,
    body: &[u8],
) -> Result<(Script, [u8; 20]), String> {
    let sha = sha1(body);
    let may_refuse = core.settings.mode.is_durable();
    let known = scripts.known(core, sha, body, true, may_refuse)?;
    scripts.streamed.insert(sha);
    Ok((known.script, sha))
}

/// Keeps a script from an RDB file, which the following stream may call.
pub(crate) fn keep_script_of_file(core: &mut Core, scripts: &mut Scripts, body: &[u8]) {
    if let Err(error) = keep_streamed_script(core, scripts, body) {
        tracing::warn!("Cannot load a script from the RDB file: {error}");
    }
}

/// Returns whether a command of the primary's stream calls an unknown script. Must be called
/// for each command in order, because a transaction may both load and call a script.
pub(super) fn lacks_script(
    core: &mut Core,
    scripts: &mut Scripts,
    argv: &[&[u8]],
    in_transaction: bool,
) -> bool {
    let body = match argv {
        [name, sha, ..] if is(name, "evalsha") => {
            let known = sha_of(sha).and_then(|sha| scripts.cache.peek(&sha));
            return known.is_none();
        }
        [name, body, ..] if in_transaction && is(name, "eval") => body,
        [name, sub, body] if in_transaction && is(name, "script") && is(sub, "load") => body,
        _ => return false,
    };
    // Any error is reported when the command is executed.
    let _ = keep_streamed_script(core, scripts, body);
    false
}

/// Replays an `EVAL` or `EVALSHA`. If `may_pause` is set, the script may be suspended, and its
/// command counts as executed only once it has ended.
///
/// # Errors
/// Returns the reason if this node cannot reproduce what the script did on the primary.
pub(super) fn replay_script(
    ex: &mut Executor,
    db: u16,
    argv: &[&[u8]],
    may_pause: bool,
) -> Result<(), String> {
    let [name, subject, keys, rest @ ..] = argv else {
        return Err("ERR wrong number of arguments".into());
    };
    let keys = parse_i64(keys).and_then(|keys| usize::try_from(keys).ok());
    let Some((keys, args)) = keys.and_then(|keys| rest.split_at_checked(keys)) else {
        return Err("ERR wrong number of keys".into());
    };
    let (script, sha) = match is(name, "evalsha") {
        true => find_streamed_script(&mut ex.scripts, subject),
        false => keep_streamed_script(&mut ex.core, &mut ex.scripts, subject),
    }?;
    let program = Program::Script(script, sha);
    let mut run = scripts::Run::new(&ex.core, program, ConnId::SCRIPT, may_pause);
    // Make the script unkillable, since the primary has already completed it.
    run.has_written = true;
    let mut replayed = Replayed {
        db,
        is_random: false,
        refused: None,
    };
    let mut interpreter = ex.scripts.take(Kind::Script, &mut ex.core.rng);
    interpreter.seed_random(0);
    (ex.scripts.can_wait, ex.scripts.late_now) = (false, None);
    ex.core.fx.begin_unit();
    let mut replay = Replay {
        ex,
        run: &mut run,
        state: &mut replayed,
    };
    let progress = interpreter.start(&script, keys, args, &mut replay);
    if progress == Progress::Suspended {
        scripts::pause_replay(ex, interpreter, run, replayed);
        return Ok(());
    }
    ex.core.fx.end_unit();
    end_replay(&mut ex.core, &mut ex.scripts, interpreter, replayed)
}

/// Resumes a suspended replay for another time slice.
pub(crate) fn resume_replay(
    ex: &mut Executor,
    interpreter: &mut Interpreter,
    run: &mut scripts::Run,
    state: &mut Replayed,
) -> Progress {
    interpreter.resume(&mut Replay { ex, run, state })
}

/// Finishes a replayed script that had been suspended. Advances the stream position past it,
/// unless it was aborted (`is_cut_off`).
pub(crate) fn end_paused_replay(
    ex: &mut Executor,
    interpreter: Interpreter,
    replayed: Replayed,
    is_cut_off: bool,
) {
    if is_cut_off {
        // This node has lost leadership. Its log rejects the script's writes, and its state
        // will be rebuilt. The next leader requests the script from the primary again.
        finish_replay(&mut ex.core, &mut ex.scripts, interpreter);
        ex.upstream.cut_off();
        return ex.note_background_writes();
    }
    let result = end_replay(&mut ex.core, &mut ex.scripts, interpreter, replayed);
    let load = ex.persist.aof_being_loaded();
    if let Some(file) = load.and_then(|load| load.commands())
        && file.is_in_script()
    {
        let (bytes, db) = file.end_script(result);
        return end_streamed(ex, bytes, db);
    }
    if let Err(error) = result {
        report_failed_write(ex, false, &[b"eval"], &error);
    }
    // The link is unchanged, because link changes wait for the script to end.
    let Some((bytes, db)) = ex.upstream.take_replayed() else {
        return;
    };
    feed_effects_on(ex, &bytes, db);
    end_streamed(ex, bytes.len(), db);
}

/// Releases the interpreter and returns the script's reply.
fn finish_replay(core: &mut Core, scripts: &mut Scripts, mut interpreter: Interpreter) -> Vec<u8> {
    let mut reply = Vec::new();
    interpreter.finish(Proto::Resp2, &mut (&mut reply).into());
    // Reseed, so that clients' scripts get unpredictable random numbers.
    interpreter.seed_random(core.rng.next_u64() as i32);
    scripts.give_back(Kind::Script, interpreter);
    reply
}

fn end_replay(
    core: &mut Core,
    scripts: &mut Scripts,
    interpreter: Interpreter,
    replayed: Replayed,
) -> Result<(), String> {
    let reply = finish_replay(core, scripts, interpreter);
    if let Some(refused) = replayed.refused {
        return Err(refused);
    }
    if let Some(error) = reply.strip_prefix(b"-") {
        // The script also failed on the primary, after it had written something.
        let error = String::from_utf8_lossy(error);
        tracing::warn!(
            "A script replicated from the primary failed: {}",
            error.trim_end()
        );
    }
    Ok(())
}

fn find_streamed_script(
    scripts: &mut Scripts,
    digits: &[u8],
) -> Result<(Script, [u8; 20]), String> {
    let found = sha_of(digits).and_then(|sha| Some((sha, scripts.cache.find(&sha)?)));
    let Some((sha, known)) = found else {
        let digits = String::from_utf8_lossy(digits);
        return Err(format!("NOSCRIPT No script has the SHA-1 {digits}"));
    };
    // A client may have loaded the script. Pin it, since the primary now relies on it.
    scripts.cache.keep(&sha);
    scripts.streamed.insert(sha);
    Ok((known.script, sha))
}

/// Starts collecting the effects of the stream's next command or transaction for the
/// append-only file. A durable shard always collects them for its log.
pub(super) fn begin_effects(core: &mut Core, aof: &AppendOnly) {
    if !core.settings.mode.is_durable() {
        core.fx.reset_stream();
        core.fx.set_enabled(aof.wants_effects());
    }
}

/// Ends what [`begin_effects`] began on a node that is not durable, and returns the effects.
pub(super) fn end_effects(core: &mut Core) -> Vec<u8> {
    let effects = core.fx.for_file().into_owned();
    core.fx.take_bytes();
    core.fx.reset_stream();
    core.fx.set_enabled(core.shard.journal.wants_effects());
    effects
}

/// Passes the executed stream `bytes` to replicas, and the collected effects to the append-only
/// file. `db` is the stream's selected database.
pub(super) fn feed_effects_on(ex: &mut Executor, bytes: &[u8], db: u16) {
    if ex.core.settings.mode.is_durable() {
        return;
    }
    let mut effects = end_effects(&mut ex.core);
    // Restore the stream's database for the commands that follow in the file.
    write::command(&mut effects, &["SELECT", &db.to_string()]);
    ex.feed_on_as(bytes, &effects);
}

impl Replay<'_> {
    /// Records that the script cannot be reproduced, even if it catches the returned error.
    fn refuse(&mut self, reason: &str) -> String {
        self.state.refused.get_or_insert_with(|| reason.into());
        reason.into()
    }
}

impl Server for Replay<'_> {
    fn call(
        &mut self,
        argv: &[&[u8]],
        call: holdfast_script::Call,
        reply: &mut Vec<u8>,
    ) -> Result<Called, String> {
        let ex = &mut *self.ex;
        let table = ex.core.table;
        let found = table.find_logged(argv);
        let Some(entry) = found.filter(|entry| entry.subs.is_empty()) else {
            let name = String::from_utf8_lossy(argv.first().copied().unwrap_or_default());
            let refused = || format!("a script calls the unknown command '{name}'");
            self.state.refused.get_or_insert_with(refused);
            return Err("Unknown command called from script".into());
        };
        if modules::brings_any(entry.spec, argv) && !ex.core.shard.journal.logs_modules() {
            return Err(self.refuse(modules::NOT_YET));
        }
        if !ex.core.shard.journal.logs_redis8()
            && redis8::brings_any(entry.spec, argv, ex.core.engine.config())
        {
            return Err(self.refuse(redis8::NOT_YET));
        }
        if !entry.spec.arity_ok(argv.len()) {
            return Err("Wrong number of args calling command from script".into());
        }
        if entry.spec.flags.has(Flags::NOSCRIPT) {
            return Err("This Valkey command is not allowed from script".into());
        }
        if entry.spec.flags.has(Flags::WRITE) && self.state.is_random {
            return Err("Write commands not allowed after non deterministic commands".into());
        }
        let name = entry.full_name.split('|').next();
        self.state.is_random |= name.is_some_and(|name| RANDOM.contains(&name));
        let proto = match call.resp3 {
            true => Proto::Resp3,
            false => Proto::Resp2,
        };
        match entry.run {
            Run::Data(command) => {
                // Undo `rename-command`, as for any other command of the stream.
                let own_words = match ex.core.settings.mode.is_durable() {
                    true => table.own_words(entry.id, argv),
                    false => None,
                };
                let is_logged = ex.core.settings.mode.is_durable() && ex.core.fx.enabled();
                if is_logged && margin::stops_script(&ex.core, entry) {
                    return Err(self.refuse(LACKS_MEMORY));
                }
                let db = self.state.db;
                ex.core.engine.set_in_script(true);
                let may_block = self.state.refused.is_none() && ex.upstream.is_complete(&ex.core);
                let outcome =
                    execute_with_retries(&mut ex.core, reply, may_block, |core, reply| {
                        let room = Allowance::new(&*core.host, is_logged);
                        let foreign = Foreign {
                            argv: own_words.as_deref().unwrap_or(argv),
                            db,
                            proto,
                            now_ms: core.now.unix_ms(),
                            rng: &mut core.rng,
                            reply: ReplyWriter::new(reply, usize::MAX, &room),
                            fx: &mut core.fx,
                        };
                        core.engine.execute_foreign(command, foreign)
                    });
                ex.core.engine.set_in_script(false);
                // The script handles the errors that also occurred on the primary.
                if outcome.is_err() {
                    return Err(self.refuse(UNREADABLE));
                }
                if reply.starts_with(b"-OOM ") {
                    return Err(self.refuse(LACKS_MEMORY));
                }
                if SORTED.contains(&&entry.full_name[..])
                    && let Some(sorted) = sorted(reply)
                {
                    *reply = sorted;
                }
            }
            Run::Server(_) if entry.selects_db() => match selected_db(argv) {
                Some(db) => {
                    ex.core.engine.make_database(db);
                    self.state.db = db;
                    write::ok(reply);
                }
                None => write::error(reply, b"ERR DB index is out of range"),
            },
            Run::Server(f) => {
                // Advance the clock, since the script may poll the time even if it is never
                // suspended.
                let us = ex.core.observer.now_ns().saturating_sub(self.run.begun_ns) / 1000;
                ex.scripts.late_now = Some(Now {
                    unix_us: self.run.now.unix_us + us,
                    mono_us: self.run.now.mono_us + us,
                });
                let (f, db) = (ex.functions[f], self.state.db);
                reply.extend(scripts::reply_without_client(ex, db, proto, f, argv));
            }
        }
        Ok(Called::Answered)
    }

    fn may_execute(&mut self, argv: &[&[u8]]) -> Option<bool> {
        self.ex.core.table.find_logged(argv).map(|_| true)
    }

    fn log(&mut self, level: LogLevel, text: &str) {
        Scripts::log(level, text);
    }

    fn clock(&mut self) -> f64 {
        self.ex.core.host.thread_cpu_us() as f64 / 1e6
    }

    fn interrupt(&mut self) -> Interrupt {
        self.run.interrupt(self.ex)
    }
}

/// Sorts an encoded array of bulk strings. Returns `None` for any other reply.
fn sorted(reply: &[u8]) -> Option<Vec<u8>> {
    /// Parses the number up to the end of the line, and returns it with the remaining bytes.
    fn number(bytes: &[u8]) -> Option<(usize, &[u8])> {
        let end = bytes.iter().position(|c| *c == b'\r')?;
        let n = usize::try_from(parse_i64(&bytes[..end])?).ok()?;
        Some((n, bytes.get(end + 2..)?))
    }
    let (count, mut rest) = number(reply.strip_prefix(b"*")?)?;
    let mut strings = Vec::new();
    for _ in 0..count {
        let (len, behind) = number(rest.strip_prefix(b"$")?)?;
        let (string, behind) = behind.split_at_checked(len)?;
        strings.push(string);
        rest = behind.strip_prefix(b"\r\n")?;
    }
    strings.sort_unstable();
    let mut sorted = Vec::with_capacity(reply.len());
    write::array(&mut sorted, strings.len());
    strings.iter().for_each(|it| write::bulk(&mut sorted, it));
    Some(sorted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_sorted() {
        let in_order = sorted(b"*3\r\n$1\r\nb\r\n$0\r\n\r\n$2\r\na\r\r\n");
        let expected = &b"*3\r\n$0\r\n\r\n$2\r\na\r\r\n$1\r\nb\r\n"[..];
        assert_eq!(in_order.as_deref(), Some(expected));
        assert_eq!(sorted(b"*0\r\n").as_deref(), Some(&b"*0\r\n"[..]));
        for other in [
            "-ERR\r\n",
            "*1\r\n:1\r\n",
            "*1\r\n$-1\r\n",
            "*2\r\n$1\r\na\r\n",
        ] {
            assert_eq!(sorted(other.as_bytes()), None, "{other:?}");
        }
    }
}
