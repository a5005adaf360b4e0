//! Tests of slots and keys that migrate to or from a durable shard while clients use them.

mod held;

use super::Test;
use crate::config;
use crate::connection::{Close, ConnId};
use crate::core::control::DeferredToken;
use crate::core::routing::{Endpoint, Routing};
use crate::executor::Executor;
use crate::journal::quorum::QuorumJournal;
use crate::mailbox::ToExecutor;
use crate::migration::exec::{ExecEvent, PauseId, ShardStillNeeded};
use crate::migration::stream::KeyForm;
use crate::replication::primary::Stage;
use crate::requests::{EndShard, ReleaseHandedOff};
use holdfast_engine::{ApplyState, key_slot};
use holdfast_ids::{JobId, MemberId, NodeId, ShardId, SlotEpoch, SlotRanges};
use holdfast_raft_log::{Committed, Leadership as LogLeadership, LeadershipId};
use holdfast_rdb::DumpCodec;
use holdfast_shard::apply::AppliedRecord;
use holdfast_shard::entry::{Body, Entry, Level};
use holdfast_shard::replica::Replica;
use holdfast_slot_migration::{ShardSlots, SlotEpochs, SlotRecord};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// If `FLUSHALL` deletes the keys of a running slot import, the import must be aborted. The control
/// thread does not know about the flush and may still propose `Staged` (all keys have arrived), so
/// the executor must log `Abort` instead.
#[test]
fn what_was_flushed_is_not_staged() {
    let mut t = Test::new(true);
    let (link, client) = (t.connect(), t.connect());
    let (job, slots) = (JobId([1; 20]), SlotRanges::single(7));
    let staged = SlotRecord::Staged { job, position: 0 };
    t.take_leadership(Some(ShardSlots::new(ShardId([2; 20]))));
    assert!(crate::migration::begin_import(&mut t.ex, link, job, &slots));
    crate::migration::propose_slots(&mut t.ex, staged.clone());
    t.send(client, "FLUSHALL\n");
    crate::migration::propose_slots(&mut t.ex, staged.clone());
    let records = std::mem::take(&mut t.journal().records);
    assert_eq!(records, [staged, SlotRecord::Abort { job }]);
}

/// Serving many unblocked clients takes several event loop iterations, and must stop if their slot
/// is paused for transfer to another shard. That shard has received all of the slot's writes by
/// then, so an element popped here afterwards would be popped again there.
#[test]
fn nobody_is_served_from_a_slot_that_is_about_to_be_handed_over() {
    let mut t = Test::new(true);
    let clients: Vec<ConnId> = (0..500).map(|_| t.connect()).collect();
    for id in &clients {
        t.send(*id, "BLPOP l 0\n");
    }
    let pusher = t.connect();
    t.send(pusher, &format!("RPUSH l{}\n", " v".repeat(500)));
    assert!(!t.entries().is_empty());
    let job = PauseId::Job(JobId([1; 20]));
    let slots = SlotRanges::single(key_slot(b"l"));
    let pause = Box::new(move |ex: &mut Executor| {
        crate::migration::pause_slots(ex, job, &slots);
    });
    t.ex.begin_turn(t.now);
    t.ex.on_message(ToExecutor::Visit(pause));
    t.entries();
    t.ex.end_turn();
    for _ in 0..10 {
        t.pass(1);
    }
    assert_eq!(t.entries(), Vec::<String>::new());
    crate::migration::resume_slots(&mut t.ex, job);
    for _ in 0..10 {
        t.pass(1);
    }
    t.commit_all();
    for id in clients {
        assert_eq!(t.read(id), "*2\n$1\nl\n$1\nv\n");
    }
}

/// Keys must not expire in a slot that is paused for transfer to another shard. That shard has
/// already received all of the slot's writes, and would miss the deletion.
#[test]
fn nothing_expires_in_a_slot_that_is_about_to_be_handed_over() {
    let mut t = Test::new(true);
    let a = t.connect();
    t.send(a, "SET k v PX 50\n");
    t.ex.begin_turn(t.now);
    let job = PauseId::Job(JobId([1; 20]));
    crate::migration::pause_slots(&mut t.ex, job, &SlotRanges::single(key_slot(b"k")));
    t.entries();
    t.pass(100);
    t.pass(100);
    assert_eq!(t.entries(), Vec::<String>::new());
    crate::migration::resume_slots(&mut t.ex, job);
    t.pass(100);
    assert_eq!(t.entries().len(), 1);
}

/// `DEBUG POPULATE` must not write to a paused slot, although it is not flagged as a write. The key
/// would be dropped here with the slot, but stay on replicas.
#[test]
fn debug_populate_does_not_write_to_a_paused_slot() {
    let mut t = Test::with(true, &[("enable-debug-command", "yes")]);
    let client = t.connect();
    t.take_leadership(Some(ShardSlots::new(ShardId([2; 20]))));
    let job = PauseId::Job(JobId([1; 20]));
    crate::migration::pause_slots(&mut t.ex, job, &SlotRanges::all());
    t.entries();
    t.send(client, "DEBUG POPULATE 1\n");
    assert_eq!(t.entries(), Vec::<String>::new());
    crate::migration::resume_slots(&mut t.ex, job);
    t.send(client, "DEBUG POPULATE 1\n");
    assert_eq!(t.entries().len(), 1);
}

