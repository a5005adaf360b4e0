//! Tests of what members report about themselves and each other.

use std::time::{Duration, Instant};

use holdfast_raft_log::{Condition, Role};

use crate::common::cluster::*;
use crate::common::*;

#[test]
fn every_member_learns_the_condition_that_an_application_reports() {
    run(async {
        let cluster = Cluster::new(steady);
        let nodes = cluster.three(Role::Witness).await;
        for condition in [Condition::Loading, Condition::Ready] {
            until("all members know the conditions", LONG, || {
                nodes[1].group.report(condition);
                nodes.iter().all(|node| {
                    let status = node.group.status();
                    let seen = status.members.iter().map(|it| status.condition_of(it));
                    let is_known = seen.eq([Condition::Ready, condition, Condition::Ready]);
                    is_known && status.can_vote && status.is_current && !status.is_cut_off
                })
            })
            .await;
        }
    });
}

#[test]
fn idle_members_pause_between_greetings() {
    run(async {
        let cluster = Cluster::new(|_| ());
        let a = cluster.one().await;
        let _b = cluster.join(1, Role::Data).await;
        until("b's last greeting is three seconds old", LONG, || {
            let greeted = a.group.status().members[1].greeted;
            greeted.is_some_and(|it| it.silent > Duration::from_secs(3))
        })
        .await;
    });
}

#[test]
fn a_member_that_is_notified_of_its_removal_reports_it() {
    run(async {
        let cluster = Cluster::new(steady);
        let _a = cluster.one().await;
        let b = cluster.join(1, Role::Data).await;
        until("b can vote", LONG, || b.group.status().can_vote).await;
        b.group.note_removal();
        let status = b.group.status();
        assert_eq!(status.condition, Condition::Removed);
        assert!(b.group.removed().get() && status.removed && !status.can_vote);
    });
}

/// A stale copy of a member is detected only if it lacks entries that the member has reported.
#[test]
fn a_growing_log_is_reported_more_often_than_an_idle_one() {
    run(async {
        let cluster = Cluster::new(steady);
        let a = cluster.one().await;
        let _b = cluster.join(1, Role::Data).await;
        let reported = || a.group.status().members[1].greeted.map(|it| it.end);
        let (leadership, began) = (a.leadership().unwrap(), Instant::now());
        // The first reports may be due to the join.
        for report in 0.. {
            let (before, since) = (reported(), Instant::now());
            while reported() == before {
                assert!(began.elapsed() < LONG, "only {report} reports");
                a.group.propose(leadership, "x".into()).unwrap();
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            if report > 1 && since.elapsed() < Duration::from_millis(1600) {
                break;
            }
        }
    });
}
