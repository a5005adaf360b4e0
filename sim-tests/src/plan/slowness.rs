//! Faults in which nodes stay connected, but make little or no progress.

use super::{Fault, Plan, SLOW_SYNC_US, Subject, Thread};
use crate::disk::Faults;
use crate::rng::Rng;

/// Makes the disk operations that start within the next 100 ms take `stall_us`.
fn hang(node: usize, stall_us: u64) -> Fault {
    let faults = Faults {
        stall: 1.0,
        stall_us,
        ..Faults::default()
    };
    let us = 100_000;
    Fault::Disk { node, faults, us }
}

impl Plan {
    /// In some runs, makes one disk or all disks slow for a while.
    pub(super) fn draw_slow_disks(&mut self, rng: &mut Rng) {
        self.ends_slowly = self.subject == Subject::Log && rng.chance(0.25);
        if !rng.chance(0.25) {
            return;
        }
        let at_us = rng.range(1_000, self.chaos_us / 1000 - 1_000) * 1000;
        let us = rng.range(1_000, 4_000) * 1000;
        let one = rng.index(self.nodes());
        let nodes = match rng.chance(0.5) {
            true => 0..self.nodes(),
            false => one..one + 1,
        };
        for node in nodes {
            let faults = Faults {
                sync_us: SLOW_SYNC_US,
                ..Faults::default()
            };
            self.faults.push((at_us, Fault::Disk { node, faults, us }));
        }
        self.faults.sort_by_key(|(at, _)| *at);
    }

    /// In some runs, a disk or an executor hangs, or a process is throttled, until it is detected.
    pub(super) fn draw_gray_failure(&mut self, rng: &mut Rng) {
        let (node, us) = (rng.index(self.nodes()), 10_000_000);
        let fault = match rng.below(10) {
            0 => hang(node, us),
            1 => Fault::Throttle { node, us: us / 2 },
            2 => Fault::Stall {
                node,
                thread: Thread::Executor,
                us: us / 2,
            },
            _ => return,
        };
        self.faults
            .push((rng.below(self.chaos_us.saturating_sub(us)), fault));
        self.faults.sort_by_key(|(at, _)| *at);
    }

    /// In some runs, disks or executors hang until a timeout expires.
    pub(super) fn draw_hangs(&mut self, rng: &mut Rng) {
        // A disk loss tests little unless writes continue before it.
        if (self.faults.iter()).any(|it| matches!(it.1, Fault::Lose { .. })) {
            return;
        }
        let (count, kinds) = match self.subject {
            Subject::Log => (rng.range(1, 3), 3),
            _ => (*rng.pick(&[0, 0, 1, 2]), 10),
        };
        for _ in 0..count {
            let us = rng.range(3_000, 4_500) * 1000;
            let mut gap_us = 0;
            let faults: Vec<Fault> = match rng.below(kinds) {
                // All members apply a slow entry, and elect a leader meanwhile.
                0 => {
                    let (thread, which) = (Thread::Executor, rng.u64() >> 32);
                    let stall = |node| Fault::Stall { node, thread, us };
                    let election = Fault::IsolateLeader { which, us: us / 4 };
                    let stalls = self.data_machines().map(stall);
                    [election].into_iter().chain(stalls).collect()
                }
                // The disks hang in turn, so one of them is the leader's.
                1 | 2 if self.subject == Subject::Log => {
                    gap_us = us;
                    self.data_machines().map(|node| hang(node, us)).collect()
                }
                1 | 2 => vec![hang(rng.index(self.data_machines().len()), us)],
                // Shared storage hangs, so writes time out at a primary that keeps its role.
                _ => {
                    let us = (self.stress.durability_timeout_ms + rng.range(100, 600)) * 1000;
                    (0..self.nodes()).map(|node| hang(node, us)).collect()
                }
            };
            let at_us = rng.below(self.chaos_us - us.max(gap_us * faults.len() as u64));
            let times = (0..).map(|n| at_us + n * gap_us);
            self.faults.extend(times.zip(faults));
        }
        self.faults.sort_by_key(|(at, _)| *at);
    }
}
