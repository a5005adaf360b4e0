//! Tests a durable server: three nodes with the same `durable-nodes`, which clients see as a single
//! standalone server.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use crate::harness::client::{Reply, words};
use crate::harness::cluster::TIME_LIMIT;
use crate::harness::{Client, Cluster, Load, NodeRef};
use crate::tools;

/// Waits until there is a serving primary and connects to it.
fn client(cluster: &mut Cluster) -> Client {
    let primary = cluster.primary();
    cluster.client(primary)
}

#[test]
fn supports_all_databases_and_cross_slot_commands() {
    let (mut cluster, _) = Cluster::durable_server();
    let primary = cluster.primary();
    let mut c = cluster.client(primary);
    c.ok("MSET a 1 b 2 c 3 d 4");
    assert_eq!(words(&c.run("MGET a b c d")), "1 2 3 4");
    assert_eq!(c.ask("DEL a b"), "2");
    let script = b"redis.call('SET', KEYS[1], ARGV[1]); return redis.call('GET', 'd')";
    let reply = c.try_call(&[b"EVAL", script, b"2", b"x", b"y", b"7"]);
    assert_eq!(words(&reply.expect("an answer")), "4");
    c.ok("MULTI");
    c.run("INCR x");
    c.run("LPUSH list one");
    assert_eq!(words(&c.run("EXEC")), "8 1");

    c.ok("SELECT 5");
    c.ok("SET five 5");
    assert_eq!(c.ask("MOVE five 6"), "1");
    c.ok("SWAPDB 0 6");
    c.ok("SELECT 0");
    assert_eq!(c.ask("GET five"), "5");
    c.ok("SELECT 6");
    assert_eq!(c.ask("GET x"), "8");

    // Acknowledged writes survive the failover, each in its database.
    cluster.kill(primary);
    let mut c = client(&mut cluster);
    assert_eq!(c.ask("GET five"), "5");
    c.ok("SELECT 6");
    assert_eq!(words(&c.run("MGET c d x")), "3 4 8");
    c.ok("FLUSHALL");
    assert_eq!(c.ask("DBSIZE"), "0");
    c.ok("SELECT 0");
    assert_eq!(c.ask("DBSIZE"), "0");
}

#[test]
fn the_primary_is_killed_under_load_and_nothing_is_lost() {
    let (mut cluster, nodes) = Cluster::durable_server();
    let load = Load::start(&cluster, "k", 4);
    for _ in 0..3 {
        load.wait_for(200, TIME_LIMIT);
        let primary = cluster.primary();
        cluster.kill(primary);
        load.wait_for(200, TIME_LIMIT);
        cluster.start(primary);
    }
    load.wait_for(200, TIME_LIMIT);
    let report = load.finish();
    report.assert_nothing_lost(&mut cluster.router());
    cluster.wait_same_data(&nodes[..2]);
}

/// A `SCAN` or `SSCAN` cursor must stay valid after a failover, because the new primary uses the
/// same hash seed.
#[test]
fn scan_continues_after_a_failover() {
    let (mut cluster, _) = Cluster::durable_server();
    let mut c = client(&mut cluster);
    for first in (0..2000).step_by(100) {
        let names: Vec<String> = (first..first + 100).map(|n| format!("m{n}")).collect();
        c.ok(&format!("MSET {} x", names.join(" x ")));
        assert_eq!(c.ask(&format!("SADD set {}", names.join(" "))), "100");
    }
    let mut scans = [("SCAN", 2001), ("SSCAN set", 2000)]
        .map(|(command, count)| (command, count, String::from("0"), BTreeSet::new()));
    for steps in [20, 2000] {
        for (command, _, cursor, found) in &mut scans {
            for _ in 0..steps {
                let Reply::Array(parts) = c.run(&format!("{command} {cursor}")) else {
                    panic!("{command} {cursor}");
                };
                *cursor = words(&parts[0]);
                found.extend(words(&parts[1]).split_whitespace().map(str::to_owned));
                if cursor == "0" {
                    break;
                }
            }
        }
        if steps == 20 {
            assert!(scans.iter().all(|(.., cursor, _)| cursor != "0"));
            let primary = cluster.primary();
            cluster.kill(primary);
            c = client(&mut cluster);
        }
    }
    for (command, count, cursor, found) in scans {
        assert_eq!((&*cursor, found.len()), ("0", count), "{command}");
    }
}

