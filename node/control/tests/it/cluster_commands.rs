//! Tests the replies of `CLUSTER` subcommands and the requests that they send to the shard.

use bytes::Bytes;
use holdfast_cluster_bus::{Action, Bus, BusConfig, CommittedShard, LinkId, NodesConf, Now, Reach};
use holdfast_control::cluster::{
    AsyncShard, Call, ClusterCtl, ClusterOptions, EndpointType, Outcome, ShardControl, ShardError,
    ShardRequest, Token, last_known_routing, next_routing,
};
use holdfast_executor::core::routing::Route;
use holdfast_ids::{NodeId, ShardId, ShardRole, SlotSet};
use holdfast_resp::Proto;
use std::collections::BTreeMap;

const NOW: Now = Now {
    mono_ms: 1_000_000,
    unix_ms: 1_700_000_000_000,
};

/// A mock shard that records its requests.
struct RecordingShard {
    leads: bool,
    asked: Vec<(Token, ShardRequest)>,
}

impl ShardControl for RecordingShard {
    fn is_quorum(&self) -> bool {
        true
    }
    fn is_leader(&self) -> bool {
        self.leads
    }
    fn request(&mut self, token: Token, request: ShardRequest) -> Result<(), ShardError> {
        self.asked.push((token, request));
        Ok(())
    }
}

fn name(n: u8) -> NodeId {
    NodeId([n; 20])
}

fn bus(quorum: bool) -> Bus {
    let cfg = BusConfig {
        quorum,
        announce_ip: "10.0.0.1".into(),
        port: 7000,
        bus_port: 17000,
        ..BusConfig::default()
    };
    Bus::new(cfg, name(1), ShardId([0x51; 20]), 7, NOW)
}

struct Setup {
    bus: Bus,
    ctl: ClusterCtl,
    shard: Box<dyn ShardControl>,
    empty: bool,
    keys: u64,
    /// Whether the replicas have acknowledged the command.
    replicated: bool,
    reach: Reach,
}

fn setup() -> Setup {
    Setup {
        bus: bus(false),
        ctl: ClusterCtl::default(),
        shard: Box::new(AsyncShard),
        empty: true,
        keys: 0,
        replicated: true,
        reach: Reach::default(),
    }
}

impl Setup {
    fn run(&mut self, words: &str) -> (Outcome, String) {
        self.run_as(words, Proto::Resp2)
    }

    fn run_as(&mut self, words: &str, proto: Proto) -> (Outcome, String) {
        let argv: Vec<Bytes> = format!("CLUSTER {words}")
            .split(' ')
            .map(|word| Bytes::from(word.to_owned()))
            .collect();
        let call = Call {
            is_replicated: self.replicated,
            argv: &argv,
            proto,
            keyspace_empty: self.empty,
            keys_in_slot: self.keys,
            reach: self.reach,
            now: NOW,
        };
        let mut reply = Vec::new();
        let outcome = self
            .ctl
            .command(&mut self.bus, &mut *self.shard, &call, &mut reply);
        (outcome, String::from_utf8_lossy(&reply).into_owned())
    }

    #[track_caller]
    fn check(&mut self, words: &str, expect: &str) {
        let (outcome, reply) = self.run(words);
        assert_eq!(
            (outcome, reply.trim_end()),
            (Outcome::Done, expect),
            "{words}"
        );
    }
}

