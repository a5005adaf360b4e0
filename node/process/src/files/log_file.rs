//! The append-only file on a real file system, as opposed to the simulator's.
//!
//! The executor's thread writes the bytes, so that they survive a process crash, and a background
//! thread syncs them. With `appendfsync always` the background thread does both, since replies wait
//! for it anyway. Writes that arrive during one sync are covered by the next.
//!
//! The file grows with each write, so every sync must also persist its length. Preallocating the
//! file would avoid that cost, but is unsafe because AOF commands have no checksums. After a crash,
//! a file that only grows is merely truncated. A preallocated file may instead have zero-filled
//! gaps, which the next startup would read as parts of values. Valkey also refuses to load a file
//! with trailing zeros.

use super::file::end_process;
use holdfast_executor::mailbox::{Account, Buffer, Charge, ExecutorHandle, ToExecutor};
use holdfast_executor::persistence::{LogIn, LogOut, SyncPolicy};
use holdfast_raft_log::disk::is_full;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, TryRecvError, channel, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

/// Read size: roughly what the executor processes in one step.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of chunks queued for the executor.
const QUEUED_CHUNKS_MAX: usize = 4;
/// A write buffer that has grown beyond this capacity is freed instead of reused.
const KEEP_BYTES: usize = 1 << 20;
/// The amount of unsynced data that can be synced without a noticeable stall.
const SETTLED_BYTES: u64 = 8 << 20;
/// Maximum number of background syncs that try to shrink the unsynced data before the log switches
/// files. New data may keep arriving, so after this many the switch proceeds and blocks until the
/// rest is synced.
const ROUNDS_MAX: u32 = 5;

/// Bytes for the sync thread, which stay charged until they are written.
enum Part {
    Own(Buffer),
    Shared {
        bytes: Arc<Vec<u8>>,
        _charge: Charge,
    },
}

enum Job {
    /// Write and sync these bytes. The number is the total byte count including them.
    Write(Part, u64),
    /// Sync up to this total byte count. The bytes are already written, or will be by earlier jobs.
    Sync(u64),
    /// Use this file for subsequent jobs.
    Switch(File),
    /// Signal once all earlier jobs are done.
    Tell(SyncSender<()>),
}

#[derive(Default)]
struct Shared {
    synced: AtomicU64,
    delay_us: AtomicU64,
    failure: Mutex<Option<String>>,
}

impl Shared {
    fn note(&self, failure: Option<String>) {
        let mut noted = self.failure.lock().unwrap_or_else(PoisonError::into_inner);
        *noted = failure;
    }
}

/// The executor's side of the append-only file.
struct FileLog {
    file: File,
    policy: SyncPolicy,
    /// Total bytes appended, across all files.
    given: u64,
    /// Total bytes for which a sync has been requested.
    syncing: u64,
    /// Bytes not yet passed to the kernel or, with [`SyncPolicy::Always`], to the sync thread.
    unwritten: Buffer,
    account: Account,
    /// Progress of the background syncs that [`LogOut::settles_soon`] starts: the total byte count
    /// that the current one will cover, and how many have been started.
    ahead: (u64, u32),
    shared: Arc<Shared>,
    jobs: Option<Sender<Job>>,
    thread: Option<JoinHandle<()>>,
}

fn open_for_append(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).open(path)
}

/// Opens a file for appending effects. `executor` is woken after each sync.
///
/// # Errors
/// Fails if the file cannot be opened or the thread cannot be spawned.
pub fn create(
    path: &Path,
    policy: SyncPolicy,
    executor: Option<ExecutorHandle>,
) -> io::Result<Box<dyn LogOut>> {
    Ok(Box::new(FileLog::open(path, policy, executor)?))
}

impl FileLog {
    fn open(
        path: &Path,
        policy: SyncPolicy,
        executor: Option<ExecutorHandle>,
    ) -> io::Result<FileLog> {
        let file = open_for_append(path)?;
        let shared = Arc::<Shared>::default();
        let (jobs, todo) = channel();
        let syncing = Syncing {
            file: file.try_clone()?,
            shared: shared.clone(),
            executor,
        };
        let thread = std::thread::Builder::new()
            .name("aof".into())
            .spawn(move || syncing.run(&todo))?;
        Ok(FileLog {
            file,
            policy,
            given: 0,
            syncing: 0,
            unwritten: Buffer::default(),
            account: Account::default(),
            ahead: (0, 0),
            shared,
            jobs: Some(jobs),
            thread: Some(thread),
        })
    }

    fn send(&self, job: Job) {
        if let Some(jobs) = &self.jobs {
            // Cannot fail: the thread runs until `jobs` is dropped.
            let _ = jobs.send(job);
        }
    }

