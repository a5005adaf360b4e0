//! Tests of scripts from the client's point of view, especially long-running ones.

use super::{Test, logged};
use crate::connection::ConnId;
use crate::journal::AnyJournal;
use crate::journal::AsyncJournal;
use crate::mailbox::ToExecutor;
use holdfast_config::NodeMode;
use holdfast_engine::catalog::Kind;
use holdfast_ids::ShardRole;
use holdfast_raft_log as durable;
use holdfast_rdb::DumpCodec;
use holdfast_resp::write;
use holdfast_shard::entry::Level;
use std::sync::atomic::{AtomicU64, Ordering};

/// Returns an executor that suspends scripts at every step, and its nanosecond clock.
fn stepwise() -> (Test, &'static AtomicU64) {
    let mut t = Test::new(false);
    let clock = t.slice_scripts();
    (t, clock)
}

/// A loop that takes many time slices.
const LONG: &str = "for i = 1, 1000000 do end";

fn eval(t: &mut Test, id: ConnId, script: &str, rest: &str) {
    t.send(id, &format!("EVAL \"{script}\" {rest}\n"));
}

/// `READONLY` or `READWRITE` in a script must not affect the count of `READONLY` clients, because
/// it runs on the script's pseudo-connection.
#[test]
fn scripts_do_not_change_how_their_client_reads() {
    let mut t = Test::new(false);
    let (reader, other) = (t.connect(), t.connect());
    t.send(reader, "READONLY\n");
    eval(&mut t, reader, "return redis.call('readwrite')", "0");
    assert_eq!(
        (t.read(reader).as_str(), t.ex.core.shard.readers),
        ("+OK\n+OK\n", 1)
    );
    eval(&mut t, other, "return redis.call('readonly')", "0");
    assert_eq!(
        (t.read(other).as_str(), t.ex.core.shard.readers),
        ("+OK\n", 1)
    );
}

#[test]
fn scripts_call_commands() {
    let mut t = Test::new(false);
    let id = t.connect();
    eval(
        &mut t,
        id,
        "return redis.call('set', KEYS[1], ARGV[1])",
        "1 k v",
    );
    assert_eq!(t.read(id), "+OK\n");
    eval(
        &mut t,
        id,
        "return {redis.call('get', KEYS[1]), 7, false}",
        "1 k",
    );
    assert_eq!(t.read(id), "*3\n$1\nv\n:7\n$-1\n");
    t.send(id, "SELECT 3\n");
    t.read(id);
    eval(
        &mut t,
        id,
        "redis.call('select', 5) redis.call('set', 'x', 1)",
        "0",
    );
    t.send(id, "EXISTS x\nSELECT 5\nEXISTS x\n");
    assert_eq!(t.read(id), "$-1\n:0\n+OK\n:1\n");
    for (script, error) in [
        (
            "return redis.call('none')",
            "Unknown command called from script",
        ),
        (
            "return redis.call('get')",
            "Wrong number of args calling command from script",
        ),
        (
            "return redis.call('multi')",
            "This Valkey command is not allowed from script",
        ),
    ] {
        eval(&mut t, id, script, "0");
        let reply = t.read(id);
        assert!(reply.starts_with(&format!("-ERR {error}")), "{reply}");
    }
}

#[test]
fn scripts_may_write_for_this_node_only() {
    for (gated, is_sent) in [(false, false), (true, true)] {
        let mut t = Test::new(gated);
        if !gated {
            let mut journal = AsyncJournal::default();
            journal.set_wants_effects(true);
            t.ex.set_journal(AnyJournal::Async(journal));
        }
        let id = t.connect();
        let before = t.ex.core.shard.journal.position();
        let hidden = "redis.set_repl(redis.REPL_NONE) redis.call('set', 'x', 1)";
        eval(&mut t, id, hidden, "0");
        assert_eq!(t.ex.core.shard.journal.position() > before, is_sent);
        let before = t.ex.core.shard.journal.position();
        let shown = format!("{hidden} redis.set_repl(redis.REPL_ALL) redis.call('incr', 'x')");
        eval(&mut t, id, &shown, "0");
        assert!(t.ex.core.shard.journal.position() > before);
    }
}

