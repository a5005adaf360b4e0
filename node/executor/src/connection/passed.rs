//! A client whose commands another node executes: what it has sent, until that is answered.

use super::OwnedArgv;
use super::choices::DurabilityChoice;
use super::guest::Session;
use super::replies::Replies;
use crate::journal::JournalPos;
use holdfast_acl::UserId;
use holdfast_ids::NodeId;
use holdfast_resp::Proto;
use holdfast_resp::skip::Skip;
use std::collections::{BTreeSet, VecDeque};

/// Commands of one client that wait for their answers, beyond which no more of it is read.
pub(crate) const COMMANDS_MAX: usize = 1000;

/// The same in bytes. A longer command alone may pass.
pub(crate) const COMMAND_BYTES_MAX: usize = 256 * 1024;

/// A larger buffer is not kept for the next commands.
pub(crate) const KEEP_BYTES: usize = 16 * 1024;

/// With more changed keys a client is told to forget everything.
pub(crate) const STALE_KEYS_MAX: usize = 100;

/// The position of a write that was lost, or may have been: see `Executor::fail_held_writes`.
pub(crate) const LOST: JournalPos = JournalPos(u64::MAX);

/// A command that has no answer yet.
#[derive(Debug)]
pub(crate) struct Command {
    /// Its bytes.
    pub(crate) len: usize,
    pub(crate) since_ms: u64,
    pub(crate) writes: bool,
    /// It may write, or publishes something: it is not sent again once it may have begun.
    pub(crate) is_once: bool,
    /// It may wait for a key.
    pub(crate) blocks: bool,
    pub(crate) is_exec: bool,
    pub(crate) is_watch: bool,
    /// It is `EXEC`, and keys were watched for it.
    pub(crate) has_watches: bool,
    /// So many links were lost while it was on its way.
    pub(crate) losses: u8,
    /// Its reply is not wanted (`CLIENT REPLY`).
    pub(crate) is_silent: bool,
    /// Its client keeps what it reads, and is told of changes (`CLIENT TRACKING`).
    pub(crate) is_cached: bool,
    /// The database that is selected once it has succeeded.
    pub(crate) selects: Option<u16>,
    /// The slot of its keys. Without one it is for the primary of this node's shard.
    pub(crate) slot: Option<u16>,
    /// What this node has to tell the client behind its reply.
    pub(crate) behind: Option<Box<Replies>>,
}

/// A transaction of which the primary executes only a part.
#[derive(Debug, Default)]
pub(crate) struct Split {
    /// The commands for this node. `None` marks the place of one for the primary.
    pub(crate) queue: Vec<Option<OwnedArgv>>,
    /// The primary's reply, as far as it has arrived.
    pub(crate) reply: Vec<u8>,
}

/// What a node does for a client, and what it was told of that one's choices.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Opened {
    /// `None`: this node itself.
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
    /// The next command is one for which a client says `ASKING`.
    pub(crate) asks: bool,
    pub(crate) user: UserId,
}

/// What a client has to do with other nodes. Only one of them at a time executes its commands: those for another one wait until all
/// are answered.
#[derive(Debug, Default)]
pub(crate) struct Passed {
    pub(crate) queue: VecDeque<Command>,
    /// Their bytes, as they are sent, from `start` on.
    pub(crate) bytes: Vec<u8>,
    pub(crate) start: usize,
    /// So many of them are sent.
    pub(crate) sent: usize,
    pub(crate) sent_bytes: usize,
    /// Commands that were answered in this session.
    pub(crate) answered: u64,
    /// The reply that is on its way.
    pub(crate) reply: Skip,
    /// `None`: no node knows of this client.
    pub(crate) session: Option<Opened>,
    /// The first command goes to this node, and no other one with it: the keys are there, and their slot is about to follow.
    pub(crate) asked: Option<Option<NodeId>>,
    /// A node that has sent commands back gets nothing before this time.
    pub(crate) again: Option<(Option<NodeId>, u64)>,
    /// So many `WATCH` were passed on since the last `EXEC`, without those that have failed. Their keys are in this slot, if slots matter.
    pub(crate) watches: usize,
    /// These keys, with their databases.
    pub(crate) watched: BTreeSet<(u16, Box<[u8]>)>,
    pub(crate) watched_slot: Option<u16>,
    /// The slot of the last write, if there was one.
    pub(crate) wrote: Option<Option<u16>>,
    /// The node that has executed the last write, if the reply has not waited for the quorum (`CLIENT DURABILITY async`).
    pub(crate) async_write_at: Option<Option<NodeId>>,
    /// The next command is executed here, and waits for all answers.
    pub(crate) is_waiting: bool,
    /// It is in the list of those with something to be sent.
    pub(crate) is_listed: bool,
    /// The primary knows that it sends nothing more.
    pub(crate) is_over_told: bool,
    /// Since when there is something that could not be sent.
    pub(crate) unsent_since_ms: u64,
    /// When something was sent last after nothing was.
    pub(crate) sent_since_ms: u64,
    /// Bytes of replies that the primary does not know to have arrived.
    pub(crate) unconfirmed: u64,
    pub(crate) is_owing: bool,
    /// Keys that have changed while a read was on its way whose client keeps what it reads. Empty: any.
    pub(crate) stale: Option<BTreeSet<Box<[u8]>>>,
    /// The client has forwarded a script, or a transaction that publishes. Its `PUBLISH` commands
    /// are forwarded too, since messages that leave from two nodes can overtake each other.
    pub(crate) publishes_at_primary: bool,
    /// The last command of the queue is a part of this transaction.
    pub(crate) split: Option<Box<Split>>,
}

