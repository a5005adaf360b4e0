//! Tests for rolling upgrades, in which nodes support different format levels of the shard's log.
//!
//! `debug-format-level` makes a node behave like an older version. Tests that use `release.rs`
//! can also run the real previous release.

mod data;
pub(crate) mod release;
mod round_trip;

use crate::exactly_once::{LONG_TIMEOUT, Workers, durability};
use crate::harness::client::Reply;
use crate::harness::cluster::{TIME_LIMIT, tail};
use crate::harness::*;
use crate::migration::flat;
use crate::status::expect;
use release::Release::{Current, Level9};

const OLDER: &str = "debug-format-level 1";
const NEWEST: &str = "debug-format-level 0";
const PREVIOUS: &str = "debug-format-level 9";
/// The log level that `INFO durability` reports once all members run the newest version.
const UPGRADED_LEVEL: &str = "9";
/// The log level of a new installation, and after an upgrade is finalized.
const NEWEST_LEVEL: &str = "11";
/// A value size that exceeds the entry size limit of level 1.
const LARGE: usize = 40 << 20;

fn shard_of_level_1() -> (Cluster, [NodeRef; 3]) {
    let mut cluster = Cluster::new().common(OLDER);
    let nodes = cluster.add_durable_shard();
    (cluster, nodes)
}

fn patient(cluster: &Cluster, node: NodeRef) -> Client {
    Client::connect(cluster.port(node)).expect("a connection")
}

fn level(cluster: &Cluster, node: NodeRef) -> Option<String> {
    patient(cluster, node).info("durability", "durability_log_level")
}

/// Restarts a node with the directive `version`.
fn restart_with(cluster: &mut Cluster, node: NodeRef, version: &str) {
    cluster.stop(node);
    cluster.configure(node, version);
    cluster.start(node);
}

fn wait_for_level(cluster: &mut Cluster, nodes: &[NodeRef], wanted: &str) {
    cluster.wait(&format!("level {wanted}"), |cluster| {
        let is_there = |node: &NodeRef| level(cluster, *node).as_deref() == Some(wanted);
        nodes.iter().all(is_there)
    });
}

fn wait_for_equal_data(cluster: &mut Cluster, nodes: [NodeRef; 2]) {
    cluster.wait("equal digests on both data nodes", |cluster| {
        let [a, b] = nodes.map(|node| patient(cluster, node).ask("DEBUG DIGEST"));
        a == b
    });
}

fn set_large(cluster: &mut Cluster, key: &str) -> Reply {
    let primary = cluster.primary_of(0);
    let value = vec![b'v'; LARGE];
    let reply = patient(cluster, primary).try_call(&[b"SET", key.as_bytes(), &value]);
    reply.expect("an answer")
}

#[test]
fn a_shard_is_upgraded_node_by_node_under_load() {
    let (mut cluster, nodes @ [a, b, _]) = shard_of_level_1();
    let load = Load::start(&cluster, "k", 3);
    for node in nodes {
        load.wait_for(100, TIME_LIMIT);
        wait_for_level(&mut cluster, &[a, b], "1");
        let refused = set_large(&mut cluster, "{t}large");
        let Reply::Error(text) = refused else {
            panic!("{refused:?}")
        };
        let text = String::from_utf8_lossy(&text).into_owned();
        assert!(text.contains("older version"), "{text}");
        let primary = cluster.primary_of(0);
        let refused = patient(&cluster, primary).error("JSON.SET {t}document . 1");
        assert!(refused.contains("older version"), "{refused}");
        restart_with(&mut cluster, node, NEWEST);
        cluster.wait_healthy();
    }
    wait_for_level(&mut cluster, &[a, b], UPGRADED_LEVEL);
    assert!(set_large(&mut cluster, "{t}large").is_ok());
    let primary = cluster.primary_of(0);
    patient(&cluster, primary).ok("JSON.SET {t}document . 1");
    load.wait_for(100, TIME_LIMIT);
    load.finish().assert_nothing_lost(&mut cluster.router());
    wait_for_equal_data(&mut cluster, [a, b]);
}