/// With `replica-serve-stale-data no`, a disconnected replica runs only scripts flagged
/// `allow-stale`. A script's result may depend on stale data, whichever commands it calls.
#[test]
fn scripts_run_on_old_data_only_if_they_say_so() {
    let mut t = Test::with(false, &[("replica-serve-stale-data", "no")]);
    crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
    let id = t.connect();
    let down =
        "-MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.\n";
    for (head, reply) in [
        ("", down),
        ("#!lua flags=no-writes\\n", down),
        ("#!lua flags=no-writes,allow-stale\\n", ":1\n"),
    ] {
        eval(&mut t, id, &format!("{head}return 1"), "0");
        assert_eq!(t.read(id), reply, "{head}");
    }
}

#[test]
fn a_long_script_is_one_unit_and_others_wait() {
    let (mut t, clock) = stepwise();
    let (a, b) = (t.connect(), t.connect());
    let mut journal = AsyncJournal::default();
    journal.set_wants_effects(true);
    t.ex.set_journal(AnyJournal::Async(journal));
    t.send(b, "SET before 1\n");
    assert_eq!(t.read(b), "+OK\n");
    let script = format!("redis.call('set', 'x', 1) {LONG} return redis.call('incr', 'x')");
    eval(&mut t, a, &script, "0");
    assert!(t.ex.scripts.is_paused());
    t.send(b, "GET x\n");
    t.ex.on_message(ToExecutor::Visit(Box::new(|ex| {
        assert!(!ex.scripts.is_paused(), "it has waited");
        ex.core.switches.cron_paused = true;
    })));
    assert_eq!((t.read(a), t.read(b)), (String::new(), String::new()));
    assert!(!t.ex.core.switches.cron_paused);
    assert!(t.finish_scripts() > 3);
    assert!(t.ex.core.switches.cron_paused);
    assert_eq!((t.read(a), t.read(b)), (":2\n".into(), "$1\n2\n".into()));

    // A script that exceeds `busy-reply-threshold`.
    eval(&mut t, a, "while true do end", "0");
    t.send(b, "GET x\n");
    clock.fetch_add(6_000_000_000, Ordering::Relaxed);
    t.pass(0);
    let busy = "-BUSY Valkey is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.\n";
    assert_eq!(t.read(b), busy);
    t.send(b, "PING\nFUNCTION KILL\nSCRIPT KILL\n");
    assert_eq!(t.read(b), format!("{busy}{busy}+OK\n"));
    t.finish_scripts();
    assert!(t.read(a).contains("Script killed by user with SCRIPT KILL"));
    t.send(b, "GET x\nSCRIPT KILL\n");
    let none = "-NOTBUSY No scripts in execution right now.\n";
    assert_eq!(t.read(b), format!("$1\n2\n{none}"));

    eval(
        &mut t,
        a,
        "redis.call('set', 'x', 9) while true do end",
        "0",
    );
    t.pass(0);
    t.send(b, "SCRIPT KILL\n");
    assert_eq!(t.read(b), "", "it is not late yet");
    clock.fetch_add(6_000_000_000, Ordering::Relaxed);
    t.pass(0);
    assert!(t.read(b).starts_with("-UNKILLABLE"));
}

/// A client that sends a command and half-closes while a script runs still gets its reply. Valkey
/// reads no input while a short script runs, so it would execute this command too.
#[test]
fn client_that_half_closes_during_a_script_gets_its_replies() {
    let (mut t, _) = stepwise();
    let (a, b) = (t.connect(), t.connect());
    eval(&mut t, a, LONG, "0");
    assert!(t.ex.scripts.is_paused());
    t.send(b, "SET k v\n");
    assert!(!t.ex.on_input_over(b));
    t.finish_scripts();
    t.pass(0);
    assert_eq!(t.read(b), "+OK\n");
}

