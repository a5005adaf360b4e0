//! Answers the requests that concern the log of this node's shard, from any node or from this one.

use super::Replicator;
use super::exchange::EXCHANGE_LIMIT;
use super::turns::STANDBY;
use super::wire::Kind;
use holdfast_executor::requests::{LogSettings, ReadFootprint, ReadLoggedSettings};
use holdfast_executor::settings::{LogView, Proposal};
use holdfast_ids::ShardId;
use holdfast_raft_log::{Group, Leadership, spawn};
use std::sync::Arc;
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;

impl Replicator {
    pub(super) fn leads(&self, shard: ShardId) -> bool {
        let leads = |it: &Group| matches!(it.leadership().get(), Leadership::Leader(_));
        self.groups()
            .iter()
            .any(|it| it.shard() == shard && leads(it))
    }

    async fn read_log(&self) -> Option<LogView> {
        self.executor.run(ReadLoggedSettings()).await.ok()?
    }

    /// Returns the state of the log once the proposal has taken effect.
    pub(super) async fn commit(&self, proposal: Proposal) -> Option<LogView> {
        let applied = self.executor.run(LogSettings(proposal)).await.ok()??;
        timeout(self.time_limit(), applied).await.ok()?.ok()?;
        self.read_log().await
    }

    /// Updates a primary's map from its log, and takes over if its shard should order the changes.
    pub(super) async fn review_role(self: Arc<Self>) -> Result<(), String> {
        let is_wanted = self.links.settings_view().is_enabled || self.map().is_closed();
        if is_wanted
            && self.finalized.is_complete()
            && self
                .ordering_shards()
                .into_iter()
                .flatten()
                .any(|it| self.leads(it))
        {
            let _turn = self.turn.lock().await;
            if let Some(log) = self.read_log().await {
                self.take_over(log).await?;
            }
        }
        self.feed.set_obstacle(None);
        Ok(())
    }

    /// Waits for the turn, and returns it with the ID of the latest map and the site's role.
    async fn grant_turn(self: Arc<Self>) -> Result<(OwnedMutexGuard<()>, String), String> {
        let turn = timeout(self.time_limit(), self.turn.clone().lock_owned())
            .await
            .map_err(|_| "")?;
        let log = self.commit(Proposal::Barrier).await.ok_or("")?;
        let id = self.take_over(log).await?.order.ok_or("")?.id;
        let role = if log.is_standby { STANDBY } else { "" };
        Ok((turn, format!("{id}{role}")))
    }

    /// Returns the text of [`Kind::Done`] or [`Kind::Refused`]. The requester keeps `turn`.
    pub(super) async fn answer(
        self: &Arc<Self>,
        kind: Kind,
        text: String,
        turn: &mut Option<OwnedMutexGuard<()>>,
    ) -> Result<String, String> {
        match kind {
            Kind::Turn => {
                // A separate task completes a takeover even if the requester times out.
                let (guard, grant) = spawn(self.clone().grant_turn()).await.map_err(|_| "")??;
                *turn = Some(guard);
                Ok(grant)
            }
            Kind::Commit => {
                self.commit(Proposal::Draft(text)).await.ok_or("")?;
                Ok(String::new())
            }
            Kind::Survey => Ok(self.describe_shard(self.read_log().await)),
            Kind::Fence => {
                let successor = ShardId::parse(text.as_bytes()).ok_or("")?;
                // Let the current change finish. Two shards may be fencing each other.
                let _turn = timeout(EXCHANGE_LIMIT / 2, self.turn.lock()).await;
                Ok(self.describe_shard(self.commit(Proposal::Fence { successor }).await))
            }
            Kind::Key => Ok(String::from_utf8_lossy(&self.feed.latest().state.key_hash()).into()),
            Kind::Footprint => {
                let footprint = self.executor.run(ReadFootprint()).await.map_err(|_| "")?;
                Ok(footprint.ok_or("")?.encode())
            }
            _ => Err(String::new()),
        }
    }
}
