//! Tests that a value type from a separate crate behaves like any other key.

use holdfast_engine::{BadPayload, EventClass, Rng};
use holdfast_fixtures::Node;
use holdfast_rdb::DumpCodec;
use holdfast_resp::reply::{self, Reply};

fn node() -> Node {
    let mut node = Node::new(false, 1);
    node.engine.set_codec(Box::new(DumpCodec::default()));
    node
}

#[test]
fn commands_on_keys_of_any_type() {
    let mut node = node();
    node.script(
        "SET s v => OK
        TRAIL.ADD t 5 1.5 * 2 => 2
        TRAIL.INCRBY t 0.25 => \"2.25\"
        TRAIL.RANGE t 0 -1 => [[5 \"1.5\"] [1000000 \"2\"] [1000000 \"2.25\"]]
        TYPE t => holdtrail
        OBJECT ENCODING t => \"raw\"
        SCAN 0 TYPE HoldTrail => [\"0\" [\"t\"]]
        GET t => (error) WRONGTYPE Operation against a key holding the wrong kind of value
        TRAIL.ADD s 1 1 => (error) WRONGTYPE Operation against a key holding the wrong kind of value
        TRAIL.ADD t 1 => (error) ERR wrong number of arguments for 'trail.add' command
        SORT t => (error) WRONGTYPE Operation against a key holding the wrong kind of value
        COPY t u => 1
        TRAIL.TRIM t 0 => 3
        EXISTS t => 1
        TRAIL.RANGE u 2 2 => [[1000000 \"2.25\"]]
        RENAME u t => OK
        TRAIL.RANGE t 0 0 => [[5 \"1.5\"]]
        PEXPIRE t 10 => 1
        SET t v KEEPTTL => OK
        GET t => \"v\"",
    );
    node.now_ms += 11;
    assert_eq!(node.run("EXISTS t"), "0");
}

/// Effects carry the resolved time and value, so replicas neither read a clock nor repeat the
/// addition.
#[test]
fn effects_carry_computed_results() {
    let mut node = node();
    node.fx.set_wanted_events(EventClass::ALL);
    node.script(
        "TRAIL.ADD t * 01.50 => 1
        TRAIL.INCRBY t 1 => \"2.5\"",
    );
    let effects = [
        "SELECT 0",
        "TRAIL.ADD t 1000000 1.5",
        "TRAIL.ADD t 1000000 2.5",
    ];
    assert_eq!(node.effects(), effects);
    let events = node.fx.take_events();
    let events: Vec<_> = events.iter().map(|(_, event, _)| event).collect();
    assert_eq!(events, ["trail.add", "trail.add"]);
}

fn fill(node: &mut Node, points: usize) {
    for from in (0..points).step_by(1000) {
        let points = (from..from + 1000).map(|n| format!(" {n} {n}.5"));
        node.run(&format!("TRAIL.ADD t{}", points.collect::<String>()));
    }
}

#[test]
fn large_values_are_freed_in_steps() {
    let mut node = node();
    fill(&mut node, 100_000);
    node.run("TRAIL.LABEL small x");
    assert_eq!(node.run("DEL t small"), "2");
    assert_eq!(node.engine.pending_free(), 1);
    let mut steps = 0;
    while node.engine.pending_free() > 0 {
        node.engine.free_step(1000);
        steps += 1;
    }
    assert_eq!(steps, 100);
}

#[test]
fn a_payload_is_read_or_refused_with_a_reason() {
    let mut node = node();
    fill(&mut node, 2000);
    node.run("TRAIL.LABEL t name");
    let raw = node.raw(&[b"DUMP", b"t"]);
    let Ok(Some((Reply::Bulk(payload), _))) = reply::parse(&raw) else {
        panic!("DUMP has failed");
    };
    let codec = DumpCodec {
        ignore_checksum: true,
        ..DumpCodec::default()
    };
    let value = codec.decode(&payload).expect("a sound payload");
    assert!(codec.encode(value.as_ref()) == payload);
    // The payload starts with the encoded type name, followed by the version and an opcode.
    for (at, byte, reason) in [
        (2, 0, "no matching module type 'AIldtrail' (at offset 1)"),
        (9, 2, "a trail of version 2 (at offset 10)"),
        (10, 9, "unknown module opcode 9 (at offset 10)"),
        (10, 0, "the end where a string is expected (at offset 10)"),
    ] {
        let mut other = payload.clone();
        other[at] = byte;
        let refused = codec.decode(&other).map(drop);
        assert_eq!(refused, Err(BadPayload::Malformed(reason.into())));
    }
    let mut rng = Rng::new(1);
    let mut read = 0;
    for _ in 0..2000 {
        let mut other = payload.clone();
        let at = rng.index(other.len());
        other[at] = rng.below(256) as u8;
        read += usize::from(codec.decode(&other).is_ok());
    }
    // Most of the payload is numbers, which remain valid when corrupted.
    assert!(read > 500, "{read}");
}
