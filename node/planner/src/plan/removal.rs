//! Removes the members, shards and nodes that a shape omits.

use super::capacity::check_successor;
use super::matching::{Matched, Wanted};
use super::{Next, users};
use crate::cluster::{Node, Shard, short_id};
use crate::redundancy::Voters;
use crate::report::{LogReport, Member};
use crate::{Condition, Step};

/// How long the dissolution of a shard waits for a silent member, which may be restarting. A node
/// that misses the end of its shard keeps its log until the operator deletes it.
const RESTART_GRACE_MS: u64 = 10_000;

/// Removes unlisted members from the shards that stay.
pub(super) fn surplus_members(matched: &Matched<'_>) -> Result<Next, String> {
    let mut surplus = Vec::new();
    for wanted in &matched.shards {
        let members = wanted.home.iter().flat_map(|home| &home.log.members);
        let members = members.filter(|member| !wanted.lists(&member.id));
        surplus.extend(members.map(|member| (wanted, &matched.cluster.nodes[&member.id])));
    }
    // Running members go last, because their votes are needed to remove the others.
    surplus.sort_by_key(|(_, node)| node.answers());
    let remove = |(wanted, node)| remove_member(matched, wanted, node);
    Ok(Next::first(surplus.into_iter().map(remove)))
}

fn remove_member(matched: &Matched<'_>, wanted: &Wanted<'_>, node: &Node) -> Result<Next, String> {
    if !node.answers() {
        return forget(matched, node);
    }
    let (cluster, id) = (matched.cluster, node.peer.id.clone());
    let (home, primary) = wanted.complete(cluster, matched.shape.force)?;
    wanted.none_leaving()?;
    let others = home.voters().filter(|it| it.id != id);
    let others = Voters::of(others.map(|it| &cluster.nodes[&it.id]));
    let running = others.without(|it| cluster.report(&it.id).is_none());
    if running.can_lose().is_none() {
        return Err(format!(
            "{} would stop without {}. Start, replace or remove its nodes that are down first",
            wanted.name(),
            node.name
        ));
    }
    Ok(Next::Do(if node.peer.is_witness {
        Step::leave(&id, &home.id)
    } else if primary.id() == id {
        let successor = wanted
            .data_nodes()
            .filter(|it| cluster.is_ready_voter(home, it.id()))
            .min_by_key(|it| {
                (
                    check_successor(matched.shape, it, primary).is_err(),
                    users::check(matched.shape, cluster, it).is_err(),
                )
            });
        let successor =
            successor.ok_or_else(|| format!("no node can take over from {}", node.name))?;
        check_successor(matched.shape, successor, primary)?;
        Step::promote(successor, primary)
    } else {
        Step::Reset { node: id }
    }))
}

/// Forgets a node that does not answer. That removes it from all its shards, so each must be able
/// to do without it.
fn forget(matched: &Matched<'_>, node: &Node) -> Result<Next, String> {
    let (cluster, id) = (matched.cluster, node.id());
    if matched.kept.contains(id) || cluster.orphans.contains(&node.name) {
        return Err(cluster.silence(&node.name));
    }
    let silence = cluster.silence(&node.name);
    let runs = || format!("{silence}, but other nodes still reach it");
    let mut at = Vec::new();
    for shard in cluster.shards_of(id) {
        match matched.wanted(shard) {
            Some(wanted) => {
                // A node whose former shard has the silent one too may be unable to join before.
                let is_held =
                    |it| former_shard(matched, it).is_some_and(|it| it.member(id).is_some());
                wanted.complete_except(cluster, true, is_held)?;
                wanted.none_leaving()?;
            }
            None if cluster.has_data(shard) && shard.primary.is_none() => {
                return Err(matched.no_primary(shard));
            }
            None if cluster.has_data(shard) => {
                // The later stages wait for an omitted shard too, and know what delays its drain.
                return match matched.omitted().any(|it| it.id == shard.id) {
                    true => Ok(Next::Done),
                    false => Err(format!("shard {} has not been drained", shard.name())),
                };
            }
            None => {}
        }
        if shard.primary.is_some()
            && shard
                .member(id)
                .is_some_and(|it| it.condition != Condition::Down)
        {
            return Err(runs());
        }
        at.extend(shard.primary.clone());
    }
    if at.is_empty() {
        if node.peer.is_connected {
            return Err(runs());
        }
        check_unneeded(matched, node)?;
        if node.has_address() {
            check_settings_moved(matched, &node.peer.shard)?;
        }
        let knowing = cluster.reports().filter(|report| report.peer(id).is_some());
        // A node that missed the end of its shard, or was never admitted to it, still follows that
        // shard's primary, and refuses to forget it. Its own reset or its next shard comes first.
        let knowing = knowing.filter(|report| {
            let may_follow = |log: &LogReport| match log.is_removed {
                true => log.members.iter().any(|it| it.id == id),
                false => log.members.is_empty() && !report.me.is_primary,
            };
            report.me.is_witness || !report.logs.iter().any(may_follow)
        });
        at.extend(knowing.map(|report| report.me.id.clone()));
    }
    let node = id.to_owned();
    match at.is_empty() {
        true => Ok(Next::Done),
        false => Ok(Next::Do(Step::Forget { node, at })),
    }
}

