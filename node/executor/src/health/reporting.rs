//! State for the `HOLDFAST` command, and the conversion of a log's status for its report.

pub use crate::core::control::{OwnReport, PeerLogin, ReportTo};
pub use crate::core::pending_changes::Pending;

use holdfast_ids::ShardId;
use holdfast_planner::NodeReport;
use holdfast_planner::lock::Lock;
use holdfast_planner::report::{LogReport, Member, Peer};
use holdfast_raft_log::{Condition, GroupStatus, MemberStatus, Role};
use std::collections::BTreeMap;

#[derive(Default)]
pub(crate) struct Reporting {
    pub lock: Lock,
    /// The value that each directive had before its first unsaved `CONFIG SET`.
    pub saved_values: BTreeMap<&'static str, String>,
    /// See [`NodeReport::tls_error`].
    pub tls_error: Option<String>,
    /// Set while the control thread opens the logs. It handles no messages then, so the executor
    /// reports on its own.
    pub starting: Option<Box<Starting>>,
}

/// What the control thread knows before it opens the logs.
pub struct Starting {
    pub topology: Topology,
    pub auth: PeerLogin,
}

/// This node and the others, as the control thread knows them.
#[derive(Clone, Debug, Default)]
pub struct Topology {
    /// Only the ID is set if there is no cluster bus.
    pub me: Peer,
    pub peers: Vec<Peer>,
}

impl Topology {
    /// Adds the topology to the executor's report.
    pub fn add_to(self, report: &mut NodeReport) {
        let (known, me) = (self.me, &mut report.me);
        if !me.id.is_empty() && me.id != known.id {
            // `CLUSTER RESET HARD` has created a log for the new ID, which the bus does not use yet.
            report.logs.clear();
            report.condition = Condition::Loading.into();
        }
        me.id = known.id;
        if known.bus_port != 0 {
            (me.ip, me.hostname, me.slots) = (known.ip, known.hostname, known.slots);
            (me.port, me.tls_port, me.bus_port) = (known.port, known.tls_port, known.bus_port);
        }
        // The bus learns of a change of shard after the log does.
        me.shard = report
            .logs
            .first()
            .map_or(known.shard, |it| it.shard.clone());
        if me.is_durable && !me.is_witness && report.logs.is_empty() {
            // A log that is not open yet must not look like a shard that the node has left.
            report.logs.push(LogReport {
                shard: me.shard.clone(),
                ..LogReport::default()
            });
        }
        report.peers = self.peers;
    }
}

/// Returns the fields that data nodes and witnesses have in common.
pub fn log_report(shard: ShardId, status: &GroupStatus) -> LogReport {
    let member = |it: &MemberStatus| {
        let condition = status.condition_of(it);
        let lag = match (status.committed, it.matched) {
            (Some(committed), Some(matched)) => Some(committed.saturating_sub(matched)),
            _ if condition == Condition::Down => None,
            _ => it.greeted.map(|greeting| greeting.lacked),
        };
        Member {
            id: it.member.name.to_string(),
            is_witness: it.member.role == Role::Witness,
            is_voter: it.voter,
            condition: condition.into(),
            lag,
        }
    };
    LogReport {
        shard: shard.to_string(),
        term: status.term,
        is_removed: status.removed,
        members: status.members.iter().map(member).collect(),
        ..LogReport::default()
    }
}
