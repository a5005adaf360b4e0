//! Backpressure from a snapshot's disk.
//!
//! When clients change a key that a snapshot still needs, the old value is buffered until the disk
//! accepts it. Clients must wait if that buffer grows too large, and so must the entries that a
//! shard's replica applies.

use crate::core::Core;

/// The range of the limit on buffered bytes, which is a share of `maxmemory`.
pub(crate) const PENDING_BYTES_MAX: usize = 64 << 20;
const PENDING_BYTES_MIN: usize = 8 << 20;
const PENDING_SHARE: usize = 32;
/// The limit when the host's memory is used up.
const SHORT_BYTES_MIN: usize = 2 << 20;
/// Maximum time that clients wait while the disk makes no progress.
const STUCK_MS: u64 = 2000;

/// Returns the buffered bytes above which writes wait.
pub(crate) fn pending_limit(core: &Core) -> usize {
    let wanted = match core.settings.memory_bytes_max as usize {
        0 => PENDING_BYTES_MAX,
        max => (max / PENDING_SHARE).clamp(PENDING_BYTES_MIN, PENDING_BYTES_MAX),
    };
    // Buffers can have twice the capacity that they use.
    let room = core.host.memory_room() as usize / 4;
    wanted.min(room.max(SHORT_BYTES_MIN))
}

/// Returns whether this is a shard's replica that should stop applying entries for now.
pub(crate) fn holds_log(core: &Core) -> bool {
    (core.engine.snapshot_writable_bytes() > pending_limit(core) || holds_all_writes(core))
        && core.shard.gated
        && !core.leads()
}

/// Returns whether a snapshot must not pause, because writes would soon have to wait for it.
pub(crate) fn is_urgent(core: &Core) -> bool {
    core.engine.snapshot_file_bytes() > pending_limit(core) / 4 || holds_all_writes(core)
}

/// Returns whether even a primary's writes must wait, so that a snapshot fits into memory. They do
/// not wait for a snapshot that a slow peer holds up.
pub(crate) fn holds_all_writes(core: &Core) -> bool {
    core.engine.snapshot_lacks_hot() && core.engine.snapshots_pending() <= PENDING_BYTES_MAX
}

/// Returns whether snapshots have buffered more than the memory that is still free.
pub(crate) fn lacks_memory(core: &Core) -> bool {
    core.engine.snapshots_pending() > (core.host.memory_room() as usize).max(SHORT_BYTES_MIN)
}

/// The backpressure state of one snapshot.
#[derive(Debug, Default)]
pub(crate) struct Pressure {
    /// The [`pending_limit`] when the snapshot began.
    limit: usize,
    /// The current limit on buffered bytes.
    pending_max: usize,
    /// Number of chunks that the disk writer has accepted. `taken_before` is its value when
    /// `pending_max` was last updated.
    taken: u64,
    taken_before: u64,
    /// Set while clients are waiting. Holds the value of `taken`, and the time since which it has
    /// not changed during this wait.
    stuck: Option<(u64, u64)>,
}

impl Pressure {
    /// Creates the state for an empty buffer.
    pub fn new(core: &Core) -> Pressure {
        let limit = pending_limit(core);
        Pressure {
            limit,
            pending_max: limit,
            ..Pressure::default()
        }
    }

    /// Records that the disk writer has accepted a chunk of the file.
    pub fn on_taken(&mut self) {
        self.taken += 1;
    }

    /// Returns the number of chunks of the file that the disk writer has accepted.
    pub fn taken(&self) -> u64 {
        self.taken
    }

    /// Returns whether clients must wait because the snapshot has `pending` bytes buffered for the
    /// disk.
    ///
    /// `aside` of those bytes are queued behind a huge key that is only partly written. They cannot
    /// be written until that key is done, however fast the disk is, so they do not count as long as
    /// the disk makes progress.
    ///
    /// On a replica (`is_copy`), clients never wait. The writes come from the primary, so pausing
    /// clients would not reduce the buffer, and the pause would last until the file is complete. If
    /// the replica is promoted, only the bytes added from then on count.
    pub fn is_high(&mut self, pending: usize, aside: usize, is_copy: bool) -> bool {
        let max = match is_copy {
            true => usize::MAX,
            false => self.pending_max,
        };
        self.pending_max = max.min(pending.saturating_add(self.limit));
        if std::mem::replace(&mut self.taken_before, self.taken) != self.taken {
            self.pending_max = self.pending_max.max(aside + self.limit);
        }
        pending > self.pending_max
    }

    /// Returns whether clients have waited too long without any progress of the disk. `waits` says
    /// whether they are waiting now.
    pub fn is_stuck(&mut self, waits: bool, now_ms: u64) -> bool {
        let since_ms = match self.stuck {
            Some((taken, since_ms)) if taken == self.taken => since_ms,
            _ => now_ms,
        };
        self.stuck = waits.then_some((self.taken, since_ms));
        waits && now_ms.saturating_sub(since_ms) >= STUCK_MS
    }

    /// Lets clients continue until they have added the limit again on top of `pending`.
    pub fn relent(&mut self, pending: usize) {
        self.pending_max = pending.saturating_add(self.limit);
    }
}
