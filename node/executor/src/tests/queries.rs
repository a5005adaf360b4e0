//! Tests of search queries that run in slices. A slice ends after a few polls instead of a time.

use super::Test;
use crate::connection::ConnId;
use crate::connection::Wait;
use crate::core::ticks::Ticks;
use holdfast_engine::Engine;
use holdfast_engine::retained::RETAINED_BYTES_MAX;
use holdfast_ids::ShardId;
use holdfast_modules as _;
use holdfast_rdb::DumpCodec;
use holdfast_slot_migration::ShardSlots;
use std::sync::atomic::{AtomicU64, Ordering};

const DOCUMENTS: usize = 60;
const SUM: &str = "FT.AGGREGATE i * LOAD 1 n GROUPBY 0 REDUCE SUM 1 n AS sum\n";
/// The sum of the documents' numbers.
const TOTAL: usize = DOCUMENTS * (DOCUMENTS - 1) / 2;

fn sum(value: usize) -> String {
    format!(
        "*2\n:1\n*2\n$3\nsum\n${}\n{value}\n",
        value.to_string().len()
    )
}

/// Returns a vector of 64 floats whose bytes are letters and digits.
fn vector(n: usize) -> String {
    format!("{n:03}A").repeat(64)
}

/// Returns a server with an index, a client for queries, and another client.
fn indexed(gated: bool) -> (Test, ConnId, ConnId) {
    let mut t = Test::new(gated);
    let (reader, other) = (t.connect(), t.connect());
    let schema = "n NUMERIC t TEXT v VECTOR HNSW 6 TYPE FLOAT32 DIM 64 DISTANCE_METRIC L2";
    t.ask(other, &format!("FT.CREATE i PREFIX 1 d SCHEMA {schema}\n"));
    for n in 0..DOCUMENTS {
        t.ask(
            other,
            &format!("HSET d{n} n {n} t word{} v {}\n", n % 7, vector(n)),
        );
    }
    t.ex.queries.polls = Some(1);
    (t, reader, other)
}

impl Test {
    /// Runs turns until no query is paused or waiting.
    fn finish_queries(&mut self) {
        for _ in 0..10_000 {
            self.pass(0);
            if !self.ex.queries.is_busy() && !self.ex.indexing.is_busy() {
                return;
            }
        }
        panic!("the queries do not end");
    }

    fn answer(&mut self, id: ConnId) -> String {
        self.finish_queries();
        if self.ex.core.shard.gated {
            self.commit_all();
        }
        self.read(id)
    }

    fn ask(&mut self, id: ConnId, lines: &str) -> String {
        self.send(id, lines);
        self.answer(id)
    }

    fn pause(&mut self, id: ConnId, query: &str) {
        self.send(id, query);
        assert_eq!(self.read(id), "");
        assert!(self.ex.queries.is_busy(), "{query}");
    }
}

#[test]
fn a_paused_query_reads_the_state_in_which_it_started_while_values_move() {
    let params = format!("PARAMS 2 v {}", vector(55));
    for query in [
        SUM,
        "FT.SEARCH i * LIMIT 0 100\n",
        "FT.SEARCH i word* SORTBY t DESC LIMIT 0 100\n",
        "FT.AGGREGATE i * LOAD * SORTBY 2 @n DESC MAX 100\n",
        "FT.AGGREGATE i * LOAD 1 n WITHCURSOR COUNT 100\n",
        "FT.PROFILE i SEARCH QUERY * LIMIT 0 100\n",
        &format!("FT.SEARCH i \"*=>[KNN 60 @v $v]\" LIMIT 0 100 {params}\n"),
        &format!("FT.HYBRID i SEARCH word* VSIM @v $v KNN 2 K 60 LOAD 1 @n LIMIT 0 99 {params}\n"),
    ] {
        let (mut t, reader, other) = indexed(false);
        let at_once = |t: &mut Test| {
            t.send(other, &format!("MULTI\n{query}EXEC\n"));
            t.read(other).replacen("+OK\n+QUEUED\n*1\n", "", 1)
        };
        let before = at_once(&mut t);
        t.pause(reader, query);
        let writes = "DEL d59\nHSET d99 n 7\nHSET d58 n 1\nHSET d58 n 2\nRENAME d57 x\nSET d56 x\n\
                      PEXPIRE d54 1\nHPEXPIRE d53 1 FIELDS 1 n\nHDEL d52 v\nGET d56\n";
        t.send(other, writes);
        assert!(t.read(other).ends_with("$1\nx\n"));
        t.pass(2000);
        assert!(t.ex.queries.is_busy() && !t.ex.indexing.is_building());
        while t.ex.queries.is_busy() {
            let engine = &mut t.ex.core.engine;
            let (digest, moved) = (engine.digest(), engine.stats().defrag_moved);
            engine.defrag_begin_moving_everything();
            while engine.defrag_step().is_none() {}
            assert!(engine.digest() == digest && engine.stats().defrag_moved > moved);
            t.pass(0);
        }
        assert_eq!(t.answer(reader), before, "{query}");
        let after = t.ask(reader, query);
        assert_ne!(after, before, "{query}");
        assert_eq!(after, at_once(&mut t), "{query}");
    }
}