#[test]
fn stream_state_of_redis_8_waits_for_all_members() {
    let mut cluster = Cluster::new().common("debug-format-level 7");
    let nodes @ [a, b, _] = cluster.add_durable_shard();
    let gated = [
        "XADD s MAXLEN ~ 9 IDMP p a * f v",
        "XCFGSET s IDMP-MAXSIZE 5",
        "XIDMPRECORD s p b 1",
        "XNACK s g FAIL IDS 1 1 FORCE",
    ];
    let primary = cluster.primary_of(0);
    let mut client = patient(&cluster, primary);
    client.ask("XADD s ACKED MAXLEN 9 1 IDMP v");
    client.ok("XGROUP CREATE s g 0");
    for line in gated {
        assert!(client.error(line).contains("older version"), "{line}");
    }
    for node in nodes {
        cluster.kill(node);
        cluster.configure(node, NEWEST);
    }
    cluster.start_all();
    wait_for_level(&mut cluster, &[a, b], UPGRADED_LEVEL);
    for line in gated {
        let reply = cluster.router().run(line);
        assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    }
    wait_for_equal_data(&mut cluster, [a, b]);
}

/// Clients that connected before the upgrade are covered once it is complete.
#[test]
fn forwarded_replies_are_recorded_once_all_members_are_upgraded() {
    let mut cluster = Cluster::new().common(LONG_TIMEOUT);
    let [a, b, witness] = cluster.plan_durable_server();
    for node in [a, b, witness] {
        cluster.configure(node, "debug-format-level 8");
    }
    cluster.start_all();
    for node in [a, b] {
        cluster.wait_complete(3);
        restart_with(&mut cluster, node, NEWEST);
    }
    cluster.wait_complete(3);
    let primary = cluster.primary();
    let replica = if primary == a { b } else { a };
    let mut client = patient(&cluster, replica);
    assert_eq!(client.ask("INCR n"), "1");
    assert_eq!(durability(&cluster, primary, "receipt_tickets"), 0);
    restart_with(&mut cluster, witness, NEWEST);
    cluster.wait("the client's writes to be recorded", |cluster| {
        client.ask("INCR n");
        durability(cluster, primary, "receipt_sessions") > 0
    });
    cluster.wait_complete(3);
    let workers = Workers::start(&cluster, replica, 1);
    workers.wait_for_progress(&mut cluster);
    cluster.kill(primary);
    workers.finish(&mut cluster);
}

/// The log format level must rise when all nodes are upgraded at once, although the shard has no
/// leader when they announce their supported levels.
#[test]
fn the_level_rises_when_all_nodes_are_upgraded_at_once() {
    let (mut cluster, nodes @ [a, b, _]) = shard_of_level_1();
    for node in nodes {
        cluster.kill(node);
        cluster.configure(node, NEWEST);
    }
    cluster.start_all();
    wait_for_level(&mut cluster, &[a, b], UPGRADED_LEVEL);
}

#[test]
fn a_new_disk_does_not_prevent_a_rollback() {
    let mut cluster = Cluster::new();
    let nodes @ [a, b, witness] = cluster.plan_durable_server();
    Level9.start(&mut cluster, &nodes);
    cluster.wait_settled([a, b], witness);
    Current.restart(&mut cluster, a);
    for old in [b, witness] {
        // The tool recognizes the real release by its report, and names each of its nodes. With the
        // imitation, the first node that it asks refuses.
        let name = release::has_level_9().then(|| cluster.port(old).to_string());
        let refusal = format!("{} runs an earlier release", name.unwrap_or_default());
        expect(&mut cluster, "upgrade finalize -y", a, 1, &refusal);
    }
    Current.restart(&mut cluster, b);
    let refusal = "runs an earlier release";
    expect(&mut cluster, "upgrade finalize -y", a, 1, refusal);
    Current.restart(&mut cluster, witness);
    expect(&mut cluster, "upgrade finalize", a, 1, "pass --yes");
    expect(&mut cluster, "status", a, 0, "can be rolled back");

    cluster.kill(b);
    cluster.wipe(b);
    Current.start(&mut cluster, &[b]);
    expect(&mut cluster, "status", a, 0, "can be rolled back");
    for node in nodes {
        Level9.restart(&mut cluster, node);
        cluster.wait_complete(3);
    }
    wait_for_level(&mut cluster, &[a, b], UPGRADED_LEVEL);
}

