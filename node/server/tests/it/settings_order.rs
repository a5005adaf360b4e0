//! Tests that one shard's log orders the changes of users, and that this role moves.

use crate::harness::{Cluster, NodeRef};
use crate::shared_settings::{check, reply, restart, wait};
use crate::status::holdfast;
use std::fs;

fn shard_of(cluster: &Cluster, node: NodeRef) -> String {
    cluster
        .client(node)
        .info("durability", "durability_shard")
        .unwrap()
}

fn saved(cluster: &Cluster, node: NodeRef) -> String {
    fs::read_to_string(cluster.node_dir(node).join("raft/settings")).unwrap_or_default()
}

fn remove_settings(cluster: &Cluster, node: NodeRef) {
    for name in ["raft/settings", "raft/settings.copy"] {
        fs::remove_file(cluster.node_dir(node).join(name)).unwrap();
    }
}

/// Waits until `nodes` have saved a map that the shard of `member` orders.
fn wait_for_role(cluster: &mut Cluster, nodes: &[NodeRef], member: NodeRef) {
    let shard = shard_of(cluster, member);
    cluster.wait("the shard to take over", |cluster| {
        nodes.iter().all(|node| {
            let text = saved(cluster, *node);
            text.lines()
                .rfind(|it| it.starts_with("\"order\""))
                .is_some_and(|it| it.contains(&shard))
        })
    });
}

fn wait_for_status(cluster: &mut Cluster, node: NodeRef, part: &str) {
    cluster.wait(part, |it| {
        holdfast(it, "status --all", &[node]).1.contains(part)
    });
}

/// Starts three shards of one node each. The first has only slot 0.
fn three_shards(directive: &str) -> (Cluster, [NodeRef; 3]) {
    let mut cluster = Cluster::new().common("durability quorum").common(directive);
    let all = [(); 3].map(|()| cluster.add_node(&["cluster-allow-replica-migration no"]));
    cluster.start_all();
    cluster.meet_all();
    for (node, (first, last)) in all.into_iter().zip([(0, 0), (1, 1), (2, 16383)]) {
        cluster.add_slots(node, first, last);
    }
    cluster.wait_healthy();
    (cluster, all)
}

#[test]
fn concurrent_restrictions_all_remain() {
    let (mut cluster, all @ [a, ..]) = three_shards("durability-timeout 20000");
    wait_for_role(&mut cluster, &all, a);
    for round in 0..5 {
        check(&cluster, &[a], &format!("ACL SETUSER u{round} +@all"), "OK");
        let mut clients = all.map(|node| cluster.client(node));
        let (user, rules) = (format!("u{round}"), ["-get", "-set", "-del"]);
        for (client, rule) in clients.iter_mut().zip(rules) {
            client
                .send(&["ACL", "SETUSER", &user, rule].map(str::as_bytes))
                .unwrap();
        }
        for (client, rule) in clients.iter_mut().zip(rules) {
            assert_eq!(client.receive().unwrap().as_bytes(), Some(&b"OK"[..]));
            wait(&mut cluster, &all, &format!("ACL GETUSER {user}"), rule);
        }
    }
}

