//! Starts and stops replication from a primary, and handles full synchronization.

use crate::core::files::RdbIn;
use crate::executor::Executor;
use crate::persist::load::{Purpose, SyncEnd, SyncLoad, load_request};
use crate::upstream::{FileCount, LinkPlan, Stage, StreamStart, Upstream};
use holdfast_config::NodeMode;
use holdfast_ids::ShardRole;
use holdfast_resp::write;
use std::path::Path;

/// Error sent to blocked clients when this node becomes a replica.
const UNBLOCKED: &[u8] =
    b"-UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)\r\n";

impl Executor {
    /// Handles `REPLICAOF host port`. The local data is replaced by the primary's once the link is
    /// established.
    pub(crate) fn replica_of(&mut self, host: String, port: u16) {
        if self.core.settings.mode.is_durable() {
            return self.follow_by_log(host, port, true);
        }

        self.flush_effects();
        self.give_up_sync();
        let selected = self.followers.selected_before();
        self.following
            .set_primary(&mut self.core, host, port, selected);
        self.encode_effects();
        match self.core.fx.is_empty() {
            // Write a `SELECT` to the append-only file, because the primary's stream may have
            // selected its database before this node started.
            true => self.select_in_log(),
            // The current transaction has already written and is logged as a whole, so no `SELECT`
            // can be inserted now.
            false => self.core.fx.reset_stream(),
        }
        if !self.following.hands_over() {
            self.unblock_for_replica();
        }
        self.show_role();
        self.leave_plain_jobs();
        self.begin_link();
    }

    /// Handles `REPLICAOF NO ONE`. The node keeps its data and accepts writes. Returns whether it
    /// was a replica.
    pub(crate) fn replica_of_nobody(&mut self) -> bool {
        if self.core.settings.mode.is_durable() {
            return self.lead_by_log();
        }
        if !self.following.has_primary() {
            return false;
        }
        // Client writes on a replica must not enter the new replication stream.
        self.flush_effects();
        self.give_up_sync();
        self.following.drop_primary(&mut self.core);
        self.core
            .shard
            .leadership
            .set_without_log(ShardRole::Primary);
        self.following.show_upstream(&mut self.core);
        self.followers.begin_history(&mut self.core);
        self.accept_unapplied();
        self.encode_effects();
        self.core.fx.reset_stream();
        self.resume_log();
        self.show_role();
        self.retry_parked();
        true
    }

    /// Deletes all keys and definitions.
    pub(super) fn empty_data(&mut self) {
        self.following.clear_own_keys();
        self.core.engine.flush(None);
        self.core.engine.catalog.clear_all();
        self.scripts.forget_functions();
        self.after_effects();
    }

    pub(super) fn unblock_for_replica(&mut self) {
        if self.core.settings.mode == NodeMode::Cluster {
            // Unblock only the clients in `WAIT` or `WAITAOF`. Those blocked on a key are
            // redirected when the next routing table arrives.
            return self
                .listeners
                .waiting
                .unblock_writers(&mut self.core, UNBLOCKED);
        }
        let Some(up) = self.following.primary() else {
            return;
        };
        let mut redirect = Vec::new();
        write::error(
            &mut redirect,
            format!("REDIRECT {}:{}", up.host, up.port).as_bytes(),
        );
        self.listeners
            .waiting
            .unblock_by_new_role(&mut self.core, UNBLOCKED, &redirect);
    }

    /// Asks the control thread to connect to the primary, unless this node is still loading its own
    /// files.
    pub(super) fn begin_link(&mut self) {
        if self.persist.is_loading() {
            return;
        }
        self.following.begin_link(&mut self.core);
    }

    /// Drops the connection to the primary and reconnects. Returns `false` if there was none.
    pub(crate) fn renew_link(&mut self) -> bool {
        let Some(was_up) = self.following.end_link(&mut self.core) else {
            return false;
        };
        self.begin_link();
        was_up
    }

