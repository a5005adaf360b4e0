//! Reading the RDB file: at the start in steps between turns, and for `DEBUG RELOAD` at once.

use super::log::{LOG_END_FIELD, LogLoad, Next};
use crate::core::Ending;
use crate::core::files::{LoadRequest, Loaded, RdbIn};
use crate::executor::Executor;
use crate::following::{SCRIPT_FIELD, StreamStart};
use holdfast_engine::catalog::Kind;
use holdfast_engine::{Engine, LoadBatch, LoadError, LoadMode};
use holdfast_ids::SlotSet;
use std::fmt;
use std::path::PathBuf;

/// Batches of keys put in by one turn: some 100 µs.
const BATCHES_A_TURN: usize = 2;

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
    pub(crate) serves: bool,
    /// Where its file is, if this node keeps it as its own.
    pub kept: Option<PathBuf>,
    /// Into this one, then.
    pub(crate) engine: Option<Engine>,
    /// It can be read, and the data that were there are gone.
    replaces: bool,
    /// The database that the stream has selected.
    db: Option<u16>,
    /// Which slots are open at the primary, in Valkey's words. Nothing is said if none is.
    open_slots: Vec<u8>,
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
}

/// How to load: `DEBUG RELOAD`'s options.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reload {
    /// What is there goes first, once the file's signature and version are known to be good.
    pub flush: bool,
    /// Keys may be there already.
    pub merge: bool,
}

impl Executor {
    pub(crate) fn load_request(&self) -> LoadRequest {
        LoadRequest {
            path: self.core.config.path(self.core.config.get("dbfilename")),
            placer: self.core.engine.placer(),
            limits: self.core.engine.limits(),
            checksum: self.core.config.yes("rdbchecksum") && !self.core.switches.ignore_checksums,
            relaxed: self.core.config.get("rdb-version-check") == "relaxed",
            key_delay_us: self.core.config.int("key-load-delay"),
            databases: None,
        }
    }

