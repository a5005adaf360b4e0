//! Fast failover: starts an election as early as is safe after the leader's connections close, and
//! at a fixed time after the leader has fallen silent.
//!
//! A silent leader may just be busy, or the network slow. A follower therefore normally waits for a
//! timeout that is longer than its promise not to vote. A dying process, however, closes
//! its connections, which all members notice immediately. If the leader then stays silent, an
//! election only has to wait for those promises to expire.
//!
//! The promises are still honored, because the leader may be alive and serving reads even though
//! its connections have closed.
//!
//! A promise ends `early_election` before openraft would allow a vote. That time is used only if
//! the leader's connections to a majority have closed, and the candidate fails to connect to it. A
//! leader that is merely overloaded still accepts connections, and so keeps the whole timeout.

mod release;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_ids::MemberId;
use openraft::ServerState;
use openraft_rt::Instant as _;
use tokio::time::{sleep, timeout};

use crate::clock::{Moment, Promised, promised_now};
use crate::group::Core;
use crate::net::Callee;
use crate::types::Role;
pub use release::Promise;
use release::Released;

/// Retry interval for pre-votes, since other members' promises may expire slightly after this
/// node's.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// Delay between successive candidates, to avoid a split vote.
const STAGGER: Duration = Duration::from_millis(50);

/// A member's place in the order of candidates.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// Whether the member is not [preferred](crate::Links::is_preferred).
    is_fallback: bool,
    id: MemberId,
}

/// Stands for election whenever the leader's connections close and the leader stays silent.
pub async fn succeed(core: Arc<Core>) {
    loop {
        core.candidacy.left.notified().await;
        if core.stopping.load(Ordering::Relaxed) {
            return;
        }
        stand(&core, core.clock.now()).await;
    }
}

/// Stands for election when the leader has been silent for the shortest of openraft's randomized
/// timeouts. The members take turns instead, which avoids a split vote without the random delay.
pub async fn watch_silence(core: Arc<Core>) {
    while !core.stopping.load(Ordering::Relaxed) {
        sleep(core.until_tick()).await;
        let (now, config) = (core.clock.now(), &core.config);
        let led_at = core.contact.led_at();
        let Some(led_at) = led_at.filter(|at| now.since(*at) > config.election_max) else {
            continue;
        };
        let due = led_at.after(config.election_max + config.election_min + STAGGER * core.turn());
        // If that time has passed, this process was stalled, and may have unread messages.
        if now < due {
            sleep(due.since(now)).await;
            if !core.is_led_since(led_at) {
                stand(&core, led_at).await;
            }
        }
    }
}

/// Stands for election until there is a leader or the regular election timeout takes over. `since`
/// is when the leader's connection closed, or when its last message arrived.
async fn stand(core: &Arc<Core>, since: Moment) {
    let modified = core
        .raft
        .with_raft_state(|state| state.vote_last_modified());
    let Ok(Some(promised)) = modified.await else {
        return;
    };
    let until = promised + core.config.election_max + STAGGER * core.turn();
    if core.config.role == Role::Data && !core.config.early_election.is_zero() {
        let early = stand_early(core, since, until - core.config.early_election);
        // After the timeout, the ordinary election below takes over.
        let _ = timeout(time_until(until), early).await;
    }
    if core.is_led_since(since) {
        return;
    }
    sleep(time_until(until)).await;
    let end = core.clock.now().after(core.config.election_max);
    let before = core.metrics().vote.leader_id;
    while core.clock.now() < end && !core.is_led_since(since) {
        let metrics = core.metrics();
        let vote = metrics.vote.leader_id;
        // Do not compete with another candidate, which may be about to win.
        let stands = core.may_stand_now() && (vote == before || vote.node_id == core.config.me);
        match metrics.state {
            ServerState::Follower if stands => {
                // Start with a pre-vote, which changes no state unless it succeeds.
                if core.raft.trigger().elect(true).await.is_err() {
                    return;
                }
            }
            ServerState::Follower | ServerState::Candidate => {}
            _ => return,
        }
        sleep(retry_delay(until)).await;
    }
}

