//! Tests of the state that spans the nodes of a durable server: read positions, tracked keys, the
//! selected database and published messages.

use super::durable_server::{Server, name};
use crate::connection::ConnId;
use holdfast_ids::ShardRole;

#[test]
fn a_read_from_the_end_of_a_stream_is_not_restarted() {
    for is_killed in [false, true] {
        let mut server = Server::new();
        let [new, last, by_id, writer] = [(); 4].map(|()| server.connect(1));
        server.ask(new, "XREAD BLOCK 0 STREAMS t s 0 $\n");
        server.ask(last, "XREAD BLOCK 0 STREAMS s +\n");
        server.ask(by_id, "XREAD BLOCK 0 STREAMS $ s 0 0\n");
        if is_killed {
            server.kill(0);
        }
        server.elect(2);
        server.pass(60);
        server.ask(writer, "XADD s 1 a b\n");
        for client in [new, last] {
            let told = server.read(client);
            assert!(told.starts_with("-ERR The primary changed "), "{told}");
            assert_eq!(server.ask(client, "XLEN s\n"), ":1\n");
        }
        assert!(server.read(by_id).contains("\n1-0\n"));
    }
}

#[test]
fn a_former_primary_executes_no_forwarded_command() {
    for (line, told) in [
        ("WAIT 0 0\n", ":0\n"),
        ("CLIENT PAUSE 10\n", "+OK\n"),
        ("XREAD BLOCK 10 STREAMS s $\n", "*-1\n"),
    ] {
        let mut server = Server::new();
        let a = server.connect(1);
        let former = &mut server.nodes[0].t.ex;
        former.core.note_leader(false, None);
        former.on_role(ShardRole::Replica, 2);
        assert_eq!(server.ask(a, line), "");
        server.elect(2);
        server.pass(30);
        server.pass(30);
        assert_eq!(server.read(a), told);
    }
}

#[test]
fn keys_that_a_script_does_not_declare_are_invalidated() {
    let mut server = Server::new();
    let a = server.connect(1);
    server.ask(a, "HELLO 3\nCLIENT TRACKING ON\n");
    let forgets = ">2\n$10\ninvalidate\n*1\n$1\nk\n";
    for name in ["EVAL", "EVAL_RO"] {
        // Each call declares another key, because `EVAL` may write one that the client has cached,
        // and so invalidates it.
        let call = "return redis.call('EXISTS', 'k', KEYS[1])";
        let script = |declared: &str| format!("{name} \"{call}\" 1 {declared}\n");
        assert_eq!(server.ask(a, &script("x")), format!(":0\n{forgets}"));
        let told = server.ask(a, &format!("MULTI\n{}EXEC\n", script("y")));
        assert_eq!(told, format!("+OK\n+QUEUED\n*1\n:0\n{forgets}"));
        // A command that blocks does not delay the invalidation.
        let told = server.ask(a, &format!("{}XREAD BLOCK 10 STREAMS s 0\n", script("z")));
        assert_eq!(told, format!(":0\n{forgets}"));
        server.pass(20);
        server.read(a);
    }
    let many = "EVAL_RO \"for i = 1, 200 do redis.call('GET', i) end return 1\" 0\n";
    assert_eq!(server.ask(a, many), ":1\n>2\n$10\ninvalidate\n_\n");
}

#[test]
fn a_select_that_fails_in_a_transaction_changes_nothing() {
    let mut server = Server::new();
    // The setting of the client's own node applies.
    server.nodes[0].t.ex.core.settings.databases = 100;
    let a = server.connect(1);
    let told = server.ask(a, "MULTI\nSELECT 1\nSET k 1\nSELECT 99\nEXEC\nGET k\n");
    assert!(told.ends_with(" out of range\n$1\n1\n"), "{told}");
    assert_eq!(server.ask(a, "CLIENT NO-TOUCH ON\nGET k\n"), "+OK\n$1\n1\n");
}

