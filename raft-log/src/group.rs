//! One group at this node: what its tasks, the server and its handles share.

mod cuts;
mod handle;
mod histories;
mod start;
mod status;
mod votes;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

use crate::clock::{Clock, Moment, Promised};
use crate::incarnations::Mark;
use crate::lease::{Hearing, Lease, Punctuality};
use crate::log::LogStore;
use crate::members::{Changes, Ends};
use crate::net::{Context, known_level};
use crate::promises::Promises;
use crate::propose::{Pending, Seat};
use crate::raft::{LeaderId, LogId, Malformed, Membership, StoredMembership, Types};
use crate::rebuild::Excluded;
use crate::repair::Repair;
use crate::server::RaftServer;
use crate::sm::{Applied, StateMachine};
use crate::snapshots::{Snapshots, Stored};
use crate::types::{Greeting, GroupConfig, Leadership, Member, Role};
use crate::watch;
use cuts::Cuts;
pub use handle::Group;
use histories::Ended;
use holdfast_ids::{MemberId, NodeId};

pub(crate) type Raft = openraft::Raft<Types, StateMachine>;
pub(crate) type Metrics = RaftMetrics<Types>;

/// What the tasks, the server and the handles of one group share.
pub(crate) struct Core {
    pub config: GroupConfig,
    pub raft: Raft,
    pub log: LogStore,
    pub applied: Arc<Applied>,
    pub snapshots: Snapshots,
    pub context: Arc<Context>,
    pub leadership: watch::Sender<Leadership>,
    pub shared: Arc<Mutex<SharedState>>,
    /// To the task that hands proposals to openraft. `None` ends it.
    pub pump: mpsc::UnboundedSender<Option<Pending>>,
    /// Wakes the task that looks after the leadership.
    pub wake: Arc<Notify>,
    pub clock: Clock,
    /// For reads: shorter than the followers'.
    pub lease: Lease,
    /// While it lasts, openraft takes proposals.
    pub writable: Lease,
    /// While it lasts, this leader trusts that it is one: it sends heartbeats, and votes for nobody.
    pub followed: Lease,
    /// Changes when reads that wait for [`Group::followed_since`] should look again.
    pub confirmed: watch::Sender<Option<Moment>>,
    pub punctuality: Mutex<Punctuality>,
    /// What `punctuality` says.
    pub starved: AtomicBool,
    /// How often it has begun to say so.
    pub starvations: AtomicU64,
    /// This data node may stand for election, unless it is starved.
    pub may_stand: AtomicBool,
    /// The only voter may trust itself, but not while that changes.
    pub changes: Changes,
    /// Peers whose vote was refused because they lack entries that this node has, and when.
    pub behind: Mutex<BTreeMap<MemberId, Instant>>,
    pub behind_seen: Notify,
    /// A connection over which a leader has spoken has ended.
    pub left: Notify,
    /// Whom a leader has last handed over to, and up to where that one has the log.
    successor: Mutex<Option<(MemberId, Option<LogId>)>>,
    pub snapshot_wanted: AtomicBool,
    /// How many snapshots have come that wait until the App has done what it was told before.
    pub snapshots_waiting: AtomicU64,
    pub stopping: AtomicBool,
    /// Follows `stopping`, for tasks that wait for it.
    pub stopped: watch::Sender<bool>,
    /// A voter that was stopped may have promised a leader not to vote for a while: until then it
    /// neither votes nor stands.
    pub mute_until: Option<Promised>,
    pub promises: Promises,
    pub server: RaftServer,
    /// Members that were given up for good: nothing that they send is taken.
    pub excluded: Excluded,
    /// Members that know of this start of the node.
    pub met: Mutex<BTreeSet<MemberId>>,
    /// When members have last greeted this node, and what they said.
    greetings: Mutex<BTreeMap<MemberId, (Moment, Greeting)>>,
    /// What members say of themselves since they were started. The log may say something older.
    pub told: Mutex<BTreeMap<MemberId, Member>>,
    /// Where the log ended lately, while this node leads.
    pub ends: Mutex<Ends>,
    /// The newest membership that a member has told of.
    pub heard: Mutex<StoredMembership>,
    ended: Mutex<Ended>,
    /// What the witnesses may cut, by this node's word.
    pub cuts: Mutex<Cuts>,
    /// The format level of what this node writes to the log; see [`Group::level`].
    pub level: AtomicU32,
    /// Clients may read here: commits are to be heard of at once.
    pub is_read: AtomicBool,
    pub log_bytes_max: AtomicU64,
    /// See [`GroupConfig::scrub_rate`].
    pub scrub_rate: AtomicU64,
    pub repair: Repair,
    /// The shard goes on without this node.
    pub removed: watch::Sender<bool>,
    /// When this node asked last to be taken in without a log, as [`Moment::nanos`]; 0: never.
    pub asked_without_log: AtomicU64,
    /// Whether a leader's messages are news. Whoever leads hears itself.
    pub hearing: Hearing,
    /// When a leader's message came last, as [`Moment::nanos`]; 0: never.
    led_at: AtomicU64,
    /// When a leader that a quorum follows told last how many entries are committed, and that was
    /// news, likewise.
    told_at: AtomicU64,
    /// How many that were.
    told_commits: AtomicU64,
    /// When the last heartbeat came whose sender this node follows, likewise.
    heeded_at: AtomicU64,
    /// As leader: it tells the others that it is there.
    pub speaks: AtomicBool,
    complained: Mutex<Option<Instant>>,
}

