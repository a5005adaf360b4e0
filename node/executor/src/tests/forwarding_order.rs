//! Tests of the order of forwarded commands: within a pipeline, and among the writes of all clients.

use super::cluster_forwarding::{show_owners, third_of};
use super::durable_server::{PROXY, Server};
use crate::connection::argv::SHARED_BYTES_MIN;
use crate::connection::forwarded_client::EndReason;
use crate::connection::{ConnId, State, Wait};
use crate::forwarding::end_forwarded_client;
use crate::migration::exec::PauseId;
use crate::migration::{pause_slots, resume_slots};
use holdfast_ids::{ShardId, SlotRanges, SlotSet};
use holdfast_slot_migration::ShardSlots;

/// Pipelines that leave `n` at 2 in database 0.
const PIPELINES: [&str; 9] = [
    "MULTI; INCR n; EXEC; MULTI; INCR n; EXEC",
    "INCR n; PING; ECHO a; NOSUCH; PUBLISH c m; CLIENT REPLY SKIP; PING; INCR n",
    "INCR n; SELECT 1; INCR n; SELECT 99; GET n; SELECT 0; INCR n",
    "INCR n; MULTI; SELECT 1; INCR n; EXEC; INCR n; MULTI; SELECT 0; INCR n; EXEC",
    "MULTI; INCR n; SELECT 1; EXEC; SELECT 0; INCR n",
    "WATCH n; INCR n; MULTI; SELECT 1; INCR n; EXEC; INCR n",
    "WATCH n; INCR n; UNWATCH; MULTI; INCR n; EXEC",
    "WATCH n; INCR n; MULTI; DISCARD; WATCH k; MULTI; INCR n; EXEC",
    "WATCH n; INCR n; MULTI; SELECT 1; NOSUCH; EXEC; MULTI; PING; EXEC; MULTI; INCR n; EXEC",
];

fn with_proxy() -> Server {
    let mut server = Server::new();
    server.nodes[0].t.ex.core.shard.served.own(SlotSet::full());
    server.add_proxy("default", false);
    server
}

/// Returns a value on the first node, even if it is uncommitted.
fn peek(server: &mut Server, key: &str) -> String {
    let told = server.say_at(0, &format!("CLIENT DURABILITY async; GET {key}"));
    told.rsplit(' ').next().unwrap().into()
}

fn abandon(server: &mut Server, (node, id): (usize, ConnId)) {
    server.nodes[node].t.ex.on_input_over(id);
    server.run();
}

#[test]
fn a_pipeline_executes_before_its_first_commit() {
    let mut server = with_proxy();
    for pipeline in PIPELINES {
        let [direct, replica, proxy] = [0, 1, PROXY].map(|node| {
            server.say_at(0, "FLUSHALL");
            server.commits = false;
            let client = server.connect(node);
            let early = server.say(client, pipeline);
            assert_eq!(peek(&mut server, "n"), "2", "{node}: {pipeline}");
            server.commits = true;
            [early, server.output(client), server.say(client, "GET n")]
        });
        assert_eq!([&replica, &proxy], [&direct; 2], "{pipeline}");
    }
}

#[test]
fn a_pipeline_keeps_its_state_behind_a_blocked_command() {
    for pipeline in PIPELINES {
        let run = |node, primary, has_preludes: bool| {
            let mut server = Server::new();
            server.piece = 7;
            if !has_preludes {
                server
                    .nodes
                    .iter_mut()
                    .for_each(|it| it.t.ex.forwarding.disable_preludes());
            }
            let client = server.connect(node);
            server.say(
                client,
                &format!("SELECT 2; BLPOP l 0; SELECT 0; {pipeline}"),
            );
            server.elect(primary);
            server.wait(30);
            server.say_at(primary, "SELECT 2; RPUSH l v");
            [server.output(client), server.say(client, "GET n")]
        };
        let direct = run(0, 0, true);
        for (primary, has_preludes) in [(0, true), (0, false), (1, true), (2, true)] {
            assert_eq!(
                run(1, primary, has_preludes),
                direct,
                "{primary}: {pipeline}"
            );
        }
    }
}

