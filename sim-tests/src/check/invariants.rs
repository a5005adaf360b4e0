//! Checks invariants that must hold throughout a run, using samples of each executor's state:
//!
//! - Replicas at the same log index hold the same data.
//! - Each shard has at most one leaseholder at a time.
//! - Each slot is served by at most one shard at a time.
//!
//! A sample (`Sighting`) is taken between two iterations of the executor's event loop, so it
//! reflects a single instant. Samples arrive in time order.

use std::collections::BTreeMap;

/// A shard ID or node ID.
pub type Id = [u8; 20];

/// A sample of one executor's state at one instant.
#[derive(Clone, Debug)]
pub struct Sighting {
    pub machine: usize,
    pub shard: Id,
    pub node: Id,
    /// Index of the last log entry applied.
    pub index: u64,
    /// Digest of the data and slots. `None` unless memory reflects exactly the entries up to
    /// `index`.
    pub digest: Option<u64>,
    /// If the node would serve requests now: its term and a bitmap of the slots that it serves.
    pub serves: Option<(u64, Vec<u8>)>,
}

/// The latest sample of a node that was serving a shard.
#[derive(Debug)]
struct Served {
    at: u64,
    machine: usize,
    index: u64,
    slots: Vec<u8>,
}

/// The checker's state, accumulated from all samples so far.
#[derive(Debug, Default)]
pub struct Invariants {
    seen: u64,
    digests: BTreeMap<(Id, u64), (u64, usize)>,
    /// For each shard, the latest leader (term and node ID) that was seen holding a lease, and the
    /// machine that it ran on.
    leases: BTreeMap<Id, ((u64, Id), usize)>,
    served: BTreeMap<Id, Served>,
    compared: u64,
}

/// The result of checking one sample.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Judgement {
    pub broken: Vec<String>,
    /// Two shards may be serving the same slot. Another sample is needed soon to decide.
    pub look_again: bool,
}

impl Invariants {
    /// Returns the number of digest comparisons between different machines.
    pub fn compared(&self) -> u64 {
        self.compared
    }

    /// Checks the next sample.
    pub fn saw(&mut self, now: Sighting) -> Judgement {
        let mut judgement = Judgement::default();
        self.seen += 1;
        self.copies(&now, &mut judgement);
        if let Some((term, slots)) = &now.serves {
            self.leases(&now, *term, &mut judgement);
            self.slots(&now, slots, &mut judgement);
        }
        judgement
    }

    /// Checks that digests match at equal indexes, since the log fully determines a replica's
    /// state.
    fn copies(&mut self, now: &Sighting, judgement: &mut Judgement) {
        let Some(digest) = now.digest else { return };
        let entry = self.digests.entry((now.shard, now.index));
        let (known, by) = *entry.or_insert((digest, now.machine));
        self.compared += u64::from(by != now.machine);
        if known != digest {
            judgement.broken.push(format!(
                "n{} and n{by} hold different data at log entry {}",
                now.machine, now.index
            ));
        }
    }

    /// Checks that no earlier leader serves after a later one has. A new leader can only be elected
    /// once the old leader's lease has expired, and its voters then refuse to renew that lease.
    fn leases(&mut self, now: &Sighting, term: u64, judgement: &mut Judgement) {
        let of = (term, now.node);
        let (latest, by) = *self.leases.entry(now.shard).or_insert((of, now.machine));
        if of < latest {
            judgement.broken.push(format!(
                "n{} would answer in term {term} after n{by} did in term {}",
                now.machine, latest.0
            ));
        } else {
            self.leases.insert(now.shard, (of, now.machine));
        }
    }

