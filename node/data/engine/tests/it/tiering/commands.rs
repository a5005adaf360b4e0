//! Commands and effects on cold values.

use holdfast_engine::repair::StaleKeys;
use holdfast_engine::tier::{SegmentState, SpillLimits, UNREADABLE};
use holdfast_engine::{ApplyError, Engine, Flags, Mode, Rng};
use holdfast_fixtures::Node;
use holdfast_fixtures::calls::Calls;
use holdfast_fixtures::held::held;
use holdfast_resp::reply::{self, Reply};

use super::{Writer, fill, node_with, read, spill};

/// Their replies depend on the memory layout, or on how far an index has been built.
const LOCAL: [&str; 3] = ["json.debug", "ft.info", "ft.profile"];
/// Their choices depend on the capacity of a hash table.
const UNORDERED: [&str; 7] = [
    "spop",
    "srandmember",
    "hrandfield",
    "zrandmember",
    "sscan",
    "hscan",
    "zscan",
];

fn fetch_documents(node: &mut Node) {
    loop {
        while node.engine.derive_step(node.now_ms) {}
        let needs = node.engine.derived_cold_needs();
        if needs.is_empty() {
            return;
        }
        assert!(needs.iter().all(|it| node.engine.install(it, read(it))));
    }
}

fn check_random_commands(cluster: bool, seed: u64) {
    let (mut rng, mut calls, mut writer) = (Rng::new(seed), Calls::new(), Writer::new());
    let [mut plain, mut tiered] = [(); 2].map(|()| {
        let mut node = Node::new(cluster, seed);
        node.engine.config_mut().bulk_bytes_max = 1 << 16;
        node.engine.config_mut().reply_bytes_max = 1 << 16;
        node
    });
    writer.set(SegmentState::Durable);
    tiered.engine.set_eager(true);
    for step in 0..12_000 {
        let words = calls.draw(&mut rng);
        let argv = Vec::from_iter(words.iter().map(Vec::as_slice));
        let Some(command) = Engine::command(argv[0]) else {
            continue;
        };
        let (name, spec) = (command.spec.name, &command.resolve(&argv).spec);
        let line = format!("step {step}: {}", argv.join(&b' ').escape_ascii());
        plain.now_ms += rng.below(30);
        tiered.now_ms = plain.now_ms;
        [plain.rng, tiered.rng] = [step; 2].map(Rng::new);
        let (is_prefetched, mut needs) = (step % 2 == 0, Vec::new());
        if is_prefetched {
            tiered
                .engine
                .cold_needs(spec, &argv, 0, tiered.now_ms, Mode::Primary, &mut needs);
            assert!(
                needs.iter().all(|it| tiered.engine.install(it, read(it))),
                "{line}"
            );
        }
        let (reads, expected) = (writer.reads(), plain.raw(&argv));
        let effects = plain.fx.take_bytes();
        if UNORDERED.contains(&name) {
            tiered.apply.db = 0;
            tiered
                .engine
                .apply(&effects, &mut tiered.apply, plain.now_ms)
                .unwrap();
        } else {
            let [got, expected] =
                [&tiered.raw(&argv), &expected].map(|it| it.escape_ascii().to_string());
            assert!(
                got == expected || LOCAL.contains(&name),
                "{line}: {got} instead of {expected}"
            );
        }
        if is_prefetched && !spec.flags.has(Flags::KEY_PATTERNS) {
            assert_eq!(writer.reads(), reads, "{line}");
        }
        if let ("xadd", Ok(Some((Reply::Bulk(id), _)))) = (name, reply::parse(&expected)) {
            calls.note_id(&id);
        }
        for node in [&mut plain, &mut tiered] {
            fetch_documents(node);
            node.fx.take_bytes();
            node.fx.clear_touched();
        }
        for (db, key) in tiered.engine.take_touched() {
            let has_spilled = tiered
                .engine
                .spill_key(db, &key, SpillLimits::ANY, &mut writer);
            assert_eq!(tiered.engine.cool_key(db, &key), has_spilled, "{line}");
            if has_spilled {
                assert_eq!(
                    held(&tiered.engine, db, &key),
                    held(&plain.engine, db, &key),
                    "{line}"
                );
            }
        }
        if step % 100 == 0 {
            assert_eq!(tiered.engine.audit_tier(), Ok(()), "{line}");
            while tiered.engine.free_step(100) {}
        }
    }
    assert_eq!(tiered.engine.digest(), plain.engine.digest());
    assert!(writer.reads() > 1000);
}

