//! Checks that data written by released versions opens in this version, complete and unchanged.
//!
//! `tests/data/released` has a directory or an archive for each release, named after its commit.
//! `node-0` to `node-2` are a durable shard's two data nodes and its witness, and `alone` is a
//! plain server. In an archive these are `durable/node-<port>` and `plain`, and
//! `server/node-<port>` is a durable server, whose backup is `archive`. Log segments are
//! preallocated, so they are only small when compressed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::backup::Archive;
use crate::harness::client::words;
use crate::harness::cluster::{TIME_LIMIT, server_program};
use crate::harness::{Cluster, NodeRef};
use crate::tools;

fn data(release: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/data/released")
        .join(release)
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a folder");
    for entry in fs::read_dir(from).expect("its files") {
        let entry = entry.expect("a file");
        let place = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &place);
        } else {
            fs::copy(entry.path(), place).expect("copied");
        }
    }
}

fn unpack(release: &str) -> Option<TempDir> {
    tools::require("xz")?;
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut tar = Command::new("tar");
    tar.arg("-xJf").arg(data(&format!("{release}.tar.xz")));
    let (unpacked, output) = tools::run(tar.arg("-C").arg(dir.path()), TIME_LIMIT);
    assert!(unpacked, "{output}");
    Some(dir)
}

/// Copies each node's data into place and rewrites the ports in `nodes_file`. The original ports
/// start at `first_port`.
fn install(
    cluster: &Cluster,
    nodes: [NodeRef; 3],
    from: &[PathBuf; 3],
    nodes_file: &str,
    first_port: u16,
) {
    for (node, from) in nodes.into_iter().zip(from) {
        copy(from, cluster.node_dir(node));
        let file = cluster.node_dir(node).join(nodes_file);
        let mut text = fs::read_to_string(&file).expect("its cluster");
        for (port, other) in (first_port..).zip(nodes) {
            let ports = |port, bus| format!(":{port}@{bus},");
            let now = ports(cluster.port(other), cluster.cluster_port(other));
            text = text.replace(&ports(port, port + 10_000), &now);
        }
        fs::write(file, text).expect("written");
    }
}

fn node_dirs(parent: &Path, first: u16) -> [PathBuf; 3] {
    [0, 1, 2].map(|n| parent.join(format!("node-{}", first + n)))
}

/// Starts a shard from a release's data. `lines` are the directives of its original configuration
/// that the harness does not set.
fn shard_of(dirs: &[PathBuf; 3], lines: &[&str]) -> (Cluster, [NodeRef; 3]) {
    let mut cluster = Cluster::new();
    let nodes = ["no", "no", "yes"].map(|witness| {
        let role = format!("witness {witness}");
        let config = [&["durability quorum", &role], lines].concat();
        cluster.add_program(server_program(), &config, witness == "yes")
    });
    install(&cluster, nodes, dirs, "nodes.conf", 15700);
    cluster.start_all();
    cluster.wait_healthy();
    (cluster, nodes)
}

/// Returns a node's key count and data digest.
fn held(cluster: &Cluster, node: NodeRef) -> [String; 2] {
    let mut client = cluster.client(node);
    ["DBSIZE", "DEBUG DIGEST"].map(|question| client.ask(question))
}

#[track_caller]
fn assert_a_shard_opens(dirs: &[PathBuf; 3], lines: &[&str], expected: [&str; 2]) {
    let (mut cluster, [a, b, _]) = shard_of(dirs, lines);
    for node in [a, b] {
        cluster.wait("the data", |cluster| held(cluster, node) == expected);
    }
    let primary = cluster.primary_of(0);
    let mut client = cluster.client(primary);
    client.ok("SET after the-upgrade");
    crate::log_reader::assert_an_older_log_is_readable(&mut client, "the-upgrade");
}

#[track_caller]
fn assert_a_file_opens(dir: &Path, kind: &str, expected: [&str; 2]) {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["cluster-enabled no", kind]);
    copy(dir, cluster.node_dir(node));
    cluster.start(node);
    cluster.wait("the data", |cluster| held(cluster, node) == expected);
}

/// Checks that a shard written by build c9bf8bc opens. That build wrote its log at format level 1
/// and used a separate port for Raft.
#[test]
fn a_shard_of_c9bf8bc_opens() {
    let own_port = ["raft-port 35700", "raft-announce-ip 127.0.0.1"];
    let held = ["36", "98aa76e56be43e4061b7f508eb2a91935c59e71e"];
    assert_a_shard_opens(&node_dirs(&data("c9bf8bc"), 0), &own_port, held);
}

#[test]
fn a_file_of_c9bf8bc_opens() {
    let held = ["31", "2b0832201e95eb7c9ff5d9ac34a5ce5d9b1d6a06"];
    assert_a_file_opens(&data("c9bf8bc/alone"), "appendonly no", held);
}

#[test]
fn a_shard_of_9b939cb_opens() {
    let held = ["19", "7519629fe35bdefe044603500358378444d2393a"];
    assert_a_shard_opens(&node_dirs(&data("9b939cb"), 0), &[], held);
}

