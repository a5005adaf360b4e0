//! Voting floors: a member with a damaged log never helps to lose a committed entry.
//!
//! **Real code:** the whole of [`Repair`], whose state is part of the model's, with its reports in
//! their wire types, and [`Floor::vote_to_restore`].
//!
//! **Abstracted:** the files. Damage truncates a log anywhere after its first entry, and either
//! leaves the floor known, or hides it and rolls the vote back. A lost watermark hides the floor of
//! an intact log. A repair advances as soon as it can, and the member is not damaged again
//! meanwhile.
//!
//! **Bounds:** three voters, a fixed membership, and unlimited reports. See also [`Bounds`].

use std::collections::HashMap;
use std::sync::Mutex;

use stateright::{Model, Property};

use super::raft::{Ballot, Log, Raft, SAFE, Set, set_of};
use super::real::{Shard, ballot_of, id, last_id, leader_id};
use super::{Memo, require, sized, spend, verify};
use crate::clock::Moment;
use crate::raft::StoredMembership;
use crate::repair::{self, Damage, Floor, Repair, UNVERIFIED};
use crate::rt::lock;

const LEARNED: &str = "an unknown floor is learned from reports";
const PROTECTED: &str = "only a floor prevents the loss of a committed entry";
const BLIND: &str = "a majority does not know its floors";
const REPAIRED: &str = "all damage is repaired and a new entry is committed";

#[derive(Clone, Copy, Debug)]
struct Bounds {
    damages: u8,
    writes: u8,
    elections: u8,
    /// If there are any, a leader syncs its writes in a separate step.
    crashes: u8,
}

#[derive(Clone, Copy, PartialEq)]
enum Rule {
    VoteAboveFloor,
    NoVoteWhileUnknown,
    NoEntriesWhileUnknown,
    NoCandidacy,
    RestoreVote,
    AllReports,
    SecondRound,
    ReportOwnFloor,
    IntactMajority,
    RefillFirst,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Loss {
    Entries,
    EntriesAndFloor,
    Watermark,
}

/// The number of a state of [`Repair`] in [`Repairs`].
type RepairId = usize;
const INTACT: RepairId = 0;

/// Numbers the distinct states of [`Repair`], which has no hash of its own.
#[derive(Default)]
struct Repairs {
    ids: HashMap<String, RepairId>,
    states: Vec<Repair>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    raft: Raft,
    repairs: [RepairId; 3],
    /// The state with which each node restarts, from its `damaged` file.
    recorded: [RepairId; 3],
    damages: u8,
    writes: u8,
    elections: u8,
    crashes: u8,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Write(usize),
    Sync(usize),
    Replicate { leader: usize, to: usize },
    Elect { candidate: usize, voter: usize },
    Crash(usize),
    Damage { node: usize, loss: Loss, keep: u8 },
    Report { from: usize, to: usize },
}

/// What a report depends on.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Reporter {
    node: usize,
    repair: RepairId,
    vote: Ballot,
    log: Log,
}

struct Floors {
    bounds: Bounds,
    without: Option<Rule>,
    members: StoredMembership,
    repairs: Mutex<Repairs>,
    reports: Memo<(Reporter, usize, RepairId), (RepairId, Ballot)>,
}

fn floor_of(vote: Ballot, log: Log) -> Floor {
    Floor {
        vote: leader_id(vote),
        last: last_id(log),
    }
}

impl Floors {
    fn new(bounds: Bounds, without: Option<Rule>) -> Floors {
        let members = Shard::THREE_DATA_NODES.membership(Raft::new(0b111).committed);
        let model = Floors {
            bounds,
            without,
            members,
            repairs: Mutex::default(),
            reports: Memo::new(),
        };
        assert_eq!(model.store(Repair::new(None)), INTACT);
        model
    }

    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn store(&self, repair: Repair) -> RepairId {
        let mut repairs = lock(&self.repairs);
        let Repairs { ids, states } = &mut *repairs;
        let key = format!("{:?}", *lock(&repair.0));
        *ids.entry(key).or_insert_with(|| {
            states.push(repair);
            states.len() - 1
        })
    }

    fn ask<T>(&self, repair: RepairId, query: impl FnOnce(&Repair) -> T) -> T {
        query(&lock(&self.repairs).states[repair])
    }

    fn copy(&self, repair: RepairId) -> Repair {
        let state: repair::State = self.ask(repair, |it| lock(&it.0).clone());
        Repair(Mutex::new(state))
    }

    fn is_unknown(&self, repair: RepairId) -> bool {
        repair != INTACT && self.ask(repair, |it| it.floor().is_err())
    }

