//! For how long effects gather before they become an entry of the shard's log.

/// How long effects gather at most while an entry is on its way to a quorum.
pub(crate) const GATHER_MS: u64 = 2;
/// If clients of other nodes have not written again in time, nobody waits for them after so many commits.
const GUESTS_SKIPPED: u8 = 200;

/// When the last entry was made, and the clients that the last commit has answered. Most of these
/// write again at once, and what they write is to become one entry: otherwise the first write
/// would be an entry of its own, and all others would wait for its commit.
#[derive(Debug, Default)]
pub(crate) struct Gathering {
    entry_at_ms: u64,
    /// So many clients waited before that commit.
    size: usize,
    /// Nobody waits for them any longer.
    until_ms: u64,
    /// They were answered in this turn.
    is_new: bool,
    /// Bytes of effects that had gathered at the end of the last turn.
    effects: usize,
    /// Some are clients of other nodes. They write by way of those, which takes longer than a turn.
    has_guests: bool,
    /// After so many commits nobody waits for these.
    guests_skipped: u8,
}

impl Gathering {
    /// A commit has answered some of the clients that waited. `has_guests`: several of these are
    /// clients of other nodes.
    pub fn on_commit(&mut self, waited: usize, answered: usize, has_guests: bool, now_ms: u64) {
        self.has_guests = has_guests && self.guests_skipped == 0;
        self.guests_skipped = self.guests_skipped.saturating_sub(1);
        self.is_new = answered > 1;
        self.size = if self.is_new { waited } else { 0 };
        self.until_ms = now_ms + GATHER_MS;
    }

    /// Whether more clients of the last commit are about to write: not all have, and the last turn
    /// has brought some, or they need longer. `waiting`: clients that wait for a commit by now.
    pub fn awaits_more(&self, waiting: usize, effects: usize, now_ms: u64) -> bool {
        waiting < self.size
            && (self.is_new || self.has_guests || effects > self.effects)
            && now_ms < self.until_ms
    }

    /// When to look again whether there are more.
    pub fn next_look_ms(&self, now_ms: u64) -> u64 {
        match self.has_guests {
            true => self.until_ms,
            // The next turn shows whether others have written, too.
            false => now_ms,
        }
    }

    /// When effects that gather for so long behind the last entry become one.
    pub fn due_ms(&self, gather_ms: u64) -> u64 {
        self.entry_at_ms + gather_ms
    }

    /// The effects so far have become an entry.
    pub fn on_entry(&mut self, waiting: usize, now_ms: u64) {
        if std::mem::take(&mut self.has_guests) && waiting < self.size {
            self.guests_skipped = GUESTS_SKIPPED;
        }
        self.entry_at_ms = now_ms;
    }

    /// The turn ends with so many bytes of effects that go on gathering.
    pub fn end_turn(&mut self, effects: usize) {
        (self.is_new, self.effects) = (false, effects);
    }
}
