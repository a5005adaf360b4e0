//! Persistence under `durability async`: writes `dump.rdb` without forking or blocking.
//!
//! The executor takes a snapshot of the engine in steps between turns ([`rdb::save`]) and produces
//! drafts: chunks of the file that are not yet compressed. An [`RdbOut`] provided by the
//! [`Host`](crate::core::host::Host) compresses, checksums, writes and syncs them. At startup and
//! for `DEBUG RELOAD`, an [`RdbIn`] reads and decodes the file, and the executor only inserts the
//! keys ([`rdb::load`]).
//!
//! The rewrites of the append-only file ([`aof`]) and the transfers to replicas use the same
//! snapshots. Under `durability quorum` the data is persisted by the shard's log instead.

pub mod aof;
pub(crate) mod command_stream;
pub(crate) mod commands;
pub(crate) mod huge_values;
mod pace;
pub(crate) mod pressure;
pub mod rdb;
mod rescue;
mod snapshots;

#[cfg(test)]
pub(crate) use aof::lifecycle::begin_logging;
pub(crate) use aof::lifecycle::{
    aof_acks, aof_cron, close_aof, log_unapplied, open_aof, resume_aof, select_in_aof,
    start_aof_with_file, stop_aof, take_aof_settings, waits_for_disk, write_first_base,
};
pub(crate) use huge_values::{give_huge_values, gives_huge_values, waits_for_snapshot};
pub(crate) use rescue::rescue_data;
#[cfg(test)]
pub(crate) use snapshots::begin_background_save;
pub(crate) use snapshots::{
    abort_slower_snapshots, abort_snapshots, backup_refusal, begin_snapshot, persistence_cron,
    persistence_deadline_ms, persistence_on_flushall, save_now,
};

pub use crate::core::engine::{LoggedCodec, dump_codec};
pub use crate::core::files::{
    Databases, Failure, Framing, GraphsIn, GraphsOut, LoadRequest, Loaded, LogIn, LogOut, RdbIn,
    RdbOut, SaveRequest, SyncPolicy,
};
pub use holdfast_store::flatten::Flattener;

use crate::core::Core;
use crate::mailbox::DeferredToken;
use crate::persistence::rdb::aux_fields::StreamStart;
use crate::persistence::rdb::load::Loading;
use crate::persistence::rdb::save::Saving;
use crate::texts::{LOADING, NOT_LOGGED, NOT_SAVED};
use aof::AppendOnly;
use holdfast_config::Config;
use holdfast_engine::{Command, Engine, Flags};
use holdfast_resp::write;

/// Why snapshots are aborted when a member of a shard installs the shard's snapshot.
pub(crate) const DATA_REPLACED: &str =
    "this node's data was replaced with a snapshot from its shard";

/// Statistics about saves and loads, as reported to clients.
#[derive(Debug, Default)]
pub(crate) struct Figures {
    /// Unix time of the last successful save.
    pub last_save_s: u64,
    pub last_ok: bool,
    /// Whether the last background save has failed for lack of memory, which deletions can cure.
    pub lacked_memory: bool,
    /// Duration of the last background save.
    pub last_took_s: Option<u64>,
    pub saves: u64,
    /// Number of snapshots started for files of any kind, the equivalent of Valkey's fork count.
    pub snapshots: u64,
    /// Bytes of keys that the last background save had to serialize ahead of its scan, because
    /// clients were about to overwrite them.
    pub last_early_bytes: u64,
    pub keys_loaded: u64,
    pub keys_expired: u64,
}

