//! Detects that the nodes in `durable-nodes` belong to different servers.
//!
//! A node that gets data on its own becomes a server with a single voter. That is intended when one
//! node grows into three, or after a rebuild, but it also happens by mistake. A server whose voters
//! are not a majority of the list therefore asks the listed nodes first. If one belongs to another
//! server, it serves no clients. It also admits no empty nodes, which could make it a majority.

use super::conflict_file::ConflictFile;
use super::{Forming, Found, Handler, State, answers};
use holdfast_cluster_bus::Membership;
use holdfast_executor::config::durable_nodes::NodePlace;
use holdfast_ids::ShardId;
use holdfast_raft_log::disk::Disk;
use std::io;
use std::path::Path;
use std::sync::Arc;
use tracing::warn;

/// How long the listed nodes have to reply to the first `MEET`.
const PROBE_MS: u64 = 2000;

/// Whether this node's server may act as the one that `durable-nodes` describes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) enum Verdict {
    #[default]
    Clear,
    /// The listed nodes have not had time to reply.
    Probing,
    /// A listed node belongs to another server. Holds the message for the operator.
    Conflict(String),
}

/// What the listed nodes have said about their membership.
#[derive(Default)]
pub(super) struct Census {
    /// The server that each listed node last reported. Silence does not remove an entry, because an
    /// unreachable server still has its data.
    servers: Vec<(NodePlace, ShardId)>,
    probe_ends_ms: Option<u64>,
    file: Option<ConflictFile>,
}

impl Census {
    /// Records that all listed nodes have been contacted.
    pub fn on_greeted(&mut self, now_ms: u64) {
        self.probe_ends_ms.get_or_insert(now_ms + PROBE_MS);
    }

    /// Records the membership of the node at an IP address and bus port, if that node is listed.
    pub fn on_reply(&mut self, found: &Found, (ip, bus_port): (&str, u16), membership: Membership) {
        if membership == Membership::Starting {
            return;
        }
        for (place, addresses) in found {
            if place.bus_port == bus_port && addresses.iter().any(|it| it.to_string() == ip) {
                self.servers.retain(|(known, _)| known != place);
                if let Membership::Server(shard) = membership {
                    self.servers.push((place.clone(), shard));
                }
            }
        }
    }

    /// Returns the verdict for the server `own`, whose voters are not a majority of `listed`.
    pub fn verdict(&self, own: ShardId, listed: &[NodePlace], now_ms: u64) -> Verdict {
        let is_foreign = |place: &&NodePlace| {
            let mut servers = self.servers.iter();
            servers.any(|(known, shard)| known == *place && *shard != own)
        };
        let foreign: Vec<_> = listed
            .iter()
            .filter(is_foreign)
            .map(ToString::to_string)
            .collect();
        if !foreign.is_empty() {
            return Verdict::Conflict(format!(
                "This node has its own data, but 'durable-nodes' lists nodes of a different durable \
                 server: {}. The two cannot be merged. Correct the list, or stop the nodes whose \
                 data you do not want, move their directories away and start them empty. See \
                 docs/recovery.md",
                foreign.join(", ")
            ));
        }
        match self.probe_ends_ms.is_some_and(|end| now_ms >= end) {
            true => Verdict::Clear,
            false => Verdict::Probing,
        }
    }
}

impl Forming {
    /// Before the first census, returns whether a conflict was restored.
    pub fn had_conflict(&self) -> bool {
        !self.census.servers.is_empty()
    }

    /// Restores a conflict that was detected before the restart, and records future ones.
    pub async fn restore_conflict(
        &mut self,
        disk: Arc<dyn Disk>,
        raft_dir: &Path,
    ) -> io::Result<()> {
        let file = ConflictFile::open(disk, raft_dir).await?;
        self.census.servers = file.servers(&self.places);
        self.census.file = Some(file);
        Ok(())
    }
}

impl Handler<'_> {
    /// Updates the verdict from the latest replies of the listed nodes.
    pub(super) fn detect_conflict(&mut self, forming: &mut Forming, state: State) {
        let is_server = matches!(state, State::Alone | State::Member) && self.has_vote();
        let minority = self.shards.server_group().filter(|group| {
            is_server && group.status().all_voters().count() * 2 <= forming.places.len()
        });
        let minority = minority.map(|group| group.shard());
        let (now_ms, bus) = (self.host.node.now().mono_ms, &mut self.host.node.bus);
        let (nodes, replies) = (bus.nodes(), bus.take_handshake_replies());
        for ((ip, bus_port), membership) in &replies {
            if *membership == bus.membership() && *membership != Membership::Starting {
                forming.on_matching_reply((ip, *bus_port), &nodes);
            }
        }
        let (census, found) = (&mut forming.census, &forming.found);
        for node in nodes.iter().filter(|it| !it.myself && answers(it)) {
            census.on_reply(found, (&node.ip, node.bus_port), node.membership);
        }
        for ((ip, bus_port), membership) in replies {
            census.on_reply(found, (&ip, bus_port), membership);
        }
        // A node that is still starting does not know its own server yet.
        if is_server && let Some(file) = &census.file {
            file.record(census.servers.iter().filter(|(place, shard)| {
                minority.is_some_and(|own| own != *shard) && forming.places.contains(place)
            }));
        }
        let verdict = minority.map(|own| census.verdict(own, &forming.places, now_ms));
        let verdict = verdict.unwrap_or_default();
        bus.suspend_admission(verdict != Verdict::Clear);
        if let Verdict::Conflict(message) = &verdict
            && verdict != forming.verdict
        {
            warn!("{message}");
        }
        (forming.verdict, forming.is_minority) = (verdict, minority.is_some());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_executor::config::durable_nodes;

    #[test]
    fn conflict_lasts_until_the_listed_node_is_empty() {
        let listed = durable_nodes::read("a:7").expect("a list");
        let found = vec![(listed[0].clone(), vec![[10, 0, 0, 1].into()])];
        let (own, other) = (ShardId([1; 20]), Membership::Server(ShardId([2; 20])));
        let mut census = Census::default();
        census.on_greeted(0);
        assert_eq!(census.verdict(own, &listed, 1), Verdict::Probing);
        for (ip, membership, is_clear) in [
            ("10.0.0.9", other, true),
            ("10.0.0.1", Membership::Server(own), true),
            ("10.0.0.1", other, false),
            ("10.0.0.1", Membership::Starting, false),
            ("10.0.0.1", Membership::Free([0; 20]), true),
        ] {
            census.on_reply(&found, (ip, 10_007), membership);
            let verdict = census.verdict(own, &listed, PROBE_MS);
            assert_eq!(verdict == Verdict::Clear, is_clear, "{ip} {membership:?}");
        }
    }
}
