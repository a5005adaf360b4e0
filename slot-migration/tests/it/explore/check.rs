//! The invariants that the exploration checks.

use holdfast_ids::SlotEpoch;
use holdfast_slot_migration::ShardSlots;

use super::world::{Assignment, Entry, SLOTS, World};

/// Returns whether the shard's log has a reason to keep keys of `slot` without owning it: an import
/// that awaits the source's decision, or a quarantine entry. Such keys may be the only copies.
fn is_kept(slots: &ShardSlots, slot: u16) -> bool {
    let mut stagings = slots.stagings().values();
    stagings.any(|j| j.staged.is_some() && j.slots.contains(slot))
        || slots.claims().values().any(|c| c.slots.contains(slot))
        || slots.aside().values().any(|a| a.slots.contains(slot))
}

pub fn always(world: &World) -> Result<(), String> {
    if let Some(broken) = &world.broken {
        return Err(broken.clone());
    }
    for slot in 0..SLOTS {
        let owners: Vec<usize> = (0..world.shards.len())
            .filter(|&i| world.shards[i].slots.owns(slot))
            .collect();
        // Two logs may own a slot only if an operator reassigned it while the first shard was
        // unreachable.
        let epoch = |i: usize| world.shards[i].slots.epoch(slot);
        for (n, &one) in owners.iter().enumerate() {
            if owners[..n]
                .iter()
                .any(|&other| epoch(one).has_same_assignment(epoch(other)))
            {
                return Err(format!(
                    "slot {slot} is owned by {owners:?}{}",
                    world.describe()
                ));
            }
        }
        let Some(acked) = world.acked.get(&slot) else {
            continue;
        };
        for id in acked {
            let held = |i: usize| {
                world.shards[i]
                    .data
                    .get(&slot)
                    .is_some_and(|d| d.contains(id))
            };
            let was_taken = world.assigned.contains_key(&slot);
            let found = match owners.first() {
                Some(_) if was_taken => (0..world.shards.len()).any(|i| {
                    let s = &world.shards[i].slots;
                    held(i) && (s.owns(slot) || is_kept(s, slot) || s.importing(slot).is_some())
                }),
                // In a key-by-key migration, a key that has already moved is on the importing shard
                // instead of the owner, and is served there.
                Some(&owner) => {
                    held(owner)
                        || (0..world.shards.len())
                            .any(|i| held(i) && world.shards[i].slots.importing(slot).is_some())
                }
                None => (0..world.shards.len())
                    .any(|i| held(i) && is_kept(&world.shards[i].slots, slot)),
            };
            if !found {
                return Err(format!(
                    "acknowledged write {id} of slot {slot} is gone (owner {:?}){}",
                    owners.first(),
                    world.describe()
                ));
            }
        }
    }
    for s in &world.shards {
        let hidden = s.slots.hidden();
        if let Some(slot) = (0..SLOTS).find(|&slot| hidden.contains(slot) && s.slots.owns(slot)) {
            return Err(format!("slot {slot} is both staged and owned"));
        }
        if s.up && s.committed == s.log.len() {
            let clean = |data: &super::world::Data| {
                data.iter()
                    .filter(|(_, d)| !d.is_empty())
                    .map(|(k, d)| (*k, d.clone()))
                    .collect::<Vec<_>>()
            };
            if clean(&s.memory) != clean(&s.data) {
                return Err(format!(
                    "shard {}: the primary's memory is not its log's",
                    s.slots.shard()
                ));
            }
        }
    }
    Ok(())
}

/// Checks the invariants that hold once all faults have healed and all jobs have finished.
pub fn healed(world: &World) -> Result<(), String> {
    for slot in 0..SLOTS {
        let owners = world.shards.iter().filter(|s| s.slots.owns(slot)).count();
        if owners != 1 {
            return Err(format!(
                "slot {slot} has {owners} owners in the end{}",
                world.describe()
            ));
        }
        for s in &world.shards {
            let keys = s.data.get(&slot).map_or(0, |d| d.len());
            if keys > 0 && !s.slots.owns(slot) && !is_kept(&s.slots, slot) {
                return Err(format!(
                    "{keys} keys of slot {slot} are left at {}",
                    s.slots.shard()
                ));
            }
        }
    }
    for (slot, assigned) in &world.assigned {
        let committed = || assigned.iter().filter(|a| a.committed);
        let Some(&Assignment { taken, by, .. }) = committed().next_back() else {
            continue;
        };
        let mut owners = world.shards.iter().filter(|s| s.slots.owns(*slot));
        let epoch = owners.next().map(|s| s.slots.epoch(*slot));
        if committed().filter(|a| a.taken == taken).count() == 1
            && epoch.is_none_or(|epoch| !epoch.has_same_assignment(SlotEpoch::taken(taken, by)))
        {
            return Err(format!(
                "slot {slot} was last assigned to {by} under {taken}, and is owned under {epoch:?}{}",
                world.describe()
            ));
        }
    }
    for s in &world.shards {
        let mut again = ShardSlots::new(s.slots.shard());
        for entry in &s.log {
            if let Entry::Record(record) = entry {
                let _ = again.apply(record);
                let copy = ShardSlots::decode(&again.encode()).map_err(|e| e.to_string())?;
                if copy != again {
                    return Err("a snapshot of the slots is not the slots".into());
                }
            }
        }
        if again != s.slots {
            return Err("replaying the log leads elsewhere".into());
        }
    }
    Ok(())
}
