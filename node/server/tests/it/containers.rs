//! Tests for running in containers: shared configuration files, changing addresses and passwords,
//! and names that do not resolve.

use crate::harness::client::words;
use crate::harness::{Client, Cluster, NodeRef};
use crate::shared_settings::{check, reply, wait};
use crate::tools;
use std::fs::{self, File};
use std::process::{Child, Command, Stdio};

#[test]
fn nodes_share_a_witness_list_and_a_memory_percentage() {
    let mut cluster = Cluster::new().common("maxmemory 100%");
    let all @ [a, b, witness] = cluster.plan_durable_server();
    let list = format!("witness-nodes localhost:{}", cluster.port(witness));
    for node in all {
        cluster.configure(node, "witness no");
        cluster.configure(node, &list);
    }
    cluster.start_all();
    check(&cluster, &[a, b], "CONFIG GET witness", "no");
    check(&cluster, &[witness], "CONFIG GET witness", "yes");
    let bytes = cluster.client(a).info("memory", "maxmemory").unwrap();
    let bytes: u64 = bytes.parse().unwrap();
    assert!(bytes > 1 << 20);

    check(&cluster, &[a], "CONFIG SET maxmemory 50%", "OK");
    cluster.kill(b);
    cluster.start(b);
    wait(
        &mut cluster,
        &all,
        "CONFIG GET maxmemory",
        &(bytes / 2).to_string(),
    );
    let file = cluster.node_dir(b).join("raft/settings");
    cluster.wait("the percentage to be saved", |_| {
        fs::read_to_string(&file).is_ok_and(|it| it.contains("50%"))
    });
}

/// Edits the files of a stopped node as if it had last run at 127.0.0.2.
fn move_away(cluster: &Cluster, node: NodeRef) {
    let [old, new] = ["127.0.0.1", "127.0.0.2"].map(|ip| format!("{ip}:{}", cluster.port(node)));
    let files = ["nodes.conf", "raft/nodes.conf"].map(|it| cluster.node_dir(node).join(it));
    let file = files.iter().find(|it| it.exists()).unwrap();
    let text = fs::read_to_string(file).unwrap();
    assert!(text.contains(&old), "{text}");
    fs::write(file, text.replace(&old, &new)).unwrap();
}

#[test]
fn sentinel_clients_never_get_a_nodes_former_address_from_it() {
    let mut cluster = Cluster::new().common("sentinel-port {sentinel-port}");
    let [a, ..] = cluster.add_durable_server();
    cluster.kill(a);
    move_away(&cluster, a);
    cluster.spawn(a);
    cluster.wait("the node to report itself", |cluster| {
        let Ok(mut client) = Client::connect(cluster.sentinel_port(a)) else {
            return false;
        };
        let text = ["SENTINEL MASTERS", "SENTINEL REPLICAS mymaster"]
            .map(|line| words(&client.run(line)))
            .join(" ");
        assert!(!text.contains("127.0.0.2"), "{text}");
        text.contains(&format!("ip 127.0.0.1 port {}", cluster.port(a)))
    });
}

#[test]
fn cluster_nodes_meet_by_name_and_learn_their_new_address() {
    let mut cluster = Cluster::new();
    let a = cluster.add_node(&[]);
    let b = cluster.add_node(&["cluster-announce-hostname b.invalid"]);
    cluster.start_all();
    let port = cluster.port(b);
    for host in ["b.invalid", "127.1", "127.0.0.256", "localhost:1"] {
        let error = format!("ERR Invalid node address specified: {host}:{port}");
        check(
            &cluster,
            &[a],
            &format!("CLUSTER MEET {host} {port}"),
            &error,
        );
    }
    check(
        &cluster,
        &[a],
        "CLUSTER MEET localhost x",
        "Invalid base port",
    );
    check(
        &cluster,
        &[a],
        &format!("CLUSTER MEET localhost {port}"),
        "OK",
    );
    cluster.wait_all_connected();
    wait(&mut cluster, &[a], "CLUSTER NODES", "b.invalid");

    check(&cluster, &[b], "CLUSTER SAVECONFIG", "OK");
    cluster.kill(b);
    cluster.wait("the name to be logged", |it| {
        it.log(a).contains("b.invalid: its name does not")
    });
    move_away(&cluster, b);
    cluster.start(b);
    assert!(!reply(&cluster, b, "CLUSTER NODES").contains("127.0.0.2"));
    wait(
        &mut cluster,
        &[b],
        "CLUSTER NODES",
        &format!("127.0.0.1:{port}"),
    );
}

#[test]
fn a_waiting_node_names_the_hosts_that_do_not_resolve() {
    let (mut cluster, all @ [new, member, witness]) = Cluster::durable_server();
    all.into_iter().for_each(|node| cluster.kill(node));
    cluster.wipe(new);
    let expected = "These names do not resolve: b.invalid, c.invalid";
    for node in [new, member, witness] {
        let port = cluster.port(node);
        let list = format!("durable-nodes localhost:{port} b.invalid:{port} c.invalid:{port}");
        cluster.configure(node, &list);
        cluster.spawn(node);
        cluster.wait("the names to be logged", |it| {
            it.log(node).contains(expected)
        });
        if node == new {
            wait(&mut cluster, &[node], "PING", expected);
        }
        cluster.kill(node);
    }
}

