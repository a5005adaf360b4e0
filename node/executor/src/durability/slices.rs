//! Divides a follower's time between applying entries and serving its clients.
//!
//! A slice grows with the CPU time that other work has taken since the previous one. With a fixed
//! length, a follower that is busy with reads would fall behind without bound. If no entries were
//! waiting meanwhile, only one average turn counts, so that a quiet period earns no long slice.

use super::prefetch::Prefetch;
use crate::core::Core;
use crate::migration::decoding::Decoding;
use holdfast_raft_log::Committed;

const SLICE_NS_MIN: u64 = 2_000_000;
/// Entries may take this many times as long as all other work.
const WEIGHT: u64 = 4;

#[derive(Default)]
pub(crate) struct Slices {
    /// The executor's CPU time at the end of the previous slice.
    ended_cpu_us: u64,
    ended_turn: u64,
    /// Whether that slice left entries that were ready to be applied.
    is_behind: bool,
    /// The imported keys of the next entry.
    decoding: Option<Decoding>,
    pub prefetch: Prefetch,
}

impl Slices {
    /// Returns the length of a slice that begins at this CPU time.
    pub fn length_ns(&self, cpu_us: u64, turn: u64) -> u64 {
        let mut other_us = cpu_us.saturating_sub(self.ended_cpu_us);
        if !self.is_behind {
            // `CONFIG RESETSTAT` may have reset the counter.
            other_us /= turn.wrapping_sub(self.ended_turn).max(1);
        }
        (other_us * 1000 * WEIGHT).max(SLICE_NS_MIN)
    }

    /// Returns whether the next entry must wait while another thread decodes its keys.
    pub fn awaits_decoding(&mut self, core: &mut Core, entry: &Committed) -> bool {
        if let Some(decoding) = self.decoding.take_if(|it| !it.is_running()) {
            // The entry is committed, so the engine tries again after a failure.
            let _ = decoding.finish(&mut core.engine);
        } else if self.decoding.is_none()
            && let Some(journal) = core.shard.journal.quorum()
            && let Some(chunk) = journal.replica().key_chunk_of(entry)
            && Decoding::is_suitable(core, chunk)
        {
            self.decoding = Some(Decoding::start(core, chunk.clone()));
        }
        self.decoding.is_some()
    }

    pub fn on_end(&mut self, cpu_us: u64, turn: u64, is_behind: bool) {
        (self.ended_cpu_us, self.ended_turn, self.is_behind) = (cpu_us, turn, is_behind);
    }
}
