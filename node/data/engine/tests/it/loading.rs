//! Tests that loading keys in batches is equivalent to loading them one at a time.

use holdfast_engine::types::list_value::End;
use holdfast_engine::types::{HashValue, ListValue};
use holdfast_engine::{
    AccessNote, ApplyError, ApplyState, BadPayload, Engine, EngineConfig, LoadBatch, LoadError,
    LoadHead, LoadMode, Rng, StrValue, Type, Value, ValueCodec, ValueRef, key_slot,
};

const NOW_MS: u64 = 1_700_000_000_000;
const MODE: LoadMode = LoadMode {
    now_ms: NOW_MS,
    keeps_expired: false,
    merge: false,
};

fn engine(cluster: bool) -> Engine {
    let config = EngineConfig {
        cluster,
        ..EngineConfig::default()
    };
    Engine::new(config, Box::new(holdfast_fixtures::StringCodec))
}

fn value(rng: &mut Rng) -> Value {
    let limits = Default::default();
    let text = |n: usize| (0..n).map(|i| b'a' + i as u8 % 26).collect::<Vec<_>>();
    match rng.below(6) {
        0 => Value::Str(StrValue::new(rng.next_u64().to_string().as_bytes())),
        1 => Value::Str(StrValue::new(
            (rng.next_u64() as i32).to_string().as_bytes(),
        )),
        2 => Value::Str(StrValue::new(&text(rng.index(60)))),
        3 => Value::Str(StrValue::new(&text(rng.index(3000)))),
        4 => {
            let mut list = ListValue::new();
            list.push(End::Right, &text(1 + rng.index(9)), &limits);
            Value::List(list)
        }
        _ => {
            let mut hash = HashValue::new();
            hash.set(b"f", b"v", &limits);
            Value::Hash(hash)
        }
    }
}

#[test]
fn batch_and_single_loads_are_equivalent() {
    for (seed, cluster) in (0..8).flat_map(|s| [(s, false), (s, true)]) {
        let mut rng = Rng::new(seed);
        let (mut many, mut one) = (engine(cluster), engine(cluster));
        let count = [10, 700, 5000][rng.index(3)];
        let expected = count / 4 * rng.index(9);
        while many.load_reserve(3, None, expected) {}
        let mut batch = LoadBatch::new(many.placer());
        let mut loaded = 0;
        for n in 0..count {
            let mut key = format!("key:{n}").into_bytes();
            key.resize(key.len() + [0, 0, 0, 300, 6000][rng.index(5)], b'-');
            let expire_at_ms = match rng.below(4) {
                0 => Some(NOW_MS + rng.below(1000)),
                1 => Some(NOW_MS - 1 - rng.below(1000)),
                _ => None,
            };
            let value = value(&mut rng);
            if expire_at_ms.is_none_or(|at| at >= NOW_MS) {
                one.load_key(3, &key, expire_at_ms, value.clone());
            }
            let head = LoadHead {
                db: 3,
                key: &key,
                expire_at_ms,
                access: None,
            };
            match value {
                Value::Str(text) if rng.below(2) == 0 => {
                    batch.push_str(&head, &text.as_ref().text());
                }
                value => batch.push(&head, value),
            }
            if rng.below(50) == 0 {
                loaded += many.load(&mut batch, MODE).expect("all are new").loaded;
                assert!(batch.is_empty());
            }
        }
        loaded += many.load(&mut batch, MODE).expect("all are new").loaded;
        while many.load_settle() {}
        assert_eq!(loaded, one.dbsize(3) as u64);
        assert_eq!(many.dbsize(3), one.dbsize(3));
        assert_eq!(many.expiries_len(3), one.expiries_len(3));
        assert_eq!(many.digest(), one.digest());
        // Keys loaded in batches expire like any others.
        let fx = &mut holdfast_engine::Effects::new();
        while many.active_expire_step(NOW_MS + 500, 100, fx) {}
        while one.active_expire_step(NOW_MS + 500, 100, fx) {}
        assert!(many.dbsize(3) < loaded as usize || count < 100);
        assert_eq!(many.digest(), one.digest());
    }
}