/// Where proposals are handed in.
#[derive(Default)]
pub(crate) struct SharedState {
    pub seat: Option<Seat>,
    /// The term of which a seat was already taken: a new seat needs a new entry to begin with.
    pub used: Option<LeaderId>,
    /// For which term such an entry is being written, and its index once it is applied.
    pub opening: Option<(LeaderId, Option<u64>)>,
    /// The leadership that is being handed over.
    pub leaving: Option<LeaderId>,
}

impl SharedState {
    pub fn lock(shared: &Mutex<SharedState>) -> MutexGuard<'_, SharedState> {
        shared
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

/// A random number: from the simulation's seed, there.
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

    pub fn metrics(&self) -> Metrics {
        self.raft.metrics().borrow_watched().clone()
    }

    /// What this node's disk holds and will hold for good: of the log, what is committed.
    pub fn held(&self) -> Mark {
        let committed = self.metrics().local_committed;
        let durable = self.log.durable();
        Mark {
            end: durable.end.min(committed.map_or(0, |id| id.index + 1)),
            ..durable
        }
    }

    /// The members, as the newest membership entry in the log says, committed or not.
    pub fn membership(&self) -> Membership {
        self.raft
            .metrics()
            .borrow_watched()
            .membership_config
            .membership()
            .clone()
    }

    /// The newest format level that every member reads.
    pub fn known_level(&self) -> Option<u32> {
        known_level(&self.raft.metrics())
    }

    /// The node that leads, where known.
    pub fn leader_name(&self) -> Option<NodeId> {
        let metrics = self.metrics();
        let leader = metrics.current_leader?;
        let membership = metrics.membership_config.membership();
        membership.get_node(&leader).map(|member| member.name)
    }

    /// How operators know a member: by the name of its node. One that is gone has only its id.
    pub fn name_of(&self, member: &MemberId) -> String {
        let membership = self.membership();
        let known = membership.get_node(member);
        known.map_or_else(|| member.to_string(), |known| known.name.to_string())
    }

    /// Something malformed came: said once a minute.
    pub fn complain(&self, what: &Malformed) {
        let mut complained = self
            .complained
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner());
        let now = Instant::now();
        if complained.is_none_or(|last| now.duration_since(last) > Duration::from_secs(60)) {
            tracing::warn!(shard = %self.config.shard, "dropped a Raft message: {what}");
            *complained = Some(now);
        }
    }

    /// Keeps a snapshot that a leader gave, so that the log can be cut though a data node stays away.
    pub async fn keep_snapshot(&self, stored: Stored) -> io::Result<()> {
        let index = stored.index();
        if self.config.role != Role::Witness {
            return Err(io::Error::other(
                "only a witness keeps a snapshot without installing it",
            ));
        }
        // The leader is ahead: this node hears of a commit with the next entry or heartbeat.
        let mut applied = self.applied.index.subscribe();
        let known = applied.wait_for(|applied| *applied >= Some(index));
        if !matches!(timeout(self.config.election_max, known).await, Ok(Ok(_))) {
            return Err(io::Error::other(
                "the snapshot covers more than this node has committed",
            ));
        }
        // As in `install_snapshot`: what contradicts it must be gone from the disk before.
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
        self.lease.revoke();
        self.server.unregister(&self.config.shard);
        self.stopped.set(true);
        if let Some(seat) = SharedState::lock(&self.shared).seat.take() {
            seat.fence.break_off();
        }
        self.wake.notify_one();
        self.behind_seen.notify_one();
        self.left.notify_one();
        self.applied.unloaded.notify_one();
        self.context.acks.end();
        self.context.kept.retain(|_| false);
        // Its task holds this value, and this value its sender. The log's files would stay open,
        // and take room on the disk for as long as the process runs.
        let _ = self.pump.send(None);
        // openraft may be waiting until a vote is on the disk.
        self.log.wait_no_more();
        if let Err(e) = self.raft.shutdown().await {
            tracing::warn!("raft did not shut down: {e}");
        }
        // The directory may be another group's soon.
        self.context.incarnations.close().await;
        self.snapshots.close().await;
        self.log.close().await;
    }
}
