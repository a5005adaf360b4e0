//! Fuzzes all commands with random arguments. A command must not panic, must write exactly one
//! complete reply, and must produce effects that keep a replica identical.

use std::collections::VecDeque;

use holdfast_engine::types::TypeLimits;
use holdfast_engine::{ApplyState, Engine, EngineConfig, Rng};
use holdfast_fixtures::calls::Calls;
use holdfast_fixtures::held::held;
use holdfast_fixtures::{Node, RelaxedCodec};
use holdfast_resp::reply::{self, Reply};
use holdfast_resp::{Proto, write};

/// Number of commands per seed.
const STEPS: usize = 12_000;
/// Number of earlier commands on the same keys to print with a failure.
const SHOWN: usize = 15;

#[test]
fn random_arguments_never_panic() {
    report([1, 3, 5].map(|seed| {
        let node = Node::new(false, seed);
        check_effects(seed, node, Node::new(false, seed + 50), 1)
    }));
}

/// Random arguments must not cause a panic in cluster mode either. This test is separate so that it
/// can run in parallel with the standalone one.
#[test]
fn random_arguments_never_panic_in_a_cluster() {
    report([0, 2, 4].map(|seed| {
        let node = Node::new(true, seed);
        check_effects(seed, node, Node::new(false, seed + 50), 1)
    }));
}

/// Effects allowed by the primary's configuration are in the shared log, so no replica's
/// configuration may reject them.
#[test]
fn effects_apply_regardless_of_replica_configuration() {
    report([0, 1, 2].map(|seed| {
        let mut node = Node::with(EngineConfig {
            databases: 12,
            // Limits both below and above the replica's.
            hll_sparse_bytes_max: [0, 30, 9000][seed as usize],
            lazyfree_lazy_server_del: false,
            limits: TypeLimits {
                hash_entries: 0,
                list_size: 1,
                set_entries: 0,
                set_intset_entries: 2,
                zset_entries: 1,
                stream_node_entries: 3,
                ..TypeLimits::default()
            },
            ..EngineConfig::default()
        });
        node.engine.set_codec(Box::new(RelaxedCodec));
        let copy = Node::with(EngineConfig {
            cluster: seed % 2 == 0,
            databases: 1,
            bulk_bytes_max: 1,
            hll_sparse_bytes_max: 20,
            zset_bytes_max: 1,
            ..EngineConfig::default()
        });
        check_effects(seed, node, copy, 12)
    }));
}

/// A replica must apply the effects of commands that the fuzzer rarely generates: values that look
/// like options, repeated options, and counter overflow.
#[test]
fn replica_applies_effects_of_unusual_commands() {
    let (mut node, mut copy) = (Node::new(false, 1), Node::new(true, 2));
    for line in [
        "SET k get",
        "SET k v IFEQ get GET",
        "SET k w GET XX get KEEPTTL",
        "MSETEX 1 k v EX 10 XX EX 20",
        "MSETEX 2 k v j w PX xx PX 20000",
        "XADD s 1-1 f v",
        "XGROUP CREATE s g 1-1 ENTRIESREAD 9223372036854775807",
        "XADD s 2-1 f v",
        "XREADGROUP GROUP g c STREAMS s >",
        "XSETID s 2-1 ENTRIESADDED 9223372036854775807",
        "XADD s 3-1 f v",
        "XGROUP CREATE s h 0",
        "XREADGROUP GROUP h c STREAMS s >",
        // The replica is in cluster mode, and the keys that the patterns match are in other slots.
        "RPUSH l 1 2",
        "MSET weight_1 5 weight_2 4",
        "SORT l BY weight_* GET weight_* STORE sorted",
    ] {
        let argv: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        match execute(&mut node, &mut copy, &argv) {
            Ok(Reply::Error(error)) => panic!("{line}: {}", error.escape_ascii()),
            Ok(_) => {}
            Err(wrong) => panic!("{line}: {wrong}"),
        }
        let equal = node.engine.digest() == copy.engine.digest();
        assert!(equal, "after {line}");
    }
}

