//! Predicts, checks and prints the plan for a shape.

use crate::common::inspection::printable;
use crate::common::observer::connect;
use crate::common::reconciler::REPLY_TIMEOUT;
use crate::common::screen::{Screen, bytes};
use crate::common::shape_file;
use holdfast_client::{ClientError, Reply, Target};
use holdfast_ids::{SLOTS, SlotSet};
use holdfast_planner::cluster::{Node, Shard};
use holdfast_planner::differences::differences;
use holdfast_planner::lock::Operation;
use holdfast_planner::plan::{Preview, check, preview};
use holdfast_planner::report::Usage;
use holdfast_planner::shape::{Balance, ShardShape};
use holdfast_planner::{Cluster, Next, Shape, Step};

/// The limit of `HOLDFAST SLOTSIZES`.
const SLOTS_PER_CALL: u16 = 256;
/// How much of `used_memory_dataset` may be something other than keys.
const DATASET_NOISE_BYTES: u64 = 4 << 20;

/// Returns the plan, after measuring the slots if it depends on their sizes. For `accepted`, see
/// [`check`].
///
/// # Errors
/// The planner refuses the shape, or it reduces redundancy.
pub fn propose(
    login: &Target,
    shape: &Shape,
    cluster: &mut Cluster,
    accepted: &[ShardShape],
) -> Result<Preview, String> {
    let mut plan = preview(shape, cluster);
    let moves = plan
        .steps
        .iter()
        .any(|step| matches!(step, Step::Move { .. }));
    if shape.restarts.is_empty() {
        check_versions(shape, cluster)?;
    }
    let needs_sizes =
        moves || shape.balance == Balance::Memory || matches!(plan.end, Next::Refuse(_));
    if needs_sizes && cluster.slot_bytes.is_empty() {
        cluster.slot_bytes = measure(login, cluster)?;
        plan = preview(shape, cluster);
    }
    if let Next::Refuse(reason) = plan.end {
        return Err(reason);
    }
    // A goal is recorded only after it has passed this check.
    let goal = interrupted(cluster).and_then(|it| it.goal.as_ref());
    if goal.is_none_or(|goal| !shape.resumes(&goal.follow(cluster))) {
        check(shape, cluster, &plan.steps, accepted).map_err(|reason| match shape.may_found {
            true => shape_file::explain_refusal(shape, reason),
            false => reason,
        })?;
    }
    Ok(plan)
}

/// Returns the latest operation if it is unfinished, and no node has been added since by other means.
pub fn interrupted(cluster: &Cluster) -> Option<&Operation> {
    let operation = cluster.operation().filter(|it| !it.is_finished)?;
    let in_use = |shard: &&Shard| cluster.is_in_use(shard);
    let mut members = cluster
        .shards
        .iter()
        .filter(in_use)
        .flat_map(Shard::members);
    members
        .all(|it| operation.nodes.contains(&it.id))
        .then_some(operation)
}

/// Earlier releases do not report migrations and held keys, and cannot be locked.
fn check_versions(shape: &Shape, cluster: &Cluster) -> Result<(), String> {
    let is_used = |it: &&Node| it.peer.is_durable && !shape.spares.contains(&it.name);
    let mut nodes = cluster.running().filter(is_used);
    match nodes.find(|node| node.reports(|it| it.is_derived)) {
        Some(node) => Err(format!(
            "{} does not accept the HOLDFAST command. Upgrade the node, or grant this user +holdfast",
            node.name
        )),
        None => Ok(()),
    }
}

/// Asks the primaries for the memory of each slot. The result is empty if one is missing.
fn measure(login: &Target, cluster: &Cluster) -> Result<Vec<u64>, String> {
    let mut sizes = vec![0; usize::from(SLOTS)];
    for shard in cluster.owners().filter(|it| it.is_durable) {
        let Some(primary) = cluster.primary(shard).filter(|_| !cluster.is_server()) else {
            return Ok(Vec::new());
        };
        let failed =
            |error: ClientError| format!("cannot measure the slots of {}: {error}", primary.name);
        let mut connection = connect(login, &primary.name, REPLY_TIMEOUT).map_err(failed)?;
        for first in (0..SLOTS).step_by(SLOTS_PER_CALL.into()) {
            let last = first + SLOTS_PER_CALL - 1;
            if cluster.keys(shard) == 0 || !shard.slots.intersects_run(first, last) {
                continue;
            }
            let [from, to] = [first, last].map(|it| it.to_string());
            let argv = ["HOLDFAST", "SLOTSIZES", &from, &to];
            let Reply::Array(items) = connection.query(&argv).map_err(failed)? else {
                return Err(failed(ClientError::Garbled("not an array".into())));
            };
            for (slot, item) in (first..=last)
                .zip(items)
                .filter(|it| shard.slots.contains(it.0))
            {
                let Reply::Int(size) = item else {
                    return Err(failed(ClientError::Garbled("not an integer".into())));
                };
                sizes[usize::from(slot)] = size.unsigned_abs();
            }
        }
        if let Some(report) = &primary.report {
            calibrate(&mut sizes, &shard.slots, &report.usage);
        }
    }
    Ok(sizes)
}

/// Scales the sizes of a shard's slots if their sum contradicts its total size. They come from
/// samples, which can miss a few large keys or overrate them.
fn calibrate(sizes: &mut [u64], slots: &SlotSet, usage: &Usage) {
    let sampled: u64 = slots.iter().map(|slot| sizes[usize::from(slot)]).sum();
    let dataset = usage.data_bytes();
    let plausible = dataset.saturating_sub(DATASET_NOISE_BYTES)..=usage.total_bytes();
    if sampled > 0 && !plausible.contains(&sampled) {
        for slot in slots.iter().map(usize::from) {
            sizes[slot] = (sizes[slot] as f64 * dataset as f64 / sampled as f64) as u64;
        }
    }
}

