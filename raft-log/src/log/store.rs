//! The log as openraft sees it: appended entries are readable at once, durable when the writer says so.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures_util::stream::{self, Stream};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::format::{Salt, State};
use super::index::{Index, Run};
use super::recover::{self, Opened, Owner, Segment};
use super::scan::read_run;
use super::writer::{self, Command, Writer};
use crate::disk::{self, Disk, DiskFile};
use crate::error::StartError;
use crate::incarnations::Mark;
use crate::raft::{Entry, LeaderId, LogId, Types, Vote};
use crate::watch;

/// About how many bytes of entries are read, and sent, at once. One entry may be longer.
pub const READ_BYTES: u64 = 512 << 10;
/// Whoever holds room on the disk lets the log wait for it for so long, and a little more.
const FULL_PATIENCE: Duration = Duration::from_secs(1);
/// Retry delay of a replication stream whose entries are in a damaged segment.
const DAMAGE_RETRY: Duration = Duration::from_millis(250);

/// What the store and the writer share.
pub struct Shared {
    mem: Mutex<Mem>,
    /// Index of the last entry, as of the last append.
    last: watch::Sender<Option<u64>>,
    flushed: watch::Sender<Option<u64>>,
    failed: watch::Sender<Option<String>>,
    /// How often entries were asked for that had been cut.
    missed: watch::Sender<u64>,
    cache_bytes_max: u64,
    /// What the cache takes of memory.
    cached: AtomicU64,
    /// New segments have a salt.
    salts: AtomicBool,
    /// Nobody waits for room on the disk any more.
    ending: AtomicBool,
}

/// The log in memory.
pub struct Mem {
    state: State,
    cache: VecDeque<Cached>,
    cache_bytes: u64,
    appended_bytes: u64,
    next_seq: u64,
    flushed_seq: Option<u64>,
    /// The last entry on the disk.
    durable: Option<LogId>,
    /// Truncations that are yet to be on the disk, in their order: the last entry that each leaves.
    pub truncations: VecDeque<Option<LogId>>,
    /// Of durable entries only.
    pub index: Index,
    pub segments: BTreeMap<u64, Segment>,
    tells_with_answers: bool,
    /// Up to where another member has the log, as it has answered.
    copied: Option<u64>,
    /// openraft has yet to hear of this. The newest says all.
    untold: Option<IOFlushed<Types>>,
    /// Since when a vote is being written.
    voting: Option<Instant>,
    /// When the last one was on the disk.
    voted: Option<Instant>,
    failed: Option<String>,
    stalled: Option<String>,
    /// The newest segment that was found damaged, and what is wrong with it.
    damage: Option<(u64, String)>,
}