#[test]
fn queries_share_a_frozen_index_until_a_write() {
    let (mut t, reader, other) = indexed(false);
    let count = "FT.SEARCH i * LIMIT 0 0\n";
    t.pause(reader, &format!("{SUM}PING\n{SUM}{SUM}"));
    t.send(other, &format!("{count}DEL d59\n{count}"));
    assert_eq!(t.read(other), "*1\n:60\n:1\n");
    // The waiting query runs before the rest of the pipeline.
    let first = (0..1000).find_map(|_| {
        t.pass(0);
        Some(t.read(reader)).filter(|it| !it.is_empty())
    });
    assert_eq!(first, Some(sum(TOTAL) + "+PONG\n"));
    assert_eq!(t.read(other), "*1\n:59\n");
    assert_eq!(t.answer(reader), sum(TOTAL - 59).repeat(2));
}

#[test]
fn more_queries_than_may_pause_are_all_answered() {
    let (mut t, ..) = indexed(false);
    let clients: Vec<_> = (0..20).map(|_| t.connect()).collect();
    clients.iter().for_each(|id| t.pause(*id, SUM));
    assert!(t.ex.core.postponed.has_parked(Wait::Index));
    for id in clients {
        assert_eq!(t.answer(id), sum(TOTAL));
    }
}

#[test]
fn a_bulk_load_is_paced_by_a_paused_query() {
    let (mut t, reader, other) = indexed(false);
    t.pause(reader, SUM);
    let load = (100..400).map(|n| format!("HSET d{n} n 1 v {}\n", vector(n)));
    t.send(other, &load.collect::<String>());
    let admitted = t.read(other).lines().count();
    assert!((10..300).contains(&admitted), "{admitted}");
    assert_eq!(t.answer(reader), sum(TOTAL));
    assert_eq!(t.ask(reader, SUM), sum(TOTAL + 300));
}

/// Pauses a query, and then deletes documents with `tenths` of the limit on old values.
fn with_old_values(tenths: usize) -> (Test, ConnId, ConnId) {
    let (mut t, reader, other) = indexed(false);
    let padding = vec![0; RETAINED_BYTES_MAX / 10];
    let keys: Vec<_> = (0..tenths).map(|n| format!("d{n}")).collect();
    for key in &keys {
        let write = [b"HSET", key.as_bytes(), b"padding", &padding];
        assert!(t.ex.core.execute_quietly(0, &write));
        t.finish_queries();
    }
    t.pause(reader, SUM);
    t.send(other, &format!("DEL {}\n", keys.join(" ")));
    assert_eq!(t.read(other), format!(":{tenths}\n"));
    (t, reader, other)
}

#[test]
fn writes_to_documents_wait_at_half_of_the_limit_on_old_values() {
    let (mut t, reader, other) = with_old_values(6);
    t.send(other, "SET key 1\nDEL d59\n");
    assert_eq!(t.read(other), "+OK\n");
    assert_eq!(t.answer(reader), sum(TOTAL));
    assert_eq!(t.read(other), ":1\n");
}

#[test]
fn a_query_finishes_at_once_near_the_limit_on_old_values() {
    let (mut t, reader, _) = with_old_values(8);
    assert_eq!(t.read(reader), sum(TOTAL));
}

#[test]
fn a_query_starts_again_beyond_the_limit_on_old_values() {
    let (mut t, reader, _) = with_old_values(11);
    assert_eq!(t.answer(reader), sum(TOTAL - 55));
}

#[test]
fn a_paused_query_reads_evicted_documents() {
    let (mut t, reader, other) = indexed(false);
    t.pause(reader, SUM);
    let limit = "CONFIG SET maxmemory-policy allkeys-random maxmemory 1";
    t.send(other, &format!("{limit}\nSET key 1\n"));
    assert!(t.ex.core.engine.dbsize(0) < DOCUMENTS);
    assert_eq!(t.read(reader), "");
    assert_eq!(t.answer(reader), sum(TOTAL));
}