/// A durable server must stream later writes to a client that sends nothing but `SYNC`, as
/// `valkey-cli --replica` does.
#[test]
fn plain_sync_streams_later_writes() {
    let mut cluster = Cluster::steady();
    cluster.add_durable_server();
    let primary = cluster.primary();
    let mut follower = TcpStream::connect(("127.0.0.1", cluster.port(primary))).expect("a server");
    let time_limit = follower.set_read_timeout(Some(TIME_LIMIT));
    time_limit.expect("a connection that can wait");
    follower.write_all(b"SYNC\r\n").expect("it is sent");
    let (mut bytes, mut seen) = ([0; 4096], Vec::<u8>::new());
    while !seen.windows(4).any(|word| word == b"INCR") {
        let len = follower
            .read(&mut bytes)
            .expect("a file, and then the stream");
        assert!(len > 0, "the stream has ended");
        // A write before the file's header, during the keepalives, would be part of the file.
        if !seen.contains(&b'$') && bytes[..len].contains(&b'$') {
            client(&mut cluster).run("INCR n");
        }
        seen.extend(&bytes[..len]);
    }
}

#[test]
fn all_are_stopped_and_come_back_in_any_order() {
    let (mut cluster, nodes) = Cluster::durable_server();
    client(&mut cluster).ok("SET k v");
    for order in [[0, 1, 2], [2, 0, 1], [1, 2, 0]] {
        for node in nodes {
            cluster.stop(node);
        }
        for at in order {
            cluster.spawn(nodes[at]);
            cluster.wait("the node to listen", |it| {
                Client::connect(it.port(nodes[at])).is_ok()
            });
        }
        assert_eq!(client(&mut cluster).ask("GET k"), "v");
        cluster.wait_complete(3);
    }
}

#[test]
fn forms_once_all_nodes_are_up() {
    let mut cluster = Cluster::new();
    let [a, b, witness] = cluster.plan_durable_server();
    cluster.spawn(witness);
    cluster.spawn(a);
    let mut loading = String::new();
    cluster.wait("a node to answer that it waits", |cluster| {
        let Ok(mut client) = Client::connect_within(cluster.port(a), TIME_LIMIT) else {
            return false;
        };
        loading = words(&client.run("SET k v"));
        loading.contains("2 of its 3 nodes") && cluster.log(a).contains("2 of its 3 nodes")
    });
    assert!(loading.starts_with("LOADING "), "{loading}");
    cluster.spawn(b);
    cluster.wait_complete(3);
    client(&mut cluster).ok("SET k v");
}

/// Every node must report the status of all members, because operators may query any node.
#[test]
fn every_node_reports_member_status() {
    let mut cluster = Cluster::steady();
    let nodes = cluster.add_durable_server();
    let primary = cluster.primary();
    let other = nodes.into_iter().find(|node| *node != primary);
    let other = other.expect("two data nodes");
    let place = |cluster: &Cluster, node| format!("127.0.0.1:{}", cluster.port(node));
    let wait_for = |cluster: &mut Cluster, asked: &[NodeRef], lost: Option<NodeRef>| {
        let healths = nodes.map(|node| {
            let health = if lost == Some(node) { "down" } else { "up" };
            format!("{}={health}", place(cluster, node))
        });
        let begin = format!("quorum=yes,primary={},", place(cluster, primary));
        for node in asked {
            cluster.wait(&format!("node {} to say {healths:?}", node.0), |cluster| {
                let status = cluster
                    .client(*node)
                    .info("durability", "durability_status");
                let said = status.as_deref().and_then(|it| it.strip_prefix(&begin));
                let said: Vec<&str> = said.unwrap_or_default().split(',').collect();
                said.len() == 3 && healths.iter().all(|it| said.contains(&it.as_str()))
            });
        }
    };
    wait_for(&mut cluster, &nodes, None);
    cluster.kill(other);
    wait_for(&mut cluster, &[primary, nodes[2]], Some(other));
}

