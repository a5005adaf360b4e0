//! Tests a durable shard that replicates from a plain primary (`REPLICAOF`) and then replaces it.

use crate::harness::client::{Reply, words};
use crate::harness::cluster::TIME_LIMIT;
use crate::harness::{Client, Cluster, Load, NodeRef, Router};
use crate::replication::write;
use crate::tools;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub const PLAIN: [&str; 3] = [
    "cluster-enabled no",
    "save \"\"",
    "repl-diskless-sync-delay 0",
];

/// Starts a shard of two data nodes and a witness, and a plain server with data in database 1.
fn shard_and_primary(cluster: Cluster) -> (Cluster, [NodeRef; 2], NodeRef) {
    let mut cluster = cluster.common("cluster-databases 16");
    let [a, b, _] = cluster.add_durable_shard();
    let plain = cluster.add_node(&PLAIN);
    cluster.start(plain);
    write(&mut cluster.client(plain), 1);
    (cluster, [a, b], plain)
}

fn follow(cluster: &Cluster, leader: NodeRef, primary: NodeRef) {
    let port = cluster.port(primary);
    let mut client = cluster.client(leader);
    client.ok(&format!("REPLICAOF 127.0.0.1 {port}"));
}

/// Runs non-idempotent writes, so that duplicated or lost commands are detected.
fn count(client: &mut Client) {
    for line in ["INCR count", "RPUSH log x"].repeat(100) {
        client.run(line);
    }
}

/// Waits until the shard has committed part of the replication stream, writing to the primary
/// meanwhile.
fn wait_linked(cluster: &mut Cluster, leader: NodeRef, primary: NodeRef) {
    let port = cluster.port(primary).to_string();
    cluster.wait("the shard to follow", |cluster| {
        count(&mut cluster.client(primary));
        let mut client = cluster.client(leader);
        let mut info = |field| client.info("replication", field);
        // Check the port too: until the node leads, it reports the shard's leader as its primary
        // instead of the external one.
        info("master_port").as_ref() == Some(&port)
            && info("master_link_status").as_deref() == Some("up")
            && info("slave_repl_offset").is_some_and(|offset| offset != "0")
    });
}

fn other([a, b]: [NodeRef; 2], node: NodeRef) -> NodeRef {
    if node == a { b } else { a }
}

/// Pauses writes on `from` and waits until its replica `to` has caught up.
pub fn pause_until_copied(cluster: &mut Cluster, from: NodeRef, to: NodeRef) {
    let offset = |mut client: Client, field: &str| {
        let offset = client.info("replication", field)?;
        offset.parse::<u64>().ok()
    };
    cluster.client(from).ok("CLIENT PAUSE 60000 WRITE");
    let end = offset(cluster.client(from), "master_repl_offset");
    assert!(end.is_some());
    cluster.wait("the copy to be whole", |cluster| {
        offset(cluster.client(to), "slave_repl_offset") >= end
    });
}

fn full_syncs(cluster: &Cluster, primary: NodeRef) -> Option<String> {
    cluster.client(primary).info("stats", "sync_full")
}

#[test]
fn a_durable_shard_takes_over_from_a_plain_primary_though_it_loses_its_leader() {
    let (mut cluster, nodes, plain) = shard_and_primary(Cluster::new());
    let first = cluster.primary_of(0);
    follow(&cluster, first, plain);
    wait_linked(&mut cluster, first, plain);
    let refused = cluster.client(first).error("SET count 1");
    assert!(refused.starts_with("READONLY "), "{refused}");

    // These writes are still in flight: uncommitted, or not even executed.
    count(&mut cluster.client(plain));
    cluster.kill(first);
    let second = other(nodes, first);
    wait_linked(&mut cluster, second, plain);
    assert!(
        cluster
            .client(second)
            .ask("GET count")
            .parse::<u64>()
            .is_ok()
    );
    cluster.start(first);
    cluster.wait_same_data(&[plain, first, second]);
    // The new leader resumed from the committed offset without a full sync.
    assert_eq!(full_syncs(&cluster, plain).as_deref(), Some("1"));

    cluster.wait("the shard to be promoted", |cluster| {
        let leader = cluster.primary_of(0);
        cluster.client(leader).run("REPLICAOF NO ONE").is_ok()
    });
    cluster.wait("a write of a client", |cluster| {
        let leader = cluster.primary_of(0);
        cluster.client(leader).run("SET own 1").is_ok()
    });
    let role = |node| cluster.client(node).info("replication", "role");
    assert!(
        nodes
            .iter()
            .any(|node| role(*node).as_deref() == Some("master"))
    );
    let own = cluster.client(plain).run("EXISTS own");
    assert_eq!(own, Reply::Int(0));
}

