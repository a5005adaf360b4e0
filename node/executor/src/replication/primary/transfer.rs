//! RDB transfers for full synchronization. The file is generated from a snapshot, encoded on
//! another thread, and shared by all waiting replicas that need the same kind of file.

use super::{ReplicaConn, Replicas, Stage};
use crate::connection::{Close, ConnId};
use crate::core::Core;
use crate::core::files::{Framing, SaveRequest};
use crate::executor::Executor;
use crate::persistence::rdb::save::{Keys, Saving, save_request};
use crate::persistence::{DATA_REPLACED, Persistence, begin_snapshot};
use holdfast_rdb::RdbVersion;

/// The transfer pauses while any replica has this much pending output.
const PENDING_BYTES_MAX: usize = 512 << 10;

/// By default, a full sync is delayed by one second for each this many bytes of data, so that more
/// replicas can join the same transfer. The delay is small compared with the several seconds that
/// sending this much takes.
const BYTES_PER_DELAY_SECOND: u64 = 512 << 20;

/// An RDB transfer in progress.
pub(crate) struct Transfer {
    pub(super) saving: Saving,
    to: Vec<ConnId>,
    /// The replication offset of the snapshot, from which the stream continues.
    at: u64,
    /// The file ends with an EOF marker instead of having a length prefix.
    marked: bool,
    outcome: Option<Result<(), String>>,
    keepalive_at_ms: u64,
    /// The last time at which every recipient had buffer capacity.
    flowed_at_ms: u64,
}

impl Transfer {
    pub(crate) fn saving(&self) -> &Saving {
        &self.saving
    }
}

/// Returns whether replicas are waiting for an RDB file and the delay for others to join has
/// passed.
pub(super) fn is_transfer_due(ex: &Executor) -> bool {
    let core = &ex.core;
    if ex.aof.awaits_base(core) && !core.role().is_copy() && !ex.aof.base_has_failed() {
        // Do not start the transfer while client writes are waiting for the AOF base file. All
        // running snapshots share one scan of the keyspace, so the slowest replica would slow
        // down the base file, and with it those writes.
        return false;
    }
    let waiting = ex.replicas.all.values();
    let waiting = waiting.filter(|f| f.stage == Stage::Waiting);
    let Some(first_s) = waiting.clone().map(|f| f.acked_at_s).min() else {
        return false;
    };
    // Delay the start so that more replicas can share this transfer. One that arrives just
    // after the start must wait for the whole transfer, and after an outage of the primary, all
    // replicas reconnect within a second or two.
    //
    // With a small dataset that wait is short. So unless the delay is configured explicitly, it
    // is scaled to the data size.
    let most_s = core.config.size("repl-diskless-sync-delay") as u64;
    let bytes = core.used_memory() + core.engine.tier_stats().cold_bytes;
    let delay_s = match core.config.is_given("repl-diskless-sync-delay") {
        true => most_s,
        false => most_s.min(bytes / BYTES_PER_DELAY_SECOND),
    };
    let enough = core.config.size("repl-diskless-sync-max-replicas");
    let now_s = core.now.unix_us / 1_000_000;
    // If the wall clock has stepped backwards, do not wait for it to catch up.
    let was_put_back = now_s < first_s;
    was_put_back || now_s - first_s >= delay_s || enough > 0 && waiting.count() >= enough
}

/// Returns the RDB version and the keys of the file that a replica needs.
fn contents_for(core: &Core, f: &ReplicaConn, has_expiring_fields: bool) -> (RdbVersion, Keys) {
    let version = match (f.takes_eof_mark, f.version) {
        // A backup tool such as `valkey-cli --rdb` stores the file without parsing it. It
        // normally gets an older RDB version, which more servers can load. That version
        // cannot represent hash field expiry, so use the newest version here.
        (true, 0) if has_expiring_fields && !f.is_replica() && !f.without_keys => RdbVersion::V80,
        (true, 0) if !f.rdb_only && core.config.yes("stream-redis-replication") => RdbVersion::V14,
        // Of the servers that report no version, only Redis 7.4 and later have field expiry.
        (true, 0) if !f.rdb_only && has_expiring_fields => RdbVersion::V12,
        // Neither Redis nor Valkey 7.2 reports its version, so assume Redis 7.0.
        (true, 0) if !f.rdb_only => RdbVersion::V10,
        (true, version) if version < 9 << 16 => RdbVersion::V11,
        _ => RdbVersion::V80,
    };
    let keys = match f.without_keys {
        true => Keys::None,
        // Only a real replica also gets the keys that are left in slots that this shard
        // does not own. A client that sent a bare `SYNC` may be a backup tool, so it gets
        // only the shard's own keys.
        false if core.settings.mode.is_durable() && !f.rdb_only && !f.silent => Keys::Left,
        false => Keys::Own,
    };
    (version, keys)
}

