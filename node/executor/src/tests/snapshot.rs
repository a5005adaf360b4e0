//! Tests of snapshots: what they wait for, and what they must not include.

use super::Test;
use super::memory_room::Tight;
use crate::connection::State;
use crate::core::files::{RdbOut, SaveRequest};
use crate::core::host::Host;
use crate::durability::repair::{Repair, RepairStep};
use crate::durability::snapshot::SnapshotStep;
use crate::journal::JournalPos;
use crate::journal::quorum::QuorumJournal;
use crate::migration::exec::Flow;
use crate::migration::stream::KeyForm;
use crate::persistence::rdb::save::is_full;
use crate::replication::replica::Stage;
use holdfast_engine::derived::MemoryGauge;
use holdfast_engine::{SlotFilter, SnapshotProgress, StrValue, Value, key_slot};
use holdfast_ids::{JobId, MemberId, ShardId, SlotRanges};
use holdfast_raft_log::{Committed, EntryId, Leadership as LogLeadership, LeadershipId};
use holdfast_rdb::{Draft, RdbSink, RdbVersion};
use holdfast_resp::write;
use holdfast_shard::entry::{Body, Entry, Level};
use holdfast_shard::replica::Replica;
use holdfast_slot_migration::ShardSlots;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A host whose CPU clock advances by `look_us` on every read, and whose files are discarded.
#[derive(Default)]
struct SlowHost {
    look_us: u64,
    /// Whether the disk accepts no data.
    is_stuck: bool,
    /// Whether the disk accepts data only on every other attempt.
    is_slow: bool,
    passed_us: AtomicU64,
    /// Memory in use in addition to the engine's own.
    used_memory: Arc<AtomicU64>,
}

impl Host for SlowHost {
    fn sleep(&self, _: Duration) {}

    fn memory(&self) -> (u64, u64) {
        (0, 0)
    }

    fn cpu_seconds(&self) -> (f64, f64) {
        (0.0, 0.0)
    }

    fn used_memory(&self) -> u64 {
        self.used_memory.load(Ordering::Relaxed)
    }

    fn make_dir(&self, _: &Path) -> std::io::Result<()> {
        Ok(())
    }

    fn thread_cpu_us(&self) -> u64 {
        self.passed_us.fetch_add(self.look_us, Ordering::Relaxed)
    }

    fn create_rdb(&self, _: SaveRequest) -> std::io::Result<Box<dyn RdbOut>> {
        Ok(Box::new(Nowhere {
            is_stuck: self.is_stuck,
            is_slow: self.is_slow,
            has_refused: false,
        }))
    }

    fn seed(&self) -> u64 {
        7
    }
}

/// An RDB output that discards its data.
struct Nowhere {
    is_stuck: bool,
    is_slow: bool,
    has_refused: bool,
}

impl RdbOut for Nowhere {
    fn offer(&mut self, draft: Draft) -> Result<(), Draft> {
        self.has_refused = self.is_stuck || self.is_slow && !self.has_refused;
        match self.has_refused {
            true => Err(draft),
            false => Ok(()),
        }
    }

    fn give(&mut self, _: Draft) {}

    fn finish(&mut self) {}

    fn outcome(&mut self) -> Option<Result<(), String>> {
        None
    }

    fn wait(&mut self) -> Result<(), String> {
        Ok(())
    }
}

/// Replicas that connect within seconds of each other share one large RDB transfer. Otherwise,
/// after a primary restarts, the last replica would wait for a separate transfer to each of the
/// others.
#[test]
fn replicas_that_come_within_seconds_share_a_long_file() {
    for (gib, is_shared) in [(0, false), (4, true)] {
        let mut t = Test::new(false);
        t.ex.core.host = Box::new(SlowHost {
            used_memory: Arc::new(AtomicU64::new(gib << 30)),
            ..SlowHost::default()
        });
        let replicas = [t.connect(), t.connect()];
        for id in replicas {
            t.send(id, "PSYNC ? -1\n");
            t.pass(900);
        }
        t.pass(5000);
        let are_served = replicas.map(|id| t.read(id).contains("+FULLRESYNC "));
        assert_eq!(are_served, [true, is_shared], "{gib} GiB");
    }
}

/// A replica's delayed RDB transfer must start even if the wall clock is set back, as can happen in
/// a virtual machine.
#[test]
fn a_replica_gets_its_file_although_the_clock_was_put_back() {
    let mut t = Test::new(false);
    t.ex.core.host = Box::new(SlowHost {
        used_memory: Arc::new(AtomicU64::new(4 << 30)),
        ..SlowHost::default()
    });
    let id = t.connect();
    t.send(id, "PSYNC ? -1\n");
    t.pass(0);
    assert!(t.ex.replicas.transfer().is_none());
    t.ex.core.now.unix_us -= 900_000_000;
    crate::replication::primary_turn(&mut t.ex);
    assert!(t.ex.replicas.transfer().is_some());
}

