//! Paces replication: decides whether entries and commit notifications are sent immediately or
//! batched with later ones.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::stream::{Stream, StreamExt};
use holdfast_ids::MemberId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use tokio::time::timeout;

use super::{Context, ReadIndex};
use crate::clock::{Clock, Moment};
use crate::log::LogStore;
use crate::raft::{LeaderId, Types};
use crate::types::Role;

/// How long a commit notification waits for new entries to piggyback on.
const COMMIT_WAIT: Duration = Duration::from_millis(2);
/// Minimum interval at which the commit index is included with entries sent to a member that serves
/// no client reads. The member then applies entries in batches, and wakes its executor only once
/// per batch.
const COMMIT_LAG: Duration = Duration::from_millis(10);
/// The leader counts as busy if a new entry follows a commit within this time.
const BUSY: Duration = Duration::from_micros(120);
/// Maximum time for which entries to a witness are delayed and batched, while the data nodes can
/// commit without it.
const WITNESS_LAG: Duration = Duration::from_millis(20);
/// If two consecutive commits are slow, the leader stops batching entries for the witness for this
/// long. The period doubles with each further slow commit. A single slow commit, as from a brief
/// disk stall, does not stop the batching.
const URGENCY_MIN: Duration = Duration::from_millis(10);
const URGENCY_MAX: Duration = Duration::from_secs(1);

/// The paced requests of one append stream.
pub(super) struct Requests<'s, S> {
    input: S,
    log: &'s LogStore,
    clock: Clock,
    /// The term that the stream belongs to.
    leader: Option<LeaderId>,
    /// Whether the member serves no client reads, and so does not need to learn of commits
    /// promptly.
    unread: &'s AtomicBool,
    read_index: &'s ReadIndex,
    /// Set if the member is a witness.
    witness: Option<(&'s Context, &'s WitnessUrgency)>,
    /// Number of requests taken from `input`.
    taken: u64,
    /// Index of the last request's last entry, or of its preceding entry if it had none.
    sent: Option<u64>,
    /// Whether the log had more entries than fit in the last request.
    is_behind: bool,
    /// When the commit index was last sent. Tracked only while the member serves no client reads.
    told: Moment,
    /// The time at which openraft last had a new commit index to send. `None` once entries have
    /// followed it.
    committed: Option<Moment>,
    /// Whether entries followed the last commit within [`BUSY`].
    busy: bool,
}

impl<'s, S> Requests<'s, S>
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Unpin,
{
    pub fn new(
        input: S,
        log: &'s LogStore,
        clock: Clock,
        leader: Option<LeaderId>,
        (unread, read_index): (&'s AtomicBool, &'s ReadIndex),
        witness: Option<(&'s Context, &'s WitnessUrgency)>,
    ) -> Self {
        Requests {
            input,
            log,
            clock,
            leader,
            unread,
            read_index,
            witness,
            taken: 0,
            sent: None,
            is_behind: false,
            told: Moment::default(),
            committed: None,
            busy: false,
        }
    }

    /// Waits until the next append request should be sent, and returns it.
    ///
    /// openraft notifies every follower of each commit, in a separate request if it has no entries
    /// to send. Such a request costs as much as an entry, so this method avoids it where it can:
    ///
    /// - If the member serves no client reads, openraft is not polled until there are new entries.
    ///   Those entries and heartbeats deliver the commit index soon enough.
    /// - Otherwise, under a steady write load, the notification waits briefly for entries to carry
    ///   it.
    /// - Without such a load, or while reads at followers wait for commits, it is sent at once.
    ///
    /// The first request of a stream is always sent, because it may be a probe of the follower's
    /// log. openraft is always polled for the second, to find out whether the stream continues.
    pub async fn next(&mut self) -> Option<AppendEntriesRequest<Types>> {
        let (unread, read_index, clock) = (self.unread, self.read_index, self.clock);
        let is_witness = self.witness.is_some();
        let is_awaited = || !is_witness && read_index.is_prompt(clock.now());
        let is_unread = || unread.load(Ordering::Relaxed) && !is_awaited();
        loop {
            if self.taken > 1 && is_unread() {
                until_more(self.log, self.sent, is_unread).await;
                if let Some((context, urgency)) = self.witness
                    && !self.is_behind
                {
                    context.linger(urgency).await;
                }
            }
            let mut rpc = self.take().await?;
            if !rpc.entries.is_empty() {
                self.note_entries();
                if is_unread() {
                    let now = self.clock.now();
                    match now.since(self.told) < COMMIT_LAG {
                        true => rpc.leader_commit = None,
                        false => self.told = now,
                    }
                }
                return Some(rpc);
            }
            if self.taken == 1 {
                return Some(rpc);
            }
            if is_unread() {
                continue;
            }
            self.committed = Some(self.clock.now());
            if self.busy && !is_awaited() {
                let more = async {
                    while rpc.entries.is_empty() {
                        rpc = self.take().await?;
                    }
                    Some(())
                };
                let more = timeout(COMMIT_WAIT, more).await;
                match more {
                    Ok(Some(())) => self.note_entries(),
                    Ok(None) => return None,
                    Err(_) => self.busy = false,
                }
            }
            return Some(rpc);
        }
    }

    /// Returns openraft's next request, or `None` once another term has begun.
    ///
    /// openraft also ends the stream in a new term, but may not have done so yet. It must not be
    /// polled in between: it would look for the old term's entries in a log that the new leader may
    /// already have truncated.
    async fn take(&mut self) -> Option<AppendEntriesRequest<Types>> {
        let next = poll_fn(|cx| match self.log.leader() == self.leader {
            true => self.input.poll_next_unpin(cx),
            false => Poll::Ready(None),
        });
        let rpc = next.await?;
        self.taken += 1;
        let last = rpc.entries.last().map(|entry| entry.id);
        self.sent = last.or(rpc.prev_log_id).map(|id| id.index);
        self.is_behind = self.log.last().map(|id| id.index) > self.sent;
        Some(rpc)
    }

    fn note_entries(&mut self) {
        if let Some(committed) = self.committed.take() {
            self.busy = self.clock.now().since(committed) < BUSY;
        }
    }
}

