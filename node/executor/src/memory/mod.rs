//! Tracks memory usage, including the temporary overhead of eviction.

mod buffers;
pub(crate) mod commands;
pub(crate) mod defrag;
pub(crate) mod eviction;
pub(crate) mod footprint;
pub(crate) mod headroom;
mod index_allowance;
pub(crate) mod margin;
pub(crate) mod spilling;

pub(crate) use buffers::{bytes_for_others, bytes_for_quorum, measure_buffers};
pub(crate) use eviction::{
    evict_keys, make_room, make_room_for, make_room_to_store, memory_limit, note_inherited_usage,
};

use crate::core::Core;
use crate::memory::index_allowance::IndexAllowance;
use tracing::warn;

/// Evicting keys allocates memory itself, mainly for notifications to clients. That memory is not
/// counted against `maxmemory` for this long, which is enough to send the notifications, including
/// those that wait for a commit.
const NOTES_MS: u64 = 10;

/// Interval between readings of the process's memory limit.
const LIMIT_MS: u64 = 10_000;

/// Memory recently allocated by eviction itself.
#[derive(Debug, Default)]
struct EvictionOverhead {
    /// Negative if the overhead has shrunk.
    bytes: i64,
    until_ms: u64,
}

/// Observed memory usage.
#[derive(Debug, Default)]
pub struct MemoryUse {
    /// Bytes in use before the first key was stored.
    at_start: u64,
    /// Peak usage in bytes, sampled at the end of a turn ten times per second.
    peak: u64,
    /// The threshold for low-memory warnings when `maxmemory` is not set.
    watch: Watch,
    /// The most data that a cache keeps within the host's limit, if that is known.
    cache_bytes_max: Option<u64>,
    /// When the process's memory limit is read again, since a container can be resized.
    next_limit_ms: u64,
    /// Whether usage exceeded `maxmemory` at the last check by a command.
    is_full: bool,
    /// Whether usage exceeds `maxmemory` and evictable keys remain.
    evicts_more: bool,
    /// Whether the replication backlog may take most of `maxmemory`, which has been logged.
    pub(crate) has_large_backlog: bool,
    /// The last `maxmemory` that the host has kept a cache from reaching, which has been logged.
    unreached_max: u64,
    notes: EvictionOverhead,
    buffers: buffers::Buffers,
    pub(crate) index_allowance: IndexAllowance,
    pub(crate) headroom: headroom::Headroom,
    pub(crate) spilling: spilling::Spilling,
}

impl MemoryUse {
    pub(crate) fn new(at_start: u64) -> MemoryUse {
        MemoryUse {
            at_start,
            ..MemoryUse::default()
        }
    }

    /// Returns the bytes in use before the first key was stored.
    pub fn at_start(&self) -> u64 {
        self.at_start
    }

    /// Returns the peak observed usage in bytes.
    pub fn peak(&self) -> u64 {
        self.peak
    }

    /// Returns the memory above which the system kills the process, or 0 if it is unknown.
    pub(crate) fn process_limit(&self) -> u64 {
        self.watch.limit
    }

    /// Returns the usage at which a cache evicts even if `maxmemory` is higher, or 0 if it is unknown.
    pub(crate) fn cache_limit(&self) -> u64 {
        self.cache_bytes_max.unwrap_or(0)
    }

    /// Returns whether usage exceeded `maxmemory` at the last check by a command.
    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    pub(crate) fn note_full(&mut self, is_full: bool) {
        self.is_full = is_full;
    }

    /// Returns whether eviction should continue.
    pub(crate) fn evicts_more(&self) -> bool {
        self.evicts_more
    }

    pub(crate) fn set_evicts_more(&mut self, evicts_more: bool) {
        self.evicts_more = evicts_more;
    }

    /// Returns the bytes recently allocated by eviction itself.
    pub(crate) fn eviction_bytes(&self, now_ms: u64) -> u64 {
        match now_ms < self.notes.until_ms {
            true => self.notes.bytes.max(0) as u64,
            false => 0,
        }
    }

