//! Tests `holdfast standby` with two durable servers.

use crate::harness::client::words;
use crate::harness::cluster::{TIME_LIMIT, wait_until};
use crate::harness::{Client, Cluster, Load};
use crate::tools;
use holdfast_standby::{Action, Pairing, Report, Request, Wire};
use std::process::Command;

fn standby(line: &str) -> (bool, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    tools::run(command.arg("standby").args(line.split(' ')), TIME_LIMIT * 2)
}

#[track_caller]
pub fn succeed(line: &str) -> String {
    let (is_done, output) = standby(&format!("{line} --yes"));
    assert!(is_done, "{output}");
    output
}

#[track_caller]
fn fail(line: &str, reason: &str) {
    let (is_done, output) = standby(line);
    assert!(!is_done && output.contains(reason), "{output}");
}

/// Starts a durable server of one node, and returns it with its port.
fn lone_server() -> (Cluster, u16) {
    let mut site = Cluster::new();
    let node = site.add_node(&["cluster-enabled no", "durability quorum"]);
    let port = site.port(node);
    site.configure(
        node,
        &format!("durable-nodes 127.0.0.1:{port}@{}", site.cluster_port(node)),
    );
    site.start(node);
    site.primary();
    (site, port)
}

fn primary(site: &mut Cluster) -> Client {
    let node = site.primary();
    site.client(node)
}

#[track_caller]
fn assert_read_only(site: &mut Cluster) {
    let error = primary(site).error("SET stray 1");
    assert!(error.starts_with("READONLY"), "{error}");
}

fn pairing(site: &mut Cluster) -> Pairing {
    let reply = primary(site).run("HOLDFAST STANDBY STATUS");
    let report = Report::decode(reply.as_bytes().expect("a string")).expect("a report");
    report.pairing.expect("a pairing")
}

/// Performs the first step of a switchover.
fn demote(site: &mut Cluster) {
    let args = Request::Change(Box::new(pairing(site).change(Action::Demote))).to_args();
    let args = Vec::from_iter(args.iter().map(Vec::as_slice));
    site.wait("the demotion", |site| {
        let reply = words(&primary(site).try_call(&args).expect("a reply"));
        assert!(reply == "OK" || reply.contains("TRYAGAIN"), "{reply}");
        !pairing(site).role.is_source()
    });
}

#[test]
fn interrupted_switchover_survives_failovers_and_loses_no_write() {
    let (mut east, [a, ..]) = Cluster::durable_server();
    let (mut west, [.., witness]) = Cluster::durable_server();
    let (from, to) = (east.port(a), west.port(witness));
    let load = Load::start(&east, "east", 2);
    load.wait_for(50, TIME_LIMIT);
    succeed(&format!("create --from {from} --to {to}"));

    // Naming the source cancels a switchover.
    demote(&mut east);
    succeed(&format!("switchover --to {from}"));
    load.wait_for(50, TIME_LIMIT);

    demote(&mut east);
    for site in [&mut east, &mut west] {
        let node = site.primary();
        site.kill(node);
        assert_read_only(site);
        site.start(node);
    }
    succeed(&format!("switchover --to {to}"));
    load.finish().assert_nothing_lost(&mut west.router());
    assert_read_only(&mut east);

    let (copy, load) = (pairing(&mut east).copy, Load::start(&west, "west", 2));
    load.wait_for(50, TIME_LIMIT);
    succeed(&format!("switchover --to {from}"));
    load.finish().assert_nothing_lost(&mut east.router());
    assert_read_only(&mut west);
    assert_eq!(pairing(&mut east).copy, copy);
}

#[test]
fn returning_source_is_fenced_and_its_unshipped_writes_are_saved() {
    let ((mut east, from), (mut west, to)) = (lone_server(), lone_server());
    let (old, new) = (east.primary(), west.primary());
    east.client(old).ok("SET copied 1");
    succeed(&format!("create --from {from} --to {to}"));
    west.kill(new);
    east.client(old).ok("SET unshipped 1");
    east.kill(old);
    west.start(new);
    fail(&format!("switchover --to {to} --yes"), "standby promote");
    fail(&format!("promote --to {to}"), "has all writes up to");
    let error = primary(&mut west).error("HOLDFAST LOG READ LAST");
    assert!(error.contains("not up to date"), "{error}");
    assert_read_only(&mut west);
    succeed(&format!("promote --to {to}"));
    primary(&mut west).ok("SET later 1");

    east.start(old);
    east.wait("the fence", |site| !pairing(site).role.is_source());
    assert_read_only(&mut east);
    let dir = east.dir().join("lost");
    let rejoin = format!(
        "create --from {to} --to {from} --save-dir {}",
        dir.display()
    );
    std::fs::write(&dir, "").expect("a file in the directory's place");
    fail(&format!("{rejoin} --yes"), "cannot save");
    std::fs::remove_file(&dir).expect("removed");
    succeed(&rejoin);
    let file = dir
        .read_dir()
        .expect("a directory")
        .flatten()
        .next()
        .expect("a file");
    let saved = std::fs::read_to_string(file.path()).expect("commands");
    assert!(
        saved.contains("unshipped") && !saved.contains("copied"),
        "{saved}"
    );

    succeed(&format!("remove --node {from}"));
    for mut client in [primary(&mut east), primary(&mut west)] {
        assert_eq!(client.ask("EXISTS unshipped"), "0");
        assert_eq!(client.ask("DEL copied later"), "2");
    }
}

#[test]
fn create_checks_the_target_and_replaces_its_login() {
    let ((mut east, from), (mut west, to)) = (lone_server(), lone_server());
    let (mut source, mut target) = (primary(&mut east), primary(&mut west));
    let create = format!("create --from {from} --to {to}");
    fail(
        &format!("create --from {from} --to {from}"),
        "same deployment",
    );
    let unlisted = west.add_node(&["cluster-enabled no", "durability quorum"]);
    west.start(unlisted);
    fail(
        &format!("create --from {from} --to {}", west.port(unlisted)),
        "durable-nodes",
    );
    fail(&create, "--yes");
    target.ok("SET own 1");
    fail(&format!("{create} --yes"), "has data");
    assert_eq!(source.ask("SETRANGE large 4000000 x"), "4000001");
    target.ok("CONFIG SET maxmemory 2mb");
    fail(&format!("{create} --replace --yes"), "maxmemory");
    target.ok("CONFIG SET maxmemory 0");

    source.ok("CONFIG SET requirepass east");
    target.ok("CONFIG SET requirepass west");
    fail(&format!("{create} -a east"), "rejects the login");
    let create = format!("{create} --from-password east --to-password west");
    succeed(&format!("{create} --replace"));
    succeed(&create);
    let mut target = Client::connect(to).expect("a connection");
    target.ok("AUTH east");
    assert_eq!(words(&target.run("KEYS *")), "large");
    source.ok("SET later 1");
    wait_until("the write to arrive", || target.ask("EXISTS later") == "1");

    target.ok("CONFIG SET maxmemory 2mb");
    fail(
        &format!("switchover --to {to} -a east --yes"),
        "--ignore-maxmemory",
    );
    fail(&format!("promote --to {to} -a east"), "raise its maxmemory");
    target.ok("CONFIG SET maxmemory 0");

    drop(east);
    let output = succeed(&format!("remove --node {to} -a east"));
    assert!(output.contains("other site is unavailable"), "{output}");
    target.ok("SET own 1");
}
