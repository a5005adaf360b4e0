//! Tests of cluster nodes that forward a client's command to the slot's owner and relay the reply,
//! instead of answering `-MOVED`.
//!
//! The slots of the keys `b`, `k` and `a` are in the first, second and last third of the slot
//! range.

use super::durable_server::{PROXY, Server, endpoints, name};
use crate::connection::forwarded_client::{EndReason, LinkId, Session};
use crate::core::routing::Routing;
use crate::executor::Executor;
use crate::forwarding::FromLinks;
use crate::forwarding::frames::{self, Kind};
use crate::mailbox::ToExecutor;
use holdfast_engine::fanout::{Answer, Question};
use holdfast_ids::{SLOTS, ShardRole};
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub(super) const SLOT_OF_K: u16 = 7629;
const CROSSSLOT: &str = "-CROSSSLOT Keys in request don't hash to the same slot\n";

pub(super) fn third_of(slot: u16) -> usize {
    usize::from(slot / (SLOTS / 3 + 1))
}

/// Returns a cluster in which each node owns a third of the slots.
fn cluster() -> Server {
    let mut cluster = Server::of(&[("cluster-enabled", "yes"), ("cluster-pass-on", "yes")]);
    show(&mut cluster, 1, |_| {});
    cluster
}

/// Installs a routing table with the given version on all nodes.
fn show(cluster: &mut Server, version: u64, change: impl Fn(&mut Routing)) {
    show_owners(cluster, version, third_of, change);
}

pub(super) fn show_owners(
    cluster: &mut Server,
    version: u64,
    owner: fn(u16) -> usize,
    change: impl Fn(&mut Routing),
) {
    for (i, node) in cluster.nodes.iter_mut().enumerate().take(PROXY) {
        let owned = (0..SLOTS).map(|slot| (slot, owner(slot)));
        let mut routing = Routing::new(name(i), endpoints(), owned);
        (routing.version, routing.state_ok) = (version, true);
        change(&mut routing);
        node.t.ex.on_message(ToExecutor::Routing(Arc::new(routing)));
    }
    cluster.run();
}

/// Starts a manual migration of the slot of `k` from the second node to the third.
fn open_slot(cluster: &mut Server) {
    show(cluster, 2, |routing| {
        if routing.me == name(1) {
            routing.migrating.insert(SLOT_OF_K, endpoints().remove(2));
        } else if routing.me == name(2) {
            routing.importing.insert(SLOT_OF_K, name(1));
        }
    });
}

/// Stops all commits and revokes the leader lease of `node`, so that it can reply to neither writes
/// nor reads.
fn hold_answers(cluster: &mut Server, node: usize) {
    cluster.commits = false;
    cluster.nodes[node].t.lease.store(false, Ordering::Relaxed);
}

#[test]
fn a_client_of_one_node_reaches_all_keys() {
    for piece in [1, usize::MAX] {
        let mut cluster = cluster();
        cluster.piece = piece;
        let (client, other) = (cluster.connect(0), cluster.connect(2));
        let lines =
            "SET k 1\nSET a 2\nSET b 3\nPING\nGET k\nGET b\nGET a\nMGET k a\nINCR k\nINCR k\n";
        let told = cluster.ask(client, lines);
        let expected = "+OK\n+OK\n+OK\n+PONG\n$1\n1\n$1\n3\n$1\n2\n";
        assert_eq!(told, format!("{expected}{CROSSSLOT}:2\n:3\n"), "{piece}");
        assert_eq!(cluster.ask(other, "GET k\nGET b\n"), "$1\n3\n$1\n3\n");
        assert_eq!(cluster.ask(client, "BLPOP {k}l 0\nGET a\n"), "");
        assert_eq!(cluster.ask(other, "RPUSH {k}l v\n"), ":1\n");
        assert_eq!(cluster.read(client), "*2\n$4\n{k}l\n$1\nv\n$1\n2\n");
    }
}

#[test]
fn an_outdated_primary_does_not_dial_its_successor_in_every_turn() {
    let mut cluster = cluster();
    // The first node still leads, but the owner of `k` is a member of its own shard.
    show(&mut cluster, 2, |routing| {
        if routing.me == name(0) {
            routing.shard = [0, 1].map(name).into_iter().collect();
        }
    });
    let (client, before) = (cluster.connect(0), cluster.nodes[1].dialled);
    cluster.send(client, "GET k\n");
    cluster.wait(200);
    let dialled = cluster.nodes[1].dialled - before;
    assert!((1..=6).contains(&dialled), "{dialled}");
}

