//! Detects split brain after a shard was rebuilt separately from two of its nodes, leaving two
//! shards with the same slots, and decides which one must stop.
//!
//! Each rebuild starts a new *lineage* (`line` in the code): a number shared by all members of the
//! shard from then on. The node that serves the shard includes its lineage in every message, as do
//! members that have recently received it. If the leader of a rebuilt shard sees a different
//! lineage, it has a rival. It yields if its own lineage has not been served since its startup. If
//! both have been served, as after a partition, the leader with the greater lineage yields.
//!
//! The shard's earlier lineages are ignored. Their nodes were abandoned, and learn that from the
//! shard's log. Members that joined later get these lineages from the others, so that any leader
//! can distinguish them from a rival's.
//!
//! The abandoned nodes may know none of the current members and still form a majority of their old
//! configuration. Their leader then learns of the rebuild here. If it knows of no rebuild, any
//! other lineage is newer. If it knows of one, it is treated as a rival, as above, and yields
//! because each rebuild produces a smaller lineage than the previous one.
//!
//! The bus does not authenticate messages, and a node that yields stops permanently. A lineage seen
//! on the bus therefore only triggers a check over a separate connection, on which the sender must
//! prove it.

use super::{Bus, Ix};
use crate::api::Now;
use crate::wire::Extensions;
use holdfast_ids::NodeId;

/// The lineages of this node's shard, and any conflicting lineage that another node has reported.
/// All findings refer to the current lineage, and are discarded when it changes.
#[derive(Default, Debug)]
pub(super) struct Lineage {
    lines: Vec<u64>,
    /// When another member last reported that our shard is served under our lineage.
    line_served_at: Option<u64>,
    other_line: Option<NodeId>,
    rival: Option<NodeId>,
    is_outlived: bool,
}

impl Lineage {
    /// Whether another member has led the shard under the current lineage since this node started.
    pub fn was_served(&self) -> bool {
        self.line_served_at.is_some()
    }
}

impl Bus {
    /// Under `durability quorum`: sets the lineages of our shard's log: the current one, followed
    /// by those that rebuilds have ended. Each is a nonzero 56-bit number. Empty if unknown.
    pub fn set_lines(&mut self, lines: Vec<u64>) {
        if lines.first() != self.lineage.lines.first() {
            // This node has a different log now, so earlier findings no longer apply.
            (self.lineage.rival, self.lineage.line_served_at) = (None, None);
            (self.lineage.is_outlived, self.lineage.other_line) = (false, None);
        }
        self.lineage.lines = lines;
    }

    /// Returns the current lineage, as last set by `set_lines`.
    pub fn own_line(&self) -> Option<u64> {
        self.lineage.lines.first().copied()
    }

    /// Returns a node that advertises a different, unproven lineage of our shard. The caller
    /// verifies it and then calls [`Bus::on_line_proven`].
    pub fn other_line_at(&self) -> Option<NodeId> {
        self.lineage.other_line
    }

    /// Reports the result of verifying `node`. `ours` is our lineage at the time of the request,
    /// and `line` is the lineage that the node proved, if any.
    pub fn on_line_proven(&mut self, ours: u64, node: NodeId, line: Option<u64>) {
        if self.lineage.other_line == Some(node) {
            self.lineage.other_line = None;
        }
        let is_ours = self.own_line() == Some(ours) && self.leads();
        let Some(theirs) = line.filter(|line| is_ours && !self.lineage.lines.contains(line)) else {
            return;
        };
        let has_served = self.disputes.introduced || self.lineage.line_served_at.is_some();
        if !self.is_rebuilt() {
            self.lineage.is_outlived = true;
        } else if !has_served || ours > theirs {
            self.lineage.rival = Some(node);
        }
    }

    /// Returns the node with a different lineage of this shard to which this node must yield, if
    /// any. This node must then stop serving.
    pub fn rival(&self) -> Option<NodeId> {
        self.lineage.rival
    }

    /// Returns whether this node leads the abandoned members of a shard that was rebuilt without
    /// them. It must then stop serving.
    pub fn is_outlived(&self) -> bool {
        self.lineage.is_outlived
    }

    /// Returns whether our shard has ever been rebuilt.
    pub(super) fn is_rebuilt(&self) -> bool {
        self.lineage.lines.len() > 1
    }

    /// Returns the lineage to advertise: ours if this node serves it or another member recently
    /// did, and 0 otherwise.
    ///
    /// Followers advertise it too, because a node rebuilt from an old log may not know the current
    /// leader yet.
    pub(super) fn served_line(&self, now: Now) -> u64 {
        let serves = self.leads() && self.disputes.introduced && self.my().is_followed();
        let lately = |at: u64| now.since(at) < self.cfg.node_timeout_ms;
        let is_served = serves || self.lineage.line_served_at.is_some_and(lately);
        self.own_line().filter(|_| is_served).unwrap_or(0)
    }

    /// Processes the lineage that `sender` advertises for its shard.
    ///
    /// `is_asked` means that the message arrived on our outbound link. Inbound links are not
    /// trusted, since anyone can connect and impersonate a node.
    pub(super) fn note_line(&mut self, sender: Ix, ext: &Extensions, is_asked: bool, now: Now) {
        let is_same_shard = ext.shard == Some(self.my().shard);
        let Some(ours) = self.own_line().filter(|_| is_same_shard) else {
            return;
        };
        let theirs = ext.line;
        // Only a leader's report counts: a follower may be echoing this node's own.
        let is_leader = ext.holdfast.as_ref().is_some_and(|info| info.followed);
        if theirs == ours && is_leader {
            self.lineage.line_served_at = Some(now.mono_ms);
        }
        let is_other = is_asked && theirs != 0 && !self.lineage.lines.contains(&theirs);
        if is_other && self.leads() && (is_leader || self.is_rebuilt()) {
            let node = self.table.node(sender).id;
            // Verify one node at a time, without displacing a pending one.
            self.lineage.other_line.get_or_insert(node);
        }
    }
}
