//! Leases: no leader has a valid lease once a later one is elected.
//!
//! **Real code:** [`Acks`], [`Lease`], [`GroupConfig::promise`], [`GroupConfig::lease_under`],
//! [`Promises`] on an in-memory disk, [`Promise`], [`check_promises`] and [`transfer_releases`].
//!
//! **Abstracted:** openraft's own refusal to vote is a countdown. Clocks drift in the worst
//! direction: on each tick, promises age by 100 ms, and leases only by `lease_clock_percent` of
//! that. Connections may close at any time. A lease is renewed and revoked without delay. It starts
//! before the leader has committed an entry, which is earlier than in production.
//!
//! **Bounds:** three voters, election timeouts of one or two ticks, and unlimited time and
//! heartbeats. Vote requests and transfers may arrive arbitrarily late. See also [`Bounds`].

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use holdfast_ids::{NodeId, ShardId};
use stateright::{Model, Property};

use super::raft::{Ballot, Raft, ballot, has, term};
use super::real::{id, ids, last_id, leader_id};
use super::{Memo, block_on, refute, require, sized, spend, verify};
use crate::acks::Acks;
use crate::clock::{Moment, promised_now};
use crate::disk::{Disk, MemDisk};
use crate::failover::Promise;
use crate::group::votes::{check_promises, transfer_releases};
use crate::lease::Lease;
use crate::promises::Promises;
use crate::types::{GroupConfig, Role};

const TICK_MS: u64 = 100;
/// The longest election timeout, in ticks.
const TIMEOUT: u8 = 2;

const EXCLUSIVE: &str = "no lease is valid after a later election";
const SUCCEEDED: &str = "a successor has a lease while the first leader still leads";
const HONORED: &str = "a restarted node waits for longer than its new timeout";
const TRANSFERRED: &str = "a transfer elects a leader while a promise lasts";
const RELEASED: &str = "a node is released before its election timeout";

#[derive(Clone, Copy, Debug)]
struct Bounds {
    /// Candidacies other than those of transfers.
    candidacies: u8,
    /// Each restart may change the node's election timeout.
    restarts: u8,
    transfers: u8,
    /// Heartbeat responses that arrive late.
    late_acks: u8,
    /// Early releases from a promise. If there are any, promises last half the timeout.
    releases: u8,
    lease_clock_percent: u8,
}

#[derive(Clone, Copy, PartialEq)]
enum Rule {
    Promise,
    Margin,
    MeasureFromSending,
    MuteAfterRestart,
    PersistPromise,
    UseFollowersPromise,
    RevokeBeforeTransfer,
    TransferOnlyOwnPromises,
    ReleaseAfterPromise,
    NoAckWhileReleased,
}

/// An acknowledgement, in ticks. It is dropped when it is older than any lease.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Ack {
    age: u8,
    promise: u8,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Settled,
    Candidate,
    /// A candidate at the request of the leader.
    Successor,
    /// A leader that has begun a transfer.
    Leaving,
    /// A follower that holds a guard from [`Promise::release`].
    Released,
}

/// A node's state apart from Raft. Times are in ticks.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Process {
    phase: Phase,
    timeout: u8,
    /// The duration in the `promises` file.
    stored: u8,
    /// The time until openraft votes again.
    bound: u8,
    /// The time until the wait after a restart ends.
    mute: u8,
    acks: [Option<Ack>; 3],
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    raft: Raft,
    processes: [Process; 3],
    /// The highest ballot that has won an election.
    elected: Ballot,
    /// The transfer request in flight, with its successor.
    transfer: Option<(Ballot, usize)>,
    /// The response in flight, with its sender.
    response: Option<(Ballot, usize, Ack)>,
    candidacies: u8,
    restarts: u8,
    transfers: u8,
    late_acks: u8,
    releases: u8,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Tick,
    Heartbeat { leader: usize, to: usize },
    Append { leader: usize, to: usize },
    HeartbeatWithLateAck { leader: usize, to: usize },
    ReceiveAck(usize),
    Stand(usize),
    Vote { voter: usize, candidate: usize },
    Restart { node: usize, timeout: u8 },
    Transfer { leader: usize, to: usize },
    ReceiveTransfer(usize),
    Release(usize),
}

