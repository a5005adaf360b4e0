//! Tests for users and directives that are replicated between durable nodes, and for password
//! files and `holdfast enable-tls`.

use crate::harness::client::words;
use crate::harness::{Client, Cluster, NodeRef};
use crate::tls::certificates::Authority;
use std::fs;
use std::process::Command;
use std::time::Duration;

/// How long after a revocation a login is sure to count as late. A node dates a revocation by the
/// age that a message states, so any delay of that message makes the revocation appear later.
pub const LATE_LOGIN_DELAY: Duration = Duration::from_secs(4);

/// Runs commands, separated by `; `, on a new connection. Returns the last reply.
pub fn reply(cluster: &Cluster, node: NodeRef, commands: &str) -> String {
    let Ok(mut client) = Client::connect(cluster.port(node)) else {
        return String::new();
    };
    let mut last = String::new();
    for line in commands.split("; ") {
        last = client
            .try_run(line)
            .map(|it| words(&it))
            .unwrap_or_default();
    }
    last
}

#[track_caller]
pub fn check(cluster: &Cluster, nodes: &[NodeRef], commands: &str, expected: &str) {
    for node in nodes {
        let reply = reply(cluster, *node, commands);
        assert!(reply.contains(expected), "{commands}: {reply}");
    }
}

#[track_caller]
pub fn wait(cluster: &mut Cluster, nodes: &[NodeRef], commands: &str, expected: &str) {
    cluster.wait(&format!("{commands} to answer {expected}"), |cluster| {
        nodes
            .iter()
            .all(|node| reply(cluster, *node, commands).contains(expected))
    });
}

pub fn restart(cluster: &mut Cluster, nodes: &[NodeRef]) {
    nodes.iter().for_each(|node| cluster.kill(*node));
    nodes.iter().for_each(|node| cluster.spawn(*node));
}

pub fn config_file(cluster: &Cluster, node: NodeRef) -> std::path::PathBuf {
    cluster
        .dir()
        .join(format!("node-{}.conf", cluster.port(node)))
}

#[test]
fn changes_reach_all_nodes_and_survive_restarts_and_lost_disks() {
    let (mut cluster, all @ [a, b, witness]) = Cluster::durable_server();
    check(
        &cluster,
        &[witness],
        "ACL SETUSER shop on >hunter2 ~* +@all",
        "OK",
    );
    check(&cluster, &[b], "CONFIG SET maxmemory 1g timeout 900", "OK");
    check(&cluster, &all, "AUTH shop hunter2", "OK");
    check(&cluster, &all, "CONFIG GET maxmemory", "1000000000");
    check(&cluster, &[a, witness], "CONFIG GET timeout", "timeout 0");
    check(&cluster, &[a], "CONFIG SET maxmemory 2g timeout x", "ERR");
    check(
        &cluster,
        &[b],
        "MULTI; ACL SETUSER temp on nopass +@all; EXEC",
        "OK",
    );
    wait(&mut cluster, &all, "AUTH temp x", "OK");

    // A deletion closes connections everywhere, and a node that has missed it does not undo it.
    let mut temp = cluster.client(b);
    temp.ok("AUTH temp x");
    cluster.kill(witness);
    check(&cluster, &[a], "AUTH temp x; ACL DELUSER temp", "1");
    assert!(temp.try_run("PING").is_err());
    let file = cluster.node_dir(a).join("raft/settings");
    assert!(!fs::read_to_string(&file).unwrap().contains("hunter2"));
    fs::write(file, "damaged").unwrap();
    restart(&mut cluster, &all);
    wait(&mut cluster, &all, "PING", "PONG");
    wait(&mut cluster, &all, "AUTH temp x", "WRONGPASS");

    for node in all {
        cluster.kill(node);
        cluster.wipe(node);
        cluster.start(node);
        check(&cluster, &[node], "AUTH shop hunter2", "OK");
        check(&cluster, &[node], "CONFIG GET maxmemory", "1000000000");
    }
}

