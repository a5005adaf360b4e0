//! The file operations that a replica needs for a full synchronization.

use holdfast_executor::persist::{LoadRequest, RdbIn};
use std::io;
use std::path::{Path, PathBuf};
use tokio::sync::{mpsc, oneshot};

/// Where the pieces of a file go.
pub type Pieces = mpsc::Sender<Vec<u8>>;

/// A file that is being kept as it comes.
#[derive(Debug)]
pub struct Kept {
    /// Takes its pieces, in order. An empty one says that it is whole. Dropped before that, it leaves
    /// nothing behind.
    pub to: Pieces,
    /// Says when it has its name, or what went wrong.
    pub whole: oneshot::Receiver<Option<String>>,
}

/// What the link of a replica does with the file that its primary sends. The simulator has its own.
pub trait SyncFiles: Send + Sync {
    /// Keeps a file that comes in pieces, durably: under the second name until it is whole, then
    /// under the first.
    ///
    /// # Errors
    /// It cannot be begun.
    fn keep(&self, names: &[PathBuf; 2]) -> io::Result<Kept>;

    /// Begins to read a file.
    ///
    /// # Errors
    /// It cannot be opened.
    fn open(&self, request: LoadRequest) -> io::Result<Box<dyn RdbIn>>;

    /// Takes its name from a file that is being read: its space is free when it has been read, or
    /// when the process ends.
    ///
    /// # Errors
    /// The name stays.
    fn unlink(&self, path: &Path) -> io::Result<()>;

    /// Begins to read a file that comes in pieces, of `total` bytes if that is known. It ends when the
    /// sender is dropped.
    ///
    /// # Errors
    /// It cannot be begun.
    fn open_fed(
        &self,
        request: LoadRequest,
        total: Option<u64>,
    ) -> io::Result<(Box<dyn RdbIn>, Pieces)>;
}