#[test]
fn errors_match_valkey() {
    let mut s = setup();
    let other = name(2);
    for (words, expect) in [
        (
            "NOSUCH",
            "-ERR unknown subcommand 'NOSUCH'. Try CLUSTER HELP.",
        ),
        (
            "MEET 1.2.3.4",
            "-ERR wrong number of arguments for 'cluster|meet' command",
        ),
        (
            "NODES now",
            "-ERR wrong number of arguments for 'cluster|nodes' command",
        ),
        ("MEET 1.2.3.4 x", "-ERR Invalid base port specified: x"),
        ("MEET 1.2.3.4 0", "-ERR Port number is out of range"),
        (
            "MEET 1.2.3.4 60000",
            "-ERR Cluster bus port number is out of range",
        ),
        ("MEET 1.2.3.4 7000 y", "-ERR Invalid bus port specified: y"),
        (
            "MEET nowhere 7000",
            "-ERR Invalid node address specified: nowhere:7000",
        ),
        ("ADDSLOTS 16384", "-ERR Invalid or out of range slot"),
        ("ADDSLOTS 5 5", "-ERR Slot 5 specified multiple times"),
        (
            "ADDSLOTSRANGE 9 5",
            "-ERR start slot number 9 is greater than end slot number 5",
        ),
        (
            "ADDSLOTSRANGE 1 2 3",
            "-ERR wrong number of arguments for 'cluster|addslotsrange' command",
        ),
        ("DELSLOTS 5", "-ERR Slot 5 is already unassigned"),
        (
            "SET-CONFIG-EPOCH x",
            "-ERR value is not an integer or out of range",
        ),
        (
            "SET-CONFIG-EPOCH -3",
            "-ERR Invalid config epoch specified: -3",
        ),
        ("FORGET me", "-ERR Unknown node me"),
        ("REPLICAS nobody", "-ERR Unknown node nobody"),
        ("COUNT-FAILURE-REPORTS nobody", "-ERR Unknown node nobody"),
        ("REPLICATE nobody", "-ERR Unknown node nobody"),
        (
            "REPLICATE NO TWO",
            "-ERR unknown subcommand or wrong number of arguments for 'replicate'. Try CLUSTER HELP.",
        ),
        (
            "FAILOVER",
            "-ERR You should send CLUSTER FAILOVER to a replica",
        ),
        ("FAILOVER NOW", "-ERR syntax error"),
        ("RESET QUICKLY", "-ERR syntax error"),
        ("SETSLOT 16384 STABLE", "-ERR Invalid or out of range slot"),
        (
            "SETSLOT 1 MIGRATING x",
            "-ERR I'm not the owner of hash slot 1",
        ),
        ("SETSLOT 1 IMPORTING x", "-ERR I don't know about node x"),
        ("SETSLOT 1 NODE x", "-ERR Unknown node x"),
        (
            "SETSLOT 1 NODE",
            "-ERR Invalid CLUSTER SETSLOT action or number of arguments. Try CLUSTER HELP",
        ),
        (
            "SETSLOT 1 SIDEWAYS x",
            "-ERR Invalid CLUSTER SETSLOT action or number of arguments. Try CLUSTER HELP",
        ),
    ] {
        s.check(words, expect);
    }
    s.check(
        &format!("FORGET {}", name(1)),
        "-ERR I tried hard but I can't forget myself...",
    );
    s.check(
        &format!("REPLICATE {}", name(1)),
        "-ERR Can't replicate myself",
    );
    s.check(
        &format!("FORGET {other}"),
        &format!("-ERR Unknown node {other}"),
    );
    s.empty = false;
    s.check(
        "FLUSHSLOTS",
        "-ERR DB must be empty to perform CLUSTER FLUSHSLOTS.",
    );
    s.check(
        "RESET",
        "-ERR CLUSTER RESET can't be called with master nodes containing keys",
    );
}

#[test]
fn a_node_alone() {
    let mut s = setup();
    s.check("SET-CONFIG-EPOCH 3", "+OK");
    s.check(
        "SET-CONFIG-EPOCH 4",
        "-ERR Node config epoch is already non-zero",
    );
    s.check("BUMPEPOCH", "+STILL 3");
    s.check("ADDSLOTSRANGE 0 10 20 30", "+OK");
    s.check("ADDSLOTS 10", "-ERR Slot 10 is already busy");
    s.check("DELSLOTS 10", "+OK");
    s.check("MYID", &format!("$40\r\n{}", name(1)));
    s.check("MYSHARDID", &format!("$40\r\n{}", ShardId([0x51; 20])));
    s.check("MEET 10.0.0.2 7000", "+OK");
    let line = format!(
        "{} 10.0.0.1:7000@17000 myself,master - 0 0 3 connected 0-9 20-30\n",
        name(1)
    );
    let (_, nodes) = s.run("NODES");
    assert!(nodes.contains(&line), "{nodes}");
    assert!(
        nodes.contains("10.0.0.2:7000@17000 handshake - 0 0 0 disconnected\n"),
        "{nodes}"
    );
    let (_, slots) = s.run("SLOTS");
    let node = format!(
        "*4\r\n$8\r\n10.0.0.1\r\n:7000\r\n$40\r\n{}\r\n*0\r\n",
        name(1)
    );
    assert_eq!(
        slots,
        format!("*2\r\n*3\r\n:0\r\n:9\r\n{node}*3\r\n:20\r\n:30\r\n{node}")
    );
    let (_, shards) = s.run("SHARDS");
    assert!(shards.starts_with(
        "*1\r\n*6\r\n$5\r\nslots\r\n*4\r\n:0\r\n:9\r\n:20\r\n:30\r\n$5\r\nnodes\r\n*1\r\n*14\r\n"
    ));
    assert!(
        shards.contains("$4\r\nrole\r\n$6\r\nmaster\r\n")
            && shards.contains("$6\r\nhealth\r\n$6\r\nonline\r\n")
    );
    assert_eq!(
        s.run_as("SHARDS", Proto::Resp3).1.get(..8),
        Some("*1\r\n%3\r\n")
    );
    assert_eq!(s.run("LINKS").1, "*0\r\n");
    assert!(s.run_as("INFO", Proto::Resp3).1.starts_with("="));
    assert_eq!(s.run("SAVECONFIG").0, Outcome::SaveConf);
    s.check("FLUSHSLOTS", "+OK");
    assert_eq!(s.run("SLOTS").1, "*0\r\n");
    let (_, reset) = s.run("RESET HARD");
    assert_eq!(reset, "+OK\r\n");
    assert_ne!(s.bus.my_id(), name(1));
    assert_eq!(s.bus.node_count(), 1);
}

