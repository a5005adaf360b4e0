//! Elects a leader as soon as that is allowed when the last one's connections have ended.
//!
//! A silent leader may be busy, or the network slow. So a follower waits for longer than it has
//! promised before it stands for election, and each for a time of its own. But a process that dies
//! closes its connections, and everybody hears of it at once. If the leader says nothing more, the
//! promises to it are all that an election has to wait for.
//!
//! They are kept: the connections may have ended while the leader lives, and serves reads.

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

/// The others' promises may last a little longer than this node's: it asks them so often.
const AGAIN: Duration = Duration::from_millis(10);
/// One after the other: if two ask for votes at once, neither may get enough.
const APART: Duration = Duration::from_millis(50);

/// Stands for election whenever the leader's connections have ended, and it is gone.
pub async fn succeed(core: Arc<Core>) {
    loop {
        core.candidacy.left.notified().await;
        if core.stopping.load(Ordering::Relaxed) {
            return;
        }
        stand(&core, core.clock.now()).await;
    }
}

/// Stands for election until somebody leads, or usual elections are due. `since` then the leader
/// has said nothing.
async fn stand(core: &Core, since: Moment) {
    let modified = core
        .raft
        .with_raft_state(|state| state.vote_last_modified());
    let Ok(Some(promised)) = modified.await else {
        return;
    };
    let until = promised + core.config.election_max + APART * core.turn();
    sleep(until.saturating_duration_since(promised_now())).await;
    let end = core.clock.now().after(core.config.election_max);
    let before = core.metrics().vote.leader_id;
    while core.clock.now() < end && !core.is_led_since(since) {
        let metrics = core.metrics();
        let vote = metrics.vote.leader_id;
        let stands = core.candidacy.may_stand()
            && !core.is_mute()
            && !core.removed.get()
            // Another one that has begun may be about to win.
            && (vote == before || vote.node_id == core.config.me)
            && !core.candidacy.is_starved();
        match metrics.state {
            ServerState::Follower if stands => {
                // The others say first whether they would vote for it. Nothing changes until then.
                if core.raft.trigger().elect(true).await.is_err() {
                    return;
                }
            }
            ServerState::Follower | ServerState::Candidate => {}
            _ => return,
        }
        sleep(AGAIN).await;
    }
}

impl Core {
    /// How many others stand before this node when the leader is gone.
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
