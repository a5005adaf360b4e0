//! The links between nodes: which node clients' commands go to, and what comes over a link.

use super::events::Dropped;
use super::frames::{End, Invalid, Kind, Session};
use super::{FromLinks, LinkId, Links, ToLinks, frames};
use crate::connection::{Close, ConnId, Connection};
use crate::core::control::LinkBytes;
use crate::executor::Executor;
use crate::path::input::{READS_MAX, Read};
use crate::routing::Endpoint;
use holdfast_ids::{NodeId, ShardRole};
use holdfast_raft_log::GroupStatus;
use holdfast_raft_log::planted::planted;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// This node's link to itself: a client whose commands are on their way when it is elected goes on as before, until all are answered.
const OWN: u64 = 0;
/// With so much on its way over a link, no more commands and replies are sent there.
pub(super) const LINK_BYTES_MAX: u64 = 64 << 20;
/// After so long commands that a node has sent back are sent there again.
const AGAIN_MS: u64 = 20;
/// After so long a link to a node is made again that was lost, or could not be made.
const REDIAL_MS: u64 = 50;
/// The same if the node has refused it.
const REFUSED_MS: u64 = 1000;
/// How often it is looked whether there is room, or time has come.
const POLL_MS: u64 = 2;
/// How often it is looked whether clients have read what they were sent.
const READ_POLL_MS: u64 = 20;
/// Once another node is known in its place, a primary has so much time to say what it has begun.
const FAREWELL_MS: u64 = 100;

/// A link to a node that clients' commands may go to.
#[derive(Debug)]
pub(super) struct Line {
    link: LinkId,
    is_open: bool,
    /// The routing table that was looked at last for its node's slots.
    table: Option<u64>,
    /// Whether it had any since the link was made, and has some now.
    had_slots: bool,
    has_slots: bool,
    /// Since when another node is known in its place.
    replaced_since_ms: Option<u64>,
}

/// A node that no link is made to for a while.
#[derive(Debug)]
struct Barred {
    until_ms: u64,
    /// It takes no commands of this node's clients.
    has_refused: bool,
}

/// The buffers of a link.
#[derive(Debug, Default)]
pub(super) struct Port {
    /// The beginning of a frame whose end has not come.
    input: Vec<u8>,
    pub out: Vec<u8>,
    /// The end that has dialled wants keyspace events.
    pub has_asked: bool,
    /// What its driver has yet to send.
    pub queued: LinkBytes,
    /// Guests whose replies wait for room.
    pub held_up: Vec<ConnId>,
}

impl Port {
    /// Whether more may be handed to the link.
    pub fn has_room(&self) -> bool {
        self.queued.get() < LINK_BYTES_MAX
    }
}

/// Asks the log of this node's shard how that is.
pub struct ShardView(Box<dyn Fn() -> Option<GroupStatus> + Send>);

impl ShardView {
    pub fn new(ask: impl Fn() -> Option<GroupStatus> + Send + 'static) -> ShardView {
        ShardView(Box::new(ask))
    }
}

impl fmt::Debug for ShardView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ShardView")
    }
}

/// What the executor knows of links and of clients whose commands go over them.
#[derive(Debug, Default)]
pub(crate) struct Passing {
    /// This is a node of a durable server.
    pub is_on: bool,
    links: Option<Links>,
    /// A witness has its shard's log, too, though the executor has nothing of it.
    shard: Option<ShardView>,
    dialled: u64,
    /// By the nodes that they go to. `None`: this node itself.
    lines: BTreeMap<Option<NodeId>, Line>,
    barred: BTreeMap<NodeId, Barred>,
    /// Some primary has been known since the start.
    has_known_primary: bool,
    /// The error for clients while the server lacks something before it can serve them.
    pub awaited: Option<Arc<str>>,
    /// Clients with something to be sent.
    pub(super) listed: Vec<ConnId>,
    /// Those that nodes know to which there are lines.
    pub(super) sessions: BTreeMap<(Option<NodeId>, Session), ConnId>,
    /// How many there have been.
    pub(super) sessions_begun: u64,
    /// Those that have yet to read replies.
    pub(super) owing: Vec<ConnId>,
    pub(super) guests: BTreeMap<(LinkId, Session), ConnId>,
    pub(super) ports: BTreeMap<LinkId, Port>,
    /// What this node has said to itself.
    own: Vec<(LinkId, Vec<u8>)>,
    pub(super) dropped: Dropped,
}

