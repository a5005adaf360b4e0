//! The unanswered commands of one client for one shard.

use super::inbox::{Broken, Inbox, consume};
use super::push_back;
use super::state::{Prelude, Report};
use crate::connection::DurabilityChoice;
use crate::connection::forwarded_client::{Session, Ticket};
use bytes::Bytes;
use holdfast_acl::UserId;
use holdfast_ids::NodeId;
use holdfast_resp::Proto;
use std::borrow::Cow;
use std::collections::VecDeque;

/// Maximum total size of the marks of a client's watches. Beyond it, they cannot be restored.
const MARKS_BYTES_MAX: usize = 1 << 20;

/// Whether watches can be restored in another session.
#[derive(Debug, Default)]
pub(crate) enum Marks {
    #[default]
    Unwatched,
    /// The primary's opaque description of the watched keys.
    Known(Vec<u8>),
    Missing,
}

impl Marks {
    pub fn are_known(&self) -> bool {
        matches!(self, Marks::Known(_))
    }

    pub fn forget(&mut self) {
        if self.are_known() {
            *self = Marks::Missing;
        }
    }

    pub(super) fn add(&mut self, more: Marks) {
        match (&mut *self, more) {
            (_, Marks::Unwatched) => {}
            (Marks::Unwatched, Marks::Known(more)) if more.len() <= MARKS_BYTES_MAX => {
                *self = Marks::Known(more)
            }
            (Marks::Known(all), Marks::Known(more))
                if all.len() + more.len() <= MARKS_BYTES_MAX =>
            {
                all.extend(more)
            }
            _ => *self = Marks::Missing,
        }
    }
}

/// Whether a command may run again if it is unknown how far it got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Effect {
    /// It changes nothing, and may run again.
    #[default]
    Reads,
    /// It reads from a position that its first execution fixes or advances, and could skip data.
    Positions,
    Publishes,
    /// It changes server state other than data, such as users or settings.
    Administers,
    Writes,
}

/// A forwarded command whose reply has not arrived.
#[derive(Debug, Default)]
pub(crate) struct Command {
    /// Length of its encoding in [`Lane::bytes`].
    pub len: usize,
    /// The large arguments that are left out of that encoding, each with its offset in it.
    pub shared: Box<[(usize, Bytes)]>,
    pub since_ms: u64,
    /// The command's place in the order in which all clients' commands have arrived.
    pub arrival: u64,
    pub prelude: Prelude,
    pub report: Report,
    pub effect: Effect,
    /// The command changes state outside the shard's log, so the log cannot show that it did not run.
    pub is_unlogged: bool,
    /// The command may block on a key.
    pub blocks: bool,
    /// Set by `CLIENT UNBLOCK`, to whether the client gets an error.
    pub unblock: Option<bool>,
    pub is_exec: bool,
    /// The command is an `EXEC` whose watches were lost.
    pub is_doomed: bool,
    /// The command is a transaction with a command that release 1.0 lacks. Such a primary would
    /// execute the others.
    pub needs_1_1: bool,
    /// The database that a transaction selects if it runs.
    pub selects: Option<u16>,
    /// For a `WATCH`, the marks from its latest execution.
    pub marks: Marks,
    /// Number of link failures while the command was in flight.
    pub losses: u8,
    /// Number of those failures that the command may have caused.
    pub strikes: u8,
    /// The command takes too little time and memory to be a likely cause of a crash.
    pub is_light: bool,
    /// The reply is suppressed (`CLIENT REPLY`).
    pub is_silent: bool,
    /// The command runs a script, and the client may cache every key that the script reads.
    pub caches_script: bool,
    /// The hashes of the cached scripts to send ahead of the command.
    pub scripts: Box<[[u8; 20]]>,
    /// The slot of the command's keys. `None` sends the command to the primary of this node's
    /// shard.
    pub slot: Option<u16>,
}