/// If the leader is lost during a full sync, the new leader must restart the sync, and the
/// partially loaded snapshot must never be served to clients.
#[test]
fn full_sync_restarts_after_leader_loss() {
    let (mut cluster, nodes, plain) = shard_and_primary(Cluster::new());
    let first = cluster.primary_of(0);
    let second = other(nodes, first);
    // Make loading take longer than the test's timeout.
    cluster.client(first).ok("CONFIG SET key-load-delay 500000");
    follow(&cluster, first, plain);
    cluster.wait("a part of the file to be committed", |cluster| {
        [first, second].iter().all(|node| {
            let mut client = cluster.client(*node);
            client.ok("READONLY");
            words(&client.run("GET s1")).starts_with("LOADING ")
        })
    });
    cluster.kill(first);
    wait_linked(&mut cluster, second, plain);
    cluster.start(first);
    cluster.wait_same_data(&[plain, first, second]);
    assert_eq!(full_syncs(&cluster, plain).as_deref(), Some("2"));
}

/// A shard must replicate a value from an external primary even if the value exceeds the log's
/// in-flight limit.
#[test]
fn a_long_value_of_a_primary_comes_in_parts() {
    let (mut cluster, [a, b], plain) = shard_and_primary(Cluster::steady());
    let long = vec![b'v'; 20 << 20];
    let reply = cluster.client(plain).try_call(&[b"SET", b"long", &long]);
    assert!(reply.is_ok_and(|reply| reply.is_ok()));
    let leader = cluster.primary_of(0);
    follow(&cluster, leader, plain);
    wait_linked(&mut cluster, leader, plain);
    cluster.wait_same_data(&[plain, a, b]);
}

/// A shard must log a warning when its sync buffer overflows, so that an operator copying a server
/// under heavy write load knows why the sync restarts.
#[test]
fn shard_warns_when_its_sync_buffer_overflows() {
    let (mut cluster, _, plain) = shard_and_primary(Cluster::steady());
    let leader = cluster.primary_of(0);
    let mut client = cluster.client(leader);
    let limit: [&[u8]; 2] = [b"client-output-buffer-limit", b"replica 1 0 0"];
    let reply = client.try_call(&[b"CONFIG", b"SET", limit[0], limit[1]]);
    assert!(reply.is_ok_and(|reply| reply.is_ok()));
    // Make loading take longer than the test's timeout.
    client.ok("CONFIG SET key-load-delay 500000");
    follow(&cluster, leader, plain);
    cluster.wait("a warning", |cluster| {
        count(&mut cluster.client(plain));
        cluster.log(leader).contains("buffering has stopped")
    });
}

/// A refused failover must not lift the operator's pause on the old standalone primary. The
/// operator will next run the command that the error suggests, and writes accepted in between would
/// be lost.
#[test]
fn standalone_primary_stays_paused_after_a_refused_failover() {
    let (mut cluster, _, plain) = shard_and_primary(Cluster::steady());
    let leader = cluster.primary_of(0);
    follow(&cluster, leader, plain);
    wait_linked(&mut cluster, leader, plain);
    let mut old = cluster.client(plain);
    old.ok("CLIENT PAUSE 60000 WRITE");
    cluster.wait("the failover to be refused", |cluster| {
        let refused = cluster.client(leader).error("CLUSTER FAILOVER");
        refused.contains("REPLICAOF NO ONE")
    });
    let paused = old.info("clients", "paused_actions");
    assert_eq!(paused.as_deref(), Some("write"));
}

