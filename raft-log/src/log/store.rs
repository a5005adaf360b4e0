//! The log store. Appended entries are readable immediately, and become durable when the writer has
//! flushed them. `storage` implements openraft's traits on top of it.

mod space;
mod storage;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use openraft::storage::{IOFlushed, RaftLogStorage};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::format::{Salt, State};
use super::hang::{Activity, HANG};
use super::index::{Index, Run};
use super::recover::{self, Opened, Owner, Segment};
use super::scan::read_run;
use super::writer::{self, Command, Writer};
use crate::background::on_thread;
use crate::disk::{Disk, DiskFile};
use crate::error::StartError;
use crate::incarnations::Mark;
use crate::raft::{Entry, LeaderId, LogId, Types};
use crate::rt::lock;
use crate::watch;

/// Approximate maximum size of a batch of entries that is read or sent. A single entry may exceed
/// it.
pub const READ_BYTES: u64 = 512 << 10;
/// Interval at which [`LogStore::settle_unless_full`] checks whether the log is stalled on a full
/// disk.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The state shared by the store and the writer.
pub struct Shared {
    mem: Mutex<Mem>,
    /// Index of the last entry, as of the last append.
    last: watch::Sender<Option<u64>>,
    flushed: watch::Sender<Option<u64>>,
    failed: watch::Sender<Option<String>>,
    /// Incremented to interrupt the replication streams, for example when one has requested entries
    /// that were already purged.
    missed: watch::Sender<u64>,
    cache_bytes_max: u64,
    /// Memory used by the cache, in bytes.
    cached: AtomicU64,
    /// Whether new segments are salted.
    salts: AtomicBool,
    /// Set on shutdown, so that the writer stops waiting for disk space.
    ending: AtomicBool,
    /// See [`LogStore::hold_damaged_reads`].
    holds_damaged_reads: AtomicBool,
    pub activity: Activity,
}

/// The in-memory state of the log.
pub struct Mem {
    state: State,
    cache: VecDeque<Cached>,
    cache_bytes: u64,
    appended_bytes: u64,
    next_seq: u64,
    flushed_seq: Option<u64>,
    /// The last durable entry.
    durable: Option<LogId>,
    /// Truncations that are not durable yet, in order. Each item is the last entry that the
    /// truncation keeps.
    pub truncations: VecDeque<Option<LogId>>,
    /// Index of the durable entries only.
    pub index: Index,
    pub segments: BTreeMap<u64, Segment>,
    defers_flush_notifications: bool,
    /// The highest index that another member has acknowledged.
    copied: Option<u64>,
    /// A deferred flush notification for openraft. A newer one supersedes it.
    deferred_flush: Option<IOFlushed<Types>>,
    /// Whether a vote is being written.
    voting: bool,
    /// When the last vote became durable.
    voted: Option<Instant>,
    failed: Option<String>,
    stalled: Option<String>,
    /// The newest segment found to be damaged, with a description of the damage.
    damage: Option<(u64, String)>,
    /// The same description until it has been reported, even if the segment is gone by then.
    unreported_damage: Option<String>,
}

struct Cached {
    /// Sequence number of the append that added this entry.
    seq: u64,
    /// Total bytes appended since startup, including this entry.
    total: u64,
    entry: Entry,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Mem> {
        lock(&self.mem)
    }

    /// Returns the last committed id reported by openraft.
    pub fn committed(&self) -> Option<LogId> {
        self.lock().state.committed
    }

    /// Returns whether new segments are salted.
    pub fn salts(&self) -> bool {
        self.salts.load(Ordering::Relaxed)
    }

    /// Returns whether the writer should stop instead of waiting for disk space.
    pub fn is_ending(&self) -> bool {
        self.ending.load(Ordering::Relaxed)
    }

