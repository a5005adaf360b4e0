//! Rewrites the append-only file: writes a new base and starts a new incremental file.

use super::files::{aof_dir, aof_path, temporary_incr};
use super::lifecycle::{begin_aof_file, begin_logging};
use super::{AofState, AppendOnly, Rewrite};
use crate::connection::Wait;
use crate::core::Core;
use crate::core::files::SaveRequest;
use crate::executor::Executor;
use crate::persistence::rdb::save::{Keys, Saving, save_request};
use crate::persistence::{Persistence, begin_snapshot};
use holdfast_rdb::RdbVersion;
use std::io;
use std::path::PathBuf;

/// Number of consecutive failed rewrites after which further attempts back off.
const FAILURES_BEFORE_BACKOFF: u64 = 3;

/// Maximum backoff between rewrite attempts.
const DELAY_MINUTES_MAX: u64 = 60;

/// Minimum delay before a failed first base is retried.
const BASE_RETRY_MS: u64 = 1000;

/// Starts an AOF rewrite, either for `BGREWRITEAOF` or automatically.
///
/// # Errors
/// Fails if the rewrite cannot start. The reason is logged.
pub(crate) fn begin_rewrite(ex: &mut Executor) -> Result<(), ()> {
    ex.flush_effects();
    let pid = std::process::id();
    let file = (ex.core.config).log_path(&format!("temp-rewriteaof-bg-{pid}.aof"));
    let began = begin_incr(ex).map_err(|e| e.to_string());
    let saving = began.and_then(|()| begin_base(ex, file.clone()));
    let saving = saving.map_err(|e| {
        tracing::warn!("Can't rewrite append only file in background: {e}");
        ex.aof.last_rewrite_ok = Some(false);
        // Count the failure towards the backoff, because each attempt waits for the disk and may
        // leave another file behind.
        ex.aof.failures += 1;
        let now_ms = ex.core.now.mono_ms();
        if (ex.aof).drop_unlisted_incr(&mut ex.core, &mut ex.persist, now_ms) {
            ex.core.set_consumers(|it| it.file = false);
        }
    })?;
    let (core, aof) = (&ex.core, &mut ex.aof);
    aof.rewrites += 1;
    aof.is_scheduled = false;
    aof.rewrite = Some(Rewrite {
        saving,
        file,
        is_rdb: core.config.yes("aof-use-rdb-preamble"),
        started_s: core.now.unix_us / 1_000_000,
        started_ms: core.now.mono_ms(),
    });
    aof.set_sync_policy(core, &ex.persist);
    tracing::info!("Background append only file rewriting started by pid {pid}");
    Ok(())
}

/// Starts the incremental file that follows the next base.
fn begin_incr(ex: &mut Executor) -> io::Result<()> {
    let (core, aof) = (&ex.core, &mut ex.aof);
    core.host.make_dir(&aof_dir(core))?;
    let path = match aof.state {
        AofState::Off => return Ok(()),
        AofState::Waiting => temporary_incr(core),
        AofState::On => {
            let mut manifest = aof.manifest.clone();
            let name = manifest.new_incr(core.config.get("appendfilename"));
            let path = aof_path(core, &name);
            // Every file except the last must be complete on disk.
            if let Some(out) = &mut aof.out {
                out.settle()?;
            }
            // Create the file before the manifest lists it.
            core.host.replace_file(&path, b"")?;
            aof.write_manifest(core, manifest)?;
            path
        }
    };
    let policy = aof.sync_policy(core, &ex.persist);
    if let (Some(out), AofState::On) = (&mut aof.out, aof.state) {
        out.switch(&path)?;
        aof.out_bytes = 0;
        begin_aof_file(ex);
    } else {
        core.host.replace_file(&path, b"")?;
        let out = core.host.open_log_out(&path, policy)?;
        begin_logging(ex, out);
    }
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    tracing::info!("Creating AOF incr file {name} on background rewrite");
    Ok(())
}

/// Starts the snapshot for a base file.
pub(super) fn begin_base(ex: &mut Executor, path: PathBuf) -> Result<Saving, String> {
    let core = &ex.core;
    // Use the append-only file's location, because a rename cannot cross file systems.
    let temporary = core.config.log_path(&ex.persist.temporary_name());
    let request = SaveRequest {
        incremental_sync: core.config.yes("aof-rewrite-incremental-fsync"),
        is_log_base: true,
        as_commands: !core.config.yes("aof-use-rdb-preamble"),
        notes_time: core.settings.log_notes_time,
        ..save_request(core, path, temporary)
    };
    begin_snapshot(ex, request, RdbVersion::V80, Keys::Own)
}

impl AppendOnly {
    /// Whether a rewrite can start without a long wait for the disk. If not, starts syncing what
    /// has been logged so far.
    pub(crate) fn settles_soon(&mut self) -> bool {
        let is_on = self.state == AofState::On;
        let out = self.out.as_mut().filter(|_| is_on);
        out.is_none_or(|out| out.settles_soon())
    }