/// Checks that a silent node that no primary counts as a member can be forgotten.
fn check_unneeded(matched: &Matched<'_>, node: &Node) -> Result<(), String> {
    let (cluster, id) = (matched.cluster, node.id());
    let is_in_no_shard = cluster.shards_of(id).next().is_none();
    let mut views = cluster.reports().filter_map(|it| it.peer(id));
    let former = cluster
        .shard(&node.peer.shard)
        .and_then(|it| matched.wanted(it));
    // A data node whose former shard is complete without it does not concern the other shards.
    if is_in_no_shard
        && !node.peer.is_witness
        && views.all(|it| it.slots.is_empty())
        && former.is_some_and(|it| it.complete(cluster, true).is_ok())
    {
        return Ok(());
    }
    if !matched.is_founded() {
        return matched.all_answer_except(|it| it.id() == id);
    }
    let is_unused_witness = node.peer.is_witness && is_in_no_shard;
    if node.has_address() && !is_unused_witness {
        matched.all_known()?;
    }
    // No primary vouches that the node has no data, so all slots must be accounted for.
    super::slots::all_served(matched)
}

/// Dissolves the omitted shards whose slots have moved.
pub(super) fn drained_shards(matched: &Matched<'_>) -> Result<Next, String> {
    let shards = matched.omitted();
    Ok(Next::first(shards.map(|it| dissolve(matched, it))))
}

/// Returns the name of a node at which a reader lacks the last changes of a drained shard.
pub(super) fn awaited_reader<'a>(matched: &Matched<'a>, shard: &Shard) -> Option<&'a str> {
    let members = shard.data_members().filter(|_| !matched.shape.force);
    let mut nodes = members.filter_map(|it| matched.cluster.nodes.get(&it.id));
    let node = nodes.find(|node| node.reports(|it| it.logs.iter().any(|log| log.awaits_reader)))?;
    Some(&node.name)
}

/// Checks that the owner of slot 0 no longer needs `shard` for the latest users and settings.
pub(super) fn check_settings_moved(matched: &Matched<'_>, shard: &str) -> Result<(), String> {
    let cluster = matched.cluster;
    let has_role = cluster
        .settings_role()
        .is_some_and(|it| !it.is_merged() && it.shard == shard);
    let owner = cluster.owners().find(|it| it.slots.contains(0));
    let is_awaited =
        |it: &&Shard| has_role && it.is_durable && it.id != shard && !matched.shape.force;
    let Some(owner) = owner.filter(is_awaited) else {
        return Ok(());
    };
    let role = cluster
        .primary_report(owner)
        .and_then(|it| it.settings_role.as_ref());
    Err(role.and_then(|it| it.obstacle.clone()).unwrap_or_else(|| {
        let (owner, shard) = (owner.name(), short_id(shard));
        format!("shard {owner} has not taken over users and settings from shard {shard}")
    }))
}

/// Checks that nothing awaits the last changes of a drained shard.
fn check_handed_over(matched: &Matched<'_>, shard: &Shard) -> Result<(), String> {
    let name = shard.name();
    if shard.log.awaits_archive && !matched.shape.force {
        return Err(format!(
            "{} lacks the last writes of shard {name}. If its archiver has stopped, start \
             it or run '{}'",
            shard.log.describe_archive(),
            shard.log.unregister_command()
        ));
    }
    if shard.log.awaits_standby {
        return Err(format!(
            "the standby lacks the last changes of shard {name}. If it is lost, run 'holdfast \
             standby remove'"
        ));
    }
    check_settings_moved(matched, &shard.id)?;
    if let Some(node) = awaited_reader(matched, shard) {
        return Err(format!(
            "a reader of the change stream at {node} lacks the last changes of shard {name}. Let \
             it catch up, or pass --force"
        ));
    }
    Ok(())
}

