//! Voter replacement: changes of the voters lose no entry, and a replacement adds no voter.
//!
//! **Real code:** [`choose`], [`Draft::of`], [`Draft::into_membership`] and
//! [`crate::net::peer::may_replicate`].
//!
//! **Abstracted:** the leader may consider any one voter absent, rightly or not, and any learner
//! caught up. The model itself decides when a leader has authority, leaves a joint configuration,
//! or demotes one of four voters. Members neither join nor leave.
//!
//! **Bounds:** four members. See also [`Bounds`].

use std::time::Duration;

use stateright::{Model, Property};

use super::raft::{Config, Log, NODES, Node, Raft, SAFE, Set, has, nodes_of, set_of};
use super::real::{Shard, config_of, id, node_of};
use super::{Memo, require, sized, spend, verify};
use crate::members::Draft;
use crate::members::promotion::{Presence, Seat, Voter, choose};
use crate::types::Role;

const NO_EXTRA_VOTER: &str = "no voter is added while one is absent";
const TWO_COPIES: &str = "every voter set has two data nodes";
const REPLACED: &str = "a replacement is committed";
const INHERITED: &str = "a new leader completes a joint change";
const ELECTS: &str = "a leader can be elected after any one failure";
const RIVALS: &str = "two leaders have different voters";

#[derive(Clone, Copy, Debug)]
struct Bounds {
    /// The initial number of voters.
    voters: u8,
    witnesses: &'static [usize],
    /// Promotions, replacements and demotions.
    changes: u8,
    elections: u8,
    /// The number of entries per append.
    batch: u8,
}

#[derive(Clone, Copy, PartialEq)]
enum Rule {
    Joint,
    CommitJointFirst,
    OneChangeAtATime,
    CommitOwnEntryFirst,
    TakeOverVote,
    KeepTwoDataNodes,
    LearnersWait,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    raft: Raft,
    has_extra_voter: bool,
    changes: u8,
    elections: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Change {
    Promote {
        learner: usize,
        absent: Option<usize>,
    },
    Demote(usize),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Replicate { leader: usize, to: usize },
    Elect { candidate: usize, voters: Set },
    Change(usize, Change),
    LeaveJoint(usize),
}

struct Replacement {
    bounds: Bounds,
    without: Option<Rule>,
    shard: Shard,
    recipients: Memo<Node, Set>,
    drafts: Memo<(Log, Log, Change), Option<Config>>,
}

impl Replacement {
    fn new(bounds: Bounds, without: Option<Rule>) -> Replacement {
        let witnesses = set_of(|node| bounds.witnesses.contains(&node));
        let shard = Shard {
            members: 0b1111,
            witnesses,
        };
        Replacement {
            bounds,
            without,
            shard,
            recipients: Memo::new(),
            drafts: Memo::new(),
        }
    }

    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn recipients(&self, leader: &Node) -> Set {
        match self.has(Rule::LearnersWait) {
            true => self
                .recipients
                .get(*leader, || self.shard.recipients(leader)),
            false => self.shard.members,
        }
    }

    fn data_nodes(&self, voters: Set) -> u32 {
        (voters & !self.shard.witnesses).count_ones()
    }

    fn seat(&self, draft: &Draft, learner: usize, absent: Option<usize>) -> Seat {
        let absent = absent.filter(|_| self.has(Rule::TakeOverVote)).map(id);
        let voters = draft.voters.iter().map(|&id| Voter {
            id,
            role: self.shard.role(node_of(id)),
            presence: match Some(id) == absent {
                true => Presence::Absent(Duration::MAX),
                false => Presence::Present,
            },
            keeps_up: Some(id) != absent,
            is_displaced: false,
        });
        let role = match self.has(Rule::KeepTwoDataNodes) {
            true => self.shard.role(learner),
            false => Role::Data,
        };
        choose(role, true, &Vec::from_iter(voters), None)
    }

    fn draft(&self, leader: &Node, change: Change) -> Option<Config> {
        let mut metrics = self.shard.metrics(leader);
        if !self.has(Rule::OneChangeAtATime) {
            metrics.committed_membership_config = metrics.membership_config.clone();
        }
        let mut draft = Draft::of(&metrics).ok()?;
        match change {
            Change::Promote { learner, absent } => {
                match self.seat(&draft, learner, absent) {
                    Seat::New => {}
                    Seat::Of(voter) => assert!(draft.voters.remove(&voter)),
                    Seat::Wait | Seat::NeedsDataNode => return None,
                }
                draft.voters.insert(id(learner));
            }
            Change::Demote(voter) => assert!(draft.voters.remove(&id(voter))),
        }
        let config = config_of(&draft.into_membership().unwrap());
        Some(match self.has(Rule::Joint) {
            true => config,
            false => Config::of(config.new),
        })
    }

