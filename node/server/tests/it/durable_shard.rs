//! Tests a shard of two data nodes and a witness: acknowledged writes survive the loss of any node.

use std::time::Duration;

use crate::harness::client::{Reply, words};
use crate::harness::cluster::{TIME_LIMIT, tail};
use crate::harness::router::slot_of;
use crate::harness::{Client, Cluster, Load, NodeRef};

fn survives_the_kill_of(pick: impl Fn(&mut Cluster, [NodeRef; 3]) -> NodeRef) {
    let (mut cluster, nodes) = Cluster::one_durable_shard();
    let load = Load::start(&cluster, "k", 8);
    load.wait_for(500, TIME_LIMIT);

    let victim = pick(&mut cluster, nodes);
    cluster.kill(victim);
    load.wait_for(500, TIME_LIMIT);

    // The node rejoins automatically, after which the shard can tolerate another failure.
    cluster.start(victim);
    load.wait_for(500, TIME_LIMIT);
    let report = load.finish();
    report.assert_nothing_lost(&mut cluster.router());
    cluster.wait_same_data(&nodes[..2]);
}

#[test]
fn the_primary_is_killed_under_load() {
    survives_the_kill_of(|cluster, _| cluster.primary_of(0));
}

#[test]
fn the_replica_is_killed_under_load() {
    survives_the_kill_of(|cluster, [a, b, _]| if cluster.primary_of(0) == a { b } else { a });
}

#[test]
fn the_witness_is_killed_under_load() {
    survives_the_kill_of(|_, [_, _, witness]| witness);
}

/// No acknowledged write may be lost when the data nodes are killed alternately. The witness must
/// forward the entries that only it and the dead primary had.
#[test]
fn one_primary_after_the_other_is_killed() {
    let (mut cluster, nodes) = Cluster::one_durable_shard();
    let load = Load::start(&cluster, "k", 4);
    for _ in 0..4 {
        load.wait_for(200, TIME_LIMIT);
        let primary = cluster.primary_of(0);
        cluster.kill(primary);
        load.wait_for(200, TIME_LIMIT);
        cluster.start(primary);
    }
    load.wait_for(200, TIME_LIMIT);
    load.finish().assert_nothing_lost(&mut cluster.router());
    cluster.wait_same_data(&nodes[..2]);
}

#[test]
fn a_node_that_lost_its_disk_is_replaced() {
    let (mut cluster, [a, b, witness]) = Cluster::one_durable_shard();
    // Add the node now, so that the writers know its port, but start it later.
    let replacement = cluster.add_node(&["durability quorum"]);
    let load = Load::start(&cluster, "k", 4);
    load.wait_for(500, TIME_LIMIT);

    let lost = cluster.primary_of(0);
    let lost_id = cluster.id(lost);
    cluster.kill(lost);
    cluster.wipe(lost);
    load.wait_for(500, TIME_LIMIT);

    let survivor = if lost == a { b } else { a };
    cluster.start(replacement);
    cluster.meet(replacement, survivor);
    cluster.replicate(replacement, survivor);
    for node in [survivor, witness, replacement] {
        cluster.wait("CLUSTER FORGET to be accepted", |cluster| {
            let reply = cluster
                .client(node)
                .run(&format!("CLUSTER FORGET {lost_id}"));
            let gone = !cluster.client(node).ask("CLUSTER NODES").contains(&lost_id);
            reply.is_ok() || gone
        });
    }
    cluster.wait_voters(&[survivor], 3);
    load.wait_for(500, TIME_LIMIT);

    // The replacement is a full member: the shard keeps working without the survivor.
    cluster.kill(survivor);
    load.wait_for(500, TIME_LIMIT);
    let report = load.finish();
    cluster.start(survivor);
    report.assert_nothing_lost(&mut cluster.router());
}

#[test]
fn all_are_killed_at_once_and_come_back_with_the_data() {
    let (mut cluster, nodes) = Cluster::one_durable_shard();
    let load = Load::start(&cluster, "k", 8);
    load.wait_for(1000, TIME_LIMIT);
    for node in nodes {
        cluster.kill(node);
    }
    let report = load.finish();
    cluster.start_all();
    cluster.wait_healthy();
    report.assert_nothing_lost(&mut cluster.router());
    cluster.wait_same_data(&nodes[..2]);
}

