//! Tests for node discovery, failure, recovery and `CLUSTER FORGET`, and for `nodes.conf`.

use super::two_quorum_shards;
use crate::world::{World, config, name, shard};
use holdfast_cluster_bus::wire::{MessageType, flags};
use holdfast_cluster_bus::{Action, Bus, BusConfig, DebugFault, NodesConf, Now, Reach};
use std::collections::BTreeSet;

#[test]
fn five_nodes_discover_each_other_through_one() {
    let world = World::settled(5, config);
    let epochs: BTreeSet<u64> = world.buses.iter().map(|bus| bus.myself().epoch).collect();
    assert_eq!(epochs.len(), 5, "collisions are resolved");
    for (n, bus) in world.buses.iter().enumerate() {
        assert_eq!(bus.node_count(), 5);
        for (m, other) in world.buses.iter().enumerate() {
            let seen = bus.node(&name(m)).unwrap();
            assert_eq!(
                (seen.shard, seen.epoch, &seen.slots),
                (shard(m), other.myself().epoch, &other.myself().slots)
            );
            assert!(seen.connected && !seen.handshake, "{n} {m}");
        }
        assert!(bus.link_views().len() == 8, "both directions");
    }
}

#[test]
fn thirty_nodes_find_each_other() {
    let mut world = World::new(30, config);
    world.meet_all();
    world.run(6000);
    for bus in &world.buses {
        assert_eq!(bus.node_count(), 30);
        assert!(
            bus.nodes()
                .iter()
                .all(|node| node.connected && !node.handshake)
        );
    }
}

/// A node must join the cluster even if the sender of the `MEET` abandons the handshake, by
/// contacting the other nodes in the sender's gossip.
#[test]
fn node_joins_despite_abandoned_handshake() {
    let mut world = World::new(3, config);
    world.meet(1, 2);
    world.run(3000);
    world.buses[1].hinder(DebugFault::DropPackets(-2));
    world.buses[2].hinder(DebugFault::DropPackets(MessageType::Meet as i64));
    world.meet(1, 0);
    world.run(4000);
    let knows = |world: &World, n: usize, other| world.buses[n].node(&name(other)).is_some();
    assert!(knows(&world, 0, 2) && !knows(&world, 1, 0) && !knows(&world, 2, 0));
    for n in [1, 2] {
        world.buses[n].hinder(DebugFault::DropPackets(-1));
    }
    world.run(10_000);
    for bus in &world.buses {
        let is_healthy = bus.nodes().iter().all(|node| node.connected);
        assert!(is_healthy && bus.node_count() == 3);
    }
}

/// A half-open link must be reconnected even while an operator keeps sending `MEET`. The risk is
/// that the peer answers each handshake on a new connection, so it never appears silent and the
/// normal timeout does not fire.
#[test]
fn half_open_link_reconnects_despite_repeated_meets() {
    let mut world = World::settled(3, config);
    assert_eq!(world.links(0, 1), 2);
    world.half_open(0, 1);
    for _ in 0..12 {
        world.run(500);
        world.meet(0, 1);
    }
    world.run(500);
    assert_eq!(world.links(0, 1), 2);
}

/// Checks that a tiny send buffer limit closes all links. As in Valkey, operators use this to force
/// all links to reconnect.
#[test]
fn tiny_sendbuf_limit_closes_all_links() {
    let mut world = World::settled(3, config);
    world.buses[0].reconfigure(BusConfig {
        link_sendbuf_limit: 1,
        ..config(0)
    });
    world.run(100);
    assert_eq!(world.buses[0].stats().links_over_limit, 4);
    world.buses[0].reconfigure(config(0));
    world.run(1000);
    assert_eq!(world.buses[0].link_views().len(), 4);
}

/// Existing links must survive enabling `tls-cluster` node by node, with or without setting
/// `tls-port` in the same command. Two nodes with different settings cannot establish a new link.
#[test]
fn links_survive_rolling_tls_enablement() {
    for had_port in [true, false] {
        let with = |n: usize, tls: bool| BusConfig {
            tls_port: match tls || had_port {
                true => 8000 + n as u16,
                false => 0,
            },
            tls,
            ..config(n)
        };
        let mut world = World::settled(3, |n| with(n, false));
        world.log = Some(Vec::new());
        for changed in 0..3 {
            world.buses[changed].reconfigure(with(changed, true));
            world.run(8000);
            for bus in &world.buses {
                for n in 0..3 {
                    let node = bus.node(&name(n)).unwrap();
                    let expected = with(n, n <= changed);
                    let expected = (expected.port, expected.tls_port);
                    assert_eq!((node.port, node.tls_port), expected);
                }
            }
        }
        let log = world.log.take().unwrap();
        let made = log.iter().find(|action| action.contains(" Connect {"));
        assert_eq!(made, None);
    }
}

