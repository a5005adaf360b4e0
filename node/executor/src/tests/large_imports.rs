//! Tests of imported keys that another thread decodes.

use super::Test;
use super::large_write::{UnitJournal, commit_all_parts, journal};
use crate::connection::{Close, ConnId};
use crate::core::host::{FileJob, Host};
use crate::durability::apply_committed;
use crate::durability::large_writes::expire_large_writes;
use crate::journal::AnyJournal;
use crate::journal::quorum::QuorumJournal;
use holdfast_engine::{BadPayload, KEYS_EFFECT, StrValue, Value, ValueCodec, ValueRef, key_slot};
use holdfast_ids::{JobId, MemberId, ShardId, SlotRanges};
use holdfast_raft_log::Committed;
use holdfast_rdb::KeyChunk;
use holdfast_shard::entry::{Body, Entry, Level};
use holdfast_shard::replica::Replica;
use holdfast_shard::unit::Piece;
use holdfast_slot_migration::ShardSlots;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// A host whose jobs the test runs. As a codec, it keeps the executor from decoding anything.
#[derive(Clone, Default)]
struct Jobs(Arc<Mutex<Vec<FileJob>>>);

impl Jobs {
    fn install(t: &mut Test) -> Jobs {
        let jobs = Jobs::default();
        t.ex.core.host = Box::new(jobs.clone());
        t.ex.core.engine.set_codec(Box::new(jobs.clone()));
        jobs
    }

    fn run(&self) {
        let jobs = std::mem::take(&mut *self.0.lock().unwrap());
        assert!(!jobs.is_empty());
        jobs.into_iter().for_each(|job| job(self));
    }
}

impl Host for Jobs {
    fn sleep(&self, _: Duration) {}

    fn memory(&self) -> (u64, u64) {
        (0, 0)
    }

    fn cpu_seconds(&self) -> (f64, f64) {
        (0.0, 0.0)
    }

    fn seed(&self) -> u64 {
        7
    }

    fn has_file_threads(&self) -> bool {
        true
    }

    fn spawn_decoding(&self, job: FileJob) {
        self.0.lock().unwrap().push(job);
    }
}

impl ValueCodec for Jobs {
    fn dump(&self, _: ValueRef<'_>) -> Vec<u8> {
        Vec::new()
    }

    fn load(&self, _: &[u8]) -> Result<Value, BadPayload> {
        Err(BadPayload::VersionOrChecksum)
    }
}

fn command() -> Vec<u8> {
    let (mut chunk, mut command) = (KeyChunk::default(), Vec::new());
    chunk.push(
        b"k",
        None,
        Value::Str(StrValue::new(&b"v".repeat(3 << 20))).as_ref(),
    );
    holdfast_resp::write::command(&mut command, &[KEYS_EFFECT, chunk.as_bytes()]);
    command
}

/// Returns a target that has decoded `command`, and the link, on which the key `{k}2` follows.
fn target_after(command: &[u8]) -> (Test, ConnId) {
    let mut t = Test::with(
        true,
        &[("cluster-enabled", "yes"), ("durability", "quorum")],
    );
    let (link, slots) = (t.connect(), SlotRanges::single(key_slot(b"k")));
    t.take_leadership(Some(ShardSlots::new(ShardId([2; 20]))));
    assert!(crate::migration::begin_import(
        &mut t.ex,
        link,
        JobId([1; 20]),
        &slots
    ));
    t.ex.core.shard.journal = AnyJournal::Mock(Box::<UnitJournal>::default());
    let jobs = Jobs::install(&mut t);
    t.send_bytes(link, command);
    t.send(link, "SET {k}2 v\n");
    jobs.run();
    t.drive(3, 1);
    (t, link)
}

fn logging_target() -> (Test, ConnId) {
    let (mut t, link) = target_after(&command());
    assert!(!journal(&mut t).proposed.is_empty());
    assert!(!t.ex.core.key_exists(0, b"k") && !t.ex.core.key_exists(0, b"{k}2"));
    (t, link)
}

#[test]
fn a_target_neither_decodes_nor_copies_a_large_key() {
    let (mut t, _) = logging_target();
    commit_all_parts(&mut t);
    assert!(t.ex.core.key_exists(0, b"k"));
    let (effects, inline_bytes) = &journal(&mut t).entries[0];
    assert!(effects.ends_with(&command()) && *inline_bytes < 100);
}

#[test]
fn an_import_ends_if_a_large_key_cannot_be_logged() {
    let (mut t, link) = logging_target();
    expire_large_writes(&mut t.ex, 0);
    assert!(
        t.ex.core
            .conns
            .get(link)
            .is_none_or(|c| c.close == Close::Now)
    );
    assert!(!t.ex.core.key_exists(0, b"{k}2"));
}

#[test]
fn a_follower_returns_an_entry_until_its_key_is_decoded() {
    let mut t = Test::new(false);
    let replica = Replica::new(MemberId([1; 20]), ShardSlots::new(ShardId([9; 20])));
    t.ex.set_journal(QuorumJournal::new(replica, Default::default()).into());
    let jobs = Jobs::install(&mut t);
    let effects = [&b"*2\r\n$6\r\nSELECT\r\n$1\r\n1\r\n"[..], &command()[..]].concat();
    let (unit, len) = (1, effects.len() as u64);
    let (content, pieces) = (effects.into(), vec![Piece::Logged { from: 0, len }]);
    let bodies = [Body::Part { unit, content }, Body::Unit { unit, pieces }];
    let entries = (1..).zip(bodies).map(|(index, body)| Committed {
        index,
        term: 1,
        leader: MemberId([2; 20]),
        payload: Entry::new(0, body).encode(Level::NEWEST).ok(),
    });
    let done = apply_committed(&mut t.ex, entries.collect());
    let done = apply_committed(&mut t.ex, done.rest);
    assert!(done.must_wait && done.rest.len() == 1);
    jobs.run();
    assert!(apply_committed(&mut t.ex, done.rest).is_plain());
    assert!(t.ex.core.engine.stored(1, b"k").is_some());
}

#[test]
fn a_chunk_that_cannot_be_decoded_is_not_logged() {
    let (chunk, mut command) = (vec![100_u8; 3 << 20], Vec::new());
    holdfast_resp::write::command(&mut command, &[KEYS_EFFECT, &chunk[..]]);
    let (mut t, _) = target_after(&command);
    assert!(journal(&mut t).proposed.is_empty());
    assert!(!t.ex.core.key_exists(0, b"{k}2"));
}
