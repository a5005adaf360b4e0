//! What `DEBUG` switches off, or sets, for tests.

use std::time::Duration;

/// How long the peak of a client's replies counts for the size of its buffer.
pub const REPLY_PEAK_MS: u64 = 5000;

/// See the module's description.
#[derive(Debug)]
pub struct Switches {
    /// Cleared by `DEBUG SET-ACTIVE-EXPIRE 0`.
    pub active_expire: bool,
    /// Set by `DEBUG PAUSE-CRON 1`.
    pub cron_paused: bool,
    /// How long the peak of a client's replies counts for the size of its buffer; `DEBUG REPLYBUFFER`.
    pub reply_peak_ms: u64,
    /// Cleared by `DEBUG REPLYBUFFER RESIZING 0`.
    pub resizes_replies: bool,
    /// Set by `DEBUG SET-SKIP-CHECKSUM-VALIDATION 1`.
    pub ignore_checksums: bool,
    /// Set by `DEBUG CLIENT-ENFORCE-REPLY-LIST`: any reply counts as more than an unauthenticated peer may be owed.
    pub unauthenticated_get_nothing: bool,
    /// `DEBUG RESTART`: the program is to begin anew so long after its end.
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
