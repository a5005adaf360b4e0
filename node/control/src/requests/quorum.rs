//! Executes the requests of `CLUSTER` commands on a durable shard, through its log.

use super::dissolve::Witnesses;
use crate::cluster::{ShardError, ShardRequest, Token, refused};
use crate::durable::waiters::Waiters;
use crate::leadership::transfer::until_leading;
use crate::membership::member::{Context, Member, close_in_time, join};
use crate::membership::slot_records::{COMMIT_LIMIT, ELECTION_POLL, commit};
use crate::membership::witness_records;
use holdfast_executor::mailbox::ExecutorHandle;
use holdfast_executor::migration::exec::{PauseId, ShardStillNeeded};
use holdfast_executor::requests::{EndShard, ResumeSlots};
use holdfast_ids::{NodeId, ShardId, SlotRanges, SlotSet};
use holdfast_raft_log as raft;
use holdfast_raft_log::{ChangeError, Group, MemberStatus};
use holdfast_slot_migration::SlotRecord;
use std::time::{Duration, Instant};
use tracing::{info, warn};

/// How long `CLUSTER FORGET` and `CLUSTER RESET` wait for the shard to remove a member.
const CHANGE_LIMIT: Duration = Duration::from_secs(10);
/// How long `CLUSTER REPLICATE` waits for the shard to admit this node.
const JOIN_LIMIT: Duration = Duration::from_secs(30);

/// A request's outcome, and the changes that it made to this process.
pub struct Completion {
    pub token: Token,
    pub result: Result<(), ShardError>,
    /// This node's membership after the request, if the request took ownership of the previous one
    /// in order to change shards. It is the old membership again if the change did not happen.
    pub member: Option<Member>,
    /// Groups that this witness now serves.
    pub witness: Vec<Group>,
    /// A shard whose witness group was stopped and not recreated.
    pub ended: Option<ShardId>,
    /// The context with the node's new ID, if it changed.
    pub renamed: Option<Context>,
    /// Shards that this node has left. Their files can be deleted.
    pub left: Vec<ShardId>,
    /// Whether the node left its shard and failed to enter another.
    pub is_lost: bool,
    /// Set if the request has only waited for a precondition, and must now be started again.
    pub retry: Option<ShardRequest>,
}

impl Completion {
    /// Creates a completion that changes nothing in this process.
    pub fn plain(token: Token, result: Result<(), ShardError>) -> Completion {
        Completion {
            token,
            result,
            member: None,
            witness: Vec::new(),
            ended: None,
            renamed: None,
            left: Vec::new(),
            is_lost: false,
            retry: None,
        }
    }
}

fn change_error(error: ChangeError) -> ShardError {
    match error {
        ChangeError::NotLeader { .. } => ShardError::NotLeader,
        other => refused(other),
    }
}

/// Converts a join error. Anything short of a refusal is uncertain, since the shard may still admit
/// this node.
fn join_error(shard: ShardId, error: ChangeError) -> ShardError {
    match error {
        ChangeError::Busy(why) => ShardError::Uncertain(format!(
            "shard {shard} has not admitted this node yet: {why}"
        )),
        error => change_error(error),
    }
}

/// Converts the bus's slot set to the log's representation.
pub fn ranges(slots: &SlotSet) -> Result<SlotRanges, ShardError> {
    let each: Vec<(u16, u16)> = slots.iter().map(|slot| (slot, slot)).collect();
    SlotRanges::new(&each).map_err(refused)
}

/// Returns the log record for a request, if committing that record is all that the request needs.
pub fn record_of(request: &ShardRequest) -> Option<Result<SlotRecord, ShardError>> {
    Some(match request {
        ShardRequest::OwnSlots { slots, taken } => ranges(slots).map(|slots| SlotRecord::Assign {
            slots,
            taken: *taken,
        }),
        &ShardRequest::SetMigrating { slot, to } => Ok(SlotRecord::SetMigrating { slot, node: to }),
        &ShardRequest::SetImporting { slot, from } => {
            Ok(SlotRecord::SetImporting { slot, node: from })
        }
        ShardRequest::SetStable(slot) => Ok(SlotRecord::SetStable { slot: *slot }),
        _ => return None,
    })
}

