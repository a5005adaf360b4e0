//! Tests for `holdfast backup`. Each archive is checked by restoring it into an empty server.

mod seaweedfs;
mod settings;

use crate::harness::{Client, Cluster, Load, NodeRef, Router};
use crate::tls::certificates::Authority;
use crate::{log_reader, tools};
use rustix::process::{Pid, Signal, kill_process};
use seaweedfs::{BUCKET, SeaweedFs};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};
use tempfile::NamedTempFile;

const TIME_LIMIT: Duration = Duration::from_secs(120);
/// How long `log find` waits for an archiver before it warns that the archive is behind.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
const DEBUG: &str = "enable-debug-command yes";
const PLAIN: [&str; 3] = ["cluster-enabled no", "save \"\"", DEBUG];
/// A key that was generated for these tests, and protects nothing.
const IDENTITY: &str = "AGE-SECRET-KEY-1U58KCAJYJ54U3XSKQNW4SPWY5MEL9XSVAUMQHLDAQF379V3F6S3SX0J9AP";
const RESTORABLE: &str = "can be restored from";

pub struct Archive {
    location: String,
    environment: Vec<(&'static str, String)>,
}

impl Archive {
    pub fn new(cluster: &Cluster, name: &str) -> Archive {
        Archive {
            location: cluster.dir().join(name).display().to_string(),
            environment: Vec::new(),
        }
    }

    /// Returns `holdfast` with the arguments in `line`, followed by the archive's location.
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
        command.env_clear().envs(self.environment.clone());
        command.args(line.split_whitespace()).arg(&self.location);
        command
    }

    #[track_caller]
    pub fn ok(&self, line: &str) -> String {
        let (success, output) = tools::run(&mut self.command(line), TIME_LIMIT);
        assert!(success, "{line}: {output}");
        output
    }

    #[track_caller]
    pub fn fails(&self, line: &str, expected: &str) {
        fails(&mut self.command(line), expected);
    }

    fn spawn(&self, line: &str) -> Archiver {
        let log = NamedTempFile::new().expect("a file");
        let handle = || log.as_file().try_clone().expect("a handle");
        let child = self.command(line).stdout(handle()).stderr(handle()).spawn();
        Archiver {
            child: child.expect("started"),
            log,
        }
    }

    pub fn follow(&self, port: u16, options: &str) -> Archiver {
        self.spawn(&format!(
            "backup --from {port} --follow --interval 200ms {options}"
        ))
    }

    /// Verifies the archive, and returns the first column of its table of backups.
    #[track_caller]
    fn kinds(&self) -> Vec<String> {
        let output = self.ok("backup verify");
        let rows = output.lines().skip(1).map_while(|it| it.split_once(' '));
        rows.map(|(kind, _)| kind.into()).collect()
    }

    /// Restores the latest state into a new server, and passes its port to `check`.
    fn restore<T>(&self, check: impl FnOnce(u16) -> T) -> T {
        let mut cluster = Cluster::new();
        let node = cluster.add_node(&PLAIN);
        cluster.start(node);
        self.ok(&format!("restore --to {}", cluster.port(node)));
        check(cluster.port(node))
    }

    fn files(&self, extension: &str) -> Vec<PathBuf> {
        files(self.location.as_ref(), extension)
    }
}

/// A running `holdfast backup`, which is killed on drop.
pub struct Archiver {
    child: Child,
    log: NamedTempFile,
}

impl Archiver {
    fn output(&self) -> String {
        fs::read_to_string(&self.log).expect("a log")
    }

    #[track_caller]
    fn wait(&mut self, mut is_met: impl FnMut(&mut Archiver) -> bool) {
        let deadline = Instant::now() + TIME_LIMIT;
        let mut has_ended = false;
        while !is_met(self) {
            assert!(!has_ended, "the archiver has exited:\n{}", self.output());
            assert!(Instant::now() < deadline, "timed out:\n{}", self.output());
            std::thread::sleep(Duration::from_millis(20));
            has_ended = self.child.try_wait().expect("waitpid").is_some();
        }
    }

    #[track_caller]
    pub fn wait_for(&mut self, text: &str) {
        self.wait(|it| it.output().contains(text));
    }

    /// Waits until the primary reports that all its entries so far are archived.
    #[track_caller]
    pub fn catch_up(&mut self, mut primary: Client) {
        // `durability_log_committed` is sampled, and can lack a write that was just acknowledged.
        let last = log_reader::info(&mut primary).last.index;
        let index = |text: String| text.split_once("index=")?.1.split(',').next()?.parse().ok();
        self.wait(|_| {
            let archive = primary.info("durability", "durability_archive0");
            archive.and_then(index) >= Some(last)
        });
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("a process");
    }

    #[track_caller]
    fn expect_exit(mut self, code: i32) {
        self.wait(|it| it.child.try_wait().expect("waitpid").is_some());
        let status = self.child.wait().expect("waitpid");
        assert_eq!(status.code(), Some(code), "{}", self.output());
    }

