//! Tests that a key's attributes (expiry, LRU and LFU data) apply to that key only, regardless of
//! chunk boundaries and of which reader API is used.

use crate::common::{execute, text};
use holdfast_engine::{
    AccessNote, Effects, Engine, EngineConfig, Eviction, LoadBatch, LoadMode, Mode, Rng,
};
use holdfast_rdb::{BatchSize, DumpCodec, Event, RdbError, RdbReader, ReadOptions, crc64};

const NOW_MS: u64 = 1_700_000_000_000;

/// The attributes that can precede a key, in their on-disk representation.
#[derive(Clone, Copy, Default)]
struct KeyAttributes {
    expire_s: Option<u32>,
    expire_ms: Option<u64>,
    idle_s: Option<u8>,
    frequency: Option<u8>,
}

impl KeyAttributes {
    /// Returns the combination of attributes selected by the bits of `number`, with values derived
    /// from `number`.
    fn nth(number: u8) -> KeyAttributes {
        let far = NOW_MS + u64::from(number) * 1000;
        KeyAttributes {
            expire_s: (number & 1 != 0).then_some((far / 1000) as u32),
            expire_ms: (number & 2 != 0).then_some(far + 7),
            idle_s: (number & 4 != 0).then_some(number),
            // No server writes both an idle time and a frequency.
            frequency: (number & 12 == 8).then_some(number),
        }
    }

    fn write(self, file: &mut Vec<u8>) {
        // Use the order in which servers write attributes. Of two expiries, the last one wins.
        if let Some(at) = self.expire_s {
            file.push(253);
            file.extend_from_slice(&at.to_le_bytes());
        }
        if let Some(at) = self.expire_ms {
            file.push(252);
            file.extend_from_slice(&at.to_le_bytes());
        }
        if let Some(idle) = self.idle_s {
            file.extend_from_slice(&[248, idle]);
        }
        if let Some(frequency) = self.frequency {
            file.extend_from_slice(&[249, frequency]);
        }
    }

    fn expire_at_ms(self) -> Option<u64> {
        self.expire_ms
            .or(self.expire_s.map(|s| u64::from(s) * 1000))
    }
}

/// One string per encoding: plain, 8-, 16- and 32-bit integers, LZF (`a` and a back reference of
/// length nine), and empty.
const VALUES: &[&[u8]] = &[
    b"\x05plain",
    b"\xc0\xfb",
    b"\xc1\x2c\x01",
    b"\xc2\x70\x11\x01\x00",
    b"\xc3\x05\x0a\x00a\xe0\x00\x00",
    b"\x00",
];

struct Written {
    db: u32,
    key: String,
    said: KeyAttributes,
}

/// Builds a file with every combination of attributes and with other record types between the keys.
fn file() -> (Vec<u8>, Vec<Written>) {
    let mut file = b"REDIS0011\xfa\x04name\x05value".to_vec();
    let mut keys = Vec::new();
    let mut number = 0;
    for db in [0u8, 3] {
        // `SELECTDB` and `RESIZEDB`.
        file.extend_from_slice(&[254, db, 251, 20, 7]);
        for round in 0..16 {
            let said = KeyAttributes::nth(round);
            said.write(&mut file);
            let key = match round % 3 {
                // Keys can be integer-encoded too.
                0 => {
                    number += 1;
                    let key = 100 * i16::from(db) + number;
                    file.push(0);
                    file.push(0xc1);
                    file.extend_from_slice(&key.to_le_bytes());
                    key.to_string()
                }
                of => {
                    let key = format!("k{round:02}");
                    // Some keys are lists, which bypass the string fast path.
                    file.push(if of == 2 { 1 } else { 0 });
                    file.push(3);
                    file.extend_from_slice(key.as_bytes());
                    if of == 2 {
                        file.push(2);
                        file.extend_from_slice(b"\x01x");
                    }
                    key
                }
            };
            file.extend_from_slice(VALUES[usize::from(round + db) % VALUES.len()]);
            keys.push(Written {
                db: u32::from(db),
                key,
                said,
            });
            match round {
                // An empty collection, which must be skipped together with its attributes.
                3 => {
                    KeyAttributes::nth(15).write(&mut file);
                    file.extend_from_slice(b"\x02\x05empty\x00");
                }
                // A value of an unknown module, which is skipped.
                7 => {
                    KeyAttributes::nth(15).write(&mut file);
                    file.extend_from_slice(
                        b"\x07\x06module\x81\0\0\0\0\0\0\x04\0\x02\x05\x05\x01x\x00",
                    );
                }
                11 => file.extend_from_slice(b"\xfa\x01a\x01b"),
                _ => {}
            }
        }
    }
    file.push(255);
    let sum = crc64(&file);
    file.extend_from_slice(&sum.to_le_bytes());
    (file, keys)
}