/// `maxmemory` limits the dataset, so memory used by the log must not cause evictions.
#[test]
fn log_memory_does_not_count_towards_maxmemory() {
    const MIB: u64 = 1 << 20;
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&[
        "cluster-enabled no",
        "durability quorum",
        "maxmemory-policy allkeys-lru",
    ]);
    cluster.start(node);
    let mut client = cluster.client(node);
    let value = vec![b'v'; MIB as usize / 4];
    for _ in 0..80 {
        let set = client.try_call(&[b"SET", b"k", &value]);
        assert_eq!(words(&set.expect("an answer")), "OK");
    }
    let mut figure = |name: &str| -> u64 {
        let figure = client.info("memory", name).expect(name);
        figure.parse().expect("a number")
    };
    // Overwritten values are freed by a background thread.
    cluster.wait("the data to be small", |_| {
        figure("used_memory_dataset") < 3 * MIB
    });
    let names = [
        "used_memory",
        "mem_durability_log",
        "mem_not_counted_for_evict",
    ];
    let [used, log, others] = names.map(&mut figure);
    assert!(used < 12 * MIB, "{used}");
    assert!((3 * MIB..5 * MIB).contains(&log), "{log}");
    assert!(others >= log, "{others} of {log}");

    client.ok(&format!("CONFIG SET maxmemory {}", used - 2 * MIB));
    client.ok("SET other v");
    assert_eq!(client.ask("DBSIZE"), "2");
}

#[test]
fn one_password_is_enough() {
    let mut cluster = Cluster::new();
    let nodes = cluster.plan_durable_server();
    for node in nodes {
        cluster.configure(node, "requirepass secret");
        cluster.spawn(node);
    }
    cluster.wait("a write through each data node", |cluster| {
        nodes[..2].iter().all(|node| {
            let client = Client::connect_within(cluster.port(*node), TIME_LIMIT);
            client.is_ok_and(|mut client| {
                client.ok("AUTH secret");
                words(&client.run("SET k v")) == "OK"
            })
        })
    });
}

#[test]
fn a_data_node_that_has_lost_its_disk_comes_back() {
    let (mut cluster, [a, b, witness]) = Cluster::durable_server();
    client(&mut cluster).ok("SET k v");
    for _ in 0..2 {
        let lost = cluster.primary();
        let other = if lost == a { b } else { a };
        cluster.kill(lost);
        cluster.wipe(lost);
        assert_eq!(client(&mut cluster).ask("GET k"), "v");
        cluster.start(lost);
        cluster.wait("the survivor to lead", |it| it.primary() == other);
        cluster.wait_same_data(&[a, b]);
        // The replaced member is removed from the group.
        cluster.wait_complete(3);
        cluster.wait_settled([a, b], witness);
    }
}

#[test]
fn a_witness_that_has_lost_its_disk_comes_back() {
    let (mut cluster, [a, b, witness]) = Cluster::durable_server();
    cluster.kill(witness);
    cluster.wipe(witness);
    // The previous witness wrote to the same log file.
    let old_log = cluster.log(witness).len();
    cluster.spawn(witness);
    cluster.wait("the new witness to vote", |cluster| {
        cluster.log(witness)[old_log..].contains("is a member of its durable server")
    });
    cluster.wait_complete(3);
    cluster.wait_settled([a, b], witness);
    let primary = cluster.primary();
    cluster.kill(primary);
    client(&mut cluster).ok("SET k v");
}

