//! Starts scripts, checks whether they may run, and suspends and resumes them across turns. See
//! [`crate::scripts`].

use crate::connection::replies::Replies;
use crate::connection::{ConnId, State};
use crate::core::Core;
use crate::executor::{Executor, ServerFn};
use crate::scripts::calls::Access;
use crate::scripts::running::{keys_of_script, prepare_caller};
use crate::scripts::{
    ALLOW_CROSS_SLOT, ALLOW_OOM, ALLOW_STALE, Kind, NO_CLUSTER, NO_WRITES, Paused, Program,
    Replayed, Run,
};
use crate::texts::MASTER_DOWN;
use holdfast_engine::key_slot;
use holdfast_resp::Proto;
use holdfast_script::{Interpreter, Interrupt, Progress};

impl Run {
    /// Starts a run that has no restrictions.
    pub fn new(core: &Core, program: Program, caller: ConnId, may_pause: bool) -> Run {
        let begun_ns = core.observer.now_ns();
        Run {
            program,
            caller,
            now: core.now,
            begun_ns,
            slice_ns: begun_ns,
            is_read_only: false,
            allows_oom: true,
            crosses_slots: true,
            slot: None,
            has_written: false,
            may_pause,
            is_killed: false,
            awaits: None,
            is_caller_gone: false,
        }
    }

    /// Suspends the script if it has used up its time slice.
    pub fn interrupt(&self, ex: &Executor) -> Interrupt {
        let took_ns = ex.core.observer.now_ns().saturating_sub(self.slice_ns);
        match took_ns >= ex.scripts.slice_ns() && self.may_pause {
            true => Interrupt::Suspend,
            false => Interrupt::Continue,
        }
    }
}

/// Runs a script or function for a client. `argv` is the client's command, with the keys
/// starting at index 3. `flags` are the script's declared flags, if any. `is_read_only` is set
/// for the `_RO` commands.
pub(super) fn run_script(
    ex: &mut Executor,
    id: ConnId,
    argv: &[&[u8]],
    program: Program,
    flags: Option<u8>,
    is_read_only: bool,
) {
    let Some(keys) = keys_of_script(&mut ex.core, id, argv, program.kind()) else {
        return;
    };
    if let Some(text) = refuses_script(ex, flags, is_read_only) {
        return ex.core.reply_error(id, text);
    }
    let has = |flag| flags.is_some_and(|flags| flags & flag != 0);
    let (kind, may_pause) = (program.kind(), ex.large_writes.executing().is_none());
    let mut run = Run {
        is_read_only: is_read_only || has(NO_WRITES),
        allows_oom: has(ALLOW_OOM),
        crosses_slots: flags.is_none() || has(ALLOW_CROSS_SLOT),
        // The slot of the declared keys.
        slot: match &ex.core.shard.routing {
            Some(_) if keys > 0 && !ex.core.settings.mode.is_durable_server() => {
                argv.get(3).map(|key| key_slot(key))
            }
            _ => None,
        },
        ..Run::new(&ex.core, program.clone(), id, may_pause)
    };
    ex.scripts.can_wait = run.may_pause;
    ex.scripts.late_now = None;
    prepare_caller(&mut ex.core, id);
    let (keys, args) = argv[3..].split_at(keys);
    if let Some(reads) = ex.core.conns[id].script_reads() {
        reads.begin_script(keys);
    }
    let mut interpreter = ex.scripts.take_limited(kind, &mut ex.core);
    if ex.core.conns[id].script_debug.is_on() && kind == Kind::Script && run.may_pause {
        tracing::info!("Holdfast synchronous debugging eval session started");
        interpreter.debug(argv[1]);
    }
    ex.core.fx.begin_unit();
    let access = &mut Access { ex, run: &mut run };
    let progress = match &program {
        Program::Script(script, _) => interpreter.start(script, keys, args, access),
        Program::Function(found) => interpreter.start_function(found, keys, args, access),
    };
    match progress {
        Progress::Done => {
            ex.scripts.end(&mut ex.core, id, interpreter, kind);
            ex.core.fx.end_unit();
            // Ending the script may have added an `EXEC` after its writes in the log. The reply
            // must wait until that is committed too.
            ex.core.settle_unit();
        }
        Progress::Suspended => pause_script(ex, id, interpreter, run),
    }
}

