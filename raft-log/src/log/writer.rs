//! The log's single writer. It batches all queued commands into one write and one sync, then
//! notifies the waiters in order.
//!
//! # Crash safety
//!
//! 1. The log on disk is append-only: votes, truncations and purges are records among the entries.
//!    The state is determined by the record sequence alone, and the records on disk after a crash
//!    are a prefix of those written (`recover` truncates a torn tail). The recovered state is
//!    therefore an earlier state of the log, and includes everything that was synced successfully.
//! 2. Votes and entries are written in the order in which openraft submitted them, so an entry of a
//!    term is durable only if the vote for that term is.
//! 3. A callback runs after its record has been synced. An append callback may be deferred, and is
//!    dropped if the callback of a later append supersedes it.
//! 4. A new segment is created durably (content first, then directory entry) after the last sync of
//!    its predecessor. The identity file is updated to name it before anything other than its head
//!    or a purge record is written to it. After a crash in between, the segment holds all or part
//!    of its head, and is kept or discarded accordingly. If neither the segment named in the
//!    identity file nor a later one exists, part of the log has been lost.
//! 5. A segment is removed only after a purge record covering all its entries is durable. The next
//!    segment's head repeats the rest of its state.
//! 6. After a failed sync, the state of everything written since the last successful sync is
//!    unknown. The writer stops permanently. On restart, recovery rewrites what it finds of the
//!    last batch.
//! 7. A full disk fails the write before any sync, so nothing in the batch has been acknowledged.
//!    The writer truncates the file to the start of the batch and retries the same bytes at the
//!    same offset until they fit. A shutdown during that time is equivalent to a crash. If the log
//!    is purged in the meantime, the purge record is written first, because the obsolete segments
//!    may be what fills the disk. The same applies when there is no space for a new segment. A
//!    partially created segment is durably removed before its predecessor is written to again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use openraft::storage::IOFlushed;
use tokio::sync::{mpsc, oneshot};

use super::format::{self, Record, Salt, SegmentHead, State};
use super::preallocation::Preallocation;
use super::recover::{self, Opened, Owner};
use super::store::Shared;
use super::watermark::{Watermark, WatermarkFile};
use crate::batch_sizes::varied;
use crate::disk::{self, Disk, DiskFile, is_full};
use crate::injected_bugs::injected;
use crate::raft::{Entry, LogId, Types, Vote};
use crate::rope::Rope;

/// No further commands are added to a batch once it reaches this size.
const BATCH_BYTES: usize = 1 << 20;
/// Retry interval for writes while the disk is full.
pub const FULL_RETRY: Duration = Duration::from_millis(200);

/// A request to the writer.
pub enum Command {
    /// Appends entries. `seq` is the append's sequence number in the cache.
    Append {
        entries: Vec<Entry>,
        seq: u64,
        done: IOFlushed<Types>,
    },
    Vote {
        vote: Vote,
        done: oneshot::Sender<std::io::Result<()>>,
    },
    Truncate {
        after: Option<LogId>,
    },
    Purge {
        upto: LogId,
    },
    /// Responds once all earlier commands are durable.
    Flush {
        done: oneshot::Sender<()>,
    },
    /// Creates the watermark file again, after it was deleted.
    RestoreWatermark,
    /// Rewrites and syncs the watermark file, to verify that the disk responds.
    Probe,
    /// Stops the writer, and responds once the log can be reopened.
    Close {
        done: oneshot::Sender<()>,
    },
}

enum Done {
    Append(IOFlushed<Types>),
    Vote(oneshot::Sender<std::io::Result<()>>),
    Flush(oneshot::Sender<()>),
}

impl Done {
    /// Reports a failed write to the waiter.
    fn fail(self, error: &std::io::Error) {
        let error = std::io::Error::new(error.kind(), error.to_string());
        match self {
            Done::Append(done) => done.io_completed(Err(error)),
            Done::Vote(done) => {
                let _ = done.send(Err(error));
            }
            // Dropping the sender signals the failure to the waiter.
            Done::Flush(_) => {}
        }
    }
}