#[test]
fn a_dead_primary_fails_by_majority_and_comes_back() {
    let mut world = World::settled(5, config);
    world.kill(4);
    world.run(2000);
    assert!(world.buses[0].is_ok(), "not before the time-out");
    world.run(4000);
    for bus in &world.buses[..4] {
        assert!(bus.node(&name(4)).unwrap().failed && !bus.is_ok());
        assert!(
            bus.info().contains("cluster_slots_fail:3280\r\n"),
            "{}",
            bus.info()
        );
    }
    world.restart(4);
    world.run(8000);
    for bus in &world.buses {
        assert!(
            bus.is_ok(),
            "{}",
            bus.describe_all(Reach::default(), world.now)
        );
    }
    world.agreed(16383, 4);
}

/// The node has more reports than it needs by the time that its own timeout expires.
#[test]
fn a_node_that_missed_the_broadcast_confirms_a_failure_from_gossip() {
    let mut world = World::settled(5, config);
    world.kill(0);
    world.kill(4);
    world.run(6000);
    assert!(world.buses[1].node(&name(4)).unwrap().failed);
    world.restart(0);
    world.run(1000);
    assert!(!world.buses[0].node(&name(4)).unwrap().failed);
    world.run(5000);
    assert!(world.buses[0].node(&name(4)).unwrap().failed);
}

#[test]
fn one_suspicion_is_no_failure_and_a_minority_is_down() {
    let mut world = World::settled(5, config);
    for n in 1..5 {
        world.cut.insert((0, n));
    }
    world.run(6000);
    assert!(!world.buses[0].is_ok(), "the one that is alone");
    assert!(
        world.buses[0].nodes().iter().all(|node| !node.failed),
        "it has no majority to call anyone failed"
    );
    assert!(world.buses[1].node(&name(0)).unwrap().failed);
    world.cut.clear();
    world.run(10_000);
    assert!(world.buses.iter().all(Bus::is_ok));
}

/// `CLUSTER INFO` must count slots and nodes by their state, because monitoring and tools rely on
/// these counts.
#[test]
fn cluster_info_counts_slots_and_nodes_by_their_state() {
    let mut world = World::settled(5, config);
    world.kill(4);
    world.run(6000);
    // Node 3 is unreachable only from node 0, so it stays a suspect.
    world.cut.insert((0, 3));
    world.run(4000);
    let epochs = world.buses.iter().map(|bus| bus.myself().epoch);
    let (newest, mine) = (epochs.max().unwrap(), world.buses[0].myself().epoch);
    let info = world.buses[0].info();
    let (counts, stats) = info.split_at(info.find("cluster_stats_").unwrap());
    let expect = format!(
        "cluster_state:fail cluster_slots_assigned:16384 cluster_slots_ok:9828 \
         cluster_slots_pfail:3276 cluster_slots_fail:3280 cluster_nodes_pfail:1 \
         cluster_nodes_fail:1 cluster_voting_nodes_pfail:1 cluster_voting_nodes_fail:1 \
         cluster_known_nodes:5 cluster_size:5 cluster_current_epoch:{newest} \
         cluster_my_epoch:{mine} "
    );
    assert_eq!(counts.replace("\r\n", " "), expect);
    let names = stats.lines().filter_map(|line| line.split_once(':'));
    let (messages, bytes): (Vec<_>, Vec<_>) =
        names.partition(|(name, _)| name.starts_with("cluster_stats_messages_"));
    assert!(messages.iter().all(|(_, count)| *count != "0"), "{stats}");
    let bytes: Vec<&str> = bytes.into_iter().map(|(name, _)| name).collect();
    let expect = [
        "cluster_stats_bytes_sent",
        "cluster_stats_bytes_received",
        "cluster_stats_pubsub_bytes_sent",
        "cluster_stats_pubsub_bytes_received",
        "cluster_stats_module_bytes_sent",
        "cluster_stats_module_bytes_received",
        "total_cluster_links_buffer_limit_exceeded",
    ];
    assert_eq!(bytes, expect);
}

