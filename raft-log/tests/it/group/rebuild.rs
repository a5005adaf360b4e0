//! Tests of rebuilding a shard from one member after the permanent loss of its majority.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_raft_log::disk::Disk;
use holdfast_raft_log::{Amendments, ChangeError, Role};

use crate::common::cluster::*;
use crate::common::*;

#[test]
fn shard_is_rebuilt_from_one_voter_with_a_compacted_log() {
    run(async {
        let cluster = Cluster::new(compact_early);
        let [a, b, c] = cluster.three(Role::Data).await;
        let leadership = a.leadership().unwrap();
        for i in 0..200 {
            let payload = format!("{i}:{}", "p".repeat(1000));
            a.group.propose(leadership, Bytes::from(payload)).unwrap();
            if i % 20 == 0 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
        until("b has all, and has cut its log", LONG, || {
            b.items().len() == 200 && b.group.status().purged.is_some()
        })
        .await;
        let items = b.items();
        let term = b.group.status().term;
        for node in [a, b, c] {
            node.stop().await;
        }
        // Node e starts to join and obtains the shard's secret. It is not added to the shard,
        // because b alone is not a majority.
        let b = cluster.start(1, Role::Data).await;
        let e = cluster.start(4, Role::Data).await;
        let secret = Path::new("/node4/secret");
        let knows = || cluster.disk.content(secret).is_some();
        let via = [name(1)];
        tokio::select! {
            joined = e.group.join(&via) => panic!("{joined:?}"),
            () = until("it knows the secret", LONG, knows) => {}
        }
        for node in [b, e] {
            node.stop().await;
        }
        let disk: Arc<dyn Disk> = Arc::new(cluster.disk.clone());
        let dir = std::path::Path::new("/node1");
        let found = holdfast_raft_log::inspect(&disk, dir).await.unwrap();
        assert_eq!(found.node, id(1));
        assert_eq!(found.members.len(), 3);
        assert!(found.snapshot.is_some() && !found.lacks_committed());
        holdfast_raft_log::rebuild(&disk, dir, &Amendments::default())
            .await
            .unwrap();

        // The others form a majority of the old membership. The leader they elect must not override
        // b.
        let a = cluster.start(0, Role::Data).await;
        let c = cluster.start(2, Role::Data).await;
        until("they elect one of themselves", LONG, || {
            a.leadership().is_some() || c.leadership().is_some()
        })
        .await;
        let b = cluster.start(1, Role::Data).await;
        until("b leads alone", LONG, || b.leadership().is_some()).await;
        assert_eq!(b.items(), items);
        let status = b.group.status();
        assert!(status.term > term && status.members.len() == 1);
        assert!(b.write("after").await);
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert!(b.leadership().is_some() && b.write("and again").await);
        for node in [&a, &c] {
            let refused = node.group.join(&[name(1)]).await;
            assert!(matches!(refused, Err(ChangeError::Removed)), "{refused:?}");
            assert!(node.group.status().removed);
        }
        // Node d joins the rebuilt shard. A join request that it then sends to an excluded member
        // must not fail with `Removed`, because d would discard a log that b relies on.
        let d = cluster.start(3, Role::Data).await;
        d.group.join(&[name(1)]).await.unwrap();
        let outsider = [name(0)];
        let nowhere = d.group.join(&outsider);
        let ended = tokio::time::timeout(Duration::from_millis(500), nowhere).await;
        assert!(ended.is_err(), "{ended:?}");
        assert!(b.write("with d").await);
        // d must learn the id of the shard's history from before the rebuild. It may become leader,
        // and needs that id to recognize the excluded members.
        until("d knows that the shard was rebuilt", LONG, || {
            let lines = d.group.lines();
            lines.len() == 2 && lines == b.group.lines()
        })
        .await;
        // e knows only the secret from before the rebuild, so it is rejected and must rejoin with
        // an empty directory.
        let e = cluster.start(4, Role::Data).await;
        let refused = e.group.join(&[name(3)]).await;
        assert!(matches!(refused, Err(ChangeError::Removed)), "{refused:?}");
        // After b has died, d has the only remaining copy. Asking an excluded member must still not
        // make d conclude that it was removed and discard its log.
        b.stop().await;
        until("d hears nobody", LONG, || !d.group.status().is_led()).await;
        let nowhere = d.group.join(&outsider);
        let ended = tokio::time::timeout(Duration::from_millis(500), nowhere).await;
        assert!(ended.is_err(), "{ended:?}");
        // d must still recognize the excluded members after a restart, with no other member left to
        // inform it.
        let lines = d.group.lines();
        d.stop().await;
        let d = cluster.start(3, Role::Data).await;
        assert_eq!(d.group.lines(), lines);
        let nowhere = d.group.join(&outsider);
        let ended = tokio::time::timeout(Duration::from_millis(500), nowhere).await;
        assert!(ended.is_err(), "{ended:?}");
        // Stop d, so that no node can tell the restarted a that it was excluded. a must still not
        // become leader, because c knows of its own exclusion and no longer votes.
        d.stop().await;
        a.stop().await;
        assert!(c.group.status().removed);
        let a = cluster.start(0, Role::Data).await;
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert!(a.leadership().is_none());
        for node in [a, c, e] {
            node.stop().await;
        }
    });
}

/// A member that a rebuild excluded must stop following its old leader. That leader cannot reach
/// the rebuilt shard, and would keep serving as long as a follower acknowledged it.
#[test]
fn excluded_member_follows_no_leader() {
    run(async {
        let cluster = Cluster::new(|_| {});
        for node in cluster.three(Role::Data).await {
            node.stop().await;
        }
        let disk: Arc<dyn Disk> = Arc::new(cluster.disk.clone());
        let rebuilt =
            holdfast_raft_log::rebuild(&disk, Path::new("/node1"), &Amendments::default()).await;
        rebuilt.unwrap();

        let [ways_of_a, ways_of_c] = [cluster.apart(), cluster.apart()];
        let a = ways_of_a.start(0, Role::Data).await;
        let c = ways_of_c.start(2, Role::Data).await;
        until("one of them leads", LONG, || {
            a.leadership().is_some() || c.leadership().is_some()
        })
        .await;
        let (leader, ways, follower) = match a.leadership() {
            Some(_) => (&a, &ways_of_a, &c),
            None => (&c, &ways_of_c, &a),
        };
        // Nothing listens on that port.
        ways.cut(1);
        let b = cluster.start(1, Role::Data).await;
        until("the follower knows", LONG, || {
            follower.group.status().removed
        })
        .await;
        until("the leader has no lease", LONG, || {
            let leadership = leader.leadership();
            leadership.is_none_or(|leadership| !leader.group.lease_valid(leadership))
        })
        .await;
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}

/// A node stops serving on the strength of this answer, so it must come from a member.
#[test]
fn only_a_node_that_knows_the_secret_proves_its_lineage() {
    run(async {
        let cluster = Cluster::new(steady);
        let a = cluster.one().await;
        let b = cluster.join(1, Role::Data).await;
        let old = a.group.lines()[0];
        assert_eq!(a.group.lineage_at(&name(1)).await, Some(old));
        b.stop().await;
        assert_eq!(a.group.lineage_at(&name(1)).await, None);

        let stranger = cluster.start(2, Role::Data).await;
        stranger.begin_shard().await;
        assert_eq!(a.group.lineage_at(&name(2)).await, None);

        let disk: Arc<dyn Disk> = Arc::new(cluster.disk.clone());
        holdfast_raft_log::rebuild(&disk, Path::new("/node1"), &Amendments::default())
            .await
            .unwrap();
        let b = cluster.start(1, Role::Data).await;
        let new = b.group.lines()[0];
        assert_ne!(new, old);
        assert_eq!(a.group.lineage_at(&name(1)).await, Some(new));
        assert_eq!(b.group.lineage_at(&name(0)).await, Some(old));
    });
}
