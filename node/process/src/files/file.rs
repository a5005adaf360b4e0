//! RDB files in production: a thread for each that is written or read.

use super::commands::make_key;
use holdfast_control::rdb_reader::read_from;
use holdfast_control::sync_files::{Kept, Pieces, SyncFiles};
use holdfast_engine::types::TypeLimits;
use holdfast_executor::persist::{Framing, LoadRequest, RdbIn, RdbOut, SaveRequest};
use holdfast_ids::{JobId, SlotRanges};
use holdfast_raft_log::disk::{Taken, create_for, sync_names, take_parts};
use holdfast_rdb::{Draft, DumpCodec, Event, Packer, RdbReader, RdbVersion, ReadOptions};
use holdfast_resp::write;
use holdfast_slot_migration::ImportNotice;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;
use tokio::sync::{mpsc, oneshot};

/// Drafts that may wait for the writing thread, and pieces of a file that comes.
const QUEUE: usize = 8;
/// Bytes read at a time.
const READ_BYTES: usize = 256 << 10;
/// What a file of unknown length is taken for when it says how many keys it has.
const UNKNOWN_BYTES: u64 = 64 << 20;

/// The names of files that are being written, until they are whole.
static UNFINISHED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

fn unfinished() -> MutexGuard<'static, BTreeSet<PathBuf>> {
    UNFINISHED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A file is being written under this name for as long as this lives.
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

/// Removes what is being written, for a process that ends at once. Nothing else is begun while
/// what this returns is held.
pub fn remove_unfinished() -> impl Sized {
    let files = unfinished();
    for path in files.iter() {
        // It may not be there yet, or not any more.
        let _ = std::fs::remove_file(path);
    }
    files
}

/// Ends the process at once, because of an error. What it has begun to write goes: it may be what
/// fills the disk, and nobody else would remove it.
pub fn end_process() -> ! {
    let _unfinished = remove_unfinished();
    holdfast_os::runtime_files::remove_all();
    std::process::exit(1);
}

/// Removes a file. A thread gives its space back, since that takes long for a large one.
///
/// # Errors
/// It stays.
pub fn remove(path: &Path) -> io::Result<()> {
    let last = unlink(path)?;
    let thread = std::thread::Builder::new().name("unlink".into());
    // If there is no thread to be had, it is done here.
    let _ = thread.spawn(move || drop(last));
    Ok(())
}

/// Takes its name from a file. The space is free once what this returns is dropped.
fn unlink(path: &Path) -> io::Result<Option<File>> {
    // A file that may not be read can be removed all the same.
    let last = File::open(path).ok();
    std::fs::remove_file(path)?;
    Ok(last)
}

enum Message {
    Draft(Draft),
    Finish,
}

struct FileOut {
    /// Gone once all is given.
    to: Option<SyncSender<Message>>,
    from: Receiver<Result<(), String>>,
    /// What followers are to be sent.
    bytes: Option<Receiver<Vec<u8>>>,
    finishing: bool,
    outcome: Option<Result<(), String>>,
    is_given_up: GivenUp,
}

/// Whether a file is wanted no more. Held while it takes the old one's place.
type GivenUp = Arc<Mutex<bool>>;

/// A save that was given up must not put its old data in the place of a newer file, however late it is ready.
impl Drop for FileOut {
    fn drop(&mut self) {
        *self
            .is_given_up
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = true;
    }
}

/// Begins a file.
///
/// # Errors
/// There is no thread to be had.
pub fn create(request: SaveRequest) -> io::Result<Box<dyn RdbOut>> {
    let (to, drafts) = sync_channel(QUEUE);
    let (say, from) = sync_channel(1);
    let (send, bytes) = sync_channel(QUEUE);
    let is_sent = request.send.is_some();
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
                // It may not be there at all.
                let _ = std::fs::remove_file(&request.temporary);
            }
            // The next file may have the same name.
            drop(unfinished);
            // Whoever began it may have given it up.
            let _ = say.send(result.map(|_| ()).map_err(|e| e.to_string()));
        })?;
    Ok(Box::new(FileOut {
        to: Some(to),
        from,
        bytes: is_sent.then_some(bytes),
        finishing: false,
        outcome: None,
        is_given_up,
    }))
}

