//! Clients of this node whose commands another one executes.
//!
//! Each keeps what it has sent until that is answered. When the primary changes, nobody can say what has become of writes that the last
//! one may have begun: they are answered so, and never sent again. Whatever else is unanswered goes to the next primary.

mod sending;

use super::frames::{End, Invalid, Kind, Session};
use super::{Side, frames};
use crate::connection::replies::Replies;
use crate::connection::{Close, ConnId, Connection, DurabilityChoice, State};
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::routing::{Endpoint, Route};
use crate::texts::{READ_ONLY, Unserved, WRITE_LOST};
use holdfast_acl::UserId;
use holdfast_ids::NodeId;
use holdfast_raft_log::planted::planted;
use holdfast_resp::skip::Skip;
use holdfast_resp::{Proto, write};
use std::collections::{BTreeSet, VecDeque};

/// Commands of one client that wait for their answers, beyond which no more of it is read.
const COMMANDS_MAX: usize = 1000;
/// The same in bytes. A longer command alone may pass.
const COMMAND_BYTES_MAX: usize = 256 * 1024;
/// A larger buffer is not kept for the next commands.
const KEEP_BYTES: usize = 16 * 1024;
/// The primary is told of so many bytes of replies at a time that they have reached the client.
const ROOM_STEP_BYTES: u64 = super::guests::WINDOW_BYTES as u64 / 4;
/// With more changed keys a client is told to forget everything.
const STALE_KEYS_MAX: usize = 100;
/// A read is not sent again after so many links were lost meanwhile.
const LOSSES_MAX: u8 = 2;
/// The reply to a command that no primary has taken in time. Clients know the word: they try again.
const NO_PRIMARY: &[u8] =
    b"-LOADING No primary answers at present. The command was not executed\r\n";
/// The position of a write that was lost, or may have been: see `Executor::fail_held_writes`.
pub(super) const LOST: JournalPos = JournalPos(u64::MAX);

/// A command that has no answer yet.
#[derive(Debug)]
struct Command {
    /// Its bytes.
    len: usize,
    since_ms: u64,
    writes: bool,
    /// It may write, or publishes something: it is not sent again once it may have begun.
    is_once: bool,
    /// It may wait for a key.
    blocks: bool,
    is_exec: bool,
    is_watch: bool,
    /// It is `EXEC`, and keys were watched for it.
    has_watches: bool,
    /// So many links were lost while it was on its way.
    losses: u8,
    /// Its reply is not wanted (`CLIENT REPLY`).
    is_silent: bool,
    /// Its client keeps what it reads, and is told of changes (`CLIENT TRACKING`).
    is_cached: bool,
    /// The database that is selected once it has succeeded.
    selects: Option<u16>,
    /// The slot of its keys. Without one it is for the primary of this node's shard.
    slot: Option<u16>,
    /// What this node has to tell the client behind its reply.
    behind: Option<Box<Replies>>,
}

