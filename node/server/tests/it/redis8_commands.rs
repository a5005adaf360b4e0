//! Tests the commands of Redis 8 and Valkey 9.2 on durable servers and clusters, and compares
//! keyspace events with those of Redis 8.8.

use holdfast_testkit::notation::{show, words};
use holdfast_testkit::tools::redis8_server;

use crate::harness::{Client, Cluster};

fn call(client: &mut Client, line: &str) -> String {
    let words = words(line);
    let argv: Vec<_> = words.iter().map(Vec::as_slice).collect();
    show(&client.try_call(&argv).expect(line))
}

/// Runs one `command => start of its reply` per line.
fn check(client: &mut Client, script: &str) {
    for (command, expected) in script
        .lines()
        .filter_map(|line| line.trim().split_once(" => "))
    {
        let reply = call(client, command);
        assert!(reply.starts_with(expected), "{command}: {reply}");
    }
}

const WRITES: &str = r#"
    SET {k}a c IFNE x => OK
    SET {k}b a IFDNE 0000000000000000 => OK
    BITOP DIFF {k}bits {k}a {k}b => 1
    DELEX {k}b IFEQ a => 1
    ZADD {k}z 9 m => 1
    ZUNIONSTORE {k}z 2 {k}z {k}z AGGREGATE COUNT => 1
    EVAL "return redis.call('increx', KEYS[1], 'byint', 4, 'ex', 1000)" 1 {k}n => [4 4]
    MULTI => OK
    INCREX {k}n => QUEUED
    EXEC IFEQ {k}n 4 NX {k}b => [[5 1]]
    MULTI => OK
    INCREX {k}n => QUEUED
    EXEC IFEQ {k}n 4 => nil
    MULTI => OK
    EXEC XX {k}n => []
    EXEC XX {k}n => (error) ERR EXEC without MULTI
    RPUSH {k}l a b c => 3
    BLMOVEM {k}l {k}m RIGHT LEFT 0 EXACTLY 2 BULK => ["b" "c"]
    SADD {k}s a b => 2
    FT.CREATE i PREFIX 1 doc: SCHEMA t TEXT => OK
    FT.ALIASADD alias i => OK
"#;

const READS: &str = r#"
    MGET {k}a {k}b {k}bits {k}n => ["c" nil "\x02" "5"]
    ZSCORE {k}z m => "2"
    LRANGE {k}m 0 -1 => ["b" "c"]
    SUNIONCARD 2 {k}s {k}none => 2
    FT.ALIASLIST i => ["alias"]
    FT.ALIASLIST alias => (error) Unknown index name
    CONFIG INFO appendfsync => [["name" "appendfsync" "type" "enum" "flags" [] "values" ["everysec"
    CONFIG INFO slave-prio* => [["name" "slave-priority" "type" "numeric" "flags" ["alias"] "alias" "replica-priority" "range" ["0" "2147483647"]]]
"#;

#[test]
fn forwarded_commands_survive_a_failover() {
    let (mut cluster, nodes) = Cluster::durable_server();
    let primary = cluster.primary();
    let other = nodes
        .into_iter()
        .rfind(|it| *it != primary)
        .expect("three nodes");
    let mut client = cluster.client(other);
    client.ok("HOTKEYS START METRICS 1 NET");
    check(&mut client, WRITES);
    check(
        &mut client,
        "MULTI => OK
        CLIENT SETNAME skipped => QUEUED
        EXEC NX {k}n => nil
        CLIENT GETNAME => nil",
    );
    assert!(show(&client.run("HOTKEYS GET")).contains("{k}bits"));
    cluster.kill(primary);
    let primary = cluster.primary();
    check(&mut cluster.client(primary), READS);
}

#[test]
fn conditions_of_exec_are_routed_by_slot() {
    let mut cluster = Cluster::new().common("cluster-pass-on yes");
    cluster.add_durable_shards(2);
    let [owner, other] = [7629, 16_383].map(|slot| cluster.primary_of(slot));
    let start = "HOTKEYS START METRICS 1 NET SLOTS 1 7629";
    cluster.client(owner).ok(start);
    let mut client = cluster.client(other);
    assert!(client.error(start).contains("not handled by this node"));
    check(&mut client, WRITES);
    check(&mut client, READS);
    check(
        &mut client,
        "GET {b}unselected => nil
        MULTI => OK
        GET {k}n => QUEUED
        EXEC NX a => (error) CROSSSLOT
        READONLY => OK
        MULTI => OK
        EXEC NX k => (error) MOVED 7629",
    );
    let hot = show(&cluster.client(owner).run("HOTKEYS GET"));
    assert!(hot.contains("{k}n") && !hot.contains("unselected"), "{hot}");
}

#[test]
fn keyspace_events_match_redis() {
    const COMMANDS: &str = r#"HSET h a 1 bb 2; HSET "x\ny" f 1; HDEL h a no; HSETNX h c 1;
        HINCRBY h c 1; HEXPIRE h 100 FIELDS 2 c no; HPERSIST h FIELDS 2 c bb;
        HEXPIRE h 0 FIELDS 1 c; HSETEX h EX 100 FIELDS 1 d 1; HGETEX h PXAT 1 FIELDS 1 d;
        HSETEX h PXAT 1 FIELDS 1 bb 1; SET s 1; SET s 2; SADD t a; RENAME t s; SET t 1;
        COPY s t REPLACE; ZUNIONSTORE s 1 t; MSET s 1; INCREX s EX 100; INCREX s BYFLOAT 1 PERSIST;
        EXPIRE s -1; DELEX t; PUBLISH finished 1"#;
    let Some(redis) = redis8_server() else { return };
    let mut cluster = Cluster::new();
    let nodes = [
        cluster.add_node(&["cluster-enabled no", "extended-redis-compatibility yes"]),
        cluster.add_program(redis, &["cluster-enabled no"], false),
    ];
    let [ours, theirs] = nodes.map(|node| {
        cluster.start(node);
        let (mut client, mut subscriber) = (cluster.client(node), cluster.client(node));
        client.ok("CONFIG SET notify-keyspace-events KAnocSTIV");
        let mut events = show(&subscriber.run("PSUBSCRIBE *"));
        for command in COMMANDS.split(';') {
            call(&mut client, command.trim());
        }
        while !events.contains("finished") {
            events += &show(&subscriber.receive().expect("an event"));
        }
        events
    });
    assert_eq!(ours, theirs);
}

#[test]
fn subscriptions_need_free_memory_only_as_redis() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["cluster-enabled no", "maxmemory 1"]);
    cluster.start(node);
    check(
        &mut cluster.client(node),
        r#"CONFIG SET extended-redis-compatibility yes => OK
        SUBSCRIBE c => (error) OOM
        UNSUBSCRIBE c => ["unsubscribe"
        CONFIG SET extended-redis-compatibility no => OK
        SUBSCRIBE c => ["subscribe""#,
    );
}
