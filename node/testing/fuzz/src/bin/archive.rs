//! An archive's manifest, catalog and segments, and the log data that an archiver receives.
//!
//! The input replaces the content of one object of a valid archive, and gets a valid checksum.
#![no_main]

mod harness;

use bytes::Bytes;
use harness::{Parser, Seeds, round_trip, written};
use holdfast_archive::{
    Archive, Bucket, ChainState, Claim, Error, Location, Mark, ReadTime, SharedBucket, Snapshot,
};
use holdfast_feed::{
    self as feed, Batch, Body, LogInfo, Position, Record, ShardSlots, SlotChange, Tag,
};
use holdfast_ids::{ShardId, SlotRanges};
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Mutex};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

const PARSERS: &[Parser] = &[
    (|it| json(MANIFEST, it), || json_seeds(MANIFEST)),
    (
        |it| json(newest("catalogs/"), it),
        || json_seeds(newest("catalogs/")),
    ),
    (edits, || Vec::from_iter((0..=255).map(|it| vec![it, it]))),
    (segment, segment_seeds),
    (replies, reply_seeds),
];

const ID: u64 = 7;
const SHARD: ShardId = ShardId([1; 20]);
const MANIFEST: &str = "manifest.json";

type Objects = BTreeMap<String, Bytes>;

#[derive(Debug, Default)]
struct Memory(Mutex<Objects>);

impl Bucket for Memory {
    fn get(&self, name: &str) -> Result<(Bytes, String), Error> {
        let bytes = self.0.lock().unwrap().get(name).cloned();
        Ok((bytes.ok_or(Error::Missing(name.into()))?, String::new()))
    }

    fn put(
        &self,
        name: &str,
        bytes: Bytes,
        _: Option<Option<String>>,
    ) -> Result<Option<String>, Error> {
        self.0.lock().unwrap().insert(name.into(), bytes);
        Ok(Some(String::new()))
    }

    fn list(&self, prefix: &str) -> Vec<(String, u64)> {
        let objects = self.0.lock().unwrap();
        let listed = objects.iter().filter(|it| it.0.starts_with(prefix));
        listed.map(|it| (it.0.clone(), it.1.len() as u64)).collect()
    }

    fn delete(&self, names: Vec<String>) -> Result<(), Error> {
        self.0.lock().unwrap().retain(|it, _| !names.contains(it));
        Ok(())
    }
}

fn position(index: u64) -> Position {
    Position::after(SHARD, index, Tag(1))
}

/// Five records after entry `last`, whose times jump in both directions.
fn batch(last: u64) -> Batch {
    let slots = Arc::new(ShardSlots::new(SHARD));
    let record = |(index, seconds): (u64, u64)| Record {
        index,
        tag: Tag(1),
        time_ms: Some((last * 10 + seconds) * 1000),
        body: Body::Effects("effects".into()),
        causes: Bytes::new(),
    };
    let mut records = Vec::from_iter((last + 1..).zip([1, 900, 2, 30, 20]).map(record));
    records[0].body = Body::Slots(SlotChange {
        state: slots.clone(),
        gained: SlotRanges::all(),
        lost: SlotRanges::default(),
        emptied: SlotRanges::default(),
        peer: Some(ShardId([2; 20])),
        job: None,
    });
    Batch {
        slots,
        records,
        next: position(last + 5),
        has_more: false,
        complete_ms: Some((last * 10 + 21) * 1000),
        clocks: Vec::new(),
    }
}

static VALID: LazyLock<Objects> = LazyLock::new(|| {
    let bucket = Arc::new(Memory::default());
    let location = Location::Simulated(SharedBucket(bucket.clone()));
    let writer = Claim::new(&location).unwrap().into_writer(ID).unwrap();
    let mark = Mark {
        position: position(1),
        time_ms: 10_000,
        slots: batch(1).slots,
    };
    let chain = writer.start_chain(ChainState::Following, mark.clone());
    let mut upload = writer.upload(chain, mark.position, 4);
    upload.write(b"keys").unwrap();
    let snapshot = Snapshot {
        object: upload.finish().unwrap(),
        mark,
        emptied: SlotRanges::default(),
        segment: 0,
        log_bytes: 0,
    };
    writer.add_snapshot(chain, snapshot);
    writer.add_settings(b"timeout 1\n", 10_000, false).unwrap();
    // The last segment is uncommitted, so that rebuilding the manifest has to read it.
    for last in [1, 6, 11] {
        writer.commit().unwrap();
        let read = ReadTime {
            monotonic_ms: last..last + 1,
            unix_ms: 20_000,
        };
        writer.append(chain, &batch(last), read).unwrap();
    }
    assert!(Archive::open(&location).unwrap().catalog().latest().is_ok());
    bucket.0.lock().unwrap().clone()
});

fn newest(part: &str) -> &'static str {
    VALID.keys().rfind(|it| it.contains(part)).unwrap()
}

