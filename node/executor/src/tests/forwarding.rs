//! Tests of command forwarding between the nodes of a durable server.
//!
//! These nodes have no replicated log, so their sessions are unrecorded, like those with an earlier
//! version. The server's end-to-end tests cover recovery.

use super::durable_server::Server;
use crate::connection::ConnId;
use crate::pubsub::remote::OtherNodes;
use holdfast_ids::{ShardId, ShardRole};
use holdfast_slot_migration::ShardSlots;
use std::sync::atomic::Ordering;

#[test]
fn forwarded_commands_are_answered_in_order_for_any_chunk_size() {
    for piece in [1, 7, 64, usize::MAX] {
        let mut server = Server::new();
        server.piece = piece;
        let (a, b) = (server.connect(1), server.connect(2));
        let lines = "SET a 1\nGET a\nNOSUCH\nPING\nGET\nSELECT 1\nGET a\nSET a other\nSELECT 0\nGET a\n\
                     ECHO x\nLPUSH l 1 2\nLRANGE l 0 -1\n";
        let told = server.ask(a, lines);
        let expected = "+OK\n$1\n1\n-ERR unknown command 'NOSUCH', with args beginning with: \n+PONG\n\
                        -ERR wrong number of arguments for 'get' command\n+OK\n$-1\n+OK\n+OK\n$1\n1\n$1\nx\n:2\n\
                        *2\n$1\n2\n$1\n1\n";
        assert_eq!(told, expected, "in pieces of {piece}");
        assert_eq!(
            server.ask(b, "GET a\nHELLO 3\nHGETALL no\n").lines().last(),
            Some("%0")
        );
        let forwarded_clients = server.nodes[0].t.ex.forwarding.forwarded_clients();
        assert_eq!(
            (
                forwarded_clients,
                server.nodes[0].t.ex.core.engine.dbsize(1)
            ),
            (2, 1)
        );
        // The primary is notified when the client disconnects.
        server.nodes[1].t.ex.on_closed(a.1);
        server.run();
        assert_eq!(server.nodes[0].t.ex.forwarding.forwarded_clients(), 1);
    }
}

#[test]
fn a_transaction_is_kept_until_it_is_whole() {
    let mut server = Server::new();
    let (a, b) = (server.connect(1), server.connect(0));
    let told = server.ask(a, "MULTI\nSET k 1\nINCR k\nEXEC\n");
    assert_eq!(told, "+OK\n+QUEUED\n+QUEUED\n*2\n+OK\n:2\n");
    server.ask(a, "MULTI\nINCR k\n");
    assert_eq!(server.ask(b, "GET k\n"), "$1\n2\n");
    assert_eq!(server.ask(a, "DISCARD\nGET k\n"), "+OK\n$1\n2\n");
    let told = server.ask(a, "MULTI\nNOSUCH\nSET k 3\nEXEC\nGET k\n");
    assert!(
        told.contains("\n-EXECABORT ") && told.ends_with("\n$1\n2\n"),
        "{told}"
    );
    let told = server.ask(a, "MULTI\nSELECT 3\nSET k other\nEXEC\nGET k\n");
    assert!(told.ends_with("*2\n+OK\n+OK\n$5\nother\n"), "{told}");
    assert_eq!(
        server.ask(a, "GET k\nSELECT 0\nGET k\n"),
        "$5\nother\n+OK\n$1\n2\n"
    );
    server.ask(a, "MULTI\nSELECT 3\nEXEC\n");
    assert_eq!(server.ask(a, "SELECT 0\nGET k\n"), "+OK\n$1\n2\n");
}

/// After the primary has replied to several forwarded clients at once, it briefly waits for their
/// next writes so that these share one log entry too. Otherwise the clients would split into two
/// alternating groups, each needing its own log entry.
#[test]
fn the_primary_waits_for_clients_of_other_nodes_that_it_has_answered_together() {
    let mut server = Server::new();
    server.commits = false;
    let clients = [(); 4].map(|()| server.connect(1));
    let write = |server: &mut Server, some: &[(usize, ConnId)]| {
        for client in some {
            server.send(*client, "INCR n\n");
        }
        server.run();
        server.pass(0);
        server.nodes[0].t.entries().len()
    };
    let commit = |server: &mut Server| {
        server.nodes[0].t.commit_all();
        server.run();
    };
    write(&mut server, &clients);
    commit(&mut server);
    assert_eq!(write(&mut server, &clients[..2]), 0, "others may write");
    assert_eq!(write(&mut server, &clients[2..]), 1, "all have");
    commit(&mut server);
    assert_eq!(write(&mut server, &clients[..2]), 0);
    server.pass(2);
    assert_eq!(server.nodes[0].t.entries().len(), 1, "not for long");
    commit(&mut server);
    assert_eq!(write(&mut server, &clients[..1]), 1, "they may be slow");
}

