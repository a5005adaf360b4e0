mod memory;
mod preconditions;
mod reuse;
mod tiering;

use super::*;
use crate::edit;
use crate::fixtures::{World, address};
use crate::redundancy::ok_to_stop;
use crate::shape::{Balance, ShardShape};

const TWO: [&str; 2] = ["a1 b1 w1", "a2 b2 w1"];
const THREE: [&str; 3] = ["a1 b1 w1", "a2 b2 w1", "a3 b3 w1"];

fn declared(shards: &[&str]) -> Shape {
    let shard = |nodes: &&str| {
        let (witnesses, nodes) = nodes
            .split(' ')
            .map(address)
            .partition(|it| it.starts_with('w'));
        ShardShape {
            nodes,
            witnesses,
            primary: None,
        }
    };
    Shape {
        shards: shards.iter().map(shard).collect(),
        balance: Balance::Slots,
        may_found: true,
        ..Shape::default()
    }
}

/// Returns the plan without introductions, followed by the reason if it does not finish.
fn plan(shape: &Shape, cluster: &Cluster) -> Vec<String> {
    let preview = preview(shape, cluster);
    let steps = preview
        .steps
        .iter()
        .filter(|it| !matches!(it, Step::Meet { .. }));
    let mut lines: Vec<String> = steps.map(|step| step.describe(cluster)).collect();
    match (check(shape, cluster, &preview.steps, &[]), preview.end) {
        (Err(why), _) | (_, Next::Refuse(why)) => lines = vec![format!("refuse: {why}")],
        (_, Next::Wait(why)) => lines.push(format!("wait: {why}")),
        (_, Next::Done | Next::Do(_)) => {}
    }
    lines.iter().map(|line| line.replace(":6379", "")).collect()
}

#[test]
fn a_cluster_is_founded_only_after_its_shards_are_complete() {
    let cluster = World::default().with_empty("a1 b1 a2 b2 w1").observe();
    let expected = [
        "add b1 to the shard of a1",
        "add w1 to the shard of a1",
        "add b2 to the shard of a2",
        "add w1 to the shard of a2",
        "create a new cluster at a1",
        "move 8192 slots from a1 to a2",
    ];
    assert_eq!(plan(&declared(&TWO), &cluster), expected);
}

#[test]
fn nothing_is_founded_while_a_node_may_have_the_cluster() {
    let silent = World::default().with_empty("a1 b1 a2 b2 w1").without("b2");
    let only_witness = World::cluster(&TWO)
        .wiped("a1")
        .wiped("b1")
        .wiped("a2")
        .wiped("b2");
    let unlisted = World::default()
        .with_empty("a1 b1 a2 b2 w1 a9")
        .without("a9");
    for world in [silent, only_witness, unlisted] {
        let lines = plan(&declared(&TWO), &world.observe());
        assert!(lines[0].starts_with("wait: "), "{lines:?}");
    }
}

#[test]
fn a_silent_witness_of_unknown_role_is_waited_for() {
    let world = World::cluster(&["a1 b1", "a2 b2"]).with_empty("w1");
    let world = world.met("w1").without("w1").with_all(|report| {
        report.peers.iter_mut().for_each(|it| it.is_witness = false);
    });
    let lines = plan(&declared(&TWO), &world.observe());
    assert!(lines[0].starts_with("wait: w1 "), "{lines:?}");
}

#[test]
fn a_shard_of_removed_nodes_starts_by_emptying_one() {
    let remove = |report: &mut crate::NodeReport| {
        report.condition = crate::Condition::Removed.into();
        report.me.shard = "s-a1".into();
        report.logs[0].shard = "s-a1".into();
        report.logs[0].is_removed = true;
        report.usage.keys = 5;
    };
    let world = World::cluster(&TWO).with_empty("a3 b3");
    let world = world.with("a3", remove).with("b3", remove).met("a3 b3");
    let cluster = world.observe();
    let shape = declared(&THREE).pinned(&cluster);
    let expected = [
        "remove a3 from the cluster and empty it",
        "add b3 to the shard of a3",
        "add w1 to the shard of a3",
        "move 2730 slots from a1 to a3",
        "move 2731 slots from a2 to a3",
    ];
    assert_eq!(plan(&shape, &cluster), expected);

    let emptied = world.clone().wiped("a3").observe();
    assert_eq!(shape.follow(&emptied).shards, shape.shards);

    let next = next_step(&shape, &world.without("a1 b1").observe());
    assert!(matches!(next, Next::Wait(_)), "{next:?}");

    let alone = World::default().with_empty("a3").with("a3", remove);
    let next = next_step(&declared(&["a3"]), &alone.observe());
    assert!(!matches!(next, Next::Do(_)), "{next:?}");
}