#[test]
fn a_full_node_leaves_queries_paused() {
    for (policy, ttl, reply) in [
        ("volatile-ttl", "EX 100", "+OK"),
        ("volatile-lru", "", "-OOM"),
        ("noeviction", "EX 100", "-OOM"),
    ] {
        let (mut t, reader, other) = indexed(false);
        for n in 0..2000 {
            t.ask(other, &format!("SET {n} {n:0500} {ttl}\n"));
        }
        t.pause(reader, SUM);
        let max = t.ex.core.used_memory() * 92 / 100;
        t.send(
            other,
            &format!("CONFIG SET maxmemory-policy {policy} maxmemory {max}\n"),
        );
        t.read(other);
        t.send(other, "SET key 1\n");
        assert!(t.read(other).starts_with(reply), "{policy}");
        assert_eq!(t.read(reader), "", "{policy}");
        let has_evicted = t.ex.core.engine.dbsize(0) < 2000 + DOCUMENTS;
        assert_eq!(has_evicted, reply == "+OK");
        assert_eq!(t.answer(reader), sum(TOTAL));
    }
}

#[test]
fn old_values_are_not_data_until_they_are_freed() {
    let (mut t, reader, other) = indexed(false);
    t.ask(other, &format!("HSET d1 pad {:050000}\n", 0));
    t.pause(reader, SUM);
    let before = crate::memory::bytes_for_others(&t.ex);
    t.send(other, "DEL d1\n");
    assert!(crate::memory::bytes_for_others(&t.ex) >= before + 50_000);
    assert_eq!(t.answer(reader), sum(TOTAL));
    while t.ex.core.engine.free_step(1000) {}
    assert_eq!(t.ex.core.engine.superseded_bytes(), 0);
}

#[test]
fn a_script_that_needs_the_index_finishes_paused_queries() {
    let (mut t, reader, other) = indexed(false);
    t.pause(reader, SUM);
    let script = "redis.call('del','d59') return redis.call('ft.search','i','*')[1]";
    t.send(other, &format!("EVAL \"{script}\" 0\n"));
    assert_eq!(t.read(other), ":59\n");
    assert_eq!(t.read(reader), sum(TOTAL));
}

#[test]
fn a_query_starts_again_if_its_index_is_replaced_or_redefined() {
    let missing = "-i: no such index\n";
    for (change, expected) in [
        ("FLUSHALL\n", missing),
        ("FT.DROPINDEX i\n", missing),
        ("SWAPDB 0 1\nSWAPDB 0 1\n", &sum(TOTAL - 59)),
        ("FT.ALTER i SCHEMA ADD m TAG\n", &sum(TOTAL - 59)),
        ("FT.SYNUPDATE i g a b\n", &sum(TOTAL - 59)),
        ("FT.CREATE j SCHEMA m TAG\nFT.DROPINDEX j\n", &sum(TOTAL)),
        ("FT.DROPINDEX i DD\n", &sum(TOTAL)),
    ] {
        let (mut t, reader, other) = indexed(false);
        t.ask(other, "FT.SYNUPDATE i h one three\nFT.SYNUPDATE i aa two\n");
        t.pause(reader, SUM);
        t.send(other, &format!("DEL d59\n{change}"));
        assert_eq!(t.answer(reader), expected, "{change}");
    }
    let (mut t, reader, _) = indexed(false);
    t.pause(reader, SUM);
    let empty = Engine::new(t.ex.core.engine_config(), Box::new(DumpCodec::default()));
    t.ex.replace_engine(empty);
    assert_eq!(t.answer(reader), missing);
}

#[test]
fn repeated_restarts_do_not_starve_a_query() {
    let (mut t, reader, other) = indexed(false);
    t.pause(reader, SUM);
    for n in 0..5 {
        t.send(other, &format!("FT.SYNUPDATE i g w{n}\n"));
    }
    assert_eq!(t.read(reader), sum(TOTAL));
}

#[test]
fn the_reply_waits_for_commits_and_for_the_lease() {
    let (mut t, reader, other) = indexed(true);
    t.send(other, "DEL d59\n");
    t.pause(reader, SUM);
    t.finish_queries();
    assert_eq!(t.read(reader), "");
    assert_eq!(t.answer(reader), sum(TOTAL - 59));
    t.pause(reader, SUM);
    t.lease.store(false, Ordering::Relaxed);
    assert_eq!(t.answer(reader), "");
    t.lease.store(true, Ordering::Relaxed);
    assert_eq!(t.answer(reader), sum(TOTAL - 59));
}