    #[track_caller]
    pub fn stop(self) {
        self.signal(Signal::TERM);
        self.expect_exit(0);
    }
}

impl Drop for Archiver {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        println!("--- archiver:\n{}", self.output());
    }
}

#[track_caller]
fn fails(command: &mut Command, expected: &str) {
    let (success, output) = tools::run(command, TIME_LIMIT);
    assert!(!success && output.contains(expected), "{output}");
}

fn unregister(port: u16) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    command.args(["backup", "unregister", "--from", &port.to_string()]);
    command
}

fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|it| it.path())
    {
        found.extend(files(&path, extension));
        found.extend(
            path.extension()
                .is_some_and(|it| it == extension)
                .then_some(path),
        );
    }
    found.sort();
    found
}

fn flip_a_bit(path: &Path) {
    let mut bytes = fs::read(path).expect("a file");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(path, bytes).expect("written");
}

fn digest(port: u16) -> String {
    Client::connect(port).expect("a server").ask("DEBUG DIGEST")
}

/// Starts a cluster of shards with one node each. The first has all slots.
fn shards<const N: usize>(config: &[&str]) -> (Cluster, [NodeRef; N]) {
    let mut cluster = Cluster::new().common(DEBUG);
    let nodes = [(); N].map(|()| cluster.add_node(config));
    cluster.start_all();
    cluster.add_slots(nodes[0], 0, 16383);
    cluster.meet_all();
    cluster.wait_healthy();
    (cluster, nodes)
}

/// Moves the first 4000 slots.
fn move_slots(cluster: &mut Cluster, from: NodeRef, to: NodeRef) {
    let line = format!(
        "CLUSTER MIGRATESLOTS SLOTSRANGE 0 3999 NODE {}",
        cluster.id(to)
    );
    cluster.wait("the migration to start", |it| {
        it.client(from).run(&line).is_ok()
    });
    cluster.wait("the migration to end", |it| it.primary_of(0) == to);
}

/// Writes a value of 1 MiB that cannot be compressed.
fn write_large(client: &mut Client, key: usize) {
    let mut state = key as u64 + 1;
    let words = std::iter::repeat_with(|| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        state.to_le_bytes()
    });
    let value = words.take(8 << 10).flatten().collect::<Vec<_>>().repeat(16);
    let reply = client.try_call(&[b"SET", key.to_string().as_bytes(), &value]);
    assert!(reply.expect("a reply").is_ok());
}

#[test]
fn follows_a_server_through_failovers_and_its_own_crash() {
    let mut cluster = Cluster::new().common(DEBUG);
    let [first, _, witness] = cluster.plan_durable_server();
    let archive = Archive::new(&cluster, "archive");
    let mut archiver = archive.follow(cluster.port(first), "");
    archiver.wait_for("does not answer");
    cluster.start_all();
    cluster.wait_complete(3);
    archiver.wait_for(RESTORABLE);
    let seed = cluster.port(witness);
    archive.fails(&format!("backup --from {seed}"), "another process");
    archive.fails("backup prune --keep 1s", "pass --keep");

    let load = Load::start(&cluster, "key", 2);
    load.wait_for(50, TIME_LIMIT);
    let old = cluster.primary();
    cluster.kill(old);
    load.wait_for(50, TIME_LIMIT);
    let primary = cluster.primary();
    archiver.catch_up(cluster.client(primary));

    drop(archiver);
    load.wait_for(50, TIME_LIMIT);
    let mut archiver = archive.follow(seed, "--interval 1h");
    archiver.wait_for("resuming after");
    load.wait_for(50, TIME_LIMIT);
    load.finish();
    archiver.stop();
    assert_eq!(archive.kinds(), ["continuous"]);
    assert_eq!(archive.restore(digest), digest(cluster.port(primary)));

    fails(unregister(seed).args(["--name", "typo"]), "no shard has");
    let (success, output) = tools::run(&mut unregister(seed), TIME_LIMIT);
    assert!(success && output.contains("from 1 shard"), "{output}");
}

