//! Tests `holdfast standby` with durable servers and clusters of one shard.

use crate::harness::client::words;
use crate::harness::cluster::{TIME_LIMIT, free_port, wait_until};
use crate::harness::{Client, Cluster, Load};
use crate::maintenance::Balancer;
use crate::proxy::{Proxy, check};
use crate::proxy_logins::set_user;
use crate::tiering_durable::bulky;
use crate::tools;
use holdfast_feed::{Batch, Start};
use holdfast_ids::SlotRanges;
use holdfast_standby::{Action, Pairing, Report, Request, Wire};
use std::collections::BTreeSet;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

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
pub fn lone_server() -> (Cluster, u16) {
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

fn report(site: &mut Cluster) -> Report {
    let reply = primary(site).run("HOLDFAST STANDBY STATUS");
    Report::decode(reply.as_bytes().expect("a string")).expect("a report")
}

fn pairing(site: &mut Cluster) -> Pairing {
    report(site).pairing.expect("a pairing")
}

/// Sends a change until its result shows.
fn change(site: &mut Cluster, action: Action) {
    let change = Box::new(pairing(site).change(action));
    let args = Request::Change(change).to_args();
    let args = Vec::from_iter(args.iter().map(Vec::as_slice));
    let state = |site: &mut Cluster| report(site).pairing.map(|it| (it.role.name(), it.copy));
    let before = state(site);
    site.wait("the change", |site| {
        let reply = words(&primary(site).try_call(&args).expect("a reply"));
        assert!(reply == "OK" || reply.contains("TRYAGAIN"), "{reply}");
        state(site) != before
    });
}

/// Performs the first step of a switchover.
fn demote(site: &mut Cluster) {
    change(site, Action::Demote);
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
    assert_read_only(&mut west);
    succeed(&format!("promote --to {to}"));
    let output = succeed(&format!("promote --to {to}"));
    assert!(output.contains("nothing was changed"), "{output}");
    primary(&mut west).ok("SET later 1");

    east.start(old);
    east.wait("the fence", |site| !pairing(site).role.is_source());
    let error = primary(&mut east).error("SET stray 1");
    assert!(error.starts_with("READONLY This site is fenced"), "{error}");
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

/// Empties a standby for a copy that never begins. A cluster keeps one slot.
fn reset(site: &mut Cluster) {
    let current = pairing(site);
    let reset = Action::Reset {
        generation: current.generation + 2,
        copy: !current.copy,
        terms: current.terms,
        slots: SlotRanges::single(0),
        replace: true,
    };
    change(site, reset);
}

/// Starts a cluster of one node, and returns it with its port.
fn lone_cluster() -> (Cluster, u16) {
    let mut site = Cluster::new();
    let node = site.add_node(&["durability quorum"]);
    site.start(node);
    site.add_slots(node, 0, 16383);
    site.wait_healthy();
    let port = site.port(node);
    (site, port)
}

#[test]
fn an_interrupted_removal_of_an_incomplete_cluster_resumes() {
    let ((_east, from), (mut west, to)) = (lone_cluster(), lone_cluster());
    let slots = |site: &mut Cluster| report(site).slots.len();
    for node in [from, to] {
        succeed(&format!("create --from {from} --to {to}"));
        reset(&mut west);
        west.wait("the reset", |site| slots(site) == 1);
        change(&mut west, Action::Remove);
        succeed(&format!("remove --node {node}"));
        assert_eq!(slots(&mut west), 16384);
    }
}

#[test]
fn a_backup_of_an_incomplete_standby_times_out() {
    let ((_east, from), (mut west, to)) = (lone_server(), lone_server());
    succeed(&format!("create --from {from} --to {to}"));
    reset(&mut west);
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    command.arg("backup").arg(west.dir().join("archive"));
    command.args(["--from", &to.to_string(), "--timeout", "1"]);
    let began = Instant::now();
    let (is_done, output) = tools::run(&mut command, TIME_LIMIT);
    assert!(!is_done && output.contains("initial copy"), "{output}");
    // A backup waits at least this long for a node that is writing a snapshot.
    assert!(began.elapsed() < Duration::from_secs(10), "{output}");
}

fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.expect("a valid clock").as_millis() as u64
}

/// Reads the primary's log like an archiver.
fn read_log(site: &mut Cluster, start: Start) -> Result<Batch, String> {
    let args = holdfast_feed::Request::Read(holdfast_feed::Read::new(start)).words();
    let args = Vec::from_iter(args.iter().map(AsRef::as_ref));
    match primary(site).try_call(&args).expect("a reply") {
        reply if reply.as_bytes().is_none() => Err(words(&reply)),
        reply => Ok(
            Batch::decode(reply.as_bytes().expect("a string").to_vec().into()).expect("a batch"),
        ),
    }
}

#[test]
fn the_log_of_a_standby_begins_after_its_copy() {
    let ((mut east, from), (mut west, to)) = (lone_server(), lone_server());
    primary(&mut east).ok("SET copied 1");
    let before = read_log(&mut west, Start::Last).expect("a batch").next;
    succeed(&format!("create --from {from} --to {to}"));
    let error = read_log(&mut west, Start::At(before)).expect_err("a gap");
    assert!(error.contains("LOGHISTORY"), "{error}");
    primary(&mut east).ok("SET later 1");
    west.wait("only the later write", |site| {
        read_log(site, Start::First).is_ok_and(|it| it.records.len() == 1)
            && primary(site).ask("DBSIZE") == "2"
    });
}

#[test]
fn a_standby_copies_a_snapshot_of_many_pieces() {
    let ((mut east, from), (mut west, to)) = (lone_server(), lone_server());
    // About 10 MB that compress poorly.
    let mut source = primary(&mut east);
    (0..160).for_each(|n| source.ok(&format!("SET {n} {}", bulky(n))));
    succeed(&format!("create --from {from} --to {to}"));
    let mut copy = primary(&mut west);
    for n in 0..160 {
        assert!(copy.ask(&format!("GET {n}")) == bulky(n), "{n}");
    }
}

#[test]
fn a_blocked_reader_of_a_standby_gets_the_write_that_wakes_it() {
    let ((mut east, from), (mut west, to)) = (lone_server(), lone_server());
    succeed(&format!("create --from {from} --to {to}"));
    let (mut writer, mut reader) = (primary(&mut east), primary(&mut west));
    let request = holdfast_feed::Request::Read(holdfast_feed::Read {
        block_ms: holdfast_feed::BLOCK_MS_MAX,
        ..holdfast_feed::Read::new(Start::Last)
    });
    let read = std::thread::spawn(move || crate::log_reader::call(&mut reader, request));
    wait_until("the read to end", || {
        writer.ok("SET key 1");
        read.is_finished()
    });
    let reply = read.join().expect("no panic").expect("a batch");
    assert_ne!(Batch::decode(reply.into()).expect("valid").records, []);
}

#[test]
fn the_log_of_a_standby_claims_only_times_whose_writes_it_has() {
    let ((mut east, from), (mut west, to)) = (lone_server(), lone_server());
    let (source, standby) = (east.primary(), west.primary());
    succeed(&format!("create --from {from} --to {to}"));
    let position = |site: &mut Cluster| {
        let info = primary(site).run("HOLDFAST LOG INFO");
        let info = info.as_bytes().expect("a string").to_vec();
        Start::At(
            holdfast_feed::LogInfo::decode(info.into())
                .expect("info")
                .last,
        )
    };
    let starts = [position(&mut east), position(&mut west)];

    // The standby misses two writes that are too far apart to share an entry.
    west.kill(standby);
    east.client(source).ok("SET first 1");
    let later_ms = now_ms() + 200;
    wait_until("time to pass", || now_ms() > later_ms);
    east.client(source).ok("SET second 1");
    let times = |it: &Batch| Vec::from_iter(it.records.iter().map(|it| it.time_ms));
    let written = times(&read_log(&mut east, starts[0]).expect("a batch"));
    west.start(standby);
    west.wait("the writes", |site| primary(site).ask("DBSIZE") == "2");
    let asked_ms = now_ms();
    east.client(source).ok("SET third 1");
    west.wait("a progress marker", |site| {
        let batch = read_log(site, starts[1]).ok();
        batch
            .filter(|it| it.complete_ms >= Some(asked_ms))
            .is_some_and(|batch| {
                assert_eq!(times(&batch)[..2], written);
                true
            })
    });

    east.kill(source);
    let error = read_log(&mut west, Start::Last).expect_err("no marker");
    assert!(error.contains("not up to date"), "{error}");
}

#[test]
fn create_through_port_forwards_records_the_addresses_of_the_nodes() {
    let ((mut east, from), (mut west, to)) = (lone_server(), lone_server());
    let [near, far] = [from, to].map(|it| Balancer::start(it).port);
    succeed(&format!("create --from {near} --to {far}"));
    for (site, port) in [(&mut east, to), (&mut west, from)] {
        assert_eq!(pairing(site).terms.seeds, [format!("127.0.0.1:{port}")]);
    }
}

#[test]
fn a_scan_misses_nothing_across_switchovers() {
    const COUNT: usize = 2000;
    let ((mut east, from), (mut west, to)) = (lone_server(), lone_server());
    let mut clients = [primary(&mut east), primary(&mut west)];
    let names = Vec::from_iter((0..COUNT).map(|n| format!("m{n}")));
    let pairs = |format: fn(&String) -> String| Vec::from_iter(names.iter().map(format)).join(" ");
    clients[0].run(&format!("MSET {}", pairs(|it| format!("{it} 1"))));
    clients[0].run(&format!("HSET hash {}", pairs(|it| format!("{it} 1"))));
    clients[0].run(&format!("ZADD zset {}", pairs(|it| format!("1 {it}"))));
    clients[0].run(&format!("SADD set {}", names.join(" ")));
    succeed(&format!("create --from {from} --to {to}"));
    for (source, target) in [(0, to), (1, from)] {
        let commands = ["SCAN", "HSCAN hash", "ZSCAN zset", "SSCAN set"];
        let mut scans = commands.map(|it| (it, "0".to_owned(), BTreeSet::new()));
        for (site, count) in [(source, COUNT / 2), (1 - source, COUNT * 10)] {
            for (command, cursor, found) in &mut scans {
                let reply = words(&clients[site].run(&format!("{command} {cursor} COUNT {count}")));
                let mut words = reply.split(' ').map(String::from);
                *cursor = words.next().expect("a cursor");
                found.extend(words.filter(|it| it.starts_with('m')));
                assert_eq!(cursor == "0", site != source, "{command}");
            }
            succeed(&format!("switchover --to {target}"));
        }
        for (command, _, found) in scans {
            assert_eq!(found.len(), COUNT, "{command}");
        }
    }
}

#[test]
fn logins_at_a_restricted_proxy_outlast_a_new_key_and_a_switchover() {
    let ((mut east, from), (mut west, to)) = (lone_server(), lone_server());
    set_user(&mut east, "px own", "+holdfast|nodes");
    set_user(&mut east, "ann pw", "~* +@all");
    succeed(&format!("create --from {from} --to {to}"));
    let sites = format!("127.0.0.1:{from} --standby 127.0.0.1:{to}");
    let proxy = Proxy::spawn(&format!("{sites} --user px"), "own");
    proxy.wait_for("/metrics", "holdfast_proxy_all_slots_served 1");
    let mut ann = proxy.client();
    check(&mut ann, &[("AUTH ann pw", "OK"), ("INCR n", "1")]);

    for site in [&mut east, &mut west] {
        let mut terms = pairing(site).terms;
        (terms.key.id, terms.key.secret) = (!terms.key.id, [7; 32]);
        let change = Box::new(pairing(site).change(Action::Update { terms }));
        let args = Request::Change(change).to_args();
        let args = Vec::from_iter(args.iter().map(Vec::as_slice));
        site.wait("the new key", |site| {
            primary(site).try_call(&args).expect("a reply").is_ok()
        });
    }
    check(&mut ann, &[("INCR n", "2")]);
    // The standby's new link must verify the login by its voucher alone.
    let node = west.primary();
    west.kill(node);
    west.start(node);
    west.primary();
    succeed(&format!("switchover --to {to}"));
    check(&mut ann, &[("INCR n", "3")]);
}

#[test]
fn commands_work_through_load_balancers() {
    let mut sites = [(); 2].map(|()| Cluster::durable_server());
    let mut balancers = || {
        sites.each_mut().map(|(site, [.., witness])| {
            let primary = site.primary();
            Balancer::start_with_first(site.port(primary), site.port(*witness)).port
        })
    };
    let [from, to] = balancers();
    succeed(&format!("create --from {from} --to {to}"));
    let [from, to] = balancers();
    succeed(&format!("switchover --from {from} --to {to}"));
    let [(east, _), (west, _)] = &mut sites;
    assert_read_only(east);
    primary(west).ok("SET moved 1");
}

#[test]
fn create_refuses_a_primary_that_only_its_peers_can_reach() {
    let ((mut east, from), (_west, to)) = (lone_cluster(), lone_cluster());
    let (first, hidden) = (east.primary(), east.add_node(&["durability quorum"]));
    east.configure(hidden, &format!("cluster-announce-port {}", free_port()));
    east.configure(
        hidden,
        &format!("cluster-announce-bus-port {}", east.cluster_port(hidden)),
    );
    east.start(hidden);
    east.client(first).ok("CLUSTER DELSLOTS 0");
    east.add_slots(hidden, 0, 0);
    east.meet_all();
    east.wait("the second shard", |site| {
        let info = site.client(first).ask("CLUSTER INFO");
        info.contains("cluster_size:2")
    });
    fail(&format!("create --from {from} --to {to}"), "port-forward");
}
