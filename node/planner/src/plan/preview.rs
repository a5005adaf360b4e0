//! Predicts a whole plan by applying each step to a copy of the cluster, and checks it before
//! anything is changed.

use super::matching::Matched;
use super::{Next, next_step, server, slots, users};
use crate::cluster::{Cluster, Node, Shard};
use crate::redundancy::{Domain, Voters};
use crate::report::{Member, NodeReport, slot_set};
use crate::shape::ShardShape;
use crate::{Condition, Shape, Step};
use holdfast_ids::SlotSet;
use std::collections::BTreeMap;

/// A limit in case the prediction does not converge. Each slot can need a step of its own.
const STEPS_MAX: usize = 32 * 1024;

/// The steps that the planner takes if each succeeds and nothing else changes.
#[derive(Clone, Debug)]
pub struct Preview {
    /// Consecutive migrations between the same shards are merged.
    pub steps: Vec<Step>,
    /// What the planner returns after them. Never a step.
    pub end: Next,
    /// The predicted state after them.
    pub cluster: Cluster,
}

pub fn preview(shape: &Shape, cluster: &Cluster) -> Preview {
    let plan = predict(shape, cluster);
    if matches!(plan.end, Next::Refuse(_)) && !shape.may_evict {
        // Do not recommend eviction if a later step would be refused despite it.
        let shape = Shape {
            may_evict: true,
            ..shape.clone()
        };
        if let end @ Next::Refuse(_) = predict(&shape, cluster).end {
            return Preview { end, ..plan };
        }
    }
    plan
}

fn predict(shape: &Shape, cluster: &Cluster) -> Preview {
    let mut plan = Preview {
        steps: Vec::new(),
        end: Next::Refuse("the plan has too many steps".into()),
        cluster: cluster.with_hung_nodes_down().into_owned(),
    };
    finish_work_in_progress(&mut plan.cluster);
    follow_node_list(shape, &mut plan.cluster);
    for _ in 0..STEPS_MAX {
        let step = match next_step(shape, &plan.cluster) {
            Next::Do(step) => step,
            end => return Preview { end, ..plan },
        };
        match &step {
            Step::Reset { node } if is_founder(shape, &plan.cluster, node) => {
                start_shard(&mut plan.cluster, node);
            }
            _ => apply(&mut plan.cluster, &step),
        }
        if let Step::Move { from, to, slots } = &step
            && let Some(Step::Move {
                from: source,
                to: target,
                slots: earlier,
            }) = plan.steps.last_mut()
            && from == source
            && to == target
        {
            earlier.extend(slots);
        } else {
            plan.steps.push(step);
        }
    }
    plan
}

/// Checks that a plan does not reduce redundancy, unless the shape allows that.
///
/// A shard that is being changed can have more voters than it had at the start or will have at the
/// end. `accepted` therefore names the shards whose membership has passed an earlier check.
///
/// # Errors
/// Describes the loss of redundancy.
pub fn check(
    shape: &Shape,
    cluster: &Cluster,
    steps: &[Step],
    accepted: &[ShardShape],
) -> Result<(), String> {
    keeps_differing_copies(shape, cluster, steps)?;
    keeps_proxies(shape, cluster, steps)?;
    if cluster.is_server() && !shape.may_found {
        let after = Voters::of(shape.members().filter_map(|name| cluster.find(name)));
        let home =
            server::home(cluster).filter(|_| !shape.force && !shape.durable_nodes.is_empty());
        let loss = home.and_then(|home| after.weaker_than(&Voters::configured(cluster, home)));
        return loss.map_or(Ok(()), |loss| Err(weaker("the server", &loss)));
    }
    let matched = Matched::new(shape, cluster)?;
    let min_voters = cluster.reports().map(|it| it.min_voters).max().unwrap_or(0);
    let is_founded = matched.is_founded();
    let configured = |shard| Voters::configured(cluster, shard);
    for wanted in matched.shards.iter().filter(|it| it.unknown.is_none()) {
        // The voters of the shards whose data this one will have.
        let mut origins = Vec::new();
        for step in steps {
            if let Step::Move { from, to, .. } = step
                && wanted.lists(to)
            {
                match matched.shards.iter().find(|it| it.lists(from)) {
                    Some(source) => origins.push(Voters::of(source.nodes.iter().copied())),
                    None => origins.extend(cluster.shards_of(from).next().map(configured)),
                }
            }
        }
        let home = wanted
            .home
            .filter(|it| cluster.has_data(it) && !accepted.contains(wanted.shape));
        let shrinks = home.is_some_and(|home| home.voters().any(|it| !wanted.lists(&it.id)));
        if (shrinks || !origins.is_empty()) && wanted.nodes.len() < min_voters {
            let (name, voters) = (wanted.name(), wanted.nodes.len());
            return Err(format!(
                "{name} would have {voters} voters, but 'durability-min-voters' is {min_voters}"
            ));
        }
        // An additional voter can make a zone critical.
        let grows = |home: &Shard| wanted.nodes.iter().any(|it| home.member(it.id()).is_none());
        let changed = home.filter(|home| shrinks || grows(home));
        origins.extend(changed.map(configured));
        let after = Voters::of(wanted.nodes.iter().copied());
        let loss = match is_founded {
            true => origins.iter().find_map(|before| after.weaker_than(before)),
            false => flaw(&after, &Voters::of(matched.listed())),
        };
        if let Some(loss) = loss.filter(|_| !shape.force) {
            return Err(weaker(&wanted.name(), &loss));
        }
    }
    Ok(())
}