/// An update to the entry index, applied once its record is durable.
enum Change {
    Entry { index: u64, start: u64, end: u64 },
    Truncate(Option<LogId>),
    Purge(LogId),
}

pub struct Writer {
    disk: Arc<dyn Disk>,
    owner: Owner,
    shared: Arc<Shared>,
    commands: mpsc::UnboundedReceiver<Command>,
    segment_bytes: u64,
    identity: super::identity::Identity,
    /// The log's state after the last encoded record.
    state: State,
    running: u32,
    /// The running checksum after the last record before `offset`.
    flushed_running: u32,
    number: u64,
    /// The salt of the current segment.
    salt: Salt,
    /// Offset of the next write. Everything before it is durable.
    offset: u64,
    /// End of the preallocated space in the segment file.
    reserved: u64,
    preallocation: Preallocation,
    watermark: WatermarkFile,
    closing: Option<oneshot::Sender<()>>,
    _lock: Box<dyn crate::disk::DiskLock>,
}

impl Writer {
    pub fn new(
        disk: Arc<dyn Disk>,
        owner: Owner,
        segment_bytes: u64,
        shared: Arc<Shared>,
        commands: mpsc::UnboundedReceiver<Command>,
        opened: Opened,
    ) -> Writer {
        let (number, offset, salt) = opened
            .segments
            .last_key_value()
            .map_or((0, 0, Salt::NONE), |(number, segment)| {
                (*number, segment.len, segment.salt)
            });
        Writer {
            disk,
            owner,
            shared,
            commands,
            segment_bytes,
            identity: opened.identity,
            state: opened.state,
            running: opened.running,
            flushed_running: opened.running,
            number,
            salt,
            offset,
            reserved: offset,
            preallocation: Preallocation::default(),
            watermark: WatermarkFile::default(),
            closing: None,
            _lock: opened.lock,
        }
    }

    /// Durably records the log's end in the `synced` file. Called when the log is opened.
    ///
    /// # Errors
    /// See [`WatermarkFile::write`].
    pub async fn begin(&mut self) -> std::io::Result<()> {
        self.write_watermark().await
    }

    /// Runs until all senders are gone or the disk fails.
    pub async fn run(mut self) {
        let error = loop {
            let Some(first) = self.commands.recv().await else {
                tracing::debug!(shard = %self.owner.shard, "log writer ends");
                return;
            };
            self.shared.activity.begin();
            let written = self.batch(first).await;
            self.shared.activity.end();
            if let Err(e) = written {
                break e;
            }
            if let Some(done) = self.closing.take() {
                if let Err(error) = self.watermark.sync().await {
                    tracing::debug!("failed to sync the log's watermark: {error}");
                }
                self.shared.fail("closed".into());
                drop(self);
                let _ = done.send(());
                return;
            }
            // A witness's logs share their threads.
            #[cfg(not(madsim))]
            if self.owner.role == crate::types::Role::Witness {
                tokio::task::yield_now().await;
            }
        };
        tracing::error!(shard = %self.owner.shard, "the log has failed and is stopping: {error}");
        self.shared.fail(error.to_string());
        // Release the lock first, because a caller that closes the log may reopen it immediately.
        let Writer {
            mut commands,
            _lock: lock,
            ..
        } = self;
        drop(lock);
        // Fail all queued commands, so that none is reported as flushed.
        commands.close();
        while let Some(command) = commands.recv().await {
            let refuse = || std::io::Error::new(error.kind(), error.to_string());
            match command {
                Command::Append { done, .. } => done.io_completed(Err(refuse())),
                Command::Vote { done, .. } => {
                    let _ = done.send(Err(refuse()));
                }
                Command::Truncate { .. } | Command::Purge { .. } | Command::RestoreWatermark => {}
                Command::Flush { .. } | Command::Probe | Command::Close { .. } => {}
            }
        }
    }

