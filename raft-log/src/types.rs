//! What a group tells and is told: plain values.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use holdfast_ids::{MemberId, NodeId, ShardId};

use crate::health::Condition;

use crate::ticks::TICK;

/// What a member of the group keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// The state, built from the log: may lead and serve.
    #[default]
    Data,
    /// The log's tail only. It votes, and leads just long enough to bring a data node level.
    Witness,
}

/// A member as the group's own log names it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The node. Its address may change at any time, and is no business of the log's.
    pub name: NodeId,
    pub role: Role,
    /// The newest format level that it reads; see [`crate::Group::level`].
    pub level: u32,
}

/// Which entry: an index is given out once per term and leader, and once only among committed ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId {
    /// Term in which it was proposed.
    pub term: u64,
    /// Leader that proposed it.
    pub leader: MemberId,
    /// Place in the log; the first entry of a group has index 0.
    pub index: u64,
}

/// An entry that a quorum holds durably: every later history contains it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// Place in the log; consecutive.
    pub index: u64,
    /// Term in which it was proposed.
    pub term: u64,
    /// Leader that proposed it.
    pub leader: MemberId,
    /// What was proposed; `None` for an entry of the group's own (start of a leadership, membership).
    pub payload: Option<Bytes>,
}

impl Committed {
    /// Which entry this is.
    pub fn id(&self) -> EntryId {
        EntryId {
            term: self.term,
            leader: self.leader,
            index: self.index,
        }
    }
}

/// One stretch of time in which this node may propose. A node that loses its leadership and wins it
/// again has another one, with another id, even if that should be in the same term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeadershipId {
    pub term: u64,
    /// Index of the entry that opened the leadership. All proposals of this leadership have higher indexes;
    /// everything up to it was applied before the leadership was announced.
    pub first_index: u64,
}

impl LeadershipId {
    /// Whether a committed entry is a proposal of this leadership, made by `me`.
    pub fn proposed(&self, me: MemberId, entry: &Committed) -> bool {
        entry.term == self.term && entry.leader == me && entry.index > self.first_index
    }
}

/// Whether this node leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leadership {
    /// It does, and has applied everything committed before it did.
    Leader(LeadershipId),
    /// It does not, or no longer.
    Follower {
        /// Who does, where that is known. It may be a witness, which serves nobody.
        leader: Option<NodeId>,
        /// The newest term this node knows.
        term: u64,
    },
}

impl Default for Leadership {
    fn default() -> Leadership {
        Leadership::Follower {
            leader: None,
            term: 0,
        }
    }
}

/// A snapshot file together with what it covers. The file is kept as long as a clone of this lives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The last entry whose effects it contains.
    pub last: EntryId,
    pub path: PathBuf,
    /// Its length in bytes.
    pub len: u64,
    pub(crate) keep: Keep,
}

impl SnapshotInfo {
    /// A file that is no group's, and that nobody removes.
    pub fn of_file(path: PathBuf, len: u64, last: EntryId) -> SnapshotInfo {
        SnapshotInfo {
            last,
            path,
            len,
            keep: Keep::default(),
        }
    }
}

/// Keeps a snapshot's file from removal.
#[derive(Clone, Default)]
pub(crate) struct Keep(pub(crate) Option<std::sync::Arc<crate::snapshots::File>>);

impl std::fmt::Debug for Keep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.0.is_some() { "kept" } else { "not kept" })
    }
}

impl PartialEq for Keep {
    fn eq(&self, _other: &Keep) -> bool {
        true
    }
}

impl Eq for Keep {}

