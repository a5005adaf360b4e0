//! Witnesses: whatever a witness has compacted, a data node can take over after any one failure.
//!
//! **Real code:** [`Cuts::limit`], [`Cuts::allow`], [`Cuts::are_held`], [`caught_up_data_nodes`]
//! and [`crate::net::peer::may_replicate`].
//!
//! **Abstracted:** the witness compacts at once, as far as any leader has ever allowed, since that
//! leader's message may arrive at any time. It stands for election while a data voter's log is
//! behind its own. A transfer is an election. Snapshots that a witness stores, and the promotion of
//! an absent learner, are left out. Progress is checked by running a failover from every state.
//!
//! **Bounds:** data nodes 0 and 1, witness 2, and optionally a learner 3 that replaces node 1. See
//! [`Bounds`] for the rest.

use stateright::{Model, Property};

use super::raft::{Config, NODES, Node, Raft, SAFE, Set, has, nodes_of, set_of};
use super::real::{Shard, id, last_id, node_of};
use super::{Memo, require, sized, spend, verify};
use crate::drive::witness::caught_up_data_nodes;
use crate::group::witness_compaction::Cuts;

const WITNESS: usize = 2;
const LEARNER: usize = 3;
const DATA: Set = 0b1011;
const REPLACEMENT: Config = Config {
    old: 0b0111,
    new: 0b1101,
};

const RETAINED: &str = "every data voter has the entries that the witness has discarded";
const RECOVERS: &str = "a data node can take over after any one failure";
const NEEDED: &str = "only the witness can give the replica a committed entry";
const COMPACTED: &str = "the witness discards new entries";
const PROMOTED: &str = "the learner's promotion is committed";

/// The state from which the search starts.
#[derive(Clone, Copy, Debug)]
enum Start {
    Settled,
    /// The witness has been elected, and the first leader has an entry that conflicts with its own.
    WitnessLeads,
    /// Node 1 has been elected without the entry that promotes the learner, which lags.
    PromotionInterrupted,
    /// Node 1 has been elected, and has let the witness discard entries that the learner lacks.
    CompactedByOther,
}

#[derive(Clone, Copy, Debug)]
struct Bounds {
    start: Start,
    learner: bool,
    writes: u8,
    elections: u8,
    /// The nodes that may win these elections. Node 0 is the first leader.
    candidates: &'static [usize],
    /// Appends without entries, which find the match index but truncate nothing.
    probes: u8,
}

#[derive(Clone, Copy, PartialEq)]
enum Rule {
    WitnessStands,
    CatchUpSuccessor,
    Limit,
    OnlyCommitted,
    NewLeaderCountsLearners,
    HoldWhileChanging,
    CountJoining,
    LearnerHasAllowed,
    LearnerHasFirstEntry,
    LearnersWait,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    raft: Raft,
    /// [`Cuts::allowed`] of node 0, which promotes the learner.
    allowed: u8,
    /// Whether node 0 has decided on the promotion, but not appended it yet.
    is_joining: bool,
    /// The highest limit that any leader has published.
    limit: u8,
    writes: u8,
    elections: u8,
    probes: u8,
}

impl State {
    fn discarded(&self) -> u8 {
        self.limit.min(self.raft.applied(WITNESS).end())
    }

    fn replicate(&mut self, leader: usize, to: usize, count: u8) -> Option<()> {
        let nodes = &self.raft.nodes;
        require(leader != WITNESS || nodes[to].log.shared(nodes[leader].log) >= self.discarded())?;
        self.raft.replicate(leader, to, count)
    }

