//! The append-only file of a node under `durability async`, in Valkey's form: a base with the data as
//! they were at some time, files with the effects since, and a manifest that names them.
//!
//! The executor hands effects to a [`LogOut`] of its host at the end of each turn. With `appendfsync
//! always` replies wait until what was executed before them is on the disk
//! ([`Executor::hold_unsynced`]), and one sync covers all that has gathered ([`Executor::commit_log`]).
//!
//! A rewrite is a snapshot, taken in steps, with a new file for the effects since. Nothing stops, and no
//! process is forked.
//!
//! A start reads what the process before it has written. That may be in the page cache alone. The
//! process was killed before its sync, or a sync has failed, after which the system calls pages
//! clean that it has not written. Only writing them again, and a sync that succeeds, proves
//! anything. So each start writes the end of the last file again. Notes in the file say how much
//! was not synced when they were written ([`UNNOTED_BYTES`]). Valkey passes over them.

mod beside_rdb;
mod load;
mod manifest;

pub(crate) use beside_rdb::LOG_END_FIELD;
pub(crate) use load::{LogLoad, NOT_RELOADED, Next};
pub use manifest::{BadManifest, Manifest, Part, Saved};

use super::save::{Keys, Saving};
use crate::core::files::{LogOut, SaveRequest, SyncPolicy};
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::sinks::{Around, Piece, Sink};
use holdfast_raft_log::planted::planted;
use holdfast_rdb::RdbVersion;
use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};

/// What a note begins with that says how many bytes before it may not be on the disk.
const UNSYNCED: &str = "#UNSYNCED:";
/// A process logs no more than this without such a note in front. A start that finds none writes
/// so much again.
const UNNOTED_BYTES: u64 = 4 << 20;
/// Unsynced bytes above which clients wait.
const BEHIND_BYTES: u64 = 64 << 20;
/// How long what is logged with `appendfsync always` waits for more at most, while the disk is idle.
const GATHER_US: u64 = 2000;
/// After so many rewrites that have failed in a row the next ones wait.
const FAILURES_AT_ONCE: u64 = 3;
/// For so long at most, in minutes.
const DELAY_MINUTES_MAX: u64 = 60;
/// A first base that has failed is begun again after so much time at least.
const BASE_RETRY_MS: u64 = 1000;

/// Whether effects are logged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LogState {
    #[default]
    Off,
    /// The first base is being made. What is executed meanwhile is in a file that nobody names yet.
    Waiting,
    On,
}

/// A base being made.
struct Rewrite {
    saving: Saving,
    file: PathBuf,
    is_rdb: bool,
    started_s: u64,
    /// The same by the monotonic clock, in milliseconds.
    started_ms: u64,
}

#[derive(Default)]
pub struct AppendOnly {
    pub(crate) state: LogState,
    has_rested: bool,
    manifest: Manifest,
    out: Option<Box<dyn LogOut>>,
    /// Bytes handed to `out`.
    given: u64,
    /// The same when the last note said how many of them were not synced.
    noted_at: u64,
    /// How long the file is that `out` appends to.
    out_bytes: u64,
    /// The data in memory come from these files, or were logged there.
    has_led: bool,
    /// The RDB file that is being loaded as the first base.
    first_base: Option<PathBuf>,
    /// Since when what is logged waits for more to come, in microseconds.
    gathers_since_us: Option<u64>,
    /// Offsets of the stream behind what was given, with the counts of bytes then.
    offsets: VecDeque<(u64, JournalPos)>,
    /// Up to where the stream is on the disk.
    synced: JournalPos,
    rewrite: Option<Rewrite>,
    pub(crate) is_scheduled: bool,
    pub(crate) base_bytes: u64,
    pub(crate) bytes: u64,
    /// The second of the last note of the time.
    noted_s: u64,
    synced_at_ms: u64,
    pub(crate) rewrites: u64,
    pub(crate) failures: u64,
    /// The next automatic rewrite is no sooner than this; and for how many minutes it waits.
    not_before: (u64, u64),
    /// The same for a first base after one that has failed, by the monotonic clock in milliseconds.
    /// 0: none has.
    base_not_before_ms: u64,
    pub(crate) last_rewrite_ok: Option<bool>,
    pub(crate) last_took_s: Option<u64>,
    pub(crate) last_write_failed: Option<String>,
}

impl AppendOnly {
    /// Whether effects are to be encoded for it.
    pub(crate) fn wants_effects(&self) -> bool {
        self.out.is_some()
    }

    /// Whether a start would find older data than those that are in memory, although this node was
    /// to log them all the time.
    pub(crate) fn lacks_base(&self) -> bool {
        self.state == LogState::Waiting && self.has_rested
    }

