//! Tests when a member may use another member's copy of a key that it cannot read.

use super::Test;
use crate::durability::patch::{Patch, PatchReader};
use crate::durability::snapshot::SnapshotStep;
use crate::durability::{apply_committed, replica, report_damage};
use crate::journal::quorum::{GroupCell, QuorumJournal};
use crate::requests::{AdvanceValueRepair, BeginPatch, NextDamaged, RequestValues, StepPatch};
use holdfast_engine::repair::lost_segment;
use holdfast_engine::tier::{ColdRef, Summary};
use holdfast_ids::{MemberId, ShardId, ShardRole};
use holdfast_raft_log::Committed;
use holdfast_resp::write;
use holdfast_shard::entry::{Body, Entry, Level};
use holdfast_shard::replica::Replica;
use holdfast_slot_migration::ShardSlots;

struct Member(Test, GroupCell);

impl Member {
    fn new() -> Member {
        let (mut t, group) = (Test::new(false), GroupCell::default());
        let replica = Replica::new(MemberId([1; 20]), ShardSlots::new(ShardId([3; 20])));
        t.ex.set_journal(QuorumJournal::new(replica, group.clone()).into());
        t.ex.on_role(ShardRole::Replica, 1);
        let mut member = Member(t, group);
        member.apply("SET k v PXAT 99999999999999;SET other w;SELECT 1;SET k second");
        member
    }

    fn damaged() -> Member {
        let mut member = Member::new();
        let cold = ColdRef {
            segment: lost_segment(),
            offset: 0,
            len: 1,
            summary: Summary::default(),
        };
        member.0.ex.core.engine.load_cold_key(0, b"k", None, &cold);
        member
    }

    /// Applies one entry with the commands between semicolons.
    fn apply(&mut self, commands: &str) {
        let mut effects = Vec::new();
        for command in commands.split(';') {
            let words: Vec<_> = command.split(' ').map(str::as_bytes).collect();
            write::command(&mut effects, &words[..]);
        }
        let replica = replica(&mut self.0.ex).unwrap();
        let entry = Entry::new(replica.position().0, Body::Effects(effects.into()));
        let entry = Committed {
            index: replica.last_applied().map_or(1, |it| it.index + 1),
            term: 1,
            leader: MemberId([2; 20]),
            payload: entry.encode(Level::FIRST).ok(),
        };
        assert!(apply_committed(&mut self.0.ex, [entry].into()).is_plain());
    }

    /// Requests all unreadable keys from `supplier`.
    fn fetch(&mut self, Member(supplier, group): &mut Member) -> Patch {
        for (db, key) in [(0, "k"), (1, "k"), (2, "k"), (0, "other"), (2, "other")] {
            assert!(report_damage(&mut self.0.ex, db, key.as_bytes()));
        }
        self.0.request(NextDamaged(self.1.clone()));
        let request = self
            .0
            .request(RequestValues(self.1.clone()))
            .flatten()
            .unwrap();
        let names = request.keys.iter().map(|it| it[..].into()).collect();
        let id = supplier.request(BeginPatch(group.clone(), names, request.applied));
        let (id, mut reader) = (
            id.unwrap().unwrap(),
            PatchReader::new(self.0.ex.core.new_engine()),
        );
        loop {
            match supplier.request(StepPatch(id)) {
                SnapshotStep::Bytes(bytes) => reader.feed(&bytes, 0).unwrap(),
                SnapshotStep::Done(bytes, ..) => {
                    reader.feed(&bytes, 0).unwrap();
                    return reader.finish().unwrap();
                }
                other => panic!("{other:?}"),
            }
        }
    }

    fn offer(&mut self, patch: Patch) -> Option<bool> {
        self.0
            .request(AdvanceValueRepair(self.1.clone(), Some(Box::new(patch))))
            .unwrap()
    }

    fn digest(&self) -> Option<[u8; 20]> {
        self.0.ex.core.engine.try_digest().ok()
    }
}

#[test]
fn all_keys_that_depend_on_an_unreadable_value_are_repaired() {
    for commands in [
        "APPEND k 1",
        "RENAME k other",
        "COPY k other DB 2",
        "MOVE k 2;SELECT 1;MOVE k 0",
        "RENAME k other;DEL other;MSETNX k 1 other 2",
        "SET k new KEEPTTL",
        "SWAPDB 0 1",
    ] {
        let (mut member, mut supplier) = (Member::damaged(), Member::new());
        member.apply(commands);
        supplier.apply(commands);
        let patch = member.fetch(&mut supplier);
        assert_eq!(member.offer(patch), Some(false));
        assert_eq!(member.digest(), supplier.digest(), "{commands}");
    }
}

#[test]
fn a_patch_from_ahead_waits_for_its_entry() {
    let (mut member, mut supplier) = (Member::damaged(), Member::new());
    supplier.apply("APPEND k 1");
    let patch = member.fetch(&mut supplier);
    assert_eq!((member.offer(patch), member.digest()), (None, None));
    member.apply("APPEND k 1");
    assert_eq!(member.digest(), supplier.digest());
}

#[test]
fn a_patch_from_behind_repairs_only_unchanged_keys() {
    for (commands, is_outrun) in [
        ("APPEND other 1", false),
        ("SET k new", false),
        ("APPEND k 1", true),
        ("SWAPDB 0 1", true),
    ] {
        let (mut member, mut supplier) = (Member::damaged(), Member::new());
        supplier.apply(commands);
        let patch = member.fetch(&mut supplier);
        supplier.apply(commands);
        member.apply(commands);
        member.apply(commands);
        assert_eq!(member.offer(patch), Some(is_outrun), "{commands}");
        assert_eq!(member.digest(), supplier.digest().filter(|_| !is_outrun));
    }
}

/// Otherwise a node with much damage that no member can repair would do little else.
#[test]
fn the_pause_after_a_pass_grows_with_its_work() {
    let pause_ms = |keys: u32| {
        let mut member = Member::damaged();
        let Member(t, group) = &mut member;
        let cold = t.ex.core.engine.cold_key(0, b"k").unwrap().cold;
        for key in (0..keys).map(u32::to_be_bytes) {
            t.ex.core.engine.load_cold_key(0, &key, None, &cold);
        }
        let mut has_work = |ms| {
            t.pass(ms);
            t.ex.snapshot.damage.tick(&t.ex.core);
            t.request(NextDamaged(group.clone())).flatten().is_some()
        };
        assert!(has_work(0));
        while has_work(0) {}
        let mut times_ms = (10..60_000).step_by(10);
        times_ms.find(|_| has_work(10)).expect("another pass")
    };
    let (short, long) = (pause_ms(0), pause_ms(10_000));
    assert!(short >= 1000 && long > short + 200, "{short}, {long} ms");
}
