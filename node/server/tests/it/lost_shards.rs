//! Tests the loss of whole shards: their slots are reassigned, and an operator resolves their
//! unfinished migrations.
//!
//! Held keys are keys that a node stores but does not serve, because they may be the only copy.

use crate::harness::cluster::TIME_LIMIT;
use crate::harness::{Client, Cluster, NodeRef, text};
use crate::migration::flat;
use crate::rebuild::rebuild;
use crate::steady::NO_ELECTION;

/// Starts `count` single-node shards that share the slots evenly.
pub(crate) fn primaries(count: u32) -> (Cluster, Vec<NodeRef>) {
    primaries_in(Cluster::new(), count)
}

/// Like [`primaries`], but in the given cluster, which must be empty.
fn primaries_in(mut cluster: Cluster, count: u32) -> (Cluster, Vec<NodeRef>) {
    let nodes: Vec<NodeRef> = (0..count)
        .map(|_| cluster.add_node(&["durability quorum", "cluster-require-full-coverage no"]))
        .collect();
    cluster.start_all();
    for (i, node) in (0..).zip(&nodes) {
        cluster.add_slots(*node, 16384 * i / count, 16384 * (i + 1) / count - 1);
    }
    cluster.meet_all();
    cluster.wait_healthy();
    cluster.wait("all to know who has which slots", |cluster| {
        let knows = |node: &NodeRef| {
            let info = cluster.client(*node).ask("CLUSTER INFO");
            info.contains("cluster_slots_assigned:16384")
        };
        nodes.iter().all(knows)
    });
    (cluster, nodes)
}

/// Adds a second voter to a single-node shard.
#[track_caller]
pub fn add_replica(cluster: &mut Cluster, primary: NodeRef) -> NodeRef {
    let replica = cluster.add_node(&["durability quorum", "cluster-require-full-coverage no"]);
    cluster.start(replica);
    cluster.meet(primary, replica);
    cluster.wait_all_connected();
    cluster.replicate(replica, primary);
    cluster.wait_voters(&[primary], 2);
    replica
}

/// Waits until the node reports a slot migration in `state`.
#[track_caller]
fn wait_migration(cluster: &mut Cluster, node: NodeRef, state: &str) {
    cluster.wait(&format!("a migration to be in '{state}'"), |cluster| {
        let shown = flat(&cluster.client(node).run("CLUSTER GETSLOTMIGRATIONS"));
        shown.iter().any(|text| text == state)
    });
}

/// Returns the fields of the node's only `CLUSTER GETHELDSLOTS` entry, if there is one.
#[track_caller]
fn held(cluster: &Cluster, node: NodeRef) -> Option<Vec<String>> {
    let held = flat(&cluster.client(node).run("CLUSTER GETHELDSLOTS"));
    Some(held).filter(|held| !held.is_empty())
}

#[track_caller]
fn field(held: &[String], name: &str) -> String {
    let at = held.iter().position(|text| text == name);
    held[at.expect("a field of this name") + 1].clone()
}

/// Waits until the node's `nodes.conf`, which is written in the background, says that `slots` were
/// taken from a lost shard. Returns the file from that claim on.
#[track_caller]
fn wait_taken(cluster: &mut Cluster, node: NodeRef, slots: &str) -> String {
    let file = cluster.node_dir(node).join("nodes.conf");
    let mut taken = String::new();
    cluster.wait("the taken slots to be saved", |_| {
        let conf = std::fs::read_to_string(&file).expect("the file");
        taken = conf.split("slotsTaken ").nth(1).unwrap_or("").to_owned();
        taken.starts_with(&format!("{slots}:"))
    });
    taken
}

#[track_caller]
fn forget(cluster: &Cluster, node: NodeRef, id: &str) {
    cluster.client(node).ok(&format!("CLUSTER FORGET {id}"));
}

