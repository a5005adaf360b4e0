//! Spaces out the attempts to open a forwarding link to a node that is down.

use holdfast_ids::NodeId;
use std::collections::BTreeMap;

/// The delay is the duration of the outage so far, divided by this.
const OUTAGE_PARTS: u64 = 16;
/// Commands wait for the link, so the delay stays well below `durability-timeout`.
const DELAY_MS_MAX: u64 = 500;
/// An outage is over once no attempt has failed for this long.
const CALM_MS: u64 = 4 * DELAY_MS_MAX;

/// The times of the first and the latest failure of each node's outage.
#[derive(Debug, Default)]
pub(super) struct Redial(BTreeMap<NodeId, (u64, u64)>);

impl Redial {
    /// Records the end of a link or of an attempt. Returns the earliest time of the next attempt.
    pub fn on_lost(&mut self, node: NodeId, was_open: bool, now_ms: u64) -> u64 {
        self.0.retain(|_, (_, last_ms)| now_ms < *last_ms + CALM_MS);
        let outage = self.0.get(&node).filter(|_| !was_open);
        let first_ms = outage.map_or(now_ms, |it| it.0);
        self.0.insert(node, (first_ms, now_ms));
        now_ms + DELAY_MS_MAX.min(now_ms.saturating_sub(first_ms) / OUTAGE_PARTS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_grows_until_a_link_opens_or_the_attempts_end() {
        for (was_open, now_ms) in [(true, 10_000), (false, 20_000)] {
            let (mut redial, node) = (Redial::default(), NodeId([1; 20]));
            let delays = (0..7).map(|n| redial.on_lost(node, false, n * 1600) - n * 1600);
            assert_eq!(Vec::from_iter(delays), [0, 100, 200, 300, 400, 500, 500]);
            assert_eq!(redial.on_lost(node, was_open, now_ms), now_ms);
        }
    }
}
