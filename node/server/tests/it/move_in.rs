//! Tests `holdfast migrate`, which switches writing clients to this server and back.

use crate::harness::client::{Reply, words};
use crate::harness::{Client, Cluster, NodeRef};
use crate::steady;
use crate::tools;
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use std::fs;
use std::io::{Read, Write};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

const ALONE: [&str; 4] = [
    "cluster-enabled no",
    "save \"\"",
    "enable-debug-command yes",
    "repl-diskless-sync-delay 0",
];

/// A ping that a promoted replica has missed would look like a write to its primary.
const NO_PINGS: &str = "repl-ping-replica-period 3600";

const TIME_LIMIT: Duration = Duration::from_secs(60);

/// Builds the `holdfast migrate` command from the old server to the new one.
fn command(cluster: &Cluster, [old, new]: [NodeRef; 2], options: &[&str]) -> Command {
    let [from, to] = [old, new].map(|node| format!("127.0.0.1:{}", cluster.port(node)));
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    command
        .args(["migrate", "--from", &from, "--to", &to])
        .args(options);
    command
}

/// Runs `holdfast migrate` and returns whether it succeeded, and its output.
fn migrate(cluster: &Cluster, nodes: [NodeRef; 2], options: &[&str]) -> (bool, String) {
    tools::run(&mut command(cluster, nodes, options), TIME_LIMIT)
}

/// Starts `holdfast migrate` and waits for its confirmation prompt. The answer is read from
/// `input`.
fn asked(cluster: &Cluster, nodes: [NodeRef; 2], options: &[&str], input: Stdio) -> Child {
    let mut command = command(cluster, nodes, options);
    command.stdin(input).stdout(Stdio::piped());
    let mut child = command.stderr(Stdio::piped()).spawn().expect("it starts");
    let output = child.stdout.as_mut().expect("its output");
    let (mut text, mut byte) = (Vec::<u8>::new(), [0_u8]);
    while !text.ends_with(b"[y/N] ") {
        output.read_exact(&mut byte).expect("a question");
        text.extend(byte);
    }
    child
}

/// Confirms the pending prompt, but no later one. The command must fail; returns its error output.
fn refused_late(mut child: Child) -> String {
    let input = child.stdin.as_mut().expect("its input");
    input.write_all(b"y\n").expect("it waits for that");
    let output = child.wait_with_output().expect("its end");
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success(), "{errors}");
    errors
}

/// Like [`migrate`], but asserts success.
pub fn migrated(cluster: &Cluster, nodes: [NodeRef; 2], options: &[&str]) -> String {
    let (success, output) = migrate(cluster, nodes, options);
    assert!(success, "migrate {}:\n{output}", options.join(" "));
    output
}

/// Like [`migrate`], but asserts failure.
pub fn refused(cluster: &Cluster, nodes: [NodeRef; 2], options: &[&str]) -> String {
    let (success, output) = migrate(cluster, nodes, options);
    assert!(!success, "migrate {}:\n{output}", options.join(" "));
    output
}

fn roles(cluster: &Cluster, nodes: [NodeRef; 2]) -> [String; 2] {
    nodes.map(|node| {
        let role = cluster.client(node).info("replication", "role");
        role.expect("a role")
    })
}

/// Clients that each increment their own counter on whichever of two servers accepts writes.
pub struct Counters {
    is_over: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    writers: Vec<JoinHandle<u64>>,
}

impl Counters {
    pub fn start(ports: [u16; 2], writers: usize) -> Counters {
        let is_over = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(AtomicU64::new(0));
        let writer = |n: usize| {
            let (is_over, all) = (Arc::clone(&is_over), Arc::clone(&acknowledged));
            std::thread::spawn(move || {
                let (mut own, mut at) = (0, 0);
                let increment = format!("INCR counter{n}");
                while !is_over.load(Ordering::Relaxed) {
                    if let Ok(mut client) = Client::connect(ports[at]) {
                        while !is_over.load(Ordering::Relaxed)
                            && matches!(client.try_run(&increment), Ok(Reply::Int(_)))
                        {
                            own += 1;
                            all.fetch_add(1, Ordering::Relaxed);
                        }
                    }
                    at = 1 - at;
                }
                own
            })
        };
        let writers = (0..writers).map(writer).collect();
        Counters {
            is_over,
            acknowledged,
            writers,
        }
    }

    /// Waits until another 100 increments are acknowledged.
    pub fn wait(&self) {
        let deadline = Instant::now() + TIME_LIMIT;
        let goal = self.acknowledged.load(Ordering::Relaxed) + 100;
        while self.acknowledged.load(Ordering::Relaxed) < goal {
            assert!(Instant::now() < deadline, "clients are not served");
            sleep(Duration::from_millis(1));
        }
    }

    /// Stops the clients and returns each one's number of acknowledged increments.
    pub fn finish(mut self) -> Vec<u64> {
        self.is_over.store(true, Ordering::Relaxed);
        let writers = std::mem::take(&mut self.writers);
        writers
            .into_iter()
            .map(|writer| writer.join().expect("no panic"))
            .collect()
    }
}

