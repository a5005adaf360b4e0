//! Rewrites: a new base, and a new file for the effects behind it.

use super::files::{log_dir, log_path, temporary_incr};
use super::{AppendOnly, LogState, Manifest, Rewrite};
use crate::core::Core;
use crate::core::files::{LogOut, SaveRequest};
use crate::persist::Persistence;
use crate::persist::save::{Saving, end_snapshot, keys_allowed_in};
use std::io;
use std::path::PathBuf;

/// After so many rewrites that have failed in a row the next ones wait.
const FAILURES_AT_ONCE: u64 = 3;

/// For so long at most, in minutes.
const DELAY_MINUTES_MAX: u64 = 60;

/// A first base that has failed is begun again after so much time at least.
const BASE_RETRY_MS: u64 = 1000;

/// Where effects go during a rewrite.
pub(crate) enum Incr {
    /// They are not logged.
    None,
    /// To the next file.
    Switched,
    /// To a file that no manifest names yet.
    First(Box<dyn LogOut>),
}

impl AppendOnly {
    /// A rewrite cannot begin. Returns whether effects are no longer logged then.
    pub(crate) fn fail_to_begin(
        &mut self,
        core: &mut Core,
        persist: &mut Persistence,
        e: &io::Error,
    ) -> bool {
        tracing::warn!("Can't rewrite append only file in background: {e}");
        self.last_rewrite_ok = Some(false);
        // Each further try would wait for the disk, and may leave another file behind.
        self.failures += 1;
        let now_ms = core.now.mono_ms();
        self.drop_unnamed_log(core, persist, now_ms)
    }

    /// Whether a rewrite can begin without a long wait for the disk. If not, what was logged so
    /// far is synced meanwhile.
    pub(crate) fn settles_soon(&mut self) -> bool {
        let is_on = self.state == LogState::On;
        let out = self.out.as_mut().filter(|_| is_on);
        out.is_none_or(|out| out.settles_soon())
    }

    /// Begins the file for the effects behind the next base.
    pub(crate) fn begin_incr(&mut self, core: &Core, persist: &Persistence) -> io::Result<Incr> {
        let dir = log_dir(core);
        core.host.make_dir(&dir)?;
        let incr = match self.state {
            LogState::Off => None,
            LogState::Waiting => Some(temporary_incr(core)),
            LogState::On => {
                let mut manifest = self.manifest.clone();
                let name = manifest.new_incr(core.config.get("appendfilename"));
                let path = log_path(core, &name);
                // A file that is not the last one has to be whole.
                if let Some(out) = &mut self.out {
                    out.settle()?;
                }
                // The manifest names no file that is not there.
                core.host.replace_file(&path, b"")?;
                self.write_manifest(core, manifest)?;
                Some(path)
            }
        };
        let Some(path) = incr else {
            return Ok(Incr::None);
        };
        let policy = self.sync_policy(core, persist);
        let begun = match (&mut self.out, self.state) {
            (Some(out), LogState::On) => {
                out.switch(&path)?;
                self.out_bytes = 0;
                Incr::Switched
            }
            _ => {
                core.host.replace_file(&path, b"")?;
                Incr::First(core.host.open_log_out(&path, policy)?)
            }
        };
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        tracing::info!("Creating AOF incr file {name} on background rewrite");
        Ok(begun)
    }

    /// The snapshot for the next base has begun.
    pub(crate) fn begin_rewrite(
        &mut self,
        core: &Core,
        persist: &Persistence,
        saving: Saving,
        file: PathBuf,
        is_rdb: bool,
    ) {
        self.rewrites += 1;
        self.is_scheduled = false;
        self.rewrite = Some(Rewrite {
            saving,
            file,
            is_rdb,
            started_s: core.now.unix_us / 1_000_000,
            started_ms: core.now.mono_ms(),
        });
        self.set_sync_policy(core, persist);
        tracing::info!(
            "Background append only file rewriting started by pid {}",
            std::process::id()
        );
    }

