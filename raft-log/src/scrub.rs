//! The background scrub, which finds damage in a running member's files while intact replicas still
//! exist.
//!
//! Each pass reads the small metadata files, the snapshot and all segments from disk at a limited
//! rate, and verifies their checksums. The scrub restores small files itself. It only marks a
//! damaged segment or snapshot, and `crate::drive` replaces it: a data node writes a new snapshot
//! from memory and compacts the log, and a witness restarts its group for a
//! [repair](crate::repair). A file that cannot be opened counts as damaged, because the member could
//! not restart with it. The application repairs a damaged
//! [attachment](crate::attachments).

mod attachments;

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::background::on_thread;
use crate::checksummed::{self, Condition};
use crate::disk::{self, Disk, OpenMode};
use crate::error::StartError;
use crate::group::Core;
use crate::log::hang::Probes;
use crate::log::{Extent, IDENTITY_FILE, Identity, Verifier, Watermark};
use crate::rt::lock;
use crate::{incarnations, promises, rebuild, secret, skipped};

/// The files for which [`checksummed`] keeps a backup copy.
const SMALL_FILES: [&str; 7] = [
    IDENTITY_FILE,
    incarnations::FILE,
    promises::FILE,
    rebuild::FILE,
    secret::ENDED,
    secret::SECRET_FILE,
    skipped::FILE,
];
/// Number of segment bytes verified between two throttling pauses.
const STEP_BYTES: u64 = 256 << 10;
/// The pause after a pass is at least this multiple of the pass's duration.
const IDLE_FACTOR: u32 = 9;
/// While syncs are slow, the scrub pauses this many times as long as other background I/O.
const PAUSE_FACTOR: u32 = 8;
/// The groups of a witness together begin at most this many passes per `scrub_pause`.
const PASSES_PER_PAUSE: u32 = 4;
/// Interval at which a long pause checks whether the group has stopped.
const STOP_POLL: Duration = Duration::from_secs(1);

/// Scrub statistics for all groups of the process, since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubStats {
    /// Bytes that were read and verified.
    pub bytes: u64,
    /// Number of completed scrub passes. Each covers the files of one group.
    pub passes: u64,
    /// Damaged files found at startup, by the scrub or by a read.
    pub damaged_files: u64,
}

/// The live values of [`ScrubStats`], and the schedules of the disk checks that the groups share.
#[derive(Default)]
pub struct Counters {
    bytes: AtomicU64,
    passes: AtomicU64,
    damaged_files: AtomicU64,
    next_pass: Mutex<Option<Instant>>,
    pub(crate) probes: Probes,
}

impl Counters {
    /// Reserves the start of a pass, `gap` before the next one. Returns the time until then.
    fn reserve_pass(&self, now: Instant, gap: Duration) -> Duration {
        let mut next = lock(&self.next_pass);
        let start = next.map_or(now, |at| at.max(now));
        *next = Some(start + gap);
        start - now
    }

