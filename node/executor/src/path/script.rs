//! Scripts at work: how they begin, what they may do, and how they go on in later turns. See [`crate::scripts`].

use super::checks::{Caller, Refusal};
use crate::connection::replies::Replies;
use crate::connection::{Close, ConnId, Connection, OwnedArgv, State};
use crate::executor::{Executor, ServerFn};
use crate::following::Replayed;
use crate::scripts::{
    ALLOW_CROSS_SLOT, ALLOW_OOM, ALLOW_STALE, Kind, Known, Measured, NO_CLUSTER, NO_WRITES, Paused,
    Program, Rest, Run, Scripts, flags_with,
};
use crate::seam::ToExecutor;
use crate::table::Entry;
use crate::texts::MASTER_DOWN;
use holdfast_engine::catalog::Kind as Definition;
use holdfast_engine::{Flags, Sinks, key_slot};
use holdfast_resp::{Limits, Parse, Proto, RequestParser, write};
use holdfast_script::{Called, Interpreter, Interrupt, LogLevel, Progress, Server};
use smallvec::SmallVec;

/// A script's access to the server.
struct Access<'a> {
    ex: &'a mut Executor,
    run: &'a mut Run,
}

impl Executor {
    /// What a command may do: for a script or a function that says so itself, what that says.
    #[inline]
    pub(crate) fn flags_of(&self, entry: &Entry, argv: &[&[u8]]) -> Flags {
        match entry.runs_scripts {
            false => entry.spec.flags,
            true => self.flags_of_script(entry, argv),
        }
    }

    fn flags_of_script(&self, entry: &Entry, argv: &[&[u8]]) -> Flags {
        let flags = entry.spec.flags;
        let Some(subject) = argv.get(1) else {
            return flags;
        };
        let says = match entry.spec.name {
            "eval" | "eval_ro" => crate::scripts::flags_in(subject),
            "evalsha" | "evalsha_ro" => crate::scripts::sha_of(subject)
                .and_then(|sha| self.scripts.cache.peek(&sha))
                .and_then(|known| known.flags),
            // What it says now is known once somebody calls it.
            _ if !self
                .scripts
                .loaded
                .is_current(self.core.engine.catalog.of(Definition::Library)) =>
            {
                None
            }
            _ => self.scripts.loaded.find(subject).map(|found| found.flags),
        };
        says.map_or(flags, |says| flags_with(flags, says))
    }

    /// Runs a script or a function for a client, whose command is `argv`: keys from its third argument on. `flags`: those that it
    /// has, if it says; `is_read_only`: it was asked for by a command that does not write.
    pub(crate) fn run_script(
        &mut self,
        id: ConnId,
        argv: &[&[u8]],
        program: Program,
        flags: Option<u8>,
        is_read_only: bool,
    ) {
        let Some(keys) = self.keys_of_script(id, argv, program.kind()) else {
            return;
        };
        if let Some(text) = self.refuses_script(flags, is_read_only) {
            return self.core.reply_error(id, text);
        }
        let has = |flag| flags.is_some_and(|flags| flags & flag != 0);
        let begun_ns = self.core.observer.now_ns();
        let kind = program.kind();
        let mut run = Run {
            program: program.clone(),
            caller: id,
            now: self.core.now,
            begun_ns,
            slice_ns: begun_ns,
            is_read_only: is_read_only || has(NO_WRITES),
            allows_oom: has(ALLOW_OOM),
            crosses_slots: flags.is_none() || has(ALLOW_CROSS_SLOT),
            // That of the keys which the command names.
            slot: match &self.core.shard.routing {
                Some(_) if keys > 0 && !self.passing.is_on => argv.get(3).map(|key| key_slot(key)),
                _ => None,
            },
            has_written: false,
            may_pause: self.large_writes.executing().is_none(),
            is_killed: false,
            awaits: None,
            is_caller_gone: false,
        };
        self.scripts.can_wait = run.may_pause;
        self.scripts.late_now = None;
        self.prepare_caller(id);
        let (keys, args) = argv[3..].split_at(keys);
        let mut interpreter = self.scripts.take(kind, &mut self.core.rng);
        if self.core.conns[id].debugs && kind == Kind::Script && run.may_pause {
            tracing::info!("Holdfast synchronous debugging eval session started");
            interpreter.debug(argv[1]);
        }
        self.core.fx.begin_unit();
        let access = &mut Access {
            ex: self,
            run: &mut run,
        };
        let progress = match &program {
            Program::Script(script, _) => interpreter.start(script, keys, args, access),
            Program::Function(found) => interpreter.start_function(found, keys, args, access),
        };
        match progress {
            Progress::Done => {
                self.end_script(id, interpreter, kind);
                self.core.fx.end_unit();
                // The unit's frame is part of what the reply depends on.
                self.core.settle_unit();
            }
            Progress::Suspended => self.pause_script(id, interpreter, run),
        }
    }

