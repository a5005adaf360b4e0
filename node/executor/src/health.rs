//! This node's [`Condition`], and the reason why its durable server cannot serve.
//!
//! The shard's log defines the health of a member. This module adds what only the executor knows,
//! such as loading and index builds, and covers nodes without a log. `/readyz`, `INFO` and `PING`
//! all use it.

pub use holdfast_raft_log::Condition;

use crate::durable::journal::QuorumJournal;
use crate::durable::status;
use crate::executor::{Ending, Executor};
use crate::routing::Endpoint;
use crate::texts::{CATCHES_UP, LOADING, NO_LINK, NO_PRIMARY, NO_VOTE};
use crate::upstream::Stage;
use holdfast_ids::{NodeId, ShardId, ShardRole};
use holdfast_raft_log::GroupStatus;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a successful `PING` health check is cached, so that a flood of `PING`s takes no locks.
const PING_CHECK_MS: u64 = 20;

/// Returns the status of each log that this node keeps.
pub type LogsView = Box<dyn Fn() -> Vec<GroupStatus> + Send>;

/// Health information that the control thread has reported to the executor.
#[derive(Default)]
pub struct HealthState {
    pub(crate) logs: Option<LogsView>,
    /// On a witness (a voter without data): the shards whose Raft log has failed on this node and
    /// has not been reopened yet.
    pub(crate) failed_logs: BTreeSet<ShardId>,
    /// While the nodes of a new durable server are still finding each other: a message that says
    /// what this node is waiting for. In a proxy: why it reaches no primary.
    pub(crate) forming: Option<String>,
    /// The explanation given to clients when no primary is available for their commands.
    explanation: Option<String>,
    /// Monotonic time until which `PING` succeeds without another check.
    pong_until_ms: u64,
}

impl Executor {
    /// Returns this node's health. A witness of several shards reports the worst of its per-shard
    /// conditions.
    pub fn condition(&self) -> Condition {
        if let Some(proxy) = self.forwarding.proxy() {
            return match proxy.is_ready(&self.core) {
                _ if proxy.exit_at_ms.is_some() => Condition::Stopping,
                true => Condition::Ready,
                false => Condition::NoQuorum,
            };
        }
        let local = self.local_condition();
        let in_shard = if self.is_witness() {
            let conditions = self.witness_logs().into_iter().map(|log| log.condition);
            let failed = self.core.shard.health.failed_logs.iter();
            let worst = conditions.chain(failed.map(|_| Condition::DiskError)).max();
            worst.unwrap_or(Condition::Joining)
        } else if self.core.settings.mode.is_durable() {
            self.member_condition()
        } else {
            self.condition_without_log()
        };
        let catches_up = match self.core.shard.catches_up {
            true => Condition::Behind,
            false => Condition::Ready,
        };
        // This is not reported to the log: all members lack the same writes, and must still be able
        // to replace each other.
        let data = match self.following.unapplied(&self.core) {
            0 => Condition::Ready,
            _ => Condition::Incomplete,
        };
        let is_server = self.core.settings.mode.is_durable_server();
        match local.max(in_shard).max(catches_up).max(data) {
            // A new member can vote before it knows where to forward commands.
            Condition::Ready if is_server && !self.forwarding.knows_primary() => Condition::Joining,
            condition => condition,
        }
    }

    pub(crate) fn is_witness(&self) -> bool {
        self.core.config.yes("witness")
    }

    /// Returns the status of each log that this node keeps as a witness.
    pub(crate) fn witness_logs(&self) -> Vec<GroupStatus> {
        let view = self.core.shard.health.logs.as_ref();
        let view = view.filter(|_| self.is_witness());
        view.map_or_else(Vec::new, |view| view())
    }

    /// Returns how far this machine's clock is ahead of the time of its shard. A witness of several
    /// shards reports the largest difference.
    pub(crate) fn clock_error_ms(&self) -> i64 {
        let own = self.core.shard.journal.quorum().and_then(|it| it.status());
        let logs = own.into_iter().chain(self.witness_logs());
        let errors = logs.map(|log| log.clock_error_ms);
        errors.max_by_key(|ms| ms.unsigned_abs()).unwrap_or(0)
    }