#[test]
fn follows_a_shard_from_its_addition_to_its_removal() {
    let (mut cluster, [old]) = shards(&["durability quorum"]);
    let archive = Archive::new(&cluster, "archive");
    let mut archiver = archive.follow(cluster.port(old), "");
    archiver.wait_for(RESTORABLE);
    let load = Load::start(&cluster, "key", 2);
    load.wait_for(50, TIME_LIMIT);

    // The archiver discovers the shard only after it has gained slots.
    archiver.signal(Signal::STOP);
    let new = cluster.add_node(&["durability quorum"]);
    cluster.start(new);
    cluster.meet_all();
    move_slots(&mut cluster, old, new);
    load.wait_for(50, TIME_LIMIT);
    archiver.signal(Signal::CONT);
    let report = load.finish();
    archiver.wait(|_| archive.ok("backup list").contains("Z  2\n"));
    for node in [old, new] {
        archiver.catch_up(cluster.client(node));
    }
    archive.restore(|port| report.assert_nothing_lost(&mut Router::new(vec![port])));

    // A shard without slots is still acknowledged, also by a restarted archiver.
    move_slots(&mut cluster, new, old);
    archiver.catch_up(cluster.client(new));
    archiver.stop();
    let (_, output) = tools::run(&mut unregister(cluster.port(old)), TIME_LIMIT);
    assert!(output.contains("from 2 shards"), "{output}");
    let mut archiver = archive.follow(cluster.port(old), "");
    archiver.catch_up(cluster.client(new));
    let forget = format!("CLUSTER FORGET {}", cluster.id(new));
    cluster.kill(new);
    cluster.client(old).ok(&forget);
    archiver.wait_for("removed from the cluster");
    cluster.client(old).ok("SET {b}last 1");
    archiver.stop();
    assert_eq!(archive.kinds(), ["continuous"]);
    assert_eq!(archive.restore(digest), digest(cluster.port(old)));
}

#[test]
fn an_archiver_returns_the_memory_of_a_burst() {
    let (cluster, [node]) = shards(&["durability quorum"]);
    let archive = Archive::new(&cluster, "archive");
    let mut archiver = archive.follow(cluster.port(node), "");
    archiver.wait_for(RESTORABLE);
    let resident_kib = |archiver: &Archiver| -> usize {
        let status = fs::read_to_string(format!("/proc/{}/status", archiver.child.id())).unwrap();
        let mut words = status.split_whitespace().skip_while(|it| *it != "RssAnon:");
        words.nth(1).unwrap().parse().unwrap()
    };
    let idle_kib = resident_kib(&archiver);
    let mut client = cluster.client(node);
    client.ok(&format!("SET key {}", "x".repeat(10 << 20)));
    client.ok("SET key small");
    archiver.catch_up(client);
    archiver.wait(|it| resident_kib(it) < idle_kib + (5 << 10));
}

#[test]
fn follows_a_server_that_becomes_a_cluster() {
    let mut cluster = Cluster::new().common(DEBUG);
    let old = cluster.add_node(&["cluster-enabled no", "durability quorum"]);
    cluster.start(old);
    let port = cluster.port(old);
    let archives = ["running", "stopped"].map(|name| Archive::new(&cluster, name));
    let [mut running, mut stopped] = [0, 1].map(|at| archives[at].follow(port, ""));
    running.wait_for(RESTORABLE);
    stopped.wait_for(RESTORABLE);
    cluster.wait("both registrations", |it| {
        it.client(old)
            .info("durability", "durability_archive1")
            .is_some()
    });
    stopped.stop();
    fails(&mut unregister(port), "several archives");
    for line in ["MSET a 1 c 2", "RENAME c {b}1"] {
        cluster.client(old).ok(line);
    }
    let expected = digest(port);

    cluster.stop(old);
    cluster.configure(old, "cluster-enabled yes");
    cluster.start(old);
    let mut convert = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    let (success, output) = tools::run(
        convert.args(["make-cluster", "--node", &port.to_string()]),
        TIME_LIMIT,
    );
    assert!(success, "{output}");
    let new = cluster.add_node(&["durability quorum"]);
    cluster.start(new);
    cluster.meet_all();
    move_slots(&mut cluster, old, new);
    let archivers = [running, archives[1].follow(port, "")];
    for (archive, mut archiver) in archives.iter().zip(archivers) {
        archiver.wait(|_| archive.ok("backup list").contains("Z  2\n"));
        archiver.stop();
        assert_eq!(archive.kinds(), ["continuous"]);
        assert_eq!(archive.restore(digest), expected);
        let found = archive.ok("log find RENAME");
        let hit = found.split_once("COMMAND\n").expect("a hit").1;
        for (option, point) in ["until", "before"].iter().zip(hit.split_whitespace()) {
            let line = format!("restore --{option} {point} --to {port} --dry-run");
            assert!(archive.ok(&line).contains(": 2 keys"));
        }
    }
}

#[test]
fn one_time_backups_are_complete_while_slots_move() {
    let (mut cluster, [mut from, mut to]) = shards(&["durability quorum"]);
    let backup = format!("backup --from {}", cluster.port(from));
    for key in 0..50 {
        cluster.client(from).ok(&format!("SET {key} value"));
    }
    cluster.client(from).ok("MSET {b}1 1 {b}2 2");
    let expected = digest(cluster.port(from));
    let archive = Archive::new(&cluster, "archive");
    let mut archiver = archive.spawn(&backup);
    archiver.wait(|archiver| {
        move_slots(&mut cluster, from, to);
        (from, to) = (to, from);
        archiver.output().contains("backup complete")
    });
    archiver.expect_exit(0);
    assert_eq!(archive.restore(digest), expected);

    open_slot(&mut cluster, from, to);
    archive.ok(&backup);
    assert_eq!(archive.restore(digest), expected);

    // A backup that cannot reach a shard adds nothing, and deletes nothing.
    cluster.kill(from);
    let backup = format!(
        "backup --from {} --timeout 1 --keep-last 1",
        cluster.port(to)
    );
    archive.fails(&backup, "slots");
    archive.ok("backup prune --keep-last 1 --dry-run");
    assert_eq!(archive.kinds(), ["full", "full"]);
    archive.ok("backup prune --keep-last 1");
    assert_eq!(archive.kinds(), ["full"]);
    assert_eq!(archive.files("rdb").len(), 2);
}

