//! Tests for converting a cluster of plain primaries to durable shards, one at a time, while
//! clients write.

use crate::harness::client::Reply;
use crate::harness::cluster::{TIME_LIMIT, server_program};
use crate::harness::{Cluster, Load, NodeRef, Router};
use crate::tools;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

const PLAIN: [&str; 2] = ["save \"\"", "repl-diskless-sync-delay 0"];

/// Starts two plain primaries that share the slots, and the empty nodes that `cluster.toml` lists.
/// Returns the primaries and the data nodes of each new shard.
fn old_and_new(program: PathBuf) -> (Cluster, [NodeRef; 2], [[NodeRef; 2]; 2]) {
    let mut cluster = Cluster::new().common("repl-diskless-sync-delay 0");
    let old = [(); 2].map(|()| cluster.add_program(program.clone(), &PLAIN, false));
    cluster.start_all();
    for (n, node) in (0u32..).zip(old) {
        let line = format!("CLUSTER SET-CONFIG-EPOCH {}", n + 1);
        cluster.client(node).ok(&line);
        cluster.add_slots(node, n * 8192, n * 8192 + 8191);
    }
    cluster.meet_all();
    cluster.wait_healthy();
    let new = [[(); 2]; 2].map(|it| it.map(|()| cluster.add_node(&["durability quorum"])));
    let witness = cluster.add_witness();
    cluster.start_all();
    let mut file = format!("witnesses = ['{}']\n", cluster.port(witness));
    for shard in new {
        let ports = shard.map(|node| cluster.port(node).to_string());
        file += &format!("[[shard]]\nnodes = {ports:?}\n");
    }
    std::fs::write(cluster.dir().join("cluster.toml"), file).unwrap();
    (cluster, old, new)
}

fn migrate(cluster: &Cluster, options: &str) -> Command {
    let from = cluster.port(NodeRef(0));
    let line = format!("migrate --from {from} --to-file cluster.toml --timeout 60 {options}");
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    command.args(line.split_whitespace());
    command.current_dir(cluster.dir()).stdin(Stdio::null());
    command
}

#[track_caller]
fn check(cluster: &Cluster, options: &str, code: i32, expected: &str) {
    let output = migrate(cluster, options).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{options}: {text}");
    assert!(text.contains(expected), "{options}: {text}");
}

fn known_nodes(cluster: &Cluster, node: NodeRef) -> usize {
    let nodes = cluster.client(node).ask("CLUSTER NODES");
    nodes.trim().lines().count()
}

fn start_load(cluster: &Cluster, nodes: [NodeRef; 2]) -> Load {
    let ports = nodes.map(|node| cluster.port(node)).to_vec();
    let load = Load::start_each(ports, vec!["key".into()], Duration::from_millis(5));
    load.wait_for(50, TIME_LIMIT);
    load
}

/// Waits until a node, or the shard that it leads, is replicating from `primary`.
fn wait_linked(cluster: &mut Cluster, node: NodeRef, primary: NodeRef) {
    let port = cluster.port(primary).to_string();
    cluster.wait("the primary's stream", |cluster| {
        let mut client = cluster.client(node);
        let mut info = |field| client.info("replication", field);
        info("master_port").as_ref() == Some(&port)
            && info("master_link_status").as_deref() == Some("up")
    });
}

#[test]
fn a_valkey_cluster_moves_in_although_the_command_and_a_new_primary_are_killed() {
    let Some(valkey) = tools::valkey("moving a Valkey cluster") else {
        return;
    };
    let (mut cluster, old, new) = old_and_new(valkey);
    let load = start_load(&cluster, old);
    check(&cluster, "--dry-run", 0, "switch clients");
    check(&cluster, "", 1, "pass --yes");
    cluster.client(old[1]).ok("ACL SETUSER app on >secret");
    cluster.client(new[0][1]).ok("ACL SETUSER app on >other");
    check(&cluster, "--yes", 1, "the user 'app'");
    cluster.client(new[0][1]).ok("ACL SETUSER app >secret");
    assert_eq!(known_nodes(&cluster, old[0]), 2);

    let mut run = migrate(&cluster, "--yes")
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(run.stdout.take().unwrap()).lines();
    let has_switched = lines.any(|line| line.unwrap().contains("switched"));
    run.kill().unwrap();
    run.wait().unwrap();
    assert!(has_switched);
    cluster.kill(new[1][0]);
    cluster.wait("a failover", |cluster| {
        let role = cluster
            .client(new[1][1])
            .info("durability", "durability_role");
        role.as_deref() == Some("leader")
    });
    cluster.start(new[1][0]);
    check(&cluster, "--yes", 0, "durable shards serve all slots");
    load.wait_for(50, TIME_LIMIT);
    let report = load.finish();
    cluster.client(new[1][0]).ok("AUTH app secret");

    let port = cluster.port(new[0][0]).to_string();
    let mut remove = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    remove.args(["shard", "remove", &port, "--node", &port, "--yes"]);
    let error = String::from_utf8(remove.output().unwrap().stderr).unwrap();
    assert!(error.contains("migrate --finish"), "{error}");

    check(&cluster, "--finish --yes", 0, "old nodes have left");
    assert_eq!(known_nodes(&cluster, new[0][1]), 5);
    for node in old {
        cluster.kill(node);
    }
    report.assert_nothing_lost(&mut cluster.router());
}

