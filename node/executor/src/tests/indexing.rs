//! Tests that index maintenance delays only the clients that cause or need it.

use super::Test;
use crate::connection::ConnId;
use holdfast_engine::derived::MemoryGauge;
use std::ops::Range;

const GRAPH: &str = "VECTOR HNSW 6 TYPE UINT8 DIM 4 DISTANCE_METRIC L2";
const COUNT: &str = "FT.SEARCH i * LIMIT 0 0\n";

fn with_index(field: &str) -> (Test, [ConnId; 3]) {
    let mut t = Test::new(false);
    let ids = [(); 3].map(|()| t.connect());
    let create = format!("FT.CREATE i PREFIX 1 d SCHEMA v {field}\n");
    assert_eq!(ask(&mut t, ids[0], &create).0, "+OK\n");
    (t, ids)
}

fn writes(keys: Range<u32>) -> String {
    keys.map(|n| format!("HSET d{n} v {n:04}\n")).collect()
}

/// Returns the first output after `lines`, and the number of extra turns that it took.
fn ask(t: &mut Test, id: ConnId, lines: &str) -> (String, usize) {
    t.send(id, lines);
    for turns in 0..10_000 {
        match t.read(id) {
            reply if reply.is_empty() => t.pass(1),
            reply => return (reply, turns),
        }
    }
    panic!("no reply to {lines}");
}

fn settle(t: &mut Test) {
    t.pass(0);
    while t.ex.indexing.is_busy() {
        t.pass(0);
    }
}

/// Creates 3,000 documents with a script that also runs `more` for each key `k`.
fn fill(t: &mut Test, id: ConnId, more: &str) {
    let each = format!("local k = 'd' .. n redis.call('HSET', k, 'v', n) {more}");
    ask(
        t,
        id,
        &format!("EVAL \"for n = 1, 3000 do {each} end\" 0\n"),
    );
    settle(t);
}

#[test]
fn bulk_writers_take_turns_with_each_other_and_with_queries() {
    let (mut t, [a, b, other]) = with_index(GRAPH);
    t.send(a, &writes(0..200));
    t.send(b, &writes(200..400));
    assert_eq!(ask(&mut t, other, "SET key 1\n"), ("+OK\n".into(), 0));
    assert!(ask(&mut t, other, COUNT).1 < 5);
    (0..20).for_each(|_| t.pass(0));
    let done = [a, b].map(|id| t.read(id).lines().count());
    assert!(done.iter().all(|it| (10..100).contains(it)), "{done:?}");
    settle(&mut t);
    assert_eq!(ask(&mut t, other, COUNT), ("*1\n:400\n".into(), 0));
}

#[test]
fn nothing_is_indexed_while_the_log_is_replayed() {
    let (mut t, [id, ..]) = with_index(GRAPH);
    t.ex.core.shard.catches_up = true;
    t.send(id, &format!("MULTI\n{}EXEC\n", writes(0..100)));
    for expected in [0, 100] {
        settle(&mut t);
        let status = t.ex.core.engine.with_cache(|it, engine| it.status(engine));
        assert_eq!(status.flatten().unwrap().items, expected);
        assert_eq!(t.ex.indexing.is_building(), expected == 0);
        t.ex.core.shard.catches_up = false;
    }
}

#[test]
fn a_large_index_is_dropped_with_its_documents_over_several_turns() {
    let (mut t, [id, limited, _]) = with_index("TAG");
    fill(&mut t, id, "");
    ask(
        &mut t,
        limited,
        "SET key 1\nACL SETUSER u on nopass ~d1* +@all\nAUTH u x\n",
    );
    assert!(
        ask(&mut t, limited, "FT.DROPINDEX i DD\n")
            .0
            .starts_with("-NOPERM")
    );
    for invalid in ["FT.DROPINDEX i DD x\n", "FT.DROP i DD\n"] {
        assert!(ask(&mut t, id, invalid).0.starts_with("-ERR"));
    }
    assert_eq!(t.ex.core.engine.dbsize(0), 3001);
    let (reply, turns) = ask(&mut t, id, "FT.DROPINDEX i DD\n");
    assert!(reply == "+OK\n" && turns > 3, "{reply} {turns}");
    assert_eq!(t.ex.core.engine.dbsize(0), 1);
}

#[test]
fn a_drop_in_batches_overtakes_a_faster_writer() {
    let (mut t, [id, writer, _]) = with_index("TAG");
    fill(&mut t, id, "");
    t.send(id, "FT.DROPINDEX i DD\n");
    let write = "for n = 1, 300 do redis.call('HSET', ARGV[1] .. n, 'v', n) end";
    let reply = (0..100).find_map(|round| {
        ask(
            &mut t,
            writer,
            &format!("EVAL \"{write}\" 1 other d{round}:\n"),
        );
        Some(t.read(id)).filter(|it| !it.is_empty())
    });
    assert_eq!(reply.as_deref(), Some("+OK\n"));
}

