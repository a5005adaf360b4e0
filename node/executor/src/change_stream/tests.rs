use super::causes;
use super::cursor::{Cursor, STEP_COMMANDS};
use super::kept::{IDLE_MS, KeptCursors, TURN_MS_PER_MIB};
use super::page::PageLimit;
use super::tail::{KEEP_MS, TAIL_BYTES, Tail};
use super::view::View;
use crate::core::reader_memory::Pools;
use crate::table::Table;
use holdfast_acl::{UserId, Users};
use holdfast_engine::{Cause, Effects, key_slot};
use holdfast_feed::{Batch, Body, Position, Record, ShardSlots, Start, Tag};
use holdfast_ids::{JobId, NodeId, ShardId, SlotRanges};
use holdfast_resp::Proto;
use holdfast_slot_migration::SlotRecord;
use std::sync::Arc;

const SHARD: ShardId = ShardId([1; 20]);

/// Returns two records with four visible effects each. The slot of `hidden` is being imported.
fn batch() -> Batch {
    let mut fx = Effects::new();
    fx.set_enabled(true);
    fx.propagate(2, &[b"SET", b"a", &[b'v'; 5000]]);
    fx.begin_unit();
    fx.propagate(2, &[b"DEL", b"b"]);
    fx.note_cause(Cause::Expiry);
    fx.propagate(1, &[b"PING", b"RESULT"]);
    fx.propagate(1, &[b"INCR", b"b"]);
    fx.end_unit();
    fx.propagate(1, &[b"DEL", b"c"]);
    fx.note_cause(Cause::Eviction);
    fx.propagate(1, &[b"LOADKEYS", b"hidden"]);
    fx.propagate(1, &[b"INCR", b"hidden"]);
    let record = |index| Record {
        index,
        tag: Tag(7),
        time_ms: None,
        causes: causes::encode(fx.causes()),
        body: Body::Effects(fx.bytes().to_vec().into()),
    };
    let mut slots = ShardSlots::new(SHARD);
    let stage = SlotRecord::Stage {
        job: JobId([2; 20]),
        slots: SlotRanges::single(key_slot(b"hidden")),
        source: ShardId([3; 20]),
        source_node: NodeId([3; 20]),
        epochs: Default::default(),
    };
    slots.apply(&stage).unwrap();
    Batch {
        slots: Arc::new(slots),
        records: vec![record(5), record(6)],
        next: Position::after(SHARD, 6, Tag(7)),
        has_more: false,
        complete_ms: None,
        clocks: Vec::new(),
    }
}

/// Returns the entries one by one, with their IDs.
fn entries(start: Start, budget: usize) -> Vec<(Position, String)> {
    let table = Table::shared();
    let users = Users::new(table, true);
    let view = View {
        user: users.default_user(),
        table,
        databases: 16,
    };
    let mut batch = batch();
    batch
        .records
        .retain(|it| !matches!(start, Start::At(at) if it.end(SHARD) <= at));
    let (mut cursor, mut entries) = (
        Cursor::new(batch, Pools::default().ordinary.charge(0), start, true),
        Vec::new(),
    );
    while !cursor.is_done() {
        let page = cursor.step(&view, PageLimit::of_entries(1), &mut { budget });
        if !page.is_empty() {
            let (_, reply, _) = page.into_reply(b"name", Proto::Resp2);
            entries.push((
                cursor.delivered().unwrap(),
                String::from_utf8(reply).unwrap(),
            ));
        }
    }
    entries
}

#[test]
fn only_changes_to_visible_slots_are_entries() {
    let all = entries(Start::First, 100);
    let expected = [
        (1, "write"),
        (3, "expire"),
        (7, "write"),
        (Position::END, "evict"),
    ]
    .repeat(2);
    assert_eq!(all.len(), expected.len());
    for ((id, text), (place, event)) in all.iter().zip(expected) {
        assert!(id.place == place && text.contains(event), "{id} {text}");
    }
}

#[test]
fn a_reader_resumes_after_any_entry_with_any_budget() {
    let all = entries(Start::First, 100);
    for (i, (id, _)) in all.iter().enumerate() {
        for budget in 1..5 {
            assert_eq!(entries(Start::At(*id), budget), all[i + 1..]);
        }
    }
}

#[test]
fn only_a_partly_scanned_command_needs_memory_for_its_arguments() {
    const COUNT: usize = 50_000;
    let table = Table::shared();
    let users = Users::new(table, true);
    let view = View {
        user: users.default_user(),
        table,
        databases: 16,
    };
    let mut argv: Vec<&[u8]> = vec![b"RPUSH", b"list"];
    argv.resize(COUNT, b"x");
    let mut effects = Vec::new();
    holdfast_resp::write::command(&mut effects, &argv);
    let mut batch = batch();
    batch.records.truncate(1);
    batch.records[0].body = Body::Effects(effects.into());
    let charge = Pools::default().ordinary.charge(0);
    let mut cursor = Cursor::new(batch, charge, Start::First, true);
    let mut needs = vec![cursor.argument_bytes()];
    while !cursor.is_done() {
        cursor.step(&view, PageLimit::of_entries(1), &mut 1);
        needs.push(cursor.argument_bytes());
    }
    assert!(matches!(needs[..], [0, .., 0, 0]), "{needs:?}");
    let peak = needs.into_iter().max().unwrap();
    assert!((64 * COUNT..128 * COUNT).contains(&peak), "{peak}");
}

