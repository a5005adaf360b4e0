//! Mistakes of the engine that the simulator puts back, one at a time, to show that it would
//! notice. `raft-log` has the same for the rest of the program.
//!
//! Only simulator builds (`--cfg madsim`) know them. In every other build [`planted`] is `false` at
//! compile time.

#[cfg(madsim)]
static PLANTED: std::sync::OnceLock<String> = std::sync::OnceLock::new();

/// Puts a mistake back, for the rest of the process's life.
#[cfg(madsim)]
pub fn plant(name: &str) {
    // Only the first one counts.
    let _ = PLANTED.set(name.to_string());
}

/// Whether the mistake of that name is to be made.
#[cfg(madsim)]
pub(crate) fn planted(name: &str) -> bool {
    PLANTED.get().is_some_and(|p| p == name)
}

/// Whether the mistake of that name is to be made: never.
#[cfg(not(madsim))]
#[inline(always)]
pub(crate) const fn planted(_name: &str) -> bool {
    false
}