/// `SETSLOT … NODE` must be refused until the node is in contact with the cluster, because the
/// command bumps the config epoch. The node's replica may have been promoted while the node was
/// down. A higher epoch would undo that failover and lose all writes made since.
#[test]
fn setslot_node_requires_contact_with_the_cluster() {
    let [me, source, other] = [1, 2, 3].map(name);
    let long_ago = Now {
        mono_ms: NOW.mono_ms - 60_000,
        ..NOW
    };
    let refusal = "-ERR This node";
    for (others, started, expect) in [
        ("master", long_ago, "+OK"),
        ("master", NOW, refusal),
        ("master,fail", long_ago, refusal),
    ] {
        let text = format!(
            "{me} 10.0.0.1:7000@17000 myself,master - 0 0 1 connected 0 [1-<-{source}]\n\
             {source} 10.0.0.2:7000@17000 {others} - 0 0 2 connected 1-2\n\
             {other} 10.0.0.3:7000@17000 {others} - 0 0 3 connected 3\n\
             vars currentEpoch 3 lastVoteEpoch 0"
        );
        let conf = NodesConf::parse(&text).expect("a file of Valkey's");
        let mut s = setup();
        s.bus = Bus::restore(s.bus.config().clone(), &conf, 7, started);
        while s.bus.poll_action(NOW).is_some() {}
        let (_, reply) = s.run(&format!("SETSLOT 1 NODE {me}"));
        assert!(reply.starts_with(expect), "{reply}");
        assert_eq!(s.bus.slot_owner(1) == Some(me), expect == "+OK");
    }
}

/// `SETSLOT … IMPORTING` must be refused while the node still has old keys in a slot that it no
/// longer owns. Those keys are about to be deleted, and imported keys would be deleted with them.
/// This can happen after a restart from an older data file.
#[test]
fn importing_is_refused_while_stale_keys_remain() {
    let [me, source] = [1, 2].map(name);
    let text = format!(
        "{me} 10.0.0.1:7000@17000 myself,master - 0 0 1 connected 0\n\
         {source} 10.0.0.2:7000@17000 master - 0 0 2 connected 1-2\n\
         vars currentEpoch 2 lastVoteEpoch 0 slotsVacated 1-1"
    );
    let conf = NodesConf::parse(&text).expect("a file of ours");
    let mut s = setup();
    s.bus = Bus::restore(s.bus.config().clone(), &conf, 7, NOW);
    s.keys = 1;
    let (_, reply) = s.run(&format!("SETSLOT 1 IMPORTING {source}"));
    assert!(reply.contains("try again"), "{reply}");
    s.check(&format!("SETSLOT 2 IMPORTING {source}"), "+OK");
    s.keys = 0;
    s.check(&format!("SETSLOT 1 IMPORTING {source}"), "+OK");
}

/// A primary that is not involved in a move must answer `SETSLOT` without delay, because
/// `valkey-cli --cluster reshard` notifies every primary of every slot, sequentially.
#[test]
fn uninvolved_primary_does_not_delay_a_move() {
    let [me, owner, other] = [1, 2, 3].map(name);
    let text = format!(
        "{me} 10.0.0.1:7000@17000 myself,master - 0 0 1 connected 0\n\
         {owner} 10.0.0.2:7000@17000 master - 0 0 2 connected 1-2\n\
         {other} 10.0.0.3:7000@17000 master - 0 0 3 connected 3\n\
         vars currentEpoch 3 lastVoteEpoch 0 slotsVacated 2-2"
    );
    let conf = NodesConf::parse(&text).expect("a file of ours");
    let mut s = setup();
    s.bus = Bus::restore(s.bus.config().clone(), &conf, 7, NOW);
    s.replicated = false;
    s.check(&format!("SETSLOT 1 NODE {owner}"), "+OK");
    // In two cases the command must still be replicated first: slot 2 used to belong to this shard,
    // and the new owner of slot 3 has not announced its ownership yet.
    for slot in [2, 3] {
        let (outcome, _) = s.run(&format!("SETSLOT {slot} NODE {owner}"));
        assert_eq!(outcome, Outcome::ReplicasFirst(Some(2000)), "{slot}");
    }
}

