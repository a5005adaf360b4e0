//! Scripts that a primary's stream or an append-only file has as such.
//!
//! Redis before 5 sends `EVAL` in place of what the script has written; Redis 5 and 6 do so with
//! `lua-replicate-commands no`. Such a script is executed here once more, and ends before the next
//! command of the stream. If it takes long it is suspended like a client's script, but not within a
//! transaction. Redis makes sure that it does the same everywhere, and so does this file:
//! `math.random` begins anew, sets have an order, and nothing is written behind what is random.
//!
//! A shard's log and the append-only file have what a script has written, as one unit. Under
//! `durability async` this node's followers are sent the script itself, like all that comes from
//! the primary: offsets count the same bytes everywhere.
//!
//! `EVALSHA` calls what the stream has brought before. These scripts stay as long as the process
//! runs. Others go on with the stream behind an RDB file. So that has them, too, as auxiliary
//! fields named `lua`, as in Redis 4 to 6. A server that follows nobody passes over them. If one
//! is missing all the same, the primary is asked for its file, behind which it sends every script
//! again.

use super::stream::is;
use crate::connection::ConnId;
use crate::core::host::Now;
use crate::durable::modules;
use crate::executor::Executor;
use crate::following::script::Replayed;
use crate::scripts;
use crate::scripts::{Kind, Program, Scripts, sha_of};
use crate::table::Run;
use holdfast_engine::{Flags, Foreign};
use holdfast_resp::{Proto, parse_i64, write};
use holdfast_script::{Called, Interpreter, Interrupt, LogLevel, Progress, Script, Server, sha1};

/// Redis sorts what these say to a script.
const SORTED: [&str; 7] = [
    "hkeys", "hvals", "keys", "sdiff", "sinter", "smembers", "sunion",
];
/// What these say differs between servers. Redis lets a script write nothing behind that.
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

/// The server as such a script sees it.
struct Replay<'a> {
    ex: &'a mut Executor,
    run: &'a mut scripts::Run,
    state: &'a mut Replayed,
}

impl Executor {
    /// Keeps a script that the primary may call by its SHA-1 from now on.
    ///
    /// # Errors
    /// What is wrong with it.
    pub(super) fn keep_streamed_script(
        &mut self,
        body: &[u8],
    ) -> Result<(Script, [u8; 20]), String> {
        let sha = sha1(body);
        let known = self.scripts.known(&mut self.core, sha, body, true)?;
        self.scripts.streamed.insert(sha);
        Ok((known.script, sha))
    }

    /// An RDB file has a script that the stream behind it may call.
    pub(super) fn keep_script_of_file(&mut self, body: &[u8]) {
        if let Err(error) = self.keep_streamed_script(body) {
            tracing::warn!("A script in the file cannot be used: {error}");
        }
    }

    /// Whether a command of the primary's stream calls a script that is not here. To be asked of
    /// each in turn: a transaction may bring a script and call it.
    pub(super) fn lacks_script(&mut self, argv: &[&[u8]], in_transaction: bool) -> bool {
        let body = match argv {
            [name, sha, ..] if is(name, "evalsha") => {
                let known = sha_of(sha).and_then(|sha| self.scripts.cache.peek(&sha));
                return known.is_none();
            }
            [name, body, ..] if in_transaction && is(name, "eval") => body,
            [name, sub, body] if in_transaction && is(name, "script") && is(sub, "load") => body,
            _ => return false,
        };
        // If something is wrong with it, that is said when it is executed.
        let _ = self.keep_streamed_script(body);
        false
    }

