//! Starts and stops replication from a primary, and handles full synchronization.

use super::failed_writes::accept_unapplied;
use super::link::begin_link;
use super::logged_sync::{follow_by_log, lead_by_log};
use super::{FileCount, PrimaryConn, Stage};
use crate::core::files::RdbIn;
use crate::executor::Executor;
use crate::persistence::rdb::aux_fields::{StreamStart, take_open_slots};
use crate::persistence::rdb::load::{Loading, Purpose, SyncEnd, SyncLoad};
use crate::replication::failover::{
    abort_handover, handover_cron, on_failover_accepted, takeover_cron,
};
use crate::replication::role::show_role;
use crate::{migration, persistence};
use holdfast_config::NodeMode;
use holdfast_resp::write;
use holdfast_shard::origin::Reached;
use std::path::Path;

/// Error sent to blocked clients when this node becomes a replica.
const UNBLOCKED: &[u8] =
    b"-UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)\r\n";

impl Executor {
    /// Applies the `replicaof` directive at startup.
    pub fn follow_as_configured(&mut self) {
        let place = self.core.config.get("replicaof").to_owned();
        if let Some((host, port)) = place.split_once(' ')
            && let Ok(port) = port.parse()
        {
            replica_of(self, host.to_owned(), port);
        }
    }
}

/// Handles `REPLICAOF host port`. The local data is replaced by the primary's once the link is
/// established.
pub(crate) fn replica_of(ex: &mut Executor, host: String, port: u16) {
    if ex.core.settings.mode.is_durable() {
        return follow_by_log(ex, host, port, true);
    }

    ex.core.expect_flushed();
    abort_sync(ex);
    let selected = ex.replicas.selected_before;
    ex.upstream.set_primary(&mut ex.core, host, port, selected);
    match ex.core.fx.is_empty() {
        // Write a `SELECT` to the append-only file, because the primary's stream may have
        // selected its database before this node started.
        true => persistence::select_in_aof(ex),
        // The current transaction has already written and is logged as a whole, so no `SELECT`
        // can be inserted now.
        false => ex.core.fx.reset_stream(),
    }
    if !ex.upstream.is_failing_over() {
        unblock_for_replica(ex);
    }
    show_role(ex);
    migration::leave_plain_jobs(ex);
    begin_link(ex);
}

/// Handles `REPLICAOF NO ONE`. The node keeps its data and accepts writes. Returns whether it
/// was a replica.
pub(crate) fn replica_of_no_one(ex: &mut Executor) -> bool {
    if ex.core.settings.mode.is_durable() {
        return lead_by_log(ex);
    }
    if !ex.core.role().has_primary() {
        return false;
    }
    // Client writes on a replica must not enter the new replication stream.
    ex.core.expect_flushed();
    abort_sync(ex);
    ex.upstream.unlink(&mut ex.core);
    ex.upstream.show_upstream(&mut ex.core);
    ex.replicas.begin_history(&mut ex.core);
    accept_unapplied(ex);
    ex.core.fx.reset_stream();
    persistence::resume_aof(ex);
    show_role(ex);
    ex.core.reroute_parked();
    true
}

/// Deletes all keys and definitions.
pub(crate) fn empty_data(ex: &mut Executor) {
    ex.upstream.own_keys = Default::default();
    ex.core.engine.flush(None);
    ex.core.engine.catalog.clear_all();
    ex.scripts.forget_functions();
    ex.after_effects();
}

pub(crate) fn unblock_for_replica(ex: &mut Executor) {
    if ex.core.settings.mode == NodeMode::Cluster {
        // Unblock only the clients in `WAIT` or `WAITAOF`. Those blocked on a key are
        // redirected when the next routing table arrives.
        return ex.blocked.unblock_writers(&mut ex.core, UNBLOCKED);
    }
    let Some(up) = ex.upstream.primary() else {
        return;
    };
    let mut redirect = Vec::new();
    let text = format!("REDIRECT {}:{}", up.host, up.port);
    write::error(&mut redirect, text.as_bytes());
    (ex.blocked).unblock_by_new_role(&mut ex.core, UNBLOCKED, &redirect);
}

/// Makes the primary's RDB file the base of the append-only file, if the configuration allows
/// it.
fn adopt_as_aof_base(ex: &mut Executor, file: &Path) -> bool {
    if !ex.core.config.has_append_only_file() || !ex.core.config.yes("aof-use-rdb-preamble") {
        return false;
    }
    let started = persistence::start_aof_with_file(ex, file);
    if let Err(e) = &started {
        tracing::warn!("Cannot reuse the primary's RDB file as the AOF base file: {e}");
    }
    started.is_ok()
}

/// Periodic replication work, run several times per second.
pub(crate) fn replica_cron(ex: &mut Executor) {
    handover_cron(ex);
    takeover_cron(ex);
    if ex.core.role().has_primary() {
        begin_link(ex);
        if ex.upstream.expire_own_keys(&mut ex.core) {
            ex.after_effects();
        }
    } else {
        ex.upstream.forget_own_keys(&ex.core);
    }
}

