//! Records the replies of forwarded commands in the shard's log, so that the forwarding node can
//! recover them. `docs/internals/forwarding.md` describes the protocol.
//!
//! A write's receipt is added to [`Recorder::changes`] while its effects are still pending, and both
//! are appended as one entry.

use super::Core;
use super::host::Host;
use crate::connection::forwarded_client::Ticket;
use crate::connection::forwarded_client::{LinkId, Recording, Session};
use crate::connection::load::SMALL_BYTES;
use crate::connection::side::Side;
use crate::connection::{ConnId, Connection, State};
use crate::journal::JournalPos;
use holdfast_resp::skip::Skip;
use holdfast_shard::receipts::{Changes, Message, Receipt, SessionId, TicketId};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum size of a session's replies that are neither acknowledged nor logged.
pub(crate) const KEPT_BYTES_MAX: usize = 4 << 20;
/// Copies of large replies leave this much memory free, so that they cause no client to be closed.
const SPARED_BYTES: u64 = 16 << 20;
/// Maximum size of the receipts in one entry.
const ENTRY_BYTES_MAX: usize = 8 << 20;
/// Pending changes of this size end the current entry. On a shard without writes, optional changes
/// stop accumulating at this size.
const PENDING_BYTES_MAX: usize = 1 << 20;
/// Minimum time for which sessions can be recovered after their link or leadership has ended.
pub(crate) const TICKET_LIFETIME_MS: u64 = 60_000;
/// Minimum interval between searches for expired tickets.
const EXPIRY_INTERVAL_MS: u64 = 1000;

/// A recovery request whose session is fenced, and which waits for its last writes to commit.
#[derive(Debug)]
pub(crate) struct Recovery {
    pub request: Recover,
    /// The position after those writes. `None` while the session's script is still running.
    pub needs: Option<JournalPos>,
}

/// A blocked `XREAD` whose `$` was resolved to an ID that may be uncommitted.
#[derive(Debug)]
pub(crate) struct Positioned {
    pub conn: ConnId,
    /// The number of commands that the session had started, including this one.
    pub begun: u64,
    pub needs: JournalPos,
}

/// The primary's state for exactly-once forwarding.
#[derive(Debug, Default)]
pub(crate) struct Recorder {
    /// The changes to the table of receipts that go into the next entry with effects.
    changes: Changes,
    /// The links that want offers, each with the offer in force. `None` if one must be sent.
    pub offers: BTreeMap<LinkId, Option<Offer>>,
    /// The lowest index of a ticket that this leadership has issued.
    first_index: Option<u64>,
    /// When each ticket in the table was first found to be out of use.
    unused_since_ms: BTreeMap<TicketId, u64>,
    next_expiry_ms: u64,
    pub recoveries: BTreeMap<(LinkId, Session), Recovery>,
    pub positioned: Vec<Positioned>,
}

