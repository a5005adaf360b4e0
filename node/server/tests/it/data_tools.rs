//! `restore`, `migrate`, `make-durable` and `make-cluster` fail with the cause instead of reporting
//! success for incomplete or stale data.

use crate::append_only::wait_rewritten;
use crate::harness::client::{Reply, encode};
use crate::harness::cluster::{TIME_LIMIT, free_port};
use crate::harness::{Client, Cluster, NodeRef};
use crate::tools;
use rustix::io::ioctl_fionbio;
use std::fs::{self, File};
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, SystemTime};

const PLAIN: [&str; 3] = [
    "cluster-enabled no",
    "save \"\"",
    "repl-diskless-sync-delay 0",
];
const SMALL_CACHE: [&str; 2] = ["maxmemory 6mb", "maxmemory-policy allkeys-lru"];
const LIBRARY: &[u8] = b"#!lua name=lib\nserver.register_function('f', function() return 5 end)";

/// Whether a command succeeded, and its output.
type Outcome = (bool, String);

#[track_caller]
fn assert_outcome((success, output): Outcome, expected: bool, parts: &[&str]) {
    assert_eq!(success, expected, "{output}");
    for part in parts {
        assert!(output.contains(part), "'{part}' is not in:\n{output}");
    }
}

#[track_caller]
fn succeeds(outcome: Outcome, parts: &[&str]) {
    assert_outcome(outcome, true, parts);
}

#[track_caller]
fn fails(outcome: Outcome, parts: &[&str]) {
    assert_outcome(outcome, false, parts);
}

fn holdfast(command: &str) -> Command {
    let mut program = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    program.arg(command);
    program
}

fn address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

fn restore(port: u16, paths: &[&Path], options: &[&str]) -> Outcome {
    let mut command = holdfast("restore");
    command.args(paths).args(["--to", &address(port)]);
    tools::run(command.args(options), TIME_LIMIT)
}

fn migrate(from: u16, to: u16, options: &[&str]) -> Outcome {
    let mut command = holdfast("migrate");
    command.args(["--from", &address(from), "--to", &address(to), "--yes"]);
    tools::run(command.args(options), TIME_LIMIT)
}

fn make_durable_command(cluster: &Cluster, node: NodeRef, options: &[&str]) -> Command {
    let config = format!("node-{}.conf", cluster.port(node));
    let mut command = holdfast("make-durable");
    command.arg(cluster.dir().join(config)).args(options);
    command
}

fn make_durable(cluster: &Cluster, node: NodeRef, options: &[&str]) -> Outcome {
    tools::run(
        &mut make_durable_command(cluster, node, options),
        TIME_LIMIT,
    )
}

fn make_cluster(port: u16, options: &[&str]) -> Outcome {
    let mut command = holdfast("make-cluster");
    command.args(["--node", &address(port)]).args(options);
    tools::run(&mut command, TIME_LIMIT)
}

/// Starts a non-durable standalone server. Returns the node and a connection to it.
fn plain(cluster: &mut Cluster, config: &[&str]) -> (NodeRef, Client) {
    let node = cluster.add_node(&[&PLAIN[..], config].concat());
    cluster.start(node);
    (node, cluster.client(node))
}

/// Saves the node's data, and moves the file to `name` in the test's directory.
fn saved(cluster: &Cluster, node: NodeRef, name: &str) -> PathBuf {
    cluster.client(node).ok("SAVE");
    let file = cluster.dir().join(name);
    fs::create_dir_all(file.parent().expect("a directory")).expect("created");
    fs::rename(cluster.node_dir(node).join("dump.rdb"), &file).expect("moved");
    file
}

/// Returns the files in `dir` whose names end with `suffix`, sorted.
fn files(dir: &Path, suffix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).expect("a directory");
    let mut paths: Vec<PathBuf> = entries.map(|it| it.expect("an entry").path()).collect();
    paths.retain(|path| path.to_string_lossy().ends_with(suffix));
    paths.sort();
    paths
}

fn load_library(client: &mut Client) {
    let reply = client.try_call(&[b"FUNCTION", b"LOAD", LIBRARY]);
    assert_eq!(reply.expect("a reply").as_bytes(), Some(&b"lib"[..]));
}

/// Runs `valkey-cli`, which must succeed. Returns `false` if it is not installed.
fn valkey_cli(args: &[&str], path: &Path) -> bool {
    let Some(program) = tools::find("valkey-cli") else {
        tools::skipped("backups", "valkey-cli is not installed");
        return false;
    };
    let mut command = Command::new(program);
    succeeds(tools::run(command.args(args).arg(path), TIME_LIMIT), &[]);
    true
}