fn reader() -> RdbReader {
    RdbReader::with_options(ReadOptions {
        skip_modules: true,
        ..ReadOptions::default()
    })
}

/// Reads the chunks with `poll` and returns a description of each key.
fn one_by_one<'a>(chunks: impl Iterator<Item = &'a [u8]>) -> Vec<String> {
    let (mut reader, mut found) = (reader(), Vec::new());
    for chunk in chunks {
        reader.feed(chunk);
        while let Some(event) = reader.poll().expect("a good file") {
            if let Event::Key {
                db,
                key,
                expire_at_ms,
                idle_s,
                frequency,
                value,
            } = event
            {
                let key = String::from_utf8_lossy(&key);
                let len = value.as_ref().encoding();
                found.push(format!(
                    "{db} {key} {expire_at_ms:?} {idle_s:?} {frequency:?} {len}"
                ));
            }
        }
    }
    assert!(reader.is_finished());
    found
}

/// Reads the chunks with `poll_batch` into an engine with the given eviction policy.
fn batches<'a>(chunks: impl Iterator<Item = &'a [u8]>, policy: &str, size: BatchSize) -> Engine {
    let config = EngineConfig {
        eviction: Eviction::named(policy).expect("a policy"),
        ..EngineConfig::default()
    };
    let mut engine = Engine::new(config, Box::new(DumpCodec::default()));
    let mut batch = LoadBatch::new(engine.placer());
    let mode = LoadMode {
        now_ms: NOW_MS,
        keeps_expired: true,
        merge: false,
    };
    let mut reader = reader();
    for chunk in chunks {
        reader.feed(chunk);
        while reader
            .poll_batch(&mut batch, size)
            .expect("a good file")
            .is_some()
        {
            engine.load(&mut batch, mode).expect("keys");
        }
    }
    engine.load(&mut batch, mode).expect("keys");
    assert!(reader.is_finished());
    engine
}

/// Asserts that each key has the attributes that were written for it.
fn check(engine: &mut Engine, keys: &[Written], counts: bool, how: &str) {
    let (mut rng, mut fx) = (Rng::new(1), Effects::new());
    for Written { db, key, said } in keys {
        let note = engine.access_note(*db as u16, key.as_bytes(), NOW_MS);
        let expect = match (counts, said.idle_s, said.frequency) {
            (true, _, Some(frequency)) => AccessNote::Frequency(frequency),
            // The initial LFU counter of a new key.
            (true, ..) => AccessNote::Frequency(5),
            (false, Some(idle), None) => AccessNote::IdleSeconds(u64::from(idle)),
            (false, ..) => AccessNote::IdleSeconds(0),
        };
        assert_eq!(note, Some(expect), "{how}: {db} {key}");
        if *db == 0 {
            let argv: [&[u8]; 2] = [b"PEXPIRETIME", key.as_bytes()];
            let reply = execute(engine, &argv, NOW_MS, Mode::Primary, &mut rng, &mut fx);
            let expect = said.expire_at_ms().map_or(-1, |at| at as i64);
            assert_eq!(text(&reply), expect.to_string(), "{how}: {key}");
        }
    }
    let counts = (engine.dbsize(0), engine.dbsize(3));
    assert_eq!(counts.0 + counts.1, keys.len(), "{how}");
}