    /// Switches persistence on, and begins to load the file if there is one. Before the first turn.
    ///
    /// # Errors
    /// There is a file, and it cannot be opened.
    pub fn begin_persistence(&mut self) -> Result<(), String> {
        self.persist.enable();
        self.persist.note_start(self.core.now.unix_us / 1_000_000);
        if self.core.config.has_append_only_file() {
            // Its data are newer than those of an RDB file, even if there are none.
            return match self.begin_first_load()? {
                true => Ok(()),
                false => self.open_log(),
            };
        }
        self.look_for_manifest()?;
        let request = self.load_request();
        match self.core.host.open_rdb(request) {
            Ok(input) => {
                self.begin_loading(Some(input), Purpose::Start);
                Ok(())
            }
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
                self.warn_of_unread_log();
                Ok(())
            }
            Err(e) => Err(format!(
                "Fatal error: can't open the RDB file for reading: {e}"
            )),
        }
    }

    /// Loads a file, step by step.
    pub(crate) fn begin_loading(&mut self, input: Option<Box<dyn RdbIn>>, purpose: Purpose) {
        let p = &mut self.persist;
        (p.figures.keys_loaded, p.figures.keys_expired) = (0, 0);
        (p.empty_keys, p.hashes_expired) = (0, 0);
        p.loading = Some(Loading {
            input,
            total: 0,
            purpose,
            started_s: self.core.now.unix_us / 1_000_000,
            started_us: self.core.now.mono_us,
            used_mem: 0,
            stage: Stage::Reading,
            lost: SlotSet::new(),
        });
        self.update_restrictions();
    }

    /// Loads the files of a log, of so many bytes in all.
    pub(crate) fn begin_loading_log(&mut self, load: LogLoad, total: u64) {
        self.begin_loading(None, Purpose::Log(Box::new(load)));
        if let Some(loading) = &mut self.persist.loading {
            loading.total = total;
        }
    }

    /// Forgets what was being loaded.
    pub(crate) fn drop_loading(&mut self) {
        self.persist.loading = None;
        self.update_restrictions();
    }

    /// Gives up a primary's file that is being loaded, if there is one.
    pub(crate) fn give_up_sync(&mut self) {
        let is_sync = |loading: &mut Loading| matches!(loading.purpose, Purpose::Sync(_));
        let Some(loading) = self.persist.loading.take_if(is_sync) else {
            return;
        };
        self.update_restrictions();
        if let Purpose::Sync(mut load) = loading.purpose {
            if load.replaces {
                self.empty_data();
            }
            let beside = load.engine.take();
            load.tell(SyncEnd::GivenUp, beside);
        }
    }

    /// [`Executor::give_up_sync`], for a reason that the log has not heard yet.
    pub(crate) fn fail_sync(&mut self) {
        if let Some(loading) = &self.persist.loading
            && let Purpose::Sync(load) = &loading.purpose
        {
            tracing::warn!(
                "Failed trying to load the PRIMARY synchronization DB from {}, check server logs.",
                load.source()
            );
            self.give_up_sync();
        }
    }

    /// Another file of the primary's is about to have the name of the one that is being loaded, if
    /// there is one.
    pub(crate) fn note_next_file(&mut self) {
        if let Some(loading) = &mut self.persist.loading
            && let Purpose::Sync(load) = &mut loading.purpose
        {
            load.kept = None;
        }
    }

    /// The append-only file, if it is being loaded.
    pub(crate) fn log_being_loaded(&mut self) -> Option<&mut LogLoad> {
        match &mut self.persist.loading.as_mut()?.purpose {
            Purpose::Log(load) => Some(load),
            Purpose::Start | Purpose::Sync(_) => None,
        }
    }

    /// Whether a file is being loaded.
    pub fn is_loading(&self) -> bool {
        self.persist.loading.is_some()
    }

    /// Whether a file is being loaded that may be there in a moment.
    pub(crate) fn is_loading_briefly(&self) -> bool {
        let now_us = self.core.now.mono_us;
        let loading = self.persist.loading.as_ref();
        loading.is_some_and(|it| now_us.saturating_sub(it.started_us) < SHORT_LOAD_MS * 1000)
    }

    /// Whether a primary's file is being loaded that has come as a whole.
    pub(crate) fn is_loading_kept_file(&self) -> bool {
        let loading = self.persist.loading.as_ref();
        loading.is_some_and(|it| match &it.purpose {
            Purpose::Sync(load) => load.kept.is_some(),
            Purpose::Start | Purpose::Log(_) => false,
        })
    }

    /// Whether this node is loading its own keys: then those of slots that it loses meanwhile go when all are there.
    pub(crate) fn loses_later(&mut self, slots: &SlotSet) -> bool {
        match &mut self.persist.loading {
            Some(loading) if !matches!(loading.purpose, Purpose::Sync(_)) => {
                loading.lost.extend(slots);
                true
            }
            _ => false,
        }
    }

    /// Why the process ended by itself, if it was an error.
    pub fn fatal(&self) -> Option<&'static str> {
        self.persist.fatal
    }

    pub(super) fn load_step(&mut self) {
        self.exchange_engines();
        let ended = self.load_log_step();
        self.exchange_engines();
        if let Some(well) = ended {
            self.end_loading(well);
        }
    }

    /// Puts the engine into which a file is loaded beside the data in place of theirs, and back again.
    fn exchange_engines(&mut self) {
        if let Some(Loading {
            purpose: Purpose::Sync(load),
            ..
        }) = &mut self.persist.loading
            && let Some(engine) = &mut load.engine
        {
            std::mem::swap(engine, &mut self.core.engine);
        }
    }

    /// [`Executor::load_some`], over all files.
    pub(crate) fn load_log_step(&mut self) -> Option<bool> {
        let is_file = self.persist.loading.as_ref()?.input.is_some();
        if is_file {
            let well = self.load_some()?;
            let loading = self.persist.loading.as_mut()?;
            if !well || !loading.purpose.is_log() {
                return Some(well);
            }
        }
        let mut loading = self.persist.loading.take()?;
        let Purpose::Log(load) = &mut loading.purpose else {
            return Some(false);
        };
        let result = match loading.input.take() {
            Some(input) => self
                .on_preamble_read(load, input.progress().0)
                .map(|_| false),
            None => self.load_log_some(load, &mut loading.input),
        };
        loading.stage = Stage::Reading;
        self.persist.loading = Some(loading);
        match result {
            Ok(false) => None,
            Ok(true) => Some(true),
            Err(e) => {
                tracing::error!("{e}");
                Some(false)
            }
        }
    }

    /// Executes some commands, or goes on with the next file. Returns whether there is none.
    fn load_log_some(
        &mut self,
        load: &mut LogLoad,
        input: &mut Option<Box<dyn RdbIn>>,
    ) -> Result<bool, String> {
        if load.has_commands() {
            self.load_commands(load)?;
            return Ok(false);
        }
        match self.next_log_part(load)? {
            Next::Rdb(file) => *input = Some(file),
            Next::Commands => {}
            Next::End => return Ok(true),
        }
        Ok(false)
    }

    /// Takes some of what has been read. Returns whether it was right once that was all.
    fn load_some(&mut self) -> Option<bool> {
        for _ in 0..BATCHES_A_TURN {
            let loading = self.persist.loading.as_mut()?;
            match loading.stage {
                Stage::Reading => {}
                Stage::Expecting(db, slot, keys) => {
                    if !self.core.engine.load_reserve(db, slot, keys) {
                        loading.stage = Stage::Reading;
                    }
                    continue;
                }
                Stage::Settling if self.core.engine.load_settle() => continue,
                Stage::Settling => return Some(true),
            }
            let Some(loaded) = loading.input.as_mut()?.poll() else {
                // The reader is behind: it is given a moment.
                if !loading.is_beside() {
                    self.core.host.sleep(std::time::Duration::from_micros(50));
                }
                return None;
            };
            match loaded {
                Loaded::Accepted => {
                    if let Purpose::Sync(load) = &mut loading.purpose {
                        if load.engine.is_none() {
                            load.replaces = true;
                            self.empty_for_sync();
                        }
                        self.forget_imports();
                    }
                }
                Loaded::SlotImport(job, ranges) => self.on_import_in_file(&job, &ranges),
                Loaded::Definition(kind, text) => {
                    if self.put_definition(kind, &text).is_err() {
                        return Some(false);
                    }
                }
                Loaded::EmptyKey(key) => self.skip_empty(&key),
                Loaded::Aux(name, body) if name == SCRIPT_FIELD.as_bytes() => {
                    // Only the stream behind the file calls them. Clients bring theirs anew, as
                    // with Valkey. The cluster may say later whom this node follows.
                    if self.core.follows() || self.core.settings.cluster_enabled {
                        self.keep_script_of_file(&body);
                    }
                }
                Loaded::Aux(name, value) => {
                    let used_mem = log_aux(&name, &value, self.core.now.unix_us / 1_000_000);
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
                            self.note_log_end(&value);
                        }
                        Purpose::Start => self.persist.note_history(&name, &value),
                    }
                }
                Loaded::Keys(mut batch) => {
                    self.go_on_with_history();
                    self.tell_expired(&batch);
                    if let Err(e) = self.put_keys(&mut batch, false) {
                        tracing::error!("{e}");
                        return Some(false);
                    }
                    if let Some(loading) = &mut self.persist.loading
                        && let Some(input) = &mut loading.input
                    {
                        input.give_back(batch);
                    }
                }
                Loaded::Expect { db, slot, keys } => {
                    loading.stage = Stage::Expecting(db, slot, keys);
                }
                Loaded::End => loading.stage = Stage::Settling,
                Loaded::Failed(failure) => {
                    failure.log();
                    let is_rdb = matches!(loading.purpose, Purpose::Start);
                    if failure.damaged && (is_rdb || self.is_loading_first_base()) {
                        self.core.host.report_rdb(&self.load_request().path);
                        tracing::warn!("Terminating server after rdb file reading failure.");
                    }
                    return Some(false);
                }
            }
        }
        None
    }

    fn end_loading(&mut self, well: bool) {
        let Some(loading) = self.persist.loading.take() else {
            return;
        };
        let lost = loading.lost;
        if let Purpose::Sync(load) = loading.purpose {
            self.update_restrictions();
            return self.end_sync(*load, well);
        }
        if let Purpose::Log(load) = &loading.purpose
            && let Some(asked) = load.asked
        {
            return self.end_reload(asked, well);
        }
        if !well {
            self.drop_first_base();
            self.persist.fatal = Some("Fatal error loading the DB, check server logs. Exiting.");
            self.core.set_ending(Ending::Done);
            return;
        }
        self.log_loaded();
        self.core.warn_of_unseen_database();
        if matches!(loading.purpose, Purpose::Log(_))
            && let Err(e) = self.open_log()
        {
            tracing::error!("{e}");
            self.persist.fatal = Some("Fatal error opening the append-only file. Exiting.");
            return self.core.set_ending(Ending::Done);
        }
        self.on_first_base_loaded();
        let us = self.core.now.mono_us.saturating_sub(loading.started_us);
        tracing::info!("DB loaded from disk: {:.3} seconds", us as f64 / 1e6);
        self.core.host.on_ready(&self.core.config);
        self.update_restrictions();
        self.go_on_with_history();
        self.lose_slots(lost);
    }

    fn end_sync(&mut self, mut load: SyncLoad, well: bool) {
        let beside = load.engine.take();
        if !well {
            tracing::warn!(
                "Failed trying to load the PRIMARY synchronization DB from {}, check server logs.",
                load.source()
            );
            if load.replaces {
                tracing::info!("PRIMARY <-> REPLICA sync: Discarding the half-loaded data");
                self.empty_data();
            }
            return load.tell(SyncEnd::Failed, beside);
        }
        self.log_loaded();
        let old = beside.map(|engine| {
            tracing::info!("PRIMARY <-> REPLICA sync: Swapping active DB with loaded DB");
            let old = self.replace_engine(engine);
            self.hide_imports_again();
            old
        });
        self.take_open_slots(&load.open_slots);
        self.on_synced(load.start.clone(), load.db, load.kept.as_deref());
        self.core.warn_of_unseen_database();
        load.tell(SyncEnd::Loaded, old);
    }

    fn log_loaded(&self) {
        let p = &self.persist;
        let empty = match p.empty_keys {
            0 => String::new(),
            n => format!(" empty keys skipped: {n},"),
        };
        tracing::info!(
            "Done loading RDB, keys loaded: {}, keys expired: {},{empty} all fields expired hashes: {}.",
            p.figures.keys_loaded,
            p.figures.keys_expired,
            p.hashes_expired
        );
    }

    pub(crate) fn put_definition(&mut self, kind: Kind, text: &[u8]) -> Result<(), ()> {
        self.core.engine.catalog.put(kind, text).map_err(|_| {
            tracing::error!("The file has a {} without a name", kind.title());
        })
    }

    /// Old versions have left such keys behind.
    fn skip_empty(&mut self, key: &[u8]) {
        self.persist.empty_keys += 1;
        if self.persist.empty_keys <= EMPTY_KEYS_LOGGED {
            tracing::info!("skipping empty key: {}", String::from_utf8_lossy(key));
        }
    }

    /// Followers that go on where this node has stopped still have the keys that are left out now,
    /// and the fields of hashes.
    fn tell_expired(&mut self, batch: &LoadBatch) {
        if self.may_be_copy() || !self.followers.is_active() {
            return;
        }
        let now_ms = self.core.now.unix_ms();
        for (db, key) in batch.expired(now_ms) {
            self.core.fx.propagate(db as u16, &[b"DEL", key]);
        }
        for (db, key, fields) in batch.expired_fields(now_ms) {
            // With its last field a hash goes.
            let mut argv: Vec<&[u8]> = vec![b"HDEL", key];
            argv.extend(fields.iter().map(|field| &**field));
            self.core.fx.propagate(db as u16, &argv);
        }
        self.flush_effects();
    }

    /// Puts keys in. One whose time has passed is left out, as on any primary.
    fn put_keys(&mut self, batch: &mut LoadBatch, merge: bool) -> Result<(), String> {
        let loading = self.persist.loading.as_ref();
        // The primary says when they go. And the commands behind a log's base may give them more time.
        let keeps_expired = self.may_be_copy() || loading.is_some_and(|l| l.purpose.is_log());
        let how = LoadMode {
            now_ms: self.core.now.unix_ms(),
            keeps_expired,
            merge,
        };
        let counts = self.core.engine.load(batch, how);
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
        self.persist.figures.keys_loaded += counts.loaded;
        self.persist.figures.keys_expired += counts.expired;
        self.persist.hashes_expired += counts.hashes_expired;
        Ok(())
    }

    /// Loads the file while everything else waits.
    ///
    /// # Errors
    /// It cannot be loaded, or not whole; what is wrong has been logged.
    pub(crate) fn load_now(&mut self, reload: Reload) -> Result<(), ()> {
        let mut input = match self.core.host.open_rdb(self.load_request()) {
            Ok(input) => input,
            Err(e) => {
                tracing::warn!("Can't open the RDB file for reading: {e}");
                return Err(());
            }
        };
        (
            self.persist.figures.keys_loaded,
            self.persist.figures.keys_expired,
        ) = (0, 0);
        self.persist.empty_keys = 0;
        self.persist.hashes_expired = 0;
        loop {
            match input.wait() {
                Loaded::Accepted => {
                    if reload.flush {
                        tracing::info!("RDB signature and version check passed. Flushing old data");
                        self.core.engine.flush(None);
                        self.core.engine.catalog.clear_all();
                    }
                }
                Loaded::EmptyKey(key) => self.skip_empty(&key),
                Loaded::Definition(kind, text) => {
                    let name = kind.name_of(&text).unwrap_or_default();
                    let is_there = self.core.engine.catalog.of(kind).has(&name);
                    if !reload.flush && !reload.merge && is_there {
                        let name = String::from_utf8_lossy(&name);
                        tracing::warn!("{kind:?} '{name}' already exists");
                        return Err(());
                    }
                    self.put_definition(kind, &text)?;
                }
                // It was known here when the file was written.
                Loaded::SlotImport(..) => {}
                Loaded::Aux(name, value) => {
                    log_aux(&name, &value, self.core.now.unix_us / 1_000_000);
                }
                Loaded::Keys(mut batch) => {
                    if let Err(e) = self.put_keys(&mut batch, reload.merge) {
                        tracing::error!("{e}");
                        return Err(());
                    }
                    input.give_back(batch);
                }
                Loaded::Expect { db, slot, keys } => {
                    while self.core.engine.load_reserve(db, slot, keys) {}
                }
                Loaded::End => {
                    while self.core.engine.load_settle() {}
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
