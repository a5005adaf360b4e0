//! When entries and the news of commits leave for the other members: at once, or together with what follows them.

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

use super::Context;
use crate::clock::{Clock, Moment};
use crate::log::LogStore;
use crate::raft::{LeaderId, Types};
use crate::types::Role;

/// How long the news that entries are committed waits for further entries to go with.
const COMMIT_WAIT: Duration = Duration::from_millis(2);
/// A member at which nobody reads hears of commits no more often than this while entries come. So
/// it applies many at once, and wakes its executor up once for them.
const COMMIT_LAG: Duration = Duration::from_millis(10);
/// Where many clients write, the next entry follows a commit sooner than this.
const BUSY: Duration = Duration::from_micros(120);
/// While the data nodes commit without it, a witness gets entries so much later at most, and many
/// at once.
const WITNESS_LAG: Duration = Duration::from_millis(20);
/// Entries that are not committed after this time need the witness.
const LATE: Duration = Duration::from_millis(4);
/// If the next ones are late, too, it gets each entry at once for so long, and for twice as long
/// each further time. A disk that stalls now and then is no reason to do without the delay.
const FIRST_HASTE: Duration = Duration::from_millis(10);
const LONGEST_HASTE: Duration = Duration::from_secs(1);

/// The requests of one stream, as they leave.
pub(super) struct Requests<'s, S> {
    input: S,
    log: &'s LogStore,
    clock: Clock,
    /// The term that the stream belongs to.
    leader: Option<LeaderId>,
    /// Nobody reads at the member.
    unread: &'s AtomicBool,
    /// Set if it is a witness.
    witness: Option<(&'s Context, &'s Haste)>,
    /// So many have been taken in.
    taken: u64,
    /// The last entry that they have brought, or the one before.
    sent: Option<u64>,
    /// The log had more than the last one could take.
    is_behind: bool,
    /// When the member was last told of commits, while nobody reads there.
    told: Moment,
    /// When there was a commit to tell, if no entries have come since.
    committed: Option<Moment>,
    /// They came soon after the last one.
    busy: bool,
}

