//! Records, key files and exports.

use std::any::Any;

use holdfast_engine::tier::{Handle, SegmentState, SpillLimits};
use holdfast_engine::{Engine, LoadBatch, LoadMode, SlotFilter, SnapshotProgress, TypeLimits};
use holdfast_fixtures::Node;
use holdfast_rdb::{
    BatchSize, ColdMode, Fault, Packer, RdbError, RdbReader, RdbSink, RdbVersion, RdbWriter, record,
};

use super::{Segment, fill, node_with, serialize, spill};

/// Takes a snapshot, and calls `between` before each step.
fn save(
    node: &mut Node,
    writer: RdbWriter,
    mode: ColdMode,
    mut between: impl FnMut(&mut Node),
) -> RdbWriter {
    let mut sink = RdbSink::of(writer);
    sink.cold = mode;
    let id = node.engine.snapshot_begin(SlotFilter::All, Box::new(sink));
    between(node);
    while node.engine.snapshot_step(id, 1) == SnapshotProgress::More {
        between(node);
    }
    let sink = node.engine.snapshot_finish(id).unwrap().into_any();
    let mut writer = sink.downcast::<RdbSink>().unwrap().writer;
    writer.finish();
    writer
}

fn load(file: &[u8], segments: Vec<Handle>) -> Result<Engine, RdbError> {
    let (mut engine, mut reader) = (Node::new(true, 2).engine, RdbReader::default());
    if !segments.is_empty() {
        reader.accept_locations(Box::new(move |info| {
            Ok(segments
                .iter()
                .find(|it| it.info() == info)
                .unwrap()
                .clone())
        }));
    }
    let mut batch = LoadBatch::new(engine.placer());
    let mode = LoadMode {
        now_ms: 0,
        keeps_expired: true,
        merge: false,
    };
    for chunk in file.chunks(37) {
        reader.feed(chunk);
        while reader
            .poll_batch(
                &mut batch,
                BatchSize {
                    keys: 5,
                    bytes: 1 << 20,
                },
            )?
            .is_some()
        {
            engine.load(&mut batch, mode).unwrap();
        }
    }
    engine.audit_tier().unwrap();
    reader.end_of_input().map(|()| engine)
}

/// Writes each cold value into the first possible gap.
fn flatten(mut writer: RdbWriter) -> Vec<u8> {
    let (mut file, mut packer) = (Vec::new(), Packer::new(true));
    while writer.ready_bytes() > 0 {
        let mut draft = writer.take_draft();
        if let Some(gap) = draft.take_gap() {
            file.extend(packer.pack(gap.before));
            let mut keys = RdbWriter::fragment(writer.version(), false);
            for it in gap.cold {
                let segment: &Segment = (&*it.cold.segment as &dyn Any).downcast_ref().unwrap();
                let (key, payload) = &segment.records.lock().unwrap()[it.cold.offset as usize];
                keys.record(it.db, key, it.expire_at_ms, payload).unwrap();
            }
            gap.db.into_iter().for_each(|db| keys.select_db(db));
            while keys.ready_bytes() > 0 {
                file.extend(packer.pack(keys.take_draft()));
            }
        }
        file.extend(packer.pack(draft));
    }
    file.extend(packer.seal());
    file
}

#[test]
fn snapshots_are_exact_while_values_spill_and_change() {
    for (mode, version) in [
        (ColdMode::Read, RdbVersion::V80),
        (ColdMode::Locations, RdbVersion::V80),
        (ColdMode::Export, RdbVersion::V10),
    ] {
        let mut node = node_with(&["SETRANGE chunked 1500000 x"]);
        fill(&mut node);
        node.db = 1;
        let (keys, digest, mut step) = (fill(&mut node), node.engine.digest(), 0);
        let writer = RdbWriter::with_compression(version, true);
        let writer = save(&mut node, writer, mode, |node| {
            let key = &keys[step % keys.len()];
            if step > 0 {
                spill(&mut node.engine);
            }
            node.run("SWAPDB 0 1");
            node.run("STRLEN chunked");
            node.run(&match step % 3 {
                _ if step == 8 => "FLUSHDB".into(),
                0 => format!("SET {key} new"),
                1 => format!("EXPIRE {key} 100"),
                _ => format!("RENAME {key} other"),
            });
            step += 1;
        });
        drop(node);
        let segments = writer.segments().to_vec();
        let loaded = load(&flatten(writer), segments).unwrap();
        assert_eq!(
            (loaded.digest(), loaded.has_cold()),
            (digest, mode == ColdMode::Locations),
            "{mode:?}"
        );
    }
}

#[test]
fn a_key_file_refers_only_to_durable_segments() {
    let mut node = node_with(&["SET k value"]);
    let file = |node: &mut Node| {
        save(
            node,
            RdbWriter::new(RdbVersion::V80),
            ColdMode::Locations,
            |_| {},
        )
        .take()
    };
    let plain = file(&mut node);
    let writer = serialize(&mut node.engine, SpillLimits::ANY);
    assert_eq!(file(&mut node), plain);
    writer.set(SegmentState::Durable);
    let key_file = file(&mut node);
    let expected = [
        &b"VALKEY080\xa0"[..],
        &writer.segment.id.to_le_bytes(),
        b"\x02\0\0\0\0\0\0\0\x03\0\0\0\xfe\0\xa1\x01k\0\0\0\0\0\0\0\0\x08\0\0\x10",
    ];
    assert!(key_file.starts_with(&expected.concat()));
    assert_eq!(
        writer.segment.records.lock().unwrap()[0].1,
        b"\0\0\x05value"
    );
    assert_eq!(
        load(&key_file, Vec::new()).err().map(|it| it.fault),
        Some(Fault::Unsupported)
    );
}

#[test]
fn records_of_the_wrong_length_are_refused() {
    let mut node = node_with(&[]);
    fill(&mut node);
    let writer = spill(&mut node.engine);
    for (_, payload) in writer.segment.records.lock().unwrap().iter() {
        let (longer, len) = ([payload, &b"x"[..]].concat(), payload.len());
        for end in [0, 1, 2, len / 2, len - 1, len + 1] {
            assert!(record::decode_owned(longer.clone(), 0..end, &TypeLimits::default()).is_err());
        }
    }
}

#[test]
fn a_snapshot_reports_an_unreadable_value() {
    let mut engine = node_with(&["SET k value"]).engine;
    let writer = spill(&mut engine);
    writer.segment.records.lock().unwrap().clear();
    let id = engine.snapshot_begin(SlotFilter::All, Box::new(RdbSink::new(RdbVersion::V80)));
    while engine.snapshot_step(id, 1) == SnapshotProgress::More {}
    assert!(engine.snapshot_finish(id).is_none());
    assert_eq!(
        engine.snapshot_failure(id),
        "a value cannot be read from the disk"
    );
}
