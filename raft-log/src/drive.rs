//! The tasks of a group: the leadership and its leases, the way of proposals into openraft, snapshots and
//! the cutting of the log, and a witness's short leaderships.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use holdfast_ids::{MemberId, NodeId};
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft_rt::Instant as _;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::app::Written;
use crate::clock::{Moment, promised_now};
use crate::greet::greet;
use crate::group::{Core, Metrics, SharedState};
use crate::lease::speaks;
use crate::log::SALTED;
use crate::members;
use crate::net::{self, Callee};
use crate::planted::planted;
use crate::propose::{Pending, Responder, Seat};
use crate::raft::{Fence, LeaderId, Proposal, SnapshotMeta, Vote, vote_to_wire};
use crate::repair;
use crate::rt;
use crate::scrub;
use crate::snapshots::{Stored, header_of};
use crate::succeed::succeed;
use crate::ticks::{self, Cadence};
use crate::types::{Leadership, LeadershipId, Role, SILENT};

/// How often things are looked at that are soon over.
const POLL: Duration = Duration::from_millis(40);
/// How often the log's length is looked at, and a little more.
const LOG_PAUSE: Duration = Duration::from_millis(200);
/// If a vote takes longer to write, openraft's clock stands still until it is there.
const SLOW_VOTE: Duration = Duration::from_secs(2);
/// A node that does not serve for so many election time-outs after it was elected has another one lead.
const ABSENT: u32 = 4;
/// A leader's disk may lack so much of what the others have committed: this part of the longest backlog.
const OVERDUE: u64 = 8;
/// How long after a snapshot that failed the next one begins: as long as that one took, within
/// these bounds. Where the disk is too small, each one keeps it full for a while.
const SNAPSHOT_RETRY: Duration = Duration::from_secs(5);
const SNAPSHOT_RETRY_MAX: Duration = Duration::from_secs(600);
/// Entries that a member needs behind the snapshot that it is sent are kept until the log is so many times as long as it
/// should be; those on their way to a slow member, so many times.
const NEEDED: u64 = 5;
const SLOW_MEMBER: u64 = 6;
/// The log should be as long as the last snapshot divided by this, where that is more. Each snapshot
/// writes all of the data, and much is written while a long one is taken, sent and loaded. A shard
/// with much data would take one after the other, and its members never catch up.
const SNAPSHOT_PART: u64 = 8;
/// A witness cuts its log when it is longer than this many segments.
const WITNESS_SEGMENTS: u64 = 2;

/// Starts a group's tasks.
pub fn spawn(core: &Arc<Core>, proposals: mpsc::UnboundedReceiver<Option<Pending>>) {
    rt::spawn(pump(core.clone(), proposals));
    rt::spawn(leadership(core.clone()));
    rt::spawn(pace(core.clone()));
    rt::spawn(cut(core.clone()));
    rt::spawn(load(core.clone()));
    rt::spawn(greet(core.clone()));
    rt::spawn(confirm(core.clone()));
    rt::spawn(forget_promises(core.clone()));
    rt::spawn(scrub::run(core.clone()));
    match core.config.role {
        Role::Data => {
            rt::spawn(unmute(core.clone()));
            rt::spawn(members::tend(core.clone()));
            rt::spawn(succeed(core.clone()));
        }
        Role::Witness => {
            rt::spawn(witness(core.clone()));
        }
    }
}

/// Lets a data node stand for election once no promise of an earlier incarnation can be broken by it, and
/// its log is repaired.
async fn unmute(core: Arc<Core>) {
    repair::run(&core).await;
    if let Some(until) = core.mute_until {
        let me = core.config.me;
        // The only voter has promised nobody anything.
        let others = core.raft.with_raft_state(move |state| {
            state
                .membership_state
                .effective()
                .voter_ids()
                .any(|voter| voter != me)
        });
        if others.await.unwrap_or(true) {
            sleep(until.saturating_duration_since(promised_now())).await;
        }
    }
    core.may_stand.store(true, Ordering::Relaxed);
    core.wake.notify_one();
}

/// What earlier incarnations have promised is over some time.
async fn forget_promises(core: Arc<Core>) {
    let Some(until) = core.mute_until else { return };
    sleep(until.saturating_duration_since(promised_now())).await;
    if let Err(error) = core.promises.forget_earlier().await {
        // The next start is silent for longer than it need be.
        tracing::debug!(shard = %core.config.shard, "the length of promises is not noted: {error}");
    }
}

impl Core {
    /// The time until the next tick: a moment at which a leader may have to say that it is there, and at which things are
    /// looked at that no event announces. What all groups of a process do again and again they do at these moments: a
    /// process that has nothing to do is woken up once for all of it.
    pub fn until_tick(&self) -> Duration {
        ticks::until(self.clock.now(), self.config.tick())
    }

    /// Sleeps until the first tick after `time`.
    pub async fn doze(&self, time: Duration) {
        let due = self.clock.now().after(time);
        sleep(time + ticks::until(due, self.config.tick())).await;
    }
}

