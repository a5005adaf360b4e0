//! Tests of the `HOLDFAST` command and of `durability-preferred-zone`.

use crate::harness::{Client, Cluster, NodeRef};
use holdfast_planner::NodeReport;
use holdfast_planner::lock::{LEASE_MS, Operation};
use holdfast_planner::shared_view::SharedView;
use std::time::{Duration, Instant};

fn report(cluster: &Cluster, node: NodeRef) -> NodeReport {
    let reply = cluster.client(node).run("HOLDFAST REPORT");
    NodeReport::decode(reply.as_bytes().expect("a string")).expect("a report")
}

fn serves(report: &NodeReport) -> bool {
    report.logs.iter().any(|log| log.is_serving)
}

#[track_caller]
fn wait_report(cluster: &mut Cluster, node: NodeRef, done: impl Fn(&NodeReport) -> bool) {
    cluster.wait("a matching report", |cluster| done(&report(cluster, node)));
}

fn lock(cluster: &Cluster, node: NodeRef, owner: &str, lease_ms: u64) -> bool {
    let operation = Operation {
        owner: owner.into(),
        lease_ms,
        ..Operation::default()
    };
    let record = operation.encode();
    let reply = cluster
        .client(node)
        .try_call(&[b"HOLDFAST", b"LOCK", record.as_bytes()]);
    !matches!(
        reply.expect("a reply"),
        holdfast_resp::reply::Reply::Error(_)
    )
}

#[test]
fn standalone_nodes_report_and_lock() {
    let mut cluster = Cluster::new();
    let primary = cluster.add_node(&["cluster-enabled no", "repl-diskless-sync-delay 0"]);
    let follow = format!("replicaof 127.0.0.1 {}", cluster.port(primary));
    let replica = cluster.add_node(&["cluster-enabled no", &follow]);
    let durable = cluster.add_node(&["cluster-enabled no", "durability quorum"]);
    cluster.start_all();
    let mut client = cluster.client(primary);
    client.ok("SET key value");
    wait_report(&mut cluster, replica, |it| {
        it.usage.keys == 1 && it.condition.name() == "ready"
    });
    let [first, second] = [primary, replica].map(|node| report(&cluster, node));
    assert!(first.me.is_primary && !second.me.is_primary);
    assert_eq!(
        (&first.me.id, &first.me.shard),
        (&first.run_id, &second.me.shard)
    );
    wait_report(&mut cluster, durable, |it| {
        serves(it) && it.logs[0].members[0].id == it.me.id && it.usage.disk_bytes > 0
    });

    assert!(lock(&cluster, primary, "a", LEASE_MS) && !lock(&cluster, primary, "b", LEASE_MS));
    assert!(
        report(&cluster, primary)
            .operation
            .is_some_and(|it| it.owner == "a")
    );
    assert!(client.error("HOLDFAST LOCK nonsense").contains("malformed"));
    client.ok("MULTI");
    assert!(client.error("HOLDFAST REPORT").contains("transaction"));
}

#[test]
fn a_server_serves_only_with_a_quorum_and_returns_to_its_preferred_zone() {
    let mut cluster = Cluster::new()
        .common("cluster-node-timeout 500")
        .common("replicate-settings no");
    let [a, b, witness] = cluster.plan_durable_server();
    cluster.spawn(a);
    cluster.wait("the port", |it| Client::connect(it.port(a)).is_ok());
    wait_report(&mut cluster, a, |it| {
        it.condition.name() != "loading" && it.logs[0].term > 0
    });
    assert!(!serves(&report(&cluster, a)));
    cluster.start_all();
    cluster.wait_complete(3);
    let primary = cluster.primary();
    let replica = if primary == a { b } else { a };
    wait_report(&mut cluster, primary, serves);
    assert!(
        report(&cluster, witness).me.is_witness,
        "it is not forwarded"
    );

    let began = Instant::now();
    assert!(lock(&cluster, primary, "test", LEASE_MS));
    cluster
        .client(replica)
        .ok("CONFIG SET availability-zone near");
    cluster
        .client(primary)
        .ok("CONFIG SET durability-preferred-zone near");
    // This spans several delays, and the time that a new node needs to show that it is not slow.
    cluster.wait("the lock to be held for a while", |cluster| {
        lock(cluster, primary, "test", LEASE_MS) && began.elapsed() > Duration::from_secs(5)
    });
    assert!(!cluster.log(primary).contains("in the preferred zone"));
    cluster.client(primary).ok("ACL SETUSER shop on nopass");
    assert!(lock(&cluster, primary, "test", 0));
    cluster.wait("the missing user to be noticed", |cluster| {
        cluster.log(primary).contains("it lacks the user 'shop'")
    });
    wait_report(&mut cluster, primary, serves);
    cluster.client(primary).ask("ACL DELUSER shop");
    wait_report(&mut cluster, replica, serves);

    cluster.kill(primary);
    cluster.kill(witness);
    wait_report(&mut cluster, replica, |it| {
        !serves(it) && it.logs[0].members.len() == 3
    });
}

