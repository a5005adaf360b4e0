//! Tests operator actions on a quorum shard: forced failovers, node resets and member removal.

use std::time::{Duration, Instant};

use crate::harness::client::words;
use crate::harness::client::{Reply, text};
use crate::harness::cluster::TIME_LIMIT;
use crate::harness::router::slot_of;
use crate::harness::{Client, Cluster, Load, NodeRef};
use crate::steady;
use crate::tools;

/// Returns the fields of the node's own line in `CLUSTER NODES`.
fn own_line(cluster: &Cluster, node: NodeRef) -> Vec<String> {
    let nodes = cluster.client(node).ask("CLUSTER NODES");
    let line = nodes.lines().find(|line| line.contains("myself"));
    let line = line.expect("a line about itself");
    line.split_ascii_whitespace().map(str::to_owned).collect()
}

/// `CLUSTER FAILOVER FORCE` must start an election without waiting for the primary or for the
/// replica's election timeout.
#[test]
fn failover_force_campaigns_although_the_primary_does_not_answer() {
    let mut cluster = Cluster::new().common(steady::NO_ELECTION);
    let [a, b, _] = cluster.add_durable_shard();
    let mut router = cluster.router();
    for i in 0..50 {
        router.run(&format!("SET k{i} {i}"));
    }
    let (primary, replica) = match cluster.primary_of(0) {
        node if node == a => (a, b),
        node => (node, a),
    };
    let refused = cluster.client(primary).error("CLUSTER FAILOVER FORCE");
    assert_eq!(refused, "ERR You should send CLUSTER FAILOVER to a replica");
    let refused = cluster.client(replica).error("CLUSTER FAILOVER TAKEOVER");
    assert!(
        refused.contains("not possible in a shard under 'durability quorum'"),
        "{refused}"
    );

    cluster.pause(primary, true);
    let since = Instant::now();
    cluster.client(replica).ok("CLUSTER FAILOVER FORCE");
    cluster.wait("the replica to lead", |cluster| {
        cluster.client(replica).info("replication", "role") == Some("master".into())
    });
    let took = since.elapsed();
    // The witness withholds its vote for at most 20 s. Unforced, the replica would not campaign
    // before 24.8 s.
    assert!(took < Duration::from_millis(24_500), "took {took:?}");
    let mut direct = cluster.client(replica);
    assert_eq!(direct.ask("GET k7"), "7");
    direct.ok("SET k7 new");

    cluster.pause(primary, false);
    cluster.wait("the old primary to follow", |cluster| {
        cluster.client(primary).info("replication", "role") == Some("slave".into())
    });
    let mut router = cluster.router();
    for i in 0..50 {
        let expect = if i == 7 { "new".into() } else { i.to_string() };
        let reply = router.run(&format!("GET k{i}"));
        assert_eq!(reply.as_bytes(), Some(expect.as_bytes()), "k{i}");
    }
}

/// `CLUSTER FAILOVER FORCE` must also work with a live primary, which cannot be overruled but can
/// be asked to transfer leadership.
#[test]
fn failover_force_works_with_a_healthy_primary() {
    let (mut cluster, [a, b, _]) = Cluster::one_durable_shard();
    let load = Load::start(&cluster, "k", 4);
    for _ in 0..4 {
        load.wait_for(100, TIME_LIMIT);
        let primary = cluster.primary_of(0);
        let replica = if primary == a { b } else { a };
        cluster.wait("the replica to take the command", |cluster| {
            let forced = cluster.client(replica).run("CLUSTER FAILOVER FORCE");
            forced.is_ok()
        });
        cluster.wait("the replica to lead", |cluster| {
            cluster.client(replica).info("replication", "role") == Some("master".into())
        });
        cluster.wait("the old primary to know", |cluster| {
            cluster.primary_of(0) == replica
        });
    }
    load.wait_for(100, TIME_LIMIT);
    load.finish().assert_nothing_lost(&mut cluster.router());
}

/// A join that times out must be reported as uncertain and must resume when the command is
/// repeated. The node keeps its state, because the shard may already count on it.
#[test]
fn a_join_that_takes_too_long_is_uncertain_and_can_be_repeated() {
    let mut cluster = Cluster::new();
    let nodes: Vec<NodeRef> = (0..3)
        .map(|_| cluster.add_node(&["durability quorum"]))
        .collect();
    let [a, b, c] = nodes[..] else {
        unreachable!("three nodes");
    };
    cluster.start_all();
    cluster.add_slots(a, 0, 16383);
    cluster.meet(a, b);
    cluster.meet(a, c);
    cluster.wait_all_connected();
    cluster.replicate(b, a);
    cluster.wait_voters(&[a], 2);
    cluster.client(a).ok("SET k 1");
    let id = cluster.id(a);
    // Without `b` there is no majority to admit `c`.
    cluster.kill(b);
    let mut client = cluster.client(c);
    client.set_timeout(Duration::from_secs(90));
    let refused = client.error(&format!("CLUSTER REPLICATE {id}"));
    assert!(refused.starts_with("UNCERTAIN "), "{refused}");
    cluster.kill(c);
    cluster.start(c);
    cluster.start(b);
    cluster.wait_all_connected();
    let primary = cluster.primary_of(0);
    cluster.replicate(c, primary);
    cluster.wait_voters(&[primary], 3);
    cluster.kill(primary);
    let reply = cluster.router().run("GET k");
    assert_eq!(reply.as_bytes(), Some(&b"1"[..]));
}

