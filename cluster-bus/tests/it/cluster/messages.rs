//! Tests for individual messages: votes, updates, pub/sub and invalid input.

use super::{half, lead, owning, quorum, third, three_shards, two_quorum_shards};
use crate::world::{World, config, name, shard};
use holdfast_cluster_bus::wire::{
    Body, DropReason, Extensions, ForgottenNode, Gossip, HeaderOut, HoldfastInfo, Membership,
    MessageType, decode, encode_bare, encode_ping, encode_update, flags, mflags,
};
use holdfast_cluster_bus::{Action, Bus, DebugFault, NodesConf, Now, Reach};
use holdfast_ids::{NodeId, ShardRole, SlotSet};

/// Builds a header as node `from` would send it.
fn forged<'a>(from: usize, slots: &'a SlotSet) -> HeaderOut<'a> {
    HeaderOut {
        sender: name(from),
        port: 7000 + from as u16,
        other_port: 0,
        bus_port: 17000 + from as u16,
        current_epoch: 100,
        config_epoch: 100,
        offset: 1,
        slots,
        replica_of: None,
        address: "127.0.0.1",
        flags: flags::PRIMARY | flags::MYSELF,
        state: 0,
        mflags: 0,
        membership: Membership::Cluster,
    }
}

fn drain(bus: &mut Bus, now: Now) -> Vec<Action> {
    std::iter::from_fn(|| bus.poll_action(now)).collect()
}

fn is_vote(action: &Action) -> bool {
    match action {
        Action::Send { packet, .. } => {
            decode(packet).unwrap().body.message_type() == MessageType::FailoverAuthAck
        }
        _ => false,
    }
}

#[test]
fn vote_is_persisted_before_sending_and_granted_once_per_epoch() {
    let mut world = World::settled(4, config);
    let now = world.now;
    // Node 3 becomes a replica of node 2, which fails.
    let slots = SlotSet::from_bitmap(&{
        let mut bitmap = Vec::new();
        world.buses[2].myself().slots.write_bitmap(&mut bitmap);
        bitmap.try_into().unwrap()
    });
    let epoch = world.buses[2].myself().epoch;
    let link = world.buses[0].on_accepted("127.0.0.1", "127.0.0.1", now);
    let replica = HeaderOut {
        replica_of: Some(name(2)),
        flags: flags::REPLICA,
        current_epoch: epoch + 10,
        config_epoch: epoch,
        ..forged(3, &slots)
    };
    let bus = &mut world.buses[0];
    bus.on_packet(
        link,
        &encode_ping(MessageType::Ping, &replica, &[], None),
        now,
    )
    .unwrap();
    drain(bus, now);
    let request = encode_bare(MessageType::FailoverAuthRequest, &replica);
    bus.on_packet(link, &request, now).unwrap();
    assert!(!drain(bus, now).iter().any(is_vote), "its primary is up");

    let bus = &mut world.buses[0];
    let none = SlotSet::new();
    let teller = forged(1, &none);
    let teller = HeaderOut {
        current_epoch: epoch + 10,
        config_epoch: 0,
        replica_of: Some(name(2)),
        ..teller
    };
    let other = bus.on_accepted("127.0.0.1", "127.0.0.1", now);
    bus.on_packet(
        other,
        &holdfast_cluster_bus::wire::encode_fail(&teller, &name(2)),
        now,
    )
    .unwrap();
    drain(bus, now);
    bus.on_packet(link, &request, now).unwrap();
    let actions = drain(bus, now);
    let vote = actions.iter().position(is_vote).expect("a vote");
    let saved = actions.iter().position(|action| {
        matches!(action, Action::Persist { text, sync: true }
        if text.contains(&format!("lastVoteEpoch {}", epoch + 10)))
    });
    assert!(saved.expect("it is persisted") < vote);
    bus.on_packet(link, &request, now).unwrap();
    assert!(!drain(bus, now).iter().any(is_vote), "once an epoch");
}

