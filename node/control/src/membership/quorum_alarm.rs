//! Says in the log when a shard comes near to losing its quorum, when it has lost it, and when it has it again.

use holdfast_raft_log::{Group, GroupStatus, Leadership, MemberStatus, ticks};
use std::time::Duration;
use tracing::{info, warn};

/// How often the members are looked at.
const LOOK: Duration = Duration::from_secs(1);
/// So many looks in a row find no leader before a follower says so. Elections are over sooner.
const UNLED: u32 = 5;

/// How many voters a shard can do without now, as its leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reserve {
    /// Another one may fail.
    Some,
    /// Nobody is missed, and yet none may fail: a voter has yet to catch up, or there are too few.
    Thin,
    /// Voters are silent, and writes stop with the next one.
    None,
    /// Too many are silent: nothing is committed.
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

    /// Whether people should hear of it, after they were `told` something else.
    fn is_news(self, told: Reserve) -> bool {
        match self {
            // A shard may be so from the start, or for as long as a disk is slow.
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

/// Watches a shard for as long as this node is in it.
pub async fn watch(group: Group) {
    let mut told = Reserve::Some;
    let mut last = told;
    let mut unled = 0;
    while !group.is_stopping() {
        ticks::doze(LOOK).await;
        if !matches!(group.leadership().get(), Leadership::Leader(_)) {
            // Whoever leads tells.
            (told, last) = (Reserve::Some, Reserve::Some);
            let status = group.status();
            // A node that joins has yet to hear of the members.
            let is_led = status.leader.is_some() || status.removed || status.members.is_empty();
            unled = if is_led { 0 } else { unled + 1 };
            if unled == UNLED {
                warn!(
                    "Shard {} has no leader that this node hears. A new one needs a majority of the voters",
                    group.shard()
                );
            }
            continue;
        }
        unled = 0;
        let status = group.status();
        let now = Reserve::of(&status);
        // What is over within a second is nothing to tell.
        let lasts = std::mem::replace(&mut last, now) == now;
        if !lasts || !now.is_news(told) {
            continue;
        }
        told = now;
        let shard = group.shard();
        match now {
            Reserve::Lost => warn!(
                "Shard {shard} has lost its quorum: no write is acknowledged until enough voters are back. Silent: {}",
                silent(&status.members)
            ),
            Reserve::None => warn!(
                "Shard {shard} can lose no further voter: writes would stop. Silent: {}",
                silent(&status.members)
            ),
            Reserve::Thin => info!("Shard {shard} has its quorum again"),
            Reserve::Some => info!("Shard {shard} can lose a voter again"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_ids::MemberId;
    use holdfast_raft_log::{LeadershipId, Member};

    /// Whether a voter answers, and whether it keeps up.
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
            let is_news = now.is_news(told);
            if is_news {
                told = now;
            }
            is_news.then_some(now)
        };
        assert_eq!(look(&[WELL, WELL, BEHIND]), None, "a slow disk");
        assert_eq!(look(&[WELL, WELL, GONE]), Some(Reserve::None));
        assert_eq!(look(&[WELL, WELL]), None, "the lost one is forgotten");
        assert_eq!(look(&[WELL, WELL, BEHIND]), None, "a new one votes");
        assert_eq!(look(&[WELL, WELL, WELL]), Some(Reserve::Some));
        // Two can never lose one.
        assert_eq!(look(&[WELL, GONE]), Some(Reserve::Lost));
        assert_eq!(look(&[WELL, WELL]), Some(Reserve::Thin));
    }
}
