//! Persistence files of a process under `durability async`, stored on the machine's simulated disk.
//!
//! In production, background threads do this I/O and the executor polls their progress. The
//! simulator has no threads, so writes complete immediately and only syncs take time.

use crate::disk::{Inode, SimDisk};
use holdfast_control::rdb_reader::read_at_once;
use holdfast_control::sync_files::{Kept, Pieces, SyncFiles};
use holdfast_executor::mailbox::{ExecutorHandle, ToExecutor};
use holdfast_executor::persistence::{
    Flattener, Framing, LoadRequest, Loaded, LogIn, LogOut, RdbIn, RdbOut, SaveRequest, SyncPolicy,
};
use holdfast_raft_log::disk::{Disk, OpenMode};
use holdfast_rdb::{Draft, Packer};
use madsim::task::spawn;
use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::{Notify, mpsc, oneshot};

/// Chunk size for reading and sending files, in bytes.
const PIECE_BYTES: usize = 16 << 10;
/// Maximum number of queued chunks of a primary's file.
const PIECES: usize = 8;

/// A process's handle to its disk. Clones share the same state.
#[derive(Clone)]
pub struct Files {
    disk: SimDisk,
    executor: ExecutorHandle,
    /// Time to read one chunk of a file received from a primary.
    piece: Duration,
    /// Notified when the process must exit because its append-only file cannot be written.
    broken: Arc<Notify>,
}

fn dir_of(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new("/"))
}

impl Files {
    /// Creates a handle to `disk`. `executor` is woken when a sync completes.
    pub fn new(disk: SimDisk, executor: ExecutorHandle) -> Files {
        Files {
            disk,
            executor,
            piece: Duration::ZERO,
            broken: Arc::default(),
        }
    }

    /// Sets the time to read one chunk of a file received from a primary.
    pub fn reading_slowly(self, piece: Duration) -> Files {
        Files { piece, ..self }
    }

    /// Waits until a write or sync of the append-only file fails, which ends the process.
    pub async fn broken(&self) {
        self.broken.notified().await;
    }