/// An asynchronous replica of a Raft-replicated shard must get no failover votes, because Raft
/// chooses that shard's primary. Such a replica can arise without an operator: a Valkey primary
/// automatically becomes a replica of the node that takes its last slot.
#[test]
fn plain_replica_of_durable_shard_gets_no_votes() {
    let mut world = World::new(4, |n| if n == 3 { config(n) } else { quorum(n) });
    world.meet_all();
    for n in 0..3 {
        lead(&mut world, n, n, third(n as u16));
    }
    world.run(5000);
    let now = world.now;
    let bus = &mut world.buses[0];
    let slots = third(2);
    let replica = HeaderOut {
        replica_of: Some(name(2)),
        flags: flags::REPLICA,
        config_epoch: bus.node(&name(2)).unwrap().epoch,
        // As in `CLUSTER FAILOVER FORCE`, request votes without waiting for a failure.
        mflags: mflags::FORCE_ACK,
        ..forged(3, &slots)
    };
    let link = bus.on_accepted("127.0.0.1", "127.0.0.1", now);
    let ping = encode_ping(MessageType::Ping, &replica, &[], None);
    bus.on_packet(link, &ping, now).unwrap();
    assert_eq!(bus.node(&name(3)).unwrap().primary, Some(name(2)));
    let request = encode_bare(MessageType::FailoverAuthRequest, &replica);
    bus.on_packet(link, &request, now).unwrap();
    assert!(!drain(bus, now).iter().any(is_vote));
}

#[test]
fn an_update_corrects_a_stale_claim() {
    let mut world = World::settled(3, config);
    let now = world.now;
    let bus = &mut world.buses[0];
    let link = bus.on_accepted("127.0.0.1", "127.0.0.1", now);
    let none = SlotSet::new();
    let claim = SlotSet::from_ranges([(0, 3)]);
    let sender = HeaderOut {
        slots: &none,
        current_epoch: 50,
        config_epoch: 1,
        ..forged(1, &none)
    };
    bus.on_packet(link, &encode_update(&sender, &name(2), 50, &claim), now)
        .unwrap();
    drain(bus, now);
    assert_eq!(world.owner(0, 2), Some(2));
    let lost = SlotSet::from_ranges([(0, 3)]);
    assert!(!world.buses[0].myself().slots.intersects(&lost));
}

#[test]
fn unknown_senders_and_garbage_change_nothing() {
    let mut world = World::settled(3, config);
    let before = world.buses[0].describe_all(Reach::default(), world.now);
    let now = world.now;
    let link = world.buses[0].on_accepted("10.9.9.9", "127.0.0.1", now);
    let all = SlotSet::full();
    let unknown_peer = HeaderOut {
        sender: name(100),
        ..forged(1, &all)
    };
    for packet in [
        encode_ping(MessageType::Ping, &unknown_peer, &[], None),
        encode_update(&unknown_peer, &name(1), 1000, &all),
        encode_bare(MessageType::FailoverAuthRequest, &unknown_peer),
    ] {
        assert!(world.buses[0].on_packet(link, &packet, now).is_err());
    }
    for noise in [&b"GET / HTTP/1.0\r\n\r\n"[..], &[0; 5000], b"RCmb"] {
        assert!(world.buses[0].on_packet(link, noise, now).is_err());
    }
    assert_eq!(
        world.buses[0].describe_all(Reach::default(), world.now),
        before
    );
    assert_eq!(world.buses[0].stats().dropped.iter().sum::<u64>(), 6);
}

