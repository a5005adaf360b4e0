//! Tests of keys that a shard holds in slots that it does not own.

use super::{leader_of, leader_with_an_open_slot};
use crate::migration::held::{DropStep, Reason, begin_held_export, export_held_step};
use crate::requests::DropForeign;
use holdfast_engine::{SlotFilter, key_slot};
use holdfast_ids::{JobId, NodeId, ShardId, SlotRanges};
use holdfast_rdb::{DumpCodec, RdbSink, RdbVersion};
use holdfast_slot_migration::{ShardSlots, SlotError, SlotRecord};

/// Keys in a slot that the shard does not own can be listed and dropped. A restore can leave such
/// keys, and they prevent the slot from being migrated here.
#[test]
fn keys_of_a_slot_that_the_shard_does_not_own_are_listed_and_dropped() {
    let mut t = leader_with_an_open_slot();
    let foreign = key_slot(b"c");
    for key in [b"a", b"b", b"c"] {
        assert!(t.ex.core.execute_quietly(0, &[b"SET", key, b"v"]));
    }
    t.ex.flush_effects();
    let logged = t.ex.core.shard.journal.position();

    let held = t.ex.held_slots().expect("all is in memory");
    assert_eq!(held.len(), 1, "{held:?}");
    assert_eq!((held[0].reason, held[0].keys), (Reason::Foreign, 1));
    assert_eq!(held[0].slots, SlotRanges::single(foreign));
    let all = SlotRanges::all();
    let step = t.request(DropForeign(all.clone(), 0));
    let next = foreign + 1;
    assert!(matches!(step, DropStep::Dropped { next: n, .. } if n == next));
    let left = [b"a", b"b", b"c"].map(|key| t.ex.core.key_exists(0, key));
    assert_eq!(left, [true, true, false]);
    assert!(
        t.ex.core.shard.journal.position() > logged,
        "others hear of it"
    );
    assert!(t.ex.held_slots().is_some_and(|held| held.is_empty()));
    // `drop_foreign` logs a record after its deletions, and cannot continue until that record is
    // committed.
    assert_eq!(t.request(DropForeign(all.clone(), next)), DropStep::Later);
}

/// A manual slot migration ends with `CLUSTER SETSLOT … NODE`, which claims the slot. If that claim
/// is aborted, the keys imported so far remain here. An operator may delete them, but only once the
/// claim has ended and the slot is no longer importing.
#[test]
fn keys_of_a_claim_can_be_dropped_once_it_is_over_and_their_slot_is_closed() {
    let (job, slot) = (JobId([1; 20]), key_slot(b"b"));
    let (source, node) = (ShardId([3; 20]), NodeId([3; 20]));
    let slots = SlotRanges::single(slot);
    let claim = SlotRecord::Claim {
        job,
        slots: slots.clone(),
        source,
        epochs: ShardSlots::new(source).epochs_of(&slots),
    };
    let begun = [SlotRecord::SetImporting { slot, node }, claim];
    let ended = [SlotRecord::SetStable { slot }, SlotRecord::Abort { job }];
    for is_over in [false, true] {
        let mut shard = ShardSlots::new(ShardId([9; 20]));
        for record in begun.iter().chain(ended.iter().filter(|_| is_over)) {
            assert!(shard.apply(record).is_ok());
        }
        let mut t = leader_of(shard);
        assert!(t.ex.core.execute_quietly(0, &[b"SET", b"b", b"v"]));
        let held = t.ex.held_slots().expect("all is in memory");
        let reason = match is_over {
            true => Reason::Foreign,
            false => Reason::InDoubt,
        };
        assert_eq!((held.len(), held[0].reason, held[0].keys), (1, reason, 1));
        let step = t.request(DropForeign(slots.clone(), 0));
        assert_eq!(matches!(step, DropStep::Dropped { .. }), is_over);
        assert_eq!(t.ex.core.key_exists(0, b"b"), !is_over);
    }
}

/// Held keys are keys that a shard keeps hidden because it does not own their slots. They cannot be
/// listed or exported while the node is rebuilding its data. Otherwise an operator could export an
/// empty file as a backup, and then delete the keys.
#[test]
fn held_keys_are_neither_listed_nor_exported_while_memory_is_rebuilt() {
    let mut t = leader_with_an_open_slot();
    assert!(t.ex.core.execute_quietly(0, &[b"SET", b"c", b"v"]));
    let slots = SlotRanges::single(key_slot(b"c"));
    let sink = || RdbSink::new(RdbVersion::V11);
    let id = begin_held_export(&mut t.ex.core, &slots, sink());
    let id = id.expect("all is in memory");

    let empty = t.ex.core.empty_engine(Box::new(DumpCodec::default()));
    drop(crate::durability::drop_state(&mut t.ex, empty));
    assert!(t.ex.held_slots().is_none());
    assert!(begin_held_export(&mut t.ex.core, &slots, sink()).is_none());
    // The old export must stay invalid even if another snapshot has started by now.
    let all = SlotFilter::All;
    t.ex.core.engine.snapshot_begin(all, Box::new(sink()));
    assert!(export_held_step(&mut t.ex.core, id).is_none());
}

/// A slot with many keys is deleted incrementally. Otherwise clients would be blocked for the whole
/// deletion.
#[test]
fn a_slot_with_many_keys_is_not_dropped_in_one_go() {
    let mut t = leader_with_an_open_slot();
    let slot = key_slot(b"c");
    for n in 0..1001 {
        let key = format!("{{c}}{n}");
        assert!(
            t.ex.core
                .execute_quietly(0, &[b"SET", key.as_bytes(), b"v"])
        );
    }
    let step = t.request(DropForeign(SlotRanges::all(), 0));
    assert!(matches!(step, DropStep::Dropped { next, .. } if next == slot));
    assert_eq!(t.ex.core.engine.slot_count(slot), 1);
}

/// Starting an import deletes any existing keys in its slots, so it is refused if there are some.
/// The error distinguishes keys of an unfinished manual migration from leftover keys in an unowned
/// slot, because only the latter appear in the operator's list of held keys.
#[test]
fn a_migration_to_a_slot_with_keys_is_told_why_they_are_there() {
    let mut t = leader_with_an_open_slot();
    for key in [b"b", b"c"] {
        assert!(t.ex.core.execute_quietly(0, &[b"SET", key, b"v"]));
    }
    let [open, foreign] = [b"b", b"c"].map(|key| key_slot(key));
    let reasons = [SlotError::Open(open), SlotError::HoldsKeys(foreign)];
    for (slot, why) in [open, foreign].into_iter().zip(reasons) {
        let slots = SlotRanges::single(slot);
        let stage = SlotRecord::Stage {
            job: JobId([1; 20]),
            source: ShardId([2; 20]),
            source_node: NodeId([3; 20]),
            epochs: ShardSlots::new(ShardId([2; 20])).epochs_of(&slots),
            slots,
        };
        assert_eq!(crate::migration::propose_stage(&mut t.ex, stage), Some(why));
    }
}