    pub fn count_damage(&self) {
        self.damaged_files.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn damaged_files(&self) -> u64 {
        self.damaged_files.load(Ordering::Relaxed)
    }

    pub fn get(&self) -> ScrubStats {
        ScrubStats {
            bytes: self.bytes.load(Ordering::Relaxed),
            passes: self.passes.load(Ordering::Relaxed),
            damaged_files: self.damaged_files.load(Ordering::Relaxed),
        }
    }
}

/// Restores each damaged metadata file from its backup copy. Set `is_idle` only if no other task is
/// writing these files. Outdated copies are then refreshed too; see [`checksummed::mend`].
pub async fn mend_small_files(disk: &dyn Disk, dir: &Path, is_idle: bool, counters: &Counters) {
    for name in SMALL_FILES {
        let path = dir.join(name);
        let file = path.display();
        match checksummed::mend(disk, &path, is_idle).await {
            Ok(Condition::Intact) => continue,
            Ok(Condition::Restored) => {
                tracing::error!("{file} or its copy was damaged, and is restored. Check the disk");
            }
            Ok(Condition::Lost) => tracing::error!(
                "{file} and its copy are damaged. This node cannot start with them: replace it"
            ),
            // The file can be missing while another task replaces or removes it.
            Err(error) if disk::is_full(&error) || error.kind() == io::ErrorKind::NotFound => {
                tracing::debug!("{file} was not verified: {error}");
                continue;
            }
            Err(error) => tracing::error!("{file} cannot be verified or restored: {error}"),
        }
        counters.count_damage();
    }
}

/// Scrubs the files of a group until it stops.
pub async fn run(core: Arc<Core>) {
    let mut pause = core.config.scrub_pause;
    let (schedule, gap) = (core.server.scrub_counters(), pause / PASSES_PER_PAUSE);
    let mut cycle = attachments::Cycle::default();
    while core.rest(pause).await && core.rest(schedule.reserve_pass(Instant::now(), gap)).await {
        let began = Instant::now();
        if core.scrubs() {
            match core.scrub().await {
                Ok(()) if core.scrubs() => {
                    let passes = &core.server.scrub_counters().passes;
                    passes.fetch_add(1, Ordering::Relaxed);
                }
                Ok(()) => {}
                Err(error) => tracing::warn!("A scrub pass failed: {error}"),
            }
        }
        pause = (began.elapsed() * IDLE_FACTOR).max(core.config.scrub_pause);
        let paused = Instant::now();
        cycle.advance(&core, pause).await;
        pause = pause.saturating_sub(paused.elapsed());
    }
}

impl Core {
    fn scrubs(&self) -> bool {
        self.tuning.scrub_rate.load(Ordering::Relaxed) > 0 && !self.stopping.load(Ordering::Relaxed)
    }

    /// Counts the verified bytes and sleeps to respect the rate limit and the disk's pace. Returns
    /// whether the pass should continue.
    async fn throttle(&self, bytes: u64) -> bool {
        let counted = &self.server.scrub_counters().bytes;
        counted.fetch_add(bytes, Ordering::Relaxed);
        let began = Instant::now();
        let pause = self.context.disk.pacer().on_step(began, bytes);
        let pause = pause.unwrap_or_default() * PAUSE_FACTOR;
        while self.scrubs() {
            // The rate can change during a long wait.
            let rate = self.tuning.scrub_rate.load(Ordering::Relaxed).max(1);
            let time = Duration::from_secs_f64(bytes as f64 / rate as f64) + pause;
            match time.saturating_sub(began.elapsed()) {
                Duration::ZERO => return true,
                left => tokio::time::sleep(left.min(STOP_POLL)).await,
            }
        }
        false
    }

    /// Returns the small files that every member has, with their content according to memory.
    fn small_files_in_memory(&self) -> Vec<(&'static str, Bytes)> {
        let mut files = vec![
            (incarnations::FILE, self.context.incarnations.text().into()),
            (promises::FILE, self.promises.text()),
        ];
        if let Some(secrets) = self.context.secrets.get() {
            files.push((secret::SECRET_FILE, secret::text_of(secrets).into()));
        }
        if let Some(newest) = self.log.extents().last() {
            let identity = Identity {
                node: self.config.me,
                shard: self.config.shard,
                role: self.config.role,
                segment: newest.number,
            };
            files.push((IDENTITY_FILE, identity.to_text().into()));
        }
        files
    }

    /// Restores damaged or deleted small files from their backup copies, or from memory if the copy
    /// is lost too.
    pub async fn restore_small_files(&self) {
        let (disk, server) = (self.context.disk.clone(), self.server.clone());
        let dir = self.config.dir.clone();
        let restore = |files: Vec<(&'static str, Bytes)>| async move {
            let (disk, counters) = (&*disk, server.scrub_counters());
            for (name, text) in files {
                let path = dir.join(name);
                if !checksummed::is_lost(disk, &path).await.unwrap_or(false) {
                    continue;
                }
                let file = path.display();
                match checksummed::replace(disk, &path, text).await {
                    Ok(()) => tracing::error!(
                        "{file} and its copy were damaged or deleted, and are restored. Check the \
                         disk"
                    ),
                    Err(error) => tracing::error!(
                        "{file} and its copy are damaged or deleted, and cannot be restored: {error}"
                    ),
                }
                counters.count_damage();
            }
            mend_small_files(disk, &dir, false, counters).await;
        };
        // On the runtime, each of some fifty file operations would wake two threads.
        let restore = async { on_thread("scrub", restore(self.small_files_in_memory())).await };
        self.context.incarnations.unless_closed(restore).await;
    }