impl Drop for Counters {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}

#[test]
fn clients_move_from_valkey_and_back() {
    let Some(theirs) = tools::valkey("moving from Valkey") else {
        return;
    };
    let mut cluster = Cluster::new();
    let old = cluster.add_program(theirs, &ALONE, false);
    let new = cluster.add_node(&ALONE);
    let both = [old, new];
    cluster.start_all();
    let mut client = cluster.client(old);
    for line in [
        "SELECT 3",
        "HSET hash a 1 b 2",
        "ZADD zset 0.1 a",
        "XADD stream * a 1",
        "SET short 1 PX 1",
        // Make replication pings frequent, to check that they do not interfere with a switchover.
        "CONFIG SET repl-ping-replica-period 1",
    ] {
        client.run(line);
    }
    let counters = Counters::start(both.map(|node| cluster.port(node)), 2);
    counters.wait();

    let output = migrated(&cluster, both, &["--yes"]);
    assert!(output.contains("Equal: the digests"), "{output}");
    assert_eq!(roles(&cluster, both), ["slave", "master"]);
    counters.wait();
    migrated(&cluster, both, &["--back", "--yes"]);
    assert_eq!(roles(&cluster, both), ["master", "slave"]);
    counters.wait();
    migrated(&cluster, both, &["--yes"]);
    assert_eq!(roles(&cluster, both), ["slave", "master"]);
    counters.wait();

    for (n, count) in counters.finish().into_iter().enumerate() {
        let value = cluster.client(new).ask(&format!("GET counter{n}"));
        assert_eq!(value, count.to_string(), "counter{n}");
    }
    cluster.wait("the old server to have all", |c| {
        let [old, new] = both.map(|node| c.client(node).ask("DEBUG DIGEST"));
        old == new
    });
    // Only the first sync was a full one.
    for (node, copies) in [(old, "1"), (new, "0")] {
        let full = cluster.client(node).info("stats", "sync_full");
        assert_eq!(full.as_deref(), Some(copies));
    }

    let period = cluster
        .client(old)
        .run("CONFIG GET repl-ping-replica-period");
    assert_eq!(words(&period), "repl-ping-replica-period 1");

    migrated(&cluster, both, &["--finish", "--yes"]);
    assert_eq!(roles(&cluster, both), ["master", "master"]);
    let output = refused(&cluster, both, &["--replace", "--yes"]);
    assert!(output.contains("final"), "{output}");
}

/// Adds the old server, with some data, to the cluster.
fn add_old(cluster: &mut Cluster) -> NodeRef {
    let old = match tools::find("valkey-server") {
        Some(theirs) => cluster.add_program(theirs, &ALONE, false),
        None => cluster.add_node(&ALONE),
    };
    cluster.start(old);
    let mut client = cluster.client(old);
    for line in ["SELECT 3", "HSET hash a 1 b 2", "ZADD zset 0.1 a"] {
        client.run(line);
    }
    old
}

/// Switches clients to a durable primary, back, and forward again. Each run is given the address of
/// the next node in `named`.
fn move_to_and_fro(cluster: &mut Cluster, old: NodeRef, data: [NodeRef; 2], named: [NodeRef; 3]) {
    let [new, _] = data;
    let counters = Counters::start([old, new].map(|node| cluster.port(node)), 2);
    counters.wait();
    let ways: [(&[&str], [&str; 2]); 3] = [
        (&["--yes"], ["slave", "master"]),
        (&["--back", "--yes"], ["master", "slave"]),
        (&["--yes"], ["slave", "master"]),
    ];
    for ((options, expected), named) in ways.into_iter().zip(named) {
        migrated(cluster, [old, named], options);
        assert_eq!(roles(cluster, [old, new]), expected);
        counters.wait();
    }
    for (n, count) in counters.finish().into_iter().enumerate() {
        let value = cluster.client(new).ask(&format!("GET counter{n}"));
        assert_eq!(value, count.to_string(), "counter{n}");
    }
    cluster.wait("all to have all", |cluster| {
        let digest = |node| cluster.client(node).ask("DEBUG DIGEST");
        let all = digest(old);
        data.into_iter().all(|node| digest(node) == all)
    });
    migrated(cluster, [old, new], &["--finish", "--yes"]);
    assert_eq!(roles(cluster, [old, new]), ["master", "master"]);

    let error = cluster.client(old).error("SET late 1");
    assert!(error.starts_with("NOREPLICAS"), "{error}");
    cluster.client(old).ok("CONFIG SET min-replicas-to-write 0");

    // A write that reaches only the old server makes the migration incomplete.
    cluster.client(old).ok("SET late 1");
    let output = refused(cluster, [old, new], &["--finish", "--yes"]);
    assert!(output.contains("may have executed writes"), "{output}");
}