pub fn show(screen: &mut Screen, steps: &[Step], cluster: &Cluster) {
    screen.line("Plan:");
    let steps = Vec::from_iter(steps.iter().filter(|it| !matches!(it, Step::Meet { .. })));
    if steps.is_empty() {
        screen.line("     finish the changes in progress");
    }
    for (index, step) in steps.iter().enumerate() {
        let mut text = step.describe(cluster);
        if let Step::Move { slots, .. } = step {
            let slots = slots.iter().flat_map(|&(first, last)| first..=last);
            let size: u64 = slots
                .filter_map(|slot| cluster.slot_bytes.get(usize::from(slot)))
                .sum();
            if size > 0 {
                text = format!("{text} (about {})", bytes(size));
            }
        }
        screen.line(&format!("{:3}. {text}", index + 1));
    }
    let fills_cache = |step: &&Step| match step {
        Step::Move { to, .. } => cluster.report(to).is_some_and(|it| it.is_cache()),
        _ => false,
    };
    if steps.iter().any(fills_cache) {
        screen.line("A shard that reaches 'maxmemory' evicts keys, as 'maxmemory-policy' allows.");
    }
    let is_deleted = |it: &Shard| it.is_durable && deletes_log(&steps, cluster, it);
    if cluster.shards.iter().any(is_deleted) {
        screen.line(
            "This deletes a shard's log once the active stream readers have its last changes. \
             Stopped readers lose them, and only an archive can then undo its writes.",
        );
    }
}

/// Returns whether the steps remove all data nodes of a shard, and add none.
fn deletes_log(steps: &[&Step], cluster: &Cluster, shard: &Shard) -> bool {
    let (mut removed, mut grows) = (Vec::new(), false);
    for step in steps {
        match step {
            Step::Reset { node } | Step::Forget { node, .. } => removed.push(node),
            Step::Join { primary, .. } if shard.member(primary).is_some() => grows = true,
            Step::Join { node, .. } if cluster.is_in_use(shard) => removed.push(node),
            _ => {}
        }
    }
    let mut members = shard.data_members().peekable();
    !grows && members.peek().is_some() && members.all(|it| removed.contains(&&it.id))
}

/// Warns of the nodes that a restart skips, and of the settings that it reverts.
pub fn warn_of_restart(screen: &mut Screen, shape: &Shape, cluster: &Cluster) {
    for node in cluster.nodes.values() {
        let run = shape.restarts.iter().find(|(id, _)| id == node.id());
        let name = &node.name;
        let warning = match (run, &node.report) {
            (None, _) => format!("{name} is skipped, because it was down or is not durable"),
            (Some((_, run)), Some(it)) if *run == it.run_id && !it.unsaved.is_empty() => format!(
                "{name} loses its CONFIG SET of {}, unless you put that in its configuration \
                 file or command line",
                it.unsaved.join(", ")
            ),
            _ => continue,
        };
        screen.line(&format!("Warning: {}.", printable(&warning)));
    }
    let differences = differences(cluster.nodes.values().filter(|it| !it.peer.is_witness));
    for user in differences.iter().filter(|it| it.is_user()) {
        screen.line(&format!(
            "Warning: {} differs between the nodes, and the restart changes the primaries. See \
             holdfast config diff.",
            printable(user.name)
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_planner::Observation;
    use holdfast_planner::report::Member;

    #[test]
    fn a_log_is_deleted_if_its_last_node_joins_another_shard() {
        let cluster = Cluster::new(&Observation::new(Vec::new(), false));
        let shard = |ids: &[&str]| {
            let mut shard = Shard::default();
            let member = |id: &&str| Member {
                id: id.to_string(),
                ..Member::default()
            };
            shard.log.members = ids.iter().map(member).collect();
            shard
        };
        let (node, primary) = ("a".into(), "elsewhere".into());
        let (join, reset) = (
            Step::Join { node, primary },
            Step::Reset { node: "b".into() },
        );
        assert!(deletes_log(&[&reset, &join], &cluster, &shard(&["a", "b"])));
        assert!(!deletes_log(&[&join], &cluster, &shard(&["a", "b"])));
        assert!(!deletes_log(&[&join], &cluster, &shard(&["a"])), "unused");
    }

    #[test]
    fn cold_values_count_towards_the_size_of_slots() {
        let usage = Usage {
            dataset_bytes: 10 << 20,
            memory_bytes: 10 << 20,
            cold_bytes: 90 << 20,
            ..Usage::default()
        };
        let mut sizes = [1 << 20, 3 << 20];
        calibrate(&mut sizes, &[0u16, 1].into_iter().collect(), &usage);
        assert_eq!(sizes, [25 << 20, 75 << 20]);
    }

    #[test]
    fn implausible_samples_are_scaled_to_the_dataset() {
        let usage = Usage {
            dataset_bytes: 40 << 20,
            memory_bytes: 50 << 20,
            ..Usage::default()
        };
        for (sampled, expected) in [
            ([1, 3, 7], [10, 30, 7]),
            ([100, 300, 7], [10, 30, 7]),
            ([9, 29, 7], [9, 29, 7]),
            ([0, 0, 7], [0, 0, 7]),
        ] {
            let mut sizes = sampled.map(|mib: u64| mib << 20);
            calibrate(&mut sizes, &[0u16, 1].into_iter().collect(), &usage);
            assert_eq!(sizes.map(|bytes| bytes >> 20), expected);
        }
    }
}
