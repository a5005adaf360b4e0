//! The links between nodes: which node clients' commands go to, and what comes over a link.

use super::asking::{self, Asking};
use super::messages::{Links, ToLinks};
use super::peers::{Peers, Watcher};
use super::scripts::Sharing;
use crate::connection::ConnId;
use crate::connection::guest::{LinkId, Session};
use crate::connection::passed::Passed;
use crate::core::Core;
use crate::core::control::LinkBytes;
use crate::migrate::exec::ExecMigrations;
use crate::routing::Endpoint;
use holdfast_ids::{NodeId, ShardRole};
use holdfast_raft_log::GroupStatus;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// This node's link to itself: a client whose commands are on their way when it is elected goes on as before, until all are answered.
const OWN: u64 = 0;
/// Its two ends.
pub(crate) const OWN_ENDS: [LinkId; 2] = [LinkId::Dialled(OWN), LinkId::Accepted(OWN)];
/// With so much on its way over a link, no more commands and replies are sent there.
pub(super) const LINK_BYTES_MAX: u64 = 64 << 20;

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

/// Events that were dropped since the log last said so.
#[derive(Debug, Default)]
pub(super) struct Dropped {
    pub count: u64,
    pub said_ms: Option<u64>,
}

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
    /// Any command may come over it, and not only parts of those for all shards.
    pub takes_clients: bool,
    /// What its driver has yet to send.
    pub queued: LinkBytes,
    /// Guests whose replies wait for room.
    pub held_up: Vec<ConnId>,
    pub scripts: Sharing,
    /// The other end watches this node.
    pub watcher: Option<Watcher>,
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
    is_on: bool,
    pub(super) links: Option<Links>,
    pub asking: Asking,
    pub peers: Peers,
    /// The primary has announced on the current link that it sends its scripts.
    pub(super) primary_shares_scripts: bool,
    /// A witness has its shard's log, too, though the executor has nothing of it.
    shard: Option<ShardView>,
    dialled: u64,
    /// By the nodes that they go to. `None`: this node itself.
    lines: BTreeMap<Option<NodeId>, Line>,
    barred: BTreeMap<NodeId, Barred>,
    /// Some primary has been known since the start.
    has_known_primary: bool,
    /// The error for clients while the server lacks something before it can serve them.
    pub(super) awaited: Option<Arc<str>>,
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
    pub(crate) fn is_refused_by(&self, node: &NodeId) -> bool {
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
            self.open(LinkId::Accepted(OWN), true);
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
    pub(super) fn end_of(&self, link: LinkId) -> Option<Option<NodeId>> {
        let mut lines = self.lines.iter();
        lines.find_map(|(to, line)| (line.link == link).then_some(*to))
    }

    pub(crate) fn has_sessions(&self, to: Option<NodeId>) -> bool {
        let all = (to, Session(0))..=(to, Session(u64::MAX));
        self.sessions.range(all).next().is_some()
    }

    pub(crate) fn hang_up(&mut self, link: LinkId) {
        self.ports.remove(&link);
        if let Some(links) = &self.links {
            // If there are no links any more, this one is closed.
            let _ = links.send(ToLinks::Close { link });
        }
    }

    /// Hands over what is to be sent.
    pub(crate) fn send(&mut self) {
        for (link, port) in &mut self.ports {
            if port.out.is_empty() {
                continue;
            }
            let bytes = std::mem::take(&mut port.out);
            let other_end = match link {
                LinkId::Dialled(own @ (OWN | asking::OWN)) => Some(LinkId::Accepted(*own)),
                LinkId::Accepted(own @ (OWN | asking::OWN)) => Some(LinkId::Dialled(*own)),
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

    /// The error for clients while the server lacks something before it can serve them.
    pub fn awaited(&self) -> Option<Arc<str>> {
        self.awaited.clone()
    }

    /// What this node has said to itself.
    pub fn take_own(&mut self) -> Vec<(LinkId, Vec<u8>)> {
        std::mem::take(&mut self.own)
    }

    /// Clients with something to be sent.
    pub fn take_listed(&mut self) -> Vec<ConnId> {
        std::mem::take(&mut self.listed)
    }

    /// Marks the guests whose replies have waited for room that is there now.
    pub fn wake_held_up(&mut self, core: &mut Core) {
        for port in self.ports.values_mut() {
            if !port.held_up.is_empty() && port.has_room() {
                port.held_up.drain(..).for_each(|id| core.mark_dirty(id));
            }
        }
    }

    /// Makes the link to the primary of a durable server before it is needed.
    pub fn reach_primary(&mut self, primary: Option<Option<NodeId>>, now_ms: u64) {
        self.barred.retain(|_, it| now_ms < it.until_ms);
        if let Some(to) = primary.filter(|_| self.is_on) {
            self.has_known_primary = true;
            if to.is_some() {
                self.reaches(to);
            }
        }
    }

    /// Closes the link to a node. Returns whether there was one.
    pub fn remove_line(&mut self, core: &mut Core, to: Option<NodeId>) -> bool {
        let Some(line) = self.lines.remove(&to) else {
            return false;
        };
        match to {
            Some(_) => self.hang_up(line.link),
            None => self.ports.retain(|link, _| !OWN_ENDS.contains(link)),
        }
        self.note_interest(core);
        true
    }

    /// A link is there.
    pub fn open(&mut self, link: LinkId, takes_clients: bool) {
        if link.is_for_asking() {
            return self.open_asking(link);
        }
        let line = self.lines.values_mut().find(|line| line.link == link);
        let is_wanted = line.map(|line| line.is_open = true).is_some();
        if is_wanted || matches!(link, LinkId::Accepted(_)) || self.peers.has_link(link) {
            let mut port = Port {
                takes_clients,
                ..Port::default()
            };
            if is_wanted && self.is_on {
                (port.scripts, self.primary_shares_scripts) = (Sharing::Behind, false);
            }
            self.ports.insert(link, port);
        }
    }

    /// Bytes that have come, behind the beginning of a frame that was kept. `None`: the link is gone.
    pub fn behind_kept(&mut self, link: LinkId, bytes: Vec<u8>) -> Option<Vec<u8>> {
        let port = self.ports.get_mut(&link)?;
        if port.input.is_empty() {
            return Some(bytes);
        }
        let mut begun = std::mem::take(&mut port.input);
        begun.extend_from_slice(&bytes);
        Some(begun)
    }

    /// Keeps what is behind the whole frames, which end at `read`.
    pub fn keep_rest(&mut self, link: LinkId, mut bytes: Vec<u8>, read: usize) {
        if read < bytes.len()
            && let Some(port) = self.ports.get_mut(&link)
        {
            bytes.drain(..read);
            port.input = bytes;
        }
    }

    /// Where links are asked for from now on.
    pub fn use_links(&mut self, links: Links) {
        self.links = Some(links);
    }

    /// How to ask what has become of the shard.
    pub(crate) fn set_shard_view(&mut self, view: ShardView) {
        self.shard = Some(view);
    }

    /// What clients wait for, while they get the error `LOADING`; `None`: for data to be loaded.
    pub fn await_server(&mut self, what: Option<&str>) {
        self.awaited = what.map(|what| format!("LOADING {what}").into());
    }

    /// When a turn is to begin for what is passed on, by the monotonic clock.
    pub(crate) fn deadline_ms(&self, core: &Core) -> Option<u64> {
        let passing = self;
        let now_ms = core.now.mono_ms();
        if !passing.own.is_empty() {
            return Some(now_ms);
        }
        let is_replaced = |line: &Line| line.replaced_since_ms.is_some();
        let polls = !passing.listed.is_empty()
            || passing.lines.values().any(is_replaced)
            || passing.has_incomplete_feed();
        let reads = !passing.owing.is_empty()
            || passing.ports.values().any(|port| !port.held_up.is_empty());
        let poll_ms = match (polls, reads) {
            (true, _) => Some(now_ms + POLL_MS),
            (false, true) => Some(now_ms + READ_POLL_MS),
            (false, false) => None,
        };
        let peers_ms = passing.peers_deadline_ms().map(|at| at.max(now_ms));
        poll_ms.into_iter().chain(peers_ms).min()
    }

    /// Whether this node has yet to hear something that it has said to itself.
    #[cfg(test)]
    pub(crate) fn says_to_itself(&self) -> bool {
        !self.own.is_empty()
    }

    /// The lines to nodes in whose place another one is known, and whether their time to answer is over.
    pub(crate) fn replaced_lines(
        &mut self,
        core: &Core,
        primary: Option<Option<NodeId>>,
    ) -> Vec<(Option<NodeId>, bool)> {
        let now_ms = core.now.mono_ms();
        let Some(routing) = core.shard.routing.clone() else {
            return Vec::new();
        };
        let is_server = core.settings.mode.is_durable_server();
        let mut ended = Vec::new();
        for (to, line) in &mut self.lines {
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
        ended
    }

    /// Forgets a link. Returns where it went, if clients' commands went over it.
    pub(crate) fn lose_link(
        &mut self,
        core: &mut Core,
        link: LinkId,
        has_refused: bool,
    ) -> Option<Option<NodeId>> {
        self.ports.remove(&link);
        self.peers.on_lost(link, core.now.mono_ms());
        let to = self.end_of(link);
        if let Some(to) = to {
            self.lines.remove(&to);
        }
        if let Some(Some(node)) = to {
            let barred_ms = match has_refused {
                true => REFUSED_MS,
                false => REDIAL_MS,
            };
            let until_ms = core.now.mono_ms() + barred_ms;
            let barred = Barred {
                until_ms,
                has_refused,
            };
            self.barred.insert(node, barred);
        }
        self.note_interest(core);
        to
    }
}

/// The node that clients' commands go to, if one is known: `Some(None)` is this one.
pub(crate) fn known_primary(core: &Core) -> Option<Option<NodeId>> {
    if core.leads() {
        return Some(None);
    }
    let routing = core.shard.routing.as_deref()?;
    // A witness hears of it from the bus alone.
    let listed = || {
        routing
            .owner(0)
            .filter(|_| routing.role == ShardRole::Witness)
    };
    let node = core
        .shard
        .leadership
        .other_leader()
        .or_else(|| listed().map(|owner| owner.node));
    node.filter(|node| *node != routing.me).map(Some)
}

/// Where clients find the primary, if that is another node.
pub(super) fn primary_of_clients(core: &Core) -> Option<&Endpoint> {
    let node = known_primary(core)??;
    let endpoint = core.shard.routing.as_deref()?.endpoint(&node)?;
    Some(endpoint).filter(|endpoint| !endpoint.is_nowhere())
}

/// The node that executes commands about the keys of a slot, if one is known: `Some(None)` is this one. Without a slot it is the
/// primary of this node's shard.
pub(crate) fn primary_of(
    core: &Core,
    migrate: &ExecMigrations,
    slot: Option<u16>,
) -> Option<Option<NodeId>> {
    let Some(slot) = slot else {
        return known_primary(core);
    };
    // The log of this node's shard hears of elections and of moved slots before the table does.
    if core.standing_to(slot).is_some_and(|it| it.owned) {
        return known_primary(core);
    }
    let routing = core.shard.routing.as_deref()?;
    let listed = routing.owner(slot)?.node;
    let gone_to = migrate.gone_to(slot).filter(|_| listed == routing.me);
    let node = gone_to.unwrap_or(listed);
    Some((node != routing.me).then_some(node))
}

/// The node that a client's next command goes to, if it is known.
pub(crate) fn next_stop(
    core: &Core,
    migrate: &ExecMigrations,
    passed: &Passed,
) -> Option<Option<NodeId>> {
    match passed.session {
        Some(opened) if passed.sent > 0 => Some(opened.to),
        _ => {
            let primary = || primary_of(core, migrate, passed.queue.front()?.slot);
            passed.asked.or_else(primary)
        }
    }
}
