//! Persistence of a node under `durability async`: `dump.rdb`, written without a fork and without a stop.
//!
//! The executor takes a snapshot of the engine in steps between its turns ([`save`]) and hands drafts over; compressing, summing
//! up, writing and syncing are done elsewhere, by an [`RdbOut`] that the [`Host`](crate::core::host::Host) provides. At the
//! start and for `DEBUG RELOAD` an [`RdbIn`] reads and decodes, and the executor only puts keys in ([`load`]).
//!
//! Under `durability quorum` the shard's log keeps the data, and nothing of this is used.

pub mod load;
pub mod log;
mod pace;
pub(crate) mod pressure;
pub mod provenance;
pub mod save;

pub use crate::core::engine::{LoggedCodec, dump_codec};
pub use crate::core::files::{
    Databases, Failure, Framing, LoadRequest, Loaded, LogIn, LogOut, RdbIn, RdbOut, SaveRequest,
    SyncPolicy,
};

use crate::core::Core;
use crate::following::StreamStart;
use crate::texts::{LOADING, NOT_LOGGED, NOT_SAVED};
use holdfast_config::Config;
use holdfast_engine::{Command, Engine, Flags};
use load::Loading;
use log::AppendOnly;
use save::Saving;

/// What clients are told of files that were saved or loaded.
#[derive(Debug)]
pub(crate) struct Figures {
    /// Unix time of the last success, in seconds.
    pub last_save_s: u64,
    pub last_ok: bool,
    /// How long the last background save took.
    pub last_took_s: Option<u64>,
    pub saves: u64,
    /// Snapshots begun, for files of any kind: what Valkey forks for.
    pub snapshots: u64,
    /// Bytes that writes made the last background save keep in memory.
    pub last_early_bytes: u64,
    pub keys_loaded: u64,
    pub keys_expired: u64,
}

/// The state of persistence.
pub struct Persistence {
    /// Whether this node keeps an RDB file at all.
    enabled: bool,
    loading: Option<load::Loading>,
    saving: Option<save::Saving>,
    /// `BGSAVE` asked for while it could not begin.
    scheduled: bool,
    /// The count of changes that the last file has.
    saved_changes: u64,
    /// Unix time of the last try, in seconds.
    last_try_s: u64,
    figures: Figures,
    empty_keys: u64,
    /// Hashes that were left out because the time of all their fields had passed.
    hashes_expired: u64,
    /// `save`: seconds and changes.
    points: Vec<(u64, u64)>,
    /// What commands have to be asked before they run: something is being loaded, or writes are refused.
    restricts: bool,
    flushall: Option<&'static Command>,
    /// It was executed in a transaction of this turn.
    was_flushed: bool,
    /// Why the process must end.
    fatal: Option<&'static str>,
    /// The stream's name, offset and selected database when the file was written that is loaded at the start.
    history: (Option<String>, Option<u64>, u16),
    files: u64,
}

impl Default for Persistence {
    fn default() -> Self {
        Persistence {
            enabled: false,
            loading: None,
            saving: None,
            scheduled: false,
            saved_changes: 0,
            last_try_s: 0,
            figures: Figures {
                last_save_s: 0,
                last_ok: true,
                last_took_s: None,
                saves: 0,
                snapshots: 0,
                last_early_bytes: 0,
                keys_loaded: 0,
                keys_expired: 0,
            },
            empty_keys: 0,
            hashes_expired: 0,
            points: Vec::new(),
            restricts: false,
            flushall: Engine::command(b"flushall"),
            was_flushed: false,
            fatal: None,
            history: (None, None, 0),
            files: 0,
        }
    }
}

impl Persistence {
    /// Takes over what the configuration says.
    pub(crate) fn configure(&mut self, config: &Config) {
        let numbers: Vec<u64> = config
            .get("save")
            .split_whitespace()
            .filter_map(|n| n.parse().ok())
            .collect();
        let (pairs, _) = numbers.as_chunks::<2>();
        self.points = pairs.iter().map(|[s, c]| (*s, *c)).collect();
    }

    /// From now on this node keeps an RDB file.
    pub(crate) fn enable(&mut self) {
        self.enabled = true;
    }

    /// As in Valkey, the start counts as a save. Unix time in seconds.
    pub(crate) fn note_start(&mut self, now_s: u64) {
        self.figures.last_save_s = now_s;
    }

