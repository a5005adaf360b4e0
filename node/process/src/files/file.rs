//! RDB file I/O outside the simulator. Each file is read or written by its own thread.

use super::commands::{Conversion, make_key};
use holdfast_control::rdb_reader::read_from;
use holdfast_control::sync_files::{DiskSpace, Kept, Pieces, SyncFiles};
use holdfast_engine::types::TypeLimits;
use holdfast_executor::mailbox::{Account, Charge};
use holdfast_executor::persistence::{Flattener, Framing, LoadRequest, RdbIn, RdbOut, SaveRequest};
use holdfast_ids::{JobId, SlotRanges};
use holdfast_raft_log::disk::{Taken, create_for, sync_names, write_back_parts};
use holdfast_rdb::{Draft, DumpCodec, Event, Packer, RdbReader, RdbVersion, ReadOptions};
use holdfast_resp::write;
use holdfast_slot_migration::ImportNotice;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};
use tokio::sync::{mpsc, oneshot};

/// Queue capacity, both for the RDB sections (drafts) that wait for the writer thread and for the
/// chunks of an incoming file.
const QUEUE: usize = 8;
/// A save queues no further draft beyond this size.
const QUEUE_BYTES: u64 = 2 << 20;
/// Read size in bytes.
const READ_BYTES: usize = 256 << 10;
/// The size assumed for an incoming RDB file of unknown length. A file's size limits how much
/// memory is preallocated for the key counts that the file declares.
const UNKNOWN_BYTES: u64 = 64 << 20;

/// The paths of temporary files that are currently being written.
static UNFINISHED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

fn unfinished() -> MutexGuard<'static, BTreeSet<PathBuf>> {
    UNFINISHED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A guard that keeps a path registered in [`UNFINISHED`].
struct Unfinished(PathBuf);

impl Unfinished {
    fn begin(path: &Path) -> Unfinished {
        unfinished().insert(path.to_owned());
        Unfinished(path.to_owned())
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        unfinished().remove(&self.0);
    }
}

/// Removes all unfinished files before an immediate exit. No new file can be started while the
/// returned guard is held.
pub fn remove_unfinished() -> impl Sized {
    let files = unfinished();
    for path in files.iter() {
        // The file may not have been created yet, or may already have been renamed.
        let _ = std::fs::remove_file(path);
    }
    files
}

/// Exits immediately after a fatal error. Unfinished files are removed first, since they may be
/// what filled the disk and nothing else would remove them.
pub fn end_process() -> ! {
    let _unfinished = remove_unfinished();
    holdfast_os::runtime_files::remove_all();
    crate::logging::flush();
    std::process::exit(1);
}

/// Removes a file. Its space is freed on a background thread, because that is slow for a large
/// file.
///
/// # Errors
/// Fails if the file cannot be unlinked.
pub fn remove(path: &Path) -> io::Result<()> {
    let last = unlink(path)?;
    let thread = std::thread::Builder::new().name("unlink".into());
    // If spawning fails, the file is closed on this thread.
    let _ = thread.spawn(move || drop(last));
    Ok(())
}

/// Unlinks a file. Its space is freed when the returned handle is dropped.
fn unlink(path: &Path) -> io::Result<Option<File>> {
    // An unreadable file can still be removed.
    let last = File::open(path).ok();
    std::fs::remove_file(path)?;
    Ok(last)
}

/// Passes the bytes of the incoming drafts and of their cold values to `out`. Returns the checksum
/// that ends the file, or `None` if the save was cancelled.
fn pack(
    request: &SaveRequest,
    drafts: &Receiver<Message>,
    is_given_up: &GivenUp,
    mut out: impl FnMut(Vec<u8>, Charge) -> io::Result<()>,
) -> io::Result<Option<[u8; 8]>> {
    let (mut packer, mut flattener) = (Packer::new(request.checksum), Flattener::new(request.cold));
    let mut references = request.account.charge(0);
    loop {
        let (draft, mut charge, _queued) = match drafts.recv() {
            Ok(Message::Draft(draft, charge, queued)) => (draft, Some(charge), queued),
            Ok(Message::Finish) => return Ok(Some(packer.seal())),
            Err(_) => return Ok(None),
        };
        flattener.write(draft, |draft| {
            // One draft can stand for all cold values.
            if *is_given_up.lock().unwrap_or_else(PoisonError::into_inner) {
                return Err(cancelled());
            }
            let mut charge = charge.take().unwrap_or_else(|| request.account.charge(0));
            charge.resize(draft.packing_bytes().max(charge.bytes()));
            let bytes = packer.pack(draft);
            charge.resize(bytes.capacity());
            out(bytes, charge)
        })?;
        references.resize(flattener.memory_bytes());
    }
}

