//! The memory and threads of a replay, and the scratch file that holds whatever exceeds the memory.

use std::io::{self, Read, Seek, SeekFrom, Write};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard};

/// Storage for temporary data, such as a file or a `Cursor<Vec<u8>>`.
pub trait Scratch: Read + Write + Seek + Send {}

impl<T: Read + Write + Seek + Send> Scratch for T {}

/// The resources that a replay may use.
pub struct Workspace {
    pub(crate) memory_bytes: usize,
    pub(crate) allocated: fn() -> isize,
    pub(crate) threads: usize,
    /// The scratch file is divided into blocks of this size, which are reused once they are free.
    pub(crate) block_bytes: usize,
    peak_bytes: AtomicUsize,
    alarm: (usize, fn()),
    blocks: Mutex<Blocks>,
}

struct Blocks {
    scratch: Box<dyn Scratch>,
    free: Vec<u32>,
    len: u32,
}

impl Workspace {
    /// Creates a workspace whose partitions hold about `memory_bytes` of keys each.
    ///
    /// `allocated` returns the bytes that the calling thread has allocated and not freed. With
    /// `|| 0`, only key names and short strings count, and the replay is deterministic.
    pub fn new(
        scratch: impl Scratch + 'static,
        memory_bytes: usize,
        allocated: fn() -> isize,
    ) -> Workspace {
        Workspace {
            memory_bytes: memory_bytes.max(1),
            allocated,
            threads: 0,
            alarm: (usize::MAX, || {}),
            block_bytes: (memory_bytes / 256).clamp(256, 64 << 10),
            peak_bytes: AtomicUsize::new(0),
            blocks: Mutex::new(Blocks {
                scratch: Box::new(scratch),
                free: Vec::new(),
                len: 0,
            }),
        }
    }

    /// Lets the replay start this many threads. Each holds a partition in memory, in addition to
    /// the one on the calling thread.
    pub fn with_threads(self, threads: usize) -> Workspace {
        Workspace { threads, ..self }
    }

    /// Calls `alarm` once, as soon as keys that cannot be divided occupy more than `bytes`.
    pub fn with_alarm(self, bytes: usize, alarm: fn()) -> Workspace {
        Workspace {
            alarm: (bytes, alarm),
            ..self
        }
    }

    /// Returns the most memory that the keys of one partition have occupied so far.
    pub fn peak_bytes(&self) -> usize {
        self.peak_bytes.load(Relaxed)
    }

    pub(crate) fn record_peak(&self, bytes: usize) {
        let (limit, alarm) = self.alarm;
        if bytes > self.peak_bytes()
            && self.peak_bytes.fetch_max(bytes, Relaxed) <= limit
            && bytes > limit
        {
            alarm();
        }
    }

    /// Stores at most one block of bytes, and returns the block's number.
    pub(crate) fn write(&self, bytes: &[u8]) -> io::Result<u32> {
        let Blocks { scratch, free, len } = &mut *self.blocks();
        let block = free.pop().unwrap_or(*len);
        *len = (*len).max(block + 1);
        scratch.seek(self.start_of(block))?;
        scratch.write_all(bytes)?;
        Ok(block)
    }

    pub(crate) fn read(&self, block: u32, bytes: &mut [u8]) -> io::Result<()> {
        let scratch = &mut self.blocks().scratch;
        scratch.seek(self.start_of(block))?;
        scratch.read_exact(bytes)
    }

    pub(crate) fn release(&self, block: u32) {
        self.blocks().free.push(block);
    }

    fn blocks(&self) -> MutexGuard<'_, Blocks> {
        self.blocks.lock().expect("no thread has panicked")
    }

    fn start_of(&self, block: u32) -> SeekFrom {
        SeekFrom::Start(u64::from(block) * self.block_bytes as u64)
    }
}