    async fn batch(&mut self, first: Command) -> std::io::Result<()> {
        let mut buf = Rope::default();
        let mut dones = Vec::new();
        let mut changes = Vec::new();
        let mut flushed_seq = None;
        let (mut restores_watermark, mut probes) = (false, false);
        // Read the commit id before draining the queue. A later value could refer to an entry that
        // is not in this batch.
        let committed = self.shared.committed();
        let mut next = Some(first);
        while let Some(command) = next {
            match command {
                Command::Append { entries, seq, done } => {
                    for entry in entries {
                        let (index, id) = (entry.id.index, entry.id);
                        let start = self.offset + buf.remaining() as u64;
                        self.put(&mut buf, &Record::Entry(entry));
                        let end = self.offset + buf.remaining() as u64;
                        changes.push(Change::Entry { index, start, end });
                        self.state.last = Some(id);
                    }
                    flushed_seq = Some(seq);
                    dones.push(Done::Append(done));
                }
                Command::Vote { vote, done } => {
                    if !injected("vote_not_persisted") {
                        self.put(&mut buf, &Record::Vote(vote));
                        self.state.vote = Some(vote);
                    }
                    dones.push(Done::Vote(done));
                }
                Command::Truncate { after } => {
                    self.put(&mut buf, &Record::Truncate(after));
                    self.state.last = after;
                    changes.push(Change::Truncate(after));
                }
                // This purge was already written early, while the disk was full.
                Command::Purge { upto } if self.state.purged >= Some(upto) => {}
                Command::Purge { upto } => {
                    self.put(&mut buf, &Record::Purge(upto));
                    self.state.purged = Some(upto);
                    if self.state.last.is_none_or(|last| last.index <= upto.index) {
                        self.state.last = Some(upto);
                    }
                    changes.push(Change::Purge(upto));
                }
                Command::Flush { done } => dones.push(Done::Flush(done)),
                Command::RestoreWatermark => restores_watermark = true,
                Command::Probe => probes = true,
                Command::Close { done } => {
                    self.closing = Some(done);
                    break;
                }
            }
            next = if buf.remaining() < varied(BATCH_BYTES, 1024) {
                self.commands.try_recv().ok()
            } else {
                None
            };
        }
        // If the batch did not drain the queue, the log may end with entries that a queued command
        // replaces. The commit id is then safe to record only if it is from the same leader as the
        // last entry, since a leader never replaces its own entries.
        let is_whole = buf.remaining() < varied(BATCH_BYTES, 1024);
        let last_leader = self.state.last.map(|last| last.leader_id);
        if let Some(id) = committed
            && self.state.committed != Some(id)
            && self.state.has(&id)
            && (is_whole || last_leader == Some(id.leader_id))
            && (buf.has_remaining() || !dones.is_empty())
        {
            self.put(&mut buf, &Record::Committed(id));
            self.state.committed = Some(id);
        }
        if restores_watermark {
            self.watermark = WatermarkFile::default();
        }
        let result = match buf.has_remaining() {
            false if probes => self.probe().await,
            false if restores_watermark => self.write_watermark().await,
            false => Ok(()),
            true => self.write(buf, &mut changes).await,
        };
        if let Err(e) = &result {
            // Record the failure before any waiter can query the flushed position.
            self.shared.fail(e.to_string());
            dones.into_iter().for_each(|done| done.fail(e));
            return result;
        }
        let (purged, before) = self.publish(changes, flushed_seq);
        for done in dones {
            match done {
                Done::Append(done) => self.shared.tell(done, before),
                Done::Vote(done) => {
                    let _ = done.send(Ok(()));
                }
                Done::Flush(done) => {
                    let _ = done.send(());
                }
            }
        }
        let damaged = self.shared.damaged_segment();
        // A damaged segment may have outlived its purge in a crash, so that no other purge is due.
        if purged || damaged.is_some() {
            self.remove_segments().await?;
        }
        let lacks_salt = self.salt == Salt::NONE && self.shared.salts();
        // Start a new segment early if the current one is damaged or still has the unsalted format.
        // A damaged segment can be deleted only after writing has moved on to the next one.
        let is_retired = lacks_salt || damaged == Some(self.number);
        if self.offset >= self.segment_bytes || is_retired && self.closing.is_none() {
            self.rotate().await?;
        }
        Ok(())
    }