    /// Makes the primary's RDB file the base of the append-only file, if the configuration allows
    /// it.
    fn logs_with_file(&mut self, file: &Path) -> bool {
        if !self.core.config.has_append_only_file() || !self.core.config.yes("aof-use-rdb-preamble")
        {
            return false;
        }
        let started = self.start_log_with_file(file);
        if let Err(e) = &started {
            tracing::warn!("Cannot reuse the primary's RDB file as the AOF base file: {e}");
        }
        started.is_ok()
    }

    /// Applies the `replicaof` directive at startup.
    pub fn follow_as_configured(&mut self) {
        let place = self.core.config.get("replicaof").to_owned();
        if let Some((host, port)) = place.split_once(' ')
            && let Ok(port) = port.parse()
        {
            self.replica_of(host.to_owned(), port);
        }
    }

    /// Periodic replication work, run several times per second.
    pub(crate) fn following_cron(&mut self) {
        self.handover_cron();
        self.takeover_cron();
        if self.following.has_primary() {
            self.begin_link();
            if self.following.expire_own_keys(&mut self.core) {
                self.after_effects();
            }
        } else {
            self.following.forget_own_keys(&self.core);
        }
    }

    /// Returns the connection parameters for `link`, or `None` if the link is obsolete.
    pub fn plan_link(&mut self, link: u64) -> Option<LinkPlan> {
        if !self.core.may_go_on() {
            return None;
        }
        let temporary = self.persist.temporary_rdb(&self.core);
        let request = load_request(&self.core);
        // A node has a replication offset only if it has had replicas or has been one.
        let stream = self
            .followers
            .is_active()
            .then(|| self.followers.stream_id(&self.core).to_owned());
        self.following
            .plan_link(&mut self.core, link, stream, temporary, request)
    }

    /// Handles the primary's refusal to synchronize. If it was the target of a `FAILOVER`, the
    /// failover is aborted.
    pub fn on_refused(&mut self, link: u64) {
        if self.following.link(link).is_some_and(|up| up.takes_over) {
            self.abort_handover("Failover target rejected psync request");
        }
    }

    /// Returns whether the local data still matches the replication ID and offset that this node
    /// sent in `PSYNC`.
    ///
    /// It may not, because an RDB file from an earlier connection may have been loaded since. That
    /// file may even come from a different server that had the same address.
    fn has_what_was_asked_for(&mut self, link: u64) -> bool {
        self.give_up_sync();
        let here = (
            self.followers.stream_id(&self.core).to_owned(),
            self.core.shard.journal.position().0 as i64 + 1,
        );
        let asked = self.following.take_asked(link);
        asked.is_none_or(|asked| self.followers.is_active() && asked == here)
    }

    /// Handles a partial resync (`+CONTINUE`). `id` is the primary's replication id, if it sent
    /// one.
    pub fn continue_stream(&mut self, link: u64, id: Option<String>) -> bool {
        let is_wanted = self.following.link(link).is_some();
        if is_wanted && !self.core.settings.mode.is_durable() && !self.has_what_was_asked_for(link)
        {
            tracing::info!("The data was replaced after the PSYNC request. Repeating the request");
            // Return the link to the `Connect` stage, in which it accepts no data and repeats
            // `PSYNC`.
            return self.following.note_link(&self.core, link, Stage::Connect);
        }
        if !self.following.note_link(&self.core, link, Stage::Connected) {
            return false;
        }
        self.following.note_continued(link);
        self.on_handed_over();
        if self.core.settings.mode.is_durable() {
            self.following.resume_logged(id);
            return true;
        }
        if let Some(id) = id.filter(|id| id != self.followers.id()) {
            tracing::info!("Primary replication ID changed to {id}");
            self.followers.rename_stream(&mut self.core, id);
        }
        // Restart the append-only file if it is stopped. That is the case if an earlier full sync
        // stopped it and then failed.
        self.resume_log();
        true
    }

