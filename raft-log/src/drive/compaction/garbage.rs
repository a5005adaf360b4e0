//! Decides when a snapshot is worth replacing because it holds attachments that are no longer used.

use std::time::{Duration, Instant};

use crate::group::Core;
use crate::snapshots::File;

/// Garbage of the attachments' size divided by this is freed at once, if it exceeds the cost.
const PROMPT_DIVISOR: u64 = 8;
/// Garbage from their size divided by this is freed after a delay, which limits the rate at which
/// such snapshots write.
const DELAYED_DIVISOR: u64 = 32;
const DELAY_BASE: Duration = Duration::from_secs(3);
const DELAYED_BYTES_PER_SECOND: u64 = 2 << 20;

#[derive(Clone, Copy)]
struct Sizes {
    garbage: u64,
    attached: u64,
    /// The snapshot's own file.
    file: u64,
    /// Less garbage is not worth a snapshot's fixed costs.
    prompt_min: u64,
    /// The space that is left for new attachments.
    room: u64,
}

#[derive(Default)]
pub struct Garbage {
    /// When the delay began.
    since: Option<Instant>,
}

impl Garbage {
    pub async fn is_due(&mut self, core: &Core, current: &File, now: Instant) -> bool {
        let attachments = core.snapshots.attachments();
        let (mut garbage, mut is_damaged) = (0, false);
        if attachments.snapshot_only_bytes() > 0 {
            for file in current.attached.files().iter().filter(|it| !it.is_used()) {
                garbage += file.meta.len;
                is_damaged |= file.is_damaged();
            }
        }
        // The application has repaired the damage, and a restart would bring it back.
        if is_damaged || garbage == 0 {
            self.since = None;
            return is_damaged;
        }
        let sizes = Sizes {
            garbage,
            attached: current.attached.bytes(),
            file: current.len,
            prompt_min: core.config.segment_bytes,
            room: attachments.room().await.ok().flatten().unwrap_or(u64::MAX),
        };
        self.decide(sizes, now)
    }

    fn decide(&mut self, sizes: Sizes, now: Instant) -> bool {
        let Sizes {
            garbage,
            attached,
            file,
            prompt_min,
            room,
        } = sizes;
        let prompt = (attached / PROMPT_DIVISOR).max(prompt_min).min(room / 2);
        // Within these bounds, a snapshot must free twice as much as it writes.
        let notable = (2 * file).clamp(attached / DELAYED_DIVISOR, attached / PROMPT_DIVISOR);
        let is_notable = garbage >= notable.min(room / 2);
        let since = self.since.unwrap_or(now);
        let delay = DELAY_BASE + Duration::from_secs(file / DELAYED_BYTES_PER_SECOND);
        let is_due = garbage >= prompt.max(file) || is_notable && now >= since + delay;
        self.since = (is_notable && !is_due).then_some(since);
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_garbage_or_less_room_brings_a_snapshot_sooner() {
        for (garbage, room, expected) in [
            (400, 9000, [true, true]),
            (120, 9000, [false, true]),
            (110, 9000, [false, false]),
            (60, 100, [true, true]),
            (10, 0, [false, true]),
        ] {
            let sizes = Sizes {
                garbage,
                attached: 3200,
                file: 60,
                prompt_min: 64,
                room,
            };
            let (mut state, now) = (Garbage::default(), Instant::now());
            let found = [now, now + DELAY_BASE].map(|at| state.decide(sizes, at));
            assert_eq!(found, expected, "{garbage} {room}");
        }
    }
}