#[test]
fn endpoints_by_preference() {
    let mut s = setup();
    s.check("ADDSLOTS 0", "+OK");
    s.ctl.options = ClusterOptions {
        endpoint: EndpointType::Hostname,
        ..ClusterOptions::default()
    };
    assert!(s.run("SLOTS").1.contains("$1\r\n?\r\n:7000\r\n"));
    assert!(s.run("SLOTS").1.contains("$2\r\nip\r\n$8\r\n10.0.0.1\r\n"));
    s.ctl.options.endpoint = EndpointType::Unknown;
    assert!(s.run("SLOTS").1.contains("*4\r\n$-1\r\n:7000\r\n"));
    let routing = next_routing(&s.bus, &s.ctl.options, None);
    assert_eq!(routing.owner(0).map(|owner| owner.host.as_str()), Some(""));
}

/// Replies and redirects must carry addresses of the client's IP family, because many IPv6 clients
/// cannot reach IPv4 addresses, and vice versa.
#[test]
fn clients_get_addresses_of_their_ip_family() {
    let mut s = setup();
    s.check("ADDSLOTS 0", "+OK");
    for (announced, ipv4) in [("192.0.2.1", "192.0.2.1"), ("", "10.0.0.1")] {
        let cfg = BusConfig {
            client_ipv4: announced.into(),
            client_ipv6: "2001:db8::1".into(),
            ..s.bus.config().clone()
        };
        s.bus.reconfigure(cfg);
        let routing = next_routing(&s.bus, &s.ctl.options, None);
        let owner = routing.owner(0).expect("this node");
        for (ipv6, ip) in [(false, ipv4), (true, "2001:db8::1")] {
            s.reach.ipv6 = ipv6;
            for words in ["NODES", "SHARDS", "SLOTS"] {
                let (_, reply) = s.run(words);
                assert!(reply.contains(ip), "{words}: {reply}");
            }
            let mut moved = Vec::new();
            Route::Moved(0, owner).write_error(s.reach, &mut moved);
            let expect = format!("-MOVED 0 {ip}:7000\r\n");
            assert_eq!(String::from_utf8_lossy(&moved), expect);
        }
    }
}

/// A starting node must redirect clients based on `nodes.conf`, because it receives no bus messages
/// while it replays its log.
#[test]
fn starting_node_redirects_from_nodes_conf() {
    let [me, mate, other] = [1, 2, 3].map(name);
    for (flags, is_named) in [("master", true), ("master,fail", false)] {
        let text = format!(
            "{me} 10.0.0.1:7000@17000,,tls-port=0,shard-id={me} myself,slave {mate} 0 0 1 connected\n\
             {mate} 10.0.0.2:7000@17000,,tls-port=0,shard-id={me} {flags} - 0 0 1 connected 0-99\n\
             {other} 10.0.0.3:7000@17000,,tls-port=0,shard-id={other} master - 0 0 2 connected 100\n\
             vars currentEpoch 2 lastVoteEpoch 0"
        );
        let conf = NodesConf::parse(&text).expect("a file");
        let bus = Bus::restore(bus(true).config().clone(), &conf, 7, NOW);
        let routing = last_known_routing(&bus, &ClusterOptions::default());
        let owner = |slot| routing.owner(slot).map(|owner| owner.node);
        assert!(routing.state_ok && !routing.introduced);
        assert_eq!(owner(0), is_named.then_some(mate));
        assert_eq!(owner(100), Some(other));
    }
}

