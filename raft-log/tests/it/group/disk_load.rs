//! Tests of when snapshots are written and sent.

use std::time::{Duration, Instant};

use holdfast_raft_log::Role;
use holdfast_raft_log::disk::MemDisk;

use super::snapshots::until_recognised;
use crate::common::cluster::*;
use crate::common::*;

const DATA_BYTES: usize = 1 << 20;

fn covered(node: &Node) -> Option<u64> {
    node.group.latest_snapshot().map(|it| it.last.index)
}

async fn take_snapshot(node: &Node) {
    let applied = node.group.status().applied;
    node.group.request_snapshot_covering(applied.unwrap());
    until("a snapshot", LONG, || covered(node) >= applied).await;
}

/// Lets several compaction checks run.
async fn pause() {
    tokio::time::sleep(Duration::from_secs(1)).await;
}

/// Returns a leader with a snapshot of `DATA_BYTES`, its witness, and the witness's disk. Both have
/// ample space, and the replica is down.
async fn without_replica(cluster: &Cluster) -> (Node, Node, MemDisk) {
    let disk = MemDisk::new();
    for disk in [&disk, &cluster.disk] {
        disk.set_capacity(Some(1 << 40));
    }
    let a = cluster.one().await;
    let b = cluster.join(1, Role::Data).await;
    let witness = cluster
        .start_on(&disk, 2, Role::Witness, id(2))
        .await
        .unwrap();
    witness.group.join(&[name(0)]).await.unwrap();
    until_recognised(&a, 2).await;
    a.write_many(1, DATA_BYTES).await;
    let applied = a.group.status().applied;
    until("the witness compacts", LONG, || {
        witness.group.status().purged >= applied
    })
    .await;
    take_snapshot(&a).await;
    b.stop().await;
    (a, witness, disk)
}

fn small_segments() -> Cluster {
    Cluster::new(|config| {
        steady(config);
        config.segment_bytes = 16 << 10;
    })
}

#[test]
fn a_witness_with_space_gets_only_a_snapshot_that_is_smaller_than_its_log() {
    run(async {
        let cluster = small_segments();
        let (a, witness, _) = without_replica(&cluster).await;
        a.write_many(1, DATA_BYTES / 4).await;
        take_snapshot(&a).await;
        pause().await;
        assert_eq!(covered(&witness), None);
        a.list.lock().unwrap().items.clear();
        assert!(a.write("little").await);
        take_snapshot(&a).await;
        until("the witness has it", LONG, || covered(&witness).is_some()).await;
    });
}

#[test]
fn a_snapshot_waits_for_half_its_size_of_log_unless_the_witness_cannot() {
    run(async {
        let cluster = small_segments();
        let (a, witness, witness_disk) = without_replica(&cluster).await;
        a.group.set_log_bytes_max(64 << 10);
        let first = covered(&a);
        a.write_many(1, DATA_BYTES / 3).await;
        pause().await;
        assert_eq!(covered(&a), first);
        a.write_many(1, DATA_BYTES / 5).await;
        until("a regular snapshot", LONG, || covered(&a) > first).await;

        let second = covered(&a);
        witness_disk.set_capacity(Some(DATA_BYTES as u64 * 29 / 10));
        a.write_many(1, DATA_BYTES / 4).await;
        until("an early snapshot", LONG, || covered(&a) > second).await;
        until("the witness has one", LONG, || covered(&witness).is_some()).await;
    });
}

/// Returns a leader whose snapshot waits for that of the replica, the replica, and their witness.
async fn with_waiting_snapshot(cluster: &Cluster) -> [Node; 3] {
    let [a, b, witness] = cluster.three(Role::Witness).await;
    until_recognised(&a, 1).await;
    b.list.lock().unwrap().is_saving = true;
    b.group.request_snapshot();
    until("b writes its snapshot", LONG, || {
        cluster
            .disk
            .files()
            .iter()
            .any(|it| it.starts_with("/node1/snapshots"))
    })
    .await;
    let began = Instant::now();
    a.group.request_snapshot_covering(1);
    pause().await;
    // If this process was stopped meanwhile, the question may have timed out.
    assert!(covered(&a).is_none() || began.elapsed() > Duration::from_millis(1100));
    [a, b, witness]
}

#[test]
fn a_requested_snapshot_follows_that_of_another_node() {
    run(async {
        let cluster = small_segments();
        let [a, b, _witness] = with_waiting_snapshot(&cluster).await;
        b.list.lock().unwrap().is_saving = false;
        until("a has its turn", LONG, || covered(&a).is_some()).await;
    });
}