/// The state of persistence. Create it with [`Persistence::new`].
#[derive(Default)]
pub struct Persistence {
    /// Whether this node keeps an RDB file at all.
    enabled: bool,
    loading: Option<Loading>,
    saving: Option<Saving>,
    /// The client whose `SAVE` waits for `saving`.
    client: Option<DeferredToken>,
    /// The replies to `SAVE` that are due at the end of the turn.
    replies: Vec<(DeferredToken, Vec<u8>)>,
    /// Whether a `BGSAVE` was requested when it could not start.
    scheduled: bool,
    /// The change count covered by the last saved file.
    saved_changes: u64,
    /// Unix time of the last save attempt.
    last_try_s: u64,
    figures: Figures,
    empty_keys: u64,
    /// Number of hashes skipped during the load because all their fields had expired.
    hashes_expired: u64,
    /// The `save` points, as (seconds, changes).
    points: Vec<(u64, u64)>,
    /// Whether commands need persistence checks, because a file is loading or writes are refused.
    restricts: bool,
    flushall: Option<&'static Command>,
    /// Whether `FLUSHALL` was executed inside a transaction during this event loop iteration, so
    /// that the save that follows it is still due.
    was_flushed: bool,
    /// The fatal error for which the process must exit.
    fatal: Option<&'static str>,
    /// The replication ID, offset and selected database recorded in the file loaded at startup.
    history: (Option<String>, Option<u64>, u16),
    files: u64,
}

impl Persistence {
    /// Creates the state of a node that has not saved or loaded anything yet.
    pub(crate) fn new() -> Persistence {
        let mut persist = Persistence::default();
        (persist.figures.last_ok, persist.flushall) = (true, Engine::command(b"flushall"));
        persist
    }

    /// Reads the `save` points from the configuration.
    pub(crate) fn configure(&mut self, config: &Config) {
        let words = config.get("save").split_whitespace();
        let numbers: Vec<u64> = words.filter_map(|n| n.parse().ok()).collect();
        let (pairs, _) = numbers.as_chunks::<2>();
        self.points = pairs.iter().map(|[s, c]| (*s, *c)).collect();
    }

    /// Enables the RDB file for this node.
    pub(crate) fn enable(&mut self) {
        self.enabled = true;
    }

    /// Records the Unix time of startup, which counts as a save as in Valkey.
    pub(crate) fn note_start(&mut self, now_s: u64) {
        self.figures.last_save_s = now_s;
    }

    /// Whether this node keeps an RDB file at all.
    pub(crate) fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Whether any `save` points are configured.
    pub(crate) fn has_points(&self) -> bool {
        !self.points.is_empty()
    }

    /// Returns the load in progress, if any.
    pub(crate) fn loading(&self) -> Option<&Loading> {
        self.loading.as_ref()
    }

    /// Returns the save in progress, if any.
    pub(crate) fn saving(&self) -> Option<&Saving> {
        self.saving.as_ref()
    }

    pub(crate) fn figures(&self) -> &Figures {
        &self.figures
    }

    /// Queues the reply for the client that waits for the background save, if one still does.
    fn answer_client(&mut self, outcome: Result<(), &str>) {
        let Some(client) = self.client.take() else {
            return;
        };
        let mut reply = Vec::new();
        match outcome {
            Ok(()) => write::ok(&mut reply),
            Err(why) => write::error(&mut reply, format!("ERR Saving failed: {why}").as_bytes()),
        }
        self.replies.push((client, reply));
    }

    /// Takes a reply to `SAVE` that is due.
    pub(crate) fn take_reply(&mut self) -> Option<(DeferredToken, Vec<u8>)> {
        self.replies.pop()
    }

    /// Schedules a save to start as soon as possible.
    pub(crate) fn schedule(&mut self) {
        self.scheduled = true;
    }

    /// Cancels a scheduled save and returns whether there was one.
    pub(crate) fn unschedule(&mut self) -> bool {
        std::mem::take(&mut self.scheduled)
    }

    /// Whether commands must be checked by `Persistence::persistence_forbids`.
    #[inline]
    pub(crate) fn restricts(&self) -> bool {
        self.restricts
    }

    /// Whether this is `FLUSHALL`.
    #[inline]
    pub(crate) fn is_flushall(&self, command: &'static Command) -> bool {
        self.flushall.is_some_and(|it| std::ptr::eq(it, command))
    }

    /// Records that `FLUSHALL` was executed in a transaction that is still running.
    pub(crate) fn note_flushed(&mut self) {
        self.was_flushed = true;
    }