impl Passing {
    /// Without any link.
    pub fn new(is_on: bool) -> Passing {
        Passing {
            is_on,
            ..Passing::default()
        }
    }

    /// Whether there is anything to be done for clients or guests.
    #[inline]
    pub fn is_active(&self) -> bool {
        self.is_on || !self.ports.is_empty() || !self.lines.is_empty() || !self.listed.is_empty()
    }

    /// Whether any primary has been known since the start.
    pub fn knows_primary(&self) -> bool {
        self.has_known_primary
    }

    /// How the shard of this node is, if it is one of a durable server.
    pub fn shard(&self) -> Option<GroupStatus> {
        self.shard.as_ref().and_then(|shard| (shard.0)())
    }

    /// How many clients of other nodes there are.
    pub fn guests(&self) -> usize {
        self.guests.len()
    }

    /// Where to write what a node is to hear.
    pub(super) fn line_out(&mut self, to: Option<NodeId>) -> Option<&mut Vec<u8>> {
        let line = self.lines.get(&to).filter(|line| line.is_open)?;
        Some(&mut self.ports.get_mut(&line.link)?.out)
    }

    /// Whether a node has said that it takes no commands of this node's clients.
    pub(super) fn is_refused_by(&self, node: &NodeId) -> bool {
        self.barred.get(node).is_some_and(|it| it.has_refused)
    }

    /// Whether there is a link to a node, with room for more. If there is none, it is made, now or soon.
    pub(super) fn reaches(&mut self, to: Option<NodeId>) -> bool {
        if !self.lines.contains_key(&to)
            && to.is_none_or(|node| !self.barred.contains_key(&node))
            && let Some(line) = self.dial(to)
        {
            self.lines.insert(to, line);
        }
        let line = self.lines.get(&to).filter(|line| line.is_open);
        let port = line.and_then(|line| self.ports.get(&line.link));
        port.is_some_and(Port::has_room)
    }

    fn dial(&mut self, to: Option<NodeId>) -> Option<Line> {
        let line = |link, is_open| Line {
            link,
            is_open,
            table: None,
            had_slots: false,
            has_slots: false,
            replaced_since_ms: None,
        };
        let Some(node) = to else {
            self.ports.insert(LinkId::Accepted(OWN), Port::default());
            self.ports.insert(LinkId::Dialled(OWN), Port::default());
            return Some(line(LinkId::Dialled(OWN), true));
        };
        self.dialled += 1;
        let link = self.dialled;
        let dial = ToLinks::Dial { link, node };
        self.links.as_ref()?.send(dial).ok()?;
        Some(line(LinkId::Dialled(link), false))
    }

    /// Where the link of this name goes to, if clients' commands go over it.
    fn end_of(&self, link: LinkId) -> Option<Option<NodeId>> {
        let mut lines = self.lines.iter();
        lines.find_map(|(to, line)| (line.link == link).then_some(*to))
    }

    fn has_sessions(&self, to: Option<NodeId>) -> bool {
        let all = (to, Session(0))..=(to, Session(u64::MAX));
        self.sessions.range(all).next().is_some()
    }

    fn hang_up(&mut self, link: LinkId) {
        self.ports.remove(&link);
        if let Some(links) = &self.links {
            // If there are no links any more, this one is closed.
            let _ = links.send(ToLinks::Close { link });
        }
    }

    /// Hands over what is to be sent.
    fn send(&mut self) {
        for (link, port) in &mut self.ports {
            if port.out.is_empty() {
                continue;
            }
            let bytes = std::mem::take(&mut port.out);
            let other_end = match link {
                LinkId::Dialled(OWN) => Some(LinkId::Accepted(OWN)),
                LinkId::Accepted(OWN) => Some(LinkId::Dialled(OWN)),
                _ => None,
            };
            if let Some(link) = other_end {
                self.own.push((link, bytes));
            } else if let Some(links) = &self.links {
                let counted = port.queued.count(bytes.len());
                // If there are no links any more, this one is lost, and its clients hear of it.
                let _ = links.send(ToLinks::Send {
                    link: *link,
                    bytes,
                    counted,
                });
            }
        }
    }
}

impl Executor {
    /// Where links are asked for from now on.
    pub fn set_links(&mut self, links: Links) {
        self.passing.links = Some(links);
    }

