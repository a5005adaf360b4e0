//! Tests of a durable shard's clients: how writes are batched into log entries, and which replies
//! wait for their commit.

use super::Test;
use crate::connection::ConnId;
use crate::connection::Wait;
use crate::journal::quorum::QuorumJournal;
use crate::journal::{JournalPos, ReplicaView};
use crate::mailbox::ToExecutor;
use crate::replication::replica::StreamFacts;
use crate::texts::{NO_QUORUM, NO_QUORUM_READ};
use holdfast_config::NodeMode;
use holdfast_engine::ApplyState;
use holdfast_ids::{MemberId, NodeId, SLOTS, ShardId, ShardRole};
use holdfast_raft_log::{Committed, Leadership as LogLeadership, LeadershipId, Moment};
use holdfast_resp::write;
use holdfast_shard::entry::{Body, Entry, Level};
use holdfast_shard::replica::Replica;
use holdfast_slot_migration::ShardSlots;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

#[test]
fn writes_are_timed_until_the_quorum_has_them() {
    let mut t = Test::new(true);
    let id = t.connect();
    t.send(id, "SET x 1\n");
    t.pass(20);
    t.send(id, "SET y 1\n");
    t.commit_all();
    let waited = &t.ex.core.shard.commits.waited;
    assert_eq!((waited.total(), waited.sum_ns()), (1, 20_000_000));
    let slow = |t: &Test| {
        let entries =
            t.ex.core
                .observer
                .log
                .entries(crate::core::observer::commandlog::LogKind::Slow);
        entries.map(|e| (e.value, e.argv.len())).collect::<Vec<_>>()
    };
    assert_eq!(slow(&t), []);
    // The quorum becomes unreachable.
    t.send(id, "SET x 2\n");
    t.send(id, "SET x 3\n");
    t.pass(1200);
    assert!(t.read(id).contains("-UNCERTAIN"));
    assert_eq!(slow(&t), [(1_200_000, 3)]);
}

/// Clients that get their replies from the same commit tend to write again at about the same time.
/// The executor waits briefly to batch these writes into one log entry, but does not keep waiting
/// for a client that stays silent.
#[test]
fn clients_answered_together_share_the_next_entry() {
    let mut t = Test::new(true);
    let clients = [t.connect(), t.connect(), t.connect()];
    t.pass(10);
    for id in clients {
        t.send(id, "SET x 1\n");
    }
    assert_eq!(t.entries().len(), 3, "nobody was answered before");
    let write = |t: &mut Test, id: ConnId| {
        t.ex.begin_turn(t.now);
        t.ex.on_bytes(id, b"INCR n\r\n");
        t.ex.end_turn();
    };
    t.commit_all();
    t.ex.end_turn();
    write(&mut t, clients[0]);
    write(&mut t, clients[1]);
    assert!(t.entries().is_empty());
    assert_eq!(t.ex.next_deadline_ms(), t.now.mono_ms());
    t.pass(0);
    assert_eq!(t.entries().len(), 1, "the third has something else to do");
    t.commit_all();
    t.ex.end_turn();
    write(&mut t, clients[0]);
    assert!(t.entries().is_empty());
    write(&mut t, clients[1]);
    assert_eq!(t.entries().len(), 1, "nobody else is to be waited for");
}

/// While a log entry is in flight, further writes are batched into one new entry. That entry is
/// proposed when the control thread next contacts the executor, or after a short delay. The replies
/// to these writes must wait for the new entry to commit, not just the one in flight.
#[test]
fn effects_are_batched_while_an_entry_is_in_flight() {
    let mut t = Test::new(true);
    let (a, b) = (t.connect(), t.connect());
    t.pass(10);
    t.send(a, "SET x 1\n");
    assert_eq!(t.entries().len(), 1);
    t.journal().in_flight = 1;
    t.send(b, "SET y 2\n");
    t.send(b, "SET z 3\n");
    assert!(t.entries().is_empty(), "they wait for the first");
    t.commit_all();
    t.ex.end_turn();
    assert_eq!((t.read(a), t.read(b)), ("+OK\n".into(), "".into()));
    t.ex.on_message(ToExecutor::Visit(Box::new(|_| {})));
    let entries = t.entries();
    assert!(
        entries.len() == 1 && entries[0].contains('y') && entries[0].contains('z'),
        "{entries:?}"
    );
    t.send(a, "SET x 4\n");
    assert!(t.entries().is_empty());
    assert_eq!(t.ex.next_entry_us(), Some(t.now.mono_us + 1000));
    assert!(t.ex.next_deadline_ms() <= t.now.mono_ms() + 1);
    t.pass(1);
    assert_eq!(t.entries().len(), 1, "not for longer than a moment");
    t.commit_all();
    t.ex.end_turn();
    assert_eq!(
        (t.read(a), t.read(b)),
        ("+OK\n".into(), "+OK\n+OK\n".into())
    );
}

