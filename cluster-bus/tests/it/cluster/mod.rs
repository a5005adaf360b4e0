//! Tests on in-memory clusters of buses. This file has the shared helpers.

mod disputes;
mod epochs;
mod histories;
mod leaders;
mod lineages;
mod log;
mod messages;
mod nodes;
mod others;
mod pace;
mod scale;
mod servers;
mod slots;
mod views;

use crate::world::{World, config, name, shard};
use holdfast_cluster_bus::{BusConfig, CommittedShard, SlotClaim};
use holdfast_ids::{ShardRole, SlotEpoch, SlotSet};

fn quorum(n: usize) -> BusConfig {
    BusConfig {
        quorum: true,
        ..config(n)
    }
}

fn half(first: bool) -> SlotSet {
    SlotSet::from_ranges([if first { (0, 8191) } else { (8192, 16383) }])
}

fn third(n: u16) -> SlotSet {
    let end = if n == 2 { 16383 } else { n * 5461 + 5460 };
    SlotSet::from_ranges([(n * 5461, end)])
}

fn truth(of_shard: usize, role: ShardRole, slots: SlotSet) -> CommittedShard {
    CommittedShard {
        shard: shard(of_shard),
        role,
        primary: None,
        slots,
        leaving: Vec::new(),
        claims: Vec::new(),
        put_aside: 0,
    }
}

fn set_self(world: &mut World, n: usize, of_shard: usize, role: ShardRole, slots: SlotSet) {
    let now = world.now;
    world.buses[n].set_self(truth(of_shard, role, slots), now);
    world.settle();
}

fn lead(world: &mut World, n: usize, of_shard: usize, slots: SlotSet) {
    let now = world.now;
    world.buses[n].set_followed(true, now);
    set_self(world, n, of_shard, ShardRole::Primary, slots);
}

fn follow(world: &mut World, n: usize, of_shard: usize, leader: usize, slots: SlotSet) {
    let truth = CommittedShard {
        primary: Some(name(leader)),
        ..truth(of_shard, ShardRole::Replica, slots)
    };
    let now = world.now;
    world.buses[n].set_self(truth, now);
    world.settle();
}

/// Builds two durable shards. Shard 0 (nodes 0 and 1, led by 0) has the first half of the slots,
/// and shard 2 (nodes 2 and 3, led by 2) has the rest.
fn two_quorum_shards() -> World {
    let mut world = World::new(4, quorum);
    world.meet_all();
    set_self(&mut world, 0, 0, ShardRole::Primary, half(true));
    set_self(&mut world, 2, 2, ShardRole::Primary, half(false));
    world.run(4000);
    follow(&mut world, 1, 0, 0, half(true));
    follow(&mut world, 3, 2, 2, half(false));
    world.run(4000);
    world.agreed(0, 0);
    world.agreed(16383, 2);
    for bus in &world.buses {
        assert!(bus.is_ok());
    }
    world
}

/// Returns the log state of a leader that owns `first..=last` under cluster epoch `taken`.
fn owning(n: usize, first: u16, last: u16, taken: u64) -> CommittedShard {
    let claim = SlotClaim {
        first,
        last,
        epoch: SlotEpoch {
            taken,
            by: shard(n),
            moves: 0,
        },
        owner: shard(n),
    };
    CommittedShard {
        shard: shard(n),
        role: ShardRole::Primary,
        primary: None,
        slots: SlotSet::from_ranges([(first, last)]),
        leaving: Vec::new(),
        claims: vec![claim],
        put_aside: 0,
    }
}

/// Builds three single-node shards. Node 0 owns slots 0 to 99.
fn three_shards() -> World {
    let mut world = World::new(3, quorum);
    let now = world.now;
    for (n, first, last) in [(0, 0, 99), (1, 100, 199), (2, 200, 16383)] {
        world.buses[n].set_self(owning(n, first, last, 1), now);
    }
    world.meet_all();
    world.run(5000);
    world.agreed(50, 0);
    world
}
