//! Loads RDB files: incrementally across turns at startup and in a full sync, and synchronously for
//! `DEBUG RELOAD`.

use crate::core::Core;
use crate::core::files::{LoadRequest, Loaded, RdbIn};
use crate::persistence::Persistence;
use crate::persistence::aof::{AofLoad, AppendOnly, LOG_END_FIELD};
use crate::persistence::rdb::aux_fields::{
    SCRIPT_FIELD, StreamStart, UNAPPLIED_FIELD, parse_unapplied,
};
use holdfast_engine::catalog::Kind;
use holdfast_engine::{Engine, LoadBatch, LoadError, LoadMode};
use holdfast_ids::SlotSet;
use std::fmt;
use std::path::PathBuf;

/// For this long after a load starts, commands wait instead of being refused with `LOADING`.
/// Clients do not expect that error for a short load, because Valkey reads the first 2 MB before it
/// serves any client.
pub(crate) const SHORT_LOAD_MS: u64 = 500;

/// How long a load sleeps instead of spinning while it waits for another thread.
pub(crate) const LOAD_POLL: std::time::Duration = std::time::Duration::from_micros(50);

/// Maximum number of empty keys that are logged by name.
const EMPTY_KEYS_LOGGED: u64 = 10;

/// Why a file is being loaded.
pub(crate) enum Purpose {
    /// This node's own RDB file, at startup. The process exits if it cannot be loaded.
    Start,
    /// The primary's RDB file, in a full sync.
    Sync(Box<SyncLoad>),
    /// The append-only file, which consists of several files.
    Log(Box<AofLoad>),
}

/// The outcome of loading a primary's RDB file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncEnd {
    /// The file's data has replaced this node's.
    Loaded,
    /// The file is corrupt or truncated.
    Failed,
    /// The load was cancelled because the node's primary changed or was removed.
    GivenUp,
}

/// Callback for the outcome of a full sync. It also receives any discarded engine, which may be
/// slow to drop.
pub type OnSynced = Box<dyn FnOnce(SyncEnd, Option<Engine>) + Send>;

/// The state of loading a primary's RDB file.
pub struct SyncLoad {
    /// Where the primary's stream continues after the file.
    pub start: StreamStart,
    /// Whether the file is loaded into a separate engine while the existing data is kept.
    pub is_separate: bool,
    /// Whether clients are served from the existing data during the load. This is allowed if that
    /// data is an earlier state of the same replication history.
    pub(crate) serves: bool,
    /// The file's path, if this node keeps it as its own RDB file.
    pub kept: Option<PathBuf>,
    /// The separate engine, if `is_separate` is set.
    pub(crate) engine: Option<Engine>,
    /// Whether the file's header was accepted and the existing data has been flushed.
    pub(crate) replaces: bool,
    /// The database that the stream has selected.
    pub(crate) db: Option<u16>,
    /// The primary's migrating and importing slots, in Valkey's format. Empty if there are none.
    pub(crate) open_slots: Vec<u8>,
    /// Why the file cannot be loaded.
    pub(crate) failure: Option<String>,
    /// The number of writes that the primary itself could not apply.
    pub(crate) unapplied: u64,
    done: Option<OnSynced>,
}

impl fmt::Debug for SyncLoad {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SyncLoad")
            .field("start", &self.start)
            .finish_non_exhaustive()
    }
}

impl SyncLoad {
    /// Creates a load that goes into a separate engine if `is_separate` is set, and otherwise
    /// replaces the data. `done` receives the outcome.
    pub fn new(start: StreamStart, is_separate: bool, done: OnSynced) -> SyncLoad {
        SyncLoad {
            start,
            is_separate,
            serves: false,
            kept: None,
            engine: None,
            replaces: false,
            db: None,
            open_slots: Vec::new(),
            failure: None,
            unapplied: 0,
            done: Some(done),
        }
    }

    /// Reports the outcome to the callback.
    pub(crate) fn tell(&mut self, end: SyncEnd, gone: Option<Engine>) {
        if let Some(done) = self.done.take() {
            done(end, gone);
        }
    }

    pub(crate) fn warn_of_failure(&self) {
        let source = self.kept.as_ref().map_or("socket", |_| "disk");
        tracing::warn!(
            "Failed trying to load the PRIMARY synchronization DB from {source}, check server logs."
        );
    }
}

