//! Tests that the bus correctly reports which slots other shards claim. A shard relies on these
//! reports to decide whether it may delete the keys that it kept for slots it has lost.

use super::{owning, quorum, three_shards};
use crate::world::{World, name, shard};
use holdfast_ids::ShardRole;

/// Applies the log state of shard 0, which consists of nodes 0 and 1, to node `n`.
fn read_log(world: &mut World, n: usize) {
    let mut truth = owning(0, 0, 99, 3);
    if n == 1 {
        (truth.role, truth.primary) = (ShardRole::Replica, Some(name(0)));
    }
    let now = world.now;
    world.buses[n].set_self(truth, now);
    world.buses[n].set_followed(n == 0, now);
}

/// Whenever `other_nodes` lists any node of a shard, at least one listed node must include that
/// shard's slot claims. This must hold while links break and the leader is partitioned, restarts or
/// briefly loses its quorum.
#[test]
fn reachable_shard_always_reports_its_slots() {
    let mut world = World::new(3, quorum);
    read_log(&mut world, 0);
    read_log(&mut world, 1);
    let now = world.now;
    world.buses[2].set_self(owning(2, 100, 16383, 3), now);
    world.meet_all();
    world.run(5000);
    let mut random = 1u64;
    let mut heard = [0; 3];
    for step in 0..3000 {
        random = random.wrapping_mul(6364136223846793005).wrapping_add(1);
        let (event, n) = ((random >> 33) % 60, (random >> 50) as usize % 2);
        match event {
            0 => world.half_open(n, 2),
            1 | 2 => drop(world.cut.insert((n, 2))),
            3..6 => world.cut.clear(),
            6 if !world.dead.contains(&n) => world.kill(n),
            7..12 if world.dead.contains(&n) => {
                world.restart(n);
                read_log(&mut world, n);
            }
            12..14 if !world.dead.contains(&0) => {
                let now = world.now;
                world.buses[0].set_followed(event == 12, now);
            }
            _ => {}
        }
        world.run(100);
        let others = world.buses[2].other_nodes(world.now);
        let its = others
            .iter()
            .filter(|it| [name(0), name(1)].contains(&it.id));
        let count = its.clone().count();
        heard[count] += 1;
        let mut claims = its.flat_map(|it| &it.claims);
        let is_whole = claims.any(|it| (it.first, it.last, it.owner) == (0, 99, shard(0)));
        assert!(count == 0 || is_whole, "{step}: {others:?}");
    }
    assert!(heard.iter().all(|steps| *steps > 100), "{heard:?}");
}

#[test]
fn a_hung_node_is_unreachable_although_it_accepts_connections() {
    let mut world = three_shards();
    world.starved.insert(0);
    world.run(6000);
    for _ in 0..10 {
        world.run(100);
        let others = world.buses[2].other_nodes(world.now);
        assert_eq!(Vec::from_iter(others.iter().map(|it| it.id)), [name(1)]);
    }
}