/// Has a leader tell the others that it is there, and openraft look at its time-outs only where one may run out.
///
/// openraft's own clock would do both. But it wakes the process up sixty times a second for a heartbeat every 80 ms, and
/// for time-outs that each heartbeat puts off.
async fn pace(core: Arc<Core>) {
    let mut heartbeats = Cadence::default();
    loop {
        sleep(core.until_tick()).await;
        if core.stopping.load(Ordering::Relaxed) {
            return;
        }
        let (now, tick) = (core.clock.now(), core.config.tick());
        let leads = leader_term(&core, &core.metrics()).is_some();
        // openraft does nothing else while a vote is being written, which may take days where the
        // disk is full. Its clock would fill the queue of its own messages. It adds one itself once
        // the vote is there, and would wait for ever for room.
        let waits = core.log.is_voting_for(SLOW_VOTE);
        let is_timed = !leads && !waits && !core.heeds(now);
        core.raft.runtime_config().tick(is_timed);
        let left = ticks::until(now, tick);
        if leads
            && core.speaks.load(Ordering::Relaxed)
            && heartbeats.is_due(now, left, tick, core.config.heartbeat)
            && core.raft.trigger().heartbeat().await.is_err()
        {
            return;
        }
    }
}

/// Has the state machine load each snapshot that has come, also if no entry comes after it.
async fn load(core: Arc<Core>) {
    loop {
        core.applied.unloaded.notified().await;
        if core.stopping.load(Ordering::Relaxed) {
            return;
        }
        let loading = core
            .raft
            .with_state_machine(|machine| Box::pin(async move { machine.load().await }));
        match loading.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                return core
                    .log
                    .fail(format!("a snapshot cannot be loaded: {error}"));
            }
            // It has stopped.
            Err(_) => return,
        }
    }
}

/// Hands proposals to openraft, in order.
async fn pump(core: Arc<Core>, mut proposals: mpsc::UnboundedReceiver<Option<Pending>>) {
    while let Some(Some(pending)) = proposals.recv().await {
        wait_for_disk(&core, &pending.fence).await;
        // openraft would refuse it without a lease, and the leadership would end. A slow disk or network
        // is no reason for that: it is held back until the lease is renewed, or the leadership ends anyhow.
        while !core.writable.valid(pending.leader.term, core.clock.now())
            && !pending.fence.is_broken()
        {
            if core.stopping.load(Ordering::Relaxed) {
                return;
            }
            sleep(Duration::from_millis(2)).await;
        }
        if pending.fence.is_broken() {
            continue;
        }
        let responder = Responder::new(pending.fence.clone(), core.wake.clone());
        let fence = Some((pending.fence, pending.number));
        let write = core
            .raft
            .write(Proposal {
                data: pending.data,
                fence,
            })
            .with_leader(pending.leader)
            .responder(responder);
        if write.await.is_err() {
            return;
        }
    }
}

/// While this leader's own disk is far behind those of the others, holds proposals back: memory must not take what it
/// does not write. If it writes nothing at all, another one is to lead.
async fn wait_for_disk(core: &Arc<Core>, fence: &Fence) {
    let flushed = core.log.watch_flushed();
    let (mut last, mut since) = (flushed.get(), core.clock.now());
    while core.log.overdue_bytes() > core.config.backlog_bytes_max / OVERDUE
        && !fence.is_broken()
        && !core.stopping.load(Ordering::Relaxed)
    {
        // What is still to be proposed goes along with the leadership.
        if SharedState::lock(&core.shared).leaving.is_some() {
            return;
        }
        let now = core.clock.now();
        if flushed.get() != last {
            (last, since) = (flushed.get(), now);
        } else if now.since(since) > core.config.election_max * ABSENT
            && let Some(next) = core.any_next_leader()
        {
            since = now;
            tracing::warn!(
                shard = %core.config.shard, to = %core.name_of(&next),
                "this node's disk does not take the log in: another one is to lead"
            );
            let core = core.clone();
            rt::spawn(async move { core.hand_over(next).await });
        }
        sleep(Duration::from_millis(2)).await;
    }
}

