//! Tests for the memory that a shape needs, and for balancing by memory.

use super::*;

/// Fills the data nodes of two shards to their `maxmemory` of 80 MiB, plus 30 MiB of buffers.
fn full(mut world: World, policy: &str, evictable_mib: u64) -> Cluster {
    for report in world.0.probes.values_mut().flat_map(|it| &mut it.report) {
        report
            .settings
            .insert("maxmemory-policy".into(), policy.into());
        let (keys, usage) = (u64::from(!report.peers.is_empty()), &mut report.usage);
        (usage.keys, usage.dataset_bytes) = (keys, keys * (80 << 20));
        (usage.maxmemory_bytes, usage.uncounted_bytes) = (80 << 20, 30 << 20);
        usage.memory_bytes = usage.dataset_bytes + usage.uncounted_bytes;
        usage.evictable_bytes = Some(keys * (evictable_mib << 20));
    }
    world.observe()
}

#[test]
fn buffers_do_not_keep_a_full_cluster_from_growing() {
    let cluster = full(World::cluster(&TWO).with_empty("a3 b3"), "noeviction", 0);
    assert_eq!(preview(&declared(&THREE), &cluster).end, Next::Done);
}

#[test]
fn a_full_cache_is_rebalanced_or_shrinks_only_on_request() {
    let uneven = World::cluster(&TWO)
        .with("a1", |it| it.logs[0].slots = vec![(0, 999)])
        .with("a2", |it| it.logs[0].slots = vec![(1000, 16383)]);
    for (policy, evictable_mib, shards, may_evict, expected) in [
        ("allkeys-lru", 80, 2, false, "pass --allow-eviction"),
        ("allkeys-lru", 80, 2, true, "move 7192 slots"),
        ("allkeys-lru", 80, 1, false, "pass --allow-eviction"),
        ("allkeys-lru", 80, 1, true, "move 15384 slots"),
        ("volatile-lru", 20, 1, true, "Raise 'maxmemory'"),
        ("volatile-lru", 20, 1, false, "Raise 'maxmemory'"),
        ("volatile-lru", 0, 2, false, "Raise 'maxmemory'"),
        ("noeviction", 0, 1, true, "Raise 'maxmemory'"),
    ] {
        let shape = Shape {
            may_evict,
            ..declared(&TWO[..shards])
        };
        let lines = plan(&shape, &full(uneven.clone(), policy, evictable_mib));
        assert!(
            lines[0].contains(expected),
            "{policy}, {expected}: {lines:?}"
        );
    }
}

#[test]
fn a_cache_gets_only_what_its_host_holds_without_eviction() {
    let refusal = "room for 100 MiB. To let the cache evict";
    for (shape, small, cache_mib, policy, may_evict, expected) in [
        (&TWO[..1], "a1", 100, "allkeys-lru", false, refusal),
        (&TWO[..1], "b1", 100, "allkeys-lru", false, refusal),
        (&TWO[..1], "a1", 100, "allkeys-lru", true, "Done"),
        (&TWO[..1], "a1", 100, "noeviction", false, "Done"),
        (&TWO[..1], "a1", 200, "allkeys-lru", false, "Done"),
        (&["b1 w1", TWO[1]], "b1", 70, "allkeys-lru", false, "70 MiB"),
    ] {
        let mut cluster = full(World::cluster(&TWO), policy, 80);
        for report in cluster.nodes.values_mut().flat_map(|it| &mut it.report) {
            report.usage.maxmemory_bytes = 1 << 30;
            if report.me.id == small {
                report.usage.cache_limit_bytes = cache_mib << 20;
            }
        }
        let shape = Shape {
            may_evict,
            ..declared(shape)
        };
        let end = format!("{:?}", preview(&shape, &cluster).end);
        assert!(end.contains(expected), "{small}, {policy}: {end}");
    }
}

#[test]
fn a_smaller_node_gets_data_only_if_it_fits() {
    let mut promoted = declared(&TWO);
    promoted.shards[0].primary = Some(address("b1"));
    for (small, mut shape) in [
        ("b3", declared(&["a1 b3 w1", TWO[1]])),
        ("b3", declared(&THREE)),
        ("b1", declared(&["b1 w1", TWO[1]])),
        ("b1", promoted),
    ] {
        for (policy, evictable_mib, limit_mib, is_shared, may_evict, expected) in [
            ("allkeys-lru", 80, 80, false, false, "Done"),
            ("allkeys-lru", 80, 10, false, false, "--allow-eviction"),
            ("allkeys-lru", 80, 10, false, true, "Done"),
            ("noeviction", 0, 10, false, true, "Raise"),
            ("noeviction", 0, 10, true, false, "Done"),
        ] {
            let mut cluster = full(
                World::cluster(&TWO).with_empty("a3 b3"),
                policy,
                evictable_mib,
            );
            for report in cluster.nodes.values_mut().flat_map(|it| &mut it.report) {
                report.is_maxmemory_shared = Some(is_shared && report.me.id != small);
                if report.me.id == small {
                    report.usage.maxmemory_bytes = limit_mib << 20;
                }
            }
            shape.may_evict = may_evict;
            let end = format!("{:?}", preview(&shape, &cluster).end);
            assert!(end.contains(expected), "{shape:?}, {policy}: {end}");
        }
    }
}

#[test]
fn memory_is_balanced_around_a_large_slot() {
    let mut cluster = World::cluster(&THREE).observe();
    cluster.slot_bytes = vec![10_000; 16384];
    cluster.slot_bytes[5000] = 60_000_000;
    let after = preview(
        &edit::rebalance(&cluster, Balance::Memory, false).unwrap(),
        &cluster,
    );
    assert_eq!(after.end, Next::Done);
    let mean = cluster.slot_bytes.iter().sum::<u64>() / 3;
    for shard in &after.cluster.shards {
        let bytes = slots::bytes_of(&cluster, shard, &shard.slots);
        assert!(bytes.abs_diff(mean) < mean / 19, "{bytes} of {mean}");
    }
}