    /// Returns whether `note_flushed` was called since the last call.
    pub(crate) fn take_flushed(&mut self) -> bool {
        std::mem::take(&mut self.was_flushed)
    }

    /// Records a fatal error for which the process must exit.
    pub(crate) fn fail(&mut self, why: &'static str) {
        self.fatal = Some(why);
    }

    /// Records the replication state from an auxiliary field of this node's own RDB file.
    pub(crate) fn note_history(&mut self, name: &[u8], value: &[u8]) {
        let Ok(value) = std::str::from_utf8(value) else {
            return;
        };
        match name {
            b"repl-id" => self.history.0 = Some(value.to_owned()),
            b"repl-offset" => self.history.1 = value.parse().ok(),
            b"repl-stream-db" => self.history.2 = value.parse().unwrap_or(0),
            _ => {}
        }
    }

    /// Takes the replication position and selected database recorded in the loaded file.
    pub(crate) fn take_history(&mut self) -> Option<(StreamStart, u16)> {
        let (id, offset) = self.history.0.take().zip(self.history.1.take())?;
        Some((StreamStart { id, offset }, self.history.2))
    }

    /// Whether writes are refused because the last background save failed.
    pub(crate) fn refuses_writes(&self, config: &Config) -> bool {
        self.enabled
            && !self.figures.last_ok
            && !self.points.is_empty()
            && config.yes("stop-writes-on-bgsave-error")
    }

    /// Reports the CPU time of this turn's background work, for pacing a save.
    pub(crate) fn learn(&mut self, cpu_us: u64) {
        if let Some(saving) = &mut self.saving {
            saving.learn(cpu_us);
        }
    }

    /// Takes the load state, either to finish the load or while commands from a file are executed.
    pub(crate) fn take_loading(&mut self) -> Option<Loading> {
        self.loading.take()
    }

    pub(crate) fn put_loading(&mut self, loading: Loading) {
        self.loading = Some(loading);
    }

    /// Whether a load in progress forbids a command.
    pub(crate) fn load_forbids(&self, while_loading: bool, has: impl Fn(Flags) -> bool) -> bool {
        let loading = self.loading.as_ref();
        loading.is_some_and(|loading| match loading.serves_old_data() {
            true => has(Flags::NO_ASYNC_LOADING),
            false => !while_loading,
        })
    }

    /// Returns the error if the state of persistence forbids a command.
    pub(crate) fn persistence_forbids(
        &self,
        core: &Core,
        aof: &AppendOnly,
        while_loading: bool,
        only_deletes: bool,
        has: impl Fn(Flags) -> bool,
    ) -> Option<&'static str> {
        if self.load_forbids(while_loading, &has) {
            return Some(LOADING);
        }
        if aof.last_write_failed().is_some() && has(Flags::WRITE) {
            return Some(NOT_LOGGED);
        }
        let is_cure = self.figures.lacked_memory && only_deletes;
        (has(Flags::WRITE) && !is_cure && self.refuses_writes(&core.config)).then_some(NOT_SAVED)
    }

    /// Must be called whenever an input of `Persistence::persistence_forbids` changes.
    pub(crate) fn update_restrictions(&mut self, core: &Core, aof: &AppendOnly) {
        self.restricts = self.loading.is_some()
            || self.refuses_writes(&core.config)
            || aof.last_write_failed().is_some();
    }

    /// Returns the number of changes since the last save.
    pub(crate) fn unsaved_changes(&self, core: &Core) -> u64 {
        core.fx.dirty().saturating_sub(self.saved_changes)
    }
}

/// Returns the delay for `keys` keys under `rdb-key-save-delay` or `key-load-delay`. A positive
/// setting is microseconds per key, and a negative one is keys per microsecond.
pub(crate) fn delay_us(setting: i64, keys: u64) -> u64 {
    match u64::try_from(setting) {
        Ok(us) => us * keys,
        Err(_) => keys / setting.unsigned_abs(),
    }
}
