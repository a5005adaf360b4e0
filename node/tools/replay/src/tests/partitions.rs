//! The result must not depend on the memory budget, and the budget must hold.

use super::*;
use crate::groups::Groups;
use crate::spool::{Spool, hash_of};
use holdfast_engine::{KEYS_EFFECT, Rng, StrValue, Value};
use holdfast_fixtures::calls::Calls;
use holdfast_rdb::KeyChunk;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

const BUDGET: usize = 8 << 10;

#[test]
fn random_commands_replay_identically_with_any_budget() {
    for seed in 1..=6 {
        let mut primary = Primary::new(seed, seed % 3 == 0);
        let config = primary.node.engine.config_mut();
        (config.bulk_bytes_max, config.reply_bytes_max) = (1 << 12, 1 << 16);
        let (mut rng, mut calls) = (Rng::new(seed.into()), Calls::new());
        for step in 1..=8_000 {
            let words = calls.draw(&mut rng);
            primary
                .node
                .raw(&words.iter().map(Vec::as_slice).collect::<Vec<_>>());
            if rng.below(30) == 0 {
                primary.node.db = rng.below(2) as u16;
                primary.node.now_ms += rng.below(1000);
                primary.commit();
            }
            if step % 500 == 0 {
                primary.commit();
                primary.check([1, 200, 1000, 1 << 20][rng.index(4)]);
                if rng.below(3) > 0 {
                    primary.snapshot();
                }
            }
        }
    }
}

#[test]
fn memory_stays_within_the_budget_however_keys_are_linked() {
    for pattern in [
        "SET key:# value; APPEND key:# more",
        "MSET shared # a:# 1 b:# 2; DEL a:# shared",
        "SET tmp:# #; RENAME tmp:# key:#",
        "SET tmp #; RENAME tmp key:#",
        "SET template #; COPY template key:#; INCR hot; INCR hot; INCR hot; INCR hot",
        "RPUSH queue #; LMOVE queue worker:# LEFT LEFT; SWAPDB 0 1",
    ] {
        let mut primary = Primary::new(1, false);
        for n in 0..4000 {
            primary.run(&pattern.replace('#', &n.to_string()));
            if n == 1000 {
                primary.snapshot();
            }
        }
        assert!(primary.node.engine.entry_bytes() > 5 * BUDGET, "{pattern}");
        let peak = primary.check(BUDGET);
        assert!(
            (BUDGET / 64..BUDGET + 256).contains(&peak),
            "{pattern}: {peak}"
        );
    }
}

#[test]
fn steps_keep_their_order_around_the_first_that_has_no_single_key() {
    for line in ["FLUSHDB", "SWAPDB 0 1", "RENAME key:1 key:2"] {
        let mut primary = Primary::new(1, false);
        for n in 0..6000 {
            let key = n % 2500;
            primary.node.db = (n / 1000) % 2;
            primary.run(&format!(
                "INCR key:{key}; APPEND key:{key} 1; INCR key:{key}"
            ));
            if n == 4500 {
                primary.run(line);
            }
        }
        for budget in [BUDGET, 32 * BUDGET, 1024 * BUDGET] {
            primary.check(budget);
        }
    }
}

#[test]
fn a_chunk_of_imported_keys_is_divided() {
    let (mut primary, mut chunk) = (Primary::new(1, false), KeyChunk::default());
    for n in 0..2000 {
        let value = Value::Str(StrValue::new(b"value"));
        chunk.push(n.to_string().as_bytes(), Some(5 + n), value.as_ref());
    }
    primary.apply(&[
        &[b"SELECT", b"20"],
        &[KEYS_EFFECT, chunk.as_bytes()],
        &[b"APPEND", b"7", b"x"],
    ]);
    assert!(primary.check(BUDGET) < BUDGET + 256);
}

/// Renaming a series changes the series that it is linked to, and `TS.DELETERULE` depends on that.
#[test]
fn time_series_stay_with_the_keys_that_their_rules_name() {
    let mut primary = Primary::new(1, false);
    primary.run("TS.CREATE a; TS.CREATE b; TS.CREATERULE a b AGGREGATION sum 10; TS.ADD a 1 1");
    primary.snapshot();
    primary.run("RENAME b c");
    let mut restored = Node::new(false, 1);
    restored.engine = primary.replay(Cut::End, &workspace(1)).unwrap();
    assert_eq!(restored.run("TS.DELETERULE a c"), "OK");
}

#[test]
fn a_logged_result_reaches_its_command() {
    let mut primary = Primary::new(1, false);
    primary.run("SADD a 1; SADD b 1; SADD c 2; SADD d 2");
    // An empty result that contradicts the inputs shows which command has used it.
    primary.apply(&[
        &[b"PING", b"RESULT"],
        &[b"SINTERSTORE", b"x", b"a", b"b"],
        &[b"SINTERSTORE", b"y", b"c", b"d"],
    ]);
    assert_eq!(names(&primary.node.engine), "a b c d y");
    primary.check(1);
}

#[test]
fn an_effect_that_cannot_be_applied_fails_the_replay() {
    for (effects, error) in [
        ("*1\r\n$6\r\nNOSUCH\r\n", "unknown command 'NOSUCH'"),
        ("*2\r\n$4\r\nINCR\r\n$1\r\na\r\n", "not an integer"),
        ("*2\r\n$4\r\nSORT\r\n$1\r\na\r\n", "all of its keys"),
        ("*2\r\n$4\r\nINCR\r\n", "malformed"),
    ] {
        let mut primary = Primary::new(1, false);
        primary.run("SET a text");
        primary.log(Body::Effects(effects.into()));
        let found = primary.replay(Cut::End, &workspace(1)).err().unwrap();
        assert!(found.to_string().contains(error), "{found}");
    }
}