#[test]
fn a_transaction_is_about_one_slot() {
    let mut cluster = cluster();
    let client = cluster.connect(0);
    let queued = "+OK\n+QUEUED\n+QUEUED\n";
    for (lines, told) in [
        ("INCR k\nGET k", "*2\n:1\n$1\n1\n"),
        ("INCR b\nGET b", "*2\n:1\n$1\n1\n"),
        ("INCR k\nGET a", CROSSSLOT),
        ("INCR b\nGET k", CROSSSLOT),
    ] {
        let told_all = cluster.ask(client, &format!("MULTI\n{lines}\nEXEC\n"));
        assert_eq!(told_all, format!("{queued}{told}"), "{lines}");
    }
    let told = cluster.ask(client, "MULTI\nWATCH k\nDISCARD\n");
    assert_eq!(
        told,
        "+OK\n-ERR Command 'watch' not allowed inside a transaction\n+OK\n"
    );
    let told = cluster.ask(client, "MULTI\nMGET k a\nINCR k\nEXEC\nGET k\n");
    let aborted = "+QUEUED\n-EXECABORT Transaction discarded because of previous errors.\n$1\n1\n";
    assert_eq!(told, format!("+OK\n{CROSSSLOT}{aborted}"));
}

#[test]
fn a_watch_holds_wherever_its_key_is() {
    let mut cluster = cluster();
    let (client, other) = (cluster.connect(0), cluster.connect(2));
    for key in ["k", "b"] {
        let exec = format!("MULTI\nINCR {key}\nEXEC\n");
        let done = |n: u8| format!("+OK\n+QUEUED\n*1\n:{n}\n");
        // While keys are watched, other slots are rejected, whichever node owns them.
        let told = cluster.ask(client, &format!("WATCH {key}\nGET a\nWATCH a\nGET {key}\n"));
        assert_eq!(told, format!("+OK\n{CROSSSLOT}{CROSSSLOT}$-1\n"));
        assert_eq!(cluster.ask(client, &exec), done(1));
        cluster.ask(client, &format!("WATCH {key}\n"));
        cluster.ask(other, &format!("INCR {key}\n"));
        assert_eq!(cluster.ask(client, &exec), "+OK\n+QUEUED\n*-1\n");
        assert_eq!(cluster.ask(client, &exec), done(3));
        cluster.ask(client, &format!("WATCH {key}\nUNWATCH\n"));
        assert_eq!(cluster.ask(client, "GET a\n"), "$-1\n");
    }
    // After the slot has moved, the watched key's state is unknown, so the transaction aborts.
    cluster.ask(client, "WATCH k\n");
    show_owners(&mut cluster, 2, |_| 0, |_| {});
    let told = cluster.ask(client, "MULTI\nPING\nEXEC\nMULTI\nPING\nEXEC\n");
    assert_eq!(told, "+OK\n+QUEUED\n*-1\n+OK\n+QUEUED\n*1\n+PONG\n");
}

/// A script loaded on one node must run on all shards, although each shard has its own script
/// cache.
#[test]
fn script_loaded_on_one_node_runs_on_all_shards() {
    let mut cluster = cluster();
    let client = cluster.connect(0);
    let told = cluster.ask(
        client,
        "SCRIPT LOAD \"return redis.call('incr', KEYS[1])\"\n",
    );
    let sha = told.lines().nth(1).expect("a hash").to_owned();
    let run = |key: &str| format!("EVALSHA {sha} 1 {key}\n");
    let lines = format!("{}{}MULTI\n{}EXEC\n", run("b"), run("k"), run("a"));
    let told = cluster.ask(client, &lines);
    assert_eq!(told, ":1\n:1\n+OK\n+QUEUED\n*1\n:1\n");
}

#[test]
fn a_full_node_takes_transactions_for_other_shards() {
    let mut cluster = cluster();
    let client = cluster.connect(0);
    cluster.ask(client, "SETRANGE b 99999 x\nCONFIG SET maxmemory 1\n");
    let told = cluster.ask(client, "SET b 2\n");
    assert!(told.starts_with("-OOM "), "{told}");
    let told = cluster.ask(client, "MULTI\nSET k 1\nEXEC\n");
    assert_eq!(told, "+OK\n+QUEUED\n*1\n+OK\n");
}