/// Looks after the leadership: takes it, renews its leases, and gives it up.
///
/// openraft's metrics change several times with each entry; only what may change the leadership is looked at as soon
/// as it does, the rest at each tick.
async fn leadership(core: Arc<Core>) {
    let metrics = core.raft.metrics();
    let mut standing = core.raft.server_metrics();
    let mut applied = core.applied.index.subscribe();
    let mut failed = core.log.watch_failed();
    let mut absent = Absent::default();
    loop {
        // Whoever has just been elected waits until the entry that opens the leadership is applied.
        let is_elected = standing.borrow_watched().state == ServerState::Leader;
        let waits = is_elected && SharedState::lock(&core.shared).seat.is_none();
        let began = core.clock.now();
        let tick = core.until_tick();
        tokio::select! {
            biased;
            changed = standing.changed() => {
                if changed.is_err() {
                    note_end(&core, &metrics.borrow_watched());
                    break;
                }
            }
            _ = applied.changed(), if waits => {}
            _ = failed.changed() => {}
            _ = core.wake.notified() => {}
            // The lease can be renewed.
            _ = core.context.acks.followed() => {}
            _ = sleep(tick) => {}
        }
        if core.stopping.load(Ordering::Relaxed) {
            break;
        }
        if core.log.watch_failed().get().is_some() {
            // openraft hears of it with its next write. There may never be one: as a leader it would go on to send
            // heartbeats, and nobody else would be elected.
            close(&core, 0, None);
            let _ = core.raft.shutdown().await;
            return;
        }
        core.note_sleep(tick, core.clock.now().since(began));
        drop(standing.borrow_and_update());
        let now = metrics.borrow_watched().clone();
        note_end(&core, &now);
        look(&core, &now);
        absent.look(&core, &now);
    }
    close(&core, 0, None);
}

/// Since when this node has been elected without serving. What it has to apply first may take it minutes, as when it
/// has just begun to load a snapshot. Another one may be done already.
#[derive(Default)]
struct Absent(Option<(LeaderId, Moment)>);

impl Absent {
    fn look(&mut self, core: &Arc<Core>, metrics: &Metrics) {
        let waits = |leader_term: &LeaderId| {
            core.config.role == Role::Data
                // Before that it is the disks that take their time.
                && metrics.local_committed.is_some_and(|id| id.leader_id == *leader_term)
                && core.applied.first_index_of(*leader_term).is_none()
                && SharedState::lock(&core.shared).leaving.is_none()
        };
        let Some(leader_term) = leader_term(core, metrics).filter(waits) else {
            self.0 = None;
            return;
        };
        let now = core.clock.now();
        let since = match self.0 {
            Some((of, since)) if of == leader_term => since,
            _ => now,
        };
        self.0 = Some((leader_term, since));
        if now.since(since) < core.config.election_max * ABSENT {
            return;
        }
        // Any: the one with the longest log may be as busy.
        let Some(next) = core.any_next_leader() else {
            return;
        };
        self.0 = None;
        tracing::info!(
            shard = %core.config.shard, to = %core.name_of(&next),
            "this node has been elected and is busy: another one is to lead"
        );
        let core = core.clone();
        rt::spawn(async move { core.hand_over(next).await });
    }
}

/// Says that the group has failed when openraft has stopped by itself, as it does when an entry cannot be applied: a
/// member that lives on without it would stay behind for good, and nobody would know.
fn note_end(core: &Core, metrics: &Metrics) {
    if let Err(fatal) = &metrics.running_state
        && !matches!(fatal, Fatal::Stopped)
        && !core.stopping.load(Ordering::Relaxed)
    {
        core.log.fail(fatal.to_string());
    }
}

/// Ends the leadership, if there is one. The lease ends first: nobody reads under a leadership that is over.
fn close(core: &Core, term: u64, leader: Option<NodeId>) {
    core.lease.revoke();
    if let Some(seat) = SharedState::lock(&core.shared).seat.take() {
        seat.fence.break_off();
        tracing::debug!(shard = %core.config.shard, term = seat.id.term, "leadership is over");
    }
    core.leadership.set(Leadership::Follower { leader, term });
}

/// Whether this node leads, and in which term.
fn leader_term(core: &Core, metrics: &Metrics) -> Option<LeaderId> {
    let leader = metrics.vote.leader_id;
    let leads = metrics.state == ServerState::Leader
        && metrics.vote.committed
        && leader.node_id == core.config.me
        && metrics.running_state.is_ok();
    leads.then_some(leader)
}

/// Whether this node is the group's only voter.
pub fn is_alone(core: &Core, metrics: &Metrics) -> bool {
    let mut voters = metrics.membership_config.membership().voter_ids();
    voters.next() == Some(core.config.me) && voters.next().is_none()
}