#[test]
fn a_snapshot_waits_for_that_of_another_node_until_the_log_grows() {
    run(async {
        let cluster = small_segments();
        let [a, _b, _witness] = with_waiting_snapshot(&cluster).await;
        // The log may grow by at most twice its target size.
        a.group.set_log_bytes_max(DATA_BYTES as u64 / 2);
        a.write_many(1, DATA_BYTES).await;
        until("a stops waiting", LONG, || covered(&a).is_some()).await;
    });
}

#[test]
fn a_witness_gets_a_snapshot_if_it_may_lack_the_space_for_the_next_one() {
    run(async {
        let cluster = small_segments();
        let (a, witness, witness_disk) = without_replica(&cluster).await;
        a.group.set_log_bytes_max(2 * DATA_BYTES as u64);
        witness_disk.set_capacity(Some(4 * DATA_BYTES as u64));
        assert!(a.write("little").await);
        take_snapshot(&a).await;
        until("the witness has it", LONG, || covered(&witness).is_some()).await;
    });
}

#[test]
fn shards_that_lack_a_replica_share_the_space_of_their_witness() {
    run(async {
        let cluster = small_segments();
        let (a, witness, witness_disk) = without_replica(&cluster).await;
        let other = cluster.other_shard();
        let (c, d) = (
            other.start(3, Role::Data).await,
            other.start(4, Role::Data).await,
        );
        c.begin_shard().await;
        let (shared, _) = other
            .start_group(&witness.server, &witness_disk, 2, Role::Witness, id(5))
            .await
            .unwrap();
        for group in [&d.group, &shared] {
            group.join(&[name(3)]).await.unwrap();
        }
        c.write_many(1, DATA_BYTES).await;
        let applied = c.group.status().applied;
        until("the witness compacts", LONG, || {
            shared.status().purged >= applied
        })
        .await;
        take_snapshot(&c).await;
        d.stop().await;

        // Alone, either shard could log twice as much before it needs to send a snapshot.
        witness_disk.set_capacity(Some(5 * DATA_BYTES as u64));
        c.write_many(1, DATA_BYTES / 8).await;
        a.write_many(1, DATA_BYTES / 3).await;
        // A leader asks its witness only when it logs something.
        for _ in 0..8 {
            pause().await;
            for leader in [&c, &a] {
                leader.write_many(1, DATA_BYTES / 200).await;
            }
            if covered(&witness).is_some() {
                break;
            }
        }
        until("the witness has one", LONG, || covered(&witness).is_some()).await;
    });
}

/// Returns a leader, a replica that it cannot reach yet, and their witness. The replica has missed
/// `missed` quarters of `DATA_BYTES`. It has begun to replace its snapshot of `DATA_BYTES`, is blocked
/// by `is_saving`, and has `free` bytes of space.
async fn with_stale_replica(cluster: &Cluster, missed: u32, free: usize) -> [Node; 3] {
    let disk = MemDisk::new();
    let a = cluster.one().await;
    let b = cluster.start_on(&disk, 1, Role::Data, id(1)).await.unwrap();
    b.group.join(&[name(0)]).await.unwrap();
    let witness = cluster.join(2, Role::Witness).await;
    until_recognised(&a, 2).await;
    a.write_many(1, DATA_BYTES).await;
    until("b follows", LONG, || b.applied_end() == a.applied_end()).await;
    take_snapshot(&b).await;
    cluster.cut(1);
    b.stop().await;
    a.write_many(missed, DATA_BYTES / 4).await;

    let b = cluster.start_on(&disk, 1, Role::Data, id(1)).await.unwrap();
    until("b has loaded", LONG, || b.items().len() == 1).await;
    b.list.lock().unwrap().is_saving = true;
    b.group.request_snapshot_rewrite();
    until("b writes a snapshot", LONG, || {
        let files = disk.files();
        let extensions = files.iter().filter_map(|it| it.extension());
        extensions.filter(|it| *it == "snapshot").count() == 2
    })
    .await;
    let contents = disk.files().into_iter().filter_map(|it| disk.content(&it));
    let used: usize = contents.map(|it| it.len()).sum();
    disk.set_capacity(Some((used + free) as u64));
    [a, b, witness]
}

/// Connects the stale replica, and gives the leader time to send it too much.
async fn reconnect(cluster: &Cluster, b: &Node) {
    cluster.heal(1);
    until("b hears the leader", LONG, || b.group.status().is_followed).await;
    pause().await;
}

#[test]
fn catching_up_from_the_log_leaves_room_for_a_snapshot() {
    run(async {
        let cluster = small_segments();
        let [a, b, _witness] = with_stale_replica(&cluster, 20, 4 * DATA_BYTES).await;
        b.group.set_log_bytes_max(64 << 10);
        b.list.lock().unwrap().is_discarding = true;
        reconnect(&cluster, &b).await;
        assert!(b.group.status().stalled.is_none());
        b.list.lock().unwrap().is_saving = false;
        until("b catches up", LONG, || b.applied_end() == a.applied_end()).await;
        take_snapshot(&b).await;
    });
}

