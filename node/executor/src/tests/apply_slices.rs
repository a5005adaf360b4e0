//! Tests of how a follower divides a batch of entries.

use super::Test;
use crate::durability::slices::Slices;
use crate::durability::{apply_committed, take_leadership};
use crate::journal::quorum::QuorumJournal;
use holdfast_ids::{MemberId, NodeId, ShardId};
use holdfast_raft_log::{Committed, Leadership};
use holdfast_shard::entry::{Body, Entry, Level};
use holdfast_shard::replica::Replica;
use holdfast_slot_migration::ShardSlots;

/// Takes more than one slice, at one read of the fake clock per entry.
const ENTRIES: u64 = 21_000;

#[test]
fn a_follower_returns_the_entries_that_exceed_its_slice() {
    let mut t = Test::new(false);
    let replica = Replica::new(MemberId([1; 20]), ShardSlots::new(ShardId([9; 20])));
    t.ex.set_journal(QuorumJournal::new(replica, Default::default()).into());
    let (leader, term) = (MemberId([2; 20]), 1);
    take_leadership(
        &mut t.ex,
        Leadership::Follower {
            leader: Some(NodeId([2; 20])),
            term,
        },
    );
    t.slice_scripts();
    let push = b"*3\r\n$5\r\nRPUSH\r\n$1\r\nl\r\n$1\r\nv\r\n";
    let entries = (0..ENTRIES).map(|n| {
        let entry = Entry::new(n * push.len() as u64, Body::Effects(push[..].into()));
        let (index, payload) = (n + 1, entry.encode(Level::FIRST).ok());
        Committed {
            index,
            term,
            leader,
            payload,
        }
    });
    let mut done = apply_committed(&mut t.ex, entries.collect());
    assert!(!done.rest.is_empty());
    while !done.rest.is_empty() {
        assert!(done.fault.is_none() && !done.has_diverged);
        done = apply_committed(&mut t.ex, done.rest);
    }
    let (list, _) = t.ex.core.engine.resident(0, b"l").unwrap();
    assert_eq!(list.elements() as u64, ENTRIES);
}

#[test]
fn a_slice_outlasts_the_other_work_before_it() {
    let mut slices = Slices::default();
    slices.on_end(1_000_000, 0, true);
    assert!(slices.length_ns(1_000_100, 1) < 5_000_000);
    assert!(slices.length_ns(1_050_000, 100) > 50_000_000);
}

#[test]
fn only_long_turns_lengthen_the_first_slice_of_a_batch() {
    let slices = Slices::default();
    assert!(slices.length_ns(10_000_000, 100_000) < 5_000_000);
    assert!(slices.length_ns(100_000, 2) > 100_000_000);
}
