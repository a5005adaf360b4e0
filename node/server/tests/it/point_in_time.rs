//! `holdfast restore` from an archive, and `holdfast log find`.

use crate::harness::{Cluster, NodeRef};
use crate::migration::wait_settled;
use crate::tools;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

const PLAIN: [&str; 2] = ["cluster-enabled no", "save \"\""];
const LIBRARY: [&[u8]; 3] = [
    b"FUNCTION",
    b"LOAD",
    b"#!lua name=lib\nserver.register_function('f', function() return 5 end)",
];

/// Runs shell commands in the cluster's directory. Returns their success and output.
fn shell(cluster: &Cluster, script: &str) -> (bool, String) {
    let script = format!("holdfast() {{ \"$0\" \"$@\"; }}\n{script}");
    let mut command = Command::new("sh");
    command.args(["-ec", &script, env!("CARGO_BIN_EXE_holdfast")]);
    tools::run(command.current_dir(cluster.dir()), Duration::from_secs(120))
}

#[track_caller]
pub fn succeeds(cluster: &Cluster, script: &str) -> String {
    let (success, output) = shell(cluster, script);
    assert!(success, "{script}\n{output}");
    output
}

#[track_caller]
pub fn fails(cluster: &Cluster, script: &str, part: &str) {
    let (success, output) = shell(cluster, script);
    assert!(!success && output.contains(part), "{script}\n{output}");
}

/// Returns the first commands that `log find` suggests.
pub fn undo_commands(output: &str) -> &str {
    output
        .split("\n\n")
        .find(|it| it.starts_with("    holdfast"))
        .expect(output)
}

/// Returns those commands for a server, and the one that restores their file, if they write one.
fn undo_at(output: &str, port: u16) -> String {
    let second = output
        .split('\'')
        .find(|it| it.starts_with("holdfast restore before-"));
    let second = second.unwrap_or_default();
    format!("{}\n{second}", undo_commands(output)).replace("HOST:PORT", &port.to_string())
}

/// Returns the time and the position of the first write that `log find` lists.
fn first_hit(output: &str) -> [&str; 2] {
    let mut words = output
        .split_once("COMMAND\n")
        .expect(output)
        .1
        .split_whitespace();
    [(); 2].map(|()| words.next().expect(output))
}

/// Gives the next write a later commit time than the previous one, on any shard.
fn next_millisecond() {
    std::thread::sleep(Duration::from_millis(2));
}

/// Waits until `target` owns the slot, and both sides have finished the migration.
#[track_caller]
fn wait_moved(cluster: &mut Cluster, slot: u16, target: NodeRef) {
    cluster.wait("the migration", |it| it.primary_of(slot) == target);
    wait_settled(cluster, slot);
}

fn digest(cluster: &Cluster, node: NodeRef) -> String {
    cluster.client(node).ask("DEBUG DIGEST")
}

fn files_in(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) => entries
            .flat_map(|it| files_in(&it.expect("an entry").path()))
            .collect(),
        Err(_) => vec![path.to_owned()],
    }
}

