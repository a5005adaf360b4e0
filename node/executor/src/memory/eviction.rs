//! `maxmemory`: evicts keys before commands, in bounded steps.

use crate::connection::ConnId;
use crate::executor::Executor;
use crate::memory::buffers::{bytes_for_others, data_bytes};
use crate::memory::spilling::bytes_to_evict;

/// Keys evicted per step at the default `maxmemory-eviction-tenacity` of 10. Takes about half a
/// millisecond, as in Valkey.
pub(crate) const EVICT_KEYS: u32 = 128;

/// Keys evicted between updates of the allowance for indexes.
const REFRESH_KEYS: u32 = 16;

/// Budget for freeing flushed data before anything is evicted, as (steps, keys or elements per
/// step). Takes about 100 µs.
const FREE_FIRST: (usize, usize) = (16, 64);

/// Budget for freeing flushed data when nothing is left to evict.
const FREE_LAST: (usize, usize) = (64, 1000);

/// The assumed size of a victim while replies share strings. Evicting a shared one frees nothing,
/// and only a scan of the replies shows that it has stopped being data.
const SHARED_VICTIM_BYTES: u64 = 64 << 10;

/// A write with more input than this is refused if that input cannot fit.
const LARGE_INPUT_BYTES: u64 = 1 << 20;

/// Returns the size of the replication backlog in bytes.
pub(super) fn backlog_bytes(ex: &Executor) -> u64 {
    ex.replicas.backlog().map_or(0, |(_, len)| len as u64)
}

/// Warns once if the backlog, which counts against the limit as in Valkey, can displace most keys.
pub(crate) fn check_backlog(ex: &mut Executor) {
    let max = ex.core.settings.memory_bytes_max;
    let size = ex.core.settings.backlog_bytes as u64;
    let is_large = max > 0 && size > max / 2 && ex.replicas.backlog().is_some();
    if is_large && !ex.memory.has_large_backlog {
        tracing::warn!(
            "'repl-backlog-size' ({size} bytes) counts against 'maxmemory' ({max} bytes). \
             As the backlog fills, keys may be evicted or writes refused. \
             Lower 'repl-backlog-size' or raise 'maxmemory'"
        );
    }
    ex.memory.has_large_backlog = is_large;
}

#[cfg(madsim)]
impl Executor {
    /// Returns the memory that `maxmemory` exempts, which is part of a simulated node's heap.
    pub fn exempt_bytes(&self) -> u64 {
        bytes_for_others(self)
    }
}

fn note_usage_for_indexes(ex: &mut Executor) {
    let (max, used) = (ex.core.settings.memory_bytes_max, ex.core.used_memory());
    let used = used.saturating_sub(bytes_for_others(ex));
    ex.memory.index_allowance.on_usage(max, used);
}

/// Extends the allowance for indexes to data that this node could not refuse.
pub(crate) fn note_inherited_usage(ex: &mut Executor, is_replaying: bool) {
    let is_receiving = is_replaying || ex.core.may_be_copy();
    if is_receiving {
        // A past peak may have been a client's buffer.
        ex.memory.index_allowance.forget_peak();
    }
    if is_receiving || ex.memory.index_allowance.is_inheriting {
        ex.memory.index_allowance.is_inheriting = is_receiving || ex.indexing.is_building();
        note_usage_for_indexes(ex);
    }
}

/// Evicts keys while memory exceeds `maxmemory`. Returns `false` if memory stays over the limit
/// because nothing can be evicted, in which case commands that need memory must be refused. A
/// large eviction continues at the end of later turns.
pub(crate) fn make_room(ex: &mut Executor) -> bool {
    make_room_with(ex, None, 0)
}

/// Like [`make_room`], before a client's command. Its input evicts nothing until it has become
/// data, but also returns `false` if that input is large and could not be kept.
#[inline]
pub(crate) fn make_room_for(ex: &mut Executor, client: ConnId) -> bool {
    make_room_with(ex, Some(client), 0)
}

/// Like [`make_room`], but `bytes` of a link's buffers already count as data, so that a key that
/// cannot fit is refused before it is loaded.
pub(crate) fn make_room_to_store(ex: &mut Executor, link: ConnId, bytes: usize) -> bool {
    let buffered = ex.core.conns.get_mut(link).map_or(0, |c| {
        ex.core.dirty.note_change(c);
        c.buffer_bytes()
    });
    ex.memory.buffers.note_drift(bytes as u64);
    make_room_with(ex, None, bytes.min(buffered) as u64)
}

