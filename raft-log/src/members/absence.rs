//! Adjusts the voter set when members are absent for a long time.
//!
//! Absent voters count towards the size of a majority. With an even number of voters, the shard
//! tolerates one more failure if an absent voter does not count, so the leader demotes it. The node
//! stays a member, and is promoted like any learner once it returns.
//!
//! Other voters may be removed in the meantime until only two remain, which tolerate no failure. If
//! one of them were lost permanently, the absent member could never be promoted. It is therefore
//! promoted before it returns. This costs nothing, since two voters are also a majority of three.

use std::time::Duration;

use holdfast_ids::MemberId;

use super::{Draft, PAUSE};
use crate::clock::Moment;
use crate::error::ChangeError;
use crate::group::{Core, Metrics};
use crate::types::Role;

/// The unresponsive voter and learner that the leader is tracking.
#[derive(Default)]
pub(super) struct Missed {
    voter: Silent,
    learner: Silent,
}

/// An unresponsive member, and when it was first seen to be unresponsive.
#[derive(Default)]
struct Silent(Option<(MemberId, Moment)>);

impl Silent {
    /// Records which member is unresponsive now. Returns that member if it has been so for at least
    /// `limit`.
    fn note(&mut self, now: Moment, silent: Option<MemberId>, limit: Duration) -> Option<MemberId> {
        let known = self.0.filter(|(id, _)| Some(*id) == silent);
        self.0 = known.or(silent.map(|id| (id, now)));
        let (id, since) = self.0?;
        (now.since(since) >= limit).then_some(id)
    }
}

impl Core {
    /// Returns a voter that has been unresponsive for a long time and can safely be demoted.
    /// `missed` tracks across calls how long it has been unresponsive. Leader only.
    pub(super) fn spare_voter(&self, metrics: &Metrics, missed: &mut Missed) -> Option<MemberId> {
        let membership = metrics.membership_config.membership();
        let silent = membership.voter_ids().find(|id| !self.answers(metrics, id));
        let limit = self.config.absence_max;
        let absent = missed.voter.note(self.clock.now(), silent, limit)?;
        // Once a data node is demoted, witnesses no longer retain the entries that it lacks. Two
        // other data nodes must therefore have those entries.
        (self.holders(metrics, &absent) >= 2).then_some(absent)
    }

    /// Returns a long-absent learner to promote, if the only voters are two data nodes. If one of
    /// the two were lost, no majority would remain to promote the learner when it returns. `missed`
    /// tracks across calls how long it has been absent. Leader only.
    pub(super) fn third_voter(&self, metrics: &Metrics, missed: &mut Missed) -> Option<MemberId> {
        let membership = metrics.membership_config.membership();
        let silent = membership
            .non_write_voter_ids()
            .find(|id| !self.answers(metrics, id));
        let limit = self.config.absence_max;
        let absent = missed.learner.note(self.clock.now(), silent, limit)?;
        self.needs_third_voter(metrics, &absent).then_some(absent)
    }

    /// If a removal has left only two voters, promotes an absent learner immediately, so that the
    /// shard has three again. This can happen when a new node was meant to replace the removed one,
    /// but took over the absent member's vote instead. Leader only.
    pub(super) async fn restore_third_voter(&self) -> Result<(), ChangeError> {
        // Wait briefly, because the metrics reflect a committed change with a short delay.
        self.doze(PAUSE).await;
        let metrics = self.metrics();
        let membership = metrics.membership_config.membership();
        let absent = membership
            .non_write_voter_ids()
            .find(|id| !self.answers(&metrics, id) && self.needs_third_voter(&metrics, id));
        match absent {
            Some(absent) => self.give_vote(absent, Draft::of(&metrics)?).await,
            None => Ok(()),
        }
    }

    fn needs_third_voter(&self, metrics: &Metrics, absent: &MemberId) -> bool {
        let voters = metrics.membership_config.membership().voter_ids();
        voters.count() == 2 && self.holders(metrics, absent) == 2
    }

    /// Returns the number of responsive, caught-up data voters other than `absent`.
    fn holders(&self, metrics: &Metrics, absent: &MemberId) -> usize {
        let membership = metrics.membership_config.membership();
        let has_all = |id: &MemberId| {
            let member = membership.get_node(id);
            member.is_some_and(|member| member.role == Role::Data) && self.follows(metrics, id)
        };
        let others = membership.voter_ids().filter(|id| id != absent);
        others.filter(has_all).count()
    }

    /// Demotes a voter to a learner. Leader only.
    pub(super) async fn take_vote(
        &self,
        voter: MemberId,
        mut draft: Draft,
    ) -> Result<(), ChangeError> {
        self.check_authority()?;
        draft.voters.remove(&voter);
        self.check_min_voters(&draft)?;
        let name = draft.nodes.get(&voter).map(|member| member.name);
        self.change(draft).await?;
        tracing::warn!(
            shard = %self.config.shard,
            "node {} has been absent for too long: it is demoted to non-voter until it returns",
            name.unwrap_or_default()
        );
        Ok(())
    }

    /// Promotes an absent learner to voter. Leader only.
    ///
    /// The learner may lack entries that the witnesses have discarded. That is acceptable: the
    /// voting data nodes have those entries, and if those nodes were lost, the shard would be
    /// unavailable anyway.
    pub(super) async fn give_vote(
        &self,
        absent: MemberId,
        mut draft: Draft,
    ) -> Result<(), ChangeError> {
        self.check_authority()?;
        draft.voters.insert(absent);
        let name = draft.nodes.get(&absent).map(|member| member.name);
        self.change(draft).await?;
        tracing::info!(
            shard = %self.config.shard,
            "node {} is made a voter although it is absent: there are only two other voters",
            name.unwrap_or_default()
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absence_timer_resets_when_the_member_responds() {
        let [a, b] = [1, 2].map(|n| MemberId([n; 20]));
        let limit = Duration::from_secs(10);
        let mut missed = Silent::default();
        let mut note = |seconds, silent| {
            let now = Moment::default().after(Duration::from_secs(seconds));
            missed.note(now, silent, limit)
        };
        assert_eq!(note(0, Some(a)), None);
        assert_eq!(note(9, None), None);
        assert_eq!(note(10, Some(a)), None);
        assert_eq!(note(19, Some(b)), None);
        assert_eq!(note(28, Some(b)), None);
        assert_eq!(note(29, Some(b)), Some(b));
    }
}
