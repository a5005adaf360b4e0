//! This node's [`Condition`], and the reason why its durable server cannot serve.
//!
//! The shard's log defines the health of a member. This module adds what only the executor knows,
//! such as loading and index builds, and covers nodes without a log. `/readyz`, `INFO` and `PING`
//! all use it.

pub mod copies;
mod report;
pub mod reporting;
pub(crate) mod requests;

pub(crate) use report::{immediate_report, send_report};

pub use holdfast_raft_log::Condition;

use crate::core::Core;
use crate::core::routing::Endpoint;
use crate::executor::{Executor, RunState};
use crate::journal::quorum::QuorumJournal;
use crate::journal::status;
use crate::persistence::Persistence;
use crate::replication::replica::Stage;
use crate::texts::{CATCHES_UP, LOADING, NO_LINK, NO_PRIMARY, NO_VOTE};
use holdfast_ids::{NodeId, ShardRole};
use holdfast_raft_log::GroupStatus;
use std::time::Duration;

/// How long a successful `PING` health check is cached, so that a flood of `PING`s takes no locks.
const PING_CHECK_MS: u64 = 20;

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
        let local = local_condition(self);
        let in_shard = if is_witness(&self.core) {
            let conditions = witness_logs(&self.core)
                .into_iter()
                .map(|log| log.condition);
            let failed = self.core.shard.health.failed_logs.iter();
            let worst = conditions.chain(failed.map(|_| Condition::DiskError)).max();
            worst.unwrap_or(Condition::Joining)
        } else if self.core.settings.mode.is_durable() {
            member_condition(self)
        } else {
            condition_without_log(self)
        };
        let catches_up = match self.core.shard.catches_up {
            true => Condition::Behind,
            false => Condition::Ready,
        };
        // This is not reported to the log: all members lack the same writes, and must still be able
        // to replace each other.
        let data = match self.upstream.unapplied(&self.core) {
            0 => Condition::Ready,
            _ => Condition::Incomplete,
        };
        let is_server = self.core.settings.mode.is_durable_server();
        match local.max(in_shard).max(catches_up).max(data) {
            // A new member can vote before it knows where to forward commands.
            Condition::Ready if is_server && !self.forwarding.knows_primary() => Condition::Joining,
            // These are not reported to the log either.
            condition if self.copies.differs(&self.core) => condition.max(Condition::Diverged),
            condition if self.snapshot.damage.unrepaired() > 0 => {
                condition.max(Condition::DamagedValues)
            }
            condition => condition,
        }
    }

    /// Returns the current reason why commands cannot reach a primary, if there is one.
    pub fn outage_reason(&self) -> Option<String> {
        self.core.shard.health.explanation.clone()
    }
}

pub(crate) fn is_witness(core: &Core) -> bool {
    core.config.yes("witness")
}

/// Returns the status of each log that this node keeps as a witness.
pub(crate) fn witness_logs(core: &Core) -> Vec<GroupStatus> {
    let view = core.shard.health.logs.as_ref();
    let view = view.filter(|_| is_witness(core));
    view.map_or_else(Vec::new, |view| view())
}

/// Returns how far this machine's clock is ahead of the time of its shard. A witness of several
/// shards reports the largest difference.
pub(crate) fn clock_error_ms(core: &Core) -> i64 {
    let own = core.shard.journal.quorum().and_then(|it| it.status());
    let logs = own.into_iter().chain(witness_logs(core));
    let errors = logs.map(|log| log.clock_error_ms);
    errors.max_by_key(|ms| ms.unsigned_abs()).unwrap_or(0)
}