/// Forgets one of the `nodes` that does not answer. Returns `None` if all do.
fn forget_silent(matched: &Matched<'_>, nodes: &[&Node]) -> Option<Next> {
    let silent: Vec<_> = nodes.iter().filter(|node| !node.answers()).collect();
    if let Some(node) = silent.iter().find(|it| may_be_restarting(it)) {
        return Some(Next::Wait(matched.cluster.silence(&node.name)));
    }
    (!silent.is_empty()).then(|| Next::first(silent.iter().map(|it| forget(matched, it))))
}

/// Returns the shard, which has no data, that a listed data node must leave for its new one.
fn former_shard<'a>(matched: &Matched<'a>, node: &'a Node) -> Option<&'a Shard> {
    matched.cluster.shards_of(node.id()).find(|shard| {
        let is_target = matched.wanted(shard).is_some_and(|it| it.lists(node.id()));
        !node.peer.is_witness && !is_target && node.reports(|it| it.log(&shard.id).is_some())
    })
}

/// Returns what must happen before a listed data node leaves its former shard, if anything.
/// [`drained_shards`] skips that shard, because the shape keeps the node.
pub(super) fn before_reuse<'a>(
    matched: &Matched<'a>,
    node: &'a Node,
) -> Result<Option<Next>, String> {
    let cluster = matched.cluster;
    // A node that is starting has not reported its log yet.
    if !node.peer.is_witness && node.reports(|it| it.condition == Condition::Loading) {
        return Err(format!("{} is loading", node.name));
    }
    let Some(shard) = former_shard(matched, node) else {
        return Ok(None);
    };
    if matched.wanted(shard).is_none() {
        if shard.log.is_standby {
            return Ok(Some(Next::Refuse(super::REMOVAL_ORDER.into())));
        }
        check_handed_over(matched, shard)?;
    }
    if !cluster.is_in_use(shard) {
        return Ok(None);
    }
    if shard.primary.is_none() {
        return Err(matched.no_primary(shard));
    }
    let others = || shard.members().filter(|it| it.id != node.id());
    let node_of = |it: &Member| &cluster.nodes[&it.id];
    let running = Voters::of(others().filter(|it| it.is_voter).map(node_of))
        .without(|it| cluster.report(&it.id).is_none());
    // The last data node removes the witnesses as it leaves.
    if running.can_lose().is_some() || others().all(|it| it.is_witness) {
        return Ok(None);
    }
    // The shard refuses to remove a node without which it would stop.
    matched.all_known()?;
    let nodes = Vec::from_iter(others().map(node_of));
    Ok(forget_silent(matched, &nodes))
}

fn dissolve(matched: &Matched<'_>, shard: &Shard) -> Result<Next, String> {
    let (cluster, name) = (matched.cluster, shard.name());
    matched.all_known()?;
    if shard.log.is_standby {
        return Ok(Next::Refuse(super::REMOVAL_ORDER.into()));
    }
    if shard.log.held_keys > 0 && shard.log.migrations.is_empty() {
        return Ok(Next::Refuse(format!(
            "shard {name} holds {} keys that may be the only copies. Resolve them first: see \
             CLUSTER GETHELDSLOTS on its primary",
            shard.log.held_keys
        )));
    }
    if cluster.has_data(shard) {
        return Err(format!("shard {name} still has slots or keys"));
    }
    check_handed_over(matched, shard)?;
    if matched.is_founded() {
        super::slots::all_served(matched)?;
        super::slots::all_routed(matched)?;
    }
    let mut members = shard.data_members();
    if matched.shape.keeps_drained && members.any(|it| cluster.report(&it.id).is_some()) {
        // The witness could not leave once the data nodes have stopped.
        return Ok(match shared_witness(matched, shard) {
            None => Next::Done,
            Some(_) if shard.primary.is_none() => Next::Wait(matched.no_primary(shard)),
            Some(node) if !node.answers() => Next::Wait(cluster.silence(&node.name)),
            Some(node) => Next::Do(Step::leave(node.id(), &shard.id)),
        });
    }
    let node_of = |it: &Member| &cluster.nodes[&it.id];
    let mut nodes = Vec::from_iter(shard.data_members().map(node_of));
    if shard.primary.is_none() && nodes.iter().any(|node| node.answers()) {
        return Err(matched.no_primary(shard));
    }
    // A shard of two voters needs both. Remove what is down while there is still a majority.
    if shard.primary.is_some() {
        let witnesses = shard.members().filter(|it| it.is_witness).map(node_of);
        nodes.extend(witnesses.filter(|it| !it.answers()));
    }
    if let Some(next) = forget_silent(matched, &nodes) {
        return Ok(next);
    }
    if nodes.len() == 1 {
        all_notified(matched, shard)?;
    }
    // The primary goes last, and removes the witnesses as it leaves.
    let is_primary = |node: &&&Node| shard.primary.as_deref() == Some(node.id());
    let next = nodes.iter().min_by_key(is_primary).map(|it| it.id().into());
    Ok(next.map_or(Next::Done, |node| Next::Do(Step::Reset { node })))
}

