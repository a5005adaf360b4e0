//! Tests of commands that wait for the end of a pause, a key or a commit, and of the client's state
//! when they resume.

use super::Test;
use crate::connection::{Close, ConnId};
use crate::core::RunState;
use holdfast_ids::ShardRole;

#[test]
fn unpause_in_a_transaction_keeps_it_atomic() {
    let mut t = Test::new(false);
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "CLIENT PAUSE 100000 WRITE\n");
    t.send(b, "SET y 1\n");
    assert_eq!((t.read(a).as_str(), t.read(b).as_str()), ("+OK\n", ""));
    t.send(a, "MULTI\nCLIENT UNPAUSE\nGET y\nEXEC\n");
    t.pass(0);
    assert_eq!(t.read(a), "+OK\n+QUEUED\n+QUEUED\n*2\n+OK\n$-1\n");
    assert_eq!(t.read(b), "+OK\n");
}

/// A transaction that promotes a replica, as Sentinel sends it, must stay atomic.
#[test]
fn promotion_in_a_transaction_keeps_it_atomic() {
    let mut t = Test::with(false, &[("replica-read-only", "no")]);
    crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "CLIENT PAUSE 100000 WRITE\n");
    t.send(b, "SET y 1\n");
    assert_eq!((t.read(a).as_str(), t.read(b).as_str()), ("+OK\n", ""));
    // The pause ends, so the waiting client is due to resume in this turn.
    t.send(a, "CLIENT UNPAUSE\nMULTI\nREPLICAOF NO ONE\nGET y\nEXEC\n");
    assert_eq!(t.read(a), "+OK\n+OK\n+QUEUED\n+QUEUED\n*2\n+OK\n$-1\n");
    assert_eq!(t.read(b), "+OK\n");
}

/// A paused write must not be executed after `SHUTDOWN`. The data files are closed by then, so the
/// write would be acknowledged and lost.
#[test]
fn paused_write_is_not_executed_after_shutdown() {
    let mut t = Test::new(false);
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "CLIENT PAUSE 100000 WRITE\n");
    t.send(b, "SET y 1\n");
    t.send(a, "CLIENT UNPAUSE\nSHUTDOWN NOSAVE\n");
    assert_eq!(t.ex.core.run_state(), RunState::Done);
    t.pass(1);
    assert_eq!((t.read(b).as_str(), t.ex.core.engine.dbsize(0)), ("", 0));
}

#[test]
fn a_client_that_was_killed_takes_nothing() {
    let mut t = Test::new(false);
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "CLIENT ID\n");
    let id = t.read(a).trim().trim_start_matches(':').to_string();
    t.send(a, "BLPOP q 0\n");
    t.send(b, &format!("CLIENT KILL ID {id}\nRPUSH q job\nLLEN q\n"));
    assert_eq!(t.read(b), ":1\n:1\n:1\n");
}

#[test]
fn a_reply_that_is_not_wanted_is_not_given_later_either() {
    let mut t = Test::new(false);
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "CLIENT PAUSE 100000 WRITE\n");
    t.send(b, "CLIENT REPLY SKIP\nSET x 1\nPING\n");
    assert_eq!(t.read(b), "");
    t.send(a, "CLIENT UNPAUSE\n");
    t.pass(0);
    assert_eq!(t.read(b), "+PONG\n");
}

#[test]
fn suppressed_reply_stays_suppressed_when_a_key_arrives() {
    let mut t = Test::new(false);
    let (a, b) = (t.connect(), t.connect());
    t.send(b, "CLIENT REPLY SKIP\nBLPOP q 0\nPING\n");
    t.send(a, "RPUSH q x\n");
    t.pass(0);
    assert_eq!(t.read(b), "+PONG\n");
    t.send(b, "CLIENT REPLY OFF\nBLPOP q 1\nCLIENT REPLY ON\n");
    t.pass(2000);
    assert_eq!(t.read(b), "+OK\n");
}

#[test]
fn suppressed_reply_stays_suppressed_after_losing_leadership() {
    let mut t = Test::new(true);
    let a = t.connect();
    t.send(a, "CLIENT REPLY SKIP\nBLPOP q 0\nPING\n");
    t.ex.on_role(ShardRole::Replica, 2);
    t.pass(1100);
    assert_eq!(t.read(a), "+PONG\n");
}

