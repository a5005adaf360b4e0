//! Tests of the data stream of a slot migration.

mod modules;

use super::*;
use holdfast_engine::{
    ApplyState, Call, EngineConfig, Mode, SlotFilter, SnapshotProgress, StrValue, Value,
};
use holdfast_resp::write;

struct Node {
    engine: Engine,
    rng: Rng,
    fx: Effects,
}

fn node(seed: u64) -> Node {
    let config = EngineConfig {
        cluster: true,
        hash_seed: [seed, 1],
        ..EngineConfig::default()
    };
    let mut fx = Effects::new();
    fx.set_enabled(true);
    Node {
        engine: Engine::new(config, Box::new(DumpCodec::default())),
        rng: Rng::new(seed),
        fx,
    }
}

fn taken(stream: &Stream) -> Vec<u8> {
    Vec::from_iter(stream.take().iter().map(|it| it.to_vec())).concat()
}

fn words(bytes: &[u8]) -> Vec<Vec<Vec<u8>>> {
    let limits = Limits {
        bulk_bytes_max: usize::MAX / 4,
        authenticated: true,
    };
    let (mut parser, mut at, mut all) = (RequestParser::new(), 0, Vec::new());
    while let Ok(Parse::Command { consumed }) = parser.parse(&bytes[at..], &limits) {
        let args = parser.args(&bytes[at..]);
        all.push(args.map(<[u8]>::to_vec).collect());
        at += consumed;
    }
    assert_eq!(at, bytes.len());
    all
}

const WORDS: &[&str] = &[
    "0",
    "1",
    "2",
    "3",
    "-1",
    "5",
    "10",
    "1.5",
    "a",
    "b",
    "c",
    "x",
    "*",
    "+",
    "-",
    "(1",
    "[a",
    "BY",
    "{t}*",
    "GET",
    "#",
    "STORE",
    "ALPHA",
    "DESC",
    "NX",
    "XX",
    "PX",
    "EX",
    "LIMIT",
    "COUNT",
    "WEIGHTS",
    "AGGREGATE",
    "MAX",
    "MIN",
    "LEFT",
    "RIGHT",
    "BEFORE",
    "AFTER",
    "REPLACE",
    "AND",
    "OR",
    "XOR",
    "NOT",
    "FIELDS",
    "m",
    "km",
    "FROMMEMBER",
    "BYRADIUS",
    "BYSCORE",
    "MAXLEN",
    "KEEPTTL",
];

/// Returns a valid form of a command that random arguments would rarely produce.
fn sensible(rng: &mut Rng) -> String {
    let mut key = |kind| format!("{{t}}{kind}{}", rng.below(12));
    let (a, b, c) = (key('z'), key('z'), key('z'));
    let (s, l, h, p) = (key('s'), key('l'), key('h'), key('p'));
    let (s2, p2) = (key('s'), key('p'));
    let n = rng.below(30);
    match rng.below(36) {
        24 => format!("HSET {h} f{n} {n} g 1"),
        25 => format!("HPEXPIRE {h} {n} FIELDS 2 f{n} g"),
        26 => format!("HGETEX {h} PX {n} FIELDS 1 f{n}"),
        27 => format!("HINCRBY {h} g 1"),
        28 => format!("HDEL {h} f{n}"),
        29 => format!("XADD {{t}}x1 * a {n}"),
        30 => "XGROUP CREATE {t}x1 g 0".into(),
        31 => format!("XREADGROUP GROUP g c{n} COUNT 2 STREAMS {{t}}x1 >"),
        32 => format!("XTRIM {{t}}x1 MAXLEN {n}"),
        33 => "XAUTOCLAIM {t}x1 g c1 0 0 COUNT 3".into(),
        34 => format!("SADD {{t}}u1 {n} a b"),
        35 => "SPOP {t}u1 2".into(),
        0..3 => format!("ZADD {a} {n} {n} 7 {}", n + 1),
        3 => format!("ZUNIONSTORE {a} 2 {b} {c}"),
        4 => format!("ZINTERSTORE {a} 2 {b} {c}"),
        5 => format!("ZRANGESTORE {a} {b} 0 5"),
        6 => format!("RPUSH {l} {n} 4 8"),
        7 => format!("SORT {l} BY {{t}}s* GET # GET {{t}}s* STORE {l}"),
        8 => format!("SORT {a} ALPHA STORE {l}"),
        9..11 => format!("SET {s} {n}"),
        11 => format!("BITOP OR {s} {s} {s2}"),
        12 => format!("COPY {s} {s2} REPLACE"),
        13 => format!("RENAME {s} {s2}"),
        14 => format!("GEOADD {h} {n} {n} a 1 2 b"),
        15 => format!("GEOSEARCHSTORE {a} {h} FROMMEMBER a BYRADIUS 9000 km"),
        16..18 => format!("PFADD {p} {n}"),
        18 => format!("PFMERGE {p} {p2}"),
        19 => format!("PFCOUNT {p}"),
        20 => format!("SET {s} {n} PX {n}"),
        21 => format!("DEL {a} {l}"),
        22 => format!("LMOVE {l} {{t}}l1 LEFT RIGHT"),
        _ => format!("MSETNX {s} 1 {s2} 2"),
    }
}

