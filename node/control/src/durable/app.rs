//! The log's view of the shard's state: it lives in the executor, and this hands entries and snapshots over.

use super::exec::payload_bytes;
use super::journal::GroupCell;
use super::load::{self, OPEN_RETRY};
use super::news::News;
use super::snapshot::SnapshotStep;
use holdfast_engine::{ApplyState, Engine};
use holdfast_executor::executor::Executor;
use holdfast_executor::requests::{
    AbortShardSnapshot, ApplyAfterScript, ApplyEntries, Applying, Ask, BeginShardSnapshot,
    DropState, HashWith, InstallState, NewEngine, StepShardSnapshot,
};
use holdfast_executor::seam::{ExecutorGone, ExecutorHandle};
use holdfast_ids::{MemberId, ShardId};
use holdfast_raft_log::disk::{Disk, is_full};
use holdfast_raft_log::{
    App, Committed, EntryId, ReadError, SnapshotInfo, SnapshotTask, SnapshotWriter, StartError,
    Written,
};
use holdfast_shard::apply;
use holdfast_shard::apply::Effect;
use holdfast_shard::entry::Level;
use holdfast_shard::replica::Replica;
use holdfast_slot_migration::ShardSlots;
use std::borrow::Cow;
use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{MutexGuard, Notify, oneshot};
use tracing::{error, info, warn};

/// Effects that are applied in one go: other tasks of the executor wait that long.
const APPLY_BYTES: usize = 256 * 1024;
/// How long a snapshot that waits sleeps before it is looked at again.
const SETTLE_POLL: Duration = Duration::from_millis(2);

/// What the executor has made of a batch: `None` if it is in another shard by now.
type Outcome = Option<Applying>;

/// What the executor was left alone with.
#[derive(Default)]
pub enum LeftAlone {
    /// Nothing: all that was handed over is part of the state.
    #[default]
    Nothing,
    /// A batch, whose outcome comes here. Mostly it is that the entries were applied. If the
    /// control thread waited for that, it would be woken up once more for each entry.
    Batch(oneshot::Receiver<Outcome>),
    /// An entry was not applied, for this reason. Nothing may be applied behind it.
    Failed(Cow<'static, str>),
}

/// Entries of another leader that are on their way to the executor. What is committed before it
/// takes them goes with them.
///
/// An executor takes what it is handed once in each turn. While it is busy its turns may be much
/// longer than those of the leader, which makes an entry with each of its own. With one commit at
/// a time this node would fall behind without end. Once it was elected, nobody would serve until
/// it had caught up.
#[derive(Clone, Default)]
pub struct Coming(Arc<Mutex<Option<Batch>>>);

struct Batch {
    entries: VecDeque<Committed>,
    bytes: usize,
}

impl Coming {
    fn begin(&self, entries: VecDeque<Committed>) {
        let bytes = entries.iter().map(payload_bytes).sum();
        let batch = Some(Batch { entries, bytes });
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = batch;
    }

    /// Has these entries go along. Gives them back if nothing is on its way, or too much.
    fn join(&self, entries: Vec<Committed>) -> Result<(), Vec<Committed>> {
        let more: usize = entries.iter().map(payload_bytes).sum();
        let mut coming = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match &mut *coming {
            Some(batch) if batch.bytes + more <= APPLY_BYTES => {
                batch.entries.extend(entries);
                batch.bytes += more;
                Ok(())
            }
            _ => Err(entries),
        }
    }

