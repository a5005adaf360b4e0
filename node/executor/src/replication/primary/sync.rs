//! The lifecycle of a replica: `SYNC` or `PSYNC`, going online, acknowledgements and
//! disconnection.

use super::{Replicas, Stage};
use crate::connection::{Close, ConnId, ReplyMode};
use crate::core::Core;
use crate::persistence::rdb::aux_fields::StreamStart;
use holdfast_raft_log::injected_bugs::injected;
use holdfast_resp::write;

impl Replicas {
    /// Handles `SYNC` and `PSYNC`.
    pub(crate) fn follow(&mut self, core: &mut Core, id: ConnId, asked: Option<(&[u8], i64)>) {
        let now_s = core.now.unix_us / 1_000_000;
        if let Some((name, offset)) = asked {
            if self.try_partial_resync(core, id, name, offset) {
                return;
            }
            self.syncs.refused += u64::from(!name.starts_with(b"?"));
            if self.handshake(id).takes_dual_channel {
                tracing::info!(
                    "Dual channel replication: The replica is capable of dual channel synchronization, and partial \
                     sync isn't possible. Full sync will continue with dedicated RDB channel."
                );
                write::simple(core.out(id), "DUALCHANNELSYNC");
                return;
            }
        }
        self.syncs.full += 1;
        let replica = self.begin(id);
        replica.stage = Stage::Waiting;
        replica.silent = asked.is_none();
        replica.acked_at_s = now_s;
        if self.transfer.is_some() {
            tracing::info!("Current BGSAVE has socket target. Waiting for next BGSAVE for SYNC");
        }
        // A backup of a durable shard needs no stream.
        let needs_stream = !core.settings.mode.is_durable() || !self.handshake(id).rdb_only;
        if needs_stream {
            self.begin_stream(core);
        }
        if let Some(c) = core.conns.get_mut(id) {
            c.reply = ReplyMode::Off;
            c.role.mark_replica();
        }
    }

    /// Accepts a partial resync if the backlog still has the requested offset. Returns whether it
    /// did.
    fn try_partial_resync(
        &mut self,
        core: &mut Core,
        id: ConnId,
        name: &[u8],
        offset: i64,
    ) -> bool {
        let wanted = u64::try_from(offset).ok().and_then(|n| n.checked_sub(1));
        let (Some(from), Some(backlog)) = (wanted, &self.backlog) else {
            return false;
        };
        let was_called = |before: &StreamStart| {
            let shared = from <= before.offset || injected("own_keys_kept");
            name.eq_ignore_ascii_case(before.id.as_bytes()) && shared
        };
        let is_known = name.eq_ignore_ascii_case(self.id.as_bytes())
            || self.before.as_ref().is_some_and(was_called);
        let (first, last) = (backlog.start() + 1, backlog.end());
        if !is_known {
            tracing::info!(
                "Partial resynchronization not accepted: the replica requested '{}' from offset \
                 {offset}, but the backlog has '{}' from {first} to {last}",
                String::from_utf8_lossy(name),
                self.id
            );
            return false;
        }
        if from < backlog.start() || from > backlog.end() {
            let peer = core.conns.get(id).map(|c| c.info.peer_name());
            tracing::info!(
                "Unable to partial resync with replica {} for lack of backlog (Replica request was {}:{offset}, \
                 and I can only reply with the range [{first}, {last}]).",
                peer.unwrap_or_default(),
                String::from_utf8_lossy(name)
            );
            return false;
        }
        let file_client = self.expected_by(id);
        let Some(c) = core.conns.get_mut(id) else {
            return true;
        };
        let line = match self.all.get(&id) {
            Some(f) if f.capa_psync2 => format!("+CONTINUE {}\r\n", self.id),
            _ => "+CONTINUE\r\n".into(),
        };
        c.out.buf.extend_from_slice(line.as_bytes());
        let missing = backlog.end() - from;
        tracing::info!(
            "Partial resynchronization request accepted. Sending {missing} bytes of backlog starting from offset \
             {offset}."
        );
        self.syncs.partial += 1;
        let now_s = core.now.unix_us / 1_000_000;
        let replica = self.begin(id);
        replica.acked_at_s = now_s;
        (replica.stage, replica.sent_offset) = match file_client {
            Some(_) => (Stage::Loading(from), None),
            None => (Stage::Online, Some(from)),
        };
        if let Some(client) = file_client {
            // From now on the backlog is retained for this connection, so the entry for the
            // replica's RDB connection is no longer needed.
            self.expected.remove(&client);
        }
        // Suppress further replies. The `+CONTINUE` line is already in the output buffer.
        c.reply = ReplyMode::Off;
        c.role.mark_replica();
        core.current.note_push();
        core.mark_dirty(id);
        true
    }

    /// Starts streaming to a replica from offset `from`. Returns `false` if it does not want the
    /// stream or the offset is unavailable.
    pub(crate) fn put_online(&mut self, core: &mut Core, id: ConnId, from: u64) -> bool {
        let now_s = core.now.unix_us / 1_000_000;
        if self.all.get(&id).is_some_and(|f| f.rdb_only) {
            core.close_client(id, Close::AfterReplies);
            return false;
        }
        let (Some(replica), Some(backlog)) = (self.all.get_mut(&id), &self.backlog) else {
            return false;
        };
        if from < backlog.start() || from > backlog.end() {
            // The replica first requested only the file, so the backlog was not retained for it.
            core.close_client(id, Close::Now);
            return false;
        }
        replica.stage = Stage::Online;
        // Do not write the backlog to the connection now, but leave that to `feed_lagging`. This
        // may be running inside the replica's own `REPLCONF ACK`, whose output is discarded.
        replica.sent_offset = Some(from);
        replica.acked_at_s = now_s;
        tracing::info!("Synchronization with replica succeeded");
        true
    }

    /// Handles `REPLCONF ACK`. Returns whether the replica has just gone online.
    pub(crate) fn note_ack(
        &mut self,
        core: &mut Core,
        id: ConnId,
        offset: u64,
        synced: Option<u64>,
    ) -> bool {
        let now_s = core.now.unix_us / 1_000_000;
        let Some(replica) = self.get_mut(id) else {
            return false;
        };
        replica.acked = replica.acked.max(offset);
        replica.synced = synced.or(replica.synced);
        replica.acked_at_s = now_s;
        let is_online = match replica.stage {
            Stage::Sent(from) | Stage::Loading(from) => self.put_online(core, id, from),
            _ => false,
        };
        self.report_acks(core);
        is_online
    }

    /// Passes the acknowledged offsets to the journal, which `WAIT` consults.
    fn report_acks(&self, core: &mut Core) {
        let online = self.all.values().filter(|f| f.stage == Stage::Online);
        if let Some(journal) = core.shard.journal.plain() {
            journal.set_acks(online.map(|f| f.acked).collect());
        }
    }

    /// Removes a replica after its connection has closed.
    pub(crate) fn forget_replica(&mut self, core: &mut Core, id: ConnId) {
        if let Some(gone) = self.all.remove(&id) {
            if gone.stage != Stage::Handshake
                && !gone.rdb_only
                && let Some(c) = core.conns.get(id)
            {
                tracing::info!("Connection with replica {} lost.", c.info.peer_name());
            }
            self.end_file_channel(core, id, &gone);
            self.trim(core.settings.backlog_bytes);
            self.report_acks(core);
            if self.len() == 0 {
                self.none_since_ms = core.now.mono_ms();
            }
        }
    }
}
