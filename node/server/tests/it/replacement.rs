//! Tests for membership changes: node replacement, admission checks and `durability-min-voters`.

use crate::harness::client::words;
use crate::harness::{Client, Cluster, NodeRef};
use crate::tls::certificates::Authority;

/// Returns the reply to a command, or an empty string if the node does not answer.
fn reply(cluster: &Cluster, node: NodeRef, command: &str) -> String {
    let client = Client::connect(cluster.port(node));
    let reply = client.and_then(|mut client| client.try_run(command));
    reply.map(|reply| words(&reply)).unwrap_or_default()
}

#[track_caller]
fn wait_reply(cluster: &mut Cluster, node: NodeRef, command: &str, expected: &str) {
    cluster.wait(&format!("{command} to answer {expected}"), |cluster| {
        reply(cluster, node, command).contains(expected)
    });
}

fn voters(cluster: &Cluster, node: NodeRef) -> String {
    let voters = cluster.client(node).info("durability", "durability_voters");
    voters.expect("a member of a shard")
}

/// Restarts a node with an empty directory and an empty log file.
fn lose_disk(cluster: &mut Cluster, node: NodeRef) {
    cluster.kill(node);
    cluster.wipe(node);
    let log = format!("node-{}.log", cluster.port(node));
    std::fs::remove_file(cluster.dir().join(log)).expect("a log file");
    cluster.spawn(node);
}

fn list(cluster: &Cluster, nodes: [NodeRef; 3]) -> String {
    let places = nodes.map(|node| format!("127.0.0.1:{}", cluster.port(node)));
    places.join(" ")
}

/// Sets a directive on a running node and in its configuration file.
fn set(cluster: &mut Cluster, node: NodeRef, name: &str, value: &str) {
    let words = ["CONFIG", "SET", name, value].map(str::as_bytes);
    let reply = cluster.client(node).try_call(&words).expect("a reply");
    assert!(reply.is_ok(), "{name} {value}: {reply:?}");
    cluster.configure(node, &format!("{name} {value}"));
}

/// Returns a cluster whose nodes can be given different values at run time.
fn with_local_settings() -> Cluster {
    Cluster::new().common("replicate-settings no")
}

/// Starts a durable server with one key. Returns the primary, the other data node and the witness.
fn server(mut cluster: Cluster) -> (Cluster, [NodeRef; 3]) {
    let [a, b, witness] = cluster.add_durable_server();
    let primary = cluster.primary();
    cluster.client(primary).ok("SET k v");
    let replica = if primary == a { b } else { a };
    (cluster, [primary, replica, witness])
}

/// Kills `killed` and checks that `left` has the key and accepts writes.
#[track_caller]
fn assert_survives(cluster: &mut Cluster, killed: NodeRef, left: NodeRef) {
    cluster.kill(killed);
    wait_reply(cluster, left, "SET other v", "OK");
    assert_eq!(reply(cluster, left, "GET k"), "v");
}

#[test]
fn all_disks_are_replaced_in_turn_without_a_pause() {
    let (mut cluster, [a, b, witness]) = server(Cluster::new());
    for node in [b, witness, a] {
        lose_disk(&mut cluster, node);
        match node == witness {
            true => cluster.wait_joined(&[node]),
            false => cluster.wait_answers(node),
        }
        let primary = cluster.primary();
        assert_eq!(voters(&cluster, primary), "3");
    }
    assert_survives(&mut cluster, b, a);
}

#[test]
fn a_replacement_with_the_wrong_role_can_be_corrected() {
    let (mut cluster, [primary, replica, witness]) = server(Cluster::new());
    cluster.configure(replica, "witness yes");
    lose_disk(&mut cluster, replica);
    cluster.wait_log(replica, "cannot replace a data node");
    assert!(!cluster.log(replica).contains("is a member of its"));
    assert_eq!(voters(&cluster, primary), "3");
    cluster.configure(replica, "witness no");
    lose_disk(&mut cluster, replica);
    cluster.wait_answers(replica);

    for role in ["witness no", "witness yes"] {
        cluster.configure(witness, role);
        lose_disk(&mut cluster, witness);
        cluster.wait_joined(&[witness]);
        assert_eq!(voters(&cluster, primary), "3");
    }
    assert_survives(&mut cluster, primary, replica);
}