    fn willing(&self, state: &State, candidate: usize) -> Set {
        let last = last_id(state.raft.nodes[candidate].log);
        set_of(|voter| {
            let is_willing = |repair: &Repair| match repair.floor() {
                _ if voter == candidate => !repair.is_pending() || !self.has(Rule::NoCandidacy),
                Ok(_) if !self.has(Rule::VoteAboveFloor) => true,
                Err(_) if !self.has(Rule::NoVoteWhileUnknown) => true,
                _ => repair.may_vote_for(last).is_ok(),
            };
            voter < 3 && self.ask(state.repairs[voter], is_willing)
        })
    }

    /// Without [`Rule::SecondRound`], inserts a round of empty reports, so that the next round
    /// decides alone.
    fn bypass_round(&self, node: usize, repair: &Repair) {
        if self.has(Rule::SecondRound) {
            return;
        }
        for from in 0..3 {
            let empty = Repair::new(None).report(Floor::NONE, None);
            assert!(repair.on_report(id(from), Moment::default(), empty).is_ok());
        }
        repair.poll_floor(id(node), &self.members, Moment::default());
    }

    /// Returns the next state of the repair at node `to`, and the least vote that it must have.
    fn report(&self, from: Reporter, to: usize, repair: RepairId) -> (RepairId, Ballot) {
        let (repair, now) = (self.copy(repair), Moment::default());
        let own = floor_of(from.vote, from.log);
        let report_of = |state| self.ask(state, |it| it.report(own, *self.members.log_id()));
        let mut report = report_of(from.repair);
        report.incomplete &= self.has(Rule::IntactMajority);
        if !self.has(Rule::ReportOwnFloor) {
            report.last = report_of(INTACT).last;
        }
        for sender in (0..3).filter(|it| *it == from.node || !self.has(Rule::AllReports)) {
            assert!(repair.on_report(id(sender), now, report.clone()).is_ok());
        }
        let mut vote = 0;
        if let Some(floor) = repair.poll_floor(id(to), &self.members, now) {
            if repair.floor().is_err() && self.has(Rule::RestoreVote) {
                vote = ballot_of(floor.vote);
            }
            repair.set_floor(floor);
            self.bypass_round(to, &repair);
        }
        (self.store(repair), vote)
    }

    fn damage(&self, state: &mut State, victim: usize, loss: Loss, keep: u8) -> Option<()> {
        spend(&mut state.damages)?;
        state.raft.restart(victim);
        let node = &mut state.raft.nodes[victim];
        let (what, floor) = match loss {
            Loss::Entries => ("", Some(floor_of(node.vote, node.log))),
            Loss::EntriesAndFloor => ("", None),
            Loss::Watermark => (UNVERIFIED, None),
        };
        node.log = node.log.prefix(keep);
        if loss == Loss::EntriesAndFloor {
            node.vote = node.log.last().0;
        }
        let what = what.to_owned();
        let repair = Repair::new(Some(Damage { what, floor }));
        self.bypass_round(victim, &repair);
        state.repairs[victim] = self.store(repair);
        state.recorded[victim] = state.repairs[victim];
        self.finish(state, victim);
        Some(())
    }

    fn finish(&self, state: &mut State, node: usize) {
        let is_done = |repair: &Repair| match self.has(Rule::RefillFirst) {
            true => repair.is_refilled(last_id(state.raft.nodes[node].log)),
            false => repair.floor().is_ok(),
        };
        if self.ask(state.repairs[node], is_done) {
            (state.repairs[node], state.recorded[node]) = (INTACT, INTACT);
        }
    }
}

