//! The append-only file of a node under `durability async`, in Valkey's format: a base snapshot,
//! incremental files with the effects since, and a manifest that lists them.
//!
//! At the end of each turn the executor passes the effects to a [`LogOut`] provided by its host.
//! With `appendfsync always`, replies wait until everything executed before them is on disk
//! (`AppendOnly::hold_unsynced`), and one sync covers a whole batch (`AppendOnly::commit_aof`).
//!
//! A rewrite is an incremental snapshot plus a new file for subsequent effects. It neither blocks
//! the executor nor forks.
//!
//! Data read at startup may exist only in the page cache: the previous process may have been killed
//! before its sync, or a sync may have failed, after which the kernel marks unwritten pages as
//! clean. Only rewriting the data and syncing it successfully proves that it is on disk, so every
//! start rewrites the tail of the last file. Annotations in the file record how much was unsynced
//! when they were written ([`UNNOTED_BYTES`]). Valkey skips them.

mod files;
pub(crate) mod lifecycle;
pub(crate) mod load;
mod manifest;
mod rdb_as_base;
mod rewrite;

pub(crate) use load::{AofLoad, NOT_RELOADED, Next};
pub use manifest::{BadManifest, Manifest, Part, Saved};
pub use rdb_as_base::LOG_END_FIELD;

use super::Persistence;
use super::rdb::save::Saving;
use crate::core::Core;
use crate::core::files::{LogOut, SyncPolicy};
use crate::core::sinks::{Piece, Sink, SinkContext};
use crate::journal::JournalPos;
use holdfast_raft_log::injected_bugs::injected;
use std::collections::VecDeque;
use std::path::PathBuf;

/// Prefix of a comment line in the append-only file. The number after it is how many of the
/// preceding bytes may not have been on disk when the line was written.
const UNSYNCED: &str = "#UNSYNCED:";
/// Maximum number of bytes logged between two `#UNSYNCED:` comment lines. At startup, the end of
/// the file that may not be on disk is written again and synced. Without such a line, this many
/// bytes are assumed.
const UNNOTED_BYTES: u64 = 4 << 20;
/// Number of unsynced bytes above which clients are throttled.
const BEHIND_BYTES: u64 = 64 << 20;
/// With `appendfsync always`, the maximum time that a sync is delayed to batch more writes while
/// the disk is idle.
const BATCH_US: u64 = 2000;

/// Whether effects are written to the append-only file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AofState {
    #[default]
    Off,
    /// The first base is being written. Meanwhile effects go to a file that the manifest does not
    /// list yet.
    Waiting,
    On,
}

/// A rewrite in progress.
struct Rewrite {
    saving: Saving,
    file: PathBuf,
    is_rdb: bool,
    started_s: u64,
    /// Monotonic start time.
    started_ms: u64,
}

#[derive(Default)]
pub struct AppendOnly {
    state: AofState,
    was_suspended: bool,
    manifest: Manifest,
    out: Option<Box<dyn LogOut>>,
    /// Total number of bytes passed to the file writer `out`.
    given: u64,
    /// The value of `given` when the last `#UNSYNCED:` comment line was written.
    noted_at: u64,
    /// Length of the file that `out` appends to.
    out_bytes: u64,
    /// Whether the data in memory includes everything in the append-only file, because the data was
    /// loaded from that file or logged to it.
    includes_aof: bool,
    /// The RDB file that is being loaded as the first base.
    first_base: Option<PathBuf>,
    /// When the current delay of a sync for batching began.
    batches_since_us: Option<u64>,
    /// Maps file bytes to replication offsets for data that is not synced yet. Each item is a value
    /// of `given`, and the offset that is on disk once that many bytes are synced.
    offsets: VecDeque<(u64, JournalPos)>,
    /// The stream offset up to which everything is on disk.
    synced: JournalPos,
    rewrite: Option<Rewrite>,
    is_scheduled: bool,
    base_bytes: u64,
    bytes: u64,
    /// Unix time of the last timestamp annotation.
    noted_s: u64,
    synced_at_ms: u64,
    rewrites: u64,
    failures: u64,
    /// Backoff for automatic rewrites: the earliest Unix time of the next attempt, and the current
    /// delay in minutes.
    not_before: (u64, u64),
    /// Earliest monotonic time to retry a failed first base, or 0 if none has failed.
    base_not_before_ms: u64,
    last_rewrite_ok: Option<bool>,
    last_took_s: Option<u64>,
    last_write_failed: Option<String>,
}

