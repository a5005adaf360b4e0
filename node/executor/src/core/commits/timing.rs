//! Times commits and throttles writes while the quorum is lagging.

use super::{EXPIRED_BYTES_MAX, SLOW_US, Timed};
use crate::connection::ConnId;
use crate::connection::Wait;
use crate::core::Core;
use crate::core::observer::commandlog::{LogEntry, LogKind, shortened_to};
use crate::core::observer::secret_arguments;
use crate::journal::JournalPos;
use crate::table::Entry;

impl Core {
    /// Starts timing a client's write whose effects end at `needs`, unless another write is being
    /// timed.
    pub(crate) fn time_commit(
        &mut self,
        client: ConnId,
        entry: &Entry,
        argv: &[&[u8]],
        needs: JournalPos,
    ) {
        if self.shard.commits.under_way.is_none() && needs > self.shard.journal.durable() {
            let behind = self.shard.journal.in_flight_bytes();
            if behind == 0 {
                // With nothing in flight, the old limit may be long out of date.
                self.shard.commits.in_flight_max = None;
                self.shard.commits.rest(self.now.mono_ms());
            }
            self.shard.commits.under_way = Some(Timed {
                needs,
                behind,
                begun_us: self.now.mono_us,
                client,
                argv: shortened_to(
                    argv,
                    &secret_arguments(entry, argv),
                    self.settings.observed.entry_limits,
                ),
            });
        }
    }

    /// Completes the sample if the journal is now durable up to the timed write.
    pub(crate) fn note_commits(&mut self, durable: JournalPos) {
        if self
            .shard
            .commits
            .under_way
            .as_ref()
            .is_some_and(|timed| timed.needs <= durable)
        {
            self.end_commit();
        }
    }

    /// Completes the sample if the timed write has waited for `limit_ms` and has thus timed out.
    pub(crate) fn note_late_commit(&mut self, limit_ms: u64) {
        let now_us = self.now.mono_us;
        let is_late = |timed: &Timed| now_us.saturating_sub(timed.begun_us) >= limit_ms * 1000;
        if self.shard.commits.under_way.as_ref().is_some_and(is_late) {
            self.end_commit();
        }
    }

    /// Discards the sample and the throttling state, because the outcome of the timed write will
    /// never be known.
    pub(crate) fn abandon_commit(&mut self) {
        self.shard.commits.under_way = None;
        self.shard.commits.in_flight_max = None;
        self.shard.commits.written = JournalPos(0);
        self.shard.commits.expired = JournalPos(0);
    }

    /// Returns whether writes must be throttled, because more data is uncommitted than the quorum
    /// can commit before the timeout.
    ///
    /// Above the budget's share, this is always so. Below it, the measured limit `in_flight_max`
    /// applies, but only while some client write is uncommitted. The reason is that other traffic,
    /// such as a slot import, can keep the log full for hours and would starve clients. Once the
    /// earlier client writes commit, all clients resume together and share the next log entry.
    ///
    /// Returns `false` if this node is not the leader or the quorum has stopped committing. Most
    /// writes are then rejected instead of throttled.
    fn is_quorum_behind(&self) -> bool {
        if !self.leads() {
            return false;
        }
        let in_flight = self.shard.journal.in_flight_bytes();
        let max = self.shard.commits.in_flight_max;
        let is_slow = max.is_some_and(|max| in_flight > max);
        let written = self.shard.commits.written;
        let is_theirs =
            written > self.shard.journal.durable() && written <= self.shard.journal.position();
        (is_slow && is_theirs || in_flight > self.budget.log_bytes_max())
            && !self.has_quorum_stopped(true)
    }

    /// Returns whether active expiry should pause because too many of its deletions are
    /// uncommitted. Expired keys remain invisible to reads.
    ///
    /// Without the pause, client writes could queue behind millions of deletions. And without a
    /// quorum, deletions would accumulate until the log is full, which costs this node its
    /// leadership.
    ///
    /// The limit is `EXPIRED_BYTES_MAX` or half of all in-flight bytes, whichever is greater, so
    /// that expired keys do not fill memory during hours of heavy writing. Half is enough, because
    /// a deletion is shorter than the write that created the key.
    pub(crate) fn keeps_expired_keys(&mut self) -> bool {
        if self.shard.commits.expired <= self.shard.journal.durable() {
            self.shard.commits.expired_bytes = 0;
        }
        let most = EXPIRED_BYTES_MAX.max(self.shard.journal.in_flight_bytes() / 2);
        self.shard.gated && self.shard.commits.expired_bytes > most
    }

    /// Accounts for deletions of expired keys. `before` is the length of this turn's effects before
    /// those deletions.
    pub(crate) fn note_expired(&mut self, before: usize) {
        let len = self.fx.len();
        if len > before {
            self.shard.commits.expired = JournalPos(self.shard.journal.position().0 + len as u64);
            self.shard.commits.expired_bytes += (len - before) as u64;
        }
    }

    /// Returns whether a client's write must wait before execution. Throttled writes are retried
    /// automatically.
    pub(crate) fn throttles_writes(&mut self) -> bool {
        let is_behind = self.is_quorum_behind();
        self.shard.commits.holds_back |= is_behind;
        is_behind
    }

    /// Updates the timer that measures how long nothing has committed, and retries throttled writes
    /// once throttling ends. Throttling also ends when the quorum has stopped committing, in which
    /// case the retried writes are rejected.
    pub(crate) fn resume_throttled_writes(&mut self) {
        let now_ms = self.now.mono_ms();
        match self.shard.journal.in_flight_bytes() {
            0 => self.shard.commits.rest(now_ms),
            _ => self.shard.commits.stand_still(now_ms),
        }
        if self.leads()
            && self.shard.journal.in_flight() == 0
            && self.pause().is_none()
            && self.holding.len() == 0
        {
            // An idle log is not stalled.
            self.budget.progress_ms = now_ms;
        }
        if self.shard.commits.holds_back && !self.is_quorum_behind() {
            self.shard.commits.holds_back = false;
            self.wake(Wait::Commit);
        }
    }

    fn end_commit(&mut self) {
        let Some(timed) = self.shard.commits.under_way.take() else {
            return;
        };
        let took_us = self.now.mono_us.saturating_sub(timed.begun_us);
        // Writes fail after this timeout.
        let limit_us = self.settings.durability_timeout_ms.saturating_mul(1000);
        self.shard.commits.learn(timed.behind, took_us, limit_us);
        self.shard
            .commits
            .waited
            .record(took_us.saturating_mul(1000));
        self.note_latency("durability-commit", took_us.saturating_mul(1000));
        let limits = self.settings.observed.logs[LogKind::Slow as usize];
        if limits.from.is_some_and(|from| took_us >= from.max(SLOW_US)) {
            let client = self.conns.get(timed.client);
            let entry = LogEntry {
                id: 0,
                at_s: self.now.unix_us / 1_000_000,
                value: took_us,
                argv: timed.argv,
                peer: client.map(|c| c.info.peer_name()).unwrap_or_default(),
                name: client.map(|c| c.identity.name().into()).unwrap_or_default(),
            };
            self.observer.log.push(LogKind::Slow, limits, entry);
        }
    }

    /// Returns how long data has been in flight without any commit, excluding time in which this
    /// node was busy. This detects followers that answer heartbeats while their disks hang.
    pub(crate) fn standstill_ms(&self) -> u64 {
        match self.shard.journal.in_flight_bytes() {
            0 => 0,
            _ => self.shard.commits.still_ms,
        }
    }
}