/// An idle node sleeps for a second, or until the next key expires. If it kept its usual 100 ms
/// timer, the wakeups would account for most of its CPU time.
#[test]
fn a_node_at_rest_sleeps_until_a_key_expires() {
    let mut t = Test::new(true);
    t.ex.core.settings.mode = NodeMode::DurableStandalone;
    let client = t.connect();
    let sleeps_ms = |t: &Test| t.ex.next_deadline_ms() - t.now.mono_ms();
    t.pass(100);
    assert_eq!(sleeps_ms(&t), 1000);
    t.send(client, "SET k v PX 350\n");
    assert_eq!(sleeps_ms(&t), 100, "something has happened");
    t.pass(100);
    assert_eq!(sleeps_ms(&t), 100, "its client waits");
    t.commit_all();
    assert_eq!(t.read(client), "+OK\n");
    t.pass(100);
    assert_eq!(sleeps_ms(&t), 151);
    t.pass(151);
    assert_eq!(t.ex.core.engine.dbsize(0), 0);
}

/// Entries from a new leader can be applied before this node learns that it has been deposed. They
/// must not wake this node's blocked clients, because it can no longer log the resulting pops.
#[test]
fn nobody_is_served_by_a_leader_whose_successor_has_written() {
    let me = MemberId([1; 20]);
    let mut t = Test::new(false);
    let replica = Replica::new(me, ShardSlots::new(ShardId([9; 20])));
    let journal = QuorumJournal::new(replica, Default::default());
    t.ex.set_journal(journal.into());
    let (term, first_index) = (1, 0);
    crate::durability::take_leadership(
        &mut t.ex,
        LogLeadership::Leader(LeadershipId { term, first_index }),
    );
    let a = t.connect();
    t.send(a, "BLPOP l 0\n");
    let push = b"*3\r\n$5\r\nRPUSH\r\n$1\r\nl\r\n$1\r\nv\r\n";
    let body = Body::Effects(push[..].into());
    let payload = Entry::new(0, body).encode(Level::FIRST).ok();
    let entry = Committed {
        index: 1,
        term: 2,
        leader: MemberId([2; 20]),
        payload,
    };
    t.ex.begin_turn(t.now);
    let done = crate::durability::apply_committed(&mut t.ex, [entry].into());
    assert!(done.fault.is_none() && done.rest.is_empty());
    t.ex.end_turn();
    assert_eq!(t.read(a), "", "the next primary serves the client");
    assert!(t.ex.core.key_exists(0, b"l"));
    assert_eq!(t.ex.quorum().unwrap().replica().pending_len(), 0);
}

/// A former leader must not show functions while it has uncommitted changes to them, because those
/// may never be committed.
#[test]
fn a_former_leader_does_not_show_its_last_functions() {
    let me = MemberId([1; 20]);
    let mut t = Test::new(false);
    let replica = Replica::new(me, ShardSlots::new(ShardId([9; 20])));
    let replica = replica.at_level(Level::NEWEST);
    let journal = QuorumJournal::new(replica, Default::default());
    t.ex.set_journal(journal.into());
    let (term, first_index) = (1, 0);
    crate::durability::take_leadership(
        &mut t.ex,
        LogLeadership::Leader(LeadershipId { term, first_index }),
    );
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "FUNCTION FLUSH\n");
    let (leader, term) = (None, 2);
    crate::durability::take_leadership(&mut t.ex, LogLeadership::Follower { leader, term });
    for command in ["LIST", "DUMP", "STATS"] {
        t.send(b, &format!("FUNCTION {command}\n"));
        let told = t.read(b);
        assert!(told.starts_with("-LOADING "), "{command}: {told}");
    }
}

/// Messages published by a script or transaction that writes are held until it commits. Otherwise
/// subscribers could learn of a write that is later lost, such as the increment of a message
/// counter.
#[test]
fn messages_of_a_unit_wait_for_its_commit() {
    let mut t = Test::new(true);
    let (subscriber, a) = (t.connect(), t.connect());
    t.send(subscriber, "SUBSCRIBE c\n");
    t.read(subscriber);
    let message = |text: &str| format!("*3\n$7\nmessage\n$1\nc\n${}\n{text}\n", text.len());
    t.send(a, "SET k v\nPUBLISH c plain\n");
    assert_eq!(t.read(subscriber), message("plain"));
    t.commit_all();

    let script = "redis.call('PUBLISH', 'c', redis.call('INCR', 'n'))";
    t.send(a, &format!("EVAL \"{script}\" 0\n"));
    assert_eq!(t.read(subscriber), "");
    t.commit_all();
    assert_eq!(t.read(subscriber), message("1"));

    // This also applies if the write comes after the `PUBLISH`.
    let script = "local n = redis.call('GET', 'n') + 1 redis.call('PUBLISH', 'c', n) \
                  redis.call('SET', 'n', n)";
    t.send(a, &format!("EVAL \"{script}\" 0\n"));
    assert_eq!(t.read(subscriber), "");
    t.commit_all();
    assert_eq!(t.read(subscriber), message("2"));
    t.send(a, "MULTI\nPUBLISH c first\nSET k v\nEXEC\n");
    assert_eq!(t.read(subscriber), "");
    t.commit_all();
    assert_eq!(t.read(subscriber), message("first"));
    t.send(a, "MULTI\nPUBLISH c alone\nEXEC\n");
    assert_eq!(t.read(subscriber), message("alone"));

    // It also applies if the script only reads an uncommitted write.
    t.send(a, "SET k w\n");
    let script = "redis.call('PUBLISH', 'c', redis.call('GET', 'k'))";
    t.send(a, &format!("EVAL \"{script}\" 0\n"));
    assert_eq!(t.read(subscriber), "");
    t.commit_all();
    assert_eq!(t.read(subscriber), message("w"));

    t.send(a, "MULTI\nPUBLISH c lost\nINCR n\nPUBLISH c lost\nEXEC\n");
    t.ex.on_role(ShardRole::Replica, 2);
    crate::durability::fail_held_writes(&mut t.ex);
    t.commit_all();
    assert_eq!(t.read(subscriber), "");
}

