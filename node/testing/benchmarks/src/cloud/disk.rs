//! Starts servers on the modelled disks of `disk.c`, and controls those disks.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use crate::support::harness::Cluster;
use crate::support::preload;

pub const SYNC: Duration = Duration::from_millis(1);
/// The transfer time of one byte: 125 MB/s.
const BYTE: Duration = Duration::from_nanos(8);
/// How much unused transfer time a disk saves up. It spends that at [`BURST_BYTE`] per byte.
const BURST: Duration = Duration::from_millis(50);
const BURST_BYTE: Duration = Duration::from_nanos(1);
pub const STALL_PERIOD: Duration = Duration::from_millis(500);

/// A 64-bit word of the file that is shared with `disk.c`.
pub enum Field {
    /// For how long the disk completes nothing in each [`STALL_PERIOD`].
    StallNanos,
    /// The number of flushes that a stall has delayed.
    Stalled,
    /// The number of bytes flushed.
    Bytes,
}

pub struct Disk(File);

impl Disk {
    pub fn get(&self, field: Field) -> u64 {
        let mut word = [0; 8];
        let read = self.0.read_exact_at(&mut word, field as u64 * 8);
        read.expect("read the disk's state");
        u64::from_ne_bytes(word)
    }

    pub fn set(&self, field: Field, value: u64) {
        let written = self.0.write_all_at(&value.to_ne_bytes(), field as u64 * 8);
        written.expect("write the disk's state");
    }
}

/// Returns the shortest time in which a disk can write `bytes`.
pub fn transfer_time(bytes: u64) -> Duration {
    BYTE.mul_f64(bytes as f64).saturating_sub(BURST)
}

/// Starts each node on its own disk.
pub fn start_all(cluster: &mut Cluster) -> Vec<Disk> {
    let dir = cluster.dir().to_owned();
    let constants = [
        ("SYNC", SYNC),
        ("BYTE", BYTE),
        ("BURST", BURST),
        ("BURST_BYTE", BURST_BYTE),
        ("STALL_PERIOD", STALL_PERIOD),
    ];
    let library = preload::compile(&dir, include_str!("disk.c"), &constants);
    let disks = Vec::from_iter(cluster.nodes().map(|node| {
        let path = dir.join(format!("disk-{}", node.0));
        let state = File::create_new(&path).expect("create the disk's state");
        state.set_len(4096).expect("one page");
        let mut command = cluster.command(node);
        command.env("LD_PRELOAD", &library).env("MODEL_DISK", path);
        cluster.spawn_by(node, command);
        Disk(state)
    }));
    for node in cluster.nodes() {
        cluster.wait_answers(node);
    }
    disks
}