#[test]
fn status_shows_the_deadline_and_the_edits_for_a_rollback() {
    let mut cluster = Cluster::new();
    let nodes @ [a, b, witness] = cluster.plan_durable_server();
    Level9.start(&mut cluster, &nodes);
    cluster.wait_settled([a, b], witness);
    for node in nodes {
        Current.restart(&mut cluster, node);
    }

    expect(&mut cluster, "status", b, 0, "automatically in 167 h");
    cluster
        .client(witness)
        .ok("CONFIG SET upgrade-finalize-seconds 9000");
    expect(&mut cluster, "status", b, 0, "automatically in 2 h");

    let path = cluster.node_dir(b).with_extension("conf");
    let file = std::fs::read_to_string(&path).unwrap();
    let line = "upgrade-finalize-seconds 0";
    std::fs::write(&path, format!("{line}\n{file}")).unwrap();
    expect(&mut cluster, "status", b, 0, "'#holdfast: ' on line 1");
    let added = path.with_extension("added");
    std::fs::write(&path, format!("include {}\n{file}", added.display())).unwrap();
    expect(&mut cluster, "status", b, 0, "can't open config file");
    std::fs::write(&added, line).unwrap();
    expect(&mut cluster, "status", b, 0, ".added: prepend");
    std::fs::write(&added, "\nno-such-directive 1").unwrap();
    expect(&mut cluster, "status", b, 0, ".added: correct line 2");
    std::fs::remove_file(&path).unwrap();
    expect(&mut cluster, "status", b, 0, "make it readable");
    std::fs::write(&path, format!("#holdfast: {line}\n{file}")).unwrap();
    expect(&mut cluster, "status", b, 0, "can be rolled back");
    Level9.restart(&mut cluster, b);
}

/// Follows the order of `valkey-cli --cluster create`.
#[test]
fn a_cluster_is_created_from_nodes_of_both_releases() {
    let mut cluster = Cluster::new();
    let [new, old] = [Current, Level9].map(|release| {
        let node = cluster.add_node(&["durability quorum"]);
        release.start(&mut cluster, &[node]);
        node
    });
    cluster.add_slots(new, 0, 8191);
    // This waits for the unknown primary for several seconds.
    let early = format!("CLUSTER REPLICATE {}", cluster.id(new));
    assert!(patient(&cluster, old).error(&early).contains("Unknown"));
    cluster.meet(old, new);
    cluster.wait_all_connected();
    cluster.replicate(old, new);
    cluster.wait_voters(&[new], 2);
    wait_for_level(&mut cluster, &[new, old], UPGRADED_LEVEL);
}

#[test]
fn an_upgrade_from_1_0_has_its_own_finalization() {
    const RELEASE_1_0: &str = "debug-format-level 10";
    let mut cluster = Cluster::new().common(RELEASE_1_0);
    let nodes @ [a, b, _] = cluster.add_durable_server();
    wait_for_level(&mut cluster, &[a, b], "10");
    for node in nodes {
        expect(
            &mut cluster,
            "upgrade finalize -y",
            a,
            1,
            "runs an earlier release",
        );
        restart_with(&mut cluster, node, NEWEST);
    }
    expect(&mut cluster, "status", a, 0, "can be rolled back");
    let path = cluster.node_dir(b).with_extension("conf");
    let file = std::fs::read_to_string(&path).unwrap();
    let lines = "upgrade-finalize-seconds 0\nraft-compare-copies no";
    std::fs::write(&path, format!("{lines}\n{file}")).unwrap();
    expect(&mut cluster, "status", b, 0, "'#holdfast: ' on line 2");
    for version in [RELEASE_1_0, NEWEST] {
        restart_with(&mut cluster, b, version);
        cluster.wait_complete(3);
        wait_for_level(&mut cluster, &[a, b], "10");
    }
    expect(&mut cluster, "upgrade finalize -y", a, 0, "inalized");
    wait_for_level(&mut cluster, &[a, b], NEWEST_LEVEL);
}

#[test]
fn one_timer_finalizes_the_upgrade_on_all_nodes() {
    let mut cluster = Cluster::new().common(PREVIOUS);
    let nodes @ [a, b, witness] = cluster.add_durable_shard();
    cluster.configure(witness, "upgrade-finalize-seconds 1");
    for node in nodes.into_iter().rev() {
        wait_for_level(&mut cluster, &[a, b], UPGRADED_LEVEL);
        restart_with(&mut cluster, node, NEWEST);
        cluster.wait_healthy();
    }
    wait_for_level(&mut cluster, &[a, b], NEWEST_LEVEL);
}

#[test]
fn the_timer_of_a_spare_node_starts_when_it_joins() {
    let mut cluster = Cluster::new().common("durability quorum");
    let spare = cluster.add_node(&["upgrade-finalize-seconds 3"]);
    let upgraded = cluster.add_node(&[PREVIOUS]);
    cluster.start_all();
    cluster.add_slots(upgraded, 0, 16383);
    restart_with(&mut cluster, upgraded, NEWEST);
    cluster.wait("the spare to be older than its timer", |cluster| {
        let uptime = cluster.client(spare).info("server", "uptime_in_seconds");
        uptime.is_some_and(|it| it.parse::<u64>().unwrap() > 3)
    });
    let began = std::time::Instant::now();
    cluster.meet(spare, upgraded);
    wait_for_level(&mut cluster, &[upgraded], NEWEST_LEVEL);
    assert!(began.elapsed().as_secs() >= 3);
}

