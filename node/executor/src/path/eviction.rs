//! `maxmemory`: making room before commands, in bounded steps.

use crate::executor::Executor;
use crate::upkeep::memory::bytes_for_quorum;

/// Keys evicted in one go at `maxmemory-eviction-tenacity 10`, the default: about half a millisecond, as in Valkey.
pub(crate) const EVICT_KEYS: u32 = 128;

/// Steps, and flushed keys or elements in each, that are freed before anything is evicted: some 100 µs.
const FREE_FIRST: (usize, usize) = (16, 64);

/// The same when there is nothing left to evict.
const FREE_LAST: (usize, usize) = (64, 1000);

impl Executor {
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

    /// Bytes of memory that replicas, disks and the quorum are to take. They are no reason to evict
    /// a key: that would add its deletion to them, and its value if a snapshot has yet to give that
    /// to a file.
    pub(crate) fn bytes_for_others(&self) -> u64 {
        let snapshots = self.core.engine.snapshot_file_bytes() as u64;
        self.bytes_for_replicas()
            + self.aof.bytes_for_log(&self.core)
            + bytes_for_quorum(&self.core)
            + snapshots
    }

    /// Evicts keys while memory is above `maxmemory`. `false` if it is and stays above because nothing may go: what would need more
    /// memory must be refused then. When many keys have to go, the rest goes at the end of the turns that follow.
    pub(crate) fn make_room(&mut self) -> bool {
        let max = self.core.settings.memory_bytes_max;
        if max == 0 || self.core.used_memory() <= max || self.has_room() {
            self.memory.set_evicts_more(false);
            self.core.stats.note_full(false, self.core.now.mono_us);
            return true;
        }
        let mut room = true;
        let took_ns = self.timed(|ex| room = ex.evict_some());
        self.core.note_latency("eviction-cycle", took_ns);
        let is_full = !room || self.memory.evicts_more();
        self.core.stats.note_full(is_full, self.core.now.mono_us);
        room
    }

    /// How much memory may be in use. What waits for others does not count, nor what waits for the
    /// targets of migrations, nor what clients are about to hear of evicted keys.
    fn memory_limit(&self) -> u64 {
        let waiting = self.migrate.figures().bytes_underway + self.bytes_for_others();
        let notes = self.memory.eviction_bytes(self.core.now.mono_ms());
        let max = self.core.settings.memory_bytes_max;
        max.saturating_add(waiting + notes)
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
        if self.following.may_be_copy(&self.core)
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
            self.memory.note_eviction(
                &self.core,
                (self.core.used_memory() + freed) as i64 - begun as i64,
            );
        }
        if !found {
            self.free_down_to(self.memory_limit(), FREE_LAST);
            room = self.has_room();
        }
        self.memory.set_evicts_more(found && !room);
        room || found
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
        if self.memory.evicts_more() {
            self.make_room();
        }
    }
}