/// A script that polls the clock must be able to finish, so time is frozen for it only until it
/// exceeds `busy-reply-threshold`.
#[test]
fn a_script_that_waits_by_the_clock_ends() {
    let (mut t, clock) = stepwise();
    let a = t.connect();
    let waits =
        "local t = redis.call('time')[1] while redis.call('time')[1] == t do end return 'done'";
    eval(&mut t, a, waits, "0");
    t.pass(2000);
    assert_eq!(t.read(a), "");
    clock.fetch_add(6_000_000_000, Ordering::Relaxed);
    t.pass(2000);
    t.finish_scripts();
    assert_eq!(t.read(a), "$4\ndone\n");
}

/// If the requested debugging session cannot start, the script must not run without it.
#[test]
fn a_session_that_cannot_begin_is_over_at_once() {
    let mut t = Test::new(false);
    for (mode, code) in [
        ("YES", "return redis.call('set', 'x', 1)"),
        ("SYNC", "retrn 1"),
    ] {
        let a = t.connect();
        t.send(a, &format!("SCRIPT DEBUG {mode}\n"));
        t.read(a);
        eval(&mut t, a, code, "0");
        let said = t.read(a);
        assert!(said.starts_with("*1\n+<endsession>\n-ERR "), "{said}");
        let b = t.connect();
        t.send(b, "GET x\n");
        assert_eq!(t.read(b), "$-1\n");
    }
}

#[test]
fn transaction_continues_after_its_long_scripts() {
    let (mut t, _) = stepwise();
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "MULTI\nSET x 1\n");
    let script = format!("{LONG} return redis.call('incr', 'x')");
    eval(&mut t, a, &script, "0");
    t.send(a, "INCR x\n");
    eval(&mut t, a, &script, "0");
    t.send(a, "GET x\nEXEC\nPING\n");
    t.send(b, "GET x\n");
    let queued = "+QUEUED\n".repeat(5);
    assert_eq!(t.read(a), format!("+OK\n{queued}"));
    assert_eq!(t.read(b), "");
    t.finish_scripts();
    assert_eq!(t.read(a), "*5\n+OK\n:2\n:3\n:4\n$1\n4\n+PONG\n");
    assert_eq!(t.read(b), "$1\n4\n");
}

#[test]
fn a_script_outlives_its_client() {
    let (mut t, _) = stepwise();
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "MULTI\n");
    eval(&mut t, a, &format!("redis.call('set', 'x', 1) {LONG}"), "0");
    t.send(a, "SET y 1\nEXEC\n");
    t.ex.on_closed(a);
    assert!(t.ex.core.conns.get(a).is_some());
    t.finish_scripts();
    assert!(t.ex.core.conns.get(a).is_none());
    t.send(b, "EXISTS x y\n");
    assert_eq!(t.read(b), ":2\n");
}

#[test]
fn a_script_may_do_what_its_user_may() {
    let mut t = Test::new(false);
    let (admin, user) = (t.connect(), t.connect());
    t.send(admin, "ACL SETUSER user on nopass +@all -set ~a*\n");
    t.send(user, "AUTH user any\n");
    t.read(admin);
    t.read(user);
    let check = "return {redis.acl_check_cmd('get', 'a'), redis.acl_check_cmd('get', 'b')}";
    eval(&mut t, user, check, "0");
    assert_eq!(t.read(user), "*2\n:1\n$-1\n");
    eval(&mut t, user, "return redis.call('get', 'b')", "0");
    let error = "-ERR ACL failure in script: No permissions to access a key";
    assert!(t.read(user).starts_with(error));
    eval(&mut t, user, "return redis.pcall('set', 'a', 1)", "0");
    assert!(t.read(user).contains("has no permissions to run the 'set'"));
    t.send(admin, "ACL LOG 1\n");
    assert!(t.read(admin).contains("lua"));
}

