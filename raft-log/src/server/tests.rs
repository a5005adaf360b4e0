//! Tests of how a group handles other nodes' requests, including delayed and concurrent ones.

mod lagging;
mod membership;
mod set_aside;
mod snapshots;
mod time;

use super::*;
use crate::app::NoApp;
use crate::disk::MemDisk;
use crate::group::SharedState;
use crate::raft::{
    Entry, LeaderId, LogId, Membership, Payload, SnapshotMeta, StoredMembership, Types, Vote,
    id_bytes, log_id, log_id_to_wire, member_to_wire, vote_to_wire,
};
use crate::snapshots::{Snapshots, Stored};
use crate::types::{GroupConfig, Member, Role};
use bytes::Bytes;
use holdfast_ids::MemberId;
use holdfast_proto::raft as wire;
use holdfast_proto::raft::raft_service_server::RaftService;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use openraft::storage::RaftLogStorage;

/// An unreachable node that is listed as belonging to every shard.
const NEWCOMER: NodeId = NodeId([9; 20]);

struct Nowhere;

impl Links for Nowhere {
    fn places(&self, _node: &NodeId) -> Vec<crate::links::Place> {
        Vec::new()
    }

    fn nodes_of(&self, _shard: &ShardId) -> Vec<NodeId> {
        vec![NEWCOMER]
    }

    fn dial(&self, _place: crate::links::Place) -> crate::links::Dialing {
        Box::pin(async { Err(std::io::ErrorKind::Unsupported.into()) })
    }

    fn credentials(&self) -> crate::links::Credentials {
        crate::links::Credentials::default()
    }

    fn admission(&self, _user: &str, _from: IpAddr) -> crate::links::Admission {
        crate::links::Admission::Open
    }
}

/// Starts a group, and returns it together with its `Core`.
async fn start(config: GroupConfig, disk: MemDisk, server: &RaftServer) -> (Group, Arc<Core>) {
    let shard = config.shard;
    let started = Group::start(config, Arc::new(disk), NoApp, server).await;
    let core = server.shared.groups().get(&shard).cloned();
    (started.expect("it starts"), core.expect("it takes part"))
}

impl Core {
    /// Starts a group that reaches no other node, for the tests of other modules.
    pub(crate) async fn start_isolated(config: GroupConfig) -> (RaftServer, Group, Arc<Core>) {
        let server = RaftServer::new(Arc::new(Nowhere));
        let (group, core) = start(config, MemDisk::new(), &server).await;
        (server, group, core)
    }
}

