//! Tracks whether this node leads, opens and closes its leaderships, and renews its leases.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_ids::NodeId;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use openraft_rt::Instant as _;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::stall::CommitStall;
use super::{POLL, UNAVAILABLE_ELECTION_TIMEOUTS, pace};
use crate::clock::{Moment, promised_now};
use crate::group::{Core, Metrics, SharedState};
use crate::lease::speaks;
use crate::propose::Seat;
use crate::raft::{Fence, LeaderId, Types};
use crate::rt;
use crate::types::{Leadership, LeadershipId, Role};

/// Manages this node's leadership: opens it, renews its leases and closes it.
///
/// openraft's metrics change several times per entry. Only changes that can affect leadership wake
/// this task immediately. Everything else is checked once per tick.
pub(super) async fn leadership(core: Arc<Core>) {
    let metrics = core.raft.metrics();
    let mut standing = core.raft.server_metrics();
    let mut applied = core.applied.index.subscribe();
    let mut failed = core.log.watch_failed();
    let mut absent = NotServing::default();
    let mut stall = CommitStall::default();
    let mut seen = standing.borrow_watched().clone();
    let mut announced = None;
    let mut pacing: Option<JoinHandle<()>> = None;
    loop {
        // A newly elected leader may serve only after its first log entry is applied. Until then,
        // also wake up on each applied entry.
        let is_elected = standing.borrow_watched().state == ServerState::Leader;
        let waits = is_elected && SharedState::lock(&core.shared).seat.is_none();
        let began = core.clock.now();
        let tick = core.until_tick();
        tokio::select! {
            biased;
            runs = role_changed(&mut standing, &seen) => {
                if !runs {
                    note_end(&core, &metrics.borrow_watched());
                    break;
                }
            }
            _ = applied.changed(), if waits => {}
            _ = failed.changed() => {}
            _ = core.wake.notified() => {}
            // A heartbeat response may allow the lease to be renewed.
            _ = core.context.acks.followed() => {}
            _ = sleep(tick) => {}
        }
        if core.stopping.load(Ordering::Relaxed) {
            break;
        }
        if core.log.watch_failed().get().is_some() {
            // openraft would notice the log failure only on its next write, which may never happen.
            // Meanwhile, as leader, it would keep sending heartbeats and prevent an election.
            close(&core, 0, None);
            core.stop_raft().await;
            return;
        }
        core.note_sleep(tick, core.clock.now().since(began));
        seen = standing.borrow_and_update().clone();
        let now = core.metrics();
        let term = leader_term(&core, &now);
        core.update_election_timer(term.is_some());
        if term.is_some() && pacing.as_ref().is_none_or(JoinHandle::is_finished) {
            pacing = Some(rt::spawn(pace(core.clone())));
        }
        if term > announced {
            // A new leader does not wait for the next tick.
            announced = term;
            let raft = core.raft.clone();
            rt::spawn(async move { drop(raft.trigger().heartbeat().await) });
        }
        note_end(&core, &now);
        look(&core, &now, &mut stall);
        absent.look(&core, &now);
    }
    close(&core, 0, None);
}

/// Waits until the vote, the role or the membership differs from `seen`. These metrics also change
/// with every message from a leader. Returns `false` if openraft has stopped.
async fn role_changed(
    metrics: &mut WatchReceiverOf<Types, RaftServerMetrics<Types>>,
    seen: &RaftServerMetrics<Types>,
) -> bool {
    let role = |it: &RaftServerMetrics<Types>| {
        let memberships = [&it.membership_config, &it.committed_membership_config];
        (
            it.vote,
            it.state,
            it.current_leader,
            memberships.map(|it| *it.log_id()),
        )
    };
    while metrics.changed().await.is_ok() {
        if role(&metrics.borrow_watched()) != role(seen) {
            return true;
        }
    }
    false
}