#[test]
fn new_nodes_need_no_users_passwords_or_settings_of_their_own() {
    let mut cluster = Cluster::new();
    let old = cluster.add_node(&PLAIN);
    let new = cluster.add_node(&["durability quorum"]);
    cluster.start_all();
    cluster.add_slots(old, 0, 16383);
    let mut client = cluster.client(old);
    cluster.wait("the first write", |_| client.run("SET a 1").is_ok());
    client.ok("ACL SETUSER app on >secret ~* +get");
    client.ok("CONFIG SET proto-max-bulk-len 2000000 requirepass admin");
    let file = format!("[[shard]]\nnodes = ['{}']\n", cluster.port(new));
    std::fs::write(cluster.dir().join("cluster.toml"), file).unwrap();
    let options = "--password admin --force";
    let plan = "user 'app', user 'default', proto-max-bulk-len 2000000";
    check(&cluster, &format!("{options} --dry-run"), 0, plan);
    assert_eq!(cluster.client(new).ask("PING"), "PONG");
    check(&cluster, &format!("{options} --yes"), 0, "serve all slots");

    let mut client = cluster.client(new);
    client.ok("AUTH admin");
    let limit = crate::harness::client::words(&client.run("CONFIG GET proto-max-bulk-len"));
    assert_eq!(limit, "proto-max-bulk-len 2000000");
    client.ok("AUTH app secret");
    assert_eq!(client.ask("GET a"), "1");
}

/// The shard and the command are killed as soon as the takeover can have begun.
#[test]
fn writes_stay_paused_while_a_takeover_has_no_known_outcome() {
    let Some(valkey) = tools::valkey("moving a Valkey cluster") else {
        return;
    };
    let (mut cluster, old, new) = old_and_new(valkey);
    let load = start_load(&cluster, old);
    // The command cannot end the pause, so the test sees it even if the takeover is quick.
    let mut admin = cluster.client(old[0]);
    admin.ok("ACL SETUSER default -client|unpause");
    let mut run = migrate(&cluster, "--yes").spawn().unwrap();
    let mut watcher = cluster.client(old[0]);
    let mut paused_ms = move || {
        let ms = watcher.info("clients", "paused_timeout_milliseconds");
        ms.unwrap().parse::<u64>().unwrap()
    };
    while paused_ms() < 3_600_000 {
        let is_running = run.try_wait().unwrap().is_none();
        assert!(is_running || paused_ms() >= 3_600_000, "no lasting pause");
    }
    new[0].iter().for_each(|node| cluster.kill(*node));
    run.kill().unwrap();
    run.wait().unwrap();
    admin.ok("ACL SETUSER default +@all");
    new[0].iter().for_each(|node| cluster.start(*node));
    check(&cluster, "--yes", 0, "durable shards serve all slots");
    assert_eq!(paused_ms(), 0);
    load.wait_for(50, TIME_LIMIT);
    load.finish().assert_nothing_lost(&mut cluster.router());
}