#[test]
fn all_are_stopped_and_come_back_with_the_data() {
    let (mut cluster, nodes) = Cluster::one_durable_shard();
    let load = Load::start(&cluster, "k", 2);
    load.wait_for(200, TIME_LIMIT);
    let report = load.finish();
    for node in nodes {
        let status = cluster.stop(node);
        assert!(
            status.success(),
            "{status} after SIGTERM:\n{}",
            tail(&cluster.log(node))
        );
    }
    cluster.start_all();
    cluster.wait_healthy();
    report.assert_nothing_lost(&mut cluster.router());
}

/// A node must restart with hundreds of slot changes in its log, as `valkey-cli --cluster reshard`
/// leaves several per slot. Startup would deadlock if log replay waited for the control loop, which
/// itself waits for the replay.
#[test]
fn a_node_starts_again_whose_log_has_hundreds_of_changes_of_slots() {
    const CHANGES: u32 = 300;
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["durability quorum"]);
    cluster.start(node);
    cluster.add_slots(node, CHANGES, 16383);
    let mut client = cluster.client(node);
    for slot in 0..CHANGES {
        client.ok(&format!("CLUSTER ADDSLOTS {slot}"));
    }
    cluster.kill(node);
    cluster.start(node);
    cluster.wait_healthy();
}

#[test]
fn without_a_majority_nothing_is_acknowledged() {
    let (mut cluster, [a, b, witness]) = Cluster::one_durable_shard();
    cluster.router().run("SET before 1");
    let primary = cluster.primary_of(0);
    let other = if primary == a { b } else { a };
    cluster.kill(other);
    cluster.kill(witness);
    let refusal = cluster.client(primary).error("SET alone 1");
    let code = refusal.split(' ').next().unwrap_or_default();
    assert!(
        ["UNCERTAIN", "TRYAGAIN", "CLUSTERDOWN"].contains(&code),
        "one of three answered {refusal}"
    );
    cluster.start(other);
    let mut router = cluster.router();
    let reply = router.run("GET before");
    assert_eq!(reply.as_bytes(), Some(&b"1"[..]));
    router.run("SET together 1");
}

/// A primary without its quorum must refuse writes until the quorum is back. If the write waited
/// for the quorum instead, its outcome would be unknown to the client.
#[test]
fn a_primary_without_its_quorum_refuses_writes_until_it_is_back() {
    let (mut cluster, [a, b, witness]) = Cluster::one_durable_shard();
    let primary = cluster.primary_of(0);
    let replica = if primary == a { b } else { a };
    let mut client = cluster.client(primary);
    client.ok("CONFIG SET durability-timeout 2000");
    client.ok("SET before 1");
    for node in [replica, witness] {
        cluster.pause(node, true);
    }
    let refusal =
        "CLUSTERDOWN The quorum of this shard does not answer; the write was not executed";
    cluster.wait("writes to be refused", |_| {
        // The first writes are uncertain and may still take effect.
        client.error("INCR uncertain") == refusal
    });
    for write in ["SET refused 1", "BLPOP refused 0", "SPOP refused"] {
        assert_eq!(client.error(write), refusal, "{write}");
    }

    for node in [replica, witness] {
        cluster.pause(node, false);
    }
    // The other nodes may have elected a new primary as soon as they resumed.
    let mut router = cluster.router();
    assert!(router.run("SET after 1").is_ok());
    assert_eq!(router.run("GET before").as_bytes(), Some(&b"1"[..]));
    assert_eq!(router.run("GET refused"), Reply::Null);
}

/// A primary that is paused for longer than its lease has been replaced, and must not serve its old
/// data.
#[test]
fn a_primary_that_was_paused_does_not_answer_stale_reads() {
    let (mut cluster, _) = Cluster::one_durable_shard();
    for reads in ["lease", "quorum"] {
        cluster.router().run("SET k old");
        // After the previous round, both nodes may briefly report being the primary.
        let mut old = cluster.primary_of(0);
        cluster.wait("the primary to answer", |cluster| {
            old = cluster.primary_of(0);
            cluster.client(old).run("GET k").as_bytes() == Some(&b"old"[..])
        });
        let mut direct = cluster.client(old);
        direct.run(&format!("CONFIG SET durability-reads {reads}"));
        assert_eq!(direct.run("GET k").as_bytes(), Some(&b"old"[..]));
        cluster.pause(old, true);
        let ports: Vec<u16> = cluster
            .data_ports()
            .into_iter()
            .filter(|p| *p != cluster.port(old))
            .collect();
        let mut others = crate::harness::Router::new(ports);
        others.time_limit = Duration::from_secs(1);
        others.run("SET k new");
        cluster.pause(old, false);
        // The old primary either does not know its successor yet or redirects to it.
        let refusal = direct.error("GET k");
        let code = refusal.split(' ').next().unwrap_or_default();
        assert!(
            ["MOVED", "CLUSTERDOWN"].contains(&code),
            "a deposed primary answered {refusal} under 'durability-reads {reads}'"
        );
    }
}