    /// Checks that no two shards serve a slot at the same time.
    ///
    /// Samples of different shards are taken at different times, so seeing a slot in both may just
    /// mean that it moved. A violation therefore needs three samples: shard A serves the slot, then
    /// shard B, then A again. If A's log index advanced by at most one between its two samples, the
    /// slot cannot have left A and returned, because that takes two entries. A must have served it
    /// throughout.
    ///
    /// A's index cannot be stale here: a node that is serving has already applied any hand-off that
    /// another shard knows about.
    fn slots(&mut self, now: &Sighting, slots: &[u8], judgement: &mut Judgement) {
        let before = self.served.get(&now.shard);
        for (_, other) in self.served.iter().filter(|(shard, _)| **shard != now.shard) {
            let mut common = slots.iter().zip(&other.slots).map(|(a, b)| a & b);
            // Fast path: there is usually no overlap, which whole words show quickly.
            let ((ours, rest), (theirs, _)) = (slots.as_chunks(), other.slots.as_chunks());
            let word = |bytes: &[u8; 16]| u128::from_ne_bytes(*bytes);
            if rest.is_empty() && ours.iter().zip(theirs).all(|(a, b)| word(a) & word(b) == 0) {
                continue;
            }
            let Some(byte) = common.position(|slots| slots != 0) else {
                continue;
            };
            judgement.look_again = true;
            let Some(before) = before.filter(|b| b.at < other.at && now.index <= b.index + 1)
            else {
                continue;
            };
            let both = slots[byte] & other.slots[byte] & before.slots[byte];
            if both != 0 {
                judgement.broken.push(format!(
                    "slot {} is served by n{} and by n{} at the same time",
                    byte * 8 + both.trailing_zeros() as usize,
                    now.machine,
                    other.machine
                ));
            }
        }
        let served = Served {
            at: self.seen,
            machine: now.machine,
            index: now.index,
            slots: slots.to_vec(),
        };
        self.served.insert(now.shard, served);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Id = [1; 20];
    const B: Id = [2; 20];

    fn saw(machine: usize, shard: Id, index: u64) -> Sighting {
        Sighting {
            machine,
            shard,
            node: [machine as u8; 20],
            index,
            digest: None,
            serves: None,
        }
    }

    fn serves(machine: usize, shard: Id, index: u64, term: u64, slots: u8) -> Sighting {
        Sighting {
            serves: Some((term, vec![0, slots])),
            ..saw(machine, shard, index)
        }
    }

    fn broken(sightings: Vec<Sighting>) -> Vec<String> {
        let mut all = Invariants::default();
        let each = sightings.into_iter().flat_map(|s| all.saw(s).broken);
        each.collect()
    }

    #[test]
    fn copies_are_equal_at_equal_positions() {
        let at = |machine, shard, index, digest| Sighting {
            digest: Some(digest),
            ..saw(machine, shard, index)
        };
        let good = vec![
            at(0, A, 7, 1),
            at(0, A, 8, 2),
            at(1, B, 8, 3),
            at(2, A, 7, 1),
        ];
        assert!(broken(good).is_empty());
        let bad = broken(vec![at(0, A, 7, 1), at(2, A, 7, 2)]);
        assert_eq!(bad, ["n2 and n0 hold different data at log entry 7"]);
    }

    #[test]
    fn an_earlier_leader_does_not_answer_after_a_later_one() {
        let good = vec![
            serves(0, A, 1, 1, 0),
            serves(1, A, 2, 2, 0),
            serves(3, B, 1, 1, 0),
            serves(0, A, 3, 3, 0),
        ];
        assert!(broken(good).is_empty());
        let bad = broken(vec![serves(1, A, 2, 2, 0), serves(0, A, 1, 1, 0)]);
        assert_eq!(bad, ["n0 would answer in term 1 after n1 did in term 2"]);
        // openraft orders leaders by `(term, node ID)`. Unlike in standard Raft, a second leader
        // can therefore be elected in the same term, but only if its ID is greater.
        assert!(broken(vec![serves(0, A, 1, 1, 0), serves(1, A, 2, 1, 0)]).is_empty());
        let bad = broken(vec![serves(1, A, 2, 1, 0), serves(0, A, 1, 1, 0)]);
        assert_eq!(bad.len(), 1);
    }

    #[test]
    fn a_slot_is_served_by_one_shard() {
        // The slot moved between two samples.
        let moved = vec![
            serves(0, A, 10, 1, 0b110),
            serves(1, B, 10, 1, 0b010),
            serves(0, A, 12, 1, 0b100),
        ];
        assert!(broken(moved).is_empty());
        // The slot may have moved away and back.
        let back = vec![
            serves(0, A, 10, 1, 0b110),
            serves(1, B, 10, 1, 0b010),
            serves(0, A, 12, 1, 0b110),
        ];
        assert!(broken(back).is_empty());
        let mut all = Invariants::default();
        assert!(!all.saw(serves(0, A, 10, 1, 0b110)).look_again);
        assert!(all.saw(serves(1, B, 10, 1, 0b010)).look_again);
        let both = all.saw(serves(0, A, 11, 1, 0b110));
        assert_eq!(
            both.broken,
            ["slot 9 is served by n0 and by n1 at the same time"]
        );
    }
}
