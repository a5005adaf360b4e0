//! Replication under `durability async`, with Holdfast or Valkey as the primary or the replica.

use crate::harness::client::{Reply, words};
use crate::harness::{Client, Cluster, NodeRef};
use crate::tools;
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

const ALONE: [&str; 4] = [
    "cluster-enabled no",
    "save \"\"",
    "enable-debug-command yes",
    "repl-diskless-sync-delay 0",
];

fn follow(cluster: &mut Cluster, replica: NodeRef, primary: NodeRef) {
    let port = cluster.port(primary);
    cluster
        .client(replica)
        .run(&format!("REPLICAOF 127.0.0.1 {port}"));
    wait_linked(cluster, replica);
}

fn wait_linked(cluster: &mut Cluster, replica: NodeRef) {
    cluster.wait("the link to be up", |c| {
        let status = c.client(replica).info("replication", "master_link_status");
        status.as_deref() == Some("up")
    });
}

/// Waits until a node has no save or rewrite pending and has written all of its append-only file,
/// so that killing it loses nothing.
#[track_caller]
pub fn wait_files_written(cluster: &mut Cluster, node: NodeRef) {
    cluster.wait("the files to be written", |c| {
        let info = c.client(node).ask("INFO persistence");
        !info.contains("in_progress:1")
            && !info.contains("scheduled:1")
            && (info.contains("aof_enabled:0") || info.contains("aof_buffer_length:0"))
    });
}

fn offset(client: &mut Client) -> Option<String> {
    client.info("replication", "master_repl_offset")
}

/// Waits until all nodes have the same replication offset and the same data.
fn assert_equal_copies(cluster: &mut Cluster, nodes: &[NodeRef]) {
    cluster.wait("all copies to be equal", |c| {
        let mut states = nodes.iter().map(|node| {
            let mut client = c.client(*node);
            let digest = client.ask("DEBUG DIGEST");
            // A key may expire between the two queries.
            (offset(&mut client), digest)
        });
        let first = states.next();
        states.all(|state| Some(state) == first)
    });
}

/// Issues a variety of writes, including ones that are replicated as different commands.
pub fn write(client: &mut Client, round: usize) {
    client.run(&format!("SELECT {}", round % 3));
    for n in 0..60 {
        client.run(&format!("SET s{n} {round} EX 1000"));
        client.run(&format!("INCRBYFLOAT f{n} 0.{round}"));
        client.run(&format!("SADD set {n} {round}"));
        client.run(&format!("XADD stream * n {n}"));
        client.run(&format!("ZADD zset {n} m{round}"));
        client.run(&format!("HSET hash f{n} {round}"));
    }
    client.run("SPOP set 7");
    client.run("SET short 1 PX 1");
    for line in ["MULTI", "LPUSH list a b", "RPOP list", "INCR units", "EXEC"] {
        client.run(line);
    }
    client.run("EVAL redis.call('incr','scripted')return(redis.call('lpush','list',1)) 0");
}

/// Tests a chain of a primary, a replica and a sub-replica through a dropped link and the loss of
/// the primary.
fn chain(programs: [PathBuf; 3]) {
    let mut cluster = Cluster::new();
    let [a, b, c] = programs.map(|program| cluster.add_program(program, &ALONE, false));
    cluster.start_all();
    write(&mut cluster.client(a), 0);
    follow(&mut cluster, b, a);
    write(&mut cluster.client(a), 1);
    follow(&mut cluster, c, b);
    // Same database as the previous round, so the stream contains no new `SELECT`.
    write(&mut cluster.client(a), 4);
    assert_equal_copies(&mut cluster, &[a, b, c]);
    let refused = cluster.client(b).error("SET s0 1");
    assert!(refused.starts_with("READONLY "), "{refused}");

    // A dropped link resumes with a partial resynchronization.
    cluster.client(a).run("CLIENT KILL TYPE replica");
    write(&mut cluster.client(a), 2);
    wait_linked(&mut cluster, b);
    assert_equal_copies(&mut cluster, &[a, b, c]);
    let partial = cluster.client(a).info("stats", "sync_partial_ok");
    assert_eq!(partial.as_deref(), Some("1"));

    // A write confirmed by `WAIT` survives the primary, and the sub-replica needs no full
    // resynchronization.
    cluster.client(a).ok("SET kept 1");
    assert_eq!(cluster.client(a).ask("WAIT 1 0"), "1");
    cluster.kill(a);
    cluster.client(b).ok("REPLICAOF NO ONE");
    wait_linked(&mut cluster, c);
    assert_eq!(cluster.client(b).ask("GET kept"), "1");
    write(&mut cluster.client(b), 3);
    assert_equal_copies(&mut cluster, &[b, c]);
    let partial = cluster.client(b).info("stats", "sync_partial_ok");
    assert_eq!(partial.as_deref(), Some("1"));
    let full = cluster.client(b).info("stats", "sync_full");
    assert_eq!(full.as_deref(), Some("1"));
}