/// Releases slots for `DELSLOTS` and `FLUSHSLOTS`. Slots that the shard does not own are ignored.
pub async fn drop_slots(
    executor: &ExecutorHandle,
    waiters: &Waiters,
    slots: SlotSet,
) -> Result<(), ShardError> {
    let known = executor.read(|executor| {
        let replica = executor.quorum()?.replica();
        let owned = replica.slots().owned().to_ranges();
        Some((replica.serving().is_some(), owned))
    });
    let (leads, owned) = known.await.map_err(refused)?.unwrap_or_default();
    match to_drop(leads, &owned, &slots)? {
        Some(slots) => commit(executor, waiters, SlotRecord::Unassign { slots }).await,
        None => Ok(()),
    }
}

/// Returns the `named` slots that the shard owns, or `None` if it owns none of them.
///
/// On a follower, the latter case is an error instead. A follower may not have applied the slots'
/// assignment yet. If it replied OK, the operator would assign the slots to another shard while
/// this one still owns them.
fn to_drop(
    leads: bool,
    owned: &SlotRanges,
    named: &SlotSet,
) -> Result<Option<SlotRanges>, ShardError> {
    let mine = owned.iter().filter(|slot| named.contains(*slot));
    let mine: Vec<(u16, u16)> = mine.map(|slot| (slot, slot)).collect();
    match mine.is_empty() {
        false => SlotRanges::new(&mine).map(Some).map_err(refused),
        true if leads => Ok(None),
        true => Err(ShardError::NotLeader),
    }
}

/// Moves this node to the shard `target`. Its current shard must be empty or have other members.
pub async fn join_shard(
    context: Context,
    old: Member,
    witnesses: &Witnesses,
    target: ShardId,
    via: NodeId,
    token: Token,
) -> Completion {
    let ended = |result, member: Option<Member>| Completion {
        is_lost: member.is_none(),
        member,
        ..Completion::plain(token, result)
    };
    let via = [via];
    let before = old.group.shard();
    let status = old.group.status();
    if before == target && !status.removed {
        match join(&old.group, &via, JOIN_LIMIT).await {
            Err(ChangeError::Removed) => {}
            result => {
                let result = result.map_err(|error| join_error(target, error));
                return ended(result, Some(old));
            }
        }
    }
    let is_other = |member: &MemberStatus| member.node != old.group.me();
    let had_others = old.group.is_being_admitted() || status.members.iter().any(is_other);
    let joins = old.group.suspend_joins().await;
    if before == target || status.removed {
        // No shard depends on this node's data, so it can simply start over.
    } else {
        // Before leaving the old shard, check that the target would accept this node. Otherwise a
        // wrong password, for example, would leave the old shard a member short for nothing.
        if had_others && let Err(error) = admitted(&context, target, &via).await {
            warn!("Shard {target} did not admit this node: {error}");
            return ended(Err(change_error(error)), Some(old));
        }
        // Have the old shard commit this node's removal, so that the node no longer counts towards
        // its quorum. No data is lost, because any keys here are also on other members.
        if let Err(error) = part(&context, &old.group, witnesses, false).await {
            return ended(Err(error), Some(old));
        }
    }
    if let Err(error) = context.set_out(before, target).await {
        resume_writes(&context).await;
        return ended(Err(refused(error)), Some(old));
    }
    if !close_in_time(old.stop()).await && before == target {
        // The old log could not be closed, and rejoining the same shard would put the new log in
        // the same directory. Give up, which makes the process exit. Nothing has been deleted yet,
        // so the node restarts with its old log.
        return ended(Err(refused("the log cannot be closed")), None);
    }
    drop(joins);
    if before == target {
        info!("Rejoining shard {target} with an empty log");
        remove(&context, target).await;
    } else {
        info!("Leaving shard {before} to join shard {target}");
    }
    let left = (before != target).then_some(before);
    let (member, joined) = match enter(&context, target, &via).await {
        Ok(entered) => entered,
        Err(error) if before == target => return ended(Err(error), None),
        Err(error) => {
            let (result, member) = back(&context, before, error).await;
            return ended(result, member);
        }
    };
    let entered = |result, member| Completion {
        left: left.into_iter().collect(),
        ..ended(result, Some(member))
    };
    match joined {
        Ok(()) => entered(Ok(()), member),
        // The join timed out, but the shard may have added this node anyway. The node may even have
        // acknowledged entries, so it must keep the new log.
        Err(error @ ChangeError::Busy(_)) => entered(Err(join_error(target, error)), member),
        Err(error) if had_others || before == target => entered(Err(change_error(error)), member),
        Err(error) => {
            member.stop().await;
            remove(&context, target).await;
            let (result, member) = back(&context, before, change_error(error)).await;
            ended(result, member)
        }
    }
}