#[test]
fn older_node_stops_without_affecting_the_shard() {
    let (mut cluster, [a, b, _]) = Cluster::one_durable_shard();
    let outsider = cluster.add_node(&["durability quorum", OLDER]);
    cluster.start(outsider);
    cluster.meet(a, outsider);
    cluster.wait_all_connected();
    wait_for_level(&mut cluster, &[a, b], NEWEST_LEVEL);
    let load = Load::start(&cluster, "k", 3);

    // An older node cannot join. Otherwise the shard would count on a member that cannot run.
    let shard = cluster.id(a);
    let refused = patient(&cluster, outsider).error(&format!("CLUSTER REPLICATE {shard}"));
    assert!(
        refused.contains(&format!("format level {NEWEST_LEVEL}")),
        "{refused}"
    );
    let voters = |cluster: &Cluster| patient(cluster, a).info("durability", "durability_voters");
    assert_eq!(voters(&cluster).as_deref(), Some("3"));

    for _ in 0..2 {
        // In the second iteration the primary may be the other data node.
        let primary = cluster.primary_of(0);
        cluster.stop(primary);
        cluster.configure(primary, OLDER);
        cluster.spawn(primary);
        cluster.wait("the older version to stop", |cluster| {
            cluster.ended(primary).is_some()
        });
        let log = cluster.log(primary);
        let says = "start this node with the version that the other nodes of its shard have";
        assert!(log.contains(says), "{}", tail(&log));
        load.wait_for(100, TIME_LIMIT);
        cluster.kill(primary);
        cluster.configure(primary, NEWEST);
        cluster.start(primary);
        // Wait for this node to follow, or stopping the next one would leave no majority.
        cluster.wait("the node to follow", |cluster| {
            let link = patient(cluster, primary).info("replication", "master_link_status");
            link.as_deref() == Some("up")
        });
    }
    load.finish().assert_nothing_lost(&mut cluster.router());
    wait_for_equal_data(&mut cluster, [a, b]);
}

/// Slots may move to a shard of an older version only if they have no epochs, because a level 1 log
/// cannot record the epoch under which its shard owns a slot.
#[test]
fn slots_move_to_a_shard_of_an_older_version_unless_they_have_epochs() {
    let mut cluster = Cluster::new();
    let [new, old, older] =
        [NEWEST, OLDER, OLDER].map(|version| cluster.add_node(&["durability quorum", version]));
    cluster.start_all();
    wait_for_level(&mut cluster, &[new], UPGRADED_LEVEL);
    cluster.add_slots(new, 0, 5000);
    cluster.add_slots(old, 5001, 10000);
    cluster.add_slots(older, 10001, 16383);
    cluster.meet(new, old);
    cluster.meet(new, older);
    cluster.wait_all_connected();
    cluster.wait_healthy();
    let mut end_of_move = |slot: u32, from: NodeRef, to: NodeRef| {
        let target = cluster.id(to);
        let mut client = patient(&cluster, from);
        client.ok(&format!(
            "CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {target}"
        ));
        let mut shown = String::new();
        cluster.wait("the move to end", |_| {
            // Earlier moves are listed too.
            let Reply::Array(views) = client.run("CLUSTER GETSLOTMIGRATIONS") else {
                panic!("not a list")
            };
            let own = format!("slot_ranges {slot}-{slot} ");
            let mut views = views.iter().map(|view| flat(view).join(" "));
            shown = views.find(|view| view.contains(&own)).unwrap_or_default();
            shown.contains("state success") || shown.contains("state failed")
        });
        shown
    };
    // Slots assigned while a node was alone get their epoch a few seconds after it meets other
    // nodes.
    let refused = (0..5000)
        .map(|slot| end_of_move(slot, new, old))
        .find(|shown| shown.contains("state failed"))
        .expect("a move that is refused");
    assert!(refused.contains("member of an older version"), "{refused}");
    for (slot, from, to) in [(10001, older, old), (5001, old, new)] {
        let shown = end_of_move(slot, from, to);
        assert!(shown.contains("state success"), "{shown}");
    }
}