fn cancelled() -> io::Error {
    io::Error::other("the save was cancelled")
}

/// A chunk of a file for replicas. Small chunks are not charged.
type Chunk = (Vec<u8>, Option<Charge>);

enum Message {
    /// The second charge counts towards [`QUEUE_BYTES`].
    Draft(Draft, Charge, Charge),
    Finish,
}

struct FileOut {
    /// `None` once all input has been sent.
    to: Option<SyncSender<Message>>,
    from: Receiver<Result<(), String>>,
    /// The encoded bytes to send to replicas.
    bytes: Option<Receiver<Chunk>>,
    account: Account,
    queued: Account,
    finishing: bool,
    outcome: Option<Result<(), String>>,
    is_given_up: GivenUp,
}

/// Whether the save was cancelled. The lock is held while the new file is renamed over the old one.
type GivenUp = Arc<Mutex<bool>>;

/// Cancels the save, so that it cannot replace a newer file with stale data when it eventually
/// finishes.
impl Drop for FileOut {
    fn drop(&mut self) {
        *self
            .is_given_up
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = true;
    }
}

/// Starts writing an RDB file on a new thread.
///
/// # Errors
/// Fails if the thread cannot be spawned.
pub fn create(request: SaveRequest) -> io::Result<Box<dyn RdbOut>> {
    let (to, drafts) = sync_channel(QUEUE);
    let (say, from) = sync_channel(1);
    let (send, bytes) = sync_channel(QUEUE);
    let (is_sent, account) = (request.send.is_some(), request.account.clone());
    let is_given_up = GivenUp::default();
    let given_up = is_given_up.clone();
    std::thread::Builder::new()
        .name("rdb-save".into())
        .spawn(move || {
            holdfast_os::affinity::join(holdfast_os::affinity::Part::Save);
            let unfinished = Unfinished::begin(&request.temporary);
            let result = match request.send {
                None => write(&request, &drafts, &given_up),
                Some(framing) => transmit(&request, framing, &drafts, &send, &given_up),
            };
            if !matches!(result, Ok(true)) || request.send.is_some() {
                // The file may not exist.
                let _ = std::fs::remove_file(&request.temporary);
            }
            // Unregister before reporting, since the next save may use the same name.
            drop(unfinished);
            // The requester may have cancelled the save.
            let _ = say.send(result.map(|_| ()).map_err(|e| e.to_string()));
        })?;
    Ok(Box::new(FileOut {
        to: Some(to),
        from,
        bytes: is_sent.then_some(bytes),
        account,
        queued: Account::default(),
        finishing: false,
        outcome: None,
        is_given_up,
    }))
}

/// Writes the incoming drafts to the file. Returns `true` if the file was completed, and `false` if
/// the save was cancelled.
fn write(
    request: &SaveRequest,
    drafts: &Receiver<Message>,
    is_given_up: &GivenUp,
) -> io::Result<bool> {
    let mut file = create_for(&request.temporary, &request.path)?;
    let mut taken = Taken::default();
    let packed = pack(request, drafts, is_given_up, |bytes, _charge| {
        file.write_all(&bytes)?;
        let len = bytes.len();
        drop(bytes);
        if request.incremental_sync
            && let Some(parts) = taken.add(len)
        {
            write_back_parts(&file, parts)?;
        }
        Ok(())
    });
    let Some(checksum) = packed? else {
        return Ok(false);
    };
    file.write_all(&checksum)?;
    if request.as_commands {
        drop(file);
        match write_commands(&request.temporary, request.notes_time, &request.account) {
            // Loaders recognize the format of a base by its content.
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory => tracing::warn!(
                "The AOF base is written as RDB, because a key's commands do not fit into memory"
            ),
            result => result?,
        }
        file = File::open(&request.temporary)?;
    }
    file.sync_all()?;
    {
        let is_given_up = is_given_up.lock().unwrap_or_else(PoisonError::into_inner);
        if *is_given_up {
            return Ok(false);
        }
        std::fs::rename(&request.temporary, &request.path)?;
    }
    let dir = request.path.parent().unwrap_or_else(|| Path::new("."));
    sync_names(dir)?;
    Ok(true)
}