impl Passed {
    /// Whether there are commands without an answer.
    pub fn awaits_answers(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Whether keys are watched at the primary.
    pub fn watches(&self) -> bool {
        self.watches > 0
    }

    /// Whether the client was told that keys are watched at the primary. A `WATCH` without an answer is sent again if need be.
    pub(crate) fn has_watched(&self) -> bool {
        let unanswered = self.queue.iter().filter(|command| command.is_watch);
        self.watches > unanswered.count()
    }

    /// If a command that has failed is `WATCH`, later ones need not be about its keys.
    pub(crate) fn forget_watch(&mut self, failed: &Command) {
        self.watches = self.watches.saturating_sub(usize::from(failed.is_watch));
        if !self.watches() {
            self.watched.clear();
        }
    }

    /// Forgets all that is watched. Returns whether anything was.
    pub(crate) fn unwatch(&mut self) -> bool {
        self.watched.clear();
        std::mem::take(&mut self.watches) > 0
    }

    /// Notes a `WATCH` that is passed on.
    pub(crate) fn watch(&mut self, db: u16, keys: &[&[u8]], slot: Option<u16>) {
        self.watched
            .extend(keys.iter().map(|key| (db, Box::from(*key))));
        self.watched_slot = slot;
        self.watches += 1;
    }

    /// The slot of the keys that are watched elsewhere.
    pub fn watched_slot(&self) -> Option<u16> {
        self.watched_slot.filter(|_| self.watches())
    }

    /// Commands that were answered in this session.
    pub fn answered(&self) -> u64 {
        self.answered
    }

    /// The slot of the last write that another node was to execute, unless this one has written since.
    pub fn wrote(&self) -> Option<Option<u16>> {
        self.wrote
    }

    /// This node writes for the client.
    pub fn forget_write(&mut self) {
        (self.wrote, self.async_write_at) = (None, None);
    }

    /// Whether the next command has to go where the last ones went.
    pub fn is_bound(&self) -> bool {
        self.awaits_answers() || self.watches()
    }

    /// Whether no more commands are taken. Nor are they as long as one was refused here whose error has to wait for its turn.
    pub fn is_full(&self) -> bool {
        self.queue.len() >= COMMANDS_MAX
            || self.bytes.len() - self.start >= COMMAND_BYTES_MAX
            || self.queue.back().is_some_and(|last| last.behind.is_some())
    }

    /// Whether the client has a part of a reply.
    pub(crate) fn is_within_reply(&self) -> bool {
        self.reply.is_within()
    }

    /// What is to be told behind all answers that are on their way.
    pub(crate) fn tell_behind(&mut self, said: Replies) {
        if let Some(last) = self.queue.back_mut() {
            last.behind.get_or_insert_default().append(said);
        }
    }

    /// The same behind the answer that the client has a part of.
    /// Returns how many bytes wait there.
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

    /// Notes that a key has changed, or any key.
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

    /// Forgets the session, and returns which it was. Nothing of the queue counts as sent.
    pub(crate) fn leave(&mut self) -> Option<(Option<NodeId>, Session)> {
        let session = self.session.take().map(|it| (it.to, it.session));
        (self.sent, self.sent_bytes, self.answered) = (0, 0, 0);
        (self.reply, self.is_over_told, self.unconfirmed) = (Skip::default(), false, 0);
        session
    }
}
