//! The client's side of forwarding: tracks the commands that another node executes, and relays
//! their replies.
//!
//! Each command is kept until it is answered. When the primary changes, the outcome of writes that
//! the old primary may have started is unknown. They are reported as such and never resent. Reads
//! that would skip data if they started again fail too. All other unanswered commands go to the next
//! primary.

use super::frames;
use super::frames::{Invalid, Kind};
use super::links::{Forwarding, next_destination};
use crate::connection::forward_queue::{Command, ForwardQueue, LOST};
use crate::connection::forwarded_client::{End, LinkId};
use crate::connection::side::Side;
use crate::connection::{Close, ConnId, Connection, DurabilityChoice, State};
use crate::core::Core;
use crate::journal::JournalPos;
use crate::migrate::exec::ExecMigrations;
use crate::routing::{Endpoint, Route};
use crate::sessions::invalidation::{forget_stale, note_stale};
use crate::texts::{READ_ONLY, Unserved, WRITE_LOST};
use holdfast_ids::NodeId;
use holdfast_raft_log::injected_bugs::injected;
use holdfast_resp::write;

/// Delay before commands are resent to a node that rejected them.
const RESEND_DELAY_MS: u64 = 20;

/// Delivered reply bytes are acknowledged to the primary in steps of this size.
const ROOM_STEP_BYTES: u64 = crate::connection::forwarded_client::WINDOW_BYTES as u64 / 4;

/// Maximum number of link failures that a read may be in flight for. At this count it fails instead
/// of being resent.
const LOSSES_MAX: u8 = 2;
/// The reply to a command that no primary accepted in time. Client libraries know `LOADING` and
/// retry.
const NO_PRIMARY: &[u8] =
    b"-LOADING No primary answers at present. The command was not executed\r\n";

/// The reply to a [positional](Command::is_positional) read that was interrupted. Client libraries
/// do not retry it.
const POSITION_LOST: &[u8] = b"-ERR The primary changed or was disconnected during this read. \
    Repeating the command could skip data\r\n";

/// Parks a command until all of the client's earlier forwarded commands are answered.
pub(crate) fn wait_for_answers(core: &mut Core, id: ConnId, argv: &[&[u8]]) {
    let Some(c) = core.conns.get_mut(id) else {
        return;
    };
    c.state = State::Parked(argv.iter().map(|arg| Box::from(*arg)).collect());
    if let Some(passed) = c.forward_queue_mut() {
        passed.is_waiting = true;
    }
}

/// Chooses where to send a client's next command after a node rejected it or ended the session.
///
/// `asked` is the node that now has the command's keys, as in an `ASK` redirection. If it is given,
/// the command goes there. Otherwise the command is routed as usual, but is not resent to node
/// `again.0` before time `again.1`.
pub(super) fn choose_next(
    core: &mut Core,
    id: ConnId,
    asked: Option<NodeId>,
    again: (Option<NodeId>, u64),
) {
    let me = core.shard.routing.as_deref().map(|routing| routing.me);
    if let Some(passed) = core
        .conns
        .get_mut(id)
        .and_then(Connection::forward_queue_mut)
    {
        let asked = asked.filter(|_| passed.awaits_answers());
        passed.asked = asked.map(|node| (Some(node) != me).then_some(node));
        if asked.is_none() {
            // Delay the retry. During a slot migration, two nodes may each have some of the
            // command's keys, and would otherwise pass it back and forth in a tight loop.
            passed.again = Some(again);
        }
    }
}

/// Drops the unanswered commands of a client whose connection is about to be closed.
pub(super) fn forget_answers(core: &mut Core, id: ConnId) {
    if let Some(passed) = core
        .conns
        .get_mut(id)
        .and_then(Connection::forward_queue_mut)
    {
        *passed = ForwardQueue::default();
    }
}

