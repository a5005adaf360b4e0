//! Tests the comparison of copies, and the repair with `holdfast node resync`.

use crate::harness::client::words;
use crate::harness::{Cluster, NodeRef};
use crate::status::{expect, holdfast};

fn field(cluster: &Cluster, node: NodeRef, name: &str) -> String {
    let value = cluster.client(node).info("durability", name);
    value.unwrap_or_default()
}

#[test]
fn a_diverged_counter_is_reported_until_the_wrong_copy_is_replaced() {
    let cluster = &mut Cluster::steady().common("raft-election-timeout 5000");
    let [good, bad, _] = cluster.add_durable_shard();
    let mut client = cluster.client(good);
    client.ok("SET other 1");
    client.run("INCRBY counter 1000000");
    let entry = field(cluster, good, "durability_log_appended");
    cluster.wait_same_data(&[good, bad]);
    cluster.stop(bad);
    let dir = cluster.node_dir(bad).display();
    let skip = format!("log-entry --dir {dir} --entry {entry} --skip --accept-data-loss");
    let (code, text) = holdfast(cluster, &skip, &[]);
    assert!(code == Some(0) && text.contains("counter"), "{text}");
    cluster.start(bad);
    cluster.wait("the difference to be found", |cluster| {
        client.run("INCR counter");
        [good, bad].map(|node| field(cluster, node, "durability_health")) == ["diverged"; 2]
    });
    let value = client.ask("GET counter");
    expect(cluster, "status", good, 1, "1 key: \"counter\"");
    assert!(!cluster.log(good).contains("counter"));
    client.ok("ACL SETUSER monitor on nopass +@all ~other");
    client.ok("AUTH monitor any");
    assert_eq!(words(&client.run("HOLDFAST DIFFERENCES")), "");

    // The wrong copy becomes the primary, so the repair must take the replica's data.
    cluster.request_failover(bad);
    cluster.wait("the failover", |cluster| cluster.primary_of(0) == bad);
    expect(cluster, "status", good, 1, "1 key: \"counter\"");
    let (code, text) = holdfast(cluster, "node resync --yes", &[bad]);
    assert_eq!(code, Some(0), "{text}");
    expect(cluster, "status", good, 0, "");
    cluster.kill(bad);
    cluster.start(bad);
    cluster.wait("a complete pass", |cluster| {
        let passes = field(cluster, bad, "durability_comparison_passes");
        passes.parse().is_ok_and(|passes: u64| passes > 0)
    });
    assert_eq!(field(cluster, bad, "durability_differing_keys"), "0");
    assert_eq!(cluster.client(good).ask("GET counter"), value);
}
