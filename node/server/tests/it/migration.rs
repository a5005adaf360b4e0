//! Tests slot migration under write load.

use std::time::{Duration, Instant};

use crate::harness::client::Reply;
use crate::harness::cluster::TIME_LIMIT;
use crate::harness::router::slot_of;
use crate::harness::{Client, Cluster, Load, NodeRef, text};
use crate::steady;

/// Hash tag of the slot that the load writes to.
const TAG: &str = "{moving}";

/// The terminal states of a migration.
const OVER: [&str; 3] = ["success", "failed", "cancelled"];

fn start_move(cluster: &mut Cluster, slot: u16, target: NodeRef) {
    let source = cluster.primary_of(slot);
    let target_id = cluster.id(target);
    cluster.client(source).ok(&format!(
        "CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {target_id}"
    ));
}

/// Waits until all migrations have ended, and returns the primary of `slot`.
pub(crate) fn wait_settled(cluster: &mut Cluster, slot: u16) -> NodeRef {
    cluster.wait_healthy();
    cluster.wait("no migration to be in progress", |cluster| {
        cluster.data_ports().into_iter().all(|port| {
            let Ok(mut client) = Client::connect(port) else {
                return false;
            };
            let Ok(reply) = client.try_run("CLUSTER GETSLOTMIGRATIONS") else {
                return false;
            };
            let shown = flat(&reply);
            let states = shown.windows(2).filter(|words| words[0] == "state");
            states.map(|words| &*words[1]).all(|it| OVER.contains(&it))
        })
    });
    cluster.primary_of(slot)
}

/// Flattens a reply into its strings.
pub(crate) fn flat(reply: &crate::harness::client::Reply) -> Vec<String> {
    match reply {
        Reply::Array(items) | Reply::Set(items) => items.iter().flat_map(flat).collect(),
        Reply::Map(pairs) => pairs
            .iter()
            .flat_map(|(k, v)| [flat(k), flat(v)].concat())
            .collect(),
        other => text(other).into_iter().collect(),
    }
}

#[test]
fn a_slot_moves_under_load() {
    let (mut cluster, shards, _) = steady::shards(2);
    let slot = slot_of(TAG.as_bytes());
    let load = Load::start_fast(&cluster, TAG, 4);
    load.wait_for(500, TIME_LIMIT);
    let source = cluster.primary_of(slot);
    let target = shards
        .iter()
        .map(|s| s[0])
        .find(|n| *n != source)
        .expect("another shard");
    start_move(&mut cluster, slot, target);
    cluster.wait("the slot to be on the target", |cluster| {
        cluster.primary_of(slot) == target
    });
    load.wait_for(200, TIME_LIMIT);
    let report = load.finish();
    // Writes are delayed during the hand-off, and then either executed or redirected.
    assert_eq!(report.unknown(), 0, "{}", report.last_refusal());

    report.assert_nothing_lost(&mut cluster.router());
    let left = cluster.client(source).ask("DBSIZE");
    assert_eq!(left, "0", "keys of the slot are left on the source");
    for node in shards.iter().flatten() {
        let log = cluster.log(*node);
        assert!(!log.contains("quarantined here"), "{log}");
    }
}

