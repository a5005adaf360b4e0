//! The wall clock and the monotonic clock that a driver passes to the executor.

use holdfast_executor::executor::Now;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

#[derive(Debug, Clone, Copy)]
pub struct Clock {
    start: Instant,
    /// Wall-clock skew in milliseconds, which lets simulated nodes disagree about the time.
    #[cfg(madsim)]
    skew_ms: Option<&'static std::sync::atomic::AtomicI64>,
}

impl Default for Clock {
    fn default() -> Self {
        Clock {
            start: Instant::now(),
            #[cfg(madsim)]
            skew_ms: None,
        }
    }
}

impl Clock {
    /// Creates a clock whose wall time is offset by the current value of `skew_ms`.
    #[cfg(madsim)]
    pub fn skewed(skew_ms: &'static std::sync::atomic::AtomicI64) -> Clock {
        Clock {
            skew_ms: Some(skew_ms),
            ..Clock::default()
        }
    }

    /// Returns the microseconds since the Unix epoch. Earlier times are clamped to zero.
    fn unix_us(&self) -> u64 {
        let us = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |d| d.as_micros() as u64);
        #[cfg(madsim)]
        if let Some(skew_ms) = self.skew_ms {
            let ms = skew_ms.load(std::sync::atomic::Ordering::Relaxed);
            return us.saturating_add_signed(ms * 1000);
        }
        us
    }

    /// Returns the current time. The monotonic part counts from the clock's creation.
    pub fn now(&self) -> Now {
        Now {
            unix_us: self.unix_us(),
            mono_us: self.start.elapsed().as_micros() as u64,
        }
    }
}
