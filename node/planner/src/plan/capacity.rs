//! Decides whether the target of a migration, a new member or a new primary has enough memory.
//!
//! A cache is normally full, and makes room by evicting its own keys. It cannot evict the keys of a
//! running import, so each migration must be small compared with its `maxmemory`.

use super::matching::{Matched, Wanted};
use crate::cluster::{Node, Shard};
use crate::compatibility::{self, Transfer};
use crate::report::Usage;
use crate::{NodeReport, Shape};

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
    let from = matched.cluster.primary_report(source)?;
    target.data_nodes().filter(|_| bytes > 0).find_map(|node| {
        let usage = usage_after_joining(node.report.as_ref()?, from);
        let shortage = shortage(&usage, bytes, matched.shape.may_evict)?;
        Some(format!("{} {shortage}", node.name))
    })
}

/// Checks that `node` could take over the data of `primary`.
pub(super) fn check_successor(shape: &Shape, node: &Node, primary: &Node) -> Result<(), String> {
    compatibility::check(node, primary, Transfer::Succession)?;
    check_memory(node, primary, shape.may_evict)
}

/// Checks that the data of `primary` fits into `node`. It does if the limits are the same, even if
/// the primary is full.
pub(super) fn check_memory(node: &Node, primary: &Node, may_evict: bool) -> Result<(), String> {
    let (Some(report), Some(from)) = (&node.report, &primary.report) else {
        return Ok(());
    };
    let own = usage_after_joining(report, from);
    if node.peer.is_witness || from.usage.keys == 0 || limit(&own) >= limit(&from.usage) {
        return Ok(());
    }
    let filled = Usage {
        maxmemory_bytes: own.maxmemory_bytes,
        system_memory_bytes: own.system_memory_bytes,
        memory_limit_bytes: own.memory_limit_bytes,
        evictable_bytes: from.usage.evictable_bytes.filter(|_| report.is_cache()),
        ..from.usage.clone()
    };
    shortage(&filled, 0, may_evict).map_or(Ok(()), |it| Err(format!("{} {it}", node.name)))
}

/// Returns the node's usage, with the replicated `maxmemory` of `member` if that will raise its own.
fn usage_after_joining(node: &NodeReport, member: &NodeReport) -> Usage {
    let inherits =
        (node.is_maxmemory_shared, member.is_maxmemory_shared) == (Some(false), Some(true));
    let mut usage = node.usage.clone();
    if inherits && limit(&usage) < limit(&member.usage) {
        usage.maxmemory_bytes = member.usage.maxmemory_bytes;
    }
    usage
}

fn limit(usage: &Usage) -> u64 {
    let limits = [usage.maxmemory_bytes, host_bytes(usage)].into_iter();
    limits.filter(|it| *it > 0).min().unwrap_or(u64::MAX)
}

/// Returns the memory of a node's container or machine, or 0 if unknown.
fn host_bytes(usage: &Usage) -> u64 {
    let limits = [usage.system_memory_bytes, usage.memory_limit_bytes].into_iter();
    limits.filter(|it| *it > 0).min().unwrap_or(0)
}

fn shortage(usage: &Usage, bytes: u64, may_evict: bool) -> Option<String> {
    let exceeds = |used: u64, limit: u64, what: &str, remedy: &str| {
        (limit > 0 && used + bytes > limit).then(|| {
            let (needed, limit) = ((used + bytes).div_ceil(1 << 20), limit >> 20);
            format!("would need at least {needed} MiB, but {what} {limit} MiB. {remedy}")
        })
    };
    let (max, machine) = (usage.maxmemory_bytes, host_bytes(usage));
    if max == 0 || (1..max).contains(&machine) {
        let remedy = "Give it more memory, or delete keys";
        return exceeds(usage.memory_bytes, machine, "its machine has", remedy);
    }
    let exceeds = |used, remedy| exceeds(used, max, "its 'maxmemory' is", remedy);
    let remedy = "Raise 'maxmemory', or delete keys";
    exceeds(usage.unevictable_bytes(), remedy).or_else(|| {
        // Raising `maxmemory` is no remedy, because a busy cache fills up again.
        let remedy = "To let the cache evict what does not fit, pass --allow-eviction";
        exceeds(usage.counted_bytes(), remedy).filter(|_| !may_evict)
    })
}