/// Sends `commands` through a replica, and lets them time out if they read the key `pending`.
fn time_out(commands: &str) -> (Server, (usize, ConnId), String) {
    let mut server = Server::new();
    let client = server.connect(1);
    server.commits = false;
    server.say_at(0, "SET pending 1");
    server.say(client, commands);
    server.wait(1100);
    server.commits = true;
    server.wait(100);
    let told = server.output(client);
    (server, client, told)
}

#[test]
fn a_client_whose_database_is_unknown_is_closed_before_its_next_write() {
    for (mode, reply) in [("ON", "-LOADING The quorum does not answer"), ("OFF", "")] {
        for next in ["SET k v", "SELECT 0; SET k v"] {
            let transaction = "MULTI; GET pending; SELECT 1; EXEC";
            let (mut server, client, told) =
                time_out(&format!("CLIENT REPLY {mode}; {transaction}; {next}"));
            assert_eq!(
                server.say_at(0, "EXISTS k; SELECT 1; EXISTS k"),
                ":0 +OK :0"
            );
            assert_eq!(told, reply);
            assert!(server.is_closed(client));
        }
    }
}

#[test]
fn a_transaction_that_the_primary_aborts_keeps_the_database() {
    let mut server = Server::new();
    server.say_at(0, "SET k v; CONFIG SET min-replicas-to-write 9");
    let told = server.say_at(1, "MULTI; SELECT 1; SET k w; EXEC; GET k");
    assert!(
        told.contains("-EXECABORT") && told.ends_with(" $1 v"),
        "{told}"
    );
}

#[test]
fn a_watch_that_times_out_does_not_abort_a_later_transaction() {
    let (mut server, client, told) = time_out("WATCH pending; UNWATCH");
    assert!(told.starts_with("-LOADING"), "{told}");
    server.say_at(0, "SET pending 2");
    assert_eq!(
        server.say(client, "MULTI; INCR n; EXEC"),
        "+OK +QUEUED *1 :1"
    );
}

#[test]
fn permissions_apply_to_the_database_that_a_transaction_selects() {
    let mut server = Server::new();
    for node in 0..3 {
        server.say_at(node, "ACL SETUSER alice on nopass ~* +@all db=1");
    }
    for node in 0..3 {
        let told = server.say_at(
            node,
            "AUTH alice any; MULTI; SELECT 1; SET k v; EXEC; GET k",
        );
        assert_eq!(told, "+OK +OK +QUEUED +QUEUED *2 +OK +OK $1 v");
    }
}

#[test]
fn a_transaction_that_has_run_is_answered_although_exec_was_revoked() {
    let mut server = Server::new();
    let client = server.connect(1);
    server.commits = false;
    server.say(client, "MULTI; INCR n; CLIENT SETNAME a; EXEC; INCR n");
    assert_eq!(server.say_at(1, "ACL SETUSER default -exec"), "+OK");
    server.commits = true;
    assert_eq!(server.output(client), "*2 :1 +OK :2");
}

#[test]
fn a_message_leaves_with_its_acknowledgement() {
    let mut server = Server::new();
    let (publisher, subscriber) = (server.connect(1), server.connect(2));
    server.ask(subscriber, "SUBSCRIBE c\n");
    assert_eq!(server.ask(publisher, "PUBLISH c m\n"), ":1\n");
    server.kill(1);
    assert_eq!(server.read(subscriber), "*3\n$7\nmessage\n$1\nc\n$1\nm\n");
}

#[test]
fn a_script_waits_until_earlier_messages_have_arrived() {
    let mut server = Server::new();
    let (publisher, subscriber) = (server.connect(1), server.connect(2));
    server.ask(subscriber, "SUBSCRIBE c\n");
    // The subscriber's node hangs, so the script waits until the timeout.
    server.nodes[2].is_alive = false;
    let lines = "PUBLISH c 1\nEVAL \"return redis.call('PUBLISH', 'c', 2)\" 0\n";
    assert_eq!(server.ask(publisher, lines), ":1\n");
    server.pass(1100);
    // The script is retried in the turn after the timeout.
    server.run();
    assert_eq!(server.read(publisher), ":1\n");
}

