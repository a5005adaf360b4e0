//! Periodic work, run about eight times per second.

use super::{Bus, Ix, Link, flags};
use crate::api::{Action, Now};
use crate::node::Node;
use crate::wire::MessageType;
use holdfast_ids::NodeId;
use std::collections::VecDeque;
use tracing::{info, warn};

/// Ticks between pings to a random node (about one second).
const RANDOM_PING_TICKS: u64 = 8;
/// Number of random nodes to sample; the one with the oldest pong is pinged.
const RANDOM_PING_SAMPLE: usize = 5;
/// Connection attempts to an unreachable node per half node timeout.
const CONNECTS_PER_HALF_TIMEOUT: u64 = 10;
/// The delay between attempts to connect to a silent node is the length of its silence divided by
/// this, up to the maximum.
const SILENCE_PARTS: u64 = 16;
const REDIAL_MAX_MS: u64 = 1000;
/// In a large durable cluster, the delay grows by this much for each lost node, up to a quarter of
/// the node timeout. The elections that follow the loss of a zone need the CPU more.
const REDIAL_MS_PER_NODE: u64 = TICK_MS / 2;
/// The time between two calls of [`Bus::on_tick`], in milliseconds.
pub const TICK_MS: u64 = 128;
/// A tick that is later than this indicates that the process was stalled.
const LATE_MS: u64 = 50;
/// Minimum timeout for handshakes and connection attempts.
const HANDSHAKE_TIMEOUT_MIN_MS: u64 = 1000;
/// Divisor of the node timeout that gives the connect timeout for a node with a hostname. The
/// timeout is short because the node's IP address may have changed, and the hostname is tried next.
const PLACES_PER_TIMEOUT: u64 = 4;
/// Memory used by a link with an empty queue. As in Valkey, it counts toward
/// `cluster-link-sendbuf-limit`, so a limit of 1 forces all links to reconnect.
const LINK_BYTES: u64 = size_of::<Link>() as u64;

/// Counters and times that [`Bus::on_tick`] maintains.
#[derive(Default, Debug)]
pub(super) struct Ticks {
    /// The time of the last tick.
    pub(super) ticked_at: Option<u64>,
    iteration: u64,
    /// The number of nodes that had no inbound link.
    unlinked: u64,
    pub(super) suspects: usize,
    /// See [`Bus::withhold_gossip`].
    pub(super) withholds_gossip: bool,
    /// The nodes whose pongs arrived last, the newest first.
    pub(super) responders: VecDeque<NodeId>,
}

impl Bus {
    /// Returns whether it is too early to dial a silent node again. A node that returns connects to
    /// this one, which ends the delay.
    fn backs_off(&self, node: &Node, now: Now) -> bool {
        let timeout_ms = self.cfg.node_timeout_ms;
        let silent_ms = node.liveness.ping_sent.map_or(0, |at| now.since(at));
        let tries_name = node.conn.try_name && !node.addr.hostname.is_empty();
        let lost = match self.pace_ticks() == 0 || tries_name || self.has_member(&node.id) {
            true => 0,
            false => self.ticks.unlinked,
        };
        let delay_ms = (timeout_ms / 2 / CONNECTS_PER_HALF_TIMEOUT)
            .max(REDIAL_MAX_MS.min(silent_ms / SILENCE_PARTS))
            .max((lost * REDIAL_MS_PER_NODE).min(timeout_ms / 4));
        let is_recent = |at| now.since(at) < delay_ms;
        node.conn.inbound.is_none() && node.conn.connect_tried.is_some_and(is_recent)
    }

    pub(super) fn handshake_timeout_ms(&self) -> u64 {
        self.cfg.node_timeout_ms.max(HANDSHAKE_TIMEOUT_MIN_MS)
    }