/// When a slot is migrated, writes to it are forwarded to the target under their standard command
/// names. This must hold even if `rename-command` has given the standard name to a different
/// command on this node.
#[test]
fn renamed_command_is_exported_under_its_original_name() {
    let names = [["RPUSH", "append_to"], ["LPUSH", "RPUSH"]];
    let words = names.map(|[old, new]| ["--rename-command", old, new]);
    let config = config::from_args(&words.concat()).expect("commands that there are");
    let mut t = Test::of(true, config);
    let client = t.connect();
    t.take_leadership(Some(ShardSlots::new(ShardId([2; 20]))));
    let (job, slots) = (JobId([1; 20]), SlotRanges::single(key_slot(b"k")));
    let (out, mut sent) = tokio::sync::mpsc::unbounded_channel();
    let begun = crate::migration::begin_export(
        &mut t.ex,
        job,
        &slots,
        KeyForm::Single,
        out,
        Arc::default(),
    );
    assert_eq!(begun, Some(0));
    t.send(client, "append_to k v\n");
    let sent = sent.try_recv().expect("the command");
    let sent = String::from_utf8_lossy(&sent).to_lowercase();
    assert!(sent.contains("\r\nrpush\r\n"), "{sent}");
}

/// The ids of proposed slot records must not be reused after the node joins a different shard. A
/// task that still waits for an old record knows only its id, and would take a new record's outcome
/// for its own.
#[test]
fn records_of_a_new_shard_have_new_names() {
    let mut t = Test::new(false);
    let mut propose = |shard| {
        let shard = ShardSlots::new(ShardId([shard; 20]));
        let replica = Replica::new(MemberId([1; 20]), shard);
        let journal = QuorumJournal::new(replica, Default::default());
        let engine = t.ex.core.empty_engine(Box::new(DumpCodec::default()));
        crate::durability::enter_shard(&mut t.ex, journal, engine);
        let (term, first_index) = (1, 0);
        crate::durability::take_leadership(
            &mut t.ex,
            LogLeadership::Leader(LeadershipId { term, first_index }),
        );
        crate::migration::propose_record(&mut t.ex, SlotRecord::SetStable { slot: 1 })
    };
    let first = propose(1);
    assert!(first.is_some() && first != propose(2));
}

/// The control thread answers other shards' questions about migrations from its own copy of the
/// migration state. That copy is stale if this node has since lost and regained leadership, so the
/// executor must not confirm it as current.
#[test]
fn migration_state_of_an_earlier_leadership_is_not_used() {
    let mut t = Test::new(true);
    t.take_leadership(Some(ShardSlots::new(ShardId([2; 20]))));
    let (tx, events) = std::sync::mpsc::channel();
    let tell = move |event: ExecEvent| drop(tx.send(event));
    t.ex.migrate.connect(Box::new(tell));
    let told = |t: &mut Test| {
        crate::migration::migrate_on_leadership(&mut t.ex);
        events.try_iter().find_map(|event| match event {
            ExecEvent::Leadership(Some((number, _))) => Some(number),
            _ => None,
        })
    };
    let before = told(&mut t);
    assert!(before.is_some() && t.ex.speaks_for(before));
    t.journal().elections = 2;
    let after = told(&mut t);
    assert!(t.ex.speaks_for(after) && !t.ex.speaks_for(before));
    // Nor may the control thread propose anything for the earlier leadership.
    assert!(t.ex.migrate.serves_in(after) && !t.ex.migrate.serves_in(before));
    // After a failed leadership transfer, the node resumes serving in the same Raft term. That also
    // counts as a new period of leadership.
    let slots = t.journal().slots.take();
    assert_eq!(told(&mut t), None);
    t.journal().slots = slots;
    let again = told(&mut t);
    assert!(t.ex.migrate.serves_in(again) && !t.ex.migrate.serves_in(after));
    t.lease.store(false, Ordering::Relaxed);
    assert!(!t.ex.speaks_for(again), "another node may lead by now");
    t.take_leadership(None);
    assert!(!t.ex.migrate.serves_in(None), "it has none");
}

/// When an operator rebuilds a shard without its old leader, other excluded members may still
/// follow that leader. It must nevertheless stop answering questions about slot migrations. It
/// would report newer migrations as unknown, and the asking node would then delete the only copy of
/// their keys.
#[test]
fn a_leader_that_was_removed_speaks_for_no_migration() {
    let mut t = leader_of(ShardSlots::new(ShardId([9; 20])));
    let (tx, events) = std::sync::mpsc::channel();
    let tell = move |event: ExecEvent| drop(tx.send(event));
    t.ex.migrate.connect(Box::new(tell));
    crate::migration::migrate_on_leadership(&mut t.ex);
    let leads = || {
        let leaderships = events.try_iter().filter_map(|event| match event {
            ExecEvent::Leadership(leadership) => Some(leadership.is_some()),
            _ => None,
        });
        leaderships.last()
    };
    assert_eq!(leads(), Some(true));
    crate::durability::on_removed(&mut t.ex);
    assert_eq!(leads(), Some(false));
    let (term, first_index) = (2, 0);
    crate::durability::take_leadership(
        &mut t.ex,
        LogLeadership::Leader(LeadershipId { term, first_index }),
    );
    assert_eq!(leads(), None, "it is elected again");
}