impl Model for Floors {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            raft: Raft::new(0b111),
            repairs: [INTACT; 3],
            recorded: [INTACT; 3],
            damages: self.bounds.damages,
            writes: self.bounds.writes,
            elections: self.bounds.elections,
            crashes: self.bounds.crashes,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for node in 0..3 {
            let (leader, candidate, others) = (node, node, [(node + 1) % 3, (node + 2) % 3]);
            let (leads, is_damaged) = (state.raft.leads(node), state.repairs[node] != INTACT);
            if leads {
                actions.extend([Action::Write(leader), Action::Sync(leader)]);
                actions.extend(others.map(|to| Action::Replicate { leader, to }));
            } else if state.elections > 0 {
                actions.extend(others.map(|voter| Action::Elect { candidate, voter }));
            }
            if leads || is_damaged {
                actions.push(Action::Crash(node));
            }
            if is_damaged {
                actions.extend(others.map(|from| Action::Report { from, to: node }));
            } else if state.damages > 0 {
                let end = state.raft.nodes[node].log.end();
                let damage = |loss, keep| Action::Damage { node, loss, keep };
                actions.extend((1..end).map(|keep| damage(Loss::Entries, keep)));
                actions.extend((1..=end).map(|keep| damage(Loss::EntriesAndFloor, keep)));
                actions.push(damage(Loss::Watermark, end));
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = *last;
        match action {
            Action::Write(leader) => {
                spend(&mut state.writes)?;
                match self.bounds.crashes {
                    0 => state.raft.write(leader),
                    _ => state.raft.write_unsynced(leader),
                }
            }
            Action::Sync(leader) => state.raft.acknowledge(leader, leader),
            Action::Replicate { leader, to } => {
                state.raft.replicate(leader, to, 1)?;
                let is_unknown = self.is_unknown(state.repairs[to]);
                require(!is_unknown || !self.has(Rule::NoEntriesWhileUnknown))?;
                self.finish(&mut state, to);
            }
            Action::Elect { candidate, voter } => {
                spend(&mut state.elections)?;
                let voters = self.willing(last, candidate) & ((1 << candidate) | (1 << voter));
                state.raft.elect(candidate, voters)?;
            }
            Action::Crash(node) => {
                spend(&mut state.crashes)?;
                state.raft.restart(node);
                state.repairs[node] = state.recorded[node];
            }
            Action::Damage { node, loss, keep } => self.damage(&mut state, node, loss, keep)?,
            Action::Report { from, to } => {
                let from = Reporter {
                    node: from,
                    repair: last.repairs[from],
                    vote: last.raft.nodes[from].vote,
                    log: last.raft.nodes[from].log,
                };
                let before = last.repairs[to];
                let (after, vote) = self
                    .reports
                    .get((from, to, before), || self.report(from, to, before));
                state.repairs[to] = after;
                let node = &mut state.raft.nodes[to];
                if node.vote < vote {
                    node.vote = ballot_of(floor_of(vote, node.log).vote_to_restore(id(to)));
                }
                self.finish(&mut state, to);
            }
        }
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(SAFE, |model, state| {
                state.raft.is_safe(|it| model.willing(state, it))
            }),
            Property::<Self>::sometimes(PROTECTED, |_, state| !state.raft.is_safe(|_| 0b111)),
            Property::<Self>::sometimes(LEARNED, |model, state| {
                model.is_unknown(state.recorded[1]) && !model.is_unknown(state.repairs[1])
            }),
            Property::<Self>::sometimes(BLIND, |model, state| {
                model.is_unknown(state.repairs[0]) && model.is_unknown(state.repairs[1])
            }),
            Property::<Self>::sometimes(REPAIRED, |_, state| {
                state.damages == 0 && state.repairs == [INTACT; 3] && state.raft.committed.end() > 1
            }),
        ]
    }
}

const ELECTION: Bounds = Bounds {
    damages: 1,
    writes: 1,
    elections: 1,
    crashes: 1,
};
const CRASH: Bounds = Bounds {
    writes: 2,
    elections: 0,
    ..ELECTION
};
const TWO_DISKS: Bounds = Bounds {
    damages: 2,
    elections: 0,
    crashes: 0,
    ..ELECTION
};

fn explore(name: &str, bounds: Bounds, reached: &[&'static str]) {
    verify(name, bounds, Floors::new(bounds, None), reached);
}

#[test]
fn election() {
    let bounds = sized(ELECTION, |it| it.writes = 2);
    explore("floors/election", bounds, &[PROTECTED, LEARNED, REPAIRED]);
}

#[test]
fn crash() {
    let bounds = sized(CRASH, |it| (it.writes, it.crashes) = (4, 2));
    explore("floors/crash", bounds, &[PROTECTED, LEARNED, REPAIRED]);
}

#[test]
fn two_disks() {
    let bounds = sized(TWO_DISKS, |it| it.elections = 1);
    explore("floors/two-disks", bounds, &[PROTECTED, BLIND, REPAIRED]);
}

removed_rules! { Floors:
    without_the_floor: VoteAboveFloor, CRASH, SAFE;
    without_refusing_votes_while_it_is_unknown: NoVoteWhileUnknown, CRASH, SAFE;
    without_refusing_entries_while_it_is_unknown: NoEntriesWhileUnknown, ELECTION, SAFE;
    without_refusing_to_stand: NoCandidacy, CRASH, SAFE;
    without_restoring_the_vote: RestoreVote, ELECTION, SAFE;
    without_reports_from_all_members: AllReports, CRASH, SAFE;
    without_a_second_round_of_reports: SecondRound, CRASH, SAFE;
    without_reporting_the_own_floor: ReportOwnFloor, TWO_DISKS, SAFE;
    without_requiring_an_intact_majority: IntactMajority, TWO_DISKS, SAFE;
    without_waiting_for_the_lost_entries: RefillFirst, CRASH, SAFE;
}
