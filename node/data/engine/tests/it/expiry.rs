//! Tests the expiry of keys and hash fields.

use crate::strings_and_keys::check;
use holdfast_fixtures::Node;
use holdfast_ids::SlotSet;

#[test]
fn expiry() {
    check(
        r#"
        EXPIRE none 10 => 0
        SET k v => OK
        TTL k => -1
        TTL none => -2
        EXPIRE k 10 => 1
        EXPIRE k 20 NX => 0
        EXPIRE k 5 GT => 0
        EXPIRE k 20 GT => 1
        EXPIRE k 30 LT => 0
        EXPIRE k 10 LT => 1
        EXPIRE k 10 XX => 1
        TTL k => 10
        EXPIRETIME k => 1010
        PEXPIRETIME k => 1010000
        PERSIST k => 1
        PERSIST k => 0
        EXPIRE k 10 GT => 0
        EXPIRE k 10 XX => 0
        EXPIRE k 10 NX XX => (error) ERR NX and XX, GT or LT options at the same time are not compatible
        EXPIRE k 10 GT LT => (error) ERR GT and LT options at the same time are not compatible
        EXPIRE k 10 WHAT => (error) ERR Unsupported option WHAT
        EXPIRE k 9223372036854775807 => (error) ERR invalid expire time in 'expire' command
        PEXPIRE k 9223372036854775807 => (error) ERR invalid expire time in 'pexpire' command
        PEXPIREAT k 1001500 => 1
        TTL k => 2
        PTTL k => 1500
        GETEX k PERSIST => "v"
        TTL k => -1
        GETEX k EX 100 => "v"
        TTL k => 100
        GETEX k EXAT 1 => "v"
        EXISTS k => 0
        SET k v => OK
        EXPIRE k -1 => 1
        EXISTS k => 0
        "#,
    );
}

#[test]
fn field_expiry_times() {
    check(
        r#"
        HSET h a 1 b 2 c 3 => 3
        HEXPIRE h 10 FIELDS 2 a none => [1 -2]
        HTTL h FIELDS 3 a b none => [10 -1 -2]
        HPTTL h FIELDS 2 a b => [10000 -1]
        HEXPIRETIME h FIELDS 3 a b none => [1010 -1 -2]
        HPEXPIRETIME h FIELDS 2 a b => [1010000 -1]
        HPEXPIRE h 20000 FIELDS 1 b => [1]
        HEXPIREAT h 1030 FIELDS 1 c => [1]
        HPEXPIRETIME h FIELDS 3 a b c => [1010000 1020000 1030000]
        HPEXPIREAT h 1040000 FIELDS 1 a => [1]
        HEXPIRETIME h FIELDS 1 a => [1040]
        HPERSIST h FIELDS 2 a none => [1 -2]
        HPERSIST h FIELDS 1 a => [-1]
        HTTL h FIELDS 1 a => [-1]
        HGETEX h EX 50 FIELDS 1 a => ["1"]
        HEXPIRETIME h FIELDS 1 a => [1050]
        HSETEX h PXAT 1060000 FIELDS 1 d 4 => 1
        HPEXPIRETIME h FIELDS 1 d => [1060000]
        HEXPIRE h 0 FIELDS 1 d => [2]
        HGET h d => nil
        "#,
    );
}

#[test]
fn an_expired_key_is_gone_and_its_deletion_an_effect() {
    let mut node = Node::new(false, 1);
    node.script("SET k v PX 100 => OK\nSET other v PX 100 => OK\nSET third v PX 100 => OK");
    node.effects();
    node.now_ms += 100;
    assert_eq!(node.run("GET k"), "\"v\"", "the last millisecond counts");
    node.now_ms += 1;
    assert_eq!(node.run("GET k"), "nil");
    assert_eq!(node.effects(), ["UNLINK k"]);
    assert_eq!(node.run("SET other w"), "OK");
    assert_eq!(
        node.effects(),
        ["MULTI", "UNLINK other", "SET other w", "EXEC"]
    );
    assert_eq!(node.run("DEL third"), "0");
    assert_eq!(node.effects(), ["UNLINK third"]);
    assert_eq!(node.engine.stats().expired_keys, 3);
    let touched: Vec<_> = node.fx.touched().iter().map(|(_, k)| k.to_vec()).collect();
    assert!(touched.contains(&b"third".to_vec()));
}

#[test]
fn a_scan_deletes_about_a_megabyte_of_expired_keys() {
    let mut node = Node::new(false, 1);
    for n in 0..1500 {
        node.run(&format!("SET {n:01000} v PX 100"));
    }
    node.now_ms += 200;
    node.script("SCAN 0 COUNT 10000 => [\"0\" []]");
    let left: usize = node.run("DBSIZE").parse().expect("a number");
    assert!((400..600).contains(&left), "{left}");
    node.script("SCAN 0 COUNT 10000 => [\"0\" []]\nDBSIZE => 0");
}

