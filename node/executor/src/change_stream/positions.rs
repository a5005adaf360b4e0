//! Remembers how far the recent readers have got, so that a drained shard is not removed before
//! they have its last changes.
//!
//! Readers are anonymous and never announce that they have stopped, so a position expires.

use crate::connection::ConnId;
use crate::core::Core;
use holdfast_feed::Position;
use holdfast_shard::history::History;
use std::collections::BTreeMap;

/// How long a connected reader may pause. This is below the default `--timeout` of the tools, so
/// that a single read on a pooled connection does not make a removal fail.
const PAUSE_MS: u64 = 300_000;
/// How long a reader that has disconnected may pause.
const RECONNECT_MS: u64 = 30_000;
/// Beyond this number, the reader that has paused longest is forgotten.
const READERS_MAX: usize = 1024;

/// The last position of each connection, and the monotonic time at which it was reached.
#[derive(Debug, Default)]
pub(crate) struct Positions(BTreeMap<ConnId, (Position, u64)>);

impl Positions {
    /// Records that a reader requests the changes after `position`.
    pub(super) fn on_request(
        &mut self,
        id: ConnId,
        position: Position,
        now_ms: u64,
        is_connected: impl Fn(ConnId) -> bool,
    ) {
        // A reader may have reconnected. An open connection may belong to another reader, because
        // all that have caught up share one position.
        if self.0.get(&id).is_none_or(|it| it.0 != position) {
            self.0
                .extract_if(.., |other, it| it.0 == position && !is_connected(*other))
                .next();
        }
        self.on_reached(id, position, now_ms);
    }

    pub(super) fn on_reached(&mut self, id: ConnId, position: Position, now_ms: u64) {
        self.0.insert(id, (position, now_ms));
        if self.0.len() > READERS_MAX
            && let Some((&oldest, _)) = self.0.iter().min_by_key(|(_, it)| it.1)
        {
            self.0.remove(&oldest);
        }
    }

    /// Forgets a reader that cannot continue.
    pub(super) fn forget(&mut self, id: ConnId) {
        self.0.remove(&id);
    }

    /// Returns the positions that have not expired.
    fn recent(
        &self,
        now_ms: u64,
        is_connected: impl Fn(ConnId) -> bool,
    ) -> impl Iterator<Item = Position> {
        self.0.iter().filter_map(move |(id, (position, at_ms))| {
            let pause_ms = if is_connected(*id) {
                PAUSE_MS
            } else {
                RECONNECT_MS
            };
            (now_ms < at_ms + pause_ms).then_some(*position)
        })
    }

    /// Returns whether the shard is drained, and a reader has yet to receive the entry that says so.
    pub fn lack_drained_entry(&self, core: &Core) -> bool {
        let replica = core.shard.journal.quorum().map(|it| it.replica());
        let Some(replica) = replica.filter(|it| it.slots().owned().is_empty()) else {
            return false;
        };
        let recent = self.recent(core.now.mono_ms(), |id| core.conns.get(id).is_some());
        let slowest = recent
            .filter(|it| it.shard == replica.slots().shard())
            .min();
        slowest.is_some_and(|it| {
            it.index < History::clone(&replica.history()).into_last_owning_change()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::Test;
    use holdfast_ids::ShardId;

    #[test]
    fn a_position_follows_its_reader_and_expires() {
        let mut t = Test::new(false);
        let [idle, first, second] = [(); 3].map(|()| t.connect());
        let at = |index| Position::from_stream_id(ShardId([1; 20]), (index, 0));
        let mut positions = Positions::default();
        positions.on_reached(idle, at(1), 0);
        positions.on_request(first, at(1), 0, |id| id == idle);
        positions.on_reached(first, at(2), 0);
        positions.on_request(second, at(2), 0, |id| id == idle);
        positions.on_reached(second, at(3), 0);
        let recent = |now_ms| Vec::from_iter(positions.recent(now_ms, |id| id == idle));
        assert_eq!(recent(0), [at(1), at(3)]);
        assert_eq!(recent(RECONNECT_MS), [at(1)]);
        assert_eq!(recent(PAUSE_MS), []);
    }
}