    /// They have arrived: nothing goes along any more.
    fn take(&self) -> VecDeque<Committed> {
        let coming = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        coming.map(|batch| batch.entries).unwrap_or_default()
    }
}

/// What the shard's state is made of, shared by the log and whoever rebuilds it.
#[derive(Clone)]
pub struct Shard {
    pub me: MemberId,
    pub shard: ShardId,
    /// Where the state lives.
    pub executor: ExecutorHandle,
    pub disk: Arc<dyn Disk>,
    pub group: GroupCell,
    /// Unix time in milliseconds.
    pub now_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Entries whose effects are left out, as an operator has decided.
    pub skipped: Arc<BTreeSet<u64>>,
    /// The newest format level that this node reads.
    pub knows: Level,
    /// What the control loop hears of. Telling it never waits.
    pub news: News,
    /// Whoever applies or replaces the state holds this, across all steps of doing so: see
    /// [`Shard::take_turn`].
    pub turn: Arc<tokio::sync::Mutex<LeftAlone>>,
    /// The executor was left alone with a batch, and somebody has to hear of the outcome:
    /// [`Shard::settle`].
    pub surprise: Arc<Notify>,
    /// The batch that the executor was left alone with, until it takes it.
    pub coming: Coming,
}

fn elsewhere() -> io::Error {
    io::Error::other("this node has gone to another shard")
}

fn gone(_: ExecutorGone) -> io::Error {
    io::Error::other("the executor has ended")
}

impl Shard {
    /// Has the executor do something with this shard's state. This node may have gone to another shard meanwhile, while a
    /// snapshot of the old one was loaded: nothing is done then.
    ///
    /// # Errors
    /// That is so, or the executor has ended.
    pub async fn run<T, A: Ask<Answer = Option<T>>>(
        &self,
        ask: impl FnOnce(GroupCell) -> A,
    ) -> io::Result<T> {
        let done = self.executor.run(ask(self.group.clone())).await;
        done.map_err(gone)?.ok_or_else(elsewhere)
    }

    /// As [`Shard::run`], for what may be done beside a script that runs for long.
    ///
    /// # Errors
    /// As there.
    pub async fn run_now<T, A: Ask<Answer = Option<T>>>(
        &self,
        ask: impl FnOnce(GroupCell) -> A,
    ) -> io::Result<T> {
        let done = self.executor.run_now(ask(self.group.clone())).await;
        done.map_err(gone)?.ok_or_else(elsewhere)
    }

    /// Returns what a function finds in this shard's state.
    ///
    /// # Errors
    /// As with [`Shard::run`].
    pub async fn read<T: Send + 'static>(
        &self,
        f: impl FnOnce(&Executor) -> T + Send + 'static,
    ) -> io::Result<T> {
        let group = self.group.clone();
        let read = move |executor: &Executor| {
            let is_ours = executor.is_of_group(&group);
            is_ours.then(|| f(executor))
        };
        self.executor
            .read(read)
            .await
            .map_err(gone)?
            .ok_or_else(elsewhere)
    }

