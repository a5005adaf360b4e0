//! Tests that the change feed reports every changed key, regardless of the cause.

use holdfast_engine::{
    EngineConfig, Eviction, Listening, LoadBatch, LoadHead, LoadMode, Rng, StrValue, Value,
    key_slot,
};
use holdfast_fixtures::Node;
use holdfast_fixtures::calls::Calls;
use holdfast_fixtures::held::held;
use holdfast_ids::SlotSet;
use std::collections::BTreeMap;

/// Returns a node with an expiring key `k`, listening to all changes.
fn listening() -> Node {
    let mut node = Node::new(true, 1);
    node.run("SET k 1 PX 100");
    node.run("SET other 1");
    node.engine.listen(Listening::All);
    node
}

fn load(node: &mut Node, db: u32, key: &[u8]) {
    let mut batch = LoadBatch::new(node.engine.placer());
    let head = LoadHead {
        db,
        key,
        expire_at_ms: None,
        access: None,
    };
    batch.push_str(&head, b"loaded");
    let how = LoadMode {
        now_ms: node.now_ms,
        keeps_expired: true,
        merge: true,
    };
    let loaded = node.engine.load(&mut batch, how);
    assert_eq!(loaded.map(|counts| counts.loaded), Ok(1));
}

fn expire(node: &mut Node) {
    node.now_ms += 1000;
    let (now_ms, fx) = (node.now_ms, &mut node.fx);
    node.engine.active_expire_step(now_ms, 100, fx);
}

