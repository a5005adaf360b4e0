//! Known bugs that the simulator injects, one at a time, to verify that its checkers detect them.
//!
//! They exist only in simulator builds (`--cfg madsim`). In every other build, [`injected`] is a
//! compile-time `false`.

#[cfg(madsim)]
static INJECTED: std::sync::OnceLock<String> = std::sync::OnceLock::new();

/// Enables the named bug for the rest of the process's lifetime.
#[cfg(madsim)]
pub fn inject(name: &str) {
    let _ = INJECTED.set(name.to_string());
}

/// Returns whether the named bug is enabled.
#[cfg(madsim)]
pub fn injected(name: &str) -> bool {
    INJECTED.get().is_some_and(|p| p == name)
}

/// Always returns `false`, because bugs are injected only in the simulator.
#[cfg(not(madsim))]
#[inline(always)]
pub const fn injected(_name: &str) -> bool {
    false
}
