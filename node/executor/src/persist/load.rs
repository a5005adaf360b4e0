//! Reading the RDB file: at the start in steps between turns, and for `DEBUG RELOAD` at once.

use super::Persistence;
use super::log::{AppendOnly, LOG_END_FIELD, LogLoad};
use crate::core::Core;
use crate::core::files::{LoadRequest, Loaded, RdbIn};
use crate::following::{Following, SCRIPT_FIELD, StreamStart};
use holdfast_engine::catalog::Kind;
use holdfast_engine::{Engine, LoadBatch, LoadError, LoadMode};
use holdfast_ids::SlotSet;
use std::fmt;
use std::path::PathBuf;

/// Commands that a load keeps out are refused when it takes longer than this. Until then they wait.
/// Valkey reads 2 MB before it serves anybody, however long that takes on a busy machine. So clients do
/// not expect to hear of short loads.
pub(crate) const SHORT_LOAD_MS: u64 = 500;

/// So many keys without elements are named in the log.
const EMPTY_KEYS_LOGGED: u64 = 10;

/// What a file is loaded for.
pub(crate) enum Purpose {
    /// It has this node's own data. Without them the process does not start.
    Start,
    /// It has the data of the primary.
    Sync(Box<SyncLoad>),
    /// The append-only file, which consists of several.
    Log(Box<LogLoad>),
}

/// What became of a primary's file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncEnd {
    /// Its data are this node's.
    Loaded,
    /// It is damaged, or was cut off.
    Failed,
    /// This node follows another primary by now, or none.
    GivenUp,
}

/// Hears what became of a primary's file, and is given data that nobody needs any more: to drop them may take long.
pub type OnSynced = Box<dyn FnOnce(SyncEnd, Option<Engine>) + Send>;

/// A primary's file, to be loaded.
pub struct SyncLoad {
    /// Where its stream goes on.
    pub start: StreamStart,
    /// It is loaded beside the data that are there, which are served meanwhile.
    pub beside: bool,
    /// Clients are served meanwhile: the data that are there are an earlier state of the same.
    serves: bool,
    /// Where its file is, if this node keeps it as its own.
    pub kept: Option<PathBuf>,
    /// Into this one, then.
    engine: Option<Engine>,
    /// It can be read, and the data that were there are gone.
    replaces: bool,
    /// The database that the stream has selected.
    db: Option<u16>,
    /// Which slots are open at the primary, in Valkey's words. Nothing is said if none is.
    open_slots: Vec<u8>,
    /// Why the file cannot be loaded.
    pub(crate) failure: Option<String>,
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
    /// Loaded `beside` the data that are there or in their place; `done` hears how it ends.
    pub fn new(start: StreamStart, beside: bool, done: OnSynced) -> SyncLoad {
        SyncLoad {
            start,
            beside,
            serves: false,
            kept: None,
            engine: None,
            replaces: false,
            db: None,
            open_slots: Vec::new(),
            failure: None,
            done: Some(done),
        }
    }

    fn source(&self) -> &'static str {
        match self.kept {
            Some(_) => "disk",
            None => "socket",
        }
    }

    /// Tells what became of it.
    pub(crate) fn tell(&mut self, end: SyncEnd, gone: Option<Engine>) {
        if let Some(done) = self.done.take() {
            done(end, gone);
        }
    }

    pub(crate) fn warn_of_failure(&self) {
        tracing::warn!(
            "Failed trying to load the PRIMARY synchronization DB from {}, check server logs.",
            self.source()
        );
    }

    /// Has it loaded into this engine. `serves`: clients are served meanwhile.
    pub(crate) fn set_engine(&mut self, engine: Engine, serves: bool) {
        (self.engine, self.serves) = (Some(engine), serves);
    }

    pub(crate) fn take_engine(&mut self) -> Option<Engine> {
        self.engine.take()
    }

    /// Whether the data that were there are gone.
    pub(crate) fn replaces(&self) -> bool {
        self.replaces
    }

    /// The database that the stream has selected.
    pub(crate) fn db(&self) -> Option<u16> {
        self.db
    }

    /// Which slots are open at the primary.
    pub(crate) fn open_slots(&self) -> &[u8] {
        &self.open_slots
    }
}

/// A file being loaded.
pub struct Loading {
    /// `None` between the files of a log, and while commands are read.
    input: Option<Box<dyn RdbIn>>,
    /// Bytes in all, if there are several files.
    total: u64,
    purpose: Purpose,
    pub(crate) started_s: u64,
    started_us: u64,
    pub(crate) used_mem: u64,
    stage: Stage,
    /// Slots that went to other nodes meanwhile. Their keys may be in the file still.
    lost: SlotSet,
}

/// What the next step does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// It takes what has been read.
    Reading,
    /// It makes a database ready for so many keys.
    Expecting(u32, Option<u16>, usize),
    /// It gives up what was made ready for nothing.
    Settling,
}

impl Loading {
    /// Bytes read, and bytes of the file.
    pub(crate) fn progress(&self) -> (u64, u64) {
        let (read, all) = self.input.as_ref().map_or((0, 0), |input| input.progress());
        (read, all.max(self.total))
    }