#[test]
fn replicas_stay_consistent_across_disconnects_and_promotion() {
    let ours = crate::harness::cluster::server_program;
    chain([ours(), ours(), ours()]);
}

#[test]
fn valkey_and_holdfast_replicate_from_each_other() {
    let ours = crate::harness::cluster::server_program;
    let Some(theirs) = tools::valkey("replication with Valkey") else {
        return;
    };
    chain([theirs.clone(), ours(), theirs.clone()]);
    chain([ours(), theirs, ours()]);
}

const STRING: &[u8] = b"\0\x01x";
/// An empty stream in the format of Redis 8.8.
const STREAM: &[u8] = b"\x1b\0\0\0\0\0\0\0\0\0\0\x01\x01\0\0\0";

fn payload(body: &[u8], version: u16) -> Vec<u8> {
    let mut payload = [body, &version.to_le_bytes()].concat();
    payload.extend(holdfast_rdb::crc64(&payload).to_le_bytes());
    payload
}

fn restore(client: &mut Client, key: &str, body: &[u8], version: u16) {
    let reply = client.try_call(&[b"RESTORE", key.as_bytes(), b"0", &payload(body, version)]);
    assert_eq!(words(&reply.unwrap()), "OK", "{key}");
}

/// An older server may follow the replica.
#[test]
fn restored_keys_are_replicated_in_an_old_version_even_to_a_new_replica() {
    let mut cluster = Cluster::new();
    let primary = cluster.add_node(&ALONE);
    cluster.start_all();
    let mut valkey = cluster.client(primary);
    valkey.run("REPLCONF version 9.1.0");
    valkey.socket().write_all(b"PSYNC ? -1\r\n").unwrap();
    cluster.wait("the replica", |c| {
        let replica = c.client(primary).info("replication", "slave0");
        replica.is_some_and(|it| it.contains("state=online"))
    });
    let mut client = cluster.client(primary);
    restore(&mut client, "valkey", STRING, 80);
    restore(&mut client, "redis", b"\0\x01y", 14);
    client.run("SET the-end 1");

    let (mut stream, mut byte) = (Vec::new(), [0]);
    while !stream.ends_with(b"the-end") {
        valkey.socket().read_exact(&mut byte).unwrap();
        stream.extend(byte);
    }
    for body in [STRING, b"\0\x01y"] {
        let expected = payload(body, 10);
        let is_sent = stream.windows(expected.len()).any(|it| it == expected);
        assert!(is_sent, "{}", expected.escape_ascii());
    }
}

