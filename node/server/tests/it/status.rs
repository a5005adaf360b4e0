//! Tests `holdfast status` and `holdfast config diff`, and the checks that `holdfast form` makes.

use std::process::Command;

use holdfast_planner::NodeReport;

use crate::harness::{Cluster, NodeRef};
use crate::tls::certificates::Authority;

/// Runs `holdfast` with the addresses of `nodes` appended. Returns the exit code and all output.
pub fn holdfast(cluster: &Cluster, line: &str, nodes: &[NodeRef]) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_holdfast"))
        .args(line.split(' '))
        .args(nodes.iter().map(|&node| cluster.port(node).to_string()))
        .output()
        .expect("holdfast runs");
    let text = String::from_utf8([output.stdout, output.stderr].concat());
    (output.status.code(), text.expect("UTF-8"))
}

/// Repeats a command until it exits with `code` and prints `part`.
pub fn expect(cluster: &mut Cluster, line: &str, node: NodeRef, code: i32, part: &str) {
    let mut previous = String::new();
    cluster.wait(&format!("'{line}' to print '{part}'"), |cluster| {
        let (found, text) = holdfast(cluster, line, &[node]);
        if text != previous {
            println!("{text}");
            previous = text;
        }
        found == Some(code) && previous.contains(part)
    });
}

#[test]
fn a_cluster_is_formed_across_zones_and_observed_while_it_fails() {
    let cluster = &mut Cluster::new();
    let [a1, b1, a2, b2] = [(); 4].map(|()| cluster.add_node(&["durability quorum"]));
    let witness = cluster.add_witness();
    let nodes = [a1, b1, a2, b2, witness];
    for (node, zone) in nodes.into_iter().zip("ababc".chars()) {
        cluster.configure(node, &format!("availability-zone {zone}"));
        let name = if node == b2 { "typo" } else { "shop" };
        cluster.configure(node, &format!("cluster-name {name}"));
    }
    cluster.start_all();
    let (code, text) = holdfast(cluster, "form", &nodes);
    assert!(
        code == Some(1) && text.contains("cluster-name is \"typo\""),
        "{text}"
    );
    expect(cluster, "status", a1, 2, "holdfast apply FILE");

    cluster.client(b2).ok("CONFIG SET cluster-name shop");
    let (code, text) = holdfast(cluster, "form", &nodes);
    assert!(code == Some(0) && text.contains("regrouped"), "{text}");
    let (code, text) = holdfast(cluster, "status --json --wait-healthy 1m", &[witness]);
    let safe_shards = text.matches("\"survives_zone_loss\":true").count();
    assert_eq!((code, safe_shards), (Some(0), 2), "{text}");
    expect(cluster, "config diff", a1, 0, "on 5 nodes");

    cluster.kill(witness);
    expect(cluster, "status", a1, 1, "stops if it loses one more node");
    expect(cluster, "config diff", a1, 1, "Not compared");
    cluster.kill(b2);
    expect(cluster, "status", a1, 2, "8192 of 16384 slots are served");
}

#[test]
fn a_durable_server_is_observed_through_its_witness() {
    let (mut cluster, [a, b, witness]) = Cluster::durable_server();
    let cluster = &mut cluster;
    expect(cluster, "status", witness, 0, "any one node can fail");
    expect(cluster, "status -a wrong", witness, 2, "rejects the login");
    cluster.kill(a);
    cluster.kill(b);
    expect(cluster, "status", witness, 2, "no data node");
    expect(cluster, "status --wait-healthy 0", a, 2, "does not answer");
}

#[test]
fn a_primary_at_maxclients_is_only_a_risk() {
    let (mut cluster, [_, _, witness]) = Cluster::one_durable_shard();
    let primary = cluster.primary_of(0);
    let mut client = cluster.client(primary);
    client.ok("CONFIG SET maxclients 1");
    for node in [primary, witness] {
        expect(&mut cluster, "status", node, 1, "Raise maxclients");
    }
    client.ok("CONFIG SET maxclients 100");
}

