//! Whether each shard serves, and which failures it survives.

use super::Severity::{self, Critical, Note, Warning};
use super::conditions::{blocks_writes, explain, is_disk_fault};
use super::{Problem, ShardStatus, Verdict, View, list};
use crate::Condition;
use crate::Reported::Known;
use crate::cluster::{Shard, plain_shard_id};
use crate::reachability::{broken_links, is_at_maxclients, overloaded_primary};
use crate::redundancy::{Domain, Voters};
use crate::report::Member;
use holdfast_ids::SlotSet;
use std::collections::BTreeSet;

/// Failovers and migrations set shorter pauses, and usually end them early.
const PAUSE_MS_MAX: u64 = 60_000;
/// The lag above which an archive counts as stalled.
const ARCHIVE_LAG_MS_MAX: u64 = 60_000;

const PRIMARY_UNREACHABLE: &str = "primary_unreachable";

pub(super) fn describe(view: &View<'_>, shard: &Shard, problems: &[Problem]) -> ShardStatus {
    let cluster = view.cluster;
    let is_serving = outage(view, shard)
        .is_none_or(|it| [super::WRITES_REJECTED, PRIMARY_UNREACHABLE].contains(&it.kind));
    let slots = if view.is_cluster {
        shard.slots.clone()
    } else {
        SlotSet::full()
    };
    let voters = Voters::current(cluster, shard).linked(&broken_links(cluster, shard));
    let node = |it: &Member| &cluster.nodes[&it.id];
    let has_zones = shard.voters().any(|it| !node(it).peer.zone.is_empty());
    let has_count = shard.data_members().any(|it| node(it).answers());
    let is_own = |it: &&Problem| it.shard.as_deref() == Some(shard.name());
    ShardStatus {
        id: shard.id.clone(),
        name: shard.name().into(),
        verdict: Verdict::of(problems.iter().filter(is_own)),
        is_durable: shard.is_durable,
        is_serving,
        primary: cluster.primary(shard).map(|node| node.name.clone()),
        nodes: shard.members().map(|it| node(it).name.clone()).collect(),
        slots: slots.len(),
        ranges: slots.ranges().collect(),
        keys: has_count.then(|| cluster.keys(shard)),
        can_lose: (is_serving && shard.is_durable)
            .then(|| voters.can_lose_and_write().unwrap_or(0)),
        survives_zone_loss: has_zones
            .then(|| is_serving && voters.writes_without_any(Domain::Zone))
            .filter(|&survives| !survives || voters.is_placed(Domain::Zone)),
        archive_lag_ms: shard.primary.as_ref().and(shard.log.archive_lag_ms),
        standby: super::standby::of_shard(shard),
    }
}

pub(super) fn problems(view: &View<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for shard in &view.shards {
        let mut found = Vec::from_iter(outage(view, shard).or_else(|| redundancy(view, shard)));
        found.extend(super::copies::problem(view, shard));
        found.extend(new_links(view, shard));
        found.extend(
            Domain::ALL
                .iter()
                .flat_map(|it| placement(view, shard, *it)),
        );
        found.extend(unfinished_work(view, shard));
        found.extend(archive(view, shard));
        found.extend(super::standby::problems(view, shard));
        for problem in &mut found {
            problem.shard = Some(shard.name().into());
        }
        problems.extend(found);
    }
    problems
}

/// Reports a shard that depends on links that could not be opened again.
fn new_links(view: &View<'_>, shard: &Shard) -> Option<Problem> {
    let broken = broken_links(view.cluster, shard);
    let mut text = broken.first()?.describe(view.cluster);
    if broken.len() > 1 {
        text += &format!("; {} links fail in all", broken.len());
    }
    Some(Warning.problem(
        "link_failed",
        text,
        "A failover or restart needs new links. Check the nodes' addresses, firewalls and \
         passwords. A TLS certificate must be current, and allow serverAuth and clientAuth.",
    ))
}

/// Reports a shard whose recent writes a continuous backup lacks.
fn archive(view: &View<'_>, shard: &Shard) -> Option<Problem> {
    shard.primary.as_ref()?;
    let (subject, archive) = (view.subject(shard), shard.log.describe_archive());
    let is_archived = |it: &&Shard| it.log.archive_lag_ms.is_some();
    let (kind, text) = match shard.log.archive_lag_ms {
        Some(ms) if ms > ARCHIVE_LAG_MS_MAX => (
            "archive_behind",
            format!("{archive} of {subject} is {} s behind", ms / 1000),
        ),
        None if !shard.slots.is_empty() && view.shards.iter().any(is_archived) => (
            "archive_missing",
            format!("{subject} is not archived, but other shards are"),
        ),
        _ => return None,
    };
    Some(Warning.problem(
        kind,
        text,
        format!(
            "Check that holdfast backup --follow runs, and can write to its destination. If it \
             has stopped for good: {}",
            shard.log.unregister_command()
        ),
    ))
}