#[test]
fn functions() {
    let mut t = Test::new(false);
    let id = t.connect();
    let code =
        "#!lua name=lib\\nserver.register_function('f', function(k, a) return {k[1], a[1]} end)";
    t.send(id, &format!("FUNCTION LOAD \"{code}\"\nFCALL f 1 x y\n"));
    assert_eq!(t.read(id), "$3\nlib\n*2\n$1\nx\n$1\ny\n");
    t.send(id, "FCALL_RO f 0\nFUNCTION DELETE lib\nFCALL f 0\n");
    let read_only = "-ERR Can not execute a script with write flag using *_ro command.\n";
    let gone = "-ERR Function not found\n";
    assert_eq!(t.read(id), format!("{read_only}+OK\n{gone}"));
}

/// `FUNCTION RESTORE` must be logged, because replicas and the next startup get the functions from
/// the logged effects.
#[test]
fn functions_that_are_restored_are_logged() {
    let mut t = Test::new(true);
    let id = t.connect();
    let load = |t: &mut Test, name: &str| {
        let function = "function() return 1 end";
        let code = format!("#!lua name={name}\\nserver.register_function('{name}', {function})");
        t.send(id, &format!("FUNCTION LOAD \"{code}\"\n"));
        t.commit_all();
        assert_eq!(t.read(id), format!("$1\n{name}\n"));
    };
    load(&mut t, "a");
    let dump =
        DumpCodec::default().encode_functions(t.ex.core.engine.catalog.of(Kind::Library).iter());
    load(&mut t, "b");
    t.entries();
    let restore = |t: &mut Test, policy: &str| {
        let mut bytes = Vec::new();
        let argv = [&b"FUNCTION"[..], b"RESTORE", &dump, policy.as_bytes()];
        write::command(&mut bytes, &argv);
        t.ex.begin_turn(t.now);
        t.ex.on_bytes(id, &bytes);
        t.ex.end_turn();
        t.commit_all();
        t.read(id)
    };
    let refused = restore(&mut t, "APPEND");
    assert!(
        refused.starts_with("-ERR Library a already exists"),
        "{refused}"
    );
    assert_eq!(restore(&mut t, "FLUSH"), "+OK\n");
    let logged = t.entries().concat();
    let flushed = logged.find("FLUSH").expect("others forget what was there");
    let loaded = logged.find("name=a").expect("others know what came");
    assert!(flushed < loaded && !logged.contains("name=b"), "{logged}");
    assert_eq!(t.ex.core.engine.catalog.of(Kind::Library).iter().count(), 1);
    t.ex.on_role(ShardRole::Replica, 2);
    let refused = restore(&mut t, "REPLACE");
    assert!(refused.starts_with("-READONLY "), "{refused}");
}

/// A read-only script or function must not be able to write, because a user may be permitted only
/// the read-only variants.
#[test]
fn read_only_scripts_write_nothing() {
    let mut t = Test::new(false);
    let id = t.connect();
    let write = "return server.call('set', KEYS[1], 1)";
    t.send(id, &format!("SCRIPT LOAD \"{write}\"\n"));
    let sha = t.read(id).lines().nth(1).expect("a digest").to_owned();
    let code = "#!lua name=lib\\nserver.register_function{function_name = 'f', flags = {'no-writes'}, \
                callback = function(keys) return server.call('set', keys[1], 1) end}";
    t.send(id, &format!("FUNCTION LOAD \"{code}\"\n"));
    assert_eq!(t.read(id), "$3\nlib\n");
    for call in [
        format!("EVAL_RO \"{write}\""),
        format!("EVALSHA_RO {sha}"),
        format!("EVAL \"#!lua flags=no-writes\\n{write}\""),
        "FCALL f".into(),
        "FCALL_RO f".into(),
    ] {
        t.send(id, &format!("{call} 1 k\nEXISTS k\n"));
        let reply = t.read(id);
        let refused = reply.contains("Write commands are not allowed from read-only scripts.");
        assert!(refused && reply.ends_with("\n:0\n"), "{call}: {reply}");
    }
    t.send(id, &format!("EVALSHA {sha} 1 k\nEXISTS k\n"));
    assert_eq!(t.read(id), "+OK\n:1\n", "it writes otherwise");
}