/// The witness cannot commit an entry of its own term until the replica has caught up.
#[test]
fn catching_up_from_a_witness_leaves_room_for_a_snapshot() {
    run(async {
        let cluster = Cluster::new(|config| {
            config.election_max = Duration::from_secs(2);
            config.segment_bytes = 16 << 10;
        });
        let [a, b, _witness] = with_stale_replica(&cluster, 20, 4 * DATA_BYTES).await;
        b.group.set_log_bytes_max(64 << 10);
        b.list.lock().unwrap().is_discarding = true;
        let stale = b.applied_end();
        a.stop().await;
        cluster.heal(1);
        until("b applies entries", LONG, || b.applied_end() > stale).await;
        pause().await;
        assert!(b.group.status().stalled.is_none());
        b.list.lock().unwrap().is_saving = false;
        until("b leads", LONG, || b.leadership().is_some()).await;
        take_snapshot(&b).await;
    });
}

#[test]
fn a_log_within_the_required_size_does_not_wait_for_a_snapshot() {
    run(async {
        let cluster = small_segments();
        let [a, b, _witness] = with_stale_replica(&cluster, 14, 6 * DATA_BYTES).await;
        b.group.set_log_bytes_max(DATA_BYTES as u64);
        cluster.heal(1);
        // This is less than the deadline of such a wait.
        let limit = Duration::from_secs(29);
        until("b catches up", limit, || b.applied_end() == a.applied_end()).await;
    });
}

#[test]
fn logs_stay_short_while_a_member_runs_an_earlier_release() {
    check_logs_stay_short::<1, 2>();
}

#[test]
fn logs_stay_short_while_a_member_can_be_rolled_back() {
    check_logs_stay_short::<2, 1>();
}

fn check_logs_stay_short<const REPLICA_LEVEL: u32, const FINALIZED_LEVEL: u32>() {
    run(async {
        let cluster = Cluster::new(|config| {
            steady(config);
            config.segment_bytes = 16 << 10;
            config.level = if config.me == id(1) { REPLICA_LEVEL } else { 2 };
        });
        let (a, witness, _) = without_replica(&cluster).await;
        assert_eq!(a.group.level(1, FINALIZED_LEVEL), 1);
        let first = covered(&a);
        a.group.set_log_bytes_max(64 << 10);
        a.write_many(1, DATA_BYTES / 3).await;
        until("the witness has one", LONG, || covered(&witness) > first).await;
    });
}

#[test]
fn a_node_with_room_for_one_snapshot_finishes_its_own_before_it_receives_one() {
    run(async {
        let cluster = small_segments();
        let [a, b, _witness] = with_stale_replica(&cluster, 2, 2 * DATA_BYTES).await;
        let own = covered(&b);
        a.group.set_log_bytes_max(64 << 10);
        until("a compacts", LONG, || a.group.status().purged > own).await;
        reconnect(&cluster, &b).await;
        assert_eq!(covered(&b), own);
        b.list.lock().unwrap().is_saving = false;
        until("b catches up", LONG, || b.items().len() == 3).await;
    });
}

/// More than a connection buffers.
const LARGE_BYTES: usize = 8 << 20;
const TARGET_BYTES: usize = LARGE_BYTES / 8;

fn quarter_segments() -> Cluster {
    Cluster::new(|config| {
        steady(config);
        config.segment_bytes = TARGET_BYTES as u64 / 4;
    })
}

/// Returns a leader whose data stays at `LARGE_BYTES`, on a disk of the required size.
async fn with_required_space(cluster: &Cluster) -> Node {
    let a = cluster.one().await;
    a.write_many(16, LARGE_BYTES / 16).await;
    take_snapshot(&a).await;
    a.list.lock().unwrap().is_discarding = true;
    a.group.set_log_bytes_max(TARGET_BYTES as u64);
    until("a compacts", LONG, || {
        a.group.status().log_bytes < 2 * TARGET_BYTES as u64
    })
    .await;
    cluster
        .disk
        .set_capacity(Some((2 * LARGE_BYTES + 6 * TARGET_BYTES) as u64));
    a
}

/// Logs `targets` times the target size, and checks that the disk never fills up.
async fn overwrite(a: &Node, targets: usize) {
    for _ in 0..targets * 16 {
        let (end, entry) = (a.applied_end(), vec![b'p'; TARGET_BYTES / 16]);
        a.group
            .propose(a.leadership().unwrap(), entry.into())
            .unwrap();
        until("it is applied", LONG, || {
            assert_eq!(a.group.status().stalled, None);
            assert_eq!(a.group.snapshot_failures(), 0);
            a.applied_end() > end
        })
        .await;
    }
}