#[test]
fn scripts_may_send_the_same_command_to_each_node() {
    let (cluster, all @ [a, b, witness]) = Cluster::durable_server();
    check(
        &cluster,
        &all,
        "ACL SETUSER u on >one >two ~a allkeys (~b +get)",
        "OK",
    );
    check(&cluster, &all, "ACL SETUSER u <one", "OK");
    check(&cluster, &[a], "ACL SETUSER u <typo", "does not exist");
    assert_eq!(reply(&cluster, b, "ACL LIST").matches("(~b").count(), 1);

    check(&cluster, &[a], "CONFIG SET requirepass old", "OK");
    check(&cluster, &all, "GET k", "NOAUTH");
    check(&cluster, &all, "CONFIG SET requirepass other", "NOAUTH");
    check(&cluster, &[b, witness], "CONFIG SET requirepass old", "OK");
    check(&cluster, &all, "AUTH old; CONFIG SET requirepass new", "OK");
    check(&cluster, &all, "AUTH old", "WRONGPASS");
    check(&cluster, &all, "AUTH new", "OK");
}

#[test]
fn only_local_changes_work_without_a_quorum() {
    let (mut cluster, [a, b, witness]) = Cluster::durable_server();
    cluster.kill(b);
    cluster.kill(witness);
    check(&cluster, &[a], "CONFIG SET timeout 900", "OK");
    check(
        &cluster,
        &[a],
        "CONFIG SET timeout 5 maxmemory 1g",
        "nothing was changed",
    );
    check(
        &cluster,
        &[a],
        "CONFIG GET timeout maxmemory",
        "maxmemory 0 timeout 900",
    );
    check(
        &cluster,
        &[a],
        "CONFIG SET replicate-settings no; CONFIG SET maxmemory 1g",
        "OK",
    );
    cluster.start_all();
    check(&cluster, &[b], "CONFIG GET maxmemory", "maxmemory 0");
    check(&cluster, &[b], "CONFIG SET maxmemory 2g", "OK");
    check(&cluster, &[a], "CONFIG GET maxmemory", "1000000000");
    check(&cluster, &[a], "CONFIG SET replicate-settings yes", "OK");
    wait(&mut cluster, &[a], "CONFIG GET maxmemory", "2000000000");
}

#[test]
fn only_an_edited_file_overrides_the_replicated_value() {
    let mut cluster = Cluster::new().common("maxmemory 1g");
    let all @ [a, b, witness] = cluster.add_durable_server();
    check(
        &cluster,
        &[b],
        "CONFIG SET maxmemory 2g; CONFIG REWRITE",
        "OK",
    );
    check(&cluster, &[a], "CONFIG SET maxmemory 3g", "OK");
    // The test kit replaces the file at each start, so repeat what the rewrite has written.
    for (file, expected) in [("2g", "3000000000"), ("4g", "4000000000")] {
        cluster.configure(b, &format!("maxmemory {file}"));
        restart(&mut cluster, &[b]);
        wait(&mut cluster, &all, "CONFIG GET maxmemory", expected);
    }

    let users = cluster.dir().join("users.acl");
    fs::write(&users, "").unwrap();
    cluster.configure(witness, &format!("aclfile {}", users.display()));
    // A witness's own memory limit must not make the data nodes evict.
    cluster.configure(witness, "maxmemory 64m");
    restart(&mut cluster, &[witness]);
    cluster.wait_answers(witness);
    check(&cluster, &all, "CONFIG GET maxmemory", "4000000000");
    fs::write(&users, "user shop on >one").unwrap();
    check(&cluster, &[witness], "ACL LOAD", "OK");
    // After a restart, a node waits only for the peers from which it has received a message.
    wait(&mut cluster, &all, "AUTH shop one", "OK");
    check(&cluster, &[a], "ACL SETUSER shop >two", "OK");
    restart(&mut cluster, &[witness]);
    wait(&mut cluster, &all, "AUTH shop two", "OK");
    fs::write(&users, "").unwrap();
    restart(&mut cluster, &[witness]);
    wait(&mut cluster, &all, "AUTH shop two", "WRONGPASS");

    // An edit does not undo a later command.
    fs::write(&users, "user shop on >three").unwrap();
    check(&cluster, &[witness], "ACL SETUSER shop on >four", "OK");
    wait(&mut cluster, &all, "AUTH shop four", "OK");
    restart(&mut cluster, &[witness]);
    cluster.wait_answers(witness);
    check(&cluster, &all, "AUTH shop three", "WRONGPASS");

    // Loading a file that lacks the default user does not remove the password.
    check(&cluster, &[witness], "ACL SETUSER default >secret", "OK");
    wait(&mut cluster, &all, "GET k", "NOAUTH");
    check(&cluster, &[witness], "AUTH secret; ACL LOAD", "OK");
    check(&cluster, &all, "AUTH shop four", "OK");
    check(&cluster, &all, "GET k", "NOAUTH");
}