/// A cluster can be restored by having each shard replicate from a server loaded with the file of
/// the old shard that owned its slots (docs/backups.md).
#[test]
fn a_cluster_is_restored_from_the_files_of_another_one() {
    const LIBRARY: &[u8] =
        b"#!lua name=lib\nserver.register_function('f', function() return 1 end)";
    let mut old = Cluster::steady();
    old.add_durable_shards(2);
    let mut router = old.router();
    for n in 0..500 {
        router.run(&format!("SET key:{n} {n}"));
    }
    let mut cluster = Cluster::steady();
    let (shards, _) = cluster.add_durable_shards(2);
    for slot in [0, 16383] {
        let saved = old.primary_of(slot);
        let mut client = old.client(saved);
        let reply = client.try_call(&[b"FUNCTION", b"LOAD", LIBRARY]);
        assert_eq!(reply.ok().as_ref().map(words).as_deref(), Some("lib"));
        assert_eq!(client.ask("BGSAVE"), "Background saving started");
        old.wait("the file to be whole", |old| {
            let mut client = old.client(saved);
            client.info("persistence", "rdb_bgsave_in_progress") == Some("0".into())
        });

        let server = cluster.add_node(&PLAIN);
        let dir = cluster.node_dir(server);
        std::fs::create_dir_all(dir).expect("a folder");
        let file = old.node_dir(saved).join("dump.rdb");
        std::fs::copy(file, dir.join("dump.rdb")).expect("copied");
        cluster.start(server);
        let leader = cluster.primary_of(slot);
        follow(&cluster, leader, server);
        cluster.wait("the shard to have the keys", |cluster| {
            let mut client = cluster.client(leader);
            client.info("replication", "master_link_status") == Some("up".into())
        });
        cluster.client(leader).ok("REPLICAOF NO ONE");
        cluster.stop(server);
        let functions = words(&cluster.client(leader).run("FUNCTION LIST"));
        assert!(functions.contains("lib"), "{functions}");
    }
    let ports = shards.iter().flatten().map(|node| cluster.port(*node));
    let mut router = Router::new(ports.collect());
    for n in 0..500 {
        let reply = router.run(&format!("GET key:{n}"));
        assert_eq!(words(&reply), n.to_string(), "key:{n}");
    }
}

/// A plain server that replicates a durable shard must receive its committed data, also after a
/// leader change. This is the rollback path.
#[test]
fn a_plain_server_follows_a_durable_shard() {
    let (mut cluster, nodes, plain) = shard_and_primary(Cluster::new());
    let first = cluster.primary_of(0);
    write(&mut cluster.client(first), 2);
    follow(&cluster, plain, first);
    count(&mut cluster.client(first));
    // Larger than one log entry.
    let large = vec![b'v'; 5 << 20];
    let reply = cluster.client(first).try_call(&[b"SET", b"large", &large]);
    assert!(reply.is_ok_and(|reply| reply.is_ok()));
    let second = other(nodes, first);
    cluster.wait_same_data(&[plain, first, second]);
    let refused = cluster.client(plain).error("SET count 1");
    assert!(refused.starts_with("READONLY "), "{refused}");

    cluster.kill(first);
    let second = cluster.primary_of(0);
    follow(&cluster, plain, second);
    count(&mut cluster.client(second));
    cluster.start(first);
    cluster.wait_same_data(&[plain, first, second]);
    cluster.client(plain).ok("REPLICAOF NO ONE");
    cluster.client(plain).ok("SET own 1");
}

/// A shard that has keys must refuse `REPLICAOF`, which would destroy its data.
#[test]
fn non_empty_shard_refuses_replicaof() {
    let (mut cluster, _, plain) = shard_and_primary(Cluster::steady());
    let leader = cluster.primary_of(0);
    cluster.client(leader).ok("SET own 1");
    let port = cluster.port(plain);
    let line = format!("REPLICAOF 127.0.0.1 {port}");
    let refused = cluster.client(leader).error(&line);
    assert!(refused.contains("FLUSHALL"), "{refused}");
    assert_eq!(cluster.client(leader).ask("GET own"), "1");
}