/// A leader that was removed from its shard must not expire keys. Other removed members may still
/// follow it, and they notice their own removal only when its messages stop. Replicating the
/// deletions would keep those messages coming.
#[test]
fn nothing_expires_on_a_leader_that_was_removed() {
    for is_removed in [false, true] {
        let mut t = leader_of(ShardSlots::new(ShardId([9; 20])));
        assert!(
            t.ex.core
                .execute_quietly(0, &[b"SET", b"k", b"v", b"PX", b"50"])
        );
        t.ex.flush_effects();
        let before = t.ex.core.shard.journal.position();
        if is_removed {
            crate::durability::on_removed(&mut t.ex);
        }
        for _ in 0..3 {
            t.pass(100);
        }
        t.ex.flush_effects();
        assert_eq!(t.ex.core.shard.journal.position() == before, is_removed);
    }
}

/// A leader that was removed from its shard must not evict keys. Other removed members may still
/// follow it, and they notice their own removal only when its messages stop. Replicating the
/// evictions would keep those messages coming.
#[test]
fn nothing_is_evicted_on_a_leader_that_was_removed() {
    for is_removed in [false, true] {
        let mut t = leader_of(ShardSlots::new(ShardId([9; 20])));
        // Apply the write as if committed, because uncommitted data does not count towards
        // `maxmemory`.
        let (words, mut state) = ([&b"SET"[..], b"k", b"v"], ApplyState::default());
        assert!(t.ex.core.engine.apply_one(&words, &mut state, 0).is_ok());
        if is_removed {
            crate::durability::on_removed(&mut t.ex);
        }
        let client = t.connect();
        t.send(
            client,
            "CONFIG SET maxmemory-policy allkeys-random maxmemory 1\n",
        );
        t.pass(100);
        assert_eq!(t.ex.core.key_exists(0, b"k"), is_removed);
    }
}

/// A node that has lost leadership must not apply imported data, even if the control thread starts
/// the import before it has learned of the loss.
#[test]
fn no_data_is_taken_without_leadership() {
    let mut t = Test::new(false);
    let replica = Replica::new(MemberId([1; 20]), ShardSlots::new(ShardId([9; 20])));
    let journal = QuorumJournal::new(replica, Default::default());
    t.ex.set_journal(journal.into());
    t.ex.migrate.connect(Box::new(drop));
    let (term, first_index) = (1, 0);
    crate::durability::take_leadership(
        &mut t.ex,
        LogLeadership::Leader(LeadershipId { term, first_index }),
    );
    let (leader, term) = (None, 2);
    crate::durability::take_leadership(&mut t.ex, LogLeadership::Follower { leader, term });
    let link = t.connect();
    let slots = SlotRanges::single(key_slot(b"k"));
    crate::migration::begin_import(&mut t.ex, link, JobId([1; 20]), &slots);
    t.send(link, "SET k v\n");
    assert!(!t.ex.core.key_exists(0, b"k"));
}

/// Checks that imported data is not applied after leadership is lost, when both the data and the
/// notification of the loss were queued behind a script.
#[test]
fn data_that_has_waited_is_not_taken_without_leadership() {
    let mut t = leader_of(ShardSlots::new(ShardId([9; 20])));
    let (link, client) = (t.connect(), t.connect());
    let slots = SlotRanges::single(key_slot(b"k"));
    assert!(crate::migration::begin_import(
        &mut t.ex,
        link,
        JobId([1; 20]),
        &slots
    ));
    t.slice_scripts();
    t.send(client, "EVAL \"for i = 1, 1000000 do end\" 0\n");
    t.send(link, "SET k v\n");
    assert!(t.ex.scripts.is_paused());
    let lost = Box::new(|ex: &mut Executor| {
        let (leader, term) = (None, 2);
        crate::durability::take_leadership(ex, LogLeadership::Follower { leader, term });
    });
    t.ex.on_message(ToExecutor::Visit(lost));
    t.finish_scripts();
    t.pass(10);
    assert!(!t.ex.core.key_exists(0, b"k"));
}

#[test]
fn import_fails_at_maxmemory() {
    assert_import_fails_after(|t| {
        let client = t.connect();
        t.send(client, "SET other v\nCONFIG SET maxmemory 1\n");
    });
}

#[test]
fn import_fails_at_the_limit_of_the_host() {
    assert_import_fails_after(|t| t.ex.core.host = Box::new(super::memory_room::Tight(1 << 20)));
}

