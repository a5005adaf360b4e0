//! `RANDOMKEY`.
//!
//! Sampling finds no live key if nearly all keys have expired. Valkey then deletes keys until it
//! finds one, which blocks all clients. This module instead scans for one, in slices.

use crate::call::{Call, CmdResult, DONE, Mode};
use crate::engine::Engine;
use crate::task::Resumable;

/// Maximum number of keys that one command samples, and deletes if they have expired.
const SAMPLES_MAX: usize = 100;

/// A scan for a live key. It starts at a random position and wraps around once.
struct Search {
    db: usize,
    now_ms: u64,
    /// The slot and the cursor at which the scan started.
    start: (usize, u64),
    next: (usize, u64),
    has_wrapped: bool,
    found: Option<Box<[u8]>>,
}

/// Returns a random key and its expiry time.
fn draw<'a>(engine: &'a Engine, call: &mut Call<'_>) -> Option<(&'a [u8], u64)> {
    let db = engine.dbs.get(usize::from(call.db))?;
    let entry = match &engine.hidden {
        // Nearly all keys may be in hidden slots, so exclude those slots instead of retrying.
        Some(hidden) => db.random_beside(hidden, call.rng),
        None => db.random(call.rng),
    }?;
    Some((entry.key(), entry.expire_at_ms()))
}

impl Search {
    /// Returns `None` if no key has expired, so that the first sample succeeds.
    fn new(engine: &Engine, call: &mut Call<'_>) -> Option<Search> {
        let db = engine.dbs.get(usize::from(call.db))?;
        db.due_slot(0, call.now_ms)
            .filter(|_| call.mode.honors_expiry())?;
        let now_ms = call.now_ms;
        let start = (call.rng.index(db.tables_len()), call.rng.next_u64());
        let mut samples = (0..SAMPLES_MAX).map_while(|_| draw(engine, call));
        let found = samples
            .find(|(_, expiry_ms)| *expiry_ms >= now_ms)
            .map(|(key, _)| key.into());
        Some(Search {
            db: usize::from(call.db),
            now_ms,
            start,
            next: start,
            has_wrapped: false,
            found,
        })
    }

    fn has_ended(&self) -> bool {
        // Cursors advance in reverse binary order.
        let rank = |(slot, cursor): (usize, u64)| (slot, cursor.reverse_bits());
        self.found.is_some() || self.has_wrapped && rank(self.next) > rank(self.start)
    }
}

impl Resumable for Search {
    fn resume(&mut self, engine: &Engine, may_continue: &mut dyn FnMut() -> bool) -> bool {
        let Some(db) = engine.dbs.get(self.db) else {
            return true;
        };
        loop {
            let (slot, cursor) = self.next;
            let is_shown = (engine.hidden.as_ref()).is_none_or(|it| !it.contains(slot as u16));
            let cursor = db.table(slot).filter(|_| is_shown).map_or(0, |table| {
                table.scan(cursor, &mut |entry| {
                    if self.found.is_none() && entry.expire_at_ms() >= self.now_ms {
                        self.found = Some(entry.key().into());
                    }
                })
            });
            if cursor != 0 {
                self.next = (slot, cursor);
            } else if let Some(slot) = db.next_slot(slot + 1) {
                self.next = (slot, 0);
            } else if self.has_wrapped {
                return true;
            } else {
                (self.next, self.has_wrapped) = ((0, 0), true);
            }
            if self.has_ended() || !may_continue() {
                return self.has_ended();
            }
        }
    }

    /// A paused scan holds no memory, so it keeps its progress.
    fn reset(&mut self) {}
}

pub(super) fn randomkey(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    // Scan before sampling, so that a command that pauses has no effects.
    let resumed = engine.take_resumed::<Search>();
    let is_valid = |key: &[u8]| {
        let slot = engine.place(call, key).slot;
        engine.peek_entry(call, key).is_some()
            && (engine.hidden.as_ref()).is_none_or(|it| !it.contains(slot))
    };
    let mut search = resumed.filter(|it| it.found.as_deref().is_none_or(is_valid));
    if search.is_none()
        && let Some(new) = Search::new(engine, call)
    {
        search = engine.run_resumable(new);
        if search.is_none() {
            return DONE;
        }
    }
    let mut expired = None;
    for _ in 0..SAMPLES_MAX {
        let Some(key) = draw(engine, call).map(|(key, _)| Box::<[u8]>::from(key)) else {
            break;
        };
        let place = engine.place(call, &key);
        if engine.live(call, place, &key).is_some() {
            call.reply_bulk(&key);
            return DONE;
        }
        expired = Some(key);
    }
    // As in Valkey, a node that cannot delete expired keys returns one if it has no others.
    let expired = expired.filter(|_| call.mode == Mode::Replica);
    match search.and_then(|it| it.found).or(expired) {
        Some(key) => call.reply_bulk(&key),
        None => call.reply_null(),
    }
    DONE
}