/// A delivery count stops at its maximum on both primary and replica. In Valkey it overflows to a
/// negative number, and the replicas then diverge.
#[test]
fn delivery_counts_match_on_replicas() {
    let (mut node, mut copy) = (Node::new(false, 1), Node::new(false, 2));
    for line in [
        "XADD s 1-1 f v",
        "XGROUP CREATE s g 0",
        "XCLAIM s g c 0 1-1 FORCE RETRYCOUNT 9223372036854775807",
        "XCLAIM s g c 0 1-1",
    ] {
        node.run(line);
        let effects = node.fx.take_bytes();
        let applied = copy.engine.apply(&effects, &mut copy.apply, 1);
        assert_eq!(applied, Ok(()), "{line}");
    }
    let pending = "[[\"1-1\" \"c\" 0 9223372036854775807]]";
    assert_eq!(node.run("XPENDING s g - + 10"), pending);
    assert_eq!(copy.run("XPENDING s g - + 10"), pending);
}

/// Clients must not be able to move keys to a database that they cannot select. Effects from
/// another node can create such databases.
#[test]
fn databases_beyond_the_limit_are_inaccessible() {
    let mut node = Node::with(EngineConfig {
        databases: 2,
        ..EngineConfig::default()
    });
    let effects = b"*2\r\n$6\r\nSELECT\r\n$1\r\n5\r\n*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n";
    let applied = node.engine.apply(effects, &mut node.apply, 1);
    assert_eq!(applied, Ok(()));
    node.script(
        "SET a 1 => OK
        MOVE a 5 => (error) ERR DB index is out of range
        COPY a k DB 5 REPLACE => (error) ERR DB index is out of range
        SWAPDB 0 5 => (error) ERR DB index is out of range
        GET a => \"1\"",
    );
}

/// A HyperLogLog must have the same bytes on a primary and its replica. Its encoding depends on the
/// configuration, and is visible to string commands.
#[test]
fn a_hyperloglog_has_the_same_bytes_everywhere() {
    for hll_sparse_bytes_max in [0, 100, 3000, 12_000] {
        let with = |hll_sparse_bytes_max| {
            Node::with(EngineConfig {
                hll_sparse_bytes_max,
                ..EngineConfig::default()
            })
        };
        let (mut node, mut copy) = (with(hll_sparse_bytes_max), with(50));
        let mut apply = |node: &mut Node, command: &str| {
            let argv: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
            node.raw(&argv);
            let effects = node.fx.take_bytes();
            let applied = copy.engine.apply(&effects, &mut copy.apply, 1);
            assert_eq!(applied, Ok(()), "{command}");
            let equal = node.engine.digest() == copy.engine.digest();
            assert!(equal, "{hll_sparse_bytes_max}: after {command}");
        };
        apply(&mut node, "PFADD small a b c");
        for i in 0..60 {
            let elements: Vec<String> = (0..40).map(|n| format!("{i}:{n}")).collect();
            apply(&mut node, &format!("PFADD large {}", elements.join(" ")));
        }
        apply(&mut node, "PFMERGE both small large");
        apply(&mut node, "PFMERGE small small");
        apply(&mut node, "PFCOUNT small");
        // This corrupts the sparse encoding but not the dense one.
        apply(&mut node, "SETRANGE small 16 UUUUUUUU");
        apply(&mut node, "PFADD small d e f");
    }
}

/// Panics with the failures of all seeds, so that one run shows them all.
fn report(seeds: [Result<(), String>; 3]) {
    let wrong: Vec<String> = seeds.into_iter().filter_map(Result::err).collect();
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n\n"));
}

/// Executes random commands on `node`, spread over `databases` databases, and applies their effects
/// to `copy`.
///
/// # Errors
/// Describes the first failed check, with the command and the earlier commands on the same keys.
fn check_effects(seed: u64, mut node: Node, mut copy: Node, databases: u64) -> Result<(), String> {
    let mut rng = Rng::new(seed);
    let mut calls = Calls::new();
    // Limit the allocations that a command can cause, so that the test does not exhaust memory.
    node.engine.config_mut().bulk_bytes_max = 1 << 16;
    node.engine.config_mut().reply_bytes_max = 1 << 16;
    let mut before: VecDeque<String> = VecDeque::new();
    for step in 0..STEPS {
        let words = calls.draw(&mut rng);
        let argv: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        node.proto = if rng.below(2) == 0 {
            Proto::Resp2
        } else {
            Proto::Resp3
        };
        if databases > 1 && rng.below(8) == 0 {
            node.db = rng.below(databases) as u16;
        }
        if rng.below(30) == 0 {
            node.now_ms += rng.below(1000);
        }
        let line = shown(&node, &argv);
        let mut checked = execute(&mut node, &mut copy, &argv);
        if step % 500 == 0 && checked.is_ok() && node.engine.digest() != copy.engine.digest() {
            checked = Err("a copy differs in a key that no command has reported".into());
        }
        match checked {
            Ok(Reply::Bulk(id)) if argv[0] == b"xadd" => calls.note_id(&id),
            Ok(_) => {}
            Err(wrong) => {
                let keys: Vec<&str> = line.split(' ').filter(|w| w.starts_with("{t}")).collect();
                let is_about = |other: &&String| keys.iter().any(|key| other.contains(key));
                let earlier = before.iter().rev().filter(is_about).take(SHOWN);
                let mut lines: Vec<&str> = earlier.map(String::as_str).collect();
                lines.insert(0, &line);
                lines.reverse();
                let lines = lines.join("\n    ");
                return Err(format!("seed {seed} step {step}: {wrong}\n    {lines}"));
            }
        }
        before.push_back(line);
        if before.len() > 2000 {
            before.pop_front();
        }
    }
    Ok(())
}

