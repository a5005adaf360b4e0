//! One compared system in the model, and the checks that the model applies to it.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use holdfast_bench::plan::{Load, Pace, Plan};
use holdfast_bench::run::Outcome;

use super::disk::{self, Disk, Field};
use crate::append_only::rewrite_once;
use crate::durable::links::{Store, plan_holdfast};
use crate::durable::relay;
use crate::support::harness::client::encode;
use crate::support::harness::{Cluster, NodeRef};
use crate::support::servers::{STANDALONE, connect, take_snapshot, wait_linked, wait_streaming};
use crate::support::{isolation, load};

pub const ROUND_TRIP: Duration = Duration::from_millis(1);

#[derive(Clone, Copy)]
pub enum Role {
    Primary,
    Replica,
}

/// `SET`s that cycle through a number of keys. Each value size has its own keys.
#[derive(Clone, Copy)]
pub struct Writes {
    pub keys: u64,
    pub value_bytes: u64,
}

pub struct System {
    name: &'static str,
    is_holdfast: bool,
    pub cluster: Cluster,
    /// The data nodes, by [`Role`].
    nodes: [NodeRef; 2],
    disks: Vec<Disk>,
}

/// Without compression, the disk limits a snapshot, and not the CPU.
fn new_cluster() -> Cluster {
    Cluster::in_dir(&isolation::memory_dir())
        .common("save \"\"")
        .common("rdbcompression no")
}

impl System {
    pub fn holdfast() -> System {
        let mut cluster = new_cluster()
            .common("raft-log-max-replay 0")
            .common("raft-log-max-bytes 64gb");
        plan_holdfast(&mut cluster, ROUND_TRIP);
        let disks = disk::start_all(&mut cluster);
        let primary = cluster.settle();
        System {
            name: "Holdfast",
            is_holdfast: true,
            cluster,
            nodes: [primary, 1 - primary].map(NodeRef),
            disks,
        }
    }

    pub fn peer(name: &'static str, program: PathBuf) -> System {
        let durable = [
            "appendonly yes",
            "appendfsync always",
            "auto-aof-rewrite-percentage 0",
            "repl-diskless-sync-delay 0",
        ];
        let (mut cluster, config) = (new_cluster(), [&STANDALONE[..], &durable].concat());
        let nodes = [(); 2].map(|()| cluster.add_program(program.clone(), &config, false));
        let disks = disk::start_all(&mut cluster);
        let [primary, replica] = nodes.map(|node| cluster.port(node));
        let relay = relay::delayed(primary, ROUND_TRIP);
        connect(replica).ok(&format!("REPLICAOF 127.0.0.1 {relay}"));
        wait_linked(replica);
        wait_streaming([primary, replica]);
        System {
            name,
            is_holdfast: false,
            cluster,
            nodes,
            disks,
        }
    }

    fn port(&self, role: Role) -> u16 {
        self.cluster.port(self.nodes[role as usize])
    }

    pub fn disk(&self, role: Role) -> &Disk {
        &self.disks[self.nodes[role as usize].0]
    }

    /// Ends the run unless `condition` holds.
    #[track_caller]
    pub fn require(&self, condition: bool, otherwise: &str) {
        assert!(
            condition,
            "the cloud model is not in effect for {}: {otherwise}",
            self.name
        );
    }

    /// Lets `run` execute a load of durable writes, and verifies that they passed through the model.
    pub fn write<T>(
        &self,
        load: &Load,
        writes: Writes,
        run: impl FnOnce(&Plan) -> (T, Outcome),
    ) -> (T, Outcome) {
        let (value, is_holdfast) = (vec![b'x'; writes.value_bytes as usize], self.is_holdfast);
        let work = load::encoded(move |out, n| {
            let key = format!("{}:{}", value.len(), n % writes.keys);
            encode(out, &[b"SET", key.as_bytes(), &value]);
            if is_holdfast {
                return 1;
            }
            encode(out, &[b"WAIT", b"1", b"0"]);
            2
        });
        let flushed = || self.disks.iter().map(|disk| disk.get(Field::Bytes));
        let (flushed_before, relayed_before) = (Vec::from_iter(flushed()), relay::bytes());
        let primary = self.port(Role::Primary);
        let term = || connect(primary).info("durability", "durability_term");
        let term_before = term();

        let (result, outcome) = run(&load::plan(primary, load, &work));

        let role = connect(primary).info("replication", "role");
        let has_led = role.as_deref() == Some("master") && term() == term_before;
        assert!(has_led, "the primary has changed: use an idle machine");
        let bytes = outcome.tally.done() * writes.value_bytes;
        let copies = flushed()
            .zip(flushed_before)
            .filter(|(after, before)| after - before >= bytes);
        self.require(
            copies.count() >= 2,
            "writes bypassed the disks; the server must support LD_PRELOAD",
        );
        self.require(
            relay::bytes() - relayed_before >= bytes,
            "writes bypassed the relays",
        );
        let fastest = Duration::from_nanos(match load.pace {
            Pace::Closed => outcome.tally.total().latency.min(),
            // Here, `latency` includes writes that were still unsent at the end.
            Pace::Open { .. } => outcome.tally.total().service.min(),
        });
        self.require(
            fastest >= ROUND_TRIP + disk::SYNC,
            &format!("a write took {fastest:?}, less than a round trip and a sync"),
        );
        (result, outcome)
    }

    /// Makes a node write the snapshot that compacts its log, which must have at least `bytes`.
    pub fn snapshot(&self, role: Role, bytes: u64) {
        let mut client = connect(self.port(role));
        let (begin, before) = (Instant::now(), self.disk(role).get(Field::Bytes));
        if self.is_holdfast {
            take_snapshot(&mut client);
        } else {
            rewrite_once(&mut client, || {});
        }
        let flushed = self.disk(role).get(Field::Bytes) - before;
        self.require(
            flushed >= bytes && begin.elapsed() >= disk::transfer_time(bytes),
            "a snapshot bypassed the disk",
        );
    }
}