/// Tracks how long this node has been the elected leader without serving. Catching up can take
/// minutes, for example if it has just started to load a snapshot, while another member may already
/// be able to serve.
#[derive(Default)]
struct NotServing(Option<(LeaderId, Moment)>);

impl NotServing {
    fn look(&mut self, core: &Arc<Core>, metrics: &Metrics) {
        let waits = |leader_term: &LeaderId| {
            core.config.role == Role::Data
                // Count the time only once an entry of this term is committed. Before that, the
                // delay is caused by the disks, not by the `App`.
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
        if now.since(since) < core.config.election_max * UNAVAILABLE_ELECTION_TIMEOUTS {
            return;
        }
        // Choose any member, because the one with the longest log may be just as busy.
        let Some(next) = core.any_next_leader() else {
            return;
        };
        self.0 = None;
        tracing::info!(
            shard = %core.config.shard, to = %core.name_of(&next),
            "this node was elected but is busy: transferring leadership"
        );
        let core = core.clone();
        rt::spawn(async move { core.hand_over(next).await });
    }
}

/// Marks the group as failed if openraft has stopped on its own, for example because an entry could
/// not be applied. Otherwise the member would silently fall behind forever.
fn note_end(core: &Core, metrics: &Metrics) {
    if let Err(fatal) = &metrics.running_state
        && !core.stopping.load(Ordering::Relaxed)
    {
        core.log.fail(fatal.to_string());
    }
}

/// Ends the current leadership, if any. The lease is revoked first, so that no read is served under
/// a leadership that has ended.
fn close(core: &Core, term: u64, leader: Option<NodeId>) {
    core.leases.read.revoke();
    core.log.hold_damaged_reads(false);
    if let Some(seat) = SharedState::lock(&core.shared).seat.take() {
        seat.fence.break_off();
        tracing::debug!(shard = %core.config.shard, term = seat.id.term, "leadership is over");
    }
    core.leadership.set(Leadership::Follower { leader, term });
}

/// Returns this node's term if it is the leader.
pub(super) fn leader_term(core: &Core, metrics: &Metrics) -> Option<LeaderId> {
    let leader = metrics.vote.leader_id;
    let leads = metrics.state == ServerState::Leader
        && metrics.vote.committed
        && leader.node_id == core.config.me
        && metrics.running_state.is_ok();
    leads.then_some(leader)
}

/// Returns whether this node is the group's only voter.
pub fn is_alone(core: &Core, metrics: &Metrics) -> bool {
    let mut voters = metrics.membership_config.membership().voter_ids();
    voters.next() == Some(core.config.me) && voters.next().is_none()
}

fn look(core: &Arc<Core>, metrics: &Metrics, stall: &mut CommitStall) {
    let leader = metrics
        .current_leader
        .filter(|leader| *leader != core.config.me)
        .and_then(|leader| metrics.membership_config.membership().get_node(&leader))
        .map(|member| member.name);
    let term = metrics.current_term;
    let leader_term =
        leader_term(core, metrics).filter(|_| core.log.watch_failed().get().is_none());
    // As leader, report completed log flushes to openraft only together with the next response from
    // another member. A sole voter gets no responses, so it must report them immediately.
    let with_answers = leader_term.is_some() && !is_alone(core, metrics);
    core.log.defer_flush_notifications(with_answers);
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
    speak(core, leader_term, stall.poll(core, metrics, leader_term));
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
        // This node has already served in this term, but stopped because a proposal was rejected.
        // Write a blank entry before serving again. It comes after all earlier proposals that
        // reached the log, so their outcome is known once it is applied.
        true => next_opening(core, leader_term),
        false => core.applied.first_index_of(leader_term),
    };
    // A node can win an election before its own greetings are answered. It does not know the shard's
    // time until they are.
    let Some(first_index) = first_index.filter(|_| core.is_introduced()) else {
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
            // A leadership transfer has started in the meantime. Do not announce this node as
            // leader: the proposals that it would then accept would be lost.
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

/// Lets a leader resume serving in the same term after a rejected proposal. Writes a blank entry
/// that separates the old proposals from the new ones, and returns its index once it is applied.
/// Returns `None` until then.
///
/// The write has no timeout. With one, the leader could not resume serving while the disks are
/// slow.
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
                // If the write was rejected, `None` makes the next call retry.
                shared.opening = index.map(|index| (leader_term, Some(index)));
            }
        }
        if index.is_some() {
            core.wake.notify_one();
        }
    });
    None
}