#[test]
fn watched_keys_are_watched_at_the_primary() {
    let mut server = Server::new();
    let (a, b) = (server.connect(1), server.connect(2));
    let exec = "MULTI\nGET k\nEXEC\n";
    assert_eq!(server.ask(a, "WATCH k\n"), "+OK\n");
    server.ask(b, "SET k 1\n");
    assert_eq!(server.ask(a, exec), "+OK\n+QUEUED\n*-1\n");
    assert_eq!(server.ask(a, exec), "+OK\n+QUEUED\n*1\n$1\n1\n");
    let shown = server.ask(a, "WATCH k j\nWATCH k\nCLIENT INFO\n");
    assert!(shown.contains(" watch=2 "), "{shown}");
    let shown = server.ask(a, "UNWATCH\nCLIENT INFO\n");
    assert!(shown.contains(" watch=0 "), "{shown}");
    let nested = server.ask(a, "MULTI\nWATCH k\nDISCARD\n");
    assert!(nested.starts_with("+OK\n-ERR "), "{nested}");
    for ends in ["UNWATCH\n", "MULTI\nDISCARD\n", "RESET\n"] {
        server.ask(a, "WATCH k\n");
        server.ask(b, "INCR k\n");
        server.ask(a, ends);
        assert!(server.ask(a, exec).contains("*1\n"), "{ends}");
    }
    // After a failover the watched key's state is unknown, so the transaction aborts.
    server.ask(a, "WATCH k\n");
    server.kill(0);
    server.elect(2);
    assert_eq!(server.ask(a, exec), "+OK\n+QUEUED\n*-1\n");
    assert_eq!(server.ask(a, exec), "+OK\n+QUEUED\n*1\n$-1\n");
}

#[test]
fn clients_wait_for_keys_at_the_primary() {
    let mut server = Server::new();
    let (a, b) = (server.connect(1), server.connect(2));
    assert_eq!(server.ask(a, "BLPOP l 0\nGET k\nPING\n"), "");
    server.ask(b, "RPUSH l v\n");
    assert_eq!(server.read(a), "*2\n$1\nl\n$1\nv\n$-1\n+PONG\n");
    server.ask(a, "BLPOP l 1\n");
    server.pass(900);
    assert_eq!(server.read(a), "");
    server.pass(200);
    assert_eq!(server.read(a), "*-1\n");
    // A client that disconnects pops nothing.
    server.ask(a, "BLPOP l 0\n");
    assert!(!server.nodes[1].t.ex.on_input_over(a.1));
    server.run();
    assert!(server.nodes[1].t.ex.is_over(a.1));
    assert_eq!(server.ask(b, "RPUSH l w\nLLEN l\n"), ":1\n:1\n");
}

#[test]
fn commands_for_a_silent_primary_end_within_the_timeout() {
    let wait = |server: &mut Server, ms: u64| (0..ms / 100).for_each(|_| server.pass(100));
    let mut server = Server::new();
    let [writer, reader, blocked] = [1, 1, 2].map(|node| server.connect(node));
    server.ask(writer, "CLIENT DURABILITY quorum\nINCR n\n");
    server.ask(blocked, "BLPOP l 0\n");
    wait(&mut server, 5000);
    assert!(!server.is_closed(blocked), "the primary answers pings");

    server.nodes[0].is_alive = false;
    server.ask(writer, "INCR n\n");
    server.ask(reader, "GET n\n");
    wait(&mut server, 700);
    assert_eq!(server.read(writer) + &server.read(reader), "");
    wait(&mut server, 400);
    assert!(server.read(writer).starts_with("-UNCERTAIN "));
    assert!(server.read(reader).starts_with("-LOADING "));
    assert!(server.is_closed(blocked));
}

#[test]
fn a_primary_that_executes_a_long_command_is_not_silent() {
    let mut server = Server::new();
    let client = server.connect(1);
    server.ask(client, "BLPOP l 0\n");
    (server.nodes[0].is_alive, server.nodes[0].is_busy) = (false, true);
    (0..50).for_each(|_| server.pass(100));
    server.nodes[0].is_alive = true;
    let direct = server.connect(0);
    server.ask(direct, "RPUSH l v\n");
    assert_eq!(server.read(client), "*2\n$1\nl\n$1\nv\n");
}

#[test]
fn a_waiting_client_can_be_unblocked_at_its_own_node() {
    let mut server = Server::new();
    let (a, b) = (server.connect(1), server.connect(1));
    let id = server.ask(a, "CLIENT ID\n");
    let id = id.trim().trim_start_matches(':');
    for (reason, told) in [("TIMEOUT", "*-1\n"), ("ERROR", "-UNBLOCKED ")] {
        let unblock = format!("CLIENT UNBLOCK {id} {reason}\n");
        assert_eq!(server.ask(b, &unblock), ":0\n");
        server.ask(a, "BLPOP l 0\n");
        let shown = server.ask(b, "INFO clients\n");
        assert!(shown.contains("\nblocked_clients:1\n"), "{shown}");
        assert_eq!(server.ask(b, &unblock), ":1\n");
        let answer = server.read(a);
        assert!(answer.starts_with(told), "{answer}");
    }
}

#[test]
fn unblocking_survives_a_failover() {
    for (next, is_noticed) in [(1, false), (1, true), (2, false), (2, true)] {
        let mut server = Server::new();
        let (a, b) = (server.connect(1), server.connect(1));
        let unblock = format!("CLIENT UNBLOCK {}", &server.ask(a, "CLIENT ID\n")[1..]);
        server.ask(a, &"XREAD BLOCK 0 STREAMS s 0\n".repeat(2));
        server.nodes[0].is_alive = false;
        if is_noticed {
            server.kill(0);
        }
        assert_eq!(server.ask(b, &unblock.repeat(2)), ":1\n:0\n");
        server.kill(0);
        server.elect(next);
        server.pass(100);
        assert_eq!(server.read(a), "*-1\n");
    }
}

