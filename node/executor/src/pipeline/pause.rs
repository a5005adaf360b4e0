//! Pauses: `CLIENT PAUSE`, and the write pause on slots that are being migrated.

use crate::connection::{ConnId, State, Wait};
use crate::core::Core;
use crate::core::Pause;
use crate::executor::Executor;
use crate::persistence::aof::AppendOnly;
use crate::shutdown::Pending;
use crate::table::Entry;
use crate::texts::POP_UNREAD;
use holdfast_engine::{Command, Flags, key_slot};

impl Executor {
    /// Starts a pause, or makes the current one longer or stricter.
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

    /// Ends the pause requested by clients (`CLIENT UNPAUSE`).
    pub(crate) fn end_pause_of_clients(&mut self) {
        match self.pause_of_clients() {
            Some(asked) => *asked = None,
            None => self.core.end_pause(),
        }
    }

    /// While a failover or shutdown pauses writes, returns the field that stores the pause
    /// requested by `CLIENT PAUSE` in the meantime.
    pub(crate) fn pause_of_clients(&mut self) -> Option<&mut Option<Pause>> {
        if let Some(asked) = self.shutdown.as_mut().and_then(Pending::pause_of_clients) {
            return Some(asked);
        }
        self.upstream.pause_of_clients()
    }

    /// Whether `CLIENT PAUSE` is in effect. As in Valkey, it also pauses the primary's stream,
    /// which counts as a writing client.
    pub(crate) fn is_paused_by_clients(&mut self) -> bool {
        let asked = match self.pause_of_clients() {
            Some(asked) => *asked,
            None => self.core.pause,
        };
        asked.is_some_and(|asked| asked.until_ms > self.core.now.mono_ms())
    }

    /// Whether a command must wait for the end of the pause. Commands from replicas never wait,
    /// because they carry the acknowledgements that a shutdown or a write may be waiting for.
    pub(crate) fn is_paused(&self, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
        let Some(pause) = self.core.pause() else {
            return false;
        };
        let follows = self.core.conns.get(id).is_some_and(|c| c.role.is_replica());
        let writes = Flags::WRITE.and(Flags::MAY_REPLICATE);
        !follows && (pause.all || self.has_flags(id, entry, argv, writes))
    }

    /// Whether a command that may write must wait until the append-only file has a new base file.
    /// Until then, a restart would lose the write. See `persistence::resume_aof`.
    #[inline]
    pub(crate) fn waits_for_base(&self, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
        self.aof.awaits_base(&self.core)
            // On a replica, even a script flagged as writing cannot write.
            && !self.refuses_writes_as_copy()
            // Published messages are not persisted. Sentinel publishes regularly, and delaying that
            // would stall its later commands.
            && !entry.spec.flags.has(Flags::PUBSUB)
            && self.has_flags(id, entry, argv, Flags::WRITE.and(Flags::MAY_REPLICATE))
    }

    /// Whether a read must leave the data unchanged because of a pause. Reads can otherwise write,
    /// by deleting an expired key or updating the `PFCOUNT` cache.
    ///
    /// This is forbidden under `CLIENT PAUSE`, and for keys in a slot that is paused for migration.
    /// Reads of other slots delete expired keys as usual, because a key that is reported as gone
    /// must also be gone in the log.
    ///
    /// Under `durability quorum`, such deletions continue during `CLIENT PAUSE`, because the key
    /// could otherwise reappear on a new leader whose clock is behind. They do stop if the shard
    /// has an external replica, since an operator may be waiting for that replica to reach the end
    /// of the stream.
    #[inline(always)]
    pub(crate) fn read_must_not_write(&self, command: &'static Command, argv: &[&[u8]]) -> bool {
        let is_still =
            self.core.pause.is_some() && (!self.core.shard.gated || self.replicas.is_active());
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

/// Decides the fate of a parked client whose input has ended. Returns whether its commands are
/// dropped, because writes may be delayed for longer than clients wait.
///
/// The handover of a shard or of slots is short, so the commands execute after it, up to the first
/// blocking write, unless the client is then redirected. The same applies to a wait for held
/// replies.
pub(super) fn gives_up_parked(core: &mut Core, aof: &AppendOnly, id: ConnId) -> bool {
    let c = &core.conns[id];
    let State::Parked(parked) = &c.state else {
        return false;
    };
    // A slot migration link keeps waiting, because it has no client that could retry.
    if c.role.is_import_link() || parked.wait == Wait::EarlierWrites {
        return false;
    }
    // Without tiering, the command would already have executed.
    if parked.wait == Wait::Fetch && !core.may_block(parked) {
        return false;
    }
    if core.pause().is_some() || aof.awaits_base(core) || core.shard.commits.holds_back() {
        core.note_dropped(id, "writes are paused or throttled");
        return true;
    }
    let is_handover = core.shard.served.is_paused();
    if !is_handover && parked.wait != Wait::HeldReplies {
        // A command that was blocked must not consume anything for a client that is gone.
        return c.waits_since_ms.is_some() && core.may_block(parked);
    }
    let blocks = core.may_block(parked);
    // A Sentinel client closes, and repeats its commands at the new primary.
    let may_repeat =
        is_handover && !c.is_forwarded_client() && core.config.int("sentinel-port") != 0;
    core.conns[id].load.ends_at_pop = true;
    if blocks || may_repeat {
        let reason = match is_handover {
            true => "the primary is changing",
            false => POP_UNREAD,
        };
        core.note_dropped(id, reason);
    }
    blocks || may_repeat
}