/// Settings of a group. [`GroupConfig::new`] gives the defaults.
#[derive(Clone, Debug)]
pub struct GroupConfig {
    pub shard: ShardId,
    /// This node's cluster ID.
    pub name: NodeId,
    /// This node's identity in the group: that of its log ([`crate::identity_of`]), or a new one.
    pub me: MemberId,
    /// What this node keeps.
    pub role: Role,
    /// The newest format level that this node reads.
    pub level: u32,
    /// This node has been a member before, as its owner knows from elsewhere: if the log is not
    /// there, it is lost, and the start fails with [`crate::StartError::Identity`].
    pub must_exist: bool,
    /// Directory of the group's own files; created if need be.
    pub dir: PathBuf,
    /// How often a leader tells the others that it is there. Less than `election_min`.
    pub heartbeat: Duration,
    /// A follower that has heard no leader for `election_max`, and then for a random time between
    /// these two, stands for election. `election_max` is also the lease that followers grant.
    pub election_min: Duration,
    /// See `election_min`.
    pub election_max: Duration,
    /// How much earlier than the followers' the leader's own lease ends, for clocks that drift.
    pub lease_margin: Duration,
    /// A voter that has been silent for so long has no vote until it is back, where the others are
    /// better off without it.
    pub absence_max: Duration,
    /// A segment is closed when it is longer than this.
    pub segment_bytes: u64,
    /// When the log's files are longer than this, and than an eighth of the last snapshot, a new one
    /// is taken and the log is cut behind it.
    pub log_bytes_max: u64,
    /// After a snapshot, this much of the log before it is kept for followers that are a little
    /// behind. At most half of `log_bytes_max`.
    pub log_bytes_keep: u64,
    /// The newest entries are kept in memory as long as they have fewer bytes than this. Members
    /// that are further behind get theirs from the disk, where the system still caches them.
    pub cache_bytes: u64,
    /// Bytes that were proposed but not yet committed; beyond it proposals are refused, which ends
    /// the leadership. Whoever proposes should slow down long before.
    pub backlog_bytes_max: u64,
    /// Bytes per second that the scrub reads during a pass. 0 disables it.
    pub scrub_rate: u64,
    /// The minimum pause before each pass of the scrub.
    pub scrub_pause: Duration,
}

impl GroupConfig {
    pub fn new(shard: ShardId, name: NodeId, me: MemberId, role: Role, dir: PathBuf) -> Self {
        const MIB: u64 = 1 << 20;
        GroupConfig {
            shard,
            name,
            me,
            role,
            level: 1,
            must_exist: false,
            dir,
            heartbeat: Duration::from_millis(80),
            election_min: Duration::from_millis(200),
            election_max: Duration::from_millis(400),
            lease_margin: Duration::from_millis(60),
            absence_max: Duration::from_secs(10),
            segment_bytes: 64 * MIB,
            log_bytes_max: 1024 * MIB,
            log_bytes_keep: 256 * MIB,
            cache_bytes: match role {
                Role::Data => 4 * MIB,
                Role::Witness => MIB,
            },
            backlog_bytes_max: 2048 * MIB,
            scrub_rate: 8 * MIB,
            scrub_pause: Duration::from_secs(10),
        }
    }
}

impl GroupConfig {
    /// The time between two looks at things that no event announces. A heartbeat is due with every
    /// first, second … of them. If `heartbeat` is a multiple of [`TICK`], it is that.
    pub(crate) fn tick(&self) -> Duration {
        let ticks = self.heartbeat.as_millis().div_ceil(TICK.as_millis());
        self.heartbeat / u32::try_from(ticks).unwrap_or(u32::MAX).max(1)
    }

    /// How long a leader's lease is when those who follow it elect nobody else for as long as their `promise`: as this
    /// node does, if that is not known. Members may be configured differently, at least while they are restarted in turn.
    pub(crate) fn lease_under(&self, promise: Option<Duration>) -> Duration {
        let promise = promise.map_or(self.election_max, |promise| promise.min(self.election_max));
        let safe = 1.0 - self.lease_margin.as_secs_f64() / self.election_max.as_secs_f64();
        promise.mul_f64(safe)
    }
}

/// Whoever has not been heard for so long counts as silent. Heartbeats come twice in that time.
pub(crate) const SILENT: Duration = Duration::from_secs(2);
/// The same for greetings. They come every two seconds, or five where another member does not answer.
const UNGREETED: Duration = Duration::from_secs(6);
/// A member that lacks no more committed entries has caught up. It may have got them since it said so.
const LACKED_MAX: u64 = 1000;

