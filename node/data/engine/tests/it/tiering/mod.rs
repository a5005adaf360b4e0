//! Tests of tiering, with segments in memory.

mod clock;
mod commands;
mod files;
mod replay;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use holdfast_engine::tier::{
    ColdKey, ReadError, Record, SegmentHandle, SegmentInfo, SegmentState, SpillLimits, SpillSink,
};
use holdfast_engine::{Engine, TypeLimits, Value, ValueRef};
use holdfast_fixtures::Node;
use holdfast_rdb::record;

#[derive(Debug)]
struct Segment {
    id: u128,
    state: Mutex<SegmentState>,
    /// Keys and payloads. A record's offset is its index.
    records: Mutex<Vec<(Vec<u8>, Vec<u8>)>>,
    reads: AtomicU64,
}

impl SegmentHandle for Segment {
    fn id(&self) -> u128 {
        self.id
    }

    fn state(&self) -> SegmentState {
        *self.state.lock().unwrap()
    }

    fn info(&self) -> SegmentInfo {
        SegmentInfo {
            id: self.id,
            len: 2,
            checksum: 3,
        }
    }

    fn read_value(
        &self,
        key: &[u8],
        offset: u32,
        _: u32,
        limits: &TypeLimits,
    ) -> Result<Value, ReadError> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        let found = self.records.lock().unwrap().get(offset as usize).cloned();
        let (name, payload) = found.ok_or(ReadError::Damaged("erased".into()))?;
        assert_eq!(name, key);
        let all = 0..payload.len();
        Ok(record::decode_owned(payload, all, limits).unwrap())
    }
}

/// Writes one segment.
struct Writer {
    segment: Arc<Segment>,
    records_max: usize,
}

impl Writer {
    fn new() -> Writer {
        static IDS: AtomicU64 = AtomicU64::new(1);
        let segment = Arc::new(Segment {
            id: IDS.fetch_add(1, Ordering::Relaxed).into(),
            state: Mutex::new(SegmentState::Writing),
            records: Mutex::default(),
            reads: AtomicU64::new(0),
        });
        Writer {
            segment,
            records_max: usize::MAX,
        }
    }

    fn set(&self, state: SegmentState) {
        *self.segment.state.lock().unwrap() = state;
    }

    fn reads(&self) -> u64 {
        self.segment.reads.load(Ordering::Relaxed)
    }
}

impl SpillSink for Writer {
    fn append(
        &mut self,
        key: &[u8],
        value: ValueRef<'_>,
        shared: Option<Arc<Vec<u8>>>,
    ) -> Option<Record> {
        let (mut records, mut payload) = (self.segment.records.lock().unwrap(), Vec::new());
        if records.len() == self.records_max {
            return None;
        }
        match shared {
            Some(text) => {
                record::string_head(text.len(), &mut payload);
                payload.extend_from_slice(&text);
            }
            None => record::encode(value, &mut payload),
        }
        let (offset, len) = (records.len() as u32, payload.len() as u32);
        records.push((key.to_vec(), payload));
        Some(Record {
            segment: self.segment.clone(),
            offset,
            len,
        })
    }
}

/// Serializes all values into a segment that is not durable yet.
fn serialize(engine: &mut Engine, limits: SpillLimits) -> Writer {
    let mut writer = Writer::new();
    engine.rewind_clock();
    while !engine.spill_step(limits, 100, &mut writer).ends_revolution {}
    writer
}

fn spill(engine: &mut Engine) -> Writer {
    let writer = serialize(engine, SpillLimits::ANY);
    writer.set(SegmentState::Durable);
    engine.cool_all();
    engine.audit_tier().unwrap();
    writer
}

fn read(key: &ColdKey) -> Value {
    key.cold.read(&key.key, &TypeLimits::default()).unwrap()
}

fn node_with(lines: &[&str]) -> Node {
    let mut node = Node::new(false, 1);
    for line in lines {
        let reply = node.run(line);
        assert!(!reply.starts_with("(error)"), "{line}: {reply}");
    }
    node
}

/// Stores a value in each representation that can spill, and returns the keys.
fn fill(node: &mut Node) -> Vec<String> {
    let long = "x".repeat(100);
    let numbers: String = (0..1200).map(|n| format!(" {n}")).collect();
    let values = [
        ("SET", "12".into()),
        ("SET", "text EX 1000".into()),
        ("SETRANGE", "0 12".into()),
        ("SET", long.clone()),
        ("SETRANGE", "2000 x".into()),
        ("SETRANGE", "300000 x".into()),
        ("HSET", "b 1 a 2".into()),
        ("HSET", format!("b 1 a {long}")),
        ("HSET", numbers.clone()),
        ("RPUSH", "a b".into()),
        ("RPUSH", numbers.repeat(5)),
        ("SADD", "1 2".into()),
        ("SADD", "b a".into()),
        ("SADD", format!("b {long}")),
        ("SADD", numbers.clone()),
        ("ZADD", "1 a".into()),
        ("ZADD", numbers),
        ("XADD", "1-1 f v".into()),
        ("JSON.SET", "$ [1,2.5,null]".into()),
    ];
    let store = |(n, (command, value)): (usize, &(&str, String))| {
        // Keys of these lengths have different entry layouts.
        let key = format!("{n}{}", "k".repeat([1, 300, 5000][n % 3]));
        assert!(
            !node
                .run(&format!("{command} {key} {value}"))
                .starts_with("(error)")
        );
        key
    };
    values.iter().enumerate().map(store).collect()
}