    /// Advances the running rewrite. Returns whether the logging of effects stopped because the
    /// first base failed.
    pub(crate) fn rewrite_turn(&mut self, core: &mut Core, persist: &mut Persistence) -> bool {
        let outcome = self.rewriting_mut().and_then(|saving| {
            saving.feed(core);
            saving.outcome()
        });
        let Some((outcome, rewrite)) = outcome.and_then(|it| Some((it, self.rewrite.take()?)))
        else {
            return false;
        };
        let now_s = core.now.unix_us / 1_000_000;
        self.last_took_s = Some(now_s.saturating_sub(rewrite.started_s));
        let result = outcome.and_then(|()| {
            tracing::info!("Background AOF rewrite terminated with success");
            self.put_base(core, &rewrite).map_err(|e| e.to_string())
        });
        let started_ms = rewrite.started_ms;
        end_rewrite(core, rewrite);
        self.last_rewrite_ok = Some(result.is_ok());
        let mut has_closed = false;
        match result {
            Ok(()) => self.failures = 0,
            Err(e) => {
                tracing::warn!("Background AOF rewrite terminated with error: {e}");
                self.failures += 1;
                has_closed = self.drop_unlisted_incr(core, persist, started_ms);
            }
        }
        self.set_sync_policy(core, persist);
        has_closed
    }

    /// Cleans up after a failure to write the first base file, if that is what failed. Deletes the
    /// writes that were logged for it, and schedules a retry. The disk may be full, so the retry
    /// waits at least as long as the failed attempt took. Returns whether writes were being logged.
    fn drop_unlisted_incr(
        &mut self,
        core: &mut Core,
        persist: &mut Persistence,
        begun_ms: u64,
    ) -> bool {
        if self.state != AofState::Waiting {
            return false;
        }
        let was_open = self.take_out(core, persist).is_some();
        if was_open {
            let path = temporary_incr(core);
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            tracing::info!("Removing the temp incr aof file {name} in the background");

            // The manifest does not list this file.
            let _ = core.host.remove_file(&path);
        }
        self.is_scheduled = true;
        let now_ms = core.now.mono_ms();
        let pause_ms = BASE_RETRY_MS.max(now_ms.saturating_sub(begun_ms));
        self.base_not_before_ms = now_ms + pause_ms;
        // Retry the parked writes, so that they get an error instead of waiting indefinitely.
        core.wake(Wait::AppendOnlyFile);
        was_open
    }

    fn put_base(&mut self, core: &mut Core, rewrite: &Rewrite) -> io::Result<()> {
        let file = core.config.get("appendfilename").to_owned();
        let mut manifest = self.manifest.clone();
        let base = manifest.new_base(&file, rewrite.is_rdb);
        let mut files = vec![(rewrite.file.clone(), base)];
        if self.state == AofState::Waiting {
            files.push((temporary_incr(core), manifest.new_incr(&file)));
        }
        manifest.settle(usize::from(self.state != AofState::Off));
        self.put_files(core, &files, manifest)?;
        if self.state == AofState::Waiting {
            (self.state, self.includes_aof) = (AofState::On, true);
            core.wake(Wait::AppendOnlyFile);
        }
        self.measure_aof(core);
        // Include the writes made during the rewrite. Otherwise a heavy write load would trigger
        // the next rewrite immediately.
        self.base_bytes = self.bytes;
        self.drop_history(core);
        Ok(())
    }

    pub(crate) fn cancel_rewrite(&mut self, core: &mut Core) {
        if let Some(rewrite) = self.rewrite.take() {
            tracing::info!("Killing running AOF rewrite child: {}", std::process::id());
            end_rewrite(core, rewrite);
        }
    }

    /// Whether a rewrite should start now.
    pub(crate) fn is_rewrite_due(&mut self, core: &Core, persist: &Persistence) -> bool {
        if self.rewrite.is_some() || persist.is_saving() || persist.is_loading() {
            return false;
        }
        let is_delayed = match self.state {
            AofState::Waiting => core.now.mono_ms() < self.base_not_before_ms,
            _ => self.is_scheduled && (!self.settles_soon() || self.is_rewrite_limited(core)),
        };
        self.is_scheduled && !is_delayed || self.has_grown(core)
    }

    /// Whether the files have grown enough for an automatic rewrite.
    fn has_grown(&mut self, core: &Core) -> bool {
        let percent = core.config.size("auto-aof-rewrite-percentage") as u64;
        if self.state != AofState::On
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

    /// Whether rewrites are backing off. Each failure leaves a file behind, so the delay grows
    /// exponentially after repeated failures.
    fn is_rewrite_limited(&mut self, core: &Core) -> bool {
        let now_s = core.now.unix_us / 1_000_000;
        let (at_s, minutes) = self.not_before;
        if self.failures < FAILURES_BEFORE_BACKOFF {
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
}

/// Ends a rewrite and removes its file, unless that has become the base. Even a cancelled rewrite
/// may have completed its file.
fn end_rewrite(core: &mut Core, rewrite: Rewrite) {
    // End the save first, so that the writer cannot create the file after its removal.
    rewrite.saving.abort(core);
    drop(rewrite.saving);
    // The file may not exist.
    let _ = core.host.remove_file(&rewrite.file);
}
