//! How a node notices that it, or a candidate, lacks entries.

use super::*;
use crate::Condition;
use openraft::raft::VoteResponse;

const OTHER: MemberId = MemberId([2; 20]);

async fn start_as(role: Role, server: &RaftServer) -> (Group, Arc<Core>) {
    let (shard, name, me) = (ShardId([1; 20]), NodeId([1; 20]), MemberId([1; 20]));
    let mut config = GroupConfig::new(shard, name, me, role, "/group".into());
    // Long intervals, so that a heartbeat stays recent during the test.
    config.heartbeat = Duration::from_secs(60);
    config.election_min = Duration::from_secs(300);
    config.election_max = Duration::from_secs(600);
    start(config, MemDisk::new(), server).await
}

/// Such a candidate cannot be elected until the witness leads and sends it the missing entries.
#[tokio::test]
async fn a_witness_without_a_leader_notices_a_candidate_that_lacks_entries() {
    let id = |term, index| Some(log_id(term, OTHER, index));
    for (role, is_led, notices) in [
        (Role::Witness, false, true),
        (Role::Witness, true, false),
        (Role::Data, false, false),
    ] {
        let server = RaftServer::new(Arc::new(Nowhere));
        let (group, core) = start_as(role, &server).await;
        if is_led {
            core.contact.on_heartbeat_accepted(core.clock.now());
        }
        for (last, is_granted, lags) in [
            (None, false, true),
            (id(2, 4), false, true),
            (id(1, 9), false, true),
            (id(2, 5), false, false),
            (id(3, 1), false, false),
            (id(2, 4), true, false),
        ] {
            let answer = VoteResponse::<Types>::new(core.metrics().vote, id(2, 5), is_granted);
            core.on_vote_answered(OTHER, last, &answer);
            let is_noticed = core.lagging.remove(&OTHER);
            assert_eq!(is_noticed, notices && lags, "{role:?} {is_led} {last:?}");
        }
        group.stop().await;
        server.stop().await;
    }
}

#[tokio::test]
async fn a_data_node_with_an_unloaded_snapshot_reports_that_it_loads() {
    for role in [Role::Data, Role::Witness] {
        let server = RaftServer::new(Arc::new(Nowhere));
        let (group, core) = start_as(role, &server).await;
        assert!(!group.status().snapshot_waits);
        let meta = SnapshotMeta {
            last_log_id: Some(log_id(1, OTHER, 9)),
            ..SnapshotMeta::default()
        };
        let adopted = core.snapshots.adopt(Stored { meta, file: None }).await;
        adopted.expect("it is on the disk");
        let status = group.status();
        assert!(status.snapshot_waits);
        assert_eq!(status.condition == Condition::Loading, role == Role::Data);
        group.stop().await;
        server.stop().await;
    }
}
