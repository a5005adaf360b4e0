//! Tests with unmodified `valkey-cli` and `valkey-benchmark`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::harness::client::words;
use crate::harness::{Cluster, Load, NodeRef};
use crate::tools;

const TIME_LIMIT: Duration = Duration::from_secs(240);

/// Runs `valkey-cli`, which must succeed, and returns its output.
fn valkey_cli(cli: &Path, args: &[&str]) -> String {
    let (success, output) = tools::run(Command::new(cli).args(args), TIME_LIMIT);
    assert!(success, "valkey-cli {}:\n{output}", args.join(" "));
    output
}

fn address(cluster: &Cluster, node: NodeRef) -> String {
    format!("127.0.0.1:{}", cluster.port(node))
}

#[test]
fn a_cluster_made_and_changed_by_valkey_cli() {
    let Some(cli) = tools::require("valkey-cli") else {
        return;
    };
    let mut cluster = Cluster::new();
    let nodes: Vec<NodeRef> = (0..3)
        .map(|_| cluster.add_node(&["durability quorum"]))
        .collect();
    cluster.start_all();
    let addresses: Vec<String> = nodes.iter().map(|n| address(&cluster, *n)).collect();

    let mut create = vec!["--cluster", "create"];
    create.extend(addresses.iter().map(String::as_str));
    create.extend(["--cluster-replicas", "0", "--cluster-yes"]);
    let output = valkey_cli(&cli, &create);
    assert!(output.contains("All 16384 slots covered"), "{output}");
    cluster.wait_healthy();
    wait_checked(&mut cluster, &cli, nodes[0]);
    let output = valkey_cli(&cli, &["--cluster", "info", &addresses[0]]);
    assert!(
        output.contains("3 primaries") || output.contains("3 masters"),
        "{output}"
    );

    let load = Load::start(&cluster, "cli", 2);
    load.wait_for(200, TIME_LIMIT);

    // Add an empty fourth shard, reshard a few slots to it, then rebalance it to a small weight.
    let fourth = cluster.add_node(&["durability quorum"]);
    cluster.start(fourth);
    let new = address(&cluster, fourth);
    valkey_cli(&cli, &["--cluster", "add-node", &new, &addresses[0]]);
    cluster.wait_all_connected();
    wait_checked(&mut cluster, &cli, nodes[0]);
    let (from, to) = (cluster.id(nodes[0]), cluster.id(fourth));
    let reshard = [
        "--cluster",
        "reshard",
        &addresses[0],
        "--cluster-from",
        &from,
        "--cluster-to",
        &to,
    ];
    valkey_cli(
        &cli,
        &[&reshard[..], &["--cluster-slots", "5", "--cluster-yes"]].concat(),
    );
    wait_checked(&mut cluster, &cli, fourth);
    valkey_cli(
        &cli,
        &[
            "--cluster",
            "rebalance",
            &addresses[0],
            "--cluster-weight",
            &format!("{to}=0.003"),
        ],
    );
    wait_checked(&mut cluster, &cli, fourth);
    load.wait_for(200, TIME_LIMIT);

    // Remove the shard again: move all its slots to the first node, then delete the node.
    let slots = cluster.client(fourth).ask("CLUSTER NODES");
    let own: u32 = slots
        .lines()
        .filter(|l| l.contains("myself"))
        .flat_map(|l| l.split_ascii_whitespace().skip(8))
        .map(|r| {
            let (a, b) = r.split_once('-').unwrap_or((r, r));
            b.parse::<u32>().unwrap_or(0) + 1 - a.parse::<u32>().unwrap_or(0)
        })
        .sum();
    let own = own.to_string();
    let reshard = [
        "--cluster",
        "reshard",
        &addresses[0],
        "--cluster-from",
        &to,
        "--cluster-to",
        &from,
    ];
    valkey_cli(
        &cli,
        &[&reshard[..], &["--cluster-slots", &own, "--cluster-yes"]].concat(),
    );
    wait_checked(&mut cluster, &cli, nodes[0]);
    load.wait_for(200, TIME_LIMIT);
    let report = load.finish();
    valkey_cli(&cli, &["--cluster", "del-node", &addresses[0], &to]);
    cluster.kill(fourth);
    report.assert_nothing_lost(&mut crate::harness::Router::new(
        nodes.iter().map(|n| cluster.port(*n)).collect(),
    ));
}