/// Checks that a plan removes no node whose data differs from another copy, moves no slots from
/// it, and does not replace it as the primary.
fn keeps_differing_copies(shape: &Shape, cluster: &Cluster, steps: &[Step]) -> Result<(), String> {
    let is_removed = |id: &str| match cluster.is_server() {
        true => {
            !shape.durable_nodes.is_empty()
                && !(shape.members().filter_map(|it| cluster.find(it))).any(|it| it.id() == id)
        }
        false => steps.iter().any(
            |it| matches!(it, Step::Reset { node } | Step::Move { from: node, .. } if node == id),
        ),
    };
    let is_demoted = |id: &str| {
        (steps.iter()).any(|it| matches!(it, Step::Promote { primary, .. } if primary == id))
    };
    let mut differing = cluster
        .nodes
        .values()
        .filter(|node| node.reports(|it| it.differing_keys > 0));
    match differing.find(|it| !shape.force && (is_removed(it.id()) || is_demoted(it.id()))) {
        Some(node) => Err(format!(
            "the data of {} differs from another copy, and may be the correct one. Repair that \
             first, or pass --force",
            node.name
        )),
        None => Ok(()),
    }
}

/// Checks that a plan restarts no node while a proxy could not reconnect.
fn keeps_proxies(shape: &Shape, cluster: &Cluster, steps: &[Step]) -> Result<(), String> {
    let restarts = steps.iter().any(|it| matches!(it, Step::Restart { .. }));
    let mut nodes = cluster.running().filter(|_| restarts && !shape.force);
    match nodes.find(|it| it.reports(NodeReport::strands_proxy)) {
        Some(Node { name, .. }) => Err(format!(
            "a proxy is connected to {name} without TLS, and could not reconnect. Restart the \
             proxies with --tls and the nodes' TLS ports first"
        )),
        None => Ok(()),
    }
}

fn weaker(subject: &str, loss: &str) -> String {
    format!("{subject} would {loss}. Pass --force to accept that")
}

/// Describes an avoidable weakness in a shard of a new cluster that consists of the nodes in `all`.
fn flaw(shard: &Voters<'_>, all: &Voters<'_>) -> Option<String> {
    if shard.can_lose() < Some(1) {
        return Some("stop if one node fails: it needs two data nodes and a third voter".into());
    }
    Domain::ALL.into_iter().find_map(|domain| {
        let place = shard
            .only(domain)
            .filter(|it| !it.is_empty() && all.only(domain).is_none())?;
        Some(format!("have all data nodes in {} {place}", domain.name()))
    })
}

/// Assumes that running migrations succeed, joining members catch up, and silent nodes stay away.
fn finish_work_in_progress(cluster: &mut Cluster) {
    for node in cluster.nodes.values_mut() {
        node.peer.silent_ms = Some(u64::MAX);
    }
    // A node that is joining a shard also reports that it is leaving its previous one.
    cluster.reports_mut().for_each(|it| it.is_leaving = false);
    cluster
        .reports_mut()
        .for_each(|it| it.is_starting_migration = false);
    cluster.reports_mut().for_each(|it| it.settings_role = None);
    let logs = cluster.reports_mut().flat_map(|it| &mut it.logs);
    logs.for_each(|it| it.awaits_reader = false);
    let mut moves = Vec::new();
    let is_server = cluster.is_server();
    for shard in &mut cluster.shards {
        shard.log.awaits_archive = false;
        shard.log.awaits_standby = false;
        for migration in std::mem::take(&mut shard.log.migrations) {
            let target = match migration.is_export {
                true => migration.other_shard,
                false => shard.id.clone(),
            };
            moves.push((target, slot_set(&migration.slots)));
        }
        for member in &mut shard.log.members {
            if !member.is_voter
                && !is_server
                && let Some(report) = report_of(&mut cluster.nodes, &member.id)
            {
                *member = admit(report);
            }
        }
    }
    for (target, slots) in moves {
        assign(cluster, &target, &slots);
    }
    gossip(cluster);
}

