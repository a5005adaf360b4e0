//! When each member was last heard to follow this term: what the leader's leases are made of.
//!
//! openraft's own `last_quorum_acked` will not do. In a stream of appends it credits an answer to every request
//! under way that ends at or before the same entry, also to one that was sent after the answered one; a leader
//! that was stopped for seconds and finds an old answer waiting would take itself for confirmed just now.
//! Here each answer counts for the very request that it answers, from the moment before that was sent.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use holdfast_ids::MemberId;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::clock::{Clock, Moment};
use crate::log::READ_BYTES;
use crate::raft::LeaderId;
use crate::ticks::{self, TICK};

/// As long as the longest packets between machines usually are.
pub const LONG: u64 = 9000;

/// What a member has answered.
#[derive(Clone, Copy, Debug)]
struct Ack {
    leader_term: LeaderId,
    sent: Moment,
    /// The shortest that it has given in this term.
    promise: Duration,
}

/// The answers of all members. Shared by the connections to them.
#[derive(Debug, Default)]
pub struct Acks {
    known: Mutex<BTreeMap<MemberId, Ack>>,
    /// Members whose disks are full, by their last answers to heartbeats.
    full: Mutex<BTreeSet<MemberId>>,
    /// Members that may get short messages only: see [`Acks::doubt`].
    doubted: Mutex<BTreeSet<MemberId>>,
    /// Answers to what was sent after this moment are waited for ([`Moment::nanos`]); 0: none are.
    wanted: AtomicU64,
    /// Somebody has begun to wait.
    asked: Notify,
    /// One of the answers that are waited for has come.
    news: Notify,
    /// An answer to a heartbeat has come.
    followed: Notify,
}

impl Acks {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<MemberId, Ack>> {
        self.known
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// `member` has answered, as a follower, a request of `leader_term` that was sent at `sent`. It elects nobody
    /// else for as long as its `promise`: members may be configured differently.
    pub fn note(&self, member: MemberId, leader_term: LeaderId, sent: Moment, promise: Duration) {
        {
            let ack = Ack {
                leader_term,
                sent,
                promise,
            };
            let mut acks = self.lock();
            let known = acks.entry(member).or_insert(ack);
            if known.leader_term == leader_term {
                known.sent = known.sent.max(sent);
                known.promise = known.promise.min(promise);
            } else if known.leader_term < leader_term {
                // Otherwise it is an answer to an earlier term that has come late.
                *known = ack;
            }
        }
        if self.wanted().is_some_and(|wanted| sent > wanted) {
            self.news.notify_one();
        }
    }

    fn full(&self) -> MutexGuard<'_, BTreeSet<MemberId>> {
        self.full
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// `member` has said whether its disk is full.
    pub fn note_full(&self, member: MemberId, is_full: bool) {
        match is_full {
            true => self.full().insert(member),
            false => self.full().remove(&member),
        };
    }

    /// Whether `member` takes no entry, as it said last, since its disk is full.
    pub fn is_full(&self, member: &MemberId) -> bool {
        self.full().contains(member)
    }

    fn doubted(&self) -> MutexGuard<'_, BTreeSet<MemberId>> {
        self.doubted
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// `member` has not answered entries in time. From now on heartbeats to it are [`LONG`], until
    /// it answers a message of that length.
    ///
    /// A network may lose long packets only, and tell nobody: where one of its links takes no
    /// packets of that length. A leader behind it would be followed for ever, and commit nothing.
    /// If its heartbeats get lost as well, the others elect another one as soon as they can.
    pub fn doubt(&self, member: MemberId) {
        self.doubted().insert(member);
    }

    /// Whether heartbeats to `member` have to be long.
    pub fn is_doubted(&self, member: &MemberId) -> bool {
        self.doubted().contains(member)
    }

    /// `member` has answered a message of so many bytes.
    pub fn note_length(&self, member: &MemberId, bytes: u64) {
        if bytes >= LONG {
            self.doubted().remove(member);
        }
    }

    /// Answers to what is sent after `moment` are waited for.
    pub fn want(&self, moment: Moment) {
        self.wanted.fetch_max(moment.nanos(), Ordering::SeqCst);
        self.asked.notify_one();
    }

    /// The moment after which something must have been sent whose answers are waited for.
    pub fn wanted(&self) -> Option<Moment> {
        match self.wanted.load(Ordering::SeqCst) {
            0 => None,
            nanos => Some(Moment::of_nanos(nanos)),
        }
    }

    /// Nobody waits any more, unless somebody has begun to since `wanted`.
    pub fn done(&self, wanted: Moment) {
        let _ = self
            .wanted
            .compare_exchange(wanted.nanos(), 0, Ordering::SeqCst, Ordering::SeqCst);
    }