/// A file being loaded.
pub struct Loading {
    /// The RDB reader. `None` between the parts of an append-only file, and while commands are
    /// replayed.
    input: Option<Box<dyn RdbIn>>,
    /// Total size in bytes, if several files are loaded.
    pub(crate) total: u64,
    purpose: Purpose,
    pub(crate) started_s: u64,
    started_us: u64,
    pub(crate) used_mem: u64,
    stage: Stage,
    /// Slots that moved to other nodes during the load. The file may still contain their keys.
    lost: SlotSet,
}

/// What the next step does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Consumes the reader's next item.
    Reading,
    /// Reserves capacity in a database, and optionally a slot, for the given number of keys.
    Expecting(u32, Option<u16>, usize),
    /// Releases reserved capacity that was not used.
    Settling,
}

impl Loading {
    /// Returns the bytes read and the total size.
    pub(crate) fn progress(&self) -> (u64, u64) {
        let (read, all) = self.input.as_ref().map_or((0, 0), |input| input.progress());
        (read, all.max(self.total))
    }

    /// Whether the existing data is served during the load.
    pub(crate) fn serves_old_data(&self) -> bool {
        matches!(&self.purpose, Purpose::Sync(load) if load.serves)
    }

    /// Returns the full sync state, if a primary's file is being loaded.
    pub(crate) fn sync_load(&self) -> Option<&SyncLoad> {
        match &self.purpose {
            Purpose::Sync(load) => Some(load),
            Purpose::Start | Purpose::Log(_) => None,
        }
    }

    /// Whether RDB data is being read, as opposed to commands.
    pub(crate) fn reads_rdb(&self) -> bool {
        self.input.is_some()
    }

    pub(crate) fn is_log(&self) -> bool {
        matches!(self.purpose, Purpose::Log(_))
    }

    /// Continues loading an append-only file after an RDB part. `step` gets the remaining files and
    /// the slot for the next RDB reader. Returns `None` for any other kind of load.
    pub(crate) fn step_aof<T>(
        &mut self,
        step: impl FnOnce(&mut AofLoad, &mut Option<Box<dyn RdbIn>>) -> T,
    ) -> Option<T> {
        let Purpose::Log(load) = &mut self.purpose else {
            return None;
        };
        let result = step(load, &mut self.input);
        self.stage = Stage::Reading;
        Some(result)
    }

    /// Returns the purpose, the slots lost during the load, and the start time.
    pub(crate) fn end(self) -> (Purpose, SlotSet, u64) {
        (self.purpose, self.lost, self.started_us)
    }
}

/// The options of `DEBUG RELOAD`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reload {
    /// Flush the existing data first, once the file's signature and version are verified.
    pub flush: bool,
    /// Allow keys that already exist.
    pub merge: bool,
}

/// What the caller must do after a load step.
pub(crate) enum Step {
    /// Nothing. The next step may follow.
    More,
    /// The reader has no data yet.
    Waits,
    /// The load has ended, successfully or not.
    Ended(bool),
    /// The header of a primary's file was accepted. `flushes` says whether the existing data must
    /// be flushed first.
    Replaces {
        flushes: bool,
    },
    /// A job was importing these slots when the file was written.
    Import(Vec<u8>, Vec<(u16, u16)>),
    /// A script that the stream after the file may call.
    Script(Vec<u8>),
    /// The file's writer could not apply this many writes.
    Unapplied(u64),
    Keys(LoadBatch),
}

impl Persistence {
    /// Starts an incremental load.
    pub(crate) fn begin_loading(
        &mut self,
        core: &Core,
        aof: &AppendOnly,
        input: Option<Box<dyn RdbIn>>,
        purpose: Purpose,
    ) {
        (self.figures.keys_loaded, self.figures.keys_expired) = (0, 0);
        (self.empty_keys, self.hashes_expired) = (0, 0);
        self.loading = Some(Loading {
            input,
            total: 0,
            purpose,
            started_s: core.now.unix_us / 1_000_000,
            started_us: core.now.mono_us,
            used_mem: 0,
            stage: Stage::Reading,
            lost: SlotSet::new(),
        });
        self.update_restrictions(core, aof);
    }

    /// Abandons the current load.
    pub(crate) fn drop_loading(&mut self, core: &Core, aof: &AppendOnly) {
        self.loading = None;
        self.update_restrictions(core, aof);
    }