/// Checks whether the shard would admit this node. Retries for a while if the shard does not
/// respond.
async fn admitted(context: &Context, shard: ShardId, via: &[NodeId]) -> Result<(), ChangeError> {
    let began = Instant::now();
    loop {
        let mut answer = Ok(());
        for node in via {
            answer = context.server.may_join(shard, node).await;
            if !matches!(answer, Err(ChangeError::Busy(_))) {
                return answer;
            }
        }
        if began.elapsed() > CHANGE_LIMIT {
            return answer;
        }
        tokio::time::sleep(ELECTION_POLL).await;
    }
}

/// Starts this node's group for `shard` and asks to join. An interrupted earlier attempt is
/// resumed. If the node has since been removed, its log is discarded and it joins as a new member.
async fn enter(
    context: &Context,
    shard: ShardId,
    via: &[NodeId],
) -> Result<(Member, Result<(), ChangeError>), ShardError> {
    let member = context.start_member(shard, false).await.map_err(refused)?;
    match join(&member.group, via, JOIN_LIMIT).await {
        Err(ChangeError::Removed) => {}
        joined => return Ok((member, joined)),
    }
    member.stop().await;
    remove(context, shard).await;
    let member = context.start_member(shard, false).await.map_err(refused)?;
    let joined = join(&member.group, via, JOIN_LIMIT).await;
    Ok((member, joined))
}

/// Deletes the files of a shard that this node is not a member of. They are kept if the log could
/// not be closed. See [`raft::remove_log`].
pub async fn remove(context: &Context, shard: ShardId) {
    // On a witness, first remove the marker file that says that it has joined the shard. If a crash
    // left the marker without the log, the log would appear to have been lost.
    witness_records::remove(context, shard).await;
    remove_log(context, shard).await;
}

/// Deletes the directory of `shard`. On a witness, keeps the marker file that says that it has
/// joined the shard.
async fn remove_log(context: &Context, shard: ShardId) {
    let removed = raft::remove_log(&*context.disk, &context.dir(shard)).await;
    if let Err(error) = removed {
        warn!("Failed to remove the files of shard {shard}: {error}");
    }
}

async fn back(
    context: &Context,
    shard: ShardId,
    error: ShardError,
) -> (Result<(), ShardError>, Option<Member>) {
    match context.start_member(shard, false).await {
        Ok(member) => (Err(error), Some(member)),
        Err(again) => (
            Err(refused(format!(
                "{error}; returning to the previous shard also failed: {again}"
            ))),
            None,
        ),
    }
}

/// Starts this witness's group for `shard`. If creating a new log fails, for example on a full
/// disk, its directory is deleted. A leftover directory would later be taken to mean that the
/// witness is a member of the shard.
async fn enter_as_witness(context: &Context, shard: ShardId) -> Result<Group, ShardError> {
    let before = context.disk.stat(&context.dir(shard)).await;
    let is_new = before.map_err(refused)?.is_none();
    let started = context.start_witness(shard, false).await;
    if started.is_err() && is_new {
        remove_log(context, shard).await;
    }
    started.map_err(refused)
}

