//! The lifecycle of a running script: its flags, its completion, and operations on it while it is
//! suspended.

use super::cache::Known;
use super::{Kind, Measured, Rest, Scripts, flags_with};
use crate::connection::argv::keep_argv;
use crate::connection::{Close, ConnId, Connection, OwnedArgv, State};
use crate::core::Core;
use crate::core::output_limits::output_len_max;
use crate::memory::margin::Allowance;
use crate::table::Entry;
use holdfast_engine::CmdError;
use holdfast_engine::Flags;
use holdfast_engine::catalog::Kind as Definition;
use holdfast_resp::quoting::excerpt;
use holdfast_resp::{Memory, Proto, ReplyWriter, UNCHECKED_BYTES, write};
use holdfast_script::Interpreter;

/// Writes the debugger's output lines as a reply.
pub(crate) fn write_lines(lines: &[Vec<u8>], out: &mut Vec<u8>) {
    write::array(out, lines.len());
    for line in lines {
        write::simple(out, &String::from_utf8_lossy(line));
    }
}

impl Scripts {
    /// Returns a command's effective flags, taking into account those declared by the script or
    /// function that it runs.
    #[inline]
    pub(crate) fn flags_of(&self, core: &Core, entry: &Entry, argv: &[&[u8]]) -> Flags {
        match entry.runs_scripts {
            false => entry.spec.flags,
            true => self.flags_of_script(core, entry, argv),
        }
    }

    fn flags_of_script(&self, core: &Core, entry: &Entry, argv: &[&[u8]]) -> Flags {
        let flags = entry.spec.flags;
        let Some(subject) = argv.get(1) else {
            return flags;
        };
        let says = match () {
            () if flags.has(Flags::SCRIPT_BODY) => crate::scripts::flags_in(subject),
            () if flags.has(Flags::SCRIPT_SHA) => {
                crate::scripts::sha_of(subject).and_then(|sha| self.cache.flags(&sha))
            }
            // The loaded libraries are stale, so the flags are unknown until the next call reloads
            // them.
            () if !self
                .loaded
                .is_current(core.engine.catalog.of(Definition::Library)) =>
            {
                None
            }
            () => self.loaded.find(subject).map(|found| found.flags),
        };
        says.map_or(flags, |says| flags_with(flags, says))
    }

    /// Writes a finished script's reply, and returns its interpreter to the pool.
    pub(crate) fn end(
        &mut self,
        core: &mut Core,
        id: ConnId,
        mut interpreter: Interpreter,
        kind: Kind,
    ) {
        let calls = core.conns.script().activity.take_commands();
        if let Some(c) = core.conns.get_mut(id) {
            c.activity.count_commands(calls);
        }
        if let Some(lines) = interpreter.end_debugging()
            && let Some(c) = core.conns.get_mut(id)
        {
            tracing::info!("Holdfast synchronous debugging eval session ended");
            write_lines(&lines, &mut c.out.buf);
            c.script_debug.set(false);
            c.close_when(Close::AfterReplies);
        }
        let mut nowhere = Vec::new();
        let (proto, len_max, out) = match core.conns.get_mut(id) {
            Some(c) => (c.proto, output_len_max(&core.settings, c), &mut c.out.buf),
            None => (Proto::Resp2, 0, &mut nowhere),
        };
        let start = out.len();
        let mut out = ReplyWriter::new(out, len_max, &core.host);
        let outcome = interpreter.finish(proto, &mut out);
        if out.is_cut() {
            out.fail(start, CmdError::WRITE_REPLY_TOO_LONG.as_bytes());
            core.on_reply_cut(id);
        } else if outcome.has_new_error {
            let text = out.get(start + 1..).unwrap_or_default();
            let code = text.split(|c| *c == b' ' || *c == b'\r').next();
            let code = excerpt(code.unwrap_or_default()).into_owned();
            match &code[..] {
                "ERR" => core.stats.count_error("ERR"),
                made_up => core.stats.count_custom_error(made_up),
            }
        }
        self.give_back(kind, interpreter);
    }

    /// Saves the remaining commands of a transaction whose script was suspended.
    pub(crate) fn keep_transaction(&mut self, rest: Vec<OwnedArgv>) {
        if let Some(paused) = &mut self.paused {
            paused.transaction = Some(Rest(rest.into()));
        }
    }