    /// Reads an entire file.
    pub fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.disk.at_once(false, |core| {
            let inode = core.open(path)?;
            core.read_at(inode, 0, usize::MAX)
        })
    }

    /// Returns a file's length and its first bytes.
    pub fn head(&self, path: &Path) -> io::Result<(u64, Vec<u8>)> {
        self.disk.at_once(false, |core| {
            let inode = core.open(path)?;
            Ok((core.len(inode)?, core.read_at(inode, 0, 8)?))
        })
    }

    /// Creates a directory if it does not exist.
    pub fn make_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.at_once(true, |core| core.create_dir_all(path))
    }

    /// Durably truncates a file to `len` bytes.
    pub fn cut(&self, path: &Path, len: u64) -> io::Result<()> {
        let inode = self.disk.at_once(true, |core| {
            let inode = core.open(path)?;
            core.truncate(inode, len)?;
            Ok(inode)
        })?;
        self.disk.at_once(true, |core| core.sync(inode))
    }

    /// Rewrites a file's content from offset `from` and syncs it.
    pub fn write_back(&self, path: &Path, from: u64) -> io::Result<()> {
        let inode = self.disk.at_once(true, |core| {
            let inode = core.open(path)?;
            let tail = core.read_at(inode, from, usize::MAX)?;
            core.write_at(inode, from, &tail)?;
            Ok(inode)
        })?;
        self.disk.at_once(true, |core| core.sync(inode))
    }

    /// Makes a directory's entries durable.
    pub fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.at_once(true, |core| core.sync_dir(path))
    }

    /// Durably renames a file.
    pub fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let (old, new) = (dir_of(from), dir_of(to));
        if old != new {
            // Sync the source directory first. On a real disk, both directories share one file
            // system journal, so the old name is durable before the new one.
            self.disk.at_once(false, |core| core.sync_dir(old))?;
        }
        self.disk.at_once(true, |core| core.rename(from, to))?;
        self.disk.at_once(true, |core| core.sync_dir(new))
    }

    pub fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.at_once(true, |core| core.remove(path))
    }

    /// Atomically and durably replaces a file's content.
    pub fn replace(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let mut temporary = path.as_os_str().to_owned();
        temporary.push(".tmp");
        let temporary = PathBuf::from(temporary);
        let inode = self.disk.at_once(true, |core| {
            let inode = core.create(&temporary, false)?;
            core.write_at(inode, 0, content)?;
            Ok(inode)
        })?;
        self.disk.at_once(true, |core| core.sync(inode))?;
        self.rename(&temporary, path)
    }

    /// Starts writing an RDB file.
    pub fn create_rdb(&self, request: SaveRequest) -> io::Result<Box<dyn RdbOut>> {
        if request.as_commands {
            // This needs `aof-use-rdb-preamble no`, which no plan uses.
            return Err(io::ErrorKind::Unsupported.into());
        }
        let inode = match request.send {
            None => Some(
                self.disk
                    .at_once(true, |core| core.create(&request.temporary, false))?,
            ),
            Some(_) => None,
        };
        let mut file = RdbFile {
            files: self.clone(),
            packer: Packer::new(request.checksum),
            flattener: Flattener::new(request.cold),
            request,
            inode,
            bytes: VecDeque::new(),
            due: None,
            failure: None,
        };
        if let Some(Framing::Mark(mark)) = file.request.send {
            file.bytes
                .push_back([b"$EOF:", &mark[..], b"\r\n"].concat());
        }
        Ok(Box::new(file))
    }

    /// Starts reading an RDB file.
    pub fn open_rdb(&self, request: LoadRequest) -> io::Result<Box<dyn RdbIn>> {
        let bytes = self.read(&request.path)?;
        Ok(read_at_once(request, &bytes))
    }

    /// Opens an append-only file for writing.
    pub fn open_log_out(&self, path: &Path, policy: SyncPolicy) -> io::Result<Box<dyn LogOut>> {
        let written = Written {
            inode: self.open_or_create(path)?,
            given: 0,
            syncing: 0,
            synced: 0,
            is_over: false,
        };
        let written = Arc::new(Mutex::new(written));
        let wake = Arc::<Notify>::default();
        spawn(sync_log(self.clone(), written.clone(), wake.clone()));
        Ok(Box::new(LogFile {
            files: self.clone(),
            written,
            policy,
            wake,
        }))
    }

    /// Starts reading an append-only file at offset `from`.
    pub fn open_log_in(&self, path: &Path, from: u64) -> io::Result<Box<dyn LogIn>> {
        let bytes = self.read(path)?;
        let from = usize::try_from(from).unwrap_or(usize::MAX).min(bytes.len());
        let pieces = bytes[from..].chunks(PIECE_BYTES).map(<[u8]>::to_vec);
        Ok(Box::new(LogPieces(pieces.collect())))
    }

    fn open_or_create(&self, path: &Path) -> io::Result<Inode> {
        self.disk.at_once(true, |core| match core.exists(path) {
            true => core.open(path),
            false => core.create(path, true),
        })
    }
}

/// An RDB reader with added delays, simulating a large file or a slow disk.
pub struct SlowRdb {
    file: Box<dyn RdbIn>,
    /// When the next chunk becomes available.
    due: Instant,
    /// Delay for each subsequent chunk.
    piece: Duration,
}

impl SlowRdb {
    /// Wraps `file` so that its first chunk takes `first` and each later chunk takes `piece`.
    pub fn new(file: Box<dyn RdbIn>, first: Duration, piece: Duration) -> SlowRdb {
        let due = Instant::now() + first;
        SlowRdb { file, due, piece }
    }
}

impl RdbIn for SlowRdb {
    fn poll(&mut self) -> Option<Loaded> {
        let now = Instant::now();
        if now < self.due {
            return None;
        }
        self.due = now + self.piece;
        self.file.poll()
    }

    fn wait(&mut self) -> Loaded {
        self.file.wait()
    }

    fn progress(&self) -> (u64, u64) {
        self.file.progress()
    }
}

/// An RDB file being written to disk or streamed to replicas.
struct RdbFile {
    files: Files,
    request: SaveRequest,
    packer: Packer,
    flattener: Flattener,
    inode: Option<Inode>,
    /// Chunks waiting to be sent to replicas.
    bytes: VecDeque<Vec<u8>>,
    /// Set once all data has been written: the time at which the sync completes.
    due: Option<Instant>,
    failure: Option<String>,
}

impl RdbFile {
    fn write(&mut self, bytes: Vec<u8>) {
        let Some(inode) = self.inode else {
            return self.bytes.push_back(bytes);
        };
        let disk = &self.files.disk;
        if let Err(e) = disk.at_once(true, |core| core.append(inode, &bytes)) {
            self.failure.get_or_insert(e.to_string());
        }
    }