#[test]
fn frequent_flushes_do_not_multiply_the_scratch_space() {
    let mut primary = Primary::new(1, false);
    for n in 0..2000 {
        primary.run(&format!("SET key:{n} {n:0100}"));
    }
    primary.node.db = 1;
    for _ in 0..1000 {
        primary.run("SET a 1; FLUSHDB");
    }
    let scratch = Cursor::new(vec![0; 1 << 20].into_boxed_slice());
    let engine = primary.replay(Cut::End, &Workspace::new(scratch, 8 * BUDGET, || 0));
    assert_eq!(engine.unwrap().stored_len(), 2000);
}

/// A scratch file that fails after a total number of written bytes.
struct Quota(Cursor<Vec<u8>>, usize);

impl Read for Quota {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.0.read(bytes)
    }
}

impl Write for Quota {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.1 = self
            .1
            .checked_sub(bytes.len())
            .ok_or(io::ErrorKind::QuotaExceeded)?;
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for Quota {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.0.seek(to)
    }
}

#[test]
fn values_that_keep_exchanging_elements_are_not_reloaded_endlessly() {
    let (mut primary, mut rng) = (Primary::new(1, false), Rng::new(1));
    for n in 0..2000 {
        primary.run(&format!("RPUSH list:{} x{n:0500}", n % 20));
    }
    primary.snapshot();
    for _ in 0..1000 {
        let [from, to] = [(); 2].map(|()| rng.below(20));
        primary.run(&format!("LMOVE list:{from} list:{to} LEFT RIGHT"));
    }
    static ALARMS: AtomicU32 = AtomicU32::new(0);
    let workspace = Workspace::new(Quota(Cursor::default(), 8 << 20), 100, || 0)
        .with_alarm(200, || _ = ALARMS.fetch_add(1, Relaxed));
    let engine = primary.replay(Cut::End, &workspace).unwrap();
    assert_eq!(contents(&engine), contents(&primary.node.engine));
    assert_eq!(ALARMS.load(Relaxed), 1);
}

#[test]
fn a_full_scratch_file_fails_the_replay() {
    let mut primary = Primary::new(1, false);
    primary.run("SET a 1; SET b 2");
    let workspace = Workspace::new(Cursor::new([0; 16]), 1, || 0);
    assert!(matches!(
        primary.replay(Cut::End, &workspace),
        Err(Error::Scratch(_))
    ));
}

#[test]
fn a_single_key_over_the_budget_is_spooled_once() {
    let mut primary = Primary::new(1, false);
    for n in 0..100 {
        primary.run(&format!("RPUSH list x{n:01000}"));
    }
    let workspace = Workspace::new(Quota(Cursor::default(), 150_000), 1, || 0);
    let engine = primary.replay(Cut::End, &workspace).unwrap();
    assert_eq!(contents(&engine), contents(&primary.node.engine));
    assert!(workspace.peak_bytes() > 1);
}

#[test]
fn groups_are_spread_evenly_over_the_partitions() {
    let pair = |n| ["a", "b"].map(|it| hash_of(format!("{it}{n}").as_bytes()));
    let pairs = Vec::from_iter((0..4096).map(pair));
    for salt in 0..4 {
        let (mut groups, mut sizes) = (Groups::new(1 << 18, salt), [0; 64]);
        pairs.iter().for_each(|[a, b]| groups.link(*a, *b));
        assert!((7900..=8192).contains(&groups.linked_keys), "{salt}");
        for pair in &pairs {
            let [a, b] = pair.map(|key| groups.partition(key, sizes.len()));
            assert_eq!(a, b);
            sizes[a] += 1;
        }
        assert!(sizes.iter().all(|it| (24..128).contains(it)), "{sizes:?}");
    }
}

#[test]
fn a_value_over_the_budget_is_not_reloaded_for_each_key_that_it_feeds() {
    let mut primary = Primary::new(1, false);
    for n in 0..2000 {
        primary.run(&format!("RPUSH queue {n}"));
    }
    for n in 0..100 {
        primary.run(&format!("RPUSH queue x{n:01000}"));
    }
    primary.snapshot();
    for n in 0..2000 {
        primary.run(&format!("LMOVE queue worker:{n} LEFT LEFT"));
    }
    let scratch = Quota(Cursor::default(), 64 << 20);
    let workspace = Workspace::new(scratch, 8 * BUDGET, holdfast_heap::thread_balance);
    let engine = primary.replay(Cut::End, &workspace).unwrap();
    assert_eq!(contents(&engine), contents(&primary.node.engine));
}

#[test]
fn only_short_strings_are_loaded_in_batches() {
    for (command, len, expected) in [("SET", 1, 1), ("SET", 2000, 3), ("RPUSH", 1, 3)] {
        let mut primary = Primary::new(1, false);
        for key in ["a", "b", "c"] {
            primary.run(&format!("{command} {key} {}", "x".repeat(len)));
        }
        let workspace = workspace(1 << 20);
        let (mut spool, mut batches) = (Spool::new(&workspace), 0);
        emit_keys(&primary.node.engine, &mut |key| spool.push_key(key)).unwrap();
        let scanned = spool.scan_batches(|_, _, _| {
            batches += 1;
            Ok(true)
        });
        assert_eq!(
            (scanned.unwrap(), batches),
            (true, expected),
            "{command} {len}"
        );
    }
}
