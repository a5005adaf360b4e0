//! The primary's side of forwarding: executes the commands of other nodes' clients.
//!
//! A forwarded client (`ForwardedClient`) is a connection without a socket. Its replies are sent
//! over the link at the end of a turn, when other clients' replies are written. When this node
//! stops being the primary, it reports how many commands of each forwarded client it has started,
//! and drops the client. The forwarding node asks the next primary for the outcome of those
//! commands (see [`crate::core::recorder`]), and resends the others.

use super::frames::{self, Choices, Invalid, Kind, PROBE};
use super::late_logins::check_forwarded_login;
use super::links::{Forwarding, sessions_of};
use crate::connection::forward_queue::LOST;
use crate::connection::forwarded_client::{
    Asked, End, ForwardedClient, LinkId, Recording, Session, WINDOW_BYTES,
};
use crate::connection::load::SMALL_BYTES;
use crate::connection::side::Side;
use crate::connection::{Close, ConnId, Connection};
use crate::core::Core;
use crate::executor::Executor;
use holdfast_acl::UserId;
use holdfast_resp::{Memory, UNCHECKED_BYTES};
use holdfast_shard::receipts::SessionId;

/// A login counts as this much earlier than it appears, because its message took time to arrive.
const TRANSIT_MS: i64 = 500;
/// Up to this size, replies take no more memory in a link than in their connection.
const SHORT_REPLY_BYTES: usize = 512;

impl Forwarding {
    /// Returns the connection that represents a forwarded client.
    pub fn forwarded_client(&self, link: LinkId, session: Session) -> Option<ConnId> {
        self.forwarded_clients.get(&(link, session)).copied()
    }

    /// Returns the output buffer of a link over which another node may forward commands.
    pub(crate) fn forwarder_out(&mut self, link: LinkId) -> Option<&mut Vec<u8>> {
        let port = self.ports.get_mut(&link).filter(|it| it.takes_clients)?;
        Some(&mut port.out)
    }

    pub fn all_forwarded_clients(&self) -> Vec<ConnId> {
        self.forwarded_clients.values().copied().collect()
    }

    pub fn forwarded_clients_of(&self, link: LinkId) -> Vec<ConnId> {
        let clients = self.forwarded_clients.range(sessions_of(link));
        clients.map(|(_, id)| *id).collect()
    }

    /// Unregisters a forwarded client. Returns whether `id` was one, in which case the caller must
    /// close its connection.
    pub fn forget_forwarded_client(&mut self, core: &mut Core, id: ConnId) -> bool {
        let Some(client) = core.conns.forwarded_client(id).filter(|it| !it.is_detached) else {
            return false;
        };
        self.forwarded_clients
            .remove(&(client.link, client.session));
        client.is_detached = true;
        // A running script may still write, which must be recorded.
        if !core.is_scripting(id) {
            core.conns[id].forwarding = None;
        }
        true
    }

