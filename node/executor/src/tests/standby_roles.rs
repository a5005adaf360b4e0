//! Tests of `HOLDFAST STANDBY` and of the roles that it assigns ([`crate::standby`]).

use super::Test;
use super::logged::ask;
use crate::connection::{Close, ConnId};
use crate::durability::{apply_committed, take_leadership};
use crate::journal::mock_group::{Group, ME};
use crate::journal::quorum::QuorumJournal;
use crate::migration::slot_change_refusal;
use crate::replication::primary::Stage;
use crate::requests::{NoteLinkProblem, NotePeerReport, ReportStandby};
use holdfast_feed::{Position, Tag};
use holdfast_ids::{ShardId, SlotRanges};
use holdfast_raft_log::{Committed, Leadership, LeadershipId};
use holdfast_shard::entry::Level;
use holdfast_shard::replica::Replica;
use holdfast_slot_migration::{ShardSlots, SlotRecord};
use holdfast_standby::{
    Action, Change, Key, Problem, ProblemKind, Progress, Report, Request, Role, Terms,
};
use std::sync::Arc;

const OWN: ShardId = ShardId([9; 20]);
const PEER: ShardId = ShardId([8; 20]);
const SECRET: [u8; 32] = [7; 32];
const READ_ONLY: &str = "-READONLY You can't write against a standby.\n";

fn terms() -> Terms {
    Terms {
        key: Key {
            id: 1,
            secret: SECRET,
        },
        pairs: vec![(OWN, PEER)],
        ..Terms::default()
    }
}

/// The leader of a shard whose log the test commits.
struct Site {
    t: Test,
    group: Group,
    admin: ConnId,
    term: u64,
    index: u64,
    peer_script_flush: u64,
}

impl Site {
    fn new() -> Site {
        let (mut t, group) = (
            Test::with(false, &[("durability", "quorum")]),
            Group::default(),
        );
        let replica = Replica::new(ME, ShardSlots::new(OWN)).at_level(Level::NEWEST);
        t.ex.set_journal(QuorumJournal::new(replica, Arc::new(group.clone().into())).into());
        let admin = t.connect();
        let mut site = Site {
            t,
            group,
            admin,
            term: 0,
            index: 0,
            peer_script_flush: 0,
        };
        site.elect();
        site
    }

    fn source() -> Site {
        let mut site = Site::new();
        assert_eq!(
            site.change(Action::Pair {
                generation: 1,
                copy: 1,
                terms: terms()
            }),
            "+OK\n"
        );
        assert_eq!(site.change(Action::Copied), "+OK\n");
        site
    }

    /// Starts the next term, which loses the uncommitted entries.
    fn elect(&mut self) {
        self.term += 1;
        let (term, first_index) = (self.term, self.index);
        let leadership = Leadership::Leader(LeadershipId { term, first_index });
        self.group.play().follow(None, term);
        self.group.play().leadership = leadership;
        self.group.play().lease = Some(term);
        assert!(!take_leadership(&mut self.t.ex, leadership));
    }

    fn commit(&mut self) {
        self.t.ex.end_turn();
        while !self.group.play().proposed.is_empty() {
            let payload = Some(self.group.play().proposed.remove(0));
            self.index += 1;
            let entry = Committed {
                index: self.index,
                term: self.term,
                leader: ME,
                payload,
            };
            assert!(
                apply_committed(&mut self.t.ex, [entry].into())
                    .fault
                    .is_none()
            );
            self.t.ex.end_turn();
        }
    }

    fn call(&mut self, id: ConnId, request: &Request) -> String {
        let mut bytes = Vec::new();
        holdfast_resp::write::command(&mut bytes, &request.to_args());
        self.t.send_bytes(id, &bytes);
        self.t.read(id)
    }

    fn propose(&mut self, action: Action) -> String {
        let generation = self.t.ex.core.pairing().map_or(0, |it| it.generation);
        self.call(
            self.admin,
            &Request::Change(Box::new(Change {
                id: 1,
                generation,
                action,
            })),
        )
    }

    fn change(&mut self, action: Action) -> String {
        self.propose(action) + &self.run("")
    }

    fn run(&mut self, lines: &str) -> String {
        self.t.send(self.admin, lines);
        self.commit();
        self.t.read(self.admin)
    }

    fn report(&mut self) -> Report {
        self.t.request(ReportStandby()).unwrap()
    }

    /// Completes a switchover that this site has not cancelled.
    fn follow(&mut self) {
        let generation = self.t.ex.core.pairing().unwrap().generation + 1;
        let since = Position::after(PEER, 1, Tag(0));
        assert_eq!(self.change(Action::Follow { generation, since }), "+OK\n");
    }

