//! Tests of members that are removed while offline, or before they know that they are members.

use std::time::Duration;

use holdfast_raft_log::disk::MemDisk;
use holdfast_raft_log::{ChangeError, Role};
use tokio::net::TcpListener;

use super::{ids, newcomer};
use crate::common::cluster::*;
use crate::common::*;

#[test]
fn a_member_that_was_removed_while_it_was_away_learns_of_it() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let [a, b, c] = cluster.three(Role::Witness).await;
        assert!(a.write("x").await);
        b.stop().await;
        a.group.remove_member(name(1)).await.unwrap();
        assert!(a.write("y").await);
        let b = cluster.start(1, Role::Data).await;
        until("b knows", LONG, || b.group.status().removed).await;
        assert!(!a.group.status().removed && !c.group.status().removed);
        assert_eq!(b.group.join(&[name(0)]).await, Err(ChangeError::Removed));
        let removal = b.group.remove_member(name(2)).await;
        assert_eq!(removal, Err(ChangeError::Removed), "it has no say");
        assert_eq!(ids(&a), [id(0), id(2)]);
        // Even with a gone, the removed node b must not become leader.
        a.stop().await;
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        assert!(b.leadership().is_none() && c.leadership().is_none());
        b.stop().await;
        c.stop().await;
    });
}

/// The retry of an unanswered removal must be refused if the node has meanwhile been removed by
/// another request and has rejoined.
#[test]
fn slow_removal_spares_a_rejoined_node() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let a = cluster.one().await;
        let apart = cluster.apart();
        let b = apart.join(1, Role::Data).await;
        let c = cluster.join(2, Role::Data).await;
        until("b knows c", LONG, || ids(&b).contains(&id(2))).await;
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        apart.book.put(0, silent.local_addr().unwrap());
        let mut removal = Box::pin(b.group.remove_member(name(2)));
        tokio::select! {
            biased;
            done = removal.as_mut() => panic!("{done:?}"),
            asked = silent.accept() => drop(asked),
        }

        c.stop().await;
        a.group.remove_member(name(2)).await.unwrap();
        let disk = MemDisk::new();
        let c = cluster.start_on(&disk, 2, Role::Data, id(9)).await.unwrap();
        c.group.join(&[name(0)]).await.unwrap();
        until("b knows the new c", LONG, || ids(&b).contains(&id(9))).await;
        let relay = apart.relay(0, 50 << 20).await;
        let removal = removal.await;
        let is_refused = matches!(removal, Err(ChangeError::Refused(_)));
        assert!(is_refused, "{removal:?}");
        assert!(ids(&a).contains(&id(9)));
        for node in [a, b, c] {
            node.stop().await;
        }
        relay.abort();
    });
}

/// A removed member must learn of its removal from newer members if all members listed in its log
/// have since left the shard.
#[test]
fn removed_member_learns_of_it_from_newer_members() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let [a, b, c] = cluster.three(Role::Data).await;
        assert!(a.write("x").await);
        b.stop().await;
        a.group.remove_member(name(1)).await.unwrap();
        let d = cluster.join(3, Role::Data).await;
        for gone in [a, c] {
            gone.group.leave().await.unwrap();
            gone.stop().await;
        }
        until("d leads", LONG, || d.leadership().is_some()).await;
        cluster.book.known.lock().unwrap().push(name(3));
        let b = cluster.start(1, Role::Data).await;
        until("b knows", LONG, || b.group.status().removed).await;
        assert!(!d.group.status().removed);
        assert_eq!(ids(&d), [id(3)]);
        b.stop().await;
        d.stop().await;
    });
}