    async fn scrub(&self) -> io::Result<()> {
        let counters = self.server.scrub_counters();
        self.restore_small_files().await;
        if Watermark::is_missing(&*self.context.disk, &self.config.dir).await {
            let dir = self.config.dir.display();
            tracing::error!("the file 'synced' in {dir} is missing, and is created again");
            counters.count_damage();
            self.log.restore_watermark();
        }
        // Return any error from this step only at the end. If the whole directory is gone, the pass
        // must continue so that it also reports the log as missing.
        let mended = self.snapshots.mend_current().await;
        if let Ok(Some(path)) = &mended {
            let file = path.display();
            tracing::error!("{file} was damaged, and is restored. Check the disk");
            counters.count_damage();
        }
        self.scrub_snapshot().await?;
        // Segments created during this pass are left for the next one. Otherwise it might never
        // end.
        for extent in self.log.extents() {
            if self.scrubs() {
                self.scrub_segment(&extent).await?;
            }
        }
        mended.map(drop)
    }

    async fn scrub_snapshot(&self) -> io::Result<()> {
        let Some(file) = self.snapshots.current().and_then(|stored| stored.file) else {
            return Ok(());
        };
        // Stop as soon as the snapshot is replaced, so that its disk space can be freed.
        let is_current = || {
            let current = self.snapshots.current().and_then(|stored| stored.file);
            current.is_some_and(|current| Arc::ptr_eq(&current, &file))
        };
        let proceed = |bytes| async move { self.throttle(bytes).await && is_current() };
        match file.verify(&*self.context.disk, true, proceed).await {
            Err(StartError::Disk(error)) if disk::is_full(&error) => Err(error),
            Err(StartError::Disk(error)) => {
                tracing::error!("the snapshot cannot be read: {error}");
                file.mark_damaged();
                Ok(())
            }
            // `verify` has marked the file if it is damaged.
            _ => Ok(()),
        }
    }

    /// Verifies one segment. If it was compacted in the meantime,
    /// [`crate::log::LogStore::note_damage`] ignores the report.
    async fn scrub_segment(&self, extent: &Extent) -> io::Result<()> {
        let damaged = |what: &str| {
            let what = format!("{}: {what}", extent.path.display());
            self.log.note_damage(extent.number, what);
            Ok(())
        };
        let file = match self.context.disk.open(&extent.path, OpenMode::Read).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return damaged("it is gone"),
            Err(error) if !disk::is_full(&error) => return damaged(&error.to_string()),
            file => file?,
        };
        file.evict(extent.len).await?;
        let mut verifier = Verifier::new(&*file, extent.len);
        loop {
            match verifier.advance(STEP_BYTES).await {
                Ok(0) => return Ok(()),
                Ok(bytes) if self.throttle(bytes).await && self.log.has_segment(extent.number) => {}
                Ok(_) => return Ok(()),
                Err(what) => return damaged(&what),
            }
        }
    }

    /// Returns whether a segment or the snapshot is in use, but no longer in the directory.
    pub async fn has_lost_files(&self) -> bool {
        let disk = &*self.context.disk;
        for extent in self.log.extents() {
            // Compaction may remove the segment in the meantime.
            if matches!(disk.stat(&extent.path).await, Ok(None))
                && self.log.has_segment(extent.number)
            {
                return true;
            }
        }
        match self.snapshots.current().and_then(|stored| stored.file) {
            Some(file) => matches!(disk.stat(&file.path).await, Ok(None)),
            None => false,
        }
    }

    /// Describes a damaged segment or snapshot that is still in use.
    pub fn damage(&self) -> Option<String> {
        self.log.damage().or_else(|| {
            let stored = self.snapshots.current().filter(|it| it.is_damaged())?;
            let file = stored.file?;
            Some(format!("{}: the snapshot is damaged", file.path.display()))
        })
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;

    #[test]
    fn groups_take_turns() {
        let (schedule, start, second) =
            (Counters::default(), Instant::now(), Duration::from_secs(1));
        let wait = |at| {
            schedule
                .reserve_pass(start + second * at, second * 2)
                .as_secs()
        };
        assert_eq!([0, 0, 1, 9].map(wait), [0, 2, 3, 0]);
    }
}