/// Replaces an RDB file with the equivalent commands. On failure the partial output is removed,
/// because the disk may be full and the next attempt would need still more space.
pub(super) fn write_commands(path: &Path, notes_time: bool, account: &Account) -> io::Result<()> {
    let other = path.with_extension("aof");
    let _unfinished = Unfinished::begin(&other);
    let written = copy_as_commands(path, &other, notes_time, account);
    let replaced = written.and_then(|()| std::fs::rename(&other, path));
    if replaced.is_err() {
        // The file may not exist.
        let _ = std::fs::remove_file(&other);
    }
    replaced
}

fn copy_as_commands(
    path: &Path,
    other: &Path,
    notes_time: bool,
    account: &Account,
) -> io::Result<()> {
    let mut from = File::open(path)?;
    let mut to = BufWriter::with_capacity(READ_BYTES, create_for(other, path)?);
    if notes_time {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        write!(to, "#TS:{}\r\n", now.unwrap_or_default().as_secs())?;
    }
    let limits = TypeLimits::default();
    let codec = DumpCodec {
        limits,
        version: RdbVersion::V80,
        compress: false,
        relaxed: false,
        ignore_checksum: false,
    };
    let mut reader = RdbReader::with_options(ReadOptions {
        limits,
        ..ReadOptions::default()
    });
    let mut chunk = vec![0; READ_BYTES];
    let mut out = Vec::new();
    let (mut selected, mut memory) = (None, Conversion::begin(account));
    while !reader.is_finished() {
        let n = from.read(&mut chunk)?;
        if n == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        memory.reserve()?;
        reader.feed(&chunk[..n]);
        while let Some(event) = reader.poll().map_err(io::Error::other)? {
            memory.reserve()?;
            match event {
                Event::Definition(kind, text) => write::command(&mut out, &kind.load(&text)),
                Event::SlotImport { job, ranges } => {
                    // The RDB file was saved during a slot import and contains the keys imported so
                    // far, so write a command that records the import. Without it, a node that
                    // restarted from this file would treat those keys as its own and keep them,
                    // even though the import failed.
                    let known = JobId::parse(&job).zip(SlotRanges::new(&ranges).ok());
                    if let Some((job, slots)) = known {
                        let source = None;
                        let notice = ImportNotice::Begun { job, source, slots };
                        write::command(&mut out, &notice.words());
                    }
                }
                Event::Key {
                    db,
                    key,
                    expire_at_ms,
                    value,
                    ..
                } => {
                    if selected.replace(db) != Some(db) {
                        write::command(&mut out, &["SELECT", &db.to_string()]);
                    }
                    make_key(&mut out, &codec, &key, &value, expire_at_ms);
                }
                _ => {}
            }
            to.write_all(&out)?;
            out.clear();
            out.shrink_to(READ_BYTES);
        }
    }
    to.into_inner().map_err(io::IntoInnerError::into_error)?;
    Ok(())
}

/// Encodes the RDB file for transmission to replicas. Returns `true` if it was completed, and
/// `false` if it was cancelled.
fn transmit(
    request: &SaveRequest,
    framing: Framing,
    drafts: &Receiver<Message>,
    to: &SyncSender<Chunk>,
    is_given_up: &GivenUp,
) -> io::Result<bool> {
    let mark = match framing {
        Framing::Mark(mark) => mark,
        Framing::Length => {
            let whole = SaveRequest {
                send: None,
                ..request.clone()
            };
            if !write(&whole, drafts, is_given_up)? {
                return Ok(false);
            }
            let mut file = File::open(&request.path)?;
            // Unlink the file right away, so that it stays private and is freed even if the process
            // dies.
            std::fs::remove_file(&request.path)?;
            let len = file.metadata()?.len();
            if to.send((format!("${len}\r\n").into_bytes(), None)).is_err() {
                return Ok(false);
            }
            loop {
                let mut chunk = vec![0; READ_BYTES];
                let n = file.read(&mut chunk)?;
                chunk.truncate(n);
                if n == 0 {
                    return Ok(true);
                }
                if to.send((chunk, None)).is_err() {
                    return Ok(false);
                }
            }
        }
    };
    let head = [b"$EOF:", &mark[..], b"\r\n"].concat();
    if to.send((head, None)).is_err() {
        return Ok(false);
    }
    let checksum = pack(request, drafts, is_given_up, |bytes, charge| {
        to.send((bytes, Some(charge))).map_err(|_| cancelled())
    })?;
    Ok(checksum.is_some_and(|it| to.send(([&it[..], &mark].concat(), None)).is_ok()))
}