    /// Syncs the file and renames it to its final name.
    fn complete(&mut self) -> Result<(), String> {
        if let Some(failure) = self.failure.take() {
            return Err(failure);
        }
        let Some(inode) = self.inode else {
            return Ok(());
        };
        let (files, request) = (&self.files, &self.request);
        let synced = files.disk.at_once(true, |core| core.sync(inode));
        synced
            .and_then(|()| files.rename(&request.temporary, &request.path))
            .map_err(|e| e.to_string())
    }
}

impl RdbOut for RdbFile {
    fn offer(&mut self, draft: Draft) -> Result<(), Draft> {
        self.give(draft);
        Ok(())
    }

    fn give(&mut self, draft: Draft) {
        if self.failure.is_some() {
            return;
        }
        let mut bytes = Vec::new();
        let flattened = self.flattener.write(draft, |draft| {
            bytes.extend(self.packer.pack(draft));
            Ok(())
        });
        match flattened {
            Ok(()) => self.write(bytes),
            Err(error) => {
                self.bytes.clear();
                (self.failure, self.due) = (Some(error.to_string()), Some(Instant::now()));
            }
        }
    }

    fn finish(&mut self) {
        if self.due.is_some() {
            return;
        }
        let seal = self.packer.seal().to_vec();
        self.write(seal);
        match self.request.send {
            Some(Framing::Mark(mark)) => self.bytes.push_back(mark.to_vec()),
            Some(Framing::Length) => {
                let len: usize = self.bytes.iter().map(Vec::len).sum();
                self.bytes.push_front(format!("${len}\r\n").into_bytes());
            }
            None => {}
        }
        let us = self.files.disk.core().latency_us(true);
        self.due = Some(Instant::now() + Duration::from_micros(us));
    }

    fn outcome(&mut self) -> Option<Result<(), String>> {
        let is_due = self.due.is_some_and(|due| due <= Instant::now());
        is_due.then(|| self.complete())
    }

    fn take_bytes(&mut self) -> Option<Vec<u8>> {
        // With length framing, nothing can be sent until the total length is known.
        if self.due.is_none() && matches!(self.request.send, Some(Framing::Length)) {
            return None;
        }
        self.bytes.pop_front()
    }

    fn wait(&mut self) -> Result<(), String> {
        self.finish();
        self.complete()
    }
}

/// Write and sync progress of the append-only file. Counts accumulate across file switches.
struct Written {
    inode: Inode,
    given: u64,
    syncing: u64,
    synced: u64,
    is_over: bool,
}

fn lock(written: &Mutex<Written>) -> MutexGuard<'_, Written> {
    written.lock().unwrap_or_else(|e| e.into_inner())
}

struct LogFile {
    files: Files,
    written: Arc<Mutex<Written>>,
    policy: SyncPolicy,
    wake: Arc<Notify>,
}

/// Background task that syncs the append-only file up to the requested offset.
async fn sync_log(files: Files, written: Arc<Mutex<Written>>, wake: Arc<Notify>) {
    loop {
        wake.notified().await;
        loop {
            let (inode, upto) = {
                let written = lock(&written);
                if written.is_over {
                    return;
                }
                if written.synced >= written.syncing {
                    break;
                }
                (written.inode, written.syncing)
            };
            if files.disk.sync(inode).await.is_err() {
                return files.broken.notify_one();
            }
            {
                let mut written = lock(&written);
                written.synced = written.synced.max(upto);
            }
            // Wake the executor. A full queue can be ignored, because the executor is then about to
            // run anyway.
            let _ = files.executor.try_send(ToExecutor::Wake);
        }
    }
}

impl LogFile {
    /// Requests a sync of everything appended so far.
    fn sync(&self) {
        let mut written = lock(&self.written);
        written.syncing = written.given;
        self.wake.notify_one();
    }
}

impl LogOut for LogFile {
    fn append(&mut self, bytes: &[u8]) {
        let mut written = lock(&self.written);
        let inode = written.inode;
        let disk = &self.files.disk;
        if disk
            .at_once(true, |core| core.append(inode, bytes))
            .is_err()
        {
            return self.files.broken.notify_one();
        }
        written.given += bytes.len() as u64;
    }

    fn commit(&mut self) {
        self.sync();
    }

    fn switch(&mut self, path: &Path) -> io::Result<()> {
        let inode = self.files.open_or_create(path)?;
        self.settle()?;
        lock(&self.written).inode = inode;
        Ok(())
    }