#[test]
fn each_key_keeps_its_attributes() {
    let (file, keys) = file();
    let found = one_by_one(std::iter::once(&file[..]));
    assert_eq!(found.len(), keys.len());
    for (found, Written { db, key, said }) in found.iter().zip(&keys) {
        let (expire, idle) = (said.expire_at_ms(), said.idle_s.map(u64::from));
        let expect = format!("{db} {key} {expire:?} {idle:?} {:?} ", said.frequency);
        assert!(found.starts_with(&expect), "{found}: {expect}");
    }
    let size = BatchSize {
        keys: 1000,
        bytes: 1 << 20,
    };
    for (policy, counts) in [("allkeys-lru", false), ("allkeys-lfu", true)] {
        let mut engine = batches(std::iter::once(&file[..]), policy, size);
        check(&mut engine, &keys, counts, policy);
    }
}

#[test]
fn chunk_boundaries_do_not_matter() {
    let (file, keys) = file();
    let whole = one_by_one(std::iter::once(&file[..]));
    let digest = |engine: &Engine| engine.digest();
    let size = |keys| BatchSize {
        keys,
        bytes: 1 << 20,
    };
    let expect = digest(&batches(
        std::iter::once(&file[..]),
        "allkeys-lru",
        size(1000),
    ));
    for cut in 1..file.len() {
        let (policy, counts) = match cut % 2 {
            0 => ("allkeys-lru", false),
            _ => ("allkeys-lfu", true),
        };
        let parts = || [&file[..cut], &file[cut..]].into_iter();
        let how = format!("cut at {cut}");
        assert_eq!(one_by_one(parts()), whole, "{how}");
        let mut engine = batches(parts(), policy, size(1 + cut % 40));
        check(&mut engine, &keys, counts, &how);
        assert_eq!(digest(&engine), expect, "{how}");
    }
    for chunk in (1..30).chain([100, 333]) {
        let how = format!("chunks of {chunk}");
        assert_eq!(one_by_one(file.chunks(chunk)), whole, "{how}");
        let mut engine = batches(file.chunks(chunk), "allkeys-lru", size(7));
        check(&mut engine, &keys, false, &how);
        assert_eq!(digest(&engine), expect, "{how}");
    }
}

/// The reader ignores a module's auxiliary data if it is empty. Redis Stack writes its number of
/// search dictionaries to every file, even if that number is zero.
#[test]
fn empty_module_aux_data_is_ignored() {
    let read = |dictionaries: u8, skip_modules: bool| {
        let mut file = b"REDIS0011\xf7\x81\xb1\xc7\x6d\xca\x97\xb4\xd0\x01\x02\x01\x02".to_vec();
        file.extend([dictionaries, 0, 255]);
        let sum = crc64(&file);
        file.extend_from_slice(&sum.to_le_bytes());
        let mut reader = RdbReader::with_options(ReadOptions {
            skip_modules,
            ..ReadOptions::default()
        });
        reader.feed(&file);
        let mut missed = Vec::new();
        while let Some(event) = reader.poll()? {
            if let Event::Unsupported(data) = event {
                missed.push(data.what);
            }
        }
        Ok::<_, RdbError>(missed)
    };
    for skip_modules in [false, true] {
        assert!(read(0, skip_modules).expect("a good file").is_empty());
    }
    assert_eq!(
        read(1, true).expect("it is passed over"),
        ["AUX module data of version 1: no matching module 'scdtype00'"]
    );
    let refused = read(1, false).expect_err("it has one").to_string();
    assert!(
        refused.contains("no matching module 'scdtype00'"),
        "{refused}"
    );
}