    /// Ends and returns the current load if it is a full sync.
    pub(crate) fn take_sync_load(
        &mut self,
        core: &Core,
        aof: &AppendOnly,
    ) -> Option<Box<SyncLoad>> {
        let is_sync = |loading: &mut Loading| matches!(loading.purpose, Purpose::Sync(_));
        let loading = self.loading.take_if(is_sync)?;
        self.update_restrictions(core, aof);
        match loading.purpose {
            Purpose::Sync(load) => Some(load),
            Purpose::Start | Purpose::Log(_) => None,
        }
    }

    /// Records that a newer file from the primary is about to replace the one being loaded, if any.
    pub(crate) fn note_next_file(&mut self) {
        if let Some(loading) = &mut self.loading
            && let Purpose::Sync(load) = &mut loading.purpose
        {
            load.kept = None;
        }
    }

    /// Returns the load state of the append-only file, if it is being loaded.
    pub(crate) fn aof_being_loaded(&mut self) -> Option<&mut AofLoad> {
        match &mut self.loading.as_mut()?.purpose {
            Purpose::Log(load) => Some(load),
            Purpose::Start | Purpose::Sync(_) => None,
        }
    }

    /// Whether a file is being loaded.
    pub(crate) fn is_loading(&self) -> bool {
        self.loading.is_some()
    }

    /// Whether a load is in progress that started less than `SHORT_LOAD_MS` ago.
    pub(crate) fn is_loading_briefly(&self, core: &Core) -> bool {
        let now_us = core.now.mono_us;
        let loading = self.loading.as_ref();
        loading.is_some_and(|it| now_us.saturating_sub(it.started_us) < SHORT_LOAD_MS * 1000)
    }

    /// Whether a primary's file is being loaded without keeping the old data until the end.
    pub(crate) fn is_loading_in_place(&self) -> bool {
        let load = self.loading.as_ref().and_then(Loading::sync_load);
        load.is_some_and(|it| !it.is_separate)
    }

    /// Whether the next item of a primary's file may discard the data.
    pub(crate) fn is_about_to_discard(&self) -> bool {
        let load = self.loading.as_ref().and_then(Loading::sync_load);
        load.is_some_and(|it| !it.is_separate && !it.replaces)
    }

    /// If this node is loading its own data, records the lost `slots` and returns `true`. Their
    /// keys are deleted after the load.
    pub(crate) fn loses_later(&mut self, slots: &SlotSet) -> bool {
        match &mut self.loading {
            Some(loading) if !matches!(loading.purpose, Purpose::Sync(_)) => {
                loading.lost.extend(slots);
                true
            }
            _ => false,
        }
    }

