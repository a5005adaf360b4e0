//! Reads at the replicas of durable shards, by clients and by a proxy.

use crate::harness::client::words;
use crate::harness::{Client, Cluster, NodeRef};
use crate::proxy::{Proxy, check};

fn confirmed_reads(cluster: &Cluster, node: NodeRef) -> u64 {
    let count = (cluster.client(node)).info("durability", "durability_confirmed_reads");
    count.and_then(|it| it.parse().ok()).expect("a number")
}

/// Returns the reply to a read at a strict replica, which refuses it while the machine is too slow.
fn read(cluster: &mut Cluster, reader: &mut Client, line: &str) -> String {
    let mut reply = String::new();
    cluster.wait("a confirmed read", |_| {
        reply = words(&reader.run(line));
        !reply.contains("MASTERDOWN")
    });
    reply
}

#[test]
fn a_strict_replica_shows_acknowledged_writes_or_fails() {
    let mut cluster = Cluster::steady()
        .common("replica-serve-stale-data no")
        .common("cluster-allow-reads-when-down yes");
    let [first, second, witness] = cluster.add_durable_shard();
    let primary = cluster.primary_of(0);
    let replica = if primary == first { second } else { first };
    let (mut writer, mut reader) = (cluster.client(primary), cluster.client(replica));
    reader.ok("READONLY");
    cluster.wait("the replica to serve", |_| {
        words(&reader.run("EXISTS n")) == "0"
    });
    for n in 1..=200 {
        // The witness commits these writes without the replica.
        let is_frozen = n % 50 == 0;
        cluster.pause(replica, is_frozen);
        assert_eq!(writer.ask("INCR n"), n.to_string());
        cluster.pause(replica, false);
        assert_eq!(read(&mut cluster, &mut reader, "GET n"), n.to_string());
    }
    assert!(confirmed_reads(&cluster, replica) > 200);

    cluster.kill(witness);
    cluster.kill(primary);
    assert!(reader.error("GET n").starts_with("MASTERDOWN"));
    reader.ok("CONFIG SET replica-serve-stale-data yes");
    assert_eq!(read(&mut cluster, &mut reader, "GET n"), "200");
    let stale = reader.info("durability", "durability_stale_reads");
    assert_eq!(stale.as_deref(), Some("1"));
}

/// Checks that reads of the key `a` reach `replica`, keep their order, and outlast its freeze.
fn check_proxy(cluster: &mut Cluster, replica: NodeRef) {
    cluster.client(replica).ok("CONFIG SET availability-zone b");
    let proxy = Proxy::start(cluster, replica, "--replica-reads=b");
    let (mut client, mut n) = (proxy.client(), 0);
    check(&mut client, &[("SET a 0", "OK")]);
    let mut count = || {
        let [before, after] = [n, n + 1].map(|it| it.to_string());
        n += 1;
        let pipeline = [("GET a", &*before), ("INCR a", &after), ("GET a", &after)];
        check(&mut client, &pipeline);
        check(&mut client, &[("GET a", &after), ("WAIT 0 0", "")]);
    };
    for is_frozen in [false, true, false] {
        cluster.pause(replica, is_frozen);
        if is_frozen {
            (0..20).for_each(|_| count());
            continue;
        }
        let goal = confirmed_reads(cluster, replica) + 50;
        cluster.wait("reads at the replica", |cluster| {
            (0..10).for_each(|_| count());
            confirmed_reads(cluster, replica) > goal
        });
    }
}

#[test]
fn a_proxy_reads_from_the_replica_of_a_durable_server() {
    let mut cluster = Cluster::steady();
    let [first, second, _] = cluster.add_durable_server();
    let replica = if cluster.primary() == first {
        second
    } else {
        first
    };
    check_proxy(&mut cluster, replica);
}

#[test]
fn a_proxy_reads_from_the_replicas_of_a_cluster() {
    let mut cluster = Cluster::steady();
    let (shards, _) = cluster.add_durable_shards(2);
    let primary = cluster.primary_of(15495);
    let shard = shards.iter().find(|it| it.contains(&primary));
    let replica = shard.into_iter().flatten().find(|it| **it != primary);
    check_proxy(&mut cluster, *replica.expect("a replica"));
}