    /// Has whoever waits in [`Acks::asked`] look whether there is still a group.
    pub fn end(&self) {
        self.asked.notify_one();
    }

    /// Returns when somebody has begun to wait.
    pub async fn asked(&self) {
        self.asked.notified().await;
    }

    /// Returns when an answer has come that is waited for.
    pub async fn news(&self) {
        self.news.notified().await;
    }

    /// Has whoever waits in [`Acks::followed`] look at what answers to heartbeats have brought. Those to entries bring the
    /// same, but there may be many.
    pub fn tell_followed(&self) {
        self.followed.notify_one();
    }

    /// Returns when a member has answered a heartbeat.
    pub async fn followed(&self) {
        self.followed.notified().await;
    }

    /// When `member` was last known to follow `leader_term`.
    pub fn heard(&self, member: &MemberId, leader_term: LeaderId) -> Option<Moment> {
        let acks = self.lock();
        acks.get(member)
            .filter(|ack| ack.leader_term == leader_term)
            .map(|ack| ack.sent)
    }

    /// The shortest promise of those who have ever followed `leader_term`. It counts for all that [`Acks::quorum`] has said before.
    pub fn promise(&self, leader_term: LeaderId) -> Option<Duration> {
        let acks = self.lock();
        let following = acks.values().filter(|ack| ack.leader_term == leader_term);
        following.map(|ack| ack.promise).min()
    }

    /// Since when nobody else can lead: in each of `configs` (two while the membership changes) a majority has
    /// followed `leader_term` at that moment or later. `me` follows itself at `now`.
    pub fn quorum(
        &self,
        leader_term: LeaderId,
        me: MemberId,
        now: Moment,
        configs: &[BTreeSet<MemberId>],
    ) -> Option<Moment> {
        let acks = self.lock();
        let since = |voters: &BTreeSet<MemberId>| {
            let mut times: Vec<Moment> = voters
                .iter()
                .filter_map(|voter| match acks.get(voter) {
                    _ if *voter == me => Some(now),
                    Some(ack) if ack.leader_term == leader_term => Some(ack.sent),
                    _ => None,
                })
                .collect();
            times.sort_unstable_by(|a, b| b.cmp(a));
            times.get(voters.len() / 2).copied()
        };
        configs.iter().map(since).min().flatten()
    }
}

/// A request under way.
#[derive(Debug)]
pub struct Asked {
    pub leader_term: LeaderId,
    /// When it was about to be sent.
    pub at: Moment,
    /// About how long it is.
    pub bytes: u64,
}

#[derive(Debug, Default)]
struct Flight {
    /// Oldest first.
    requests: VecDeque<Asked>,
    /// There are no more since then. The end of the answers is an answer, too.
    ended: Option<Moment>,
    /// When the last answer came.
    answered: Moment,
}

/// Requests under way on one stream.
#[derive(Debug, Default)]
pub struct UnderWay(Mutex<Flight>);

impl UnderWay {
    fn lock(&self) -> MutexGuard<'_, Flight> {
        self.0
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// A request of about so many bytes is about to be sent, at `now`.
    pub fn sent(&self, leader_term: LeaderId, now: Moment, bytes: u64) {
        let at = now;
        self.lock().requests.push_back(Asked {
            leader_term,
            at,
            bytes,
        });
    }

    /// There are no further requests.
    pub fn ended(&self, now: Moment) {
        self.lock().ended = Some(now);
    }

    /// The next answer has come: which request it answers.
    pub fn answered(&self, now: Moment) -> Option<Asked> {
        let mut flight = self.lock();
        flight.answered = now;
        flight.requests.pop_front()
    }

    /// Since when the next answer has been waited for, if one is due, and about how long the request
    /// is that it answers.
    fn awaited(&self) -> Option<(Moment, u64)> {
        let flight = self.lock();
        let oldest = flight.requests.front().map(|sent| (sent.at, sent.bytes));
        let (at, bytes) = oldest.or(flight.ended.map(|at| (at, 0)))?;
        Some((at.max(flight.answered), bytes))
    }

