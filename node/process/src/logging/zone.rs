//! The machine's time zone (`TZ`, or else `/etc/localtime`). Lines of the log have its time, as those
//! of a Valkey and of all other services there.

use std::sync::atomic::{AtomicI32, Ordering};

static AHEAD_S: AtomicI32 = AtomicI32::new(0);

/// Looks up how many seconds local time is ahead of UTC at this time.
pub(super) fn look_up(unix_ms: u64) {
    let time = (unix_ms / 1000) as libc::time_t;
    // SAFETY: zeros are a value of this plain structure, and both pointers are to such. Failing
    // leaves them.
    let local = unsafe {
        let mut local: libc::tm = std::mem::zeroed();
        libc::localtime_r(&raw const time, &raw mut local);
        local
    };
    AHEAD_S.store(local.tm_gmtoff as i32, Ordering::Relaxed);
}

/// What was found last. A signal's handler may ask for this, but not look it up: libc takes a lock.
pub(super) fn ahead_s() -> i32 {
    AHEAD_S.load(Ordering::Relaxed)
}