    fn put(&mut self, buf: &mut Rope, record: &Record) {
        self.running = format::encode(buf, record, self.offset, self.running, self.salt);
    }

    /// Appends `buf` to the segment and syncs it. `changes` are the index updates for its records.
    async fn write(&mut self, buf: Rope, changes: &mut [Change]) -> std::io::Result<()> {
        let len = buf.remaining();
        let mut pieces = buf.into_pieces();
        let file = self.shared.segment_file(self.number)?;
        let end = self.offset + len as u64;
        let planned = Instant::now();
        if let Some(ahead) = self.preallocation.plan(len)
            && end > self.reserved
        {
            // If preallocation fails, the file grows with each write instead.
            self.reserved = (end + ahead).min(self.segment_bytes.max(end));
            let _ = file.reserve(self.reserved).await;
        }
        loop {
            self.shared.activity.begin();
            match file.write_pieces_at(self.offset, pieces.clone()).await {
                Ok(()) => break,
                Err(e) if is_full(&e) => {
                    // Release the unused space. A task that is about to free disk space may need
                    // some first.
                    if file.set_len(self.offset).await.is_ok() {
                        self.reserved = self.offset;
                    }
                    match self.write_purge_first(&*file, &pieces, changes).await? {
                        Some(behind) => pieces = vec![behind],
                        None => self.wait_for_space(e).await?,
                    }
                }
                Err(e) => return Err(e),
            }
        }
        self.shared.stall(None);
        if !injected("ack_before_fsync") {
            let began = Instant::now();
            file.sync().await?;
            let now = Instant::now();
            self.disk.pacer().on_sync(now, now - began, len as u64);
        }
        self.preallocation.on_synced(planned.elapsed());
        self.offset += len as u64;
        self.flushed_running = self.running;
        self.write_watermark().await
    }

    /// A full disk is no failure here, because the log itself may still have preallocated space.
    async fn probe(&mut self) -> std::io::Result<()> {
        self.write_watermark().await?;
        match self.watermark.sync().await {
            Err(e) if is_full(&e) => Ok(()),
            synced => synced,
        }
    }

    /// Records the log's durable end in the `synced` file. All records written so far must be
    /// durable.
    async fn write_watermark(&mut self) -> std::io::Result<()> {
        // Skip the write under the simulator's injected bug that omits the sync. Recovery would
        // otherwise report the lost writes as disk damage, and the simulator could not detect them
        // as data loss.
        if injected("ack_before_fsync") {
            return Ok(());
        }
        let watermark = Watermark {
            head: self.head(self.number, self.salt),
            offset: self.offset,
        };
        let (disk, dir) = (&*self.disk, &self.owner.dir);
        self.watermark.write(disk, dir, watermark).await
    }

    /// Returns a segment head with the log's state after its last record.
    fn head(&self, number: u64, salt: Salt) -> SegmentHead {
        SegmentHead {
            shard: self.owner.shard,
            node: self.owner.node,
            number,
            running: self.running,
            state: self.state.clone(),
            salt,
        }
    }