#[test]
fn a_kept_cursor_skips_what_its_reader_received_from_another_node() {
    let table = Table::shared();
    let users = Users::new(table, true);
    let view = View {
        user: users.default_user(),
        table,
        databases: 16,
    };
    let (all, rights) = (entries(Start::First, 100), (UserId::DEFAULT, 0));
    for (left, resumed) in (0..4).flat_map(|left| (left..4).map(move |it| (left, it))) {
        let charge = Pools::default().ordinary.charge(0);
        let mut cursor = Box::new(Cursor::new(batch(), charge, Start::First, true));
        cursor.step(&view, PageLimit::of_entries(left + 1), &mut 1000);
        let mut kept = KeptCursors::default();
        kept.insert(cursor, rights, 0);
        let mut cursor = kept.take(all[resumed].0, rights).unwrap();
        for (_, expected) in &all[resumed + 1..] {
            let page = cursor.step(&view, PageLimit::of_entries(1), &mut 1000);
            assert_eq!(
                page.into_reply(b"name", Proto::Resp2).1,
                expected.as_bytes()
            );
        }
    }
}

#[test]
fn a_command_with_many_arguments_is_parsed_and_encoded_in_steps() {
    const ARGC: usize = 200_000;
    let table = Table::shared();
    let users = Users::new(table, true);
    let view = View {
        user: users.default_user(),
        table,
        databases: 16,
    };
    let command = format!(
        "*{}\r\n$5\r\nRPUSH\r\n{}",
        ARGC + 1,
        "$1\r\na\r\n".repeat(ARGC)
    );
    let mut batch = batch();
    batch.records[0].body = Body::Effects(command.into());
    let mut cursor = Cursor::new(
        batch,
        Pools::default().ordinary.charge(0),
        Start::First,
        false,
    );
    let pages = std::iter::repeat_with(|| {
        cursor.step(&view, PageLimit::of_entries(1), &mut { STEP_COMMANDS })
    });
    let (scans, mut page) = pages.enumerate().find(|(_, it)| !it.is_empty()).unwrap();
    let copies = (0..100).take_while(|_| !page.copy_step()).count();
    assert!(scans >= 3 && copies >= 10, "{scans} {copies}");
    let names = (1..=ARGC).map(|i| format!("arg{i}")).chain(["key".into()]);
    let fields: Vec<_> = names
        .map(|it| format!("${}\r\n{it}\r\n$1\r\na\r\n", it.len()))
        .collect();
    let (_, reply, charge) = page.into_reply(b"name", Proto::Resp2);
    assert!(reply.ends_with(fields.concat().as_bytes()) && charge.bytes() >= reply.capacity());
}

#[test]
fn a_cursor_that_starves_others_is_kept_for_one_turn() {
    let (pool, rights) = (Pools::default().large, (UserId::DEFAULT, 0));
    let at = Position::after(SHARD, 4, Tag(7));
    // Returns when a reader that calls at this interval loses its cursor.
    let lost_ms = |mib: usize, interval_ms: u64| {
        let mut kept = KeptCursors::default();
        let cursor = Cursor::new(batch(), pool.charge(mib << 20), Start::At(at), false);
        kept.insert(Box::new(cursor), rights, 0);
        assert!(kept.take(at, (rights.0, 1)).is_none() && kept.take(at.at(1), rights).is_none());
        (1..1000).map(|i| i * interval_ms).find(|&now_ms| {
            kept.expire(now_ms);
            let Some(cursor) = kept.take(at, rights) else {
                return true;
            };
            kept.insert(cursor, rights, now_ms);
            false
        })
    };
    assert_eq!(lost_ms(40, IDLE_MS), None);
    assert_eq!(lost_ms(1, IDLE_MS), Some(IDLE_MS));
    let _starved = pool.starve();
    assert_eq!(lost_ms(40, 100), Some(40 * TURN_MS_PER_MIB));
    assert_eq!(lost_ms(80, 100), Some(80 * TURN_MS_PER_MIB));
    assert_eq!(lost_ms(80, IDLE_MS), Some(IDLE_MS));
}

#[test]
fn the_tail_serves_only_complete_runs_of_its_own_history() {
    let (mut tail, pool, batch) = (Tail::default(), Pools::default().ordinary, batch());
    let end = |index| Position::after(SHARD, index, Tag(7));
    let push = |tail: &mut Tail, index| {
        tail.push(
            Record {
                index,
                ..batch.records[0].clone()
            },
            &batch.slots,
        )
    };
    let read = |tail: &Tail, start, applied| {
        let (batch, _) = tail.read(start, end(applied), &pool)?;
        Some(Vec::from_iter(batch.records.iter().map(|it| it.index)))
    };
    tail.renew(0);
    // Entry 3 is not a write.
    for index in [1, 2, 4, 5, 6] {
        push(&mut tail, index);
    }
    assert_eq!(read(&tail, end(4), 6).unwrap(), [5, 6]);
    assert_eq!(read(&tail, end(6).at(1), 6).unwrap(), [6]);
    let foreign = Position::after(SHARD, 5, Tag(8));
    for start in [end(2), end(3), end(4).at(1), end(6), end(7), foreign] {
        assert_eq!(read(&tail, start, 6), None, "{start}");
    }
    assert_eq!(read(&tail, end(5), 7), None);

    let last = 6 + TAIL_BYTES as u64 / 5000;
    (7..=last).for_each(|index| push(&mut tail, index));
    assert_eq!(read(&tail, end(5), last), None);
    assert_eq!(read(&tail, end(last - 1), last).unwrap(), [last]);
    tail.expire(KEEP_MS);
    assert_eq!(read(&tail, end(last - 1), last), None);
}