#[test]
fn restore_refuses_an_rdb_file_that_lacks_logged_writes() {
    let mut cluster = Cluster::new();
    let (old, mut source) = plain(&mut cluster, &["appendonly yes", "appendfsync always"]);
    let (new, mut target) = plain(&mut cluster, &[]);
    let (port, dir) = (cluster.port(new), cluster.node_dir(old).to_owned());
    let log = dir.join("appendonlydir");
    source.ok("SET balance 10");
    source.ask("BGREWRITEAOF");
    wait_rewritten(&mut cluster, old);
    source.ok("SAVE");
    for current in [&log, &dir] {
        succeeds(restore(port, &[current], &[]), &["Keys restored: 1 "]);
        target.ok("FLUSHALL");
    }

    source.ok("SET balance 99");
    let [base, commands, manifest] =
        [".base.rdb", ".incr.aof", ".manifest"].map(|it| files(&log, it).pop().expect("a file"));
    let with_preamble = cluster.dir().join("old-style");
    let parts = [&base, &commands].map(|path| fs::read(path).expect("read"));
    fs::write(&with_preamble, parts.concat()).expect("written");
    for stale in [&log, &dir, &base, &commands, &manifest, &with_preamble] {
        let outcome = restore(port, &[stale], &[]);
        fails(outcome, &["append-only file", "Nothing was restored"]);
    }
    assert_eq!(target.ask("DBSIZE"), "0");

    let named = restore(port, &[&dir.join("dump.rdb")], &[]);
    succeeds(named, &["Warning", "may lack writes"]);
    assert_eq!(target.ask("GET balance"), "10");

    // `valkey-cli --rdb -` cannot remove the EOF marker from its output. The header identifies a
    // base file under any name.
    let piped = cluster.dir().join("piped.rdb");
    fs::write(&piped, [&parts[0][..], &[b'a'; 40]].concat()).expect("written");
    succeeds(
        restore(port, &[&piped], &["--replace"]),
        &["restored: 1 ", "only the base"],
    );
}

#[test]
fn restore_refuses_data_after_the_end_of_a_file() {
    let mut cluster = Cluster::new();
    let (node, mut client) = plain(&mut cluster, &[]);
    client.ok("SET k v");
    let path = saved(&cluster, node, "backup.rdb");
    let rdb = fs::read(&path).expect("read");
    client.ok("FLUSHALL");
    for (more, cause) in [
        (&rdb[..], "a second RDB file"),
        (b"SET other v\r\n", "13 bytes of unknown data"),
    ] {
        fs::write(&path, [&rdb, more].concat()).expect("written");
        let outcome = restore(cluster.port(node), &[&path], &[]);
        fails(outcome, &[cause, "Nothing was restored"]);
    }
    assert_eq!(client.ask("DBSIZE"), "0");
}

#[test]
fn restore_tells_a_denied_select_from_a_missing_database() {
    let mut cluster = Cluster::new();
    let (old, mut source) = plain(&mut cluster, &[]);
    source.ok("SELECT 3");
    source.ok("SET k v");
    let path = saved(&cluster, old, "backup.rdb");
    let (new, mut target) = plain(&mut cluster, &["databases 2"]);
    fails(restore(cluster.port(new), &[&path], &[]), &["It lacks 3"]);
    target.ok("ACL SETUSER default -select");
    let outcome = restore(cluster.port(new), &[&path], &[]);
    fails(outcome, &["refuses SELECT 3: NOPERM"]);
}

#[test]
fn restore_refuses_two_backups_of_one_server() {
    let mut cluster = Cluster::new();
    let (node, mut client) = plain(&mut cluster, &[]);
    client.ok("MSET balance monday revoked 1");
    let monday = saved(&cluster, node, "backup/monday.rdb");
    client.ok("FLUSHALL");
    client.ok("SET balance tuesday");
    saved(&cluster, node, "backup/tuesday.rdb");
    client.ok("FLUSHALL");
    let dir = monday.parent().expect("a directory");
    let outcome = restore(cluster.port(node), &[dir], &[]);
    fails(outcome, &["both have the key 'balance'"]);
    assert_eq!(client.ask("DBSIZE"), "0");
}

#[test]
fn restore_takes_exactly_one_backup_of_a_cluster() {
    let mut cluster = Cluster::steady();
    let (shards, _) = cluster.add_durable_shards(2);
    let (new, mut target) = plain(&mut cluster, &[]);
    let (entry, port) = (address(cluster.port(shards[0][0])), cluster.port(new));
    let back_up = |dir: &Path| {
        fs::create_dir_all(dir).expect("created");
        valkey_cli(&["--cluster", "backup", &entry], dir)
    };
    let [monday, tuesday] = ["monday", "tuesday"].map(|name| cluster.dir().join(name));
    let mut router = cluster.router();
    // `a` and `b` are in different shards.
    assert!(router.run("SET b revoked").is_ok());
    if !back_up(&monday) {
        return;
    }
    router.run("DEL b");
    assert!(router.run("SET a tuesday").is_ok());
    let index = "FT.CREATE index SCHEMA title TEXT";
    cluster.client(shards[0][0]).ok(index);
    back_up(&tuesday);
    let (old, current) = (files(&monday, ".rdb"), files(&tuesday, ".rdb"));

    // The two backups have no key in common.
    let outcome = restore(port, &[&monday, &tuesday], &[]);
    fails(outcome, &["backups of the same data"]);

    // After a failover, the directory still contains the former primary's file.
    for (at, file) in old.iter().enumerate() {
        let name = format!("valkey-node-127.0.0.1-1-{at:040}.rdb");
        fs::rename(file, tuesday.join(name)).expect("moved");
    }
    let outcome = restore(port, &[&tuesday], &["--dry-run"]);
    succeeds(outcome, &["Definitions for search in the files: 1\n"]);
    let outcome = restore(port, &[&tuesday], &[]);
    succeeds(outcome, &["Skipping", "Definitions for search loaded: 1\n"]);
    assert_eq!(target.ask("GET a"), "tuesday");
    assert_eq!(target.ask("DBSIZE"), "1");

    let nodes = File::open(tuesday.join("nodes.json")).expect("opened");
    let yesterday = SystemTime::now() - Duration::from_secs(86_400);
    nodes.set_modified(yesterday).expect("set");
    fails(restore(port, &[&tuesday], &[]), &["was interrupted"]);
    nodes.set_modified(SystemTime::now()).expect("set");

    // One shard's file is missing, with and without `nodes.json`.
    fs::remove_file(monday.join("nodes.json")).expect("removed");
    let single = monday.join("single.rdb");
    fs::rename(&current[0], &single).expect("moved");
    fails(restore(port, &[&tuesday], &[]), &["its file is missing"]);
    fails(
        restore(port, &[&monday], &[]),
        &["no file covers the slots"],
    );
    succeeds(restore(port, &[&single], &[]), &["Warning", " ago"]);
}