#[test]
fn unblocking_applies_to_exactly_one_command() {
    let mut server = Server::new();
    let [a, b, direct] = [1, 1, 0].map(|node| server.connect(node));
    let unblock = format!("CLIENT UNBLOCK {}", &server.ask(a, "CLIENT ID\n")[1..]);
    // The request arrives before its command blocks.
    server.ask(direct, "CLIENT PAUSE 10000 WRITE\n");
    server.ask(a, &"BLPOP l 0\n".repeat(3));
    assert_eq!(server.ask(b, &unblock), ":1\n");
    server.ask(direct, "CLIENT UNPAUSE\n");
    server.pass(100);
    assert_eq!(server.read(a), "*-1\n");
    // The request arrives after its command was served.
    server.send(direct, "RPUSH l v\n");
    server.ask(b, &unblock);
    assert_eq!(server.read(a), "*2\n$1\nl\n$1\nv\n");
}

#[test]
fn a_pipeline_behind_a_blocked_command_survives_any_number_of_interruptions() {
    let mut server = Server::new();
    let (a, direct) = (server.connect(1), server.connect(0));
    server.ask(a, "XREAD BLOCK 0 STREAMS s 0\nXLEN s\n");
    for _ in 0..7 {
        server.kill(0);
        server.nodes[0].is_alive = true;
        (0..5).for_each(|_| server.pass(100));
        assert_eq!(server.ask(a, "INCR n\n"), "");
    }
    server.ask(direct, "XADD s 1 f v\n");
    let replies = server.read(a);
    assert!(
        replies.ends_with("v\n:1\n:1\n:2\n:3\n:4\n:5\n:6\n:7\n"),
        "{replies}"
    );
}

#[test]
fn queues_start_small_and_are_freed_when_idle() {
    let mut server = Server::new();
    let a = server.connect(1);
    let capacity = |server: &Server| {
        let passed = server.nodes[1].t.ex.core.conns[a.1].forward_queue();
        passed.unwrap().lanes[0].commands.capacity()
    };
    server.ask(a, "INCR n\n");
    assert_eq!(capacity(&server), 1);
    server.ask(a, &"INCR n\n".repeat(100));
    (0..8).for_each(|_| server.pass(1000));
    assert_eq!(capacity(&server), 0);
    assert_eq!(server.ask(a, "INCR n\n"), ":102\n");
}

#[test]
fn a_stream_read_without_block_is_neither_unblocked_nor_abandoned() {
    let mut server = Server::new();
    let (a, b) = (server.connect(1), server.connect(1));
    let unblock = format!("CLIENT UNBLOCK {}", &server.ask(a, "CLIENT ID\n")[1..]);
    server.kill(0);
    server.ask(a, "XREADGROUP GROUP g c STREAMS s >\nINCR n\n");
    assert_eq!(server.ask(b, &unblock), ":0\n");
    server.nodes[1].t.ex.on_input_over(a.1);
    server.pass(200);
    server.elect(2);
    server.pass(100);
    assert!(server.read(a).ends_with("\n:1\n"));
}

#[test]
fn half_closed_client_gets_all_forwarded_replies() {
    let mut server = Server::new();
    let a = server.connect(1);
    server.send(a, "SET k 1\nGET k\nPING\nGET k\n");
    assert!(!server.nodes[1].t.ex.on_input_over(a.1));
    server.run();
    assert!(!server.nodes[1].t.ex.is_over(a.1));
    assert_eq!(server.read(a), "+OK\n$1\n1\n+PONG\n$1\n1\n");
    assert!(server.nodes[1].t.ex.is_over(a.1));
    // Send more commands than are forwarded at once.
    let a = server.connect(1);
    server.send(a, &"INCR n\n".repeat(3000));
    server.nodes[1].t.ex.on_input_over(a.1);
    server.run();
    assert!(server.read(a).ends_with("\n:3000\n"));
    assert!(server.nodes[1].t.ex.is_over(a.1));
}

#[test]
fn client_reply_off_applies_to_forwarded_commands() {
    let mut server = Server::new();
    let a = server.connect(1);
    let told = server.ask(
        a,
        "CLIENT REPLY OFF\nSET k 1\nGET k\nCLIENT REPLY ON\nCLIENT REPLY SKIP\nINCR k\nGET k\n",
    );
    assert_eq!(told, "+OK\n$1\n2\n");
}

/// When the primary dies, a node retries only the forwarded commands that are safe to repeat. A
/// write that the old primary may have started is never retried.
#[test]
fn primary_death_retries_only_commands_that_are_safe() {
    let uncertain = "-UNCERTAIN The primary has changed before the write was confirmed; it may have taken effect\n";
    let unread = "-LOADING The primary has changed before the read was confirmed\n";
    for (lines, told) in [
        ("SET k 1\n", uncertain.to_owned()),
        (
            "MULTI\nINCR k\nEXEC\n",
            format!("+OK\n+QUEUED\n{uncertain}"),
        ),
        ("GET k\n", "$-1\n".into()),
        (
            "GET k\nINCR k\nGET k\n",
            format!("{unread}{uncertain}$-1\n"),
        ),
        (
            "INCR k\nPING\nINCR k\n",
            format!("{uncertain}+PONG\n{uncertain}"),
        ),
        (
            "INCR k\nREADWRITE\nINCR k\n",
            format!("{uncertain}+OK\n:1\n"),
        ),
    ] {
        let mut server = Server::new();
        // Stop commits and revoke the primary's lease, so that it can reply to neither writes nor
        // reads.
        server.commits = false;
        server.nodes[0].t.lease.store(false, Ordering::Relaxed);
        let (a, b) = (server.connect(1), server.connect(1));
        server.ask(a, "CLIENT DURABILITY quorum\n");
        let early = server.ask(a, lines);
        server.ask(b, lines);
        server.kill(0);
        server.commits = true;
        server.run();
        server.elect(2);
        server.pass(30);
        assert_eq!(early + &server.read(a), told, "{lines}");
        // Client `b` has not sent `CLIENT DURABILITY`, so it may not understand `-UNCERTAIN`. Its
        // connection is closed wherever `a` gets that error.
        assert_eq!(server.is_closed(b), told.contains("-UNCERTAIN "));
    }
}

