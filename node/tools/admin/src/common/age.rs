//! The age of data files.

use std::time::{SystemTime, UNIX_EPOCH};

/// Time allowed for starting a save, and for differences between clocks.
const SLACK_S: u64 = 600;
/// The lowest rate at which a file is assumed to be written or downloaded.
const BYTES_PER_SECOND_MIN: u64 = 2_000_000;
/// Keeps the allowance for very large files well below the interval of nightly backups.
const WRITE_S_MAX: u64 = 6 * 3600;

/// Returns the longest plausible time, in seconds, for writing an RDB file of this size.
pub fn write_s_max(bytes: u64) -> u64 {
    (SLACK_S + bytes / BYTES_PER_SECOND_MIN).min(WRITE_S_MAX)
}

/// Converts a time to Unix time in seconds.
pub fn unix_s(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |it| it.as_secs())
}

/// Returns the current Unix time in milliseconds.
pub fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |it| it.as_millis() as u64)
}

/// Formats a duration in human-readable units.
pub fn span(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Describes a Unix time relative to `now`.
pub fn ago(at_s: Option<u64>, now: SystemTime) -> String {
    let now_s = unix_s(now);
    match at_s {
        None => "at an unknown time".to_owned(),
        Some(at_s) if at_s > now_s + SLACK_S => format!("{} in the future", span(at_s - now_s)),
        Some(at_s) => format!("{} ago", span(now_s.saturating_sub(at_s))),
    }
}