#[test]
fn a_pop_is_not_resent_for_a_client_that_has_disconnected() {
    let mut server = Server::new();
    let (worker, other) = (server.connect(1), server.connect(2));
    server.kill(0);
    server.ask(worker, "BLPOP l 0\n");
    server.pass(200);
    server.nodes[1].t.ex.on_input_over(worker.1);
    server.run();
    assert!(server.is_closed(worker));
    server.elect(2);
    assert_eq!(server.ask(other, "RPUSH l v\n"), ":1\n");
    server.pass(60);
    assert_eq!(server.ask(other, "LLEN l\n"), ":1\n");
}

#[test]
fn closing_a_blocked_client_schedules_a_turn() {
    let mut server = Server::new();
    let worker = server.connect(1);
    server.ask(worker, "BLPOP l 0\n");
    let ex = &mut server.nodes[1].t.ex;
    assert!(!ex.forwarding.has_unsent_frames());
    ex.on_closed(worker.1);
    assert!(ex.forwarding.has_unsent_frames());
}

#[test]
fn a_clients_own_write_invalidates_its_cache_with_the_reply() {
    for options in ["", " BCAST PREFIX k"] {
        let mut server = Server::new();
        let a = server.connect(1);
        server.ask(a, &format!("HELLO 3\nCLIENT TRACKING ON{options}\n"));
        server.ask(a, "GET k\n");
        let invalidation = ">2\n$10\ninvalidate\n*1\n$1\nk\n";
        assert_eq!(server.ask(a, "SET k 1\n"), format!("+OK\n{invalidation}"));
        assert_eq!(server.ask(a, "SET other 1\n"), "+OK\n");
    }
}

#[test]
fn a_witness_invalidates_each_key_right_after_it_is_read() {
    let mut server = Server::new();
    let routing = &mut server.nodes[2].t.ex.core.shard.routing;
    std::sync::Arc::get_mut(routing.as_mut().unwrap())
        .unwrap()
        .role = ShardRole::Witness;
    let a = server.connect(2);
    let told = server.ask(a, "HELLO 3\nCLIENT TRACKING ON BCAST\n");
    assert!(told.contains("-ERR A witness "), "{told}");
    assert_eq!(server.ask(a, "CLIENT TRACKING ON OPTIN\n"), "+OK\n");
    assert_eq!(server.ask(a, "SET k 1\nGET k\n"), "+OK\n$1\n1\n");
    let told = server.ask(a, "CLIENT CACHING yes\nMULTI\nGET k\nEXEC\n");
    let expected = "*1\n$1\n1\n>2\n$10\ninvalidate\n*1\n$1\nk\n";
    assert!(told.ends_with(expected), "{told}");
}

#[test]
fn a_read_of_another_key_does_not_repeat_an_invalidation() {
    let mut server = Server::new();
    let a = server.connect(1);
    server.ask(a, "HELLO 3\nCLIENT TRACKING ON\nGET k\n");
    server.send(a, "GET other\n");
    let ex = &mut server.nodes[1].t.ex;
    ex.core.fx.set_track_touched(true);
    ex.core.execute_quietly(0, &[b"SET", b"k", b"2"]);
    ex.after_effects();
    assert_eq!(server.ask(a, ""), ">2\n$10\ninvalidate\n*1\n$1\nk\n_\n");
}

#[test]
fn a_read_only_script_does_not_invalidate_its_keys() {
    let mut server = Server::new();
    let a = server.connect(1);
    server.ask(a, "HELLO 3\nCLIENT TRACKING ON\n");
    server.ask(a, "GET k\n");
    let script = "EVAL \"#!lua flags=no-writes\\nreturn 1\" 1 k\n";
    assert_eq!(server.ask(a, script), ":1\n");
}

#[test]
fn unsubscribe_is_not_delayed_past_a_forwarded_publish() {
    let mut server = Server::new();
    let a = server.connect(1);
    let told = server.ask(a, "MULTI\nSET k 1\nUNSUBSCRIBE c\nPUBLISH c x\nEXEC\n");
    assert!(told.contains("-EXECABORT "), "{told}");
    let told = server.ask(a, "MULTI\nSET k 1\nUNSUBSCRIBE c\nEXEC\n");
    assert!(told.contains("*2\n+OK\n"), "{told}");
}

