//! Tests of the replies that clients get while a shard's leader changes.

use super::Test;
use crate::connection::Wait;
use crate::core::control::{ToControl, control_queue};
use crate::core::routing::{Endpoint, Routing};
use crate::durability::exec::own_slots;
use crate::journal::quorum::QuorumJournal;
use crate::mailbox::ToExecutor;
use holdfast_config::NodeMode;
use holdfast_ids::{MemberId, NodeId, ShardId, ShardRole, SlotRanges, SlotSet};
use holdfast_raft_log as raft;
use holdfast_rdb::DumpCodec;
use holdfast_shard::apply::AppliedRecord;
use holdfast_shard::replica::Replica;
use holdfast_slot_migration::{Applied, ShardSlots, SlotRecord};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

fn id(n: u8) -> NodeId {
    NodeId([n; 20])
}

/// Returns the routing table of a replica of node 2, which owns all slots.
pub(crate) fn table_of_replica() -> Arc<Routing> {
    let mut routing = table(2);
    if let Some(routing) = Arc::get_mut(&mut routing) {
        routing.role = ShardRole::Replica;
        routing.primary = Some(id(2));
    }
    routing
}

/// Returns node 1's routing table for a shard of two nodes, with all slots assigned to `owner`.
pub(crate) fn table(owner: u8) -> Arc<Routing> {
    let end = |n: u8| Endpoint {
        node: id(n),
        ip: "10.0.0.1".into(),
        host: "10.0.0.1".into(),
        host_v6: "10.0.0.1".into(),
        port: 7000 + u16::from(n),
        tls_port: 0,
    };
    let owned = (0..16384).map(|slot| (slot, usize::from(owner) - 1));
    let mut routing = Routing::new(id(1), vec![end(1), end(2)], owned);
    routing.state_ok = true;
    routing.shard.insert(id(2));
    Arc::new(routing)
}

#[test]
fn clients_are_sent_to_the_new_leader_once_log_and_table_agree() {
    let mut t = Test::new(true);
    let client = t.connect();
    t.ex.core.shard.served.own(SlotSet::full());
    t.ex.core.shard.routing = Some(table(1));
    t.ex.core.note_leader(false, None);
    t.ex.on_role(ShardRole::Replica, 2);
    t.send(client, "SET x 1\n");
    assert_eq!(t.read(client), "", "nobody leads yet");
    t.ex.core.note_leader(false, Some(id(2)));
    t.ex.core.wake(Wait::Route);
    t.ex.retry_woken();
    assert_eq!(t.read(client), "", "the other one may not serve yet");
    let mut early = Routing::clone(&table(2));
    early.awaits_leader = true;
    t.ex.core.shard.routing = Some(Arc::new(early));
    t.ex.core.wake(Wait::Route);
    t.ex.retry_woken();
    assert_eq!(t.read(client), "", "it has not announced itself");
    t.ex.core.shard.routing = Some(table(2));
    t.ex.core.wake(Wait::Route);
    t.ex.retry_woken();
    assert_eq!(t.read(client), "-MOVED 16287 10.0.0.1:7002\n");

    // The wait for a leader times out.
    t.ex.core.note_leader(false, None);
    t.send(client, "SET x 1\n");
    assert_eq!(t.read(client), "");
    t.pass(2000);
    assert_ne!(t.read(client), "");
}

/// While a node replays its log at startup and has no contact with a leader, it redirects
/// clients to the slot's last known owner. It avoids replying `-CLUSTERDOWN` because client
/// libraries pass that error on to the application.
#[test]
fn replaying_node_redirects_to_the_last_known_owner() {
    let directives = [
        ("durability", "quorum"),
        ("cluster-enabled", "yes"),
        ("cluster-node-timeout", "5000"),
    ];
    let mut t = Test::with(false, &directives);
    let client = t.connect();
    let show = |t: &mut Test, owner: u8, is_same_shard: bool| {
        let mut routing = Routing::clone(&table(owner));
        routing.role = ShardRole::Replica;
        if !is_same_shard {
            routing.shard.remove(&id(2));
        }
        t.ex.on_message(ToExecutor::Routing(Arc::new(routing)));
        t.pass(1);
    };
    let get = |t: &mut Test| {
        t.send(client, "GET x\n");
        t.read(client)
    };
    let moved = "-MOVED 16287 10.0.0.1:7002\n";
    let loading = "-LOADING Valkey is loading the dataset in memory\n";
    assert_eq!(get(&mut t), "", "the file is not read yet");
    show(&mut t, 2, true);
    assert_eq!(t.read(client), moved);

    show(&mut t, 1, true);
    assert_eq!(get(&mut t), "", "this node has led");
    t.pass(2000);
    assert_eq!(t.read(client), loading);

    // The other node may also be replaying its log and redirect back here, so redirections stop
    // after a while.
    show(&mut t, 2, true);
    assert_eq!(get(&mut t), moved);
    t.pass(5000);
    assert_eq!(get(&mut t), loading);
    show(&mut t, 2, false);
    assert_eq!(get(&mut t), moved);
}

