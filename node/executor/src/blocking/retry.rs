//! Re-executes the commands of blocked clients when their keys become ready, and answers them when
//! they time out.

use crate::acl::refusal::Caller;
use crate::blocking::{AcksWanted, BlockedClients};
use crate::caching::invalidation::end_caching_choice;
use crate::connection::{Close, ConnId, Connection, State, Wait};
use crate::core::Core;
use crate::core::observer::Cost;
use crate::core::output_limits::output_len_max;
use crate::executor::Executor;
use crate::persistence;
use crate::texts::UNBLOCKED;
use holdfast_engine::{Call, Flags, Mode, Outcome, Type, Wakes, key_slot};
use holdfast_resp::ReplyWriter;
use holdfast_resp::write;
use smallvec::SmallVec;

/// Number of blocked clients served per step, which keeps a step well below a millisecond.
const SERVED_PER_STEP: usize = 128;
/// Output after which a step ends, so that it is sent or limited before more is added.
const STEP_BYTES_MAX: usize = 2 << 20;

/// Returns whether a `WAIT` or `WAITAOF` is satisfied, and the reply with the current counts.
pub(crate) fn acks_received(ex: &Executor, wanted: AcksWanted) -> (bool, Vec<u8>) {
    let mut copies = ex.core.shard.journal.copies(wanted.upto) as i64;
    let mut here = 0;
    let mut answer = Vec::new();
    if wanted.on_disk {
        // In a durable shard, an acknowledgement already means that the data is on disk.
        (here, copies) = match ex.core.shard.gated {
            true => (
                i64::from(ex.core.shard.journal.is_on_disk(wanted.upto)),
                copies,
            ),
            false => persistence::aof_acks(ex, wanted.upto),
        };
        write::array(&mut answer, 2);
        write::int(&mut answer, here);
    }
    write::int(&mut answer, copies);
    (
        copies >= wanted.count && here >= i64::from(wanted.here),
        answer,
    )
}

/// Answers the clients whose `WAIT` or `WAITAOF` is now satisfied.
pub(crate) fn serve_acks(ex: &mut Executor) {
    for (id, wanted) in ex.blocked.due_acks(ex.core.now.mono_ms()) {
        let (is_there, reply) = acks_received(ex, wanted);
        if is_there {
            ex.blocked.unblock_with(&mut ex.core, id, &reply);
        }
    }
}

/// Serves up to `SERVED_PER_STEP` blocked clients whose keys have become ready. If more remain,
/// other commands wait until they have been served too ([`BlockedClients::is_serving`]).
pub(crate) fn serve_ready(ex: &mut Executor) {
    // A long script that is suspended between time slices has only partly applied its writes,
    // so no other command may run.
    if ex.scripts.is_paused() || !ex.core.may_resume() {
        return;
    }
    let mut bytes = 0;
    for _ in 0..SERVED_PER_STEP {
        let Some(id) = ex.blocked.next_served(&mut ex.core) else {
            return;
        };
        if ex.core.budget.holds_too_much {
            ex.blocked.delay_served();
        } else if let Some(found) = ex.blocked.served_type(&ex.core) {
            let output = |ex: &Executor| ex.core.conns.get(id).map_or(0, |c| c.out.buf.len());
            let before = output(ex);
            try_serve(ex, id, found);
            bytes += output(ex).saturating_sub(before);
        }
        if bytes > STEP_BYTES_MAX {
            break;
        }
    }
    ex.blocked.hold_others();
}