#[test]
fn second_process_on_a_directory_fails() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["durability quorum"]);
    cluster.start(node);
    let dir = cluster.node_dir(node).display().to_string();
    let second = cluster.add_node(&["durability quorum", &format!("dir \"{dir}\"")]);
    let (success, output) = crate::tools::run(
        std::process::Command::new(cluster_program()).args(conf(&mut cluster, second)),
        TIME_LIMIT,
    );
    assert!(!success, "the second process started");
    assert!(
        output.contains(&dir),
        "the message does not name the folder:\n{output}"
    );
    assert!(!output.contains("panicked"), "{output}");
    cluster.add_slots(node, 0, 16383);
}

fn cluster_program() -> std::path::PathBuf {
    crate::harness::cluster::server_program()
}

fn conf(cluster: &mut Cluster, node: NodeRef) -> Vec<std::ffi::OsString> {
    cluster
        .command(node)
        .get_args()
        .map(|a| a.to_owned())
        .collect()
}

/// Replicated writes must wake a replica's blocked clients and invalidate `WATCH`, because the
/// replica may be the primary by the time of `EXEC`.
#[test]
fn replica_notifies_watching_and_blocked_clients() {
    let mut cluster = Cluster::steady();
    let [a, b, _] = cluster.add_durable_shard();
    let primary = cluster.primary_of(0);
    let replica = if primary == a { b } else { a };
    let mut writer = cluster.client(primary);
    writer.ok("DEBUG SET-ACTIVE-EXPIRE 0");
    writer.run("XADD {t}expired 1-1 f v");
    writer.run("PEXPIRE {t}expired 1");
    writer.ok("DEBUG SLEEP 0.01");
    writer.ok("SET k 10");
    let mut watching = cluster.client(replica);
    watching.ok("READONLY");
    cluster.wait("the replica to have the keys", |_| {
        watching.ask("EXISTS k") == "1"
    });
    watching.ok("WATCH k");
    let mut waiting = cluster.client(replica);
    waiting.ok("READONLY");
    let read = "XREAD BLOCK 0 STREAMS {t}s {t}expired 0 0";
    let args: Vec<&[u8]> = read.split(' ').map(str::as_bytes).collect();
    waiting.send(&args).expect("sent");
    cluster.wait("the client to wait", |cluster| {
        cluster.client(replica).info("clients", "blocked_clients") == Some("1".into())
    });
    writer.ok("SET k 20");
    writer.run("XADD {t}s 1-1 f v");
    // The expired stream is hidden, although the replica has not deleted it.
    let found = words(&waiting.receive().expect("entries"));
    assert!(
        found.contains("{t}s") && !found.contains("expired"),
        "{found}"
    );
    cluster.request_failover(replica);
    cluster.wait("the replica to lead", |cluster| {
        cluster.primary_of(0) == replica
    });
    watching.ok("MULTI");
    watching.run("SET k 11");
    watching.run("EXEC");
    assert_eq!(watching.ask("GET k"), "20");
}

/// Writes filler until the node has a snapshot that covers its current log.
fn take_snapshot(cluster: &mut Cluster, node: NodeRef) {
    let index = |cluster: &Cluster, field: &str| {
        let field = cluster.client(node).info("durability", field);
        field.and_then(|index| index.parse::<u64>().ok())
    };
    let now = index(cluster, "durability_log_appended");
    let value = "x".repeat(100_000);
    cluster.wait("a snapshot", |cluster| {
        cluster.client(node).run(&format!("SET filler {value}"));
        index(cluster, "durability_log_snapshot") >= now
    });
}