/// A stopped group must be dropped completely, because deleted files occupy disk space for as long
/// as they are open.
#[tokio::test]
async fn stopped_group_is_dropped() {
    let server = RaftServer::new(Arc::new(Nowhere));
    let shard = ShardId([1; 20]);
    let (name, me) = (NodeId([2; 20]), MemberId([3; 20]));
    let config = GroupConfig::new(shard, name, me, Role::Witness, "/group".into());
    let started = Group::start(config, Arc::new(MemDisk::new()), NoApp, &server).await;
    let group = started.expect("an empty log");
    let core = server.shared.groups().get(&shard).map(Arc::downgrade);
    let core = core.expect("it takes part");
    group.stop().await;
    drop(group);
    let gone = async {
        while core.strong_count() > 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let gone = tokio::time::timeout(Duration::from_secs(10), gone).await;
    gone.expect("all of its tasks end");
    server.stop().await;
}

/// A vote request from a leadership transfer may bypass the lease of the leader that started the
/// transfer, but not that of a later leader. Here the request is delayed until the voter follows a
/// later leader, so it must be refused. This holds even though that leader's term is the one that
/// the request is for.
#[tokio::test]
async fn late_transfer_does_not_release_a_promise_to_a_later_leader() {
    let shard = ShardId([1; 20]);
    let [former, me, later, successor] = [2, 3, 4, 5].map(|n| MemberId([n; 20]));
    let voters = [former, me, later, successor];
    let member = |id: MemberId| Member {
        name: NodeId(id.0),
        role: Role::Data,
        level: 1,
    };
    let nodes: BTreeMap<_, _> = voters.iter().map(|id| (*id, member(*id))).collect();
    let membership = Membership::new(vec![voters.into()], nodes).expect("all have nodes");
    let vote = |term, node_id, committed| Vote {
        leader_id: LeaderId { term, node_id },
        committed,
    };
    let first = log_id(1, former, 0);
    for is_late in [false, true] {
        let server = RaftServer::new(Arc::new(Nowhere));
        let name = NodeId([3; 20]);
        let mut config = GroupConfig::new(shard, name, me, Role::Witness, "/group".into());
        // Long timeouts, so that no promise expires during the test.
        config.election_min = Duration::from_secs(300);
        config.election_max = Duration::from_secs(600);
        let (group, core) = start(config, MemDisk::new(), &server).await;
        let of_former = AppendEntriesRequest::<Types> {
            vote: vote(1, former, true),
            prev_log_id: None,
            entries: vec![Entry {
                id: first,
                payload: Payload::Membership(membership.clone()),
            }],
            leader_commit: None,
        };
        let of_later = AppendEntriesRequest::<Types> {
            vote: vote(2, later, true),
            prev_log_id: Some(first),
            entries: Vec::new(),
            leader_commit: None,
        };
        let heard = if is_late { 2 } else { 1 };
        for request in [of_former, of_later].into_iter().take(heard) {
            let taken = core.raft.append_entries(request).await;
            taken.expect("it follows").expect("it accepts");
        }
        let has_entry = async {
            while core.membership().get_node(&me).is_none() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let has_entry = tokio::time::timeout(Duration::from_secs(10), has_entry).await;
        has_entry.expect("it knows the members");
        voters.into_iter().for_each(|voter| core.note_met(voter));

        let request = wire::VoteRequest {
            route: Some(wire::Route {
                group: Bytes::copy_from_slice(&shard.0),
                from: id_bytes(&successor),
                to: id_bytes(&me),
                incarnation: 1,
                nonce: 1,
            }),
            vote: Some(vote_to_wire(&vote(2, successor, false))),
            last: Some(log_id_to_wire(&first)),
            leadership_transfer: true,
            membership: None,
        };
        let request = || {
            let mut request = tonic::Request::new(request.clone());
            request.extensions_mut().insert(shard);
            request
        };
        let shared = server.shared.clone();
        let service = Service { shared };
        let would_vote = service.pre_vote(request()).await.is_ok();
        assert_eq!(would_vote, !is_late);
        let answer = service.vote(request()).await;
        let is_granted = answer.is_ok_and(|reply| reply.into_inner().granted);
        assert_eq!(is_granted, !is_late);
        group.stop().await;
        server.stop().await;
    }
}

/// Checks that a voter honors its lease promise across a restart. Otherwise there could be two
/// leaders: the old one with a valid lease, and its successor.
#[tokio::test]
async fn votes_honor_promises_across_restarts() {
    let shard = ShardId([1; 20]);
    let [leader, me, other] = [2, 3, 4].map(|n| MemberId([n; 20]));
    let voters = [leader, me, other];
    let member = |id: MemberId| Member {
        name: NodeId(id.0),
        role: Role::Data,
        level: 1,
    };
    let nodes: BTreeMap<_, _> = voters.iter().map(|id| (*id, member(*id))).collect();
    let membership = Membership::new(vec![voters.into()], nodes).expect("all have nodes");
    let disk = MemDisk::new();
    for is_back in [false, true] {
        let server = RaftServer::new(Arc::new(Nowhere));
        let name = NodeId([3; 20]);
        let mut config = GroupConfig::new(shard, name, me, Role::Witness, "/group".into());
        // Long timeouts, so that no promise expires during the test.
        config.election_min = Duration::from_secs(300);
        config.election_max = Duration::from_secs(600);
        let (group, core) = start(config, disk.clone(), &server).await;
        // Whether the node may vote in a normal election, and in a leadership transfer.
        let votes = || [false, true].map(|transfer| core.may_vote(transfer).is_ok());
        if !is_back {
            assert_eq!(votes(), [false; 2], "it knows no member");
            let request = AppendEntriesRequest::<Types> {
                vote: Vote {
                    leader_id: LeaderId {
                        term: 1,
                        node_id: leader,
                    },
                    committed: true,
                },
                prev_log_id: None,
                entries: vec![Entry {
                    id: log_id(1, leader, 0),
                    payload: Payload::Membership(membership.clone()),
                }],
                leader_commit: None,
            };
            let taken = core.raft.append_entries(request).await;
            taken.expect("it follows").expect("it accepts");
        }
        let has_entry = async {
            while core.membership().get_node(&me).is_none() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let has_entry = tokio::time::timeout(Duration::from_secs(10), has_entry).await;
        has_entry.expect("it knows the members");
        assert_eq!(votes(), [false; 2], "no member knows of this start");
        voters.into_iter().for_each(|voter| core.note_met(voter));
        assert_eq!(
            votes(),
            [!is_back, true],
            "what was promised before binds it"
        );
        if !is_back {
            core.candidacy.set_starved(true);
            assert_eq!(votes(), [false, true], "it may have missed its leader");
            core.candidacy.set_starved(false);
            core.leases.followed.grant(1, core.clock.now());
            assert_eq!(votes(), [false, true], "it leads itself");
            core.leases.followed.revoke();
            assert_eq!(votes(), [true; 2]);
        }
        core.removed.set(true);
        assert_eq!(votes(), [false; 2], "it is no member any more");
        group.stop().await;
        server.stop().await;
    }
}

/// Checks that messages are bound to their shard and sender. Otherwise one shard's secret would
/// grant access to other shards, and a member could impersonate any other.
#[tokio::test]
async fn messages_are_bound_to_their_shard_and_sender() {
    let [shard, another] = [1, 2].map(|n| ShardId([n; 20]));
    let [me, from] = [3, 4].map(|n| MemberId([n; 20]));
    let server = RaftServer::new(Arc::new(Nowhere));
    let name = NodeId([3; 20]);
    let config = GroupConfig::new(shard, name, me, Role::Witness, "/group".into());
    let (group, core) = start(config, MemDisk::new(), &server).await;
    let shared = server.shared.clone();
    let service = Service { shared };
    for (proven, named, to, refusal) in [
        (Some(shard), shard, me, None),
        (None, shard, me, Some(tonic::Code::PermissionDenied)),
        (
            Some(another),
            shard,
            me,
            Some(tonic::Code::PermissionDenied),
        ),
        (Some(another), another, me, Some(tonic::Code::NotFound)),
        (Some(shard), shard, from, Some(tonic::Code::NotFound)),
    ] {
        let route = wire::Route {
            group: Bytes::copy_from_slice(&named.0),
            from: id_bytes(&from),
            to: id_bytes(&to),
            incarnation: 1,
            nonce: 1,
        };
        let refused = service.addressed(proven, &route).err();
        let what = format!("{proven:?} {named} {to}");
        assert_eq!(refused.map(|status| status.code()), refusal, "{what}");
    }
    let vote = |term, node_id| Vote {
        leader_id: LeaderId { term, node_id },
        committed: true,
    };
    let is_believed = |vote| sender::check_vote(&core, from, &vote).is_ok();
    assert!(is_believed(vote(1, from)) && !is_believed(vote(1, me)));
    // The maximal term would make further elections impossible.
    assert!(is_believed(vote(1 << 20, from)) && !is_believed(vote(u64::MAX, from)));
    group.stop().await;
    server.stop().await;
}

/// A voter must acknowledge a new leader only after persisting its vote for it. Here that write is
/// delayed, because openraft is storing a snapshot. If the voter acknowledged first and then
/// crashed, it would remember only the previous leader. A late leadership transfer from that leader
/// could then get its vote during the new leader's lease.
#[tokio::test]
async fn voter_acknowledges_a_leader_only_after_persisting_its_vote() {
    let server = RaftServer::new(Arc::new(Nowhere));
    let shard = ShardId([1; 20]);
    let voters = [2, 3, 4].map(|n| MemberId([n; 20]));
    let [former, me, later] = voters;
    let name = NodeId([3; 20]);
    let config = GroupConfig::new(shard, name, me, Role::Witness, "/group".into());
    let disk = MemDisk::new();
    let (group, core) = start(config, disk.clone(), &server).await;
    let nodes = BTreeMap::from(voters.map(|id| (id, Member::default())));
    let membership = Membership::new(vec![voters.into()], nodes).expect("all have nodes");
    let vote = |term, node_id| Vote {
        leader_id: LeaderId { term, node_id },
        committed: true,
    };
    let first = log_id(1, former, 0);
    let request = AppendEntriesRequest::<Types> {
        vote: vote(1, former),
        prev_log_id: None,
        entries: vec![Entry {
            id: first,
            payload: Payload::Membership(membership.clone()),
        }],
        leader_commit: None,
    };
    let taken = core.raft.append_entries(request).await;
    taken.expect("it follows").expect("it accepts");
    let limit = Duration::from_secs(10);
    let has_entry = async {
        while !core.votes() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let has_entry = tokio::time::timeout(limit, has_entry).await;
    has_entry.expect("it knows the members");
    voters.into_iter().for_each(|voter| core.note_met(voter));
    let heartbeat = wire::AppendRequest {
        route: Some(wire::Route {
            group: Bytes::copy_from_slice(&shard.0),
            from: id_bytes(&later),
            to: id_bytes(&me),
            incarnation: 1,
            nonce: 1,
        }),
        vote: Some(vote_to_wire(&vote(2, later))),
        ..wire::AppendRequest::default()
    };
    let shared = server.shared.clone();
    let service = Service { shared };
    let known = service.member(Some(shard), heartbeat.route.as_ref()).await;
    assert!(known.is_ok());

    disk.hold_syncs(true);
    let header = wire::SnapshotHeader {
        vote: Some(vote_to_wire(&vote(1, former))),
        ..wire::SnapshotHeader::default()
    };
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(1, former, 9)),
        last_membership: StoredMembership::new(Some(first), membership),
    };
    let stored = Stored { meta, file: None };
    let mut stored = Box::pin(snapshot::install(&core, &header, stored));
    let soon = Duration::from_millis(100);
    let early = tokio::time::timeout(soon, stored.as_mut()).await;
    assert!(early.is_err(), "the disk has yet to write it");
    let mut followed = Box::pin(service.take_append(Some(shard), heartbeat));
    let early = tokio::time::timeout(soon, followed.as_mut()).await;
    assert!(early.is_err(), "the disk knows the leader before only");
    disk.hold_syncs(false);
    let followed = tokio::time::timeout(limit, followed).await;
    let reply = followed.expect("an answer").expect("it follows").result;
    let is_followed = matches!(reply, Some(wire::append_reply::Result::Matched(_)));
    assert!(is_followed, "{reply:?}");
    assert_eq!(core.log.leader(), Some(vote(2, later).leader_id));
    let stored = tokio::time::timeout(limit, stored).await;
    stored.expect("an answer").expect("it is there");
    group.stop().await;
    server.stop().await;
}

/// A voter must grant its vote even if the `App` applies many commits while the vote is being
/// written. openraft's core receives a notification for each applied commit, but reads none until
/// the vote is durable.
#[tokio::test]
async fn a_vote_is_given_although_many_commits_are_applied_meanwhile() {
    /// More than the default capacity of openraft's notification channel.
    const COMMITS: u64 = 66_000;
    const AT_ONCE: u64 = 25;

    let server = RaftServer::new(Arc::new(Nowhere));
    let shard = ShardId([1; 20]);
    let voters = [2, 3, 4].map(|n| MemberId([n; 20]));
    let [leader, me, next] = voters;
    let name = NodeId([3; 20]);
    let mut config = GroupConfig::new(shard, name, me, Role::Witness, "/group".into());
    config.cache_bytes = 64 << 20;
    let disk = MemDisk::new();
    let (group, core) = start(config, disk.clone(), &server).await;
    let nodes = BTreeMap::from(voters.map(|id| (id, Member::default())));
    let membership = Membership::new(vec![voters.into()], nodes).expect("all have nodes");
    let entry = |index| Entry {
        id: log_id(1, leader, index),
        payload: match index {
            0 => Payload::Membership(membership.clone()),
            _ => Payload::Blank,
        },
    };
    let last = log_id(1, leader, COMMITS - 1);
    let append = |prev_log_id, entries, leader_commit| {
        core.raft.append_entries(AppendEntriesRequest::<Types> {
            vote: Vote {
                leader_id: last.leader_id,
                committed: true,
            },
            prev_log_id,
            entries,
            leader_commit,
        })
    };
    let taken = append(None, (0..COMMITS).map(entry).collect(), None).await;
    taken.expect("it follows").expect("it accepts");

    let (begin, has_begun) = oneshot::channel();
    let (go_on, is_over) = oneshot::channel::<()>();
    let work = core.raft.external_state_machine_request(move |_| {
        Box::pin(async move {
            let _ = begin.send(());
            let _ = is_over.await;
        })
    });
    work.await.expect("it runs");
    has_begun.await.expect("the App is busy");
    for first in (0..COMMITS).step_by(AT_ONCE as usize) {
        let told = (first..first + AT_ONCE).map(|index| {
            let committed = log_id(1, leader, index);
            append(Some(last), Vec::new(), Some(committed))
        });
        let told = futures_util::future::join_all(told).await;
        assert!(told.iter().all(Result::is_ok));
    }

    disk.hold_syncs(true);
    let vote = Vote {
        leader_id: LeaderId {
            term: 2,
            node_id: next,
        },
        committed: false,
    };
    let mut request = VoteRequest::new(vote, Some(last));
    request.leadership_transfer_from = Some(Vote::new_committed(1, leader));
    let mut voted = Box::pin(core.raft.vote(request));
    let early = tokio::time::timeout(Duration::from_millis(100), voted.as_mut()).await;
    assert!(early.is_err(), "the disk has yet to write it");
    go_on.send(()).expect("the App waits for that");
    let limit = Duration::from_secs(60);
    let mut applied = core.applied.index.subscribe();
    let all = applied.wait_for(|applied| *applied == Some(last.index));
    let all = tokio::time::timeout(limit, all).await;
    assert!(matches!(all, Ok(Ok(_))), "nothing keeps the App");
    disk.hold_syncs(false);
    let answer = tokio::time::timeout(limit, voted).await;
    let answer = answer.expect("an answer").expect("it runs");
    assert!(answer.vote_granted);
    group.stop().await;
    server.stop().await;
}

/// A witness must not conclude from an outdated greeting that the target of a leadership transfer
/// lacks entries. The target sent the greeting before it received the latest membership, but the
/// transfer shows that it has caught up since.
#[tokio::test]
async fn witness_does_not_treat_a_caught_up_successor_as_lagging() {
    let server = RaftServer::new(Arc::new(Nowhere));
    let shard = ShardId([1; 20]);
    let [leader, me, successor] = [2, 3, 4].map(|n| MemberId([n; 20]));
    let name = NodeId([3; 20]);
    let config = GroupConfig::new(shard, name, me, Role::Witness, "/group".into());
    let (group, core) = start(config, MemDisk::new(), &server).await;
    let voters = [leader, me, successor];
    let nodes = BTreeMap::from(voters.map(|id| (id, Member::default())));
    let membership = Membership::new(vec![voters.into()], nodes).expect("all have nodes");
    let first = log_id(1, leader, 0);
    let leader_id = first.leader_id;
    let request = AppendEntriesRequest::<Types> {
        vote: Vote {
            leader_id,
            committed: true,
        },
        prev_log_id: None,
        entries: vec![Entry {
            id: first,
            payload: Payload::Membership(membership),
        }],
        leader_commit: None,
    };
    let taken = core.raft.append_entries(request).await;
    taken.expect("it follows").expect("it accepts");
    let has_entry = async {
        while core.membership().get_node(&me).is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let has_entry = tokio::time::timeout(Duration::from_secs(10), has_entry).await;
    has_entry.expect("it knows the members");

    let is_behind = || {
        core.on_greeted(successor, None, None, false);
        core.lagging.remove(&successor)
    };
    assert!(is_behind());
    core.on_transfer(successor, Some(first));
    assert!(!is_behind());
    group.stop().await;
    server.stop().await;
}

/// A witness that is leader must refuse to add nodes to the shard. It does not know the log's
/// current format level, so it cannot check that the joining node supports it.
#[tokio::test]
async fn leading_witness_admits_no_node() {
    let server = RaftServer::new(Arc::new(Nowhere));
    let shard = ShardId([1; 20]);
    let [me, other] = [2, 3].map(|n| MemberId([n; 20]));
    let name = NodeId([4; 20]);
    let config = GroupConfig::new(shard, name, me, Role::Witness, "/group".into());
    let (group, core) = start(config, MemDisk::new(), &server).await;
    let members = BTreeMap::from([(me, core.self_member())]);
    let begun = core.raft.initialize(members).await;
    begun.expect("an empty log");
    core.raft.trigger().elect(false).await.expect("it runs");
    let refused = async {
        loop {
            match core.step_add(other, Member::default(), false).await {
                Err(ChangeError::Busy(why)) if why.contains("witness") => return,
                // Retry until this node has been elected.
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
                Ok(_) => panic!("it is taken in"),
            }
        }
    };
    let refused = tokio::time::timeout(Duration::from_secs(10), refused).await;
    refused.expect("it leads");
    group.stop().await;
    server.stop().await;
}

/// The server must close old connections of a leader that keeps reconnecting, because abandoned
/// connections would otherwise stay open.
#[tokio::test]
async fn reconnecting_leader_leaves_a_bounded_number_of_connections() {
    use tokio::io::AsyncReadExt;

    let server = RaftServer::new(Arc::new(Nowhere));
    let mut ends = Vec::new();
    let mut connect = |shard, kind| {
        let (here, there) = tokio::io::duplex(64);
        let there = Transport::Other(Box::new(there));
        server.shared.clone().take(there, kind, Some(shard));
        ends.push(here);
    };
    let shards = [1, 2].map(|n| ShardId([n; 20]));
    connect(shards[0], ConnectionKind::Heartbeats);
    connect(shards[1], ConnectionKind::Entries);
    for _ in 0..CONNECTIONS_MAX + 2 {
        connect(shards[0], ConnectionKind::Entries);
    }
    let mut closed = Vec::new();
    for (at, end) in ends.iter_mut().enumerate() {
        let read = tokio::time::timeout(Duration::from_millis(20), end.read_u8());
        if read.await.is_ok() {
            closed.push(at);
        }
    }
    assert_eq!(closed, [2, 3]);
    server.stop().await;
}

/// The log's format level must be one that all members support, because a member stops at the first
/// entry that it cannot read.
#[tokio::test]
async fn format_level_is_supported_by_all_members() {
    let server = RaftServer::new(Arc::new(Nowhere));
    let shard = ShardId([1; 20]);
    let [me, other] = [2, 3].map(|n| MemberId([n; 20]));
    let mut config = GroupConfig::new(shard, NodeId([4; 20]), me, Role::Data, "/group".into());
    config.level = 5;
    let (group, core) = start(config, MemDisk::new(), &server).await;
    group.initialize().await.expect("a new shard");
    let limit = Duration::from_secs(10);
    let until_level = async |level: u32| {
        while group.level(2, 7) != level {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let reached = tokio::time::timeout(limit, until_level(5)).await;
    reached.expect("it is the only member");

    let member = |level| Member {
        name: NodeId([5; 20]),
        role: Role::Data,
        level,
    };
    let refused = async {
        loop {
            match core.step_add(other, member(4), false).await {
                Err(ChangeError::Refused(why)) => return why,
                // Retry until this node has been elected.
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
                Ok(_) => panic!("it is taken in"),
            }
        }
    };
    let refused = tokio::time::timeout(limit, refused).await;
    let why = refused.expect("it leads");
    assert!(why.contains("format level 5"), "{why}");

    assert_eq!(group.level(2, 3), 3, "this node writes no other one");
    let taken = core.step_add(other, member(4), false).await;
    taken.expect("it reads all that is written");
    let reached = tokio::time::timeout(limit, until_level(4)).await;
    reached.expect("there is another member");
    assert_eq!(group.level(6, 7), 6, "no form is given up");
    group.stop().await;
    server.stop().await;
}

/// Checks that reading from a purged index fails. Otherwise a reader that rebuilds its state would
/// silently miss the purged entries.
#[tokio::test]
async fn reading_from_a_purged_index_fails() {
    let server = RaftServer::new(Arc::new(Nowhere));
    let (name, me) = (NodeId([2; 20]), MemberId([3; 20]));
    let shard = ShardId([1; 20]);
    let config = GroupConfig::new(shard, name, me, Role::Witness, "/group".into());
    let (group, core) = start(config, MemDisk::new(), &server).await;
    let mut log = core.log.clone();
    log.purge(log_id(1, me, 9)).await.expect("it is cut");
    for (from, is_there) in [(0, false), (9, false), (10, true)] {
        let read = group.read_committed(from, 12, u64::MAX).await;
        assert_eq!(read.is_ok(), is_there, "from {from}");
    }
    group.stop().await;
    server.stop().await;
}
