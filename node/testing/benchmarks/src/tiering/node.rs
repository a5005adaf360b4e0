//! One server with the data set, and its configuration.

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use holdfast_bench::plan::{Load, Work};

use super::{data_bytes, keys, memory_bytes, work};
use crate::support::harness::{Client, Cluster, NodeRef, text};
use crate::support::load::{self, Measurement};
use crate::support::process::{peak_bytes, wait_idle};
use crate::support::servers::{
    STANDALONE, connect, holdfast_server, kvrocks, new_cluster, reports,
};
use crate::support::{file_bytes, preload, progress, setting, until};

pub const PLAIN: &[&str] = &[];
pub const DURABLE: &[&str] = &["durability quorum"];
pub const READ_DELAY: Duration = Duration::from_millis(1);
const DELAY_SWITCH: &str = "delay-switch";

/// Adds a Holdfast node with the directives `mode`.
pub fn add(cluster: &mut Cluster, program: PathBuf, mode: &[&str], is_tiered: bool) -> NodeRef {
    let memory = format!("maxmemory {}", memory_bytes());
    let mut config = [&STANDALONE[..], mode].concat();
    config.extend(["rdbcompression no", "enable-debug-command yes"]);
    if is_tiered {
        config.extend(["ext-storage-enabled yes", memory.as_str()]);
    }
    cluster.add_program(program, &config, false)
}

pub struct Node {
    pub cluster: Cluster,
    pub id: NodeRef,
}

impl Node {
    /// Configures Holdfast without starting it.
    fn new(program: PathBuf, mode: &[&str], is_tiered: bool) -> Node {
        let mut cluster = new_cluster();
        let id = add(&mut cluster, program, mode, is_tiered);
        Node { cluster, id }
    }

    pub fn in_memory(program: PathBuf, mode: &[&str]) -> Node {
        let mut node = Node::new(program, mode, false);
        node.cluster.start_all();
        node
    }

    pub fn tiered(mode: &[&str]) -> Node {
        let mut node = Node::new(holdfast_server(), mode, true);
        node.cluster.start_all();
        node
    }

    /// Starts a plain, tiered node that supports [`Node::delay_reads`].
    pub fn with_read_delay() -> Node {
        let node = Node::new(holdfast_server(), PLAIN, true);
        let switch = node.cluster.dir().join(DELAY_SWITCH);
        std::fs::write(&switch, [0_u8]).expect("create the switch");
        let mut command = node.cluster.command(node.id);
        command.env("DELAY_SWITCH", switch);
        node.start_with(
            command,
            include_str!("slow_reads.c"),
            &[("READ", READ_DELAY)],
        )
    }

    pub fn delay_reads(&self, is_delayed: bool) {
        // The server has mapped the file, so it must not be truncated.
        let switch = File::options()
            .write(true)
            .open(self.cluster.dir().join(DELAY_SWITCH));
        switch
            .and_then(|mut it| it.write_all(&[u8::from(is_delayed)]))
            .expect("set the switch");
    }

    /// Starts Kvrocks. Its block cache and its two write buffers add up to Holdfast's `maxmemory`.
    pub fn kvrocks(has_blobs: bool) -> Node {
        let has_blobs = setting("BLOBS", u64::from(has_blobs)) != 0;
        let mib = memory_bytes().div_ceil(1 << 20);
        let buffer_mib = (mib / 8).max(1);
        let cache_mib = mib.saturating_sub(2 * buffer_mib).max(1);
        let config: &[&str] = &[
            "cluster-enabled no",
            &format!("rocksdb.block_cache_size {cache_mib}"),
            &format!("rocksdb.write_buffer_size {buffer_mib}"),
            "rocksdb.max_write_buffer_number 2",
            "rocksdb.block_size 4096",
            "rocksdb.compression no",
            if has_blobs {
                "rocksdb.enable_blob_files yes"
            } else {
                "rocksdb.enable_blob_files no"
            },
            "rocksdb.min_blob_size 512",
            // By default, it keeps three hours of log for replicas, and compacts at night.
            "rocksdb.wal_ttl_seconds 0",
            "rocksdb.wal_size_limit_mb 0",
            "compaction-checker-cron \"\"",
        ];
        let mut cluster = new_cluster();
        let id = cluster.add_program(kvrocks(), config, false);
        // Kvrocks takes its configuration file as an option.
        let mut command = Command::new(kvrocks());
        command.arg("-c").args(cluster.command(id).get_args());
        let log = File::create(cluster.node_dir(id).with_extension("log"));
        command.stdout(log.expect("a log file"));
        Node { cluster, id }.start_with(command, include_str!("direct_reads.c"), &[])
    }