/// What a node does for a client, and what it was told of that one's choices.
#[derive(Clone, Copy, Debug)]
struct Opened {
    /// `None`: this node itself.
    to: Option<NodeId>,
    session: Session,
    chosen: Chosen,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Chosen {
    db: u16,
    proto: Proto,
    durability: DurabilityChoice,
    no_touch: bool,
    import_source: bool,
    /// The next command is one for which a client says `ASKING`.
    asks: bool,
    user: UserId,
}

impl Chosen {
    fn of(c: &Connection, asks: bool) -> Chosen {
        Chosen {
            asks,
            db: c.db,
            proto: c.proto,
            durability: c.durability,
            no_touch: c.no_touch,
            import_source: c.import_source,
            user: c.user,
        }
    }
}

/// What a client has to do with other nodes. Only one of them at a time executes its commands: those for another one wait until all
/// are answered.
#[derive(Debug, Default)]
pub(crate) struct Passed {
    queue: VecDeque<Command>,
    /// Their bytes, as they are sent, from `start` on.
    bytes: Vec<u8>,
    start: usize,
    /// So many of them are sent.
    sent: usize,
    sent_bytes: usize,
    /// Commands that were answered in this session.
    answered: u64,
    /// The reply that is on its way.
    reply: Skip,
    /// `None`: no node knows of this client.
    session: Option<Opened>,
    /// The first command goes to this node, and no other one with it: the keys are there, and their slot is about to follow.
    asked: Option<Option<NodeId>>,
    /// A node that has sent commands back gets nothing before this time.
    again: Option<(Option<NodeId>, u64)>,
    /// So many `WATCH` were passed on since the last `EXEC`, without those that have failed. Their keys are in this slot, if slots matter.
    watches: usize,
    /// These keys, with their databases.
    watched: BTreeSet<(u16, Box<[u8]>)>,
    watched_slot: Option<u16>,
    /// The slot of the last write, if there was one.
    wrote: Option<Option<u16>>,
    /// The node that has executed the last write, if the reply has not waited for the quorum (`CLIENT DURABILITY async`).
    async_write_at: Option<Option<NodeId>>,
    /// The next command is executed here, and waits for all answers.
    is_waiting: bool,
    /// It is in the list of those with something to be sent.
    pub(super) is_listed: bool,
    /// The primary knows that it sends nothing more.
    is_over_told: bool,
    /// Since when there is something that could not be sent.
    unsent_since_ms: u64,
    /// When something was sent last after nothing was.
    sent_since_ms: u64,
    /// Bytes of replies that the primary does not know to have arrived.
    unconfirmed: u64,
    is_owing: bool,
    /// Keys that have changed while a read was on its way whose client keeps what it reads. Empty: any.
    stale: Option<BTreeSet<Box<[u8]>>>,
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
    fn has_watched(&self) -> bool {
        let unanswered = self.queue.iter().filter(|command| command.is_watch);
        self.watches > unanswered.count()
    }

    /// If a command that has failed is `WATCH`, later ones need not be about its keys.
    fn forget_watch(&mut self, failed: &Command) {
        self.watches = self.watches.saturating_sub(usize::from(failed.is_watch));
        if !self.watches() {
            self.watched.clear();
        }
    }

    /// Forgets all that is watched. Returns whether anything was.
    fn unwatch(&mut self) -> bool {
        self.watched.clear();
        std::mem::take(&mut self.watches) > 0
    }