#[test]
fn a_script_is_stepped_through() {
    let mut t = Test::new(false);
    let (id, other) = (t.connect(), t.connect());
    t.send(id, "SCRIPT DEBUG YES\nSCRIPT DEBUG SYNC\n");
    assert!(
        t.read(id)
            .starts_with("-ERR Forked debugging sessions are not supported")
    );
    t.send(id, "SCRIPT DEBUG SYNC\n");
    t.read(id);
    let script = "local x = {1, 'a'}\\nredis.call('set', 'k', x[2])\\nreturn x";
    eval(&mut t, id, script, "0");
    let stop = "* Stopped at 1, stop reason = step over";
    assert_eq!(
        t.read(id),
        format!("*2\n+{stop}\n+-> 1   local x = {{1, 'a'}}\n")
    );
    t.send(other, "GET k\n");
    t.send(id, "*1\n$1\ns\n");
    assert!(t.read(id).contains("-> 2   redis.call('set', 'k', x[2])"));
    t.send(id, "*2\n$1\np\n$1\nx\n");
    assert_eq!(t.read(id), "*1\n+<value> {1; a; }\n");
    assert_eq!(t.read(other), "");
    t.send(id, "*1\n$1\ns\n");
    assert!(
        t.read(id)
            .starts_with("*4\n+<command> set k a\n+<reply> \"+OK\"\n")
    );
    t.send(id, "*1\n$1\nc\n");
    assert_eq!(t.read(id), "*1\n+<endsession>\n*2\n:1\n$1\na\n");
    assert_eq!(t.read(other), "$1\na\n");
}

#[test]
fn invalidations_follow_the_reply_of_a_long_script() {
    let (mut t, _) = stepwise();
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "HELLO 3\nCLIENT TRACKING ON\nSET a old\n");
    t.read(a);
    t.send(a, "MULTI\nGET a\nSET a new\n");
    eval(&mut t, a, LONG, "0");
    t.send(a, "EXEC\n");
    t.finish_scripts();
    let reply = "*4\n$3\nold\n+OK\n_\n";
    let message = ">2\n$10\ninvalidate\n*1\n$1\na\n";
    let seen = t.read(a);
    assert!(
        seen.ends_with(&format!("{}{message}", reply.replace("*4", "*3"))),
        "{seen}"
    );

    t.send(
        a,
        "CLIENT TRACKING OFF\nCLIENT TRACKING ON OPTIN\nCLIENT CACHING YES\n",
    );
    eval(
        &mut t,
        a,
        &format!("{LONG} return redis.call('get', 'a')"),
        "0",
    );
    t.finish_scripts();
    t.read(a);
    t.send(b, "SET a 2\n");
    assert_eq!(t.read(a), message);
}

/// A long script's reply must wait for its commit, even if the client also gets an invalidation for
/// a key that the script wrote and then read.
#[test]
fn a_long_scripts_reply_waits_for_its_commit() {
    let mut t = Test::new(true);
    t.slice_scripts();
    let a = t.connect();
    t.send(a, "HELLO 3\nCLIENT TRACKING ON\n");
    t.read(a);
    let script = format!("redis.call('set', 'k', 7) {LONG} return redis.call('get', 'k')");
    eval(&mut t, a, &script, "0");
    assert!(t.finish_scripts() > 3);
    assert_eq!(t.read(a), "");
    t.commit_all();
    let told = t.read(a);
    assert!(told.starts_with("$1\n7\n"), "{told}");
}

