//! Makes one cluster of running nodes, by the commands that an operator would type. What an earlier
//! run has begun is completed.

use super::peer::Peer;
use holdfast_client::NodeLine;
use holdfast_ids::SLOTS;
use std::net::ToSocketAddrs;
use std::ops::RangeInclusive;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Bounds each step.
const STEP_MAX: Duration = Duration::from_secs(60);
/// Between two looks at the nodes.
const PAUSE: Duration = Duration::from_millis(100);

/// Why the command ends before its time.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// Ctrl-C, or asked to by SIGTERM.
    #[error("interrupted")]
    Interrupted,
    /// A node has ended, or cannot be started.
    #[error("{0}")]
    Ended(String),
    #[error("{0}")]
    Said(String),
}

/// What a node is started as. Who is primary later on is the shard's own business.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The first data node of shard number `shard`, which gets its slots.
    Primary {
        /// Counted from 0.
        shard: u16,
    },
    /// A further data node of shard number `shard`.
    Replica {
        /// Counted from 0.
        shard: u16,
    },
    /// A voter of every shard, without data.
    Witness,
}

impl Part {
    /// The shard that it votes in; `None` is every one.
    pub fn shard(self) -> Option<u16> {
        match self {
            Part::Primary { shard } | Part::Replica { shard } => Some(shard),
            Part::Witness => None,
        }
    }
}

/// The slots of shard number `shard`, shared out as evenly as `valkey-cli --cluster create` does it.
pub fn shared_out(shard: u16, shards: u16) -> RangeInclusive<u16> {
    let shards = u32::from(shards);
    let at = |i: u32| ((2 * i * u32::from(SLOTS) + shards) / (2 * shards)) as u16;
    at(shard.into())..=at(u32::from(shard) + 1) - 1
}

/// As `CLUSTER NODES` has them: `0-99 105`.
pub fn ranges(slots: &[(u16, u16)]) -> String {
    let ranges = slots.iter().map(|(first, last)| match first == last {
        true => first.to_string(),
        false => format!("{first}-{last}"),
    });
    ranges.collect::<Vec<String>>().join(" ")
}

/// A node that is to be in the cluster.
pub struct Node {
    pub peer: Peer,
    pub part: Part,
}

/// Who has the cluster formed.
pub trait Watch {
    /// Asked again and again during each wait.
    ///
    /// # Errors
    /// Why the work ends.
    fn check(&mut self) -> Result<(), Failure>;

    /// Something is done.
    fn step(&mut self, text: &str);
}

impl Node {
    /// All nodes that this one knows, and which of them it is.
    fn nodes(&mut self) -> Result<(Vec<NodeLine>, NodeLine), String> {
        let place = self.peer.place.clone();
        let nodes = self.peer.cluster_nodes();
        let nodes = nodes.map_err(|error| format!("{place}: {error}"))?;
        let own = nodes.iter().find(|node| node.has("myself")).cloned();
        let own = own.ok_or_else(|| format!("{place}: CLUSTER NODES without the node itself"))?;
        Ok((nodes, own))
    }

    /// The id of the node that leads the shard which this data node is in.
    fn leader(&mut self) -> Result<String, String> {
        let (_, own) = self.nodes()?;
        Ok(own.primary.unwrap_or(own.id))
    }

    /// A field of `INFO` or `CLUSTER INFO`.
    fn field(&mut self, words: &[&str], name: &str) -> Result<String, String> {
        let info = self.peer.info(words);
        let info = info.map_err(|error| format!("{}: {error}", self.peer.place))?;
        Ok(info.get(name).unwrap_or_default().to_owned())
    }

    fn lacks_voters(&mut self, voters: u16) -> Result<Option<String>, String> {
        let has = self.field(&["INFO", "durability"], "durability_voters")?;
        let has: u16 = has.parse().unwrap_or(0);
        let place = &self.peer.place;
        Ok((has < voters).then(|| format!("the shard of {place} has {has} of {voters} voters")))
    }