/// A dropped message must count as received, so that `CLUSTER INFO` shows that a `MEET` is being
/// retried.
#[test]
fn dropped_message_counts_as_received() {
    let mut world = World::new(2, config);
    let meet = MessageType::Meet;
    world.buses[1].hinder(DebugFault::DropPackets(meet as i64));
    world.buses[1].hinder(DebugFault::CloseOnDrop(true));
    world.meet(0, 1);
    world.run(1000);
    let received = |world: &World| world.buses[1].stats().received[meet as usize];
    assert!(received(&world) > 2);
    assert_eq!(world.buses[1].node_count(), 1);
    world.buses[1].hinder(DebugFault::DropPackets(-1));
    world.run(1000);
    assert_eq!(world.buses[1].node_count(), 2);
    let sent = world.buses[0].stats().sent[meet as usize];
    assert_eq!(received(&world), sent);
}

/// A node must reject messages with implausibly high epochs. If it accepted `u64::MAX`, no later
/// claim or election could use a greater epoch.
#[test]
fn implausibly_high_epochs_are_rejected() {
    let mut world = three_shards();
    let now = world.now;
    let before = world.buses[1].next_slot_epoch();
    let slots = SlotSet::new();
    for (current_epoch, config_epoch) in [(u64::MAX, 1), (1, u64::MAX)] {
        let foe = HeaderOut {
            current_epoch,
            config_epoch,
            ..forged(0, &slots)
        };
        let link = world.buses[1].on_accepted("127.0.0.1", "127.0.0.1", now);
        let packet = encode_ping(MessageType::Ping, &foe, &[], None);
        let taken = world.buses[1].on_packet(link, &packet, now);
        assert_eq!(taken, Err(DropReason::EpochTooHigh));
    }
    assert_eq!(world.buses[1].next_slot_epoch(), before);
}

/// If an unknown peer raises a node's epochs, in small steps or all at once, the other nodes must
/// not reject that node and mark it as permanently failed.
#[test]
fn node_stays_accepted_after_unknown_peer_raises_its_epochs() {
    let mut world = three_shards();
    let (now, none) = (world.now, SlotSet::new());
    let latest = now.unix_ms << 20;
    let link = world.buses[1].on_accepted("127.0.0.1", "127.0.0.1", now);
    for current_epoch in [1 << 32, 2 << 32, 3 << 32, latest] {
        let foe = HeaderOut {
            current_epoch,
            config_epoch: 0,
            ..forged(0, &none)
        };
        let packet = encode_bare(MessageType::FailoverAuthRequest, &foe);
        world.buses[1].on_packet(link, &packet, now).unwrap();
    }
    world.run(10_000);
    for bus in &world.buses {
        assert!(bus.next_slot_epoch() > latest);
        assert!(bus.nodes().iter().all(|node| !node.failed && !node.suspect));
    }
}

/// Even a node without peers must reject an epoch of `u64::MAX`. It may already have slots and
/// data, and it could never win them back from a node that claimed them under that epoch.
#[test]
fn lone_node_rejects_maximum_epoch() {
    let mut world = World::new(1, quorum);
    let (now, none) = (world.now, SlotSet::new());
    let bus = &mut world.buses[0];
    let link = bus.on_accepted("127.0.0.1", "127.0.0.1", now);
    let foe = HeaderOut {
        current_epoch: u64::MAX,
        ..forged(1, &none)
    };
    let packet = encode_ping(MessageType::Meet, &foe, &[], None);
    let taken = bus.on_packet(link, &packet, now);
    assert_eq!(taken, Err(DropReason::EpochTooHigh));
}

/// A ping with the same shard ID but another lineage number says that an operator has rebuilt the
/// shard elsewhere. The leader must ignore that on an inbound link, where anyone can impersonate a
/// node. Otherwise a forged ping could make it stop serving or shut down.
#[test]
fn leader_ignores_lineage_on_inbound_link() {
    for lines in [vec![7], vec![7, 9]] {
        let mut world = two_quorum_shards();
        let now = world.now;
        let bus = &mut world.buses[0];
        bus.set_lines(lines);
        let none = SlotSet::new();
        let said = Extensions {
            shard: Some(shard(0)),
            holdfast: Some(HoldfastInfo {
                quorum: true,
                followed: true,
                ..HoldfastInfo::default()
            }),
            line: 3,
            ..Extensions::default()
        };
        let link = bus.on_accepted("127.0.0.1", "127.0.0.1", now);
        let packet = encode_ping(MessageType::Ping, &forged(2, &none), &[], Some(&said));
        bus.on_packet(link, &packet, now).unwrap();
        assert!(!bus.is_outlived() && bus.rival().is_none());
    }
}