/// `holdfast migrate` must move clients to a durable server and back, given the address of any of
/// its nodes.
#[test]
fn clients_move_to_a_durable_server_and_back() {
    let mut cluster = Cluster::new();
    let old = add_old(&mut cluster);
    let [a, b, witness] = cluster.add_durable_server();
    let new = cluster.primary();
    let replica = if new == a { b } else { a };
    let named = [replica, replica, witness];
    move_to_and_fro(&mut cluster, old, [new, replica], named);
}

/// Checks that a migration is refused if both addresses lead to the same primary, which would
/// delete its keys to sync from itself.
#[test]
fn a_durable_server_does_not_move_to_itself() {
    let (mut cluster, [a, b, witness]) = steady::server();
    let primary = cluster.primary();
    cluster.client(primary).ok("SET k v");
    for nodes in [[a, b], [b, a], [a, witness]] {
        let output = refused(&cluster, nodes, &["--replace", "--yes"]);
        assert!(output.contains("one server"), "{output}");
    }
    assert_eq!(cluster.client(primary).ask("GET k"), "v");
}

/// A shard that owns all slots can replace a standalone server.
#[test]
fn clients_move_to_a_durable_cluster_and_back() {
    let mut cluster = Cluster::new().common("cluster-databases 16");
    let [new, replica, witness] = cluster.add_durable_shard();
    let old = add_old(&mut cluster);
    let output = refused(&cluster, [old, witness], &["--yes"]);
    assert!(output.contains("is a witness"), "{output}");
    let named = [replica, new, replica];
    move_to_and_fro(&mut cluster, old, [new, replica], named);
}

/// `holdfast migrate` must refuse a target that is one of several shards, because the other shards
/// would own some of the keys.
#[test]
fn clients_do_not_move_to_one_shard_of_several() {
    let (mut cluster, shards, _) = Cluster::durable_shards(2);
    let old = add_old(&mut cluster);
    let output = refused(&cluster, [old, shards[0][0]], &["--yes"]);
    assert!(
        output.contains("no durable shard has all slots"),
        "{output}"
    );
}

/// `holdfast migrate --back` must work after a failover in the durable server, although the old
/// server is not notified of failovers.
#[test]
fn the_old_server_follows_the_next_primary_of_a_durable_one() {
    let mut cluster = Cluster::new();
    let old = cluster.add_node(&["cluster-enabled no"]);
    cluster.start(old);
    cluster.client(old).ok("SET before 1");
    let [a, b, _] = cluster.add_durable_server();
    let lost = cluster.primary();
    let new = if lost == a { b } else { a };
    migrated(&cluster, [old, lost], &["--yes"]);
    cluster.kill(lost);
    cluster.wait("the other node to lead", |cluster| {
        let reply = cluster.client(new).try_run("FLUSHALL");
        reply.is_ok_and(|reply| reply.is_ok())
    });
    // The new server is now empty, so `--back` must be refused: the old server may hold the last
    // copy of the data.
    let output = refused(&cluster, [old, new], &["--back", "--yes"]);
    assert!(output.contains("would lose its 1"), "{output}");
    cluster.client(new).ok("SET after 2");
    let output = migrated(&cluster, [old, new], &["--back", "--yes"]);
    assert!(output.contains("not the primary"), "{output}");
    assert_eq!(roles(&cluster, [old, new]), ["master", "slave"]);
    assert_eq!(cluster.client(old).ask("GET after"), "2");
}

/// `holdfast migrate` must refuse to run while another run is in progress. One run would end the
/// write pause that the other relies on, and writes would be lost.
#[test]
fn concurrent_switchovers_are_refused() {
    let (cluster, both) = two(&[]);
    let mut other = cluster.client(both[0]);
    other.ok("CLIENT SETNAME holdfast-migrate-1");
    let output = refused(&cluster, both, &["--yes"]);
    for part in ["another 'holdfast migrate'", "CLIENT KILL ADDR"] {
        assert!(output.contains(part), "{output}");
    }
    assert_eq!(roles(&cluster, both), ["master", "slave"]);
    drop(other);
    migrated(&cluster, both, &["--yes"]);
    assert_eq!(roles(&cluster, both), ["slave", "master"]);
}

/// Starts two Holdfast servers. Only the first has data.
fn two(config: &[&str]) -> (Cluster, [NodeRef; 2]) {
    let mut cluster = Cluster::new();
    let config = [&ALONE[..], config].concat();
    let nodes = [(); 2].map(|()| cluster.add_node(&config));
    cluster.start_all();
    cluster.client(nodes[0]).ok("SET a 1");
    (cluster, nodes)
}

/// Manually makes the second server a replica of the first.
fn copy(cluster: &mut Cluster, [old, new]: [NodeRef; 2]) {
    let port = cluster.port(old);
    cluster
        .client(new)
        .ok(&format!("REPLICAOF 127.0.0.1 {port}"));
    cluster.wait("the link to be up", |c| {
        let status = c.client(new).info("replication", "master_link_status");
        status.as_deref() == Some("up")
    });
}

