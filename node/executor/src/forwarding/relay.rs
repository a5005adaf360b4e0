//! The client's side of forwarding: relays the replies of other nodes, with flow control, and closes
//! sessions that are no longer needed. [`super::outcomes`] handles sessions that end unexpectedly.

use super::frames::{self, Kind, Offer, PROBE};
use super::links::Forwarding;
use super::preludes::decode_report;
use super::recovery::acknowledge;
use super::suspects::screened_session;
use crate::caching::invalidation::{forget_stale, note_stale};
use crate::connection::forward_queue::ForwardQueue;
use crate::connection::forward_queue::inbox::Broken;
use crate::connection::forward_queue::lane::{Lane, Marks, Opened};
use crate::connection::forwarded_client::{End, LinkId, WINDOW_BYTES};
use crate::connection::load::SMALL_BYTES;
use crate::connection::output::HeldKind;
use crate::connection::side::Side;
use crate::connection::{Close, ConnId, Connection, ReplyMode, WAITING_QUERY_BYTES_MAX, Wait};
use crate::core::Core;
use crate::journal::JournalPos;
use crate::scripts::Cache;
use bytes::Buf;
use holdfast_raft_log::injected_bugs::injected;
use holdfast_resp::UNCHECKED_BYTES;

/// Delivered reply bytes are acknowledged to the primary in steps of this size.
const ROOM_STEP_BYTES: u64 = WINDOW_BYTES as u64 / 4;

/// Identifies one [`Lane`] of a local client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LaneId {
    pub client: ConnId,
    pub index: usize,
}

impl LaneId {
    pub fn get(self, core: &Core) -> Option<&Lane> {
        core.conns
            .get(self.client)?
            .forward_queue()?
            .lanes
            .get(self.index)
    }

    pub fn get_mut(self, core: &mut Core) -> Option<&mut Lane> {
        queue_of(core, self.client)?.lanes.get_mut(self.index)
    }
}

pub(super) fn queue_of(core: &mut Core, id: ConnId) -> Option<&mut ForwardQueue> {
    core.conns.get_mut(id)?.forward_queue_mut()
}

pub(super) fn lanes_of(core: &Core, client: ConnId) -> impl Iterator<Item = LaneId> + use<> {
    let queue = core.conns.get(client).and_then(Connection::forward_queue);
    (0..queue.map_or(0, |it| it.lanes.len())).map(move |index| LaneId { client, index })
}

/// Parks a command until all of the client's earlier forwarded commands are answered.
pub(crate) fn wait_for_answers(core: &mut Core, id: ConnId, argv: &[&[u8]]) {
    let Some(c) = core.conns.get_mut(id) else {
        return;
    };
    if let Some(queue) = c.forward_queue_mut() {
        queue.is_waiting = true;
    }
    core.park(id, Wait::Replies, argv);
}

/// Makes the client's next `EXEC` fail if it has watched keys in the lane's session, and the
/// next session cannot restore those watches.
pub(super) fn break_watches(core: &mut Core, at: LaneId) {
    let Some(lane) = at
        .get_mut(core)
        .filter(|it| matches!(it.marks, Marks::Missing))
    else {
        return;
    };
    match lane.commands.iter_mut().find(|it| it.ends_watches()) {
        Some(command) => command.is_doomed |= !command.prelude.unwatches,
        None if lane.holds_watches => core.conns[at.client].transaction.break_watch(),
        None => {}
    }
}

/// Writes the `Unblock` frame for a lane's first command, if that is in flight and has a request.
pub(super) fn put_unblock(out: &mut Vec<u8>, lane: &Lane) {
    if let Some(with_error) = lane.commands.front().and_then(|it| it.unblock)
        && let Some(opened) = lane.session.filter(|_| lane.sent > 0)
    {
        frames::put(out, Kind::Unblock, opened.session, |out| {
            out.extend_from_slice(&u64::from(with_error).to_le_bytes());
            out.extend_from_slice(&lane.answered.to_le_bytes());
        });
    }
}

/// Returns whether a client's limits allow `bytes` more bytes of replies. If not, it is closed.
#[inline]
fn bound_replies(core: &mut Core, id: ConnId, bytes: usize) -> bool {
    let Some(c) = core.conns.get(id) else {
        return true;
    };
    // Only flow control limits these, and for each client and shard.
    if c.forward_queue().is_some_and(|it| {
        it.lanes.len() > 1 && core.host.memory_margin() == 0 && it.early_bytes() > SMALL_BYTES
    }) {
        core.evict_client(
            id,
            "its replies wait for another shard, and memory is used up",
        );
        return false;
    }
    let collected = c.forward_queue().map_or(0, ForwardQueue::collected_bytes);
    c.out.buf.len() + collected <= UNCHECKED_BYTES || core.make_output_room(id, collected + bytes)
}

