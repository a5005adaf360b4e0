//! Regularly verifies that a new link to each peer in this node's shards succeeds.
//!
//! Open links outlive an expired certificate, a changed password and a new firewall rule, but a
//! failover or restart needs new ones. Failures are only logged and reported. They do not affect
//! readiness or elections, because one cause usually reaches all nodes while they still serve.

use holdfast_cluster_bus::Bus;
use holdfast_executor::config::Config;
use holdfast_ids::{NodeId, ShardId};
use holdfast_planner::report::LinkFailure;
use holdfast_raft_log::RaftServer;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tracing::{info, warn};

/// The interval between the checks of one peer, in a small system.
const INTERVAL_MIN: Duration = Duration::from_secs(2);
/// The interval grows with the cluster, so that a witness of all shards makes and answers at most
/// about three checks per second.
const INTERVAL_PER_NODE: Duration = Duration::from_millis(300);
/// The limit between data nodes, which have few peers.
const DATA_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// A failed check is repeated this many times as often.
const RETRY_FACTOR: u32 = 8;
/// The interval between updates of the list of peers.
const LIST_INTERVAL: Duration = Duration::from_secs(1);

/// What a link to a peer must prove.
#[derive(Clone, Copy, PartialEq)]
struct Proofs {
    /// The shard whose secret is needed, or [`RaftServer::CLUSTER`] between plain nodes.
    shard: ShardId,
    needs_login: bool,
}

#[derive(Clone, Default)]
struct Cause {
    error: String,
    is_login: bool,
}

/// The recent results for one peer.
#[derive(Default)]
struct History {
    /// The start of the latest check, if it failed.
    failed_at: Option<Instant>,
    /// If the latest two checks failed: the start of the first, and the error of the second.
    failure: Option<(Instant, Cause)>,
}

impl History {
    fn record(&mut self, began: Instant, result: Result<(), Cause>) {
        let previous = std::mem::replace(&mut self.failed_at, result.is_err().then_some(began));
        self.failure = previous.zip(result.err());
    }
}

struct Peer {
    proofs: Proofs,
    /// The start of the running check, or else of the next one.
    starts_at: Instant,
    running: Option<oneshot::Receiver<Result<(), Cause>>>,
    history: History,
}

pub(crate) struct LinkChecks {
    server: RaftServer,
    peers: BTreeMap<NodeId, Peer>,
    listed_at: Option<Instant>,
}

impl LinkChecks {
    pub fn new(server: RaftServer) -> LinkChecks {
        LinkChecks {
            server,
            peers: BTreeMap::new(),
            listed_at: None,
        }
    }

    /// Collects the results of finished checks, and starts those that are due.
    pub fn on_tick(&mut self, bus: &Bus, config: &Config, now: Instant) {
        let longest = INTERVAL_MIN.max(INTERVAL_PER_NODE * bus.node_count() as u32);
        let interval = |id| match bus.config().witness || bus.node(&id).is_some_and(|it| it.witness)
        {
            true => longest,
            false => longest.min(DATA_INTERVAL_MAX),
        };
        if self.listed_at.is_none_or(|at| now >= at + LIST_INTERVAL) {
            self.listed_at = Some(now);
            let wanted = match config.get("durability") {
                "quorum" => members(&self.server, bus, config),
                _ => plain_peers(&self.server, bus, config),
            };
            self.peers
                .retain(|id, it| wanted.get(id) == Some(&it.proofs));
            for (id, proofs) in wanted {
                self.peers.entry(id).or_insert_with(|| Peer {
                    proofs,
                    // IDs are random, so this spreads the checks over the interval.
                    starts_at: now + interval(id) * u32::from(id.0[0] ^ bus.my_id().0[1]) / 256,
                    running: None,
                    history: History::default(),
                });
            }
        }
        for (&id, peer) in &mut self.peers {
            match peer.running.as_mut().map(oneshot::Receiver::try_recv) {
                Some(Ok(result)) => peer.finish(
                    id,
                    result,
                    interval(id),
                    interval(bus.my_id()) / RETRY_FACTOR,
                ),
                None if peer.is_due(now, longest, || {
                    bus.node(&id).is_some_and(|it| it.connected)
                }) =>
                {
                    let (sender, receiver) = oneshot::channel();
                    let check = check(self.server.clone(), id, peer.proofs);
                    tokio::spawn(async move { sender.send(check.await) });
                    (peer.starts_at, peer.running) = (now, Some(receiver));
                }
                Some(Err(_)) | None => {}
            }
        }
    }

