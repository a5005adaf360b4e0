//! Writes that are on two disks before they are acknowledged, in Holdfast and in other servers.

use std::path::Path;
use std::time::Duration;

use crate::generator::{self, Figures, Spec};
use crate::harness::client::encode;
use crate::harness::{Cluster, NodeRef};
use crate::process::cpu_time;

const VALUE: [u8; 100] = [b'x'; 100];
const KEYS: u64 = 100_000;

/// The key of the `n`-th request.
pub fn key(n: u64) -> String {
    format!("key:{}", n.wrapping_mul(0x9E37_79B9_7F4A_7C15) % KEYS)
}

/// Appends the `n`-th `SET`.
pub fn set(out: &mut Vec<u8>, n: u64) {
    encode(out, &[b"SET", key(n).as_bytes(), &VALUE]);
}

fn set_and_wait(out: &mut Vec<u8>, n: u64) {
    set(out, n);
    encode(out, &[b"WAIT", b"1", b"0"]);
}

/// The running processes of one durable deployment.
pub struct Deployment {
    pub cluster: Cluster,
    /// The primary of a Valkey or Redis deployment, where each write is followed by `WAIT 1`.
    /// `None` for Holdfast, whose shard elects its primary.
    fixed_primary: Option<NodeRef>,
}

impl Deployment {
    /// Two data nodes and a witness, in this order, with `durability quorum`.
    pub fn holdfast() -> Deployment {
        let mut cluster = Cluster::in_dir(&crate::output_dir());
        cluster.add_durable_shard();
        Deployment {
            cluster,
            fixed_primary: None,
        }
    }

    /// A primary and a replica of Valkey or Redis, both with `appendfsync always`.
    pub fn replicated(program: &Path) -> Deployment {
        let mut cluster = Cluster::in_dir(&crate::output_dir());
        let config = [
            "cluster-enabled no",
            "save \"\"",
            "appendonly yes",
            "appendfsync always",
            "repl-diskless-sync-delay 0",
        ];
        let [primary, replica] =
            [(); 2].map(|()| cluster.add_program(program.into(), &config, false));
        cluster.start_all();
        let follow = format!("REPLICAOF 127.0.0.1 {}", cluster.port(primary));
        cluster.client(replica).ok(&follow);
        cluster.wait("the replica to be in sync", |cluster| {
            let mut client = cluster.client(replica);
            client.info("replication", "master_link_status").as_deref() == Some("up")
        });
        Deployment {
            cluster,
            fixed_primary: Some(primary),
        }
    }

    pub fn primary(&mut self) -> NodeRef {
        let fixed = self.fixed_primary;
        fixed.unwrap_or_else(|| self.cluster.primary_of(0))
    }

    /// Loads the primary with durable writes; see [`measured`] for the result.
    pub fn write(
        &mut self,
        clients: usize,
        warm_up: Duration,
        duration: Duration,
    ) -> (Figures, f64) {
        let primary = self.primary();
        let nodes = self.cluster.nodes();
        let pids: Vec<u32> = nodes.map(|node| self.cluster.pid(node)).collect();
        let waits = self.fixed_primary.is_some();
        let spec = Spec {
            port: self.cluster.port(primary),
            connections: clients,
            warm_up,
            duration,
            request: if waits { &set_and_wait } else { &set },
            replies: if waits { 2 } else { 1 },
        };
        let result = measured(&pids, &spec);
        // Discard the result by panicking unless the server is still healthy after the load.
        assert_eq!(self.cluster.client(primary).ask("PING"), "PONG");
        result
    }
}

/// Runs the load. Returns its results and the servers' CPU time per request, in microseconds.
pub fn measured(pids: &[u32], spec: &Spec) -> (Figures, f64) {
    let used = || pids.iter().map(|pid| cpu_time(*pid)).sum::<Duration>();
    let before = used();
    let figures = generator::run(spec);
    let cpu = (used() - before).as_secs_f64() * 1e6 / figures.sent.max(1) as f64;
    (figures, cpu)
}