/// A primary must briefly stop serving after a stall, because its replica may have taken over in
/// the meantime.
#[test]
fn stalled_primary_is_briefly_down() {
    let mut world = World::settled(3, config);
    let now = world.now;
    world.buses[0].on_absence(now);
    for _ in 0..15 {
        world.run(100);
        assert!(!world.buses[0].serves() && world.buses[1].serves());
    }
    world.run(1000);
    assert!(world.buses[0].serves());
}

/// After a long stall, a primary must not serve until its peers respond. They have had time to
/// elect its replica, while clients may still reach the primary.
#[test]
fn stalled_primary_does_not_serve_until_peers_respond() {
    let mut world = World::settled(3, config);
    world.buses[0].reconfigure(BusConfig {
        node_timeout_ms: 15_000,
        ..config(0)
    });
    world.cut = [(0, 1), (0, 2)].into();
    world.now.mono_ms += 15_000;
    let now = world.now;
    world.buses[0].on_absence(now);
    for _ in 0..100 {
        world.run(100);
        assert!(!world.buses[0].serves());
    }
}

/// A primary must ping its peers immediately after a stall. The next regular pings may be half a
/// node timeout away, and clients would have to wait that long.
#[test]
fn stalled_primary_pings_peers_immediately() {
    let mut world = World::settled(3, |n| BusConfig {
        node_timeout_ms: 60_000,
        ..config(n)
    });
    for bus in &mut world.buses {
        bus.hinder(DebugFault::NoRandomPing(true));
    }
    world.run(1000);
    let now = world.now;
    world.buses[0].on_absence(now);
    world.run(5500);
    assert!(world.buses[0].serves());
}

/// A partitioned primary must stop serving even if it stalls repeatedly, each time for less than a
/// node timeout, because the other nodes' timeouts keep running.
#[test]
fn partitioned_primary_counts_its_own_stalls() {
    let mut world = World::settled(3, config);
    world.cut = [(0, 1), (0, 2)].into();
    for _ in 0..3 {
        world.starved.insert(0);
        world.run(1500);
        world.starved.clear();
        world.run(100);
    }
    assert!(!world.buses[0].serves());
    let suspects = world.buses[0].nodes().iter().any(|node| node.suspect);
    assert!(!suspects, "stalls do not count toward suspicion");
}

/// A primary without peers must resume right after a stall, since no other node can have taken its
/// slots. It must republish the view, because the executor may have stopped serving.
#[test]
fn lone_primary_resumes_immediately() {
    let mut world = World::settled(1, config);
    world.log = Some(Vec::new());
    let now = world.now;
    world.buses[0].on_absence(now);
    world.settle();
    assert!(world.buses[0].serves());
    let log = world.log.take().unwrap();
    assert!(log.iter().any(|it| it == "0 ViewChanged"), "{log:?}");
}

/// A node must drop its queued messages after a stall. A node that a queued message reports as
/// failed may have recovered, and all recipients would trust the report.
#[test]
fn stalled_node_drops_queued_messages() {
    let mut world = World::settled(3, config);
    let now = world.now;
    world.buses[0].publish(false, b"channel", b"old");
    world.buses[0].on_absence(now);
    world.run(1000);
    assert!(world.published.is_empty());
}

#[test]
fn a_starved_node_suspects_nobody() {
    let mut world = World::settled(5, config);
    world.starved.insert(0);
    // First a stall too short for the others to suspect the node, then one long enough.
    for ms in [1500, 20_000] {
        world.run(ms);
        world.starved.remove(&0);
        // The node's timer fires before it has read any pending messages.
        let now = world.now;
        world.buses[0].on_tick(now);
        for n in 1..5 {
            let node = world.buses[0].node(&name(n)).unwrap();
            assert!(!node.suspect && !node.failed, "{n} after {ms} ms");
        }
        world.run(8000);
        for bus in &world.buses {
            assert!(
                bus.is_ok(),
                "{}",
                bus.describe_all(Reach::default(), world.now)
            );
        }
        world.starved.insert(0);
    }
    world.starved.clear();
    // Real failures are still detected.
    world.kill(3);
    world.run(6000);
    assert!(world.buses[0].node(&name(3)).unwrap().failed);
}

/// How long tests wait after `CLUSTER FORGET` of a running node (one node timeout). By then all
/// nodes have forgotten it, and it has not yet asked to rejoin.
///
/// Waiting longer would make assertions depend on ping timing, because the node is then repeatedly
/// re-added and removed again by gossip.
const REJOIN_DELAY_MS: u64 = 2000;