/// Waits until `valkey-cli --cluster check` passes. The nodes need a moment to converge after each
/// change.
fn wait_checked(cluster: &mut Cluster, cli: &Path, node: NodeRef) {
    let address = address(cluster, node);
    cluster.wait("valkey-cli --cluster check to pass", |_| {
        let (success, output) = tools::run(
            Command::new(cli).args(["--cluster", "check", &address]),
            TIME_LIMIT,
        );
        success && output.contains("All 16384 slots covered") && !output.contains("[ERR]")
    });
}

/// Interrupts a manual reshard after `moved` of the slot's three keys, and checks that
/// `valkey-cli --cluster fix` completes it.
fn fix_half_moved(cluster: &mut Cluster, cli: &Path, from: NodeRef, to: NodeRef, moved: usize) {
    let keys = ["{b}1", "{b}2", "{b}3"];
    let (mut source, port) = (cluster.client(from), cluster.port(to));
    // `{b}` hashes to slot 3300.
    let importing = format!("CLUSTER SETSLOT 3300 IMPORTING {}", cluster.id(from));
    cluster.client(to).ok(&importing);
    let migrating = format!("CLUSTER SETSLOT 3300 MIGRATING {}", cluster.id(to));
    source.ok(&migrating);
    for key in &keys[..moved] {
        source.ok(&format!("MIGRATE 127.0.0.1 {port} {key} 0 60000"));
    }
    valkey_cli(cli, &["--cluster", "fix", &address(cluster, from)]);
    wait_checked(cluster, cli, from);
    assert_eq!(cluster.primary_of(3300), to, "{moved} were there");
    let mut router = cluster.router();
    for key in keys {
        let got = crate::harness::text(&router.run(&format!("GET {key}")));
        assert_eq!(got.as_deref(), key.strip_prefix("{b}"), "{moved}");
    }
}

/// `valkey-cli --cluster fix`, run against the slot's owner, must complete a half-finished move,
/// whichever node has more of the keys.
#[test]
fn a_half_moved_slot_is_fixed() {
    let Some(cli) = tools::require("valkey-cli") else {
        return;
    };
    let (mut cluster, nodes) = crate::lost_shards::primaries(2);
    cluster.client(nodes[0]).ok("MSET {b}1 1 {b}2 2 {b}3 3");
    for (from, to, moved) in [(0, 1, 1), (1, 0, 2), (0, 1, 3)] {
        fix_half_moved(&mut cluster, &cli, nodes[from], nodes[to], moved);
    }
}

/// `valkey-cli --cluster fix` must complete a half-finished move from a plain node, although such a
/// node deletes a slot's keys as soon as it learns of another owner.
#[test]
fn half_moved_slot_of_a_plain_node_is_fixed() {
    let Some(cli) = tools::require("valkey-cli") else {
        return;
    };
    let mut cluster = Cluster::new();
    let plain = cluster.add_node(&["durability async"]);
    let durable = cluster.add_node(&["durability quorum"]);
    cluster.start_all();
    cluster.add_slots(plain, 0, 16383);
    cluster.meet(plain, durable);
    cluster.wait_all_connected();
    cluster.wait_healthy();
    cluster.client(plain).ok("MSET {b}1 1 {b}2 2 {b}3 3");
    fix_half_moved(&mut cluster, &cli, plain, durable, 2);
}

