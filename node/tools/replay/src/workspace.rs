//! The memory budget of a replay, and the scratch file that holds whatever exceeds it.

use std::cell::{Cell, RefCell};
use std::io::{self, Read, Seek, SeekFrom, Write};

/// Storage for temporary data, such as a file or a `Cursor<Vec<u8>>`.
pub trait Scratch: Read + Write + Seek {}

impl<T: Read + Write + Seek> Scratch for T {}

/// The resources that a replay may use.
pub struct Workspace {
    pub(crate) memory_bytes: usize,
    pub(crate) allocated: fn() -> usize,
    pub(crate) peak_bytes: Cell<usize>,
    /// The scratch file is divided into blocks of this size, which are reused once they are free.
    pub(crate) block_bytes: usize,
    scratch: RefCell<Box<dyn Scratch>>,
    free: RefCell<Vec<u32>>,
    blocks: Cell<u32>,
}

impl Workspace {
    /// Creates a workspace that holds about `memory_bytes` of keys in memory at a time.
    ///
    /// `allocated` returns the heap usage of the process. With `|| 0`, only key names and short
    /// strings count, and the replay is deterministic.
    pub fn new(
        scratch: impl Scratch + 'static,
        memory_bytes: usize,
        allocated: fn() -> usize,
    ) -> Workspace {
        Workspace {
            memory_bytes: memory_bytes.max(1),
            allocated,
            peak_bytes: Cell::new(0),
            block_bytes: (memory_bytes / 512).clamp(256, 64 << 10),
            scratch: RefCell::new(Box::new(scratch)),
            free: RefCell::default(),
            blocks: Cell::new(0),
        }
    }

    /// Returns the most memory that keys have occupied so far.
    pub fn peak_bytes(&self) -> usize {
        self.peak_bytes.get()
    }

    /// Stores at most one block of bytes, and returns the block's number.
    pub(crate) fn write(&self, bytes: &[u8]) -> io::Result<u32> {
        let reused = self.free.borrow_mut().pop();
        let block = reused.unwrap_or_else(|| self.blocks.replace(self.blocks.get() + 1));
        let mut scratch = self.scratch.borrow_mut();
        scratch.seek(self.start_of(block))?;
        scratch.write_all(bytes)?;
        Ok(block)
    }

    pub(crate) fn read(&self, block: u32, bytes: &mut [u8]) -> io::Result<()> {
        let mut scratch = self.scratch.borrow_mut();
        scratch.seek(self.start_of(block))?;
        scratch.read_exact(bytes)
    }

    pub(crate) fn release(&self, block: u32) {
        self.free.borrow_mut().push(block);
    }

    fn start_of(&self, block: u32) -> SeekFrom {
        SeekFrom::Start(u64::from(block) * self.block_bytes as u64)
    }
}
