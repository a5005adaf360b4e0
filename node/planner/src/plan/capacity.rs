//! Decides whether the target of a migration, a new member or a new primary has enough memory and,
//! with tiering, disk space.
//!
//! A cache is normally full, and makes room by evicting its own keys. It cannot evict the keys of a
//! running import, so each migration must be small compared with its `maxmemory`.

use super::matching::{Matched, Wanted};
use crate::cluster::{Node, Shard};
use crate::compatibility::{self, Transfer};
use crate::report::{Tiering, Usage};
use crate::{NodeReport, Shape};

/// The approximate size limit of one migration. It bounds the work that a failure discards, and the
/// time for which other steps wait.
const BATCH_BYTES: u64 = 256 << 20;
/// The number of migrations that fit into a cache. This leaves room for slots that have grown since
/// they were measured.
const BATCHES_PER_CACHE: u64 = 8;
/// The share of the free disk space that the store lets cold values fill.
const LIVE_PERCENT_MAX: u64 = 80;
/// Raising a limit is no remedy, because a busy cache fills up again.
const ALLOW_EVICTION: &str = "To let the cache evict what does not fit, pass --allow-eviction";

/// Returns the approximate size limit of one migration to `target`.
pub(super) fn batch_bytes(target: &Wanted<'_>) -> u64 {
    let reports = target.data_nodes().filter_map(|it| it.report.as_ref());
    reports
        .filter(|it| it.is_cache())
        .map(|it| it.data_limit_bytes().div_ceil(BATCHES_PER_CACHE))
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
    let unspillable = (bytes as f64 * from.usage.share(from.usage.unspillable_bytes)) as u64;
    target.data_nodes().filter(|_| bytes > 0).find_map(|node| {
        let usage = usage_after_joining(node.report.as_ref()?, from);
        let shortage = shortage(&usage, bytes, unspillable, matched.shape.may_evict)?;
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
    let has_same_memory = limit(&own) >= limit(&usage_of(from, from.is_cache()));
    if node.peer.is_witness || from.usage.keys == 0 || has_same_memory && from.usage.cold_bytes == 0
    {
        return Ok(());
    }
    // A copy ignores `ext-storage-capacity`. It keeps spilling if it cannot drain.
    let spills = own.active_tiering().is_some() || own.cold_bytes > 0;
    let tiering = spills.then(|| Tiering {
        state: "on".into(),
        capacity_bytes: disk_capacity(&own),
        ..Tiering::default()
    });
    let filled = Usage {
        tiering,
        unspillable_bytes: if has_same_memory {
            0
        } else {
            from.usage.unspillable_bytes
        },
        maxmemory_bytes: own.maxmemory_bytes,
        system_memory_bytes: own.system_memory_bytes,
        memory_limit_bytes: own.memory_limit_bytes,
        cache_limit_bytes: own.cache_limit_bytes,
        evictable_bytes: from.usage.evictable_bytes.filter(|_| report.is_cache()),
        ..from.usage.clone()
    };
    shortage(&filled, 0, 0, may_evict).map_or(Ok(()), |it| Err(format!("{} {it}", node.name)))
}

/// Returns the node's usage, with the limit for caches only if that applies.
fn usage_of(node: &NodeReport, is_cache: bool) -> Usage {
    let mut usage = node.usage.clone();
    if !is_cache {
        usage.cache_limit_bytes = 0;
    }
    usage
}

/// Returns the node's usage with the replicated settings of `member`: tiering, and `maxmemory` if
/// that will raise its own or make it spill.
fn usage_after_joining(node: &NodeReport, member: &NodeReport) -> Usage {
    let inherits =
        (node.is_maxmemory_shared, member.is_maxmemory_shared) == (Some(false), Some(true));
    let mut usage = usage_of(node, node.is_cache() || inherits && member.is_cache());
    let shared = member.usage.active_tiering().filter(|it| it.is_shared);
    // A node that has not joined may still wait for its first upgrade to be finalized.
    let is_enabled = usage
        .tiering
        .as_ref()
        .is_some_and(|it| it.state == "waiting-for-upgrade");
    let will_spill = shared.is_some() && node.is_maxmemory_shared.is_some()
        || is_enabled && member.usage.active_tiering().is_some();
    if will_spill && usage.active_tiering().is_none() {
        let configured = member
            .settings
            .get("ext-storage-capacity")
            .and_then(|it| it.parse().ok());
        let limits = [configured.unwrap_or(0), disk_capacity(&usage)].into_iter();
        usage.tiering = Some(Tiering {
            state: "on".into(),
            capacity_bytes: limits.filter(|it| *it > 0).min().unwrap_or(0),
            ..Tiering::default()
        });
    }
    let members_limit = limit(&usage_of(member, member.is_cache()));
    if inherits && (will_spill || limit(&usage) < members_limit) {
        usage.maxmemory_bytes = member.usage.maxmemory_bytes;
    }
    usage
}

fn limit(usage: &Usage) -> u64 {
    let (max, cache) = (usage.maxmemory_bytes, usage.cache_limit_bytes);
    let limits = [max, cache, host_bytes(usage)].into_iter();
    limits.filter(|it| *it > 0).min().unwrap_or(u64::MAX)
}

/// Returns the memory of a node's container or machine, or 0 if unknown.
fn host_bytes(usage: &Usage) -> u64 {
    let limits = [usage.system_memory_bytes, usage.memory_limit_bytes].into_iter();
    limits.filter(|it| *it > 0).min().unwrap_or(0)
}

/// Estimates how many bytes of cold values a node's disk can hold, or returns 0 if unknown.
fn disk_capacity(usage: &Usage) -> u64 {
    let reported = usage.tiering.as_ref().map_or(0, |it| it.capacity_bytes);
    let space = usage.disk_available_bytes + usage.segment_bytes;
    match usage.disk_bytes {
        0 => 0,
        _ => (space / 100 * LIVE_PERCENT_MAX)
            .max(reported)
            .max(usage.cold_bytes)
            .max(1),
    }
}

fn exceeds(needed: u64, limit: u64, what: &str, remedy: &str) -> Option<String> {
    (limit > 0 && needed > limit).then(|| {
        let (needed, limit) = (needed.div_ceil(1 << 20), limit >> 20);
        format!("would need at least {needed} MiB{what} {limit} MiB. {remedy}")
    })
}

/// Returns what a node lacks for `bytes` more, of which `unspillable` must stay in memory.
fn shortage(usage: &Usage, bytes: u64, unspillable: u64, may_evict: bool) -> Option<String> {
    // `needed` is the size with and without evictions.
    let check = |needed: [u64; 2], limit: u64, what: &str, remedy: &str| {
        exceeds(needed[0], limit, what, remedy)
            .or_else(|| exceeds(needed[1], limit, what, ALLOW_EVICTION).filter(|_| !may_evict))
    };
    let (max, machine) = (usage.maxmemory_bytes, host_bytes(usage));
    let remedy = "Raise 'maxmemory', or delete keys";
    let kept = |part: u64| {
        if max > 0 {
            usage.after_evictions(part)
        } else {
            part
        }
    };
    if let Some(tiering) = usage.active_tiering() {
        let own = usage.unspillable_bytes;
        let resident = [kept(own), own].map(|it| it + unspillable);
        let what = " for keys and values that cannot spill, but its memory limit is";
        return check(resident, limit(usage), what, remedy).or_else(|| {
            let (own, memory) = (
                usage.total_bytes(),
                limit(usage) / if max > 0 { 1 } else { 2 },
            );
            let cold = [kept(own), own].map(|it| (it + bytes).saturating_sub(memory));
            let remedy = "Give it more disk space, raise 'ext-storage-capacity', or delete keys";
            check(
                cold,
                tiering.capacity_bytes,
                " for cold values, but its capacity is",
                remedy,
            )
        });
    }
    let remedy_or = |other: &'static str| match usage.cold_bytes {
        0 => other,
        _ => "Set 'ext-storage-enabled yes' on it",
    };
    let needed = [usage.unevictable_bytes(), usage.total_bytes()].map(|it| it + bytes);
    let more_memory = remedy_or("Give it more memory, or delete keys");
    let cache = usage.cache_limit_bytes;
    if cache > 0 && !(1..=cache).contains(&max) {
        return check(needed, cache, ", but its machine has room for", more_memory);
    }
    if max == 0 || (1..max).contains(&machine) {
        let needed = usage.memory_bytes + usage.cold_bytes + bytes;
        return exceeds(needed, machine, ", but its machine has", more_memory);
    }
    check(needed, max, ", but its 'maxmemory' is", remedy_or(remedy))
}
