//! Processes gossip about third-party nodes, and the ping extensions in which senders describe
//! themselves.

use super::{Bus, HANDSHAKES_MAX, Ix, NODES_MAX, flags};
use crate::api::Now;
use crate::node::Node;
use crate::wire::{DropReason, Extensions, Gossip, HoldfastInfo, PingBody, mflags};
use holdfast_ids::ShardId;
use tracing::{info, warn};

/// How far in the future a gossiped pong timestamp may be.
const CLOCK_TOLERANCE_MS: u64 = 500;

/// Clock skew at which a warning is logged. Skew matters because keys expire by their primary's
/// clock.
const CLOCK_AHEAD_S: u64 = 10;

/// Upper bound on a blacklist TTL received from another node, in seconds, regardless of
/// `cluster-blacklist-ttl`.
const FORGOTTEN_TTL_MAX_S: u64 = 24 * 3600;

/// Maximum number of blacklisted nodes, above which entries received from other nodes are ignored.
/// Every ping lists the whole blacklist, so an unbounded one would make peers reject our pings as
/// too large.
const FORGOTTEN_MAX: usize = 4096;

/// The gossip flags that are copied when adding a newly discovered node.
const GOSSIPED_FLAGS: u16 = flags::PRIMARY
    | flags::REPLICA
    | flags::PFAIL
    | flags::FAIL
    | flags::MIGRATE_TO
    | flags::NOFAILOVER
    | flags::EXTENSIONS
    | flags::LIGHT_PUBLISH
    | flags::LIGHT_MODULE
    | flags::MY_PRIMARY_FAIL;

impl Bus {
    /// Processes the gossip section of a message. The sender may still be in its handshake.
    pub(super) fn take_gossip(&mut self, sender: Ix, body: &PingBody<'_>, now: Now) {
        let Some(entries) = &body.gossip else {
            // An invalid node ID indicates corruption on the sender or on the wire, so discard the
            // whole gossip section.
            self.count_dropped(DropReason::BadNodeId);
            return;
        };
        let newest = entries.iter().map(|entry| u64::from(entry.pong_received_s));
        self.compare_clocks(sender, newest.max().unwrap_or(0), now);
        for entry in entries {
            match self.table.lookup(&entry.node) {
                Some(ix) if ix == self.me => {}
                Some(ix) => self.take_gossip_about(sender, ix, entry, now),
                None => self.add_gossiped_node(sender, entry, now),
            }
        }
    }

    /// Warns if the sender's clock is ahead of ours. `pong_s` is the sender's newest pong
    /// timestamp, by its own clock. Of two nodes with skewed clocks, the one that lags logs the
    /// warning.
    fn compare_clocks(&mut self, sender: Ix, pong_s: u64, now: Now) {
        let ahead_s = pong_s.saturating_sub(now.unix_ms / 1000);
        let node = self.table.node_mut(sender);
        let is_ahead = ahead_s >= CLOCK_AHEAD_S;
        if is_ahead && !node.clock_is_ahead {
            warn!(
                "The clock of node {} ({}:{}) is {ahead_s} s ahead of this node's. Correct the \
                 wrong clock: on plain nodes, keys expire by their primary's clock",
                node.id, node.addr.ip, node.addr.port
            );
        }
        node.clock_is_ahead = is_ahead;
    }

