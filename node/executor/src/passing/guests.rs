//! Clients of other nodes, whose commands this primary executes.
//!
//! A guest is a connection without a socket. Its replies leave over the link at the end of a turn, as others' are written. When this
//! node cannot go on as the primary, it says how many commands of each guest it has begun, and forgets it: the other node knows what
//! the next primary may be sent.

use super::frames::{Choices, End, Invalid, Kind, Session};
use super::relay::LOST;
use super::{LinkId, Side, frames};
use crate::connection::{AcceptInfo, Close, ConnId, Connection, Multi, OwnedArgv, State};
use crate::executor::Executor;
use holdfast_acl::UserId;
use holdfast_ids::NodeId;
use holdfast_resp::{Limits, Parse, RequestParser};

/// Bytes of replies that one client is sent before it has taken any. No other client waits behind more of them. Nor does the primary
/// execute more for a client that has so many still to be sent.
pub(super) const WINDOW_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub(crate) struct Guest {
    link: LinkId,
    session: Session,
    /// Commands that were begun, the one under way included.
    begun: u64,
    /// This node does nothing more for it.
    end: Option<End>,
    /// Bytes of replies on their way to the client.
    unread: usize,
    /// For how long its first command has waited at another primary.
    waited_ms: u64,
    /// This node does not know its user.
    pub(super) is_stranger: bool,
    /// That user's name, and whether it needs no password at its own node.
    user: (Box<[u8]>, bool),
}

/// Why a node does nothing more for a guest.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Parting {
    /// It is the primary no longer.
    Deposed,
    /// It is not, or not for sure, and does not execute the command under way.
    Refused,
    /// The keys of the command under way belong elsewhere. This node has them no more, and their slot is about to follow.
    Elsewhere(Option<NodeId>),
}

impl Side {
    /// A command is looked at.
    pub fn begin_command(&mut self) {
        if let Side::Guest(guest) = self {
            if guest.begun > 0 {
                guest.waited_ms = 0;
            }
            guest.begun += 1;
        }
    }

    /// A command that had to wait is about to be looked at once more.
    pub fn repeat_command(&mut self) {
        if let Side::Guest(guest) = self {
            guest.begun -= 1;
        }
    }
}

impl Connection {
    fn guest_mut(&mut self) -> Option<&mut Guest> {
        match self.passing.as_deref_mut() {
            Some(Side::Guest(guest)) => Some(guest),
            _ => None,
        }
    }

    /// Whether it stands for a client of another node.
    #[inline]
    pub fn is_guest(&self) -> bool {
        matches!(self.passing.as_deref(), Some(Side::Guest(_)))
    }

    /// For how long the command under way has waited at another primary, in milliseconds.
    pub(crate) fn waited_ms(&self) -> u64 {
        match self.passing.as_deref() {
            Some(Side::Guest(guest)) => guest.waited_ms,
            _ => 0,
        }
    }
}

impl Executor {
    /// A client of another node begins, or has chosen something else.
    pub(super) fn open_guest(
        &mut self,
        link: LinkId,
        session: Session,
        rest: &[u8],
    ) -> Result<(), Invalid> {
        let choices = Choices::decode(rest)?;
        let known = self.passing.guests.get(&(link, session)).copied();
        let id = match known {
            Some(id) => id,
            None if choices.is_new => self.new_guest(link, session, &choices.peer),
            // This node has ended the session. The commands behind this are not executed either.
            None => return Ok(()),
        };
        // The two nodes may differ in that.
        self.core.engine.make_database(choices.db);
        let position = self.core.shard.journal.position();
        let Some(c) = self.core.conns.get_mut(id) else {
            return Ok(());
        };
        (c.db, c.proto) = (choices.db, choices.proto);
        (c.durability, c.no_touch) = (choices.durability, choices.no_touch);
        c.import_source = choices.import_source;
        c.asking = choices.is_asking;
        c.name = choices.name;
        if choices.has_written {
            c.last_write = c.last_write.max(position);
        }
        if choices.has_lost {
            c.last_write = LOST;
        }
        if let Some(guest) = c.guest_mut() {
            guest.user = (choices.user, choices.is_free);
            guest.waited_ms = choices.waited_ms;
        }
        self.admit_guest(id);
        Ok(())
    }

