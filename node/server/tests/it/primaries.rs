//! Tests of `durability-spread-primaries`.

use crate::harness::Cluster;

#[test]
fn primaries_spread_over_the_zones_by_themselves() {
    let mut cluster = Cluster::new().common("cluster-node-timeout 1000");
    let (shards, witness) = cluster.add_durable_shards(2);
    let primaries = |cluster: &mut Cluster| [0, 16383].map(|slot| cluster.primary_of(slot));
    let before = primaries(&mut cluster);
    for node in shards.concat() {
        let zone = if before.contains(&node) { "a" } else { "b" };
        cluster
            .client(node)
            .ok(&format!("CONFIG SET availability-zone {zone}"));
    }
    cluster
        .client(witness)
        .ok("CONFIG SET durability-spread-primaries yes");
    cluster.wait("one primary in each zone", |cluster| {
        primaries(cluster)
            .iter()
            .filter(|it| before.contains(it))
            .count()
            == 1
    });
}
