//! Checks that no shard serves slots with too few voters, whether the slots arrived too early or a
//! member left too early, and that the advice to operators is consistent.

use super::Run;
use super::desired::VOTERS;
use holdfast_executor::executor::Executor;
use holdfast_planner::cluster::Shard;
use holdfast_planner::redundancy::ok_to_stop;
use holdfast_planner::status::Verdict;
use holdfast_planner::{Cluster, Status};
use madsim::time::sleep;
use std::rc::Rc;
use std::time::Duration;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// Samples the executor on a machine until it finds a violation.
pub async fn watch(run: Rc<Run>, machine: usize) {
    loop {
        sleep(SAMPLE_INTERVAL).await;
        let Some(Some(voters)) = run.world.machine(machine).look(voters_if_serving).await else {
            continue;
        };
        run.is_founded.set(true);
        if voters < VOTERS && !run.world.record.is_disrupted() {
            return run.problem(format!("n{machine} serves slots with {voters} voters"));
        }
    }
}

fn voters_if_serving(executor: &mut Executor) -> Option<usize> {
    let shard = &executor.core.shard;
    shard
        .journal
        .serving()
        .filter(|_| shard.journal.lease_valid())?;
    shard.served.owned().filter(|slots| !slots.is_empty())?;
    let members = executor.quorum()?.status()?.members;
    Some(members.iter().filter(|it| it.voter).count())
}

/// Checks what `holdfast status` and `holdfast node ok-to-stop` would say about an observation.
pub fn check_advice(run: &Run, cluster: &Cluster) {
    let is_out = |it: &&Shard| it.primary.is_none() && !it.slots.is_empty();
    if Status::of(cluster).verdict == Verdict::Healthy
        && let Some(shard) = cluster.shards.iter().find(is_out)
    {
        run.problem(format!(
            "the status is healthy, but {} has no primary",
            shard.name()
        ));
    }
    for (id, node) in &cluster.nodes {
        let mut shards = cluster.shards_of(id);
        match ok_to_stop(cluster, &[node]) {
            Ok(()) if shards.any(|it| is_out(&it)) => {
                run.problem(format!("{id} may stop during an outage of its shard"))
            }
            Err(why) if !shards.any(|it| cluster.has_data(it)) => {
                run.problem(format!("{id} holds no data, but may not stop: {why}"))
            }
            _ => {}
        }
    }
}