/// A script that reads the whole keyspace must not reply until earlier writes from the same event
/// loop iteration have committed. Otherwise its client could observe a write that is later lost.
/// The test varies the point at which the script is suspended.
#[test]
fn a_long_script_that_looks_at_all_keys_waits_for_writes_of_its_turn() {
    for steps in (0..8000).step_by(500) {
        let mut t = Test::new(true);
        t.slice_scripts();
        let (a, b) = (t.connect(), t.connect());
        let script = format!("for i = 1, {steps} do end return redis.call('dbsize')");
        t.ex.begin_turn(t.now);
        t.ex.on_bytes(a, b"SET k v\r\n");
        let line = format!("EVAL \"{script}\" 0\r\n");
        t.ex.on_bytes(b, line.as_bytes());
        t.ex.end_turn();
        t.finish_scripts();
        t.pass(0);
        assert_eq!(t.read(b), "", "after {steps} steps");
        t.commit_all();
        assert_eq!((t.read(a), t.read(b)), ("+OK\n".into(), ":1\n".into()));
    }
}

#[test]
fn whatever_a_script_does_it_can_be_ended() {
    let (mut t, clock) = stepwise();
    let (a, b) = (t.connect(), t.connect());
    let scripts = [
        "xpcall(function() while true do end end, function() while true do end end)",
        "while true do pcall(function() while true do end end) end",
        "local w = coroutine.wrap while true do pcall(w(function() while true do pcall(w(function() while true do end end)) end end)) end",
    ];
    for script in scripts {
        eval(&mut t, a, script, "0");
        clock.fetch_add(6_000_000_000, Ordering::Relaxed);
        t.pass(0);
        t.send(b, "SCRIPT KILL\n");
        assert_eq!(t.read(b), "+OK\n", "{script}");
        t.finish_scripts();
        assert!(t.read(a).contains("Script killed by user"), "{script}");
    }
    eval(&mut t, a, "local t = {} t[1] = t t[2] = t return t", "0");
    t.finish_scripts();
    assert!(t.read(a).contains("-ERR reached lua stack limit"));
    eval(
        &mut t,
        a,
        "return #{xpcall(function() return unpack({1},1,30) end, tostring)}",
        "0",
    );
    assert_eq!(t.read(a), ":2\n");
    eval(
        &mut t,
        a,
        "return {xpcall(function() error({err = 'E x'}) end, function(e) return e.err end)}",
        "0",
    );
    assert_eq!(t.read(a), "*2\n$-1\n$3\nE x\n");
}

/// Checks that a script running on a replica is killed when the node is elected. The script would
/// keep the node from serving, and there may be no other member that can lead.
#[test]
fn a_script_of_a_replica_ends_when_the_node_is_elected() {
    let leader_in = |term| {
        let first_index = 0;
        durable::Leadership::Leader(durable::LeadershipId { term, first_index })
    };
    for leads in [true, false] {
        let mut t = logged::leader(Level::NEWEST);
        // Other members exist that could take over.
        t.ex.core.settings.mode = NodeMode::DurableCluster;
        t.slice_scripts();
        if !leads {
            let (leader, term) = (None, 2);
            crate::durability::take_leadership(
                &mut t.ex,
                durable::Leadership::Follower { leader, term },
            );
        }
        let a = t.connect();
        // No primary confirms reads in this test.
        t.send(a, "CLIENT DURABILITY async\n");
        eval(&mut t, a, LONG, "0");
        assert!(t.ex.scripts.is_paused());
        assert_eq!(
            crate::durability::end_script_of_replica(&mut t.ex, leader_in(1)),
            leads
        );
        // Report a new leadership (term 3) that the executor has not processed yet, so the script
        // is killed.
        assert!(!crate::durability::end_script_of_replica(
            &mut t.ex,
            leader_in(3)
        ));
        t.finish_scripts();
        let was_killed = t.read(a).contains("Script killed by user");
        assert_eq!(was_killed, !leads);
    }
}

#[test]
fn a_follower_changes_no_functions() {
    let mut t = Test::new(true);
    let (id, other) = (t.connect(), t.connect());
    t.send(id, "MULTI\nFUNCTION FLUSH\n");
    assert_eq!(t.read(id), "+OK\n+QUEUED\n");
    t.ex.on_role(ShardRole::Replica, 2);
    let text = "READONLY You can't write against a read only replica.\n";
    for (client, command) in [(id, "EXEC\n"), (other, "FUNCTION FLUSH\n")] {
        t.send(client, command);
        let reply = t.read(client);
        assert!(reply.ends_with(text), "{command}{reply}");
    }
}

