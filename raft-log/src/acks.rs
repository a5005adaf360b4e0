//! Tracks when each member last acknowledged the leader's term. Leader leases are derived from
//! these times.
//!
//! openraft's `last_quorum_acked` is not safe for leases. Its clock excludes suspension, and it
//! may credit a late response to the next heartbeat (`crate::heartbeats`). This module credits each
//! response only to the request it answers, using a timestamp taken before that request was sent.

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
use crate::rt::lock;
use crate::ticks::{self, TICK};

/// Size in bytes of a padded heartbeat: the largest MTU in common use (jumbo frames).
pub const LONG: u64 = 9000;

/// A member's latest acknowledgement.
#[derive(Clone, Copy, Debug)]
struct Ack {
    leader_term: LeaderId,
    sent: Moment,
    /// How long after a request the member refuses to vote for another leader. This is the shortest
    /// such time that it has reported in this term (see [`Acks::note`]).
    promise: Duration,
    /// The round-trip time of the last answered heartbeat.
    round_trip: Option<Duration>,
}

/// The acknowledgements from all members, shared by the connections to them.
#[derive(Debug, Default)]
pub struct Acks {
    known: Mutex<BTreeMap<MemberId, Ack>>,
    /// Members whose latest heartbeat response reported a full disk.
    full: Mutex<BTreeSet<MemberId>>,
    /// Members to which an append has timed out, possibly because the network path drops large
    /// packets. Heartbeats to them are padded. See [`Acks::doubt`].
    doubted: Mutex<BTreeSet<MemberId>>,
    /// Set while a task waits for the members to confirm the leader. Only responses to requests
    /// sent after this time ([`Moment::nanos`]) count as confirmation. 0 if no task is waiting.
    wanted: AtomicU64,
    /// Notified when a caller starts waiting for responses.
    asked: Notify,
    /// Notified when an awaited response arrives.
    news: Notify,
    /// Notified when a heartbeat response arrives.
    followed: Notify,
    /// See [`Acks::changed`].
    changed: Notify,
}

impl Acks {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<MemberId, Ack>> {
        lock(&self.known)
    }

    /// Records that `member`, as a follower, acknowledged a request of `leader_term` that was sent
    /// at `sent`. `promise` is how long the member will not vote for another leader. It is reported
    /// per member because members may be configured differently.
    pub fn note(&self, member: MemberId, leader_term: LeaderId, sent: Moment, promise: Duration) {
        {
            let ack = Ack {
                leader_term,
                sent,
                promise,
                round_trip: None,
            };
            let mut acks = self.lock();
            let known = acks.entry(member).or_insert(ack);
            if known.leader_term == leader_term {
                known.sent = known.sent.max(sent);
                known.promise = known.promise.min(promise);
            } else if known.leader_term < leader_term {
                // Only a newer term replaces the record. Late responses from earlier terms are
                // ignored.
                *known = ack;
            }
        }
        if self.wanted().is_some_and(|wanted| sent > wanted) {
            self.news.notify_one();
        }
    }

    /// Records the round-trip time of a heartbeat. Call this after [`Acks::note`].
    pub fn note_round_trip(&self, member: &MemberId, round_trip: Option<Duration>) {
        if let Some(ack) = self.lock().get_mut(member) {
            ack.round_trip = round_trip;
        }
    }

    /// Returns whether the last heartbeat that `member` answered took less than `limit`.
    pub fn answers_within(&self, member: &MemberId, limit: Duration) -> bool {
        let round_trip = self.lock().get(member).and_then(|ack| ack.round_trip);
        round_trip.is_some_and(|it| it < limit)
    }