#[test]
fn expiry_effort_enlarges_its_steps() {
    let left_after_one_step = |effort| {
        let mut t = Test::with(false, &[("active-expire-effort", effort)]);
        let id = t.connect();
        for key in 0..1000 {
            t.send(id, &format!("SET {key} v PX 10\n"));
        }
        t.pass(1000);
        1000 - t.ex.core.engine.stats().expired_keys
    };
    assert!(left_after_one_step("10") < left_after_one_step("1"));
}

#[test]
fn overwritten_values_are_freed_as_soon_as_memory_grows() {
    let mut t = Test::new(false);
    let used_memory = Arc::<AtomicU64>::default();
    t.ex.core.host = Box::new(SlowHost {
        used_memory: used_memory.clone(),
        ..SlowHost::default()
    });
    let id = t.connect();
    t.pass(0);
    for (used_kib, pending) in [(500, 1), (1100, 0), (100, 1), (600, 2), (1200, 0)] {
        used_memory.store(used_kib << 10, Ordering::Relaxed);
        let members: String = (0..200).map(|n| format!(" m{n}")).collect();
        t.send(id, &format!("SADD k{members}\nUNLINK k\n"));
        // Each turn frees one value.
        for _ in 0..3 {
            t.pass(0);
        }
        assert_eq!(t.ex.core.engine.pending_free(), pending, "{used_kib}");
    }
}

/// Returns the leader of a durable shard.
fn shard_leader(directives: &[(&str, &str)]) -> Test {
    let mut t = Test::with(false, directives);
    let leader = MemberId([1; 20]);
    let (term, index) = (1, 0);
    let last = EntryId {
        term,
        leader,
        index,
    };
    let shard = ShardSlots::new(ShardId([9; 20]));
    let replica = Replica::restored(leader, shard, JournalPos(0), Some(last));
    let journal = QuorumJournal::new(replica, Default::default());
    t.ex.set_journal(journal.into());
    t.ex.migrate.connect(Box::new(drop));
    let first_index = 1;
    crate::durability::take_leadership(
        &mut t.ex,
        LogLeadership::Leader(LeadershipId { term, first_index }),
    );
    t
}

/// While a snapshot runs, the old value of each overwritten key is kept in memory until it has been
/// written out. Clients must therefore be throttled when the snapshot's disk falls behind, or these
/// values would accumulate without bound.
#[test]
fn clients_of_a_shard_wait_for_the_disk_of_its_snapshot() {
    for hangs in [false, true] {
        let mut t = shard_leader(&[]);
        for n in 0..80 {
            let value = Value::Str(StrValue::new(&vec![b'v'; 1 << 20]));
            let key = format!("k{n}");
            assert!(t.ex.core.engine.load_key(0, key.as_bytes(), None, value));
        }
        assert_eq!(crate::durability::begin_shard_snapshot(&mut t.ex), Some(()));
        let id = t.connect();
        for n in 0..80 {
            t.send(id, &format!("SET k{n} v\n"));
        }
        assert!(!t.ex.takes_input());
        if hangs {
            // The snapshot's disk hangs. The log does not need that disk, so clients resume after a
            // timeout.
            t.pass(2000);
            assert!(t.ex.takes_input());
        }
        while !t.ex.takes_input() {
            let SnapshotStep::Bytes(bytes) = crate::durability::step_shard_snapshot(&mut t.ex)
            else {
                panic!("there is more to take");
            };
            assert!(bytes.len() < 3 << 20, "they are packed while others wait");
            t.pass(1);
        }
    }
}

/// A shard's snapshot pauses while the target of a slot migration is falling behind. Each key that
/// the snapshot visits is also passed to every running migration that still needs it. Continuing
/// would therefore queue keys faster than the target, which is slower than a disk, can take them.
#[test]
fn a_snapshot_of_the_shard_waits_for_the_targets_of_migrations() {
    let mut t = shard_leader(&[("cluster-enabled", "yes")]);
    let value = Value::Str(StrValue::new(b"v"));
    assert!(t.ex.core.engine.load_key(0, b"k", None, value));
    let (slots, flow) = (
        SlotRanges::single(key_slot(b"k")),
        Arc::new(Flow::default()),
    );
    let (out, _sent) = tokio::sync::mpsc::unbounded_channel();
    let job = JobId([1; 20]);
    let begun =
        crate::migration::begin_export(&mut t.ex, job, &slots, KeyForm::Chunks, out, flow.clone());
    assert_eq!(begun, Some(1));
    assert_eq!(crate::durability::begin_shard_snapshot(&mut t.ex), Some(()));
    let mut is_done = || {
        let mut steps = (0..100).map(|_| crate::durability::step_shard_snapshot(&mut t.ex));
        steps.any(|step| matches!(step, SnapshotStep::Done(..)))
    };
    flow.streamed.store(100 << 20, Ordering::Relaxed);
    assert!(!is_done());
    flow.executed.store(100 << 20, Ordering::Relaxed);
    assert!(is_done());
}