/// Clients wait a limited time for a leader to be found. At startup that time must be measured from
/// the end of the log replay, however long the replay took, because the node cannot discover a
/// leader before then.
#[test]
fn clients_wait_for_a_leader_from_the_end_of_reading_the_log() {
    let mut t = Test::with(false, &[("durability", "quorum")]);
    let client = t.connect();
    let slots = ShardSlots::new(ShardId([9; 20]));
    let replica = Replica::new(MemberId([1; 20]), slots);
    let journal = QuorumJournal::new(replica, Default::default()).loading(true);
    t.ex.set_journal(journal.into());
    t.ex.core.shard.served.own(SlotSet::full());
    t.ex.core.shard.routing = Some(table(1));
    t.pass(60_000);
    t.send(client, "GET x\n");
    assert!(t.read(client).starts_with("-LOADING "));
    crate::durability::end_log_read(&mut t.ex);
    t.send(client, "GET x\n");
    assert_eq!(t.read(client), "");
    t.ex.core.note_leader(false, Some(id(2)));
    t.ex.core.shard.routing = Some(table(2));
    t.ex.core.wake(Wait::Route);
    t.ex.retry_woken();
    assert_eq!(t.read(client), "-MOVED 16287 10.0.0.1:7002\n");
}

/// An election must not extend the timeout of a blocking command. A client library may drop the
/// connection if no reply arrives shortly after that timeout.
#[test]
fn election_does_not_extend_a_blocking_timeout() {
    let mut t = Test::new(true);
    let (worker, producer) = (t.connect(), t.connect());
    t.ex.core.shard.served.own(SlotSet::full());
    t.ex.core.shard.routing = Some(table(1));
    let lose_leadership = |t: &mut Test| {
        t.ex.core.note_leader(false, None);
        t.ex.on_role(ShardRole::Replica, 2);
    };
    let lead_again = |t: &mut Test| {
        t.ex.core.note_leader(true, None);
        t.ex.on_role(ShardRole::Primary, 3);
    };
    t.send(worker, "BLPOP x 1\n");
    t.pass(600);
    lose_leadership(&mut t);
    lead_again(&mut t);
    t.pass(399);
    assert_eq!(t.read(worker), "");
    t.pass(1);
    assert_eq!(t.read(worker), "*-1\n");

    // Once a blocking command has been served, its deadline must not carry over to the next
    // command.
    t.send(worker, "BLPOP x 1\n");
    lose_leadership(&mut t);
    t.send(producer, "RPUSH x job\n");
    t.pass(500);
    lead_again(&mut t);
    t.pass(1);
    t.commit_all();
    assert_eq!(t.read(worker), "*2\n$1\nx\n$3\njob\n");
    t.send(worker, "BLPOP x 1\n");
    t.pass(999);
    assert_eq!(t.read(worker), "");
    t.pass(1);
    assert_eq!(t.read(worker), "*-1\n");
}

/// During an election, a write without keys waits instead of failing with `-READONLY`. The client
/// may have been sent here because other nodes already list this node as the new leader, before it
/// has taken up that role.
#[test]
fn a_write_without_keys_waits_for_the_new_leader() {
    let mut t = Test::new(true);
    let client = t.connect();
    t.ex.core.shard.routing = Some(table(1));
    t.ex.core.note_leader(false, None);
    t.ex.on_role(ShardRole::Replica, 2);
    t.send(client, "FLUSHALL\n");
    assert_eq!(t.read(client), "", "nobody leads yet");
    t.ex.core.note_leader(true, None);
    t.ex.on_role(ShardRole::Primary, 3);
    t.pass(1);
    t.commit_all();
    assert_eq!(t.read(client), "+OK\n");

    t.ex.core.note_leader(false, Some(id(2)));
    t.ex.on_role(ShardRole::Replica, 4);
    t.send(client, "FLUSHALL\n");
    assert!(t.read(client).starts_with("-READONLY "));
}

