//! Checks which acknowledged writes a shard may lose under `durability async`.
//!
//! Every write appends a unique number to a list, so a number missing at the end is a lost write. A
//! loss is an error if it breaks one of these guarantees:
//!
//! - If all failovers are planned and append-only files are synced before replying, no write may be
//!   lost.
//! - A write that reached the disks of all nodes may never be lost.
//! - If append-only files are synced before replying, a restarted primary still has every write
//!   that it acknowledged, unless another node took over in the meantime.
//! - A write that reached a replica may be lost only if a node without it took over, or if it was
//!   sent to a primary that had already been replaced.
//!
//! With automatic failover, the last three do not apply to migrating slots, because either shard
//! may change its primary before all nodes learn the new slot owner.

use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug)]
pub struct Write {
    /// The appended value, which is unique to this write.
    pub value: u64,
    pub object: u32,
    pub shard: usize,
    pub machine: usize,
    /// When the write was sent, in µs.
    pub called_us: u64,
    /// When the reply arrived, in µs.
    pub acked_us: u64,
    /// Number of replicas that acknowledged the write (`WAIT`, `WAITAOF`).
    pub copies: u64,
    /// Whether all nodes of the shard had synced the write to disk (`WAITAOF`).
    pub is_on_disks: bool,
    /// Whether the list's slot migrates between shards in this run.
    pub moves: bool,
}

/// A node becoming primary, which makes its data authoritative for the shard.
#[derive(Clone, Debug)]
pub struct Takeover {
    pub shard: usize,
    pub machine: usize,
    /// When the takeover was observed, in µs.
    pub at_us: u64,
    /// The values that the node was known to have.
    pub held: BTreeSet<u64>,
}

/// The settings that determine a run's durability guarantees.
#[derive(Clone, Copy, Debug)]
pub struct Promise {
    /// Whether automatic failover is enabled.
    pub elects: bool,
    /// Whether replies wait for the append-only file to be synced.
    pub logs: bool,
}

/// Maximum number of problems reported per list.
const NAMED: usize = 3;

/// Checks the final lists and returns the violations.
pub fn judge(
    promise: Promise,
    writes: &[Write],
    takeovers: &[Takeover],
    found: &BTreeMap<u32, Vec<u64>>,
) -> Vec<String> {
    let mut wrong = Vec::new();
    for (object, list) in found {
        let mut broken = Vec::new();
        let there: BTreeSet<u64> = list.iter().copied().collect();
        if there.len() < list.len() {
            broken.push(format!("object {object} has a value twice"));
        }
        let own: BTreeMap<u64, &Write> = writes
            .iter()
            .filter(|write| write.object == *object)
            .map(|write| (write.value, write))
            .collect();
        broken.extend(disorder(list, &own));
        for write in own.values().filter(|write| !there.contains(&write.value)) {
            if let Some(why) = promised(promise, write, takeovers) {
                let Write { value, machine, .. } = write;
                let at_ms = write.acked_us / 1000;
                broken.push(format!(
                    "object {object} has lost {value}, acknowledged by n{machine} at {at_ms}ms: {why}"
                ));
            }
        }
        let more = broken.len().saturating_sub(NAMED);
        wrong.extend(broken.into_iter().take(NAMED));
        if more > 0 {
            wrong.push(format!("object {object}: {more} more"));
        }
    }
    wrong
}

/// Reports primaries that restarted without writes that they had acknowledged. Only valid for runs
/// in which replies wait for the append-only file and [`Write::moves`] marks all migrating slots.
pub fn forgotten(writes: &[Write], takeovers: &[Takeover], returns: &[Takeover]) -> Vec<String> {
    let mut wrong = Vec::new();
    for back in returns {
        let is_before = |t: &&Takeover| t.shard == back.shard && t.at_us <= back.at_us;
        let last = takeovers.iter().rfind(is_before);
        // Initially, machine n is the primary of shard n.
        let (leader, since_us) = last.map_or((back.shard, 0), |t| (t.machine, t.at_us));
        if leader != back.machine {
            continue;
        }
        let is_own = |write: &&Write| {
            let is_of_time = write.called_us > since_us && write.acked_us < back.at_us;
            write.machine == back.machine && !write.moves && is_of_time
        };
        let own = writes.iter().filter(is_own).map(|write| write.value);
        let lost: Vec<u64> = own.filter(|value| !back.held.contains(value)).collect();
        if let Some(first) = lost.first() {
            let (machine, count, at_ms) = (back.machine, lost.len(), back.at_us / 1000);
            wrong.push(format!(
                "n{machine} restarted at {at_ms}ms without {count} writes that it had acknowledged, \
                 the first is {first}"
            ));
        }
    }
    wrong
}

/// Checks real-time order: a value sent after another was acknowledged must come later in the list.
fn disorder(list: &[u64], own: &BTreeMap<u64, &Write>) -> Option<String> {
    let mut acked_first_us = u64::MAX;
    for value in list.iter().rev() {
        // An unanswered write may have taken effect at any time.
        let Some(write) = own.get(value) else {
            continue;
        };
        if acked_first_us < write.called_us {
            let object = write.object;
            return Some(format!(
                "object {object} has {value} before what was acknowledged earlier"
            ));
        }
        acked_first_us = acked_first_us.min(write.acked_us);
    }
    None
}