fn command(rng: &mut Rng) -> Vec<Vec<u8>> {
    if rng.below(4) > 0 {
        let text = sensible(rng);
        return text.split(' ').map(|w| w.as_bytes().to_vec()).collect();
    }
    let commands = Engine::commands();
    let spec = &commands[rng.index(commands.len())].spec;
    let mut argv = vec![spec.name.as_bytes().to_vec()];
    for i in 0..usize::from(spec.arity.unsigned_abs()) - 1 + rng.index(4) {
        argv.push(
            match i == 0 || rng.below(3) == 0 {
                true => format!(
                    "{{t}}{}{}",
                    ["z", "s", "l", "h"][rng.index(4)],
                    rng.below(12)
                ),
                false => WORDS[rng.index(WORDS.len())].to_owned(),
            }
            .into_bytes(),
        );
    }
    argv
}

/// Returns the consumer group's pending entry count and last delivered ID, which digests do not
/// cover. Consumers are left out, because a consumer that never received an entry is not
/// propagated.
fn progress_of_group(engine: &mut Engine) -> Option<String> {
    let command = Engine::command(b"xinfo")?;
    let mut reply = Vec::new();
    let mut call = Call {
        argv: &[b"XINFO", b"GROUPS", b"{t}x1"],
        db: 0,
        slot: None,
        proto: Proto::Resp2,
        now_ms: 0,
        mode: Mode::Apply,
        may_block: false,
        rng: &mut Rng::new(0),
        reply: (&mut reply).into(),
        blobs: None,
        fx: &mut Effects::new(),
    };
    engine.execute(command, &mut call);
    let text = String::from_utf8_lossy(&reply);
    text.split_once("pending").map(|(_, rest)| rest.to_owned())
}

/// Replaces some of the keys that [`sensible`] uses with collections that take many steps.
fn add_large_keys(it: &mut Node) {
    let pairs: String = (0..4200).map(|n| format!(" {n} {n}")).collect();
    let fills = ["ZADD {t}z1", "HSET {t}h1", "SADD {t}u1", "RPUSH {t}l1"];
    execute_all(it, "DEL {t}z1 {t}h1 {t}u1 {t}l1");
    fills
        .iter()
        .for_each(|fill| execute_all(it, &format!("{fill}{pairs}")));
    (0..30).for_each(|n| execute_all(it, &format!("XADD {{t}}x1 * a {n:x<40000}")));
}

