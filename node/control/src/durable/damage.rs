//! Drives the [repair of damaged values](holdfast_executor::durability::damage): reads them again,
//! and requests the rest from each of the other data nodes.

use super::app::{SETTLE_POLL, Shard};
use super::{patches, tiering};
use holdfast_executor::requests::{
    AdvanceValueRepair, NextDamaged, RequestValues, SalvageValues, WatchDamage,
};
use holdfast_ids::MemberId;
use holdfast_raft_log::{Group, MemberStatus};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tracing::debug;

/// How long a member may take to reach this node's position, and the reverse. A member that fails
/// is not asked for as long again.
const WAIT: Duration = Duration::from_secs(2);

pub(crate) async fn run(shard: Shard, group: Group) {
    // This fails only if the node is stopping or has left the shard.
    let _ = repair(&shard, &group).await;
}

async fn repair(shard: &Shard, group: &Group) -> io::Result<()> {
    let work = shard.run(WatchDamage).await?;
    let mut failed = BTreeMap::<MemberId, Instant>::new();
    loop {
        work.notified().await;
        while let Some(keys) = shard.run(NextDamaged).await? {
            if keys.is_empty() {
                continue;
            }
            let limits = shard.read(|it| it.core.engine.limits()).await?;
            let values = tiering::read_values(keys, limits).await;
            shard.run(|group| SalvageValues(group, values)).await?;
            failed.retain(|_, at| at.elapsed() < WAIT);
            for peer in patches::suppliers(group) {
                if !failed.contains_key(&peer.node)
                    && let Err(error) = ask(shard, group, &peer).await
                {
                    debug!("cannot repair values from {}: {error}", peer.member.name);
                    failed.insert(peer.node, Instant::now());
                }
            }
        }
    }
}

/// Requests the rest of the current batch from one member.
async fn ask(shard: &Shard, group: &Group, peer: &MemberStatus) -> io::Result<()> {
    for is_retry in [false, true] {
        // Entries keep changing the keys, so a replica must not pass the position of the patch.
        let turn = match is_retry && group.status().leader == Some(peer.node) {
            true => Some(shard.take_turn().await?),
            false => None,
        };
        let Some(request) = shard.run(RequestValues).await? else {
            break;
        };
        // An election must not wait for repeated requests to a primary that has failed.
        let wait = if turn.is_some() { Duration::ZERO } else { WAIT };
        let patch = patches::fetch_within(shard, group, peer, &request, wait).await?;
        let patch = Some(Box::new(patch));
        let mut is_outrun = shard.run(|it| AdvanceValueRepair(it, patch)).await?;
        drop(turn);
        // A replica that is far behind needs the patch for as long as it makes progress.
        let (mut applied, mut since) = (group.status().applied, Instant::now());
        while is_outrun.is_none() && since.elapsed() < WAIT {
            sleep(SETTLE_POLL).await;
            is_outrun = shard.run(|it| AdvanceValueRepair(it, None)).await?;
            if std::mem::replace(&mut applied, group.status().applied) != applied {
                since = Instant::now();
            }
        }
        if is_outrun != Some(true) {
            break;
        }
    }
    Ok(())
}