#[test]
fn restore_does_not_evict() {
    let mut cluster = Cluster::new();
    let (old, mut source) = plain(&mut cluster, &[]);
    let (new, mut target) = plain(&mut cluster, &SMALL_CACHE);
    let port = cluster.port(new);
    source.ok("DEBUG POPULATE 10000 key 1000");
    let file = saved(&cluster, old, "large.rdb");
    target.ok("SET own 1");
    for options in [&[][..], &["--dry-run"]] {
        let outcome = restore(port, &[&file], options);
        fails(outcome, &["maxmemory", "evict", "Nothing was restored"]);
    }
    assert_eq!(target.ask("DBSIZE"), "1");

    // Keys restored by the first run are not counted again in the memory check.
    target.ok("CONFIG SET maxmemory 20mb");
    succeeds(restore(port, &[&file], &[]), &["restored: 10000 "]);
    succeeds(restore(port, &[&file], &[]), &["left unchanged: 10000"]);

    // Lower the limit after the check has passed.
    target.ok("FLUSHALL");
    target.ok("CONFIG SET maxmemory 0");
    target.ok("CLIENT PAUSE 60000 WRITE");
    let restoring = thread::spawn(move || restore(port, &[&file], &[]));
    // The checks use two connections. More are opened to send keys.
    cluster.wait("the first RESTORE", |_| {
        target.ask("CLIENT LIST").lines().count() > 3
    });
    target.ok("CONFIG SET maxmemory 9mb");
    target.ok("CLIENT UNPAUSE");
    fails(restoring.join().expect("no panic"), &["has evicted"]);
}

#[test]
fn restore_notices_a_restart_that_loses_keys() {
    let mut cluster = Cluster::new();
    let (node, mut client) = plain(&mut cluster, &[]);
    // Each side of the marker has more keys than can be in flight, since those would be resent.
    for line in [
        "DEBUG POPULATE 10000",
        "SELECT 2",
        "DEBUG POPULATE 10000",
        "SELECT 1",
    ] {
        client.ok(line);
    }
    client.run("RPUSH marker x");
    load_library(&mut client);
    let file = saved(&cluster, node, "keys.rdb");
    client.ok("FLUSHALL");
    // The server stops the restore at the marker, however late this thread runs.
    let hold = b"BLPOP marker 0\r\nCLIENT PAUSE 600000 WRITE\r\n";
    client.socket().write_all(hold).expect("sent");
    let port = cluster.port(node);
    let restoring = thread::spawn(move || restore(port, &[&file], &[]));
    for _ in 0..2 {
        client.receive().expect("a reply");
    }
    cluster.kill(node);
    cluster.start(node);
    let outcome = restoring.join().expect("no panic");
    fails(
        outcome,
        &["keys, because", "possibly functions", "restarted"],
    );
}

#[test]
fn a_backup_has_the_oldest_version_that_holds_the_data() {
    let mut cluster = Cluster::new();
    let (node, mut client) = plain(&mut cluster, &[]);
    let (port, file) = (cluster.port(node), cluster.dir().join("backup.rdb"));
    for (command, magic) in [
        ("HSET session code 1234", b"REDIS0011"),
        ("HEXPIRE session 600 FIELDS 1 code", b"VALKEY080"),
    ] {
        client.run(command);
        if !valkey_cli(&["-p", &port.to_string(), "--rdb"], &file) {
            return;
        }
        assert!(fs::read(&file).expect("read").starts_with(magic));
    }
    let digest = client.ask("DEBUG DIGEST");
    client.ok("FLUSHALL");
    succeeds(restore(port, &[&file], &[]), &[]);
    assert_eq!(client.ask("DEBUG DIGEST"), digest);
}

