//! The one writer of a log: takes everything that waits, writes it with one call, syncs once, and
//! tells all who waited, in order.
//!
//! # Why no crash loses or invents anything
//!
//! 1. The log on disk only grows: votes, truncations and purges are records among the entries. What a
//!    sequence of records means depends on nothing else, and the records on disk after a crash are
//!    a prefix of those written (`recover` cuts a torn tail). So the state after a crash is one that
//!    the log was in, and contains everything whose sync succeeded.
//! 2. Votes and entries are written in the order in which openraft submitted them, so an entry of a
//!    term is durable only if the vote for it is.
//! 3. A callback runs after the sync of its record. One for entries may wait, and be dropped when that
//!    of later entries runs, which says as much.
//! 4. A new segment is created (content, then name, durably) after the last sync of the one before,
//!    and the identity file names it before anything is written to it beyond its head, but for
//!    where the log was cut. If the crash comes in between, the segment holds its head or part of it,
//!    and is taken or dropped. If neither the segment that the identity names nor a later one is
//!    there, part of the log is lost.
//! 5. A segment is removed after a purge record for all its entries is durable. The head of the
//!    next one repeats everything else that it said.
//! 6. After a failed sync nothing is known about what was written since the last good one. The writer
//!    stops for good; only a restart goes on, which writes what it finds of the last batch again.
//! 7. A full disk fails the write, before any sync. The same bytes are written to the same place until
//!    there is room; nothing of it was acknowledged. In between the file is cut there. If the log is
//!    to end meanwhile, it ends as by a crash. If it was cut at its front meanwhile, the record of that
//!    is written first: the segments that can go may be what fills the disk. The same holds where
//!    there is no room for a new segment. What there is of that is removed, durably, before the one
//!    that was to end is written to once more.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use openraft::storage::IOFlushed;
use tokio::sync::{mpsc, oneshot};

use super::format::{self, Record, Salt, SegmentHead, State};
use super::recover::{self, Opened, Owner};
use super::store::Shared;
use super::watermark::{Watermark, WatermarkFile};
use crate::disk::{self, Disk, DiskFile, is_full};
use crate::planted::planted;
use crate::raft::{Entry, LogId, Types, Vote};

/// No more than this is written with one sync, if it comes in more than one piece.
const BATCH_BYTES: usize = 1 << 20;
/// Room for a short entry and what is written with it.
const FIRST_BYTES: usize = 1 << 10;
/// Room is made in the file in pieces of this size. A sync is cheaper where the file has its
/// blocks already, and the one that makes room takes longer.
const RESERVE_BYTES: u64 = 512 << 10;
/// No room is made ahead for a longer batch: its bytes would go to the disk twice, which costs
/// more than it saves.
const RESERVED_FOR_MAX: usize = 128 << 10;
/// How often a write is tried again while the disk is full.
pub const FULL_RETRY: Duration = Duration::from_millis(200);

/// What the writer is asked to do.
pub enum Command {
    /// Entries, and the number of their place in the cache.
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
    /// Answers when everything before it is durable.
    Flush {
        done: oneshot::Sender<()>,
    },
    /// Ends the writer, and answers when the log may be opened again.
    Close {
        done: oneshot::Sender<()>,
    },
}

enum Done {
    Append(IOFlushed<Types>),
    Vote(oneshot::Sender<std::io::Result<()>>),
    Flush(oneshot::Sender<()>),
}