#[test]
fn a_replica_hides_expired_keys_and_keeps_them() {
    let mut node = Node::new(false, 1);
    node.run("SET k v PX 100");
    node.effects();
    node.now_ms += 200;
    node.mode = holdfast_engine::Mode::Replica;
    node.script(
        "GET k => nil\nEXISTS k => 0\nTTL k => -2\nDBSIZE => 1\nKEYS * => []\nSCAN 0 => [\"0\" []]",
    );
    assert!(node.effects().is_empty());
}

/// A replica caches the `PFCOUNT` estimate, so that not every call scans all registers. Caching
/// modifies the value, so the replica skips it while effects are enabled, which keeps the members
/// of a durable shard identical.
#[test]
fn replica_caches_estimate_only_without_effects() {
    for tells in [false, true] {
        let mut node = Node::new(false, 1);
        node.run("PFADD k a b c");
        node.run("PEXPIRE k 100");
        node.effects();
        let before = node.run("GET k");
        node.mode = holdfast_engine::Mode::Replica;
        node.fx.set_enabled(tells);
        assert_eq!(node.run("PFCOUNT k"), "3");
        assert_eq!(node.run("GET k") == before, tells);
        node.now_ms += 200;
        node.script("PFCOUNT k => 0\nDBSIZE => 1");
        assert!(node.effects().is_empty());
    }
}

#[test]
fn active_expiry_deletes_what_is_due() {
    for cluster in [false, true] {
        let mut node = Node::new(cluster, 1);
        for i in 0..100 {
            node.run(&format!("SET k{i} v PX {}", 1 + i));
            node.run(&format!("SET stays{i} v"));
        }
        node.effects();
        node.now_ms += 51;
        let mut rounds = 0;
        while node.engine.active_expire_step(node.now_ms, 7, &mut node.fx) {
            rounds += 1;
        }
        assert_eq!(node.run("DBSIZE"), "150");
        assert_eq!(node.effects().len(), 50);
        assert_eq!(rounds, 7);
        node.now_ms += 1000;
        assert!(
            !node
                .engine
                .active_expire_step(node.now_ms, 1000, &mut node.fx)
        );
        assert_eq!(node.run("DBSIZE"), "100");
    }
}

fn expire_all(node: &mut Node) {
    while node
        .engine
        .active_expire_step(node.now_ms, 10, &mut node.fx)
    {}
}

/// Active expiry must skip hidden slots. They are being imported, and the source node may still
/// extend the TTL of their keys.
#[test]
fn active_expiry_skips_hidden_slots() {
    let mut node = Node::new(true, 3);
    // These tags hash to the first and the last slot.
    for tag in ["{06S}", "{6ZJ}"] {
        node.run(&format!("SET {tag}k v PX 100"));
        node.run(&format!("HSET {tag}h f 1 g 2"));
        node.run(&format!("HPEXPIRE {tag}h 100 FIELDS 1 f"));
    }
    let before = node.engine.digest_value(0, b"{06S}h");
    node.engine.set_hidden_slots([0].into_iter().collect());
    node.now_ms += 1000;
    expire_all(&mut node);
    let expired = |node: &Node| {
        let stats = node.engine.stats();
        (stats.expired_keys, stats.expired_fields)
    };
    assert_eq!(expired(&node), (1, 1));
    assert_eq!(node.engine.slot_len_in(0, 0), 2);
    assert_eq!(node.engine.digest_value(0, b"{06S}h"), before);
    // The keys are invisible to `CLUSTER COUNTKEYSINSLOT` and `CLUSTER GETKEYSINSLOT`.
    assert_eq!(node.engine.slot_count_in(0, 0), 0);
    assert!(node.engine.slot_keys(0, 0, 10).is_empty());
    // The import completes, and this node now owns the keys.
    node.engine.set_hidden_slots(SlotSet::new());
    expire_all(&mut node);
    assert_eq!(expired(&node), (2, 2));
}

/// `next_expiry_ms` must account for both keys and hash fields, because active expiry does not run
/// before the reported time.
#[test]
fn next_expiry_covers_keys_and_fields() {
    for cluster in [false, true] {
        let mut node = Node::new(cluster, 3);
        let left = |node: &Node| Some(node.engine.next_expiry_ms()? - node.now_ms);
        node.run("SET stays v");
        assert_eq!(left(&node), None);
        node.run("SET a v PX 500");
        node.run("SET b v PX 300");
        assert_eq!(left(&node), Some(300));
        node.run("HSET h f v");
        node.run("HPEXPIRE h 100 FIELDS 1 f");
        assert!(left(&node) < Some(300));
        node.db = 1;
        node.run("SET c v PX 20");
        assert_eq!(left(&node), Some(20));
        node.now_ms += 1000;
        expire_all(&mut node);
        assert_eq!(node.engine.next_expiry_ms(), None);
        assert_eq!(node.engine.stats().expired_keys, 3);
    }
}