    fn receive_report(&mut self, generation: u64, role: Role) {
        let mut report = self.report();
        report.script_flush = self.peer_script_flush;
        let pairing = report.pairing.as_mut().unwrap();
        (report.shard, pairing.peer) = (PEER, OWN);
        (pairing.generation, pairing.role) = (generation, role);
        self.t.request(NotePeerReport(report));
        self.commit();
    }
}

#[test]
fn writes_stop_when_the_demotion_is_proposed() {
    let mut site = Site::source();
    assert_eq!(site.run("SET k v\nSET brief v PX 50\n"), "+OK\n+OK\n");
    let [blocked, large] = [(); 2].map(|()| site.t.connect());
    site.t.send(blocked, "BLPOP list 0\n");
    let value = "x".repeat(2_000_000);
    site.t
        .send(large, &format!("*3\n$3\nSET\n$1\nk\n$2000000\n{value}\n"));
    let end = site.t.ex.core.executed_position();

    assert_eq!(site.propose(Action::Demote), "");
    assert_eq!(ask(&mut site.t, "SET k w\n"), READ_ONLY);
    assert_eq!(site.run(""), "+OK\n");
    assert_eq!([blocked, large].map(|id| site.t.read(id)), [READ_ONLY; 2]);
    site.elect();
    site.t.drive(3, 200);
    assert_eq!(site.run("GET k\nGET brief\n"), "$1\nv\n$-1\n");
    assert!(
        site.run("EVAL \"redis.call('del','k')\" 0\n")
            .starts_with("-READONLY")
    );
    assert!(
        site.run("REPLICAOF localhost 13050\n")
            .contains("standby remove")
    );
    assert_eq!(site.t.ex.core.executed_position(), end);

    assert_eq!(site.change(Action::Resume), "+OK\n");
    assert_eq!(site.run("SET k w\n"), "+OK\n");
}

#[test]
fn slots_change_only_in_ways_that_the_standby_can_follow() {
    #[track_caller]
    fn check(refusal: Option<&str>, reason: &str) {
        assert!(refusal.is_some_and(|it| it.contains(reason)), "{refusal:?}");
    }
    let slots = SlotRanges::single(7);
    let assign = SlotRecord::Assign { slots, taken: 1 };
    let mut site = Site::new();
    assert_eq!(slot_change_refusal(&site.t.ex, &assign), None);

    site.propose(Action::Pair {
        generation: 1,
        copy: 1,
        terms: terms(),
    });
    check(site.t.ex.move_refusal(Some(OWN)), "finished its copy");
    assert_eq!(site.run(""), "+OK\n");
    check(site.t.ex.move_refusal(Some(OWN)), "finished its copy");

    assert_eq!(site.change(Action::Copied), "+OK\n");
    let (ex, unpaired) = (&site.t.ex, ShardId([1; 20]));
    assert_eq!(ex.move_refusal(Some(OWN)), None);
    check(ex.move_refusal(Some(unpaired)), "without a standby");
    check(
        slot_change_refusal(ex, &assign).as_deref(),
        "can only follow",
    );

    site.change(Action::Demote);
    site.follow();
    check(site.t.ex.move_refusal(Some(OWN)), "Change them there");
}

#[test]
fn a_lost_demotion_fails_and_writes_continue() {
    let mut site = Site::source();
    assert_eq!(site.propose(Action::Demote), "");
    site.elect();
    assert!(site.run("").starts_with("-TRYAGAIN"));
    assert_eq!(site.run("SET k v\n"), "+OK\n");
}

#[test]
fn external_replicas_stay_until_the_switchover_is_decided() {
    let mut site = Site::source();
    let replica = site.t.connect();
    site.t.ex.replicas.handshake(replica).stage = Stage::Online;
    let is_served = |site: &mut Site| {
        site.t.drive(3, 100);
        (site.t.ex.core.conns.get(replica)).is_some_and(|it| it.close != Close::Now)
    };
    assert!(is_served(&mut site));
    for action in [Action::Demote, Action::Resume, Action::Demote] {
        assert_eq!(site.change(action), "+OK\n");
        assert!(is_served(&mut site));
    }
    site.follow();
    assert!(!is_served(&mut site));
}

#[test]
fn a_mirror_repeats_the_script_flushes_of_its_source() {
    let mut site = Site::source();
    site.run("SCRIPT LOAD return(1)\n");
    let has_script = |site: &mut Site, generation, role, flush| {
        site.peer_script_flush = flush;
        site.receive_report(generation, role);
        site.run("SCRIPT EXISTS 930269f31393d0be681588b6ab08dccee7d6bb67\n") == "*1\n:1\n"
    };
    assert!(has_script(&mut site, 1, Role::Mirror(Progress::Copying), 7));
    let source = site.report().pairing.unwrap().role;
    site.change(Action::Demote);
    site.follow();
    assert!(has_script(&mut site, 2, source, 7));
    let before = site.report().script_flush;
    assert!(!has_script(&mut site, 2, source, 8));
    assert_ne!(site.report().script_flush, before);
}

