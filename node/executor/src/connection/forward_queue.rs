//! State of a client whose commands this node forwards to another node. Commands are kept until
//! their replies arrive.

use super::OwnedArgv;
use super::choices::DurabilityChoice;
use super::forwarded_client::Session;
use super::replies::Replies;
use crate::journal::JournalPos;
use holdfast_acl::UserId;
use holdfast_ids::NodeId;
use holdfast_resp::Proto;
use holdfast_resp::skip::Skip;
use std::collections::{BTreeSet, VecDeque};

/// Maximum number of unanswered commands per client. At the limit, the client's input is not read.
pub(crate) const COMMANDS_MAX: usize = 1000;

/// Maximum total size of a client's unanswered commands. A single larger command is still
/// forwarded.
pub(crate) const COMMAND_BYTES_MAX: usize = 256 * 1024;

/// Maximum capacity of a command buffer that is kept for reuse.
pub(crate) const KEEP_BYTES: usize = 16 * 1024;

/// Maximum number of changed keys to remember for a caching client while its forwarded reads are in
/// flight. If more keys change, the client's whole cache is invalidated.
pub(crate) const STALE_KEYS_MAX: usize = 100;

/// Special value for the position of a client's last write, meaning that the write was or may have
/// been lost. `WAIT` does not wait for such a write. See `Executor::fail_held_writes`.
pub(crate) const LOST: JournalPos = JournalPos(u64::MAX);

/// A forwarded command that is awaiting its reply.
#[derive(Debug)]
pub(crate) struct Command {
    /// Encoded length in bytes.
    pub(crate) len: usize,
    pub(crate) since_ms: u64,
    pub(crate) writes: bool,
    /// The command may write or publish, so it must not be retried once it may have started.
    pub(crate) is_once: bool,
    /// The command reads from a position that its first execution fixes or advances, so it must not
    /// be retried once it may have started.
    pub(crate) is_positional: bool,
    /// The command may block on a key.
    pub(crate) blocks: bool,
    pub(crate) is_exec: bool,
    pub(crate) is_watch: bool,
    /// The command is an `EXEC` with watched keys.
    pub(crate) has_watches: bool,
    /// Number of link failures while the command was in flight.
    pub(crate) losses: u8,
    /// The reply is suppressed (`CLIENT REPLY`).
    pub(crate) is_silent: bool,
    /// The client caches the result and expects invalidations (`CLIENT TRACKING`).
    pub(crate) is_cached: bool,
    /// The hashes of the cached scripts to send ahead of the command.
    pub(crate) scripts: Box<[[u8; 20]]>,
    /// The database that becomes selected if the command succeeds.
    pub(crate) selects: Option<u16>,
    /// The slot of the command's keys. `None` sends the command to the primary of this node's
    /// shard.
    pub(crate) slot: Option<u16>,
    /// Output that this node has produced for the client, such as an error. To preserve the order,
    /// it is sent after this command's reply.
    pub(crate) behind: Option<Box<Replies>>,
}

/// A transaction in which some commands execute on this node and the others are forwarded to the
/// primary.
#[derive(Debug, Default)]
pub(crate) struct Split {
    /// The transaction's commands, in their original order.
    pub(crate) queue: Vec<SplitCommand>,
    /// The part of the primary's reply received so far.
    pub(crate) reply: Vec<u8>,
}

/// How one command of a [`Split`] transaction gets its reply.
#[derive(Debug)]
pub(crate) enum SplitCommand {
    /// The primary executes the command.
    Forwarded,
    /// This node executes the command after the primary's part.
    Local(OwnedArgv),
    /// The ACL rules have changed since the command was queued. It is answered with this error.
    Denied(String),
}

/// A client's open session on the executing node, with the client options last sent there.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Opened {
    /// The executing node, or `None` for this node.
    pub(crate) to: Option<NodeId>,
    pub(crate) session: Session,
    pub(crate) chosen: Chosen,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Chosen {
    pub(crate) db: u16,
    pub(crate) proto: Proto,
    pub(crate) durability: DurabilityChoice,
    pub(crate) no_touch: bool,
    pub(crate) wants_flat_search: bool,
    pub(crate) import_source: bool,
    pub(crate) tracks_reads: bool,
    /// The next command needs `ASKING`.
    pub(crate) asks: bool,
    pub(crate) user: UserId,
}