    /// Marks the log as permanently failed. Only the first reason is kept.
    pub fn fail(&self, what: String) {
        self.lock().failed.get_or_insert(what.clone());
        self.failed.send_if(|failed| {
            let first = failed.is_none();
            failed.get_or_insert(what);
            first
        });
    }

    /// Records why the writer is stalled, or `None` when it resumes.
    pub fn stall(&self, what: Option<String>) {
        let mut mem = self.lock();
        if mem.stalled != what {
            match &what {
                Some(what) => tracing::error!("the log is waiting for disk space: {what}"),
                None => tracing::info!("the log is writable again"),
            }
            mem.stalled = what;
        }
    }

    /// Returns the newest segment that was found to be damaged.
    pub fn damaged_segment(&self) -> Option<u64> {
        self.lock().damage.as_ref().map(|(number, _)| *number)
    }

    pub fn segment_file(&self, number: u64) -> io::Result<Arc<dyn DiskFile>> {
        self.lock()
            .segments
            .get(&number)
            .map(|segment| segment.file.clone())
            .ok_or_else(|| io::Error::other("no such segment"))
    }

    pub fn add_segment(&self, number: u64, segment: Segment) {
        self.lock().segments.insert(number, segment);
    }

    /// Removes the segments before `current` that hold no live entries from the segment map, and
    /// returns their paths.
    pub fn take_segments_before(&self, current: u64) -> Vec<PathBuf> {
        let mut mem = self.lock();
        let keep = mem.index.first_segment().unwrap_or(current).min(current);
        let kept = mem.segments.split_off(&keep);
        let gone = std::mem::replace(&mut mem.segments, kept);
        mem.damage.take_if(|(number, _)| *number < keep);
        gone.into_values().map(|segment| segment.path).collect()
    }

    /// Returns the entry up to which the log has been purged in memory, if persisting that purge
    /// would free disk space. That requires the entry to be durable, and a segment before `current`
    /// to contain only purged entries.
    pub fn pending_purge(&self, current: u64) -> Option<LogId> {
        let mem = self.lock();
        let upto = mem.state.purged?;
        let next = mem.index.find(upto.index + 1);
        let keep = next.map_or(current, |run| run.segment);
        let can_go = mem.segments.range(..keep).next().is_some();
        (can_go && mem.has_flushed(&upto)).then_some(upto)
    }

    /// Updates the index after a purge up to `upto` has become durable.
    pub fn note_purged(&self, upto: &LogId) {
        self.lock().index.purge_upto(upto.index);
    }

    /// Records that a batch is durable. Returns the previous last durable index.
    pub fn flushed(
        &self,
        seq: Option<u64>,
        last: Option<LogId>,
        change: impl FnOnce(&mut Mem),
    ) -> Option<u64> {
        let before = {
            let mut mem = self.lock();
            change(&mut mem);
            mem.flushed_seq = mem.flushed_seq.max(seq);
            let before = std::mem::replace(&mut mem.durable, last);
            mem.evict(self.cache_bytes_max);
            self.cached.store(mem.cached(), Ordering::Relaxed);
            before
        };
        self.flushed.set(last.map(|id| id.index));
        before.map(|id| id.index)
    }

    /// Notifies openraft that the entries after index `before` are durable on this node.
    ///
    /// On a leader with other voters, the entries cannot commit until another member has them too.
    /// If none has acknowledged them yet, the notification is deferred until the next response.
    pub fn tell(&self, done: IOFlushed<Types>, before: Option<u64>) {
        {
            let mut mem = self.lock();
            if mem.defers_flush_notifications && mem.copied <= before {
                mem.deferred_flush = Some(done);
                return;
            }
            mem.deferred_flush = None;
        }
        done.io_completed(Ok(()));
    }
}

impl Mem {
    /// Evicts the oldest durable entries until the cache fits in `max` bytes.
    fn evict(&mut self, max: u64) {
        while self.cache_bytes > max
            && let Some(front) = self.cache.front()
            && Some(front.seq) <= self.flushed_seq
        {
            self.cache_bytes -= front.entry.bytes();
            self.cache.pop_front();
        }
    }

