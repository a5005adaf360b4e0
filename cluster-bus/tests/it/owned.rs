//! Tests for how a shard's leader advertises the slots that its log owns.

use holdfast_cluster_bus::wire::{
    Body, HeaderOut, Membership, MessageType, decode, decode_owned, encode_ping, mflags,
};
use holdfast_cluster_bus::{Action, Bus, BusConfig, CommittedShard, Now, SlotClaim};
use holdfast_ids::{NodeId, ShardId, ShardRole, SlotEpoch, SlotSet};

const NOW: Now = Now {
    mono_ms: 1_000_000,
    unix_ms: 1_700_000_000_000,
};

/// Builds a leader that owns every second slot.
fn leader() -> (Bus, Vec<SlotClaim>) {
    let shard = ShardId([1; 20]);
    let claim = |slot| SlotClaim {
        first: slot,
        last: slot,
        epoch: SlotEpoch {
            taken: 7,
            by: shard,
            moves: u32::from(slot < 100),
        },
        owner: shard,
    };
    let claims: Vec<SlotClaim> = (0..16384).step_by(2).map(claim).collect();
    let cfg = BusConfig {
        quorum: true,
        ..BusConfig::default()
    };
    let mut bus = Bus::new(cfg, NodeId([2; 20]), shard, 1, NOW);
    let truth = CommittedShard {
        shard,
        role: ShardRole::Primary,
        primary: None,
        slots: claims.iter().map(|claim| claim.first).collect(),
        leaving: Vec::new(),
        claims: claims.clone(),
        put_aside: 0,
    };
    bus.set_self(truth, NOW);
    (bus, claims)
}

/// Returns the reply to a ping with these message flags.
fn answer(bus: &mut Bus, mflags: u8) -> bytes::Bytes {
    let slots = SlotSet::new();
    let header = HeaderOut {
        sender: NodeId([3; 20]),
        port: 7001,
        other_port: 0,
        bus_port: 17001,
        current_epoch: 0,
        config_epoch: 0,
        offset: 0,
        slots: &slots,
        replica_of: None,
        address: "",
        flags: 1,
        state: 0,
        mflags,
        membership: Membership::Cluster,
    };
    let link = bus.on_accepted("127.0.0.1", "127.0.0.1", NOW);
    let ping = encode_ping(MessageType::Ping, &header, &[], None);
    // The sender is unknown, but still gets a reply.
    let _ = bus.on_packet(link, &ping, NOW);
    let mut actions = std::iter::from_fn(|| bus.poll_action(NOW));
    let answer = actions.find_map(|action| match action {
        Action::Send { packet, link: to } if to == link => Some(packet),
        _ => None,
    });
    answer.expect("an answer")
}

/// A message must stay small even if the shard's slots are scattered. Every message repeats all
/// claims, and these would take 448 KiB if listed individually.
#[test]
fn scattered_slots_make_no_long_messages() {
    let (mut bus, claims) = leader();
    let packet = answer(&mut bus, mflags::OWNED_BY_EPOCH);
    assert!(packet.len() < 8192, "{} bytes", packet.len());
    let Ok(Body::Pong(body)) = decode(&packet).map(|message| message.body) else {
        panic!("a pong");
    };
    assert!(body.extensions.claims.is_empty());
    let shard = body.extensions.shard.expect("it names its shard");
    assert!(decode_owned(body.owned, shard).iter().eq(&claims));
}

#[test]
fn older_node_receives_individual_claims() {
    let (mut bus, claims) = leader();
    let packet = answer(&mut bus, 0);
    let Ok(Body::Pong(body)) = decode(&packet).map(|message| message.body) else {
        panic!("a pong");
    };
    assert_eq!(body.extensions.claims, claims);
    assert!(body.owned.is_empty());
}