fn assert_import_fails_after(fill: fn(&mut Test)) {
    let mut t = Test::new(true);
    let link = t.connect();
    t.take_leadership(Some(ShardSlots::new(ShardId([2; 20]))));
    let slots = SlotRanges::single(key_slot(b"k"));
    assert!(crate::migration::begin_import(
        &mut t.ex,
        link,
        JobId([1; 20]),
        &slots
    ));
    t.send(link, "SET k v\n");
    assert!(t.ex.core.key_exists(0, b"k"));
    fill(&mut t);
    // Uncommitted data does not count towards `maxmemory`.
    t.commit_all();
    t.send(link, "SET k{k} v\n");
    assert!(!t.ex.core.key_exists(0, b"k{k}"));
}

#[test]
fn imported_keys_are_logged_in_a_form_that_all_replicas_support() {
    for (logs_keys, is_followed, logged) in [
        (true, false, "LOADKEYS"),
        (false, false, "RESTORE"),
        (true, true, "RESTORE"),
    ] {
        // Keys have slots only in cluster mode.
        let directives = [("cluster-enabled", "yes"), ("durability", "quorum")];
        let mut t = Test::with(true, &directives);
        let (link, follower) = (t.connect(), t.connect());
        t.take_leadership(Some(ShardSlots::new(ShardId([2; 20]))));
        t.journal().level = logs_keys.then_some(Level::KEYS);
        if is_followed {
            t.send(follower, "PSYNC ? -1\n");
        }
        let slots = SlotRanges::single(key_slot(b"k"));
        assert!(crate::migration::begin_import(
            &mut t.ex,
            link,
            JobId([1; 20]),
            &slots
        ));
        t.send(link, "*2\n$8\nLOADKEYS\n$5\n\0\x01k\x01v\n");
        assert!(t.ex.core.key_exists(0, b"k"));
        let entries = std::mem::take(&mut t.journal().entries).concat();
        assert!(String::from_utf8_lossy(&entries).contains(logged));
    }
}

/// Starting to import a slot invalidates every `WATCH` on its keys. The watch may date from when
/// this shard last owned the slot, and the key may have changed on another shard since. No write
/// command runs here that would reveal such a change.
#[test]
fn watches_break_when_a_slot_comes_from_another_shard() {
    let mut t = Test::new(true);
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "WATCH k\nMULTI\nGET k\n");
    t.send(b, "WATCH other\nMULTI\nGET other\n");
    let stage = SlotRecord::Stage {
        job: JobId([1; 20]),
        slots: SlotRanges::single(key_slot(b"k")),
        source: ShardId([3; 20]),
        source_node: NodeId([3; 20]),
        epochs: Default::default(),
    };
    let outcome = ShardSlots::new(ShardId([2; 20])).apply(&stage);
    assert!(outcome.is_ok());
    let applied = AppliedRecord {
        mine: None,
        record: stage,
        outcome,
    };
    crate::migration::migrate_on_records(&mut t.ex, &[applied]);
    t.send(a, "EXEC\n");
    t.send(b, "EXEC\n");
    let queued = "+OK\n+OK\n+QUEUED\n";
    assert_eq!(t.read(a), format!("{queued}*-1\n"));
    assert_eq!(t.read(b), format!("{queued}*1\n$-1\n"));
}

/// While a log entry is in flight, imported data is buffered for the next entry. The commit of the
/// in-flight entry must not be reported as a commit of that buffered data.
#[test]
fn data_that_is_not_logged_yet_is_not_committed() {
    let mut t = Test::new(true);
    let link = t.connect();
    t.take_leadership(Some(ShardSlots::new(ShardId([2; 20]))));
    let (tx, events) = std::sync::mpsc::channel();
    let tell = move |event: ExecEvent| drop(tx.send(event));
    t.ex.migrate.connect(Box::new(tell));
    crate::migration::migrate_on_leadership(&mut t.ex);
    let slots = SlotRanges::single(key_slot(b"k"));
    assert!(crate::migration::begin_import(
        &mut t.ex,
        link,
        JobId([1; 20]),
        &slots
    ));
    let is_committed = || {
        let mut all = events.try_iter();
        all.any(|event| matches!(event, ExecEvent::Executed(..)))
    };
    t.journal().in_flight = 1;
    t.send(link, "SET k v\n");
    assert_eq!(t.entries(), Vec::<String>::new());
    t.commit_all();
    t.pass(5);
    assert!(!is_committed());
    assert_eq!(t.entries(), Vec::<String>::new(), "no client waits for it");
    t.pass(5);
    assert_eq!(t.entries().len(), 1);
    t.commit_all();
    t.pass(0);
    assert!(is_committed());
}

/// Receiving part of a command counts as progress of a slot import. On a slow network a single
/// command can take so long that the import would otherwise time out.
#[test]
fn partial_import_command_counts_as_progress() {
    let mut t = Test::new(true);
    let link = t.connect();
    t.take_leadership(Some(ShardSlots::new(ShardId([2; 20]))));
    let (tx, events) = std::sync::mpsc::channel();
    let tell = move |event: ExecEvent| drop(tx.send(event));
    t.ex.migrate.connect(Box::new(tell));
    crate::migration::migrate_on_leadership(&mut t.ex);
    let slots = SlotRanges::single(key_slot(b"k"));
    assert!(crate::migration::begin_import(
        &mut t.ex,
        link,
        JobId([1; 20]),
        &slots
    ));
    let is_heard = || {
        let mut all = events.try_iter();
        all.any(|event| matches!(event, ExecEvent::Executed(..)))
    };
    t.send(link, "*3\n$3\nSET\n$1\nk\n$20000\n");
    for _ in 0..5 {
        t.pass(1000);
        t.send(link, "a part");
        assert!(is_heard());
    }
    t.pass(1000);
    is_heard();
    t.pass(1000);
    assert!(!is_heard(), "nothing has come");
}