impl AppendOnly {
    /// Whether the append-only file needs effects to be encoded.
    pub(crate) fn wants_effects(&self) -> bool {
        self.out.is_some()
    }

    /// Whether the append-only file was suspended and restarted, as for a full sync, and its new
    /// base file is not complete yet. A restart would then load older data than is in memory.
    pub(crate) fn lacks_base(&self) -> bool {
        self.state == AofState::Waiting && self.was_suspended
    }

    /// Whether the last attempt to write the first base failed. The disk may stay unwritable
    /// indefinitely.
    pub(crate) fn base_has_failed(&self) -> bool {
        self.base_not_before_ms > 0
    }

    /// Whether a sync is being delayed until the next turn to batch more writes.
    pub(crate) fn gathers(&self) -> bool {
        self.batches_since_us.is_some()
    }

    /// Returns the Unix start time of the running rewrite, if any.
    pub(crate) fn rewriting_since_s(&self) -> Option<u64> {
        self.rewrite.as_ref().map(|r| r.started_s)
    }

    pub(crate) fn rewriting(&self) -> Option<&Saving> {
        self.rewrite.as_ref().map(|r| &r.saving)
    }

    pub(crate) fn rewriting_mut(&mut self) -> Option<&mut Saving> {
        self.rewrite.as_mut().map(|r| &mut r.saving)
    }

    /// Returns the stream offset up to which effects are on disk, or `None` if the append-only file
    /// is off.
    pub(crate) fn synced(&self) -> Option<JournalPos> {
        match self.state {
            AofState::Off => None,
            // Nothing is recoverable without the base.
            AofState::Waiting => Some(JournalPos(0)),
            AofState::On => Some(self.newly_synced().1),
        }
    }

    /// Returns how many entries of `offsets` are synced, and the latest synced offset.
    fn newly_synced(&self) -> (usize, JournalPos) {
        let synced = self.out.as_ref().map_or(0, |out| out.synced());
        let offsets = self.offsets.iter();
        let count = offsets.take_while(|(given, _)| *given <= synced).count();
        let last = count.checked_sub(1).and_then(|at| self.offsets.get(at));
        (count, last.map_or(self.synced, |(_, offset)| *offset))
    }

    fn note_synced(&mut self) {
        let (count, offset) = self.newly_synced();
        self.offsets.drain(..count);
        self.synced = offset;
    }

    /// Reports the CPU time of this turn's background work, for pacing a rewrite.
    pub(crate) fn learn(&mut self, cpu_us: u64) {
        if let Some(rewrite) = self.rewriting_mut() {
            rewrite.learn(cpu_us);
        }
    }

    pub(crate) fn state(&self) -> AofState {
        self.state
    }

    /// Whether a rewrite is scheduled.
    pub(crate) fn is_scheduled(&self) -> bool {
        self.is_scheduled
    }

    /// Returns the total size of the files after the last rewrite.
    pub(crate) fn base_bytes(&self) -> u64 {
        self.base_bytes
    }

