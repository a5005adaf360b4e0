//! Tests of what happens when a new routing table takes a slot away from this node.

use super::Test;
use super::replication::File;
use crate::core::control::DeferredToken;
use crate::core::files::Loaded;
use crate::core::routing::{Endpoint, Routing};
use crate::mailbox::ToExecutor;
use crate::migration::exec::PauseId;
use crate::persistence::rdb::load::{Purpose, SHORT_LOAD_MS};
use crate::texts::LOADING;
use holdfast_ids::{JobId, NodeId, ShardId, ShardRole, SlotRanges};
use std::ops::Range;
use std::sync::Arc;

fn end(node: NodeId) -> Endpoint {
    Endpoint {
        node,
        ip: "10.0.0.1".into(),
        host: "10.0.0.1".into(),
        host_v6: "10.0.0.1".into(),
        port: 7001,
        tls_port: 0,
    }
}

/// Returns a routing update in which this node owns `slots`, and the rest are unassigned.
fn owns(slots: Range<u16>) -> ToExecutor {
    let me = NodeId([1; 20]);
    let mut routing = Routing::new(me, vec![end(me)], slots.map(|slot| (slot, 0)));
    routing.state_ok = true;
    ToExecutor::Routing(Arc::new(routing))
}

fn in_cluster() -> Test {
    let directives = [
        ("cluster-enabled", "yes"),
        ("cluster-slot-stats-enabled", "yes"),
    ];
    let mut t = Test::with(false, &directives);
    t.ex.on_message(owns(0..16384));
    t
}

#[test]
fn subscribers_hear_that_a_slot_has_no_owner_any_more() {
    let mut t = in_cluster();
    let client = t.connect();
    t.send(client, "SSUBSCRIBE k\n");
    assert_eq!(t.read(client), "*3\n$10\nssubscribe\n$1\nk\n:1\n");
    // The channel is in slot 7629.
    t.ex.on_message(owns(7000..8000));
    t.pass(1);
    assert_eq!(t.read(client), "");
    t.ex.on_message(owns(0..7000));
    t.pass(1);
    assert_eq!(t.read(client), "*3\n$12\nsunsubscribe\n$1\nk\n:0\n");
}

/// `CLUSTER SETSLOT … NODE` gives a slot away only if it has no keys, but the routing table changes
/// only after `nodes.conf` has been written. Writes to the slot wait in between, so that no key is
/// created in a slot that is about to leave.
#[test]
fn writes_wait_while_setslot_gives_a_slot_away() {
    let mut t = in_cluster();
    let (client, conn) = (t.connect(), t.connect());
    let operator = DeferredToken { conn, seq: 1 };
    assert_eq!(
        crate::replication::pause_and_count_keys(&mut t.ex, 7629, operator),
        0
    );
    t.send(client, "SET k v\n");
    assert_eq!(t.read(client), "");
    t.ex.on_message(owns(0..7000));
    crate::migration::resume_slots(&mut t.ex, PauseId::Command(operator));
    t.pass(1);
    assert_eq!(t.read(client), "-CLUSTERDOWN Hash slot not served\n");
    assert_eq!(t.ex.core.keys_in_slot(7629), 0);
}

/// Commands that are not limited to one slot, such as `FLUSHALL` and `FUNCTION LOAD`, wait while
/// writes to any slot are paused. If the pause is for a slot migration, the target already has the
/// slot's keys and would miss a flush. If it is for a leadership transfer, nothing more may be
/// logged.
#[test]
fn what_may_change_all_keys_waits_while_any_slot_is_paused() {
    let code = "#!lua name=lib\\nserver.register_function('f', function() end)";
    for pause in [PauseId::Job(JobId([1; 20])), PauseId::HandOver] {
        // Use a durable shard, in which the log determines slot ownership.
        let mut t = Test::with(true, &[("cluster-enabled", "yes")]);
        t.ex.on_message(owns(0..16384));
        let (a, b) = (t.connect(), t.connect());
        t.send(a, "SET k v\nMULTI\nSET k w\nFLUSHALL\n");
        assert_eq!(t.entries().len(), 1);
        crate::migration::pause_slots(&mut t.ex, pause, &SlotRanges::single(7));
        t.send(a, "EXEC\n");
        t.send(b, &format!("FUNCTION LOAD \"{code}\"\n"));
        assert_eq!(t.entries(), Vec::<String>::new(), "{pause:?}");
        crate::migration::resume_slots(&mut t.ex, pause);
        t.pass(1);
        let logged = t.entries().concat();
        assert!(logged.contains("FLUSHALL"), "{pause:?}: {logged}");
        assert!(logged.contains("FUNCTION"), "{pause:?}: {logged}");
    }
}