    /// Reconnects links, sends pings, detects failures and saves `nodes.conf` if it has changed.
    /// Must be called every [`TICK_MS`].
    pub fn on_tick(&mut self, now: Now) {
        self.ticks.iteration += 1;
        self.discount_own_stall(now);
        self.forgotten.expire(now);
        self.follow_wanted_leader();

        self.ticks.suspects = 0;
        let mut due = self.table.due(now);
        due.retain(|ix| {
            self.move_if_silent(*ix, now);
            self.tend_link(*ix, now);
            self.table.contains(*ix)
        });
        let nodes = due.iter().map(|ix| self.table.node(*ix));
        self.ticks.unlinked = nodes
            .filter(|it| it.conn.inbound.is_none() && !it.has(flags::MYSELF))
            .count() as u64;
        if self.ticks.iteration.is_multiple_of(RANDOM_PING_TICKS)
            && !self.debug_faults.no_random_ping
        {
            self.ping_a_random_node(now);
        }
        for &ix in &due {
            self.watch(ix, now);
        }
        if self.cfg.quorum {
            self.find_open_slots();
            self.watch_majority(&due, now);
        } else {
            self.outbid_forgotten(now);
            self.tend_replicas(now);
            // Recompute the cluster state if the majority is unreachable. That can happen before
            // any node is marked `PFAIL`, because only the majority check counts time during which
            // this process was stalled.
            self.todo.state |= !self.reaches_majority();
        }
        self.watch_quorums(&due, now);
        if self.health.down.is_some() || !self.health.safe_to_vote {
            self.todo.state = true;
        }
        self.end_delays(now);
        for ix in due {
            self.table
                .set_idle_until(ix, self.idle_until_ms(ix).unwrap_or(0));
        }
    }

    fn ping_interval_ms(&self) -> u64 {
        self.cfg
            .ping_interval_ms
            .unwrap_or(self.cfg.node_timeout_ms / 2)
    }

    /// Returns the time of a node's next ping, if ticks have nothing else to do for it.
    fn idle_until_ms(&self, ix: Ix) -> Option<u64> {
        let node = self.table.node(ix);
        let is_idle = node.is_normal()
            && node.conn.link.is_some()
            && node.conn.inbound.is_some()
            && node.conn.move_in_ticks.is_none()
            && node.liveness.ping_sent.is_none()
            && node.unfollowed_since.is_none();
        let pong_ms = node.liveness.pong_received.filter(|_| is_idle)?;
        Some(pong_ms.saturating_add(self.ping_interval_ms()))
    }

    /// Excludes time during which this node was stalled from other nodes' timeouts, since their
    /// messages were waiting unread.
    fn discount_own_stall(&mut self, now: Now) {
        let since = self.ticks.ticked_at.replace(now.mono_ms);
        let late = since.map_or(0, |at| now.since(at).saturating_sub(TICK_MS));
        if late <= LATE_MS {
            return;
        }
        for ix in self.table.places() {
            self.table.node_mut(ix).liveness.excuse(late, now);
        }
    }

    /// Maintains the outbound link to a node, and abandons handshakes that time out.
    fn tend_link(&mut self, ix: Ix, now: Now) {
        let limit = self.cfg.link_sendbuf_limit;
        let node = self.table.node(ix);
        let is_over = |link: &Link| LINK_BYTES + link.queued > limit;
        let links = [node.conn.link, node.conn.inbound].into_iter().flatten();
        for link in links.filter(|_| limit != 0) {
            if self.links.get(&link).is_some_and(is_over) {
                warn!(
                    "Closing the cluster link of node {}: send buffer limit exceeded",
                    self.table.node(ix).id
                );
                self.close_link(link, now);
                self.stats.links_over_limit += 1;
            }
        }
        let timeout_ms = self.handshake_timeout_ms();
        let node = self.table.node(ix);
        if node.has(flags::MYSELF) {
            return;
        }
        self.ticks.suspects += usize::from(node.has(flags::PFAIL));
        if node.has_no_address() {
            // Without an address the node cannot be pinged, so it counts as silent until it
            // contacts us.
            self.table.node_mut(ix).liveness.await_answer(now);
            return;
        }
        if node.has(flags::HANDSHAKE) && now.since(node.created) > timeout_ms {
            warn!(
                "Clusterbus handshake timeout {}:{}",
                node.addr.ip, node.addr.bus_port
            );
            self.remove_node(ix, now);
            return;
        }
        if let Some(link) = node.conn.link {
            // A long-standing outbound link without an inbound one means that the peer does not
            // know us. Send `MEET`, as Valkey does since 8.1.
            if node.is_normal()
                && node.conn.inbound.is_none()
                && now.since(node.conn.inbound_freed) > timeout_ms
                && node
                    .conn
                    .meet_sent
                    .is_none_or(|at| now.since(at) > timeout_ms)
                && node.has(flags::LIGHT_MODULE)
            {
                info!(
                    "Sending MEET packet to node {} because there is no inbound link for it",
                    node.id
                );
                self.table.node_mut(ix).set(flags::MEET, true);
                self.send_ping(link, MessageType::Meet, now);
            }
            return;
        }
        if self.debug_faults.no_reconnection || self.backs_off(node, now) {
            return;
        }
        // Fall back to the hostname, which stays stable in environments that reassign addresses.
        let by_name =
            !node.addr.hostname.is_empty() && (node.conn.try_name || node.has(flags::NOADDR));
        let host = if by_name {
            &node.addr.hostname
        } else {
            &node.addr.ip
        };
        let (host, port) = (host.clone(), node.addr.bus_port);
        // Use a shorter timeout if the node has a hostname, so that the hostname is tried sooner.
        // If all nodes restarted at new IP addresses, a connection to an old one may just hang.
        let limit_ms = match node.addr.hostname.is_empty() {
            true => timeout_ms,
            false => (timeout_ms / PLACES_PER_TIMEOUT).max(HANDSHAKE_TIMEOUT_MIN_MS),
        };
        let link = self.new_link(Some(ix), now);
        if let Some(link) = self.links.get_mut(&link) {
            link.by_name = by_name;
        }
        let node = self.table.node_mut(ix);
        node.conn.connect_tried = Some(now.mono_ms);
        node.conn.link = Some(link);
        self.actions.push_back(Action::Connect {
            link,
            host,
            port,
            limit_ms,
        });
    }