/// Starts to move slot 3300 key by key, and moves `{b}1`.
fn open_slot(cluster: &mut Cluster, from: NodeRef, to: NodeRef) {
    for (node, mark, other) in [(to, "IMPORTING", from), (from, "MIGRATING", to)] {
        let line = format!("CLUSTER SETSLOT 3300 {mark} {}", cluster.id(other));
        cluster.wait(&line, |it| it.client(node).run(&line).is_ok());
    }
    let migrate = format!("MIGRATE 127.0.0.1 {} {{b}}1 0 60000", cluster.port(to));
    cluster.client(from).ok(&migrate);
}

#[test]
fn an_aborted_migration_to_a_shard_that_was_not_archived_is_listed() {
    let (mut cluster, [source, target]) = shards(&["durability quorum"]);
    let (port, mut client) = (cluster.port(source), cluster.client(source));
    let archive = Archive::new(&cluster, "archive");
    let mut archiver = archive.follow(port, "");
    archiver.wait_for(RESTORABLE);
    archiver.stop();
    client.ok("SET {b}1 1");
    open_slot(&mut cluster, source, target);
    let forget = format!("CLUSTER FORGET {}", cluster.id(target));
    cluster.kill(target);
    let mut once = Archive::new(&cluster, "once").spawn(&format!("backup --from {port}"));
    once.wait_for("slot 3300 is migrating");
    drop(once);
    client.ok("CLUSTER SETSLOT 3300 STABLE");
    client.ok(&forget);

    let mut archiver = archive.follow(port, "");
    archiver.wait(|_| archive.ok("backup list").contains("were aborted"));
    let list = archive.ok("backup list");
    let period = list
        .split_once("importing the slots.")
        .expect("a warning")
        .1;
    let from = period.split_whitespace().next().expect("a time");
    archive.fails(
        &format!("restore --to {port} --until {from}"),
        "no shard in the archive",
    );
    archiver.stop();
    assert_eq!(archive.restore(digest), digest(port));
}

#[test]
fn a_backup_that_cannot_advance_shows_in_the_log_the_lag_and_a_restore() {
    let (mut cluster, [a, b]) = shards(&["durability quorum"]);
    move_slots(&mut cluster, a, b);
    let (port, mut client) = (cluster.port(a), cluster.client(a));
    let archive = Archive::new(&cluster, "archive");
    let mut archiver = archive.follow(port, "");
    archiver.wait_for(RESTORABLE);
    client.ok(&format!(
        "CLUSTER SETSLOT 16000 MIGRATING {}",
        cluster.id(b)
    ));
    archiver.wait_for("slot 16000 is migrating");
    client.ok("SET a late");
    archiver.wait(|_| {
        let info = client.info("durability", "durability_archive0").unwrap();
        let lag_ms = info.split(',').find_map(|it| it.strip_prefix("lag_ms="));
        lag_ms.expect(&info).parse::<u64>().unwrap() > 5000
    });
    let restore = format!("restore --dry-run --to {port}");
    archiver.wait(|_| archive.ok(&restore).contains("later writes are omitted"));

    client.ok("CLUSTER SETSLOT 16000 STABLE");
    archiver.wait_for("source: recovered");
    archiver.stop();
    assert_eq!(archive.restore(digest), digest(port));
}

#[test]
fn a_damaged_snapshot_can_be_skipped_and_a_lost_one_is_replaced() {
    let (cluster, [node]) = shards(&["durability quorum"]);
    let (port, mut client) = (cluster.port(node), cluster.client(node));
    let archive = Archive::new(&cluster, "archive");
    let mut archiver = archive.follow(port, "--snapshot-every 500ms");
    archiver.wait(|it| {
        client.run("INCR counter");
        it.output().matches(": stored ").count() >= 3
    });
    archiver.stop();
    let (mut snapshots, expected) = (archive.files("rdb"), digest(port));
    snapshots.sort();
    snapshots[1..].iter().for_each(|it| flip_a_bit(it));
    client.ok("FLUSHALL");
    archive.fails(&format!("restore --to {port}"), "--damaged uses an older");
    archive.ok(&format!("restore --damaged --to {port}"));
    assert_eq!(digest(port), expected);

    snapshots
        .iter()
        .for_each(|it| fs::remove_file(it).expect("removed"));
    archive.fails(&format!("restore --damaged --to {port}"), "is missing");
    let mut archiver = archive.follow(port, "");
    archiver.wait_for(": stored ");
    archiver.stop();
    assert!(!archive.ok("backup list").contains("GAP"));
    assert_eq!(archive.restore(digest), expected);

    // The same without any write since the lost snapshot.
    fs::remove_file(&archive.files("rdb")[0]).expect("removed");
    let mut archiver = archive.follow(port, "");
    archiver.wait_for(": stored ");
    archiver.stop();
    assert_eq!(archive.restore(digest), expected);
}

