//! Tests of slot imports on a plain node (one without a replicated log): when the keys are visible,
//! and when they are deleted.

use super::Test;
use crate::connection::{ConnId, State};
use crate::core::RunState;
use crate::core::control::DeferredToken;
use crate::migration::exec::PauseId;
use crate::migration::plain::Dropping;
use crate::migration::stream::KeyForm;
use crate::persistence::rdb::aux_fields::StreamStart;
use crate::replication::primary;
use crate::shutdown::ShutdownOptions;
use holdfast_engine::{StrValue, Value, key_slot};
use holdfast_ids::{JobId, NodeId, SlotRanges};
use holdfast_slot_migration::LinkMessage;
use std::sync::Arc;

const JOB: JobId = JobId([1; 20]);
const SOURCE: NodeId = NodeId([2; 20]);

/// Returns a cluster node that has imported the key `foo`, its import link, and a client.
fn importing() -> (Test, ConnId, ConnId) {
    let mut t = Test::with(false, &[("cluster-enabled", "yes")]);
    let (link, client) = (t.connect(), t.connect());
    let slots = SlotRanges::single(key_slot(b"foo"));
    let begun = crate::migration::begin_plain_import(&mut t.ex, link, JOB, SOURCE, &slots);
    assert_eq!(begun, Ok(()));
    t.send(link, "SET foo 1\n");
    assert_eq!(t.ex.core.engine.slot_count(key_slot(b"foo")), 1);
    t.send(client, "DBSIZE\nKEYS *\n");
    assert_eq!(t.read(client), ":0\n*0\n");
    (t, link, client)
}

#[test]
fn links_are_shown_among_the_clients() {
    let (mut t, _, client) = importing();
    let list = |t: &mut Test, letter: &str| {
        t.send(client, &format!("CLIENT LIST FLAGS {letter}\n"));
        t.read(client)
    };
    assert!(list(&mut t, "i").contains("flags=i "));
    assert_eq!(list(&mut t, "E"), "$0\n\n");
    let (out, _sent) = tokio::sync::mpsc::unbounded_channel();
    let slots = SlotRanges::single(key_slot(b"bar"));
    let begun = crate::migration::begin_export(
        &mut t.ex,
        JobId([2; 20]),
        &slots,
        KeyForm::Single,
        out,
        Arc::default(),
    );
    assert_eq!(begun, Some(0));
    let line = list(&mut t, "E");
    assert!(line.contains("flags=E ") && line.contains("cmd=cluster|syncslots"));
    crate::migration::end_export(&mut t.ex, JobId([2; 20]));
    assert_eq!(list(&mut t, "E"), "$0\n\n");
}

#[test]
fn imported_writes_publish_no_keyspace_events() {
    let (mut t, link, client) = importing();
    t.send(client, "CONFIG SET notify-keyspace-events KA\n");
    t.send(client, "PSUBSCRIBE *\n");
    assert!(t.read(client).starts_with("+OK"));
    t.send(link, "SADD {foo}s a\n");
    assert_eq!(t.read(client), "");
}

#[test]
fn the_bytes_of_slots_are_counted() {
    let (mut t, _, _) = importing();
    let set = b"*3\r\n$3\r\nSET\r\n$3\r\nfoo\r\n$1\r\n1\r\n";
    assert_eq!(t.ex.core.stats.slots_in, set.len() as u64);
    let (out, mut sent) = tokio::sync::mpsc::unbounded_channel();
    let (job, slots) = (JobId([2; 20]), SlotRanges::single(key_slot(b"foo")));
    let flow = Arc::default();
    let begun = crate::migration::begin_export(&mut t.ex, job, &slots, KeyForm::Single, out, flow);
    assert_eq!(begun, Some(1));
    while !crate::migration::export_step(&mut t.ex, job).is_some_and(|step| step.done) {}
    let pieces = std::iter::from_fn(|| Some(sent.try_recv().ok()?.to_vec()));
    let bytes: u64 = pieces.map(|piece| piece.len() as u64).sum();
    assert!(bytes > 0);
    assert_eq!(t.ex.core.stats.slots_out, bytes);
}

