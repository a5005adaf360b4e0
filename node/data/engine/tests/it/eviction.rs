//! Tests which keys each eviction policy evicts.

use std::collections::BTreeSet;

use holdfast_engine::{Eviction, Rng, key_slot};
use holdfast_fixtures::Node;

fn node(policy: &str) -> Node {
    let mut node = Node::new(false, 3);
    node.engine.config_mut().eviction = Eviction::named(policy).expect("a policy");
    node
}

fn evict(node: &mut Node, count: usize) -> usize {
    (0..count)
        .take_while(|_| {
            node.engine
                .evict_one(node.now_ms, &mut node.rng, &mut node.fx, || 0)
                .is_some()
        })
        .count()
}

#[test]
fn eviction_reports_freed_memory() {
    for policy in ["allkeys-lru", "allkeys-random"] {
        let mut node = node(policy);
        let key = "k".repeat(1000);
        node.run(&format!("SET {key} v"));
        let before = node.engine.entry_bytes();
        let (now_ms, allocated) = (node.now_ms, || 1 << 20);
        let freed = node
            .engine
            .evict_one(now_ms, &mut node.rng, &mut node.fx, allocated);
        let left = node.engine.entry_bytes();
        assert_eq!(freed, Some((before - left) as u64));
        assert!(freed >= Some(key.len() as u64), "{freed:?}");
    }
}

#[test]
fn a_large_victim_is_freed_before_another_key_is_evicted() {
    let mut node = node("allkeys-lru");
    let long = "x".repeat(2000);
    for n in 0..2 {
        node.run(&format!("SETRANGE k{n} 100000 x"));
    }
    evict(&mut node, 2);
    assert_eq!(node.engine.pending_free(), 0);

    for n in 0..400 {
        node.run(&format!("RPUSH k{} {long}", n % 2));
    }
    evict(&mut node, 1);
    assert_eq!(node.engine.pending_free(), 1);
    while node.engine.pending_free() > 0 {
        evict(&mut node, 1);
        assert_eq!(left(&mut node).len(), 1);
    }
    evict(&mut node, 1);
    while node.engine.free_step(64) {}
    assert_eq!((left(&mut node).len(), node.engine.pending_free()), (0, 0));
}

/// Returns the numbers of the remaining `k…` keys, without counting as an access.
fn left(node: &mut Node) -> BTreeSet<usize> {
    let keys = node.run("KEYS k*");
    keys.split(|c: char| !c.is_ascii_digit())
        .filter_map(|n| n.parse().ok())
        .collect()
}

#[test]
fn lrm_counts_writes_but_not_reads() {
    for policy in ["allkeys-lrm", "volatile-lrm"] {
        for write in ["APPEND k0 v", "SET k0 w KEEPTTL", "EXPIRE k0 999"] {
            let mut node = node(policy);
            node.engine.config_mut().eviction.samples = 64;
            for line in ["SET k0 v EX 99", "SET k1 v EX 99", write, "GET k1"] {
                node.now_ms += 2000;
                node.run(line);
            }
            assert_eq!(evict(&mut node, 1), 1);
            assert_eq!(left(&mut node), BTreeSet::from([0]), "{policy}: {write}");
        }
    }
}

#[test]
fn lru_evicts_least_recently_used_keys() {
    const ROUNDS: usize = 10;
    let (mut old_gone, mut fresh_gone) = (0, 0);
    for seed in 0..ROUNDS as u64 {
        let mut node = node("allkeys-lru");
        node.rng = Rng::new(seed);
        for n in 0..2000 {
            node.now_ms += 1000;
            node.run(&format!("SET k{n} value"));
        }
        // Access the first 500 again, so that keys 500 to 999 are the least recently used.
        for n in 0..500 {
            node.now_ms += 1000;
            node.run(&format!("GET k{n}"));
        }
        assert_eq!(evict(&mut node, 500), 500);
        let left = left(&mut node);
        assert_eq!(left.len(), 1500);
        old_gone += (500..1000).filter(|n| !left.contains(n)).count();
        fresh_gone += (0..500).filter(|n| !left.contains(n)).count();
    }
    // Valkey's own test of LRU sampling requires the same accuracy.
    assert!(
        old_gone > 350 * ROUNDS && fresh_gone < 5 * ROUNDS,
        "{old_gone} {fresh_gone}"
    );
}

#[test]
fn lfu_keeps_frequently_used_keys() {
    let mut node = node("allkeys-lfu");
    for n in 0..1000 {
        node.run(&format!("SET k{n} value"));
    }
    for _ in 0..60 {
        for n in 0..100 {
            node.run(&format!("GET k{n}"));
        }
    }
    assert!(
        node.run("OBJECT FREQ k1")
            .parse::<u8>()
            .is_ok_and(|f| f > 5)
    );
    assert_eq!(evict(&mut node, 800), 800);
    let left = left(&mut node);
    let hot = (0..100).filter(|n| left.contains(n)).count();
    assert!(hot > 97, "{hot}");
}

