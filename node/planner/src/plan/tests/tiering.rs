//! Capacity checks with data that is larger than memory.

use super::*;
use crate::NodeReport;
use crate::fixtures::fill_tiered;

/// Checks the end of the plan for two tiered shards, after `change` to one node.
#[track_caller]
fn ends(shards: &[&str], node: &str, change: fn(&mut NodeReport), expected: &str) {
    let mut world = World::cluster(&TWO).with_empty("a3 b3").with_all(|it| {
        it.is_maxmemory_shared = Some(false);
        it.usage.maxmemory_bytes = 100 << 20;
        (it.usage.disk_bytes, it.usage.disk_available_bytes) = (6 << 30, 6 << 30);
    });
    for name in ["a1", "b1", "a2", "b2"] {
        world = world.with(name, fill_tiered);
    }
    let end = preview(&declared(shards), &world.with(node, change).observe()).end;
    assert!(format!("{end:?}").contains(expected), "{end:?}");
}

#[test]
fn merged_shards_need_disk_space_and_memory_for_their_keys() {
    let one = &TWO[..1];
    ends(one, "b1", |_| {}, "Done");
    ends(
        one,
        "b1",
        |it| it.usage.unspillable_bytes = 80 << 20,
        "cannot spill",
    );
    ends(
        one,
        "b1",
        |it| it.usage.tiering.as_mut().unwrap().capacity_bytes = 1500 << 20,
        "for cold values",
    );
}

#[test]
fn a_new_node_needs_tiering_and_disk_space() {
    for shards in [&["a1 b3 w1", TWO[1]][..], &THREE[..]] {
        ends(shards, "b3", |_| {}, "Done");
        ends(
            shards,
            "b3",
            |it| it.usage.maxmemory_bytes = 50 << 20,
            "Done",
        );
        ends(
            shards,
            "b3",
            |it| it.usage.maxmemory_bytes = 10 << 20,
            "cannot spill",
        );
        ends(
            shards,
            "b3",
            |it| it.usage.disk_available_bytes = 500 << 20,
            "for cold values",
        );
        ends(
            shards,
            "b3",
            |it| it.is_maxmemory_shared = None,
            "'maxmemory' is 100 MiB",
        );
    }
}