/// Checks that a client that disconnects during an election is unblocked. Otherwise the command
/// would pop an element that no client receives.
#[test]
fn client_that_disconnects_during_an_election_is_unblocked() {
    let mut t = Test::new(true);
    let (worker, producer) = (t.connect(), t.connect());
    t.ex.core.shard.served.own(SlotSet::full());
    t.ex.core.shard.routing = Some(table(1));
    t.send(worker, "BLPOP x 0\n");
    t.ex.core.note_leader(false, None);
    t.ex.on_role(ShardRole::Replica, 2);
    t.send(producer, "RPUSH x job\n");
    assert!(t.ex.on_input_over(worker));
    t.ex.core.note_leader(true, None);
    t.ex.on_role(ShardRole::Primary, 3);
    t.pass(1);
    t.send(producer, "LLEN x\n");
    t.commit_all();
    assert_eq!(t.read(producer), ":1\n:1\n");
    assert!(t.ex.is_over(worker));
}

/// A Pub/Sub message that follows an uncommitted write is sent to other nodes only after the write
/// commits. Local subscribers wait for that commit, and remote ones must not learn of the write any
/// earlier.
#[test]
fn messages_reach_other_nodes_only_after_preceding_writes_commit() {
    let mut t = Test::new(true);
    let (control, mut inbox) = control_queue();
    t.ex.core.control = control;
    t.ex.core.settings.mode = NodeMode::Cluster;
    t.ex.core.shard.routing = Some(table(1));
    let client = t.connect();
    let mut published = || {
        let told = std::iter::from_fn(|| inbox.try_recv().ok());
        told.filter(|it| matches!(it, ToControl::Publish { .. }))
            .count()
    };
    for alone in ["PUBLISH c m\n", "MULTI\nPUBLISH c m\nEXEC\n"] {
        t.send(client, alone);
        assert_eq!(published(), 1);
    }
    // The second message must not overtake the first.
    let transaction = "MULTI\nSET x 1\nPUBLISH c m\nEXEC\n";
    t.send(client, &format!("{transaction}PUBLISH c m\n"));
    assert_eq!(published(), 0);
    t.commit_all();
    assert_eq!(published(), 2);

    t.send(client, transaction);
    crate::durability::fail_held_writes(&mut t.ex);
    t.commit_all();
    assert_eq!(published(), 0, "the write is lost");
    t.send(client, transaction);
    t.pass(1500);
    t.commit_all();
    assert_eq!(published(), 0, "the quorum does not answer");
    assert_eq!(t.ex.pubsub.link_bytes(), 0);
}

/// Pub/Sub messages from a script are delivered once the script's writes commit, however long the
/// script runs. The writes are replicated only after the script ends, so the commit timeout, which
/// would drop the messages, must be measured from then.
#[test]
fn a_message_waits_for_the_end_of_its_script_however_long_that_takes() {
    let mut t = Test::new(true);
    let (control, mut inbox) = control_queue();
    t.ex.core.control = control;
    t.ex.core.settings.mode = NodeMode::Cluster;
    t.ex.core.shard.routing = Some(table(1));
    t.slice_scripts();
    let (subscriber, client) = (t.connect(), t.connect());
    t.send(subscriber, "SUBSCRIBE c\n");
    t.read(subscriber);
    let script = "redis.call('PUBLISH', 'c', redis.call('INCR', 'n')) \
                  for i = 1, 1000000 do end redis.call('PUBLISH', 'c', 2)";
    t.send(client, &format!("EVAL \"{script}\" 0\n"));
    t.pass(1500);
    assert!(t.ex.scripts.is_paused());
    t.finish_scripts();
    t.pass(500);
    assert_eq!(t.read(subscriber), "");
    t.commit_all();
    let message = "*3\n$7\nmessage\n$1\nc\n$1\n";
    assert_eq!(t.read(subscriber), format!("{message}1\n{message}2\n"));
    let told = std::iter::from_fn(|| inbox.try_recv().ok());
    let published = told.filter(|it| matches!(it, ToControl::Publish { .. }));
    assert_eq!(published.count(), 2);
}

/// Checks that a blocked reader on a replica is redirected when its slot moves. Nothing else would
/// unblock it.
#[test]
fn blocked_reader_is_redirected_when_the_slot_moves() {
    let mut t = Test::new(true);
    let reader = t.connect();
    t.ex.core.shard.routing = Some(table_of_replica());
    t.ex.core.shard.served.own(SlotSet::full());
    t.ex.core.note_leader(false, Some(id(2)));
    t.ex.on_role(ShardRole::Replica, 2);
    t.send(reader, "READONLY\nXREAD BLOCK 0 STREAMS x $\n");
    assert_eq!(t.read(reader), "+OK\n");
    t.ex.core.shard.served.own(SlotSet::new());
    let slots = SlotRanges::new(&[(16287, 16287)]).unwrap();
    let record = SlotRecord::Unassign {
        slots: slots.clone(),
    };
    let applied = AppliedRecord {
        mine: None,
        record,
        outcome: Ok(Applied::Unassigned(slots)),
    };
    crate::migration::migrate_on_records(&mut t.ex, &[applied]);
    assert_eq!(t.read(reader), "-MOVED 16287 10.0.0.1:7002\n");
}