    /// Returns the memory used by the cache, in bytes.
    fn cached(&self) -> u64 {
        self.cache_bytes + (self.cache.capacity() * size_of::<Cached>()) as u64
    }

    fn push(&mut self, seq: u64, entry: Entry) {
        self.cache_bytes += entry.bytes();
        self.appended_bytes += entry.bytes();
        self.state.last = Some(entry.id);
        self.cache.push_back(Cached {
            seq,
            total: self.appended_bytes,
            entry,
        });
    }

    /// Returns how many bytes had been appended since startup once entry `id` was added. If that
    /// entry is not cached, returns the count just before the oldest cached entry.
    fn total_at(&self, id: Option<LogId>) -> u64 {
        let Some(front) = self.cache.front() else {
            return self.appended_bytes;
        };
        let at = id.and_then(|id| id.index.checked_sub(front.entry.id.index));
        let cached = at.and_then(|at| self.cache.get(usize::try_from(at).ok()?));
        cached.map_or(front.total - front.entry.bytes(), |cached| cached.total)
    }

    /// Returns whether the committed entry is on this node's disk: the durable log reaches its
    /// index, and no pending truncation removes that index.
    ///
    /// It is not enough that the last durable entry is from the same or a later leader. That leader
    /// may have been elected without the entry, before a still later leader committed it.
    fn has_flushed(&self, committed: &LogId) -> bool {
        let reaches = |last: &Option<LogId>| last.is_some_and(|last| last.index >= committed.index);
        reaches(&self.durable) && self.truncations.iter().all(reaches)
    }

    /// Returns whether all appended entries are durable.
    fn is_flushed(&self) -> bool {
        self.flushed_seq == self.next_seq.checked_sub(1)
    }

    fn cache_first(&self) -> Option<u64> {
        self.cache.front().map(|cached| cached.entry.id.index)
    }
}

/// A handle to one group's log on this node. Clones refer to the same log.
#[derive(Clone)]
pub struct LogStore {
    shared: Arc<Shared>,
    commands: mpsc::UnboundedSender<Command>,
}

/// Size limits of a log.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub segment_bytes: u64,
    pub cache_bytes: u64,
}

/// The durable part of a segment.
pub struct Extent {
    pub number: u64,
    pub path: PathBuf,
    pub len: u64,
}

/// One part of a planned read, from either a segment or the cache.
enum Piece {
    Disk {
        file: Arc<dyn DiskFile>,
        path: PathBuf,
        salt: Salt,
        run: Run,
        from: u64,
        to: u64,
    },
    Cached(Vec<Entry>),
}