/// Reads the archive with a replaced object, and again after the loss of its manifest.
fn read_with(name: &str, bytes: Vec<u8>) {
    let mut objects = VALID.clone();
    objects.retain(|name, _| !name.ends_with(".copy"));
    objects.insert(name.into(), bytes.into());
    if read(objects.clone()).is_ok() && name != MANIFEST {
        objects.remove(MANIFEST);
        let _ = read(objects);
    }
}

/// Makes the calls of `backup list` and `restore`.
fn read(objects: Objects) -> Result<(), Error> {
    let bucket = SharedBucket(Arc::new(Memory(objects.into())));
    let mut archive = Archive::open(&Location::Simulated(bucket))?;
    archive.to_json();
    archive.find_jumps(20_000..=20_000)?;
    let catalog = archive.catalog();
    let _ = (
        catalog.at(20_000),
        catalog.doubt(20_000),
        catalog.log_gaps(),
    );
    for chain in &catalog.chains {
        chain.timeline.later_shift_ms(0);
        archive.candidates(chain, 20_000)?;
        for snapshot in &chain.snapshots {
            archive.snapshot(snapshot)?.verify()?;
            for record in archive.records(chain, snapshot) {
                let record = record?;
                assert!(record.index > snapshot.mark.position.index);
                chain
                    .timeline
                    .effective_ms(record.index, record.time_ms.unwrap_or(0));
            }
        }
    }
    Ok(())
}

fn seal_json(content: &[u8]) -> Vec<u8> {
    let header = format!(r#"{{"xxh3":"{:016x}","content":"#, xxh3_64(content));
    [header.as_bytes(), content, b"}\n"].concat()
}

fn json(name: &str, content: &[u8]) {
    read_with(name, seal_json(content));
}

fn json_seeds(name: &str) -> Seeds {
    let stored = &VALID[name];
    let content = &stored[seal_json(b"").len() - 2..stored.len() - 2];
    assert_eq!(*stored, seal_json(content));
    let full = String::from_utf8_lossy(content).replace("continuous", "full");
    vec![content.to_vec(), full.into()]
}

/// Each pair of bytes selects a value of the catalog and changes it. The JSON stays valid.
fn edits(data: &[u8]) {
    let name = newest("catalogs/");
    let mut stored: Value = serde_json::from_slice(&VALID[name]).unwrap();
    for &[place, choice] in data.as_chunks().0.iter().take(8) {
        edit(&mut stored["content"]["catalog"], &mut place.into(), choice);
    }
    json(name, stored["content"].to_string().as_bytes());
}

fn edit(value: &mut Value, skipped: &mut i32, choice: u8) {
    const VARIANTS: [&str; 6] = ["full", "plain", "copying", "closed", "forward", "excursion"];
    *skipped -= 1;
    let (is_selected, number) = (*skipped == -1, u64::from(choice / 4));
    match value {
        Value::Object(fields) => fields.values_mut().for_each(|it| edit(it, skipped, choice)),
        Value::Array(items) if !is_selected => {
            items.iter_mut().for_each(|it| edit(it, skipped, choice))
        }
        _ if !is_selected => {}
        Value::Array(items) if choice < 128 => items.clear(),
        Value::Array(items) => items.extend(items.first().cloned()),
        Value::Bool(flag) => *flag = !*flag,
        Value::String(text) => *text = VARIANTS[usize::from(choice) % VARIANTS.len()].into(),
        Value::Number(_) | Value::Null => {
            *value = [Some(number), Some(1 << number), Some(u64::MAX), None]
                [usize::from(choice % 4)]
            .into()
        }
    }
}

fn seal_segment(records: &[u8]) -> Vec<u8> {
    let mut bytes = [b"HFSEG001", records].concat();
    let seed = xxh3_64_with_seed(newest(".seg").as_bytes(), ID);
    bytes.extend(xxh3_64_with_seed(&bytes, seed).to_le_bytes());
    bytes
}

fn segment(records: &[u8]) {
    read_with(newest(".seg"), seal_segment(records));
}

fn segment_seeds() -> Seeds {
    let records = written(|out| batch(11).records.iter().for_each(|it| it.encode(out)));
    assert_eq!(VALID[newest(".seg")], seal_segment(&records));
    vec![records]
}

fn replies(data: &[u8]) {
    let bytes = Bytes::copy_from_slice;
    round_trip(data, |it| Batch::decode(bytes(it)).ok(), Batch::encode);
    round_trip(data, |it| LogInfo::decode(bytes(it)).ok(), LogInfo::encode);
    round_trip(
        data,
        |it| feed::Snapshot::decode(bytes(it)).ok(),
        feed::Snapshot::encode,
    );
}

fn reply_seeds() -> Seeds {
    let info = LogInfo {
        first: position(1),
        last: position(2).at(3),
        oldest_snapshot: None,
        is_primary: true,
        is_cluster: false,
        now_ms: 1,
    };
    let snapshot = feed::Snapshot {
        id: 1,
        len: 2,
        position: position(3),
        time_ms: Some(4),
        slots: batch(1).slots,
        emptied: SlotRanges::all(),
        clock_ms: Some(5),
    };
    vec![batch(1).encode(), info.encode(), snapshot.encode()]
}
