//! The machine's time zone (`TZ`, or else `/etc/localtime`). Log lines use local time, like those
//! of Valkey and other services.

use std::sync::atomic::{AtomicI32, Ordering};

static UTC_OFFSET_S: AtomicI32 = AtomicI32::new(0);

/// Refreshes the cached UTC offset for the given time.
pub(super) fn look_up(unix_ms: u64) {
    let time = (unix_ms / 1000) as libc::time_t;
    // SAFETY: all-zero is a valid `tm`, and both pointers refer to live locals. On failure, `local`
    // stays zeroed.
    let local = unsafe {
        let mut local: libc::tm = std::mem::zeroed();
        libc::localtime_r(&raw const time, &raw mut local);
        local
    };
    UTC_OFFSET_S.store(local.tm_gmtoff as i32, Ordering::Relaxed);
}

/// Returns the cached UTC offset in seconds. Safe in a signal handler, unlike [`look_up`], for
/// which libc takes a lock.
pub(super) fn utc_offset_s() -> i32 {
    UTC_OFFSET_S.load(Ordering::Relaxed)
}
