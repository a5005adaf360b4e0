//! Tests of what a slot migration sends, and of how fast its target accepts it.

use super::Test;
use super::memory_room::Tight;
use crate::connection::{ConnId, State};
use crate::migration::exec::{Flow, PauseId};
use crate::migration::stream::KeyForm;
use holdfast_engine::catalog::{Kind, Scoped};
use holdfast_ids::{JobId, ShardId, SlotRanges};
use holdfast_shard::entry::Level;
use holdfast_slot_migration::{ShardSlots, SlotRecord};
use std::sync::Arc;
use std::sync::atomic::Ordering;

const JOB: JobId = JobId([1; 20]);

/// Returns the leader of a shard, and a client.
fn leader(has_slots: bool) -> (Test, ConnId) {
    let mut shard = ShardSlots::new(ShardId([2; 20]));
    if has_slots {
        let slots = SlotRanges::single(7);
        assert!(shard.apply(&SlotRecord::Assign { slots, taken: 1 }).is_ok());
    }
    let mut t = Test::new(true);
    let client = t.connect();
    t.take_leadership(Some(shard));
    t.journal().level = Some(Level::NEWEST);
    (t, client)
}

/// Runs `commands` on a new source, and returns the buffers that it sends to export all slots.
fn export(commands: &str) -> Vec<Vec<u8>> {
    let (mut t, client) = leader(true);
    t.send(client, commands);
    let (out, mut sent) = tokio::sync::mpsc::unbounded_channel();
    let slots = SlotRanges::all();
    crate::migration::begin_export(&mut t.ex, JOB, &slots, KeyForm::Chunks, out, Arc::default());
    while !crate::migration::export_step(&mut t.ex, JOB)
        .expect("the export runs")
        .done
    {}
    crate::migration::pause_slots(&mut t.ex, PauseId::Job(JOB), &slots);
    std::iter::from_fn(|| Some(sent.try_recv().ok()?.to_vec())).collect()
}

fn import(t: &mut Test, stream: &[Vec<u8>]) {
    let link = t.connect();
    assert!(crate::migration::begin_import(
        &mut t.ex,
        link,
        JOB,
        &SlotRanges::all()
    ));
    t.pass(0);
    stream.iter().for_each(|bytes| t.send_bytes(link, bytes));
}

#[test]
fn bulk_data_yields_to_writing_clients() {
    let set = |n| format!("SET {n} {}\n", "v".repeat(1000));
    let writes: String = (0..600).map(set).collect();
    let (keys, writes) = (export(&writes), vec![writes.into_bytes()]);
    for (stream, command, waits) in [
        (&keys, "PING\n", false),
        (&keys, "SET 0 v\n", true),
        (&writes, "SET 0 v\n", false),
    ] {
        let (mut t, client) = leader(true);
        t.send(client, command);
        import(&mut t, stream);
        assert_eq!(t.ex.core.engine.stored_len() < 600, waits, "{command}");
        t.commit_all();
        (0..3).for_each(|_| t.pass(1));
        assert_eq!(t.ex.core.engine.stored_len(), 600);
    }
}

#[test]
fn a_large_collection_is_imported_and_logged_in_slices() {
    let push = format!("RPUSH l{}\n", " e".repeat(10_000));
    let stream = export(&push.repeat(5)).concat();
    let (mut t, _) = leader(true);
    t.journal().in_flight = 1;
    let len = |t: &Test| t.ex.core.engine.resident(0, b"l").unwrap().0.elements();
    import(&mut t, &[stream]);
    assert!(len(&t) < 25_000);
    (0..10).for_each(|_| t.pass(0));
    assert_eq!(len(&t), 50_000);
    assert!(t.entries().len() >= 4);
}

#[test]
fn a_collection_that_cannot_be_frozen_is_sent_at_the_pace_of_the_target() {
    let (mut t, writer) = leader(true);
    let element = vec![b'e'; 1 << 20];
    for _ in 0..30 {
        t.ex.core.execute_quietly(0, &[b"RPUSH", b"l", &element]);
        t.pass(0);
        t.commit_all();
    }
    let gauge = holdfast_engine::derived::MemoryGauge(Some(|| 40 << 20));
    t.ex.core.engine.limit_derived(gauge);
    let ((out, _sent), slots) = (tokio::sync::mpsc::unbounded_channel(), SlotRanges::all());
    crate::migration::begin_export(&mut t.ex, JOB, &slots, KeyForm::Chunks, out, Arc::default());
    t.send(writer, "LPUSH l x\n");
    (0..30).for_each(|_| t.pass(0));
    assert!(matches!(t.ex.core.conns[writer].state, State::Parked(_)));
}

#[test]
fn writers_that_outpace_an_export_wait_until_it_progresses_stalls_or_ends() {
    for relief in ["progress", "stall", "end"] {
        let (mut t, writer) = leader(true);
        let (other, flow) = (t.connect(), Arc::new(Flow::default()));
        t.send(writer, "SETRANGE k 5000000 x\n");
        let (out, _sent) = tokio::sync::mpsc::unbounded_channel();
        // Without cluster mode, the engine keeps all keys in slot 0.
        let slots =
            holdfast_ids::SlotSet::from_iter([0, holdfast_engine::key_slot(b"k")]).to_ranges();
        crate::migration::begin_export(&mut t.ex, JOB, &slots, KeyForm::Chunks, out, flow.clone());
        t.send(writer, "SET k 1\n");
        t.send(writer, "SET k 2\n");
        t.send(other, "GET k\nSET other 1\n");
        t.commit_all();
        let waits = |t: &Test, id: ConnId| matches!(t.ex.core.conns[id].state, State::Parked(_));
        assert!(waits(&t, writer) && !waits(&t, other));
        match relief {
            "progress" => flow.executed.store(2 << 20, Ordering::Relaxed),
            "stall" => t.pass(2000),
            _ => crate::migration::end_export(&mut t.ex, JOB),
        }
        (0..2).for_each(|_| t.pass(0));
        assert!(!waits(&t, writer), "{relief}");
    }
}