/// `valkey-cli --cluster fix` must be able to close a slot that the shard's log has as migrating to
/// a forgotten node. The tool fixes only what `CLUSTER NODES` shows.
#[test]
fn a_slot_that_was_moving_to_a_forgotten_node_is_fixed() {
    let Some(cli) = tools::require("valkey-cli") else {
        return;
    };
    let (mut cluster, nodes) = crate::lost_shards::primaries(2);
    let lost = cluster.add_node(&["durability quorum"]);
    cluster.start(lost);
    cluster.meet(nodes[0], lost);
    cluster.wait_all_connected();
    let id = cluster.id(lost);
    let mut source = cluster.client(nodes[0]);
    let open = format!("CLUSTER SETSLOT 3300 MIGRATING {id}");
    cluster.wait("the slot to be open", |_| source.run(&open).is_ok());
    cluster.kill(lost);
    for node in &nodes {
        cluster.client(*node).ok(&format!("CLUSTER FORGET {id}"));
    }
    cluster.wait("clients to be sent there no more", |_| {
        source.error("SET {b} 1").starts_with("TRYAGAIN ")
    });
    valkey_cli(&cli, &["--cluster", "fix", &address(&cluster, nodes[0])]);
    source.ok("SET {b} 1");
}

/// `CLUSTER DELSLOTS` and `ADDSLOTS` of the same slot must succeed in one transaction, because
/// `valkey-cli` sends them that way.
#[test]
fn a_slot_is_given_up_and_added_again_in_a_transaction() {
    for durability in ["durability async", "durability quorum"] {
        let mut cluster = Cluster::new();
        let node = cluster.add_node(&[durability]);
        cluster.start(node);
        cluster.add_slots(node, 0, 16383);
        let (id, mut client) = (cluster.id(node), cluster.client(node));
        client.ok("MULTI");
        for queued in ["DELSLOTS 3300", "ADDSLOTS 3300", "MYID"] {
            assert_eq!(client.ask(&format!("CLUSTER {queued}")), "QUEUED");
        }
        let replies = crate::migration::flat(&client.run("EXEC"));
        assert_eq!(replies, ["OK", "OK", &id], "{durability}");
    }
}

#[test]
fn commands_of_the_cluster_have_a_reply_each_in_a_transaction() {
    let (cluster, nodes) = crate::lost_shards::primaries(1);
    let mut client = cluster.client(nodes[0]);
    client.ok("MULTI");
    for queued in ["CLUSTER MYID", "CLUSTER KEYSLOT {b}", "CLUSTER MYID"] {
        assert_eq!(client.ask(queued), "QUEUED");
    }
    let id = cluster.id(nodes[0]);
    let replies = crate::migration::flat(&client.run("EXEC"));
    assert_eq!(replies, [&id, "3300", &id]);
    assert_eq!(client.ask("PING"), "PONG");
}

#[test]
fn following_redirections_with_dash_c() {
    let Some(cli) = tools::require("valkey-cli") else {
        return;
    };
    let mut cluster = Cluster::steady();
    cluster.add_durable_shards(2);
    let node = cluster.primary_of(0);
    let port = cluster.port(node).to_string();
    for (key, value) in [("a", "1"), ("b", "2"), ("c", "3"), ("d", "4")] {
        assert_eq!(
            valkey_cli(&cli, &["-c", "-p", &port, "set", key, value]).trim(),
            "OK"
        );
        assert_eq!(
            valkey_cli(&cli, &["-c", "-p", &port, "get", key]).trim(),
            value
        );
    }
    let moved = (0..64).map(|n| {
        let (_, output) = tools::run(
            Command::new(&cli).args(["-p", &port, "get", &format!("key{n}")]),
            TIME_LIMIT,
        );
        output
    });
    assert!(
        moved.into_iter().any(|o| o.starts_with("MOVED ")),
        "no key was elsewhere"
    );
}

