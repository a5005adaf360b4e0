//! Forwarded transactions that mix commands for the primary with commands about
//! the client's own connection or node, such as `CLIENT SETNAME` or `CONFIG GET`.
//!
//! The primary executes its part as one transaction while `EXEC` is parked here. If that succeeds,
//! this node executes the other commands and merges both into one reply, in the order of the queue.
//! Commands that the user may no longer execute are also kept here, and answered with an error.

pub(super) mod parts;

use crate::connection::argv::keep_argv;
use crate::connection::forward_queue::{Split, SplitCommand, Target};
use crate::connection::{ConnId, Connection, Wait};
use crate::core::Core;
use crate::executor::Executor;
use crate::forwarding::placement::may_forward_in_transaction;
use crate::forwarding::relay::wait_for_answers;
use crate::transactions;
use holdfast_resp::skip::Skip;
use holdfast_resp::write;
use smallvec::SmallVec;

/// Removes the commands that the primary must not execute from a client's transaction. Returns
/// `None` if there are none.
pub(super) fn split_transaction(ex: &mut Executor, id: ConnId) -> Option<Box<Split>> {
    let (table, is_server) = (ex.core.table, ex.core.settings.mode.is_durable_server());
    let mut multi = ex.core.conns.get_mut(id)?.transaction.take()?;
    let mut queue = Vec::with_capacity(multi.queue.len());
    let mut db = ex.core.conns[id].db;
    multi.queue.retain_mut(|owned| {
        let argv: SmallVec<&[u8], 16> = owned.iter().map(|a| &a[..]).collect();
        let entry = table.find(&argv);
        let is_local = entry.is_some_and(|it| !may_forward_in_transaction(it, is_server));
        let denial = (entry.filter(|_| !is_local))
            .and_then(|entry| ex.forbids_queued(id, entry, &argv, &mut db));
        drop(argv);
        let command = match denial {
            Some(error) => SplitCommand::Denied(error),
            None if is_local => SplitCommand::Local(std::mem::take(owned)),
            None => SplitCommand::Forwarded,
        };
        let is_forwarded = matches!(command, SplitCommand::Forwarded);
        queue.push(command);
        is_forwarded
    });
    let is_split = multi.queue.len() < queue.len();
    ex.core.conns[id].transaction.begin(multi);
    is_split.then(|| {
        Box::new(Split {
            queue,
            reply: Vec::new(),
        })
    })
}

/// Parks `EXEC`, given as `argv`, until the primary has answered its part.
pub(super) fn await_split(core: &mut Core, id: ConnId, argv: &[&[u8]], split: Box<Split>) {
    if let Some(passed) = core
        .conns
        .get_mut(id)
        .and_then(Connection::forward_queue_mut)
    {
        passed.split = Some(split);
        passed.divert_last(Target::Split);
        wait_for_answers(core, id, argv);
    }
}

/// Completes a transaction that was split between this node and the primary. Once the primary
/// has replied, executes the local commands and merges all replies in their original order.
pub(super) fn finish_split(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if ex.core.conns[id].awaits_primary() {
        return wait_for_answers(&mut ex.core, id, argv);
    }
    if ex.scripts.is_paused() {
        return ex.park(id, Wait::Script, keep_argv(&ex.core.engine, argv));
    }
    let passed = ex.core.conns[id].forward_queue_mut();
    let Some(split) = passed.and_then(|passed| passed.split.take()) else {
        return;
    };
    let Some(mut elements) = elements_of(&split.reply) else {
        // The reply is an error, or null because a watched key changed.
        return ex.core.out(id).extend_from_slice(&split.reply);
    };
    let count = split.queue.len();
    write::array(ex.core.out(id), count);
    for command in split.queue {
        match command {
            SplitCommand::Local(argv) => {
                let c = &mut ex.core.conns[id];
                c.transaction.begin_exec(count, c.db);
                ex.core.fx.begin_unit();
                transactions::continue_transaction(ex, id, vec![argv]);
                ex.core.settle_unit();
            }
            SplitCommand::Denied(error) => ex.core.reply_error(id, &error),
            SplitCommand::Forwarded => {
                if let Ok((len, _)) = Skip::default().on_bytes(elements) {
                    let (element, rest) = elements.split_at(len);
                    ex.core.out(id).extend_from_slice(element);
                    elements = rest;
                }
            }
        }
    }
}

/// Returns the encoded elements of a reply, if it is an array.
fn elements_of(reply: &[u8]) -> Option<&[u8]> {
    let is_array = matches!(reply, [b'*', b'0'..=b'9', ..]);
    let end = reply.iter().position(|byte| *byte == b'\n')?;
    is_array.then(|| &reply[end + 1..])
}