/// Builds a gossip entry about a primary.
fn told(node: NodeId) -> Gossip<'static> {
    Gossip {
        node,
        ping_sent_s: 0,
        pong_received_s: 0,
        address: "127.0.0.1",
        port: 7002,
        bus_port: 17002,
        flags: flags::PRIMARY,
        other_port: 0,
    }
}

/// Delivers a ping with `entry` from node 3 of [`two_quorum_shards`] to its primary, and returns
/// the primary's actions.
fn gossip_from_replica(world: &mut World, entry: Gossip<'_>) -> Vec<Action> {
    let (now, slots, bus) = (world.now, half(false), &mut world.buses[2]);
    let header = HeaderOut {
        replica_of: Some(name(2)),
        flags: flags::REPLICA | flags::MYSELF,
        current_epoch: 0,
        config_epoch: bus.myself().epoch,
        ..forged(3, &slots)
    };
    let link = bus.on_accepted("127.0.0.1", "127.0.0.1", now);
    let packet = encode_ping(MessageType::Ping, &header, &[entry], None);
    bus.on_packet(link, &packet, now).unwrap();
    drain(bus, now)
}

/// A peer also gossips about the receiver if it suspects it, with an address that may be stale.
#[test]
fn node_adopts_only_an_address_that_a_peer_has_dialed() {
    let mut world = two_quorum_shards();
    for (flags, expected) in [
        (flags::PRIMARY | flags::PFAIL, "127.0.0.1"),
        (flags::MYSELF | flags::NOADDR, "192.0.2.1"),
    ] {
        let entry = Gossip {
            address: "192.0.2.1",
            flags,
            ..told(name(2))
        };
        gossip_from_replica(&mut world, entry);
        assert_eq!(world.buses[2].myself().ip, expected);
    }
}

#[test]
fn small_cluster_names_the_successor_of_a_reported_node_once_per_timeout() {
    let mut world = two_quorum_shards();
    world.kill(0);
    lead(&mut world, 1, 0, half(true));
    let is_update = |action: &Action| match action {
        Action::Send { packet, .. } => {
            decode(packet).unwrap().body.message_type() == MessageType::Update
        }
        _ => false,
    };
    for _ in 0..5 {
        for is_answered in [true, false] {
            let report = Gossip {
                flags: flags::PRIMARY | flags::PFAIL,
                ..told(name(0))
            };
            let actions = gossip_from_replica(&mut world, report);
            assert_eq!(actions.iter().any(is_update), is_answered);
        }
        world.now.mono_ms += quorum(2).node_timeout_ms;
    }
}

fn forgotten(nodes: impl IntoIterator<Item = NodeId>, ttl_s: u64) -> Extensions {
    let nodes = nodes.into_iter();
    Extensions {
        forgotten: nodes.map(|node| ForgottenNode { node, ttl_s }).collect(),
        ..Extensions::default()
    }
}

/// A node must cap the TTL of a gossiped `CLUSTER FORGET` entry, because any peer can send one.
/// With a huge TTL, an operator could never re-add the named node: gossip would keep removing it
/// for as long as any node has the entry.
#[test]
fn gossiped_blacklist_ttl_is_capped() {
    let mut world = World::settled(3, config);
    let (now, none) = (world.now, SlotSet::new());
    let bus = &mut world.buses[0];
    let link = bus.on_accepted("127.0.0.1", "127.0.0.1", now);
    let gone = forgotten([name(2)], u64::MAX);
    let packet = encode_ping(MessageType::Ping, &forged(1, &none), &[], Some(&gone));
    bus.on_packet(link, &packet, now).unwrap();
    assert!(bus.node(&name(2)).is_none());

    let news = [told(name(2))];
    let packet = encode_ping(MessageType::Ping, &forged(1, &none), &news, None);
    for (after_ms, is_known) in [(59_000, false), (61_000, true)] {
        let later = Now {
            mono_ms: now.mono_ms + after_ms,
            unix_ms: now.unix_ms + after_ms,
        };
        bus.on_packet(link, &packet, later).unwrap();
        assert_eq!(bus.node(&name(2)).is_some(), is_known);
    }
}