fn moves_in_and_back(program: PathBuf) {
    let (mut cluster, old, new) = old_and_new(program);
    // Only Redis 8.8 has arrays.
    if cluster.client(old[1]).run("ARSET a 0 x") == Reply::Int(1) {
        check(&cluster, "--dry-run", 1, "key 'a' of database 0");
        check(&cluster, "--yes", 1, "key 'a' of database 0");
        cluster.client(old[1]).ask("DEL a");
    }
    let load = start_load(&cluster, old);
    check(&cluster, "--yes", 0, "durable shards serve all slots");
    load.wait_for(50, TIME_LIMIT);
    let primary = cluster.primary_of(0);
    cluster.client(primary).ok("ACL SETUSER late on >secret");
    cluster.client(old[1]).ok("ACL SETUSER revoked on >secret");
    let warning = "old nodes: user 'late', user 'revoked'. ";
    check(&cluster, "--back --dry-run", 0, warning);
    // The state that `--back` leaves if it is killed at the worst moment.
    cluster.client(primary).ok("CLUSTER DELSLOTSRANGE 0 8191");
    let barrier = || {
        let reply = cluster
            .client(old[1])
            .run("CONFIG GET cluster-migration-barrier");
        crate::harness::client::words(&reply)
    };
    assert_eq!(barrier(), "cluster-migration-barrier 1000001");
    check(&cluster, "--back --yes", 0, "old nodes serve all slots");
    assert_eq!(barrier(), "cluster-migration-barrier 1");
    check(&cluster, "--back --finish --yes", 0, "new nodes have left");
    assert_eq!(known_nodes(&cluster, old[1]), 2);
    for node in new.into_iter().flatten() {
        cluster.kill(node);
    }
    load.wait_for(50, TIME_LIMIT);
    // Another program may listen on the port of a killed node.
    let mut router = Router::new(old.map(|node| cluster.port(node)).to_vec());
    load.finish().assert_nothing_lost(&mut router);
}

#[test]
fn old_nodes_are_not_taken_for_a_silent_shard_after_a_rollback() {
    let (mut cluster, _, new) = old_and_new(server_program());
    check(&cluster, "--yes", 0, "durable shards serve all slots");
    check(&cluster, "--back --yes", 0, "old nodes serve all slots");
    let witness = NodeRef(new[1][1].0 + 1);
    for node in [new[0][0], new[0][1], witness] {
        cluster.kill(node);
    }
    check(&cluster, "--finish --dry-run", 1, "still serves slots");
    let wait = "wait while old nodes serve all slots, but the shard of";
    check(&cluster, "--back --dry-run", 0, wait);
}

#[test]
fn a_plan_to_finish_says_what_is_down() {
    let (mut cluster, old, _) = old_and_new(server_program());
    check(&cluster, "--yes", 0, "durable shards serve all slots");
    check(&cluster, "--back --yes", 0, "old nodes serve all slots");
    cluster.kill(old[1]);
    check(&cluster, "--finish --dry-run", 1, "Nothing was changed");

    let (mut cluster, _, new) = old_and_new(server_program());
    check(&cluster, "--yes", 0, "durable shards serve all slots");
    new[0].into_iter().for_each(|node| cluster.kill(node));
    for goal in ["--finish", "--back"] {
        check(&cluster, &format!("{goal} --dry-run"), 0, "1. wait while ");
    }
}

#[test]
fn a_plain_cluster_moves_in_and_back() {
    moves_in_and_back(server_program());
}

#[test]
fn a_valkey_cluster_moves_in_and_back() {
    if let Some(valkey) = tools::valkey("moving back to Valkey") {
        moves_in_and_back(valkey);
    }
}

#[test]
fn a_redis_cluster_moves_in_and_back() {
    if let Some(redis) = tools::redis("moving a Redis cluster") {
        moves_in_and_back(redis);
    }
}

#[test]
fn a_redis_8_cluster_moves_in_and_back() {
    if let Some(redis) = tools::redis8_server() {
        moves_in_and_back(redis);
    }
}

#[test]
fn a_copy_does_not_take_a_log_entry_per_slot() {
    let Some(valkey) = tools::valkey("copying a Valkey cluster") else {
        return;
    };
    let mut cluster = Cluster::new();
    let old = cluster.add_program(valkey, &PLAIN, false);
    let new = cluster.add_node(&["durability quorum"]);
    cluster.start_all();
    cluster.add_slots(old, 0, 16383);
    cluster.meet_all();
    let mut client = cluster.client(old);
    cluster.wait("the first write", |_| client.run("SET 0 v").is_ok());
    (1..500).for_each(|key| client.ok(&format!("SET {key} v")));
    cluster.replicate(new, old);
    wait_linked(&mut cluster, new, old);
    let entries = cluster
        .client(new)
        .info("durability", "durability_log_appended");
    let entries: u64 = entries.unwrap().parse().unwrap();
    assert!(entries < 100, "{entries}");
}

