//! Random reads that bypass the page cache, for [`StdDisk`](super::StdDisk).
//!
//! Small reads of open files use Linux AIO. All others use `pread` on a pool of threads: the first
//! read of a file, because opening may block; large reads; reads that AIO has failed; and all reads
//! where the system refuses AIO or `O_DIRECT`.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Arc, Mutex, Weak, mpsc};
use std::time::Duration;

use bytes::Bytes;
use rustix::fs::{AtFlags, OFlags, StatxFlags, fcntl_setfl, statx};
use rustix::process::{Resource, getrlimit};

use super::std_disk::{at, read_error};
use super::threads::{POOL, Pool};
use super::{DirectFile, DirectRead, Extent};
use crate::rt::lock;

/// The alignment if the kernel reports none, as before Linux 6.1.
const ALIGNMENT_DEFAULT: usize = 4096;
/// Open files may use one in this many of the process's file descriptors.
const DESCRIPTOR_SHARE: u64 = 8;
const OPEN_FILES_MAX: u64 = 1 << 16;
/// No file stays open in the last quarter of the descriptors, or in this many if that is less.
/// Listeners leave those for the log and for peers.
const RESERVE_MAX: u64 = 512;

/// All of these threads can start at once, so their stacks are small.
static READERS: Pool = Pool::new(64, Duration::from_secs(5)).with_stack(128 << 10);
/// The files that may be open, oldest first.
static OPEN: Mutex<VecDeque<Weak<DirectFile>>> = Mutex::new(VecDeque::new());

#[derive(Debug)]
pub(super) struct Descriptor {
    pub file: File,
    /// The required alignment of offsets, lengths and buffers. It is 1 without `O_DIRECT`.
    pub alignment: usize,
}

impl Descriptor {
    fn direct(path: &Path) -> io::Result<Descriptor> {
        let mut options = OpenOptions::new();
        let file = options.read(true).custom_flags(libc::O_DIRECT).open(path)?;
        // This only saves CPU time, and is refused unless the process owns the file.
        let _ = fcntl_setfl(&file, OFlags::DIRECT | OFlags::NOATIME);
        let alignment = match statx(&file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN) {
            Ok(it) if it.stx_mask & StatxFlags::DIOALIGN.bits() != 0 => {
                it.stx_dio_offset_align.max(it.stx_dio_mem_align) as usize
            }
            _ => ALIGNMENT_DEFAULT,
        };
        match alignment {
            0 => Err(io::ErrorKind::Unsupported.into()),
            _ => Ok(Descriptor { file, alignment }),
        }
    }

    fn buffered(path: &Path) -> io::Result<Descriptor> {
        File::open(path).map(|file| Descriptor { file, alignment: 1 })
    }

    fn read(&self, extent: &Extent) -> io::Result<Bytes> {
        let mut buffer = Buffer::new(extent, self.alignment);
        let mut filled = 0;
        // An unaligned result means that the file ends there.
        while filled < buffer.needed && filled.is_multiple_of(self.alignment) {
            let offset = buffer.offset + filled as u64;
            match self.file.read_at(&mut buffer.blocks()[filled..], offset) {
                Ok(0) => break,
                Ok(bytes) => filled += bytes,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(read_error(error)),
            }
        }
        Ok(buffer.finish(filled))
    }
}

/// Aligned memory for the blocks that contain an extent.
pub(super) struct Buffer {
    memory: Vec<u8>,
    /// The start of the first block, in `memory` and in the file.
    start: usize,
    pub offset: u64,
    /// The start and the end of the extent, relative to the first block.
    skipped: usize,
    pub needed: usize,
}

