//! Incarnations: a copy of a member's directory is rejected, and a real restart is not.
//!
//! **Real code:** [`Incarnations::check`], [`Incarnations::before`], [`Incarnations::meet`],
//! [`Incarnations::check_candidate`], [`Mark::up_to`], [`Round`] and [`has_met_majority`].
//!
//! **Abstracted:** the peers keep their records, and a probe reaches a process that still runs. A
//! rejected copy stays idle instead of exiting. If the original and the copy both run, the network
//! switches between them at any time.
//!
//! **Assumption:** a peer can tell a copy from the original if it has seen a later run or position
//! of the original, or the run that it knows is alive. Whenever an outdated copy greets, such a peer
//! exists, and one of these holds:
//!
//! - That peer answers within the round.
//! - It stays unreachable for the copy. The remaining peer does not lead, and has its report of a
//!   committed position beyond both its own log and the copy's.
//!
//! `an_unreachable_informed_peer_cannot_prevent_a_loss` shows that an assumption is necessary: a
//! real restart looks the same, and must succeed while one peer is down.
//!
//! **Bounds:** three voters, one copy of one member, which is taken and started at any time, and
//! unlimited greetings. See also [`Bounds`].

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use stateright::{Model, Property};

use super::raft::{Log, Node, Raft, SAFE, Set, has, nodes_of, set_of, term};
use super::real::{Shard, id, ids, last_id};
use super::{Memo, block_on, refute, require, sized, spend, verify};
use crate::clock::Moment;
use crate::disk::{Disk, MemDisk};
use crate::greet::round::Round;
use crate::greet::{Answer, has_met_majority};
use crate::incarnations::{Incarnation, Incarnations, Mark, Shown};

const DETECTED: &str = "a peer that can tell the difference rejects a copy";
const ADMITTED: &str = "only a peer that has accepted a copy rejects the original";
const ELECTABLE: &str = "reports never bar a candidate that has all committed entries";
const AVAILABLE: &str = "a restarted member votes while one peer is down";
const CONTAINED: &str = "only a report keeps an accepted copy from losing an entry";
const PROTECTED: &str = "only the checks prevent the loss of a committed entry";
const RESTARTED: &str = "a restarted member is accepted";
const MOVED: &str = "an up-to-date copy replaces the original";

#[derive(Clone, Copy, Debug)]
struct Bounds {
    /// The node that is restarted and copied. Node 0 is the first leader.
    member: usize,
    copy: Copying,
    /// Greetings between the two peers.
    reports: u8,
    restarts: u8,
    writes: u8,
    elections: u8,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Copying {
    Never,
    /// The copy starts after the original has exited.
    Restore,
    /// The copy starts while the original runs.
    Twin,
}

#[derive(Clone, Copy, PartialEq)]
enum Rule {
    Introduction,
    CheckSender,
    Position,
    Nonces,
    Probe,
    ReportOnlyCommitted,
    WaitForRound,
    CandidateWaitsForRound,
    CheckCandidate,
    /// Not a rule of the protocol, but the assumption that an informed peer answers in time.
    InformedPeerAnswers,
}

/// A [`Mark`], as its term and its end.
type Position = (u8, u8);

fn mark((term, end): Position) -> Mark {
    Mark {
        term: term.into(),
        end: end.into(),
    }
}

/// One run of the member's process.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Run {
    count: u8,
    /// On a copy, the number of runs that it shares with the original.
    fork: Option<u8>,
}

impl Run {
    /// Returns the nonces of all runs up to this one.
    fn past(self) -> Vec<u64> {
        let is_copy = |run| self.fork.is_some_and(|fork| run > fork);
        let nonce = |run: u8| u64::from(run) * 2 + u64::from(is_copy(run));
        (1..=self.count).map(nonce).collect()
    }