#[test]
fn a_transaction_with_a_command_that_release_1_0_lacks_is_not_sent_to_it() {
    for command in [
        "LMOVEM q r LEFT LEFT",
        "MOVE q 1 REPLACE",
        "SISMEMBER q a b",
    ] {
        let mut server = Server::new();
        server.nodes[1].t.ex.forwarding.disable_preludes();
        let client = server.connect(1);
        let pipeline = format!("RPUSH q a; MULTI; SELECT 1; {command}; FLUSHALL; EXEC; LLEN q");
        let told = server.say(client, &pipeline);
        assert!(
            told.contains("-EXECABORT") && told.ends_with(":1"),
            "{told}"
        );
        let silent = format!("CLIENT REPLY OFF; MULTI; {command}; EXEC; CLIENT REPLY ON");
        assert_eq!(server.say(client, &silent), "+OK");
        assert!(server.say(client, "MULTI; DEL q; EXEC").ends_with("*1 :1"));
    }
}

#[test]
fn lost_watches_abort_only_their_own_transaction() {
    let mut server = Server::new();
    let client = server.connect(1);
    server.say(
        client,
        "WATCH k; BLPOP l 0; MULTI; INCR n; EXEC; MULTI; INCR n; EXEC",
    );
    server.elect(2);
    server.say_at(2, "RPUSH l v");
    let told = server.output(client);
    assert!(told.ends_with("+QUEUED *-1 +OK +QUEUED *1 :1"), "{told}");
}

#[test]
fn an_error_in_place_of_a_change_of_database_is_the_last_reply() {
    for node in [0, 1] {
        for body in ["GET pending", "INCR n", "INCR n; CLIENT SETNAME a"] {
            let mut server = Server::new();
            let client = server.connect(node);
            server.commits = false;
            server.say_at(0, "SET pending 1");
            server.say(client, &format!("MULTI; {body}; SELECT 1; EXEC; PING"));
            server.wait(1100);
            let told = server.output(client);
            assert!(
                told.starts_with('-') && !told.contains("PONG"),
                "{node}, {body}: {told}"
            );
            assert!(server.is_closed(client));
        }
    }
}

#[test]
fn a_transaction_that_finds_no_primary_keeps_the_database() {
    let mut server = Server::new();
    let client = server.connect(1);
    server.kill(0);
    server.say(client, "GET k; SELECT 2; MULTI; SELECT 1; GET k; EXEC");
    server.wait(1100);
    server.elect(2);
    server.say(client, "SET k v");
    assert_eq!(server.say_at(2, "SELECT 2; GET k"), "+OK $1 v");
}

#[test]
fn held_writes_resume_in_the_order_of_arrival() {
    for primary in [1, 2] {
        let mut server = Server::new();
        let clients = [(); 3].map(|()| server.connect(1));
        server.kill(0);
        for (value, client) in [0, 1, 0, 1].into_iter().enumerate() {
            server.say(clients[client], &format!("APPEND k {value}"));
        }
        server.elect(primary);
        server.say(clients[2], "APPEND k 4");
        assert_eq!(server.say_at(1, "GET k"), "$5 01234");
    }
}

#[test]
fn a_write_waits_for_one_that_the_former_primary_may_return() {
    let mut server = Server::new();
    server.stall(&[(1, 0)]);
    server.say_at(1, "APPEND k a");
    server.elect(2);
    server.say_at(1, "APPEND k b");
    server.stall(&[]);
    assert_eq!(server.say_at(1, "GET k"), "$2 ab");
}

#[test]
fn the_first_write_at_a_promoted_node_waits_for_one_that_the_former_primary_may_return() {
    let mut server = Server::new();
    let [earlier, later] = [(); 2].map(|()| server.connect(1));
    server.stall(&[(1, 0)]);
    server.say(earlier, "APPEND k a");
    server.elect(1);
    server.send(later, "APPEND k b\n");
    server.stall(&[]);
    server.wait(50);
    assert_eq!(server.say_at(1, "GET k"), "$2 ab");
}

#[test]
fn a_write_waits_for_the_rest_of_an_abandoned_pipeline() {
    for (primary, waiting) in [(1, "APPEND k c"), (1, "PING"), (2, "APPEND k c")] {
        let mut server = Server::new();
        let client = server.connect(1);
        server.kill(0);
        server.say(client, "APPEND k a; CLIENT SETNAME a; APPEND k b");
        abandon(&mut server, client);
        server.say_at(1, waiting);
        server.elect(primary);
        server.say_at(1, "APPEND k d");
        server.wait(30);
        assert_eq!(
            server.say_at(1, "GET k"),
            if waiting == "PING" {
                "$3 abd"
            } else {
                "$4 abcd"
            }
        );
    }
}