    /// How many keys the command names.
    pub(crate) fn keys_of_script(
        &mut self,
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
        self.core.reply_error(id, text);
        None
    }

    /// Why a script may not run. `flags`: those that it has, if it says. Without them only old data
    /// keep it from running: the commands that it calls are judged one by one.
    fn refuses_script(&self, flags: Option<u8>, is_read_only: bool) -> Option<&'static str> {
        let Some(flags) = flags else {
            return self.is_stale().then_some(MASTER_DOWN);
        };
        if flags & NO_CLUSTER != 0 && self.core.settings.cluster_enabled {
            return Some("ERR Can not run script on cluster, 'no-cluster' flag is set.");
        }
        if flags & ALLOW_STALE == 0 && self.is_stale() {
            return Some(
                "MASTERDOWN Link with MASTER is down, replica-serve-stale-data is set to 'no' and 'allow-stale' flag is not set on the script.",
            );
        }
        if flags & NO_WRITES == 0 {
            if self.refuses_writes_as_copy() {
                return Some("READONLY Can not run script with write flag on readonly replica");
            }
            if is_read_only {
                return Some("ERR Can not execute a script with write flag using *_ro command.");
            }
        }
        if self.is_out_of_memory() && flags & (ALLOW_OOM | NO_WRITES) == 0 {
            return Some(
                "OOM allow-oom flag is not set on the script, can not run it when used memory > 'maxmemory'",
            );
        }
        None
    }

    /// Executes a command that is no data command, and that no client has sent. Returns its error, if there was one.
    pub(crate) fn run_for_nobody(
        &mut self,
        db: u16,
        run: ServerFn,
        argv: &[&[u8]],
    ) -> Option<String> {
        let reply = self.answer_nobody(db, Proto::Resp2, run, argv);
        let error = reply.strip_prefix(b"-")?;
        Some(String::from_utf8_lossy(error).trim_end().to_owned())
    }

    /// The same, with its reply. As in a transaction, it waits for nothing: nobody would go on.
    pub(crate) fn answer_nobody(
        &mut self,
        db: u16,
        proto: Proto,
        run: ServerFn,
        argv: &[&[u8]],
    ) -> Vec<u8> {
        // No client's script runs now, and nobody else uses it.
        let c = self.core.conns.script();
        (c.db, c.proto) = (db, proto);
        let start = c.out.buf.len();
        let outer = self.core.current.set_within(true);
        run(self, ConnId::SCRIPT, argv);
        self.core.current.set_within(outer);
        self.core.conns.script().out.take_since(start).buf
    }

    /// What scripts execute commands with becomes what the client is.
    fn prepare_caller(&mut self, id: ConnId) {
        let Some(c) = self.core.conns.get(id) else {
            return;
        };
        let (db, user, asking, readonly) = (c.db, c.user, c.asking, c.readonly);
        let (no_touch, import_source, durability) = (c.no_touch, c.import_source, c.durability);
        let (client, last_write) = (c.id, c.last_write);
        self.core.conns.script_caller = Some(id);
        let script = self.core.conns.script();
        (script.db, script.user, script.id) = (db, user, client);
        (script.asking, script.readonly) = (asking, readonly);
        (script.no_touch, script.import_source) = (no_touch, import_source);
        (script.durability, script.last_write) = (durability, last_write);
        (script.state, script.close) = (State::Ready, Close::Open);
        // An answer that nobody has waited for any more.
        script.out.buf.clear();
    }

    /// The script has ended: its reply.
    fn end_script(&mut self, id: ConnId, mut interpreter: Interpreter, kind: Kind) {
        let calls = std::mem::take(&mut self.core.conns.script().commands);
        if let Some(c) = self.core.conns.get_mut(id) {
            c.commands += calls;
        }
        if let Some(lines) = interpreter.end_debugging()
            && let Some(c) = self.core.conns.get_mut(id)
        {
            tracing::info!("Holdfast synchronous debugging eval session ended");
            write_lines(&lines, &mut c.out.buf);
            c.debugs = false;
            c.close_when(Close::AfterReplies);
        }
        let mut nowhere = Vec::new();
        let (proto, out) = match self.core.conns.get_mut(id) {
            Some(c) => (c.proto, &mut c.out.buf),
            None => (Proto::Resp2, &mut nowhere),
        };
        let start = out.len();
        let outcome = interpreter.finish(proto, out);
        if outcome.has_new_error {
            let text = out.get(start + 1..).unwrap_or_default();
            let code = text.split(|c| *c == b' ' || *c == b'\r').next();
            let code = String::from_utf8_lossy(code.unwrap_or_default()).into_owned();
            match &code[..] {
                "ERR" => self.core.stats.count_error("ERR"),
                made_up => self.core.stats.count_custom_error(made_up),
            }
        }
        self.scripts.give_back(kind, interpreter);
    }

    /// The script has had its slice. What came before it may go on.
    #[cold]
    fn pause_script(&mut self, id: ConnId, interpreter: Interpreter, run: Run) {
        let fx = self.core.fx.set_aside();
        // Clients hear now of what has changed before: that is about to be answered. If the script
        // has changed something, that may be among it. They hear of it again at the end.
        self.broadcast();
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        c.state = State::Scripting;
        self.scripts.paused = Some(Box::new(Paused {
            interpreter,
            run,
            replayed: None,
            was_asking: c.asking,
            fx,
            begun: c.out.take_since(self.core.current.reply_start()),
            current: self.core.current.set_aside(id),
            measured: Vec::new(),
            transaction: None,
            is_late: false,
        }));
    }

    /// The same for a script that comes from a primary.
    pub(crate) fn pause_replay(&mut self, interpreter: Interpreter, run: Run, replayed: Replayed) {
        self.core.conns.script().state = State::Ready;
        let current = self.core.current.set_aside(run.caller);
        self.scripts.paused = Some(Box::new(Paused {
            interpreter,
            run,
            replayed: Some(replayed),
            was_asking: false,
            fx: self.core.fx.set_aside(),
            current,
            begun: Replies::default(),
            measured: Vec::new(),
            transaction: None,
            is_late: false,
        }));
        // Only the script's own effects may be wanted.
        self.core
            .fx
            .set_enabled(self.core.shard.journal.wants_effects());
        self.broadcast();
    }

    /// What is left of a transaction whose script has been set aside.
    pub(crate) fn keep_transaction(&mut self, rest: Vec<OwnedArgv>) {
        if let Some(paused) = &mut self.scripts.paused {
            paused.transaction = Some(Rest(rest.into()));
        }
    }

    /// A command whose script has been set aside is measured when that has ended.
    pub(crate) fn measure_later(&mut self, entry: &Entry, argv: &[&[u8]], took_ns: u64) {
        let request_bytes = self.core.observer.request_bytes;
        if let Some(paused) = &mut self.scripts.paused {
            paused.measured.push(Measured {
                entry: entry.id,
                argv: argv.iter().map(|arg| Box::from(*arg)).collect(),
                took_ns,
                request_bytes,
            });
        }
    }

    /// A turn with a script that was set aside: another slice, and nothing that looks at the data. Returns whether it has ended.
    pub(crate) fn script_turn(&mut self) -> bool {
        if self.is_script_waiting() {
            return false;
        }
        if self.core.shard.gated {
            // It may read next what others have written earlier in this turn. What its reply waits
            // for is counted from the log's end, so that has to be behind their effects.
            self.flush_effects();
        }
        let Some(mut paused) = self.scripts.paused.take() else {
            return true;
        };
        let id = paused.run.caller;
        let now = self.core.now;
        self.scripts.late_now = paused.is_late.then_some(now);
        let begun_ns = self.core.observer.now_ns();
        // For the script nothing has happened meanwhile.
        self.core.now = paused.run.now;
        std::mem::swap(&mut self.core.fx, &mut paused.fx);
        std::mem::swap(&mut self.core.current, &mut paused.current);
        // Somebody may have begun to watch a key meanwhile.
        self.update_tracking();
        paused.run.slice_ns = begun_ns;
        let (interpreter, run) = (&mut paused.interpreter, &mut paused.run);
        let progress = match &mut paused.replayed {
            Some(replayed) => self.resume_replay(interpreter, run, replayed),
            None => interpreter.resume(&mut Access { ex: self, run }),
        };
        let took_ns = self.core.observer.now_ns().saturating_sub(begun_ns);
        for measured in &mut paused.measured {
            measured.took_ns += took_ns;
        }
        if progress == Progress::Suspended {
            std::mem::swap(&mut self.core.fx, &mut paused.fx);
            std::mem::swap(&mut self.core.current, &mut paused.current);
            self.core.now = now;
            self.scripts.paused = Some(paused);
            self.watch_script();
            return false;
        }
        if let Some(replayed) = paused.replayed.take() {
            self.core.fx.end_unit();
            let unit = std::mem::replace(&mut self.core.fx, paused.fx);
            (self.core.now, self.core.current) = (now, paused.current);
            self.core.fx.take_back(unit);
            self.core
                .fx
                .set_enabled(self.core.shard.journal.wants_effects());
            self.update_tracking();
            let is_cut_off = paused.run.is_killed;
            self.end_paused_replay(paused.interpreter, replayed, is_cut_off);
            self.go_on_after_script(id);
            return true;
        }
        let start = self.core.conns[id].out.buf.len();
        self.core.current.set_reply_start(start);
        self.core.conns[id].out.put_back(paused.begun);
        let begin = self.core.conns[id].out.buf.len();
        self.end_script(id, paused.interpreter, paused.run.program.kind());
        self.core.fx.end_unit();
        self.core.conns[id].state = State::Ready;
        let mut measured = paused.measured.into_iter();
        let entry = measured.as_slice().last();
        let entry = entry.map(|measured| self.core.table.entry(measured.entry));
        if let Some(script) = measured.next() {
            // With `EXEC` behind it, it is a part of that.
            self.core
                .current
                .set_within(!measured.as_slice().is_empty());
            self.observe_script(id, script, begin);
            self.core.current.set_within(false);
        }
        if let Some(Rest(queue)) = paused.transaction {
            self.go_on_with_transaction(id, queue.into());
        }
        let unit = std::mem::replace(&mut self.core.fx, paused.fx);
        self.core.now = now;
        if let Some(again) = &mut self.scripts.paused {
            // Another script of the same transaction. Its unit was taken out of this one.
            debug_assert!(unit.is_empty());
            again.current.join(self.core.current.depends());
            again.measured.extend(measured);
            again.was_asking = paused.was_asking;
            again.run.is_caller_gone = paused.run.is_caller_gone;
            self.core.current = paused.current;
            return false;
        }
        self.core.fx.take_back(unit);
        // Settings may have changed meanwhile.
        self.core
            .fx
            .set_enabled(self.core.shard.journal.wants_effects());
        self.update_tracking();
        self.core.settle_unit();
        if let Some(exec) = measured.next() {
            self.observe_script(id, exec, start);
        }
        if self.caching.is_active() {
            self.after_tracked_command(id, entry);
        }
        self.after_command(id, start, paused.was_asking);
        self.core.current = paused.current;
        if paused.run.is_caller_gone {
            self.on_closed(id);
        }
        self.go_on_after_script(id);
        true
    }

    /// Whether a script waits: for an answer of the control thread, or for who debugs it.
    pub(crate) fn is_script_waiting(&self) -> bool {
        let Some(paused) = self.scripts.paused.as_ref().filter(|p| !p.run.is_killed) else {
            return false;
        };
        let script = self.core.conns.get(ConnId::SCRIPT);
        let caller = self.core.conns.get(paused.run.caller);
        let is_silent = |c: &Connection| {
            paused.run.awaits == Some(c.query.len()) && !c.input_over && c.close == Close::Open
        };
        script.is_some_and(|c| matches!(c.state, State::Deferred(_)))
            || !paused.run.is_caller_gone && caller.is_some_and(is_silent)
    }

    /// The answer for a script, or for whom else waits for it.
    pub(crate) fn on_script_reply(&mut self, bytes: &[u8]) {
        let c = self.core.conns.script();
        c.state = State::Ready;
        c.out.buf.extend_from_slice(bytes);
    }

    fn observe_script(&mut self, id: ConnId, measured: Measured, reply_start: usize) {
        let entry = self.core.table.entry(measured.entry);
        let argv: SmallVec<[&[u8]; 16]> = measured.argv.iter().map(|arg| &arg[..]).collect();
        let reply = self.core.conns.get(id).map(|c| &c.out);
        let bytes = reply.map_or(0, |out| out.bytes_since(reply_start));
        if reply.is_some_and(|out| out.buf.get(reply_start) == Some(&b'-')) {
            self.core.stats.fail_quietly(entry.id);
        }
        let (took_ns, request) = (measured.took_ns, measured.request_bytes);
        self.observe_unblocked(id, entry, &argv, took_ns, request, bytes);
        self.feed_monitors(id, entry, &argv);
    }

    /// What has waited for the end of a script has its turn.
    fn go_on_after_script(&mut self, id: ConnId) {
        while !self.scripts.is_paused()
            && let Some(message) = self.scripts.messages.pop_front()
        {
            self.on_message(message);
        }
        self.core.mark_dirty(id);
        self.resume(id);
        self.retry_parked();
    }

    /// Whether a command may be executed while a script is set aside.
    #[cold]
    pub(crate) fn lets_pass(&self, entry: &Entry) -> bool {
        let never_late = self.core.config.size("busy-reply-threshold") == 0;
        self.scripts.lets_pass(entry, never_late)
    }

    /// Tells others when a script runs for too long.
    fn watch_script(&mut self) {
        let limit_ms = self.core.config.size("busy-reply-threshold") as u64;
        let now_ns = self.core.observer.now_ns();
        let Some(paused) = &mut self.scripts.paused else {
            return;
        };
        let elapsed_ms = now_ns.saturating_sub(paused.run.begun_ns) / 1_000_000;
        if paused.is_late || limit_ms == 0 || elapsed_ms < limit_ms {
            return;
        }
        paused.is_late = true;
        Scripts::warn(&paused.run, elapsed_ms);
        // They are told so.
        self.retry_parked();
    }

    /// What a client is told whose command may not be executed while a script runs. `None`: it is to wait.
    pub(crate) fn busy_text(&self) -> Option<&'static str> {
        let paused = self.scripts.paused.as_ref()?;
        paused.is_late.then(|| paused.run.program.kind().busy())
    }

    /// Keeps a message until the script that runs has ended, if it cannot be taken before.
    pub(crate) fn keep_message(&mut self, message: ToExecutor) -> Option<ToExecutor> {
        if !self.scripts.is_paused() {
            return Some(message);
        }
        match message {
            ToExecutor::Request { now: true, .. }
            | ToExecutor::Read { now: true, .. }
            | ToExecutor::Wake
            | ToExecutor::Durable { .. }
            | ToExecutor::Publish { .. }
            | ToExecutor::Reply { .. }
            | ToExecutor::Passing(_)
            | ToExecutor::Exit => return Some(message),
            // Nothing may be saved in the midst of it.
            ToExecutor::Shutdown { .. } => self.end_harmless_script(),
            // Only the newest counts.
            ToExecutor::Routing(_) => {
                let last = self.scripts.messages.back_mut();
                if let Some(last @ ToExecutor::Routing(_)) = last {
                    *last = message;
                    return None;
                }
            }
            ToExecutor::Request { .. } | ToExecutor::Read { .. } => {}
            #[cfg(any(test, madsim))]
            ToExecutor::Visit(_) => {}
        }
        self.scripts.messages.push_back(message);
        None
    }

    /// Has the script that runs end, whatever it has done.
    pub(crate) fn kill_paused_script(&mut self) {
        if let Some(paused) = &mut self.scripts.paused {
            paused.run.is_killed = true;
            paused.interpreter.kill();
        }
    }

    /// The process is to end: a script that has written nothing, or is debugged, ends before.
    pub(crate) fn end_harmless_script(&mut self) {
        let paused = self.scripts.paused.as_ref();
        if paused.is_some_and(|paused| !paused.run.has_written || paused.run.awaits.is_some()) {
            self.kill_paused_script();
        }
    }

    /// `SCRIPT KILL` and `FUNCTION KILL`.
    pub(crate) fn kill_script(&mut self, id: ConnId, kind: Kind) {
        let text = match &mut self.scripts.paused {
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
                self.kill_paused_script();
                return write::ok(self.core.out(id));
            }
        };
        self.core.reply_error(id, text);
    }

    /// A client is gone whose script has not ended: it goes when that has. Whether that is so.
    pub(crate) fn outlives(&mut self, id: ConnId) -> bool {
        match &mut self.scripts.paused {
            Some(paused) if paused.run.caller == id => {
                paused.run.is_caller_gone = true;
                true
            }
            _ => false,
        }
    }

    /// Whether a connection is that of a script which can be set aside until the control thread has answered.
    pub(crate) fn may_script_wait(&self, id: ConnId) -> bool {
        id == ConnId::SCRIPT && self.scripts.can_wait
    }

    /// Finds a script that came with `EVAL`, or compiles it.
    ///
    /// # Errors
    /// What is wrong with it.
    pub(crate) fn known_script(
        &mut self,
        sha: [u8; 20],
        body: &[u8],
        for_good: bool,
    ) -> Result<Known, String> {
        if for_good {
            self.scripts.cache.keep(&sha);
        }
        if let Some(known) = self.scripts.cache.find(&sha) {
            return Ok(known);
        }
        let mut interpreter = self.scripts.take(Kind::Script, &mut self.core.rng);
        let cache = &mut self.scripts.cache;
        let added = cache.add(&mut interpreter, sha, body, for_good);
        self.scripts.give_back(Kind::Script, interpreter);
        let (known, evicted) = added?;
        self.core.stats.evicted_scripts += evicted;
        Ok(known)
    }

    /// Functions are those of the present keyspace from now on.
    pub(crate) fn follow_functions(&mut self) {
        self.core.note_functions_read();
        if self
            .scripts
            .loaded
            .is_current(self.core.engine.catalog.of(Definition::Library))
        {
            return;
        }
        let mut interpreter = self.scripts.take(Kind::Function, &mut self.core.rng);
        let loaded = &mut self.scripts.loaded;
        loaded.follow(
            self.core.engine.catalog.of(Definition::Library),
            &mut interpreter,
        );
        self.scripts.give_back(Kind::Function, interpreter);
    }
}

