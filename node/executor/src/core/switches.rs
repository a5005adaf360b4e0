//! Test switches controlled by `DEBUG`.

use std::time::Duration;

/// Default time window over which a client's peak output determines its buffer size.
pub const REPLY_PEAK_MS: u64 = 5000;

/// The current values of the `DEBUG` switches.
#[derive(Debug)]
pub struct Switches {
    /// Cleared by `DEBUG SET-ACTIVE-EXPIRE 0`.
    pub active_expire: bool,
    /// Set by `DEBUG PAUSE-CRON 1`.
    pub cron_paused: bool,
    /// Time window over which a client's peak output determines its buffer size. Set by
    /// `DEBUG REPLYBUFFER`.
    pub reply_peak_ms: u64,
    /// Cleared by `DEBUG REPLYBUFFER RESIZING 0`.
    pub resizes_replies: bool,
    /// Set by `DEBUG SET-SKIP-CHECKSUM-VALIDATION 1`.
    pub ignore_checksums: bool,
    /// Set by `DEBUG CLIENT-ENFORCE-REPLY-LIST`: any reply exceeds the output limit for
    /// unauthenticated clients.
    pub unauthenticated_get_nothing: bool,
    /// Set by `DEBUG RESTART`: the delay between shutdown and restart.
    pub restart_after: Option<Duration>,
}

impl Default for Switches {
    fn default() -> Switches {
        Switches {
            active_expire: true,
            cron_paused: false,
            reply_peak_ms: REPLY_PEAK_MS,
            resizes_replies: true,
            ignore_checksums: false,
            unauthenticated_get_nothing: false,
            restart_after: None,
        }
    }
}
