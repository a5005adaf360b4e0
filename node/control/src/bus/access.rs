//! Applies the [`Guard`]'s decisions to the links of the bus.

use super::guard::{Guard, Reason, Refusal};
use super::link::{self, Access, Authentication, LinkTask};
use super::{Accepted, BusNode};
use holdfast_cluster_bus::{LinkId, wire};
use holdfast_ids::NodeId;
use holdfast_raft_log::RaftServer;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::warn;

/// Minimum interval between attempts to authenticate a node whose link is not authenticated.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

impl BusNode {
    /// Starts dispatching connections from shard members to `server`. A node without a `guard`
    /// authenticates no bus links.
    pub(crate) fn serve_nodes(&mut self, server: RaftServer, guard: Option<Arc<Guard>>) {
        self.dispatcher.serve_nodes(server, guard.clone());
        self.guard = guard;
    }

    /// Returns why the bus accepts nodes that do not authenticate, although there is a password.
    pub(crate) fn why_open(&self) -> Option<String> {
        let name = |id: NodeId| match self.bus.node(&id).filter(|it| !it.ip.is_empty()) {
            Some(node) if node.port == 0 => format!("{}:{}", node.ip, node.tls_port),
            Some(node) => format!("{}:{}", node.ip, node.port),
            None => format!("node {id}"),
        };
        let reason = self.guard.as_ref()?.reason()?;
        let plain = self.bus.other_ids().find(|id| self.bus.has_no_log(id));
        let plain = plain.filter(|_| reason == Reason::NotFinalized);
        Some(match plain.map_or(reason, Reason::Unauthenticated) {
            Reason::NotFinalized => "the upgrade is not finalized".into(),
            Reason::Unauthenticated(id) if self.bus.has_no_log(&id) => {
                format!("{} is a Valkey node or is not durable", name(id))
            }
            Reason::Unauthenticated(id) => format!("{} has not authenticated", name(id)),
            Reason::HasGuests(id) => {
                format!("{} knows a node that has not authenticated", name(id))
            }
            Reason::NoPassword(id) => format!("{} has no password", name(id)),
        })
    }

    pub(super) fn is_closed(&self) -> bool {
        self.guard.as_ref().is_some_and(|guard| guard.is_closed())
    }

    /// Returns how to authenticate a new outbound link, or `None` if there is no point in trying.
    pub(super) fn authentication(&self, link: LinkId) -> Option<Authentication> {
        let guard = self.guard.clone().filter(|it| it.may_authenticate())?;
        guard.set_me(self.bus.my_id());
        let node = self.bus.node_of(link);
        let is_plain = node.is_some_and(|id| self.bus.has_no_log(&id) && !guard.has_ticket(id));
        (!is_plain || guard.is_closed()).then(|| Authentication {
            guard,
            is_invitation: self.bus.is_invitation(link),
        })
    }

    /// Returns whether to serve an inbound connection.
    pub(super) fn admits(&self, accepted: &Accepted) -> bool {
        let refuses = |guard: &&Arc<Guard>| accepted.node.is_none() && guard.is_closed();
        let Some(guard) = self.guard.as_ref().filter(refuses) else {
            return true;
        };
        let advice = match self.bus.config().server {
            true => "A node of this server needs its password, and the current release",
            false => "To add a node that cannot, send CLUSTER MEET with its address to this node",
        };
        let from = accepted.peer.to_canonical();
        let message = format_args!(
            "Refused a cluster bus connection from {from}: it does not authenticate. {advice}"
        );
        guard.log_refusal(Refusal::Unauthenticated, message);
        false
    }

    /// Records how an outbound link was established. Returns whether the bus may use it.
    pub(super) fn on_established(&mut self, id: LinkId, peer: Option<NodeId>) -> bool {
        let (expected, now) = (self.bus.node_of(id), self.now());
        let access = match peer {
            // Send nothing to an unknown node. A known one gets the ping, from which it learns this
            // node's address if both have moved. The bus closes the link when it sees the reply.
            Some(peer)
                if expected.is_some_and(|it| it != peer) && self.bus.node(&peer).is_none() =>
            {
                self.bus.on_wrong_node(id, now);
                return false;
            }
            Some(peer) => Access::Authenticated(peer, None),
            None if self.bus.is_invitation(id) => Access::Invited,
            None if self.is_closed() => return false,
            None => Access::Anonymous(Instant::now()),
        };
        if let (None, Some(node), Some(guard)) = (peer, expected, &self.guard) {
            guard.drop_ticket(node);
        }
        self.set_access(id, access);
        true
    }