#[test]
fn returning_shard_quarantines_reassigned_slots() {
    let (mut cluster, nodes) = primaries(3);
    let [lost, successor, other] = nodes[..] else {
        unreachable!("three nodes")
    };
    // `{b}` hashes to slot 3300 and `{a}` to slot 15495.
    cluster.client(lost).ok("SET {b}old 1");
    cluster.client(lost).ok("SET {b}both 1");
    let id = cluster.id(lost);
    cluster.kill(lost);
    for node in [successor, other] {
        forget(&cluster, node, &id);
    }
    cluster.add_slots(successor, 0, 5460);
    cluster.client(successor).ok("SET {b}both 2");

    cluster.start(lost);
    cluster.wait("the old owner to send clients on", |cluster| {
        let refused = cluster.client(lost).error("SET {b}both 3");
        refused.starts_with("MOVED 3300 ")
    });
    cluster.wait("the keys to be quarantined", |c| held(c, lost).is_some());
    let aside = held(&cluster, lost).expect("something held");
    assert_eq!(field(&aside, "reason"), "put-aside");
    assert_eq!(field(&aside, "slot_ranges"), "0-5460");
    assert_eq!(field(&aside, "keys"), "2");
    let mut client = cluster.client(lost);
    assert_eq!(client.ask("DBSIZE"), "0");
    assert_eq!(client.ask("CLUSTER COUNTKEYSINSLOT 3300"), "0");
    cluster.wait("the slots to be counted", |_| {
        client
            .ask("CLUSTER INFO")
            .contains("cluster_slots_put_aside:5461")
    });
    cluster.wait_log(lost, "quarantined");
    for refused in ["CLUSTER RESET", "FLUSHALL"] {
        client.error(refused);
    }

    // The held keys survive a restart and can be exported to another server.
    let name = field(&aside, "name");
    cluster.kill(lost);
    cluster.start(lost);
    cluster.wait("the keys to be there again", |c| held(c, lost).is_some());
    let mut client = cluster.client(lost);
    assert_eq!(client.ask("DBSIZE"), "0");
    let unnamed = client.error(&format!("CLUSTER EXPORTHELDSLOTS {name} ../x.rdb"));
    assert_eq!(unnamed, "ERR The file name must not contain a path");
    let export = format!("CLUSTER EXPORTHELDSLOTS {name} held.rdb");
    client.ok(&export);
    assert!(client.error(&export).contains("held.rdb"));
    let reader = cluster.add_node(&["cluster-enabled no", "dbfilename held.rdb"]);
    std::fs::create_dir_all(cluster.node_dir(reader)).expect("a folder");
    let file = |node| cluster.node_dir(node).join("held.rdb");
    std::fs::copy(file(lost), file(reader)).expect("a copy of the file");
    cluster.start(reader);
    assert_eq!(cluster.client(reader).ask("DBSIZE"), "2");
    assert_eq!(cluster.client(reader).ask("GET {b}old"), "1");

    let mut client = cluster.client(lost);
    cluster.wait("the new owner to be known again", |_| {
        client.error("GET {b}old").starts_with("MOVED 3300 ")
    });
    let owned = client.error(&format!("CLUSTER ADOPTHELDSLOTS {name}"));
    assert!(owned.contains(&cluster.id(successor)), "{owned}");
    client.ok(&format!("CLUSTER DROPHELDSLOTS {name}"));
    assert_eq!(held(&cluster, lost), None);
    client.ok("CLUSTER RESET");
    assert_eq!(cluster.client(successor).ask("GET {b}both"), "2");
}

/// A lost shard that returns must not take its slots back from a plain node, although such a node
/// resolves ownership by config epoch alone.
#[test]
fn a_shard_that_returns_takes_nothing_from_a_node_without_a_log() {
    let (mut cluster, nodes) = primaries(2);
    let [lost, other] = nodes[..] else {
        unreachable!("two nodes")
    };
    let successor = cluster.add_node(&["cluster-require-full-coverage no"]);
    cluster.start(successor);
    cluster.meet(other, successor);
    cluster.wait_all_connected();
    cluster.client(lost).ok("SET {b} old");
    let id = cluster.id(lost);
    cluster.kill(lost);
    for node in [other, successor] {
        forget(&cluster, node, &id);
    }
    cluster.add_slots(successor, 0, 8191);
    cluster.wait("the successor to serve", |cluster| {
        cluster.client(successor).run("SET {b} new").is_ok()
    });

    cluster.start(lost);
    cluster.wait("the keys to be quarantined", |c| held(c, lost).is_some());
    let aside = held(&cluster, lost).expect("something held");
    assert_eq!(field(&aside, "reason"), "put-aside");
    assert_eq!(field(&aside, "keys"), "1");
    cluster.wait("the old owner to send clients on", |cluster| {
        let refused = cluster.client(lost).error("SET {b} forked");
        refused.starts_with("MOVED 3300 ")
    });
    assert_eq!(cluster.client(successor).ask("GET {b}"), "new");
}