#[test]
fn valkey_benchmark_runs_through() {
    let Some(benchmark) = tools::require("valkey-benchmark") else {
        return;
    };
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["cluster-enabled no"]);
    cluster.start(node);
    let port = cluster.port(node).to_string();
    let tests =
        "ping,set,get,incr,lpush,rpush,lpop,rpop,sadd,hset,spop,zadd,zpopmin,lrange_100,mset";
    let args = [
        "-p", &port, "-q", "-n", "5000", "-c", "50", "-P", "4", "-t", tests,
    ];
    let (success, output) = tools::run(Command::new(benchmark).args(args), TIME_LIMIT);
    assert!(success && !output.contains("rror"), "{output}");
    assert!(output.contains("MSET"), "{output}");
}

/// After a shard's slots have moved, all its nodes can be removed. That includes the last data
/// node, although a witness is still a voter of its shard.
#[test]
fn a_shard_is_removed_to_its_last_node() {
    let Some(cli) = tools::require("valkey-cli") else {
        return;
    };
    let mut cluster = Cluster::steady();
    let (shards, _) = cluster.add_durable_shards(2);
    let [[stays, _], [primary, replica]] = shards[..] else {
        panic!("two shards");
    };
    let to = cluster.id(stays);
    let at = address(&cluster, stays);
    let ends = "SLOTSRANGE 8192 16383";
    cluster
        .client(primary)
        .ok(&format!("CLUSTER MIGRATESLOTS {ends} NODE {to}"));
    cluster.wait("the slots to have moved", |c| c.primary_of(16383) == stays);
    wait_checked(&mut cluster, &cli, stays);
    for gone in [replica, primary] {
        let id = cluster.id(gone);
        valkey_cli(&cli, &["--cluster", "del-node", &at, &id]);
        let nodes = cluster.client(stays).ask("CLUSTER NODES");
        assert!(!nodes.contains(&id), "{nodes}");
        // The removed node forms a cluster of its own.
        cluster.wait("the node to lead a shard of its own", |c| {
            let info = c.client(gone).info("durability", "durability_voters");
            info == Some("1".into()) && c.client(gone).ask("CLUSTER NODES").lines().count() == 1
        });
    }
}

/// Runs `holdfast form` on all nodes, in the order in which they were added.
fn form(cluster: &Cluster) -> (bool, String) {
    let addresses: Vec<String> = cluster.nodes().map(|n| address(cluster, n)).collect();
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    tools::run(command.arg("form").args(addresses), TIME_LIMIT)
}

/// `holdfast form` must not assign slots to a node that has lost its disk and only looks new,
/// because they still belong to its shard. `deploy/compose.yaml` runs the command on every start.
#[test]
fn form_gives_slots_to_new_nodes_only() {
    let mut cluster = Cluster::new();
    let data = [(); 6].map(|()| cluster.add_node(&["durability quorum"]));
    cluster.add_witness();
    cluster.start_all();
    for said in ["every shard has 3 voters", "already exists"] {
        let (success, output) = form(&cluster);
        assert!(success && output.contains(said), "{output}");
    }
    cluster.router().run("SET {b} 1");

    let lost = data[0];
    cluster.kill(lost);
    cluster.wipe(lost);
    cluster.start(lost);
    let (success, output) = form(&cluster);
    assert!(!success && output.contains("has lost its disk"), "{output}");
    let info = cluster.client(lost).ask("CLUSTER INFO");
    assert!(info.contains("cluster_slots_assigned:0"), "{info}");
    // `{b}` hashes to slot 3300.
    cluster.wait("the shard to serve", |c| {
        words(&c.client(data[3]).run("GET {b}")) == "1"
    });
}