#[test]
fn the_error_for_a_lost_segment_names_points_that_work() {
    let (cluster, [node]) = shards(&["durability quorum"]);
    let (port, mut client) = (cluster.port(node), cluster.client(node));
    let archive = Archive::new(&cluster, "archive");
    client.ok("SET key 0");
    let mut archiver = archive.follow(port, "");
    archiver.wait_for(RESTORABLE);
    for value in 1..=3 {
        client.ok(&format!("SET key {value}"));
        archiver.catch_up(cluster.client(node));
    }
    archiver.stop();
    let mut segments = archive.files("seg");
    segments.sort();
    let restore = format!("restore --replace --to {port}");
    let advice = |label: &str| {
        let (_, output) = tools::run(&mut archive.command(&restore), TIME_LIMIT);
        let rest = output.split_once(label).expect(&output).1;
        rest.split(' ')
            .next()
            .expect("a word")
            .trim_end_matches(['.', ':'])
            .to_owned()
    };
    fs::remove_file(&segments[2]).expect("removed");
    let until = advice("--until ");
    assert!(
        archive
            .ok(&format!("log find SET --until {until}"))
            .contains("SET key 1")
    );
    archive.ok(&format!("{restore} --until {until}"));
    assert_eq!(client.ask("GET key"), "1");
    archive.ok(&format!("{restore} --before {}", advice("intact up to ")));
    assert_eq!(client.ask("GET key"), "2");
    fs::remove_file(&segments[0]).expect("removed");
    archive.ok(&format!("{restore} --before {}", advice("intact up to ")));
    assert_eq!(client.ask("GET key"), "0");

    let mut archiver = archive.follow(port, "");
    archiver.wait_for(": stored ");
    archiver.stop();
    assert_eq!(archive.restore(digest), digest(port));
}

#[test]
fn a_search_offers_the_state_before_damage_that_hides_a_flush() {
    let (mut cluster, nodes @ [a, b]) = shards(&["durability quorum"]);
    move_slots(&mut cluster, a, b);
    let archive = Archive::new(&cluster, "archive");
    let mut archiver = archive.follow(cluster.port(a), "");
    archiver.wait_for(RESTORABLE);
    let mut router = cluster.router();
    // A restore to a time needs a later record.
    for line in ["SET a earlier", "SET b intact", "SET b intact"] {
        router.run(line);
        archiver.catch_up(cluster.client(b));
    }
    let intact = archive.files("seg");
    router.run("SET b lost");
    router.run("SET a last");
    for node in nodes {
        assert_eq!(cluster.client(node).ask("DBSIZE"), "1");
        cluster.client(node).ok("FLUSHALL");
    }
    archiver.stop();
    let shard = cluster.client(b).ask("CLUSTER MYSHARDID");
    for file in archive.files("seg") {
        if file.to_string_lossy().contains(&shard) && !intact.contains(&file) {
            flip_a_bit(&file);
        }
    }

    let found = archive.ok("log find FLUSHALL --damaged");
    assert!(found.contains("before the damage"), "{found}");
    assert!(found.contains("may hide further flushes"), "{found}");
    for options in found.split("--to HOST:PORT").skip(1) {
        let options = options.split("\n\n").next().unwrap().replace('\\', "");
        archive.ok(&format!("restore --to {} {options}", cluster.port(a)));
    }
    assert_eq!(cluster.client(a).ask("GET a"), "last");
    assert_eq!(cluster.client(b).ask("GET b"), "intact");
}

#[test]
fn a_search_waits_for_the_archiver() {
    let (mut cluster, nodes @ [a, b]) = shards(&["durability quorum"]);
    move_slots(&mut cluster, a, b);
    let archive = Archive::new(&cluster, "archive");
    let mut archiver = archive.follow(cluster.port(a), "--interval 1s");
    archiver.wait_for(RESTORABLE);
    for node in nodes {
        cluster.client(node).ok("FLUSHALL");
    }
    let mut output = String::new();
    cluster.wait("a search that does not time out", |_| {
        let started = Instant::now();
        (_, output) = tools::run(&mut archive.command("log find FLUSHALL"), TIME_LIMIT);
        !output.contains("is behind") || started.elapsed() < SEARCH_TIMEOUT
    });
    assert_eq!(output.matches("--undo-flush").count(), 2, "{output}");
    assert!(!output.contains("Warning"), "{output}");

    archiver.stop();
    let output = archive.ok("log find FLUSHALL");
    assert!(output.contains("archiver has stopped"), "{output}");
    let listed = archive.ok("backup list");
    let (_, name) = listed.split_once("registers as ").expect(&listed);
    let (name, _) = name.split_once('.').expect(&listed);
    let info = cluster.client(a).ask("INFO durability");
    assert!(info.contains(&format!("name={name},")), "{name}: {info}");
}