/// Waits until the log has entries after `sent`, or the member starts to serve client reads.
async fn until_more(log: &LogStore, sent: Option<u64>, is_unread: impl Fn() -> bool) {
    let mut last = log.watch_last();
    let mut more = pin!(last.wait_for(|last| *last > sent));
    poll_fn(|cx| match is_unread() {
        true => more.as_mut().poll(cx).map(drop),
        false => Poll::Ready(()),
    })
    .await;
}

impl Context {
    /// Delays new entries for a witness, so that they are sent in batches.
    ///
    /// If the data nodes form a majority, they commit each entry on their own. Syncing every entry
    /// separately on the witness would cost as much as on a data node, for no benefit. The witness
    /// receives entries immediately when a data node is missing or slow. Otherwise it lags
    /// slightly, as any follower may.
    async fn linger(&self, urgency: &WitnessUrgency) {
        let end = || self.log.last().map_or(0, |id| id.index);
        let began = self.clock.now();
        let mut seen = end();
        if urgency.is_on(began) {
            return;
        }
        while self.commits_without_witnesses() && self.clock.now().since(began) < WITNESS_LAG {
            tokio::time::sleep(self.witness_delay).await;
            if self.committed() < seen {
                return urgency.on_late(self.clock.now());
            }
            urgency.on_time();
            let before = seen;
            seen = end();
            if seen == before {
                // Writes have stopped.
                return;
            }
        }
    }

    fn committed(&self) -> u64 {
        let metrics = self.metrics.get().map(|metrics| metrics.borrow_watched());
        let committed = metrics.and_then(|metrics| metrics.local_committed);
        committed.map_or(0, |id| id.index)
    }

    /// Returns whether the data nodes can commit without any witness. They can if the voting data
    /// nodes that have all committed entries on disk form a majority. Leader only.
    pub(crate) fn commits_without_witnesses(&self) -> bool {
        let Some(metrics) = self.metrics.get() else {
            return false;
        };
        let metrics = metrics.borrow_watched();
        let Some(replication) = &metrics.replication else {
            return false;
        };
        let committed = metrics.local_committed.map(|id| id.index);
        let membership = metrics.membership_config.membership();
        let holds = |id: &MemberId| {
            let matched = match *id == self.me {
                true => self.log.watch_flushed().get(),
                false => replication.get(id).copied().flatten().map(|id| id.index),
            };
            let member = membership.get_node(id);
            member.is_some_and(|member| member.role == Role::Data) && matched >= committed
        };
        // During a joint configuration, two majorities are needed, so assume that the witnesses are
        // required.
        let is_settled = membership.get_joint_config().len() == 1;
        let level = membership.voter_ids().filter(holds).count();
        is_settled && level * 2 > membership.voter_ids().count()
    }
}

/// Tracks the period during which a witness receives entries without delay, because the data nodes
/// were slow to commit without it.
#[derive(Default)]
pub(super) struct WitnessUrgency {
    /// End of the current period, as [`Moment::nanos`].
    end: AtomicU64,
    /// Length of the period that the next late commit starts, in nanoseconds.
    next: AtomicU64,
}

impl WitnessUrgency {
    fn is_on(&self, now: Moment) -> bool {
        now.nanos() < self.end.load(Ordering::Relaxed)
    }

    fn on_late(&self, now: Moment) {
        let (first, longest) = (URGENCY_MIN.as_nanos() as u64, URGENCY_MAX.as_nanos() as u64);
        let length = self.next.load(Ordering::Relaxed);
        let next = (length * 2).clamp(first, longest);
        self.next.store(next, Ordering::Relaxed);
        self.end.store(now.nanos() + length, Ordering::Relaxed);
    }