    /// Why it cannot get these slots, or serve none.
    fn is_taken(&self, own: &NodeLine, planned: &[(u16, u16)]) -> Option<String> {
        let is_free = own.slots.is_empty() || own.slots == planned;
        let (place, slots) = (&self.peer.place, ranges(&own.slots));
        (!is_free).then(|| format!("{place} serves slots {slots} already: it is no new node"))
    }
}

fn said<T>(result: Result<T, String>) -> Result<T, Failure> {
    result.map_err(Failure::Said)
}

/// Polls until nothing is lacking.
fn wait(
    watch: &mut dyn Watch,
    what: &str,
    mut lacks: impl FnMut() -> Result<Option<String>, String>,
) -> Result<(), Failure> {
    let began = Instant::now();
    loop {
        watch.check()?;
        // A node may be out of reach for a moment.
        let (Ok(Some(lack)) | Err(lack)) = lacks() else {
            return Ok(());
        };
        if began.elapsed() > STEP_MAX {
            let limit = STEP_MAX.as_secs();
            return Err(Failure::Said(format!(
                "waited {limit} s for {what}: {lack}"
            )));
        }
        sleep(PAUSE);
    }
}

/// Sends a command that may be refused for a moment, until it is not.
fn insist(watch: &mut dyn Watch, node: &mut Node, words: &[&str]) -> Result<(), Failure> {
    wait(watch, &words.join(" "), || {
        let answer = node.peer.call_within(words, STEP_MAX);
        Ok(answer
            .err()
            .map(|error| format!("{}: {error}", node.peer.place)))
    })
}

/// Waits until each node answers. One that reads much data says `LOADING` until it is done.
pub fn await_all(nodes: &mut [Node], watch: &mut dyn Watch) -> Result<(), Failure> {
    for node in nodes {
        insist(watch, node, &["PING"])?;
    }
    watch.step("all nodes answer");
    Ok(())
}

/// Forms the cluster. `nodes`: the primaries of shard 0, 1, … first.
pub fn form(nodes: &mut [Node], shards: u16, watch: &mut dyn Watch) -> Result<(), Failure> {
    let witnesses = nodes
        .iter()
        .filter(|node| node.part == Part::Witness)
        .count();
    let data = nodes.len() - witnesses;
    let voters = (data / usize::from(shards) + witnesses) as u16;
    let primaries = usize::from(shards);

    let mut known = Vec::new();
    for node in nodes.iter_mut() {
        known.push(said(node.nodes())?);
    }
    let has_met = known.iter().any(|(nodes, _)| nodes.len() > 1);
    if has_met {
        let mut leaders = nodes[..primaries].iter_mut();
        if voters > 1 && leaders.all(|node| matches!(node.lacks_voters(voters), Ok(None))) {
            watch.step("the cluster is there already");
            return Ok(());
        }
    }
    assign_slots(nodes, &known, has_met, shards, watch)?;
    watch.step("CLUSTER ADDSLOTSRANGE: every slot has a primary");

    for index in 1..nodes.len() {
        let place = nodes[index].peer.place.clone();
        // The command takes no names.
        let addresses = (place.host.as_str(), place.port).to_socket_addrs();
        let address = addresses.ok().and_then(|mut all| all.next());
        let address = address.ok_or_else(|| format!("the name {} is not known", place.host));
        let (ip, port) = (said(address)?.ip().to_string(), place.port.to_string());
        let bus_port = known[index].1.bus_port.to_string();
        insist(
            watch,
            &mut nodes[0],
            &["CLUSTER", "MEET", &ip, &port, &bus_port],
        )?;
    }
    let count = nodes.len();
    wait(watch, "every node to know every other", || {
        for node in nodes.iter_mut() {
            let (others, _) = node.nodes()?;
            let well = others.iter().filter(|node| node.is_well()).count();
            if well < count {
                return Ok(Some(format!(
                    "{} knows {well} of {count} nodes",
                    node.peer.place
                )));
            }
        }
        Ok(None)
    })?;
    watch.step(&format!("CLUSTER MEET: {count} nodes know each other"));

    for index in 0..nodes.len() {
        let led = match nodes[index].part {
            Part::Primary { .. } => 0..0,
            Part::Replica { shard } => usize::from(shard)..usize::from(shard) + 1,
            Part::Witness => 0..primaries,
        };
        for primary in led {
            wait(watch, "CLUSTER REPLICATE", || {
                let leader = nodes[primary].leader()?;
                let node = &mut nodes[index];
                if leader == known[index].1.id {
                    return Ok(None);
                }
                let joined = node
                    .peer
                    .call_within(&["CLUSTER", "REPLICATE", &leader], STEP_MAX);
                Ok(joined
                    .err()
                    .map(|error| format!("{}: {error}", node.peer.place)))
            })?;
        }
    }
    if voters > 1 {
        wait(watch, "every shard to have its voters", || {
            let leaders = nodes[..primaries].iter_mut();
            let mut lacks = leaders.map(|node| node.lacks_voters(voters));
            lacks.find_map(Result::transpose).transpose()
        })?;
        watch.step(&format!(
            "CLUSTER REPLICATE: every shard has {voters} voters"
        ));
    }
    Ok(())
}

