//! Group commit: decides how long effects are batched before they become an entry of the shard's
//! log.
//!
//! While an entry is in flight, the next one follows after 40 % of the fastest commit, plus the
//! time that commits spend in queues. Entries thus overlap while they only wait for the network and
//! the disks, and batches grow when these or the cores are saturated. An entry also waits briefly for
//! the clients that a commit has just answered.

use crate::core::RunState;
use crate::executor::Executor;
use crate::journal::JournalPos;
use holdfast_raft_log::batch_sizes::varied;
use std::ops::RangeInclusive;

/// Bounds of the interval between entries. Each costs all members a sync and several wakeups.
const PACE_US: RangeInclusive<u64> = 1000..=4000;
/// Maximum time for which an entry waits for the clients that the last commit answered.
const GATHER_MS: u64 = 2;
/// Clients on other nodes may be too slow to write again before the batching deadline. When that
/// happens, they are not waited for during this many commits.
const FORWARDED_CLIENTS_SKIPPED: u8 = 200;

/// State for group commit. Most clients that a commit has just answered write again immediately,
/// and those writes should share one log entry. Otherwise the first write would get an entry of its
/// own, and all others would have to wait for its commit.
#[derive(Debug, Default)]
pub(crate) struct GroupCommit {
    entry_at_us: u64,
    /// When the batch got its first effects.
    opened_us: Option<u64>,
    /// The end of the entry whose commit is being timed, and when it was appended.
    timed: Option<(JournalPos, u64)>,
    /// Moving average of the duration of a commit.
    commit_us: u64,
    /// The duration of the fastest commit. It rises slowly, in case the members have changed.
    fastest_us: Option<u64>,
    /// Number of clients that were waiting before the last commit.
    size: usize,
    /// Time until which the next log entry may wait for the clients that the last commit answered.
    until_ms: u64,
    /// Whether the last commit answered several clients during the current event loop iteration.
    is_new: bool,
    /// Bytes of effects batched at the end of the last turn.
    effects: usize,
    /// Whether the last commit answered clients of other nodes. Their next writes must cross the
    /// network, so they take longer than one event loop iteration to arrive.
    has_forwarded_clients: bool,
    /// Number of further commits during which group commit does not wait for forwarded clients.
    forwarded_clients_skipped: u8,
}

impl GroupCommit {
    /// Records a commit. `waited` clients were waiting before it, and `answered` clients got their
    /// replies from it. `has_forwarded_clients` means that several of the answered clients are
    /// connected to other nodes.
    pub fn on_commit(
        &mut self,
        waited: usize,
        answered: usize,
        has_forwarded_clients: bool,
        now_ms: u64,
    ) {
        self.has_forwarded_clients = has_forwarded_clients && self.forwarded_clients_skipped == 0;
        self.forwarded_clients_skipped = self.forwarded_clients_skipped.saturating_sub(1);
        self.is_new = answered > 1;
        self.size = if self.is_new { waited } else { 0 };
        self.until_ms = now_ms + GATHER_MS;
    }

    /// Returns whether to delay the next log entry, so that more of the clients that the last
    /// commit answered can add their next write to it.
    ///
    /// `waiting` is the number of clients that are waiting for a commit now. The entry is only
    /// delayed while that is lower than before the last commit, and only until the deadline. More
    /// writes must also be likely, for one of these reasons:
    ///
    /// - The clients were answered only in this event loop iteration.
    /// - Some of them are connected to other nodes.
    /// - The size of the batch, `effects`, has grown in this iteration.
    pub fn awaits_more(&self, waiting: usize, effects: usize, now_ms: u64) -> bool {
        waiting < self.size
            && (self.is_new || self.has_forwarded_clients || effects > self.effects)
            && now_ms < self.until_ms
    }

    /// Starts timing the commit of the entry that ends at `end`, unless an earlier one is timed.
    pub fn time_entry(&mut self, end: JournalPos, now_us: u64) {
        // Positions go back when uncommitted entries are lost.
        self.timed.take_if(|(timed, _)| *timed >= end);
        self.timed.get_or_insert((end, now_us));
    }

    /// Completes the timing if its entry is `durable`.
    pub fn time_commit(&mut self, durable: JournalPos, now_us: u64) {
        if let Some((_, begun_us)) = self.timed.take_if(|(end, _)| *end <= durable) {
            // The bound lets the average forget a stall soon.
            let took_us = now_us.saturating_sub(begun_us).min(2 * PACE_US.end());
            self.commit_us = (self.commit_us * 7 + took_us) / 8;
            self.fastest_us = Some(self.fastest_us.map_or(took_us, |it| took_us.min(it + 1)));
        }
    }