impl<'s, S> Requests<'s, S>
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Unpin,
{
    /// None has left yet.
    pub fn new(
        input: S,
        log: &'s LogStore,
        clock: Clock,
        leader: Option<LeaderId>,
        unread: &'s AtomicBool,
        witness: Option<(&'s Context, &'s Haste)>,
    ) -> Self {
        Requests {
            input,
            log,
            clock,
            leader,
            unread,
            witness,
            taken: 0,
            sent: None,
            is_behind: false,
            told: Moment::default(),
            committed: None,
            busy: false,
        }
    }

    /// The next one, when it is to be sent.
    ///
    /// After each commit openraft tells it to every follower, in a request of its own if there is
    /// nothing else to send just then. Each request costs both sides as much as an entry does.
    /// Where nobody reads, later entries and heartbeats bring the news early enough. So openraft is
    /// not asked for requests to such a member before there are entries. For the others the news
    /// waits a moment if entries are likely to follow, as they do while writes come in. Where none
    /// has come soon after the last commit, nothing is waited for: a replica shows the write at
    /// once.
    ///
    /// The first request of a stream is sent in any case: it may be there to find out what the
    /// follower has. Whether there is a second one tells whether the stream goes on.
    pub async fn next(&mut self) -> Option<AppendEntriesRequest<Types>> {
        loop {
            if self.taken > 1 && self.unread.load(Ordering::Relaxed) {
                until_more(self.log, self.sent, self.unread).await;
                if let Some((context, haste)) = self.witness
                    && !self.is_behind
                {
                    context.linger(haste).await;
                }
            }
            let mut rpc = self.take().await?;
            if !rpc.entries.is_empty() {
                self.note_entries();
                if self.unread.load(Ordering::Relaxed) {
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
            if self.unread.load(Ordering::Relaxed) {
                continue;
            }
            self.committed = Some(self.clock.now());
            if self.busy {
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

    /// openraft's next one; none once another term has begun.
    ///
    /// openraft ends the stream then, too, but may not have done so yet. It would look in the next
    /// leader's log for entries of its own, and find one that is shorter.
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

/// Returns when the log has more than the member was `sent`, or when somebody reads there.
async fn until_more(log: &LogStore, sent: Option<u64>, unread: &AtomicBool) {
    let mut last = log.watch_last();
    let mut more = pin!(last.wait_for(|last| *last > sent));
    poll_fn(|cx| match unread.load(Ordering::Relaxed) {
        true => more.as_mut().poll(cx).map(drop),
        false => Poll::Ready(()),
    })
    .await;
}

impl Context {
    /// Returns when new entries are to go to a witness, with what has come meanwhile.
    ///
    /// Where the data nodes are a majority, each entry is committed when they have it. To have the
    /// witness write every single one to its disk as well would cost as much as on a data node,
    /// and help nobody. It gets them at once when a data node is missing or late, and is a moment
    /// behind otherwise, as any follower may be.
    async fn linger(&self, haste: &Haste) {
        let end = || self.log.last().map_or(0, |id| id.index);
        let began = self.clock.now();
        let mut seen = end();
        if haste.is_on(began) {
            return;
        }
        while self.commits_without_witnesses() && self.clock.now().since(began) < WITNESS_LAG {
            tokio::time::sleep(LATE).await;
            if self.committed() < seen {
                return haste.on_late(self.clock.now());
            }
            haste.on_time();
            let before = seen;
            seen = end();
            if seen == before {
                // Nobody writes any more.
                return;
            }
        }
    }

    fn committed(&self) -> u64 {
        let metrics = self.metrics.get().map(|metrics| metrics.borrow_watched());
        let committed = metrics.and_then(|metrics| metrics.local_committed);
        committed.map_or(0, |id| id.index)
    }

    /// As leader: whether the data nodes that have all that is committed on their disks are a
    /// majority.
    fn commits_without_witnesses(&self) -> bool {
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
        // While the voters change there are two majorities.
        let is_settled = membership.get_joint_config().len() == 1;
        let level = membership.voter_ids().filter(holds).count();
        is_settled && level * 2 > membership.voter_ids().count()
    }
}

/// When a witness gets each entry at once, since the data nodes have been slow to commit without it.
#[derive(Default)]
pub(super) struct Haste {
    /// [`Moment::nanos`].
    end: AtomicU64,
    /// How long it lasts if the next entries are late, in nanoseconds.
    next: AtomicU64,
}

impl Haste {
    fn is_on(&self, now: Moment) -> bool {
        now.nanos() < self.end.load(Ordering::Relaxed)
    }

    fn on_late(&self, now: Moment) {
        let (first, longest) = (
            FIRST_HASTE.as_nanos() as u64,
            LONGEST_HASTE.as_nanos() as u64,
        );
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

    /// With these entries, and the news that so many are committed.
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
    async fn where_nobody_reads_openraft_is_asked_for_entries_only() {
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
        let mut requests = Requests::new(waiting, &shown, clock, None, &unread, None);
        let sent = |request: Option<AppendEntriesRequest<Types>>| {
            let request = request.expect("the stream goes on");
            let committed = request.leader_commit.map(|id| id.index);
            (request.entries.len(), committed)
        };
        let send = |request| input.send(request).expect("it is read");
        log.append(entries(0..1), IOFlushed::noop()).await.unwrap();
        send(request(0..1, 0));
        assert_eq!(sent(requests.next().await), (1, Some(0)));
        // However long this test takes.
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
        // Somebody begins to read while nothing is written.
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
        let haste = Haste::default();
        assert!(!haste.is_on(at(0)));
        // Now and then it stalls.
        for ms in [0, 5, 10, 15] {
            haste.on_late(at(ms));
            assert!(!haste.is_on(at(ms)));
            haste.on_time();
        }
        // It is slow.
        let mut now = 1000;
        for _ in 0..12 {
            haste.on_late(at(now));
            while haste.is_on(at(now)) {
                now += 1;
            }
            now += 4;
        }
        haste.on_late(at(now));
        assert!(haste.is_on(at(now + 999)));
        assert!(!haste.is_on(at(now + 1000)));
    }
}
