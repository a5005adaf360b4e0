//! Incarnations: a copy of a member's directory is rejected, and a real restart is not.
//!
//! **Real code:** [`Incarnations::check`], [`Incarnations::before`], [`Incarnations::meet`],
//! [`Mark::up_to`] and [`has_met_majority`].
//!
//! **Abstracted:** the peers keep their records, and a probe reaches a process that still runs. A
//! rejected copy stays idle instead of exiting. If the original and the copy both run, the network
//! switches between them at any time.
//!
//! **Exception:** a peer cannot tell a copy from the original if it has learned nothing about the
//! original since the copy was taken, and the run that it knows has exited. The search leaves out
//! greetings of such a peer by an outdated copy. `an_uninformed_peer_accepts_a_copy` shows that one
//! of them can lose an entry, even if the other peer could tell.
//!
//! **Bounds:** three voters, one copy of one member, which is taken and started at any time, and
//! unlimited greetings. See also [`Bounds`].

use std::path::Path;
use std::sync::Arc;

use stateright::{Model, Property};

use super::raft::{Node, Raft, SAFE, Set, has, set_of, term};
use super::real::{Shard, id, ids, last_id};
use super::{Memo, block_on, refute, require, sized, spend, verify};
use crate::disk::{Disk, MemDisk};
use crate::greet::has_met_majority;
use crate::incarnations::{Incarnation, Incarnations, Mark, Shown};

const DETECTED: &str = "a peer that can tell the difference rejects a copy";
const ADMITTED: &str = "the original is never rejected";
const PROTECTED: &str = "only the checks prevent the loss of a committed entry";
const RESTARTED: &str = "a restarted member is accepted";
const MOVED: &str = "an up-to-date copy replaces the original";

#[derive(Clone, Copy, Debug)]
struct Bounds {
    /// The node that is restarted and copied. Node 0 is the first leader.
    member: usize,
    copy: Copying,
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
    /// Not a rule of the protocol, but the assumption that excludes its exception.
    AllPeersInformed,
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

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Write(usize),
    Replicate { leader: usize, to: usize },
    Elect { candidate: usize, voter: usize },
    Greet(usize),
    Restart,
    TakeCopy,
    StartCopy,
    Switch,
}

struct Copies {
    bounds: Bounds,
    without: Option<Rule>,
    majorities: Memo<Set, bool>,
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
        let can_tell = has(state.informed, peer) || twin.is_some_and(|it| has(it.met, peer));
        let is_copy = run.fork.is_some();
        if is_copy && state.is_outdated && !can_tell {
            require(!self.has(Rule::AllPeersInformed) && state.informed != 0)?;
        }
        let (record, twin) = (state.records[peer], twin.map(|it| it.run));
        let greeting = Greeting {
            run,
            started,
            held,
            twin,
        };
        let meet = || block_on(self.meet(record, greeting));
        let Some(recorded) = self.meetings.get((record, greeting), meet) else {
            state.was_wronged |= !is_copy;
            return Some(());
        };
        state.records[peer] = Record {
            run,
            held: recorded,
        };
        state.process.met |= 1 << peer;
        state.was_missed |= is_copy && can_tell;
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
        state.process.met = 0;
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
                met: 0b111,
            },
            other: Other::None,
            records: [Record { run, held }; 3],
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
        actions.extend_from_slice(&[Restart, TakeCopy, StartCopy, Switch]);
        for node in 0..3 {
            let (leader, candidate, others) = (node, node, [(node + 1) % 3, (node + 2) % 3]);
            if state.raft.leads(node) {
                actions.push(Write(leader));
                actions.extend(others.map(|to| Replicate { leader, to }));
            } else if state.elections > 0 {
                actions.extend(others.map(|voter| Elect { candidate, voter }));
            }
            if node != self.bounds.member {
                actions.push(Greet(node));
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
                require(self.accepts(last, candidate, voter))?;
                state
                    .raft
                    .elect(candidate, (1 << candidate) | (1 << voter))?;
            }
            (Action::Greet(peer), _) => self.greet(&mut state, peer)?,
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
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(SAFE, |model, state| {
                let willing = |from| set_of(|to| to < 3 && model.accepts(state, from, to));
                state.raft.is_safe(willing)
            }),
            Property::<Self>::always(DETECTED, |_, state| !state.was_missed),
            Property::<Self>::always(ADMITTED, |_, state| !state.was_wronged),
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
    restarts: 2,
    writes: 1,
    elections: 1,
};
const TWIN: Bounds = Bounds {
    copy: Copying::Twin,
    restarts: 1,
    ..RESTORE
};
const RESTART: Bounds = Bounds {
    member: 0,
    copy: Copying::Never,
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
    explore("incarnations/restart", bounds, &[RESTARTED]);
}

#[test]
fn an_uninformed_peer_accepts_a_copy() {
    refute(Copies::new(RESTORE, Some(Rule::AllPeersInformed)), SAFE);
}

removed_rules! { Copies:
    without_waiting_for_a_majority: Introduction, TWIN, SAFE;
    without_checking_the_sender: CheckSender, TWIN, SAFE;
    without_log_positions: Position, RESTORE, SAFE;
    without_nonces: Nonces, RESTORE, SAFE;
    without_probing_the_previous_run: Probe, TWIN, SAFE;
    without_reporting_only_committed_entries: ReportOnlyCommitted, RESTART, ADMITTED;
}
