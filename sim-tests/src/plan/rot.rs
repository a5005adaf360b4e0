//! Bit rot in a plan. One disk per run is damaged, and only in runs that lose no other disk.

use super::{Fault, Plan, Subject};
use crate::rng::Rng;
use std::fmt;

/// No rot comes earlier, in µs. A member that has no peers yet cannot repair itself.
const FIRST_US: u64 = 3_000_000;

/// Where the damage is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The last records of a log, which no later record vouches for.
    Tail,
    Segment,
    Snapshot,
    /// Any other file on the disk.
    SmallFile,
}

/// What the node does when the damage occurs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum When {
    Running,
    Killed,
    /// It has lost power.
    Crashed,
}

/// Damage to one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rot {
    pub node: usize,
    pub target: Target,
    pub when: When,
    /// The whole sector reads as zeros. Otherwise one bit flips.
    pub zeroes_sector: bool,
    /// Chooses the file, the offset and the bit.
    pub which: u64,
}

impl fmt::Display for Rot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = if self.zeroes_sector { "sector" } else { "bit" };
        let Rot { target, when, .. } = self;
        write!(f, "rot n{} {unit} {target:?} {when:?}", self.node)
    }
}

impl Plan {
    pub(super) fn draw_rot(&mut self, rng: &mut Rng) {
        let loses_disk =
            |(_, fault): &(u64, Fault)| matches!(fault, Fault::Lose { .. } | Fault::Replace { .. });
        let has_log = !matches!(self.subject, Subject::Plain | Subject::Members);
        // The restarts of an upgrade must all take place.
        let is_exempt = !has_log || self.is_upgraded || self.faults.iter().any(loses_disk);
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
            let rot = Rot {
                node: voters[0],
                target,
                when,
                // After a power failure, zeros at the end of a log cannot be told from a torn write.
                zeroes_sector: when == When::Killed && rng.chance(0.5),
                which: rng.u64(),
            };
            self.faults.push((at_us, Fault::Rot(rot)));
        }
        if self.subject == Subject::Log || rng.chance(0.5) {
            self.rot_one_of_two_copies(rng, voters);
        }
        self.faults.sort_by_key(|(at, _)| *at);
    }

    /// The three voters of one shard.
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

    /// Two voters acknowledge writes without the third. Both stop, and the last write is damaged on
    /// one of them. That one and the third are a majority for a while before the intact copy returns.
    fn rot_one_of_two_copies(&mut self, rng: &mut Rng, [damaged, intact, absent]: [usize; 3]) {
        let us = 2_000_000;
        let at_us = rng.range(FIRST_US, self.chaos_us - us);
        let down_us = 3_000_000;
        // Other faults would stop the writes, or the election.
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
            which: rng.u64(),
        };
        self.faults.push((at_us + us, Fault::Rot(rot)));
    }
}
