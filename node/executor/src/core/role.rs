//! This node's role in its shard, and the responsiveness of its quorum.

use super::Core;
use super::leadership::SILENCE_MS_MIN;
use crate::connection::{ConnId, Connection, DurabilityChoice};
use crate::core::routing::{Routing, Standing};
use crate::texts::Unserved;
use holdfast_config::NodeMode;
use holdfast_ids::{NodeId, ShardRole};

/// Where this node's writes come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeRole {
    /// Executes clients' writes, without a log.
    Primary,
    /// Copies a primary, without a log.
    Replica,
    /// Leads a durable shard, and executes clients' writes.
    Leader,
    /// Leads a durable shard that copies an outside primary.
    CopyingLeader,
    /// Leads a durable shard that is paired with another site, and is not the source.
    StandbyLeader,
    /// Applies a durable shard's log. This includes a Raft leader that has yet to apply earlier
    /// entries.
    Follower,
}

impl NodeRole {
    /// Whether the node copies a primary with Valkey's protocol.
    #[inline]
    pub fn has_primary(self) -> bool {
        matches!(self, NodeRole::Replica | NodeRole::CopyingLeader)
    }

    /// Whether the node is not its shard's primary.
    #[inline]
    pub fn is_replica(self) -> bool {
        matches!(self, NodeRole::Replica | NodeRole::Follower)
    }

    /// Whether the data comes from another server, which alone may change it.
    #[inline]
    pub fn is_copy(self) -> bool {
        !matches!(self, NodeRole::Primary | NodeRole::Leader)
    }
}

impl Core {
    #[inline]
    pub fn role(&self) -> NodeRole {
        self.shard.leadership.role()
    }

    /// Changes the role when this node starts or stops copying a primary.
    pub(crate) fn set_has_primary(&mut self, has_primary: bool) {
        self.shard.leadership.set_has_primary(has_primary);
        self.update_encoding();
    }

    /// Whether this node is a replica, or the cluster may be about to make it one. Such a node must
    /// not expire or evict keys.
    ///
    /// A cluster node starts loading its RDB file before it learns its role. If it deleted a key in
    /// that window, its data would no longer match the file's replication offset, and it could not
    /// resume the primary's stream from there.
    pub(crate) fn may_be_copy(&self) -> bool {
        let routing = self.shard.routing.as_deref();
        let routing = routing.filter(|_| !self.settings.mode.is_durable());
        // The initial routing table (version 0) does not know the role yet.
        let may_follow = |it: &Routing| it.version == 0 || it.role == ShardRole::Replica;
        self.role().is_copy() || routing.is_some_and(may_follow)
    }

    /// Returns whether this node leads its durable shard and has applied all earlier entries.
    #[inline]
    pub fn leads(&self) -> bool {
        self.shard.leadership.leads()
    }

    /// Returns whether this node is a follower in a durable shard, with or without a current
    /// leader. Replicated writes then arrive through the log.
    #[inline]
    pub(crate) fn follows_log(&self) -> bool {
        self.shard.leadership.follows_log()
    }

