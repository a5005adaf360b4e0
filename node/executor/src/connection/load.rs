//! What a connection charges to the node's accounts: the memory of its buffers, and its part of the
//! [budget for waiting work](crate::core::budget).

use super::argv::overhead_of;
use super::side::Side;
use super::{Close, Connection, OwnedArgv, State};
use crate::account::Charge;
use holdfast_engine::Wakes;
use holdfast_heap::block_bytes;

/// Input and replies below this size are delayed only if the whole budget is used up.
pub const SMALL_BYTES: usize = 16 * 1024;
/// Input below this size, such as a health check, is always read.
pub(crate) const TINY_BYTES: usize = 1024;
/// The least that a waiting connection costs, which limits the number of closed ones.
const WAITING_BYTES_MIN: usize = 4 * 1024;
/// Approximate memory of a TLS session.
const TLS_BYTES: usize = 8 * 1024;
/// The encrypted output that a TLS session keeps while its socket is full.
const TLS_UNSENT_BYTES: usize = 64 * 1024;
/// Approximate memory of a key's entry in the index of watching or blocked clients.
const WATCH_BYTES: usize = 192;
const BLOCKED_KEY_BYTES: usize = 320;

/// Whether the rest of an incomplete large command may be read.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    #[default]
    Unneeded,
    Queued,
    /// For the command that starts at this offset of the client's input.
    Granted {
        offset: u64,
        at_ms: u64,
    },
}

/// A connection's charges as of its last measurement.
#[derive(Debug, Default)]
pub(crate) struct Load {
    pub buffers: Charge,
    pub waiting: Charge,
    /// The part of `waiting` that is held replies.
    pub held: Charge,
    pub admission: Admission,
    /// The connection is in the list of those that must be measured again.
    pub has_changed: bool,
    /// The output refers to shared strings.
    pub has_blobs: bool,
    /// The peer has closed its side. Unread input may remain.
    pub has_hung_up: bool,
    /// The connection is in the budget's list of closed ones.
    pub is_listed: bool,
    /// The client's count of commands when that list was last reviewed.
    pub commands: u64,
    /// The socket is closed. The commands still execute, and their replies are discarded.
    pub is_detached: bool,
    /// The client closed while a handover or held replies delayed it, so it must not pop.
    pub ends_at_pop: bool,
    /// The connection has been counted in `dropped_pipelines`.
    pub has_dropped: bool,
    /// The memory of the claims on the keys in the remaining input.
    pub claim_bytes: usize,
    /// The same for the commands in its lanes.
    pub lane_claim_bytes: usize,
}

/// Returns the memory of a parser's list of `argc` arguments.
#[inline]
pub fn parser_bytes(argc: usize) -> usize {
    argc.next_power_of_two() * size_of::<&[u8]>()
}

impl Connection {
    /// Returns the memory that this connection holds on the executor's thread, without strings that
    /// its output shares.
    pub(crate) fn buffer_bytes(&self) -> usize {
        let forwarding = match self.forwarding.as_deref() {
            None => 0,
            Some(Side::Client(queue)) => size_of::<Side>() + queue.capacity(),
            Some(Side::ForwardedClient(client)) => {
                size_of::<Side>()
                    + client.prelude_bytes
                    + client.recording.as_ref().map_or(0, |it| it.kept.capacity())
            }
        };
        let tls = if self.info.tls {
            TLS_BYTES + self.out.pending_bytes().min(TLS_UNSENT_BYTES)
        } else {
            0
        };
        self.own_memory() + self.out.index_bytes() + self.overhead_bytes() + forwarding + tls
    }

    /// Returns the most memory that closing this connection can free.
    pub(crate) fn footprint(&self) -> usize {
        let early = self.forward_queue().map_or(0, |it| it.early_bytes());
        self.memory() + early + self.overhead_bytes() + self.subs.as_ref().map_or(0, |it| it.bytes)
    }