#[test]
fn pressure_makes_writes_wait_for_a_snapshot() {
    run(async {
        let cluster = quarter_segments();
        let a = with_required_space(&cluster).await;
        a.list.lock().unwrap().is_saving = true;
        let finish = async {
            pause().await;
            a.list.lock().unwrap().is_saving = false;
        };
        tokio::join!(overwrite(&a, 16), finish);
    });
}

#[test]
fn pressure_makes_writes_wait_for_a_transfer_to_a_witness() {
    run(async {
        let cluster = small_segments();
        let (a, witness, witness_disk) = without_replica(&cluster).await;
        a.list.lock().unwrap().is_discarding = true;
        a.group.set_log_bytes_max(DATA_BYTES as u64 / 8);
        witness_disk.set_capacity(Some(DATA_BYTES as u64 * 5 / 2));
        // The log's existing connection is not throttled.
        let _relay = cluster.relay(2, 4 * DATA_BYTES).await;
        for _ in 0..3 * 128 {
            let (end, entry) = (a.applied_end(), vec![b'p'; DATA_BYTES / 128]);
            a.group
                .propose(a.leadership().unwrap(), entry.into())
                .unwrap();
            until("it is applied", LONG, || {
                assert_eq!(witness.group.status().stalled, None);
                a.applied_end() > end
            })
            .await;
        }
    });
}

#[test]
fn writes_do_not_wait_for_room_on_a_lost_witness() {
    /// Ends before held proposals are released. A pause of the whole process counts as one tick.
    async fn ticks() {
        for _ in 0..25 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    run(async {
        let cluster = Cluster::new(|config| {
            config.election_min = Duration::from_secs(1);
            config.election_max = Duration::from_secs(2);
            config.segment_bytes = 16 << 10;
        });
        let [a, _b, _c] = cluster.three(Role::Data).await;
        let d = cluster.join(3, Role::Data).await;
        let disk = MemDisk::new();
        disk.set_capacity(Some(2 * DATA_BYTES as u64));
        let witness = cluster.start_on(&disk, 4, Role::Witness, id(4)).await;
        let witness = witness.unwrap();
        witness.group.join(&[name(0)]).await.unwrap();
        let voters = || a.group.status().all_voters().count();
        until("all vote", LONG, || voters() == 5).await;
        d.stop().await;
        let item = |n: u32| format!("{n}:{}", "p".repeat(8 << 10));
        // A leader asks its witness only when it logs something.
        for n in 0..8 {
            assert!(a.write(&item(n)).await);
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        witness.stop().await;
        // A member counts as lost after two election timeouts.
        tokio::time::sleep(Duration::from_secs(5)).await;
        for n in 8..264 {
            let item = item(n);
            tokio::select! {
                is_written = a.write(&item) => assert!(is_written),
                () = ticks() => panic!("write {n} is held"),
            }
        }
    });
}

#[test]
fn pressure_aborts_a_transfer_only_at_the_limit_of_the_log() {
    run(async {
        let cluster = quarter_segments();
        let a = with_required_space(&cluster).await;
        let sent = a.group.latest_snapshot().unwrap().path;
        let disk = MemDisk::new();
        let b = cluster.start_on(&disk, 1, Role::Data, id(1)).await.unwrap();
        let _relay = cluster.relay(1, 256 << 10).await;
        let group = b.group.clone();
        tokio::spawn(async move { group.join(&[name(0)]).await });
        until("b receives a snapshot", LONG, || {
            disk.files()
                .iter()
                .any(|it| it.starts_with("/node1/snapshots"))
        })
        .await;
        overwrite(&a, 1).await;
        take_snapshot(&a).await;
        overwrite(&a, 2).await;
        pause().await;
        assert!(cluster.disk.files().contains(&sent));
        overwrite(&a, 6).await;
        assert!(!cluster.disk.files().contains(&sent));
    });
}

#[test]
fn pressure_is_reported_while_a_snapshot_cannot_fit() {
    run(async {
        let cluster = quarter_segments();
        let a = with_required_space(&cluster).await;
        cluster.disk.set_capacity(Some(LARGE_BYTES as u64 * 3 / 2));
        a.group.request_snapshot_rewrite();
        let lacks_room = || a.group.status().lacks_snapshot_room;
        until("it is reported", LONG, lacks_room).await;
        cluster.disk.set_capacity(Some(1 << 40));
        until("it is over", LONG, || !lacks_room()).await;
    });
}
