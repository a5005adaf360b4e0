//! Tests of the mechanisms that let a leader serve reads: leases and confirmation rounds.

use std::time::Duration;

use holdfast_raft_log::Role;

use crate::common::cluster::*;
use crate::common::*;

/// A leader that is asked to confirm its leadership must send heartbeats immediately, because reads
/// that do not use the lease wait for a quorum's response.
#[test]
fn a_quorum_confirms_when_it_is_asked_to() {
    run(async {
        let cluster = Cluster::new(|config| {
            // Long enough that no periodic heartbeat is sent during the test.
            config.heartbeat = Duration::from_millis(1500);
            config.election_max = Duration::from_secs(8);
            config.election_min = Duration::from_secs(4);
        });
        let [a, b, c] = cluster.three(Role::Witness).await;
        let leadership = a.leadership().unwrap();
        let mut rounds = a.group.confirmed();
        let mut took = Vec::new();
        for _ in 0..20 {
            let asked = a.group.clock().now();
            a.group.confirm(asked);
            while a.group.followed_since(leadership) <= Some(asked) {
                rounds.changed().await.unwrap();
            }
            took.push(a.group.clock().now().since(asked));
        }
        took.sort();
        assert!(took[10] < Duration::from_millis(500), "{took:?}");
        b.group.stop().await;
        c.group.stop().await;
        let asked = a.group.clock().now();
        a.group.confirm(asked);
        let waits = tokio::time::timeout(Duration::from_millis(500), rounds.changed());
        assert!(waits.await.is_err(), "nobody is left to confirm");
        assert!(a.group.followed_since(leadership) <= Some(asked));
    });
}

/// A leader's lease must not outlast the time for which its followers refuse to vote for another
/// node. Their settings can differ during a rolling restart, so they may elect a new leader long
/// before the leader's own election timeout.
#[test]
fn a_lease_is_no_longer_than_what_the_members_promise() {
    run(async {
        let cluster = Cluster::new(|config| {
            let seconds = if config.me == id(0) { 60 } else { 2 };
            config.election_max = Duration::from_secs(seconds);
            config.election_min = config.election_max / 2;
        });
        let [a, b, c] = cluster.three(Role::Witness).await;
        until("a short lease", LONG, || {
            let lease = a.group.status().lease_remaining;
            !lease.is_zero() && lease < Duration::from_secs(2)
        })
        .await;
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}

/// A follower must not treat its leader's commit index as current once that leader has lost its
/// quorum. The other members may have elected a new leader that neither of the two can reach.
#[test]
fn leader_without_a_quorum_sends_no_fresh_commit_count() {
    run(async {
        let cluster = Cluster::new(|_| ());
        let [a, b, c] = cluster.three(Role::Witness).await;
        let d = cluster.join(3, Role::Data).await;
        let e = cluster.join(4, Role::Witness).await;
        until("b is told", LONG, || b.group.told_commits().is_some()).await;
        for node in [c, d, e] {
            node.stop().await;
        }
        let limit = b.group.election_timeout() * 8;
        let is_old = || {
            b.group
                .told_commits()
                .is_some_and(|(silent, _)| silent > limit)
        };
        until("b is told nothing any more", LONG, is_old).await;
        until("b hears a all the same", LONG, || b.group.status().is_led()).await;
        for node in [a, b] {
            node.stop().await;
        }
    });
}

#[test]
fn an_idle_witness_gets_every_heartbeat_only_while_the_lease_needs_it() {
    const INTERVAL: Duration = Duration::from_millis(256);
    run(async {
        let cluster = Cluster::new(|config| {
            steady(config);
            config.heartbeat = INTERVAL;
        });
        let [a, b, c] = cluster.three(Role::Witness).await;
        let led = |node: &Node| node.group.status().led.unwrap();
        until("c is left out twice", LONG, || {
            led(&c) > led(&b) + INTERVAL * 3 / 2
        })
        .await;
        b.stop().await;
        let (leadership, mut renewals) = (a.leadership().unwrap(), Vec::new());
        until("c renews the lease in consecutive rounds", LONG, || {
            renewals.extend(a.group.followed_since(leadership));
            renewals.dedup();
            renewals
                .windows(5)
                .any(|it| it[4].since(it[0]) < INTERVAL * 5)
        })
        .await;
    });
}
