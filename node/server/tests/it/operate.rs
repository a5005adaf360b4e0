//! Tests for the commands that change a cluster through the planner. Each runs under a write load.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};

use crate::harness::client::words;
use crate::harness::load::Load;
use crate::harness::{Cluster, NodeRef};
use crate::tls::certificates::Authority;

/// A `holdfast` command in the background. Dropping it sends SIGKILL.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Running {
    fn start(command: &mut Command) -> Running {
        Running(command.stdout(Stdio::piped()).spawn().unwrap())
    }

    /// Returns the output up to the first line that contains `text`.
    #[track_caller]
    fn read_until(&mut self, text: &str) -> String {
        let mut reader = BufReader::with_capacity(1, self.0.stdout.as_mut().unwrap());
        let mut output = String::new();
        while !output.contains(text) {
            assert!(
                reader.read_line(&mut output).unwrap() > 0,
                "no '{text}' in: {output}"
            );
        }
        output
    }
}

/// Replaces `#N` with the address of the cluster's node N.
fn expand(cluster: &Cluster, text: &str) -> String {
    cluster.nodes().fold(text.to_owned(), |text, node| {
        text.replace(
            &format!("#{}", node.0),
            &format!("127.0.0.1:{}", cluster.port(node)),
        )
    })
}

fn holdfast(cluster: &Cluster, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    command.args(expand(cluster, line).split(' '));
    command.current_dir(cluster.dir()).stdin(Stdio::null());
    command
}

#[track_caller]
fn check(cluster: &Cluster, line: &str, code: i32, expected: &str) {
    let output = holdfast(cluster, line).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{line}: {text}");
    assert!(text.contains(&expand(cluster, expected)), "{line}: {text}");
}

fn declare(cluster: &Cluster, text: &str) {
    fs::write(cluster.dir().join("cluster.toml"), expand(cluster, text)).unwrap();
}

fn field(cluster: &Cluster, node: usize, name: &str) -> String {
    cluster
        .client(NodeRef(node))
        .info("everything", name)
        .unwrap_or_default()
}

fn known_nodes(cluster: &Cluster, node: usize) -> usize {
    cluster
        .client(NodeRef(node))
        .ask("CLUSTER NODES")
        .trim()
        .lines()
        .count()
}

/// Starts the witnesses #0 and #5 and four data nodes, and founds a shard of #0, #1 and #2.
fn one_shard_and_spares() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.add_witness();
    for _ in 1..=4 {
        cluster.add_node(&["durability quorum"]);
    }
    cluster.add_witness();
    cluster.start_all();
    declare(
        &cluster,
        "witnesses = ['#0']\n[[shard]]\nnodes = ['#1', '#2']",
    );
    check(
        &cluster,
        "apply cluster.toml --yes",
        0,
        "create a new cluster",
    );
    cluster
}

fn load(cluster: &Cluster) -> Load {
    let ports = [1, 2].map(|node| cluster.port(NodeRef(node))).to_vec();
    Load::start_each(
        ports,
        vec!["key".into()],
        std::time::Duration::from_millis(20),
    )
}

#[test]
fn enable_tls_skips_a_dead_node_only_if_it_has_no_vote() {
    let (mut cluster, [.., witness]) = Cluster::one_durable_shard();
    let line = format!(
        "enable-tls --node #0 --tls-port {} --tls-cert-file a --tls-key-file b \
         --tls-ca-cert-file c --dry-run",
        cluster.tls_port(NodeRef(0))
    );
    let spare = cluster.add_node(&["durability quorum"]);
    cluster.start(spare);
    cluster.meet_all();
    cluster.kill(spare);
    cluster.wait("the node to be skipped", |cluster| {
        let output = holdfast(cluster, &line).output().unwrap();
        output.status.success() && String::from_utf8_lossy(&output.stdout).contains("skipped")
    });
    cluster.kill(witness);
    check(&cluster, &line, 1, "does not answer");
}

