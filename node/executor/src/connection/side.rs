//! The two sides of command forwarding between nodes, and a connection's accessors for them.

use super::forward_queue::lane::Effect;
use super::forward_queue::{ForwardQueue, LOST, STALE_KEYS_MAX};
use super::forwarded_client::{Asked, ForwardedClient, WINDOW_BYTES};
use super::output::Output;
use super::script_reads::ScriptReads;
use super::{ConnId, Connection, Connections};
use crate::journal::JournalPos;

/// A connection's role in command forwarding.
#[derive(Debug)]
pub(crate) enum Side {
    /// A local client whose commands are forwarded to the primary.
    Client(ForwardQueue),
    /// A client of another node whose commands are forwarded here.
    ForwardedClient(ForwardedClient),
}

impl Side {
    /// Returns whether backpressure currently stops this client's commands.
    pub fn is_full(&self, out: &Output) -> bool {
        match self {
            Side::Client(queue) => queue.is_full(),
            Side::ForwardedClient(_) => out.pending_bytes() >= WINDOW_BYTES,
        }
    }

    /// Counts the start of a command. Returns whether a prelude must be applied first.
    pub fn begin_command(&mut self) -> bool {
        let Side::ForwardedClient(client) = self else {
            return false;
        };
        if client.begun > 0 {
            client.waited_ms = 0;
        }
        client.begun += 1;
        client
            .preludes
            .front()
            .is_some_and(|it| it.number < client.begun)
    }

    /// Undoes the count for a command that had to wait and is about to be retried.
    pub fn repeat_command(&mut self) {
        if let Side::ForwardedClient(client) = self {
            client.begun -= 1;
        }
    }
}

impl Connection {
    pub(crate) fn forward_queue(&self) -> Option<&ForwardQueue> {
        match self.forwarding.as_deref() {
            Some(Side::Client(queue)) => Some(queue),
            _ => None,
        }
    }

    pub(crate) fn forward_queue_mut(&mut self) -> Option<&mut ForwardQueue> {
        match self.forwarding.as_deref_mut() {
            Some(Side::Client(queue)) => Some(queue),
            _ => None,
        }
    }

    /// Selects a database, whatever the outcome of the transactions in flight.
    pub(crate) fn select(&mut self, db: u16) {
        self.db = db;
        if let Some(queue) = self.forward_queue_mut() {
            queue.undecided = None;
        }
    }

    /// Returns the keys that the client watches on another node.
    pub(crate) fn watched_elsewhere(&self) -> impl Iterator<Item = &(u16, Box<[u8]>)> {
        self.forward_queue().into_iter().flat_map(|it| &it.watched)
    }

    /// Returns the number of watched keys, local and remote.
    pub(crate) fn watched_keys(&self) -> usize {
        self.transaction.watched().len() + self.forward_queue().map_or(0, |it| it.watched.len())
    }

    /// Returns whether another node is executing a blocking command for this client.
    pub(crate) fn waits_elsewhere(&self) -> bool {
        let lane = self.forward_queue().and_then(ForwardQueue::blocking_lane);
        lane.is_some_and(|it| it.sent > 0)
    }

    /// Returns whether any forwarded command is awaiting the primary's reply.
    #[inline]
    pub fn awaits_primary(&self) -> bool {
        self.forwarding.is_some()
            && self
                .forward_queue()
                .is_some_and(ForwardQueue::awaits_answers)
    }

    /// Returns whether a forwarded command such as `ACL DELUSER` is unanswered, and no blocking
    /// command is.
    pub(crate) fn awaits_administration(&self) -> bool {
        let lanes = self.forward_queue().into_iter().flat_map(|it| &it.lanes);
        let mut commands = lanes.flat_map(|it| &it.commands);
        commands.clone().any(|it| it.effect == Effect::Administers) && !commands.any(|it| it.blocks)
    }