struct Leases {
    bounds: Bounds,
    without: Option<Rule>,
    files: Memo<(u8, u8, bool), (u8, u8)>,
    leases: Memo<(Ballot, u8, [Option<Ack>; 3]), bool>,
}

fn duration(ticks: u8) -> Duration {
    Duration::from_millis(TICK_MS * u64::from(ticks))
}

fn ticks(time: Duration) -> u8 {
    (time.as_millis() as u64 / TICK_MS) as u8
}

impl Leases {
    fn new(bounds: Bounds, without: Option<Rule>) -> Leases {
        Leases {
            bounds,
            without,
            files: Memo::new(),
            leases: Memo::new(),
        }
    }

    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// Returns the default configuration, scaled to an election timeout.
    fn config(&self, timeout: u8) -> GroupConfig {
        let (shard, name) = (ShardId([0; 20]), NodeId::default());
        let mut config = GroupConfig::new(shard, name, id(0), Role::Data, PathBuf::new());
        config.lease_margin /= u32::from(ticks(config.election_max) / timeout);
        config.election_max = duration(timeout);
        if !self.has(Rule::Margin) {
            config.lease_margin = Duration::ZERO;
        }
        if self.bounds.releases > 0 {
            config.early_election = duration(timeout / 2);
        }
        config
    }

    /// Returns how long a starting process is mute, and what its file holds before or after that.
    fn start(&self, stored: u8, timeout: u8, has_waited: bool) -> (u8, u8) {
        let run = || async move {
            let disk: Arc<dyn Disk> = Arc::new(MemDisk::new());
            let dir = Path::new("/group");
            disk.create_dir_all(dir).await.unwrap();
            let begin = |timeout| Promises::begin(disk.clone(), dir, duration(timeout));
            begin(stored).await.unwrap();
            let promises = begin(timeout).await.unwrap();
            if has_waited {
                promises.forget_earlier().await.unwrap();
            }
            let next = begin(0).await.unwrap();
            (ticks(promises.longest()), ticks(next.longest()))
        };
        self.files
            .get((stored, timeout, has_waited), || block_on(run()))
    }

    fn has_lease(&self, state: &State, node: usize) -> bool {
        let (process, vote) = (&state.processes[node], state.raft.nodes[node].vote);
        let is_revoked = process.phase == Phase::Leaving && self.has(Rule::RevokeBeforeTransfer);
        if !state.raft.leads(node) || is_revoked {
            return false;
        }
        self.leases.get((vote, process.timeout, process.acks), || {
            let (leader, acks) = (leader_id(vote), Acks::default());
            let now = Moment::default().after(Duration::from_secs(1));
            for (follower, ack) in process.acks.iter().enumerate() {
                let Some(ack) = ack else { continue };
                let age = duration(ack.age) * u32::from(self.bounds.lease_clock_percent) / 100;
                acks.note(id(follower), leader, now.before(age), duration(ack.promise));
            }
            let promise = acks
                .promise(leader)
                .filter(|_| self.has(Rule::UseFollowersPromise));
            let lease = Lease::new(self.config(process.timeout).lease_under(promise));
            if let Some(since) = acks.quorum(leader, id(node), now, &[ids(0b111)]) {
                lease.grant(leader.term, since);
            }
            lease.valid(leader.term, now)
        })
    }