#[test]
fn a_message_about_a_moved_channel_does_not_part_a_reply() {
    let mut cluster = cluster();
    let client = cluster.connect(0);
    cluster.ask(client, "HELLO 3\nSSUBSCRIBE b\n");
    let len = 3 << 20;
    cluster.ask(client, &format!("SETRANGE k {} x\n", len - 1));
    cluster.send(client, "GET k\n");
    cluster.run();
    show_owners(&mut cluster, 2, |slot| third_of(slot).max(1), |_| {});
    let mut told = String::new();
    for _ in 0..100 {
        told += &cluster.read(client);
        cluster.pass(2);
    }
    let (value, message) = told.split_at(told.len().min(len + "$3145728\n\n".len()));
    assert!(value.ends_with("x\n"), "{} bytes", told.len());
    assert_eq!(message, ">3\n$12\nsunsubscribe\n$1\nb\n:0\n");
}

/// A client whose `BLPOP` was forwarded to another node stays blocked when the slot moves. The
/// command is then forwarded again, and the time already spent blocked must not count towards the
/// timeout for finding a primary.
#[test]
fn a_client_that_waits_for_a_key_goes_on_when_its_slot_moves() {
    let mut cluster = cluster();
    let (client, other) = (cluster.connect(0), cluster.connect(2));
    cluster.ask(client, "BLPOP {k}l 0\n");
    cluster.pass(5000);
    let there = &mut cluster.nodes[1].t.ex;
    let forwarded_client = there
        .core
        .conns
        .iter()
        .find(|c| c.is_forwarded_client())
        .expect("a guest");
    let forwarded_client = forwarded_client.conn;
    crate::forwarding::end_forwarded_client(
        &mut there.core,
        &mut there.blocked,
        forwarded_client,
        EndReason::Elsewhere(None),
    );
    cluster.run();
    let ex = &mut cluster.nodes[0].t.ex;
    ex.forwarding.expire_unsent(&mut ex.core, &ex.migrate);
    cluster.pass(30);
    assert_eq!(cluster.ask(other, "RPUSH {k}l v\n"), ":1\n");
    assert_eq!(cluster.read(client), "*2\n$4\n{k}l\n$1\nv\n");
}

#[test]
fn clients_that_know_clusters_are_sent_to_the_right_node() {
    let mut cluster = cluster();
    let moved = "-MOVED 7629 127.0.0.1:7001\n";
    for first in ["READONLY\n", "ASKING\n"] {
        let client = cluster.connect(0);
        assert_eq!(
            cluster.ask(client, &format!("{first}GET k\n")),
            format!("+OK\n{moved}")
        );
    }
    // Simulate a node of an older version, which does not accept forwarded commands.
    cluster.nodes[1].refuses = true;
    let client = cluster.connect(0);
    let told = cluster.ask(client, "GET k\nPING\n");
    assert_eq!(told, format!("{moved}+PONG\n"));
    assert_eq!(
        cluster.ask(client, "GET k\nGET a\n"),
        format!("{moved}$-1\n")
    );
    cluster.nodes[1].refuses = false;
    cluster.pass(1001);
    assert_eq!(cluster.ask(client, "GET k\n"), "$-1\n");
    show(&mut cluster, 2, |_| {});
}

#[test]
fn keys_are_found_while_their_slot_moves_by_hand() {
    let mut cluster = cluster();
    let clients = [0, 1, 2].map(|node| cluster.connect(node));
    cluster.ask(clients[0], "SET k 1\n");
    open_slot(&mut cluster);
    for client in clients {
        let told = cluster.ask(client, "GET k\nSET {k}new 2\nGET {k}new\nGET k\nGET b\n");
        assert_eq!(told, "$1\n1\n+OK\n$1\n2\n$1\n1\n$-1\n");
    }
    let there = &mut cluster.nodes[2].t.ex;
    assert!(there.core.key_exists(0, b"{k}new"));
}

#[test]
fn what_a_dead_primary_has_begun_is_not_sent_to_the_next_one() {
    let mut cluster = cluster();
    let (a, b, c) = (cluster.connect(0), cluster.connect(0), cluster.connect(0));
    cluster.commits = false;
    cluster.ask(a, "CLIENT DURABILITY quorum\nINCR k\n");
    cluster.ask(b, "INCR k\n");
    cluster.kill(1);
    cluster.commits = true;
    cluster.run();
    let told = cluster.read(a);
    assert!(told.starts_with("-UNCERTAIN "), "{told}");
    assert!(cluster.is_closed(b));
    // A new command waits for the next primary.
    assert_eq!(cluster.ask(c, "INCR k\nGET a\n"), "");
    cluster.pass(500);
    show_owners(
        &mut cluster,
        2,
        |slot| third_of(slot).div_ceil(2) * 2,
        |_| {},
    );
    cluster.pass(60);
    assert_eq!(cluster.read(c), ":1\n$-1\n");
}

