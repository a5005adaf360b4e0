//! The task of a witness, which leads only until a data node has caught up.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use holdfast_ids::MemberId;
use tokio::time::sleep;

use super::POLL;
use super::leadership::leader_term;
use crate::group::{Core, Metrics, SharedState};
use crate::repair;
use crate::types::Role;

/// The witness's election task. A witness stands for election only if a data node is missing
/// entries that the witness has, and leads only until a data node has caught up.
pub(super) async fn witness(core: Arc<Core>) {
    let third = core.config.election_max / 3;
    repair::run(&core).await;
    loop {
        if core.stopping.load(Ordering::Relaxed) {
            return;
        }
        let metrics = core.metrics();
        if leader_term(&core, &metrics).is_some() {
            // The shard has no primary until a data node has caught up.
            let _hurry = core.context.disk.pacer().hurry();
            let meant = core.successor().map(|(member, _)| member);
            let mut level = caught_up_data_nodes(&metrics, meant);
            let members = metrics.membership_config.membership();
            level.sort_by_cached_key(|id| (Some(*id) != meant, !core.is_preferred(members, id)));
            if let Some(successor) = core.first_ready(&level).await {
                tracing::info!(
                    shard = %core.config.shard, to = %core.name_of(&successor),
                    "the witness is transferring leadership"
                );
                // Mark the leadership as being transferred, so that no membership change starts
                // during the transfer.
                SharedState::lock(&core.shared).leaving = Some(core.metrics().vote.leader_id);
                if core
                    .raft
                    .trigger()
                    .transfer_leader(successor)
                    .await
                    .is_err()
                {
                    return;
                }
                // Either the successor wins soon, or the normal election timeouts take over.
                sleep(core.config.election_max).await;
            } else {
                // Poll instead of waiting for a metrics change, which never comes once openraft has
                // stopped.
                sleep(POLL).await;
            }
            continue;
        }
        let seen_behind = core.lagging.any_within(core.config.election_max * 3);
        let may = !core.is_mute() && !core.candidacy.is_starved();
        if seen_behind && may && core.raft.trigger().elect(true).await.is_err() {
            return;
        }
        if seen_behind {
            sleep(third).await;
        } else {
            tokio::select! {
                biased;
                () = core.lagging.behind_seen.notified() => {}
                () = core.doze(core.config.election_max * 4) => {}
            }
        }
    }
}

/// Returns the voting data nodes that have the entire log. If the preferred successor (`meant`) is
/// among them, it comes first.
pub fn caught_up_data_nodes(metrics: &Metrics, meant: Option<MemberId>) -> Vec<MemberId> {
    let membership = metrics.membership_config.membership();
    let Some(replication) = &metrics.replication else {
        return Vec::new();
    };
    let is_level = |voter: &MemberId| {
        membership
            .get_node(voter)
            .is_some_and(|member| member.role == Role::Data)
            && replication.get(voter).copied().flatten().map(|id| id.index)
                == metrics.last_log_index
    };
    let mut level: Vec<MemberId> = membership.voter_ids().filter(is_level).collect();
    level.sort_by_key(|id| Some(*id) != meant);
    level
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::raft::{Membership, StoredMembership, log_id};
    use crate::types::Member;

    /// A witness must transfer leadership only to a data node that has caught up. A node with an
    /// incomplete log would not be elected, leaving the shard without a leader for a while.
    #[test]
    fn witness_transfers_leadership_to_a_caught_up_data_node() {
        let all = [1, 2, 3, 4, 5].map(|n| MemberId([n; 20]));
        let [witness, late, level, other, learner] = all;
        let member = |id: MemberId| {
            let role = if id == witness {
                Role::Witness
            } else {
                Role::Data
            };
            let member = Member {
                role,
                ..Member::default()
            };
            (id, member)
        };
        let voters = BTreeSet::from([witness, late, level, other]);
        let membership = Membership::new(vec![voters], BTreeMap::from(all.map(member)));
        let membership = membership.expect("all have nodes");
        let entry = |index| Some(log_id(1, witness, index));
        let mut metrics = Metrics::new_initial(witness);
        metrics.last_log_index = Some(9);
        metrics.membership_config = Arc::new(StoredMembership::new(entry(0), membership));
        assert!(
            caught_up_data_nodes(&metrics, None).is_empty(),
            "it does not lead"
        );
        let matched = all.map(|id| (id, entry(if id == late { 8 } else { 9 })));
        metrics.replication = Some(BTreeMap::from(matched));
        for (meant, expected) in [
            (None, [level, other]),
            (Some(other), [other, level]),
            (Some(late), [level, other]),
            (Some(learner), [level, other]),
        ] {
            assert_eq!(caught_up_data_nodes(&metrics, meant), expected, "{meant:?}");
        }
    }
}