/// A node must cap the number of blacklist entries that it accepts from gossip. Every message lists
/// all forgotten nodes, and other nodes would reject an oversized message.
#[test]
fn gossiped_blacklist_size_is_capped() {
    const AT_ONCE: u32 = 2000;

    let mut world = World::settled(2, config);
    let (now, none) = (world.now, SlotSet::new());
    let bus = &mut world.buses[0];
    let link = bus.on_accepted("127.0.0.1", "127.0.0.1", now);
    for round in 0..3 {
        let names = (0..AT_ONCE).map(|n| {
            let mut bytes = [0xee; 20];
            bytes[..4].copy_from_slice(&(round * AT_ONCE + n).to_be_bytes());
            NodeId(bytes)
        });
        let names: Vec<NodeId> = names.collect();
        let news: Vec<Gossip> = names.iter().map(|id| told(*id)).collect();
        let gone = forgotten(names, 60);
        let packet = encode_ping(MessageType::Ping, &forged(1, &none), &news, Some(&gone));
        bus.on_packet(link, &packet, now).unwrap();
    }
    drain(bus, now);
    let packet = encode_ping(MessageType::Ping, &forged(1, &none), &[], None);
    bus.on_packet(link, &packet, now).unwrap();
    let count = |action: &Action| match action {
        Action::Send { packet, .. } => match decode(packet).unwrap().body {
            Body::Pong(body) => Some(body.extensions.forgotten.len()),
            _ => None,
        },
        _ => None,
    };
    let named = drain(bus, now).iter().find_map(count);
    assert_eq!(named, Some(4096));
}

/// A node that announces an invalid address must be located by the source address of its messages,
/// because Valkey can announce any text as its address.
#[test]
fn node_with_invalid_announced_address_is_found() {
    let mut world = World::settled(2, config);
    let (now, none) = (world.now, SlotSet::new());
    let bus = &mut world.buses[0];
    let told = Gossip {
        address: "[::1]",
        ..told(name(2))
    };
    let link = bus.on_accepted("127.0.0.1", "127.0.0.1", now);
    let packet = encode_ping(MessageType::Ping, &forged(1, &none), &[told], None);
    bus.on_packet(link, &packet, now).unwrap();
    assert_eq!(bus.node(&name(2)).unwrap().ip, "");

    let link = bus.on_accepted("127.0.0.1", "127.0.0.1", now);
    let from = HeaderOut {
        address: "[::1]",
        ..forged(2, &none)
    };
    let packet = encode_ping(MessageType::Ping, &from, &[], None);
    bus.on_packet(link, &packet, now).unwrap();
    let found = bus.node(&name(2)).unwrap();
    assert_eq!((found.ip.as_str(), found.failed), ("127.0.0.1", false));
}

#[test]
fn published_messages_reach_all_nodes_or_the_shard() {
    let mut world = two_quorum_shards();
    world.buses[0].publish(false, b"news", b"to all");
    world.buses[0].publish(true, b"{x}news", b"to the shard");
    world.settle();
    let heard = |text: &[u8]| -> Vec<usize> {
        let mut nodes: Vec<usize> = world
            .published
            .iter()
            .filter(|(_, m)| m == text)
            .map(|(n, _)| *n)
            .collect();
        nodes.sort_unstable();
        nodes
    };
    assert_eq!(heard(b"to all"), [1, 2, 3]);
    assert_eq!(heard(b"to the shard"), [1]);
}