#[test]
fn a_replacement_with_the_wrong_role_can_be_corrected_in_a_cluster() {
    let (mut cluster, [primary, replica, _]) = Cluster::one_durable_shard();
    cluster.client(primary).ok("SET k v");
    let replicate = format!("CLUSTER REPLICATE {}", cluster.id(primary));
    for (role, expected) in [("yes", "cannot replace a data node"), ("no", "OK")] {
        cluster.configure(replica, &format!("witness {role}"));
        lose_disk(&mut cluster, replica);
        let meet = format!("CLUSTER MEET 127.0.0.1 {}", cluster.port(primary));
        wait_reply(&mut cluster, replica, &meet, "OK");
        wait_reply(&mut cluster, replica, &replicate, expected);
        assert_eq!(voters(&cluster, primary), "3");
    }
    assert_survives(&mut cluster, primary, replica);
}

/// Starts a data node at a new address, with a `durable-nodes` list of itself and `left`. Also sets
/// that list on the nodes in `told`.
fn start_in_place(cluster: &mut Cluster, left: [NodeRef; 2], told: &[NodeRef]) -> NodeRef {
    let new = cluster.add_node(&["cluster-enabled no", "durability quorum"]);
    let places = list(cluster, [left[0], new, left[1]]);
    cluster.configure(new, &format!("durable-nodes {places}"));
    for node in told {
        set(cluster, *node, "durable-nodes", &places);
    }
    cluster.spawn(new);
    new
}

#[test]
fn a_node_at_another_address_replaces_a_lost_one() {
    let (mut cluster, [primary, lost, witness]) = server(Cluster::new());
    cluster.kill(lost);
    let new = start_in_place(&mut cluster, [primary, witness], &[primary, witness]);
    cluster.wait_answers(new);
    assert_eq!(voters(&cluster, primary), "3");
    // The old machine returns with the old `durable-nodes` list.
    lose_disk(&mut cluster, lost);
    cluster.wait_log(lost, "1 of its 3 nodes");
    cluster.wait_log(primary, "Removing node");
    assert_survives(&mut cluster, primary, new);
}

#[test]
fn a_node_at_another_address_replaces_a_running_primary() {
    let (mut cluster, nodes @ [old, left, witness]) = server(Cluster::new());
    let new = start_in_place(&mut cluster, [left, witness], &nodes);
    cluster.wait_answers(new);
    let primary = cluster.primary();
    assert_ne!(primary, old);
    assert_eq!(voters(&cluster, primary), "3");
    wait_reply(&mut cluster, old, "INFO durability", "health:unlisted");
    cluster.kill(old);
    assert_survives(&mut cluster, left, new);
}

/// A primary that still has the old node list must not remove its replacement, although that list
/// makes the new node the surplus member.
#[test]
fn a_primary_does_not_remove_the_node_that_replaces_it() {
    let (mut cluster, [old, left, witness]) = server(Cluster::new());
    let new = start_in_place(&mut cluster, [left, witness], &[left, witness]);
    cluster.wait_log(old, "has 4 members");
    assert_eq!(voters(&cluster, old), "3");
    assert!(reply(&cluster, new, "PING").starts_with("LOADING"));
    cluster.stop(old);
    cluster.wait_answers(new);
    assert_survives(&mut cluster, left, new);
}

#[test]
fn disks_are_replaced_after_tls_was_turned_on_and_off() {
    let authority = Authority::new();
    let mut cluster = Cluster::new().common("tls-port {tls-port}");
    for directive in authority.directives() {
        cluster = cluster.common(&directive);
    }
    let (mut cluster, nodes @ [a, b, _]) = server(cluster);
    for (tls, lost) in [("yes", b), ("no", a)] {
        for node in nodes {
            set(&mut cluster, node, "tls-cluster", tls);
        }
        lose_disk(&mut cluster, lost);
        cluster.wait_answers(lost);
    }
    assert_survives(&mut cluster, b, a);
}

#[test]
fn disks_are_replaced_after_the_password_has_changed() {
    let (mut cluster, nodes @ [primary, replica, witness]) = server(Cluster::new());
    for node in nodes {
        set(&mut cluster, node, "requirepass", "secret");
    }
    for node in [replica, witness] {
        lose_disk(&mut cluster, node);
        cluster.wait_joined(&[node]);
    }
    cluster.kill(primary);
    let mut client = cluster.client(replica);
    client.ok("AUTH secret");
    cluster.wait("the key", |_| words(&client.run("GET k")) == "v");
}

