//! Cluster bus messages and `nodes.conf`. Whatever a node accepts, it must be able to restart from
//! the file that it saves.
#![no_main]

mod harness;

use harness::{Parser, Seeds};
use holdfast_cluster_bus::wire::{
    self, Body, Extensions, ForgottenNode, Gossip, HeaderOut, HoldfastInfo, MessageType, flags,
};
use holdfast_cluster_bus::{Action, Bus, BusConfig, Membership, NodesConf, Now, SlotClaim};
use holdfast_ids::{BITMAP_LEN, NodeId, ShardId, SlotEpoch, SlotSet};

const PARSERS: &[Parser] = &[
    (raw, packets),
    (receive, short_packets),
    (conf, || vec![conf_text().into()]),
];

const NOW: Now = Now {
    mono_ms: 100_000,
    unix_ms: 1_700_000_000_000,
};
const PEER: NodeId = NodeId([0x22; 20]);
const REPLICA: NodeId = NodeId([0x33; 20]);
/// The part of the header's slot bitmap that short packets omit. Most mutations would land there.
const OMITTED: std::ops::Range<usize> = 84..80 + BITMAP_LEN;

fn raw(packet: &[u8]) {
    let Ok(message) = wire::decode(packet) else {
        return;
    };
    assert_eq!(wire::frame_len(packet), Ok(Some(packet.len())));
    if let Body::Ping(ping) | Body::Pong(ping) | Body::Meet(ping) = message.body
        && let Some(gossip) = &ping.gossip
    {
        let again = wire::encode_ping_with_owned(
            MessageType::Ping,
            &header(&SlotSet::new()),
            gossip,
            Some(&ping.extensions),
            ping.owned,
        );
        assert_eq!(wire::decode(&again).unwrap().body, Body::Ping(ping));
    }
}

/// Completes a short packet, and delivers it on an inbound and an outbound link.
fn receive(data: &[u8]) {
    let Some((head, rest)) = data.split_at_checked(OMITTED.start) else {
        return;
    };
    let mut packet = [head, &vec![0; OMITTED.len()], rest].concat();
    let len = packet.len() as u32;
    packet[4..8].copy_from_slice(&len.to_be_bytes());
    raw(&packet);
    if wire::decode(&packet).is_err() {
        return;
    }
    for mut bus in nodes(&NodesConf::parse(&conf_text()).unwrap()) {
        let mut links = vec![bus.on_accepted("192.0.2.2", "192.0.2.1", NOW)];
        bus.on_tick(NOW);
        while let Some(action) = bus.poll_action(NOW) {
            if let Action::Connect { link, host, .. } = action
                && host == "192.0.2.2"
            {
                bus.on_connected(link, &host, "192.0.2.1", NOW);
                links.push(link);
            }
        }
        for link in links {
            let _ = bus.on_packet(link, &packet, NOW);
        }
        check_restart(bus);
    }
}

fn conf(data: &[u8]) {
    if let Ok(conf) = NodesConf::parse(&String::from_utf8_lossy(data)) {
        nodes(&conf).into_iter().for_each(check_restart);
    }
}

/// A plain and a durable node.
fn nodes(conf: &NodesConf) -> [Bus; 2] {
    [false, true].map(|quorum| {
        let config = BusConfig {
            quorum,
            ..BusConfig::default()
        };
        Bus::restore(config, conf, 1, NOW)
    })
}

fn check_restart(mut bus: Bus) {
    bus.on_tick(NOW);
    while bus.poll_action(NOW).is_some() {}
    let text = bus.nodes_conf(NOW);
    let saved = NodesConf::parse(&text).expect(&text);
    assert_eq!(saved.myself().unwrap().0, bus.my_id());
}

fn conf_text() -> String {
    let me = NodeId([0x11; 20]);
    format!(
        "{me} 192.0.2.1:1@2,a,tls-port=0,shard-id={me} myself,master - 0 0 1 connected 0-7 \
         [7->-{PEER}] [8-<-{PEER}]\n\
         {PEER} 192.0.2.2:1@2,,nodename=b,shard-id={PEER} master - 0 1 2 connected 8-15 17\n\
         {REPLICA} 192.0.2.3:1@2,,tcp-port=3,client-ipv6=::1 slave,fail? {PEER} 1 0 2 connected\n\
         vars currentEpoch 2 lastVoteEpoch 1 slotsVacated 20-21 slotsAdded 0-1 \
         slotsTaken 8-9:5.{PEER}.1.{PEER} sentinelPort {PEER}:4\n"
    )
}

fn header(slots: &SlotSet) -> HeaderOut<'_> {
    HeaderOut {
        sender: PEER,
        port: 1,
        other_port: 0,
        bus_port: 2,
        current_epoch: 3,
        config_epoch: 3,
        offset: 9,
        slots,
        replica_of: None,
        address: "192.0.2.2",
        flags: flags::PRIMARY | flags::EXTENSIONS,
        state: 0,
        mflags: 0,
        membership: Membership::Cluster,
    }
}

fn packets() -> Seeds {
    let (slots, shard) = (SlotSet::from_ranges([(6, 15)]), ShardId(PEER.0));
    let gossip = [Gossip {
        node: REPLICA,
        ping_sent_s: 0,
        pong_received_s: 1,
        address: "192.0.2.3",
        port: 1,
        bus_port: 2,
        flags: flags::REPLICA,
        other_port: 0,
    }];
    let epoch = SlotEpoch {
        taken: 6,
        by: shard,
        moves: 1,
    };
    let extensions = Extensions {
        hostname: "b".into(),
        client_ipv4: "192.0.2.9".into(),
        client_port: 5,
        forgotten: vec![ForgottenNode {
            node: NodeId([0x44; 20]),
            ttl_s: 60,
        }],
        shard: Some(shard),
        holdfast: Some(HoldfastInfo::default()),
        claims: vec![SlotClaim {
            first: 6,
            last: 15,
            epoch,
            owner: shard,
        }],
        ..Extensions::default()
    };
    let owned = wire::encode_owned(&extensions.claims);
    let replica = HeaderOut {
        sender: REPLICA,
        replica_of: Some(PEER),
        flags: flags::REPLICA,
        ..header(&slots)
    };
    let mut packets = vec![wire::encode_publish_light(true, b"channel", b"text")];
    for from in &[header(&slots), replica] {
        packets.extend([
            wire::encode_fail(from, &REPLICA),
            wire::encode_update(from, &REPLICA, 4, &slots),
            wire::encode_publish(from, false, b"channel", b"text"),
            wire::encode_bare(MessageType::FailoverAuthRequest, from),
        ]);
        for kind in [MessageType::Ping, MessageType::Pong, MessageType::Meet] {
            packets.push(wire::encode_ping_with_owned(
                kind,
                from,
                &gossip,
                Some(&extensions),
                &owned,
            ));
        }
    }
    packets.into_iter().map(Vec::from).collect()
}

fn short_packets() -> Seeds {
    let full = packets().into_iter().filter(|it| it.len() > OMITTED.end);
    full.map(|it| [&it[..OMITTED.start], &it[OMITTED.end..]].concat())
        .collect()
}
