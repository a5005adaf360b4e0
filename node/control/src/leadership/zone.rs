//! `durability-preferred-zone`: a primary outside that zone hands over to a data voter in it.
//! Any other primary makes the move that [`Spread`] has planned for it, under the same rules.
//!
//! Three rules prevent flapping. The voter must have been ready without interruption for two node
//! timeouts. That delay doubles with each recent attempt. And the voter must be one that would
//! relieve a slow leader, which excludes a node that is slow or has recently stepped down as slow.
//!
//! The voter must also have the primary's databases and users, and room for its data.

use super::handover::Handover;
use super::spread::Spread;
use crate::bus::BusNode;
use crate::membership::Shards;
use crate::peers::directory::{Directory, Peer};
use crate::peers::{Credentials, call};
use crate::settings::Env;
use holdfast_cluster_bus::{Bus, NodeView};
use holdfast_executor::executor::Executor;
use holdfast_ids::NodeId;
use holdfast_planner::NodeReport;
use holdfast_planner::plan::check_takeover;
use holdfast_raft_log::{Group, spawn};
use holdfast_resp::reply::Reply;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tracing::{info, warn};

/// The initial delay, in multiples of `cluster-node-timeout`.
const DELAY_TIMEOUTS: u64 = 2;
/// How often the delay can double.
const DOUBLINGS_MAX: u32 = 6;
/// The delay returns to its initial value after this many current delays without an attempt.
const CALM_DELAYS: u64 = 10;
/// The time between the planned moves of two shards.
const TURN_MS: u64 = 1000;

/// Decides when to hand over. Times are monotonic.
#[derive(Default)]
pub(crate) struct ZonePreference {
    /// Since when each candidate has been ready.
    ready_since_ms: BTreeMap<NodeId, u64>,
    spread: Spread,
    doublings: u32,
    attempted_ms: u64,
    /// Set by the task when it attempts a transfer.
    has_attempted: Arc<AtomicBool>,
}

impl ZonePreference {
    /// Records the candidates that are `ready` now. Returns those that have been ready for long
    /// enough and are fit. If there are any, starts the delay again.
    fn poll(
        &mut self,
        now_ms: u64,
        delay_ms: u64,
        ready: &[NodeId],
        is_fit: impl Fn(NodeId) -> bool,
    ) -> Vec<NodeId> {
        let doubled = |doublings: u32| delay_ms.saturating_mul(1 << doublings);
        if self.has_attempted.swap(false, Ordering::Relaxed) {
            (self.doublings, self.attempted_ms) = (DOUBLINGS_MAX.min(self.doublings + 1), now_ms);
        } else if (now_ms - self.attempted_ms) / CALM_DELAYS > doubled(self.doublings) {
            self.doublings = 0;
        }
        self.ready_since_ms.retain(|node, _| ready.contains(node));
        let due = ready.iter().copied().filter(|node| {
            let since_ms = *self.ready_since_ms.entry(*node).or_insert(now_ms);
            now_ms - since_ms >= doubled(self.doublings) && is_fit(*node)
        });
        let due: Vec<NodeId> = due.collect();
        if !due.is_empty() {
            self.ready_since_ms.clear();
        }
        due
    }
}

/// Checks that `peer` can serve the clients of this node, which reports `own`.
async fn check(peer: &Peer, credentials: &Credentials, own: NodeReport) -> Result<(), String> {
    let request = [b"HOLDFAST".to_vec(), b"REPORT".to_vec()];
    match call(peer, credentials, &request).await? {
        Reply::Bulk(json) => check_takeover(NodeReport::decode(&json)?, own),
        // Replication does not need this permission, so the preference must work without it.
        Reply::Error(error) if error.starts_with(b"NOPERM") => {
            warn!(
                "The memory and users of {} cannot be checked before it becomes the primary: \
                 'primaryuser' lacks +holdfast|report",
                peer.node
            );
            Ok(())
        }
        Reply::Error(error) => Err(String::from_utf8_lossy(&error).into_owned()),
        _ => Err("its report is malformed".into()),
    }
}

/// Returns the first of `peers` that passes [`check`].
async fn choose(peers: &[Peer], credentials: &Credentials, own: &NodeReport) -> Option<NodeId> {
    for peer in peers {
        let node = peer.node;
        match check(peer, credentials, own.clone()).await {
            Ok(()) => return Some(node),
            Err(why) => warn!("Not handing the shard over to {node}: {why}"),
        }
    }
    None
}

