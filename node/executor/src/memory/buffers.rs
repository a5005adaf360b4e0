//! The memory that is not data, and so causes neither eviction nor `OOM` errors.
//!
//! The owner of a buffer charges it to an [`Account`](crate::account::Account), normally
//! `core.budget.buffers`. The engine and the log cannot, because their crates are below this one, so
//! they report their totals. Memory that nothing charges counts as data. The end-to-end tests in
//! `buffers.rs` detect such memory.

use crate::core::Core;
use crate::executor::Executor;
use std::sync::Arc;

/// Client buffers up to this size are part of the process's fixed overhead, so that `maxmemory`
/// applies to `used_memory` itself on a quiet server.
const FIXED_BYTES: u64 = 64 << 10;
/// Within a turn, the buffers are measured again once memory has changed by this much. This limits
/// the data that an outdated measurement can evict.
const DRIFT_BYTES_MAX: u64 = 16 << 10;
/// Shared strings are scanned again after memory has changed by this much for each, which amortizes
/// the scan.
const SLACK_BYTES_EACH: u64 = 512;
const SLACK_BYTES_MAX: u64 = 8 << 20;
/// Maximum age of a scan.
const SCAN_MS: u64 = 1000;

/// The long strings that only replies keep alive, such as messages and overwritten values. A string
/// that a key shares is data. Nothing reports when that ends, so references are counted.
#[derive(Debug, Default)]
struct SharedStrings {
    /// Their size at the last scan, plus `slack_bytes`.
    bytes: u64,
    slack_bytes: u64,
    /// The used memory at the last scan.
    used_bytes: u64,
    /// The changes since then that may cancel out in the used memory.
    drift_bytes: u64,
    next_scan_ms: u64,
}

impl SharedStrings {
    fn refresh(&mut self, core: &Core, drift_bytes: u64) {
        if core.budget.sharing.is_empty() {
            *self = SharedStrings::default();
            return;
        }
        let (used_bytes, now_ms) = (core.used_memory(), core.now.mono_ms());
        self.drift_bytes = self.drift_bytes.saturating_add(drift_bytes);
        let drift = (used_bytes.abs_diff(self.used_bytes)).saturating_add(self.drift_bytes);
        if drift <= self.slack_bytes && now_ms < self.next_scan_ms {
            return;
        }
        let clients = (core.budget.sharing.iter()).filter_map(|id| core.conns.get(*id));
        let mut strings: Vec<_> = clients.flat_map(|c| c.out.blobs.strings()).collect();
        strings.sort_unstable_by_key(|it| Arc::as_ptr(it));
        let unshared = (strings.chunk_by(|a, b| Arc::ptr_eq(a, b)))
            // A weak reference means that a reader of the log is charged for it.
            .filter(|all| Arc::strong_count(all[0]) == all.len() && Arc::weak_count(all[0]) == 0)
            .map(|all| holdfast_heap::block_bytes(all[0].capacity()) as u64);
        let slack_bytes = (strings.len() as u64 * SLACK_BYTES_EACH).min(SLACK_BYTES_MAX);
        *self = SharedStrings {
            bytes: unshared.sum::<u64>() + slack_bytes,
            slack_bytes,
            used_bytes,
            drift_bytes: 0,
            next_scan_ms: now_ms + SCAN_MS,
        };
    }
}

/// The last measurement of all buffers, which a full cache consults for every command.
#[derive(Debug, Default)]
pub(super) struct Buffers {
    bytes: u64,
    /// The used memory and the turn at that time.
    used_bytes: u64,
    turn: u64,
    /// Deleting a value that is still being read turns data into such memory, at the same total.
    superseded_bytes: usize,
    /// The changes since then that may cancel out in the used memory.
    drift_bytes: u64,
    shared_strings: SharedStrings,
}

impl Buffers {
    /// Records that `bytes` of data may have taken the place of buffers, or the reverse.
    #[inline]
    pub(super) fn note_drift(&mut self, bytes: u64) {
        self.drift_bytes = self.drift_bytes.saturating_add(bytes);
    }
}

/// Returns the used memory without the buffers.
#[inline]
pub(super) fn data_bytes(ex: &mut Executor) -> u64 {
    let (used, last) = (ex.core.used_memory(), &ex.memory.buffers);
    let drift = used
        .abs_diff(last.used_bytes)
        .saturating_add(
            ex.core
                .engine
                .superseded_bytes()
                .abs_diff(last.superseded_bytes) as u64,
        )
        .saturating_add(last.drift_bytes);
    if drift < DRIFT_BYTES_MAX && last.turn == ex.core.stats.turns {
        return used.saturating_sub(last.bytes);
    }
    measure_buffers(ex);
    (ex.memory.buffers.used_bytes).saturating_sub(ex.memory.buffers.bytes)
}

/// Brings [`bytes_for_others`] up to date.
pub(crate) fn measure_buffers(ex: &mut Executor) {
    ex.core.settle_accounts();
    let last = &mut ex.memory.buffers;
    last.shared_strings.refresh(&ex.core, last.drift_bytes);
    // Other threads allocate and free buffers meanwhile. Only memory that is in use both before and
    // after the accounts are read can be data.
    let (before, bytes) = (ex.core.used_memory(), bytes_for_others(ex));
    let last = &mut ex.memory.buffers;
    last.superseded_bytes = ex.core.engine.superseded_bytes();
    last.used_bytes = before.min(ex.core.used_memory());
    (last.bytes, last.turn, last.drift_bytes) = (bytes, ex.core.stats.turns, 0);
}

/// Returns all memory that is not data.
pub(crate) fn bytes_for_others(ex: &Executor) -> u64 {
    let (core, budget) = (&ex.core, &ex.core.budget);
    let logged = if core.shard.gated { core.fx.len() } else { 0 };
    let effects = (core.fx.capacity().max(core.fx.len()) - logged) as u64;
    let clients = budget.io.buffers.get() + ex.memory.buffers.shared_strings.bytes;
    // A link charges its output only at the end of the turn. Until then, its buffer doubles.
    let links = 2 * ex.forwarding.unsent_bytes(0) as u64;
    let logs = (core.observer.log.allocated_bytes() + ex.access.log.bytes()) as u64;
    (clients + links + effects + logs + budget.bus.get()).saturating_sub(FIXED_BYTES)
        + budget.buffers.get()
        + (core.engine.snapshot_file_bytes() + core.engine.derived_result_bytes()) as u64
        + (core.engine.superseded_bytes() + holdfast_engine::boxed::cache_bytes()) as u64
        + ex.forwarding.asking.allocated_bytes() as u64
        + bytes_for_quorum(core)
}

/// Returns the memory of the shard's log: its entries, the tracking of their keys, and the receipts
/// of forwarded commands.
pub(crate) fn bytes_for_quorum(core: &Core) -> u64 {
    if !core.shard.gated {
        return 0;
    }
    let journal = &core.shard.journal;
    let receipts = journal
        .shard_state()
        .map_or(0, |it| it.receipts.memory_bytes());
    let keys = core.shard.gate.memory_bytes() + core.engine.uncommitted_bytes();
    journal.memory_bytes() + (core.fx.len() + keys + receipts) as u64
}
