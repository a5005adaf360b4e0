//! Bugs that the simulator injects into the bus, one at a time, to show that it detects them.
//! `raft-log` has the same mechanism for the rest of the program.
//!
//! They exist only in simulator builds (`--cfg madsim`). In all other builds, [`injected`] is
//! `false` at compile time.

#[cfg(madsim)]
static INJECTED: std::sync::OnceLock<String> = std::sync::OnceLock::new();

/// Injects the named bug for the lifetime of the process.
#[cfg(madsim)]
pub fn inject(name: &str) {
    // Only the first call has an effect.
    let _ = INJECTED.set(name.to_string());
}

/// Returns whether the named bug is injected.
#[cfg(madsim)]
pub(crate) fn injected(name: &str) -> bool {
    INJECTED.get().is_some_and(|p| p == name)
}

/// Always returns `false`: bugs are injected only in simulator builds.
#[cfg(not(madsim))]
#[inline(always)]
pub(crate) const fn injected(_name: &str) -> bool {
    false
}
