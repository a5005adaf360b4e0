//! Tests writes to large collections that a snapshot still needs.

use crate::pieces::{Node, finish, load, sink};
use holdfast_engine::derived::MemoryGauge;
use holdfast_engine::{Rng, SnapshotId, SnapshotProgress};
use std::cell::Cell;

/// A sorted set, a hash, a set, a list and a stream.
pub const KEYS: [&str; 5] = ["z", "h", "s", "l", "x"];
const LEN: u64 = 5000;

/// Returns an integer, a short string, or one that is stored outside its record.
fn element(n: u64) -> String {
    match n % 40 {
        _ if n % 1000 == 7 => format!("{n:x<17000}"),
        0 => format!("{n:x<1100}"),
        1..9 => n.to_string(),
        _ => format!("e{n}"),
    }
}

fn words(range: std::ops::Range<u64>, word: impl Fn(u64) -> String) -> String {
    range.map(word).collect::<Vec<_>>().join(" ")
}

/// Returns a node with one large collection, whose type depends on the key.
pub fn filled(key: &str, seed: u64) -> Node {
    let mut node = Node::new(seed);
    let limits = &mut node.engine.config_mut().limits;
    (limits.list_compress_depth, limits.stream_node_entries) = (seed as usize % 2, 7);
    let pair = |n| format!("{}.1 {}", n * 7 % LEN, element(n));
    match key {
        "z" => node.run(&format!(
            "ZADD z -inf low 1e300 high {}",
            words(0..LEN, pair)
        )),
        "h" => node.run(&format!("HSET h {}", words(0..LEN, pair))),
        "s" => node.run(&format!("SADD s {}", words(0..LEN, element))),
        "l" => node.run(&format!("RPUSH l {}", words(0..2 * LEN, element))),
        _ => {
            (1..LEN).for_each(|n| node.run(&format!("XADD x {n} f {n:x<250}")));
            for group in ["g0", "g1"] {
                node.run(&format!("XGROUP CREATE x {group} 0"));
                node.run(&format!(
                    "XREADGROUP GROUP {group} c COUNT 1200 STREAMS x >"
                ));
            }
        }
    }
    node
}

/// Returns a write that changes up to `most` elements.
pub fn write(key: &str, rng: &mut Rng, most: u64) -> String {
    let (n, count) = (rng.below(LEN), 1 + rng.below(most));
    let (range, one, g, low) = (n..n + count, element(n), n % 2, n / 4 + 1);
    let some = words(range.clone(), element);
    let fields = words(range.clone(), |n| format!("{n}.1"));
    let pairs = words(range, |it| format!("{it}.{} {}", n % 3, element(it + n)));
    let ids = words(low..low + count, |n| n.to_string());
    match (key, rng.below(10)) {
        ("z", 0..3) => format!("ZADD z {pairs}"),
        ("z", 3..5) => format!("ZREM z {some}"),
        ("z", 5) => format!("ZINCRBY z 0.7 {one}"),
        ("z", 6) => format!("ZPOPMIN z {count}"),
        ("z", 7) => format!("ZPOPMAX z {count}"),
        ("z", _) => format!("ZREMRANGEBYRANK z {n} {}", n + count),
        ("h", 0..4) => format!("HSET h {pairs}"),
        ("h", 4..7) => format!("HDEL h {fields}"),
        ("h", 7..9) => format!("HEXPIRE h {n} FIELDS {count} {fields}"),
        ("h", _) => format!("HPERSIST h FIELDS {count} {fields}"),
        ("s", 0..4) => format!("SADD s {pairs}"),
        ("s", 4..7) => format!("SREM s {some}"),
        ("s", 7) => format!("SMOVE s other {one}"),
        ("s", _) => format!("SPOP s {count}"),
        ("l", 0) => format!("LPUSH l {some}"),
        ("l", 1) => format!("RPUSH l {some}"),
        ("l", 2) => format!("LPOP l {count}"),
        ("l", 3) => format!("LTRIM l {count} -{count}"),
        ("l", 4..6) => format!("LINSERT l BEFORE {one} {}", element(count)),
        ("l", 6) => format!("LREM l 0 {one}"),
        ("l", 7) => "LMOVE l l RIGHT LEFT".into(),
        ("l", _) => format!("LSET l {n} {}", element(count)),
        (_, 0) => format!("XADD x MAXLEN ~ {} * g {one}", LEN - count),
        (_, 1) => format!("XADD x IDMP p {n} * f {one}"),
        (_, 2) => format!("XDEL x {ids}"),
        (_, 3) => format!("XTRIM x MINID {count}"),
        (_, 4) => format!("XACK x g{g} {ids}"),
        (_, 5) => format!("XREADGROUP GROUP g{g} c{} COUNT {count} STREAMS x >", n % 3),
        (_, 6) => format!("XCLAIM x g{g} c{} 0 {ids} IDLE {n}", n % 3),
        (_, 7) => format!("XGROUP DELCONSUMER x g{g} c1"),
        _ => format!("XNACK x g{g} FAIL IDS {count} {ids}"),
    }
}

/// Returns a write to the key as a whole.
fn key_write(key: &str, rng: &mut Rng) -> String {
    match rng.below(9) {
        0 => format!("DEL {key}"),
        1 => format!("SET {key} v"),
        2 => "FLUSHALL".into(),
        3 => format!("RENAME {key} renamed"),
        4 => format!("MOVE {key} 1"),
        5 => "SWAPDB 0 1".into(),
        6 => format!("COPY {key} copy"),
        _ => format!("EXPIRE {key} {}", 1 + rng.below(99)),
    }
}

