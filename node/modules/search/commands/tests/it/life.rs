//! Tests that indexes stay consistent with the keyspace under every kind of change.

use std::collections::BTreeSet;

use holdfast_engine::{Eviction, Mode, Rng, Value, ValueRef};
use holdfast_fixtures::Node;
use holdfast_ids::SlotSet;

const HASHES: &str = "FT.CREATE h PREFIX 1 d: SCHEMA tag TAG n NUMERIC";
const DOCUMENTS: &str = "FT.CREATE j ON JSON PREFIX 1 d: SCHEMA $.tag AS tag TAG $.n AS n NUMERIC";
const TAGS: [&str; 3] = ["red", "green", "blue"];

/// Returns the quoted strings in a reply.
fn strings(reply: &str) -> BTreeSet<String> {
    let quoted = reply.split('"').skip(1).step_by(2);
    quoted.map(str::to_owned).collect()
}

/// Returns the keys that a query finds, and asserts that their count equals the reported total.
fn found(node: &mut Node, index: &str, query: &str) -> BTreeSet<String> {
    let reply = node.run(&format!(
        "FT.SEARCH {index} '{query}' NOCONTENT LIMIT 0 100000"
    ));
    let keys = strings(&reply);
    let total = reply[1..].split([' ', ']']).next();
    assert_eq!(total, Some(&*keys.len().to_string()), "{query}: {reply}");
    keys
}

/// Returns the keys for which `command` replies with `wanted`.
fn scanned(node: &mut Node, command: impl Fn(&str) -> String, wanted: &str) -> BTreeSet<String> {
    // Act as a replica, so that the scan does not delete expired data.
    let mode = std::mem::replace(&mut node.mode, Mode::Replica);
    let mut keys = strings(&node.run("KEYS d:*"));
    keys.retain(|key| node.run(&command(key)) == wanted);
    node.mode = mode;
    keys
}

