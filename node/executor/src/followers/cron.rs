//! What is due for followers by the clock.

use super::{Followers, Stage};
use crate::connection::Close;
use crate::core::Core;
use crate::following::Following;
use std::time::Duration;

/// How often those that wait for a file hear of this node.
const NUDGE_MS: u64 = 1000;

impl Followers {
    /// Whether followers are to be asked for acknowledgements now.
    pub(crate) fn take_ack_request(&mut self, core: &Core, following: &Following) -> bool {
        !following.is_stream_still(core)
            && std::mem::take(&mut self.wants_acks)
            && self.is_active()
            && self.len() > 0
            && !core.follows()
    }

    /// On the primary of a durable shard: counts its replicas that are near. To ask the log with
    /// each write would take too long.
    pub(crate) fn count_near_members(&mut self, core: &Core) {
        if !core.settings.mode.is_durable() || core.settings.replicas_min == 0 {
            return;
        }
        let limit = Duration::from_secs(core.settings.replica_lag_max_s);
        let members = core.shard.journal.replicas().into_iter();
        let near = members.filter(|member| member.acked.is_some() && member.silent <= limit);
        self.near_members = near.count();
    }

    /// An empty line each second says to those that wait long for a file that this node is there.
    fn nudge_waiting(&mut self, core: &mut Core) {
        let (now_ms, now_s) = (core.now.mono_ms(), core.now.unix_us / 1_000_000);
        if now_ms.saturating_sub(self.nudged_at_ms) < NUDGE_MS {
            return;
        }
        self.nudged_at_ms = now_ms;
        for (id, follower) in &self.all {
            if follower.stage == Stage::Waiting
                && now_s.saturating_sub(follower.acked_at_s) > 1
                && let Some(c) = core.conns.get_mut(*id)
            {
                c.out.buf.push(b'\n');
                core.dirty.add(c);
            }
        }
    }

    /// What is due some times a second while there is a stream.
    pub(crate) fn tend(&mut self, core: &mut Core) {
        self.expected_cron(core);
        self.nudge_waiting(core);
        if let Some(backlog) = &mut self.backlog {
            backlog.free_some();
        }
    }

    /// Closes the connections of followers that are silent, or too far behind.
    pub(crate) fn drop_late(&mut self, core: &mut Core) {
        let now = core.now.mono_ms();
        let now_s = core.now.unix_us / 1_000_000;
        let timeout_s = core.config.size("repl-timeout") as u64;
        let limit = core.settings.output_replica.hard_bytes as u64;
        let end = core.shard.journal.position().0;
        let mut doomed = Vec::new();
        for (id, f) in &self.all {
            let mut silent_s = now_s.saturating_sub(f.acked_at_s);
            if let Some(c) = core.conns.get(*id) {
                // While it loads its file it sends empty lines.
                silent_s = silent_s.min(c.activity.idle_ms(now) / 1000);
            }
            let late = f.is_to_answer() && silent_s > timeout_s;
            // The stream is kept for it alone.
            let behind = f
                .kept_from()
                .is_some_and(|from| limit > 0 && end.saturating_sub(from) > limit);
            if late || behind {
                doomed.push((*id, behind));
            }
        }
        for (id, behind) in doomed {
            // Only a durable shard limits what a snapshot holds for somebody who reads slowly.
            if behind && core.settings.mode.is_durable() && self.limit_to_file(id) {
                continue;
            }
            if behind {
                core.stats.output_limit_disconnections += 1;
                core.warn_output_limit(id);
            } else {
                tracing::warn!("Disconnecting timedout replica");
            }
            core.close_client(id, Close::Now);
        }
    }

    /// Without followers: whether the backlog has waited long enough for one.
    pub(crate) fn is_backlog_unused(&self, core: &Core) -> bool {
        let ttl_ms = core.config.size("repl-backlog-ttl") as u64 * 1000;
        let unused_ms = core.now.mono_ms().saturating_sub(self.none_since_ms);
        // Others of the same primary may go on with this node later.
        ttl_ms > 0 && self.expected.is_empty() && !core.follows() && unused_ms > ttl_ms
    }

    /// Whether a `PING` is to be put into the stream now.
    pub(crate) fn take_ping(&mut self, core: &Core, following: &Following) -> bool {
        let now = core.now.mono_ms();
        let period_ms = core.config.size("repl-ping-replica-period") as u64 * 1000;
        let is_due = now.saturating_sub(self.pinged_at_ms) >= period_ms;
        let pings = is_due && !core.follows() && !following.is_stream_still(core);
        if pings {
            self.pinged_at_ms = now;
        }
        pings
    }
}