#[test]
fn the_printed_commands_undo_a_flush_of_three_shards_without_an_archive() {
    let mut cluster = Cluster::new();
    let nodes = [(); 3].map(|()| cluster.add_node(&["durability quorum"]));
    cluster.start_all();
    for (node, (first, last)) in nodes
        .into_iter()
        .zip([(0, 4999), (5000, 9999), (10000, 16383)])
    {
        cluster.add_slots(node, first, last);
    }
    cluster.meet_all();
    cluster.wait_healthy();
    let mut router = cluster.router();
    for n in 0..60 {
        router.run(&format!("RPUSH list:{} {n}", n % 30));
    }
    let target = cluster.id(nodes[1]);
    cluster.client(nodes[0]).ok(&format!(
        "CLUSTER MIGRATESLOTS SLOTSRANGE 0 2999 NODE {target}"
    ));
    wait_moved(&mut cluster, 0, nodes[1]);

    // Each shard accepts a write after the previous shard was flushed.
    let mut digests = Vec::new();
    for (node, key) in nodes.into_iter().zip(["b", "c", "a"]) {
        let mut client = cluster.client(node);
        client.ok(&format!("SET {key} last"));
        digests.push(digest(&cluster, node));
        client.ok("FLUSHALL");
        next_millisecond();
    }
    router.run("SET newer 1");

    let port = cluster.port(nodes[2]);
    let found = succeeds(
        &cluster,
        &format!("holdfast log find flushall --from {port}"),
    );
    assert!(
        found.contains("To undo the 3 flushes on 3 shards"),
        "{found}"
    );
    let output = succeeds(&cluster, undo_commands(&found));
    assert!(output.contains("Keys restored: 33 "), "{output}");
    assert!(!output.contains("other shards were flushed"), "{output}");
    assert_eq!(router.run("GETDEL newer").as_bytes(), Some(&b"1"[..]));
    assert_eq!(nodes.map(|node| digest(&cluster, node)), digests[..]);

    let export = undo_commands(&found).replace("--undo-flush", "--before");
    let (_, positions) = export.split_once('\\').expect(&export);
    let output = succeeds(
        &cluster,
        &format!("holdfast restore undo-* --output all.rdb \\{positions}"),
    );
    assert!(
        output.contains("all.rdb: 33") && output.contains("include later writes"),
        "{output}"
    );

    let [_, position] = first_hit(&found);
    let partial = format!("holdfast restore undo-* --output one.rdb --undo-flush {position}");
    let output = succeeds(&cluster, &partial);
    let (_, others) = (output.split_once("other shards were flushed")).expect(&output);
    assert_eq!(others.matches("    --undo-flush ").count(), 2, "{output}");

    // With one position, the other shards are cut at its time. The target has another layout.
    let plain = cluster.add_node(&PLAIN);
    cluster.start(plain);
    let (to, [_, position]) = (cluster.port(plain), first_hit(&found));
    let found = succeeds(&cluster, "holdfast log find RPUSH undo-* --match list:0");
    let [_, first_write] = first_hit(&found);
    succeeds(
        &cluster,
        &format!("holdfast restore undo-* --to {to} --before {position}"),
    );
    assert_eq!(cluster.client(plain).ask("GET b"), "last");
    let again = format!("holdfast restore undo-* --to {to} --before {position} --match");
    for (pattern, part) in [("b", "'b' in database 0"), ("list:*", "and 25 more")] {
        let output = succeeds(&cluster, &format!("{again} '{pattern}'"));
        assert!(output.contains(part), "{output}");
    }
    let (entry, _) = position.rsplit_once(':').expect(position);
    let doubtful = format!("holdfast restore undo-* --to {to} --before {entry} --user nobody");
    let output = succeeds(&cluster, &format!("(cd undo-*; : >other.rdb); {doubtful}"));
    for part in ["other.rdb", "no fourth field", "not logging in as 'nobody'"] {
        assert!(output.contains(part), "{output}");
    }
    let early = format!("holdfast restore undo-* --to {to} --before {first_write} --match list:0");
    fails(&cluster, &early, "no key matches");
}

/// Starts a shard with the keys `b` and `c`, and one with `a`.
fn two_shards() -> (Cluster, [NodeRef; 2]) {
    let mut cluster = Cluster::new();
    let nodes = [(); 2].map(|()| cluster.add_node(&["durability quorum"]));
    cluster.start_all();
    cluster.add_slots(nodes[0], 0, 9999);
    cluster.add_slots(nodes[1], 10000, 16383);
    cluster.meet_all();
    cluster.wait_healthy();
    (cluster, nodes)
}

