//! The interface between the executor and the threads that read and write its files.

use crate::account::Account;
use holdfast_config::Settings;
use holdfast_engine::catalog::Kind;
use holdfast_engine::derived::MemoryGauge;
use holdfast_engine::derived::{CacheLoader, Saved};
use holdfast_engine::{LoadBatch, Placer, TypeLimits};
use holdfast_rdb::Draft;
use holdfast_store::flatten;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender};
use std::time::Duration;

/// A request to write a snapshot file.
#[derive(Debug, Clone)]
pub struct SaveRequest {
    /// The final path of the complete file.
    pub path: PathBuf,
    /// The path to write to until the file is complete.
    pub temporary: PathBuf,
    /// Whether to append a checksum.
    pub checksum: bool,
    /// Whether to sync while writing, which keeps the final sync short.
    pub incremental_sync: bool,
    /// Whether the file is the base of an append-only file.
    pub is_log_base: bool,
    /// Write commands that recreate the data, instead of the RDB format.
    pub as_commands: bool,
    /// Start the commands with a timestamp.
    pub notes_time: bool,
    /// Set if the file is for replicas. Its bytes are then returned through [`RdbOut::take_bytes`],
    /// and no file is kept.
    pub send: Option<Framing>,
    /// The account for the drafts that have not been written or taken yet.
    pub account: Account,
    /// For the [`flatten::Flattener`] through which the writer must pass each draft.
    pub cold: flatten::Options,
}

/// How the end of an RDB transfer is signaled to a replica.
#[derive(Debug, Clone, Copy)]
pub enum Framing {
    /// A length prefix. This requires writing the temporary file first.
    Length,
    /// An EOF marker, announced before the payload and repeated after it.
    Mark([u8; 40]),
}

/// Writes a file from drafts (chunks of snapshot data). Dropping the writer before
/// [`RdbOut::finish`] removes the partial file.
pub trait RdbOut: Send {
    /// Submits a draft without blocking.
    ///
    /// # Errors
    /// Returns the draft if the writer is still busy with earlier ones.
    fn offer(&mut self, draft: Draft) -> Result<(), Draft>;

    /// Submits a draft, blocking until there is capacity.
    fn give(&mut self, draft: Draft);

    /// Ends the input. The writer then finalizes, syncs and renames the file.
    fn finish(&mut self);

    /// Aborts the file. [`RdbOut::outcome`] reports when the writer has stopped. Only needed by
    /// implementations whose `offer` has returned a draft.
    fn give_up(&mut self) {}

    /// Returns the result, or `None` if the writer has not finished.
    fn outcome(&mut self) -> Option<Result<(), String>>;

    /// Takes the next chunk of a file that is for replicas.
    fn take_bytes(&mut self) -> Option<Vec<u8>> {
        None
    }

    /// Blocks until the writer has finished.
    ///
    /// # Errors
    /// Returns the reason why writing failed.
    fn wait(&mut self) -> Result<(), String>;
}

/// Yields the loader once it has been given the valid records of the graph file.
pub type GraphsIn = Receiver<Box<dyn CacheLoader>>;

/// Writer for the graph file. The old file is replaced only after [`Saved::End`].
#[derive(Debug)]
pub struct GraphsOut {
    pub records: SyncSender<Saved>,
    /// Closed without a result if the save was aborted.
    pub outcome: Receiver<io::Result<()>>,
}

/// The `appendfsync` policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncPolicy {
    /// Replies wait until their writes are synced.
    Always,
    /// Data is synced once per second.
    EverySecond,
    Never,
}

/// Writer for the append-only file.
pub trait LogOut: Send {
    /// Sets the account for the bytes that wait for the disk.
    fn charge_to(&mut self, _account: &Account) {}

    /// Appends bytes, which have been passed to the operating system on return. With
    /// [`SyncPolicy::Always`], they are instead written by the following [`LogOut::commit`].
    fn append(&mut self, bytes: &[u8]);

    /// Like [`LogOut::append`], but avoids copying a large buffer. With [`SyncPolicy::Always`], it
    /// may start writing before the next commit.
    fn append_shared(&mut self, bytes: &Arc<Vec<u8>>) {
        self.append(bytes);
    }

    /// Starts writing and syncing everything appended, for [`SyncPolicy::Always`]. Only called
    /// after the previous sync has completed.
    fn commit(&mut self);

    /// Switches further appends to the existing file at `path`. Earlier data is synced and stays in
    /// the old file.
    ///
    /// # Errors
    /// Fails, without changing anything, if the file cannot be opened.
    fn switch(&mut self, path: &Path) -> io::Result<()>;

    /// Sets the sync policy.
    fn set_policy(&mut self, policy: SyncPolicy);

    /// Called once per second.
    fn tick(&mut self);

    /// Returns the total bytes synced, across all files.
    fn synced(&self) -> u64;

    /// Returns the value that `synced` will have when the current sync completes.
    fn syncing(&self) -> u64;

    /// Returns the number of buffered bytes not yet passed to the operating system.
    fn unwritten(&self) -> u64 {
        0
    }