fn assert_agrees(node: &mut Node, tag: &str, context: &str) {
    let (query, indexes) = (format!("@tag:{{{tag}}}"), node.run("FT._LIST"));
    if indexes.contains('h') {
        let hashes = scanned(node, |key| format!("HGET {key} tag"), &format!("\"{tag}\""));
        assert_eq!(found(node, "h", &query), hashes, "{context}");
        let all = scanned(node, |key| format!("TYPE {key}"), "hash");
        assert_eq!(found(node, "h", "*"), all, "{context}");
    }
    if indexes.contains('j') {
        let wanted = format!(r#""[\"{tag}\"]""#);
        let documents = scanned(node, |key| format!("JSON.GET {key} $.tag"), &wanted);
        assert_eq!(found(node, "j", &query), documents, "{context}");
    }
}

fn random_command(rng: &mut Rng) -> String {
    let mut key = || format!("{}:{{t}}{}", ["d", "d", "x"][rng.index(3)], rng.below(8));
    let (key, other) = (key(), key());
    let (tag, n, ms) = (TAGS[rng.index(3)], rng.below(10), 1 + rng.below(300));
    match rng.below(200) {
        0 => "FLUSHALL".into(),
        1 => "FLUSHDB".into(),
        2..4 => "SWAPDB 0 1".into(),
        4 => "FT.DROPINDEX h".into(),
        5 => "FT.DROPINDEX j DD".into(),
        6..8 => format!("FT.ALTER h SCHEMA ADD more{n} TEXT"),
        8..18 => HASHES.into(),
        18..28 => DOCUMENTS.into(),
        28..80 => format!("HSET {key} tag {tag} n {n}"),
        80..88 => format!("HDEL {key} tag"),
        88..94 => format!("HINCRBY {key} n 1"),
        94..108 => format!("HPEXPIRE {key} {ms} FIELDS 1 tag"),
        108..112 => format!("HPERSIST {key} FIELDS 1 tag"),
        112..136 => format!(r#"JSON.SET {key} $ '{{"tag":"{tag}","n":{n}}}'"#),
        136..142 => format!(r#"JSON.SET {key} $.tag '"{tag}"'"#),
        142..146 => format!("JSON.DEL {key} $.tag"),
        146..160 => format!("PEXPIRE {key} {ms}"),
        160..164 => format!("PERSIST {key}"),
        164..174 => format!("RENAME {key} {other}"),
        174..180 => format!("COPY {key} {other} REPLACE"),
        180..186 => format!("MOVE {key} {}", n % 2),
        186..190 => format!("SET {key} text"),
        _ => format!("DEL {key}"),
    }
}

/// Randomly runs one of the engine's background tasks, or moves the clock.
fn random_upkeep(node: &mut Node, rng: &mut Rng) {
    match rng.below(30) {
        0..3 => drop(node.engine.active_expire_step(node.now_ms, 3, &mut node.fx)),
        3 => drop(node.engine.evict_one(node.now_ms, rng, &mut node.fx, || 0)),
        4..10 => drop(node.engine.derive_step(node.now_ms)),
        10..16 => node.now_ms += rng.below(100),
        16 => node.now_ms -= rng.below(100),
        _ => {}
    }
}

#[test]
fn indexes_agree_with_a_scan_after_any_change() {
    for seed in 0..4 {
        let mut rng = Rng::new(seed);
        let (mut node, mut copy) = (Node::new(seed == 0, seed), Node::new(seed == 1, seed + 9));
        node.engine.config_mut().eviction = Eviction::named("allkeys-random").expect("a policy");
        copy.mode = Mode::Replica;
        for step in 0..4000 {
            node.db = u16::from(rng.below(4) == 0);
            let command = random_command(&mut rng);
            node.run(&command);
            random_upkeep(&mut node, &mut rng);
            let context = format!("seed {seed}, step {step}: {command}");
            let tag = TAGS[rng.index(3)];
            if rng.below(3) == 0 {
                assert_agrees(&mut node, tag, &context);
            }
            (copy.db, copy.now_ms) = (node.db, node.now_ms);
            // The replica lags, so keys and fields expire there before their deletions arrive.
            if rng.below(4) == 0 {
                let effects = node.fx.take_bytes();
                let applied = copy.engine.apply(&effects, &mut copy.apply, copy.now_ms);
                assert_eq!(applied, Ok(()), "{context}");
                assert!(node.engine.catalog.iter().eq(copy.engine.catalog.iter()));
            }
            if rng.below(3) == 0 {
                assert_agrees(&mut copy, tag, &format!("the copy, {context}"));
            }
            node.fx.clear_touched();
        }
    }
}

fn fill(node: &mut Node, count: usize) {
    for n in 0..count {
        node.run(&format!("HSET d:{n} tag {} n {n}", TAGS[n % 3]));
    }
}

fn total(node: &mut Node) -> String {
    node.run("FT.SEARCH h * LIMIT 0 0")
}

#[test]
fn incomplete_index_rejects_queries() {
    for cluster in [false, true] {
        let mut node = Node::new(cluster, 1);
        fill(&mut node, 30_000);
        node.script(&format!("{HASHES} => OK"));
        let refusal = total(&mut node);
        assert!(
            refusal.contains("TRYAGAIN The index is being built"),
            "{refusal}"
        );
        assert!(node.run("FT.INFO h").contains("indexing 1 "));
        // Change keys and grow the hash table while the backfill is scanning it.
        let mut added = 0;
        while node.engine.derive_step(node.now_ms) {
            for _ in 0..3 {
                node.run(&format!("HSET d:new{added} tag red"));
                node.run(&format!("DEL d:{}", added * 7 % 30_000));
                added += 1;
            }
        }
        assert!(node.run("FT.INFO h").contains("indexing 0 "));
        assert_agrees(&mut node, "red", "after the back-fill");
    }
}

/// A query must see all earlier writes even if no background step runs between commands, as in a
/// transaction.
#[test]
fn query_sees_all_writes_without_background_steps() {
    let mut node = Node::new(false, 1);
    node.run(HASHES);
    fill(&mut node, 20_000);
    assert_eq!(total(&mut node), "[20000]");
}

#[test]
fn index_tracks_loaded_hidden_and_slot_flushed_keys() {
    let mut node = Node::new(true, 1);
    node.run(HASHES);
    fill(&mut node, 100);
    let Some((ValueRef::Hash(hash), _)) = node.engine.resident(0, b"d:0") else {
        panic!("a hash");
    };
    let value = Value::Hash(hash.clone());
    assert!(node.engine.load_key(0, b"d:loaded", None, value));
    assert_eq!(total(&mut node), "[101]");
    let half: SlotSet = (0..8192).collect();
    node.engine.set_hidden_slots(half.clone());
    assert_agrees(&mut node, "red", "hidden");
    let shown = total(&mut node);
    assert_ne!(shown, "[101]");
    node.engine.flush_slots(&half);
    node.engine.set_hidden_slots(SlotSet::default());
    assert_eq!(total(&mut node), shown);
}

#[test]
fn a_primary_deletes_what_a_query_finds_expired() {
    let mut node = Node::new(false, 1);
    node.run(HASHES);
    fill(&mut node, 2);
    node.script(
        "PEXPIRE d:0 10 => 1
        HPEXPIRE d:1 10 FIELDS 1 tag => [1]
        FT.SEARCH h '@tag:{red|green}' LIMIT 0 0 => [2]",
    );
    node.effects();
    node.now_ms += 11;
    node.engine.derive_step(node.now_ms);
    node.script("FT.SEARCH h '@tag:{red|green}' LIMIT 0 0 => [0]");
    assert_eq!(node.effects(), ["HDEL d:1 tag", "UNLINK d:0"]);
    node.script("HPEXPIRE d:1 10 FIELDS 1 n => [1]");
    (node.now_ms, node.mode) = (node.now_ms + 11, Mode::Replica);
    node.script("FT.SEARCH h * LIMIT 0 0 => [0]");
}

#[test]
fn hash_leaves_index_when_its_last_unindexed_field_expires() {
    let mut node = Node::new(false, 1);
    node.run(HASHES);
    node.script(
        "HSET d:0 a 1 b 2 => 2
        HPEXPIRE d:0 10 FIELDS 1 a => [1]
        HPEXPIRE d:0 20 FIELDS 1 b => [1]",
    );
    node.mode = Mode::Replica;
    for hits in ["[1]", "[1]", "[0]"] {
        assert_eq!(total(&mut node), hits);
        node.now_ms += 11;
    }
}

/// A restarted node builds its indexes by its own clock, before it learns its shard's time.
#[test]
fn expired_fields_return_to_the_index_when_the_time_goes_back() {
    // The larger count exceeds what one query reindexes.
    for count in [4, 4000] {
        let mut node = Node::new(false, 1);
        fill(&mut node, count);
        for n in 0..count {
            let fields = ["1 tag", "2 tag n"][n % 2];
            node.run(&format!("HPEXPIRE d:{n} 1000 FIELDS {fields}"));
        }
        let expiry_ms = node.now_ms + 1000;
        node.now_ms += 60_000;
        node.run(HASHES);
        node.mode = Mode::Replica;
        for (now_ms, keys) in [(expiry_ms + 1, count / 2), (expiry_ms, count)].repeat(2) {
            node.now_ms = now_ms;
            // The query wakes the index. The steps must come to an end.
            total(&mut node);
            assert!((0..100_000).any(|_| !node.engine.derive_step(now_ms)));
            assert!(!node.engine.derive_step(now_ms));
            assert_eq!(total(&mut node), format!("[{keys}]"));
            let red = scanned(&mut node, |key| format!("HGET {key} tag"), r#""red""#);
            assert_eq!(found(&mut node, "h", "@tag:{red}"), red, "{count} keys");
        }
    }
}

#[test]
fn definitions_belong_to_their_database_and_their_index() {
    let mut node = Node::new(false, 1);
    fill(&mut node, 3);
    node.script(
        r#"FT.CREATE h FILTER '@n > 0' SCHEMA tag TEXT n NUMERIC => OK
        FT.CREATE h SCHEMA tag TEXT => (error) Index already exists
        FT.CREATE new SKIPINITIALSCAN SCHEMA tag TAG => OK
        HSET d:3 tag pink n x => 2
        FT.TAGVALS new tag => ["pink"]
        FT.DROPINDEX new DD => (error) ERR The documents of an index with SKIPINITIALSCAN cannot be deleted with it
        FT.ALIASADD a h => OK
        FT.ALIASADD a new => (error) Alias already exists
        FT.SYNUPDATE a colours green lime => OK
        FT.DICTADD words b a b => 2
        FT.SEARCH a * LIMIT 0 0 => [2]
        SWAPDB 0 1 => OK
        FT._LIST => []"#,
    );
    node.db = 1;
    node.script(
        r#"FT.SEARCH a lime NOCONTENT => [1 "d:1"]
        FT.DROPINDEX a DD => OK
        DBSIZE => 2
        FT.CREATE h SCHEMA tag TEXT => OK
        FT.SYNDUMP h => []
        FT.ALIASDEL a => (error) Alias does not exist
        FT.DICTDEL words b c => 1
        FT.DICTDUMP words => ["a"]
        FLUSHDB => OK"#,
    );
    assert!(node.engine.catalog.is_empty());
    while node.engine.derive_step(node.now_ms) {}
    assert!(!node.engine.lists_keys(), "writes cost nothing extra again");
}

#[test]
fn a_new_engine_keeps_the_settings() {
    let (mut node, mut next) = (Node::new(false, 1), Node::new(false, 2));
    node.script("FT.CONFIG SET DEFAULT_DIALECT 2 => OK");
    next.engine.succeed(&node.engine);
    next.script(r#"FT.CONFIG GET DEFAULT_DIALECT => [[DEFAULT_DIALECT "2"]]"#);
}

#[test]
fn a_damaged_definition_can_only_be_dropped() {
    let mut node = Node::new(false, 1);
    node.script(
        r#"FT._DEFINE LOAD REPLACE "\x00\x00\x00\x00\x00\x02ihnonsense" => OK
        FT.SEARCH h * => (error) ERR This version cannot read the definition of the index
        FT.DROPINDEX h => OK
        FT._LIST => []"#,
    );
}

#[test]
fn a_query_deletes_nothing_in_a_slot_that_is_being_imported() {
    let mut node = Node::new(true, 1);
    node.run(HASHES);
    fill(&mut node, 1);
    node.script("PEXPIRE d:0 10 => 1");
    node.engine.set_hidden_slots(SlotSet::full());
    node.now_ms += 11;
    assert_eq!(total(&mut node), "[0]");
    assert!(node.engine.stored(0, b"d:0").is_some());
}