/// The reply to `CLIENT REPLY ON` or `RESET` reports the outcome of the writes whose replies were
/// suppressed. Bulk loaders treat this reply as confirmation of all earlier writes.
#[test]
fn client_reply_on_reports_the_outcome_of_silent_writes() {
    let ways = [("CLIENT REPLY ON\n", "+OK\n"), ("RESET\n", "+RESET\n")];
    for ((on, answer), is_lost) in ways.into_iter().flat_map(|way| [(way, false), (way, true)]) {
        let mut t = Test::new(true);
        let a = t.connect();
        t.send(a, &format!("CLIENT REPLY OFF\nSET k v\n{on}"));
        assert_eq!(t.read(a), "");
        if is_lost {
            crate::durability::fail_held_writes(&mut t.ex);
            assert!(t.read(a).starts_with("-UNCERTAIN "));
            // Later requests keep reporting the error, even without another write in between.
            t.send(a, "CLIENT REPLY OFF\n");
            t.send(a, on);
            assert!(t.read(a).starts_with("-UNCERTAIN "));
        } else {
            t.commit_all();
            assert_eq!(t.read(a), answer);
            t.send(a, &format!("CLIENT REPLY OFF\nGET k\n{on}"));
            assert_eq!(t.read(a), answer);
        }
    }
}

/// A command that was postponed, here by `CLIENT PAUSE`, must not be resumed while another client's
/// command is executing. It could send a push message to that client, which would land in the
/// middle of the client's reply.
#[test]
fn a_command_that_has_waited_is_not_executed_within_another() {
    let mut t = Test::new(true);
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "CLIENT PAUSE 1000 WRITE\n");
    t.send(b, "SET k v\n");
    t.ex.core.pause = None;
    t.ex.core.current.set_client(Some(a));
    t.ex.core.wake(Wait::Pause);
    t.ex.retry_woken();
    assert!(!t.ex.core.key_exists(0, b"k"));
    t.ex.core.current.set_client(None);
    t.pass(0);
    assert!(t.ex.core.key_exists(0, b"k"));
}

/// `MOVE` and `COPY` must not reply that their target key exists until the write that created it is
/// committed. Such a reply reveals the write just as a read would, and applications that use `MOVE`
/// as a lock act on it.
#[test]
fn a_key_of_another_database_is_shown_once_it_is_committed() {
    let mut t = Test::new(true);
    let (a, b) = (t.connect(), t.connect());
    t.send(b, "SET k v\n");
    t.commit_all();
    assert_eq!(t.read(b), "+OK\n");
    t.send(a, "SELECT 1\nSET k w\n");
    t.send(b, "MOVE k 1\nCOPY k k DB 1\n");
    assert_eq!(t.read(b), "");
    t.commit_all();
    assert_eq!(t.read(b), ":0\n:0\n");
}

/// A node that joins by snapshot must keep refusing clients until it is a voter.
#[test]
fn a_snapshot_does_not_end_the_wait_for_the_server() {
    let replica = || Replica::new(MemberId([1; 20]), ShardSlots::new(ShardId([9; 20])));
    let journal = QuorumJournal::new(replica(), Default::default()).forming(Some(Arc::default()));
    assert!(journal.successor(replica()).awaits_server());
}

/// A member that is loading its data reports replication offset 0 to the cluster. This keeps it out
/// of `CLUSTER SLOTS`, which lists only replicas with a nonzero offset, so clients do not send
/// reads to it.
#[test]
fn a_member_that_loads_its_data_tells_the_cluster_that_it_has_none() {
    let member = |is_loading| {
        let me = MemberId([1; 20]);
        let replica = Replica::new(me, ShardSlots::new(ShardId([9; 20])));
        QuorumJournal::new(replica, Default::default()).loading(is_loading)
    };
    let apply = |t: &mut Test, payload| {
        let entry = Committed {
            index: 1,
            term: 1,
            leader: MemberId([2; 20]),
            payload,
        };
        t.ex.begin_turn(t.now);
        assert!(
            crate::durability::apply_committed(&mut t.ex, [entry].into())
                .fault
                .is_none()
        );
        t.ex.end_turn();
    };
    let mut t = Test::new(false);
    t.ex.set_journal(member(false).into());
    t.ex.on_role(ShardRole::Replica, 1);
    let facts = Arc::<StreamFacts>::default();
    crate::replication::show_stream_in(&mut t.ex, facts.clone());
    assert_eq!(facts.offset(), 0, "it has just joined");
    apply(&mut t, None);
    assert_eq!(facts.offset(), 1, "the shard has no writes yet");

    t.ex.set_journal(member(true).into());
    let set = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n";
    let body = Body::Effects(set[..].into());
    apply(&mut t, Entry::new(0, body).encode(Level::FIRST).ok());
    assert_eq!(facts.offset(), 0);
    t.ex.core.shard.journal.quorum_mut().unwrap().loaded();
    t.pass(1);
    assert!(facts.offset() > 1);
}

