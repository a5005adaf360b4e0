//! Followers that are given the stream later than it is made: those that load a file, and those
//! that were away. What they lack stays in the backlog, which is one for all.

use super::{Followers, Stage};
use crate::connection::{Close, ConnId};
use crate::core::Core;

/// A follower is given no more while so much waits to be written to it.
const PENDING_BYTES_MAX: usize = 512 << 10;
/// It is given the stream as that is made once no more than this waits: no limit of its output is
/// lower.
const LEVEL_BYTES: u64 = 16 << 10;
/// How soon it is looked at again then.
const FULL_MS: u64 = 10;

impl Followers {
    /// Whether this follower is sent a file, or what it lacks of the stream. Limits of its output
    /// do not hold then. Pieces of a file may be longer. What it lacks has a limit of its own.
    pub(crate) fn is_fed(&self, id: ConnId) -> bool {
        let follower = self.all.get(&id);
        follower.is_some_and(|f| f.stage != Stage::Online || f.given.is_some())
    }

    /// Gives the followers that lack a part of the stream what they have room for. Behind the
    /// turn's effects.
    pub(crate) fn feed_behind(&mut self, core: &mut Core) {
        self.feeds_at_ms = None;
        let Some(backlog) = &self.backlog else {
            return;
        };
        let (start, end, now_ms) = (backlog.start(), backlog.end(), core.now.mono_ms());
        let mut has_given = false;
        for (id, follower) in &mut self.all {
            let from = match (follower.stage, follower.given) {
                (Stage::Loading(from), _) | (Stage::Online, Some(from)) => from,
                _ => continue,
            };
            // What one that is about to be closed was given may be another stream.
            let c = core.conns.get_mut(*id);
            let Some(c) = c.filter(|c| c.close == Close::Open) else {
                continue;
            };
            if from < start || from > end {
                continue;
            }
            let room = PENDING_BYTES_MAX.saturating_sub(c.out.pending_bytes());
            let upto = end.min(from + room as u64);
            if upto < end {
                // Whoever takes nothing now is looked at less often.
                let due_ms = now_ms + if upto > from { 1 } else { FULL_MS };
                let at_ms = &mut self.feeds_at_ms;
                *at_ms = Some(at_ms.map_or(due_ms, |at| at.min(due_ms)));
            }
            let is_level = upto == end && c.out.pending_bytes() as u64 + end - from <= LEVEL_BYTES;
            match follower.stage {
                Stage::Online => follower.given = (!is_level).then_some(upto),
                _ => follower.stage = Stage::Loading(upto),
            }
            if upto == from {
                continue;
            }
            backlog.copy(from, upto, &mut c.out.buf);
            has_given = true;
            core.stats.streamed_out += upto - from;
            core.dirty.add(c);
        }
        if has_given {
            self.trim(core.settings.backlog_bytes);
        }
    }
}