#[test]
fn a_query_starts_again_in_a_new_term() {
    let (mut t, reader, other) = indexed(true);
    t.journal().slots = Some(ShardSlots::new(ShardId([2; 20])));
    t.pause(reader, SUM);
    t.send(other, "DEL d59\n");
    t.journal().elections += 1;
    assert_eq!(t.answer(reader), sum(TOTAL - 59));
}

#[test]
fn a_query_keeps_its_key_permissions_and_is_checked_again() {
    let (mut t, reader, other) = indexed(false);
    t.ask(reader, "ACL SETUSER u on nopass +@all ~d1?\nAUTH u x\n");
    t.pause(reader, SUM);
    assert_eq!(t.ask(other, SUM), sum(TOTAL));
    assert_eq!(t.read(reader), sum(145));
    t.pause(reader, SUM);
    t.ask(other, "ACL SETUSER u -ft.aggregate\n");
    assert!(t.read(reader).starts_with("-NOPERM"));
    // The rejected command's reply is not given to the next one.
    assert_eq!(t.ask(reader, "FT.SEARCH i * LIMIT 0 0\n"), "*1\n:10\n");
}

#[test]
fn closing_the_client_cancels_its_query() {
    for is_killed in [false, true] {
        let (mut t, reader, other) = indexed(false);
        t.pause(reader, SUM);
        match is_killed {
            true => t.send(other, "CLIENT KILL TYPE normal\n"),
            false => t.ex.on_closed(reader),
        }
        t.pass(0);
        assert!(!t.ex.queries.is_busy() && !t.ex.queries.has_clients());
    }
}

#[test]
fn a_paused_query_is_counted_once_and_can_time_out() {
    let (mut t, reader, other) = indexed(false);
    let clock: &'static AtomicU64 = Box::leak(Box::default());
    t.ex.core.clock = Ticks::Fake(clock).for_commands();
    let monitor = t.connect();
    t.ask(monitor, "CONFIG SET slowlog-log-slower-than 1\nMONITOR\n");
    assert_eq!(t.ask(reader, SUM), sum(TOTAL));
    assert_eq!(t.read(monitor).matches("FT.AGGREGATE").count(), 1);
    assert_eq!(t.ask(other, "SLOWLOG LEN\n"), ":1\n");
    let stats = t.ask(other, "INFO commandstats\n").to_lowercase();
    assert!(stats.contains("ft.aggregate:calls=1,"), "{stats}");
    t.pause(reader, &SUM.replace('\n', " TIMEOUT 5\n"));
    clock.fetch_add(6_000_000, Ordering::Relaxed);
    assert_eq!(t.answer(reader), "-Timeout limit was reached\n");
}

#[test]
fn the_deepest_query_fits_on_the_stack_of_a_task() {
    let (mut t, reader, _) = indexed(false);
    // Brackets and operators both count towards the limit of 256 levels.
    let mut replies = (64..=256).rev().map(|depth| {
        let query = format!("{}word1{}", "(word1|".repeat(depth), ")".repeat(depth));
        t.ask(reader, &format!("FT.SEARCH i {query} LIMIT 0 0\n"))
    });
    let deepest = replies.find(|it| !it.contains("nested more than 256 levels"));
    assert_eq!(deepest.as_deref(), Some("*1\n:9\n"));
}

#[test]
fn a_spelling_check_pauses_and_uses_its_dictionary() {
    let (mut t, reader, other) = indexed(false);
    let words: String = (0..300).map(|n| format!(" term{n}")).collect();
    t.ask(other, &format!("FT.DICTADD known ward{words}\n"));
    t.pause(reader, "FT.SPELLCHECK i word TERMS INCLUDE known\n");
    let reply = t.answer(reader);
    assert!(reply.contains("word6") && reply.contains("ward"), "{reply}");
}

/// Returns a server with a vector set in which `e0` is nearest to the target of [`SIMILAR`].
fn with_vector_set(elements: usize) -> (Test, ConnId, ConnId) {
    let mut t = Test::new(false);
    let (reader, other) = (t.connect(), t.connect());
    for n in 0..elements {
        let add = format!("VADD s VALUES 2 300 {n} e{n} NOQUANT EF 8 SETATTR '{{\"n\":{n}}}'\n");
        assert_eq!(t.ask(other, &add), ":1\n");
    }
    t.ex.queries.polls = Some(1);
    (t, reader, other)
}