#[test]
fn adding_a_shard_resumes_from_every_step() {
    let mut cluster = World::cluster(&TWO).with_empty("a3 b3").observe();
    let add = |cluster: &Cluster| edit::add_shard(cluster, &["a3", "b3"].map(address)).unwrap();
    let expected = [
        "add b3 to the shard of a3",
        "add w1 to the shard of a3",
        "move 2730 slots from a1 to a3",
        "move 2731 slots from a2 to a3",
    ];
    assert_eq!(plan(&add(&cluster), &cluster), expected);
    for step in preview(&add(&cluster), &cluster).steps {
        assert_eq!(next_step(&add(&cluster), &cluster), Next::Do(step.clone()));
        preview::apply(&mut cluster, &step);
    }
    assert_eq!(next_step(&add(&cluster), &cluster), Next::Done);
}

#[test]
fn a_shard_is_drained_before_its_nodes_are_removed() {
    let cluster = World::cluster(&["a1 b1 w1", "a2 b2 w2"]).observe();
    let expected = [
        "move 8192 slots from a2 to a1",
        "remove b2 from the cluster and empty it",
        "remove a2 from the cluster and empty it",
        "remove w2 from the cluster and empty it",
    ];
    assert_eq!(
        plan(&edit::remove_shard(&cluster, "b2:6379").unwrap(), &cluster),
        expected
    );
}

#[test]
fn a_node_is_removed_after_its_replacement_votes() {
    let world = || World::cluster(&TWO).with_empty("a9 w9");
    let replace = |world: World, old, new| {
        let cluster = world.observe();
        plan(
            &edit::replace_node(&cluster, &address(old), &address(new)).unwrap(),
            &cluster,
        )
    };
    let primary = [
        "add a9 to the shard of a1",
        "make b1 the primary instead of a1",
        "remove a1 from the cluster and empty it",
    ];
    assert_eq!(replace(world(), "a1", "a9"), primary);
    // Another shard's failures do not hold up the repair.
    let lost_disk = [
        "add b1 to the shard of a1",
        "remove the lost node b1 from the cluster",
    ];
    assert_eq!(
        replace(world().wiped("b1").without("a2 b2"), "b1", "b1"),
        lost_disk
    );
    let witness = [
        "add w9 to the shard of a1",
        "add w9 to the shard of a2",
        "remove w1, which is down, from the cluster",
    ];
    assert_eq!(replace(world().without("w1"), "w1", "w9"), witness);
}

#[test]
fn a_join_that_only_the_shard_remembers_is_repeated() {
    let copying = World::cluster(&TWO).with("a1", |it| it.logs[0].members[1].is_voter = false);
    let next = |world: &World| next_step(&declared(&TWO), &world.observe());
    assert!(matches!(next(&copying), Next::Wait(_)));
    let restarted = copying.with("b1", |it| it.logs.clear());
    let (node, primary) = ("b1".into(), "a1".into());
    assert_eq!(next(&restarted), Next::Do(Step::Join { node, primary }));
}

#[test]
fn an_orphaned_witness_log_is_deleted_only_if_all_slots_are_served() {
    let orphan = World::cluster(&TWO).observe().shards[1].log.clone();
    let world = World::cluster(&TWO[..1]).with("w1", |it| {
        it.logs.push(orphan);
        it.logs[1].is_serving = false;
        it.logs[1].members.retain(|member| member.id != "b2");
    });
    let lines = |world: &World| plan(&declared(&TWO[..1]), &world.observe());
    assert_eq!(lines(&world), ["remove the witness w1 from shard s-a2"]);
    let lost = world.with("a1", |it| it.logs[0].slots = vec![(0, 8191)]);
    assert_eq!(lines(&lost), ["wait: 8192 slots have no owner"]);
}

#[test]
fn a_silent_learner_does_not_replace_a_voter() {
    let world = World::cluster(&["a1 b1 b2 w1"]).without("b1 b2");
    let world = world.with("a1", |it| it.logs[0].members[2].is_voter = false);
    let next = next_step(&declared(&["a1 b2 w1"]), &world.observe());
    assert!(matches!(next, Next::Wait(_)), "{next:?}");
}