/// A write that the old primary never answered must not be sent again to the new primary. The test
/// covers the case where the link to the old primary closes in the same event loop iteration in
/// which the client's next command arrives.
#[test]
fn an_unanswered_write_is_not_sent_again_with_the_next_command() {
    let mut server = Server::new();
    let a = server.connect(1);
    server.commits = false;
    server.ask(a, "INCR k\n");
    server.nodes[0].is_alive = false;
    server.commits = true;
    server.elect(2);
    server.run();
    server.send(a, "INCR k\n");
    server.pass(100);
    assert!(server.is_closed(a));
    assert!(!server.nodes[2].t.ex.core.key_exists(0, b"k"));
}

#[test]
fn wait_returns_zero_for_a_write_that_may_be_lost() {
    let write = "CLIENT DURABILITY async\nSET k v\n";
    for elected in [1, 2] {
        let mut server = Server::new();
        let clients = [0, 1, 1].map(|node| server.connect(node));
        server.commits = false;
        for client in clients {
            assert_eq!(server.ask(client, write), "+OK\n+OK\n");
        }
        let [own, idle, waiting] = clients;
        assert_eq!(server.ask(waiting, "WAIT 1 0\n"), "");
        if elected == 1 {
            // Stop the old primary, which would otherwise tell the other nodes that it has been
            // deposed.
            server.nodes[0].is_alive = false;
        }
        server.elect(elected);
        assert_eq!(server.ask(idle, "WAIT 1 0\n"), ":0\n", "{elected}");
        if elected == 2 {
            assert_eq!(server.ask(own, "WAIT 1 0\n"), ":0\n");
        }
        server.pass(130);
        assert_eq!(server.read(waiting), ":0\n", "{elected}");
        // After a new write, `WAIT` no longer returns 0 at once. It waits for that write as usual,
        // and blocks because this test has no replicas.
        assert_eq!(server.ask(idle, "SET k v\nWAIT 1 0\n"), "+OK\n");
    }
}

#[test]
fn a_committed_write_is_not_in_doubt_after_a_planned_failover() {
    let mut server = Server::new();
    let a = server.connect(1);
    server.ask(a, "CLIENT DURABILITY async\nSET k v\n");
    server.elect(2);
    server.pass(30);
    // `WAIT` blocks, because this test has no replicas.
    assert_eq!(server.ask(a, "WAIT 1 0\n"), "");
}

#[test]
fn a_client_without_replies_is_told_once_that_a_write_may_be_lost() {
    let mut server = Server::new();
    let a = server.connect(1);
    server.ask(a, "CLIENT DURABILITY quorum\nCLIENT REPLY OFF\n");
    server.commits = false;
    server.ask(a, "SET k 1\n");
    server.kill(0);
    server.commits = true;
    server.elect(2);
    server.pass(60);
    let told = server.ask(a, "CLIENT REPLY ON\n");
    assert!(told.starts_with("-UNCERTAIN "), "{told}");
    let told = server.ask(a, "SET k 2\nCLIENT REPLY OFF\nCLIENT REPLY ON\n");
    assert_eq!(told, "+OK\n+OK\n");
}

/// A primary that hands over its leadership tells the forwarding nodes which of their commands it
/// has started to execute. They retry all remaining commands, including writes, on the next
/// primary.
#[test]
fn a_primary_that_gives_its_leadership_away_says_what_it_has_begun() {
    let mut server = Server::new();
    let (a, b, c) = (server.connect(1), server.connect(1), server.connect(2));
    server.ask(a, "BLPOP l 10\n");
    server.ask(b, "CLIENT DURABILITY quorum\n");
    server.commits = false;
    server.ask(b, "SET k 1\n");
    server.elect(2);
    server.commits = true;
    server.pass(30);
    assert!(server.read(b).starts_with("-UNCERTAIN "));
    assert_eq!(server.ask(b, "SET k 2\n"), "+OK\n");
    assert_eq!(server.nodes[0].t.ex.forwarding.forwarded_clients(), 0);
    assert_eq!(server.ask(c, "RPUSH l v\n"), ":1\n");
    assert_eq!(
        server.read(a),
        "*2\n$1\nl\n$1\nv\n",
        "it waits at the next primary"
    );
    // The failover does not extend the timeout.
    server.ask(a, "BLPOP l 10\n");
    server.pass(6000);
    server.elect(0);
    server.pass(30);
    server.pass(4100);
    assert_eq!(server.read(a), "*-1\n");
    // The retried `BLPOP` runs with only the remainder of its timeout. The next `BLPOP` must get
    // its full timeout again.
    server.ask(a, "BLPOP l 10\n");
    server.pass(6000);
    server.elect(2);
    server.send(c, "RPUSH l v\n");
    server.pass(30);
    assert_eq!(server.read(a), "*2\n$1\nl\n$1\nv\n");
    server.ask(a, "BLPOP l 10\n");
    server.pass(6000);
    assert_eq!(server.read(a), "");
}