/// The load callback sees every key, including expired keys and those in databases beyond the local
/// limit, because the primary decides both.
#[test]
fn load_callback_sees_every_key() {
    let mut engine = engine(true);
    let mut batch = LoadBatch::new(engine.placer());
    for (db, key, expire_at_ms) in [(0, b"a", None), (40, b"b", Some(NOW_MS - 1))] {
        let head = LoadHead {
            db,
            key,
            expire_at_ms,
            access: None,
        };
        batch.push_str(&head, b"12");
    }
    let mut shown = Vec::new();
    let loaded = engine.load_shown(&mut batch, |db, key, expire_at_ms, value| {
        let text = match value {
            ValueRef::Str(text) => text.text().to_vec(),
            _ => Vec::new(),
        };
        shown.push((db, key.to_vec(), expire_at_ms, text));
        db == 0
    });
    assert_eq!(loaded, Ok(1));
    let expected = [
        (0, b"a".to_vec(), None, b"12".to_vec()),
        (40, b"b".to_vec(), Some(NOW_MS - 1), b"12".to_vec()),
    ];
    assert_eq!(shown, expected);
    assert_eq!((engine.dbsize(0), engine.dbsize(40)), (1, 0));
}

#[test]
fn duplicate_keys_fail_unless_merging() {
    let mut engine = engine(false);
    let mut batch = LoadBatch::new(engine.placer());
    let head = |key| LoadHead {
        db: 0,
        key,
        expire_at_ms: None,
        access: Some(AccessNote::IdleSeconds(77)),
    };
    batch.push_str(&head(b"a"), b"1");
    batch.push_str(&head(b"b"), b"2");
    assert_eq!(engine.load(&mut batch, MODE).map(|c| c.loaded), Ok(2));
    assert_eq!(
        engine.access_note(0, b"a", NOW_MS),
        Some(AccessNote::IdleSeconds(77))
    );
    batch.push_str(&head(b"c"), b"3");
    batch.push_str(&head(b"b"), b"4");
    batch.push_str(&head(b"d"), b"5");
    assert_eq!(
        engine.load(&mut batch, MODE),
        Err(LoadError::Duplicate {
            db: 0,
            key: b"b".to_vec()
        })
    );
    assert_eq!(engine.dbsize(0), 3);
    batch.push_str(&head(b"b"), b"a longer one");
    let merge = LoadMode {
        merge: true,
        ..MODE
    };
    assert_eq!(engine.load(&mut batch, merge).map(|c| c.loaded), Ok(1));
    assert_eq!(engine.dbsize(0), 3);
    // The node that wrote the file may have more databases than this one.
    for (db, result) in [(16, Ok(1)), (1 << 16, Err(LoadError::Database(1 << 16)))] {
        let head = LoadHead { db, ..head(b"x") };
        batch.push_str(&head, b"");
        let loaded = engine.load(&mut batch, MODE);
        assert_eq!(loaded.map(|counts| counts.loaded), result);
    }
    assert_eq!(engine.dbsize(16), 1);
}

/// A load skips expired keys and fields, but reports them. Replicas that resume from this node's
/// offset still have the expired data and must be sent deletions for it.
#[test]
fn expired_data_is_reported_and_skipped() {
    let mut engine = engine(true);
    let mut batch = LoadBatch::new(engine.placer());
    let limits = Default::default();
    for (key, expire_at_ms, fields) in [
        ("gone", Some(NOW_MS - 1), 2),
        ("now", Some(NOW_MS), 2),
        ("stays", None, 2),
        ("empty", None, 1),
    ] {
        let mut hash = HashValue::new();
        for field in ["f", "g"].iter().take(fields) {
            hash.set(field.as_bytes(), b"v", &limits);
        }
        hash.set_expiry(b"f", NOW_MS - 1);
        let head = LoadHead {
            db: 3,
            key: key.as_bytes(),
            expire_at_ms,
            access: None,
        };
        batch.push(&head, Value::Hash(hash));
    }
    let keys: Vec<_> = batch.expired(NOW_MS).collect();
    assert_eq!(keys, [(3, &b"gone"[..])]);
    let fields = batch.expired_fields(NOW_MS);
    let fields: Vec<_> = fields
        .map(|(_, key, names)| (key, names.concat()))
        .collect();
    let expected = ["now", "stays", "empty"].map(|key| (key.as_bytes(), b"f".to_vec()));
    assert_eq!(fields, expected);
    let counts = engine.load(&mut batch, MODE).expect("all are new");
    let counts = (counts.loaded, counts.expired, counts.hashes_expired);
    assert_eq!((counts, engine.dbsize(3)), ((2, 1, 1), 2));
}