/// A replica that is the only node left with the data must announce its leadership without waiting
/// for a pending `CLUSTER REPLICATE`, which goes unanswered for 30 s.
#[test]
fn replica_with_a_pending_replicate_takes_over() {
    let (mut cluster, [a, b, witness]) = Cluster::one_durable_shard();
    let primary = cluster.primary_of(0);
    let replica = if primary == a { b } else { a };
    let [old, new] = [primary, replica].map(|node| cluster.id(node));
    let mut client = cluster.client(replica);
    cluster.kill(primary);
    let command: [&[u8]; 3] = [b"CLUSTER", b"REPLICATE", old.as_bytes()];
    client.send(&command).expect("it is sent");
    cluster.wait("the others to hear who leads", |cluster| {
        let nodes = cluster.client(witness).ask("CLUSTER NODES");
        let mut lines = nodes.lines();
        lines.any(|line| line.starts_with(&new) && line.ends_with("0-16383"))
    });
    assert_not_timed_out(&mut client);
}

/// Asserts that a pending `CLUSTER REPLICATE` has not run into its time limit.
#[track_caller]
fn assert_not_timed_out(client: &mut Client) {
    if client.has_input() {
        let reply = words(&client.receive().expect("a reply"));
        assert!(!reply.starts_with("UNCERTAIN"), "{reply}");
    }
}

/// Returns a node that became leader while its `CLUSTER REPLICATE` for the same shard is pending,
/// another node that could lead, and the request's client, which gets no reply for about 30 s.
fn rejoining_leader() -> (Cluster, [NodeRef; 2], Client) {
    let (mut cluster, [a, b, _]) = Cluster::one_durable_shard();
    let c = cluster.add_node(&["durability quorum"]);
    let witness = cluster.add_witness();
    cluster.start_all();
    cluster.meet(a, c);
    cluster.meet(a, witness);
    cluster.wait_all_connected();
    let primary = cluster.primary_of(0);
    cluster.replicate(c, primary);
    cluster.replicate(witness, primary);
    cluster.wait_voters(&[primary], 5);
    let next = if primary == a { b } else { a };
    let old = cluster.id(primary);
    let mut client = cluster.client(next);
    // Pause `c`, so that it is not elected.
    cluster.pause(c, true);
    cluster.kill(primary);
    let command: [&[u8]; 3] = [b"CLUSTER", b"REPLICATE", old.as_bytes()];
    client.send(&command).expect("it is sent");
    cluster.wait("the replica to lead", |cluster| {
        cluster.client(next).info("replication", "role") == Some("master".into())
    });
    cluster.pause(c, false);
    cluster.wait("the others to follow", |cluster| {
        let mut client = cluster.client(next);
        client.info("durability", "durability_voters_reachable") == Some("4".into())
    });
    (cluster, [next, c], client)
}

#[test]
fn rejoining_leader_hands_over_on_request() {
    let (mut cluster, [_, other], mut pending) = rejoining_leader();
    cluster.wait("the other replica to lead", |cluster| {
        cluster.client(other).run("CLUSTER FAILOVER").is_ok()
    });
    assert_not_timed_out(&mut pending);
}

#[test]
fn rejoining_leader_hands_over_on_shutdown() {
    let (mut cluster, [leader, _], _) = rejoining_leader();
    cluster.stop(leader);
    let log = cluster.log(leader);
    assert!(log.contains("Handed the shard over"), "{log}");
}

/// Returns the port of the primary of `slot`, according to `node`.
pub(crate) fn primary_port(cluster: &Cluster, node: NodeRef, slot: u16) -> Option<u16> {
    let Reply::Array(runs) = cluster.client(node).run("CLUSTER SLOTS") else {
        return None;
    };
    runs.iter().find_map(|run| {
        let Reply::Array(run) = run else { return None };
        let [
            Reply::Int(first),
            Reply::Int(last),
            Reply::Array(primary),
            ..,
        ] = &run[..]
        else {
            return None;
        };
        let is_there = (*first..=*last).contains(&i64::from(slot));
        let port = text(primary.get(1).filter(|_| is_there)?)?;
        port.parse().ok()
    })
}

