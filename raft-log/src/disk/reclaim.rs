//! Frees the blocks of large deleted files gradually, on a background thread.
//!
//! A file system frees a file's blocks when its last name and descriptor are gone. For a log
//! segment this blocks the caller for tens of milliseconds. If the file system discards the blocks,
//! every sync on the device waits too. Truncating the file in steps lets those syncs interleave.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The smallest truncation. Files up to this size are freed at once.
const STEP_BYTES: u64 = 2 << 20;
/// Larger files take larger steps, which bounds the time for which they occupy the disk.
const STEPS_MAX: u64 = 1024;
/// The pause after a step is this many times its duration, up to `PAUSE_MAX`.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_millis(20);
/// Number of pauses for which a reader, such as the scrub, may keep a file from being truncated.
const READER_PAUSES_MAX: u32 = 25;
/// Number of files that may be waiting. Further ones are freed at once.
const QUEUE_MAX: usize = 32;
/// A file is freed at once unless the free space exceeds its size by this much.
const SPARE_BYTES_MIN: u64 = 2 << 30;

static PENDING_BYTES: AtomicU64 = AtomicU64::new(0);

static QUEUE: LazyLock<SyncSender<Deleted>> = LazyLock::new(|| {
    let (queue, files) = sync_channel::<Deleted>(QUEUE_MAX);
    let thread = std::thread::Builder::new().name("reclaim".into());
    // Without the thread the queue is closed, and files are freed at once.
    let _ = thread.spawn(move || {
        crate::background::use_normal_priority();
        for deleted in files {
            if let Err(error) = deleted.shrink() {
                tracing::debug!("freeing a deleted file at once: {error}");
            }
        }
    });
    queue
});

/// Returns the space that deleted files still occupy.
pub(super) fn pending_bytes() -> u64 {
    PENDING_BYTES.load(Ordering::Relaxed)
}

/// One file's part of [`pending_bytes`].
#[derive(Default)]
struct Pending(AtomicU64);

impl Pending {
    fn set(&self, bytes: u64) {
        let before = self.0.swap(bytes, Ordering::Relaxed);
        PENDING_BYTES.fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Removes a file's name. Its blocks may be freed later.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    if let Some(deleted) = unlink(path)?.filter(|it| has_spare_room(&it.file)) {
        let len = deleted.file.metadata().map_or(0, |it| it.len());
        deleted.pending.set(len);
        // A rejected file is closed, which frees it.
        let _ = QUEUE.try_send(deleted);
    }
    Ok(())
}

/// Removes a file's name. Returns the open file if it is large and has no other name.
fn unlink(path: &Path) -> io::Result<Option<Deleted>> {
    let is_large = (path.symlink_metadata()).is_ok_and(|it| it.is_file() && it.len() > STEP_BYTES);
    let mut options = OpenOptions::new();
    options.write(true).custom_flags(libc::O_NOFOLLOW);
    let file = is_large.then(|| options.open(path).ok()).flatten();
    std::fs::remove_file(path)?;
    let file = file.filter(|file| file.metadata().is_ok_and(|it| it.nlink() == 0));
    let dir = path.with_file_name(".");
    Ok(file.map(|file| Deleted {
        file,
        dir,
        pending: Pending::default(),
    }))
}

/// An open file without a name. Dropping it frees the remaining blocks.
struct Deleted {
    file: File,
    dir: PathBuf,
    pending: Pending,
}

impl Deleted {
    /// Truncates the file in steps, for as long as that is safe and disk space is plentiful.
    fn shrink(&self) -> io::Result<()> {
        // The removal must be durable first, or a crash could bring back a truncated file.
        File::open(&self.dir)?.sync_all()?;
        let mut len = self.file.metadata()?.len();
        let step = STEP_BYTES.max(len / STEPS_MAX);
        let mut pauses = 0;
        while len > 0 && pauses < READER_PAUSES_MAX {
            if is_open_elsewhere(&self.file)? {
                pauses += 1;
                sleep(PAUSE_MAX);
                continue;
            }
            let began = Instant::now();
            len = len.saturating_sub(step);
            self.file.set_len(len)?;
            self.pending.set(len);
            if !has_spare_room(&self.file) {
                break;
            }
            sleep((began.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX));
        }
        Ok(())
    }
}

fn has_spare_room(file: &File) -> bool {
    let (Ok(disk), Ok(file)) = (rustix::fs::fstatvfs(file), file.metadata()) else {
        return false;
    };
    disk.f_bavail.saturating_mul(disk.f_frsize) >= file.len() + SPARE_BYTES_MIN
}

/// Returns whether any process has opened the file separately, for example to back it up. Linux
/// grants a write lease only if none has.
fn is_open_elsewhere(file: &File) -> io::Result<bool> {
    /// From `<fcntl.h>`. The `libc` crate does not define it for every target.
    const F_SETSIG: libc::c_int = 10;
    let fcntl = |command: libc::c_int, argument: libc::c_int| {
        // SAFETY: the file descriptor is open, and these commands take an integer.
        match unsafe { libc::fcntl(file.as_raw_fd(), command, argument) } {
            -1 => Err(io::Error::last_os_error()),
            _ => Ok(()),
        }
    };
    // An `open` during the lease raises a signal. The default, SIGIO, would end the process.
    fcntl(F_SETSIG, libc::SIGURG)?;
    match fcntl(libc::F_SETLEASE, libc::F_WRLCK) {
        Ok(()) => fcntl(libc::F_SETLEASE, libc::F_UNLCK).map(|()| false),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(true),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_without_readers_and_names_is_truncated() -> io::Result<()> {
        const LEN: u64 = 2 * STEP_BYTES;
        let dir = std::env::temp_dir().join(format!("holdfast-reclaim-{}", std::process::id()));
        std::fs::create_dir_all(&dir)?;
        let [path, hard, soft] = ["file", "hard", "soft"].map(|name| dir.join(name));
        File::create(&path)?.set_len(LEN)?;
        std::fs::hard_link(&path, &hard)?;
        std::os::unix::fs::symlink(&path, &soft)?;
        assert!(unlink(&soft)?.is_none() && unlink(&hard)?.is_none());

        let reader = File::open(&path)?;
        let deleted = unlink(&path)?.expect("that was the last name");
        deleted.shrink()?;
        assert_eq!(reader.metadata()?.len(), LEN);
        drop(reader);
        deleted.shrink()?;
        assert!(deleted.file.metadata()?.len() < LEN);
        std::fs::remove_dir(dir)
    }
}