    /// Records that the batch has effects.
    pub fn on_effects(&mut self, now_us: u64) {
        self.opened_us.get_or_insert(now_us);
    }

    /// Returns the interval between entries. An overdue commit counts before it ends.
    fn pace_us(&self) -> u64 {
        let pending_us = (self.timed).map_or(0, |(_, at)| self.entry_at_us.saturating_sub(at));
        let overlap_us = self.fastest_us.unwrap_or(0) * 3 / 5;
        let pace_us = self.commit_us.max(pending_us).saturating_sub(overlap_us);
        pace_us.clamp(*PACE_US.start(), *PACE_US.end())
    }

    /// Returns when to check for further writes.
    pub fn next_look_ms(&self, now_ms: u64) -> u64 {
        match self.has_forwarded_clients {
            true => self.until_ms,
            // Check again at once. The next event loop iteration shows whether other clients have
            // written too.
            false => now_ms,
        }
    }

    /// Records that the batched effects have become an entry.
    pub fn on_entry(&mut self, waiting: usize, now_us: u64) {
        if std::mem::take(&mut self.has_forwarded_clients) && waiting < self.size {
            self.forwarded_clients_skipped = FORWARDED_CLIENTS_SKIPPED;
        }
        self.entry_at_us = now_us;
        self.opened_us = None;
    }

    /// Records the bytes of effects that are still batched at the end of the turn.
    pub fn end_turn(&mut self, effects: usize) {
        (self.is_new, self.effects) = (false, effects);
    }
}

/// Maximum batching delay if the effects are only imported slot data, which no client waits for.
const BATCH_IMPORTS_US: u64 = 10_000;

/// Batched effects of this size become an entry immediately.
const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// Whether to keep collecting writes instead of putting the pending ones into a log entry now.
/// Any request from the control thread flushes the batch.
pub(crate) fn batches_effects(ex: &Executor) -> bool {
    let (waiting, effects) = (ex.core.holding.len(), ex.core.fx.len());
    let now_ms = ex.core.now.mono_ms();
    ex.core.shard.gated
        && (entry_due_us(ex).is_some() || ex.group_commit.awaits_more(waiting, effects, now_ms))
        && effects < varied(BATCH_BYTES_MAX, 32)
        && !has_ample_batch(ex)
        && !ex.migrate.exports_slots()
        && !ex.migrate.fills_entry()
        && ex.core.run_state == RunState::Running
}

/// Whether several clients have filled the batch for a whole interval. It then commits while the
/// commands of other clients execute.
fn has_ample_batch(ex: &Executor) -> bool {
    let (group, now_us) = (&ex.group_commit, ex.core.now.mono_us);
    ex.core.holding.len() > 1
        && group
            .opened_us
            .is_some_and(|at| now_us > at + group.pace_us())
}

/// Called between groups of clients. Returns whether the batch is large enough to be appended.
#[inline]
pub(crate) fn is_batch_ample(ex: &mut Executor) -> bool {
    if !ex.core.shard.gated || ex.core.fx.is_empty() {
        return false;
    }
    ex.group_commit.on_effects(ex.core.now.mono_us);
    has_ample_batch(ex)
}

/// Returns the time until which an entry in flight delays the next one, unless that has passed.
pub(crate) fn entry_due_us(ex: &Executor) -> Option<u64> {
    if ex.core.shard.journal.in_flight() == 0 {
        return None;
    }
    let interval_us = match ex.migrate.has_only_moved_data(&ex.core) {
        true => BATCH_IMPORTS_US,
        false => ex.group_commit.pace_us(),
    };
    Some(ex.group_commit.entry_at_us + interval_us).filter(|at| *at > ex.core.now.mono_us)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_grows_with_queueing_within_bounds() {
        let mut group = GroupCommit::default();
        for (took_us, pace_us) in [(3600, 1440), (4600, 2405), (90_000, 4000), (400, 1000)] {
            for at_us in (1..60).map(|n| n * 100_000) {
                group.time_entry(JournalPos(at_us), at_us);
                group.time_commit(JournalPos(at_us), at_us + took_us);
            }
            assert!(group.pace_us().abs_diff(pace_us) < 20, "{took_us}");
        }
    }

    #[test]
    fn entries_slow_down_during_a_stall() {
        let (mut group, mut now_us) = (GroupCommit::default(), 0);
        let intervals = [(); 5].map(|()| {
            group.on_entry(0, now_us);
            group.time_entry(JournalPos(now_us), now_us);
            now_us += group.pace_us();
            group.pace_us()
        });
        assert_eq!(intervals, [1000, 1000, 2000, 4000, 4000]);
    }
}
