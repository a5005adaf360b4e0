//! Decides whether the target of a migration has enough memory.
//!
//! A cache is normally full, and makes room by evicting its own keys. It cannot evict the keys of a
//! running import, so each migration must be small compared with its `maxmemory`.

use super::matching::{Matched, Wanted};
use crate::NodeReport;
use crate::cluster::Shard;

/// The approximate size limit of one migration. It bounds the work that a failure discards, and the
/// time for which other steps wait.
const BATCH_BYTES: u64 = 256 << 20;
/// The number of migrations that fit into a cache. This leaves room for slots that have grown since
/// they were measured.
const BATCHES_PER_CACHE: u64 = 8;

/// Returns the approximate size limit of one migration to `target`.
pub(super) fn batch_bytes(target: &Wanted<'_>) -> u64 {
    let reports = target.data_nodes().filter_map(|it| it.report.as_ref());
    reports
        .filter(|it| it.is_cache())
        .map(|it| it.usage.maxmemory_bytes.div_ceil(BATCHES_PER_CACHE))
        .fold(BATCH_BYTES, u64::min)
}

/// Returns a message if a node of `target` has no room for `bytes` from `source`.
pub(super) fn overflow(
    matched: &Matched<'_>,
    source: &Shard,
    target: &Wanted<'_>,
    bytes: u64,
) -> Option<String> {
    // A source that stays gains the room that the target loses.
    let may_evict = matched.shape.may_evict || matched.wanted(source).is_some();
    target.data_nodes().filter(|_| bytes > 0).find_map(|node| {
        let shortage = shortage(node.report.as_ref()?, bytes, may_evict)?;
        Some(format!("{} {shortage}", node.name))
    })
}

fn shortage(report: &NodeReport, bytes: u64, may_evict: bool) -> Option<String> {
    let usage = &report.usage;
    let exceeds = |used: u64, limit: u64, what: &str, remedy: &str| {
        (limit > 0 && used + bytes > limit).then(|| {
            let (needed, limit) = ((used + bytes).div_ceil(1 << 20), limit >> 20);
            format!("would need at least {needed} MiB, but {what} {limit} MiB. {remedy}")
        })
    };
    let (max, machine) = (usage.maxmemory_bytes, usage.system_memory_bytes);
    if max == 0 || (1..max).contains(&machine) {
        let remedy = "Give it more memory, or delete keys";
        return exceeds(usage.memory_bytes, machine, "its machine has", remedy);
    }
    let exceeds = |used, remedy| exceeds(used, max, "its 'maxmemory' is", remedy);
    exceeds(
        usage.unevictable_bytes(),
        "Raise 'maxmemory', or delete keys",
    )
    .or_else(|| {
        // Raising `maxmemory` is no remedy, because a busy cache fills up again.
        let remedy = "To let the cache evict what does not fit, pass --allow-eviction";
        exceeds(usage.counted_bytes(), remedy).filter(|_| !may_evict)
    })
}
