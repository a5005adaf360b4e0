//! Transaction execution and state (`MULTI`, `EXEC`, `WATCH`).

use crate::acl::refusal::Caller;
use crate::connection::argv::shared_buffers;
use crate::connection::deferred_transaction::{Depends, InTurn};
use crate::connection::{Close, ConnId, Connection, OwnedArgv, State};
use crate::core::Core;
use crate::core::input_limits::cannot_parse;
use crate::executor::Executor;
use crate::memory::margin;
use crate::table::{Entry, Run};
use crate::transactions::watchers::{Watchers, watched_key_expired};
use holdfast_engine::commands::conditions::CHECK_EXEC;
use holdfast_engine::{CmdError, Flags};
use holdfast_resp::write;
use smallvec::SmallVec;
use std::collections::{BTreeSet, VecDeque};

/// Drops the queue of a transaction that `EXEC` will abort. This precedes checks such as
/// routing, so that the client gets the real reason for the abort.
pub(crate) fn drop_aborted_queue(core: &mut Core, id: ConnId) {
    if let Some(c) = core.conns.get_mut(id)
        && c.transaction.is_doomed()
        && let Some(multi) = c.transaction.multi_mut()
    {
        // The effects buffer may hold references to large arguments of the queued commands.
        // Clear them, because the queue is about to be freed.
        core.fx.set_logged(Vec::new());
        (multi.queue, multi.bytes) = (Vec::new(), 0);
    }
}

/// Executes the queued commands. Their writes are logged and replicated atomically.
pub(super) fn exec(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let Some(c) = ex.core.conns.get_mut(id) else {
        return;
    };
    let Some(mut multi) = c.transaction.take() else {
        return ex.core.reply_error(id, "ERR EXEC without MULTI");
    };
    let (proto, db) = (c.proto, c.db);
    let broken = c.transaction.is_watch_broken() || watched_key_expired(&mut ex.core, id);
    ex.watchers.unwatch(&mut ex.core, id);
    if multi.aborted || broken {
        // The effects buffer may hold references to large arguments of the queued commands.
        // Clear them, because the queue is about to be freed.
        ex.core.fx.set_logged(Vec::new());
    }
    if multi.aborted {
        return ex.core.reply_error(
            id,
            "EXECABORT Transaction discarded because of previous errors.",
        );
    }
    if broken {
        return write::null_array(ex.core.out(id), proto);
    }
    if argv.len() > 1 && !conditions_hold(ex, id, argv) {
        ex.core.fx.set_logged(Vec::new());
        // The check may have deleted an expired key. A large write's entry is encoded against
        // the queue that was logged in advance.
        if let Some(logged) = ex.large_writes.executing() {
            logged.queue = multi.queue;
        }
        return;
    }
    write::array(ex.core.out(id), multi.queue.len());
    // A transaction with `CLUSTER` commands may have to wait for the control thread between
    // commands. That is allowed only if none of its commands touches data, so that nothing
    // needs to be atomic.
    let is_plain = |entry: &Entry| {
        let others = Flags::WRITE.and(Flags::BLOCKING);
        let has_data = entry.runs_scripts || entry.spec.flags.has_any(others);
        matches!(entry.run, Run::Server(_)) && !has_data
    };
    let in_turn = |argv: &OwnedArgv| {
        let argv: SmallVec<&[u8], 16> = argv.iter().map(|a| &a[..]).collect();
        ex.core.table.find(&argv).is_some_and(is_plain)
    };
    let asks_cluster = |argv: &OwnedArgv| {
        let asks = [&b"cluster"[..], b"debug"];
        asks.iter().any(|name| argv[0].eq_ignore_ascii_case(name))
    };
    let asks_cluster = ex.core.settings.mode.is_cluster() && multi.queue.iter().any(asks_cluster);
    if asks_cluster && multi.queue.iter().all(in_turn) {
        return exec_sequentially(ex, id, multi.queue.into());
    }
    ex.core.conns[id]
        .transaction
        .begin_exec(multi.queue.len(), db);
    ex.core.fx.begin_unit();
    let queue = continue_transaction(ex, id, std::mem::take(&mut multi.queue));
    if ex.scripts.is_paused() {
        return;
    }
    // Ending the transaction may have added an `EXEC` after its writes in the log. The reply
    // must wait until that is committed too.
    ex.core.settle_unit();
    if let Some(logged) = ex.large_writes.executing() {
        logged.queue = queue;
    }
}