/// Waits until the second server has caught up with the first.
fn wait_caught_up(cluster: &mut Cluster, [old, new]: [NodeRef; 2]) {
    cluster.wait("the copy to be level", |c| {
        let end = c.client(old).info("replication", "master_repl_offset");
        end == c.client(new).info("replication", "slave_repl_offset")
    });
}

#[test]
fn interrupted_switchover_resumes() {
    let (mut cluster, both) = two(&["enable-debug-command no"]);
    let [old, new] = both;
    copy(&mut cluster, both);
    // Simulate an interruption between the last two steps, with no client writes since.
    cluster.client(new).ok("REPLICAOF NO ONE");
    migrated(&cluster, both, &["--yes"]);
    assert_eq!(roles(&cluster, both), ["slave", "master"]);
    let output = migrated(&cluster, both, &["--back", "--yes"]);
    assert!(output.contains("Equal: the number of keys"), "{output}");

    // The same interruption, but clients have continued to write to the old server.
    cluster.client(new).ok("REPLICAOF NO ONE");
    cluster.client(old).ok("SET a 2");
    migrated(&cluster, both, &["--yes"]);
    assert_eq!(roles(&cluster, both), ["slave", "master"]);
    assert_eq!(cluster.client(new).ask("GET a"), "2");
}

/// Checks that the migration is refused if the new server was promoted by hand and modified. That
/// state looks like an interrupted switchover, but completing it would replicate the deletions to
/// the old server.
#[test]
fn a_copy_that_was_tried_out_does_not_replace_the_old_data() {
    let (mut cluster, both) = two(&[NO_PINGS]);
    let [old, new] = both;
    copy(&mut cluster, both);
    cluster.client(old).ok("SET a 2");
    wait_caught_up(&mut cluster, both);
    cluster.client(new).ok("REPLICAOF NO ONE");
    cluster.client(new).ok("SET tried 1");
    cluster.client(new).ok("FLUSHALL");
    for options in [&["--yes"][..], &["--replace", "--yes"]] {
        let output = refused(&cluster, both, options);
        assert!(output.contains("it gets a new copy"), "{output}");
    }
    let mut child = asked(&cluster, both, &[], Stdio::piped());
    let input = child.stdin.as_mut().expect("its input");
    input.write_all(b"n\n").expect("it waits for that");
    let output = child.wait_with_output().expect("its end");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(roles(&cluster, both), ["master", "master"]);
    assert_eq!(cluster.client(old).ask("GET a"), "2");

    // Resync, as the error suggests.
    copy(&mut cluster, both);
    migrated(&cluster, both, &["--yes"]);
    assert_eq!(cluster.client(new).ask("GET a"), "2");
}

/// `holdfast migrate` must refuse to complete a switchover to a copy whose data differs, because an
/// operator may promote the replica manually after the tool has refused to.
#[test]
fn a_copy_that_differs_is_not_taken_for_a_switch() {
    let (mut cluster, both) = two(&[NO_PINGS]);
    let [old, new] = both;
    copy(&mut cluster, both);
    cluster.client(old).ok("SET a 2");
    wait_caught_up(&mut cluster, both);
    let mut client = cluster.client(new);
    client.ok("CONFIG SET replica-read-only no");
    client.ok("SET a 3");
    client.ok("REPLICAOF NO ONE");
    let output = refused(&cluster, both, &["--yes"]);
    assert!(output.contains("the copies differ"), "{output}");
    assert_eq!(roles(&cluster, both), ["master", "master"]);
    assert_eq!(cluster.client(old).ask("GET a"), "2");
}

#[test]
fn replace_repairs_a_copy_that_differs() {
    for is_promoted in [false, true] {
        let (mut cluster, both @ [old, new]) = two(&["enable-debug-command no", NO_PINGS]);
        cluster.client(old).run("ZADD z 1 m");
        copy(&mut cluster, both);
        wait_caught_up(&mut cluster, both);
        let mut client = cluster.client(new);
        client.ok("CONFIG SET replica-read-only no");
        client.run("ZADD z 2 m");
        if is_promoted {
            client.ok("REPLICAOF NO ONE");
        }
        let output = refused(&cluster, both, &["--yes"]);
        assert!(output.contains("--replace to discard"), "{output}");
        migrated(&cluster, both, &["--replace", "--yes"]);
        assert_eq!(cluster.client(new).ask("ZSCORE z m"), "1");
    }
}