/// Renews the leases based on the quorum's acknowledgements.
fn renew(core: &Core, metrics: &Metrics, leader_term: LeaderId) {
    let now = core.clock.now();
    let trusts_itself = is_alone(core, metrics) && !core.changes.are_under_way();
    if trusts_itself {
        core.leases.writable.grant(leader_term.term, now);
    } else if let Some(acked) = metrics.last_quorum_acked {
        // `writable` mirrors openraft's own lease, which uses openraft's clock and acknowledgement
        // tracking.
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
    // Grant the read lease while holding the shared state lock. A leadership transfer sets
    // `leaving` under that lock and then revokes the lease, so this grant cannot undo the
    // revocation.
    if seated && shared.leaving != Some(leader_term) {
        let promise = core.context.acks.promise(leader_term);
        core.leases
            .read
            .set_length(core.config.lease_under(promise));
        core.leases.read.grant(leader_term.term, acked);
    }
}

/// Decides whether the leader sends heartbeats. If no quorum acknowledges them, or damage has
/// `stalled` the commits, they are paused for a while so that the other members can elect a new
/// leader.
fn speak(core: &Core, leader_term: LeaderId, stalled: Duration) {
    let now = core.clock.now();
    let since = core
        .leases
        .followed
        .followed_since(leader_term.term)
        .unwrap_or_else(|| {
            // The election itself counts as an acknowledgement by a quorum.
            core.leases.followed.grant(leader_term.term, now);
            now
        });
    // A CPU-starved node could not have processed responses, so their absence means nothing.
    let starved = core.candidacy.is_starved();
    let (silent, time_limit) = (now.since(since), core.leases.followed.length());
    // A leader that has been removed from the shard must stop sending heartbeats. Its remaining
    // followers have been removed too, but they ask other nodes about their membership only once
    // heartbeats stop.
    let speaks = !core.removed.get() && (starved || speaks(silent.max(stalled), time_limit));
    core.leases.speaks.store(speaks, Ordering::Relaxed);
    core.log.hold_damaged_reads(!speaks);
    let unfollowed = !starved && silent >= time_limit;
    core.context.unfollowed.store(unfollowed, Ordering::Relaxed);
}

/// Triggers a heartbeat round immediately when reads are waiting for a leadership confirmation,
/// instead of waiting for the next periodic heartbeat.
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
                    // This node no longer leads, so drop the request. The waiting reads learn of
                    // that from the `leadership` watch channel.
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
            // A leader without a quorum must pause its heartbeats, even if reads are waiting.
            let speaks = core.leases.speaks.load(Ordering::Relaxed);
            if heartbeat && speaks && core.raft.trigger().heartbeat().await.is_err() {
                return;
            }
            heartbeat = timeout(core.config.heartbeat, acks.news()).await.is_err();
        }
    }
}

/// On the leader, publishes how far the witnesses may compact their logs.
fn note_matched(core: &Core, metrics: &Metrics) {
    // Hold this lock until the new compaction limit for the witnesses is published. Otherwise
    // `Core::promote` could add a data voter in between that lacks entries below the limit.
    let mut cuts = core.cuts();
    let Some(lowest) = cuts.limit(metrics, core.log.watch_flushed().get()) else {
        return;
    };
    cuts.allow(lowest);
    core.context
        .all_data_matched
        .store(lowest, Ordering::Relaxed);
}