/// A shard that replicates a plain primary must follow that primary's promoted replica, and keep
/// every write that the replica has.
#[test]
fn shard_follows_the_successor_of_its_primary() {
    let mut cluster = Cluster::new();
    let [old, next] = [(); 2].map(|()| cluster.add_node(&PLAIN));
    let durable = cluster.add_node(&["durability quorum"]);
    let witness = cluster.add_witness();
    cluster.start_all();
    cluster.add_slots(old, 0, 16383);
    cluster.meet_all();
    cluster.replicate(witness, durable);
    cluster.wait_voters(&[durable], 2);
    cluster.replicate(next, old);
    wait_linked(&mut cluster, next, old);
    cluster.replicate(durable, old);
    wait_linked(&mut cluster, durable, old);
    let refused = cluster.client(durable).error("CLUSTER FAILOVER FORCE");
    assert!(refused.contains("REPLICAOF NO ONE"), "{refused}");

    cluster.wait_healthy();
    cluster.client(old).ok("SET before 1");
    assert_eq!(cluster.client(old).ask("WAIT 2 0"), "2");
    cluster.client(next).ok("CLUSTER FAILOVER TAKEOVER");
    wait_linked(&mut cluster, durable, next);
    cluster.wait("the new primary to take writes", |cluster| {
        cluster.client(next).run("SET after 1").is_ok()
    });

    // Without a quorum the shard cannot commit the change of slot ownership, so the primary keeps
    // the slots.
    cluster.kill(witness);
    cluster.wait("the shard to miss its quorum", |cluster| {
        let mut client = cluster.client(durable);
        let lease = client.info("durability", "durability_lease_remaining_ms");
        lease.as_deref() == Some("0")
    });
    let refused = cluster.client(durable).error("CLUSTER FAILOVER");
    assert!(refused.contains("quorum"), "{refused}");
    cluster.client(next).ok("SET without 1");
    cluster.start(witness);
    cluster.wait("the shard to take its primary's place", |cluster| {
        cluster.client(durable).run("CLUSTER FAILOVER").is_ok()
    });
    let mut router = cluster.router();
    for key in ["before", "after", "without"] {
        let value = router.run(&format!("GET {key}"));
        assert_eq!(value.as_bytes(), Some(&b"1"[..]), "{key}");
    }
    // The old primary and its replica become replicas of the shard.
    for node in [next, old] {
        wait_linked(&mut cluster, node, durable);
    }
}

/// Valkey primaries that have the majority can elect a Valkey replica of a durable shard.
#[test]
fn a_replica_that_valkey_could_elect_is_reported() {
    let Some(valkey) = tools::valkey("a Valkey replica of a durable shard") else {
        return;
    };
    let mut cluster = Cluster::new();
    let [a, b, replica] = [(); 3].map(|()| cluster.add_program(valkey.clone(), &PLAIN, false));
    let durable = cluster.add_node(&["durability quorum"]);
    cluster.start_all();
    cluster.add_slots(a, 0, 99);
    cluster.add_slots(b, 100, 199);
    cluster.add_slots(durable, 200, 16383);
    cluster.meet_all();
    cluster.replicate(replica, durable);
    let is_reported = |cluster: &Cluster| {
        let report = cluster.client(durable).ask("HOLDFAST REPORT");
        report.contains("\"is_electable\":true")
    };
    cluster.wait("the warning", |cluster| is_reported(cluster));
    cluster.wait_log(durable, "cluster-replica-no-failover");
    let remedy = "CONFIG SET cluster-replica-no-failover yes";
    cluster.client(replica).ok(remedy);
    cluster.wait("the warning to end", |cluster| !is_reported(cluster));
}

/// Starts a plain primary and a single-node durable shard that replicates from it.
fn followed_primary() -> (Cluster, [NodeRef; 2]) {
    let mut cluster = Cluster::new();
    let old = cluster.add_node(&PLAIN);
    let durable = cluster.add_node(&["durability quorum"]);
    cluster.start_all();
    cluster.add_slots(old, 0, 16383);
    cluster.meet_all();
    cluster.replicate(durable, old);
    wait_linked(&mut cluster, durable, old);
    cluster.wait_healthy();
    (cluster, [old, durable])
}