/// Starts an RDB transfer to the first waiting replica and all others that can share the same
/// file.
pub(super) fn begin_transfer(ex: &mut Executor) {
    let core = &mut ex.core;
    let mut databases = (0..=u16::MAX).take(core.engine.databases_len());
    let has_expiring_fields = databases.any(|db| core.engine.expiring_hashes_len(db) > 0);
    let kind = |f: &ReplicaConn| {
        let contents = contents_for(core, f, has_expiring_fields);
        (f.takes_eof_mark, f.is_file_channel, contents)
    };
    let waiting = ex.replicas.iter().filter(|it| it.1.stage == Stage::Waiting);
    let mut wanted = None;
    let alike = waiting.filter(|(_, f)| *wanted.get_or_insert(kind(f)) == kind(f));
    let to: Vec<ConnId> = alike.map(|(id, _)| id).collect();
    let Some((marked, dual, (version, keys))) = wanted else {
        return;
    };
    let mut mark = [0; 40];
    mark.copy_from_slice(&core.random_id().as_bytes()[..40]);
    let framing = match marked {
        true => Framing::Mark(mark),
        false => Framing::Length,
    };
    let temporary = ex.persist.temporary_rdb(core);
    let request = SaveRequest {
        send: Some(framing),
        ..save_request(core, temporary.clone(), temporary)
    };
    let begun = begin_snapshot(ex, request, version, keys);
    // The snapshot has flushed the pending effects.
    let at = ex.core.shard.journal.position().0;
    let (core, replicas) = (&mut ex.core, &mut ex.replicas);
    let Ok(saving) = begun.inspect_err(|e| tracing::warn!("BGSAVE for replication failed: {e}"))
    else {
        for id in to {
            core.close_client(id, Close::Now);
            replicas.forget_replica(core, id);
        }
        return;
    };
    if std::mem::take(&mut replicas.is_new)
        && let Some(backlog) = &mut replicas.backlog
    {
        // This is the first offset announced to any replica, so earlier bytes are not needed.
        backlog.trim(0, None);
    }
    // Emit `SELECT` again, since the replica has no database selected.
    core.fx.reset_stream();
    let line = format!("+FULLRESYNC {} {at}\r\n", replicas.id);
    for id in &to {
        let Some(f) = replicas.all.get_mut(id) else {
            continue;
        };
        f.stage = Stage::Receiving(at);
        if !f.silent
            && let Some(c) = core.conns.get_mut(*id)
        {
            c.out.buf.extend_from_slice(line.as_bytes());
        }
        if dual {
            replicas.begin_file_channel(core, *id, at, ex.upstream.streamed_db().unwrap_or(0));
        }
        core.mark_dirty(*id);
    }
    tracing::info!(
        "Starting BGSAVE for SYNC with target: {} using: {}",
        if marked { "replicas sockets" } else { "disk" },
        if dual { "dual-channel" } else { "normal sync" }
    );
    tracing::info!(
        "Background RDB transfer started by pid {}",
        std::process::id()
    );
    replicas.transfer = Some(Transfer {
        saving,
        to,
        at,
        marked,
        outcome: None,
        keepalive_at_ms: core.now.mono_ms(),
        flowed_at_ms: core.now.mono_ms(),
    });
}

