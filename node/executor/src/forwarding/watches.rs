//! Carries the watches of a forwarded client over to its next session, which may be on another
//! primary. See `docs/internals/forwarding.md`.

use crate::acl::{Access, may_run};
use crate::connection::{ConnId, DurabilityChoice};
use crate::core::Core;
use crate::executor::Executor;
use crate::forwarding::frames::{self, Invalid, Kind, WatchMark};

/// Reports a forwarded client's `WATCH` to its node, ahead of the reply, which must be
/// complete.
pub(crate) fn send_watch_marks(ex: &mut Executor, id: ConnId, keys: &[&[u8]]) -> Option<()> {
    let core = &mut ex.core;
    // A client that does not wait for commits may read a value that is then rolled back.
    let c =
        (core.conns.get_mut(id)).filter(|c| c.options.durability() != DurabilityChoice::Async)?;
    let (db, client) = (c.db, c.forwarded_client_mut()?);
    let ticket = client.recording.as_ref()?.id.ticket;
    let (session, command) = (client.session, client.begun - 1);
    let (link, journal) = (client.link, &core.shard.journal);
    let (shard, mut position) = (journal.slots()?.shard(), journal.durable());
    let receipts = &journal.shard_state()?.receipts;
    let may_write = journal.refusal(true).is_none()
        && !core.is_standby()
        && core.pause().is_none()
        && !core.shard.served.is_paused()
        && !ex.scripts.is_paused();
    let starts_history = !receipts.is_any_watching() && may_write;
    if !receipts.is_watching(ticket) {
        core.shard.recorder.mark_watching(ticket);
    }
    if starts_history {
        // The members' histories start after the entry with the mark. End that entry here, and
        // hold the reply until it is committed. Further `WATCH` commands share it meanwhile.
        position = match ex.forwarding.history_start {
            Some((marked, start)) if marked == ticket && start > position => start,
            _ => {
                ex.append_to_stream(&[b"PING"]);
                ex.core.executed_position()
            }
        };
        ex.forwarding.history_start = Some((ticket, position));
        ex.core.current.note_read(position);
    }
    let (core, out) = (&mut ex.core, ex.forwarding.forwarder_out(link)?);
    frames::put(out, Kind::Watched, session, |out| {
        out.extend_from_slice(&command.to_le_bytes());
        for key in keys {
            let existed = core.key_exists(db, key);
            WatchMark {
                shard,
                position,
                db,
                existed,
                key,
            }
            .encode(out);
        }
    });
    Some(())
}

/// Handles a `Rewatch` frame. Watches the keys again, or makes the next `EXEC` fail if they may
/// have changed.
pub(super) fn on_rewatch(ex: &mut Executor, id: ConnId, rest: &[u8]) -> Result<(), Invalid> {
    let marks = WatchMark::decode_all(rest)?;
    // If a script is suspended, its earlier writes are in the history, and its later ones break
    // the restored watches.
    let is_intact = may_watch(&mut ex.core, &ex.access, id, &marks) && are_intact(ex, &marks);
    let Some(c) = ex.core.conns.get_mut(id) else {
        return Ok(());
    };
    if !is_intact {
        c.transaction.break_watch();
        return Ok(());
    }
    let selected = c.db;
    for mark in marks {
        ex.core.conns[id].db = mark.db;
        ex.watchers.watch(&mut ex.core, id, mark.key);
    }
    ex.core.conns[id].db = selected;
    Ok(())
}

/// A restricted proxy could otherwise learn of keys that its users may not access.
fn may_watch(core: &mut Core, access: &Access, id: ConnId, marks: &[WatchMark<'_>]) -> bool {
    if !core
        .conns
        .forwarded_client(id)
        .is_some_and(|it| it.link.is_restricted())
    {
        return true;
    }
    let user = access.users.get(core.conns[id].auth.user());
    let permits = |it: &WatchMark<'_>| {
        user.is_some_and(|user| may_run(core, user, it.db, &[b"WATCH", it.key]))
    };
    marks.iter().all(permits)
}

fn are_intact(ex: &mut Executor, marks: &[WatchMark<'_>]) -> bool {
    ex.notify_changes(None);
    let core = &mut ex.core;
    let oldest = marks.iter().map(|it| it.position).min();
    let (Some(history), Some(oldest)) = (ex.watchers.history(), oldest) else {
        return false;
    };
    let journal = &core.shard.journal;
    let (shard, durable) = (journal.slots().map(|it| it.shard()), journal.durable());
    history.are_unchanged(marks.iter().map(|it| (it.db, it.key)), oldest)
        && marks.iter().all(|it| {
            Some(it.shard) == shard
                && it.position <= durable
                && it.db < core.settings.databases
                // An expired key may not have been deleted yet.
                && core.key_exists(it.db, it.key) == it.existed
        })
}