    /// Returns when nobody else applies or replaces the state, and everything that was handed over
    /// before is part of it.
    async fn take_turn(&self) -> io::Result<MutexGuard<'_, LeftAlone>> {
        let mut turn = self.turn.lock().await;
        // That is so if whoever sees to a batch is stopped on the way.
        let unknown = LeftAlone::Failed("it is not known what became of an entry".into());
        let before = std::mem::replace(&mut *turn, unknown);
        let why = match before {
            LeftAlone::Nothing => None,
            LeftAlone::Batch(outcome) => {
                let settled = async {
                    let rest = self.conclude(outcome).await?;
                    self.apply_all(rest).await
                };
                settled.await.err().map(|error| error.to_string().into())
            }
            LeftAlone::Failed(why) => Some(why),
        };
        if let Some(why) = why {
            *turn = LeftAlone::Failed(why.clone());
            return Err(io::Error::other(why));
        }
        *turn = LeftAlone::Nothing;
        Ok(turn)
    }

    /// Draws the consequences of what the executor was left alone with.
    ///
    /// # Errors
    /// Those of applying entries: the node must stop.
    pub async fn settle(&self) -> io::Result<()> {
        self.take_turn().await.map(drop)
    }

    /// Hands a batch to the executor, which applies it before it does anything that it is told
    /// later.
    async fn hand_over(
        &self,
        batch: VecDeque<Committed>,
        alone: bool,
    ) -> io::Result<oneshot::Receiver<Outcome>> {
        let coming = self.coming.clone();
        // Otherwise others may come behind it first.
        let batch = match alone && self.are_of_others(&batch) {
            true => {
                coming.begin(batch);
                None
            }
            false => Some(batch),
        };
        let entries = Box::new(move || batch.unwrap_or_else(|| coming.take()));
        let surprise = alone.then(|| self.surprise.clone());
        let apply = ApplyEntries(self.group.clone(), entries, surprise);
        self.executor.begin_now(apply).await.map_err(gone)
    }

    /// Whether another leader has proposed all of these. This node's own need not wait for a script,
    /// and go by themselves.
    fn are_of_others<'a>(&self, entries: impl IntoIterator<Item = &'a Committed>) -> bool {
        let mut entries = entries.into_iter();
        entries.all(|entry| entry.leader != self.me && entry.payload.is_some())
    }

    /// Waits until a batch is applied, and draws the consequences. Returns what is left to be
    /// applied behind a rebuild.
    async fn conclude(
        &self,
        outcome: oneshot::Receiver<Outcome>,
    ) -> io::Result<VecDeque<Committed>> {
        let outcome = outcome.await.map_err(|_| gone(ExecutorGone))?;
        let done = match outcome.ok_or_else(elsewhere)? {
            Ok(done) => done,
            Err(batch) => self.run(|group| ApplyAfterScript(group, batch)).await?,
        };
        if let Some(fault) = done.fault {
            error!("{fault}");
            return Err(io::Error::other(fault.to_string()));
        }
        done.records
            .iter()
            .for_each(|record| self.news.record(record));
        let mut rest = done.rest;
        if let Some(first) = rest.front() {
            let next = self.rebuild_before(first.index).await?;
            rest.retain(|entry| entry.index >= next);
        }
        Ok(rest)
    }

    async fn apply_all(&self, mut entries: VecDeque<Committed>) -> io::Result<()> {
        while !entries.is_empty() {
            let mut batch = VecDeque::new();
            let mut bytes = 0;
            while bytes < APPLY_BYTES
                && let Some(entry) = entries.pop_front()
            {
                bytes += payload_bytes(&entry);
                batch.push_back(entry);
            }
            let outcome = self.hand_over(batch, false).await?;
            let rest = self.conclude(outcome).await?;
            if !rest.is_empty() {
                entries = rest.into_iter().chain(entries).collect();
            }
        }
        Ok(())
    }

    /// Rebuilds the state from the newest snapshot and all entries below `end`, which were given to this node as
    /// committed. The caller holds `turn`.
    ///
    /// Returns the index of the next entry to apply. It is above `end` if a leader's snapshot has come
    /// meanwhile that covers more: the log takes it in while the executor is left alone with a batch.
    async fn rebuild_before(&self, end: u64) -> io::Result<u64> {
        info!(
            "rebuilding the keyspace: this node lost its leadership with writes that were never committed"
        );
        let group = self
            .group
            .get()
            .cloned()
            .ok_or_else(|| io::Error::other("no group"))?;
        let empty = Box::new(self.empty_engine().await?);
        let old = self.run(|group| DropState(group, empty)).await?;
        drop_elsewhere(Some(old));
        'snapshot: loop {
            let snapshot = group.latest_snapshot();
            let (mut engine, mut replica) = match &snapshot {
                Some(info) => self.load(info).await?,
                None => (
                    self.empty_engine().await?,
                    Replica::new(self.me, ShardSlots::new(self.shard)),
                ),
            };
            replica = replica.skipping(self.skipped.clone()).knowing(self.knows);
            let mut next = snapshot.map_or(0, |info| info.last.index + 1);
            while next < end {
                let entries = match group.read_committed(next, end, APPLY_BYTES as u64).await {
                    Ok(entries) => entries,
                    // A newer snapshot has been made meanwhile.
                    Err(ReadError::Purged { .. }) => continue 'snapshot,
                    Err(e) => return Err(io::Error::other(e.to_string())),
                };
                for entry in &entries {
                    let mut state = ApplyState::default();
                    let now_ms = (self.now_ms)();
                    match apply::apply(&mut engine, &mut replica, entry, now_ms, &mut state) {
                        // Records that an earlier life applied were told of then.
                        Ok(Effect::Nothing | Effect::Record(_)) => {}
                        Ok(effect) => {
                            return Err(io::Error::other(format!("{effect:?} while rebuilding")));
                        }
                        Err(fault) => return Err(io::Error::other(fault.to_string())),
                    }
                    next = entry.index + 1;
                }
                if entries.is_empty() {
                    return Err(io::Error::other(format!("log entry {next} is missing")));
                }
                tokio::task::yield_now().await;
            }
            self.install(engine, replica).await?;
            info!(
                "rebuilt the keyspace up to log entry {}",
                next.saturating_sub(1)
            );
            return Ok(next);
        }
    }

    /// Rebuilds the state up to the last entry applied: for a leadership that begins on memory that is not to be trusted.
    ///
    /// # Errors
    /// Disk and log errors.
    pub async fn rebuild(&self) -> io::Result<()> {
        let _turn = self.take_turn().await?;
        let look = |executor: &Executor| {
            let last = executor.quorum().and_then(|j| j.replica().last_applied());
            (executor.core.shard.journal.is_trusted(), last)
        };
        let (is_trusted, last) = self.read(look).await?;
        if is_trusted {
            // A later leader's entry has had it rebuilt meanwhile.
            return Ok(());
        }
        self.rebuild_before(last.map_or(0, |last: EntryId| last.index + 1))
            .await?;
        Ok(())
    }

    /// An empty engine for what is about to be loaded.
    async fn empty_engine(&self) -> io::Result<Engine> {
        self.run_now(NewEngine).await
    }

    async fn load(&self, info: &SnapshotInfo) -> io::Result<(Engine, Replica)> {
        let (engine, now_ms) = (self.empty_engine().await?, (self.now_ms)());
        let (disk, me, shard) = (&*self.disk, self.me, self.shard);
        load::load(disk, info, me, shard, self.knows, engine, now_ms).await
    }

    async fn install(&self, engine: Engine, replica: Replica) -> io::Result<()> {
        let (engine, replica) = (Box::new(engine), Box::new(replica));
        let old = self
            .run(|group| InstallState(group, engine, replica))
            .await?;
        drop_elsewhere(old);
        self.news.replaced();
        Ok(())
    }

    async fn write_snapshot(self, path: PathBuf) -> io::Result<Written> {
        let result = self.write_snapshot_inner(path).await;
        if result.is_err() {
            let _ = self.run(AbortShardSnapshot).await;
        }
        result
    }

    async fn write_snapshot_inner(&self, path: PathBuf) -> io::Result<Written> {
        let mut file = SnapshotWriter::create(&*self.disk, &path).await?;
        loop {
            let step = self.run(StepShardSnapshot).await?;
            match step {
                // There may be millions of such keys.
                SnapshotStep::Bytes(bytes) if bytes.is_empty() => {}
                SnapshotStep::Bytes(bytes) => file.append(bytes.into()).await?,
                SnapshotStep::Waits => tokio::time::sleep(SETTLE_POLL).await,
                SnapshotStep::Done(bytes, last) => {
                    file.append(bytes.into()).await?;
                    return file.finish(last).await;
                }
                SnapshotStep::Aborted => {
                    return Err(io::Error::other("the snapshot's state was replaced"));
                }
            }
        }
    }
}