    /// Returns the current total size of the files.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn rewrites(&self) -> u64 {
        self.rewrites
    }

    /// Returns the number of consecutive failed rewrites.
    pub(crate) fn failures(&self) -> u64 {
        self.failures
    }

    pub(crate) fn last_rewrite_ok(&self) -> Option<bool> {
        self.last_rewrite_ok
    }

    pub(crate) fn last_took_s(&self) -> Option<u64> {
        self.last_took_s
    }

    /// Returns the current write error, if any.
    pub(crate) fn last_write_failed(&self) -> Option<&str> {
        self.last_write_failed.as_deref()
    }

    /// Schedules a rewrite to start as soon as possible.
    pub(crate) fn schedule(&mut self) {
        self.is_scheduled = true;
    }

    /// Resets the failure count, so that the next automatic rewrite is not delayed.
    pub(crate) fn forget_failures(&mut self) {
        self.failures = 0;
    }

    #[cfg(test)]
    pub(crate) fn set_state(&mut self, state: AofState) {
        self.state = state;
    }

    /// Returns the effective sync policy. `no-appendfsync-on-rewrite` suspends `everysec` during a
    /// rewrite or save, but not `always`, because replies wait for those syncs.
    fn sync_policy(&self, core: &Core, persist: &Persistence) -> SyncPolicy {
        let is_suspended = core.config.yes("no-appendfsync-on-rewrite")
            && (self.rewrite.is_some() || persist.is_saving());
        match core.config.get("appendfsync") {
            "always" => SyncPolicy::Always,
            "no" => SyncPolicy::Never,
            _ if is_suspended => SyncPolicy::Never,
            _ => SyncPolicy::EverySecond,
        }
    }

    /// With `appendfsync always`, holds this turn's replies until everything executed before them
    /// is on disk.
    pub(crate) fn hold_unsynced(&self, core: &mut Core) {
        let Some(out) = self.out.as_ref().filter(|_| core.settings.syncs_always) else {
            return;
        };
        if out.synced() >= self.given || injected("reply_before_log_sync") {
            return;
        }
        core.hold_replies(JournalPos(self.given));
    }

    /// Whether writes must wait for the first base under `appendfsync always`, because a restart
    /// would lose them.
    #[inline]
    pub(crate) fn awaits_base(&self, core: &Core) -> bool {
        core.settings.syncs_always && self.lacks_base()
    }

    /// With `appendfsync always`, starts a sync once the previous one has finished. If `more_comes`
    /// is set, the sync is delayed briefly to batch more writes.
    pub(crate) fn commit_aof(&mut self, core: &Core, more_comes: bool) {
        let now_us = core.now.mono_us;
        let since_us = self.batches_since_us.take().unwrap_or(now_us);
        let out = self.out.as_mut().filter(|_| core.settings.syncs_always);
        let Some(out) = out else { return };
        let syncing = out.syncing();
        // A running sync triggers a turn when it completes, so this is called again.
        if out.synced() < syncing || syncing >= self.given {
            return;
        }
        match more_comes && now_us.saturating_sub(since_us) < BATCH_US {
            true => self.batches_since_us = Some(since_us),
            false => out.commit(),
        }
    }

    /// Returns how far replies that wait for the append-only file may be released, as a count of
    /// bytes written to it. With `appendfsync always` this is the number of synced bytes, and
    /// otherwise there is no limit. Returns `None` if no file is open.
    pub(crate) fn released_by_aof(&self, core: &Core) -> Option<JournalPos> {
        let out = self.out.as_ref()?;
        let released = match core.settings.syncs_always {
            true => out.synced(),
            false => u64::MAX,
        };
        Some(JournalPos(released))
    }

    /// Returns the number of synced bytes, if replies are waiting for more to be synced.
    pub(crate) fn sync_progress(&self, core: &Core) -> Option<u64> {
        let out = self.out.as_ref().filter(|_| core.settings.syncs_always);
        let synced = out.map(|out| out.synced());
        synced.filter(|synced| *synced < self.given)
    }

    /// Returns the bytes buffered in memory for the disk.
    pub(crate) fn buffered_bytes(&self, core: &Core) -> u64 {
        let Some(out) = &self.out else { return 0 };
        match core.settings.syncs_always {
            true => self.given.saturating_sub(out.synced()),
            false => out.unwritten(),
        }
    }

    /// Whether writes must wait for the disk. Unlike with [`Self::is_aof_behind`], input is still
    /// read, so that closed connections are noticed.
    pub(crate) fn exceeds_budget(&self, core: &Core) -> bool {
        core.settings.syncs_always
            && self.buffered_bytes(core) > core.budget.log_bytes_max().min(BEHIND_BYTES / 2)
    }

    /// Whether the disk lags so far that clients must wait.
    pub(crate) fn is_aof_behind(&self, core: &Core) -> bool {
        core.settings.syncs_always && self.buffered_bytes(core) > BEHIND_BYTES
    }

    /// Whether a replica must stop reading its primary's stream, because too much data is waiting
    /// for the disk. On a full disk, that data would pile up in memory under any sync policy. A
    /// primary avoids this by refusing writes, which a replica cannot do.
    pub(crate) fn holds_stream(&self, core: &Core) -> bool {
        self.buffered_bytes(core) > BEHIND_BYTES
    }

    pub(crate) fn set_sync_policy(&mut self, core: &Core, persist: &Persistence) {
        let policy = self.sync_policy(core, persist);
        if let Some(out) = &mut self.out {
            out.set_policy(policy);
        }
    }

    /// Detaches the writer, and clears its write error so that client writes are accepted again.
    fn take_out(&mut self, core: &Core, persist: &mut Persistence) -> Option<Box<dyn LogOut>> {
        self.last_write_failed = None;
        persist.update_restrictions(core, self);
        self.out.take()
    }

    /// Triggers the once-per-second sync and checks for write errors. Also called while a script
    /// runs, because writes made just before it still need syncing.
    pub(crate) fn poll_aof(&mut self, core: &Core, persist: &mut Persistence) {
        self.note_synced();
        let now_ms = core.now.mono_ms();
        let Some(out) = &mut self.out else { return };
        if now_ms.saturating_sub(self.synced_at_ms) >= 1000 {
            self.synced_at_ms = now_ms;
            out.tick();
        }
        let failure = out.failure();
        if failure != self.last_write_failed {
            match &failure {
                Some(e) => tracing::warn!("Error writing to the AOF file: {e}"),
                None => tracing::warn!("AOF write error looks solved. The server can write again."),
            }
            self.last_write_failed = failure;
            persist.update_restrictions(core, self);
        }
    }

    /// Implements `DEBUG AOF-FLUSH-SLEEP`.
    pub(crate) fn delay_aof(&mut self, time: std::time::Duration) {
        if let Some(out) = &mut self.out {
            out.delay(time);
        }
    }

    /// Returns the offset in the primary's stream that this node may report as stored.
    ///
    /// With `appendfsync always`, only data that is on disk counts, as in Valkey. The primary
    /// relies on this offset, and may fail over to this node at any moment.
    pub(crate) fn kept_offset(&self, core: &Core, offset: u64) -> u64 {
        let has_promised = self.state == AofState::On || self.lacks_base();
        let waits = core.settings.syncs_always && has_promised;
        let synced = self.synced().filter(|_| waits);
        synced.map_or(offset, |synced| synced.0.min(offset))
    }
}