#[test]
fn an_expired_certificate_is_reported_while_the_open_links_work() {
    let authority = Authority::new();
    let tls = [
        "tls-port {tls-port}",
        "cluster-port {bus-port}",
        "tls-cluster yes",
    ];
    let lines = authority
        .directives()
        .into_iter()
        .chain(tls.map(String::from));
    let cluster = &mut lines.fold(Cluster::steady(), |cluster, line| cluster.common(&line));
    let [a, _, witness] = cluster.add_durable_shard();
    authority.sign_until("expired", 2001);
    for (name, code, text) in [
        ("expired", 1, "cannot open a new link"),
        ("node", 0, "HEALTHY"),
    ] {
        let path = authority.path(name).display().to_string();
        let files = format!("tls-client-cert-file {path}.crt tls-client-key-file {path}.key");
        cluster.client(witness).ok(&format!("CONFIG SET {files}"));
        expect(cluster, "status", a, code, text);
        cluster.client(a).ok("SET key 1");
    }
    // A restart would load these.
    authority.sign_until("node", 2001);
    expect(cluster, "status", a, 1, "would not work after a restart");
    let foreign = Authority::new();
    for file in ["node.crt", "node.key"] {
        std::fs::copy(foreign.path(file), authority.path(file)).expect("copied");
    }
    expect(cluster, "status", a, 1, "has the loaded files fails");
    authority.sign("node");
    expect(cluster, "status", a, 0, "HEALTHY");
}

#[test]
fn the_risks_of_a_plain_shard_are_reported() {
    let cluster = &mut Cluster::new();
    let [a, b] = [(); 2].map(|()| cluster.add_node(&["repl-diskless-sync-delay 0"]));
    cluster.start_all();
    cluster.meet_all();
    cluster.add_slots(a, 0, 16383);
    cluster.replicate(b, a);
    for node in [a, b] {
        cluster
            .client(node)
            .ok("ACL SETUSER copy on >new +@all ~* &*");
    }
    expect(cluster, "status", a, 1, "cannot fail over");
    let settled = "status --wait-healthy 0";
    expect(cluster, settled, a, 0, "cannot fail over");

    // The primary needs its password after a failover.
    cluster
        .client(a)
        .ok("CONFIG SET primaryuser copy primaryauth old");
    expect(cluster, settled, a, 1, "rejected the password");
    cluster.client(a).ok("CONFIG SET primaryauth new");
    expect(cluster, settled, a, 0, "cannot fail over");

    cluster
        .client(b)
        .ok("CONFIG SET primaryuser copy primaryauth old");
    expect(cluster, settled, a, 1, "rejected the password");
    cluster.client(a).run("CLIENT KILL TYPE replica");
    expect(cluster, "status --json", a, 1, "replication_stopped");
    // The permissions that Valkey documents suffice for a failover.
    for node in [a, b] {
        cluster
            .client(node)
            .ok("ACL SETUSER copy -@all +psync +replconf +ping");
    }
    cluster.client(b).ok("CONFIG SET primaryauth new");
    expect(cluster, settled, a, 0, "cannot fail over");

    // A percentage would refer to `ulimit -d` or `ulimit -v`, which the nodes do not share.
    let report = cluster.client(a).ask("HOLDFAST REPORT");
    let report = NodeReport::decode(report.as_bytes()).expect("a report");
    let shared = report.memory_pools.values().min();
    let maxmemory = shared.unwrap_or(&report.usage.system_memory_bytes) / 4 * 3;
    for node in [a, b] {
        cluster
            .client(node)
            .ok(&format!("CONFIG SET maxmemory {maxmemory}"));
    }
    expect(cluster, "status --json", a, 1, "maxmemory_above_host");
    // Only exceeding a node's own limit prolongs the wait.
    let code = i32::from(maxmemory > report.usage.memory_limit_bytes);
    expect(cluster, "status --wait-healthy 1s", a, code, "adds up to");
}

#[test]
fn tiering_is_shown_and_its_capacity_is_watched() {
    let (mut cluster, _) = Cluster::one_durable_shard();
    let primary = cluster.primary_of(0);
    let mut client = cluster.client(primary);
    client.ok("CONFIG SET ext-storage-enabled yes");
    client.ok(&format!("SET key {}", "x".repeat(10_000)));
    cluster.wait("the value to spill", |cluster| {
        cluster.client(primary).run("DEBUG EXT-STORAGE SPILL");
        holdfast(cluster, "status --json", &[primary])
            .1
            .replace(' ', "")
            .contains("\"cold_bytes\":100")
    });
    expect(&mut cluster, "status", primary, 0, "COLD");
    client.ok("CONFIG SET ext-storage-capacity 10500");
    expect(
        &mut cluster,
        "status",
        primary,
        1,
        "capacity for cold values",
    );
}
