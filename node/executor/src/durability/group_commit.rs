//! Group commit: decides how long effects are batched before they become an entry of the shard's
//! log.

use crate::core::Core;
use crate::core::RunState;
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::migration::exec::ExecMigrations;
use holdfast_raft_log::batch_sizes::varied;

/// Maximum time for which effects are batched while an entry is in flight.
const BATCH_MS: u64 = 4;
/// Maximum time for which an entry waits for the clients that the last commit answered.
const GATHER_MS: u64 = 2;
/// Number of uncommitted entries at which ample batches are no longer appended early.
const OVERLAP_MAX: usize = 2;
/// Longer commits count as this long, so that a stall is soon forgotten.
const COMMIT_US_MAX: u64 = 10_000;
/// Clients on other nodes may be too slow to write again before the batching deadline. When that
/// happens, they are not waited for during this many commits.
const FORWARDED_CLIENTS_SKIPPED: u8 = 200;

/// State for group commit. Most clients that a commit has just answered write again immediately,
/// and those writes should share one log entry. Otherwise the first write would get an entry of its
/// own, and all others would have to wait for its commit.
#[derive(Debug, Default)]
pub(crate) struct GroupCommit {
    entry_at_ms: u64,
    /// When the batch got its first effects.
    opened_us: Option<u64>,
    /// The end of the entry whose commit is being timed, and when it was appended.
    timed: Option<(JournalPos, u64)>,
    /// Moving average of the duration of a commit.
    commit_us: u64,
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
            let took_us = now_us.saturating_sub(begun_us).min(COMMIT_US_MAX);
            self.commit_us = (self.commit_us * 7 + took_us) / 8;
        }
    }

    /// Records that the batch has effects.
    pub fn on_effects(&mut self, now_us: u64) {
        self.opened_us.get_or_insert(now_us);
    }

    /// Returns whether to append the batch now, so that it commits while the commands of other
    /// clients execute. That pays once the batch has been open for as long as a commit takes.
    /// Batches therefore grow when the disks, the network or the cores are saturated.
    pub fn is_ample(&self, in_flight: usize, now_us: u64) -> bool {
        in_flight < OVERLAP_MAX && (self.opened_us).is_some_and(|at| now_us > at + self.commit_us)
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

    /// Returns when the batched effects must be proposed: `batch_ms` after the last entry.
    pub fn due_ms(&self, batch_ms: u64) -> u64 {
        self.entry_at_ms + batch_ms
    }

    /// Records that the batched effects have become an entry.
    pub fn on_entry(&mut self, waiting: usize, now_ms: u64) {
        if std::mem::take(&mut self.has_forwarded_clients) && waiting < self.size {
            self.forwarded_clients_skipped = FORWARDED_CLIENTS_SKIPPED;
        }
        self.entry_at_ms = now_ms;
        self.opened_us = None;
    }

    /// Records the bytes of effects that are still batched at the end of the turn.
    pub fn end_turn(&mut self, effects: usize) {
        (self.is_new, self.effects) = (false, effects);
    }
}

/// Maximum batching delay if the effects are only imported slot data, which no client waits for.
const BATCH_IMPORTS_MS: u64 = 10;

/// Batched effects of this size become an entry immediately.
const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// Whether to keep collecting writes instead of putting the pending ones into a log entry now.
///
/// Writes are collected while an earlier entry is uncommitted. Every entry, however small,
/// costs each member a disk write and the leader two messages. And an entry that is queued
/// behind another would hardly commit sooner.
///
/// When the earlier entry commits, its clients are answered, and their next writes join the
/// batch before it is appended. Any request from the control thread flushes the batch.
pub(crate) fn batches_effects(ex: &Executor) -> bool {
    let (waiting, effects) = (ex.core.holding.len(), ex.core.fx.len());
    let now_ms = ex.core.now.mono_ms();
    ex.core.shard.gated
        && match ex.core.shard.journal.in_flight() {
            0 => ex.group_commit.awaits_more(waiting, effects, now_ms),
            _ => now_ms < ex.group_commit.due_ms(batch_ms(&ex.core, &ex.migrate)),
        }
        && effects < varied(BATCH_BYTES_MAX, 32)
        && !has_ample_batch(ex)
        && !ex.migrate.exports_slots()
        && !ex.migrate.fills_entry()
        && ex.core.run_state == RunState::Running
}

/// Whether clients wait for enough pending writes to justify a log entry of their own.
fn has_ample_batch(ex: &Executor) -> bool {
    let in_flight = ex.core.shard.journal.in_flight();
    ex.core.holding.len() > 1 && ex.group_commit.is_ample(in_flight, ex.core.now.mono_us)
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

pub(crate) fn batch_ms(core: &Core, migrate: &ExecMigrations) -> u64 {
    match migrate.has_only_moved_data(core) {
        true => BATCH_IMPORTS_MS,
        false => BATCH_MS,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn commit(group_commit: &mut GroupCommit, at_us: u64, took_us: u64) {
        group_commit.time_entry(JournalPos(at_us), at_us);
        group_commit.time_commit(JournalPos(at_us), at_us + took_us);
    }

    #[test]
    fn batches_grow_with_the_duration_of_commits() {
        let mut g = GroupCommit::default();
        for took_us in [400, 3000, 400] {
            (1..60).for_each(|n| commit(&mut g, n * 10_000, took_us));
            g.on_entry(0, 0);
            assert!(!g.is_ample(0, u64::MAX));
            g.on_effects(0);
            g.on_effects(took_us);
            assert!(g.is_ample(1, took_us + 20) && !g.is_ample(1, took_us - 20));
            assert!(!g.is_ample(OVERLAP_MAX, u64::MAX));
        }
    }
}