    /// Executes `EVAL`, or `EVALSHA`. With `may_pause` a script may be suspended. Its command then
    /// counts as executed when it has ended.
    ///
    /// # Errors
    /// Why this node cannot do what the script has done at the primary.
    pub(super) fn replay_script(
        &mut self,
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
            true => self.find_streamed_script(subject),
            false => self.keep_streamed_script(subject),
        }?;
        let begun_ns = self.core.observer.now_ns();
        let mut run = scripts::Run {
            program: Program::Script(script, sha),
            caller: ConnId::SCRIPT,
            now: self.core.now,
            begun_ns,
            slice_ns: begun_ns,
            is_read_only: false,
            allows_oom: true,
            crosses_slots: true,
            slot: None,
            // Nobody may kill it: the primary has gone on.
            has_written: true,
            may_pause,
            is_killed: false,
            awaits: None,
            is_caller_gone: false,
        };
        let mut replayed = Replayed {
            db,
            is_random: false,
            refused: None,
        };
        let mut interpreter = self.scripts.take(Kind::Script, &mut self.core.rng);
        interpreter.seed_random(0);
        (self.scripts.can_wait, self.scripts.late_now) = (false, None);
        self.core.fx.begin_unit();
        let mut replay = Replay {
            ex: self,
            run: &mut run,
            state: &mut replayed,
        };
        let progress = interpreter.start(&script, keys, args, &mut replay);
        if progress == Progress::Suspended {
            self.pause_replay(interpreter, run, replayed);
            return Ok(());
        }
        self.core.fx.end_unit();
        self.end_replay(interpreter, replayed)
    }

    /// Gives a script that was suspended another slice.
    pub(crate) fn resume_replay(
        &mut self,
        interpreter: &mut Interpreter,
        run: &mut scripts::Run,
        state: &mut Replayed,
    ) -> Progress {
        interpreter.resume(&mut Replay {
            ex: self,
            run,
            state,
        })
    }

    /// A script that was suspended has ended, and its effects are there. So its place in the stream
    /// is reached, unless it was cut off.
    pub(crate) fn end_paused_replay(
        &mut self,
        interpreter: Interpreter,
        replayed: Replayed,
        is_cut_off: bool,
    ) {
        if is_cut_off {
            // This node leads its shard no more. Its log refuses what the script has written, and
            // memory is built anew. Whoever leads next asks the primary for the script again.
            self.finish_replay(interpreter);
            self.following.cut_off();
            return self.note_background_writes();
        }
        let result = self.end_replay(interpreter, replayed);
        let load = self.persist.log_being_loaded();
        if let Some(file) = load.and_then(|load| load.commands())
            && file.is_in_script()
        {
            let (bytes, db) = file.end_script(result);
            return self.end_streamed(bytes, db);
        }
        if let Err(error) = result {
            self.complain(&[b"eval"], &error);
        }
        // Whatever changes the link has waited.
        let Some((bytes, db)) = self.following.take_replayed() else {
            return;
        };
        self.feed_effects_on(&bytes, db);
        self.end_streamed(bytes.len(), db);
    }

    /// Gives the interpreter back, and returns what the script has replied.
    fn finish_replay(&mut self, mut interpreter: Interpreter) -> Vec<u8> {
        let mut reply = Vec::new();
        interpreter.finish(Proto::Resp2, &mut reply);
        // Clients' scripts are not to know the next numbers.
        interpreter.seed_random(self.core.rng.next_u64() as i32);
        self.scripts.give_back(Kind::Script, interpreter);
        reply
    }

    fn end_replay(&mut self, interpreter: Interpreter, replayed: Replayed) -> Result<(), String> {
        let reply = self.finish_replay(interpreter);
        if let Some(refused) = replayed.refused {
            return Err(refused);
        }
        if let Some(error) = reply.strip_prefix(b"-") {
            // It has ended like that at the primary, too, after it had written something.
            let error = String::from_utf8_lossy(error);
            tracing::warn!(
                "A script of the primary has ended with an error: {}",
                error.trim_end()
            );
        }
        Ok(())
    }

    fn find_streamed_script(&mut self, digits: &[u8]) -> Result<(Script, [u8; 20]), String> {
        let found = sha_of(digits).and_then(|sha| Some((sha, self.scripts.cache.find(&sha)?)));
        let Some((sha, known)) = found else {
            let digits = String::from_utf8_lossy(digits);
            return Err(format!("NOSCRIPT No script has the SHA-1 {digits}"));
        };
        // A client may have brought it. The primary relies on it from now on.
        self.scripts.cache.keep(&sha);
        self.scripts.streamed.insert(sha);
        Ok((known.script, sha))
    }

    /// What the stream's next command, or its next transaction, writes is gathered for the
    /// append-only file. A shard's log has it anyhow.
    pub(super) fn begin_effects(&mut self) {
        if !self.core.settings.mode.is_durable() {
            self.core.fx.reset_stream();
            self.core.fx.set_enabled(self.aof.wants_effects());
        }
    }

    /// That has been executed, and came in these bytes. `db`: what the stream has selected now.
    pub(super) fn feed_effects_on(&mut self, bytes: &[u8], db: u16) {
        if self.core.settings.mode.is_durable() {
            return;
        }
        let mut effects = self.core.fx.for_file().into_owned();
        self.core.fx.take_bytes();
        self.core.fx.reset_stream();
        self.core
            .fx
            .set_enabled(self.core.shard.journal.wants_effects());
        // What follows in the file is for that database.
        write::command(&mut effects, &["SELECT", &db.to_string()]);
        self.feed_on_as(bytes, &effects);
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
            let refused = &mut self.state.refused;
            refused.get_or_insert_with(|| modules::NOT_YET.into());
            return Err(modules::NOT_YET.into());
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
                // As for any other command of the stream.
                let own_words = match ex.core.settings.mode.is_durable() {
                    true => table.own_words(entry.id, argv),
                    false => None,
                };
                let foreign = Foreign {
                    argv: own_words.as_deref().unwrap_or(argv),
                    db: self.state.db,
                    proto,
                    now_ms: ex.core.now.unix_ms(),
                    rng: &mut ex.core.rng,
                    reply,
                    fx: &mut ex.core.fx,
                };
                ex.core.engine.set_in_script(true);
                // An error is the script's matter.
                ex.core.engine.execute_foreign(command, foreign);
                ex.core.engine.set_in_script(false);
                if SORTED.contains(&&entry.full_name[..])
                    && let Some(sorted) = sorted(reply)
                {
                    *reply = sorted;
                }
            }
            Run::Server(_) if entry.full_name == "select" => {
                let db = argv.get(1).and_then(|db| parse_i64(db));
                match db.and_then(|db| u16::try_from(db).ok()) {
                    Some(db) => {
                        ex.core.engine.make_database(db);
                        self.state.db = db;
                        write::ok(reply);
                    }
                    None => write::error(reply, b"ERR DB index is out of range"),
                }
            }
            Run::Server(f) => {
                // It may wait for time to pass, also where it is not suspended.
                let us = ex.core.observer.now_ns().saturating_sub(self.run.begun_ns) / 1000;
                ex.scripts.late_now = Some(Now {
                    unix_us: self.run.now.unix_us + us,
                    mono_us: self.run.now.mono_us + us,
                });
                let f = ex.functions[f];
                reply.extend_from_slice(&ex.answer_nobody(self.state.db, proto, f, argv));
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
        let took_ns = self
            .ex
            .core
            .observer
            .now_ns()
            .saturating_sub(self.run.slice_ns);
        match took_ns >= self.ex.scripts.slice_ns() && self.run.may_pause {
            true => Interrupt::Suspend,
            false => Interrupt::Continue,
        }
    }
}

/// An encoded array of strings with these in order. `None` if it is something else.
fn sorted(reply: &[u8]) -> Option<Vec<u8>> {
    /// The number up to the end of the line, and what is behind it.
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