impl Forwarding {
    /// Clears the client's watches on the primary, unless replies are still outstanding.
    pub(crate) fn end_watches(&mut self, core: &mut Core, id: ConnId) {
        let passed = core
            .conns
            .get_mut(id)
            .and_then(Connection::forward_queue_mut);
        let passed = passed.filter(|passed| !passed.awaits_answers());
        if passed.is_some_and(ForwardQueue::unwatch) {
            self.leave_primary(core, id);
        }
    }

    /// Closes a client's session, which drops its state on the other node. No reply may be
    /// outstanding.
    pub(super) fn leave_primary(&mut self, core: &mut Core, id: ConnId) {
        let passed = core
            .conns
            .get_mut(id)
            .and_then(Connection::forward_queue_mut);
        if let Some((to, session)) = passed.and_then(ForwardQueue::leave)
            && self.sessions.remove(&(to, session)).is_some()
            && let Some(out) = self.line_out(to)
        {
            frames::put_number(out, Kind::Close, session, 0);
        }
    }

    /// Closes the client's session if it is with a node other than `to`, where its next commands
    /// go. If the client was watching keys on the old node, its next `EXEC` must fail, because
    /// changes to those keys are no longer detected.
    pub(crate) fn leave_others(&mut self, core: &mut Core, id: ConnId, to: Option<NodeId>) {
        let Some(c) = core.conns.get_mut(id) else {
            return;
        };
        let passed = c
            .passed()
            .filter(|it| it.session.is_some_and(|it| it.to != to));
        if let Some(passed) = passed {
            if passed.has_watched() {
                c.transaction.break_watch();
            }
            self.leave_primary(core, id);
        }
    }

    /// Closes the session of a local client that has disconnected.
    pub(crate) fn forget_client(&mut self, core: &mut Core, id: ConnId) {
        if core.conns.get(id).is_some_and(|c| c.passed().is_some()) {
            self.leave_primary(core, id);
        }
    }

    /// Whether frames are waiting for the end of the next turn. A client that is closed after the
    /// links were written leaves one behind, and stays blocked on the primary until it is sent.
    pub(crate) fn has_unsent_frames(&self) -> bool {
        self.ports.values().any(|port| !port.out.is_empty())
    }

    /// Notifies the primary that a local client has closed its sending side, which matters if the
    /// client is blocked there.
    pub(crate) fn tell_input_over(&mut self, core: &mut Core, id: ConnId) {
        if core.conns.get(id).is_some_and(Connection::awaits_primary) {
            self.list_sender(core, id);
        }
    }

    pub(super) fn list_sender(&mut self, core: &mut Core, id: ConnId) {
        let passed = core
            .conns
            .get_mut(id)
            .and_then(Connection::forward_queue_mut);
        if let Some(passed) = passed.filter(|passed| !passed.is_listed) {
            passed.is_listed = true;
            self.listed.push(id);
        }
    }

    /// Handles reply bytes received for a client.
    pub(super) fn on_forwarded_replies(&mut self, core: &mut Core, id: ConnId, bytes: &[u8]) {
        if self.take_forwarded_replies(core, id, bytes).is_err() {
            tracing::warn!("The primary sent an invalid reply for a forwarded client");
            core.close_client(id, Close::Now);
        }
    }

