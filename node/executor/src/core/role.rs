//! What this node is to its shard, and whether its quorum answers.

use super::Core;
use super::leadership::SILENCE_MS_MIN;
use crate::connection::{ConnId, Connection, DurabilityChoice};
use crate::routing::Standing;
use crate::texts::Unserved;
use holdfast_config::NodeMode;
use holdfast_ids::NodeId;

impl Core {
    /// Whether this node leads its durable shard, with all earlier entries applied.
    #[inline]
    pub fn leads(&self) -> bool {
        self.shard.leadership.leads()
    }

    /// Whether another node leads this node's durable shard, or none does. Replicated writes come by its log.
    #[inline]
    pub(crate) fn follows_log(&self) -> bool {
        self.shard.leadership.follows_log()
    }

    /// `READONLY` and `READWRITE`. The shard's log is told whether anybody reads here: a replica
    /// is to show at once what is committed.
    pub(crate) fn set_readonly(&mut self, id: ConnId, readonly: bool) {
        if id == ConnId::SCRIPT {
            // As in Valkey, a script reads as its client does. Nobody would count it out again.
            return;
        }
        let Some(c) = self.conns.get_mut(id) else {
            return;
        };
        match (c.options.replace_readonly(readonly), readonly) {
            (false, true) => self.shard.readers += 1,
            (true, false) => self.shard.readers = self.shard.readers.saturating_sub(1),
            _ => return,
        }
        self.shard.journal.show_readers(self.shard.readers > 0);
    }

    /// The log says whether this node leads the shard, or who else.
    pub(crate) fn note_leader(&mut self, here: bool, node: Option<NodeId>) {
        self.shard
            .leadership
            .note_leader(here, node, self.now.mono_ms());
    }

    /// Whether this is a durable server without other nodes that has yet to lead its shard.
    pub(crate) fn is_about_to_lead(&self) -> bool {
        self.settings.mode == NodeMode::DurableStandalone && self.follows_log()
    }

    /// Whether something that was executed here has yet to be committed.
    pub fn awaits_commit(&self) -> bool {
        !self.fx.is_empty() || self.shard.journal.durable() < self.shard.journal.position()
    }

    /// A round of confirmations that was asked for under an earlier leadership never ends, also if this one is of the same term.
    pub(crate) fn abandon_round(&mut self) {
        self.holding.abandon_round();
    }

    /// What this node is to a slot: the one place that decides whether it may serve it. `None` where no log decides.
    pub(crate) fn standing_to(&self, slot: u16) -> Option<Standing> {
        let owned = self.shard.served.owned()?;
        Some(Standing {
            owned: owned.contains(slot),
            leads: self.leads(),
            open: self.shard.served.open(slot),
        })
    }

    pub(crate) fn quorum_is_silent(&self) -> bool {
        self.silence_ms() >= self.settings.durability_timeout_ms
    }

    /// For how long this primary has heard nothing of its quorum.
    fn silence_ms(&self) -> u64 {
        self.shard
            .leadership
            .silence_ms(&*self.shard.journal, self.now.mono_ms())
    }

    /// Whether a client's command is refused before it is executed, since this primary has lost its
    /// quorum. A read would wait for nothing. So would a write, and nobody would know what becomes
    /// of it.
    ///
    /// That begins once the quorum has been silent for `durability-timeout`. The first writes are
    /// given up then. Before that it may answer in time.
    pub(crate) fn would_wait_in_vain(&self, id: ConnId, may_write: bool) -> bool {
        // Under `CLIENT DURABILITY async` it would not wait.
        let waits = |c: &Connection| c.options.durability() != DurabilityChoice::Async;
        // A script is refused as a whole. One that has begun goes on.
        id != ConnId::SCRIPT
            && self.has_quorum_stopped(may_write)
            && self.conns.get(id).is_some_and(waits)
    }

    /// Whether the quorum has not answered for so long that nobody waits for it any more.
    /// `for_writes`: or has committed nothing for so long.
    pub(crate) fn has_quorum_stopped(&self, for_writes: bool) -> bool {
        let patience_ms = self.patience_ms();
        self.silence_ms() >= patience_ms || for_writes && self.standstill_ms() >= patience_ms
    }

    /// Nobody is refused for want of a quorum that answers within this time.
    fn patience_ms(&self) -> u64 {
        self.settings.durability_timeout_ms.max(SILENCE_MS_MIN)
    }

    /// Whether this node has the data of a primary under `durability async`.
    #[inline]
    pub(crate) fn follows(&self) -> bool {
        self.shard.leadership.follows_primary()
    }

    /// Whether this node executes everything itself.
    #[inline]
    pub(crate) fn is_alone(&self) -> bool {
        self.shard.routing.is_none()
            && self.shard.leadership.stands_alone()
            && !self.shard.served.is_paused()
    }

    /// Whether this replica of a durable shard has heard no leader for so long that it reads no
    /// key for anybody, as a Valkey whose cluster is down.
    pub(crate) fn is_cut_off(&self) -> bool {
        let routing = self.shard.routing.as_ref();
        let is_long_unled = self
            .shard
            .leadership
            .is_long_unled(self.settings.node_timeout_ms);
        is_long_unled && routing.is_some_and(|it| !it.reads_when_down)
    }

    /// What clients are told whose commands were not executed, in words that they know.
    pub(crate) fn unserved(&self) -> &'static Unserved {
        match self.settings.mode.is_durable_server() {
            true => &Unserved::IN_SERVER,
            false => &Unserved::IN_CLUSTER,
        }
    }

    /// Whether this node hands most commands on.
    pub(crate) fn passes_on(&self) -> bool {
        self.settings.mode.is_durable_server() && !self.leads()
    }
}