#[test]
fn unsafe_shapes_change_nothing() {
    let two = || World::cluster(&TWO).with_empty("a3 b3 a4");
    let filled = two().with("a2", |it| {
        (it.usage.keys, it.usage.dataset_bytes) = (1, 1 << 30)
    });
    let cases: [(World, &[&str], &str); 14] = [
        (
            two(),
            &["a1 b1 a3 w1", TWO[1]],
            "not survive the loss of zone a",
        ),
        (
            two(),
            &["a1 w1", TWO[1]],
            "tolerate 0 node failures instead of 1",
        ),
        (two(), &[TWO[0], TWO[1], "a3"], "tolerate 0 node failures"),
        (
            two(),
            &[TWO[0], TWO[1], "a3 a4 w1"],
            "all data nodes in zone a",
        ),
        (
            two(),
            &["a1 b1 a3", TWO[1]],
            "not survive the loss of zone a",
        ),
        (two(), &["a1 b2 w1", "a2 b1 w1"], "cannot be in one shard"),
        (
            two(),
            &["a1 b3 w1", "a3 b1 w1"],
            "b1 belongs to the shard of a1",
        ),
        (two(), &[TWO[0], "a7 b7 w1"], "wait: a7 does not answer"),
        (
            two().with("b3", |it| it.usage.keys = 1),
            &THREE,
            "b3 has data",
        ),
        (
            two().with("b3", |it| it.cluster_name = "x".into()),
            &THREE,
            "cluster-name",
        ),
        (
            two().with("a2", |it| it.logs[0].held_keys = 5),
            &[TWO[0]],
            "holds 5 keys",
        ),
        (two().without("b1"), &[TWO[0]], "wait: b1 does not answer"),
        (
            two().without("a2 b2"),
            &[TWO[0]],
            "wait: shard s-a2 has no primary",
        ),
        (
            filled.with("b1", |it| it.usage.maxmemory_bytes = 900 << 20),
            &[TWO[0]],
            "'maxmemory' is 900 MiB",
        ),
    ];
    for (world, shards, expected) in cases {
        let lines = plan(&declared(shards), &world.observe());
        assert!(lines[0].contains(expected), "{expected}: {lines:?}");
    }
}

#[test]
fn primaries_are_spread_unless_a_zone_is_preferred() {
    let spread = |world: World| {
        let cluster = world.observe();
        plan(
            &edit::rebalance(&cluster, Balance::Keep, true).unwrap(),
            &cluster,
        )
    };
    assert_eq!(
        spread(World::cluster(&TWO)),
        ["make b1 the primary instead of a1"]
    );
    let prefer = |it: &mut crate::NodeReport| it.preferred_zone = "a".into();
    assert!(spread(World::cluster(&TWO).with("a1", prefer).with("a2", prefer)).is_empty());
}

#[test]
fn a_restart_does_not_cut_off_a_proxy_without_tls() {
    for (tls, force, proceeds) in [
        ("no", false, true),
        ("yes", false, false),
        ("yes", true, true),
    ] {
        let cluster = World::cluster(&TWO[..1])
            .with_all(|it| drop(it.settings.insert("tls-cluster".into(), tls.into())))
            .with("a1", |it| it.has_plain_proxy = true)
            .observe();
        let mut shape = edit::restart(&cluster).unwrap();
        shape.force = force;
        let outcome = check(&shape, &cluster, &preview(&shape, &cluster).steps, &[]);
        assert_eq!(outcome.is_ok(), proceeds, "{outcome:?}");
    }
}

#[test]
fn a_restart_needs_all_other_voters() {
    let world = || World::cluster(&TWO[..1]);
    let restart = |cluster: Cluster| plan(&edit::restart(&cluster).unwrap(), &cluster);
    let expected = [
        "restart b1",
        "restart w1",
        "make b1 the primary instead of a1",
        "restart a1",
        "make a1 the primary instead of b1",
    ];
    assert_eq!(restart(world().observe()), expected);
    assert!(restart(world().without("w1").observe())[0].starts_with("wait: b1 cannot stop"));
    // The primary has not noticed yet that its replica has restarted.
    let cluster = world()
        .with("b1", |it| it.condition = crate::Condition::Loading.into())
        .observe();
    assert!(ok_to_stop(&cluster, &[&cluster.nodes["w1"]]).is_err());
    assert!(ok_to_stop(&cluster, &[&cluster.nodes["b1"]]).is_ok());
}

#[test]
fn a_pinned_shape_follows_a_node_to_its_new_address() {
    let mut world = World::cluster(&TWO);
    let shape = Shape::of(&world.observe()).pinned(&world.observe());
    let probe = world.0.probes.remove("b1:6379").unwrap();
    world.0.probes.insert("moved:6379".into(), probe);
    let cluster = world.observe();
    assert_eq!(
        shape.follow(&cluster).shards[0].nodes,
        ["a1:6379", "moved:6379"]
    );
}

#[test]
fn a_member_stays_while_a_listed_one_is_leaving() {
    let world = World::cluster(&["a1 b1 b9 w1"]).with("b9", |it| it.is_leaving = true);
    for world in [world.clone().without("b1"), world] {
        let next = next_step(&declared(&["a1 b9 w1"]), &world.observe());
        assert_eq!(next, Next::Wait("b9:6379 is changing its shard".into()));
    }
}