fn make_room_with(ex: &mut Executor, client: Option<ConnId>, storing: u64) -> bool {
    let max = ex.core.settings.memory_bytes_max;
    if max != ex.memory.index_allowance.limit() {
        note_usage_for_indexes(ex);
    }
    let reserved = reserved_bytes(ex);
    let is_below = max == 0 || ex.core.used_memory() + reserved <= max;
    let mut input_bytes = 0;
    if !is_below && let Some(c) = client.and_then(|id| ex.core.conns.get_mut(id)) {
        input_bytes = (ex.core.observer.request_bytes + c.transaction.queued_bytes()) as u64;
        ex.core.dirty.note_change(c);
    }
    let spills = !is_below && ex.core.tier.makes_room(&ex.core.engine);
    let fits = spills || input_bytes <= LARGE_INPUT_BYTES || can_store(ex, input_bytes);
    let mut room = true;
    if is_below || spills || excess_bytes(ex, reserved + storing) == 0 {
        ex.memory.set_evicts_more(false);
    } else {
        let took_ns = ex.timed(|ex| room = evict_some(ex, reserved, storing));
        ex.core.note_latency("eviction-cycle", took_ns);
    }
    // The command may turn its input into data without allocating.
    ex.memory.buffers.note_drift(input_bytes + storing);
    let is_full = !room || ex.memory.evicts_more();
    ex.core.stats.note_full(is_full, ex.core.now.mono_us);
    room && fits
}

/// Returns whether `bytes` of further data could fit, if necessary after eviction.
#[cold]
fn can_store(ex: &mut Executor, bytes: u64) -> bool {
    match ex.core.config.get("maxmemory-policy") {
        "noeviction" => excess_bytes(ex, bytes) == 0,
        _ => ex.memory.at_start() + bytes <= ex.core.settings.memory_bytes_max,
    }
}

/// Returns `maxmemory` plus the pending notifications about evicted keys and the allowance for
/// indexes.
#[inline]
fn data_limit(ex: &Executor) -> u64 {
    let notes = ex.memory.eviction_bytes(ex.core.now.mono_ms());
    let max = ex.core.settings.memory_bytes_max;
    max.saturating_add(notes + ex.memory.index_allowance.total_bytes())
}

/// Returns the effective limit on the used memory, which includes all buffers.
pub(crate) fn memory_limit(ex: &Executor) -> u64 {
    data_limit(ex).saturating_add(bytes_for_others(ex))
}

/// Returns the part of `maxmemory` that a cache leaves unused: for waste, and because its writes
/// would otherwise be refused at the host's limit before it evicts.
#[inline]
fn reserved_bytes(ex: &Executor) -> u64 {
    let usable = ex.memory.cache_bytes_max.unwrap_or(u64::MAX);
    ex.defrag.reserved_bytes() + ex.core.settings.memory_bytes_max.saturating_sub(usable)
}

/// Returns the most data that a cache keeps within the host's `limit`, which is 0 if unknown.
pub(super) fn cache_bytes_max(limit: u64) -> Option<u64> {
    let page_tables = limit / 512;
    let spare = (limit / 16 + (96 << 20)).min(limit / 4);
    (limit > 0).then(|| limit - spare.min((1 << 30) + page_tables))
}

/// Returns by how much the data and `more` bytes exceed the limit. Cached values do not count,
/// because tiering frees them without losing a key.
#[inline]
fn excess_bytes(ex: &mut Executor, more: u64) -> u64 {
    match (data_bytes(ex).saturating_add(more)).saturating_sub(data_limit(ex)) {
        0 => 0,
        excess => {
            excess.saturating_sub(pinned_bytes(ex) + ex.core.engine.tier_stats().cached_bytes)
        }
    }
}

/// Returns the memory that counts against `maxmemory`.
pub(super) fn counted_bytes(ex: &mut Executor) -> u64 {
    let allowed = data_limit(ex) - ex.core.settings.memory_bytes_max + pinned_bytes(ex);
    (data_bytes(ex) + ex.defrag.reserved_bytes()).saturating_sub(allowed)
}

