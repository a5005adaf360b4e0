//! The `SAVE`, `BGSAVE` and `BGREWRITEAOF` commands.

use super::snapshots::{backup_refusal, begin_background_save, save_now};
use crate::connection::ConnId;
use crate::executor::Executor;
use crate::persistence::aof::lifecycle::begin_rewrite;
use crate::rows::*;
use crate::texts::LOADING;
use holdfast_resp::write;

/// Error for operations on RDB or append-only files that do not apply under `durability quorum`.
pub(crate) const KEPT_BY_LOG: &str =
    "ERR Under durability quorum, data is persisted in the shard's log";
const NO_DATA: &str = "ERR A witness keeps no data";

/// Whether this node has data to save. A witness has none.
fn has_data(ex: &Executor) -> bool {
    ex.persist.is_enabled() || ex.core.shard.journal.slots().is_some()
}

fn save(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    if !has_data(ex) {
        return ex.core.reply_error(id, NO_DATA);
    }
    if let Some(text) = backup_refusal(ex) {
        return ex.core.reply_error(id, &text);
    }
    // A blocked member of a durable shard would lose its leadership, and could not learn that the
    // writes in the file are committed. There, only the client waits.
    let blocks = ex.persist.is_enabled();
    // As in Valkey, an RDB transfer to replicas counts as a background save.
    if ex.persist.is_saving() || blocks && ex.replicas.transfer().is_some() {
        return ex
            .core
            .reply_error(id, "ERR Background save already in progress");
    }
    if ex.upstream.awaits_file() {
        return ex.core.reply_error(id, LOADING);
    }
    if blocks && save_now(ex).is_ok() {
        write::ok(ex.core.out(id));
    } else if !blocks && begin_background_save(ex).is_ok() {
        ex.persist.client = Some(ex.core.await_answer(id));
    } else {
        ex.core.reply_error(id, "ERR");
    }
}

fn bgsave(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if !has_data(ex) {
        return ex.core.reply_error(id, NO_DATA);
    }
    let may_wait = match argv[1..] {
        [] => false,
        [word] if word.eq_ignore_ascii_case(b"schedule") => true,
        [word] if word.eq_ignore_ascii_case(b"cancel") => return cancel(ex, id),
        _ => return ex.core.reply_error(id, "ERR syntax error"),
    };
    if let Some(text) = backup_refusal(ex) {
        return ex.core.reply_error(id, &text);
    }
    if ex.upstream.awaits_file() {
        return ex.core.reply_error(id, LOADING);
    }
    if ex.persist.is_saving() {
        ex.core
            .reply_error(id, "ERR Background save already in progress");
    } else if ex.core.is_executing_transaction() || may_wait && ex.aof.rewriting().is_some() {
        ex.persist.schedule();
        tracing::info!(
            "Background saving scheduled {}",
            match may_wait {
                true => "due to user request",
                false => "to run after transaction execution",
            }
        );
        write::simple(ex.core.out(id), "Background saving scheduled");
    } else if begin_background_save(ex).is_ok() {
        write::simple(ex.core.out(id), "Background saving started");
    } else {
        ex.core.reply_error(id, "ERR");
    }
}

fn cancel(ex: &mut Executor, id: ConnId) {
    if ex.persist.is_saving() {
        tracing::info!("Background saving will be aborted due to user request");
        ex.persist.cancel_background_save(&mut ex.core, &mut ex.aof);
        write::simple(ex.core.out(id), "Background saving cancelled");
    } else if ex.persist.unschedule() {
        tracing::info!("Scheduled background saving will be cancelled due to user request");
        write::simple(ex.core.out(id), "Scheduled background saving cancelled");
    } else {
        ex.core.reply_error(
            id,
            "ERR Background saving is currently not in progress or scheduled",
        );
    }
}

fn bgrewriteaof(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    if !ex.persist.is_enabled() {
        return ex.core.reply_error(id, KEPT_BY_LOG);
    }
    if ex.aof.rewriting().is_some() {
        ex.core.reply_error(
            id,
            "ERR Background append only file rewriting already in progress",
        );
    } else if ex.persist.is_saving() || ex.core.is_executing_transaction() || !ex.aof.settles_soon()
    {
        ex.aof.schedule();
        // An explicit request bypasses the backoff from earlier failures.
        ex.aof.forget_failures();
        tracing::info!("Background append only file rewriting scheduled.");
        write::simple(
            ex.core.out(id),
            "Background append only file rewriting scheduled",
        );
    } else if begin_rewrite(ex).is_ok() {
        write::simple(
            ex.core.out(id),
            "Background append only file rewriting started",
        );
    } else {
        ex.core.reply_error(
            id,
            "ERR Can't execute an AOF background rewriting. Please check the server logs for more information.",
        );
    }
}

/// The command table entries for this module.
pub(crate) const COMMANDS: &[ServerCommand] = &Group::Server.commands([
    Row::command("bgrewriteaof", 1, bgrewriteaof)
        .policy(Runs::Local, AtProxy::AllShards(Merge::Same), Repeat::Never)
        .flags("admin noscript no_async_loading")
        .docs("1.0.0", "O(1)")
        .summary("Rewrites the append-only file in the background."),
    Row::command("save", 1, save)
        .policy(Runs::Local, AtProxy::AllShards(Merge::Same), Repeat::Safe)
        .flags("admin noscript no_multi no_async_loading")
        .docs("1.0.0", "O(N)")
        .summary("Saves the data. A plain node blocks all clients meanwhile."),
    Row::command("bgsave", -1, bgsave)
        .policy(Runs::Local, AtProxy::AllShards(Merge::Same), Repeat::Never)
        .flags("admin noscript no_async_loading")
        .args("[(SCHEDULE@3.2.2 | CANCEL@8.1.0)<operation>]")
        .docs("1.0.0", "O(1)")
        .summary("Saves the data in the background."),
]);
