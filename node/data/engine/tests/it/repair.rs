//! Tests that a former primary that replaces only its stale keys ends up with its successor's data.

use std::any::Any;

use holdfast_engine::repair::{KeyNames, StaleKeys};
use holdfast_engine::tier::ColdRef;
use holdfast_engine::{
    ApplyError, ApplyState, Engine, Rng, SnapshotProgress, SnapshotSink, ValueRef,
};
use holdfast_fixtures::Node;
use holdfast_fixtures::calls::Calls;
use holdfast_fixtures::held::held;

/// Copies a snapshot's keys into an engine.
struct CopySink(Engine);

impl SnapshotSink for CopySink {
    fn cold(&mut self, _: u16, _: u16, _: &[u8], _: Option<u64>, _: ColdRef) {
        unreachable!("nothing has spilled");
    }

    fn key(&mut self, db: u16, _: u16, key: &[u8], expiry: Option<u64>, value: ValueRef<'_>) {
        assert!(self.0.stored(db, key).is_none(), "a key is captured once");
        self.0.load_key(db, key, expiry, value.to_value());
    }

    fn pending_bytes(&self) -> usize {
        0
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }

    fn as_any_mut(&mut self) -> &mut dyn Any {
        self
    }
}

/// Captures the keys in `names`, and calls `meanwhile` before the snapshot has visited any.
fn capture(node: &mut Node, names: &KeyNames, meanwhile: impl FnOnce(&mut Node)) -> Engine {
    let mut copy = Node::new(false, 99).engine;
    copy.catalog = node.engine.catalog.clone();
    let sink = Box::new(CopySink(copy));
    let id = node.engine.snapshot_begin_keys(names.clone(), sink);
    meanwhile(node);
    while node.engine.snapshot_step(id, 3) == SnapshotProgress::More {}
    let sink = node.engine.snapshot_finish(id).unwrap().into_any();
    sink.downcast::<CopySink>().unwrap().0
}

fn take_effects(node: &mut Node) -> Vec<u8> {
    node.fx.reset_stream();
    node.fx.clear_touched();
    node.fx.take_bytes()
}

fn apply(node: &mut Node, effects: &[u8], stale: StaleKeys) -> Result<StaleKeys, ApplyError> {
    let mut state = ApplyState::default();
    state.stale = Some(stale);
    node.engine.apply(effects, &mut state, node.now_ms)?;
    Ok(state.stale.unwrap())
}

/// Returns the effects of some commands, separated by semicolons.
fn run(node: &mut Node, lines: &str) -> Vec<u8> {
    for line in lines.split("; ") {
        let reply = node.run(line);
        assert!(!reply.starts_with("(error)"), "{line}: {reply}");
    }
    take_effects(node)
}

/// Returns the stale keys after the `lost` writes and the successor's `later` ones, or `None` if a
/// repair is impossible.
fn stale_after(shared: &str, lost: &str, later: &str) -> Option<String> {
    let (mut old, mut new) = (Node::new(false, 1), Node::new(false, 2));
    old.engine.track_uncommitted(0, 0);
    run(&mut old, shared);
    run(&mut new, shared);
    old.engine.track_uncommitted(1, 0);
    run(&mut old, lost);
    let stale = old.engine.take_uncommitted(1)?;
    let stale = apply(&mut old, &run(&mut new, later), stale).ok()?;
    let names = stale.names().iter().map(|it| String::from_utf8_lossy(it));
    Some(names.collect::<Vec<_>>().join(" "))
}