struct Cached {
    /// Of the append that brought it.
    seq: u64,
    /// Bytes of all entries that were appended since the start, up to this one.
    total: u64,
    entry: Entry,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Mem> {
        self.mem
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// The last committed id that openraft told.
    pub fn committed(&self) -> Option<LogId> {
        self.lock().state.committed
    }

    /// Whether new segments have a salt.
    pub fn salts(&self) -> bool {
        self.salts.load(Ordering::Relaxed)
    }

    /// Whether the log ends rather than wait for room on its disk.
    pub fn is_ending(&self) -> bool {
        self.ending.load(Ordering::Relaxed)
    }

    /// The log is of no more use.
    pub fn fail(&self, what: String) {
        self.lock().failed.get_or_insert(what.clone());
        self.failed.send_if(|failed| {
            let first = failed.is_none();
            failed.get_or_insert(what);
            first
        });
    }

    /// Writing waits, or goes on.
    pub fn stall(&self, what: Option<String>) {
        let mut mem = self.lock();
        if mem.stalled != what {
            match &what {
                Some(what) => tracing::error!("the log waits for room: {what}"),
                None => tracing::info!("the log goes on"),
            }
            mem.stalled = what;
        }
    }

    /// Whether segment `number` was found damaged.
    pub fn is_damaged(&self, number: u64) -> bool {
        let mem = self.lock();
        mem.damage.as_ref().is_some_and(|(it, _)| *it == number)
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

    /// Forgets segments before `current` that hold no entries, and returns their paths.
    pub fn take_segments_before(&self, current: u64) -> Vec<PathBuf> {
        let mut mem = self.lock();
        let keep = mem.index.first_segment().unwrap_or(current).min(current);
        let kept = mem.segments.split_off(&keep);
        let gone = std::mem::replace(&mut mem.segments, kept);
        mem.damage.take_if(|(number, _)| *number < keep);
        gone.into_values().map(|segment| segment.path).collect()
    }

    /// Up to where the log was cut, if segments before `current` are still there that can go then.
    /// Only if the log on the disk has that entry.
    pub fn cut_meanwhile(&self, current: u64) -> Option<LogId> {
        let mem = self.lock();
        let upto = mem.state.purged?;
        let next = mem.index.find(upto.index + 1);
        let keep = next.map_or(current, |run| run.segment);
        let can_go = mem.segments.range(..keep).next().is_some();
        (can_go && mem.has_flushed(&upto)).then_some(upto)
    }

    /// The log on the disk says that it was cut up to here.
    pub fn note_cut(&self, upto: &LogId) {
        self.lock().index.purge_upto(upto.index);
    }

    /// A batch is durable. Returns up to where the log was before.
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

    /// Tells openraft of entries that are durable, as those up to `before` were already. If it is
    /// to hear of them with an answer that has yet to come, they wait for that.
    pub fn tell(&self, done: IOFlushed<Types>, before: Option<u64>) {
        {
            let mut mem = self.lock();
            if mem.tells_with_answers && mem.copied <= before {
                mem.untold = Some(done);
                return;
            }
            mem.untold = None;
        }
        done.io_completed(Ok(()));
    }
}

impl Mem {
    /// Drops durable entries from the cache's old end until it fits.
    fn evict(&mut self, max: u64) {
        while self.cache_bytes > max
            && let Some(front) = self.cache.front()
            && Some(front.seq) <= self.flushed_seq
        {
            self.cache_bytes -= front.entry.bytes();
            self.cache.pop_front();
        }
    }

    /// Bytes of memory that the cache takes.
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

    /// [`Cached::total`] of an entry; of one before the cache, that of the cache's beginning.
    fn total_at(&self, id: Option<LogId>) -> u64 {
        let Some(front) = self.cache.front() else {
            return self.appended_bytes;
        };
        let at = id.and_then(|id| id.index.checked_sub(front.entry.id.index));
        let cached = at.and_then(|at| self.cache.get(usize::try_from(at).ok()?));
        cached.map_or(front.total - front.entry.bytes(), |cached| cached.total)
    }

    /// Whether the disk has this committed entry of the log, and nothing that is yet to be written
    /// takes it back.
    ///
    /// The leader of the last entry there does not tell. It may have been elected without this
    /// entry, which a later leader has committed.
    fn has_flushed(&self, committed: &LogId) -> bool {
        let reaches = |last: &Option<LogId>| last.is_some_and(|last| last.index >= committed.index);
        reaches(&self.durable) && self.truncations.iter().all(reaches)
    }

    /// Whether all that was appended is on the disk.
    fn is_flushed(&self) -> bool {
        self.flushed_seq == self.next_seq.checked_sub(1)
    }

    fn cache_first(&self) -> Option<u64> {
        self.cache.front().map(|cached| cached.entry.id.index)
    }
}

/// The log of one group at this node. A handle; clones are the same log.
#[derive(Clone)]
pub struct LogStore {
    shared: Arc<Shared>,
    commands: mpsc::UnboundedSender<Command>,
}

/// Sizes of a log.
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

/// A piece of a range that is to be read.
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
    /// Opens the log of `owner`, creating it if it is new, and starts its writer. Also says whether it is
    /// new.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn open(
        disk: Arc<dyn Disk>,
        owner: Owner,
        limits: Limits,
    ) -> Result<(LogStore, bool), StartError> {
        let mut opened: Opened = recover::open(&*disk, &owner).await?;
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
                tells_with_answers: false,
                copied: None,
                untold: None,
                voting: None,
                voted: None,
                failed: None,
                stalled: None,
                damage: None,
            }),
            last,
            flushed,
            failed,
            missed,
            cache_bytes_max: limits.cache_bytes,
            cached: AtomicU64::new(0),
            salts: AtomicBool::new(false),
            ending: AtomicBool::new(false),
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
        writer.begin().await;
        writer::spawn(writer)?;
        Ok((LogStore { shared, commands }, fresh))
    }

    /// About how many bytes of memory the newest entries take.
    pub fn cached_bytes(&self) -> u64 {
        self.shared.cached.load(Ordering::Relaxed)
    }

    /// Index of the last entry, for a leader: changes with each append.
    pub fn watch_last(&self) -> watch::Receiver<Option<u64>> {
        self.shared.last.subscribe()
    }

    /// Index up to which the log is durable.
    pub fn watch_flushed(&self) -> watch::Receiver<Option<u64>> {
        self.shared.flushed.subscribe()
    }

    /// Why the log is of no more use, once it is not.
    pub fn watch_failed(&self) -> watch::Receiver<Option<String>> {
        self.shared.failed.subscribe()
    }

    /// Changes whenever entries to send were asked for that have been cut.
    pub fn watch_missed(&self) -> watch::Receiver<u64> {
        self.shared.missed.subscribe()
    }

    /// Has whoever sends entries to members look anew at what these need.
    pub fn interrupt(&self) {
        self.shared.missed.send_if(|missed| {
            *missed += 1;
            true
        });
    }

    /// Declares the log to be of no more use.
    pub fn fail(&self, what: String) {
        self.shared.fail(what);
    }

    /// Has the log go on in segments with a salt. Earlier versions do not read these.
    pub fn use_salt(&self) {
        self.shared.salts.store(true, Ordering::Relaxed);
    }

    /// Why writing waits, while it does.
    pub fn stalled(&self) -> Option<String> {
        self.shared.lock().stalled.clone()
    }

    pub fn last(&self) -> Option<LogId> {
        self.shared.lock().state.last
    }

    /// The last entry that was cut.
    pub fn purged(&self) -> Option<LogId> {
        self.shared.lock().state.purged
    }

    /// What is on the disk: the newest vote, and the log's end. While the disk may still hold entries that
    /// another leader's replace, the end is not known, and 0.
    pub fn durable(&self) -> Mark {
        let mem = self.shared.lock();
        let end = match (mem.durable, mem.state.last) {
            // A leader writes each index once: up to there the disk's log is this one.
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

    /// Bytes of entries that are committed, since others have them, and not yet on this node's disk. They stay in
    /// memory until then.
    pub fn overdue_bytes(&self) -> u64 {
        let mem = self.shared.lock();
        let committed = mem.total_at(mem.state.committed.min(mem.state.last));
        committed.saturating_sub(mem.total_at(mem.durable))
    }

    /// Bytes of all segments.
    pub fn bytes(&self) -> u64 {
        self.shared
            .lock()
            .segments
            .values()
            .map(|segment| segment.len)
            .sum()
    }

    /// The highest index such that about `bytes` of durable log stand between it and `upto`.
    pub fn keep_behind(&self, upto: u64, bytes: u64) -> Option<u64> {
        self.shared.lock().index.keep_behind(upto, bytes)
    }

    /// Whether openraft hears of what is durable here together with other members' answers. Where a
    /// leader does not vote alone, nothing is committed without them, and whatever openraft hears has
    /// it work through all of its state. What has waited so far it hears now.
    pub fn tell_with_answers(&self, with_answers: bool) {
        self.tell_rest(|mem| {
            mem.tells_with_answers = with_answers;
            if !with_answers {
                mem.copied = None;
            }
        });
    }

    /// Another member has answered that it has the log up to `upto`. openraft is to hear of it next.
    pub fn on_copied(&self, upto: Option<u64>) {
        self.tell_rest(|mem| mem.copied = mem.copied.max(upto));
    }

    fn tell_rest(&self, note: impl FnOnce(&mut Mem)) {
        let untold = {
            let mut mem = self.shared.lock();
            note(&mut mem);
            mem.untold.take()
        };
        if let Some(done) = untold {
            done.io_completed(Ok(()));
        }
    }

    /// Waits until everything that was done to the log so far is durable.
    ///
    /// # Errors
    /// The log has failed, or is closed.
    pub async fn settle(&self) -> io::Result<()> {
        let (done, wait) = oneshot::channel();
        self.send(Command::Flush { done })?;
        wait.await
            .map_err(|_| io::Error::other("the log's writer is gone"))
    }

    /// Whether the log on the disk has this committed entry. Nothing there contradicts a snapshot
    /// that ends with it then.
    pub fn has_flushed(&self, committed: &LogId) -> bool {
        self.shared.lock().has_flushed(committed)
    }

    /// As [`LogStore::settle`], for whoever has a file that may be what fills the disk. If both
    /// waited for each other, neither would ever go on.
    ///
    /// # Errors
    /// As there, and if the log waits for room. The file has to go then.
    pub async fn settle_unless_full(&self) -> io::Result<()> {
        let mut settled = std::pin::pin!(self.settle());
        loop {
            if let Ok(settled) = timeout(FULL_PATIENCE, settled.as_mut()).await {
                return settled;
            }
            if let Some(why) = self.stalled() {
                let what = format!("the log waits for room: {why}");
                return Err(io::Error::new(io::ErrorKind::StorageFull, what));
            }
        }
    }

    /// Has the log begin behind the entry `covered`, the last one of the snapshot, if a crash has
    /// kept it from being cut there. To be called before openraft looks at it.
    ///
    /// openraft does so itself, unless the log ends with an entry of a later term than `covered`.
    /// Such an entry was never committed. openraft would keep that log, and could append nothing.
    ///
    /// # Errors
    /// The log has failed, or is closed.
    pub async fn begin_behind(&self, covered: LogId) -> io::Result<()> {
        let is_short = |last: LogId| last.index < covered.index && last > covered;
        if self.last().is_some_and(is_short) {
            self.clone().purge(covered).await?;
        }
        Ok(())
    }

    /// From now on the log does not wait for room on its disk. Where there is none it ends, as by a
    /// crash. Otherwise a node that leaves its shard could not give back the room that its log takes.
    pub fn wait_no_more(&self) {
        self.shared.ending.store(true, Ordering::Relaxed);
    }

    /// Ends the writer once it has written everything so far, or the disk is full; the log can be
    /// opened again then.
    pub async fn close(&self) {
        self.wait_no_more();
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

    fn send(&self, command: Command) -> io::Result<()> {
        self.commands
            .send(command)
            .map_err(|_| io::Error::other("the log's writer is gone"))
    }

    /// Entries `from..to` as far as the log has them, at most about `max_bytes` but at least one.
    ///
    /// # Errors
    /// The disk's, or damage, with file and offset.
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

    /// Where the entries are, as of one instant.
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
            // The index learns of a truncation when it is durable. Until then a run may go on with entries that
            // were replaced; what replaced them is in the cache, which holds everything that is not durable.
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
    /// All segments, the oldest first.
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
            mem.damage = Some((number, what));
        }
        // Wakes an idle writer. One that has ended appends nothing.
        let (done, _) = oneshot::channel();
        let _ = self.send(Command::Flush { done });
    }

    /// What is wrong with a segment that is still in use.
    pub fn damage(&self) -> Option<String> {
        let mem = self.shared.lock();
        mem.damage.as_ref().map(|(_, what)| what.clone())
    }

    /// The index up to which the log must be compacted to remove all damaged segments.
    pub fn damaged_upto(&self) -> Option<u64> {
        let mem = self.shared.lock();
        let (number, _) = mem.damage.as_ref()?;
        mem.index.last_up_to_segment(*number)
    }

    /// The leader that this node has voted for last, or heard of. It is on the disk.
    pub fn leader(&self) -> Option<LeaderId> {
        self.shared.lock().state.vote.map(|vote| vote.leader_id)
    }

    /// Whether this node is writing a vote, for itself or for another one, or has had it on the
    /// disk for less than `time`.
    pub fn has_just_voted(&self, time: Duration) -> bool {
        let mem = self.shared.lock();
        mem.voting.is_some() || mem.voted.is_some_and(|at| at.elapsed() < time)
    }

    /// Whether a vote has been on its way to the disk for so long.
    pub fn is_voting_for(&self, time: Duration) -> bool {
        let voting = self.shared.lock().voting;
        voting.is_some_and(|since| since.elapsed() >= time)
    }
}