impl LogStore {
    /// Opens or creates the log of `owner` and starts its writer. The returned flag is `true` if
    /// the log was created.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn open(
        disk: Arc<dyn Disk>,
        owner: Owner,
        limits: Limits,
    ) -> Result<(LogStore, bool), StartError> {
        // On its own thread, the scan reads directly and verifies data that is still in the cache.
        let recovery = {
            let (disk, owner) = (disk.clone(), owner.clone());
            Box::pin(async move { recover::open(&*disk, &owner).await })
        };
        let mut opened: Opened = on_thread("log-scan", recovery).await?;
        let fresh = opened.fresh;
        let (last, _) = watch::channel(opened.state.last.map(|id| id.index));
        let (flushed, _) = watch::channel(opened.state.last.map(|id| id.index));
        let (failed, _) = watch::channel(None);
        let (missed, _) = watch::channel(0);
        let shared = Arc::new(Shared {
            mem: Mutex::new(Mem {
                state: opened.state.clone(),
                cache: VecDeque::new(),
                cache_bytes: 0,
                appended_bytes: 0,
                next_seq: 0,
                flushed_seq: None,
                durable: opened.state.last,
                truncations: VecDeque::new(),
                index: std::mem::take(&mut opened.index),
                segments: opened.segments.clone(),
                defers_flush_notifications: false,
                copied: None,
                deferred_flush: None,
                voting: false,
                voted: None,
                failed: None,
                stalled: None,
                damage: None,
                unreported_damage: None,
            }),
            last,
            flushed,
            failed,
            missed,
            cache_bytes_max: limits.cache_bytes,
            cached: AtomicU64::new(0),
            salts: AtomicBool::new(false),
            ending: AtomicBool::new(false),
            holds_damaged_reads: AtomicBool::new(false),
            activity: Activity::default(),
        });
        let (commands, receiver) = mpsc::unbounded_channel();
        let mut writer = Writer::new(
            disk,
            owner,
            limits.segment_bytes,
            shared.clone(),
            receiver,
            opened,
        );
        writer.begin().await?;
        writer::spawn(writer)?;
        Ok((LogStore { shared, commands }, fresh))
    }

    /// Returns the approximate memory used by the cache of recent entries, in bytes.
    pub fn cached_bytes(&self) -> u64 {
        self.shared.cached.load(Ordering::Relaxed)
    }

    /// Watches the index of the last entry, which changes with each append. Used by the leader.
    pub fn watch_last(&self) -> watch::Receiver<Option<u64>> {
        self.shared.last.subscribe()
    }

    /// Watches the index up to which the log is durable.
    pub fn watch_flushed(&self) -> watch::Receiver<Option<u64>> {
        self.shared.flushed.subscribe()
    }

    /// Watches for a permanent failure of the log. The value is the reason.
    pub fn watch_failed(&self) -> watch::Receiver<Option<String>> {
        self.shared.failed.subscribe()
    }

    /// Returns a receiver that changes whenever replication requests entries that have been purged.
    pub fn watch_missed(&self) -> watch::Receiver<u64> {
        self.shared.missed.subscribe()
    }

    /// Interrupts the replication streams, so that they re-evaluate what each member needs.
    pub fn interrupt(&self) {
        self.shared.missed.send_if(|missed| {
            *missed += 1;
            true
        });
    }

    /// Marks the log as permanently failed.
    pub fn fail(&self, what: String) {
        self.shared.fail(what);
    }

    /// Switches the log to salted segments, which older versions cannot read.
    pub fn use_salt(&self) {
        self.shared.salts.store(true, Ordering::Relaxed);
    }

    /// Returns the reason if the writer is stalled on a full or hung disk.
    pub fn stalled(&self) -> Option<String> {
        match self.activity().is_hung() {
            true => Some(format!("a disk write took over {} s", HANG.as_secs())),
            false => self.shared.lock().stalled.clone(),
        }
    }

    /// Returns whether the writer is waiting for disk space.
    pub fn is_full(&self) -> bool {
        self.shared.lock().stalled.is_some()
    }

    pub fn activity(&self) -> &Activity {
        &self.shared.activity
    }

    /// Makes an idle writer use its disk.
    pub fn probe(&self) {
        // A stopped writer has nothing to verify.
        let _ = self.send(Command::Probe);
    }

    pub fn last(&self) -> Option<LogId> {
        self.shared.lock().state.last
    }

    /// Returns the last purged entry.
    pub fn purged(&self) -> Option<LogId> {
        self.shared.lock().state.purged
    }

    /// Returns the term of the newest vote, and the index after the last durable entry. The index
    /// is reported as 0 while the disk may still hold entries that a new leader is replacing.
    pub fn durable(&self) -> Mark {
        let mem = self.shared.lock();
        let end = match (mem.durable, mem.state.last) {
            // The last durable entry and the last appended one are from the same leader. A leader
            // writes each index only once, so the durable log is a prefix of the current log.
            (Some(durable), Some(last))
                if durable.leader_id == last.leader_id && durable.index <= last.index =>
            {
                durable.index + 1
            }
            _ => 0,
        };
        Mark {
            term: mem.state.vote.map_or(0, |vote| vote.leader_id.term),
            end,
        }
    }

    /// Returns the size of the entries that other members have committed but that are not durable
    /// on this node yet. They stay in memory until they are.
    pub fn overdue_bytes(&self) -> u64 {
        let mem = self.shared.lock();
        let committed = mem.total_at(mem.state.committed.min(mem.state.last));
        committed.saturating_sub(mem.total_at(mem.durable))
    }

    /// Sets whether flush notifications to openraft are deferred until another member responds.
    /// With several voters, nothing can be committed without such a response, and every
    /// notification makes openraft re-evaluate its whole state. This call also delivers any
    /// notification that is currently deferred.
    pub fn defer_flush_notifications(&self, with_answers: bool) {
        self.deliver_deferred_flush(|mem| {
            mem.defers_flush_notifications = with_answers;
            if !with_answers {
                mem.copied = None;
            }
        });
    }

    /// Records that another member has acknowledged the log up to `upto`, and delivers any deferred
    /// flush notification. Call this just before passing the response to openraft.
    pub fn on_copied(&self, upto: Option<u64>) {
        self.deliver_deferred_flush(|mem| mem.copied = mem.copied.max(upto));
    }

    fn deliver_deferred_flush(&self, note: impl FnOnce(&mut Mem)) {
        let deferred_flush = {
            let mut mem = self.shared.lock();
            note(&mut mem);
            mem.deferred_flush.take()
        };
        if let Some(done) = deferred_flush {
            done.io_completed(Ok(()));
        }
    }

    /// Waits until all earlier operations on the log are durable.
    ///
    /// # Errors
    /// Fails if the log has failed or is closed.
    pub async fn settle(&self) -> io::Result<()> {
        let (done, wait) = oneshot::channel();
        self.send(Command::Flush { done })?;
        wait.await.map_err(|_| self.exit_error())
    }

    /// Returns whether the committed entry is durable. If so, nothing on disk conflicts with a
    /// snapshot that ends at that entry.
    pub fn has_flushed(&self, committed: &LogId) -> bool {
        self.shared.lock().has_flushed(committed)
    }

    /// Like [`LogStore::settle`], for callers that own a file that may be filling the disk. Waiting
    /// indefinitely could deadlock, because the log may be waiting for that file's space.
    ///
    /// # Errors
    /// Same as [`LogStore::settle`]. Also fails if the log is waiting for disk space, in which case
    /// the caller must remove its file.
    pub async fn settle_unless_full(&self) -> io::Result<()> {
        let mut settled = std::pin::pin!(self.settle());
        loop {
            if let Ok(settled) = timeout(STALL_CHECK_INTERVAL, settled.as_mut()).await {
                return settled;
            }
            if let Some(why) = self.shared.lock().stalled.clone() {
                let what = format!("the log is waiting for disk space: {why}");
                return Err(io::Error::new(io::ErrorKind::StorageFull, what));
            }
        }
    }

    /// Purges the log up to `covered`, the snapshot's last entry, if a crash prevented that purge.
    /// Must be called before openraft reads the log.
    ///
    /// openraft normally does this itself. It misses one case: the log is shorter than the
    /// snapshot, but ends with an uncommitted entry of a later term than `covered`. openraft would
    /// keep that log and then be unable to append.
    ///
    /// # Errors
    /// Fails if the log has failed or is closed.
    pub async fn purge_to_snapshot(&self, covered: LogId) -> io::Result<()> {
        let is_short = |last: LogId| last.index < covered.index && last > covered;
        if self.last().is_some_and(is_short) {
            self.clone().purge(covered).await?;
        }
        Ok(())
    }

    /// Stops the writer from waiting for disk space. On a full disk it now exits, as if it had
    /// crashed. Otherwise a node that leaves its shard could not free the space used by its log.
    pub fn stop_waiting_for_space(&self) {
        self.shared.ending.store(true, Ordering::Relaxed);
    }

    /// Stops the writer once it has written all pending records or the disk is full. The log can
    /// then be reopened.
    pub async fn close(&self) {
        self.stop_waiting_for_space();
        let (done, wait) = oneshot::channel();
        if self.commands.send(Command::Close { done }).is_ok() {
            let _ = wait.await;
        }
    }

    fn check(&self) -> io::Result<()> {
        match &self.shared.lock().failed {
            Some(what) => Err(io::Error::other(format!("the log has failed: {what}"))),
            None => Ok(()),
        }
    }

    /// Returns the error for a request that the writer has dropped.
    fn exit_error(&self) -> io::Error {
        let cause = self.watch_failed().get().unwrap_or_else(|| "closed".into());
        io::Error::other(format!("the log writer has exited: {cause}"))
    }

    fn send(&self, command: Command) -> io::Result<()> {
        self.commands.send(command).map_err(|_| self.exit_error())
    }

    /// Reads the available entries in `from..to`, up to about `max_bytes` but at least one.
    ///
    /// # Errors
    /// Fails on a disk error or on damage, which is reported with its file and offset.
    pub async fn read(&self, from: u64, to: u64, max_bytes: u64) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for piece in self.plan(from, to, max_bytes)? {
            match piece {
                Piece::Cached(cached) => entries.extend(cached),
                Piece::Disk {
                    file,
                    path,
                    salt,
                    run,
                    from,
                    to,
                } => {
                    if let Err(what) = read_run(&*file, salt, run, from, to, &mut entries).await {
                        let what = format!("{}: {what}", path.display());
                        self.note_damage(run.segment, what.clone());
                        return Err(io::Error::new(io::ErrorKind::InvalidData, what));
                    }
                }
            }
        }
        let mut bytes = 0;
        let mut keep = 0;
        for entry in &entries {
            bytes += entry.bytes();
            if keep > 0 && bytes > max_bytes {
                break;
            }
            keep += 1;
        }
        entries.truncate(keep);
        Ok(entries)
    }

    /// Returns the indexes that may have held a membership entry when the log was opened, in
    /// ascending order.
    pub fn recovered_memberships(&self) -> Vec<u64> {
        let mem = self.shared.lock();
        mem.index.recovered_memberships.iter().copied().collect()
    }

    /// Locates the requested entries on disk and in the cache, under a single lock acquisition.
    fn plan(&self, from: u64, to: u64, max_bytes: u64) -> io::Result<Vec<Piece>> {
        let mem = self.shared.lock();
        let next = |id: Option<LogId>| id.map_or(0, |id| id.index + 1);
        let mut at = from.max(next(mem.state.purged));
        let end = to.min(next(mem.state.last));
        let cache_first = mem.cache_first();
        let mut pieces = Vec::new();
        let mut bytes = 0;
        while at < end && bytes < max_bytes {
            if let Some(first) = cache_first
                && at >= first
            {
                let mut cached = Vec::new();
                let skip = usize::try_from(at - first).unwrap_or(usize::MAX);
                for item in mem.cache.iter().skip(skip) {
                    if item.entry.id.index >= end || bytes >= max_bytes {
                        break;
                    }
                    bytes += item.entry.bytes();
                    cached.push(item.entry.clone());
                }
                pieces.push(Piece::Cached(cached));
                break;
            }
            let found = mem
                .index
                .find(at)
                .and_then(|run| Some((run, mem.segments.get(&run.segment)?)));
            let Some((run, segment)) = found else {
                return Err(io::Error::other(format!(
                    "entry {at} is missing in the log"
                )));
            };
            // Read from disk only up to the first cached entry. The index reflects a truncation
            // only once it is durable, so it may still point to entries that have been replaced.
            // Their replacements are in the cache, like all entries that are not durable yet.
            let to = run
                .last
                .min(end - 1)
                .min(cache_first.map_or(u64::MAX, |first| first - 1));
            bytes += (run.end - run.start).saturating_mul(to - at + 1) / (run.last - run.first + 1);
            pieces.push(Piece::Disk {
                file: segment.file.clone(),
                path: segment.path.clone(),
                salt: segment.salt,
                run,
                from: at,
                to,
            });
            at = to + 1;
        }
        Ok(pieces)
    }
}