/// Returns why the shard does not serve.
fn outage(view: &View<'_>, shard: &Shard) -> Option<Problem> {
    let cluster = view.cluster;
    let is_idle = view.is_cluster && shard.slots.is_empty();
    let severity = if is_idle { Warning } else { Critical };
    let found = |kind, text: &str, remedy: &str| {
        let remedy = match view.may_be_removed(shard) {
            true => format!(
                "Other shards serve all slots. If this one is needed, start its nodes. If it was \
                 removed, stop them and run holdfast shard remove {}",
                shard.name()
            ),
            false => remedy.into(),
        };
        Some(severity.problem(kind, format!("{} {text}", view.subject(shard)), remedy))
    };
    let recovery = |section| {
        let section = if view.is_cluster {
            section
        } else {
            "A durable server"
        };
        format!("Start its nodes. If their disks are lost, see \"{section}\" in docs/recovery.md.")
    };
    let answers = |member: &Member| cluster.report(&member.id).is_some();
    let is_denied = |it: &Member| cluster.is_denied(cluster.name(&it.id));
    if shard.primary.is_none() && shard.data_members().any(is_denied) {
        let text = "cannot be checked, because a data node rejects the login";
        let text = format!("{} {text}", view.subject(shard));
        return Some(severity.problem("login_rejected", text, super::nodes::LOGIN_REMEDY));
    }
    if let Some(node) = overloaded_primary(cluster, shard) {
        let (subject, name) = (view.subject(shard), &node.name);
        let (cause, remedy) = match is_at_maxclients(cluster, name) {
            true => ("has too many clients", super::nodes::MAXCLIENTS_REMEDY),
            false => (
                "does not answer in time",
                "A quorum still follows it. Check its load, and the network to its client port.",
            ),
        };
        let text = format!("{subject} cannot be checked, because its primary {name} {cause}");
        return Some(Warning.problem(PRIMARY_UNREACHABLE, text, remedy));
    }
    if !shard.data_members().any(answers) {
        let remedy = recovery("A shard is lost");
        return found("shard_down", "has no data node that answers", &remedy);
    }
    // The primary may reach voters that the observer does not.
    let is_alive =
        |it: &&Member| answers(it) || shard.primary.is_some() && it.condition != Condition::Down;
    let alive = shard.voters().filter(is_alive).count();
    let voters = shard.voters().count();
    if shard.is_durable && alive <= voters / 2 {
        let text = format!("has no quorum, with {alive} of {voters} voters answering");
        return found("no_quorum", &text, &recovery("A majority is lost"));
    }
    let Some(primary) = cluster.primary_report(shard) else {
        let remedy = match (shard.is_durable, view.is_cluster) {
            (true, _) => {
                "An election takes a few seconds, and needs a data node that has all writes. If \
                 this lasts, start the members that are down, and check the server logs and the \
                 network between the nodes."
            }
            (false, true) => "Start its primary, or run CLUSTER FAILOVER FORCE on a replica.",
            (false, false) => {
                let text = "this is a plain replica, whose primary has not been checked";
                let remedy = "Run holdfast status with the address of the primary.";
                return Some(Warning.problem("replica_only", text, remedy));
            }
        };
        return found("no_primary", "has no primary", remedy);
    };
    let fault = |it: &Member| {
        // The primary may reach a voter that the observer does not.
        let condition = match answers(it) {
            true => cluster.condition(shard, &it.id),
            false => it.condition.clone(),
        };
        matches!(condition, Known(it) if is_disk_fault(it)).then_some(condition)
    };
    let faults = shard.voters().filter_map(|it| Some((it, fault(it)?)));
    let faults: Vec<_> = faults.filter(|_| shard.is_durable).collect();
    if let Some((_, first)) = faults.first()
        && alive - faults.len() <= voters / 2
    {
        let causes = faults.iter().map(|(member, fault)| {
            let name = &cluster.nodes[&member.id].name;
            format!("{name} {}", explain(fault).0)
        });
        let causes = Vec::from_iter(causes).join(" and ");
        let text = format!("cannot write, because {causes}");
        return found("primary_blocked", &text, explain(first).1);
    }
    if matches!(primary.condition, Known(it) if blocks_writes(it)) {
        let condition = primary.condition.name();
        let text = format!("cannot write, because its primary reports {condition}");
        return found("primary_blocked", &text, explain(&primary.condition).1);
    }
    if view.is_cluster && !shard.is_durable && !primary.is_routing {
        let text = "rejects commands, because its primary reports cluster_state:fail";
        let remedy = "Recover the other shards, and check the network.";
        return found("primary_blocked", text, remedy);
    }
    if primary.pause_ms > PAUSE_MS_MAX {
        let text = format!("pauses writes for {} more seconds", primary.pause_ms / 1000);
        let remedy = "If no migration needs the pause, send CLIENT UNPAUSE to the primary.";
        return found("writes_paused", &text, remedy);
    }
    let code = primary.write_error.as_ref()?.split(' ').next()?;
    let remedy = match code {
        "OOM" if super::tiering::is_nearly_full(primary) => super::tiering::MAKE_ROOM,
        "OOM" => "Add memory or raise maxmemory, change maxmemory-policy, or delete keys.",
        "NOREPLICAS" => "Start or add data nodes, or lower min-replicas-to-write.",
        _ => "Check the primary's disk and its server log.",
    };
    let text = format!("rejects writes with {code}");
    found(super::WRITES_REJECTED, &text, remedy)
}