#[test]
fn shards_keep_working_together_after_the_password_was_rotated() {
    let mut cluster = Cluster::new();
    let old = [
        "durability quorum",
        "cluster-pass-on yes",
        "requirepass old",
        "primaryauth old",
    ];
    let all @ [a, b, new] = [(); 3].map(|()| cluster.add_node(&old));
    restart(&mut cluster, &[a, b]);
    wait(
        &mut cluster,
        &[a],
        "AUTH old; CLUSTER ADDSLOTSRANGE 0 8191",
        "OK",
    );
    wait(
        &mut cluster,
        &[b],
        "AUTH old; CLUSTER ADDSLOTSRANGE 8192 16383",
        "OK",
    );
    let meet = format!("CLUSTER MEET 127.0.0.1 {}", cluster.port(a));
    check(&cluster, &[b], &format!("AUTH old; {meet}"), "OK");
    wait(
        &mut cluster,
        &[a, b],
        "AUTH old; CLUSTER INFO",
        "cluster_state:ok",
    );
    check(&cluster, &[a], "AUTH old; ACL SETUSER default >new", "OK");
    check(&cluster, &[a, b], "AUTH old", "OK");
    wait(&mut cluster, &[a, b], "AUTH new", "OK");

    // The conversion of a new cluster's map needs both shards.
    cluster.wait_log(a, "now orders the changes");
    // One shard misses the end of the rotation, and both restart with their old files.
    cluster.kill(b);
    check(&cluster, &[a], "AUTH new; ACL SETUSER default <old", "OK");
    check(&cluster, &[a], "AUTH new; CONFIG SET maxmemory 1g", "OK");
    restart(&mut cluster, &[a, b]);
    wait(&mut cluster, &[a, b], "AUTH old", "WRONGPASS");
    wait(&mut cluster, &[a, b], "AUTH new; SET b value", "OK");
    let target = reply(&cluster, b, "AUTH new; CLUSTER MYID");
    let migrate = format!("AUTH new; CLUSTER MIGRATESLOTS SLOTSRANGE 3300 3300 NODE {target}");
    wait(&mut cluster, &[a], &migrate, "OK");
    wait(
        &mut cluster,
        &[a],
        "AUTH new; CLUSTER GETSLOTMIGRATIONS",
        "success",
    );

    // A new node gets nothing with the retired password, and does not override the cluster.
    cluster.spawn(new);
    wait(
        &mut cluster,
        &[new],
        "AUTH old; CONFIG SET maxmemory 2g",
        "OK",
    );
    check(&cluster, &[new], &format!("AUTH old; {meet}"), "OK");
    cluster.wait("the new node to be refused", |cluster| {
        cluster.log(new).contains("no password in common")
    });
    check(
        &cluster,
        &[a],
        "AUTH new; ACL SETUSER shop on >secret",
        "OK",
    );
    check(&cluster, &[new], "AUTH shop secret", "WRONGPASS");
    check(
        &cluster,
        &[new],
        "AUTH old; CONFIG SET primaryauth new",
        "OK",
    );
    check(&cluster, &[new], &format!("AUTH old; {meet}"), "OK");
    wait(&mut cluster, &all, "AUTH shop secret", "OK");
    check(
        &cluster,
        &all,
        "AUTH new; CONFIG GET maxmemory",
        "1000000000",
    );

    check(&cluster, &[new], "AUTH new; ACL SETUSER shop +get", "OK");

    // A node that was removed no longer changes the cluster.
    let id = reply(&cluster, new, "AUTH new; CLUSTER MYID");
    check(
        &cluster,
        &[a],
        "AUTH new; ACL SETUSER default >last <new",
        "OK",
    );
    wait(&mut cluster, &[new], "AUTH last; CLUSTER RESET HARD", "OK");
    wait(
        &mut cluster,
        &[new],
        "AUTH last; CONFIG GET primaryauth",
        "last",
    );
    check(
        &cluster,
        &[a],
        &format!("AUTH last; CLUSTER FORGET {id}"),
        "OK",
    );
    check(&cluster, &[new], "AUTH last; ACL DELUSER shop", "1");
    check(&cluster, &[a, b], "AUTH shop secret", "OK");
    let saved = fs::read_to_string(cluster.node_dir(new).join("raft/settings")).unwrap();
    assert!(!saved.contains("maxmemory"), "{saved}");
}