/// If a slow slot migration holds up the shard's snapshot for a long time while the log keeps
/// growing, the migration is aborted, because the log cannot be compacted until the snapshot is
/// done. The snapshot cannot simply run ahead: each key that it visits is also passed to the
/// migration, so all of those keys would be queued in memory.
#[test]
fn a_snapshot_of_the_shard_ends_others_that_keep_it_waiting_while_much_is_written() {
    let directives = [
        ("cluster-enabled", "yes"),
        ("raft-log-max-bytes", "1048576"),
    ];
    let mut t = shard_leader(&directives);
    let value = Value::Str(StrValue::new(b"v"));
    assert!(t.ex.core.engine.load_key(0, b"k", None, value));
    let slots = SlotRanges::single(key_slot(b"k"));
    let flow = Arc::new(Flow::default());
    let (out, _sent) = tokio::sync::mpsc::unbounded_channel();
    let job = JobId([1; 20]);
    let begun =
        crate::migration::begin_export(&mut t.ex, job, &slots, KeyForm::Chunks, out, flow.clone());
    assert_eq!(begun, Some(1));
    assert_eq!(crate::durability::begin_shard_snapshot(&mut t.ex), Some(()));
    let is_done = |t: &mut Test| {
        // Simulate a large backlog to the target.
        flow.streamed.store(100 << 20, Ordering::Relaxed);
        let mut steps = (0..100).map(|_| crate::durability::step_shard_snapshot(&mut t.ex));
        steps.any(|step| matches!(step, SnapshotStep::Done(..)))
    };
    let value = vec![b'v'; 1 << 20];
    let write = |t: &mut Test, count: usize| {
        for _ in 0..count {
            assert!(t.ex.core.execute_quietly(0, &[b"SET", b"other", &value]));
            t.ex.flush_effects();
        }
    };
    write(&mut t, 2);
    t.ex.core.now.mono_us += 300_001_000;
    assert!(!is_done(&mut t) && !flow.ended.load(Ordering::Relaxed));
    write(&mut t, 3);
    assert!(is_done(&mut t) && flow.ended.load(Ordering::Relaxed));
}

/// Old values of overwritten keys pile up in memory here only because the shard's own snapshot is
/// written slowly. A concurrent slot migration that is keeping up is not the cause, and must not be
/// aborted.
#[test]
fn a_snapshot_of_the_shard_ends_no_other_one_that_keeps_up() {
    let directives = [
        ("cluster-enabled", "yes"),
        ("raft-log-max-bytes", "1048576"),
    ];
    let mut t = shard_leader(&directives);
    let long = vec![b'v'; 1 << 20];
    let keys: Vec<String> = (0..80).map(|n| format!("k{n}")).collect();
    for key in &keys {
        let value = Value::Str(StrValue::new(&long));
        assert!(t.ex.core.engine.load_key(0, key.as_bytes(), None, value));
    }
    let slots = SlotRanges::single(key_slot(b"other"));
    let flow = Arc::new(Flow::default());
    let (out, _sent) = tokio::sync::mpsc::unbounded_channel();
    let job = JobId([1; 20]);
    let begun =
        crate::migration::begin_export(&mut t.ex, job, &slots, KeyForm::Chunks, out, flow.clone());
    assert_eq!(begun, Some(0));
    assert_eq!(crate::durability::begin_shard_snapshot(&mut t.ex), Some(()));
    let write = |t: &mut Test, key: &str, value: &[u8]| {
        assert!(
            t.ex.core
                .execute_quietly(0, &[b"SET", key.as_bytes(), value])
        );
        t.ex.flush_effects();
    };
    keys.iter().for_each(|key| write(&mut t, key, b"v"));
    (0..5).for_each(|_| write(&mut t, "k0", &long));
    t.ex.core.now.mono_us += 300_001_000;
    assert!(is_full(&t.ex.core));
    let step = crate::durability::step_shard_snapshot(&mut t.ex);
    assert!(matches!(step, SnapshotStep::Bytes(bytes) if !bytes.is_empty()));
    assert!(!flow.ended.load(Ordering::Relaxed));
}

