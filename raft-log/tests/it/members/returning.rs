//! Tests of members that are temporarily offline: what happens to their vote, and how they return.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_raft_log::Role;
use holdfast_raft_log::disk::Disk;
use tokio::net::TcpListener;

use super::{ids, voters};
use crate::common::cluster::*;
use crate::common::*;

#[test]
fn reconnects_to_a_down_member_are_rate_limited() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let [a, b, c] = cluster.three(Role::Witness).await;
        b.stop().await;
        assert!(a.write("x").await);
        let dials = || cluster.book.dials.load(Ordering::Relaxed);
        let (began, before) = (std::time::Instant::now(), dials());
        tokio::time::sleep(Duration::from_secs(1)).await;
        until("a reconnects", LONG, || dials() > before).await;
        let rate = (dials() - before) as f64 / began.elapsed().as_secs_f64();
        assert!(rate < 200.0, "{rate} per second");
        a.stop().await;
        c.stop().await;
    });
}

#[test]
fn a_member_that_lost_the_secret_learns_it_again() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let [a, b, c] = cluster.three(Role::Witness).await;
        b.stop().await;
        let secret = Path::new("/node1/secret");
        for file in [secret, Path::new("/node1/secret.copy")] {
            cluster.disk.remove(file).await.unwrap();
        }
        let b = cluster.start(1, Role::Data).await;
        c.stop().await;
        until("a leads", LONG, || a.leadership().is_some()).await;
        assert!(a.write("x").await, "the two of them are a majority");
        assert!(cluster.disk.stat(secret).await.unwrap().is_some());
        a.stop().await;
        b.stop().await;
    });
}

#[test]
fn member_votes_after_all_its_known_peers_are_gone() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let [a, b, c] = cluster.three(Role::Witness).await;
        assert!(a.write("x").await);
        c.stop().await;
        let d = cluster.join(3, Role::Data).await;
        a.group.remove_member(name(1)).await.unwrap();
        assert!(a.write("y").await);
        a.stop().await;
        b.stop().await;
        let c = cluster.start(2, Role::Witness).await;
        until("d leads", LONG, || d.leadership().is_some()).await;
        assert!(d.write("z").await);
        assert_eq!(d.items(), ["x", "y", "z"]);
        assert_eq!(ids(&c), [id(0), id(2), id(3)]);
        c.stop().await;
        d.stop().await;
    });
}

/// A member without a leader asks other nodes whether it still belongs to the shard. If such a node
/// does not respond, the wait must not stop the member from contacting its known peers.
#[test]
fn membership_check_does_not_block_greetings() {
    run(async {
        let cluster = Cluster::new(|_| {});
        for node in cluster.three(Role::Witness).await {
            node.stop().await;
        }
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        cluster.book.put(5, silent.local_addr().unwrap());
        cluster.book.known.lock().unwrap().push(name(5));
        let c = cluster.start(2, Role::Witness).await;
        let asked = tokio::time::timeout(LONG, silent.accept()).await;
        let _asked = asked.unwrap().unwrap();
        let door = TcpListener::bind("127.0.0.1:0").await.unwrap();
        cluster.book.put(0, door.local_addr().unwrap());
        // The greeting must arrive before the membership check times out after 5 s.
        let greeted = tokio::time::timeout(Duration::from_secs(4), door.accept()).await;
        assert!(greeted.is_ok());
        c.stop().await;
    });
}

/// A shard of three that has lost a node must keep committing if the replacement fails right after
/// its promotion. The replacement must therefore take over the lost node's vote: the remaining two
/// would not be a majority of four voters.
#[test]
fn shard_survives_the_failure_of_a_replacement_node() {
    run(async {
        let cluster = Cluster::new(|config| config.absence_max = Duration::from_millis(500));
        let [a, b, c] = cluster.three(Role::Data).await;
        c.stop().await;
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert_eq!(
            voters(&a),
            [id(0), id(1), id(2)],
            "two of two are no better"
        );
        let d = cluster.join(3, Role::Data).await;
        d.stop().await;
        assert!(a.write("x").await);

        // c returns while its replacement d stays offline. Both are members.
        let c = cluster.start(2, Role::Data).await;
        until("three have a vote, and are there", LONG, || {
            voters(&a) == [id(0), id(1), id(2)] && ids(&a).len() == 4
        })
        .await;
        b.stop().await;
        until("a leads", LONG, || a.leadership().is_some()).await;
        assert!(a.write("y").await, "four would need three");
        a.stop().await;
        c.stop().await;
    });
}

/// A member that was demoted while offline must become a voter again when it returns, even if all
/// the members it knew have been replaced.
#[test]
fn demoted_member_returns_to_an_entirely_new_membership() {
    run(async {
        let cluster = Cluster::new(|config| config.absence_max = Duration::from_millis(500));
        let [a, b, c] = cluster.three(Role::Data).await;
        c.stop().await;
        assert!(a.write("x").await);
        let mut others = Vec::new();
        for n in 3..6 {
            let node = cluster.join(n, Role::Data).await;
            others.push(node);
        }
        until("c has no vote", LONG, || {
            voters(&others[0]) == [0, 1, 3, 4, 5].map(id)
        })
        .await;
        for n in [0, 1] {
            others[0].group.remove_member(name(n)).await.unwrap();
        }
        a.stop().await;
        b.stop().await;
        let c = cluster.start(2, Role::Data).await;
        until("c votes again", LONG, || {
            voters(&others[0]) == [2, 3, 4, 5].map(id)
        })
        .await;
        until("c has the data", LONG, || c.items() == ["x"]).await;
        c.stop().await;
        for node in others {
            node.stop().await;
        }
    });
}

/// An absent member that lost its vote must get it back when only two voters remain, so that if one
/// of them is lost, the shard resumes as soon as the absent member returns.
#[test]
fn absent_learner_is_promoted_when_only_two_voters_remain() {
    run(async {
        let cluster = Cluster::new(|config| config.absence_max = Duration::from_millis(500));
        let [a, b, c] = cluster.three(Role::Witness).await;
        c.stop().await;
        let d = cluster.join(3, Role::Data).await;
        until("c has no vote", LONG, || voters(&a) == [0, 1, 3].map(id)).await;
        a.group.remove_member(name(1)).await.unwrap();
        until("c has a vote", LONG, || voters(&a) == [0, 2, 3].map(id)).await;
        assert!(a.write("x").await);
        a.stop().await;
        b.stop().await;
        let c = cluster.start(2, Role::Witness).await;
        until("d leads", LONG, || d.leadership().is_some()).await;
        assert!(d.write("y").await);
        assert_eq!(d.items(), ["x", "y"]);
        c.stop().await;
        d.stop().await;
    });
}

/// Witnesses retain entries only for voters, so a demotion would leave them on a single node.
#[test]
fn absent_data_node_keeps_its_vote_if_only_one_other_has_the_data() {
    run(async {
        let cluster = Cluster::new(|config| config.absence_max = Duration::from_millis(100));
        let [a, b, _c] = cluster.three(Role::Witness).await;
        let _d = cluster.join(3, Role::Witness).await;
        until("all vote", LONG, || voters(&a).len() == 4).await;
        b.stop().await;
        tokio::time::sleep(a.group.election_timeout() * 5).await;
        assert!(voters(&a).contains(&id(1)));
    });
}
