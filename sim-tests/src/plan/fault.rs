//! The faults that a plan can inject.

use super::Rot;
use crate::disk::Faults;
use std::fmt;

/// One thing that goes wrong, or that an operator does. Nodes are named by their index.
#[derive(Clone, Debug, PartialEq)]
pub enum Fault {
    /// The machine loses power and is back after `down_us`.
    Crash {
        node: usize,
        /// How long it stays away, in µs.
        down_us: u64,
    },
    /// As `Crash`, but at the `changes`-th change of its disk from now on: between a write and its sync.
    CrashAtDisk {
        node: usize,
        /// Changes that still happen.
        changes: u64,
        /// How long it stays away, in µs.
        down_us: u64,
    },
    /// The machine and its disk are gone for good. Only one of a run, and never a witness's.
    Lose { node: usize },
    /// The machine loses its disk, and comes back with an empty one. Only one of a run.
    Replace {
        node: usize,
        /// How long it stays away, in µs.
        down_us: u64,
    },
    /// The process is killed and started again; the page cache survives.
    Kill {
        node: usize,
        /// How long it stays away, in µs.
        down_us: u64,
    },
    /// An operator stops the process (`SIGTERM`) and starts it again. It ends in order.
    Terminate {
        node: usize,
        /// How long it stays away once it has ended, in µs.
        down_us: u64,
    },
    /// As `Kill`, at the `changes`-th change of the disk from now on. The power fails `then_us`
    /// after the next start. What that has gone on from must be on the disk by then.
    KillAtDisk {
        node: usize,
        /// Changes that still happen.
        changes: u64,
        /// How long it stays away, each time, in µs.
        down_us: u64,
        /// How long it runs in between, in µs.
        then_us: u64,
    },
    /// The process is stopped (`SIGSTOP`) and continued.
    Pause {
        node: usize,
        /// How long, in µs.
        us: u64,
    },
    /// One node hears nobody and is heard by nobody.
    Isolate {
        node: usize,
        /// How long, in µs.
        us: u64,
    },
    /// What `from` sends does not reach `to`; the other direction works.
    OneWay {
        from: usize,
        to: usize,
        /// How long, in µs.
        us: u64,
    },
    /// The nodes of `side` and the others do not reach each other.
    Partition {
        side: Vec<usize>,
        /// How long, in µs.
        us: u64,
    },
    /// A node's connections to others break, while it stays up and can make new ones.
    Break {
        /// Which node. Without one all of them: a firewall between them has started anew.
        node: Option<usize>,
        /// Without any sign of it at either end.
        silent: bool,
    },
    /// Packets take longer and get lost, everywhere.
    BadNetwork {
        /// Probability of a loss.
        loss: f64,
        /// Longest time of one packet, in µs.
        latency_us: u64,
        /// How long, in µs.
        us: u64,
    },
    Disk {
        node: usize,
        faults: Faults,
        /// How long, in µs.
        us: u64,
    },
    /// A file is damaged. A node that is stopped for it starts again at once.
    Rot(Rot),
    /// A node's wall clock jumps.
    ClockJump {
        node: usize,
        /// By how much, in ms.
        ms: i64,
    },
    /// A node's clocks run faster than they should, or more slowly, from now on.
    ClockDrift {
        node: usize,
        /// By how many millionths.
        ppm: i32,
    },
    /// An operator asks for a failover of a shard.
    Failover {
        /// Drawn number that chooses the shard.
        which: u64,
    },
    /// Whoever leads a shard hears no other node and is heard by none; clients still reach it, or some of them.
    IsolateLeader {
        /// Drawn number that chooses the shard.
        which: u64,
        /// How long, in µs.
        us: u64,
    },
    /// Whoever leads a shard loses power, under `durability async` while its disk is slow and clients
    /// write to the shard.
    CrashLeader {
        /// Drawn number that chooses the shard.
        which: u64,
        /// How long it stays away, in µs.
        down_us: u64,
    },
    /// An operator moves slots; in half of the cases the source or the target fails a moment later.
    Migrate {
        /// Drawn number that chooses source, target, slots, and what fails.
        which: u64,
    },
    /// An operator cancels what moves.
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
            Fault::Isolate { node, us } => write!(f, "isolate n{node} for {}ms", us / 1000),
            Fault::OneWay { from, to, us } => write!(f, "cut n{from}->n{to} for {}ms", us / 1000),
            Fault::Partition { side, us } => write!(f, "partition {side:?} for {}ms", us / 1000),
            Fault::Break { node, silent } => match node {
                Some(node) => write!(f, "break n{node} silent={silent}"),
                None => write!(f, "break all silent={silent}"),
            },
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
                "disk n{node} sync={:?}us fsync_error={:.3} capacity={:?} read_only={} stall={:.3}x{}ms for {}ms",
                faults.sync_us,
                faults.fsync_error,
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