/// Re-executes a blocked client's command if it waits for a key in this state. `ready` is the
/// key's type, or `None` if the key is absent.
///
/// Does nothing during a repair, when some keys hold uncommitted values. All keys are signaled
/// when it ends.
fn try_serve(ex: &mut Executor, id: ConnId, ready: Option<Type>) {
    if ex.repair.is_some() || ex.blocked.readers.contains(id) {
        return;
    }
    // Skip a closing client, which would pop an element and never receive it.
    let Some(c) = ex.core.conns.get(id).filter(|c| c.close == Close::Open) else {
        return;
    };
    let State::Blocked(blocked) = &c.state else {
        return;
    };
    let (wanted, wakes) = (blocked.wanted, blocked.wakes);
    let argv = blocked.argv.clone();
    let argv: SmallVec<&[u8], 16> = argv.iter().map(|a| &a[..]).collect();
    let table = ex.core.table;
    let Some(entry) = table.find(&argv) else {
        return;
    };
    let crate::table::Run::Data(command) = entry.run else {
        return;
    };
    if ready != wanted && matches!(wakes, Wakes::OnValue | Wakes::OnValueChange) {
        return;
    }
    if let Err(refusal) = ex.permits(Caller::Woken, id, entry, &argv) {
        return ex
            .blocked
            .refuse(&mut ex.core, id, entry, &refusal.for_client());
    }
    let Some(State::Blocked(blocked)) = ex.core.conns.get(id).map(|c| &c.state) else {
        return;
    };
    let writes = command.spec.flags.has(Flags::WRITE);
    let wait = if ex.core.pause.is_some() && ex.is_paused(id, entry, &argv) {
        Some(Wait::Pause)
    } else if writes && ex.aof.awaits_base(&ex.core) {
        Some(Wait::AppendOnlyFile)
    } else {
        (writes && ex.core.are_leaving(&blocked.keys)).then_some(Wait::Route)
    };
    if let Some(wait) = wait {
        if let Some(argv) = ex.blocked.take_command(&mut ex.core, id) {
            ex.park(id, wait, argv);
        }
        return;
    }
    ex.core.settle_group();
    ex.core.observer.start();
    ex.core.refresh_time();
    // Expired keys must not be deleted on a replica, or by a read that is currently not allowed
    // to write.
    let keeps = ex.core.role().is_copy() || !writes && ex.read_must_not_write(command, &argv);
    let Some(c) = ex.core.conns.get_mut(id) else {
        return;
    };
    let start = c.out.buf.len();
    let before = ex.core.fx.len();
    ex.core.current.take_depends();
    let begin_ns = ex.core.observer.at_ns();
    let mode = if keeps { Mode::Replica } else { Mode::Primary };
    let own_words = match ex.core.shard.gated {
        true => table.own_words(entry.id, &argv),
        false => None,
    };
    let len_max = output_len_max(&ex.core.settings, c);
    let mut call = Call {
        argv: own_words.as_deref().unwrap_or(&argv),
        db: c.db,
        slot: None,
        proto: c.proto,
        now_ms: ex.core.now.unix_ms(),
        mode,
        may_block: true,
        rng: &mut ex.core.rng,
        reply: ReplyWriter::new(&mut c.out.buf, len_max, &ex.core.host),
        blobs: None,
        fx: &mut ex.core.fx,
    };
    let outcome = ex.core.engine.execute(command, &mut call);
    let is_cut = call.reply.is_cut();
    match outcome {
        Outcome::Block(block) => {
            ex.blocked.schedule_retry(&ex.core, id, block.wakes);
            return ex.core.gate_expired(before);
        }
        Outcome::Done => {}
        Outcome::Failed => ex.core.stats.fail(entry.id, &c.out.buf[start..]),
    }
    let reply_bytes = c.out.buf.len() - start;
    if is_cut {
        c.out.truncate(start);
        ex.core.on_reply_cut(id);
    }
    let took_ns = ex.core.observer.lap(begin_ns);
    if let Some(blocked) = ex.blocked.stop_waiting(&mut ex.core, id) {
        if let Some(c) = ex.core.conns.get_mut(id).filter(|_| blocked.is_silent) {
            c.out.truncate(start);
        }
        let took_ns = took_ns + blocked.took_ns;
        let request_bytes = blocked.request_bytes;
        let (cost, replicas) = (
            Cost {
                took_ns,
                reply_bytes,
            },
            ex.online_replicas(),
        );
        ex.core
            .observe_unblocked(id, entry, &argv, cost, request_bytes, replicas);
    }
    if ex.core.shard.gated {
        ex.core.note_dependence(id, command, &argv, before);
        ex.core.gate_reply(id, start);
    } else {
        ex.note_position(id);
    }
    if ex.core.engine.lists_keys() {
        ex.after_listened(id, command, &argv);
        end_caching_choice(&mut ex.core, id);
    }
    ex.pubsub.deliver_events(&mut ex.core, &mut ex.forwarding);
    ex.notify_changes(None);
    ex.core.fx.clear_touched();
    ex.core.mark_dirty(id);
    ex.core.postponed.unblock(id);
}

/// Re-executes the commands whose retry is due, and unblocks the clients that have timed out.
pub(crate) fn expire_waiting(ex: &mut Executor) {
    if !ex.scripts.is_paused() && ex.blocked.signal_retries(&mut ex.core) {
        serve_ready(ex);
    }
    let now = ex.core.now.mono_ms();
    while let Some((at, id)) = ex.blocked.first_due(now) {
        // A reader of the change stream times out only after it has read the log to its end.
        if ex.blocked.readers.contains(id)
            || ex.blocked.defer_deadline(&ex.core, at, id)
            || !ex.unblock_as_timeout(id)
        {
            ex.blocked.drop_deadline(at, id);
        }
    }
    ex.resume_unblocked();
}

/// Re-executes the blocked commands that wait for a key in a slot matching `is_gone`, so that
/// their clients are redirected or get an error.
pub(crate) fn rerun_blocked(ex: &mut Executor, is_gone: impl Fn(u16) -> bool) {
    let waits = |keys: &[Box<[u8]>]| keys.iter().any(|key| is_gone(key_slot(key)));
    let ids: Vec<ConnId> = ex
        .core
        .conns
        .iter()
        .filter(|c| matches!(&c.state, State::Blocked(b) if waits(&b.keys)))
        .map(|c| c.conn)
        .collect();
    for id in ids {
        ex.rerun_blocked_command(id);
    }
}

/// Ends a command that is blocked on this node, as `CLIENT UNBLOCK` does. Returns whether the
/// client had one.
pub(crate) fn unblock_on_request(ex: &mut Executor, id: ConnId, with_error: bool) -> bool {
    match with_error {
        true => (ex.blocked).unblock_with(&mut ex.core, id, UNBLOCKED),
        false => ex.unblock_as_timeout(id),
    }
}

impl BlockedClients {
    pub(crate) fn unblock_quietly_if(
        &mut self,
        core: &mut Core,
        id: ConnId,
        f: impl FnOnce(&mut Connection) -> bool,
    ) {
        if core.conns.get_mut(id).is_some_and(f) {
            self.unblock_quietly(core, id);
            core.mark_dirty(id);
        }
    }
}