/// A key that is overwritten during a snapshot is saved at that moment, and the scan later skips
/// it. A scan step that finds only such keys must not make the snapshot pause. With millions of
/// keys, those pauses would add up.
#[test]
fn a_snapshot_of_the_shard_does_not_wait_where_it_has_all_keys() {
    let mut t = shard_leader(&[]);
    let keys: Vec<String> = (0..2000).map(|n| format!("k{n}")).collect();
    for key in &keys {
        let value = Value::Str(StrValue::new(b"v"));
        assert!(t.ex.core.engine.load_key(0, key.as_bytes(), None, value));
    }
    assert_eq!(crate::durability::begin_shard_snapshot(&mut t.ex), Some(()));
    for key in &keys {
        assert!(
            t.ex.core
                .execute_quietly(0, &[b"SET", key.as_bytes(), b"w"])
        );
    }
    loop {
        match crate::durability::step_shard_snapshot(&mut t.ex) {
            SnapshotStep::Bytes(_) => {}
            SnapshotStep::Done(..) => return,
            other => panic!("{other:?}"),
        }
    }
}

/// Each key that a save visits is also passed to every other running snapshot, such as a full sync
/// or an append-only file rewrite. Nothing drains their queues during a synchronous save, so these
/// must be kept from growing into a second copy of all data.
#[test]
fn no_other_snapshot_gathers_keys_while_all_are_saved_at_once() {
    for command in ["PSYNC ? -1\n", "BGREWRITEAOF\n"] {
        let (mut t, _) = with_much_on_slow_disk();
        let id = t.connect();
        t.send(id, command);
        t.pass(5000);
        let (transfer, rewriting) = (t.ex.replicas.transfer(), t.ex.aof.rewriting());
        assert!(transfer.is_some() || rewriting.is_some());
        // Save synchronously, as on shutdown.
        assert!(crate::persistence::save_now(&mut t.ex).is_ok());
        assert!(t.ex.core.engine.snapshots_pending() < 8 << 20);
    }
}

/// A synchronous save of a small data set does not abort a replica's RDB transfer. Little data
/// accumulates for the replica, and aborting would restart its sync.
#[test]
fn a_replica_keeps_its_file_while_little_is_saved_at_once() {
    let (mut t, _) = on_slow_disk(8);
    let id = t.connect();
    t.send(id, "PSYNC ? -1\n");
    t.pass(5000);
    assert!(t.ex.replicas.transfer().is_some());
    assert!(crate::persistence::save_now(&mut t.ex).is_ok());
    assert!(t.ex.replicas.transfer().is_some());
}

/// Checks that no snapshot covers an entry that could not be applied. Otherwise the next startup
/// would continue after the snapshot, without that entry's effects.
#[test]
fn no_snapshot_covers_an_entry_that_could_not_be_applied() {
    let mut t = Test::new(false);
    let shard = ShardSlots::new(ShardId([9; 20]));
    let replica = Replica::new(MemberId([1; 20]), shard);
    let journal = QuorumJournal::new(replica, Default::default());
    t.ex.set_journal(journal.into());
    let set = &b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n"[..];
    let unknown = &b"*1\r\n$6\r\nNOSUCH\r\n"[..];
    let entries = [(1, 0, set), (2, set.len() as u64, unknown)];
    for (index, start, effects) in entries {
        let entry = Entry::new(start, Body::Effects(effects.into()));
        let entry = Committed {
            index,
            term: 2,
            leader: MemberId([2; 20]),
            payload: entry.encode(Level::FIRST).ok(),
        };
        t.ex.begin_turn(t.now);
        let done = crate::durability::apply_committed(&mut t.ex, [entry].into());
        t.ex.end_turn();
        let begun = crate::durability::begin_shard_snapshot(&mut t.ex);
        t.ex.snapshot.abort_shard_snapshot(&mut t.ex.core);
        assert_eq!(begun.is_none(), done.fault.is_some(), "entry {index}");
        assert_eq!(done.fault.is_some(), index == 2);
    }
}

/// The work that a background save does per event loop iteration is limited by measured CPU time,
/// not only by the estimated cost of its steps.
#[test]
fn a_turn_of_a_save_ends_when_steps_take_longer_than_thought() {
    let keys_of_a_turn = |look_us| {
        let mut t = Test::new(false);
        t.ex.core.host = Box::new(SlowHost {
            look_us,
            ..SlowHost::default()
        });
        t.ex.persist.enable();
        let id = t.connect();
        let sets: String = (0..5000).map(|i| format!("SET {i} v\n")).collect();
        t.send(id, &sets);
        t.send(id, "BGSAVE\n");
        t.ex.persist.saving().unwrap().keys_done
    };
    let (dear, cheap) = (keys_of_a_turn(301), keys_of_a_turn(0));
    assert!(dear > 0 && 2 * dear < cheap, "{dear}, {cheap} keys");
}

/// Returns a node with 80 keys of 1 MiB and a stuck disk, and its memory usage counter.
fn with_much_on_slow_disk() -> (Test, Arc<AtomicU64>) {
    on_slow_disk(80)
}

