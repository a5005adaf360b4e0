//! Divides a follower's time between applying entries and serving its clients.
//!
//! A slice grows with the CPU time that other work has taken since the previous one. With a fixed
//! length, a follower that is busy with reads would fall behind without bound.

const SLICE_NS_MIN: u64 = 2_000_000;
/// Entries may take this many times as long as all other work.
const WEIGHT: u64 = 4;

#[derive(Debug, Default)]
pub(crate) struct Slices {
    /// The executor's CPU time at the end of the previous slice.
    ended_cpu_us: u64,
}

impl Slices {
    /// Returns the length of a slice that begins at this CPU time.
    pub fn length_ns(&self, cpu_us: u64) -> u64 {
        (cpu_us.saturating_sub(self.ended_cpu_us) * 1000 * WEIGHT).max(SLICE_NS_MIN)
    }

    pub fn on_end(&mut self, cpu_us: u64) {
        self.ended_cpu_us = cpu_us;
    }
}
