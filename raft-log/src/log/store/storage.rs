//! openraft's log storage interface.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::stream::{self, Stream};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use tokio::sync::oneshot;

use super::{LogStore, READ_BYTES, gap_in};
use crate::batch_sizes::varied;
use crate::disk;
use crate::log::writer::Command;
use crate::raft::{Entry, LogId, Payload, Types, Vote};

/// Retry delay of a replication stream whose entries are in a damaged segment.
const DAMAGE_RETRY: Duration = Duration::from_millis(250);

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

fn without_data(mut entry: Entry) -> Entry {
    if entry.data().is_some() {
        entry.payload = Payload::Blank;
    }
    entry
}

impl RaftLogReader<Types> for LogStore {
    /// Returns the entries to apply, without their data. The state machine reads that in batches.
    ///
    /// openraft collects the whole stream, and reads a thousand entries ahead regardless of their
    /// size. With the data, that could take gigabytes while the `App` is busy.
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
            let chunk = match store
                .read(at, to, varied(READ_BYTES as usize, 1024) as u64)
                .await
            {
                Ok(chunk) => chunk,
                Err(e) => return Some((vec![Err(e)], (store, to))),
            };
            let next = chunk.last()?.id.index + 1;
            Some((
                chunk.into_iter().map(without_data).map(Ok).collect(),
                (store, next),
            ))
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

    /// Returns no entries if `start` has been purged, rather than the later entries that remain.
    /// openraft would send those to the follower as if there were no gap. It makes such requests
    /// while a snapshot is being sent to that follower.
    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        let is_committed = self.shared.committed().is_some_and(|id| id.index >= start);
        let entries = match self
            .read(start, end, varied(READ_BYTES as usize, 1024) as u64)
            .await
        {
            // The committed entries are in a damaged segment, which a snapshot is about to replace.
            // Return nothing for now. The member will receive that snapshot instead.
            Err(error) if disk::is_unreadable(&error) && is_committed => {
                tokio::time::sleep(DAMAGE_RETRY).await;
                while self.shared.holds_damaged_reads.load(Ordering::Relaxed) {
                    tokio::time::sleep(DAMAGE_RETRY).await;
                }
                return Ok(Vec::new());
            }
            read => read?,
        };
        if entries.first().is_some_and(|entry| entry.id.index != start) {
            // `start` has been purged. openraft treats an empty result as a heartbeat and asks
            // again, so interrupt the replication stream. Only after the stream ends does openraft
            // re-evaluate what the member needs (`crate::net`).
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

    /// Returns once the vote and all earlier appends are durable. openraft relies on both, and is
    /// blocked in the meantime.
    ///
    /// openraft saves a vote a second time when its candidate wins the election. That write is not
    /// awaited, because a new leader with a slow disk would otherwise delay its first heartbeat and
    /// trigger another election. Losing it in a crash is safe: the vote itself is already durable,
    /// leadership is never resumed after a restart, and promises to a leader are stored outside the
    /// log.
    ///
    /// openraft appends nothing between the two saves. If it did, the second save would wait for
    /// those entries.
    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.check()?;
        let is_known = {
            let mut mem = self.shared.lock();
            let known = mem.state.vote.map(|known| known.leader_id);
            let is_known = known == Some(vote.leader_id) && mem.is_flushed();
            mem.voting = !is_known;
            is_known
        };
        let (done, wait) = oneshot::channel();
        self.send(Command::Vote { vote: *vote, done })?;
        if !is_known {
            wait.await.map_err(|_| self.exit_error())??;
        }
        let mut mem = self.shared.lock();
        mem.state.vote = Some(*vote);
        if std::mem::take(&mut mem.voting) {
            mem.voted = Some(Instant::now());
        }
        Ok(())
    }

    /// Persisted with the next batch. The commit index lets a restarted node apply entries sooner,
    /// and determines which entries may be discarded when the shard is rebuilt (`crate::rebuild`).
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
                // Never allow a gap in the log, whatever the caller requests.
                return Err(io::Error::other(format!(
                    "cannot append entry {gap}: the log ends before {next}"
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

    /// Does not wait for durability, because the truncate record is written before any later
    /// append.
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

    /// Does not wait for durability, because purged entries that reappear after a crash are
    /// harmless.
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
