//! Tests of joining: rejoining, large data sets and slow networks.

use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_raft_log::Role;
use holdfast_raft_log::disk::{Disk, MemDisk};

use super::{ids, newcomer};
use crate::common::cluster::*;
use crate::common::*;

#[test]
fn a_node_that_lost_its_log_joins_as_a_new_member() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let [a, b, c] = cluster.three(Role::Witness).await;
        assert!(a.write("x").await);
        c.stop().await;
        cluster
            .disk
            .remove_dir_all(Path::new("/node2"))
            .await
            .unwrap();
        // With an empty log, the node is rejected under its old member id.
        let c = cluster.start(2, Role::Witness).await;
        assert!(a.write("y").await);
        c.stop().await;
        cluster
            .disk
            .remove_dir_all(Path::new("/node2"))
            .await
            .unwrap();
        let c = cluster.start_as(2, Role::Witness, id(22)).await.unwrap();
        c.group.join(&[name(0)]).await.unwrap();
        until("the new member has taken the old one's place", LONG, || {
            ids(&a) == [id(0), id(1), id(22)] && a.group.status().all_voters().count() == 3
        })
        .await;
        // The new member is a voter: it forms a majority with a when b is down.
        b.stop().await;
        until("a leads", LONG, || a.leadership().is_some()).await;
        assert!(a.write("z").await);
        a.stop().await;
        c.stop().await;
    });
}

#[test]
fn node_that_restarts_before_admission_can_still_join() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let a = cluster.one().await;
        let b = cluster.start(1, Role::Data).await;
        // The join request arrives but is not granted, because a is temporarily not leader.
        a.stop().await;
        let a = cluster.start(0, Role::Data).await;
        let via = [name(0)];
        let asked = b.group.join(&via);
        let _ = tokio::time::timeout(std::time::Duration::from_millis(100), asked).await;
        b.stop().await;
        let b = cluster.start(1, Role::Data).await;
        let joined = tokio::time::timeout(LONG, b.group.join(&[name(0)])).await;
        assert_eq!(joined, Ok(Ok(())));
        assert_eq!(a.group.status().all_voters().count(), 2);
        a.stop().await;
        b.stop().await;
    });
}

#[test]
fn leader_completes_an_abandoned_join() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let a = cluster.one().await;
        let b = cluster.start(1, Role::Data).await;
        let group = b.group.clone();
        let asking = tokio::spawn(async move { group.join(&[name(0)]).await });
        until("b is a learner", LONG, || ids(&a).len() == 2).await;
        asking.abort();
        until("b votes", LONG, || {
            a.group.status().all_voters().count() == 2
        })
        .await;
        assert!(a.write("x").await);
        a.stop().await;
        b.stop().await;
    });
}

/// A node that is removed while it is still retrying its join request is added again, under the
/// same member id because it has no log yet. Afterwards it must not report itself as removed.
#[test]
fn readmitted_node_does_not_count_as_removed() {
    run(async {
        let cluster = Cluster::new(compact_early);
        let ([a, b, c], d, joining) = newcomer(&cluster, 200).await;
        a.group.remove_member(name(3)).await.unwrap();
        until("d is taken in anew", LONG, || ids(&a).contains(&id(3))).await;
        d.list.lock().unwrap().is_loading = false;
        let joined = tokio::time::timeout(LONG, joining).await;
        assert!(matches!(joined, Ok(Ok(Ok(())))), "{joined:?}");
        assert!(a.write("x").await);
        until("d follows", LONG, || d.items() == a.items()).await;
        assert!(!d.group.status().removed);
        for node in [a, b, c, d] {
            node.stop().await;
        }
    });
}

/// A new member must report that a snapshot is waiting to be loaded, so that the node can kill a
/// running script that blocks the load and delays its promotion.
#[test]
fn the_snapshot_of_a_new_member_waits_until_it_is_loaded() {
    run(async {
        let cluster = Cluster::new(compact_early);
        let ([a, b, c], d, joining) = newcomer(&cluster, 200).await;
        let waits = || d.group.status().snapshot_waits;
        until("d knows that it waits", LONG, waits).await;
        d.list.lock().unwrap().is_loading = false;
        let joined = tokio::time::timeout(LONG, joining).await;
        assert!(matches!(joined, Ok(Ok(Ok(())))), "{joined:?}");
        assert!(!waits());
        for node in [a, b, c, d] {
            node.stop().await;
        }
    });
}

/// A leader adds a node to the shard, but fails after replicating that entry only to the new node.
/// The other members then continue without the entry. The new node must find out that it is not a
/// member.
#[test]
fn node_admitted_only_by_a_lost_leader_learns_it_is_not_a_member() {
    run(async {
        // a admits d only during the lease that b and c leave behind.
        let cluster = Cluster::new(|config| config.election_max = Duration::from_secs(3));
        let [a, b, c] = cluster.three(Role::Data).await;
        assert!(a.write("x").await);
        let d = cluster.start(3, Role::Data).await;
        b.stop().await;
        c.stop().await;
        let group = d.group.clone();
        let joining = tokio::spawn(async move { group.join(&[name(0)]).await });
        until("d's log names it", LONG, || ids(&d).contains(&id(3))).await;
        joining.abort();
        a.stop().await;
        // Restart d. Otherwise it would ignore the rejection for two minutes, in case one of its
        // own join requests is still in flight and adds it again.
        d.stop().await;
        let d = cluster.start(3, Role::Data).await;
        let b = cluster.start(1, Role::Data).await;
        let c = cluster.start(2, Role::Data).await;
        until("d knows", LONG, || d.group.status().removed).await;
        assert_eq!(ids(&b), [id(0), id(1), id(2)]);
        for node in [b, c, d] {
            node.stop().await;
        }
    });
}