#[test]
fn a_lone_durable_server_keeps_its_data_and_others_join_it() {
    let mut cluster = Cluster::new();
    let nodes = cluster.plan_durable_server();
    let places = nodes.map(|node| format!("127.0.0.1:{}", cluster.port(node)));
    let old = nodes[1];
    cluster.configure(old, "durable-nodes \"\"");
    cluster.start(old);
    let mut c = client(&mut cluster);
    c.ok("SELECT 3");
    c.ok("SET k v");
    cluster.stop(old);
    cluster.configure(old, &format!("durable-nodes {}", places.join(" ")));
    // Start the empty nodes first.
    cluster.spawn(nodes[0]);
    cluster.spawn(nodes[2]);
    cluster.wait_log(nodes[0], "2 of its 3 nodes");
    cluster.spawn(old);
    cluster.wait_complete(3);
    cluster.wait_settled([nodes[0], old], nodes[2]);
    cluster.kill(old);
    let mut c = client(&mut cluster);
    c.ok("SELECT 3");
    assert_eq!(c.ask("GET k"), "v");
}

/// `holdfast make-durable` must keep the data in a plain server's append-only file.
#[test]
fn a_plain_server_becomes_durable_with_its_data() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["cluster-enabled no", "appendonly yes", "databases 8"]);
    cluster.start(node);
    let mut old = cluster.client(node);
    old.ok("SELECT 7");
    old.ok("MSET a 1 b 2");
    old.run("RPUSH list x y");
    cluster.stop(node);
    let config = cluster
        .dir()
        .join(format!("node-{}.conf", cluster.port(node)));
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    let (is_done, said) = tools::run(command.arg("make-durable").arg(config), TIME_LIMIT);
    assert!(is_done, "{said}");

    cluster.configure(node, "appendonly no");
    cluster.configure(node, "durability quorum");
    cluster.start(node);
    let mut c = client(&mut cluster);
    c.ok("SELECT 7");
    assert_eq!(words(&c.run("MGET a b")), "1 2");
    assert_eq!(words(&c.run("LRANGE list 0 -1")), "x y");
    c.ok("SET own 1");
}

#[test]
fn nodes_are_found_by_their_names() {
    let mut cluster = Cluster::new();
    let nodes = cluster.plan_durable_server();
    let places = nodes.map(|node| format!("localhost:{}", cluster.port(node)));
    for node in nodes {
        cluster.configure(node, &format!("durable-nodes {}", places.join(" ")));
    }
    cluster.start_all();
    cluster.wait_complete(3);
    assert_eq!(
        client(&mut cluster).run("SET k v"),
        Reply::Simple("OK".into())
    );
}

/// A durable server must not absorb a cluster node that is listed in `durable-nodes`. Absorbing a
/// node of a cluster or of another server would destroy its data.
#[test]
fn cluster_node_in_durable_nodes_is_left_alone() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["durability quorum"]);
    cluster.start(node);
    cluster.add_slots(node, 0, 16383);
    cluster.wait_healthy();
    cluster.client(node).ok("SET k v");
    let [a, b, witness] = cluster.plan_durable_server();
    let list = [a, b, node].map(|node| format!("127.0.0.1:{}", cluster.port(node)));
    for member in [a, b, witness] {
        cluster.configure(member, &format!("durable-nodes {}", list.join(" ")));
    }
    cluster.spawn(a);
    cluster.spawn(b);
    cluster.wait("a node to say that it waits", |cluster| {
        cluster.log(a).contains("2 of its 3 nodes")
    });
    std::thread::sleep(Duration::from_secs(2));
    let mut c = cluster.client(node);
    assert_eq!(c.ask("GET k"), "v");
    assert_eq!(c.ask("CLUSTER NODES").lines().count(), 1);
}
