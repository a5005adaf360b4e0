//! Tests of an executor that learns late of leadership changes in its Raft group.

use super::Test;
use crate::connection::Wait;
use crate::journal::AnyJournal;
use crate::journal::AsyncJournal;
use crate::journal::mock_group::{Group, ME};
use crate::journal::quorum::{GroupCell, QuorumJournal};
use holdfast_ids::ShardId;
use holdfast_raft_log::{Leadership, LeadershipId};
use holdfast_rdb::DumpCodec;
use holdfast_shard::entry::Level;
use holdfast_shard::replica::Replica;
use holdfast_slot_migration::ShardSlots;

fn replica() -> Replica {
    Replica::new(ME, ShardSlots::new(ShardId([9; 20])))
}

/// A write is waiting while the executor is busy. Meanwhile another node is elected and sends a
/// snapshot, which the executor installs before it learns of the election. The write must then
/// fail, because executing it as if this node were still the leader would terminate the process.
#[test]
fn parked_write_fails_when_a_snapshot_precedes_the_leadership_change() {
    let cell = GroupCell::default();
    let mut t = Test::new(false);
    let journal = QuorumJournal::new(replica(), cell.clone());
    t.ex.set_journal(journal.into());
    let (term, first_index) = (1, 0);
    crate::durability::take_leadership(
        &mut t.ex,
        Leadership::Leader(LeadershipId { term, first_index }),
    );
    let client = t.connect();
    let words = [&b"SET"[..], b"k", b"v"].map(Into::into);
    t.ex.park(client, Wait::Route, words.into());

    // This node is not the group's leader.
    assert!(cell.set(Group::default()).is_ok());
    let engine = t.ex.core.empty_engine(Box::new(DumpCodec::default()));
    assert!(crate::durability::install_state(&mut t.ex, engine, replica()).is_some());
    t.ex.retry_woken();
    t.ex.flush_effects();
    assert_eq!(t.ex.core.engine.dbsize(0), 0);
    let told = t.read(client);
    assert!(told.starts_with("-CLUSTERDOWN "), "{told}");
}

/// A node can lose its leadership while it rebuilds its data from the log. It must not resume
/// serving as leader when the rebuild finishes, because any writes would be lost and force another
/// rebuild.
#[test]
fn nobody_is_served_in_a_leadership_that_has_ended_during_a_rebuild() {
    let serving = |t: &mut Test| t.ex.quorum().and_then(|it| it.replica().serving());
    let cell = GroupCell::default();
    let mut t = Test::new(false);
    let journal = QuorumJournal::new(replica(), cell.clone());
    t.ex.set_journal(journal.into());
    let (term, first_index) = (1, 0);
    let leadership = Leadership::Leader(LeadershipId { term, first_index });
    crate::durability::take_leadership(&mut t.ex, leadership);
    assert!(serving(&mut t).is_some());

    // This node is not the group's leader.
    assert!(cell.set(Group::default()).is_ok());
    let engine = t.ex.core.empty_engine(Box::new(DumpCodec::default()));
    assert!(crate::durability::install_state(&mut t.ex, engine, replica()).is_some());
    assert_eq!(serving(&mut t), None);
    // A stale leadership notification may also arrive this late.
    crate::durability::take_leadership(&mut t.ex, leadership);
    assert_eq!(serving(&mut t), None);
}

/// `DUMP` must still respect `rdbcompression no` after the engine has been replaced, even if the
/// new engine was created with compression enabled.
#[test]
fn payloads_are_made_as_configured_in_another_engine() {
    for is_new_shard in [false, true] {
        let mut t = Test::with(false, &[("rdbcompression", "no")]);
        let journal = || QuorumJournal::new(replica(), GroupCell::default());
        t.ex.set_journal(journal().into());
        let (term, first_index) = (1, 0);
        let leadership = Leadership::Leader(LeadershipId { term, first_index });
        crate::durability::take_leadership(&mut t.ex, leadership);
        let compressing = DumpCodec {
            compress: true,
            ..DumpCodec::default()
        };
        let engine = t.ex.core.empty_engine(Box::new(compressing));
        match is_new_shard {
            true => crate::durability::enter_shard(&mut t.ex, journal(), engine),
            false => {
                assert!(crate::durability::install_state(&mut t.ex, engine, replica()).is_some())
            }
        }
        crate::durability::take_leadership(&mut t.ex, leadership);
        // Use an async journal, because nothing is committed in this test.
        t.ex.set_journal(AnyJournal::Async(AsyncJournal::default()));
        let client = t.connect();
        let long = "a".repeat(200);
        t.send(client, &format!("SET k {long}\nDUMP k\n"));
        let told = t.read(client);
        assert!(told.contains(&long), "{told}");
    }
}

