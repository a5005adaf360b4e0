//! Keeps [`Core::now`] current.
//!
//! The driver reads the clocks at the start of each turn. A turn can take long, so they are read
//! again before a command once they are stale. That check uses the reading that the observer takes
//! anyway, and costs one comparison.

use super::Core;
use super::host::Now;

/// The age at which the time is read again. A reading costs about a thousandth of this.
const STALE_NS: u64 = 50_000;

impl Core {
    /// Sets the time from this machine's clocks. A durable shard's time replaces the wall clock.
    pub(crate) fn set_time(&mut self, own: Now) {
        let time = self.shard.journal.on_time(own.unix_ms(), own.mono_ms());
        self.now = Now {
            unix_us: time.now_ms.saturating_mul(1000) + own.unix_us % 1000,
            ..own
        };
        self.engine.set_ttl_margin(time.doubt_ms);
        self.stale_at_ns = self.observer.at_ns() + STALE_NS;
    }

    /// Returns the Unix time in milliseconds by which the current command judges expiry.
    #[inline]
    pub(crate) fn data_time_ms(&self) -> u64 {
        (self.current.read_time_ms).unwrap_or_else(|| self.now.unix_ms())
    }

    /// Called before a command, after the observer has started to measure it.
    #[inline]
    pub(crate) fn refresh_time(&mut self) {
        if self.observer.at_ns() >= self.stale_at_ns {
            self.read_time();
        }
    }

    #[cold]
    fn read_time(&mut self) {
        // Time is frozen within a transaction or script.
        if !self.is_executing_transaction()
            && let Some(now) = self.host.now()
        {
            self.set_time(now);
        }
    }
}
