//! Decides whether a caught-up learner becomes an additional voter or replaces an existing one.
//!
//! Adding a voter while another is down raises the quorum but not the fault tolerance: with one of
//! four voters down, the shard needs all the others. A learner therefore takes over the vote of an
//! absent voter, in one joint change. The replaced voter stays a member, and is an ordinary learner
//! if it returns.
//!
//! If the configuration lists the shard's nodes, the number of voters is also capped
//! ([`Links::max_voters`]). At the cap, a learner replaces a voter that is no longer listed, or
//! stays a learner.
//!
//! [`Links::max_voters`]: crate::links::Links::max_voters

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_ids::MemberId;

use super::LIVENESS_TIMEOUT;
use crate::clock::Moment;
use crate::group::{Core, Metrics};
use crate::types::Role;

/// Error text for a witness that cannot be promoted.
pub(super) const NEEDS_DATA_NODE: &str = "a witness cannot replace a data node while only one \
    other node has the data, so it has no vote until that data node is back or replaced. If it was \
    meant to be a data node, empty its directory and start it without 'witness yes'";

/// What the leader does with a learner that has caught up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seat {
    /// Promote it as an additional voter.
    New,
    /// Promote it in place of this voter.
    Of(MemberId),
    /// Leave it a learner for now.
    Wait,
    /// Refuse to promote it. See [`NEEDS_DATA_NODE`].
    NeedsDataNode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// The voter has responded since the learner caught up. An earlier response proves nothing: a
    /// node can be stopped, wiped and restarted as the learner within one heartbeat interval.
    Present,
    Unknown,
    /// The voter has been unresponsive for this long.
    Absent(Duration),
}

#[derive(Clone, Copy, Debug)]
pub struct Voter {
    pub id: MemberId,
    pub role: Role,
    pub presence: Presence,
    pub keeps_up: bool,
    /// Whether the voter is no longer in the configured node list, or another node now has its
    /// address. Never set for the leader. See [`crate::links::Links::is_displaced`].
    pub is_displaced: bool,
}

/// Decides whether a learner with the given `role` becomes an additional voter, replaces one, or
/// waits. It normally replaces only an absent voter. If `may_displace` is set, it may also replace
/// a running voter that is no longer in the configured node list.
pub fn choose(role: Role, may_displace: bool, voters: &[Voter], max_voters: Option<usize>) -> Seat {
    if voters.iter().any(|it| it.presence == Presence::Unknown) {
        return Seat::Wait;
    }
    let is_absent = |voter: &&Voter| voter.presence != Presence::Present;
    let mut candidates: Vec<&Voter> = voters.iter().filter(is_absent).collect();
    if candidates.is_empty() {
        if max_voters.is_none_or(|max| voters.len() < max) {
            return Seat::New;
        }
        candidates.extend(voters.iter().filter(|it| it.is_displaced && may_displace));
        if candidates.is_empty() {
            return Seat::Wait;
        }
    }
    // A witness may replace a data node only if two other data nodes have the log. Once the data
    // node is demoted, the witnesses no longer retain the entries that it lacks.
    let leaves_two_copies = |old: &Voter, counts: fn(&Voter) -> bool| {
        let others = voters.iter().filter(|it| it.id != old.id);
        let copies = others.filter(|it| it.role == Role::Data && counts(it));
        role == Role::Data || old.role == Role::Witness || copies.count() >= 2
    };
    candidates.retain(|old| leaves_two_copies(old, |it| it.presence == Presence::Present));
    let likeliest = candidates.into_iter().min_by_key(|old| {
        let silent = match old.presence {
            Presence::Absent(silent) => silent,
            Presence::Present | Presence::Unknown => Duration::ZERO,
        };
        (!old.is_displaced, old.role != role, Reverse(silent))
    });
    match likeliest {
        None => Seat::NeedsDataNode,
        Some(old) if leaves_two_copies(old, |it| it.keeps_up) => Seat::Of(old.id),
        Some(_) => Seat::Wait,
    }
}

/// When each responsive learner was first seen to have caught up.
#[derive(Default)]
pub(super) struct CaughtUp(BTreeMap<MemberId, Moment>);