/// The idle timeout does not apply to migration links. Otherwise no import could succeed with
/// `timeout 1`, since a source is sometimes silent for that long.
#[test]
fn a_link_is_no_idle_client() {
    let mut t = Test::with(true, &[("timeout", "1")]);
    let (link, idle) = (t.connect(), t.connect());
    t.take_leadership(Some(ShardSlots::new(ShardId([2; 20]))));
    let slots = SlotRanges::single(key_slot(b"k"));
    assert!(crate::migration::begin_import(
        &mut t.ex,
        link,
        JobId([1; 20]),
        &slots
    ));
    (0..3).for_each(|_| t.pass(1000));
    assert_eq!(t.ex.core.conns[link].close, crate::connection::Close::Open);
    assert_eq!(t.ex.core.conns[idle].close, crate::connection::Close::Now);
}

/// A migration link is throttled while much of its data is uncommitted. Otherwise client writes
/// would queue behind everything that the source has sent.
#[test]
fn a_link_waits_while_much_of_its_data_is_not_committed() {
    let mut t = Test::new(true);
    let link = t.connect();
    t.take_leadership(Some(ShardSlots::new(ShardId([2; 20]))));
    let slots = SlotRanges::single(key_slot(b"k"));
    assert!(crate::migration::begin_import(
        &mut t.ex,
        link,
        JobId([1; 20]),
        &slots
    ));
    let line = format!("SET k {}\n", "v".repeat(50_000));
    let send = |t: &mut Test| (0..60).for_each(|_| t.send(link, &line));
    send(&mut t);
    let taken = t.entries().len();
    assert!((15..30).contains(&taken), "{taken}");
    t.commit_all();
    t.pass(1);
    t.pass(1);
    assert!(!t.entries().is_empty());
    // The import connection is now blocked only by the leadership transfer. The executor must sleep
    // meanwhile instead of polling it in a busy loop.
    send(&mut t);
    crate::migration::pause_slots(&mut t.ex, PauseId::HandOver, &SlotRanges::all());
    t.commit_all();
    (0..3).for_each(|_| t.pass(1));
    assert!(t.ex.next_deadline_ms() > t.ex.core.now.mono_ms());
}

/// Returns the leader of a shard with the given slot state.
fn leader_of(shard: ShardSlots) -> Test {
    let directives = [("cluster-enabled", "yes"), ("durability", "quorum")];
    let mut t = Test::with(false, &directives);
    let replica = Replica::new(MemberId([1; 20]), shard);
    let journal = QuorumJournal::new(replica, Default::default());
    t.ex.set_journal(journal.into());
    t.ex.migrate.connect(Box::new(drop));
    let (term, first_index) = (1, 0);
    crate::durability::take_leadership(
        &mut t.ex,
        LogLeadership::Leader(LeadershipId { term, first_index }),
    );
    t
}

/// Installs a routing table in which node 3 owns the slots of these keys, and this node all others.
fn show_owners(t: &mut Test, keys_of_other: &[&str]) {
    let end = |n: u8| Endpoint {
        node: NodeId([n; 20]),
        ip: "10.0.0.1".into(),
        host: "10.0.0.1".into(),
        host_v6: "10.0.0.1".into(),
        port: 7000 + u16::from(n),
        tls_port: 0,
    };
    let keys = keys_of_other.iter();
    let others: Vec<u16> = keys.map(|key| key_slot(key.as_bytes())).collect();
    let owned = (0..16384).map(|slot| (slot, usize::from(others.contains(&slot))));
    let mut routing = Routing::new(end(1).node, vec![end(1), end(3)], owned);
    routing.state_ok = true;
    t.ex.on_message(ToExecutor::Routing(Arc::new(routing)));
}

/// Proposes `records` and commits them in one batch. The log must be empty.
fn commit_together(t: &mut Test, records: impl IntoIterator<Item = SlotRecord>) {
    t.ex.begin_turn(t.now);
    let mut entries = VecDeque::new();
    for (record, index) in records.into_iter().zip(1..) {
        assert!(crate::migration::propose_record(&mut t.ex, record.clone()).is_some());
        let entry = Entry::new(0, Body::Record(record));
        entries.push_back(Committed {
            index,
            term: 1,
            leader: MemberId([1; 20]),
            payload: entry.encode(Level::FIRST).ok(),
        });
    }
    let done = crate::durability::apply_committed(&mut t.ex, entries);
    assert!(done.fault.is_none() && done.rest.is_empty());
    t.ex.end_turn();
}

