//! Forms a cluster for `holdfast form` and `holdfast local-cluster`.
//!
//! Nodes meet and join their shards as in any other plan. Unlike [`next_step`](super::next_step),
//! these stages never move slots or remove a node, so they can be repeated on a cluster that has
//! changed since. They also work without `primaryauth`, and for shards of one plain node.
//!
//! Each shard gets its slots before any two nodes meet. From then on, unassigned slots mean a loss.

use super::matching::{Matched, check_release};
use super::{Next, growth};
use crate::cluster::{Cluster, Node};
use crate::report::{Ranges, format_ranges};
use crate::shape::ShardShape;
use crate::{Condition, NodeReport, Reported, Shape, Step};
use holdfast_ids::SLOTS;

/// The error is a reason to wait.
type Planner = fn(&Shape, &Cluster) -> Result<Next, String>;

pub struct Stage {
    /// Continues "waited for".
    pub awaited: &'static str,
    pub next: Planner,
    /// The message for the operator once `next` returns [`Next::Done`].
    pub outcome: String,
}

/// Returns the shape in which the data node at position `i` belongs to shard `i % shards`, and each
/// witness to all shards.
pub fn shape(data: &[String], witnesses: &[String], shards: usize) -> Shape {
    let shard = |index| ShardShape {
        nodes: data[index..].iter().step_by(shards).cloned().collect(),
        witnesses: witnesses.to_vec(),
        primary: None,
    };
    Shape {
        shards: (0..shards).map(shard).collect(),
        ..Shape::default()
    }
}

/// Returns the stages that remain for a cluster in which all listed nodes answer.
pub fn stages(shape: &Shape, cluster: &Cluster) -> Vec<Stage> {
    let stage = |awaited, next: Planner, outcome| Stage {
        awaited,
        next,
        outcome,
    };
    let (nodes, voters) = (shape.addresses().len(), shape.shards[0].members().count());
    let is_complete = |shard: &ShardShape| {
        let id = cluster.find(&shard.nodes[0]).map_or("", Node::id);
        cluster
            .shards_of(id)
            .any(|it| it.voters().count() >= voters)
    };
    if voters > 1 && shape.shards.iter().all(is_complete) {
        let outcome = "the cluster already exists".into();
        return vec![stage("the cluster", |_, _| Ok(Next::Done), outcome)];
    }
    let assigned = "CLUSTER ADDSLOTSRANGE: every slot has a primary".into();
    let met = format!("CLUSTER MEET: {nodes} nodes know each other");
    let mut stages = vec![
        stage("CLUSTER ADDSLOTSRANGE", assignments, assigned),
        stage("every node to know every other", introductions, met),
    ];
    if voters > 1 {
        let outcome = format!("CLUSTER REPLICATE: every shard has {voters} voters");
        stages.push(stage("every shard to have its voters", joins, outcome));
    }
    stages
}

/// Returns the named nodes once all answer and have loaded their data.
///
/// # Errors
/// Names a node that does not.
pub fn loaded<'a>(
    names: &[String],
    cluster: &'a Cluster,
) -> Result<Vec<(&'a Node, &'a NodeReport)>, String> {
    let find = |name: &String| match cluster.find_running(name)? {
        (_, report) if report.condition == Condition::Loading => Err(format!("{name} is loading")),
        found => Ok(found),
    };
    names.iter().map(find).collect()
}

/// Returns the slots of `shard`, using the same even split as `valkey-cli --cluster create`.
fn slot_range(shard: usize, shards: usize) -> (u16, u16) {
    let at = |i| ((2 * i * usize::from(SLOTS) + shards) / (2 * shards)) as u16;
    (at(shard), at(shard + 1) - 1)
}

/// Assigns slots to the first node of each shard. If an earlier run has already introduced some
/// nodes to each other, it only checks that the nodes belong to one cluster.
fn assignments(shape: &Shape, cluster: &Cluster) -> Result<Next, String> {
    let nodes = loaded(&shape.addresses(), cluster)?;
    let has_met = nodes.iter().any(|(_, report)| !report.peers.is_empty());
    let joined = cluster.component(nodes[0].0.id());
    // A node that has been in service for long enough can exclude another node's release.
    let anchor = nodes.iter().max_by_key(|(_, it)| it.is_finalized);
    let (anchor, ours) = anchor.expect("a shape has nodes");
    let mut next = Next::Done;
    for (node, report) in &nodes {
        let (name, id) = (&node.name, node.id());
        let index = shape.shards.iter().position(|it| it.nodes[0] == *name);
        let planned = Ranges::from_iter(index.map(|it| slot_range(it, shape.shards.len())));
        let own = cluster.shards_of(id).filter(|_| !node.peer.is_witness);
        let slots = Ranges::from_iter(own.flat_map(|it| it.slots.ranges()));
        let refusal = match (has_met, index) {
            // The node may have lost its disk, in which case its former shard still owns the slots.
            // Assigning them to the empty node would lose the writes that clients send to it.
            (true, Some(_)) if slots.is_empty() => Some(format!(
                "{name} has no slots, although others are in a cluster. If it has lost its disk, \
                 see \"Replace a node\" in docs/clusters.md"
            )),
            (true, _) if !report.peers.is_empty() && !joined.contains(id) => {
                Some(format!("{name} is in another cluster"))
            }
            (false, _) if !slots.is_empty() && slots != planned => Some(format!(
                "{name} already serves slots {}: it is not a new node",
                format_ranges(slots)
            )),
            (false, Some(index)) if slots.is_empty() && next == Next::Done => {
                let (to, slots, epoch) = (id.to_owned(), planned, index as u16 + 1);
                next = Next::Do(Step::Assign { to, slots, epoch });
                None
            }
            _ => None,
        };
        if let Some(reason) = check_release(name, report, &anchor.name, ours)
            .err()
            .or(refusal)
        {
            return Ok(Next::Refuse(reason));
        }
    }
    Ok(next)
}