/// Changes of the map of entries, to be made once they are durable.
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
    /// As of the last record written.
    state: State,
    running: u32,
    /// The same as of the last record before `offset`.
    flushed_running: u32,
    number: u64,
    /// Of the records in this segment.
    salt: Salt,
    /// Where the next record goes; everything before it is durable.
    offset: u64,
    /// Up to here there is room in the segment's file.
    reserved: u64,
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
            watermark: WatermarkFile::default(),
            closing: None,
            _lock: opened.lock,
        }
    }

    /// Records durably how far the log reaches when it is opened.
    pub async fn begin(&mut self) {
        self.write_watermark().await;
        self.watermark.sync().await;
    }

    /// Runs until all senders are gone or the disk fails.
    pub async fn run(mut self) {
        let error = loop {
            let Some(first) = self.commands.recv().await else {
                tracing::debug!(shard = %self.owner.shard, "log writer ends");
                return;
            };
            if let Err(e) = self.batch(first).await {
                break e;
            }
            if let Some(done) = self.closing.take() {
                self.watermark.sync().await;
                self.shared.fail("closed".into());
                drop(self);
                let _ = done.send(());
                return;
            }
        };
        tracing::error!(shard = %self.owner.shard, "the log has failed and stops: {error}");
        self.shared.fail(error.to_string());
        // Whoever closes the log may open it again at once.
        let Writer {
            mut commands,
            _lock: lock,
            ..
        } = self;
        drop(lock);
        // Nobody is told that something was flushed; everybody is told that it was not.
        commands.close();
        while let Some(command) = commands.recv().await {
            let refuse = || std::io::Error::new(error.kind(), error.to_string());
            match command {
                Command::Append { done, .. } => done.io_completed(Err(refuse())),
                Command::Vote { done, .. } => {
                    let _ = done.send(Err(refuse()));
                }
                Command::Truncate { .. } | Command::Purge { .. } => {}
                Command::Flush { .. } | Command::Close { .. } => {}
            }
        }
    }

    async fn batch(&mut self, first: Command) -> std::io::Result<()> {
        let mut buf = BytesMut::with_capacity(FIRST_BYTES);
        let mut dones = Vec::new();
        let mut changes = Vec::new();
        let mut flushed_seq = None;
        // Of what has come by now: a later one may name an entry that is yet to be written.
        let committed = self.shared.committed();
        let mut next = Some(first);
        while let Some(command) = next {
            match command {
                Command::Append { entries, seq, done } => {
                    for entry in entries {
                        let (index, id) = (entry.id.index, entry.id);
                        let start = self.offset + buf.len() as u64;
                        self.put(&mut buf, &Record::Entry(entry));
                        let end = self.offset + buf.len() as u64;
                        changes.push(Change::Entry { index, start, end });
                        self.state.last = Some(id);
                    }
                    flushed_seq = Some(seq);
                    dones.push(Done::Append(done));
                }
                Command::Vote { vote, done } => {
                    if !planted("vote_not_persisted") {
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
                // It was written while there was no room for what came before.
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
                Command::Close { done } => {
                    self.closing = Some(done);
                    break;
                }
            }
            next = if buf.len() < BATCH_BYTES {
                self.commands.try_recv().ok()
            } else {
                None
            };
        }
        // If not all of that is taken in yet, this log may end with entries that are about to be
        // replaced. Those of one leader never replace each other.
        let is_whole = buf.len() < BATCH_BYTES;
        let last_leader = self.state.last.map(|last| last.leader_id);
        if let Some(id) = committed
            && self.state.committed != Some(id)
            && self.state.has(&id)
            && (is_whole || last_leader == Some(id.leader_id))
            && !(buf.is_empty() && dones.is_empty())
        {
            self.put(&mut buf, &Record::Committed(id));
            self.state.committed = Some(id);
        }
        let result = if buf.is_empty() {
            Ok(())
        } else {
            self.write(buf, &mut changes).await
        };
        if let Err(e) = &result {
            let refuse = || std::io::Error::new(e.kind(), e.to_string());
            // The error must be known before anybody can ask what is flushed.
            self.shared.fail(e.to_string());
            for done in dones {
                match done {
                    Done::Append(done) => done.io_completed(Err(refuse())),
                    Done::Vote(done) => {
                        let _ = done.send(Err(refuse()));
                    }
                    // Whoever waits learns of it as this is dropped.
                    Done::Flush(_) => {}
                }
            }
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
        if purged {
            self.remove_segments().await?;
        }
        let lacks_salt = self.salt == Salt::NONE && self.shared.salts();
        // A damaged segment can be removed only once it has a successor.
        let is_retired = lacks_salt || self.shared.is_damaged(self.number);
        if self.offset >= self.segment_bytes || is_retired && self.closing.is_none() {
            self.rotate().await?;
        }
        Ok(())
    }

    fn put(&mut self, buf: &mut BytesMut, record: &Record) {
        self.running = format::encode(buf, record, self.offset, self.running, self.salt);
    }

    /// Writes at the end, and syncs. `changes` are those of the records in `buf`.
    async fn write(&mut self, buf: BytesMut, changes: &mut [Change]) -> std::io::Result<()> {
        let mut data = buf.freeze();
        let file = self.shared.segment_file(self.number)?;
        let end = self.offset + data.len() as u64;
        if end > self.reserved && data.len() <= RESERVED_FOR_MAX {
            // Where that cannot be had the file grows with each write.
            self.reserved = (end + RESERVE_BYTES).min(self.segment_bytes.max(end));
            let _ = file.reserve(self.reserved).await;
        }
        loop {
            match file.write_at(self.offset, data.clone()).await {
                Ok(()) => break,
                Err(e) if is_full(&e) => {
                    // Whoever is about to make room may need a little of it first.
                    if file.set_len(self.offset).await.is_ok() {
                        self.reserved = self.offset;
                    }
                    match self.cut_first(&*file, &data, changes).await? {
                        Some(behind) => data = behind,
                        None => self.wait_for_room(e).await?,
                    }
                }
                Err(e) => return Err(e),
            }
        }
        self.shared.stall(None);
        if !planted("ack_before_fsync") {
            file.sync().await?;
        }
        self.offset += data.len() as u64;
        self.flushed_running = self.running;
        self.write_watermark().await;
        Ok(())
    }

    /// All records so far must be durable.
    async fn write_watermark(&mut self) {
        // The watermark would expose this injected bug as damage, and hide the lost writes.
        if planted("ack_before_fsync") {
            return;
        }
        let watermark = Watermark {
            head: self.head(self.number, self.salt),
            offset: self.offset,
        };
        let (disk, dir) = (&*self.disk, &self.owner.dir);
        self.watermark.write(disk, dir, watermark).await;
    }

    /// The state of the log after its last record.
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

    /// There is no room for `data`. If the log was cut meanwhile, writes the record of that before it,
    /// and removes what can go. Returns `data` as it is to stand behind that record.
    ///
    /// Otherwise the log would wait for what its own old segments take.
    async fn cut_first(
        &mut self,
        file: &dyn DiskFile,
        data: &[u8],
        changes: &mut [Change],
    ) -> std::io::Result<Option<Bytes>> {
        let Some(upto) = self.shared.cut_meanwhile(self.number) else {
            return Ok(None);
        };
        let (record, before) = (Record::Purge(upto), self.flushed_running);
        let mut buf = BytesMut::with_capacity(FIRST_BYTES);
        let running = format::encode(&mut buf, &record, self.offset, before, self.salt);
        let len = buf.len() as u64;
        // A torn write must not expose the remains of `data`: recovery would report damage.
        file.sync().await?;
        match file.write_at(self.offset, buf.freeze()).await {
            Err(e) if is_full(&e) => {
                // A part of it may be there.
                self.reserved = self.reserved.max(self.offset + len);
                return Ok(None);
            }
            written => written?,
        }
        file.sync().await?;
        self.offset += len;
        self.flushed_running = running;
        self.state.purged = self.state.purged.max(Some(upto));
        self.shared.note_cut(&upto);
        self.remove_segments().await?;
        for change in changes {
            if let Change::Entry { start, end, .. } = change {
                (*start, *end) = (*start + len, *end + len);
            }
        }
        let mut behind = BytesMut::from(data);
        self.running = format::relink(&mut behind, running);
        Ok(Some(behind.freeze()))
    }

    /// There is no room to begin the next segment, or to name the one that has just begun. If the
    /// log was cut meanwhile, notes that in the present one, and removes what can go. Otherwise
    /// waits a moment.
    ///
    /// # Errors
    /// The disk's, and as [`Writer::wait_for_room`].
    async fn cut_or_wait(&mut self, error: std::io::Error) -> std::io::Result<()> {
        if self.shared.cut_meanwhile(self.number).is_none() {
            return self.wait_for_room(error).await;
        }
        // Only the last segment may be written to, and a part of the next one may be there.
        let next = recover::segment_path(&self.owner.dir, self.number + 1);
        let removed = match self.disk.remove(&next).await {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(e),
            _ => self.disk.sync_dir(&self.owner.dir).await,
        };
        match removed {
            Err(e) if is_full(&e) => return self.wait_for_room(e).await,
            removed => removed?,
        }
        let file = self.shared.segment_file(self.number)?;
        match self.cut_first(&*file, &[], &mut []).await? {
            Some(_) => Ok(()),
            None => self.wait_for_room(error).await,
        }
    }

    /// Waits a moment, since the disk is full.
    ///
    /// # Errors
    /// The disk's: the log is to end.
    async fn wait_for_room(&mut self, error: std::io::Error) -> std::io::Result<()> {
        self.shared.stall(Some(error.to_string()));
        pause(FULL_RETRY).await;
        match self.commands.is_closed() || self.shared.is_ending() {
            true => Err(error),
            false => Ok(()),
        }
    }

    /// Makes known what is durable. Returns whether something was purged, and up to where the log was
    /// durable before.
    fn publish(&mut self, changes: Vec<Change>, flushed_seq: Option<u64>) -> (bool, Option<u64>) {
        let mut purged = false;
        let number = self.number;
        let flushed = self.state.last;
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

    /// Removes segments that hold no entry any more, oldest first.
    async fn remove_segments(&mut self) -> std::io::Result<()> {
        let gone = self.shared.take_segments_before(self.number);
        let any = !gone.is_empty();
        for path in gone {
            disk::remove_if_present(&*self.disk, &path).await?;
        }
        if any {
            match self.disk.sync_dir(&self.owner.dir).await {
                // Those that are there again after a crash go then.
                Err(e) if is_full(&e) => tracing::debug!("old segments may come back: {e}"),
                result => result?,
            }
        }
        Ok(())
    }

    /// Closes the segment and begins the next.
    async fn rotate(&mut self) -> std::io::Result<()> {
        let (segment, running) = loop {
            if self.reserved > self.offset {
                // Only the last segment may end in anything but a record.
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
            match recover::create_segment(&*self.disk, &self.owner.dir, &head).await {
                Ok(created) => break created,
                Err(e) if is_full(&e) => self.cut_or_wait(e).await?,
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
            match recover::write_identity(&*self.disk, &self.owner.dir, &self.identity).await {
                Ok(()) => break,
                Err(e) if is_full(&e) => self.cut_or_wait(e).await?,
                Err(e) => return Err(e),
            }
        }
        self.shared.stall(None);
        // All that the last one held may have been cut while there was no room for this one.
        self.remove_segments().await
    }
}

/// Sleeps on the writer's own thread.
#[cfg(not(madsim))]
async fn pause(time: Duration) {
    std::thread::sleep(time);
}

/// Sleeps in the simulation.
#[cfg(madsim)]
async fn pause(time: Duration) {
    madsim::time::sleep(time).await;
}

/// Starts the writer: on a thread of its own, which waits for the disk so that nobody else must.
///
/// # Errors
/// No thread could be made.
#[cfg(not(madsim))]
pub fn spawn(writer: Writer) -> std::io::Result<()> {
    let name = format!("log-{}", &writer.owner.shard.to_string()[..8]);
    std::thread::Builder::new()
        .name(name)
        .spawn(move || block_on(writer.run()))?;
    Ok(())
}

/// Starts the writer as a task of the simulation.
///
/// # Errors
/// None.
#[cfg(madsim)]
pub fn spawn(writer: Writer) -> std::io::Result<()> {
    madsim::task::spawn(writer.run());
    Ok(())
}

#[cfg(not(madsim))]
fn block_on(future: impl Future<Output = ()>) {
    use std::task::{Context, Wake, Waker};

    struct Unpark(std::thread::Thread);

    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }

    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut context = Context::from_waker(&waker);
    let mut future = std::pin::pin!(future);
    while future.as_mut().poll(&mut context).is_pending() {
        std::thread::park();
    }
}
