//! Tests of reads at a replica. The test decides when each node applies an entry.

use super::durable_server::{PROXY, Server, name};
use crate::connection::ConnId;
use crate::durability::{apply_committed, take_leadership};
use crate::journal::mock_group::{Group, ME, OTHER};
use crate::journal::quorum::{GroupCell, QuorumJournal};
use bytes::Bytes;
use holdfast_ids::SlotSet;
use holdfast_raft_log::{Committed, Leadership, LeadershipId};
use holdfast_shard::entry::Level;
use holdfast_shard::replica::Replica;
use holdfast_slot_migration::ShardSlots;
use std::sync::Arc;

const REPLICA: usize = 0;
const PRIMARY: usize = 1;

struct Shard {
    server: Server,
    groups: [Group; 2],
    /// The committed entries, and how many of them each node has applied.
    log: Vec<Option<Bytes>>,
    applied: [usize; 2],
    writer: (usize, ConnId),
    reader: (usize, ConnId),
}

impl Shard {
    fn new(directives: &[(&str, &str)]) -> Shard {
        Shard::at_level(Level::NEWEST, directives)
    }

    fn at_level(level: Level, directives: &[(&str, &str)]) -> Shard {
        let mut server = Server::of(&[&[("durable-nodes", "a:1 b:1 c:1")], directives].concat());
        server.commits = false;
        server.kill(2);
        server.elect(PRIMARY);
        let (term, first_index, leader) = (1, 0, Some(name(PRIMARY)));
        let leaderships = [
            Leadership::Follower { leader, term },
            Leadership::Leader(LeadershipId { term, first_index }),
        ];
        let groups = [REPLICA, PRIMARY].map(|node| {
            let (group, cell) = (Group::default(), GroupCell::default());
            let mut state = group.play();
            (state.leadership, state.lease) = (leaderships[node], Some(term));
            state.oldest_level = Level::NEWEST.0;
            drop(state);
            assert!(cell.set(group.clone()).is_ok());
            let replica = Replica::new(ME, ShardSlots::new(group.shard())).at_level(level);
            let ex = &mut server.nodes[node].t.ex;
            ex.set_journal(QuorumJournal::new(replica, cell).into());
            Arc::make_mut(ex.core.shard.routing.as_mut().unwrap()).introduced = true;
            take_leadership(ex, leaderships[node]);
            group
        });
        let (writer, reader) = (server.connect(PRIMARY), server.connect(REPLICA));
        let mut shard = Shard {
            server,
            groups,
            log: vec![None],
            applied: [0; 2],
            writer,
            reader,
        };
        shard.apply(PRIMARY);
        shard.apply(REPLICA);
        assert_eq!(shard.ask("READONLY\nEXISTS k\n"), "+OK\n:0\n");
        shard
    }

    fn apply(&mut self, node: usize) {
        let from = std::mem::replace(&mut self.applied[node], self.log.len());
        let entries = (from..self.log.len()).map(|index| Committed {
            index: index as u64,
            term: 1,
            leader: if node == PRIMARY { ME } else { OTHER },
            payload: self.log[index].clone(),
        });
        let done = apply_committed(&mut self.server.nodes[node].t.ex, entries.collect());
        assert!(done.fault.is_none());
        self.server.run();
    }

    /// Commits what the primary has executed, without applying it on the replica.
    fn commit(&mut self) {
        self.server.nodes[PRIMARY].t.ex.flush_effects();
        let proposed = std::mem::take(&mut self.groups[PRIMARY].play().proposed);
        self.log.extend(proposed.into_iter().map(Some));
        self.apply(PRIMARY);
    }

    fn write(&mut self, line: &str) {
        self.server.ask(self.writer, line);
        self.commit();
        assert_eq!(self.server.read(self.writer), "+OK\n");
    }

    fn ask(&mut self, lines: &str) -> String {
        self.server.ask(self.reader, lines)
    }

    fn wait(&mut self, ms: u64) -> String {
        self.server.wait(ms);
        self.ask("")
    }

    fn stale_reads(&self) -> u64 {
        self.server.nodes[REPLICA].t.ex.core.stats.stale_reads
    }
}

#[test]
fn every_kind_of_read_waits_for_acknowledged_writes() {
    for (lines, before, after) in [
        ("GET k\n", "", "$1\nv\n"),
        ("DBSIZE\n", "", ":1\n"),
        (
            "EVAL_RO \"return redis.call('strlen', 'k')\" 0\n",
            "",
            ":1\n",
        ),
        ("MULTI\nEXISTS k\nEXEC\n", "+OK\n+QUEUED\n", "*1\n:1\n"),
        ("MULTI\nPING\nEXEC\n", "+OK\n+QUEUED\n*1\n+PONG\n", ""),
        ("PING\n", "+PONG\n", ""),
        ("CLIENT DURABILITY async\nEXISTS k\n", "+OK\n:0\n", ""),
    ] {
        let mut shard = Shard::new(&[]);
        shard.write("SET k v\n");
        assert_eq!(shard.ask(lines), before);
        shard.apply(REPLICA);
        assert_eq!((&*shard.ask(""), shard.stale_reads()), (after, 0));
    }
}

