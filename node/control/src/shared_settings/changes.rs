//! Takes clients' changes of users and directives through the log to all reachable nodes.
//!
//! The node gets its turn and the latest map from the primary that orders changes. It executes the
//! commands, has that primary commit the draft, and sends the result to the other nodes. It opens
//! those connections first, so that they stay authenticated if a command changes the password.

use super::Replicator;
use super::exchange::{EXCHANGE_LIMIT, Exchanges, Session};
use super::turns::Turn;
use super::wire::Kind;
use holdfast_executor::mailbox::ExecutorGone;
use holdfast_executor::requests::{
    ConcludeDraft, DraftFollowed, DraftUpkeep, ExecuteChange, FinishChange, IsTiered, ProposeDraft,
    SetFootprints,
};
use holdfast_executor::settings::{Change, Footprint, Outcome, UNCERTAIN, UNRECORDED};
use holdfast_ids::NodeId;
use holdfast_raft_log::{Group, spawn};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a turn waits for transactions, which may never execute their changes.
const TRANSACTION_LIMIT: Duration = Duration::from_millis(500);
/// Limits the commands in one draft, because each takes time for those before it.
const BATCH_MAX: usize = 64;

impl Replicator {
    pub(super) async fn serve_changes(self: Arc<Self>) -> Result<(), ExecutorGone> {
        loop {
            let changes = self.feed.take_changes();
            if changes.is_empty() {
                self.feed.requested.notified().await;
            }
            let (local, mut changes): (Vec<_>, Vec<_>) =
                changes.into_iter().partition(Change::is_local);
            self.finish_local_changes(local).await?;
            if changes.is_empty() {
                continue;
            }
            let is_started = self.progress().is_started;
            if is_started && !self.map().is_closed() && self.finalized.is_complete() {
                self.request_conversion().await;
            }
            if !self.map().is_closed() {
                changes = self.merge_changes(changes).await?;
            }
            // The executed changes are part of the first draft.
            changes.sort_by_key(|it| !it.is_executed());
            while !changes.is_empty() {
                self.order_changes(&mut changes).await?;
            }
        }
    }

    /// Takes the first of `waiting` through one turn, or refuses them all.
    async fn order_changes(
        self: &Arc<Self>,
        waiting: &mut Vec<Change>,
    ) -> Result<(), ExecutorGone> {
        let peers = self.peers(&self.links.settings_view()).into_iter();
        let opening =
            Exchanges::start(self.time_limit(), peers.map(|node| self.clone().open(node)));
        // After a change of the password, a node can log in only with its key.
        let keys = self.collect_keys().await;
        let footprints = self.collect_footprints(waiting).await?;
        let turn = self.await_turn().await;
        let drafting = self.drafting.lock().await;
        let turn = match turn {
            Ok(turn) => turn,
            Err(why) => {
                self.executor.run(ConcludeDraft(false)).await?;
                return self.refuse(std::mem::take(waiting), &why).await;
            }
        };
        self.executor.run(DraftUpkeep(keys)).await?;
        let has_footprints = !footprints.is_empty();
        if has_footprints {
            self.executor.run(SetFootprints(footprints)).await?;
        }
        // A transaction has a turn of its own, so that it sees no other client's draft.
        let commands = waiting.iter().take_while(|it| !it.only_fetches());
        let count = commands.take(BATCH_MAX).count().max(1);
        let mut outcomes = self.execute(waiting.drain(..count).collect()).await?;
        let transactions = async {
            while outcomes.len() < count {
                self.feed.requested.notified().await;
                let executed = self.feed.take_executed().into_iter();
                outcomes.extend(executed.map(|it| (it, Outcome::default())));
            }
        };
        // A later transaction gets a turn of its own, and fails if another change precedes that.
        let _ = timeout(TRANSACTION_LIMIT, transactions).await;
        self.progress().is_spreading = true;
        let is_committed = self.commit_draft(turn).await?;
        drop(drafting);
        if has_footprints {
            self.executor.run(SetFootprints(Vec::new())).await?;
        }
        if is_committed {
            self.spread(self.collect(opening).await.0).await;
        }
        self.progress().is_spreading = false;
        self.finish(outcomes, is_committed).await
    }

    /// Returns whether this node is the primary that should order the changes.
    pub fn leads_first_shard(&self) -> bool {
        self.first_shard().is_some_and(|it| self.leads(it))
    }

    /// Takes the values of a standby's source through one turn. It must not be cancelled.
    pub async fn follow(
        self: Arc<Self>,
        text: String,
        equal_ms: Option<u64>,
    ) -> Result<(), String> {
        let view = self.links.settings_view();
        if !view.is_enabled {
            return Err("this node has 'replicate-settings no'".into());
        }
        let peers = self.peers(&view).into_iter();
        let opening =
            Exchanges::start(self.time_limit(), peers.map(|node| self.clone().open(node)));
        let keys = self.collect_keys().await;
        let turn = self.await_turn().await?;
        let drafting = self.drafting.lock().await;
        let gone = |it: ExecutorGone| it.to_string();
        self.executor.run(DraftUpkeep(keys)).await.map_err(gone)?;
        let result = self
            .executor
            .run(DraftFollowed(text, equal_ms))
            .await
            .map_err(gone)?;
        if !self.commit_draft(turn).await.map_err(gone)? {
            return Err("the change was not committed in time".into());
        }
        drop(drafting);
        self.spread(self.collect(opening).await.0).await;
        result
    }