#[cold]
fn evict_some(ex: &mut Executor, reserved: u64, storing: u64) -> bool {
    // Nothing is evicted in `import-mode`.
    if ex.core.settings.import_mode {
        return excess_bytes(ex, storing) == 0;
    }
    // Replicas evict only when their primary does, and the data must not change during a pause
    // or a suspended script.
    if ex.core.may_be_copy()
        || ex.persist.is_loading()
        || ex.core.pause().is_some()
        || ex.core.shard.served.is_paused()
        || ex.scripts.is_paused()
        // Also do not evict while the journal refuses commands, for example on a leader that
        // was removed from its shard. Active expiry has the same rule.
        || ex.core.shard.journal.refusal(false).is_some()
    {
        return true;
    }
    let keys = match ex.core.settings.eviction_tenacity {
        tenacity @ 0..=10 => EVICT_KEYS * (tenacity + 1) / 11,
        tenacity @ 11..100 => EVICT_KEYS << ((tenacity - 10) / 8).min(12),
        _ => u32::MAX,
    };
    ex.memory.index_allowance.refresh(&ex.core.engine);
    // Free already deleted data before evicting anything.
    let excess = free_deleted(ex, reserved + storing, FREE_FIRST);
    let (begun, superseded) = (ex.core.used_memory(), ex.core.engine.superseded_bytes());
    let mut freed = 0;
    let mut room = false;
    let mut found = true;
    let unseen_bytes = SHARED_VICTIM_BYTES * u64::from(!ex.core.budget.sharing.is_empty());
    // Evicting a cold key frees capacity, which lets other values spill.
    let live_bytes = |ex: &Executor| ex.core.engine.tier_stats().live_bytes();
    let on_disk = bytes_to_evict(&ex.core).map(|wanted| (wanted, live_bytes(ex)));
    for evicted in 1..=keys.max(1) {
        // Stop once `excess` bytes have been freed, even if memory is still over the limit. With
        // long keys, invalidations for client-side caches can take as much as the evictions free.
        let is_enough = match on_disk.filter(|_| excess > 0) {
            Some((wanted, before)) => freed + before.saturating_sub(live_bytes(ex)) >= wanted,
            None => freed >= excess || evicted > 1 && excess_bytes(ex, reserved + storing) == 0,
        };
        if is_enough {
            room = true;
            break;
        }
        let now_ms = ex.core.now.unix_ms();
        let buffered = ex.core.engine.snapshot_file_bytes();
        let allocated = || ex.core.host.used_memory();
        let (rng, fx) = (&mut ex.core.rng, &mut ex.core.fx);
        let Some(bytes) = ex.core.engine.evict_one(now_ms, rng, fx, allocated) else {
            found = false;
            break;
        };
        freed += bytes;
        // A victim that a snapshot still needs moves to its buffer, and frees nothing yet.
        let moved = ex.core.engine.snapshot_file_bytes().abs_diff(buffered);
        ex.memory
            .buffers
            .note_drift(bytes + moved as u64 + unseen_bytes);
        if evicted.is_multiple_of(REFRESH_KEYS) {
            ex.memory.index_allowance.refresh(&ex.core.engine);
        }
    }
    ex.note_background_writes();
    if freed > 0 {
        (ex.memory.index_allowance).refresh(&ex.core.engine);
        (ex.memory.index_allowance).on_eviction(&ex.core.engine, ex.core.now.mono_ms());
        let kept = ex.core.engine.superseded_bytes().saturating_sub(superseded) as u64;
        ex.memory.note_eviction(
            &ex.core,
            (ex.core.used_memory() + freed) as i64 - (begun + kept) as i64,
        );
    }
    if !found {
        // Waste is a reason to evict, but not to refuse commands.
        room =
            free_deleted(ex, storing, FREE_LAST) == 0 || ex.core.tier.makes_room(&ex.core.engine);
    }
    ex.memory.set_evicts_more(found && !room);
    room || found
}

/// Estimates the flushed data that a snapshot keeps in memory, as far as the host has room for it.
fn pinned_bytes(ex: &Executor) -> u64 {
    match ex.core.engine.pinned_bytes() as u64 {
        0 => 0,
        bytes => (bytes.min(ex.core.settings.memory_bytes_max)).min(ex.core.host.memory_room()),
    }
}

/// Frees flushed or lazily deleted data until `more` bytes fit. Returns the remaining excess.
fn free_deleted(ex: &mut Executor, more: u64, (steps, keys): (usize, usize)) -> u64 {
    for _ in 0..steps {
        if excess_bytes(ex, more) == 0 || !ex.core.engine.free_step(keys) {
            break;
        }
    }
    excess_bytes(ex, more)
}

/// Continues an eviction that did not finish in an earlier turn, unless the indexes must catch
/// up first, which also frees memory.
pub(crate) fn evict_keys(ex: &mut Executor) {
    if ex.memory.evicts_more() && !ex.indexing.is_backlogged() {
        make_room(ex);
    }
}

#[cfg(test)]
mod tests {
    use super::cache_bytes_max;

    #[test]
    fn a_cache_leaves_at_most_an_eighth_of_a_large_host_unused() {
        for gib in [2_u64, 4, 16, 512] {
            let limit = gib << 30;
            let unused = limit - cache_bytes_max(limit).expect("the limit is known");
            assert!((128 << 20..=limit / 8).contains(&unused), "{gib}: {unused}");
        }
    }
}