    /// Returns the fatal error that stopped the process, if any.
    pub(crate) fn fatal(&self) -> Option<&'static str> {
        self.fatal
    }

    /// Swaps the active engine with the separate engine of a full sync. A second call swaps them
    /// back.
    pub(crate) fn exchange_engines(&mut self, core: &mut Core) {
        if let Some(loading) = &mut self.loading
            && let Purpose::Sync(load) = &mut loading.purpose
            && let Some(engine) = &mut load.engine
        {
            std::mem::swap(engine, &mut core.engine);
        }
    }

    /// Processes the reader's next item, as far as it concerns only the engine and the files.
    pub(crate) fn read_step(&mut self, core: &mut Core, aof: &mut AppendOnly) -> Step {
        let Some(loading) = &mut self.loading else {
            return Step::Waits;
        };
        match loading.stage {
            Stage::Reading => {}
            Stage::Expecting(db, slot, keys) => {
                if !core.engine.load_reserve(db, slot, keys) {
                    loading.stage = Stage::Reading;
                }
                return Step::More;
            }
            Stage::Settling if core.engine.load_settle() => return Step::More,
            Stage::Settling => return Step::Ended(true),
        }
        let Some(input) = &mut loading.input else {
            return Step::Waits;
        };
        let Some(loaded) = input.poll() else {
            // The reader thread is behind.
            if !loading.serves_old_data() {
                core.host.sleep(LOAD_POLL);
            }
            return Step::Waits;
        };
        match loaded {
            Loaded::Accepted => {
                if let Purpose::Sync(load) = &mut loading.purpose {
                    let flushes = load.engine.is_none();
                    load.replaces |= flushes;
                    return Step::Replaces { flushes };
                }
            }
            Loaded::SlotImport(job, ranges) => return Step::Import(job, ranges),
            Loaded::Definition(kind, text) => {
                if put_definition(core, kind, &text).is_err() {
                    return Step::Ended(false);
                }
            }
            Loaded::EmptyKey(key) => self.skip_empty(&key),
            Loaded::Aux(name, count) if name == UNAPPLIED_FIELD.as_bytes() => {
                let count = parse_unapplied(&count);
                match &mut loading.purpose {
                    Purpose::Sync(load) => load.unapplied = count,
                    Purpose::Start | Purpose::Log(_) => return Step::Unapplied(count),
                }
            }
            Loaded::Aux(name, body) if name == SCRIPT_FIELD.as_bytes() => {
                // Keep the script only if this node may be a replica, because its primary's stream
                // may call the script by hash. That includes any cluster node, which may learn only
                // later that it is a replica. On other nodes, clients must load their scripts
                // again, as with Valkey.
                if core.follows() || core.settings.mode.is_cluster() {
                    return Step::Script(body);
                }
            }
            Loaded::Aux(name, value) => {
                let used_mem = log_aux(&name, &value, core.now.unix_us / 1_000_000);
                loading.used_mem = used_mem.unwrap_or(loading.used_mem);
                match &mut loading.purpose {
                    Purpose::Sync(load) if name == b"repl-stream-db" => {
                        load.db = String::from_utf8_lossy(&value).parse().ok();
                    }
                    Purpose::Sync(load) if name == b"cluster-slot-states" => {
                        load.open_slots = value;
                    }
                    Purpose::Sync(_) | Purpose::Log(_) => {}
                    Purpose::Start if name == LOG_END_FIELD.as_bytes() => {
                        aof.note_aof_end(core, &value);
                    }
                    Purpose::Start => self.note_history(&name, &value),
                }
            }
            Loaded::Keys(batch) => return Step::Keys(batch),
            Loaded::Expect { db, slot, keys } => {
                loading.stage = Stage::Expecting(db, slot, keys);
            }
            Loaded::End => loading.stage = Stage::Settling,
            Loaded::Failed(failure) => {
                failure.log();
                if let Purpose::Sync(load) = &mut loading.purpose {
                    load.failure = failure.lines.last().cloned();
                }
                let is_rdb = matches!(loading.purpose, Purpose::Start);
                if failure.damaged && (is_rdb || aof.is_loading_first_base()) {
                    core.host.report_rdb(&load_request(core).path);
                    tracing::warn!("Terminating server after rdb file reading failure.");
                }
                return Step::Ended(false);
            }
        }
        Step::More
    }

    pub(crate) fn log_loaded(&self) {
        let empty = match self.empty_keys {
            0 => String::new(),
            n => format!(" empty keys skipped: {n},"),
        };
        tracing::info!(
            "Done loading RDB, keys loaded: {}, keys expired: {},{empty} all fields expired hashes: {}.",
            self.figures.keys_loaded,
            self.figures.keys_expired,
            self.hashes_expired
        );
    }

    /// Skips an empty key, which old versions could leave in a file.
    fn skip_empty(&mut self, key: &[u8]) {
        self.empty_keys += 1;
        if self.empty_keys <= EMPTY_KEYS_LOGGED {
            tracing::info!("skipping empty key: {}", String::from_utf8_lossy(key));
        }
    }

    /// Inserts a batch of keys. A primary skips those that have expired.
    fn put_keys(
        &mut self,
        core: &mut Core,
        may_be_copy: bool,
        batch: &mut LoadBatch,
        merge: bool,
    ) -> Result<(), String> {
        let loading = self.loading.as_ref();
        // A later command may extend an expired key's TTL: from the primary, the append-only file
        // or an import source.
        let keeps_expired =
            may_be_copy || loading.is_some_and(Loading::is_log) || core.settings.import_mode;
        let how = LoadMode {
            now_ms: core.now.unix_ms(),
            keeps_expired,
            merge,
        };
        let counts = core.engine.load(batch, how);
        let counts = counts.map_err(|e| match e {
            LoadError::Database(_) => format!(
                "FATAL: Data file was created with a server configured to handle more than {} databases. Exiting",
                u32::from(u16::MAX) + 1
            ),
            LoadError::Duplicate { db, key } => format!(
                "RDB has duplicated key '{}' in DB {db}",
                String::from_utf8_lossy(&key)
            ),
        })?;
        self.figures.keys_loaded += counts.loaded;
        self.figures.keys_expired += counts.expired;
        self.hashes_expired += counts.hashes_expired;
        Ok(())
    }

    /// Inserts a batch of keys from the file being loaded.
    pub(crate) fn put_read_keys(
        &mut self,
        core: &mut Core,
        may_be_copy: bool,
        mut batch: LoadBatch,
    ) -> Result<(), String> {
        self.put_keys(core, may_be_copy, &mut batch, false)?;
        if let Some(loading) = &mut self.loading
            && let Some(input) = &mut loading.input
        {
            input.give_back(batch);
        }
        Ok(())
    }

    /// Loads the RDB file synchronously, blocking everything else.
    ///
    /// # Errors
    /// Fails if the file cannot be loaded completely. The cause has been logged.
    pub(crate) fn load_now(
        &mut self,
        core: &mut Core,
        may_be_copy: bool,
        reload: Reload,
    ) -> Result<(), ()> {
        let input = core.host.open_rdb(load_request(core));
        let mut input =
            input.map_err(|e| tracing::warn!("Can't open the RDB file for reading: {e}"))?;
        (self.figures.keys_loaded, self.figures.keys_expired) = (0, 0);
        (self.empty_keys, self.hashes_expired) = (0, 0);
        loop {
            match input.wait() {
                Loaded::Accepted => {
                    if reload.flush {
                        tracing::info!("RDB signature and version check passed. Flushing old data");
                        core.engine.flush(None);
                        core.engine.catalog.clear_all();
                    }
                }
                Loaded::EmptyKey(key) => self.skip_empty(&key),
                Loaded::Definition(kind, text) => {
                    let name = kind.name_of(&text).unwrap_or_default();
                    let is_there = core.engine.catalog.of(kind).has(&name);
                    if !reload.flush && !reload.merge && is_there {
                        let name = String::from_utf8_lossy(&name);
                        tracing::warn!("{kind:?} '{name}' already exists");
                        return Err(());
                    }
                    put_definition(core, kind, &text)?;
                }
                // Ignore the record of a running slot import. This node wrote the file itself, so
                // it already knows about the import.
                Loaded::SlotImport(..) => {}
                Loaded::Aux(name, value) => {
                    log_aux(&name, &value, core.now.unix_us / 1_000_000);
                }
                Loaded::Keys(mut batch) => {
                    let put = self.put_keys(core, may_be_copy, &mut batch, reload.merge);
                    put.map_err(|e| tracing::error!("{e}"))?;
                    input.give_back(batch);
                    core.spill_blocking();
                }
                Loaded::Expect { db, slot, keys } => {
                    while core.engine.load_reserve(db, slot, keys) {}
                }
                Loaded::End => {
                    while core.engine.load_settle() {}
                    self.log_loaded();
                    return Ok(());
                }
                Loaded::Failed(failure) => {
                    failure.log();
                    return Err(());
                }
            }
        }
    }
}

