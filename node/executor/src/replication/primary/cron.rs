//! Periodic tasks for replicas: pings, keepalives and timeouts.

use super::{Backlog, Replicas, Stage};
use crate::connection::Close;
use crate::core::Core;
use crate::executor::Executor;
use std::time::Duration;

/// Interval between keepalives to replicas that are waiting for an RDB file.
const KEEPALIVE_MS: u64 = 1000;

impl Replicas {
    /// On the primary of a durable shard, refreshes the cached count of members within the lag
    /// limit. Querying the log on every write would be too slow.
    pub(crate) fn count_near_members(&mut self, core: &Core) {
        if !core.settings.mode.is_durable() || core.settings.replicas_min == 0 {
            return;
        }
        let limit = Duration::from_secs(core.settings.replica_lag_max_s);
        let members = core.shard.journal.replicas().into_iter();
        let near = members.filter(|member| member.acked.is_some() && member.silent <= limit);
        self.near_members = near.count();
    }

    /// Sends a newline every second as a keepalive to replicas that are still waiting for an RDB
    /// file.
    fn send_keepalives(&mut self, core: &mut Core) {
        let (now_ms, now_s) = (core.now.mono_ms(), core.now.unix_us / 1_000_000);
        if now_ms.saturating_sub(self.keepalive_at_ms) < KEEPALIVE_MS {
            return;
        }
        self.keepalive_at_ms = now_ms;
        for (id, replica) in &self.all {
            if replica.stage == Stage::Waiting
                && now_s.saturating_sub(replica.acked_at_s) > 1
                && let Some(c) = core.conns.get_mut(*id)
            {
                c.out.buf.push(b'\n');
                core.dirty.add(c);
            }
        }
    }

    /// Disconnects replicas that have timed out or fallen too far behind.
    pub(crate) fn drop_late(&mut self, core: &mut Core) {
        let now = core.now.mono_ms();
        let now_s = core.now.unix_us / 1_000_000;
        let timeout_s = core.config.size("repl-timeout") as u64;
        let limit = core.replica_lag_max();
        let end = core.shard.journal.position().0;
        let mut doomed = Vec::new();
        for (id, f) in &self.all {
            let mut silent_s = now_s.saturating_sub(f.acked_at_s);
            if let Some(c) = core.conns.get(*id) {
                // A replica sends newlines as keepalives while it loads the RDB file.
                silent_s = silent_s.min(c.activity.idle_ms(now) / 1000);
            }
            let late = f.must_send_heartbeats() && silent_s > timeout_s;
            // The backlog retained just for this replica counts against its output limit.
            let kept = f.kept_from().map_or(0, |from| end.saturating_sub(from));
            let behind = kept > limit;
            if late || behind {
                doomed.push((*id, behind));
            }
        }
        for (id, behind) in doomed {
            // A client that sent a bare `SYNC` may only want a backup. Instead of disconnecting it,
            // drop its stream and let it finish the RDB file. This is only safe under
            // `durability quorum`, which bounds the memory that a snapshot can hold for a slow
            // reader.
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
}

/// Performs periodic replica maintenance, several times per second.
pub(crate) fn primary_cron(ex: &mut Executor) {
    let (core, replicas) = (&mut ex.core, &mut ex.replicas);
    if !replicas.is_active() {
        return;
    }
    replicas.expected_cron(core);
    replicas.send_keepalives(core);
    replicas.backlog.iter_mut().for_each(Backlog::free_some);
    let now_ms = core.now.mono_ms();
    if replicas.len() == 0 {
        let ttl_ms = core.config.size("repl-backlog-ttl") as u64 * 1000;
        let unused_ms = now_ms.saturating_sub(replicas.none_since_ms);
        // A replica keeps its backlog, since other replicas of the same primary may later resync
        // partially from it.
        if ttl_ms > 0 && unused_ms > ttl_ms && replicas.expected.is_empty() && !core.follows() {
            tracing::info!("Replication backlog freed without connected replicas.");
            ex.end_stream();
            // The offset no longer advances with writes. Change the replication ID so that an
            // unchanged offset is not mistaken for unchanged data.
            ex.replicas.renew_id(&mut ex.core);
        }
        return;
    }
    let period_ms = core.config.size("repl-ping-replica-period") as u64 * 1000;
    let is_due = now_ms.saturating_sub(replicas.pinged_at_ms) >= period_ms;
    if is_due && !core.follows() && !ex.upstream.is_stream_frozen(core) {
        replicas.pinged_at_ms = now_ms;
        ex.append_to_stream(&[b"PING"]);
    }
    ex.replicas.drop_late(&mut ex.core);
}
