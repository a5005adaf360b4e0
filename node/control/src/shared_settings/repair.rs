//! Anti-entropy: passes settings on to the nodes that have missed a change.
//!
//! A node keeps its *neighbors* up to date: the members of its shards, and two other nodes in the
//! ring of IDs. One of those is the next that responds, so a map goes around the ring. Nodes can
//! disagree on which ones respond, so each also calls all its peers in turn, slowly.

use super::Replicator;
use super::exchange::{EXCHANGE_LIMIT, Exchanges, Session};
use holdfast_executor::settings::Digest;
use holdfast_ids::NodeId;
use holdfast_raft_log::batch_sizes::varied;
use holdfast_raft_log::ticks;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// How often the members of this node's logs are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay between two attempts with one node. It doubles with each failure.
const RETRY_MIN: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(5);
/// The number of nodes that are contacted per tick.
const BATCH: usize = 8;
/// The interval at which a cluster node calls its next peer, and that while it lacks contact with
/// some node.
const SURVEY_INTERVAL: Duration = Duration::from_secs(60);
const SURVEY_INTERVAL_SHORT: Duration = Duration::from_secs(3);

/// The latest exchange with a node whose map still differs.
struct Attempt {
    started: Instant,
    deadline: Instant,
    delay: Duration,
    /// The digest of this node's map at the start.
    digest: Digest,
    /// Whether the node has taken part, once that is known.
    result: Arc<OnceLock<bool>>,
    follows_failure: bool,
}

impl Attempt {
    fn result(&self, now: Instant) -> Option<bool> {
        let is_late = now >= self.started + EXCHANGE_LIMIT;
        self.result.get().copied().or(is_late.then_some(false))
    }

    fn is_failing(&self, now: Instant) -> bool {
        self.result(now).map_or(self.follows_failure, |it| !it)
    }

    fn is_due(&self, now: Instant) -> bool {
        // Repeating a slow exchange of a large map would slow it further.
        let has_ended = self.result.get().is_some() || now >= self.deadline;
        has_ended && now >= self.started + self.delay
    }
}

/// Returns the nodes in the order of the ring, starting after `node`.
fn ring_after(nodes: &BTreeSet<NodeId>, node: NodeId) -> impl Iterator<Item = NodeId> {
    let higher = nodes.range(node..).filter(move |it| **it != node);
    higher.chain(nodes.range(..=node)).copied()
}

/// Returns the peers at the distances 1 and k, where k² is their number. A map then reaches all
/// of them within 2k steps. A peer that fails is followed by the next one.
pub(super) fn neighbors(
    me: NodeId,
    peers: &BTreeSet<NodeId>,
    is_failing: impl Fn(&NodeId) -> bool,
) -> BTreeSet<NodeId> {
    let (count, mut chosen) = (peers.len(), BTreeSet::new());
    let k = (2..count).find(|k| k * k >= count).unwrap_or(2);
    for distance in [1, k] {
        for node in ring_after(peers, me).skip(distance.min(count).saturating_sub(1)) {
            chosen.insert(node);
            if !is_failing(&node) {
                break;
            }
        }
    }
    chosen
}

impl Replicator {
    async fn exchange(self: Arc<Self>, node: NodeId) -> io::Result<Session> {
        let session = self.clone().open(node).await;
        self.save().await;
        session
    }

    /// Waits until a node that has restarted has the changes that it missed, or until it is clear
    /// that no member of its shards responds.
    pub(super) async fn catch_up(self: Arc<Self>) {
        let view = self.links.settings_view();
        let members = self.members(&view).into_iter().filter(|_| view.is_enabled);
        Exchanges::start(
            EXCHANGE_LIMIT,
            members.map(|node| self.clone().exchange(node)),
        )
        .next()
        .await;
    }