    fn ping_a_random_node(&mut self, now: Now) {
        let mut oldest: Option<(Option<u64>, crate::api::LinkId)> = None;
        for _ in 0..RANDOM_PING_SAMPLE {
            let ix = self.table.nth(self.rng.below(self.table.len()));
            let node = self.table.node(ix);
            let Some(link) = node
                .conn
                .link
                .filter(|link| self.links.get(link).is_some_and(|l| l.up))
            else {
                continue;
            };
            if node.liveness.ping_sent.is_some() || node.has(flags::MYSELF | flags::HANDSHAKE) {
                continue;
            }
            if oldest.is_none_or(|(pong, _)| node.liveness.pong_received < pong) {
                oldest = Some((node.liveness.pong_received, link));
            }
        }
        if let Some((_, link)) = oldest {
            self.send_ping(link, MessageType::Ping, now);
        }
    }

    /// Checks a node's liveness: pings it when due, reconnects a silent link, and sets `PFAIL`
    /// after the node timeout.
    fn watch(&mut self, ix: Ix, now: Now) {
        let timeout_ms = self.cfg.node_timeout_ms;
        let node = self.table.node(ix);
        if node.has(flags::MYSELF | flags::HANDSHAKE) {
            return;
        }
        let interval_ms = self.ping_interval_ms();
        let is_due = |at| now.since(at) > interval_ms;
        if node.liveness.ping_sent.is_none() && !node.liveness.pong_received.is_none_or(is_due) {
            return;
        }
        let silent_ms = now.since(node.liveness.data_received);
        let link = node
            .conn
            .link
            .and_then(|id| self.links.get(&id).map(|link| (id, link.created, link.up)));
        if let (Some((id, created, _)), Some(sent)) = (link, node.liveness.ping_sent)
            && now.since(created) > timeout_ms
            && now.since(sent) > timeout_ms / 2
            && silent_ms > timeout_ms / 2
        {
            // The node may be alive and only this connection dead, so close it. The next tick
            // reconnects.
            self.close_link(id, now);
        }
        let node = self.table.node(ix);
        let Some(sent) = node.liveness.ping_sent else {
            if let Some((id, _, true)) = link {
                self.send_ping(id, MessageType::Ping, now);
            }
            return;
        };
        // Any received data proves liveness, since under load a pong may be queued behind pub/sub
        // messages.
        if now.since(sent).min(silent_ms) > timeout_ms && !node.has(flags::PFAIL | flags::FAIL) {
            let name = self.human_name(ix);
            info!("NODE {} ({name}) possibly failing.", node.id);
            self.table.node_mut(ix).set(flags::PFAIL, true);
            self.todo.state = true;
            self.todo.view = true;
            if self.my().votes() {
                self.mark_failing_if_agreed(ix, now);
            }
        }
    }
}