    /// Defers a command's statistics until its suspended script has ended.
    pub(crate) fn measure_later(
        &mut self,
        core: &Core,
        entry: &Entry,
        argv: &[&[u8]],
        took_ns: u64,
    ) {
        let request_bytes = core.observer.request_bytes;
        if let Some(paused) = &mut self.paused {
            paused.measured.push(Measured {
                entry: entry.id,
                argv: keep_argv(&core.engine, argv),
                took_ns,
                request_bytes,
            });
        }
    }

    /// Returns whether the suspended script is waiting for a reply from the control thread or for
    /// debugger input.
    pub(crate) fn is_waiting(&self, core: &Core) -> bool {
        let Some(paused) = self.paused.as_ref().filter(|p| !p.run.is_killed) else {
            return false;
        };
        let script = core.conns.get(ConnId::SCRIPT);
        let caller = core.conns.get(paused.run.caller);
        let is_silent = |c: &Connection| {
            paused.run.awaits == Some(c.input.bytes().len())
                && !c.input.is_over()
                && c.close == Close::Open
        };
        script.is_some_and(|c| matches!(c.state, State::Deferred(_)))
            || !paused.run.is_caller_gone && caller.is_some_and(is_silent)
    }

    /// Returns `true` once, when the script first exceeds `busy-reply-threshold`.
    pub(crate) fn has_become_late(&mut self, core: &Core) -> bool {
        let limit_ms = core.config.size("busy-reply-threshold") as u64;
        let now_ns = core.observer.now_ns();
        let Some(paused) = &mut self.paused else {
            return false;
        };
        let elapsed_ms = now_ns.saturating_sub(paused.run.begun_ns) / 1_000_000;
        if paused.is_late || limit_ms == 0 || elapsed_ms < limit_ms {
            return false;
        }
        paused.is_late = true;
        Scripts::warn(&paused.run, elapsed_ms);
        true
    }