fn look(core: &Arc<Core>, metrics: &Metrics) {
    let leader = metrics
        .current_leader
        .filter(|leader| *leader != core.config.me)
        .and_then(|leader| metrics.membership_config.membership().get_node(&leader))
        .map(|member| member.name);
    let term = metrics.current_term;
    let leader_term =
        leader_term(core, metrics).filter(|_| core.log.watch_failed().get().is_none());
    // Alone it needs no answers.
    let with_answers = leader_term.is_some() && !is_alone(core, metrics);
    core.log.tell_with_answers(with_answers);
    let Some(leader_term) = leader_term else {
        core.writable.revoke();
        core.followed.revoke();
        core.speaks.store(true, Ordering::Relaxed);
        core.context.unfollowed.store(false, Ordering::Relaxed);
        SharedState::lock(&core.shared).leaving = None;
        close(core, term, leader);
        return;
    };
    core.hearing.hear(core.clock.now(), SILENT);
    note_matched(core, metrics);
    renew(core, metrics, leader_term);
    speak(core, leader_term);
    let (seated, used, leaving) = {
        let shared = SharedState::lock(&core.shared);
        let seated = shared
            .seat
            .as_ref()
            .map(|s| (s.leader == leader_term, s.fence.is_broken()));
        (
            seated,
            shared.used == Some(leader_term),
            shared.leaving == Some(leader_term),
        )
    };
    match seated {
        Some((true, false)) => return,
        Some(_) => close(core, term, None),
        None => {}
    }
    if leaving || core.config.role == Role::Witness {
        core.leadership.set(Leadership::Follower {
            leader: Some(core.config.name),
            term,
        });
        return;
    }
    let first_index = match used {
        // A proposal was refused in this term. Everything of it that did enter the log stands
        // before an entry written now.
        true => next_opening(core, leader_term),
        false => core.applied.first_index_of(leader_term),
    };
    let Some(first_index) = first_index else {
        return;
    };
    let id = LeadershipId {
        term: leader_term.term,
        first_index,
    };
    let seat = Seat {
        id,
        leader: leader_term,
        fence: Arc::new(Fence::default()),
        next: 0,
        backlog: Arc::default(),
    };
    {
        let mut shared = SharedState::lock(&core.shared);
        if shared.leaving == Some(leader_term) {
            // A transfer has begun while the entry was written. What was proposed now would be lost.
            return;
        }
        shared.seat = Some(seat);
        shared.used = Some(leader_term);
        shared.opening = None;
    }
    tracing::debug!(shard = %core.config.shard, term = id.term, first_index, "leads");
    renew(core, metrics, leader_term);
    core.leadership.set(Leadership::Leader(id));
}

/// The entry with which another seat of this term begins, once it is applied. Has it written.
///
/// That takes as long as the disks do. With a limit to each try, a leader would not serve again
/// while they are slow.
fn next_opening(core: &Arc<Core>, leader_term: LeaderId) -> Option<u64> {
    let opening = SharedState::lock(&core.shared).opening;
    if let Some((_, index)) = opening.filter(|(of, _)| *of == leader_term) {
        return index;
    }
    if !core.writable.valid(leader_term.term, core.clock.now()) {
        return None;
    }
    SharedState::lock(&core.shared).opening = Some((leader_term, None));
    let core = core.clone();
    rt::spawn(async move {
        let written = core.raft.write_blank().await;
        let written = written.ok().map(|written| written.log_id);
        let index = written.filter(|id| id.leader_id == leader_term);
        let index = index.map(|id| id.index);
        {
            let mut shared = SharedState::lock(&core.shared);
            if shared.opening == Some((leader_term, None)) {
                // If it was refused, it is tried again.
                shared.opening = index.map(|index| (leader_term, Some(index)));
            }
        }
        if index.is_some() {
            core.wake.notify_one();
        }
    });
    None
}

/// Renews the leases by what a quorum has acknowledged.
fn renew(core: &Core, metrics: &Metrics, leader_term: LeaderId) {
    let now = core.clock.now();
    let trusts_itself = is_alone(core, metrics) && !core.changes.are_under_way();
    if trusts_itself {
        core.writable.grant(leader_term.term, now);
    } else if let Some(acked) = metrics.last_quorum_acked {
        // openraft has a lease of its own, by its own clock and reckoning.
        let age = promised_now().saturating_duration_since(*acked);
        core.writable.grant(leader_term.term, now.before(age));
    }
    let acked = if is_alone(core, metrics) {
        trusts_itself.then_some(now)
    } else {
        let membership = metrics.membership_config.membership();
        let configs = membership.get_joint_config();
        core.context
            .acks
            .quorum(leader_term, core.config.me, now, configs)
    };
    let Some(acked) = acked else { return };
    core.followed.grant(leader_term.term, acked);
    let shared = SharedState::lock(&core.shared);
    let seated = shared
        .seat
        .as_ref()
        .is_some_and(|s| s.leader == leader_term && !s.fence.is_broken());
    // Under the lock of the shared state, where a handover is marked before the lease is revoked.
    if seated && shared.leaving != Some(leader_term) {
        let promise = core.context.acks.promise(leader_term);
        core.lease.set_length(core.config.lease_under(promise));
        core.lease.grant(leader_term.term, acked);
    }
}

/// Has heartbeats sent, or none for a while if no quorum follows.
fn speak(core: &Core, leader_term: LeaderId) {
    let now = core.clock.now();
    let since = core
        .followed
        .followed_since(leader_term.term)
        .unwrap_or_else(|| {
            // A quorum has just elected it.
            core.followed.grant(leader_term.term, now);
            now
        });
    // Whoever did not run has heard nobody.
    let starved = core.starved.load(Ordering::Relaxed);
    let (silent, patience) = (now.since(since), core.followed.length());
    // Whoever follows a leader that was given up was given up as well. It asks others only once it
    // hears no leader.
    let speaks = !core.removed.get() && (starved || speaks(silent, patience));
    core.speaks.store(speaks, Ordering::Relaxed);
    let unfollowed = !starved && silent >= patience;
    core.context.unfollowed.store(unfollowed, Ordering::Relaxed);
}