/// Keys of unowned slots must survive a snapshot and a restart, because they are the only copy if
/// an operator assigns the slot again.
#[test]
fn keys_of_slots_without_an_owner_are_there_after_a_restart() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&[
        "durability quorum",
        "cluster-enabled no",
        "cluster-require-full-coverage no",
        "raft-log-max-bytes 1mb",
        "raft-segment-bytes 64kb",
    ]);
    cluster.start(node);
    cluster.wait("the node to serve", |c| {
        c.client(node).run("SET k v").is_ok()
    });
    take_snapshot(&mut cluster, node);
    cluster.stop(node);
    // The node has never been in cluster mode, so it owns no slots.
    cluster.configure(node, "cluster-enabled yes");
    cluster.start(node);
    cluster.add_slots(node, 0, 16383);
    cluster.wait_healthy();
    assert_eq!(cluster.client(node).ask("GET k"), "v");

    let slot = slot_of(b"k");
    cluster.client(node).ok(&format!("CLUSTER DELSLOTS {slot}"));
    take_snapshot(&mut cluster, node);
    cluster.stop(node);
    cluster.start(node);
    cluster.add_slots(node, slot.into(), slot.into());
    cluster.wait_healthy();
    assert_eq!(cluster.client(node).ask("GET k"), "v");
}

/// A node that is replaying its log must report that. Otherwise clients that count or list its keys
/// would think it is empty.
#[test]
fn a_node_that_reads_its_log_shows_no_part_of_its_keys() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["durability quorum", "cluster-enabled no"]);
    cluster.start(node);
    cluster.wait("the node to serve", |c| {
        c.client(node).run("SET k v").is_ok()
    });
    let mut client = cluster.client(node);
    // Write enough data to make the replay slow.
    let value = "x".repeat(100_000);
    for n in 0..300 {
        client.ok(&format!("SET k{n} {value}"));
    }
    cluster.kill(node);
    cluster.spawn(node);
    let mut first = None;
    cluster.wait("the number of keys", |c| {
        let client = Client::connect_within(c.port(node), Duration::from_secs(1));
        let answer = client.and_then(|mut client| client.try_run("DBSIZE"));
        if let Ok(Reply::Int(keys)) = answer {
            first = Some(keys);
        }
        first.is_some()
    });
    // A few keys may be missing, because the node learns that its last entries are committed only
    // once it is the leader.
    assert!(first > Some(250), "{first:?}");
}

/// A node that has just started must redirect clients to the owners listed in `nodes.conf`, because
/// clients would pass a `-CLUSTERDOWN` error on to the application.
#[test]
fn a_node_that_has_just_started_knows_the_owners_of_other_slots() {
    let (mut cluster, shards, _) = Cluster::durable_shards(2);
    assert!(slot_of(b"x") >= 8192, "the second shard has it");
    for node in shards[0] {
        let file = cluster.node_dir(node).join("nodes.conf");
        cluster.wait("the owners to be saved", |_| {
            std::fs::read_to_string(&file).is_ok_and(|it| it.contains(" 8192-16383"))
        });
        cluster.kill(node);
        cluster.spawn(node);
        cluster.wait("a redirection", |c| {
            let client = Client::connect_within(c.port(node), Duration::from_secs(5));
            let answer = client.and_then(|mut client| client.try_run("GET x"));
            let told = answer.map(|reply| words(&reply)).unwrap_or_default();
            assert!(!told.starts_with("CLUSTERDOWN "), "{told}");
            told.starts_with("MOVED ")
        });
        cluster.wait_healthy();
    }
}

/// A restarted node must refuse `CLUSTER RESET` although it looks empty, because it may not apply
/// its last acknowledged writes until it leads again.
#[test]
fn a_node_that_has_just_started_is_not_reset_with_its_keys() {
    let mut cluster = Cluster::new().common("raft-election-timeout 2000");
    let node = cluster.add_node(&["durability quorum"]);
    cluster.start(node);
    cluster.add_slots(node, 0, 16383);
    cluster.wait_healthy();
    cluster.client(node).ok("SET k v");
    cluster.kill(node);
    cluster.start(node);
    let refusal = cluster.client(node).error("CLUSTER RESET");
    assert!(refusal.contains("key"), "{refusal}");
    cluster.wait_healthy();
    assert_eq!(cluster.client(node).ask("GET k"), "v");
}