    fn take_gossip_about(&mut self, sender: Ix, ix: Ix, entry: &Gossip<'_>, now: Now) {
        let down = entry.flags & (flags::FAIL | flags::PFAIL) != 0;
        if down {
            if self.table.node(sender).votes() {
                self.report_failure(ix, sender, now);
            }
            self.mark_failing_if_agreed(ix, now);
            self.tell_successor(sender, ix, now);
        } else {
            self.withdraw_report(ix, sender);
        }
        let node = self.table.node_mut(ix);
        // Gossip about a recent pong normally postpones our own ping. Do not let it do so for a
        // Raft leader that has lost its quorum, because only that leader's own messages tell us
        // when it regains it. The gossiping node may not even know about the loss.
        let lacks_quorum = node.votes() && node.unfollowed_since.is_some();
        let is_healthy = node.is_normal() && node.liveness.fail_reports.is_empty() && !lacks_quorum;
        if !down && is_healthy && node.liveness.ping_sent.is_none() {
            // Another node has received a pong from this one, which saves us a ping.
            let told = u64::from(entry.pong_received_s) * 1000;
            if told <= now.unix_ms + CLOCK_TOLERANCE_MS {
                let at = now.mono_ms.saturating_sub(now.unix_ms.saturating_sub(told));
                if node.liveness.pong_received.is_none_or(|known| at > known) && told != 0 {
                    node.liveness.pong_received = Some(at.min(now.mono_ms));
                }
            }
        }
        // Two nodes that restart at new addresses together cannot notify each other. Until the node
        // has been reached, prefer the address of a sender whose pings it answers to the saved one.
        let link = node.conn.link.and_then(|id| self.links.get(&id));
        let may_have_moved = !node.heard
            && link.is_none_or(|it| !it.up)
            && entry.ping_sent_s == 0
            && entry.pong_received_s != 0;
        if (node.has(flags::FAIL | flags::PFAIL) || node.has_no_address() || may_have_moved)
            && !down
            && entry.flags & flags::NOADDR == 0
            && !entry.address.is_empty()
        {
            // We cannot reach the node at its known address, but the sender can reach it at
            // another.
            let (port, tls_port) = self.ordered_ports(entry.port, entry.other_port);
            self.set_address(ix, entry.address, port, tls_port, entry.bus_port, now);
        }
    }

    /// Handles a report from `sender` that `failed` has failed. If another node of that shard has
    /// taken over its slots, sends `sender` an `UPDATE` that names the new owner. `sender` may be
    /// unable to reach the new owner, and would otherwise consider the slots unserved.
    ///
    /// After the loss of a zone, every node would tell every other about every failover. A large
    /// cluster therefore answers only a sample of those reports, and those about the new owner itself.
    fn tell_successor(&mut self, sender: Ix, failed: Ix, now: Now) {
        let (failed, is_large) = (self.table.node(failed), self.pace_ticks() > 0);
        let is_answered = match failed.slot_count {
            0 => !is_large || self.rng.below(self.table.len()) == 0,
            _ => is_large && failed.is_normal() && failed.liveness.ping_sent.is_none(),
        };
        if !is_answered || !self.table.node(sender).is_holdfast {
            return;
        }
        // A message can report hundreds of nodes, so avoid the search if possible.
        let primary = failed.replica_of.map(|ix| (ix, self.table.node(ix)));
        let successor = primary
            .into_iter()
            .chain(self.table.iter())
            .find(|(ix, node)| {
                *ix != sender
                    && node.shard == failed.shard
                    && node.votes()
                    && !node.has(flags::FAIL | flags::PFAIL)
            });
        let Some((successor, node)) = successor else {
            return;
        };
        let (epoch, repeat_ms) = (node.config_epoch, self.cfg.node_timeout_ms);
        let told = &mut self.table.node_mut(sender).told_of;
        if told
            .get(&successor)
            .is_some_and(|(of, at)| *of == epoch && now.since(*at) < repeat_ms)
        {
            return;
        }
        told.insert(successor, (epoch, now.mono_ms));
        self.send_update(sender, successor, mflags::NEWS);
    }

    /// Adds a node discovered through gossip. Uses the gossiped ID instead of a handshake with its
    /// address, which may belong to another cluster's node by now.
    fn add_gossiped_node(&mut self, sender: Ix, entry: &Gossip<'_>, now: Now) {
        // A sender that has not completed its handshake must not be able to fill the node table.
        let nodes_max = match self.table.node(sender).has(flags::HANDSHAKE) {
            true => HANDSHAKES_MAX,
            false => NODES_MAX,
        };
        // An empty address with a bus port means that the node announced an invalid address. Such a
        // node is still added.
        let has_no_address = entry.address.is_empty() && entry.bus_port == 0;
        if entry.flags & flags::NOADDR != 0
            || has_no_address
            || self.is_forgotten(&entry.node, now)
            || self.table.len() >= nodes_max
        {
            return;
        }
        let shard = ShardId(self.rng.bytes20());
        let mut node = Node::new(entry.node, shard, entry.flags & GOSSIPED_FLAGS, now.mono_ms);
        node.shard_is_guessed = true;
        node.addr.ip = entry.address.to_owned();
        // Without an address, the node's own messages supply one later.
        node.set(flags::NOADDR, entry.address.is_empty());
        (node.addr.port, node.addr.tls_port) = self.ordered_ports(entry.port, entry.other_port);
        node.addr.bus_port = entry.bus_port;
        if node.has(flags::FAIL) {
            node.liveness.fail_since = now.mono_ms;
        }
        self.table.insert(node);
        self.todo.state = true;
        self.note();
    }