const SIMILAR: &str = "VSIM s VALUES 2 1 0 COUNT 3";

#[test]
fn a_long_vsim_admits_writes_and_describes_the_set_when_it_replies() {
    for query in [
        format!("{SIMILAR} TRUTH WITHSCORES\n"),
        format!("{SIMILAR} EF 20 FILTER .n>=0 WITHATTRIBS\n"),
        "VSIM s ELE e4 COUNT 1 TRUTH\n".into(),
    ] {
        let (mut t, reader, other) = with_vector_set(1000);
        for write in [
            "PING\n",
            "VREM s e0\n",
            "VADD s VALUES 2 1 0 new NOQUANT SETATTR '{\"n\":0}'\n",
            "VSETATTR s e1 {}\n",
            "VADD s VALUES 2 0 1 e4 NOQUANT\n",
            "COPY s c\nVREM c e2\nRENAME c s\n",
            "DEL s\nVADD s VALUES 2 1 1 e4\n",
        ] {
            t.pause(reader, &query);
            t.send(other, write);
            assert_ne!(t.read(other), "");
            let reply = t.answer(reader);
            t.send(other, &format!("MULTI\n{query}EXEC\n"));
            assert_eq!(
                t.read(other),
                format!("+OK\n+QUEUED\n*1\n{reply}"),
                "{query}{write}"
            );
        }
    }
}

#[test]
fn many_long_vsims_end_although_their_results_keep_being_removed() {
    let (mut t, _, other) = with_vector_set(1000);
    let mut readers = Vec::from_iter((0..12).map(|_| t.connect()));
    for reader in &readers {
        t.pause(*reader, "VSIM s VALUES 2 1 0 COUNT 1 TRUTH\n");
    }
    for removed in 0..500 {
        t.send(other, &format!("VREM s e{removed}\n"));
        t.pass(0);
        let nearest = [removed, removed + 1].map(|n| format!("\ne{n}\n"));
        readers.retain(|reader| {
            let reply = t.read(*reader);
            assert!(
                reply.is_empty() || nearest.iter().any(|it| reply.ends_with(it)),
                "{removed}: {reply}"
            );
            reply.is_empty()
        });
    }
    assert!(readers.is_empty());
    assert!(
        t.ask(other, "INFO commandstats\n")
            .contains("vsim:calls=12,")
    );
}

#[test]
fn randomkey_scans_for_a_live_key_in_slices() {
    let mut t = Test::new(false);
    let (reader, other) = (t.connect(), t.connect());
    t.ask(
        other,
        "EVAL \"for i = 1, 5000 do redis.call('SET', i, 1, 'PX', 9) end\" 0\n",
    );
    t.ex.core.switches.cron_paused = true;
    t.pass(10);
    t.ex.queries.polls = Some(1);
    t.pause(reader, "RANDOMKEY\n");
    assert_eq!(t.answer(reader), "$-1\n");
    t.ask(other, "SET live 1\n");
    for _ in 0..10 {
        assert_eq!(t.ask(reader, "RANDOMKEY\n"), "$4\nlive\n");
    }
    assert!(
        t.ask(reader, "MULTI\nRANDOMKEY\nEXEC\n")
            .ends_with("live\n")
    );
}

#[test]
fn writes_behind_an_abandoned_query_are_neither_dropped_nor_overtaken() {
    let (mut t, reader, other) = indexed(false);
    t.pause(reader, &format!("{SUM}{SUM}{SUM}APPEND k old\n"));
    t.ex.on_socket_closed(reader);
    t.send(other, "APPEND k new\n");
    t.finish_queries();
    t.drive(5, 0);
    assert_eq!(t.ask(other, "GET k\n"), ":6\n$6\noldnew\n");
    assert!(t.ask(other, "INFO errorstats\n").contains("ERR:count=3"));
}

#[test]
fn only_the_newest_closed_clients_keep_their_stalled_queries() {
    let (mut t, ..) = indexed(false);
    let clients = [(); 10].map(|()| t.connect());
    for id in clients {
        t.pause(id, SUM);
        t.ex.on_input_over(id);
    }
    t.drive(8, 500);
    let is_open = |id: &&ConnId| t.ex.core.conns[**id].close == crate::connection::Close::Open;
    assert!(clients.iter().filter(is_open).eq(&clients[6..]));
    assert_eq!(t.answer(clients[9]), sum(TOTAL));
}