#[test]
fn migrate_names_a_sentinel_port() {
    let mut cluster = Cluster::new().common("sentinel-port {sentinel-port}");
    let [a, ..] = cluster.add_durable_server();
    let port = cluster.sentinel_port(a);
    let line = format!("migrate --from #0 --to 127.0.0.1:{port} --yes");
    check(&cluster, &line, 1, "this is a Sentinel port");
}

#[test]
fn wrong_tls_settings_and_passwords_are_named() {
    let authority = crate::tls::certificates::Authority::new();
    let mut cluster = Cluster::new();
    let [a, b] = [(); 2].map(|()| cluster.add_node(&["durability quorum"]));
    for (name, file) in [
        ("cert", "node.crt"),
        ("key", "node.key"),
        ("ca-cert", "ca.crt"),
    ] {
        let path = authority.path(file);
        cluster.configure(b, &format!("tls-{name}-file {path:?}"));
    }
    cluster.start_all();
    cluster.add_slots(a, 0, 16383);
    let port = cluster.tls_port(b);
    cluster
        .client(b)
        .ok(&format!("CONFIG SET tls-port {port} tls-cluster yes"));
    check(
        &cluster,
        "shard add #1 --node #0 --force --yes",
        1,
        "'tls-cluster' is 'yes' on #1",
    );
    cluster.client(a).ok("CONFIG SET requirepass secret");
    check(
        &cluster,
        "rebalance --node #0 -a typo",
        1,
        "disabled. Check --user",
    );
}

#[test]
fn a_shard_is_added_and_another_removed_although_the_command_is_killed() {
    let mut cluster = one_shard_and_spares();
    let load = load(&cluster);
    let add = "shard add #3 #4 --node #0";
    check(&cluster, &format!("{add} --dry-run"), 0, "move 8192 slots");
    check(&cluster, add, 1, "pass --yes");
    check(&cluster, "shard add #3 --node #0 --yes", 1, "--force");
    assert_eq!(known_nodes(&cluster, 3), 1);
    check(&cluster, &format!("{add} --yes"), 0, "cluster.toml");
    assert_eq!(field(&cluster, 3, "durability_slots"), "8192");
    assert_eq!(field(&cluster, 3, "durability_voters"), "3");
    check(&cluster, &format!("{add} --yes"), 0, "nothing to change");

    let mut subscriber = cluster.client(NodeRef(1));
    subscriber.run("SUBSCRIBE news");
    let remove = "shard remove #2 --node #0 --yes";
    Running::start(&mut holdfast(&cluster, remove)).read_until(" s  move");
    check(
        &cluster,
        &format!("{remove} --allow-eviction"),
        0,
        "Resuming",
    );
    check(&cluster, remove, 0, "#2 has been removed already");
    check(&cluster, "shard remove #2 --yes", 1, "is not in a cluster");
    assert_eq!((known_nodes(&cluster, 1), known_nodes(&cluster, 3)), (1, 3));
    subscriber.try_run("PING").expect_err("a closed connection");
    for (library, keyless) in [("redis-py", "CLUSTERDOWN"), ("GlidePy", "MOVED")] {
        let mut client = cluster.client(NodeRef(1));
        client.ok(&format!("CLIENT SETINFO lib-name {library}"));
        assert!(client.error("GET a").contains("MOVED"));
        for command in ["FT.SEARCH index *", "PUBLISH news a", "SUBSCRIBE news"] {
            assert!(client.error(command).contains(keyless), "{command}");
        }
    }
    assert_eq!(field(&cluster, 0, "durability_witness_shards"), "1");
    let report = load.finish();
    cluster.kill(NodeRef(1));
    cluster.kill(NodeRef(2));
    report.assert_nothing_lost(&mut cluster.router());
}