/// A read that finds a hash field expired deletes it, and replies only once that deletion is
/// committed. Otherwise the field could reappear on a new primary whose clock is behind. The read
/// cannot rely on background expiry, which may run up to 64 ms late.
#[test]
fn field_seen_as_expired_is_deleted_durably() {
    for time_ms in [51, 200] {
        let mut t = Test::new(true);
        t.ex.core.switches.active_expire = false;
        let a = t.connect();
        t.send(a, "HSET h f 1 g 2\nHPEXPIRE h 50 FIELDS 1 f\n");
        t.commit_all();
        t.read(a);
        t.entries();
        t.pass(time_ms);
        t.send(a, "HGET h f\n");
        assert_eq!(t.read(a), "", "it waits for the deletion");
        assert!(t.entries().concat().contains("HDEL"));
        t.commit_all();
        assert_eq!(t.read(a), "$-1\n");
        t.send(a, "HGET h f\nHGET h g\n");
        assert_eq!((t.read(a), t.entries().len()), ("$-1\n$1\n2\n".into(), 0));
    }
}

/// A read deletes the expired fields that it names, even if the hash has more of them than one
/// expiry step handles.
#[test]
fn field_seen_as_expired_is_deleted_durably_among_many_others() {
    let mut t = Test::new(true);
    t.ex.core.switches.active_expire = false;
    let a = t.connect();
    let fields: Vec<String> = (0..2_000).map(|i| format!("f{i}")).collect();
    let list = fields.join(" ");
    t.send(a, &format!("HSET h {} 1\n", fields.join(" 1 ")));
    t.send(a, &format!("HPEXPIRE h 50 FIELDS 2000 {list}\n"));
    t.commit_all();
    t.read(a);
    t.entries();
    t.pass(51);
    for field in &fields {
        t.send(a, &format!("HMGET h {field} {field}\n"));
        t.commit_all();
        assert_eq!(t.read(a), "*2\n$-1\n$-1\n");
        let logged = t.entries().concat();
        assert_eq!(logged.matches("HDEL").count(), 1, "{field}: {logged}");
    }
    assert!(!t.ex.core.key_exists(0, b"h"));
}

/// An expiry found by a blocking command becomes visible only once the deletion is committed. The
/// next primary's clock may be behind, so the key could otherwise reappear.
#[test]
fn expiry_found_by_a_blocking_command_is_visible_only_after_its_commit() {
    let mut t = Test::new(true);
    t.ex.core.switches.active_expire = false;
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "RPUSH l v\nPEXPIRE l 50\n");
    t.commit_all();
    t.read(a);
    t.pass(100);
    t.send(a, "BLPOP l 0\n");
    t.send(b, "EXISTS l\n");
    assert_eq!(t.read(b), "");
    t.commit_all();
    assert_eq!((t.read(a), t.read(b)), ("".into(), ":0\n".into()));
}

#[test]
fn a_write_is_answered_when_it_is_committed() {
    let mut t = Test::new(true);
    let a = t.connect();
    t.send(a, "SET k v\n");
    assert_eq!(t.read(a), "");
    assert_eq!(t.ex.core.held_replies(), 1);
    t.commit_all();
    assert_eq!(t.read(a), "+OK\n");
}

/// Tracking of uncommitted keys must not grow quadratically with the size of a transaction or
/// script.
#[test]
fn each_key_of_a_unit_is_noted_once() {
    const COUNT: usize = 300;
    let mut t = Test::new(true);
    let (a, b) = (t.connect(), t.connect());
    let lines: String = (0..COUNT).map(|n| format!("SET k{n} v\n")).collect();
    t.send(a, &format!("MULTI\n{lines}EXEC\n"));
    assert_eq!(t.ex.core.shard.gate.notes(), COUNT);
    t.send(b, "GET k0\n");
    assert_eq!(t.read(b), "", "it depends on the transaction");
    t.commit_all();
    assert_eq!(t.read(b), "$1\nv\n");
    assert_eq!(t.ex.core.shard.gate.notes(), 0);

    let script = format!("for i = 1, {COUNT} do redis.call('SET', 's' .. i, 1) end");
    t.send(a, &format!("EVAL \"{script}\" 0\n"));
    assert_eq!(t.ex.core.shard.gate.notes(), COUNT);
    t.send(b, "GET s1\n");
    assert_eq!(t.read(b), "", "it depends on the script");
    t.commit_all();
    assert_eq!(t.read(b), "$1\n1\n");
}

#[test]
fn writes_of_one_turn_form_one_entry() {
    let mut t = Test::new(true);
    let (a, b) = (t.connect(), t.connect());
    t.ex.begin_turn(t.now);
    t.ex.on_bytes(a, b"SET x 1\r\n");
    t.ex.on_bytes(b, b"SET y 2\r\n");
    t.ex.end_turn();
    let entries = t.entries();
    assert_eq!(entries.len(), 1);
    assert!(entries[0].contains("x") && entries[0].contains("y"));
}

#[test]
fn many_large_writes_of_one_turn_are_several_entries() {
    let mut t = Test::new(true);
    let a = t.connect();
    let value = "v".repeat(3 << 20);
    let set = format!("*3\n$3\nSET\n$1\nk\n${}\n{value}\n", value.len());
    t.send(a, &set.repeat(10));
    let entries: Vec<usize> = t.entries().iter().map(String::len).collect();
    assert_eq!(entries.len(), 10, "{entries:?}");
    t.commit_all();
    assert_eq!(t.read(a), "+OK\n".repeat(10));
}