    /// Notes a `WATCH` that is passed on.
    fn watch(&mut self, db: u16, keys: &[&[u8]], slot: Option<u16>) {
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
    fn is_within_reply(&self) -> bool {
        self.reply.is_within()
    }

    /// What is to be told behind all answers that are on their way.
    fn tell_behind(&mut self, said: Replies) {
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

    fn awaits_cached(&self) -> bool {
        self.queue.iter().any(|command| command.is_cached)
    }

    /// Notes that a key has changed, or any key.
    fn note_stale(&mut self, key: Option<&[u8]>) {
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

    fn pop(&mut self) -> Option<Command> {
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
    fn leave(&mut self) -> Option<(Option<NodeId>, Session)> {
        let session = self.session.take().map(|it| (it.to, it.session));
        (self.sent, self.sent_bytes, self.answered) = (0, 0, 0);
        (self.reply, self.is_over_told, self.unconfirmed) = (Skip::default(), false, 0);
        session
    }
}

impl Connection {
    pub(super) fn passed(&self) -> Option<&Passed> {
        match self.passing.as_deref() {
            Some(Side::Client(passed)) => Some(passed),
            _ => None,
        }
    }

    pub(crate) fn passed_mut(&mut self) -> Option<&mut Passed> {
        match self.passing.as_deref_mut() {
            Some(Side::Client(passed)) => Some(passed),
            _ => None,
        }
    }

    /// The keys that it watches at another node.
    pub(crate) fn watched_elsewhere(&self) -> impl Iterator<Item = &(u16, Box<[u8]>)> {
        self.passed().into_iter().flat_map(|it| &it.watched)
    }

    /// How many keys it watches, wherever they are.
    pub(crate) fn watched_keys(&self) -> usize {
        self.watched.len() + self.passed().map_or(0, |it| it.watched.len())
    }

    /// Whether another node has a command of it that may wait for a key.
    pub(crate) fn waits_elsewhere(&self) -> bool {
        let passed = self.passed().filter(|it| it.sent > 0);
        passed.is_some_and(|it| it.queue.front().is_some_and(|it| it.blocks))
    }

    /// Whether the primary has yet to answer commands of this client.
    #[inline]
    pub fn awaits_primary(&self) -> bool {
        self.passing.is_some() && self.passed().is_some_and(Passed::awaits_answers)
    }

    /// Takes what a command has said here since `buf` was so long, if it has to wait for answers of the primary.
    pub(crate) fn hold_behind_answers(&mut self, start: usize) {
        if self.awaits_primary() && self.out.bytes_since(start) > 0 {
            let said = self.out.take_since(start);
            self.tell_behind_answers(said);
        }
    }

    /// Tells the client something behind all answers that are on their way.
    pub(crate) fn tell_behind_answers(&mut self, said: Replies) {
        if let Some(passed) = self.passed_mut() {
            passed.tell_behind(said);
        }
    }

    pub(crate) fn note_stale(&mut self, key: Option<&[u8]>) {
        if let Some(passed) = self.passed_mut() {
            passed.note_stale(key);
        }
    }

    /// This node has become the primary, and has written up to `position`. It may lack a write that
    /// the last one has not replicated.
    pub(super) fn take_over_writes(&mut self, position: JournalPos) {
        let Some(passed) = self.passed_mut() else {
            return;
        };
        let has_written = passed.wrote.is_some();
        let is_in_doubt = passed.async_write_at.is_some();
        passed.forget_write();
        if is_in_doubt {
            self.last_write = LOST;
        } else if has_written {
            // `WAIT` asks who has that write.
            self.last_write = self.last_write.max(position);
        }
    }

    /// Whether the client has a part of an answer, in which no message may stand.
    pub(crate) fn is_within_answer(&self) -> bool {
        self.passing.is_some() && self.passed().is_some_and(Passed::is_within_reply)
    }
}

impl Executor {
    /// Has a command wait until all are answered that were passed on before it.
    pub(super) fn wait_for_answers(&mut self, id: ConnId, argv: &[&[u8]]) {
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        c.state = State::Parked(argv.iter().map(|arg| Box::from(*arg)).collect());
        if let Some(passed) = c.passed_mut() {
            passed.is_waiting = true;
        }
    }

    /// Has the primary forget what the client watches, unless that one has yet to answer.
    pub(crate) fn end_watches(&mut self, id: ConnId) {
        let passed = self.core.conns.get_mut(id).and_then(Connection::passed_mut);
        let passed = passed.filter(|passed| !passed.awaits_answers());
        if passed.is_some_and(Passed::unwatch) {
            self.leave_primary(id);
        }
    }

    /// Ends a client's session, with all that is at the other node. Nothing of it may wait for an answer.
    pub(super) fn leave_primary(&mut self, id: ConnId) {
        let passed = self.core.conns.get_mut(id).and_then(Connection::passed_mut);
        if let Some((to, session)) = passed.and_then(Passed::leave)
            && self.passing.sessions.remove(&(to, session)).is_some()
            && let Some(out) = self.passing.line_out(to)
        {
            frames::put_number(out, Kind::Close, session, 0);
        }
    }

    /// The next commands of a client are for this node: ends its session at any other one. Nobody can say what becomes of keys that are
    /// watched there.
    pub(super) fn leave_others(&mut self, id: ConnId, to: Option<NodeId>) {
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        let passed = c
            .passed()
            .filter(|it| it.session.is_some_and(|it| it.to != to));
        if let Some(passed) = passed {
            c.watch_broken |= passed.has_watched();
            self.leave_primary(id);
        }
    }

    /// A client of this node is gone.
    pub(crate) fn forget_passed(&mut self, id: ConnId) {
        if self
            .core
            .conns
            .get(id)
            .is_some_and(|c| c.passed().is_some())
        {
            self.leave_primary(id);
        }
    }

    /// A client of this node sends nothing more. The primary is to know if it waits for a key.
    pub(crate) fn tell_input_over(&mut self, id: ConnId) {
        if self
            .core
            .conns
            .get(id)
            .is_some_and(Connection::awaits_primary)
        {
            self.list_sender(id);
        }
    }

    pub(super) fn list_sender(&mut self, id: ConnId) {
        let passed = self.core.conns.get_mut(id).and_then(Connection::passed_mut);
        if let Some(passed) = passed.filter(|passed| !passed.is_listed) {
            passed.is_listed = true;
            self.passing.listed.push(id);
        }
    }

    /// Bytes of replies have come for a client.
    pub(super) fn on_passed_replies(&mut self, id: ConnId, bytes: &[u8]) {
        if self.take_passed_replies(id, bytes).is_err() {
            tracing::warn!("The primary has sent a client something that is no answer");
            self.core.close_client(id, Close::Now);
        }
    }

    fn take_passed_replies(&mut self, id: ConnId, bytes: &[u8]) -> Result<(), Invalid> {
        let now_ms = self.core.now.mono_ms();
        let Some(c) = self.core.conns.get_mut(id) else {
            return Ok(());
        };
        let start = c.out.buf.len();
        let Some(Side::Client(passed)) = c.passing.as_deref_mut() else {
            return Ok(());
        };
        let was_full = passed.is_full();
        passed.unconfirmed += bytes.len() as u64;
        let (mut from, mut at) = (0, 0);
        while at < bytes.len() {
            let is_silent = passed.queue.front().ok_or(Invalid)?.is_silent;
            let (n, is_end) = passed.reply.on_bytes(&bytes[at..]).map_err(|_| Invalid)?;
            if is_silent {
                c.out.buf.extend_from_slice(&bytes[from..at]);
                from = at + n;
            }
            at += n;
            if !is_end {
                continue;
            }
            passed.answered += 1;
            let command = passed.pop();
            // It has begun to wait only now.
            if let Some(next) = passed.queue.front_mut().filter(|next| next.blocks) {
                next.since_ms = now_ms;
            }
            let head = passed.reply.head();
            if let Some(failed) = &command
                && head.is_some_and(|head| head.kind == b'-')
            {
                passed.forget_watch(failed);
            }
            if let Some(db) = command.as_ref().and_then(|it| it.selects)
                && head.is_some_and(|head| head.kind == b'*' && head.number >= 0)
                && db < self.core.settings.databases
            {
                c.db = db;
                // So has the primary.
                if let Some(opened) = &mut passed.session {
                    opened.chosen.db = db;
                }
            }
            if let Some(behind) = command.and_then(|it| it.behind) {
                c.out.buf.extend_from_slice(&bytes[from..at]);
                c.out.put_back(*behind);
                from = at;
            }
        }
        c.out.buf.extend_from_slice(&bytes[from..]);
        if passed.sent == 0 && passed.awaits_answers() {
            // The others have waited for this one.
            passed.unsent_since_ms = now_ms;
            self.list_sender(id);
        }
        self.end_passed_replies(id, start, was_full);
        Ok(())
    }

    /// What was said to a client since `start` may leave, and it may go on.
    fn end_passed_replies(&mut self, id: ConnId, start: usize, was_full: bool) {
        self.core.hold_reply(
            id,
            start,
            JournalPos(0),
            crate::connection::output::HeldKind::Free,
        );
        self.core.mark_dirty(id);
        self.confirm_replies(id);
        let Some(passed) = self.core.conns.get_mut(id).and_then(Connection::passed_mut) else {
            return;
        };
        let (is_answered, is_bound) = (!passed.awaits_answers(), passed.is_bound());
        let is_here = passed.session.is_some_and(|it| it.to.is_none());
        let may_go_on = was_full && !passed.is_full() || is_answered;
        let stale = match passed.stale.is_some() && !passed.awaits_cached() {
            true => passed.stale.take(),
            false => None,
        };
        let is_waiting = is_answered && std::mem::take(&mut passed.is_waiting);
        if let Some(keys) = stale {
            self.forget_stale(id, &keys);
        }
        if !is_bound && is_here {
            // This node executes the next ones without a detour.
            self.leave_primary(id);
        }
        if is_waiting {
            self.core.retry_later(id);
        } else if may_go_on {
            self.core.resume_later(id);
        }
    }

    /// Tells the primary of replies that have reached the client, if they are worth it.
    fn confirm_replies(&mut self, id: ConnId) {
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        let unread = c.out.pending_bytes() as u64;
        let Some(passed) = c.passed_mut() else {
            return;
        };
        let opened = passed.session;
        let Some(opened) = opened.filter(|_| passed.unconfirmed >= ROOM_STEP_BYTES) else {
            return;
        };
        if unread >= ROOM_STEP_BYTES {
            if !std::mem::replace(&mut passed.is_owing, true) {
                self.passing.owing.push(id);
            }
            return;
        }
        passed.is_owing = false;
        let bytes = std::mem::take(&mut passed.unconfirmed);
        if let Some(out) = self.passing.line_out(opened.to) {
            frames::put_number(out, Kind::Room, opened.session, bytes);
        }
    }

    /// Looks again at the clients that had replies to read.
    pub(super) fn confirm_owed(&mut self) {
        for id in std::mem::take(&mut self.passing.owing) {
            if let Some(passed) = self.core.conns.get_mut(id).and_then(Connection::passed_mut) {
                passed.is_owing = false;
                self.confirm_replies(id);
            }
        }
    }

    /// The primary does nothing more for a client. If the link is lost, it may have begun `u64::MAX` commands. One that it has sent back
    /// goes on waiting for a primary that takes it.
    pub(super) fn on_session_over(&mut self, id: ConnId, end: End) {
        let now_ms = self.core.now.mono_ms();
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        let start = c.out.buf.len();
        let Some(Side::Client(passed)) = c.passing.as_deref_mut() else {
            return;
        };
        let was_full = passed.is_full();
        // Whoever has been told that a key is watched hears from EXEC that it has changed.
        c.watch_broken |= passed.has_watched();
        if end.begun == u64::MAX {
            let sent = passed.queue.iter_mut().take(passed.sent);
            sent.for_each(|command| command.losses = command.losses.saturating_add(1));
        }
        let begun = end.begun.saturating_sub(passed.answered);
        let begun = usize::try_from(begun)
            .unwrap_or(usize::MAX)
            .min(passed.sent);
        let is_cut = passed.is_within_reply();
        passed.asked = None;
        if let Some(session) = passed.leave() {
            self.passing.sessions.remove(&session);
            if passed.async_write_at == Some(session.0) {
                passed.async_write_at = None;
                if !end.is_committed {
                    c.last_write = LOST;
                }
            }
        }
        // A read may be what ends one primary after the other.
        let is_last_try = |it: &Command| it.losses >= LOSSES_MAX && !it.blocks;
        let last = (passed.queue.iter().take(begun)).rposition(|it| it.is_once || is_last_try(it));
        let lost = match planted("passed_twice") {
            true => 0,
            false => last.map_or(0, |last| last + 1),
        };
        // Libraries know what a lost connection means: nobody can say what has become of the last commands. Workers end with an error
        // that they do not know. Whoever has chosen a durability knows it, but no command takes an element for somebody who is told so.
        let knows = c.durability == DurabilityChoice::Quorum;
        let closes = |command: &Command| command.is_once && (command.blocks || !knows);
        if is_cut || passed.queue.iter().take(lost).any(closes) {
            // The connection is still there at the end of the turn, when waiting commands are sent.
            self.forget_answers(id);
            return self.core.close_client(id, Close::Now);
        }
        let mut is_lost_silently = false;
        for at in 0.. {
            let is_broken = passed.queue.front().is_some_and(|it| it.has_watches);
            if at >= lost && !is_broken {
                break;
            }
            let Some(command) = passed.pop() else { break };
            passed.forget_watch(&command);
            is_lost_silently |= command.is_silent && command.is_once;
            if !command.is_silent {
                match command.is_once {
                    _ if at >= lost => write::null_array(&mut c.out.buf, c.proto),
                    true => c.out.buf.extend_from_slice(WRITE_LOST),
                    // To read anew would show what the write has done.
                    false => c.out.buf.extend_from_slice(Unserved::IN_SERVER.read_lost),
                }
            }
            if let Some(behind) = command.behind {
                c.out.put_back(*behind);
            }
        }
        if !end.is_refused {
            passed.unsent_since_ms = now_ms;
        } else if passed.queue.front().is_some_and(|it| it.blocks) {
            // It may have waited there for a key.
            let sent_ms = now_ms.saturating_sub(passed.sent_since_ms);
            passed.unsent_since_ms = now_ms.min(passed.unsent_since_ms + sent_ms);
        }
        if is_lost_silently {
            // `CLIENT REPLY ON` tells of it.
            c.last_write = LOST;
        }
        if passed.awaits_answers() {
            self.list_sender(id);
        }
        self.end_passed_replies(id, start, was_full);
    }

    /// A node has sent a client's next command back, or ends. `asked` has the keys. If there is none, the node gets nothing before the
    /// time in `again`.
    pub(super) fn choose_next(
        &mut self,
        id: ConnId,
        asked: Option<NodeId>,
        again: (Option<NodeId>, u64),
    ) {
        let me = self.core.shard.routing.as_deref().map(|routing| routing.me);
        if let Some(passed) = self.core.conns.get_mut(id).and_then(Connection::passed_mut) {
            let asked = asked.filter(|_| passed.awaits_answers());
            passed.asked = asked.map(|node| (Some(node) != me).then_some(node));
            if asked.is_none() {
                // Otherwise two nodes that each have some of its keys would send it to and fro without a pause.
                passed.again = Some(again);
            }
        }
    }

    /// In a cluster: the node that a client's next command is for, if it takes none of this node's clients. It may be of an earlier
    /// version.
    fn refusing_node(&self, passed: &Passed) -> Option<Endpoint> {
        if self.passing.is_on {
            return None;
        }
        let node = self.next_stop(passed)??;
        let endpoint = self.core.shard.routing.as_deref()?.endpoint(&node)?;
        Some(endpoint.clone()).filter(|_| self.passing.is_refused_by(&node))
    }

    /// Answers the commands of clients that no primary has taken in time.
    pub(crate) fn expire_unsent(&mut self) {
        let (now_ms, limit_ms) = (
            self.core.now.mono_ms(),
            self.core.settings.durability_timeout_ms,
        );
        let awaited = self.passing.awaited.as_ref();
        let awaited = awaited.map(|what| format!("-{what}\r\n").into_bytes());
        let refusal = awaited.as_deref().unwrap_or(NO_PRIMARY);
        // While a node loads its data for long it finds no primary. Not each command is to wait for that.
        let since_start_ms = now_ms.saturating_sub(self.core.started().mono_ms());
        let is_starting = self.passing.is_on && !self.passing.knows_primary();
        let limit_ms = match is_starting && since_start_ms >= limit_ms {
            true => 0,
            false => limit_ms,
        };
        let conns = &self.core.conns;
        self.passing.listed.retain(|id| conns.get(*id).is_some());
        for id in self.passing.listed.clone() {
            let waits = |it: &&Passed| it.sent == 0 && it.awaits_answers();
            let passed = self.core.conns.get(id).and_then(Connection::passed);
            let Some(passed) = passed.filter(waits) else {
                continue;
            };
            let refusing = self.refusing_node(passed);
            let is_late = now_ms.saturating_sub(passed.unsent_since_ms) >= limit_ms;
            let Some(c) = self
                .core
                .conns
                .get_mut(id)
                .filter(|_| is_late || refusing.is_some())
            else {
                continue;
            };
            let (start, reach) = (c.out.buf.len(), c.info.reach());
            let Some(Side::Client(passed)) = c.passing.as_deref_mut() else {
                continue;
            };
            let was_full = passed.is_full();
            // The other commands are not for that node.
            let asks = refusing.is_some() && passed.asked.is_some();
            while let Some(command) = passed.pop() {
                let route = refusing.as_ref().zip(command.slot);
                let route = route.map(|(to, slot)| match asks {
                    true => Route::Ask(slot, to),
                    false => Route::Moved(slot, to),
                });
                let is_write = refusing.is_some() && command.is_once;
                match route {
                    _ if command.is_silent => {}
                    Some(route) => route.write_error(reach, &mut c.out.buf),
                    None if is_write => c.out.buf.extend(format!("-{READ_ONLY}\r\n").bytes()),
                    None => c.out.buf.extend_from_slice(refusal),
                }
                passed.forget_watch(&command);
                if let Some(behind) = command.behind {
                    c.out.put_back(*behind);
                }
                if asks {
                    passed.unsent_since_ms = now_ms;
                    break;
                }
            }
            self.end_passed_replies(id, start, was_full);
        }
    }

    /// `CLIENT UNBLOCK` for a client that waits at the primary. Returns whether it does.
    pub(crate) fn unblock_passed(&mut self, id: ConnId, with_error: bool) -> bool {
        let waiting = self.core.conns.get(id).filter(|c| c.waits_elsewhere());
        let session = waiting.and_then(|c| c.passed()?.session);
        let Some(opened) = session else {
            return false;
        };
        let Some(out) = self.passing.line_out(opened.to) else {
            return false;
        };
        frames::put_number(out, Kind::Unblock, opened.session, u64::from(with_error));
        true
    }

    /// The connection of a client is about to be closed: nothing that is unanswered matters.
    pub(super) fn forget_answers(&mut self, id: ConnId) {
        if let Some(passed) = self.core.conns.get_mut(id).and_then(Connection::passed_mut) {
            *passed = Passed::default();
        }
    }
}