    pub fn failures(&self, now: Instant) -> Vec<LinkFailure> {
        let failures = self.peers.iter().filter_map(|(id, peer)| {
            let (began, Cause { error, is_login }) = peer.history.failure.clone()?;
            Some(LinkFailure {
                peer: id.to_string(),
                error,
                is_login,
                age_ms: (now - began).as_millis() as u64,
            })
        });
        failures.collect()
    }
}

impl Peer {
    /// A peer that is down is checked less often, until the bus reaches it again.
    fn is_due(&self, now: Instant, interval: Duration, is_linked: impl Fn() -> bool) -> bool {
        now >= self.starts_at
            && (self.history.failure.is_none() || now >= self.starts_at + interval || is_linked())
    }

    fn finish(
        &mut self,
        id: NodeId,
        result: Result<(), Cause>,
        interval: Duration,
        retry: Duration,
    ) {
        let pause = if result.is_ok() { interval } else { retry };
        let had_failed = self.history.failure.is_some();
        self.history.record(self.starts_at, result);
        (self.starts_at, self.running) = (self.starts_at + pause, None);
        match (&self.history.failure, had_failed) {
            (Some((_, Cause { error, .. })), false) => {
                warn!("Cannot open a new link to node {id}: {error}")
            }
            (None, true) => info!("New links to node {id} succeed again"),
            _ => {}
        }
    }
}

/// Returns the other members of this node's logs. They need no password among themselves, but a
/// node that forwards to other shards does, and its own peers stand in for those.
fn members(server: &RaftServer, bus: &Bus, config: &Config) -> BTreeMap<NodeId, Proofs> {
    let forwards = config.forwards_commands() && !config.yes("witness");
    let mut peers = BTreeMap::new();
    for group in server.groups() {
        if group.is_stopping() || group.removed().get() {
            continue;
        }
        for id in group.member_names() {
            let needs_login = forwards && bus.node(&id).is_some_and(|it| !it.witness);
            peers.insert(
                id,
                Proofs {
                    shard: group.shard(),
                    needs_login,
                },
            );
        }
    }
    peers.remove(&bus.my_id());
    peers
}

/// Returns the nodes that this plain node may have to copy after a failover. The cluster port of
/// Valkey takes no logins, and that of Holdfast none by certificate or of a user that may only
/// replicate.
fn plain_peers(server: &RaftServer, bus: &Bus, config: &Config) -> BTreeMap<NodeId, Proofs> {
    let me = bus.myself();
    // A primary without a password is reported as `missing_primaryauth`.
    let logs_in = me.replica || !config.get("primaryauth").is_empty();
    if !logs_in || config.get("tls-auth-clients-user") != "off" || !server.admits_own_user() {
        return BTreeMap::new();
    }
    let proofs = Proofs {
        shard: RaftServer::CLUSTER,
        needs_login: true,
    };
    let nodes = bus.nodes().into_iter();
    let peers = nodes.filter(|it| !it.myself && it.shard == me.shard && bus.is_holdfast(&it.id));
    peers.map(|it| (it.id, proofs)).collect()
}

async fn check(server: RaftServer, node: NodeId, proofs: Proofs) -> Result<(), Cause> {
    let cause = |is_login| move |error| Cause { error, is_login };
    if let Some(group) = server.group(&proofs.shard) {
        (group.verify_link(node).await).map_err(cause(false))?;
    }
    if proofs.needs_login {
        (server.verify_login(proofs.shard, node).await).map_err(cause(true))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_failures_in_a_row_are_reported_until_the_next_success() {
        let (mut history, start) = (History::default(), Instant::now());
        let reported = (0..).zip("x.xxx.".chars()).map(|(second, outcome)| {
            let result = (outcome == '.').then_some(()).ok_or_else(Cause::default);
            history.record(start + Duration::from_secs(second), result);
            history.failure.as_ref().map(|it| (it.0 - start).as_secs())
        });
        assert_eq!(
            Vec::from_iter(reported),
            [None, None, None, Some(2), Some(3), None]
        );
    }
}
