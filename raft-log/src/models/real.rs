//! Converts between the abstract Raft's values and those of the real code.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use holdfast_ids::MemberId;

use super::raft::{Ballot, Config, Log, Node, Set, has, nodes_of, set_of, term};
use crate::group::Metrics;
use crate::net::peer::may_replicate;
use crate::raft::{LeaderId, LogId, Membership, StoredMembership};
use crate::types::{Member, Role};

pub fn id(node: usize) -> MemberId {
    MemberId([node as u8 + 1; 20])
}

pub fn node_of(id: MemberId) -> usize {
    usize::from(id.0[0] - 1)
}

pub fn ids(nodes: Set) -> BTreeSet<MemberId> {
    nodes_of(nodes).map(id).collect()
}

pub fn leader_id(ballot: Ballot) -> LeaderId {
    LeaderId {
        term: term(ballot).into(),
        node_id: MemberId([ballot % 8; 20]),
    }
}

pub fn ballot_of(leader: LeaderId) -> Ballot {
    leader.term as u8 * 8 + leader.node_id.0[0]
}

pub fn last_id(log: Log) -> Option<LogId> {
    let index = log.end().checked_sub(1)?;
    Some(LogId::new(leader_id(log.last().0), index.into()))
}

pub fn config_of(membership: &Membership) -> Config {
    let sets = membership.get_joint_config();
    let [old, new] = [0, sets.len() - 1].map(|at| set_of(|node| sets[at].contains(&id(node))));
    Config { old, new }
}

/// The members of a shard, including learners.
#[derive(Clone, Copy)]
pub struct Shard {
    pub members: Set,
    pub witnesses: Set,
}

impl Shard {
    pub const THREE_DATA_NODES: Shard = Shard {
        members: 0b111,
        witnesses: 0,
    };

    pub fn role(self, node: usize) -> Role {
        match has(self.witnesses, node) {
            true => Role::Witness,
            false => Role::Data,
        }
    }

    /// Returns the latest membership in `log`.
    pub fn membership(self, log: Log) -> StoredMembership {
        let mut sets = vec![ids(log.config().old), ids(log.config().new)];
        sets.dedup();
        let member = |node| Member {
            role: self.role(node),
            ..Member::default()
        };
        let nodes = nodes_of(self.members).map(|node| (id(node), member(node)));
        let membership = Membership::new(sets, BTreeMap::from_iter(nodes)).unwrap();
        StoredMembership::new(last_id(log.up_to_config()), membership)
    }

    /// Returns the members to which `leader` may send entries.
    pub fn recipients(self, leader: &Node) -> Set {
        let (metrics, vote) = (self.metrics(leader), Some(leader_id(leader.vote)));
        self.members & set_of(|node| may_replicate(&metrics, vote, id(node)))
    }

    /// Returns the metrics that openraft would report on a leader.
    pub fn metrics(self, leader: &Node) -> Metrics {
        let (vote, log) = (leader_id(leader.vote), leader.log);
        let matched = leader.leader.expect("it leads").matched;
        let progress = |node: usize| (id(node), last_id(log.prefix(matched[node])));
        let mut metrics = Metrics::new_initial(vote.node_id);
        metrics.vote.leader_id = vote;
        metrics.last_log_index = last_id(log).map(|id| id.index);
        metrics.local_committed = last_id(leader.committed());
        metrics.membership_config = Arc::new(self.membership(log));
        metrics.committed_membership_config = Arc::new(self.membership(leader.committed()));
        metrics.replication = Some(nodes_of(self.members).map(progress).collect());
        metrics
    }
}