#[test]
fn a_mirror_reports_a_demoted_source() {
    let mut site = Site::source();
    let source = site.report().pairing.unwrap().role;
    site.change(Action::Demote);
    let demoted = site.report().pairing.unwrap().role;
    site.follow();
    for (role, problem) in [(demoted, Some("source_demoted")), (source, None)] {
        site.receive_report(2, role);
        let link = crate::standby::report::link(&site.t.ex).unwrap();
        assert_eq!(link.problem.as_deref(), problem);
    }
}

#[test]
fn a_reported_problem_hides_that_of_the_link_until_the_report_is_overdue() {
    #[track_caller]
    fn check(site: &mut Site, problem: &str) {
        let info = site.run("INFO everything\n");
        let shown = info
            .lines()
            .find_map(|it| it.strip_prefix("standby_problem:"));
        assert_eq!(shown, Some(problem));
    }
    let mut site = Site::source();
    check(&mut site, "none");
    let problem = Problem {
        kind: ProblemKind::Unreachable,
        text: "Connection refused".into(),
    };
    site.t.request(NoteLinkProblem(Some(problem.clone())));
    assert_eq!(site.report().problem, Some(problem));
    check(&mut site, "unreachable");

    let source = site.report().pairing.unwrap().role;
    site.receive_report(1, source);
    check(&mut site, "two_sources");
    site.t.pass(1900);
    check(&mut site, "two_sources");
    site.t.pass(200);
    check(&mut site, "unreachable");
    site.t.request(NoteLinkProblem(None));
    check(&mut site, "none");
}

#[test]
fn a_reset_deletes_data_only_on_request() {
    let mut site = Site::new();
    let reset = |replace| Action::Reset {
        generation: 1,
        copy: 1,
        terms: terms(),
        slots: Default::default(),
        replace,
    };
    site.run("SET k v\n");
    assert!(site.change(reset(false)).contains("--replace"));
    assert_eq!(site.change(reset(true)), "+OK\n");
    let report = site.report();
    assert!(!report.has_data && !report.is_resetting);
    for line in ["GET k\n", "BGSAVE\n", "SYNC\n", "HOLDFAST LOG SNAPSHOT\n"] {
        assert!(site.run(line).starts_with("-LOADING"), "{line}");
    }
    assert_eq!(site.run("HOLDFAST LOG RELEASE 1\n"), "", "passed on");
}

#[test]
fn the_key_permits_only_the_commands_of_a_link() {
    let mut site = Site::source();
    assert_eq!(site.run("CONFIG SET requirepass secret\n"), "+OK\n");
    let link = site.t.connect();
    let remove = Change {
        id: 1,
        generation: 1,
        action: Action::Remove,
    };
    for (request, expected) in [
        (Request::Login([0; 32]), "-WRONGPASS"),
        (Request::Status, "-NOAUTH"),
        (Request::Login(SECRET), "+OK"),
        (Request::Status, "$"),
        (Request::Change(Box::new(remove)), "-NOPERM"),
    ] {
        let reply = site.call(link, &request);
        assert!(reply.starts_with(expected), "{reply}");
    }
    site.t.send(link, "GET k\n");
    assert!(site.t.read(link).starts_with("-NOAUTH"));
    assert_eq!(site.change(Action::Remove), "+OK\n");
    assert!(site.call(link, &Request::Status).starts_with("-NOAUTH"));
}

#[test]
fn reports_give_the_lag_and_fence_a_former_source() {
    let mut site = Site::source();
    assert_eq!(site.report().lag_ms, None);
    let position = Position::after(OWN, site.index, Tag(0));
    site.receive_report(
        1,
        Role::Mirror(Progress::At {
            position,
            complete_ms: 0,
        }),
    );
    assert_eq!(site.report().lag_ms, Some(0));
    site.t.pass(3000);
    assert_eq!(site.report().lag_ms, Some(3000));

    let (since, fork) = (Position::after(PEER, 1, Tag(0)), Some(position));
    site.receive_report(
        3,
        Role::Source {
            is_copied: true,
            since,
            fork,
        },
    );
    assert_eq!(
        site.run("SET k v\n"),
        "-READONLY This site is fenced and outdated. See 'holdfast status'.\n"
    );
    assert_eq!(site.report().problem.unwrap().kind, ProblemKind::Gap);
    assert_eq!(site.report().lag_ms, None);
}
