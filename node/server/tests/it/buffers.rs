//! Tests that only data counts against `maxmemory`.
//!
//! Each load makes a cache hold several megabytes while its data stays the same. A buffer that no
//! account covers then shows in `INFO` or, if it is short-lived, evicts a key. Add a load for each
//! new kind of buffer.

use crate::harness::cluster::NodeRef;
use crate::harness::{Client, Cluster};
use crate::log_reader::{call, info, pin};
use crate::proxy::check;
use crate::standby::{lone_server, succeed};
use holdfast_feed::{FETCH_BYTES, Request, Which};
use std::io::Write;

const MIB: i64 = 1 << 20;
/// The memory that a load must hold, and the part of it that may count as data.
const LOAD_BYTES_MIN: i64 = 4 * MIB;
const GAP_BYTES_MAX: i64 = MIB;
/// Overwrites the value of `page` with one of the same size.
const REWRITE: &str = "SETRANGE page 0";

struct Cache {
    cluster: Cluster,
    node: NodeRef,
    admin: Client,
    /// The connections that keep the load in place.
    held: Vec<Client>,
}

type Load = (&'static str, fn(&mut Cache));

impl Cache {
    fn new(cluster: Cluster, node: NodeRef) -> Cache {
        let mut admin = cluster.client(node);
        admin.ok("CONFIG SET maxmemory-policy allkeys-lru slowlog-max-len 0 rdbcompression no");
        admin.ok("CONFIG SET repl-backlog-size 16kb repl-diskless-sync-delay 0 repl-timeout 3600");
        admin.run("SETRANGE page 9999 x");
        let held = Vec::new();
        Cache {
            cluster,
            node,
            admin,
            held,
        }
    }

    /// Returns the used memory, and the part of it that counts against `maxmemory`.
    fn memory(admin: &mut Client) -> (i64, i64) {
        let info = admin.ask("INFO memory");
        let [used, exempt] = ["used_memory:", "mem_not_counted_for_evict:"].map(|name| {
            let text = info.split_whitespace().find_map(|it| it.strip_prefix(name));
            text.expect(name).parse::<i64>().expect("a number")
        });
        (used, used - exempt)
    }

    /// Sends inline commands on a new connection that never reads.
    fn hold_at(&mut self, node: NodeRef, lines: &str) {
        let mut client = self.cluster.client(node);
        client.socket().write_all(lines.as_bytes()).expect("sent");
        self.held.push(client);
    }

    fn hold(&mut self, lines: &str) {
        self.hold_at(self.node, lines);
    }

    /// Holds one command with 500 names on each of 30 connections.
    fn hold_names(&mut self, command: &str) {
        for client in 0..30 {
            let names: Vec<_> = (0..500).map(|n| format!("{client}:{n:090}")).collect();
            self.hold(&format!("{command} {} 0\n", names.join(" ")));
        }
    }

    /// Runs 12 MB of commands.
    fn repeat(&mut self, command: &str) {
        for _ in 0..12 {
            let lines = pages(command, 100);
            self.admin
                .socket()
                .write_all(lines.as_bytes())
                .expect("sent");
            (0..100).for_each(|_| drop(self.admin.receive().expect("a reply")));
        }
    }

    /// Connects a client that reads only the first reply.
    fn listen(&mut self, command: &str) {
        let mut client = self.cluster.client(self.node);
        client.run(command);
        self.held.push(client);
    }

    fn other_node(&self) -> NodeRef {
        let mut nodes = self.cluster.nodes();
        nodes.find(|it| *it != self.node).expect("another node")
    }

    fn check(&mut self, (name, load): Load) {
        let (used, data) = Cache::memory(&mut self.admin);
        let limit = data + 3 * GAP_BYTES_MAX;
        self.admin.ok(&format!("CONFIG SET maxmemory {limit}"));
        load(self);
        let (admin, mut shown) = (&mut self.admin, 0);
        self.cluster.wait(&format!("{name} to be exempt"), |_| {
            let now = Cache::memory(admin);
            let (held, gap) = (now.0 - used, now.1 - data);
            if std::mem::replace(&mut shown, held / MIB) != held / MIB {
                eprintln!("{name}: {gap} of {held} bytes count as data");
            }
            let evicted = admin.info("stats", "evicted_keys");
            assert_eq!(evicted.as_deref(), Some("0"), "{name}");
            held >= LOAD_BYTES_MIN && gap < GAP_BYTES_MAX
        });
    }
}

/// Returns `count` commands whose last argument has the size of `page`.
fn pages(command: &str, count: usize) -> String {
    format!("{command} {}\n", "x".repeat(10_000)).repeat(count)
}

fn plain(directives: &[&str]) -> Cache {
    let mut cluster = Cluster::new();
    let node =
        cluster.add_node(&[&["cluster-enabled no", "durability async"], directives].concat());
    cluster.start(node);
    Cache::new(cluster, node)
}

#[test]
fn clients_are_not_data() {
    let loads: [Load; 14] = [
        ("replies", |it| it.hold(&"GET page\n".repeat(1500))),
        ("input", |it| {
            it.hold(&format!(
                "*2\r\n$4\r\nECHO\r\n$7000000\r\n{}",
                "x".repeat(6_000_000)
            ));
        }),
        ("a transaction", |it| {
            it.hold(&format!(
                "MULTI\n{}",
                "MGET a b c d e f g h i\n".repeat(30_000)
            ));
        }),
        ("messages", |it| {
            it.listen("SUBSCRIBE news");
            it.repeat("PUBLISH news");
        }),
        ("a monitor", |it| {
            it.listen("MONITOR");
            it.repeat("EXISTS");
        }),
        ("arguments", |it| {
            it.hold(&format!("*300000\r\n{}", "$1\r\na\r\n".repeat(270_000)))
        }),
        ("tracked keys", |it| {
            let reads: Vec<_> = (0..6000).map(|n| format!("GET {n:01000}\n")).collect();
            it.hold(&format!("HELLO 3\nCLIENT TRACKING on\n{}", reads.concat()));
        }),
        ("tracked prefixes", |it| {
            let add = |n| format!("CLIENT TRACKING on BCAST PREFIX {n:030000}\n");
            it.hold(&(0..100).map(add).collect::<String>());
        }),
        ("scripts", |it| {
            (0..100).for_each(|n| drop(it.admin.run(&format!("EVAL return#'{n:030000}' 0"))));
        }),
        ("cursors", |it| {
            it.admin.ok("FT.CREATE index SCHEMA n NUMERIC");
            (0..200).for_each(|n| drop(it.admin.run(&format!("HSET {n} n 1 a 1 b {n:0300}"))));
            it.hold(&"FT.AGGREGATE index * LOAD * WITHCURSOR COUNT 1\n".repeat(100));
        }),
        ("the slow log", |it| {
            it.admin
                .ok("CONFIG SET slowlog-max-len 9999 slowlog-log-slower-than 0");
            it.hold(&format!("EXISTS{}\n", format!(" {:0100}", 0).repeat(30)).repeat(2000));
        }),
        ("subscriptions", |it| it.hold_names("SUBSCRIBE")),
        ("watches", |it| it.hold_names("WATCH")),
        ("blocked clients", |it| it.hold_names("BLPOP")),
    ];
    for load in loads {
        plain(&[]).check(load);
    }
}

#[test]
fn files_replicas_and_garbage_are_not_data() {
    plain(&[]).check(("garbage", |it| {
        it.admin.ok("DEBUG PAUSE-CRON 1");
        let script = b"local t = {} for i = 1, 1e5 do t[i] = 'abc' .. i end";
        it.admin
            .try_call(&[b"EVAL", script, b"0"])
            .expect("a reply");
    }));
    plain(&[]).check(("the backlog", |it| {
        it.listen("PSYNC ? -1");
        it.repeat(REWRITE);
    }));
    let loads: [Load; 2] = [
        ("a transfer", |it| {
            it.admin.ok("CONFIG SET rdb-key-save-delay 600000000");
            it.listen("PSYNC ? -1");
            it.admin.run("SETRANGE large 0 y");
        }),
        ("a stalled snapshot", |it| {
            it.listen("REPLCONF capa eof");
            it.held[0].send(&[b"SYNC"]).expect("sent");
        }),
    ];
    for load in loads {
        let mut cache = plain(&[]);
        cache.admin.run("SETRANGE large 16000000 x");
        cache.check(load);
    }
}

#[test]
fn flushed_keys_that_a_snapshot_needs_are_not_data() {
    let mut cache = plain(&["rdb-key-save-delay 600000000"]);
    let client = &mut cache.admin;
    client.ok("DEBUG POPULATE 500 old 10000");
    let limit = Cache::memory(client).1 + GAP_BYTES_MAX;
    client.ok(&format!("CONFIG SET maxmemory {limit}"));
    client.run("BGSAVE");
    client.ok("FLUSHDB");
    (0..300).for_each(|n| client.ok(&format!("SET {n} {n:010000}")));
    client.run("BGSAVE CANCEL");
    client.ok("SET last v");
    assert_eq!(client.ask("DBSIZE"), "301");
}

#[test]
fn frozen_collections_are_not_data() {
    let mut cache = plain(&["rdb-key-save-delay 600000000"]);
    cache.repeat("RPUSH list");
    let push = format!("RPUSH victim {}", "x".repeat(MIB as usize));
    (0..10).for_each(|_| drop(cache.admin.run(&push)));
    cache.admin.run("EXPIRE victim 1000");
    cache.admin.ok("SET other v EX 9000");
    cache.check(("the old parts of a list", |it| {
        it.admin.run("BGSAVE");
        (0..600).for_each(|n| it.admin.ok(&format!("LSET list {n} {n:010000}")));
    }));
    // Evicting one list is enough, although the snapshot keeps it in memory.
    let client = &mut cache.admin;
    let limit = Cache::memory(client).1 - 5 * MIB;
    client.ok("CONFIG SET maxmemory-policy volatile-ttl maxmemory-samples 64");
    client.ok(&format!("CONFIG SET maxmemory {limit}"));
    client.ok("SET last v");
    assert_eq!(client.info("stats", "evicted_keys").as_deref(), Some("1"));
}

#[test]
fn logs_and_links_are_not_data() {
    let loads: [Load; 3] = [
        ("readers of the log", |it| {
            it.admin.run("XREAD STREAMS __changes__ $");
            it.repeat(REWRITE);
            (0..2).for_each(|_| it.hold(&"XREAD STREAMS __changes__ 0\n".repeat(8)));
        }),
        ("forwarded replies", |it| {
            (0..8).for_each(|_| it.hold_at(it.other_node(), &"GET page\n".repeat(1500)));
        }),
        ("uncommitted writes", |it| {
            let others = it.cluster.nodes().filter(|node| *node != it.node);
            others.for_each(|node| it.cluster.pause(node, true));
            (0..12).for_each(|_| it.hold(&pages(REWRITE, 100)));
        }),
    ];
    for load in loads {
        let mut cluster = Cluster::steady().common("durability-timeout 600000");
        cluster.add_durable_server();
        let node = cluster.primary();
        Cache::new(cluster, node).check(load);
    }
}

#[test]
fn copies_of_the_receipts_for_a_snapshot_and_its_readers_are_not_data() {
    let mut cluster = Cluster::steady().common("durability-timeout 600000");
    cluster.add_durable_server();
    let node = cluster.primary();
    let mut cache = Cache::new(cluster, node);
    // A paused forwarder acknowledges no reply, so the receipts stay.
    let forwarder = cache.other_node();
    cache.admin.ok("CLIENT PAUSE 600000 WRITE");
    (0..16).for_each(|_| cache.hold_at(forwarder, &"GETEX page EX 99999\n".repeat(40)));
    let Cache { cluster, admin, .. } = &mut cache;
    cluster.wait("the commands", |_| {
        admin.info("clients", "blocked_clients").as_deref() == Some("16")
    });
    cluster.pause(forwarder, true);
    admin.ok("CLIENT UNPAUSE");
    cluster.wait("the receipts", |_| {
        admin.ask("INFO commandstats").contains("getex:calls=640,")
    });
    admin.ok("SET last 1");

    let limit = Cache::memory(admin).1 + 3 * GAP_BYTES_MAX;
    admin.ok(&format!("CONFIG SET maxmemory {limit}"));
    let mut reader = cluster.client(node);
    let since = Which::Since(info(&mut reader).last.index);
    std::thread::scope(|scope| {
        let pins = scope.spawn(|| (0..3).for_each(|_| _ = pin(&mut reader, since)));
        // Each command evicts if the copies count as data.
        while !pins.is_finished() {
            admin.ask("PING");
        }
    });
    assert_eq!(admin.info("stats", "evicted_keys").as_deref(), Some("0"));
}

#[test]
fn exports_of_cold_values_are_not_data() {
    let (mut cluster, _) = lone_server();
    let node = cluster.primary();
    let mut cache = Cache::new(cluster, node);
    cache.admin.ok("CONFIG SET ext-storage-enabled yes");
    // The key file takes several reads.
    let fill = b"for i = 1, 24000 do redis.call('SETRANGE', ('k'):rep(90) .. i, 999, 'x') end";
    let admin = &mut cache.admin;
    admin.try_call(&[b"EVAL", fill, b"0"]).expect("a reply");
    cache.cluster.wait("cold values", |_| {
        admin.run("DEBUG EXT-STORAGE SPILL");
        let cold = admin.info("ext_storage", "ext_storage_cold_keys");
        cold.as_deref() == Some("24001")
    });
    let last = info(admin).last.index;
    let id = pin(admin, Which::Since(last)).id;
    call(admin, Request::Release { id }).expect("released");
    cache.check(("open exports", |it| {
        for _ in 0..2 {
            let (id, offset) = (pin(&mut it.admin, Which::Latest).id, 10 * FETCH_BYTES);
            let piece = call(&mut it.admin, Request::Fetch { id, offset });
            assert!(!piece.expect("a piece").is_empty());
        }
    }));
}

#[test]
fn records_that_a_standby_has_yet_to_apply_are_not_data() {
    let ((mut source, from), (mut cluster, to)) = (lone_server(), lone_server());
    succeed(&format!("create --from {from} --to {to}"));
    let (writer, node) = (source.primary(), cluster.primary());
    let mut cache = Cache {
        admin: cluster.client(node),
        cluster,
        node,
        held: vec![source.client(writer)],
    };
    cache.check(("a batch", |it| {
        it.admin.ok("CLIENT PAUSE 600000 WRITE");
        let reply = it.held[0].try_call(&[b"SET", b"large", &vec![b'x'; 7_000_000]]);
        assert!(reply.expect("a reply").is_ok());
    }));
}

#[test]
fn migrations_and_the_bus_are_not_data() {
    let mut cluster = Cluster::steady();
    let [node, target] = [(); 2].map(|()| cluster.add_node(&["durability async"]));
    cluster.start_all();
    cluster.add_slots(node, 0, 16383);
    cluster.meet_all();
    cluster.wait_healthy();
    let id = cluster.id(target);
    let mut cache = Cache::new(cluster, node);
    cache.admin.run("SETRANGE large 12000000 x");
    (cache.admin).ok("CONFIG SET rdb-key-save-delay 600000000 cluster-node-timeout 600000");
    (cache.admin).ok(&format!(
        "CLUSTER MIGRATESLOTS SLOTSRANGE 0 16383 NODE {id}"
    ));
    cache.cluster.wait("the export to begin", |_| {
        cache.admin.ask("CLIENT LIST").contains("flags=E")
    });
    cache.cluster.pause(target, true);
    cache.check(("a migration", |it| drop(it.admin.run("SETRANGE large 0 y"))));
    cache.check(("the bus", |it| it.repeat("PUBLISH news")));
}

/// `INFO` cannot observe this memory, because it is short-lived or delays all replies.
#[test]
fn memory_of_running_commands_is_not_data() {
    let mut cache = plain(&["appendonly yes", "appendfsync always"]);
    let client = &mut cache.admin;
    client.run("SETRANGE large 8000000 x");
    let limit = Cache::memory(client).1 + 2 * GAP_BYTES_MAX;
    client.ok(&format!("CONFIG SET maxmemory {limit}"));
    for _ in 0..5 {
        check(
            client,
            &[
                ("SET large x", "OK"),
                ("SETRANGE large 8000000 x", ""),
                ("DBSIZE", "2"),
            ],
        );
    }
    client.run(&format!("EXISTS{}", " a".repeat(200_000)));
    assert_eq!(client.ask("DBSIZE"), "2", "many arguments");
    client.ok("CLIENT PAUSE 300 WRITE");
    client.ok(&format!("SET large {}", "x".repeat(8_000_000)));
    assert_eq!(client.ask("DBSIZE"), "2", "a delayed command");
    let script = "local s = ('x'):rep(1e4) for i = 1, 600 do redis.call('SET', 'page', s) end";
    client.ok("DEBUG AOF-FLUSH-SLEEP 300000");
    client
        .try_call(&[b"EVAL", script.as_bytes(), b"0"])
        .expect("a reply");
    assert_eq!(client.ask("DBSIZE"), "2", "the append-only file");
}

#[test]
fn paused_queries_are_not_data() {
    let mut cache = plain(&[]);
    cache.admin.ok("FT.CREATE i PREFIX 1 d SCHEMA n NUMERIC");
    let fill =
        "for i = 1, 2000 do redis.call('HSET', 'd' .. i, 'n', i, 't', ('x'):rep(5e3) .. i) end";
    cache
        .admin
        .try_call(&[b"EVAL", fill.as_bytes(), b"0"])
        .expect("a reply");
    cache.admin.run("FT.SEARCH i * LIMIT 0 0");
    cache.check(("a paused query", |it| {
        let query = "FT.AGGREGATE i * LOAD 1 t APPLY upper(@t) AS u GROUPBY 1 @u GROUPBY 0 REDUCE COUNT 0\n";
        it.hold(&query.repeat(2000));
    }));
}