    /// How to ask what has become of the shard.
    pub(crate) fn set_shard_view(&mut self, view: ShardView) {
        self.passing.shard = Some(view);
    }

    /// What clients wait for, while they get the error `LOADING`; `None`: for data to be loaded.
    pub fn await_server(&mut self, what: Option<&str>) {
        self.passing.awaited = what.map(|what| format!("LOADING {what}").into());
    }

    /// When a turn is to begin for what is passed on, by the monotonic clock.
    pub(crate) fn passing_deadline_ms(&self) -> Option<u64> {
        let passing = &self.passing;
        let now_ms = self.core.now.mono_ms();
        if !passing.own.is_empty() {
            return Some(now_ms);
        }
        let is_replaced = |line: &Line| line.replaced_since_ms.is_some();
        let polls = !passing.listed.is_empty() || passing.lines.values().any(is_replaced);
        let reads = !passing.owing.is_empty()
            || passing.ports.values().any(|port| !port.held_up.is_empty());
        match (polls, reads) {
            (true, _) => Some(now_ms + POLL_MS),
            (false, true) => Some(now_ms + READ_POLL_MS),
            (false, false) => None,
        }
    }

    /// Whether this node has yet to hear something that it has said to itself.
    #[cfg(test)]
    pub(crate) fn says_to_itself(&self) -> bool {
        !self.passing.own.is_empty()
    }

    /// Before the effects of a turn are logged: executes what this node has said to itself.
    pub(crate) fn hear_itself(&mut self) {
        for (link, bytes) in std::mem::take(&mut self.passing.own) {
            self.on_link_bytes(link, bytes);
        }
    }

    /// The end of a turn: hands over what guests are told, and what clients of this node have sent.
    pub(crate) fn send_over_links(&mut self) {
        let ports = self.passing.ports.values_mut();
        let roomy = ports.filter(|port| !port.held_up.is_empty() && port.has_room());
        let held_up: Vec<ConnId> = roomy.flat_map(|port| port.held_up.drain(..)).collect();
        held_up.into_iter().for_each(|id| self.core.mark_dirty(id));
        if !self.passing.guests.is_empty() {
            let is_guest = |c: &Connection| c.is_guest();
            for id in self.core.dirty.take_some(&mut self.core.conns, is_guest) {
                self.send_guest(id);
            }
        }
        self.tend_lines();
        if !self.passing.owing.is_empty() {
            self.confirm_owed();
        }
        // Before clients' commands: they may cause events.
        self.ask_for_events();
        for id in std::mem::take(&mut self.passing.listed) {
            self.send_passed(id);
        }
        self.passing.send();
    }

    /// The node that clients' commands go to, if one is known: `Some(None)` is this one.
    fn known_primary(&self) -> Option<Option<NodeId>> {
        if self.core.leads() {
            return Some(None);
        }
        let routing = self.core.shard.routing.as_deref()?;
        // A witness hears of it from the bus alone.
        let listed = || {
            routing
                .owner(0)
                .filter(|_| routing.role == ShardRole::Witness)
        };
        let node = self
            .core
            .shard
            .leadership
            .other_leader()
            .or_else(|| listed().map(|owner| owner.node));
        node.filter(|node| *node != routing.me).map(Some)
    }

    /// Where clients find the primary, if that is another node.
    pub(super) fn primary_of_clients(&self) -> Option<&Endpoint> {
        let node = self.known_primary()??;
        let endpoint = self.core.shard.routing.as_deref()?.endpoint(&node)?;
        Some(endpoint).filter(|endpoint| !endpoint.is_nowhere())
    }

    /// The node that executes commands about the keys of a slot, if one is known: `Some(None)` is this one. Without a slot it is the
    /// primary of this node's shard.
    pub(super) fn primary_of(&self, slot: Option<u16>) -> Option<Option<NodeId>> {
        let Some(slot) = slot else {
            return self.known_primary();
        };
        // The log of this node's shard hears of elections and of moved slots before the table does.
        if self.core.standing_to(slot).is_some_and(|it| it.owned) {
            return self.known_primary();
        }
        let routing = self.core.shard.routing.as_deref()?;
        let listed = routing.owner(slot)?.node;
        let gone_to = self.migrate.gone_to(slot).filter(|_| listed == routing.me);
        let node = gone_to.unwrap_or(listed);
        Some((node != routing.me).then_some(node))
    }

