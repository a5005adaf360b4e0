//! The commit index that a new leader sends with the entries of earlier terms.
//!
//! openraft sends none until the leader has committed an entry of its own. A member that is needed
//! for that commit would have to store all that it has missed before it could apply and compact any.

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::AppendEntriesRequest;

use crate::net::Context;
use crate::raft::{LogId, Types};

impl Context {
    /// Returns this node's last committed entry, if `rpc` has only committed entries of earlier terms.
    pub(crate) fn inherited_commit(&self, rpc: &AppendEntriesRequest<Types>) -> Option<LogId> {
        let (leader, last) = (rpc.vote.leader_id, rpc.entries.last()?.id);
        if last.leader_id == leader {
            return None;
        }
        let metrics = self.metrics.get()?.borrow_watched();
        // An entry that a later leader has committed may be missing from the log of this term.
        let leads = metrics.state == ServerState::Leader && metrics.current_term == leader.term;
        metrics.local_committed.filter(|id| leads && *id >= last)
    }
}