    /// Starts an exchange. It records its own result, so a hung node delays no other.
    fn attempt(self: &Arc<Self>, node: NodeId, previous: Option<&Attempt>) -> Attempt {
        let (now, result) = (Instant::now(), Arc::new(OnceLock::new()));
        let attempt = Attempt {
            started: now,
            deadline: now + self.time_limit().min(4 * RETRY_MAX),
            delay: previous.map_or(RETRY_MIN, |it| (it.delay * 2).min(RETRY_MAX)),
            digest: self.feed.latest().edition.digest,
            result: result.clone(),
            follows_failure: previous.is_some_and(|it| it.is_failing(now)),
        };
        let this = self.clone();
        let exchange = async move {
            let session = this.exchange(node).await;
            result.get_or_init(|| session.as_ref().is_ok_and(|it| !it.abstains()));
            session
        };
        Exchanges::start(self.time_limit(), std::iter::once(exchange));
        attempt
    }

    /// Runs `task` whenever it may have work, with a growing delay while it fails.
    pub(super) async fn keep_doing<F: Future<Output = Result<(), String>>>(
        self: Arc<Self>,
        task: fn(Arc<Self>) -> F,
    ) {
        let mut polled = self.polled.subscribe();
        loop {
            let mut delay = RETRY_MIN;
            while let Err(why) = task(self.clone()).await {
                if delay < RETRY_MAX && delay * 2 >= RETRY_MAX {
                    tracing::warn!("{why}");
                }
                tokio::time::sleep(delay).await;
                delay = (delay * 2).min(RETRY_MAX);
            }
            // `self` keeps the sender.
            let _ = polled.changed().await;
        }
    }

    /// Runs until the process ends.
    pub(super) async fn repair(self: Arc<Self>) {
        let mut attempts: BTreeMap<NodeId, Attempt> = BTreeMap::new();
        let (mut surveyed, mut surveyed_at) = (None, Instant::now());
        loop {
            self.update_standing().await;
            self.polled.send_replace(());
            self.save().await;
            let (view, latest) = (self.links.settings_view(), self.feed.latest());
            let (peers, now) = (self.peers(&view), Instant::now());
            if !view.is_enabled {
                self.progress().digests.clear();
            }
            let is_stale = |node: &NodeId| {
                let digest = self.progress().digests.get(node).copied();
                view.is_enabled && digest.is_none_or(|it| !latest.matches(&it))
            };
            attempts.retain(|node, it| {
                let is_done = it.result(now) == Some(true) && it.digest != latest.edition.digest;
                peers.contains(node) && is_stale(node) && !is_done
            });
            let is_failing =
                |node: &NodeId| attempts.get(node).is_some_and(|it| it.is_failing(now));
            let mut due =
                Vec::from_iter(&neighbors(view.me, &peers, is_failing) | &self.members(&view));
            due.retain(|node| is_stale(node) && attempts.get(node).is_none_or(|it| it.is_due(now)));
            if self.progress().is_spreading {
                due.clear();
            }
            due.sort_by_key(|node| attempts.get(node).map(|it| it.started + it.delay));
            due.truncate(varied(BATCH, 1));
            for node in &due {
                attempts.insert(*node, self.attempt(*node, attempts.get(node)));
            }
            let interval = match view.others.len() == view.reachable.len() {
                true => SURVEY_INTERVAL,
                false => SURVEY_INTERVAL_SHORT,
            };
            if self.is_cluster() && view.is_enabled && now >= surveyed_at + interval {
                surveyed = ring_after(&peers, surveyed.unwrap_or(view.me)).next();
                surveyed_at = now;
                if let Some(node) = surveyed {
                    self.attempt(node, None);
                }
            }
            if due.is_empty() {
                tokio::select! {
                    biased;
                    () = self.feed.updated.notified() => {}
                    () = ticks::doze(POLL_INTERVAL) => continue,
                }
                self.update_standing().await;
                self.save().await;
            }
            ticks::next().await;
        }
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::super::tests::replicator;
    use super::*;

    #[tokio::test]
    async fn attempts_with_one_node_back_off_up_to_a_limit() {
        let replicator = replicator().await;
        let mut previous = None;
        for delay_ms in [100, 200, 400, 800, 1600, 3200, 5000, 5000] {
            let attempt = replicator.attempt(NodeId([1; 20]), previous.as_ref());
            attempt.result.set(false).unwrap();
            let after = |ms| attempt.started + Duration::from_millis(ms);
            assert!(!attempt.is_due(after(delay_ms - 1)), "{delay_ms}");
            assert!(attempt.is_due(after(delay_ms)), "{delay_ms}");
            previous = Some(attempt);
        }
    }
}