/// Returns the reason why a write was guaranteed to survive, if it was.
fn promised(promise: Promise, write: &Write, takeovers: &[Takeover]) -> Option<&'static str> {
    if !promise.elects && promise.logs {
        return Some("all takeovers were planned");
    }
    if write.moves {
        return None;
    }
    if write.is_on_disks && promise.logs {
        return Some("all nodes had it on their disks");
    }
    if write.copies == 0 {
        return None;
    }
    let shard = write.shard;
    let of_shard = || takeovers.iter().filter(move |t| t.shard == shard);
    let lacks = |t: &Takeover| t.at_us >= write.called_us && !t.held.contains(&write.value);
    let leader = of_shard().rfind(|t| t.at_us <= write.acked_us);
    let is_replaced = leader.is_some_and(|leader| leader.machine != write.machine);
    let is_lost = is_replaced || of_shard().any(lacks);
    (!is_lost).then_some("it reached a replica and every node that took over")
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTS: Promise = Promise {
        elects: true,
        logs: true,
    };

    fn write(value: u64, copies: u64) -> Write {
        Write {
            value,
            object: 0,
            shard: 0,
            machine: 0,
            called_us: value * 10,
            acked_us: value * 10 + 5,
            copies,
            is_on_disks: false,
            moves: false,
        }
    }

    fn takeover(machine: usize, at_us: u64, held: &[u64]) -> Takeover {
        Takeover {
            shard: 0,
            machine,
            at_us,
            held: held.iter().copied().collect(),
        }
    }

    fn wrong(
        promise: Promise,
        writes: &[Write],
        takeovers: &[Takeover],
        found: &[u64],
    ) -> Vec<String> {
        let found = BTreeMap::from([(0, found.to_vec())]);
        judge(promise, writes, takeovers, &found)
    }

    #[test]
    fn nothing_is_lost_by_planned_takeovers() {
        let planned = Promise {
            elects: false,
            ..ELECTS
        };
        let writes = [write(1, 0), write(2, 0)];
        assert_eq!(wrong(planned, &writes, &[], &[1, 2]), Vec::<String>::new());
        assert_eq!(wrong(planned, &writes, &[], &[1]).len(), 1);
        // With automatic failover, a write that only the primary had may be lost.
        assert!(wrong(ELECTS, &writes, &[], &[1]).is_empty());
    }

    #[test]
    fn replicated_write_must_survive_if_the_elected_replica_has_it() {
        let writes = [write(1, 1)];
        assert_eq!(
            wrong(ELECTS, &writes, &[takeover(3, 50, &[1])], &[]).len(),
            1
        );
        assert!(wrong(ELECTS, &writes, &[takeover(3, 50, &[])], &[]).is_empty());
        // The write went to a primary that had already been replaced.
        assert!(wrong(ELECTS, &writes, &[takeover(3, 5, &[])], &[]).is_empty());
        let safe = Write {
            is_on_disks: true,
            ..write(1, 2)
        };
        assert_eq!(
            wrong(ELECTS, &[safe], &[takeover(3, 50, &[])], &[]).len(),
            1
        );
        let moved = Write {
            moves: true,
            ..write(1, 1)
        };
        assert!(wrong(ELECTS, &[moved], &[], &[]).is_empty());
    }

    #[test]
    fn restarted_primary_keeps_acknowledged_writes() {
        let writes = [write(1, 0), write(2, 0)];
        let back = |held: &[u64]| [takeover(0, 100, held)];
        assert!(forgotten(&writes, &[], &back(&[1, 2])).is_empty());
        assert_eq!(forgotten(&writes, &[], &back(&[1])).len(), 1);
        // The write was acknowledged after the restart.
        assert!(forgotten(&[write(20, 0)], &[], &back(&[])).is_empty());
        // A node became primary without these writes before the restart, so the restart is not to
        // blame for losing them. This holds whether it was another node or the same one.
        assert!(forgotten(&writes, &[takeover(3, 50, &[])], &back(&[])).is_empty());
        assert!(forgotten(&writes, &[takeover(0, 50, &[])], &back(&[])).is_empty());
        assert_eq!(
            forgotten(&writes, &[takeover(0, 5, &[])], &back(&[])).len(),
            1
        );
    }

    #[test]
    fn values_appear_once_and_in_order() {
        let writes = [write(1, 0), write(2, 0)];
        assert_eq!(wrong(ELECTS, &writes, &[], &[2, 1]).len(), 1);
        assert_eq!(wrong(ELECTS, &writes, &[], &[1, 2, 2]).len(), 1);
        // An unanswered write may have taken effect at any time.
        assert!(wrong(ELECTS, &writes, &[], &[7, 1, 9, 2]).is_empty());
    }
}
