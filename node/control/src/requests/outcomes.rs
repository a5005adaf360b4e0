//! Handles the outcomes of shard requests made by `CLUSTER` commands. A reply is only sent once the
//! bus reflects the resulting changes.

use super::quorum::{self, Completion};
use crate::cluster::{ShardError, Token};
use crate::event_loop::committed_slots::ShardReport;
use crate::event_loop::{Control, ControlError};
use holdfast_ids::ShardId;
use holdfast_raft_log::Leadership;

/// A request's outcome, after its changes have been applied to this process.
pub(crate) struct Outcome {
    token: Token,
    result: Result<(), ShardError>,
    renamed: bool,
    /// Whether the node has switched to another group.
    pub(crate) exchanged: bool,
    left: Vec<ShardId>,
}

impl Control {
    pub(crate) async fn on_completion(
        &mut self,
        completion: Completion,
    ) -> Result<(), ControlError> {
        let Completion {
            token,
            result,
            member,
            witness,
            ended,
            renamed,
            left,
            is_lost,
            retry,
        } = completion;
        if let Some(request) = retry {
            self.begin(token, request);
            return Ok(());
        }
        if is_lost {
            // The node is in no shard. Exit, so that startup can recover the half-finished change.
            let why = result
                .err()
                .map_or_else(String::new, |error| error.to_string());
            return Err(ControlError::Failed(format!(
                "This node is no longer in a shard and must be restarted: {why}"
            )));
        }
        self.requests.witness_changes.end(token);
        let renamed = renamed.is_some_and(|context| {
            self.context = Some(context);
            true
        });
        if let Some(shard) = ended {
            self.witness.remove(&shard);
        }
        for group in witness {
            self.witness.insert(group.shard(), group);
        }
        self.replace_failed()?;
        let exchanged = member.is_some();
        if let Some(member) = member {
            self.role.leadership = member.group.leadership().get();
            self.role.removed = member.group.status().removed;
            self.shard.leads = matches!(self.role.leadership, Leadership::Leader(_));
            self.member = Some(member);
            self.changing = None;
        }
        // Drop stale group handles, which keep their files open. This also applies to witnesses,
        // which can leave shards too.
        self.shard.groups = self.groups();
        self.tune_groups();
        let outcome = Outcome {
            token,
            result,
            renamed,
            exchanged,
            left,
        };
        if self.member.is_some() {
            self.committed.defer(outcome);
            return Ok(());
        }
        self.answer(&outcome);
        if self.settings.witness {
            self.tell_bus(ShardReport::default());
        }
        self.conclude(outcome).await
    }

    /// Passes the outcome to the command layer, which updates the bus and replies.
    pub(crate) fn answer(&mut self, outcome: &Outcome) {
        if let Some(host) = &mut self.host {
            host.complete(outcome.token, outcome.result.clone());
        }
    }

    /// Updates the files on disk after a request has completed: deletes the logs of shards that
    /// this node has left, and records its new shard. This must work without free disk space, since
    /// an old log may be what fills the disk.
    pub(crate) async fn conclude(&mut self, outcome: Outcome) -> Result<(), ControlError> {
        let Outcome {
            renamed,
            exchanged,
            left,
            ..
        } = outcome;
        self.role.renamed |= renamed;
        let Some(context) = &self.context else {
            return Ok(());
        };
        // Delete the old shard's log before recording the new shard as this node's home. After a
        // crash, `startup::home_of` relies on this order to determine the node's shard.
        for shard in left {
            quorum::remove(context, shard).await;
        }
        if exchanged && let Some(member) = &self.member {
            context.arrive(member.group.shard()).await?;
        }
        Ok(())
    }
}