    /// Goes on with a rewrite.
    /// Returns whether effects are no longer logged, since the first base has failed.
    pub(crate) fn rewrite_turn(&mut self, core: &mut Core, persist: &mut Persistence) -> bool {
        let (now_us, durable) = (core.now.mono_us, core.shard.journal.durable());
        let allowed = self.rewrite_keys_allowed(core);
        let Some(rewrite) = &mut self.rewrite else {
            return false;
        };
        let saving = &mut rewrite.saving;
        saving.feed(&mut core.engine, allowed, now_us, durable, &*core.host);
        let Some(outcome) = saving.outcome() else {
            return false;
        };
        let Some(rewrite) = self.rewrite.take() else {
            return false;
        };
        let now_s = core.now.unix_us / 1_000_000;
        self.last_took_s = Some(now_s.saturating_sub(rewrite.started_s));
        let result = match outcome {
            Ok(()) => {
                tracing::info!("Background AOF rewrite terminated with success");
                self.put_base(core, &rewrite).map_err(|e| e.to_string())
            }
            Err(e) => Err(e),
        };
        let started_ms = rewrite.started_ms;
        end_rewrite(core, rewrite);
        self.last_rewrite_ok = Some(result.is_ok());
        let mut has_closed = false;
        match result {
            Ok(()) => self.failures = 0,
            Err(e) => {
                tracing::warn!("Background AOF rewrite terminated with error: {e}");
                self.failures += 1;
                has_closed = self.drop_unnamed_log(core, persist, started_ms);
            }
        }
        self.set_sync_policy(core, persist);
        has_closed
    }

    /// The first base has failed: what was logged beside it is worth nothing. It begins again, but
    /// not at once: the disk may be full. As much time passes as this one took.
    /// Returns whether effects were logged until now.
    fn drop_unnamed_log(
        &mut self,
        core: &mut Core,
        persist: &mut Persistence,
        begun_ms: u64,
    ) -> bool {
        if self.state != LogState::Waiting {
            return false;
        }
        let was_open = self.take_out(core, persist).is_some();
        if was_open {
            let path = temporary_incr(core);
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            tracing::info!("Removing the temp incr aof file {name} in the background");

            // Nobody names it.
            let _ = core.host.remove_file(&path);
        }
        self.is_scheduled = true;
        let now_ms = core.now.mono_ms();
        let pause_ms = BASE_RETRY_MS.max(now_ms.saturating_sub(begun_ms));
        self.base_not_before_ms = now_ms + pause_ms;
        // Who waits for it hears that it may take long.
        core.retry_parked_later();
        was_open
    }

    /// Has the manifest name a base that was written at the end of the process.
    pub(crate) fn put_last_base(
        &mut self,
        core: &Core,
        mut manifest: Manifest,
        name: &[u8],
    ) -> Result<(), String> {
        // Nothing is executed any more.
        manifest.settle(0);
        let written = self.write_manifest(core, manifest);
        written.map_err(|e| {
            self.drop_unnamed(core, name);
            e.to_string()
        })?;
        self.drop_old_logs(core);
        Ok(())
    }

    fn put_base(&mut self, core: &mut Core, rewrite: &Rewrite) -> io::Result<()> {
        let file = core.config.get("appendfilename").to_owned();
        let mut manifest = self.manifest.clone();
        let base = manifest.new_base(&file, rewrite.is_rdb);
        let mut files = vec![(rewrite.file.clone(), base)];
        if self.state == LogState::Waiting {
            files.push((temporary_incr(core), manifest.new_incr(&file)));
        }
        manifest.settle(usize::from(self.state != LogState::Off));
        self.put_files(core, &files, manifest)?;
        if self.state == LogState::Waiting {
            (self.state, self.has_led) = (LogState::On, true);
            core.retry_parked_later();
        }
        self.measure_log(core);
        // What has come meanwhile counts, too. Otherwise the next rewrite would begin at once where
        // much is written.
        self.base_bytes = self.bytes;
        self.drop_old_logs(core);
        Ok(())
    }