    /// Applies the sender's ping extensions. An absent extension clears the corresponding field.
    pub(super) fn take_extensions(&mut self, sender: Ix, ext: &Extensions, now: Now) {
        for gone in &ext.forgotten {
            let Some(ix) = self.table.lookup(&gone.node) else {
                continue;
            };
            let node = self.table.node(ix);
            // Ignore a gossiped `CLUSTER FORGET`, which may be outdated, if the node is alive and
            // either leads a Raft-replicated shard or is a Raft member of ours.
            let is_member = node.is_followed() || self.members.contains(&gone.node);
            let is_needed = is_member && !node.has(flags::FAIL | flags::PFAIL);
            let is_full = self.forgotten.until.len() >= FORGOTTEN_MAX;
            let stays = ix == self.me || ix == sender || is_needed || is_full;
            if !stays && self.my().replica_of != Some(ix) {
                info!(
                    "Node {} was forgotten by {}",
                    gone.node,
                    self.table.node(sender).id
                );
                // Cap the blacklist TTL, since any node can send an arbitrarily large one. If a
                // longer TTL is legitimate, the sender keeps repeating the entry.
                let ttl_max_s = self.cfg.blacklist_ttl_s.min(FORGOTTEN_TTL_MAX_S);
                let ttl_s = gone.ttl_s.min(ttl_max_s);
                self.remove_and_blacklist(ix, ttl_s * 1000, now);
            }
        }
        let node = self.table.node_mut(sender);
        let mut news = false;
        for (field, told) in [
            (&mut node.addr.hostname, &ext.hostname),
            (&mut node.announced.human_nodename, &ext.human_nodename),
            (
                &mut node.announced.availability_zone,
                &ext.availability_zone,
            ),
            (&mut node.announced.client_ipv4, &ext.client_ipv4),
            (&mut node.announced.client_ipv6, &ext.client_ipv6),
        ] {
            if field != told {
                field.clone_from(told);
                news = true;
            }
        }
        if (node.announced.client_port, node.announced.client_tls_port)
            != (ext.client_port, ext.client_tls_port)
        {
            (node.announced.client_port, node.announced.client_tls_port) =
                (ext.client_port, ext.client_tls_port);
            news = true;
        }
        if let Some(info) = &ext.holdfast {
            // Detect whether the info has changed, but leave out `followed` (whether the node leads
            // with a quorum). That flag changes often and only affects failure detection, so it
            // does not justify a save or a new routing table.
            let known = node.holdfast.replace(info.clone());
            let known = known.map(|known| HoldfastInfo {
                followed: info.followed,
                ..known
            });
            news |= known.as_ref() != Some(info);
            node.announced.sentinel_port = info.sentinel_port;
            let is_unfollowed = info.quorum && !info.followed && node.is_primary();
            let since = node.unfollowed_since.unwrap_or(now.mono_ms);
            node.unfollowed_since = is_unfollowed.then_some(since);
        }
        if news {
            self.note();
        }
        if self.table.node(sender).is_followed() {
            self.revive(sender);
        }
        // Older servers send no shard ID. For such a node, use its primary's shard ID if it is a
        // replica, and otherwise keep the ID that we generated for it.
        let primary = self.table.node(sender).replica_of.unwrap_or(sender);
        let shard = ext.shard.unwrap_or(self.table.node(primary).shard);
        self.table.node_mut(sender).shard_is_guessed = false;
        self.set_shard(sender, shard);
    }

    /// Sets a node's shard ID. For a replica, an ID that differs from its primary's is ignored.
    pub(super) fn set_shard(&mut self, ix: Ix, shard: ShardId) {
        let node = self.table.node(ix);
        if let Some(primary) = node.replica_of.filter(|_| node.is_replica())
            && self.table.node(primary).shard != shard
        {
            return;
        }
        if node.shard != shard {
            let is_ours = [node.shard, shard].contains(&self.my().shard);
            self.table.node_mut(ix).shard = shard;
            match is_ours {
                true => self.save(false),
                false => self.note(),
            }
        }
        // Adopt our primary's shard ID, unless the shard's log defines it.
        if !self.cfg.quorum
            && self.log.truth.is_none()
            && ix != self.me
            && self.my().replica_of == Some(ix)
            && self.my().shard != shard
        {
            self.table.node_mut(self.me).shard = shard;
            self.save(true);
        }
    }
}
