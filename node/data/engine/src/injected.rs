//! Bug injection for the engine. The simulator enables one bug at a time to verify that it is
//! detected. `raft-log` has the same mechanism for the rest of the program.
//!
//! Injected bugs exist only in simulator builds (`--cfg madsim`). In all other builds, [`injected`]
//! is `false` at compile time.

#[cfg(madsim)]
static INJECTED: std::sync::OnceLock<String> = std::sync::OnceLock::new();

/// Enables the named bug for the rest of the process's lifetime.
#[cfg(madsim)]
pub fn inject(name: &str) {
    // Only the first call has an effect.
    let _ = INJECTED.set(name.to_string());
}

/// Returns whether the named bug is enabled.
#[cfg(madsim)]
pub(crate) fn injected(name: &str) -> bool {
    INJECTED.get().is_some_and(|p| p == name)
}

/// Always returns `false` outside simulator builds.
#[cfg(not(madsim))]
#[inline(always)]
pub(crate) const fn injected(_name: &str) -> bool {
    false
}