/// A member in [`GroupStatus`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    pub node: MemberId,
    /// Its name and role.
    pub member: Member,
    /// It votes; otherwise it only receives.
    pub voter: bool,
    /// On the leader: the index up to which its log is known to equal ours, durably.
    pub matched: Option<u64>,
    /// On the leader: how long ago it was last known to follow; no time for the leader itself.
    pub heard: Option<Duration>,
    /// On the leader: it takes entries, and lacks only a few.
    pub keeps_up: bool,
    /// What it last told this node of itself. Of this node it is what it would say now.
    pub greeted: Option<Greeting>,
}

/// Members tell each other every few seconds how far their logs reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Greeting {
    /// How long ago.
    pub silent: Duration,
    /// The index behind the last entry that the member held for good. 0: unknown, by an earlier version.
    pub end: u64,
    /// How many committed entries the member lacked.
    pub lacked: u64,
}

impl MemberStatus {
    /// On the leader: whether it was heard to follow lately, or is this node.
    pub fn is_reachable(&self) -> bool {
        self.heard.is_some_and(|silent| silent < SILENT)
    }
}

/// How the group looks from this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupStatus {
    pub role: Role,
    /// This node's health.
    pub condition: Condition,
    /// What members have last said of themselves. [`GroupStatus::condition_of`] also considers what
    /// this node observes.
    pub reported: BTreeMap<MemberId, Condition>,
    /// The time since this node last had contact with a quorum, as its leader or through its leader.
    pub quorum_silence: Option<Duration>,
    /// That is longer than an election takes, or there was no such contact since the start.
    pub is_cut_off: bool,
    /// Newest term.
    pub term: u64,
    /// Leader, where known. None on a follower that has not heard it for two election time-outs,
    /// and on a leader that no quorum has followed for three.
    pub leader: Option<MemberId>,
    /// Whether a quorum follows that leader, as far as this node hears.
    pub is_followed: bool,
    /// Whether this node may propose now.
    pub leadership: Leadership,
    pub members: Vec<MemberStatus>,
    /// Index of the last entry in the log, durable or not.
    pub appended: Option<u64>,
    /// Index up to which this node's log is durable.
    pub flushed: Option<u64>,
    /// A later membership than any in this node's log does not have this node: it was removed while it
    /// was away. Its state is old, and it must join anew.
    pub removed: bool,
    /// How long ago a leader's message came; `None` if none has since the start, or if this node leads.
    pub led: Option<Duration>,
    /// Index up to which a quorum holds the log, as far as this node knows.
    pub committed: Option<u64>,
    /// Index up to which the [`crate::App`] has applied.
    pub applied: Option<u64>,
    /// Index that the newest snapshot covers.
    pub snapshot: Option<u64>,
    /// A leader's snapshot has come, and the [`crate::App`] has yet to load it. It may first have to
    /// do what it was told before. No entries are applied meanwhile.
    pub snapshot_waits: bool,
    /// Index up to which the log was cut.
    pub purged: Option<u64>,
    /// What is left of the lease; zero without one.
    pub lease_remaining: Duration,
    /// How often this process was kept from running for so long that it may have missed its leader's messages.
    pub starvations: u64,
    /// Bytes of the log's files.
    pub log_bytes: u64,
    /// Bytes proposed here and not yet committed.
    pub backlog_bytes: u64,
    /// Why the log waits before it writes on (the disk is full), while it does.
    pub stalled: Option<String>,
    /// Why the group has stopped for good, once it has.
    pub failed: Option<String>,
    /// See [`crate::Group::is_repairing`].
    pub is_repairing: bool,
    /// Of all groups of this process.
    pub scrub: crate::ScrubStats,
}

impl GroupStatus {
    /// Everyone who votes, data nodes and witnesses.
    pub fn all_voters(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().filter(|m| m.voter)
    }

    /// The data nodes that vote.
    pub fn voters(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members
            .iter()
            .filter(|m| m.voter && m.member.role == Role::Data)
    }

    pub fn witnesses(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members
            .iter()
            .filter(|m| m.member.role == Role::Witness)
    }

