//! Exempts the memory that indexes hold for deleted documents from a lowered `maxmemory`.
//!
//! An index removes a document some time after its key is deleted, and then keeps part of the
//! memory for new documents. Evicting more keys does not free that part. If it counted against a
//! limit that is far below the index's former size, every key would be evicted.
//!
//! The allowance never exceeds the amount by which usage was over the limit when the limit was set,
//! or when the data was loaded or replicated. It therefore lets a node keep memory, but not grow,
//! and is zero if the data fit at that time.

use holdfast_engine::Engine;

/// The index memory that does not count against `maxmemory`.
#[derive(Debug, Default)]
pub(crate) struct IndexAllowance {
    /// The value of `maxmemory` that `bytes_max` was computed for.
    limit: u64,
    bytes_max: u64,
    bytes: u64,
    /// Whether keys are being loaded or replicated, or the indexes of such keys are being built.
    pub is_inheriting: bool,
}

impl IndexAllowance {
    /// Returns the allowance as of the last [`refresh`](Self::refresh).
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the value of `maxmemory` that the allowance applies to.
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Records the bytes in use when `maxmemory` has changed, or while data is inherited.
    pub fn on_usage(&mut self, limit: u64, used: u64) {
        if limit != self.limit {
            (self.limit, self.bytes, self.bytes_max) = (limit, 0, 0);
        }
        if limit > 0 {
            self.bytes_max = self.bytes_max.max(used.saturating_sub(limit));
        }
    }

    pub fn forget_peak(&mut self) {
        self.bytes_max = 0;
    }

    /// Recomputes the allowance, in time linear in the number of indexed fields.
    pub fn refresh(&mut self, engine: &Engine) {
        let reusable = match self.bytes_max > 0 && engine.derives() {
            true => engine.derived_reusable_bytes() as u64,
            false => 0,
        };
        // A dropped index occupies its memory until it has been freed in the background.
        let is_freeing = reusable < self.bytes && engine.pending_free() > 0;
        self.bytes = if is_freeing { self.bytes } else { reusable }.min(self.bytes_max);
    }
}