impl Buffer {
    pub fn new(extent: &Extent, alignment: usize) -> Buffer {
        let skipped = (extent.offset % alignment as u64) as usize;
        let needed = skipped + extent.len;
        let len = needed.next_multiple_of(alignment);
        let mut memory = vec![0u8; len + alignment - 1];
        let address = memory.as_ptr().addr();
        let start = address.next_multiple_of(alignment) - address;
        memory.truncate(start + len);
        Buffer {
            memory,
            start,
            offset: extent.offset - skipped as u64,
            skipped,
            needed,
        }
    }

    pub fn blocks(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..]
    }

    /// Returns the part of the extent that is within the first `filled` bytes of the blocks.
    pub fn finish(self, filled: usize) -> Bytes {
        let end = filled.clamp(self.skipped, self.needed);
        Bytes::from(self.memory).slice(self.start + self.skipped..self.start + end)
    }
}

/// Closes the oldest open file, once its reads have ended. Returns whether there was one.
fn close_oldest() -> bool {
    loop {
        let Some(oldest) = lock(&OPEN).pop_front() else {
            return false;
        };
        if let Some(file) = oldest.upgrade() {
            file.close();
            return true;
        }
    }
}

fn keep_open(file: &Arc<DirectFile>, descriptor: Descriptor, limit: u64) {
    // The kernel assigns the lowest free number, so all lower ones are in use.
    if descriptor.file.as_raw_fd() as u64 + (limit / 4).min(RESERVE_MAX) >= limit {
        close_oldest();
        return;
    }
    let replaced = lock(&file.descriptor).replace(Arc::new(descriptor));
    if replaced.is_some() {
        return;
    }
    let mut open = lock(&OPEN);
    open.push_back(Arc::downgrade(file));
    let is_full = open.len() as u64 > (limit / DESCRIPTOR_SHARE).min(OPEN_FILES_MAX);
    drop(open);
    if is_full {
        close_oldest();
    }
}

fn open_and_read(extent: &Extent, open: fn(&Path) -> io::Result<Descriptor>) -> io::Result<Bytes> {
    let is_exhausted =
        |e: &io::Error| matches!(e.raw_os_error(), Some(libc::EMFILE | libc::ENFILE));
    let descriptor = match open(extent.file.path()) {
        Err(error) if is_exhausted(&error) && close_oldest() => open(extent.file.path())?,
        opened => opened?,
    };
    let bytes = descriptor.read(extent)?;
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    keep_open(&extent.file, descriptor, limit);
    Ok(bytes)
}

fn read(extent: Extent) -> io::Result<Bytes> {
    use io::ErrorKind::{InvalidInput, Unsupported};
    let descriptor = lock(&extent.file.descriptor).clone();
    let result = match descriptor {
        Some(descriptor) => descriptor.read(&extent),
        None => open_and_read(&extent, Descriptor::direct),
    };
    let result = result.or_else(|error| match error.kind() {
        InvalidInput | Unsupported => open_and_read(&extent, Descriptor::buffered),
        _ => Err(error),
    });
    at(extent.file.path(), result)
}

/// Performs a read with `pread` on another thread.
pub(super) fn read_on_pool(request: DirectRead) {
    // A refused job is dropped, so the request must stay reachable from here.
    let kept = Arc::new(Mutex::new(Some(request)));
    let given = kept.clone();
    let started = READERS.run(Box::new(move || {
        let request = lock(&given).take();
        if let Some(request) = request {
            request.complete(read);
        }
    }));
    if let Err(error) = started
        && let Some(request) = lock(&kept).take()
    {
        request.complete(|_| Err(error));
    }
}