/// A node invalidates a tracked key of another shard right after the forwarded read, because it is
/// not notified of changes in other shards.
#[test]
fn keys_of_other_shards_are_invalidated_immediately() {
    let mut cluster = cluster();
    let client = cluster.connect(0);
    let told = cluster.ask(client, "HELLO 3\nCLIENT TRACKING ON\nGET k\n");
    assert!(
        told.ends_with("+OK\n_\n>2\n$10\ninvalidate\n*1\n$1\nk\n"),
        "{told}"
    );
}

#[test]
fn a_watch_holds_when_its_slot_begins_to_move() {
    let mut cluster = cluster();
    let (client, other) = (cluster.connect(1), cluster.connect(0));
    cluster.ask(client, "WATCH k\n");
    open_slot(&mut cluster);
    assert_eq!(cluster.ask(other, "SET k other\n"), "+OK\n");
    let told = cluster.ask(client, "MULTI\nSET k mine\nEXEC\nGET k\nGET a\n");
    assert_eq!(told, "+OK\n+QUEUED\n*-1\n$5\nother\n$-1\n");
}

/// A failed `WATCH` leaves no state that affects later commands.
#[test]
fn a_client_can_go_on_after_a_watch_that_failed() {
    let next = "GET b\nMULTI\nGET b\nEXEC\n";
    let done = "$-1\n+OK\n+QUEUED\n*1\n$-1\n";
    // The other node does not know the user.
    let mut cluster = cluster();
    let client = cluster.connect(0);
    cluster.ask(
        client,
        "ACL SETUSER alice on nopass ~* +@all\nAUTH alice any\n",
    );
    let told = cluster.ask(client, "WATCH k\n");
    assert!(told.starts_with("-NOPERM "), "{told}");
    assert_eq!(cluster.ask(client, next), done);
    // An aborted transaction clears its watches.
    let client = cluster.connect(0);
    let told = cluster.ask(client, "WATCH k\nMULTI\nLASTSAVE\nGET k\nEXEC\n");
    assert!(told.contains("-EXECABORT "), "{told}");
    assert_eq!(cluster.ask(client, next), done);
    // The slot's owner is unreachable.
    cluster.kill(1);
    assert_eq!(cluster.ask(client, "WATCH k\n"), "");
    cluster.pass(1100);
    let told = cluster.read(client);
    assert!(told.starts_with("-LOADING "), "{told}");
    assert_eq!(cluster.ask(client, next), done);
}

#[test]
fn what_may_have_been_done_is_not_done_again() {
    for line in ["SPUBLISH k m\n", "FCALL f 1 k\n"] {
        let mut cluster = cluster();
        // Each shard has its own functions, possibly with different flags.
        for (node, flags) in [(0, "flags={'no-writes'},"), (1, "")] {
            let client = cluster.connect(node);
            let body = "callback=function(keys) return redis.call('get',keys[1]) end";
            let code = format!("redis.register_function{{function_name='f',{flags}{body}}}");
            let told = cluster.ask(
                client,
                &format!("FUNCTION LOAD \"#!lua name=l\\n{code}\"\n"),
            );
            assert_eq!(told, "$1\nl\n");
        }
        hold_answers(&mut cluster, 1);
        let client = cluster.connect(0);
        assert_eq!(cluster.ask(client, &format!("GET k\n{line}")), "");
        cluster.kill(1);
        cluster.run();
        assert!(cluster.is_closed(client), "{line}");
    }
}

/// A forwarded read is retried on the next primary if the first one dies. It is not retried if the
/// second primary dies too, because the read itself may be crashing them.
#[test]
fn a_read_is_not_sent_to_one_primary_after_the_other() {
    let mut cluster = cluster();
    let client = cluster.connect(0);
    hold_answers(&mut cluster, 1);
    hold_answers(&mut cluster, 2);
    cluster.ask(client, "GET k\n");
    cluster.kill(1);
    show_owners(
        &mut cluster,
        2,
        |slot| third_of(slot).div_ceil(2) * 2,
        |_| {},
    );
    cluster.pass(60);
    assert_eq!(cluster.read(client), "");
    cluster.kill(2);
    cluster.run();
    let unread = "-LOADING The primary has changed before the read was confirmed\n";
    assert_eq!(cluster.read(client), unread);
}