/// A reader that is blocked on a replica must be redirected if the replica installs a snapshot in
/// which the shard no longer owns the key's slot. The snapshot replaces the log entry that removed
/// the slot, so nothing else would unblock the reader.
#[test]
fn blocked_reader_is_redirected_when_a_snapshot_lacks_the_slot() {
    let mut t = Test::new(false);
    let reader = t.connect();
    let replica = |slots| Replica::new(MemberId([1; 20]), slots);
    let mut slots = ShardSlots::new(ShardId([9; 20]));
    let all = SlotRecord::Assign {
        slots: SlotRanges::all(),
        taken: 1,
    };
    assert!(slots.apply(&all).is_ok());
    let journal = QuorumJournal::new(replica(slots), Default::default());
    t.ex.set_journal(journal.into());
    t.ex.core.shard.routing = Some(table_of_replica());
    own_slots(&mut t.ex.core);
    t.ex.core.note_leader(false, Some(id(2)));
    t.ex.on_role(ShardRole::Replica, 2);
    t.send(reader, "READONLY\nXREAD BLOCK 0 STREAMS x $\n");
    assert_eq!(t.read(reader), "+OK\n");
    let engine = t.ex.core.empty_engine(Box::new(DumpCodec::default()));
    let without_slots = replica(ShardSlots::new(ShardId([9; 20])));
    t.ex.begin_turn(t.now);
    assert!(crate::durability::install_state(&mut t.ex, engine, without_slots).is_some());
    t.ex.end_turn();
    assert_eq!(t.read(reader), "-MOVED 16287 10.0.0.1:7002\n");
}

/// Only the leader of a durable shard reports the role `master`, because proxies send writes to any
/// node that reports it.
#[test]
fn only_the_leader_of_a_durable_shard_reports_master() {
    let mut t = Test::new(true);
    let client = t.connect();
    let role = |t: &mut Test| {
        t.send(client, "INFO replication\n");
        let told = t.read(client);
        let role = told.lines().find_map(|line| line.strip_prefix("role:"));
        role.map(str::to_owned)
    };
    // The cluster bus has not reported this node's role yet.
    t.ex.core.shard.routing = Some(Arc::new(Routing::empty(id(1))));
    assert_eq!(role(&mut t).as_deref(), Some("master"));
    t.ex.on_role(ShardRole::Replica, 2);
    assert_eq!(role(&mut t).as_deref(), Some("slave"));
}

/// A witness (a voter that serves no keys) reports itself as a replica of itself in `INFO` and
/// `HELLO`, as it does in `CLUSTER NODES`. It must not report `master`, because some clients write
/// to every node that does.
#[test]
fn a_witness_is_a_replica_of_itself() {
    let mut t = Test::with(false, &[("cluster-enabled", "yes")]);
    let client = t.connect();
    let mut routing = Routing::clone(&table(2));
    routing.role = ShardRole::Witness;
    routing.primary = Some(id(1));
    t.ex.core.shard.routing = Some(Arc::new(routing));
    t.send(client, "INFO replication\nHELLO\n");
    let told = t.read(client);
    for line in [
        "role:slave",
        "master_host:10.0.0.1",
        "master_port:7001",
        "master_link_status:up",
        "replica",
    ] {
        assert!(told.contains(&format!("\n{line}\n")), "{told}");
    }
}