    /// Whether this node keeps an RDB file at all.
    pub(crate) fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Whether `save` says when to write it.
    pub(crate) fn has_points(&self) -> bool {
        !self.points.is_empty()
    }

    /// The file that is being loaded.
    pub(crate) fn loading(&self) -> Option<&load::Loading> {
        self.loading.as_ref()
    }

    /// The file that is being saved.
    pub(crate) fn saving(&self) -> Option<&save::Saving> {
        self.saving.as_ref()
    }

    pub(crate) fn figures(&self) -> &Figures {
        &self.figures
    }

    /// A save is to begin as soon as it can.
    pub(crate) fn schedule(&mut self) {
        self.scheduled = true;
    }

    /// Returns whether one was to begin.
    pub(crate) fn unschedule(&mut self) -> bool {
        std::mem::take(&mut self.scheduled)
    }

    /// Whether commands have to be judged by `Persistence::persistence_forbids`.
    #[inline]
    pub(crate) fn restricts(&self) -> bool {
        self.restricts
    }

    /// Whether this is `FLUSHALL`.
    #[inline]
    pub(crate) fn is_flushall(&self, command: &'static Command) -> bool {
        self.flushall.is_some_and(|it| std::ptr::eq(it, command))
    }

    /// It was executed in a transaction, which has yet to end.
    pub(crate) fn note_flushed(&mut self) {
        self.was_flushed = true;
    }

    /// Returns whether it was, since this was asked last.
    pub(crate) fn take_flushed(&mut self) -> bool {
        std::mem::take(&mut self.was_flushed)
    }

    /// The process must end.
    pub(crate) fn fail(&mut self, why: &'static str) {
        self.fatal = Some(why);
    }

    /// An auxiliary field of this node's own file.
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

    /// What the file has said of the stream, and the database that this has selected.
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

    /// The turn's own work took so long.
    pub(crate) fn learn(&mut self, cpu_us: u64) {
        if let Some(saving) = &mut self.saving {
            saving.learn(cpu_us);
        }
    }

    pub(crate) fn set_saving(&mut self, saving: Saving) {
        self.saving = Some(saving);
    }

    /// Takes the save out, for a caller that waits for its end.
    pub(crate) fn take_saving(&mut self) -> Option<Saving> {
        self.saving.take()
    }

    /// Takes out what is being loaded: for its end, or while commands of a file are executed.
    pub(crate) fn take_loading(&mut self) -> Option<Loading> {
        self.loading.take()
    }

    pub(crate) fn put_loading(&mut self, loading: Loading) {
        self.loading = Some(loading);
    }

    /// Whether a command may not run because of a file that is being loaded.
    pub(crate) fn load_forbids(&self, while_loading: bool, has: impl Fn(Flags) -> bool) -> bool {
        let loading = self.loading.as_ref();
        loading.is_some_and(|loading| match loading.is_beside() {
            true => has(Flags::NO_ASYNC_LOADING),
            false => !while_loading,
        })
    }

    /// Why a command may not run now, if persistence forbids it.
    pub(crate) fn persistence_forbids(
        &self,
        core: &Core,
        log: &AppendOnly,
        while_loading: bool,
        has: impl Fn(Flags) -> bool,
    ) -> Option<&'static str> {
        if self.load_forbids(while_loading, &has) {
            return Some(LOADING);
        }
        if log.last_write_failed().is_some() && has(Flags::WRITE) {
            return Some(NOT_LOGGED);
        }
        (has(Flags::WRITE) && self.refuses_writes(&core.config)).then_some(NOT_SAVED)
    }

    /// To be called when something changed that `Persistence::persistence_forbids` looks at.
    pub(crate) fn update_restrictions(&mut self, core: &Core, log: &AppendOnly) {
        self.restricts = self.loading.is_some()
            || self.refuses_writes(&core.config)
            || log.last_write_failed().is_some();
    }

    /// Changes since the last save.
    pub(crate) fn unsaved_changes(&self, core: &Core) -> u64 {
        core.fx.dirty().saturating_sub(self.saved_changes)
    }
}

/// `rdb-key-save-delay` and `key-load-delay`: microseconds behind each key, or, negative, one behind so many.
pub(crate) fn delay_us(setting: i64, keys: u64) -> u64 {
    match u64::try_from(setting) {
        Ok(us) => us * keys,
        Err(_) => keys / setting.unsigned_abs(),
    }
}