#[test]
fn slots_of_a_shard_that_answers_are_not_free() {
    let (mut cluster, nodes) = primaries(2);
    let owner = cluster.id(nodes[1]);
    // The two new nodes have config epochs 0 and 1, so epoch 2 shows that a shard has announced its
    // settled slot assignment.
    cluster.wait("the owner to have told of its slots", |cluster| {
        let info = cluster.client(nodes[0]).ask("CLUSTER INFO");
        info.contains("cluster_current_epoch:2")
    });
    let mut why = String::new();
    // The owner's next bus message undoes the `DELSLOTS`, after which `ADDSLOTS` fails with a
    // different error, so retry.
    cluster.wait("the reason to be told", |cluster| {
        let mut client = cluster.client(nodes[0]);
        client.run("CLUSTER DELSLOTS 16000");
        why = client.error("CLUSTER ADDSLOTS 16000");
        why.contains("is still served by node")
    });
    // The error mentions `rebuild-shard`, since a shard presumed lost may still have a node with
    // all its keys.
    for part in [owner.as_str(), "MIGRATESLOTS", "rebuild-shard' there"] {
        assert!(why.contains(part), "{why}");
    }
    cluster.client(nodes[1]).ok("SET {a} 1");
}

/// Starts a migration of slot 3300 with 600 keys and stalls it: the target has all keys, but the
/// source cannot commit the hand-off because its replica is paused. Returns the source, the replica
/// and the target, and their IDs.
fn undecided_move() -> (Cluster, [NodeRef; 3], [String; 3]) {
    // The source must stay in the lead while its replica is paused.
    let (mut cluster, nodes) = primaries_in(Cluster::new().common(NO_ELECTION), 2);
    let [source, target] = nodes[..] else {
        unreachable!("two nodes")
    };
    let replica = add_replica(&mut cluster, source);
    let mut writer = cluster.client(source);
    let value = "v".repeat(100);
    for i in 0..60 {
        let pairs: String = (0..10).map(|j| format!(" {{b}}{i}:{j} {value}")).collect();
        writer.ok(&format!("MSET{pairs}"));
    }
    let ids = [source, replica, target].map(|node| cluster.id(node));
    // Starting the migration needs the replica. Keep the target paused until the replica has been
    // paused.
    cluster.pause(target, true);
    writer.ok(&format!(
        "CLUSTER MIGRATESLOTS SLOTSRANGE 3300 3300 NODE {}",
        ids[2]
    ));
    wait_migration(&mut cluster, source, "reading-establish-response");
    cluster.pause(replica, true);
    cluster.pause(target, false);
    wait_migration(&mut cluster, target, "failover-requested");
    // After a restart, the nodes need an election.
    for node in [source, replica, target] {
        cluster.configure(node, "raft-election-timeout 1000");
    }
    (cluster, [source, replica, target], ids)
}

/// An operator must be able to settle a migration by command if the target has all keys and the
/// source is lost before it reports whether the hand-off happened.
#[test]
fn a_migration_in_doubt_is_settled_by_command() {
    let (mut cluster, [source, replica, target], ids) = undecided_move();
    let value = "v".repeat(100);
    cluster.kill(source);
    cluster.kill(replica);

    let mut client = cluster.client(target);
    assert_eq!(client.ask("DBSIZE"), "0");
    client.error("CLUSTER RESET");
    client.error("CLUSTER FLUSHSLOTS");
    // The target reports `failover-requested` as soon as it starts to commit the end of the
    // transfer. Wait for the commit, after which it lists the keys as held.
    cluster.wait("the doubt to be shown", |c| held(c, target).is_some());
    let doubt = held(&cluster, target).expect("something held");
    assert_eq!(field(&doubt, "reason"), "in-doubt");
    assert_eq!(field(&doubt, "keys"), "600");
    let name = field(&doubt, "name");
    for command in ["ADOPT", "DROP"] {
        let refused = client.error(&format!("CLUSTER {command}HELDSLOTS {name}"));
        assert!(refused.contains("CLUSTER FORGET"), "{refused}");
    }
    forget(&cluster, target, &ids[0]);
    forget(&cluster, target, &ids[1]);
    // An operator who reassigns the lost shard's slots is pointed to the held keys of this slot.
    cluster.wait("the reason to be told", |_| {
        let refused = client.error("CLUSTER ADDSLOTS 3300");
        refused.contains("CLUSTER GETHELDSLOTS")
    });
    client.ok(&format!("CLUSTER ADOPTHELDSLOTS {name}"));
    assert_eq!(client.ask("DBSIZE"), "600");
    assert_eq!(client.ask("GET {b}59:9"), value);
    client.ok("SET {b}new 1");

    // The source returns after all. Usually its log has no hand-off, and it learns that the slot
    // was taken. Otherwise its log has an uncommitted hand-off, which takes effect now.
    cluster.start(source);
    cluster.start(replica);
    cluster.wait("the source to give the slot up", |cluster| {
        let is_aside = held(cluster, source).is_some_and(|it| field(&it, "reason") == "put-aside");
        let log = cluster.log(source);
        is_aside || log.contains("(export): success")
    });
    assert_eq!(client.ask("GET {b}new"), "1");
    assert!(
        cluster
            .client(source)
            .error("GET {b}new")
            .starts_with("MOVED 3300 ")
    );
}