#[test]
fn logins_outlast_the_shard_and_its_role_can_be_reassigned() {
    let (mut cluster, all @ [a, b, c]) = three_shards("");
    wait_for_role(&mut cluster, &all, a);
    let (shard, id) = (shard_of(&cluster, a), cluster.id(a));
    cluster.kill(b);
    wait(&mut cluster, &[c], "ACL SETUSER ann on >pw", "OK");
    cluster.kill(a);
    restart(&mut cluster, &[c]);
    wait(&mut cluster, &[c], "AUTH ann pw", "OK");
    wait(&mut cluster, &[c], "ACL DELUSER ann", &shard);
    check(&cluster, &[c], "MULTI; ACL DELUSER ann; EXEC", &shard);

    // The successor waits for the only surviving copy of the change.
    cluster.kill(c);
    cluster.start(b);
    wait(&mut cluster, &[b], &format!("CLUSTER FORGET {id}"), "OK");
    wait(&mut cluster, &[b], "CLUSTER ADDSLOTS 0", "OK");
    wait(
        &mut cluster,
        &[b],
        "ACL SETUSER ann >more",
        "does not respond",
    );
    cluster.start(c);
    wait(&mut cluster, &[b], "ACL SETUSER ann >more", "OK");
    wait(&mut cluster, &[b, c], "AUTH ann more", "OK");
    check(&cluster, &[b, c], "AUTH ann pw", "OK");

    // The lost shard returns, and finds that it has been replaced.
    cluster.start(a);
    wait(
        &mut cluster,
        &[a],
        "HOLDFAST REPORT",
        "\"slots\":[],\"migrations\"",
    );
    if reply(&cluster, a, "ACL DELUSER ann") == "1" {
        wait(&mut cluster, &[b], "AUTH ann pw", "WRONGPASS");
    }
}

#[test]
fn an_edit_outlasts_acl_save_while_the_shard_is_down() {
    let (mut cluster, all @ [a, b, _]) = three_shards("");
    wait_for_role(&mut cluster, &all, a);
    let path = cluster.dir().join("users.acl");
    fs::write(&path, "user ann on >old\n").unwrap();
    cluster.configure(b, &format!("aclfile {}", path.display()));
    restart(&mut cluster, &[b]);
    wait(&mut cluster, &[b], "ACL SETUSER ann +get", "OK");
    cluster.kill(a);
    cluster.kill(b);
    fs::write(&path, "user ann on >new\n").unwrap();
    cluster.start(b);
    wait(&mut cluster, &[b], "ACL SAVE", "OK");
    cluster.start(a);
    wait(&mut cluster, &all, "AUTH ann new", "OK");
}

#[test]
fn an_empty_node_with_slot_0_does_not_replace_the_users() {
    let (mut cluster, all @ [a, b, c]) = three_shards("");
    wait_for_role(&mut cluster, &all, a);
    wait(&mut cluster, &[b], "ACL SETUSER ann on >pw", "OK");
    let forget = format!("CLUSTER FORGET {}", cluster.id(a));
    cluster.kill(a);
    for node in [b, c] {
        wait(
            &mut cluster,
            &[node],
            &format!("{forget}; CLUSTER INFO"),
            "known_nodes:2",
        );
    }
    let new = cluster.add_node(&[]);
    cluster.start(new);
    wait(&mut cluster, &[new], "HOLDFAST FINALIZE", "OK");
    cluster.add_slots(new, 0, 0);
    wait(
        &mut cluster,
        &[new],
        "HOLDFAST REPORT",
        "still being formed",
    );
    check(
        &cluster,
        &[new],
        &format!("CLUSTER MEET 127.0.0.1 {}", cluster.port(b)),
        "OK",
    );
    wait(&mut cluster, &[new], "AUTH ann pw", "OK");
}

#[test]
fn a_lost_node_key_is_replaced_after_a_change_of_the_password() {
    let (mut cluster, all @ [a, b, _]) = three_shards("");
    wait_for_role(&mut cluster, &all, a);
    let replica = crate::lost_shards::add_replica(&mut cluster, b);
    wait(&mut cluster, &[a], "ACL SETUSER default >pw", "OK");
    wait(&mut cluster, &[b, replica], "PING", "NOAUTH");
    cluster.kill(replica);
    remove_settings(&cluster, replica);
    cluster.spawn(replica);
    wait(&mut cluster, &[replica], "PING", "NOAUTH");
    wait(&mut cluster, &[replica], "AUTH pw; ACL SETUSER ann", "OK");
}