#[test]
fn one_restore_undoes_repeated_flushes_around_a_migration() {
    let (mut cluster, nodes) = two_shards();
    let [mut first, mut second] = nodes.map(|it| cluster.client(it));
    first.ok("FT.CREATE index SCHEMA name TAG");
    for line in [
        "MSET b old {b}1 1",
        "SET c 1",
        "FLUSHALL",
        "MSET b new {b}2 2",
    ] {
        first.ok(line);
    }
    let target = cluster.id(nodes[1]);
    first.ok(&format!(
        "CLUSTER MIGRATESLOTS SLOTSRANGE 3300 3300 NODE {target}"
    ));
    wait_moved(&mut cluster, 3300, nodes[1]);
    cluster.router().run("SET {b}deleted 1");
    assert_eq!(second.ask("DEL {b}deleted"), "1");
    for line in [
        "SET a old",
        "FLUSHDB",
        "SET {b}3 3",
        "FLUSHALL",
        "SET a live",
    ] {
        second.ok(line);
    }
    let port = cluster.port(nodes[0]);
    let found = succeeds(
        &cluster,
        &format!("holdfast log find 'FLUSH*' --from {port}"),
    );
    let output = succeeds(&cluster, undo_commands(&found));
    for part in ["Keys restored: 5 ", "omits 1 earlier value"] {
        assert!(output.contains(part), "{output}");
    }
    let values = ["a", "b", "{b}1", "{b}2", "{b}3"].map(|it| second.ask(&format!("GET {it}")));
    assert_eq!(values, ["live", "new", "1", "2", "3"]);
    assert_eq!(first.ask("GET c"), "1");
    second.ok("FT.DROPINDEX index");
    // The entries of different shards are ordered by their milliseconds.
    std::thread::sleep(std::time::Duration::from_millis(20));
    first.ok("FLUSHALL");
    let found = succeeds(&cluster, &format!("holdfast log find '*' --from {port}"));
    assert!(
        found.contains("FT._DEFINE DELETE index\n") && found.contains("--undo-flush"),
        "{found}"
    );
}

#[test]
fn a_backup_of_a_busy_cluster_can_be_restored_to_its_listed_times() {
    let (cluster, nodes) = two_shards();
    let (port, mut client) = (cluster.port(nodes[0]), cluster.client(nodes[0]));
    let backups = std::thread::scope(|scope| {
        let (_running, stopped) = mpsc::channel::<()>();
        // The idle shard's log is read to its end before the busy one has written a snapshot.
        scope.spawn(move || {
            while stopped.try_recv() == Err(mpsc::TryRecvError::Empty) {
                client.ask("INCR b");
            }
        });
        [(); 3].map(|()| succeeds(&cluster, &format!("holdfast backup archive --from {port}")))
    });
    for output in backups {
        let (_, range) = output.split_once("covering ").expect(&output);
        for time in range.trim().split(" to ") {
            let restore =
                format!("holdfast restore archive --output out.rdb --replace --until {time}");
            let output = succeeds(&cluster, &restore);
            assert!(!output.contains("later writes"), "{output}");
        }
    }
}

#[test]
fn a_removed_shard_is_reported_by_a_search_and_a_restore() {
    let (mut cluster, nodes) = two_shards();
    let (mut client, target) = (cluster.client(nodes[0]), cluster.id(nodes[1]));
    client.ok("SET b outdated");
    client.ok("SET c kept");
    client.ok(&format!(
        "CLUSTER MIGRATESLOTS SLOTSRANGE 3300 3300 NODE {target}"
    ));
    wait_moved(&mut cluster, 3300, nodes[1]);
    cluster.router().run("SET b newer");
    let [kept, removed] = nodes.map(|it| format!("127.0.0.1:{}", cluster.port(it)));
    for node in nodes {
        next_millisecond();
        cluster.client(node).ok("FLUSHALL");
    }
    let complete = format!("holdfast backup complete --history --from {kept}");
    succeeds(&cluster, &complete);
    let plan = succeeds(
        &cluster,
        &format!("holdfast shard remove {removed} --node {kept} --yes"),
    );
    assert!(plan.contains("deletes a shard's log"), "{plan}");
    let find = "holdfast log find FLUSHALL --from";
    let found = succeeds(&cluster, &format!("{find} {kept}"));
    assert!(
        found.contains("its log is missing") && found.contains("9999 of the 16384 slots"),
        "{found}"
    );
    fails(
        &cluster,
        &format!("{find} {removed}"),
        "no shard with slots",
    );

    succeeds(
        &cluster,
        &format!("holdfast backup archive --history --from {kept}"),
    );
    let archived = succeeds(&cluster, "holdfast log find FLUSHALL archive");
    assert!(archived.contains("its log is missing"), "{archived}");
    let restore = format!(
        "holdfast restore archive --to {kept} --before {}",
        first_hit(&found)[1]
    );
    for (option, keys) in [("", "0"), ("--damaged", "1")] {
        fails(
            &cluster,
            &format!("{restore} {option}"),
            "slots 3300-3300 10000-16383",
        );
        assert_eq!(client.ask("DBSIZE"), keys);
    }
    let export = restore.replace(&format!("--to {kept}"), "--output out.rdb");
    for command in [&restore, &export] {
        fails(
            &cluster,
            &format!("{command} --damaged --match b"),
            "slots 3300-3300",
        );
    }
    assert_eq!(client.ask("GET c"), "kept");

    // A newer backup that lacks the shard does not hide an older one that has it.
    succeeds(&cluster, &complete);
    succeeds(&cluster, &restore.replace("archive", "complete"));
    assert_eq!(client.ask("GET b"), "newer");
    let archived = succeeds(&cluster, "holdfast log find FLUSHALL complete");
    assert!(archived.contains("its log is missing"), "{archived}");
}