#[test]
fn a_gap_is_reported_and_expires_with_retention() {
    let (mut cluster, [node]) = shards(&["durability quorum", "raft-log-max-bytes 1mb"]);
    let (port, mut client) = (cluster.port(node), cluster.client(node));
    let archive = Archive::new(&cluster, "archive");
    let mut archiver = archive.follow(port, "");
    archiver.wait_for(RESTORABLE);
    archiver.stop();
    client.ok("SET missed 1");
    let info = client.ask("HOLDFAST LOG INFO");
    let last = info.lines().find_map(|it| it.strip_prefix("last:"));
    let read = format!("HOLDFAST LOG READ {} BYTES 0", last.expect("a position"));
    cluster.wait("the log to be compacted", |_| {
        write_large(&mut client, 0);
        matches!(client.run(&read), holdfast_resp::reply::Reply::Error(_))
    });
    client.run("DEL 0");

    let mut archiver = archive.follow(port, "");
    archiver.wait_for("fell too far behind");
    archiver.wait_for("has a gap from");
    archiver.wait(|_| archive.kinds() == ["continuous", "GAP", "continuous"]);
    archiver.stop();
    archive.fails("log find FLUSHALL", "writes in the gap from");

    let snapshots = archive.files("rdb");
    let mut archiver = archive.follow(port, "--keep 500ms --snapshot-every 500ms");
    archiver.wait(|_| {
        client.run("INCR counter");
        snapshots.iter().all(|it| !it.exists())
    });
    archiver.stop();
    assert_eq!(archive.kinds(), ["continuous"]);
    assert_eq!(archive.restore(digest), digest(port));

    archive.ok(&format!("backup --from {port} --keep-last 1"));
    assert_eq!(archive.files("rdb").len(), 1);
}

#[test]
fn damage_and_other_clusters_are_refused() {
    let (cluster, [node]) = shards(&["durability quorum"]);
    let (port, mut client) = (cluster.port(node), cluster.client(node));
    write_large(&mut client, 0);
    let archive = Archive::new(&cluster, "archive");
    archive.fails("backup verify", "there is no archive");
    archive.ok(&format!("backup --from {port} --history"));
    let [snapshot, segment] = ["rdb", "seg"].map(|it| archive.files(it).pop().expect(it));
    assert!(
        archive
            .ok("backup list --json")
            .contains(snapshot.to_str().unwrap())
    );
    for file in [&snapshot, &segment] {
        flip_a_bit(file);
        archive.fails("backup verify", &format!("{} is damaged", file.display()));
    }
    fs::remove_file(&segment).expect("removed");
    archive.fails(
        "backup verify",
        &format!("{} is missing", segment.display()),
    );

    let (other, [stranger]) = shards(&["durability quorum"]);
    for option in ["", "--follow"] {
        let line = format!("backup --from {} {option}", other.port(stranger));
        archive.fails(&line, "another server or cluster");
    }
}

#[test]
fn a_snapshot_that_is_damaged_on_the_node_is_not_archived() {
    // The scrub would find the damage, and the node would then write an intact snapshot.
    let (mut cluster, [node]) = shards(&["durability quorum", "raft-scrub-rate 0"]);
    let (port, mut client) = (cluster.port(node), cluster.client(node));
    let (backup, mut attempts) = (format!("backup --from {port}"), 0..);
    // A backup after a new log entry also replaces the snapshot, and a new shard logs entries.
    cluster.wait("an attempt during which nothing is logged", |cluster| {
        // The write also makes the next backup ask for a new snapshot.
        write_large(&mut client, 0);
        let last = log_reader::info(&mut client).last;
        Archive::new(cluster, "intact").ok(&backup);
        let snapshots = files(cluster.node_dir(node), "snapshot");
        flip_a_bit(snapshots.last().expect("a snapshot"));
        let name = format!("unfinished-{}", attempts.next().expect("endless"));
        let archive = Archive::new(cluster, &name);
        let mut archiver = archive.spawn(&backup);
        archiver.wait(|it| {
            it.output().contains("snapshot is damaged") || it.output().contains("backup complete")
        });
        drop(archiver);
        let is_idle = log_reader::info(&mut client).last == last;
        if is_idle {
            archive.fails("backup verify", "no complete backup");
        }
        is_idle
    });
}

