//! The append-only file of a node under `durability async`, in Valkey's form: a base with the data as
//! they were at some time, files with the effects since, and a manifest that names them.
//!
//! The executor hands effects to a [`LogOut`] of its host at the end of each turn. With `appendfsync
//! always` replies wait until what was executed before them is on the disk
//! (`AppendOnly::hold_unsynced`), and one sync covers all that has gathered (`AppendOnly::commit_log`).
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
pub(crate) mod files;
pub(crate) mod load;
mod manifest;
pub(crate) mod rewrite;

pub use beside_rdb::LOG_END_FIELD;
pub(crate) use load::{LogLoad, NOT_RELOADED, Next};
pub use manifest::{BadManifest, Manifest, Part, Saved};

use super::Persistence;
use super::save::Saving;
use crate::core::Core;
use crate::core::files::{LogOut, SyncPolicy};
use crate::following::Following;
use crate::journal::JournalPos;
use crate::sinks::{Around, Piece, Sink};
use files::temporary_incr;
use holdfast_raft_log::planted::planted;
use std::collections::VecDeque;
use std::path::PathBuf;

/// What a note begins with that says how many bytes before it may not be on the disk.
const UNSYNCED: &str = "#UNSYNCED:";
/// A process logs no more than this without such a note in front. A start that finds none writes
/// so much again.
const UNNOTED_BYTES: u64 = 4 << 20;
/// Unsynced bytes above which clients wait.
const BEHIND_BYTES: u64 = 64 << 20;
/// How long what is logged with `appendfsync always` waits for more at most, while the disk is idle.
const GATHER_US: u64 = 2000;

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
    state: LogState,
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
    is_scheduled: bool,
    base_bytes: u64,
    bytes: u64,
    /// The second of the last note of the time.
    noted_s: u64,
    synced_at_ms: u64,
    rewrites: u64,
    failures: u64,
    /// The next automatic rewrite is no sooner than this; and for how many minutes it waits.
    not_before: (u64, u64),
    /// The same for a first base after one that has failed, by the monotonic clock in milliseconds.
    /// 0: none has.
    base_not_before_ms: u64,
    last_rewrite_ok: Option<bool>,
    last_took_s: Option<u64>,
    last_write_failed: Option<String>,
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

    pub(crate) fn rewriting_mut(&mut self) -> Option<&mut Saving> {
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

    /// The turn's own work took so long.
    pub(crate) fn learn(&mut self, cpu_us: u64) {
        if let Some(rewrite) = self.rewriting_mut() {
            rewrite.learn(cpu_us);
        }
    }

    pub(crate) fn state(&self) -> LogState {
        self.state
    }

    pub(crate) fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Whether a rewrite is to begin as soon as it can.
    pub(crate) fn is_scheduled(&self) -> bool {
        self.is_scheduled
    }

    /// The length of the files behind the last rewrite.
    pub(crate) fn base_bytes(&self) -> u64 {
        self.base_bytes
    }

    /// Their length now.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn rewrites(&self) -> u64 {
        self.rewrites
    }

    /// Rewrites that have failed in a row.
    pub(crate) fn failures(&self) -> u64 {
        self.failures
    }

    pub(crate) fn last_rewrite_ok(&self) -> Option<bool> {
        self.last_rewrite_ok
    }

    pub(crate) fn last_took_s(&self) -> Option<u64> {
        self.last_took_s
    }

    /// Why the file cannot be written.
    pub(crate) fn last_write_failed(&self) -> Option<&str> {
        self.last_write_failed.as_deref()
    }

    /// A rewrite is to begin as soon as it can.
    pub(crate) fn schedule(&mut self) {
        self.is_scheduled = true;
    }

    /// The next automatic rewrite need not wait because others have failed.
    pub(crate) fn forget_failures(&mut self) {
        self.failures = 0;
    }

    #[cfg(test)]
    pub(crate) fn set_state(&mut self, state: LogState) {
        self.state = state;
    }

    /// What `appendfsync` asks for. During a rewrite it may be less, but for `always`: replies wait for that.
    fn sync_policy(&self, core: &Core, persist: &Persistence) -> SyncPolicy {
        let rests = core.config.yes("no-appendfsync-on-rewrite")
            && (self.rewrite.is_some() || persist.is_saving());
        match policy(core.config.get("appendfsync")) {
            SyncPolicy::EverySecond if rests => SyncPolicy::Never,
            policy => policy,
        }
    }

    /// What it is given from now on goes there.
    pub(crate) fn attach(&mut self, core: &Core, out: Box<dyn LogOut>) {
        self.out = Some(out);
        (self.given, self.noted_at) = (0, 0);
        self.out_bytes = 0;
        self.offsets.clear();
        self.synced = core.shard.journal.position();
        self.noted_s = 0;
    }

    /// What this turn has said to clients leaves once all that was executed before is on the disk.
    pub(crate) fn hold_unsynced(&self, core: &mut Core) {
        let Some(out) = self.out.as_ref().filter(|_| core.settings.syncs_always) else {
            return;
        };
        if out.synced() >= self.given || planted("reply_before_log_sync") {
            return;
        }
        core.hold_replies(JournalPos(self.given));
    }

    /// With `appendfsync always`: whether writes wait until a start would find them.
    #[inline]
    pub(crate) fn awaits_base(&self, core: &Core) -> bool {
        core.settings.syncs_always && self.lacks_base()
    }

    /// With `appendfsync always`: has the disk take what was logged, once it has what it was given
    /// before. `more_comes`: that is worth a short wait.
    pub(crate) fn commit_log(&mut self, core: &Core, more_comes: bool) {
        let now_us = core.now.mono_us;
        let since_us = self.gathers_since_us.take().unwrap_or(now_us);
        let out = self.out.as_mut().filter(|_| core.settings.syncs_always);
        let Some(out) = out else { return };
        let syncing = out.syncing();
        // The end of a sync begins a turn.
        if out.synced() < syncing || syncing >= self.given {
            return;
        }
        match more_comes && now_us.saturating_sub(since_us) < GATHER_US {
            true => self.gathers_since_us = Some(since_us),
            false => out.commit(),
        }
    }

    /// Up to where replies may leave, by the count of `AppendOnly::hold_unsynced`. `None`: the journal says that.
    pub(crate) fn released_by_log(&self, core: &Core) -> Option<JournalPos> {
        let out = self.out.as_ref()?;
        let released = match core.settings.syncs_always {
            true => out.synced(),
            false => u64::MAX,
        };
        Some(JournalPos(released))
    }

    /// How much the disk has while replies wait for it to sync more.
    pub(crate) fn sync_progress(&self, core: &Core) -> Option<u64> {
        let out = self.out.as_ref().filter(|_| core.settings.syncs_always);
        let synced = out.map(|out| out.synced());
        synced.filter(|synced| *synced < self.given)
    }

    /// Bytes that are in memory until the disk has taken them.
    pub(crate) fn bytes_for_log(&self, core: &Core) -> u64 {
        let Some(out) = &self.out else { return 0 };
        match core.settings.syncs_always {
            true => self.given.saturating_sub(out.synced()),
            false => out.unwritten(),
        }
    }

    /// Whether so much waits for the disk that clients have to.
    pub(crate) fn is_log_behind(&self, core: &Core) -> bool {
        core.settings.syncs_always && self.bytes_for_log(core) > BEHIND_BYTES
    }

    /// Whether a replica is to take no more of its primary's stream for now. What a full disk does
    /// not take stays in memory, also where nobody waits for a sync. A primary refuses writes then.
    pub(crate) fn holds_stream(&self, core: &Core) -> bool {
        self.bytes_for_log(core) > BEHIND_BYTES
    }

    pub(crate) fn set_sync_policy(&mut self, core: &Core, persist: &Persistence) {
        let policy = self.sync_policy(core, persist);
        if let Some(out) = &mut self.out {
            out.set_policy(policy);
        }
    }

    /// Whether effects are to be logged, and are not.
    pub(crate) fn note_rest(&mut self, core: &Core) -> bool {
        let has_rested = core.config.has_append_only_file() && self.state == LogState::Off;
        self.has_rested |= has_rested;
        has_rested
    }

    /// Closes the last file, and gives up a rewrite.
    pub(crate) fn stop(&mut self, core: &mut Core, persist: &mut Persistence) {
        self.cancel_rewrite(core);
        if let Some(mut out) = self.take_out(core, persist) {
            out.close();
        }
        if self.state == LogState::Waiting {
            // Nobody names it; it may not be there.
            let _ = core.host.remove_file(&temporary_incr(core));
        }
        self.state = LogState::Off;
        self.has_rested = false;
        self.is_scheduled = false;
        self.offsets.clear();
    }

    /// Nothing more goes there. That it could not be written keeps no client from writing any more.
    fn take_out(&mut self, core: &Core, persist: &mut Persistence) -> Option<Box<dyn LogOut>> {
        self.last_write_failed = None;
        persist.update_restrictions(core, self);
        self.out.take()
    }

    /// Has the log synced once a second, and notes whether it can be written. Also while a script
    /// runs: others have written just before that.
    pub(crate) fn look_at_log(&mut self, core: &Core, persist: &mut Persistence) {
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

    /// `DEBUG AOF-FLUSH-SLEEP`
    pub(crate) fn delay_log(&mut self, time: std::time::Duration) {
        if let Some(out) = &mut self.out {
            out.delay(time);
        }
    }

    /// How far others may count on this node's having the primary's stream.
    ///
    /// With `appendfsync always` that has to be on the disk, as in Valkey. The primary has
    /// acknowledged it, and may make way for this node the next moment.
    pub(crate) fn kept_offset(&self, core: &Core, following: &Following) -> u64 {
        let offset = following.stream_offset(core);
        let has_promised = self.state == LogState::On || self.lacks_base();
        let waits = core.settings.syncs_always && has_promised;
        let synced = self.synced().filter(|_| waits);
        synced.map_or(offset, |synced| synced.0.min(offset))
    }
}

impl Sink for AppendOnly {
    /// A durable shard is restored from its log, never from this file.
    fn on_break(&mut self, _: &mut Around<'_>) {}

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
