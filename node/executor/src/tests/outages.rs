//! Tests which conditions of a shard with two voters count as an outage.

use crate::journal::mock_group::{Group, ME, OTHER};
use crate::journal::status::outage;
use holdfast_raft_log::Condition::{Behind, Busy, DiskFull, Loading, Ready, Stopping};
use holdfast_raft_log::{GroupStatus, Leadership, LeadershipId, Role};
use std::time::Duration;

const NO_PRIMARY: &str = "No primary can serve";

fn leader_status() -> GroupStatus {
    let (group, term, first_index) = (Group::default(), 1, 0);
    group.play().leadership = Leadership::Leader(LeadershipId { term, first_index });
    group.play().other_heard = Some(Duration::ZERO);
    group.status()
}

fn headline(status: &GroupStatus) -> String {
    let text = outage(status, Duration::from_secs(5), |_| "node".into()).unwrap_or_default();
    text.split(':').next().unwrap().into()
}

#[test]
fn a_shard_needs_a_data_node_that_can_serve() {
    for (role, leader, other, expected) in [
        (Role::Data, Ready, Behind, ""),
        (Role::Data, Stopping, Ready, ""),
        (Role::Data, Behind, Ready, NO_PRIMARY),
        (Role::Data, Busy, Ready, NO_PRIMARY),
        (Role::Witness, Ready, Busy, ""),
        (Role::Witness, Ready, Loading, NO_PRIMARY),
    ] {
        let mut status = leader_status();
        status.members[0].member.role = role;
        status.reported.extend([(ME, leader), (OTHER, other)]);
        assert_eq!(headline(&status), expected, "{role:?} {leader:?} {other:?}");
    }
    let mut status = leader_status();
    status.members[0].keeps_up = false;
    assert_eq!(headline(&status), "", "only the leader's disk lags");
}

#[test]
fn half_of_the_voters_are_no_quorum() {
    let mut status = leader_status();
    status.reported.insert(OTHER, DiskFull);
    assert_eq!(headline(&status), "No quorum can store writes");
    let mut status = leader_status();
    (status.members[1].heard, status.is_cut_off) = (None, true);
    assert_eq!(headline(&status), "There is no quorum");
}