/// Like [`with_much_on_slow_disk`], with the given number of keys.
fn on_slow_disk(keys: u32) -> (Test, Arc<AtomicU64>) {
    let mut t = Test::new(false);
    let used_memory = Arc::<AtomicU64>::default();
    t.ex.core.host = Box::new(SlowHost {
        is_stuck: true,
        used_memory: used_memory.clone(),
        ..SlowHost::default()
    });
    t.ex.persist.enable();
    for n in 0..keys {
        let value = Value::Str(StrValue::new(&vec![b'v'; 1 << 20]));
        let key = format!("k{n}");
        assert!(t.ex.core.engine.load_key(0, key.as_bytes(), None, value));
    }
    (t, used_memory)
}

/// Both `BGSAVE` and `BGREWRITEAOF` throttle clients when the disk is slow. Otherwise the
/// overwritten values would accumulate in memory. The stall must also be reported to other nodes.
#[test]
fn clients_wait_for_a_slow_disk_whatever_is_written_there() {
    for command in ["BGSAVE\n", "BGREWRITEAOF\n"] {
        let (mut t, _) = with_much_on_slow_disk();
        let id = t.connect();
        t.send(id, command);
        assert!(t.ex.takes_input() && t.ex.awaits_disk().is_none());
        for n in 0..80 {
            t.send(id, &format!("SET k{n} v\n"));
        }
        assert!(!t.ex.takes_input() && t.ex.awaits_disk().is_some());
    }
}

/// Before a huge value is modified during a save, the snapshot must copy it. The copy is made
/// incrementally and only the writing client waits for it, because copying it at once would block
/// all clients.
#[test]
fn only_the_writer_of_a_huge_value_waits_for_the_snapshot() {
    let mut t = Test::new(false);
    t.ex.core.host = Box::new(SlowHost::default());
    t.ex.persist.enable();
    let value = Value::Str(StrValue::new(&vec![b'v'; 24 << 20]));
    assert!(t.ex.core.engine.load_key(0, b"huge", None, value));
    let (writer, other) = (t.connect(), t.connect());
    t.send(other, "BGSAVE\n");
    t.read(other);
    t.send(writer, "SETRANGE huge 0 w\nPING\n");
    t.send(other, "STRLEN huge\n");
    assert_eq!(t.read(writer), "");
    assert_eq!(t.read(other), ":25165824\n");
    for _ in 0..50 {
        t.pass(0);
    }
    assert_eq!(t.read(writer), ":25165824\n+PONG\n");
}

#[test]
fn a_writer_that_leaves_while_it_waits_for_the_snapshot_loses_no_command() {
    let mut t = Test::new(false);
    t.ex.core.host = Box::new(SlowHost::default());
    t.ex.persist.enable();
    let value = Value::Str(StrValue::new(&vec![b'v'; 24 << 20]));
    assert!(t.ex.core.engine.load_key(0, b"huge", None, value));
    let writer = t.connect();
    t.send(writer, "BGSAVE\n");
    t.send(writer, "SETRANGE huge 0 w\nSET after 1\n");
    t.ex.on_socket_closed(writer);
    assert!(!t.ex.core.key_exists(0, b"after"));
    (0..50).for_each(|_| t.pass(0));
    assert!(t.ex.core.key_exists(0, b"after"));
}

/// Checks that a client that changes a huge value during a save waits only for that value. Many
/// clients may each be changing a different one.
#[test]
fn writer_of_a_huge_value_does_not_wait_for_other_values() {
    let mut t = Test::new(false);
    t.ex.core.host = Box::new(SlowHost::default());
    t.ex.persist.enable();
    for key in [b"a", b"b"] {
        let value = Value::Str(StrValue::new(&vec![b'v'; 24 << 20]));
        assert!(t.ex.core.engine.load_key(0, key, None, value));
    }
    let writers = [t.connect(), t.connect()];
    t.send(writers[0], "BGSAVE\n");
    t.read(writers[0]);
    t.send(writers[0], "SETRANGE a 0 w\n");
    t.send(writers[1], "SETRANGE b 0 w\n");
    let mut answered = Vec::new();
    for _ in 0..50 {
        t.pass(0);
        let answers = writers.map(|id| t.read(id));
        answered.push(answers.iter().filter(|answer| !answer.is_empty()).count());
    }
    answered.retain(|count| *count > 0);
    assert_eq!(answered, [1, 1]);
}