/// `holdfast migrate` must refuse to switch to a copy that has rejected replicated commands,
/// because the lost data is unlikely to be among the sampled keys.
#[test]
fn clients_do_not_move_to_a_copy_that_has_refused_commands() {
    let (mut cluster, both) = two(&["enable-debug-command no"]);
    let [old, new] = both;
    copy(&mut cluster, both);
    let mut client = cluster.client(new);
    client.ok("CONFIG SET replica-read-only no");
    client.ok("SET list 1");
    cluster.client(old).run("RPUSH list 1");
    cluster.wait("the copy to refuse that", |c| {
        let count = c.client(new).info("stats", "unexpected_error_replies");
        count.as_deref() == Some("1")
    });
    client.run("DEL list");
    client.run("RPUSH list 1");
    let output = refused(&cluster, both, &["--yes"]);
    assert!(output.contains("has refused 1 command of"), "{output}");
    assert_eq!(roles(&cluster, both), ["master", "slave"]);
    client.ok("CONFIG RESETSTAT");
    refused(&cluster, both, &["--yes", "--no-compare"]);
    assert_eq!(roles(&cluster, both), ["master", "slave"]);
    client.ok("REPLICAOF NO-ONE FORCE");
    let output = migrated(&cluster, both, &["--replace", "--yes"]);
    assert!(output.contains("Equal: the number of keys"), "{output}");
}

/// Each server may accept another line, which the other server then needs for replication.
#[test]
fn all_passwords_of_a_file_are_tried() {
    let (cluster, both) = two(&[]);
    for (node, password) in both.into_iter().zip(["second", "third"]) {
        cluster
            .client(node)
            .ok(&format!("CONFIG SET requirepass {password}"));
    }
    let file = cluster.dir().join("passwords");
    fs::write(&file, "first\nsecond\nthird\n").unwrap();
    migrated(
        &cluster,
        both,
        &["--yes", "--password-file", file.to_str().unwrap()],
    );
}

#[test]
fn nothing_is_deleted_unasked() {
    let (cluster, both) = two(&[]);
    let [old, new] = both;
    cluster.client(old).ok("ACL SETUSER ann on");
    cluster
        .client(old)
        .ok("CONFIG SET maxmemory-policy allkeys-lru");
    cluster.client(new).ok("SET mine 1");
    let output = refused(&cluster, both, &["--yes"]);
    assert!(output.contains("has 1 key of its own"), "{output}");
    let output = refused(&cluster, both, &["--finish", "--yes"]);
    assert!(output.contains("nothing to finish"), "{output}");
    assert!(!output.contains("--replace"), "{output}");
    let output = refused(&cluster, both, &["--back", "--replace", "--yes"]);
    assert!(output.contains("nothing to go back from"), "{output}");
    assert_eq!(cluster.client(old).ask("GET a"), "1");
    let output = migrated(&cluster, both, &["--dry-run", "--replace"]);
    for part in ["ann", "maxmemory-policy allkeys-lru", "lose its 1 key and"] {
        assert!(output.contains(part), "{output}");
    }
    let output = refused(&cluster, both, &["--replace"]);
    assert!(output.contains("no input for"), "{output}");
    assert_eq!(cluster.client(new).ask("GET mine"), "1");
    assert_eq!(roles(&cluster, both), ["master", "master"]);
    migrated(&cluster, both, &["--replace", "--yes"]);
    assert_eq!(cluster.client(new).ask("EXISTS mine a"), "1");
}

/// Confirming a prompt must change nothing if another run has switched the clients while the prompt
/// was waiting.
#[test]
fn stale_confirmation_changes_nothing() {
    let (cluster, both) = two(&[]);
    let [_, new] = both;
    cluster.client(new).ok("SET mine 1");
    let replaces = asked(&cluster, both, &["--replace"], Stdio::piped());
    migrated(&cluster, both, &["--replace", "--yes"]);

    let finishes = asked(&cluster, both, &["--finish"], Stdio::piped());
    migrated(&cluster, both, &["--back", "--yes"]);
    let errors = refused_late(finishes);
    assert!(errors.contains("nothing to finish"), "{errors}");
    assert_eq!(roles(&cluster, both), ["master", "slave"]);

    migrated(&cluster, both, &["--yes"]);
    migrated(&cluster, both, &["--finish", "--yes"]);
    cluster.client(new).ok("SET a 2");
    let errors = refused_late(replaces);
    assert!(errors.contains("final"), "{errors}");
    assert_eq!(cluster.client(new).ask("GET a"), "2");
}

/// `holdfast migrate` must discard input typed before a prompt, because a user may press a key
/// while the data is being copied.
#[test]
fn input_before_a_prompt_is_discarded() {
    let (cluster, both) = two(&[]);
    let way = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let keyboard = openpt(way).expect("a terminal");
    unlockpt(&keyboard).expect("its other side is free");
    let input = ioctl_tiocgptpeer(&keyboard, way).expect("its other side");
    let mut keyboard = fs::File::from(keyboard);
    keyboard.write_all(b"yes\n").expect("typed early");
    let child = asked(&cluster, both, &[], input.into());
    keyboard.write_all(b"no\n").expect("typed in time");
    let output = child.wait_with_output().expect("its end");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(roles(&cluster, both), ["master", "slave"]);
}

