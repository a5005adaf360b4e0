//! Full synchronizations on two connections (`dual-channel-replication-enabled`), the primary's
//! side.
//!
//! 1. The replica's main connection asks for the stream, which cannot go on where the replica is.
//!    It is told to fetch the file on another connection.
//! 2. That other connection, the *file channel*, is told where the file stands in the stream. It
//!    gets the file and nothing else. From there on the stream is kept for the replica
//!    ([`Expected`]).
//! 3. The main connection says which file channel is its own, and asks for what is behind the file.
//!    It is sent that while the replica still receives and loads the file ([`Stage::Loading`]).
//! 4. Its first acknowledgement says that the file is loaded.

use super::{Follower, Followers, Stage};
use crate::connection::{Close, ConnId};
use crate::core::Core;
use crate::following::Following;
use holdfast_resp::write;

/// How long the stream is kept for a replica that has the whole file and does not ask for the rest.
pub(super) const GRACE_S: u64 = 5;

/// A replica that is sent a file, and has yet to ask for what is behind it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Expected {
    conn: ConnId,
    /// The stream is kept from this offset on.
    pub from: u64,
    /// The file channel has ended.
    is_gone: bool,
    /// When that was noticed, by the monotonic clock, in milliseconds.
    gone_since_ms: Option<u64>,
}

impl Followers {
    /// How many replicas are sent a file, and have yet to ask for what is behind it.
    pub(crate) fn expected(&self) -> usize {
        self.expected.len()
    }

    /// The file channel whose replica this connection belongs to, if that is expected.
    pub(super) fn expected_by(&self, id: ConnId) -> Option<u64> {
        let client = self.all.get(&id)?.file_client?;
        self.expected.contains_key(&client).then_some(client)
    }

    /// The file of this file channel begins at this offset.
    pub(super) fn begin_file_channel(
        &mut self,
        core: &mut Core,
        following: &Following,
        id: ConnId,
        at: u64,
    ) {
        let db = following.streamed_db().unwrap_or(0);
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

    /// A follower's connection is gone, which may have been a file channel.
    pub(super) fn end_file_channel(&mut self, core: &mut Core, id: ConnId, follower: &Follower) {
        if !self.expected.values().any(|it| it.conn == id) {
            return;
        }
        // Without the whole file the replica begins anew.
        let has_file = matches!(follower.stage, Stage::Ending(_));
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

    /// `REPLCONF set-rdb-client-id`: this is the main connection of the replica whose file channel
    /// is that client. `false`: nobody is expected there.
    pub(crate) fn pair_with_file_channel(&mut self, id: ConnId, client: u64) -> bool {
        let is_expected = self.expected.contains_key(&client);
        if is_expected {
            self.handshake(id).file_client = Some(client);
        }
        is_expected
    }

    /// Whether the answer to that waits until the file is sent (`DEBUG PAUSE-AFTER-FORK`): a server
    /// that forks would stop now, while its child sends the file.
    pub(crate) fn answers_behind_file(&mut self, id: ConnId, client: u64) -> bool {
        let expected = self.expected.get(&client);
        let waits = self.pauses && expected.is_some_and(|it| !it.is_gone);
        if waits {
            self.unanswered.push(id);
        }
        waits
    }

    /// Gives up those that are expected in vain, or for whom too much has to be kept.
    pub(super) fn expected_cron(&mut self, core: &mut Core) {
        if self.expected.is_empty() {
            return;
        }
        let now_ms = core.now.mono_ms();
        let limit = core.settings.output_replica.hard_bytes as u64;
        let end = core.shard.journal.position().0;
        let mut doomed = Vec::new();
        for (client, expected) in &mut self.expected {
            let gone_s = match expected.is_gone {
                true => now_ms - *expected.gone_since_ms.get_or_insert(now_ms),
                false => 0,
            } / 1000;
            // A server that forks would write nothing while its child sends the file.
            let is_limited = limit > 0 && (expected.is_gone || !self.pauses);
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

    /// The stream behind the primary's file is about to be asked for (`DEBUG PAUSE-AFTER-FORK`).
    pub(crate) fn pause_before_stream(&self, core: &Core) {
        if self.pauses {
            core.host.pause_process();
        }
    }
}