/// Evaluates the conditions of `EXEC`, and writes its reply unless they all hold. They run as a
/// data command, so that expiry and the wait for uncommitted writes apply as to any read.
fn conditions_hold(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) -> bool {
    let entry = ex
        .core
        .table
        .find_logged(argv)
        .expect("EXEC is being executed");
    // The earlier ACL check applied to the database that a queued `SELECT` names, but the
    // conditions read the current one.
    if let Err(refusal) = ex.permits(Caller::Exec, id, entry, argv) {
        ex.reject(id, entry, &refusal.for_client());
        return false;
    }
    let start = ex.core.out(id).len();
    ex.run_data(id, entry, CHECK_EXEC, argv, false);
    let Some(reply) = ex.core.conns[id].out.buf.get(start..) else {
        return false;
    };
    if reply.starts_with(b"-") {
        ex.core.stats.note_error(reply);
    }
    reply.is_empty()
}

/// Executes a transaction's commands, and then closes the group in which their writes are
/// logged atomically. If one of them is a script that gets suspended, the remaining commands
/// wait for it. Returns the commands that were executed.
pub(crate) fn continue_transaction(
    ex: &mut Executor,
    id: ConnId,
    mut queue: Vec<OwnedArgv>,
) -> Vec<OwnedArgv> {
    ex.core.current.set_within(true);
    ex.show_drafts_of(id);
    // As in Valkey, published messages are sent after the transaction.
    ex.core.control.hold();
    let mut at = 0;
    while let Some(argv) = queue.get(at) {
        at += 1;
        let start = ex.core.conns.get(id).map_or(0, |c| c.out.buf.len());
        ex.core.engine.offer(shared_buffers(argv));
        execute_queued(ex, id, argv);
        ex.core.engine.withdraw();
        if !ex.core.bound_output(id) {
            // The client is closed, but its transaction runs to the end.
            ex.core.conns[id].out.truncate(start);
        }
        if ex.scripts.is_paused() {
            ex.scripts.keep_transaction(queue.split_off(at));
            ex.hide_drafts();
            ex.core.current.set_within(false);
            ex.core.control.release();
            return queue;
        }
        ex.pubsub.deliver_events(&mut ex.core, &mut ex.forwarding);
    }
    ex.hide_drafts();
    ex.core.current.set_within(false);
    ex.core.control.release();
    ex.core.fx.end_unit();
    if let Some(c) = ex.core.conns.get_mut(id)
        && c.transaction.end_exec() != c.db
    {
        c.out.next_changes_db = ex.core.shard.gated;
        ex.forwarding.report_state(&ex.core, id);
    }
    queue
}

fn execute_queued(ex: &mut Executor, id: ConnId, argv: &OwnedArgv) {
    let argv: SmallVec<&[u8], 16> = argv.iter().map(|a| &a[..]).collect();
    match ex.core.table.find(&argv) {
        // The ACL rules may have changed since the command was queued.
        Some(entry) => match ex.permits(Caller::Exec, id, entry, &argv) {
            Ok(())
                if margin::stops_queued(&ex.core, entry)
                    || cannot_parse(&ex.core, entry, &argv) =>
            {
                ex.core.reply_error(id, CmdError::NO_MEMORY_TEXT);
            }
            Ok(()) => ex.run(id, entry, &argv, false),
            Err(refusal) => {
                ex.core.reply_error(id, &refusal.for_exec());
                // A forwarded client's own node has allowed the command, and would assume the
                // wrong database if it recovered this reply.
                if entry.selects_db()
                    && let Some(c) = ex.core.conns.get_mut(id)
                    && c.is_forwarded_client()
                {
                    c.close_when(Close::AfterReplies);
                }
            }
        },
        None => ex.core.reply_error(id, "ERR unknown command"),
    }
}