/// `--finish` must not detach an old server that clients still use unless told to ignore them,
/// because writes to that server are lost once it is detached.
#[test]
fn a_server_that_clients_use_is_not_detached_unasked() {
    let (cluster, both) = two(&[]);
    let [old, _] = both;
    migrated(&cluster, both, &["--yes"]);
    let mut idle = cluster.client(old);
    idle.ok("CLIENT SETNAME forgotten");
    let output = migrated(&cluster, both, &["--finish", "--dry-run"]);
    for part in ["(forgotten): client|setname", "would be detached"] {
        assert!(output.contains(part), "{output}");
    }
    assert_eq!(roles(&cluster, both), ["slave", "master"]);
    // A client that reconnects for every command.
    let is_over = Arc::new(AtomicBool::new(false));
    let (port, ends) = (cluster.port(old), Arc::clone(&is_over));
    let writer = std::thread::spawn(move || {
        while !ends.load(Ordering::Relaxed) {
            let client = Client::connect(port);
            drop(client.and_then(|mut client| client.try_run("SET a 2")));
            sleep(Duration::from_millis(20));
        }
    });
    let output = refused(&cluster, both, &["--finish", "--yes"]);
    for part in ["(forgotten): client|setname", "--ignore-clients"] {
        assert!(output.contains(part), "{output}");
    }
    assert_eq!(roles(&cluster, both), ["slave", "master"]);
    assert!(idle.try_run("PING").is_err(), "it was disconnected");
    is_over.store(true, Ordering::Relaxed);
    writer.join().expect("no panic");

    let mut monitor = cluster.client(old);
    monitor.ok("CLIENT SETNAME monitor");
    migrated(&cluster, both, &["--finish", "--ignore-clients", "--yes"]);
    assert_eq!(roles(&cluster, both), ["master", "master"]);
    assert_eq!(monitor.ask("PING"), "PONG");
}

#[test]
fn each_server_has_its_own_password() {
    let (cluster, both) = two(&[]);
    let [mut old, mut new] = both.map(|node| cluster.client(node));
    old.ok("CONFIG SET requirepass one");
    new.ok("CONFIG SET requirepass two");
    let output = refused(&cluster, both, &["--yes"]);
    assert!(output.contains("wants a password"), "{output}");
    let passwords = ["--from-password", "one", "--to-password", "two", "--yes"];
    migrated(&cluster, both, &passwords);
    // `primaryauth` is reset to the server's own password, which its next primary probably shares.
    let shown = new.run("CONFIG GET primaryauth");
    assert_eq!(words(&shown), "primaryauth two");
    let role = |client: &mut Client| client.info("replication", "role");
    assert_eq!(role(&mut old).as_deref(), Some("slave"));
    assert_eq!(role(&mut new).as_deref(), Some("master"));
    let link = old.info("replication", "master_link_status");
    assert_eq!(link.as_deref(), Some("up"));
}

#[test]
fn users_and_settings_move_once_all_obstacles_are_gone() {
    let (cluster, both) = two(&[]);
    let [mut old, mut new] = both.map(|node| cluster.client(node));
    old.ok("ACL SETUSER worker on >secret ~job* +set");
    old.ok("ACL SETUSER ann on >one");
    old.ok("CONFIG SET notify-keyspace-events Ex requirepass admin");
    new.ok("ACL SETUSER ann on >two");
    new.ok("SET mine 1");
    let options = ["--from-password", "admin", "--yes"];
    let output = refused(&cluster, both, &options);
    for part in ["2 obstacles", "1 key of its own", "the user 'ann'"] {
        assert!(output.contains(part), "{output}");
    }
    assert_eq!(words(&new.run("ACL USERS")), "ann default");

    new.run("ACL DELUSER ann");
    new.ok("FLUSHALL");
    migrated(&cluster, both, &options);
    let events = words(&new.run("CONFIG GET notify-keyspace-events"));
    assert_eq!(events, "notify-keyspace-events xE");
    let mut client = cluster.client(both[1]);
    client.ok("AUTH admin");
    client.ok("AUTH worker secret");
    client.ok("SET job 1");

    // The same options still work, although the new server now needs the password.
    new.ok("ACL SETUSER late on >secret");
    migrated(&cluster, both, &[&options[..], &["--back"]].concat());
    cluster.client(both[0]).ok("AUTH late secret");
}

