//! Rebuilds a shard from its last surviving node after the other voters are permanently lost.
//!
//! Slots may have been migrating at the time. The migration records in the survivor's log are
//! corrected first ([`amends`]), so that the only copy of a key is never deleted. The safety
//! argument is in `slot-migration`, under "A shard that was rebuilt".

use holdfast_ids::{JobId, SlotRanges};
use holdfast_raft_log::disk::Disk;
use holdfast_raft_log::{Amendments, Committed, Survivor};
use holdfast_shard::entry::{Body, Entry, Level};
use holdfast_slot_migration::SlotRecord;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// Returns the slot hand-offs in a stopped node's log that are not known to be committed, by entry
/// index.
///
/// A rebuild must not apply these. If a hand-off was never committed, a later primary may have
/// aborted the migration and kept serving the slots, and the target has dropped its copy. Applying
/// the hand-off would then delete the only copy of the keys.
///
/// # Errors
/// Returns a message if the log is missing, in use or corrupt.
pub async fn undecided(disk: &Arc<dyn Disk>, group: &Path) -> Result<BTreeMap<u64, JobId>, String> {
    let entries = holdfast_raft_log::unconfirmed(disk, group).await;
    Ok(undecided_among(&entries.map_err(|e| e.to_string())?))
}

fn undecided_among(unconfirmed: &[Committed]) -> BTreeMap<u64, JobId> {
    let mut found = BTreeMap::new();
    let mut exported: BTreeMap<JobId, SlotRanges> = BTreeMap::new();
    for entry in unconfirmed {
        let decode = |payload| Entry::decode(payload, Level::NEWEST).ok();
        // Skip undecodable entries. The node reports them itself at startup.
        let body = entry.payload.clone().and_then(decode).map(|it| it.body);
        let Some(Body::Record(record)) = body else {
            continue;
        };
        match record {
            SlotRecord::Export { job, slots, .. } => {
                exported.insert(job, slots);
            }
            SlotRecord::HandOff { job } => {
                found.insert(entry.index, job);
            }
            // `Forget` is only logged after the target has taken over the slots, which proves that
            // the hand-off was committed.
            SlotRecord::Forget { job } => found.retain(|_, it| *it != job),
            // This shard is acquiring some of the same slots again, for example through `ADDSLOTS`
            // after the target was lost. That proves that the hand-off was committed. It must not
            // be revoked: the old keys would remain, and later writes in the log could fail to
            // apply on top of them.
            SlotRecord::Assign { slots, .. }
            | SlotRecord::Stage { slots, .. }
            | SlotRecord::Claim { slots, .. } => {
                let has_any = |its: &SlotRanges| its.first_common(&slots).is_some();
                found.retain(|_, it| !exported.get(it).is_some_and(has_any));
            }
            _ => {}
        }
    }
    found
}

/// Returns the changes to the survivor's log: the `undecided` hand-offs are revoked, and a
/// `Rebuilt` record is appended.
fn amends(undecided: &BTreeMap<u64, JobId>) -> Result<Amendments, String> {
    // The first argument is the position in the stream of writes, which this kind of entry does not
    // use.
    let rebuilt = Entry::new(0, Body::Record(SlotRecord::Rebuilt));
    let rebuilt = rebuilt.encode(Level::REBUILT).map_err(|e| e.to_string())?;
    Ok(Amendments {
        emptied: undecided.keys().copied().collect(),
        added: vec![rebuilt],
    })
}

/// Makes a stopped data node the only voter of its shard. `group` is the directory of the shard's
/// log.
///
/// # Errors
/// Returns the errors of [`holdfast_raft_log::rebuild`] as messages.
pub async fn rebuild(disk: &Arc<dyn Disk>, group: &Path) -> Result<Survivor, String> {
    let amends = amends(&undecided(disk, group).await?)?;
    let rebuilt = holdfast_raft_log::rebuild(disk, group, &amends).await;
    rebuilt.map_err(|e| e.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_ids::{MemberId, NodeId, ShardId};

    fn log_of(records: &[SlotRecord]) -> Vec<Committed> {
        let entry = |(index, record): (u64, &SlotRecord)| {
            let entry = Entry::new(9, Body::Record(record.clone()));
            Committed {
                index,
                term: 3,
                leader: MemberId([1; 20]),
                payload: entry.encode(Level::NEWEST).ok(),
            }
        };
        (100..).zip(records).map(entry).collect()
    }

    /// A slot hand-off must count as committed if later records assign its slots back to this
    /// shard. A node that was offline can have all of these records in its log without knowing that
    /// they are committed. If the hand-off were revoked, the old keys would remain, later writes
    /// could fail to apply, and the node would not start.
    #[test]
    fn hand_off_is_committed_if_its_slots_came_back() {
        let job = JobId([1; 20]);
        let found = |taken_back| {
            let export = SlotRecord::Export {
                job,
                slots: SlotRanges::single(5),
                target: ShardId([2; 20]),
                target_node: NodeId([3; 20]),
            };
            let (slots, taken) = (SlotRanges::single(taken_back), 9);
            let assign = SlotRecord::Assign { slots, taken };
            undecided_among(&log_of(&[export, SlotRecord::HandOff { job }, assign]))
        };
        assert_eq!(found(5), BTreeMap::new());
        assert_eq!(found(6), BTreeMap::from([(101, job)]), "another slot");
    }

    #[test]
    fn hand_off_is_revoked_unless_confirmed() {
        let [kept, taken_back] = [JobId([1; 20]), JobId([2; 20])];
        let mut log = log_of(&[
            SlotRecord::HandOff { job: kept },
            SlotRecord::HandOff { job: taken_back },
            SlotRecord::Abort {
                job: JobId([3; 20]),
            },
            SlotRecord::Forget { job: kept },
        ]);
        log[2].payload = None;
        let found = undecided_among(&log);
        assert_eq!(found, BTreeMap::from([(101, taken_back)]));
        let amends = amends(&found).unwrap();
        assert!(amends.emptied.iter().eq([&101]));
        let added = Entry::decode(amends.added[0].clone(), Level::NEWEST);
        let body = added.map(|entry| entry.body);
        assert_eq!(body, Ok(Body::Record(SlotRecord::Rebuilt)));
    }
}
