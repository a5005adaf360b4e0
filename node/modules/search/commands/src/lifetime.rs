//! `TEMPORARY` indexes: an index that stays unused for its timeout is dropped, and its documents
//! are deleted.
//!
//! Each node has its own timer, but only the primary's runs. Replicas receive the resulting
//! deletions. Queries and writes of documents wait until the index is gone, so that they do not see
//! a part of it. A key that is written nevertheless, for example by `MOVE`, is not deleted.

use std::collections::BTreeSet;

/// A longer gap between two checks restarts the timer: the node may have been a replica in the
/// meantime, and so missed the queries.
pub(crate) const PAUSE_MAX_MS: u64 = 5000;

#[derive(Default)]
pub(crate) struct Lifetime {
    span_ms: u64,
    /// The expiry time, or `None` if the index has been used since the last check.
    end_ms: Option<u64>,
    pub checked_ms: u64,
    pub is_paused: bool,
    /// Whether the index has expired and its documents are being deleted.
    pub is_over: bool,
    /// The document that is being deleted.
    pub deleting: Option<Vec<u8>>,
    /// The keys that were written after the expiry. They are left out of the index.
    spared: BTreeSet<Vec<u8>>,
}

impl Lifetime {
    pub fn new(seconds: u64) -> Lifetime {
        Lifetime {
            span_ms: seconds.saturating_mul(1000),
            ..Lifetime::default()
        }
    }

    pub fn renew(&mut self) {
        self.end_ms = None;
    }

    pub fn on_key(&mut self, key: &[u8]) {
        self.renew();
        if self.is_over && self.deleting.take_if(|it| it == key).is_none() {
            self.spared.insert(key.to_vec());
        }
    }

    pub fn spares(&self, key: &[u8]) -> bool {
        self.spared.contains(key)
    }

    /// Returns the time before which a check has no effect.
    pub fn due_ms(&self) -> u64 {
        self.end_ms.filter(|_| !self.is_paused).unwrap_or(0)
    }

    pub fn left_ms(&self, now_ms: u64) -> u64 {
        self.end_ms
            .map_or(self.span_ms, |it| it.saturating_sub(now_ms))
    }

    pub fn expire(&mut self, now_ms: u64) {
        (self.is_over, self.checked_ms) = (true, now_ms);
    }

    /// Restarts the timer if it has not been checked recently. The index then lives on, as it does
    /// on a new primary. Returns the keys that must be indexed again.
    pub fn restart_if_unchecked(&mut self, now_ms: u64) -> BTreeSet<Vec<u8>> {
        if now_ms.abs_diff(self.checked_ms) > PAUSE_MAX_MS {
            (self.end_ms, self.is_over) = (None, false);
            return std::mem::take(&mut self.spared);
        }
        BTreeSet::new()
    }

    /// Advances the timer. Returns whether the index has expired.
    pub fn check(&mut self, now_ms: u64) -> bool {
        self.checked_ms = now_ms;
        if self.is_paused {
            self.renew();
        }
        let end_ms = *self
            .end_ms
            .get_or_insert(now_ms.saturating_add(self.span_ms));
        self.is_over |= end_ms < now_ms;
        self.is_over
    }
}