    /// Whether the data that are there are served meanwhile.
    pub(crate) fn is_beside(&self) -> bool {
        matches!(&self.purpose, Purpose::Sync(load) if load.serves)
    }

    /// The primary's file, if that is being loaded.
    pub(crate) fn sync_load(&self) -> Option<&SyncLoad> {
        match &self.purpose {
            Purpose::Sync(load) => Some(load),
            Purpose::Start | Purpose::Log(_) => None,
        }
    }

    /// Whether keys are read, as opposed to commands.
    pub(crate) fn reads_rdb(&self) -> bool {
        self.input.is_some()
    }

    pub(crate) fn is_log(&self) -> bool {
        self.purpose.is_log()
    }

    /// Goes on behind the RDB part of an append-only file. `step` is given what is left of the
    /// files, and the place for the reader of such a part. `None`: it is another kind of file.
    pub(crate) fn step_log<T>(
        &mut self,
        step: impl FnOnce(&mut LogLoad, &mut Option<Box<dyn RdbIn>>) -> T,
    ) -> Option<T> {
        let Purpose::Log(load) = &mut self.purpose else {
            return None;
        };
        let result = step(load, &mut self.input);
        self.stage = Stage::Reading;
        Some(result)
    }

    /// What it was for, which slots were lost meanwhile, and when it began.
    pub(crate) fn end(self) -> (Purpose, SlotSet, u64) {
        (self.purpose, self.lost, self.started_us)
    }
}

/// How to load: `DEBUG RELOAD`'s options.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reload {
    /// What is there goes first, once the file's signature and version are known to be good.
    pub flush: bool,
    /// Keys may be there already.
    pub merge: bool,
}

/// What is left to do after a step of reading a file.
pub(crate) enum Step {
    /// Nothing: the next step may follow.
    More,
    /// Nothing has been read yet.
    Waits,
    /// The file is over. Whether it was right.
    Ended(bool),
    /// A primary's file can be read. `flushes`: it is loaded in place of the data that are there.
    Replaces {
        flushes: bool,
    },
    /// A job was bringing these slots to the writer of the file.
    Import(Vec<u8>, Vec<(u16, u16)>),
    /// The stream behind the file may call this script.
    Script(Vec<u8>),
    Keys(LoadBatch),
}

impl Persistence {
    /// Loads a file, step by step.
    pub(crate) fn begin_loading(
        &mut self,
        core: &Core,
        log: &AppendOnly,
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
        self.update_restrictions(core, log);
    }

    /// Loads the files of a log, of so many bytes in all.
    pub(super) fn begin_loading_log(
        &mut self,
        core: &Core,
        log: &AppendOnly,
        load: LogLoad,
        total: u64,
    ) {
        self.begin_loading(core, log, None, Purpose::Log(Box::new(load)));
        if let Some(loading) = &mut self.loading {
            loading.total = total;
        }
    }

    /// Forgets what was being loaded.
    pub(crate) fn drop_loading(&mut self, core: &Core, log: &AppendOnly) {
        self.loading = None;
        self.update_restrictions(core, log);
    }

    /// Ends the loading of a primary's file, if there is one.
    pub(crate) fn take_sync_load(
        &mut self,
        core: &Core,
        log: &AppendOnly,
    ) -> Option<Box<SyncLoad>> {
        let is_sync = |loading: &mut Loading| matches!(loading.purpose, Purpose::Sync(_));
        let loading = self.loading.take_if(is_sync)?;
        self.update_restrictions(core, log);
        match loading.purpose {
            Purpose::Sync(load) => Some(load),
            Purpose::Start | Purpose::Log(_) => None,
        }
    }

    /// Another file of the primary's is about to have the name of the one that is being loaded, if
    /// there is one.
    pub(crate) fn note_next_file(&mut self) {
        if let Some(loading) = &mut self.loading
            && let Purpose::Sync(load) = &mut loading.purpose
        {
            load.kept = None;
        }
    }

    /// The append-only file, if it is being loaded.
    pub(crate) fn log_being_loaded(&mut self) -> Option<&mut LogLoad> {
        match &mut self.loading.as_mut()?.purpose {
            Purpose::Log(load) => Some(load),
            Purpose::Start | Purpose::Sync(_) => None,
        }
    }

    /// Whether a file is being loaded.
    pub(crate) fn is_loading(&self) -> bool {
        self.loading.is_some()
    }

    /// Whether a file is being loaded that may be there in a moment.
    pub(crate) fn is_loading_briefly(&self, core: &Core) -> bool {
        let now_us = core.now.mono_us;
        let loading = self.loading.as_ref();
        loading.is_some_and(|it| now_us.saturating_sub(it.started_us) < SHORT_LOAD_MS * 1000)
    }

    /// Whether a primary's file is being loaded that has come as a whole.
    pub(crate) fn is_loading_kept_file(&self) -> bool {
        let loading = self.loading.as_ref();
        loading.is_some_and(|it| match &it.purpose {
            Purpose::Sync(load) => load.kept.is_some(),
            Purpose::Start | Purpose::Log(_) => false,
        })
    }