/// Blocked readers must not be served an uncommitted entry after this node loses leadership,
/// because it may never be committed. Only some readers are served per turn, so leadership can end
/// before the rest are served.
#[test]
fn readers_are_not_served_what_a_former_leader_has_written() {
    let mut t = Test::new(true);
    let readers: Vec<ConnId> = (0..1000).map(|_| t.connect()).collect();
    for id in &readers {
        t.send(*id, "READONLY\nXREAD BLOCK 0 STREAMS s $\n");
    }
    let writer = t.connect();
    t.send(writer, "XADD s 1-1 f v\n");
    t.ex.on_role(ShardRole::Replica, 2);
    for _ in 0..10 {
        t.pass(0);
    }
    for id in readers {
        let told = t.read(id);
        assert!(!told.contains("1-1"), "{told}");
    }
}

#[test]
fn function_list_waits_for_uncommitted_changes() {
    let mut t = Test::new(true);
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "FUNCTION FLUSH\n");
    t.send(b, "FUNCTION LIST\n");
    assert_eq!((t.read(a).as_str(), t.read(b).as_str()), ("", ""));
    t.commit_all();
    t.pass(0);
    assert_eq!((t.read(a).as_str(), t.read(b).as_str()), ("+OK\n", "*0\n"));
    t.send(b, "FUNCTION LIST\n");
    assert_eq!(t.read(b), "*0\n");
}

#[test]
fn slot_commands_require_the_admin_category() {
    let mut t = Test::new(false);
    let id = t.connect();
    t.send(id, "ACL SETUSER app on nopass ~* +@all -@admin\n");
    assert_eq!(t.read(id), "+OK\n");
    for name in ["syncslots", "getheldslots", "dropheldslots"] {
        t.send(id, &format!("ACL DRYRUN app CLUSTER {name} x\n"));
        let reply = t.read(id);
        assert!(reply.contains(&format!("'cluster|{name}'")), "{reply}");
    }
}

#[test]
fn blocked_clients_are_served_in_order_and_wait_for_the_commit() {
    let mut t = Test::new(true);
    let (a, b, c) = (t.connect(), t.connect(), t.connect());
    t.send(a, "BLPOP l 0\nPING\n");
    t.send(b, "BLPOP l 0\n");
    t.send(c, "RPUSH l 1 2\n");
    assert_eq!((t.read(a), t.read(b)), (String::new(), String::new()));
    t.commit_all();
    assert_eq!(t.read(c), ":2\n");
    assert_eq!(t.read(a), "*2\n$1\nl\n$1\n1\n+PONG\n");
    assert_eq!(t.read(b), "*2\n$1\nl\n$1\n2\n");
}

#[test]
fn a_blocked_client_is_answered_at_its_deadline() {
    let mut t = Test::new(false);
    let a = t.connect();
    t.send(a, "BLPOP l 0.5\nPING\n");
    assert!(t.ex.next_deadline_ms() <= 500);
    t.pass(499);
    assert_eq!(t.read(a), "");
    t.pass(1);
    assert_eq!(t.read(a), "*-1\n+PONG\n");
}

#[test]
fn waiting_clients_take_nothing_during_a_pause() {
    let mut t = Test::new(false);
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "BLPOP k 0\n");
    t.send(
        b,
        "MULTI\nRPUSH k v\nCLIENT PAUSE 100 WRITE\nEXEC\nLLEN k\n",
    );
    assert_eq!(t.read(b), "+OK\n+QUEUED\n+QUEUED\n*2\n:1\n+OK\n:1\n");
    assert_eq!(t.read(a), "");
    t.pass(200);
    t.pass(0);
    assert_eq!(t.read(a), "*2\n$1\nk\n$1\nv\n");
}