    fn incarnation(self) -> Incarnation {
        Incarnation {
            count: self.count.into(),
            nonce: self.past().pop().unwrap(),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Process {
    run: Run,
    started: Position,
    /// The peers that have accepted this run.
    met: Set,
    /// Whether one peer has accepted this run, and the grace period for the other has passed.
    has_timed_out: bool,
}

/// What a peer remembers of the member.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Record {
    run: Run,
    held: Position,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Greeting {
    run: Run,
    started: Position,
    held: Position,
    /// The run that would answer a probe.
    twin: Option<Run>,
}

/// The member's second directory.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Other {
    None,
    /// A copy, with its number of runs.
    Stored(Node, u8),
    Running(Node, Process),
    Gone,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    raft: Raft,
    process: Process,
    other: Other,
    records: [Record; 3],
    /// The committed position that each peer has received from the other.
    reported: [u8; 3],
    reports: u8,
    /// The peers to which the original has shown a run or a position that the copy lacks.
    informed: Set,
    /// Whether the copy lacks a vote or an entry of the original, or both run.
    is_outdated: bool,
    was_missed: bool,
    was_wronged: bool,
    restarts: u8,
    writes: u8,
    elections: u8,
}

impl State {
    /// Returns whether an outdated copy runs, and has stopped waiting for the informed peer.
    fn has_accepted_copy(&self) -> bool {
        self.is_outdated && self.process.run.fork.is_some() && self.process.has_timed_out
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Write(usize),
    Replicate { leader: usize, to: usize },
    Elect { candidate: usize, voter: usize },
    Greet(usize),
    TimeOut,
    ReportTo(usize),
    Restart,
    TakeCopy,
    StartCopy,
    Switch,
}

struct Copies {
    bounds: Bounds,
    without: Option<Rule>,
    majorities: Memo<Set, bool>,
    candidates: Memo<(Record, u8, Log, usize), bool>,
    checks: Memo<(Record, Run), bool>,
    meetings: Memo<(Record, Greeting), Option<Position>>,
}

fn position(node: &Node) -> Position {
    (term(node.vote), node.log.end())
}

impl Copies {
    fn new(bounds: Bounds, without: Option<Rule>) -> Copies {
        Copies {
            bounds,
            without,
            majorities: Memo::new(),
            candidates: Memo::new(),
            checks: Memo::new(),
            meetings: Memo::new(),
        }
    }

    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// Returns the real state of a peer that has `record`.
    async fn peer(&self, record: Record) -> Incarnations {
        let (disk, dir): (Arc<dyn Disk>, _) = (Arc::new(MemDisk::new()), Path::new("/group"));
        disk.create_dir_all(dir).await.unwrap();
        let peer = Incarnations::begin(disk, dir, 0, Mark::default())
            .await
            .unwrap();
        let shown = Shown {
            held: Some(mark(record.held)),
            ..Shown::default()
        };
        let member = id(self.bounds.member);
        peer.meet(member, record.run.incarnation(), shown)
            .await
            .unwrap();
        peer
    }

    /// Returns the position that the peer records, or `None` if it rejects the greeting.
    async fn meet(&self, record: Record, greeting: Greeting) -> Option<Position> {
        let (peer, member) = (self.peer(record).await, id(self.bounds.member));
        let (incarnation, past) = (greeting.run.incarnation(), greeting.run.past());
        if let Some(twin) = greeting.twin.filter(|_| self.has(Rule::Probe)) {
            require(peer.before(&member, incarnation) != Some(twin.incarnation()))?;
        }
        let shown = Shown {
            past: if self.has(Rule::Nonces) {
                &past[..]
            } else {
                &[]
            },
            started: self.has(Rule::Position).then_some(mark(greeting.started)),
            held: Some(mark(greeting.held)),
        };
        peer.meet(member, incarnation, shown).await.ok()?;
        let (file, member) = (peer.text(), member.to_string());
        let line = file.lines().find(|it| it.starts_with(&member)).unwrap();
        let field = |at: usize| line.split(' ').nth(at).unwrap().parse::<u8>().unwrap();
        Some((field(3), field(4)))
    }

    fn other_peer(&self, peer: usize) -> usize {
        3 - self.bounds.member - peer
    }

    /// Returns whether the member has an acceptance that does not count yet.
    fn awaits_round(&self, process: Process) -> bool {
        let (start, election_max) = (Moment::default(), Duration::from_millis(400));
        let mut round = Round::new(2, election_max);
        for _ in 0..process.met.count_ones() {
            round.on_answer(Answer::Met, start);
        }
        let now = start.after(election_max * u32::from(process.has_timed_out));
        process.met != 0 && !round.is_over(now)
    }

    /// Returns whether the reports that `node` has received let it help to elect `candidate`.
    fn reports_allow(&self, state: &State, node: usize, candidate: usize) -> bool {
        if node == self.bounds.member || !self.has(Rule::CheckCandidate) {
            return true;
        }
        let (record, end) = (state.records[node], state.reported[node]);
        let (log, from) = (state.raft.nodes[candidate].log, self.other_peer(node));
        self.candidates.get((record, end, log, from), || {
            let peer = block_on(self.peer(record));
            let shown = Shown {
                held: Some(mark((0, end))),
                ..Shown::default()
            };
            block_on(peer.meet(id(from), Incarnation::default(), shown)).unwrap();
            let members = Shard::THREE_DATA_NODES.membership(log);
            peer.check_candidate(members.membership(), last_id(log))
                .is_ok()
        })
    }

    /// Returns whether `candidate` requests a vote, and `voter` considers the request.
    fn may_elect(&self, state: &State, candidate: usize, voter: usize) -> bool {
        let waits = candidate == self.bounds.member
            && self.has(Rule::CandidateWaitsForRound)
            && self.awaits_round(state.process);
        !waits
            && self.accepts(state, candidate, voter)
            && self.reports_allow(state, candidate, candidate)
            && self.reports_allow(state, voter, candidate)
    }

    /// Returns whether the assumption holds for an outdated copy whose round has timed out.
    fn is_assumed(&self, state: &State) -> bool {
        let end = |node: usize| state.raft.nodes[node].log.end();
        let has_report = |peer: usize| {
            !state.raft.leads(peer) && state.reported[peer] > end(peer).max(end(self.bounds.member))
        };
        !state.has_accepted_copy()
            || !self.has(Rule::InformedPeerAnswers)
            || nodes_of(state.process.met).all(has_report)
    }

    /// Returns whether node `to` acts on a vote request or an append from node `from`.
    fn accepts(&self, state: &State, from: usize, to: usize) -> bool {
        let (member, Process { run, met, .. }) = (self.bounds.member, state.process);
        if from == member && to != member && self.has(Rule::CheckSender) {
            let record = state.records[to];
            self.checks.get((record, run), || {
                let peer = block_on(self.peer(record));
                block_on(peer.check(id(member), run.incarnation())).is_ok()
            })
        } else if to == member && from != member && self.has(Rule::Introduction) {
            let waits = self.has(Rule::WaitForRound) && self.awaits_round(state.process);
            let is_unreachable = state.has_accepted_copy() && !has(met, from);
            if waits || is_unreachable {
                return false;
            }
            self.majorities.get(met, || {
                let members = Shard::THREE_DATA_NODES.membership(Raft::new(0b111).committed);
                has_met_majority(id(member), &ids(met), members.membership(), 1)
            })
        } else {
            true
        }
    }

    fn greet(&self, state: &mut State, peer: usize) -> Option<()> {
        let (member, Process { run, started, .. }) = (self.bounds.member, state.process);
        let mut held = position(&state.raft.nodes[member]);
        if self.has(Rule::ReportOnlyCommitted) {
            held.1 = mark(held).up_to(last_id(state.raft.applied(member))).end as u8;
        }
        let twin = match state.other {
            Other::Running(_, process) => Some(process),
            _ => None,
        };
        let can_tell = state.informed | twin.map_or(0, |it| it.met);
        let is_copy = run.fork.is_some();
        require(!is_copy || !state.is_outdated || can_tell != 0)?;
        let (record, twin) = (state.records[peer], twin.map(|it| it.run));
        let greeting = Greeting {
            run,
            started,
            held,
            twin,
        };
        let meet = || block_on(self.meet(record, greeting));
        let Some(recorded) = self.meetings.get((record, greeting), meet) else {
            state.was_wronged |= !is_copy && record.run.fork.is_none();
            return Some(());
        };
        state.records[peer] = Record {
            run,
            held: recorded,
        };
        state.process.met |= 1 << peer;
        state.process.has_timed_out &= state.process.met.count_ones() == 1;
        state.was_missed |= is_copy && has(can_tell, peer);
        if let Other::Stored(copy, runs) = state.other
            && (run.count > runs || held.0 > term(copy.vote) || held.1 > copy.log.end())
        {
            state.informed |= 1 << peer;
        }
        Some(())
    }

    fn restart(&self, state: &mut State) {
        state.raft.restart(self.bounds.member);
        state.process.run.count += 1;
        state.process.started = position(&state.raft.nodes[self.bounds.member]);
        (state.process.met, state.process.has_timed_out) = (0, false);
    }
}

impl Model for Copies {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let (run, held) = (
            Run {
                count: 1,
                fork: None,
            },
            (1, 1),
        );
        vec![State {
            raft: Raft::new(0b111),
            process: Process {
                run,
                started: held,
                met: 0b111 & !(1 << self.bounds.member),
                has_timed_out: false,
            },
            other: Other::None,
            records: [Record { run, held }; 3],
            reported: [1; 3],
            reports: self.bounds.reports,
            informed: 0,
            is_outdated: false,
            was_missed: false,
            was_wronged: false,
            restarts: self.bounds.restarts,
            writes: self.bounds.writes,
            elections: self.bounds.elections,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        use Action::*;
        actions.extend_from_slice(&[TimeOut, Restart, TakeCopy, StartCopy, Switch]);
        for node in 0..3 {
            let (leader, candidate, others) = (node, node, [(node + 1) % 3, (node + 2) % 3]);
            if state.raft.leads(node) {
                actions.push(Write(leader));
                actions.extend(others.map(|to| Replicate { leader, to }));
            } else if state.elections > 0 {
                actions.extend(others.map(|voter| Elect { candidate, voter }));
            }
            if node != self.bounds.member {
                actions.extend_from_slice(&[Greet(node), ReportTo(node)]);
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let (mut state, member) = (*last, self.bounds.member);
        let node = last.raft.nodes[member];
        let on_disk = Node {
            leader: None,
            ..node
        };
        match (action, last.other) {
            (Action::Write(leader), _) => {
                spend(&mut state.writes)?;
                state.raft.write(leader);
            }
            (Action::Replicate { leader, to }, _) => {
                state.raft.replicate(leader, to, 8)?;
                require(self.accepts(last, leader, to))?;
            }
            (Action::Elect { candidate, voter }, _) => {
                spend(&mut state.elections)?;
                require(self.may_elect(last, candidate, voter))?;
                state
                    .raft
                    .elect(candidate, (1 << candidate) | (1 << voter))?;
            }
            (Action::Greet(peer), _) => self.greet(&mut state, peer)?,
            (Action::TimeOut, _) => {
                require(last.process.met.count_ones() == 1)?;
                state.process.has_timed_out = true;
            }
            (Action::ReportTo(peer), _) => {
                spend(&mut state.reports)?;
                state.reported[peer] = last.raft.applied(self.other_peer(peer)).end();
                require(state.reported[peer] > last.reported[peer])?;
            }
            (Action::Restart, _) => {
                spend(&mut state.restarts)?;
                self.restart(&mut state);
            }
            (Action::TakeCopy, Other::None) if self.bounds.copy != Copying::Never => {
                state.other = Other::Stored(on_disk, last.process.run.count);
            }
            (Action::StartCopy, Other::Stored(copy, count)) => {
                (state.other, state.is_outdated) = match self.bounds.copy {
                    Copying::Twin => (Other::Running(node, last.process), true),
                    _ => (Other::Gone, copy != on_disk),
                };
                state.raft.nodes[member] = copy;
                state.process.run = Run {
                    count,
                    fork: Some(count),
                };
                self.restart(&mut state);
            }
            (Action::Switch, Other::Running(twin, process)) => {
                (state.raft.nodes[member], state.process) = (twin, process);
                state.other = Other::Running(node, last.process);
            }
            (Action::TakeCopy | Action::StartCopy | Action::Switch, _) => return None,
        }
        (state != *last && self.is_assumed(&state)).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(SAFE, |model, state| {
                let willing = |from| set_of(|to| to < 3 && model.may_elect(state, from, to));
                state.raft.is_safe(willing)
            }),
            Property::<Self>::always(DETECTED, |_, state| !state.was_missed),
            Property::<Self>::always(ADMITTED, |_, state| !state.was_wronged),
            Property::<Self>::always(ELECTABLE, |model, state| {
                let complete = set_of(|it| state.raft.nodes[it].log.contains(state.raft.committed));
                nodes_of(complete).all(|it| (0..3).all(|node| model.reports_allow(state, node, it)))
            }),
            Property::<Self>::sometimes(AVAILABLE, |model, state| {
                let Process { run, met, .. } = state.process;
                let votes = |peer| model.may_elect(state, peer, model.bounds.member);
                run.fork.is_none() && met.count_ones() == 1 && nodes_of(met).all(votes)
            }),
            Property::<Self>::sometimes(CONTAINED, |_, state| {
                state.has_accepted_copy() && !state.raft.is_safe(|_| 0b111)
            }),
            Property::<Self>::sometimes(PROTECTED, |_, state| {
                state.is_outdated && !state.raft.is_safe(|_| 0b111)
            }),
            Property::<Self>::sometimes(RESTARTED, |_, state| {
                let Process { run, met, .. } = state.process;
                run.count > 1 && run.fork.is_none() && met != 0
            }),
            Property::<Self>::sometimes(MOVED, |_, state| {
                state.process.run.fork.is_some() && state.process.met != 0
            }),
        ]
    }
}

const RESTORE: Bounds = Bounds {
    member: 1,
    copy: Copying::Restore,
    reports: 0,
    restarts: 2,
    writes: 1,
    elections: 1,
};
const REPORTED: Bounds = Bounds {
    reports: 1,
    restarts: 0,
    ..RESTORE
};
const TWIN: Bounds = Bounds {
    copy: Copying::Twin,
    restarts: 1,
    ..RESTORE
};
const RESTART: Bounds = Bounds {
    member: 0,
    copy: Copying::Never,
    reports: 0,
    restarts: 1,
    writes: 2,
    elections: 1,
};

fn explore(name: &str, bounds: Bounds, reached: &[&'static str]) {
    verify(name, bounds, Copies::new(bounds, None), reached);
}

#[test]
fn restore() {
    let bounds = sized(RESTORE, |it| it.writes = 2);
    explore(
        "incarnations/restore",
        bounds,
        &[PROTECTED, RESTARTED, MOVED],
    );
}

#[test]
fn twin() {
    let bounds = sized(TWIN, |it| (it.member, it.writes) = (0, 2));
    explore("incarnations/twin", bounds, &[PROTECTED, RESTARTED]);
}

#[test]
fn restart() {
    let bounds = sized(RESTART, |it| (it.restarts, it.elections) = (2, 2));
    explore("incarnations/restart", bounds, &[RESTARTED, AVAILABLE]);
}

#[test]
fn reported() {
    let bounds = sized(REPORTED, |it| (it.member, it.writes) = (0, 2));
    explore("incarnations/reported", bounds, &[CONTAINED]);
}

#[test]
fn an_unreachable_informed_peer_cannot_prevent_a_loss() {
    refute(Copies::new(RESTORE, Some(Rule::InformedPeerAnswers)), SAFE);
}

removed_rules! { Copies:
    without_waiting_for_a_majority: Introduction, TWIN, SAFE;
    without_waiting_for_the_round: WaitForRound, RESTORE, SAFE;
    without_a_candidate_waiting_for_the_round: CandidateWaitsForRound, RESTORE, SAFE;
    without_checking_candidates_against_reports: CheckCandidate, REPORTED, SAFE;
    without_checking_the_sender: CheckSender, TWIN, SAFE;
    without_log_positions: Position, RESTORE, SAFE;
    without_nonces: Nonces, RESTORE, SAFE;
    without_probing_the_previous_run: Probe, TWIN, SAFE;
    without_reporting_only_committed_entries: ReportOnlyCommitted, RESTART, ADMITTED;
}
