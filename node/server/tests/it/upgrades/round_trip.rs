//! Upgrades, rolls back, upgrades again and finalizes, node by node, with clients, proxies and
//! archivers of both releases.

use super::data::Contents;
use super::release::Release::{self, Current, Previous};
use super::release::has_level_10;
use super::{NEWEST_LEVEL, UPGRADED_LEVEL, data, wait_for_level};
use crate::exactly_once::{LONG_TIMEOUT, Workers, durability};
use crate::harness::{Client, Cluster, NodeRef};
use crate::status::expect;
use crate::{log_reader, migration};
use std::sync::mpsc::{self, RecvTimeoutError::Timeout, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

const PASSES: [Release; 3] = [Current, Previous, Current];
/// Far more MiB than a node retains of its log.
const FILLERS_MAX: usize = 32;
const COUNTERS_DB: usize = 3;

fn new_cluster() -> Cluster {
    Cluster::new()
        .common(LONG_TIMEOUT)
        // A stalled node should not cause an election.
        .common("raft-election-timeout 4000")
        .common("cluster-databases 64")
        .common("databases 64")
        .common("extended-redis-compatibility yes")
        .common("stream-node-max-entries 4")
        .common("raft-log-max-bytes 1mb")
        .common("raft-segment-bytes 1mb")
}

/// Increments keys in several slots until the sender is dropped. It checks every reply, and never
/// reconnects or retries.
fn start_counter(mut client: Client, name: usize) -> (Sender<()>, JoinHandle<()>) {
    let (stop, stopped) = mpsc::channel();
    client.ok(&format!("SELECT {COUNTERS_DB}"));
    let count = move || {
        for n in (0_u64..)
            .take_while(|_| stopped.recv_timeout(Duration::from_millis(200)) == Err(Timeout))
        {
            let reply = client.ask(&format!("INCR counter:{name}:{}", n % 8));
            assert_eq!(reply, (n / 8 + 1).to_string());
        }
    };
    (stop, std::thread::spawn(count))
}

/// A server or cluster, and the programs that use it.
struct System {
    cluster: Cluster,
    /// The processes of the proxies and the archivers.
    tools: Cluster,
    seeds: String,
    proxies: [NodeRef; 2],
    archivers: [NodeRef; 2],
    counters: Vec<(Sender<()>, JoinHandle<()>)>,
    /// The first unused database.
    next_db: usize,
    round: u64,
    expected: Contents,
}

impl System {
    fn new(cluster: Cluster) -> System {
        let ports = cluster.data_ports().into_iter();
        let seeds = Vec::from_iter(ports.map(|it| format!("127.0.0.1:{it}"))).join(",");
        let mut tools = Cluster::new();
        let proxies = [Previous, Current].map(|release| {
            let proxy = tools.add_node(&[]);
            let args = format!(
                "proxy --port {} --failover-timeout 60 {seeds}",
                tools.port(proxy)
            );
            release.spawn_with(&mut tools, proxy, &args);
            tools.wait_answers(proxy);
            proxy
        });
        let mut system = System {
            counters: proxies
                .map(|it| start_counter(tools.client(it), it.0))
                .into(),
            archivers: [(); 2].map(|()| tools.add_node(&[])),
            cluster,
            tools,
            seeds,
            proxies,
            next_db: COUNTERS_DB + 1,
            round: 0,
            expected: Contents::new(),
        };
        system.start_archivers();
        for archiver in system.archivers {
            system.tools.wait_log(archiver, "can be restored from");
        }
        system.write(NodeRef(0));
        system
    }

    fn start_archivers(&mut self) {
        for (release, archiver) in [Previous, Current].into_iter().zip(self.archivers) {
            let (archive, seeds) = (self.tools.node_dir(archiver).display(), &self.seeds);
            let args = format!("backup {archive} --from {seeds} --follow");
            release.spawn_with(&mut self.tools, archiver, &args);
        }
    }

    /// Waits until both archives have all that `primary` has acknowledged so far.
    fn wait_archived(&mut self, primary: NodeRef) {
        let mut client = self.cluster.client(primary);
        let last = log_reader::info(&mut client).last.index;
        let index = |text: String| text.split_once("index=")?.1.split(',').next()?.parse().ok();
        for field in ["durability_archive0", "durability_archive1"] {
            self.tools.wait(field, |_| {
                client.info("durability", field).and_then(index) >= Some(last)
            });
        }
    }

    /// Restores both archives with `release`, and returns the digests. Each archive is then
    /// continued by the other release's archiver.
    fn restore(&mut self, release: Release, primaries: &[NodeRef]) -> [String; 2] {
        primaries.iter().for_each(|it| self.wait_archived(*it));
        let digests = self.archivers.map(|archiver| {
            assert!(
                self.tools.stop(archiver).success(),
                "{}",
                self.tools.log(archiver)
            );
            let mut target = new_cluster();
            let node = target.add_node(&["cluster-enabled no"]);
            release.start(&mut target, &[node]);
            let archive = self.tools.node_dir(archiver).display();
            release.run(&format!("backup verify {archive}"));
            release.run(&format!(
                "restore {archive} --to 127.0.0.1:{}",
                target.port(node)
            ));
            data::assert_holds(target.client(node), &self.expected);
            target.client(node).ask("DEBUG DIGEST")
        });
        self.archivers.reverse();
        self.start_archivers();
        digests
    }

    /// Changes the settings at `node` and the data at a proxy, and rewrites all nodes' files.
    fn write(&mut self, node: NodeRef) {
        self.round += 1;
        data::change_settings(self.cluster.client(node), self.round);
        for node in self.cluster.nodes() {
            self.cluster.client(node).ok("CONFIG REWRITE");
        }
        self.proxies.reverse();
        data::write(self.tools.client(self.proxies[0]), self.round);
        self.expected = data::read(self.tools.client(self.proxies[1]));
    }

    /// Checks that nothing has changed since the last [`System::write`].
    fn check(&mut self) {
        assert!(
            !self.counters.iter().any(|it| it.1.is_finished()),
            "a counter has failed"
        );
        data::assert_holds(self.tools.client(self.proxies[0]), &self.expected);
        let nodes = Vec::from_iter(self.cluster.nodes());
        for (group, members) in [
            (&mut self.cluster, &nodes[..]),
            (&mut self.tools, &self.proxies[..]),
        ] {
            for node in members {
                group.wait(&format!("the settings at {}", group.port(*node)), |it| {
                    data::has_settings(it.client(*node), self.round)
                });
            }
        }
    }

    /// Returns the primary and the replica of a durable server.
    fn roles(&mut self) -> [NodeRef; 2] {
        let primary = self.cluster.primary();
        [primary, NodeRef(1 - primary.0)]
    }

    fn check_replica(&mut self) {
        let [primary, replica] = self.roles();
        let last = log_reader::info(&mut self.cluster.client(primary))
            .last
            .index;
        self.cluster.wait("the replica", |it| {
            durability(it, replica, "log_applied") >= last
        });
        data::assert_holds(self.cluster.client(replica), &self.expected);
    }

    fn stop_counters(&mut self) {
        for (stop, thread) in self.counters.drain(..) {
            drop(stop);
            thread.join().unwrap();
        }
    }

    /// Runs `change` on a durable server, while transactions, scripts and blocked commands are in
    /// flight at one of the proxies.
    fn under_load(&mut self, change: impl FnOnce(&mut Cluster)) {
        let workers = Workers::start(&self.tools, self.proxies[0], self.next_db);
        self.next_db += 1;
        // Before release 1.0, a proxy's first `WATCH` does not survive a failover.
        workers.wait_for_progress(&mut self.cluster);
        change(&mut self.cluster);
        workers.finish(&mut self.cluster);
        self.cluster.wait_complete(3);
        self.check();
    }

    /// Replaces the disk of a durable server's replica, which then loads the primary's snapshot.
    fn replace_replica(&mut self, release: Release) {
        let [primary, replica] = self.roles();
        self.cluster.kill(replica);
        self.cluster.wipe(replica);
        let mut client = self.cluster.client(primary);
        client.ok(&format!("SELECT {COUNTERS_DB}"));
        let last = log_reader::info(&mut client).last.index;
        let filler = format!("SET filler {}", "x".repeat(1 << 20));
        for _ in 0..FILLERS_MAX {
            client.ok(&filler);
            client.ask("DEL filler");
            self.wait_archived(primary);
            if log_reader::info(&mut client).first.index > last {
                break;
            }
        }
        let start = self.cluster.log(replica).len();
        release.start(&mut self.cluster, &[replica]);
        self.cluster.wait("the snapshot", |it| {
            it.log(replica)[start..].contains("snapshot installed")
        });
        self.cluster.wait_complete(3);
    }
}

fn previous_server() -> (System, [NodeRef; 3]) {
    let mut cluster = new_cluster();
    let nodes @ [a, b, witness] = cluster.plan_durable_server();
    Previous.start(&mut cluster, &nodes);
    cluster.wait_settled([a, b], witness);
    (System::new(cluster), nodes)
}

#[test]
fn each_release_takes_over_from_the_snapshot_and_the_log_of_the_other() {
    let (mut system, [a, b, witness]) = previous_server();
    Current.restart(&mut system.cluster, a);
    for _ in 0..2 {
        let [primary, replica] = system.roles();
        system.write(primary);
        system.replace_replica(if replica == a { Current } else { Previous });
        system.check_replica();
        system.write(replica);
        system.cluster.wait_settled([a, b], witness);
        system.under_load(|it| {
            it.client(primary).ok("FAILOVER");
            it.wait("the failover", |it| it.primary() == replica);
        });
    }
    system.stop_counters();
    system.cluster.wait_same_data(&[a, b]);
}

#[test]
fn a_server_is_upgraded_rolled_back_and_finalized() {
    let (mut system, [a, b, witness]) = previous_server();
    for release in PASSES {
        for node in [a, b] {
            system.under_load(|it| {
                release.restart(it, node);
                if node == a {
                    it.wait_complete(3);
                    release.restart(it, witness);
                }
            });
            system.write(node);
            system.check_replica();
        }
        let level = match has_level_10() {
            true => "10",
            false => UPGRADED_LEVEL,
        };
        wait_for_level(&mut system.cluster, &[a, b], level);
        if release == Previous {
            let primary = system.cluster.primary();
            system.restore(Previous, &[primary]);
        }
    }
    system.under_load(|it| {
        expect(it, "upgrade finalize -y", a, 0, "inalized");
        wait_for_level(it, &[a, b], NEWEST_LEVEL);
    });
    system.write(a);
    system.check();
    system.stop_counters();
    system.cluster.wait_same_data(&[a, b]);
    let primary = system.cluster.primary();
    for digest in system.restore(Current, &[primary]) {
        assert_eq!(digest, system.cluster.client(primary).ask("DEBUG DIGEST"));
    }
}

/// The first and the last slot never move.
fn primaries(cluster: &mut Cluster) -> [NodeRef; 2] {
    [0, 16383].map(|slot| cluster.primary_of(slot))
}

/// Moves nearly all slots of the first shard to the second, and back.
fn move_slots(system: &mut System) {
    for (from, to) in [(0, 1), (1, 0)] {
        let cluster = &mut system.cluster;
        let primaries = primaries(cluster);
        let target = cluster.id(primaries[to]);
        let line = format!("CLUSTER MIGRATESLOTS SLOTSRANGE 1 8000 NODE {target}");
        cluster.wait("the migration to start", |it| {
            it.client(primaries[from]).run(&line).is_ok()
        });
        assert_eq!(migration::wait_settled(cluster, 1), primaries[to]);
        system.check();
        system.write(primaries[to]);
    }
}

#[test]
fn a_cluster_is_upgraded_rolled_back_and_finalized() {
    let mut cluster = new_cluster();
    let shards = [[(); 2]; 2].map(|it| it.map(|()| cluster.add_node(&["durability quorum"])));
    let ([[a, b], [c, d]], witness) = (shards, cluster.add_witness());
    Previous.start(&mut cluster, &[a, b, c, d, witness]);
    cluster.add_slots(a, 0, 8191);
    cluster.add_slots(c, 8192, 16383);
    cluster.meet_all();
    for [primary, replica] in shards {
        cluster.replicate(replica, primary);
        cluster.replicate(witness, primary);
    }
    let settle = |cluster: &mut Cluster| {
        shards
            .into_iter()
            .for_each(|it| cluster.wait_settled(it, witness));
        cluster.wait_healthy();
    };
    settle(&mut cluster);
    let mut system = System::new(cluster);
    for release in PASSES {
        for node in [a, b, witness, c, d] {
            release.restart(&mut system.cluster, node);
            settle(&mut system.cluster);
            // The shards now run different releases.
            if (release, node) == (Previous, witness) {
                move_slots(&mut system);
            }
        }
        system.check();
        system.write(a);
        if release == Previous {
            let primaries = primaries(&mut system.cluster);
            system.restore(Previous, &primaries);
        }
    }
    expect(&mut system.cluster, "upgrade finalize -y", a, 0, "inalized");
    wait_for_level(&mut system.cluster, &[a, b, c, d], NEWEST_LEVEL);
    move_slots(&mut system);
    system.stop_counters();
    shards
        .iter()
        .for_each(|it| system.cluster.wait_same_data(it));
    let primaries = primaries(&mut system.cluster);
    let [first, second] = system.restore(Current, &primaries);
    assert_eq!(first, second);
}