#[test]
fn a_node_is_replaced_twice_at_its_own_address() {
    let (mut cluster, [_, node, _]) = Cluster::one_durable_shard();
    for _ in 0..2 {
        cluster.kill(node);
        cluster.wipe(node);
        cluster.start(node);
        check(
            &cluster,
            "node replace #1 --with #1 --node #0 --yes",
            0,
            "add #1",
        );
    }
}

#[test]
fn a_watched_file_repairs_a_lost_disk_and_replaces_nodes() {
    let mut cluster = one_shard_and_spares();
    let load = load(&cluster);
    let _watch = Running::start(&mut holdfast(&cluster, "apply cluster.toml --watch"));
    let lost = cluster.id(NodeRef(2));
    cluster.kill(NodeRef(2));
    check(&cluster, "node ok-to-stop #0", 1, "#2 is not ready");
    cluster.wipe(NodeRef(2));
    cluster.start(NodeRef(2));
    cluster.wait("the lost node to be forgotten", |cluster| {
        !cluster
            .client(NodeRef(1))
            .ask("CLUSTER NODES")
            .contains(&lost)
    });
    // The new member learns of the removal later than the primary.
    cluster.wait_voters(&[NodeRef(1), NodeRef(2)], 3);

    declare(
        &cluster,
        "witnesses = ['#5']\n[[shard]]\nnodes = ['#2', '#3']",
    );
    cluster.wait("the old nodes to be removed", |cluster| {
        [0, 1, 2].map(|node| known_nodes(cluster, node)) == [1, 1, 3]
    });
    check(&cluster, "status #5 --wait-healthy 30s", 0, "#3");
    let report = load.finish();
    for node in [1, 4] {
        cluster.kill(NodeRef(node));
    }
    report.assert_nothing_lost(&mut cluster.router());
}

