//! `Connection` accessors for forwarding state, used by the command path.

use super::Connection;
use super::forward_queue::lane::Effect;
use super::forward_queue::{ForwardQueue, LOST};
use super::forwarded_client::{Asked, ForwardedClient};
use super::replies::Replies;
use super::script_reads::ScriptReads;
use super::side::Side;
use crate::journal::JournalPos;

impl Connection {
    pub(crate) fn passed(&self) -> Option<&ForwardQueue> {
        match self.forwarding.as_deref() {
            Some(Side::Client(passed)) => Some(passed),
            _ => None,
        }
    }

    pub(crate) fn forward_queue_mut(&mut self) -> Option<&mut ForwardQueue> {
        match self.forwarding.as_deref_mut() {
            Some(Side::Client(passed)) => Some(passed),
            _ => None,
        }
    }

    /// Returns the keys that the client watches on another node.
    pub(crate) fn watched_elsewhere(&self) -> impl Iterator<Item = &(u16, Box<[u8]>)> {
        self.passed().into_iter().flat_map(|it| &it.watched)
    }

    /// Returns the number of watched keys, local and remote.
    pub(crate) fn watched_keys(&self) -> usize {
        self.transaction.watched().len() + self.passed().map_or(0, |it| it.watched.len())
    }

    /// Returns whether another node is executing a blocking command for this client.
    pub(crate) fn waits_elsewhere(&self) -> bool {
        let lane = self.passed().and_then(ForwardQueue::blocking_lane);
        lane.is_some_and(|it| it.sent > 0)
    }

    /// Returns whether any forwarded command is awaiting the primary's reply.
    #[inline]
    pub fn awaits_primary(&self) -> bool {
        self.forwarding.is_some() && self.passed().is_some_and(ForwardQueue::awaits_answers)
    }

    /// Returns whether a forwarded command such as `ACL DELUSER` is unanswered, and no blocking
    /// command is.
    pub(crate) fn awaits_administration(&self) -> bool {
        let lanes = self.passed().into_iter().flat_map(|it| &it.lanes);
        let mut commands = lanes.flat_map(|it| &it.commands);
        commands.clone().any(|it| it.effect == Effect::Administers) && !commands.any(|it| it.blocks)
    }

    /// If forwarded commands are outstanding, moves the local output written after offset `start`
    /// so that it follows their replies.
    pub(crate) fn hold_until_replies(&mut self, start: usize) {
        if self.awaits_primary() && self.out.bytes_since(start) > 0 {
            let said = self.out.take_since(start);
            self.queue_after_replies(said);
        }
    }

    /// Queues local output to follow all outstanding replies.
    pub(crate) fn queue_after_replies(&mut self, said: Replies) {
        if let Some(passed) = self.forward_queue_mut() {
            passed.tell_behind(said);
        }
    }

    /// Records that this node has published a message for the client.
    pub(crate) fn note_published(&mut self) {
        let new = || Box::new(Side::Client(ForwardQueue::default()));
        if let Side::Client(passed) = &mut **self.forwarding.get_or_insert_with(new) {
            passed.has_published_here = true;
        }
    }

    pub(crate) fn note_stale(&mut self, key: Option<&[u8]>) {
        if let Some(passed) = self.forward_queue_mut() {
            passed.note_stale(key);
        }
    }

    /// Called when this node becomes the primary. Updates `last_write`, the position that `WAIT`
    /// uses, to account for writes that this client forwarded to the previous primary. `position`
    /// is the current end of this node's write stream.
    ///
    /// If the last such write was acknowledged without waiting for the quorum, it is marked as
    /// lost, because the previous primary may not have replicated it.
    pub(crate) fn take_over_writes(&mut self, position: JournalPos) {
        let Some(passed) = self.forward_queue_mut() else {
            return;
        };
        let has_written = passed.wrote().is_some();
        let is_in_doubt = passed.lanes.iter().any(|it| it.async_write_at.is_some());
        passed.forget_write();
        if is_in_doubt {
            self.last_write = LOST;
        } else if has_written {
            // `WAIT` must cover the forwarded write.
            self.last_write = self.last_write.max(position);
        }
    }

    /// Returns whether a reply has been partially relayed. No pushed message may be inserted until
    /// it is complete.
    pub(crate) fn is_within_answer(&self) -> bool {
        self.forwarding.is_some() && self.passed().is_some_and(ForwardQueue::is_within_reply)
    }
}

impl Connection {
    pub(crate) fn forwarded_client_mut(&mut self) -> Option<&mut ForwardedClient> {
        match self.forwarding.as_deref_mut() {
            Some(Side::ForwardedClient(forwarded_client)) => Some(forwarded_client),
            _ => None,
        }
    }

    /// Returns the record of undeclared reads, if this is a forwarded client with tracking enabled.
    pub(crate) fn script_reads(&mut self) -> Option<&mut ScriptReads> {
        self.forwarded_client_mut()?.script_reads.as_deref_mut()
    }

    /// Returns the fan-out metadata, if this connection executes one shard's part of a command for
    /// all shards.
    pub(crate) fn part(&self) -> Option<&Asked> {
        match self.forwarding.as_deref() {
            Some(Side::ForwardedClient(forwarded_client)) => forwarded_client.part.as_ref(),
            _ => None,
        }
    }

    /// Returns whether this is a forwarded client, that is, a client of another node.
    #[inline]
    pub fn is_forwarded_client(&self) -> bool {
        matches!(self.forwarding.as_deref(), Some(Side::ForwardedClient(_)))
    }

    /// Returns how long the current command already waited on another primary, in milliseconds.
    pub(crate) fn waited_ms(&self) -> u64 {
        match self.forwarding.as_deref() {
            Some(Side::ForwardedClient(forwarded_client)) => forwarded_client.waited_ms,
            _ => 0,
        }
    }
}