#[test]
fn migrate_does_not_switch_to_a_server_that_would_evict() {
    let mut cluster = Cluster::new();
    let (old, mut source) = plain(&mut cluster, &[]);
    let (new, mut target) = plain(&mut cluster, &SMALL_CACHE);
    let [from, to] = [old, new].map(|node| cluster.port(node));
    source.ok("DEBUG POPULATE 10000 key 1000");
    fails(migrate(from, to, &[]), &["maxmemory", "evict"]);
    assert_eq!(source.info("stats", "sync_full").as_deref(), Some("0"));

    // With replication already running, the tool must refuse the switchover based on the replica's
    // actual size.
    target.ok(&format!("REPLICAOF 127.0.0.1 {from}"));
    fails(migrate(from, to, &[]), &["maxmemory", "evict"]);
    assert_eq!(
        source.info("replication", "role").as_deref(),
        Some("master")
    );

    // The data fit, but the first clients and buffers would cause evictions.
    target.ok("CONFIG SET maxmemory 20mb");
    for options in [&[][..], &["--dry-run"]] {
        fails(
            migrate(from, to, options),
            &["would delete them too", "noeviction"],
        );
    }
    target.ok("CONFIG SET maxmemory-policy noeviction");
    succeeds(migrate(from, to, &[]), &["going back loses nothing"]);
    target.ok("CONFIG SET maxmemory-policy allkeys-lru");
    fails(migrate(from, to, &[]), &["would delete them too"]);
    let accepted = migrate(from, to, &["--ignore-maxmemory"]);
    succeeds(accepted, &["also deletes the keys that are evicted"]);
    target.ok("CONFIG SET maxmemory 200mb");
    let cache = migrate(from, to, &[]);
    succeeds(cache, &["also deletes the keys that are evicted"]);
    source.ok("CONFIG SET maxmemory 6mb");
    fails(migrate(from, to, &["--back"]), &["refuse writes"]);
    for client in [&mut source, &mut target] {
        assert_eq!(client.ask("DBSIZE"), "10000");
    }
}

#[test]
fn migrate_and_restore_check_every_node_of_a_durable_server_for_evictions() {
    // Only the replica must get the limits below.
    let mut cluster = Cluster::steady().common("replicate-settings no");
    let (old, mut source) = plain(&mut cluster, &[]);
    source.ok("DEBUG POPULATE 10000 key 1000");
    let [a, b, _] = cluster.add_durable_server();
    let primary = cluster.primary();
    let replica = if primary == a { b } else { a };
    let [from, to, successor] = [old, primary, replica].map(|node| cluster.port(node));
    let mut client = cluster.client(replica);
    client.ok("CONFIG SET maxmemory 30mb maxmemory-policy allkeys-lru");
    let evicts = format!("{} evicts keys", address(successor));
    fails(migrate(from, to, &[]), &[&evicts]);
    assert_eq!(source.info("stats", "sync_full").as_deref(), Some("0"));

    client.ok("CONFIG SET maxmemory 6mb");
    let file = saved(&cluster, old, "large.rdb");
    fails(
        restore(to, &[&file], &[]),
        &[&address(successor), "would evict"],
    );

    client.ok("CONFIG SET maxmemory 0");
    succeeds(migrate(from, to, &[]), &["going back loses nothing"]);
    cluster.stop(primary);
    cluster.wait("a new primary", |_| {
        client.info("replication", "role").as_deref() == Some("master")
    });
    client.ok("CONFIG SET maxmemory 10mb");
    cluster.wait("evictions", |_| {
        client.info("stats", "evicted_keys").as_deref() != Some("0")
    });
    fails(migrate(from, successor, &["--back"]), &["has evicted"]);
    assert_eq!(source.ask("DBSIZE"), "10000");
}

#[test]
fn migrate_does_not_copy_a_policy_that_would_make_a_replica_evict() {
    let mut cluster = Cluster::steady();
    let (old, mut source) = plain(&mut cluster, &["maxmemory-policy allkeys-lru"]);
    source.ok("DEBUG POPULATE 10000 key 1000");
    let (primary, mut target) = plain(&mut cluster, &[]);
    let (_, mut replica) = plain(&mut cluster, &["maxmemory 30mb"]);
    let to = cluster.port(primary);
    replica.ok(&format!("REPLICAOF 127.0.0.1 {to}"));
    cluster.wait("the replica", |_| {
        replica.info("replication", "master_link_status").as_deref() == Some("up")
    });
    succeeds(migrate(cluster.port(old), to, &[]), &[]);
    for client in [&mut target, &mut replica] {
        let policy = client.info("memory", "maxmemory_policy");
        assert_eq!(policy.as_deref(), Some("noeviction"));
    }
}

#[test]
fn migrate_does_not_copy_a_policy_that_its_last_check_rejects() {
    for options in [&[][..], &["--replace"]] {
        let mut cluster = Cluster::steady();
        let (old, mut source) = plain(&mut cluster, &["maxmemory-policy allkeys-lru"]);
        source.ok("DEBUG POPULATE 10000 key 1000");
        let (new, mut target) = plain(&mut cluster, &[]);
        let [from, to] = [old, new].map(|node| cluster.port(node));
        target.ok(&format!("REPLICAOF 127.0.0.1 {from}"));
        cluster.wait("the copy", |_| {
            target.info("replication", "master_link_status").as_deref() == Some("up")
        });
        // This suffices for twice the data, but not for twice the usage with headroom.
        let dataset = source
            .info("memory", "used_memory_dataset")
            .expect("a field");
        let limit = dataset.parse::<u64>().expect("a number") * 2 + (16 << 20) + 500_000;
        target.ok(&format!("CONFIG SET maxmemory {limit}"));
        let expected = ["maxmemory-policy allkeys-lru", "going back loses nothing"];
        succeeds(migrate(from, to, options), &expected);
    }
}