/// Executes a transaction that has `CLUSTER` commands and no data commands, as admin tools
/// send. Most of these commands are answered by the control thread, so they run one after
/// another, and other clients' commands may run in between.
///
/// Slot changes at the start of the transaction are an exception, and are sent to the control
/// thread together. This is for `valkey-cli --cluster fix`, which deletes a slot and adds it
/// again with the next command. If other nodes saw only the deletion, a node that is importing
/// the slot would claim it, and the keys here would be deleted.
fn exec_sequentially(ex: &mut Executor, id: ConnId, mut queue: VecDeque<OwnedArgv>) {
    let first = ex.core.next_deferred;
    let changes = count_slot_changes(ex, id, &queue);
    ex.core.control.gather();
    for argv in queue.drain(..changes) {
        execute_queued(ex, id, &argv);
    }
    ex.core.control.send_gathered();
    loop {
        if let Some(c) = ex.core.conns.get_mut(id)
            && let State::Deferred(last) = c.state
        {
            c.in_turn = Some(Box::new(InTurn {
                queue,
                earlier: first..last,
                ..InTurn::default()
            }));
            return;
        }
        let Some(argv) = queue.pop_front() else {
            return;
        };
        execute_queued(ex, id, &argv);
    }
}

/// Returns how many slot changes at the start of a transaction can be sent to the control
/// thread together. Under `durability quorum` this is 0, because each must commit before the
/// next.
fn count_slot_changes(ex: &mut Executor, id: ConnId, queue: &VecDeque<OwnedArgv>) -> usize {
    if ex.core.settings.mode.is_durable() {
        return 0;
    }
    let is_change = |argv: &&OwnedArgv| {
        let argv: SmallVec<&[u8], 16> = argv.iter().map(|a| &a[..]).collect();
        let found = ex.core.table.find(&argv);
        // Without Raft these need no commit, so the control thread answers them immediately.
        let change = found.filter(|entry| entry.spec.flags.has(Flags::CHANGES_SLOTS));
        // Stop at a refused command, whose immediate error would overtake the earlier replies.
        change.is_some_and(|entry| ex.permits(Caller::Exec, id, entry, &argv).is_ok())
    };
    queue.iter().take_while(is_change).count()
}

/// Continues a sequential transaction (see `exec_sequentially`) after one of its commands was
/// answered.
pub(crate) fn continue_sequential_exec(ex: &mut Executor, id: ConnId) {
    while let Some(c) = ex.core.conns.get_mut(id)
        && matches!(c.state, State::Ready)
        && let Some(whole) = &mut c.in_turn
    {
        let is_open = c.close == Close::Open;
        match whole.queue.pop_front() {
            Some(argv) if is_open => ex.execute_owned(id, &argv),
            _ => end_sequential_exec(ex, id),
        }
        ex.core.mark_dirty(id);
    }
}

/// Completes a sequential transaction once all its commands are answered.
fn end_sequential_exec(ex: &mut Executor, id: ConnId) {
    let Some(c) = ex.core.conns.get_mut(id) else {
        return;
    };
    let Some(whole) = c.in_turn.take() else {
        return;
    };
    let start = c.out.buf.len();
    if let Some(error) = whole.lost {
        c.out.buf.extend_from_slice(error);
        if whole.changes_db {
            c.close_when(Close::AfterReplies);
        }
        ex.core.current.resume(Depends::default());
    } else {
        ex.core.current.resume(whole.depends);
        c.out.put_back(whole.begun);
        c.out.next_changes_db = whole.changes_db;
    }
    for (message, needs, kind) in whole.pushes {
        ex.core.current.keep_push(message, needs, kind);
    }
    ex.after_command(id, start, false);
}

/// Discards a client's transaction and watches.
pub(crate) fn discard(ex: &mut Executor, id: ConnId) {
    // The effects buffer may hold references to large arguments of the queued commands. Clear
    // them, because the queue is about to be freed.
    ex.core.fx.set_logged(Vec::new());
    if let Some(c) = ex.core.conns.get_mut(id) {
        c.transaction.take();
    }
    ex.watchers.unwatch(&mut ex.core, id);
    ex.forwarding.end_watches(&mut ex.core, id);
}

/// Returns the number of watched keys, including those that local clients watch on other nodes.
pub(crate) fn watched_keys(core: &Core, watchers: &Watchers) -> usize {
    let elsewhere = core.conns.iter().flat_map(Connection::watched_elsewhere);
    let elsewhere: BTreeSet<_> = elsewhere.collect();
    watchers.len() + elsewhere.len()
}

impl Watchers {
    /// Makes `EXEC` fail for clients that watch keys in the slots that `moves` selects. Used for
    /// slots that have moved away or are starting to be imported, whose keys can change on another
    /// node.
    pub(crate) fn break_watches_in(&self, core: &mut Core, moves: impl Fn(u16) -> bool) {
        self.break_in(&mut core.conns, moves);
    }
}
