//! Tests of [`crate::durability::large_writes`], with a log whose commits the test controls. A
//! large write's arguments are logged in parts before the command is executed.

use super::Test;
use crate::connection::{Close, ConnId};
use crate::journal::AnyJournal;
use crate::journal::{Journal, JournalPos};
use bytes::Bytes;
use holdfast_engine::Engine;
use holdfast_ids::ShardRole;
use holdfast_shard::entry::Level;
use holdfast_shard::unit::{Piece, Span, assemble};
use std::any::Any;
use std::collections::BTreeMap;

/// A mock journal that, like the real Raft-backed one, can log a large write in several parts. The
/// parts of one write form a "unit".
#[derive(Default)]
pub(crate) struct UnitJournal {
    position: JournalPos,
    pub durable: JournalPos,
    next: u64,
    parts: BTreeMap<u64, Vec<Bytes>>,
    /// Uncommitted parts, as pairs of unit id and length.
    pub proposed: Vec<(u64, usize)>,
    /// Each entry's effects, and how many of their bytes it stores inline.
    pub entries: Vec<(Vec<u8>, usize)>,
    pub in_flight: usize,
    aborted: Vec<u64>,
}

impl Journal for UnitJournal {
    fn append(&mut self, effects: &[u8]) -> JournalPos {
        self.position.0 += effects.len() as u64;
        self.entries.push((effects.to_vec(), effects.len()));
        self.position
    }

    fn position(&self) -> JournalPos {
        self.position
    }

    fn durable(&self) -> JournalPos {
        self.durable
    }

    fn in_flight(&self) -> usize {
        self.in_flight
    }

    fn wants_effects(&self) -> bool {
        true
    }

    fn gates_replies(&self) -> bool {
        true
    }

    fn lease_valid(&self) -> bool {
        true
    }

    fn level(&self) -> Option<Level> {
        Some(Level::NEWEST)
    }

    fn begin_unit(&mut self) -> Option<u64> {
        self.next += 1;
        Some(self.next)
    }

    fn append_part(&mut self, unit: u64, content: Vec<u8>) -> bool {
        self.proposed.push((unit, content.len()));
        self.parts.entry(unit).or_default().push(content.into());
        true
    }

    fn append_unit(&mut self, unit: u64, effects: &[u8], spans: Vec<Span>) -> JournalPos {
        let mut literal = 0;
        let mut piece = |span| match span {
            Span::Literal(range) => {
                let bytes = Bytes::copy_from_slice(&effects[range]);
                literal += bytes.len();
                Piece::Literal(bytes)
            }
            Span::Logged { from, len } => Piece::Logged { from, len },
        };
        let pieces: Vec<Piece> = spans.into_iter().map(&mut piece).collect();
        let parts = self.parts.remove(&unit).expect("an open unit");
        let effects = assemble(&pieces, parts).expect("all of it was logged");
        self.position.0 += effects.len() as u64;
        self.entries.push((effects.to_vec(), literal));
        self.position
    }

    fn abort_unit(&mut self, unit: u64) {
        self.parts.remove(&unit);
        self.aborted.push(unit);
    }
}

fn gated() -> Test {
    let mut t = Test::new(false);
    t.ex.set_journal(AnyJournal::Mock(Box::<UnitJournal>::default()));
    t.ex.on_role(ShardRole::Primary, 1);
    t
}

pub(crate) fn journal(t: &mut Test) -> &mut UnitJournal {
    let journal: &mut dyn Any = &mut *t.ex.core.shard.journal;
    journal.downcast_mut().expect("this journal")
}

/// Commits all proposed parts, and returns their total size.
fn commit_parts(t: &mut Test) -> usize {
    let parts = std::mem::take(&mut journal(t).proposed);
    t.ex.begin_turn(t.now);
    crate::durability::on_parts_logged(&mut t.ex, &parts);
    t.ex.end_turn();
    parts.iter().map(|(_, len)| len).sum()
}

pub(super) fn commit_all_parts(t: &mut Test) {
    while commit_parts(t) > 0 {}
}

fn set(key: &str, mib: usize) -> String {
    let value = "v".repeat(mib << 20);
    format!(
        "*3\n$3\nSET\n${}\n{key}\n${}\n{value}\n",
        key.len(),
        value.len()
    )
}

