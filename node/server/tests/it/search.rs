//! Tests for search indexes across restarts, replication and failover, and for query limits.

use crate::harness::client::words;
use crate::harness::cluster::TIME_LIMIT;
use crate::harness::{Client, Cluster, NodeRef};
use crate::tools;
use std::io::Write;
use std::process::Command;
use std::time::Duration;

const ALONE: [&str; 4] = [
    "cluster-enabled no",
    "save \"\"",
    "enable-debug-command yes",
    "repl-diskless-sync-delay 0",
];

fn alone<const N: usize>(more: &[&str]) -> (Cluster, [NodeRef; N]) {
    let mut cluster = Cluster::new();
    let nodes = [(); N].map(|()| cluster.add_node(&[&ALONE, more].concat()));
    cluster.start_all();
    (cluster, nodes)
}

/// Creates one definition of each kind, and two documents.
fn define(c: &mut Client) {
    c.ok("FT.CREATE items PREFIX 1 item: SCHEMA name TEXT");
    c.ok("FT.ALTER items SCHEMA ADD price NUMERIC");
    c.ok("FT.ALIASADD shop items");
    c.ok("FT.SYNUPDATE items feet shoe boot");
    assert_eq!(c.ask("FT.DICTADD brands acme"), "1");
    assert_eq!(c.ask("HSET item:1 name boot price 80"), "2");
    assert_eq!(c.ask("HSET item:2 name shoe price 40"), "2");
}

/// Runs a query that depends on all definitions from `define` and returns the matching keys.
fn shoes(c: &mut Client) -> String {
    assert_eq!(words(&c.run("FT.DICTDUMP brands")), "acme");
    words(&c.run("FT.SEARCH shop shoe NOCONTENT SORTBY price"))
}

const BOTH: &str = "2 item:2 item:1";

fn fill(c: &mut Client, count: usize) {
    let script = "for n = 1, ARGV[1] do redis.call('HSET', 'item:' .. n, 'name', 'word' .. n) end";
    let count = count.to_string();
    let reply = c.try_call(&[b"EVAL", script.as_bytes(), b"0", count.as_bytes()]);
    reply.expect("an answer");
}

#[test]
fn a_lower_maxmemory_keeps_the_documents_that_fit() {
    const LOAD: &str = "for n = 1, 2000 do \
        local words = string.gsub('a# b# c# d# e# f#', '#', n) \
        redis.call('HSET', n, 't', words, 'g', words, 'n', n, 'v', struct.pack('f', n)) end";
    let number = |c: &mut Client, field: &str| -> u64 {
        let value = c.info("memory", field).expect("the field exists");
        value.parse().expect("a number")
    };
    for (algorithm, tenacity) in [("HNSW 8 EF_CONSTRUCTION 16", 10), ("FLAT 6", 100)] {
        let (mut cluster, [node]) = alone(&["maxmemory-policy allkeys-random"]);
        let mut c = cluster.client(node);
        c.ok(&format!(
            "FT.CREATE i SCHEMA t TEXT g TAG SORTABLE n NUMERIC \
             v VECTOR {algorithm} TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"
        ));
        c.run("EVAL return 0");
        let empty = number(&mut c, "used_memory");
        c.try_call(&[b"EVAL", LOAD.as_bytes(), b"0"])
            .expect("an answer");
        assert_eq!(words(&c.run("FT.SEARCH i * LIMIT 0 0")), "2000");
        let limit = empty.midpoint(number(&mut c, "used_memory"));
        c.ok(&format!(
            "CONFIG SET maxmemory-eviction-tenacity {tenacity} maxmemory {limit}"
        ));
        let mut keys = 0;
        cluster.wait("eviction to end", |_| {
            let found = words(&c.run("FT.SEARCH i * LIMIT 0 0"));
            let found: u32 = found.parse().expect("a count");
            let is_within =
                c.info("stats", "current_eviction_exceeded_time").as_deref() == Some("0");
            std::mem::replace(&mut keys, found) == found && is_within
        });
        assert!((500..1300).contains(&keys), "{algorithm}: {keys} keys");
        assert!(number(&mut c, "mem_not_counted_for_evict") > 0);

        // A limit that the node was within when it was set applies to all index memory.
        // The garbage of scripts is exempt too, so it is freed first.
        c.ok("SCRIPT FLUSH SYNC");
        c.ok("CONFIG SET maxmemory 16mb");
        c.run("SETRANGE large 20000000 x");
        assert_eq!(number(&mut c, "mem_not_counted_for_evict"), 0);
    }
}