/// In a quorum shard, cluster commands must become requests to the log, and their replies must
/// follow from the results.
#[test]
fn in_a_quorum_shard_the_log_decides() {
    let mut s = setup();
    s.bus = bus(true);
    // The node serves nothing until the log has determined its role.
    assert_eq!(
        next_routing(&s.bus, &s.ctl.options, None).role,
        ShardRole::Replica
    );
    let shard = s.bus.my_shard();
    s.bus.set_self(
        CommittedShard {
            shard,
            role: ShardRole::Primary,
            primary: None,
            slots: SlotSet::new(),
            leaving: Vec::new(),
            claims: Vec::new(),
            put_aside: 0,
        },
        NOW,
    );
    s.shard = Box::new(RecordingShard {
        leads: true,
        asked: Vec::new(),
    });
    let (outcome, reply) = s.run("ADDSLOTSRANGE 0 99");
    let Outcome::Pending(token) = outcome else {
        panic!("the log is asked")
    };
    assert_eq!(reply, "");
    assert!(
        s.bus.myself().slots.is_empty(),
        "not before it is committed"
    );
    let refused = s
        .ctl
        .complete(&mut s.bus, token, Err(ShardError::NotLeader), NOW)
        .expect("a reply");
    assert_eq!(refused.reply, b"-ERR Not the leader of this shard\r\n");
    let Outcome::Pending(token) = s.run("ADDSLOTSRANGE 0 99").0 else {
        panic!("the log is asked")
    };
    let late = ShardError::Uncertain("it may still happen".into());
    let uncertain = s
        .ctl
        .complete(&mut s.bus, token, Err(late), NOW)
        .expect("a reply");
    assert_eq!(uncertain.reply, b"-UNCERTAIN it may still happen\r\n");
    assert!(
        s.ctl.complete(&mut s.bus, token, Ok(()), NOW).is_none(),
        "once"
    );

    let slots = SlotSet::from_ranges([(0, 99)]);
    s.bus.set_self(
        CommittedShard {
            shard,
            role: ShardRole::Primary,
            primary: None,
            slots,
            leaving: Vec::new(),
            claims: Vec::new(),
            put_aside: 0,
        },
        NOW,
    );
    let routing = next_routing(&s.bus, &s.ctl.options, None);
    assert_eq!(
        (routing.role, routing.owner(99).map(|o| o.node)),
        (ShardRole::Primary, Some(name(1)))
    );
    let Outcome::Pending(token) = s.run("DELSLOTS 5").0 else {
        panic!("the log is asked")
    };
    assert!(s.ctl.complete(&mut s.bus, token, Ok(()), NOW).is_some());
    let Outcome::Pending(_) = s.run("SETSLOT 7 STABLE").0 else {
        panic!("the log is asked")
    };
    s.keys = 3;
    s.check(
        &format!("SETSLOT 7 NODE {}", name(9)),
        &format!("-ERR Unknown node {}", name(9)),
    );
    let Outcome::Pending(token) = s
        .run("SETSLOT 500 NODE 0101010101010101010101010101010101010101")
        .0
    else {
        panic!("the log is asked")
    };
    let done = s
        .ctl
        .complete(&mut s.bus, token, Ok(()), NOW)
        .expect("a reply");
    assert_eq!(done.reply, b"+OK\r\n");
}

/// `CLUSTER DELSLOTS` must fail on a durable shard's replica. A false success would lead the
/// operator to assign the slots to other nodes.
#[test]
fn delslots_on_a_replica_fails() {
    let mut s = setup();
    s.bus = bus(true);
    let shard = s.bus.my_shard();
    let truth = |role, primary| CommittedShard {
        shard,
        role,
        primary,
        slots: SlotSet::from_ranges([(0, 99)]),
        leaving: Vec::new(),
        claims: Vec::new(),
        put_aside: 0,
    };
    s.bus.set_self(truth(ShardRole::Primary, None), NOW);
    s.shard = Box::new(RecordingShard {
        leads: false,
        asked: Vec::new(),
    });
    s.check("MEET 10.0.0.2 7000", "+OK");
    let mut nodes = s.bus.nodes().into_iter();
    let other = nodes.find(|node| !node.myself).expect("the one met").id;
    s.bus.set_self(truth(ShardRole::Replica, Some(other)), NOW);
    assert_eq!(s.bus.slot_owner(5), Some(other));
    let Outcome::Pending(token) = s.run("DELSLOTSRANGE 0 99").0 else {
        panic!("the log is asked")
    };
    let refused = Err(ShardError::NotLeader);
    let done = s.ctl.complete(&mut s.bus, token, refused, NOW);
    let reply = done.expect("a reply").reply;
    assert_eq!(reply, b"-ERR Not the leader of this shard\r\n");
    assert_eq!(s.bus.slot_owner(5), Some(other));
}

/// A mock durable shard that replicates a non-durable primary and accepts all requests.
struct Following;

impl ShardControl for Following {
    fn is_quorum(&self) -> bool {
        true
    }
    fn is_leader(&self) -> bool {
        true
    }
    fn follows(&self) -> bool {
        true
    }
    fn request(&mut self, _: Token, _: ShardRequest) -> Result<(), ShardError> {
        Ok(())
    }
}

/// A durable shard that is cut off from the cluster must not take over from its primary. The other
/// nodes may have elected the primary's replica, whose acknowledged writes would be lost.
#[test]
fn isolated_shard_does_not_fail_over() {
    let mut s = setup();
    let (me, other) = (name(1), name(2));
    let text = format!(
        "{me} 10.0.0.1:7000@17000 myself,master - 0 0 0 connected\n\
         {other} 10.0.0.2:7000@17000 master - 0 0 1 connected 0-16383\n\
         vars currentEpoch 1 lastVoteEpoch 0\n"
    );
    let conf = NodesConf::parse(&text).expect("a nodes.conf");
    let at = |ms| Now {
        mono_ms: NOW.mono_ms + ms,
        ..NOW
    };
    let started = Now {
        mono_ms: NOW.mono_ms - 60_000,
        ..NOW
    };
    s.bus = Bus::restore(bus(true).config().clone(), &conf, 7, started);
    s.shard = Box::new(Following);
    let Outcome::Pending(token) = s.run("FAILOVER").0 else {
        panic!("the others are asked")
    };
    assert!(
        s.ctl
            .on_tick(&mut s.bus, &mut *s.shard, at(1000))
            .is_empty()
    );
    let told = s.ctl.on_tick(&mut s.bus, &mut *s.shard, at(60_000));
    assert_eq!(told.len(), 1, "the log was asked");
    assert_eq!(told[0].token, token);
    assert!(told[0].reply.starts_with(b"-ERR"));
}

