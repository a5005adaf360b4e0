//! Changes a map that is not ordered yet, as release 1.0 does. The node merges the others' maps,
//! executes the commands, and has a majority of its own shard save the result.

use super::Replicator;
use super::changes::RETRY_DELAY;
use super::exchange::{Exchanges, Session};
use holdfast_executor::mailbox::ExecutorGone;
use holdfast_executor::settings::{CONVERTING, Change};
use std::sync::Arc;
use std::time::Instant;
use tokio::time::sleep;

impl Replicator {
    /// Returns the changes that the conversion has overtaken.
    pub(super) async fn merge_changes(
        self: &Arc<Self>,
        changes: Vec<Change>,
    ) -> Result<Vec<Change>, ExecutorGone> {
        let Some(sessions) = self.reach_quorum().await else {
            self.refuse(
                changes,
                "This node cannot reach a quorum, or is still starting",
            )
            .await?;
            return Ok(Vec::new());
        };
        if self.map().is_closed() {
            return Ok(changes);
        }
        let mut outcomes = self.execute(changes).await?;
        let refusal = format!("-{CONVERTING}\r\n").into_bytes();
        let overtaken = outcomes
            .extract_if(.., |it| it.1.reply == refusal)
            .map(|it| it.0)
            .collect();
        if !outcomes.is_empty() {
            let mut is_saved = self.spread(sessions).await;
            // The conversion may have missed the changes. The executor checks its result.
            if self.map().is_closed() {
                is_saved = self
                    .commit_upkeep(self.await_turn().await, Vec::new())
                    .await
                    .is_ok();
            }
            self.finish(outcomes, is_saved).await?;
        }
        Ok(overtaken)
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
}