#[test]
fn durable_nodes_move_slots_without_primaryauth() {
    let mut cluster = Cluster::new().common("durability quorum");
    let all @ [a, b] = [(); 2].map(|()| cluster.add_node(&["requirepass pw"]));
    restart(&mut cluster, &all);
    wait(
        &mut cluster,
        &[a],
        "AUTH pw; CLUSTER ADDSLOTSRANGE 0 16383",
        "OK",
    );
    let meet = format!("AUTH pw; CLUSTER MEET 127.0.0.1 {}", cluster.port(b));
    check(&cluster, &[a], &meet, "OK");
    for part in [r#""lacks_primaryauth":false"#, "16383"] {
        wait(&mut cluster, &all, "AUTH pw; HOLDFAST REPORT", part);
    }
    let target = reply(&cluster, b, "AUTH pw; CLUSTER MYID");
    let migrate = format!("AUTH pw; CLUSTER MIGRATESLOTS SLOTSRANGE 5 5 NODE {target}");
    wait(&mut cluster, &[a], &migrate, "OK");
    wait(
        &mut cluster,
        &[a],
        "AUTH pw; CLUSTER GETSLOTMIGRATIONS",
        "success",
    );
}

#[test]
fn the_role_follows_slot_0() {
    let (mut cluster, all @ [a, b, c]) = three_shards("");
    for (round, (from, to)) in [(a, b), (b, a), (a, c)].into_iter().enumerate() {
        let migrate = format!(
            "CLUSTER MIGRATESLOTS SLOTSRANGE 0 0 NODE {}",
            cluster.id(to)
        );
        wait(&mut cluster, &[from], &migrate, "OK");
        wait(
            &mut cluster,
            &[from],
            &format!("ACL SETUSER ann ~{round}"),
            "OK",
        );
        wait_for_role(&mut cluster, &all, to);
    }
    cluster.kill(a);
    wait(&mut cluster, &[b], "ACL SETUSER ann ~3", "OK");
    wait(&mut cluster, &[b, c], "ACL GETUSER ann", "~0 ~1 ~2 ~3");
}

#[test]
fn a_new_shard_takes_over_without_knowing_a_lost_replica() {
    let (mut cluster, all @ [a, b, c]) = three_shards("");
    wait_for_role(&mut cluster, &all, a);
    let [kept, emptied] = [2, 3].map(|voters| {
        let replica = cluster.add_node(&[]);
        cluster.start(replica);
        cluster.meet(b, replica);
        cluster.wait_all_connected();
        cluster.replicate(replica, b);
        cluster.wait_voters(&[b], voters);
        replica
    });
    let lost = cluster.id(emptied);
    cluster.kill(emptied);
    cluster.wipe(emptied);
    cluster.start(emptied);
    // Gossip omits a node whose address another one has taken.
    wait(&mut cluster, &[a, b, c, kept], "CLUSTER NODES", "noaddr");
    cluster.meet(a, emptied);
    for part in ["cluster_known_nodes:5", "cluster_state:ok"] {
        wait(&mut cluster, &[emptied], "CLUSTER INFO", part);
    }
    let target = cluster.id(emptied);
    let migrate = format!("CLUSTER MIGRATESLOTS SLOTSRANGE 0 0 NODE {target}");
    wait(&mut cluster, &[a], &migrate, "OK");
    wait_for_role(&mut cluster, &all, emptied);
    assert!(!reply(&cluster, emptied, "CLUSTER NODES").contains(&lost));
}