/// Backs off, because voters that keep refusing are probably overloaded.
fn retry_delay(first_attempt: Promised) -> Duration {
    RETRY_INTERVAL
        .max(promised_now().saturating_duration_since(first_attempt) / 4)
        .min(STAGGER)
}

fn time_until(at: Promised) -> Duration {
    at.saturating_duration_since(promised_now())
}

/// Starts an election at `from` or later, if the leader is gone and a majority would vote.
async fn stand_early(core: &Arc<Core>, since: Moment, from: Promised) {
    // A live leader usually reconnects during this time, and a dying one closes its listener.
    sleep(time_until(from) / 2).await;
    if core.is_led_since(since) || !core.is_leader_gone().await {
        return;
    }
    sleep(time_until(from)).await;
    while !core.is_led_since(since) {
        if core.may_stand_now()
            && core.release().is_some()
            && core.wins_pre_vote().await
            && core.may_stand_now()
            && let Some(_released) = core.release()
        {
            // This fails only if the group has stopped.
            let _ = core.raft.trigger().elect(false).await;
            return;
        }
        sleep(retry_delay(from)).await;
    }
}

impl Core {
    /// Returns a guard if this node may vote although openraft's timeout has not passed. Hold it
    /// until the vote has been submitted to openraft.
    pub fn release(&self) -> Option<Released<'_>> {
        if self.config.early_election.is_zero() || self.log.is_voting() {
            return None;
        }
        let promise = &self.candidacy.promise;
        promise.release(self.log.leader()?, self.config.promise(), promised_now())
    }

    fn may_stand_now(&self) -> bool {
        self.candidacy.may_stand()
            && !self.is_mute()
            && !self.removed.get()
            && !self.candidacy.is_starved()
    }

    /// Returns whether a call to the leader over a new connection fails. A firewall can cause that
    /// too, so it is no proof that the leader has stopped serving.
    async fn is_leader_gone(&self) -> bool {
        let Some(id) = self.metrics().current_leader else {
            return false;
        };
        let name = self.membership().get_node(&id).map(|member| member.name);
        let callee = name.map(|name| Callee { name, id: Some(id) });
        let Some(Ok(mut client)) = callee.map(|callee| self.context.client(callee)) else {
            return false;
        };
        let route = self.context.route(Some(&id));
        id != self.config.me && client.which_start(route).await.is_err()
    }

    /// Returns the rank of this node, and those of the data voters other than the last leader. The
    /// lowest stands for election first.
    fn ranks(&self) -> (Rank, Vec<Rank>) {
        let metrics = self.metrics();
        let members = metrics.membership_config.membership();
        let is_data =
            |id: &MemberId| (members.get_node(id)).is_some_and(|it| it.role == Role::Data);
        let rank = |id| Rank {
            is_fallback: !self.is_preferred(members, &id),
            id,
        };
        // After a restart, the last leader may be a candidate like any other.
        let gone = self.contact.led_at().and(metrics.current_leader);
        let candidates = members
            .voter_ids()
            .filter(|id| is_data(id) && Some(*id) != gone);
        (rank(self.config.me), candidates.map(rank).collect())
    }

    /// Returns how many other members stand for election before this node once the leader is gone.
    fn turn(&self) -> u32 {
        let (own, all) = self.ranks();
        u32::try_from(all.iter().filter(|it| **it < own).count()).unwrap_or(0)
    }

    /// Returns whether openraft's random election timeout must wait, because that of a preferred
    /// member may not have expired yet.
    pub fn yields_to_preferred(&self) -> bool {
        let longest = self.config.election_max * 2;
        let is_early = match self.contact.led_at() {
            Some(at) => self.clock.now().since(at) < longest,
            None => self
                .candidacy
                .mute_until
                .is_some_and(|at| promised_now() < at + longest),
        };
        is_early && {
            let (own, all) = self.ranks();
            own.is_fallback && all.iter().any(|it| !it.is_fallback)
        }
    }
}