fn strlen(t: &mut Test, id: ConnId, key: &str) -> String {
    t.send(id, &format!("STRLEN {key}\n"));
    t.commit_all();
    t.read(id)
}

#[test]
fn large_write_is_executed_once_its_arguments_are_logged() {
    let mut t = gated();
    let (a, b) = (t.connect(), t.connect());
    t.send(a, &(set("k", 9) + "GET other\n"));
    let first: usize = journal(&mut t).proposed.iter().map(|(_, len)| len).sum();
    assert!(
        (4 << 20..5 << 20).contains(&first),
        "{first} bytes in flight"
    );
    assert_eq!(strlen(&mut t, b, "k"), ":0\n", "not executed yet");
    t.send(b, "SET small 1\n");
    t.commit_all();
    assert_eq!(t.read(b), "+OK\n", "others go on");
    commit_all_parts(&mut t);
    assert_eq!(t.read(a), "", "its entry is not committed");
    t.commit_all();
    assert_eq!(t.read(a), "+OK\n$-1\n");
    assert_eq!(strlen(&mut t, b, "k"), format!(":{}\n", 9 << 20));
    let (effects, repeated) = journal(&mut t).entries.pop().expect("its entry");
    assert!(effects.len() > 9 << 20 && repeated < 100, "{repeated}");
}

/// A large write must complete even if other, shorter multi-part writes keep arriving. While it is
/// unfinished, the log cannot be compacted past its first part.
#[test]
fn a_long_write_ends_though_shorter_ones_keep_coming() {
    let mut t = gated();
    let a = t.connect();
    t.send(a, &set("long", 9));
    for _ in 0..6 {
        let b = t.connect();
        t.send(b, &set("short", 5));
        commit_parts(&mut t);
    }
    t.commit_all();
    assert_eq!(t.read(a), "+OK\n");
}

#[test]
fn a_large_transaction_is_one_unit() {
    let mut t = gated();
    let (a, b) = (t.connect(), t.connect());
    t.send(
        a,
        &format!("MULTI\n{}INCR n\n{}EXEC\nPING\n", set("k", 2), set("l", 2)),
    );
    t.send(b, "INCR n\n");
    t.commit_all();
    assert_eq!(t.read(b), ":1\n");
    assert_eq!(t.read(a), "+OK\n+QUEUED\n+QUEUED\n+QUEUED\n");
    commit_all_parts(&mut t);
    t.commit_all();
    assert_eq!(t.read(a), "*3\n+OK\n:2\n+OK\n+PONG\n");
    let (effects, repeated) = journal(&mut t).entries.pop().expect("its entry");
    assert!(effects.len() > 4 << 20 && repeated < 200, "{repeated}");
}

/// A long script must still be run in time slices when it is inside a large transaction. Otherwise
/// an endless script could not be killed, and a client that retried it would stall one leader after
/// another.
#[test]
fn a_script_in_a_large_transaction_is_suspended() {
    let mut t = gated();
    t.slice_scripts();
    let a = t.connect();
    let script = "for i = 1, 1000000 do end return redis.call('INCR', KEYS[1])";
    let eval = format!("EVAL \"{script}\" 1 n\n");
    t.send(a, &format!("MULTI\n{}{eval}EXEC\n", set("k", 2)));
    assert!(t.ex.scripts.is_paused());
    t.finish_scripts();
    t.commit_all();
    assert_eq!(t.read(a), "+OK\n+QUEUED\n+QUEUED\n*2\n+OK\n:1\n");
    assert_eq!(journal(&mut t).entries.len(), 1, "it is one unit");
}