/// A leader that was removed while partitioned must learn of its removal, although it still
/// considers itself leader and all other members in its log have since left.
#[test]
fn a_leader_that_was_removed_while_it_was_cut_off_learns_of_it() {
    run(async {
        const FAST: usize = 50 << 20;
        let cluster = Cluster::new(|_| {});
        let apart = cluster.apart();
        let relays = [
            cluster.relay(0, FAST).await,
            apart.relay(1, FAST).await,
            apart.relay(2, FAST).await,
        ];
        let a = apart.one().await;
        let b = cluster.join(1, Role::Data).await;
        let c = cluster.join(2, Role::Data).await;
        assert!(a.write("x").await);
        for relay in relays {
            relay.abort();
            let _ = relay.await;
        }
        until("another one leads", LONG, || {
            b.leadership().is_some() || c.leadership().is_some()
        })
        .await;
        b.group.remove_member(name(0)).await.unwrap();
        let d = cluster.start(3, Role::Data).await;
        d.group.join(&[name(1)]).await.unwrap();
        for gone in [b, c] {
            gone.group.leave().await.unwrap();
            gone.stop().await;
        }
        until("d leads", LONG, || d.leadership().is_some()).await;
        assert!(a.leadership().is_some(), "nobody has told it");
        until("a names no leader", LONG, || {
            a.group.status().leader.is_none()
        })
        .await;
        apart.book.known.lock().unwrap().push(name(3));
        until("a knows", LONG, || a.group.status().removed).await;
        assert_eq!(ids(&d), [id(3)]);
        a.stop().await;
        d.stop().await;
    });
}

/// Checks that a node that is removed while catching up learns of its removal, although its log
/// does not list it as a member yet and it receives no further entries.
#[test]
fn node_removed_while_catching_up_learns_of_it() {
    run(async {
        let cluster = Cluster::new(compact_early);
        let ([a, b, c], d, joining) = newcomer(&cluster, 200).await;
        joining.abort();
        // Wait for its last join request to complete.
        tokio::time::sleep(Duration::from_millis(200)).await;
        a.group.remove_member(name(3)).await.unwrap();
        d.list.lock().unwrap().is_loading = false;
        until("d has loaded it", LONG, || {
            d.list.lock().unwrap().installed == 1
        })
        .await;
        // d must not consider itself removed yet, because one of its own join requests could still
        // be in flight and add it again.
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert!(!d.group.status().removed);
        d.stop().await;
        let d = cluster.start(3, Role::Data).await;
        until("d knows", LONG, || d.group.status().removed).await;
        assert_eq!(ids(&d), [id(0), id(1), id(2)]);
        for node in [a, b, c, d] {
            node.stop().await;
        }
    });
}

/// A node that has no disk space for its first snapshot must still be able to leave and to remove
/// others. If these requests did nothing, it would stay a learner, and the operator would get OK
/// for a removal that never happened.
#[test]
fn node_with_an_empty_log_can_remove_others_and_leave() {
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
        until("b knows that it is taken in", LONG, || {
            b.group.is_being_admitted()
        })
        .await;
        joining.abort();
        // Wait for its last join request to complete.
        tokio::time::sleep(Duration::from_millis(200)).await;
        let c = cluster.join(2, Role::Data).await;
        until("b has heard of c", LONG, || b.group.has_member(name(2))).await;
        assert!(ids(&a) == [id(0), id(1), id(2)] && ids(&b).is_empty());
        b.group.remove_member(name(2)).await.unwrap();
        until("c is removed", LONG, || ids(&a) == [id(0), id(1)]).await;
        b.group.leave().await.unwrap();
        until("a is alone", LONG, || ids(&a) == [id(0)]).await;
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}

/// A shard must refuse to remove its last data node, because the remaining witness would have the
/// log but no data.
#[test]
fn the_last_data_node_of_a_shard_is_not_removed() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let [a, b, c] = cluster.three(Role::Witness).await;
        a.group.remove_member(name(1)).await.unwrap();
        for refused in [a.group.remove_member(name(0)).await, a.group.leave().await] {
            let why = refused.unwrap_err().to_string();
            assert!(why.contains("the last data node"), "{why}");
        }
        assert_eq!(ids(&a), [id(0), id(2)]);
        assert!(a.write("x").await);
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}