    pub(super) fn set_access(&mut self, id: LinkId, access: Access) {
        let Some(task) = self.links.get_mut(&id) else {
            return;
        };
        task.access = access;
        if let (Access::Authenticated(..), Some(guard)) = (access, &self.guard) {
            self.send(id, link::stance_frame(guard.stance()));
        }
        self.review_gossip();
    }

    /// A new node accepts strangers. It names no node while it does not know whether an
    /// authenticated peer is closed, in which case it forgets them.
    pub(super) fn review_gossip(&mut self) {
        let is_new = self.guard.as_ref().is_some_and(|guard| guard.is_new());
        let is_unknown = |it: &LinkTask| matches!(it.access, Access::Authenticated(_, None));
        let withholds = is_new && self.links.values().any(is_unknown);
        self.bus.withhold_gossip(withholds);
    }

    /// Admits the node that has answered an operator's `CLUSTER MEET` without authenticating. Call
    /// it after the bus has handled the message.
    pub(super) fn note_invited(&mut self, id: LinkId, packet: &[u8]) {
        let task = self.links.get_mut(&id);
        let Some(task) = task.filter(|it| it.access == Access::Invited) else {
            return;
        };
        task.access = Access::Anonymous(Instant::now());
        let header = wire::decode(packet).ok().and_then(|it| it.header);
        let sender = header.and_then(|it| self.bus.node(&it.sender));
        if let (Some(node), Some(guard)) = (sender.filter(|it| !it.myself), &self.guard) {
            guard.invite(node.id);
        }
        self.review_access();
    }

    /// Opens or closes the bus, and ends the links that must authenticate now.
    pub(crate) fn review_access(&mut self) {
        let Some(guard) = self.guard.clone() else {
            return;
        };
        let (now, was_closed, stance) = (self.now(), guard.is_closed(), guard.stance());
        guard.set_me(self.bus.my_id());
        let was_new = guard.is_new();
        guard.review(|facts| {
            facts.now_ms = now.mono_ms;
            facts.nodes = self.bus.other_ids().collect();
            // A node of a durable server has all slots while it is alone.
            if was_new && !self.bus.config().server {
                let me = self.bus.node(&self.bus.my_id());
                facts.is_in_service |= me.is_some_and(|me| me.replica || !me.slots.is_empty());
            }
            for (id, task) in &self.links {
                match task.access {
                    Access::Anonymous(_) => facts.unauthenticated.extend(self.bus.node_of(*id)),
                    // A forgotten node has no say, but a closed one is safe to follow.
                    Access::Authenticated(node, Some(stance))
                        if facts.nodes.contains(&node) || stance.is_closed() =>
                    {
                        facts.stances.push((node, stance));
                    }
                    Access::Authenticated(..) | Access::Connecting | Access::Invited => {}
                }
            }
        });
        let is_closed = guard.is_closed();
        self.review_gossip();
        if was_new && !was_closed && is_closed {
            self.bus.drop_strangers(|it| !guard.has_ticket(it), now);
        }
        if was_closed && !is_closed {
            let why = self.why_open();
            let why = why.as_deref().unwrap_or("this node has no password");
            warn!("The cluster bus is open to nodes without the password, because {why}");
        }
        let is_news = guard.stance() != stance;
        let (mut told, mut ended) = (Vec::new(), Vec::new());
        for (id, task) in &self.links {
            let has_ticket = || self.bus.node_of(*id).is_some_and(|it| guard.has_ticket(it));
            match task.access {
                Access::Authenticated(..) if is_news => told.push(*id),
                Access::Anonymous(_) if is_closed || !task.inbound() && has_ticket() => {
                    ended.push(*id);
                }
                _ => {}
            }
        }
        for id in told {
            self.send(id, link::stance_frame(guard.stance()));
        }
        for id in ended {
            self.end_link(id);
            self.bus.on_disconnected(id, now);
        }
    }

    /// Tries to exchange tickets with one node whose link is not authenticated, because a password
    /// may have been set since. The link stays up meanwhile. Returns whether it tried.
    pub(super) fn probe(&mut self) -> bool {
        let Some(guard) = &self.guard else {
            return false;
        };
        let due = self.links.iter_mut().filter_map(|(id, task)| {
            let Access::Anonymous(since) = task.access else {
                return None;
            };
            let node = self.bus.node_of(*id).filter(|_| !task.inbound())?;
            let is_due = since.elapsed() >= PROBE_INTERVAL && !self.bus.has_no_log(&node);
            is_due.then_some((since, node, task))
        });
        if let Some((_, node, task)) = due.min_by_key(|it| it.0) {
            task.access = Access::Anonymous(Instant::now());
            if guard.may_authenticate()
                && let Some(node) = self.bus.node(&node)
            {
                link::probe(guard.clone(), self.tls.clone(), node.ip, node.bus_port);
                return true;
            }
        }
        false
    }
}
