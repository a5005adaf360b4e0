//! Users and settings come back with the data.

use super::*;
use crate::harness::client::words;

#[track_caller]
fn has(output: &str, parts: &[&str]) {
    for part in parts {
        assert!(output.contains(part), "{part} is not in:\n{output}");
    }
}

#[test]
fn a_new_cluster_gets_the_users_and_settings_that_the_archiver_saw_last() {
    let (old, [node]) = shards(&["durability quorum"]);
    let archive = Archive::new(&old, "archive");
    let mut client = old.client(node);
    client.ok("SET shop:1 x");
    client.ok("ACL SETUSER gone on >first");
    client.ok("CONFIG SET requirepass admin");
    let mut archiver = archive.follow(old.port(node), "--password admin");
    archiver.wait_for(RESTORABLE);
    client.run("ACL DELUSER gone");
    client.ok("ACL SETUSER shop on >secret ~shop:* +@read");
    client.ok("CONFIG SET maxmemory-policy volatile-lru lfu-log-factor 3 maxmemory 1");
    archiver.wait_for("2 users and 3 settings; the archive has password hashes");
    archiver.stop();
    has(&archive.ok("backup list"), &["including password hashes"]);

    let (new, [node]) = shards(&["durability quorum", "lfu-log-factor 7"]);
    let mut admin = new.client(node);
    let plan = archive.ok(&format!("restore --to {} --dry-run", new.port(node)));
    has(&plan, &["'maxmemory' is set after the keys, and only if"]);
    let output = archive.ok(&format!("restore --to {}", new.port(node)));
    let unmet = "could not restore 'maxmemory 1'";
    has(
        &output,
        &["now needs a login", ": lfu-log-factor 3.", unmet],
    );
    assert_eq!(words(&admin.run("ACL USERS")), "default shop");
    let values = admin.run("CONFIG GET lfu-log-factor maxmemory maxmemory-policy");
    let expected = "lfu-log-factor 7 maxmemory 0 maxmemory-policy volatile-lru";
    assert_eq!(words(&values), expected);
    let mut client = new.client(node);
    has(&client.error("GET shop:1"), &["NOAUTH"]);
    client.ok("AUTH shop secret");
    assert_eq!(client.ask("GET shop:1"), "x");
    has(&client.error("DEL shop:1"), &["NOPERM"]);
    client.ok("AUTH default admin");
}

#[test]
fn a_deleted_user_returns_to_its_own_server_only_on_request() {
    const NO_DELAY: &str = "repl-diskless-sync-delay 0";
    // Each kind of server is recognized by another ID.
    for durability in ["durability quorum", "durability async"] {
        let (cluster, [node]) = shards(&[durability, NO_DELAY]);
        delete_and_restore_a_user(&cluster, node);
    }
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&[&PLAIN[..], &[NO_DELAY]].concat());
    cluster.start(node);
    delete_and_restore_a_user(&cluster, node);
}

fn delete_and_restore_a_user(cluster: &Cluster, node: NodeRef) {
    let (archive, port) = (Archive::new(cluster, "archive"), cluster.port(node));
    let mut client = cluster.client(node);
    client.ok("SET a 1");
    client.ok("ACL SETUSER shop on >secret");
    archive.ok(&format!("backup --from {port}"));
    client.run("ACL DELUSER shop");
    client.ok("FLUSHALL");
    let output = archive.ok(&format!("restore --to {port}"));
    has(&output, &["user 'shop'. --settings restores them"]);
    archive.ok(&format!("restore --to {port} --settings --dry-run"));
    assert_eq!(words(&client.run("ACL USERS")), "default");
    archive.ok(&format!("restore --to {port} --settings"));
    client.ok("AUTH shop secret");
}