    fn on_time(&self) {
        self.next.store(0, Ordering::Relaxed);
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use std::ops::Range;
    use std::path::PathBuf;
    use std::sync::Arc;
    use std::task::{Context as TaskContext, Waker};

    use futures_util::stream;
    use openraft::storage::{IOFlushed, RaftLogStorage};
    use tokio::sync::mpsc;

    use super::*;
    use crate::disk::MemDisk;
    use crate::log::{Limits, Owner};
    use crate::raft::{Entry, Payload, Vote, log_id};
    use holdfast_ids::ShardId;

    const ME: MemberId = MemberId([1; 20]);

    fn entries(indices: Range<u64>) -> Vec<Entry> {
        let entry = |index| Entry {
            id: log_id(1, ME, index),
            payload: Payload::Blank,
        };
        indices.map(entry).collect()
    }

    /// Returns a request with the given entries and commit index.
    fn request(indices: Range<u64>, committed: u64) -> AppendEntriesRequest<Types> {
        AppendEntriesRequest {
            vote: Vote {
                leader_id: log_id(1, ME, 0).leader_id,
                committed: true,
            },
            prev_log_id: indices.start.checked_sub(1).map(|at| log_id(1, ME, at)),
            leader_commit: Some(log_id(1, ME, committed)),
            entries: entries(indices),
        }
    }

    async fn a_log() -> LogStore {
        let owner = Owner {
            dir: PathBuf::from("/log"),
            shard: ShardId([7; 20]),
            node: ME,
            role: Role::Data,
            must_exist: false,
        };
        let limits = Limits {
            segment_bytes: 1 << 20,
            cache_bytes: 0,
        };
        let opened = LogStore::open(Arc::new(MemDisk::new()), owner, limits).await;
        opened.expect("a log").0
    }

    #[tokio::test]
    async fn member_without_readers_gets_no_commit_only_requests() {
        let mut log = a_log().await;
        let shown = log.clone();
        let (input, mut waiting) = mpsc::unbounded_channel();
        let asked = AtomicU64::new(0);
        let waiting = stream::poll_fn(|cx| {
            asked.fetch_add(1, Ordering::Relaxed);
            waiting.poll_recv(cx)
        });
        let unread = AtomicBool::new(true);
        let clock = Clock::here();
        let read_index = ReadIndex::default();
        let readers = (&unread, &read_index);
        let mut requests = Requests::new(waiting, &shown, clock, None, readers, None);
        let sent = |request: Option<AppendEntriesRequest<Types>>| {
            let request = request.expect("the stream goes on");
            let committed = request.leader_commit.map(|id| id.index);
            (request.entries.len(), committed)
        };
        let send = |request| input.send(request).expect("it is read");
        log.append(entries(0..1), IOFlushed::noop()).await.unwrap();
        send(request(0..1, 0));
        assert_eq!(sent(requests.next().await), (1, Some(0)));
        // Keep the last notification recent, however long the test takes.
        requests.told = clock.now().after(Duration::from_secs(3600));
        {
            let mut next = pin!(requests.next());
            let mut cx = TaskContext::from_waker(Waker::noop());
            send(request(1..1, 0));
            assert!(next.as_mut().poll(&mut cx).is_pending());
            let before = asked.load(Ordering::Relaxed);
            assert!(next.as_mut().poll(&mut cx).is_pending());
            assert_eq!(asked.load(Ordering::Relaxed), before);
            log.append(entries(1..3), IOFlushed::noop()).await.unwrap();
            send(request(1..3, 1));
            assert_eq!(sent(next.await), (2, None));
        }
        requests.told = clock.now().before(COMMIT_LAG);
        log.append(entries(3..4), IOFlushed::noop()).await.unwrap();
        send(request(3..4, 2));
        assert_eq!(sent(requests.next().await), (1, Some(2)));
        // The member gains a reader while there are no writes.
        let mut next = pin!(requests.next());
        let mut cx = TaskContext::from_waker(Waker::noop());
        send(request(4..4, 3));
        assert!(next.as_mut().poll(&mut cx).is_pending());
        unread.store(false, Ordering::Relaxed);
        assert_eq!(sent(next.await), (0, Some(3)));
    }

    #[test]
    fn only_a_disk_that_stays_slow_ends_the_delay() {
        let at = |ms: u64| Moment::of_nanos((1_000_000 + ms) * 1_000_000);
        let urgency = WitnessUrgency::default();
        assert!(!urgency.is_on(at(0)));
        // Occasional stalls.
        for ms in [0, 5, 10, 15] {
            urgency.on_late(at(ms));
            assert!(!urgency.is_on(at(ms)));
            urgency.on_time();
        }
        // A persistently slow disk.
        let mut now = 1000;
        for _ in 0..12 {
            urgency.on_late(at(now));
            while urgency.is_on(at(now)) {
                now += 1;
            }
            now += 4;
        }
        urgency.on_late(at(now));
        assert!(urgency.is_on(at(now + 999)));
        assert!(!urgency.is_on(at(now + 1000)));
    }
}