    /// Makes the link to the primary of a durable server before it is needed, and closes those that are not needed any more.
    fn tend_lines(&mut self) {
        let now_ms = self.core.now.mono_ms();
        let primary = self.known_primary();
        let passing = &mut self.passing;
        passing.barred.retain(|_, it| now_ms < it.until_ms);
        if let Some(to) = primary.filter(|_| passing.is_on) {
            passing.has_known_primary = true;
            if to.is_some() {
                passing.reaches(to);
            }
        }
        if !passing.has_sessions(None) {
            self.close_line(None);
        }
        let Some(routing) = self.core.shard.routing.clone() else {
            return;
        };
        let is_server = self.passing.is_on;
        let mut ended = Vec::new();
        for (to, line) in &mut self.passing.lines {
            let Some(node) = to else { continue };
            if line.table != Some(routing.version) {
                line.table = Some(routing.version);
                line.has_slots = routing.has_slots(node);
                line.had_slots |= line.has_slots;
            }
            let is_ours = is_server || routing.shard.contains(node);
            let is_replaced = match is_ours {
                true => primary.is_some_and(|primary| primary != *to),
                false => line.had_slots && !line.has_slots,
            };
            if !is_replaced {
                line.replaced_since_ms = None;
                continue;
            }
            let since_ms = *line.replaced_since_ms.get_or_insert(now_ms);
            ended.push((*to, now_ms >= since_ms + FAREWELL_MS));
        }
        for (to, is_late) in ended {
            if is_late || !self.passing.has_sessions(to) {
                self.close_line(to);
            }
        }
    }

    fn close_line(&mut self, to: Option<NodeId>) {
        let Some(line) = self.passing.lines.remove(&to) else {
            return;
        };
        if to.is_some() {
            self.passing.hang_up(line.link);
        } else {
            for end in [LinkId::Dialled(OWN), LinkId::Accepted(OWN)] {
                self.passing.ports.remove(&end);
                self.drop_guests(end);
            }
        }
        self.end_sessions(to);
    }

    /// A node says nothing more.
    fn end_sessions(&mut self, to: Option<NodeId>) {
        let sessions = self.passing.sessions.iter();
        let clients = sessions.filter(|((at, _), _)| *at == to);
        for id in clients.map(|(_, id)| *id).collect::<Vec<_>>() {
            let end = End {
                begun: u64::MAX,
                ..End::default()
            };
            self.on_session_over(id, end);
        }
    }

    pub(crate) fn on_passing(&mut self, news: FromLinks) {
        match news {
            FromLinks::Open { link } => {
                let mut lines = self.passing.lines.values_mut();
                let line = lines.find(|line| line.link == link);
                let is_wanted = line.map(|line| line.is_open = true).is_some();
                if is_wanted || matches!(link, LinkId::Accepted(_)) {
                    self.passing.ports.insert(link, Port::default());
                }
            }
            FromLinks::Bytes { link, bytes } => self.on_link_bytes(link, bytes),
            FromLinks::Lost { link } => self.on_link_lost(link, false),
            FromLinks::Refused { link } => {
                self.on_link_lost(link, true);
                self.expire_unsent();
            }
        }
    }

    fn on_link_lost(&mut self, link: LinkId, has_refused: bool) {
        let passing = &mut self.passing;
        passing.ports.remove(&link);
        let to = passing.end_of(link);
        if let Some(to) = to {
            passing.lines.remove(&to);
        }
        if let Some(Some(node)) = to {
            let barred_ms = match has_refused {
                true => REFUSED_MS,
                false => REDIAL_MS,
            };
            let until_ms = self.core.now.mono_ms() + barred_ms;
            let barred = Barred {
                until_ms,
                has_refused,
            };
            passing.barred.insert(node, barred);
        }
        self.drop_guests(link);
        if let Some(to) = to {
            self.end_sessions(to);
        }
    }

    fn on_link_bytes(&mut self, link: LinkId, mut bytes: Vec<u8>) {
        let Some(port) = self.passing.ports.get_mut(&link) else {
            return;
        };
        if !port.input.is_empty() {
            let begun = std::mem::take(&mut port.input);
            let rest = std::mem::replace(&mut bytes, begun);
            bytes.extend_from_slice(&rest);
        }
        let read = match link {
            LinkId::Dialled(_) => self.on_answers(link, &bytes),
            LinkId::Accepted(_) => self.on_requests_of(link, &bytes),
        };
        match read {
            Ok(read) if read < bytes.len() => {
                if let Some(port) = self.passing.ports.get_mut(&link) {
                    bytes.drain(..read);
                    port.input = bytes;
                }
            }
            Ok(_) => {}
            Err(Invalid) => {
                tracing::warn!("Another node says what nobody understands about clients' commands");
                self.passing.hang_up(link);
                self.on_link_lost(link, false);
            }
        }
    }