/// `holdfast migrate` must refuse to switch while Sentinels watch either server. Sentinels treat a
/// primary that has become a replica as failed, and promote another server.
#[test]
fn clients_do_not_move_while_sentinels_watch() {
    let (cluster, both) = two(&[]);
    // Without `PUBSUB` permission, the tool cannot detect Sentinels.
    let user = "ACL SETUSER ann on >secret ~* &* +@all -pubsub";
    cluster.client(both[0]).ok(user);
    let options = ["--from-user", "ann", "--from-password", "secret", "--yes"];
    let output = refused(&cluster, both, &options);
    assert!(output.contains("whether Sentinels watch"), "{output}");

    for watched in both {
        let mut sentinel = cluster.client(watched);
        sentinel.run("SUBSCRIBE __sentinel__:hello");
        if watched == both[0] {
            let output = migrated(&cluster, both, &["--dry-run"]);
            assert!(output.contains("SENTINEL REMOVE"), "{output}");
        }
        let output = refused(&cluster, both, &["--yes"]);
        assert!(output.contains("SENTINEL REMOVE"), "{output}");
        sentinel.run("UNSUBSCRIBE __sentinel__:hello");
    }
    // The data was replicated despite the refusal.
    assert_eq!(roles(&cluster, both), ["master", "slave"]);
    migrated(&cluster, both, &["--yes"]);
    assert_eq!(roles(&cluster, both), ["slave", "master"]);

    // By now the Sentinels monitor the new server and have discovered the old one as its replica.
    let mut sentinel = cluster.client(both[0]);
    sentinel.run("SUBSCRIBE __sentinel__:hello");
    let output = refused(&cluster, both, &["--finish", "--yes"]);
    assert!(output.contains("Stop 127.0.0.1:"), "{output}");
}

/// A failed switchover must keep a write pause that already existed, because the operator who
/// started it may rely on it for a manual switchover.
#[test]
fn failed_switchover_keeps_an_existing_pause() {
    let (cluster, both) = two(&[]);
    let [old, new] = both;
    let user = "ACL SETUSER ann on >secret ~* &* +@all";
    cluster.client(new).ok(user);
    // Detecting the pause does not require write permission.
    let reader = "ACL SETUSER ben on >secret ~* &* +@all -@write";
    cluster.client(old).ok(reader);
    let users = ["--from-user", "ben", "--to-user", "ann"];
    let passwords = ["--from-password", "secret", "--to-password", "secret"];
    let options = [&users[..], &passwords, &["--yes"]].concat();
    let output = refused(&cluster, both, &options[..8]);
    assert!(output.contains("no input for"), "{output}");
    cluster.client(new).ok("ACL SETUSER ann -replicaof");
    let mut client = cluster.client(old);
    for paused in ["none", "write"] {
        if paused == "write" {
            client.ok("CLIENT PAUSE 600000 WRITE");
        }
        let output = refused(&cluster, both, &options);
        assert!(output.contains("refuses to take writes"), "{output}");
        let now = client.info("clients", "paused_actions");
        assert_eq!(now.as_deref(), Some(paused));
    }
}

/// `holdfast migrate` must lift a pause left behind by a run that was killed during the switchover,
/// because the pause stops the replica from applying its primary's stream.
#[test]
fn a_pause_that_an_earlier_run_has_left_is_ended() {
    let (cluster, both) = two(&[]);
    let [old, new] = both;
    migrated(&cluster, both, &["--yes"]);
    let paused = |node| cluster.client(node).info("clients", "paused_actions");
    cluster.client(old).ok("CLIENT PAUSE 20000 WRITE");
    migrated(&cluster, both, &["--yes"]);
    assert_eq!(paused(old).as_deref(), Some("none"));

    cluster.client(old).ok("CLIENT PAUSE 20000 WRITE");
    cluster.client(new).ok("SET a 2");
    migrated(&cluster, both, &["--back", "--yes"]);
    assert_eq!(cluster.client(old).ask("GET a"), "2");

    // A pause that the tool did not start is left alone.
    cluster.client(new).ok("CLIENT PAUSE 600000 WRITE");
    migrated(&cluster, both, &["--back", "--yes"]);
    assert_eq!(paused(new).as_deref(), Some("write"));
}

/// `holdfast migrate` must require `appendonly` on the new server if the old one has it. Otherwise
/// the new server would restart from a crash with stale data, and the old server would replicate
/// that.
#[test]
fn target_needs_appendonly_if_the_source_has_it() {
    let (mut cluster, both) = two(&[]);
    let [old, new] = both;
    cluster.client(old).ok("CONFIG SET appendonly yes");
    for option in ["--dry-run", "--yes"] {
        let output = refused(&cluster, both, &[option]);
        assert!(output.contains("--appendonly yes"), "{output}");
    }
    assert_eq!(roles(&cluster, both), ["master", "master"]);

    cluster.stop(new);
    cluster.configure(new, "appendonly yes");
    cluster.start(new);
    let output = migrated(&cluster, both, &["--yes"]);
    assert!(!output.contains("REPLICAOF NO ONE"), "{output}");
    cluster.kill(new);
    cluster.start(new);
    assert_eq!(cluster.client(new).ask("GET a"), "1");
}

#[test]
fn no_appendonly_option_prints_a_crash_warning() {
    let (cluster, both) = two(&[]);
    cluster.client(both[0]).ok("CONFIG SET appendonly yes");
    let output = migrated(&cluster, both, &["--no-appendonly", "--yes"]);
    assert!(output.contains("REPLICAOF NO ONE"), "{output}");
}