/// While reads wait for a round of confirmations, has it begin at once instead of with the next heartbeat.
async fn confirm(core: Arc<Core>) {
    let acks = &core.context.acks;
    loop {
        acks.asked().await;
        if core.stopping.load(Ordering::Relaxed) {
            return;
        }
        let mut heartbeat = true;
        while let Some(wanted) = acks.wanted() {
            if core.stopping.load(Ordering::Relaxed) {
                return;
            }
            let metrics = core.metrics();
            let Some(leader_term) = leader_term(&core, &metrics) else {
                if matches!(core.leadership.get(), Leadership::Leader(_)) {
                    sleep(POLL).await;
                } else {
                    // Whoever waits hears that the leadership is over.
                    acks.done(wanted);
                }
                continue;
            };
            renew(&core, &metrics, leader_term);
            let since = core.lease.followed_since(leader_term.term);
            if since > Some(wanted) {
                acks.done(wanted);
                core.confirmed.set(since);
                continue;
            }
            // Without a quorum it has to be silent at times, also if somebody wants to read.
            let speaks = core.speaks.load(Ordering::Relaxed);
            if heartbeat && speaks && core.raft.trigger().heartbeat().await.is_err() {
                return;
            }
            heartbeat = timeout(core.config.heartbeat, acks.news()).await.is_err();
        }
    }
}

/// As leader: how far every data voter has the log, and a member that is about to vote.
fn note_matched(core: &Core, metrics: &Metrics) {
    // A removal may never be committed. Until it is, witnesses keep what the one to be removed lacks.
    if metrics.membership_config != metrics.committed_membership_config {
        return;
    }
    let Some(replication) = &metrics.replication else {
        return;
    };
    // Held until the witnesses can be told: see `Core::promote`.
    let mut cuts = core.cuts();
    let membership = metrics.membership_config.membership();
    let keeps_data = |id: &MemberId| {
        let member = membership.get_node(id);
        member.is_none_or(|member| member.role == Role::Data)
    };
    let matched = |id: MemberId| {
        let matched = if id == core.config.me {
            core.log.watch_flushed().get()
        } else {
            replication.get(&id).copied().flatten().map(|id| id.index)
        };
        matched.map_or(0, |index| index + 1)
    };
    let voters = membership.voter_ids().filter(keeps_data);
    let Some(lowest) = voters.chain(cuts.joining).map(matched).min() else {
        return;
    };
    cuts.allow(lowest);
    core.context
        .all_data_matched
        .store(lowest, Ordering::Relaxed);
}

/// A witness stands for election only for a data node that lacks what it has, and leads only until a
/// data node is level.
async fn witness(core: Arc<Core>) {
    let third = core.config.election_max / 3;
    repair::run(&core).await;
    loop {
        if core.stopping.load(Ordering::Relaxed) {
            return;
        }
        let metrics = core.metrics();
        if leader_term(&core, &metrics).is_some() {
            let meant = core.successor().map(|(member, _)| member);
            let level = level_data_nodes(&metrics, meant);
            if let Some(successor) = core.first_ready(&level).await {
                tracing::info!(
                    shard = %core.config.shard, to = %core.name_of(&successor),
                    "the witness hands over"
                );
                // From here on it does not speak for the others.
                SharedState::lock(&core.shared).leaving = Some(core.metrics().vote.leader_id);
                if core
                    .raft
                    .trigger()
                    .transfer_leader(successor)
                    .await
                    .is_err()
                {
                    return;
                }
                // Either it leads soon, or its timeouts and ours decide.
                sleep(core.config.election_max).await;
            } else {
                // Not on the metrics' next change: when openraft has stopped there is none to wait for.
                sleep(POLL).await;
            }
            continue;
        }
        let seen_behind = {
            let mut behind = core
                .behind
                .lock()
                .unwrap_or_else(|poisoned| poisoned.into_inner());
            let now = Instant::now();
            behind.retain(|_, at| now.duration_since(*at) < core.config.election_max * 3);
            !behind.is_empty()
        };
        let may = !core.is_mute() && !core.starved.load(Ordering::Relaxed);
        if seen_behind && may && core.raft.trigger().elect(true).await.is_err() {
            return;
        }
        if seen_behind {
            sleep(third).await;
        } else {
            let _ = timeout(core.config.election_max * 4, core.behind_seen.notified()).await;
        }
    }
}

/// The data voters that have everything, `meant` first.
fn level_data_nodes(metrics: &Metrics, meant: Option<MemberId>) -> Vec<MemberId> {
    let membership = metrics.membership_config.membership();
    let Some(replication) = &metrics.replication else {
        return Vec::new();
    };
    let is_level = |voter: &MemberId| {
        membership
            .get_node(voter)
            .is_some_and(|member| member.role == Role::Data)
            && replication.get(voter).copied().flatten().map(|id| id.index)
                == metrics.last_log_index
    };
    let mut level: Vec<MemberId> = membership.voter_ids().filter(is_level).collect();
    level.sort_by_key(|id| Some(*id) != meant);
    level
}