    /// How many more voters may fail at once, whichever they are, while the others can still commit and have the data.
    ///
    /// Only voters that could take over now count. Without a leader none does.
    pub fn spare_voters(&self) -> usize {
        let is_well = |member: &&MemberStatus| {
            self.leader.is_some() && self.condition_of(member).can_take_over()
        };
        let majority = self.all_voters().count() / 2 + 1;
        let well = self.all_voters().filter(is_well).count();
        // Witnesses hold no data.
        let with_data = self.voters().filter(is_well).count();
        well.saturating_sub(majority)
            .min(with_data.saturating_sub(1))
    }

    /// On the leader: how many voters follow, itself included. 0 on others.
    pub fn reachable_voters(&self) -> usize {
        match self.leadership {
            Leadership::Leader(_) => self.all_voters().filter(|m| m.is_reachable()).count(),
            Leadership::Follower { .. } => 0,
        }
    }

    /// A member's health as this node sees it. The leader knows at once, others within seconds.
    pub fn condition_of(&self, member: &MemberStatus) -> Condition {
        let (is_up, keeps_up) = match self.leadership {
            Leadership::Leader(_) => (member.is_reachable(), member.keeps_up),
            Leadership::Follower { .. } if self.leader == Some(member.node) => (true, true),
            Leadership::Follower { .. } => {
                let heard = member.greeted.filter(|it| it.silent < UNGREETED);
                (
                    heard.is_some(),
                    heard.is_some_and(|it| it.lacked <= LACKED_MAX),
                )
            }
        };
        let observed = match (is_up, member.voter, keeps_up) {
            (false, ..) => Condition::Down,
            (true, _, false) => Condition::Behind,
            (true, false, true) => Condition::Joining,
            (true, true, true) => Condition::Ready,
        };
        let reported = self.reported.get(&member.node).copied();
        observed.max(reported.unwrap_or_default())
    }

    /// Whether this node has heard a leader lately.
    pub fn is_led(&self) -> bool {
        self.led.is_some_and(|silent| silent < SILENT)
    }

    /// Those that only receive.
    pub fn learners(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().filter(|m| !m.voter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: MemberId = MemberId([1; 20]);

    /// Who has promised less than this node may elect another leader by then.
    #[test]
    fn a_lease_ends_before_the_shortest_promise() {
        let (shard, name) = (ShardId([5; 20]), NodeId([7; 20]));
        let config = GroupConfig::new(shard, name, ME, Role::Data, "/group".into());
        let ms = Duration::from_millis;
        for (promise, lease) in [(None, 340), (Some(200), 170), (Some(5000), 340)] {
            let found = config.lease_under(promise.map(ms));
            let is_right = found.abs_diff(ms(lease)) < ms(1);
            assert!(is_right, "{promise:?}: {found:?}");
        }
    }

    /// Those who stop nodes go by it. Witnesses can elect a leader, and have nothing of the data.
    #[test]
    fn the_last_data_node_is_not_to_spare() {
        use Role::{Data, Witness};
        let spare = |voters: &[(Role, bool, bool)]| {
            let member = |(role, is_heard, keeps_up): &(Role, bool, bool)| MemberStatus {
                node: ME,
                member: Member {
                    role: *role,
                    ..Member::default()
                },
                voter: true,
                matched: None,
                heard: is_heard.then_some(Duration::ZERO),
                keeps_up: *keeps_up,
                greeted: None,
            };
            let id = LeadershipId {
                term: 1,
                first_index: 0,
            };
            let status = GroupStatus {
                leader: Some(ME),
                leadership: Leadership::Leader(id),
                members: voters.iter().map(member).collect(),
                ..GroupStatus::default()
            };
            status.spare_voters()
        };
        let well = |role| (role, true, true);
        assert_eq!(spare(&[Data, Data, Data].map(well)), 1);
        assert_eq!(spare(&[Data; 5].map(well)), 2);
        assert_eq!(spare(&[Data, Data, Witness].map(well)), 1);
        assert_eq!(spare(&[Data, Witness, Witness].map(well)), 0);
        for third in [(Data, false, true), (Data, true, false)] {
            assert_eq!(spare(&[well(Data), well(Data), third]), 0, "{third:?}");
        }
    }
}