    /// Returns the figures of the reachable nodes, if the next changes must be checked against them.
    async fn collect_footprints(
        self: &Arc<Self>,
        waiting: &[Change],
    ) -> Result<Vec<(NodeId, Footprint)>, ExecutorGone> {
        let next = &waiting[..waiting.len().min(BATCH_MAX)];
        let are_needed = |is_tiered: bool| next.iter().any(|it| it.needs_footprints(is_tiered));
        if !(are_needed(false) || are_needed(true) && self.executor.run(IsTiered()).await?) {
            return Ok(Vec::new());
        }
        let peers = self.peers(&self.links.settings_view());
        let requests = peers.into_iter().map(|it| self.clone().footprint_of(it));
        Ok(Exchanges::start(EXCHANGE_LIMIT, requests).all().await)
    }

    async fn footprint_of(self: Arc<Self>, node: NodeId) -> io::Result<(NodeId, Footprint)> {
        let mut session = self.connect(node).await?;
        let text = self.ask(&mut session, Kind::Footprint, "").await;
        let footprint = Footprint::decode(&text.map_err(io::Error::other)?);
        Ok((node, footprint.ok_or(io::ErrorKind::InvalidData)?))
    }

    /// Executes commands and returns their outcomes, and lets waiting transactions continue.
    pub(super) async fn execute(
        &self,
        changes: Vec<Change>,
    ) -> Result<Vec<(Change, Outcome)>, ExecutorGone> {
        let mut outcomes = Vec::new();
        for change in changes {
            if change.only_fetches() {
                self.executor
                    .run_now(FinishChange(change.token, Outcome::default()))
                    .await?;
            } else {
                let outcome = self.executor.run(ExecuteChange(change.clone())).await?;
                outcomes.push((change, outcome));
            }
        }
        Ok(outcomes)
    }

    pub(super) async fn finish(
        &self,
        outcomes: Vec<(Change, Outcome)>,
        is_saved: bool,
    ) -> Result<(), ExecutorGone> {
        for (change, mut outcome) in outcomes {
            if !is_saved && !outcome.reply.starts_with(b"-") {
                outcome.reply = UNCERTAIN.to_vec();
            }
            self.executor
                .run_now(FinishChange(change.token, outcome))
                .await?;
        }
        Ok(())
    }

    pub(super) async fn refuse(&self, changes: Vec<Change>, why: &str) -> Result<(), ExecutorGone> {
        let code = if self.is_cluster() {
            "CLUSTERDOWN"
        } else {
            "LOADING"
        };
        let error = format!(
            "-{code} {why}; nothing was changed. To change only this node, first run CONFIG SET \
             replicate-settings no\r\n"
        );
        let outcomes = changes.into_iter().map(|change| {
            let reply = if change.is_executed() {
                UNCERTAIN
            } else {
                error.as_bytes()
            };
            (
                change,
                Outcome {
                    reply: reply.into(),
                    closes: false,
                },
            )
        });
        self.finish(outcomes.collect(), false).await
    }

    /// Has the primary commit what this node has executed. Returns whether that has succeeded.
    pub(super) async fn commit_draft(
        self: &Arc<Self>,
        mut turn: Turn,
    ) -> Result<bool, ExecutorGone> {
        let Some(draft) = self.executor.run(ProposeDraft()).await? else {
            return Ok(true);
        };
        let committing = async {
            match &mut turn {
                Turn::Local(guard) => self.answer(Kind::Commit, draft, guard).await,
                Turn::Remote(session) => self.ask(session, Kind::Commit, &draft).await,
            }
        };
        let is_committed = matches!(timeout(self.time_limit(), committing).await, Ok(Ok(_)));
        self.executor.run(ConcludeDraft(is_committed)).await?;
        Ok(is_committed)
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
    pub(super) async fn collect(&self, mut exchanges: Exchanges) -> (Vec<Session>, bool) {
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

    /// Saves and sends the current settings. Returns whether a quorum has them on disk.
    pub(super) async fn spread(self: &Arc<Self>, mut sessions: Vec<Session>) -> bool {
        let (view, limit) = (self.links.settings_view(), self.time_limit());
        let mut confirmed = BTreeSet::new();
        self.progress().is_spreading = true;
        // Write this node's file while the others write theirs.
        let this = self.clone();
        spawn(async move { this.save().await });
        // The second round distributes the keys that nodes have added to a merged map in the first.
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
