//! Slot migration in clusters under `durability async`, including between Holdfast and Valkey
//! nodes.

use crate::elections::{fail_over, three_shards};
use crate::harness::cluster::TIME_LIMIT;
use crate::harness::router::slot_of;
use crate::harness::{Cluster, Load, NodeRef};
use crate::migration::flat;
use crate::operations::primary_port;
use crate::tools;
use std::path::PathBuf;

/// Hash tag of the slot that the load writes to.
const TAG: &str = "{moving}";

/// Like [`three_shards`], but a primary that is stalled or restarting is not replaced.
fn steady_shards(primaries: Option<PathBuf>) -> (Cluster, Vec<[NodeRef; 2]>) {
    let (cluster, shards) = three_shards(primaries);
    for node in cluster.nodes() {
        cluster
            .client(node)
            .ok("CONFIG SET cluster-node-timeout 15000");
    }
    (cluster, shards)
}

/// Waits until both nodes know that both are primaries, and that `source` owns the slot.
fn wait_agreed(cluster: &mut Cluster, slot: u16, [source, target]: [NodeRef; 2]) {
    let (owner, id) = (cluster.port(source), cluster.id(target));
    cluster.wait("both sides to know the roles", |cluster| {
        [source, target].into_iter().all(|node| {
            let nodes = cluster.client(node).ask("CLUSTER NODES");
            let is_primary = |line: &str| line.starts_with(&id) && line.contains("master");
            nodes.lines().any(is_primary) && primary_port(cluster, node, slot) == Some(owner)
        })
    });
}

/// Migrates the slot to `target` and waits until both sides report success.
fn move_to(cluster: &mut Cluster, target: NodeRef) {
    let slot = slot_of(TAG.as_bytes());
    let (source, id) = (cluster.primary_of(slot), cluster.id(target));
    wait_agreed(cluster, slot, [source, target]);
    let line = format!("CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {id}");
    cluster.client(source).ok(&line);
    cluster.wait("the slot to be on the target", |cluster| {
        let is_over = |node: NodeRef| {
            // The most recent migration is listed first.
            let shown = flat(&cluster.client(node).run("CLUSTER GETSLOTMIGRATIONS"));
            let at = shown.iter().position(|text| text == "state");
            at.and_then(|at| shown.get(at + 1))
                .is_some_and(|state| state == "success")
        };
        is_over(source) && is_over(target) && cluster.primary_of(slot) == target
    });
    let left = cluster
        .client(source)
        .ask(&format!("CLUSTER COUNTKEYSINSLOT {slot}"));
    assert_eq!(left, "0", "keys of the slot are left on the source");
}

/// Waits until the replica has the same data as its primary.
fn wait_equal(cluster: &mut Cluster, primary: NodeRef, replica: NodeRef) {
    cluster.wait("equal copies", |c| {
        let digest = |node| c.client(node).ask("DEBUG DIGEST");
        digest(primary) == digest(replica)
    });
}

#[test]
fn a_slot_moves_there_and_back_under_load() {
    let (mut cluster, shards) = steady_shards(None);
    let slot = slot_of(TAG.as_bytes());
    let load = Load::start(&cluster, TAG, 4);
    load.wait_for(300, TIME_LIMIT);
    let source = cluster.primary_of(slot);
    let others = shards.iter().filter(|shard| shard[0] != source);
    for [target, replica] in others.copied().collect::<Vec<_>>() {
        // The executor takes the link over from the I/O thread that accepted it.
        cluster.client(target).ok("CONFIG SET io-threads 2");
        move_to(&mut cluster, target);
        load.wait_for(100, TIME_LIMIT);
        // The imported keys must have reached the replica through the target's replication stream.
        fail_over(&mut cluster, replica, target);
        load.wait_for(100, TIME_LIMIT);
        fail_over(&mut cluster, target, replica);
    }
    move_to(&mut cluster, source);
    load.wait_for(100, TIME_LIMIT);
    load.finish().assert_nothing_lost(&mut cluster.router());
    for [primary, replica] in shards {
        wait_equal(&mut cluster, primary, replica);
    }
}

#[test]
fn the_source_reports_that_the_target_is_full() {
    let (mut cluster, shards) = steady_shards(None);
    let slot = slot_of(TAG.as_bytes());
    let source = cluster.primary_of(slot);
    let other = shards.iter().find(|shard| shard[0] != source);
    let [target, _] = *other.expect("three shards");
    wait_agreed(&mut cluster, slot, [source, target]);
    let (mut client, id) = (cluster.client(source), cluster.id(target));
    client.ok(&format!("SET {TAG} v"));
    cluster.client(target).ok("CONFIG SET maxmemory 1");
    client.ok(&format!(
        "CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {id}"
    ));
    cluster.wait("the cause", |_| {
        let shown = flat(&client.run("CLUSTER GETSLOTMIGRATIONS"));
        shown.iter().any(|it| it.contains("'maxmemory'"))
    });
}