#[test]
fn an_expiring_index_is_not_queried_and_takes_no_new_document_with_it() {
    let mut t = Test::new(false);
    let [id, reader, writer, script] = [(); 4].map(|()| t.connect());
    ask(
        &mut t,
        id,
        "FT.CREATE i PREFIX 1 d TEMPORARY 1 SCHEMA v TAG\n",
    );
    fill(&mut t, id, "");
    while t.ex.core.engine.dbsize(0) == 3000 {
        t.pass(100);
    }
    assert!(t.ex.core.engine.dbsize(0) > 1000);
    t.send(
        id,
        "SELECT 1\nHSET dx v 1\nMOVE dx 0\nHSET k v 1\nCOPY k d2999 DB 0 REPLACE\n",
    );
    t.send(reader, COUNT);
    t.send(
        script,
        "EVAL \"redis.call('HSET', 'd0', 'v', 0)\" 1 other\n",
    );
    assert_eq!(ask(&mut t, writer, "HSET d3000 v new\n").0, ":1\n");
    assert_eq!(ask(&mut t, reader, "").0, "-i: no such index\n");
    assert_eq!(t.ex.core.engine.dbsize(0), 4);
}

#[test]
fn a_drop_in_batches_does_not_follow_its_alias_to_another_index() {
    let (mut t, [id, other, _]) = with_index("TAG");
    ask(
        &mut t,
        id,
        "FT.CREATE j PREFIX 1 e SCHEMA v TAG\nFT.ALIASADD a i\nHSET e v 1\n",
    );
    fill(&mut t, id, "");
    t.send(id, "FT.DROPINDEX a DD\n");
    assert_eq!(ask(&mut t, other, "FT.ALIASUPDATE a j\n").0, "+OK\n");
    settle(&mut t);
    assert!(
        t.read(id)
            .starts_with("-ERR The index or its alias was redefined")
    );
    assert_eq!(ask(&mut t, id, "FT.SEARCH j * LIMIT 0 0\n").0, "*1\n:1\n");
}

#[test]
fn a_drop_in_batches_fails_if_its_alias_is_deleted() {
    let (mut t, [id, other, _]) = with_index("TAG");
    ask(&mut t, id, "FT.ALIASADD a i\n");
    fill(&mut t, id, "");
    t.send(id, "FT._DROPINDEXIFX a DD\n");
    assert_eq!(ask(&mut t, other, "FT.ALIASDEL a\n").0, "+OK\n");
    settle(&mut t);
    assert!(t.read(id).contains("its alias was redefined"));
}

#[test]
fn a_script_can_query_right_after_a_bulk_write() {
    let (mut t, [id, other, _]) = with_index(GRAPH);
    t.send(id, &format!("MULTI\n{}EXEC\n", writes(0..2000)));
    while t.ex.core.engine.dbsize(0) == 0 {
        t.pass(0);
    }
    let script = "EVAL_RO \"return redis.call('FT.SEARCH', 'i', '*', 'LIMIT', 0, 0)\" 0\n";
    assert_eq!(ask(&mut t, other, script).0, "*1\n:2000\n");
}

#[test]
fn queries_are_answered_during_mass_expiry() {
    let (mut t, [id, ..]) = with_index("TAG");
    // With a second index, a turn can expire more keys than it can remove from the indexes.
    ask(&mut t, id, "FT.CREATE j SCHEMA v TAG\n");
    fill(&mut t, id, "redis.call('PEXPIRE', k, 500)");
    t.pass(1000);
    (0..8).for_each(|_| t.pass(0));
    let (reply, turns) = ask(&mut t, id, COUNT);
    assert!(reply == "*1\n:0\n" && turns < 3, "{reply} {turns}");
}

#[test]
fn an_index_that_lacks_memory_delays_no_client() {
    let mut t = Test::new(false);
    let id = t.connect();
    t.ex.core.engine.limit_derived(MemoryGauge(Some(|| 0)));
    ask(&mut t, id, &writes(0..10));
    ask(&mut t, id, &format!("FT.CREATE i SCHEMA v {GRAPH}\n"));
    fill(&mut t, id, "");
    assert!(t.ex.indexing.is_incomplete());
    let (reply, turns) = ask(&mut t, id, COUNT);
    assert!(reply.starts_with("-OOM") && turns == 0, "{reply}");
    assert_eq!(ask(&mut t, id, "DEL d1\n"), (":1\n".into(), 0));
    assert_eq!(ask(&mut t, id, "FT.DROPINDEX i\n"), ("+OK\n".into(), 0));
    settle(&mut t);
    assert!(!t.ex.indexing.is_incomplete());
}