#[test]
fn changes_before_joining_are_saved_and_only_the_founder_publishes_them() {
    let mut cluster = Cluster::new().common("durability quorum");
    let all @ [a, b] = [(); 2].map(|()| cluster.add_node(&["maxmemory 1g"]));
    cluster.start_all();
    check(&cluster, &all, "ACL SETUSER gone on >pw", "OK");
    check(
        &cluster,
        &[a],
        "ACL SETUSER app on >pw; CONFIG SET lfu-decay-time 7",
        "OK",
    );
    check(
        &cluster,
        &[b],
        "ACL SETUSER app on >stale; CONFIG SET maxmemory 2g",
        "OK",
    );
    restart(&mut cluster, &all);
    wait(&mut cluster, &[a], "CLUSTER ADDSLOTSRANGE 0 16383", "OK");
    wait(&mut cluster, &[a], "SET k v", "OK");
    check(&cluster, &[a], "ACL DELUSER gone", "1");
    wait(&mut cluster, &[b], "AUTH app stale", "OK");
    cluster.meet_all();
    wait(&mut cluster, &all, "AUTH app pw", "OK");

    // The second node is no founder, even if it restarts as the only owner of slots.
    let target = reply(&cluster, b, "CLUSTER MYID");
    let migrate = format!("CLUSTER MIGRATESLOTS SLOTSRANGE 0 16383 NODE {target}");
    wait(&mut cluster, &all, "CLUSTER INFO", "cluster_state:ok");
    wait(&mut cluster, &[a], &migrate, "OK");
    wait(&mut cluster, &[a], "CLUSTER GETSLOTMIGRATIONS", "success");
    restart(&mut cluster, &[b]);
    wait(&mut cluster, &[b], "SET k v", "OK");
    wait(&mut cluster, &[b], "ACL SETUSER last on >pw", "OK");
    wait(&mut cluster, &all, "AUTH last pw", "OK");
    check(&cluster, &all, "CONFIG GET lfu-decay-time", "7");
    wait(&mut cluster, &all, "AUTH gone pw", "WRONGPASS");
    check(&cluster, &all, "AUTH app stale", "WRONGPASS");
    check(&cluster, &[b], "CONFIG GET maxmemory", "2000000000");
    check(&cluster, &[a], "CONFIG GET maxmemory", "1000000000");

    cluster.configure(b, "maxmemory 3g");
    restart(&mut cluster, &[b]);
    wait(&mut cluster, &[b], "CONFIG GET maxmemory", "3000000000");
}

#[test]
fn a_new_node_of_a_server_publishes_its_changes_from_before_joining() {
    let (mut cluster, all @ [a, b, witness]) = Cluster::durable_server();
    check(&cluster, &[a], "ACL SETUSER old on >kept", "OK");
    wait(&mut cluster, &all, "AUTH old kept", "OK");
    all.iter().for_each(|node| cluster.kill(*node));
    cluster.wipe(witness);
    cluster.spawn(witness);
    wait(&mut cluster, &[witness], "ACL SETUSER new on >pw", "OK");
    check(&cluster, &[witness], "ACL SETUSER old on >early", "OK");
    [a, b].iter().for_each(|node| cluster.spawn(*node));
    wait(&mut cluster, &all, "AUTH new pw", "OK");
    check(&cluster, &all, "AUTH old early", "WRONGPASS");
    check(&cluster, &all, "AUTH old kept", "OK");
}