/// A large write serves a client that is blocked on its key. That client's effects are in the same
/// entry, directly after the large argument.
#[test]
fn blocked_client_is_served_after_a_large_write() {
    let mut t = gated();
    let (a, b) = (t.connect(), t.connect());
    t.send(b, "XGROUP CREATE s g $ MKSTREAM\n");
    t.send(b, "XREADGROUP GROUP g c BLOCK 0 STREAMS s >\n");
    t.commit_all();
    assert_eq!(t.read(b), "+OK\n");
    let word = "v".repeat(2 << 20);
    let add = format!("*5\n$4\nXADD\n$1\ns\n$3\n1-1\n$1\nf\n$2097152\n{word}\n");
    t.send(a, &add);
    commit_all_parts(&mut t);
    t.commit_all();
    assert_eq!(t.read(a), "$3\n1-1\n");
    assert!(t.read(b).ends_with(&format!("{word}\n")));
    let (effects, repeated) = journal(&mut t).entries.pop().expect("its entry");
    assert_eq!(Engine::check_effects(&effects), Ok(()));
    let has = |word: &[u8]| effects.windows(word.len()).any(|part| part == word);
    assert!(has(b"XADD") && has(b"XCLAIM"));
    assert!(repeated < 500, "{repeated}");
}

/// Serving many unblocked clients takes several event loop iterations. If a large write finishes
/// logging its arguments in the meantime, it must not execute until all those clients have been
/// served.
#[test]
fn blocked_clients_are_served_before_a_later_large_write() {
    let mut t = gated();
    let ids: Vec<ConnId> = (0..1000).map(|_| t.connect()).collect();
    ids.iter().for_each(|id| t.send(*id, "BLPOP k 0\n"));
    let (a, b) = (t.connect(), t.connect());
    t.send(a, &format!("MULTI\n{}DEL k\nEXEC\n", set("big", 2)));
    t.send(b, &format!("RPUSH k{}\n", " x".repeat(1000)));
    commit_parts(&mut t);
    (0..10).for_each(|_| t.pass(0));
    t.commit_all();
    assert!(t.read(ids[999]).ends_with("x\n"));
    assert!(t.read(a).ends_with(":0\n"));
}

/// A large write whose arguments are already logged must execute before a script that is also
/// waiting to run. Otherwise the write would have to wait for the script, and all its arguments
/// would be logged again.
#[test]
fn a_logged_write_is_executed_before_scripts_that_have_waited() {
    let mut t = gated();
    t.slice_scripts();
    let ids: Vec<ConnId> = (0..1000).map(|_| t.connect()).collect();
    ids.iter().for_each(|id| t.send(*id, "BLPOP k 0\n"));
    let (a, b, c) = (t.connect(), t.connect(), t.connect());
    t.send(a, &set("big", 2));
    t.send(b, &format!("RPUSH k{}\n", " x".repeat(1000)));
    t.send(c, "EVAL \"for i = 1, 1000000 do end\" 0\n");
    assert!(!t.ex.scripts.is_paused(), "it waits");
    commit_parts(&mut t);
    while t.ex.blocked.is_serving() {
        t.pass(0);
    }
    assert!(t.ex.scripts.is_paused());
    assert!(journal(&mut t).aborted.is_empty());
    t.finish_scripts();
    t.commit_all();
    assert_eq!(t.read(a), "+OK\n");
}

#[test]
fn write_without_effects_aborts_its_unit() {
    let mut t = gated();
    let a = t.connect();
    t.send(a, "SET k v\n");
    t.commit_all();
    t.send(a, &set("k", 2).replace("*3\n$3\nSET\n", "*3\n$5\nSETNX\n"));
    commit_all_parts(&mut t);
    t.commit_all();
    assert_eq!(t.read(a), "+OK\n:0\n");
    assert_eq!(journal(&mut t).aborted, [1]);
    assert!(journal(&mut t).parts.is_empty());
}

#[test]
fn disconnect_aborts_a_large_write() {
    let mut t = gated();
    let (a, b, c) = (t.connect(), t.connect(), t.connect());
    t.send(a, &set("k", 9));
    t.send(b, &set("l", 2));
    t.ex.on_closed(a);
    assert_eq!(journal(&mut t).aborted, [1]);
    commit_all_parts(&mut t);
    t.commit_all();
    assert_eq!(t.read(b), "+OK\n");
    assert_eq!(strlen(&mut t, c, "k"), ":0\n");
    // A client that is being closed does not write either.
    t.send(b, &set("m", 2));
    t.ex.core.close_client(b, Close::AfterReplies);
    commit_all_parts(&mut t);
    assert_eq!(strlen(&mut t, c, "m"), ":0\n");
}