#[test]
fn a_burst_evicts_only_the_documents_that_do_not_fit() {
    const LOAD: &str = "for n = 1, 3000 do \
        local vector = struct.pack('f', n) .. string.rep(struct.pack('f', n % 7), 31) \
        redis.call('HSET', n, 'v', vector, 't', string.rep('x', 100)) \
        redis.call('EXPIRE', n, 9999) end";
    let (mut cluster, [node]) = alone(&["maxmemory-policy volatile-random"]);
    let mut c = cluster.client(node);
    let used = |c: &mut Client| -> u64 {
        let value = c.info("memory", "used_memory").expect("the field exists");
        value.parse().expect("a number")
    };
    c.ok("FT.CREATE i SCHEMA v VECTOR FLAT 6 TYPE FLOAT32 DIM 32 DISTANCE_METRIC L2 t TAG");
    c.run("EVAL return 0");
    let empty = used(&mut c);
    c.try_call(&[b"EVAL", LOAD.as_bytes(), b"0"])
        .expect("an answer");
    assert_eq!(words(&c.run("FT.SEARCH i * LIMIT 0 0")), "3000");
    let full = used(&mut c);
    c.ok(&format!(
        "CONFIG SET maxmemory-eviction-tenacity 100 maxmemory {}",
        full + 50_000
    ));
    c.run(&format!("SETRANGE burst {} x", (full - empty) / 2));
    let mut keys = 0;
    cluster.wait("eviction to end", |_| {
        let found = words(&c.run("FT.SEARCH i * LIMIT 0 0"));
        let found: u32 = found.parse().expect("a count");
        std::mem::replace(&mut keys, found) == found && used(&mut c) < full + 100_000
    });
    let unused = full.saturating_sub(used(&mut c));
    assert!(keys > 0 && unused < (full - empty) / 20, "{keys} {unused}");
}

#[test]
fn valkey_glide_gets_flat_replies_under_resp3() {
    let (cluster, [node]) = alone(&[]);
    let mut c = cluster.client(node);
    define(&mut c);
    c.run("HELLO 3");
    c.ok("CLIENT SETINFO LIB-NAME GlidePy");
    let found = c.run("FT.SEARCH shop shoe NOCONTENT SORTBY price");
    assert_eq!(words(&found), BOTH);
}

#[test]
fn arguments_of_the_module_and_directives_are_settings() {
    let (cluster, [node]) = alone(&["loadmodule /opt/redisearch.so DEFAULT_DIALECT 2 MINPREFIX 3"]);
    let mut c = cluster.client(node);
    let setting = |c: &mut Client, name: &str| words(&c.run(&format!("FT.CONFIG GET {name}")));
    assert_eq!(setting(&mut c, "DEFAULT_DIALECT"), "DEFAULT_DIALECT 2");
    c.ok("FT.CONFIG SET MINPREFIX 1");
    c.ok("CONFIG SET search-default-dialect 3");
    assert_eq!(setting(&mut c, "DEFAULT_DIALECT"), "DEFAULT_DIALECT 3");
    assert_eq!(setting(&mut c, "MINPREFIX"), "MINPREFIX 1");
}

#[test]
fn a_temporary_index_needs_the_right_to_delete_its_documents() {
    let (cluster, [node]) = alone(&[]);
    let mut c = cluster.client(node);
    c.ok("ACL SETUSER reader on >secret +@all %R~* ~own:*");
    c.ok("AUTH reader secret");
    c.error("FT.CREATE all TEMPORARY 100 SCHEMA name TEXT");
    c.ok("FT.CREATE own PREFIX 1 own: TEMPORARY 100 SCHEMA name TEXT");
    let count = c.info("search", "search_number_of_indexes");
    assert_eq!(count.as_deref(), Some("1"));
}