/// Writes what comes. Whether the file is whole; if not, it was given up.
fn write(
    request: &SaveRequest,
    drafts: &Receiver<Message>,
    is_given_up: &GivenUp,
) -> io::Result<bool> {
    let mut file = create_for(&request.temporary, &request.path)?;
    let mut packer = Packer::new(request.checksum);
    let mut taken = Taken::default();
    loop {
        match drafts.recv() {
            Ok(Message::Draft(draft)) => {
                let bytes = packer.pack(draft);
                file.write_all(&bytes)?;
                if request.incremental_sync
                    && let Some(parts) = taken.add(bytes.len())
                {
                    take_parts(&file, parts)?;
                }
            }
            Ok(Message::Finish) => break,
            Err(_) => return Ok(false),
        }
    }
    file.write_all(&packer.seal())?;
    if request.as_commands {
        drop(file);
        write_commands(&request.temporary, request.notes_time)?;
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

/// Replaces an RDB file by commands that make the same data. A failure leaves no part of them: the
/// disk may be full, and the next try would need yet more of it.
pub(super) fn write_commands(path: &Path, notes_time: bool) -> io::Result<()> {
    let other = path.with_extension("aof");
    let _unfinished = Unfinished::begin(&other);
    let written = copy_as_commands(path, &other, notes_time);
    let replaced = written.and_then(|()| std::fs::rename(&other, path));
    if replaced.is_err() {
        // It may not be there at all.
        let _ = std::fs::remove_file(&other);
    }
    replaced
}

fn copy_as_commands(path: &Path, other: &Path, notes_time: bool) -> io::Result<()> {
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
    let mut selected = None;
    while !reader.is_finished() {
        let n = from.read(&mut chunk)?;
        if n == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        reader.feed(&chunk[..n]);
        while let Some(event) = reader.poll().map_err(io::Error::other)? {
            match event {
                Event::Definition(kind, text) => write::command(&mut out, &kind.load(&text)),
                Event::SlotImport { job, ranges } => {
                    // Their keys follow. A start that takes them for its own keeps them, though the
                    // import has failed.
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
        }
    }
    to.into_inner().map_err(io::IntoInnerError::into_error)?;
    Ok(())
}

/// Makes the bytes that followers are sent. Whether that was all; if not, it was given up.
fn transmit(
    request: &SaveRequest,
    framing: Framing,
    drafts: &Receiver<Message>,
    to: &SyncSender<Vec<u8>>,
    is_given_up: &GivenUp,
) -> io::Result<bool> {
    let mut packer = Packer::new(request.checksum);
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
            // Nobody else is to see it, and it goes with the process.
            std::fs::remove_file(&request.path)?;
            let len = file.metadata()?.len();
            if to.send(format!("${len}\r\n").into_bytes()).is_err() {
                return Ok(false);
            }
            loop {
                let mut chunk = vec![0; READ_BYTES];
                let n = file.read(&mut chunk)?;
                chunk.truncate(n);
                if n == 0 {
                    return Ok(true);
                }
                if to.send(chunk).is_err() {
                    return Ok(false);
                }
            }
        }
    };
    let head = [b"$EOF:", &mark[..], b"\r\n"].concat();
    if to.send(head).is_err() {
        return Ok(false);
    }
    loop {
        let bytes = match drafts.recv() {
            Ok(Message::Draft(draft)) => packer.pack(draft),
            Ok(Message::Finish) => break,
            Err(_) => return Ok(false),
        };
        if to.send(bytes).is_err() {
            return Ok(false);
        }
    }
    Ok(to.send([&packer.seal()[..], &mark].concat()).is_ok())
}

impl FileOut {
    /// The thread has gone, which it does only behind its word.
    fn take_outcome(&mut self) {
        self.to = None;
        if self.outcome.is_none() {
            let gone = || Err("the writing thread has ended".into());
            self.outcome = Some(self.from.recv().unwrap_or_else(|_| gone()));
        }
    }
}

impl RdbOut for FileOut {
    fn offer(&mut self, draft: Draft) -> Result<(), Draft> {
        let Some(to) = &self.to else {
            // It has failed: what comes is of no use any more.
            return Ok(());
        };
        match to.try_send(Message::Draft(draft)) {
            Ok(()) => Ok(()),
            Err(TrySendError::Full(Message::Draft(draft))) => Err(draft),
            Err(_) => {
                self.take_outcome();
                Ok(())
            }
        }
    }

    fn give(&mut self, draft: Draft) {
        if let Some(to) = &self.to
            && to.send(Message::Draft(draft)).is_err()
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
                // Again with the next turn.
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
        self.bytes.as_ref()?.try_recv().ok()
    }

    fn wait(&mut self) -> Result<(), String> {
        if !self.finishing
            && let Some(to) = self.to.take()
        {
            // If it has ended, it has said why.
            let _ = to.send(Message::Finish);
        }
        self.take_outcome();
        self.outcome.take().unwrap_or(Ok(()))
    }
}

/// Begins to read a file.
///
/// # Errors
/// It cannot be opened.
pub fn open(request: LoadRequest) -> io::Result<Box<dyn RdbIn>> {
    let file = File::open(&request.path)?;
    let total = file.metadata()?.len();
    let survey = request.databases.map(|_| File::open(&request.path));
    read_from(request, survey.transpose()?, file, total)
}

/// [`SyncFiles`] of the machine: a thread for each.
#[derive(Debug, Clone, Copy, Default)]
pub struct StdFiles;

impl SyncFiles for StdFiles {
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

/// A file that comes in pieces.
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
                // It may have its last name already.
                let _ = std::fs::remove_file(&temporary);
            }
            drop(unfinished);
            // Whoever wanted it may have gone.
            let _ = tell.send(kept.err().map(|e| e.to_string()));
        })?;
    Ok(Kept { to, whole })
}