    /// Whether the first base could not be written when that was tried last. Nobody knows how long
    /// the disk does not take it.
    pub(crate) fn base_has_failed(&self) -> bool {
        self.base_not_before_ms > 0
    }

    /// Whether the next turn shows if more comes that the next sync is to cover.
    pub(crate) fn gathers(&self) -> bool {
        self.gathers_since_us.is_some()
    }

    /// Whether a rewrite is under way, and since when in seconds.
    pub(crate) fn rewriting_since_s(&self) -> Option<u64> {
        self.rewrite.as_ref().map(|r| r.started_s)
    }

    pub(crate) fn rewriting(&self) -> Option<&Saving> {
        self.rewrite.as_ref().map(|r| &r.saving)
    }

    pub(super) fn rewriting_mut(&mut self) -> Option<&mut Saving> {
        self.rewrite.as_mut().map(|r| &mut r.saving)
    }

    /// Up to where the stream of effects is on the disk. `None`: it is not logged.
    pub(crate) fn synced(&self) -> Option<JournalPos> {
        match self.state {
            LogState::Off => None,
            // Nothing is worth anything without the base.
            LogState::Waiting => Some(JournalPos(0)),
            LogState::On => Some(self.newly_synced().1),
        }
    }

    /// How many of `offsets` have been reached, and the last of them.
    fn newly_synced(&self) -> (usize, JournalPos) {
        let synced = self.out.as_ref().map_or(0, |out| out.synced());
        let reached = self
            .offsets
            .iter()
            .take_while(|(given, _)| *given <= synced);
        let count = reached.count();
        let last = count.checked_sub(1).and_then(|at| self.offsets.get(at));
        (count, last.map_or(self.synced, |(_, offset)| *offset))
    }

    fn note_synced(&mut self) {
        let (count, offset) = self.newly_synced();
        self.offsets.drain(..count);
        self.synced = offset;
    }
}

impl Sink for AppendOnly {
    /// There may be no bytes for the file: not all that followers are sent is logged.
    fn take(&mut self, piece: &mut Piece<'_>, around: &mut Around<'_>) {
        let (log, bytes, end) = (self, piece.file, piece.end);
        let Some(out) = &mut log.out else { return };
        let now_s = around.now.unix_us / 1_000_000;
        let mut notes = String::new();
        if log.noted_s != now_s && around.settings.log_notes_time && !bytes.is_empty() {
            log.noted_s = now_s;
            notes = format!("#TS:{now_s}\r\n");
        }
        let unnoted = log.given - log.noted_at + (notes.len() + bytes.len()) as u64;
        if unnoted > UNNOTED_BYTES && !bytes.is_empty() {
            // It counts from its own place, so it comes first.
            let unsynced = log.given.saturating_sub(out.synced());
            notes.insert_str(0, &format!("{UNSYNCED}{unsynced}\r\n"));
            log.noted_at = log.given;
        }
        for part in [notes.as_bytes(), bytes] {
            if !part.is_empty() {
                out.append(part);
            }
            log.given += part.len() as u64;
            log.bytes += part.len() as u64;
            log.out_bytes += part.len() as u64;
        }
        let given = log.given;
        if let Some(last) = log.offsets.back_mut().filter(|last| last.0 == given) {
            // There is nothing to be synced for it.
            last.1 = end;
            return;
        }
        let syncing = out.syncing();
        let unsynced = log.offsets.iter().rev();
        let unsynced = unsynced.take_while(|(given, _)| *given > syncing);
        if unsynced.take(2).count() == 2 {
            // What comes between two syncs need not be told apart. But the place before stays: the
            // next sync reaches it, however much comes meanwhile.
            log.offsets.pop_back();
        }
        log.offsets.push_back((log.given, end));
    }
}

/// The number in a note of what is not synced. `None`: it is another one.
pub(crate) fn unsynced_bytes(note: &[u8]) -> Option<u64> {
    let number = note.strip_prefix(UNSYNCED.as_bytes())?;
    std::str::from_utf8(number).ok()?.parse().ok()
}

fn policy(name: &str) -> SyncPolicy {
    match name {
        "always" => SyncPolicy::Always,
        "no" => SyncPolicy::Never,
        _ => SyncPolicy::EverySecond,
    }
}

impl Executor {
    /// Where it was begun, and where the next start looks for it. `CONFIG SET dir` is for
    /// RDB files. If a rewrite went there, a start would find the older files, or none.
    fn log_dir(&self) -> PathBuf {
        self.core
            .config
            .log_path(self.core.config.get("appenddirname"))
    }