/// A witness stores no keys, so it redirects even data commands without key arguments, such as
/// `DBSIZE`. Some clients send these to an arbitrary cluster node and follow the redirection.
#[test]
fn witness_redirects_keyless_data_commands() {
    let mut t = Test::new(false);
    let client = t.connect();
    let mut routing = Routing::clone(&table(2));
    routing.role = ShardRole::Witness;
    routing.primary = Some(id(1));
    t.ex.core.shard.routing = Some(Arc::new(routing));
    for command in [
        "DBSIZE",
        "RANDOMKEY",
        "SCAN 0",
        "KEYS *",
        "FLUSHALL",
        "EVAL return{} 0",
        "EVALSHA 0 0",
        "FUNCTION LIST",
        "FUNCTION FLUSH",
        "FUNCTION DUMP",
    ] {
        t.send(client, &format!("{command}\n"));
        let told = t.read(client);
        assert_eq!(told, "-MOVED 0 10.0.0.1:7002\n", "{command}");
    }
    t.send(client, "MULTI\nDBSIZE\nEXEC\n");
    assert!(t.read(client).contains("-EXECABORT"));
    // These commands need no data and are not redirected. That includes `SCRIPT LOAD`, because
    // clients send it to every node and fail if any node refuses it.
    for command in [
        "PING",
        "SCRIPT LOAD return",
        "SCRIPT EXISTS 0",
        "SCRIPT FLUSH",
        "FUNCTION STATS",
        "OBJECT HELP",
        "PUBLISH channel message",
        "CONFIG GET port",
        "CLIENT ID",
        "COMMAND COUNT",
        "WATCH",
        "MULTI\nPING\nEXEC",
    ] {
        t.send(client, &format!("{command}\n"));
        let told = t.read(client);
        assert!(
            !told.contains("MOVED") && !told.is_empty(),
            "{command}: {told}"
        );
    }
    // A witness that has not joined a cluster answers `DBSIZE` itself, because
    // `valkey-cli --cluster add-node` checks that a new node is empty.
    let mut alone = Routing::empty(id(1));
    alone.role = ShardRole::Witness;
    t.ex.core.shard.routing = Some(Arc::new(alone));
    t.send(client, "DBSIZE\n");
    assert_eq!(t.read(client), ":0\n");
}

/// A replica reports its primary by IP address, because the host announced to clients may be a
/// hostname, or empty.
#[test]
fn a_replica_names_its_primary_by_its_address() {
    let mut t = Test::new(true);
    let client = t.connect();
    let primary = Endpoint {
        node: id(2),
        ip: "10.0.0.2".into(),
        host: String::new(),
        host_v6: String::new(),
        port: 0,
        tls_port: 7002,
    };
    let mut routing = Routing::new(id(1), vec![primary], std::iter::empty());
    routing.role = ShardRole::Replica;
    routing.primary = Some(id(2));
    t.ex.core.shard.routing = Some(Arc::new(routing));
    t.ex.on_role(ShardRole::Replica, 2);
    t.send(client, "INFO replication\nROLE\n");
    let told = t.read(client);
    for line in [
        "master_host:10.0.0.2",
        "master_port:7002",
        "master_link_status:up",
        "connected",
    ] {
        assert!(told.contains(&format!("\n{line}\n")), "{told}");
    }
}

/// A replica stops serving reads after it has had no leader for too long, because the shard may
/// have continued without it.
#[test]
fn replica_without_a_leader_stops_serving_reads() {
    let mut t = Test::with(true, &[("cluster-node-timeout", "5000")]);
    let reader = t.connect();
    let follow = |t: &mut Test, reads_when_down| {
        let mut routing = table(2);
        if let Some(routing) = Arc::get_mut(&mut routing) {
            routing.role = ShardRole::Replica;
            routing.primary = Some(id(2));
            routing.reads_when_down = reads_when_down;
        }
        t.ex.core.shard.routing = Some(routing);
    };
    follow(&mut t, false);
    t.ex.core.shard.served.own(SlotSet::full());
    t.ex.core.note_leader(false, Some(id(2)));
    t.ex.on_role(ShardRole::Replica, 2);
    t.send(reader, "READONLY\n");
    assert_eq!(t.read(reader), "+OK\n");
    let waiting = t.connect();
    t.send(waiting, "READONLY\nXREAD BLOCK 0 STREAMS x $\n");
    let get = |t: &mut Test, leaderless_s| {
        t.journal().leaderless_s = leaderless_s;
        t.pass(100);
        t.send(reader, "GET k\n");
        t.read(reader)
    };
    assert_eq!(get(&mut t, None), "$-1\n");
    assert_eq!(get(&mut t, Some(4)), "$-1\n");
    assert_eq!(t.read(waiting), "+OK\n");
    let down = "-CLUSTERDOWN The cluster is down\n";
    assert_eq!(get(&mut t, Some(5)), down);
    assert_eq!(t.read(waiting), down);
    assert_eq!(get(&mut t, Some(-1)), down);
    follow(&mut t, true);
    assert_eq!(get(&mut t, Some(5)), "$-1\n");
    t.ex.core.settings.serves_stale_data = false;
    assert!(get(&mut t, Some(1)).starts_with("-MASTERDOWN "));
    assert_eq!(get(&mut t, None), "$-1\n");
}