#[test]
fn restored_keys_reach_a_valkey_replica_whatever_their_version() {
    // One field that expires in the year 5872.
    const REDIS_HASH: &[u8] = b"\x18\0\0\0\0\0\x70\0\0\x01\x01\x01a\x01v";
    const VALKEY_HASH: &[u8] = b"\x16\x01\x01a\x01v\0\0\0\0\0\x70\0\0";
    let Some(valkey) = tools::valkey("RESTORE with a Valkey replica") else {
        return;
    };
    let mut cluster = Cluster::new();
    let primary = cluster.add_node(&ALONE);
    let replica = cluster.add_program(valkey, &ALONE, false);
    cluster.start_all();
    follow(&mut cluster, replica, primary);
    let mut client = cluster.client(primary);
    let mut restore = |key: &str, body, version| restore(&mut client, key, body, version);
    for version in [11, 12, 15, 80, 81] {
        restore(&format!("string{version}"), STRING, version);
    }
    cluster
        .client(primary)
        .run("CONFIG SET stream-redis-replication yes");
    restore("stream", STREAM, 14);
    restore("redis", REDIS_HASH, 12);
    restore("valkey", VALKEY_HASH, 81);
    assert_eq!(cluster.client(primary).ask("DBSIZE"), "8");
    cluster.wait("all keys to arrive", |c| {
        c.client(replica).ask("DBSIZE") == "8"
    });
    for key in ["redis", "valkey"] {
        let expiry = cluster
            .client(replica)
            .run(&format!("HPEXPIRETIME {key} FIELDS 1 a"));
        let expiry = words(&expiry);
        assert!(expiry.contains(&(0x70_u64 << 40).to_string()), "{expiry}");
    }
    let warning = "may reject the RESTORE";
    assert!(!cluster.log(primary).contains(warning));

    // Like Redis, this replica reports no version.
    let mut redis = cluster.client(primary);
    redis.socket().write_all(b"PSYNC ? -1\r\n").unwrap();
    cluster.wait("the second replica", |c| {
        c.client(primary).info("replication", "slave1").is_some()
    });
    restore("late", VALKEY_HASH, 80);
    cluster.wait("the warning", |c| c.log(primary).contains(warning));
}

/// A replica must connect from `bind-source-addr`, and must ignore an address that this machine
/// does not have.
#[test]
fn a_replica_connects_from_the_configured_address() {
    let mut cluster = Cluster::new();
    let [primary, replica] = [(); 2].map(|()| cluster.add_node(&ALONE));
    cluster.start_all();
    for (source, seen) in [("127.0.0.2", "127.0.0.2"), ("192.0.2.1", "127.0.0.1")] {
        let mut client = cluster.client(replica);
        client.ok(&format!("CONFIG SET bind-source-addr {source}"));
        client.ok("REPLICAOF NO ONE");
        follow(&mut cluster, replica, primary);
        cluster.wait("the primary to see it there", |c| {
            let shown = c.client(primary).info("replication", "slave0");
            shown.is_some_and(|shown| shown.starts_with(&format!("ip={seen},")))
        });
    }
}

#[test]
fn a_replica_connects_from_the_only_loopback_address_that_it_listens_on() {
    let mut cluster = Cluster::new();
    let [primary, replica] = [(); 2].map(|()| cluster.add_node(&ALONE));
    cluster.start_all();
    let mut client = cluster.client(replica);
    client.ok("CONFIG SET bind 127.0.0.3");
    client.ok(&format!("REPLICAOF 127.0.0.1 {}", cluster.port(primary)));
    cluster.wait("the primary to see it there", |c| {
        let shown = c.client(primary).info("replication", "slave0");
        shown.is_some_and(|shown| shown.starts_with("ip=127.0.0.3,"))
    });
}

/// Stalls the RDB transfer until the delay is reset.
const NO_KEYS: &str = "CONFIG SET rdb-key-save-delay 1000000000";

fn has_both_channels(cluster: &mut Cluster, primary: NodeRef) -> bool {
    let mut client = cluster.client(primary);
    let channels = ["slave0", "slave1"].map(|n| client.info("replication", n).unwrap_or_default());
    ["type=main-channel", "type=rdb-channel"]
        .iter()
        .all(|kind| channels.iter().any(|channel| channel.contains(kind)))
}