#[test]
fn an_append_only_file_of_9b939cb_opens() {
    let held = ["20", "7498812f563717943ce27e7a8a7abd78a39bd2a9"];
    assert_a_file_opens(&data("9b939cb/alone"), "appendonly yes", held);
}

/// Key count and digest of the shard and the plain server, from f31677a on.
const KEYS: [&str; 2] = ["722", "32e9daaa9346a544bf3cad46b9a8838d17bbbc87"];
/// The same for the durable servers.
const SERVER_OF_F31677A: [&str; 2] = ["169", "0c292e2fa002d5e74a25c0fb6cb79ebeed26ee3a"];
const SERVER_OF_DCDC155C: [&str; 2] = ["170", "87a1ef3b9aff0cf311b51f802c6e3627e4641c90"];
const SERVER_OF_15342B8B: [&str; 2] = ["170", "e0fd07f0d0c384a244606c080c47a03d51637f10"];

fn assert_the_shard_and_the_files_open(release: &str) {
    let Some(release) = unpack(release) else {
        return;
    };
    let dirs = node_dirs(&release.path().join("durable"), 15700);
    assert_a_shard_opens(&dirs, &[], KEYS);
    for kind in ["appendonly no", "appendonly yes"] {
        assert_a_file_opens(&release.path().join("plain"), kind, KEYS);
    }
}

#[test]
fn a_shard_and_both_kinds_of_files_of_f31677a_open() {
    assert_the_shard_and_the_files_open("f31677a");
}

#[test]
fn a_shard_and_both_kinds_of_files_of_dcdc155c_open() {
    assert_the_shard_and_the_files_open("dcdc155c");
}

#[test]
fn a_shard_and_both_kinds_of_files_of_15342b8b_open() {
    assert_the_shard_and_the_files_open("15342b8b");
}

#[test]
fn a_durable_server_of_15342b8b_opens() {
    open_durable_server("15342b8b", SERVER_OF_15342B8B);
}

#[test]
fn a_durable_server_of_f31677a_opens() {
    open_durable_server("f31677a", SERVER_OF_F31677A);
}

#[test]
fn a_durable_server_of_dcdc155c_opens_with_its_replicated_settings() {
    let Some(cluster) = open_durable_server("dcdc155c", SERVER_OF_DCDC155C) else {
        return;
    };
    for node in cluster.nodes() {
        let mut client = cluster.client(node);
        let samples = client.run("CONFIG GET maxmemory-samples");
        assert_eq!(words(&samples), "maxmemory-samples 7");
        client.ok("AUTH till money");
    }
}

#[test]
fn an_archive_of_dcdc155c_is_restored() {
    let Some(release) = unpack("dcdc155c") else {
        return;
    };
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["cluster-enabled no"]);
    cluster.start(node);
    copy(
        &release.path().join("archive"),
        &cluster.dir().join("archive"),
    );
    let archive = Archive::new(&cluster, "archive");
    archive.ok("backup verify");
    archive.ok(&format!("restore --to {}", cluster.port(node)));
    assert_eq!(held(&cluster, node), SERVER_OF_DCDC155C);
    assert_all_types_answer(&mut cluster, node);
}

/// Starts and checks a release's durable server. Its logs were compacted, so it starts from
/// snapshots.
fn open_durable_server(release: &str, expected: [&str; 2]) -> Option<Cluster> {
    let release = unpack(release)?;
    let mut cluster = Cluster::new();
    let nodes @ [a, b, witness] = cluster.plan_durable_server();
    let dirs = node_dirs(&release.path().join("server"), 15710);
    install(&cluster, nodes, &dirs, "raft/nodes.conf", 15710);
    cluster.start_all();
    cluster.wait_complete(3);
    for node in [a, b] {
        cluster.wait("the data", |cluster| held(cluster, node) == expected);
    }
    assert_all_types_answer(&mut cluster, witness);
    Some(cluster)
}

/// Checks every module type, the search indexes, a function and a second database.
fn assert_all_types_answer(cluster: &mut Cluster, node: NodeRef) {
    let mut client = cluster.client(node);
    cluster.wait("the indexes", |_| {
        let all = [
            "FT.SEARCH items boots LIMIT 0 0",
            "FT.SEARCH things @tags:{t1} LIMIT 0 0",
        ];
        all.map(|query| words(&client.run(query))) == ["80", "27"]
    });
    for (command, reply) in [
        ("JSON.GET doc:77 $.price", "[115.5]"),
        ("BF.CARD bf", "80"),
        ("CF.COUNT cf 50", "1"),
        ("CMS.QUERY cms 0 4", "616 680"),
        ("TOPK.QUERY topk 0 1", "1 1"),
        ("TDIGEST.MAX td", "79"),
        ("TS.RANGE ts:avg 70000 +", "70000 35.5 75000 38"),
        ("TS.QUERYINDEX room=a", "ts"),
        ("VGETATTR vs e70", r#"{"n": 70}"#),
        ("FCALL seven 0", "7"),
        ("FT.SUGLEN words", "2"),
        ("FT.DICTDUMP dictionary", "word0 word1"),
        ("SELECT 3", "OK"),
        ("GET elsewhere", "yes"),
        ("SET after the-upgrade", "OK"),
    ] {
        assert_eq!(words(&client.run(command)), reply, "{command}");
    }
}