/// Of one word for the debugger.
const DEBUG_BYTES_MAX: usize = 1 << 20;

/// What the debugger shows.
fn write_lines(lines: &[Vec<u8>], out: &mut Vec<u8>) {
    write::array(out, lines.len());
    for line in lines {
        write::simple(out, &String::from_utf8_lossy(line));
    }
}

impl Access<'_> {
    /// Whether the script may execute a command.
    fn judge(&mut self, entry: &'static Entry, argv: &[&[u8]]) -> Result<(), Box<Refusal>> {
        let (ex, run) = (&mut *self.ex, &mut *self.run);
        let id = ConnId::SCRIPT;
        ex.permits(Caller::Script(run), id, entry, argv)?;
        let flags = entry.spec.flags;
        // It cannot be stopped in the middle.
        if !run.has_written {
            let denied = match run.allows_oom {
                true => Flags::WRITE,
                false => Flags::WRITE.and(Flags::DENYOOM),
            };
            let has = |flag| flags.has(flag) && denied.has(flag);
            if let Some(text) = ex.cannot_take(true, has) {
                return Err(Box::new(Refusal::State(text)));
            }
        }
        ex.scripts.has_written = run.has_written;
        if !ex.core.is_alone() {
            let routing = ex.core.shard.routing.clone();
            let slot = ex
                .place(routing.as_deref(), id, entry, argv)
                .map_err(|elsewhere| Refusal::of_script(elsewhere, &entry.full_name))?;
            if let Some(slot) = slot.filter(|_| !run.crosses_slots)
                && *run.slot.get_or_insert(slot) != slot
            {
                return Err(Box::new(Refusal::OtherSlot));
            }
        }
        run.has_written |= flags.has(Flags::WRITE);
        Ok(())
    }
}