#[test]
fn forwarding_a_blocked_command_keeps_its_deadline() {
    let mut server = Server::new();
    let a = server.connect(0);
    server.ask(a, "BLPOP l 10\n");
    server.pass(6000);
    server.elect(2);
    server.pass(30);
    assert_eq!(server.read(a), "");
    server.pass(4100);
    assert_eq!(server.read(a), "*-1\n");
}

/// If the primary dies while a forwarded `BLPOP` is blocked there, the client is disconnected. The
/// command cannot be retried, because it may already have popped an element. An error reply is
/// avoided because it might terminate the application's worker.
#[test]
fn client_blocked_at_a_dead_primary_is_closed() {
    let mut server = Server::new();
    let a = server.connect(1);
    server.ask(a, "BLPOP l 0\n");
    server.kill(0);
    server.run();
    assert!(server.is_closed(a));
}

#[test]
fn commands_wait_for_the_next_primary_as_long_as_they_may() {
    let mut server = Server::new();
    let (a, b) = (server.connect(1), server.connect(2));
    server.kill(0);
    assert_eq!(
        server.ask(a, "SET k 1\nGET k\n") + &server.ask(b, "GET none\n"),
        ""
    );
    server.pass(900);
    server.elect(2);
    server.pass(30);
    assert_eq!(
        (server.read(a), server.read(b)),
        ("+OK\n$1\n1\n".into(), "$-1\n".into())
    );
    server.kill(2);
    assert_eq!(server.ask(a, "GET k\nPING\n"), "");
    server.pass(1200);
    let told = server.read(a);
    let no_link = format!("\n-{}\n", crate::texts::NO_LINK);
    assert!(
        told.starts_with("-LOADING No primary ") && told.ends_with(&no_link),
        "{told}"
    );
}

/// A starting node holds commands until it finds the primary, because load balancers send clients
/// to a node as soon as it has restarted.
#[test]
fn commands_wait_until_a_node_that_starts_finds_the_primary() {
    let mut server = Server::starting();
    let (a, b) = (server.connect(1), server.connect(1));
    assert_eq!(server.ask(a, "MULTI\nSET k 1\nEXEC\n"), "+OK\n+QUEUED\n");
    assert!(server.ask(b, "PING\n").starts_with("-LOADING "));
    server.elect(0);
    server.pass(30);
    assert_eq!(server.read(a), "*1\n+OK\n");
    assert_eq!(server.ask(b, "PING\nGET k\n"), "+PONG\n$1\n1\n");

    let mut server = Server::starting();
    server.nodes[1]
        .t
        .ex
        .forwarding
        .await_server(Some("One node is missing"));
    let a = server.connect(1);
    server.ask(a, "MULTI\nSET k 1\nEXEC\n");
    server.pass(1200);
    assert_eq!(server.read(a), "-LOADING One node is missing\n");
    // The startup wait has already timed out, so the next command fails almost at once.
    assert_eq!(server.ask(a, "GET k\n"), "");
    server.pass(100);
    assert_eq!(server.read(a), "-LOADING One node is missing\n");
}

/// The primary sends keyspace events to the nodes that have subscribers, and generates none without
/// subscribers.
#[test]
fn keyspace_events_go_to_the_nodes_that_have_subscribers() {
    let mut server = Server::new();
    let (subscriber, other) = (server.connect(1), server.connect(2));
    let writers = [server.connect(0), server.connect(2)];
    for writer in writers {
        server.ask(writer, "CONFIG SET notify-keyspace-events KEA\n");
    }
    server.ask(subscriber, "SUBSCRIBE news\n");
    server.ask(other, "SUBSCRIBE __keyevent@0__:del\n");
    server.ask(other, "UNSUBSCRIBE\n");
    assert!(!server.nodes[0].t.ex.forwarding.sends_events());
    server.ask(subscriber, "SUBSCRIBE __keyevent@0__:set\n");
    for (primary, writer) in [0, 2].into_iter().zip(writers) {
        server.elect(primary);
        server.pass(200);
        assert!(server.nodes[primary].t.ex.forwarding.sends_events());
        server.ask(writer, "SET k v\n");
        let event = "*3\n$7\nmessage\n$18\n__keyevent@0__:set\n$1\nk\n";
        assert_eq!(server.read(subscriber), event);
    }
}

/// A newly elected node keeps serving its clients, including those with commands in flight to the
/// previous primary.
#[test]
fn a_node_that_is_elected_goes_on_with_its_clients() {
    let mut server = Server::new();
    let (a, b, c) = (server.connect(1), server.connect(1), server.connect(1));
    server.ask(a, "BLPOP l 0\n");
    server.ask(b, "CLIENT DURABILITY quorum\n");
    server.commits = false;
    server.ask(b, "SET k 1\n");
    server.elect(1);
    server.commits = true;
    server.pass(30);
    assert!(server.read(b).starts_with("-UNCERTAIN "));
    assert_eq!(server.ask(c, "SET k 2\nRPUSH l v\n"), "+OK\n:1\n");
    assert_eq!(server.ask(a, "GET k\n"), "*2\n$1\nl\n$1\nv\n$1\n2\n");
    assert_eq!(server.nodes[1].t.ex.forwarding.forwarded_clients(), 0);
}