#[test]
fn a_reset_keeps_the_changes_from_before_joining() {
    let mut cluster = Cluster::new();
    let node = [cluster.add_node(&["durability quorum"])];
    cluster.start_all();
    let early = "ACL SETUSER app on >old; ACL SETUSER gone; CONFIG SET lfu-decay-time 7";
    check(&cluster, &node, early, "OK");
    wait(&mut cluster, &node, "CLUSTER ADDSLOTSRANGE 0 16383", "OK");
    wait(&mut cluster, &node, "CLUSTER INFO", "cluster_state:ok");
    let late = "ACL SETUSER app <old >new; ACL DELUSER gone; ACL SETUSER late";
    check(&cluster, &node, late, "OK");
    restart(&mut cluster, &node);
    wait(&mut cluster, &node, "CLUSTER INFO", "cluster_state:ok");
    wait(&mut cluster, &node, "ACL SETUSER late on", "OK");
    wait(&mut cluster, &node, "CLUSTER RESET HARD", "OK");
    // This command returns once the settings are on disk.
    wait(&mut cluster, &node, "CONFIG SET lfu-log-factor 7", "OK");
    restart(&mut cluster, &node);
    wait(&mut cluster, &node, "AUTH app new", "OK");
    check(&cluster, &node, "AUTH app old", "WRONGPASS");
    check(&cluster, &node, "CONFIG GET lfu-decay-time", "7");
    assert_eq!(reply(&cluster, node[0], "ACL USERS"), "app default");
}

#[test]
fn a_login_with_a_revoked_password_ends_when_the_node_learns_of_it() {
    let (mut cluster, [a, b, witness]) = Cluster::durable_server();
    check(
        &cluster,
        &[a],
        "ACL SETUSER shop on >old >kept ~* +@all",
        "OK",
    );
    let log_in = |cluster: &Cluster, node, password: &str| {
        let mut client = cluster.client(node);
        client.ok(&format!("AUTH shop {password}"));
        client
    };
    let mut earlier = log_in(&cluster, b, "old");
    cluster.kill(witness);
    check(&cluster, &[a], "ACL SETUSER shop <old >new", "OK");
    assert_eq!(earlier.ask("ACL WHOAMI"), "shop");
    check(&cluster, &[a], "ACL SETUSER default >first", "OK");
    std::thread::sleep(LATE_LOGIN_DELAY);

    cluster.kill(a);
    cluster.kill(b);
    cluster.spawn(witness);
    wait(&mut cluster, &[witness], "AUTH shop old", "OK");
    let [mut late, mut valid] = ["old", "kept"].map(|it| log_in(&cluster, witness, it));
    let mut open = cluster.client(witness);
    assert_eq!(open.ask("ACL WHOAMI"), "default");
    cluster.spawn(a);
    wait(&mut cluster, &[witness], "AUTH shop new", "OK");
    assert!(open.try_run("ACL WHOAMI").is_err());
    assert!(late.try_run("ACL WHOAMI").is_err());
    valid.ok("AUTH shop kept");
}

#[test]
fn a_rewrite_keeps_updated_passwords_and_writes_users() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["durability quorum", "requirepass pw-1", "primaryauth pw-1"]);
    cluster.spawn(node);
    wait(
        &mut cluster,
        &[node],
        "AUTH pw-1; CLUSTER ADDSLOTSRANGE 0 16383",
        "OK",
    );
    wait(&mut cluster, &[node], "AUTH pw-1; SET k v", "OK");
    let path = config_file(&cluster, node);
    let text = || fs::read_to_string(&path).unwrap();
    let rotate = "AUTH pw-1; ACL SETUSER shop on >secret; ACL SETUSER default >pw-2 <pw-1";
    check(&cluster, &[node], rotate, "OK");
    fs::write(&path, text().replace("pw-1", "pw-2")).unwrap();
    check(&cluster, &[node], "AUTH pw-2; CONFIG REWRITE", "OK");
    assert_eq!(text().matches("pw-2").count(), 2, "{}", text());
    assert!(!text().contains("pw-1") && text().contains("user shop"));
    // Such a line would override the next edit of `requirepass`.
    assert!(!text().contains("user default"), "{}", text());

    // A password that does not work yet is written as given, by `CONFIG SET` or by an edit.
    check(
        &cluster,
        &[node],
        "AUTH pw-2; CONFIG SET primaryauth pw-3; CONFIG REWRITE",
        "OK",
    );
    fs::write(&path, text().replace("pw-3", "pw-4")).unwrap();
    check(&cluster, &[node], "AUTH pw-2; CONFIG REWRITE", "OK");
    assert!(text().contains("pw-4") && !text().contains("pw-3"));
}

