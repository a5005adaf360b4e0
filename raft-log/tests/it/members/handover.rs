//! Tests of leadership transfer and of leaders that leave, when a possible successor cannot lead.

use std::time::Duration;

use holdfast_raft_log::disk::MemDisk;
use holdfast_raft_log::{ChangeError, Role};

use super::ids;
use crate::common::cluster::*;
use crate::common::*;

#[test]
fn a_leader_leaves_though_another_data_node_is_down() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let [a, b, c] = cluster.three(Role::Data).await;
        let w = cluster.join(3, Role::Witness).await;
        assert!(a.write("x").await);
        until("b has everything", LONG, || b.items() == a.items()).await;
        // b would be the first choice of successor, and has the entire log.
        b.stop().await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let leadership = a.leadership();
        let refused = a.group.transfer_to(name(1)).await;
        assert!(matches!(refused, Err(ChangeError::Busy(_))));
        assert_eq!(
            a.leadership(),
            leadership,
            "the shard was not stopped for that"
        );
        let gone = tokio::time::timeout(LONG, w.group.remove_member(name(0))).await;
        assert_eq!(gone, Ok(Ok(())));
        assert_eq!(ids(&w), [id(1), id(2), id(3)]);
        until("c leads", LONG, || c.leadership().is_some()).await;
        assert!(c.write("y").await);
        for node in [a, c, w] {
            node.stop().await;
        }
    });
}

/// Creates a shard with a leader, a second data node and a witness. The second data node responds,
/// but lacks one entry while its disk's syncs are blocked.
async fn shard_with_a_slow_disk(cluster: &Cluster) -> ([Node; 3], MemDisk) {
    let a = cluster.one().await;
    let disk = MemDisk::new();
    let b = cluster.start_on(&disk, 1, Role::Data, id(1)).await.unwrap();
    b.group.join(&[name(0)]).await.unwrap();
    let c = cluster.join(2, Role::Witness).await;
    assert!(a.write("x").await);
    a.group.until_ready(name(1), LONG).await.unwrap();
    disk.hold_syncs(true);
    assert!(a.write("y").await);
    ([a, b, c], disk)
}

#[test]
fn leader_resumes_after_an_abandoned_transfer_fails() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let ([a, b, c], disk) = shard_with_a_slow_disk(&cluster).await;
        tokio::select! {
            biased;
            () = until("a lets go", LONG, || a.leadership().is_none()) => {}
            done = a.group.transfer_to(name(1)) => panic!("{done:?}"),
        }
        until("a serves again", LONG, || a.leadership().is_some()).await;
        assert!(a.write("z").await);
        disk.hold_syncs(false);
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}

/// A second leadership transfer must wait for the first to finish, because its caller may stop the
/// leader next.
#[test]
fn a_second_transfer_waits_for_the_first_one() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let ([a, b, c], disk) = shard_with_a_slow_disk(&cluster).await;
        let group = a.group.clone();
        let first = tokio::spawn(async move { group.transfer_to(name(1)).await });
        until("a lets go", LONG, || a.leadership().is_none()).await;
        let release = async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            disk.hold_syncs(false);
        };
        let (second, ()) = tokio::join!(a.group.transfer_to(name(1)), release);
        // On a busy machine, the first transfer may have timed out.
        let is_over = matches!(second, Ok(()) | Err(ChangeError::NotLeader { .. }));
        assert!(is_over, "{second:?}");
        until("b leads", LONG, || b.leadership().is_some()).await;
        let _ = first.await;
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}

/// Two leadership transfers that start at the same time must run one after the other. Both pass the
/// initial check that no transfer is in progress, because each first waits for the successor to
/// confirm that it could be elected.
#[test]
fn concurrent_transfers_are_serialized() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let ([a, b, c], disk) = shard_with_a_slow_disk(&cluster).await;
        let release = async {
            until("a lets go", LONG, || a.leadership().is_none()).await;
            tokio::time::sleep(Duration::from_millis(200)).await;
            disk.hold_syncs(false);
        };
        let to_b = || a.group.transfer_to(name(1));
        let (one, other, ()) = tokio::join!(to_b(), to_b(), release);
        let refused = Err(ChangeError::Busy("a transfer is in progress".into()));
        assert!(one != refused && other != refused, "{one:?}, {other:?}");
        until("b leads", LONG, || b.leadership().is_some()).await;
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}