/// Returns the digest, and the state that it omits.
pub fn state(node: &mut Node) -> Vec<Vec<u8>> {
    let fields = words(0..LEN, |n| format!("{n}.1"));
    let reads = [
        &format!("HPEXPIRETIME h FIELDS {LEN} {fields}"),
        "XINFO GROUPS x",
        "XPENDING x g0 - + 99999",
        "XPENDING x g1 - + 99999",
    ];
    let mut all = reads.map(|it| node.reply(it)).to_vec();
    all.extend(KEYS.map(|key| node.reply(&format!("PEXPIRETIME {key}"))));
    all.push(node.engine.digest().to_vec());
    all
}

fn saved_state(node: &mut Node, id: SnapshotId) -> Vec<Vec<u8>> {
    let (mut file, mut copy) = (Vec::new(), Node::new(0));
    while node.engine.snapshot_step(id, 100) == SnapshotProgress::More {}
    finish(&mut node.engine, id, &mut file);
    copy.engine = load(&file);
    state(&mut copy)
}

/// The model executes the same writes without snapshots.
#[test]
fn overlapping_snapshots_keep_their_state_under_random_writes() {
    let seeds = std::env::var("SEEDS").map_or(10, |it| it.parse().unwrap());
    for (seed, key) in (0..seeds).zip(KEYS.iter().cycle()) {
        let (mut node, mut model) = (filled(key, seed), filled(key, seed));
        let (mut rng, mut running) = (Rng::new(seed), Vec::new());
        for round in 0..100 {
            if round % 20 == 0 {
                // A write may follow while an earlier snapshot has only a part of the value.
                for _ in 0..=rng.below(2) {
                    let id = node.begin(false);
                    running.push((id, state(&mut model)));
                    (0..rng.below(4)).for_each(|_| _ = node.engine.snapshot_step(id, 1));
                }
            }
            let line = match round >= 80 && (round == 80 || rng.below(8) == 0) {
                true => key_write(key, &mut rng),
                false => write(key, &mut rng, if round < 60 { 20 } else { 900 }),
            };
            assert!(node.reply(&line) == model.reply(&line), "seed {seed}");
            node.engine.free_step(8);
            if running.is_empty() {
                continue;
            }
            let at = rng.index(running.len());
            if rng.below(40) == 0 {
                node.engine.snapshot_abort(running.remove(at).0);
            } else if rng.below(2) == 0
                && node.engine.snapshot_step(running[at].0, 1) == SnapshotProgress::Done
            {
                let (id, expected) = running.remove(at);
                assert!(saved_state(&mut node, id) == expected, "seed {seed}");
            }
        }
        for (id, expected) in running {
            assert!(saved_state(&mut node, id) == expected, "seed {seed}");
        }
        assert!(state(&mut node) == state(&mut model), "seed {seed}");
        node.run("FLUSHALL");
        while node.engine.free_step(100) {}
        assert_eq!(node.engine.frozen_bytes(), 0, "seed {seed}");
    }
}

#[test]
fn a_write_copies_only_the_parts_that_it_changes() {
    let writes = [
        "ZADD z 1 a",
        "HSET h a b",
        "SADD s a",
        "LPOP l",
        "XADD x * a b",
    ];
    for (key, line) in KEYS.into_iter().zip(writes) {
        let mut node = filled(key, 0);
        let id = node.begin(false);
        node.run(line);
        let part = node.engine.frozen_bytes();
        // A copy that shared the parts would keep them alive as data.
        node.run(&format!("COPY {key} copy"));
        node.run(&format!("DEL {key}"));
        while node.engine.free_step(100) {}
        let all = node.engine.frozen_bytes();
        assert!(part > 0 && part < all / 2, "{key}: {part} of {all}");
        assert_eq!(sink(&mut node.engine, id).keys(), 0, "{key}");
    }
}

#[test]
fn no_part_stays_shared_after_the_snapshot() {
    for key in KEYS {
        let mut node = filled(key, 0);
        let id = node.begin(false);
        node.run(&format!("EXPIRE {key} 9"));
        let before = state(&mut node);
        assert!(node.engine.frozen_bytes() > 0, "{key}");
        saved_state(&mut node, id);
        while node.engine.free_step(100) {}
        assert_eq!(node.engine.frozen_bytes(), 0, "{key}");
        assert!(state(&mut node) == before, "{key}");
    }
}

#[test]
fn shared_parts_are_copied_only_within_the_free_memory() {
    thread_local!(static ROOM: Cell<u64> = const { Cell::new(0) });
    let mut node = filled("s", 0);
    node.engine.limit_derived(MemoryGauge(Some(|| ROOM.get())));
    let id = node.begin(false);
    assert!(node.engine.snapshot_lacks_huge(0, b"s"));
    ROOM.set(1 << 30);
    node.run("SADD s a");
    assert!(!node.engine.snapshot_lacks_huge(0, b"s"));
    ROOM.set(1 << 20);
    assert!(node.engine.snapshot_lacks_huge(0, b"s"));
    node.run("SADD s b");
    assert!(node.engine.has_snapshots());
    ROOM.set(0);
    node.run("SADD s c");
    assert!(node.engine.snapshot_has_overflowed(id) && !node.engine.has_snapshots());
    assert_eq!(node.engine.pending_free(), 0);
    while node.engine.free_step(100) {}
    assert_eq!(node.engine.frozen_bytes(), 0);
}
