//! The faults that a plan can inject.

use super::Rot;
use crate::disk::Faults;
use std::fmt;

/// A part of a server that can fall behind the others.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Thread {
    Executor,
    /// The control plane's event loop, which includes the cluster bus but not the log.
    Control,
}

/// A fault or an operator action. Nodes are identified by index.
#[derive(Clone, Debug, PartialEq)]
pub enum Fault {
    /// The machine loses power and restarts after `down_us`.
    Crash {
        node: usize,
        /// Downtime in µs.
        down_us: u64,
    },
    /// Like `Crash`, but triggered by a disk change, so that it can hit between a write and its
    /// sync.
    CrashAtDisk {
        node: usize,
        /// Number of disk changes that complete before the crash.
        changes: u64,
        /// Downtime in µs.
        down_us: u64,
    },
    /// The machine and its disk are lost permanently. Happens at most once per run, and never to a
    /// witness.
    Lose { node: usize },
    /// The machine loses its disk and restarts with an empty one. Happens at most once per run.
    Replace {
        node: usize,
        /// Downtime in µs.
        down_us: u64,
    },
    /// The process is killed and restarted. The page cache survives.
    Kill {
        node: usize,
        /// Downtime in µs.
        down_us: u64,
    },
    /// An operator shuts the process down gracefully (`SIGTERM`) and restarts it.
    Terminate {
        node: usize,
        /// Downtime after the process has exited, in µs.
        down_us: u64,
    },
    /// Like `Kill`, but triggered by a disk change and followed by a power failure `then_us` after
    /// the restart. By then, any state that the restart recovered from the page cache must be
    /// durable.
    KillAtDisk {
        node: usize,
        /// Number of disk changes that complete before the kill.
        changes: u64,
        /// Downtime after each of the two failures, in µs.
        down_us: u64,
        /// Uptime between the two failures, in µs.
        then_us: u64,
    },
    /// The process is suspended (`SIGSTOP`) and later resumed.
    Pause {
        node: usize,
        /// Duration in µs.
        us: u64,
    },
    /// The process runs only in short bursts, as under a CPU quota.
    Throttle {
        node: usize,
        /// Duration in µs.
        us: u64,
    },
    /// One part of the process makes no progress, while the others continue.
    Stall {
        node: usize,
        thread: Thread,
        /// Duration in µs.
        us: u64,
    },
    /// One node is partitioned from all others, in both directions.
    Isolate {
        node: usize,
        /// Duration in µs.
        us: u64,
    },
    /// Packets from `from` to `to` are dropped; the other direction works.
    OneWay {
        from: usize,
        to: usize,
        /// Duration in µs.
        us: u64,
    },
    /// The nodes in `side` are partitioned from the rest.
    Partition {
        side: Vec<usize>,
        /// Duration in µs.
        us: u64,
    },
    /// A node's connections to other nodes break, but it stays up and can reconnect.
    Break {
        /// The affected node. `None` means all nodes, as if a firewall between them had restarted.
        node: Option<usize>,
        /// Whether the connections break without either end being notified.
        silent: bool,
    },
    /// A node's outgoing packets are delayed, and then its connections are reset. The delayed data
    /// may arrive after the node has reconnected.
    Delay {
        node: usize,
        /// Time until the reset, in µs.
        us: u64,
    },
    /// Increased latency and packet loss across the whole network.
    BadNetwork {
        /// Packet loss probability.
        loss: f64,
        /// Maximum packet latency in µs.
        latency_us: u64,
        /// Duration in µs.
        us: u64,
    },
    Disk {
        node: usize,
        faults: Faults,
        /// Duration in µs.
        us: u64,
    },
    /// A file is corrupted. If the node is stopped for this, it restarts immediately.
    Rot(Rot),
    /// A node's wall clock jumps.
    ClockJump {
        node: usize,
        /// The offset in ms.
        ms: i64,
    },
    /// A node's clocks run fast or slow from now on.
    ClockDrift {
        node: usize,
        /// The drift in parts per million.
        ppm: i32,
    },
    /// An operator requests a failover of a shard.
    Failover {
        /// Random number that selects the shard.
        which: u64,
    },
    /// A shard's current leader is partitioned from all other nodes. Some or all clients can still
    /// reach it.
    IsolateLeader {
        /// Random number that selects the shard.
        which: u64,
        /// Duration in µs.
        us: u64,
    },
    /// A shard's current leader loses power. Under `durability async`, this happens while its disk
    /// is slow and clients are writing to the shard.
    CrashLeader {
        /// Random number that selects the shard.
        which: u64,
        /// Downtime in µs.
        down_us: u64,
    },
    /// An operator migrates slots. In half of the cases, the source or the target fails shortly
    /// afterwards.
    Migrate {
        /// Random number that selects the source, the target, the slots and the failure.
        which: u64,
    },
    /// An operator cancels all running migrations.
    CancelMigrations,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Crash { node, down_us } => write!(f, "crash n{node} for {}ms", down_us / 1000),
            Fault::CrashAtDisk {
                node,
                changes,
                down_us,
            } => {
                write!(
                    f,
                    "crash n{node} after {changes} disk changes for {}ms",
                    down_us / 1000
                )
            }
            Fault::Lose { node } => write!(f, "lose n{node}"),
            Fault::Replace { node, down_us } => {
                write!(f, "replace n{node} after {}ms", down_us / 1000)
            }
            Fault::Kill { node, down_us } => write!(f, "kill n{node} for {}ms", down_us / 1000),
            Fault::Terminate { node, down_us } => {
                write!(f, "terminate n{node} for {}ms", down_us / 1000)
            }
            Fault::KillAtDisk {
                node,
                changes,
                down_us,
                then_us,
            } => {
                write!(
                    f,
                    "kill n{node} after {changes} disk changes for {}ms, crash it after {}ms",
                    down_us / 1000,
                    then_us / 1000
                )
            }
            Fault::Pause { node, us } => write!(f, "pause n{node} for {}ms", us / 1000),
            Fault::Throttle { node, us } => write!(f, "throttle n{node} for {}ms", us / 1000),
            Fault::Stall { node, thread, us } => {
                write!(f, "stall n{node} {thread:?} for {}ms", us / 1000)
            }
            Fault::Isolate { node, us } => write!(f, "isolate n{node} for {}ms", us / 1000),
            Fault::OneWay { from, to, us } => write!(f, "cut n{from}->n{to} for {}ms", us / 1000),
            Fault::Partition { side, us } => write!(f, "partition {side:?} for {}ms", us / 1000),
            Fault::Break { node, silent } => match node {
                Some(node) => write!(f, "break n{node} silent={silent}"),
                None => write!(f, "break all silent={silent}"),
            },
            Fault::Delay { node, us } => write!(f, "delay n{node} for {}ms, then reset", us / 1000),
            Fault::BadNetwork {
                loss,
                latency_us,
                us,
            } => {
                write!(
                    f,
                    "network loss={loss:.3} latency={}ms for {}ms",
                    latency_us / 1000,
                    us / 1000
                )
            }
            Fault::Disk { node, faults, us } => write!(
                f,
                "disk n{node} sync={:?}us fsync_error={:.3} io_error={:.3} capacity={:?} read_only={} stall={:.3}x{}ms for {}ms",
                faults.sync_us,
                faults.fsync_error,
                faults.io_error,
                faults.capacity_bytes,
                faults.read_only,
                faults.stall,
                faults.stall_us / 1000,
                us / 1000
            ),
            Fault::Rot(rot) => rot.fmt(f),
            Fault::ClockJump { node, ms } => write!(f, "clock n{node} by {ms}ms"),
            Fault::ClockDrift { node, ppm } => write!(f, "drift n{node} by {ppm}ppm"),
            Fault::Failover { which } => write!(f, "failover {which}"),
            Fault::IsolateLeader { which, us } => {
                write!(f, "isolate leader {which} for {}ms", us / 1000)
            }
            Fault::CrashLeader { which, down_us } => {
                write!(f, "crash leader {which} for {}ms", down_us / 1000)
            }
            Fault::Migrate { which } => write!(f, "migrate {which}"),
            Fault::CancelMigrations => write!(f, "cancel migrations"),
        }
    }
}