/// Checks that a `WATCH` is invalidated when its slot moves to another node. Otherwise a redirected
/// client would retry its transaction without the watch.
#[test]
fn a_watch_breaks_when_its_slot_goes_to_another_node() {
    let mut t = in_cluster();
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "WATCH k\nMULTI\nSET k 1\n");
    t.send(b, "WATCH j\nMULTI\nPING\n");
    let [me, other] = [1, 2].map(|n| NodeId([n; 20]));
    let owned = (0..16384).map(|slot| (slot, usize::from(slot == 7629)));
    let mut routing = Routing::new(me, vec![end(me), end(other)], owned);
    routing.state_ok = true;
    t.ex.on_message(ToExecutor::Routing(Arc::new(routing)));
    t.send(a, "EXEC\nGET k\n");
    let queued = "+OK\n+OK\n+QUEUED\n";
    let moved = "-MOVED 7629 10.0.0.1:7001\n";
    assert_eq!(t.read(a), format!("{queued}*-1\n{moved}"));
    t.send(b, "EXEC\n");
    assert_eq!(t.read(b), format!("{queued}*1\n+PONG\n"));
}

/// `EXEC` replies `-EXECABORT` after a refused command, wherever the transaction's keys are,
/// because the transaction is already aborted.
#[test]
fn a_transaction_with_a_refused_command_is_not_routed() {
    let mut t = in_cluster();
    let client = t.connect();
    t.send(client, "MULTI\nSET k 1\nSET j 1\nGET\nEXEC\n");
    let refused = "-ERR wrong number of arguments for 'get' command\n";
    let aborted = "-EXECABORT Transaction discarded because of previous errors.\n";
    let queued = "+QUEUED\n".repeat(2);
    let replies = t.read(client);
    assert_eq!(replies, format!("+OK\n{queued}{refused}{aborted}"));
}

#[test]
fn a_slot_that_comes_back_is_counted_again() {
    let mut t = in_cluster();
    let client = t.connect();
    let bytes_in = |t: &mut Test| {
        t.send(client, "CLUSTER SLOT-STATS SLOTSRANGE 7629 7629\n");
        let reply = t.read(client);
        let (_, rest) = reply.split_once("network-bytes-in\n:").expect("a figure");
        rest.lines().next().map(str::to_owned)
    };
    t.send(client, "SET k v\n");
    assert_eq!(t.read(client), "+OK\n");
    t.ex.on_message(owns(7000..8000));
    assert_ne!(bytes_in(&mut t).as_deref(), Some("0"));
    t.ex.on_message(owns(0..7000));
    t.ex.on_message(owns(0..16384));
    assert_eq!(bytes_in(&mut t).as_deref(), Some("0"));
}

/// In a durable shard, `CLUSTER COUNTKEYSINSLOT` reports 0 for a slot that is being imported.
/// Otherwise `valkey-cli --cluster fix`, which assigns a slot to the node with most of its keys,
/// might pick this node. The log of the owning shard would still say that the slot is its own, so
/// clients would not be routed to the keys here.
#[test]
fn importing_slot_of_a_durable_shard_reports_no_keys() {
    let directives = [("cluster-enabled", "yes"), ("durability", "quorum")];
    let mut t = Test::with(true, &directives);
    t.ex.on_message(owns(0..16384));
    let client = t.connect();
    t.send(client, "SET k v\n");
    t.commit_all();
    assert_eq!(t.read(client), "+OK\n");

    let [me, other] = [1, 2].map(|n| NodeId([n; 20]));
    // In the last case only the log says that the slot is importing. The routing table does not, as
    // happens after `CLUSTER FORGET` of the source node.
    for (is_open, by_log, count) in [(true, true, 0), (false, false, 1), (false, true, 0)] {
        let owned = (0..16384).map(|slot| (slot, 1));
        let mut routing = Routing::new(me, vec![end(me), end(other)], owned);
        if is_open {
            routing.importing.insert(7629, other);
        }
        t.ex.on_message(ToExecutor::Routing(Arc::new(routing)));
        if by_log {
            t.ex.core.shard.served.open_in(7629);
        }
        t.send(
            client,
            "CLUSTER COUNTKEYSINSLOT 7629\nCLUSTER GETKEYSINSLOT 7629 9\n",
        );
        assert_eq!(t.read(client), format!(":{count}\n*1\n$1\nk\n"));
    }
}

#[test]
fn a_former_primary_shows_its_keys_only_once_it_is_listed_as_a_replica() {
    let directives = [("cluster-enabled", "yes"), ("durability", "quorum")];
    let mut t = Test::with(true, &directives);
    let client = t.connect();
    t.ex.on_role(ShardRole::Replica, 2);
    let [me, other] = [1, 2].map(|n| NodeId([n; 20]));
    for (primary, replies) in [(me, ["-CLUSTERDOWN"; 2]), (other, [":0", "*0"])] {
        let mut routing = Routing::new(me, vec![end(primary)], (0..16384).map(|slot| (slot, 0)));
        routing.state_ok = true;
        routing.shard_primaries = vec![(ShardId([3; 20]), primary)];
        t.ex.on_message(ToExecutor::Routing(Arc::new(routing)));
        for (command, reply) in ["COUNTKEYSINSLOT 1", "GETKEYSINSLOT 1 9"]
            .iter()
            .zip(replies)
        {
            t.send(client, &format!("CLUSTER {command}\n"));
            assert_eq!(t.read(client).split_whitespace().next(), Some(reply));
        }
    }
}