/// A durable server must not admit an empty node with a different `cluster-name` or node list,
/// because stale DNS records may point a node at another server's addresses.
#[test]
fn an_empty_node_with_another_name_or_list_is_not_admitted() {
    let (mut cluster, nodes @ [primary, lost, witness]) = server(Cluster::new());
    for node in nodes {
        set(&mut cluster, node, "cluster-name", "shop");
    }
    let own = list(&cluster, nodes);
    let unused = cluster.add_node(&[]);
    let foreign = list(&cluster, [primary, lost, unused]);
    for (name, places) in [("blog", &own), ("\"\"", &own), ("shop", &foreign)] {
        cluster.configure(lost, &format!("cluster-name {name}"));
        cluster.configure(lost, &format!("durable-nodes {places}"));
        lose_disk(&mut cluster, lost);
        cluster.wait_log(lost, "1 of its 3 nodes");
        let refusal = reply(&cluster, lost, "GET k");
        assert!(refusal.contains("'cluster-name'"), "{refusal}");
    }
    cluster.wait_log(witness, "has another 'cluster-name'");
    set(&mut cluster, lost, "durable-nodes", &own);
    wait_reply(&mut cluster, lost, "PING", "PONG");
}

#[test]
fn clusters_with_different_names_do_not_meet() {
    let mut cluster = Cluster::new();
    let [a, b] = ["cluster-name shop", "cluster-name blog"].map(|it| cluster.add_node(&[it]));
    cluster.start_all();
    cluster.meet(a, b);
    cluster.wait_log(b, "has another 'cluster-name'");
    assert!(!reply(&cluster, a, "CLUSTER NODES").contains(&cluster.id(b)));
    assert_eq!(reply(&cluster, b, "CLUSTER NODES").lines().count(), 1);
    set(&mut cluster, b, "cluster-name", "shop");
    cluster.meet(b, a);
    cluster.wait_all_connected();
}

#[track_caller]
fn assert_too_few(cluster: &Cluster, node: NodeRef, command: &str) {
    let error = cluster.client(node).error(command);
    let is_refusal = error.starts_with("ERR ") && error.contains("'durability-min-voters' is 3");
    assert!(is_refusal, "{command}: {error}");
}

#[test]
fn slots_move_only_to_a_shard_with_enough_voters() {
    const SLOT: u16 = 866;
    let mut cluster = with_local_settings();
    let [source, _, witness] = cluster.add_durable_shard();
    cluster.client(source).ok("SET hello v");
    let [target, replica] = [(); 2].map(|()| cluster.add_node(&["durability quorum"]));
    cluster.start_all();
    cluster.meet_all();
    cluster.wait_healthy();
    let (from, to) = (cluster.id(source), cluster.id(target));
    let migrate_slots = format!("CLUSTER MIGRATESLOTS SLOTSRANGE 0 999 NODE {to}");
    let take_empty_slot = format!("CLUSTER SETSLOT 1 NODE {to}");

    // Setting `durability-min-voters` on either the source or the target is enough to refuse the
    // move.
    set(&mut cluster, source, "durability-min-voters", "3");
    let migrate = format!("MIGRATE 127.0.0.1 {} hello 0 60000", cluster.port(target));
    let migrating = format!("CLUSTER SETSLOT {SLOT} MIGRATING {to}");
    for command in [&migrate_slots, &migrating, &migrate] {
        assert_too_few(&cluster, source, command);
    }
    assert_too_few(&cluster, target, &take_empty_slot);
    set(&mut cluster, source, "durability-min-voters", "1");
    set(&mut cluster, target, "durability-min-voters", "3");
    let importing = format!("CLUSTER SETSLOT {SLOT} IMPORTING {from}");
    for command in [&importing, &take_empty_slot] {
        assert_too_few(&cluster, target, command);
    }
    cluster.client(source).ok(&migrate_slots);
    let jobs = "CLUSTER GETSLOTMIGRATIONS";
    wait_reply(&mut cluster, source, jobs, "'durability-min-voters' is 3");
    assert_eq!(reply(&cluster, source, "GET hello"), "v");

    set(&mut cluster, source, "durability-min-voters", "3");
    cluster.replicate(replica, target);
    assert_too_few(&cluster, source, &migrate_slots);
    cluster.replicate(witness, target);
    // A shard without slots may shrink.
    cluster.client(replica).ok("CLUSTER REPLICATE NO ONE");
    cluster.replicate(replica, target);
    wait_reply(&mut cluster, source, &migrate_slots, "OK");
    wait_reply(&mut cluster, source, jobs, "success");
    assert_eq!(reply(&cluster, target, "GET hello"), "v");
}

