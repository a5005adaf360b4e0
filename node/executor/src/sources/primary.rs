//! This node begins or ceases to follow a primary, and takes its file.

use crate::core::files::RdbIn;
use crate::executor::Executor;
use crate::following::{FileCount, LinkPlan, Stage, StreamStart, Upstream};
use crate::persist::load::{Purpose, SyncEnd, SyncLoad, load_request};
use holdfast_config::NodeMode;
use holdfast_ids::ShardRole;
use holdfast_resp::write;
use std::path::Path;

/// What a blocked client is told whose node becomes a replica.
const UNBLOCKED: &[u8] =
    b"-UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)\r\n";

impl Executor {
    /// `REPLICAOF host port`: this node gives up its data for those of the primary, as soon as it has reached that.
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
            // The stream may have selected its database before this node was started.
            true => self.select_in_log(),
            // A transaction under way has written something, and is logged as a whole.
            false => self.core.fx.reset_stream(),
        }
        if !self.following.hands_over() {
            self.unblock_for_replica();
        }
        self.show_role();
        self.leave_plain_jobs();
        self.begin_link();
    }

    /// `REPLICAOF NO ONE`: the data stay, and this node takes writes. Returns whether it was a replica.
    pub(crate) fn replica_of_nobody(&mut self) -> bool {
        if self.core.settings.mode.is_durable() {
            return self.lead_by_log();
        }
        if !self.following.has_primary() {
            return false;
        }
        // What clients have written on the replica is no part of any stream.
        self.flush_effects();
        self.give_up_sync();
        self.following.drop_primary(&mut self.core);
        self.core
            .shard
            .leadership
            .set_without_log(ShardRole::Primary);
        self.following.show_upstream(&mut self.core);
        self.followers.begin_history(&mut self.core);
        self.encode_effects();
        self.core.fx.reset_stream();
        self.resume_log();
        self.show_role();
        self.retry_parked();
        true
    }

    /// All keys and definitions go.
    pub(super) fn empty_data(&mut self) {
        self.following.clear_own_keys();
        self.core.engine.flush(None);
        self.core.engine.catalog.clear_all();
        self.scripts.forget_functions();
        self.after_effects();
    }

    pub(super) fn unblock_for_replica(&mut self) {
        if self.core.settings.mode == NodeMode::Cluster {
            // Who waits for a key is sent to its primary with the next routing table.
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

    /// Has the control thread make the link. Not before this node's own files are loaded.
    pub(super) fn begin_link(&mut self) {
        if self.persist.is_loading() {
            return;
        }
        self.following.begin_link(&mut self.core);
    }

    /// Gives up the connection to the primary, for another one. `false`: there is none.
    pub(crate) fn renew_link(&mut self) -> bool {
        let Some(was_up) = self.following.end_link(&mut self.core) else {
            return false;
        };
        self.begin_link();
        was_up
    }

    /// Makes the primary's file the base of the append-only file, if that is wanted.
    fn logs_with_file(&mut self, file: &Path) -> bool {
        if !self.core.config.has_append_only_file() || !self.core.config.yes("aof-use-rdb-preamble")
        {
            return false;
        }
        let started = self.start_log_with_file(file);
        if let Err(e) = &started {
            tracing::warn!("The primary's file cannot become the AOF base file: {e}");
        }
        started.is_ok()
    }

    /// `replicaof` of the configuration, when the process starts.
    pub fn follow_as_configured(&mut self) {
        let place = self.core.config.get("replicaof").to_owned();
        if let Some((host, port)) = place.split_once(' ')
            && let Ok(port) = port.parse()
        {
            self.replica_of(host.to_owned(), port);
        }
    }

    /// What is due some times a second.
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

    /// What a link is to connect to now. `None`: it is wanted no more.
    pub fn plan_link(&mut self, link: u64) -> Option<LinkPlan> {
        if !self.core.may_go_on() {
            return None;
        }
        let temporary = self.persist.temporary_rdb(&self.core);
        let request = load_request(&self.core);
        // Only what has had followers, or was one itself, knows how far it is.
        let stream = self
            .followers
            .is_active()
            .then(|| self.followers.stream_id(&self.core).to_owned());
        self.following
            .plan_link(&mut self.core, link, stream, temporary, request)
    }

    /// The primary does not let this node synchronize now. If it was to take over, this node stays what it was.
    pub fn on_refused(&mut self, link: u64) {
        if self.following.link(link).is_some_and(|up| up.takes_over) {
            self.abort_handover("Failover target rejected psync request");
        }
    }

    /// Whether the primary goes on behind the data that are here. A file that came on an earlier
    /// connection may have taken their place since it was asked, or be about to. It may be another
    /// server's, which had the same address.
    fn has_what_was_asked_for(&mut self, link: u64) -> bool {
        self.give_up_sync();
        let here = (
            self.followers.stream_id(&self.core).to_owned(),
            self.core.shard.journal.position().0 as i64 + 1,
        );
        let asked = self.following.take_asked(link);
        asked.is_none_or(|asked| self.followers.is_active() && asked == here)
    }

    /// The primary goes on where this node is. `id`: the stream's name, if it has another one now.
    pub fn continue_stream(&mut self, link: u64, id: Option<String>) -> bool {
        let is_wanted = self.following.link(link).is_some();
        if is_wanted && !self.core.settings.mode.is_durable() && !self.has_what_was_asked_for(link)
        {
            tracing::info!("The data were replaced since the primary was asked. Asking it again");
            // Without the stage the link takes nothing, and asks anew.
            return self.following.note_link(&self.core, link, Stage::Connect);
        }
        if !self.following.note_link(&self.core, link, Stage::Connected) {
            return false;
        }
        self.following.note_continued(link);
        self.on_handed_over();
        if self.core.settings.mode.is_durable() {
            self.following.go_on_logged(id);
            return true;
        }
        if let Some(id) = id.filter(|id| id != self.followers.id()) {
            tracing::info!("Primary replication ID changed to {id}");
            self.followers.rename_stream(&mut self.core, id);
        }
        // It rests since another primary's file was to be loaded, if that has failed.
        self.resume_log();
        true
    }

    /// The primary's file is about to come, behind which its stream goes on at `start`. Returns
    /// where to count its bytes. `None`: the file is not wanted.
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
                "The target has started anew, and lacks writes. Have it follow this server",
            );
            return None;
        }
        let count = self
            .following
            .begin_sync(&self.core, link, total, is_unrelated)?;
        self.on_handed_over();
        Some(count)
    }

    /// What was to come behind the primary's file cannot be had any more. So the file is of no use.
    pub fn abandon_sync(&mut self, link: u64) {
        if self.following.link(link).is_some() {
            self.fail_sync();
        }
    }

    /// The primary's file is about to get its name. What this node was writing under it is worth
    /// nothing now. Nothing else is saved there until the file is loaded: it would be taken for the
    /// primary's. Returns whether the file is still wanted.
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

    /// Loads the primary's file, from where the stream goes on then. Whoever gave it hears by `load.done` what became of it.
    pub fn load_sync(&mut self, link: u64, input: Box<dyn RdbIn>, mut load: SyncLoad) {
        if !self.following.note_named(link, false) {
            return load.tell(SyncEnd::GivenUp, None);
        }
        // That of an earlier connection, which has been lost since.
        self.give_up_sync();
        self.persist
            .cancel_background_save(&mut self.core, &mut self.aof);
        // They have to begin anew as well.
        self.followers.drop_followers(&mut self.core);
        if load.beside {
            // Another history's data would be no answer for those who ask this node.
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

    /// The primary's file can be read, and is loaded in place of the data that are there. These go, and with them all that
    /// others could go on with.
    pub(crate) fn empty_for_sync(&mut self) {
        tracing::info!("PRIMARY <-> REPLICA sync: Flushing old data");
        self.end_stream();
        self.empty_data();
    }

    /// The data are those of the primary, as far as `start` says. `kept`: where its file is, if
    /// this node keeps it as its own.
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
            // A start would find older data there, or none. A `save` point writes another file,
            // though nothing may change any more.
            self.core.fx.add_dirty(1);
        } else {
            self.aof.note_saved(&self.core, &self.persist);
            if self.following.primary().is_some_and(Upstream::is_redis) {
                // A start may refuse the version of that file (`rdb-version-check`).
                self.persist.schedule();
            }
        }
        // Those who wait for keys may find them in the new data.
        self.listeners
            .waiting
            .signal_exchanged(&mut self.core, &[None]);
        self.after_effects();
        self.retry_parked();
    }
}