#[test]
fn servers_without_a_log_are_backed_up_with_sync() {
    const NO_DELAY: &str = "repl-diskless-sync-delay 0";
    let (mut cluster, [from, to]) = shards(&["durability async", NO_DELAY]);
    cluster.client(from).ok("SET {b}1 1");
    cluster.client(from).ok("SET {a}1 1");
    let expected = digest(cluster.port(from));
    let archive = Archive::new(&cluster, "archive");
    let backup = format!("backup --from {}", cluster.port(from));
    archive.fails(&format!("{backup} --follow"), "durability quorum");
    archive.fails(&format!("{backup} --history"), "durability quorum");
    open_slot(&mut cluster, from, to);
    let mut archiver = archive.spawn(&backup);
    archiver.wait_for("slots are moving");
    for node in [to, from] {
        cluster
            .client(node)
            .ok(&format!("CLUSTER SETSLOT 3300 NODE {}", cluster.id(to)));
    }
    archiver.expect_exit(0);
    assert_eq!(archive.kinds(), ["plain"]);
    assert_eq!(archive.restore(digest), expected);

    let Some(program) = tools::valkey("backups of Valkey") else {
        return;
    };
    let valkey = cluster.add_program(program, &[&PLAIN[..], &[NO_DELAY]].concat(), false);
    cluster.start(valkey);
    cluster.client(valkey).ok("DEBUG POPULATE 100");
    let archive = Archive::new(&cluster, "valkey");
    archive.ok(&format!("backup --from {}", cluster.port(valkey)));
    assert_eq!(archive.restore(digest), digest(cluster.port(valkey)));
}

#[test]
fn an_encrypted_archive_is_searched_and_restored_without_its_catalog() {
    let (cluster, [node]) = shards(&["durability quorum"]);
    let (port, mut client) = (cluster.port(node), cluster.client(node));
    let key = cluster.dir().join("key.txt");
    fs::write(&key, IDENTITY).expect("written");
    let mut archive = Archive::new(&cluster, "archive");
    let option = format!("--encryption-key {}", key.display());
    client.ok("SET first confidential");
    let mut archiver = archive.follow(port, &option);
    archiver.wait_for(RESTORABLE);
    client.ok("SET second confidential");
    client.run("DEL first");
    archiver.stop();
    let stored = [archive.files("age"), archive.files("seg")];
    assert!(stored.iter().all(|it| !it.is_empty()) && archive.files("rdb").is_empty());
    for file in stored.concat() {
        assert!(
            fs::read(file)
                .expect("a file")
                .starts_with(b"age-encryption.org/v1")
        );
    }
    archive.fails(&format!("backup --from {port}"), "is encrypted for age1");
    assert!(
        archive
            .ok(&format!("log find {option} DEL"))
            .contains(&option)
    );

    archive.environment = vec![("HOLDFAST_ENCRYPTION_KEY_FILE", String::new())];
    archive.fails(&format!("backup --from {port}"), "KEY_FILE is empty");
    archive.environment = vec![("HOLDFAST_ENCRYPTION_KEY_FILE", key.display().to_string())];
    for file in archive.files("json") {
        fs::remove_file(file).expect("removed");
    }
    assert_eq!(archive.restore(digest), digest(port));
    archive.fails("backup verify", "was rebuilt");
    archive.ok(&format!("backup --from {port}"));
    assert_eq!(archive.kinds(), ["continuous", "full"]);
}

#[test]
fn a_rebuilt_catalog_that_lacks_writes_is_not_restored_silently() {
    let (cluster, [node]) = shards(&["durability quorum"]);
    let archive = Archive::new(&cluster, "archive");
    let mut archiver = archive.follow(cluster.port(node), "");
    archiver.wait_for(RESTORABLE);
    let mut client = cluster.client(node);
    for key in ["a", "b", "c"] {
        client.ok(&format!("SET {key} 1"));
        archiver.catch_up(cluster.client(node));
    }
    drop(archiver);
    let segments = archive.files("seg");
    fs::remove_file(&segments[segments.len() - 2]).expect("removed");
    fs::remove_file(Path::new(&archive.location).join("manifest.json")).expect("removed");
    client.ok("FLUSHALL");
    let restore = format!("restore --to {}", cluster.port(node));
    archive.fails(&restore, "lacks its latest writes");
    assert!(!client.ask("INFO keyspace").contains("keys="));
    archive.fails(&format!("{restore} --damaged"), "follow the damage");
    assert_eq!(client.ask("GET a"), "1");
}

#[test]
fn status_expects_a_backup_on_request() {
    let (mut cluster, [node]) = shards(&["durability quorum"]);
    let (archive, port) = (Archive::new(&cluster, "archive"), cluster.port(node));
    let status = |options: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
        command.args(["status", "--json", &port.to_string()]);
        tools::run(command.args(options), TIME_LIMIT).1
    };
    cluster.wait("a warning", |_| {
        let output = status(&["--expect-backup"]);
        output.contains("archive_missing") && output.starts_with(r#"{"verdict":"at_risk""#)
    });
    assert!(!status(&[]).contains("archive_missing"));
    let mut archiver = archive.follow(port, "");
    archiver.catch_up(cluster.client(node));
    cluster.wait("no warning", |_| {
        !status(&["--expect-backup"]).contains("archive_missing")
    });
}