impl Forwarding {
    /// Clears the client's watches on the primary, after its outstanding commands.
    pub(crate) fn end_watches(&mut self, core: &mut Core, id: ConnId) {
        if let Some(queue) = queue_of(core, id) {
            for lane in queue.lanes.iter_mut().filter(|it| it.holds_watches) {
                lane.unwatches_next = true;
                self.unwatch_if_idle(lane);
            }
            queue.unwatch();
        }
    }

    /// Ends a lane's watches by closing its session, if no command has followed their end.
    fn unwatch_if_idle(&mut self, lane: &mut Lane) {
        if !lane.is_busy() && std::mem::take(&mut lane.unwatches_next) {
            lane.marks = Marks::Unwatched;
            self.close_session(lane);
        }
    }

    /// Closes the idle sessions that a client opened as another user, so that deleting that user
    /// does not affect the client. A session with watches stays open.
    pub(crate) fn on_login(&mut self, c: &mut Connection) {
        let user = c.auth.user();
        let queue = c.forward_queue_mut().into_iter();
        for lane in queue.flat_map(|it| &mut it.lanes) {
            if lane.is_idle_for_other_user(user) && !lane.holds_watches {
                self.close_session(lane);
            }
        }
    }

    /// Handles the report that the executing node has closed a lane's forwarded client.
    fn on_session_closed(&mut self, core: &mut Core, at: LaneId) {
        let c = &core.conns[at.client];
        let (user, administers) = (c.auth.user(), c.awaits_administration());
        match at.get_mut(core) {
            Some(lane) if lane.is_idle_for_other_user(user) => {
                self.close_session(lane);
                break_watches(core, at);
            }
            // The client may have deleted its own user through another shard.
            Some(lane) if administers && !lane.is_busy() => {
                self.close_session(lane);
                core.close_client(at.client, Close::AfterReplies);
            }
            _ => self.disconnect(core, at.client, Close::AfterReplies),
        }
    }

    /// Closes a lane's session, or ends its recovery.
    pub(super) fn close_session(&mut self, lane: &mut Lane) {
        if let Some(opened) = lane.leave() {
            self.sessions.remove(&(opened.to, opened.session));
            self.release(opened);
        }
        if let Some(mut recovery) = lane.recovery.take() {
            self.withdraw_request(&mut recovery);
            self.release(recovery.lost);
        }
    }

    /// Lets the other node drop a session's state. The session can then no longer be recovered.
    pub(super) fn release(&mut self, opened: Opened) {
        if let Some(out) = self.uplink_out(opened.to) {
            frames::put_number(out, Kind::Close, opened.session, 0);
        }
    }

    /// Closes the sessions of a local client that is going away, and drops its commands.
    pub(crate) fn forget_client(&mut self, core: &mut Core, id: ConnId) {
        if let Some(queue) = queue_of(core, id) {
            for mut lane in std::mem::take(queue).lanes {
                self.close_session(&mut lane);
            }
        }
    }

    /// Closes a client's connection. Its commands are dropped at once, because they would otherwise
    /// be resent before the connection is removed.
    pub(crate) fn disconnect(&mut self, core: &mut Core, id: ConnId, when: Close) {
        self.forget_client(core, id);
        core.close_client(id, when);
    }

    /// Whether frames are waiting for the end of the next turn. A client that is closed after the
    /// links were written leaves one behind, and stays blocked on the primary until it is sent.
    pub(crate) fn has_unsent_frames(&self) -> bool {
        self.ports.active().any(|port| !port.out.is_empty())
    }

    /// Lists a client that has closed its sending side. Its lanes then claim their keys, and report
    /// the end of its input to the primary, where it may be blocked.
    pub(crate) fn on_peer_closed(&mut self, core: &mut Core, id: ConnId) {
        if core.conns.get(id).is_some_and(Connection::awaits_primary) {
            self.list_sender(core, id);
        }
    }

    /// Lists a client whose commands have had to wait.
    pub(super) fn list_sender(&mut self, core: &mut Core, id: ConnId) {
        self.arrivals.is_disturbed = true;
        if let Some(queue) = queue_of(core, id).filter(|queue| !queue.is_listed) {
            queue.is_listed = true;
            self.listed.push(id);
        }
    }

