//! `maxmemory`: evicts keys before commands, in bounded steps.

use crate::connection::ConnId;
use crate::core::Core;
use crate::executor::Executor;
use crate::memory::{bytes_for_others, measure_buffers};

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

/// A write with more input than this is refused if that input cannot fit.
const LARGE_INPUT_BYTES: u64 = 1 << 20;

/// Returns the size of the replication backlog in bytes.
pub(super) fn backlog_bytes(ex: &Executor) -> u64 {
    ex.replicas.backlog().map_or(0, |(_, len)| len as u64)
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
    make_room_with(ex, None)
}

/// Like [`make_room`], before a client's command. Its input evicts nothing until it has become
/// data, but also returns `false` if that input is large and could not be kept.
#[inline]
pub(crate) fn make_room_for(ex: &mut Executor, client: ConnId) -> bool {
    make_room_with(ex, Some(client))
}

fn make_room_with(ex: &mut Executor, client: Option<ConnId>) -> bool {
    let max = ex.core.settings.memory_bytes_max;
    if max != ex.memory.index_allowance.limit() {
        note_usage_for_indexes(ex);
    }
    let reserved = reserved_bytes(ex);
    let is_below = max == 0 || ex.core.used_memory() + reserved <= max;
    let mut input_bytes = 0;
    if !is_below {
        if let Some(c) = client.and_then(|id| ex.core.conns.get_mut(id)) {
            input_bytes = (ex.core.observer.request_bytes + c.transaction.queued_bytes()) as u64;
            ex.core.dirty.note_change(c);
        }
        measure_buffers(ex);
    }
    let fits = input_bytes <= LARGE_INPUT_BYTES || can_store(ex, input_bytes);
    if is_below || has_room(ex) {
        ex.memory.set_evicts_more(false);
        ex.core.stats.note_full(false, ex.core.now.mono_us);
        return fits;
    }
    let mut room = true;
    let took_ns = ex.timed(|ex| room = evict_some(ex));
    ex.core.note_latency("eviction-cycle", took_ns);
    let is_full = !room || ex.memory.evicts_more();
    ex.core.stats.note_full(is_full, ex.core.now.mono_us);
    room && fits
}

/// Returns whether `bytes` of further data could fit, if necessary after eviction.
#[cold]
fn can_store(ex: &Executor, bytes: u64) -> bool {
    match ex.core.config.get("maxmemory-policy") {
        "noeviction" => ex.core.used_memory() + bytes <= memory_limit(ex),
        _ => ex.memory.at_start() + bytes <= ex.core.settings.memory_bytes_max,
    }
}

/// Returns the effective memory limit: `maxmemory` plus all buffers, the pending notifications
/// about evicted keys, and the allowance for indexes.
pub(crate) fn memory_limit(ex: &Executor) -> u64 {
    let waiting = bytes_for_others(ex);
    let notes = ex.memory.eviction_bytes(ex.core.now.mono_ms());
    let max = ex.core.settings.memory_bytes_max;
    max.saturating_add(waiting + notes + ex.memory.index_allowance.total_bytes())
}

/// Returns the part of `maxmemory` that a cache leaves unused: for waste, and because its writes
/// would otherwise be refused at the host's limit before it evicts.
#[inline]
fn reserved_bytes(ex: &Executor) -> u64 {
    let usable = match ex.memory.process_limit() {
        0 => u64::MAX,
        limit => limit - (limit / 16 + (96 << 20)).min(limit / 4).min(1 << 30),
    };
    ex.defrag.reserved_bytes() + ex.core.settings.memory_bytes_max.saturating_sub(usable)
}

/// Returns the usage down to which keys are evicted.
fn eviction_limit(ex: &Executor) -> u64 {
    (memory_limit(ex)).saturating_sub(reserved_bytes(ex))
}

fn has_room(ex: &Executor) -> bool {
    ex.core.used_memory() <= eviction_limit(ex)
}

#[cold]
fn evict_some(ex: &mut Executor) -> bool {
    // Nothing is evicted in `import-mode`.
    if ex.core.settings.import_mode {
        return ex.core.used_memory() <= memory_limit(ex);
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
    // Paused queries hold working memory, and would keep the values of evicted documents.
    if ex.queries.is_busy() {
        ex.core.engine.finish_tasks();
    }
    ex.memory.index_allowance.refresh(&ex.core.engine);
    // Free already deleted data before evicting anything.
    let limit = eviction_limit(ex);
    free_down_to(&mut ex.core, limit, FREE_FIRST);
    let begun = ex.core.used_memory();
    let excess = begun.saturating_sub(limit);
    let mut freed = 0;
    let mut room = false;
    let mut found = true;
    for evicted in 1..=keys.max(1) {
        // Stop when memory is within the limit. The limit must be recomputed each time, because
        // data queued for replicas and disks is added to it, and each eviction may queue more.
        //
        // Also stop once `excess` bytes have been freed. Memory for client-side cache
        // invalidations is not yet added to the limit here. With long keys it can equal what
        // the evictions free, so the first condition might never be met.
        if freed >= excess || evicted > 1 && has_room(ex) {
            room = true;
            break;
        }
        let now_ms = ex.core.now.unix_ms();
        let allocated = || ex.core.host.used_memory();
        let (rng, fx) = (&mut ex.core.rng, &mut ex.core.fx);
        let Some(bytes) = ex.core.engine.evict_one(now_ms, rng, fx, allocated) else {
            found = false;
            break;
        };
        freed += bytes;
        if evicted.is_multiple_of(REFRESH_KEYS) {
            ex.memory.index_allowance.refresh(&ex.core.engine);
        }
    }
    ex.note_background_writes();
    if freed > 0 {
        (ex.memory.index_allowance).refresh(&ex.core.engine);
        (ex.memory.index_allowance).on_eviction(&ex.core.engine, ex.core.now.mono_ms());
        ex.memory.note_eviction(
            &ex.core,
            (ex.core.used_memory() + freed) as i64 - begun as i64,
        );
    }
    if !found {
        let limit = memory_limit(ex);
        free_down_to(&mut ex.core, limit, FREE_LAST);
        // Waste is a reason to evict, but not to refuse commands.
        room = ex.core.used_memory() <= memory_limit(ex);
    }
    ex.memory.set_evicts_more(found && !room);
    room || found
}

/// Frees flushed or lazily deleted data while memory usage exceeds `max`.
fn free_down_to(core: &mut Core, max: u64, (steps, keys): (usize, usize)) {
    for _ in 0..steps {
        if core.used_memory() <= max || !core.engine.free_step(keys) {
            break;
        }
    }
}

/// Continues an eviction that did not finish in an earlier turn, unless the indexes must catch
/// up first, which also frees memory.
pub(crate) fn evict_keys(ex: &mut Executor) {
    if ex.memory.evicts_more() && !ex.indexing.is_backlogged() {
        make_room(ex);
    }
}