#[test]
fn passwords_come_from_a_file_and_stay_there() {
    let mut cluster = Cluster::new();
    let file = cluster.dir().join("password");
    let lines = ["requirepass", "primaryauth"].map(|it| format!("{it}-file {}", file.display()));
    let node = cluster.add_node(&[&lines[0], &lines[1]]);
    fs::write(&file, "\n").unwrap();
    cluster.spawn(node);
    assert!(!cluster.wait_end(node).success());
    assert!(cluster.log(node).contains("contains no password"));

    fs::write(&file, "hunter2\r\nhunter3\n").unwrap();
    restart(&mut cluster, &[node]);
    wait(&mut cluster, &[node], "PING", "NOAUTH");
    check(
        &cluster,
        &[node],
        "AUTH hunter3; CONFIG GET primaryauth",
        "hunter2",
    );
    check(&cluster, &[node], "AUTH hunter2; CONFIG REWRITE", "OK");
    let text = fs::read_to_string(config_file(&cluster, node)).unwrap();
    assert!(
        !text.contains("hunter") && !text.contains("user default"),
        "{text}"
    );
}

#[test]
fn the_first_password_reaches_other_shards() {
    let mut cluster = Cluster::new().common("durability quorum");
    let all @ [a, b] = [(); 2].map(|()| cluster.add_node(&["cluster-pass-on yes"]));
    cluster.start_all();
    cluster.add_slots(a, 0, 8191);
    cluster.add_slots(b, 8192, 16383);
    cluster.meet_all();
    cluster.wait_healthy();
    check(
        &cluster,
        &[a],
        "CONFIG SET primaryauth secret; CONFIG SET requirepass secret",
        "OK",
    );
    wait(&mut cluster, &all, "PING", "NOAUTH");
    restart(&mut cluster, &all);
    wait(&mut cluster, &all, "AUTH secret; SET b value", "OK");
    check(&cluster, &all, "PING", "NOAUTH");
}

#[test]
fn forwarding_resumes_after_a_refusal() {
    let mut cluster = Cluster::new().common("durability quorum");
    let [a, b] = ["cluster-pass-on no", "cluster-pass-on yes"].map(|it| cluster.add_node(&[it]));
    cluster.start_all();
    cluster.add_slots(a, 0, 16383);
    cluster.meet_all();
    wait(&mut cluster, &[b], "SET k v", "MOVED");
    check(&cluster, &[a], "CONFIG SET cluster-pass-on yes", "OK");
    wait(&mut cluster, &[b], "SET k v", "OK");
}

#[test]
fn one_command_turns_on_tls() {
    let authority = Authority::new();
    fs::copy(Authority::new().path("ca.crt"), authority.path("other.crt")).unwrap();
    for start in [Cluster::durable_server, Cluster::one_durable_shard] {
        let (mut cluster, all @ [a, ..]) = start();
        for (key, ca, error) in [
            ("missing.key", "ca.crt", "missing.key: "),
            (
                "client.key",
                "ca.crt",
                "client.key: the private key does not",
            ),
            ("node.key", "other.crt", "invalid peer certificate"),
            ("node.key", "ca.crt", ""),
        ] {
            let is_on = if error.is_empty() { "yes" } else { "no" };
            check(&cluster, &all, "CONFIG GET tls-port", "tls-port 0");
            let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
            command.args(["enable-tls", "-y", "-p", &cluster.port(a).to_string()]);
            command.args(["--tls-port", &cluster.tls_port(a).to_string()]);
            for (name, file) in [("cert", "node.crt"), ("key", key), ("ca-cert", ca)] {
                command
                    .arg(format!("--tls-{name}-file"))
                    .arg(authority.path(file));
            }
            let output = command.args(["--tls-auth-clients", "no"]).output().unwrap();
            assert!(
                String::from_utf8_lossy(&output.stderr).contains(error),
                "{output:?}"
            );
            let mode = if error.is_empty() { "no" } else { "yes" };
            check(&cluster, &all, "CONFIG GET tls-auth-clients", mode);
            assert_eq!(output.status.success(), is_on == "yes", "{output:?}");
            check(&cluster, &all, "CONFIG GET tls-cluster", is_on);
        }
        // All nodes restart at once with their rewritten files, and find each other again.
        all.into_iter().for_each(|node| cluster.kill(node));
        for node in all {
            let rewritten = fs::read(config_file(&cluster, node)).unwrap();
            let command = cluster.command(node);
            fs::write(config_file(&cluster, node), rewritten).unwrap();
            cluster.spawn_by(node, command);
        }
        wait(&mut cluster, &all, "ACL SETUSER shop", "OK");
        check(&cluster, &all, "CONFIG GET tls-cluster", "yes");
    }
}