/// A large engine takes long to drop: on a thread of its own, where there are threads.
pub(crate) fn drop_elsewhere(engine: Option<Engine>) {
    // If there is no thread to be had, it is dropped here.
    #[cfg(not(madsim))]
    let _ = std::thread::Builder::new().spawn(move || drop(engine));
    #[cfg(madsim)]
    drop(engine);
}

/// The [`App`] of a data node.
pub struct ShardApp {
    shard: Shard,
    /// Where the log is, until this node hashes keys as the other members do.
    dir: Option<PathBuf>,
}

impl ShardApp {
    pub fn new(shard: Shard, dir: PathBuf) -> ShardApp {
        let dir = Some(dir);
        ShardApp { shard, dir }
    }

    /// Has this node hash keys as the other members do. A node that joins learns how just before the
    /// first entry comes.
    async fn hash_alike(&mut self) -> io::Result<()> {
        let Some(dir) = self.dir.take() else {
            return Ok(());
        };
        let secret = loop {
            match holdfast_raft_log::hash_secret(&*self.shard.disk, &dir, self.shard.shard).await {
                // As a snapshot that cannot be opened.
                Err(StartError::Disk(error)) if is_full(&error) => {
                    warn!("The shard's secret waits to be read: {error}");
                    tokio::time::sleep(OPEN_RETRY).await;
                }
                read => break read.map_err(io::Error::other)?,
            }
        };
        if let Some(secret) = secret {
            let _turn = self.shard.take_turn().await?;
            self.shard.run(|group| HashWith(group, secret)).await?;
        }
        Ok(())
    }
}

impl App for ShardApp {
    async fn apply(&mut self, mut entries: Vec<Committed>) -> io::Result<()> {
        self.hash_alike().await?;
        if self.shard.are_of_others(&entries) {
            entries = match self.shard.coming.join(entries) {
                Ok(()) => return Ok(()),
                Err(entries) => entries,
            };
        }
        let mut turn = self.shard.take_turn().await?;
        // An entry of the group's own may open a leadership, for which everything before must be part
        // of the state.
        let is_proposal = |entry: &Committed| entry.payload.is_some();
        let bytes: usize = entries.iter().map(payload_bytes).sum();
        if bytes <= APPLY_BYTES && entries.iter().all(is_proposal) {
            *turn = LeftAlone::Batch(self.shard.hand_over(entries.into(), true).await?);
            return Ok(());
        }
        self.shard.apply_all(entries.into()).await
    }