    /// Returns the part of the condition that only the executor knows.
    fn local_condition(&self) -> Condition {
        let (core, journal) = (&self.core, &self.core.shard.journal);
        let upstream = self.following.primary();
        let is_leaving = self
            .shutdown
            .as_ref()
            .is_some_and(|it| !it.awaits_indexes());
        if core.ending != Ending::Running || is_leaving {
            Condition::Stopping
        } else if journal.quorum().is_some_and(QuorumJournal::is_banished) {
            Condition::Removed
        } else if self.aof.last_write_failed().is_some() || self.persist_refuses_writes() {
            Condition::DiskError
        } else if journal.quorum().is_some_and(QuorumJournal::awaits_server) {
            Condition::Joining
        } else if journal.refusal(false).is_some()
            || self.persist.loading().is_some_and(|it| !it.is_beside())
            || upstream.is_some_and(|it| it.is_partial())
        {
            Condition::Loading
        } else if core.leads() && core.has_quorum_stopped(true) {
            Condition::NoQuorum
        } else if self.scripts.busy_text().is_some() {
            Condition::Busy
        } else if self.deriving.is_building() {
            Condition::Indexing
        } else {
            Condition::Ready
        }
    }

    fn persist_refuses_writes(&self) -> bool {
        self.persist.restricts() && self.persist.refuses_writes(&self.core.config)
    }

    fn member_condition(&self) -> Condition {
        match self.shard_status() {
            None => Condition::Loading,
            Some(status) if status.members.len() == 1 && self.is_unassigned() => {
                status.condition.max(Condition::Joining)
            }
            Some(status) => status.condition,
        }
    }

    /// Returns the condition of a node without a log. A synced replica stays ready while its
    /// primary is unreachable, unless it is configured to refuse stale reads.
    fn condition_without_log(&self) -> Condition {
        let routing = self.core.shard.routing.as_deref();
        let is_alone =
            routing.is_some_and(|it| it.role == ShardRole::Primary && it.shard.len() < 2);
        let lacks_data = self.following.primary().is_some_and(|it| match it.stage {
            Stage::Connected => false,
            Stage::Sync => true,
            Stage::Connect | Stage::Connecting | Stage::Handshake => !self.followers.is_active(),
        });
        if lacks_data || self.is_stale() {
            Condition::Behind
        } else if is_alone && self.is_unassigned() {
            Condition::Joining
        } else if routing.is_some_and(|it| it.is_in_minority) {
            Condition::NoQuorum
        } else {
            Condition::Ready
        }
    }

    /// Whether this is a cluster node without slots. Such a node that is also alone in its shard is
    /// either new or has lost its disk. It is reported as joining, so that a rolling restart waits
    /// for it.
    fn is_unassigned(&self) -> bool {
        let routing = self.core.shard.routing.as_deref();
        self.core.settings.mode.is_cluster() && routing.is_none_or(|it| !it.has_slots(&it.me))
    }

    /// Returns the status of this node's shard. Also works on the witness of a durable server.
    pub(crate) fn shard_status(&self) -> Option<GroupStatus> {
        let Some(journal) = self.core.shard.journal.quorum() else {
            return self.forwarding.shard();
        };
        let group = journal.group()?;
        // Report the current condition to the Raft layer first, because the last report is out of
        // date if a slow command has just ended.
        //
        // Skip this while a long script is suspended between time slices. Health checks are still
        // answered then, but no log entries are applied, so the node must appear stalled.
        if !self.scripts.is_paused() {
            group.report(self.local_condition());
        }
        Some(group.status())
    }

    /// Whether this node leads a shard that is not its durable server: the shard that every new
    /// node starts with, or one that too few nodes have joined.
    pub(crate) fn leads_provisionally(&self) -> bool {
        let journal = self.core.shard.journal.quorum();
        self.core.leads() && journal.is_some_and(QuorumJournal::awaits_server)
    }

    /// Returns a node's client address, or its ID if the address is unknown.
    pub(crate) fn address_of(&self, node: &NodeId) -> String {
        let routing = self.core.shard.routing.as_deref();
        let endpoint = routing.and_then(|routing| routing.any_endpoint(node));
        let endpoint = endpoint.filter(|it| !it.is_nowhere());
        endpoint.map_or_else(|| node.to_string(), Endpoint::address)
    }

