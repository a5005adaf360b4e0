//! Tiering: lets commands wait for cold values or for spilling, and drives the store in each turn.
//!
//! The store is in `core/tier.rs`, and `memory/spilling.rs` sets its limits.

mod debug;
mod failures;
mod fetches;
mod stages;
mod stats;

pub(crate) use debug::debug_command;
pub(crate) use failures::on_unreadable;
pub(crate) use fetches::{Fetches, can_start_fetches, finish_fetches, start_fetches};
pub(crate) use stages::{await_room, waits_for_values};
pub use stats::TierStats;

use crate::core::tier::record_id;
use crate::executor::Executor;
use crate::memory::spilling;

/// Does this turn's spilling. Runs after the fetched values have been used and unpinned.
pub(crate) fn spill(ex: &mut Executor) {
    failures::report_failed_read(ex);
    if ex.core.tier.is_eager && !ex.scripts.is_paused() {
        debug::spill_touched(&mut ex.core);
    }
    let took_ns = ex.timed(spilling::step);
    ex.core.note_latency("ext-storage-cycle", took_ns);
    if ex.core.engine.derives() && ex.core.engine.has_cold() && !ex.core.tier.holds_writes() {
        fetch_documents(ex);
    }
}

/// Performs the periodic work.
pub(crate) fn tick(ex: &mut Executor) {
    spilling::configure(ex);
    ex.core.tier.expire_prefetched(ex.core.now.mono_ms());
    ex.fetches.expire(&mut ex.core);
    if !ex.core.settings.mode.is_durable() && ex.core.tier.store().is_some() {
        ex.snapshot.damage.tick_plain(&mut ex.core);
    }
    // Files and reads can outlast the last cold value.
    let has_files = (ex.core.tier.store()).is_some_and(|it| it.stats().disk_bytes > 0);
    if !ex.core.tier.is_active() && has_files {
        finish_fetches(ex);
        spilling::step(ex);
    }
}

/// Drops the state that refers to the previous engine.
pub(crate) fn on_new_engine(ex: &mut Executor) {
    if let Some(store) = ex.core.tier.store_mut() {
        store.reset();
    }
    ex.core.release_prefetched();
    ex.core.engine.set_eager(ex.core.tier.is_eager);
    ex.fetches.restart(&mut ex.core);
    spilling::configure(ex);
}

/// Reads the cold documents that search indexes wait for.
fn fetch_documents(ex: &mut Executor) {
    let core = &mut ex.core;
    let bytes_max = core.tier.fetch_bytes_max() / 2;
    let Some(store) = &mut core.tier.store else {
        return;
    };
    for key in core.engine.derived_cold_needs() {
        if store.pending_read_bytes() >= bytes_max {
            return;
        }
        if !core.tier.unreadable.contains(&record_id(&key)) {
            store.fetch(key);
        }
    }
}