/// A target that is rebuilt while a migration is in doubt must keep the keys until it learns which
/// shard has them.
#[test]
fn a_rebuilt_target_drops_keys_only_when_another_shard_has_them() {
    let (mut cluster, [source, replica, target], _) = undecided_move();
    cluster.wait("the doubt to be shown", |c| held(c, target).is_some());
    for node in [source, replica, target] {
        cluster.kill(node);
    }
    let (success, output) = rebuild(&cluster, target, &["--accept-data-loss"]);
    assert!(success && output.contains("GETHELDSLOTS"), "{output}");
    cluster.start(target);
    // The `Rebuilt` record is at the end of the log and is applied once the node leads. Until then,
    // the node may show the earlier in-doubt state.
    cluster.wait("the rebuilt node to lead", |cluster| {
        let mut client = cluster.client(target);
        let reachable = client.info("durability", "durability_voters_reachable");
        reachable.is_some()
    });
    let doubt = held(&cluster, target).expect("something held");
    assert_eq!(field(&doubt, "reason"), "rebuilt");
    assert_eq!(field(&doubt, "keys"), "600");
    let mut client = cluster.client(target);
    client.error(&format!("CLUSTER DROPHELDSLOTS {}", field(&doubt, "name")));

    // The source's decision depends on which of its nodes becomes the leader.
    cluster.start(source);
    cluster.start(replica);
    cluster.wait("the keys to be on one side", |cluster| {
        let keys = |node| text(&cluster.client(node).run("DBSIZE")).unwrap_or_default();
        let mut both = [keys(source), keys(target)];
        both.sort();
        held(cluster, target).is_none() && both == ["0", "600"]
    });
}

/// A target in doubt must keep its keys if the source is rebuilt from a node that lacks the end of
/// the log. The slot may have been handed off, so the target's keys may be newer.
#[test]
fn target_keeps_keys_if_the_rebuilt_source_is_stale() {
    let (mut cluster, [source, replica, target], _) = undecided_move();
    cluster.wait("the doubt to be shown", |c| held(c, target).is_some());
    for node in [source, replica] {
        cluster.kill(node);
    }
    let (success, output) = rebuild(&cluster, replica, &["--accept-data-loss"]);
    assert!(success, "{output}");
    cluster.start(replica);
    cluster.wait("the keys to be quarantined", |cluster| {
        held(cluster, target).is_some_and(|held| field(&held, "reason") == "put-aside")
    });
    let aside = held(&cluster, target).expect("something held");
    assert_eq!(field(&aside, "keys"), "600");
    let mut client = cluster.client(target);
    assert!(client.error("GET {b}59:9").starts_with("MOVED 3300 "));
    let warnings = |cluster: &Cluster| cluster.log(target).matches("quarantined here as").count();
    cluster.wait("the target to say so", |cluster| warnings(cluster) == 1);
    client.ok(&format!("CLUSTER DROPHELDSLOTS {}", field(&aside, "name")));
    assert_eq!(cluster.client(replica).ask("DBSIZE"), "600");

    // Replaying the log briefly turns the keys into held keys again before it drops them. That must
    // not repeat the warning.
    cluster.kill(target);
    cluster.start(target);
    cluster.wait("the target to lead", |cluster| {
        let mut client = cluster.client(target);
        let reachable = client.info("durability", "durability_voters_reachable");
        reachable.is_some()
    });
    assert_eq!(warnings(&cluster), 1);
}