/// Returns a witness of an omitted shard that the shape still uses.
pub(super) fn shared_witness<'a>(matched: &Matched<'a>, shard: &Shard) -> Option<&'a Node> {
    let mut witnesses = matched.listed().filter(|it| it.peer.is_witness);
    witnesses.find(|it| shard.member(it.id()).is_some())
}

/// A node whose address belongs to another one does not come back.
fn may_be_restarting(node: &Node) -> bool {
    let silent_ms = node.peer.silent_ms;
    node.has_address() && silent_ms.map_or(node.peer.is_connected, |ms| ms < RESTART_GRACE_MS)
}

/// Checks that no node still needs the shard's primary to learn of a removal.
fn all_notified(matched: &Matched<'_>, shard: &Shard) -> Result<(), String> {
    let is_behind = |node: &&Node| match &node.report {
        Some(report) => report.log(&shard.id).is_some_and(has_replicas),
        None => !node.peer.is_witness && node.peer.shard == shard.id,
    };
    matched
        .joined_nodes()
        .find(is_behind)
        .map_or(Ok(()), |node| {
            let (node, shard) = (&node.name, shard.name());
            Err(format!(
                "{node} has not confirmed a removal from shard {shard}"
            ))
        })
}

fn has_replicas(log: &LogReport) -> bool {
    log.members.iter().filter(|it| !it.is_witness).count() > 1
}

/// Deletes witnesses' logs of former shards, and removes omitted nodes that are in no shard.
pub(super) fn strays(matched: &Matched<'_>) -> Result<Next, String> {
    let nodes = matched.joined_nodes();
    Ok(Next::first(nodes.map(|node| stray(matched, node))))
}

fn stray(matched: &Matched<'_>, node: &Node) -> Result<Next, String> {
    let (cluster, id) = (matched.cluster, node.peer.id.clone());
    let is_omitted = !matched.kept.contains(&*id);
    let Some(report) = &node.report else {
        // The bus can list the previous ID of an emptied node as a shard of its own.
        let is_real =
            |it: &&Shard| node.has_address() || it.log.members.len() > 1 || cluster.has_data(it);
        // After a restart, the cluster bus does not know whether a silent node is durable.
        let is_member = cluster
            .shards_of(&id)
            .filter(is_real)
            .any(|it| it.is_durable || it.primary.is_some());
        return if is_omitted && !is_member {
            forget(matched, node)
        } else {
            Ok(Next::Done)
        };
    };
    if is_omitted && matched.shape.keeps_drained {
        return Ok(Next::Done);
    }
    // A witness can miss the end of its shard. Unless other shards serve all slots, however, the
    // shard may have been lost, and this log may be its last copy.
    let is_dissolved =
        |shard: &str| cluster.shard(shard).is_none() && super::slots::all_served(matched).is_ok();
    let stale = report
        .logs
        .iter()
        .find(|log| node.peer.is_witness && (log.is_removed || is_dissolved(&log.shard)));
    if let Some(log) = stale {
        // Forcing a task that concerns other nodes is no consent to delete this log.
        let is_forced = matched.shape.force && (is_omitted || matched.shape.removals.is_none());
        // A shard that is dissolved loses its replicas first.
        if !log.is_removed && has_replicas(log) && !is_forced {
            // `status` reports the log of a witness that stays.
            if !is_omitted {
                return Ok(Next::Done);
            }
            return Err(format!(
                "{} may have the last copy of a lost shard. To delete it, pass --force or send that \
                 node HOLDFAST LEAVE {}",
                node.name, log.shard
            ));
        }
        return Ok(Next::Do(Step::leave(&id, &log.shard)));
    }
    if !is_omitted || !node.peer.is_durable || cluster.shards_of(&id).next().is_some() {
        return Ok(Next::Done);
    }
    matched.all_known()?;
    if matched.is_founded() {
        super::slots::all_served(matched)?;
    }
    // A node that is starting has not reported its logs yet.
    if report.condition == Condition::Loading {
        return Err(format!("{} is loading", node.name));
    }
    Ok(Next::Do(Step::Reset { node: id }))
}