impl LogStore {
    /// Returns all segments, oldest first.
    pub fn extents(&self) -> Vec<Extent> {
        let extent = |(number, segment): (&u64, &Segment)| Extent {
            number: *number,
            path: segment.path.clone(),
            len: segment.len,
        };
        self.shared.lock().segments.iter().map(extent).collect()
    }

    pub fn has_segment(&self, number: u64) -> bool {
        self.shared.lock().segments.contains_key(&number)
    }

    /// Marks a segment as damaged until compaction removes it. The writer stops appending to it.
    pub fn note_damage(&self, number: u64, what: String) {
        {
            let mut mem = self.shared.lock();
            let is_known = mem.damage.as_ref().is_some_and(|(it, _)| *it >= number);
            if is_known || !mem.segments.contains_key(&number) {
                return;
            }
            mem.unreported_damage = Some(what.clone());
            mem.damage = Some((number, what));
        }
        // Wake an idle writer. An error is harmless, because a stopped writer appends nothing.
        let (done, _) = oneshot::channel();
        let _ = self.send(Command::Flush { done });
    }

    /// Asks the writer to create the watermark file again.
    pub fn restore_watermark(&self) {
        // A stopped writer creates the file when the log is next opened.
        let _ = self.send(Command::RestoreWatermark);
    }

