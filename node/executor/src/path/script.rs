//! Starts scripts, checks whether they may run, and suspends and resumes them across turns. See
//! [`crate::scripts`].

use super::script_calls::Access;
use crate::connection::replies::Replies;
use crate::connection::{ConnId, State};
use crate::executor::{Executor, ServerFn};
use crate::scripts::running::{keys_of_script, prepare_caller};
use crate::scripts::{
    ALLOW_CROSS_SLOT, ALLOW_OOM, ALLOW_STALE, Kind, NO_CLUSTER, NO_WRITES, Paused, Program, Run,
};
use crate::texts::MASTER_DOWN;
use crate::upstream::Replayed;
use holdfast_engine::key_slot;
use holdfast_resp::Proto;
use holdfast_script::{Interpreter, Progress};

impl Executor {
    /// Runs a script or function for a client. `argv` is the client's command, with the keys
    /// starting at index 3. `flags` are the script's declared flags, if any. `is_read_only` is set
    /// for the `_RO` commands.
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
            // The slot of the declared keys.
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
        if let Some(reads) = self.core.conns[id].script_reads() {
            reads.begin_script(keys);
        }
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
                // Ending the script may have added an `EXEC` after its writes in the log. The reply
                // must wait until that is committed too.
                self.core.settle_unit();
            }
            Progress::Suspended => self.pause_script(id, interpreter, run),
        }
    }

    /// Returns the error if a script may not run. `flags` are its declared flags, if any. A script
    /// without flags is refused only on a stale replica, and its commands are checked one by one.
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

    /// Executes a server command without a client. Returns its error, if any.
    pub(crate) fn run_without_client(
        &mut self,
        db: u16,
        run: ServerFn,
        argv: &[&[u8]],
    ) -> Option<String> {
        let reply = self.reply_without_client(db, Proto::Resp2, run, argv);
        let error = reply.strip_prefix(b"-")?;
        Some(String::from_utf8_lossy(error).trim_end().to_owned())
    }

    /// Executes a server command without a client and returns its reply. As in a transaction the
    /// command cannot block, since nothing would resume it.
    pub(crate) fn reply_without_client(
        &mut self,
        db: u16,
        proto: Proto,
        run: ServerFn,
        argv: &[&[u8]],
    ) -> Vec<u8> {
        // Use the pseudo-connection on which scripts execute commands. It is free, because no
        // client's script is running.
        let c = self.core.conns.script();
        (c.db, c.proto) = (db, proto);
        let start = c.out.buf.len();
        let outer = self.core.current.set_within(true);
        run(self, ConnId::SCRIPT, argv);
        self.core.current.set_within(outer);
        self.core.conns.script().out.take_since(start).buf
    }

    /// Suspends a script that has used up its time slice, so that earlier commands can be committed
    /// and answered.
    #[cold]
    fn pause_script(&mut self, id: ConnId, interpreter: Interpreter, run: Run) {
        let fx = self.core.fx.set_aside();
        // Send the pending invalidations to `CLIENT TRACKING BCAST` clients now, because earlier
        // writes will be acknowledged while the script is suspended. The invalidations may include
        // keys that the script has changed. Those are sent again when it ends.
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

    /// Suspends a script from the primary's replication stream that has used up its time slice.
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
        // Restore the normal setting for encoding writes. It may have been turned on only for this
        // script.
        self.core
            .fx
            .set_enabled(self.core.shard.journal.wants_effects());
        self.listeners.caching.broadcast(&mut self.core);
    }
}