    /// Returns the total bytes passed to the kernel or the sync thread.
    fn taken(&self) -> u64 {
        self.given - self.unwritten.len() as u64
    }

    /// Requests a sync of all bytes passed to the kernel or the sync thread.
    fn sync(&mut self) {
        self.syncing = self.taken();
        self.send(Job::Sync(self.syncing));
    }

    /// Passes the buffered bytes to the kernel or, with [`SyncPolicy::Always`], to the sync thread.
    fn flush_buffer(&mut self) {
        if self.unwritten.is_empty() {
            return;
        }
        if self.policy != SyncPolicy::Always {
            return self.write();
        }
        let bytes = self.unwritten.take();
        self.syncing = self.given;
        self.send(Job::Write(Part::Own(bytes), self.given));
    }

    /// Writes the buffered bytes to the file. On failure, keeps the remainder and records the
    /// error.
    fn write(&mut self) {
        let done = self.write_some(&self.unwritten);
        self.unwritten.edit(|it| drop(it.drain(..done)));
        if self.unwritten.is_empty() && self.unwritten.capacity() > KEEP_BYTES {
            drop(self.unwritten.take());
        }
    }

    /// Writes `bytes` up to the first error, which it records. Returns the number of bytes written.
    fn write_some(&self, bytes: &[u8]) -> usize {
        let mut done = 0;
        let failure = loop {
            if done == bytes.len() {
                break None;
            }
            match (&self.file).write(&bytes[done..]) {
                Ok(0) => break Some(io::ErrorKind::WriteZero.to_string()),
                Ok(n) => done += n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => break Some(e.to_string()),
            }
        };
        self.shared.note(failure);
        done
    }
}

impl LogOut for FileLog {
    fn charge_to(&mut self, account: &Account) {
        self.unwritten = account.adopt(self.unwritten.edit(std::mem::take));
        self.account = account.clone();
    }

    fn append(&mut self, bytes: &[u8]) {
        self.given += bytes.len() as u64;
        if self.policy == SyncPolicy::Always {
            self.unwritten.extend_from_slice(bytes);
        } else if self.unwritten.is_empty() {
            let done = self.write_some(bytes);
            self.unwritten.extend_from_slice(&bytes[done..]);
        } else {
            self.unwritten.extend_from_slice(bytes);
            self.write();
        }
    }

    fn append_shared(&mut self, bytes: &Arc<Vec<u8>>) {
        if self.policy != SyncPolicy::Always {
            return self.append(bytes);
        }
        self.flush_buffer();
        self.given += bytes.len() as u64;
        self.syncing = self.given;
        let (bytes, _charge) = (bytes.clone(), self.account.charge(bytes.capacity()));
        self.send(Job::Write(Part::Shared { bytes, _charge }, self.given));
    }

    fn commit(&mut self) {
        self.flush_buffer();
    }

    fn switch(&mut self, path: &Path) -> io::Result<()> {
        let file = open_for_append(path)?;
        let same = file.try_clone()?;
        self.settle()?;
        self.send(Job::Switch(same));
        self.file = file;
        Ok(())
    }

    fn set_policy(&mut self, policy: SyncPolicy) {
        if policy == self.policy {
            return;
        }
        if [self.policy, policy].contains(&SyncPolicy::Always) {
            // The writing thread changes, so let pending writes finish first to preserve the order.
            self.drain();
        }
        self.policy = policy;
        self.sync();
        // Flush any remaining bytes under the new policy.
        self.flush_buffer();
    }

    fn tick(&mut self) {
        self.flush_buffer();
        if self.policy == SyncPolicy::EverySecond && self.syncing < self.given {
            self.sync();
        }
    }

    fn synced(&self) -> u64 {
        self.shared.synced.load(Ordering::Acquire)
    }

    fn syncing(&self) -> u64 {
        self.syncing
    }

    fn unwritten(&self) -> u64 {
        self.unwritten.len() as u64
    }