#[test]
fn fields_expire_after_their_hash_moves() {
    for (command, count) in [
        ("RENAME h i", 1),
        ("COPY h i", 2),
        ("MOVE h 1", 1),
        ("SWAPDB 0 1", 1),
    ] {
        let mut node = Node::new(false, 1);
        node.run("HSET h f 1 g 2");
        node.run("HPEXPIRE h 100 FIELDS 1 f");
        node.run(command);
        node.now_ms += 1000;
        expire_all(&mut node);
        let stats = node.engine.stats();
        assert_eq!(stats.expired_fields, count, "{command}");
    }
}

/// Hash fields must still expire after a flush of the slot that contained the field that was due
/// first.
#[test]
fn fields_expire_after_another_slot_is_flushed() {
    let mut node = Node::new(true, 1);
    for (key, ms) in [("{a}", 100), ("{b}", 200)] {
        node.run(&format!("HSET {key} f 1 g 2"));
        node.run(&format!("HPEXPIRE {key} {ms} FIELDS 1 f"));
    }
    let slot = holdfast_engine::key_slot(b"{a}");
    assert_eq!(node.engine.flush_slots(&[slot].into_iter().collect()), 1);
    node.now_ms += 1000;
    expire_all(&mut node);
    assert_eq!(node.engine.stats().expired_fields, 1);
}

/// The engine can delete a hash's expired fields on demand. A field that a client has seen as
/// expired must be deleted, because the next node to serve the client may have a slower clock.
#[test]
fn expired_fields_can_be_deleted_immediately() {
    let mut node = Node::new(false, 1);
    node.run("HSET h a 1 b 2 c 3 d 4");
    node.run("HPEXPIRE h 100 FIELDS 2 a b");
    node.run("HPEXPIRE h 200 FIELDS 1 c");
    node.effects();
    let mut deleted = |by_ms: u64, named: Option<&[&[u8]]>| {
        node.now_ms += by_ms;
        let due = (node.now_ms, 10);
        node.engine
            .expire_fields_of(0, b"h", named, due, &mut node.fx);
        node.effects()
    };
    assert!(deleted(50, None).is_empty());
    let named: [&[u8]; 4] = [b"a", b"d", b"a", b"none"];
    assert_eq!(deleted(51, Some(&named)), ["HDEL h a"]);
    assert_eq!(deleted(0, None), ["HDEL h b"]);
    assert_eq!(node.run("HMGET h a b c d"), "[nil nil \"3\" \"4\"]");
}

/// The `avg_ttl` field of `INFO keyspace` must follow changes to the keys' TTLs.
#[test]
fn the_average_time_to_live_is_known() {
    for cluster in [false, true] {
        let mut node = Node::new(cluster, 3);
        let average = |node: &Node| node.engine.average_ttl_ms(0, node.now_ms);
        node.run("SET a v");
        assert_eq!(average(&node), 0);
        node.run("SET b v PX 1000");
        node.run("SET c v PX 5000");
        assert_eq!(average(&node), 3000);
        node.run("PEXPIRE b 3000");
        node.now_ms += 500;
        assert_eq!(average(&node), 3500);
        node.run("PERSIST b");
        assert_eq!(average(&node), 4500);
        // The key has expired but is not yet deleted.
        node.now_ms += 10_000;
        assert_eq!(average(&node), 0);
        node.run("FLUSHALL");
        node.run("SET b v PX 2000");
        assert_eq!(average(&node), 2000);
    }
}

#[test]
fn a_margin_extends_every_relative_ttl_and_no_other() {
    let mut node = holdfast_fixtures::Node::new(false, 1);
    node.engine.set_ttl_margin(5000);
    let at = node.now_ms + 1000;
    for (line, query, ms) in [
        ("SET k v PX 1000", "PTTL k", 6000),
        ("PSETEX k 1000 v", "PTTL k", 6000),
        ("EXPIRE k 1", "PTTL k", 6000),
        ("GETEX k EX 2", "PTTL k", 7000),
        (&format!("PEXPIREAT k {at}"), "PTTL k", 1000),
        ("EXPIRE k 0", "PTTL k", -2),
        ("HSETEX h EX 1 FIELDS 1 f v", "HPTTL h FIELDS 1 f", 6000),
        ("HEXPIRE h 2 FIELDS 1 f", "HPTTL h FIELDS 1 f", 7000),
    ] {
        node.run(line);
        let reply = node.run(query);
        assert!(reply.contains(&ms.to_string()), "{line}: {reply}");
    }
}