/// A source that is rebuilt from a log ending in an uncommitted hand-off must serve the slot again,
/// because the target never learned of the hand-off.
#[test]
fn a_rebuilt_source_takes_back_a_hand_off_that_was_never_committed() {
    // A leader stops appending once its lease expires, and the paused replica does not renew the
    // lease. Use a long lease and few keys, so that the hand-off is still appended.
    let cluster = Cluster::new().common(NO_ELECTION);
    let (mut cluster, nodes) = primaries_in(cluster, 2);
    let [source, target] = nodes[..] else {
        unreachable!("two nodes")
    };
    let replica = add_replica(&mut cluster, source);
    let target_id = cluster.id(target);
    // On a busy machine, the cluster may be down briefly.
    let written = cluster.router().run("MSET {b}1 1 {b}2 2 {b}3 3");
    assert!(written.is_ok(), "{written:?}");
    let mut client = cluster.client(source);
    // Starting the migration needs the replica. Keep the target paused until the replica has been
    // paused.
    cluster.pause(target, true);
    client.ok(&format!(
        "CLUSTER MIGRATESLOTS SLOTSRANGE 3300 3300 NODE {target_id}"
    ));
    wait_migration(&mut cluster, source, "reading-establish-response");
    cluster.pause(replica, true);
    cluster.pause(target, false);
    wait_migration(&mut cluster, source, "failover-granted");
    cluster.wait("the hand-off to be on the source's disk", |_| {
        let mut index = |name: &str| client.info("durability", &format!("durability_log_{name}"));
        let flushed = index("flushed");
        flushed == index("appended") && flushed != index("committed")
    });
    for node in [source, replica, target] {
        cluster.kill(node);
    }
    let (success, output) = rebuild(&cluster, source, &["--accept-data-loss"]);
    assert!(success && output.contains("hands slots to"), "{output}");
    cluster.start(source);
    cluster.wait("the source to have all keys", |cluster| {
        text(&cluster.client(source).run("DBSIZE")).as_deref() == Some("3")
    });
    cluster.wait("the source to serve them", |cluster| {
        text(&cluster.client(source).run("GET {b}3")).as_deref() == Some("3")
    });
}

/// Like [`undecided_move`], but the source then commits the hand-off while the target is paused.
fn handed_off_move() -> (Cluster, [NodeRef; 3], [String; 3]) {
    let (mut cluster, nodes, ids) = undecided_move();
    let [source, replica, target] = nodes;
    wait_migration(&mut cluster, source, "failover-granted");
    cluster.pause(target, true);
    cluster.pause(replica, false);
    let mut reader = cluster.client(replica);
    reader.ok("READONLY");
    cluster.wait("the decision to be committed", |_| {
        reader.ask("CLUSTER COUNTKEYSINSLOT 3300") == "0"
    });
    (cluster, nodes, ids)
}

/// Clients must get an error instead of hanging when the source has handed a slot off and the
/// target is paused before adopting it.
#[test]
fn clients_do_not_hang_on_an_unserved_slot() {
    let (mut cluster, [source, replica, target], ids) = handed_off_move();
    // The replica has deleted the slot's keys, so it must redirect instead of reporting them as
    // missing.
    let mut reader = cluster.client(replica);
    reader.ok("READONLY");
    let sent_on = reader.error("GET {b}0:0");
    assert!(sent_on.starts_with("MOVED 3300 "), "{sent_on}");
    let mut client = cluster.client(source);
    let told = client.error("GET {b}0:0");
    assert_eq!(told, "CLUSTERDOWN Hash slot not served");
    // The source has no keys left, but only it can notify the target of the hand-off, so it must
    // not be reset.
    forget(&cluster, source, &ids[1]);
    let refused = client.error("CLUSTER RESET");
    assert!(
        refused.contains("Slots 3300-3300 were handed off to a shard that has not taken"),
        "{refused}"
    );
    cluster.pause(target, false);
    cluster.wait("the target to serve the slot", |cluster| {
        cluster.client(target).ask("DBSIZE") == "600"
    });
}

/// `CLUSTER ADDSLOTS` on the source must take back a handed-off slot whose target was permanently
/// lost before adopting it. The source still claims the slot without serving it, so no other shard
/// can be assigned it.
#[test]
fn a_slot_is_taken_back_by_command_if_its_new_owner_is_lost() {
    let (mut cluster, [source, replica, target], ids) = handed_off_move();
    cluster.kill(target);
    for node in [source, replica] {
        forget(&cluster, node, &ids[2]);
    }
    let mut client = cluster.client(source);
    cluster.wait("the slot to be taken back", |_| {
        client.run("CLUSTER ADDSLOTS 3300").is_ok()
    });
    client.ok("SET {b} 1");
}