/// Every member of the target shard must have the migrated keys of all types. The target logs them
/// in batches, and replaying the log after a restart must restore all of them.
#[test]
fn keys_of_all_kinds_move_and_each_member_has_them() {
    let (mut cluster, shards, _) = steady::shards(2);
    // `{b}` hashes to slot 3300.
    let source = cluster.primary_of(3300);
    let mut client = cluster.client(source);
    for line in [
        "SET {b}text some",
        "SET {b}number 12 PX 100000000",
        "RPUSH {b}list a b 3",
        "SADD {b}set a b 3",
        "SADD {b}numbers 1 2 3",
        "ZADD {b}sorted 1 a 2 b",
        "HSET {b}hash f v g w",
        "HPEXPIRE {b}hash 100000000 FIELDS 1 f",
        "XADD {b}stream 1-1 f v",
    ] {
        let reply = client.run(line);
        assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    }
    // Enough keys for several chunks, and one value large enough to span several log entries.
    for n in 0..20 {
        let pairs = (0..100).map(|i| format!(" {{b}}{n}:{i} {}", "v".repeat(i + 1)));
        client.ok(&format!("MSET{}", pairs.collect::<String>()));
    }
    let large = vec![b'v'; 5 << 20];
    let reply = client.try_call(&[b"SET", b"{b}large", &large]);
    assert!(reply.is_ok_and(|reply| reply.is_ok()));
    // Module values of 3 MiB, which other threads decode.
    client.ok("JSON.SET {b}json $ []");
    for n in 0..24 {
        let item = format!(r#"{{"{n}":"{}"}}"#, "x".repeat(128 << 10));
        for line in [
            format!("JSON.ARRAPPEND {{b}}json $ {item}"),
            format!("VADD {{b}}vectors VALUES 2 {n} 9 e{n} SETATTR {item}"),
        ] {
            let argv: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            let reply = client.try_call(&argv).expect("a reply");
            assert!(!matches!(reply, Reply::Error(_)), "{reply:?}");
        }
    }

    let digest = |cluster: &Cluster, node: NodeRef| {
        let mut client = Client::connect(cluster.port(node)).ok()?;
        text(&client.try_run("DEBUG DIGEST").ok()?)
    };
    let before = digest(&cluster, source);
    assert!(before.is_some());
    let others = shards.iter().find(|nodes| !nodes.contains(&source));
    let [target, replica] = *others.expect("another shard");
    start_move(&mut cluster, 3300, target);
    for node in [target, replica] {
        cluster.wait("the same keys", |cluster| digest(cluster, node) == before);
    }
    cluster.kill(replica);
    cluster.start(replica);
    cluster.wait("the same keys again", |cluster| {
        digest(cluster, replica) == before
    });
}

/// Source and target must each warn once if the target shard has one voter, because after the move
/// the loss of a single disk would lose the slots.
#[test]
fn both_sides_warn_of_a_target_with_one_voter() {
    let mut cluster = Cluster::new();
    let nodes = [(); 2].map(|()| cluster.add_node(&["durability quorum"]));
    cluster.start_all();
    for (n, node) in (0u32..).zip(nodes) {
        let line = format!("CLUSTER SET-CONFIG-EPOCH {}", n + 1);
        cluster.client(node).ok(&line);
        cluster.add_slots(node, n * 8192, n * 8192 + 8191);
    }
    cluster.meet_all();
    cluster.wait_healthy();
    start_move(&mut cluster, 0, nodes[1]);
    cluster.wait("the slot to be on the target", |cluster| {
        cluster.primary_of(0) == nodes[1]
    });
    for node in nodes {
        let warnings = |cluster: &Cluster| cluster.log(node).matches("has one voter").count();
        cluster.wait("a warning", |cluster| warnings(cluster) > 0);
        assert_eq!(warnings(&cluster), 1);
    }
}

/// Migrates the slot repeatedly, killing a node at various delays after the start.
fn survives_a_kill_of(pick: impl Fn(NodeRef, NodeRef) -> NodeRef) {
    let (mut cluster, ..) = Cluster::durable_shards(2);
    let slot = slot_of(TAG.as_bytes());
    let load = Load::start(&cluster, TAG, 4);
    load.wait_for(200, TIME_LIMIT);
    for after in [0, 30, 150] {
        let (mut source, mut target) = (NodeRef(0), NodeRef(0));
        cluster.wait("a move to begin", |cluster| {
            source = cluster.primary_of(slot);
            // One shard owns the first slot and the other the last.
            let ends = [0, 16383].map(|end| cluster.primary_of(end));
            let Some(other) = ends.into_iter().find(|node| *node != source) else {
                return false;
            };
            target = other;
            let id = cluster.id(target);
            let line = format!("CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {id}");
            cluster.client(source).run(&line).is_ok()
        });
        std::thread::sleep(Duration::from_millis(after));
        let victim = pick(source, target);
        cluster.kill(victim);
        load.wait_for(50, TIME_LIMIT);
        cluster.start(victim);
        wait_settled(&mut cluster, slot);
        load.wait_for(50, TIME_LIMIT);
    }
    load.finish().assert_nothing_lost(&mut cluster.router());
}

#[test]
fn the_source_is_killed_during_a_move() {
    survives_a_kill_of(|source, _| source);
}

#[test]
fn the_target_is_killed_during_a_move() {
    survives_a_kill_of(|_, target| target);
}

#[test]
fn a_move_can_be_cancelled() {
    let (mut cluster, shards, _) = steady::shards(2);
    let slot = slot_of(TAG.as_bytes());
    let load = Load::start(&cluster, TAG, 2);
    load.wait_for(300, TIME_LIMIT);
    let source = cluster.primary_of(slot);
    let target = shards
        .iter()
        .map(|s| s[0])
        .find(|n| *n != source)
        .expect("another shard");
    let target_id = cluster.id(target);
    let mut client = cluster.client(source);
    // Pause the target, so that the migration cannot finish before it is cancelled.
    cluster.pause(target, true);
    client.ok(&format!(
        "CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {target_id}"
    ));
    let state = |client: &mut Client| {
        let shown = flat(&client.run("CLUSTER GETSLOTMIGRATIONS"));
        let at = shown.iter().position(|text| text == "state");
        shown[at.expect("a migration with its state") + 1].clone()
    };
    let before = state(&mut client);
    assert!(!OVER.contains(&&*before), "{before}");
    client.ok("CLUSTER CANCELSLOTMIGRATIONS");
    cluster.wait("the move to be cancelled", |_| {
        state(&mut client) == "cancelled"
    });
    cluster.pause(target, false);
    assert_eq!(wait_settled(&mut cluster, slot), source);
    load.wait_for(200, TIME_LIMIT);
    load.finish().assert_nothing_lost(&mut cluster.router());
}

#[test]
fn move_to_an_invalid_target_is_refused() {
    let (mut cluster, _, witness) = steady::shards(2);
    let source = cluster.primary_of(0);
    let mut client = cluster.client(source);
    let nobody = "0".repeat(40);
    assert!(
        client
            .error(&format!(
                "CLUSTER MIGRATESLOTS SLOTSRANGE 0 0 NODE {nobody}"
            ))
            .starts_with("ERR")
    );
    let own = cluster.id(source);
    assert!(
        client
            .error(&format!("CLUSTER MIGRATESLOTS SLOTSRANGE 0 0 NODE {own}"))
            .starts_with("ERR")
    );
    let witness = cluster.id(witness);
    // A node announces its role itself, some time after the others first learn of it.
    cluster.wait("the source to know the witness for one", |cluster| {
        let shards = cluster.client(source).run("CLUSTER SHARDS");
        !flat(&shards).contains(&witness)
    });
    assert!(
        client
            .error(&format!(
                "CLUSTER MIGRATESLOTS SLOTSRANGE 0 0 NODE {witness}"
            ))
            .starts_with("ERR")
    );
    client.ok("SET {b} 1");
}

/// `CONFIG SET` of slot migration settings takes effect immediately.
#[test]
fn the_log_of_finished_moves_is_as_long_as_configured() {
    let (mut cluster, shards, _) = steady::shards(2);
    let source = cluster.primary_of(0);
    let other = shards.iter().map(|s| s[0]).find(|n| *n != source);
    let other = other.expect("another shard");
    let shown = |cluster: &Cluster| {
        let reply = cluster.client(source).run("CLUSTER GETSLOTMIGRATIONS");
        let finished = flat(&reply);
        finished.iter().filter(|text| *text == "success").count()
    };
    for slot in 0..3 {
        start_move(&mut cluster, slot, other);
        cluster.wait("the move to be over", |cluster| {
            shown(cluster) == usize::from(slot) + 1
        });
    }
    let set = "CONFIG SET cluster-slot-migration-log-max-len";
    cluster.client(source).ok(&format!("{set} 1"));
    cluster.wait("one finished move to be shown", |cluster| {
        shown(cluster) == 1
    });
    cluster.client(source).ok(&format!("{set} 2"));
    start_move(&mut cluster, 3, other);
    cluster.wait("two finished moves to be shown", |cluster| {
        shown(cluster) == 2
    });
}

/// A manual migration must complete even if the target node loses its shard's leadership. Clients
/// are redirected to its successor, which eventually takes the slot.
#[test]
fn a_slot_is_moved_by_hand_although_the_targets_primary_changes() {
    let (mut cluster, shards, _) = steady::shards(2);
    // `{b}` hashes to slot 3300.
    let (from, old) = (cluster.primary_of(3300), cluster.primary_of(16000));
    let nodes = shards.iter().find(|nodes| nodes.contains(&old));
    let new = nodes.and_then(|nodes| nodes.iter().find(|node| **node != old));
    let new = *new.expect("a replica");
    let ids = [from, old, new].map(|node| cluster.id(node));
    let mut source = cluster.client(from);
    source.ok("MSET {b}1 1 {b}2 2");
    let importing = format!("CLUSTER SETSLOT 3300 IMPORTING {}", ids[0]);
    cluster.client(old).ok(&importing);
    source.ok(&format!("CLUSTER SETSLOT 3300 MIGRATING {}", ids[1]));

    cluster.wait("the target's replica to lead", |cluster| {
        cluster.client(new).run("CLUSTER FAILOVER");
        cluster.client(new).info("replication", "role") == Some("master".into())
    });
    cluster.wait_healthy();
    let port = cluster.port(new);
    let ask = format!("ASK 3300 127.0.0.1:{port}");
    cluster.wait("the source to know the successor", |_| {
        source.error("SET {b}3 3") == ask
    });
    // Changes to other slots must not affect the redirect.
    source.ok(&format!("CLUSTER SETSLOT 5 MIGRATING {}", ids[2]));
    source.ok("CLUSTER SETSLOT 5 STABLE");
    for _ in 0..5 {
        assert_eq!(source.error("SET {b}3 3"), ask);
        std::thread::sleep(Duration::from_millis(100));
    }
    let refused = cluster
        .client(new)
        .error(&format!("CLUSTER SETSLOT 3300 NODE {}", ids[2]));
    assert!(refused.contains("while I still hold keys"), "{refused}");
    for key in ["{b}1", "{b}2"] {
        source.ok(&format!("MIGRATE 127.0.0.1 {port} {key} 0 60000"));
    }
    let take = format!("CLUSTER SETSLOT 3300 NODE {}", ids[2]);
    cluster.client(new).ok(&take);
    cluster.wait_healthy();
    let mut router = cluster.router();
    assert_eq!(text(&router.run("GET {b}2")).as_deref(), Some("2"));
}

/// A slot can be moved manually from a plain node to a durable shard, but not back, because a plain
/// node's claim to a slot does not override a durable shard's log.
#[test]
fn a_slot_comes_by_hand_from_a_node_without_a_log_and_stays() {
    let mut cluster = Cluster::new();
    let plain = cluster.add_node(&["durability async"]);
    let durable = cluster.add_node(&["durability quorum"]);
    cluster.start_all();
    cluster.add_slots(plain, 0, 16383);
    cluster.meet(plain, durable);
    cluster.wait_all_connected();
    cluster.wait_healthy();
    let ids = [plain, durable].map(|node| cluster.id(node));
    let port = cluster.port(durable);
    let (mut source, mut target) = (cluster.client(plain), cluster.client(durable));
    // `{b}` hashes to slot 3300.
    source.ok("SET {b} 1");
    target.ok(&format!("CLUSTER SETSLOT 3300 IMPORTING {}", ids[0]));
    source.ok(&format!("CLUSTER SETSLOT 3300 MIGRATING {}", ids[1]));
    source.ok(&format!("MIGRATE 127.0.0.1 {port} {{b}} 0 60000"));
    target.ok(&format!("CLUSTER SETSLOT 3300 NODE {}", ids[1]));
    cluster.wait("the source to know who has the slot", |_| {
        source.run("GET {b}") == Reply::Error(format!("MOVED 3300 127.0.0.1:{port}").into())
    });
    assert_eq!(target.ask("GET {b}"), "1");

    let job = "0".repeat(40);
    for line in [
        format!("CLUSTER SETSLOT 3300 MIGRATING {}", ids[0]),
        format!("CLUSTER MIGRATESLOTS SLOTSRANGE 3300 3300 NODE {}", ids[0]),
        // The command with which Valkey starts a slot migration.
        format!(
            "CLUSTER SYNCSLOTS ESTABLISH SOURCE {} NAME {job} SLOTSRANGE 0 0",
            ids[0]
        ),
    ] {
        let refused = target.error(&line);
        assert!(refused.contains("durability quorum"), "{refused}");
    }
    // Tools start a move with `SETSLOT … IMPORTING` on the new owner, so the plain node refuses
    // that step too.
    let refused = source.error(&format!("CLUSTER SETSLOT 3300 IMPORTING {}", ids[1]));
    assert!(refused.contains("durability quorum"), "{refused}");
}

/// Checks that `MIGRATE` loses no write between sending a key and deleting it, outside cluster mode
/// too.
fn keys_leave_under_writes(config: &[&str]) {
    let mut cluster = Cluster::new();
    let lines = [&["cluster-enabled no"], config].concat();
    let (source, target) = (cluster.add_node(&lines), cluster.add_node(&lines));
    cluster.start(source);
    cluster.start(target);
    cluster.wait("both to take writes", |c| {
        [source, target]
            .into_iter()
            .all(|node| c.client(node).run("SET ready 1").is_ok())
    });
    let stop = std::sync::atomic::AtomicBool::new(false);
    let port = cluster.port(target);
    let (mut gone, written) = (0, std::sync::atomic::AtomicI64::new(0));
    let deadline = Instant::now() + TIME_LIMIT;
    std::thread::scope(|scope| {
        for _ in 0..3 {
            let mut writer = cluster.client(source);
            let (stop, written) = (&stop, &written);
            scope.spawn(move || {
                // The scope joins the writers even after a panic, so they need a deadline.
                while !stop.load(std::sync::atomic::Ordering::Relaxed)
                    && Instant::now() < deadline + TIME_LIMIT
                {
                    writer.run("INCR counter");
                    written.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                }
            });
        }
        let (mut here, mut there) = (cluster.client(source), cluster.client(target));
        // On a busy machine, the writers may be slow to start.
        for n in 0.. {
            if n >= 100 && gone > 0 || Instant::now() > deadline {
                break;
            }
            let answer = here.ask(&format!("MIGRATE 127.0.0.1 {port} counter 0 60000"));
            if answer == "OK" {
                gone += there.ask("GETDEL counter").parse::<i64>().unwrap();
            }
        }
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
    });
    let mut here = cluster.client(source);
    // The counter is missing if there was no write after the last `MIGRATE`.
    let left = match here.run("GET counter") {
        Reply::Null => 0,
        reply => text(&reply).and_then(|n| n.parse().ok()).unwrap(),
    };
    assert!(gone > 0);
    assert_eq!(gone + left, written.into_inner());
    // The connection to the target is cached for the next `MIGRATE`.
    assert_eq!(
        here.info("stats", "migrate_cached_sockets"),
        Some("1".into())
    );
}

#[test]
fn a_server_by_itself_loses_no_write_to_migrate() {
    keys_leave_under_writes(&["durability async"]);
}

#[test]
fn a_durable_server_by_itself_loses_no_write_to_migrate() {
    keys_leave_under_writes(&["durability quorum"]);
}