#[test]
fn a_write_that_no_entry_can_hold_is_refused_before_it_is_executed() {
    let mut t = Test::new(true);
    let a = t.connect();
    t.journal().entry_bytes_max = Some(200);
    let (long, short) = ("v".repeat(200), "v".repeat(60));
    let refusal = "The write is too large as long as this shard has a member of an older version\n";
    t.send(a, &format!("SET k {long}\n"));
    assert_eq!(t.read(a), format!("-ERR {refusal}"));
    t.send(a, &format!("GET k{long}\nGET k\n"));
    assert_eq!(t.read(a), "$-1\n$-1\n");
    t.send(a, &format!("MULTI\nSET a {short}\nSET b {short}\nEXEC\n"));
    assert_eq!(
        t.read(a),
        format!("+OK\n+QUEUED\n+QUEUED\n-EXECABORT Transaction discarded because of: {refusal}")
    );
    assert!(t.entries().is_empty());
    t.send(a, &format!("SET k {short}\n"));
    t.commit_all();
    assert_eq!(t.read(a), "+OK\n");
}

#[test]
fn reads_wait_only_for_what_they_show() {
    let mut t = Test::new(true);
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "SET k v\n");
    t.send(b, "GET other\n");
    assert_eq!(t.read(b), "$-1\n");
    t.send(b, "GET k\nPING\n");
    assert_eq!(
        t.read(b),
        "",
        "neither the read nor what follows it may overtake the commit"
    );
    t.send(b, "DBSIZE\n");
    t.commit_all();
    assert_eq!(t.read(b), "$1\nv\n+PONG\n:1\n");
    t.send(b, "DBSIZE\n");
    assert_eq!(t.read(b), ":1\n");
}

#[test]
fn a_transaction_is_answered_as_a_whole() {
    let mut t = Test::new(true);
    let a = t.connect();
    t.send(a, "MULTI\nGET k\nSET k v\nINCR n\n");
    assert_eq!(t.read(a), "+OK\n+QUEUED\n+QUEUED\n+QUEUED\n");
    t.send(a, "EXEC\n");
    assert_eq!(t.read(a), "");
    let entries = t.entries();
    assert!(entries[0].contains("MULTI") && entries[0].contains("EXEC"));
    let b = t.connect();
    t.send(b, "GET n\n");
    assert_eq!(t.read(b), "");
    t.commit_all();
    assert_eq!(t.read(a), "*3\n$-1\n+OK\n:1\n");
    assert_eq!(t.read(b), "$1\n1\n");
}

#[test]
fn without_a_lease_no_read_is_answered() {
    let mut t = Test::new(true);
    let a = t.connect();
    t.lease.store(false, Ordering::Relaxed);
    t.send(a, "GET k\n");
    assert_eq!(t.read(a), "");
    t.send(a, "PING\n");
    assert_eq!(t.read(a), "");
    t.lease.store(true, Ordering::Relaxed);
    t.pass(1);
    assert_eq!(t.read(a), "$-1\n+PONG\n");
}

/// The timeout reply of a blocking command is held like a read, because it states that the key is
/// empty.
#[test]
fn a_wait_for_a_key_ends_like_a_read() {
    let mut t = Test::new(true);
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "BLPOP list 0.1\n");
    t.lease.store(false, Ordering::Relaxed);
    t.pass(150);
    assert_eq!(t.read(a), "", "another primary may have served the key");
    t.lease.store(true, Ordering::Relaxed);
    t.pass(1);
    assert_eq!(t.read(a), "*-1\n");
    t.send(a, "BLPOP list 0.1\n");
    t.send(b, "SET other 1\n");
    t.pass(150);
    assert_eq!(t.read(a), "", "it may be empty by what is not committed");
    t.commit_all();
    assert_eq!(t.read(a), "*-1\n");
}

/// `WAIT` must never count a lost write as replicated, although its log position is reused.
#[test]
fn a_lost_write_has_no_copies() {
    let mut t = Test::new(true);
    let id = t.connect();
    t.send(id, "CLIENT DURABILITY async\nSET k v\n");
    assert_eq!(t.read(id), "+OK\n+OK\n");
    crate::durability::fail_held_writes(&mut t.ex);
    assert_eq!(t.ex.core.conns[id].last_write, JournalPos(u64::MAX));
}

/// A primary that has lost its quorum eventually fails its blocked and paused clients. The quorum
/// may long since have elected another primary, which serves the key.
#[test]
fn nobody_waits_for_ever_at_a_primary_without_its_quorum() {
    let mut t = Test::new(true);
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "BLPOP list 0\n");
    t.lease.store(false, Ordering::Relaxed);
    for _ in 0..9 {
        t.pass(100);
    }
    t.lease.store(true, Ordering::Relaxed);
    t.pass(100);
    t.lease.store(false, Ordering::Relaxed);
    t.ex.core.shard.served.pause((0..=SLOTS - 1).collect());
    t.send(b, "SET k v\n");
    for _ in 0..9 {
        t.pass(100);
    }
    assert_eq!((t.read(a), t.read(b)), ("".into(), "".into()));
    t.pass(100);
    t.pass(100);
    let silent = "-CLUSTERDOWN The quorum of this shard does not answer\n";
    assert_eq!((t.read(a), t.read(b)), (silent.into(), silent.into()));
    t.lease.store(true, Ordering::Relaxed);
    t.pass(100);
    t.send(a, "BLPOP list 0\n");
    t.pass(100);
    assert_eq!(t.read(a), "");
}