#[test]
fn a_running_member_stays_until_its_replacement_is_ready() {
    let world = World::cluster(&["a1 b1 b9 w1"]);
    let next = |world: &World| next_step(&declared(&["a1 b9 w1"]), &world.observe());
    assert_eq!(next(&world), Next::Do(Step::Reset { node: "b1".into() }));
    let behind = world.with("b9", |it| it.condition = crate::Condition::Behind.into());
    assert_eq!(
        next(&behind),
        Next::Wait("b9:6379 is not ready (behind)".into())
    );
}

#[test]
fn a_node_that_has_outlived_its_shard_is_named_but_not_emptied() {
    let world = World::cluster(&TWO).without("a2");
    let world = world.with("a1", |it| it.logs[0].slots = vec![(0, 16383)]);
    let lines = plan(&declared(&TWO[..1]), &world.observe());
    assert!(
        lines[0].starts_with("wait: ") && lines[0].contains("while b2 was down"),
        "{lines:?}"
    );
}

#[test]
fn a_node_that_has_outlived_its_shard_is_named_before_the_cluster_is_founded() {
    let world = World::cluster(&TWO).wiped("a2").with_all(|report| {
        let peers = report.peers.iter_mut().chain([&mut report.me]);
        peers.for_each(|it| it.slots.clear());
        report.logs.iter_mut().for_each(|it| it.slots.clear());
    });
    let lines = plan(&declared(&TWO[..1]), &world.observe());
    assert!(lines[0].contains("while b2 was down"), "{lines:?}");
}

/// Returns a cluster whose second shard was removed without the knowledge of `b2`.
fn with_orphan() -> World {
    let mut world = World::cluster(&TWO[..1]);
    let before = World::cluster(&TWO).0.probes;
    world
        .0
        .probes
        .insert(address("b2"), before["b2:6379"].clone());
    world.0.seeds.push(address("b2"));
    world.with("b2", |it| it.usage.keys = 5)
}

#[test]
fn a_forgotten_node_of_a_removed_shard_blocks_nothing_and_keeps_its_data() {
    let cluster = with_orphan().with_empty("a3 b3").observe();
    let grown = preview(&declared(&[TWO[0], THREE[2]]), &cluster);
    assert_eq!(grown.end, Next::Done);
    assert!(!format!("{:?}", grown.steps).contains("b2"));
    let listed = plan(&declared(&["a1 b1 b2 w1"]), &cluster);
    assert!(
        listed[0].contains("b2 has the log of a shard"),
        "{listed:?}"
    );
}

#[test]
fn deleting_the_last_copy_of_a_lost_shard_needs_force() {
    let before = World::cluster(&TWO).observe();
    let logs = before.report("w1").unwrap().logs.clone();
    let cluster = World::cluster(&TWO[..1])
        .with("w1", |it| it.logs = logs)
        .with_empty("w2")
        .observe();
    let mut shape = declared(&TWO[..1]);
    assert_eq!(next_step(&shape, &cluster), Next::Done);
    let replaced = plan(&declared(&["a1 b1 w2"]), &cluster);
    assert!(
        replaced
            .last()
            .unwrap()
            .starts_with("wait: w1 may have the last copy"),
        "{replaced:?}"
    );
    shape.force = true;
    assert_eq!(
        plan(&shape, &cluster),
        ["remove the witness w1 from shard s-a2"]
    );
    assert_eq!(next_step(&shape.pinned(&cluster), &cluster), Next::Done);
}

#[test]
fn an_abandoned_replacement_does_not_block_the_next_one_in_a_server() {
    // `b8` took the address of `b1`, and stopped before it had a vote.
    let mut world = World::cluster(&["a1 b1 w1 b8"])
        .without("b1 b8")
        .with_empty("b9");
    for node in ["a1", "w1", "b9"] {
        world = world.with(node, |it| {
            it.is_cluster = false;
            it.peers
                .iter_mut()
                .filter(|it| it.id == "b1")
                .for_each(|it| it.ip.clear());
            it.logs[0]
                .members
                .iter_mut()
                .for_each(|it| it.is_voter = it.id != "b8");
        });
    }
    let list = ["a1", "b9", "w1"].map(address);
    let cluster = world
        .with("b9", |it| it.durable_nodes = list.to_vec())
        .observe();
    for old in ["b1", "b8:6379"] {
        let shape = edit::replace_node(&cluster, old, "b9:6379").unwrap();
        assert!(shape.members().eq(&list), "{shape:?}");
        assert_eq!(preview(&shape, &cluster).end, Next::Done);
    }
}

