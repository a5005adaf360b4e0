//! Divides a witness's disk among the shards that are missing a data voter.
//!
//! One lost machine can affect many shards, whose logs then grow and whose snapshots arrive at the
//! same time. Each shard's share is proportional to its snapshot, like the space that it requires.

use std::sync::Arc;

use super::limits::used_and_free;
use super::witness_room::has_absent_voter;
use crate::group::Core;
use crate::rt::lock;

/// What a shard needed and used at its leader's last query.
#[derive(Clone, Copy, Default)]
pub struct Claim {
    weight: u64,
    used_bytes: u64,
}

/// Returns the part of `free_bytes` and of all claimants' files that is due to `own`.
fn share_of(own: Claim, others: impl Iterator<Item = Claim>, free_bytes: u64) -> u64 {
    let (mut pool, mut weights) = (u128::from(free_bytes), 0);
    for claim in others.chain([own]) {
        pool += u128::from(claim.used_bytes);
        weights += u128::from(claim.weight);
    }
    let share = pool.saturating_mul(own.weight.into()) / weights.max(1);
    // Other shards may exceed their shares, and need not shrink.
    let available = free_bytes.saturating_add(own.used_bytes);
    available.min(share.try_into().unwrap_or(u64::MAX))
}

/// Records the size of the leader's snapshot. Returns the shard's files plus the free space, and its
/// share of that, or zeros if they are unknown. `groups` are all groups of this node.
pub async fn space_and_share(
    core: &Arc<Core>,
    snapshot_bytes: u64,
    groups: &[Arc<Core>],
) -> (u64, u64) {
    let (used_bytes, free_bytes) = used_and_free(core).await;
    // A shard without a snapshot still needs room for its log.
    let weight = snapshot_bytes.saturating_add(core.config.segment_bytes);
    let own = Claim { weight, used_bytes };
    *lock(&core.compaction.claim) = own;
    if free_bytes == 0 {
        return (0, 0);
    }
    let others = groups
        .iter()
        .filter(|it| !Arc::ptr_eq(it, core) && has_absent_voter(it));
    let claims = others.map(|it| *lock(&it.compaction.claim));
    let space = free_bytes.saturating_add(used_bytes);
    (space, share_of(own, claims, free_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_follow_the_snapshots_and_not_the_files() {
        let claim = |weight, used_bytes| Claim { weight, used_bytes };
        for (own, other, free, expected, what) in [
            (claim(100, 30), claim(0, 0), 970, 1000, "alone"),
            (claim(100, 0), claim(300, 0), 1000, 250, "a smaller shard"),
            (claim(300, 0), claim(100, 0), 1000, 750, "a larger shard"),
            (claim(100, 200), claim(300, 0), 800, 250, "its transfer"),
            (claim(100, 0), claim(300, 600), 400, 250, "another transfer"),
            (claim(300, 50), claim(100, 400), 550, 600, "an excess"),
        ] {
            assert_eq!(share_of(own, [other].into_iter(), free), expected, "{what}");
        }
    }
}