/// Slots that are taken one by one, as by `valkey-cli --cluster fix`, must merge into one claim,
/// because every bus message carries all claims.
#[test]
fn slots_that_are_taken_one_by_one_are_one_claim() {
    let (mut cluster, nodes) = primaries(2);
    let id = cluster.id(nodes[0]);
    cluster.kill(nodes[0]);
    forget(&cluster, nodes[1], &id);
    let mut successor = cluster.client(nodes[1]);
    // The lost node's last messages may be read only now, so it briefly counts as alive.
    cluster.wait("the lost node to be silent", |_| {
        successor.run("CLUSTER ADDSLOTS 0").is_ok()
    });
    for slot in 1..10 {
        successor.ok(&format!("CLUSTER ADDSLOTS {slot}"));
    }
    // The returning node records the claims in its `nodes.conf`.
    cluster.start(nodes[0]);
    cluster.wait("the old owner to put them aside", |cluster| {
        held(cluster, nodes[0]).is_some_and(|held| field(&held, "slot_ranges") == "0-9")
    });
    let taken = wait_taken(&mut cluster, nodes[0], "0-9");
    assert!(!taken.contains(','), "{taken}");
}

#[test]
fn reassigned_slots_survive_a_full_restart() {
    let (mut cluster, nodes) = primaries(3);
    let [lost, successor, other] = nodes[..] else {
        unreachable!("three nodes")
    };
    let id = cluster.id(lost);
    cluster.kill(lost);
    for node in [successor, other] {
        forget(&cluster, node, &id);
    }
    cluster.add_slots(successor, 0, 5460);
    cluster.client(successor).ok("SET {b} new");
    cluster.wait("the other one to know", |cluster| {
        let sent_on = cluster.client(other).error("GET {b}");
        sent_on.starts_with("MOVED 3300 ")
    });
    wait_taken(&mut cluster, other, "0-5460");
    cluster.kill(successor);
    cluster.kill(other);
    // The successor restarts last.
    cluster.start(other);
    cluster.start(lost);
    let refused = cluster.client(lost).error("SET {b} forked");
    assert!(!refused.is_empty());
    cluster.wait("the keys to be quarantined", |c| held(c, lost).is_some());
    cluster.start(successor);
    cluster.wait("the successor to serve", |cluster| {
        text(&cluster.client(successor).run("GET {b}")).as_deref() == Some("new")
    });
}

/// Keys that were moved with `MIGRATE` must be kept if the slot is then set to `STABLE` on both
/// sides and `MIGRATESLOTS` is tried next.
#[test]
fn keys_left_by_a_move_by_hand_are_kept() {
    let (mut cluster, nodes) = primaries(2);
    let ids = [0, 1].map(|i| cluster.id(nodes[i]));
    let port = cluster.port(nodes[1]);
    let mut clients = [0, 1].map(|i| cluster.client(nodes[i]));
    let [source, target] = &mut clients;
    source.ok("MSET {b}1 1 {b}2 2 {b}3 3");
    let open = |source: &mut Client, target: &mut Client| {
        target.ok(&format!("CLUSTER SETSLOT 3300 IMPORTING {}", ids[0]));
        source.ok(&format!("CLUSTER SETSLOT 3300 MIGRATING {}", ids[1]));
    };
    open(source, target);
    source.ok(&format!("MIGRATE 127.0.0.1 {port} {{b}}1 0 60000"));
    for side in [&mut *source, &mut *target] {
        side.ok("CLUSTER SETSLOT 3300 STABLE");
    }
    for node in [nodes[0], nodes[1]] {
        cluster.wait_log(node, &format!("moved to node {} are unreachable", ids[1]));
    }
    source.ok(&format!(
        "CLUSTER MIGRATESLOTS SLOTSRANGE 3300 3300 NODE {}",
        ids[1]
    ));
    let mut shown = Vec::new();
    cluster.wait("the move to be refused", |_| {
        shown = flat(&source.run("CLUSTER GETSLOTMIGRATIONS"));
        shown.iter().any(|text| text == "failed")
    });
    let why = "the target has keys of slot 3300 already";
    assert!(shown.iter().any(|text| text.contains(why)), "{shown:?}");
    // Finish the manual move, as the error suggests.
    open(source, target);
    for key in ["{b}2", "{b}3"] {
        source.ok(&format!("MIGRATE 127.0.0.1 {port} {key} 0 60000"));
    }
    for side in [&mut *target, &mut *source] {
        side.ok(&format!("CLUSTER SETSLOT 3300 NODE {}", ids[1]));
    }
    for i in ["1", "2", "3"] {
        assert_eq!(target.ask(&format!("GET {{b}}{i}")), i);
    }
}