pub(super) fn read_blocking(extent: Extent, timeout: Duration) -> io::Result<Bytes> {
    let file = extent.file.clone();
    let (done, result) = mpsc::sync_channel(1);
    // In this pool, the read does not queue behind the asynchronous ones.
    POOL.run(Box::new(move || {
        let bytes = read(extent);
        POOL.release_thread();
        drop(done.send(bytes));
    }))?;
    let timed_out = |_| at(file.path(), Err(io::ErrorKind::TimedOut.into()));
    result.recv_timeout(timeout).unwrap_or_else(timed_out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Disk, StdDisk};

    /// Held by the tests that use [`OPEN`], because they would close each other's files.
    static USES_OPEN: Mutex<()> = Mutex::new(());

    fn extent(file: &Arc<DirectFile>, offset: usize, len: usize) -> Extent {
        Extent {
            file: file.clone(),
            offset: offset as u64,
            len,
        }
    }

    /// The batch is larger than the AIO queue, and its last reads cross the end of the file.
    #[test]
    fn unaligned_reads_return_their_bytes() {
        let _alone = lock(&USES_OPEN);
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let content = Vec::from_iter((0..30_001).map(|n| (n % 251) as u8));
        std::fs::write(&path, &content).unwrap();
        let file = DirectFile::new(path.clone());
        let check = || {
            let (done, results) = mpsc::channel();
            let mut reads = Vec::from_iter((0..320).map(|n| {
                let done = done.clone();
                DirectRead {
                    extent: extent(&file, n * 97, n * 5),
                    done: Box::new(move |result| {
                        done.send((n, result)).unwrap();
                        None
                    }),
                }
            }));
            StdDisk::new().read_direct(&mut reads);
            for (n, result) in results.iter().take(320) {
                let [start, end] = [n * 97, n * 102].map(|at| at.min(content.len()));
                assert_eq!(result.unwrap(), content[start..end], "read {n}");
            }
        };
        check();
        assert!(lock(&file.descriptor).is_some());
        check();
        // The device refuses this alignment, so reads fall back to the page cache.
        if let Ok(direct) = Descriptor::direct(&path) {
            keep_open(
                &file,
                Descriptor {
                    alignment: 2,
                    ..direct
                },
                u64::MAX,
            );
        }
        check();
        assert!(close_oldest());
        let (other, last) = (
            DirectFile::new(path.clone()),
            Descriptor::buffered(&path).unwrap(),
        );
        let limit = last.file.as_raw_fd() as u64 + 1;
        keep_open(&other, last, limit);
        assert!(lock(&other.descriptor).is_none());
        check();
    }

    #[test]
    fn the_oldest_files_are_closed_beyond_an_eighth_of_the_descriptors() {
        let _alone = lock(&USES_OPEN);
        let file = tempfile::NamedTempFile::new().unwrap();
        let files = Vec::from_iter((0..130).map(|_| DirectFile::new(file.path().to_owned())));
        for it in &files {
            keep_open(it, Descriptor::buffered(it.path()).unwrap(), 1024);
        }
        let closed = (0..files.len()).filter(|n| lock(&files[*n].descriptor).is_none());
        let closed = Vec::from_iter(closed);
        lock(&OPEN).clear();
        assert_eq!(closed, [0, 1]);
    }

    #[test]
    fn a_reader_has_a_small_stack() {
        let (done, result) = mpsc::channel();
        let job = move || {
            let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
            let top = std::ptr::from_ref(&maps).addr();
            let starts = maps
                .lines()
                .filter_map(|it| usize::from_str_radix(it.split_once('-')?.0, 16).ok());
            done.send(starts.filter_map(|it| top.checked_sub(it)).min())
                .unwrap();
        };
        READERS.run(Box::new(job)).unwrap();
        assert!(result.recv().unwrap().unwrap() < 1 << 20);
    }

    #[test]
    fn a_blocking_read_ends_at_its_deadline() {
        let dir = tempfile::tempdir().unwrap();
        let file = DirectFile::new(dir.path().join("missing"));
        let error = |timeout| read_blocking(extent(&file, 0, 1), timeout).unwrap_err();
        let stall = lock(&file.descriptor);
        assert_eq!(
            error(Duration::from_millis(1)).kind(),
            io::ErrorKind::TimedOut
        );
        drop(stall);
        assert_eq!(
            error(Duration::from_secs(600)).kind(),
            io::ErrorKind::NotFound
        );
    }
}