#[test]
fn a_write_waits_for_an_abandoned_one_that_the_primary_returns() {
    for is_returned_late in [true, false] {
        let mut server = Server::new();
        let client = server.connect(1);
        server.say_at(0, "CLIENT PAUSE 5000 WRITE");
        server.say(client, "APPEND k a");
        server.stall(if is_returned_late { &[(0, 1)] } else { &[] });
        server.wait(100);
        let ex = &mut server.nodes[0].t.ex;
        let session = ex.forwarding.all_forwarded_clients()[0];
        end_forwarded_client(&mut ex.core, &mut ex.blocked, session, EndReason::Deposed);
        server.say_at(0, "CLIENT UNPAUSE");
        server.nodes[1].t.ex.on_input_over(client.1);
        server.say_at(1, "APPEND k b");
        server.stall(&[]);
        server.wait(50);
        assert_eq!(peek(&mut server, "k"), "ab");
    }
}

#[test]
fn a_write_to_another_slot_does_not_overtake_an_abandoned_one() {
    // The second node owns the slots of both keys.
    for (key, expected) in [("k", "$2 ab"), ("c", "$1 a")] {
        let mut cluster = Server::of(&[("cluster-enabled", "yes"), ("cluster-pass-on", "yes")]);
        show_owners(&mut cluster, 1, third_of, |_| {});
        let client = cluster.connect(0);
        cluster.say_at(1, "CLIENT PAUSE 5000 WRITE");
        cluster.say(client, "APPEND k a");
        cluster.stall(&[(1, 0)]);
        cluster.wait(100);
        let ex = &mut cluster.nodes[1].t.ex;
        let session = ex.forwarding.all_forwarded_clients()[0];
        end_forwarded_client(&mut ex.core, &mut ex.blocked, session, EndReason::Deposed);
        cluster.say_at(1, "CLIENT UNPAUSE");
        cluster.nodes[0].t.ex.on_input_over(client.1);
        cluster.say_at(0, &format!("APPEND {key} b"));
        cluster.stall(&[]);
        cluster.wait(50);
        assert_eq!(cluster.say_at(1, "GET k"), expected, "{key}");
    }
}

#[test]
fn a_client_that_reads_no_replies_delays_no_write() {
    let mut server = Server::new();
    let client = server.connect(1);
    server.say_at(0, "SETRANGE big 500000 x");
    server.send(client, "GET big\n");
    server.wait(20);
    server.stall(&[(0, 1), (1, 0)]);
    server.send(client, "APPEND k a\n");
    server.run();
    server.elect(2);
    assert_eq!(server.say_at(1, "APPEND k b"), ":1");
}

#[test]
fn a_slow_abandoned_pipeline_delays_only_its_keys_for_a_limited_time() {
    let mut server = Server::new();
    let [client, later] = [(); 2].map(|()| server.connect(1));
    server.commits = false;
    server.say(client, &["INCR n; CLIENT SETNAME a"; 8].join("; "));
    abandon(&mut server, client);
    server.say_at(1, "SET k v");
    assert_eq!(peek(&mut server, "k"), "v");
    server.say(later, "SET n 100");
    for _ in 0..8 {
        server.nodes[0].t.commit_all();
        server.wait(300);
    }
    assert!(server.output(later).starts_with("-TRYAGAIN"));
    assert_eq!(peek(&mut server, "n"), "8");
}

#[test]
fn a_closed_connection_claims_the_keys_of_its_remaining_writes() {
    let mut server = with_proxy();
    let deep = "INCR n; ".repeat(1000) + "SET k old";
    for (rest, later, expected) in [
        ("RESET; APPEND k a", "APPEND k b", "ab"),
        (
            "RESET; MULTI; APPEND k a; EXEC",
            "MULTI; APPEND k b; EXEC",
            "ab",
        ),
        ("RESET; SET; EVAL x 9; MSET j 1 k old", "SET k new", "new"),
        (
            "RESET; EVAL server.call(ARGV[1],KEYS[1],1) 1 k SET",
            "INCR k",
            "2",
        ),
        (
            "RESET; EVAL server.call(unpack(ARGV)) 0 SET k 1",
            "INCR k",
            "2",
        ),
        (
            "RESET; SET k 1",
            "EVAL server.call(unpack(ARGV)) 0 INCR k",
            "2",
        ),
        ("RESET; FLUSHALL", "SET k new", "new"),
        ("RESET; SET k old", "FLUSHDB", "$-1"),
        (&deep, "SET k new", "new"),
    ] {
        for (node, hangs_up_first) in [(1, false), (PROXY, true)] {
            server.say_at(0, "FLUSHALL");
            let client = server.connect(node);
            server.commits = false;
            if hangs_up_first {
                server.nodes[node].t.ex.on_hang_up(client.1);
            }
            server.say(client, &format!("INCR n; {rest}"));
            if !hangs_up_first {
                abandon(&mut server, client);
            }
            server.say_at(node, later);
            server.commits = true;
            server.wait(30);
            assert_eq!(peek(&mut server, "k"), expected, "{node}: {rest}");
        }
    }
}

