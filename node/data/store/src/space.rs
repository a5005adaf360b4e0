//! Tracks how much the disk can hold, and removes unused segments.

use holdfast_raft_log::batch_sizes::varied;

use crate::env::{Env, Task};

const SEGMENT_BYTES_MIN: u64 = 256 << 10;
const SEGMENT_BYTES_MAX: u64 = 64 << 20;
/// The size of a segment on a nearly full disk, and the smallest one in the simulator.
const TINY_SEGMENT_BYTES: u64 = 1 << 10;
/// Memory and the disk each hold at least this many segments.
const SEGMENTS_MIN: u64 = 32;
/// The number of segments for which spilling leaves room, so that cleaning can run.
const RESERVED_SEGMENTS: u64 = 2;
/// Live bytes may fill this much of the disk. Beyond that, cleaning would copy too much.
const LIVE_PERCENT_MAX: u64 = 80;
const PROBE_INTERVAL_MS: u64 = 1000;
const REMOVAL_INTERVAL_MS: u64 = 50;

#[derive(Default)]
pub(crate) struct Space {
    /// The bytes that segments may occupy, if the disk reports its free space.
    total_bytes: Option<u64>,
    pub is_probed: bool,
    probe: Task<Option<u64>>,
    probe_at_ms: u64,
    removal: Task<()>,
    removal_at_ms: u64,
}

impl Space {
    /// Unless `is_needed`, the free space is not measured, so an unused store performs no I/O.
    pub fn step(&mut self, env: &Env, is_needed: bool) {
        if is_needed && env.now_ms >= self.probe_at_ms && self.probe.is_idle() {
            self.probe_at_ms = env.now_ms + PROBE_INTERVAL_MS;
            let dir = env.dir.clone();
            self.probe = Task::start(env, async move {
                let room = dir.room().await?;
                Ok(room.map(|room| room.saturating_add(dir.disk_bytes())))
            });
        }
        if let Some(total) = self.probe.poll(env) {
            // If the disk is broken, the next write reports it.
            self.total_bytes = total.unwrap_or(self.total_bytes);
            self.is_probed = true;
        }
        self.removal.poll(env);
        if env.now_ms >= self.removal_at_ms && self.removal.is_idle() {
            self.removal_at_ms = env.now_ms + REMOVAL_INTERVAL_MS;
            if env.dir.has_unused() {
                let dir = env.dir.clone();
                self.removal = Task::start(env, async move {
                    dir.remove_unused().await;
                    Ok(())
                });
            }
        }
    }

    pub fn segment_bytes(&self, memory_bytes: u64) -> u64 {
        let by_memory = (memory_bytes / SEGMENTS_MIN).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX);
        let by_memory = varied(by_memory as usize, TINY_SEGMENT_BYTES as usize) as u64;
        let by_disk = self.total_bytes.unwrap_or(u64::MAX) / SEGMENTS_MIN;
        by_disk.clamp(TINY_SEGMENT_BYTES, by_memory)
    }

    /// Returns the room for new segments, including the reserve for cleaning.
    pub fn free_bytes(&self, env: &Env) -> u64 {
        self.total_bytes
            .unwrap_or(u64::MAX)
            .saturating_sub(env.dir.disk_bytes())
    }

    /// Returns the room for spilled values.
    pub fn unreserved_bytes(&self, env: &Env) -> u64 {
        self.free_bytes(env)
            .saturating_sub(RESERVED_SEGMENTS * env.segment_bytes)
    }

    /// Returns the live bytes that the disk allows.
    pub fn capacity_bytes(&self) -> Option<u64> {
        self.total_bytes.map(|total| total / 100 * LIVE_PERCENT_MAX)
    }
}
