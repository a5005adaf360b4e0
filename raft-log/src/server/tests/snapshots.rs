//! Snapshots that arrive while the node is busy, or that do not match its log.

use super::*;

/// A member with a slow disk must not acknowledge a snapshot until the entries that it covers are
/// durable. Witnesses discard what all data nodes have acknowledged, so a premature acknowledgement
/// could lose the entries in a crash.
#[tokio::test]
async fn snapshot_is_acknowledged_only_once_its_entries_are_durable() {
    let server = RaftServer::new(Arc::new(Nowhere));
    let shard = ShardId([1; 20]);
    let [leader, me] = [2, 3].map(|n| MemberId([n; 20]));
    let name = NodeId([3; 20]);
    let config = GroupConfig::new(shard, name, me, Role::Witness, "/group".into());
    let disk = MemDisk::new();
    let (group, core) = start(config, disk.clone(), &server).await;
    let nodes = BTreeMap::from([leader, me].map(|id| (id, Member::default())));
    let membership = Membership::new(vec![[leader, me].into()], nodes).expect("all have nodes");
    let vote = Vote {
        leader_id: LeaderId {
            term: 1,
            node_id: leader,
        },
        committed: true,
    };
    let committed = |prev, id, payload| AppendEntriesRequest::<Types> {
        vote,
        prev_log_id: prev,
        entries: vec![Entry { id, payload }],
        leader_commit: Some(id),
    };
    let [first, second] = [0, 1].map(|index| log_id(1, leader, index));
    let request = committed(None, first, Payload::Membership(membership));
    let taken = core.raft.append_entries(request).await;
    taken.expect("it follows").expect("it accepts");

    disk.hold_syncs(true);
    let request = committed(Some(first), second, Payload::Blank);
    let follower = core.clone();
    let taken = tokio::task::spawn(async move { follower.raft.append_entries(request).await });
    let has_heard = async {
        while core.metrics().local_committed != Some(second) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let has_heard = tokio::time::timeout(Duration::from_secs(10), has_heard).await;
    has_heard.expect("it knows what is committed");
    let header = wire::SnapshotHeader {
        vote: Some(vote_to_wire(&vote)),
        ..wire::SnapshotHeader::default()
    };
    let meta = SnapshotMeta {
        last_log_id: Some(second),
        ..SnapshotMeta::default()
    };
    let stored = Stored { meta, file: None };
    let mut confirmed = Box::pin(snapshot::install(&core, &header, stored));
    let early = tokio::time::timeout(Duration::from_millis(100), confirmed.as_mut()).await;
    assert!(early.is_err(), "the disk has yet to write the entry");
    disk.hold_syncs(false);
    let confirmed = tokio::time::timeout(Duration::from_secs(10), confirmed).await;
    confirmed.expect("an answer").expect("it has all of it");
    taken
        .await
        .expect("no panic")
        .expect("it follows")
        .expect("it accepts");
    group.stop().await;
    server.stop().await;
}

/// Simulates a power failure after a leader's snapshot was stored but before the log was purged up
/// to it. After the restart, the log must accept entries that follow the snapshot. This must work
/// even if the old log ends with an uncommitted entry of a later term than the snapshot's.
#[tokio::test]
async fn log_that_ends_before_the_snapshot_continues_after_it() {
    let server = RaftServer::new(Arc::new(Nowhere));
    let shard = ShardId([1; 20]);
    let voters = [2, 3, 4, 5].map(|n| MemberId([n; 20]));
    let [former, me, cut_off, leader] = voters;
    let disk = MemDisk::new();
    let begin = async || {
        let name = NodeId([3; 20]);
        let config = GroupConfig::new(shard, name, me, Role::Witness, "/group".into());
        start(config, disk.clone(), &server).await
    };
    let append = async |core: Arc<Core>, prev: Option<LogId>, id: LogId, payload: Payload| {
        let request = AppendEntriesRequest::<Types> {
            vote: Vote {
                leader_id: id.leader_id,
                committed: true,
            },
            prev_log_id: prev,
            entries: vec![Entry { id, payload }],
            leader_commit: None,
        };
        let taken = core.raft.append_entries(request).await;
        assert!(taken.expect("it follows").is_ok());
        assert_eq!(core.log.last(), Some(id));
    };
    let nodes = BTreeMap::from(voters.map(|id| (id, Member::default())));
    let membership = Membership::new(vec![voters.into()], nodes).expect("all have nodes");
    let (first, never_committed) = (log_id(1, former, 0), log_id(5, cut_off, 1));
    let (covered, next) = (log_id(3, former, 4), log_id(6, leader, 5));

    let (group, core) = begin().await;
    let members = Payload::Membership(membership.clone());
    append(core.clone(), None, first, members).await;
    append(core, Some(first), never_committed, Payload::Blank).await;
    group.stop().await;
    let snapshots = Snapshots::open(Arc::new(disk.clone()), "/group".as_ref()).await;
    let snapshots = snapshots.expect("there are none yet");
    let meta = SnapshotMeta {
        last_log_id: Some(covered),
        last_membership: StoredMembership::new(Some(first), membership),
    };
    let adopted = snapshots.adopt(Stored { meta, file: None }).await;
    adopted.expect("it is on the disk");

    let (group, core) = begin().await;
    append(core, Some(covered), next, Payload::Blank).await;
    group.stop().await;
    server.stop().await;
}

/// A gap between snapshot and log must fail startup with an error that tells the operator what to
/// do. It arises when a running node's snapshot is copied first, and its log only after a later
/// compaction.
#[tokio::test]
async fn gap_between_snapshot_and_log_fails_startup() {
    let server = RaftServer::new(Arc::new(Nowhere));
    let (disk, shard) = (MemDisk::new(), ShardId([1; 20]));
    let (name, me) = (NodeId([2; 20]), MemberId([3; 20]));
    let start = async || {
        let config = GroupConfig::new(shard, name, me, Role::Witness, "/group".into());
        Group::start(config, Arc::new(disk.clone()), NoApp, &server).await
    };
    let group = start().await.expect("an empty log");
    let core = server.shared.groups().get(&shard).cloned();
    let mut log = core.expect("it takes part").log.clone();
    log.purge(log_id(1, me, 9)).await.expect("it is cut");
    group.stop().await;
    let refused = start().await.err().expect("there is no snapshot");
    assert!(refused.to_string().contains("Keep all files"), "{refused}");
    server.stop().await;
}

/// A voter must still vote while a snapshot waits for the `App`, which may be loading an earlier
/// one. If the leader dies, the others may need this node's vote.
#[tokio::test]
async fn voter_votes_while_a_snapshot_waits_for_the_app() {
    let server = RaftServer::new(Arc::new(Nowhere));
    let shard = ShardId([1; 20]);
    let voters = [2, 3, 4].map(|n| MemberId([n; 20]));
    let [leader, me, next] = voters;
    let name = NodeId([3; 20]);
    let config = GroupConfig::new(shard, name, me, Role::Witness, "/group".into());
    let (group, core) = start(config, MemDisk::new(), &server).await;
    let nodes = BTreeMap::from(voters.map(|id| (id, Member::default())));
    let membership = Membership::new(vec![voters.into()], nodes).expect("all have nodes");
    let vote = |term, node_id, committed| Vote {
        leader_id: LeaderId { term, node_id },
        committed,
    };
    let [first, covered] = [0, 9].map(|index| log_id(1, leader, index));
    let request = AppendEntriesRequest::<Types> {
        vote: vote(1, leader, true),
        prev_log_id: None,
        entries: vec![Entry {
            id: first,
            payload: Payload::Membership(membership.clone()),
        }],
        leader_commit: None,
    };
    let taken = core.raft.append_entries(request).await;
    taken.expect("it follows").expect("it accepts");

    let (go_on, is_over) = oneshot::channel::<()>();
    let work = core.raft.external_state_machine_request(move |_| {
        Box::pin(async move {
            let _ = is_over.await;
        })
    });
    work.await.expect("it runs");
    let header = wire::SnapshotHeader {
        vote: Some(vote_to_wire(&vote(1, leader, true))),
        ..wire::SnapshotHeader::default()
    };
    let meta = SnapshotMeta {
        last_log_id: Some(covered),
        last_membership: StoredMembership::new(Some(first), membership),
    };
    let stored = Stored { meta, file: None };
    let mut installed = Box::pin(snapshot::install(&core, &header, stored));
    let early = tokio::time::timeout(Duration::from_millis(100), installed.as_mut()).await;
    assert!(early.is_err(), "the App is busy");
    assert!(group.status().snapshot_waits);

    let limit = Duration::from_secs(10);
    let mut request = VoteRequest::new(vote(2, next, false), Some(covered));
    request.leadership_transfer_from = Some(vote(1, leader, true));
    let answer = tokio::time::timeout(limit, core.raft.vote(request)).await;
    let answer = answer.expect("an answer").expect("it runs");
    assert!(answer.vote_granted);
    go_on.send(()).expect("the App waits for that");
    let installed = tokio::time::timeout(limit, installed).await;
    installed.expect("an answer").expect("it runs");
    assert!(!group.status().snapshot_waits);
    group.stop().await;
    server.stop().await;
}

/// A snapshot that waits for the `App`, possibly for minutes, must be discarded if the disk fills
/// up meanwhile. Otherwise openraft would wait for space that the snapshot itself occupies, and
/// neither vote nor accept entries.
#[tokio::test]
async fn waiting_snapshot_is_discarded_if_the_disk_has_filled_up() {
    let server = RaftServer::new(Arc::new(Nowhere));
    let shard = ShardId([1; 20]);
    let [leader, me] = [2, 3].map(|n| MemberId([n; 20]));
    let name = NodeId([3; 20]);
    let config = GroupConfig::new(shard, name, me, Role::Witness, "/group".into());
    let disk = MemDisk::new();
    let (group, core) = start(config, disk.clone(), &server).await;
    let (go_on, is_over) = oneshot::channel::<()>();
    let work = core.raft.external_state_machine_request(move |_| {
        Box::pin(async move {
            let _ = is_over.await;
        })
    });
    work.await.expect("it runs");

    let path = core.snapshots.new_path();
    disk.set_content(&path, vec![0; 9]);
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(1, leader, 9)),
        ..SnapshotMeta::default()
    };
    let stored = core
        .snapshots
        .complete(meta, path.clone(), 0, Default::default())
        .await;
    let stored = stored.expect("it has come");
    let vote = Vote {
        leader_id: LeaderId {
            term: 1,
            node_id: leader,
        },
        committed: true,
    };
    let header = wire::SnapshotHeader {
        vote: Some(vote_to_wire(&vote)),
        ..wire::SnapshotHeader::default()
    };
    let mut installed = Box::pin(snapshot::install(&core, &header, stored));
    let early = tokio::time::timeout(Duration::from_millis(100), installed.as_mut()).await;
    assert!(early.is_err(), "the App is busy");
    disk.set_capacity(Some(0));
    go_on.send(()).expect("the App waits for that");
    let installed = tokio::time::timeout(Duration::from_secs(10), installed).await;
    let refused = installed.expect("an answer").expect_err("there is no room");
    assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
    assert!(!disk.files().contains(&path));
    disk.set_capacity(None);
    group.stop().await;
    server.stop().await;
}

/// A witness must reject a snapshot of entries that it does not know to be committed, because it
/// would compact its log up to that snapshot.
#[tokio::test]
async fn witness_rejects_a_snapshot_of_entries_not_known_to_be_committed() {
    let server = RaftServer::new(Arc::new(Nowhere));
    let shard = ShardId([1; 20]);
    let [me, leader] = [2, 3].map(|n| MemberId([n; 20]));
    let name = NodeId([4; 20]);
    let config = GroupConfig::new(shard, name, me, Role::Witness, "/group".into());
    let (group, core) = start(config, MemDisk::new(), &server).await;
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(1, leader, 9)),
        ..SnapshotMeta::default()
    };
    let kept = core.keep_snapshot(Stored { meta, file: None }).await;
    assert!(kept.is_err());
    assert!(core.snapshots.current().is_none());
    group.stop().await;
    server.stop().await;
}
