//! Transactions of a durable server's client that mix commands for the primary with commands about
//! the client's own connection or node, such as `CLIENT SETNAME` or `CONFIG GET`.
//!
//! The primary executes its part as one transaction while `EXEC` is parked here. If that succeeds,
//! this node executes the other commands and merges both into one reply, in the order of the queue.

use crate::connection::forward_queue::Split;
use crate::connection::{ConnId, Connection};
use crate::executor::Executor;
use crate::forwarding::placement::may_forward_in_transaction;
use crate::forwarding::relay::wait_for_answers;
use holdfast_resp::skip::Skip;
use holdfast_resp::write;
use smallvec::SmallVec;

impl Executor {
    /// Removes the locally executed commands from a client's transaction. Returns `None` if there
    /// are none.
    pub(super) fn split_transaction(&mut self, id: ConnId) -> Option<Box<Split>> {
        let (table, is_server) = (self.core.table, self.core.settings.mode.is_durable_server());
        let multi = self.core.conns.get_mut(id)?.transaction.multi_mut()?;
        let is_local = |argv: &[Box<[u8]>]| {
            let argv: SmallVec<[&[u8]; 16]> = argv.iter().map(|a| &a[..]).collect();
            (table.find(&argv))
                .is_some_and(|entry| !may_forward_in_transaction(table, entry, is_server))
        };
        if !multi.queue.iter().any(|argv| is_local(argv)) {
            return None;
        }
        let mut split = Box::<Split>::default();
        for argv in std::mem::take(&mut multi.queue) {
            if is_local(&argv) {
                split.queue.push(Some(argv));
            } else {
                split.queue.push(None);
                multi.queue.push(argv);
            }
        }
        Some(split)
    }

    /// Parks `EXEC`, given as `argv`, until the primary has answered its part.
    pub(super) fn await_split(&mut self, id: ConnId, argv: &[&[u8]], split: Box<Split>) {
        if let Some(passed) = self
            .core
            .conns
            .get_mut(id)
            .and_then(Connection::forward_queue_mut)
        {
            passed.split = Some(split);
            wait_for_answers(&mut self.core, id, argv);
        }
    }

    /// Continues the parked `EXEC`.
    pub(super) fn finish_split(&mut self, id: ConnId, argv: &[&[u8]]) {
        if self.core.conns[id].awaits_primary() {
            return wait_for_answers(&mut self.core, id, argv);
        }
        if self.scripts.is_paused() {
            return self.park(id, argv.iter().map(|a| Box::from(*a)).collect());
        }
        let passed = self.core.conns[id].forward_queue_mut();
        let Some(split) = passed.and_then(|passed| passed.split.take()) else {
            return;
        };
        let Some(mut elements) = elements_of(&split.reply) else {
            // The reply is an error, or null because a watched key changed. If no primary answered,
            // it is empty and the client already has its error.
            return self.core.out(id).extend_from_slice(&split.reply);
        };
        write::array(self.core.out(id), split.queue.len());
        for local in split.queue {
            if let Some(argv) = local {
                self.core.fx.begin_unit();
                self.continue_transaction(id, vec![argv]);
                self.core.settle_unit();
            } else if let Ok((len, _)) = Skip::default().on_bytes(elements) {
                let (element, rest) = elements.split_at(len);
                self.core.out(id).extend_from_slice(element);
                elements = rest;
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