    fn changes(&self, leader: usize, voters: Set) -> Vec<Change> {
        let others = nodes_of(voters).filter(|it| *it != leader);
        let Some(learner) = nodes_of(!voters).next() else {
            let spare = others.filter(|it| self.data_nodes(voters & !(1 << *it)) >= 2);
            return spare.map(Change::Demote).collect();
        };
        let absent = others.map(Some).chain([None]);
        absent
            .map(|absent| Change::Promote { learner, absent })
            .collect()
    }
}

impl Model for Replacement {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            raft: Raft::new((1 << self.bounds.voters) - 1),
            has_extra_voter: false,
            changes: self.bounds.changes,
            elections: self.bounds.elections,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for candidate in 0..NODES {
            if state.elections > 0 {
                let quorums = state.raft.quorums(candidate);
                actions.extend(quorums.map(|voters| Action::Elect { candidate, voters }));
            }
        }
        for leader in (0..NODES).filter(|it| state.raft.leads(*it)) {
            let node = &state.raft.nodes[leader];
            let recipients = nodes_of(self.recipients(node));
            actions.extend(recipients.map(|to| Action::Replicate { leader, to }));
            if has(self.shard.witnesses, leader) {
                continue;
            }
            actions.push(Action::LeaveJoint(leader));
            let may_change = node.has_committed_own_entry() || !self.has(Rule::CommitOwnEntryFirst);
            if state.changes > 0 && may_change {
                let changes = self.changes(leader, node.log.config().new);
                actions.extend(changes.into_iter().map(|it| Action::Change(leader, it)));
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = *last;
        match action {
            Action::Replicate { leader, to } => {
                state.raft.replicate(leader, to, self.bounds.batch)?
            }
            Action::Elect { candidate, voters } => {
                spend(&mut state.elections)?;
                state.raft.elect(candidate, voters)?;
            }
            Action::Change(leader, change) => {
                spend(&mut state.changes)?;
                let node = &last.raft.nodes[leader];
                let key = (node.log, node.committed(), change);
                let config = self.drafts.get(key, || self.draft(node, change))?;
                if let Change::Promote { absent, .. } = change {
                    let grows = config.new.count_ones() > node.log.config().new.count_ones();
                    state.has_extra_voter |= grows && absent.is_some();
                }
                state.raft.reconfigure(leader, config);
            }
            Action::LeaveJoint(leader) => {
                let node = &last.raft.nodes[leader];
                let config = node.log.config();
                require(config.is_joint())?;
                require(node.committed().config() == config || !self.has(Rule::CommitJointFirst))?;
                state.raft.reconfigure(leader, Config::of(config.new));
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(SAFE, |_, state| state.raft.is_safe(|_| Set::MAX)),
            Property::<Self>::always(NO_EXTRA_VOTER, |_, state| !state.has_extra_voter),
            Property::<Self>::always(TWO_COPIES, |model, state| {
                model.data_nodes(state.raft.committed.config().new) >= 2
            }),
            Property::<Self>::always(ELECTS, |_, state| {
                let elects = |alive| nodes_of(alive).any(|node| state.raft.can_win(node, alive));
                (0..NODES).all(|failed| elects(!(1 << failed)))
            }),
            Property::<Self>::sometimes(REPLACED, |_, state| {
                state.raft.committed.config() == Config::of(0b1011)
            }),
            Property::<Self>::sometimes(INHERITED, |_, state| {
                let log = state.raft.committed;
                let joint = log.prefix(2);
                joint.config().is_joint()
                    && !log.config().is_joint()
                    && log.up_to_config().last().0 > joint.last().0
            }),
            Property::<Self>::sometimes(RIVALS, |_, state| {
                let config = |node: usize| state.raft.nodes[node].log.config();
                state.raft.leads(0) && state.raft.leads(1) && config(0) != config(1)
            }),
        ]
    }
}

const FAILOVER: Bounds = Bounds {
    voters: 3,
    witnesses: &[2],
    changes: 2,
    elections: 1,
    batch: 1,
};
const NEW_WITNESS: Bounds = Bounds {
    witnesses: &[2, 3],
    ..FAILOVER
};
const FOUR_VOTERS: Bounds = Bounds {
    voters: 4,
    batch: 8,
    ..FAILOVER
};

fn explore(name: &str, bounds: Bounds, reached: &[&'static str]) {
    verify(name, bounds, Replacement::new(bounds, None), reached);
}

#[test]
fn failover() {
    let bounds = sized(FAILOVER, |it| it.elections = 2);
    explore(
        "replacement/failover",
        bounds,
        &[REPLACED, INHERITED, RIVALS],
    );
}

#[test]
fn new_witness() {
    let bounds = sized(NEW_WITNESS, |it| it.elections = 2);
    explore("replacement/new-witness", bounds, &[REPLACED]);
}

#[test]
fn four_voters() {
    let bounds = sized(FOUR_VOTERS, |it| it.elections = 2);
    explore("replacement/four-voters", bounds, &[RIVALS]);
}

removed_rules! { Replacement:
    without_joint_consensus: Joint, NEW_WITNESS, SAFE;
    without_committing_the_joint_entry: CommitJointFirst, NEW_WITNESS, SAFE;
    without_waiting_for_the_previous_change: OneChangeAtATime, NEW_WITNESS, SAFE;
    without_committing_in_the_own_term: CommitOwnEntryFirst, FOUR_VOTERS, SAFE;
    without_taking_over_the_absent_vote: TakeOverVote, NEW_WITNESS, NO_EXTRA_VOTER;
    without_keeping_two_data_nodes: KeepTwoDataNodes, NEW_WITNESS, TWO_COPIES;
    without_learners_waiting_for_the_first_commit: LearnersWait, FAILOVER, ELECTS;
}