impl Command {
    /// Returns whether the command is a likely cause of a crash that it was in flight for.
    pub fn is_prime_suspect(&self) -> bool {
        self.strikes > u8::from(self.is_light)
    }

    pub fn writes(&self) -> bool {
        self.effect == Effect::Writes
    }

    /// Returns whether other clients would notice a second execution.
    pub fn is_once(&self) -> bool {
        self.effect >= Effect::Publishes
    }

    /// Returns the total length of the shared arguments.
    pub fn shared_bytes(&self) -> usize {
        self.shared.iter().map(|(_, bytes)| bytes.len()).sum()
    }

    /// Returns the complete encoding, given the part that is stored in the lane.
    fn put_together<'a>(&self, stored: &'a [u8]) -> Cow<'a, [u8]> {
        if self.shared.is_empty() {
            return stored.into();
        }
        let (mut whole, mut from) = (Vec::new(), 0);
        for (at, bytes) in &self.shared {
            whole.extend_from_slice(&stored[from..*at]);
            whole.extend_from_slice(bytes);
            from = *at;
        }
        whole.extend_from_slice(&stored[from..]);
        whole.into()
    }
}

/// A client's open session on the executing node, with the client options last sent there.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Opened {
    /// The executing node, or `None` for this node.
    pub to: Option<NodeId>,
    pub session: Session,
    pub chosen: Chosen,
    /// Set if the shard's log records the session's replies.
    pub ticket: Option<Ticket>,
}

/// An interrupted session whose outcome is not known yet. Until it is, the lane sends no commands.
#[derive(Debug)]
pub(crate) struct Recovery {
    pub lost: Opened,
    pub ticket: Ticket,
    /// Number of commands that the session had answered.
    pub answered: u64,
    /// Number of the lane's commands that may have started.
    pub begun: usize,
    /// The node whose answer is awaited.
    pub asked: Option<Option<NodeId>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Chosen {
    pub db: u16,
    pub proto: Proto,
    pub durability: DurabilityChoice,
    pub no_touch: bool,
    pub no_evict: bool,
    pub wants_flat_search: bool,
    pub import_source: bool,
    pub tracks_reads: bool,
    pub is_tracking: bool,
    pub renames: u32,
    /// The next command needs `ASKING`.
    pub asks: bool,
    pub is_replica_read: bool,
    pub user: UserId,
}

/// Whether a proxy sends a lane's commands to a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReplicaUse {
    #[default]
    None,
    /// The lane has only reads, which this replica executes.
    At(NodeId),
    /// The replica has failed. The lane's reads go to the primary, and no command joins them.
    Returned,
}

impl ReplicaUse {
    pub fn is_at_replica(self) -> bool {
        matches!(self, ReplicaUse::At(_))
    }

    pub fn give_up(&mut self) {
        if self.is_at_replica() {
            *self = ReplicaUse::Returned;
        }
    }
}

/// What the loss of the link would say about a lane's commands in flight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Blame {
    /// They are among the possible causes.
    #[default]
    Shared,
    /// They are the only prime suspects that the other node has not survived.
    Sole,
    /// Nothing, because the link may have been dead before they were sent.
    None,
}