#[test]
fn the_list_of_a_new_node_must_suit_the_members() {
    let outcome = |current: &str, new: &str| {
        let list = |text: &str| Vec::from_iter(text.split(' ').map(String::from));
        let mut cluster = World::cluster(&["a1 b1 w1"])
            .with_empty("b9")
            .with_all(|it| (it.is_cluster, it.durable_nodes) = (false, list(current)))
            .with("b9", |it| it.durable_nodes = list(new))
            .observe();
        for node in cluster.nodes.values_mut() {
            node.peer.bus_port = 16379;
        }
        let shape = edit::replace_node(&cluster, "b1:6379", "b9:6379");
        shape.map_or_else(|error| error, |it| it.durable_nodes.join(" "))
    };
    let current = "a1:6379 b1:6379 w1:6379";
    let respelled = "a1:6379@16379 w1:6379@16379 b9:6379";
    assert_eq!(outcome(current, respelled), respelled);
    for wrong_port in ["a1:6379 w1:6379@7 b9:6379", "a1:6379 w1:6379 b9:6379@7"] {
        assert_eq!(
            outcome(current, wrong_port),
            "start b9:6379 with 'durable-nodes a1:6379 w1:6379 b9:6379'"
        );
    }
    let error = outcome("x:1 y:1 z:1", "a1:6379 w1:6379 b9:6379");
    assert!(error.contains("do not lead to the remaining"), "{error}");
}

#[test]
fn a_shard_that_stays_after_its_drain_releases_a_shared_witness() {
    let mut shape = declared(&TWO[..1]);
    shape.keeps_drained = true;
    let mut cluster = World::cluster(&TWO).observe();
    let steps = preview(&shape, &cluster).steps;
    assert!(matches!(steps[..], [Step::Move { .. }, Step::Leave { .. }]));
    for step in &steps {
        assert!(!is_drained(&shape, &cluster));
        preview::apply(&mut cluster, step);
    }
    assert!(is_drained(&shape, &cluster));
    assert!(!is_drained(&declared(&["a1 b7 w1"]), &cluster));
}

#[test]
fn a_drained_shard_stays_until_the_archive_has_its_end() {
    let shape = declared(&["a1 b1 w1"]);
    let mut cluster = World::cluster(&["a1 b1 w1", "a2 b2 w2"]).observe();
    let step = &preview(&shape, &cluster).steps[0];
    preview::apply(&mut cluster, step);
    assert!(is_drained(&shape, &cluster));
    for shard in &mut cluster.shards {
        shard.log.awaits_archive = true;
        shard.log.slowest_archive = Some("old".into());
    }
    assert!(!is_drained(&shape, &cluster));
    assert!(
        matches!(next_step(&shape, &cluster), Next::Wait(why) if why.contains("archive 'old'"))
    );
    assert_eq!(preview(&shape, &cluster).end, Next::Done);
}

#[test]
fn a_standby_restricts_slot_moves_and_removals() {
    let paired = |is_standby: bool| {
        let mut cluster = World::cluster(&TWO).with_empty("a3 b3").observe();
        for shard in cluster.shards.iter_mut().filter(|it| !it.slots.is_empty()) {
            (shard.log.is_standby, shard.log.is_mirrored) = (is_standby, Some(!is_standby));
        }
        cluster
    };
    for cluster in [paired(false), paired(true)] {
        let added = ["add b3 to the shard of a3", "add w1 to the shard of a3"];
        assert_eq!(plan(&declared(&THREE), &cluster), added);
        let grown = preview(&declared(&THREE), &cluster).cluster;
        assert!(edit::rebalance(&grown, Balance::Slots, false).is_err());
    }
    let (one, mut source) = (declared(&TWO[..1]), paired(false));
    assert_eq!(
        next_step(&one, &paired(true)),
        Next::Refuse(REMOVAL_ORDER.into())
    );
    let step = &preview(&one, &source).steps[0];
    preview::apply(&mut source, step);
    source
        .shards
        .iter_mut()
        .for_each(|it| it.log.awaits_standby = true);
    assert!(matches!(next_step(&one, &source), Next::Wait(why) if why.contains("standby")));
}

#[test]
fn a_drained_shard_stays_until_its_users_are_taken_over() {
    let shape = declared(&["a2 b2 w2"]);
    let mut cluster = World::cluster(&["a1 b1 w1", "a2 b2 w2"]).observe();
    let shards = Vec::from_iter(cluster.shards.iter().map(|it| it.id.clone()));
    let step = &preview(&shape, &cluster).steps[0];
    preview::apply(&mut cluster, step);
    for (at, shard) in shards.into_iter().enumerate() {
        let report = cluster.reports_mut().nth(at).unwrap();
        let role = report.settings_role.insert(Default::default());
        (role.epoch, role.shard) = (at as u64 + 1, shard);
        let waits = matches!(next_step(&shape, &cluster), Next::Wait(why) if why.contains("users"));
        assert_eq!((waits, is_drained(&shape, &cluster)), (at == 0, at == 1));
        assert_eq!(preview(&shape, &cluster).end, Next::Done);
    }
}