#[test]
fn random_commands_reply_as_without_tiering() {
    check_random_commands(false, 1);
}

#[test]
fn random_commands_reply_as_without_tiering_in_a_cluster() {
    check_random_commands(true, 2);
}

#[test]
fn encodings_survive_other_limits_and_defragmentation() {
    let mut node = node_with(&[]);
    let keys = fill(&mut node);
    let state = |node: &mut Node| {
        node.engine.defrag_begin_moving_everything();
        while node.engine.defrag_step().is_none() {}
        node.engine.audit_tier().unwrap();
        let encodings = keys
            .iter()
            .map(|key| node.run(&format!("OBJECT ENCODING {key}")));
        (Vec::from_iter(encodings), node.engine.digest())
    };
    let before = state(&mut node);
    spill(&mut node.engine);
    assert_eq!(node.engine.tier_stats().cold_keys, keys.len() as u64);
    assert_eq!(state(&mut node), before);
    let limits = &mut node.engine.config_mut().limits;
    (
        limits.hash_entries,
        limits.set_entries,
        limits.zset_entries,
        limits.list_size,
    ) = (0, 0, 9999, 1);
    for key in &keys {
        node.engine.load_cold(0, key.as_bytes()).unwrap();
    }
    assert_eq!(node.engine.tier_stats().cached_keys, keys.len() as u64);
    assert_eq!(state(&mut node), before);
}

#[test]
fn cursors_survive_spilling() {
    let numbers: String = (0..1200).map(|n| format!(" {n}")).collect();
    for (add, scan) in [("HSET", "HSCAN"), ("SADD", "SSCAN"), ("ZADD", "ZSCAN")] {
        let mut node = node_with(&[&format!("{add} k{numbers}")]);
        let (mut cursor, mut seen) = (String::from("0"), std::collections::BTreeSet::new());
        while cursor != "0" || seen.is_empty() {
            let reply = node.run(&format!("{scan} k {cursor} COUNT 50"));
            let mut strings = reply.split('"').skip(1).step_by(2).map(String::from);
            cursor = strings.next().unwrap();
            seen.extend(strings);
            spill(&mut node.engine);
        }
        assert_eq!(seen.len(), 1200, "{scan}");
    }
}

#[test]
fn commands_on_metadata_read_nothing() {
    let mut node = node_with(&["MSET a 1 b 2 c 3 d 4", "HSET h f v"]);
    let writer = spill(&mut node.engine);
    node.script(
        r#"TYPE h => hash
        SCAN 0 TYPE hash COUNT 100 => ["0" ["h"]]
        EXISTS a h => 2
        TOUCH a => 1
        SETNX a x => 0
        EXPIRE a 5 => 1
        TTL a => 5
        SET b x XX EX 100 => OK
        MSET c x h x => OK
        DEL d => 1"#,
    );
    node.now_ms += 6000;
    assert_eq!(node.run("STRLEN a"), "0");
    assert_eq!((writer.reads(), node.engine.has_locations()), (0, false));
}