    /// Returns the memory that `maxmemory-clients` ignores: the cost of each kept argument, and the
    /// client's watched keys, blocked keys and tracked prefixes, which are also in an index.
    fn overhead_bytes(&self) -> usize {
        let waiting = match &self.state {
            State::Blocked(it) => {
                // A wait for any change has a second index.
                let copies = 2 + usize::from(it.wakes != Wakes::OnValue);
                let keys = it
                    .keys
                    .iter()
                    .map(|key| copies * block_bytes(key.len()) + BLOCKED_KEY_BYTES);
                keys.sum::<usize>() + overhead_of(&it.argv)
            }
            State::Parked(it) => overhead_of(&it.argv),
            State::Logging(it) => overhead_of(&it.commands[0]),
            State::Ready | State::Deferred(_) | State::Scripting | State::ShuttingDown => 0,
        };
        let queued = self.transaction.multi().map_or(0, |it| {
            it.padding_bytes + (it.queue.capacity() - it.queue.len()) * size_of::<OwnedArgv>()
        });
        let watched = 2 * self.transaction.watched_bytes()
            + self.watched_keys() * WATCH_BYTES
            + self.forward_queue().map_or(0, |it| it.watched_bytes);
        let prefixes = self.tracking.as_ref().map_or(0, |it| it.prefix_bytes);
        let claims = self.load.claim_bytes + self.load.lane_claim_bytes;
        waiting + queued + watched + prefixes + self.input.parser_bytes() + claims
    }

    /// Returns the size of the commands and replies that wait for the server, or 0 if there are
    /// none. Waiting for a key or for the client to read does not count, because it has no bound.
    pub(crate) fn waiting_bytes(&self) -> usize {
        let is_delayed = matches!(
            self.state,
            State::Parked(_) | State::Logging(_) | State::Deferred(_)
        );
        let queue = self.forward_queue().filter(|it| it.awaits_answers());
        let waits = match queue {
            Some(it) => !it.is_owing && (it.blocking_lane().is_none() || self.is_peer_closed()),
            None => is_delayed || self.out.held_len() > 0,
        };
        if !waits || !self.is_budgeted() {
            return 0;
        }
        WAITING_BYTES_MIN
            + self.unexecuted_bytes()
            + self.argv_bytes()
            + self.transaction.queued_bytes()
            + self.forwarded_client().map_or(0, |it| it.prelude_bytes)
            + self.load.claim_bytes
            + self.load.lane_claim_bytes
            + self.out.held_bytes()
            + queue.map_or(0, |it| it.unanswered_bytes())
    }

    /// Returns the known size of the command that is being read from the client's socket.
    pub(crate) fn arriving_bytes(&self) -> usize {
        let is_reading = !self.input.is_empty() && !self.input.is_over() && self.is_ready();
        match is_reading && self.is_budgeted() && !self.is_forwarded_client() {
            true => self.unexecuted_bytes() + self.input.missing().unwrap_or(0),
            false => 0,
        }
    }

    /// Links of replicas and migrations have their own flow control, and others may wait for them.
    fn is_budgeted(&self) -> bool {
        self.close != Close::Now && !self.role.is_replica() && !self.role.is_import_link()
    }

    /// Returns whether the client has closed its socket, or only the sending side of it.
    pub(crate) fn is_peer_closed(&self) -> bool {
        self.input.is_over() || self.load.has_hung_up || self.out.has_hung_up_elsewhere()
    }

    /// Returns whether an exhausted budget stops reading from this connection, which may buffer
    /// `allowance` bytes.
    pub(crate) fn exceeds(&self, allowance: usize) -> bool {
        match self.load.admission {
            Admission::Queued => true,
            Admission::Granted { .. } => false,
            // Until further input arrives, keep reading in order to notice its end.
            Admission::Unneeded => {
                self.load.waiting.bytes() >= (WAITING_BYTES_MIN + allowance).min(SMALL_BYTES)
                    && (self.is_ready() || !self.input.is_empty())
            }
        }
    }
}
