//! Exports of an engine with cold and resident values of each encoding.

use super::backlog::{Backlog, Reference};
use super::{Flattener, KeyFile, Options, Source};
use crate::{Store, Verdict, attachment_of};
use bytes::Bytes;
use holdfast_engine::tier::{Handle, SegmentInfo};
use holdfast_engine::{
    ApplyState, Engine, EngineConfig, Eviction, SlotFilter, SnapshotProgress, SnapshotSink,
};
use holdfast_raft_log::Attachments;
use holdfast_raft_log::disk::MemDisk;
use holdfast_rdb::{ColdMode, DumpCodec, Event, Packer, RdbReader, RdbSink, RdbVersion, RdbWriter};
use std::io;
use std::sync::Arc;

const SCRIPT: &str = "SET # 5; SET s# LONG PXAT 99999999; HSET h# f v; HSET H# f LONG; \
    HSET e# f v; HPEXPIREAT e# 99999999 FIELDS 1 f; RPUSH l# a LONG; SADD i# 1; SADD p# a; \
    SADD P# LONG; ZADD z# 1 a; ZADD Z# 1 LONG; XADD x# 1-1 f v; XGROUP CREATE x# g 0; \
    XCLAIM x# g c 0 1-1 FORCE";

fn tiered(policy: &str) -> (Engine, MemDisk) {
    let disk = MemDisk::new();
    let dir = Attachments::new(Arc::new(disk.clone()), "/segments".into());
    let mut store = Store::new(dir, Arc::new(|| {}));
    let mut engine = Engine::new(EngineConfig::default(), Box::new(DumpCodec::default()));
    engine.config_mut().eviction = Eviction::named(policy).unwrap();
    let mut state = ApplyState::default();
    for n in 0..20u16 {
        state.db = n % 3;
        let script = SCRIPT
            .replace('#', &n.to_string())
            .replace("LONG", &"x".repeat(100));
        for line in script.split("; ") {
            let argv = Vec::from_iter(line.split(' ').map(str::as_bytes));
            engine.apply_one(&argv, &mut state, 1000).unwrap();
        }
        if n % 5 == 2 {
            store.spill_all();
            assert_eq!(
                store.finish_blocking(&mut engine, 0),
                Some(Verdict::Progressing)
            );
        }
    }
    assert!(engine.tier_stats().cold_keys > 150);
    (engine, disk)
}

/// Calls `drain` after each step and at the end.
fn scan(
    engine: &mut Engine,
    version: RdbVersion,
    mode: ColdMode,
    mut drain: impl FnMut(&mut RdbWriter),
) {
    let mut sink = RdbSink::new(version);
    (sink.cold, sink.access) = (mode, Some((engine.config().eviction, 500_000)));
    let id = engine.snapshot_begin(SlotFilter::All, Box::new(sink));
    while engine.snapshot_step(id, 5) == SnapshotProgress::More {
        let sink = engine.snapshot_sink(id).unwrap().as_any_mut();
        drain(&mut sink.downcast_mut::<RdbSink>().unwrap().writer);
    }
    let sink = engine.snapshot_finish(id).unwrap().into_any();
    let mut writer = sink.downcast::<RdbSink>().unwrap().writer;
    writer.aux("last", b"field");
    writer.finish();
    drain(&mut writer);
}

fn file_of(engine: &mut Engine, version: RdbVersion, mode: ColdMode) -> Vec<u8> {
    let mut file = Vec::new();
    scan(engine, version, mode, |it| file.extend(it.take()));
    file
}

fn keys_of(file: &[u8]) -> Vec<String> {
    let (mut reader, mut keys) = (RdbReader::default(), Vec::new());
    reader.feed(file);
    while let Some(event) = reader.poll().unwrap() {
        if let Event::Key {
            db,
            key,
            expire_at_ms,
            idle_s,
            frequency,
            value,
        } = event
        {
            let payload = DumpCodec::default().encode(value.as_ref());
            keys.push(format!(
                "{:?}",
                (db, key, expire_at_ms, idle_s, frequency, payload)
            ));
        }
    }
    reader.end_of_input().unwrap();
    keys.sort();
    keys
}

/// Also checks the measured length.
fn flatten(engine: &Engine, key_file: &[u8], chunk_len: usize) -> io::Result<Vec<u8>> {
    let [mut file, mut measured] = [(); 2].map(|()| {
        let handles = Vec::from_iter(engine.segments().map(|it| it.handle.clone()));
        let open = move |info: SegmentInfo| -> io::Result<Arc<dyn Source>> {
            let found = handles.iter().find(|it| it.id() == info.id);
            Ok(Arc::new(found.ok_or(io::ErrorKind::NotFound)?.clone()))
        };
        KeyFile::new(0, Box::new(open))
    });
    let (mut chunks, mut out) = (key_file.chunks(chunk_len), Vec::new());
    while !file.is_finished() {
        match file.poll()? {
            Some(bytes) => out.extend(bytes),
            None => file.feed(chunks.next().unwrap_or_default())?,
        }
    }
    measured.feed(key_file)?;
    assert_eq!(measured.measure()?, out.len() as u64);
    Ok(out)
}

