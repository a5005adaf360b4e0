//! Bugs that the simulator injects into the bus, one at a time, to show that it detects them.
//! `raft-log` has the same mechanism for the rest of the program.
//!
//! They exist only in simulator builds (`--cfg madsim`). In all other builds, [`planted`] is
//! `false` at compile time.

#[cfg(madsim)]
static PLANTED: std::sync::OnceLock<String> = std::sync::OnceLock::new();

/// Injects the named bug for the lifetime of the process.
#[cfg(madsim)]
pub fn plant(name: &str) {
    // Only the first call has an effect.
    let _ = PLANTED.set(name.to_string());
}

/// Returns whether the named bug is injected.
#[cfg(madsim)]
pub(crate) fn planted(name: &str) -> bool {
    PLANTED.get().is_some_and(|p| p == name)
}

/// Always returns `false`: bugs are injected only in simulator builds.
#[cfg(not(madsim))]
#[inline(always)]
pub(crate) const fn planted(_name: &str) -> bool {
    false
}