/// Published messages must carry the full header for peers that do not support the light one, such
/// as Valkey before 8.0.
#[test]
fn an_old_server_gets_published_messages_with_a_full_header() {
    let mut world = World::settled(2, config);
    let (now, none) = (world.now, SlotSet::new());
    for (light, has_header) in [(flags::LIGHT_PUBLISH, false), (0, true)] {
        let bus = &mut world.buses[0];
        let from = forged(1, &none);
        let from = HeaderOut {
            flags: from.flags | light,
            ..from
        };
        let link = bus.on_accepted("127.0.0.1", "127.0.0.1", now);
        let packet = encode_ping(MessageType::Ping, &from, &[], None);
        bus.on_packet(link, &packet, now).unwrap();
        drain(bus, now);
        let text = [b'x'; 10_000];
        bus.publish(false, b"news", &text);
        let sent = drain(bus, now);
        let [Action::Send { packet, .. }] = &sent[..] else {
            panic!("{sent:?}");
        };
        assert_eq!(decode(packet).unwrap().header.is_some(), has_header);
        let body = decode(packet).unwrap().body;
        assert!(matches!(body, Body::Publish { channel: b"news", message, .. } if message == text));
    }
}

#[test]
fn only_the_smaller_id_resolves_a_current_epoch_collision() {
    // The sender, how far its epochs are above that of node 1, and whether node 1 takes a new one.
    for (from, leads, resolves) in [(2, &[0][..], true), (0, &[0], false), (2, &[1, 0], false)] {
        let mut world = World::settled(3, config);
        let slots = world.buses[from].myself().slots;
        let (now, bus) = (world.now, &mut world.buses[1]);
        let (epoch, _) = bus.raise_epoch();
        let link = bus.on_accepted("127.0.0.1", "127.0.0.1", now);
        for lead in leads {
            let header = HeaderOut {
                config_epoch: epoch + lead,
                ..forged(from, &slots)
            };
            let ping = encode_ping(MessageType::Ping, &header, &[], None);
            bus.on_packet(link, &ping, now).unwrap();
        }
        assert_eq!(bus.myself().epoch > epoch, resolves, "{from} {leads:?}");
    }
}

#[test]
fn a_node_that_answers_at_its_hostname_gets_the_resolved_address() {
    let line = |n: usize, flags: &str| {
        let place = format!("127.0.1.{n}:700{n}@1700{n},node{n}.example");
        format!("{} {place} {flags} - 0 0 0 connected\n", name(n))
    };
    let conf = NodesConf::parse(&(line(0, "myself,master") + &line(1, "master"))).unwrap();
    let mut now = World::new(0, config).now;
    let mut bus = Bus::restore(config(0), &conf, 1, now);
    let mut by_name = None;
    for _ in 0..2 {
        now.mono_ms += 500;
        bus.on_tick(now);
        for action in drain(&mut bus, now) {
            match action {
                Action::Connect { link, host, .. } if host == "node1.example" => {
                    by_name = Some(link)
                }
                Action::Connect { link, .. } => bus.on_disconnected(link, now),
                _ => {}
            }
        }
    }
    let (link, none) = (by_name.unwrap(), SlotSet::new());
    bus.on_connected(link, "127.0.2.1", "127.0.0.1", now);
    assert_eq!(bus.node(&name(1)).unwrap().ip, "127.0.1.1");
    let header = HeaderOut {
        address: "",
        ..forged(1, &none)
    };
    let pong = encode_ping(MessageType::Pong, &header, &[], None);
    bus.on_packet(link, &pong, now).unwrap();
    assert_eq!(bus.node(&name(1)).unwrap().ip, "127.0.2.1");
}