#[test]
fn forgotten_node_is_blacklisted_temporarily() {
    let mut world = World::settled(4, config);
    let now = world.now;
    world.buses[0].forget(&name(3), now).unwrap();
    let knows = |world: &World, n: usize| world.buses[n].node(&name(3)).is_some();
    for _ in 0..REJOIN_DELAY_MS / 100 {
        world.run(100);
        assert!(!knows(&world, 0), "regardless of gossip");
    }
    // The other nodes learn of the `FORGET` through a ping extension.
    assert!(!knows(&world, 1) && !knows(&world, 2));
    // The forgotten node keeps asking to rejoin, but no node keeps it.
    let mut known_ms = [0; 3];
    for _ in 0..100 {
        world.run(100);
        for (n, ms) in known_ms.iter_mut().enumerate() {
            *ms = if knows(&world, n) { *ms + 100 } else { 0 };
            assert!(*ms < 2000, "node {n} keeps it");
        }
    }
    world.kill(3);
    world.run(61_000);
    let now = world.now;
    assert!(
        world.buses[0].forget(&name(3), now).is_err(),
        "nothing is remembered of it"
    );
}

/// A node must not drop a member of its own Raft group when other nodes gossip a `CLUSTER FORGET`
/// for it, because the Raft group looks up its members' addresses on the bus.
#[test]
fn shard_keeps_member_forgotten_by_other_nodes() {
    let mut world = two_quorum_shards();
    world.buses[0].set_members([name(0), name(1)].into());
    let now = world.now;
    world.buses[2].forget(&name(1), now).unwrap();
    let knows = |world: &World, n: usize| world.buses[n].node(&name(1)).is_some();
    for _ in 0..REJOIN_DELAY_MS / 100 {
        world.run(100);
        assert!(knows(&world, 0) && !knows(&world, 2));
    }
    assert!(!knows(&world, 3));
    for _ in 0..50 {
        world.run(100);
        assert!(knows(&world, 0));
    }
    // Once the blacklist entry expires, the others rediscover the node, and the entry is no longer
    // gossiped.
    world.run(70_000);
    for _ in 0..50 {
        world.run(100);
        assert!((0..4).all(|n| knows(&world, n)));
    }
    // Now the shard has removed the node too.
    world.buses[0].set_members([name(0)].into());
    let now = world.now;
    world.buses[2].forget(&name(1), now).unwrap();
    world.run(REJOIN_DELAY_MS);
    assert!(!knows(&world, 0));
}

#[test]
fn reset_makes_a_node_new() {
    let mut world = World::settled(3, config);
    let now = world.now;
    world.buses[2].reset(Some(name(9)), shard(9), now);
    world.settle();
    assert_eq!(world.buses[2].node_count(), 1);
    let me = world.buses[2].myself();
    assert_eq!(
        (me.id, me.shard, me.epoch, me.slots.is_empty()),
        (name(9), shard(9), 0, true)
    );
    world.run(5000);
    assert!(
        world.buses[0].node(&name(9)).is_none(),
        "a node that was reset is not taken back under its new name"
    );
    assert!(world.buses[0].node(&name(2)).unwrap().failed);
}

/// A reset must leave no state of the old cluster behind. Leftover state would affect the next
/// cluster: votes, claims and keys pending deletion.
#[test]
fn nothing_of_the_old_cluster_outlives_a_reset() {
    let cfg = |n| BusConfig {
        announce_ip: "127.0.0.1".into(),
        ..config(n)
    };
    let mut world = World::settled(3, cfg);
    let now = world.now;
    let slot = |slot| [slot].into_iter().collect();
    world.buses[2].grant(&slot(16_000), &name(1));
    assert!(world.buses[1].take_granted(&slot(16_000), now));
    world.run(3000);
    world.buses[2].draw_slot_epoch();
    assert!(world.buses[2].set_importing(5, &name(0)));
    assert!(world.buses[2].set_migrating(16_001, &name(0)));
    let bus = &mut world.buses[2];
    assert!(bus.nodes_conf(now).contains(" slotsVacated "));
    bus.reset(Some(name(9)), shard(9), now);
    let new = Bus::new(cfg(2), name(9), shard(9), 1, now);
    assert_eq!(bus.nodes_conf(now), new.nodes_conf(now));
}