    /// Handles a full disk while writing `data`. If the log has been purged in the meantime, writes
    /// the purge record first and removes the obsolete segments. Returns `data` with its running
    /// checksums updated to follow that record, or `None` if no record was written.
    ///
    /// Without this, the log could wait forever for space that its own old segments occupy.
    async fn write_purge_first(
        &mut self,
        file: &dyn DiskFile,
        data: &[Bytes],
        changes: &mut [Change],
    ) -> std::io::Result<Option<Bytes>> {
        let Some(upto) = self.shared.pending_purge(self.number) else {
            return Ok(None);
        };
        let (record, before) = (Record::Purge(upto), self.flushed_running);
        let mut buf = BytesMut::new();
        let running = format::encode(&mut buf, &record, self.offset, before, self.salt);
        let len = buf.len() as u64;
        // Sync first, so that the remains of the failed write of `data` are durably gone. A torn
        // write of the purge record could otherwise expose them, and recovery would report damage.
        file.sync().await?;
        match file.write_at(self.offset, buf.freeze()).await {
            Err(e) if is_full(&e) => {
                // Part of the record may have been written.
                self.reserved = self.reserved.max(self.offset + len);
                return Ok(None);
            }
            written => written?,
        }
        file.sync().await?;
        self.offset += len;
        self.flushed_running = running;
        self.state.purged = self.state.purged.max(Some(upto));
        self.shared.note_purged(&upto);
        self.remove_segments().await?;
        for change in changes {
            if let Change::Entry { start, end, .. } = change {
                (*start, *end) = (*start + len, *end + len);
            }
        }
        let mut behind = data.concat();
        self.running = format::relink(&mut behind, running);
        Ok(Some(behind.into()))
    }

    /// Handles a full disk while creating the next segment or recording it in the identity file. If
    /// the log has been purged in the meantime, writes the purge record to the current segment and
    /// removes the obsolete segments. Otherwise waits briefly.
    ///
    /// # Errors
    /// Fails on a disk error, or as [`Writer::wait_for_space`] does.
    async fn purge_or_wait(&mut self, error: std::io::Error) -> std::io::Result<()> {
        if self.shared.pending_purge(self.number).is_none() {
            return self.wait_for_space(error).await;
        }
        // Only the last segment may be written to, so remove any partially created next segment.
        let next = recover::segment_path(&self.owner.dir, self.number + 1);
        let removed = match self.disk.remove(&next).await {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(e),
            _ => self.disk.sync_dir(&self.owner.dir).await,
        };
        match removed {
            Err(e) if is_full(&e) => return self.wait_for_space(e).await,
            removed => removed?,
        }
        let file = self.shared.segment_file(self.number)?;
        match self.write_purge_first(&*file, &[], &mut []).await? {
            Some(_) => Ok(()),
            None => self.wait_for_space(error).await,
        }
    }

    /// Reports the log as stalled on a full disk and sleeps for one retry interval.
    ///
    /// # Errors
    /// Returns `error` if the log is shutting down.
    async fn wait_for_space(&mut self, error: std::io::Error) -> std::io::Result<()> {
        self.shared.stall(Some(error.to_string()));
        pause(FULL_RETRY).await;
        match self.commands.is_closed() || self.shared.is_ending() {
            true => Err(error),
            false => Ok(()),
        }
    }

    /// Publishes a durable batch to the store. Returns whether segments may have become obsolete,
    /// and the previous last durable index.
    fn publish(&mut self, changes: Vec<Change>, flushed_seq: Option<u64>) -> (bool, Option<u64>) {
        let mut purged = false;
        let number = self.number;
        let (flushed, purge_point) = (self.state.last, self.state.purged);
        let len = self.offset;
        let before = self.shared.flushed(flushed_seq, flushed, |mem| {
            if let Some(segment) = mem.segments.get_mut(&number) {
                segment.len = len;
            }
            for change in changes {
                match change {
                    Change::Entry { index, start, end } => {
                        mem.index.push(index, number, start, end)
                    }
                    Change::Truncate(after) => {
                        mem.index.truncate_from(after.map_or(0, |id| id.index + 1));
                        mem.truncations.pop_front();
                        // A segment may be left with only purged entries.
                        if let Some(upto) = purge_point {
                            mem.index.purge_upto(upto.index);
                            purged = true;
                        }
                    }
                    Change::Purge(upto) => {
                        mem.index.purge_upto(upto.index);
                        purged = true;
                    }
                }
            }
        });
        (purged, before)
    }