/// Takes snapshots, and cuts the log behind them. Has the log go on in files with a salt.
async fn cut(core: Arc<Core>) {
    let mut not_before = Instant::now();
    // The newest snapshot that witnesses may need, and the task that gives them the one before.
    let mut taken: Option<Stored> = None;
    let mut giving: Option<JoinHandle<()>> = None;
    let mut damage = None;
    loop {
        core.doze(LOG_PAUSE).await;
        if core.stopping.load(Ordering::Relaxed) {
            if let Some(giving) = giving {
                giving.abort();
            }
            return;
        }
        // A former snapshot may have been sent to another member for hours. Nobody else removes its
        // file before the next one is there.
        core.snapshots.clean().await;
        // A node that goes back to an earlier version before that can still read its log.
        if core.known_level() >= Some(SALTED) {
            core.log.use_salt();
        }
        damage = report_damage(&core, damage);
        let began = Instant::now();
        let result = match core.config.role {
            Role::Data => {
                let wanted = core.snapshot_wanted.load(Ordering::Relaxed);
                let current = core.snapshots.current();
                let covered = current.as_ref().map_or(0, Stored::index);
                let applied = core.applied.last().map_or(0, |id| id.index);
                let has_grown = has_grown(&core, current.as_ref(), applied);
                let damaged = current.is_some_and(|stored| stored.is_damaged());
                let replaces_segment = core.log.damaged_upto() > Some(covered);
                let is_wanted = wanted || has_grown || replaces_segment;
                let due = damaged || is_wanted && applied > covered;
                if due && began >= not_before {
                    core.snapshot_wanted.store(false, Ordering::Relaxed);
                    match snapshot(&core).await {
                        Ok(stored) => {
                            taken = Some(stored);
                            cut_data(&core).await
                        }
                        Err(e) => Err(e),
                    }
                } else {
                    cut_data(&core).await
                }
            }
            Role::Witness if began < not_before => Ok(()),
            Role::Witness => cut_witness(&core).await,
        };
        if let Err(e) = result {
            tracing::warn!(shard = %core.config.shard, "no snapshot: {e}");
            let pause = began.elapsed().clamp(SNAPSHOT_RETRY, SNAPSHOT_RETRY_MAX);
            not_before = Instant::now() + pause;
        }
        // Over a slow network that takes hours, and the log grows meanwhile.
        if giving.as_ref().is_none_or(JoinHandle::is_finished)
            && let Some(stored) = taken.take()
        {
            let core = core.clone();
            let give = async move { give_to_witnesses(&core, &stored).await };
            giving = Some(rt::spawn(give));
        }
    }
}

/// Logs and counts damage that differs from the `known` one, and returns the current damage.
///
/// A witness has no state from which to replace a file. Its group fails, and is repaired from the
/// other members when it is started again.
fn report_damage(core: &Core, known: Option<String>) -> Option<String> {
    let damage = core.damage()?;
    if known.as_ref() == Some(&damage) {
        return known;
    }
    match core.config.role {
        Role::Data => {
            core.server.scrub_counters().count_damage();
            tracing::error!(
                shard = %core.config.shard,
                "{damage}. A new snapshot replaces this file. Check the disk"
            );
        }
        Role::Witness => core.log.fail(damage.clone()),
    }
    Some(damage)
}

/// Whether so much was written that a new snapshot is due. `current` is the one in use.
///
/// The log may be long because members need what stands before that one, perhaps for hours.
/// Another one would let nothing be cut then. So it is taken no sooner than otherwise: when as much
/// was written again.
fn has_grown(core: &Core, current: Option<&Stored>, applied: u64) -> bool {
    let max = usual_bytes(core, current);
    if core.log.bytes() <= max {
        return false;
    }
    let Some(current) = current else { return true };
    let purged = core.log.purged().map(|id| id.index);
    let is_cut = cut_to(core, current).is_none_or(|upto| purged >= Some(upto));
    let half = core.log.keep_behind(applied, max / 2);
    is_cut || half.is_some_and(|from| from >= current.index())
}

/// How long the log may be before another snapshot is taken. `current` is the one in use.
fn usual_bytes(core: &Core, current: Option<&Stored>) -> u64 {
    let file = current.and_then(|stored| stored.file.as_ref());
    let data = file.map_or(0, |file| file.len);
    let max = core.log_bytes_max.load(Ordering::Relaxed);
    max.max(data / SNAPSHOT_PART)
}