    /// Handles reply bytes received in a lane's session.
    fn on_forwarded_replies(&mut self, core: &mut Core, at: LaneId, bytes: &[u8]) {
        let now_ms = core.now.mono_ms();
        core.budget.progress_ms = now_ms;
        let Some(lane) = at.get_mut(core) else {
            return;
        };
        lane.unconfirmed += bytes.len() as u64;
        let answered = lane.answered;
        self.deliver(core, at, bytes);
        let Some(lane) = at.get_mut(core).filter(|it| it.is_busy()) else {
            return;
        };
        if lane.is_unsent() {
            // Commands that were kept back until this reply arrived can now be sent.
            lane.unsent_since_ms = now_ms;
            self.list_sender(core, at.client);
        } else if lane.answered > answered
            && lane.commands[0].unblock.is_some()
            && let Some(out) = lane.session.and_then(|it| self.uplink_out(it.to))
        {
            put_unblock(out, lane);
        }
    }

    /// Adds reply bytes to a lane, delivers the replies whose turn has come, and resumes the client
    /// if possible.
    pub(super) fn deliver(&mut self, core: &mut Core, at: LaneId, bytes: &[u8]) {
        let id = at.client;
        if !bound_replies(core, id, bytes.len()) {
            return self.forget_client(core, id);
        }
        let Some(c) = core.conns.get_mut(id) else {
            return;
        };
        let Some(Side::Client(queue)) = c.forwarding.as_deref_mut() else {
            return;
        };
        // The client's next read at this node must see the writes that these replies acknowledge.
        c.read_wait.received = 0;
        let (start, was_full) = (c.out.buf.len(), queue.is_full());
        let received = queue.receive(at.index, bytes, &mut c.out.buf, core.now.mono_ms());
        if let Err(why) = received.and_then(|()| queue.deliver(&mut c.out, c.proto, &mut c.db)) {
            let text = match why {
                Broken::Invalid => "the primary sent an invalid reply",
                Broken::Diverged => "a large reply was interrupted and cannot be continued",
                Broken::TooLarge => "the replies from the shards exceed 1 GiB",
                Broken::UnknownDatabase => "the outcome of a transaction with SELECT is unknown",
            };
            tracing::warn!("Closing client id={}: {text}", c.id);
            if why != Broken::UnknownDatabase {
                return self.disconnect(core, id, Close::Now);
            }
            if let Some(split) = queue.split.take().filter(|_| c.reply == ReplyMode::On) {
                c.out.buf.extend(split.reply);
            }
            core.hold_reply(id, start, JournalPos(0), HeldKind::Free);
            return self.disconnect(core, id, Close::AfterReplies);
        }
        self.unwatch_if_idle(&mut queue.lanes[at.index]);
        if !queue.is_bound() {
            // This node executes later commands for its own shard without the loopback link.
            let is_here = |lane: &Lane| lane.session.is_some_and(|it| it.to.is_none());
            let is_over = |lane: &&mut Lane| is_here(lane) || lane.has_stale_watches;
            for lane in queue.lanes.iter_mut().filter(is_over) {
                self.close_session(lane);
            }
        }
        let is_answered = !queue.awaits_answers();
        let stale = queue.due_stale();
        let may_resume = was_full && !queue.is_full() || is_answered;
        let is_waiting = is_answered && std::mem::take(&mut queue.is_waiting);
        self.confirm_replies(c);
        core.hold_reply(id, start, JournalPos(0), HeldKind::Free);
        core.mark_dirty(id);
        if let Some(keys) = stale {
            forget_stale(core, id, &keys);
        }
        if is_waiting {
            core.wake_client(id, Wait::Replies);
        } else if may_resume {
            core.resume_later(id);
        }
    }

    /// Flow control: tells each primary how many reply bytes the client has received, so that it
    /// can send more. Waits until at least `ROOM_STEP_BYTES` have accumulated and the client has
    /// read most of them. Bytes in an inbox do not count, so the window also bounds the inbox.
    fn confirm_replies(&mut self, c: &mut Connection) {
        // Many clients read nothing until they have sent their whole pipeline. Holding back both
        // their input and their replies would deadlock, so replies then accumulate as on a primary.
        let is_still_sending = c.unexecuted_bytes() >= WAITING_QUERY_BYTES_MAX;
        let Some(Side::Client(queue)) = c.forwarding.as_deref_mut() else {
            return;
        };
        for lane in &mut queue.lanes {
            let bytes = lane.unconfirmed.saturating_sub(lane.inbox.len() as u64);
            let Some(opened) = lane.session.filter(|_| bytes >= ROOM_STEP_BYTES) else {
                continue;
            };
            if c.out.pending_bytes() as u64 >= ROOM_STEP_BYTES && !is_still_sending {
                if !std::mem::replace(&mut queue.is_owing, true) {
                    self.owing.push(c.conn);
                }
                return;
            }
            lane.unconfirmed -= bytes;
            if let Some(out) = self.uplink_out(opened.to) {
                acknowledge(out, lane);
                frames::put_number(out, Kind::Room, opened.session, bytes);
            }
        }
    }