/// Returns the leader of a shard that owns the slot of `a`, and is importing that of `b` through
/// `SETSLOT`.
fn leader_with_an_open_slot() -> Test {
    let mut shard = ShardSlots::new(ShardId([9; 20]));
    let [own, slot] = [b"a", b"b"].map(|key| key_slot(key));
    let node = NodeId([3; 20]);
    let (slots, taken) = (SlotRanges::single(own), 1);
    assert!(shard.apply(&SlotRecord::Assign { slots, taken }).is_ok());
    let import = SlotRecord::SetImporting { slot, node };
    assert!(shard.apply(&import).is_ok());
    leader_of(shard)
}

/// A migration that started in an earlier period of leadership must not log `HandOff`, the record
/// that gives its slots away. The control thread resumes writes to those slots when it learns that
/// the earlier period has ended. Any such write logged after `HandOff` would be lost.
#[test]
fn a_job_of_an_earlier_leadership_is_not_handed_off() {
    for is_over in [false, true] {
        let mut shard = ShardSlots::new(ShardId([9; 20]));
        let (slots, taken) = (SlotRanges::all(), 1);
        assert!(shard.apply(&SlotRecord::Assign { slots, taken }).is_ok());
        let mut t = leader_of(shard);
        let (job, slots) = (JobId([1; 20]), SlotRanges::single(7));
        let export = SlotRecord::Export {
            job,
            slots: slots.clone(),
            target: ShardId([3; 20]),
            target_node: NodeId([3; 20]),
        };
        commit_together(&mut t, [export]);
        if is_over {
            let (term, first_index) = (2, 2);
            crate::durability::take_leadership(
                &mut t.ex,
                LogLeadership::Leader(LeadershipId { term, first_index }),
            );
        }
        let hand_off = SlotRecord::HandOff { job };
        let proposed =
            crate::migration::propose_hand_off_if_empty(&mut t.ex, job, hand_off, &slots);
        assert_eq!(proposed.is_err(), is_over, "{proposed:?}");
        assert_eq!(t.ex.migrate.is_paused_for(PauseId::Job(job)), !is_over);
    }
}

/// Clients whose writes were paused for a hand-off are redirected afterwards, even if several
/// hand-off records were committed together.
#[test]
fn paused_writers_are_redirected_after_a_batched_hand_off() {
    let mut shard = ShardSlots::new(ShardId([9; 20]));
    let (slots, taken) = (SlotRanges::all(), 1);
    assert!(shard.apply(&SlotRecord::Assign { slots, taken }).is_ok());
    let moves = [("a", JobId([1; 20])), ("b", JobId([2; 20]))];
    let slot_of = |key: &str| key_slot(key.as_bytes());
    let target_node = NodeId([3; 20]);
    for (key, job) in moves {
        let export = SlotRecord::Export {
            job,
            slots: SlotRanges::single(slot_of(key)),
            target: ShardId([3; 20]),
            target_node,
        };
        assert!(shard.apply(&export).is_ok());
    }
    let mut t = leader_of(shard);
    show_owners(&mut t, &[]);
    let clients = moves.map(|(key, job)| {
        let slots = SlotRanges::single(slot_of(key));
        crate::migration::pause_slots(&mut t.ex, PauseId::Job(job), &slots);
        let client = t.connect();
        t.send(client, &format!("SET {key} v\n"));
        client
    });
    commit_together(&mut t, moves.map(|(_, job)| SlotRecord::HandOff { job }));
    for ((key, job), client) in moves.into_iter().zip(clients) {
        assert_eq!(t.read(client), "", "the new owner of {key} is not ready");
        t.request(ReleaseHandedOff(job, target_node));
        let moved = format!("-MOVED {} 10.0.0.1:7003\n", slot_of(key));
        assert_eq!(t.read(client), moved);
    }
}

/// Handing off a slot breaks the watches on its keys. A key may change on the other shard, to which
/// the watching client will be redirected.
#[test]
fn watches_break_when_a_slot_goes_to_another_shard() {
    let mut shard = ShardSlots::new(ShardId([9; 20]));
    let (slots, taken) = (SlotRanges::all(), 1);
    assert!(shard.apply(&SlotRecord::Assign { slots, taken }).is_ok());
    let (job, slots) = (JobId([1; 20]), SlotRanges::single(key_slot(b"a")));
    let export = SlotRecord::Export {
        job,
        slots: slots.clone(),
        target: ShardId([3; 20]),
        target_node: NodeId([3; 20]),
    };
    assert!(shard.apply(&export).is_ok());
    let mut t = leader_of(shard);
    show_owners(&mut t, &[]);
    let (leaving, staying) = (t.connect(), t.connect());
    t.ex.watchers.watch(&mut t.ex.core, leaving, b"a");
    t.ex.watchers.watch(&mut t.ex.core, staying, b"b");
    crate::migration::pause_slots(&mut t.ex, PauseId::Job(job), &slots);
    commit_together(&mut t, [SlotRecord::HandOff { job }]);
    let are_broken = [leaving, staying].map(|id| t.ex.core.conns[id].transaction.is_watch_broken());
    assert_eq!(are_broken, [true, false]);
}