#[test]
fn new_claims_delay_only_later_input() {
    let mut server = Server::new();
    let [first, live, second] = [(); 3].map(|()| server.connect(1));
    server.commits = false;
    server.say(first, "INCR n; RESET; APPEND k a");
    abandon(&mut server, first);
    server.say(live, "APPEND k b; APPEND k c");
    server.say(second, &("INCR n; RESET; ".repeat(4) + "APPEND k d"));
    abandon(&mut server, second);
    server.say(live, "APPEND k e");
    server.commits = true;
    server.wait(50);
    assert_eq!(peek(&mut server, "k"), "abcde");
}

#[test]
fn clients_that_send_and_leave_lose_no_command_and_share_commits() {
    let mut server = Server::new();
    server.commits = false;
    for _ in 0..100 {
        let client = server.connect(1);
        server.say(client, "INCR n; RESET; INCR n");
        server.nodes[1].t.ex.on_socket_closed(client.1);
    }
    for _ in 0..25 {
        server.nodes[0].t.commit_all();
        server.wait(20);
    }
    assert_eq!(peek(&mut server, "n"), "200");
    assert_eq!(server.nodes[1].t.ex.overload.detached(), 0);
    assert!(!server.nodes[1].t.ex.forwarding.claims.is_active());
}

#[test]
fn closed_clients_that_read_no_replies_lose_their_claims_together() {
    let mut server = Server::new();
    let [first, second, later] = [(); 3].map(|()| server.connect(1));
    server.say_at(0, "SETRANGE big 5000000 x");
    for client in [first, second] {
        server.send(client, "GET big\nRESET\nSET k old\n");
        abandon(&mut server, client);
    }
    assert_eq!(server.say(later, "SET k new"), "");
    server.wait(1100);
    assert_eq!(server.output(later), "+OK");
}

#[test]
fn a_write_waits_for_an_abandoned_one_behind_a_read() {
    let mut server = Server::new();
    let client = server.connect(1);
    server.commits = false;
    server.say_at(0, "SET k first");
    server.say(client, "GET k; CLIENT SETNAME a; SET k old");
    server.wait(100);
    abandon(&mut server, client);
    server.say_at(1, "SET k new");
    for _ in 0..3 {
        server.nodes[0].t.commit_all();
        server.wait(30);
    }
    assert_eq!(peek(&mut server, "k"), "new");
}

#[test]
fn a_write_outlasts_an_abandoned_lane_that_makes_progress() {
    let mut server = Server::new();
    server.nodes[1].t.ex.forwarding.disable_preludes();
    let [client, later] = [(); 2].map(|()| server.connect(1));
    server.commits = false;
    server.say(client, &["MULTI; INCR n; EXEC"; 8].join("; "));
    abandon(&mut server, client);
    server.say(later, "INCR n");
    for _ in 0..12 {
        server.nodes[0].t.commit_all();
        server.wait(300);
    }
    assert_eq!(server.output(later), ":9");
}

#[test]
fn a_client_without_a_socket_ends_at_its_first_blocking_write() {
    let mut server = with_proxy();
    for node in [1, PROXY] {
        server.say_at(0, "FLUSHALL; RPUSH q job");
        let client = server.connect(node);
        server.commits = false;
        server.say(client, "INCR n; RESET; INCR n; BLPOP q 0; INCR n");
        server.nodes[node].t.ex.on_socket_closed(client.1);
        server.commits = true;
        server.wait(50);
        assert_eq!(server.say_at(0, "GET n; LLEN q"), "$1 2 :1");
        assert_eq!(server.nodes[node].t.ex.overload.detached(), 0);
    }
}

