//! Serves replicas that connect with `SYNC` or `PSYNC`. This module has the steps that also need
//! other parts of the executor, such as flushing pending writes or taking a snapshot.

use crate::connection::{Close, ConnId};
use crate::executor::Executor;
use crate::sessions::describe::client_for_log;

impl Executor {
    /// Starts replication for `SYNC` or `PSYNC`. `asked` is the requested replication ID and the
    /// 1-based offset of the next byte.
    pub(crate) fn follow(&mut self, id: ConnId, asked: Option<(&[u8], i64)>) {
        self.flush_effects();
        if self.followers.follow(&mut self.core, id, asked) {
            self.encode_effects();
        }
    }

    /// Resumes the replication history recorded in the file that this node loaded at startup.
    pub(crate) fn resume_replication_history(&mut self) {
        let Some((start, db)) = self.persist.take_history() else {
            return;
        };
        self.following.select_streamed_db(db);
        self.followers.resume_stream_at(&mut self.core, start, db);
        self.encode_effects();
    }

    /// Does the work for replicas at the end of each event loop iteration: requests
    /// acknowledgements, and starts or advances an RDB transfer.
    pub(crate) fn followers_turn(&mut self) {
        if self.followers.take_ack_request(&self.core, &self.following) {
            self.append_to_stream(&[b"REPLCONF", b"GETACK", b"*"]);
        }
        if self.followers.transfer().is_none()
            && self
                .followers
                .is_transfer_due(&self.core, &self.aof, &self.following)
        {
            self.begin_transfer();
        }
        if self.followers.transfer().is_some()
            && self
                .followers
                .transfer_turn(&mut self.core, &mut self.persist)
        {
            self.leave_offset_zero();
        }
    }

    /// Ensures a nonzero replication offset when a replica starts receiving the stream.
    fn leave_offset_zero(&mut self) {
        // Redis sends no such `PING`, and only elections depend on it.
        let mode = self.core.settings.mode;
        if self.core.settings.names_redis && !mode.is_cluster() && !mode.is_durable() {
            return;
        }
        if self.core.shard.journal.position().0 == 0 && !self.core.follows() {
            // An offset of zero would mean that nothing was ever written.
            self.append_to_stream(&[b"PING"]);
        }
    }

    /// Handles `REPLCONF ACK`.
    pub(crate) fn on_follower_ack(&mut self, id: ConnId, offset: u64, synced: Option<u64>) {
        if self.followers.note_ack(&mut self.core, id, offset, synced) {
            self.leave_offset_zero();
        }
    }

    /// Disconnects a replica whose command produced a reply, since a replication link cannot carry
    /// replies.
    #[cold]
    pub(crate) fn on_reply_to_follower(&mut self, id: ConnId, reply: &[u8]) {
        let name = match self.core.conns.get(id).map(|c| c.activity.last_command()) {
            None | Some(u16::MAX) => "<unknown>".to_owned(),
            Some(n) => self.core.table.entry(n).full_name.clone(),
        };
        if let Some(error) = reply.strip_prefix(b"-") {
            self.core.stats.unexpected_errors += 1;
            tracing::error!(
                "== CRITICAL == This primary is sending an error to its replica: '{}' after processing the command \
                 '{name}'",
                String::from_utf8_lossy(error).trim_end()
            );
        }
        let client = client_for_log(&self.core, &self.access.users, id);
        tracing::warn!("Replica generated a reply to command '{name}', disconnecting it: {client}");
        self.core.close_client(id, Close::Now);
    }

    /// Performs periodic replica maintenance, several times per second.
    pub(crate) fn followers_cron(&mut self) {
        if !self.followers.is_active() {
            return;
        }
        self.followers.tend(&mut self.core);
        if self.followers.len() == 0 {
            if self.followers.is_backlog_unused(&self.core) {
                tracing::info!("Replication backlog freed without connected replicas.");
                self.end_stream();
                // The offset no longer advances with writes. Change the replication ID so that an
                // unchanged offset is not mistaken for unchanged data.
                self.followers.renew_id(&mut self.core);
            }
            return;
        }
        if self.followers.take_ping(&self.core, &self.following) {
            self.append_to_stream(&[b"PING"]);
        }
        self.followers.drop_late(&mut self.core);
    }

    /// Starts an RDB transfer to the first waiting replica and all others that can share the same
    /// file.
    fn begin_transfer(&mut self) {
        self.flush_effects();
        let Some((plan, request)) = self
            .followers
            .plan_transfer(&mut self.core, &mut self.persist)
        else {
            return;
        };
        match self.begin_snapshot(request, plan.version, plan.keys) {
            Ok(saving) => {
                self.followers
                    .begin_transfer(&mut self.core, &self.following, plan, saving)
            }
            Err(e) => self.followers.refuse_transfer(&mut self.core, plan, &e),
        }
    }
}