/// No key may be evicted while a script is suspended, because the eviction would be logged before
/// writes that the script has already made. The test covers a script that starts in the middle of
/// an event loop iteration, right after another script has ended.
#[test]
fn nothing_is_evicted_while_a_script_is_suspended() {
    let (mut t, _) = stepwise();
    let (a, b) = (t.connect(), t.connect());
    for n in 0..1000 {
        t.send(a, &format!("SET k{n} 1\n"));
    }
    t.read(a);
    t.send(b, "CONFIG SET maxmemory-policy allkeys-random\n");
    eval(&mut t, a, LONG, "0");
    eval(&mut t, b, LONG, "0");
    t.ex.core.settings.memory_bytes_max = 1;
    while t.read(a).is_empty() {
        t.pass(0);
    }
    assert!(t.ex.scripts.is_paused(), "the other one has begun");
    let left = t.ex.core.engine.dbsize(0);
    // One eviction step runs before the script, as before every command.
    assert!(
        left + crate::memory::eviction::EVICT_KEYS as usize >= 1000,
        "{left}"
    );
    t.pass(200);
    assert!(t.ex.scripts.is_paused());
    assert_eq!(t.ex.core.engine.dbsize(0), left);
}

#[test]
fn a_pipeline_of_long_scripts_lets_other_clients_run() {
    let (mut t, _) = stepwise();
    let (a, b) = (t.connect(), t.connect());
    t.send(
        a,
        &format!("EVAL \"redis.call('incr', 'k') {LONG}\" 0\n").repeat(3),
    );
    t.send(b, "GET k\n");
    t.finish_scripts();
    assert_eq!(t.read(b), "$1\n1\n");
}

/// A read at a replica would not show the script's write before its commit.
#[test]
fn a_watch_waits_for_a_scripts_writes_or_is_broken() {
    for (threshold, early, late) in [(5000, "", "+OK\n+OK\n*0\n"), (0, "+OK\n", "+OK\n*-1\n")] {
        let mut t = Test::new(true);
        t.slice_scripts();
        let (a, b) = (t.connect(), t.connect());
        t.send(a, &format!("CONFIG SET busy-reply-threshold {threshold}\n"));
        eval(&mut t, a, &format!("redis.call('incr', 'k') {LONG}"), "0");
        (0..3).for_each(|_| t.pass(0));
        assert!(t.ex.scripts.has_unlogged_writes());
        t.send(b, "WATCH k\n");
        t.finish_scripts();
        assert_eq!(t.read(b), early);
        t.commit_all();
        t.send(b, "MULTI\nEXEC\n");
        assert_eq!(t.read(b), late);
    }
}

#[test]
fn a_writer_does_not_wait_for_a_caller_that_closes_after_it() {
    let (mut t, _) = stepwise();
    let [caller, earlier, reader] = [(); 3].map(|()| t.connect());
    eval(&mut t, caller, LONG, "0");
    for (id, line) in [(earlier, "APPEND z old\n"), (caller, "APPEND z new\n")] {
        t.send(id, line);
        t.ex.on_socket_closed(id);
    }
    t.finish_scripts();
    t.drive(5, 0);
    t.send(reader, "GET z\n");
    assert_eq!(t.read(reader), "$6\noldnew\n");
}

#[test]
fn writes_behind_an_abandoned_script_are_neither_dropped_nor_overtaken() {
    let (mut t, _) = stepwise();
    let (departed, other) = (t.connect(), t.connect());
    eval(&mut t, departed, LONG, "0");
    t.send(departed, "APPEND z old\n");
    t.ex.on_socket_closed(departed);
    t.send(other, "APPEND z new\n");
    t.finish_scripts();
    t.drive(5, 0);
    assert_eq!(t.read(other), ":6\n");
}