/// After a planned failover, a blocked client must be redirected once and a `READONLY` client must
/// stay blocked on the demoted node, as in Valkey.
#[test]
fn blocked_clients_follow_a_planned_failover() {
    let mut cluster = Cluster::steady();
    let [a, b, _] = cluster.add_durable_shard();
    let primary = cluster.primary_of(0);
    let replica = if primary == a { b } else { a };
    let send = |client: &mut Client, line: &str| {
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        client.send(&words).expect("sent");
    };
    let mut popping = cluster.client(primary);
    send(&mut popping, "BLPOP list 0");
    let mut reading = cluster.client(primary);
    reading.ok("READONLY");
    send(&mut reading, "XREAD BLOCK 0 STREAMS stream 0");
    cluster.wait("both to wait", |cluster| {
        cluster.client(primary).info("clients", "blocked_clients") == Some("2".into())
    });
    cluster.request_failover(replica);
    let answer = words(&popping.receive().expect("an answer"));
    let port = cluster.port(replica).to_string();
    assert!(
        answer.contains("MOVED") && answer.contains(&port),
        "{answer}"
    );
    cluster.wait("the replica to lead", |cluster| {
        cluster.primary_of(0) == replica
    });
    cluster.client(replica).run("XADD stream 1-1 f v");
    let answer = words(&reading.receive().expect("an entry"));
    assert!(answer.contains("stream"), "{answer}");
}

/// Every node must report both data nodes' replication offsets in `CLUSTER SHARDS`, because
/// monitoring tools compare them.
#[test]
fn all_nodes_report_replication_offsets() {
    let (mut cluster, nodes) = Cluster::one_durable_shard();
    cluster.router().run("SET k v");
    cluster.wait("both data nodes to be as far", |cluster| {
        nodes.iter().all(|node| {
            let shards = words(&cluster.client(*node).run("CLUSTER SHARDS"));
            let offsets = shards.split("replication-offset ").skip(1);
            let offsets = offsets.map(|rest| rest.split(' ').next().unwrap_or_default());
            let offsets: Vec<&str> = offsets.collect();
            offsets.len() == 2 && offsets[0] == offsets[1] && offsets[0] != "0"
        })
    });
}

#[test]
fn shard_warns_before_and_after_losing_quorum() {
    let (mut cluster, [a, b, witness]) = Cluster::one_durable_shard();
    let primary = cluster.primary_of(0);
    let replica = if primary == a { b } else { a };
    let state = |c: &mut Cluster| c.client(primary).ask("CLUSTER INFO");
    assert!(state(&mut cluster).contains("cluster_state:ok"));
    let silent = cluster.id(witness);
    cluster.kill(witness);
    cluster.wait("a warning", |c| {
        let log = c.log(primary);
        log.lines()
            .any(|l| l.contains("can lose no further voter") && l.contains(&silent))
    });
    assert!(state(&mut cluster).contains("cluster_state:ok"));
    cluster.kill(replica);
    cluster.wait("the loss of the quorum to be told", |c| {
        c.log(primary).contains("has lost its quorum") && state(c).contains("cluster_state:fail")
    });
    let reachable = cluster
        .client(primary)
        .info("durability", "durability_voters_reachable");
    assert_eq!(reachable, Some("1".into()));
    cluster.start(replica);
    cluster.start(witness);
    cluster.wait("the shard to be whole", |c| {
        let leader = c.primary_of(0);
        c.log(leader).contains("can lose a voter again") || leader != primary
    });

    // An isolated replica also reports the loss of the quorum.
    let signs = |c: &Cluster, node| {
        let mut client = c.client(node);
        let link = client.info("replication", "master_link_status");
        let leader = client.info("durability", "durability_leader");
        let spare = client.info("durability", "durability_voters_to_spare");
        let is_ok = client.ask("CLUSTER INFO").contains("cluster_state:ok");
        [link, leader, spare, Some(is_ok.to_string())].map(Option::unwrap_or_default)
    };
    let (mut leader, mut left) = (primary, replica);
    cluster.wait("the replica to follow", |c| {
        leader = c.primary_of(0);
        left = if leader == a { b } else { a };
        signs(c, left) == ["up", c.id(leader).as_str(), "1", "true"]
    });
    cluster.kill(witness);
    cluster.kill(leader);
    cluster.wait("the replica to miss its leader", |c| {
        signs(c, left) == ["down", "-", "0", "false"]
            && c.log(left)
                .contains("has no leader that this node can reach")
    });
}