/// Exchanges bus messages between two nodes for one simulated second.
fn talk(buses: [&mut Bus; 2]) {
    let mut ends: BTreeMap<(usize, LinkId), LinkId> = BTreeMap::new();
    for tenth in 1..=10 {
        let now = Now {
            mono_ms: NOW.mono_ms + tenth * 100,
            ..NOW
        };
        for n in [0, 1, 0, 1, 0, 1] {
            buses[n].on_tick(now);
            while let Some(action) = buses[n].poll_action(now) {
                match action {
                    Action::Connect { link, .. } => {
                        let end = buses[1 - n].on_accepted("127.0.0.1", "127.0.0.1", now);
                        ends.insert((n, link), end);
                        ends.insert((1 - n, end), link);
                        buses[n].on_connected(link, "127.0.0.1", "127.0.0.1", now);
                    }
                    Action::Send { link, packet } => {
                        let _ = buses[1 - n].on_packet(ends[&(n, link)], &packet, now);
                    }
                    _ => {}
                }
            }
        }
    }
}

/// Returns the buses of a durable and a non-durable node that have not communicated yet. The
/// non-durable node owns all slots. If `is_told` is set, the durable node already knows this from
/// its `nodes.conf`.
fn durable_and_plain(is_told: bool) -> [Bus; 2] {
    let ids = [1, 2].map(name);
    [0, 1].map(|n| {
        let line = |of: usize| {
            let has_slots = of == 1 && (n == 1 || is_told);
            let slots = if has_slots { " 0-16383" } else { "" };
            let (id, myself) = (ids[of], if of == n { "myself," } else { "" });
            let (port, bus_port) = (7000 + of, 17000 + of);
            format!("{id} 127.0.0.1:{port}@{bus_port} {myself}master - 0 0 {of} connected{slots}\n")
        };
        let text = line(0) + &line(1) + "vars currentEpoch 1 lastVoteEpoch 0\n";
        let conf = NodesConf::parse(&text).expect("a nodes.conf");
        let cfg = BusConfig {
            quorum: n == 0,
            port: 7000 + n as u16,
            bus_port: 17000 + n as u16,
            ..BusConfig::default()
        };
        Bus::restore(cfg, &conf, 7, NOW)
    })
}

/// `CLUSTER ADDSLOTS` must wait until the other nodes have reported their slots. A node that has
/// just joined or started may not know the owner yet, and its claim would win as the newest.
#[test]
fn addslots_waits_for_other_nodes() {
    let mut s = setup();
    let [me, mut other] = durable_and_plain(false);
    s.bus = me;
    s.shard = Box::new(RecordingShard {
        leads: true,
        asked: Vec::new(),
    });
    let at = |ms| Now {
        mono_ms: NOW.mono_ms + ms,
        ..NOW
    };
    let Outcome::Pending(token) = s.run("ADDSLOTS 5").0 else {
        panic!("it waits")
    };
    let told = s.ctl.on_tick(&mut s.bus, &mut *s.shard, at(0));
    assert!(told.is_empty(), "{told:?}");
    talk([&mut s.bus, &mut other]);
    let told = s.ctl.on_tick(&mut s.bus, &mut *s.shard, at(2000));
    assert_eq!(told.len(), 1, "the log was not asked");
    assert_eq!(told[0].token, token);
    assert_eq!(told[0].reply, b"-ERR Slot 5 is already busy\r\n");
}