impl Recorder {
    /// Whether the pending effects should become an entry now.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.changes.size() > PENDING_BYTES_MAX
    }

    /// Returns the valid ticket of a link.
    pub fn ticket_of(&self, link: LinkId) -> Option<TicketId> {
        match self.offers.get(&link)? {
            Some(Offer::Ticket(ticket)) => Some(ticket.id()),
            _ => None,
        }
    }

    /// Returns the link on which a ticket is valid.
    pub fn link_of(&self, ticket: TicketId) -> Option<LinkId> {
        let mut links = self.offers.keys().copied();
        links.find(|link| self.ticket_of(*link) == Some(ticket))
    }

    pub fn on_issued(&mut self, ticket: TicketId) {
        self.first_index.get_or_insert(ticket.index);
        if !self.is_full() {
            self.changes.enter(ticket);
        }
    }

    /// Makes all members remember recently changed keys for as long as the ticket exists.
    pub fn mark_watching(&mut self, ticket: TicketId) {
        if !self.is_full() {
            self.changes.mark_watching(ticket);
        }
    }

    /// Whether this leadership issued a ticket.
    pub fn has_issued(&self, ticket: TicketId) -> bool {
        self.first_index.is_some_and(|first| first <= ticket.index)
    }

    /// Revokes the ticket of a link that has closed. Its sessions can still be recovered.
    pub fn on_link_closed(&mut self, link: LinkId) {
        self.offers.remove(&link);
        self.recoveries.retain(|(from, _), _| *from != link);
    }

    /// Revokes all tickets.
    pub fn on_lead_lost(&mut self) {
        let before = std::mem::take(self);
        self.offers = before.offers.into_keys().map(|it| (it, None)).collect();
        self.recoveries = before.recoveries;
        // Uncommitted positions are reused by the next leader.
        self.recoveries.values_mut().for_each(|it| it.needs = None);
    }

    /// Logs that a forwarded client's current command has written, with the session's replies that
    /// are not yet in the log.
    pub fn record_write(&mut self, c: &mut Connection) {
        // A waiting command has at most deleted expired keys or created a consumer. That can be
        // repeated.
        if matches!(c.state, State::Blocked(_) | State::Logging(_)) {
            return;
        }
        let Some(client) = c.forwarded_client_mut() else {
            return;
        };
        let Some(recording) = &mut client.recording else {
            return;
        };
        let kept = &mut recording.kept;
        if kept.end() != client.begun || self.changes.size() + kept.size() > ENTRY_BYTES_MAX {
            kept.restart(client.begun);
        }
        self.changes.record(recording.id, &client.user.0, kept);
        kept.restart(client.begun);
        recording.logged = client.begun;
    }
}

/// Copies the reply that a forwarded client's current command has written since `start`.
pub(super) fn keep_reply(c: &mut Connection, start: usize, host: &dyn Host) {
    let Some(Side::ForwardedClient(client)) = c.forwarding.as_deref_mut() else {
        return;
    };
    let (Some(recording), Some(command)) = (&mut client.recording, client.begun.checked_sub(1))
    else {
        return;
    };
    let size = c.out.bytes_since(start);
    if size == 0 || recording.logged_early == Some(command) {
        return;
    }
    let (kept, published) = (
        &mut recording.kept,
        &std::mem::take(&mut recording.published),
    );
    let reply = &c.out.buf[start..];
    let total = kept.size() + size + published.len();
    // The reply is copied once, into a buffer that may double.
    let lacks_room = || match size > SMALL_BYTES {
        true => host.memory_room() < SPARED_BYTES + 3 * total as u64,
        false => total > SMALL_BYTES && host.memory_margin() == 0,
    };
    if total > KEPT_BYTES_MAX || lacks_room() {
        kept.restart(client.begun);
    } else if size == reply.len() {
        kept.push(command, Receipt { reply, published });
    } else {
        // The reply refers to long strings outside the buffer.
        let whole = c.out.take_since(start);
        let reply = &whole.parts().collect::<Vec<_>>().concat();
        kept.push(command, Receipt { reply, published });
        c.out.put_back(whole);
    }
}

fn recording_of(c: Option<&mut Connection>) -> Option<&mut Recording> {
    c?.forwarded_client_mut()?.recording.as_mut()
}

impl Core {
    /// Returns the position after all writes executed so far.
    pub(crate) fn executed_position(&self) -> JournalPos {
        JournalPos(self.shard.journal.position().0 + self.fx.len() as u64)
    }

    /// Adds a message to the receipt of the command that publishes it.
    pub(crate) fn keep_published(&mut self, id: ConnId, message: Message<'_>) {
        let id = self.client_behind(id);
        if let Some(Recording { published, .. }) = recording_of(self.conns.get_mut(id))
            && published.len() + message.channel.len() + message.text.len() < KEPT_BYTES_MAX / 2
        {
            message.encode(published);
        }
    }

    /// Handles an `Answered` frame, which acknowledges a session's first `answered` replies.
    pub(crate) fn on_answered(&mut self, id: ConnId, answered: u64) {
        let Some(recording) = recording_of(self.conns.get_mut(id)) else {
            return;
        };
        recording.kept.trim(answered);
        if recording.answered < recording.logged.min(answered) {
            recording.answered = answered;
            (self.shard.recorder.changes).acknowledge(recording.id, answered);
        }
    }

