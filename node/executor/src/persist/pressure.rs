//! Backpressure from a snapshot's disk.
//!
//! When clients change a key that a snapshot still needs, the old value is buffered until the disk
//! accepts it. Clients must wait if that buffer grows too large.

/// Buffered bytes above which clients wait.
pub(crate) const PENDING_BYTES_MAX: usize = 64 << 20;
/// Maximum time that clients wait while the disk makes no progress.
const STUCK_MS: u64 = 2000;

/// The backpressure state of one snapshot.
#[derive(Debug)]
pub(crate) struct Pressure {
    /// The current limit on buffered bytes.
    pending_max: usize,
    /// Number of drafts that the disk has accepted. `taken_before` is the value at the last update
    /// of `pending_max`.
    taken: u64,
    taken_before: u64,
    /// While clients wait: the value of `taken` and the time, as of the start of the wait or the
    /// last progress.
    stuck: Option<(u64, u64)>,
}

impl Pressure {
    /// Creates the state for an empty buffer.
    pub fn new() -> Pressure {
        Pressure {
            pending_max: PENDING_BYTES_MAX,
            taken: 0,
            taken_before: 0,
            stuck: None,
        }
    }

    /// Records that the disk has accepted a draft.
    pub fn on_taken(&mut self) {
        self.taken += 1;
    }

    /// Returns the number of drafts that the disk has accepted.
    pub fn taken(&self) -> u64 {
        self.taken
    }

    /// Returns whether clients must wait with `pending` bytes buffered. Of those, `aside` bytes are
    /// queued after a partially written key.
    ///
    /// Clients of a replica (`is_copy`) never wait. They did not cause the writes, and throttling
    /// them for the primary's writes would last until the file is complete. After a promotion, only
    /// the bytes added from then on count.
    ///
    /// The `aside` bytes cannot be written until the huge key is done, however fast the disk is.
    /// They do not count as long as the disk makes progress.
    pub fn is_high(&mut self, pending: usize, aside: usize, is_copy: bool) -> bool {
        let max = match is_copy {
            true => usize::MAX,
            false => self.pending_max,
        };
        self.pending_max = max.min(pending.saturating_add(PENDING_BYTES_MAX));
        if std::mem::replace(&mut self.taken_before, self.taken) != self.taken {
            self.pending_max = self.pending_max.max(aside + PENDING_BYTES_MAX);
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

    /// Lets clients continue until they have added another `PENDING_BYTES_MAX` on top of `pending`.
    pub fn relent(&mut self, pending: usize) {
        self.pending_max = pending.saturating_add(PENDING_BYTES_MAX);
    }
}