#[test]
fn sort_keeps_one_cold_weight_in_memory() {
    let mut node = node_with(&["MSET wa 3 wb 1 wc 2", "RPUSH l a b c"]);
    spill(&mut node.engine);
    node.script(r#"SORT l BY w* GET # GET w* => ["b" "1" "c" "2" "a" "3"]"#);
    assert_eq!(node.engine.tier_stats().cold_keys, 2);
}

#[test]
fn an_unreadable_value_fails_its_command_before_any_change() {
    let mut node = node_with(&["SET wa 1"]);
    spill(&mut node.engine)
        .segment
        .records
        .lock()
        .unwrap()
        .clear();
    node.script("RPUSH l a => 1");
    let (key, _) = (node.engine.cold_key(0, b"wa"), node.effects());
    for line in [
        "MGET x wa",
        "RENAME wa l",
        "SET wa 2 IFNE 1",
        "SORT l BY w* STORE l",
    ] {
        assert_eq!(node.run(line), format!("(error) {UNREADABLE}"));
        assert_eq!(node.engine.take_read_failure().map(|it| it.key), key);
    }
    assert!(node.effects().is_empty() && node.engine.try_digest().is_err());
    let effect = b"*2\r\n$4\r\nINCR\r\n$2\r\nwa\r\n";
    let applied = node.engine.apply(effect, &mut node.apply, 1);
    assert!(matches!(applied, Err(ApplyError::Unreadable(_))));
    node.apply.stale = Some(StaleKeys::default());
    node.engine.apply(effect, &mut node.apply, 1).unwrap();
    assert!(node.apply.stale.unwrap().names().contains(&b"wa"[..]));
}

#[test]
fn the_needs_of_effects_follow_select() {
    let lines = ["MSET a 1 b 1", "COPY a a DB 1"];
    let [mut primary, mut replica] = [(); 2].map(|()| node_with(&lines));
    spill(&mut replica.engine);
    primary.effects();
    primary.run("SET b 2");
    primary.db = 1;
    primary.script("INCR a => 2\nINCR a => 3");
    let (mut db, mut needs) = (0, Vec::new());
    let bytes = replica
        .engine
        .cold_needs_of_effects(primary.fx.bytes(), &mut db, None, &mut needs);
    assert_eq!(needs, [replica.engine.cold_key(1, b"a").unwrap()]);
    assert_eq!((db, bytes), (1, needs[0].cold.len.into()));
}

#[test]
fn an_index_fetches_its_documents_and_keeps_them() {
    for (count, waits) in [(300, true), (20, false)] {
        let mut node = node_with(&["SET d:text x", "HSET other n 1"]);
        (0..count).for_each(|n| _ = node.run(&format!("HSET d:{n} n {n}")));
        let writer = spill(&mut node.engine);
        node.script("FT.CREATE i PREFIX 1 d: SCHEMA n NUMERIC => OK");
        while node.engine.derive_step(node.now_ms) {}
        assert!(writer.reads() == 0 && node.engine.derived_is_building(node.now_ms));
        if waits {
            fetch_documents(&mut node);
            assert!(!node.engine.derived_is_building(node.now_ms));
        }
        assert_eq!(node.run("FT.SEARCH i * LIMIT 0 0"), format!("[{count}]"));
        spill(&mut node.engine);
        let stats = node.engine.tier_stats();
        assert_eq!(
            (stats.cold_keys, stats.cached_keys, writer.reads()),
            (2, 0, count)
        );
        assert!(node.engine.census().indexed_bytes > 0);
    }
}

#[test]
fn a_cold_read_counts_as_one_hit() {
    let mut node = node_with(&["HSET h f v"]);
    spill(&mut node.engine);
    node.script(r#"HMGET h f f => ["v" "v"]"#);
    assert_eq!(node.engine.stats().keyspace_hits, 1);
}

#[test]
fn an_index_pauses_while_its_documents_do_not_fit() {
    let mut node = node_with(&["HSET a n 1", "HSET b n 2"]);
    let writer = spill(&mut node.engine);
    node.engine.set_memory_full(true);
    node.script("FT.CREATE i SCHEMA n NUMERIC => OK");
    fetch_documents(&mut node);
    assert!(
        node.run("FT.SEARCH i *")
            .contains("OOM The index is incomplete")
    );
    assert!(writer.reads() == 0 && !node.engine.derived_holds_write(0, None));
    node.engine.set_memory_full(false);
    fetch_documents(&mut node);
    node.script("FT.SEARCH i * LIMIT 0 0 => [2]");
}