/// `holdfast form` must complete a run that was interrupted before the witness joined, even if a
/// shard has since failed over.
#[test]
fn form_resumes_after_a_failover() {
    let mut cluster = Cluster::new();
    let data = [(); 6].map(|()| cluster.add_node(&["durability quorum"]));
    cluster.add_witness();
    cluster.start_all();
    for (node, (first, last)) in data.iter().zip([(0, 5460), (5461, 10922), (10923, 16383)]) {
        cluster.add_slots(*node, first, last);
    }
    cluster.meet_all();
    let [primary, _, _, replica, ..] = data;
    cluster.replicate(replica, primary);
    cluster.wait_voters(&[primary], 2);
    // The primary counts the replica as a voter before the replica knows of it.
    cluster.wait_voters(&[replica], 2);
    cluster.request_failover(replica);
    cluster.wait("the replica to lead", |c| c.primary_of(0) == replica);

    let (success, output) = form(&cluster);
    assert!(success && output.contains("ready"), "{output}");
    cluster.wait_voters(&[replica, data[1], data[2]], 3);
}

/// Backups of the primary and the replica, taken under write load with `BGSAVE`, `valkey-cli --rdb`
/// and `valkey-cli --cluster backup`, must load into another server.
#[test]
fn a_durable_shard_is_backed_up_and_restored() {
    let Some(cli) = tools::require("valkey-cli") else {
        return;
    };
    let mut cluster = Cluster::steady();
    let [a, b, _] = cluster.add_durable_shard();
    let primary = cluster.primary_of(0);
    let mut client = cluster.client(primary);
    for n in 0..500 {
        client.run(&format!("SET key:{n} {n}"));
    }
    client.run("RPUSH list a b c");
    // The witness may have acknowledged these writes in the replica's place.
    cluster.wait_same_data(&[a, b]);
    let load = Load::start(&cluster, "backup", 2);
    load.wait_for(100, TIME_LIMIT);
    let directory = cluster.dir().join("backup");
    std::fs::create_dir_all(&directory).expect("a folder");
    let mut files = Vec::new();
    for node in [a, b] {
        let mut client = cluster.client(node);
        assert_eq!(client.ask("BGSAVE"), "Background saving started");
        cluster.wait("the file to be whole", |c| {
            c.client(node).info("persistence", "rdb_bgsave_in_progress") == Some("0".into())
        });
        let status = client.info("persistence", "rdb_last_bgsave_status");
        assert_eq!(status, Some("ok".into()), "{}", cluster.log(node));
        let dir = client.run("CONFIG GET dir");
        let dir = words(&dir).replacen("dir ", "", 1);
        files.push(Path::new(&dir).join("dump.rdb"));
        let file = directory.join(format!("of-{}.rdb", cluster.port(node)));
        let port = cluster.port(node).to_string();
        valkey_cli(&cli, &["-p", &port, "--rdb", &file.to_string_lossy()]);
        files.push(file);
    }
    let at = address(&cluster, primary);
    valkey_cli(
        &cli,
        &["--cluster", "backup", &at, &directory.to_string_lossy()],
    );
    let made = std::fs::read_dir(&directory).expect("listed").flatten();
    let made = made.map(|entry| entry.path());
    let of_cluster =
        made.filter(|path| path.extension().is_some_and(|e| e == "rdb") && !files.contains(path));
    let of_cluster: Vec<PathBuf> = of_cluster.collect();
    assert!(!of_cluster.is_empty());
    files.extend(of_cluster);
    load.finish();
    for file in files {
        let restored = cluster.add_node(&["cluster-enabled no", "dbfilename restored.rdb"]);
        let port = cluster.port(restored);
        let dir = cluster.dir().join(format!("node-{port}"));
        std::fs::create_dir_all(&dir).expect("a folder");
        std::fs::copy(&file, dir.join("restored.rdb")).expect("copied");
        cluster.start(restored);
        cluster.wait("the keys to be there", |c| {
            words(&c.client(restored).run("GET key:499")) == "499"
        });
        let mut client = cluster.client(restored);
        assert_eq!(
            words(&client.run("LRANGE list 0 -1")),
            "a b c",
            "{}",
            file.display()
        );
        cluster.stop(restored);
    }
}

/// The exit code and standard output of `holdfast`.
fn holdfast(args: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    let output = command.args(args).output().expect("started");
    (
        output.status.code(),
        String::from_utf8(output.stdout).expect("text"),
    )
}