/// When a new node answers at an old node's address, its config epoch must not be recorded for the
/// old node. Otherwise the old node's own messages would carry a lower epoch and be ignored as
/// stale. Other nodes would then not see it become a replica, and would never vote for it.
#[test]
fn reused_address_is_not_attributed_to_old_node() {
    let mut world = World::settled(3, config);
    let seen = |world: &World| world.buses[0].node(&name(2)).unwrap();
    let epoch = seen(&world).epoch;
    let now = world.now;
    world.buses[2].reset(Some(name(9)), shard(9), now);
    world.buses[2].set_config_epoch(100).unwrap();
    world.run(1000);
    assert!(seen(&world).failed, "another node was found there");
    assert_eq!(seen(&world).epoch, epoch);
}

/// A restarted node that has missed a peer's address change must not broadcast that the peer has
/// failed, or the peer's replica would take over.
#[test]
fn stale_address_does_not_cause_failure_broadcast() {
    let mut world = World::settled(4, config);
    world.kill(0);
    // Give node 1 a stale address, which now belongs to node 2.
    world.disks[0] = world.disks[0].replace("7001@17001", "7002@17002");
    world.cut.insert((0, 1));
    world.restart(0);
    world.run(500);
    let seen = |n: usize| world.buses[n].node(&name(1)).unwrap();
    assert!(!seen(0).connected);
    assert_eq!([2, 3].map(|n| seen(n).failed), [false, false]);
    world.cut.clear();
    world.run(3000);
    assert!(!world.buses[0].node(&name(1)).unwrap().failed, "found");
    world.run(7000);
    for bus in &world.buses {
        assert!(
            bus.is_ok(),
            "{}",
            bus.describe_all(Reach::default(), world.now)
        );
    }
}

/// This happens when a Kubernetes node is drained. Waiting for the node timeout would stall the
/// commands that one of the two forwards to the other.
#[test]
fn nodes_that_move_together_find_each_other_before_the_node_timeout() {
    let mut world = World::settled(5, |n| BusConfig {
        node_timeout_ms: 15_000,
        ..config(n)
    });
    for n in [0, 1, 4] {
        world.kill(n);
    }
    // Each has saved an address for the other at which nothing listens.
    world.disks[0] = world.disks[0].replace("7001@17001", "7004@17004");
    world.disks[1] = world.disks[1].replace("7000@17000", "7004@17004");
    world.restart(0);
    world.restart(1);
    world.run(3000);
    assert!(world.buses[0].node(&name(1)).unwrap().connected);
    assert!(world.buses[1].node(&name(0)).unwrap().connected);
}

/// A node that restarts at a new address must learn that address. Otherwise clients that ask the
/// node for the topology would get its old address.
#[test]
fn a_node_that_comes_back_elsewhere_learns_its_own_address() {
    let mut world = World::settled(3, config);
    let ip_after_restart = |world: &mut World| {
        world.kill(0);
        world.restart(0);
        world.run(6000);
        world.buses[0].myself().ip
    };
    // One peer connects over a different network.
    world.networks.insert((1, 0), "10.0.0.1");
    assert_eq!(ip_after_restart(&mut world), "127.0.0.1");
    world.networks.insert((2, 0), "10.0.0.1");
    assert_eq!(ip_after_restart(&mut world), "10.0.0.1");
    // A loopback address is not adopted, because remote clients could not use it.
    world.networks.clear();
    assert_eq!(ip_after_restart(&mut world), "10.0.0.1");

    // Set an announced address, then unset it.
    world.buses[0].reconfigure(BusConfig {
        announce_ip: "10.0.0.2".into(),
        ..config(0)
    });
    assert_eq!(world.buses[0].myself().ip, "10.0.0.2");
    world.buses[0].reconfigure(config(0));
    world.run(4000);
    assert_eq!(world.buses[0].myself().ip, "127.0.0.1");
}

#[test]
fn same_seed_produces_same_actions() {
    let run = || {
        let mut world = World::new(4, config);
        world.log = Some(Vec::new());
        world.meet_all();
        world.run(3000);
        world.kill(3);
        world.run(5000);
        world.log.unwrap()
    };
    assert_eq!(run(), run());
}

