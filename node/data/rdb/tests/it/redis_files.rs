//! Tests of the formats of Redis 7.4 and later, and of values that Holdfast cannot store.

use holdfast_engine::types::hash_value::NO_EXPIRY;
use holdfast_engine::types::listpack::{Elem, Listpack};
use holdfast_engine::{BadPayload, Mode, TypeLimits, Value, ValueCodec};
use holdfast_rdb::{DumpCodec, Event, Fault, RdbError, RdbReader, RdbVersion, ReadOptions, crc64};

use crate::common::{Pair, execute};

/// Saved by Redis 8.8.0 after these commands:
///
/// ```text
/// HSET small a 1 b 2
/// HSET large a 1 b <70 times x> c 3
/// HPEXPIREAT small|large 4102444800000 FIELDS 1 a
/// HPEXPIREAT large 4102444800005 FIELDS 1 c
/// ARSET array 5 text 7 1.5 <70 times x>
/// ARINSERT ring a b
/// VADD vectors VALUES 2 1 0 a
/// PEXPIREAT array|ring|vectors 4102444800000
/// ```
const FILE: &[u8] = include_bytes!("../data/redis-8.8.0.rdb");
const FAR: u64 = 4_102_444_800_000;

type Content = (Vec<(Vec<u8>, Option<u64>, Value)>, Vec<String>);

/// Returns the keys and the descriptions of unsupported data, both sorted.
fn read(file: &[u8], chunk: usize, skip_modules: bool) -> Result<Content, RdbError> {
    let mut reader = RdbReader::with_options(ReadOptions {
        skip_modules,
        ..ReadOptions::default()
    });
    let (mut keys, mut unsupported) = Content::default();
    for bytes in file.chunks(chunk) {
        reader.feed(bytes);
        while let Some(event) = reader.poll()? {
            match event {
                Event::Key {
                    key,
                    expire_at_ms,
                    value,
                    ..
                } => keys.push((key, expire_at_ms, value)),
                Event::Unsupported(data) => unsupported.push(data.to_string()),
                _ => {}
            }
        }
    }
    keys.sort_by(|a, b| a.0.cmp(&b.0));
    unsupported.sort();
    reader.end_of_input().map(|()| (keys, unsupported))
}

fn file(parts: &[&[u8]]) -> Vec<u8> {
    [&parts.concat()[..], b"\xff", &[0; 8]].concat()
}

fn payload(body: &[u8], version: u8) -> Vec<u8> {
    let mut bytes = [body, &[version, 0]].concat();
    bytes.extend(crc64(&bytes).to_le_bytes());
    bytes
}

fn expiries(value: &Value) -> [Option<u64>; 3] {
    let Value::Hash(hash) = value else {
        panic!("{value:?}")
    };
    [b"a", b"b", b"c"].map(|field| hash.expiry(field, 1))
}

#[test]
fn expiring_fields_are_read_and_written() {
    let codec = DumpCodec {
        version: RdbVersion::V12,
        ..DumpCodec::default()
    };
    for chunk in [1, 7, FILE.len()] {
        let (keys, _) = read(FILE, chunk, true).unwrap();
        assert_eq!(keys.len(), 2);
        for ((_, key_expiry, value), last) in keys.iter().zip([Some(FAR + 5), None]) {
            assert_eq!(*key_expiry, None, "the expiry of a skipped key");
            assert_eq!(expiries(value), [Some(FAR), Some(NO_EXPIRY), last]);
            let dump = codec.encode(value.as_ref());
            assert_eq!((dump[0], dump[dump.len() - 10]), (24, 12));
            assert_eq!(expiries(&codec.decode(&dump).unwrap()), expiries(value));
        }
    }
}

#[test]
fn a_long_field_keeps_the_expiry_that_precedes_it() {
    let head = b"REDIS0012\x18\x01h\x09\0\0\0\0\0\0\0\x02\x03\x01a\x80\0\x02\0\0";
    let file = file(&[head, &vec![b'x'; 2 << 16], b"\0\x01b\x01v"]);
    let (keys, _) = read(&file, 1000, false).unwrap();
    assert_eq!(expiries(&keys[0].2), [Some(11), Some(NO_EXPIRY), None]);
}