    fn full(&self) -> MutexGuard<'_, BTreeSet<MemberId>> {
        lock(&self.full)
    }

    /// Records whether `member` reported a full disk.
    pub fn note_full(&self, member: MemberId, is_full: bool) {
        match is_full {
            true => self.full().insert(member),
            false => self.full().remove(&member),
        };
    }

    /// Returns whether `member` last reported that its disk is full, and so cannot accept entries.
    pub fn is_full(&self, member: &MemberId) -> bool {
        self.full().contains(member)
    }

    fn doubted(&self) -> MutexGuard<'_, BTreeSet<MemberId>> {
        lock(&self.doubted)
    }

    /// Records that an append to `member` timed out. Heartbeats to that member are padded to
    /// [`LONG`] bytes until it responds to a message of at least that size.
    ///
    /// A network path with too small an MTU may silently drop only large packets. A leader on such
    /// a path would keep its followers indefinitely but commit nothing. With padding, its
    /// heartbeats are dropped too, so the other members promptly elect a new leader.
    pub fn doubt(&self, member: MemberId) {
        self.doubted().insert(member);
    }

    /// Returns whether heartbeats to `member` must be padded.
    pub fn needs_padding(&self, member: &MemberId) -> bool {
        self.doubted().contains(member)
    }

    /// Records that `member` responded to a message of size `bytes`.
    pub fn note_length(&self, member: &MemberId, bytes: u64) {
        if bytes >= LONG {
            self.doubted().remove(member);
        }
    }

    /// Registers interest in responses to requests sent after `moment`.
    pub fn want(&self, moment: Moment) {
        self.wanted.fetch_max(moment.nanos(), Ordering::SeqCst);
        self.asked.notify_one();
        self.changed.notify_waiters();
    }

    /// Returns the time registered with [`Self::want`], or `None` if no task is waiting. The
    /// waiting task needs responses to requests that were sent after this time.
    pub fn wanted(&self) -> Option<Moment> {
        match self.wanted.load(Ordering::SeqCst) {
            0 => None,
            nanos => Some(Moment::of_nanos(nanos)),
        }
    }

    /// Cancels the wait registered by [`Self::want`], unless a time later than `wanted` has been
    /// registered since.
    pub fn done(&self, wanted: Moment) {
        let _ = self
            .wanted
            .compare_exchange(wanted.nanos(), 0, Ordering::SeqCst, Ordering::SeqCst);
    }

    /// Wakes the task waiting in [`Acks::asked`], so that it checks whether the group still exists.
    pub fn end(&self) {
        self.asked.notify_one();
    }

    /// Waits until a caller registers interest in responses.
    pub async fn asked(&self) {
        self.asked.notified().await;
    }

    /// Waits until an awaited response arrives.
    pub async fn news(&self) {
        self.news.notified().await;
    }

    /// Wakes the task waiting in [`Acks::followed`] to process heartbeat responses. Append
    /// responses carry the same information, but may be too frequent to wake the task for each.
    pub fn notify_followed(&self) {
        self.followed.notify_one();
        self.changed.notify_waiters();
    }

    /// Completes on the first heartbeat response or [`Acks::want`] after this call. Any number of
    /// tasks may wait.
    pub fn changed(&self) -> impl Future<Output = ()> {
        self.changed.notified()
    }

    /// Waits until a member responds to a heartbeat.
    pub async fn followed(&self) {
        self.followed.notified().await;
    }

    /// Returns the latest time at which `member` is known to have followed `leader_term`.
    pub fn heard(&self, member: &MemberId, leader_term: LeaderId) -> Option<Moment> {
        let acks = self.lock();
        acks.get(member)
            .filter(|ack| ack.leader_term == leader_term)
            .map(|ack| ack.sent)
    }

    /// Each follower promises not to vote for another leader for some time after a request. Returns
    /// the shortest such time among the members that have acknowledged `leader_term`.
    ///
    /// Call this after [`Acks::quorum`], so that the result covers every member that was counted in
    /// the quorum.
    pub fn promise(&self, leader_term: LeaderId) -> Option<Duration> {
        let acks = self.lock();
        let following = acks.values().filter(|ack| ack.leader_term == leader_term);
        following.map(|ack| ack.promise).min()
    }

    /// Returns the latest time at which a majority is known to have still followed `leader_term`.
    /// No other member can have become leader by then.
    ///
    /// During a membership change, `configs` has two voter sets, and a majority of each is
    /// required. This node (`me`) counts as having acknowledged at `now`.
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

/// An in-flight request.
#[derive(Debug)]
pub struct Asked {
    pub leader_term: LeaderId,
    /// The time just before the request was sent.
    pub at: Moment,
    /// Approximate size of the request.
    pub bytes: u64,
}

#[derive(Debug, Default)]
struct InFlightState {
    /// Unanswered requests, oldest first.
    requests: VecDeque<Asked>,
    /// When the request stream ended. The peer must then end its response stream within the same
    /// timeout as for a response.
    ended: Option<Moment>,
    /// When the last response arrived.
    answered: Moment,
}

/// The in-flight requests of one stream.
#[derive(Debug, Default)]
pub struct InFlight(Mutex<InFlightState>);