/// A key that is not loaded yet has not migrated. After `-ASK`, the client would create it on the
/// target, and `MIGRATE … REPLACE` would overwrite that write.
#[test]
fn migration_source_sends_no_ask_while_loading() {
    let mut t = in_cluster();
    let [me, target] = [1, 2].map(|n| NodeId([n; 20]));
    let mut routing = Routing::new(me, vec![end(me)], (0..16384).map(|slot| (slot, 0)));
    routing.state_ok = true;
    routing.migrating.insert(7629, end(target));
    t.ex.on_message(ToExecutor::Routing(Arc::new(routing)));
    // The rest of the file never arrives.
    let file = Box::new(File([Loaded::Accepted].into()));
    t.ex.persist
        .begin_loading(&t.ex.core, &t.ex.aof, Some(file), Purpose::Start);
    t.pass(SHORT_LOAD_MS);
    let client = t.connect();
    t.send(client, "RPUSH k v\nGET k\n");
    assert_eq!(t.read(client), format!("-{LOADING}\n").repeat(2));
    t.ex.persist.drop_loading(&t.ex.core, &t.ex.aof);
    t.send(client, "RPUSH k v\n");
    assert_eq!(t.read(client), "-ASK 7629 10.0.0.1:7001\n");
}

#[test]
fn former_plain_primary_redirects_writers_and_readers_while_loading() {
    let mut t = in_cluster();
    let [me, successor] = [1, 2].map(|n| NodeId([n; 20]));
    let table = |owner| Routing::new(me, vec![end(owner)], (0..16384).map(|slot| (slot, 0)));
    t.ex.on_message(ToExecutor::Routing(Arc::new(table(me))));
    let file = Box::new(File([Loaded::Accepted].into()));
    t.ex.persist
        .begin_loading(&t.ex.core, &t.ex.aof, Some(file), Purpose::Start);
    let client = t.connect();
    t.send(client, "READONLY\nSET k v\nGET k\n");
    assert_eq!(t.read(client), "+OK\n");
    let mut routing = table(successor);
    (routing.role, routing.primary) = (ShardRole::Replica, Some(successor));
    routing.state_ok = true;
    t.ex.on_message(ToExecutor::Routing(Arc::new(routing)));
    let follow = crate::requests::FollowInCluster("10.0.0.1".into(), 7001, false);
    t.ex.on_message(ToExecutor::request(follow));
    t.pass(SHORT_LOAD_MS);
    t.pass(0);
    assert_eq!(t.read(client), "-MOVED 7629 10.0.0.1:7001\n".repeat(2));
}

/// The script would create the key on the target, although the primary may have it.
#[test]
fn a_replica_sends_no_ask_for_a_script_that_may_write() {
    let directives = [("cluster-enabled", "yes"), ("durability", "quorum")];
    let mut t = Test::with(true, &directives);
    let client = t.connect();
    t.ex.on_role(ShardRole::Replica, 2);
    let [me, primary, target] = [1, 2, 3].map(|n| NodeId([n; 20]));
    let mut routing = Routing::new(me, vec![end(primary)], (0..16384).map(|slot| (slot, 0)));
    (routing.state_ok, routing.role, routing.primary) = (true, ShardRole::Replica, Some(primary));
    routing.migrating.insert(7629, end(target));
    t.ex.on_message(ToExecutor::Routing(Arc::new(routing)));
    t.send(client, "READONLY\nGET k\nEVAL return 1 k\n");
    assert_eq!(
        t.read(client),
        "+OK\n-ASK 7629 10.0.0.1:7001\n-MOVED 7629 10.0.0.1:7001\n"
    );
}

/// The cursor of `CLUSTERSCAN` selects a slot as a shard channel does, but the command reads keys.
#[test]
fn a_cluster_that_is_down_serves_shard_channels_but_no_scan() {
    let mut t = in_cluster();
    let me = NodeId([1; 20]);
    let mut routing = Routing::new(me, vec![end(me)], (0..16384).map(|slot| (slot, 0)));
    (routing.state_ok, routing.pubsubshard_when_down) = (false, true);
    t.ex.on_message(ToExecutor::Routing(Arc::new(routing)));
    let client = t.connect();
    t.send(client, "SPUBLISH k m\nCLUSTERSCAN 0-{k}-0\n");
    assert_eq!(t.read(client), ":0\n-CLUSTERDOWN The cluster is down\n");
}

/// The control thread's requests do not pass the checks of a client's command.
#[test]
fn a_slot_does_not_look_empty_to_a_migration_while_loading() {
    let mut t = in_cluster();
    let file = Box::new(File([Loaded::Accepted].into()));
    t.ex.persist
        .begin_loading(&t.ex.core, &t.ex.aof, Some(file), Purpose::Start);
    let conn = t.connect();
    let token = DeferredToken { conn, seq: 1 };
    assert!(crate::migration::collect_keys(&mut t.ex, token, 0, &[b"k".to_vec()]).is_err());
    assert_eq!(
        crate::replication::pause_and_count_keys(&mut t.ex, 7629, token),
        1
    );
}
