//! Reads the cold values that the source's next records need, before they are applied.

use super::MirrorError;
use crate::core::Core;
use crate::executor::Executor;
use holdfast_engine::tier::{ColdKey, Pin, ReadError, ReadFailure};
use holdfast_feed::{Body, Record};
use std::collections::VecDeque;

/// No further record is prefetched once the earlier ones have or need this much.
const EFFECTS_BYTES_MAX: usize = 128 << 10;
const VALUES_BYTES_MAX: u64 = 4 << 20;

/// The cold values of consecutive records.
#[derive(Default)]
pub(super) struct Prefetch {
    /// The index of the last of these records.
    pub upto: u64,
    keys: Vec<ColdKey>,
    pin: Pin,
}

impl Prefetch {
    /// Starts reading the values for the first few of `records`.
    pub fn start(core: &mut Core, records: &VecDeque<Record>) -> Prefetch {
        let (mut it, mut effects_bytes, mut values_bytes) = (Prefetch::default(), 0, 0);
        for record in records {
            let Body::Effects(effects) = &record.body else {
                break;
            };
            values_bytes +=
                (core.engine).cold_needs_of_effects(effects, &mut 0, Some(&it.pin), &mut it.keys);
            effects_bytes += effects.len();
            it.upto = record.index;
            if effects_bytes >= EFFECTS_BYTES_MAX || values_bytes >= VALUES_BYTES_MAX {
                break;
            }
        }
        if let Some(store) = core.tier.store_mut() {
            for key in it
                .keys
                .iter()
                .filter(|key| !holdfast_engine::repair::is_lost(&key.cold))
            {
                store.fetch(key.clone());
            }
            store.submit();
        }
        it
    }

    /// Returns whether all values are in memory.
    pub fn is_ready(&mut self, ex: &mut Executor) -> Result<bool, MirrorError> {
        while let Some(key) = self.keys.last() {
            if ex
                .core
                .tier
                .store()
                .is_some_and(|it| it.is_fetching(&key.cold))
            {
                return Ok(false);
            }
            let loaded = ex.core.engine.load_cold(key.db, &key.key);
            loaded.map_err(|failure| on_unreadable(ex, &failure))?;
            self.keys.pop();
        }
        Ok(true)
    }
}

/// Requests another member's copy of a damaged value, so that a later session can continue.
pub(super) fn on_unreadable(ex: &mut Executor, failure: &ReadFailure) -> MirrorError {
    if matches!(failure.error, ReadError::Damaged(_)) {
        crate::durability::report_damage(ex, failure.key.db, &failure.key.key);
    }
    MirrorError::Failed(format!("The source's writes need a cold value: {failure}"))
}