    /// Retries the flow-control acknowledgement to the primary for clients that had not yet read
    /// their replies.
    pub(crate) fn confirm_owed(&mut self, core: &mut Core) {
        for id in std::mem::take(&mut self.owing) {
            if let Some(queue) = queue_of(core, id) {
                queue.is_owing = false;
                self.confirm_replies(&mut core.conns[id]);
            }
        }
    }

    /// Executes `CLIENT UNBLOCK` for a client that awaits a forwarded blocking command. Returns
    /// whether it does, and has not been unblocked before.
    ///
    /// Only the primary can end the command, because it may already have popped an element. The
    /// request therefore stays with the command, and is repeated whenever that is resent.
    pub(crate) fn unblock(&mut self, core: &mut Core, id: ConnId, with_error: bool) -> bool {
        let Some(lane) = queue_of(core, id).and_then(ForwardQueue::blocking_lane_mut) else {
            return false;
        };
        let request = &mut lane.commands[0].unblock;
        let is_first = request.is_none();
        request.get_or_insert(with_error);
        if let Some(out) = lane.session.and_then(|it| self.uplink_out(it.to)) {
            put_unblock(out, lane);
        }
        is_first
    }

    /// Makes each of a client's forwarded blocking commands time out as soon as it is next.
    pub(crate) fn unblock_all(&mut self, core: &mut Core, id: ConnId) {
        self.unblock(core, id, false);
        let lanes = queue_of(core, id).into_iter().flat_map(|it| &mut it.lanes);
        for command in lanes.flat_map(|it| &mut it.commands).filter(|it| it.blocks) {
            command.unblock.get_or_insert(false);
        }
    }

    /// Handles a frame from another node about a local client.
    pub(crate) fn on_answer(
        &mut self,
        core: &mut Core,
        cache: &mut Cache,
        link: LinkId,
        frame: &frames::Frame,
        mut rest: &[u8],
    ) {
        let Some(to) = self.end_of(link) else {
            return;
        };
        if frame.session == PROBE {
            return self.on_offer(to, Offer::Unrecorded);
        }
        if frame.kind == Some(Kind::Offer) {
            return self.on_offer(to, Offer::decode(rest).unwrap_or(Offer::Unrecorded));
        }
        if let Some(session) = screened_session(frame.session) {
            return self.on_survived(core, to, session);
        }
        let mut lane = self.sessions.get(&(to, frame.session)).copied();
        if lane.is_none() && injected("reply_to_neighbour") {
            // Injected bug: the session's client is gone, so the reply goes to another waiting
            // client.
            let waits = |at: &LaneId| at.get(core).is_some_and(Lane::is_busy);
            lane = self.sessions.values().copied().find(waits);
        }
        let Some(at) = lane else {
            return;
        };
        match frame.kind {
            Some(Kind::Recovered) => self.on_recovered(core, cache, at, rest),
            _ if at.get(core).is_none_or(|it| it.session.is_none()) => {}
            Some(kind @ (Kind::Rewritten | Kind::Watched)) => {
                match (at.get_mut(core), rest.try_get_u64_le()) {
                    (Some(lane), Ok(number)) if kind == Kind::Watched => lane.mark(number, rest),
                    (Some(lane), Ok(number)) => lane.rewrite(number, rest),
                    _ => {}
                }
            }
            Some(Kind::State) => {
                if let (Some(lane), Ok((number, report))) = (at.get_mut(core), decode_report(rest))
                {
                    lane.report(number, report);
                }
            }
            Some(Kind::Replies) => self.on_forwarded_replies(core, at, rest),
            Some(Kind::UndeclaredRead) => note_stale(core, at.client, Some(rest)),
            Some(Kind::UndeclaredReads) => note_stale(core, at.client, None),
            Some(Kind::Ended) => self.on_ended(core, at, to, End::decode(rest)),
            Some(Kind::Closed) => self.on_session_closed(core, at),
            _ => {}
        }
    }
}