/// Starting to import a slot invalidates every `WATCH` on its keys. The watch may date from when
/// this node last owned the slot, and the key may have changed on another node since.
#[test]
fn watches_break_when_a_slot_begins_to_come() {
    let mut t = Test::with(false, &[("cluster-enabled", "yes")]);
    let (link, a, b) = (t.connect(), t.connect(), t.connect());
    t.ex.watchers.watch(&mut t.ex.core, a, b"foo");
    t.ex.watchers.watch(&mut t.ex.core, b, b"bar");
    let slots = SlotRanges::single(key_slot(b"foo"));
    assert_eq!(
        crate::migration::begin_plain_import(&mut t.ex, link, JOB, SOURCE, &slots),
        Ok(())
    );
    assert!(
        t.ex.core.conns[a].transaction.is_watch_broken()
            && !t.ex.core.conns[b].transaction.is_watch_broken()
    );
}

/// An export honours `rdb-key-save-delay`. Other tests rely on this delay to stop a job halfway.
#[test]
fn a_snapshot_keeps_to_the_delay_between_keys() {
    let (mut t, _, _) = importing();
    t.ex.core
        .config
        .force("rdb-key-save-delay", "100000")
        .unwrap();
    let (out, _sent) = tokio::sync::mpsc::unbounded_channel();
    let slots = SlotRanges::single(key_slot(b"foo"));
    assert_eq!(
        crate::migration::begin_export(
            &mut t.ex,
            JOB,
            &slots,
            KeyForm::Single,
            out,
            Arc::default()
        ),
        Some(1)
    );
    let step = crate::migration::export_step(&mut t.ex, JOB);
    assert!(step.is_some_and(|step| step.waits && !step.done && step.keys == 0));
    t.pass(1000);
    let mut steps =
        std::iter::from_fn(|| crate::migration::export_step(&mut t.ex, JOB)).take(100_000);
    assert!(steps.any(|step| step.done && step.keys == 1));
}

#[test]
fn keys_are_seen_once_the_slot_is_ours() {
    let (mut t, link, client) = importing();
    crate::migration::adopt_plain_import(&mut t.ex, JOB);
    t.send(client, "DBSIZE\n");
    assert_eq!(t.read(client), ":1\n");
    assert!(t.ex.known_imports().is_empty());
    assert_eq!(t.read(link), "", "data are not answered");
    assert!(matches!(t.ex.core.conns[link].state, State::Ready));
}

/// Commands without keys must not end an import, because a Valkey source sends them between keys.
#[test]
fn keyless_commands_do_not_end_an_import() {
    let (mut t, link, _) = importing();
    t.send(link, "PING\nSELECT 0\nMULTI\nEXEC\nDEL foo\n");
    assert_eq!(
        t.ex.core.engine.slot_count(key_slot(b"foo")),
        0,
        "it goes on"
    );
}

#[test]
fn keys_of_a_failed_import_are_deleted() {
    let (mut t, link, _) = importing();
    assert_eq!(
        crate::migration::drop_plain_import(&mut t.ex, JOB, "why"),
        Dropping::More
    );
    t.send(link, "SET foo 2\n");
    assert_eq!(t.ex.core.engine.slot_count(key_slot(b"foo")), 0);
    assert_eq!(
        crate::migration::drop_plain_import(&mut t.ex, JOB, "why"),
        Dropping::Done
    );
    assert!(t.ex.known_imports().is_empty());
}