/// Makes this witness join an additional shard, or rejoin one under a new member ID.
pub async fn join_as_witness(
    context: Context,
    known: Option<Group>,
    target: ShardId,
    via: NodeId,
    token: Token,
) -> Completion {
    let via = [via];
    // An attempt that is still in progress may already have started the group.
    let mut group = match known.or_else(|| context.server.group(&target)) {
        Some(group) => group,
        None => match enter_as_witness(&context, target).await {
            Ok(group) => group,
            Err(error) => return Completion::plain(token, Err(error)),
        },
    };
    let failed = |error| join_error(target, error);
    let mut result = join(&group, &via, JOIN_LIMIT).await;
    if group.is_stopping() {
        // A concurrent attempt is recreating the group and now owns the directory.
        return Completion::plain(token, result.map_err(failed));
    }
    if result == Err(ChangeError::Removed) {
        // The witness was removed from this shard earlier, so rejoin as a new member.
        group.stop().await;
        remove(&context, target).await;
        group = match enter_as_witness(&context, target).await {
            Ok(group) => group,
            Err(error) => {
                return Completion {
                    ended: Some(target),
                    ..Completion::plain(token, Err(error))
                };
            }
        };
        result = join(&group, &via, JOIN_LIMIT).await;
    }
    if result.is_ok() {
        witness_records::add(&context, target).await;
    }
    Completion {
        witness: vec![group],
        ..Completion::plain(token, result.map_err(failed))
    }
}

/// Sorts unreachable and lagging members first, since the healthy ones are needed to commit their
/// removal.
fn in_order_of_removal(mut members: Vec<MemberStatus>) -> Vec<MemberStatus> {
    members.sort_by_key(|member| member.is_reachable() && member.keeps_up);
    members
}

/// Asks the shard to remove this node, and waits until the removal is committed. Only then may the
/// log be deleted.
pub(super) async fn leave(group: &Group) -> Result<(), ShardError> {
    let status = group.status();
    if status.is_repairing && !status.removed {
        // A damaged log may have lost the entries that list the other members.
        return Err(refused("this node is repairing a damaged log"));
    }
    let mut others = status.members;
    others.retain(|member| member.node != group.me());
    // A newly admitted node is a member before its own log shows it.
    let is_new = group.is_being_admitted();
    // Nothing to do if this node is alone or was already removed. In that case the shard may not
    // even respond.
    if others.is_empty() && !is_new || status.removed {
        return Ok(());
    }
    let leave = async {
        if is_new || others.iter().any(|m| m.member.role == raft::Role::Data) {
            return group.leave().await;
        }
        // This is the last data node, so dissolve the shard by removing its witnesses.
        for witness in in_order_of_removal(others) {
            group.remove_member(witness.member.name).await?;
        }
        Ok(())
    };
    within(CHANGE_LIMIT, leave)
        .await
        .map_err(|error| match error {
            ChangeError::Busy(why) => ShardError::Uncertain(format!(
                "shard {} did not remove this node in time ({why}). The node remains a member \
                 until it is removed; repeat the command",
                group.shard()
            )),
            error => change_error(error),
        })
}

/// Leaves this node's shard. If this is the last data node, the shard is dissolved, and
/// `with_slots` permits that even if it still owns slots. The caller must have suspended joins.
async fn part(
    context: &Context,
    group: &Group,
    witnesses: &Witnesses,
    with_slots: bool,
) -> Result<(), ShardError> {
    let parted = match may_end(context, group, with_slots).await {
        Ok(()) => leave(group).await,
        refused => refused,
    };
    match parted {
        Ok(()) => witnesses.notify_if_dissolved(group).await,
        Err(_) => resume_writes(context).await,
    }
    parted
}

/// Resumes the writes that were paused for dissolving the shard.
async fn resume_writes(context: &Context) {
    // If the executor has stopped, there are no writes to resume.
    let _ = context.executor.run(ResumeSlots(PauseId::End)).await;
}