/// `CLUSTER REPLICATE` must wait for an unknown node, because a `MEET` for it may still be in
/// progress, here or on another node.
#[test]
fn replicate_waits_for_a_pending_meet() {
    let at = |ms| Now {
        mono_ms: NOW.mono_ms + ms,
        ..NOW
    };
    for is_quorum in [false, true] {
        let mut s = setup();
        s.bus = bus(is_quorum);
        let mut shard = RecordingShard {
            leads: true,
            asked: Vec::new(),
        };
        if is_quorum {
            s.shard = Box::new(RecordingShard {
                leads: true,
                asked: Vec::new(),
            });
        }
        let cfg = BusConfig {
            quorum: is_quorum,
            port: 7001,
            bus_port: 17001,
            ..BusConfig::default()
        };
        let primary = name(2);
        let mut other = Bus::new(cfg, primary, ShardId([0x52; 20]), 8, NOW);
        let Outcome::Pending(token) = s.run(&format!("REPLICATE {primary}")).0 else {
            panic!("it waits")
        };
        let Outcome::Pending(nobody) = s.run(&format!("REPLICATE {}", name(3))).0 else {
            panic!("it waits")
        };
        s.check("MEET 127.0.0.1 7001", "+OK");
        talk([&mut s.bus, &mut other]);
        let mut tick = |now| match is_quorum {
            true => s.ctl.on_tick(&mut s.bus, &mut shard, now),
            false => s.ctl.on_tick(&mut s.bus, &mut AsyncShard, now),
        };
        let told = tick(at(1000));
        let late = tick(at(6000));
        assert_eq!(late.len(), 1, "{late:?}");
        assert_eq!(late[0].token, nobody);
        let why = format!("-ERR Unknown node {}\r\n", name(3));
        assert_eq!(late[0].reply, why.as_bytes());
        if is_quorum {
            assert!(told.is_empty(), "{told:?}");
            let asked = [(token, primary)];
            let joins = shard.asked.iter().map(|(token, request)| match request {
                ShardRequest::Join { primary, .. } => (*token, *primary),
                other => panic!("{other:?}"),
            });
            assert_eq!(joins.collect::<Vec<_>>(), asked);
        } else {
            assert_eq!(told.len(), 1, "{told:?}");
            assert_eq!(
                (told[0].token, &told[0].reply[..]),
                (token, &b"+OK\r\n"[..])
            );
            assert_eq!(s.bus.myself().primary, Some(primary));
        }
    }
}

/// Right after a `MEET`, it is unknown whether a primary is durable. `CLUSTER REPLICATE` on a
/// durable shard must wait until the primary reports that it is not, and only then make the shard
/// replicate it.
#[test]
fn shard_follows_a_primary_once_known_to_be_plain() {
    let mut s = setup();
    let [me, mut other] = durable_and_plain(true);
    let primary = name(2);
    s.bus = me;
    let noted = || RecordingShard {
        leads: true,
        asked: Vec::new(),
    };
    s.shard = Box::new(noted());
    let mut shard = noted();
    let Outcome::Pending(token) = s.run(&format!("REPLICATE {primary}")).0 else {
        panic!("it waits")
    };
    assert!(s.ctl.on_tick(&mut s.bus, &mut shard, NOW).is_empty());
    assert!(shard.asked.is_empty());
    talk([&mut s.bus, &mut other]);
    assert!(s.ctl.on_tick(&mut s.bus, &mut shard, NOW).is_empty());
    assert_eq!(shard.asked, [(token, ShardRequest::Follow(primary))]);
}

#[test]
fn a_plain_replica_takes_no_slots() {
    let mut s = setup();
    let cfg = BusConfig {
        port: 7001,
        bus_port: 17001,
        ..BusConfig::default()
    };
    let mut primary = Bus::new(cfg, name(2), ShardId([0x52; 20]), 8, NOW);
    s.check("MEET 127.0.0.1 7001", "+OK");
    talk([&mut s.bus, &mut primary]);
    s.check(&format!("REPLICATE {}", name(2)), "+OK");
    s.check(
        "ADDSLOTS 5",
        "-ERR Please use ADDSLOTS/DELSLOTS only with primaries.",
    );
    s.check(
        "ADDSLOTSRANGE 5 6",
        "-ERR Please use ADDSLOTSRANGE/DELSLOTSRANGE only with primaries.",
    );
    assert!(s.bus.is_unassigned(5));
}

/// If `CLUSTER REPLICATE` names a primary that has not yet reported whether it is durable, that
/// primary must be pinged immediately. Otherwise the command would wait for the next regular ping.
#[test]
fn primary_of_unknown_kind_is_pinged() {
    let mut s = setup();
    [s.bus, _] = durable_and_plain(true);
    s.shard = Box::new(RecordingShard {
        leads: true,
        asked: Vec::new(),
    });
    s.bus.on_tick(NOW);
    while let Some(action) = s.bus.poll_action(NOW) {
        if let Action::Connect { link, .. } = action {
            s.bus.on_connected(link, "127.0.0.1", "127.0.0.1", NOW);
        }
    }
    let (outcome, _) = s.run(&format!("REPLICATE {}", name(2)));
    assert!(matches!(outcome, Outcome::Pending(_)), "{outcome:?}");
    let mut actions = std::iter::from_fn(|| s.bus.poll_action(NOW));
    assert!(actions.any(|action| matches!(action, Action::Send { .. })));
}