impl Sink for AppendOnly {
    /// Does nothing. The stream is only interrupted under `durability quorum`, where data is
    /// restored from the Raft log and never from this file.
    fn on_break(&mut self, _: &mut SinkContext<'_>) {}

    /// Appends `piece.file` to the file. It may be empty, because some of the replication stream is
    /// only for replicas.
    fn take(&mut self, piece: &mut Piece<'_>, context: &mut SinkContext<'_>) {
        let (bytes, end) = (piece.file, piece.end);
        let Some(out) = &mut self.out else { return };
        let now_s = context.now.unix_us / 1_000_000;
        let mut notes = String::new();
        if self.noted_s != now_s && context.settings.log_notes_time && !bytes.is_empty() {
            self.noted_s = now_s;
            notes = format!("#TS:{now_s}\r\n");
        }
        let len: usize = piece.parts(bytes).map(<[u8]>::len).sum();
        let unnoted = self.given - self.noted_at + (notes.len() + len) as u64;
        if unnoted > UNNOTED_BYTES && !bytes.is_empty() {
            // Put the `#UNSYNCED:` line before the timestamp line. Its number counts back from its
            // own position in the file, and does not include the timestamp's bytes.
            let unsynced = self.given.saturating_sub(out.synced());
            notes.insert_str(0, &format!("{UNSYNCED}{unsynced}\r\n"));
            self.noted_at = self.given;
        }
        for part in [notes.as_bytes()].into_iter().chain(piece.parts(bytes)) {
            if let Some(blob) = piece.blobs.and_then(|it| it.find(part)) {
                out.append_shared(blob);
            } else if !part.is_empty() {
                out.append(part);
            }
            self.given += part.len() as u64;
            self.bytes += part.len() as u64;
            self.out_bytes += part.len() as u64;
        }
        let given = self.given;
        if let Some(last) = self.offsets.back_mut().filter(|last| last.0 == given) {
            // No new bytes need syncing, so just advance the last checkpoint.
            last.1 = end;
            return;
        }
        let syncing = out.syncing();
        let unsynced = self.offsets.iter().rev();
        let unsynced = unsynced.take_while(|(given, _)| *given > syncing);
        if unsynced.take(2).count() == 2 {
            // Keep `offsets` short: at most two entries beyond the running sync. Replace the second
            // with the new one. The first is kept, so that the next sync covers at least one entry
            // however much is appended in the meantime.
            self.offsets.pop_back();
        }
        self.offsets.push_back((self.given, end));
    }
}

/// Parses the byte count of a sync annotation. Returns `None` for any other annotation.
pub(crate) fn unsynced_bytes(note: &[u8]) -> Option<u64> {
    let number = note.strip_prefix(UNSYNCED.as_bytes())?;
    std::str::from_utf8(number).ok()?.parse().ok()
}

/// Prefix of a comment line with the number of writes that this node could not apply. The last such
/// line is valid.
pub(crate) const UNAPPLIED_NOTE: &str = "#UNAPPLIED:";