#[test]
fn every_switch_reports_the_users_that_keep_other_rules() {
    let mut cluster = Cluster::steady();
    let (old, mut source) = plain(&mut cluster, &[]);
    source.ok("ACL SETUSER app on >secret ~* +get +del");
    let (new, mut target) = plain(&mut cluster, &[]);
    let [from, to] = [old, new].map(|node| cluster.port(node));
    succeeds(migrate(from, to, &[]), &[]);
    target.ok("ACL SETUSER app -del");
    for options in [&["--back"][..], &[]] {
        succeeds(
            migrate(from, to, options),
            &["keep other rules on the target: app"],
        );
    }
}

#[test]
fn migrate_does_not_count_replaced_data_against_a_policy() {
    let mut cluster = Cluster::steady();
    let (old, mut source) = plain(&mut cluster, &["maxmemory-policy allkeys-lru"]);
    source.ok("SET a 1");
    let (new, mut target) = plain(&mut cluster, &["maxmemory 30mb"]);
    target.ok("DEBUG POPULATE 10000 key 1000");
    let [from, to] = [old, new].map(|node| cluster.port(node));
    let plan = migrate(from, to, &["--replace", "--dry-run"]);
    succeeds(plan, &["To be copied: maxmemory-policy allkeys-lru"]);
}