    /// Before commands of a guest are executed: its user may have reached this node after the session began.
    pub(super) fn admit_stranger(&mut self, id: ConnId) {
        let guest = self.core.conns.get_mut(id).and_then(Connection::guest_mut);
        if guest.is_some_and(|guest| guest.is_stranger) {
            self.admit_guest(id);
        }
    }

    /// Gives a guest the rules of its user, if there is one here, and if that may come without a password where its client has.
    fn admit_guest(&mut self, id: ConnId) {
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        let Some(guest) = c.guest_mut() else {
            return;
        };
        let (name, is_free) = &guest.user;
        let found = self.access.users.find(name);
        let user = found
            .filter(|(_, rules)| rules.is_enabled() && (!is_free || rules.needs_no_password()));
        let user = user.map(|(user, _)| user);
        guest.is_stranger = user.is_none();
        c.user = user.unwrap_or(UserId::DEFAULT);
    }

    fn new_guest(&mut self, link: LinkId, session: Session, peer: &[u8]) -> ConnId {
        let client = self.core.new_client_id();
        let (unix_ms, mono_ms) = (self.core.now.unix_ms(), self.core.now.mono_ms());
        let peer = std::str::from_utf8(peer)
            .ok()
            .and_then(|peer| peer.parse().ok());
        let info = AcceptInfo {
            peer,
            fd: -1,
            ..AcceptInfo::default()
        };
        let id = self.core.conns.insert(|id| {
            let mut c = Connection::new(id, client, info, unix_ms, mono_ms);
            (c.authenticated, c.was_authenticated) = (true, true);
            // Its own node limits what it takes.
            c.no_evict = true;
            c.passing = Some(Box::new(Side::Guest(Guest {
                link,
                session,
                begun: 0,
                end: None,
                unread: 0,
                waited_ms: 0,
                is_stranger: false,
                user: Default::default(),
            })));
            c
        });
        self.passing.guests.insert((link, session), id);
        id
    }

    /// A whole transaction has come. Until now its commands were kept by the client's own node.
    pub(super) fn on_transaction(&mut self, id: ConnId, rest: &[u8]) -> Result<(), Invalid> {
        let limits = Limits {
            bulk_bytes_max: usize::MAX,
            authenticated: true,
        };
        let mut parser = RequestParser::new();
        let mut queue: Vec<OwnedArgv> = Vec::new();
        let (mut last, mut end) = (0, 0);
        while end < rest.len() {
            let Ok(Parse::Command { consumed }) = parser.parse(&rest[end..], &limits) else {
                return Err(Invalid);
            };
            queue.push(parser.args(&rest[end..]).map(Box::from).collect());
            last = end;
            end += consumed;
        }
        queue.pop();
        let Some(c) = self.core.conns.get_mut(id) else {
            return Ok(());
        };
        c.multi = Some(Box::new(Multi {
            queue,
            bytes: last,
            db: c.db,
            ..Multi::default()
        }));
        c.had_multi = true;
        self.on_bytes(id, &rest[last..]);
        Ok(())
    }

    /// So many bytes have reached the client of a guest.
    pub(super) fn on_room(&mut self, id: ConnId, bytes: u64) {
        if let Some(guest) = self.core.conns.get_mut(id).and_then(Connection::guest_mut) {
            let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
            guest.unread = guest.unread.saturating_sub(bytes);
            self.core.mark_dirty(id);
        }
    }

