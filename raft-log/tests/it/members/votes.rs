//! Tests of voters that missed their own promotion, and of the spare voter count.

use std::time::{Duration, Instant};

use holdfast_raft_log::Role;
use holdfast_raft_log::disk::MemDisk;

use crate::common::cluster::*;
use crate::common::*;

/// Joins node 1 to the shard, and stops it before it learns of its promotion.
async fn promote_while_offline(cluster: &Cluster, a: &Node) {
    let voters = a.group.status().all_voters().count();
    let b = cluster.start(1, Role::Data).await;
    let group = b.group.clone();
    let joining = tokio::spawn(async move { group.join(&[name(0)]).await });
    until("b has the log", LONG, || {
        let status = a.group.status();
        let mut members = status.members.iter();
        members.any(|m| m.node == id(1) && m.matched == status.appended)
    })
    .await;
    joining.abort();
    b.stop().await;
    until("b has a vote, by the others' logs alone", LONG, || {
        a.group.status().all_voters().count() == voters + 1
    })
    .await;
}

#[test]
fn a_node_that_missed_its_promotion_gets_from_the_witness_what_it_lacks() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let a = cluster.one().await;
        let w = cluster.join(2, Role::Witness).await;
        promote_while_offline(&cluster, &a).await;
        assert!(a.write("x").await);
        a.stop().await;
        let b = cluster.start(1, Role::Data).await;
        until("b leads", LONG, || b.leadership().is_some()).await;
        assert_eq!(b.items(), ["x"]);
        b.stop().await;
        w.stop().await;
    });
}

#[test]
fn node_that_missed_its_promotion_votes_after_a_full_restart() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let a = cluster.one().await;
        assert!(a.write("x").await);
        promote_while_offline(&cluster, &a).await;
        a.stop().await;
        let a = cluster.start(0, Role::Data).await;
        let b = cluster.start(1, Role::Data).await;
        until("one of them leads", LONG, || {
            a.leadership().or(b.leadership()).is_some()
        })
        .await;
        until("b votes", LONG, || {
            b.group.status().all_voters().count() == 2
        })
        .await;
        assert!(a.write("y").await || b.write("y").await);
        a.stop().await;
        b.stop().await;
    });
}

/// A voter that responds but lags, as after a restart, must not count towards the number of voters
/// that can safely be stopped. If another voter were stopped, nothing could be committed until the
/// lagging one had caught up.
#[test]
fn lagging_voter_is_not_a_spare_voter() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let a = cluster.one().await;
        let b = cluster.join(1, Role::Data).await;
        let disk = MemDisk::new();
        let c = cluster.start_on(&disk, 2, Role::Data, id(2)).await.unwrap();
        c.group.join(&[name(0)]).await.unwrap();
        let spare = || a.group.status().spare_voters();
        until("all have the log", LONG, || spare() == 1).await;

        disk.hold_syncs(true);
        for i in 0..100 {
            assert!(a.write(&i.to_string()).await);
        }
        until("c lacks much", LONG, || spare() == 0).await;
        assert_eq!(a.group.status().reachable_voters(), 3);
        disk.hold_syncs(false);
        until("c has caught up", LONG, || spare() == 1).await;
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}

/// A membership change must not rely on a member with a full disk. The member responds and lacks
/// only one entry, but could not accept a membership entry either.
#[test]
fn membership_change_does_not_rely_on_a_member_with_a_full_disk() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let a = cluster.one().await;
        let disk = MemDisk::new();
        let b = cluster.start_on(&disk, 1, Role::Data, id(1)).await.unwrap();
        b.group.join(&[name(0)]).await.unwrap();
        let c = cluster.join(2, Role::Data).await;

        disk.set_capacity(Some(0));
        assert!(a.write("x").await);
        until("b waits for room", LONG, || {
            b.group.status().stalled.is_some()
        })
        .await;
        let since = Instant::now();
        until("b has answered since", LONG, || {
            let members = a.group.status().members;
            let b = members.iter().find(|member| member.node == id(1));
            let heard = b.and_then(|member| member.heard);
            heard.is_some_and(|heard| heard < since.elapsed())
        })
        .await;
        assert_eq!(a.group.status().spare_voters(), 0);
        // Without c, nothing could be committed, so the removal keeps being retried.
        let removal = a.group.remove_member(name(2));
        let ended = tokio::time::timeout(Duration::from_secs(1), removal).await;
        assert!(ended.is_err(), "{ended:?}");
        assert!(a.write("y").await);

        disk.set_capacity(None);
        a.group.remove_member(name(2)).await.unwrap();
        assert!(a.write("z").await);
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}

/// A learner with an entry of a term that no voter has could block the next election.
#[test]
fn learner_receives_no_entries_until_the_leader_has_committed_one() {
    run(async {
        let cluster = Cluster::new(|config| config.absence_max = Duration::from_millis(500));
        let narrow = cluster.relay_until_narrow(1).await;
        let [a, b, c] = cluster.three(Role::Data).await;
        cluster.join(3, Role::Data).await.stop().await;
        until("d is demoted", LONG, || {
            super::voters(&b) == [id(0), id(1), id(2)] && super::voters(&a).len() == 3
        })
        .await;

        // b can elect a again, but cannot receive the large entry that precedes a's new one.
        narrow();
        assert!(a.write(&"x".repeat(32 << 10)).await);
        c.stop().await;
        a.stop().await;
        let d = cluster.start(3, Role::Data).await;
        let appended = d.group.status().appended;
        let a = cluster.start(0, Role::Data).await;
        until("a contacts d", LONG, || d.group.status().led.is_some()).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(d.group.status().appended, appended);

        let c = cluster.start(2, Role::Data).await;
        until("d catches up", LONG, || d.items().len() == 1).await;
        for node in [a, b, c, d] {
            node.stop().await;
        }
    });
}
