//! Writes are timed, and held back while the quorum is behind.

use super::{EXPIRED_BYTES_MAX, IN_FLIGHT_BYTES_MAX, SLOW_US, Timed};
use crate::connection::ConnId;
use crate::core::Core;
use crate::core::observer::commandlog::{LogEntry, LogKind, shortened};
use crate::core::observer::secret_arguments;
use crate::journal::JournalPos;
use crate::table::Entry;

impl Core {
    /// A command of this client has had effects that must reach `needs`.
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
                // What was slow may have been so long ago.
                self.shard.commits.in_flight_max = None;
                self.shard.commits.rest(self.now.mono_ms());
            }
            self.shard.commits.under_way = Some(Timed {
                needs,
                behind,
                begun_us: self.now.mono_us,
                client,
                argv: shortened(argv, &secret_arguments(entry, argv)),
            });
        }
    }

    /// The journal has become durable up to there.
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

    /// What has waited for so long is given up.
    pub(crate) fn note_late_commit(&mut self, limit_ms: u64) {
        let now_us = self.now.mono_us;
        let is_late = |timed: &Timed| now_us.saturating_sub(timed.begun_us) >= limit_ms * 1000;
        if self.shard.commits.under_way.as_ref().is_some_and(is_late) {
            self.end_commit();
        }
    }

    /// Nobody will ever hear of the write that is timed.
    pub(crate) fn abandon_commit(&mut self) {
        self.shard.commits.under_way = None;
        self.shard.commits.in_flight_max = None;
        self.shard.commits.written = JournalPos(0);
        self.shard.commits.expired = JournalPos(0);
    }

    /// Whether more waits for the quorum than it takes in time.
    ///
    /// Something else may keep the log full for hours, as slots do that come here. So clients wait
    /// only while some of it is theirs. Then all of them go on, not just the first: what is executed
    /// before the next entry is committed with it. Nor do they wait for a quorum that has stopped,
    /// or where another node leads. Most writes are refused then.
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
        (is_slow && is_theirs || in_flight > IN_FLIGHT_BYTES_MAX) && !self.has_quorum_stopped(true)
    }

    /// Whether keys stay for now although their time has passed. Nobody reads them. Clients' writes
    /// would wait behind millions of deletions. And without a quorum these would gather until the
    /// log takes no more, which ends this node's leadership.
    ///
    /// Clients that write much may have far more in flight for hours. Then the deletions may be
    /// half of that, or memory would fill with keys that have expired. Half is enough: a deletion
    /// is shorter than the write that has made the key.
    pub(crate) fn keeps_expired_keys(&mut self) -> bool {
        if self.shard.commits.expired <= self.shard.journal.durable() {
            self.shard.commits.expired_bytes = 0;
        }
        let most = EXPIRED_BYTES_MAX.max(self.shard.journal.in_flight_bytes() / 2);
        self.shard.gated && self.shard.commits.expired_bytes > most
    }

    /// Keys that have expired were deleted. `before`: how long this turn's effects were without that.
    pub(crate) fn note_expired(&mut self, before: usize) {
        let len = self.fx.len();
        if len > before {
            self.shard.commits.expired = JournalPos(self.shard.journal.position().0 + len as u64);
            self.shard.commits.expired_bytes += (len - before) as u64;
        }
    }

    /// Whether a client's write has to wait before it is executed. It goes on by itself.
    pub(crate) fn holds_writes_back(&mut self) -> bool {
        let is_behind = self.is_quorum_behind();
        self.shard.commits.holds_back |= is_behind;
        is_behind
    }

    /// Writes that were held back go on, or are refused if nothing moves any more.
    pub(crate) fn let_writes_go_on(&mut self) {
        let now_ms = self.now.mono_ms();
        match self.shard.journal.in_flight_bytes() {
            0 => self.shard.commits.rest(now_ms),
            _ => self.shard.commits.stand_still(now_ms),
        }
        if self.shard.commits.holds_back && !self.is_quorum_behind() {
            self.shard.commits.holds_back = false;
            self.retry_parked_later();
        }
    }

    fn end_commit(&mut self) {
        let Some(timed) = self.shard.commits.under_way.take() else {
            return;
        };
        let took_us = self.now.mono_us.saturating_sub(timed.begun_us);
        // Then writes are given up.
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

    /// For how long nothing has been committed although something is in flight. The others may
    /// answer heartbeats while their disks hang. Time in which this node was busy does not count.
    pub(crate) fn standstill_ms(&self) -> u64 {
        match self.shard.journal.in_flight_bytes() {
            0 => 0,
            _ => self.shard.commits.still_ms,
        }
    }
}