    fn cuts(&self) -> Cuts {
        Cuts {
            allowed: self.allowed.into(),
            joining: None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Write(usize),
    Replicate { leader: usize, to: usize },
    Probe { leader: usize, to: usize },
    Elect { candidate: usize, voters: Set },
    DecidePromotion,
    AppendPromotion,
    LeaveJoint(usize),
}

struct Witness {
    bounds: Bounds,
    without: Option<Rule>,
    shard: Shard,
    limits: Memo<(Node, bool), Option<u64>>,
    recipients: Memo<Node, Set>,
    successors: Memo<Node, Set>,
}

impl Witness {
    fn new(bounds: Bounds, without: Option<Rule>) -> Witness {
        let members = set_of(|node| node != LEARNER || bounds.learner);
        let shard = Shard {
            members,
            witnesses: !DATA,
        };
        Witness {
            bounds,
            without,
            shard,
            limits: Memo::new(),
            recipients: Memo::new(),
            successors: Memo::new(),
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

    fn limit(&self, leader: &Node, is_joining: bool) -> Option<u64> {
        let mut metrics = self.shard.metrics(leader);
        match self.without {
            Some(Rule::Limit) => return Some(leader.committed().end().into()),
            Some(Rule::OnlyCommitted) => metrics.local_committed = last_id(leader.log),
            Some(Rule::NewLeaderCountsLearners) => {
                metrics.vote.leader_id = metrics.local_committed?.leader_id;
            }
            Some(Rule::HoldWhileChanging) => {
                metrics.committed_membership_config = metrics.membership_config.clone();
            }
            _ => {}
        }
        let joining = (is_joining && self.has(Rule::CountJoining)).then_some(id(LEARNER));
        Cuts {
            allowed: 0,
            joining,
        }
        .limit(&metrics, metrics.last_log_index)
    }

    fn publish_limit(&self, state: &mut State, leader: usize) {
        let (node, is_joining) = (state.raft.nodes[leader], state.is_joining && leader == 0);
        let limit = self
            .limits
            .get((node, is_joining), || self.limit(&node, is_joining));
        let Some(limit) = limit else { return };
        state.limit = state.limit.max(limit as u8);
        if leader == 0 && self.bounds.learner {
            let mut cuts = state.cuts();
            cuts.allow(limit);
            state.allowed = cuts.allowed as u8;
        }
    }

    fn may_promote(&self, state: &State) -> bool {
        let node = &state.raft.nodes[0];
        let Some(leader) = node.leader else {
            return false;
        };
        let (mut cuts, committed) = (state.cuts(), node.committed());
        let is_own = |index: &u8| committed.prefix(index + 1).last().0 == node.vote;
        let mut began = (0..committed.end()).find(is_own).map(u64::from);
        match self.without {
            Some(Rule::LearnerHasAllowed) => cuts.allowed = 0,
            Some(Rule::LearnerHasFirstEntry) => began = began.and(Some(0)),
            _ => {}
        }
        !has(node.log.config().voters(), LEARNER)
            && cuts.are_held(leader.matched[LEARNER].into(), began)
    }

    fn witness_stands(&self, raft: &Raft, alive: Set) -> bool {
        let log = raft.nodes[WITNESS].log;
        let behind = set_of(|node| raft.nodes[node].log.last() < log.last());
        behind & log.config().voters() & alive != 0 && self.has(Rule::WitnessStands)
    }

    fn successors(&self, witness: &Node) -> Set {
        if !self.has(Rule::CatchUpSuccessor) {
            return DATA;
        }
        self.successors.get(*witness, || {
            let found = caught_up_data_nodes(&self.shard.metrics(witness), None);
            set_of(|node| found.iter().any(|id| node_of(*id) == node))
        })
    }

    /// Runs a failover among `alive`, and returns whether a data node is eventually elected.
    fn recovers(&self, mut state: State, alive: Set) -> bool {
        if nodes_of(alive & DATA).any(|node| state.raft.can_win(node, alive)) {
            return true;
        }
        if !self.witness_stands(&state.raft, alive) || state.raft.elect(WITNESS, alive).is_none() {
            return false;
        }
        loop {
            let successors = self.successors(&state.raft.nodes[WITNESS]) & alive;
            if successors != 0 {
                return nodes_of(successors).all(|node| state.raft.can_win(node, alive));
            }
            let recipients = self.recipients(&state.raft.nodes[WITNESS]) & alive;
            if !nodes_of(recipients).any(|to| state.replicate(WITNESS, to, 1).is_some()) {
                return false;
            }
        }
    }
}

impl Model for Witness {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        use Action::*;
        let send = |to| Replicate { leader: 0, to };
        let elect = |candidate, voters| Elect { candidate, voters };
        let steps = match self.bounds.start {
            Start::Settled => vec![],
            Start::WitnessLeads => vec![Write(0), send(WITNESS), Write(0), elect(WITNESS, 0b110)],
            Start::PromotionInterrupted => {
                vec![
                    DecidePromotion,
                    Write(0),
                    send(1),
                    send(WITNESS),
                    AppendPromotion,
                    elect(1, 0b110),
                ]
            }
            Start::CompactedByOther => {
                let send = |to| Replicate { leader: 1, to };
                vec![elect(1, 0b110), send(0), send(WITNESS)]
            }
        };
        let mut state = State {
            raft: Raft::new(REPLACEMENT.old),
            allowed: 1,
            is_joining: false,
            limit: 1,
            writes: u8::MAX,
            elections: u8::MAX,
            probes: self.bounds.probes,
        };
        for step in steps {
            state = self.next_state(&state, step).expect("the step is enabled");
        }
        (state.writes, state.elections) = (self.bounds.writes, self.bounds.elections);
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for &candidate in self.bounds.candidates {
            if state.elections > 0 {
                let quorums = state.raft.quorums(candidate);
                actions.extend(quorums.map(|voters| Action::Elect { candidate, voters }));
            }
        }
        for leader in (0..NODES).filter(|it| state.raft.leads(*it)) {
            for to in nodes_of(self.recipients(&state.raft.nodes[leader])) {
                actions.push(Action::Replicate { leader, to });
                actions.push(Action::Probe { leader, to });
            }
            if leader != WITNESS {
                actions.extend([Action::Write(leader), Action::LeaveJoint(leader)]);
            }
        }
        if state.is_joining {
            actions.push(Action::AppendPromotion);
        } else if self.bounds.learner {
            actions.push(Action::DecidePromotion);
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = *last;
        match action {
            Action::Write(leader) => {
                spend(&mut state.writes)?;
                state.raft.write(leader);
            }
            Action::Replicate { leader, to } => {
                state.replicate(leader, to, 1)?;
                self.publish_limit(&mut state, leader);
            }
            Action::Probe { leader, to } => {
                spend(&mut state.probes)?;
                state.replicate(leader, to, 0)?;
                require(state.raft != last.raft)?;
                self.publish_limit(&mut state, leader);
            }
            Action::Elect { candidate, voters } => {
                spend(&mut state.elections)?;
                require(candidate != WITNESS || self.witness_stands(&last.raft, Set::MAX))?;
                state.raft.elect(candidate, voters)?;
            }
            Action::DecidePromotion => {
                require(self.may_promote(last))?;
                state.is_joining = true;
            }
            Action::AppendPromotion => {
                state.is_joining = false;
                state.raft.reconfigure(0, REPLACEMENT);
            }
            Action::LeaveJoint(leader) => {
                let node = &last.raft.nodes[leader];
                require(node.log.config().is_joint() && node.committed().config().is_joint())?;
                state.raft.reconfigure(leader, Config::of(REPLACEMENT.new));
            }
        }
        state.is_joining &= state.raft.nodes[0].vote == last.raft.nodes[0].vote;
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(SAFE, |_, state| state.raft.is_safe(|_| Set::MAX)),
            Property::<Self>::always(RETAINED, |_, state| {
                let (raft, discarded) = (&state.raft, state.discarded());
                let lacking = set_of(|node| raft.applied(node).end() < discarded);
                lacking & raft.committed.config().voters() == 0
            }),
            Property::<Self>::always(RECOVERS, |model, state| {
                let members = model.shard.members;
                nodes_of(members).all(|failed| {
                    let alive = members & !(1 << failed);
                    model.recovers(*state, alive)
                })
            }),
            Property::<Self>::sometimes(NEEDED, |_, state| {
                state.raft.leads(WITNESS) && state.raft.applied(1) != state.raft.committed
            }),
            Property::<Self>::sometimes(COMPACTED, |_, state| state.discarded() > 1),
            Property::<Self>::sometimes(PROMOTED, |_, state| {
                state.raft.committed.config() == Config::of(REPLACEMENT.new)
            }),
        ]
    }
}

const HANDOVER: Bounds = Bounds {
    start: Start::Settled,
    learner: false,
    writes: 2,
    elections: 2,
    candidates: &[0, 1, WITNESS],
    probes: 0,
};
const CONFLICT: Bounds = Bounds {
    start: Start::WitnessLeads,
    writes: 0,
    probes: 1,
    ..HANDOVER
};
const PROMOTION: Bounds = Bounds {
    learner: true,
    writes: 1,
    elections: 1,
    ..HANDOVER
};
const INTERRUPTED: Bounds = Bounds {
    start: Start::PromotionInterrupted,
    learner: true,
    writes: 0,
    elections: 1,
    candidates: &[0],
    probes: 1,
};
const NEW_LEADER: Bounds = Bounds {
    start: Start::CompactedByOther,
    ..INTERRUPTED
};

fn explore(name: &str, bounds: Bounds, reached: &[&'static str]) {
    verify(name, bounds, Witness::new(bounds, None), reached);
}

#[test]
fn handover() {
    explore(
        "witness/handover",
        sized(HANDOVER, |it| {
            (it.writes, it.elections, it.probes) = (3, 3, 1)
        }),
        &[NEEDED, COMPACTED],
    );
}

#[test]
fn conflict() {
    let bounds = sized(CONFLICT, |it| it.elections = 4);
    explore("witness/conflict", bounds, &[NEEDED, COMPACTED]);
}

#[test]
fn promotion() {
    explore(
        "witness/promotion",
        sized(PROMOTION, |it| (it.writes, it.probes) = (2, 1)),
        &[COMPACTED, PROMOTED],
    );
}

#[test]
fn interrupted_promotion() {
    let bounds = sized(INTERRUPTED, |it| {
        (it.elections, it.candidates) = (2, &[0, 1, WITNESS, LEARNER])
    });
    explore(
        "witness/interrupted-promotion",
        bounds,
        &[COMPACTED, PROMOTED],
    );
}

#[test]
fn promotion_by_a_new_leader() {
    let bounds = sized(NEW_LEADER, |it| (it.writes, it.elections) = (1, 2));
    explore("witness/new-leader", bounds, &[COMPACTED, PROMOTED]);
}

removed_rules! { Witness:
    without_the_witness_standing: WitnessStands, HANDOVER, RECOVERS;
    without_catching_up_the_successor: CatchUpSuccessor, HANDOVER, RECOVERS;
    without_the_compaction_limit: Limit, HANDOVER, RECOVERS;
    without_limiting_to_committed_entries: OnlyCommitted, CONFLICT, RECOVERS;
    without_a_new_leader_counting_learners: NewLeaderCountsLearners, INTERRUPTED, RETAINED;
    without_holding_the_limit_during_a_change: HoldWhileChanging, PROMOTION, RETAINED;
    without_counting_the_joining_member: CountJoining, PROMOTION, RECOVERS;
    without_the_learner_reaching_the_limit: LearnerHasAllowed, PROMOTION, RECOVERS;
    without_the_learner_reaching_the_own_term: LearnerHasFirstEntry, NEW_LEADER, RECOVERS;
    without_learners_waiting_for_the_first_commit: LearnersWait, INTERRUPTED, RECOVERS;
}