#[test]
fn definitions_are_in_rdb_files_and_can_be_restored() {
    let (mut cluster, [node, other]) = alone(&[]);
    let mut c = cluster.client(node);
    define(&mut c);
    c.ok("DEBUG RELOAD");
    assert_eq!(shoes(&mut c), BOTH);
    cluster.kill(node);
    cluster.start(node);
    assert_eq!(shoes(&mut cluster.client(node)), BOTH);

    let mut restore = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    let file = cluster.node_dir(node).join("dump.rdb");
    let to = format!("127.0.0.1:{}", cluster.port(other));
    restore.arg("restore").arg(file).args(["--to", &to]);
    let (success, output) = tools::run(&mut restore, Duration::from_secs(60));
    assert!(success, "{output}");
    assert_eq!(shoes(&mut cluster.client(other)), BOTH);
}

#[test]
fn definitions_are_in_append_only_files() {
    for preamble in ["aof-use-rdb-preamble yes", "aof-use-rdb-preamble no"] {
        let (mut cluster, [node]) = alone(&["appendonly yes", "appendfsync always", preamble]);
        define(&mut cluster.client(node));
        cluster.kill(node);
        cluster.start(node);
        let mut c = cluster.client(node);
        assert_eq!(shoes(&mut c), BOTH, "{preamble}");
        c.run("BGREWRITEAOF");
        cluster.wait("the rewrite", |_| {
            let mut is_idle = |field| c.info("persistence", field).as_deref() == Some("0");
            is_idle("aof_rewrite_in_progress") && is_idle("aof_rewrite_scheduled")
        });
        cluster.kill(node);
        cluster.start(node);
        assert_eq!(shoes(&mut cluster.client(node)), BOTH, "{preamble}");
    }
}

#[test]
fn a_replica_gets_definitions_with_the_file_and_the_stream() {
    let (cluster, [primary, replica]) = alone(&[]);
    let (mut c, mut r) = (cluster.client(primary), cluster.client(replica));
    define(&mut c);
    r.ok("FT.CREATE own SCHEMA name TEXT");
    r.run(&format!("REPLICAOF 127.0.0.1 {}", cluster.port(primary)));
    let caught_up = |c: &mut Client| {
        c.run("INCR position");
        assert_eq!(c.ask("WAIT 1 0"), "1");
    };
    caught_up(&mut c);
    assert_eq!(words(&r.run("FT._LIST")), "items");
    assert_eq!(shoes(&mut r), BOTH);
    assert!(r.error("FT.DROPINDEX items").starts_with("READONLY"));

    c.ok("FT.CREATE prices SCHEMA price NUMERIC");
    c.run("HSET other price 1");
    c.ok("FT.DROPINDEX shop DD");
    caught_up(&mut c);
    assert_eq!(words(&r.run("FT._LIST")), "prices");
    assert_eq!(words(&r.run("FT.SEARCH prices * NOCONTENT")), "1 other");
}

#[test]
fn a_durable_server_answers_at_any_node_and_after_a_failover() {
    let (mut cluster, nodes) = Cluster::durable_server();
    let primary = cluster.primary();
    // The witness has no data and forwards all commands.
    let mut c = cluster.client(nodes[2]);
    define(&mut c);
    for node in nodes {
        assert_eq!(shoes(&mut cluster.client(node)), BOTH);
    }
    cluster.kill(primary);
    let next = cluster.primary();
    let mut c = cluster.client(next);
    assert_eq!(shoes(&mut c), BOTH);
    c.run("DEL item:1");
    // The old primary restarts without data, so it needs a snapshot or the whole log.
    cluster.wipe(primary);
    cluster.start(primary);
    cluster.wait_complete(3);
    cluster.kill(next);
    let last = cluster.primary();
    assert_eq!(shoes(&mut cluster.client(last)), "1 item:2");
}

