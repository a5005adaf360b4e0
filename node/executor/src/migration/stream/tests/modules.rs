//! Tests of large module values in the data stream of a slot migration.

use super::*;

/// Moves the key `t`, and executes `writes` after the first step.
fn migrate(mut source: Node, writes: &str) {
    let (slots, stream) = (SlotSet::from_iter([key_slot(b"t")]), Stream::default());
    execute_all(&mut source, "PEXPIREAT t 99999");
    source.fx.take_bytes();
    let sink = Box::new(KeySink::new(
        stream.clone(),
        KeyForm::Chunks,
        Arc::default(),
    ));
    let id = source.engine.snapshot_begin(SlotFilter::All, sink);
    execute_all(&mut source, "PEXPIREAT t 88888");
    assert!(source.engine.snapshot_give_piece(), "{writes}");
    assert!(stream.long_bytes() > 0, "{writes}");
    execute_all(&mut source, writes);
    tap(&source.fx.take_bytes(), &[(&slots, &stream)]);
    assert!(stream.deferred_bytes() > 0, "{writes}");
    assert!(
        (1..60_000).contains(&source.engine.frozen_bytes()),
        "{writes}"
    );
    while source.engine.snapshot_step(id, 1000) == SnapshotProgress::More {}
    source.engine.snapshot_finish(id);
    while source.engine.free_step(100) {}
    assert_eq!(source.engine.frozen_bytes(), 0, "{writes}");

    let (position, bytes) = (stream.position(), taken(&stream));
    assert_eq!(position, bytes.len() as u64);
    let mut it = node(2);
    for command in words(&bytes) {
        let argv: Vec<&[u8]> = command.iter().map(|w| &w[..]).collect();
        let mut target = target_of(&mut it, true);
        let done = match argv[0] {
            b"SELECT" => Ok(()),
            KEYS_EFFECT => target.load(0, &slots, argv[1], Some(KeyForm::Chunks)),
            _ => target.execute(0, &slots, &argv),
        };
        assert_eq!(done, Ok(()), "{writes}");
    }
    let (mut replica, mut state) = (node(3).engine, ApplyState::default());
    assert!(replica.apply(&it.fx.take_bytes(), &mut state, 1).is_ok());
    let digest = source.engine.digest();
    assert!(
        it.engine.digest() == digest && replica.digest() == digest,
        "{writes}"
    );
}

#[test]
fn sketches_and_series_change_while_they_are_sent() {
    let series = "TS.CREATE t ENCODING UNCOMPRESSED CHUNK_SIZE 65536,TS.MADD".to_owned()
        + &String::from_iter((1..70_000).map(|n| format!(" t {n} 1")));
    for (fill, write) in [
        ("BF.RESERVE t 0.01 1000000,BF.MADD t a b", "BF.ADD t c"),
        ("CF.RESERVE t 2000000,CF.ADD t a", "CF.ADD t a"),
        (
            "CMS.INITBYDIM t 99999 3,CMS.INCRBY t a 1",
            "CMS.INCRBY t a 1",
        ),
        ("TOPK.RESERVE t 3 99999 2 0.9,TOPK.ADD t a", "TOPK.ADD t a"),
        (series.as_str(), "TS.ADD t 69999 1 ON_DUPLICATE SUM"),
    ] {
        // Another large key is sent between two steps.
        let source = node_after(&format!("{fill},SETRANGE {{t}}s 300000 x"));
        migrate(source, &format!("{write},APPEND {{t}}s y"));
    }
}

#[test]
fn a_vector_set_changes_while_it_is_sent() {
    let add = |n: u32| format!("VADD t VALUES 2 {n} 9 e{n} EF 8 SETATTR {n:x<4000}");
    let source = node_after(&Vec::from_iter((0..300).map(add)).join(","));
    let (first, second) = (add(300), add(301));
    let writes = format!("VREM t e200,VSETATTR t e250 1,{first},{second}");
    migrate(source, &writes);
}

#[test]
fn a_document_changes_while_it_is_sent() {
    let items = String::from_iter((0..2000).map(|n| format!(r#" ["{n:x<700}"]"#)));
    let source = node_after(&format!("JSON.SET t $ [],JSON.ARRAPPEND t ${items}"));
    migrate(source, "JSON.ARRAPPEND t $[1999] 8");
}

#[test]
fn a_frozen_value_counts_as_data_until_it_leaves_its_key() {
    for write in [
        "DEL t",
        "SET t v",
        "SADD {t}s a,SUNIONSTORE t {t}s",
        "RENAME t {t}u,DEL {t}u",
    ] {
        let mut source = node_after("CF.RESERVE t 2000000,CF.ADD t a");
        let sink = KeySink::new(Stream::default(), KeyForm::Chunks, Arc::default());
        let _ = source
            .engine
            .snapshot_begin(SlotFilter::All, Box::new(sink));
        execute_all(&mut source, "PEXPIREAT t 88888");
        assert!(source.engine.frozen_bytes() < 60_000);
        execute_all(&mut source, write);
        assert!(
            (60_000..8 << 20).contains(&source.engine.frozen_bytes()),
            "{write}"
        );
    }
}