/// Handles the primary's refusal to synchronize. If it was the target of a `FAILOVER`, the
/// failover is aborted.
pub(crate) fn on_refused(ex: &mut Executor, link: u64) {
    if ex.upstream.link(link).is_some_and(|up| up.takes_over) {
        abort_handover(ex, "Failover target rejected psync request");
    }
}

/// Returns whether the local data still matches the replication ID and offset that this node
/// sent in `PSYNC`.
///
/// It may not, because an RDB file from an earlier connection may have been loaded since. That
/// file may even come from a different server that had the same address.
fn has_what_was_asked_for(ex: &mut Executor, link: u64) -> bool {
    abort_sync(ex);
    let here = (
        ex.replicas.stream_id(&ex.core).to_owned(),
        ex.core.shard.journal.position().0 as i64 + 1,
    );
    let asked = ex.upstream.linked(link).and_then(|up| up.asked.take());
    asked.is_none_or(|asked| ex.replicas.is_active() && asked == here)
}

/// Handles a partial resync (`+CONTINUE`). `id` is the primary's replication id, if it sent
/// one.
pub(crate) fn continue_stream(ex: &mut Executor, link: u64, id: Option<String>) -> bool {
    let is_wanted = ex.upstream.link(link).is_some();
    if is_wanted && !ex.core.settings.mode.is_durable() && !has_what_was_asked_for(ex, link) {
        tracing::info!("The data was replaced after the PSYNC request. Repeating the request");
        // Return the link to the `Connect` stage, in which it accepts no data and repeats
        // `PSYNC`.
        return ex.upstream.note_link(&ex.core, link, Stage::Connect);
    }
    if !ex.upstream.note_link(&ex.core, link, Stage::Connected) {
        return false;
    }
    if let Some(up) = ex.upstream.linked(link) {
        (up.down_since_ms, up.takes_over, up.is_unrelated) = (None, false, false);
    }
    on_failover_accepted(ex);
    if ex.core.settings.mode.is_durable() {
        if let (Some(up), Some(id)) = (ex.upstream.linked(link), id)
            && let Reached::Place { stream, .. } = &mut up.reached
            && *stream != id
        {
            tracing::info!("Primary replication ID changed to {id}");
            *stream = id;
        }
        return true;
    }
    if let Some(id) = id.filter(|id| id != ex.replicas.id()) {
        tracing::info!("Primary replication ID changed to {id}");
        ex.replicas.rename_stream(&mut ex.core, id);
    }
    // Restart the append-only file if it is stopped. That is the case if an earlier full sync
    // stopped it and then failed.
    persistence::resume_aof(ex);
    true
}

/// Starts a full sync, after which the stream resumes at `start`. Returns the counter for the
/// received bytes, or `None` if the file is not wanted.
pub(crate) fn begin_sync(
    ex: &mut Executor,
    link: u64,
    total: Option<u64>,
    start: &StreamStart,
) -> Option<FileCount> {
    ex.upstream.link(link)?;
    let is_unrelated = start.id != ex.replicas.stream_id(&ex.core);
    if ex.upstream.is_target_behind(&ex.core, start.offset) {
        let reason = "The target has restarted and lacks writes. Make it a replica of this server";
        abort_handover(ex, reason);
        return None;
    }
    let up = ex.upstream.linked(link)?;
    (up.stage, up.last_input_ms) = (Stage::Sync, ex.core.now.mono_ms());
    (up.total, up.received) = (total, Default::default());
    (up.takes_over, up.is_unrelated) = (false, is_unrelated);
    let (file, all) = (up.received.clone(), ex.core.stats.files_in.clone());
    on_failover_accepted(ex);
    Some(FileCount { file, all })
}

/// Aborts a full sync because the stream that follows the RDB file is no longer available.
pub(crate) fn abandon_sync(ex: &mut Executor, link: u64) {
    if ex.upstream.link(link).is_some() {
        fail_sync(ex);
    }
}

/// Called before the primary's RDB file is renamed to this node's own RDB file name. Returns
/// whether the file is still wanted.
///
/// Cancels any background save, and blocks further saves until the file is loaded. A save would
/// overwrite the file, and its data would then be mistaken for the primary's.
pub(crate) fn make_way_for_sync(ex: &mut Executor, link: u64) -> bool {
    let Some(up) = ex.upstream.linked(link) else {
        return false;
    };
    up.is_named = !ex.core.settings.mode.is_durable();
    if up.is_named {
        ex.persist.cancel_background_save(&mut ex.core, &mut ex.aof);
        ex.persist.note_next_file();
    }
    true
}

