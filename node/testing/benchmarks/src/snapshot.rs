//! The cost of `BGSAVE` under a steady load of writes.

use std::time::{Duration, Instant};

use crate::data_sets::{DATA_SETS, fill, key};
use crate::harness::{Client, Cluster, NodeRef};
use crate::pipe::{Numbers, Pipe};
use crate::{percentile, process};

/// The measurements of one server.
pub struct Save {
    pub took: Duration,
    /// Memory of the server before the save.
    pub bytes_before: u64,
    /// Peak memory of the server and its child processes during the save.
    pub bytes_peak: u64,
    /// Write latencies during the save, sorted.
    latencies_us: Vec<u64>,
}

impl Save {
    /// Peak additional memory, in percent of the memory before the save.
    pub fn extra_percent(&self) -> f64 {
        self.bytes_peak.saturating_sub(self.bytes_before) as f64 * 100.0 / self.bytes_before as f64
    }

    /// A percentile of the write latencies during the save.
    pub fn latency_ms(&self, percent: f64) -> f64 {
        percentile(&self.latencies_us, percent) as f64 / 1000.0
    }
}

/// Fills a running node with `keys` strings and saves twice: for the times, then for the memory.
pub fn measure(cluster: &Cluster, node: NodeRef, keys: u64) -> Save {
    let (port, pid) = (cluster.port(node), cluster.pid(node));
    fill(port, &DATA_SETS[0], keys);
    let mut client = Client::connect(port).expect("a client");
    // Sampling a process's memory stalls it for milliseconds, so memory is measured during a second
    // save.
    let (took, latencies_us) = save_under_writes(&mut client, port, keys, &mut || {});
    let bytes_before = process::proportional_bytes(pid);
    let mut bytes_peak = 0;
    save_under_writes(&mut client, port, keys, &mut || {
        bytes_peak = bytes_peak.max(process::proportional_bytes(pid));
    });
    let status = client.info("persistence", "rdb_last_bgsave_status");
    assert_eq!(status.as_deref(), Some("ok"), "BGSAVE failed");
    Save {
        took,
        bytes_before,
        bytes_peak,
        latencies_us,
    }
}

/// Writes at a fixed rate until `stop` is set. Returns each batch's latency in microseconds,
/// measured from its scheduled send time.
fn writes(port: u16, keys: u64, per_ms: u64, stop: &std::sync::atomic::AtomicBool) -> Vec<u64> {
    let mut pipe = Pipe::connect(port);
    let mut numbers = Numbers(77);
    let mut latencies = Vec::new();
    let begin = Instant::now();
    let mut tick = 0;
    while !stop.load(std::sync::atomic::Ordering::Relaxed) {
        tick += 1;
        let due = begin + Duration::from_millis(tick);
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        for _ in 0..per_ms {
            pipe.push(&[b"SET", key(numbers.below(keys)).as_bytes(), &[b'n'; 32]]);
        }
        pipe.send();
        pipe.settle();
        latencies.push(due.elapsed().as_micros() as u64);
    }
    latencies
}

/// Runs `BGSAVE` under 50,000 writes per second, calling `look` on each poll for completion.
/// Returns the duration of the save and the sorted write latencies.
fn save_under_writes(
    client: &mut Client,
    port: u16,
    keys: u64,
    look: &mut dyn FnMut(),
) -> (Duration, Vec<u64>) {
    let stop = std::sync::atomic::AtomicBool::new(false);
    let (took, mut latencies) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| writes(port, keys, 50, &stop));
        std::thread::sleep(Duration::from_millis(300));
        let begin = Instant::now();
        client.ask("BGSAVE");
        loop {
            look();
            let running = client.info("persistence", "rdb_bgsave_in_progress");
            if running.as_deref() == Some("0") {
                break;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        let took = begin.elapsed();
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
        (took, writer.join().expect("the writer"))
    });
    latencies.sort_unstable();
    (took, latencies)
}