    fn set_policy(&mut self, policy: SyncPolicy) {
        self.policy = policy;
        self.sync();
    }

    fn tick(&mut self) {
        if self.policy == SyncPolicy::EverySecond {
            self.sync();
        }
    }

    fn synced(&self) -> u64 {
        lock(&self.written).synced
    }

    fn syncing(&self) -> u64 {
        lock(&self.written).syncing
    }

    fn failure(&self) -> Option<String> {
        None
    }

    fn settle(&mut self) -> io::Result<()> {
        let mut written = lock(&self.written);
        let inode = written.inode;
        self.files.disk.at_once(true, |core| core.sync(inode))?;
        (written.syncing, written.synced) = (written.given, written.given);
        Ok(())
    }

    fn drain(&mut self) {}

    fn close(&mut self) {
        if self.settle().is_err() {
            self.files.broken.notify_one();
        }
    }
}

impl Drop for LogFile {
    fn drop(&mut self) {
        lock(&self.written).is_over = true;
        self.wake.notify_one();
    }
}

struct LogPieces(VecDeque<Vec<u8>>);

impl LogIn for LogPieces {
    fn poll(&mut self) -> Option<io::Result<Vec<u8>>> {
        // An empty chunk signals the end of the file.
        Some(Ok(self.0.pop_front().unwrap_or_default()))
    }
}

impl SyncFiles for Files {
    fn keep(&self, names: &[PathBuf; 2]) -> io::Result<Kept> {
        let names = names.clone();
        let (to, from) = mpsc::channel(PIECES);
        let (tell, whole) = oneshot::channel();
        let disk = self.disk.clone();
        spawn(async move {
            let kept = keep_pieces(&disk, from, &names).await;
            // The receiver may have been dropped.
            let _ = tell.send(kept.err().map(|e| e.to_string()));
        });
        Ok(Kept { to, whole })
    }

    fn open(&self, request: LoadRequest) -> io::Result<Box<dyn RdbIn>> {
        let file = self.open_rdb(request)?;
        Ok(match self.piece.is_zero() {
            true => file,
            false => Box::new(SlowRdb::new(file, self.piece, self.piece)),
        })
    }

    fn unlink(&self, path: &Path) -> io::Result<()> {
        self.remove(path)
    }

    fn open_fed(
        &self,
        request: LoadRequest,
        total: Option<u64>,
    ) -> io::Result<(Box<dyn RdbIn>, Pieces)> {
        let (to, from) = mpsc::channel(PIECES);
        let coming = Coming {
            request,
            from,
            bytes: Vec::new(),
            total: total.unwrap_or(0),
            file: None,
        };
        Ok((Box::new(coming), to))
    }
}

async fn keep_pieces(
    disk: &SimDisk,
    mut from: mpsc::Receiver<Vec<u8>>,
    [path, temporary]: &[PathBuf; 2],
) -> io::Result<()> {
    let file = disk.open(temporary, OpenMode::Truncate).await?;
    let mut len = 0;
    loop {
        match from.recv().await {
            // The transfer was aborted.
            None => return disk.remove(temporary).await,
            Some(piece) if piece.is_empty() => break,
            Some(piece) => {
                let bytes = piece.len() as u64;
                file.write_at(len, piece.into()).await?;
                len += bytes;
            }
        }
    }
    file.sync().await?;
    disk.rename(temporary, path).await?;
    disk.sync_dir(dir_of(path)).await
}

/// An incoming RDB file that is buffered until it is complete and then parsed.
struct Coming {
    request: LoadRequest,
    from: mpsc::Receiver<Vec<u8>>,
    bytes: Vec<u8>,
    total: u64,
    file: Option<Box<dyn RdbIn>>,
}

impl RdbIn for Coming {
    fn poll(&mut self) -> Option<Loaded> {
        while self.file.is_none() {
            match self.from.try_recv() {
                Ok(piece) => self.bytes.extend_from_slice(&piece),
                Err(TryRecvError::Empty) => return None,
                Err(TryRecvError::Disconnected) => {
                    self.file = Some(read_at_once(self.request.clone(), &self.bytes));
                }
            }
        }
        self.file.as_mut()?.poll()
    }

    fn wait(&mut self) -> Loaded {
        // Blocking loads are only used for files on disk.
        self.poll().unwrap_or(Loaded::End)
    }

    fn progress(&self) -> (u64, u64) {
        (self.bytes.len() as u64, self.total)
    }
}