/// The target must end up with the source's data, even when effects are interleaved with the
/// snapshot's keys and commands read keys that have not been sent yet.
#[test]
fn target_matches_source_under_concurrent_writes() {
    let forms = [
        (KeyForm::Single, None),
        (KeyForm::Chunks, Some(KeyForm::Chunks)),
        (KeyForm::Chunks, Some(KeyForm::Single)),
    ];
    for seed in 0..90 {
        let (form, told) = forms[seed as usize % forms.len()];
        let (mut source, mut target) = (node(seed), node(seed + 100));
        let mut rng = Rng::new(seed);
        let mut now_ms = 1_000_000;
        let slots = SlotSet::from_iter([key_slot(b"{t}")]);
        let mut run = |source: &mut Node, rng: &mut Rng| {
            let words = command(rng);
            let argv: Vec<&[u8]> = words.iter().map(|w| &w[..]).collect();
            let name = words[0].to_ascii_lowercase();
            if [&b"flushall"[..], b"flushdb", b"swapdb", b"move"].contains(&&name[..]) {
                return;
            }
            let command = Engine::command(&name).expect("a command of the engine");
            let spec = &command.resolve(&argv).spec;
            // A real node refuses cross-slot commands before they reach the engine.
            let mut at_home = true;
            let found = spec.each_key(&argv, &mut |i, _| {
                at_home &= argv.get(i).is_some_and(|key| key.starts_with(b"{t}"));
            });
            if !at_home || found.is_err() {
                return;
            }
            now_ms += rng.below(3);
            let mut unused = Vec::new();
            let mut call = Call {
                argv: &argv,
                db: 0,
                slot: None,
                proto: Proto::Resp2,
                now_ms,
                mode: Mode::Primary,
                may_block: false,
                rng: &mut source.rng,
                reply: (&mut unused).into(),
                blobs: None,
                fx: &mut source.fx,
            };
            source.engine.execute(command, &mut call);
        };
        for _ in 0..300 {
            run(&mut source, &mut rng);
        }
        let has_large = seed % 8 == 0;
        if has_large {
            add_large_keys(&mut source);
        }
        source.fx.take_bytes();
        let stream = Stream::default();
        let sink = Box::new(KeySink::new(stream.clone(), form, Arc::default()));
        let id = source.engine.snapshot_begin(SlotFilter::All, sink);
        let (mut done, mut has_deferred) = (false, false);
        while !done {
            for _ in 0..rng.below(4) {
                run(&mut source, &mut rng);
            }
            tap(&source.fx.take_bytes(), &[(&slots, &stream)]);
            has_deferred |= stream.deferred_bytes() > 0;
            done = source.engine.snapshot_step(id, 1) == SnapshotProgress::Done;
        }
        source.engine.snapshot_finish(id);
        assert_eq!(has_deferred, has_large, "seed {seed}");
        for command in words(&taken(&stream)) {
            let argv: Vec<&[u8]> = command.iter().map(|w| &w[..]).collect();
            if argv[0] == b"SELECT" {
                continue;
            }
            let mut it = Target {
                memory: Allowance::Unlimited,
                engine: &mut target.engine,
                rng: &mut target.rng,
                fx: &mut target.fx,
                now_ms,
                takes_modules: true,
                takes_redis8: true,
            };
            let line = || argv.join(&b' ').escape_ascii().to_string();
            let done = match argv[0] == KEYS_EFFECT {
                true => it.load(0, &slots, argv[1], told),
                false => it.execute(0, &slots, &argv),
            };
            assert_eq!(done, Ok(()), "seed {seed}: {}", line());
        }
        let equal = source.engine.digest() == target.engine.digest();
        assert!(equal, "seed {seed}");
        let progress = progress_of_group(&mut target.engine);
        assert_eq!(
            progress_of_group(&mut source.engine),
            progress,
            "seed {seed}"
        );
        // The other members of the target's shard execute its effects.
        let mut copy = node(seed + 200).engine;
        let mut state = ApplyState::default();
        let applied = copy.apply(&target.fx.take_bytes(), &mut state, now_ms);
        assert!(applied.is_ok(), "seed {seed}: {applied:?}");
        assert!(copy.digest() == target.engine.digest(), "seed {seed}");
        assert_eq!(progress_of_group(&mut copy), progress, "seed {seed}");
    }
}