#[test]
fn volatile_policies_evict_only_keys_with_a_ttl() {
    for policy in [
        "volatile-lru",
        "volatile-lfu",
        "volatile-ttl",
        "volatile-random",
    ] {
        let mut node = node(policy);
        for n in 0..3000 {
            let ttl = if n % 10 == 0 {
                format!(" EX {}", 10_000 + n)
            } else {
                String::new()
            };
            node.run(&format!("SET k{n} value{ttl}"));
        }
        assert_eq!(evict(&mut node, 100), 100, "{policy}");
        if policy == "volatile-ttl" {
            let left = left(&mut node);
            let soon = (0..1500).step_by(10).filter(|n| !left.contains(n)).count();
            assert!(soon > 90, "{soon}");
        }
        assert_eq!(evict(&mut node, 1000), 200, "{policy}");
        assert!(left(&mut node).iter().all(|n| n % 10 != 0));
        assert_eq!(node.engine.stats().evicted_keys, 300);
    }
}

/// A volatile policy must not evict a key after `PERSIST`, even if the key is already in the
/// candidate pool, which is kept between evictions.
#[test]
fn persisted_keys_are_not_evicted() {
    for policy in ["volatile-lru", "volatile-lfu", "volatile-ttl"] {
        let mut node = node(policy);
        for n in 0..20 {
            node.run(&format!("SET k{n} v EX 1000"));
        }
        assert_eq!(evict(&mut node, 1), 1);
        for n in 0..20 {
            node.run(&format!("PERSIST k{n}"));
        }
        assert_eq!(evict(&mut node, 20), 0, "{policy}");
        assert_eq!(left(&mut node).len(), 19);
    }
}

#[test]
fn allkeys_policies_evict_from_all_databases_and_replicate() {
    for policy in ["allkeys-random", "allkeys-lru", "allkeys-lfu"] {
        let mut node = node(policy);
        for db in [0, 3, 7] {
            node.db = db;
            (0..50).for_each(|n| drop(node.run(&format!("SET k{n} v"))));
        }
        node.fx.clear_turn();
        assert_eq!(evict(&mut node, 1000), 150, "{policy}");
        let effects = String::from_utf8_lossy(node.fx.bytes()).into_owned();
        assert_eq!(effects.matches("UNLINK").count(), 150);
        assert!(node.engine.is_empty());
    }
    assert_eq!(evict(&mut node("noeviction"), 1), 0);
}

/// Keys being imported by a slot migration are never sampled or evicted, however many there are.
#[test]
fn keys_in_hidden_slots_are_not_evicted() {
    // These tags hash to the first and the last slot.
    for [hidden, shown] in [["{06S}", "{6ZJ}"], ["{6ZJ}", "{06S}"]] {
        for policy in ["allkeys-lru", "volatile-random", "volatile-ttl"] {
            let mut node = Node::new(true, 3);
            node.engine.config_mut().eviction = Eviction::named(policy).expect("a policy");
            for n in 0..500 {
                node.run(&format!("SET {hidden}{n} v EX 1000"));
            }
            for n in 0..3 {
                node.run(&format!("SET {shown}{n} v EX 1000"));
            }
            let slot = key_slot(hidden.as_bytes());
            node.engine.set_hidden_slots([slot].into_iter().collect());
            assert!(node.run("RANDOMKEY").contains(shown), "{policy}");
            assert_eq!(evict(&mut node, 10), 3, "{policy}");
            assert_eq!(node.engine.slot_count(slot), 500);
            assert_eq!(node.run("RANDOMKEY"), "nil");
        }
    }
}

/// A key must not be evicted if its slot was hidden after the key was sampled. This can happen
/// because the candidate pool persists between evictions.
#[test]
fn candidates_in_newly_hidden_slots_are_not_evicted() {
    let (hidden, shown) = ("{06S}", "{6ZJ}");
    let mut node = Node::new(true, 3);
    node.engine.config_mut().eviction = Eviction::named("allkeys-lru").expect("a policy");
    for n in 0..500 {
        node.run(&format!("SET {hidden}{n} v"));
    }
    assert_eq!(evict(&mut node, 1), 1);
    for n in 0..3 {
        node.run(&format!("SET {shown}{n} v"));
    }
    let slot = key_slot(hidden.as_bytes());
    node.engine.set_hidden_slots([slot].into_iter().collect());
    assert_eq!(evict(&mut node, 10), 3);
    assert_eq!(node.engine.slot_count(slot), 499);
}