/// Checks that new writes are refused once the quorum has been silent for `durability-timeout`.
/// Otherwise the write would get `-UNCERTAIN`, and its outcome would be unknown.
#[test]
fn no_write_is_executed_once_the_quorum_has_been_silent_for_long() {
    let directives = [("durability", "quorum"), ("durability-timeout", "3000")];
    let mut t = Test::with(true, &directives);
    let (early, late, a, b) = (t.connect(), t.connect(), t.connect(), t.connect());
    t.send(b, "MULTI\nSET k 1\n");
    assert_eq!(t.read(b), "+OK\n+QUEUED\n");
    t.lease.store(false, Ordering::Relaxed);
    t.pass(100);
    t.send(early, "SET early 1\n");
    for _ in 0..29 {
        t.pass(100);
    }
    t.send(late, "SET late 1\n");
    assert_eq!(t.entries().len(), 2, "the quorum may answer in time");
    t.pass(100);
    assert!(t.read(early).starts_with("-UNCERTAIN"));
    assert_eq!(t.read(late), "", "it has been executed, and waits as ever");

    let refused = NO_QUORUM.replace('\r', "");
    let script = "EVAL \"return redis.call('SET', KEYS[1], 1)\" 1 k\n";
    t.send(a, &format!("SET k 1\nSPOP s\nBLPOP l 0\n{script}"));
    assert_eq!(t.read(a), refused.repeat(4));
    t.send(a, "MULTI\nSET k 1\nEXEC\n");
    let aborted = "-EXECABORT Transaction discarded because of previous errors.\n";
    assert_eq!(t.read(a), format!("+OK\n{refused}{aborted}"));
    // A transaction that was queued earlier is rejected as a whole.
    t.send(b, "EXEC\nEXEC\n");
    assert_eq!(t.read(b), format!("{refused}-ERR EXEC without MULTI\n"));
    assert!(t.entries().is_empty());
    t.send(a, "GET k\n");
    assert_eq!(t.read(a), NO_QUORUM_READ.replace('\r', ""));
    t.send(a, "INFO errorstats\nINFO commandstats\n");
    let info = t.read(a);
    assert!(info.contains("errorstat_CLUSTERDOWN:count=7\n"), "{info}");
    let sets = info.lines().find(|line| line.starts_with("cmdstat_set:"));
    assert!(
        sets.is_some_and(|line| line.contains("rejected_calls=2,")),
        "{info}"
    );

    t.send(a, "CLIENT DURABILITY async\nSET k 1\n");
    assert_eq!(t.read(a), "+OK\n+OK\n", "it waits for no quorum");
    // The first write after the lease returns is accepted, without waiting for a timer or a commit
    // to reveal that the quorum is back.
    t.lease.store(true, Ordering::Relaxed);
    t.send(b, "SET k 2\n");
    t.commit_all();
    assert_eq!(t.read(b), "+OK\n");
}

/// Writers are throttled while the quorum is slow. Without backpressure, their writes and all later
/// ones would time out before being committed.
#[test]
fn slow_quorum_applies_backpressure_to_writers() {
    let mut t = Test::with(true, &[("durability", "quorum")]);
    let (a, b) = (t.connect(), t.connect());
    let value = "v".repeat(50_000);
    let mut ends = Vec::new();
    let mut write = |t: &mut Test, count: usize| {
        for _ in 0..count {
            t.send(a, &format!("SET k {value}\n"));
            ends.push(t.ex.core.shard.journal.position());
        }
        ends.clone()
    };
    // Make the quorum look slow. The first write commits immediately. The write `timed` is then
    // queued behind two megabytes of other writes, and takes two seconds to commit.
    let first = write(&mut t, 41)[0];
    t.commit(first);
    let timed = write(&mut t, 1)[41];
    write(&mut t, 10);
    t.send(b, "SET early 1\n");
    t.pass(2000);
    t.commit(timed);
    write(&mut t, 60);
    let executed = t.journal().entries.len();
    assert!(executed < 100, "some are held back");
    t.send(b, "SET late 1\nGET late\n");
    assert_eq!(t.journal().entries.len(), executed);
    for _ in 0..10 {
        t.commit_all();
        t.pass(1);
    }
    assert_eq!(t.read(b), "+OK\n+OK\n$1\n1\n", "nobody is refused");
}

/// New writes are refused once nothing has been committed for long, as when the other members
/// respond to heartbeats but their disks hang.
#[test]
fn no_write_is_executed_once_nothing_has_been_committed_for_long() {
    let mut t = Test::with(true, &[("durability", "quorum")]);
    let (a, b) = (t.connect(), t.connect());
    t.pass(60_000);
    t.send(a, "SET early 1\n");
    t.send(b, "SET soon 1\n");
    for _ in 0..50 {
        t.pass(100);
    }
    assert!(t.read(a).starts_with("-UNCERTAIN"));
    assert!(t.read(b).starts_with("-UNCERTAIN"));
    t.send(b, "SET late 1\nGET other\n");
    assert_eq!(t.read(b), NO_QUORUM.replace('\r', "") + "$-1\n");
    t.commit_all();
    t.send(b, "SET late 1\n");
    t.commit_all();
    assert_eq!(t.read(b), "+OK\n");
}