    fn take_forwarded_replies(
        &mut self,
        core: &mut Core,
        id: ConnId,
        bytes: &[u8],
    ) -> Result<(), Invalid> {
        let now_ms = core.now.mono_ms();
        let Some(c) = core.conns.get_mut(id) else {
            return Ok(());
        };
        let start = c.out.buf.len();
        let Some(Side::Client(passed)) = c.forwarding.as_deref_mut() else {
            return Ok(());
        };
        let was_full = passed.is_full();
        passed.unconfirmed += bytes.len() as u64;
        let (mut from, mut at) = (0, 0);
        while at < bytes.len() {
            let is_silent = passed.queue.front().ok_or(Invalid)?.is_silent;
            let (n, is_end) = passed.reply.on_bytes(&bytes[at..]).map_err(|_| Invalid)?;
            let split = passed.split.as_mut().filter(|_| passed.queue.len() == 1);
            let is_kept =
                (split.map(|it| it.reply.extend_from_slice(&bytes[at..at + n]))).is_some();
            if is_silent || is_kept {
                c.out.buf.extend_from_slice(&bytes[from..at]);
                from = at + n;
            }
            at += n;
            if !is_end {
                continue;
            }
            passed.answered += 1;
            let command = passed.pop();
            // The next command's blocking timeout starts only now.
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
                && db < core.settings.databases
            {
                c.db = db;
                // The primary has executed the same `SELECT`.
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
            // Commands that were kept back until this reply arrived can now be sent.
            passed.unsent_since_ms = now_ms;
            self.list_sender(core, id);
        }
        self.end_forwarded_replies(core, id, start, was_full);
        Ok(())
    }

    /// Releases the output written for a client since `start`, and resumes the client if possible.
    fn end_forwarded_replies(&mut self, core: &mut Core, id: ConnId, start: usize, was_full: bool) {
        core.hold_reply(
            id,
            start,
            JournalPos(0),
            crate::connection::output::HeldKind::Free,
        );
        core.mark_dirty(id);
        self.confirm_replies(core, id);
        let Some(passed) = core
            .conns
            .get_mut(id)
            .and_then(Connection::forward_queue_mut)
        else {
            return;
        };
        let (is_answered, is_bound) = (!passed.awaits_answers(), passed.is_bound());
        let is_here = passed.session.is_some_and(|it| it.to.is_none());
        let stale = passed.due_stale();
        let may_go_on = was_full && !passed.is_full() || is_answered;
        let is_waiting = is_answered && std::mem::take(&mut passed.is_waiting);
        if let Some(keys) = stale {
            forget_stale(core, id, &keys);
        }
        if !is_bound && is_here {
            // This node is the primary, so later commands need no loopback link.
            self.leave_primary(core, id);
        }
        if is_waiting {
            core.retry_later(id);
        } else if may_go_on {
            core.resume_later(id);
        }
    }

    /// Flow control: tells the primary how many reply bytes the client has received, so that it can
    /// send more. Waits until at least `ROOM_STEP_BYTES` have accumulated and the client has read
    /// most of them.
    fn confirm_replies(&mut self, core: &mut Core, id: ConnId) {
        let Some(c) = core.conns.get_mut(id) else {
            return;
        };
        let unread = c.out.pending_bytes() as u64;
        let Some(passed) = c.forward_queue_mut() else {
            return;
        };
        let opened = passed.session;
        let Some(opened) = opened.filter(|_| passed.unconfirmed >= ROOM_STEP_BYTES) else {
            return;
        };
        if unread >= ROOM_STEP_BYTES {
            if !std::mem::replace(&mut passed.is_owing, true) {
                self.owing.push(id);
            }
            return;
        }
        passed.is_owing = false;
        let bytes = std::mem::take(&mut passed.unconfirmed);
        if let Some(out) = self.line_out(opened.to) {
            frames::put_number(out, Kind::Room, opened.session, bytes);
        }
    }

    /// Retries the flow-control acknowledgement to the primary for clients that had not yet read
    /// their replies.
    pub(crate) fn confirm_owed(&mut self, core: &mut Core) {
        for id in std::mem::take(&mut self.owing) {
            if let Some(passed) = core
                .conns
                .get_mut(id)
                .and_then(Connection::forward_queue_mut)
            {
                passed.is_owing = false;
                self.confirm_replies(core, id);
            }
        }
    }

    /// Handles the end of a client's session on the primary, by failing or resending each
    /// unanswered command.
    ///
    /// `end.begun` is the number of commands that the primary started. It is `u64::MAX` if the link
    /// was lost, because any of them may have started. A command that the primary rejected stays
    /// queued until a primary accepts it.
    pub(super) fn on_session_over(&mut self, core: &mut Core, id: ConnId, end: End) {
        let now_ms = core.now.mono_ms();
        let Some(c) = core.conns.get_mut(id) else {
            return;
        };
        let start = c.out.buf.len();
        let Some(Side::Client(passed)) = c.forwarding.as_deref_mut() else {
            return;
        };
        let was_full = passed.is_full();
        // Watches that were already confirmed are lost, so `EXEC` must abort.
        if passed.has_watched() {
            c.transaction.break_watch();
        }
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
            self.sessions.remove(&session);
            if passed.async_write_at == Some(session.0) {
                passed.async_write_at = None;
                if !end.is_committed {
                    c.last_write = LOST;
                }
            }
        }
        // Limit the retries, because a read could be what crashes one primary after another.
        let is_last_try = |it: &Command| it.losses >= LOSSES_MAX && !it.blocks;
        let fails = |it: &Command| it.is_once || it.is_positional || is_last_try(it);
        let last = passed.queue.iter().take(begun).rposition(fails);
        let lost = match injected("passed_twice") {
            true => 0,
            false => last.map_or(0, |last| last + 1),
        };
        // If a write's outcome is unknown, close the connection. Client libraries handle that,
        // whereas an unfamiliar error can terminate a worker process.
        //
        // A client that has sent `CLIENT DURABILITY quorum` expects such an error, so it gets the
        // error instead. This does not apply to blocking commands such as `BRPOP`: an element must
        // never be popped for a client that receives an error.
        let knows = c.options.durability() == DurabilityChoice::Quorum;
        let closes = |command: &Command| command.is_once && (command.blocks || !knows);
        if is_cut || passed.queue.iter().take(lost).any(closes) {
            // The connection is not removed immediately. Drop its commands now, or they would be
            // resent at the end of this event loop iteration.
            forget_answers(core, id);
            return core.close_client(id, Close::Now);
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
                    false if command.is_positional => c.out.buf.extend_from_slice(POSITION_LOST),
                    // Fail this read instead of resending it. It could otherwise see the result of
                    // a write that the client sent after it.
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
            // Do not count the time spent blocked on the other node against the timeout for finding
            // a primary.
            let sent_ms = now_ms.saturating_sub(passed.sent_since_ms);
            passed.unsent_since_ms = now_ms.min(passed.unsent_since_ms + sent_ms);
        }
        if is_lost_silently {
            // The next `CLIENT REPLY ON` reports the loss.
            c.last_write = LOST;
        }
        if passed.awaits_answers() {
            self.list_sender(core, id);
        }
        self.end_forwarded_replies(core, id, start, was_full);
    }