#[test]
fn the_history_of_a_drained_node_is_copied() {
    let (mut cluster, [kept, drained]) = two_shards();
    let spare = cluster.add_node(&["durability quorum"]);
    cluster.start(spare);
    cluster.meet_all();
    let (mut client, target) = (cluster.client(drained), cluster.id(kept));
    client.ok("SET a 1");
    client.ok("FLUSHALL");
    client.ok(&format!(
        "CLUSTER MIGRATESLOTS SLOTSRANGE 10000 16383 NODE {target}"
    ));
    wait_moved(&mut cluster, 10000, kept);
    cluster.client(kept).ok("FLUSHALL");
    let found = succeeds(
        &cluster,
        &format!("holdfast log find FLUSHALL --from {}", cluster.port(kept)),
    );
    succeeds(&cluster, undo_commands(&found));
    assert_eq!(cluster.client(kept).ask("GET a"), "1");
}

#[test]
fn a_backup_of_a_spare_does_not_count_as_its_later_log() {
    let (mut cluster, [kept, _]) = two_shards();
    let spare = cluster.add_node(&["durability quorum"]);
    cluster.start(spare);
    cluster.meet_all();
    let [port, removed] = [kept, spare].map(|it| cluster.port(it));
    let backup = format!("holdfast backup archive --history --from {port}");
    succeeds(&cluster, &backup);
    for (from, to) in [(kept, spare), (spare, kept)] {
        let line = format!(
            "CLUSTER MIGRATESLOTS SLOTSRANGE 0 9 NODE {}",
            cluster.id(to)
        );
        cluster.wait("the start", |it| it.client(from).run(&line).is_ok());
        wait_moved(&mut cluster, 0, to);
    }
    let remove = format!("holdfast node remove {removed} --node {port} --yes");
    let output = succeeds(&cluster, &format!("{remove}; {backup}"));
    assert!(output.contains("deletes a shard's log"), "{output}");
    fails(
        &cluster,
        "holdfast log find FLUSHALL archive",
        "its log is missing",
    );
}

#[test]
fn a_stray_migration_mark_does_not_prevent_an_undo() {
    let (cluster, nodes) = two_shards();
    let (port, mut client) = (cluster.port(nodes[0]), cluster.client(nodes[0]));
    client.ok(&format!(
        "CLUSTER SETSLOT 1 MIGRATING {}",
        cluster.id(nodes[1])
    ));
    client.ok("SET b kept");
    client.ok("FLUSHALL");
    client.ok("CLUSTER SETSLOT 1 STABLE");
    let found = succeeds(
        &cluster,
        &format!(
            "holdfast backup archive --history --from {port}; holdfast log find FLUSHALL archive"
        ),
    );
    let restore = format!(
        "holdfast restore archive --to {port} --before {}",
        first_hit(&found)[1]
    );
    fails(&cluster, &restore, "--damaged omits");
    let export = restore.replace(&format!("--to {port}"), "--output out.rdb");
    for command in [restore, export] {
        fails(
            &cluster,
            &format!("{command} --damaged"),
            "keys that had moved",
        );
    }
    assert!(cluster.dir().join("out.rdb").exists());
    assert_eq!(client.ask("GET b"), "kept");
}