impl Server for Access<'_> {
    fn call(
        &mut self,
        argv: &[&[u8]],
        call: holdfast_script::Call,
        reply: &mut Vec<u8>,
    ) -> Result<Called, String> {
        let table = self.ex.core.table;
        let found = table.find(argv);
        let judged = match found {
            Some(entry) if !entry.subs.is_empty() && argv.len() > 1 => {
                let (name, sub) = (&entry.full_name, String::from_utf8_lossy(argv[1]));
                let upper = name.to_ascii_uppercase();
                Err(format!(
                    "-ERR unknown subcommand '{sub}'. Try {upper} HELP."
                ))
            }
            Some(entry) => match self.judge(entry, argv) {
                Ok(()) => Ok(entry),
                Err(refusal) => Err(self.ex.core.worded(&refusal.for_script()).into_owned()),
            },
            None => Err("Unknown command called from script".into()),
        };
        let ex = &mut *self.ex;
        let entry = judged.inspect_err(|text| {
            let code = text
                .strip_prefix('-')
                .map_or("ERR", |text| text.split(' ').next().unwrap_or_default());
            ex.core.stats.count_error(code);
            if let Some(entry) = found {
                ex.core.stats.reject(entry.id);
            }
        })?;
        let c = ex.core.conns.script();
        c.proto = match call.resp3 {
            true => Proto::Resp3,
            false => Proto::Resp2,
        };
        std::mem::swap(&mut c.out.buf, reply);
        let outer = ex.core.current.set_within(true);
        // What a shard's log has applies everywhere: it must have all.
        if !ex.core.shard.gated {
            ex.core.fx.set_sinks(Sinks {
                file: call.to_file,
                replicas: call.to_replicas,
            });
        }
        ex.core.engine.set_in_script(true);
        ex.run(ConnId::SCRIPT, entry, argv, false);
        ex.core.engine.set_in_script(false);
        ex.core.fx.set_sinks(Sinks::ALL);
        ex.core.current.set_within(outer);
        std::mem::swap(&mut ex.core.conns.script().out.buf, reply);
        if ex.tracking {
            ex.deliver_events();
        }
        Ok(match ex.core.conns.script().state {
            State::Deferred(_) => Called::Pending,
            _ => Called::Answered,
        })
    }

    fn answer(&mut self, reply: &mut Vec<u8>) -> bool {
        let c = self.ex.core.conns.script();
        let is_there = matches!(c.state, State::Ready);
        if is_there {
            reply.append(&mut c.out.buf);
        }
        is_there
    }

    fn show(&mut self, lines: Vec<Vec<u8>>) {
        let mut bytes = Vec::new();
        write_lines(&lines, &mut bytes);
        let id = self.run.caller;
        self.ex.core.append_free(id, &bytes);
        // They are no part of the script's reply.
        if let Some(c) = self.ex.core.conns.get(id) {
            self.ex.core.current.set_reply_start(c.out.buf.len());
        }
    }

    fn next_command(&mut self) -> Option<Vec<Vec<u8>>> {
        self.run.awaits = None;
        let gone = Some(Vec::new());
        let Some(c) = self.ex.core.conns.get_mut(self.run.caller) else {
            return gone;
        };
        if c.close != Close::Open || c.input_over || self.run.is_caller_gone {
            return gone;
        }
        let limits = Limits {
            bulk_bytes_max: DEBUG_BYTES_MAX,
            authenticated: true,
        };
        let mut parser = RequestParser::new();
        match parser.parse(&c.query, &limits) {
            Ok(Parse::Command { consumed }) => {
                let words = (0..parser.argc()).map(|i| parser.span(&c.query, i).to_vec());
                let words = words.collect();
                c.query.drain(..consumed);
                Some(words)
            }
            Ok(Parse::Empty { consumed }) => {
                c.query.drain(..consumed);
                self.run.awaits = Some(c.query.len());
                None
            }
            Ok(Parse::Incomplete { .. }) => {
                self.run.awaits = Some(c.query.len());
                None
            }
            Err(_) => gone,
        }
    }

    fn may_execute(&mut self, argv: &[&[u8]]) -> Option<bool> {
        let table = self.ex.core.table;
        let entry = table.find(argv)?;
        if !entry.subs.is_empty() && argv.len() > 1 {
            return None;
        }
        Some(self.ex.would_permit(ConnId::SCRIPT, entry, argv))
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
