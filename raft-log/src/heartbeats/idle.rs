//! Omits most heartbeats to the witness of an idle shard, because a witness serves many shards.
//!
//! A heartbeat that would repeat the previous one is held back briefly. If the data nodes
//! acknowledge the leader meanwhile, they have renewed its lease, and the heartbeat is dropped.
//! Otherwise it still leaves in time for the witness to renew the lease.
//!
//! Safety does not depend on this: leases count only real acknowledgements ([`crate::acks`]).

use std::time::Duration;

use holdfast_ids::MemberId;
use holdfast_proto::raft::AppendRequest;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::timeout;

use crate::clock::Moment;
use crate::net::Context;
use crate::raft::LeaderId;
use crate::types::{Role, SILENT};

/// The last heartbeat to a witness, which accepted it.
pub(super) struct Accepted {
    pub request: AppendRequest,
    pub sent: Moment,
}

impl Accepted {
    /// Returns whether the witness can do without `request` until the next one, `interval` later.
    fn covers(
        &self,
        request: &AppendRequest,
        now: Moment,
        interval: Duration,
        promise: Duration,
    ) -> bool {
        // Every third heartbeat is sent, or more if the witness would miss its leader. Its election
        // timeout may differ from this node's, and is known only through its promise.
        let gap_max = (interval * 7 / 2).min(promise * 5 / 3).min(SILENT / 2);
        now.since(self.sent) + interval < gap_max && self.request == *request
    }

    /// Holds `request` back if it may be unnecessary, and returns whether it has proved to be.
    pub async fn makes_redundant(
        &self,
        request: &AppendRequest,
        context: &Context,
        (leader_term, witness): (LeaderId, MemberId),
        interval: Duration,
    ) -> bool {
        let (acks, now) = (&context.acks, context.clock.now());
        let promise = acks.promise(leader_term).unwrap_or_default();
        // The lease outlasts the interval by three quarters. Holding back may take one, and the
        // witness's response another. Data nodes that take longer are not worth waiting for.
        let limit = interval / 4;
        let is_followed =
            |age| context.is_followed_by_data_nodes(leader_term, now.before(age), limit);
        let may_hold = self.covers(request, now, interval, promise)
            && acks.heard(&witness, leader_term) >= Some(self.sent)
            && acks.answers_within(&witness, limit)
            && context.commits_without_witnesses()
            && is_followed(interval * 3 / 2);
        let renewal = async {
            loop {
                let changed = acks.changed();
                // Reads that wait for a confirmation take the quickest quorum.
                if acks.wanted().is_some() {
                    return false;
                }
                // The heartbeats to the data nodes may have left just before `now`.
                if is_followed(interval / 32) {
                    return true;
                }
                changed.await;
            }
        };
        may_hold && timeout(limit, renewal).await.unwrap_or(false)
    }
}

impl Context {
    /// Returns whether a quorum without witnesses has acknowledged requests sent at `since` or later,
    /// and answers heartbeats within `limit`.
    fn is_followed_by_data_nodes(
        &self,
        leader_term: LeaderId,
        since: Moment,
        limit: Duration,
    ) -> bool {
        let Some(metrics) = self.metrics.get() else {
            return false;
        };
        let stored = metrics.borrow_watched().membership_config.clone();
        let members = stored.membership();
        let is_prompt = |id: &MemberId| {
            self.acks.heard(id, leader_term) >= Some(since) && self.acks.answers_within(id, limit)
        };
        let follows = |id: &&MemberId| {
            members.get_node(id).is_some_and(|it| it.role == Role::Data)
                && (**id == self.me || is_prompt(id))
        };
        let mut configs = members.get_joint_config().iter();
        configs.all(|voters| voters.iter().filter(follows).count() * 2 > voters.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repetitions_are_omitted_and_only_briefly() {
        let (ms, sent) = (Duration::from_millis, Moment::default());
        let omitted = |all_data_matched, interval, promise| {
            let last = Accepted {
                request: AppendRequest {
                    all_data_matched,
                    ..AppendRequest::default()
                },
                sent,
            };
            let times = (1..9).map(|n| sent.after(ms(interval * n)));
            let request = AppendRequest::default();
            times
                .filter(|now| last.covers(&request, *now, ms(interval), ms(promise)))
                .count()
        };
        assert_eq!(omitted(0, 128, 270), 2);
        assert_eq!(omitted(1, 128, 270), 0, "the request differs");
        assert_eq!(omitted(0, 128, 120), 0, "its timeout is shorter");
        assert_eq!(omitted(0, 896, 9000), 0, "it would seem silent");
    }
}