    /// Returns the error for a command that is blocked by the running script, or `None` if the
    /// command should wait.
    pub(crate) fn busy_text(&self) -> Option<&'static str> {
        let paused = self.paused.as_ref()?;
        paused.is_late.then(|| paused.run.program.kind().busy())
    }

    /// Kills the suspended script, even if it has written.
    pub(crate) fn kill_paused(&mut self) {
        if let Some(paused) = &mut self.paused {
            paused.run.is_killed = true;
            paused.interpreter.kill();
        }
    }

    /// On shutdown, kills the script if it has not written or is being debugged.
    pub(crate) fn end_harmless(&mut self) {
        let paused = self.paused.as_ref();
        if paused.is_some_and(|paused| !paused.run.has_written || paused.run.awaits.is_some()) {
            self.kill_paused();
        }
    }

    /// Implements `SCRIPT KILL` and `FUNCTION KILL`.
    pub(crate) fn kill(&mut self, core: &mut Core, id: ConnId, kind: Kind) {
        let text = match &mut self.paused {
            None => "NOTBUSY No scripts in execution right now.",
            Some(paused) if paused.replayed.is_some() => {
                "UNKILLABLE The busy script was sent by a master instance in the context of \
                 replication and cannot be killed."
            }
            Some(paused) if paused.run.has_written => {
                "UNKILLABLE Sorry the script already executed write commands against the dataset. You can either wait \
                 the script termination or kill the server in a hard way using the SHUTDOWN NOSAVE command."
            }
            Some(paused) if paused.run.program.kind() != kind => paused.run.program.kind().busy(),
            Some(paused) => {
                let command = paused.run.program.kind().kill_command();
                tracing::info!("Script killed by user with {command}.");
                self.kill_paused();
                return write::ok(core.out(id));
            }
        };
        core.reply_error(id, text);
    }

    /// Returns whether the disconnected client `id` has a script in progress. If so, its removal is
    /// deferred until the script ends.
    pub(crate) fn outlives(&mut self, id: ConnId) -> bool {
        match &mut self.paused {
            Some(paused) if paused.run.caller == id => {
                paused.run.is_caller_gone = true;
                true
            }
            _ => false,
        }
    }

    /// Returns whether `id` is the connection of a script that can be suspended until the control
    /// thread replies.
    pub(crate) fn may_wait(&self, id: ConnId) -> bool {
        id == ConnId::SCRIPT && self.can_wait
    }

    /// Looks up a script by its SHA-1, or compiles and caches `body`.
    ///
    /// # Errors
    /// Returns the error text if the script is invalid.
    pub(crate) fn known(
        &mut self,
        core: &mut Core,
        sha: [u8; 20],
        body: &[u8],
        pinned: bool,
        may_refuse: bool,
    ) -> Result<Known, String> {
        if pinned {
            self.cache.keep(&sha);
        }
        if let Some(known) = self.cache.find(&sha) {
            return Ok(known);
        }
        let mut interpreter = self.take(Kind::Script, &mut core.rng);
        if may_refuse {
            interpreter.limit_memory(core.host.memory_margin());
        }
        let cache = &mut self.cache;
        let added = cache.add(&mut interpreter, sha, body, pinned);
        self.give_back(Kind::Script, interpreter);
        let (known, evicted) = added?;
        core.stats.evicted_scripts += evicted;
        Ok(known)
    }

    /// Looks up a script for `EVALSHA`. A script received from another node is compiled now.
    pub(crate) fn by_sha(&mut self, core: &mut Core, sha: [u8; 20]) -> Option<Known> {
        self.cache.find(&sha).or_else(|| {
            // A client that gets `NOSCRIPT` sends the text, and then learns that it does not fit.
            let fits = |it: &&[u8]| it.len() <= core.host.room().max(UNCHECKED_BYTES);
            let body = self.cache.body(&sha).filter(fits)?.to_vec();
            self.known(core, sha, &body, false, true).ok()
        })
    }

    /// Reloads the functions if the engine's libraries have changed. Returns `false` if they do not
    /// fit into memory, which is ignored unless `may_refuse` is set.
    #[must_use]
    pub(crate) fn follow_functions(&mut self, core: &mut Core, may_refuse: bool) -> bool {
        core.note_functions_read();
        let libraries = core.engine.catalog.of(Definition::Library);
        if self.loaded.is_current(libraries) {
            return true;
        }
        let mut interpreter = self.take(Kind::Function, &mut core.rng);
        let room = Allowance::new(&*core.host, may_refuse);
        self.loaded.follow(libraries, &mut interpreter, &room);
        self.give_back(Kind::Function, interpreter);
        self.loaded.is_current(libraries)
    }
}

/// Parses the `numkeys` argument. On failure, replies with an error and returns `None`.
pub(crate) fn keys_of_script(
    core: &mut Core,
    id: ConnId,
    argv: &[&[u8]],
    kind: Kind,
) -> Option<usize> {
    let text = match holdfast_resp::parse_i64(argv[2]) {
        None => match kind {
            Kind::Script => "ERR value is not an integer or out of range",
            Kind::Function => "ERR Bad number of keys provided",
        },
        Some(keys) => match usize::try_from(keys) {
            Err(_) => "ERR Number of keys can't be negative",
            Ok(keys) if keys > argv.len() - 3 => {
                "ERR Number of keys can't be greater than number of args"
            }
            Ok(keys) => return Some(keys),
        },
    };
    core.reply_error(id, text);
    None
}

/// Copies the calling client's session state to the pseudo-connection that executes the script's
/// commands.
pub(crate) fn prepare_caller(core: &mut Core, id: ConnId) {
    let Some(c) = core.conns.get(id) else {
        return;
    };
    let (db, user, options) = (c.db, c.auth.user(), c.options);
    let (client, last_write) = (c.id, c.last_write);
    core.conns.script_caller = Some(id);
    let script = core.conns.script();
    (script.db, script.id, script.last_write) = (db, client, last_write);
    script.auth.act_as(user);
    script.options.inherit(options);
    (script.state, script.close) = (State::Ready, Close::Open);
    // Discard any leftover reply that no script waited for.
    script.out.buf.clear();
}

/// Delivers a deferred reply to the script pseudo-connection.
pub(crate) fn on_script_reply(core: &mut Core, bytes: &[u8]) {
    let c = core.conns.script();
    c.state = State::Ready;
    c.out.buf.extend_from_slice(bytes);
}
