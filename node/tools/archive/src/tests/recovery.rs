//! Tests of archives that have lost their manifest or their catalog.

use super::*;

/// Writes two shards, with two writers and a migration after the last base.
fn written() -> Directory {
    let dir = Directory::new();
    let writer = dir.writer();
    let [a, b] = [(1, LOW), (2, HIGH)].map(|(id, slots)| Shard::follow(&writer, id, slots, 10));
    a.write(11);
    writer.commit().unwrap();
    let chains = [a.write(12).1, b.1];
    drop(writer);
    let writer = dir.writer();
    let [a, b] = chains.map(|it| Shard(&writer, it));
    a.write(13);
    b.write(13);
    writer.commit().unwrap();
    a.write(14).own(20, &[], 2);
    b.own(20, ALL, 1).write(21);
    writer.close().unwrap();
    dir
}

fn remove(dir: &Directory, prefixes: &[&str]) {
    for name in dir.objects() {
        if prefixes.iter().any(|it| name.starts_with(it)) {
            fs::remove_file(dir.path(&name)).unwrap();
        }
    }
}

#[test]
fn the_catalog_is_rebuilt_from_the_other_objects() {
    let ends = |archive: &Archive| {
        let (catalog, backup) = (archive.catalog(), archive.catalog().latest().unwrap());
        assert!(backup.is_exact && backup.until_ms >= 20);
        let end = |it: &Chain| (it.end.position, it.end.slots.clone(), it.log_bytes);
        Vec::from_iter(catalog.chains_in(backup).map(end))
    };
    let (manifest, base, copy) = (names::MANIFEST, names::CATALOGS, names::COPIES);
    for lost in [
        &[manifest][..],
        &[base],
        &[copy],
        &[manifest, base],
        &[manifest, copy],
    ] {
        let dir = written();
        let expected = ends(&dir.archive());
        remove(&dir, lost);
        assert!(dir.archive().fault().is_some());
        assert_eq!(ends(&dir.archive()), expected);

        let writer = dir.writer();
        assert!(writer.fault().is_some());
        writer.sweep(|| false).unwrap();
        assert_eq!(dir.faults(), [""; 0]);
        assert_eq!(ends(&dir.archive()), expected);
        assert_eq!(dir.indexes(0), Ok(vec![11, 13, 14, 20]));
    }
}

#[test]
fn a_writer_refuses_a_catalog_that_would_make_it_delete_data() {
    let dir = written();
    let segment = dir.archive().catalog().chains[0].segment_name(2);
    remove(&dir, &[names::MANIFEST, &segment]);
    assert!(
        dir.archive()
            .fault()
            .unwrap()
            .contains("lacks later writes")
    );
    assert!(!dir.archive().is_complete());
    assert!(Writer::open(&dir.location(), || {}).is_err());

    remove(&dir, &[names::CATALOGS, names::COPIES]);
    let error = Writer::open(&dir.location(), || {}).err().unwrap();
    assert!(error.to_string().contains("no intact copy"));
}

#[test]
fn a_writer_whose_manifest_is_damaged_asks_for_a_restart() {
    let dir = written();
    let writer = dir.writer();
    fs::write(dir.path(names::MANIFEST), "x").unwrap();
    let error = writer.commit().unwrap_err();
    assert!(
        matches!(&error, Error::Invalid(it) if it.contains("Start the backup again")),
        "{error}"
    );
    drop(writer);
    dir.writer().close().unwrap();
    assert_eq!(dir.faults(), [""; 0]);
}

#[test]
fn a_rebuilt_catalog_keeps_the_jumps_of_the_clock() {
    let dir = Directory::new();
    let writer = dir.writer();
    let Chain { id, shard, end, .. } = Shard::follow(&writer, 1, ALL, 10).write(11).chain();
    writer.commit().unwrap();
    // Only the archiver's own clock shows that this time is wrong.
    let batch = Batch {
        slots: end.slots,
        records: vec![record(900_000, Body::Effects("write".into()))],
        next: Position::after(shard, 900_000, Tag(1)),
        has_more: false,
        complete_ms: Some(900_000),
        clocks: Vec::new(),
    };
    writer.append(id, &batch, read_at(12)).unwrap();
    writer.close().unwrap();
    let jumps = || dir.archive().catalog().chains[0].timeline.jumps().count();
    assert_eq!(jumps(), 1);
    remove(&dir, &[names::MANIFEST]);
    assert_eq!(jumps(), 1);
}