/// Returns the error if a script may not run. `flags` are its declared flags, if any. A script
/// without flags is refused only on a stale replica, and its commands are checked one by one.
fn refuses_script(ex: &Executor, flags: Option<u8>, is_read_only: bool) -> Option<&'static str> {
    let Some(flags) = flags else {
        return ex.is_stale().then_some(MASTER_DOWN);
    };
    if flags & NO_CLUSTER != 0 && ex.core.settings.mode.is_cluster() {
        return Some("ERR Can not run script on cluster, 'no-cluster' flag is set.");
    }
    if flags & ALLOW_STALE == 0 && ex.is_stale() {
        return Some(
            "MASTERDOWN Link with MASTER is down, replica-serve-stale-data is set to 'no' and 'allow-stale' flag is not set on the script.",
        );
    }
    if flags & NO_WRITES == 0 {
        if ex.refuses_writes_as_copy() {
            return Some("READONLY Can not run script with write flag on readonly replica");
        }
        if is_read_only {
            return Some("ERR Can not execute a script with write flag using *_ro command.");
        }
    }
    if ex.memory.is_out_of_memory(&ex.core) && flags & (ALLOW_OOM | NO_WRITES) == 0 {
        return Some(
            "OOM allow-oom flag is not set on the script, can not run it when used memory > 'maxmemory'",
        );
    }
    None
}

/// Executes a server command without a client. Returns its error, if any.
pub(crate) fn run_without_client(
    ex: &mut Executor,
    db: u16,
    run: ServerFn,
    argv: &[&[u8]],
) -> Option<String> {
    let reply = reply_without_client(ex, db, Proto::Resp2, run, argv);
    let error = reply.strip_prefix(b"-")?;
    Some(String::from_utf8_lossy(error).trim_end().to_owned())
}

/// Executes a server command without a client and returns its reply. As in a transaction the
/// command cannot block, since nothing would resume it.
pub(crate) fn reply_without_client(
    ex: &mut Executor,
    db: u16,
    proto: Proto,
    run: ServerFn,
    argv: &[&[u8]],
) -> Vec<u8> {
    // Use the pseudo-connection on which scripts execute commands. It is free, because no
    // client's script is running.
    let c = ex.core.conns.script();
    (c.db, c.proto) = (db, proto);
    let start = c.out.buf.len();
    let outer = ex.core.current.set_within(true);
    run(ex, ConnId::SCRIPT, argv);
    ex.core.current.set_within(outer);
    ex.core.conns.script().out.take_since(start).buf
}

/// Suspends a script that has used up its time slice, so that earlier commands can be committed
/// and answered.
#[cold]
fn pause_script(ex: &mut Executor, id: ConnId, interpreter: Interpreter, run: Run) {
    let fx = ex.core.fx.set_aside();
    // Send the pending invalidations to `CLIENT TRACKING BCAST` clients now, because earlier
    // writes will be acknowledged while the script is suspended. The invalidations may include
    // keys that the script has changed. Those are sent again when it ends.
    ex.caching.broadcast(&mut ex.core);
    let Some(c) = ex.core.conns.get_mut(id) else {
        return;
    };
    c.state = State::Scripting;
    ex.scripts.set_aside(Box::new(Paused {
        interpreter,
        run,
        replayed: None,
        was_asking: c.options.asking(),
        fx,
        begun: c.out.take_since(ex.core.current.reply_start()),
        current: ex.core.current.set_aside(id),
        measured: Vec::new(),
        transaction: None,
        is_late: false,
    }));
}

/// Suspends a script from the primary's replication stream that has used up its time slice.
pub(crate) fn pause_replay(
    ex: &mut Executor,
    interpreter: Interpreter,
    run: Run,
    replayed: Replayed,
) {
    ex.core.conns.script().state = State::Ready;
    let current = ex.core.current.set_aside(run.caller);
    ex.scripts.set_aside(Box::new(Paused {
        interpreter,
        run,
        replayed: Some(replayed),
        was_asking: false,
        fx: ex.core.fx.set_aside(),
        current,
        begun: Replies::default(),
        measured: Vec::new(),
        transaction: None,
        is_late: false,
    }));
    // Restore the normal setting for encoding writes. It may have been turned on only for this
    // script.
    (ex.core.fx).set_enabled(ex.core.shard.journal.wants_effects());
    ex.caching.broadcast(&mut ex.core);
}