    /// Is switched on, and needs a first base. Returns whether that is to be begun now.
    pub(crate) fn await_base(&mut self, core: &mut Core, persist: &Persistence) -> bool {
        if self.state != LogState::Off || !persist.enabled || persist.is_loading() {
            return false;
        }
        self.state = LogState::Waiting;
        self.base_not_before_ms = 0;
        if self.rewrite.is_some() {
            tracing::info!(
                "AOF was enabled but there is already an AOF rewriting in background. Stopping background AOF and \
                 starting a rewrite now."
            );
            self.cancel_rewrite(core);
        }
        if persist.is_saving() || core.is_executing_transaction() {
            self.is_scheduled = true;
            tracing::info!(
                "AOF was enabled but there is already another background operation. An AOF background was scheduled to \
                 start when possible."
            );
            return false;
        }
        true
    }

    pub(super) fn cancel_rewrite(&mut self, core: &mut Core) {
        if let Some(rewrite) = self.rewrite.take() {
            tracing::info!("Killing running AOF rewrite child: {}", std::process::id());
            end_rewrite(core, rewrite);
        }
    }

    /// Whether a rewrite is to begin now.
    pub(crate) fn is_rewrite_due(&mut self, core: &Core, persist: &Persistence) -> bool {
        if self.rewrite.is_some() || persist.is_saving() || persist.is_loading() {
            return false;
        }
        let is_put_off = match self.state {
            LogState::Waiting => core.now.mono_ms() < self.base_not_before_ms,
            _ => self.is_scheduled && (!self.settles_soon() || self.is_rewrite_limited(core)),
        };
        self.is_scheduled && !is_put_off || self.has_log_grown(core)
    }

    /// Whether the files have grown so much that a rewrite is worth it.
    fn has_log_grown(&mut self, core: &Core) -> bool {
        let percent = core.config.size("auto-aof-rewrite-percentage") as u64;
        if self.state != LogState::On
            || percent == 0
            || self.bytes <= core.config.size("auto-aof-rewrite-min-size") as u64
        {
            return false;
        }
        let growth = (self.bytes * 100 / self.base_bytes.max(1)).saturating_sub(100);
        if growth < percent || !self.settles_soon() || self.is_rewrite_limited(core) {
            return false;
        }
        tracing::info!("Starting automatic rewriting of AOF on {growth}% growth");
        true
    }

    /// Each failure leaves a file behind: after some in a row, the next try waits longer and longer.
    fn is_rewrite_limited(&mut self, core: &Core) -> bool {
        let now_s = core.now.unix_us / 1_000_000;
        let (at_s, minutes) = self.not_before;
        if self.failures < FAILURES_AT_ONCE {
            self.not_before = (0, 0);
            return false;
        }
        if at_s != 0 {
            self.not_before.0 = if now_s < at_s { at_s } else { 0 };
            return now_s < at_s;
        }
        let minutes = (minutes * 2).clamp(1, DELAY_MINUTES_MAX);
        self.not_before = (now_s + minutes * 60, minutes);
        tracing::warn!(
            "Background AOF rewrite has repeatedly failed and triggered the limit, will retry in {minutes} minutes"
        );
        true
    }

    /// The same for a rewrite of the append-only file.
    fn rewrite_keys_allowed(&self, core: &Core) -> u64 {
        keys_allowed_in(core, self.rewriting())
    }
}

pub(crate) fn base_request(
    core: &Core,
    persist: &mut Persistence,
    path: PathBuf,
    is_rdb: bool,
) -> SaveRequest {
    let temporary = persist.temporary_name();
    SaveRequest {
        path,
        // A file cannot be renamed to another disk.
        temporary: core.config.log_path(&temporary),
        checksum: core.config.yes("rdbchecksum"),
        incremental_sync: core.config.yes("aof-rewrite-incremental-fsync"),
        send: None,
        as_commands: !is_rdb,
        notes_time: core.settings.log_notes_time,
    }
}

/// What a rewrite has written goes, unless it has become the base. It may be whole although the
/// rewrite is given up.
fn end_rewrite(core: &mut Core, rewrite: Rewrite) {
    // From now on nobody gives the file this name.
    end_snapshot(core, Some(rewrite.saving));
    // It may not be there.
    let _ = core.host.remove_file(&rewrite.file);
}