#[test]
fn a_client_that_does_not_read_holds_nobody_up() {
    let mut server = Server::new();
    let (a, b) = (server.connect(1), server.connect(1));
    let len = 5 << 20;
    server.ask(a, &format!("SETRANGE big {} x\n", len - 1));
    server.send(a, "GET big\nGET big\n");
    server.run();
    let unread = server.nodes[1].t.ex.core.conns[a.1].out.pending_bytes();
    assert!(unread <= 1 << 20, "{unread}");
    assert_eq!(server.ask(b, "STRLEN big\n"), format!(":{len}\n"));
    let mut read = 0;
    for _ in 0..100 {
        read += server.read(a).len();
        server.pass(2);
    }
    assert_eq!(read, 2 * (len + "$5242880\n\n".len()));
}

/// The primary stops executing a forwarded client's commands while that client's pending replies
/// fill the flow-control window. If the quorum does not confirm those replies in time, they are
/// replaced with short errors. That frees space in the window, so the remaining commands must then
/// be executed.
#[test]
fn commands_after_unconfirmed_replies_are_executed() {
    let mut server = Server::new();
    let a = server.connect(1);
    server.ask(a, "SETRANGE big 299999 x\n");
    let lease = server.nodes[0].t.lease.clone();
    lease.store(false, Ordering::Relaxed);
    assert_eq!(server.ask(a, &"GET big\n".repeat(5)), "");
    for _ in 0..11 {
        server.pass(100);
    }
    lease.store(true, Ordering::Relaxed);
    server.pass(100);
    let told = server.read(a);
    assert_eq!(told.lines().filter(|line| line.starts_with('-')).count(), 4);
    assert!(told.ends_with("x\n"), "{} bytes", told.len());
}

#[test]
fn messages_come_while_a_client_waits_at_the_primary() {
    let mut server = Server::new();
    let (a, b) = (server.connect(1), server.connect(1));
    server.ask(a, "HELLO 3\nSUBSCRIBE c\nBLPOP l 0\n");
    assert_eq!(server.ask(b, "PUBLISH c m\n"), ":1\n");
    assert_eq!(server.read(a), ">3\n$7\nmessage\n$1\nc\n$1\nm\n");
    // The error for the unknown command is produced on this node, but it and the `PONG` must wait
    // behind the reply to the forwarded `BLPOP`.
    server.send(a, "NOSUCH\nPING\n");
    server.ask(b, "PUBLISH c m\n");
    assert!(server.read(a).ends_with("$1\nm\n"));
    server.ask(b, "RPUSH l v\n");
    let told = server.read(a);
    assert!(
        told.starts_with("*2\n$1\nl\n$1\nv\n-ERR ") && told.ends_with("+PONG\n"),
        "{told}"
    );
}

#[test]
fn readonly_client_reads_locally() {
    let mut server = Server::new();
    let a = server.connect(1);
    server.nodes[1].t.journal().slots = Some(ShardSlots::new(ShardId([9; 20])));
    server.ask(a, "SET k 1\nREADONLY\n");
    // Data is not replicated in this test, so a local read finds nothing.
    assert_eq!(server.ask(a, "GET k\nSET k 2\nGET k\n"), "$-1\n+OK\n$-1\n");
    assert_eq!(server.ask(a, "READWRITE\nGET k\n"), "+OK\n$1\n2\n");
}

/// A tracked key can change while the reply to a forwarded read of it is still in flight. The
/// client then gets the invalidation first and the outdated reply second. Another invalidation must
/// follow that reply, or the client would cache the old value forever.
#[test]
fn stale_forwarded_reply_is_followed_by_an_invalidation() {
    let mut server = Server::new();
    let (a, b) = (server.connect(1), server.connect(0));
    server.ask(b, "SET k 1\n");
    server.ask(a, "HELLO 3\nCLIENT TRACKING ON\n");
    let forgets = ">2\n$10\ninvalidate\n*1\n$1\nk\n";
    for (is_late, told) in [
        (false, "$1\n1\n".to_owned()),
        (true, format!("{forgets}$1\n1\n{forgets}")),
    ] {
        server.send(a, "GET k\n");
        if is_late {
            let ex = &mut server.nodes[1].t.ex;
            ex.core.fx.set_track_touched(true);
            ex.core.execute_quietly(0, &[b"SET", b"k", b"2"]);
            ex.after_effects();
        }
        server.run();
        assert_eq!(server.read(a), told);
    }
    // The keys that a forwarded script declares are tracked, because the script may have read any
    // of them.
    let script = "EVAL_RO \"return redis.call('GET', KEYS[1])\" 1 k\n";
    assert_eq!(server.ask(a, script), "$1\n1\n");
    let ex = &mut server.nodes[1].t.ex;
    ex.core.execute_quietly(0, &[b"SET", b"k", b"3"]);
    ex.after_effects();
    server.run();
    assert_eq!(server.read(a), forgets);
}

/// `SUBSCRIBE` aborts a forwarded transaction, because subscriptions live on the client's own node.
#[test]
fn subscribe_is_rejected_in_a_forwarded_transaction() {
    let mut server = Server::new();
    let a = server.connect(1);
    let told = server.ask(a, "MULTI\nSUBSCRIBE c\nGET k\nEXEC\nGET k\n");
    assert!(
        told.contains("-EXECABORT ") && told.ends_with("\n$-1\n"),
        "{told}"
    );
    let told = server.ask(a, "MULTI\nSUBSCRIBE c\nEXEC\n");
    assert!(
        told.ends_with("*1\n*3\n$9\nsubscribe\n$1\nc\n:1\n"),
        "{told}"
    );
}