fn add_voters(view: &View<'_>, shard: &Shard) -> String {
    let how = match view.is_cluster {
        true => format!("holdfast node add NEW --shard {}", shard.name()),
        false => "list them in durable-nodes, and start them.".into(),
    };
    format!("It needs at least three voters, two of them with data: {how}")
}

fn redundancy(view: &View<'_>, shard: &Shard) -> Option<Problem> {
    let (cluster, subject) = (view.cluster, view.subject(shard));
    let current = Voters::current(cluster, shard);
    if !shard.is_durable || current.can_lose_and_write() > Some(0) {
        return None;
    }
    let configured = Voters::configured(cluster, shard);
    if current.can_lose() > Some(0) && configured.can_lose_and_write() <= Some(0) {
        return Some(Warning.problem(
            "no_spare_replica",
            format!("{subject} rejects writes if it loses a data node"),
            "Add a data node, or lower min-replicas-to-write. A quorum already has every \
             acknowledged write.",
        ));
    }
    if configured.can_lose() > Some(0) {
        let mut unready = Vec::from_iter(shard.voters().map(|it| &it.id));
        unready.retain(|id| !cluster.is_ready_voter(shard, id));
        // Such nodes vote, and have problems of their own.
        let is_incomplete = |id: &&String| cluster.condition(shard, id) == Condition::Incomplete;
        if !unready.is_empty() && unready.iter().all(is_incomplete) {
            return None;
        }
        let names = list(unready.into_iter().map(|id| &cluster.nodes[id].name));
        let text = format!("{subject} stops if it loses one more node");
        let remedy = format!("Do not stop its other nodes. It is waiting for {names}.");
        return Some(Warning.problem("no_spare_voter", text, remedy));
    }
    let text = match configured.data_nodes() {
        1 => format!("{subject} has its data on one node only"),
        _ => format!("{subject} has too few voters to survive the loss of a node"),
    };
    let is_standalone = !view.is_cluster
        && shard.log.members.len() == 1
        && cluster.reports().all(|it| it.durable_nodes.len() <= 1);
    let severity = Severity::warning_if(!is_standalone);
    Some(severity.problem("not_redundant", text, add_voters(view, shard)))
}

/// Reports a running voter without a zone, if other nodes have one.
fn missing_zone(view: &View<'_>, shard: &Shard) -> Option<Problem> {
    let mut voters = shard.voters().map(|it| &view.cluster.nodes[&it.id]);
    let node = voters.find(|it| it.answers() && it.peer.zone.is_empty())?;
    let text = format!("{} may not survive the loss of a zone", view.subject(shard));
    let remedy = format!("Set availability-zone on {}.", node.name);
    let mut nodes = view.cluster.nodes.values();
    let has_zones = nodes.any(|it| !it.peer.zone.is_empty());
    has_zones.then(|| Warning.problem("zone_missing", text, remedy))
}