/// A save must progress, without blocking clients, when many values are overwritten while it writes
/// one long value. The overwritten values come after the long one in the file, so waiting for them
/// to be written first would deadlock while memory kept growing.
#[test]
fn a_save_goes_on_although_much_is_overwritten_while_it_is_at_a_long_value() {
    let mut t = Test::new(false);
    t.ex.core.host = Box::new(SlowHost {
        is_slow: true,
        ..SlowHost::default()
    });
    t.ex.persist.enable();
    let mut load = |db, key: &str, bytes| {
        let value = Value::Str(StrValue::new(&vec![b'v'; bytes]));
        assert!(t.ex.core.engine.load_key(db, key.as_bytes(), None, value));
    };
    // Database 0 is saved first.
    load(0, "long", 8 << 20);
    (0..80).for_each(|n| load(1, &format!("k{n}"), 1 << 20));
    let id = t.connect();
    t.send(id, "BGSAVE\n");
    let sets: String = (0..80).map(|n| format!("SET k{n} v\n")).collect();
    t.send(id, &format!("SELECT 1\n{sets}"));
    assert!(t.ex.core.engine.snapshot_file_bytes() > 80 << 20);
    for _ in 0..200 {
        assert!(t.ex.takes_input());
        t.pass(1);
    }
    assert!(t.ex.persist.saving().unwrap().has_all_keys());
}

/// Checks that clients do not wait for a save whose disk hangs. Otherwise a hung disk would stop a
/// node that does not need it for anything else.
#[test]
fn clients_do_not_wait_for_a_save_whose_disk_hangs() {
    let (mut t, _) = with_much_on_slow_disk();
    let id = t.connect();
    t.send(id, "BGSAVE\n");
    // The executor itself is slow for 3 s. That time must not count towards the timeout for a hung
    // disk.
    t.now.mono_us += 3_000_000;
    let pairs: String = (0..80).map(|n| format!(" k{n} v")).collect();
    t.send(id, &format!("MSET{pairs}\n"));
    assert!(!t.ex.takes_input());
    t.pass(2000);
    assert!(t.ex.takes_input() && !is_full(&t.ex.core));
    // No new save starts until this one's writer has finished.
    assert!(t.ex.persist.is_saving());
}

/// A node that has stopped reading input because of a slow disk must resume reading while a script
/// is suspended, so that `SCRIPT KILL` can arrive. Snapshots make no progress during a script, so
/// the backlog would never clear, and other nodes would consider this node failed.
#[test]
fn a_script_can_be_ended_while_the_disk_is_slow() {
    let (mut t, _) = with_much_on_slow_disk();
    let clock = t.slice_scripts();
    let (id, waiting) = (t.connect(), t.connect());
    t.send(waiting, "BLPOP list 1\nEVAL \"while true do end\" 0\n");
    t.send(id, "BGREWRITEAOF\n");
    for n in 0..80 {
        t.send(id, &format!("SET k{n} v\n"));
    }
    assert!(!t.ex.takes_input());
    t.pass(1001);
    assert!(t.ex.scripts.is_paused());
    assert!(t.ex.takes_input() && t.ex.awaits_disk().is_none());
    clock.fetch_add(6_000_000_000, Ordering::Relaxed);
    t.pass(0);
    t.send(id, "SCRIPT KILL\n");
    t.finish_scripts();
    assert!(!t.ex.takes_input());
}

/// A replica does not throttle its clients when a save falls behind. The backlog is caused by the
/// primary's writes, which would continue, so the clients would stay blocked until the save
/// completed.
#[test]
fn clients_of_a_replica_do_not_wait_for_its_disk() {
    let (mut t, _) = with_much_on_slow_disk();
    let id = t.connect();
    t.send(id, "BGSAVE\n");
    crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
    let link = t.ex.upstream.last_link();
    t.ex.upstream.note_link(&t.ex.core, link, Stage::Connected);
    for n in 0..80 {
        let mut set = Vec::new();
        write::command(&mut set, &["SET", &format!("k{n}"), "v"]);
        assert!(crate::replication::apply_stream(&mut t.ex, link, &set).is_some());
        t.pass(0);
    }
    assert!(is_full(&t.ex.core) && t.ex.takes_input());
    // The replica takes over.
    crate::replication::replica_of_no_one(&mut t.ex);
    t.pass(1);
    assert!(is_full(&t.ex.core) && t.ex.takes_input());
}

/// Data that is queued for a save must not cause evictions. The evicted values would be queued for
/// the file too, so no memory would be freed.
#[test]
fn no_key_is_evicted_for_what_waits_for_a_file() {
    let (mut t, used_memory) = with_much_on_slow_disk();
    let id = t.connect();
    t.send(id, "BGSAVE\n");
    for n in 0..40 {
        t.send(id, &format!("SET k{n} v\n"));
    }
    let held = t.ex.core.engine.snapshots_pending() as u64;
    assert!(held >= 40 << 20);
    used_memory.store(held, Ordering::Relaxed);
    t.send(
        id,
        "CONFIG SET maxmemory-policy allkeys-random maxmemory 1mb\n",
    );
    t.read(id);
    t.send(id, "SET more v\nDBSIZE\n");
    assert_eq!(t.read(id), "+OK\n:81\n");
}