/// A command waits while its keys are split between the source and the target of a migration. It
/// runs once the source has none of them, because each is then either on the target or does not
/// exist.
#[test]
fn a_command_waits_while_its_keys_are_on_two_nodes() {
    let mut cluster = cluster();
    let (client, other) = (cluster.connect(0), cluster.connect(2));
    cluster.ask(other, "SET {k}2 2\n");
    open_slot(&mut cluster);
    cluster.ask(other, "SET {k}1 1\n");
    assert_eq!(cluster.ask(client, "MGET {k}1 {k}2\n"), "");
    cluster.pass(30);
    cluster.ask(other, "DEL {k}2\n");
    cluster.pass(30);
    assert_eq!(cluster.read(client), "*2\n$1\n1\n$-1\n");
    let told = cluster.ask(client, "MSET {k}2 2 {k}3 3\nMGET {k}1 {k}3\n");
    assert_eq!(told, "+OK\n*2\n$1\n1\n$1\n3\n");
}

#[test]
fn clients_are_sent_once_to_a_node_that_is_about_to_get_a_slot() {
    let mut cluster = cluster();
    let clients = [0, 1].map(|node| cluster.connect(node));
    cluster.ask(clients[0], "SET k 1\n");
    open_slot(&mut cluster);
    cluster.nodes[2].refuses = true;
    for client in clients {
        let told = cluster.ask(client, "GET {k}new\nGET k\n");
        assert_eq!(told, "-ASK 7629 127.0.0.1:7002\n$1\n1\n");
    }
}

/// A replica rejects writes with `-READONLY` if its primary refuses forwarding. In this test, the
/// first node is a replica of the second.
#[test]
fn replica_rejects_writes_if_its_primary_refuses_forwarding() {
    let mut cluster = cluster();
    let ex = &mut cluster.nodes[0].t.ex;
    ex.core.note_leader(false, Some(name(1)));
    ex.on_role(ShardRole::Replica, 1);
    let owner = |slot| third_of(slot).max(1);
    show_owners(&mut cluster, 2, owner, |routing| {
        if routing.me != name(2) {
            routing.shard = [0, 1].map(name).into();
        }
        if routing.me == name(0) {
            (routing.role, routing.primary) = (ShardRole::Replica, Some(name(1)));
        }
    });
    let client = cluster.connect(0);
    assert_eq!(
        cluster.ask(client, "SET k 1\nFLUSHALL\nGET k\n"),
        "+OK\n+OK\n$-1\n"
    );
    // The replica's script cache is separate from the primary's.
    let script = "#!lua\\nreturn redis.call('incr','k')";
    let told = cluster.ask(client, &format!("SCRIPT LOAD \"{script}\"\n"));
    let sha = told.lines().nth(1).expect("a hash").to_owned();
    assert_eq!(cluster.ask(client, &format!("EVALSHA {sha} 0\n")), ":1\n");
    cluster.kill(1);
    cluster.nodes[1].is_alive = true;
    cluster.nodes[1].refuses = true;
    cluster.pass(60);
    let refused = "-READONLY You can't write against a read only replica.\n";
    assert_eq!(
        cluster.ask(client, "FLUSHALL\nFLUSHALL\n"),
        refused.repeat(2)
    );
}

/// Returns a cluster whose first node uses all shards at once, as a proxy does.
fn concurrent_cluster() -> Server {
    let mut cluster = cluster();
    cluster.nodes[0].t.ex.core.settings.splits_commands = true;
    cluster
}

fn has_key(cluster: &mut Server, node: usize, key: &str) -> bool {
    cluster.nodes[node].t.ex.core.key_exists(0, key.as_bytes())
}

#[test]
fn a_pipeline_runs_on_all_shards_at_once() {
    let mut cluster = concurrent_cluster();
    let client = cluster.connect(0);
    cluster.commits = false;
    cluster.ask(client, "INCRBY k 1\nINCRBY a 2\nINCRBY k 2\nINCRBY a 2\n");
    for (node, key) in [(2, "a"), (1, "k")] {
        assert!(has_key(&mut cluster, node, key));
        assert_eq!(cluster.read(client), "");
        cluster.nodes[node].t.commit_all();
        cluster.run();
    }
    assert_eq!(cluster.read(client), ":1\n:2\n:3\n:4\n");
}

#[test]
fn no_command_overtakes_a_blocking_one() {
    let mut cluster = concurrent_cluster();
    let client = cluster.connect(0);
    cluster.ask(client, "BLPOP k 1\nSET a 1\n");
    assert!(!has_key(&mut cluster, 2, "a"));
    cluster.pass(1100);
    assert_eq!(cluster.read(client), "*-1\n+OK\n");
}