#[test]
fn the_version_decides_what_a_type_means() {
    let valkeys = b"\x16\x01\x01a\x01v\x09\0\0\0\0\0\0\0";
    let rediss = b"\x18\0\0\0\0\0\0\0\0\x01\x09\x01a\x01v";
    let loads = |body: &[u8]| {
        [12, 14, 80].map(|version| DumpCodec::default().decode(&payload(body, version)).is_ok())
    };
    assert_eq!(loads(valkeys), [false, false, true]);
    assert_eq!(loads(rediss), [true, true, false]);
}

/// Encodes a short listpack as a string.
fn listpack(words: &str) -> Vec<u8> {
    let mut pack = Listpack::new();
    words
        .split(' ')
        .for_each(|it| pack.push_back(it.as_bytes()));
    let len = match pack.byte_len() as u8 {
        len @ ..64 => vec![len],
        len => vec![0x40, len],
    };
    [&len, pack.as_bytes()].concat()
}

/// A file of Redis 8.10 with template 7, and a hash in each encoding that refers to it.
fn templates() -> Vec<u8> {
    let head = b"REDIS0015\xf2\x07\x02\x01a\x01b\x1e\x01p";
    file(&[head, &listpack("7 1 x"), b"\x20\x01q\x07\xc0\x01\x01x"])
}

/// Restores a payload, and returns the value in Holdfast's encoding, in which it must be replicated.
fn restored(payload: &[u8]) -> Vec<u8> {
    let mut it = Pair::new(1, TypeLimits::default());
    let (engine, rng, fx) = (&mut it.engine, &mut it.rng, &mut it.fx);
    let mut run = |argv: &[&[u8]]| execute(engine, argv, 1, Mode::Primary, rng, fx);
    run(&[b"RESTORE", b"k", b"0", payload]);
    let dump = run(&[b"DUMP", b"k"]).as_bytes().unwrap().to_vec();
    assert!(fx.take_bytes().windows(dump.len()).any(|it| it == dump));
    dump
}

#[test]
fn hashes_with_templates_load_as_ordinary_ones() {
    let dump = |value: &Value| DumpCodec::default().encode(value.as_ref());
    let plain = payload(&[b"\x10", &listpack("a 1 b x")[..]].concat(), 10);
    for chunk in [1, 1000] {
        let (keys, _) = read(&templates(), chunk, false).unwrap();
        assert_eq!(
            Vec::from_iter(keys.iter().map(|it| dump(&it.2))),
            [&*plain; 2]
        );
    }
    let packed_names = [b"\0", &listpack("a b")[..]].concat();
    for names in [&packed_names[..], b"\x01\x02\x01a\x01b"] {
        for (kind, values) in [(29, &listpack("7 1 x")[..]), (31, b"\xc0\x01\x01x")] {
            let body = [&[kind], names, values].concat();
            assert_eq!(restored(&payload(&body, 15)), plain);
            assert!(DumpCodec::default().decode(&payload(&body, 14)).is_err());
        }
    }
    for body in [
        &b"\x1f\x01\0"[..],
        b"\x1f\x01\x02\x01a\x01a\x01x\x01x",
        b"\x20\x07\x01x",
        &[b"\x1d", &packed_names[..], &listpack("7 1 x y")].concat(),
    ] {
        assert!(DumpCodec::default().decode(&payload(body, 15)).is_err());
    }
}

#[test]
fn the_names_of_a_template_must_fit_into_memory_together() {
    let names = Vec::from_iter((0..50).map(|n| format!("{n:02}")));
    let packed = [b"\0", &listpack(&names.join(" "))[..]].concat();
    let listed = format!("\x01\x32\x02{}", names.join("\x02"));
    for names in [&packed[..], listed.as_bytes()] {
        let payload = payload(&[b"\x1f", names, &b"\x01x".repeat(50)].concat(), 15);
        let load = |room| DumpCodec::default().load_within(&payload, &move || room);
        assert!(load(10_000).is_ok());
        assert!(matches!(load(2000), Err(BadPayload::NoMemory)));
    }
}