impl InFlight {
    fn lock(&self) -> MutexGuard<'_, InFlightState> {
        lock(&self.0)
    }

    /// Records a request of approximately `bytes` bytes. Must be called before the request is sent.
    pub fn sent(&self, leader_term: LeaderId, now: Moment, bytes: u64) {
        let at = now;
        self.lock().requests.push_back(Asked {
            leader_term,
            at,
            bytes,
        });
    }

    /// Records the end of the request stream.
    pub fn ended(&self, now: Moment) {
        self.lock().ended = Some(now);
    }

    /// Returns the age of the request that the next response answers.
    pub fn oldest_age(&self, now: Moment) -> Option<Duration> {
        self.lock().requests.front().map(|it| now.since(it.at))
    }

    /// Records a response and returns the request that it answers.
    pub fn answered(&self, now: Moment) -> Option<Asked> {
        let mut flight = self.lock();
        flight.answered = now;
        flight.requests.pop_front()
    }

    /// If a response is outstanding, returns when the wait for it began and the approximate size of
    /// its request.
    fn awaited(&self) -> Option<(Moment, u64)> {
        let flight = self.lock();
        let oldest = flight.requests.front().map(|sent| (sent.at, sent.bytes));
        let (at, bytes) = oldest.or(flight.ended.map(|at| (at, 0)))?;
        Some((at.max(flight.answered), bytes))
    }

    /// Waits until a response is overdue, and returns the timeout that was exceeded: `time_limit`,
    /// scaled by the request size.
    pub async fn silence(&self, clock: Clock, time_limit: Duration) -> Duration {
        loop {
            let Some((since, bytes)) = self.awaited() else {
                // No response is outstanding. A request sent during this sleep cannot time out
                // before the sleep ends.
                ticks::doze(time_limit.saturating_sub(TICK)).await;
                continue;
            };
            // A request may consist of one large entry. Scale the timeout by its size to allow for
            // slow networks.
            let longer = bytes.div_ceil(READ_BYTES).max(1);
            let limit = time_limit * u32::try_from(longer).unwrap_or(u32::MAX);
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
    fn quorum_requires_a_majority_of_every_config() {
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
        // A late response from an earlier term.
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
    async fn only_awaited_responses_notify_the_waiter() {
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
        // A second waiter registers before the first one is done.
        acks.want(at(20));
        acks.done(at(10));
        assert_eq!(acks.wanted(), Some(at(20)));
        acks.done(at(20));
        assert_eq!(acks.wanted(), None);
    }

    #[tokio::test]
    async fn timeout_fires_only_while_a_response_is_outstanding() {
        let (clock, time_limit) = (Clock::here(), Duration::from_millis(20));
        let leader_term = LeaderId {
            term: 1,
            node_id: MemberId([1; 20]),
        };
        let under_way = InFlight::default();
        let is_silent = async || {
            let silence = under_way.silence(clock, time_limit);
            tokio::time::timeout(time_limit * 3, silence).await.is_ok()
        };
        assert!(!is_silent().await);
        under_way.sent(leader_term, clock.now(), 0);
        assert!(is_silent().await);
        under_way.answered(clock.now());
        assert!(!is_silent().await);
        under_way.ended(clock.now());
        assert!(is_silent().await);
    }

    /// Checks that padding continues until a large message is acknowledged. Otherwise a leader
    /// whose appends are all dropped would stay leader indefinitely.
    #[test]
    fn padding_continues_until_a_large_message_is_acknowledged() {
        let (acks, member) = (Acks::default(), MemberId([2; 20]));
        assert!(!acks.needs_padding(&member));
        acks.doubt(member);
        acks.note_length(&member, LONG - 1);
        assert!(acks.needs_padding(&member));
        acks.note_length(&member, LONG);
        assert!(!acks.needs_padding(&member));
    }

    #[test]
    fn a_late_response_is_timed_from_its_own_request() {
        let (acks, member) = (Acks::default(), MemberId([2; 20]));
        let leader_term = LeaderId {
            term: 1,
            node_id: MemberId([1; 20]),
        };
        let at = |ms| Moment::default().after(Duration::from_millis(ms));
        let is_near = || acks.answers_within(&member, Duration::from_millis(32));
        let under_way = InFlight::default();
        under_way.sent(leader_term, at(0), 0);
        under_way.sent(leader_term, at(128), 0);
        acks.note(member, leader_term, at(0), PROMISE);
        assert!(!is_near(), "not measured yet");
        for expected in [false, true] {
            acks.note_round_trip(&member, under_way.oldest_age(at(130)));
            under_way.answered(at(130));
            assert_eq!(is_near(), expected);
        }
    }

    #[test]
    fn disk_full_flag_follows_the_latest_report() {
        let (acks, member) = (Acks::default(), MemberId([2; 20]));
        for is_full in [false, true, false] {
            acks.note_full(member, is_full);
            assert_eq!(acks.is_full(&member), is_full);
            assert!(!acks.is_full(&MemberId([3; 20])));
        }
    }
}