impl Replicas {
    /// Advances the transfer. Returns whether a replica has just gone online.
    pub(crate) fn transfer_turn(&mut self, core: &mut Core, persist: &mut Persistence) -> bool {
        let now = core.now.mono_ms();
        let timeout_ms = core.config.size("repl-timeout") as u64 * 1000;
        let mut stuck = Vec::new();

        let Some(t) = &mut self.transfer else {
            return false;
        };
        let replicas = &self.all;
        t.to.retain(|id| replicas.contains_key(id));
        if t.to.is_empty() {
            // This combines Valkey's log messages for single- and dual-channel sync.
            tracing::warn!(
                "Background RDB transfer error: Diskless rdb transfer, last replica dropped, killing fork child."
            );

            let is_own = persist.is_enabled() && !core.config.yes("repl-diskless-sync");
            if is_own && persist.has_points() {
                // In Valkey, a disk-based transfer also produces the server's own RDB file and runs
                // to completion, so schedule a save.
                persist.schedule();
            }
            t.saving.abort(core);
            self.transfer = None;
            return false;
        }
        t.saving.feed(core);
        if t.outcome.is_none() {
            t.outcome = t.saving.outcome();
        }
        let mut empty = false;
        let mut progress = false;
        loop {
            let is_full = |id: &&ConnId| {
                let c = core.conns.get(**id);
                c.is_some_and(|c| c.out.pending_bytes() >= PENDING_BYTES_MAX)
            };
            if t.to.iter().any(|id| is_full(&id)) {
                if now.saturating_sub(t.flowed_at_ms) > timeout_ms {
                    // A stalled replica blocks the other recipients and keeps the snapshot in
                    // memory.
                    stuck.extend(t.to.iter().filter(is_full));
                }
                break;
            }
            t.flowed_at_ms = now;
            let Some(bytes) = t.saving.take_bytes() else {
                empty = true;
                break;
            };
            progress = true;
            for id in &t.to {
                if let Some(c) = core.conns.get_mut(*id) {
                    core.stats.streamed_out += bytes.len() as u64;
                    c.out.buf.extend_from_slice(&bytes);
                    core.dirty.add(c);
                }
            }
        }
        if !progress && !t.marked && now.saturating_sub(t.keepalive_at_ms) >= 1000 {
            // Send newlines as keepalives until the length prefix is ready.
            t.keepalive_at_ms = now;
            if !t.saving.has_given_bytes() {
                for id in &t.to {
                    if let Some(c) = core.conns.get_mut(*id) {
                        c.out.buf.push(b'\n');
                        core.dirty.add(c);
                    }
                }
            }
        }
        let mut is_online = false;
        if empty
            && let Some(outcome) = t.outcome.take()
            && let Some(t) = self.transfer.take()
        {
            is_online = self.end_transfer(core, t, outcome);
        }
        for id in stuck {
            let name = core.conns.get(id).map(|c| c.info.peer_name());
            tracing::warn!(
                "Disconnecting timedout replica (full sync): {}",
                name.unwrap_or_default()
            );
            core.close_client(id, Close::Now);
        }
        is_online
    }

    /// Aborts the transfer in progress. Its recipients must request a new sync.
    pub(crate) fn abort_transfer(&mut self, core: &mut Core) {
        self.fail_transfer(core, DATA_REPLACED);
    }

    /// Aborts the transfer in progress if its snapshot has not yet received all keys.
    pub(crate) fn abort_unfinished_transfer(&mut self, core: &mut Core, why: &str) {
        let transfer = self.transfer.as_ref();
        if transfer.is_some_and(|t| !t.saving.has_all_keys()) {
            self.fail_transfer(core, why);
        }
    }

    /// Aborts the transfer in progress and disconnects its recipients.
    pub(crate) fn fail_transfer(&mut self, core: &mut Core, why: &str) {
        if let Some(t) = self.transfer.take() {
            self.end_transfer(core, t, Err(why.into()));
        }
    }

    /// Finishes a transfer. Returns whether a replica has just gone online.
    fn end_transfer(&mut self, core: &mut Core, t: Transfer, outcome: Result<(), String>) -> bool {
        t.saving.abort(core);
        let (to, at, marked) = (t.to, t.at, t.marked);
        if let Err(e) = outcome {
            tracing::warn!("SYNC failed. BGSAVE child returned an error: {e}");
            for id in to {
                core.close_client(id, Close::Now);
            }
            return false;
        }
        if marked {
            tracing::info!(
                "Diskless rdb transfer, done reading from pipe, {} replicas still up.",
                to.len()
            );
        }
        let mut is_online = false;
        let now_s = core.now.unix_us / 1_000_000;
        for id in to {
            if !marked {
                is_online |= self.put_online(core, id, at);
            } else if let Some(f) = self.get_mut(id) {
                // The replica looks for the EOF marker at the end of its input, so nothing may be
                // sent until it acknowledges the file.
                f.stage = Stage::Sent(at);
                f.acked_at_s = now_s;
                if f.rdb_only {
                    is_online |= self.put_online(core, id, at);
                }
            }
        }
        is_online
    }
}