#[test]
fn every_command_has_help_a_manual_page_and_completions() {
    let (code, overview) = holdfast(&["--help"]);
    assert_eq!(code, Some(0));
    let lines = overview
        .lines()
        .skip_while(|line| *line != "Commands:")
        .skip(1);
    let names = lines.map_while(|line| line.split_whitespace().next());
    let names: Vec<&str> = names.filter(|name| *name != "help").collect();
    assert_eq!(names.len(), 28, "{overview}");

    let dir = tempfile::tempdir().expect("a temporary directory");
    assert_eq!(
        holdfast(&["man", "--dir", &dir.path().to_string_lossy()]).0,
        Some(0)
    );
    let scripts = ["bash", "zsh", "fish"].map(|shell| holdfast(&["completions", shell]).1);
    for name in names {
        let (code, help) = holdfast(&["help", name]);
        assert!(
            code == Some(0) && help.contains(&format!("Usage: holdfast {name}")),
            "{help}"
        );
        let page = std::fs::read_to_string(dir.path().join(format!("holdfast-{name}.1")));
        assert_eq!(holdfast(&["man", name]), (Some(0), page.expect(name)));
        assert!(scripts.iter().all(|script| script.contains(name)), "{name}");
        if name != "server" {
            assert_eq!(holdfast(&[name, "--help"]), (Some(0), help.clone()));
            assert_eq!(holdfast(&[name, "-h"]), (Some(0), help));
        }
        assert_ne!(holdfast(&[name, "-h", "not a host"]).0, Some(0), "{name}");
    }
    for wrong in [
        &[][..],
        &["man", "nonsense"],
        &["completions"],
        &["-h", "db", "status"],
        &["-v", "status"],
        &["restore", "--nonsense"],
    ] {
        assert_eq!(holdfast(wrong), (Some(2), String::new()), "{wrong:?}");
    }
}

#[test]
fn all_tools_that_connect_take_the_same_login_options() {
    for name in ["form", "migrate", "restore", "make-cluster", "bench"] {
        let (_, help) = holdfast(&[name, "--help"]);
        for option in [
            "--user",
            "-a, --password",
            "--tls",
            "--cacert",
            "--cert",
            "--key",
            "--sni",
        ] {
            assert!(help.contains(option), "{name} lacks {option}");
        }
    }
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["cluster-enabled no"]);
    cluster.start(node);
    let mut client = cluster.client(node);
    client.ok("SET k v");
    client.ok("SAVE");
    client.ok("FLUSHDB");
    client.ok("CONFIG SET requirepass -secret");
    let (file, port) = (
        cluster.dir().join("backup.rdb"),
        cluster.port(node).to_string(),
    );
    std::fs::rename(cluster.node_dir(node).join("dump.rdb"), &file).expect("moved");
    let (file, password) = (file.to_string_lossy(), cluster.dir().join("password"));
    std::fs::write(&password, "\u{feff}# Managed\r\n-secret \r\n").expect("written");
    let (password, url) = (
        password.to_string_lossy(),
        format!("redis://:-secret@127.0.0.1:{port}/0"),
    );
    for login in [
        &["--host", "127.0.0.1", "-p", &port, "-a", "-secret"][..],
        &["-h", "127.0.0.1", "-p", &port, "--password-file", &password],
        &["-h", &url],
    ] {
        for command in [
            &["restore", &file][..],
            &["config", "diff"],
            &["bench", "-q", "-n1", "INCR n"],
        ] {
            let line = [command, login].concat();
            assert_eq!(holdfast(&line).0, Some(0), "{line:?}");
        }
    }
    assert_eq!(words(&client.run("MGET k n")), "v 3");
    let failing = ["bench", "-h", &url, "-q", "-n1", "INCR k"];
    assert_eq!(holdfast(&failing).0, Some(1));
}