#[test]
fn migrate_notices_a_restart_of_the_source() {
    let mut cluster = Cluster::new();
    let (old, mut source) = plain(&mut cluster, &[]);
    let (new, mut target) = plain(&mut cluster, &[]);
    let [from, to] = [old, new].map(|node| cluster.port(node));
    source.ok("SET saved 1");
    source.ok("SAVE");
    source.ok("SET unsaved 1");
    let mut command = holdfast("migrate");
    command.args(["--from", &address(from), "--to", &address(to)]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut tool = command.stderr(Stdio::piped()).spawn().expect("it starts");
    let (mut text, mut byte) = (Vec::new(), [0]);
    while !text.ends_with(b"[y/N] ") {
        let output = tool.stdout.as_mut().expect("its output");
        output.read_exact(&mut byte).expect("a question");
        text.extend(byte);
    }
    cluster.kill(old);
    cluster.start(old);
    let input = tool.stdin.as_mut().expect("its input");
    input.write_all(b"y\n").expect("an answer");
    let output = tool.wait_with_output().expect("it ends");
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    fails(
        (output.status.success(), errors),
        &["has restarted", "had 2 keys"],
    );
    assert_eq!(target.info("replication", "role").as_deref(), Some("slave"));
}

#[test]
fn restore_reports_definitions_that_conflict_with_the_servers() {
    let mut cluster = Cluster::new();
    let (node, mut client) = plain(&mut cluster, &[]);
    load_library(&mut client);
    client.ok("FT.CREATE books SCHEMA title TEXT");
    let file = saved(&cluster, node, "definitions.rdb");
    let port = cluster.port(node);
    let identical = [
        "libraries that already exist and are left unchanged: 1",
        "search that already exist and are left unchanged: 1",
    ];
    succeeds(restore(port, &[&file], &[]), &identical);

    for (name, cause) in [
        ("other", "Function f already exists"),
        ("lib", "different code"),
    ] {
        client.ok("FUNCTION FLUSH");
        let code = format!("#!lua name={name}\nserver.register_function('f', function() end)");
        let reply = client.try_call(&[b"FUNCTION", b"LOAD", code.as_bytes()]);
        assert_eq!(reply.expect("a reply").as_bytes(), Some(name.as_bytes()));
        fails(restore(port, &[&file], &[]), &["name=lib", cause]);
    }
    succeeds(restore(port, &[&file], &["--replace"]), &[]);
    assert_eq!(client.ask("FCALL f 0"), "5");

    client.ok("FT.DROPINDEX books");
    client.ok("FT.CREATE books SCHEMA year NUMERIC");
    fails(
        restore(port, &[&file], &[]),
        &["'books'", "a different definition"],
    );
    succeeds(restore(port, &[&file], &["--replace"]), &[]);
    succeeds(restore(port, &[&file], &[]), &identical);
}

#[test]
fn make_durable_refuses_an_append_only_file_that_is_older_than_the_rdb_file() {
    let mut cluster = Cluster::new();
    let (node, mut client) = plain(&mut cluster, &[]);
    client.ok("SET balance 99");
    client.ok("SAVE");
    cluster.stop(node);
    let dir = cluster.node_dir(node).to_owned();
    let write_log = |balance: u8| {
        let mut log = File::create(dir.join("appendonly.aof")).expect("created");
        write!(
            log,
            "*3\r\n$3\r\nSET\r\n$7\r\nbalance\r\n$2\r\n{balance}\r\n"
        )
        .expect("written");
        let earlier = SystemTime::now() - Duration::from_secs(50_000);
        log.set_modified(earlier).expect("set");
    };
    write_log(10);
    let outcome = make_durable(&cluster, node, &["--appendonly", "yes"]);
    fails(outcome, &["last written 13 h ago", "their data differs"]);
    assert!(!dir.join("raft").exists());

    // The append-only file is older but holds the same data, as after `SHUTDOWN SAVE`, which writes
    // the RDB file last.
    write_log(99);
    let outcome = make_durable(&cluster, node, &["--appendonly", "yes"]);
    succeeds(outcome, &["Comparing the two", "Converted 1 key "]);
}

/// The two servers that load the files expire keys independently, which is not a difference.
#[test]
fn make_durable_compares_files_whose_keys_are_expiring() {
    const KEYS: u128 = 10_000;
    let mut cluster = Cluster::new();
    let (node, mut client) = plain(&mut cluster, &[]);
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let now_ms = now.expect("a time after 1970").as_millis();
    let mut commands = Vec::new();
    encode(&mut commands, &[b"SET", b"kept", b"v"]);
    for n in 0..KEYS {
        let [key, at] = [n, now_ms + 2 * n].map(|it| it.to_string().into_bytes());
        encode(&mut commands, &[b"SET", &key, b"v", b"PXAT", &at]);
    }
    client.socket().write_all(&commands).expect("sent");
    for _ in 0..=KEYS {
        assert!(client.receive().expect("a reply").is_ok());
    }
    client.ok("SAVE");
    cluster.stop(node);
    let mut log = File::create(cluster.node_dir(node).join("appendonly.aof")).expect("created");
    log.write_all(&commands).expect("written");
    let earlier = SystemTime::now() - Duration::from_secs(50_000);
    log.set_modified(earlier).expect("set");
    let outcome = make_durable(&cluster, node, &["--appendonly", "yes"]);
    succeeds(outcome, &["Comparing the two"]);
}

/// Forwards connections to `port`, and gives the string key `marked` an unknown type in RDB data.
fn corrupting_relay(port: u16) -> u16 {
    fn forward(mut from: TcpStream, mut to: TcpStream) {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(bytes @ 1..) = from.read(&mut buffer) {
            let chunk = &mut buffer[..bytes];
            if let Some(at) = chunk.windows(8).position(|it| it == b"\x00\x06marked") {
                chunk[at] = 0x63;
            }
            if to.write_all(chunk).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    }
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let own = listener.local_addr().expect("bound").port();
    thread::spawn(move || {
        while let Ok((client, _)) = listener.accept()
            && let Ok(server) = TcpStream::connect(address(port))
        {
            let [a, b] = [&client, &server].map(|it| it.try_clone().expect("a handle"));
            thread::spawn(move || forward(a, b));
            thread::spawn(move || forward(server, client));
        }
    });
    own
}

#[test]
fn migrate_stops_a_copy_that_cannot_be_read() {
    let mut cluster = Cluster::new();
    let (old, mut source) = plain(&mut cluster, &[]);
    source.ok("SET marked value");
    let relay = corrupting_relay(cluster.port(old));
    for durability in ["durability async", "durability quorum"] {
        let (new, mut target) = plain(&mut cluster, &[durability]);
        cluster.wait("a primary", |_| target.run("FLUSHALL").is_ok());
        let outcome = migrate(relay, cluster.port(new), &[]);
        fails(
            outcome,
            &["cannot be loaded", "type", "has stopped copying"],
        );
        assert_eq!(
            target.info("replication", "role").as_deref(),
            Some("master")
        );
    }
}

#[test]
fn migrate_names_what_keeps_the_copy_from_starting() {
    let mut cluster = Cluster::new();
    let (old, mut source) = plain(&mut cluster, &[]);
    let (new, mut target) = plain(&mut cluster, &[]);
    let [from, to] = [old, new].map(|node| cluster.port(node));
    load_library(&mut target);
    fails(
        migrate(from, to, &[]),
        &["function libraries (1)", "--replace"],
    );
    assert_eq!(target.ask("FCALL f 0"), "5");

    source.ok("ACL SETUSER default -psync");
    let outcome = migrate(from, to, &["--replace", "--timeout", "3"]);
    fails(outcome, &["does not reach", "NOPERM"]);

    // The old server starts the snapshot, then takes a minute per key.
    source.ok("DEBUG POPULATE 10");
    source.ok("CONFIG SET rdb-key-save-delay 60000000");
    source.ok("ACL SETUSER default +psync");
    cluster.wait("the copy to start", |_| {
        source.info("stats", "sync_full").as_deref() == Some("1")
    });
    fails(
        migrate(from, to, &["--timeout", "1"]),
        &["no progress for 1 s"],
    );
}

#[test]
fn make_durable_finds_a_server_that_still_runs() {
    let mut cluster = Cluster::new();
    let (node, mut client) = plain(&mut cluster, &[]);
    client.ok("SET k v");
    client.ok("SAVE");
    let outcome = make_durable(&cluster, node, &["--port", &free_port().to_string()]);
    fails(outcome, &["a server or another make-durable uses"]);
    cluster.stop(node);

    // Valkey does not take the lock, so a running one is detected by its port.
    let _listener = TcpListener::bind(("127.0.0.2", cluster.port(node))).expect("bound");
    for bind in ["127.0.0.2", "*"] {
        let outcome = make_durable(&cluster, node, &["--bind", bind]);
        fails(outcome, &["a process is listening at port"]);
    }
    assert!(!cluster.node_dir(node).join("raft").exists());
}

#[test]
fn make_durable_converts_the_newest_data_or_nothing() {
    let mut cluster = Cluster::new();
    let (node, mut client) = plain(&mut cluster, &["appendonly yes"]);
    let dir = cluster.node_dir(node).to_owned();
    client.ok("SET balance 10");
    client.ok("SELECT 5");
    client.ok("DEBUG POPULATE 3000 key 1000");
    client.ok("SAVE");
    cluster.stop(node);
    let log = dir.join("appendonlydir");
    fs::remove_file(&files(&log, ".manifest")[0]).expect("removed");
    fails(make_durable(&cluster, node, &[]), &["manifest is missing"]);
    fs::remove_dir_all(&log).expect("removed");
    fails(make_durable(&cluster, node, &[]), &["add --appendonly no"]);
    fs::write(dir.join("nodes.conf"), "").expect("written");
    fails(make_durable(&cluster, node, &[]), &["only one shard"]);
    fs::remove_file(dir.join("nodes.conf")).expect("removed");

    let outcome = make_durable(&cluster, node, &["--appendonly", "no", "--databases", "2"]);
    fails(outcome, &["--databases 6", "'databases 6'"]);
    let cache = ["--maxmemory", "2mb", "--maxmemory-policy", "allkeys-lru"];
    let cache = [&cache[..], &["--appendonly", "no"]].concat();
    fails(make_durable(&cluster, node, &cache), &["would evict"]);

    // A single append-only file as written by Redis 6, newer than the RDB file and truncated.
    let commands = "*3\r\n$3\r\nSET\r\n$7\r\nbalance\r\n$2\r\n99\r\n*3\r\n$3\r\nSE";
    fs::write(dir.join("appendonly.aof"), commands).expect("written");
    fails(make_durable(&cluster, node, &[]), &["aof-load-truncated"]);
    assert!(!dir.join("raft").exists() && !dir.join("making-durable").exists());
    let outcome = make_durable(&cluster, node, &["--aof-load-truncated", "yes"]);
    succeeds(outcome, &["is truncated", "Converted 1 key "]);

    cluster.configure(node, "appendonly no");
    cluster.configure(node, "durability quorum");
    cluster.start(node);
    cluster.wait("the newest value", |cluster| {
        cluster.client(node).run("GET balance").as_bytes() == Some(b"99")
    });
}

/// Returns the port of the server that writes this log, taken from its process title.
fn port_of_writer(log: &Path) -> Option<u16> {
    let text = fs::read_to_string(log).ok()?;
    let (pid, _) = text.split_once(':')?;
    let title = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
    let (_, rest) = title.split_once("127.0.0.1:")?;
    rest.split([' ', '\0']).next()?.parse().ok()
}

/// Returns a pipe that is full except for `room` bytes.
fn pipe_with_room(room: usize) -> (PipeReader, PipeWriter) {
    let (mut reader, mut writer) = io::pipe().expect("a pipe");
    let mut filler = vec![0; 4 << 20];
    ioctl_fionbio(&writer, true).expect("set");
    let capacity = writer.write(&filler).expect("written");
    ioctl_fionbio(&writer, false).expect("set");
    reader.read_exact(&mut filler[..capacity]).expect("read");
    writer.write_all(&filler[room..capacity]).expect("written");
    (reader, writer)
}

#[test]
fn the_helper_servers_of_make_durable_require_a_password() {
    let mut cluster = Cluster::new();
    let (node, mut client) = plain(&mut cluster, &[]);
    client.ok("SET k v");
    client.ok("SAVE");
    cluster.stop(node);
    let making = cluster.node_dir(node).join("making-durable");
    // The tool prints its first line, starts both servers, and then blocks on its output.
    let (mut output, input) = pipe_with_room(64);
    let mut tool = make_durable_command(&cluster, node, &[])
        .stdout(input)
        .spawn()
        .expect("it starts");
    let mut ports = Vec::new();
    cluster.wait("both helper servers", |_| {
        let logs = ["old.log", "new.log"].map(|name| making.join(name));
        ports = logs.iter().filter_map(|log| port_of_writer(log)).collect();
        ports.len() == 2
    });
    let mut replies = Vec::new();
    cluster.wait("both to answer", |_| {
        let ask = |port: &u16| Client::connect(*port).ok()?.try_run("DBSIZE").ok();
        replies = ports.iter().filter_map(ask).collect();
        replies.len() == 2
    });
    io::copy(&mut output, &mut io::sink()).expect("read");
    assert!(tool.wait().expect("it ends").success());
    for reply in replies {
        let is_refused = |text: &[u8]| text.starts_with(b"NOAUTH");
        assert!(matches!(&reply, Reply::Error(text) if is_refused(text)));
    }
}

#[test]
fn make_cluster_verifies_the_nodes_and_limits_its_waits() {
    let (mut cluster, [a, b, witness]) = Cluster::durable_server();
    let primary = cluster.primary();
    let (replica, port) = (if primary == a { b } else { a }, cluster.port(primary));
    let mut client = cluster.client(primary);
    client.ok("SELECT 5");
    client.ok("SET k v");
    let outcome = make_cluster(port, &["--timeout", "1"]);
    fails(outcome, &["gave up after 1 s of waiting for"]);

    cluster.stop(replica);
    let outcome = make_cluster(port, &["--timeout", "1"]);
    fails(outcome, &[&address(cluster.port(replica)), "must be up"]);

    cluster.configure(replica, "cluster-enabled yes");
    cluster.start(replica);
    let outcome = make_cluster(cluster.port(witness), &[]);
    fails(outcome, &["database 5", "'cluster-databases 6'"]);
}

#[test]
fn migrate_and_restore_check_the_replicas_of_a_plain_server() {
    let mut cluster = Cluster::new();
    let (old, mut source) = plain(&mut cluster, &[]);
    let (new, mut target) = plain(&mut cluster, &[]);
    let (small, mut replica) = plain(&mut cluster, &SMALL_CACHE);
    let [from, to, small] = [old, new, small].map(|node| cluster.port(node));
    source.ok("DEBUG POPULATE 10000 key 1000");
    replica.ok(&format!("REPLICAOF 127.0.0.1 {to}"));
    cluster.wait("the replica", |_| {
        target.ask("INFO replication").contains("state=online")
    });
    let file = saved(&cluster, old, "large.rdb");
    fails(restore(to, &[&file], &[]), &[&address(small), "evict"]);
    fails(migrate(from, to, &[]), &[&address(small), "evict"]);
}

#[test]
fn make_durable_refuses_data_files_that_its_configuration_omits() {
    let mut cluster = Cluster::new();
    let (node, mut client) = plain(&mut cluster, &["appendonly yes"]);
    client.ok("SET k v");
    client.ok("SAVE");
    cluster.stop(node);
    for (directive, omitted) in [
        ("--appenddirname", "appendonlydir"),
        ("--dbfilename", "dump.rdb"),
    ] {
        let outcome = make_durable(&cluster, node, &[directive, "other"]);
        fails(outcome, &[omitted, "would not be converted"]);
    }
    // A server ignores a single append-only file if there is a manifest.
    fs::write(cluster.node_dir(node).join("appendonly.aof"), "*1\r\n").expect("written");
    fails(
        make_durable(&cluster, node, &[]),
        &["appendonly.aof may hold data"],
    );
}

#[test]
fn migrate_does_not_finish_if_only_the_old_server_has_data() {
    let mut cluster = Cluster::new();
    let (old, mut source) = plain(&mut cluster, &[]);
    let (new, mut target) = plain(&mut cluster, &[]);
    let [from, to] = [old, new].map(|node| cluster.port(node));
    source.ok("SET k v");
    target.ok("ACL SETUSER default -psync -sync");
    source.ok(&format!("REPLICAOF 127.0.0.1 {to}"));
    fails(migrate(from, to, &["--finish"]), &["the only copy"]);
}

#[test]
fn migrate_finds_a_difference_in_any_value() {
    let mut cluster = Cluster::new();
    let (old, mut source) = plain(&mut cluster, &[]);
    let (new, mut target) = plain(&mut cluster, &["enable-debug-command no"]);
    let [from, to] = [old, new].map(|node| cluster.port(node));
    source.ok("DEBUG POPULATE 3000");
    let fill = b"for n = 1, 600 do server.call('RPUSH', 'list', n) server.call('SADD', 'set', n) \
        server.call('HSET', 'hash', n, n) server.call('ZADD', 'zset', n, n) \
        server.call('XADD', 'stream', n, 'a', n) end server.call('SETRANGE', 'text', 300000, 'a')";
    source.try_call(&[b"EVAL", fill, b"0"]).expect("a reply");
    target.ok(&format!("REPLICAOF 127.0.0.1 {from}"));
    cluster.wait("the copy", |_| {
        target.info("replication", "master_link_status").as_deref() == Some("up")
    });
    let mut change = |lines: &str| {
        target.ok("CONFIG SET replica-read-only no");
        lines.split(';').for_each(|line| drop(target.run(line)));
        target.ok("CONFIG SET replica-read-only yes");
    };
    for (key, damage, repair) in [
        (
            "key:2345",
            "SET key:2345 value:2346",
            "SET key:2345 value:2345",
        ),
        ("key:7", "EXPIRE key:7 9000", "PERSIST key:7"),
        (
            "text",
            "SETRANGE text 299999 b",
            "SETBIT text 2399993 0;SETBIT text 2399994 0;SETBIT text 2399998 0",
        ),
        ("list", "LSET list 590 x", "LSET list 590 591"),
        ("set", "SREM set 590;SADD set x", "SREM set x;SADD set 590"),
        ("hash", "HSET hash 590 x", "HSET hash 590 590"),
        ("zset", "ZADD zset 590.5 590", "ZADD zset 590 590"),
        ("stream", "XDEL stream 600;XADD stream 601 a 600", ""),
    ] {
        change(damage);
        let outcome = migrate(from, to, &[]);
        assert!(!outcome.1.contains("Not switched"), "{}", outcome.1);
        fails(outcome, &[&format!("'{key}'")]);
        if !repair.is_empty() {
            change(repair);
        }
    }
    assert_eq!(source.ask("DEL stream"), "1");
    succeeds(migrate(from, to, &[]), &["(3005), and their values."]);
}