#[test]
fn a_round_confirms_only_the_input_that_preceded_it() {
    let mut shard = Shard::new(&[]);
    shard.write("SET k 1\n");
    assert_eq!(shard.ask("GET k\nGET k\nGET"), "");
    shard.write("SET k 2\n");
    assert_eq!(shard.ask(" k\n"), "");
    let second = shard.log.pop();
    shard.apply(REPLICA);
    assert_eq!(shard.ask(""), "$1\n1\n$1\n1\n");
    shard.log.extend(second);
    shard.apply(REPLICA);
    assert_eq!(shard.ask(""), "$1\n2\n");
}

#[test]
fn a_script_at_a_replica_can_be_killed() {
    let mut shard = Shard::new(&[("busy-reply-threshold", "0")]);
    shard.server.nodes[REPLICA].t.slice_scripts();
    assert_eq!(shard.ask("EVAL_RO \"while true do end\" 0\n"), "");
    let other = shard.server.connect(REPLICA);
    shard.server.send(other, "SCRIPT KILL\n");
    let reply = shard.wait(1000);
    assert_eq!(shard.server.read(other), "+OK\n");
    assert!(reply.contains("killed"), "{reply}");
}

#[test]
fn a_pipeline_reads_its_own_forwarded_write() {
    let mut shard = Shard::new(&[]);
    assert_eq!(shard.ask("EXISTS k\nSET k v\nEXISTS k\n"), ":0\n");
    shard.commit();
    assert_eq!(shard.ask(""), "+OK\n");
    shard.apply(REPLICA);
    assert_eq!(shard.ask(""), ":1\n");
}

#[test]
fn an_unconfirmed_read_is_counted_or_fails() {
    let mut shard = Shard::new(&[]);
    shard.groups[PRIMARY].play().lease = None;
    assert_eq!(shard.ask("EXISTS k\n") + &shard.wait(200), "");
    assert_eq!(shard.wait(100), ":0\n");
    assert_eq!(
        (&*shard.ask("EXISTS k\n"), shard.stale_reads()),
        (":0\n", 2)
    );
    // The quorum's answer replaces the lease.
    shard.groups[PRIMARY].play().answer(1);
    shard.wait(10);
    shard.groups[PRIMARY].play().answer(1);
    shard.wait(10);
    shard.groups[PRIMARY].play().lease = Some(1);
    assert_eq!(
        (&*shard.ask("EXISTS k\n"), shard.stale_reads()),
        (":0\n", 2)
    );

    let mut shard = Shard::new(&[("replica-serve-stale-data", "no")]);
    shard.write("SET k v\n");
    assert_eq!(shard.ask("EXISTS k\n") + &shard.wait(1400), "");
    assert!(shard.wait(200).starts_with("-MASTERDOWN"));
    shard.apply(REPLICA);
    assert_eq!(
        (&*shard.ask("EXISTS k\n"), shard.stale_reads()),
        (":1\n", 0)
    );
}

#[test]
fn reads_wait_while_an_earlier_release_tries_to_join_a_finalized_shard() {
    let mut shard = Shard::new(&[("replica-serve-stale-data", "no")]);
    shard.groups[REPLICA].play().oldest_level = Level::RECEIPTS.0;
    shard.wait(200);
    shard.write("SET k v\n");
    assert_eq!(shard.ask("EXISTS k\n"), "");
    shard.apply(REPLICA);
    assert_eq!((&*shard.ask(""), shard.stale_reads()), (":1\n", 0));
}

#[test]
fn reads_do_not_wait_while_a_member_runs_an_earlier_release() {
    let mut shard = Shard::at_level(Level::RECEIPTS, &[("replica-serve-stale-data", "no")]);
    shard.groups[REPLICA].play().oldest_level = Level::RECEIPTS.0;
    shard.wait(200);
    shard.write("SET k v\n");
    assert_eq!(
        (&*shard.ask("EXISTS k\n"), shard.stale_reads()),
        (":0\n", 1)
    );
}

#[test]
fn keys_expire_by_the_time_of_the_primary() {
    let mut shard = Shard::new(&[]);
    shard.write("SET k v PX 100\n");
    shard.write("SET other v PX 1000\n");
    shard.apply(REPLICA);
    shard.server.nodes[REPLICA].t.now.unix_us += 500_000;
    assert_eq!(shard.wait(90) + &shard.ask("PTTL k\n"), ":10\n");
    // The key must not be reported as gone while a write that saves it may still commit.
    assert_eq!(shard.server.ask(shard.writer, "PERSIST k\n"), "");
    assert_eq!(shard.wait(20) + &shard.ask("EXISTS k\n"), ":1\n");
    assert_eq!(shard.wait(100) + &shard.ask("TTL k\n"), "");
    shard.commit();
    shard.apply(REPLICA);
    assert_eq!(shard.ask(""), ":-1\n");
    assert_eq!(shard.wait(800) + &shard.ask("EXISTS other\n"), ":0\n");
}