impl Core {
    /// Returns the caught-up learners, each with its promotion decision. Leader only.
    pub(super) fn seats(&self, metrics: &Metrics, since: &mut CaughtUp) -> Vec<(MemberId, Seat)> {
        let membership = metrics.membership_config.membership();
        let learners = membership.non_write_voter_ids();
        let learners: Vec<MemberId> = learners.filter(|id| self.answers(metrics, id)).collect();
        since.0.retain(|id, _| learners.contains(id));
        let links = &self.context.links;
        let seat = |id: MemberId| {
            let learner = membership.get_node(&id)?;
            let since = *since.0.entry(id).or_insert(self.clock.now());
            let until = self.context.acks.heard(&id, metrics.vote.leader_id)?;
            let voters = self.voters_between(metrics, since, until);
            let may_displace = !links.is_displaced(&learner.name);
            let seat = choose(learner.role, may_displace, &voters, links.max_voters());
            Some((id, seat))
        };
        let level = learners
            .into_iter()
            .filter(|id| self.is_caught_up(metrics, id));
        level.filter_map(seat).collect()
    }

    /// Describes the voters for the promotion of a learner that caught up at `since` and last
    /// responded at `until`. A voter's silence counts only up to `until`, so that a learner that
    /// stopped together with a voter does not take its vote.
    fn voters_between(&self, metrics: &Metrics, since: Moment, until: Moment) -> Vec<Voter> {
        let membership = metrics.membership_config.membership();
        let limit = LIVENESS_TIMEOUT.max(self.config.election_max * 2);
        let voter = |id: MemberId| {
            let member = membership.get_node(&id)?;
            let is_leader = id == self.config.me;
            let heard = self.context.acks.heard(&id, metrics.vote.leader_id);
            let presence = match until.since(heard.unwrap_or(since)) {
                _ if is_leader => Presence::Present,
                silent if silent >= limit => Presence::Absent(silent),
                _ if heard > Some(since) => Presence::Present,
                _ => Presence::Unknown,
            };
            Some(Voter {
                id,
                role: member.role,
                presence,
                keeps_up: self.follows(metrics, &id),
                is_displaced: !is_leader && self.context.links.is_displaced(&member.name),
            })
        };
        membership.voter_ids().filter_map(voter).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Role::{Data, Witness};

    fn id(n: u8) -> MemberId {
        MemberId([n; 20])
    }

    /// Returns voters with the given roles. `absent` lists the indexes of the absent ones.
    fn voters(roles: &[Role], absent: &[u8]) -> Vec<Voter> {
        let voter = |(n, role): (u8, &Role)| Voter {
            id: id(n),
            role: *role,
            presence: match absent.contains(&n) {
                true => Presence::Absent(LIVENESS_TIMEOUT),
                false => Presence::Present,
            },
            keeps_up: !absent.contains(&n),
            is_displaced: false,
        };
        (0..).zip(roles).map(voter).collect()
    }

    #[test]
    fn a_learner_takes_the_vote_of_an_absent_voter() {
        let usual = [Data, Data, Witness];
        let five = [Data, Data, Data, Witness, Witness];
        for (role, roles, absent, seat) in [
            (Data, &usual[..], &[][..], Seat::New),
            (Data, &usual, &[1], Seat::Of(id(1))),
            (Data, &usual, &[2], Seat::Of(id(2))),
            (Witness, &usual, &[2], Seat::Of(id(2))),
            (Witness, &usual, &[1], Seat::NeedsDataNode),
            (Witness, &[Data; 3], &[1], Seat::Of(id(1))),
            (Witness, &five, &[1, 4], Seat::Of(id(4))),
            (Data, &five, &[1, 4], Seat::Of(id(1))),
        ] {
            let chosen = choose(role, true, &voters(roles, absent), None);
            assert_eq!(chosen, seat, "{role:?} joins {roles:?} without {absent:?}");
        }
    }

    #[test]
    fn a_learner_waits_until_the_state_of_the_voters_is_clear() {
        let mut unheard = voters(&[Data; 3], &[]);
        unheard[1].presence = Presence::Unknown;
        assert_eq!(choose(Data, true, &unheard, None), Seat::Wait);
        let mut lagging = voters(&[Data; 3], &[2]);
        lagging[1].keeps_up = false;
        assert_eq!(choose(Witness, true, &lagging, None), Seat::Wait);
    }

    #[test]
    fn a_full_shard_gives_away_only_the_vote_of_a_displaced_member() {
        let mut all = voters(&[Data, Data, Witness], &[]);
        assert_eq!(choose(Data, true, &all, Some(5)), Seat::New);
        assert_eq!(choose(Data, true, &all, Some(3)), Seat::Wait);
        all[1].is_displaced = true;
        assert_eq!(choose(Data, true, &all, Some(3)), Seat::Of(id(1)));
        assert_eq!(choose(Data, false, &all, Some(3)), Seat::Wait);
        assert_eq!(choose(Witness, true, &all, Some(3)), Seat::NeedsDataNode);
    }
}