    fn start_with(
        mut self,
        mut command: Command,
        library: &str,
        times: &[(&str, Duration)],
    ) -> Node {
        command.env(
            "LD_PRELOAD",
            preload::compile(self.cluster.dir(), library, times),
        );
        self.cluster.spawn_by(self.id, command);
        self.cluster.wait_answers(self.id);
        self
    }

    pub fn pid(&self) -> u32 {
        self.cluster.pid(self.id)
    }

    pub fn port(&self) -> u16 {
        self.cluster.port(self.id)
    }

    pub fn client(&self) -> Client {
        connect(self.port())
    }

    /// Returns a field of `INFO`, or NaN if the server lacks it.
    pub fn figure(&self, section: &str, field: &str) -> f64 {
        let value = self.client().info(section, field);
        value.map_or(f64::NAN, |it| it.parse().expect("a number"))
    }

    /// Writes the data set, and waits for background work.
    pub fn fill(&self) {
        progress("writing the keys");
        let mut client = self.client();
        until(|| {
            !reports(
                &mut client,
                "ext_storage",
                "ext_storage_state",
                "waiting-for-upgrade",
            )
        });
        load::fill(self.port(), &work(&[("get", 1)], keys()));
        wait_idle(self.pid());
    }

    /// Runs a load with a new seed, so that it does not find an earlier load's keys in a cache.
    pub fn run(&self, mut load: Load, work: &Work) -> Measurement {
        static SEED: AtomicU64 = AtomicU64::new(2);
        load.seed = SEED.fetch_add(1, Ordering::Relaxed);
        let result = load::measure(&load::plan(self.port(), &load, work), &[self.pid()]);
        assert_eq!(result.outcome.tally.total().nils, 0, "keys are missing");
        result
    }

    pub fn peak_mb(&self) -> f64 {
        peak_bytes(self.pid()).expect("the server runs") as f64 / 1e6
    }

    /// Returns the size of all files per byte of keys and values.
    pub fn disk_ratio(&self) -> f64 {
        file_bytes(self.cluster.node_dir(self.id)) as f64 / data_bytes()
    }

    /// Returns the result of `task`, and the highest [`Node::disk_ratio`] while it ran.
    pub fn with_peak_disk_ratio<T>(&self, task: impl FnOnce() -> T) -> (T, f64) {
        const INTERVAL: Duration = Duration::from_millis(250);
        let dir = self.cluster.node_dir(self.id).to_path_buf();
        let (running, ended) = mpsc::channel::<()>();
        let sampler = std::thread::spawn(move || {
            let mut peak = file_bytes(&dir);
            while ended.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                peak = peak.max(file_bytes(&dir));
            }
            peak as f64 / data_bytes()
        });
        let result = task();
        drop(running);
        (result, sampler.join().expect("no panic"))
    }

    /// Kills the node and drops its files from the page cache. Returns how long it takes to start.
    pub fn restart(&mut self) -> Duration {
        self.cluster.kill(self.id);
        let status = Command::new("find")
            .arg(self.cluster.node_dir(self.id))
            .args("-type f -exec dd if={} iflag=nocache count=0 status=none ;".split(' '))
            .output();
        let is_dropped = status.is_ok_and(|it| it.status.success() && it.stderr.is_empty());
        assert!(is_dropped, "`dd` cannot drop files from the page cache");
        let begin = Instant::now();
        self.cluster.spawn(self.id);
        self.wait_loaded(self.id);
        begin.elapsed()
    }

    /// Waits until a node serves clients and has all keys.
    pub fn wait_loaded(&mut self, id: NodeRef) {
        let all = keys().to_string();
        until(|| {
            assert_eq!(self.cluster.ended(id), None, "{}", self.cluster.log(id));
            let client = Client::connect_within(self.cluster.port(id), Duration::from_secs(5));
            let reply = client.and_then(|mut it| it.try_run("DBSIZE"));
            reply.is_ok_and(|it| text(&it).as_ref() == Some(&all))
        });
    }
}