#[test]
fn keys_that_migrate_has_in_transit_are_restored_as_they_were_sent() {
    let (mut cluster, nodes) = two_shards();
    let [mut source, mut target] = nodes.map(|it| cluster.client(it));
    let [from, to] = nodes.map(|it| cluster.id(it));
    let port = cluster.port(nodes[1]);
    source.ok("MSET {b}1 sent {b}3 later");
    source.ok("SET {b}2 expiring EX 1000");
    let later = source.run("DUMP {b}3");
    target.ok(&format!("CLUSTER SETSLOT 3300 IMPORTING {from}"));
    source.ok(&format!("CLUSTER SETSLOT 3300 MIGRATING {to}"));
    target.ask("INCR a");
    source.ask("DEL {b}3");
    // The key argument is empty.
    let migrate = format!("MIGRATE 127.0.0.1 {port}  0 30000 KEYS {{b}}1 {{b}}2");
    let reply = source.try_call(&Vec::from_iter(migrate.split(' ').map(str::as_bytes)));
    assert_eq!(reply.unwrap().as_bytes(), Some(&b"OK"[..]));
    source.ask("INCR c");
    for key in [b"{b}1", b"{b}3"] {
        let reply = target
            .try_call(&[
                b"RESTORE-ASKING",
                key,
                b"0",
                later.as_bytes().unwrap(),
                b"REPLACE",
            ])
            .unwrap();
        assert_eq!(reply.as_bytes(), Some(&b"OK"[..]));
    }

    succeeds(
        &cluster,
        &format!("holdfast backup archive --history --from {port}"),
    );
    let [first, second] = ["a", "c"].map(|key| {
        let found = succeeds(
            &cluster,
            &format!("holdfast log find INCR archive --match {key}"),
        );
        first_hit(&found)[1].to_owned()
    });
    let plain = cluster.add_node(&PLAIN);
    cluster.start(plain);
    let to = cluster.port(plain);
    let output = succeeds(
        &cluster,
        &format!("holdfast restore archive --to {to} --before {first} --before {second}"),
    );
    assert_eq!(output.matches("Warning").count(), 1, "{output}");
    assert!(output.contains("3300 were migrating"), "{output}");
    let found = ["GET {b}1", "GET {b}2", "DBSIZE"].map(|it| cluster.client(plain).ask(it));
    assert_eq!(found, ["sent", "expiring", "2"]);

    let found = succeeds(&cluster, "holdfast log find DEL archive");
    assert!(found.contains("{b}3") && !found.contains("{b}1"), "{found}");
    let found = succeeds(&cluster, "holdfast log find MIGRATE archive");
    assert!(
        found.contains("MIGRATE {b}1 {b}2") && !found.contains("To undo"),
        "{found}"
    );
}

#[test]
fn a_compaction_rule_survives_migrate_and_an_undone_flush() {
    let (mut cluster, nodes) = two_shards();
    let [mut source, mut target] = nodes.map(|it| cluster.client(it));
    let [from, to] = nodes.map(|it| cluster.id(it));
    let port = cluster.port(nodes[1]);
    for line in [
        "TS.CREATE b",
        "TS.CREATE {b}sum",
        "TS.CREATERULE b {b}sum AGGREGATION sum 10",
    ] {
        source.ok(line);
    }
    source.ask("TS.ADD b 1 5");
    target.ok(&format!("CLUSTER SETSLOT 3300 IMPORTING {from}"));
    source.ok(&format!("CLUSTER SETSLOT 3300 MIGRATING {to}"));
    for key in ["b", "{b}sum"] {
        source.ok(&format!("MIGRATE 127.0.0.1 {port} {key} 0 30000"));
    }
    for client in [&mut target, &mut source] {
        client.ok(&format!("CLUSTER SETSLOT 3300 NODE {to}"));
    }
    wait_moved(&mut cluster, 3300, nodes[1]);
    target.ask("TS.ADD b 11 5");
    target.ok("FLUSHALL");
    let found = succeeds(
        &cluster,
        &format!("holdfast log find FLUSHALL --from {port}"),
    );
    succeeds(&cluster, undo_commands(&found));
    target.ask("TS.ADD b 21 5");
    assert_eq!(target.ask("TS.DEL {b}sum 0 100"), "2");
}