/// However many clients a command unblocks, each turn serves only some of them, and no other
/// command runs in between.
#[test]
fn many_waiting_clients_are_served_in_steps() {
    const CLIENTS: usize = 300;
    let mut t = Test::new(false);
    let waiting: Vec<ConnId> = (0..CLIENTS).map(|_| t.connect()).collect();
    for id in &waiting {
        t.send(*id, "BLPOP k 0\n");
    }
    let (a, b) = (t.connect(), t.connect());
    let elements: String = (0..CLIENTS).map(|n| format!(" {n}")).collect();
    t.send(a, &format!("RPUSH k{elements}\nLLEN k\n"));
    assert_eq!(t.read(a), format!(":{CLIENTS}\n"));
    assert_eq!(t.read(waiting[CLIENTS - 1]), "");
    assert!(!t.ex.takes_input() && t.ex.next_deadline_ms() <= t.now.mono_ms());
    t.send(b, "LPOP k\n");
    t.pass(0);
    t.pass(0);
    assert!(t.ex.takes_input());
    for (n, id) in waiting.iter().enumerate() {
        let text = n.to_string();
        let want = format!("*2\n$1\nk\n${}\n{text}\n", text.len());
        assert_eq!(t.read(*id), want);
    }
    assert_eq!(t.read(a), ":0\n");
    assert_eq!(t.read(b), "$-1\n");
}

/// Clients blocked in `BLMOVE` push to a key on which another client is blocked. That client must
/// be served before any other command, even if a serving step ends exactly with the last `BLMOVE`
/// client.
#[test]
fn chained_blocked_client_is_served_before_other_commands() {
    // Blocked clients are served in fixed-size batches. With this count, the second batch ends
    // exactly when `src` is found to be empty.
    const ELEMENTS: usize = 255;
    let mut t = Test::new(false);
    for _ in 0..=ELEMENTS {
        let id = t.connect();
        t.send(id, "BLMOVE src dst LEFT RIGHT 0\n");
    }
    let (last, a) = (t.connect(), t.connect());
    t.send(last, "BLPOP dst 0\n");
    t.send(
        a,
        &format!("RPUSH src{}\nLLEN dst\n", " e".repeat(ELEMENTS)),
    );
    (0..3).for_each(|_| t.pass(0));
    assert_eq!(t.read(last), "*2\n$3\ndst\n$1\ne\n");
    assert_eq!(t.read(a), ":255\n:254\n");
}

#[test]
fn blmovem_waits_until_the_list_is_long_enough() {
    let mut t = Test::new(false);
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "BLMOVEM l d LEFT LEFT 0 EXACTLY 3 BULK\n");
    for command in ["RPUSH l x", "SET l x", "DEL l", "RPUSH l 1", "RPUSH l 3"] {
        t.send(b, &format!("{command}\n"));
        assert_eq!(t.read(a), "", "{command}");
    }
    t.send(b, "LINSERT l BEFORE 3 2\n");
    assert_eq!(t.read(a), "*3\n$1\n1\n$1\n2\n$1\n3\n");
}

/// `BLMOVE` and `BRPOPLPUSH` give the same reply on a timeout as on `CLIENT UNBLOCK`. Inside a
/// transaction, where they cannot block, they reply like `LMOVE`.
#[test]
fn blmove_timeout_and_unblock_give_the_same_reply() {
    let mut t = Test::new(false);
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "CLIENT ID\n");
    let id = t.read(a).replace(':', "");
    for command in ["BLMOVE l d LEFT LEFT 0.05", "BRPOPLPUSH l d 0.05"] {
        t.send(a, &format!("{command}\n"));
        t.pass(51);
        assert_eq!(t.read(a), "*-1\n", "{command}");
        t.send(a, &format!("{command}\n"));
        t.send(b, &format!("CLIENT UNBLOCK {id}"));
        assert_eq!(t.read(a), "*-1\n", "{command}");
        t.send(a, &format!("MULTI\n{command}\nEXEC\n"));
        assert_eq!(t.read(a), "+OK\n+QUEUED\n*1\n$-1\n", "{command}");
    }
}

/// Other commands are postponed while unblocked clients are served in batches. They must resume
/// even if the last batch is served from the periodic timer, whose code path does not resume them
/// itself.
#[test]
fn commands_resume_after_the_timer_serves_the_last_blocked_client() {
    let mut t = Test::new(false);
    for _ in 0..500 {
        let id = t.connect();
        t.send(id, "XREAD BLOCK 0 STREAMS s $\n");
    }
    let writer = t.connect();
    t.send(writer, "XADD s 1-1 f v\nXLEN s\n");
    assert_eq!(t.read(writer), "$3\n1-1\n");
    t.pass(100);
    assert!(t.ex.next_deadline_ms() <= t.now.mono_ms());
    t.pass(0);
    assert_eq!(t.read(writer), ":1\n");
}