/// Formats a command, prefixed with the time and the database.
fn shown(node: &Node, argv: &[&[u8]]) -> String {
    let mut line = format!("{}/{}", node.now_ms, node.db);
    for word in argv {
        line.push(' ');
        match word.is_empty() {
            true => line.push_str("\"\""),
            false => line.extend(word.escape_ascii().map(char::from)),
        }
    }
    line
}

/// Executes a command, applies its effects to `copy`, and checks that both nodes agree.
fn execute(node: &mut Node, copy: &mut Node, argv: &[&[u8]]) -> Result<Reply, String> {
    let raw = node.raw(argv);
    let reply = match reply::parse(&raw) {
        Ok(Some((reply, used))) if used == raw.len() => reply,
        // The command blocked.
        Ok(None) if raw.is_empty() => Reply::Null,
        other => return Err(format!("{other:?} in the reply {}", raw.escape_ascii())),
    };
    let effects = node.fx.take_bytes();
    let told = || {
        let some = effects.get(..1000).unwrap_or(&effects);
        some.escape_ascii().to_string()
    };
    let now_ms = copy.now_ms;
    let known = Engine::check_effects(&effects);
    let applied = known.and_then(|()| copy.engine.apply(&effects, &mut copy.apply, now_ms));
    if let Err(error) = applied {
        return Err(format!("{error}: {}", told()));
    }
    let touched = node.fx.touched().iter();
    let touched = touched.chain(node.fx.touched_within().iter());
    let touched: Vec<(u16, Vec<u8>)> = touched.map(|(db, key)| (db, key.to_vec())).collect();
    let is_flushed = !node.fx.flushed().is_empty();
    node.fx.clear_touched();
    for (db, key) in touched {
        let (ours, theirs) = (held(&node.engine, db, &key), held(&copy.engine, db, &key));
        if ours != theirs {
            let key = key.escape_ascii();
            let told = told();
            return Err(format!(
                "{key} of database {db} is {ours:?}, and in a copy {theirs:?}, after {told}"
            ));
        }
    }
    if is_flushed && node.engine.digest() != copy.engine.digest() {
        return Err(format!("a copy differs after {}", told()));
    }
    Ok(reply)
}

#[test]
fn effects_can_be_checked_without_being_executed() {
    let checked = |line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        let mut effects = Vec::new();
        write::command(&mut effects, &words);
        Engine::check_effects(&effects)
    };
    for known in [
        "SELECT 3",
        "MULTI",
        "SET k v",
        "XGROUP CREATE s g 0",
        "FUNCTION FLUSH",
        "LOADKEYS x",
        "EXEC",
    ] {
        assert_eq!(checked(known), Ok(()), "{known}");
    }
    for unknown in ["carry k v", "SET k", "XGROUP CREATE s g", "CLUSTER SLOTS"] {
        assert!(checked(unknown).is_err(), "{unknown}");
    }
}

#[test]
fn apply_never_panics_on_random_bytes() {
    let mut rng = Rng::new(9);
    let calls = Calls::new();
    let mut node = Node::new(false, 1);
    for _ in 0..20_000 {
        let mut bytes = Vec::new();
        for _ in 0..rng.below(4) {
            let words: Vec<Vec<u8>> = (0..rng.below(5)).map(|_| calls.word(&mut rng)).collect();
            write::command(&mut bytes, &words);
        }
        if !bytes.is_empty() && rng.below(3) == 0 {
            bytes.truncate(rng.index(bytes.len()));
        }
        if !bytes.is_empty() && rng.below(3) == 0 {
            let at = rng.index(bytes.len());
            bytes[at] = rng.below(256) as u8;
        }
        let _ = node.engine.apply(&bytes, &mut ApplyState::default(), 1);
    }
}
