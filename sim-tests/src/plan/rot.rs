//! Schedules bit rot. At most one disk per run is corrupted, and only in runs that lose no other
//! disk.

use super::{Fault, Plan, Subject};
use crate::rng::Rng;
use std::fmt;

/// Earliest time for bit rot, in µs. A member cannot repair itself before it has peers.
const FIRST_US: u64 = 3_000_000;

/// The file or region to corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The last records of a log. Corruption there is the hardest to tell from a torn write,
    /// because no later record proves that they were synced.
    Tail,
    Segment,
    Snapshot,
    /// Any other file on the disk.
    SmallFile,
}

/// The state of the node when the corruption occurs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum When {
    Running,
    Killed,
    /// Down after a power failure.
    Crashed,
    /// Restarting after a kill, and past this many syncs. It may already have verified the file.
    Starting {
        syncs: u64,
    },
}

/// Corruption of one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rot {
    pub node: usize,
    pub target: Target,
    pub when: When,
    /// Whether a whole sector is zeroed. Otherwise a single bit is flipped.
    pub zeroes_sector: bool,
    /// Whether the whole file is deleted instead, if the node can do without it.
    pub deletes: bool,
    /// Random number that selects the file, the offset and the bit.
    pub which: u64,
}

impl fmt::Display for Rot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = if self.zeroes_sector { "sector" } else { "bit" };
        let unit = if self.deletes { "file" } else { unit };
        let Rot { target, when, .. } = self;
        write!(f, "rot n{} {unit} {target:?} {when:?}", self.node)
    }
}

impl Plan {
    pub(super) fn draw_rot(&mut self, rng: &mut Rng) {
        let loses_disk =
            |(_, fault): &(u64, Fault)| matches!(fault, Fault::Lose { .. } | Fault::Replace { .. });
        let has_log = !matches!(
            self.subject,
            Subject::Plain | Subject::Members | Subject::Shapes
        );
        // Members on earlier releases do not respond to a repair.
        let is_exempt = !has_log || self.is_upgraded() || self.faults.iter().any(loses_disk);
        if is_exempt || !rng.chance(0.8) {
            return;
        }
        let voters = self.voters_in_random_order(rng);
        for _ in 0..rng.range(1, 4) {
            let at_us = rng.range(FIRST_US, self.chaos_us - 2_000_000);
            let targets = [
                Target::Tail,
                Target::Segment,
                Target::Snapshot,
                Target::SmallFile,
            ];
            let target = *rng.pick(&targets);
            let when = *rng.pick(&[When::Running, When::Running, When::Killed, When::Crashed]);
            // Startup is retried by the control plane, which a single log does not have.
            let mut starts = rng.derive("starting", 0);
            let when = match self.subject != Subject::Log && starts.chance(0.15) {
                true => When::Starting {
                    syncs: starts.range(1, 8),
                },
                false => when,
            };
            let rot = Rot {
                node: voters[0],
                target,
                when,
                // Zero a sector only if the process was killed. After a power failure, zeros at the
                // end of a log are indistinguishable from a torn write.
                zeroes_sector: when == When::Killed && rng.chance(0.5),
                deletes: when == When::Killed && rng.chance(0.3),
                which: rng.u64(),
            };
            self.faults.push((at_us, Fault::Rot(rot)));
        }
        if self.subject == Subject::Log || rng.chance(0.5) {
            self.rot_one_of_two_copies(rng, voters);
        }
        self.faults.sort_by_key(|(at, _)| *at);
    }

    /// Returns the three voters of a random shard, shuffled.
    fn voters_in_random_order(&self, rng: &mut Rng) -> [usize; 3] {
        let shard = rng.index(self.shards);
        let third = match self.witness {
            true => self.nodes() - 1,
            false => shard + 2 * self.shards,
        };
        let mut voters = [shard, shard + self.shards, third];
        voters.swap(0, rng.index(3));
        voters.swap(1, 1 + rng.index(2));
        voters
    }

    /// Schedules this scenario: two voters acknowledge writes without the third, both stop, and the
    /// last write is corrupted on one of them. The corrupted voter and the third then form a
    /// majority for a while before the intact voter returns.
    fn rot_one_of_two_copies(&mut self, rng: &mut Rng, [damaged, intact, absent]: [usize; 3]) {
        let us = 2_000_000;
        let at_us = rng.range(FIRST_US, self.chaos_us - us);
        let down_us = 3_000_000;
        // Remove other faults from this period, because they would stop the writes or the election.
        let quiet = at_us - 2_000_000..at_us + us + down_us;
        let stays = |fault: &Fault| matches!(fault, Fault::Migrate { .. } | Fault::Break { .. });
        self.faults
            .retain(|(at, fault)| !quiet.contains(at) || stays(fault));
        let node = absent;
        self.faults.push((at_us, Fault::Isolate { node, us }));
        let node = intact;
        self.faults
            .push((at_us + us, Fault::Kill { node, down_us }));
        let rot = Rot {
            node: damaged,
            target: Target::Tail,
            when: *rng.pick(&[When::Killed, When::Crashed]),
            zeroes_sector: false,
            deletes: false,
            which: rng.u64(),
        };
        self.faults.push((at_us + us, Fault::Rot(rot)));
    }
}
