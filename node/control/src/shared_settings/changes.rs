//! Takes clients' changes of users and directives to all reachable nodes.
//!
//! The node first merges the others' settings, because a command such as `ACL SETUSER` modifies the
//! current value. It then executes the command, and sends the result over the same connections,
//! which stay authenticated even if the command has changed the password.

use super::Replicator;
use super::exchange::{EXCHANGE_LIMIT, Exchanges, Session};
use holdfast_executor::mailbox::ExecutorGone;
use holdfast_executor::requests::{ExecuteChange, FinishChange};
use holdfast_executor::settings::{Change, Outcome, UNCERTAIN, UNRECORDED};
use holdfast_ids::NodeId;
use holdfast_raft_log::{Group, spawn};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

const RETRY_DELAY: Duration = Duration::from_millis(100);

const NO_QUORUM: &str = "This node cannot reach a quorum, or is still starting; nothing was \
    changed. To change only this node, first run CONFIG SET replicate-settings no";

impl Replicator {
    pub(super) async fn serve_changes(self: Arc<Self>) -> Result<(), ExecutorGone> {
        loop {
            self.feed.requested.notified().await;
            let changes = self.feed.take_changes().into_iter();
            let (local, changes): (Vec<_>, Vec<_>) = changes.partition(Change::is_local);
            self.finish_local_changes(local).await?;
            if changes.is_empty() {
                continue;
            }
            let Some(sessions) = self.reach_quorum().await else {
                let code = if self.is_cluster() {
                    "CLUSTERDOWN"
                } else {
                    "LOADING"
                };
                for change in changes {
                    let reply = match change.is_executed() {
                        true => UNCERTAIN.to_vec(),
                        false => format!("-{code} {NO_QUORUM}\r\n").into_bytes(),
                    };
                    self.executor
                        .run_now(FinishChange(
                            change.token,
                            Outcome {
                                reply,
                                closes: false,
                            },
                        ))
                        .await?;
                }
                continue;
            };
            let (fetches, changes): (Vec<_>, Vec<_>) =
                changes.into_iter().partition(Change::only_fetches);
            for fetch in fetches {
                let finish = FinishChange(fetch.token, Outcome::default());
                self.executor.run_now(finish).await?;
            }
            if changes.is_empty() {
                continue;
            }
            let mut outcomes = Vec::new();
            for change in changes {
                outcomes.push((
                    change.token,
                    self.executor.run(ExecuteChange(change)).await?,
                ));
            }
            let is_saved = self.spread(sessions).await;
            for (token, mut outcome) in outcomes {
                if !is_saved && !outcome.reply.starts_with(b"-") {
                    outcome.reply = UNCERTAIN.to_vec();
                }
                self.executor.run_now(FinishChange(token, outcome)).await?;
            }
        }
    }

    /// Saves this node's settings, and replies to the commands that wait only for that.
    async fn finish_local_changes(
        self: &Arc<Self>,
        changes: Vec<Change>,
    ) -> Result<(), ExecutorGone> {
        if changes.is_empty() {
            return Ok(());
        }
        let is_saved = timeout(self.time_limit(), self.save())
            .await
            .unwrap_or(false);
        for change in changes {
            let mut outcome = Outcome::default();
            if !is_saved {
                outcome.reply = UNRECORDED.to_vec();
            }
            self.executor
                .run_now(FinishChange(change.token, outcome))
                .await?;
        }
        Ok(())
    }

    pub(super) fn time_limit(&self) -> Duration {
        self.links.settings_view().timeout.max(EXCHANGE_LIMIT)
    }

    /// Returns whether `nodes` include a majority of the voters of one of this node's shards. A
    /// spare node, which has neither slots nor other members, needs any other node.
    fn is_quorum(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let view = self.links.settings_view();
        if self.is_cluster() && !view.has_slots && self.members(&view).is_empty() {
            return nodes.iter().any(|node| *node != view.me);
        }
        let has_majority = |group: &Group| {
            let mut voters = group.status().members;
            voters.retain(|it| it.voter);
            let present = voters.iter().filter(|it| nodes.contains(&it.member.name));
            present.count() * 2 > voters.len()
        };
        self.groups().iter().any(has_majority)
    }

    /// Collects the sessions that succeed, and returns whether they form a quorum with this node.
    /// Once they do, it waits only for nodes that the bus considers responsive, and only briefly.
    async fn collect(&self, mut exchanges: Exchanges) -> (Vec<Session>, bool) {
        let view = self.links.settings_view();
        let (mut sessions, mut nodes) = (Vec::new(), BTreeSet::from([view.me]));
        loop {
            let is_quorum = self.is_quorum(&nodes);
            let next = match is_quorum {
                false => exchanges.next().await,
                true if view.others == view.reachable || !view.reachable.is_subset(&nodes) => {
                    timeout(EXCHANGE_LIMIT, exchanges.next())
                        .await
                        .ok()
                        .flatten()
                }
                true => timeout(RETRY_DELAY, exchanges.next()).await.ok().flatten(),
            };
            let Some(session) = next else {
                return (sessions, is_quorum);
            };
            nodes.insert(session.node);
            sessions.push(session);
        }
    }

    /// Merges the settings of all reachable nodes. Returns `None` if they are not a quorum.
    async fn reach_quorum(self: &Arc<Self>) -> Option<Vec<Session>> {
        let deadline = Instant::now() + self.time_limit();
        loop {
            let left = deadline.checked_duration_since(Instant::now())?;
            if self.progress().is_started {
                let peers = self.peers(&self.links.settings_view());
                let exchanges =
                    Exchanges::start(left, peers.into_iter().map(|node| self.clone().open(node)));
                let (sessions, is_quorum) = self.collect(exchanges).await;
                if !self.update_standing().await || is_quorum {
                    return Some(sessions);
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Saves and sends the current settings. Returns whether a quorum has them on disk.
    async fn spread(self: &Arc<Self>, mut sessions: Vec<Session>) -> bool {
        let (view, limit) = (self.links.settings_view(), self.time_limit());
        let mut confirmed = BTreeSet::new();
        self.progress().is_spreading = true;
        // Write this node's file while the others write theirs.
        let this = self.clone();
        spawn(async move { this.save().await });
        // The second round distributes the keys that nodes have registered in the first.
        for _ in 0..2 {
            let exchanges =
                Exchanges::start(limit, sessions.into_iter().map(|it| self.clone().push(it)));
            sessions = self.collect(exchanges).await.0;
            confirmed.extend(sessions.iter().filter(|it| it.confirms()).map(|it| it.node));
        }
        self.progress().is_spreading = false;
        // The responses may have added keys, which this node needs after a restart.
        if let Ok(true) = timeout(limit, self.save()).await {
            confirmed.insert(view.me);
        }
        let mut missing = self.peers(&view);
        missing.retain(|node| !sessions.iter().any(|it| it.node == *node && !it.abstains()));
        if let Some(node) = missing.first() {
            let count = missing.len();
            tracing::warn!(
                "A change of users or settings has not reached {count} node(s), such as {node}"
            );
        }
        self.is_quorum(&confirmed) || !self.update_standing().await
    }
}