    /// Returns when an answer takes longer than `patience`, and says how long that was.
    pub async fn silence(&self, clock: Clock, patience: Duration) -> Duration {
        loop {
            let Some((since, bytes)) = self.awaited() else {
                // Nothing that is asked from now on is overdue before that.
                ticks::doze(patience.saturating_sub(TICK)).await;
                continue;
            };
            // One long entry is a request, too, and takes a slow network as much longer.
            let longer = bytes.div_ceil(READ_BYTES).max(1);
            let limit = patience * u32::try_from(longer).unwrap_or(u32::MAX);
            let left = limit.saturating_sub(clock.now().since(since));
            if left.is_zero() {
                return limit;
            }
            sleep(left).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROMISE: Duration = Duration::from_millis(400);

    #[test]
    fn a_majority_of_every_configuration() {
        let id = |n: u8| MemberId([n; 20]);
        let leader_term = |term| LeaderId {
            term,
            node_id: id(1),
        };
        let at = |ms| Moment::default().after(Duration::from_millis(ms));
        let acks = Acks::default();
        let three = BTreeSet::from([id(1), id(2), id(3)]);
        let quorum = |acks: &Acks, configs: &[BTreeSet<MemberId>]| {
            acks.quorum(leader_term(5), id(1), at(100), configs)
        };
        assert_eq!(quorum(&acks, std::slice::from_ref(&three)), None);
        acks.note(id(2), leader_term(4), at(50), PROMISE);
        assert_eq!(
            quorum(&acks, std::slice::from_ref(&three)),
            None,
            "of another term"
        );
        acks.note(id(2), leader_term(5), at(60), PROMISE);
        acks.note(id(2), leader_term(5), at(55), PROMISE);
        // It has come late.
        acks.note(id(2), leader_term(4), at(50), PROMISE);
        assert_eq!(quorum(&acks, std::slice::from_ref(&three)), Some(at(60)));
        let other = BTreeSet::from([id(1), id(3)]);
        assert_eq!(quorum(&acks, &[three.clone(), other.clone()]), None);
        acks.note(id(3), leader_term(5), at(40), PROMISE);
        assert_eq!(quorum(&acks, &[three, other]), Some(at(40)));
        assert_eq!(quorum(&acks, &[]), None);
        assert_eq!(acks.promise(leader_term(5)), Some(PROMISE));
        for promise in [PROMISE / 4, PROMISE] {
            acks.note(id(3), leader_term(5), at(70), promise);
            assert_eq!(acks.promise(leader_term(5)), Some(PROMISE / 4));
        }
        assert_eq!(acks.promise(leader_term(6)), None);
    }

    #[tokio::test]
    async fn only_what_is_waited_for_is_news() {
        let id = |n: u8| MemberId([n; 20]);
        let leader_term = LeaderId {
            term: 1,
            node_id: id(1),
        };
        let at = |ms| Moment::default().after(Duration::from_millis(ms));
        let acks = Acks::default();
        let soon = Duration::from_millis(10);
        acks.note(id(2), leader_term, at(5), PROMISE);
        acks.want(at(10));
        acks.asked().await;
        acks.note(id(2), leader_term, at(10), PROMISE);
        assert!(tokio::time::timeout(soon, acks.news()).await.is_err());
        acks.note(id(2), leader_term, at(11), PROMISE);
        acks.news().await;
        // Somebody else has begun to wait meanwhile.
        acks.want(at(20));
        acks.done(at(10));
        assert_eq!(acks.wanted(), Some(at(20)));
        acks.done(at(20));
        assert_eq!(acks.wanted(), None);
    }

    #[tokio::test]
    async fn silent_is_who_owes_an_answer() {
        let (clock, patience) = (Clock::here(), Duration::from_millis(20));
        let leader_term = LeaderId {
            term: 1,
            node_id: MemberId([1; 20]),
        };
        let under_way = UnderWay::default();
        let is_silent = async || {
            let silence = under_way.silence(clock, patience);
            tokio::time::timeout(patience * 3, silence).await.is_ok()
        };
        assert!(!is_silent().await);
        under_way.sent(leader_term, clock.now(), 0);
        assert!(is_silent().await);
        under_way.answered(clock.now());
        assert!(!is_silent().await);
        under_way.ended(clock.now());
        assert!(is_silent().await);
    }

    /// Otherwise a leader whose entries all get lost would be followed for ever.
    #[test]
    fn a_member_that_is_doubted_has_to_answer_something_long() {
        let (acks, member) = (Acks::default(), MemberId([2; 20]));
        assert!(!acks.is_doubted(&member));
        acks.doubt(member);
        acks.note_length(&member, LONG - 1);
        assert!(acks.is_doubted(&member));
        acks.note_length(&member, LONG);
        assert!(!acks.is_doubted(&member));
    }

    #[test]
    fn a_disk_is_full_until_its_member_says_otherwise() {
        let (acks, member) = (Acks::default(), MemberId([2; 20]));
        for is_full in [false, true, false] {
            acks.note_full(member, is_full);
            assert_eq!(acks.is_full(&member), is_full);
            assert!(!acks.is_full(&MemberId([3; 20])));
        }
    }
}
