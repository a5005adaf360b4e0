//! Group commit: decides how long effects are batched before they become an entry of the shard's
//! log.

/// Maximum time for which effects are batched while an entry is in flight.
pub(crate) const GATHER_MS: u64 = 2;
/// Number of commits for which forwarded clients are not waited for, after they failed to write
/// again in time.
const FORWARDED_CLIENTS_SKIPPED: u8 = 200;

/// Tracks when the last entry was created, and the clients released by the last commit. Most of
/// those write again immediately, and their writes should share one entry. Otherwise the first
/// write would get its own entry, and all others would wait for its commit.
#[derive(Debug, Default)]
pub(crate) struct Gathering {
    entry_at_ms: u64,
    /// Number of clients that were waiting before the last commit.
    size: usize,
    /// Deadline for waiting for those clients.
    until_ms: u64,
    /// Whether they were released in this turn.
    is_new: bool,
    /// Bytes of effects batched at the end of the last turn.
    effects: usize,
    /// Whether some are forwarded clients, whose next writes take longer than a turn to arrive.
    has_forwarded_clients: bool,
    /// Number of further commits for which forwarded clients are not waited for.
    forwarded_clients_skipped: u8,
}

impl Gathering {
    /// Records a commit that released `answered` of the `waited` clients. `has_forwarded_clients`
    /// means that several of them are forwarded clients.
    pub fn on_commit(
        &mut self,
        waited: usize,
        answered: usize,
        has_forwarded_clients: bool,
        now_ms: u64,
    ) {
        self.has_forwarded_clients = has_forwarded_clients && self.forwarded_clients_skipped == 0;
        self.forwarded_clients_skipped = self.forwarded_clients_skipped.saturating_sub(1);
        self.is_new = answered > 1;
        self.size = if self.is_new { waited } else { 0 };
        self.until_ms = now_ms + GATHER_MS;
    }

    /// Returns whether to wait for more of the last commit's clients to write. That is the case if
    /// some have not written yet, and either the last turn brought new writes or the clients need
    /// more time. `waiting` is the number of clients now waiting for a commit.
    pub fn awaits_more(&self, waiting: usize, effects: usize, now_ms: u64) -> bool {
        waiting < self.size
            && (self.is_new || self.has_forwarded_clients || effects > self.effects)
            && now_ms < self.until_ms
    }

    /// Returns when to check for further writes.
    pub fn next_look_ms(&self, now_ms: u64) -> u64 {
        match self.has_forwarded_clients {
            true => self.until_ms,
            // The next turn shows whether other clients have written too.
            false => now_ms,
        }
    }

    /// Returns when effects that are batched for `gather_ms` after the last entry must be proposed.
    pub fn due_ms(&self, gather_ms: u64) -> u64 {
        self.entry_at_ms + gather_ms
    }

    /// Records that the batched effects have become an entry.
    pub fn on_entry(&mut self, waiting: usize, now_ms: u64) {
        if std::mem::take(&mut self.has_forwarded_clients) && waiting < self.size {
            self.forwarded_clients_skipped = FORWARDED_CLIENTS_SKIPPED;
        }
        self.entry_at_ms = now_ms;
    }

    /// Records the bytes of effects that are still batched at the end of the turn.
    pub fn end_turn(&mut self, effects: usize) {
        (self.is_new, self.effects) = (false, effects);
    }
}
