//! The memory that is not data, and so causes neither eviction nor `OOM` errors.
//!
//! Connections, I/O threads, forwarding links and log entries charge an
//! [`Account`](crate::account::Account) until they are dropped. A new buffer should do the same.
//! Files, snapshots and migrations already count their bytes for flow control, and report those.

use crate::core::Core;
use crate::executor::Executor;
use crate::persistence::rdb::save::Saving;
use std::sync::Arc;

/// Client buffers up to this size are part of the process's fixed overhead, so that `maxmemory`
/// applies to `used_memory` itself on a quiet server.
const FIXED_BYTES: u64 = 64 << 10;
/// Shared strings are scanned again after memory has changed by this much for each, which amortizes
/// the scan.
const SLACK_BYTES_EACH: u64 = 512;
const SLACK_BYTES_MAX: u64 = 8 << 20;
/// Maximum age of a scan.
const SCAN_MS: u64 = 1000;

/// The long strings that only replies keep alive, such as messages and overwritten values. A string
/// that a key shares is data. Nothing reports when that ends, so references are counted.
#[derive(Debug, Default)]
pub(super) struct SharedStrings {
    /// Their size at the last scan, plus `slack_bytes`.
    bytes: u64,
    slack_bytes: u64,
    /// The used memory at the last scan.
    used_bytes: u64,
    next_scan_ms: u64,
}

impl SharedStrings {
    fn refresh(&mut self, core: &Core) {
        if core.budget.sharing.is_empty() {
            *self = SharedStrings::default();
            return;
        }
        let (used_bytes, now_ms) = (core.used_memory(), core.now.mono_ms());
        if used_bytes.abs_diff(self.used_bytes) <= self.slack_bytes && now_ms < self.next_scan_ms {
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
            next_scan_ms: now_ms + SCAN_MS,
        };
    }
}

/// Brings [`bytes_for_others`] up to date.
pub(crate) fn measure_buffers(ex: &mut Executor) {
    ex.core.settle_accounts();
    ex.memory.shared_strings.refresh(&ex.core);
}

/// Returns the memory of all buffers, and the garbage of scripts.
pub(crate) fn bytes_for_others(ex: &Executor) -> u64 {
    bytes_for_clients(ex)
        + bytes_for_quorum(&ex.core)
        + bytes_for_streams(ex)
        + ex.scripts.garbage_bytes()
}

fn bytes_for_clients(ex: &Executor) -> u64 {
    let core = &ex.core;
    // Migrations and the quorum report the effects that they will receive.
    let effects = match core.shard.gated || ex.migrate.migrates() {
        true => 0,
        false => core.fx.len(),
    };
    (core.budget.io.buffers.get() + ex.memory.shared_strings.bytes + effects as u64)
        .saturating_sub(FIXED_BYTES)
}

/// Returns the memory of the shard's log: its entries, the tracking of their keys, and the receipts
/// of forwarded commands.
pub(crate) fn bytes_for_quorum(core: &Core) -> u64 {
    if !core.shard.gated {
        return 0;
    }
    let journal = &core.shard.journal;
    let receipts = journal.shard_state().map_or(0, |it| it.receipts.size());
    let keys = core.shard.gate.memory_bytes() + core.engine.uncommitted_bytes();
    journal.memory_bytes() + (core.fx.len() + keys + receipts) as u64
}

/// Returns the data queued for replicas, files, readers of the log and slot migrations.
fn bytes_for_streams(ex: &Executor) -> u64 {
    let transfer = ex.replicas.transfer().map(|it| it.saving());
    let savings = [ex.persist.saving(), ex.aof.rewriting(), transfer];
    let saves = savings.into_iter().flatten().map(Saving::bytes_beyond_sink);
    let snapshots =
        ex.core.engine.snapshot_file_bytes() + saves.sum::<usize>() + ex.snapshot.writing_bytes();
    let backlog = ex.replicas.bytes_beyond(ex.core.settings.backlog_bytes);
    (snapshots + backlog) as u64
        + ex.core.budget.replicas.get()
        + ex.aof.buffered_bytes(&ex.core)
        + ex.log_memory.bytes()
        + ex.migrate.buffer_bytes(&ex.core)
}