impl FileOut {
    fn message(&self, draft: Draft) -> Message {
        let bytes = draft.len();
        Message::Draft(draft, self.account.charge(bytes), self.queued.charge(bytes))
    }

    /// Waits for the writer thread's result, which the thread always sends before it exits.
    fn take_outcome(&mut self) {
        self.to = None;
        if self.outcome.is_none() {
            let gone = || Err("the writer thread has exited".into());
            self.outcome = Some(self.from.recv().unwrap_or_else(|_| gone()));
        }
    }
}

impl RdbOut for FileOut {
    fn offer(&mut self, draft: Draft) -> Result<(), Draft> {
        let Some(to) = &self.to else {
            // The save has already failed, so discard the draft.
            return Ok(());
        };
        if self.queued.get() > QUEUE_BYTES {
            return Err(draft);
        }
        match to.try_send(self.message(draft)) {
            Ok(()) => Ok(()),
            Err(TrySendError::Full(Message::Draft(draft, ..))) => Err(draft),
            Err(_) => {
                self.take_outcome();
                Ok(())
            }
        }
    }

    fn give(&mut self, draft: Draft) {
        // A writer that exits drops its queue.
        while self.queued.get() > QUEUE_BYTES {
            std::thread::sleep(Duration::from_micros(200));
        }
        if let Some(to) = &self.to
            && to.send(self.message(draft)).is_err()
        {
            self.take_outcome();
        }
    }

    fn finish(&mut self) {
        if self.finishing {
            return;
        }
        if let Some(to) = &self.to {
            match to.try_send(Message::Finish) {
                Ok(()) => self.finishing = true,
                // Retried in the executor's next turn.
                Err(TrySendError::Full(_)) => {}
                Err(TrySendError::Disconnected(_)) => self.take_outcome(),
            }
        }
    }

    fn give_up(&mut self) {
        self.to = None;
    }

    fn outcome(&mut self) -> Option<Result<(), String>> {
        if self.outcome.is_none() {
            match self.from.try_recv() {
                Ok(outcome) => self.outcome = Some(outcome),
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => self.take_outcome(),
            }
        }
        self.outcome.take()
    }

    fn take_bytes(&mut self) -> Option<Vec<u8>> {
        let (bytes, _) = self.bytes.as_ref()?.try_recv().ok()?;
        Some(bytes)
    }

    fn wait(&mut self) -> Result<(), String> {
        if !self.finishing
            && let Some(to) = self.to.take()
        {
            // If the thread has exited, it has already sent its error.
            let _ = to.send(Message::Finish);
        }
        self.take_outcome();
        self.outcome.take().unwrap_or(Ok(()))
    }
}

/// Starts reading an RDB file on a new thread.
///
/// # Errors
/// Fails if the file cannot be opened.
pub fn open(request: LoadRequest) -> io::Result<Box<dyn RdbIn>> {
    let file = File::open(&request.path)?;
    let total = file.metadata()?.len();
    let survey = request.databases.map(|_| File::open(&request.path));
    read_from(request, survey.transpose()?, file, total)
}

/// The [`SyncFiles`] implementation for the real file system. Uses one thread per file.
#[derive(Debug, Clone, Copy, Default)]
pub struct StdFiles;

impl SyncFiles for StdFiles {
    fn space(&self, dir: &Path) -> io::Result<DiskSpace> {
        let disk = rustix::fs::statvfs(dir)?;
        let reserved_blocks = disk.f_bfree.saturating_sub(disk.f_bavail);
        Ok(DiskSpace {
            size_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
            available_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
            reserved_bytes: reserved_blocks.saturating_mul(disk.f_frsize),
        })
    }

    fn keep(&self, names: &[PathBuf; 2]) -> io::Result<Kept> {
        keep(names)
    }