#[test]
fn only_the_writes_before_an_abandoned_pop_are_sent() {
    for (primary, is_reset, between) in [
        (1, true, ""),
        (2, true, ""),
        (1, true, "PING; "),
        (2, true, "PING; "),
        (1, true, "RESET; "),
        (2, false, ""),
    ] {
        let mut server = Server::new();
        let client = server.connect(1);
        server.kill(0);
        server.say(client, &format!("RPUSH q a; {between}BLPOP q 0; RPUSH q b"));
        if is_reset {
            server.nodes[1].t.ex.on_socket_closed(client.1);
        } else {
            abandon(&mut server, client);
            server.wait(200);
        }
        server.elect(primary);
        server.wait(50);
        let list = server.say_at(1, "LRANGE q 0 -1");
        assert_eq!(list, "*1 $1 a", "{primary}, {is_reset}, {between}");
        assert_eq!(server.nodes[1].t.ex.overload.detached(), 0);
    }
}

#[test]
fn a_forbidden_write_claims_nothing() {
    for (between, expected) in [("CLIENT SETNAME a", "new"), ("RESET", "$-1")] {
        let mut server = Server::new();
        server.say_at(0, "ACL SETUSER u on nopass +@all ~n");
        server.say_at(1, "ACL SETUSER u on nopass +@all ~n");
        let client = server.connect(1);
        assert_eq!(server.say(client, "AUTH u p"), "+OK");
        server.commits = false;
        server.say(client, &format!("INCR n; {between}; SET k old"));
        abandon(&mut server, client);
        server.say_at(1, "SET k new");
        assert_eq!(peek(&mut server, "k"), expected);
    }
}

#[test]
fn the_writes_after_a_blocked_read_at_a_replica_claim_nothing() {
    let mut server = Server::new();
    let [client, later] = [(); 2].map(|()| server.connect(1));
    server.nodes[1].t.journal().slots = Some(ShardSlots::new(ShardId([9; 20])));
    server.say(client, "READONLY; XREAD BLOCK 0 STREAMS s $; SET k old");
    let ex = &mut server.nodes[1].t.ex;
    assert!(matches!(ex.core.conns[client.1].state, State::Blocked(_)));
    ex.on_hang_up(client.1);
    assert_eq!(server.say(later, "SET k new"), "+OK");
    abandon(&mut server, client);
    server.wait(50);
    assert_eq!(peek(&mut server, "k"), "new");
}

#[test]
fn a_long_pipeline_is_searched_over_several_turns() {
    let mut server = Server::new();
    let [client, same, other] = [(); 3].map(|()| server.connect(1));
    server.commits = false;
    let pings = "PING; ".repeat(3000);
    server.say(client, &format!("INCR n; RESET; {pings}APPEND k a"));
    server.nodes[1].t.ex.on_input_over(client.1);
    assert!(server.nodes[1].t.ex.forwarding.claims.has_unscanned());
    server.send(same, "APPEND k b\n");
    server.send(other, "SET j v\n");
    server.wait(100);
    assert_eq!(peek(&mut server, "j"), "v");
    server.commits = true;
    server.wait(50);
    assert_eq!(peek(&mut server, "k"), "ab");
}

#[test]
fn a_pop_that_waits_for_a_claim_ends_with_its_client() {
    let mut server = Server::new();
    let (pusher, popper) = (server.connect(1), server.connect(1));
    server.kill(0);
    server.say(pusher, "INCR n; RESET; RPUSH q job");
    abandon(&mut server, pusher);
    server.say(popper, "BLPOP q 0");
    abandon(&mut server, popper);
    server.elect(1);
    server.wait(50);
    assert_eq!(server.say_at(1, "LLEN q"), ":1");
}

#[test]
fn a_promoted_node_executes_no_new_write_before_the_inherited_ones_are_answered() {
    let mut server = Server::new();
    let (old, new) = (server.connect(1), server.connect(1));
    server.kill(0);
    server.say(old, "SET k old");
    server.commits = false;
    server.elect(1);
    server.wait(20);
    server.say(new, "MSET k new started 1");
    assert!(!server.nodes[1].t.ex.core.key_exists(0, b"started"));
    server.commits = true;
    server.wait(20);
    assert_eq!(server.say_at(1, "GET k"), "$3 new");
}

fn begin_handover(server: &mut Server) {
    pause_slots(
        &mut server.nodes[0].t.ex,
        PauseId::HandOver,
        &SlotRanges::all(),
    );
}

fn end_handover(server: &mut Server, primary: usize) {
    if primary != 0 {
        server.elect(primary);
    }
    resume_slots(&mut server.nodes[0].t.ex, PauseId::HandOver);
}

