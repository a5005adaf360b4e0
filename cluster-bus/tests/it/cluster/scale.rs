//! A large durable cluster in three zones. `HOLDFAST_BUS_SHARDS` sets its size.
//!
//! Only the buses run. The test stands in for the shards' logs, and so decides the elections.

use super::{lead, owning, quorum, truth};
use crate::world::{World, name};
use holdfast_cluster_bus::bus::TICK_MS;
use holdfast_cluster_bus::{Bus, BusConfig, CommittedShard};
use holdfast_ids::{SLOTS, ShardRole, SlotSet};

const ZONES: usize = 3;
/// The number of nodes that act at once, which bounds the memory of the queued messages.
const BATCH_NODES: usize = 64;
/// The simulated time that each phase may take.
const PHASE_MS_MAX: u64 = 60_000;

/// Shard `s` has the data nodes `2 * s` and `2 * s + 1`. One witness per zone follows them, and node
/// `n` is in zone `n % ZONES`.
struct Cluster {
    world: World,
    primaries: Vec<usize>,
}

impl Cluster {
    fn first_slot(&self, shard: usize) -> u16 {
        (shard * usize::from(SLOTS) / self.primaries.len()) as u16
    }

    /// Tells a data node the state of its shard's log.
    fn publish(&mut self, n: usize) {
        let (shard, now) = (n / 2, self.world.now);
        let (first, last) = (self.first_slot(shard), self.first_slot(shard + 1) - 1);
        let (mut log, primary) = (owning(2 * shard, first, last, 1), self.primaries[shard]);
        if n != primary {
            log = CommittedShard {
                role: ShardRole::Replica,
                primary: Some(name(primary)),
                ..log
            };
        }
        self.world.buses[n].set_followed(n == primary, now);
        self.world.buses[n].set_self(log, now);
    }

    fn for_each(&mut self, nodes: impl Iterator<Item = usize>, act: impl Fn(&mut Cluster, usize)) {
        for batch in Vec::from_iter(nodes).chunks(BATCH_NODES) {
            batch.iter().for_each(|n| act(self, *n));
            self.world.settle_in_batches();
        }
    }

    fn tick(&mut self) {
        self.world.now.mono_ms += TICK_MS;
        self.world.now.unix_ms += TICK_MS;
        self.for_each(0..self.world.buses.len(), |Cluster { world, .. }, n| {
            if !world.dead.contains(&n) {
                world.buses[n].on_tick(world.now);
            }
        });
    }

    /// Runs until every live node is healthy, routes to the primaries, and satisfies `holds`.
    fn until(&mut self, what: &str, holds: impl Fn(&Bus) -> bool) {
        let began_ms = self.world.now.mono_ms;
        loop {
            let is_done = |bus: &Bus| {
                let mut primaries = self.primaries.iter();
                bus.is_healthy()
                    && primaries.all(|n| bus.slot_owner(self.first_slot(n / 2)) == Some(name(*n)))
                    && holds(bus)
            };
            let took_ms = self.world.now.mono_ms - began_ms;
            let mut live = (0..self.world.buses.len()).filter(|n| !self.world.dead.contains(n));
            let Some(late) = live.find(|n| !is_done(&self.world.buses[*n])) else {
                println!("{what} after {took_ms} ms");
                return;
            };
            assert!(took_ms < PHASE_MS_MAX, "{what}, except at node {late}");
            self.tick();
        }
    }
}

#[test]
fn a_large_cluster_forms_and_survives_the_loss_of_a_zone() {
    let shards: usize = std::env::var("HOLDFAST_BUS_SHARDS").map_or(6, |it| it.parse().unwrap());
    let nodes = 2 * shards + ZONES;
    let mut cluster = Cluster {
        world: World::new(nodes, |n| BusConfig {
            witness: n >= 2 * shards,
            node_timeout_ms: BusConfig::default().node_timeout_ms,
            ..quorum(n)
        }),
        primaries: (0..shards).map(|shard| 2 * shard).collect(),
    };
    for shard in 0..shards {
        cluster.world.buses[2 * shard]
            .set_config_epoch(shard as u64 + 1)
            .unwrap();
        cluster.publish(2 * shard);
        let empty = 2 * shard + 1;
        lead(&mut cluster.world, empty, empty, SlotSet::default());
    }
    for bus in &mut cluster.world.buses[2 * shards..] {
        bus.set_self(
            truth(0, ShardRole::Witness, SlotSet::default()),
            cluster.world.now,
        );
    }
    cluster.world.meet_all();
    cluster.until("the nodes have met", |bus| {
        (0..nodes).all(|n| bus.node(&name(n)).is_some_and(|it| it.connected))
    });
    cluster.for_each((0..shards).map(|shard| 2 * shard + 1), Cluster::publish);
    cluster.until("the replicas have joined", |bus| {
        (0..shards).all(|shard| bus.node(&name(2 * shard + 1)).is_some_and(|it| it.replica))
    });

    let is_lost = |n: usize| n.is_multiple_of(ZONES);
    (0..nodes)
        .filter(|n| is_lost(*n))
        .for_each(|n| cluster.world.kill(n));
    let leaderless = (0..shards).filter(|shard| is_lost(2 * shard));
    cluster.for_each(leaderless.map(|shard| 2 * shard + 1), |cluster, n| {
        cluster.primaries[n / 2] = n;
        cluster.publish(n);
    });
    cluster.until("the new primaries are known", |_| true);
    cluster.until("exactly the lost nodes have failed", |bus| {
        (0..nodes).all(|n| bus.node(&name(n)).is_some_and(|it| it.failed == is_lost(n)))
    });
    assert!(cluster.world.lost.is_empty(), "a node has dropped slots");
}
