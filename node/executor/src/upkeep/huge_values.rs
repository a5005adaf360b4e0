//! Changes of huge values while a snapshot is under way.
//!
//! A snapshot gets each value before that changes. With millions of elements this takes seconds,
//! and nobody would be served meanwhile. So the command waits, the value is given in pieces, and
//! other clients go on.

use crate::core::Core;

/// Pieces given in a turn, and how long they may take.
const PIECES_A_TURN: usize = 8;
const TURN_US: u64 = 500;

/// After so long without room more is given all the same: the disk may hang.
const PATIENCE_MS: u64 = 2000;

/// See the module's description.
#[derive(Debug, Default)]
pub(crate) struct HugeValues {
    /// While commands wait: when there was room for their values last, by the monotonic clock.
    had_room_ms: Option<u64>,
}

impl HugeValues {
    /// A command waits for one.
    pub fn await_one(&mut self, core: &Core) {
        self.had_room_ms.get_or_insert(core.now.mono_ms());
    }

    /// Whether more is to be given now. `has_room`: whether the disks take more.
    pub fn is_due(&self, core: &Core, has_room: impl FnOnce() -> bool) -> bool {
        self.had_room_ms.is_some_and(|had_room_ms| {
            has_room() || core.now.mono_ms().saturating_sub(had_room_ms) >= PATIENCE_MS
        })
    }

    /// Gives snapshots the pieces of one turn.
    pub fn give(&mut self, core: &mut Core, has_room: bool) {
        if has_room {
            self.had_room_ms = Some(core.now.mono_ms());
        }
        let until_us = core.host.thread_cpu_us() + TURN_US;
        for _ in 0..PIECES_A_TURN {
            if !core.engine.snapshot_give_piece() {
                self.had_room_ms = None;
                return core.retry_parked_later();
            }
            if core.engine.snapshot_gave_large() {
                return core.retry_parked_later();
            }
            if core.host.thread_cpu_us() >= until_us {
                break;
            }
        }
    }
}
