//! Makes a mirror's slots follow its source's. `slot-migration/src/mirror.rs` has the rules.

use super::{Failure, Link, POLL};
use crate::migration::siblings;
use holdfast_executor::requests::MirrorSlots;
use holdfast_executor::standby::mirror::MirrorError;
use holdfast_feed::Position;
use holdfast_ids::NodeId;
use holdfast_slot_migration::{Gate, MirrorStep, ShardSlots, SlotRecord};

/// Commits records until the shard's slots match `theirs`, and then logs `position`. After an
/// interruption, the same state is read again, and only the missing records are logged.
pub(super) async fn follow(
    link: &Link,
    session: u64,
    theirs: &ShardSlots,
    position: Option<Position>,
) -> Result<(), Failure> {
    loop {
        log(link, session, &[], None).await?;
        let ours = link
            .executor
            .read(|ex| ex.core.shard.journal.slots().cloned());
        let ours = ours.await?.ok_or(MirrorError::Ended)?;
        let (terms, directory) = (link.pairing().terms, link.directory.get());
        // A shard is unknown only before it may receive slots, or after all its moves have been
        // mirrored. Such a job will be aborted, so the ID does not matter.
        let mirror_of = |peer| {
            let shard = terms.own_of(peer).unwrap_or(peer);
            let nodes = directory.of_shard(shard, None);
            (shard, nodes.first().map_or(NodeId::default(), |it| it.node))
        };
        let step = ours.step_towards(theirs, mirror_of, directory.next_epoch);
        let record = match step.map_err(|it| MirrorError::Diverged(it.to_string()))? {
            None => return log(link, session, &[], position).await,
            Some(MirrorStep::Propose(record)) => record,
            // The sibling has since been drained and removed.
            Some(MirrorStep::Await(sibling, Gate::Forget(job)))
                if terms.peer_of(sibling).is_none() =>
            {
                SlotRecord::Forget { job }
            }
            Some(MirrorStep::Await(sibling, gate)) => {
                let passed = siblings::pass(&link.directory, &link.credentials, sibling, gate);
                passed.await.map_err(Failure::other)?
            }
        };
        log(link, session, &[record], None).await?;
    }
}

/// Waits until all earlier slot records have committed, and proposes `records` and `position`.
async fn log(
    link: &Link,
    session: u64,
    records: &[SlotRecord],
    position: Option<Position>,
) -> Result<(), Failure> {
    let request = || MirrorSlots(session, records.to_vec(), position);
    while !link.executor.run(request()).await?? {
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}
