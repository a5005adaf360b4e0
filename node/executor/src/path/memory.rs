//! `maxmemory`: making room before commands, in bounded steps.

use crate::executor::Executor;
use tracing::warn;

/// Keys evicted in one go at `maxmemory-eviction-tenacity 10`, the default: about half a millisecond, as in Valkey.
pub(crate) const EVICT_KEYS: u32 = 128;
/// Steps, and flushed keys or elements in each, that are freed before anything is evicted: some 100 µs.
const FREE_FIRST: (usize, usize) = (16, 64);
/// The same when there is nothing left to evict.
const FREE_LAST: (usize, usize) = (64, 1000);
/// For so long what is noted of evicted keys is no reason to evict more: by then clients have been
/// sent what they hear of it, also behind a commit.
const NOTES_MS: u64 = 10;

/// Memory that eviction itself has taken lately.
#[derive(Debug, Default)]
pub(crate) struct EvictionNotes {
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
}

/// When to warn that data may outgrow the machine.
#[derive(Debug)]
pub(crate) struct Watch {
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

impl Executor {
    pub(crate) fn watch_memory(&mut self) {
        let used = self.core.used_memory();
        self.memory.peak = self.memory.peak.max(used);
        let host = &self.core.host;
        let watch = self
            .memory
            .watch
            .get_or_insert_with(|| Watch::new(host.memory_limit()));
        if self.core.settings.memory_bytes_max == 0 && watch.is_due(used) {
            warn!(
                "This node uses {} of the {} MB of memory that it can have, and 'maxmemory' is not \
                 set. The system ends the process when there is none left. Set 'maxmemory', or \
                 move data to other nodes",
                used >> 20,
                watch.limit >> 20
            );
        }
    }

    /// Bytes of the replication backlog.
    pub(crate) fn backlog_bytes(&self) -> u64 {
        self.followers.backlog().map_or(0, |(_, len)| len as u64)
    }

    /// Bytes of memory that are there since replicas have not taken all of the stream: their outputs,
    /// and what the backlog takes beyond its size.
    fn bytes_for_replicas(&self) -> u64 {
        let outputs = self.followers.iter().filter_map(|(id, _)| {
            let c = self.core.conns.get(id)?;
            Some(c.out.room())
        });
        let backlog = self
            .followers
            .bytes_beyond(self.core.settings.backlog_bytes);
        (outputs.sum::<usize>() + backlog) as u64
    }

    /// Bytes of memory that are there until the quorum has committed them, or for members that are a
    /// little behind, and what is noted of the keys they are about.
    pub(crate) fn bytes_for_quorum(&self) -> u64 {
        if !self.core.shard.gated {
            return 0;
        }
        let (given, committed) = (
            self.core.shard.journal.position().0,
            self.core.shard.journal.durable().0,
        );
        let entries = given
            .saturating_sub(committed)
            .max(self.core.shard.journal.cached_bytes());
        entries + (self.core.fx.len() + self.core.shard.gate.memory_bytes()) as u64
    }

    /// Bytes of memory that replicas, disks and the quorum are to take. They are no reason to evict
    /// a key: that would add its deletion to them, and its value if a snapshot has yet to give that
    /// to a file.
    pub(crate) fn bytes_for_others(&self) -> u64 {
        let snapshots = self.core.engine.snapshot_file_bytes() as u64;
        self.bytes_for_replicas() + self.bytes_for_log() + self.bytes_for_quorum() + snapshots
    }

    /// Evicts keys while memory is above `maxmemory`. `false` if it is and stays above because nothing may go: what would need more
    /// memory must be refused then. When many keys have to go, the rest goes at the end of the turns that follow.
    pub(crate) fn make_room(&mut self) -> bool {
        let max = self.core.settings.memory_bytes_max;
        if max == 0 || self.core.used_memory() <= max || self.has_room() {
            self.memory.evicts_more = false;
            self.core.stats.note_full(false, self.core.now.mono_us);
            return true;
        }
        let mut room = true;
        let took_ns = self.timed(|ex| room = ex.evict_some());
        self.core.note_latency("eviction-cycle", took_ns);
        let is_full = !room || self.memory.evicts_more;
        self.core.stats.note_full(is_full, self.core.now.mono_us);
        room
    }

