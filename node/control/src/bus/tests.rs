use super::*;
use holdfast_cluster_bus::{CommittedShard, DownReason};
use holdfast_ids::ShardRole;
use holdfast_raft_log::disk::{Crash, MemDisk};
use std::path::Path;
use tokio::time::timeout;

const CONF: &str = "/node/nodes.conf";
/// A timeout that no passing test reaches.
const LIMIT: Duration = Duration::from_secs(10);

/// Starts a node without executing its initial actions.
async fn begin(disk: &MemDisk, cfg: BusConfig) -> BusNode {
    let created = disk.create_dir_all(Path::new("/node")).await;
    created.expect("a folder");
    let (files, bind) = (Arc::new(disk.clone()), ["127.0.0.1".to_owned()]);
    let started = BusNode::start(cfg, files, CONF.into(), &bind, 0, None, Tls::default());
    started.await.expect("the bus starts")
}

async fn start(disk: &MemDisk, cfg: BusConfig) -> BusNode {
    let mut node = begin(disk, cfg).await;
    node.carry_out().await.expect("there is room");
    node
}

/// Starts the only member of a durable shard.
async fn durable_node(disk: &MemDisk) -> BusNode {
    let cfg = BusConfig {
        quorum: true,
        node_timeout_ms: 100,
        ..BusConfig::default()
    };
    start(disk, cfg).await
}

/// Tells the bus that this node leads its shard and owns all slots, and asserts that the bus
/// does not block.
async fn leads(node: &mut BusNode) {
    let now = node.now();
    let truth = CommittedShard {
        // Use a new shard ID, as if the node had just joined this shard.
        shard: ShardId([7; 20]),
        role: ShardRole::Primary,
        primary: None,
        slots: SlotSet::full(),
        leaving: Vec::new(),
        claims: Vec::new(),
        put_aside: 0,
    };
    node.bus.set_self(truth, now);
    let outputs = timeout(LIMIT, node.carry_out()).await;
    let outputs = outputs.expect("it does not wait").expect("it goes on");
    assert!(outputs.contains(&BusOutput::ViewChanged));
}

/// Returns whether `nodes.conf` lists all slots.
fn has_slots(disk: &MemDisk) -> bool {
    let text = disk.content(Path::new(CONF)).unwrap_or_default();
    String::from_utf8_lossy(&text).contains(" 0-16383")
}

/// Drives the bus until `has_happened` returns true.
async fn run_until(node: &mut BusNode, has_happened: impl Fn(&BusNode) -> bool) {
    let happens = async {
        while !has_happened(node) {
            let event = node.next_event().await;
            node.on_event(event);
            node.carry_out().await.expect("the disk is well");
        }
    };
    timeout(LIMIT, happens).await.expect("it happens");
}

/// A durable node's bus must keep running while the disk hangs, so that other nodes still learn
/// that the node is alive and is the leader.
#[tokio::test]
async fn durable_bus_continues_while_disk_hangs() {
    let disk = MemDisk::new();
    let mut node = durable_node(&disk).await;
    disk.hold_syncs(true);
    leads(&mut node).await;
    assert!(!has_slots(&disk));
    // A write has already timed out, so saving must fail without waiting.
    let saved = tokio::select! {
        biased;
        saved = node.save_conf() => saved,
        () = std::future::ready(()) => panic!("it waits again"),
    };
    saved.expect_err("it says so");

    // The vote must be held, because a restart would forget it.
    let kind = (MessageType::FailoverAuthAck as u16).to_be_bytes();
    let vote = [&[0; 12][..], &kind].concat();
    node.send(LinkId(0), vote.into());
    assert!(node.vote.is_some());
    disk.hold_syncs(false);
    run_until(&mut node, |node| node.vote.is_none()).await;
    assert!(has_slots(&disk));
}

/// Checks that a durable node's bus keeps running while the disk is full. Otherwise other nodes
/// would never learn of a leader whose disk is full, and it could not serve clients.
#[tokio::test]
async fn durable_bus_continues_while_disk_is_full() {
    let disk = MemDisk::new();
    let mut node = durable_node(&disk).await;
    disk.set_capacity(Some(0));
    leads(&mut node).await;
    assert!(!has_slots(&disk));
    disk.set_capacity(None);
    run_until(&mut node, |_| has_slots(&disk)).await;

    // A new node ID must be persisted first, since the node could not restart without it.
    disk.set_capacity(Some(0));
    let (id, shard) = (node.bus.new_node_id(), node.bus.new_shard_id());
    let now = node.now();
    node.bus.reset(Some(id), shard, now);
    let named = timeout(Duration::from_millis(100), node.carry_out()).await;
    assert!(named.is_err(), "{named:?}");
}

/// Starts a non-durable node that owns one slot and is meeting another node.
async fn plain_node(disk: &MemDisk) -> BusNode {
    let cfg = BusConfig {
        node_timeout_ms: 100,
        require_full_coverage: false,
        ..BusConfig::default()
    };
    let mut node = start(disk, cfg).await;
    let (slot, now) = (SlotSet::from_ranges([(0, 0)]), node.now());
    node.bus.add_slots(&slot, now).expect("a free slot");
    node.bus.meet("127.0.0.1", 1, 1, now).expect("an address");
    node.carry_out().await.expect("there is room");
    node
}

