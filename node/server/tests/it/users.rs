//! Tests for persisting ACL users in an ACL file or in the configuration file.

use crate::harness::{Cluster, text};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Returns a file's permission bits.
fn mode(file: &Path) -> u32 {
    let metadata = std::fs::metadata(file).expect("a file");
    metadata.permissions().mode() & 0o777
}

#[test]
fn users_are_persisted_in_the_acl_file() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["cluster-enabled no", "aclfile users.acl"]);
    let file = cluster.node_dir(node).join("users.acl");
    std::fs::create_dir_all(cluster.node_dir(node)).expect("a folder");
    std::fs::write(&file, "user ann on >secret ~a* +@all\n").expect("written");
    cluster.start(node);
    let mut client = cluster.client(node);
    assert_eq!(
        client.error("AUTH ann other").split(' ').next(),
        Some("WRONGPASS")
    );
    std::fs::write(&file, "#\u{a0}\nuser ann on\u{a0}nopass\n").expect("written");
    let error = client.error("ACL LOAD");
    let end = "performed. Line 2 contains a non-breaking space (U+00A0) at column 12";
    assert!(error.ends_with(end), "{error}");
    client.ok("ACL SETUSER bob on nopass ~b* +get");
    client.ok("ACL SAVE");
    cluster.kill(node);
    cluster.start(node);

    let mut client = cluster.client(node);
    client.ok("AUTH bob x");
    assert_eq!(
        client.error("GET a"),
        "NOPERM No permissions to access a key"
    );
    client.ok("AUTH ann secret");
    client.ok("SET a 1");
    let saved = std::fs::read_to_string(&file).expect("a file");
    assert!(!saved.contains("secret"), "{saved}");

    std::fs::write(&file, "user ann on\nuser carl +nothing\n").expect("written");
    let error = client.error("ACL LOAD");
    assert!(
        error.contains("users.acl:2") && error.contains("no change"),
        "{error}"
    );
    client.ok("SET a 2");
    std::fs::write(&file, "user carl on nopass +@all\n").expect("written");
    client.ok("ACL LOAD");
    assert!(client.try_run("PING").is_err(), "its user is gone");
}

#[test]
fn users_are_persisted_in_the_configuration_file() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["cluster-enabled no", "user ann on nopass ~a* +@all"]);
    cluster.start(node);
    let mut client = cluster.client(node);
    client.ok("ACL SETUSER bob on >secret ~b* (~c* +get) ~it's %R~\"\\*");
    assert_eq!(client.ask("ACL DELUSER ann"), "1");
    let described = client.run("ACL LIST");
    let file = format!("node-{}.conf", cluster.port(node));
    let file = cluster.dir().join(file);
    std::fs::set_permissions(&file, Permissions::from_mode(0o600)).expect("ours");
    client.ok("CONFIG REWRITE");
    assert_eq!(mode(&file), 0o600, "who may read it stays");
    cluster.kill(node);
    let rewritten = std::fs::read_to_string(file).expect("a file");
    let users: Vec<&str> = rewritten
        .lines()
        .filter(|l| l.starts_with("user "))
        .collect();
    assert_eq!(users.len(), 1, "{users:?}");
    cluster.configure(node, users[0]);
    cluster.start(node);
    assert_eq!(cluster.client(node).run("ACL LIST"), described);
    let users = cluster.client(node).run("ACL USERS");
    assert_eq!(crate::harness::client::words(&users), "bob default");
    let mut client = cluster.client(node);
    client.ok("AUTH bob secret");
    assert_eq!(text(&client.run("GET c")), None);
    client.error("GET b");
}