/// The leader must retain the entries written while a new node loads a large snapshot. Otherwise
/// the node would need another snapshot that takes just as long, and so on.
#[test]
fn a_node_that_loads_much_data_needs_no_second_snapshot() {
    run(async {
        let cluster = Cluster::new(compact_early);
        let ([a, b, c], d, joining) = newcomer(&cluster, 1500).await;
        let covered = || a.group.latest_snapshot().map(|newest| newest.last.index);
        let loaded = covered();
        // Write twice the log's size limit.
        for i in 0..400 {
            assert!(a.write(&format!("later {i}:{}", "p".repeat(1000))).await);
        }
        until("a has a newer snapshot", LONG, || covered() > loaded).await;
        // Let several compaction checks run.
        tokio::time::sleep(Duration::from_secs(1)).await;
        // The log stays over its limit until d has finished loading. That must not trigger a
        // snapshot for every entry.
        let mut taken = Vec::new();
        for i in 0..4 {
            assert!(a.write(&format!("short {i}")).await);
            tokio::time::sleep(Duration::from_millis(600)).await;
            taken.push(covered());
        }
        taken.dedup();
        assert!(taken.len() <= 2, "{taken:?}");
        d.list.lock().unwrap().is_loading = false;
        until("d follows", LONG, || d.items() == a.items()).await;
        assert_eq!(joining.await.unwrap(), Ok(()));
        assert_eq!(d.list.lock().unwrap().installed, 1);
        for node in [a, b, c, d] {
            node.stop().await;
        }
    });
}

/// A member on a slow network must catch up even if one request takes longer than the leader's
/// initial response timeout, since each retry starts with the same entries.
#[test]
fn many_entries_reach_a_member_behind_a_slow_network() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let a = cluster.one().await;
        a.write_many(300, 2000).await;
        let relay = cluster.relay(1, 200 << 10).await;
        let b = cluster.start(1, Role::Data).await;
        let joined = tokio::time::timeout(LONG, b.group.join(&[name(0)])).await;
        assert_eq!(joined, Ok(Ok(())));
        until("b has all", LONG, || b.items() == a.items()).await;
        a.stop().await;
        b.stop().await;
        relay.abort();
    });
}

/// A snapshot must reach a member on a slow network even if the in-flight data delays a ping beyond
/// a typical keep-alive timeout, since each retry would start from scratch.
#[test]
fn a_snapshot_reaches_a_member_behind_a_slow_network() {
    run(async {
        let cluster = Cluster::new(compact_early);
        let a = cluster.one().await;
        a.write_many(200, 6000).await;
        a.group.request_snapshot();
        until("a's log is cut", LONG, || {
            a.group.status().log_bytes < 128 << 10
        })
        .await;
        let relay = cluster.relay(1, 128 << 10).await;
        let b = cluster.start(1, Role::Data).await;
        let joined = tokio::time::timeout(LONG, b.group.join(&[name(0)])).await;
        assert_eq!(joined, Ok(Ok(())));
        until("b has all", LONG, || b.items() == a.items()).await;
        assert_eq!(b.list.lock().unwrap().installed, 1);
        a.stop().await;
        b.stop().await;
        relay.abort();
    });
}

/// A member must not start receiving a snapshot that does not fit on its disk, because each attempt
/// would fill the disk, which other writers share.
#[test]
fn snapshot_is_not_received_without_enough_disk_space() {
    run(async {
        let cluster = Cluster::new(compact_early);
        let a = cluster.one().await;
        a.write_many(200, 6000).await;
        a.group.request_snapshot();
        until("a's log is cut", LONG, || {
            a.group.status().log_bytes < 128 << 10
        })
        .await;
        let disk = MemDisk::new();
        disk.set_capacity(Some(1 << 20));
        let b = cluster.start_on(&disk, 1, Role::Data, id(1)).await.unwrap();
        let group = b.group.clone();
        let joining = tokio::spawn(async move { group.join(&[name(0)]).await });
        let is_written = |path: &PathBuf| {
            let content = disk.content(path).unwrap_or_default();
            path.starts_with("/node1/snapshots") && !content.is_empty()
        };
        for _ in 0..1000 {
            assert!(!disk.files().iter().any(is_written));
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        disk.set_capacity(None);
        assert_eq!(joining.await.unwrap(), Ok(()));
        until("b has all", LONG, || b.items() == a.items()).await;
        a.stop().await;
        b.stop().await;
    });
}