    /// This node can do nothing more for a guest. What it has executed and nobody has confirmed stays without an answer, unless it is to
    /// be the primary of other slots still.
    pub(crate) fn end_guest(&mut self, id: ConnId, why: Parting) {
        let (is_refused, asked) = match why {
            Parting::Deposed => (false, None),
            Parting::Refused => (true, None),
            Parting::Elsewhere(asked) => (true, asked),
        };
        let confirms = matches!(why, Parting::Elsewhere(_));
        let durable = self.core.shard.journal.durable();
        self.unblock_quietly_if(id, |c| {
            let waits = matches!(
                c.state,
                State::Blocked(_) | State::Parked(_) | State::Logging(_)
            );
            let is_committed = c.last_write <= durable;
            let Some(guest) = c.guest_mut() else {
                return false;
            };
            let begun = guest.begun - u64::from(waits || is_refused);
            guest.end.get_or_insert(End {
                begun,
                is_refused,
                is_committed,
                asked,
            });
            if !confirms {
                c.out.drop_held();
            }
            c.close_when(Close::Now);
            true
        });
    }

    fn unblock_quietly_if(&mut self, id: ConnId, f: impl FnOnce(&mut Connection) -> bool) {
        if self.core.conns.get_mut(id).is_some_and(f) {
            self.unblock_quietly(id);
            self.core.mark_dirty(id);
        }
    }

    /// This node is the primary no longer.
    pub(crate) fn end_guests(&mut self) {
        let guests: Vec<ConnId> = self.passing.guests.values().copied().collect();
        for id in guests {
            self.end_guest(id, Parting::Deposed);
        }
    }

    /// Hands what a guest may be told to its link, and forgets it if that was all.
    pub(super) fn send_guest(&mut self, id: ConnId) {
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        let Some(Side::Guest(guest)) = c.passing.as_deref_mut() else {
            return;
        };
        let (link, session, end) = (guest.link, guest.session, guest.end);
        let Some(port) = self.passing.ports.get_mut(&link) else {
            return self.drop_guest(id);
        };
        let has_room = port.has_room();
        let mut room = match end {
            Some(_) => usize::MAX,
            None if has_room => WINDOW_BYTES.saturating_sub(guest.unread),
            None => 0,
        };
        let mut sent = 0;
        for part in c.out.ready() {
            let part = &part[..part.len().min(room)];
            frames::put_stream(&mut port.out, Kind::Replies, session, part);
            room -= part.len();
            sent += part.len();
        }
        guest.unread += sent;
        c.out.on_written(sent);
        c.bytes_out += sent as u64;
        // Replies may have been replaced by short errors since the guest had to stop.
        let may_go_on = sent > 0 && !c.query.is_empty() && c.out.pending_bytes() < WINDOW_BYTES;
        // Not because its client sends nothing more: its own node may have more commands of it.
        let is_closed = c.close == Close::Now || c.close == Close::AfterReplies && c.out.is_empty();
        if end.is_some() && c.out.held_len() > 0 {
            // It is told once these replies have left.
        } else if let Some(end) = end {
            frames::put(&mut port.out, Kind::Ended, session, |out| end.encode(out));
            self.drop_guest(id);
        } else if is_closed {
            frames::put_number(&mut port.out, Kind::Closed, session, 0);
            self.drop_guest(id);
        } else if may_go_on {
            self.core.resume_later(id);
        }
        if !has_room && let Some(port) = self.passing.ports.get_mut(&link) {
            port.held_up.push(id);
        }
    }

    /// A guest is gone.
    pub(super) fn drop_guest(&mut self, id: ConnId) {
        let side = self.core.conns.get_mut(id).and_then(|c| c.passing.take());
        if let Some(Side::Guest(guest)) = side.as_deref() {
            self.passing.guests.remove(&(guest.link, guest.session));
            // Its script may run on. Nobody hears what that says.
            self.on_closed(id);
        }
    }

    /// All guests of a link are gone.
    pub(super) fn drop_guests(&mut self, link: LinkId) {
        let of_link = (link, Session(0))..=(link, Session(u64::MAX));
        let guests = self.passing.guests.range(of_link).map(|(_, id)| *id);
        let guests: Vec<ConnId> = guests.collect();
        guests.into_iter().for_each(|id| self.drop_guest(id));
    }
}