/// Whether it was whole, and still wanted then; if not, it was given up.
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
                    take_parts(&file, parts)?;
                }
            }
        }
    }
    file.sync_all()?;
    if !is_wanted() {
        // This node may be a primary by now, and have saved its own data.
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
    use holdfast_executor::persist::{Databases, Loaded};
    use holdfast_rdb::RdbWriter;

    /// A durable shard would have given up its own data for those.
    #[test]
    fn a_file_that_uses_a_missing_database_gives_nothing_before_it_is_refused() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("primary.rdb");
        // A key in database 0, and one in database 5.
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
    fn a_save_that_was_given_up_replaces_nothing() {
        let dir = tempfile::tempdir().expect("a folder");
        let request = SaveRequest {
            path: dir.path().join("dump.rdb"),
            temporary: dir.path().join("temp.rdb"),
            checksum: true,
            incremental_sync: true,
            as_commands: false,
            notes_time: false,
            send: None,
        };
        let save = |is_given_up: bool| {
            let (to, drafts) = sync_channel(1);
            to.send(Message::Finish).expect("room");
            write(&request, &drafts, &Arc::new(Mutex::new(is_given_up)))
        };
        assert!(!save(true).expect("written") && !request.path.exists());
        assert!(save(false).expect("written") && request.path.exists());
    }

    /// Whoever removes it does not wait for that.
    #[test]
    fn a_file_that_has_no_name_any_more_keeps_its_space_for_a_moment() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("old.aof");
        std::fs::write(&path, b"old").expect("written");
        let last = unlink(&path).expect("removed").expect("a handle");
        assert!(!path.exists());
        assert_eq!(last.metadata().expect("it is still there").len(), 3);
    }

    /// What it has written would stay, and so would that of the next try.
    #[test]
    fn commands_that_cannot_be_written_to_their_end_leave_the_disk() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("temp.rdb");
        std::fs::write(&path, b"VALKEY080").expect("written");
        assert!(write_commands(&path, true).is_err(), "it is cut off");
        let files = std::fs::read_dir(dir.path()).expect("a folder");
        assert_eq!(files.count(), 1);
    }

    /// If the node is killed before these are its own, nobody else would delete their keys.
    #[test]
    fn a_base_of_commands_says_which_slots_were_coming_in() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("temp.rdb");
        let (job, ranges) = (JobId([7; 20]), [(3, 5)]);
        let mut writer = RdbWriter::new(RdbVersion::V80);
        writer.slot_import(&job.to_string(), &ranges);
        let value = Value::Str(StrValue::new(b"v"));
        writer.key(0, b"k", None, value.as_ref());
        writer.finish();
        std::fs::write(&path, writer.take()).expect("written");
        write_commands(&path, false).expect("a sound file");

        let (source, slots) = (None, SlotRanges::new(&ranges).expect("slots"));
        let notice = ImportNotice::Begun { job, source, slots };
        let mut expected = Vec::new();
        write::command(&mut expected, &notice.words());
        write::command(&mut expected, &["SELECT", "0"]);
        write::command(&mut expected, &["SET", "k", "v"]);
        assert_eq!(std::fs::read(&path).expect("read"), expected);
    }

    #[test]
    fn a_primarys_file_that_nobody_waits_for_gets_no_name() {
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