/// A replica that returns after an hour offline serves reads only once it has caught up, which can
/// take minutes.
#[test]
fn a_replica_that_is_back_answers_once_it_has_caught_up() {
    let mut t = Test::with(true, &[("cluster-node-timeout", "5000")]);
    let reader = t.connect();
    t.ex.core.shard.routing = Some(table_of_replica());
    t.ex.core.shard.served.own(SlotSet::full());
    t.ex.core.note_leader(false, Some(id(2)));
    t.ex.on_role(ShardRole::Replica, 2);
    t.send(reader, "READONLY\n");
    assert_eq!(t.read(reader), "+OK\n");
    let get = |t: &mut Test, leaderless_s, entry_progress| {
        t.journal().leaderless_s = leaderless_s;
        t.journal().entry_progress = entry_progress;
        t.pass(100);
        t.send(reader, "GET k\n");
        t.read(reader)
    };
    let down = "-CLUSTERDOWN The cluster is down\n";
    assert_eq!(get(&mut t, None, (7, 5)), "$-1\n", "it was not away");
    assert_eq!(get(&mut t, Some(3600), (7, 7)), down);
    assert_eq!(get(&mut t, None, (90, 7)), down);
    assert_eq!(get(&mut t, Some(1), (90, 8)), down);
    assert_eq!(get(&mut t, None, (95, 9)), down);
    // The replica serves reads again once it has applied the 90 entries that were committed when it
    // returned, although more have been written since.
    assert_eq!(get(&mut t, None, (200, 95)), "$-1\n");
}

/// A former primary that was partitioned for an hour serves reads only once it has caught up.
/// Another node was elected soon after the partition began, so its data is an hour out of date.
#[test]
fn a_former_primary_that_is_back_answers_once_it_has_caught_up() {
    let mut t = Test::with(true, &[("cluster-node-timeout", "5000")]);
    let reader = t.connect();
    let an_hour_ago = raft::Clock::here().now().before(Duration::from_secs(3600));
    t.journal().followed_since = Some(an_hour_ago);
    t.pass(100);
    // The node does not know yet that it has lost leadership.
    t.journal().followed_since = None;
    t.pass(100);
    t.ex.core.shard.routing = Some(table_of_replica());
    t.ex.core.shard.served.own(SlotSet::full());
    t.ex.core.note_leader(false, Some(id(2)));
    t.ex.on_role(ShardRole::Replica, 2);
    t.send(reader, "READONLY\n");
    assert_eq!(t.read(reader), "+OK\n");
    let get = |t: &mut Test, entry_progress| {
        t.journal().entry_progress = entry_progress;
        t.pass(100);
        t.send(reader, "GET k\n");
        t.read(reader)
    };
    let down = "-CLUSTERDOWN The cluster is down\n";
    assert_eq!(get(&mut t, (90, 7)), down);
    assert_eq!(get(&mut t, (95, 90)), "$-1\n");
}

/// A blocked `READONLY` client is not failed immediately when its node is demoted from primary to
/// replica. A replica fails such clients once it has been without a leader for too long. That time
/// must count from the demotion, even if the node has never received a message from another leader.
#[test]
fn readonly_client_stays_blocked_when_the_primary_is_demoted() {
    let mut t = Test::with(true, &[("cluster-node-timeout", "5000")]);
    t.ex.core.shard.routing = Some(table(1));
    t.ex.core.shard.served.own(SlotSet::full());
    t.ex.core.note_leader(true, Some(id(1)));
    let waiting = t.connect();
    t.send(waiting, "READONLY\nXREAD BLOCK 0 STREAMS x $\n");
    assert_eq!(t.read(waiting), "+OK\n");
    t.journal().leaderless_s = Some(-1);
    t.ex.on_role(ShardRole::Replica, 2);
    t.ex.core.note_leader(false, None);
    for _ in 0..40 {
        t.pass(100);
    }
    assert_eq!(t.read(waiting), "");
    for _ in 0..20 {
        t.pass(100);
    }
    assert!(t.read(waiting).starts_with("-CLUSTERDOWN"));
}

/// While writes to a slot are paused for a migration, a read of an expired key in that slot waits.
/// The read may report the key as missing only after its deletion is logged, which the pause
/// prevents. Otherwise the key could reappear on the slot's next owner, whose clock may be behind.
#[test]
fn a_read_in_a_paused_slot_does_not_say_that_a_key_has_expired() {
    let mut t = Test::new(true);
    t.ex.core.shard.routing = Some(table(1));
    let a = t.connect();
    t.send(a, "SET k v PX 100\nSET l v\n");
    t.commit_all();
    assert_eq!(t.read(a), "+OK\n+OK\n");
    t.ex.core.shard.served.pause(SlotSet::full());
    t.pass(200);
    t.send(a, "GET l\nGET k\n");
    assert_eq!(t.read(a), "$1\nv\n");
    t.ex.core.shard.served.pause(SlotSet::new());
    t.ex.core.wake(Wait::Route);
    t.ex.retry_woken();
    t.pass(1);
    t.commit_all();
    assert_eq!(t.read(a), "$-1\n");
}