#[test]
fn a_damaged_backup_is_replaced_by_another_that_includes_the_point() {
    let mut cluster = Cluster::steady();
    cluster.add_durable_server();
    let primary = cluster.primary();
    let (port, mut client) = (cluster.port(primary), cluster.client(primary));
    client.ok("SET key kept");
    client.ok("FLUSHALL");
    let backup = format!("holdfast backup archive --history --from {port}");
    let objects = || files_in(&cluster.dir().join("archive/shards"));
    succeeds(&cluster, &backup);
    let older = objects();
    succeeds(&cluster, &backup);
    let found = succeeds(&cluster, "holdfast log find FLUSHALL archive");
    let restore = format!(
        "holdfast restore archive --output out.rdb --replace --before {}",
        first_hit(&found)[1]
    );
    let mut newer = objects();
    newer.retain(|it| !older.contains(it));
    newer.retain(|it| it.extension().is_some_and(|it| it == "rdb" || it == "seg"));
    assert_eq!(newer.len(), 2, "a snapshot and a segment");
    for file in newer {
        let intact = fs::read(&file).unwrap();
        fs::write(&file, vec![0; intact.len()]).unwrap();
        fails(&cluster, &restore, "first try --damaged");
        succeeds(
            &cluster,
            &format!("{restore} --damaged; holdfast restore out.rdb --to {port}"),
        );
        assert_eq!(client.ask("GETDEL key"), "kept");
        succeeds(&cluster, &undo_at(&found, port));
        assert_eq!(client.ask("GETDEL key"), "kept");
        if file.extension().unwrap() == "seg" {
            fails(
                &cluster,
                "holdfast log find FLUSHALL archive",
                "--damaged skips",
            );
            let partial = succeeds(&cluster, "holdfast log find FLUSHALL archive --damaged");
            assert!(partial.contains("may not be listed"), "{partial}");
            assert_eq!(first_hit(&partial), first_hit(&found));
        }
        // The older backup lacks the latest state.
        fails(
            &cluster,
            "holdfast restore archive --output latest.rdb --damaged",
            "is damaged",
        );
        fs::write(&file, intact).unwrap();
    }
}

#[test]
fn a_server_is_restored_to_a_time_or_a_position_unless_the_archive_is_damaged() {
    let mut cluster = Cluster::steady();
    cluster.add_durable_server();
    let primary = cluster.primary();
    let plain = cluster.add_node(&PLAIN);
    cluster.start(plain);
    let (from, to) = (cluster.port(primary), cluster.port(plain));
    let (mut client, mut target) = (cluster.client(primary), cluster.client(plain));
    client.try_call(&LIBRARY).expect("a reply");
    for line in [
        "FT.CREATE index SCHEMA name TAG",
        "HSET user name ann",
        "JSON.SET doc $ [1]",
        "SET counter 1 EX 10000",
        "SADD set a b",
        "SUNIONSTORE copy set",
        "MOVE copy 3",
        "INCR counter",
    ] {
        client.ask(line);
    }
    let expected = digest(&cluster, primary);
    let found = succeeds(&cluster, &format!("holdfast log find INCR --from {from}"));
    let [time, position] = first_hit(&found);
    client.ok("SET counter wrong");
    client.ok("FLUSHALL");
    client.ok("SET newer 1");
    succeeds(
        &cluster,
        &format!("holdfast backup archive --from {from} --history"),
    );

    let restore = format!("holdfast restore archive --to {to}");
    let mut foreign = Vec::from_iter(position.split(':'));
    foreign[2] = "00000000";
    for (options, error) in [
        ("--until 2001-01-01T00:00:00Z", "outside the archive"),
        ("--until 2999-01-01T00:00:00Z", "outside the archive"),
        (&format!("--before {}", foreign.join(":")), "no write at"),
        ("--temp-dir absent", "temporary file in absent"),
    ] {
        fails(&cluster, &format!("{restore} {options}"), error);
    }
    let restore_until = format!("{restore} --until {time}");
    let mut objects = files_in(&cluster.dir().join("archive"));
    objects.retain(|path| path.to_string_lossy().contains(foreign[0]));
    assert!(objects.len() >= 2, "{objects:?}");
    for path in objects {
        let name = path.file_name().expect("a name").to_string_lossy();
        let intact = fs::read(&path).expect("an object");
        let mut flipped = intact.clone();
        flipped[intact.len() / 2] ^= 1;
        for bytes in [&flipped, &intact[..intact.len() - 1]] {
            fs::write(&path, bytes).expect("written");
            fails(&cluster, &restore, &name);
        }
        fs::remove_file(&path).expect("removed");
        fails(&cluster, &restore, &name);
        fs::write(&path, intact).expect("written");
    }
    assert_eq!(target.ask("DBSIZE"), "0");

    succeeds(&cluster, &restore_until);
    assert_eq!(digest(&cluster, plain), expected);
    assert_eq!(target.ask("FCALL f 0"), "5");
    target.ok("FT.DROPINDEX index");

    let found = succeeds(
        &cluster,
        &format!("holdfast log find SET archive --match 'c*' --since {time}"),
    );
    succeeds(&cluster, &undo_at(&found, from));
    assert_eq!(
        [client.ask("GET counter"), client.ask("DBSIZE")],
        ["2", "2"]
    );
    fails(
        &cluster,
        "holdfast log find SET archive --since 2999-01-01T00:00:00Z",
        "no write matches",
    );

    let export = "holdfast restore archive --output latest.rdb";
    let output = succeeds(&cluster, export);
    assert!(
        output.contains("includes a FLUSHALL") && output.contains("latest.rdb: 1\n"),
        "{output}"
    );
    succeeds(&cluster, "holdfast check-rdb latest.rdb");
    fails(&cluster, export, "--replace overwrites it");
}

