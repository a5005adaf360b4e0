//! Client pauses, and the commands that wait for them to end.

use super::{Core, Pause};
use crate::connection::Wait;
use holdfast_engine::key_slot;

impl Core {
    /// Returns the active pause, if any.
    pub(crate) fn pause(&self) -> Option<Pause> {
        self.pause.filter(|p| p.until_ms > self.now.mono_ms())
    }

    /// Ends a pause that the server started itself. `asked` is the pause that a client requested
    /// with `CLIENT PAUSE`. It is restored if it has not expired.
    ///
    /// In that case, waiting writes keep waiting. This node may have become a replica in the
    /// meantime, and would reject them. Sentinel relies on this: it pauses writes, triggers the
    /// failover, and closes the clients' connections before it ends the pause.
    pub(crate) fn end_own_pause(&mut self, asked: Option<Pause>) {
        let now_ms = self.now.mono_ms();
        let reads_wait = self.pause.is_some_and(|own| own.all);
        match asked.filter(|asked| asked.until_ms > now_ms) {
            Some(asked) if asked.all || !reads_wait => self.pause = Some(asked),
            asked => {
                self.end_pause();
                // Commands that the remaining pause covers are parked again on retry.
                self.pause = asked;
            }
        }
    }

    /// Ends the pause.
    pub(crate) fn end_pause(&mut self) {
        if self.pause.take().is_some() {
            self.wake(Wait::Pause);
        }
    }

    /// Ends the pause if it has expired.
    pub(crate) fn check_pause(&mut self) {
        if self.pause.is_some() && self.pause().is_none() {
            self.end_pause();
        }
    }

    /// Returns whether a write to any of `keys` must wait because the key's slot is in the last
    /// phase of a migration. The target node has already been sent all data, so it would miss the
    /// write.
    pub(crate) fn are_leaving(&self, keys: &[Box<[u8]>]) -> bool {
        let Some(slots) = self.shard.served.paused() else {
            return false;
        };
        // Outside a cluster, the pause applies to all writes.
        self.shard.routing.is_none() || keys.iter().any(|key| slots.contains(key_slot(key)))
    }
}