/// Checks that a slot's keys are also deleted from databases that are not configured here. A former
/// replica can have such keys from its primary.
#[test]
fn slot_keys_are_deleted_from_all_databases() {
    let value = || Value::Str(StrValue::new(b"v"));
    let (mut t, _, _) = importing();
    t.ex.core.engine.make_database(1);
    assert!(t.ex.core.engine.load_key(1, b"foo", None, value()));
    let mut steps = (0..5).map(|_| crate::migration::drop_plain_import(&mut t.ex, JOB, "why"));
    assert!(steps.any(|step| step == Dropping::Done));
    assert!(t.ex.core.engine.is_empty());

    // Every key of the configured databases is in the lost slot, but this must not cause a flush of
    // all databases: database 1 has a key in another slot.
    let mut t = Test::with(false, &[("cluster-enabled", "yes")]);
    t.ex.core.engine.make_database(1);
    let [foo, bar] = [b"foo", b"bar"].map(|key| key_slot(key));
    assert!(t.ex.core.engine.load_key(0, b"foo", None, value()));
    assert!(t.ex.core.engine.load_key(1, b"bar", None, value()));
    crate::migration::lose_slots(&mut t.ex, [foo].into_iter().collect());
    let left = [foo, bar].map(|slot| t.ex.core.engine.slot_count(slot));
    assert_eq!(left, [0, 1]);
    // The deletion must count as unsaved, or a crash would restore the key.
    assert_eq!(t.ex.persist.unsaved_changes(&t.ex.core), 1);
}

/// The target of a slot migration asks the source to pause writes, which begins the transfer of
/// ownership, only once one of the target's replicas has the keys. The source's replicas delete
/// their copies as soon as the target claims the slot, so the keys would otherwise exist on a
/// single node.
#[test]
fn the_source_is_to_pause_once_a_replica_has_the_keys() {
    for waits_long in [false, true] {
        let (mut t, link, _) = importing();
        let replica = t.connect();
        t.ex.replicas.adopt_stream(
            &mut t.ex.core,
            StreamStart {
                id: "s".repeat(40),
                offset: 100,
            },
        );
        t.ex.replicas.handshake(replica).stage = primary::Stage::Online;
        crate::replication::on_replica_ack(&mut t.ex, replica, 0, None);
        t.ex.migrate.send_on_import(
            &mut t.ex.core,
            |upto| t.ex.replicas.is_on_replica(upto),
            JOB,
            LinkMessage::RequestPause,
        );
        t.pass(1000);
        assert_eq!(t.read(link), "");
        match waits_long {
            false => crate::replication::on_replica_ack(&mut t.ex, replica, 100, None),
            // The replica may never catch up, so the wait times out.
            true => t.pass(10_000),
        }
        t.pass(1);
        assert!(t.read(link).contains("REQUEST-PAUSE"));
    }
    // Without replicas, the request is sent immediately.
    let (mut t, link, _) = importing();
    t.ex.migrate.send_on_import(
        &mut t.ex.core,
        |upto| t.ex.replicas.is_on_replica(upto),
        JOB,
        LinkMessage::RequestPause,
    );
    t.pass(1);
    assert!(t.read(link).contains("REQUEST-PAUSE"));
}

/// The target of a slot migration refuses `FLUSHALL` from when it has received all data until it
/// owns the slot. In that period the source may already hand over the slot and delete its own copy
/// of the keys.
#[test]
fn databases_are_not_emptied_between_the_last_data_and_the_claim() {
    let (mut t, link, client) = importing();
    t.send(link, "CLUSTER SYNCSLOTS PAUSED\n");
    t.send(client, "FLUSHALL\n");
    assert!(t.read(client).starts_with("-TRYAGAIN"));
    // This also holds after the link has closed.
    crate::migration::close_import(&mut t.ex, JOB);
    t.send(client, "FLUSHALL\n");
    assert!(t.read(client).starts_with("-TRYAGAIN"));
    assert_eq!(t.ex.core.engine.slot_count(key_slot(b"foo")), 1);
    crate::migration::adopt_plain_import(&mut t.ex, JOB);
    t.send(client, "FLUSHALL\n");
    assert_eq!(t.read(client), "+OK\n");
}