/// An effect or a change of database ends the current chunk, so that it is ordered after the
/// keys that preceded it.
#[test]
fn effect_or_database_change_ends_chunk() {
    let stream = Stream::default();
    let mut sink = KeySink::new(stream.clone(), KeyForm::Chunks, Arc::default());
    let value = Value::Str(StrValue::new(b"v"));
    let mut put = |db: u16, key: &[u8]| sink.key(db, 0, key, None, value.as_ref());
    put(0, b"a");
    put(0, b"b");
    stream.effect(0, 0, &[b"DEL", b"a"]);
    put(0, b"c");
    put(2, b"d");
    assert_eq!(stream.keys(), 4);
    let position = stream.position();
    let bytes = taken(&stream);
    assert_eq!(position, bytes.len() as u64);
    let text = words(&bytes).into_iter().map(|argv| argv.join(&b' '));
    let expect = [
        &b"SELECT 0"[..],
        b"LOADKEYS \0\x01a\x01v\0\x01b\x01v",
        b"DEL a",
        b"LOADKEYS \0\x01c\x01v",
        b"SELECT 2",
        b"LOADKEYS \0\x01d\x01v",
    ];
    assert_eq!(text.collect::<Vec<_>>(), expect);
}

#[test]
fn effects_follow_all_frozen_keys_of_their_slot_and_keep_their_database() {
    let stream = Stream::default();
    let mut sink = KeySink::new(stream.clone(), KeyForm::Chunks, Arc::default());
    let value = Value::Str(StrValue::new(b"v"));
    sink.on_frozen(0, 7, b"a");
    sink.on_frozen(1, 7, b"a");
    stream.effect(1, 7, &[b"DEL", b"a"]);
    sink.key(1, 7, b"a", None, value.as_ref());
    stream.effect(0, 8, &[b"DEL", b"b"]);
    sink.key(0, 7, b"a", None, value.as_ref());
    stream.effect(0, 7, &[b"DEL", b"c"]);
    let bytes = taken(&stream);
    assert_eq!(stream.position(), bytes.len() as u64);
    let text = Vec::from_iter(words(&bytes).iter().map(|argv| argv.join(&b' ')));
    let key = "LOADKEYS \0\x01a\x01v";
    let expect = format!("SELECT 1,{key},SELECT 0,DEL b,{key},SELECT 1,DEL a,SELECT 0,DEL c");
    assert_eq!(text.join(&b','), expect.as_bytes());
}

#[test]
fn chunks_are_bounded_and_large_value_gets_own_chunk() {
    let stream = Stream::default();
    let mut sink = KeySink::new(stream.clone(), KeyForm::Chunks, Arc::default());
    let text = |len: usize| Value::Str(StrValue::new(&vec![b'v'; len]));
    for len in [CHUNK_BYTES / 2, CHUNK_BYTES / 2, 7, 3 * CHUNK_BYTES, 8] {
        sink.key(0, 0, b"k", None, text(len).as_ref());
    }
    let commands = words(&taken(&stream));
    let chunks = commands.iter().filter(|argv| argv[0] == KEYS_EFFECT);
    let about = chunks.map(|argv| (argv[1].len() * 2 + 1) / CHUNK_BYTES);
    assert_eq!(about.collect::<Vec<_>>(), [2, 0, 6, 0]);
}

fn target_of(it: &mut Node, takes_redis8: bool) -> Target<'_> {
    Target {
        memory: Allowance::Unlimited,
        engine: &mut it.engine,
        rng: &mut it.rng,
        fx: &mut it.fx,
        now_ms: 1,
        takes_modules: true,
        takes_redis8,
    }
}

/// Returns a node that has executed commands, separated by commas, on the slot of `t`.
fn node_after(lines: &str) -> Node {
    let mut it = node(1);
    execute_all(&mut it, lines);
    it
}

fn execute_all(it: &mut Node, lines: &str) {
    let slots = SlotSet::from_iter([key_slot(b"t")]);
    for line in lines.split(',') {
        let argv: Vec<_> = line.split(' ').map(str::as_bytes).collect();
        target_of(it, true).execute(0, &slots, &argv).unwrap();
    }
}