/// A restarted node accepts no slots until it has received gossip from the other nodes. Writes are
/// not blocked in the meantime.
#[test]
fn a_slot_moves_to_a_node_that_has_just_started() {
    let (mut cluster, shards) = steady_shards(None);
    let load = Load::start(&cluster, TAG, 2);
    load.wait_for(100, TIME_LIMIT);
    let source = cluster.primary_of(slot_of(TAG.as_bytes()));
    let other = shards.iter().find(|shard| shard[0] != source);
    let [target, _] = *other.expect("three shards");
    cluster.kill(target);
    cluster.start(target);
    cluster.wait_healthy();
    move_to(&mut cluster, target);
    load.wait_for(100, TIME_LIMIT);
    load.finish().assert_nothing_lost(&mut cluster.router());
}

/// A restarted node gives up no slots until it has received gossip from the other nodes. Otherwise
/// it would keep the migrated keys.
#[test]
fn a_slot_moves_from_a_node_that_has_just_started() {
    let (mut cluster, shards) = steady_shards(None);
    let slot = slot_of(TAG.as_bytes());
    let source = cluster.primary_of(slot);
    cluster.kill(source);
    cluster.start(source);
    // With this timeout the node waits five seconds for gossip from the others, but serves clients
    // after two.
    let directive = "CONFIG SET cluster-node-timeout 15000";
    cluster.client(source).ok(directive);
    cluster.wait_healthy();
    let source = cluster.primary_of(slot);
    cluster.client(source).ok(&format!("SET {TAG} v"));
    let other = shards.iter().find(|shard| !shard.contains(&source));
    let [target, _] = *other.expect("three shards");
    move_to(&mut cluster, target);
}

#[test]
fn slots_move_between_valkey_and_holdfast_nodes() {
    let Some(valkey) = tools::valkey("migrations to and from Valkey") else {
        return;
    };
    let (mut cluster, shards) = steady_shards(Some(valkey));
    let [[old, ours], [other, _], _] = shards[..] else {
        panic!("three shards");
    };
    fail_over(&mut cluster, ours, old);
    let load = Load::start(&cluster, TAG, 4);
    load.wait_for(300, TIME_LIMIT);
    if cluster.primary_of(slot_of(TAG.as_bytes())) == ours {
        move_to(&mut cluster, other);
    }
    for target in [ours, other, ours] {
        move_to(&mut cluster, target);
        load.wait_for(100, TIME_LIMIT);
    }
    load.finish().assert_nothing_lost(&mut cluster.router());
    wait_equal(&mut cluster, ours, old);
}

/// Two nodes must be able to swap slots at the same time without losing writes, although each may
/// bump its config epoch before it learns of the other's new epoch.
#[test]
fn slots_move_both_ways_at_once() {
    let (mut cluster, shards) = steady_shards(None);
    // These tags hash to the first and the last slot.
    let tags = ["{06S}", "{6ZJ}"];
    let slots = tags.map(|tag| slot_of(tag.as_bytes()));
    let loads = tags.map(|tag| Load::start(&cluster, tag, 2));
    for _ in 0..5 {
        let owners = slots.map(|slot| cluster.primary_of(slot));
        let ids = owners.map(|node| cluster.id(node));
        for (from, to) in [(0, 1), (1, 0)] {
            let (slot, id) = (slots[from], &ids[to]);
            let line = format!("CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {id}");
            cluster.client(owners[from]).ok(&line);
        }
        cluster.wait("both slots to have moved", |cluster| {
            let are_over = owners.map(|node| {
                let shown = flat(&cluster.client(node).run("CLUSTER GETSLOTMIGRATIONS"));
                let states = shown.windows(2).filter(|words| words[0] == "state");
                states
                    .map(|words| &words[1])
                    .all(|state| state == "success")
            });
            are_over == [true, true]
        });
        assert_eq!(
            slots.map(|slot| cluster.primary_of(slot)),
            [owners[1], owners[0]]
        );
        for load in &loads {
            load.wait_for(100, TIME_LIMIT);
        }
    }
    for load in loads {
        load.finish().assert_nothing_lost(&mut cluster.router());
    }
    for [primary, replica] in shards {
        wait_equal(&mut cluster, primary, replica);
    }
}