#[test]
fn a_voter_leaves_only_if_enough_are_left() {
    let mut cluster = with_local_settings();
    let [primary, replica, witness] = cluster.add_durable_shard();
    let new = cluster.add_node(&["durability quorum"]);
    cluster.start(new);
    cluster.meet_all();
    let forget = format!("CLUSTER FORGET {}", cluster.id(replica));
    let leave = format!("CLUSTER REPLICATE {}", cluster.id(new));
    // Both the node that receives the command and the leader enforce their own setting.
    for guarded in [&[replica, witness][..], &[primary]] {
        for node in [primary, replica, witness] {
            let min = if guarded.contains(&node) { "3" } else { "1" };
            set(&mut cluster, node, "durability-min-voters", min);
            // Wait for the setting to take effect: the control thread answers `CLUSTER LINKS` only
            // after applying it.
            cluster.client(node).run("CLUSTER LINKS");
        }
        for (node, command) in [
            (witness, forget.as_str()),
            (witness, "CLUSTER RESET"),
            (replica, "CLUSTER RESET"),
            (replica, "CLUSTER REPLICATE NO ONE"),
            (replica, leave.as_str()),
        ] {
            assert_too_few(&cluster, node, command);
        }
        assert_eq!(voters(&cluster, primary), "3");
    }
    cluster.kill(replica);
    assert_too_few(&cluster, primary, &forget);
    cluster.replicate(new, primary);
    cluster.client(primary).ok(&forget);
    cluster.wait_complete(3);
}

/// `valkey-cli --cluster del-node` sends `CLUSTER FORGET` to every node, in any order.
#[test]
fn nodes_of_other_shards_refuse_to_forget_a_needed_voter() {
    let mut cluster = with_local_settings().common("durability-min-voters 3");
    let (shards, witness) = cluster.add_durable_shards(2);
    let ([primary, replica], others) = (shards[0], shards[1]);
    let id = cluster.id(replica);
    let forget = format!("CLUSTER FORGET {id}");
    let replicas = format!("CLUSTER REPLICAS {}", cluster.id(primary));
    for node in others {
        // The node knows which shard to ask only once gossip has reached it.
        wait_reply(&mut cluster, node, &replicas, &id);
        assert_too_few(&cluster, node, &forget);
        assert!(reply(&cluster, node, "CLUSTER NODES").contains(&id));
    }
    // A shard that could spare the witness keeps it if another shard cannot.
    set(&mut cluster, primary, "durability-min-voters", "2");
    cluster.client(primary).run("CLUSTER LINKS");
    let forget_witness = format!("CLUSTER FORGET {}", cluster.id(witness));
    assert_too_few(&cluster, primary, &forget_witness);
    assert_eq!(voters(&cluster, primary), "3");
    cluster.client(others[0]).ok(&forget);
}

/// A repair waits for a report from every member. The primary must therefore remove a replaced
/// learner that has stopped, although the server lacks the voter that is being repaired.
#[test]
fn a_replaced_learner_is_removed_during_a_repair() {
    let (mut cluster, nodes @ [primary, old, witness]) = server(Cluster::new());
    let new = start_in_place(&mut cluster, [primary, witness], &nodes);
    cluster.wait_answers(new);
    wait_reply(&mut cluster, old, "INFO durability", "health:unlisted");
    wait_reply(&mut cluster, witness, "INFO durability", "health:ready");
    cluster.kill(old);
    cluster.kill(witness);
    let shard = cluster
        .client(primary)
        .info("durability", "durability_shard");
    let dir = cluster.node_dir(witness).join("raft");
    for file in std::fs::read_dir(dir.join(shard.expect("a shard"))).expect("a directory") {
        let path = file.expect("an entry").path();
        if path.extension().is_some_and(|it| it == "log") {
            std::fs::write(path, b"").expect("truncated");
        }
    }
    cluster.spawn(witness);
    cluster.wait_log(witness, "The damaged log is repaired");
    wait_reply(&mut cluster, primary, "INFO durability", "learners:0");
    wait_reply(&mut cluster, witness, "INFO durability", "health:ready");
}

