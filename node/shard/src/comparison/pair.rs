//! The progress and the findings of the comparison with one member, and the choice of the next
//! range.

use super::Sent;
use super::wire::{Probe, ProbedKey, decode_cursor};
use bytes::Bytes;
use holdfast_engine::compare::{Cursor, Range};

/// Maximum number of differing keys that are remembered. The pass waits while that many are known,
/// so that it does not skip others.
pub(super) const DIFFERENCES_MAX: usize = 16;
/// A range that has failed is divided until it has at most this many keys, which are then listed.
pub(super) const LISTED_KEYS_MAX: usize = 64;
const NARROWING: usize = 8;

/// The pause after a pass. If nothing was written during the pass, the pause is `IDLE_FACTOR` times
/// its duration, within these bounds.
const REST_MS: u64 = if cfg!(madsim) { 500 } else { 4_000 };
const REST_MS_MAX: u64 = 60_000;
const IDLE_FACTOR: u64 = 4;
/// The pause after a recheck that has confirmed a difference.
const RECHECK_MS: u64 = 1_000;
/// The age at which a result no longer describes the comparison.
const STALE_MS: u64 = 2 * REST_MS_MAX;

/// Whether copies are being compared. A node reports the last variant that applies to any member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    Running,
    /// Only the sizes of large sets and hashes are compared.
    Partial,
    /// No range has been compared recently.
    #[default]
    Waiting,
    /// Probes have been sent for a long time without a result.
    Stalled,
    Off,
    /// The member's release has no comparison.
    Unsupported,
    /// The member has other hash seeds, or another version of the digests.
    Incompatible,
}

impl State {
    pub fn name(self) -> &'static str {
        match self {
            State::Running => "running",
            State::Partial => "partial",
            State::Waiting => "waiting",
            State::Stalled => "stalled",
            State::Off => "off",
            State::Unsupported => "unsupported",
            State::Incompatible => "incompatible",
        }
    }
}

/// A key that differs between two members.
#[derive(Clone, Debug)]
pub struct Difference {
    /// At most [`NAME_BYTES_MAX`](super::NAME_BYTES_MAX) bytes of its name.
    pub name: Bytes,
    /// The key's items before this point have been equal since it last differed.
    pub unchecked: Cursor,
}

/// The range of a probe, and its maximum number of keys.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub from: Cursor,
    pub to: Cursor,
    pub keys: usize,
    pub is_recheck: bool,
}

#[derive(Debug, Default)]
pub(super) struct Pair {
    /// In the order in which they are rechecked.
    pub differences: Vec<Difference>,
    /// Where the member wants a recheck. It may know of keys that this node does not.
    pub peer_suspect: Option<Cursor>,
    pub lacks_member_order: bool,
    /// Where the pass continues. A replica tracks it too, and continues there if it is elected.
    cursor: Cursor,
    /// The rest of a range that is being probed in smaller parts.
    narrowed: Option<Plan>,
    /// The time and the journal position at the start of the pass.
    began: (u64, u64),
    pass_due_ms: u64,
    recheck_due_ms: u64,
    was_recheck: bool,
    /// The latest result, and its time.
    result: (State, u64),
    /// The time of the first probe since that result.
    pub probed_ms: Option<u64>,
}

impl Pair {
    pub fn state(&self, now_ms: u64) -> State {
        match self.result {
            (state, at_ms) if now_ms < at_ms + STALE_MS => state,
            _ if self.probed_ms.is_some_and(|it| now_ms >= it + STALE_MS) => State::Stalled,
            _ => State::Waiting,
        }
    }

    fn suspect(&self) -> Option<Cursor> {
        let own = self.differences.first().map(|it| it.unchecked);
        own.or(self.peer_suspect)
    }

    fn is_full(&self) -> bool {
        self.differences.len() >= DIFFERENCES_MAX
    }