#[test]
fn a_scan_is_flattened_within_the_bound() {
    let (mut engine, _) = tiered("allkeys-lfu");
    for (version, compress) in [(RdbVersion::V80, true), (RdbVersion::V14, false)] {
        let mut flattener = Flattener::new(Options {
            version,
            compress,
            ..Options::default()
        });
        let (mut packer, mut file) = (Packer::new(true), Vec::<u8>::new());
        scan(&mut engine, version, ColdMode::Export, |writer| {
            let written = flattener.write(writer.take_draft(), |draft| {
                file.extend(packer.pack(draft));
                Ok(())
            });
            assert!(written.is_ok() && flattener.memory_bytes() <= 256);
        });
        file.extend(packer.seal());
        assert_eq!(
            keys_of(&file),
            keys_of(&file_of(&mut engine, version, ColdMode::Read))
        );
    }
}

#[test]
fn a_key_file_always_gives_the_same_standard_file() {
    let (mut engine, _) = tiered("allkeys-lru");
    let [standard, key_file] =
        [ColdMode::Read, ColdMode::Locations].map(|it| file_of(&mut engine, RdbVersion::V80, it));
    let file = flatten(&engine, &key_file, 1).unwrap();
    assert_eq!(keys_of(&file), keys_of(&standard));
    assert!(file[..file.len() - 9].ends_with(b"field"));
    assert!(flatten(&engine, &key_file, 1000).unwrap() == file);
    assert!(flatten(&engine, &standard, 7).unwrap() == standard);
}

#[test]
fn damage_fails_the_export() {
    let (mut engine, disk) = tiered("noeviction");
    let key_file = file_of(&mut engine, RdbVersion::V80, ColdMode::Locations);
    let segment = attachment_of(&engine.segments().next().unwrap().handle).unwrap();
    assert!(flatten(&engine, &key_file[..key_file.len() - 1], 1000).is_err());
    let mut changed = key_file.clone();
    changed[key_file.len() - 10] ^= 1;
    assert!(flatten(&engine, &changed, 1000).is_err() && !segment.is_damaged());

    disk.set_content(&segment.path(), vec![1; segment.meta().len as usize]);
    assert!(flatten(&engine, &key_file, 1000).is_err() && segment.is_damaged());
}

#[test]
fn one_failed_scan_marks_all_damaged_segments() {
    let (mut engine, disk) = tiered("noeviction");
    let mut files = Vec::new();
    for segment in engine.segments() {
        let file = attachment_of(&segment.handle).unwrap();
        disk.set_content(&file.path(), vec![1; file.meta().len as usize]);
        files.push(file.clone());
    }
    let [first, second] = [(); 2].map(|()| {
        let mut flattener = Flattener::new(Options::default());
        let (mut steps, mut has_failed) = (0, false);
        scan(&mut engine, RdbVersion::V80, ColdMode::Export, |writer| {
            if !has_failed {
                steps += 1;
                has_failed = flattener.write(writer.take_draft(), |_| Ok(())).is_err();
            }
        });
        assert!(has_failed && files.len() > 1);
        assert_eq!(files.iter().position(|it| !it.is_damaged()), None);
        steps
    });
    assert!(second < first, "known damage ends the export early");
}

#[test]
fn there_is_output_while_references_collect() {
    let (engine, _) = tiered("noeviction");
    let record = engine.cold_key(0, b"s0").unwrap().cold;
    let mut sink = RdbSink::of(RdbWriter::fragment(RdbVersion::V80, false));
    sink.cold = ColdMode::Export;
    SnapshotSink::cold(&mut sink, 0, 0, b"s0", None, record);
    let mut len = 0;
    let written = Flattener::new(Options::default()).write(sink.writer.take_draft(), |draft| {
        len += draft.len();
        Ok(())
    });
    assert!(written.is_ok() && len > 0);
}

/// A segment whose reads fail if they include one byte.
struct BadByte(Handle, u32, io::ErrorKind);

impl Source for BadByte {
    fn read(&self, offset: u32, len: usize) -> io::Result<Bytes> {
        let BadByte(segment, at, kind) = self;
        match (offset..offset + len as u32).contains(at) {
            true => Err((*kind).into()),
            false => Source::read(segment, offset, len),
        }
    }
}

#[test]
fn a_failed_read_is_retried_for_each_record_unless_it_has_timed_out() {
    let (engine, _) = tiered("noeviction");
    let keys = ["s0", "l0", "H0"];
    let records = keys.map(|it| engine.cold_key(0, it.as_bytes()).unwrap().cold);
    let bad = &records[0];
    for (kind, lost) in [(io::ErrorKind::Other, 1), (io::ErrorKind::TimedOut, 3)] {
        let source: Arc<dyn Source> = Arc::new(BadByte(bad.segment.clone(), bad.offset, kind));
        let mut backlog = Backlog::new(0);
        for (key, record) in keys.iter().zip(&records) {
            let reference = Reference {
                key: key.as_bytes().into(),
                offset: record.offset,
                len: record.len,
                db: 0,
                expire_at_ms: None,
                access: None,
            };
            backlog.push(record.segment.id(), || source.clone(), reference);
        }
        let span = backlog.take_span(true).unwrap();
        assert!(backlog.take_span(true).is_none(), "one read covers all");
        let unreadable = span.write(&mut RdbWriter::fragment(RdbVersion::V80, false));
        assert_eq!(unreadable.len(), lost, "{kind}");
        assert!(unreadable.iter().any(|it| it.to_string().contains("s0")));
    }
}