    /// Moves a forwarded client's sendable replies to its link. Returns whether the session is
    /// over.
    pub(crate) fn send_forwarded_client(&mut self, core: &mut Core, id: ConnId) -> bool {
        let Some(c) = core.conns.get_mut(id) else {
            return false;
        };
        let Some(Side::ForwardedClient(client)) = c.forwarding.as_deref_mut() else {
            return false;
        };
        if client.is_detached {
            return false;
        }
        let (link, session, end) = (client.link, client.session, client.end);
        let Some(port) = self.ports.get_mut(&link) else {
            return true;
        };
        match client.script_reads.as_mut().map(|it| it.take()) {
            Some(Some(keys)) => {
                for key in keys {
                    frames::put_bytes(&mut port.out, Kind::UndeclaredRead, session, &key);
                }
            }
            Some(None) => frames::put_number(&mut port.out, Kind::UndeclaredReads, session, 0),
            None => {}
        }
        // The last replies of a session are copied to the link at once. If they do not fit, the
        // forwarding node recovers them as it does after the loss of the link.
        let last_bytes_max = || match core.host.memory_margin() {
            0 => SMALL_BYTES,
            _ => (core.host.room() / 4).max(UNCHECKED_BYTES),
        };
        if end.is_some() && c.out.pending_bytes() > last_bytes_max() {
            c.out.abandon();
        }
        // Short replies do not wait for the long ones of other clients.
        let link_room = match c.out.pending_bytes() <= SHORT_REPLY_BYTES && port.has_room() {
            true => usize::MAX,
            false => port.reply_room(core.host.memory_room()),
        };
        let mut room = match end {
            Some(_) => usize::MAX,
            None => WINDOW_BYTES.saturating_sub(client.unread).min(link_room),
        };
        let mut sent = 0;
        for part in c.out.ready() {
            let part = &part[..part.len().min(room)];
            frames::put_stream(&mut port.out, Kind::Replies, session, part);
            room -= part.len();
            sent += part.len();
        }
        client.unread += sent;
        c.out.on_written(sent);
        c.activity.on_sent(sent);
        // Resume the client if its pending output is now below the flow-control window. Use the
        // current size instead of inferring it from the bytes sent, because withheld replies may
        // have been replaced by short errors since the client was stopped.
        let may_resume = sent > 0 && !c.input.is_empty() && c.out.pending_bytes() < WINDOW_BYTES;
        // End of input alone does not close the session, because the forwarding node may have more
        // commands from the client.
        let is_closed = c.close == Close::Now || c.close == Close::AfterReplies && c.out.is_empty();
        let mut is_over = false;
        if end.is_some() && c.out.held_len() > 0 {
            // The session has ended, but some replies are still waiting for a commit. Report the
            // end only after they have been sent.
        } else if let Some(end) = end {
            frames::put(&mut port.out, Kind::Ended, session, |out| end.encode(out));
            is_over = true;
        } else if is_closed {
            frames::put_number(&mut port.out, Kind::Closed, session, 0);
            is_over = true;
        } else if may_resume {
            core.resume_later(id);
        }
        if sent >= link_room {
            port.held_up.push(id);
        }
        is_over
    }
}

/// Assigns the ACL user to a client whose commands another node forwards here. That node has
/// already authenticated the client.
///
/// The user must exist and be enabled here. If it needs no password on the other node, it must need
/// none here either, because no password has been checked. A restricted proxy must also have proven
/// the login.
pub(super) fn admit(ex: &mut Executor, id: ConnId) {
    let (forwarding, access) = (&ex.forwarding, &ex.access);
    let Some(client) = ex.core.conns.forwarded_client(id) else {
        return;
    };
    let (name, is_free) = &client.user;
    let link = client.link;
    let found = (access.users.find(name)).filter(|_| forwarding.may_name(access, link, name));
    let user =
        found.filter(|(_, rules)| rules.is_enabled() && (!is_free || rules.needs_no_password()));
    let user = user.map(|(user, _)| user);
    client.has_unknown_user = user.is_none();
    // New commands are rejected, but a suspended transaction continues, and must not gain the
    // default user's permissions.
    if user.is_some() || !link.is_restricted() {
        ex.core.conns[id]
            .auth
            .act_as(user.unwrap_or(UserId::DEFAULT));
    }
}

/// Handles a flow control frame: `bytes` of replies were delivered to the forwarded client.
pub(crate) fn on_room(core: &mut Core, id: ConnId, bytes: u64) {
    if let Some(client) = core.conns.forwarded_client(id) {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        client.unread = client.unread.saturating_sub(bytes);
        core.mark_dirty(id);
    }
}