/// A shard can replicate from an external primary only once it has slots. Otherwise every migration
/// step would succeed, and the shard would then reject all clients.
#[test]
fn a_shard_without_slots_follows_once_it_has_some() {
    let (mut cluster, _, plain) = shard_and_primary(Cluster::steady());
    let leader = cluster.primary_of(0);
    let line = format!("REPLICAOF 127.0.0.1 {}", cluster.port(plain));
    let mut client = cluster.client(leader);
    client.ok("SET old 1");
    client.ok("CLUSTER DELSLOTSRANGE 0 16383");
    let refused = client.error(&line);
    for command in ["FLUSHALL", "CLUSTER ADDSLOTSRANGE 0 16383"] {
        assert!(refused.contains(command), "{refused}");
    }
    client.ok("FLUSHALL");
    cluster.add_slots(leader, 0, 16383);
    cluster.wait("the shard to follow", |_| client.run(&line).is_ok());
}

/// A shard does not replicate from a primary that uses databases which the shard lacks. Keys in
/// those databases would be unreachable, and would not be sent to the shard's own replicas.
#[test]
fn a_shard_follows_no_primary_that_uses_databases_which_it_lacks() {
    let mut cluster = Cluster::steady();
    cluster.add_durable_shard();
    let leader = cluster.primary_of(0);
    // The second server has keys in database 1.
    let [first, second] = [0, 1].map(|round| {
        let plain = cluster.add_node(&PLAIN);
        cluster.start(plain);
        write(&mut cluster.client(plain), round);
        plain
    });
    let wait_told = |cluster: &mut Cluster, directive: &str| {
        cluster.wait(directive, |cluster| cluster.log(leader).contains(directive));
        // The shard keeps its existing data.
        let count = cluster.client(leader).ask("GET count");
        assert!(count.parse::<u64>().is_ok(), "{count}");
    };
    follow(&cluster, leader, first);
    wait_linked(&mut cluster, leader, first);
    follow(&cluster, leader, second);
    wait_told(&mut cluster, "'cluster-databases 2'");
    let mut client = cluster.client(leader);
    let link = client.info("replication", "master_link_status");
    assert_eq!(link.as_deref(), Some("down"));

    // The same applies to a database first selected in the replication stream.
    follow(&cluster, leader, first);
    wait_linked(&mut cluster, leader, first);
    let mut client = cluster.client(first);
    client.ok("SELECT 3");
    client.ok("SET hidden 1");
    wait_told(&mut cluster, "'cluster-databases 4'");
}

/// Adds a single Sentinel.
fn add_sentinel(cluster: &mut Cluster, server: &Path) -> NodeRef {
    // The server runs in Sentinel mode when invoked under this name.
    let program = cluster.dir().join("redis-sentinel");
    let server = server.canonicalize().expect("the server's file");
    std::os::unix::fs::symlink(server, &program).expect("a link");
    // Register it as a witness, so that the harness sends it no client commands.
    let sentinel = cluster.add_program(program, &["cluster-enabled no"], true);
    cluster.start(sentinel);
    sentinel
}

/// Makes the Sentinel monitor `primary`, and waits until it has discovered `replica`.
fn watch(cluster: &mut Cluster, sentinel: NodeRef, primary: NodeRef, replica: NodeRef) {
    let mut client = cluster.client(sentinel);
    let port = cluster.port(primary);
    client.ok(&format!("SENTINEL MONITOR main 127.0.0.1 {port} 1"));
    let replica = format!("127.0.0.1:{}", cluster.port(replica));
    cluster.wait("the Sentinel to know the replica", |_| {
        words(&client.run("SENTINEL REPLICAS main")).contains(&replica)
    });
}