    fn failure(&self) -> Option<String> {
        let noted = self.shared.failure.lock();
        noted.unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn delay(&mut self, time: Duration) {
        let us = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        self.shared.delay_us.store(us, Ordering::Relaxed);
    }

    fn settles_soon(&mut self) -> bool {
        let (taken, synced) = (self.taken(), self.synced());
        let (wanted, rounds) = self.ahead;
        if taken.saturating_sub(synced) <= SETTLED_BYTES || rounds >= ROUNDS_MAX {
            return true;
        }
        if synced >= wanted {
            self.ahead = (taken, rounds + 1);
            self.sync();
        }
        false
    }

    fn settle(&mut self) -> io::Result<()> {
        self.ahead = (0, 0);
        self.flush_buffer();
        if !self.unwritten.is_empty() {
            return Err(io::Error::other("earlier log data has not been written"));
        }
        self.sync();
        self.drain();
        Ok(())
    }

    fn drain(&mut self) {
        self.flush_buffer();
        let (tell, told) = sync_channel(1);
        self.send(Job::Tell(tell));
        // If the thread has exited, there is nothing to wait for.
        let _ = told.recv();
    }

    fn close(&mut self) {
        self.drain();
        self.sync();
        if !self.unwritten.is_empty() {
            let bytes = self.unwritten.len();
            tracing::error!("The last {bytes} bytes of the append-only file cannot be written");
        }
        self.jobs = None;
        if let Some(thread) = self.thread.take() {
            // The thread exits after its last job, since `jobs` was dropped.
            let _ = thread.join();
        }
    }
}

/// The state of the sync thread.
struct Syncing {
    file: File,
    shared: Arc<Shared>,
    executor: Option<ExecutorHandle>,
}

impl Syncing {
    fn run(mut self, jobs: &Receiver<Job>) {
        while let Ok(first) = jobs.recv() {
            let mut next = Some(first);
            let mut parts = Vec::new();
            let mut upto = None;
            let mut then = None;
            while let Some(job) = next {
                match job {
                    Job::Write(bytes, end) => {
                        parts.push(bytes);
                        upto = Some(end);
                    }
                    Job::Sync(end) => upto = Some(end),
                    job @ (Job::Switch(_) | Job::Tell(_)) => {
                        then = Some(job);
                        break;
                    }
                }
                next = jobs.try_recv().ok();
            }
            for part in parts {
                match &part {
                    Part::Own(bytes) => self.write(bytes),
                    Part::Shared { bytes, .. } => self.write(bytes),
                }
            }
            if let Some(upto) = upto {
                self.sync(upto);
            }
            match then {
                Some(Job::Switch(file)) => self.file = file,
                Some(Job::Tell(tell)) => {
                    // The receiver may have been dropped.
                    let _ = tell.send(());
                }
                _ => {}
            }
        }
    }

    /// Writes all of `bytes`. On failure, exits the process as Valkey does, since replies would
    /// otherwise wait forever.
    fn write(&mut self, mut bytes: &[u8]) {
        match self.shared.delay_us.load(Ordering::Relaxed) {
            0 => {}
            us => std::thread::sleep(Duration::from_micros(us)),
        }
        while !bytes.is_empty() {
            match self.file.write(bytes) {
                Ok(n) if n > 0 => {
                    bytes = &bytes[n..];
                    continue;
                }
                Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
                Ok(_) => give_up(&io::ErrorKind::WriteZero.into()),
                Err(e) => give_up(&e),
            }
        }
    }

    fn sync(&self, upto: u64) {
        if let Err(e) = self.file.sync_data() {
            // After a failed sync the disk's contents are unknown, and a retry might falsely report
            // success.
            tracing::error!("The append-only file cannot be synced: {e}. Exiting");
            end_process();
        }
        self.shared.synced.store(upto, Ordering::Release);
        if let Some(executor) = &self.executor {
            // Wake the executor so that it sees the new sync position. If its queue is full, the
            // wakeup is not needed: the executor is about to run anyway, and checks the position in
            // every event loop iteration.
            let _ = executor.try_send(ToExecutor::Wake);
        }
    }
}

fn give_up(error: &io::Error) -> ! {
    tracing::error!(
        "Can't recover from AOF write error when the AOF fsync policy is 'always': {error}. Exiting..."
    );
    end_process();
}

/// Rewrites the file's contents in place from offset `at`, and syncs them. This makes data durable
/// that the kernel treats as already written because an earlier sync failed.
///
/// # Errors
/// Fails if the file cannot be read, written or synced.
pub fn write_back(path: &Path, mut at: u64) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let mut piece = vec![0; CHUNK_BYTES];
    loop {
        let len = match file.read_at(&mut piece, at) {
            Ok(0) => break,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
            read => read?,
        };
        match file.write_all_at(&piece[..len], at) {
            // Some file systems need free space to overwrite data. A full disk must not prevent
            // startup.
            Err(e) if is_full(&e) => break,
            written => written?,
        }
        at += len as u64;
    }
    file.sync_data()
}

struct FileIn(Receiver<io::Result<Vec<u8>>>);