    /// Another node says something of this node's clients.
    fn on_answers(&mut self, link: LinkId, bytes: &[u8]) -> Result<usize, Invalid> {
        let mut at = 0;
        while let Some(frame) = frames::next(bytes, at)? {
            at = frame.rest.end;
            if frame.kind == Some(Kind::Event) {
                self.on_event(&bytes[frame.rest])?;
                continue;
            }
            let rest = &bytes[frame.rest];
            let Some(to) = self.passing.end_of(link) else {
                continue;
            };
            let sessions = &self.passing.sessions;
            let mut client = sessions.get(&(to, frame.session)).copied();
            if client.is_none() && planted("reply_to_neighbour") {
                // Its client has gone, and another one waits.
                let waits =
                    |id: &ConnId| self.core.conns.get(*id).is_some_and(|c| c.awaits_primary());
                client = sessions.values().copied().find(waits);
            }
            let Some(id) = client else {
                continue;
            };
            match frame.kind {
                Some(Kind::Replies) => self.on_passed_replies(id, rest),
                Some(Kind::Ended) => {
                    let end = End::decode(rest);
                    // Others may have been begun before, and will be sent again.
                    let passed = self.core.conns.get(id).and_then(Connection::passed);
                    let is_next = passed.is_some_and(|it| it.answered() == end.begun);
                    self.on_session_over(id, end);
                    let again_ms = self.core.now.mono_ms() + AGAIN_MS;
                    let asked = end.asked.filter(|_| is_next);
                    self.choose_next(id, asked, (to, again_ms));
                }
                Some(Kind::Closed) => {
                    self.passing.sessions.remove(&(to, frame.session));
                    self.forget_answers(id);
                    self.core.close_client(id, Close::AfterReplies);
                }
                _ => {}
            }
        }
        Ok(at)
    }

    /// Another node says something of its clients. Their commands are executed as if they had come from sockets: many at a time.
    fn on_requests_of(&mut self, link: LinkId, bytes: &[u8]) -> Result<usize, Invalid> {
        let mut at = 0;
        let mut reads: Vec<Read> = Vec::new();
        while let Some(frame) = frames::next(bytes, at)? {
            at = frame.rest.end;
            let guest = self.passing.guests.get(&(link, frame.session)).copied();
            if let Some(id) = guest {
                self.admit_stranger(id);
            }
            if let (Some(Kind::Commands), Some(conn)) = (frame.kind, guest) {
                if reads.len() == READS_MAX || reads.iter().any(|read| read.conn == conn) {
                    self.on_reads(&std::mem::take(&mut reads), bytes);
                }
                let (from, to) = (frame.rest.start, frame.rest.end);
                reads.push(Read { conn, from, to });
                continue;
            }
            if !reads.is_empty() {
                self.on_reads(&std::mem::take(&mut reads), bytes);
            }
            let rest = &bytes[frame.rest];
            match (frame.kind, guest) {
                (Some(Kind::Open), _) => self.open_guest(link, frame.session, rest)?,
                (Some(Kind::Transaction), Some(id)) => self.on_transaction(id, rest)?,
                (Some(Kind::InputOver), Some(id)) => {
                    self.on_input_over(id);
                    self.core.mark_dirty(id);
                }
                (Some(Kind::Unblock), Some(id)) => {
                    self.unblock_guest(id, frames::number(rest) == 1)
                }
                (Some(Kind::Close), Some(id)) => self.drop_guest(id),
                (Some(Kind::Room), Some(id)) => self.on_room(id, frames::number(rest)),
                (Some(Kind::WantEvents), _) => {
                    self.on_asked_for_events(link, frames::number(rest) == 1);
                }
                _ => {}
            }
        }
        if !reads.is_empty() {
            self.on_reads(&reads, bytes);
        }
        Ok(at)
    }

    fn unblock_guest(&mut self, id: ConnId, with_error: bool) {
        match with_error {
            true => self.unblock_with(id, crate::texts::UNBLOCKED),
            false => self.unblock_as_timeout(id),
        };
    }
}