/// Tests dual-channel replication: the replica receives the RDB file on one connection and the
/// stream on another, including after both were dropped.
fn synchronize_on_two_connections(replica: PathBuf) {
    let mut cluster = Cluster::new();
    let config = [&ALONE[..], &["dual-channel-replication-enabled yes"]].concat();
    let a = cluster.add_node(&config);
    let b = cluster.add_program(replica, &config, false);
    cluster.start_all();
    write(&mut cluster.client(a), 0);
    cluster.client(a).ok(NO_KEYS);
    let port = cluster.port(a);
    cluster.client(b).ok(&format!("REPLICAOF 127.0.0.1 {port}"));
    cluster.wait("both channels", |c| has_both_channels(c, a));
    assert_eq!(cluster.client(a).ask("CLIENT KILL TYPE replica"), "2");
    cluster.wait("another synchronization", |c| {
        let full = c.client(a).info("stats", "sync_full");
        full.as_deref() == Some("2") && has_both_channels(c, a)
    });

    // The replica buffers the stream until it has loaded the file.
    write(&mut cluster.client(a), 1);
    cluster.wait("the stream to be kept by the replica", |c| {
        let kept = c.client(b).info("replication", "replicas_repl_buffer_size");
        kept.is_some_and(|bytes| bytes != "0")
    });
    cluster.client(a).ok("CONFIG SET rdb-key-save-delay 0");
    wait_linked(&mut cluster, b);
    write(&mut cluster.client(a), 2);
    assert_equal_copies(&mut cluster, &[a, b]);
    let mut client = cluster.client(a);
    assert_eq!(client.info("stats", "sync_full").as_deref(), Some("2"));
    assert_eq!(
        client.info("stats", "sync_partial_ok").as_deref(),
        Some("2")
    );
}

#[test]
fn dual_channel_sync_sends_the_rdb_file_separately() {
    synchronize_on_two_connections(crate::harness::cluster::server_program());
}

#[test]
fn dual_channel_sync_interoperates_with_valkey() {
    let Some(theirs) = tools::valkey("replication with Valkey") else {
        return;
    };
    synchronize_on_two_connections(theirs.clone());

    let mut cluster = Cluster::new();
    let config = [&ALONE[..], &["dual-channel-replication-enabled yes"]].concat();
    let a = cluster.add_program(theirs, &config, false);
    let b = cluster.add_node(&config);
    cluster.start_all();
    write(&mut cluster.client(a), 4);
    follow(&mut cluster, b, a);
    write(&mut cluster.client(a), 1);
    assert_equal_copies(&mut cluster, &[a, b]);
    // One connection requested a full synchronization, the other a partial one.
    let mut client = cluster.client(a);
    let counts = ["sync_full", "sync_partial_ok"].map(|field| client.info("stats", field));
    assert_eq!(counts, [Some("1".to_owned()), Some("1".to_owned())]);
}

#[test]
fn rdb_file_may_exceed_the_replica_output_buffer_limit() {
    let mut cluster = Cluster::new();
    let short = [
        "rdbcompression no",
        "repl-backlog-size 16kb",
        "client-output-buffer-limit replica 32kb 0 0",
    ];
    let a = cluster.add_node(&[&ALONE[..], &short].concat());
    let b = cluster.add_node(&ALONE);
    cluster.start_all();
    cluster.client(a).ok("DEBUG POPULATE 300 key 10000");
    follow(&mut cluster, b, a);
    assert_equal_copies(&mut cluster, &[a, b]);
}

/// A replica that flushed its data for an RDB transfer that then failed cannot resynchronize
/// partially.
#[test]
fn replica_that_flushed_its_data_does_a_full_resync() {
    let mut cluster = Cluster::new();
    let a = cluster.add_node(&ALONE);
    let b = cluster.add_node(&[&ALONE[..], &["repl-diskless-load flush-before-load"]].concat());
    cluster.start_all();
    write(&mut cluster.client(a), 0);
    follow(&mut cluster, b, a);
    assert_equal_copies(&mut cluster, &[a, b]);

    let broken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = broken.local_addr().expect("bound").port();
    std::thread::spawn(move || {
        let (mut stream, _) = broken.accept().expect("the replica");
        let mut piece = [0; 4096];
        while let Ok(bytes @ 1..) = stream.read(&mut piece) {
            let asked = String::from_utf8_lossy(&piece[..bytes]).to_ascii_uppercase();
            let mut answer = "+PONG\r\n".repeat(asked.matches("PING").count());
            answer += &"+OK\r\n".repeat(asked.matches("REPLCONF").count());
            if asked.contains("PSYNC") {
                answer += &format!("+FULLRESYNC {} 0\r\n$1000\r\nREDIS0011", "a".repeat(40));
            }
            stream.write_all(answer.as_bytes()).expect("sent");
            if asked.contains("PSYNC") {
                return;
            }
        }
    });
    cluster.client(b).ok(&format!("REPLICAOF 127.0.0.1 {port}"));
    cluster.wait("the file to be given up", |c| {
        c.log(b).contains("Discarding the half-loaded data")
    });
    follow(&mut cluster, b, a);
    assert_equal_copies(&mut cluster, &[a, b]);
}

