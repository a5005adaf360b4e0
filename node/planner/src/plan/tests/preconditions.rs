//! Tests for what a task checks and preserves before it changes members, roles or slots.

use super::*;
use crate::Condition;
use crate::redundancy::Voters;

#[test]
fn a_resumed_shard_keeps_the_witness_that_has_joined() {
    let mut cluster = World::cluster(&TWO).with_empty("a3 b3 w3").observe();
    let names = ["a3", "b3", "w3"].map(address);
    let steps = preview(&edit::add_shard(&cluster, &names).unwrap(), &cluster).steps;
    for step in steps.iter().filter(|it| !matches!(it, Step::Move { .. })) {
        preview::apply(&mut cluster, step);
    }
    for names in [&names[..], &names[..2]] {
        let shape = edit::add_shard(&cluster, names).unwrap();
        assert_eq!(shape.shards[2].witnesses, [address("w3")], "{names:?}");
    }
}

#[test]
fn a_replacement_in_a_server_must_list_exactly_the_new_voters() {
    let refusal = |listed: &str| {
        let cluster = World::cluster(&TWO[..1])
            .with_empty("b9")
            .with_all(|it| it.is_cluster = false)
            .with("b9", |it| {
                it.durable_nodes = listed.split(' ').map(address).collect()
            })
            .observe();
        edit::replace_node(&cluster, "b1:6379", "b9:6379").err()
    };
    assert_eq!(refusal("a1 b9 w1"), None);
    let remedy = "start b9:6379 with 'durable-nodes a1:6379 w1:6379 b9:6379'";
    for listed in ["a1 b9", "a1 b1 w1", "a1 b9 b9", "a1 b1 b9 w1"] {
        assert_eq!(refusal(listed).as_deref(), Some(remedy), "{listed}");
    }
}

#[test]
fn balancing_by_slots_ignores_their_sizes() {
    let mut cluster = World::cluster(&TWO).observe();
    cluster.slot_bytes = vec![10_000; 16384];
    cluster.slot_bytes[5000] = 60_000_000;
    assert_eq!(next_step(&declared(&TWO), &cluster), Next::Done);
}

#[test]
fn no_slot_moves_while_one_has_two_owners() {
    let world = World::cluster(&TWO).with("a1", |it| it.logs[0].slots[0].1 += 1);
    let lines = plan(&declared(&TWO[..1]), &world.observe());
    assert_eq!(lines, ["wait: two shards report the same slots"]);
}

#[test]
fn a_voter_is_promoted_only_when_it_is_ready() {
    let mut shape = declared(&TWO);
    shape.shards[0].primary = Some(address("b1"));
    let next = |condition: Condition| {
        let world = World::cluster(&TWO).with("b1", |it| it.condition = condition.into());
        next_step(&shape, &world.observe())
    };
    assert!(matches!(
        next(Condition::Ready),
        Next::Do(Step::Promote { .. })
    ));
    assert!(matches!(next(Condition::Loading), Next::Wait(_)));
}

#[test]
fn a_new_shard_waits_until_its_nodes_have_loaded() {
    let world = World::cluster(&TWO).with_empty("a3 b3").met("a3 b3");
    let world = world.with("a3", |it| {
        it.condition = Condition::Loading.into();
        it.logs.clear();
    });
    let lines = plan(&declared(&[TWO[0], TWO[1], "a3 b3 w1"]), &world.observe());
    assert_eq!(lines, ["wait: a3 is loading"]);
}

#[test]
fn a_new_shard_waits_for_a_join_of_an_interrupted_run() {
    let world = World::cluster(&TWO).with_empty("a3 b3").met("a3 b3");
    let world = world.with("b3", |it| it.is_leaving = true);
    let next = next_step(&declared(&[TWO[0], TWO[1], "b3 a3 w1"]), &world.observe());
    assert_eq!(next, Next::Wait("b3:6379 is changing its shard".into()));
}