/// Data that waits for the quorum must not cause evictions. Each deletion would wait for the quorum
/// too, so all keys would be evicted while nothing commits.
#[test]
fn no_key_is_evicted_for_what_waits_for_the_quorum() {
    let mut t = Test::new(true);
    let used_memory = Arc::<AtomicU64>::default();
    t.ex.core.host = Box::new(SlowHost {
        used_memory: used_memory.clone(),
        ..SlowHost::default()
    });
    let id = t.connect();
    let value = "v".repeat(50_000);
    for n in 0..40 {
        t.send(id, &format!("SET k{n} {value}\n"));
    }
    used_memory.store(2 << 20, Ordering::Relaxed);
    t.send(
        id,
        "CONFIG SET maxmemory-policy allkeys-random maxmemory 1mb\n",
    );
    t.send(id, "SET more v\n");
    assert_eq!(t.ex.core.engine.dbsize(0), 41);
    t.commit_all();
    t.send(id, "SET more v\n");
    assert!(t.ex.core.engine.dbsize(0) < 41);
}

/// Each key that a snapshot visits is also passed to a running `BGSAVE`. If that save's disk is
/// slow, the other snapshot must wait, or those keys would accumulate in memory.
#[test]
fn other_snapshots_wait_for_a_save_whose_disk_is_slow() {
    let (mut t, _) = with_much_on_slow_disk();
    let id = t.connect();
    t.send(id, "BGSAVE\n");
    let sink = Box::new(RdbSink::new(RdbVersion::V80));
    let id = t.ex.core.engine.snapshot_begin(SlotFilter::All, sink);
    let mut progress = SnapshotProgress::More;
    while progress == SnapshotProgress::More && !is_full(&t.ex.core) {
        progress = t.ex.core.engine.snapshot_step(id, 1);
        if let Some(sink) = t.ex.core.engine.snapshot_sink(id)
            && let Some(sink) = sink.as_any_mut().downcast_mut::<RdbSink>()
        {
            sink.writer.take();
        }
        t.pass(1);
    }
    assert_eq!(progress, SnapshotProgress::More);
}

#[test]
fn a_huge_value_is_copied_at_the_pace_of_the_disk_unless_it_hangs() {
    for hangs in [false, true] {
        let mut t = shard_leader(&[("durability-timeout", "60000")]);
        let value = Value::Str(StrValue::new(&vec![b'v'; 40 << 20]));
        assert!(t.ex.core.engine.load_key(0, b"huge", None, value));
        assert_eq!(crate::durability::begin_shard_snapshot(&mut t.ex), Some(()));
        let writer = t.connect();
        let waits = |t: &Test| matches!(t.ex.core.conns[writer].state, State::Parked(_));
        t.send(writer, "SETRANGE huge 0 w\n");
        (0..100).for_each(|_| t.pass(0));
        assert!(waits(&t));
        for _ in 0..200 {
            if hangs {
                t.pass(20);
            } else {
                crate::durability::step_shard_snapshot(&mut t.ex);
                t.pass(0);
            }
        }
        assert!(!waits(&t), "{hangs}");
    }
}

#[test]
fn a_huge_value_waits_for_a_slow_replica_only_if_memory_is_short() {
    for (room, is_short) in [(1 << 30, false), (8 << 20, true)] {
        let mut t = Test::new(false);
        t.ex.core.host = Box::new(Tight(room));
        let value = Value::Str(StrValue::new(&vec![b'v'; 24 << 20]));
        assert!(t.ex.core.engine.load_key(0, b"huge", None, value));
        // Nothing drains this sink.
        let sink = Box::new(RdbSink::new(RdbVersion::V80));
        t.ex.core.engine.snapshot_begin(SlotFilter::All, sink);
        let writer = t.connect();
        t.send(writer, "SETRANGE huge 0 w\n");
        (0..100).for_each(|_| t.pass(0));
        assert_eq!(t.read(writer), if is_short { "" } else { ":25165824\n" });
        assert!(t.ex.core.engine.snapshots_pending() < 2 * room);
    }
}

#[test]
fn an_entry_that_fails_during_a_repair_reloads_the_snapshot() {
    let mut t = Test::new(false);
    let replica = Replica::new(MemberId([1; 20]), ShardSlots::new(ShardId([9; 20])));
    t.ex.set_journal(QuorumJournal::new(replica, Default::default()).into());
    t.ex.repair = Some(Box::new(Repair::new(Default::default())));
    let entry = Entry::new(0, Body::Effects(b"*1\r\n$6\r\nNOSUCH\r\n"[..].into()));
    let entry = Committed {
        index: 1,
        term: 2,
        leader: MemberId([2; 20]),
        payload: entry.encode(Level::FIRST).ok(),
    };
    let done = crate::durability::apply_committed(&mut t.ex, [entry].into());
    assert!(done.has_diverged && done.fault.is_none());
    let step = t.ex.repair.unwrap().next_step(&mut t.ex.core.engine, 1);
    assert!(matches!(step, RepairStep::Reload(_)), "{step:?}");
}