/// Gives each primary its slots. If some nodes have met already, only checks that all belong to one
/// cluster. `known`: each node's view of the cluster, and its own line in it.
fn assign_slots(
    nodes: &mut [Node],
    known: &[(Vec<NodeLine>, NodeLine)],
    has_met: bool,
    shards: u16,
    watch: &mut dyn Watch,
) -> Result<(), Failure> {
    let first = &known[0].1.id;
    for (node, (others, own)) in nodes.iter_mut().zip(known) {
        let place = node.peer.place.clone();
        if has_met {
            // The slots are still its shard's: what clients wrote to them on an empty node would be lost.
            if matches!(node.part, Part::Primary { .. })
                && own.slots.is_empty()
                && own.primary.is_none()
            {
                return Err(Failure::Said(format!(
                    "{place} has no slots, although others are in a cluster. If it has lost its disk, \
                     see \"Replace a node\" in docs/clusters.md"
                )));
            }
            if others.len() > 1 && !others.iter().any(|node| node.id == *first) {
                return Err(Failure::Said(format!("{place} is in another cluster")));
            }
            continue;
        }
        let Part::Primary { shard } = node.part else {
            if let Some(why) = node.is_taken(own, &[]) {
                return Err(Failure::Said(why));
            }
            continue;
        };
        let slots = shared_out(shard, shards);
        if let Some(why) = node.is_taken(own, &[(*slots.start(), *slots.end())]) {
            return Err(Failure::Said(why));
        }
        if own.slots.is_empty() {
            // It has one if an earlier run came so far.
            let epoch = (shard + 1).to_string();
            let _ = node.peer.call(&["CLUSTER", "SET-CONFIG-EPOCH", &epoch]);
            // A node that has just started may not yet lead the shard that it is alone in.
            let (first, last) = (slots.start().to_string(), slots.end().to_string());
            insist(watch, node, &["CLUSTER", "ADDSLOTSRANGE", &first, &last])?;
        }
    }
    Ok(())
}

/// Waits until all data nodes take the cluster for complete.
pub fn await_state(nodes: &mut [Node], watch: &mut dyn Watch) -> Result<(), Failure> {
    let mut data: Vec<&mut Node> = nodes
        .iter_mut()
        .filter(|node| node.part != Part::Witness)
        .collect();
    wait(watch, "the cluster to be well", || {
        for node in &mut data {
            let state = node.field(&["CLUSTER", "INFO"], "cluster_state")?;
            if state != "ok" {
                return Ok(Some(format!("{}: cluster_state:{state}", node.peer.place)));
            }
        }
        Ok(None)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_slot_has_one_shard() {
        for shards in [1, 2, 3, 5, 7, 100, 256] {
            let mut next = 0u32;
            for shard in 0..shards {
                let slots = shared_out(shard, shards);
                assert_eq!(u32::from(*slots.start()), next);
                next = u32::from(*slots.end()) + 1;
            }
            assert_eq!(next, u32::from(SLOTS));
        }
    }
}
