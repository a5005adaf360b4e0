//! `durability_status` in `INFO`: how a shard is, in one line that any of its members can give.

use holdfast_ids::NodeId;
use holdfast_raft_log::{GroupStatus, Health, Role};
use std::fmt::Write;

/// `quorum=yes,primary=10.0.0.1:6379,10.0.0.1:6379=up,10.0.0.2:6379=down`. `place`: where clients reach a node.
pub fn line(status: &GroupStatus, place: impl Fn(&NodeId) -> String) -> String {
    // What a removed node knows of the others is old.
    let members = match status.removed {
        true => &[][..],
        false => &status.members,
    };
    let has_quorum = status.is_followed && !status.removed;
    // A witness leads for a moment at most, and takes no commands.
    let is_primary = |node| Some(node) == status.leader;
    let primary = (members.iter())
        .find(|it| has_quorum && is_primary(it.node) && it.member.role == Role::Data);
    let mut text = format!(
        "quorum={},primary={}",
        if has_quorum { "yes" } else { "no" },
        primary.map_or_else(|| "none".to_owned(), |it| place(&it.member.name)),
    );
    for member in members {
        let health = match status.health(member) {
            Health::Down => "down",
            Health::Behind => "behind",
            Health::Up if !member.voter => "joining",
            Health::Up => "up",
        };
        // Writing to a string does not fail.
        let _ = write!(text, ",{}={health}", place(&member.member.name));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_ids::MemberId;
    use holdfast_raft_log::{Greeting, Leadership, LeadershipId, Member, MemberStatus};
    use std::time::Duration;

    /// The first of three members leads, and the third is a witness.
    fn seen(leadership: Leadership, greeted: [Option<(u64, u64)>; 3]) -> GroupStatus {
        let member = |(n, greeted): (u8, Option<(u64, u64)>)| {
            let greeting = |(silent_s, lacked)| Greeting {
                silent: Duration::from_secs(silent_s),
                end: 0,
                lacked,
            };
            MemberStatus {
                node: MemberId([n; 20]),
                member: Member {
                    name: NodeId([n; 20]),
                    role: if n == 3 { Role::Witness } else { Role::Data },
                    level: 1,
                },
                voter: true,
                matched: None,
                heard: greeted.map(|(silent_s, _)| Duration::from_secs(silent_s)),
                keeps_up: greeted.is_some_and(|(_, lacked)| lacked == 0),
                greeted: greeted.map(greeting),
            }
        };
        GroupStatus {
            leader: Some(MemberId([1; 20])),
            is_followed: true,
            leadership,
            members: (1..).zip(greeted).map(member).collect(),
            ..GroupStatus::default()
        }
    }

    #[test]
    fn every_member_says_who_is_there() {
        let leader = Leadership::Leader(LeadershipId {
            term: 1,
            first_index: 0,
        });
        let follower = Leadership::Follower {
            leader: None,
            term: 1,
        };
        let place = |node: &NodeId| format!("m{}:6379", node.0[0]);
        for leadership in [leader, follower] {
            let text = |greeted| line(&seen(leadership, greeted), place);
            assert_eq!(
                text([Some((0, 0)), Some((1, 0)), Some((1, 0))]),
                "quorum=yes,primary=m1:6379,m1:6379=up,m2:6379=up,m3:6379=up"
            );
            assert_eq!(
                text([Some((0, 0)), Some((1, 5000)), None]),
                "quorum=yes,primary=m1:6379,m1:6379=up,m2:6379=behind,m3:6379=down"
            );
        }
        let mut status = seen(follower, [None, Some((0, 0)), Some((60, 0))]);
        (status.leader, status.is_followed) = (None, false);
        assert_eq!(
            line(&status, place),
            "quorum=no,primary=none,m1:6379=down,m2:6379=up,m3:6379=down"
        );
        (status.is_followed, status.removed) = (true, true);
        assert_eq!(line(&status, place), "quorum=no,primary=none");
    }
}