/// A shard that gives up slots invalidates its clients' caches. After `DELSLOTS` here and
/// `ADDSLOTS` elsewhere, no invalidation for later changes would reach the clients.
#[test]
fn clients_forget_the_keys_of_slots_that_the_shard_has_given_up() {
    let mut t = leader_with_an_open_slot();
    let client = t.connect();
    t.send(client, "HELLO 3\nCLIENT TRACKING ON BCAST\n");
    assert!(t.read(client).ends_with("+OK\n"));
    let slots = SlotRanges::single(key_slot(b"a"));
    commit_together(&mut t, [SlotRecord::Unassign { slots }]);
    assert_eq!(t.read(client), ">2\n$10\ninvalidate\n_\n");
}

/// When another shard takes over a slot, this shard hides the slot's keys instead of deleting them
/// (`PutAside`). Replicas outside the shard must then be disconnected so that they resync, or they
/// would keep serving those keys.
#[test]
fn external_replicas_resync_when_slots_are_put_aside() {
    let mut t = leader_with_an_open_slot();
    let outside = t.connect();
    t.ex.replicas.handshake(outside).stage = Stage::Online;
    let (owner, slots) = (ShardId([3; 20]), SlotRanges::single(key_slot(b"a")));
    let record = SlotRecord::PutAside {
        job: JobId([1; 20]),
        epochs: SlotEpochs::uniform(&slots, SlotEpoch::taken(2, owner)),
        slots,
        owner,
    };
    let entry = Entry::new(0, Body::Record(record));
    let entry = Committed {
        index: 1,
        term: 1,
        leader: MemberId([1; 20]),
        payload: entry.encode(Level::NEWEST).ok(),
    };
    let done = crate::durability::apply_committed(&mut t.ex, [entry].into());
    assert!(matches!(&done.records[..], [it] if it.outcome.is_ok()));
    assert_eq!(t.ex.core.conns[outside].close, Close::Now);
}

/// A client that is blocked in an importing slot is redirected when the migration is aborted,
/// because new elements are then pushed on the slot's owner.
#[test]
fn blocked_client_is_redirected_when_an_import_is_aborted() {
    let mut t = leader_with_an_open_slot();
    show_owners(&mut t, &["b"]);
    let client = t.connect();
    t.send(client, "ASKING\nBLPOP b 0\n");
    assert_eq!(t.read(client), "+OK\n");
    let slot = key_slot(b"b");
    commit_together(&mut t, [SlotRecord::SetStable { slot }]);
    assert_eq!(t.read(client), format!("-MOVED {slot} 10.0.0.1:7003\n"));
}

/// A shard that is being removed from the cluster accepts no writes, even after a leadership
/// change.
#[test]
fn dissolving_shard_accepts_no_writes() {
    let mut t = Test::new(true);
    let client = t.connect();
    t.take_leadership(Some(ShardSlots::new(ShardId([2; 20]))));
    assert_eq!(t.request(EndShard(true)), Ok(()));
    t.take_leadership(None);
    t.take_leadership(Some(ShardSlots::new(ShardId([2; 20]))));
    t.send(client, "SET k v\n");
    assert_eq!(t.entries(), Vec::<String>::new());
}

/// A shard that is being removed from the cluster must not import slots, because the only copy of
/// their keys would be lost with the shard.
#[test]
fn dissolving_shard_imports_no_slots() {
    let mut t = Test::new(true);
    let link = t.connect();
    t.take_leadership(Some(ShardSlots::new(ShardId([2; 20]))));
    let (job, slots) = (JobId([1; 20]), SlotRanges::single(key_slot(b"k")));
    assert!(crate::migration::begin_import(&mut t.ex, link, job, &slots));
    assert_eq!(t.request(EndShard(true)), Ok(()));
    t.send(link, "SET k v\n");
    crate::migration::propose_slots(&mut t.ex, SlotRecord::Staged { job, position: 0 });
    assert_eq!(t.entries(), Vec::<String>::new());
    assert_eq!(t.journal().records, []);
    crate::migration::resume_slots(&mut t.ex, PauseId::End);
    let (source, source_node) = (ShardId([3; 20]), NodeId([3; 20]));
    let epochs = Default::default();
    let stage = SlotRecord::Stage {
        job,
        slots,
        source,
        source_node,
        epochs,
    };
    let mine = t.journal().slots.as_mut().unwrap();
    assert!(mine.apply(&stage).is_ok());
    assert_eq!(t.request(EndShard(true)), Err(ShardStillNeeded::Moves));
}

/// A shard that is being removed from the cluster cannot be assigned slots. Otherwise the operator
/// would get `OK`, but the assignment would be lost when the shard's log is deleted.
#[test]
fn dissolving_shard_cannot_be_assigned_slots() {
    let assign = || SlotRecord::Assign {
        slots: SlotRanges::single(7),
        taken: 1,
    };
    let lead = || leader_of(ShardSlots::new(ShardId([9; 20])));
    let mut t = lead();
    assert!(crate::migration::propose_record(&mut t.ex, assign()).is_some());
    assert_eq!(t.request(EndShard(false)), Err(ShardStillNeeded::Moves));

    let mut t = lead();
    assert_eq!(t.request(EndShard(false)), Ok(()));
    assert!(crate::migration::slot_change_refusal(&t.ex, &assign()).is_some());
    assert_eq!(crate::migration::propose_record(&mut t.ex, assign()), None);
    crate::migration::resume_slots(&mut t.ex, PauseId::End);
    assert_eq!(
        crate::migration::slot_change_refusal(&t.ex, &assign()),
        None
    );
    assert!(crate::migration::propose_record(&mut t.ex, assign()).is_some());
}

