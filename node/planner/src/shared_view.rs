//! Keeps the size of reports independent of the size of the cluster.
//!
//! In a healthy cluster, all nodes have the same list of nodes. A tool fetches it once, and passes
//! its digest to `HOLDFAST REPORT KNOWN`. A node whose list has that digest omits its peers. A node
//! that misses a peer has no digest, because the length of the silence then matters.

use crate::Condition;
use crate::report::{NodeReport, Peer};
use std::hash::{DefaultHasher, Hash, Hasher};

/// A list of all nodes, without what depends on the reporting node.
pub struct SharedView {
    digest: String,
    nodes: Vec<Peer>,
}

fn nodes_of(report: &NodeReport) -> Vec<Peer> {
    let shared = |peer: &Peer| Peer {
        silent_ms: None,
        is_primary: peer.is_primary && !peer.is_witness,
        ..peer.clone()
    };
    let mut nodes = Vec::from_iter(report.known().map(shared));
    nodes.sort_by(|a, b| a.id.cmp(&b.id));
    nodes
}

/// Sets the digest of a node's own report, and omits the peers if the reader has them.
pub fn abridge(report: &mut NodeReport, known: Option<&[u8]>) {
    let mut members = report.logs.iter().flat_map(|it| &it.members);
    if report.peers.is_empty()
        || report.peers.iter().any(|it| !it.is_connected)
        || members.any(|it| it.condition == Condition::Down)
    {
        return;
    }
    // Builds that hash differently merely send their whole lists.
    let mut hasher = DefaultHasher::new();
    nodes_of(report).hash(&mut hasher);
    let digest = report
        .view_digest
        .insert(format!("{:016x}", hasher.finish()));
    if known == Some(digest.as_bytes()) {
        report.peers.clear();
    }
}

impl SharedView {
    /// Returns the view in a complete report, if it has a digest.
    pub fn of(report: &NodeReport) -> Option<SharedView> {
        Some(SharedView {
            digest: report.view_digest.clone()?,
            nodes: nodes_of(report),
        })
    }

    /// Returns the command that asks for a report without this view. Release 1.0 rejects it.
    pub fn request(&self) -> [&str; 4] {
        ["HOLDFAST", "REPORT", "KNOWN", &self.digest]
    }

    /// Restores the peers if the reply to [`SharedView::request`] omits them.
    pub fn complete(&self, report: &mut NodeReport) {
        if report.peers.is_empty() && report.view_digest.as_ref() == Some(&self.digest) {
            let others = self.nodes.iter().filter(|it| it.id != report.me.id);
            report.peers = others.cloned().collect();
        }
    }
}
