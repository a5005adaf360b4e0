//! Tests of the stream commands of Redis 8, and of how their state is stored.

use crate::common::{Pair, execute, text};
use holdfast_engine::types::TypeLimits;
use holdfast_engine::{Effects, Engine, Mode, Rng, Value};
use holdfast_rdb::{DumpCodec, Event, RdbReader, RdbVersion, RdbWriter};
use holdfast_testkit::valkey::Valkey;

fn pair() -> Pair {
    Pair::new(1, TypeLimits::default())
}

fn ask(engine: &mut Engine, line: &str) -> String {
    let argv: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    let (rng, fx) = (&mut Rng::new(0), &mut Effects::new());
    text(&execute(engine, &argv, 0, Mode::Replica, rng, fx))
}

fn dump(pair: &mut Pair) -> Vec<u8> {
    pair.run_argv(&[b"DUMP", b"s"]).as_bytes().unwrap().to_vec()
}

fn stored_records(pair: &mut Pair) -> usize {
    match DumpCodec::default().decode(&dump(pair)).unwrap() {
        Value::Stream(stream) => stream.idempotency.unwrap().records_len(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn records_are_limited_by_count_and_age_alike_on_all_nodes() {
    let mut pair = pair();
    // Only the primary's directive counts.
    pair.engine.config_mut().limits.stream_idmp_records = 2;
    let add =
        |pair: &mut Pair, names: &str| pair.run(&format!("XADD s MAXLEN 0 IDMP {names} * f v"));
    let [a, b, c] = ["p a", "p b", "p c"].map(|names| add(&mut pair, names));
    assert_eq!(add(&mut pair, "p b"), b);
    assert_ne!(add(&mut pair, "p a"), a);
    for n in 0..300 {
        add(&mut pair, &format!("{n} a"));
    }
    pair.now_ms += 100_000;
    assert_eq!(add(&mut pair, "p c"), c);
    pair.now_ms += 1;
    assert_ne!(add(&mut pair, "p c"), c);
    assert_eq!(stored_records(&mut pair), 302);
    pair.now_ms += 2000;
    for left in [46, 1] {
        pair.run("XADD s * f v");
        assert_eq!(stored_records(&mut pair), left);
        pair.check_copy();
    }
}

#[test]
fn records_follow_their_key() {
    let mut pair = pair();
    let id = pair.run("XADD s IDMPAUTO p * f v g w");
    let payload = dump(&mut pair);
    pair.run_argv(&[b"RESTORE", b"restored", b"0", &payload]);
    pair.run("COPY s copied");
    pair.run("RENAME s renamed");
    let snapshot = pair.begin();
    while pair.step(snapshot) {}
    let file = pair.finish(snapshot);
    pair.restart_from(&file);
    for key in ["restored", "copied", "renamed"] {
        assert_eq!(pair.run(&format!("XADD {key} IDMPAUTO p * g w f v")), id);
    }
    pair.check_copy();
}

#[test]
fn limits_survive_the_format_of_redis() {
    for (command, records) in [("XCFGSET s IDMP-MAXSIZE 100", 3), ("XLEN s", 2)] {
        let mut pair = pair();
        pair.engine.config_mut().limits.stream_idmp_records = 2;
        pair.run("XADD s 1 f v");
        pair.run(command);
        let codec = DumpCodec::default();
        let original = codec.decode(&dump(&mut pair)).unwrap();
        let (mut writer, mut reader) = (RdbWriter::new(RdbVersion::V14), RdbReader::default());
        writer.set_stream_limits(&pair.engine.config().limits);
        assert_eq!(writer.key_piece(0, b"s", None, original.as_ref(), 0), None);
        reader.feed(&writer.take());

        pair.run("DEL s");
        pair.engine.config_mut().limits.stream_idmp_records = 1;
        while let Some(event) = reader.poll().unwrap() {
            if let Event::Key { value, .. } = event {
                pair.run_argv(&[b"RESTORE", b"s", b"0", &codec.encode(value.as_ref())]);
            }
        }
        for token in 0..3 {
            pair.run(&format!("XADD s IDMP p {token} * f v"));
        }
        assert_eq!(stored_records(&mut pair), records, "{command}");
        pair.check_copy();
    }
}

#[test]
fn a_client_cannot_send_the_internal_effects() {
    let mut pair = pair();
    pair.run("XADD s 1 f v");
    pair.run("XGROUP CREATE s g 0");
    assert_eq!(pair.run("XACK s \0idmp RETAIN 1 1"), "0");
    pair.run("XCLAIM s g  -1 1 TIME 0 RETRYCOUNT 1 FORCE JUSTID");
    assert!(!DumpCodec::has_stream_state(&dump(&mut pair)));
    assert_eq!(ask(&mut pair.copy, "XPENDING s g - + 1"), "1-0  0 1");
    pair.run("XNACK s g FAIL IDS 1 1");
    assert!(DumpCodec::has_stream_state(&dump(&mut pair)));
    assert_eq!(ask(&mut pair.copy, "XPENDING s g - + 1"), "1-0  -1 1");
}

#[test]
fn large_state_is_written_and_read_in_pieces() {
    let mut pair = pair();
    pair.run("XGROUP CREATE s g 0 MKSTREAM");
    pair.run("XCFGSET s IDMP-MAXSIZE 10000");
    // This consumer has the name that the placeholder would take.
    pair.run("XGROUP CREATECONSUMER s g ");
    let add = |n| pair.run(&format!("XADD s IDMP {} {n:0200} * f v", n % 3));
    let ids: Vec<String> = (0..4000).map(add).collect();
    for id in ids.iter().rev() {
        pair.run(&format!("XNACK s g FAIL IDS 1 {id} FORCE"));
    }
    let (codec, payload) = (DumpCodec::default(), dump(&mut pair));
    let original = codec.decode(&payload).unwrap();
    for version in [RdbVersion::V80, RdbVersion::V14] {
        let (mut writer, mut reader) = (RdbWriter::new(version), RdbReader::default());
        let (mut from, mut loaded) = (Some(0), None);
        while let Some(at) = from {
            from = writer.key_piece(0, b"s", None, original.as_ref(), at);
            let piece = writer.take();
            assert!(piece.len() < 400 << 10);
            for bytes in piece.chunks(7) {
                reader.feed(bytes);
                while let Some(event) = reader.poll().unwrap() {
                    if let Event::Key { value, .. } = event {
                        loaded = Some(value);
                    }
                }
            }
        }
        assert!(
            codec.encode(loaded.unwrap().as_ref()) == payload,
            "{version:?}"
        );
    }
}

/// Returns a random command whose reply does not depend on the time. `top` is the next entry's ID.
fn command(rng: &mut Rng, top: &mut u64) -> String {
    let mut pick = |words: &[&'static str]| words[rng.index(words.len())];
    let (group, mode) = (
        pick(&["g", "h"]),
        pick(&["KEEPREF", "DELREF", "ACKED", "ACKED"]),
    );
    let (how, option) = (
        pick(&["SILENT", "FAIL"]),
        pick(&["", " FORCE", " RETRYCOUNT 3"]),
    );
    let [a, b] = [(); 2].map(|()| top.saturating_sub(rng.below(15)));
    let len = rng.below(25);
    match rng.below(20) {
        0..7 => {
            *top += 1;
            format!("XADD s {mode} MAXLEN {} {} f v", len + 10, *top - 1)
        }
        7..10 => format!("XREADGROUP GROUP {group} c COUNT 5 STREAMS s >"),
        10..13 => format!("XACK s {group} {a} {b}"),
        13 => format!("XDELEX s {mode} IDS 2 {a} {b}"),
        14 => format!("XACKDEL s {group} {mode} IDS 2 {a} {b}"),
        15 => format!("XNACK s {group} {how} IDS 2 {a} {b}{option}"),
        16 => format!("XAUTOCLAIM s {group} d 900000 {a} COUNT 2 JUSTID"),
        17 => format!("XTRIM s MAXLEN {len} {mode}"),
        18 => format!("XTRIM s MINID {} {mode}", a.saturating_sub(5)),
        _ => format!("XTRIM s MAXLEN ~ {len} LIMIT {} {mode}", rng.below(9)),
    }
}

#[test]
fn random_commands_behave_as_in_redis() {
    let Some(mut redis) = Valkey::start_redis8(&[("stream-node-max-entries", "4")]) else {
        return;
    };
    let (mut pair, mut rng, mut top) = (pair(), Rng::new(3), 1);
    pair.engine.config_mut().limits.stream_node_entries = 4;
    let mut theirs = |line: &str| text(&redis.call(&line.split(' ').collect::<Vec<_>>()));
    let groups = ["g", "h"].map(|name| format!("XGROUP CREATE s {name} 0 MKSTREAM"));
    for line in groups
        .into_iter()
        .chain((0..3000).map(|_| command(&mut rng, &mut top)))
    {
        assert_eq!(pair.run(&line), theirs(&line), "{line}");
        for read in ["XRANGE s - +", "XPENDING s g", "XPENDING s h"] {
            let expected = theirs(read);
            assert_eq!(pair.run(read), expected, "{read} after {line}");
            assert_eq!(ask(&mut pair.copy, read), expected, "{read} after {line}");
        }
    }
}