#[test]
fn after_the_snapshot_writers_wait_only_while_the_target_is_late() {
    let (mut t, writer) = leader(true);
    let (flow, slots) = (Arc::new(Flow::default()), SlotRanges::all());
    let (out, _sent) = tokio::sync::mpsc::unbounded_channel();
    crate::migration::begin_export(&mut t.ex, JOB, &slots, KeyForm::Chunks, out, flow.clone());
    while !crate::migration::export_step(&mut t.ex, JOB).unwrap().done {}
    let run = |t: &mut Test, lines| {
        t.send(writer, lines);
        (0..2).for_each(|_| t.pass(0));
        t.commit_all();
        t.read(writer)
    };
    for ms in [0, 0, 400] {
        t.pass(ms);
        assert_eq!(run(&mut t, "SET k v\n"), "+OK\n");
    }
    t.pass(200);
    assert_eq!(run(&mut t, "SET k v\n"), "");
    let streamed = flow.streamed.load(Ordering::Relaxed);
    flow.executed.store(streamed, Ordering::Relaxed);
    assert_eq!(run(&mut t, ""), "+OK\n");
}

#[test]
fn only_a_shard_without_slots_receives_the_libraries_that_it_lacks() {
    let load = |name: &str, result: u8| {
        let body = format!("redis.register_function('{name}', function() return {result} end)");
        format!("FUNCTION LOAD \"#!lua name={name}\\n{body}\"\n")
    };
    let stream = export(&(load("a", 1) + &load("b", 2)));
    for (has_slots, reply, logged) in [(false, ":2", 2), (true, "Function not found", 1)] {
        let (mut t, client) = leader(has_slots);
        t.send(client, &load("a", 3));
        import(&mut t, &stream);
        t.send(client, "FCALL a 0\nFCALL b 0\n");
        t.commit_all();
        let replies = t.read(client);
        assert!(
            replies.contains(":3") && replies.contains(reply),
            "{replies}"
        );
        assert_eq!(t.entries().concat().matches("#!lua").count(), logged);
    }
}

/// The list of many short definitions, such as dictionary words, needs more memory than their text.
#[test]
fn an_export_fails_if_its_search_definitions_cannot_be_copied() {
    for (count, fits) in [(100, true), (100_000, false)] {
        let (mut t, _) = leader(true);
        for n in 0..count {
            let name = format!("{n:010}");
            let definition = Scoped {
                db: 0,
                name: name.as_bytes(),
                body: b"",
            };
            let catalog = &mut t.ex.core.engine.catalog;
            assert!(catalog.put(Kind::Search, &definition.to_text()).is_ok());
        }
        t.ex.core.host = Box::new(Tight(8 << 20));
        let ((out, _sent), slots) = (tokio::sync::mpsc::unbounded_channel(), SlotRanges::all());
        let (ex, form) = (&mut t.ex, KeyForm::Chunks);
        let keys = crate::migration::begin_export(ex, JOB, &slots, form, out, Arc::default());
        assert_eq!(keys, Some(0));
        assert_eq!(crate::migration::export_step(ex, JOB).is_some(), fits);
    }
}

#[test]
fn buffers_of_a_migration_do_not_count_against_maxmemory() {
    const LEN: usize = 4 << 20;
    let is_exempt = |t: &Test| crate::memory::bytes_for_others(&t.ex) >= LEN as u64;
    let (mut source, client) = leader(true);
    source.send(client, &format!("SETRANGE big {LEN} x\n"));
    source.commit_all();
    let (out, mut sent) = tokio::sync::mpsc::unbounded_channel();
    let slots = SlotRanges::all();
    crate::migration::begin_export(
        &mut source.ex,
        JOB,
        &slots,
        KeyForm::Chunks,
        out,
        Arc::default(),
    );
    assert!(!is_exempt(&source));
    // The write puts the old value into the stream, which is sent at the end of the turn.
    source.ex.begin_turn(source.now);
    source.ex.on_bytes(client, b"SETRANGE big 0 x\r\n");
    assert!(sent.is_empty() && is_exempt(&source));
    source.ex.end_turn();
    assert!(is_exempt(&source));
    // The queue of an aborted export lasts until its link has emptied it.
    assert!(source.ex.migrate.end_export(&mut source.ex.core, JOB));
    assert!(is_exempt(&source));
    let buffers = std::iter::from_fn(|| Some(sent.try_recv().ok()?.to_vec()));
    let stream = Vec::from_iter(buffers).concat();
    assert!(!is_exempt(&source));

    let (mut target, _) = leader(true);
    import(&mut target, &[stream[..LEN].to_vec()]);
    crate::memory::measure_buffers(&mut target.ex);
    assert!(target.ex.core.engine.stored_len() == 0 && is_exempt(&target));
}