    pub fn due_ms(&self) -> u64 {
        match self.suspect() {
            None => self.pass_due_ms,
            Some(_) if self.is_full() => self.recheck_due_ms,
            Some(_) => self.recheck_due_ms.min(self.pass_due_ms),
        }
    }

    /// Returns the next range, if one is due. Rechecks and the pass take turns.
    pub fn plan(&mut self, now_ms: u64, position: u64) -> Option<Plan> {
        if self.narrowed.is_some() {
            return self.narrowed;
        }
        let is_pass_due = now_ms >= self.pass_due_ms && !self.is_full();
        let may_recheck = now_ms >= self.recheck_due_ms && !(is_pass_due && self.was_recheck);
        if let Some(from) = self.suspect().filter(|_| may_recheck) {
            return Some(Plan {
                from,
                to: Cursor::before(from.key.saturating_add(1)),
                keys: LISTED_KEYS_MAX,
                is_recheck: true,
            });
        }
        if self.cursor == Cursor::START {
            self.began = (now_ms, position);
        }
        is_pass_due.then_some(Plan {
            from: self.cursor,
            to: Cursor::END,
            keys: usize::MAX,
            is_recheck: false,
        })
    }

    /// Repeats a probe up to `reached`, and in smaller parts if the member found other data.
    pub fn narrow(&mut self, sent: &Sent, reached: Cursor) {
        let keys = match sent.probe.sum {
            Some(_) if reached < sent.range.to => usize::MAX,
            _ => (sent.keys / NARROWING).max(LISTED_KEYS_MAX),
        };
        self.narrowed = Some(Plan {
            from: sent.range.from,
            to: reached,
            keys,
            is_recheck: sent.probe.is_recheck,
        });
    }

    /// Records that the member cannot be compared. Its differences could never be cleared.
    pub fn suspend(&mut self, state: State, now_ms: u64) {
        *self = Pair {
            result: (state, now_ms),
            pass_due_ms: now_ms + REST_MS,
            ..Pair::default()
        };
    }

    /// Adds a key, or moves it to the end of the queue.
    pub fn add(&mut self, new: Difference) {
        (self.differences).retain(|it| it.unchecked.key != new.unchecked.key);
        if !self.is_full() {
            self.differences.push(new);
        }
    }

    /// Records that `range` is equal except for `differing`. Returns whether the pass has advanced.
    pub fn on_compared(
        &mut self,
        range: &Range,
        differing: &[ProbedKey],
        probe: &Probe,
        now_ms: u64,
    ) -> bool {
        self.probed_ms = None;
        self.result = match range.has_member_order {
            true => (State::Running, now_ms),
            false => (State::Partial, now_ms),
        };
        self.differences.retain_mut(|known| {
            let key = known.unchecked.key;
            if (range.from..range.to).contains(&known.unchecked) {
                known.unchecked = range.to;
            }
            known.unchecked.key == key
        });
        for key in differing {
            if let Some(unchecked) = decode_cursor(&key.cursor) {
                let name = Bytes::copy_from_slice(&key.name);
                self.add(Difference { name, unchecked });
            }
            self.recheck_due_ms = now_ms + RECHECK_MS;
        }
        self.was_recheck = probe.is_recheck;
        let narrowed = self.narrowed.take();
        if probe.is_recheck || (self.is_full() && !differing.is_empty()) {
            return false;
        }
        let from = range.to;
        self.narrowed = narrowed
            .filter(|it| it.from == range.from && from < it.to)
            .map(|it| Plan { from, ..it });
        self.cursor = from;
        if from == Cursor::END {
            let (began_ms, position) = self.began;
            let idle_ms = now_ms.saturating_sub(began_ms) * u64::from(position == probe.position);
            self.pass_due_ms = now_ms + (IDLE_FACTOR * idle_ms).clamp(REST_MS, REST_MS_MAX);
            self.cursor = Cursor::START;
        }
        true
    }
}