/// If this is the shard's last data node, checks that the shard can be dissolved, and pauses writes
/// so that this stays true. See [`EndShard`].
///
/// The earlier checks against the cluster bus's view are not enough. The bus may still consider
/// this node a replica whose keys also exist elsewhere, and it does not know of slots that a
/// migration is about to deliver.
async fn may_end(context: &Context, group: &Group, with_slots: bool) -> Result<(), ShardError> {
    let status = group.status();
    // A joining node may not be in the member list yet.
    let is_other = |m: &MemberStatus| m.member.role == raft::Role::Data && m.node != group.me();
    let others = status.members.iter().any(is_other);
    if others || status.members.is_empty() || status.removed {
        return Ok(());
    }
    // A restarted node only knows the latest committed state once it is the leader.
    until_leading(group).await?;
    let began = Instant::now();
    loop {
        let ended = context.executor.run(EndShard(with_slots));
        let why = match ended.await.map_err(refused)? {
            Ok(()) => return Ok(()),
            Err(ShardStillNeeded::HasKeys) => return Err(refused("The node contains keys")),
            Err(ShardStillNeeded::HasSlots) => {
                let why = "To set a master the node must be empty and without assigned slots.";
                return Err(refused(why));
            }
Err(ShardStillNeeded::IsStandby) => return Err(refused(holdfast_planner::plan::REMOVAL_ORDER)),
Err(ShardStillNeeded::AwaitsStandby) => {
"The standby lacks the last changes of this shard: see holdfast status".into()
}
            Err(ShardStillNeeded::Moves) => {
                "Slots are being migrated to or from this shard: see CLUSTER \
                 GETSLOTMIGRATIONS and CLUSTER GETHELDSLOTS"
                    .into()
            }
            Err(ShardStillNeeded::OrdersSettings) => {
                "The owner of slot 0 has not taken over users and settings from this shard yet: see \
                 holdfast status. If that owner is lost or has forgotten this node, run CLUSTER \
                 FORGET for its nodes here"
                    .into()
            }
            Err(ShardStillNeeded::HandsOff(slots)) => format!(
                "Slots {slots} were handed off to a shard that has not taken them over yet and \
                 still needs to query this node. If that shard is permanently lost, run CLUSTER \
                 FORGET for its nodes, then ADDSLOTS and DELSLOTS here"
            ),
        };
        if began.elapsed() > COMMIT_LIMIT {
            return Err(refused(why));
        }
        tokio::time::sleep(ELECTION_POLL).await;
    }
}

/// Leaves the shard and forms a new one. The old log is deleted once this node is in the new shard.
pub async fn leave_and_reset(
    mut context: Context,
    old: Member,
    witnesses: &Witnesses,
    node: NodeId,
    target: ShardId,
    token: Token,
) -> Completion {
    let before = old.group.shard();
    let joins = old.group.suspend_joins().await;
    if let Err(error) = part(&context, &old.group, witnesses, true).await {
        return Completion {
            member: Some(old),
            ..Completion::plain(token, Err(error))
        };
    }
    if let Err(error) = context.set_out(before, target).await {
        resume_writes(&context).await;
        return Completion {
            member: Some(old),
            ..Completion::plain(token, Err(refused(error)))
        };
    }
    close_in_time(old.stop()).await;
    drop(joins);
    context.name = node;
    let member = match context.start_member(target, false).await {
        Ok(member) => member,
        Err(error) => {
            return Completion {
                is_lost: true,
                ..Completion::plain(token, Err(refused(error)))
            };
        }
    };
    let result = member.group.initialize().await.map_err(change_error);
    if result.is_ok() {
        // Wait for the election, so that the node is a primary when the client gets OK. A timeout,
        // caused by a slow disk, only delays that.
        let _ = until_leading(&member.group).await;
    }
    Completion {
        member: Some(member),
        // On error the bus keeps the old ID, which other nodes use to find this node.
        renamed: result.is_ok().then_some(context),
        left: vec![before],
        ..Completion::plain(token, result)
    }
}

/// Before a witness leaves its shards, checks that it has a running Raft group for each of its
/// logs. Without one, it cannot ask that shard to remove it, and the shard would keep it as a
/// voter.
async fn takes_part(context: &Context, groups: &[(Group, bool)]) -> Result<(), ShardError> {
    let mut known = context.known_shards().await.map_err(refused)?.into_iter();
    match known.find(|shard| !groups.iter().any(|(group, _)| group.shard() == *shard)) {
        None => Ok(()),
        Some(shard) => Err(not_participating(shard)),
    }
}