fn introductions(shape: &Shape, cluster: &Cluster) -> Result<Next, String> {
    let nodes = loaded(&shape.addresses(), cluster)?;
    let ids = Vec::from_iter(nodes.iter().map(|(node, _)| node.id()));
    let next = growth::meeting(nodes.iter().map(|it| it.1), &ids);
    for (Node { name, .. }, report) in nodes.iter().filter(|_| next == Next::Done) {
        let (known, count) = (
            report.known().filter(|it| it.is_connected).count(),
            ids.len(),
        );
        if known < count {
            return Err(format!("{name} knows {known} of {count} nodes"));
        }
    }
    Ok(next)
}

fn joins(shape: &Shape, cluster: &Cluster) -> Result<Next, String> {
    match growth::joins(&Matched::new(shape, cluster)?)? {
        Next::Do(Step::Forget { node, .. }) => Err(cluster.silence(cluster.name(&node))),
        next => Ok(next),
    }
}

/// Checks that all data nodes report `cluster_state:ok`, and all nodes have finished joining.
///
/// # Errors
/// Names a node that is not ready.
pub fn check_ready(shape: &Shape, cluster: &Cluster) -> Result<(), String> {
    for (Node { name, .. }, report) in loaded(&shape.addresses(), cluster)? {
        if !report.is_routing && !report.me.is_witness {
            return Err(format!("{name}: cluster_state:fail"));
        }
        // A restarted cluster serves clients while it builds indexes, which can take a long time.
        if !matches!(report.condition, Reported::Known(it) if it.is_ready()) {
            return Err(format!("{name} is not ready ({})", report.condition.name()));
        }
        let led = report.logs.iter().filter(|it| it.is_serving);
        let mut members = led.flat_map(|it| &it.members);
        if members.any(|it| it.is_voter && it.condition == Condition::Joining) {
            return Err(format!("a node is still joining the shard of {name}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{World, address};

    fn two_shards() -> Shape {
        shape(&["a1", "a2", "b1", "b2"].map(address), &[address("w1")], 2)
    }

    #[test]
    fn every_slot_has_one_shard() {
        for shards in [1, 2, 3, 5, 7, 100, 256] {
            let mut next = 0;
            for (first, last) in (0..shards).map(|shard| slot_range(shard, shards)) {
                assert_eq!(first, next);
                next = last + 1;
            }
            assert_eq!(next, SLOTS);
        }
        assert_eq!(slot_range(1, 3), (5461, 10922));
    }

    #[test]
    fn the_stages_turn_empty_nodes_into_the_shape() {
        let (shape, world) = (two_shards(), World::default().with_empty("a1 a2 b1 b2 w1"));
        let mut cluster = world.observe();
        for stage in stages(&shape, &cluster) {
            while let Next::Do(step) = (stage.next)(&shape, &cluster).expect("no wait") {
                super::super::preview::apply(&mut cluster, &step);
            }
        }
        assert_eq!(Shape::of(&cluster).shards, shape.shards);
        assert!(cluster.shards.iter().all(|it| it.slots.len() == 8192));
        assert_eq!(
            stages(&shape, &cluster)[0].outcome,
            "the cluster already exists"
        );
    }

    #[test]
    fn only_new_nodes_get_slots() {
        let empty = World::default().with_empty("a1 a2 b1 b2 w1");
        let formed = World::cluster(&["a1 b1 w1", "a2 b2 w1"]);
        for (world, expected) in [
            (formed.wiped("a2"), "a2:6379 has no slots, although"),
            (
                empty.with("b2", |it| it.logs[0].slots = vec![(7, 9)]),
                "b2:6379 already serves slots 7-9",
            ),
        ] {
            let next = assignments(&two_shards(), &world.observe());
            assert!(
                matches!(&next, Ok(Next::Refuse(it)) if it.starts_with(expected)),
                "{next:?}"
            );
        }
    }
}