#[test]
fn a_readmitted_node_of_a_removed_shard_blocks_nothing() {
    for gossiped in [&[][..], &["a2"]] {
        let world = World::readmitted(TWO[1], gossiped);
        assert_eq!(
            next_step(&declared(&TWO[..1]), &world.observe()),
            Next::Done
        );
        let cluster = world.clone().with_empty("a3 b3").observe();
        let grown = edit::add_shard(&cluster, &["a3", "b3"].map(address)).unwrap();
        assert_eq!(preview(&grown, &cluster).end, Next::Done);
        let refusal = edit::remove_node(&cluster, "b2:6379").unwrap_err();
        assert!(refusal.contains("stop the node"));
        let stopped = world.without("b2").observe();
        let after = preview(&edit::remove_shard(&stopped, "s-a2").unwrap(), &stopped);
        assert_eq!((after.end, after.cluster.nodes.len()), (Next::Done, 3));
    }
}

#[test]
fn a_replaced_id_is_forgotten_while_another_shard_is_unreachable() {
    let forgets = |world: World, shard: &str, ip: &str| {
        let old = crate::report::Peer {
            id: "old".into(),
            shard: shard.into(),
            ip: ip.into(),
            port: 6379,
            is_durable: true,
            ..Default::default()
        };
        let cluster = world.with("w1", |it| it.peers.push(old)).observe();
        let (node, at) = ("old".into(), vec!["w1".into()]);
        next_step(&declared(&[TWO[0], "a7 b7 w1"]), &cluster) == Next::Do(Step::Forget { node, at })
    };
    let two = || World::cluster(&TWO);
    assert!(forgets(two(), "s-a1", "b1"));
    assert!(forgets(two(), "s-old", ""));
    assert!(forgets(two().without("a2 b2"), "s-a1", "b9"));
    // These may be a listed node under another name, or have the data of the shard that is down.
    assert!(!forgets(two(), "s-a2", "b9"));
    assert!(!forgets(two().without("a2 b2"), "s-a2", ""));
}

#[test]
fn a_node_that_awaits_admission_is_not_asked_to_forget_its_lost_primary() {
    let old = crate::report::Peer {
        id: "a0".into(),
        shard: "s-a0".into(),
        is_durable: true,
        is_primary: true,
        ..Default::default()
    };
    let world = World::cluster(&TWO).with_empty("b3").met("b3");
    let world = world.with("b3", |it| {
        it.me.is_primary = false;
        it.peers.push(old);
        it.logs = vec![crate::report::LogReport {
            shard: "s-a0".into(),
            ..Default::default()
        }];
    });
    let reset = Step::Reset { node: "b3".into() };
    assert_eq!(
        next_step(&declared(&TWO), &world.observe()),
        Next::Do(reset)
    );
}

#[test]
fn lost_disks_lead_to_the_recovery_guide() {
    for (other, section) in [("b2", "A shard is lost"), ("w2", "A majority is lost")] {
        let shards = [TWO[0], "a2 b2 w2"];
        let world = World::cluster(&shards).wiped("a2").wiped(other);
        let lines = plan(&declared(&shards), &world.observe());
        assert!(lines[0].contains(section), "{lines:?}");
    }
}

#[test]
fn a_member_with_fewer_databases_is_not_promoted() {
    let world = World::cluster(&TWO[..1]).with("a1", |it| it.databases += 3);
    let mut shape = declared(&["b1 w1"]);
    shape.force = true;
    let last = plan(&shape, &world.observe()).pop().unwrap();
    assert!(last.contains("b1 has fewer databases"), "{last}");
}