#[test]
fn a_drained_shard_stays_until_its_successor_has_the_users() {
    let (mut cluster, all @ [a, b, c]) = three_shards("cluster-require-full-coverage no");
    wait_for_role(&mut cluster, &all, a);
    let [from, to] = [a, b].map(|it| cluster.id(it));
    // The takeover needs all shards, and the change reaches no other one.
    cluster.kill(c);
    wait(
        &mut cluster,
        &[a],
        &format!("CLUSTER MIGRATESLOTS SLOTSRANGE 0 0 NODE {to}"),
        "OK",
    );
    wait(&mut cluster, &[a], "CLUSTER GETSLOTMIGRATIONS", "success");
    wait_for_status(&mut cluster, b, "cannot take over users and settings");
    check(
        &cluster,
        &[b],
        &format!("CLUSTER FORGET {from}"),
        "not taken over users",
    );
    cluster.kill(b);
    wait(&mut cluster, &[a], "ACL SETUSER ann on >pw", "OK");
    check(&cluster, &[a], "CLUSTER RESET", "not taken over users");

    cluster.spawn(b);
    cluster.spawn(c);
    wait(&mut cluster, &[a], "CLUSTER RESET", "OK");
    check(&cluster, &[b], "AUTH ann pw", "OK");
    let role = format!("Shard {:.8} orders", shard_of(&cluster, b));
    wait_for_status(&mut cluster, b, &role);
}

#[test]
fn finalization_converts_the_merged_map() {
    let (mut cluster, all @ [a, b, c]) = three_shards("debug-format-level 10");
    wait(&mut cluster, &[b], "ACL SETUSER ann on >old >kept", "OK");
    wait(&mut cluster, &all, "AUTH ann old", "OK");
    // Each shard makes a change that the others miss.
    all.into_iter().for_each(|node| cluster.kill(node));
    for (node, change) in [
        (a, "CONFIG SET lfu-decay-time 7"),
        (b, "ACL SETUSER ann <old"),
        (c, "ACL SETUSER ann <kept >new"),
    ] {
        cluster.configure(node, "debug-format-level 0");
        cluster.start(node);
        wait(&mut cluster, &[node], change, "OK");
        cluster.kill(node);
        assert!(!saved(&cluster, node).contains("\"order\""));
    }
    cluster.start_all();
    cluster.wait_healthy();
    // The packet with the name also says that the node is upgraded.
    check(
        &cluster,
        &[b],
        "CONFIG SET cluster-announce-hostname upgraded",
        "OK",
    );
    wait(&mut cluster, &[a, c], "CLUSTER NODES", "upgraded");
    cluster.kill(b);
    wait(&mut cluster, &[a], "HOLDFAST FINALIZE", "not converted");
    wait_for_status(&mut cluster, a, "not converted");
    cluster.start(b);
    wait(&mut cluster, &[c], "HOLDFAST FINALIZE", "OK");
    check(&cluster, &[c], "HOLDFAST REPORT", "\"epoch\":1");
    wait_for_role(&mut cluster, &all, a);
    check(&cluster, &all, "CONFIG GET lfu-decay-time", "7");
    wait(&mut cluster, &[c], "ACL SETUSER ann >last", "OK");
    restart(&mut cluster, &all);
    wait(&mut cluster, &all, "AUTH ann last", "OK");
    wait(&mut cluster, &all, "AUTH ann old", "WRONGPASS");
    check(&cluster, &all, "AUTH ann kept", "WRONGPASS");
}

#[test]
fn the_log_and_its_snapshots_have_the_users() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["durability quorum"]);
    cluster.start(node);
    cluster.add_slots(node, 0, 16383);
    wait_for_role(&mut cluster, &[node], node);
    wait(&mut cluster, &[node], "ACL SETUSER ann on >one", "OK");
    let index = cluster
        .client(node)
        .info("durability", "durability_log_applied")
        .unwrap();
    cluster.wait("a snapshot", |it| {
        reply(it, node, &format!("HOLDFAST LOG SNAPSHOT SINCE {index}"));
        it.client(node)
            .info("durability", "durability_log_snapshot")
            .unwrap()
            != "-"
    });
    wait(&mut cluster, &[node], "ACL SETUSER bob on >two", "OK");
    cluster.kill(node);
    remove_settings(&cluster, node);
    cluster.spawn(node);
    wait(&mut cluster, &[node], "AUTH bob two", "OK");
    check(&cluster, &[node], "AUTH ann one", "OK");
}
