//! Backpressure for one index: decides from the number of its pending keys whether writes and
//! queries must wait. All times are estimated microseconds.

/// Pending work up to which commands do not wait. A query does this much before it runs, so this
/// also bounds the delay for other clients.
const FULL_US: usize = 600;

/// Pending work beyond which the index counts as being built. A query that cannot wait, as in a
/// script, then fails instead of catching up.
const BEHIND_US: usize = 250_000;

/// Pending work that writes may add to an index as soon as a paused query has frozen it.
const FROZEN_US: usize = 20_000;

/// Maximum number of writes that are admitted in a row while the backlog is full.
const BURST_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct Pace {
    /// A moving average of the work per key.
    key_us: usize,
    /// The expected work for a new document. The average can be far lower after deletions.
    new_key_us: usize,
    /// The number of keys that became pending since the last background step.
    recent: usize,
    /// While the backlog is full, a write is admitted only if fewer keys than this are pending.
    ///
    /// Each written key lowers it. Writers thus wait for all of a backlog that they caused. They
    /// are only slowed down by one that they found, for example on a newly promoted replica.
    ceiling: Option<usize>,
    /// The number of pending keys when the current command was admitted.
    admitted_at: Option<usize>,
    /// The time that paused queries have run since the index last advanced.
    queried_us: usize,
    /// Whether writes must wait until those queries have finished.
    is_closed: bool,
    /// Whether a query waits for the backlog. Scripts then wait too, because they can write keys
    /// that they do not declare, and would starve the query.
    pub is_awaited: bool,
}

impl Pace {
    pub fn new(key_us: usize) -> Pace {
        Pace {
            key_us,
            new_key_us: key_us,
            ..Pace::default()
        }
    }

    pub fn on_pending(&mut self, is_frozen: bool) {
        self.recent += 1;
        // If a query causes the backlog, writers will not have to wait for all of it.
        let ceiling = self.ceiling.filter(|_| !is_frozen);
        self.ceiling = ceiling.map(|it| it.saturating_sub(1));
    }

    /// Records a slice of a paused query. `has_room` is whether more keys may change under it.
    pub fn on_query_slice(&mut self, slice_us: usize, has_room: bool) {
        self.queried_us = self.queried_us.saturating_add(slice_us);
        self.is_closed = !has_room;
    }

    /// Records that no query keeps the index frozen.
    pub fn on_unfrozen(&mut self) {
        (self.queried_us, self.is_closed) = (0, false);
    }

    /// Returns whether a write to a frozen index may run now. The backlog grows with the time of
    /// the queries, so that catching up does not take much longer than they did.
    pub fn admits_frozen(&self, pending: usize) -> bool {
        let allowed_us = (FROZEN_US + self.queried_us / 2).min(BEHIND_US / 2);
        !self.is_closed && pending.saturating_mul(self.key_us.max(self.new_key_us)) <= allowed_us
    }

    pub fn on_indexed(&mut self, work_us: usize) {
        self.key_us = (3 * self.key_us + work_us) / 4;
    }

    pub fn on_drained(&mut self) {
        (self.ceiling, self.is_awaited) = (None, false);
    }

    pub fn on_step(&mut self) {
        (self.recent, self.admitted_at) = (0, None);
    }

    pub fn after_write(&mut self) {
        if let Some(pending) = self.admitted_at.take() {
            self.ceiling = Some(self.ceiling.unwrap_or(pending).min(pending + BURST_MAX));
        }
    }

    pub fn is_full(&self, pending: usize) -> bool {
        pending.saturating_mul(self.key_us) > FULL_US
    }

    /// Recent keys do not count, so that a transaction or script can query what it has written.
    pub fn is_behind(&self, pending: usize) -> bool {
        let older = pending.saturating_sub(self.recent);
        older.saturating_mul(self.key_us) > BEHIND_US
    }

    /// Returns whether a write may run now.
    pub fn admit(&mut self, pending: usize) -> bool {
        let admits = !self.is_full(pending) || self.ceiling.is_none_or(|it| pending < it);
        self.admitted_at = admits.then_some(pending);
        admits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writers_wait_for_a_backlog_that_they_caused() {
        let mut pace = Pace::new(300);
        assert!(pace.admit(0));
        pace.after_write();
        assert!((3..1000).all(|pending| !pace.admit(pending)));
        assert!(pace.admit(2));
    }

    #[test]
    fn a_large_transaction_waits_for_an_inherited_backlog_of_its_size() {
        let mut pace = Pace::new(300);
        assert!(pace.admit(1000));
        for _ in 0..1000 {
            pace.on_pending(false);
            pace.after_write();
        }
        assert!((3..2000).all(|pending| !pace.admit(pending)));
    }

    #[test]
    fn writes_during_a_long_query_do_not_put_the_index_behind() {
        let mut pace = Pace::new(300);
        (0..100).for_each(|_| pace.on_indexed(2));
        pace.on_query_slice(60_000_000, true);
        let admitted = (0..).take_while(|it| pace.admits_frozen(*it)).count();
        assert!(!Pace::new(300).is_behind(admitted), "{admitted}");
    }

    #[test]
    fn an_inherited_backlog_shrinks_while_writes_continue() {
        let (mut pace, mut pending) = (Pace::new(300), 10_000);
        for _ in 0..100 {
            pending -= 10;
            while pace.admit(pending) {
                pace.on_pending(false);
                pace.after_write();
                pending += 1;
            }
        }
        assert!((9490..9510).contains(&pending), "{pending}");
    }
}
