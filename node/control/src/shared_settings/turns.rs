//! Finds the primary that orders changes, and gets this node's turn and the latest map from it.

use super::Replicator;
use super::changes::RETRY_DELAY;
use super::exchange::{Exchanges, Session};
use super::wire::Kind;
use holdfast_executor::requests::SetFollowing;
use holdfast_ids::{NodeId, ShardId};
use holdfast_raft_log::injected_bugs::injected;
use holdfast_raft_log::spawn;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{OwnedMutexGuard, mpsc};
use tokio::time::{sleep, timeout};

/// How long a change waits for a shard that the bus considers down.
const DOWN_LIMIT: Duration = Duration::from_millis(500);
/// How long `HOLDFAST FINALIZE` waits for the conversion. The tools wait longer for a reply.
const CONVERSION_LIMIT: Duration = Duration::from_secs(10);
/// Follows the map's ID in the grant of a turn, if the site is a standby.
pub(super) const STANDBY: &str = " standby";

/// This node's turn to change the settings, at itself or at another primary. Dropping it ends it.
pub(super) enum Turn {
    Local(Option<OwnedMutexGuard<()>>),
    Remote(Box<Session>),
}

impl Replicator {
    /// Returns the shard that has last ordered changes, and the one that should.
    pub(super) fn ordering_shards(&self) -> [Option<ShardId>; 2] {
        [self.map().order().map(|it| it.shard), self.first_shard()]
    }

    /// Returns the nodes that may be the primary that orders changes.
    fn candidates(&self) -> BTreeSet<NodeId> {
        let (view, shards) = (self.links.settings_view(), self.ordering_shards());
        let listed = view
            .shards
            .iter()
            .filter(|it| self.is_cluster() && shards.contains(&Some(*it.1)));
        let own = self
            .groups()
            .into_iter()
            .filter(|it| shards.contains(&Some(it.shard())));
        own.flat_map(|it| it.member_names())
            .chain(listed.map(|it| *it.0))
            .collect()
    }

    /// Passes the role in a grant to the executor, and returns the map's ID.
    async fn note_role(&self, grant: String) -> Result<String, String> {
        let request = SetFollowing(grant.ends_with(STANDBY));
        self.executor.run(request).await.map_err(|_| "")?;
        Ok(grant.trim_end_matches(STANDBY).into())
    }

    async fn turn_at(self: Arc<Self>, node: NodeId) -> Result<Turn, String> {
        if node == self.links.settings_view().me {
            let mut guard = None;
            let grant = self.answer(Kind::Turn, String::new(), &mut guard).await?;
            self.note_role(grant).await?;
            return Ok(Turn::Local(guard));
        }
        let mut session = self.connect(node).await.map_err(|_| "")?;
        let grant = self.ask(&mut session, Kind::Turn, "").await?;
        let id = self.note_role(grant).await?;
        let is_current = || self.map().order().is_some_and(|it| id.parse() == Ok(it.id));
        let is_current = || is_current() || injected("stale_draft_committed");
        if !is_current() {
            session = self.clone().sync(session).await.map_err(|_| "")?;
        }
        is_current()
            .then(|| Turn::Remote(session.into()))
            .ok_or_else(String::new)
    }

    /// Asks all candidates once for a turn, which converts the map if that is possible.
    pub(super) async fn request_conversion(self: &Arc<Self>) {
        self.update_standing().await;
        let requests = self.candidates().into_iter().map(|node| {
            let request = self.clone().turn_at(node);
            async { request.await.map(drop).map_err(io::Error::other) }
        });
        Exchanges::start(self.time_limit(), requests).next().await;
    }

    /// Waits until the map is converted, if any shard can order it.
    pub async fn await_conversion(self: Arc<Self>) -> Result<(), String> {
        let is_shared = self.links.settings_view().is_enabled && self.first_shard().is_some();
        let is_started = self.progress().is_started;
        if self.map().is_ordered() || is_started && !(is_shared && self.update_standing().await) {
            return Ok(());
        }
        self.turn_within(CONVERSION_LIMIT).await.map(drop)
    }

    pub(super) async fn await_turn(self: &Arc<Self>) -> Result<Turn, String> {
        // The conversion has several rounds, each of which waits for disks.
        let rounds = if self.map().is_ordered() { 1 } else { 3 };
        self.turn_within(rounds * self.time_limit()).await
    }

    /// Asks the candidates for a turn and the latest map, until the time limit, or briefly if the bus
    /// has lost them all. Each has one request in flight, so a hung one does not hide its successor.
    async fn turn_within(self: &Arc<Self>, limit: Duration) -> Result<Turn, String> {
        let (began, mut why) = (Instant::now(), String::new());
        let ((answered, mut answers), mut asked) = (mpsc::unbounded_channel(), BTreeSet::new());
        while let Some(left) = limit.checked_sub(began.elapsed()) {
            if !self.progress().is_started {
                sleep(RETRY_DELAY).await;
                continue;
            }
            self.update_standing().await;
            let (view, candidates) = (self.links.settings_view(), self.candidates());
            let is_up = |node: &NodeId| *node == view.me || view.reachable.contains(node);
            if began.elapsed() > DOWN_LIMIT && !candidates.iter().any(is_up) {
                break;
            }
            for node in candidates.into_iter().filter(|node| asked.insert(*node)) {
                let (request, answered) = (self.clone().turn_at(node), answered.clone());
                // A turn without a receiver is dropped.
                spawn(timeout(left, async move {
                    answered.send((node, request.await)).is_ok()
                }));
            }
            while let Ok(Some((node, answer))) = timeout(RETRY_DELAY, answers.recv()).await {
                asked.remove(&node);
                match answer {
                    Ok(turn) => return Ok(turn),
                    Err(reason) if reason.is_empty() => {}
                    Err(reason) => why = reason,
                }
            }
        }
        Err(match self.ordering_shards() {
            _ if !why.is_empty() => why,
            _ if !self.progress().is_started => "This node is still starting".into(),
            [Some(shard), None] => format!(
                "No durable shard owns slot 0 to take over users and settings from shard {shard}"
            ),
            [_, Some(shard)] => format!(
                "This node cannot reach a quorum of shard {shard}, which orders the changes of \
                 users and settings"
            ),
            [None, None] => {
                "No durable shard owns slot 0, so none orders users and settings".into()
            }
        })
    }
}