    fn open(&self, request: LoadRequest) -> io::Result<Box<dyn RdbIn>> {
        open(request)
    }

    fn unlink(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn open_fed(
        &self,
        request: LoadRequest,
        total: Option<u64>,
    ) -> io::Result<(Box<dyn RdbIn>, Pieces)> {
        let (to, from) = mpsc::channel(QUEUE);
        let fed = Fed {
            from,
            piece: Vec::new(),
            at: 0,
        };
        let input = read_from(request, None::<File>, fed, total.unwrap_or(UNKNOWN_BYTES))?;
        Ok((input, to))
    }
}

/// A reader over chunks that arrive on a channel.
struct Fed {
    from: mpsc::Receiver<Vec<u8>>,
    piece: Vec<u8>,
    at: usize,
}

impl Read for Fed {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        while self.at == self.piece.len() {
            match self.from.blocking_recv() {
                Some(piece) => (self.piece, self.at) = (piece, 0),
                None => return Ok(0),
            }
        }
        let n = buf.len().min(self.piece.len() - self.at);
        buf[..n].copy_from_slice(&self.piece[self.at..self.at + n]);
        self.at += n;
        Ok(n)
    }
}

fn keep(names: &[PathBuf; 2]) -> io::Result<Kept> {
    let [path, temporary] = names.clone();
    let unfinished = Unfinished::begin(&temporary);
    let file = create_for(&temporary, &path)?;
    let (to, from) = mpsc::channel(QUEUE);
    let (tell, whole) = oneshot::channel();
    std::thread::Builder::new()
        .name("rdb-receive".into())
        .spawn(move || {
            let is_wanted = || !tell.is_closed();
            let kept = keep_pieces(file, from, [&path, &temporary], is_wanted);
            if !matches!(kept, Ok(true)) {
                // The file may already have been renamed.
                let _ = std::fs::remove_file(&temporary);
            }
            drop(unfinished);
            // The receiver may have been dropped.
            let _ = tell.send(kept.err().map(|e| e.to_string()));
        })?;
    Ok(Kept { to, whole })
}