    fn log_path(&self, name: &[u8]) -> PathBuf {
        use std::os::unix::ffi::OsStrExt;
        self.log_dir().join(std::ffi::OsStr::from_bytes(name))
    }

    fn manifest_path(&self) -> PathBuf {
        let name = format!("{}.manifest", self.core.config.get("appendfilename"));
        self.log_path(name.as_bytes())
    }

    fn temporary_incr(&self) -> PathBuf {
        let name = format!("temp-{}.incr", self.core.config.get("appendfilename"));
        self.log_path(name.as_bytes())
    }

    /// What `appendfsync` asks for. During a rewrite it may be less, but for `always`: replies wait for that.
    fn sync_policy(&self) -> SyncPolicy {
        let rests = self.core.config.yes("no-appendfsync-on-rewrite")
            && (self.log.rewrite.is_some() || self.is_saving());
        match policy(self.core.config.get("appendfsync")) {
            SyncPolicy::EverySecond if rests => SyncPolicy::Never,
            policy => policy,
        }
    }

    /// Writes the manifest, unless that changes nothing: a node can start on a full disk.
    fn write_manifest(&mut self, manifest: Manifest) -> io::Result<()> {
        if manifest == self.log.manifest {
            return Ok(());
        }
        let (path, text) = (self.manifest_path(), manifest.text());
        let known = &self.log.manifest;
        for part in manifest.parts().filter(|part| !known.names(&part.name)) {
            self.core.host.permit_as(&self.log_path(&part.name), &path);
        }
        let written = self.core.host.replace_file(&path, &text);
        // If only its directory could not be synced, it is there all the same.
        if written.is_ok()
            || self
                .core
                .host
                .read_file(&path)
                .is_ok_and(|there| there == text)
        {
            self.log.manifest = manifest;
        }
        written
    }

    /// Gives files their names, and has the manifest name them. If that fails they go.
    fn put_files(&mut self, files: &[(PathBuf, Vec<u8>)], manifest: Manifest) -> io::Result<()> {
        let rename = |(from, name): &(PathBuf, Vec<u8>)| {
            let to = self.log_path(name);
            self.core.host.rename_file(from, &to)
        };
        let renamed = files.iter().try_for_each(rename);
        let put = renamed.and_then(|()| self.write_manifest(manifest));
        if put.is_err() {
            for (from, name) in files {
                // It has its new name, unless that is what has failed.
                let _ = self.core.host.remove_file(from);
                self.drop_unnamed(name);
            }
        }
        put
    }

    /// Removes a file, unless a start would read it. It may be what fills the disk.
    fn drop_unnamed(&self, name: &[u8]) {
        if !self.log.manifest.names(name) {
            // It may be gone already.
            let _ = self.core.host.remove_file(&self.log_path(name));
        }
    }

    /// The process has loaded what there was, or there was nothing: effects are logged from now on.
    ///
    /// # Errors
    /// They cannot be.
    pub(super) fn open_log(&mut self) -> Result<(), String> {
        let file = self.core.config.get("appendfilename").to_owned();
        let dir = self.log_dir();
        self.core.host.make_dir(&dir).map_err(|e| {
            format!(
                "Can't open or create append-only dir {}: {e}",
                dir.display()
            )
        })?;
        let mut manifest = self.log.manifest.clone();
        manifest.saved = Saved::No;
        if manifest.is_empty() {
            let is_rdb = self.core.config.yes("aof-use-rdb-preamble");
            let name = manifest.new_base(&file, is_rdb);
            let path = self.log_path(&name);
            self.save_base_now(path, is_rdb)?;
            let name = String::from_utf8_lossy(&name).into_owned();
            tracing::info!("Creating AOF base file {name} on server start");
        }
        let is_new = manifest.incr.is_empty();
        let name = match manifest.incr.last() {
            Some(last) => last.name.clone(),
            None => manifest.new_incr(&file),
        };
        let (path, shown) = (
            self.log_path(&name),
            String::from_utf8_lossy(&name).into_owned(),
        );
        if is_new {
            // A crash may have left one that no manifest names.
            let emptied = self.core.host.replace_file(&path, b"");
            emptied.map_err(|e| format!("Can't create the append-only file {shown}: {e}"))?;
        }
        let out = self.core.host.open_log_out(&path, self.sync_policy());
        let out = out.map_err(|e| format!("Can't open the append-only file {shown}: {e}"))?;
        let written = self.write_manifest(manifest);
        written.map_err(|e| format!("Can't write the AOF manifest: {e}"))?;
        match is_new {
            true => tracing::info!("Creating AOF incr file {shown} on server start"),
            false => tracing::info!("Opening AOF incr file {shown} on server start"),
        }
        let bytes = self
            .core
            .host
            .file_head(&path)
            .map_or(0, |(bytes, _)| bytes);
        self.begin_logging(out);
        self.log.out_bytes += bytes;
        (self.log.state, self.log.has_led) = (LogState::On, true);
        // A crash may have left old files.
        self.drop_old_logs();
        Ok(())
    }

