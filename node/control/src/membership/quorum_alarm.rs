//! Logs when a shard is close to losing its quorum, loses it, or regains it.

use holdfast_raft_log::{Group, GroupStatus, Leadership, MemberStatus, ticks};
use std::time::Duration;
use tracing::{info, warn};

/// Interval between checks of the members.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive checks without a leader before a follower logs a warning. Normal elections
/// finish sooner.
const LEADERLESS_CHECKS: u32 = 5;

/// A shard's current tolerance of voter failures, as seen by its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reserve {
    /// The shard can tolerate another voter failure.
    Some,
    /// One more failure could stop writes, because a voter is still catching up or the shard has
    /// too few voters. If the cause is an unreachable voter, the state is `None` instead.
    Thin,
    /// Some voters are unreachable, and one more failure would stop writes.
    None,
    /// A majority is not reachable, so nothing can be committed.
    Lost,
}

impl Reserve {
    fn of(status: &GroupStatus) -> Reserve {
        let all = status.all_voters().count();
        let majority = all / 2 + 1;
        let reachable = status.all_voters().filter(|m| m.is_reachable()).count();
        if reachable < majority {
            Reserve::Lost
        } else if reachable == majority && reachable < all {
            Reserve::None
        } else if status.spare_voters() == 0 {
            Reserve::Thin
        } else {
            Reserve::Some
        }
    }

    /// Returns whether this state should be logged, given the last logged state `told`.
    fn should_log(self, told: Reserve) -> bool {
        match self {
            // Having no spare voter is normal for a small shard or with a slow disk. Log it only
            // when it means that a lost quorum has been regained.
            Reserve::Thin => told == Reserve::Lost,
            Reserve::Some | Reserve::None | Reserve::Lost => self != told,
        }
    }
}

fn silent(members: &[MemberStatus]) -> String {
    let silent = |m: &&MemberStatus| m.voter && !m.is_reachable();
    let names = members.iter().filter(silent);
    let names: Vec<String> = names.map(|m| m.member.name.to_string()).collect();
    names.join(", ")
}

/// Monitors a shard for as long as this node is a member.
pub async fn watch(group: Group) {
    let mut told = Reserve::Some;
    let mut last = told;
    let mut unled = 0;
    while !group.is_stopping() {
        ticks::doze(CHECK_INTERVAL).await;
        if !matches!(group.leadership().get(), Leadership::Leader(_)) {
            // Only the leader reports the quorum state.
            (told, last) = (Reserve::Some, Reserve::Some);
            let status = group.status();
            // A joining node does not know the members yet.
            let is_led = status.leader.is_some() || status.removed || status.members.is_empty();
            unled = if is_led { 0 } else { unled + 1 };
            if unled == LEADERLESS_CHECKS {
                warn!(
                    "Shard {} has no leader that this node can reach. Electing one requires a \
                     majority of the voters",
                    group.shard()
                );
            }
            continue;
        }
        unled = 0;
        let status = group.status();
        let now = Reserve::of(&status);
        // Ignore states that last less than a second.
        let lasts = std::mem::replace(&mut last, now) == now;
        if !lasts || !now.should_log(told) {
            continue;
        }
        told = now;
        let shard = group.shard();
        match now {
            Reserve::Lost => warn!(
                "Shard {shard} has lost its quorum: no writes are acknowledged until enough \
                 voters return. Not responding: {}",
                silent(&status.members)
            ),
            Reserve::None => warn!(
                "Shard {shard} can lose no further voter: writes would stop. Not responding: {}",
                silent(&status.members)
            ),
            Reserve::Thin => info!("Shard {shard} has regained its quorum"),
            Reserve::Some => info!("Shard {shard} can lose a voter again"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_ids::MemberId;
    use holdfast_raft_log::{LeadershipId, Member};

    /// Whether a voter responds, and whether it keeps up with the log.
    type Seen = (bool, bool);
    const WELL: Seen = (true, true);
    const BEHIND: Seen = (true, false);
    const GONE: Seen = (false, false);

    fn voter((answers, keeps_up): Seen) -> MemberStatus {
        MemberStatus {
            node: MemberId([1; 20]),
            member: Member::default(),
            voter: true,
            matched: None,
            heard: answers.then_some(Duration::ZERO),
            keeps_up,
            greeted: None,
        }
    }

    #[test]
    fn a_voter_may_fail_again_once_the_new_one_has_caught_up() {
        let mut told = Reserve::Some;
        let mut look = |voters: &[Seen]| {
            let now = Reserve::of(&GroupStatus {
                leader: Some(MemberId([1; 20])),
                leadership: Leadership::Leader(LeadershipId {
                    term: 1,
                    first_index: 0,
                }),
                members: voters.iter().copied().map(voter).collect(),
                ..GroupStatus::default()
            });
            let should_log = now.should_log(told);
            if should_log {
                told = now;
            }
            should_log.then_some(now)
        };
        assert_eq!(look(&[WELL, WELL, BEHIND]), None, "a slow disk");
        assert_eq!(look(&[WELL, WELL, GONE]), Some(Reserve::None));
        assert_eq!(look(&[WELL, WELL]), None, "the lost one is forgotten");
        assert_eq!(look(&[WELL, WELL, BEHIND]), None, "a new one votes");
        assert_eq!(look(&[WELL, WELL, WELL]), Some(Reserve::Some));
        // A shard of two voters never tolerates a failure.
        assert_eq!(look(&[WELL, GONE]), Some(Reserve::Lost));
        assert_eq!(look(&[WELL, WELL]), Some(Reserve::Thin));
    }
}