#[test]
fn only_dependent_keys_become_stale() {
    let sets = "SADD a 1; SADD b 2; SADD c 3";
    let series = "TS.CREATE a; TS.CREATE b; TS.CREATERULE a b AGGREGATION sum 10; TS.ADD a 1 1";
    for (shared, lost, later, expected) in [
        (sets, "SADD a 9", "SUNIONSTORE d b c", Some("a")),
        (
            sets,
            "SADD a 9",
            "SUNIONSTORE d a; RENAME d e",
            Some("a d e"),
        ),
        (sets, "SET a text", "SADD a 5", Some("a")),
        (sets, "DEL a", "MSET a 1 b 2; DEL a c; FLUSHALL", Some("a")),
        ("SET x 1; FLUSHALL", "SET a 1", "SET b 1", Some("a")),
        (sets, "FLUSHDB", "SET b 1", None),
        (sets, "SWAPDB 0 1", "SET b 1", None),
        (series, "TS.ADD a 20 1", "TS.ADD a 30 1", Some("a b")),
        (series, "DEL a", "RENAME a c", None),
        (series, "SET x 1", "RENAME a c", None),
        (series, "SET x 1", "SET y 1; RENAME y z", Some("x")),
        ("TS.CREATE a", "TS.ADD a 1 1", "RENAME a c", Some("a c")),
        ("TS.CREATE a", "SET x 1", "RENAME a c", Some("x")),
    ] {
        let stale = stale_after(shared, lost, later);
        assert_eq!(stale.as_deref(), expected, "{lost} / {later}");
    }
}

#[test]
fn changes_from_before_the_recording_prevent_a_repair() {
    let mut engine = Node::new(false, 1).engine;
    assert!(engine.take_uncommitted(0).is_none());
    engine.track_uncommitted(5, 0);
    assert!(engine.take_uncommitted(0).is_none());
}

/// Runs one failover with random commands. Returns the number of rounds of the repair, or `None` if
/// the node would have to reload.
fn random_failover(seed: u64, calls: &mut Calls) -> Option<u32> {
    let mut rng = Rng::new(seed);
    let mut random = |node: &mut Node, count: u32| {
        node.engine.config_mut().bulk_bytes_max = 1 << 16;
        node.engine.config_mut().reply_bytes_max = 1 << 16;
        for _ in 0..count {
            let words = calls.draw(&mut rng);
            node.raw(&words.iter().map(Vec::as_slice).collect::<Vec<_>>());
            node.now_ms += rng.below(20);
            node.engine.active_expire_step(node.now_ms, 2, &mut node.fx);
        }
        take_effects(node)
    };
    let [mut old, mut new] = [1, 2].map(|n| Node::new(seed.is_multiple_of(2), seed + n));
    let shared = random(&mut old, 300);
    new.engine
        .apply(&shared, &mut new.apply, old.now_ms)
        .unwrap();
    old.engine.track_uncommitted(0, 0);
    random(&mut old, 15);
    new.now_ms = old.now_ms;
    let mut stale = old.engine.take_uncommitted(0)?;
    let (mut requested, mut rounds) = (KeyNames::new(), 0);
    let mut effects = random(&mut new, 60);
    while rounds == 0 || !stale.names().is_empty() {
        rounds += 1;
        requested.extend(stale.names().iter().cloned());
        stale = apply(&mut old, &effects, stale).ok()?;
        let mut patch = capture(&mut new, &requested, |new| effects = random(new, 20));
        (old.engine).replace_stale(&mut stale, &requested, &mut patch, new.now_ms);
        assert_eq!(patch.stored_len(), 0, "only requested keys are captured");
    }
    old.engine
        .apply(&effects, &mut old.apply, new.now_ms)
        .unwrap();
    assert_eq!(old.engine.digest(), new.engine.digest(), "seed {seed}");
    assert!(old.engine.catalog.iter().eq(new.engine.catalog.iter()));
    let mut cursor = Some(Default::default());
    while let Some(from) = cursor {
        cursor = new.engine.walk_stored(0, from, &mut |key| {
            let both = [&old, &new].map(|node| held(&node.engine, 0, key));
            assert_eq!(both[0], both[1], "seed {seed}");
        });
    }
    Some(rounds)
}

#[test]
fn random_histories_converge() {
    let mut calls = Calls::new();
    let repaired = (0..400).filter_map(|seed| random_failover(seed, &mut calls));
    let rounds: Vec<u32> = repaired.collect();
    assert!(rounds.len() > 250, "only {} were repaired", rounds.len());
    assert!(rounds.iter().filter(|rounds| **rounds > 1).count() > 10);
}
