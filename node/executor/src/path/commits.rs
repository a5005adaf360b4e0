//! Writes that wait because the quorum is behind: see [`Commits`].

use crate::connection::ConnId;
use crate::core::commits::{EXPIRED_BYTES_MAX, IN_FLIGHT_BYTES_MAX, SLOW_US, Timed};
use crate::core::observer::commandlog::{LogEntry, LogKind, shortened};
use crate::core::observer::secret_arguments;
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::table::Entry;

impl Executor {
    /// A command of this client has had effects that must reach `needs`.
    pub(crate) fn time_commit(
        &mut self,
        client: ConnId,
        entry: &Entry,
        argv: &[&[u8]],
        needs: JournalPos,
    ) {
        if self.core.shard.commits.under_way.is_none() && needs > self.core.shard.journal.durable()
        {
            let behind = self.core.shard.journal.in_flight_bytes();
            if behind == 0 {
                // What was slow may have been so long ago.
                self.core.shard.commits.in_flight_max = None;
                self.core.shard.commits.rest(self.core.now.mono_ms());
            }
            self.core.shard.commits.under_way = Some(Timed {
                needs,
                behind,
                begun_us: self.core.now.mono_us,
                client,
                argv: shortened(argv, &secret_arguments(entry, argv)),
            });
        }
    }

    /// The journal has become durable up to there.
    pub(crate) fn note_commits(&mut self, durable: JournalPos) {
        if self
            .core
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
        let now_us = self.core.now.mono_us;
        let is_late = |timed: &Timed| now_us.saturating_sub(timed.begun_us) >= limit_ms * 1000;
        if self
            .core
            .shard
            .commits
            .under_way
            .as_ref()
            .is_some_and(is_late)
        {
            self.end_commit();
        }
    }

    /// Nobody will ever hear of the write that is timed.
    pub(crate) fn abandon_commit(&mut self) {
        self.core.shard.commits.under_way = None;
        self.core.shard.commits.in_flight_max = None;
        self.core.shard.commits.written = JournalPos(0);
        self.core.shard.commits.expired = JournalPos(0);
    }

    /// Whether more waits for the quorum than it takes in time.
    ///
    /// Something else may keep the log full for hours, as slots do that come here. So clients wait
    /// only while some of it is theirs. Then all of them go on, not just the first: what is executed
    /// before the next entry is committed with it. Nor do they wait for a quorum that has stopped,
    /// or where another node leads. Most writes are refused then.
    fn is_quorum_behind(&self) -> bool {
        if !self.core.leads() {
            return false;
        }
        let in_flight = self.core.shard.journal.in_flight_bytes();
        let max = self.core.shard.commits.in_flight_max;
        let is_slow = max.is_some_and(|max| in_flight > max);
        let written = self.core.shard.commits.written;
        let is_theirs = written > self.core.shard.journal.durable()
            && written <= self.core.shard.journal.position();
        (is_slow && is_theirs || in_flight > IN_FLIGHT_BYTES_MAX)
            && !self.core.has_quorum_stopped(true)
    }

    /// Whether keys stay for now although their time has passed. Nobody reads them. Clients' writes
    /// would wait behind millions of deletions. And without a quorum these would gather until the
    /// log takes no more, which ends this node's leadership.
    ///
    /// Clients that write much may have far more in flight for hours. Then the deletions may be
    /// half of that, or memory would fill with keys that have expired. Half is enough: a deletion
    /// is shorter than the write that has made the key.
    pub(crate) fn keeps_expired_keys(&mut self) -> bool {
        if self.core.shard.commits.expired <= self.core.shard.journal.durable() {
            self.core.shard.commits.expired_bytes = 0;
        }
        let most = EXPIRED_BYTES_MAX.max(self.core.shard.journal.in_flight_bytes() / 2);
        self.core.shard.gated && self.core.shard.commits.expired_bytes > most
    }

    /// Keys that have expired were deleted. `before`: how long this turn's effects were without that.
    pub(crate) fn note_expired(&mut self, before: usize) {
        let len = self.core.fx.len();
        if len > before {
            self.core.shard.commits.expired =
                JournalPos(self.core.shard.journal.position().0 + len as u64);
            self.core.shard.commits.expired_bytes += (len - before) as u64;
        }
    }

    /// Whether a client's write has to wait before it is executed. It goes on by itself.
    pub(crate) fn holds_writes_back(&mut self) -> bool {
        let is_behind = self.is_quorum_behind();
        self.core.shard.commits.holds_back |= is_behind;
        is_behind
    }

    /// Has a client's write wait for that.
    pub(crate) fn hold_back(&mut self, id: ConnId, argv: &[&[u8]]) {
        self.park(id, argv.iter().map(|a| Box::from(*a)).collect());
        if let Some(c) = self.core.conns.get_mut(id) {
            c.held_back = true;
        }
    }

    /// The quorum has taken something.
    pub(crate) fn note_progress(&mut self) {
        self.core.shard.commits.rest(self.core.now.mono_ms());
        // Keys that have expired may have waited for that.
        if self.core.shard.commits.expired_bytes > EXPIRED_BYTES_MAX {
            self.upkeep.go_on_expiring();
        }
        self.let_writes_go_on();
    }

    /// Writes that were held back go on, or are refused if nothing moves any more.
    pub(crate) fn let_writes_go_on(&mut self) {
        let now_ms = self.core.now.mono_ms();
        match self.core.shard.journal.in_flight_bytes() {
            0 => self.core.shard.commits.rest(now_ms),
            _ => self.core.shard.commits.stand_still(now_ms),
        }
        if self.core.shard.commits.holds_back && !self.is_quorum_behind() {
            self.core.shard.commits.holds_back = false;
            self.core.retry_parked_later();
        }
    }

    fn end_commit(&mut self) {
        let Some(timed) = self.core.shard.commits.under_way.take() else {
            return;
        };
        let took_us = self.core.now.mono_us.saturating_sub(timed.begun_us);
        // Then writes are given up.
        let limit_us = self
            .core
            .settings
            .durability_timeout_ms
            .saturating_mul(1000);
        self.core
            .shard
            .commits
            .learn(timed.behind, took_us, limit_us);
        self.core
            .shard
            .commits
            .waited
            .record(took_us.saturating_mul(1000));
        self.core
            .note_latency("durability-commit", took_us.saturating_mul(1000));
        let limits = self.core.settings.observed.logs[LogKind::Slow as usize];
        if limits.from.is_some_and(|from| took_us >= from.max(SLOW_US)) {
            let client = self.core.conns.get(timed.client);
            let entry = LogEntry {
                id: 0,
                at_s: self.core.now.unix_us / 1_000_000,
                value: took_us,
                argv: timed.argv,
                peer: client.map(|c| c.info.peer_name()).unwrap_or_default(),
                name: client.map(|c| c.name.clone()).unwrap_or_default(),
            };
            self.core.observer.log.push(LogKind::Slow, limits, entry);
        }
    }
}