/// This shard hands off a slot, and a manual migration of the slot back to this shard is aborted
/// halfway. `MIGRATE` must then delete the keys that it returns to the slot's owner, so that they
/// do not remain on both sides.
#[test]
fn keys_of_a_move_back_that_was_given_up_are_deleted_by_a_migrate() {
    let mut shard = ShardSlots::new(ShardId([9; 20]));
    let (slots, taken) = (SlotRanges::all(), 1);
    assert!(shard.apply(&SlotRecord::Assign { slots, taken }).is_ok());
    let (job, slot, node) = (JobId([1; 20]), key_slot(b"a"), NodeId([3; 20]));
    let export = SlotRecord::Export {
        job,
        slots: SlotRanges::single(slot),
        target: ShardId([3; 20]),
        target_node: node,
    };
    assert!(shard.apply(&export).is_ok());
    let mut t = leader_of(shard);
    let records = [
        SlotRecord::HandOff { job },
        SlotRecord::SetImporting { slot, node },
    ];
    commit_together(&mut t, records);
    crate::migration::release_handed_off(&mut t.ex, job, node);
    assert!(t.ex.core.execute_quietly(0, &[b"SET", b"a", b"v"]));
    let conn = t.connect();
    let token = DeferredToken { conn, seq: 7 };
    crate::migration::pause_slots(
        &mut t.ex,
        PauseId::Command(token),
        &SlotRanges::single(slot),
    );
    crate::migration::finish_migrate(&mut t.ex, token, 0, &[b"a".to_vec()], &[], b"+OK\r\n");
    assert!(!t.ex.core.key_exists(0, b"a"));
}

/// `ASKING` applies only to the next command. A client that follows an `ASK` redirection sends
/// `ASKING` before each command.
#[test]
fn asking_is_about_the_next_command() {
    let mut t = leader_with_an_open_slot();
    show_owners(&mut t, &["b"]);
    let client = t.connect();
    t.send(client, "ASKING\nGET b\n");
    assert_eq!(t.read(client), "+OK\n", "it waits for the lease");
    assert!(!t.ex.core.conns[client].options.asking());
}

/// A shard cannot be removed from the cluster while it has slots or keys, because they would be
/// lost with it.
#[test]
fn shard_with_slots_or_keys_cannot_be_dissolved() {
    let mut shard = ShardSlots::new(ShardId([9; 20]));
    let (slots, taken) = (SlotRanges::all(), 1);
    assert!(shard.apply(&SlotRecord::Assign { slots, taken }).is_ok());
    let mut t = leader_of(shard);
    assert_eq!(t.request(EndShard(false)), Err(ShardStillNeeded::HasSlots));
    assert!(t.ex.core.execute_quietly(0, &[b"SET", b"k", b"v"]));
    assert_eq!(t.request(EndShard(true)), Err(ShardStillNeeded::HasKeys));
    assert!(t.ex.core.execute_quietly(0, &[b"DEL", b"k"]));
    assert_eq!(t.request(EndShard(true)), Ok(()));
}

/// `CLUSTER FLUSHSLOT` must not delete keys that this shard kept hidden when another shard took
/// over their slot. They may be the only copies.
#[test]
fn keys_that_are_kept_for_the_owner_of_their_slot_are_not_flushed() {
    for is_aside in [false, true] {
        let (slot, owner) = (key_slot(b"k"), ShardId([3; 20]));
        let slots = SlotRanges::single(slot);
        let mut records = vec![SlotRecord::Assign {
            slots: slots.clone(),
            taken: 1,
        }];
        records.extend(is_aside.then(|| SlotRecord::PutAside {
            job: JobId([1; 20]),
            epochs: SlotEpochs::uniform(&slots, SlotEpoch::taken(2, owner)),
            slots,
            owner,
        }));
        let mut shard = ShardSlots::new(ShardId([9; 20]));
        for record in &records {
            assert!(shard.apply(record).is_ok());
        }
        let mut t = Test::with(true, &[("cluster-enabled", "yes")]);
        t.take_leadership(Some(shard));
        show_owners(&mut t, &[]);
        assert!(t.ex.core.execute_quietly(0, &[b"SET", b"k", b"v"]));
        let client = t.connect();
        t.send(client, &format!("CLUSTER FLUSHSLOT {slot}\n"));
        t.commit_all();
        let told = t.read(client);
        assert_eq!(told.contains("kept for its owner"), is_aside, "{told}");
        let left = t.ex.core.engine.slot_len_in(0, slot);
        assert_eq!(left, usize::from(is_aside));
    }
}
