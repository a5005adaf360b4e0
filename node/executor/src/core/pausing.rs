//! Commands that wait for the end of a pause.

use super::{Core, Pause};
use holdfast_engine::key_slot;

impl Core {
    /// The pause under way, if any.
    pub(crate) fn pause(&self) -> Option<Pause> {
        self.pause.filter(|p| p.until_ms > self.now.mono_ms())
    }

    /// Ends a pause of the server's own. What clients have asked for goes on.
    ///
    /// Commands that wait then go on waiting. This node may be a replica by now, and a write that is
    /// looked at again would be refused. Sentinel relies on that: it pauses writes, has the primary
    /// hand over, and closes the connections before it ends the pause.
    pub(crate) fn end_own_pause(&mut self, asked: Option<Pause>) {
        let now_ms = self.now.mono_ms();
        let reads_wait = self.pause.is_some_and(|own| own.all);
        match asked.filter(|asked| asked.until_ms > now_ms) {
            Some(asked) if asked.all || !reads_wait => self.pause = Some(asked),
            asked => {
                self.end_pause();
                // Whoever still has to wait is parked again.
                self.pause = asked;
            }
        }
    }

    /// Ends the pause. What has waited is executed with the end of the turn: a transaction may be under way.
    pub(crate) fn end_pause(&mut self) {
        if self.pause.take().is_some() {
            self.retry_parked_later();
        }
    }

    /// Ends the pause when its time is over.
    pub(crate) fn check_pause(&mut self) {
        if self.pause.is_some() && self.pause().is_none() {
            self.end_pause();
        }
    }

    /// Whether a write to any of these keys has to wait: another node is being given their slots, and has been sent what was
    /// to be sent.
    pub(crate) fn are_leaving(&self, keys: &[Box<[u8]>]) -> bool {
        let Some(slots) = self.shard.served.paused() else {
            return false;
        };
        // Without slots all writes wait.
        self.shard.routing.is_none() || keys.iter().any(|key| slots.contains(key_slot(key)))
    }
}