/// Has the App write a snapshot, and puts it to use.
async fn snapshot(core: &Core) -> Result<Stored, String> {
    let path = core.snapshots.new_path();
    let begin = {
        let path = path.clone();
        core.raft.with_state_machine(move |machine| {
            Box::pin(async move { machine.begin_snapshot(path).await })
        })
    };
    let written = match begin.await.map_err(|e| e.to_string())? {
        Ok(task) => task.await,
        Err(e) => Err(e),
    };
    let Written { last, checksum } = match written {
        Ok(written) => written,
        Err(e) => {
            core.snapshots.discard(&path).await;
            return Err(e.to_string());
        }
    };
    if core
        .snapshots
        .current()
        .is_some_and(|stored| stored.index() + u64::from(!stored.is_damaged()) > last.index)
    {
        // Something that began before the last one is still open in the log.
        core.snapshots.discard(&path).await;
        return Err("it would cover no more than the last one".into());
    }
    let applied = core.applied.last();
    if applied.is_none_or(|applied| applied.index < last.index) {
        core.snapshots.discard(&path).await;
        return Err(format!(
            "it covers entry {}, which is not yet applied",
            last.index
        ));
    }
    let last_membership = core.applied.membership_at(last.index).unwrap_or_default();
    let meta = SnapshotMeta {
        last_log_id: Some(last.into()),
        last_membership,
    };
    let completed = async {
        // As in `install_snapshot`: what contradicts it must be gone from the disk before.
        core.log.settle_unless_full().await?;
        let path = path.clone();
        core.snapshots.complete(meta, path, checksum).await
    };
    let stored = match completed.await {
        Ok(stored) => stored,
        Err(e) => {
            core.snapshots.discard(&path).await;
            return Err(e.to_string());
        }
    };
    let stored = core
        .snapshots
        .adopt(stored)
        .await
        .map_err(|e| e.to_string())?;
    core.raft
        .trigger()
        .snapshot()
        .await
        .map_err(|e| e.to_string())?;
    core.applied.forget_before(stored.index());
    tracing::info!(shard = %core.config.shard, index = stored.index(), "snapshot taken");
    Ok(stored)
}

/// When a data voter stays away, the witnesses must keep all that it lacks; with the snapshot they can
/// cut, too.
async fn give_to_witnesses(core: &Core, stored: &Stored) {
    let metrics = core.metrics();
    if leader_term(core, &metrics).is_none() || is_needless(core, stored) {
        return;
    }
    let membership = metrics.membership_config.membership();
    let mut given = Vec::new();
    for (node, member) in membership.nodes() {
        if member.role == Role::Witness {
            given.push(give_to(core, stored, metrics.vote, *node, member.name));
        }
    }
    // Over a slow network it takes hours. No other witness is to wait for that.
    tokio::select! {
        biased;
        _ = futures_util::future::join_all(given) => {}
        () = until_needless(core, stored) => {}
    }
}

/// Gives one witness a snapshot to keep.
async fn give_to(core: &Core, stored: &Stored, vote: Vote, node: MemberId, name: NodeId) {
    let callee = Callee {
        name,
        id: Some(node),
    };
    let Ok(client) = core.context.client(callee) else {
        return;
    };
    let mut header = header_of(&stored.meta);
    header.route = Some(core.context.route(Some(&node)));
    header.vote = Some(vote_to_wire(&vote));
    header.keep_only = true;
    let disk = core.snapshots.disk().clone();
    if let Err(e) = net::send_snapshot(disk, client, header, stored.clone()).await {
        tracing::warn!(witness = %name, "the witness did not take the snapshot: {e}");
    }
}

/// Whether witnesses need this snapshot no more: each data voter has what it covers, or another data
/// node leads and gives them its own. They may have no room for both.
fn is_needless(core: &Core, stored: &Stored) -> bool {
    let metrics = core.metrics();
    let members = metrics.membership_config.membership();
    let other = metrics.current_leader.filter(|it| *it != core.config.me);
    let other = other.and_then(|leader| members.get_node(&leader));
    other.is_some_and(|leader| leader.role == Role::Data)
        || core.context.all_data_matched.load(Ordering::Relaxed) > stored.index()
}

async fn until_needless(core: &Core, stored: &Stored) {
    while !is_needless(core, stored) {
        core.doze(LOG_PAUSE).await;
    }
}

/// Tells openraft to cut up to `index`, as far as it knows of a snapshot that covers that. It learns of a new one a
/// little later; where writes go on, there is always a newer one by then.
async fn purge(core: &Core, index: u64) -> Result<(), String> {
    let known = core.metrics().snapshot.map(|id| id.index);
    let purged = core.log.purged().map(|id| id.index);
    let upto = known.min(Some(index));
    match upto {
        Some(upto) if purged < Some(upto) => core
            .raft
            .trigger()
            .purge_log(upto)
            .await
            .map_err(|e| e.to_string()),
        _ => Ok(()),
    }
}

/// Up to where the log may be cut behind this snapshot. `None`: no more can go.
fn cut_to(core: &Core, stored: &Stored) -> Option<u64> {
    let max = core.log_bytes_max.load(Ordering::Relaxed);
    let keep = core.config.log_bytes_keep.min(max / 2);
    let upto = core.log.keep_behind(stored.index(), keep)?;
    Some(upto.min(stored.index()))
}