    /// If forwarded commands are outstanding, moves the local output written after offset `start`
    /// so that it follows their replies.
    pub(crate) fn hold_until_replies(&mut self, start: usize) {
        if let Some(Side::Client(queue)) = self.forwarding.as_deref_mut() {
            queue.append_after_replies(&mut self.out, start);
        }
    }

    /// Records that this node has published a message for the client.
    pub(crate) fn note_published(&mut self) {
        let new = || Box::new(Side::Client(ForwardQueue::default()));
        if let Side::Client(queue) = &mut **self.forwarding.get_or_insert_with(new) {
            queue.has_published_here = true;
        }
    }

    pub(crate) fn note_stale(&mut self, key: Option<&[u8]>) {
        // In the other modes, the keys that the client has read bound the stale ones.
        let is_bcast = self.tracking.as_ref().is_some_and(|it| it.is_bcast());
        if let Some(queue) = self.forward_queue_mut().filter(|it| it.awaits_cached()) {
            queue.add_stale(key, if is_bcast { STALE_KEYS_MAX } else { usize::MAX });
        }
    }

    /// Called when this node becomes the primary. Updates `last_write`, the position that `WAIT`
    /// uses, to account for writes that this client forwarded to the previous primary. `position`
    /// is the current end of this node's write stream.
    ///
    /// If the last such write was acknowledged without waiting for the quorum, it is marked as
    /// lost, because the previous primary may not have replicated it.
    pub(crate) fn take_over_writes(&mut self, position: JournalPos) {
        let Some(queue) = self.forward_queue_mut() else {
            return;
        };
        let has_written = queue.wrote().is_some();
        let is_in_doubt = queue.lanes.iter().any(|it| it.async_write_at.is_some());
        queue.forget_write();
        if is_in_doubt {
            self.last_write = LOST;
        } else if has_written {
            // `WAIT` must cover the forwarded write.
            self.last_write = self.last_write.max(position);
        }
    }

    /// Returns whether the client's reads must see the primary's latest state: it watches keys
    /// there, or expects current reads after a write that may be uncommitted.
    pub(crate) fn reads_at_primary(&self) -> bool {
        let waits = self.options.durability() != super::DurabilityChoice::Async;
        self.forward_queue().is_some_and(|queue| {
            queue.watches() || waits && queue.lanes.iter().any(|it| it.async_write_at.is_some())
        })
    }

    /// Returns whether a reply has been partially relayed. No pushed message may be inserted until
    /// it is complete.
    pub(crate) fn is_within_reply(&self) -> bool {
        self.forwarding.is_some()
            && self
                .forward_queue()
                .is_some_and(ForwardQueue::is_within_reply)
    }

    pub(crate) fn forwarded_client(&self) -> Option<&ForwardedClient> {
        match self.forwarding.as_deref() {
            Some(Side::ForwardedClient(client)) => Some(client),
            _ => None,
        }
    }

    pub(crate) fn forwarded_client_mut(&mut self) -> Option<&mut ForwardedClient> {
        match self.forwarding.as_deref_mut() {
            Some(Side::ForwardedClient(client)) => Some(client),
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
        self.forwarded_client()?.part.as_ref()
    }

    /// Returns whether this is a forwarded client, that is, a client of another node.
    #[inline]
    pub fn is_forwarded_client(&self) -> bool {
        matches!(self.forwarding.as_deref(), Some(Side::ForwardedClient(_)))
    }

    /// Returns how long the current command already waited on another primary, in milliseconds.
    pub(crate) fn waited_ms(&self) -> u64 {
        self.forwarded_client().map_or(0, |it| it.waited_ms)
    }
}

impl Connections {
    /// Returns the state of connection `id`, if it is a forwarded client.
    pub(crate) fn forwarded_client(&mut self, id: ConnId) -> Option<&mut ForwardedClient> {
        self.get_mut(id)?.forwarded_client_mut()
    }
}