/// Assumes that a durable server gives its votes to the nodes in the new `durable-nodes`.
fn follow_node_list(shape: &Shape, cluster: &mut Cluster) {
    let primary = server::home(cluster).and_then(|home| home.primary.clone());
    let Some(primary) = primary.filter(|_| !shape.durable_nodes.is_empty()) else {
        return;
    };
    let listed = shape
        .members()
        .filter_map(|name| cluster.find(name)?.report.as_ref());
    let listed: Vec<String> = listed.map(|report| report.me.id.clone()).collect();
    let voters: Vec<Member> = listed.iter().map(|id| admit(report(cluster, id))).collect();
    let members = &mut shard_of(cluster, &primary).log.members;
    members.retain(|member| !listed.contains(&member.id));
    members
        .iter_mut()
        .for_each(|member| member.is_voter = false);
    members.extend(voters);
}

fn report_of<'a>(nodes: &'a mut BTreeMap<String, Node>, id: &str) -> Option<&'a mut NodeReport> {
    nodes.get_mut(id)?.report.as_mut()
}

fn report<'a>(cluster: &'a mut Cluster, id: &str) -> &'a mut NodeReport {
    report_of(&mut cluster.nodes, id).expect("steps are sent only to nodes that answer")
}

fn shard_of<'a>(cluster: &'a mut Cluster, primary: &str) -> &'a mut Shard {
    let leads = |it: &&mut Shard| it.primary.as_deref() == Some(primary);
    let shard = cluster.shards.iter_mut().find(leads);
    shard.expect("steps name only serving primaries")
}

/// Marks a node as healthy, and returns its entry for a list of members.
fn admit(report: &mut NodeReport) -> Member {
    report.condition = Condition::Ready.into();
    report.logs.retain(|log| log.is_removed);
    Member {
        id: report.me.id.clone(),
        is_witness: report.me.is_witness,
        is_voter: true,
        condition: Condition::Ready.into(),
        lag: None,
    }
}

fn is_founder(shape: &Shape, cluster: &Cluster, id: &str) -> bool {
    let mut founders = shape
        .shards
        .iter()
        .filter_map(|it| it.founder_to_reset(cluster));
    founders.any(|it| it.id() == id)
}

/// Predicts the reset of a node that the shape lists. It keeps its ID here, so that the later steps
/// can be described with the observed cluster.
fn start_shard(cluster: &mut Cluster, node: &str) {
    let report = report(cluster, node);
    report.logs.clear();
    let usage = &mut report.usage;
    usage.memory_bytes = usage.memory_bytes.saturating_sub(usage.dataset_bytes);
    usage.evictable_bytes = usage.evictable_bytes.and(Some(0));
    (usage.keys, usage.dataset_bytes) = (0, 0);
    (usage.cold_bytes, usage.unspillable_bytes) = (0, 0);
    let mut shard = Shard {
        id: node.to_owned(),
        is_durable: true,
        primary: Some(node.to_owned()),
        ..Shard::default()
    };
    shard.log.members.push(admit(report));
    cluster.shards.push(shard);
}

/// Predicts the effect of a step.
pub fn apply(cluster: &mut Cluster, step: &Step) {
    match step {
        Step::Meet { node, others } => {
            for id in others.iter().chain([node]) {
                users::keep_local(cluster, id);
            }
            for (a, b) in others
                .iter()
                .flat_map(|other| [(node, other), (other, node)])
            {
                let peer = cluster.nodes[b].peer.clone();
                let peers = &mut report(cluster, a).peers;
                peers.retain(|known| known.id != *b);
                peers.push(peer);
            }
        }
        Step::Join { node, primary } => {
            admit(report(cluster, primary));
            let member = admit(report(cluster, node));
            let target = shard_of(cluster, primary).id.clone();
            report(cluster, node).logs.retain(|log| log.shard != target);
            expel(cluster, node, |shard| {
                !member.is_witness || shard.id == target
            });
            shard_of(cluster, primary).log.members.push(member);
        }
        Step::Found { primary } => shard_of(cluster, primary).slots = SlotSet::full(),
        Step::Move { to, slots, .. } | Step::Assign { to, slots, .. } => {
            let target = shard_of(cluster, to).id.clone();
            assign(cluster, &target, &slot_set(slots));
        }
        Step::Promote { node, primary } => shard_of(cluster, primary).primary = Some(node.clone()),
        Step::Leave { witness, shard } => {
            report(cluster, witness)
                .logs
                .retain(|log| log.shard != *shard);
            expel(cluster, witness, |it| it.id == *shard);
        }
        Step::Reset { node } | Step::Forget { node, .. } => {
            expel(cluster, node, |_| true);
            cluster.nodes.remove(node);
            for report in cluster.reports_mut() {
                report.peers.retain(|peer| peer.id != *node);
            }
        }
        Step::SetNodeList { node, list } => report(cluster, node).durable_nodes.clone_from(list),
        Step::Restart { node } => {
            let report = report(cluster, node);
            report.run_id.push('+');
            // The restart may be meant to add the missing databases, memory or users.
            report.databases = u32::MAX;
            let usage = &mut report.usage;
            (usage.maxmemory_bytes, usage.system_memory_bytes) = (0, 0);
            (usage.memory_limit_bytes, usage.cache_limit_bytes) = (0, 0);
            for report in cluster.reports_mut() {
                report.local_users.clear();
            }
        }
    }
    gossip(cluster);
}

