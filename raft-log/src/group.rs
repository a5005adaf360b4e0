//! The state of one Raft group on this node.

mod commit_index;
mod contact;
mod handle;
mod leases;
mod lineages;
mod start;
mod status;
pub(crate) mod votes;
pub(crate) mod witness_compaction;

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{RaftMetrics, ServerState};
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

use crate::clock::Clock;
use crate::greet::Introductions;
use crate::incarnations::Mark;
use crate::log::LogStore;
use crate::members::{Changes, MemberRecords};
use crate::net::{Context, known_level};
use crate::promises::Promises;
use crate::propose::{Pending, Seat};
use crate::raft::{LeaderId, Malformed, Membership, StoredMembership, Types};
use crate::rebuild::Excluded;
use crate::repair::Repair;
use crate::rt::lock;
use crate::server::RaftServer;
use crate::shard_time::MemberClocks;
use crate::sm::{Applied, StateMachine};
use crate::snapshots::{Snapshots, Stored};
use crate::types::{GroupConfig, Leadership, Member, Role};
use crate::watch;
use contact::LeaderContact;
pub use handle::Group;
use handle::Tuning;
use holdfast_ids::{MemberId, NodeId};
use leases::Leases;
use lineages::Ended;
use votes::{Candidacy, LaggingPeers};
use witness_compaction::Compaction;

pub(crate) type Raft = openraft::Raft<Types, StateMachine>;
pub(crate) type Metrics = RaftMetrics<Types>;

/// The state shared by a group's tasks, its handles and the RPC server.
///
/// It is large because it has one field per component of the group, each with its own state.
pub(crate) struct Core {
    pub config: GroupConfig,
    pub raft: Raft,
    pub log: LogStore,
    pub applied: Arc<Applied>,
    pub snapshots: Snapshots,
    /// Answers other members' requests for keys.
    pub key_source: Option<crate::fetch::KeySource>,
    pub call_handler: Option<crate::CallHandler>,
    pub retention_source: Option<crate::RetentionSource>,
    pub context: Arc<Context>,
    pub leadership: watch::Sender<Leadership>,
    pub shared: Arc<Mutex<SharedState>>,
    /// Sender to the task that submits proposals to openraft. Sending `None` stops the task.
    pub pump: mpsc::UnboundedSender<Option<Pending>>,
    /// Wakes the leadership task.
    pub wake: Arc<Notify>,
    pub clock: Clock,
    pub leases: Leases,
    pub candidacy: Candidacy,
    /// Membership changes in progress. A sole voter may grant itself a lease only while there are
    /// none.
    pub changes: Changes,
    pub lagging: LaggingPeers,
    pub compaction: Compaction,
    pub stopping: AtomicBool,
    /// Mirrors `stopping`, so that tasks can wait for the group to stop.
    pub stopped: watch::Sender<bool>,
    pub promises: Promises,
    pub server: RaftServer,
    /// Permanently excluded members, whose messages are all rejected.
    pub excluded: Excluded,
    pub introductions: Introductions,
    pub member_clocks: MemberClocks,
    pub records: MemberRecords,
    ended: Mutex<Ended>,
    /// The format level of what this node writes to the log; see [`Group::level`].
    pub level: AtomicU32,
    pub tuning: Tuning,
    pub repair: Repair,
    /// Whether this node has been removed from the shard.
    pub removed: watch::Sender<bool>,
    pub contact: LeaderContact,
    complained: Mutex<Option<Instant>>,
}

/// The leadership state that is needed to submit proposals.
#[derive(Default)]
pub(crate) struct SharedState {
    pub seat: Option<Seat>,
    /// The last term in which this node began to serve as leader. To resume serving in that term
    /// after an interruption, it must first commit a blank entry.
    pub used: Option<LeaderId>,
    /// Tracks the blank entry that lets this node resume serving within a term. Holds that term,
    /// and the entry's index once it is applied.
    pub opening: Option<(LeaderId, Option<u64>)>,
    /// The term whose leadership is being transferred.
    pub leaving: Option<LeaderId>,
}

impl SharedState {
    pub fn lock(shared: &Mutex<SharedState>) -> MutexGuard<'_, SharedState> {
        lock(shared)
    }
}

/// Returns a random number. In the simulator, it is derived from the seed.
pub(crate) fn rand_u64() -> u64 {
    #[cfg(madsim)]
    let random = madsim::rand::random();
    #[cfg(not(madsim))]
    let random = u64::from_le_bytes(crate::secret::random());
    random
}

impl Core {
    pub fn self_member(&self) -> Member {
        Member {
            name: self.config.name,
            role: self.config.role,
            level: self.config.level,
        }
    }