/// A failed `CLUSTER FAILOVER` must keep an existing `CLIENT PAUSE` on the old primary, because the
/// operator who started it may rely on it for a manual switchover.
#[test]
fn failed_failover_keeps_an_existing_client_pause() {
    let (mut cluster, [old, durable]) = followed_primary();
    // From here on the shard does not apply the replication stream, so it cannot catch up.
    cluster.client(durable).ok("CLIENT PAUSE 600000 WRITE");
    let mut client = cluster.client(old);
    client.ok("SET key 1");
    client.ok("CLIENT PAUSE 600000 WRITE");
    cluster.wait("the failover to fail", |cluster| {
        let refused = cluster.client(durable).error("CLUSTER FAILOVER");
        refused.contains("caught up")
    });
    let paused = client.info("clients", "paused_actions");
    assert_eq!(paused.as_deref(), Some("write"));
}

/// A shard that replicates a stopped primary must refuse to take that primary's slots with
/// `CLUSTER ADDSLOTSRANGE`. Otherwise the primary would delete its keys in those slots when it
/// returns, and the shard would replicate the deletions.
#[test]
fn a_shard_is_given_no_slots_while_it_follows_a_primary() {
    let (mut cluster, [old, durable]) = followed_primary();
    cluster.client(old).ok("SET key 1");
    assert_eq!(cluster.client(old).ask("WAIT 1 0"), "1");

    let forget = format!("CLUSTER FORGET {}", cluster.id(old));
    cluster.kill(old);
    let mut client = cluster.client(durable);
    client.ok(&forget);
    let refused = client.error("CLUSTER ADDSLOTSRANGE 0 16383");
    assert!(refused.contains("REPLICAOF NO ONE"), "{refused}");
    cluster.wait("the shard to follow nobody", |cluster| {
        cluster.client(durable).run("REPLICAOF NO ONE").is_ok()
    });
    client.ok("CLUSTER ADDSLOTSRANGE 0 16383");
    cluster.wait("the shard to serve its primary's keys", |cluster| {
        let value = cluster.client(durable).run("GET key");
        value.as_bytes() == Some(&b"1"[..])
    });
}

/// A shard must refuse to take over the slots of a primary in another cluster, because the owners
/// of those slots in its own cluster would lose their keys.
#[test]
fn a_shard_takes_no_slots_of_a_primary_in_another_cluster() {
    let mut cluster = Cluster::new();
    let [own, foreign] = [(); 2].map(|()| cluster.add_node(&PLAIN));
    let durable = cluster.add_node(&["durability quorum"]);
    cluster.start_all();
    cluster.add_slots(foreign, 0, 16383);
    // A shard without slots would refuse to replicate from a node outside its cluster.
    cluster.add_slots(durable, 0, 8191);
    cluster.add_slots(own, 8192, 16383);
    cluster.meet(own, durable);
    cluster.wait("the shard to know the slots' owners", |cluster| {
        let info = cluster.client(durable).ask("CLUSTER INFO");
        info.contains("cluster_slots_assigned:16384")
    });
    let line = format!("REPLICAOF 127.0.0.1 {}", cluster.port(foreign));
    cluster.wait("the shard to follow", |cluster| {
        cluster.client(durable).run(&line).is_ok()
    });
    wait_linked(&mut cluster, durable, foreign);
    let refused = cluster.client(durable).error("CLUSTER FAILOVER");
    assert!(refused.contains("another cluster"), "{refused}");
    cluster.wait_healthy();
    for plain in [own, foreign] {
        cluster.client(plain).ok("SET key 1");
    }
}

/// A shard must refuse `CLUSTER FAILOVER` while it replicates another durable shard. That shard can
/// change leaders at any time, and the new leader's clients would not be paused.
#[test]
fn shard_cannot_fail_over_from_another_durable_shard() {
    let mut cluster = Cluster::new();
    let [old, durable] = [(); 2].map(|()| cluster.add_node(&["durability quorum"]));
    cluster.start_all();
    cluster.add_slots(old, 0, 8191);
    // A shard without slots would refuse `REPLICAOF`.
    cluster.add_slots(durable, 8192, 16383);
    cluster.meet_all();
    cluster.wait_healthy();
    let line = format!("REPLICAOF 127.0.0.1 {}", cluster.port(old));
    cluster.wait("the shard to follow", |cluster| {
        cluster.client(durable).run(&line).is_ok()
    });
    wait_linked(&mut cluster, durable, old);
    let refused = cluster.client(durable).error("CLUSTER FAILOVER");
    assert!(refused.contains("MIGRATESLOTS"), "{refused}");
    let paused = cluster.client(old).info("clients", "paused_actions");
    assert_eq!(paused.as_deref(), Some("none"));
}
