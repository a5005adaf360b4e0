//! Members that stay away.
//!
//! Absent voters count towards the size of a majority. With an even number of voters, the shard
//! could lose one more if an absent voter did not count, so the leader takes its vote. That node
//! stays a member, and gets a vote like any learner once it is back.
//!
//! Other voters may be removed meanwhile, until two are left. These can lose none. If one of them
//! was lost for good, nobody could give the absent member a vote. So it gets one before it is back.
//! That costs nothing, since two are a majority of three as well.

use std::time::Duration;

use holdfast_ids::MemberId;

use super::{Draft, PAUSE};
use crate::clock::Moment;
use crate::error::ChangeError;
use crate::group::{Core, Metrics};
use crate::types::Role;

/// Whom the leader misses.
#[derive(Default)]
pub(super) struct Missed {
    voter: Silent,
    learner: Silent,
}

/// A member that does not answer, and since when.
#[derive(Default)]
struct Silent(Option<(MemberId, Moment)>);

impl Silent {
    /// Notes which one does not answer now. Returns it if it has not for as long as `limit`.
    fn note(&mut self, now: Moment, silent: Option<MemberId>, limit: Duration) -> Option<MemberId> {
        let known = self.0.filter(|(id, _)| Some(*id) == silent);
        self.0 = known.or(silent.map(|id| (id, now)));
        let (id, since) = self.0?;
        (now.since(since) >= limit).then_some(id)
    }
}

impl Core {
    /// On the leader: a voter that has been away for long, and without which the others would still
    /// be safe. `missed` is what the last call has noted.
    pub(super) fn spare_voter(&self, metrics: &Metrics, missed: &mut Missed) -> Option<MemberId> {
        let membership = metrics.membership_config.membership();
        let silent = membership.voter_ids().find(|id| !self.answers(metrics, id));
        let limit = self.config.absence_max;
        let absent = missed.voter.note(self.clock.now(), silent, limit)?;
        // Witnesses keep what a data node lacks only as long as that votes. So two others have to
        // have it.
        (self.holders(metrics, &absent) >= 2).then_some(absent)
    }

    /// On the leader: a member without a vote that has been away for long, where two data nodes are
    /// all that vote. `missed` as above.
    pub(super) fn third_voter(&self, metrics: &Metrics, missed: &mut Missed) -> Option<MemberId> {
        let membership = metrics.membership_config.membership();
        let silent = membership
            .learner_ids()
            .find(|id| !self.answers(metrics, id));
        let limit = self.config.absence_max;
        let absent = missed.learner.note(self.clock.now(), silent, limit)?;
        self.needs_third_voter(metrics, &absent).then_some(absent)
    }

    /// On the leader, after a voter's removal: the same without the wait. The absent member may have
    /// lost its vote a moment ago, to a node that was meant to replace the removed one.
    pub(super) async fn restore_third_voter(&self) -> Result<(), ChangeError> {
        // The metrics show a change shortly after its commit.
        self.doze(PAUSE).await;
        let metrics = self.metrics();
        let membership = metrics.membership_config.membership();
        let absent = membership
            .learner_ids()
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

    /// How many data nodes that vote have the whole log. `absent` does not count.
    fn holders(&self, metrics: &Metrics, absent: &MemberId) -> usize {
        let membership = metrics.membership_config.membership();
        let has_all = |id: &MemberId| {
            let member = membership.get_node(id);
            member.is_some_and(|member| member.role == Role::Data) && self.follows(metrics, id)
        };
        let others = membership.voter_ids().filter(|id| id != absent);
        others.filter(has_all).count()
    }

    /// On the leader: makes a voter a member that only receives.
    pub(super) async fn take_vote(
        &self,
        voter: MemberId,
        mut draft: Draft,
    ) -> Result<(), ChangeError> {
        self.speaks()?;
        draft.voters.remove(&voter);
        self.check_min_voters(&draft)?;
        let name = draft.nodes.get(&voter).map(|member| member.name);
        self.change(draft).await?;
        tracing::warn!(
            shard = %self.config.shard,
            "node {} is away for long: it has no vote until it is back",
            name.unwrap_or_default()
        );
        Ok(())
    }

    /// On the leader: gives a vote to a member that is away. It may lack what witnesses have cut.
    /// But the data nodes that vote have that. Without them the shard would stop in any case.
    pub(super) async fn give_vote(
        &self,
        absent: MemberId,
        mut draft: Draft,
    ) -> Result<(), ChangeError> {
        self.speaks()?;
        draft.voters.insert(absent);
        let name = draft.nodes.get(&absent).map(|member| member.name);
        self.change(draft).await?;
        tracing::info!(
            shard = %self.config.shard,
            "node {} has a vote although it is away: only two others have one",
            name.unwrap_or_default()
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_comes_back_is_not_missed_any_more() {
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