pub(crate) fn load_request(core: &Core) -> LoadRequest {
    LoadRequest {
        path: core.config.path(core.config.get("dbfilename")),
        placer: core.engine.placer(),
        limits: core.engine.limits(),
        checksum: core.config.yes("rdbchecksum") && !core.switches.ignore_checksums,
        relaxed: core.config.get("rdb-version-check") == "relaxed",
        key_delay_us: core.config.int("key-load-delay"),
        databases: None,
        memory: None,
    }
}

pub(crate) fn put_definition(core: &mut Core, kind: Kind, text: &[u8]) -> Result<(), ()> {
    core.engine.catalog.put(kind, text).map_err(|_| {
        tracing::error!("The file contains an unnamed {}", kind.title());
    })
}

/// Logs an auxiliary field. Returns the writer's memory usage if the field is `used-mem`.
fn log_aux(name: &[u8], value: &[u8], now_s: u64) -> Option<u64> {
    let text = String::from_utf8_lossy(value);
    let number: Option<u64> = text.parse().ok();
    match name.to_ascii_lowercase().as_slice() {
        [b'%', ..] => tracing::info!("RDB '{}': {text}", String::from_utf8_lossy(name)),
        b"redis-ver" => tracing::info!("Loading RDB produced by Redis version {text}"),
        b"valkey-ver" => tracing::info!("Loading RDB produced by Valkey version {text}"),
        b"ctime" => tracing::info!(
            "RDB age {} seconds",
            now_s.saturating_sub(number.unwrap_or(now_s))
        ),
        b"used-mem" => {
            let bytes = number.unwrap_or(0);
            tracing::info!(
                "RDB memory usage when created {:.2} Mb",
                bytes as f64 / (1 << 20) as f64
            );
            return Some(bytes);
        }
        _ => {}
    }
    None
}