/// A sequence of commands that execute in order, on one node at a time.
///
/// A command never changes its lane. If its slot moves, it is sent to the new owner when the lane's
/// earlier commands have been answered.
#[derive(Debug, Default)]
pub(crate) struct Lane {
    /// The node whose commands join this lane. `None` collects those without a known primary.
    pub home: Option<Option<NodeId>>,
    pub replica: ReplicaUse,
    pub commands: VecDeque<Command>,
    /// The slots of `commands`, stored densely for fast searches.
    slots: VecDeque<u16>,
    /// The encoded commands, beginning at offset `start`.
    pub bytes: Vec<u8>,
    pub start: usize,
    /// Number of `commands` that have been sent.
    pub sent: usize,
    pub sent_bytes: usize,
    /// Number of commands answered in this session.
    pub answered: u64,
    /// The value of `answered` that the primary knows.
    pub acknowledged: u64,
    pub inbox: Inbox,
    pub blame: Blame,
    /// The node for which interrupted commands await their turn to be repeated.
    pub awaited_turn: Option<Option<NodeId>>,
    pub session: Option<Opened>,
    pub recovery: Option<Box<Recovery>>,
    /// The node named by an `ASK` redirection of the first command. The command's slot is being
    /// migrated, and its keys are already on that node. Only this one command is sent there.
    pub asked: Option<Option<NodeId>>,
    /// A node that has rejected commands, and the earliest time at which to retry it.
    pub again: Option<(Option<NodeId>, u64)>,
    /// The client's `WATCH` commands were sent in this lane.
    pub holds_watches: bool,
    /// The watches end before the next command that is queued.
    pub unwatches_next: bool,
    /// The session may watch keys that the client does not.
    pub has_stale_watches: bool,
    /// The database after the answered commands.
    pub db: u16,
    /// The database after all commands, unless it depends on a transaction's outcome.
    pub last_db: Option<u16>,
    /// Number of commands that are transactions with `SELECT`.
    pub selecting: usize,
    /// The marks of the answered `WATCH` commands, until their `EXEC` is answered.
    pub marks: Marks,
    /// The node that executed the last write, if its reply did not wait for the quorum
    /// (`CLIENT DURABILITY async`).
    pub async_write_at: Option<Option<NodeId>>,
    /// The primary has been notified that the client will send no more input.
    pub is_input_over_sent: bool,
    /// The client is gone, so its connection ends at the first unsent blocking write.
    pub ends_at_pop: bool,
    /// When the unsent commands started waiting.
    pub unsent_since_ms: u64,
    /// When the number of in-flight commands last became nonzero.
    pub sent_since_ms: u64,
    /// Reply bytes received in this session but not yet acknowledged.
    pub unconfirmed: u64,
}

impl Lane {
    pub fn is_busy(&self) -> bool {
        !self.commands.is_empty()
    }

    /// Returns whether the lane has no commands, and a session that does not belong to `user`.
    pub fn is_idle_for_other_user(&self, user: UserId) -> bool {
        !self.is_busy() && self.session.is_some_and(|it| it.chosen.user != user)
    }

    /// Returns whether there are commands, of which none is in flight.
    pub fn is_unsent(&self) -> bool {
        self.sent == 0 && self.is_busy()
    }

    /// Returns whether it is too early to retry a node that has rejected the lane's commands.
    pub fn avoids(&self, to: Option<NodeId>, now_ms: u64) -> bool {
        self.sent == 0
            && self
                .again
                .is_some_and(|(node, until_ms)| node == to && now_ms < until_ms)
    }

    /// Returns how many of the first `upto` commands may be in flight together.
    ///
    /// An interrupted blocking command is resent without those that follow it. It can wait through
    /// any number of failovers, which must not count against commands that have never started.
    pub fn sendable(&self, upto: usize) -> usize {
        let from = self.sent.saturating_sub(1);
        let goes_last = |it: &Command| it.blocks && it.losses > 0;
        let last = self.commands.range(from..upto).position(goes_last);
        last.map_or(upto, |at| from + at + 1)
    }

    pub fn has_slot(&self, slot: u16) -> bool {
        self.slots.contains(&slot)
    }

    /// Appends a command whose encoding has been appended to `bytes`.
    #[inline(always)]
    pub fn push(&mut self, command: Command, now_ms: u64) {
        if self.sent == self.commands.len() {
            self.unsent_since_ms = now_ms;
        }
        if let Some(slot) = command.slot {
            self.slots.push_back(slot);
        }
        push_back(&mut self.commands, command);
    }