    /// Returns openraft's metrics.
    ///
    /// openraft reports a new leader only once it has persisted the vote. While the disk is full or
    /// hung, the leader is therefore taken from its messages, so that clients are sent to it.
    pub fn metrics(&self) -> Metrics {
        let mut metrics = self.raft.metrics().borrow_watched().clone();
        if let Some(vote) = self.contact.leader_after(metrics.current_term)
            && self.log.stalled().is_some()
        {
            if metrics.state != ServerState::Learner {
                metrics.state = ServerState::Follower;
            }
            metrics.current_leader = Some(vote.leader_id.node_id);
            (metrics.current_term, metrics.vote) = (vote.leader_id.term, vote);
            metrics.replication = None;
        }
        metrics
    }

    /// Returns the position of the log prefix that is both durable on this node and committed, and
    /// so will never be truncated.
    pub fn held(&self) -> Mark {
        let committed = self.metrics().local_committed;
        self.log.durable().up_to(committed)
    }

    /// Returns the newest membership in the log, whether or not it is committed.
    pub fn membership(&self) -> Membership {
        self.stored_membership().membership().clone()
    }

    /// Like [`Core::membership`], without a copy.
    pub fn stored_membership(&self) -> Arc<StoredMembership> {
        self.raft
            .metrics()
            .borrow_watched()
            .membership_config
            .clone()
    }

    /// Returns the highest format level that all members support.
    pub fn known_level(&self) -> Option<u32> {
        known_level(&self.raft.metrics())
    }

    /// Returns the leader's node name, if known.
    pub fn leader_name(&self) -> Option<NodeId> {
        let metrics = self.metrics();
        let leader = metrics.current_leader?;
        let membership = metrics.membership_config.membership();
        membership.get_node(&leader).map(|member| member.name)
    }

    /// Returns a member's node name for use in messages, or its id if it is no longer in the
    /// membership.
    pub fn name_of(&self, member: &MemberId) -> String {
        let membership = self.membership();
        let known = membership.get_node(member);
        known.map_or_else(|| member.to_string(), |known| known.name.to_string())
    }

    /// Logs a malformed message, at most once per minute.
    pub fn complain(&self, what: &Malformed) {
        let mut complained = lock(&self.complained);
        let now = Instant::now();
        if complained.is_none_or(|last| now.duration_since(last) > Duration::from_secs(60)) {
            tracing::warn!(shard = %self.config.shard, "dropped a Raft message: {what}");
            *complained = Some(now);
        }
    }

    /// On a witness, stores a snapshot from the leader, so that the log can be compacted while a
    /// data node is absent.
    pub async fn keep_snapshot(&self, stored: Stored) -> io::Result<()> {
        let index = stored.index();
        if self.config.role != Role::Witness {
            return Err(io::Error::other(
                "only a witness stores a snapshot without installing it",
            ));
        }
        // The snapshot may cover entries that this node does not know to be committed yet. Wait for
        // the next append or heartbeat to advance its commit index.
        let mut applied = self.applied.index.subscribe();
        let known = applied.wait_for(|applied| *applied >= Some(index));
        if !matches!(timeout(self.config.election_max, known).await, Ok(Ok(_))) {
            return Err(io::Error::other(
                "the snapshot covers more than this node has committed",
            ));
        }
        // Flush the log, so that entries that conflict with the snapshot are removed from disk
        // before the snapshot is adopted. `install_snapshot` does the same.
        self.log.settle_unless_full().await?;
        self.snapshots.adopt(stored).await?;
        self.raft
            .trigger()
            .snapshot()
            .await
            .map_err(io::Error::other)?;
        Ok(())
    }

    pub async fn stop(&self) {
        if self.stopping.swap(true, Ordering::SeqCst) {
            return;
        }
        self.leases.read.revoke();
        self.server.unregister(&self.config.shard);
        self.stopped.set(true);
        if let Some(seat) = SharedState::lock(&self.shared).seat.take() {
            seat.fence.break_off();
        }
        self.wake.notify_one();
        self.lagging.behind_seen.notify_one();
        self.candidacy.left.notify_one();
        self.applied.unloaded.notify_one();
        self.context.acks.end();
        self.context.kept.retain(|_| false);
        // Break the reference cycle: the proposal task holds this `Core`, which holds the task's
        // sender. Otherwise the log's files would stay open and occupy disk space until the process
        // exits.
        let _ = self.pump.send(None);
        // openraft may be blocked waiting for a vote to be persisted.
        self.log.stop_waiting_for_space();
        self.stop_raft().await;
        // Another group may reuse the directory soon.
        self.context.incarnations.close().await;
        self.snapshots.close().await;
        self.log.close().await;
    }

    /// Stops openraft and its append streams.
    pub async fn stop_raft(&self) {
        if let Err(e) = self.raft.shutdown().await {
            tracing::warn!("raft did not shut down: {e}");
        }
        // openraft waits for each stream to end, and an idle one waits for more entries.
        self.log.interrupt();
    }
}