    async fn begin_snapshot(&mut self, path: PathBuf) -> io::Result<SnapshotTask> {
        let begun = self.shard.run(BeginShardSnapshot).await?;
        begun.ok_or_else(|| io::Error::other("nothing new to snapshot, or one is under way"))?;
        Ok(Box::pin(self.shard.clone().write_snapshot(path)))
    }

    async fn install_snapshot(&mut self, snapshot: SnapshotInfo) -> io::Result<()> {
        self.hash_alike().await?;
        let _turn = self.shard.take_turn().await?;
        let (engine, replica) = self.shard.load(&snapshot).await?;
        info!(
            "installing a snapshot of {} bytes, up to log entry {}",
            snapshot.len, snapshot.last.index
        );
        self.shard.install(engine, replica).await
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;
    use crate::durable::exec::AppliedBatch;
    use bytes::Bytes;
    use holdfast_executor::seam::{ToExecutor, Wake, executor_queue};
    use holdfast_raft_log::disk::MemDisk;

    const ME: MemberId = MemberId([1; 20]);

    fn shard_of(executor: ExecutorHandle) -> Shard {
        Shard {
            me: ME,
            shard: ShardId([2; 20]),
            executor,
            disk: Arc::new(MemDisk::new()),
            group: GroupCell::default(),
            now_ms: Arc::new(|| 0),
            skipped: Arc::default(),
            knows: Level::NEWEST,
            news: News::default(),
            turn: Arc::default(),
            surprise: Arc::default(),
            coming: Coming::default(),
        }
    }

    /// Its turns may be longer than the leader's, which makes an entry with each.
    #[tokio::test]
    async fn what_is_committed_while_the_executor_is_busy_reaches_it_at_once() {
        let (executor, mut inbox) = executor_queue(Wake::Channel);
        let mut app = ShardApp::new(shard_of(executor), PathBuf::new());
        let entry = |index, leader, len| Committed {
            index,
            term: 1,
            leader,
            payload: Some(Bytes::from(vec![0; len])),
        };
        let other = MemberId([3; 20]);
        let soon = Duration::from_secs(10);
        for index in 0..3 {
            let applied = app.apply(vec![entry(index, other, 9)]);
            let applied = tokio::time::timeout(soon, applied).await;
            assert!(matches!(applied, Ok(Ok(()))), "{applied:?}");
        }
        assert!(matches!(inbox.try_next(), Some(ToExecutor::Request { .. })));
        assert!(inbox.try_next().is_none(), "it is woken once");
        // What would keep it for long waits, and so does what is not for it alone.
        let blank = Committed {
            payload: None,
            ..entry(3, other, 0)
        };
        for last in [entry(3, other, APPLY_BYTES), entry(3, ME, 9), blank] {
            let joins =
                app.shard.are_of_others([&last]) && app.shard.coming.join(vec![last]).is_ok();
            assert!(!joins);
        }
        let coming = app.shard.coming.take();
        assert!(coming.iter().map(|entry| entry.index).eq(0..3));
        assert!(app.shard.coming.join(vec![entry(3, other, 9)]).is_err());
    }

    /// Several tasks may meet the fault, and the first to say so ends the process: its last words
    /// name the entry.
    #[tokio::test]
    async fn all_who_come_behind_a_fault_hear_what_it_was() {
        let (executor, _inbox) = executor_queue(Wake::Channel);
        let shard = shard_of(executor);
        let fault = apply::Fault::Effects {
            index: 7,
            error: "no such command".into(),
        };
        let done = AppliedBatch {
            fault: Some(fault),
            ..AppliedBatch::default()
        };
        let (tell, outcome) = oneshot::channel();
        assert!(tell.send(Some(Ok(done))).is_ok());
        *shard.turn.lock().await = LeftAlone::Batch(outcome);
        for _ in 0..2 {
            let error = shard.settle().await.expect_err("it cannot be applied");
            assert!(error.to_string().contains("log entry 7"), "{error}");
        }
    }
}