    /// Returns the encoding of each command.
    pub fn encoded(&self) -> impl Iterator<Item = Cow<'_, [u8]>> {
        self.stored(0, 0)
            .map(|(it, stored)| it.put_together(stored))
    }

    /// Returns the commands from index `from`, each with the stored part of its encoding. `offset` is
    /// the total length of the earlier ones.
    pub fn stored(&self, from: usize, offset: usize) -> impl Iterator<Item = (&Command, &[u8])> {
        let mut rest = &self.bytes[self.start + offset..];
        (self.commands.range(from..)).map_while(move |it| Some((it, rest.split_off(..it.len)?)))
    }

    /// Returns the index of the session's command `number`, if it is in flight.
    fn index_of(&self, number: u64) -> Option<usize> {
        let index = usize::try_from(number.checked_sub(self.answered)?).ok()?;
        (index < self.sent).then_some(index)
    }

    /// Records the marks of the session's command `number`, a `WATCH`.
    pub fn mark(&mut self, number: u64, marks: &[u8]) {
        if let Some(index) = self.index_of(number) {
            self.commands[index].marks = Marks::Known(marks.to_vec());
        }
    }

    /// Records the report about the session's command `number`.
    pub fn report(&mut self, number: u64, report: Report) {
        if let Some(index) = self.index_of(number) {
            self.commands[index].report = report;
        }
    }

    /// Replaces the session's command `number`, a read from the end of a stream, with a form that
    /// names its position.
    pub fn rewrite(&mut self, number: u64, encoded: &[u8]) {
        let Some(index) = self.index_of(number) else {
            return;
        };
        let before = self.commands.range(..index).map(|it| it.len);
        let from = self.start + before.sum::<usize>();
        let command = &mut self.commands[index];
        if command.effect == Effect::Positions {
            self.bytes
                .splice(from..from + command.len, encoded.iter().copied());
            self.sent_bytes = self.sent_bytes - command.len + encoded.len();
            (command.len, command.effect) = (encoded.len(), Effect::Reads);
            command.shared = Box::default();
        }
    }

    /// Accepts reply bytes for the first commands, and drops the commands that they answer.
    pub fn receive(&mut self, mut bytes: &[u8], now_ms: u64) -> Result<(), Broken> {
        while !bytes.is_empty() {
            if !self.is_busy() {
                return Err(Broken::Invalid);
            }
            if self.inbox.receive(&mut bytes)? {
                self.pop(now_ms);
            }
        }
        Ok(())
    }

    /// Returns the lane's memory, without shared arguments.
    pub(super) fn capacity(&self) -> usize {
        let commands = self.commands.capacity() * size_of::<Command>();
        size_of::<Lane>() + commands + self.bytes.capacity() + self.inbox.capacity()
    }

    /// Frees unused capacity.
    pub(super) fn shrink(&mut self) {
        self.commands.shrink_to_fit();
        self.slots.shrink_to_fit();
        self.bytes.shrink_to_fit();
        self.inbox.shrink();
    }

    /// Drops the first command, which has been answered.
    #[inline]
    pub(super) fn pop(&mut self, now_ms: u64) {
        let Some(mut command) = self.commands.pop_front() else {
            return;
        };
        if command.slot.is_some() {
            self.slots.pop_front();
        }
        if command.has_prelude() || command.is_watch() {
            self.advance_state(&mut command);
        }
        self.asked = None;
        if self.sent > 0 {
            self.sent -= 1;
            self.sent_bytes -= command.len;
            self.answered += 1;
        }
        consume(&mut self.bytes, &mut self.start, command.len);
        // The next command's blocking timeout starts only now.
        if let Some(next) = self.commands.front_mut().filter(|next| next.blocks) {
            next.since_ms = now_ms;
        }
    }

    /// Ends the session and returns it. All commands are marked as unsent.
    pub fn leave(&mut self) -> Option<Opened> {
        (self.sent, self.sent_bytes, self.answered) = (0, 0, 0);
        (self.is_input_over_sent, self.unconfirmed, self.acknowledged) = (false, 0, 0);
        self.has_stale_watches = false;
        self.inbox.interrupt();
        self.session.take()
    }
}
