//! Chooses the replicas to which a proxy sends reads (`--replica-reads`).
//!
//! A replica either [confirms](crate::forwarding::replica_reads) such a read or ends the session.
//! The read then goes to the primary, as it does if the replica falls silent. A client never has
//! commands at replicas and at primaries at the same time, which keeps their order.

use crate::connection::forward_queue::Heading;
use crate::connection::forward_queue::lane::ReplicaUse;
use crate::connection::{ConnId, Connection, DurabilityChoice};
use crate::core::Core;
use crate::forwarding::links::Forwarding;
use crate::table::{Entry, Run};
use holdfast_engine::Flags;
use holdfast_engine::policy::Repeat;
use holdfast_ids::{NodeId, ShardId};
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// What a node has reported on its feed link.
#[derive(Debug)]
struct Report {
    /// The node is a replica that expects to confirm reads.
    serves: bool,
    is_in_zone: bool,
}

/// The data nodes among which a proxy distributes reads.
#[derive(Debug, Default)]
pub(crate) struct Replicas {
    /// The proxy's zone, or empty if it has none.
    zone: String,
    shards: BTreeMap<ShardId, BTreeMap<NodeId, Report>>,
    /// The number of choices in this turn.
    chosen: usize,
}

impl Replicas {
    pub fn new(zone: String) -> Replicas {
        Replicas {
            zone,
            ..Replicas::default()
        }
    }

    /// Records a [`Reads`](super::wire::Type::Reads) message.
    pub fn on_report(&mut self, shard: ShardId, node: NodeId, body: &[u8]) {
        let (serves, zone) = body.split_first().unwrap_or((&0, &[]));
        let report = Report {
            serves: *serves == 1,
            is_in_zone: !zone.is_empty() && zone == self.zone.as_bytes(),
        };
        self.forget(node);
        self.shards.entry(shard).or_default().insert(node, report);
    }

    pub fn forget(&mut self, node: NodeId) {
        self.shards.retain(|_, nodes| {
            nodes.remove(&node);
            !nodes.is_empty()
        });
    }

    pub fn end_turn(&mut self) {
        self.chosen = 0;
    }

    /// Returns the replica for a client's next reads, or `None` for the primary. Nodes in the
    /// proxy's zone are preferred. The clients of one turn alternate between the nodes, and the
    /// primary comes last, so it takes a share only under load.
    fn choose(
        &mut self,
        (shard, primary): (ShardId, NodeId),
        client: u64,
        skips_primary: bool,
    ) -> Option<NodeId> {
        let nodes = self.shards.get(&shard)?.iter();
        let usable = nodes.filter(|(node, it)| it.serves || **node == primary);
        let has_near = usable.clone().any(|(_, it)| it.is_in_zone);
        let preferred = usable.filter(|(_, it)| it.is_in_zone || !has_near);
        let mut nodes: SmallVec<NodeId, 4> = preferred.map(|(node, _)| *node).collect();
        let count = nodes.len();
        nodes.retain(|it| *it != primary);
        let place = self.chosen.checked_rem(count)?;
        self.chosen += 1;
        let at = (client as usize).checked_rem(nodes.len())?;
        (place < nodes.len() || skips_primary).then(|| nodes[at])
    }
}

/// Returns whether a replica's reply to this command is the same as the primary's.
fn suits_replica(c: &Connection, entry: &Entry) -> bool {
    const SPECIAL: Flags = Flags::BLOCKING
        .and(Flags::MAY_REPLICATE)
        .and(Flags::NODE_SPECIFIC);
    let spec = entry.spec;
    // Subcommands such as `OBJECT IDLETIME` concern one node's copy of a key.
    let is_read = matches!((&entry.run, spec.repeat), (Run::Data(_), Repeat::Safe))
        && spec.flags.has(Flags::READONLY)
        && !spec.flags.has_any(SPECIAL)
        && spec.has_keys()
        && !spec.has_unknown_keys()
        && entry.parent.is_none();
    // These clients rely on writes that the primary may not have committed yet.
    let is_ahead = c.tracking.is_some()
        || c.options.durability() == DurabilityChoice::Async
        || c.reads_at_primary();
    is_read && !is_ahead && !c.transaction.is_open() && c.subs.is_none()
}

impl Forwarding {
    /// Whether this is a proxy that sends reads to replicas.
    #[inline]
    pub(crate) fn uses_replicas(&self) -> bool {
        self.proxy().is_some_and(|it| it.replicas.is_some())
    }

    /// Returns the heading that sends a command to a replica instead of the primary in `heading`, if
    /// the command can go there now.
    pub(crate) fn replica_heading(
        &mut self,
        core: &Core,
        id: ConnId,
        entry: &Entry,
        heading: Heading,
    ) -> Option<Heading> {
        let (c, proxy, primary) = (&core.conns[id], self.proxy_mut()?, heading.to??);
        proxy
            .replicas
            .as_ref()
            .filter(|_| suits_replica(c, entry))?;
        let (shard, queue) = (proxy.shard_of(&primary)?, c.forward_queue());
        let (mut current, mut has_reads) = (None, false);
        for lane in queue.iter().flat_map(|it| &it.lanes) {
            match lane.replica {
                _ if !lane.is_busy() => continue,
                ReplicaUse::At(node) if proxy.shard_of(&node) == Some(shard) => {
                    current = Some(node)
                }
                ReplicaUse::At(_) => has_reads = true,
                ReplicaUse::None | ReplicaUse::Returned => return None,
            }
        }
        let replicas = proxy.replicas.as_mut()?;
        let node = current.or_else(|| replicas.choose((shard, primary), c.id, has_reads))?;
        let heading = Heading {
            to: Some(Some(node)),
            replica: ReplicaUse::At(node),
            ..heading
        };
        (queue.is_none_or(|it| it.admits(heading)) && self.reaches(Some(node))).then_some(heading)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the choices of one turn, with 0 for the primary, which is node 1.
    fn choices(zone: &str, reports: &[&[u8]]) -> Vec<u8> {
        let (mut replicas, shard) = (Replicas::new(zone.into()), ShardId([7; 20]));
        for (node, report) in (1..).zip(reports) {
            replicas.on_report(shard, NodeId([node; 20]), report);
        }
        let choose = |client| replicas.choose((shard, NodeId([1; 20])), client, false);
        (0..4)
            .map(choose)
            .map(|it| it.map_or(0, |it| it.0[0]))
            .collect()
    }

    #[test]
    fn reads_stay_in_the_zone_while_a_node_there_serves_them() {
        assert_eq!(choices("", &[b"\0a", b"\x01b"]), [2, 0, 2, 0]);
        assert_eq!(choices("", &[b"\0", b"\x01", b"\x01"]), [2, 3, 0, 3]);
        assert_eq!(choices("a", &[b"\0a", b"\x01b"]), [0; 4]);
        assert_eq!(choices("b", &[b"\0a", b"\x01b", b"\x01c"]), [2; 4]);
        assert_eq!(choices("b", &[b"\0a", b"\0b", b"\x01c"]), [3, 0, 3, 0]);
        assert_eq!(choices("b", &[]), [0; 4]);
    }
}