pub(super) fn not_participating(shard: ShardId) -> ShardError {
    ShardError::Refused(format!(
        "This witness is temporarily not participating in shard {shard} and cannot leave it. If \
         this persists, run CLUSTER FORGET for it in all its shards. Once all have removed it, \
         stop it and empty its directory"
    ))
}

/// Makes this witness leave all of its shards. The flag next to each group says whether that shard
/// must first commit the removal.
pub async fn witness_leaves(
    mut context: Context,
    groups: Vec<(Group, bool)>,
    node: NodeId,
    token: Token,
) -> Completion {
    let may_leave = takes_part(&context, &groups).await;
    if let Err(error) = may_leave {
        return Completion {
            witness: groups.into_iter().map(|(group, _)| group).collect(),
            ..Completion::plain(token, Err(error))
        };
    }
    let mut groups = groups.into_iter();
    while let Some((group, must_leave)) = groups.next() {
        if must_leave && let Err(error) = leave(&group).await {
            let rest = groups.map(|(group, _)| group);
            return Completion {
                witness: std::iter::once(group).chain(rest).collect(),
                ..Completion::plain(token, Err(error))
            };
        }
        group.stop().await;
        remove(&context, group.shard()).await;
    }
    for shard in witness_records::lost(&context).await.unwrap_or_default() {
        witness_records::remove(&context, shard).await;
    }
    context.name = node;
    Completion {
        renamed: Some(context),
        ..Completion::plain(token, Ok(()))
    }
}

/// Asks the leader to remove `node` from the shard, for `FORGET`. Can be called on any member.
/// Succeeds immediately if `node` is not a member.
///
/// # Errors
/// Fails if the shard refuses or does not respond in time.
pub async fn remove_member(group: Group, node: NodeId) -> Result<(), ShardError> {
    if !group.has_member(node) {
        return Ok(());
    }
    within(CHANGE_LIMIT, group.remove_member(node))
        .await
        .map_err(|error| match error {
            ChangeError::Busy(why) => ShardError::Uncertain(format!(
                "the node is still a member of shard {}, which did not remove it in time ({why}); \
                 run CLUSTER FORGET again",
                group.shard()
            )),
            error => change_error(error),
        })
}

