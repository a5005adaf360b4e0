//! Incremental writeback of large files while they are being written.

#[cfg(not(madsim))]
use std::fs::File;
#[cfg(not(madsim))]
use std::io;
use std::ops::Range;
#[cfg(not(madsim))]
use std::os::fd::AsRawFd;

/// Number of bytes written between writeback requests. A sync of the log can queue behind two parts.
const PART_BYTES: u64 = 1 << 20;

/// The byte range for which to start writeback, and the previous range, whose writeback to wait
/// for.
pub type Parts = [Range<u64>; 2];

/// Tracks the writeback of a growing file. Incremental writeback keeps the final sync short, so
/// that it does not stall other writers on the same disk.
///
/// Syncing each part instead would also commit the file system's journal and flush the drive's
/// cache. On a hard disk, that takes as long as writing the file itself.
#[derive(Debug, Default)]
pub struct Taken {
    written: u64,
    /// Offset up to which writeback has been started.
    told: u64,
    /// Offset up to which writeback has completed.
    done: u64,
}

impl Taken {
    /// Records that `bytes` more bytes were written. Returns the ranges to write back once enough
    /// data has accumulated.
    pub fn add(&mut self, bytes: usize) -> Option<Parts> {
        self.written += bytes as u64;
        if self.written - self.told < PART_BYTES {
            return None;
        }
        let parts = [self.told..self.written, self.done..self.told];
        (self.done, self.told) = (self.told, self.written);
        Some(parts)
    }
}

/// Starts writeback of the `next` range of `file`, and waits for the writeback of the range
/// `before`.
///
/// # Errors
/// Returns any disk error.
#[cfg(not(madsim))]
pub fn write_back_parts(file: &File, [next, before]: Parts) -> io::Result<()> {
    take(file, next, libc::SYNC_FILE_RANGE_WRITE)?;
    take(file, before, libc::SYNC_FILE_RANGE_WAIT_BEFORE)
}

#[cfg(not(madsim))]
fn take(file: &File, part: Range<u64>, how: libc::c_uint) -> io::Result<()> {
    if part.is_empty() {
        // A length of 0 would mean "to the end of the file".
        return Ok(());
    }
    let (at, len) = (part.start as i64, (part.end - part.start) as i64);
    // SAFETY: the file descriptor is open, and the call takes no pointers.
    let result = unsafe { libc::sync_file_range(file.as_raw_fd(), at, len, how) };
    if result == 0 {
        return Ok(());
    }
    match io::Error::last_os_error() {
        // Not every Linux environment supports `sync_file_range`.
        e if e.kind() == io::ErrorKind::Unsupported => file.sync_data(),
        e => Err(e),
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use std::io::Write;

    use super::*;

    /// Checks that a growing file is written back incrementally. Otherwise the final sync would be
    /// slow and would stall other writers on the disk.
    #[test]
    fn growing_file_is_written_back_incrementally() {
        let mut file = tempfile::tempfile().expect("a file");
        let mut taken = Taken::default();
        let half = vec![b'x'; PART_BYTES as usize / 2];
        for n in 1..=3 {
            file.write_all(&half).expect("written");
            assert_eq!(taken.add(half.len()), None);
            file.write_all(&half).expect("written");
            let parts = taken.add(half.len()).expect("it is due");
            let ends = [&parts[1], &parts[0]].map(|part| part.end);
            assert_eq!(ends, [n - 1, n].map(|parts| parts * PART_BYTES));
            write_back_parts(&file, parts).expect("taken");
        }
    }

    /// `write_back_parts` must request writeback for both ranges. `sync_file_range` fails on
    /// `/dev/null`, so an error proves that the call was made.
    #[test]
    fn writeback_is_requested_for_both_ranges() {
        let null = File::open("/dev/null").expect("open");
        for parts in [[0..8, 0..0], [8..16, 0..8], [0..0, 8..16]] {
            write_back_parts(&null, parts).expect_err("it is no file");
        }
        write_back_parts(&null, [0..0, 0..0]).expect("nothing is to be taken");
    }
}