/// Returns the part of the condition that only the executor knows.
fn local_condition(ex: &Executor) -> Condition {
    let (core, journal) = (&ex.core, &ex.core.shard.journal);
    let upstream = ex.upstream.primary();
    let is_leaving = ex.shutdown.as_ref().is_some_and(|it| !it.awaits_indexes());
    if core.run_state != RunState::Running || is_leaving {
        Condition::Stopping
    } else if journal.quorum().is_some_and(QuorumJournal::is_removed) {
        Condition::Removed
    } else if ex.aof.last_write_failed().is_some() || persist_refuses_writes(&ex.core, &ex.persist)
    {
        Condition::DiskError
    } else if journal.quorum().is_some_and(QuorumJournal::awaits_server) {
        Condition::Joining
    } else if journal.refusal(false).is_some()
        || ex.persist.loading().is_some_and(|it| !it.serves_old_data())
        || upstream.is_some_and(|it| it.is_partial())
    {
        Condition::Loading
    } else if core.leads() && core.has_quorum_stopped(true) {
        Condition::NoQuorum
    } else if ex.scripts.busy_text().is_some() {
        Condition::Busy
    } else if core.tier.is_disk_full() && core.role().is_copy() && !core.leads() {
        // A primary stays ready, so that clients can delete keys.
        Condition::StorageFull
    } else if ex.indexing.is_incomplete() {
        Condition::Indexing
    } else {
        Condition::Ready
    }
}

fn persist_refuses_writes(core: &Core, persist: &Persistence) -> bool {
    persist.restricts() && persist.refuses_writes(&core.config)
}

fn member_condition(ex: &Executor) -> Condition {
    match shard_status(ex) {
        None => Condition::Loading,
        Some(status) if status.members.len() == 1 && is_unassigned(&ex.core) => {
            status.condition.max(Condition::Joining)
        }
        Some(status) => status.condition,
    }
}