/// Runs a membership change with a timeout.
async fn within(
    limit: Duration,
    change: impl Future<Output = Result<(), ChangeError>>,
) -> Result<(), ChangeError> {
    tokio::time::timeout(limit, change)
        .await
        .unwrap_or_else(|_| Err(ChangeError::Busy("no answer".into())))
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;
    use crate::bus::NodeLinks;
    use holdfast_ids::MemberId;
    use holdfast_raft_log::disk::MemDisk;
    use std::sync::Arc;

    const SHARD: ShardId = ShardId([1; 20]);

    /// Only the leader may report that there are no slots to drop, because a follower may not have
    /// applied the slots' assignment yet.
    #[test]
    fn only_the_leader_reports_no_slots_to_drop() {
        let owned = SlotRanges::new(&[(0, 9)]).expect("slots");
        let [some, none] = [9, 10].map(|first| SlotSet::from_ranges([(first, 12)]));
        for leads in [false, true] {
            let mine = Some(SlotRanges::single(9));
            assert_eq!(to_drop(leads, &owned, &some), Ok(mine));
        }
        assert_eq!(to_drop(true, &owned, &none), Ok(None));
        let refused = to_drop(false, &owned, &none);
        assert_eq!(refused, Err(ShardError::NotLeader));
    }

    /// A slow join, as into a shard with a lot of data, must be reported as uncertain. A refusal
    /// would wrongly suggest that the node is not joining.
    #[test]
    fn slow_join_is_uncertain_not_refused() {
        let late = join_error(SHARD, ChangeError::Busy("no answer".into()));
        assert!(matches!(late, ShardError::Uncertain(_)), "{late:?}");
        let refused = join_error(SHARD, ChangeError::Refused("a password".into()));
        assert!(matches!(refused, ShardError::Refused(_)), "{refused:?}");
    }

    /// A witness that is down must be removed before a live one. Otherwise the two remaining
    /// members would have no majority to remove it.
    #[test]
    fn a_witness_that_is_down_is_removed_first() {
        let witness = |n, heard| MemberStatus {
            node: MemberId([n; 20]),
            member: raft::Member {
                name: NodeId([n; 20]),
                role: raft::Role::Witness,
                level: 1,
            },
            voter: true,
            matched: None,
            heard,
            keeps_up: true,
            greeted: None,
        };
        let now = Some(Duration::ZERO);
        for [first, second] in [[None, now], [now, None]] {
            let removed = in_order_of_removal(vec![witness(1, first), witness(2, second)]);
            assert_eq!([removed[0].heard, removed[1].heard], [None, now]);
        }
    }

    /// Checks that a witness cannot join with a Raft group that was stopped. Otherwise the stopped
    /// group would be kept as the witness's active group.
    #[tokio::test]
    async fn a_witness_does_not_join_with_a_group_that_was_stopped() {
        let server = raft::RaftServer::new(Arc::new(NodeLinks::default()));
        let context = Context::alone(&MemDisk::new(), &server);
        let group = context.start_witness(SHARD, false).await;
        let group = group.expect("an empty log");
        group.stop().await;
        let via = NodeId([2; 20]);
        let joined = join_as_witness(context, Some(group), SHARD, via, Token(1)).await;
        assert!(joined.result.is_err() && joined.witness.is_empty());
    }

    /// A log's files must not be removed while the log is open. Its disk may be hung, and on
    /// recovery the old log would write into the files of its replacement.
    #[tokio::test]
    async fn files_of_an_open_log_are_kept() {
        let server = raft::RaftServer::new(Arc::new(NodeLinks::default()));
        let context = Context::alone(&MemDisk::new(), &server);
        let group = context.start_witness(SHARD, false).await;
        let group = group.expect("an empty log");
        for is_closed in [false, true] {
            if is_closed {
                group.stop().await;
            }
            remove(&context, SHARD).await;
            let left = context.known_shards().await.expect("a directory");
            assert_eq!(left.is_empty(), is_closed, "{left:?}");
        }
    }

    /// A witness that fails to join a shard on a full disk must leave no directory behind. With a
    /// leftover directory, the witness would consider itself a member whose log has failed, and
    /// would refuse `CLUSTER RESET`.
    #[tokio::test]
    async fn witness_join_on_a_full_disk_leaves_no_directory() {
        let server = raft::RaftServer::new(Arc::new(NodeLinks::default()));
        let disk = MemDisk::new();
        let context = Context::alone(&disk, &server);
        disk.set_capacity(Some(0));
        let refused = enter_as_witness(&context, SHARD).await;
        assert!(refused.is_err());
        let left = context.known_shards().await.expect("a directory");
        assert!(left.is_empty(), "{left:?}");
    }

    /// A witness must refuse a reset while it has a shard's log but no running Raft group for it.
    /// It could not ask that shard to remove it, so the shard would keep it as a voter, and the
    /// witness would later reopen that log.
    #[tokio::test]
    async fn a_witness_is_not_reset_while_it_is_missing_from_a_shard() {
        let server = raft::RaftServer::new(Arc::new(NodeLinks::default()));
        let context = Context::alone(&MemDisk::new(), &server);
        let group = context.start_witness(SHARD, false).await;
        // Simulate a failed log.
        group.expect("an empty log").stop().await;
        let node = NodeId([2; 20]);
        for is_missing in [true, false] {
            let reset = witness_leaves(context.clone(), Vec::new(), node, Token(1)).await;
            assert_eq!(reset.result.is_err(), is_missing, "{:?}", reset.result);
            assert_eq!(reset.renamed.is_none(), is_missing);
            if let Err(refused) = reset.result {
                // The error must tell the operator to run `CLUSTER FORGET` before stopping the
                // witness and emptying its directory. If another member is down, the shard needs
                // this witness's vote and refuses the removal.
                let text = refused.to_string();
                let steps = ["CLUSTER FORGET", "stop it", "empty"].map(|step| text.find(step));
                assert!(steps.is_sorted() && steps[0].is_some(), "{text}");
            }
            remove(&context, SHARD).await;
        }
    }
}
