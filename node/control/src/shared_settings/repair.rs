//! Anti-entropy: exchanges settings with every node that is not known to have the same ones.

use super::Replicator;
use super::exchange::{EXCHANGE_LIMIT, Exchanges, Session};
use holdfast_ids::NodeId;
use holdfast_raft_log::batch_sizes::varied;
use holdfast_raft_log::ticks;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often the members of this node's logs are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay between two attempts with one node. It doubles with each failure.
const RETRY_MIN: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(5);
/// The number of nodes that are contacted per tick.
const BATCH: usize = 8;

struct Retry {
    at: Instant,
    delay: Duration,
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

    /// Runs until the process ends. Nodes that agree exchange nothing: a map changes only while its
    /// node runs or starts, and that node then contacts the others.
    pub(super) async fn repair(self: Arc<Self>) {
        let mut retries: BTreeMap<NodeId, Retry> = BTreeMap::new();
        loop {
            self.update_standing().await;
            self.save().await;
            let (view, digest) = (self.links.settings_view(), self.feed.latest().map_digest());
            let mut stale = self.peers(&view);
            stale.retain(|node| {
                view.is_enabled && self.progress().digests.get(node) != Some(&digest)
            });
            retries.retain(|node, _| stale.contains(node));
            if !view.is_enabled {
                self.progress().digests.clear();
            }
            let now = Instant::now();
            let due = stale
                .into_iter()
                .map(|node| (retries.get(&node).map(|it| it.at), node));
            let mut due: Vec<_> = due.filter(|(at, _)| *at <= Some(now)).collect();
            due.sort_unstable();
            due.truncate(varied(BATCH, 1));
            let limit = view.timeout.max(EXCHANGE_LIMIT);
            for (_, node) in &due {
                let delay = retries
                    .get(node)
                    .map_or(RETRY_MIN, |it| (it.delay * 2).min(RETRY_MAX));
                retries.insert(
                    *node,
                    Retry {
                        at: now + delay,
                        delay,
                    },
                );
            }
            // Each exchange records its own result, so a hung node delays no other.
            Exchanges::start(
                limit,
                due.iter().map(|(_, node)| self.clone().exchange(*node)),
            );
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