#[test]
fn a_read_in_a_paused_slot_does_not_say_that_a_field_has_expired() {
    let mut t = Test::new(true);
    t.ex.core.shard.routing = Some(table(1));
    let a = t.connect();
    t.send(a, "HSET h f 1 g 2\nHPEXPIRE h 100 FIELDS 1 f\n");
    t.commit_all();
    t.read(a);
    t.ex.core.shard.served.pause(SlotSet::full());
    t.send(a, "HGET h f\n");
    assert_eq!(t.read(a), "$1\n1\n");
    t.pass(200);
    t.send(a, "HGET h f\n");
    assert_eq!(t.read(a), "");
    t.ex.core.shard.served.pause(SlotSet::new());
    t.ex.core.wake(Wait::Route);
    t.ex.retry_woken();
    t.pass(1);
    t.commit_all();
    assert_eq!(t.read(a), "$-1\n");
}

/// A read outside the paused slots deletes an expired key as usual, and replies once the deletion
/// is committed.
#[test]
fn read_outside_paused_slots_deletes_expired_keys() {
    let mut t = Test::new(true);
    t.ex.core.switches.active_expire = false;
    t.ex.core.shard.routing = Some(table(1));
    let a = t.connect();
    t.send(a, "SET k v PX 100\n");
    t.commit_all();
    assert_eq!(t.read(a), "+OK\n");
    t.ex.core.shard.served.pause([0].into_iter().collect());
    t.pass(200);
    t.send(a, "GET k\n");
    assert_eq!(t.read(a), "", "its deletion is not committed");
    t.commit_all();
    assert_eq!(t.read(a), "$-1\n");
}

/// A read deletes an expired key and waits for that deletion to commit, even during
/// `CLIENT PAUSE WRITE`. Otherwise a node whose clock is behind could become leader before the
/// pause ends, and the key would reappear.
#[test]
fn a_read_while_clients_pause_writes_deletes_what_has_expired() {
    let mut t = Test::new(true);
    let a = t.connect();
    t.send(a, "SET k v PX 100\nCLIENT PAUSE 100000 WRITE\n");
    t.commit_all();
    assert_eq!(t.read(a), "+OK\n+OK\n");
    t.pass(200);
    t.send(a, "GET k\n");
    assert_eq!(t.read(a), "", "its deletion is not committed");
    t.commit_all();
    assert_eq!(t.read(a), "$-1\n");
}

/// Commands such as `CLUSTER GETKEYSINSLOT` wait for uncommitted writes. They are not data
/// commands, but still expose keys.
#[test]
fn keys_of_a_slot_are_shown_once_they_are_committed() {
    let mut t = Test::new(true);
    t.ex.core.settings.mode = NodeMode::Cluster;
    t.ex.core.shard.routing = Some(table(1));
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "SET x 1\n");
    t.send(
        b,
        "CLUSTER COUNTKEYSINSLOT 16287\nCLUSTER GETKEYSINSLOT 16287 9\nMEMORY USAGE x\n",
    );
    assert_eq!(t.read(b), "");
    t.commit_all();
    assert!(t.read(b).starts_with(':'));
}

/// A leader without a lease holds the reply to `CLUSTER FLUSHSLOT` even for an empty slot, because
/// another node may be leader by now and have keys in that slot.
#[test]
fn a_leader_without_a_lease_does_not_say_that_it_has_emptied_an_empty_slot() {
    let mut t = Test::new(true);
    t.ex.core.settings.mode = NodeMode::Cluster;
    t.ex.core.shard.routing = Some(table(1));
    let client = t.connect();
    t.lease.store(false, Ordering::Relaxed);
    t.send(client, "CLUSTER FLUSHSLOT 7\n");
    assert_eq!(t.read(client), "");
    t.lease.store(true, Ordering::Relaxed);
    t.pass(1);
    assert_eq!(t.read(client), "+OK\n");
}