    /// Removes the segments that no longer hold live entries, oldest first.
    async fn remove_segments(&mut self) -> std::io::Result<()> {
        let gone = self.shared.take_segments_before(self.number);
        let any = !gone.is_empty();
        for path in gone {
            self.shared.activity.begin();
            disk::remove_if_present(&*self.disk, &path).await?;
        }
        if any {
            match self.disk.sync_dir(&self.owner.dir).await {
                // Harmless: any segments that reappear after a crash are removed again.
                Err(e) if is_full(&e) => {
                    tracing::debug!("removed segments may reappear after a crash: {e}")
                }
                result => result?,
            }
        }
        Ok(())
    }

    /// Finishes the current segment and starts the next one.
    async fn rotate(&mut self) -> std::io::Result<()> {
        let (segment, running) = loop {
            self.shared.activity.begin();
            if self.reserved > self.offset {
                // Only the last segment may end with preallocated space.
                let file = self.shared.segment_file(self.number)?;
                file.set_len(self.offset).await?;
                file.sync().await?;
                self.reserved = self.offset;
            }
            let salt = match self.salt {
                Salt::NONE if !self.shared.salts() => Salt::NONE,
                _ => Salt::draw(),
            };
            let head = self.head(self.number + 1, salt);
            self.shared.activity.begin();
            match recover::create_segment(&*self.disk, &self.owner.dir, &head).await {
                Ok(created) => break created,
                Err(e) if is_full(&e) => self.purge_or_wait(e).await?,
                Err(e) => return Err(e),
            }
        };
        self.number += 1;
        (self.running, self.flushed_running) = (running, running);
        self.salt = segment.salt;
        self.offset = segment.len;
        self.reserved = segment.len;
        self.shared.add_segment(self.number, segment);
        self.identity.segment = self.number;
        loop {
            self.shared.activity.begin();
            match recover::write_identity(&*self.disk, &self.owner.dir, &self.identity).await {
                Ok(()) => break,
                Err(e) if is_full(&e) => self.purge_or_wait(e).await?,
                Err(e) => return Err(e),
            }
        }
        self.shared.stall(None);
        // The previous segment may have been purged entirely while there was no space for this one.
        self.remove_segments().await
    }
}

/// Blocks the writer's thread for `time`.
#[cfg(not(madsim))]
async fn pause(time: Duration) {
    std::thread::sleep(time);
    // The operation that frees space may be waiting for this thread.
    tokio::task::yield_now().await;
}

/// Sleeps in simulated time.
#[cfg(madsim)]
async fn pause(time: Duration) {
    madsim::time::sleep(time).await;
}

/// Starts the writer. A data node's only log has a dedicated thread. A witness has many logs, which
/// occupy a thread only while they write.
///
/// # Errors
/// Fails if the thread cannot be spawned.
#[cfg(not(madsim))]
pub fn spawn(writer: Writer) -> std::io::Result<()> {
    if writer.owner.role == crate::types::Role::Witness {
        return disk::threads::POOL.spawn(Box::pin(writer.run()));
    }
    let name = format!("log-{}", &writer.owner.shard.to_string()[..8]);
    std::thread::Builder::new()
        .name(name)
        .spawn(move || crate::background::block_on(writer.run()))?;
    Ok(())
}

/// Starts the writer as a simulator task.
///
/// # Errors
/// Never fails.
#[cfg(madsim)]
pub fn spawn(writer: Writer) -> std::io::Result<()> {
    madsim::task::spawn(writer.run());
    Ok(())
}