/// `FLUSHALL` on the source of a slot migration waits while the slot's writes are paused for the
/// transfer of ownership. The target already has all the keys and would not see the flush, so they
/// would survive it.
#[test]
fn databases_are_not_emptied_while_writes_wait_for_a_new_owner() {
    let mut t = Test::with(false, &[("cluster-enabled", "yes")]);
    let client = t.connect();
    let slots = SlotRanges::single(key_slot(b"foo"));
    crate::migration::pause_slots(&mut t.ex, PauseId::Job(JOB), &slots);
    t.send(client, "FLUSHALL\n");
    assert_eq!(t.read(client), "");
    crate::migration::resume_slots(&mut t.ex, PauseId::Job(JOB));
    t.pass(1);
    assert_eq!(t.read(client), "+OK\n");
}

/// While writes are paused for a replica's `CLUSTER FAILOVER`, the primary postpones deleting the
/// keys of slots that it has lost. The replica has been given a final replication offset to catch
/// up to, so nothing may be added to the stream until the pause ends.
#[test]
fn keys_of_lost_slots_are_deleted_after_a_takeover() {
    let (mut t, _, _) = importing();
    crate::migration::adopt_plain_import(&mut t.ex, JOB);
    let slot = key_slot(b"foo");
    let end = crate::replication::pause_for_takeover(&mut t.ex, 1000);
    crate::migration::lose_slots(&mut t.ex, [slot].into_iter().collect());
    t.pass(1);
    assert_eq!(t.ex.core.engine.slot_count(slot), 1);
    assert_eq!(t.ex.core.shard.journal.position().0, end);
    assert!(!t.ex.may_grant_slots());
    crate::replication::end_takeover_pause(&mut t.ex);
    assert_eq!(t.ex.core.engine.slot_count(slot), 0);
    assert!(t.ex.may_grant_slots());
}

/// `SHUTDOWN FAILOVER` waits while a slot migration is transferring ownership. On the source, the
/// promoted replica would otherwise claim a slot that the target may claim too. On the target, it
/// would delete the imported keys.
#[test]
fn shutdown_failover_waits_until_slot_ownership_is_settled() {
    let options = ShutdownOptions {
        failover: true,
        ..ShutdownOptions::default()
    };
    let mut t = Test::with(false, &[("cluster-enabled", "yes")]);
    let slots = SlotRanges::single(key_slot(b"foo"));
    crate::migration::pause_slots(&mut t.ex, PauseId::Job(JOB), &slots);
    assert!(t.ex.may_grant_slots());
    crate::shutdown::begin_shutdown(&mut t.ex, options, None);
    t.pass(1);
    assert_eq!(t.ex.core.run_state(), RunState::Running);
    assert!(!t.ex.may_grant_slots());
    crate::migration::resume_slots(&mut t.ex, PauseId::Job(JOB));
    t.pass(1);
    assert_eq!(t.ex.core.run_state(), RunState::Done);

    let (mut t, link, _) = importing();
    t.send(link, "CLUSTER SYNCSLOTS PAUSED\n");
    crate::shutdown::begin_shutdown(&mut t.ex, options, None);
    t.pass(1);
    assert_eq!(t.ex.core.run_state(), RunState::Running);
    crate::migration::adopt_plain_import(&mut t.ex, JOB);
    t.pass(1);
    assert_eq!(t.ex.core.run_state(), RunState::Done);
}

/// `MIGRATE` deletes nothing if this node has been a replica since it sent the key, because an
/// interim primary may have changed the key.
#[test]
fn a_migrate_deletes_nothing_once_this_node_has_had_a_primary() {
    for follows in [false, true] {
        let mut t = Test::with(false, &[("cluster-enabled", "yes")]);
        let value = Value::Str(StrValue::new(b"v"));
        assert!(t.ex.core.engine.load_key(0, b"k", None, value));
        let (conn, keys) = (t.connect(), [b"k".to_vec()]);
        let token = DeferredToken { conn, seq: 7 };
        let sent = crate::migration::collect_keys(&mut t.ex, token, 0, &keys);
        assert_eq!(sent.map(|sent| sent.len()), Ok(1));
        if follows {
            crate::replication::follow_in_cluster(&mut t.ex, "primary".into(), 6379, false);
            crate::replication::lead_in_cluster(&mut t.ex, false);
        }
        crate::migration::finish_migrate(&mut t.ex, token, 0, &keys, &[], b"+OK\r\n");
        assert_eq!(t.ex.core.key_exists(0, b"k"), follows);
    }
}

