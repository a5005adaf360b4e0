//! Decides which snapshots the witnesses get while a data voter is absent, and sends them.

use std::sync::atomic::Ordering;

use holdfast_proto::raft::SnapshotAdvice;

use super::LOG_CHECK_INTERVAL;
use super::limits::{Limits, Space, may_have_older_member};
use super::peers::{Peer, ask_all};
use super::witness_room::needs_snapshot;
use crate::drive::leadership::leader_term;
use crate::group::Core;
use crate::net;
use crate::raft::{Vote, vote_to_wire};
use crate::snapshots::{Stored, header_of};
use crate::types::Role;

/// How often the witnesses are asked for their space while the log grows by its target size.
const QUERIES_PER_TARGET: u64 = 4;

/// Returns whether a witness must get a snapshot while it still has space for one, and for the
/// entries that are logged until it has arrived.
fn is_short_of_space(core: &Core, witness: &SnapshotAdvice, stored: &Stored) -> bool {
    if may_have_older_member(core) || needs_snapshot(core, witness) {
        return true;
    }
    // The witness may not be asked again until the log has grown by its target size.
    let ahead = Space::default().limits(core, Some(stored)).target;
    // Every entry may add to the data.
    let next = (stored.total_bytes() + core.log.bytes_after(stored.index())).saturating_add(ahead);
    let free = witness.free_bytes.saturating_sub(ahead);
    free.saturating_sub(core.config.segment_bytes) <= next.saturating_add(next / 2)
}

/// Watches the witnesses' disks while the leader extends its interval between snapshots.
#[derive(Default)]
pub struct WitnessSpace {
    /// The last index at which they had enough space.
    checked: u64,
}

impl WitnessSpace {
    /// Returns whether a witness keeps entries for a lagging data voter, and cannot keep many more.
    pub async fn is_short(&mut self, core: &Core, current: &Stored, limits: Limits) -> bool {
        let matched = core.context.all_data_matched.load(Ordering::Relaxed);
        let lags = core.log.bytes_after(matched.saturating_sub(1)) > limits.target / 2;
        let is_stale = core.log.bytes_after(self.checked) > limits.target / QUERIES_PER_TARGET;
        if !lags || !is_stale || leader_term(core, &core.metrics()).is_none() {
            return false;
        }
        let last = core.log.last().map_or(0, |id| id.index);
        let advice = ask_all(core, &mut Peer::all(core, Role::Witness)).await;
        let is_short = advice.iter().any(|it| is_short_of_space(core, it, current));
        if !is_short {
            self.checked = last;
        }
        is_short
    }
}

/// Sends the snapshot to the witnesses, so that they can compact their logs. Without a snapshot, a
/// witness must keep every entry that an absent data voter lacks.
pub async fn send_to_witnesses(core: &Core, stored: &Stored) {
    let metrics = core.metrics();
    if leader_term(core, &metrics).is_none() || is_needless(core, stored) {
        return;
    }
    let is_sending = &core.compaction.pressure.is_sending;
    is_sending.store(true, Ordering::Relaxed);
    let witnesses = Peer::all(core, Role::Witness).into_iter();
    let given = witnesses.map(|it| send_to_witness(core, stored, metrics.vote, it));
    // Send concurrently: a transfer over a slow network takes hours and must not delay the other
    // witnesses.
    tokio::select! {
        biased;
        _ = futures_util::future::join_all(given) => {}
        () = until_needless(core, stored) => {}
    }
    is_sending.store(false, Ordering::Relaxed);
}

/// Sends a snapshot to one witness, which stores it without installing it.
async fn send_to_witness(core: &Core, stored: &Stored, vote: Vote, mut witness: Peer) {
    let advice = witness.ask(core).await;
    let is_short = is_short_of_space(core, &advice, stored);
    // A transfer pays only if the snapshot is smaller than the log that it replaces.
    let pays = advice.log_bytes >= stored.total_bytes() || advice.has_damage;
    // A data node that catches up from the log keeps its good copies of damaged values.
    if !is_short && (!pays || stored.lacks_data()) {
        return;
    }
    let _hurry = is_short.then(|| core.context.disk.pacer().hurry());
    let Peer { id, name, client } = witness;
    let mut header = header_of(&stored.meta);
    header.route = Some(core.context.route(Some(&id)));
    header.vote = Some(vote_to_wire(&vote));
    header.keep_only = true;
    let disk = core.snapshots.disk().clone();
    if let Err(e) = net::send_snapshot(disk, client, header, stored.clone()).await {
        tracing::warn!(witness = %name, "the witness did not accept the snapshot: {e}");
    }
}

/// Returns whether the witnesses no longer need this snapshot: every data voter has the entries
/// that it covers, or another data node is leader and will send its own. A witness may not have
/// space for both.
fn is_needless(core: &Core, stored: &Stored) -> bool {
    let metrics = core.metrics();
    let members = metrics.membership_config.membership();
    let other = metrics.current_leader.filter(|it| *it != core.config.me);
    let other = other.and_then(|leader| members.get_node(&leader));
    other.is_some_and(|leader| leader.role == Role::Data)
        || core.context.all_data_matched.load(Ordering::Relaxed) > stored.index()
}

async fn until_needless(core: &Core, stored: &Stored) {
    while !is_needless(core, stored) {
        core.doze(LOG_CHECK_INTERVAL).await;
    }
}