/// A cause of change: its name, whether it affects all keys, and a function that triggers it.
type Cause = (&'static str, bool, fn(&mut Node));

const CAUSES: [Cause; 13] = [
    ("a command", false, |node| drop(node.run("APPEND k 2"))),
    ("effects of another node", false, |node| {
        let effects = b"*2\r\n$3\r\nDEL\r\n$1\r\nk\r\n";
        let applied = node.engine.apply(effects, &mut node.apply, node.now_ms);
        assert_eq!(applied, Ok(()));
    }),
    ("expiry that a command meets", false, |node| {
        node.now_ms += 1000;
        node.run("GET k");
    }),
    ("expiry by itself", false, expire),
    ("expiry of a field", false, |node| {
        node.run("DEL k");
        node.run("HSET k f 1 g 1");
        node.run("HPEXPIRE k 100 FIELDS 1 f");
        node.engine.take_changes();
        expire(node);
        assert_eq!(node.run("HLEN k"), "1");
    }),
    ("eviction", false, |node| {
        node.engine.config_mut().eviction = Eviction::named("volatile-ttl").expect("a policy");
        let (rng, fx) = (&mut node.rng, &mut node.fx);
        let freed = node.engine.evict_one(node.now_ms, rng, fx, || 0);
        assert!(freed.is_some());
    }),
    ("a file", false, |node| {
        node.run("DEL k");
        node.engine.take_changes();
        load(node, 0, b"k");
    }),
    ("a snapshot", false, |node| {
        node.run("DEL k");
        node.engine.take_changes();
        let value = Value::Str(StrValue::new(b"2"));
        assert!(node.engine.load_key(0, b"k", None, value));
    }),
    ("a slot that goes", false, |node| {
        let slots: SlotSet = [key_slot(b"k")].into_iter().collect();
        assert_eq!(node.engine.flush_slots(&slots), 1);
    }),
    ("FLUSHDB", true, |node| drop(node.run("FLUSHDB"))),
    ("FLUSHALL", true, |node| drop(node.run("FLUSHALL"))),
    ("an exchange of databases", true, |node| {
        assert!(node.engine.swap_databases(0, 1));
    }),
    ("another engine", true, |node| {
        let mut other = Node::new(true, 1);
        other.engine.succeed(&node.engine);
        node.engine = other.engine;
    }),
];

#[test]
fn feed_reports_key_for_every_cause() {
    for (name, is_wide, cause) in CAUSES {
        let mut node = listening();
        cause(&mut node);
        assert!(node.engine.has_changes(), "{name}");
        let changes = node.engine.take_changes();
        assert!(changes.concern(0, b"k"), "{name}: {changes:?}");
        assert_eq!(changes.concern(0, b"other"), is_wide, "{name}");
        assert!(!node.engine.has_changes() && !node.engine.take_changes().concern(0, b"k"));
    }
}

#[test]
fn feed_reports_only_subscribed_changes() {
    for (name, is_wide, cause) in CAUSES {
        let mut node = listening();
        node.engine.listen(Listening::Spans);
        cause(&mut node);
        let is_slot = name == "a slot that goes";
        assert_eq!(node.engine.has_changes(), is_wide || is_slot, "{name}");
        node.engine.listen(Listening::Nothing);
        assert!(!node.engine.has_changes(), "{name}");
        node = listening();
        node.engine.listen(Listening::Nothing);
        cause(&mut node);
        assert!(!node.engine.has_changes(), "{name}");
    }
}

/// The engine must not report a key that a command left unchanged, because that would invalidate a
/// `WATCH`.
#[test]
fn unchanged_keys_are_not_reported() {
    let mut node = Node::new(false, 1);
    node.run("SADD s a");
    node.run("SET k text");
    node.run("XADD x 1-1 f v");
    node.engine.listen(Listening::All);
    for command in [
        "SADD s a",
        "SREM s b",
        "INCR k",
        "GET k",
        "DEL absent",
        "SET k v NX",
        "XGROUP CREATE x g 0",
    ] {
        node.run(command);
        assert!(!node.engine.has_changes(), "{command}");
    }
}

/// Digest and expiry time by database and key.
type Content = BTreeMap<(u16, Vec<u8>), ([u8; 20], Option<u64>)>;

/// Returns the digests and expiry times of the named keys in all databases.
fn content(node: &Node, names: &[Vec<u8>]) -> Content {
    let mut content = BTreeMap::new();
    for db in 0..DATABASES {
        for name in names {
            let expiry = held(&node.engine, db, name).expire_at_ms;
            let digest = node.engine.digest_value(db, name);
            content.insert((db, name.clone()), (digest, expiry));
        }
    }
    content
}

const DATABASES: u16 = 3;

/// The engine must list every key that changes, under random commands interleaved with the other
/// causes of change.
#[test]
fn no_key_changes_without_being_listed() {
    for seed in 0..6 {
        let mut rng = Rng::new(seed);
        let mut node = Node::with(EngineConfig {
            cluster: seed % 2 == 0,
            databases: DATABASES,
            bulk_bytes_max: 1 << 16,
            reply_bytes_max: 1 << 16,
            eviction: Eviction::named("allkeys-random").expect("a policy"),
            ..EngineConfig::default()
        });
        let mut calls = Calls::new();
        node.engine.listen(Listening::All);
        let names = ["a", "b", "c", "d"].map(|name| format!("{{t}}{name}").into_bytes());
        let mut before = content(&node, &names);
        for step in 0..5000 {
            let name = &names[rng.index(names.len())];
            let mut what = String::new();
            match rng.below(40) {
                0 => expire(&mut node),
                1 => {
                    let (rng, fx) = (&mut node.rng, &mut node.fx);
                    node.engine.evict_one(node.now_ms, rng, fx, || 0);
                }
                2 => load(&mut node, rng.below(3) as u32, name),
                3 => drop(node.engine.swap_databases(0, rng.below(3) as u16)),
                4 => {
                    let slots: SlotSet = [key_slot(name)].into_iter().collect();
                    node.engine.flush_slots(&slots);
                }
                _ => {
                    node.db = rng.below(3) as u16;
                    let words = calls.draw(&mut rng);
                    let argv: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
                    node.raw(&argv);
                    what = argv.concat().escape_ascii().to_string();
                }
            }
            node.fx.take_bytes();
            let changes = node.engine.take_changes();
            let after = content(&node, &names);
            for ((db, name), value) in &after {
                let is_same = before[&(*db, name.clone())] == *value;
                let key = name.escape_ascii();
                let is_listed = changes.concern(*db, name);
                assert!(is_same || is_listed, "{seed}/{step}: {db} {key} {what}");
            }
            node.engine.reuse_changes(changes);
            before = after;
        }
    }
}