fn config_file(cluster: &Cluster, node: NodeRef) -> String {
    let file = format!("node-{}.conf", cluster.port(node));
    fs::read_to_string(cluster.dir().join(file)).expect("a configuration file")
}

fn names_primary(config: &str) -> bool {
    config.lines().any(|line| line.starts_with("replicaof "))
}

/// `holdfast migrate` must remove `replicaof`, which Sentinel writes, from the promoted server's
/// configuration file. Otherwise the server would become a replica again on restart.
#[test]
fn promoted_server_stays_primary_after_a_restart() {
    // A primary without a password would reject this `primaryauth`.
    let (cluster, both) = two(&["primaryauth secret"]);
    let [old, new] = both;
    let will_follow = |node| names_primary(&config_file(&cluster, node));
    migrated(&cluster, both, &["--yes"]);
    for (replica, options) in [(old, &["--back", "--yes"][..]), (new, &["--yes"][..])] {
        cluster.client(replica).ok("CONFIG REWRITE");
        assert!(will_follow(replica));
        migrated(&cluster, both, options);
        assert!(!will_follow(replica));
    }
}

/// The old server must not accept writes after a restart. If the new one could come back with stale
/// data, the old one must not copy that either, and the user is warned instead.
#[test]
fn old_server_stays_a_replica_after_a_restart() {
    let (mut cluster, both @ [old, _]) = two(&["appendonly yes"]);
    migrated(&cluster, both, &["--yes"]);
    cluster.kill(old);
    // The harness writes its own configuration file for each start.
    let saved = config_file(&cluster, old);
    let command = cluster.command(old);
    fs::write(command.get_args().next().expect("a file"), saved).expect("written");
    cluster.spawn_by(old, command);
    cluster.wait_answers(old);
    assert_eq!(roles(&cluster, both), ["slave", "master"]);
    let output = migrated(&cluster, both, &["--finish", "--yes"]);
    assert!(output.contains("a restart may undo that"), "{output}");
    assert!(!names_primary(&config_file(&cluster, old)));
    assert!(config_file(&cluster, old).contains("min-replicas-to-write 1000000"));

    let (cluster, both @ [old, _]) = two(&["appendonly no"]);
    let output = migrated(&cluster, both, &["--yes"]);
    assert!(
        output.contains("it accepts writes that never reach"),
        "{output}"
    );
    assert!(!names_primary(&config_file(&cluster, old)));
}

/// `holdfast migrate` must not rewrite a configuration file that has no `replicaof`. Several
/// servers may share the file, and a rewrite would pin them all to the same directory.
#[test]
fn a_configuration_file_without_a_primary_is_left_alone() {
    let (cluster, both) = two(&[]);
    let [_, new] = both;
    let before = config_file(&cluster, new);
    cluster.client(new).ok("CONFIG SET timeout 1000");
    migrated(&cluster, both, &["--yes"]);
    assert_eq!(config_file(&cluster, new), before);
}

/// `holdfast migrate` must warn if the promoted server has `--replicaof` on its command line, which
/// the tool cannot change.
#[test]
fn warns_about_replicaof_on_the_command_line() {
    let (mut cluster, both) = two(&[]);
    let [old, new] = both;
    cluster.stop(new);
    let mut command = cluster.command(new);
    let primary = format!("127.0.0.1 {}", cluster.port(old));
    command.args(["--replicaof", &primary]);
    cluster.spawn_by(new, command);
    cluster.wait_answers(new);
    // Put `replicaof` in the file too. It must be removed, since users would overlook it after
    // fixing the command line.
    cluster.client(new).ok("CONFIG REWRITE");
    assert!(names_primary(&config_file(&cluster, new)));
    let output = migrated(&cluster, both, &["--yes"]);
    assert!(output.contains("on its command line"), "{output}");
    assert!(!names_primary(&config_file(&cluster, new)));
    assert_eq!(roles(&cluster, both), ["slave", "master"]);
}

/// The scan reads the value while clients write. Another read would lengthen the write pause.
#[test]
fn a_large_value_is_read_only_once() {
    let (cluster, both @ [old, _]) = two(&["cluster-enabled no", "enable-debug-command no"]);
    let mut client = cluster.client(old);
    client.run("DEL a");
    client.run("SETRANGE large 200000 x");
    let output = migrated(&cluster, both, &["--yes"]);
    assert!(output.contains("and their values"), "{output}");
    let reads = client.info("commandstats", "cmdstat_getrange");
    assert!(
        reads.as_ref().is_some_and(|it| it.starts_with("calls=1,")),
        "{reads:?}"
    );
}

#[test]
fn clients_are_not_moved_to_a_server_that_finish_has_fenced() {
    let (cluster, both @ [_, new]) = two(&[]);
    cluster
        .client(new)
        .ok("CONFIG SET min-replicas-to-write 1000000");
    let output = refused(&cluster, both, &["--yes"]);
    assert!(output.contains("an earlier --finish"), "{output}");
}