#[test]
fn clients_with_the_redirect_capability_are_redirected() {
    let mut server = Server::new();
    let a = server.connect(1);
    let told = server.ask(a, "CLIENT CAPA redirect\nGET k\nPING\nMULTI\nGET k\nEXEC\n");
    let redirect = "-REDIRECT 127.0.0.1:7000\n";
    assert!(
        told.starts_with(&format!("+OK\n{redirect}+PONG\n+OK\n+QUEUED\n")),
        "{told}"
    );
    assert!(told.ends_with(redirect), "{told}");
}

/// A client eventually gets an error if the primary keeps refusing its forwarded command. A primary
/// refuses if it has no quorum, or learns of its own election later than the other nodes.
#[test]
fn a_primary_that_refuses_does_not_have_clients_wait_for_ever() {
    let mut server = Server::new();
    let a = server.connect(1);
    server.nodes[0].t.ex.on_role(ShardRole::Replica, 1);
    server.send(a, "SET k 1\n");
    for _ in 0..60 {
        server.pass(20);
    }
    assert!(server.read(a).starts_with("-LOADING "));
}

/// A primary that has refused a client's forwarded command must not execute it later, even if the
/// forwarding node sends more messages for that client before the refusal arrives.
#[test]
fn what_a_primary_has_given_up_is_not_executed_later() {
    let mut server = Server::new();
    let a = server.connect(1);
    assert_eq!(server.ask(a, "INCR x\nSELECT 0\n"), ":1\n+OK\n");
    let primary = &mut server.nodes[0].t.ex;
    primary.on_role(ShardRole::Replica, 1);
    // The primary regains leadership before it receives any message.
    primary.on_role(ShardRole::Primary, 2);
    server.ask(a, "CLIENT NO-TOUCH on\nINCR x\n");
    server.pass(30);
    assert_eq!(server.read(a), ":2\n");
}

#[test]
fn a_client_that_imports_data_does_so_at_the_primary() {
    let mut server = Server::new();
    let [source, other] = [1, 0].map(|node| server.connect(node));
    for client in [source, other] {
        server.ask(client, "CONFIG SET import-mode yes\n");
    }
    let told = server.ask(source, "CLIENT IMPORT-SOURCE on\nSET k v PX 1\n");
    assert_eq!(told, "+OK\n+OK\n");
    server.pass(10);
    assert_eq!(server.ask(source, "GET k\n"), "$1\nv\n");
    assert_eq!(server.ask(other, "GET k\n"), "$-1\n");
}

#[test]
fn databases_that_the_primary_does_not_show_are_kept_apart() {
    let mut server = Server::new();
    let a = server.connect(1);
    server.nodes[1].t.ex.core.settings.databases = 32;
    let told = server.ask(
        a,
        "SELECT 15\nSET k 15\nSELECT 20\nSET k 20\nSELECT 15\nGET k\n",
    );
    assert!(told.ends_with("$2\n15\n"), "{told}");
    // `holdfast make-cluster` relies on this line to find keys that clients cannot select.
    let primary = server.connect(0);
    assert!(
        server
            .ask(primary, "INFO keyspace\n")
            .contains("db20:keys=1")
    );
}

#[test]
fn a_client_has_its_users_rights_at_the_primary() {
    let mut server = Server::new();
    let (a, b) = (server.connect(1), server.connect(0));
    let user = "ACL SETUSER alice on nopass ~a* +@all\n";
    server.ask(a, "ACL SETUSER alice on nopass ~* +@all\n");
    server.ask(a, "AUTH alice any\n");
    let told = server.ask(a, "GET a\n");
    assert!(told.starts_with("-NOPERM "), "{told}");
    server.ask(b, user);
    // The primary has a different rule for this key.
    let told = server.ask(a, "GET b\n");
    assert!(told.starts_with("-NOPERM "), "{told}");
    assert_eq!(server.ask(a, "GET a\n"), "$-1\n");
    let told = server.ask(a, "EVAL \"return redis.call('get','b')\" 0\n");
    assert!(told.contains("No permissions"), "{told}");
    // The default user needs a password only on the primary.
    server.ask(b, "CONFIG SET requirepass secret\n");
    let c = server.connect(1);
    let told = server.ask(c, "GET a\n");
    assert!(told.starts_with("-NOPERM "), "{told}");
}

/// `SCRIPT DEBUG` works only on the primary. Debugger input is not made of commands, so it cannot
/// be forwarded.
#[test]
fn scripts_are_debugged_at_the_primary_only() {
    let mut server = Server::new();
    let [primary, other] = [0, 1].map(|node| server.connect(node));
    let refused = server.ask(other, "SCRIPT DEBUG SYNC\n");
    assert!(refused.contains("at the primary"), "{refused}");
    assert_eq!(server.ask(primary, "SCRIPT DEBUG SYNC\n"), "+OK\n");
}

#[test]
fn ssubscribe_fails_within_a_transaction_at_every_node() {
    let mut server = Server::new();
    let error = "-ERR SSUBSCRIBE isn't allowed for a DENY BLOCKING client\n";
    for node in 0..3 {
        let a = server.connect(node);
        let told = server.ask(a, "MULTI\nSSUBSCRIBE c\nEXEC\n");
        assert_eq!(told, format!("+OK\n+QUEUED\n*1\n{error}"));
        let told = server.ask(a, "MULTI\nSSUBSCRIBE c\nGET k\nEXEC\n");
        assert_eq!(told, format!("+OK\n+QUEUED\n+QUEUED\n*2\n{error}$-1\n"));
    }
}