    /// Applies `READONLY` or `READWRITE`. Notifies the shard's log whether any client reads from
    /// this node, since a replica with readers should expose committed writes immediately.
    pub(crate) fn set_readonly(&mut self, id: ConnId, readonly: bool) {
        if id == ConnId::SCRIPT {
            // As in Valkey, a script inherits its client's mode and cannot change it. This also
            // keeps `readers` correct: the script connection is never closed, so it would be
            // counted forever.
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

    /// Returns whether this follower sends even `READONLY` clients to its primary, because it is
    /// loading or rebuilding its data, or has not caught up since it started.
    pub(crate) fn leaves_reads_to_primary(&self) -> bool {
        let is_behind = self.shard.catches_up && self.is_cut_off();
        let journal = self.shard.journal.quorum();
        let is_rebuilding = journal.is_some_and(|it| !it.readable());
        self.shard.journal.is_unread()
            || (is_behind || is_rebuilding) && self.shard.leadership.other_leader().is_some()
    }

    /// Records the Raft leader: this node if `here` is set, otherwise `node`.
    pub(crate) fn note_leader(&mut self, here: bool, node: Option<NodeId>) {
        self.shard
            .leadership
            .note_leader(here, node, self.now.mono_ms());
    }

    /// Returns whether this is a single-node durable server that has yet to become its shard's
    /// leader.
    pub(crate) fn is_about_to_lead(&self) -> bool {
        self.settings.mode == NodeMode::DurableStandalone && self.follows_log()
    }

    /// Returns whether any write executed on this node is still uncommitted.
    pub fn awaits_commit(&self) -> bool {
        !self.fx.is_empty() || self.shard.journal.durable() < self.shard.journal.position()
    }

    /// Abandons the running check with the quorum that this node is still the leader. A check never
    /// completes if this node has stopped leading since it began, even if the node leads again in
    /// the same term.
    pub(crate) fn abandon_round(&mut self) {
        self.holding.abandon_round();
    }

    /// Returns whether the shard owns `slot`, whether this node leads, and whether the slot is
    /// migrating. These alone determine whether this node may serve the slot. Returns `None` if the
    /// shard has no log.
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

    /// Returns how long this primary's quorum has been unresponsive.
    fn silence_ms(&self) -> u64 {
        self.shard
            .leadership
            .silence_ms(&*self.shard.journal, self.now.mono_ms())
    }

    /// Returns whether a client's command must be rejected without being executed, because this
    /// primary has lost its quorum. If it were executed, its reply could never be confirmed, and a
    /// write would be left with an unknown outcome.
    ///
    /// Rejection starts once the quorum has been unresponsive for `durability-timeout`, which is
    /// when the first writes time out. Until then, the quorum may still respond in time.
    pub(crate) fn would_wait_in_vain(&self, id: ConnId, may_write: bool) -> bool {
        // A client with `CLIENT DURABILITY async` does not wait for the quorum.
        let waits = |c: &Connection| c.options.durability() != DurabilityChoice::Async;
        // A script is only rejected as a whole. Once started, it runs to completion.
        id != ConnId::SCRIPT
            && self.has_quorum_stopped(may_write)
            && self.conns.get(id).is_some_and(waits)
    }

    /// Returns whether the quorum has been unresponsive for longer than commands wait for it. With
    /// `for_writes`, also returns `true` if nothing has been committed for that long.
    pub(crate) fn has_quorum_stopped(&self, for_writes: bool) -> bool {
        let quorum_timeout_ms = self.quorum_timeout_ms();
        self.silence_ms() >= quorum_timeout_ms
            || for_writes && self.standstill_ms() >= quorum_timeout_ms
    }

    /// Returns how long the quorum may be unresponsive before commands are rejected.
    fn quorum_timeout_ms(&self) -> u64 {
        self.settings.durability_timeout_ms.max(SILENCE_MS_MIN)
    }

    /// Returns whether this node replicates a primary under `durability async`.
    #[inline]
    pub(crate) fn follows(&self) -> bool {
        self.role() == NodeRole::Replica
    }

    /// Returns whether this node is a standalone primary without paused writes, so that every
    /// command executes locally.
    #[inline]
    pub(crate) fn is_alone(&self) -> bool {
        self.shard.routing.is_none()
            && self.role() == NodeRole::Primary
            && !self.shard.served.is_paused()
    }

    /// Returns whether this Raft follower rejects all reads of keys because it has had no leader
    /// for the cluster node timeout. A Valkey node does the same when its cluster is down.
    pub(crate) fn is_cut_off(&self) -> bool {
        let routing = self.shard.routing.as_ref();
        let is_long_unled = self
            .shard
            .leadership
            .is_long_unled(self.settings.node_timeout_ms);
        is_long_unled && routing.is_some_and(|it| !it.reads_when_down)
    }

    /// Returns the error messages for commands that this node cannot serve. Cluster clients and
    /// standalone clients get different sets.
    pub(crate) fn unserved(&self) -> &'static Unserved {
        match self.settings.mode.is_durable_server() {
            true => &Unserved::IN_SERVER,
            false => &Unserved::IN_CLUSTER,
        }
    }

    /// Returns whether this node forwards most commands, being a non-leader in a durable server.
    pub(crate) fn forwards_commands(&self) -> bool {
        self.settings.mode.is_durable_server() && !self.leads()
    }
}