    /// Whether this node is loading its own keys: then those of slots that it loses meanwhile go when all are there.
    pub(crate) fn loses_later(&mut self, slots: &SlotSet) -> bool {
        match &mut self.loading {
            Some(loading) if !matches!(loading.purpose, Purpose::Sync(_)) => {
                loading.lost.extend(slots);
                true
            }
            _ => false,
        }
    }

    /// Why the process ended by itself, if it was an error.
    pub(crate) fn fatal(&self) -> Option<&'static str> {
        self.fatal
    }

    /// Puts the engine into which a file is loaded beside the data in place of theirs, and back again.
    pub(crate) fn exchange_engines(&mut self, core: &mut Core) {
        if let Some(Loading {
            purpose: Purpose::Sync(load),
            ..
        }) = &mut self.loading
            && let Some(engine) = &mut load.engine
        {
            std::mem::swap(engine, &mut core.engine);
        }
    }

    /// Takes the next thing that has been read, as far as it concerns only the engine and the files.
    pub(crate) fn read_step(&mut self, core: &mut Core, log: &mut AppendOnly) -> Step {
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
            // The reader is behind: it is given a moment.
            if !loading.is_beside() {
                core.host.sleep(std::time::Duration::from_micros(50));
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
            Loaded::Aux(name, body) if name == SCRIPT_FIELD.as_bytes() => {
                // Only the stream behind the file calls them. Clients bring theirs anew, as
                // with Valkey. The cluster may say later whom this node follows.
                if core.follows() || core.settings.mode.is_cluster() {
                    return Step::Script(body);
                }
            }
            Loaded::Aux(name, value) => {
                let used_mem = log_aux(&name, &value, core.now.unix_us / 1_000_000);
                loading.used_mem = used_mem.unwrap_or(loading.used_mem);
                match &mut loading.purpose {
                    Purpose::Sync(load) if name == b"repl-stream-db" => {
                        load.db = std::str::from_utf8(&value)
                            .ok()
                            .and_then(|n| n.parse().ok());
                    }
                    Purpose::Sync(load) if name == b"cluster-slot-states" => {
                        load.open_slots = value;
                    }
                    Purpose::Sync(_) | Purpose::Log(_) => {}
                    Purpose::Start if name == LOG_END_FIELD.as_bytes() => {
                        log.note_log_end(core, &value);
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
                if failure.damaged && (is_rdb || log.is_loading_first_base()) {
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

    /// Old versions have left such keys behind.
    fn skip_empty(&mut self, key: &[u8]) {
        self.empty_keys += 1;
        if self.empty_keys <= EMPTY_KEYS_LOGGED {
            tracing::info!("skipping empty key: {}", String::from_utf8_lossy(key));
        }
    }

    /// Puts keys in. One whose time has passed is left out, as on any primary.
    fn put_keys(
        &mut self,
        core: &mut Core,
        following: &Following,
        batch: &mut LoadBatch,
        merge: bool,
    ) -> Result<(), String> {
        let loading = self.loading.as_ref();
        // The primary says when they go. And the commands behind a log's base may give them more time.
        let keeps_expired =
            following.may_be_copy(core) || loading.is_some_and(|l| l.purpose.is_log());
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

    /// Puts in keys of the file that is being loaded.
    pub(crate) fn put_read_keys(
        &mut self,
        core: &mut Core,
        following: &Following,
        mut batch: LoadBatch,
    ) -> Result<(), String> {
        self.put_keys(core, following, &mut batch, false)?;
        if let Some(loading) = &mut self.loading
            && let Some(input) = &mut loading.input
        {
            input.give_back(batch);
        }
        Ok(())
    }

    /// Loads the file while everything else waits.
    ///
    /// # Errors
    /// It cannot be loaded, or not whole; what is wrong has been logged.
    pub(crate) fn load_now(
        &mut self,
        core: &mut Core,
        following: &Following,
        reload: Reload,
    ) -> Result<(), ()> {
        let mut input = match core.host.open_rdb(load_request(core)) {
            Ok(input) => input,
            Err(e) => {
                tracing::warn!("Can't open the RDB file for reading: {e}");
                return Err(());
            }
        };
        (self.figures.keys_loaded, self.figures.keys_expired) = (0, 0);
        self.empty_keys = 0;
        self.hashes_expired = 0;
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
                // It was known here when the file was written.
                Loaded::SlotImport(..) => {}
                Loaded::Aux(name, value) => {
                    log_aux(&name, &value, core.now.unix_us / 1_000_000);
                }
                Loaded::Keys(mut batch) => {
                    if let Err(e) = self.put_keys(core, following, &mut batch, reload.merge) {
                        tracing::error!("{e}");
                        return Err(());
                    }
                    input.give_back(batch);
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
    }
}

pub(crate) fn put_definition(core: &mut Core, kind: Kind, text: &[u8]) -> Result<(), ()> {
    core.engine.catalog.put(kind, text).map_err(|_| {
        tracing::error!("The file has a {} without a name", kind.title());
    })
}

/// Says in the log what an auxiliary field tells. Returns the memory that the writer used, if it says that.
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