    /// Discards the receipts of a session that the forwarding node has closed. `id` is `None` if
    /// this node has ended the session before.
    pub(crate) fn discard_receipts(&mut self, link: LinkId, session: Session, id: Option<ConnId>) {
        let recorder = &mut self.shard.recorder;
        let client = id.and_then(|id| self.conns.get_mut(id)?.forwarded_client_mut());
        let is_needed = match client {
            Some(client) => client.recording.take().is_some_and(|it| it.logged > 0),
            None => !recorder.is_full(),
        };
        if is_needed && let Some(ticket) = recorder.ticket_of(link) {
            let number = session.0;
            recorder.changes.close(SessionId { ticket, number });
        }
    }

    /// Attaches the pending receipts to the entry that is about to be appended with the pending
    /// effects.
    pub(crate) fn attach_receipts(&mut self, is_script_running: bool) {
        self.record_unfinished();
        // A script can outlive its link. Its receipt would enter a forgotten ticket again.
        if self.now.mono_ms() >= self.shard.recorder.next_expiry_ms && !is_script_running {
            self.expire_tickets();
        }
        let changes = &mut self.shard.recorder.changes;
        if changes.size() > 0
            && let Some(metadata) = self.shard.journal.next_metadata()
        {
            metadata.receipts = changes.take();
        }
    }

    /// Records the current command if it ends the entry that holds its own writes, as `FLUSHALL`
    /// does to save a file. If its reply is still incomplete, that follows in a later entry.
    fn record_unfinished(&mut self) {
        let (position, start) = (self.executed_position(), self.current.reply_start());
        let Some(c) = self.current.client().and_then(|id| self.conns.get_mut(id)) else {
            return;
        };
        // `BGSAVE`, for example, ends an entry that has only the writes of earlier commands.
        if recording_of(Some(c)).is_none_or(|it| it.started_at == position) {
            return;
        }
        let is_whole = |reply: &[u8]| {
            c.out.bytes_since(start) == reply.len()
                && matches!(Skip::default().on_bytes(reply), Ok((_, true)))
        };
        if c.in_turn.is_none() && c.out.buf.get(start..).is_some_and(is_whole) {
            keep_reply(c, start, &*self.host);
            if let Some(client) = c.forwarded_client_mut()
                && let Some(recording) = &mut client.recording
            {
                recording.logged_early = client.begun.checked_sub(1);
            }
        }
        self.shard.recorder.record_write(c);
    }

    /// Forgets the tickets that have been out of use for their whole lifetime.
    fn expire_tickets(&mut self) {
        let (recorder, now_ms) = (&mut self.shard.recorder, self.now.mono_ms());
        recorder.next_expiry_ms = now_ms + EXPIRY_INTERVAL_MS;
        let Some(table) = self.shard.journal.shard_state().map(|it| &it.receipts) else {
            return;
        };
        let timeout_ms = self.settings.durability_timeout_ms;
        let lifetime_ms = match table.is_nearly_full() {
            true => timeout_ms,
            false => TICKET_LIFETIME_MS.max(timeout_ms.saturating_mul(2)),
        };
        let links = recorder.offers.keys();
        let valid: BTreeSet<_> = links.filter_map(|it| recorder.ticket_of(*it)).collect();
        let before = std::mem::take(&mut recorder.unused_since_ms);
        for ticket in table.tickets().filter(|it| !valid.contains(it)) {
            let since_ms = before.get(&ticket).copied().unwrap_or(now_ms);
            if now_ms.saturating_sub(since_ms) > lifetime_ms {
                recorder.changes.forget(ticket);
            } else {
                recorder.unused_since_ms.insert(ticket, since_ms);
            }
        }
    }
}

/// How a node treats new sessions on a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Offer {
    /// The node is not the primary, or has not answered yet.
    #[default]
    Wait,
    /// Sessions cannot be recovered.
    Unrecorded,
    /// Sessions that name this ticket can be recovered.
    Ticket(Ticket),
}

/// Asks for the outcome of a session's unanswered commands. The frame's header names the session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recover {
    pub ticket: Ticket,
    /// The number of the session's commands whose replies have arrived completely.
    pub answered: u64,
    /// The user of the unanswered commands.
    pub user: Box<[u8]>,
}