/// The first index at which `entries` do not go on one by one from `next`.
pub fn gap_in(next: u64, entries: &[Entry]) -> Option<u64> {
    let mut at = next..;
    entries
        .iter()
        .map(|entry| entry.id.index)
        .find(|index| at.next() != Some(*index))
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(from) => *from,
        Bound::Excluded(from) => from.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(to) => to.saturating_add(1),
        Bound::Excluded(to) => *to,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<Types> for LogStore {
    /// Piece by piece, so that replaying a long log does not load it whole.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = bounds(&range);
        let store = self.clone();
        let pieces = stream::unfold((store, from), move |(store, at)| async move {
            if at >= to {
                return None;
            }
            let chunk = match store.read(at, to, READ_BYTES).await {
                Ok(chunk) => chunk,
                Err(e) => return Some((vec![Err(e)], (store, to))),
            };
            let next = chunk.last()?.id.index + 1;
            Some((chunk.into_iter().map(Ok).collect(), (store, next)))
        });
        Box::pin(futures_util::StreamExt::flat_map(pieces, stream::iter))
    }

    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<Entry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = bounds(&range);
        self.read(from, to, u64::MAX).await
    }

    /// Nothing when entry `start` is no longer there: openraft goes on to ask for a follower whose entries were cut
    /// while a snapshot is on its way to it, and would send what comes after the gap as if there were none.
    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        let is_committed = self.shared.committed().is_some_and(|id| id.index >= start);
        let entries = match self.read(start, end, READ_BYTES).await {
            // A snapshot is about to replace these entries, and the member will receive that.
            Err(error) if disk::is_unreadable(&error) && is_committed => {
                tokio::time::sleep(DAMAGE_RETRY).await;
                return Ok(Vec::new());
            }
            read => read?,
        };
        if entries.first().is_some_and(|entry| entry.id.index != start) {
            // openraft takes nothing for a heartbeat and asks again; the stream that wanted them must end
            // (`crate::net`) before it looks at what the member needs.
            self.interrupt();
            return Ok(Vec::new());
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.shared.lock().state.vote)
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let mem = self.shared.lock();
        Ok(LogState {
            last_purged_log_id: mem.state.purged,
            last_log_id: mem.state.last,
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    /// Returns when the vote is on the disk, and with it all that was appended before. openraft
    /// counts on both, and does nothing else meanwhile.
    ///
    /// It saves a vote once more when the node that got it has been elected. That is not waited
    /// for. Otherwise a new leader with a slow disk would be silent at first, and others would stand
    /// for election. A crash may undo it: for whom this node has voted is on the disk. After a start
    /// no node leads on, and promises to a leader are kept without the log.
    ///
    /// openraft appends nothing between the two. If it did, the entries would be waited for.
    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.check()?;
        let is_known = {
            let mut mem = self.shared.lock();
            let known = mem.state.vote.map(|known| known.leader_id);
            let is_known = known == Some(vote.leader_id) && mem.is_flushed();
            mem.voting = (!is_known).then(Instant::now);
            is_known
        };
        let (done, wait) = oneshot::channel();
        self.send(Command::Vote { vote: *vote, done })?;
        if !is_known {
            wait.await
                .map_err(|_| io::Error::other("the log's writer is gone"))??;
        }
        let mut mem = self.shared.lock();
        mem.state.vote = Some(*vote);
        if mem.voting.take().is_some() {
            mem.voted = Some(Instant::now());
        }
        Ok(())
    }

    /// Written with the next batch. It spares a restarted node some waiting, and says what may be
    /// taken back when the shard is rebuilt (`crate::rebuild`).
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.shared.lock().state.committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.shared.lock().state.committed_here())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.check()?;
        let entries: Vec<Entry> = entries.into_iter().collect();
        let (seq, last) = {
            let mut mem = self.shared.lock();
            let next = mem.state.last.map_or(0, |last| last.index + 1);
            if let Some(gap) = gap_in(next, &entries) {
                // Whatever asked for it, a log with a gap is none.
                return Err(io::Error::other(format!(
                    "entry {gap} cannot follow: the log ends before {next}"
                )));
            }
            let seq = mem.next_seq;
            mem.next_seq += 1;
            for entry in &entries {
                mem.push(seq, entry.clone());
            }
            self.shared.cached.store(mem.cached(), Ordering::Relaxed);
            (seq, mem.state.last)
        };
        self.shared.last.set(last.map(|id| id.index));
        self.send(Command::Append {
            entries,
            seq,
            done: callback,
        })
    }

    /// Not waited for: the record stands before those of whatever is appended next.
    async fn truncate_after(&mut self, after: Option<LogId>) -> Result<(), io::Error> {
        self.check()?;
        {
            let mut mem = self.shared.lock();
            while let Some(back) = mem.cache.back()
                && Some(back.entry.id.index) > after.map(|id| id.index)
            {
                mem.cache_bytes -= back.entry.bytes();
                mem.cache.pop_back();
            }
            mem.state.last = after;
            mem.truncations.push_back(after);
        }
        self.send(Command::Truncate { after })
    }

    /// Not waited for: entries that are still there after a crash do no harm.
    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        self.check()?;
        {
            let mut mem = self.shared.lock();
            while let Some(front) = mem.cache.front()
                && front.entry.id.index <= upto.index
            {
                mem.cache_bytes -= front.entry.bytes();
                mem.cache.pop_front();
            }
            if mem.state.purged >= Some(upto) {
                return Ok(());
            }
            mem.state.purged = Some(upto);
            if mem.state.last.is_none_or(|last| last.index <= upto.index) {
                mem.cache.clear();
                mem.cache_bytes = 0;
                mem.state.last = Some(upto);
            }
            self.shared.cached.store(mem.cached(), Ordering::Relaxed);
        }
        self.send(Command::Purge { upto })
    }
}