#[test]
fn replies_that_wait_for_a_slow_shard_are_bounded() {
    let mut cluster = concurrent_cluster();
    let client = cluster.connect(0);
    cluster.ask(client, "SETRANGE a 399999 x\n");
    cluster.commits = false;
    let lines = format!("INCR k\n{}", "GET a\n".repeat(10));
    assert_eq!(cluster.ask(client, &lines), "");
    let c = &cluster.nodes[0].t.ex.core.conns[client.1];
    let lanes = &c.forward_queue().expect("a queue").lanes;
    let buffered: usize = lanes.iter().map(|it| it.inbox.len()).sum();
    assert!((1..=1 << 20).contains(&buffered), "{buffered}");
    cluster.commits = true;
    let mut len = 0;
    for _ in 0..20 {
        cluster.pass(2);
        len += cluster.read(client).len();
    }
    assert_eq!(len, ":1\n".len() + 10 * (400_000 + "$400000\n\n".len()));
}

#[test]
fn commands_for_a_key_keep_their_order_when_its_slot_moves() {
    let mut cluster = concurrent_cluster();
    let client = cluster.connect(0);
    cluster.ask(client, "GET a\n");
    // The slot of `c` stays on the second node, which rejects everything until the move.
    cluster.nodes[1].t.ex.on_role(ShardRole::Replica, 2);
    assert_eq!(cluster.ask(client, "INCR c\nINCR k\nINCR c\nINCR k\n"), "");
    let owner = |slot| third_of(slot) + usize::from(slot == SLOT_OF_K);
    show_owners(&mut cluster, 2, owner, |_| {});
    assert_eq!(cluster.ask(client, "INCR k\n"), "");
    cluster.nodes[1].t.ex.on_role(ShardRole::Primary, 3);
    cluster.pass(30);
    assert_eq!(cluster.read(client), ":1\n:1\n:2\n:2\n:3\n");
}

#[test]
fn multi_key_commands_are_split_by_slot() {
    let mut cluster = concurrent_cluster();
    let client = cluster.connect(0);
    for (lines, told) in [
        ("MSET a 0 k 2 b 3 a 1\nGET a", "+OK\n$1\n1\n"),
        ("MGET k a c b k", "*5\n$1\n2\n$1\n1\n$-1\n$1\n3\n$1\n2\n"),
        ("EXISTS a a c k\nTOUCH a c\nPING", ":3\n:1\n+PONG\n"),
        ("CLIENT REPLY SKIP\nDEL a c\nUNLINK a b k", ":2\n"),
        (
            "MSET a 1 k 2 b",
            "-ERR wrong number of arguments for 'mset' command\n",
        ),
        ("MSETNX a 1 k 2", CROSSSLOT),
        ("MULTI\nDEL a k\nDISCARD", &format!("+OK\n{CROSSSLOT}+OK\n")),
        (
            "WATCH a\nDEL a k\nUNWATCH",
            &format!("+OK\n{CROSSSLOT}+OK\n"),
        ),
    ] {
        assert_eq!(cluster.ask(client, &format!("{lines}\n")), told, "{lines}");
    }
    // If one part fails, the client gets its error, and the other parts still take effect.
    cluster.kill(1);
    cluster.ask(client, "MSET a 5 k 5\nGET a\n");
    cluster.pass(1100);
    let told = cluster.read(client);
    assert!(
        told.starts_with("-LOADING ") && told.ends_with("executed\n$1\n5\n"),
        "{told}"
    );
}

#[test]
fn a_node_executes_a_pipeline_in_order_across_shards() {
    let mut cluster = cluster();
    let client = cluster.connect(0);
    cluster.commits = false;
    cluster.ask(client, "INCR k\nINCR a\nINCR b\n");
    for (node, next_node, next_key) in [(1, 2, "a"), (2, 0, "b")] {
        assert!(!has_key(&mut cluster, next_node, next_key));
        cluster.nodes[node].t.commit_all();
        cluster.run();
        assert!(has_key(&mut cluster, next_node, next_key));
    }
}

#[test]
fn transactions_watches_and_messages_keep_their_order_across_shards() {
    for commands in [
        "MULTI; INCR k; EXEC; SET a 1",
        "INCR k; MULTI; SET a 1; EXEC",
        "INCR k; WATCH a; SET a 1",
        "INCR k; SPUBLISH a m; SET a 1",
    ] {
        let mut cluster = concurrent_cluster();
        cluster.stall(&[(0, 1)]);
        cluster.say_at(0, commands);
        assert!(!has_key(&mut cluster, 2, "a"), "{commands}");
        cluster.stall(&[]);
        assert!(has_key(&mut cluster, 2, "a"), "{commands}");
    }
}