async fn cut_data(core: &Core) -> Result<(), String> {
    let Some(stored) = core.snapshots.current() else {
        return Ok(());
    };
    let damaged = core.log.damaged_upto().min(Some(stored.index()));
    if let Some(upto) = damaged.filter(|it| Some(*it) > core.log.purged().map(|id| id.index)) {
        // openraft compacts no entries that a replication stream waits for.
        core.log.interrupt();
        return purge(core, upto).await;
    }
    let Some(upto) = cut_to(core, &stored) else {
        return Ok(());
    };
    let usual = usual_bytes(core, Some(&stored));
    let is_long = |times| core.log.bytes() > usual.saturating_mul(times);
    if is_long(SLOW_MEMBER) && core.log.purged().map(|id| id.index) < Some(upto) {
        // openraft cuts nothing that is on its way to a member, however slow that is. The member gets a snapshot then.
        core.log.interrupt();
    }
    let needed = core.context.needed.upto().filter(|_| !is_long(NEEDED));
    purge(core, upto.min(needed.unwrap_or(upto))).await
}

/// Cuts up to what every data voter has, or up to the snapshot that a data node gave.
///
/// Once every data voter has what that snapshot covers, its file goes, however short the log is:
/// other shards may need the room, and this one may write little from then on.
async fn cut_witness(core: &Core) -> Result<(), String> {
    let is_long = core.log.bytes() > core.config.segment_bytes * WITNESS_SEGMENTS;
    let has_file = |stored: Stored| stored.file.is_some();
    if !is_long && !core.snapshots.current().is_some_and(has_file) {
        return Ok(());
    }
    let Some(applied) = core.applied.last() else {
        return Ok(());
    };
    let matched = core
        .context
        .all_data_matched
        .load(Ordering::Relaxed)
        .checked_sub(1);
    let matched = if planted("log_cut_too_early") {
        Some(applied.index)
    } else {
        matched
    };
    let covered = core.snapshots.current().map(|stored| stored.index());
    let purged = core.log.purged().map(|id| id.index);
    // The rest of the log may wait for the room that this makes.
    let flushed = core.log.watch_flushed().get();
    if let Some((matched, flushed)) = matched.zip(flushed) {
        let upto = matched.min(applied.index).min(flushed);
        if Some(upto) > covered && Some(upto) > purged {
            let entries = core
                .log
                .read(upto, upto + 1, 1)
                .await
                .map_err(|e| e.to_string())?;
            let Some(entry) = entries.first().filter(|entry| entry.id.index == upto) else {
                return Ok(());
            };
            let last_membership = core.applied.membership_at(upto).unwrap_or_default();
            let meta = SnapshotMeta {
                last_log_id: Some(entry.id),
                last_membership,
            };
            let marker = Stored { meta, file: None };
            if !core.log.has_flushed(&entry.id) {
                // As in `install_snapshot`.
                core.log.settle().await.map_err(|e| e.to_string())?;
            }
            core.snapshots
                .adopt(marker)
                .await
                .map_err(|e| e.to_string())?;
            core.raft
                .trigger()
                .snapshot()
                .await
                .map_err(|e| e.to_string())?;
            core.applied.forget_before(upto);
        }
    }
    match core.snapshots.current() {
        // With a short log a data node is level sooner than with a snapshot.
        Some(stored) if is_long => purge(core, stored.index()).await,
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::raft::{Membership, StoredMembership, log_id};
    use crate::types::Member;

    /// Nobody would elect another one, and the shard have no leader for a while.
    #[test]
    fn a_witness_hands_over_to_a_data_node_that_has_everything() {
        let all = [1, 2, 3, 4, 5].map(|n| MemberId([n; 20]));
        let [witness, late, level, other, learner] = all;
        let member = |id: MemberId| {
            let role = if id == witness {
                Role::Witness
            } else {
                Role::Data
            };
            let member = Member {
                role,
                ..Member::default()
            };
            (id, member)
        };
        let voters = BTreeSet::from([witness, late, level, other]);
        let membership = Membership::new(vec![voters], BTreeMap::from(all.map(member)));
        let membership = membership.expect("all have nodes");
        let entry = |index| Some(log_id(1, witness, index));
        let mut metrics = Metrics::new_initial(witness);
        metrics.last_log_index = Some(9);
        metrics.membership_config = Arc::new(StoredMembership::new(entry(0), membership));
        assert!(
            level_data_nodes(&metrics, None).is_empty(),
            "it does not lead"
        );
        let matched = all.map(|id| (id, entry(if id == late { 8 } else { 9 })));
        metrics.replication = Some(BTreeMap::from(matched));
        for (meant, expected) in [
            (None, [level, other]),
            (Some(other), [other, level]),
            (Some(late), [level, other]),
            (Some(learner), [level, other]),
        ] {
            assert_eq!(level_data_nodes(&metrics, meant), expected, "{meant:?}");
        }
    }
}