/// A codec that decodes space-separated key names. All keys get the same value and are already
/// expired.
struct NamesCodec;

impl ValueCodec for NamesCodec {
    fn dump(&self, _: ValueRef<'_>) -> Vec<u8> {
        Vec::new()
    }

    fn load(&self, _: &[u8]) -> Result<Value, BadPayload> {
        Err(BadPayload::VersionOrChecksum)
    }

    fn load_keys(
        &self,
        db: u32,
        chunk: &[u8],
        batch: &mut LoadBatch,
        _: &dyn Fn() -> usize,
    ) -> Result<(), BadPayload> {
        for key in chunk.split(|byte| *byte == b' ') {
            let head = LoadHead {
                db,
                key,
                expire_at_ms: Some(1),
                access: None,
            };
            batch.push_str(&head, b"new");
        }
        Ok(())
    }
}

/// A chunk is loaded only if all its slots are being imported, and then replaces existing keys and
/// keeps expired ones. The source node of a slot decides which keys exist and when they expire.
#[test]
fn chunk_loads_only_if_all_slots_are_importing() {
    let config = EngineConfig {
        cluster: true,
        ..EngineConfig::default()
    };
    let mut engine = Engine::new(config, Box::new(NamesCodec));
    let old = Value::Str(StrValue::new(b"old"));
    engine.load_key(0, b"{a}1", None, old);
    let before = engine.digest();
    let judge = |slot: u16, _: Type| match slot == key_slot(b"{a}") {
        true => Ok(()),
        false => Err("another slot".to_owned()),
    };
    let refused = engine.load_chunk(0, b"{a}1 {a}2 {b}1", NOW_MS, judge, None);
    assert!(refused.is_err());
    assert_eq!(engine.digest(), before);

    let mut shown = Vec::new();
    let mut show = |key: &[u8], expire_at_ms: Option<u64>, _: ValueRef<'_>| {
        shown.push((key.to_vec(), expire_at_ms));
    };
    let loaded = engine.load_chunk(0, b"{a}1 {a}2", NOW_MS, judge, Some(&mut show));
    assert_eq!((loaded, engine.dbsize(0)), (Ok(2), 2));
    let names = [b"{a}1", b"{a}2"];
    assert_eq!(shown, names.map(|name| (name.to_vec(), Some(1))));
    let [replaced, new] = names.map(|name| engine.digest_value(0, name));
    assert_eq!(replaced, new);
}

#[test]
fn prefaulted_memory_holds_the_same_keys() {
    let [plain, prefaulted] = [false, true].map(|prefaults| {
        let mut engine = engine(false);
        let mut batch = LoadBatch::new(engine.placer());
        // Batches carry memory only once the engine holds 32 MiB.
        for n in 0..45_000_u32 {
            let head = LoadHead {
                db: 0,
                key: &n.to_le_bytes(),
                expire_at_ms: None,
                access: None,
            };
            batch.push_str(&head, &[n as u8; 900]);
            if batch.len() == 300 {
                if prefaults {
                    batch.prefault();
                }
                engine.load(&mut batch, MODE).expect("all are new");
            }
        }
        while engine.load_settle() {}
        assert!(engine.entry_bytes() > 36 << 20);
        engine.digest()
    });
    assert_eq!(plain, prefaulted);
}

/// Effects are parsed ahead of their execution, which must not change where an error stops them.
#[test]
fn effects_are_applied_up_to_the_first_error() {
    let set = |n| format!("*3\r\n$3\r\nSET\r\n$4\r\n{n:04}\r\n$1\r\nv\r\n");
    for count in [0, 1, 31, 32, 33, 3000] {
        let valid: String = (0..count).map(set).collect();
        for (bad, error) in [
            ("PING\r\n", ApplyError::Malformed(valid.len())),
            (
                "*1\r\n$2\r\nNO\r\n",
                ApplyError::UnknownCommand("NO".into()),
            ),
        ] {
            let (mut engine, effects) = (engine(false), format!("{valid}{bad}{}*", set(count)));
            let applied = engine.apply(effects.as_bytes(), &mut ApplyState::default(), NOW_MS);
            assert_eq!((applied, engine.dbsize(0)), (Err(error), count));
        }
    }
}