    /// What is executed from now on goes there.
    pub(crate) fn begin_logging(&mut self, out: Box<dyn LogOut>) {
        self.flush_effects();
        self.log.out = Some(out);
        (self.log.given, self.log.noted_at) = (0, 0);
        self.log.out_bytes = 0;
        self.log.offsets.clear();
        self.log.synced = self.core.shard.journal.position();
        self.log.noted_s = 0;
        self.encode_effects();
        self.select_in_log();
    }

    /// What comes next is for the database that the primary's stream has selected, if there is
    /// one. The file may have selected none yet, or another one.
    pub(crate) fn select_in_log(&mut self) {
        self.core.fx.reset_stream();
        if let Some(db) = self.streamed_db() {
            let mut bytes = Vec::new();
            holdfast_resp::write::command(&mut bytes, &["SELECT", &db.to_string()]);
            self.pour(Piece::of_file(&bytes));
        }
    }

    /// What this turn has said to clients leaves once all that was executed before is on the disk.
    pub(crate) fn hold_unsynced(&mut self) {
        let Some(out) = self
            .log
            .out
            .as_ref()
            .filter(|_| self.core.settings.syncs_always)
        else {
            return;
        };
        if out.synced() >= self.log.given || planted("reply_before_log_sync") {
            return;
        }
        self.core.hold_replies(JournalPos(self.log.given));
    }

    /// With `appendfsync always`: whether writes wait until a start would find them.
    #[inline]
    pub(crate) fn awaits_base(&self) -> bool {
        self.core.settings.syncs_always && self.log.lacks_base()
    }

    /// With `appendfsync always`: has the disk take what was logged, once it has what it was given
    /// before. `more_comes`: that is worth a short wait.
    pub(crate) fn commit_log(&mut self, more_comes: bool) {
        let now_us = self.core.now.mono_us;
        let log = &mut self.log;
        let since_us = log.gathers_since_us.take().unwrap_or(now_us);
        let out = log.out.as_mut().filter(|_| self.core.settings.syncs_always);
        let Some(out) = out else { return };
        let syncing = out.syncing();
        // The end of a sync begins a turn.
        if out.synced() < syncing || syncing >= log.given {
            return;
        }
        match more_comes && now_us.saturating_sub(since_us) < GATHER_US {
            true => log.gathers_since_us = Some(since_us),
            false => out.commit(),
        }
    }

    /// Up to where replies may leave, by the count of [`Executor::hold_unsynced`]. `None`: the journal says that.
    pub(crate) fn released_by_log(&self) -> Option<JournalPos> {
        let out = self.log.out.as_ref()?;
        let released = match self.core.settings.syncs_always {
            true => out.synced(),
            false => u64::MAX,
        };
        Some(JournalPos(released))
    }

    /// How much the disk has while clients wait for it to take more. `None`: nobody waits for it.
    pub fn awaits_disk(&self) -> Option<u64> {
        let log = &self.log;
        let out = log.out.as_ref().filter(|_| self.core.settings.syncs_always);
        let synced = out.map(|out| out.synced());
        let synced = synced.filter(|synced| *synced < log.given);
        match self.waits_for_disk() {
            true => Some(synced.unwrap_or(0) + self.drafts_taken()),
            false => synced,
        }
    }

    /// Bytes that are in memory until the disk has taken them.
    pub(crate) fn bytes_for_log(&self) -> u64 {
        let log = &self.log;
        let Some(out) = &log.out else { return 0 };
        match self.core.settings.syncs_always {
            true => log.given.saturating_sub(out.synced()),
            false => out.unwritten(),
        }
    }

    /// Whether so much waits for the disk that clients have to.
    pub(crate) fn is_log_behind(&self) -> bool {
        self.core.settings.syncs_always && self.bytes_for_log() > BEHIND_BYTES
    }

    /// Whether a replica is to take no more of its primary's stream for now. What a full disk does
    /// not take stays in memory, also where nobody waits for a sync. A primary refuses writes then.
    pub(crate) fn holds_stream(&self) -> bool {
        self.bytes_for_log() > BEHIND_BYTES
    }

