//! Tests of when a replica requests votes. The delays let the replica with the newest data win, and
//! keep shards from splitting the vote.

use super::{cluster, header_of, seen};
use crate::world::{World, config, name};
use holdfast_cluster_bus::wire::{MessageType, encode_fail, type_of};
use holdfast_cluster_bus::{Action, BusConfig};
use holdfast_ids::NodeId;

/// The unit of election delays in [`shards`].
const UNIT_MS: u64 = 500;

/// Node 3 replicates node 0, and nodes 4 and 5 replicate node 1.
fn shards() -> World {
    cluster(3, &[0, 1, 1], |n| BusConfig {
        node_timeout_ms: 15_000,
        ..config(n)
    })
}

fn report_failures(world: &mut World, to: usize, failed: &[usize]) {
    let reporter = seen(world, to, 2);
    let (now, bus) = (world.now, &mut world.buses[to]);
    let link = bus.on_accepted("127.0.0.1", "127.0.0.1", now);
    for n in failed {
        let packet = encode_fail(&header_of(&reporter, reporter.epoch), &name(*n));
        bus.on_packet(link, &packet, now).unwrap();
    }
}

/// Runs one tick of node `n` alone. Returns the recipients of its messages of one type.
fn tick(world: &mut World, n: usize, kind: MessageType) -> Vec<NodeId> {
    let (now, bus) = (world.now, &mut world.buses[n]);
    bus.on_tick(now);
    let mut recipients = Vec::new();
    while let Some(action) = bus.poll_action(now) {
        if let Action::Send { link, packet } = action
            && type_of(&packet) == Some(kind)
        {
            recipients.extend(bus.node_of(link));
        }
    }
    world.now.mono_ms += 100;
    world.now.unix_ms += 100;
    recipients
}

#[test]
fn a_replica_waits_for_better_replicas_and_earlier_shards() {
    // The replica, the primaries that fail at first and a tick later, and the delay without jitter.
    let cases: [(usize, &[usize], &[usize], u64); 6] = [
        (3, &[0, 1], &[], 0),
        (4, &[1], &[], 1),
        (4, &[0, 1], &[], 2),
        (4, &[1], &[0], 2),
        (5, &[1], &[], 3),
        (5, &[1], &[0], 4),
    ];
    for case @ (replica, first, later, units) in cases {
        let mut world = shards();
        let waited_ms = (0..5000).step_by(100).find(|ms| {
            match ms {
                0 => report_failures(&mut world, replica, first),
                100 => report_failures(&mut world, replica, later),
                _ => {}
            }
            !tick(&mut world, replica, MessageType::FailoverAuthRequest).is_empty()
        });
        let expected = units * UNIT_MS..=(units + 1) * UNIT_MS;
        assert!(
            expected.contains(&waited_ms.unwrap()),
            "{case:?}: {waited_ms:?}"
        );
    }
}

#[test]
fn a_candidate_sends_its_offset_to_the_other_replicas_of_its_shard() {
    let mut world = shards();
    report_failures(&mut world, 5, &[1]);
    assert_eq!(tick(&mut world, 5, MessageType::Pong), [name(4)]);
}
