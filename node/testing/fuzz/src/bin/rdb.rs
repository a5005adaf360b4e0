//! `DUMP` payloads, RDB files and listpacks. Checksums are not verified.
#![no_main]

mod harness;

use harness::{Parser, Seeds};
use holdfast_engine::digest::ValueDigest;
use holdfast_engine::types::listpack::Listpack;
use holdfast_engine::{Call, Effects, Engine, EngineConfig, Mode, Rng, Value};
use holdfast_rdb::{DumpCodec, Event, RdbReader, RdbVersion, RdbWriter, ReadOptions};
use holdfast_resp::{Proto, reply};

const PARSERS: &[Parser] = &[
    (dump, dump_seeds),
    (file, file_seeds),
    (listpack, listpack_seeds),
];

fn digest(v: &Value) -> [u8; 20] {
    let mut d = ValueDigest::new();
    v.as_ref().digest(&mut d);
    d.0
}

/// Fuzzes `DUMP` payloads. The input is the type and value, followed by a fixed footer whose
/// checksum is ignored.
fn dump(data: &[u8]) {
    let codec = DumpCodec {
        ignore_checksum: true,
        ..DumpCodec::default()
    };
    let payload = [data, &[11, 0], &[0; 8]].concat();
    if let Ok(value) = codec.decode(&payload) {
        let again = codec.encode(value.as_ref());
        let second = codec.decode(&again).expect("what we write, we read");
        assert_eq!(digest(&value), digest(&second));
    }
}

/// Fuzzes the RDB reader. The first input byte sets the chunk size in which the file is fed.
fn file(data: &[u8]) {
    let Some((chunk, file)) = data.split_first() else {
        return;
    };
    let mut reader = RdbReader::with_options(ReadOptions {
        relaxed: true,
        checksum: false,
        skip_modules: chunk & 1 == 1,
        ..ReadOptions::default()
    });
    for part in file.chunks(usize::from(*chunk).max(1)) {
        reader.feed(part);
        loop {
            match reader.poll() {
                Ok(Some(Event::Key { value, .. })) => {
                    value.as_ref().elements();
                }
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(e) => {
                    assert!(e.offset <= file.len() as u64, "{e}");
                    return;
                }
            }
        }
    }
    // A truncated file may return an error but must not panic.
    let _ = reader.end_of_input();
}

/// Fuzzes listpacks: any accepted listpack must iterate in both directions and report the correct
/// length.
fn listpack(data: &[u8]) {
    if let Ok(lp) = Listpack::from_bytes(data.to_vec()) {
        assert_eq!(lp.iter().count(), lp.len());
        let mut back = 0;
        let mut at = lp.last();
        while let Some(n) = at {
            back += 1;
            at = lp.prev(n);
        }
        assert_eq!(back, lp.len());
        let again = Listpack::from_bytes(lp.as_bytes().to_vec()).expect("ours");
        assert_eq!(again.as_bytes(), lp.as_bytes());
    }
}

/// Returns the reply to `DUMP k` after `commands`.
fn dump_after(commands: &str) -> Vec<u8> {
    let mut engine = Engine::new(EngineConfig::default(), Box::new(DumpCodec::default()));
    let mut out = Vec::new();
    for command in commands.split(';').chain(["DUMP k"]) {
        let argv = harness::words(command.as_bytes(), b' ');
        out.clear();
        let mut call = Call {
            argv: &argv,
            db: 0,
            slot: None,
            proto: Proto::Resp2,
            now_ms: 1000,
            mode: Mode::Primary,
            may_block: false,
            rng: &mut Rng::new(1),
            reply: (&mut out).into(),
            blobs: None,
            fx: &mut Effects::new(),
        };
        let _ = engine.execute(Engine::command(argv[0]).unwrap(), &mut call);
    }
    let (reply, _) = reply::parse(&out).unwrap().unwrap();
    reply.as_bytes().unwrap().to_vec()
}

/// Each type, with short and with long elements.
fn payloads() -> impl Iterator<Item = Vec<u8>> {
    let commands = [
        "SET k $",
        "RPUSH k $ 1 70000",
        "SADD k $ 2",
        "ZADD k 1.5 $ -inf b",
        "HSET k a $ b 2",
        "HSET k a $ b 2;HEXPIRE k 99 FIELDS 1 a",
        "XADD k 1-1 a $;XADD k 2-1 b 2;XGROUP CREATE k g 0;XREADGROUP GROUP g c STREAMS k >",
    ];
    let elements = ["7".into(), "x".into(), "x".repeat(70)].into_iter();
    elements.flat_map(move |element| commands.map(|it| dump_after(&it.replace('$', &element))))
}

fn dump_seeds() -> Seeds {
    payloads().map(|it| it[..it.len() - 10].to_vec()).collect()
}

fn file_seeds() -> Seeds {
    let file = |payload: Vec<u8>| {
        let value = DumpCodec::default().decode(&payload).unwrap();
        let mut writer = RdbWriter::with_compression(RdbVersion::V80, true);
        writer.aux("name", b"1");
        writer.resize_db(1, 1);
        writer.key(0, b"k", Some(5000), value.as_ref());
        writer.finish();
        [vec![16], writer.take()].concat()
    };
    payloads().map(file).collect()
}

fn listpack_seeds() -> Seeds {
    let mut listpack = Listpack::new();
    for element in ["a", "1", "-4000", "70000", "5000000000", &"x".repeat(70)] {
        listpack.push_back(element.as_bytes());
    }
    vec![listpack.as_bytes().to_vec()]
}
