//! Tests for a shape that puts a node of a drained shard into another shard.

use super::*;

const SHARDS: [&str; 2] = ["a1 b1 w1", "c2 d2 w2"];
const MERGED: [&str; 1] = ["a1 b1 c2 w1"];

/// Returns the cluster after a removal of the second shard that stopped once its slots had moved.
fn drained(world: &World) -> Cluster {
    let mut cluster = world.observe();
    let slots = cluster.shards_of("c2").flat_map(|it| it.slots.ranges());
    let (from, to, slots) = ("c2".into(), "a1".into(), slots.collect());
    preview::apply(&mut cluster, &Step::Move { from, to, slots });
    cluster
}

fn drained_shard(cluster: &mut Cluster) -> &mut crate::cluster::Shard {
    let mut shards = cluster.shards.iter_mut();
    shards.find(|it| it.member("c2").is_some()).unwrap()
}

#[track_caller]
fn assert_waits(shape: &Shape, cluster: &Cluster, reason: &str) {
    let next = next_step(shape, cluster);
    assert!(
        matches!(&next, Next::Wait(why) if why.contains(reason)),
        "{next:?}"
    );
}

#[test]
fn a_lost_member_is_forgotten_first_if_the_shard_would_stop() {
    for lost in ["d2", "w2"] {
        let cluster = drained(&World::cluster(&SHARDS).without(lost));
        let expected = [
            &format!("remove {lost}, which is down, from the cluster"),
            "add c2 to the shard of a1",
        ];
        assert_eq!(plan(&declared(&MERGED), &cluster)[..2], expected);
    }
    let cluster = drained(&World::cluster(&["a1 b1 w1", "c2 d2 e2 w2"]).without("w2"));
    let steps = plan(&declared(&MERGED), &cluster);
    assert_eq!(steps[0], "add c2 to the shard of a1");
}

#[test]
fn a_lost_witness_of_both_shards_is_replaced_first() {
    let world = World::cluster(&["a1 b1 w1", "c2 d2 w1"]).without("w1");
    let cluster = drained(&world.with_empty("w9"));
    let expected = [
        "add w9 to the shard of a1",
        "remove w1, which is down, from the cluster",
        "add c2 to the shard of a1",
    ];
    assert_eq!(plan(&declared(&["a1 b1 c2 w9"]), &cluster)[..3], expected);
}

#[test]
fn the_last_data_node_leaves_without_a_silent_witness() {
    let cluster = drained(&World::cluster(&["a1 b1 w1 w2", "c2 w1 w2"]).without("w1"));
    let next = next_step(&declared(&["a1 b1 c2 w1 w2"]), &cluster);
    assert!(matches!(next, Next::Do(Step::Join { .. })), "{next:?}");
}

#[test]
fn no_member_is_forgotten_that_the_shape_may_list() {
    let cluster = drained(&World::cluster(&SHARDS).without("d2"));
    assert_waits(&declared(&["a1 b1 c2 d2 w1"]), &cluster, "d2");
    assert_waits(&declared(&["a1 b1 c2 d9 w1"]), &cluster, "d9");
}

#[test]
fn formation_forgets_no_member() {
    let cluster = drained(&World::cluster(&SHARDS).without("d2"));
    let shape = declared(&MERGED);
    let joins = formation::stages(&shape, &cluster).pop().unwrap().next;
    let next = joins(&shape, &cluster);
    assert!(matches!(&next, Err(why) if why.contains("d2")), "{next:?}");
}

#[test]
fn a_node_stays_until_the_archive_has_the_end_of_its_shard() {
    for former in ["c2 d2 w2", "c2"] {
        let world = World::cluster(&["a1 b1 w1", former]);
        let mut cluster = drained(&world);
        let next = next_step(&declared(&MERGED), &cluster);
        assert!(matches!(next, Next::Do(Step::Join { .. })), "{next:?}");
        let log = &mut drained_shard(&mut cluster).log;
        (log.awaits_archive, log.slowest_archive) = (true, Some("old".into()));
        assert_waits(&declared(&MERGED), &cluster, "archive 'old'");
        assert_eq!(preview(&declared(&MERGED), &cluster).end, Next::Done);
    }
}

#[test]
fn a_node_stays_in_a_paired_shard_of_a_standby() {
    let mut cluster = drained(&World::cluster(&SHARDS));
    drained_shard(&mut cluster).log.is_standby = true;
    assert_eq!(
        next_step(&declared(&MERGED), &cluster),
        Next::Refuse(REMOVAL_ORDER.into())
    );
}

#[test]
fn a_node_stays_while_it_loads_or_its_shard_has_no_primary() {
    let world = World::cluster(&["a1 b1 w1", "c2"]);
    let loading = world.with("c2", |it| it.condition = crate::Condition::Loading.into());
    assert_waits(&declared(&MERGED), &drained(&loading), "is loading");
    let mut cluster = drained(&World::cluster(&SHARDS));
    drained_shard(&mut cluster).primary = None;
    assert_waits(&declared(&MERGED), &cluster, "has no primary");
}

#[test]
fn a_waiting_node_does_not_delay_other_joins() {
    let mut cluster = drained(&World::cluster(&SHARDS).with_empty("e3").met("e3"));
    drained_shard(&mut cluster).log.awaits_archive = true;
    let next = next_step(&declared(&["a1 b1 c2 e3 w1"]), &cluster);
    assert!(
        matches!(&next, Next::Do(Step::Join { node, .. }) if node == "e3"),
        "{next:?}"
    );
}
