//! A shard that was rebuilt from two of its nodes goes on as two shards with the same slots. This finds
//! it out, and decides which of the two has to stop.
//!
//! Each rebuild begins a new *line*: a number that all members of the shard have in common from there on.
//! Whoever serves the shard says its line with every message, and so do those that have heard it lately. A
//! leader of a rebuilt shard that hears another line than its own is one of two. If its line has not been
//! served since its start, it gives way to the one that is. If both have been, as after a partition, the one
//! with the greater line gives way.
//!
//! The lines that the shard had before do not count. Their nodes were given up, and learn that from the
//! shard's log. Members that have joined since are told of these lines by the others, so that whoever
//! leads can tell them from a rival's.
//!
//! Those who were given up may know none of the present members, and be a majority of what they
//! know of. Their leader then learns it here. If it knows of no rebuild, any other line is a later
//! one. If it knows of one, it is one of two, as above. Each rebuild gives the shard a line that is
//! less than the one before, so this leader gives way.
//!
//! The bus believes whoever speaks to it, and a node that gives way stops for good. So what is heard here
//! is only a reason to ask that node over a connection on which it has to prove the line.

use super::{Bus, Ix};
use crate::api::Now;
use crate::wire::Extensions;
use holdfast_ids::NodeId;

/// The lines of this node's shard, and any conflicting line that another node has reported. All
/// findings refer to the current line, and are discarded when it changes.
#[derive(Default, Debug)]
pub(super) struct Lineage {
    lines: Vec<u64>,
    /// When another member was heard last that leads our shard with our line.
    line_served_at: Option<u64>,
    other_line: Option<NodeId>,
    rival: Option<NodeId>,
    is_outlived: bool,
}

impl Lineage {
    /// Whether another member has led the shard with the current line since this node started.
    pub fn was_served(&self) -> bool {
        self.line_served_at.is_some()
    }
}

impl Bus {
    /// Under `durability quorum`: the present line of our shard's log, and behind it those that ended when
    /// the shard was rebuilt. Each has 56 bits and is not 0. Empty if they are not known.
    pub fn set_lines(&mut self, lines: Vec<u64>) {
        if lines.first() != self.lineage.lines.first() {
            // This node has another log now.
            (self.lineage.rival, self.lineage.line_served_at) = (None, None);
            (self.lineage.is_outlived, self.lineage.other_line) = (false, None);
        }
        self.lineage.lines = lines;
    }

    /// The present line, as it was told last.
    pub fn own_line(&self) -> Option<u64> {
        self.lineage.lines.first().copied()
    }

    /// A node that speaks of another line of our shard, which it has yet to prove. The caller asks it, and
    /// then says so by [`Bus::on_line_proven`].
    pub fn other_line_at(&self) -> Option<NodeId> {
        self.lineage.other_line
    }

    /// That node was asked when `ours` was our line. `line`: what it has proven, if anything.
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

    /// A node of the same shard with another line, if this one has to give way to it. This node must not
    /// serve any more.
    pub fn rival(&self) -> Option<NodeId> {
        self.lineage.rival
    }

    /// Whether the shard was rebuilt without this node, which leads those that were given up. It
    /// must not serve any more.
    pub fn is_outlived(&self) -> bool {
        self.lineage.is_outlived
    }

    /// Whether our shard was rebuilt at some time.
    pub(super) fn is_rebuilt(&self) -> bool {
        self.lineage.lines.len() > 1
    }

    /// What others are told: our line if this node serves it, or another member has until lately. Else 0.
    ///
    /// A node that was rebuilt from an old log may not know the present leader yet.
    pub(super) fn served_line(&self, now: Now) -> u64 {
        let serves = self.leads() && self.disputes.introduced && self.my().is_followed();
        let lately = |at: u64| now.since(at) < self.cfg.node_timeout_ms;
        let is_served = serves || self.lineage.line_served_at.is_some_and(lately);
        self.own_line().filter(|_| is_served).unwrap_or(0)
    }

    /// Takes what a node says of the line that its shard is served with.
    ///
    /// `is_asked`: it answers where this node looks for it. Anybody can connect and speak for a node.
    pub(super) fn note_line(&mut self, sender: Ix, ext: &Extensions, is_asked: bool, now: Now) {
        let is_same_shard = ext.shard == Some(self.my().shard);
        let Some(ours) = self.own_line().filter(|_| is_same_shard) else {
            return;
        };
        let theirs = ext.line;
        // From others it may be an echo of what this node has said.
        let is_leader = ext.holdfast.as_ref().is_some_and(|info| info.followed);
        if theirs == ours && is_leader {
            self.lineage.line_served_at = Some(now.mono_ms);
        }
        let is_other = is_asked && theirs != 0 && !self.lineage.lines.contains(&theirs);
        if is_other && self.leads() && (is_leader || self.is_rebuilt()) {
            let node = self.table.node(sender).id;
            // One after the other: each has its chance.
            self.lineage.other_line.get_or_insert(node);
        }
    }
}