#[test]
fn a_rolling_restart_waits_for_the_previous_voter() {
    // Five voters could spare a second one.
    let world = World::cluster(&["a1 b1 c1 d1 e1"]);
    let shape = edit::restart(&world.observe()).unwrap();
    let next = |condition: Condition| {
        let restarted = world.clone().with("b1", |it| {
            it.run_id.push('+');
            it.condition = condition.into();
        });
        next_step(&shape, &restarted.observe())
    };
    assert_eq!(
        next(Condition::Ready),
        Next::Do(Step::Restart { node: "c1".into() })
    );
    assert!(matches!(next(Condition::Loading), Next::Wait(_)));
}

#[test]
fn a_witness_is_no_substitute_for_a_required_replica() {
    let too_few = Some("have too few data nodes for 'min-replicas-to-write'");
    for (required, expected) in [("0", None), ("1", too_few), ("2", too_few)] {
        let world = World::cluster(&["a1 b1 c1 w1"]).with_all(|it| {
            it.settings
                .insert("min-replicas-to-write".into(), required.into());
        });
        let cluster = world.observe();
        let voters = |third| Voters::of(["a1", "b1", third].map(|id| &cluster.nodes[id]));
        let weakness = voters("w1").weaker_than(&voters("c1"));
        assert_eq!(weakness.as_deref(), expected, "{required}");
    }
}

#[test]
fn an_empty_shard_stays_while_a_migration_is_starting() {
    let shape = declared(&TWO[..1]);
    let mut cluster = World::cluster(&TWO).observe();
    let drain = &preview(&shape, &cluster).steps[0];
    preview::apply(&mut cluster, drain);
    let next = next_step(&shape, &cluster);
    assert!(matches!(next, Next::Do(Step::Reset { .. })), "{next:?}");
    let source = cluster.reports_mut().find(|it| it.me.id == "a1");
    source.unwrap().is_starting_migration = true;
    let reason = "a1:6379 is starting a slot migration";
    assert_eq!(next_step(&shape, &cluster), Next::Wait(reason.into()));
    assert_eq!(preview(&shape, &cluster).end, Next::Done);
}

#[test]
fn a_shard_gets_no_slots_while_a_listed_node_is_leaving() {
    let shape = declared(&TWO[..1]);
    let unfounded = World::cluster(&TWO[..1]).with_all(|it| {
        it.me.slots.clear();
        it.logs[0].slots.clear();
        it.peers.iter_mut().for_each(|peer| peer.slots.clear());
    });
    for world in [World::cluster(&TWO), unfounded] {
        let expected = plan(&shape, &world.observe());
        for node in ["a1", "b1", "w1"] {
            let leaving = world.clone().with(node, |it| it.is_leaving = true);
            let wait = Next::Wait(format!("{node}:6379 is changing its shard"));
            assert_eq!(next_step(&shape, &leaving.observe()), wait);
            assert_eq!(plan(&shape, &leaving.observe()), expected);
        }
    }
}

#[test]
fn a_suspected_orphan_is_named_while_it_keeps_its_witness_from_being_forgotten() {
    let world = World::readmitted("a2 b2 w2", &["a2", "w2"]).with("a1", |report| {
        report.peers.last_mut().unwrap().silent_ms = Some(5000);
        report.logs[0].members.push(crate::report::Member {
            id: "w2".into(),
            is_witness: true,
            condition: crate::Condition::Down.into(),
            ..Default::default()
        });
    });
    let next = next_step(&declared(&TWO[..1]), &world.observe());
    assert!(
        matches!(&next, Next::Wait(why) if why.contains("removed while b2")),
        "{next:?}"
    );
}

#[test]
fn a_suspected_orphan_is_named_if_the_shape_adds_it_to_a_shard() {
    let world = World::readmitted("a2 b2 w2", &["a2", "w2"]).with("a1", |it| it.usage.uptime_s = 1);
    let next = next_step(&declared(&["a1 b1 b2"]), &world.observe());
    let is_named = |why: &str| why.contains("of its own") && why.contains("removed while b2");
    assert!(
        matches!(&next, Next::Refuse(why) if is_named(why)),
        "{next:?}"
    );
}