/// A primary that is shutting down must redirect clients until all nodes know its successor,
/// because they keep sending clients to it until then.
#[test]
fn a_primary_that_is_stopped_redirects_clients_until_all_know_the_next_one() {
    let (mut cluster, shards, _) = Cluster::durable_shards(2);
    let slot = slot_of(b"k");
    let primary = cluster.primary_of(slot);
    let [a, b] = *shards
        .iter()
        .find(|shard| shard.contains(&primary))
        .expect("its shard");
    let next = cluster.port(if primary == a { b } else { a });
    let moved = Reply::Error(format!("MOVED {slot} 127.0.0.1:{next}").into());
    // The lease may expire between executing a read and sending its reply.
    let late = "CLUSTERDOWN The primary of this shard has changed before the read was confirmed";
    let late = Reply::Error(late.into());
    let mut waiting = cluster.client(primary);
    let sent = waiting.send(&[b"BLPOP", b"{k}list", b"0"]);
    sent.expect("it waits there");
    cluster.wait("the client to be blocked", |cluster| {
        cluster.client(primary).info("clients", "blocked_clients") == Some("1".into())
    });

    // Keep reconnecting, with a read and a write each time, until the node has exited.
    let began = Instant::now();
    cluster.terminate(primary);
    let port = cluster.port(primary);
    let ask = || -> std::io::Result<[Reply; 2]> {
        let mut client = Client::connect(port)?;
        client.send(&[b"GET", b"k"])?;
        client.send(&[b"SET", b"k", b"1"])?;
        Ok([client.receive()?, client.receive()?])
    };
    let mut redirected = 0;
    while let Ok(replies) = ask() {
        let is_served = !matches!(replies[0], Reply::Error(_)) || replies[0] == late;
        if redirected > 0 || !is_served {
            assert_eq!(replies, [moved.clone(), moved.clone()]);
            redirected += 1;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    assert!(redirected > 0, "{}", cluster.log(primary));
    // A client that uses this shard only a few times per second must also be redirected.
    let reachable = began.elapsed();
    assert!(reachable >= Duration::from_secs(1), "{reachable:?}");
    for node in cluster.nodes().filter(|node| *node != primary) {
        assert_eq!(primary_port(&cluster, node, slot), Some(next), "{node:?}");
    }
    assert!(cluster.wait_end(primary).success());
    assert_eq!(waiting.receive().expect("an answer"), moved);
}

/// A replica can move to another shard, and is then no longer a voter of the old one.
#[test]
fn a_replica_changes_its_shard() {
    let (mut cluster, shards, _) = steady::shards(2);
    let mut router = cluster.router();
    for i in 0..50 {
        router.run(&format!("SET k{i} {i}"));
    }
    let [from, to] = [0, 16383].map(|slot| cluster.primary_of(slot));
    let moved = shards.iter().flatten().copied().find(|node| {
        let id = cluster.id(from);
        own_line(&cluster, *node).get(3) == Some(&id)
    });
    let moved = moved.expect("a replica of the first shard");
    let id = cluster.id(moved);
    let to_id = cluster.id(to);
    cluster
        .client(moved)
        .ok(&format!("CLUSTER REPLICATE {to_id}"));
    cluster.wait_voters(&[from], 2);
    cluster.wait_voters(&[to], 4);
    assert_eq!(cluster.id(moved), id);
    cluster.wait("the replica to have the other shard's data", |cluster| {
        let digest = |node| cluster.client(node).ask("DEBUG DIGEST");
        digest(moved) == digest(to)
    });
    cluster.kill(moved);
    cluster.start(moved);
    cluster.wait("the replica to follow its new primary", |cluster| {
        own_line(cluster, moved).get(3) == Some(&to_id)
    });
    // Both shards keep working, with two and four voters.
    let mut router = cluster.router();
    for i in 0..50 {
        let reply = router.run(&format!("GET k{i}"));
        assert_eq!(reply.as_bytes(), Some(i.to_string().as_bytes()), "k{i}");
        router.run(&format!("SET k{i} again"));
    }
}

/// `RESET` removes a replica from its shard, and it can rejoin later. The shard stays available
/// throughout.
#[test]
fn a_replica_that_is_reset_leaves_its_shard_and_can_come_back() {
    let (mut cluster, [a, b, _]) = Cluster::one_durable_shard();
    let mut router = cluster.router();
    for i in 0..50 {
        router.run(&format!("SET k{i} {i}"));
    }
    let primary = cluster.primary_of(0);
    let replica = if primary == a { b } else { a };
    for how in ["SOFT", "HARD"] {
        let (id, shard) = (
            cluster.id(replica),
            cluster.client(replica).ask("CLUSTER MYSHARDID"),
        );
        cluster.client(replica).ok(&format!("CLUSTER RESET {how}"));
        assert_eq!(cluster.id(replica) == id, how == "SOFT", "{how}");
        assert_ne!(cluster.client(replica).ask("CLUSTER MYSHARDID"), shard);
        let me = own_line(&cluster, replica);
        assert_eq!(me[2], "myself,master", "{how}: {me:?}");
        assert_eq!(me.len(), 8, "it has slots: {me:?}");
        assert_eq!(cluster.client(replica).ask("DBSIZE"), "0");
        cluster.wait_voters(&[primary], 2);
        // The remaining members form a quorum, since the replica was removed rather than lost.
        cluster.router().run("SET alone 1");

        // The reset node is healthy on its own, also after a restart.
        cluster.kill(replica);
        if how == "HARD" {
            // Simulate a crash before the last of its files was written.
            let file = cluster.node_dir(replica).join("raft/node");
            std::fs::write(file, format!("{id}\n")).expect("a file");
        }
        cluster.start(replica);
        assert_eq!(own_line(&cluster, replica)[2], "myself,master");
        cluster.meet(replica, primary);
        cluster.replicate(replica, primary);
        cluster.wait_voters(&[primary], 3);
        cluster.wait("the replica to have the data", |cluster| {
            let digest = |node| cluster.client(node).ask("DEBUG DIGEST");
            digest(replica) == digest(primary)
        });
    }
    // The rejoined replica can vote and lead.
    cluster.kill(primary);
    let mut router = cluster.router();
    for i in 0..50 {
        let reply = router.run(&format!("GET k{i}"));
        assert_eq!(reply.as_bytes(), Some(i.to_string().as_bytes()), "k{i}");
    }
    cluster.start(primary);
}

/// A node must refuse to start with another member's `nodes.conf`, as after restoring the wrong
/// file. Two nodes with the same ID would both be unreachable.
#[test]
fn a_node_does_not_start_with_the_nodes_conf_of_another_member() {
    let (mut cluster, [a, b, _]) = Cluster::one_durable_shard();
    cluster.kill(b);
    let [wrong, own] = [a, b].map(|node| cluster.node_dir(node).join("nodes.conf"));
    std::fs::copy(wrong, own).expect("copied");
    let (success, output) = tools::run(&mut cluster.command(b), TIME_LIMIT);
    assert!(
        !success && output.contains("it belongs to node"),
        "{output}"
    );
}

#[test]
fn replicate_no_one_makes_a_shard_of_its_own() {
    let (mut cluster, [a, b, _]) = Cluster::one_durable_shard();
    cluster.router().run("SET k 1");
    let primary = cluster.primary_of(0);
    let replica = if primary == a { b } else { a };
    let (id, shard) = (
        cluster.id(replica),
        cluster.client(replica).ask("CLUSTER MYSHARDID"),
    );
    cluster.client(primary).ok("CLUSTER REPLICATE NO ONE");
    assert_eq!(cluster.primary_of(0), primary, "a primary stays what it is");
    cluster.client(replica).ok("CLUSTER REPLICATE NO ONE");
    assert_eq!(cluster.id(replica), id);
    assert_ne!(cluster.client(replica).ask("CLUSTER MYSHARDID"), shard);
    assert_eq!(own_line(&cluster, replica)[2], "myself,master");
    assert_eq!(cluster.client(replica).ask("DBSIZE"), "0");
    cluster.wait_voters(&[primary], 2);
    // The other nodes learn of the change.
    cluster.wait("the primary to see a second primary", |cluster| {
        let nodes = cluster.client(primary).ask("CLUSTER NODES");
        let line = nodes.lines().find(|line| line.starts_with(&id));
        line.is_some_and(|line| line.contains(" master "))
    });
    cluster.router().run("SET k 2");
    cluster.replicate(replica, primary);
    cluster.wait_voters(&[primary], 3);
    cluster.kill(primary);
    let reply = cluster.router().run("GET k");
    assert_eq!(reply.as_bytes(), Some(&b"2"[..]));
    cluster.start(primary);
}

/// Unsafe resets are refused and change nothing.
#[test]
fn a_member_that_cannot_leave_stays() {
    let (mut cluster, [a, b, witness]) = Cluster::one_durable_shard();
    cluster.router().run("SET k 1");
    let primary = cluster.primary_of(0);
    let replica = if primary == a { b } else { a };
    let refused = cluster.client(primary).error("CLUSTER RESET");
    assert_eq!(
        refused,
        "ERR CLUSTER RESET can't be called with master nodes containing keys"
    );
    // Without a majority, no member can be removed. The witness goes first, so that it cannot elect
    // the replica.
    cluster.kill(witness);
    cluster.kill(primary);
    let shard = cluster.client(replica).ask("CLUSTER MYSHARDID");
    let mut client = cluster.client(replica);
    let refused = client.error("CLUSTER RESET");
    assert!(refused.starts_with("UNCERTAIN "), "{refused}");
    assert_eq!(cluster.client(replica).ask("CLUSTER MYSHARDID"), shard);
    cluster.start(primary);
    cluster.start(witness);
    let reply = cluster.router().run("GET k");
    assert_eq!(reply.as_bytes(), Some(&b"1"[..]));
    cluster.wait_voters(&[primary], 3);
}

/// Whichever member receives `CLUSTER FORGET`, an OK means that the shard has removed the node.
#[test]
fn forget_on_a_follower_removes_the_member() {
    let (mut cluster, [a, b, witness]) = Cluster::one_durable_shard();
    cluster.router().run("SET k 1");
    let primary = cluster.primary_of(0);
    let replica = if primary == a { b } else { a };
    let id = cluster.id(witness);
    cluster.kill(witness);
    cluster.kill(primary);

    // Without a majority, the removal neither happens nor is reported as successful.
    let mut client = cluster.client(replica);
    let refused = client.error(&format!("CLUSTER FORGET {id}"));
    assert!(refused.starts_with("UNCERTAIN "), "{refused}");
    assert!(client.ask("CLUSTER NODES").contains(&id));

    cluster.start(primary);
    let primary = cluster.primary_of(0);
    let follower = if primary == a { b } else { a };
    cluster.client(follower).ok(&format!("CLUSTER FORGET {id}"));
    // The removal is already complete when the reply arrives.
    let voters = cluster
        .client(primary)
        .info("durability", "durability_voters");
    assert_eq!(voters.as_deref(), Some("2"));
    let nodes = cluster.client(follower).ask("CLUSTER NODES");
    assert!(!nodes.contains(&id), "{nodes}");
    let reply = cluster.router().run("GET k");
    assert_eq!(reply.as_bytes(), Some(&b"1"[..]));
}

/// Members must refuse to forget their shard's leader, which would keep serving although it is no
/// longer a member.
#[test]
fn no_member_forgets_the_node_that_leads_the_shard() {
    let (mut cluster, [a, b, witness]) = steady::shard();
    let primary = cluster.primary_of(0);
    let replica = if primary == a { b } else { a };
    let forget = format!("CLUSTER FORGET {}", cluster.id(primary));
    for member in [replica, witness] {
        let refused = cluster.client(member).error(&forget);
        assert_eq!(refused, "ERR Can't forget my master!");
    }
    let voters = cluster
        .client(primary)
        .info("durability", "durability_voters");
    assert_eq!(voters.as_deref(), Some("3"));
}

/// The server log must name a new voter by the ID that `CLUSTER NODES` shows, because operators
/// know nodes by those IDs.
#[test]
fn the_log_names_a_new_voter_as_the_cluster_does() {
    let (cluster, [a, b, witness]) = Cluster::one_durable_shard();
    let id = cluster.id(witness);
    let log = cluster.log(a) + &cluster.log(b);
    let mut votes = log
        .lines()
        .filter(|line| line.contains("votes from now on"));
    assert!(votes.any(|line| line.contains(&id)), "{log}");
}

/// A shard must keep a live member that a node outside the shard has forgotten. A shard gets its
/// members' addresses from the bus, so forgetting one there would cost it a voter.
#[test]
fn shard_keeps_a_live_member_forgotten_elsewhere() {
    let (mut cluster, [a, b, _]) = Cluster::one_durable_shard();
    let primary = cluster.primary_of(0);
    let replica = if primary == a { b } else { a };
    let others = [0; 2].map(|_| cluster.add_node(&["durability quorum"]));
    for node in others {
        cluster.start(node);
        cluster.meet(node, primary);
    }
    cluster.wait_all_connected();
    let id = cluster.id(replica);
    let [told, other] = others;
    cluster.client(told).ok(&format!("CLUSTER FORGET {id}"));
    cluster.wait("another node to hear of it", |cluster| {
        let nodes = cluster.client(other).ask("CLUSTER NODES");
        !nodes.contains(&id)
    });
    // The gossip also reaches the primary within this time.
    let until = Instant::now() + Duration::from_secs(3);
    while Instant::now() < until {
        let nodes = cluster.client(primary).ask("CLUSTER NODES");
        assert!(nodes.contains(&id), "{nodes}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// `CLUSTER FORGET` must remove a failed node from all its shards. A lost witness votes in shards
/// that the node receiving the command knows nothing about.
#[test]
fn forgetting_a_failed_node_removes_it_from_all_shards() {
    for (is_witness, left) in [(false, ["3", "2"]), (true, ["2", "2"])] {
        let (mut cluster, shards, witness) = steady::shards(2);
        let [[told, _], [primary, replica]] = shards[..] else {
            panic!("two shards");
        };
        let lost = if is_witness { witness } else { replica };
        let id = cluster.id(lost);
        cluster.kill(lost);
        cluster.wait("the node to be shown as 'fail'", |cluster| {
            let nodes = cluster.client(told).ask("CLUSTER NODES");
            let line = nodes.lines().find(|line| line.starts_with(&id));
            let flags = line.and_then(|line| line.split(' ').nth(2));
            flags.is_some_and(|flags| flags.split(',').any(|flag| flag == "fail"))
        });
        cluster.client(told).ok(&format!("CLUSTER FORGET {id}"));
        let voters = |node| cluster.client(node).info("durability", "durability_voters");
        assert_eq!([told, primary].map(voters), left.map(|n| Some(n.into())));
        cluster.wait("the others to forget it as well", |cluster| {
            !cluster.client(primary).ask("CLUSTER NODES").contains(&id)
        });
    }
}

/// A node of another shard must refuse to forget a member that is not marked as failed. The member
/// may just be restarting, and its data may be the only other copy.
#[test]
fn other_shard_cannot_forget_a_member_that_has_not_failed() {
    let (mut cluster, shards, witness) = Cluster::durable_shards(2);
    let [[told, other], [primary, replica]] = shards[..] else {
        panic!("two shards");
    };
    for node in [told, other, primary, replica, witness] {
        let client = &mut cluster.client(node);
        client.ok("CONFIG SET cluster-node-timeout 60000");
    }
    let id = cluster.id(replica);
    cluster.kill(replica);
    cluster.wait("the node to be missed", |cluster| {
        let nodes = cluster.client(told).ask("CLUSTER NODES");
        let is_away = |line: &str| line.starts_with(&id) && line.contains(" disconnected");
        nodes.lines().any(is_away)
    });
    let forget = format!("CLUSTER FORGET {id}");
    let refused = cluster.client(told).error(&forget);
    assert!(
        refused.contains("CLUSTER NODES shows it as 'fail'"),
        "{refused}"
    );
    assert!(cluster.client(told).ask("CLUSTER NODES").contains(&id));
    let voters = cluster
        .client(primary)
        .info("durability", "durability_voters");
    assert_eq!(voters.as_deref(), Some("3"));
}

/// A restarted node must report ready only once it has caught up. A rolling upgrade then restarts
/// the next node, which may be the only one with a recent write.
#[test]
fn a_node_that_was_restarted_is_ready_once_it_has_caught_up() {
    let (mut cluster, [a, b, _]) = steady::shard();
    let primary = cluster.primary_of(0);
    let replica = if primary == a { b } else { a };
    for round in 0..3 {
        cluster.kill(replica);
        let mut client = cluster.client(primary);
        for n in 0..200 {
            client.ok(&format!("SET k {round}:{n}"));
        }
        // `start` returns at the first `PONG`.
        cluster.start(replica);
        let mut reader = cluster.client(replica);
        reader.ok("READONLY");
        // The replica may briefly refuse reads, but must not return a stale value.
        let mut value = None;
        cluster.wait("an answer", |_| {
            value = text(&reader.run("GET k"));
            value.is_some()
        });
        assert_eq!(value, Some(format!("{round}:199")));
    }
}

/// Returns the number of shard logs in a node's directory.
fn count_logs(cluster: &Cluster, node: NodeRef) -> usize {
    let logs = std::fs::read_dir(cluster.node_dir(node).join("raft")).expect("the folder");
    let is_log =
        |entry: std::io::Result<std::fs::DirEntry>| entry.expect("an entry").path().is_dir();
    logs.map(is_log).filter(|is| *is).count()
}

/// A witness must be able to forget the only shard with slots once its data nodes are lost,
/// although no majority of primaries remains to mark them as failed.
#[test]
fn a_witness_forgets_the_only_shard_with_slots() {
    let (mut cluster, [a, b, witness]) = Cluster::one_durable_shard();
    let ids = [a, b].map(|node| cluster.id(node));
    cluster.kill(a);
    cluster.kill(b);
    cluster.wait("the witness to suspect both", |cluster| {
        let nodes = cluster.client(witness).ask("CLUSTER NODES");
        nodes.matches("fail?").count() == 2
    });
    for id in &ids {
        cluster.client(witness).ok(&format!("CLUSTER FORGET {id}"));
    }
    let nodes = cluster.client(witness).ask("CLUSTER NODES");
    assert_eq!(nodes.lines().count(), 1, "{nodes}");
    // The witness can then be reset and used for other shards.
    cluster.client(witness).ok("CLUSTER RESET");
    assert_eq!(count_logs(&cluster, witness), 0);
}

/// The old primary redirects only once the new one is serving, so clients are not bounced back and
/// forth.
#[test]
fn a_planned_failover_costs_clients_one_redirection() {
    let (mut cluster, [a, b, _]) = steady::shard();
    for _ in 0..4 {
        let primary = cluster.primary_of(0);
        let replica = if primary == a { b } else { a };
        let (mut old, mut new) = (cluster.client(primary), cluster.client(replica));
        cluster.wait("the replica to see its primary", |cluster| {
            cluster.client(replica).run("CLUSTER FAILOVER").is_ok()
        });
        cluster.wait("the old primary to name the new one", |_| {
            let reply = old.run("SET k 1");
            matches!(reply, Reply::Error(text) if text.starts_with(b"MOVED"))
        });
        new.ok("SET k 2");
    }
}

/// A reset witness leaves all of its shards and can join them again.
#[test]
fn a_witness_that_is_reset_leaves_its_shards() {
    let (mut cluster, shards, witness) = Cluster::durable_shards(2);
    let primaries: Vec<NodeRef> = shards.iter().map(|[primary, _]| *primary).collect();
    for how in ["SOFT", "HARD"] {
        let id = cluster.id(witness);
        cluster.client(witness).ok(&format!("CLUSTER RESET {how}"));
        assert_eq!(cluster.id(witness) == id, how == "SOFT");
        cluster.wait_voters(&primaries, 2);
        cluster.kill(witness);
        cluster.start(witness);
        cluster.meet(witness, primaries[0]);
        cluster.client(witness).ok("CLUSTER REPLICATE ALL");
        cluster.wait_voters(&primaries, 3);
    }
    let primary = cluster.primary_of(0);
    cluster.kill(primary);
    cluster.router().run("SET k 1");
    cluster.start(primary);
}

/// `CLUSTER RESET` on a witness must fail if one shard still needs its vote, and the witness must
/// stay in the healthy shard too. Even so, the failed reset deletes the log of the third shard,
/// whose data nodes were forgotten, because the first shard may be waiting for that disk space.
#[test]
fn a_witness_that_one_shard_needs_stays_in_all() {
    let (mut cluster, mut shards, witness) = Cluster::durable_shards(3);
    // By default, the witness leaves its shards in this order.
    shards.sort_by_cached_key(|[node, _]| cluster.client(*node).ask("CLUSTER MYSHARDID"));
    let [[whole, _], [_, lost], given_up] = shards[..] else {
        panic!("three shards");
    };
    let gone = [lost, given_up[0], given_up[1]];
    let ids = gone.map(|node| cluster.id(node));
    for node in gone {
        cluster.kill(node);
    }
    cluster.wait("the witness to miss the nodes", |cluster| {
        let nodes = cluster.client(witness).ask("CLUSTER NODES");
        let has_failed = |line: &&str| line.contains("fail") && !line.contains("fail?");
        nodes.lines().filter(has_failed).count() == gone.len()
    });
    for id in &ids[1..] {
        cluster.client(witness).ok(&format!("CLUSTER FORGET {id}"));
    }
    let patient = Client::connect_within(cluster.port(witness), TIME_LIMIT);
    patient.expect("a connection").error("CLUSTER RESET");
    assert_eq!(count_logs(&cluster, witness), 2);
    let voters = cluster
        .client(whole)
        .info("durability", "durability_voters");
    assert_eq!(voters.as_deref(), Some("3"));
}

/// `WAIT` counts each voter's own acknowledgements, including those that arrive while it is
/// blocked.
#[test]
fn wait_counts_the_voters_that_have_the_write() {
    let (mut cluster, [a, b, witness]) = steady::shard();
    let primary = cluster.primary_of(0);
    let replica = if primary == a { b } else { a };
    let mut client = cluster.client(primary);
    assert_eq!(client.ask("WAIT 0 0"), "2", "nothing was written");
    client.ok("SET k 1");
    assert_eq!(client.ask("WAIT 2 0"), "2");
    // Every voter syncs its log to disk.
    let synced = client.run("WAITAOF 1 2 0");
    assert_eq!(synced, Reply::Array(vec![Reply::Int(1), Reply::Int(2)]));

    cluster.kill(replica);
    client.ok("SET k 2");
    // The server reads its clock once per turn, possibly as early as for the previous command.
    let since = Instant::now();
    assert_eq!(client.ask("WAIT 1 0"), "1");
    assert_eq!(client.ask("WAIT 2 1000"), "1");
    assert!(since.elapsed() >= Duration::from_millis(900));
    // When pipelined after a write, `WAIT` also waits for its commit.
    client.send(&[b"SET", b"k", b"3"]).expect("sent");
    client.send(&[b"WAIT", b"1", b"20000"]).expect("sent");
    assert!(client.receive().expect("a reply").is_ok());
    let copies = client.receive().expect("a reply");
    assert_eq!(crate::harness::client::text(&copies).as_deref(), Some("1"));

    client.send(&[b"WAIT", b"2", b"0"]).expect("sent");
    cluster.start(replica);
    let copies = client.receive().expect("a reply");
    assert_eq!(crate::harness::client::text(&copies).as_deref(), Some("2"));

    // Losing leadership unblocks clients in `WAIT` with an error.
    cluster.kill(witness);
    client.ok("SET k 4");
    client.send(&[b"WAIT", b"2", b"0"]).expect("sent");
    cluster.wait("the replica to be in sync", |cluster| {
        let digest = |node| cluster.client(node).ask("DEBUG DIGEST");
        digest(replica) == digest(primary)
    });
    cluster.wait("the replica to see its primary", |cluster| {
        cluster.client(replica).run("CLUSTER FAILOVER").is_ok()
    });
    let ended = client.receive().expect("a reply");
    assert!(
        matches!(&ended, crate::harness::client::Reply::Error(text) if text.starts_with(b"UNBLOCKED")),
        "{ended:?}"
    );
}

/// A primary with a stalled executor transfers its leadership, although the rest of the process is
/// healthy. It must not reclaim its successor's slots, although its bus keeps running.
#[test]
fn a_primary_that_executes_nothing_hands_its_leadership_over() {
    let mut cluster = Cluster::new().common("cluster-node-timeout 2000");
    let [a, b, witness] = cluster.add_durable_shard();
    let epoch = |cluster: &Cluster| -> u64 {
        let epoch = cluster
            .client(witness)
            .info("cluster_info", "cluster_current_epoch");
        epoch.and_then(|it| it.parse().ok()).expect("an epoch")
    };
    let before = epoch(&cluster);
    let primary = cluster.primary_of(0);
    let replica = if primary == a { b } else { a };
    let load = Load::start(&cluster, "k", 4);
    load.wait_for(200, TIME_LIMIT);
    let mut sleeper = cluster.client(primary);
    sleeper.send(&[b"DEBUG", b"SLEEP", b"15"]).expect("sent");
    let role = |cluster: &Cluster, node| cluster.client(node).info("replication", "role");
    cluster.wait("the replica to lead", |it| {
        role(it, replica) == Some("master".into())
    });
    assert!(!sleeper.has_input(), "the command has ended");
    cluster.wait("the old primary to follow", |it| {
        role(it, primary) == Some("slave".into())
    });
    let raised = epoch(&cluster) - before;
    assert!(raised < 6, "{raised} epochs were drawn for one failover");
    cluster.wait("one primary", |cluster| {
        let shown = cluster.client(witness).ask("CLUSTER NODES");
        shown
            .lines()
            .filter(|line| line.ends_with("0-16383"))
            .count()
            == 1
    });
    load.wait_for(200, TIME_LIMIT);
    load.finish().assert_nothing_lost(&mut cluster.router());
    cluster.wait("equal digests on both data nodes", |cluster| {
        let digest = |node| cluster.client(node).ask("DEBUG DIGEST");
        digest(primary) == digest(replica)
    });
}

/// A node that runs a long command must not be marked as failed, because the bus does not wait for
/// the executor.
#[test]
fn a_long_command_does_not_silence_the_bus() {
    let mut cluster = Cluster::new().common("cluster-node-timeout 4000");
    let [a, b, _] = cluster.add_durable_shard();
    let primary = cluster.primary_of(0);
    let replica = if primary == a { b } else { a };
    let outsider = cluster.add_node(&["durability quorum"]);
    cluster.start(outsider);
    cluster.meet(outsider, replica);
    cluster.wait_all_connected();
    let (id, gone) = (cluster.id(replica), cluster.id(outsider));
    let mut forgetter = cluster.client(replica);
    let mut sleeper = cluster.client(replica);
    forgetter
        .send(&[b"CLUSTER", b"FORGET", gone.as_bytes()])
        .expect("sent");
    sleeper.send(&[b"DEBUG", b"SLEEP", b"9"]).expect("sent");
    while !sleeper.has_input() {
        let nodes = cluster.client(primary).ask("CLUSTER NODES");
        let line = nodes.lines().find(|line| line.starts_with(&id));
        let line = line.expect("the replica is known");
        assert!(!line.contains("fail"), "{line}");
        std::thread::sleep(Duration::from_millis(50));
    }
    assert!(forgetter.receive().expect("a reply").is_ok());
}

/// Nodes must be able to form a shard over IPv6. By default a node listens on all IPv4 and IPv6
/// addresses.
#[test]
fn a_shard_forms_by_ipv6() {
    if std::net::TcpListener::bind("[::1]:0").is_err() {
        return tools::not_possible("a shard by IPv6", "this machine has no such address");
    }
    let mut cluster = Cluster::new();
    let config = ["durability quorum", "bind * -::*"];
    let [primary, replica] = [0, 1].map(|_| cluster.add_node(&config));
    cluster.start_all();
    cluster.add_slots(primary, 0, 16383);
    let port = cluster.port(replica);
    cluster
        .client(primary)
        .ok(&format!("CLUSTER MEET ::1 {port}"));
    cluster.wait_all_connected();
    cluster.replicate(replica, primary);
    cluster.wait_voters(&[primary], 2);
}
