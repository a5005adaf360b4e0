//! Detects two independent copies of one shard that serve the same slots, and decides which copy
//! must stop serving.
//!
//! When a shard loses its Raft majority, an operator can *rebuild* it from one surviving node and
//! abandon the other members. Rebuilding it twice, from different nodes, leaves two copies.
//!
//! To tell the copies apart, a shard's log has a *lineage* (`line` in the code): a number that all
//! members share, and that each rebuild replaces with a smaller one. The serving leader includes
//! its lineage in every message, as do members that have recently received it. If the leader of a
//! rebuilt shard sees another lineage for its shard, the sender is a *rival*. The leader stops if
//! its own copy has not been served since its process started. If both copies have been served, as
//! after a partition, the one with the greater lineage stops.
//!
//! A lineage that this shard itself had before a rebuild does not indicate a rival. It belongs to
//! the abandoned members, which learn of the rebuild from the shard's log. Members that join later
//! get the earlier lineages from the other members, so that any leader can recognize them.
//!
//! The abandoned members may know none of the current ones, and may still form a majority of their
//! old configuration. Their leader then learns of the rebuild through this module. If its own log
//! was never rebuilt, any other lineage must be newer, so it stops. Otherwise the rule for rivals
//! applies, and it stops because its older lineage is the greater number.
//!
//! Bus messages are not authenticated, and stopping is permanent. A lineage seen on the bus
//! therefore only triggers a check over a separate connection, on which the sender must prove that
//! it has that lineage.

use super::{Bus, Ix};
use crate::api::Now;
use crate::wire::Extensions;
use holdfast_ids::NodeId;

/// State for detecting a second, independent copy of this shard. Each copy is identified by a
/// lineage: a number that changes whenever an operator rebuilds the shard after it lost its
/// majority. `lines` holds our current and earlier numbers. The other fields are reset when the
/// current one changes.
#[derive(Default, Debug)]
pub(super) struct Lineage {
    lines: Vec<u64>,
    /// When another member last reported that it leads this copy of the shard (same lineage number)
    /// with a quorum.
    line_served_at: Option<u64>,
    other_line: Option<NodeId>,
    rival: Option<NodeId>,
    is_outlived: bool,
}

impl Lineage {
    /// Whether another member has led this copy of the shard, with a quorum, since this node
    /// started.
    pub fn was_served(&self) -> bool {
        self.line_served_at.is_some()
    }
}

impl Bus {
    /// Under `durability quorum`: sets the lineage numbers of our shard's log. A lineage number is
    /// a nonzero 56-bit ID that is replaced whenever an operator rebuilds the shard after it lost
    /// its majority. `lines` holds the current number, followed by the earlier ones, and is empty
    /// if they are unknown.
    pub fn set_lines(&mut self, lines: Vec<u64>) {
        if lines.first() != self.lineage.lines.first() {
            // This node has a different log now, so discard what it has learned about conflicts
            // with the old one.
            (self.lineage.rival, self.lineage.line_served_at) = (None, None);
            (self.lineage.is_outlived, self.lineage.other_line) = (false, None);
        }
        self.lineage.lines = lines;
    }

    /// Returns the current lineage number, which distinguishes this copy of the shard from
    /// separately rebuilt copies. `None` if `set_lines` has not supplied one.
    pub fn own_line(&self) -> Option<u64> {
        self.lineage.lines.first().copied()
    }

    /// Returns a node that claims to belong to a separately rebuilt copy of our shard, by
    /// advertising a different lineage number. Bus messages can be forged, so the caller verifies
    /// the claim and then calls [`Bus::on_line_proven`].
    pub fn other_line_at(&self) -> Option<NodeId> {
        self.lineage.other_line
    }

    /// Takes the result of checking whether `node` belongs to a separately rebuilt copy of our
    /// shard, and decides whether this node must stop serving. Copies are identified by lineage
    /// numbers: `ours` is our number when the check started, and `line` is the one that `node`
    /// proved to have, if any.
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

    /// Returns a node of a separately rebuilt copy of this shard, if that copy takes precedence
    /// over ours. This node must then stop serving, so that only one copy serves the slots.
    pub fn rival(&self) -> Option<NodeId> {
        self.lineage.rival
    }

    /// Returns whether an operator has rebuilt this shard from another node, while this node still
    /// leads the old members that were presumed lost. This node must then stop serving.
    pub fn is_outlived(&self) -> bool {
        self.lineage.is_outlived
    }

    /// Returns whether an operator has ever rebuilt our shard from a surviving node after it lost
    /// its majority.
    pub(super) fn is_rebuilt(&self) -> bool {
        self.lineage.lines.len() > 1
    }

    /// Returns the lineage number that identifies our copy of the shard, for outgoing messages.
    /// Returns 0 unless this node serves that copy or another member recently did.
    ///
    /// Followers send the number too, so that a separately rebuilt copy can detect the conflict.
    /// That copy may have been built from an old log and know only our followers, not our current
    /// leader.
    pub(super) fn served_line(&self, now: Now) -> u64 {
        let serves = self.leads() && self.disputes.introduced && self.my().is_followed();
        let lately = |at: u64| now.since(at) < self.cfg.node_timeout_ms;
        let is_served = serves || self.lineage.line_served_at.is_some_and(lately);
        self.own_line().filter(|_| is_served).unwrap_or(0)
    }

    /// Compares the lineage number in a message with ours. The same shard ID with an unknown number
    /// suggests a separately rebuilt copy of our shard, so the sender is queued for verification.
    ///
    /// `is_asked` means that the message arrived on our outbound link. A mismatch on an inbound
    /// link is ignored, since anyone can connect and impersonate a node.
    pub(super) fn note_line(&mut self, sender: Ix, ext: &Extensions, is_asked: bool, now: Now) {
        let is_same_shard = ext.shard == Some(self.my().shard);
        let Some(ours) = self.own_line().filter(|_| is_same_shard) else {
            return;
        };
        let theirs = ext.line;
        // Only a message from a leader with a quorum shows that another member serves the shard. A
        // follower may just be repeating the number that it received from this node.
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