    /// `BGREWRITEAOF`, or what begins one by itself.
    ///
    /// # Errors
    /// It cannot begin; the log says why.
    pub(crate) fn begin_rewrite(&mut self) -> Result<(), ()> {
        let began = self.try_rewrite();
        if let Err(e) = &began {
            tracing::warn!("Can't rewrite append only file in background: {e}");
            self.log.last_rewrite_ok = Some(false);
            // Each further try would wait for the disk, and may leave another file behind.
            self.log.failures += 1;
            self.drop_unnamed_log(self.core.now.mono_ms());
        }
        began.map_err(drop)
    }

    /// Whether a rewrite can begin without a long wait for the disk. If not, what was logged so
    /// far is synced meanwhile.
    pub(crate) fn settles_soon(&mut self) -> bool {
        let is_on = self.log.state == LogState::On;
        let out = self.log.out.as_mut().filter(|_| is_on);
        out.is_none_or(|out| out.settles_soon())
    }

    fn try_rewrite(&mut self) -> io::Result<()> {
        self.flush_effects();
        let dir = self.log_dir();
        self.core.host.make_dir(&dir)?;
        let incr = match self.log.state {
            LogState::Off => None,
            LogState::Waiting => Some(self.temporary_incr()),
            LogState::On => {
                let mut manifest = self.log.manifest.clone();
                let name = manifest.new_incr(self.core.config.get("appendfilename"));
                let path = self.log_path(&name);
                // A file that is not the last one has to be whole.
                if let Some(out) = &mut self.log.out {
                    out.settle()?;
                }
                // The manifest names no file that is not there.
                self.core.host.replace_file(&path, b"")?;
                self.write_manifest(manifest)?;
                Some(path)
            }
        };
        if let Some(path) = incr {
            let policy = self.sync_policy();
            match (&mut self.log.out, self.log.state) {
                (Some(out), LogState::On) => {
                    out.switch(&path)?;
                    self.log.out_bytes = 0;
                    self.select_in_log();
                }
                _ => {
                    self.core.host.replace_file(&path, b"")?;
                    let out = self.core.host.open_log_out(&path, policy)?;
                    self.begin_logging(out);
                }
            }
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            tracing::info!("Creating AOF incr file {name} on background rewrite");
        }
        let is_rdb = self.core.config.yes("aof-use-rdb-preamble");
        let name = format!("temp-rewriteaof-bg-{}.aof", std::process::id());
        let file = self.core.config.log_path(&name);
        let request = self.base_request(file.clone(), is_rdb);
        let saving = self.begin_snapshot(request, RdbVersion::V80, Keys::Own);
        let saving = saving.map_err(io::Error::other)?;
        self.log.rewrites += 1;
        self.log.is_scheduled = false;
        self.log.rewrite = Some(Rewrite {
            saving,
            file,
            is_rdb,
            started_s: self.core.now.unix_us / 1_000_000,
            started_ms: self.core.now.mono_ms(),
        });
        self.set_sync_policy();
        tracing::info!(
            "Background append only file rewriting started by pid {}",
            std::process::id()
        );
        Ok(())
    }

    fn base_request(&mut self, path: PathBuf, is_rdb: bool) -> SaveRequest {
        let temporary = self.temporary_name();
        SaveRequest {
            path,
            // A file cannot be renamed to another disk.
            temporary: self.core.config.log_path(&temporary),
            checksum: self.core.config.yes("rdbchecksum"),
            incremental_sync: self.core.config.yes("aof-rewrite-incremental-fsync"),
            send: None,
            as_commands: !is_rdb,
            notes_time: self.core.settings.log_notes_time,
        }
    }

    fn save_base_now(&mut self, path: PathBuf, is_rdb: bool) -> Result<(), String> {
        let request = self.base_request(path, is_rdb);
        let saving = self.begin_snapshot(request, RdbVersion::V80, Keys::Own)?;
        self.run_save(saving).map(drop)
    }

    /// Goes on with a rewrite.
    pub(super) fn rewrite_turn(&mut self) {
        let (now_us, durable) = (self.core.now.mono_us, self.core.shard.journal.durable());
        let allowed = self.rewrite_keys_allowed();
        let Some(rewrite) = &mut self.log.rewrite else {
            return;
        };
        let saving = &mut rewrite.saving;
        saving.feed(
            &mut self.core.engine,
            allowed,
            now_us,
            durable,
            &*self.core.host,
        );
        let Some(outcome) = saving.outcome() else {
            return;
        };
        let Some(rewrite) = self.log.rewrite.take() else {
            return;
        };
        let now_s = self.core.now.unix_us / 1_000_000;
        self.log.last_took_s = Some(now_s.saturating_sub(rewrite.started_s));
        let result = match outcome {
            Ok(()) => {
                tracing::info!("Background AOF rewrite terminated with success");
                self.put_base(&rewrite).map_err(|e| e.to_string())
            }
            Err(e) => Err(e),
        };
        let started_ms = rewrite.started_ms;
        self.end_rewrite(rewrite);
        self.log.last_rewrite_ok = Some(result.is_ok());
        match result {
            Ok(()) => self.log.failures = 0,
            Err(e) => {
                tracing::warn!("Background AOF rewrite terminated with error: {e}");
                self.log.failures += 1;
                self.drop_unnamed_log(started_ms);
            }
        }
        self.set_sync_policy();
    }