    /// Returns a description of the damage, if a segment still in use is damaged.
    pub fn damage(&self) -> Option<String> {
        let mem = self.shared.lock();
        mem.damage.as_ref().map(|(_, what)| what.clone())
    }

    /// Returns a description of the damage found since the last call. The writer replaces a segment
    /// without entries at once, so [`LogStore::damage`] can miss it.
    pub fn take_new_damage(&self) -> Option<String> {
        self.shared.lock().unreported_damage.take()
    }

    /// While `hold` is set, a replication stream that needs damaged entries waits. Otherwise it
    /// sends empty requests, which act as heartbeats.
    pub fn hold_damaged_reads(&self, hold: bool) {
        let holds = &self.shared.holds_damaged_reads;
        holds.store(hold, Ordering::Relaxed);
    }

    /// Returns the index up to which the log must be compacted to remove all damaged segments.
    pub fn damaged_upto(&self) -> Option<u64> {
        let mem = self.shared.lock();
        let (number, _) = mem.damage.as_ref()?;
        mem.index.last_up_to_segment(*number)
    }

    /// Returns the leader id in this node's persisted vote: the last candidate that it voted for,
    /// or the last leader that it accepted.
    pub fn leader(&self) -> Option<LeaderId> {
        self.shared.lock().state.vote.map(|vote| vote.leader_id)
    }

    /// Returns whether this node is persisting a vote, for itself or another member, or finished
    /// doing so less than `time` ago.
    pub fn has_just_voted(&self, time: Duration) -> bool {
        let mem = self.shared.lock();
        mem.voting || mem.voted.is_some_and(|at| at.elapsed() < time)
    }

    /// Returns whether a vote is being written.
    pub fn is_voting(&self) -> bool {
        self.shared.lock().voting
    }
}

/// Returns the index of the first entry that breaks the consecutive sequence starting at `next`.
pub fn gap_in(next: u64, entries: &[Entry]) -> Option<u64> {
    let mut at = next..;
    entries
        .iter()
        .map(|entry| entry.id.index)
        .find(|index| at.next() != Some(*index))
}