#[test]
fn interrupted_administration_is_not_repeated() {
    for (line, reply) in [
        ("SCRIPT FLUSH", "-UNCERTAIN"),
        ("CLIENT UNPAUSE", "-UNCERTAIN"),
        ("SCRIPT LOAD return", "$40"),
    ] {
        let mut server = Server::new();
        server.commits = false;
        let a = server.connect(1);
        server.ask(a, "CLIENT DURABILITY quorum\n");
        // The uncommitted write holds back the next reply.
        assert_eq!(server.ask(a, &format!("INCR n\n{line}\n")), "");
        server.kill(0);
        server.elect(2);
        server.pass(30);
        let replies = server.read(a);
        let second = replies.lines().nth(1);
        assert!(second.is_some_and(|it| it.starts_with(reply)), "{replies}");
    }
}

/// The primary's function of the same name may write.
#[test]
fn a_function_that_is_read_only_at_the_forwarder_is_not_repeated() {
    let mut server = Server::new();
    server.elect(1);
    let a = server.connect(1);
    let load = "FUNCTION LOAD \"#!lua name=l\\nredis.register_function{function_name='f', \
                callback=function() return 7 end, flags={'no-writes'}}\"\n";
    server.ask(a, load);
    assert_eq!(server.ask(a, "FCALL f 0\n"), ":7\n");
    server.elect(0);
    // A link to a former primary is not opened again at once.
    server.wait(100);
    server.commits = false;
    server.ask(a, "CLIENT DURABILITY quorum\n");
    assert_eq!(server.ask(a, "INCR n\nFCALL f 0\n"), "");
    server.kill(0);
    server.elect(2);
    server.pass(30);
    let replies = server.read(a);
    assert_eq!(replies.matches("-UNCERTAIN").count(), 2, "{replies}");
}

/// Returns a server with the user `u`, and a client of the primary.
fn with_user() -> (Server, (usize, ConnId)) {
    let mut server = Server::new();
    let admins = [0, 1, 2].map(|node| server.connect(node));
    for admin in admins {
        assert_eq!(server.ask(admin, "ACL SETUSER u on >p ~* +@all\n"), "+OK\n");
    }
    (server, admins[0])
}

#[test]
fn a_client_outlives_its_former_user() {
    for removal in ["ACL DELUSER u\n", "CLIENT KILL USER u\n"] {
        for lines in [
            "GET k\nRESET",
            "GET k\nAUTH default x",
            "WATCH k\nAUTH default x",
        ] {
            let (mut server, admin) = with_user();
            let a = server.connect(1);
            server.ask(a, &format!("AUTH u p\n{lines}\n"));
            let early = server.ask(admin, removal);
            // `CLIENT KILL` finishes one turn after the other nodes have responded.
            server.run();
            assert!((early + &server.read(admin)).starts_with(':'));
            assert_eq!(server.ask(a, "INCR k\n"), ":1\n", "{lines} {removal}");
            let is_aborted = server.ask(a, "MULTI\nEXEC\n").ends_with("*-1\n");
            assert_eq!(is_aborted, lines.starts_with("WATCH"));
        }
    }
}

#[test]
fn the_unsent_commands_of_a_deleted_user_are_dropped() {
    let (mut server, _) = with_user();
    let (a, admin) = (server.connect(1), server.connect(1));
    server.ask(a, "AUTH u p\n");
    server.kill(0);
    server.ask(a, "INCR n\n");
    assert_eq!(server.ask(admin, "ACL DELUSER u\n"), ":1\n");
    server.elect(2);
    server.pass(30);
    assert_eq!(server.ask(admin, "EXISTS n\n"), ":0\n");
}