/// Checks that a replica that is disconnected while loading needs only a partial resync. Otherwise
/// a replica whose load time exceeds the lifetime of its connections would repeat the full
/// synchronization forever.
#[test]
fn replica_disconnected_while_loading_resyncs_partially() {
    let mut cluster = Cluster::new();
    let [a, b] = [(); 2].map(|()| cluster.add_node(&ALONE));
    cluster.start_all();
    cluster.client(a).ok("DEBUG POPULATE 100 key 10");
    // Loading takes five seconds in total, so the dropped connection is noticed before it ends.
    let mut replica = cluster.client(b);
    replica.ok("CONFIG SET key-load-delay 50000");
    let port = cluster.port(a);
    replica.ok(&format!("REPLICAOF 127.0.0.1 {port}"));
    cluster.wait("the replica to load the file", |c| {
        let loading = c.client(b).info("persistence", "loading");
        loading.as_deref() == Some("1")
    });
    assert_eq!(cluster.client(a).ask("CLIENT KILL TYPE replica"), "1");
    cluster.client(a).ok("SET behind 1");
    wait_linked(&mut cluster, b);
    assert_equal_copies(&mut cluster, &[a, b]);
    let full = cluster.client(a).info("stats", "sync_full");
    assert_eq!(full.as_deref(), Some("1"));
}

/// `FAILOVER` must lose no acknowledged write while clients keep writing during the handover.
#[test]
fn a_planned_failover_loses_no_write() {
    let mut cluster = Cluster::new();
    let [a, b] = [(); 2].map(|()| cluster.add_node(&ALONE));
    cluster.start_all();
    follow(&mut cluster, b, a);
    let ports = [a, b].map(|node| cluster.port(node));
    let is_over = Arc::new(AtomicBool::new(false));
    let counts = [(); 4].map(|()| Arc::new(AtomicU64::new(0)));
    let writers = std::array::from_fn::<_, 4, _>(|n| {
        let (is_over, count) = (is_over.clone(), counts[n].clone());
        std::thread::spawn(move || {
            let mut at = 0;
            // The nodes are gone only if the test has failed.
            while !is_over.load(Ordering::Relaxed)
                && let Ok(mut client) = Client::connect(ports[at])
            {
                while !is_over.load(Ordering::Relaxed)
                    && matches!(client.try_run(&format!("INCR n{n}")), Ok(Reply::Int(_)))
                {
                    count.fetch_add(1, Ordering::Relaxed);
                }
                at = 1 - at;
            }
        })
    });
    let acknowledged = || counts.each_ref().map(|it| it.load(Ordering::Relaxed));
    for (primary, next) in [(a, b), (b, a), (a, b)] {
        let before = acknowledged();
        cluster.wait("writes of every client", |_| {
            (acknowledged().iter().zip(before)).all(|(now, before)| *now > before + 100)
        });
        cluster.client(primary).ok("FAILOVER TIMEOUT 60000");
        cluster.wait("the other one to lead", |c| {
            c.client(next).info("replication", "role").as_deref() == Some("master")
                && c.client(primary).info("replication", "role").as_deref() == Some("slave")
        });
        wait_linked(&mut cluster, primary);
    }
    is_over.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.join().expect("no panic");
    }
    for (n, acknowledged) in acknowledged().into_iter().enumerate() {
        let value = cluster.client(b).ask(&format!("GET n{n}"));
        assert_eq!(value, acknowledged.to_string());
    }
    assert_equal_copies(&mut cluster, &[a, b]);
}

/// Forwards bytes from `from` to `to` until `ends` returns true or either side closes.
fn forward(mut from: TcpStream, mut to: TcpStream, ends: impl Fn(&[u8]) -> bool + Send + 'static) {
    std::thread::spawn(move || {
        let mut piece = [0; 4096];
        while let Ok(bytes @ 1..) = from.read(&mut piece) {
            if ends(&piece[..bytes]) || to.write_all(&piece[..bytes]).is_err() {
                break;
            }
        }
        // The sockets may already be closed.
        let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
    });
}