#[test]
fn a_migration_is_listed_until_it_ends_and_a_witness_leaves_single_shards() {
    let mut cluster = Cluster::new();
    let [source, target] = [(); 2].map(|()| cluster.add_node(&["durability quorum"]));
    let witness = cluster.add_witness();
    cluster.start_all();
    wait_report(&mut cluster, target, serves);
    cluster.add_slots(source, 0, 16383);
    cluster.meet_all();
    for node in [source, target] {
        cluster.replicate(witness, node);
    }
    cluster.wait_voters(&[source, target], 2);
    cluster.wait_healthy();
    let [from, to] = [source, target].map(|node| report(&cluster, node).me);

    // The tag `b` hashes to slot 3300.
    let mut router = cluster.router();
    for n in 0..40 {
        router.run(&format!("SET {{b}}{n:02} {}", "x".repeat(1000)));
    }
    let mut client = cluster.client(source);
    let size: u64 = client.ask("MEMORY USAGE {b}00").parse().expect("a size");
    let sizes = crate::harness::client::words(&client.run("HOLDFAST SLOTSIZES 3299 3300"));
    assert_eq!(sizes, format!("0 {}", size * 40));
    client.run("HSET {user1000}doc text words");
    let measure = |client: &mut Client| -> u64 {
        let reply = client.run("HOLDFAST SLOTSIZES 3443 3443");
        crate::harness::client::words(&reply)
            .parse()
            .expect("a size")
    };
    let unindexed = measure(&mut client);
    client.ok("FT.CREATE index SCHEMA text TEXT");
    client.run("FT.SEARCH index words");
    assert!(measure(&mut client) > unindexed);
    client.ok("FT.DROPINDEX index");
    client.run("DEL {user1000}doc");
    for range in ["0 256", "5 4", "16383 16384", "a b"] {
        assert!(
            client
                .error(&format!("HOLDFAST SLOTSIZES {range}"))
                .contains("Invalid range")
        );
    }

    client.ok(&format!(
        "CLUSTER MIGRATESLOTS SLOTSRANGE 0 16383 NODE {}",
        to.id
    ));
    wait_report(&mut cluster, source, |it| {
        let jobs = &it.logs[0].migrations;
        assert!(
            jobs.iter()
                .all(|job| job.is_export && job.other_shard == to.shard)
        );
        serves(it) && jobs.is_empty()
    });
    assert_eq!(report(&cluster, target).logs[0].slots, [(0, 16383)]);

    // The target needs the source until it has taken over users and settings.
    wait_report(&mut cluster, source, |it| {
        let role = it.settings_role.as_ref();
        it.usage.keys == 0 && role.is_some_and(|it| it.shard == to.shard)
    });
    client.ok("CLUSTER RESET HARD");
    wait_report(&mut cluster, witness, |it| it.log(&from.shard).is_none());
    let mut client = cluster.client(witness);
    client.ok(&format!("HOLDFAST LEAVE {}", from.shard));

    let leave = format!("HOLDFAST LEAVE {}", to.shard);
    assert!(
        cluster
            .client(target)
            .error(&leave)
            .contains("not a witness")
    );
    wait_report(&mut cluster, witness, |it| {
        it.peer(&to.id).is_some_and(|it| !it.slots.is_empty())
    });
    client.ok("CONFIG SET durability-min-voters 2");
    assert!(client.error(&leave).contains("durability-min-voters"));
    client.ok("CONFIG SET durability-min-voters 1");

    // The log of a lost shard may be its last copy.
    cluster.kill(target);
    wait_report(&mut cluster, witness, |it| {
        it.condition.name() == "no_quorum"
    });
    assert!(report(&cluster, witness).log(&to.shard).is_some());
    cluster.start(target);
    wait_report(&mut cluster, target, |it| {
        assert!(
            it.usage.keys == 40 || !serves(it) && it.condition.name() != "ready",
            "{it:?}"
        );
        serves(it)
    });
    wait_report(&mut cluster, witness, |it| it.condition.name() == "ready");
    client.ok(&leave);
    assert!(report(&cluster, witness).logs.is_empty());
    assert!(
        !cluster
            .node_dir(witness)
            .join("raft")
            .join(&to.shard)
            .exists()
    );
    wait_report(&mut cluster, target, |it| it.logs[0].members.len() == 1);
}

#[test]
fn a_report_omits_the_peers_only_if_the_tool_has_the_same_list() {
    let (mut cluster, nodes) = Cluster::one_durable_shard();
    let ask = |cluster: &Cluster, node, line: &str| {
        NodeReport::decode(cluster.client(node).ask(line).as_bytes()).expect("a report")
    };
    let mut request = String::new();
    cluster.wait("all nodes to share one view", |cluster| {
        let Some(view) = SharedView::of(&report(cluster, nodes[0])) else {
            return false;
        };
        request = view.request().join(" ");
        nodes.iter().all(|node| {
            let (mut short, mut whole) = (ask(cluster, *node, &request), report(cluster, *node));
            let was_abridged = short.peers.is_empty();
            view.complete(&mut short);
            whole.peers.iter_mut().for_each(|it| it.silent_ms = None);
            was_abridged && short.peers == whole.peers
        })
    });
    assert_eq!(
        ask(&cluster, nodes[0], "HOLDFAST REPORT KNOWN 0")
            .peers
            .len(),
        2
    );
    cluster.kill(nodes[1]);
    cluster.wait("a complete report", |it| {
        ask(it, nodes[0], &request).peers.len() == 2
    });
}
