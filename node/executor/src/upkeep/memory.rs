//! What was seen of the memory in use, and of what eviction takes.

use crate::core::Core;
use tracing::warn;

/// For so long what is noted of evicted keys is no reason to evict more: by then clients have been
/// sent what they hear of it, also behind a commit.
const NOTES_MS: u64 = 10;

/// Memory that eviction itself has taken lately.
#[derive(Debug, Default)]
struct EvictionNotes {
    /// Less than nothing, if it has given some back.
    bytes: i64,
    until_ms: u64,
}

/// What was seen of the memory in use.
#[derive(Debug, Default)]
pub struct MemoryUse {
    /// Bytes before the first key.
    at_start: u64,
    /// The most bytes that were seen at the end of a turn, ten times a second.
    peak: u64,
    /// Without `maxmemory`, more memory than this is worth a warning.
    watch: Option<Watch>,
    /// Above `maxmemory`, as the last command that could tell has found.
    is_full: bool,
    /// Memory is above `maxmemory`, and there were keys to evict still.
    evicts_more: bool,
    notes: EvictionNotes,
}

impl MemoryUse {
    pub(crate) fn new(at_start: u64) -> MemoryUse {
        MemoryUse {
            at_start,
            ..MemoryUse::default()
        }
    }

    /// Bytes in use before the first key.
    pub fn at_start(&self) -> u64 {
        self.at_start
    }

    /// The most bytes in use that were seen.
    pub fn peak(&self) -> u64 {
        self.peak
    }

    /// Whether the last command that could tell has found more than `maxmemory` in use.
    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    pub(crate) fn note_full(&mut self, is_full: bool) {
        self.is_full = is_full;
    }

    /// Whether there are keys to evict still.
    pub(crate) fn evicts_more(&self) -> bool {
        self.evicts_more
    }

    pub(crate) fn set_evicts_more(&mut self, evicts_more: bool) {
        self.evicts_more = evicts_more;
    }

    /// Bytes that eviction itself has taken lately.
    pub(crate) fn eviction_bytes(&self, now_ms: u64) -> u64 {
        match now_ms < self.notes.until_ms {
            true => self.notes.bytes.max(0) as u64,
            false => 0,
        }
    }

    pub(crate) fn watch(&mut self, core: &Core) {
        let used = core.used_memory();
        self.peak = self.peak.max(used);
        let host = &core.host;
        let watch = self
            .watch
            .get_or_insert_with(|| Watch::new(host.memory_limit()));
        if core.settings.memory_bytes_max == 0 && watch.is_due(used) {
            warn!(
                "This node uses {} of the {} MB of memory that it can have, and 'maxmemory' is not \
                 set. The system ends the process when there is none left. Set 'maxmemory', or \
                 move data to other nodes",
                used >> 20,
                watch.limit >> 20
            );
        }
    }

    /// So many bytes more are in use for what is noted of evicted keys, and for what clients hear
    /// of it.
    pub(crate) fn note_eviction(&mut self, core: &Core, bytes: i64) {
        let now_ms = core.now.mono_ms();
        if now_ms >= self.notes.until_ms {
            self.notes = EvictionNotes {
                bytes: 0,
                until_ms: now_ms + NOTES_MS,
            };
        }
        self.notes.bytes += bytes;
    }

    /// Whether memory was full when the last command of a client came.
    pub(crate) fn is_out_of_memory(&self, core: &Core) -> bool {
        core.settings.memory_bytes_max > 0 && self.is_full()
    }
}

/// When to warn that data may outgrow the machine.
#[derive(Debug)]
struct Watch {
    /// Bytes that the process may have.
    limit: u64,
    /// Bytes at which the next warning is due.
    next: u64,
}

impl Watch {
    fn new(limit: u64) -> Watch {
        let next = match limit {
            0 => u64::MAX,
            _ => limit / 5 * 4,
        };
        Watch { limit, next }
    }

    /// Whether so many bytes are worth a warning. The next one comes when half of the rest is used.
    fn is_due(&mut self, used: u64) -> bool {
        let is_due = used > self.next;
        if is_due {
            self.next = used + self.limit.saturating_sub(used).max(self.limit / 20) / 2;
        }
        is_due
    }
}

/// Bytes of memory that are there until the quorum has committed them, or for members that are a
/// little behind, and what is noted of the keys they are about.
pub(crate) fn bytes_for_quorum(core: &Core) -> u64 {
    if !core.shard.gated {
        return 0;
    }
    let (given, committed) = (
        core.shard.journal.position().0,
        core.shard.journal.durable().0,
    );
    let entries = given
        .saturating_sub(committed)
        .max(core.shard.journal.cached_bytes());
    entries + (core.fx.len() + core.shard.gate.memory_bytes()) as u64
}

#[cfg(test)]
mod tests {
    use super::Watch;

    #[test]
    fn warnings_come_closer_as_memory_runs_out() {
        let mut watch = Watch::new(1000);
        let due = [800, 801, 900, 901, 950, 951].map(|used| watch.is_due(used));
        assert_eq!(due, [false, true, false, true, false, true]);
        assert!(!Watch::new(0).is_due(u64::MAX));
    }
}