/// Starts loading the primary's RDB file. The outcome is reported through `load.done`.
pub(crate) fn load_sync(ex: &mut Executor, link: u64, input: Box<dyn RdbIn>, mut load: SyncLoad) {
    let Some(up) = ex.upstream.linked(link) else {
        return load.tell(SyncEnd::GivenUp, None);
    };
    up.is_named = false;
    // Abort any load from an earlier, lost connection.
    abort_sync(ex);
    ex.persist.cancel_background_save(&mut ex.core, &mut ex.aof);
    // This node's own replicas need a full sync too.
    ex.replicas.drop_replicas(&mut ex.core);
    if load.is_separate {
        // Keep serving the old data during the load only if it is from the same replication
        // history.
        load.serves = load.start.id == ex.replicas.stream_id(&ex.core);
        load.engine = Some(ex.core.new_engine());
    }
    tracing::info!("PRIMARY <-> REPLICA sync: Loading DB in memory");
    persistence::stop_aof(ex);
    let purpose = Purpose::Sync(Box::new(load));
    (ex.persist).begin_loading(&ex.core, &ex.aof, Some(input), purpose);
}

/// Discards the data and the replication backlog, once the primary's RDB file has proved
/// readable.
pub(crate) fn empty_for_sync(ex: &mut Executor) {
    tracing::info!("PRIMARY <-> REPLICA sync: Flushing old data");
    ex.end_stream();
    empty_data(ex);
}

/// Finishes a full sync, after which the data matches the primary at `start`. `kept` is the
/// path of the primary's RDB file, if this node keeps it.
pub(crate) fn on_synced(
    ex: &mut Executor,
    start: StreamStart,
    db: Option<u16>,
    kept: Option<&Path>,
) {
    ex.replicas.adopt_stream(&mut ex.core, start);
    // All keys now belong to the primary, even if the dataset was not flushed for the load.
    ex.upstream.own_keys = Default::default();
    if let Some(up) = ex.upstream.primary_conn.as_deref_mut() {
        up.on_file_loaded();
        (up.last_input_ms, up.takes_over) = (ex.core.now.mono_ms(), false);
        up.stream = Default::default();
        up.stream.db = db.unwrap_or(0);
    }
    ex.upstream.note_primary_activity();
    tracing::info!("PRIMARY <-> REPLICA sync: Finished with success");
    let is_base = kept.is_some_and(|file| adopt_as_aof_base(ex, file));
    if !is_base {
        persistence::resume_aof(ex);
    }
    let own_file = ex.core.config.path(ex.core.config.get("dbfilename"));
    if is_base || kept != Some(own_file.as_path()) {
        // The local RDB file is stale or missing. Mark the data as dirty, so that a `save`
        // point writes a new one even without further changes.
        ex.core.fx.add_dirty(1);
    } else {
        ex.aof.note_saved(&ex.core, &ex.persist);
        if ex.upstream.primary().is_some_and(PrimaryConn::is_redis) {
            // Save again, because `rdb-version-check` may reject a Redis file at startup.
            ex.persist.schedule();
        }
    }
    // Blocked clients may find their keys in the new data.
    ex.blocked.signal_exchanged(&mut ex.core, &[None]);
    ex.after_effects();
    ex.core.reroute_parked();
}

/// Aborts the load of a primary's RDB file, if one is in progress.
fn abort_sync(ex: &mut Executor) {
    let Some(mut load) = ex.persist.take_sync_load(&ex.core, &ex.aof) else {
        return;
    };
    if load.replaces {
        empty_data(ex);
    }
    let separate = load.engine.take();
    load.tell(SyncEnd::GivenUp, separate);
}

/// Like [`abort_sync`], but also logs the failure.
pub(crate) fn fail_sync(ex: &mut Executor) {
    if let Some(load) = ex.persist.loading().and_then(Loading::sync_load) {
        load.warn_of_failure();
        abort_sync(ex);
    }
}

pub(crate) fn end_sync(ex: &mut Executor, mut load: SyncLoad, succeeded: bool) {
    let separate = load.engine.take();
    if !succeeded {
        load.warn_of_failure();
        let reason = load.failure.as_deref().unwrap_or("see the server log");
        ex.upstream.note_load_failure(reason);
        if load.replaces {
            tracing::info!("PRIMARY <-> REPLICA sync: Discarding the half-loaded data");
            empty_data(ex);
        }
        return load.tell(SyncEnd::Failed, separate);
    }
    ex.persist.log_loaded();
    let old = separate.map(|engine| {
        tracing::info!("PRIMARY <-> REPLICA sync: Swapping active DB with loaded DB");
        let old = ex.replace_engine(engine);
        ex.migrate.hide_imports_again(&mut ex.core);
        old
    });
    take_open_slots(&mut ex.core, &load.open_slots);
    ex.upstream.set_unapplied(load.unapplied);
    on_synced(ex, load.start.clone(), load.db, load.kept.as_deref());
    ex.core.warn_of_unseen_database();
    load.tell(SyncEnd::Loaded, old);
}