/// Forwarding state of a client.
///
/// Only one node at a time executes the client's commands. A command for a different node waits
/// until all earlier ones are answered.
#[derive(Debug, Default)]
pub(crate) struct ForwardQueue {
    pub(crate) queue: VecDeque<Command>,
    /// The encoded commands of `queue`, beginning at offset `start`.
    pub(crate) bytes: Vec<u8>,
    pub(crate) start: usize,
    /// Number of commands in `queue` that have been sent.
    pub(crate) sent: usize,
    pub(crate) sent_bytes: usize,
    /// Number of commands answered in this session.
    pub(crate) answered: u64,
    /// Parser state of the reply being received.
    pub(crate) reply: Skip,
    /// The open session, or `None` if no node has one for this client.
    pub(crate) session: Option<Opened>,
    /// The node named by an `ASK` redirection of the first queued command. The command's slot is
    /// being migrated, and its keys are already on that node. Only this one command is sent there.
    pub(crate) asked: Option<Option<NodeId>>,
    /// A node that has rejected commands, and the earliest time at which to retry it.
    pub(crate) again: Option<(Option<NodeId>, u64)>,
    /// Number of `WATCH` commands forwarded since the last `EXEC`, excluding failed ones.
    pub(crate) watches: usize,
    /// The watched keys and their databases. In a cluster, all of the keys are in `watched_slot`.
    pub(crate) watched: BTreeSet<(u16, Box<[u8]>)>,
    pub(crate) watched_slot: Option<u16>,
    /// The slot of the client's last forwarded write. `None` if there was no such write, and
    /// `Some(None)` if it was not routed by slot.
    pub(crate) wrote: Option<Option<u16>>,
    /// The node that executed the last write, if its reply did not wait for the quorum
    /// (`CLIENT DURABILITY async`).
    pub(crate) async_write_at: Option<Option<NodeId>>,
    /// The client's next command executes on this node, but must first wait for the replies to all
    /// forwarded commands.
    pub(crate) is_waiting: bool,
    /// The client is in the list of clients with commands to send.
    pub(crate) is_listed: bool,
    /// The primary has been notified that the client will send no more input.
    pub(crate) is_over_told: bool,
    /// When the unsent commands started waiting.
    pub(crate) unsent_since_ms: u64,
    /// When the number of in-flight commands last became nonzero.
    pub(crate) sent_since_ms: u64,
    /// Reply bytes received but not yet acknowledged to the primary.
    pub(crate) unconfirmed: u64,
    pub(crate) is_owing: bool,
    /// Keys that changed while a forwarded read of this caching client (`CLIENT TRACKING`) was in
    /// flight. The reply to that read may already be stale. An empty set means all keys.
    pub(crate) stale: Option<BTreeSet<Box<[u8]>>>,
    /// A reply has been relayed since `stale` was set. No commands are accepted until the keys are
    /// invalidated, since a continuous pipeline would postpone that indefinitely.
    pub(crate) is_stale_overdue: bool,
    /// This node has published a message for the client that may not have reached all nodes yet.
    pub(crate) has_published_here: bool,
    /// Whether this client's `PUBLISH` commands must be forwarded to the primary. Set once the
    /// client has forwarded a script, or a transaction that publishes. Their messages are sent by
    /// the primary, so a later message published on this node could overtake them.
    pub(crate) publishes_at_primary: bool,
    /// The split transaction that the last queued command belongs to, if any.
    pub(crate) split: Option<Box<Split>>,
}

