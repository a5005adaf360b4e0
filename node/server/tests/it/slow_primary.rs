//! Tests a primary that is alive but rarely gets to run.

use crate::harness::Cluster;
use std::thread::sleep;
use std::time::Duration;

#[test]
fn primary_that_is_stopped_in_short_bursts_hands_over() {
    // With this timeout, the bursts cannot cause an election even on a busy machine.
    let mut cluster = Cluster::new().common("raft-election-timeout 2000");
    cluster.add_durable_server();
    let slow = cluster.primary();
    cluster.client(slow).ok("SET key value");
    cluster.wait("the slow primary to give up", |cluster| {
        for _ in 0..4 {
            sleep(Duration::from_millis(15));
            cluster.pause(slow, true);
            sleep(Duration::from_millis(200));
            cluster.pause(slow, false);
        }
        cluster.log(slow).contains("is throttled or starved of CPU")
    });
    cluster.wait("a new primary", |cluster| cluster.primary() != slow);
    let primary = cluster.primary();
    assert_eq!(cluster.client(primary).ask("GET key"), "value");
}
