//! Transaction commands: `MULTI`, `EXEC`, `DISCARD`, `WATCH` and `UNWATCH`.

use crate::connection::{ConnId, Multi};
use crate::executor::Executor;
use crate::rows::*;
use crate::texts::{NESTED_MULTI, NESTED_WATCH};
use holdfast_engine::commands::conditions::{CHECK_EXEC, exec_keys};
use holdfast_resp::write;

fn multi(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    if ex.core.conns[id].transaction.is_open() {
        return ex.core.reply_error(id, NESTED_MULTI);
    }
    let c = &mut ex.core.conns[id];
    let multi = Multi {
        db: c.db,
        ..Multi::default()
    };
    c.transaction.begin(Box::new(multi));
    write::ok(ex.core.out(id));
}

fn exec(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    super::exec::exec(ex, id, argv);
}

fn discard(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    if !ex.core.conns[id].transaction.is_open() {
        return ex.core.reply_error(id, "ERR DISCARD without MULTI");
    }
    super::exec::discard(ex, id);
    write::ok(ex.core.out(id));
}

fn watch(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if ex.core.conns[id].transaction.is_open() {
        return ex.core.reply_error(id, NESTED_WATCH);
    }
    ex.core.conns[id].transaction.on_watch_command();
    // If a watched key has already changed, `EXEC` will fail anyway, so skip the new keys.
    if !ex.core.conns[id].transaction.is_watch_broken() {
        for key in &argv[1..] {
            ex.watchers.watch(&mut ex.core, id, key);
        }
    }
    // The reply cannot wait for the writes of a busy script, which are not in the log yet.
    if ex.core.shard.gated && ex.scripts.has_unlogged_writes() {
        ex.core.conns[id].transaction.break_watch();
    }
    ex.core.note_watched(id, &argv[1..]);
    write::ok(ex.core.out(id));
    ex.on_watched(id, &argv[1..]);
    ex.forwarding.report_state(&ex.core, id);
}

fn unwatch(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    ex.watchers.unwatch(&mut ex.core, id);
    ex.forwarding.end_watches(&mut ex.core, id);
    write::ok(ex.core.out(id));
}

/// The command table entries for this module.
pub(crate) const COMMANDS: &[ServerCommand] = &Group::Transactions.commands([
    Row::command("multi", 1, multi)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("noscript loading stale fast no_multi allow_busy not_queued")
        .docs("1.2.0", "O(1)")
        .summary("Begins a transaction."),
    Row::command("exec", -1, exec)
        .policy(Runs::Primary, AtProxy::Local, Repeat::Safe)
        .flags(
            "noscript loading stale skip_commandlog no_mandatory_keys not_queued executes_queue \
             ends_transaction",
        )
        .keys(CHECK_EXEC.spec.keys)
        .find_keys(exec_keys)
        .args(
            "[(IFEQ={key:key value}<ifeq> | IFNE={key:key#1 value}<ifne> | NX=nx-key:key#2 | \
             XX=xx-key:key#3)<condition>...@9.2.0]",
        )
        .docs("1.2.0", "")
        .summary("Executes the transaction if all conditions hold."),
    Row::command("discard", 1, discard)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("noscript loading stale fast allow_busy not_queued ends_transaction")
        .docs("2.0.0", "O(N)")
        .summary("Drops the transaction."),
    Row::command("watch", -2, watch)
        .policy(Runs::Primary, AtProxy::Forward, Repeat::Safe)
        .flags("noscript loading stale fast no_multi allow_busy awaits_busy not_queued watches")
        .keys(&[keys_from(1, "RO")])
        .args("key:key...")
        .docs("2.2.0", "O(1)")
        .summary("Watches keys, aborting the next transaction if any of them changes."),
    Row::command("unwatch", 1, unwatch)
        .policy(Runs::Local, AtProxy::Local, Repeat::Safe)
        .in_transaction(InTransaction::Forwarded)
        .flags("noscript loading stale fast allow_busy")
        .docs("2.2.0", "O(1)")
        .summary("Ends WATCH."),
]);