#[test]
fn a_drain_pauses_the_watcher_of_the_old_file() {
    let mut cluster = one_shard_and_spares();
    let load = load(&cluster);
    let [old, new] = ["cluster.toml", "new.toml"].map(|name| cluster.dir().join(name));
    fs::copy(&old, &new).unwrap();
    let added = "[[shard]]\nnodes = ['#3', '#4']\nwitnesses = ['#5']";
    declare(
        &cluster,
        &format!("{}\n{added}", fs::read_to_string(&old).unwrap()),
    );
    let watch = "apply cluster.toml --watch --keep-drained";
    let mut watch = Running::start(&mut holdfast(&cluster, watch));
    watch.read_until("matches the file");

    let drain = "apply new.toml --drain-from cluster.toml";
    let misnamed = format!("{drain} --cluster-name other --timeout 0");
    check(&cluster, &misnamed, 1, "#1 does not answer");
    check(
        &cluster,
        "apply new.toml --drain-from none",
        0,
        "nothing is drained",
    );
    check(&cluster, drain, 0, "move 8192 slots");
    watch.read_until("drained for a new file");

    // Another operation takes the lock and fails, but the watcher stays paused.
    check(
        &cluster,
        "restart --node #0 --exec false&&{port} --yes",
        1,
        "exit status: 1",
    );
    assert!(
        cluster
            .client(NodeRef(0))
            .ask("HOLDFAST REPORT")
            .contains(r#""drain":{"#)
    );

    let cancel = "apply cluster.toml --drain-from cluster.toml";
    check(&cluster, cancel, 0, "No shard is removed");
    watch.read_until("matches the file");
    check(&cluster, drain, 0, "move 8192 slots");
    watch.read_until("drained for a new file");
    check(&cluster, "apply cluster.toml --yes", 0, "move 8192 slots");
    watch.read_until("matches the file");
    check(&cluster, drain, 0, "move 8192 slots");
    watch.read_until("drained for a new file");
    fs::rename(new, old).unwrap();
    watch.read_until("matches the file");
    assert_eq!(known_nodes(&cluster, 3), 6);

    let report = load.finish();
    for node in 3..=5 {
        cluster.kill(NodeRef(node));
    }
    report.assert_nothing_lost(&mut cluster.router());
}

#[test]
fn applying_the_file_of_a_drain_keeps_older_watchers_paused() {
    let cluster = one_shard_and_spares();
    let kept = fs::read_to_string(cluster.dir().join("cluster.toml")).unwrap();
    fs::write(cluster.dir().join("new.toml"), &kept).unwrap();
    declare(
        &cluster,
        &format!("{kept}\n[[shard]]\nnodes = ['#3', '#4', '#5']"),
    );
    check(
        &cluster,
        "apply new.toml --drain-from cluster.toml",
        0,
        "can be stopped",
    );
    check(&cluster, "apply new.toml --yes", 0, "nothing to change");
    let mut watch = Running::start(&mut holdfast(&cluster, "apply cluster.toml --watch"));
    watch.read_until("drained for a new file");
}

#[test]
fn a_drain_refuses_the_file_of_another_cluster() {
    let cluster = one_shard_and_spares();
    let dir = cluster.dir();
    fs::rename(dir.join("cluster.toml"), dir.join("old.toml")).unwrap();
    declare(
        &cluster,
        "[[shard]]\nnodes = ['#3', '#4']\nwitnesses = ['#5']",
    );
    check(&cluster, "apply cluster.toml --yes", 0, "16384 slots");
    let drain = "apply cluster.toml --drain-from old.toml";
    check(&cluster, drain, 1, "describe different clusters");
}

#[test]
fn a_durable_server_is_restarted_and_gets_a_new_node() {
    let (mut cluster, nodes) = Cluster::durable_server();
    let load = load(&cluster);
    let mistyped = "restart --node #2 --yes --exec ./missing-{port}";
    let dry_run = format!("{mistyped} --dry-run");
    cluster.client(nodes[0]).ok("CONFIG SET acllog-max-len 7");
    cluster
        .client(nodes[0])
        .ok("CONFIG SET maxmemory-samples 7");
    check(
        &cluster,
        &dry_run,
        0,
        "#0 loses its CONFIG SET of acllog-max-len, unless",
    );
    cluster.client(nodes[0]).ok("CONFIG REWRITE");
    let output = holdfast(&cluster, &dry_run).output().unwrap();
    assert!(!String::from_utf8_lossy(&output.stdout).contains("loses"));
    check(&cluster, mistyped, 1, "a corrected one starts over");
    let mut command = holdfast(&cluster, "restart --node #2 --yes --timeout 60 --exec");
    let mut restart = Running::start(command.arg("echo hook={port}"));
    let mut restarted = Vec::new();
    for _ in nodes {
        let output = restart.read_until("hook=");
        let port = output
            .rsplit('=')
            .next()
            .unwrap()
            .trim()
            .parse::<u16>()
            .unwrap();
        let node = cluster
            .nodes()
            .find(|node| cluster.port(*node) == port)
            .unwrap();
        if restarted.is_empty() {
            check(
                &cluster,
                "restart --node #2 --yes --exec true#{id}",
                1,
                "is running",
            );
        }
        assert_eq!(field(&cluster, node.0, "durability_role"), "follower");
        cluster.kill(node);
        cluster.spawn(node);
        restarted.push(node.0);
    }
    assert!(restart.0.wait().unwrap().success());
    restarted.sort();
    assert_eq!(restarted, [0, 1, 2]);

    let list = expand(&cluster, "#1 #2");
    let new = cluster.add_node(&["cluster-enabled no", "durability quorum"]);
    cluster.configure(new, &expand(&cluster, &format!("durable-nodes #3 {list}")));
    cluster.spawn(new);
    cluster.wait("the new node to listen", |it| {
        std::net::TcpStream::connect(("127.0.0.1", it.port(new))).is_ok()
    });
    check(
        &cluster,
        "node replace #1 --with #3 --yes",
        1,
        "start #3 with 'durable-nodes",
    );
    check(
        &cluster,
        "node replace #0 --with #3 --yes",
        0,
        "#0 is no longer needed",
    );
    let report = load.finish();
    cluster.kill(nodes[0]);
    cluster.kill(nodes[1]);
    assert_eq!(cluster.primary(), new);
    report.assert_nothing_lost(&mut cluster.router());
}

#[test]
fn a_node_of_a_server_is_replaced_after_the_plain_ports_are_closed() {
    let authority = Authority::new();
    let mut cluster = Cluster::new();
    let nodes = cluster.plan_durable_server();
    let new = cluster.add_node(&["cluster-enabled no", "durability quorum"]);
    let all = Vec::from_iter(cluster.nodes());
    let ports = Vec::from_iter(all.iter().map(|it| cluster.tls_port(*it)));
    for (&node, port) in all.iter().zip(&ports) {
        let bus_port = cluster.cluster_port(node);
        let mut lines = authority.directives();
        lines.extend([
            format!("tls-port {port}"),
            format!("cluster-port {bus_port}"),
        ]);
        let modes = [
            "port 0",
            "tls-cluster yes",
            "tls-replication yes",
            "tls-auth-clients no",
        ];
        for line in lines.iter().map(String::as_str).chain(modes) {
            cluster.configure(node, line);
        }
    }
    let [a, b, witness, d] = [0, 1, 2, 3].map(|it| format!("127.0.0.1:{}", ports[it]));
    let tls = format!("--tls --cacert {}", authority.path("ca.crt").display());
    let prints = |cluster: &Cluster, line: &str, expected: &str| {
        let output = holdfast(cluster, &format!("{line} {tls}"))
            .output()
            .unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        text.contains(&expand(cluster, expected))
    };
    nodes.into_iter().for_each(|node| cluster.spawn(node));
    let status = format!("status --node {b} {tls}");
    cluster.wait("the server", |it| {
        holdfast(it, &status).output().unwrap().status.success()
    });

    // The members would reject this list, and all its bus ports are wrong.
    let entry = format!("{d}@{}", cluster.cluster_port(new));
    cluster.configure(new, &format!("durable-nodes {b} {witness} {d}"));
    cluster.spawn(new);
    let replace = format!("node replace {a} --with {d} --yes");
    let dry_run = format!("{replace} --dry-run");
    cluster.wait("the correct list", |it| {
        ["#1 #2", "#2 #1"]
            .iter()
            .any(|members| prints(it, &dry_run, &format!("'durable-nodes {members} {entry}'")))
    });

    cluster.kill(new);
    cluster.wipe(new);
    cluster.configure(
        new,
        &expand(&cluster, &format!("durable-nodes #1 #2 {entry}")),
    );
    cluster.spawn(new);
    cluster.wait("the new node", |it| {
        prints(it, &dry_run, "set durable-nodes")
    });
    check(
        &cluster,
        &format!("{replace} {tls}"),
        0,
        &format!("{a} is no longer needed"),
    );
    cluster.kill(nodes[0]);
    cluster.wait("the server to be healthy", |it| {
        holdfast(it, &status).output().unwrap().status.success()
    });
}

#[test]
fn a_full_target_is_named_and_a_cache_evicts_on_request() {
    let (cluster, nodes) = two_nodes();
    let mut clients = nodes.map(|node| cluster.client(node));
    clients[0].ok("CONFIG SET maxmemory 24mb");

    // The keys arrive after the slots were measured, so only the target notices that it is full.
    let mut command = holdfast(&cluster, "shard remove #1 --node #0");
    let mut remove = Running::start(command.stdin(Stdio::piped()).stderr(Stdio::piped()));
    remove.read_until("move 8192 slots");
    for key in 0..120 {
        // The node that does not own the key redirects the command.
        for client in &mut clients {
            client.run(&format!("SETRANGE {key} 250000 x"));
        }
    }
    writeln!(remove.0.stdin.as_mut().unwrap(), "y").unwrap();
    let error = std::io::read_to_string(remove.0.stderr.take().unwrap()).unwrap();
    assert!(
        error.contains("the target reports: Ran out of memory"),
        "{error}"
    );
    assert!(error.contains("Raise 'maxmemory'"), "{error}");

    clients[0].ok("CONFIG SET maxmemory-policy allkeys-lru");
    let remove = "shard remove #1 --node #0 --yes";
    check(&cluster, remove, 1, "pass --allow-eviction");
    check(&cluster, &format!("{remove} --allow-eviction"), 0, "done");
    assert_ne!(field(&cluster, 0, "evicted_keys"), "0");
}

#[test]
fn form_needs_only_standard_commands() {
    let user = "user former on >secret +ping +info +config|get +cluster -cluster|myid";
    let mut cluster = Cluster::new().common(user);
    for _ in 0..2 {
        cluster.add_node(&["durability quorum"]);
    }
    cluster.add_witness();
    cluster.start_all();
    let line = "form #0 #1 #2 --user former --password secret";
    check(&cluster, line, 0, "every shard has 3 voters");
}

#[test]
fn form_rejects_unequal_databases_and_status_reports_hidden_keys() {
    let mut cluster = Cluster::new();
    let nodes = [4, 1, 4].map(|count| {
        cluster.add_node(&["durability quorum", &format!("cluster-databases {count}")])
    });
    cluster.add_witness();
    cluster.start_all();
    check(
        &cluster,
        "form #0 #1 #3",
        1,
        "cluster-databases is \"1\" on #1",
    );
    check(&cluster, "form #0 #2 #3", 0, "ready");
    assert_ne!(field(&cluster, 3, "durability_health"), "joining");
    crate::shared_settings::wait(&mut cluster, &nodes[..1], "SELECT 3; SET k v", "OK");
    cluster.meet_all();
    check(
        &cluster,
        "shard add #1 --node #3 --force --yes",
        1,
        "'cluster-databases 4'",
    );
    let join = format!("CLUSTER REPLICATE {}", cluster.id(nodes[0]));
    crate::shared_settings::wait(&mut cluster, &nodes[1..2], &join, "OK");
    cluster.wait("the keys to be reported", |cluster| {
        let output = holdfast(cluster, "status #3").output().unwrap();
        String::from_utf8_lossy(&output.stdout).contains("has keys in database 3")
    });
}

/// Starts two durable nodes, and forms a cluster in which each is a shard.
fn two_nodes() -> (Cluster, [NodeRef; 2]) {
    let mut cluster = Cluster::new();
    let nodes = [(); 2].map(|()| cluster.add_node(&["durability quorum"]));
    cluster.start_all();
    declare(
        &cluster,
        "[[shard]]\nnodes = ['#0']\n[[shard]]\nnodes = ['#1']",
    );
    check(&cluster, "apply cluster.toml --yes --force", 0, "done");
    (cluster, nodes)
}

#[test]
fn a_removal_waits_for_stream_readers_and_reports_unplanned_evictions() {
    let (cluster, nodes) = two_nodes();
    let mut clients = nodes.map(|node| cluster.client(node));
    let name = format!("__changes__:{}", clients[1].ask("CLUSTER MYSHARDID"));
    let (mut reader, mut id) = (cluster.client(nodes[1]), "$".to_owned());
    let mut read = || {
        let entry = words(&reader.run(&format!("XREAD COUNT 1 STREAMS {name} {id}")));
        id = entry.split(' ').nth(1).expect("an ID").to_owned();
        entry
    };
    read();
    clients[1].ok("SET a last");

    let mut remove = Running::start(&mut holdfast(&cluster, "shard remove #1 --node #0 --yes"));
    remove.read_until("a reader of the change stream");
    clients[0].ok("CONFIG SET maxmemory 1 maxmemory-policy allkeys-lru");
    remove.read_until("evicts keys, because");
    clients[0].ok("CONFIG SET maxmemory 0");
    while !read().contains("last") {}
    while !read().contains("drained") {}
    remove.read_until("done");
}