/// Checks the plan that replaces `b1` with `b9`, while the nodes in `differing` report a key.
fn check_replacement(world: &World, differing: [&str; 2], force: bool) -> Result<(), String> {
    let mut world = world.clone();
    for node in differing {
        world = world.with(node, |it| {
            it.condition = Condition::Diverged.into();
            it.differing_keys = 1;
        });
    }
    let cluster = world.observe();
    let mut shape = edit::replace_node(&cluster, "b1:6379", "b9:6379").unwrap();
    shape.force = force;
    let plan = preview(&shape, &cluster);
    assert_eq!(plan.end, Next::Done);
    check(&shape, &cluster, &plan.steps, &[])
}

fn assert_differing_copy_is_kept(world: &World) {
    let cluster = world
        .clone()
        .with("a1", |it| it.differing_keys = 1)
        .observe();
    let shape = edit::replace_node(&cluster, "b1:6379", "b9:6379").unwrap();
    let [primary, node] = ["a1", "b1"].map(String::from);
    let why = check(&shape, &cluster, &[Step::Promote { node, primary }], &[]).unwrap_err();
    assert!(why.starts_with("the data of a1:6379 differs"), "{why}");

    let why = check_replacement(world, ["a1", "b1"], false).unwrap_err();
    assert!(why.starts_with("the data of b1:6379 differs"), "{why}");
    assert_eq!(check_replacement(world, ["a1", "b1"], true), Ok(()));
    assert_eq!(check_replacement(world, ["a1", "c1"], false), Ok(()));
}

#[test]
fn removing_a_differing_copy_from_a_cluster_needs_force() {
    assert_differing_copy_is_kept(&World::cluster(&["a1 b1 c1"]).with_empty("b9"));
}

#[test]
fn removing_a_differing_copy_from_a_server_needs_force() {
    let list = ["a1", "b9", "c1"].map(address);
    let world = World::cluster(&["a1 b1 c1"])
        .with_empty("b9")
        .with_all(|it| it.is_cluster = false)
        .with("b9", |it| it.durable_nodes = list.to_vec());
    assert_differing_copy_is_kept(&world);
}

#[test]
fn a_lost_witness_of_an_undrained_shard_does_not_hide_what_delays_the_drain() {
    let world = World::cluster(&["a1 b1 c1 d1 w1", "a2 b2 w1"]);
    let cluster = world.without("w1").without("b1").observe();
    let next = next_step(&declared(&["a1 b1 c1 d1"]), &cluster);
    assert_eq!(next, Next::Wait(cluster.silence("b1:6379")));
}

/// The shard would lose the voter once gossip tells its primary that the node was forgotten.
#[test]
fn no_node_is_forgotten_while_only_a_newcomer_without_a_slot_map_answers() {
    let world = World::cluster(&TWO[..1]).with_empty("w2").met("w2");
    let world = world.without("a1 b1 w1").with("w2", |report| {
        report.peers.iter_mut().for_each(|it| it.slots.clear());
    });
    let next = next_step(&declared(&["a1 b1 w2"]), &world.observe());
    assert!(matches!(next, Next::Wait(_)), "{next:?}");
}

#[test]
fn a_lost_node_can_be_forgotten_before_the_cluster_is_founded() {
    let world = World::cluster(&TWO[..1]).with_empty("w2").met("w2");
    let world = world.without("w2").with_all(|report| {
        report.me.slots.clear();
        report.usage.keys = 0;
        report.peers.iter_mut().for_each(|it| it.slots.clear());
        report.logs.iter_mut().for_each(|it| it.slots.clear());
    });
    let lines = plan(&declared(&TWO[..1]), &world.observe());
    assert_eq!(lines[0], "remove w2, which is down, from the cluster");
}