#[test]
fn a_missing_user_holds_up_slots_but_not_repairs() {
    let observe = |local_on: &[&str]| {
        let mut world = World::cluster(&TWO[..1]).with_empty("a2 b2");
        for node in local_on {
            world = world.with(node, |it| {
                it.local_users = vec!["default".into(), "app".into()]
            });
        }
        let settings = [("user default".into(), String::new())];
        world
            .with("b2", |it| it.settings = settings.into())
            .observe()
    };
    let (cluster, mut grown) = (observe(&["a1", "b1"]), declared(&TWO));
    let last = plan(&grown, &cluster).pop().unwrap();
    assert!(last.starts_with("wait: b2 lacks the user 'app'"), "{last}");
    assert_ne!(preview(&grown, &observe(&["a1"])).end, Next::Done);
    assert_eq!(preview(&grown, &observe(&["b1"])).end, Next::Done);
    for (rules, is_accepted) in [("on", true), ("off", false)] {
        let app = |rules: &str| [("user app".to_owned(), rules.to_owned())].into();
        let world = World::cluster(&TWO[..1])
            .with_empty("a2 b2")
            .with("a1", |it| {
                (it.local_users, it.settings) = (vec!["app".into()], app("on"))
            })
            .with("b2", |it| it.settings = app(rules));
        let end = preview(&grown, &world.observe()).end;
        assert_eq!(end == Next::Done, is_accepted);
    }
    grown.force = true;
    assert_eq!(preview(&grown, &cluster).end, Next::Done);

    let replaced = declared(&["a1 b2 w1"]);
    let repair = preview(&replaced, &cluster);
    assert_eq!(repair.end, Next::Done);
    assert!(check_joining_users(&replaced, &cluster, &repair.steps).is_err());
    let [node, primary] = ["b2", "a1"].map(|it| cluster.find(it).unwrap().id().to_owned());
    let error = check_joining_users(&replaced, &cluster, &[Step::Promote { node, primary }]);
    let remedy = format!("to {} only", cluster.find("a1").unwrap().name);
    assert!(error.unwrap_err().contains(&remedy));
}

#[test]
fn a_user_that_one_new_node_created_alone_is_noticed_before_the_first_step() {
    let end = |created_on: &[&str]| {
        let mut world = World::cluster(&TWO).with_empty("a3 b3");
        for node in ["a1", "b1", "a2", "b2", "a3", "b3"] {
            world = world.with(node, |it| {
                it.settings = [("user default".into(), "on".into())].into();
                if created_on.contains(&node) {
                    it.settings.insert("user app".into(), "on".into());
                }
            });
        }
        plan(&declared(&THREE), &world.observe()).pop().unwrap()
    };
    let last = end(&["a3"]);
    assert!(last.starts_with("wait: b3 lacks the user 'app'"), "{last}");
    assert_eq!(end(&["a3", "b3"]), end(&[]));
    assert_eq!(end(&["a1", "b1", "a2", "b2", "a3"]), end(&[]));
    // The check skips members, because each one reports whether its users are replicated.
    assert_eq!(end(&["a2", "b2"]), end(&[]));
}

#[test]
fn an_incompatible_node_gets_neither_data_nor_leadership() {
    let mut promoted = declared(&TWO);
    promoted.shards[0].primary = Some(address("b1"));
    let strangers = World::cluster(&TWO).with_empty("a3 b3");
    for (odd, shape) in [
        ("b3", declared(&["a1 b3 w1", TWO[1]])),
        ("b3", declared(&THREE)),
        ("a3 b3", declared(&THREE)),
        ("b1", declared(&TWO[..1])),
        ("b1", declared(&["b1 w1", TWO[1]])),
        ("b1", promoted),
        ("w1", declared(&THREE)),
    ] {
        for world in [strangers.clone(), strangers.clone().met("a3 b3")] {
            for directive in ["cluster-databases", "tls-replication"] {
                let world = world.clone().with_all(|it| {
                    let value = if odd.contains(&it.me.id) { 1 } else { 4 };
                    it.settings.insert(directive.into(), value.to_string());
                    if directive == "cluster-databases" {
                        it.databases = value;
                    }
                });
                let end = format!("{:?}", preview(&shape, &world.observe()).end);
                let expected = if odd == "w1" { "Done" } else { directive };
                assert!(end.contains(expected), "{odd}, {directive}: {end}");
            }
        }
    }
}

#[test]
fn a_restart_may_change_the_databases_but_not_hide_keys() {
    for (in_use, proceeds) in [(2, true), (3, false)] {
        let world = World::cluster(&TWO[..1])
            .with_all(|it| (it.databases, it.databases_in_use) = (4, in_use))
            .with("b1", |it| it.databases = 2);
        let shape = edit::restart(&world.observe()).unwrap();
        assert_eq!(preview(&shape, &world.observe()).end, Next::Done);
        let world = world
            .with("b1", |it| it.run_id.push('+'))
            .with("w1", |it| it.run_id.push('+'));
        assert_eq!(
            matches!(next_step(&shape, &world.observe()), Next::Do(_)),
            proceeds
        );
    }
}

