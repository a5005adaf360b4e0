//! Scripts at work: how they begin, what they may do, and how they go on in later turns. See [`crate::scripts`].

use super::script_calls::Access;
use crate::connection::replies::Replies;
use crate::connection::{ConnId, State};
use crate::core::observer::Cost;
use crate::executor::{Executor, ServerFn};
use crate::following::Replayed;
use crate::scripts::running::{keys_of_script, prepare_caller};
use crate::scripts::{
    ALLOW_CROSS_SLOT, ALLOW_OOM, ALLOW_STALE, Kind, Measured, NO_CLUSTER, NO_WRITES, Paused,
    Program, Rest, Run,
};
use crate::texts::MASTER_DOWN;
use holdfast_engine::key_slot;
use holdfast_resp::Proto;
use holdfast_script::{Interpreter, Progress};
use smallvec::SmallVec;

impl Executor {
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
        let Some(keys) = keys_of_script(&mut self.core, id, argv, program.kind()) else {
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
                Some(_) if keys > 0 && !self.core.settings.mode.is_durable_server() => {
                    argv.get(3).map(|key| key_slot(key))
                }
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
        prepare_caller(&mut self.core, id);
        let (keys, args) = argv[3..].split_at(keys);
        let mut interpreter = self.scripts.take(kind, &mut self.core.rng);
        if self.core.conns[id].script_debug.is_on() && kind == Kind::Script && run.may_pause {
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
                self.scripts.end(&mut self.core, id, interpreter, kind);
                self.core.fx.end_unit();
                // The unit's frame is part of what the reply depends on.
                self.core.settle_unit();
            }
            Progress::Suspended => self.pause_script(id, interpreter, run),
        }
    }

    /// Why a script may not run. `flags`: those that it has, if it says. Without them only old data
    /// keep it from running: the commands that it calls are judged one by one.
    fn refuses_script(&self, flags: Option<u8>, is_read_only: bool) -> Option<&'static str> {
        let Some(flags) = flags else {
            return self.is_stale().then_some(MASTER_DOWN);
        };
        if flags & NO_CLUSTER != 0 && self.core.settings.mode.is_cluster() {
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
        if self.memory.is_out_of_memory(&self.core) && flags & (ALLOW_OOM | NO_WRITES) == 0 {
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

    /// The script has had its slice. What came before it may go on.
    #[cold]
    fn pause_script(&mut self, id: ConnId, interpreter: Interpreter, run: Run) {
        let fx = self.core.fx.set_aside();
        // Clients hear now of what has changed before: that is about to be answered. If the script
        // has changed something, that may be among it. They hear of it again at the end.
        self.listeners.caching.broadcast(&mut self.core);
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        c.state = State::Scripting;
        self.scripts.set_aside(Box::new(Paused {
            interpreter,
            run,
            replayed: None,
            was_asking: c.options.asking(),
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
        self.scripts.set_aside(Box::new(Paused {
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
        self.listeners.caching.broadcast(&mut self.core);
    }

    /// A turn with a script that was set aside: another slice, and nothing that looks at the data. Returns whether it has ended.
    pub(crate) fn script_turn(&mut self) -> bool {
        if self.scripts.is_waiting(&self.core) {
            return false;
        }
        if self.core.shard.gated {
            // It may read next what others have written earlier in this turn. What its reply waits
            // for is counted from the log's end, so that has to be behind their effects.
            self.flush_effects();
        }
        let Some(mut paused) = self.scripts.take_paused() else {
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
        self.core.update_tracking();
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
            self.scripts.set_aside(paused);
            if self.scripts.has_become_late(&self.core) {
                // Clients that wait are told so.
                self.retry_parked();
            }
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
            self.core.update_tracking();
            let is_cut_off = paused.run.is_killed;
            self.end_paused_replay(paused.interpreter, replayed, is_cut_off);
            self.go_on_after_script(id);
            return true;
        }
        let start = self.core.conns[id].out.buf.len();
        self.core.current.set_reply_start(start);
        self.core.conns[id].out.put_back(paused.begun);
        let begin = self.core.conns[id].out.buf.len();
        self.scripts.end(
            &mut self.core,
            id,
            paused.interpreter,
            paused.run.program.kind(),
        );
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
        if let Some(again) = self.scripts.paused_mut() {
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
        self.core.update_tracking();
        self.core.settle_unit();
        if let Some(exec) = measured.next() {
            self.observe_script(id, exec, start);
        }
        if self.listeners.caching.is_active() {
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

    fn observe_script(&mut self, id: ConnId, measured: Measured, reply_start: usize) {
        let entry = self.core.table.entry(measured.entry);
        let argv: SmallVec<[&[u8]; 16]> = measured.argv.iter().map(|arg| &arg[..]).collect();
        let reply = self.core.conns.get(id).map(|c| &c.out);
        let bytes = reply.map_or(0, |out| out.bytes_since(reply_start));
        if reply.is_some_and(|out| out.buf.get(reply_start) == Some(&b'-')) {
            self.core.stats.fail_quietly(entry.id);
        }
        let cost = Cost {
            took_ns: measured.took_ns,
            reply_bytes: bytes,
        };
        let followers = self.online_followers();
        self.core
            .observe_unblocked(id, entry, &argv, cost, measured.request_bytes, followers);
        self.core.feed_monitors(id, entry, &argv);
    }

    /// What has waited for the end of a script has its turn.
    fn go_on_after_script(&mut self, id: ConnId) {
        while !self.scripts.is_paused()
            && let Some(message) = self.kept_messages.pop_front()
        {
            self.on_message(message);
        }
        self.core.mark_dirty(id);
        self.resume(id);
        self.retry_parked();
    }
}
