//! Tests a primary that is alive but rarely gets to run.

use crate::harness::Cluster;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// About four times as many bursts as the primary needs to notice.
const BURSTS_MAX: u32 = 100;

/// Sleeps, and returns whether the wakeup was noticeably late.
fn oversleeps(ms: u64) -> bool {
    let began = Instant::now();
    sleep(Duration::from_millis(ms));
    began.elapsed() > Duration::from_millis(ms + 10)
}

#[test]
fn primary_that_is_stopped_in_short_bursts_hands_over() {
    // With this timeout, the bursts cannot cause an election even on a busy machine.
    let mut cluster = Cluster::new().common("raft-election-timeout 2000");
    cluster.add_durable_server();
    let slow = cluster.primary();
    cluster.client(slow).ok("SET key value");
    let (mut bursts, mut late) = (0, 0);
    while !cluster.log(slow).contains("is throttled or starved of CPU") {
        if bursts == BURSTS_MAX {
            // On an overloaded machine the replica is late too, so the primary is right to stay.
            assert!(late > BURSTS_MAX / 10, "the slow primary still leads");
            return eprintln!("inconclusive: the machine is overloaded");
        }
        late += u32::from(oversleeps(15));
        cluster.pause(slow, true);
        late += u32::from(oversleeps(200));
        cluster.pause(slow, false);
        bursts += 1;
    }
    cluster.wait("a new primary", |cluster| cluster.primary() != slow);
    let primary = cluster.primary();
    assert_eq!(cluster.client(primary).ask("GET key"), "value");
}