#[test]
fn a_past_expiry_does_not_make_reads_wait_for_commits() {
    let mut shard = Shard::new(&[]);
    shard.write("SET k v PX 10\n");
    shard.write("SET k v EX 100\n");
    shard.apply(REPLICA);
    assert_eq!(shard.server.ask(shard.writer, "SET other v\n"), "");
    assert_eq!(shard.wait(200) + &shard.ask("EXISTS k\n"), ":1\n");
}

#[test]
fn a_read_after_a_blocking_command_has_the_current_time() {
    let mut shard = Shard::new(&[]);
    shard.write("SET k v EX 60\n");
    shard.apply(REPLICA);
    assert_eq!(shard.ask("XREAD BLOCK 5000 STREAMS s 0\nTTL k\n"), "");
    assert_eq!(shard.wait(5200), "*-1\n:55\n");
}

/// Otherwise a transaction could overwrite a write that its client has not seen.
#[test]
fn reads_after_a_watch_see_all_earlier_writes() {
    let mut shard = Shard::new(&[]);
    let watcher = shard.server.connect(PRIMARY);
    assert_eq!(shard.server.ask(shard.writer, "SET k v\n"), "");
    assert_eq!(shard.server.ask(watcher, "WATCH other\nWATCH k\n"), "+OK\n");
    assert_eq!(shard.ask("WATCH k\nEXISTS k\n"), "");
    shard.commit();
    assert_eq!(shard.server.read(watcher), "+OK\n");
    // The replica has not applied the write.
    assert_eq!(shard.ask(""), "+OK\n:1\n");
}

#[test]
fn a_primary_without_a_lease_asks_its_quorum_once_per_round() {
    let mut shard = Shard::new(&[]);
    shard.groups[PRIMARY].play().lease = None;
    let before = shard.groups[PRIMARY].play().confirmations;
    assert_eq!(shard.server.say(shard.reader, "EXISTS k"), "");
    assert_eq!(shard.groups[PRIMARY].play().confirmations, before + 1);
    shard.groups[PRIMARY].play().answer(1);
    assert_eq!((&*shard.wait(10), shard.stale_reads()), (":0\n", 0));
}

#[test]
fn a_silent_link_to_the_primary_is_replaced() {
    let mut shard = Shard::new(&[("replica-serve-stale-data", "no")]);
    shard.server.break_links_silently();
    assert_eq!(shard.ask("EXISTS k\n") + &shard.wait(900), "");
    shard.server.pass(3);
    assert_eq!(shard.wait(300), ":0\n");
}

#[test]
fn a_proxy_waits_briefly_for_a_silent_replica_and_then_asks_the_primary() {
    let mut server = Shard::new(&[]).server;
    server.nodes[PRIMARY]
        .t
        .ex
        .core
        .shard
        .served
        .own(SlotSet::full());
    server.add_proxy("default", true);
    let client = server.connect(PROXY);
    // The first read opens the link to the replica.
    for _ in 0..2 {
        assert_eq!(server.say(client, "EXISTS k"), ":0");
    }
    server.stall(&[(REPLICA, PROXY)]);
    assert_eq!(server.say(client, "EXISTS k"), "");
    server.wait(250);
    assert_eq!(server.output(client), "");
    server.wait(250);
    assert_eq!(server.output(client), ":0");
}

#[test]
fn an_idle_proxy_does_not_poll_its_link_to_a_replica() {
    let mut server = Shard::new(&[]).server;
    let primary = &mut server.nodes[PRIMARY].t.ex;
    primary.core.shard.served.own(SlotSet::full());
    server.add_proxy("default", true);
    let client = server.connect(PROXY);
    for _ in 0..2 {
        assert_eq!(server.say(client, "EXISTS k"), ":0");
    }
    server.pass(100);
    let ex = &server.nodes[PROXY].t.ex;
    let deadline_ms = ex.forwarding.deadline_ms(&ex.core).unwrap();
    assert!(deadline_ms >= ex.core.now.mono_ms() + 5);
}

#[test]
fn a_watch_at_a_replica_outlasts_the_link_to_the_primary() {
    for (write, expected) in [("SET other v\n", "*1 :1"), ("SET k v\n", "*-1")] {
        let mut shard = Shard::new(&[]);
        shard.ask("WATCH k\nMULTI\nINCR n\n");
        shard.commit();
        assert_eq!(shard.server.output(shard.reader), "+OK +OK +QUEUED");
        shard.server.kill(PRIMARY);
        shard.server.nodes[PRIMARY].is_alive = true;
        shard.wait(100);
        shard.write(write);
        let early = shard.server.say(shard.reader, "EXEC");
        shard.commit();
        assert_eq!(early + &shard.server.output(shard.reader), expected);
    }
}
