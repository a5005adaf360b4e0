//! Tests chunked snapshots of huge collections under concurrent writes. The file must reflect a
//! single point in time, and each step must produce a bounded amount of output.

use holdfast_engine::{
    AccessNote, Call, Effects, Engine, EngineConfig, Eviction, Mode, Rng, SlotFilter, SnapshotId,
    SnapshotProgress, StrValue, Value,
};
use holdfast_example_type as _;
use holdfast_rdb::{DumpCodec, Event, RdbReader, RdbSink, RdbVersion, RdbWriter};
use holdfast_resp::Proto;

pub struct Node {
    pub engine: Engine,
    fx: Effects,
    rng: Rng,
    db: u16,
}

fn engine() -> Engine {
    Engine::new(EngineConfig::default(), Box::new(DumpCodec::default()))
}

impl Node {
    pub fn new(seed: u64) -> Node {
        Node {
            engine: engine(),
            fx: Effects::new(),
            rng: Rng::new(seed),
            db: 0,
        }
    }

    pub fn run(&mut self, line: &str) {
        let reply = self.reply(line);
        assert!(!reply.starts_with(b"-"), "{line}: {reply:?}");
    }

    pub fn reply(&mut self, line: &str) -> Vec<u8> {
        let argv: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let mut reply = Vec::new();
        let command = Engine::command(argv[0]).unwrap();
        self.engine.execute(
            command,
            &mut Call {
                argv: &argv,
                db: self.db,
                slot: None,
                proto: Proto::Resp2,
                now_ms: 1_000_000,
                mode: Mode::Primary,
                may_block: false,
                rng: &mut self.rng,
                reply: (&mut reply).into(),
                blobs: None,
                fx: &mut self.fx,
            },
        );
        reply
    }

    fn fill(&mut self, tag: &str, count: u64) {
        for n in 0..count {
            self.run(&format!("HSET h{tag} field-{n} value-{n}"));
            self.run(&format!("SADD s{tag} member-{n}"));
            self.run(&format!("ZADD z{tag} {n} member-{n}"));
            self.run(&format!("RPUSH l{tag} element-{n}"));
            self.run(&format!("TRAIL.ADD t{tag} {n} 1 * 2.5"));
        }
        self.run(&format!("SETRANGE str{tag} {} x", 3 << 19));
        self.run(&format!("SET small{tag} {count}"));
    }

    pub fn begin(&mut self, compress: bool) -> SnapshotId {
        let writer = RdbWriter::with_compression(RdbVersion::V80, compress);
        let sink = Box::new(RdbSink::of(writer));
        self.engine.snapshot_begin(SlotFilter::All, sink)
    }
}

pub fn sink(engine: &mut Engine, id: SnapshotId) -> &mut RdbSink {
    let sink = engine.snapshot_sink(id).unwrap();
    sink.as_any_mut().downcast_mut().unwrap()
}

pub fn finish(engine: &mut Engine, id: SnapshotId, file: &mut Vec<u8>) {
    let sink = engine.snapshot_finish(id).unwrap().into_any();
    let mut sink = sink.downcast::<RdbSink>().unwrap();
    sink.writer.finish();
    file.extend(sink.writer.take());
}

fn digest_of(file: &[u8]) -> [u8; 20] {
    load(file).digest()
}

pub fn load(file: &[u8]) -> Engine {
    let mut reader = RdbReader::default();
    let mut engine = engine();
    for chunk in file.chunks(10_000) {
        reader.feed(chunk);
        while let Some(event) = reader.poll().unwrap() {
            if let Event::Key {
                db,
                key,
                expire_at_ms,
                value,
                ..
            } = event
            {
                engine.load_key(db as u16, &key, expire_at_ms, value);
            }
        }
    }
    assert!(reader.is_finished());
    engine
}

#[test]
fn huge_collections_snapshot_consistently_in_chunks() {
    for seed in 0..6 {
        let mut node = Node::new(seed);
        node.fill("a", 2500);
        node.fill("b", 400);
        node.db = 1;
        node.fill("c", 900);
        let mut chaos = Rng::new(seed + 100);
        let before = node.engine.digest();
        let id = node.begin(seed % 2 == 0);
        let mut second = None;
        let mut file = Vec::new();
        let mut files = Vec::new();
        let mut steps = 0;
        loop {
            steps += 1;
            let pending = sink(&mut node.engine, id).writer.pending_bytes();
            let progress = node.engine.snapshot_step(id, 1);
            let given = sink(&mut node.engine, id).writer.pending_bytes() - pending;
            assert!(given < 400 << 10, "{given} bytes in one step");
            file.extend(sink(&mut node.engine, id).writer.take());
            if progress == SnapshotProgress::Done {
                break;
            }
            if steps == 20 && seed > 2 {
                // Start a second snapshot while a key is partially written.
                second = Some((node.begin(true), node.engine.digest()));
            }
            if chaos.below(3) > 0 {
                continue;
            }
            node.db = chaos.below(2) as u16;
            let tag = ["a", "b", "c"][chaos.below(3) as usize];
            let n = chaos.below(2500);
            node.run(&match chaos.below(if seed == 0 { 7 } else { 10 }) {
                0 => format!("HSET h{tag} field-{n} other"),
                1 => format!("SREM s{tag} member-{n}"),
                2 => format!("ZADD z{tag} 1.5 member-{n}"),
                3 => match n % 3 {
                    0 => format!("LPUSH l{tag} first"),
                    1 => format!("TRAIL.TRIM t{tag} {n}"),
                    _ => format!("TRAIL.LABEL t{tag} {n}"),
                },
                4 => format!("SET new{n} {n}"),
                5 => format!("APPEND small{tag} {n}"),
                6 => format!("SETRANGE str{tag} {n} y"),
                7 => format!("DEL h{tag} l{tag}"),
                8 if chaos.below(4) == 0 => "FLUSHDB".into(),
                8 => "SWAPDB 0 1".into(),
                _ => format!("COPY z{tag} z{n}"),
            });
        }
        finish(&mut node.engine, id, &mut file);
        files.push((file, before));
        if let Some((id, before)) = second {
            let mut file = Vec::new();
            while node.engine.snapshot_step(id, 100) == SnapshotProgress::More {}
            finish(&mut node.engine, id, &mut file);
            files.push((file, before));
        }
        for (file, before) in files {
            assert_eq!(digest_of(&file), before, "seed {seed}");
        }
        while node.engine.free_step(10_000) {}
    }
}