/// Handles an `Open` frame, which creates a forwarded client or updates its settings.
pub(super) fn on_open(
    ex: &mut Executor,
    link: LinkId,
    session: Session,
    rest: &[u8],
) -> Result<(), Invalid> {
    let (core, forwarding) = (&mut ex.core, &mut ex.forwarding);
    let choices = Choices::decode(rest)?;
    let takes_clients = forwarding.forwarder_out(link).is_some();
    let is_part = !choices.note.is_empty();
    if !is_part && !takes_clients || is_part && link.is_restricted() {
        return Err(Invalid);
    }
    let id = match forwarding.forwarded_client(link, session) {
        Some(id) => id,
        None if choices.is_new && session != PROBE => {
            let ticket = core.shard.recorder.ticket_of(link);
            let ticket = ticket.filter(|it| it.nonce == choices.ticket);
            if ticket.is_none() && choices.ticket != 0 {
                // The ticket was revoked, so end the session before it executes anything.
                let end = End {
                    is_refused: true,
                    ..End::default()
                };
                let out = forwarding.forwarder_out(link).ok_or(Invalid)?;
                frames::put(out, Kind::Ended, session, |out| end.encode(out));
                return Ok(());
            }
            let number = session.0;
            let recording = ticket.map(|ticket| Recording::new(SessionId { ticket, number }));
            let client = ForwardedClient {
                link,
                session,
                begun: 0,
                preludes: Default::default(),
                prelude_bytes: 0,
                end: None,
                unread: 0,
                waited_ms: 0,
                has_unknown_user: false,
                user: Default::default(),
                part: None,
                positioned: None,
                databases: 0,
                script_reads: None,
                origin: None,
                is_proxied: forwarding.is_from_proxy(link),
                is_replica_read: false,
                recording,
                waits_longer: false,
                is_detached: false,
            };
            let id = new_forwarded_client(core, client, &choices.peer);
            forwarding.forwarded_clients.insert((link, session), id);
            id
        }
        // The frame refers to a session that this node has already ended. Ignore it, like any
        // commands that follow for that session.
        None => return Ok(()),
    };
    // The two nodes may have different `databases` settings.
    core.engine.make_database(choices.db);
    core.set_readonly(id, choices.is_replica_read);
    let position = core.shard.journal.position();
    let Some(c) = core.conns.get_mut(id) else {
        return Ok(());
    };
    (c.db, c.proto) = (choices.db, choices.proto);
    c.options.set_durability(choices.durability);
    c.options.set_no_evict(!choices.is_evictable);
    c.options.set_no_touch(choices.no_touch);
    c.options.set_import_source(choices.import_source);
    c.options.set_wants_flat_search(choices.wants_flat_search);
    c.options.set_asking(choices.is_asking);
    c.identity.set_name(choices.name);
    let sent_ms = core.now.mono_ms() as i64 - TRANSIT_MS;
    c.auth.login = choices.login.map(|it| Box::new(it.shifted(sent_ms)));
    if choices.has_written {
        c.last_write = c.last_write.max(position);
    }
    if choices.has_lost {
        c.last_write = LOST;
    }
    if let Some(client) = c.forwarded_client_mut() {
        if client.user.0 != choices.user
            && let Some(recording) = &mut client.recording
        {
            // These replies must not be logged in the name of the new user.
            recording.kept.restart(client.begun);
        }
        client.user = (choices.user, choices.is_free);
        client.waited_ms = choices.waited_ms;
        client.databases = choices.databases;
        client.origin = choices.origin;
        client.is_replica_read = choices.is_replica_read;
        client.waits_longer =
            client.recording.is_some() && choices.timeout_ms > core.settings.durability_timeout_ms;
        let reads = client.script_reads.take();
        client.script_reads = choices.tracks_reads.then(|| reads.unwrap_or_default());
        let (note, is_internal) = (choices.note, choices.is_internal);
        client.part = (!note.is_empty()).then_some(Asked { note, is_internal });
    }
    admit(ex, id);
    check_forwarded_login(ex, id);
    Ok(())
}

fn new_forwarded_client(core: &mut Core, client: ForwardedClient, peer: &[u8]) -> ConnId {
    let peer = str::from_utf8(peer).ok().and_then(|it| it.parse().ok());
    let (unix_ms, mono_ms) = (core.now.unix_ms(), core.now.mono_ms());
    let mut c = Connection::link(core.new_client_id(), peer, unix_ms, mono_ms);
    c.auth.log_in(UserId::DEFAULT);
    c.forwarding = Some(Box::new(Side::ForwardedClient(client)));
    core.conns.insert(|conn| Connection { conn, ..c })
}