#[test]
fn a_pause_keeps_commands_for_later() {
    let mut t = Test::new(false);
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "SET k 1\nCLIENT PAUSE 100 WRITE\n");
    t.read(a);
    t.send(b, "GET k\nINCR k\nGET k\n");
    assert_eq!(t.read(b), "$1\n1\n");
    t.pass(50);
    assert_eq!(t.read(b), "");
    t.pass(50);
    assert_eq!(t.read(b), ":2\n$1\n2\n");
    t.send(a, "CLIENT PAUSE 1000\n");
    t.read(a);
    t.send(b, "PING\n");
    assert_eq!(t.read(b), "");
    t.pass(1000);
    assert_eq!(t.read(b), "+PONG\n");
}

/// A command that waits for `CLIENT PAUSE` to end is discarded if its client disconnects. Otherwise
/// a client that timed out and retried would leave one `LPOP` behind per attempt, and each would
/// later pop an element that no client receives. The abandoned connections would also pile up until
/// no client could connect to end the pause.
#[test]
fn disconnect_during_a_pause_discards_the_command() {
    let mut t = Test::new(false);
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "RPUSH q job\nCLIENT PAUSE 100000 WRITE\n");
    t.send(b, "LPOP q\n");
    assert!(t.ex.on_input_over(b), "the connection can be closed");
    t.send(a, "CLIENT UNPAUSE\n");
    t.pass(0);
    t.send(a, "LLEN q\n");
    assert_eq!(t.read(a), ":1\n+OK\n+OK\n:1\n");
    assert_eq!(t.ex.core.stats.dropped_pipelines, 1);
}

/// `WAIT` must not block a half-closed client. Nothing would ever end the wait, and the server
/// would poll for replicas every 2 ms forever.
#[test]
fn wait_does_not_block_a_half_closed_client() {
    let mut t = Test::new(false);
    let id = t.connect();
    t.ex.core.conns[id].input.end();
    t.send(id, "SET k v\nWAIT 1 0\n");
    (0..3).for_each(|_| t.pass(1));
    assert!(t.ex.next_deadline_ms() > t.now.mono_ms() + 2);
}

/// `CLIENT PAUSE` stays in effect across a failover, which Sentinel performs during a pause. A
/// paused write gets no error until the pause ends, although this node is a replica by then.
#[test]
fn a_pause_of_clients_outlives_a_handover() {
    let mut t = Test::new(false);
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "CLIENT PAUSE 10000 WRITE\n");
    assert_eq!(t.read(a), "+OK\n");
    crate::replication::begin_handover(&mut t.ex, None, None, false);
    t.send(b, "INCR k\n");
    crate::replication::replica_of(&mut t.ex, "next".into(), 6379);
    assert!(
        crate::replication::continue_stream(&mut t.ex, 1, None),
        "the first link"
    );
    t.pass(100);
    t.pass(100);
    assert_eq!(t.read(b), "");
    t.send(a, "CLIENT UNPAUSE\n");
    t.pass(0);
    assert!(t.read(b).starts_with("-READONLY "));
}

/// A blocked `XREADGROUP` fails when its group disappears, however that happens. A plain `XREAD`
/// keeps waiting.
#[test]
fn readers_in_a_group_hear_of_the_end_of_their_stream() {
    for end in [
        "DEL s",
        "SET s 1",
        "FLUSHALL",
        "RENAME s t",
        "XGROUP DESTROY s g",
    ] {
        let mut t = Test::new(false);
        let (a, b, c) = (t.connect(), t.connect(), t.connect());
        t.send(c, "XGROUP CREATE s g $ MKSTREAM\n");
        t.send(a, "XREADGROUP GROUP g x BLOCK 0 STREAMS s >\nPING\n");
        t.send(b, "XREAD BLOCK 0 STREAMS s $\n");
        assert_eq!((t.read(a), t.read(b)), (String::new(), String::new()));
        t.send(c, &format!("{end}\n"));
        let told = t.read(a);
        let error = if end == "SET s 1" {
            "-WRONGTYPE"
        } else {
            "-NOGROUP"
        };
        assert!(
            told.starts_with(error) && told.ends_with("+PONG\n"),
            "{end}: {told}"
        );
        assert_eq!(t.read(b), "", "{end}");
        t.send(c, "DEL s\nXADD s 5-1 f v\n");
        let entry = "*1\n*2\n$1\ns\n*1\n*2\n$3\n5-1\n*2\n$1\nf\n$1\nv\n";
        assert_eq!(t.read(b), entry, "{end}");
    }
}