#[test]
fn a_restore_over_tls_trusts_the_systems_cas_and_finds_the_primarys_tls_port() {
    let authority = Authority::new();
    let mut cluster = Cluster::new();
    let nodes = cluster.plan_durable_server();
    for node in nodes {
        let port = format!("tls-port {}", cluster.tls_port(node));
        for line in [
            authority.directives(),
            vec![port, "tls-auth-clients no".into()],
        ]
        .concat()
        {
            cluster.configure(node, &line);
        }
    }
    cluster.start_all();
    cluster.wait_complete(3);
    let primary = cluster.primary();
    cluster.wait_settled([nodes[0], nodes[1]], nodes[2]);
    cluster.client(primary).ok("SET a 1");
    let mut archive = Archive::new(&cluster, "archive");
    archive.ok(&format!("backup --from {}", cluster.port(primary)));

    let witness = cluster.tls_port(nodes[2]);
    let restore = format!("restore --replace --to rediss://127.0.0.1:{witness}");
    let trusting =
        |ca: &Authority| vec![("SSL_CERT_FILE", ca.path("ca.crt").display().to_string())];
    let stranger = Authority::new();
    archive.environment = trusting(&stranger);
    archive.fails(&restore, "--cacert names a private CA");
    archive.environment = trusting(&authority);
    archive.fails(&format!("{restore} --sni example.org"), "--sni sets");
    let output = archive.ok(&restore);
    assert!(output.contains("Keys restored: 1"), "{output}");
}

#[test]
fn an_archiver_names_a_new_node_that_rejects_its_password() {
    let mut cluster = Cluster::new();
    let nodes = [(); 2].map(|()| cluster.add_node(&["durability quorum"]));
    cluster.start_all();
    cluster.add_slots(nodes[0], 0, 16383);
    let archive = Archive::new(&cluster, "archive");
    let mut archiver = archive.follow(cluster.port(nodes[0]), "");
    archiver.wait_for(RESTORABLE);
    cluster.client(nodes[1]).ok("ACL SETUSER default -holdfast");
    cluster.meet_all();
    archiver.wait_for(&format!("{} rejects the login", cluster.port(nodes[1])));
}

#[test]
fn follows_to_s3_through_an_outage_and_a_takeover() {
    let (mut cluster, [node]) = shards(&["durability quorum"]);
    let Some(mut s3) = SeaweedFs::spawn(&cluster.dir().join("s3")) else {
        return;
    };
    let (port, mut client) = (cluster.port(node), cluster.client(node));
    // The snapshot needs a multipart upload.
    (0..9).for_each(|key| write_large(&mut client, key));
    cluster.wait("the bucket", |_| s3.create_bucket());
    let archive = Archive {
        location: format!("s3://{BUCKET}/a/prefix"),
        environment: s3.environment(),
    };
    let backup = format!("backup --from {port}");
    let follow = || archive.command(&format!("{backup} --follow"));
    fails(
        follow().env_remove("AWS_ACCESS_KEY_ID"),
        "no S3 credentials",
    );
    fails(follow().env("AWS_SECRET_ACCESS_KEY", "wrong"), "is denied");
    let stranger = Authority::new();
    let mut untrusted = follow();
    untrusted.env("AWS_CA_BUNDLE", stranger.path("ca.crt"));
    fails(&mut untrusted, "invalid peer certificate");
    let mut list = archive.command("backup list");
    list.env_remove("AWS_CA_BUNDLE");
    list.env("SSL_CERT_FILE", s3.authority.path("ca.crt"));
    fails(&mut list, "there is no archive");

    let absent = Archive {
        location: "s3://absent".into(),
        environment: s3.environment(),
    };
    absent.fails(&format!("{backup} --follow"), "NoSuchBucket");

    let mut old = archive.follow(port, "");
    old.wait_for(RESTORABLE);
    archive.fails(&backup, "another process");
    s3.kill();
    client.run("INCR counter");
    old.wait_for("cannot access");
    client.run("INCR counter");
    s3.restart();
    old.catch_up(cluster.client(node));

    // A stalled archiver is replaced, and exits when it wakes up.
    old.signal(Signal::STOP);
    client.run("INCR counter");
    let mut new = archive.follow(port, "");
    new.catch_up(cluster.client(node));
    client.run("INCR counter");
    old.signal(Signal::CONT);
    old.wait_for("another process");
    old.expect_exit(1);
    new.stop();
    assert_eq!(archive.kinds(), ["continuous"]);
    assert_eq!(archive.restore(digest), digest(port));

    (0..9).for_each(|key| drop(client.run(&format!("DEL {key}"))));
    assert!(
        archive
            .ok(&format!("{backup} --keep-last 1"))
            .contains("deleted")
    );
    assert_eq!(archive.kinds(), ["full"]);
}