    /// How much memory may be in use. What waits for others does not count, nor what waits for the
    /// targets of migrations, nor what clients are about to hear of evicted keys.
    fn memory_limit(&self) -> u64 {
        let waiting = self.migrate.figures().bytes_underway + self.bytes_for_others();
        let notes = match self.core.now.mono_ms() < self.memory.notes.until_ms {
            true => self.memory.notes.bytes.max(0) as u64,
            false => 0,
        };
        let max = self.core.settings.memory_bytes_max;
        max.saturating_add(waiting + notes)
    }

    /// Whether more memory is in use than may be, whatever it is for.
    pub fn lacks_memory(&self) -> bool {
        let max = self.core.settings.memory_bytes_max;
        max > 0 && self.core.used_memory() > max
    }

    fn has_room(&self) -> bool {
        self.core.used_memory() <= self.memory_limit()
    }

    #[cold]
    fn evict_some(&mut self) -> bool {
        // During an import nothing is evicted.
        if self.core.settings.import_mode {
            return false;
        }
        // Copies do as their primary does, and nothing changes during a pause or behind a script's back.
        if self.may_be_copy()
            || self.is_loading()
            || self.core.pause().is_some()
            || self.core.shard.served.is_paused()
            || self.scripts.is_paused()
            // As with keys that expire: a leader that was removed is to be silent.
            || self.core.shard.journal.refusal(false).is_some()
        {
            return true;
        }
        let keys = match self.core.settings.eviction_tenacity {
            tenacity @ 0..=10 => EVICT_KEYS * (tenacity + 1) / 11,
            tenacity @ 11..100 => EVICT_KEYS << ((tenacity - 10) / 8).min(12),
            _ => u32::MAX,
        };
        // What is gone already is freed before anything else has to go.
        self.free_down_to(self.memory_limit(), FREE_FIRST);
        let begun = self.core.used_memory();
        let excess = begun.saturating_sub(self.memory_limit());
        let mut freed = 0;
        let mut room = false;
        let mut found = true;
        for _ in 0..keys.max(1) {
            // Each key that has gone may have added to what does not count. What was noted of them
            // counts nowhere: where clients track long keys, it is as much as they have freed.
            if freed >= excess || self.has_room() {
                room = true;
                break;
            }
            let now_ms = self.core.now.unix_ms();
            let allocated = || self.core.host.used_memory();
            let (rng, fx) = (&mut self.core.rng, &mut self.core.fx);
            let Some(bytes) = self.core.engine.evict_one(now_ms, rng, fx, allocated) else {
                found = false;
                break;
            };
            freed += bytes;
        }
        self.note_background_writes();
        if freed > 0 {
            self.note_eviction((self.core.used_memory() + freed) as i64 - begun as i64);
        }
        if !found {
            self.free_down_to(self.memory_limit(), FREE_LAST);
            room = self.has_room();
        }
        self.memory.evicts_more = found && !room;
        room || found
    }

    /// So many bytes more are in use for what is noted of evicted keys, and for what clients hear
    /// of it.
    fn note_eviction(&mut self, bytes: i64) {
        let now_ms = self.core.now.mono_ms();
        if now_ms >= self.memory.notes.until_ms {
            self.memory.notes = EvictionNotes {
                bytes: 0,
                until_ms: now_ms + NOTES_MS,
            };
        }
        self.memory.notes.bytes += bytes;
    }

    /// Frees what was flushed or set aside while memory is above this.
    fn free_down_to(&mut self, max: u64, (steps, keys): (usize, usize)) {
        for _ in 0..steps {
            if self.core.used_memory() <= max || !self.core.engine.free_step(keys) {
                break;
            }
        }
    }

    /// Goes on with an eviction that was too long for one turn.
    pub(crate) fn evict_keys(&mut self) {
        if self.memory.evicts_more {
            self.make_room();
        }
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