/// Steps the shard's snapshot until it ends. Returns its size, or why it has failed.
fn finish_shard_snapshot(t: &mut Test) -> Result<usize, &'static str> {
    let mut len = 0;
    loop {
        match crate::durability::step_shard_snapshot(&mut t.ex) {
            SnapshotStep::Bytes(bytes) => len += bytes.len(),
            SnapshotStep::Done(..) => return Ok(len),
            SnapshotStep::Aborted(why) => return Err(why),
            SnapshotStep::Waits => panic!("nothing is uncommitted"),
        }
    }
}

#[test]
fn a_deposed_primary_abandons_only_a_snapshot_of_uncommitted_writes() {
    for (command, completes) in [("PING\n", true), ("SET k v\n", false)] {
        let mut t = shard_leader(&[]);
        let id = t.connect();
        t.send(id, command);
        assert_eq!(crate::durability::begin_shard_snapshot(&mut t.ex), Some(()));
        let (leader, term) = (None, 2);
        crate::durability::take_leadership(&mut t.ex, LogLeadership::Follower { leader, term });
        assert_eq!(finish_shard_snapshot(&mut t).is_ok(), completes);
    }
}

#[test]
fn a_replica_without_memory_for_an_old_value_holds_its_log_at_the_next_snapshot() {
    let mut t = shard_leader(&[]);
    let (leader, term) = (MemberId([2; 20]), 2);
    let follower = LogLeadership::Follower {
        leader: Some(holdfast_ids::NodeId(leader.0)),
        term,
    };
    crate::durability::take_leadership(&mut t.ex, follower);
    let value = Value::Str(StrValue::new(&vec![b'v'; 12 << 20]));
    assert!(t.ex.core.engine.load_key(0, b"k", None, value));
    t.ex.core.engine.limit_derived(MemoryGauge(Some(|| 0)));
    let applies = |t: &mut Test, index: u64| {
        let mut effects = Vec::new();
        write::command(&mut effects, &["SETRANGE", "k", "0", "w"]);
        let entry = Entry::new(
            (index - 1) * effects.len() as u64,
            Body::Effects(effects.into()),
        );
        let payload = entry.encode(Level::FIRST).ok();
        let entry = Committed {
            index,
            term,
            leader,
            payload,
        };
        crate::durability::apply_committed(&mut t.ex, [entry].into()).is_plain()
    };
    assert_eq!(crate::durability::begin_shard_snapshot(&mut t.ex), Some(()));
    assert!(applies(&mut t, 1));
    assert!(finish_shard_snapshot(&mut t).is_err_and(|why| why.contains("memory")));
    t.ex.snapshot.abort_shard_snapshot(&mut t.ex.core);

    assert_eq!(crate::durability::begin_shard_snapshot(&mut t.ex), Some(()));
    assert!(!applies(&mut t, 2));
    assert!(finish_shard_snapshot(&mut t).is_ok_and(|len| len > 12 << 20));
    assert!(applies(&mut t, 2));
}

#[test]
fn a_save_fails_if_an_element_cannot_be_copied() {
    for command in [
        &["RPUSH", "k"][..],
        &["XADD", "k", "*", "f"],
        &["JSON.SET", "k", "$"],
    ] {
        let mut t = Test::new(false);
        t.ex.core.host = Box::new(SlowHost::default());
        t.ex.persist.enable();
        let (id, mut bytes) = (t.connect(), Vec::new());
        write::command(
            &mut bytes,
            &[command, &[&format!("[\"{}\"]", "x".repeat(9 << 20))]].concat(),
        );
        t.send_bytes(id, &bytes);
        t.send(id, "SAVE\n");
        assert!(t.read(id).ends_with("+OK\n"));
        t.ex.core.engine.limit_derived(MemoryGauge(Some(|| 0)));
        t.send(id, "SAVE\n");
        assert!(t.read(id).starts_with("-ERR"));
        t.send(id, "CONFIG SET save \"60 1\"\nBGSAVE\n");
        while t.ex.persist.is_saving() {
            t.pass(1);
        }
        t.send(
            id,
            "SET other v\nEXPIRE k 9\nPING\nDEL j\nMULTI\nDEL k\nEXEC\n",
        );
        let replies = t.read(id);
        assert!(
            replies.matches("-MISCONF").count() == 3 && replies.ends_with(":1\n"),
            "{replies}"
        );
    }
}