/// Returns the condition of a node without a log. A synced replica stays ready while its
/// primary is unreachable, unless it is configured to refuse stale reads.
fn condition_without_log(ex: &Executor) -> Condition {
    let routing = ex.core.shard.routing.as_deref();
    let is_alone = routing.is_some_and(|it| it.role == ShardRole::Primary && it.shard.len() < 2);
    let lacks_data = ex.upstream.primary().is_some_and(|it| match it.stage {
        Stage::Connected => false,
        Stage::Sync => true,
        Stage::Connect | Stage::Connecting | Stage::Handshake => !ex.replicas.is_active(),
    });
    if lacks_data || ex.is_stale() {
        Condition::Behind
    } else if is_alone && is_unassigned(&ex.core) {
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
fn is_unassigned(core: &Core) -> bool {
    let routing = core.shard.routing.as_deref();
    core.settings.mode.is_cluster() && routing.is_none_or(|it| !it.has_slots(&it.me))
}

/// Returns the status of this node's shard. Also works on the witness of a durable server.
pub(crate) fn shard_status(ex: &Executor) -> Option<GroupStatus> {
    let Some(journal) = ex.core.shard.journal.quorum() else {
        return ex.forwarding.shard();
    };
    let group = journal.group()?;
    // Report the current condition to the Raft layer first, because the last report is out of
    // date if a slow command has just ended.
    //
    // Skip this while a long script is suspended between time slices. Health checks are still
    // answered then, but no log entries are applied, so the node must appear stalled.
    if !ex.scripts.is_paused() {
        group.report(local_condition(ex));
    }
    Some(group.status())
}

/// Whether this node leads a shard that is not its durable server: the shard that every new
/// node starts with, or one that too few nodes have joined.
pub(crate) fn leads_provisionally(core: &Core) -> bool {
    let journal = core.shard.journal.quorum();
    core.leads() && journal.is_some_and(QuorumJournal::awaits_server)
}

/// Returns a node's client address, or its ID if the address is unknown.
pub(crate) fn address_of(core: &Core, node: &NodeId) -> String {
    let routing = core.shard.routing.as_deref();
    let endpoint = routing.and_then(|routing| routing.any_endpoint(node));
    let endpoint = endpoint.filter(|it| !it.is_nowhere());
    endpoint.map_or_else(|| node.to_string(), Endpoint::address)
}

/// Reports the executor's condition to the Raft layer if it has changed. `is_due` forces a
/// report even without a change, because the Raft layer considers the executor stalled if
/// reports stop.
pub(crate) fn report_condition(ex: &mut Executor, is_due: bool) {
    let condition = local_condition(ex);
    if let Some(journal) = ex.core.shard.journal.quorum_mut() {
        journal.report(condition, is_due);
    }
}

/// Returns a message for clients that explains why this node's shard cannot serve.
fn outage(ex: &Executor) -> Option<String> {
    let shard = shard_status(ex).filter(|_| !leads_provisionally(&ex.core))?;
    let timeout = Duration::from_millis(ex.core.settings.durability_timeout_ms);
    status::outage(&shard, timeout, |node| address_of(&ex.core, node))
}

/// Returns the error for a command that is refused because full disks keep the shard from
/// committing.
pub(crate) fn full_disks_error(ex: &Executor) -> Option<String> {
    let shard = shard_status(ex)?;
    let cause = status::full_disks(&shard, |node| address_of(&ex.core, node))?;
    let code = match ex.core.settings.mode.is_durable_server() {
        true => "LOADING",
        false => "CLUSTERDOWN",
    };
    Some(format!("-{code} {cause}; the write was not executed\r\n"))
}

/// Updates the reason that clients of a durable server are given when they cannot be served.
/// Returns whether there is an outage.
pub(crate) fn explain_outage(ex: &mut Executor) -> bool {
    let outage = outage(ex);
    let is_outage = outage.is_some();
    let health = &mut ex.core.shard.health;
    let explanation = match (outage, &health.forming) {
        (Some(outage), Some(forming)) => Some(format!("{forming}. {outage}")),
        (outage, forming) => outage.or_else(|| forming.clone()),
    };
    if explanation != health.explanation {
        ex.forwarding.await_server(explanation.as_deref());
        health.explanation = explanation;
    }
    is_outage
}

/// Whether this node counts as a voter of its durable server.
fn votes(ex: &Executor) -> bool {
    let keeps_log = is_witness(&ex.core) || ex.core.shard.journal.quorum().is_some();
    !keeps_log || shard_status(ex).is_some_and(|status| status.can_vote)
}

/// Returns the error with which `PING` must fail, if any. In a cluster it fails only while the
/// node starts.
///
/// On a durable server it succeeds only if the node votes, and reaches a primary that can
/// serve. Load balancers rely on the latter, and operators who replace one node after another
/// on the former.
///
/// `Executor::reject` replaces the text with the current explanation, if there is one.
pub(crate) fn refuses_ping(ex: &mut Executor, is_health_check: bool) -> Option<&'static str> {
    if let Some(proxy) = ex.forwarding.proxy() {
        return (!proxy.is_ready(&ex.core)).then_some(NO_PRIMARY);
    }
    let (shard, settings) = (&ex.core.shard, &ex.core.settings);
    if settings.mode.is_durable_server() && !ex.forwarding.knows_primary() {
        return Some(NO_PRIMARY);
    }
    if shard.catches_up {
        // Catching up cannot finish during an outage, so report the outage instead.
        let is_out = settings.mode.is_durable_server() && explain_outage(ex);
        return Some(if is_out { NO_PRIMARY } else { CATCHES_UP });
    }
    let refusal = shard.journal.refusal(false);
    if !is_health_check || !settings.mode.is_durable() || settings.mode.is_cluster() {
        return refusal.filter(|text| *text == LOADING);
    }
    let now_ms = ex.core.now.mono_ms();
    if now_ms < shard.health.pong_until_ms {
        return refusal;
    }
    if explain_outage(ex) {
        return Some(NO_PRIMARY);
    }
    if !votes(ex) {
        return refusal.or(Some(NO_VOTE));
    }
    if !ex.core.leads() && !ex.forwarding.reaches_primary(&ex.core) {
        return refusal.or(Some(NO_LINK));
    }
    ex.core.shard.health.pong_until_ms = now_ms + PING_CHECK_MS;
    refusal
}