impl ForwardQueue {
    /// Returns whether any command is awaiting its reply.
    pub fn awaits_answers(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Returns whether keys are watched on the primary.
    pub fn watches(&self) -> bool {
        self.watches > 0
    }

    /// Returns whether the client has received a successful reply to a forwarded `WATCH`. An
    /// unanswered `WATCH` does not count, since it can be resent.
    pub(crate) fn has_watched(&self) -> bool {
        let unanswered = self.queue.iter().filter(|command| command.is_watch);
        self.watches > unanswered.count()
    }

    /// Called when a forwarded command fails. If it was a `WATCH`, stops counting it, so that it
    /// does not force later commands to go to the same node.
    pub(crate) fn forget_watch(&mut self, failed: &Command) {
        self.watches = self.watches.saturating_sub(usize::from(failed.is_watch));
        if !self.watches() {
            self.watched.clear();
        }
    }

    /// Clears all watches. Returns whether there were any.
    pub(crate) fn unwatch(&mut self) -> bool {
        self.watched.clear();
        std::mem::take(&mut self.watches) > 0
    }

    /// Records a forwarded `WATCH`.
    pub(crate) fn watch(&mut self, db: u16, keys: &[&[u8]], slot: Option<u16>) {
        self.watched
            .extend(keys.iter().map(|key| (db, Box::from(*key))));
        self.watched_slot = slot;
        self.watches += 1;
    }

    /// Returns the slot of the remotely watched keys.
    pub fn watched_slot(&self) -> Option<u16> {
        self.watched_slot.filter(|_| self.watches())
    }

    /// Returns the number of commands answered in this session.
    pub fn answered(&self) -> u64 {
        self.answered
    }

    /// Returns the slot of the last forwarded write, or `None` if there is none or the client has
    /// written locally since.
    pub fn wrote(&self) -> Option<Option<u16>> {
        self.wrote
    }

    /// Clears the record of the last forwarded write. Called when this node executes the client's
    /// writes itself.
    pub fn forget_write(&mut self) {
        (self.wrote, self.async_write_at) = (None, None);
    }

    /// Returns whether the next command must go to the same node as the previous ones.
    pub fn is_bound(&self) -> bool {
        self.awaits_answers() || self.watches()
    }

    /// Returns whether the client's further commands must wait. This is the case if the queue has
    /// reached its count or size limit. It is also the case if this node has rejected a command and
    /// the error is still queued behind forwarded replies.
    pub fn is_full(&self) -> bool {
        self.queue.len() >= COMMANDS_MAX
            || self.is_stale_overdue
            || self.bytes.len() - self.start >= COMMAND_BYTES_MAX
            || self.queue.back().is_some_and(|last| last.behind.is_some())
    }

    /// Returns whether the client has received only part of a reply.
    pub(crate) fn is_within_reply(&self) -> bool {
        self.reply.is_within()
    }

    /// Queues local output to follow all outstanding replies.
    pub(crate) fn tell_behind(&mut self, said: Replies) {
        if let Some(last) = self.queue.back_mut() {
            last.behind.get_or_insert_default().append(said);
        }
    }

    /// Queues local output to follow the reply that is currently being relayed. Returns the total
    /// bytes queued there.
    pub(crate) fn tell_next(&mut self, said: Replies) -> usize {
        self.queue.front_mut().map_or(0, |first| {
            let behind = first.behind.get_or_insert_default();
            behind.append(said);
            behind.len()
        })
    }

    pub(crate) fn awaits_cached(&self) -> bool {
        self.queue.iter().any(|command| command.is_cached)
    }

    /// Returns the keys to invalidate after replies were relayed. Normally that waits for the last
    /// reply that the client will cache, but not for a command that may block.
    pub(crate) fn due_stale(&mut self) -> Option<BTreeSet<Box<[u8]>>> {
        self.is_stale_overdue = self.stale.is_some() && self.awaits_cached();
        match self.is_stale_overdue {
            false => self.stale.take(),
            true if self.queue.front()?.blocks => self.stale.clone(),
            true => None,
        }
    }

    /// Records that `key` has changed, or all keys if `None`.
    pub(crate) fn note_stale(&mut self, key: Option<&[u8]>) {
        if !self.awaits_cached() {
            return;
        }
        match (&mut self.stale, key) {
            (None, Some(key)) => self.stale = Some([key.into()].into()),
            (Some(keys), Some(_)) if keys.is_empty() => {}
            (Some(keys), Some(key)) if keys.len() < STALE_KEYS_MAX => {
                keys.insert(key.into());
            }
            _ => self.stale = Some(BTreeSet::new()),
        }
    }

    pub(crate) fn pop(&mut self) -> Option<Command> {
        let command = self.queue.pop_front()?;
        self.asked = None;
        self.start += command.len;
        if self.sent > 0 {
            self.sent -= 1;
            self.sent_bytes -= command.len;
        }
        if self.queue.is_empty() {
            self.start = 0;
            match self.bytes.capacity() > KEEP_BYTES {
                true => self.bytes = Vec::new(),
                false => self.bytes.clear(),
            }
        } else if self.start >= COMMAND_BYTES_MAX {
            self.bytes.drain(..self.start);
            self.start = 0;
        }
        Some(command)
    }

    /// Ends the session and returns its node and ID. All queued commands are marked as unsent.
    pub(crate) fn leave(&mut self) -> Option<(Option<NodeId>, Session)> {
        let session = self.session.take().map(|it| (it.to, it.session));
        (self.sent, self.sent_bytes, self.answered) = (0, 0, 0);
        (self.reply, self.is_over_told, self.unconfirmed) = (Skip::default(), false, 0);
        session
    }
}
