//! The primary's side of dual-channel full synchronization (`dual-channel-replication-enabled`).
//!
//! 1. The replica's main connection requests a partial resync, which is not possible. The primary
//!    tells it to fetch the RDB file over a second connection.
//! 2. That connection, the *file channel*, receives the file's replication offset and then only the
//!    file. The backlog is retained for the replica from that offset ([`Expected`]).
//! 3. The main connection identifies its file channel and requests the stream after the file. It
//!    receives the stream while the replica is still receiving and loading the file
//!    ([`Stage::Loading`]).
//! 4. The replica's first acknowledgement signals that the file is loaded.

use super::{ReplicaConn, Replicas, Stage};
use crate::connection::{Close, ConnId};
use crate::core::Core;
use holdfast_resp::write;

/// How long the backlog is retained for a replica that has the whole RDB file but has not requested
/// the stream.
pub(crate) const GRACE_S: u64 = 5;

/// A replica that is receiving an RDB file and has not yet requested the stream after it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Expected {
    conn: ConnId,
    /// The backlog is retained from this offset.
    pub from: u64,
    /// The file channel has disconnected.
    is_gone: bool,
    /// When the disconnect was noticed, in monotonic milliseconds.
    gone_since_ms: Option<u64>,
}

impl Replicas {
    /// Returns the number of replicas that have a file channel but have not yet requested the
    /// stream.
    pub(crate) fn expected(&self) -> usize {
        self.expected.len()
    }

    /// Returns the client ID of the file channel paired with this main connection, if its stream
    /// request is still pending.
    pub(crate) fn expected_by(&self, id: ConnId) -> Option<u64> {
        let client = self.all.get(&id)?.file_client?;
        self.expected.contains_key(&client).then_some(client)
    }

    /// Announces offset `at` on a file channel and starts retaining the backlog from there. `db` is
    /// the database that the stream has selected.
    pub(crate) fn begin_file_channel(&mut self, core: &mut Core, id: ConnId, at: u64, db: u16) {
        let Some(c) = core.conns.get_mut(id) else {
            return;
        };
        let (client, name) = (c.id, c.info.peer_name());
        let line = format!("$ENDOFF:{at} {} {db} {client}\r\n", self.id);
        c.out.buf.extend_from_slice(line.as_bytes());
        tracing::info!(
            "Dual channel replication: Sending to replica {name} RDB end offset {at} and client-id {client}"
        );
        let is_empty = self.backlog().is_none_or(|(_, len)| len == 0);
        let kept = match is_empty {
            true => "no repl-backlog to track",
            false => "tracking repl-backlog tail",
        };
        tracing::debug!(
            "Dual channel replication: Add rdb replica {name} to waiting psync, with cid {client}, {kept}"
        );
        let expected = Expected {
            conn: id,
            from: at,
            is_gone: false,
            gone_since_ms: None,
        };
        self.expected.insert(client, expected);
    }

    /// Called when a replica connection closes. Does nothing unless it was the connection that
    /// carries the RDB file in a dual-channel sync.
    pub(crate) fn end_file_channel(&mut self, core: &mut Core, id: ConnId, replica: &ReplicaConn) {
        if !self.expected.values().any(|it| it.conn == id) {
            return;
        }
        // A replica that did not get the whole file has to start over.
        let has_file = matches!(replica.stage, Stage::Sent(_));
        self.expected.retain(|_, expected| {
            if expected.conn != id {
                return true;
            }
            expected.is_gone = true;
            has_file
        });
        if has_file && self.pauses {
            core.host.pause_process();
        }
        for id in std::mem::take(&mut self.unanswered) {
            if let Some(c) = core.conns.get_mut(id) {
                write::ok(&mut c.out.buf);
                core.mark_dirty(id);
            }
        }
    }

    /// Handles `REPLCONF set-rdb-client-id` by pairing the main connection `id` with the file
    /// channel `client`. Returns `false` if no such file channel is pending.
    pub(crate) fn pair_with_file_channel(&mut self, id: ConnId, client: u64) -> bool {
        let is_expected = self.expected.contains_key(&client);
        if is_expected {
            self.handshake(id).file_client = Some(client);
        }
        is_expected
    }

    /// Returns whether the reply to `REPLCONF set-rdb-client-id` must be delayed until the RDB file
    /// has been sent, and if so queues it.
    ///
    /// This emulates Valkey under `DEBUG PAUSE-AFTER-FORK`. There, the main process is stopped, and
    /// so cannot reply, while its forked child sends the file.
    pub(crate) fn delays_reply_until_file_sent(&mut self, id: ConnId, client: u64) -> bool {
        let expected = self.expected.get(&client);
        let waits = self.pauses && expected.is_some_and(|it| !it.is_gone);
        if waits {
            self.unanswered.push(id);
        }
        waits
    }

    /// Drops pending dual-channel replicas that have exceeded the grace period or the output buffer
    /// limit.
    pub(crate) fn expected_cron(&mut self, core: &mut Core) {
        if self.expected.is_empty() {
            return;
        }
        let now_ms = core.now.mono_ms();
        let limit = core.replica_lag_max();
        let end = core.shard.journal.position().0;
        let mut doomed = Vec::new();
        for (client, expected) in &mut self.expected {
            let gone_s = match expected.is_gone {
                true => now_ms - *expected.gone_since_ms.get_or_insert(now_ms),
                false => 0,
            } / 1000;
            // Under `DEBUG PAUSE-AFTER-FORK`, do not apply the limit until the file is sent.
            // Valkey's main process would be stopped during the transfer, so its stream would not
            // grow.
            let is_limited = expected.is_gone || !self.pauses;
            if is_limited && end.saturating_sub(expected.from) > limit {
                core.stats.output_limit_disconnections += 1;
                tracing::warn!(
                    "Client id={client} scheduled to be closed ASAP for overcoming of output buffer limits."
                );
            } else if gone_s > self.grace_s {
                tracing::info!(
                    "Dual channel replication: Replica main channel failed to establish PSYNC within the \
                     grace period ({gone_s} seconds). Freeing RDB client {client}."
                );
            } else {
                continue;
            }
            doomed.push((*client, expected.conn));
        }
        for (client, conn) in doomed {
            self.expected.remove(&client);
            core.close_client(conn, Close::Now);
        }
        self.trim(core.settings.backlog_bytes);
    }

    /// Hook for `DEBUG PAUSE-AFTER-FORK`, called before requesting the stream that follows the
    /// primary's RDB file.
    pub(crate) fn pause_before_stream(&self, core: &Core) {
        if self.pauses {
            core.host.pause_process();
        }
    }
}