/// Starts reading a file of commands at byte offset `from`, on a new thread.
///
/// # Errors
/// Fails if the file cannot be opened or the thread cannot be spawned.
pub fn open(path: &Path, from: u64) -> io::Result<Box<dyn LogIn>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(from))?;
    let (to, pieces) = sync_channel(QUEUED_CHUNKS_MAX);
    std::thread::Builder::new()
        .name("aof-load".into())
        .spawn(move || {
            loop {
                let mut piece = vec![0; CHUNK_BYTES];
                let read = match file.read(&mut piece) {
                    Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
                    read => read.map(|n| {
                        piece.truncate(n);
                        piece
                    }),
                };
                let is_last = !matches!(&read, Ok(piece) if !piece.is_empty());
                if to.send(read).is_err() || is_last {
                    return;
                }
            }
        })?;
    Ok(Box::new(FileIn(pieces)))
}

impl LogIn for FileIn {
    fn poll(&mut self) -> Option<io::Result<Vec<u8>>> {
        match self.0.try_recv() {
            Ok(piece) => Some(piece),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => {
                Some(Err(io::Error::other("the reader thread has exited")))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_in_order_whatever_the_policy_is() {
        let dir = tempfile::tempdir().expect("a folder");
        let [a, b] = ["a", "b"].map(|name| dir.path().join(name));
        let mut log = create(&a, SyncPolicy::Always, None).expect("a log");
        log.append(b"1");
        log.commit();
        assert_eq!(log.syncing(), 1);
        log.append(b"2");
        assert_eq!(log.syncing(), 1);
        log.set_policy(SyncPolicy::Never);
        assert_eq!(log.synced(), 2);
        log.append(b"3");
        assert_eq!(std::fs::read(&a).unwrap(), b"123");
        log.set_policy(SyncPolicy::Always);
        log.append(b"4");
        log.append_shared(&Arc::new(b"ab".to_vec()));
        log.append(b"c");
        log.settle().expect("synced");
        assert_eq!(log.synced(), 7);
        log.switch(&b).expect("another file");
        log.append(b"5");
        log.close();
        assert_eq!(log.synced(), 8);
        assert_eq!(std::fs::read(&a).unwrap(), b"1234abc");
        assert_eq!(std::fs::read(&b).unwrap(), b"5");
    }

    #[test]
    fn write_back_preserves_contents() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("a");
        let len = 2 * CHUNK_BYTES + 7;
        let bytes: Vec<u8> = (0..len).map(|n| (n % 251) as u8).collect();
        std::fs::write(&path, &bytes).expect("written");
        for from in [0, 1, len - 1, len, len + 1] {
            write_back(&path, from as u64).expect("written");
            assert!(std::fs::read(&path).unwrap() == bytes, "from {from}");
        }
    }

    fn file_log(policy: SyncPolicy) -> (FileLog, tempfile::TempDir) {
        let dir = tempfile::tempdir().expect("a folder");
        let log = FileLog::open(&dir.path().join("a"), policy, None);
        (log.expect("a log"), dir)
    }

    /// The log must release its buffer after a large write. A retained buffer would permanently
    /// count as used memory.
    #[test]
    fn a_large_write_leaves_no_large_buffer() {
        let (mut log, _dir) = file_log(SyncPolicy::EverySecond);
        log.append(&vec![b'x'; 2 * KEEP_BYTES]);
        assert!(log.unwritten.capacity() <= KEEP_BYTES);
        log.close();
    }

    /// Checks that a large backlog is synced in the background. Otherwise switching to the next
    /// file would block all clients on one long sync.
    #[test]
    fn large_backlog_is_synced_in_the_background() {
        let (mut log, _dir) = file_log(SyncPolicy::Never);
        log.append(b"x");
        assert!(log.settles_soon());
        let much = vec![b'x'; SETTLED_BYTES as usize];
        log.append(&much);
        assert!(!log.settles_soon());
        log.drain();
        assert_eq!(log.synced(), 1 + SETTLED_BYTES);
        assert!(log.settles_soon());
        // With a continuous supply of new data, the number of rounds is bounded.
        log.settle().expect("synced");
        let asked = (0..100).find(|_| {
            log.append(&much);
            log.append(b"x");
            let settles_soon = log.settles_soon();
            log.drain();
            settles_soon
        });
        assert_eq!(asked, Some(ROUNDS_MAX as usize));
        log.close();
    }

    /// Checks that on a full disk the log keeps the unwritten bytes and reports the failure.
    /// Otherwise clients would get acknowledgements for writes that were never logged.
    #[test]
    fn full_disk_keeps_unwritten_bytes_and_reports_failure() {
        let path = Path::new("/dev/full");
        let log = FileLog::open(path, SyncPolicy::EverySecond, None);
        let mut log = log.expect("a log");
        assert_eq!(log.failure(), None);
        log.append(b"1");
        assert!(log.failure().is_some());
        assert_eq!((log.taken(), log.unwritten()), (0, 1));
        assert!(log.settle().is_err());
    }
}