#[test]
fn client_info_shows_the_transaction_at_every_node() {
    let mut server = Server::new();
    for node in 0..3 {
        let a = server.connect(node);
        for (lines, flags, multi) in [
            ("CLIENT INFO\n", "N", -1),
            ("WATCH k\nCLIENT INFO\n", "N", 0),
            ("MULTI\nGET k\nCLIENT INFO\nGET k\nEXEC\n", "x", 3),
            ("MULTI\nCLIENT INFO\nEXEC\n", "x", 1),
            ("CLIENT INFO\n", "N", 0),
        ] {
            let told = server.ask(a, lines);
            for field in [format!(" flags={flags} "), format!(" multi={multi} ")] {
                assert!(told.contains(&field), "node {node}, {lines}: {told}");
            }
        }
    }
}

/// Creates the user `alice` on all nodes. Returns two clients of `node`: hers, and the default
/// user's.
fn log_in_alice(server: &mut Server, node: usize) -> [(usize, ConnId); 2] {
    for node in 0..3 {
        let admin = server.connect(node);
        server.ask(admin, "ACL SETUSER alice on nopass ~* +@all\n");
    }
    let alice = server.connect(node);
    assert_eq!(server.ask(alice, "AUTH alice any\n"), "+OK\n");
    [alice, server.connect(node)]
}

#[test]
fn a_command_denied_after_it_was_queued_fails_alone_at_every_node() {
    for node in 0..3 {
        for (rest, expected) in [("", &["*1"][..]), ("INCR n\n", &["*2", ":1"])] {
            let mut server = Server::new();
            let [alice, admin] = log_in_alice(&mut server, node);
            server.ask(alice, &format!("MULTI\nSET k v\n{rest}"));
            server.ask(admin, "ACL SETUSER alice -set\n");
            let told = server.ask(alice, "EXEC\n");
            let mut lines: Vec<&str> = told.lines().collect();
            assert!(lines.remove(1).starts_with("-NOPERM ACLs rules"), "{told}");
            assert_eq!(lines, expected);
            assert_eq!(server.ask(alice, "GET k\n"), "$-1\n");
        }
    }
}

#[test]
fn a_denied_select_aborts_a_forwarded_transaction() {
    let mut server = Server::new();
    let [alice, admin] = log_in_alice(&mut server, 1);
    server.ask(alice, "MULTI\nSELECT 1\nSET k v\n");
    server.ask(admin, "ACL SETUSER alice -select\n");
    let told = server.ask(alice, "EXEC\n");
    assert!(told.starts_with("-EXECABORT "), "{told}");
    assert_eq!(server.ask(alice, "GET k\n"), "$-1\n");
}

#[test]
fn deleting_a_user_closes_its_blocked_client_at_every_node() {
    for node in 0..3 {
        let mut server = Server::new();
        let [alice, admin] = log_in_alice(&mut server, node);
        assert_eq!(server.ask(alice, "BLPOP list 0\n"), "");
        assert_eq!(server.ask(admin, "ACL DELUSER alice\n"), ":1\n");
        assert!(server.is_closed(alice));
        assert_eq!(server.read(alice), "");
        server.nodes[node].t.ex.on_closed(alice.1);
        server.run();
        assert_eq!(server.ask(admin, "RPUSH list a\n"), ":1\n");
        assert_eq!(server.ask(admin, "LLEN list\n"), ":1\n");
    }
}

#[test]
fn a_partly_relayed_reply_is_continued_if_it_has_not_changed() {
    for first in ["a", "b"] {
        let mut server = Server::new();
        let len = 2 << 20;
        for (node, first) in [(2, first), (0, "a")] {
            server.elect(node);
            // A link to a former primary is not opened again at once.
            server.wait(100);
            let direct = server.connect(node);
            server.ask(
                direct,
                &format!("SET k {first}\nSETRANGE k {} x\n", len - 1),
            );
        }
        let a = server.connect(1);
        let mut told = server.ask(a, "GET k\n");
        assert!((1..len).contains(&told.len()));
        server.kill(0);
        server.elect(2);
        for _ in 0..5 {
            server.pass(20);
            told += &server.read(a);
        }
        assert_eq!(server.is_closed(a), first == "b");
        assert_eq!(told.len() == len + "$2097152\n\n".len(), first == "a");
    }
}

#[test]
fn a_lost_link_invalidates_the_cached_keys_by_name() {
    let mut server = Server::new();
    let [a, busy, scripted] = [(); 3].map(|()| server.connect(1));
    for client in [a, busy, scripted] {
        server.ask(client, "HELLO 3\nCLIENT TRACKING ON\n");
    }
    server.ask(a, "GET k\n");
    let reads: Vec<String> = (0..200).map(|n| format!("GET {n}\n")).collect();
    server.ask(busy, &reads.concat());
    server.nodes[0].is_alive = false;
    server.ask(busy, "GET last\n");
    // This node may never learn which keys the script has read.
    server.ask(scripted, "EVAL \"return redis.call('GET', 'x')\" 0\n");
    server.kill(0);
    server.run();
    assert_eq!(server.read(a), ">2\n$10\ninvalidate\n*1\n$1\nk\n");
    assert_eq!(server.read(scripted), ">2\n$10\ninvalidate\n_\n");
    server.elect(2);
    server.pass(60);
    let told = server.read(busy);
    let (_, after_reply) = told.split_once("\n_\n").unwrap();
    assert!(after_reply.contains("\nlast\n") && !told.contains("invalidate\n_"));
}