#[test]
fn the_flush_of_a_slot_is_acknowledged_and_visible_only_once_it_is_committed() {
    let mut t = Test::new(true);
    t.ex.core.settings.mode = NodeMode::Cluster;
    t.ex.core.shard.routing = Some(table(1));
    t.ex.core.shard.served.own(SlotSet::full());
    let (writer, reader) = (t.connect(), t.connect());
    t.send(writer, "SET x v\n");
    t.commit_all();
    assert_eq!(t.read(writer), "+OK\n");
    t.send(writer, "CLUSTER FLUSHSLOT 16287\n");
    t.send(reader, "GET x\n");
    assert_eq!(t.read(writer) + &t.read(reader), "");
    // Unlike a read, a committed write needs no lease.
    t.lease.store(false, Ordering::Relaxed);
    t.commit_all();
    assert_eq!(t.read(writer), "+OK\n");
    t.lease.store(true, Ordering::Relaxed);
    t.pass(1);
    assert_eq!(t.read(reader), "$-1\n");
}

/// Returns a table in which node 1 owns all slots, and the slot of key `x` is migrating to node 2.
fn table_with_an_open_slot() -> Arc<Routing> {
    let mut routing = table(1);
    if let Some(routing) = Arc::get_mut(&mut routing)
        && let Some(other) = routing.endpoint(&id(2)).cloned()
    {
        routing.migrating.insert(16287, other);
    }
    routing
}

/// A leader without a lease holds `-ASK` redirections. Another node may be leader by now, and the
/// key may be back in this shard.
#[test]
fn leader_without_a_lease_holds_ask_redirections() {
    let mut t = Test::new(true);
    let client = t.connect();
    t.ex.core.shard.routing = Some(table_with_an_open_slot());
    t.ex.core.shard.served.own(SlotSet::full());
    t.lease.store(false, Ordering::Relaxed);
    t.send(client, "GET x\n");
    assert_eq!(t.read(client), "");
    t.lease.store(true, Ordering::Relaxed);
    t.pass(1);
    assert_eq!(t.read(client), "-ASK 16287 10.0.0.1:7002\n");
}

/// A node sends no `-ASK` for an expired key until its deletion is committed. If the next leader's
/// clock is behind, the key would otherwise reappear here after clients have recreated it on the
/// target.
#[test]
fn no_ask_for_an_expired_key_until_its_deletion_is_committed() {
    let mut t = Test::new(true);
    t.ex.core.switches.active_expire = false;
    let client = t.connect();
    t.send(client, "SET x v PX 100\n");
    t.commit_all();
    assert_eq!(t.read(client), "+OK\n");
    t.ex.core.shard.routing = Some(table_with_an_open_slot());
    t.ex.core.shard.served.own(SlotSet::full());
    t.pass(200);
    t.send(client, "GET x\n");
    assert_eq!(t.read(client), "");
    t.commit_all();
    assert_eq!(t.read(client), "$-1\n");
    t.send(client, "GET x\n");
    assert_eq!(t.read(client), "-ASK 16287 10.0.0.1:7002\n");
}

#[test]
fn rebuilding_replica_redirects_its_readers() {
    let mut t = Test::with(
        false,
        &[("durability", "quorum"), ("cluster-enabled", "yes")],
    );
    let client = t.connect();
    let replica = Replica::new(MemberId([1; 20]), ShardSlots::new(ShardId([9; 20])));
    let mut journal = QuorumJournal::new(replica, Default::default());
    journal.distrust();
    t.ex.set_journal(journal.into());
    t.ex.core.shard.served.own(SlotSet::full());
    let mut routing = Routing::clone(&table(2));
    (routing.role, routing.primary) = (ShardRole::Replica, Some(id(2)));
    t.ex.core.shard.routing = Some(Arc::new(routing));
    t.ex.core.note_leader(false, Some(id(2)));
    t.send(client, "CLIENT DURABILITY async\nREADONLY\nGET x\n");
    assert_eq!(t.read(client), "+OK\n+OK\n-MOVED 16287 10.0.0.1:7002\n");
}

#[test]
fn a_shard_channel_does_not_keep_a_transaction_at_a_former_primary() {
    let mut t = Test::new(true);
    let client = t.connect();
    t.ex.core.shard.served.own(SlotSet::full());
    t.ex.core.shard.routing = Some(table(1));
    t.send(client, "MULTI\nGET x\nSPUBLISH x m\n");
    assert_eq!(t.read(client), "+OK\n+QUEUED\n+QUEUED\n");
    t.ex.core.note_leader(false, Some(id(2)));
    t.ex.on_role(ShardRole::Replica, 2);
    t.ex.core.shard.routing = Some(table_of_replica());
    t.send(client, "EXEC\n");
    assert_eq!(t.read(client), "-MOVED 16287 10.0.0.1:7002\n");
}