/// A leader must refuse to transfer leadership to a voter that has the entire log but, like a newly
/// admitted member, cannot reach any other voter.
#[test]
fn a_leader_stays_until_its_successor_can_be_elected() {
    run(async {
        let cluster = Cluster::new(steady);
        let relay = cluster.relay(0, 50 << 20).await;
        let a = cluster.one().await;
        let b = cluster.join(1, Role::Data).await;
        assert!(a.write("x").await);
        a.group.until_ready(name(1), LONG).await.unwrap();

        relay.abort();
        let _ = relay.await;
        let leadership = a.leadership();
        let refused = a.group.transfer_to(name(1)).await;
        assert!(matches!(refused, Err(ChangeError::Busy(_))), "{refused:?}");
        assert_eq!(
            a.leadership(),
            leadership,
            "the shard was not stopped for that"
        );
        assert!(a.write("y").await);

        // The leader waits until the successor is ready, then transfers leadership.
        let back = async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            (cluster.relay(0, 50 << 20).await,)
        };
        let (handed_over, (relay,)) = tokio::join!(a.group.transfer_to(name(1)), back);
        assert_eq!(handed_over, Ok(()));
        until("b leads", LONG, || b.leadership().is_some()).await;
        assert_eq!(b.items(), ["x", "y"]);
        a.stop().await;
        b.stop().await;
        relay.abort();
    });
}

/// A leader must be able to leave even if its first choice of successor responds but cannot be
/// elected because its outgoing connections fail.
#[test]
fn leader_leaves_despite_a_data_node_without_outgoing_connections() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let a = cluster.one().await;
        let b = cluster.join(1, Role::Data).await;
        let apart = cluster.apart();
        let relays = [
            apart.relay(0, 50 << 20).await,
            apart.relay(1, 50 << 20).await,
        ];
        let c = apart.join(2, Role::Data).await;
        assert!(a.write("x").await);
        a.group.until_ready(name(2), LONG).await.unwrap();
        // With equal logs, c is the first choice of successor.
        until("both have everything", LONG, || {
            let status = a.group.status();
            let mut members = status.members.iter();
            members.all(|m| m.matched == status.appended)
        })
        .await;
        for relay in relays {
            relay.abort();
            let _ = relay.await;
        }
        let left = tokio::time::timeout(LONG, a.group.leave()).await;
        assert_eq!(left, Ok(Ok(())));
        until("b leads", LONG, || b.leadership().is_some()).await;
        assert!(b.write("y").await);
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}

#[test]
fn a_successor_whose_voters_answer_slowly_is_not_ready() {
    const ELECTION_MIN: Duration = Duration::from_millis(150);
    run(async {
        let cluster = Cluster::new(|config| {
            steady(config);
            config.election_min = ELECTION_MIN;
        });
        let [a, _b, _c] = cluster.three(Role::Witness).await;
        a.group.until_ready(name(1), LONG).await.unwrap();
        // All nodes run on this thread, so blocking it delays every message.
        let delay = tokio::spawn(async {
            loop {
                std::thread::sleep(ELECTION_MIN);
                tokio::task::yield_now().await;
            }
        });
        let ready = a.group.until_ready(name(1), Duration::ZERO).await;
        delay.abort();
        let is_late = matches!(&ready, Err(ChangeError::Busy(why)) if why.contains("too late"));
        assert!(is_late, "{ready:?}");
    });
}

/// A successor may itself wait a second for its voters before it responds.
#[test]
fn a_leader_waits_a_second_for_a_silent_successor() {
    run(async {
        let cluster = Cluster::new(|config| config.election_max = Duration::from_secs(1));
        let [a, b, _c] = cluster.three(Role::Witness).await;
        b.stop().await;
        let _silent = cluster.silence(1).await;
        let began = std::time::Instant::now();
        // An attempt fails at once during an election, or on a connection that has just closed.
        loop {
            let asked = began.elapsed();
            let ready = a.group.until_ready(name(1), Duration::ZERO).await;
            assert!(ready.is_err() && asked < LONG, "{ready:?}");
            let took = began.elapsed() - asked;
            if took >= Duration::from_secs(1) {
                break;
            }
            let why = format!("{ready:?}");
            assert!(!why.contains("it does not answer"), "after {took:?}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
}

#[test]
fn the_successor_is_the_preferred_member_unless_it_is_down() {
    run(async {
        let cluster = Cluster::new(steady);
        let [a, b, _c] = cluster.three(Role::Data).await;
        let until_chosen = async |n| {
            let chosen = async {
                while a.group.next_leader().await != Some(name(n)) {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            };
            tokio::time::timeout(LONG, chosen)
                .await
                .expect("it is chosen");
        };
        for n in [1, 2, 1] {
            *cluster.book.preferred.lock().unwrap() = Some(name(n));
            until_chosen(n).await;
        }
        b.stop().await;
        until_chosen(2).await;
    });
}