/// A durable shard must refuse `SETSLOT … MIGRATING` until it has received a message from the
/// target. The target may be a node without a log, which would delete the keys sent to it.
#[test]
fn migrating_requires_contact_with_the_target() {
    let mut s = setup();
    s.bus = bus(true);
    let truth = CommittedShard {
        shard: s.bus.my_shard(),
        role: ShardRole::Primary,
        primary: None,
        slots: SlotSet::from_ranges([(0, 99)]),
        leaving: Vec::new(),
        claims: Vec::new(),
        put_aside: 0,
    };
    s.bus.set_self(truth, NOW);
    s.shard = Box::new(RecordingShard {
        leads: true,
        asked: Vec::new(),
    });
    s.check("MEET 10.0.0.2 7000", "+OK");
    let mut nodes = s.bus.nodes().into_iter();
    let other = nodes.find(|node| !node.myself).expect("the one met").id;
    let Outcome::Pending(token) = s.run(&format!("SETSLOT 7 MIGRATING {other}")).0 else {
        panic!("it waits")
    };
    assert!(s.ctl.on_tick(&mut s.bus, &mut *s.shard, NOW).is_empty());
    let late = Now {
        mono_ms: NOW.mono_ms + 60_000,
        ..NOW
    };
    let told = s.ctl.on_tick(&mut s.bus, &mut *s.shard, late);
    assert_eq!(told.len(), 1, "the log was not asked");
    assert_eq!(told[0].token, token);
    assert!(told[0].reply.starts_with(b"-ERR"));
}

/// A witness must accept `SETSLOT` for other nodes' slots, because `valkey-cli --cluster reshard`
/// notifies every primary and a witness looks like one.
#[test]
fn witness_accepts_setslot_for_other_nodes() {
    let mut s = setup();
    let cfg = BusConfig {
        witness: true,
        ..bus(true).config().clone()
    };
    s.bus.reconfigure(cfg);
    s.shard = Box::new(RecordingShard {
        leads: false,
        asked: Vec::new(),
    });
    s.check("SETSLOT 5 STABLE", "+OK");
    let me = name(1);
    s.check(
        &format!("SETSLOT 5 NODE {me}"),
        "-ERR A witness holds no slots",
    );
    s.check(
        &format!("SETSLOT 5 IMPORTING {me}"),
        "-ERR A witness holds no slots",
    );
    s.check("MEET 10.0.0.2 7000", "+OK");
    let other = s
        .bus
        .nodes()
        .into_iter()
        .find(|node| !node.myself)
        .expect("the one met")
        .id;
    s.check(&format!("SETSLOT 5 NODE {other}"), "+OK");
    assert_eq!(s.bus.slot_owner(5), Some(other));
    let routing = next_routing(&s.bus, &s.ctl.options, None);
    assert_eq!(routing.role, ShardRole::Witness);
    // `INFO` reports the witness as its own primary.
    assert_eq!(routing.primary, Some(me));
    assert!(routing.endpoint(&me).is_some());
}

/// `CLUSTER FORGET` must be sent to the shard even for a node that the bus no longer knows, because
/// a node forgotten through gossip is still a member.
#[test]
fn forget_always_asks_the_shard() {
    let mut s = setup();
    s.bus = bus(true);
    s.shard = Box::new(RecordingShard {
        leads: true,
        asked: Vec::new(),
    });
    s.check("MEET 10.0.0.2 7000", "+OK");
    let other = s
        .bus
        .nodes()
        .into_iter()
        .find(|node| !node.myself)
        .expect("the one met")
        .id;
    s.bus.forget(&other, NOW).expect("it is known");
    let words = format!("FORGET {other}");
    let Outcome::Pending(token) = s.run(&words).0 else {
        panic!("the log is asked")
    };
    let done = s
        .ctl
        .complete(&mut s.bus, token, Ok(()), NOW)
        .expect("a reply");
    assert_eq!(done.reply, b"+OK\r\n");
}

/// A refusal because of the keys would tell the operator that the node stays in its shard.
#[test]
fn a_second_reset_reports_that_the_first_is_in_progress() {
    let mut s = setup();
    s.bus = bus(true);
    s.shard = Box::new(RecordingShard {
        leads: false,
        asked: Vec::new(),
    });
    let Outcome::Pending(token) = s.run("RESET").0 else {
        panic!("the log is asked")
    };
    s.empty = false;
    s.check("RESET", "-ERR A change of shard is in progress");
    let refusal = Err(ShardError::NotLeader);
    s.ctl.complete(&mut s.bus, token, refusal, NOW).unwrap();
    assert!(s.run("RESET").1.contains("containing keys"));
}
