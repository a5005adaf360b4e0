//! Fast failover: starts an election as early as is safe after the leader's connections close.
//!
//! A silent leader may just be busy, or the network slow. A follower therefore normally waits for a
//! randomized timeout that is longer than its promise not to vote. A dying process, however, closes
//! its connections, which all members notice immediately. If the leader then stays silent, an
//! election only has to wait for those promises to expire.
//!
//! The promises are still honored, because the leader may be alive and serving reads even though
//! its connections have closed.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_ids::MemberId;
use openraft::ServerState;
use openraft_rt::Instant as _;
use tokio::time::sleep;

use crate::clock::{Moment, promised_now};
use crate::group::Core;
use crate::types::Role;

/// Retry interval for pre-votes, since other members' promises may expire slightly after this
/// node's.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// Delay between successive candidates, to avoid a split vote.
const STAGGER: Duration = Duration::from_millis(50);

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

/// Stands for election until there is a leader or the regular election timeout takes over. `since`
/// is when the leader's connection closed.
async fn stand(core: &Core, since: Moment) {
    let modified = core
        .raft
        .with_raft_state(|state| state.vote_last_modified());
    let Ok(Some(promised)) = modified.await else {
        return;
    };
    let until = promised + core.config.election_max + STAGGER * core.turn();
    sleep(until.saturating_duration_since(promised_now())).await;
    let end = core.clock.now().after(core.config.election_max);
    let before = core.metrics().vote.leader_id;
    while core.clock.now() < end && !core.is_led_since(since) {
        let metrics = core.metrics();
        let vote = metrics.vote.leader_id;
        let stands = core.candidacy.may_stand()
            && !core.is_mute()
            && !core.removed.get()
            // Do not compete with another candidate, which may be about to win.
            && (vote == before || vote.node_id == core.config.me)
            && !core.candidacy.is_starved();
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
        sleep(RETRY_INTERVAL).await;
    }
}

impl Core {
    /// Returns how many other members stand for election before this node once the leader is gone.
    fn turn(&self) -> u32 {
        let metrics = self.metrics();
        let members = metrics.membership_config.membership();
        let is_data =
            |id: &MemberId| (members.get_node(id)).is_some_and(|it| it.role == Role::Data);
        let gone = metrics.current_leader;
        let before = members.voter_ids().filter(|id| *id < self.config.me);
        let before = before.filter(|id| is_data(id) && Some(*id) != gone).count();
        u32::try_from(before).unwrap_or(0)
    }
}