/// A node must recover a deleted ID from its log. With a new ID, it would rejoin its server with
/// the log of the member that it used to be.
#[test]
fn a_deleted_node_id_is_read_from_the_log() {
    let (mut cluster, [primary, replica, _]) = server(Cluster::new());
    wait_reply(&mut cluster, replica, "INFO durability", "health:ready");
    cluster.kill(replica);
    let dir = cluster.node_dir(replica).join("raft");
    let id = std::fs::read(dir.join("node")).expect("the ID file");
    for name in ["node", "nodes.conf"] {
        std::fs::remove_file(dir.join(name)).expect("a file");
    }
    cluster.spawn(replica);
    wait_reply(&mut cluster, replica, "INFO durability", "health:ready");
    assert_eq!(std::fs::read(dir.join("node")).expect("the ID file"), id);
    assert_survives(&mut cluster, primary, replica);
}

/// The log records the node's ID in its members, which cannot be read without the snapshot.
#[test]
fn a_deleted_node_id_is_read_from_nodes_conf_if_the_log_is_damaged() {
    let (mut cluster, [primary, replica, _]) = server(Cluster::new());
    wait_reply(&mut cluster, replica, "INFO durability", "health:ready");
    let dir = cluster.node_dir(replica).join("raft");
    cluster.wait("nodes.conf", |_| dir.join("nodes.conf").exists());
    cluster.kill(replica);
    let shard = cluster
        .client(primary)
        .info("durability", "durability_shard");
    let snapshots = dir.join(shard.expect("a shard")).join("snapshots");
    std::fs::create_dir_all(&snapshots).expect("a directory");
    std::fs::write(snapshots.join("current"), [1; 64]).expect("written");
    let id = std::fs::read(dir.join("node")).expect("the ID file");
    std::fs::remove_file(dir.join("node")).expect("a file");
    cluster.spawn(replica);
    cluster.wait_log(replica, "The damaged log is repaired");
    wait_reply(&mut cluster, replica, "INFO durability", "health:ready");
    assert_eq!(std::fs::read(dir.join("node")).expect("the ID file"), id);
    assert_survives(&mut cluster, primary, replica);
}

/// Starts a node as a server of its own, writes a key, and stops it with `nodes` configured.
fn give_own_data(cluster: &mut Cluster, node: NodeRef, nodes: [NodeRef; 3]) {
    cluster.configure(node, "durable-nodes \"\"");
    cluster.spawn(node);
    wait_reply(cluster, node, "SET own 1", "OK");
    cluster.stop(node);
    cluster.configure(node, &format!("durable-nodes {}", list(cluster, nodes)));
}

#[test]
fn a_replacement_with_its_own_data_serves_no_clients() {
    let (mut cluster, nodes @ [primary, stray, _]) = server(Cluster::new());
    cluster.kill(stray);
    cluster.wipe(stray);
    give_own_data(&mut cluster, stray, nodes);
    cluster.spawn(stray);
    for command in ["PING", "SET k lost"] {
        wait_reply(&mut cluster, stray, command, "a different durable server");
    }
    assert!(!reply(&cluster, stray, "INFO durability").contains("health:ready"));
    wait_reply(&mut cluster, primary, "SET other v", "OK");
    lose_disk(&mut cluster, stray);
    wait_reply(&mut cluster, stray, "PING", "PONG");
    assert_eq!(reply(&cluster, stray, "GET k"), "v");
    let log = cluster.log(stray);
    let (provisional, _) = log
        .split_once("Joining the durable server")
        .expect("a join");
    assert!(!provisional.contains("Leading shard"), "{log}");
}

#[test]
fn two_nodes_with_their_own_data_wait_until_one_is_emptied() {
    let mut cluster = Cluster::new();
    let nodes @ [a, b, witness] = cluster.plan_durable_server();
    for node in [a, b] {
        give_own_data(&mut cluster, node, nodes);
    }
    cluster.spawn(a);
    cluster.spawn(b);
    for node in [a, b] {
        wait_reply(&mut cluster, node, "PING", "a different durable server");
    }
    // The conflict outlasts a restart during which the other server is unreachable.
    cluster.kill(b);
    cluster.stop(a);
    cluster.spawn(a);
    wait_reply(&mut cluster, a, "PING", "a different durable server");
    cluster.spawn(b);
    wait_reply(&mut cluster, b, "PING", "a different durable server");
    cluster.spawn(witness);
    cluster.wait_log(witness, "1 of its 3 nodes");
    lose_disk(&mut cluster, b);
    cluster.wait_complete(3);
    wait_reply(&mut cluster, b, "PING", "PONG");
    assert_eq!(reply(&cluster, b, "GET own"), "1");
}