    /// In a cluster, returns the destination of a client's next command if that node refuses
    /// forwarded commands, for example because it runs an earlier version.
    fn refusing_node(
        &self,
        core: &Core,
        migrate: &ExecMigrations,
        passed: &ForwardQueue,
    ) -> Option<Endpoint> {
        if core.settings.mode.is_durable_server() {
            return None;
        }
        let node = next_destination(core, migrate, passed)??;
        let endpoint = core.shard.routing.as_deref()?.endpoint(&node)?;
        Some(endpoint.clone()).filter(|_| self.is_refused_by(&node))
    }

    /// Fails the commands that no primary has accepted in time.
    pub(crate) fn expire_unsent(&mut self, core: &mut Core, migrate: &ExecMigrations) {
        let (now_ms, limit_ms) = (core.now.mono_ms(), core.settings.durability_timeout_ms);
        let awaited = self.awaited.as_ref();
        let awaited = awaited.map(|what| format!("-{what}\r\n").into_bytes());
        let refusal = awaited.as_deref().unwrap_or(NO_PRIMARY);
        // A node that is loading a large data set finds no primary for a long time. Fail at once
        // instead of letting each command time out.
        let since_start_ms = now_ms.saturating_sub(core.started().mono_ms());
        let is_starting = core.settings.mode.is_durable_server() && !self.knows_primary();
        let limit_ms = match is_starting && since_start_ms >= limit_ms {
            true => 0,
            false => limit_ms,
        };
        let conns = &core.conns;
        self.listed.retain(|id| conns.get(*id).is_some());
        for id in self.listed.clone() {
            let waits = |it: &&ForwardQueue| it.sent == 0 && it.awaits_answers();
            let passed = core.conns.get(id).and_then(Connection::passed);
            let Some(passed) = passed.filter(waits) else {
                continue;
            };
            let refusing = self.refusing_node(core, migrate, passed);
            let is_late = now_ms.saturating_sub(passed.unsent_since_ms) >= limit_ms;
            let Some(c) = core
                .conns
                .get_mut(id)
                .filter(|_| is_late || refusing.is_some())
            else {
                continue;
            };
            let (start, reach) = (c.out.buf.len(), c.info.reach());
            let Some(Side::Client(passed)) = c.forwarding.as_deref_mut() else {
                continue;
            };
            let was_full = passed.is_full();
            // An `ASK` redirection applies only to the first command.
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
                if command.is_silent && command.writes {
                    // The next `CLIENT REPLY ON` reports the loss.
                    c.last_write = LOST;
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
            self.end_forwarded_replies(core, id, start, was_full);
        }
    }

    /// Forwards `CLIENT UNBLOCK` for a client that is blocked on the primary. Returns whether it
    /// was.
    pub(crate) fn unblock(&mut self, core: &Core, id: ConnId, with_error: bool) -> bool {
        let waiting = core.conns.get(id).filter(|c| c.waits_elsewhere());
        let session = waiting.and_then(|c| c.passed()?.session);
        let Some(opened) = session else {
            return false;
        };
        let Some(out) = self.line_out(opened.to) else {
            return false;
        };
        frames::put_number(out, Kind::Unblock, opened.session, u64::from(with_error));
        true
    }

    /// Ends all sessions with a node that will send no more replies.
    pub(crate) fn end_sessions(&mut self, core: &mut Core, to: Option<NodeId>) {
        let sessions = self.sessions.iter();
        let clients = sessions.filter(|((at, _), _)| *at == to);
        for id in clients.map(|(_, id)| *id).collect::<Vec<_>>() {
            let end = End {
                begun: u64::MAX,
                ..End::default()
            };
            self.on_session_over(core, id, end);
        }
    }

    /// Handles a frame from another node about a local client.
    pub(crate) fn on_answer(
        &mut self,
        core: &mut Core,
        link: LinkId,
        frame: &frames::Frame,
        rest: &[u8],
    ) {
        let Some(to) = self.end_of(link) else {
            return;
        };
        let sessions = &self.sessions;
        let mut client = sessions.get(&(to, frame.session)).copied();
        if client.is_none() && injected("reply_to_neighbour") {
            // Injected bug: the session's client is gone, so the reply goes to another waiting
            // client.
            let waits = |id: &ConnId| core.conns.get(*id).is_some_and(|c| c.awaits_primary());
            client = sessions.values().copied().find(waits);
        }
        let Some(id) = client else {
            return;
        };
        match frame.kind {
            Some(Kind::Replies) => self.on_forwarded_replies(core, id, rest),
            Some(Kind::UndeclaredRead) => note_stale(core, id, Some(rest)),
            Some(Kind::UndeclaredReads) => note_stale(core, id, None),
            Some(Kind::Ended) => {
                let end = End::decode(rest);
                // `end.asked` redirects the rejected command, so use it only if that command is
                // first in the queue. It is not first if earlier commands started but were not
                // answered, because those are resent before it.
                let passed = core.conns.get(id).and_then(Connection::passed);
                let is_next = passed.is_some_and(|it| it.answered() == end.begun);
                self.on_session_over(core, id, end);
                let again_ms = core.now.mono_ms() + RESEND_DELAY_MS;
                let asked = end.asked.filter(|_| is_next);
                choose_next(core, id, asked, (to, again_ms));
            }
            Some(Kind::Closed) => {
                self.sessions.remove(&(to, frame.session));
                forget_answers(core, id);
                core.close_client(id, Close::AfterReplies);
            }
            _ => {}
        }
    }
}