/// Commands never block inside a transaction or a script, because that would block all other
/// clients.
#[test]
fn nothing_waits_within_a_transaction_or_a_script() {
    let mut t = Test::new(false);
    let id = t.connect();
    t.send(
        id,
        "MULTI\nBLPOP k 0\nXREAD BLOCK 0 STREAMS s $\nWAIT 1 0\nEXEC\n",
    );
    let queued = "+QUEUED\n".repeat(3);
    assert_eq!(t.read(id), format!("+OK\n{queued}*3\n*-1\n*-1\n:0\n"));
    t.send(id, "EVAL \"return redis.call('BLPOP', 'k', 0)\" 0\nPING\n");
    assert_eq!(t.read(id), "$-1\n+PONG\n");
}

/// `WAITAOF 1` waits for the local disk even after the commit. A majority may have committed the
/// write while this node's disk is slow.
#[test]
fn waitaof_waits_for_the_local_disk() {
    let mut t = Test::new(true);
    let client = t.connect();
    t.send(client, "SET k v\n");
    t.commit_all();
    assert_eq!(t.read(client), "+OK\n");
    t.send(client, "WAITAOF 0 0 0\nWAITAOF 1 0 0\n");
    assert_eq!(t.read(client), "*2\n:0\n:0\n");
    t.pass(5);
    assert_eq!(t.read(client), "");
    let end = t.ex.core.shard.journal.position();
    t.journal().flushed = Some(end);
    t.pass(5);
    assert_eq!(t.read(client), "*2\n:1\n:0\n");
}

/// Clients blocked in `BLPOP` are redirected or disconnected when the node becomes a replica,
/// because no client will push to the key on this node any more.
#[test]
fn blocked_clients_are_redirected_or_closed_on_demotion() {
    let mut t = Test::new(false);
    let [plain, moves, reads] = [(); 3].map(|()| t.connect());
    t.send(moves, "CLIENT CAPA REDIRECT\nBLPOP k 0\n");
    t.send(plain, "BLPOP k 0\n");
    t.send(reads, "READONLY\nXREAD BLOCK 0 STREAMS s $\n");
    crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
    t.pass(0);
    assert!(t.read(plain).starts_with("-UNBLOCKED "));
    assert_eq!(t.read(moves), "+OK\n-REDIRECT primary:6379\n");
    assert_eq!(t.read(reads), "+OK\n");
    let closed = [plain, moves, reads].map(|id| t.ex.core.conns[id].close != Close::Open);
    assert_eq!(closed, [true, false, false]);
}

/// A reader blocked with `CLAIM` must wake when an entry becomes claimable, even if nothing was
/// pending when it blocked.
#[test]
fn a_claiming_reader_wakes_for_idle_and_released_entries() {
    let mut t = Test::new(false);
    let (reader, other) = (t.connect(), t.connect());
    let claim = "XREADGROUP GROUP g x BLOCK 0 CLAIM 500 STREAMS s >\n";
    t.send(other, "XGROUP CREATE s g $ MKSTREAM\n");
    t.send(reader, claim);
    t.send(
        other,
        "MULTI\nXADD s 1-1 f v\nXREADGROUP GROUP g y STREAMS s >\nEXEC\n",
    );
    t.pass(490);
    assert_eq!(t.read(reader), "");
    t.pass(20);
    assert!(t.read(reader).contains("1-1"));
    for wake in [
        "XNACK s g FAIL IDS 1 1-1\n",
        "XCLAIM s g y 0 1-1 IDLE 600\n",
    ] {
        t.send(reader, claim);
        assert_eq!(t.read(reader), "");
        t.send(other, wake);
        assert!(t.read(reader).contains("1-1"), "{wake}");
        assert_eq!(t.ex.blocked.next_deadline_ms(), None);
    }
}