#[test]
fn a_copy_in_import_mode_receives_expired_keys() {
    let mut cluster = Cluster::new().common("import-mode yes");
    let nodes @ [loaded, restored] = [(); 2].map(|()| cluster.add_node(&PLAIN));
    cluster.start_all();
    let mut client = cluster.client(loaded);
    for line in [
        "SET key 1 PXAT 1",
        "HSETEX hash PXAT 1 FIELDS 1 field 2",
        "SAVE",
    ] {
        client.ask(line);
    }
    cluster.stop(loaded);
    cluster.start(loaded);
    let (dir, port) = (cluster.node_dir(loaded).display(), cluster.port(restored));
    cluster
        .client(restored)
        .ok("ACL SETUSER limited on >secret ~* +@all -client");
    let output = succeeds(
        &cluster,
        &format!("holdfast restore {dir}/dump.rdb --to {port} --user limited --password secret"),
    );
    assert!(output.contains("Expired keys skipped: 2"), "{output}");
    assert!(output.contains("is in import mode, but"), "{output}");
    for keys in [2, 0] {
        let output = succeeds(
            &cluster,
            &format!("holdfast restore {dir}/dump.rdb --to {port}"),
        );
        assert!(
            output.contains(&format!("Keys restored: {keys} ")),
            "{output}"
        );
    }
    for node in nodes {
        let mut client = cluster.client(node);
        client.ok("CLIENT IMPORT-SOURCE ON");
        client.ask("PERSIST key");
        client.run("HPERSIST hash FIELDS 1 field");
        client.ok("CONFIG SET import-mode no");
        assert_eq!(
            ["GET key", "HGET hash field"].map(|it| client.ask(it)),
            ["1", "2"]
        );
    }
}