/// Reports a zone or host whose loss would stop the shard. This is a warning only if the zones or
/// hosts in use allow a better placement.
fn placement(view: &View<'_>, shard: &Shard, domain: Domain) -> Option<Problem> {
    let cluster = view.cluster;
    let voters = Voters::configured(cluster, shard);
    if voters.can_lose()? == 0 {
        return None;
    }
    if let Some(problem) = missing_zone(view, shard).filter(|_| domain == Domain::Zone) {
        return Some(problem);
    }
    let mut critical = Vec::from_iter(voters.critical(domain));
    critical.retain(|it| !it.is_empty());
    if critical.is_empty() {
        return None;
    }
    let place = critical.join(" or ");
    let noun = domain.name();
    let places = |with_witnesses: bool| {
        let peers = cluster.nodes.values().map(|node| &node.peer);
        let peers = peers.filter(|it| with_witnesses || !it.is_witness);
        let places = peers.map(|it| domain.of(it)).filter(|it| !it.is_empty());
        BTreeSet::from_iter(places).len()
    };
    let has_all_data = voters.only(domain).is_some_and(|it| !it.is_empty());
    let subject = view.subject(shard);
    let text = match has_all_data && critical.len() == 1 {
        true => format!("{subject} has all its data nodes in {noun} {place}"),
        false => format!("{subject} does not survive the loss of {noun} {place}"),
    };
    let severity = Severity::warning_if(places(true) >= 3 || has_all_data && places(false) >= 2);
    let goal = match voters.critical_for(domain, Voters::can_lose).is_empty() {
        false => format!("Spread its voters evenly over three {noun}s"),
        true => format!("min-replicas-to-write needs more data nodes in other {noun}s"),
    };
    let remedy = format!("{goal}: holdfast node replace OLD --with NEW");
    (places(true) > 1).then(|| severity.problem("placement", text, remedy))
}

fn unfinished_work(view: &View<'_>, shard: &Shard) -> Vec<Problem> {
    let (log, subject) = (&shard.log, view.subject(shard));
    let primary = view
        .cluster
        .primary(shard)
        .map_or("PRIMARY", |node| &node.name);
    let mut problems = Vec::new();
    if log.held_keys > 0 {
        let is_moved_back =
            shard.slots.is_empty() && view.cluster.shard(&plain_shard_id(&shard.id)).is_some();
        let remedy = match is_moved_back {
            true => "The old nodes have taken its slots back. To remove the new nodes and their \
                     copy, run holdfast migrate with --back --finish."
                .into(),
            false => format!(
                "Run CLUSTER GETHELDSLOTS on {primary}. See \"Held keys\" in docs/recovery.md."
            ),
        };
        let keys = log.held_keys;
        let text = format!("{subject} holds keys that clients cannot see ({keys})");
        problems.push(Warning.problem("held_keys", text, remedy));
    }
    if !log.open_slots.is_empty() {
        problems.push(Warning.problem(
            "open_slots",
            format!("{subject} has open slots: {}", list(&log.open_slots)),
            format!("If no manual migration is running: valkey-cli --cluster fix {primary}"),
        ));
    }
    // The reason is omitted, because it can quote a key.
    if log.migration_error.is_some() && log.migrations.is_empty() {
        problems.push(Note.problem(
            "migration_failed",
            format!("the latest migration from {subject} failed"),
            format!("CLUSTER GETSLOTMIGRATIONS on {primary} and on the target shows why."),
        ));
    }
    if log.import_lacked_memory() && log.migrations.is_empty() {
        problems.push(Note.problem(
            "migration_failed",
            format!("the latest migration to {subject} failed, because it lacks memory"),
            "Raise maxmemory, add memory or delete keys before you try again.",
        ));
    }
    if log.upstream.is_some() {
        problems.push(Note.problem(
            "replicating",
            format!("{subject} replicates from another server, and is read-only"),
            "To move in, run holdfast migrate again. After going back, end it with --back --finish.",
        ));
    }
    if view.is_cluster && shard.primary.is_some() && !view.cluster.has_data(shard) {
        let operation = view.cluster.operation();
        let remedy = match operation.is_some_and(|it| it.task.starts_with("apply")) {
            true => {
                "holdfast apply gives it slots if the file lists it, and else removes it.".into()
            }
            false => format!(
                "Run holdfast rebalance, or holdfast shard remove {}",
                shard.name()
            ),
        };
        problems.push(Note.problem("no_slots", format!("{subject} has no slots"), remedy));
    }
    problems
}