/// `MIGRATE` deletes nothing once the process is shutting down. The data files are already closed,
/// so the key would reappear at the next startup.
#[test]
fn a_migrate_deletes_nothing_once_the_process_ends() {
    let mut t = Test::new(false);
    let (conn, keys) = (t.connect(), [b"k".to_vec()]);
    t.send(conn, "SET k v\n");
    let token = DeferredToken { conn, seq: 7 };
    assert!(crate::migration::collect_keys(&mut t.ex, token, 0, &keys).is_ok());
    t.ex.core.set_run_state(RunState::Stopping);
    crate::migration::finish_migrate(&mut t.ex, token, 0, &keys, &[], b"+OK\r\n");
    assert!(t.ex.core.key_exists(0, b"k"));
}

/// An import is refused if its slots already have keys on this node. Those would be
/// indistinguishable from the job's keys, which are deleted if the job fails.
#[test]
fn keys_that_are_here_already_are_not_mixed_with_others() {
    let (mut t, _, _) = importing();
    let other = t.connect();
    let slots = SlotRanges::single(key_slot(b"foo"));
    let begun =
        crate::migration::begin_plain_import(&mut t.ex, other, JobId([3; 20]), SOURCE, &slots);
    assert!(begun.is_err());
    assert_eq!(t.ex.core.engine.slot_count(key_slot(b"foo")), 1);
}

/// A slot import that is requested while a replica's `CLUSTER FAILOVER` is in progress is refused,
/// and its cleanup finishes immediately. The cleanup cannot be left to the next primary, because
/// that replica does not know about the import.
#[test]
fn a_job_that_comes_during_a_takeover_is_over_at_once() {
    let mut t = Test::with(false, &[("cluster-enabled", "yes")]);
    let link = t.connect();
    crate::replication::pause_for_takeover(&mut t.ex, 1000);
    let slots = SlotRanges::single(key_slot(b"foo"));
    let begun = crate::migration::begin_plain_import(&mut t.ex, link, JOB, SOURCE, &slots);
    assert!(begun.is_err());
    assert_eq!(
        crate::migration::drop_plain_import(&mut t.ex, JOB, "why"),
        Dropping::Done
    );
}

/// The primary's stream announces the start and end of a slot import with
/// `CLUSTER SYNCSLOTS ESTABLISH` and `FINISH`. Between the two, a replica hides the slot's keys
/// from clients.
#[test]
fn notices_hide_slots() {
    let (mut t, _, client) = importing();
    crate::migration::adopt_plain_import(&mut t.ex, JOB);
    let (job, slot) = (JOB.to_string(), key_slot(b"foo").to_string());
    let (job, slot) = (job.as_bytes(), slot.as_bytes());
    let begun: [&[u8]; 8] = [
        b"CLUSTER",
        b"SYNCSLOTS",
        b"ESTABLISH",
        b"NAME",
        job,
        b"SLOTSRANGE",
        slot,
        slot,
    ];
    t.ex.migrate.on_import_notice(&mut t.ex.core, &begun);
    t.send(client, "DBSIZE\n");
    assert_eq!(t.read(client), ":0\n");
    let ended: [&[u8]; 7] = [
        b"CLUSTER",
        b"SYNCSLOTS",
        b"FINISH",
        b"STATE",
        b"success",
        b"NAME",
        job,
    ];
    t.ex.migrate.on_import_notice(&mut t.ex.core, &ended);
    t.send(client, "DBSIZE\n");
    assert_eq!(t.read(client), ":1\n");
}