#[test]
fn series_with_redis8_state_are_gated() {
    let slots = SlotSet::from_iter([key_slot(b"t")]);
    let rule = "TS.CREATE t,TS.CREATE {t}b,TS.CREATERULE t {t}b AGGREGATION countall 10";
    for (lines, form, is_gated) in [
        ("TS.ADD t 1 1", KeyForm::Chunks, false),
        ("TS.ADD t 1 1", KeyForm::Single, false),
        ("TS.ADD t 1 nan", KeyForm::Chunks, true),
        ("TS.ADD t 1 nan", KeyForm::Single, true),
        (rule, KeyForm::Chunks, true),
    ] {
        let (mut source, stream) = (node_after(lines).engine, Stream::default());
        let sink = Box::new(KeySink::new(stream.clone(), form, Arc::default()));
        let id = source.snapshot_begin(SlotFilter::All, sink);
        while source.snapshot_step(id, 1000) != SnapshotProgress::Done {}
        source.snapshot_finish(id);
        let mut it = node(2);
        let mut target = target_of(&mut it, false);
        let refusal = words(&taken(&stream)).iter().find_map(|command| {
            let argv: Vec<&[u8]> = command.iter().map(|w| &w[..]).collect();
            match argv[0] {
                b"SELECT" => None,
                b"RESTORE" => target.execute(0, &slots, &argv).err(),
                _ => target.load(0, &slots, argv[1], None).err(),
            }
        });
        assert_eq!(
            refusal.as_deref(),
            is_gated.then_some(redis8::NOT_YET),
            "{lines}"
        );
    }
}

#[test]
fn foreign_xsetid_lowers_the_greatest_deleted_id_first() {
    let mut it = node_after("XADD t 1 a b,XADD t 2 a b,XDEL t 2,XSETID t 1");
    let effects = words(&it.fx.take_bytes());
    let sets = effects.iter().filter(|argv| argv[0] == b"XSETID");
    let sets: Vec<_> = sets.map(|argv| argv.join(&b' ')).collect();
    assert_eq!(sets, [&b"XSETID t 2-0 MAXDELETEDID 1-0"[..], b"XSETID t 1"]);
}

#[test]
fn a_chunk_with_a_key_of_another_slot_is_refused_whole() {
    let mut it = node(1);
    let slots = SlotSet::from_iter([key_slot(b"{t}")]);
    let (value, mut chunk) = (Value::Str(StrValue::new(b"v")), KeyChunk::default());
    chunk.push(b"{t}a", None, value.as_ref());
    chunk.push(b"other", None, value.as_ref());
    let mut target = Target {
        memory: Allowance::Unlimited,
        engine: &mut it.engine,
        rng: &mut it.rng,
        fx: &mut it.fx,
        now_ms: 1,
        takes_modules: true,
        takes_redis8: true,
    };
    let refused = target.load(0, &slots, chunk.as_bytes(), Some(KeyForm::Chunks));
    assert!(refused.is_err());
    assert_eq!((it.engine.dbsize(0), it.fx.len()), (0, 0));
}

/// A target refuses unknown databases but must accept every valid client command, because any
/// refused command aborts the migration.
#[test]
fn target_refuses_unknown_databases_but_accepts_valid_commands() {
    let mut it = node(1);
    let slots = SlotSet::from_iter([key_slot(b"{t}")]);
    let mut execute = |line: &str| {
        let argv: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let mut target = Target {
            memory: Allowance::Unlimited,
            engine: &mut it.engine,
            rng: &mut it.rng,
            fx: &mut it.fx,
            now_ms: 1,
            takes_modules: true,
            takes_redis8: true,
        };
        target.execute(0, &slots, &argv)
    };
    for line in ["PFMERGE {t}p", "SET {t}a 1", "COPY {t}a {t}b DB 15"] {
        assert_eq!(execute(line), Ok(()), "{line}");
    }
    for line in [
        "MOVE {t}a 16",
        "COPY {t}a {t}b DB 16",
        "PFMERGE other",
        "PFMERGE {t}p other",
    ] {
        assert!(execute(line).is_err(), "{line}");
    }
    assert_eq!(it.engine.dbsize(16), 0);
}