#[test]
fn a_link_belongs_to_a_node_only_after_the_handshake() {
    let mut world = World::new(1, config);
    world.meet(0, 1);
    let (now, bus) = (world.now, &mut world.buses[0]);
    bus.on_tick(now);
    let link = drain(bus, now).into_iter().find_map(|action| match action {
        Action::Connect { link, .. } => Some(link),
        _ => None,
    });
    let link = link.unwrap();
    bus.on_connected(link, "127.0.0.1", "127.0.0.1", now);
    assert_eq!((bus.node_of(link), bus.is_invitation(link)), (None, true));
    assert_eq!(bus.other_ids().count(), 0);
    let pong = encode_ping(MessageType::Pong, &forged(1, &SlotSet::new()), &[], None);
    bus.on_packet(link, &pong, now).unwrap();
    assert_eq!(
        (bus.node_of(link), bus.is_invitation(link)),
        (Some(name(1)), false)
    );
    assert_eq!(Vec::from_iter(bus.other_ids()), [name(1)]);
}

#[test]
fn only_a_majority_of_other_servers_can_elect_their_replica_of_a_durable_shard() {
    // The nodes that are not Holdfast, and the flags of the replica, which is node 3.
    for (foreign, extra, is_electable) in [
        (&[1, 2, 3][..], 0, true),
        (&[1, 2, 3], flags::NOFAILOVER, false),
        (&[1, 2], 0, false),
        (&[1, 3], 0, false),
    ] {
        let mut world = World::new(4, |n| if n == 0 { quorum(n) } else { config(n) });
        lead(&mut world, 0, 0, third(0));
        for n in [1, 2] {
            world.buses[n]
                .add_slots(&third(n as u16), world.now)
                .unwrap();
        }
        world.meet_all();
        world.run(5000);
        let (now, bus) = (world.now, &mut world.buses[0]);
        for n in 1..4 {
            let primary = bus.node(&name(n % 3)).unwrap();
            let mut header = forged(n, &primary.slots);
            header.config_epoch = primary.epoch;
            if n == 3 {
                (header.replica_of, header.flags) = (Some(name(0)), flags::REPLICA | extra);
            }
            let mut ping = encode_ping(MessageType::Ping, &header, &[], None).to_vec();
            if foreign.contains(&n) {
                // Other servers send zeros instead of `HOLDFAST_MARK`.
                ping[2216..2224].fill(0);
            }
            let link = bus.on_accepted("127.0.0.1", "127.0.0.1", now);
            bus.on_packet(link, &ping, now).unwrap();
        }
        let expected = Vec::from_iter(is_electable.then(|| name(3)));
        assert_eq!(bus.electable_replicas(), expected, "{foreign:?} {extra}");
    }
}

/// Slot epochs decide between shards, but config epochs decide within one. A delayed message from a
/// former leader must not redirect clients to it, either in its own shard or in the shard whose
/// claim it has beaten.
#[test]
fn a_former_leader_does_not_regain_slots_through_the_claim_of_its_shard() {
    let mut world = World::new(4, quorum);
    let elect = |world: &mut World, leader: usize| {
        for n in 0..3 {
            let mut truth = owning(0, 0, 99, 9);
            if n != leader {
                (truth.role, truth.primary) = (ShardRole::Replica, Some(name(leader)));
            }
            world.buses[n].set_followed(n == leader, world.now);
            world.buses[n].set_self(truth, world.now);
        }
        world.run(3000);
        world.agreed(50, leader);
    };
    world.buses[3].set_self(owning(3, 0, 16383, 1), world.now);
    world.meet_all();
    world.run(4000);
    elect(&mut world, 0);
    let former = world.buses[0].myself();
    world.kill(0);
    elect(&mut world, 1);

    let header = HeaderOut {
        current_epoch: former.epoch,
        config_epoch: former.epoch,
        ..forged(0, &former.slots)
    };
    let ping = encode_ping(MessageType::Ping, &header, &[], None);
    for bus in &mut world.buses[1..] {
        let link = bus.on_accepted("127.0.0.1", "127.0.0.1", world.now);
        bus.on_packet(link, &ping, world.now).unwrap();
    }
    world.agreed(50, 1);
}