/// Redis 7.2 and newer servers reject each other's listpacks with this element.
#[test]
fn a_list_element_with_an_old_backlen_becomes_a_plain_node() {
    let text = [b'x'; 16378];
    let pack: Listpack = [Elem::Str(&text)].into_iter().collect();
    let mut old = [&pack.as_bytes()[..6 + 16383], b"\0\xff\xff\xff"].concat();
    old[0] += 1;
    let length = (old.len() as u32).to_be_bytes();
    let body = [b"\x12\x01\x02\x80", &length[..], &old].concat();
    let dump = restored(&payload(&body, 11));
    assert!(dump.windows(6).any(|it| it == b"\x12\x01\x01\x7f\xfax"));
}

#[test]
fn a_compressed_file_of_valkey_is_explained() {
    let error = read(b"VCS\x01\x01\0\x01\x04\x22\x4d\x18", 99, false).unwrap_err();
    assert!(error.reason.contains("'rdbcompression yes'"), "{error}");
}

const PATH_HASH: &[u8] = b"VALKEY081\xfe\x03\x17\x01p\x02\x01a\x01\x01f\xc0\x01\x01b\0\0\x01k\x01v";

#[test]
fn unsupported_keys_are_all_listed_or_refused() {
    let line =
        |key, db, name| format!("key '{key}' of database {db} has the unsupported type {name}");
    let of_redis = vec![
        line("array", 0, "array"),
        line("ring", 0, "array"),
        line("vectors", 0, "vectorset"),
    ];
    for (file, lines) in [
        (FILE, of_redis),
        (&file(&[PATH_HASH]), vec![line("p", 3, "path hash")]),
    ] {
        assert_eq!(read(file, 1, true).unwrap().1, lines);
        let error = read(file, 1, false).unwrap_err();
        assert_eq!(error.fault, Fault::Unsupported);
        assert!(lines.contains(&error.reason), "{error}");
    }
}

fn metadata(flags: u8) -> Vec<u8> {
    [&[243, 1, flags][..], b"\x10\x20\x30\x02\x07\x05\x02ab\0"].concat()
}

#[test]
fn key_metadata_is_ignored_only_if_it_allows_that() {
    let with = |flags| {
        file(&[
            b"REDIS0013\xfc\x09\0\0\0\0\0\0\0",
            &metadata(flags),
            b"\0\x01k\x01v",
        ])
    };
    assert_eq!(read(&with(1), 1, false).unwrap().0[0].1, Some(9));
    assert!(
        read(&with(0), 1, false)
            .unwrap_err()
            .reason
            .starts_with("key 'k'")
    );
    for flags in [0, 1] {
        let dump = payload(&[&metadata(flags)[..], b"\0\x01v"].concat(), 13);
        assert_eq!(DumpCodec::default().decode(&dump).is_ok(), flags == 1);
    }
}

#[test]
fn skipped_strings_are_not_buffered() {
    let (array, module, aux) = (
        b"\x1c\x01k\x01\0\0\0",
        b"\x07\x01k\x01\x05",
        b"\xf7\x01\x02\x01\x05",
    );
    for head in [&array[..], module, aux] {
        let mut reader = RdbReader::with_options(ReadOptions {
            skip_modules: true,
            ..ReadOptions::default()
        });
        let bytes = [b"REDIS0014", head, b"\x80\x40\0\0\0the start of a gigabyte"].concat();
        reader.feed(&bytes);
        while reader.poll().unwrap().is_some() {}
        assert_eq!(reader.offset(), bytes.len() as u64);
    }
}

#[test]
fn damage_has_the_same_outcome_for_any_chunk_size() {
    for good in [
        FILE,
        &file(&[PATH_HASH]),
        &templates(),
        &file(&[b"REDIS0013", &metadata(0), b"\0\x01k\x01v"]),
    ] {
        for at in 0..good.len() - 8 {
            for byte in [0, 1, 0x3f, 0x80, 0x81, 0xc3, 0xf3, 0xff, good[at] ^ 1] {
                let mut bytes = [&good[..good.len() - 8], &[0; 8]].concat();
                bytes[at] = byte;
                let outcome = |chunk| read(&bytes, chunk, true).ok().map(|it| (it.0.len(), it.1));
                assert_eq!(outcome(3), outcome(bytes.len()), "{byte} at {at}");
            }
        }
    }
}
