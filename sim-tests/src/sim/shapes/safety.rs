//! Checks that no shard serves slots with too few voters, whether the slots arrived too early or a
//! member left too early.

use super::Run;
use super::desired::VOTERS;
use holdfast_executor::executor::Executor;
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
        if voters < VOTERS {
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