    /// What a rewrite has written goes, unless it has become the base. It may be whole although the
    /// rewrite is given up.
    fn end_rewrite(&mut self, rewrite: Rewrite) {
        // From now on nobody gives the file this name.
        self.end_snapshot(Some(rewrite.saving));
        // It may not be there.
        let _ = self.core.host.remove_file(&rewrite.file);
    }

    /// The first base has failed: what was logged beside it is worth nothing. It begins again, but
    /// not at once: the disk may be full. As much time passes as this one took.
    fn drop_unnamed_log(&mut self, begun_ms: u64) {
        if self.log.state != LogState::Waiting {
            return;
        }
        if self.take_out().is_some() {
            let path = self.temporary_incr();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            tracing::info!("Removing the temp incr aof file {name} in the background");
            self.encode_effects();
            // Nobody names it.
            let _ = self.core.host.remove_file(&path);
        }
        self.log.is_scheduled = true;
        let now_ms = self.core.now.mono_ms();
        let pause_ms = BASE_RETRY_MS.max(now_ms.saturating_sub(begun_ms));
        self.log.base_not_before_ms = now_ms + pause_ms;
        // Who waits for it hears that it may take long.
        self.core.retry_parked_later();
    }

    /// The first base was put off, and the process ends. Without it the next start would begin
    /// without any data.
    ///
    /// # Errors
    /// It cannot be written.
    pub(crate) fn write_first_base(&mut self) -> Result<(), String> {
        let file = self.core.config.get("appendfilename").to_owned();
        let is_rdb = self.core.config.yes("aof-use-rdb-preamble");
        let dir = self.log_dir();
        self.core.host.make_dir(&dir).map_err(|e| e.to_string())?;
        let mut manifest = self.log.manifest.clone();
        let name = manifest.new_base(&file, is_rdb);
        let path = self.log_path(&name);
        self.save_base_now(path, is_rdb)?;
        // Nothing is executed any more.
        manifest.settle(0);
        let written = self.write_manifest(manifest);
        written.map_err(|e| {
            self.drop_unnamed(&name);
            e.to_string()
        })?;
        self.drop_old_logs();
        Ok(())
    }

    fn put_base(&mut self, rewrite: &Rewrite) -> io::Result<()> {
        let file = self.core.config.get("appendfilename").to_owned();
        let mut manifest = self.log.manifest.clone();
        let base = manifest.new_base(&file, rewrite.is_rdb);
        let mut files = vec![(rewrite.file.clone(), base)];
        if self.log.state == LogState::Waiting {
            files.push((self.temporary_incr(), manifest.new_incr(&file)));
        }
        manifest.settle(usize::from(self.log.state != LogState::Off));
        self.put_files(&files, manifest)?;
        if self.log.state == LogState::Waiting {
            (self.log.state, self.log.has_led) = (LogState::On, true);
            self.core.retry_parked_later();
        }
        self.measure_log();
        // What has come meanwhile counts, too. Otherwise the next rewrite would begin at once where
        // much is written.
        self.log.base_bytes = self.log.bytes;
        self.drop_old_logs();
        Ok(())
    }

    /// Notes how long the files are.
    pub(super) fn measure_log(&mut self) {
        let length = |part: &Part| self.core.host.file_head(&self.log_path(&part.name));
        let length = |part: &Part| length(part).map_or(0, |(bytes, _)| bytes);
        let base = self.log.manifest.base.as_ref().map_or(0, length);
        let all = self.log.manifest.parts().map(length).sum();
        (self.log.base_bytes, self.log.bytes) = (base, all);
    }

    /// Removes files that nobody needs. Until they are gone the manifest knows them: behind a crash
    /// nobody else would.
    pub(crate) fn drop_old_logs(&mut self) {
        if self.core.config.yes("aof-disable-auto-gc") || self.log.manifest.history.is_empty() {
            return;
        }
        let mut manifest = self.log.manifest.clone();
        for part in std::mem::take(&mut manifest.history) {
            let name = String::from_utf8_lossy(&part.name).into_owned();
            tracing::info!("Removing the history file {name} in the background");
            self.drop_unnamed(&part.name);
        }
        if let Err(e) = self.write_manifest(manifest) {
            tracing::warn!("The AOF manifest still names files that are gone: {e}");
        }
    }