    /// Starts a full sync, after which the stream resumes at `start`. Returns the counter for the
    /// received bytes, or `None` if the file is not wanted.
    pub fn begin_sync(
        &mut self,
        link: u64,
        total: Option<u64>,
        start: &StreamStart,
    ) -> Option<FileCount> {
        self.following.link(link)?;
        let is_unrelated = start.id != self.followers.stream_id(&self.core);
        if self.following.is_target_behind(&self.core, start.offset) {
            self.abort_handover(
                "The target has restarted and lacks writes. Make it a replica of this server",
            );
            return None;
        }
        let count = self
            .following
            .begin_sync(&self.core, link, total, is_unrelated)?;
        self.on_handed_over();
        Some(count)
    }

    /// Aborts a full sync because the stream that follows the RDB file is no longer available.
    pub fn abandon_sync(&mut self, link: u64) {
        if self.following.link(link).is_some() {
            self.fail_sync();
        }
    }

    /// Called before the primary's RDB file is renamed to this node's own RDB file name. Returns
    /// whether the file is still wanted.
    ///
    /// Cancels any background save, and blocks further saves until the file is loaded. A save would
    /// overwrite the file, and its data would then be mistaken for the primary's.
    pub fn make_way_for_sync(&mut self, link: u64) -> bool {
        let is_own_name = !self.core.settings.mode.is_durable();
        if !self.following.note_named(link, is_own_name) {
            return false;
        }
        if is_own_name {
            self.persist
                .cancel_background_save(&mut self.core, &mut self.aof);
            self.persist.note_next_file();
        }
        true
    }

    /// Starts loading the primary's RDB file. The outcome is reported through `load.done`.
    pub fn load_sync(&mut self, link: u64, input: Box<dyn RdbIn>, mut load: SyncLoad) {
        if !self.following.note_named(link, false) {
            return load.tell(SyncEnd::GivenUp, None);
        }
        // Abort any load from an earlier, lost connection.
        self.give_up_sync();
        self.persist
            .cancel_background_save(&mut self.core, &mut self.aof);
        // This node's own replicas need a full sync too.
        self.followers.drop_followers(&mut self.core);
        if load.beside {
            // Keep serving the old data during the load only if it is from the same replication
            // history.
            let serves = load.start.id == self.followers.stream_id(&self.core);
            load.set_engine(self.core.new_engine(), serves);
        }
        tracing::info!("PRIMARY <-> REPLICA sync: Loading DB in memory");
        self.stop_log();
        self.persist.begin_loading(
            &self.core,
            &self.aof,
            Some(input),
            Purpose::Sync(Box::new(load)),
        );
    }

    /// Discards the data and the replication backlog, once the primary's RDB file has proved
    /// readable.
    pub(crate) fn empty_for_sync(&mut self) {
        tracing::info!("PRIMARY <-> REPLICA sync: Flushing old data");
        self.end_stream();
        self.empty_data();
    }

    /// Finishes a full sync, after which the data matches the primary at `start`. `kept` is the
    /// path of the primary's RDB file, if this node keeps it.
    pub(crate) fn on_synced(&mut self, start: StreamStart, db: Option<u16>, kept: Option<&Path>) {
        self.followers.adopt_stream(&mut self.core, start);
        self.following.note_synced(&self.core, db);
        tracing::info!("PRIMARY <-> REPLICA sync: Finished with success");
        let is_base = kept.is_some_and(|file| self.logs_with_file(file));
        if !is_base {
            self.resume_log();
        }
        let own_file = self.core.config.path(self.core.config.get("dbfilename"));
        if is_base || kept != Some(own_file.as_path()) {
            // The local RDB file is stale or missing. Mark the data as dirty, so that a `save`
            // point writes a new one even without further changes.
            self.core.fx.add_dirty(1);
        } else {
            self.aof.note_saved(&self.core, &self.persist);
            if self.following.primary().is_some_and(Upstream::is_redis) {
                // Save again, because `rdb-version-check` may reject a Redis file at startup.
                self.persist.schedule();
            }
        }
        // Blocked clients may find their keys in the new data.
        self.listeners
            .waiting
            .signal_exchanged(&mut self.core, &[None]);
        self.after_effects();
        self.retry_parked();
    }
}
