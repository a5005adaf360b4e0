//! Tracks whether this node leads, opens and closes its leaderships, and renews its leases.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use holdfast_ids::{MemberId, NodeId};
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft_rt::Instant as _;
use tokio::time::{sleep, timeout};

use super::{ABSENT, POLL};
use crate::clock::{Moment, promised_now};
use crate::group::{Core, Metrics, SharedState};
use crate::lease::speaks;
use crate::propose::Seat;
use crate::raft::{Fence, LeaderId};
use crate::rt;
use crate::types::{Leadership, LeadershipId, Role};

/// Looks after the leadership: takes it, renews its leases, and gives it up.
///
/// openraft's metrics change several times with each entry; only what may change the leadership is looked at as soon
/// as it does, the rest at each tick.
pub(super) async fn leadership(core: Arc<Core>) {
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
    core.leases.read.revoke();
    if let Some(seat) = SharedState::lock(&core.shared).seat.take() {
        seat.fence.break_off();
        tracing::debug!(shard = %core.config.shard, term = seat.id.term, "leadership is over");
    }
    core.leadership.set(Leadership::Follower { leader, term });
}

/// Whether this node leads, and in which term.
pub(super) fn leader_term(core: &Core, metrics: &Metrics) -> Option<LeaderId> {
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
        core.leases.writable.revoke();
        core.leases.followed.revoke();
        core.leases.speaks.store(true, Ordering::Relaxed);
        core.context.unfollowed.store(false, Ordering::Relaxed);
        SharedState::lock(&core.shared).leaving = None;
        close(core, term, leader);
        return;
    };
    core.contact.on_leading(core.clock.now());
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
    if !core
        .leases
        .writable
        .valid(leader_term.term, core.clock.now())
    {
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
        core.leases.writable.grant(leader_term.term, now);
    } else if let Some(acked) = metrics.last_quorum_acked {
        // openraft has a lease of its own, by its own clock and reckoning.
        let age = promised_now().saturating_duration_since(*acked);
        core.leases
            .writable
            .grant(leader_term.term, now.before(age));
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
    core.leases.followed.grant(leader_term.term, acked);
    let shared = SharedState::lock(&core.shared);
    let seated = shared
        .seat
        .as_ref()
        .is_some_and(|s| s.leader == leader_term && !s.fence.is_broken());
    // Under the lock of the shared state, where a handover is marked before the lease is revoked.
    if seated && shared.leaving != Some(leader_term) {
        let promise = core.context.acks.promise(leader_term);
        core.leases
            .read
            .set_length(core.config.lease_under(promise));
        core.leases.read.grant(leader_term.term, acked);
    }
}

/// Has heartbeats sent, or none for a while if no quorum follows.
fn speak(core: &Core, leader_term: LeaderId) {
    let now = core.clock.now();
    let since = core
        .leases
        .followed
        .followed_since(leader_term.term)
        .unwrap_or_else(|| {
            // A quorum has just elected it.
            core.leases.followed.grant(leader_term.term, now);
            now
        });
    // Whoever did not run has heard nobody.
    let starved = core.candidacy.is_starved();
    let (silent, patience) = (now.since(since), core.leases.followed.length());
    // Whoever follows a leader that was given up was given up as well. It asks others only once it
    // hears no leader.
    let speaks = !core.removed.get() && (starved || speaks(silent, patience));
    core.leases.speaks.store(speaks, Ordering::Relaxed);
    let unfollowed = !starved && silent >= patience;
    core.context.unfollowed.store(unfollowed, Ordering::Relaxed);
}

/// While reads wait for a round of confirmations, has it begin at once instead of with the next heartbeat.
pub(super) async fn confirm(core: Arc<Core>) {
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
            let since = core.leases.read.followed_since(leader_term.term);
            if since > Some(wanted) {
                acks.done(wanted);
                core.leases.confirmed.set(since);
                continue;
            }
            // Without a quorum it has to be silent at times, also if somebody wants to read.
            let speaks = core.leases.speaks.load(Ordering::Relaxed);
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