    /// Releases a follower that has received no message for `silence`. Returns whether it would still
    /// acknowledge a heartbeat, or `None` if it is not released.
    fn release(&self, process: &Process, vote: Ballot, silence: u8) -> Option<bool> {
        let (promise, leader, renewed) = (Promise::default(), leader_id(vote), promised_now());
        promise.renew(leader, renewed);
        promise.on_disconnected();
        let length = match self.has(Rule::ReleaseAfterPromise) {
            true => self.config(process.timeout).promise(),
            false => Duration::ZERO,
        };
        let now = renewed + duration(silence);
        let _released = promise.release(leader, length, now)?;
        Some(promise.renew(leader, now))
    }

    fn is_free(&self, process: &Process) -> bool {
        process.bound == 0 || process.phase == Phase::Released || !self.has(Rule::Promise)
    }

    fn heartbeat(&self, state: &mut State, leader: usize, to: usize) -> Option<Ack> {
        let vote = state.raft.nodes[leader].vote;
        state.raft.follow(to, vote)?;
        let process = &mut state.processes[to];
        if process.phase != Phase::Released {
            process.phase = Phase::Settled;
        } else if self.has(Rule::NoAckWhileReleased) {
            require(self.release(process, vote, TIMEOUT)?)?;
        }
        (process.bound, process.acks) = (process.timeout, [None; 3]);
        let promise = ticks(self.config(process.timeout).promise());
        Some(Ack { age: 0, promise })
    }

    /// With three voters, one vote elects the candidate.
    fn vote(&self, state: &mut State, voter: usize, candidate: usize) -> Option<()> {
        let (process, request) = (&state.processes[voter], state.raft.nodes[candidate]);
        let own = leader_id(state.raft.nodes[voter].vote);
        let transfer = state.processes[candidate].phase == Phase::Successor
            && (transfer_releases(own, last_id(request.log))
                || !self.has(Rule::TransferOnlyOwnPromises));
        let is_followed = process.acks != [None; 3];
        check_promises(
            transfer,
            process.mute > 0,
            false,
            duration(is_followed.into()),
        )
        .ok()?;
        require(transfer || self.is_free(process))?;
        require(has(state.raft.supporters(candidate), voter))?;
        state.accept(voter, request.vote, Phase::Settled)?;
        state.raft.lead(candidate);
        state.processes[candidate].phase = Phase::Settled;
        state.elected = state.elected.max(request.vote);
        Some(())
    }

    fn tick(&self, state: &mut State) {
        for process in &mut state.processes {
            if process.mute == 1 {
                process.stored = self.start(process.stored, process.timeout, true).1;
            }
            process.mute = process.mute.saturating_sub(1);
            process.bound = process.bound.saturating_sub(1);
            for slot in &mut process.acks {
                slot.take_if(|ack| {
                    ack.age += 1;
                    ack.age > TIMEOUT
                });
            }
        }
        state.response.take_if(|(.., ack)| {
            ack.age += 1;
            ack.age > TIMEOUT
        });
    }
}

impl State {
    /// Makes `node` vote for a candidate, which ends its promise and its leadership.
    fn accept(&mut self, node: usize, vote: Ballot, phase: Phase) -> Option<()> {
        let process = &mut self.processes[node];
        (process.phase, process.bound, process.acks) = (phase, 0, [None; 3]);
        self.raft.follow(node, vote)
    }

    fn stand(&mut self, node: usize, phase: Phase) -> Option<()> {
        let vote = ballot(term(self.raft.nodes[node].vote) + 1, node);
        self.accept(node, vote, phase)
    }
}