#[test]
fn valkey_nodes_conf_round_trips() {
    let text = include_str!("golden/nodes-valkey-9.1.2.conf");
    let conf = NodesConf::parse(text).unwrap();
    assert_eq!(conf.current_epoch, 8);
    let now = Now {
        mono_ms: 5000,
        unix_ms: 1_795_213_840_000,
    };
    let bus = Bus::restore(
        BusConfig {
            announce_ip: "127.0.0.1".into(),
            ..config(0)
        },
        &conf,
        1,
        now,
    );
    assert_eq!(
        bus.my_id().to_string(),
        "e27ab0642835a025b72c35eda2b207e413d2db80"
    );
    let mut again = NodesConf::parse(&bus.nodes_conf(now)).unwrap();
    // The loading node's own settings override the file, so reset them before comparing.
    for node in again
        .nodes
        .iter_mut()
        .filter(|node| node.flags & flags::MYSELF != 0)
    {
        (node.port, node.bus_port) = (21311, 31311);
        node.hostname = "node0.example".into();
        node.human_nodename = "human0".into();
    }
    assert_eq!(again, conf);

    for (text, line, what) in [
        ("", 0, "not exactly one node is flagged as myself"),
        ("vars currentEpoch", 1, "a variable without a value"),
        ("abc", 1, "fewer than eight fields"),
        (
            "x 127.0.0.1:1@2 myself - 0 0 0 connected",
            1,
            "bad node id: one has 40 digits and lower-case letters",
        ),
    ] {
        let error = NodesConf::parse(text).unwrap_err();
        assert_eq!((error.line, error.what), (line, what));
    }
    let line = |rest: &str| format!("{} 127.0.0.1:1@2,,shard-id={} {rest}\n", name(0), shard(0));
    assert!(NodesConf::parse(&line("myself,master - 0 0 0 connected 0-16384")).is_err());
    assert!(NodesConf::parse(&line("myself,master - 0 0 0 connected [5->-zz]")).is_err());
    let open = format!(
        "myself,master - 0 0 3 connected 1 5-9 [5->-{}] [77-<-{}]",
        name(1),
        name(2)
    );
    let conf = NodesConf::parse(&line(&open)).unwrap();
    assert_eq!(
        (conf.migrating, conf.importing),
        (vec![(5, name(1))], vec![(77, name(2))])
    );
}

/// A reconnect must quickly fall back from a node's IP address to its hostname. Connections to the
/// node's old address may hang, and its shard cannot hold an election until the node is found.
#[test]
fn reconnect_falls_back_to_hostname_quickly() {
    let line = |n: usize, flags: &str| {
        let place = format!("10.0.0.{n}:1@2,node{n}.example,shard-id={}", shard(n));
        format!("{} {place} {flags} - 0 0 0 connected\n", name(n))
    };
    let text = line(0, "myself,master") + &line(1, "master");
    let conf = NodesConf::parse(&text).unwrap();
    let cfg = BusConfig {
        node_timeout_ms: 16_000,
        ..config(0)
    };
    let mut now = Now {
        mono_ms: 1_000_000,
        unix_ms: 1_700_000_000_000,
    };
    let mut bus = Bus::restore(cfg, &conf, 1, now);
    let mut tried = Vec::new();
    for _ in 0..2 {
        now.mono_ms += 5000;
        bus.on_tick(now);
        while let Some(action) = bus.poll_action(now) {
            if let Action::Connect {
                link,
                host,
                limit_ms,
                ..
            } = action
            {
                tried.push((host, limit_ms));
                bus.on_disconnected(link, now);
            }
        }
    }
    let places = ["10.0.0.1", "node1.example"].map(|host| (host.to_owned(), 4000));
    assert_eq!(tried, places);
}

#[test]
fn gossip_supplies_the_new_address_of_an_unreachable_node() {
    let mut world = World::settled(5, config);
    world.kill(1);
    world.kill(4);
    world.swap(1, 4);
    world.cut.insert((0, 1));
    world.restart(1);
    world.run(8000);
    let moved = world.buses[0].node(&name(1)).unwrap();
    assert_eq!((moved.port, moved.bus_port), (7004, 17004));
}

#[test]
fn a_dead_node_is_dialled_rarely_but_linked_as_soon_as_it_returns() {
    let mut world = World::settled(2, config);
    world.kill(1);
    world.run(20_000);
    world.log = Some(Vec::new());
    world.run(10_000);
    let actions = world.log.take().expect("a log");
    let dials = actions.iter().filter(|it| it.starts_with("0 Connect"));
    assert!((5..=10).contains(&dials.count()));
    world.restart(1);
    world.run(300);
    assert!(world.buses[0].node(&name(1)).is_some_and(|it| it.connected));
}