/// Moves the clients of a standalone server to a durable shard and back, using the manual steps in
/// docs/moving-in.md.
fn clients_move_to_a_shard_and_back(program: PathBuf, is_watched: bool) {
    let mut cluster = Cluster::steady();
    let [a, b, _] = cluster.add_durable_shard();
    let sentinel = is_watched.then(|| add_sentinel(&mut cluster, &program));
    let plain = cluster.add_program(program, &PLAIN, false);
    cluster.start(plain);
    let mut old = cluster.client(plain);
    write(&mut old, 0);
    for line in [
        "SADD words a b c",
        "XGROUP CREATE stream group 0",
        "XREADGROUP GROUP group me COUNT 1 STREAMS stream >",
    ] {
        old.run(line);
    }
    let leader = cluster.primary_of(0);
    follow(&cluster, leader, plain);
    // The shard now rejects writes, so the writers settle on the old server.
    let ports = [plain, a, b].map(|node| cluster.port(node));
    let writers = vec!["key".to_owned(); 4];
    let load = Load::start_each(ports.into(), writers, Duration::from_millis(1));
    wait_linked(&mut cluster, leader, plain);
    if let Some(sentinel) = sentinel {
        watch(&mut cluster, sentinel, plain, leader);
    }
    load.wait_for(500, TIME_LIMIT);

    if let Some(sentinel) = sentinel {
        cluster.client(sentinel).ok("SENTINEL REMOVE main");
    }
    pause_until_copied(&mut cluster, plain, leader);
    let mut new = cluster.client(leader);
    new.ok("REPLICAOF NO ONE");
    // The old server now rejects writes.
    follow(&cluster, plain, leader);
    old.ok("CLIENT UNPAUSE");
    load.wait_for(500, TIME_LIMIT);
    cluster.wait("the old server to copy the shard", |cluster| {
        let link = cluster
            .client(plain)
            .info("replication", "master_link_status");
        link.as_deref() == Some("up")
    });
    if let Some(sentinel) = sentinel {
        // Operators should not let a Sentinel monitor the shard. If one does, it must not discover
        // the old server as a replica there, or it would turn that server into a replica again
        // after the rollback.
        watch(&mut cluster, sentinel, leader, other([a, b], leader));
        let replicas = words(&cluster.client(sentinel).run("SENTINEL REPLICAS main"));
        let outside = format!("127.0.0.1:{}", cluster.port(plain));
        assert!(!replicas.contains(&outside), "{replicas}");
    }
    // The payload is replicated unchanged, so the old server must be able to read it even if it
    // runs an older version.
    let reply = new.run("DUMP words");
    let payload = reply.as_bytes().expect("a payload");
    let restored = new.try_call(&[b"RESTORE", b"copy", b"0", payload]);
    assert!(restored.is_ok_and(|reply| reply.is_ok()));
    let counted = new.ask("GET count");

    pause_until_copied(&mut cluster, leader, plain);
    // Without slots, the shard rejects writes regardless of which node leads next.
    new.ok("CLUSTER DELSLOTSRANGE 0 16383");
    old.ok("REPLICAOF NO ONE");
    new.ok("CLIENT UNPAUSE");
    load.wait_for(500, TIME_LIMIT);
    let report = load.finish();
    let mut router = Router::new(vec![cluster.port(plain)]);
    assert!(report.assert_nothing_lost(&mut router) > 1000);
    for (line, expected) in [
        ("GET count", counted.as_str()),
        ("SCARD words", "3"),
        ("SCARD copy", "3"),
        ("XLEN stream", "60"),
    ] {
        assert_eq!(old.ask(line), expected, "{line}");
    }
}

#[test]
fn clients_of_redis_move_to_a_durable_shard_and_back() {
    if let Some(redis) = tools::redis("moving from Redis to a durable shard") {
        clients_move_to_a_shard_and_back(redis, false);
    }
}

#[test]
fn clients_of_a_valkey_with_a_sentinel_move_to_a_durable_shard_and_back() {
    if let Some(valkey) = tools::valkey("moving from Valkey to a durable shard") {
        clients_move_to_a_shard_and_back(valkey, true);
    }
}