/// A short silence of the quorum must not cause writes to be refused. Process pauses and elections
/// end within that time, after which the write commits.
#[test]
fn a_short_silence_of_the_quorum_refuses_no_write() {
    let mut t = Test::with(true, &[("durability-timeout", "500")]);
    let a = t.connect();
    t.lease.store(false, Ordering::Relaxed);
    let write_after_a_while = |t: &mut Test| {
        for _ in 0..20 {
            t.pass(100);
        }
        t.send(a, "SET k v\n");
        t.commit_all();
        assert_eq!(t.read(a), "+OK\n");
    };
    write_after_a_while(&mut t);
    // The commit counts as contact with the quorum, and resets the timer.
    write_after_a_while(&mut t);
    for _ in 0..20 {
        t.pass(100);
    }
    t.ex.on_role(ShardRole::Replica, 2);
    t.ex.on_role(ShardRole::Primary, 3);
    write_after_a_while(&mut t);
}

/// A quorum whose responses take longer than a lease does not count as silent, so writes still
/// commit.
#[test]
fn a_quorum_that_answers_late_is_not_silent() {
    let mut t = Test::with(true, &[("durability-timeout", "2000")]);
    let a = t.connect();
    t.lease.store(false, Ordering::Relaxed);
    for ms in 1..=50 {
        let answered = Moment::default().after(Duration::from_millis(ms));
        t.journal().followed_since = Some(answered);
        t.pass(100);
    }
    t.send(a, "SET k v\n");
    t.commit_all();
    assert_eq!(t.read(a), "+OK\n");
}

/// With `durability-reads quorum`, a read ignores the lease and waits for a confirmation round that
/// started after it. Concurrent reads share a round.
#[test]
fn reads_share_a_round_of_confirmations() {
    let mut t = Test::new(true);
    t.ex.core.settings.reads_ask_quorum = true;
    let (a, b, c) = (t.connect(), t.connect(), t.connect());
    t.send(a, "GET k\n");
    t.send(b, "GET k\n");
    t.send(c, "PING\n");
    assert_eq!((t.read(a), t.read(b)), ("".into(), "".into()));
    assert_eq!(t.read(c), "+PONG\n", "what reads nothing waits for nothing");
    assert_eq!(t.journal().rounds, (1, 0), "one at a time");
    t.journal().rounds.1 = 1;
    t.pass(1);
    assert_eq!(t.read(a), "$-1\n");
    assert_eq!(t.read(b), "", "it came after the round had begun");
    assert_eq!(t.journal().rounds, (2, 1));
    t.journal().rounds.1 = 2;
    t.pass(1);
    assert_eq!(t.read(b), "$-1\n");
    t.pass(1);
    assert_eq!(t.journal().rounds, (2, 2), "nobody waits, nobody is asked");
    // If the node loses leadership during a confirmation round, the read fails even though the
    // round completes.
    t.send(a, "GET k\n");
    t.ex.on_role(ShardRole::Replica, 2);
    t.journal().rounds.1 = 3;
    t.pass(1);
    assert!(t.read(a).starts_with("-CLUSTERDOWN"));
}

/// Without a valid lease, a read waits until a quorum confirms the leader, instead of failing. This
/// keeps reads working on a network so slow that each lease expires before the responses that would
/// grant it arrive.
#[test]
fn without_a_lease_reads_wait_for_the_next_answer_of_the_quorum() {
    let mut t = Test::new(true);
    let (a, b) = (t.connect(), t.connect());
    t.lease.store(false, Ordering::Relaxed);
    t.send(a, "GET k\n");
    t.send(b, "GET k\n");
    assert_eq!((t.read(a), t.read(b)), ("".into(), "".into()));
    assert_eq!(t.journal().rounds, (1, 0), "the quorum is asked");
    t.journal().rounds.1 = 1;
    t.pass(1);
    assert_eq!(t.read(a), "$-1\n");
    assert_eq!(t.read(b), "", "it came after the round had begun");
    t.journal().rounds.1 = 2;
    t.pass(1);
    assert_eq!(t.read(b), "$-1\n");
    t.lease.store(true, Ordering::Relaxed);
    t.send(a, "GET k\n");
    assert_eq!(t.read(a), "$-1\n");
    assert_eq!(t.journal().rounds, (2, 2), "nobody is asked");
}

#[test]
fn losing_leadership_fails_reads_and_keeps_writes_waiting() {
    let mut t = Test::new(true);
    let (a, b) = (t.connect(), t.connect());
    t.send(a, "SET k v\n");
    t.send(b, "GET k\n");
    t.ex.on_role(ShardRole::Replica, 2);
    assert!(t.read(b).starts_with("-CLUSTERDOWN"));
    assert_eq!(t.read(a), "");
    // The next leader had the entry, so the write is committed.
    t.commit_all();
    assert_eq!(t.read(a), "+OK\n");
    t.send(a, "SET k w\n");
    assert!(t.read(a).starts_with("-CLUSTERDOWN"));
}