#[test]
fn wait_runs_on_the_node_of_the_last_write() {
    for (commands, expected) in [
        ("GET k", 0),
        ("INCR k; GET a", 1),
        ("INCR k; INCR a", 2),
        ("INCR k; INCR b", 0),
    ] {
        let mut cluster = cluster();
        cluster.say_at(0, &format!("{commands}; WAIT 0 0"));
        for node in 0..3 {
            let stats = cluster.say_at(node, "INFO commandstats");
            assert_eq!(
                stats.contains("cmdstat_wait:calls=1"),
                node == expected,
                "{commands}"
            );
        }
    }
}

#[test]
fn a_read_leaves_a_frozen_primary_soon_after_it_is_replaced() {
    let mut cluster = cluster();
    let client = cluster.connect(0);
    assert_eq!(cluster.say(client, "EXISTS k"), ":0");
    cluster.stall(&[(0, 1)]);
    assert_eq!(cluster.say(client, "EXISTS k"), "");
    show_owners(
        &mut cluster,
        2,
        |slot| third_of(slot).div_ceil(2) * 2,
        |_| {},
    );
    cluster.wait(50);
    assert_eq!(cluster.output(client), "", "it may still answer");
    cluster.wait(150);
    assert_eq!(cluster.output(client), ":0");
}

/// Sends a part of fan-out 1 from the first node to `node`.
fn ask_shard(ex: &mut Executor, node: usize) -> Session {
    let question = Question {
        to: name(node),
        argv: vec![b"FT._LIST".into()],
        note: vec![0],
        is_internal: false,
    };
    let asked = ex
        .forwarding
        .ask((1, node), question, &Default::default(), (name(0), 0));
    asked.expect("a link")
}

#[test]
fn a_request_to_all_shards_stops_waiting_for_a_failed_node() {
    let mut cluster = cluster();
    let ex = &mut cluster.nodes[0].t.ex;
    ask_shard(ex, 1);
    ask_shard(ex, 2);
    let mut routing = ex.core.shard.routing.clone().unwrap();
    Arc::make_mut(&mut routing).failed.insert(name(2));
    ex.on_message(ToExecutor::Routing(routing));
    let answers = ex.forwarding.asking.take_answers();
    assert!(matches!(answers[..], [((1, 2), Answer::Lost(_))]));
}

#[test]
fn a_query_of_all_shards_is_cancelled_as_soon_as_its_client_leaves() {
    let mut cluster = cluster();
    cluster.stall(&[(0, 1)]);
    let clients = [0; 2].map(|node| cluster.connect(node));
    for client in clients {
        assert_eq!(cluster.say(client, "TS.QUERYINDEX a=b"), "");
    }
    for ((_, id), is_any_left) in clients.into_iter().zip([true, false]) {
        cluster.nodes[0].t.ex.on_closed(id);
        cluster.run();
        assert_eq!(cluster.nodes[0].t.ex.fan_outs.is_active(), is_any_left);
    }
}

#[test]
fn the_answers_to_a_request_to_all_shards_are_limited_to_a_gibibyte() {
    let (mut cluster, mut reply) = (cluster(), Vec::new());
    let ex = &mut cluster.nodes[0].t.ex;
    holdfast_resp::write::bulk(&mut reply, &vec![0; 1 << 20]);
    let answer = |ex: &mut Executor| {
        let (link, mut bytes) = (LinkId::Dialled(u64::MAX), Vec::new());
        frames::put_stream(&mut bytes, Kind::Replies, ask_shard(ex, 0), &reply);
        crate::forwarding::on_forwarding(ex, FromLinks::Bytes { link, bytes });
        match ex.forwarding.asking.take_answers().pop() {
            Some((_, Answer::Given(given))) => given,
            _ => panic!("no answer"),
        }
    };
    assert_eq!(
        (1..1030).find(|_| answer(ex).starts_with(b"-OOM")),
        Some(1024)
    );
    ex.forwarding.cancel_fan_out(1, std::iter::empty());
    assert!(answer(ex) == reply);
}

/// After a failover, the routing table briefly lists the former primary as the owner of its slots.
#[test]
fn a_command_at_a_former_primary_follows_its_slot_to_another_shard() {
    for (lines, expected) in [
        ("INCR b\n", ":1\n"),
        ("GET b\n", "$-1\n"),
        ("MULTI\nINCR b\nEXEC\n", "+OK\n+QUEUED\n*1\n:1\n"),
    ] {
        let mut cluster = cluster();
        let client = cluster.connect(0);
        let ex = &mut cluster.nodes[0].t.ex;
        ex.core.note_leader(false, Some(name(1)));
        ex.on_role(ShardRole::Replica, 1);
        let early = cluster.ask(client, lines);
        show_owners(&mut cluster, 2, |slot| 2 - third_of(slot) % 2, |_| {});
        cluster.pass(30);
        assert_eq!(early + &cluster.read(client), expected, "{lines}");
    }
}