/// Dropping the keys of a slot that a shard does not own must take effect on all its nodes. A
/// restore can also leave such keys, because its file may contain keys of any slot.
#[test]
fn keys_of_slots_that_a_shard_does_not_own_are_dropped_on_all_its_nodes() {
    let (mut cluster, nodes) = primaries_in(Cluster::new().common(NO_ELECTION), 2);
    let [shard, successor] = nodes[..] else {
        unreachable!("two nodes")
    };
    let copy = add_replica(&mut cluster, shard);
    cluster.client(shard).ok("SET {b} old");
    cluster.client(shard).ok("CLUSTER DELSLOTS 3300");
    cluster.wait("another shard to have the slot", |cluster| {
        let mut client = cluster.client(successor);
        client.run("CLUSTER DELSLOTS 3300");
        client.run("CLUSTER ADDSLOTS 3300").is_ok()
    });
    cluster.wait("the slot to be served", |cluster| {
        cluster.client(successor).run("SET {b} new").is_ok()
    });
    cluster.wait("the old owner to send clients on", |cluster| {
        let refused = cluster.client(shard).error("GET {b}");
        refused.starts_with("MOVED 3300 ")
    });

    let id = cluster.id(shard);
    let migrate = format!("CLUSTER MIGRATESLOTS SLOTSRANGE 3300 3300 NODE {id}");
    cluster.client(successor).ok(&migrate);
    wait_migration(&mut cluster, successor, "failed");
    let shown = flat(&cluster.client(successor).run("CLUSTER GETSLOTMIGRATIONS"));
    let is_named = |text: &String| text.contains("CLUSTER DROPHELDSLOTS");
    assert!(shown.iter().any(is_named), "{shown:?}");

    cluster.wait("the replica to list the keys", |c| held(c, copy).is_some());
    let listed = held(&cluster, shard).expect("something held");
    assert_eq!(field(&listed, "reason"), "not-owned");
    assert_eq!(field(&listed, "slot_ranges"), "3300-3300");
    assert_eq!(field(&listed, "keys"), "1");
    let name = field(&listed, "name");
    let mut client = cluster.client(shard);
    client.ok(&format!("CLUSTER EXPORTHELDSLOTS {name} held.rdb"));
    let owned = client.error(&format!("CLUSTER ADOPTHELDSLOTS {name}"));
    assert!(owned.contains(&cluster.id(successor)), "{owned}");
    client.ok(&format!("CLUSTER DROPHELDSLOTS {name}"));
    assert_eq!(held(&cluster, shard), None);
    cluster.wait("the replica to drop them", |c| held(c, copy).is_none());

    cluster.client(successor).ok(&migrate);
    cluster.wait("the slot to come", |cluster| {
        text(&cluster.client(shard).run("GET {b}")).as_deref() == Some("new")
    });
}

/// `SETSLOT … NODE` must time out with `UNCERTAIN` if the target of a manual move has lost its
/// quorum.
#[test]
fn setslot_without_a_quorum_times_out() {
    let (mut cluster, nodes) = primaries_in(Cluster::new().common(NO_ELECTION), 2);
    let replica = add_replica(&mut cluster, nodes[1]);
    let target = cluster.id(nodes[1]);
    let mut client = cluster.client(nodes[1]);
    cluster.pause(replica, true);
    let take = format!("CLUSTER SETSLOT 3300 NODE {target}");
    let patient = Client::connect_within(cluster.port(nodes[1]), TIME_LIMIT);
    let told = patient.expect("a connection").error(&take);
    assert!(told.starts_with("UNCERTAIN "), "{told}");
    cluster.pause(replica, false);
    cluster.wait("the slot to be taken over", |cluster| {
        cluster.client(nodes[1]).run(&take).is_ok()
    });
    client.ok("SET {b} 1");
}