#[test]
fn a_new_term_never_confirms_an_old_write() {
    let mut t = Test::new(true);
    let a = t.connect();
    t.send(a, "SET k v\n");
    t.ex.on_role(ShardRole::Replica, 2);
    t.ex.on_role(ShardRole::Primary, 3);
    assert!(t.read(a).starts_with("-UNCERTAIN"));
    t.commit_all();
    assert_eq!(t.read(a), "");
}

#[test]
fn a_write_that_is_not_confirmed_in_time_is_uncertain() {
    let mut t = Test::new(true);
    let a = t.connect();
    t.send(a, "SET k v\nGET k\n");
    t.pass(900);
    assert_eq!(t.read(a), "");
    t.pass(200);
    let text = t.read(a);
    assert!(text.starts_with("-UNCERTAIN"), "{text}");
    assert!(
        text.lines().nth(1).unwrap().starts_with("-CLUSTERDOWN"),
        "{text}"
    );
}

#[test]
fn an_expired_key_found_by_a_read_is_a_write() {
    let mut t = Test::new(true);
    let a = t.connect();
    t.ex.core.switches.active_expire = false;
    t.send(a, "SET k v PX 10\n");
    t.commit_all();
    t.read(a);
    t.entries();
    t.pass(20);
    t.send(a, "GET k\n");
    assert_eq!(t.read(a), "");
    assert_eq!(t.entries().len(), 1);
    t.commit_all();
    assert_eq!(t.read(a), "$-1\n");
}

#[test]
fn a_connection_may_choose_not_to_wait() {
    let mut t = Test::new(true);
    t.ex.core.settings.mode = NodeMode::DurableStandalone;
    let a = t.connect();
    t.send(a, "CLIENT DURABILITY async\nSET k v\nGET k\n");
    assert_eq!(t.read(a), "+OK\n+OK\n$1\nv\n");
    t.send(a, "CLIENT DURABILITY quorum\nSET k w\n");
    assert_eq!(t.read(a), "+OK\n");
    t.commit_all();
    assert_eq!(t.read(a), "+OK\n");
}

/// `min-replicas-to-write` also applies to a durable shard. A quorum does not imply that any
/// replica is up, because it may consist of only this node and a witness, which votes but serves no
/// keys.
#[test]
fn min_replicas_to_write_applies_to_a_durable_shard() {
    let mut t = Test::with(true, &[("durability", "quorum")]);
    let a = t.connect();
    t.send(a, "CONFIG SET min-replicas-to-write 1\nSET k v\n");
    let refused = "-NOREPLICAS Not enough good replicas to write.\n";
    assert_eq!(t.read(a), format!("+OK\n{refused}"));
    let replica = |silent_s| ReplicaView {
        node: NodeId([2; 20]),
        acked: Some(JournalPos(0)),
        silent: Duration::from_secs(silent_s),
    };
    for (silent_s, good) in [(11, 0), (1, 1)] {
        t.journal().replicas = vec![replica(silent_s)];
        t.pass(100);
        t.send(a, "INFO replication\n");
        let figure = format!("\nmin_slaves_good_slaves:{good}\n");
        assert!(t.read(a).contains(&figure));
    }
    t.send(a, "SET k v\n");
    t.commit_all();
    assert_eq!(t.read(a), "+OK\n");
}

/// A new leader must count its replicas for `min-replicas-to-write` right away, because clients
/// that waited for the election resume immediately.
#[test]
fn new_leader_counts_its_replicas_immediately() {
    let directives = [("durability", "quorum"), ("min-replicas-to-write", "1")];
    let mut t = Test::with(true, &directives);
    let a = t.connect();
    t.ex.on_role(ShardRole::Replica, 1);
    t.pass(100);
    t.journal().replicas = vec![ReplicaView {
        node: NodeId([2; 20]),
        acked: Some(JournalPos(0)),
        silent: Duration::ZERO,
    }];
    t.ex.on_role(ShardRole::Primary, 2);
    t.send(a, "SET k v\n");
    t.commit_all();
    assert_eq!(t.read(a), "+OK\n");
}

/// A node that replays its log reports `loading:1` and answers `LASTSAVE`. Clients check `loading`
/// before sending commands, and backup scripts compare `LASTSAVE`.
#[test]
fn replaying_node_reports_loading() {
    let mut t = Test::with(false, &[("durability", "quorum")]);
    let a = t.connect();
    t.send(a, "GET k\nPING\nLASTSAVE\n");
    let loading = "-LOADING Valkey is loading the dataset in memory\n";
    assert_eq!(t.read(a), format!("{loading}{loading}:1000\n"));
    t.send(a, "INFO persistence\n");
    assert!(t.read(a).contains("\nloading:1\n"));
}

/// A node must detect that its shard has keys in databases beyond its own `databases` limit.
/// Clients would consider those keys lost.
#[test]
fn a_node_with_fewer_databases_than_its_shard_notices() {
    let mut t = Test::with(true, &[("durability", "quorum"), ("databases", "2")]);
    let mut effects = Vec::new();
    for (db, unseen) in [("1", None), ("2", Some(2)), ("4", Some(4))] {
        write::command(&mut effects, &["SELECT", db]);
        write::command(&mut effects, &["SET", "k", "v"]);
        let applied =
            t.ex.core
                .engine
                .apply(&effects, &mut ApplyState::default(), 0);
        assert_eq!((applied, t.ex.core.unseen_database()), (Ok(()), unseen));
    }
}