#[test]
fn writes_that_are_left_during_a_handover_precede_later_ones() {
    for (node, primary) in [(0, 0), (0, 1), (1, 0), (1, 1), (1, 2)] {
        for (is_reset, between) in [
            (false, "PING"),
            (true, "PING"),
            (false, "RESET"),
            (true, "RESET"),
        ] {
            let mut server = Server::new();
            let [pooled, client] = [(); 2].map(|()| server.connect(node));
            begin_handover(&mut server);
            server.say(pooled, "INCR n");
            server.say(client, &format!("APPEND k a; {between}; APPEND k b"));
            match is_reset {
                true => server.nodes[node].t.ex.on_socket_closed(client.1),
                false => abandon(&mut server, client),
            }
            server.say(pooled, "APPEND k c");
            assert!(server.nodes[0].t.ex.core.postponed.has_parked(Wait::Route));
            end_handover(&mut server, primary);
            server.wait(50);
            let case = format!("{node}, {primary}, {is_reset}, {between}");
            assert_eq!(server.say_at(primary, "GET k"), "$3 abc", "{case}");
            assert_eq!(server.nodes[node].t.ex.overload.detached(), 0, "{case}");
        }
    }
}

#[test]
fn a_client_that_leaves_during_a_handover_pops_nothing() {
    for primary in [0, 1] {
        let mut server = Server::new();
        begin_handover(&mut server);
        for pipeline in ["RPUSH q a; BLPOP q 0", "BLPOP q 0"] {
            let client = server.connect(0);
            server.say(client, pipeline);
            abandon(&mut server, client);
        }
        end_handover(&mut server, primary);
        server.wait(50);
        assert_eq!(server.say_at(primary, "LLEN q"), ":1");
    }
}

#[test]
fn a_former_primary_forwards_its_parked_writes_before_new_ones() {
    let mut server = Server::new();
    let later = server.connect(0);
    begin_handover(&mut server);
    for _ in 0..1000 {
        let client = server.connect(0);
        server.send(client, "INCR n\n");
    }
    end_handover(&mut server, 1);
    server.send(later, "INCR n\n");
    server.wait(50);
    assert_eq!(server.output(later), ":1001");
}

#[test]
fn an_unanswered_write_of_a_closed_connection_delays_only_its_keys() {
    let large = format!("MSET j {} k 1", "x".repeat(SHARED_BYTES_MIN));
    let many = format!("MSET done 1{}", " j 1".repeat(600));
    for (first, later, waits) in [
        ("SET k 1", "MSET k 2 done 1", true),
        ("SET k 1", "SET done 1", false),
        (
            "GET j; MULTI; SET j 1; SET k 1; EXEC",
            "DEL k; SET done 1",
            true,
        ),
        ("MULTI; GET done; SET k 1; EXEC", "SET done 1", false),
        ("SET k 1", "FLUSHALL; SET done 1", true),
        (&large, "MSET k 2 done 1", true),
        (&large, "SET done 1", false),
        ("SET k 1", &many, true),
        (
            "EVAL server.call(unpack(ARGV)) 0 SET k 1",
            "SET done 1",
            false,
        ),
    ] {
        let mut server = Server::new();
        let client = server.connect(1);
        server.commits = false;
        let mut bytes = Vec::new();
        for line in first.split("; ") {
            holdfast_resp::write::command(&mut bytes, &Vec::from_iter(line.split(' ')));
        }
        server.nodes[1].t.send_bytes(client.1, &bytes);
        server.run();
        server.nodes[1].t.ex.on_hang_up(client.1);
        server.say_at(1, later);
        assert_eq!(peek(&mut server, "done") != "1", waits, "{first:.40}");
        server.commits = true;
        server.wait(50);
        assert_eq!(peek(&mut server, "done"), "1");
    }
}

#[test]
fn clients_that_write_one_key_and_leave_keep_their_order_and_share_commits() {
    let mut server = Server::new();
    server.commits = false;
    let values = (0..100).map(|it| format!("{it},"));
    for value in values.clone() {
        let client = server.connect(1);
        server.say(client, &format!("APPEND k {value}"));
        abandon(&mut server, client);
    }
    for _ in 0..25 {
        server.nodes[0].t.commit_all();
        server.wait(20);
    }
    assert_eq!(peek(&mut server, "k"), String::from_iter(values));
}

#[test]
fn a_deposed_primary_counts_the_closed_clients_whose_writes_it_discards() {
    let mut server = Server::new();
    let client = server.connect(0);
    server.commits = false;
    server.say_at(0, "INCR n");
    server.say(client, "INCR n");
    abandon(&mut server, client);
    crate::durability::fail_held_writes(&mut server.nodes[0].t.ex);
    assert_eq!(server.nodes[0].t.ex.core.stats.dropped_pipelines, 1);
}