/// Removes a node from the selected shards, and dissolves those that have no data node left.
fn expel(cluster: &mut Cluster, node: &str, is_selected: impl Fn(&Shard) -> bool) {
    for shard in cluster.shards.iter_mut().filter(|shard| is_selected(shard)) {
        shard.log.members.retain(|member| member.id != node);
        if shard.primary.as_deref() == Some(node) {
            let successor = shard
                .data_members()
                .find(|it| cluster.nodes[&it.id].answers());
            shard.primary = successor.map(|member| member.id.clone());
        }
        let is_dissolved = shard.data_members().next().is_none();
        let nodes = cluster.nodes.values_mut();
        for report in nodes.filter_map(|it| it.report.as_mut()) {
            report
                .logs
                .retain(|log| !is_dissolved || log.shard != shard.id);
            for log in report.logs.iter_mut().filter(|log| log.shard == shard.id) {
                log.members.clone_from(&shard.log.members);
            }
        }
    }
    cluster
        .shards
        .retain(|shard| shard.data_members().next().is_some());
}

/// Moves slots, and the memory that they use, to the shard `target`.
fn assign(cluster: &mut Cluster, target: &str, slots: &SlotSet) {
    let (mut total, mut total_evictable, mut total_unspillable) = (0, 0, 0);
    let mut order: Vec<usize> = (0..cluster.shards.len()).collect();
    order.sort_by_key(|&index| cluster.shards[index].id == target);
    for index in order {
        let shard = &cluster.shards[index];
        let (change, evictable, unspillable) = if shard.id == target {
            cluster.shards[index].slots.extend(slots);
            (total, total_evictable, total_unspillable)
        } else if shard.slots.intersects(slots) {
            let bytes = slots::bytes_of(cluster, shard, slots) as i64;
            let [evictable, unspillable] = cluster.primary_report(shard).map_or([0; 2], |it| {
                let parts = [
                    it.usage.evictable_bytes.unwrap_or(0),
                    it.usage.unspillable_bytes,
                ];
                parts.map(|part| (bytes as f64 * it.usage.share(part)) as i64)
            });
            cluster.shards[index].slots.subtract(slots);
            total += bytes;
            total_evictable += evictable;
            total_unspillable += unspillable;
            (-bytes, -evictable, -unspillable)
        } else {
            continue;
        };
        let shard = &cluster.shards[index];
        for member in shard.data_members() {
            if let Some(report) = report_of(&mut cluster.nodes, &member.id) {
                let (is_cache, usage) = (report.is_cache(), &mut report.usage);
                if let Some(bytes) = usage.evictable_bytes.as_mut().filter(|_| is_cache) {
                    *bytes = bytes.saturating_add_signed(evictable);
                }
                usage.unspillable_bytes =
                    usage.unspillable_bytes.saturating_add_signed(unspillable);
                // The checks use only the sum of memory and cold values.
                let removed_cold = usage.cold_bytes.min(change.min(0).unsigned_abs());
                usage.cold_bytes -= removed_cold;
                let change = change + removed_cold as i64;
                usage.memory_bytes = usage.memory_bytes.saturating_add_signed(change);
                usage.dataset_bytes = usage.dataset_bytes.saturating_add_signed(change);
                if shard.slots.is_empty() {
                    usage.keys = 0;
                }
            }
        }
    }
}

/// Tells all nodes the slots of the primaries that they know.
fn gossip(cluster: &mut Cluster) {
    let owned = |it: &Shard| Some((it.primary.clone()?, it.slots.ranges().collect()));
    let primaries: BTreeMap<String, Vec<_>> = cluster.shards.iter().filter_map(owned).collect();
    for report in cluster.reports_mut() {
        report.is_routing = true;
        for peer in &mut report.peers {
            if let Some(slots) = primaries.get(&peer.id) {
                peer.slots.clone_from(slots);
            }
        }
    }
}