    /// Returns the current write error, if any. Failed writes are retried.
    fn failure(&self) -> Option<String>;

    /// Sets a delay before each write (for tests).
    fn delay(&mut self, _time: Duration) {}

    /// Returns whether [`LogOut::settle`] would finish quickly. If not, starts syncing the backlog
    /// in the background, and the caller should ask again later.
    fn settles_soon(&mut self) -> bool {
        true
    }

    /// Blocks until all appended bytes are synced, which takes about as long as one sync.
    ///
    /// # Errors
    /// Fails if the bytes cannot be written.
    fn settle(&mut self) -> io::Result<()>;

    /// Blocks until all bytes have been passed to the operating system.
    fn drain(&mut self);

    /// Blocks until everything is synced. Nothing may be appended afterwards.
    fn close(&mut self);
}

/// Reader for an append-only file.
pub trait LogIn: Send {
    /// Returns the next chunk, or `None` if it is not ready yet. An empty chunk marks the end of
    /// the file.
    fn poll(&mut self) -> Option<io::Result<Vec<u8>>>;
}

/// A request to load an RDB file.
#[derive(Debug, Clone)]
pub struct LoadRequest {
    pub path: PathBuf,
    /// Computes the location of each key in the target engine.
    pub placer: Placer,
    /// The limits that select the encodings of values.
    pub limits: TypeLimits,
    /// Whether to verify the checksum.
    pub checksum: bool,
    /// Whether to attempt loading unknown RDB versions.
    pub relaxed: bool,
    /// Delay after each key, for tests. A negative value `-n` means one microsecond every `n` keys.
    pub key_delay_us: i64,
    /// The databases that the file may use. If set, the file is scanned once before any key is
    /// returned, and loading fails if it uses another database. If `None`, the caller must check
    /// each key's database itself.
    pub databases: Option<Databases>,
    /// The memory within which the keys are decoded. Loading fails at a key that does not fit.
    pub memory: Option<MemoryGauge>,
}

/// The number of databases that clients can select, for checking a primary's data against it.
///
/// Under `durability quorum`, a shard refuses to replicate a primary that uses further databases.
/// Their keys would be unreachable for clients and for the shard's own replicas.
///
/// Under `durability async`, a replica accepts such keys, from the RDB file or the stream. It logs
/// a warning and includes them in its own files.
#[derive(Debug, Clone, Copy)]
pub struct Databases {
    pub count: u16,
    /// Name of the directive that sets `count`.
    pub directive: &'static str,
}

impl Databases {
    pub(crate) fn of(settings: &Settings) -> Databases {
        Databases {
            count: settings.databases,
            directive: match settings.mode.is_cluster() {
                true => "cluster-databases",
                false => "databases",
            },
        }
    }

    /// Returns an error message if a primary that uses database `db` cannot be replicated.
    pub fn refusal(&self, db: i64) -> Option<String> {
        let Databases { count, directive } = self;
        (db >= i64::from(*count)).then(|| {
            let enough = db.saturating_add(1);
            format!(
                "The primary uses database {db}, which this shard does not have, so its keys \
                 would be inaccessible. Restart the shard's nodes with '{directive} {enough}' or \
                 more"
            )
        })
    }
}

/// An item read from an RDB file. Items arrive in file order.
#[derive(Debug)]
pub enum Loaded {
    /// The signature and version are valid. Always the first item.
    Accepted,
    Keys(LoadBatch),
    /// A hint for the number of keys that follow, capped at what the file's size allows.
    Expect {
        db: u32,
        /// The slot of the keys, if they all share one.
        slot: Option<u16>,
        keys: usize,
    },
    Aux(Vec<u8>, Vec<u8>),
    /// The source text of a non-key definition, such as a function library.
    Definition(Kind, Vec<u8>),
    /// Name and slot ranges of an import job that was running on the node that wrote the file.
    SlotImport(Vec<u8>, Vec<(u16, u16)>),
    /// A key that is skipped because its collection is empty.
    EmptyKey(Vec<u8>),
    /// The file was read completely and is valid.
    End,
    /// The file is invalid or unreadable.
    Failed(Failure),
}

/// The reason why a file failed to load.
#[derive(Debug, Clone, Default)]
pub struct Failure {
    /// Lines to write to the server log.
    pub lines: Vec<String>,
    /// The file is corrupt, as opposed to being in an unsupported format.
    pub damaged: bool,
}

impl Failure {
    pub(crate) fn log(&self) {
        for line in &self.lines {
            tracing::warn!("{line}");
        }
    }
}

/// Reader for an RDB file.
pub trait RdbIn: Send {
    /// Returns the next item, or `None` if it is not ready yet.
    fn poll(&mut self) -> Option<Loaded>;

    fn wait(&mut self) -> Loaded;

    /// Returns an emptied batch to the reader for reuse.
    fn give_back(&mut self, _batch: LoadBatch) {}

    /// Returns the number of bytes read and the file size.
    fn progress(&self) -> (u64, u64);
}