#[test]
fn commands_for_a_lost_shard_do_not_keep_the_budget() {
    let mut cluster = cluster();
    let core = &mut cluster.nodes[0].t.ex.core;
    core.settings.durability_timeout_ms = 60_000;
    core.host = Box::new(super::memory_room::Tight(12 << 20));
    cluster.kill(1);
    let mut set = Vec::new();
    holdfast_resp::write::command(&mut set, &["SET", "k", &"x".repeat(900_000)]);
    let clients = [(); 6].map(|()| cluster.connect(0));
    for (_, id) in clients {
        cluster.nodes[0].t.send_bytes(id, &set);
    }
    (0..40).for_each(|_| cluster.pass(100));
    assert!(cluster.nodes[0].t.ex.core.budget.is_exhausted());
    assert_eq!(cluster.read(clients[0]), "");
    (0..20).for_each(|_| cluster.pass(100));
    assert!(!cluster.nodes[0].t.ex.core.budget.is_exhausted());
    assert!(cluster.read(clients[0]).starts_with('-'));
}

#[test]
fn replies_that_wait_for_another_shard_end_their_client_at_the_memory_limit() {
    let mut cluster = cluster();
    let [client, other] = [(); 2].map(|()| cluster.connect(0));
    cluster.nodes[0].t.ex.core.settings.splits_commands = true;
    cluster.ask(other, "SETRANGE a 30000 x\n");
    hold_answers(&mut cluster, 1);
    assert_eq!(cluster.ask(client, "GET k\nGET a\n"), "");
    cluster.nodes[0].t.ex.core.host = Box::new(super::memory_room::Overdrawn(32.into()));
    cluster.ask(client, "GET a\n");
    assert!(cluster.is_closed(client));
    assert!(cluster.ask(other, "GET a\n").starts_with("$30001"));
}

#[test]
fn an_abandoned_write_behind_a_redirected_one_does_not_overtake() {
    // `c` is in another slot of the same node.
    for (key, is_overtaken) in [("k", true), ("c", true), ("{k}absent", true), ("k", false)] {
        let mut cluster = cluster();
        let [gone, later] = [(); 2].map(|()| cluster.connect(0));
        cluster.ask(later, "SET k 0\n");
        open_slot(&mut cluster);
        cluster.stall(&[(0, 1)]);
        cluster.ask(gone, &format!("INCR {{k}}n\nSET {key} old\n"));
        cluster.wait(100);
        cluster.nodes[0].t.ex.on_input_over(gone.1);
        if is_overtaken {
            cluster.ask(later, &format!("SET {key} new\n"));
        }
        cluster.stall(&[]);
        cluster.wait(300);
        let replies = cluster.ask(later, &format!("GET {key}\n"));
        let expected = if is_overtaken {
            "+OK\n$3\nnew\n"
        } else {
            "$3\nold\n"
        };
        assert_eq!(replies, expected, "{key}");
    }
}

#[test]
fn a_redirection_keeps_the_writes_of_a_client_that_sends_and_closes() {
    let mut cluster = cluster();
    let [gone, other] = [(); 2].map(|()| cluster.connect(0));
    cluster.ask(other, "SET k 0\n");
    open_slot(&mut cluster);
    cluster.stall(&[(0, 1)]);
    cluster.ask(gone, &"INCR {k}n\n".repeat(3));
    cluster.nodes[0].t.ex.on_input_over(gone.1);
    cluster.wait(100);
    cluster.ask(other, "INCR k\n");
    cluster.stall(&[]);
    cluster.wait(300);
    assert_eq!(cluster.ask(other, "GET {k}n\n"), ":1\n$1\n3\n");
}

#[test]
fn a_redirected_pipeline_of_a_closed_connection_completes_and_delays_only_its_keys() {
    let mut cluster = cluster();
    let [gone, other, same] = [(); 3].map(|()| cluster.connect(0));
    // This opens the links to the source and the target.
    cluster.ask(other, "SET k 0\nGET a\n");
    open_slot(&mut cluster);
    cluster.stall(&[(0, 1)]);
    cluster.ask(gone, &"INCR {k}n\n".repeat(3));
    cluster.wait(100);
    cluster.nodes[0].t.ex.on_input_over(gone.1);
    cluster.stall(&[(0, 2)]);
    cluster.wait(100);
    assert_eq!(cluster.ask(same, "INCR {k}n\n"), "");
    assert_eq!(cluster.ask(other, "INCR k\n"), ":1\n");
    cluster.stall(&[]);
    cluster.wait(300);
    assert_eq!(cluster.read(same), ":4\n");
}