impl Model for Leases {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let process = Process {
            timeout: TIMEOUT,
            stored: TIMEOUT,
            ..Process::default()
        };
        vec![State {
            raft: Raft::new(0b111),
            processes: [process; 3],
            elected: ballot(1, 0),
            transfer: None,
            response: None,
            candidacies: self.bounds.candidacies,
            restarts: self.bounds.restarts,
            transfers: self.bounds.transfers,
            late_acks: self.bounds.late_acks,
            releases: self.bounds.releases,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        use Action::*;
        let stands = |it: &Process| matches!(it.phase, Phase::Candidate | Phase::Successor);
        // The search ends where no lease can become stale: no election is left, and no deposed
        // leader remains.
        let is_deposed = |it| state.raft.leads(it) && state.raft.nodes[it].vote < state.elected;
        let is_pending = |(vote, to): (Ballot, usize)| state.raft.nodes[to].vote == vote;
        if state.candidacies + state.transfers == 0
            && !state.transfer.is_some_and(is_pending)
            && !state.processes.iter().any(stands)
            && !(0..3).any(is_deposed)
        {
            return;
        }
        actions.push(Tick);
        for node in 0..3 {
            let (leader, candidate, others) = (node, node, [(node + 1) % 3, (node + 2) % 3]);
            if state.restarts > 0 {
                actions.extend([1, TIMEOUT].map(|timeout| Restart { node, timeout }));
            }
            if stands(&state.processes[node]) {
                actions.extend(others.map(|voter| Vote { voter, candidate }));
            }
            if !state.raft.leads(node) {
                actions.extend_from_slice(&[Stand(node), ReceiveTransfer(node), Release(node)]);
                continue;
            }
            actions.push(ReceiveAck(leader));
            for to in others {
                actions.push(Heartbeat { leader, to });
                actions.push(Append { leader, to });
                actions.push(HeartbeatWithLateAck { leader, to });
                actions.push(Transfer { leader, to });
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let (mut state, nodes) = (*last, &last.raft.nodes);
        match action {
            Action::Tick => self.tick(&mut state),
            Action::Heartbeat { leader, to } => {
                state.processes[leader].acks[to] = Some(self.heartbeat(&mut state, leader, to)?);
            }
            Action::Append { leader, to } => {
                state.raft.replicate(leader, to, 8)?;
                return self.next_state(&state, Action::Heartbeat { leader, to });
            }
            Action::HeartbeatWithLateAck { leader, to } => {
                spend(&mut state.late_acks)?;
                let ack = self.heartbeat(&mut state, leader, to)?;
                state.response = Some((nodes[leader].vote, to, ack));
            }
            Action::ReceiveAck(leader) => {
                let (vote, from, mut ack) = state.response.take()?;
                if !self.has(Rule::MeasureFromSending) {
                    ack.age = 0;
                }
                let known = state.processes[leader].acks[from].replace(ack);
                require(vote == nodes[leader].vote && known.is_none_or(|it| it.age > ack.age))?;
            }
            Action::Stand(node) => {
                spend(&mut state.candidacies)?;
                require(last.processes[node].mute == 0 && self.is_free(&last.processes[node]))?;
                state.stand(node, Phase::Candidate)?;
            }
            Action::Vote { voter, candidate } => self.vote(&mut state, voter, candidate)?,
            Action::Restart { node, timeout } => {
                spend(&mut state.restarts)?;
                state.raft.restart(node);
                let (mute, stored) = match self.without {
                    Some(Rule::MuteAfterRestart) => (0, timeout),
                    Some(Rule::PersistPromise) => (timeout, timeout),
                    _ => self.start(last.processes[node].stored, timeout, false),
                };
                state.processes[node] = Process {
                    timeout,
                    stored,
                    mute,
                    ..Process::default()
                };
            }
            Action::Transfer { leader, to } => {
                spend(&mut state.transfers)?;
                require(nodes[to].log == nodes[leader].log)?;
                state.processes[leader].phase = Phase::Leaving;
                state.transfer = Some((nodes[leader].vote, to));
            }
            Action::ReceiveTransfer(node) => {
                let (vote, successor) = state.transfer?;
                require(vote == nodes[node].vote)?;
                state.processes[node].bound = 0;
                if node == successor {
                    state.stand(node, Phase::Successor)?;
                }
            }
            Action::Release(node) => {
                spend(&mut state.releases)?;
                let process = &mut state.processes[node];
                require(process.bound > 0)?;
                self.release(process, nodes[node].vote, process.timeout - process.bound)?;
                process.phase = Phase::Released;
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(EXCLUSIVE, |model, state| {
                let is_deposed = |node: usize| state.raft.nodes[node].vote < state.elected;
                !(0..3).any(|node| is_deposed(node) && model.has_lease(state, node))
            }),
            Property::<Self>::sometimes(SUCCEEDED, |model, state| {
                state.raft.leads(0) && model.has_lease(state, 1)
            }),
            Property::<Self>::sometimes(HONORED, |_, state| {
                state.processes[1].mute > state.processes[1].timeout
            }),
            Property::<Self>::sometimes(TRANSFERRED, |_, state| {
                state.raft.leads(1) && state.processes[0].acks[2].is_some_and(|it| it.age == 0)
            }),
            Property::<Self>::sometimes(RELEASED, |_, state| {
                state.processes[1].phase == Phase::Released
            }),
        ]
    }
}

const BASE: Bounds = Bounds {
    candidacies: 1,
    restarts: 0,
    transfers: 0,
    late_acks: 0,
    releases: 0,
    lease_clock_percent: 85,
};
const DRIFT: Bounds = Bounds {
    candidacies: 2,
    late_acks: 1,
    ..BASE
};
const RESTART: Bounds = Bounds {
    restarts: 3,
    ..BASE
};
const TRANSFER: Bounds = Bounds {
    transfers: 1,
    restarts: 1,
    ..BASE
};
const RELEASE: Bounds = Bounds {
    releases: 2,
    restarts: 1,
    ..BASE
};

fn explore(name: &str, bounds: Bounds, reached: &[&'static str]) {
    verify(name, bounds, Leases::new(bounds, None), reached);
}

#[test]
fn drift() {
    explore(
        "leases/drift",
        sized(DRIFT, |it| (it.candidacies, it.restarts) = (3, 1)),
        &[SUCCEEDED],
    );
}

#[test]
fn restart() {
    explore(
        "leases/restart",
        sized(RESTART, |it| it.candidacies = 2),
        &[SUCCEEDED, HONORED],
    );
}

#[test]
fn transfer() {
    explore(
        "leases/transfer",
        sized(TRANSFER, |it| it.candidacies = 2),
        &[SUCCEEDED, TRANSFERRED],
    );
}

#[test]
fn early_election() {
    let bounds = sized(RELEASE, |it| it.transfers = 1);
    explore("leases/early-election", bounds, &[SUCCEEDED, RELEASED]);
}

/// A rate of zero models a paused virtual machine, or a clock that omits suspended time.
#[test]
fn drift_beyond_the_margin_is_unsafe() {
    for lease_clock_percent in [84, 0] {
        refute(
            Leases::new(
                Bounds {
                    lease_clock_percent,
                    ..BASE
                },
                None,
            ),
            EXCLUSIVE,
        );
    }
}

removed_rules! { Leases:
    without_promises: Promise, DRIFT, EXCLUSIVE;
    without_the_margin: Margin, DRIFT, EXCLUSIVE;
    without_measuring_from_sending: MeasureFromSending, DRIFT, EXCLUSIVE;
    without_waiting_after_a_restart: MuteAfterRestart, RESTART, EXCLUSIVE;
    without_persisting_the_promise: PersistPromise, RESTART, EXCLUSIVE;
    without_the_followers_promise: UseFollowersPromise, RESTART, EXCLUSIVE;
    without_revoking_before_a_transfer: RevokeBeforeTransfer, TRANSFER, EXCLUSIVE;
    without_refusing_a_late_transfer: TransferOnlyOwnPromises, TRANSFER, EXCLUSIVE;
    without_waiting_before_a_release: ReleaseAfterPromise, RELEASE, EXCLUSIVE;
    without_refusing_heartbeats_once_released: NoAckWhileReleased, RELEASE, EXCLUSIVE;
}
