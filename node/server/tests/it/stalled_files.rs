//! Tests that only the calling client waits for a configuration, ACL or certificate file. A named
//! pipe stands in for a file on a stalled volume.

use crate::harness::client::words;
use crate::harness::{Client, Cluster, NodeRef};
use crate::tls::certificates::Authority;
use rustix::fs::{CWD, Mode, OFlags, mkfifoat};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

fn send(client: &mut Client, line: &str) {
    client
        .send(&Vec::from_iter(line.split(' ').map(str::as_bytes)))
        .unwrap();
}

/// Returns the writing end of a pipe, once the node has opened it.
fn await_reader(cluster: &mut Cluster, path: &Path) -> File {
    let mut pipe = None;
    cluster.wait("the node to open the file", |_| {
        let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        pipe = rustix::fs::open(path, flags, Mode::empty()).ok();
        pipe.is_some()
    });
    pipe.unwrap().into()
}

/// Starts a node, and returns its configuration and ACL files.
fn start(cluster: &mut Cluster, lines: &[String]) -> (NodeRef, PathBuf, PathBuf) {
    let acl = cluster.dir().join("users/acl");
    fs::create_dir(acl.parent().unwrap()).unwrap();
    fs::write(&acl, "").unwrap();
    let node = cluster.add_node(&["cluster-enabled no", &format!("aclfile {}", acl.display())]);
    lines.iter().for_each(|line| cluster.configure(node, line));
    cluster.start(node);
    let main = cluster.client(node).info("server", "config_file");
    (node, main.unwrap().into(), acl)
}

#[test]
fn only_the_caller_waits_for_a_file() {
    let (mut cluster, authority) = (Cluster::new(), Authority::new());
    let mut lines = authority.directives();
    lines.push(format!("tls-port {}", crate::harness::cluster::free_port()));
    let (node, main, acl) = start(&mut cluster, &lines);
    let key = authority.path("node.key");
    let (mut caller, mut other) = (cluster.client(node), cluster.client(node));
    let set = format!("CONFIG SET tls-key-file {}", key.display());
    for (command, path) in [("CONFIG REWRITE", main), ("ACL LOAD", acl), (&set, key)] {
        for is_queued in [false, true] {
            let text = fs::read(&path).unwrap();
            fs::remove_file(&path).unwrap();
            mkfifoat(CWD, &path, Mode::RWXU).unwrap();
            if is_queued {
                caller.ok("MULTI");
                assert_eq!(caller.ask(command), "QUEUED");
            }
            send(&mut caller, if is_queued { "EXEC" } else { command });
            let mut pipe = await_reader(&mut cluster, &path);
            other.ok("SET key value");
            other.ok("CONFIG SET hz 11");
            assert!(!caller.has_input(), "{command}");
            fs::remove_file(&path).unwrap();
            fs::write(&path, &text).unwrap();
            pipe.write_all(&text).unwrap();
            drop(pipe);
            assert_eq!(words(&caller.receive().unwrap()), "OK", "{command}");
        }
    }
}

#[test]
fn a_transaction_gets_the_result_of_each_write() {
    let mut cluster = Cluster::new();
    let (node, main, acl) = start(&mut cluster, &[]);
    let (mut client, long) = (cluster.client(node), "x".repeat(200_000));
    client.ok(&format!("SET k {long}"));
    fs::remove_dir_all(acl.parent().unwrap()).unwrap();
    let error = words(&client.run("ACL SAVE"));
    assert!(error.contains("error trying to save"), "{error}");
    let queue =
        "MULTI,GET k,ACL SAVE,CONFIG SET hz 11,CONFIG REWRITE,GET k,CONFIG SET hz 12,ACL SAVE";
    queue.split(',').for_each(|it| drop(client.run(it)));
    let reply = words(&client.run("EXEC"))
        .replace(&long, "long")
        .replace(&error, "error");
    assert_eq!(reply, "long error OK OK long OK error");
    assert!(fs::read_to_string(main).unwrap().contains("hz 11"));
    assert!(
        client
            .ask("HOLDFAST REPORT")
            .contains(r#""unsaved":["hz"]"#)
    );
}

#[test]
fn changes_and_reports_do_not_wait_for_an_included_file() {
    let (mut cluster, [node, ..]) = Cluster::durable_server();
    let (mut client, pipe) = (cluster.client(node), cluster.dir().join("included"));
    mkfifoat(CWD, &pipe, Mode::RWXU).unwrap();
    let main = client.info("server", "config_file").unwrap();
    fs::write(main, format!("include {}\n", pipe.display())).unwrap();
    client.ok("CONFIG SET requirepass secret");
    let _stalled = await_reader(&mut cluster, &pipe);
    client.ok("AUTH secret");
    assert!(client.ask("HOLDFAST REPORT").contains("stale_passwords"));
    client.ok("SET key value");
}

#[test]
fn a_transaction_loads_no_certificates_that_were_not_prepared() {
    let mut cluster = Cluster::steady();
    let node = cluster.add_node(&crate::following::PLAIN);
    cluster.start(node);
    let mut client = cluster.client(node);
    client.ok("MULTI");
    client.run("CONFIG SET tls-replication yes tls-cert-file missing");
    client.run("CONFIG SET tls-key-file other");
    let reply = crate::harness::client::words(&client.run("EXEC"));
    assert!(reply.contains("depends on another CONFIG SET"), "{reply}");
}