/// A node must not take ownership of migrated slots while it cannot write `nodes.conf`. It
/// could announce the ownership only once disk space is free, possibly hours later. The old
/// owner would keep accepting writes until then, and would lose them when it deletes the slots'
/// keys.
#[tokio::test]
async fn slots_are_not_claimed_while_conf_is_unwritable() {
    let disk = MemDisk::new();
    let mut node = plain_node(&disk).await;
    let slots = SlotSet::from_ranges([(1, 1)]);
    let soon = Clock::here().now().after(Duration::from_secs(60));
    disk.set_capacity(Some(0));
    assert!(!node.take_granted(&slots, soon).await);
    disk.set_capacity(None);
    let past = Clock::here().now();
    assert!(!node.take_granted(&slots, past).await);
    assert!(node.take_granted(&slots, soon).await);
}

/// The `nodes.conf` that a node reads at startup must survive a power failure, even if the
/// previous process was killed while replacing it, because the node announces what it read.
#[tokio::test]
async fn conf_read_at_startup_survives_a_crash() {
    let disk = MemDisk::new();
    drop(plain_node(&disk).await);
    let (conf, new) = (Path::new(CONF), Path::new("/node/new"));
    disk.set_content(new, disk.content(conf).expect("a file"));
    disk.rename(new, conf).await.expect("there it is");
    disk.kill();
    drop(begin(&disk, BusConfig::default()).await);
    disk.crash(Crash::LoseUnsynced);
    assert!(disk.content(new).is_none(), "it has its old name again");
}

#[tokio::test]
async fn startup_removes_stale_temporary_files() {
    let disk = MemDisk::new();
    drop(plain_node(&disk).await);
    let left = ["/node/nodes.conf.7.tmp", "/node/other.conf.7.tmp"].map(Path::new);
    for path in left {
        disk.set_content(path, Vec::new());
    }
    drop(begin(&disk, BusConfig::default()).await);
    let stays = left.map(|path| disk.content(path).is_some());
    assert_eq!(stays, [false, true], "another node may write the other one");
}

/// Queued messages must be handled before a tick. The tick may end a write pause by timeout,
/// although a queued message already announces that another node has taken over the paused
/// slots.
#[tokio::test]
async fn queued_events_are_handled_before_a_tick() {
    let mut node = plain_node(&MemDisk::new()).await;
    let reason = DropReason::BadSignature;
    for event in [BusEvent::Tick, BusEvent::Foreign(LinkId(0), reason)] {
        node.events_in.try_send(event).expect("room");
    }
    node.on_event(BusEvent::Tick);
    assert_eq!(node.bus.stats().dropped[reason.index()], 1);
}

/// Every peer gets replies, so a peer that never reads them could exhaust this node's memory.
#[tokio::test]
async fn peer_that_reads_no_replies_is_disconnected() {
    let mut node = plain_node(&MemDisk::new()).await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await;
    let listener = listener.expect("a port");
    let address = listener.local_addr().expect("an address");
    let unknown_peer = tokio::net::TcpStream::connect(address).await;
    let unknown_peer = unknown_peer.expect("a connection");
    let (stream, peer) = listener.accept().await.expect("the same");
    let accepted = Accepted {
        unknown_peers_max: link::UNKNOWN_PEERS_MAX,
        stream: Transport::Tcp(stream),
        head: holdfast_cluster_bus::wire::SIGNATURE.to_vec(),
        node: None,
        peer: peer.ip(),
        local: None,
    };
    node.on_event(BusEvent::Accepted(Box::new(accepted)));
    let link = |node: &BusNode| {
        let mut links = node.links.iter();
        links.find(|(_, link)| link.inbound()).map(|(id, _)| *id)
    };
    let id = link(&node).expect("it is taken in");
    for is_kept in [true, false] {
        let answer = vec![0_u8; UNKNOWN_PEERS_ANSWERS_MAX_BYTES as usize];
        node.send(id, answer.into());
        node.on_event(BusEvent::Tick);
        assert_eq!(link(&node).is_some(), is_kept);
    }
    drop(unknown_peer);
}

/// A node must consider itself down after its process was stopped, because the first messages
/// that it receives may be stale.
#[tokio::test]
async fn node_is_down_after_process_was_stopped() {
    let mut node = plain_node(&MemDisk::new()).await;
    tokio::time::sleep(ABSENCE_MIN).await;
    node.on_event(BusEvent::Foreign(LinkId(0), DropReason::BadSignature));
    assert_eq!(node.bus.down_reason(), Some(DownReason::Minority));
}

/// After a machine suspend, a node must consider itself down even before any message arrives,
/// so that it does not resume writes. The suspend must be detected although `Instant` does not
/// advance during it.
#[tokio::test]
async fn node_is_down_after_machine_suspend() {
    let mut node = plain_node(&MemDisk::new()).await;
    node.heard = Clock::here().now().before(ABSENCE_MIN);
    node.handle_queued();
    assert_eq!(node.bus.down_reason(), Some(DownReason::Minority));
}

/// After a long wait for the disk, the first routing table that the executor gets must mark the
/// node as down, because its replica may have been elected meanwhile.
#[tokio::test]
async fn node_is_down_after_long_disk_wait() {
    let disk = MemDisk::new();
    let mut node = plain_node(&disk).await;
    assert_eq!(node.absence_limit(), ABSENCE_MIN);
    disk.set_capacity(Some(0));
    let (slot, now) = (SlotSet::from_ranges([(1, 1)]), node.now());
    node.bus.add_slots(&slot, now).expect("a free slot");
    let room = async {
        tokio::time::sleep(ABSENCE_MIN).await;
        disk.set_capacity(None);
    };
    let (outputs, ()) = tokio::join!(node.carry_out(), room);
    assert!(outputs.expect("room").contains(&BusOutput::ViewChanged));
    assert_eq!(node.bus.down_reason(), Some(DownReason::Minority));
}