#[test]
fn a_successor_needs_the_memory_and_users_of_its_primary() {
    type Change = fn(&mut crate::NodeReport);
    let changes: [(Change, &str, bool); 5] = [
        (|it| it.usage.memory_limit_bytes = 40 << 20, "50 MiB", true),
        (|it| it.usage.maxmemory_bytes = 60 << 20, "", false),
        (|it| it.usage.maxmemory_bytes = 40 << 20, "50 MiB", true),
        (|it| drop(it.settings.remove("user shop")), "lacks", true),
        (
            |it| drop(it.settings.insert("user shop".into(), "new".into())),
            "other rules",
            false,
        ),
    ];
    for (change, obstacle, stops_restart) in changes {
        let world = World::cluster(&TWO[..1]).with_all(|it| {
            (it.usage.keys, it.usage.memory_bytes) = (1, 50 << 20);
            it.usage.maxmemory_bytes = 100 << 20;
            it.local_users = vec!["shop".into()];
            it.settings = ["user default", "user shop"]
                .map(|it| (it.into(), "old".into()))
                .into();
        });
        let world = world.with("b1", change);
        let cluster = world.observe();
        let report = |id| cluster.report(id).unwrap().clone();
        match check_takeover(report("b1"), report("a1")) {
            Ok(()) => assert_eq!(obstacle, ""),
            Err(why) => assert!(!obstacle.is_empty() && why.contains(obstacle), "{why}"),
        }
        // The restart may correct the replica, so it is checked afterwards.
        let shape = edit::restart(&cluster).unwrap();
        assert_eq!(preview(&shape, &cluster).end, Next::Done);
        let world = world
            .with("b1", |it| it.run_id.push('+'))
            .with("w1", |it| it.run_id.push('+'));
        match next_step(&shape, &world.observe()) {
            Next::Refuse(why) => assert!(stops_restart && why.contains(obstacle), "{why}"),
            next => assert!(!stops_restart && matches!(next, Next::Do(_)), "{next:?}"),
        }
    }
}

#[test]
fn a_task_does_not_remove_nodes_that_arrive_while_it_runs() {
    let before = World::cluster(&TWO).observe();
    let shape = Shape::of(&before).pinned(&before);
    let next = |world: World| next_step(&shape, &world.observe());
    assert_eq!(
        next(World::cluster(&TWO).with_empty("a9 w9").met("a9 w9")),
        Next::Done
    );
    for shards in [&THREE[..], &["a1 b1 c1 w1", TWO[1]]] {
        assert!(matches!(next(World::cluster(shards)), Next::Refuse(_)));
    }
}

#[test]
fn a_primary_cannot_stop_if_its_successor_lacks_a_database_in_use() {
    let cluster = World::cluster(&["a1 b1 w1"])
        .with("a1", |it| (it.databases, it.databases_in_use) = (16, 4))
        .with("b1", |it| it.databases = 1)
        .observe();
    let error = ok_to_stop(&cluster, &[&cluster.nodes["a1"]]).unwrap_err();
    assert!(error.contains("fewer databases"), "{error}");
    assert!(ok_to_stop(&cluster, &[&cluster.nodes["b1"]]).is_ok());
}

fn with_hung(world: World, node: &str) -> Cluster {
    let hang = |it: &mut crate::NodeReport| it.condition = crate::Condition::DiskHung.into();
    world.with(node, hang).observe()
}

#[test]
fn a_node_with_a_hung_disk_counts_as_down() {
    for (old, new, shards) in [("b1", "c1", 1), ("w1", "w2", 2)] {
        let cluster = with_hung(World::cluster(&TWO).with_empty(new), old);
        let shape = edit::replace_node(&cluster, &address(old), &address(new)).expect("a shape");
        let removal = format!("remove {old}, whose disk hangs, from the cluster");
        assert_eq!(plan(&shape, &cluster)[shards..], [removal]);
    }

    let cluster = with_hung(World::cluster(&TWO), "b1");
    let shape = edit::restart(&cluster).expect("a shape");
    assert_eq!(plan(&shape, &cluster), ["wait: b1 has a hung disk"]);

    let cluster = with_hung(World::cluster(&TWO).with_empty("c1"), "c1");
    let shape = edit::replace_node(&cluster, &address("b1"), &address("c1")).expect("a shape");
    assert_eq!(plan(&shape, &cluster), ["wait: c1 has a hung disk"]);
}

#[test]
fn an_earlier_release_cannot_join_a_finalized_cluster() {
    for is_finalized in [false, true] {
        let world = World::cluster(&TWO).with_all(|it| it.is_finalized = Some(is_finalized));
        let cluster = world.with_empty("c1").observe();
        let steps = plan(&declared(&["a1 c1 w1", TWO[1]]), &cluster);
        let is_refused = steps[0].starts_with("refuse: c1 runs an earlier release");
        assert_eq!(is_refused, is_finalized, "{steps:?}");
    }
}