/// Returns the other data voters that could take over now.
fn ready_successors(group: &Group, bus: &Bus) -> Vec<NodeView> {
    let status = group.status();
    let ready = status
        .voters()
        .filter(|it| status.condition_of(it).can_take_over());
    let nodes = ready.filter_map(|it| bus.node(&it.member.name));
    nodes.filter(|it| !it.myself).collect()
}

impl ZonePreference {
    /// Starts a transfer if one is due. Called periodically.
    pub fn on_tick(&mut self, env: &Env, shards: &Shards, node: &BusNode, handover: &Handover) {
        let Some(member) = &shards.member else { return };
        let planned = self.spread.poll(&env.config, &node.bus, node.now().mono_ms);
        let zone = env.config.get("durability-preferred-zone");
        let is_outside = !zone.is_empty() && zone != env.config.get("availability-zone");
        // A transfer would interrupt the replication from another server.
        let may_move = shards.leads() && shards.followed.is_none();
        let successors = match may_move && (is_outside || planned.is_some()) {
            true => ready_successors(&member.group, &node.bus),
            false => Vec::new(),
        };
        let inside = successors
            .iter()
            .filter(|it| is_outside && it.availability_zone == zone);
        let mut ready = Vec::from_iter(inside.map(|it| it.id));
        let timeout_ms = node.bus.config().node_timeout_ms;
        let mut delay_ms = timeout_ms.saturating_mul(DELAY_TIMEOUTS);
        let mut reason = "is in the preferred zone";
        if let Some(planned) = planned
            && ready.is_empty()
        {
            ready.extend(
                successors
                    .iter()
                    .map(|it| it.id)
                    .find(|id| *id == planned.to),
            );
            delay_ms = delay_ms.saturating_add(planned.turn * TURN_MS);
            reason = "evens out the primaries";
        }
        let is_fit = |node| member.group.can_relieve(node);
        let due = self.poll(node.now().mono_ms, delay_ms, &ready, is_fit);
        if due.is_empty() {
            return;
        }
        let mut peers = Directory::of(&node.bus, node.now()).into_peers();
        peers.retain(|it| due.contains(&it.node));
        peers.sort_by_key(|peer| planned.is_none_or(|it| it.to != peer.node));
        let credentials = env.settings.credentials.clone();
        let (group, has_attempted) = (member.group.clone(), self.has_attempted.clone());
        let (executor, handover) = (env.executor.clone(), handover.clone());
        spawn(async move {
            let Ok(own) = executor.read_now(Executor::partial_report).await else {
                return;
            };
            // The operator chooses between copies that differ.
            if own.differing_keys > 0 {
                return;
            }
            let Some(next) = choose(&peers, &credentials, &own).await else {
                return;
            };
            if executor.read_now(Executor::is_being_changed).await != Ok(false) {
                return;
            }
            has_attempted.store(true, Ordering::Relaxed);
            match handover.relocate(&group, next).await {
                Ok(()) => info!("Handed the shard over to {next}, which {reason}"),
                Err(error) => warn!("Failed to hand the shard over to {next}: {error}"),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds in which a transfer is attempted.
    fn attempts(seconds: u64, is_ready: fn(u64) -> bool, is_fit: fn(u64) -> bool) -> Vec<u64> {
        let mut zone = ZonePreference::default();
        let attempts = |second: &u64| {
            let ready = Vec::from_iter(is_ready(*second).then_some(NodeId([1; 20])));
            let due = zone.poll(second * 1000, 30_000, &ready, |_| is_fit(*second));
            zone.has_attempted.store(!due.is_empty(), Ordering::Relaxed);
            !due.is_empty()
        };
        (0..seconds).filter(attempts).collect()
    }

    #[test]
    fn a_successor_must_be_steadily_ready_and_not_slow() {
        assert!(attempts(600, |s| s % 25 != 0, |_| true).is_empty());
        assert_eq!(attempts(100, |s| s != 20, |_| true), [51]);
        assert_eq!(attempts(330, |_| true, |s| s >= 300), [300]);
    }

    #[test]
    fn repeated_attempts_back_off_until_a_calm_period() {
        assert_eq!(attempts(500, |_| true, |_| true), [30, 91, 212, 453]);
        assert_eq!(
            attempts(2050, |s| !(100..2000).contains(&s), |_| true),
            [30, 91, 2030]
        );
    }
}