/// The output of one snapshot step must be bounded for long strings, because clients wait while the
/// step copies them.
#[test]
fn step_output_is_bounded_for_long_strings() {
    let mut node = Node::new(1);
    for n in 0..600 {
        node.run(&format!("SETRANGE s{n} {} x", n % 10 * 12_000));
    }
    let id = node.begin(false);
    let mut progress = SnapshotProgress::More;
    while progress == SnapshotProgress::More {
        progress = node.engine.snapshot_step(id, 256);
        let given = sink(&mut node.engine, id).writer.take().len();
        assert!(given < 3 << 20, "{given} bytes in one step");
    }
    let mut file = Vec::new();
    finish(&mut node.engine, id, &mut file);
}

/// Checks that the output of one snapshot step is bounded for collections with long elements.
#[test]
fn step_output_is_bounded_for_long_elements() {
    let mut node = Node::new(1);
    for (key, count, bytes) in [("many", 200, 12_000), ("few", 40, 60_000)] {
        let long = "x".repeat(bytes);
        for n in 0..count {
            node.run(&format!("HSET h{key} {n} {long}"));
            node.run(&format!("SADD s{key} {n}{long}"));
            node.run(&format!("ZADD z{key} {n} {n}{long}"));
            node.run(&format!("RPUSH l{key} {n}{long}"));
            node.run(&format!("XADD x{key} {}-0 f {long}", n + 1));
        }
    }
    let id = node.begin(false);
    let mut file = Vec::new();
    let mut progress = SnapshotProgress::More;
    while progress == SnapshotProgress::More {
        progress = node.engine.snapshot_step(id, 1);
        let given = sink(&mut node.engine, id).writer.take();
        assert!(given.len() < 400 << 10, "{} bytes in one step", given.len());
        file.extend(given);
    }
    finish(&mut node.engine, id, &mut file);
    assert_eq!(digest_of(&file), node.engine.digest());
}

/// The data buffered while a huge key is being written can be large, so it must be moved instead of
/// copied.
#[test]
fn keys_buffered_during_a_huge_key_are_not_copied() {
    let value = |bytes| Value::Str(StrValue::new(&vec![b'v'; bytes]));
    let (huge, other) = (value(3 << 20), value(2 << 20));
    let written = || {
        let mut writer = RdbWriter::new(RdbVersion::V80);
        let mut from = writer.key_piece(0, b"huge", None, huge.as_ref(), 0);
        writer.key(0, b"a", None, other.as_ref());
        writer.key(0, b"b", None, other.as_ref());
        while let Some(at) = from {
            from = writer.key_piece(0, b"huge", None, huge.as_ref(), at);
        }
        writer.finish();
        writer
    };
    let mut writer = written();
    while writer.ready_bytes() > 0 {
        let bytes = writer.take_draft().len();
        assert!(bytes < 4 << 20, "{bytes} bytes in one draft");
    }
    let file = written().take();
    let mut engine = engine();
    engine.load_key(0, b"huge", None, huge);
    engine.load_key(0, b"a", None, other.clone());
    engine.load_key(0, b"b", None, other);
    assert_eq!(digest_of(&file), engine.digest());
}

/// Under an LRU or LFU policy the file includes access data, even for a key written in the middle
/// of another.
#[test]
fn lru_and_lfu_data_is_written() {
    let (idle, often) = (AccessNote::IdleSeconds(7), AccessNote::Frequency(9));
    for (policy, note, told) in [
        ("allkeys-lru", idle, (Some(7), None)),
        ("volatile-lfu", often, (None, Some(9))),
        ("noeviction", idle, (None, None)),
    ] {
        let mut node = Node::new(1);
        let policy = Eviction::named(policy).unwrap();
        node.engine.config_mut().eviction = policy;
        node.fill("a", 600);
        let now_ms = 1_700_000_000_000;
        for key in ["ha", "sa", "za", "la", "ta", "stra", "smalla"] {
            node.engine.set_access(0, key.as_bytes(), note, now_ms);
        }
        let mut sink = RdbSink::new(RdbVersion::V80);
        sink.access = Some((policy, now_ms));
        let id = node.engine.snapshot_begin(SlotFilter::All, Box::new(sink));
        for step in 0.. {
            if node.engine.snapshot_step(id, 1) != SnapshotProgress::More {
                break;
            }
            if step == 3 {
                node.run("SET smalla 5");
            }
        }
        let mut file = Vec::new();
        finish(&mut node.engine, id, &mut file);
        let mut reader = RdbReader::default();
        reader.feed(&file);
        let mut seen = 0;
        while let Some(event) = reader.poll().unwrap() {
            if let Event::Key {
                key,
                idle_s,
                frequency,
                ..
            } = event
            {
                let key = String::from_utf8_lossy(&key);
                // The write to `smalla` also counted as an access.
                assert!((idle_s, frequency) == told || key == "smalla", "{key}");
                seen += 1;
            }
        }
        assert_eq!(seen, 7);
    }
}
