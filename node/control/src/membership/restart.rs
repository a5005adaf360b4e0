//! Restarts the data group inside the running process when it has failed on a damaged file.
//!
//! The start salvages the files, and the leader sends what is missing.

use super::member::{Member, MemberEvent, REPAIR_DELAY};
use crate::event_loop::{Control, ControlError, close_in_time};
use holdfast_raft_log::{Group, Leadership, spawn};
use tracing::error;

impl Control {
    /// # Errors
    /// The node is changing its shard, so another task owns the group. The process must restart.
    pub(crate) fn restart_member(&mut self, group: &Group, why: &str) -> Result<(), ControlError> {
        // Several tasks can report one failure.
        if group.is_stopping() || self.own_group().is_none() {
            return Ok(());
        }
        let shard = group.shard();
        let term = group.status().term;
        self.on_leadership(shard, Leadership::Follower { leader: None, term });
        let (Some(context), Some(member)) = (self.context.clone(), self.member.take()) else {
            return Err(ControlError::Failed(format!("shard {shard}: {why}")));
        };
        error!("Restarting shard {shard} to repair a damaged file: {why}");
        // A group keeps its files open.
        self.shard.groups = self.groups();
        spawn(async move {
            close_in_time(member.stop()).await;
            tokio::time::sleep(REPAIR_DELAY).await;
            let event = match context.start_member(shard, true).await {
                Ok(member) => MemberEvent::Restarted(Box::new(member)),
                Err(error) => MemberEvent::Failed(shard, error.to_string()),
            };
            // The control loop ends before its tasks do.
            let _ = context.events.send(event).await;
        });
        Ok(())
    }

    pub(crate) fn on_restarted(&mut self, member: Member) {
        let group = member.group.clone();
        self.member = Some(member);
        self.shard.groups = self.groups();
        self.tune_groups();
        // Events of the new group were ignored until now.
        self.role.removed = group.removed().get();
        self.on_leadership(group.shard(), group.leadership().get());
    }

    /// Applies the directives that can change at run time. A new group has those of the start.
    pub(crate) fn tune_groups(&self) {
        for group in self.groups() {
            group.set_log_bytes_max(self.config.size("raft-log-max-bytes") as u64);
            group.set_scrub_rate(self.config.size("raft-scrub-rate") as u64);
        }
    }
}