/// Checks that statistics survive replacing the engine. Otherwise monitoring would conclude that
/// the node had restarted.
#[test]
fn statistics_survive_replacing_the_engine() {
    let mut t = Test::new(false);
    let client = t.connect();
    t.send(client, "GET k\nGET k\n");
    let journal = QuorumJournal::new(replica(), GroupCell::default());
    t.ex.set_journal(journal.into());
    let empty = t.ex.core.empty_engine(Box::new(DumpCodec::default()));
    drop(crate::durability::drop_state(&mut t.ex, empty));
    let engine = t.ex.core.empty_engine(Box::new(DumpCodec::default()));
    assert!(crate::durability::install_state(&mut t.ex, engine, replica()).is_some());
    assert_eq!(t.ex.core.engine.stats().keyspace_misses, 2);
}

/// A member refuses data commands in every state in which its data may be stale, incomplete or
/// never committed.
#[test]
fn untrusted_data_is_never_served() {
    type Build = fn(QuorumJournal) -> QuorumJournal;
    type Change = fn(&mut QuorumJournal);
    let states: [(&str, Build, Change); 5] = [
        ("", |journal| journal, |_| ()),
        ("-LOADING ", |journal| journal.loading(true), |_| ()),
        (
            "-LOADING ",
            |journal| journal.forming(Some(Default::default())),
            |_| (),
        ),
        (
            "-LOADING This node is rebuilding its data",
            |journal| journal,
            QuorumJournal::distrust,
        ),
        (
            "-CLUSTERDOWN This node was removed",
            |journal| journal,
            QuorumJournal::on_removed,
        ),
    ];
    for (refusal, build, change) in states {
        let mut t = Test::with(false, &[("durability", "quorum")]);
        let journal = QuorumJournal::new(replica(), GroupCell::default());
        t.ex.set_journal(build(journal).into());
        let (term, first_index) = (1, 0);
        crate::durability::take_leadership(
            &mut t.ex,
            Leadership::Leader(LeadershipId { term, first_index }),
        );
        change(
            t.ex.core
                .shard
                .journal
                .quorum_mut()
                .expect("a durable shard"),
        );
        for line in [
            "GET k",
            "SET k v",
            "DBSIZE",
            "EVAL \"return 1\" 0",
            "MULTI\nINCR k\nEXEC",
        ] {
            let client = t.connect();
            t.send(client, &format!("{line}\n"));
            let told = t.read(client);
            let is_refused = told.contains("-LOADING ") || told.contains("-CLUSTERDOWN ");
            assert_eq!(is_refused, !refusal.is_empty(), "{refusal}: {line}: {told}");
            assert!(told.contains(refusal), "{refusal}: {line}: {told}");
        }
        assert_eq!(
            t.ex.core.key_exists(0, b"k"),
            refusal.is_empty(),
            "{refusal}"
        );
    }
}

/// Members of release 1.0 would misread a tag, and a server's keys never move to another shard.
#[test]
fn scan_cursors_are_tagged_only_in_a_cluster_whose_upgrade_is_finalized() {
    for (is_cluster, level, is_tagged) in [
        ("yes", Level::NEWEST, true),
        ("yes", Level::FINALIZED, false),
        ("no", Level::NEWEST, false),
    ] {
        let directives = [("durability", "quorum"), ("cluster-enabled", is_cluster)];
        let mut t = Test::with(false, &directives);
        let replica = Replica::new(ME, ShardSlots::new(ShardId([9; 20]))).at_level(level);
        t.ex.set_journal(QuorumJournal::new(replica, GroupCell::default()).into());
        t.ex.core.update_cursor_tag();
        let tag = t.ex.core.engine.config().cursor_tag;
        assert_eq!(tag.is_some(), is_tagged, "{is_cluster} {level:?}");
    }
}