/// Without Raft, a batch of writes need not begin with `SELECT`, so the selected database must
/// carry over from the previous batch.
#[test]
fn selected_database_carries_over_between_turns() {
    let slots = SlotSet::from_iter([key_slot(b"foo")]);
    let (stream, mut db) = (Stream::default(), 0);
    let first = [&["SELECT", "3"][..], &["SET", "foo", "1"]];
    let second = [&["DEL", "foo"][..]];
    for turn in [&first[..], &second] {
        let mut effects = Vec::new();
        for &argv in turn {
            write::command(&mut effects, argv);
        }
        tap_from(&mut db, &effects, &[(&slots, &stream)], Table::shared());
    }
    let text = words(&taken(&stream))
        .into_iter()
        .map(|argv| argv.join(&b' '));
    let expect = [&b"SELECT 3"[..], b"SET foo 1", b"DEL foo"];
    assert_eq!(text.collect::<Vec<_>>(), expect);
}

/// A migration sends renamed commands under their original names, because the target may have
/// renamed or disabled them differently.
#[test]
fn renamed_commands_are_sent_with_original_names() {
    let renames = [
        ["INCR", "bump"],
        ["XGROUP", "readers"],
        ["FLUSHALL", "wipe"],
    ];
    let renames = renames.map(|[old, new]| (old.to_string(), new.to_string()));
    let table = Table::build(&renames).expect("commands that there are");
    let slots = SlotSet::from_iter([key_slot(b"foo")]);
    let stream = Stream::default();
    let mut effects = Vec::new();
    for argv in [
        &["bump", "foo"][..],
        &["readers", "CREATE", "{foo}x", "g", "0", "MKSTREAM"],
        &["bump", "bar"],
        // A command that the node generates itself.
        &["UNLINK", "foo"],
    ] {
        write::command(&mut effects, argv);
    }
    let seen = tap_from(&mut 0, &effects, &[(&slots, &stream)], &table);
    assert_eq!(seen, Seen::default());
    let text = words(&taken(&stream))
        .into_iter()
        .map(|argv| argv.join(&b' '));
    let expect = [
        &b"SELECT 0"[..],
        b"incr foo",
        b"xgroup CREATE {foo}x g 0 MKSTREAM",
        b"UNLINK foo",
    ];
    assert_eq!(text.collect::<Vec<_>>(), expect);

    let mut effects = Vec::new();
    write::command(&mut effects, &["wipe"]);
    for streams in [&[(&slots, &stream)][..], &[]] {
        assert!(tap_from(&mut 0, &effects, streams, &table).flushed);
    }
}

#[test]
fn the_tap_takes_the_effects_of_its_slots_and_counts_them() {
    let mut effects = Vec::new();
    for argv in [
        &["SELECT", "3"][..],
        &["MULTI"],
        &["SET", "foo", "1"],
        &["SET", "bar", "2"],
        &["EXEC"],
        &["DEL", "{foo}x"],
        &["XGROUP", "CREATE", "{foo}x", "g", "0", "MKSTREAM"],
        &["XGROUP", "CREATE", "bar", "g", "0", "MKSTREAM"],
    ] {
        write::command(&mut effects, argv);
    }
    let slots = SlotSet::from_iter([key_slot(b"foo")]);
    let stream = Stream::default();
    assert_eq!(tap(&effects, &[(&slots, &stream)]), Seen::default());
    let position = stream.position();
    let mut expect = Vec::new();
    let mut len = 0;
    for argv in [
        &["SELECT", "3"][..],
        &["SET", "foo", "1"],
        &["DEL", "{foo}x"],
        &["XGROUP", "CREATE", "{foo}x", "g", "0", "MKSTREAM"],
    ] {
        write::command(&mut expect, argv);
        let argv: Vec<&[u8]> = argv.iter().map(|a| a.as_bytes()).collect();
        len += command_len(&argv);
    }
    assert_eq!(taken(&stream), expect);
    assert_eq!((position, len), (expect.len() as u64, expect.len() as u64));

    let mut effects = Vec::new();
    write::command(&mut effects, &["FLUSHALL"]);
    assert!(tap(&effects, &[(&slots, &stream)]).flushed);
}