#[test]
fn a_query_waits_for_the_backfill_and_transactions_see_their_writes() {
    let (cluster, [node]) = alone(&[]);
    let mut c = Client::connect_within(cluster.port(node), TIME_LIMIT).expect("a connection");
    // More documents than a query would index inline.
    fill(&mut c, 12_000);
    c.ok("FT.CREATE items SCHEMA name TEXT");
    assert_eq!(words(&c.run("FT.SEARCH items * LIMIT 0 0")), "12000");
    c.ok("DEBUG RELOAD");
    c.ok("MULTI");
    c.run("DEL item:7");
    c.run("FT.SEARCH items * LIMIT 0 0");
    assert_eq!(words(&c.run("EXEC")), "1 11999");

    c.ok("FT.ALTER items MAXMEMORY 200000");
    assert!(c.error("FT.SEARCH items *").starts_with("OOM"));
    c.ok("FT.ALTER items MAXMEMORY 0");
    assert_eq!(words(&c.run("FT.SEARCH items * LIMIT 0 0")), "11999");
}

#[test]
fn a_user_finds_and_deletes_only_permitted_keys() {
    let (cluster, [node]) = alone(&[]);
    let mut c = cluster.client(node);
    define(&mut c);
    c.ok("ACL SETUSER one on >secret ~item:1 +@search");
    c.ok("ACL SETUSER reader on >secret %R~* +@search");
    c.ok("AUTH one secret");
    assert_eq!(shoes(&mut c), "1 item:1");
    assert!(c.error("FT.DROPINDEX items DD").starts_with("NOPERM"));
    for line in [
        "FT.CREATE other PREFIX 1 item:1 SCHEMA name TEXT",
        "FT.ALTER items SCHEMA ADD secret TAG",
        "FT.DROPINDEX items",
        "FT.ALIASUPDATE mine items",
        "FT.SYNUPDATE items feet shoe boot",
        "FT._DEFINE FLUSH",
    ] {
        assert!(c.error(line).starts_with("NOPERM"), "{line}");
    }
    c.ok("AUTH reader secret");
    c.ok("FT.CREATE other PREFIX 1 item:1 SCHEMA name TEXT");
    assert!(c.error("FT.DROPINDEX items DD").starts_with("NOPERM"));
    assert_eq!(shoes(&mut c), BOTH);
}

#[test]
fn temporary_index_expires_regardless_of_its_last_user() {
    let (mut cluster, [node]) = alone(&[]);
    let mut c = cluster.client(node);
    c.ok("ACL SETUSER one on >secret ~other +@search");
    // One packet, so that the index cannot expire before the query.
    let lines = "FT.CREATE brief PREFIX 1 item: TEMPORARY 2 SCHEMA name TEXT\n\
                 AUTH one secret\nFT.SEARCH brief *\n";
    c.socket().write_all(lines.as_bytes()).expect("sent");
    let replies = [(); 3].map(|()| words(&c.receive().expect("a reply")));
    assert_eq!(replies, ["OK", "OK", "0"]);
    cluster.wait("its end", |_| words(&c.run("FT._LIST")).is_empty());
}

#[test]
fn a_cluster_searches_only_while_all_slots_are_served() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["cluster-enabled yes", "cluster-require-full-coverage no"]);
    cluster.start_all();
    cluster.add_slots(node, 0, 16383);
    cluster.wait_healthy();
    let mut c = cluster.client(node);
    define(&mut c);
    assert_eq!(shoes(&mut c), BOTH);
    c.ok("CLUSTER DELSLOTS 100");
    c.ok("CONFIG SET durability-timeout 100");
    for line in ["FT.SEARCH items *", "FT.CREATE more SCHEMA name TEXT"] {
        let error = c.error(line);
        assert!(error.starts_with("CLUSTERDOWN No answer for "), "{error}");
    }
}

/// Creates an index with a graph of 400 vectors, and waits until it is complete.
fn fill_graph(c: &mut Client) {
    c.ok("FT.CREATE points SCHEMA v VECTOR HNSW 6 TYPE UINT8 DIM 4 DISTANCE_METRIC L2");
    let script = b"for n = 1000, 1399 do redis.call('HSET', '{p}' .. n, 'v', n) end";
    c.try_call(&[b"EVAL", script, b"1", b"{p}"])
        .expect("an answer");
    assert_finds_point(c);
}