#[test]
fn a_former_primary_drops_the_writes_of_sentinel_clients_that_leave() {
    let mut server = Server::of(&[("durable-nodes", "a:1 b:1 c:1"), ("sentinel-port", "1")]);
    server.elect(0);
    server.nodes[2].t.ex.forwarding.peers.announced = Some(name(0));
    server.pass(0);
    let [leaving, staying, reader] = [(); 3].map(|()| server.connect(0));
    server.elect(1);
    for client in [leaving, staying] {
        assert_eq!(server.ask(client, "INCR n\n"), "");
    }
    server.pass(60);
    assert_eq!(server.ask(reader, "GET n\n"), "$-1\n");
    // The clients of this Sentinel port cannot know of the failover yet.
    (0..8).for_each(|_| server.pass(100));
    assert_eq!(server.ask(reader, "GET n\n"), "$-1\n");
    server.nodes[2].t.ex.forwarding.peers.announced = Some(name(1));
    server.pass(0);
    server.nodes[0].t.ex.on_input_over(leaving.1);
    server.pass(500);
    server.run();
    assert_eq!(server.read(staying), ":1\n");
    assert!(server.is_closed(leaving));
    assert_eq!(server.ask(staying, "INCR n\n"), ":2\n");
}

#[test]
fn a_new_leader_reports_the_primary_role_to_forwarded_clients() {
    let mut server = Server::new();
    let routing = &mut server.nodes[0].t.ex.core.shard.routing;
    std::sync::Arc::get_mut(routing.as_mut().unwrap())
        .unwrap()
        .role = ShardRole::Replica;
    let a = server.connect(1);
    let told = server.ask(a, "MULTI\nGET k\nINFO replication\nEXEC\n");
    assert!(told.contains("role:master"), "{told}");
}

#[test]
fn the_primary_learns_a_clients_new_name() {
    let mut server = Server::new();
    let a = server.connect(1);
    server.ask(a, "GET k\nCLIENT SETNAME renamed\nGET k\n");
    let names = server.nodes[0].t.ex.core.conns.iter();
    assert_eq!(names.filter(|c| c.identity.name() == b"renamed").count(), 1);
}

#[test]
fn a_watch_outlasts_a_login_as_another_user() {
    for (write, expected) in [("SET other 1", "*1 :1"), ("SET k 1", "*-1")] {
        let (mut server, admin) = with_user();
        let client = server.connect(1);
        assert_eq!(server.say(client, "WATCH k; AUTH u p"), "+OK +OK");
        server.say(admin, write);
        server.say(client, "MULTI; INCR n");
        assert_eq!(server.say(client, "EXEC"), expected);
    }
}

#[test]
fn a_refused_client_kill_does_not_reach_other_nodes() {
    let mut server = Server::new();
    let [killer, victim] = [1, 2].map(|node| server.connect(node));
    let reply = server.say(killer, "SUBSCRIBE news; CLIENT KILL TYPE normal");
    assert!(
        reply.contains("-ERR") && !server.is_closed(victim),
        "{reply}"
    );
    server.say(killer, "UNSUBSCRIBE; CLIENT KILL TYPE normal");
    assert!(server.is_closed(victim));
}

#[test]
fn the_next_primary_has_the_same_scripts() {
    for loader in [0, 2] {
        let mut server = Server::new();
        let flushed = server.say_at(loader, "SCRIPT LOAD return(1)");
        server.say_at(loader, "SCRIPT FLUSH");
        let kept = server.say_at(loader, "SCRIPT LOAD return(2)");
        server.kill(0);
        server.kill(2);
        server.elect(1);
        let exists = format!("SCRIPT EXISTS {flushed} {kept}").replace("$40 ", "");
        assert_eq!(server.say_at(1, &exists), "*2 :0 :1");
    }
}

#[test]
fn an_idle_node_polls_only_while_it_waits_for_a_former_primary() {
    let polls = |server: &Server| {
        let ex = &server.nodes[1].t.ex;
        ex.forwarding
            .deadline_ms(&ex.core)
            .is_some_and(|it| it < ex.core.now.mono_ms() + 5)
    };
    let mut server = Server::starting();
    server.run();
    assert!(!polls(&server));
    server.elect(0);
    server.wait(50);
    assert!(!polls(&server));

    let client = server.connect(1);
    server.stall(&[(1, 0)]);
    server.say(client, "SET k v");
    server.elect(2);
    server.wait(20);
    assert!(polls(&server));
    server.stall(&[]);
    server.wait(50);
    assert_eq!(server.output(client), "+OK");
    assert!(!polls(&server));
}