#[test]
fn match_selects_keys_from_backups_without_a_log() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&PLAIN);
    cluster.start_all();
    let (port, mut client) = (cluster.port(node), cluster.client(node));
    client.ok("MSET user:1 a user:2 b cart:1 c other d");
    client.try_call(&LIBRARY).expect("a reply");
    succeeds(&cluster, &format!("holdfast backup archive --from {port}"));
    succeeds(&cluster, "holdfast restore archive --output all.rdb");
    fails(&cluster, "holdfast log find MSET archive", "has no log");
    fails(
        &cluster,
        &format!("holdfast log find MSET --from {port}"),
        "has no log",
    );
    for source in ["archive", "all.rdb"] {
        client.ok("FLUSHALL");
        client.ok("FUNCTION FLUSH");
        let restore = format!("holdfast restore {source} --to {port}");
        fails(
            &cluster,
            &format!("{restore} --match 'usr:*'"),
            "no key matches",
        );
        succeeds(
            &cluster,
            &format!("{restore} --match 'user:*' --match 'cart:?'"),
        );
        assert_eq!(
            [client.ask("DBSIZE"), client.ask("EXISTS other")],
            ["3", "0"]
        );
        client.error("FCALL f 0");
        succeeds(&cluster, &restore);
        assert_eq!([client.ask("DBSIZE"), client.ask("FCALL f 0")], ["4", "5"]);
    }
}

#[test]
fn an_undo_changes_only_its_database_and_logs_in_from_the_environment() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["cluster-enabled no", "durability quorum"]);
    cluster.start(node);
    cluster.wait("a write", |it| {
        it.client(node).run("MSET key old token 1").is_ok()
    });
    let (port, mut first, mut second) = (
        cluster.port(node),
        cluster.client(node),
        cluster.client(node),
    );
    for line in [
        "SELECT 1",
        "FT.CREATE index TEMPORARY 3600 SCHEMA name TAG",
        "SET key good",
        "SET key bad",
        "FLUSHDB",
    ] {
        second.ok(line);
    }
    first.ok("MSET key new");
    first.ask("DEL token");
    succeeds(
        &cluster,
        &format!("holdfast backup archive --from {port} --history"),
    );
    // The first restore must ignore the password, which the server does not have yet.
    for (command, expected) in [("FLUSHDB", "bad"), ("SET", "good")] {
        let found = succeeds(&cluster, &format!("holdfast log find {command} archive"));
        let undo = undo_at(&found, port);
        let output = succeeds(
            &cluster,
            &format!("export HOLDFAST_PASSWORD=secret\n{undo}"),
        );
        assert_eq!(
            output.contains("is TEMPORARY"),
            command == "FLUSHDB",
            "{output}"
        );
        assert_eq!(
            [
                second.ask("GET key"),
                first.ask("GET key"),
                first.ask("DBSIZE")
            ],
            [expected, "new", "1"]
        );
        first.ok("CONFIG SET requirepass secret");
    }
    fails(
        &cluster,
        &format!("holdfast restore archive --to {port}"),
        "HOLDFAST_PASSWORD",
    );
    fails(
        &cluster,
        "holdfast restore archive/manifest.json --output all.rdb",
        "pass its directory",
    );
    second.ok("FT.DROPINDEX index");
    succeeds(&cluster, "holdfast restore archive --output all.rdb");
    fails(
        &cluster,
        "holdfast restore all.rdb --db 1 --output one.rdb",
        "no key in database 1",
    );
}

#[test]
fn a_flush_is_undone_from_the_member_with_the_oldest_snapshot() {
    let mut cluster = Cluster::steady();
    cluster.add_durable_server();
    let primary = cluster.primary();
    let (port, mut client) = (cluster.port(primary), cluster.client(primary));
    client.ok("CONFIG SET raft-log-undo-seconds 0");
    client.ok("CONFIG SET raft-log-max-bytes 1mb");
    client.ok("SET key 1");
    client.ok("FLUSHALL");
    let mut index = |name: &str| -> Option<u64> {
        let info = client.ask("HOLDFAST LOG INFO");
        info.lines()
            .find(|it| it.starts_with(name))?
            .split(':')
            .nth(2)?
            .parse()
            .ok()
    };
    let flush = index("last:");
    let (mut writer, large) = (cluster.client(primary), "x".repeat(1 << 20));
    cluster.wait("the primary to drop its history", |_| {
        writer
            .try_call(&[b"SET", b"large", large.as_bytes()])
            .expect("a reply");
        index("oldest_snapshot:") >= flush
    });
    let found = succeeds(
        &cluster,
        &format!("holdfast log find FLUSHALL --from {port}"),
    );
    succeeds(&cluster, undo_commands(&found));
    assert_eq!(client.ask("GET key"), "1");
}