fn assert_finds_point(c: &mut Client) {
    let query = "FT.SEARCH,points,*=>[KNN 1 @v $p],PARAMS,2,p,1234,NOCONTENT,DIALECT,2";
    let query: Vec<&[u8]> = query.split(',').map(str::as_bytes).collect();
    assert_eq!(words(&c.try_call(&query).expect("an answer")), "1 {p}1234");
}

const LOADED: &str = "Loaded search graphs with 400 vectors";

#[test]
fn graphs_are_saved_at_a_stop_and_a_damaged_file_is_ignored() {
    let (mut cluster, [node]) = alone(&["appendonly yes"]);
    let file = cluster.node_dir(node).join("dump.rdb.graphs");
    fill_graph(&mut cluster.client(node));
    cluster.stop(node);
    cluster.start(node);
    assert_finds_point(&mut cluster.client(node));
    cluster.wait("the load", |it| it.log(node).contains(LOADED));

    cluster.kill(node);
    let mut bytes = std::fs::read(&file).expect("a file");
    bytes[1000] ^= 1;
    std::fs::write(&file, bytes).expect("written");
    cluster.start(node);
    assert_finds_point(&mut cluster.client(node));
    cluster.wait("a warning", |it| it.log(node).contains("checksum mismatch"));

    cluster.client(node).ok("FLUSHALL");
    cluster.stop(node);
    assert!(!file.exists());
}

#[test]
fn a_killed_durable_node_reuses_its_graphs_without_a_snapshot() {
    let (mut cluster, _) = Cluster::durable_server();
    let node = cluster.primary();
    fill_graph(&mut cluster.client(node));
    let saved = LOADED.replace("Loaded", "Saved");
    cluster.wait("the save", |it| it.log(node).contains(&saved));
    cluster.kill(node);
    cluster.start(node);
    cluster.wait("the load", |it| it.log(node).contains(LOADED));
}

/// Restarts a replica with a FIFO as its graph file, which keeps its index incomplete. Then calls
/// `request`, and checks that leadership moves only once the FIFO is closed.
fn assert_handover_waits(
    mut cluster: Cluster,
    [primary, replica]: [NodeRef; 2],
    request: impl FnOnce(&mut Cluster) -> NodeRef,
) {
    let mut c = cluster.client(primary);
    c.ok("CONFIG SET shutdown-timeout 600");
    fill_graph(&mut c);
    cluster.kill(replica);
    let file = cluster.node_dir(replica).join("raft/graphs");
    let _ = std::fs::remove_file(&file);
    assert!(tools::run(Command::new("mkfifo").arg(&file), TIME_LIMIT).0);
    cluster.start(replica);
    let is_indexing = |c: &mut Client| c.ask("INFO durability").contains("indexing");
    cluster.wait("the build", |it| {
        is_indexing(&mut c) && is_indexing(&mut it.client(replica))
    });
    let waiter = request(&mut cluster);
    cluster.wait("the reason", |it| it.log(waiter).contains("Waiting before"));
    c.ok("SET key value");
    assert_eq!(c.ask("PING"), "PONG");
    assert_finds_point(&mut c);
    cluster.wait("the handover", |it| {
        // Opening a FIFO in both directions never blocks.
        drop(std::fs::File::options().read(true).write(true).open(&file));
        it.log(primary).contains("Handed the shard over")
    });
}

#[test]
fn a_stopping_primary_serves_until_its_successor_has_its_indexes() {
    let (mut cluster, nodes) = Cluster::durable_server();
    let primary = cluster.primary();
    let replica = nodes[usize::from(primary == nodes[0])];
    assert_handover_waits(cluster, [primary, replica], |cluster| {
        cluster.terminate(primary);
        primary
    });
}

#[test]
fn cluster_failover_waits_for_the_indexes() {
    let (cluster, [primary, replica, _]) = Cluster::one_durable_shard();
    assert_handover_waits(cluster, [primary, replica], |cluster| {
        cluster.request_failover(replica);
        replica
    });
}