    /// Reports the executor's condition to the Raft layer if it has changed. `is_due` forces a
    /// report even without a change, because the Raft layer considers the executor stalled if
    /// reports stop.
    pub(crate) fn report_condition(&mut self, is_due: bool) {
        let condition = self.local_condition();
        if let Some(journal) = self.core.shard.journal.quorum_mut() {
            journal.report(condition, is_due);
        }
    }

    /// Returns a message for clients that explains why this node's shard cannot serve.
    fn outage(&self) -> Option<String> {
        let shard = self
            .shard_status()
            .filter(|_| !self.leads_provisionally())?;
        let timeout = Duration::from_millis(self.core.settings.durability_timeout_ms);
        status::outage(&shard, timeout, |node| self.address_of(node))
    }

    /// Returns the error for a command that is refused because full disks keep the shard from
    /// committing.
    pub(crate) fn full_disks_error(&self) -> Option<String> {
        let shard = self.shard_status()?;
        let cause = status::full_disks(&shard, |node| self.address_of(node))?;
        let code = match self.core.settings.mode.is_durable_server() {
            true => "LOADING",
            false => "CLUSTERDOWN",
        };
        Some(format!("-{code} {cause}; the write was not executed\r\n"))
    }

    /// Updates the reason that clients of a durable server are given when they cannot be served.
    /// Returns whether there is an outage.
    pub(crate) fn explain_outage(&mut self) -> bool {
        let outage = self.outage();
        let is_outage = outage.is_some();
        let health = &mut self.core.shard.health;
        let explanation = match (outage, &health.forming) {
            (Some(outage), Some(forming)) => Some(format!("{forming}. {outage}")),
            (outage, forming) => outage.or_else(|| forming.clone()),
        };
        if explanation != health.explanation {
            self.forwarding.await_server(explanation.as_deref());
            health.explanation = explanation;
        }
        is_outage
    }

    /// Returns the current reason why commands cannot reach a primary, if there is one.
    pub fn outage_reason(&self) -> Option<String> {
        self.core.shard.health.explanation.clone()
    }

    /// Whether this node counts as a voter of its durable server.
    fn votes(&self) -> bool {
        let keeps_log = self.is_witness() || self.core.shard.journal.quorum().is_some();
        !keeps_log || self.shard_status().is_some_and(|status| status.can_vote)
    }

    /// Returns the error with which `PING` must fail, if any. In a cluster it fails only while the
    /// node starts.
    ///
    /// On a durable server it succeeds only if the node votes, and reaches a primary that can
    /// serve. Load balancers rely on the latter, and operators who replace one node after another
    /// on the former.
    ///
    /// `Executor::reject` replaces the text with the current explanation, if there is one.
    pub(crate) fn refuses_ping(&mut self, is_health_check: bool) -> Option<&'static str> {
        if let Some(proxy) = self.forwarding.proxy() {
            return (!proxy.is_ready(&self.core)).then_some(NO_PRIMARY);
        }
        let (shard, settings) = (&self.core.shard, &self.core.settings);
        if settings.mode.is_durable_server() && !self.forwarding.knows_primary() {
            return Some(NO_PRIMARY);
        }
        if shard.catches_up {
            // Catching up cannot finish during an outage, so report the outage instead.
            let is_out = settings.mode.is_durable_server() && self.explain_outage();
            return Some(if is_out { NO_PRIMARY } else { CATCHES_UP });
        }
        let refusal = shard.journal.refusal(false);
        if !is_health_check || !settings.mode.is_durable() || settings.mode.is_cluster() {
            return refusal.filter(|text| *text == LOADING);
        }
        let now_ms = self.core.now.mono_ms();
        if now_ms < shard.health.pong_until_ms {
            return refusal;
        }
        if self.explain_outage() {
            return Some(NO_PRIMARY);
        }
        if !self.votes() {
            return refusal.or(Some(NO_VOTE));
        }
        if !self.core.leads() && !self.forwarding.reaches_primary(&self.core) {
            return refusal.or(Some(NO_LINK));
        }
        self.core.shard.health.pong_until_ms = now_ms + PING_CHECK_MS;
        refusal
    }
}