    pub(super) fn set_sync_policy(&mut self) {
        let policy = self.sync_policy();
        if let Some(out) = &mut self.log.out {
            out.set_policy(policy);
        }
    }

    /// Takes over directives that have been changed. If a first base cannot be begun now, that is tried again later.
    pub(crate) fn take_log_settings(&mut self, changed: &[&'static str]) {
        if changed.contains(&"appendonly") {
            match self.core.config.has_append_only_file() {
                true => self.start_log(),
                false if self.log.state == LogState::Off => {}
                false => self.stop_log(),
            }
        }
        if changed.contains(&"appendfsync") || changed.contains(&"no-appendfsync-on-rewrite") {
            self.set_sync_policy();
            self.release_held();
            // Writes may have waited for a base.
            self.core.retry_parked_later();
        }
        if changed.contains(&"aof-disable-auto-gc") {
            self.drop_old_logs();
        }
        if changed.contains(&"replica-read-only") {
            self.encode_effects();
        }
    }

    /// Goes on logging, if that is wanted. The file has rested, and the data may have been replaced
    /// since, by those of a primary.
    ///
    /// A start finds the old ones until there is a base. So with `appendfsync always` writes wait
    /// for it ([`Executor::awaits_base`]), and are refused once it could not be written. They do
    /// not wait where `CONFIG SET` has begun the first file: nothing was promised there before.
    pub(crate) fn resume_log(&mut self) {
        if self.core.config.has_append_only_file() && self.log.state == LogState::Off {
            self.log.has_rested = true;
            self.start_log();
        }
    }

    /// Logs effects from now on, beginning with the data as they are.
    pub(crate) fn start_log(&mut self) {
        if self.log.state != LogState::Off || !self.persist.enabled || self.is_loading() {
            return;
        }
        self.log.state = LogState::Waiting;
        self.log.base_not_before_ms = 0;
        if self.log.rewrite.is_some() {
            tracing::info!(
                "AOF was enabled but there is already an AOF rewriting in background. Stopping background AOF and \
                 starting a rewrite now."
            );
            self.cancel_rewrite();
        }
        if self.is_saving() || self.core.is_executing_transaction() {
            self.log.is_scheduled = true;
            tracing::info!(
                "AOF was enabled but there is already another background operation. An AOF background was scheduled to \
                 start when possible."
            );
        } else if self.begin_rewrite().is_err() {
            self.log.is_scheduled = true;
        }
    }

    /// The data are those of this file, which has come from a primary. It becomes the base, so
    /// that none need be written.
    ///
    /// # Errors
    /// It cannot, and a base has to be written.
    pub(crate) fn start_log_with_file(&mut self, from: &Path) -> io::Result<()> {
        let file = self.core.config.get("appendfilename").to_owned();
        let dir = self.log_dir();
        self.core.host.make_dir(&dir)?;
        let mut manifest = self.log.manifest.clone();
        let base = manifest.new_base(&file, true);
        manifest.settle(0);
        let incr = manifest.new_incr(&file);
        let to = self.log_path(&base);
        self.core.host.rename_file(from, &to)?;
        let path = self.log_path(&incr);
        // The manifest comes last. No start would succeed if it named a base that has gone back.
        let opened = self
            .core
            .host
            .replace_file(&path, b"")
            .and_then(|()| self.core.host.open_log_out(&path, self.sync_policy()))
            .and_then(|out| self.write_manifest(manifest).map(|()| out));
        let out = match opened {
            Ok(out) => out,
            Err(e) => {
                if !self.log.manifest.names(&base) {
                    // Where it was it is of use.
                    let _ = self.core.host.rename_file(&to, from);
                }
                return Err(e);
            }
        };
        self.begin_logging(out);
        (self.log.state, self.log.has_led) = (LogState::On, true);
        self.measure_log();
        self.drop_old_logs();
        tracing::info!(
            "Reused RDB file from primary sync as AOF base file: {}",
            String::from_utf8_lossy(&base)
        );
        Ok(())
    }

    /// Effects are not logged any more. The files stay as they are.
    pub(crate) fn stop_log(&mut self) {
        self.flush_effects();
        self.cancel_rewrite();
        if let Some(mut out) = self.take_out() {
            out.close();
        }
        if self.log.state == LogState::Waiting {
            // Nobody names it; it may not be there.
            let _ = self.core.host.remove_file(&self.temporary_incr());
        }
        self.log.state = LogState::Off;
        self.log.has_rested = false;
        self.log.is_scheduled = false;
        self.log.offsets.clear();
        self.encode_effects();
        self.release_held();
        self.core.retry_parked_later();
        self.listeners
            .waiting
            .unblock_who_wait_for_log(&mut self.core);
    }

    /// Nothing more goes there. That it could not be written keeps no client from writing any more.
    fn take_out(&mut self) -> Option<Box<dyn LogOut>> {
        self.log.last_write_failed = None;
        self.update_restrictions();
        self.log.out.take()
    }

    fn cancel_rewrite(&mut self) {
        if let Some(rewrite) = self.log.rewrite.take() {
            tracing::info!("Killing running AOF rewrite child: {}", std::process::id());
            self.end_rewrite(rewrite);
        }
    }

    /// What is due some times a second.
    pub(crate) fn log_cron(&mut self) {
        self.look_at_log();
        if self.log.rewrite.is_some() || self.is_saving() || self.is_loading() {
            return;
        }
        let is_put_off = match self.log.state {
            LogState::Waiting => self.core.now.mono_ms() < self.log.base_not_before_ms,
            _ => self.log.is_scheduled && (!self.settles_soon() || self.is_rewrite_limited()),
        };
        if self.log.is_scheduled && !is_put_off || self.has_log_grown() {
            // A failure has been noted.
            let _ = self.begin_rewrite();
        }
    }

    /// Has the log synced once a second, and notes whether it can be written. Also while a script
    /// runs: others have written just before that.
    pub(crate) fn look_at_log(&mut self) {
        self.log.note_synced();
        let now_ms = self.core.now.mono_ms();
        let Some(out) = &mut self.log.out else { return };
        if now_ms.saturating_sub(self.log.synced_at_ms) >= 1000 {
            self.log.synced_at_ms = now_ms;
            out.tick();
        }
        let failure = out.failure();
        if failure != self.log.last_write_failed {
            match &failure {
                Some(e) => tracing::warn!("Error writing to the AOF file: {e}"),
                None => tracing::warn!("AOF write error looks solved. The server can write again."),
            }
            self.log.last_write_failed = failure;
            self.update_restrictions();
        }
    }

    /// Whether the files have grown so much that a rewrite is worth it.
    fn has_log_grown(&mut self) -> bool {
        let percent = self.core.config.size("auto-aof-rewrite-percentage") as u64;
        let log = &self.log;
        if log.state != LogState::On
            || percent == 0
            || log.bytes <= self.core.config.size("auto-aof-rewrite-min-size") as u64
        {
            return false;
        }
        let growth = (log.bytes * 100 / log.base_bytes.max(1)).saturating_sub(100);
        if growth < percent || !self.settles_soon() || self.is_rewrite_limited() {
            return false;
        }
        tracing::info!("Starting automatic rewriting of AOF on {growth}% growth");
        true
    }

    /// Each failure leaves a file behind: after some in a row, the next try waits longer and longer.
    fn is_rewrite_limited(&mut self) -> bool {
        let now_s = self.core.now.unix_us / 1_000_000;
        let log = &mut self.log;
        let (at_s, minutes) = log.not_before;
        if log.failures < FAILURES_AT_ONCE {
            log.not_before = (0, 0);
            return false;
        }
        if at_s != 0 {
            log.not_before.0 = if now_s < at_s { at_s } else { 0 };
            return now_s < at_s;
        }
        let minutes = (minutes * 2).clamp(1, DELAY_MINUTES_MAX);
        log.not_before = (now_s + minutes * 60, minutes);
        tracing::warn!(
            "Background AOF rewrite has repeatedly failed and triggered the limit, will retry in {minutes} minutes"
        );
        true
    }

    /// The process ends: everything is on the disk when this returns.
    pub(crate) fn close_log(&mut self) {
        if self.log.state != LogState::Off {
            tracing::info!("Calling fsync() on the AOF file.");
            self.stop_log();
        }
    }

    /// `DEBUG AOF-FLUSH-SLEEP`
    pub(crate) fn delay_log(&mut self, time: std::time::Duration) {
        if let Some(out) = &mut self.log.out {
            out.delay(time);
        }
    }

    /// A follower's or this node's own word on what of the stream is on its disk.
    pub(crate) fn logged_copies(&self, upto: JournalPos) -> (i64, i64) {
        // Without a base nothing is, also if nobody has counted what the client has written.
        let is_on = self.log.state == LogState::On;
        let own = is_on && self.log.synced().is_some_and(|synced| synced >= upto);
        let others = self
            .followers
            .iter()
            .filter(|(_, f)| f.synced >= upto.0 && f.says_synced);
        (i64::from(own), others.count() as i64)
    }
}