    pub(crate) fn watch(&mut self, core: &Core) {
        let used = core.used_memory();
        self.peak = self.peak.max(used);
        self.index_allowance.refresh(&core.engine);
        if core.now.mono_ms() >= self.next_limit_ms {
            self.next_limit_ms = core.now.mono_ms() + LIMIT_MS;
            let limit = core.host.memory_limit();
            self.cache_bytes_max = eviction::cache_bytes_max(limit.min(core.host.resident_limit()));
            if limit != self.watch.limit {
                self.watch = Watch::new(limit);
            }
        }
        let watch = &mut self.watch;
        if core.settings.memory_bytes_max == 0 && watch.is_due(used) {
            warn!(
                "This node uses {} of the {} MB of memory available to it, and 'maxmemory' is not \
                 set. It will refuse writes if memory runs out. Set 'maxmemory', or move \
                 data to other nodes",
                used >> 20,
                watch.limit >> 20
            );
        }
        self.warn_of_unreached_max(core);
    }

    /// Warns once per value of `maxmemory` if a cache refuses writes before it evicts.
    fn warn_of_unreached_max(&mut self, core: &Core) {
        let (max, used) = (core.settings.memory_bytes_max, core.used_memory());
        let is_cache = core.engine.config().eviction.rank.is_some();
        let refuses = self.headroom.is_exhausted() && !core.may_be_copy();
        let is_unreached = is_cache && refuses && used < max.min(self.cache_limit());
        if is_unreached && std::mem::replace(&mut self.unreached_max, max) != max {
            warn!(
                "This cache refuses writes before it evicts keys: it uses {} MB, and overhead takes \
                 the rest of the {} MB available to it. Set 'maxmemory' well below that usage, or \
                 add memory. Unlike a container's limit, 'ulimit -d' and 'ulimit -v' also count \
                 the gaps between values",
                used >> 20,
                self.watch.limit >> 20
            );
        }
    }

    /// Records `bytes` of eviction overhead: bookkeeping for the evicted keys, and notifications to
    /// clients.
    pub(crate) fn note_eviction(&mut self, core: &Core, bytes: i64) {
        let now_ms = core.now.mono_ms();
        if now_ms >= self.notes.until_ms {
            self.notes = EvictionOverhead {
                bytes: 0,
                until_ms: now_ms + NOTES_MS,
            };
        }
        self.notes.bytes += bytes;
    }

    /// Returns the error for commands that add data, if `maxmemory` or the host's memory was used up
    /// when the last client command arrived.
    #[inline]
    pub(crate) fn refusal(&self, core: &Core) -> Option<&'static str> {
        match core.settings.memory_bytes_max > 0 && self.is_full() {
            true => Some(crate::texts::OUT_OF_MEMORY),
            false => {
                (self.headroom.is_exhausted()).then_some(holdfast_engine::CmdError::NO_MEMORY_TEXT)
            }
        }
    }

    pub(crate) fn is_out_of_memory(&self, core: &Core) -> bool {
        self.refusal(core).is_some()
    }
}

/// Decides when to warn that the data may outgrow the available memory.
#[derive(Debug)]
struct Watch {
    /// The process's memory limit in bytes.
    limit: u64,
    /// Usage in bytes at which the next warning is due.
    next: u64,
}

impl Default for Watch {
    fn default() -> Watch {
        Watch::new(0)
    }
}

impl Watch {
    fn new(limit: u64) -> Watch {
        let next = match limit {
            0 => u64::MAX,
            _ => limit / 5 * 4,
        };
        Watch { limit, next }
    }

    /// Returns whether `used` bytes warrant a warning. The next one is due once half of the
    /// remaining memory is used.
    fn is_due(&mut self, used: u64) -> bool {
        let is_due = used > self.next;
        if is_due {
            self.next = used + self.limit.saturating_sub(used).max(self.limit / 20) / 2;
        }
        is_due
    }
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