#[test]
fn quorum_timeout_fails_a_large_write_without_executing_it() {
    let mut t = gated();
    let (a, b) = (t.connect(), t.connect());
    t.send(a, &(set("k", 9) + "PING\n"));
    t.pass(900);
    commit_parts(&mut t);
    // A part was committed, which restarted the timeout.
    t.pass(900);
    assert_eq!(t.read(a), "");
    t.pass(200);
    assert_eq!(
        t.read(a),
        "-CLUSTERDOWN The quorum of this shard does not answer; the write was not executed\n+PONG\n"
    );
    assert_eq!(strlen(&mut t, b, "k"), ":0\n");
}

/// Writes normally wait while too much of the log is uncommitted. A large write whose arguments are
/// already logged is exempt. Otherwise its arguments would be logged again and again, for as long
/// as other clients write faster than the quorum commits.
#[test]
fn logged_large_write_is_exempt_from_backpressure() {
    let mut t = gated();
    let (a, b) = (t.connect(), t.connect());
    t.send(a, &set("k", 2));
    // Simulate a large backlog from other clients.
    journal(&mut t).position.0 += 200 << 20;
    t.send(b, "SET small 1\n");
    commit_all_parts(&mut t);
    assert!(journal(&mut t).aborted.is_empty());
    assert_eq!(journal(&mut t).entries.len(), 1, "the other one waits");
    t.commit_all();
    assert_eq!(t.read(a), "+OK\n");
    t.pass(0);
    t.commit_all();
    assert_eq!(t.read(b), "+OK\n");
}

/// A large write that times out sends no error under `CLIENT REPLY OFF` or `SKIP`. The client would
/// mistake the error for the reply to a later command.
#[test]
fn quorum_timeout_respects_client_reply_off() {
    for mode in ["OFF", "SKIP"] {
        let mut t = gated();
        let a = t.connect();
        t.send(a, &(format!("CLIENT REPLY {mode}\n") + &set("k", 2)));
        t.pass(1100);
        assert!(t.ex.core.conns[a].is_ready());
        assert_eq!(t.read(a), "", "{mode}");
        t.send(a, "CLIENT REPLY ON\n");
        assert_eq!(t.read(a), "+OK\n", "{mode}");
    }
}

/// A large write that fails before it is logged must leave the client's `WATCH` in place, because
/// the watched keys may have changed.
#[test]
fn a_write_that_was_not_logged_ends_no_watch() {
    let mut t = gated();
    let (a, b) = (t.connect(), t.connect());
    t.send(a, &("WATCH w\n".to_owned() + &set("k", 2)));
    t.send(b, "SET w 1\n");
    t.pass(1100);
    assert!(t.read(a).starts_with("+OK\n-CLUSTERDOWN "));
    t.send(a, "MULTI\nSET w 2\nEXEC\n");
    assert_eq!(t.read(a), "+OK\n+QUEUED\n*-1\n");
}

#[test]
fn leadership_loss_fails_a_large_write_without_executing_it() {
    let mut t = gated();
    let a = t.connect();
    t.send(a, &set("k", 9));
    crate::durability::restart_large_writes(&mut t.ex);
    t.ex.on_role(ShardRole::Replica, 2);
    t.pass(1);
    let reply = t.read(a);
    assert!(
        reply.starts_with("-CLUSTERDOWN This node does not lead"),
        "{reply}"
    );
    assert!(journal(&mut t).entries.is_empty());
}

#[test]
fn an_abandoned_large_write_precedes_a_later_small_one() {
    for node in [0, 1] {
        let mut server = super::durable_server::Server::starting();
        let journal = AnyJournal::Mock(Box::<UnitJournal>::default());
        server.nodes[0].t.ex.set_journal(journal);
        server.elect(0);
        server.run();
        let [first, later] = [(); 2].map(|()| server.connect(node));
        server.send(first, &set("k", 1));
        server.run();
        server.nodes[node].t.ex.on_input_over(first.1);
        server.say(later, "SET k new");
        assert_eq!(server.say_at(node, "SET other 1"), "+OK");
        assert!(commit_parts(&mut server.nodes[0].t) > 1 << 20);
        server.wait(20);
        assert_eq!(server.say_at(0, "STRLEN k"), ":3", "{node}");
        assert_eq!(server.output(later), "+OK");
    }
}