fn with_password_file() -> Cluster {
    let cluster = Cluster::new().common("durability quorum");
    let file = cluster.dir().join("password");
    fs::write(&file, "old").unwrap();
    cluster
        .common(&format!("requirepass-file {file:?}"))
        .common(&format!("primaryauth-file {file:?}"))
}

/// Replaces the password without an overlap. Every node must serve writes after each restart.
fn roll_password(cluster: &mut Cluster, nodes: &[NodeRef]) {
    fs::write(cluster.dir().join("password"), "new\n").unwrap();
    for (at, node) in nodes.iter().enumerate() {
        cluster.stop(*node);
        cluster.spawn(*node);
        // In a cluster of two shards, each owns one of these keys.
        for key in ["a", "b"] {
            wait(
                cluster,
                &nodes[..=at],
                &format!("AUTH new; SET {key} 1"),
                "OK",
            );
            wait(
                cluster,
                &nodes[at + 1..],
                &format!("AUTH old; SET {key} 1"),
                "OK",
            );
        }
    }
    check(cluster, nodes, "AUTH old", "WRONGPASS");
}

#[test]
fn a_rolling_restart_changes_the_password_of_a_server() {
    let mut cluster = with_password_file();
    let all @ [a, b, witness] = cluster.plan_durable_server();
    all.into_iter().for_each(|node| cluster.spawn(node));
    cluster.wait_joined(&all);
    wait(&mut cluster, &all, "AUTH old; SET kept value", "OK");
    roll_password(&mut cluster, &[witness, b, a]);
    cluster.kill(b);
    cluster.wipe(b);
    cluster.spawn(b);
    wait(&mut cluster, &all, "AUTH new; GET kept", "value");
}

/// `holdfast apply --watch`, which receives SIGTERM when its standard input is closed.
struct Watcher {
    child: Child,
    /// Whether it runs as process 1, which requires permission to create namespaces.
    is_init: bool,
}

impl Watcher {
    fn start(cluster: &Cluster) -> Watcher {
        let isolate = ["unshare", "--map-root-user", "--pid", "--kill-child"];
        let trial = Command::new("env").args(isolate).arg("true").output();
        let is_init = trial.unwrap().status.success();
        if !is_init {
            tools::skipped("SIGTERM to process 1", "it needs user namespaces");
        }
        let script = "exec 3<&0; (read -r _ <&3; kill $$) & \
            exec \"$0\" apply shape --watch --force --password-file password";
        let child = Command::new("env")
            .args(if is_init { &isolate[..] } else { &[] })
            .args(["sh", "-c", script, env!("CARGO_BIN_EXE_holdfast")])
            .current_dir(cluster.dir())
            .stdin(Stdio::piped())
            .stdout(File::create(cluster.dir().join("output")).unwrap())
            .spawn()
            .unwrap();
        Watcher { child, is_init }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn a_watcher_follows_its_files_while_a_cluster_changes_its_password() {
    let mut cluster = with_password_file().common("cluster-pass-on yes");
    let [a, b, added] = [(); 3].map(|()| cluster.add_node(&[]));
    let dir = cluster.dir().to_owned();
    let declare = |cluster: &Cluster, host: &str, nodes: &[NodeRef]| {
        let shard = |it: &NodeRef| format!("[[shard]]\nnodes = ['{host}:{}']\n", cluster.port(*it));
        fs::write(
            dir.join("shape"),
            String::from_iter(nodes.iter().map(shard)),
        )
        .unwrap();
    };
    let printed = |text| {
        fs::read_to_string(dir.join("output"))
            .unwrap()
            .contains(text)
    };
    declare(&cluster, "a.invalid", &[a, b]);
    let mut watcher = Watcher::start(&cluster);
    cluster.wait("the watcher to name the host", |_| printed("a.invalid"));

    // The watcher still reaches nodes whose password is no longer in its file.
    [a, b].into_iter().for_each(|node| cluster.spawn(node));
    wait(&mut cluster, &[a, b], "AUTH old", "OK");
    fs::write(dir.join("password"), "next").unwrap();
    declare(&cluster, "localhost", &[a, b]);
    cluster.wait("the cluster to form", |_| printed("matches the file"));
    wait(&mut cluster, &[a, b], "AUTH old; SET kept value", "OK");
    roll_password(&mut cluster, &[a, b]);

    cluster.spawn(added);
    declare(&cluster, "localhost", &[a, b, added]);
    wait(
        &mut cluster,
        &[a, b, added],
        "AUTH new; CLUSTER INFO",
        "cluster_size:3",
    );
    wait(&mut cluster, &[added], "AUTH new; GET kept", "value");

    drop(watcher.child.stdin.take());
    cluster.wait("the watcher to exit", |_| {
        watcher.child.try_wait().unwrap().is_some()
    });
    assert_eq!(
        watcher.child.wait().unwrap().code(),
        watcher.is_init.then_some(143)
    );
}