/// Starts a proxy to `server` and returns its port. The proxy drops the first connection after
/// forwarding the failover request and before the reply.
fn lose_first_answer(server: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("bound").port();
    std::thread::spawn(move || {
        for (n, client) in listener.incoming().enumerate() {
            let client = client.expect("a connection");
            let server = TcpStream::connect(("127.0.0.1", server)).expect("the server");
            let [back, from] = [&client, &server].map(|end| end.try_clone().expect("a copy"));
            let is_asked = Arc::new(AtomicBool::new(false));
            let notes = Arc::clone(&is_asked);
            forward(client, server, move |piece| {
                let asks = String::from_utf8_lossy(piece).contains("FAILOVER");
                notes.fetch_or(n == 0 && asks, Ordering::SeqCst);
                false
            });
            forward(from, back, move |_| is_asked.load(Ordering::SeqCst));
        }
    });
    port
}

/// Checks that the primary steps down even if the failover reply is lost. Otherwise both nodes
/// would accept writes.
#[test]
fn primary_steps_down_even_if_the_failover_reply_is_lost() {
    let mut cluster = Cluster::new();
    let [a, b] = [(); 2].map(|()| cluster.add_node(&ALONE));
    let port = lose_first_answer(cluster.port(b));
    cluster.configure(b, &format!("replica-announce-port {port}"));
    cluster.start_all();
    follow(&mut cluster, b, a);
    cluster.client(a).ok("SET before 1");
    cluster.client(a).ok("FAILOVER");
    wait_linked(&mut cluster, a);
    cluster.client(b).ok("SET after 1");
    assert_equal_copies(&mut cluster, &[a, b]);
    let full = cluster.client(b).info("stats", "sync_full");
    assert_eq!(full.as_deref(), Some("0"));
}

#[test]
fn scan_continues_on_a_replica_with_the_same_hash_seed() {
    let mut cluster = Cluster::new();
    let config = [&ALONE[..], &["hash-seed some-seed"]].concat();
    let [a, b] = [(); 2].map(|()| cluster.add_node(&config));
    cluster.start_all();
    let mut client = cluster.client(a);
    for n in 0..1000 {
        client.run(&format!("SET k{n} x"));
        client.run(&format!("SADD set m{n}"));
    }
    follow(&mut cluster, b, a);
    assert_equal_copies(&mut cluster, &[a, b]);
    let mut clients = [a, b].map(|node| cluster.client(node));
    for (command, count) in [("SCAN {}", 1001), ("SSCAN set {}", 1000)] {
        let (mut cursor, mut found) = (String::from("0"), BTreeSet::new());
        for turn in 0.. {
            let reply = clients[turn % 2].run(&command.replace("{}", &cursor));
            let Reply::Array(parts) = reply else {
                panic!("{command}: {reply:?}");
            };
            cursor = words(&parts[0]);
            found.extend(words(&parts[1]).split(' ').map(str::to_owned));
            if cursor == "0" {
                break;
            }
        }
        // An iteration may return no elements.
        found.remove("");
        assert_eq!(found.len(), count, "{command}");
    }
}

/// A replica with `replicaof` in its configuration file, as in automated deployments, must need
/// only a partial resync after a restart.
#[test]
fn configured_replica_resyncs_partially_after_a_restart() {
    let mut cluster = Cluster::new();
    let [a, b] = [(); 2].map(|()| cluster.add_node(&ALONE));
    let port = cluster.port(a);
    cluster.configure(b, &format!("replicaof 127.0.0.1 {port}"));
    cluster.configure(b, "save 3600 1");
    cluster.start_all();
    wait_linked(&mut cluster, b);
    write(&mut cluster.client(a), 1);
    assert_equal_copies(&mut cluster, &[a, b]);
    assert!(cluster.stop(b).success());
    // Same database as before, so the stream contains no new `SELECT`.
    write(&mut cluster.client(a), 4);
    cluster.start(b);
    wait_linked(&mut cluster, b);
    assert_equal_copies(&mut cluster, &[a, b]);
    // The replica's RDB file records its replication offset, which allows a partial
    // resynchronization.
    let partial = cluster.client(a).info("stats", "sync_partial_ok");
    assert_eq!(partial.as_deref(), Some("1"));
}
