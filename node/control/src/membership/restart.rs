//! Restarts the data group within the running process after it has failed on a damaged file.
//!
//! Starting the group salvages its files, and the leader sends whatever is missing.

use super::member::{Member, MemberEvent, REPAIR_DELAY};
use crate::event_loop::{Control, ControlError, close_in_time};
use holdfast_raft_log::{Group, Leadership, spawn};
use tracing::error;

impl Control {
    /// Stops the data group and restarts it in a task.
    ///
    /// # Errors
    /// Fails if another task owns the group because the node is changing shards. The process must
    /// then restart.
    pub(crate) fn restart_member(&mut self, group: &Group, why: &str) -> Result<(), ControlError> {
        // Several tasks can report the same failure.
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
        // Drop the stale group handle, which keeps its files open.
        self.shard.groups = self.groups();
        spawn(async move {
            close_in_time(member.stop()).await;
            tokio::time::sleep(REPAIR_DELAY).await;
            let event = match context.start_member(shard, true).await {
                Ok(member) => MemberEvent::Restarted(Box::new(member)),
                Err(error) => MemberEvent::Failed(shard, error.to_string()),
            };
            // The receiver is gone if the control loop has exited.
            let _ = context.events.send(event).await;
        });
        Ok(())
    }

    pub(crate) fn on_restarted(&mut self, member: Member) {
        let group = member.group.clone();
        self.member = Some(member);
        self.shard.groups = self.groups();
        self.tune_groups();
        // Catch up on the new group's state, since its events were ignored until now.
        self.role.removed = group.removed().get();
        self.on_leadership(group.shard(), group.leadership().get());
    }

    /// Applies the current values of the directives that can change at run time to all Raft groups.
    /// Also needed after a group starts, because it begins with the values from process startup.
    pub(crate) fn tune_groups(&self) {
        for group in self.groups() {
            group.set_log_bytes_max(self.config.size("raft-log-max-bytes") as u64);
            group.set_scrub_rate(self.config.size("raft-scrub-rate") as u64);
        }
    }
}
