//! `CLIENT PAUSE`: commands that wait until it is over. And writes to slots whose keys are on their way to another node.

use crate::connection::ConnId;
use crate::core::Pause;
use crate::executor::Executor;
use crate::table::Entry;
use crate::upkeep::shutdown::Pending;
use holdfast_engine::{Command, Flags, key_slot};

impl Executor {
    /// Begins a pause, or makes the one under way longer or stricter.
    pub(crate) fn begin_pause(&mut self, until_ms: u64, all: bool) {
        let longer = |before: Option<Pause>| {
            Some(Pause {
                until_ms: before.map_or(until_ms, |p| p.until_ms.max(until_ms)),
                all: all || before.is_some_and(|p| p.all),
            })
        };
        if let Some(asked) = self.pause_of_clients() {
            *asked = longer(*asked);
        }
        self.core.pause = longer(self.core.pause());
    }

    /// `CLIENT UNPAUSE`
    pub(crate) fn end_pause_of_clients(&mut self) {
        match self.pause_of_clients() {
            Some(asked) => *asked = None,
            None => self.core.end_pause(),
        }
    }

    /// What `CLIENT PAUSE` has asked for, while writes wait anyhow: until leadership is handed over, or the process ends.
    pub(crate) fn pause_of_clients(&mut self) -> Option<&mut Option<Pause>> {
        if let Some(asked) = self.shutdown.as_mut().and_then(Pending::pause_of_clients) {
            return Some(asked);
        }
        self.following.pause_of_clients()
    }

    /// Whether clients have this node pause. Then the stream of its primary waits as well, as in
    /// Valkey: it is a client that writes.
    pub(crate) fn is_paused_by_clients(&mut self) -> bool {
        let asked = match self.pause_of_clients() {
            Some(asked) => *asked,
            None => self.core.pause,
        };
        asked.is_some_and(|asked| asked.until_ms > self.core.now.mono_ms())
    }

    /// Whether a command has to wait for the end of the pause. Those of replicas never do: they say
    /// how far a replica is. The end of the process waits for that, and so may writes.
    pub(crate) fn is_paused(&self, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
        let Some(pause) = self.core.pause() else {
            return false;
        };
        let follows = self.core.conns.get(id).is_some_and(|c| c.role.is_replica());
        let writes = Flags::WRITE.and(Flags::MAY_REPLICATE);
        !follows && (pause.all || self.has_flags(id, entry, argv, writes))
    }

    /// Whether there are writes that wait, maybe for longer than their clients do.
    pub(crate) fn writes_wait(&self) -> bool {
        self.core.pause().is_some()
            || self.core.shard.served.is_paused()
            || self.aof.awaits_base(&self.core)
            || self.core.shard.commits.holds_back()
    }

    /// Whether a command has to wait since it may write, and a start would not find that: see
    /// [`Executor::resume_log`].
    #[inline]
    pub(crate) fn waits_for_base(&self, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
        self.aof.awaits_base(&self.core)
            // On a replica a script that may write does not.
            && !self.refuses_writes_as_copy()
            // Messages are in no file. A Sentinel sends some, and hears of nothing behind them
            // before they are answered.
            && !entry.spec.flags.has(Flags::PUBSUB)
            && self.has_flags(id, entry, argv, Flags::WRITE.and(Flags::MAY_REPLICATE))
    }

    /// Whether a read is to change nothing because of a pause, not even by expiry, or by what
    /// `PFCOUNT` keeps. Where only other slots are paused, it deletes expired keys as ever: what a
    /// client hears to be gone has to be gone in the log.
    ///
    /// The same holds in a durable shard that clients have paused: the next leader's clock may be
    /// behind. But if a server outside of the shard follows, somebody may wait until that has the
    /// end of the stream.
    #[inline(always)]
    pub(crate) fn keeps_still(&self, command: &'static Command, argv: &[&[u8]]) -> bool {
        let is_still =
            self.core.pause.is_some() && (!self.core.shard.gated || self.followers.is_active());
        let Some(slots) = self.core.shard.served.paused() else {
            return is_still;
        };
        let first = command.resolve(argv).spec.first_key(argv);
        let key = first.and_then(|i| argv.get(i));
        is_still
            || self.core.shard.routing.is_none()
            || key.is_none_or(|key| slots.contains(key_slot(key)))
    }
}
