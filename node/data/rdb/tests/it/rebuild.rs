//! Tests the commands that rebuild a large collection, which need this crate's codec.

use crate::frozen::{KEYS, filled, state, write};
use crate::pieces::Node;
use holdfast_engine::types::rebuild;
use holdfast_engine::{ApplyState, Rng};
use holdfast_rdb::DumpCodec;

#[test]
fn short_steps_rebuild_an_equal_collection() {
    for (seed, key) in (0..10).zip(KEYS.iter().cycle()) {
        let (mut source, mut target, mut rng) = (filled(key, seed), Node::new(0), Rng::new(seed));
        (0..60).for_each(|_| source.run(&write(key, &mut rng, 20)));
        source.run("DEL other");
        source.run(&format!("EXPIRE {key} 77"));
        target.run(&format!("SET {key} stale"));
        let (value, expiry) = source.engine.resident(0, key.as_bytes()).unwrap();
        assert!(rebuild::is_suitable(key.as_bytes(), value), "seed {seed}");
        let (mut next, codec) = (Some(0), DumpCodec::default());
        while let Some(from) = next {
            let mut bytes = Vec::new();
            let mut emit = |argv: &[&[u8]]| holdfast_resp::write::command(&mut bytes, argv);
            next = rebuild::step((key.as_bytes(), expiry, value), from, &codec, &mut emit);
            assert!(bytes.len() < 100 << 10, "seed {seed}: {}", bytes.len());
            // By the target's clock, everything has expired. Only the source may act on that.
            let applied = target
                .engine
                .apply(&bytes, &mut ApplyState::default(), 1 << 40);
            assert!(applied.is_ok(), "seed {seed}: {applied:?}");
            // The target may save and restart between any two steps.
            if rng.below(4) == 0 {
                let (partial, _) = target.engine.resident(0, key.as_bytes()).unwrap();
                assert!(codec.decode(&codec.encode(partial)).is_ok(), "seed {seed}");
            }
        }
        assert!(state(&mut source) == state(&mut target), "seed {seed}");
        let rest = |node: &mut Node| {
            let info = String::from_utf8(node.reply("XINFO STREAM x")).unwrap();
            let counters = info
                .split_once("last-generated-id")
                .map(|it| it.1.to_owned());
            (
                counters,
                node.reply("XREADGROUP GROUP g0 c CLAIM 0 STREAMS x >"),
            )
        };
        assert!(rest(&mut source) == rest(&mut target), "seed {seed}");
    }
}