/// Writes the incoming chunks to `temporary`, then renames it to `path`. Returns `false` if the
/// transfer was incomplete or is no longer wanted.
fn keep_pieces(
    mut file: File,
    mut from: mpsc::Receiver<Vec<u8>>,
    [path, temporary]: [&Path; 2],
    is_wanted: impl Fn() -> bool,
) -> io::Result<bool> {
    let mut taken = Taken::default();
    loop {
        match from.blocking_recv() {
            None => return Ok(false),
            Some(piece) if piece.is_empty() => break,
            Some(piece) => {
                file.write_all(&piece)?;
                if let Some(parts) = taken.add(piece.len()) {
                    write_back_parts(&file, parts)?;
                }
            }
        }
    }
    file.sync_all()?;
    if !is_wanted() {
        // The sync was abandoned. Do not replace the file at `path`, because this node may have
        // become a primary and saved its own data there in the meantime.
        return Ok(false);
    }
    std::fs::rename(temporary, path).map_err(|e| {
        let name = path.file_name().unwrap_or_default().display();
        io::Error::other(format!(
            "Failed trying to rename the temp DB into {name}: {e}"
        ))
    })?;
    let dir = path.parent().unwrap_or_else(|| Path::new("."));
    sync_names(dir)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_engine::{Engine, EngineConfig, StrValue, Value};
    use holdfast_executor::persistence::{Databases, Loaded};
    use holdfast_rdb::RdbWriter;

    /// Checks that a file that needs a missing database is rejected before any key is loaded.
    /// Otherwise a durable shard would already have discarded its own data when the file is
    /// rejected.
    #[test]
    fn file_with_a_missing_database_is_rejected_before_any_key_is_loaded() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("primary.rdb");
        // One key in database 0 and one in database 5.
        let file = b"REDIS0009\xfe\x00\x00\x01a\x011\xfe\x05\x00\x01b\x011\xff\0\0\0\0\0\0\0\0";
        std::fs::write(&path, file).expect("written");
        let engine = Engine::new(EngineConfig::default(), Box::new(DumpCodec::default()));
        for (count, refusal) in [(5, Some("'cluster-databases 6'")), (6, None)] {
            let databases = Databases {
                count,
                directive: "cluster-databases",
            };
            let request = LoadRequest {
                path: path.clone(),
                placer: engine.placer(),
                limits: TypeLimits::default(),
                checksum: true,
                relaxed: false,
                key_delay_us: 0,
                databases: Some(databases),
                memory: None,
            };
            let mut input = open(request).expect("a thread");
            match (input.wait(), refusal) {
                (Loaded::Failed(failure), Some(part)) => {
                    assert!(failure.lines[0].contains(part), "{failure:?}");
                }
                (Loaded::Accepted, None) => {
                    let mut keys = 0;
                    loop {
                        match input.wait() {
                            Loaded::Keys(batch) => keys += batch.len(),
                            Loaded::End => break,
                            other => panic!("{other:?}"),
                        }
                    }
                    assert_eq!(keys, 2);
                }
                (first, _) => panic!("with {count} databases: {first:?}"),
            }
        }
    }

    #[test]
    fn cancelled_save_does_not_replace_the_file() {
        let dir = tempfile::tempdir().expect("a folder");
        let request = SaveRequest {
            path: dir.path().join("dump.rdb"),
            temporary: dir.path().join("temp.rdb"),
            checksum: true,
            incremental_sync: true,
            is_log_base: false,
            as_commands: false,
            notes_time: false,
            account: Account::default(),
            send: None,
            cold: Default::default(),
        };
        let save = |is_given_up: bool| {
            let (to, drafts) = sync_channel(1);
            to.send(Message::Finish).expect("room");
            write(&request, &drafts, &Arc::new(Mutex::new(is_given_up)))
        };
        assert!(!save(true).expect("written") && !request.path.exists());
        assert!(save(false).expect("written") && request.path.exists());
    }

    /// Checks that an unlinked file keeps its space until its handle is dropped, so that the caller
    /// can free the space on another thread.
    #[test]
    fn unlinked_file_keeps_its_space_until_the_handle_is_dropped() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("old.aof");
        std::fs::write(&path, b"old").expect("written");
        let last = unlink(&path).expect("removed").expect("a handle");
        assert!(!path.exists());
        assert_eq!(last.metadata().expect("it is still there").len(), 3);
    }

    /// Checks that a failed conversion to commands removes its output. Otherwise every failed
    /// attempt would leave a partial file.
    #[test]
    fn failed_conversion_to_commands_leaves_no_partial_file() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("temp.rdb");
        std::fs::write(&path, b"VALKEY080").expect("written");
        assert!(
            write_commands(&path, true, &Default::default()).is_err(),
            "it is cut off"
        );
        let files = std::fs::read_dir(dir.path()).expect("a folder");
        assert_eq!(files.count(), 1);
    }

    /// A base file written as commands must include a notice of each slot import. Otherwise the
    /// imported keys would never be deleted if the node is killed before it owns the slots.
    #[test]
    fn command_base_records_slot_imports() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("temp.rdb");
        let (job, ranges) = (JobId([7; 20]), [(3, 5)]);
        let mut writer = RdbWriter::new(RdbVersion::V80);
        writer.slot_import(&job.to_string(), &ranges);
        let value = Value::Str(StrValue::new(b"v"));
        writer.key(0, b"k", None, value.as_ref());
        writer.finish();
        std::fs::write(&path, writer.take()).expect("written");
        write_commands(&path, false, &Default::default()).expect("a sound file");

        let (source, slots) = (None, SlotRanges::new(&ranges).expect("slots"));
        let notice = ImportNotice::Begun { job, source, slots };
        let mut expected = Vec::new();
        write::command(&mut expected, &notice.words());
        write::command(&mut expected, &["SELECT", "0"]);
        write::command(&mut expected, &["SET", "k", "v"]);
        assert_eq!(std::fs::read(&path).expect("read"), expected);
    }

    #[test]
    fn abandoned_sync_file_is_not_renamed() {
        for is_wanted in [false, true] {
            let dir = tempfile::tempdir().expect("a folder");
            let names = ["dump.rdb", "temp.rdb"].map(|name| dir.path().join(name));
            let Kept { to, whole } = keep(&names).expect("a thread");
            let whole = is_wanted.then_some(whole);
            to.blocking_send(Vec::new()).expect("it is taken");
            while !to.is_closed() {
                std::thread::yield_now();
            }
            assert_eq!(names[0].exists(), is_wanted);
            drop(whole);
        }
    }
}
