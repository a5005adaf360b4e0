//! Findings that involve several shards or nodes.

use super::Severity::{self, Critical, Note, Warning};
use super::conditions::WAIT;
use super::nodes::{LOGIN_REMEDY, MAXCLIENTS_REMEDY};
use super::unlisted::Unlisted;
use super::{MigrationStatus, OperationStatus, Problem, View, list, percent};
use crate::Condition;
use crate::cluster::{Cluster, Node, Shard, is_denial, short_id};
use crate::differences::{Difference, differences};
use crate::primaries::placement;
use crate::reachability::is_at_maxclients;
use crate::report::{NodeReport, format_range, slot_set};
use holdfast_ids::SlotSet;
use std::collections::{BTreeMap, BTreeSet};

/// Returns one problem if no node has answered, and none otherwise.
pub(super) fn silence(cluster: &Cluster) -> Vec<Problem> {
    if cluster.reports().next().is_some() {
        return Vec::new();
    }
    if let Some((address, _)) = cluster.errors.iter().find(|(_, error)| is_denial(error)) {
        let text = format!("the state is unknown, because {address} rejects the login");
        return vec![Critical.problem("login_rejected", text, LOGIN_REMEDY)];
    }
    if let Some(address) = cluster
        .errors
        .keys()
        .find(|it| is_at_maxclients(cluster, it))
    {
        let text = format!("the state is unknown, because {}", cluster.silence(address));
        return vec![Warning.problem("no_answer", text, MAXCLIENTS_REMEDY)];
    }
    let text = match cluster.errors.keys().next() {
        Some(address) if cluster.errors.len() == 1 => cluster.silence(address),
        _ => "no node answers".into(),
    };
    let remedy = "Check the address, or try another node: holdfast status HOST:PORT";
    vec![Critical.problem("no_answer", text, remedy)]
}

pub(super) fn operation(cluster: &Cluster) -> Option<OperationStatus> {
    let operation = cluster.operation().filter(|it| !it.is_finished)?;
    // A hook can contain credentials.
    let task = operation.task.split(" --exec").next()?;
    Some(OperationStatus {
        task: task.into(),
        is_running: operation.is_running(),
    })
}

pub(super) fn migrations(cluster: &Cluster) -> Vec<MigrationStatus> {
    let mut found = BTreeMap::new();
    for shard in &cluster.shards {
        for migration in &shard.log.migrations {
            let (from, to) = match migration.is_export {
                true => (shard.name(), short_id(&migration.other_shard)),
                false => (short_id(&migration.other_shard), shard.name()),
            };
            // Both shards report a migration, but only the source knows its progress.
            if migration.is_export || !found.contains_key(&migration.slots) {
                let status = MigrationStatus {
                    from: from.into(),
                    to: to.into(),
                    slots: slot_set(&migration.slots).len(),
                    ranges: migration.slots.clone(),
                    keys_sent: migration.keys_sent,
                    keys_total: migration.keys_total,
                    percent: percent(migration.keys_sent, migration.keys_total)
                        .map(|it| it.min(100)),
                };
                found.insert(&migration.slots, status);
            }
        }
    }
    found.into_values().collect()
}

/// Checks that the shards add up to one system. A problem here often explains the others.
pub(super) fn formation(view: &View<'_>) -> Vec<Problem> {
    let problems = match view.is_cluster {
        true => coverage(view).into_iter().collect(),
        false => server(view),
    };
    // A node that has not opened its log reports no shard, which must not look like a lost one.
    let is_loading = view
        .cluster
        .reports()
        .any(|it| it.condition == Condition::Loading);
    if is_loading && problems.iter().any(|it| it.severity == Critical) {
        let text = "some data is not served, and nodes are still loading";
        return vec![Critical.problem("loading", text, WAIT)];
    }
    problems
}

pub(super) fn problems(view: &View<'_>, operation: Option<&OperationStatus>) -> Vec<Problem> {
    let mut problems = Vec::new();
    if view.is_cluster {
        problems.extend(view.cluster.orphans.iter().map(|name| orphan(name)));
        problems.extend(routing(view));
        problems.extend(links(view));
        problems.extend(electable(view));
    }
    problems.extend(settings(view));
    problems.extend(operation.filter(|it| !it.is_running).map(|it| {
        let text = format!("'holdfast {}' was interrupted", it.task);
        let remedy = match it.task.starts_with("restart") {
            true => "Run it again: the same --exec resumes it, and a corrected one starts over.",
            false => "Run the same command again to resume it.",
        };
        Note.problem("interrupted", text, remedy)
    }));
    problems.extend(preferred_zone(view));
    problems.extend(uneven_primaries(view));
    problems.extend(upgrade(view));
    problems.extend(open_bus(view));
    problems.extend(notes(view));
    problems
}

fn orphan(name: &str) -> Problem {
    let problem = Warning.problem(
        "node_orphaned",
        format!("{name} runs with the log of a shard that is no longer in the cluster"),
        "If the shard was removed while the node was down, stop the node and move its directory \
         away. Then holdfast status shows how to remove what is still listed. Otherwise start the \
         shard's other nodes.",
    );
    Problem {
        node: Some(name.into()),
        ..problem
    }
}

fn preferred_zone(view: &View<'_>) -> Option<Problem> {
    let may_exist = |zone: &str| {
        let data = view.shards.iter().flat_map(|it| it.data_members());
        data.map(|it| &view.cluster.nodes[&it.id])
            .any(|it| it.peer.zone == zone || it.peer.zone.is_empty() && !it.answers())
    };
    let mut zones = members(view).map(|(_, it)| &it.preferred_zone);
    zones.any(|it| !it.is_empty() && !may_exist(it)).then(|| {
        Note.problem(
            "preferred_zone_unknown",
            "durability-preferred-zone matches no data node, and has no effect",
            "Set it to the availability-zone of a data node.",
        )
    })
}

fn uneven_primaries(view: &View<'_>) -> Option<Problem> {
    let cluster = view.cluster;
    // The counts are about to change during a failover or an operation.
    let is_steady =
        cluster.running_operation().is_none() && cluster.owners().all(|it| it.primary.is_some());
    if !view.is_cluster || !is_steady {
        return None;
    }
    let mut moves = placement(cluster);
    moves.retain(|(from, to)| from.id() != to.id());
    let flaw = match moves
        .iter()
        .any(|(from, to)| to.is_preferred() && !from.is_preferred())
    {
        true => "outside the preferred zone",
        false => "spread unevenly over zones or hosts",
    };
    let names = list(moves.iter().map(|(from, _)| &from.name));
    (!moves.is_empty()).then(|| {
        Note.problem(
            "uneven_primaries",
            format!("primaries are {flaw}: {names} should hand over"),
            "They move by themselves with 'durability-spread-primaries yes'. To move them now: \
             holdfast rebalance --primaries",
        )
    })
}

fn electable(view: &View<'_>) -> Option<Problem> {
    let peers = view.cluster.reports().flat_map(|it| &it.peers);
    let electable = peers.filter(|it| it.is_electable);
    let nodes = electable.filter_map(|it| view.cluster.nodes.get(&it.id));
    let names = list(nodes.map(|node| &node.name));
    (!names.is_empty()).then(|| {
        Warning.problem(
            "plain_replica_electable",
            format!("{names} can be elected in place of a durable shard, and lack its writes"),
            "Run this on each, and save it: CONFIG SET cluster-replica-no-failover yes",
        )
    })
}

fn upgrade(view: &View<'_>) -> Option<Problem> {
    let levels = members(view)
        .filter(|it| it.1.me.is_durable)
        .map(|it| it.1.format_level);
    let level = levels.max()?;
    let in_state = |state| {
        list_members(view, |it| {
            it.me.is_durable && !it.is_new && it.has_finalized(level) == state
        })
    };
    let [pending, old, done] = [Some(false), None, Some(true)].map(in_state);
    let edits = list(members(view).flat_map(|(node, report)| {
        let edits = report.rollback_edits.iter().flatten();
        edits.map(move |edit| format!("{} ({edit})", node.name))
    }));
    let unchecked = list_members(view, |it| {
        it.is_finalized == Some(false) && it.rollback_edits.is_none()
    });
    let mut text = match done.is_empty() {
        false => {
            format!("the upgrade is not finalized on {pending}, but {done} cannot be rolled back")
        }
        true if !edits.is_empty() => {
            format!("the upgrade is not finalized, but a rollback needs edits on {edits}")
        }
        true if unchecked.is_empty() => {
            "the upgrade is not finalized, and can be rolled back".into()
        }
        true => {
            format!("the upgrade is not finalized; the rollback check is pending on {unchecked}")
        }
    };
    // The timer of a spare node finalizes the members too.
    let nodes = view.cluster.nodes.values();
    let timers = nodes.filter_map(|it| Some((it.report.as_ref()?.finalizes_in_seconds?, &it.name)));
    let mut when = "To finalize it";
    if !old.is_empty() {
        text = format!("{text}. Not upgraded: {old}");
        when = "When all nodes are upgraded";
    } else if let Some((seconds, name)) = timers.min() {
        let time = match seconds {
            0 => "once all nodes are known to be upgraded".into(),
            _ => format!("in {} h {} min", seconds / 3600, seconds / 60 % 60),
        };
        text += &format!(
            ". It will be finalized automatically {time} (upgrade-finalize-seconds on {name})"
        );
    }
    let remedy = format!("{when}, run 'holdfast upgrade finalize HOST:PORT'.");
    (!pending.is_empty()).then(|| Note.problem("upgrade_not_finalized", text, remedy))
}

fn open_bus(view: &View<'_>) -> Option<Problem> {
    let reason = members(view).find_map(|(_, it)| it.open_bus.as_ref())?;
    Some(Note.problem(
        "bus_open",
        format!("the cluster bus is open to nodes without the password, because {reason}"),
        "It closes by itself afterwards. Until then, let only the nodes reach the cluster ports.",
    ))
}

/// Returns the answering nodes that belong to a shard, and have not been replaced.
fn members<'a>(view: &View<'a>) -> impl Iterator<Item = (&'a Node, &'a NodeReport)> {
    let mut nodes: Vec<_> = view.cluster.nodes.values().collect();
    nodes.sort_by_key(|&node| &node.name);
    let members = nodes
        .into_iter()
        .filter(|node| view.shards_of(node.id()).next().is_some())
        .filter(|node| Unlisted::of(view, node.id()).is_none_or(|it| !it.is_surplus));
    members.filter_map(|node| Some((node, node.report.as_ref()?)))
}

/// Lists the [`members`] with a report for which `holds` is true.
fn list_members(view: &View<'_>, holds: impl Fn(&NodeReport) -> bool) -> String {
    list(members(view).filter(|it| holds(it.1)).map(|it| &it.0.name))
}

/// Returns the slots whose owner may change while the nodes are queried.
fn migrating(view: &View<'_>) -> SlotSet {
    let migrations = view.shards.iter().flat_map(|shard| &shard.log.migrations);
    SlotSet::from_ranges(migrations.flat_map(|it| it.slots.iter().copied()))
}

fn ranges(slots: &SlotSet) -> String {
    list(slots.ranges().map(format_range))
}

fn coverage(view: &View<'_>) -> Option<Problem> {
    let (mut unowned, mut disputed) = (SlotSet::full(), SlotSet::new());
    for shard in &view.shards {
        let mut taken = shard.slots.clone();
        taken.subtract(&unowned);
        disputed.extend(&taken);
        unowned.subtract(&shard.slots);
    }
    let (mut lost, migrating) = (unowned.clone(), migrating(view));
    lost.subtract(&migrating);
    disputed.subtract(&migrating);
    Some(if view.shards.is_empty() {
        let names = list(view.cluster.nodes.values().map(|node| &node.name));
        Critical.problem(
            "not_formed",
            format!("no shard with slots is known to {names}"),
            "If the cluster exists, ask one of its members. To create it: holdfast apply FILE",
        )
    } else if !lost.is_empty() {
        Critical.problem(
            "unowned_slots",
            format!("no shard owns slots {}", ranges(&lost)),
            "If the cluster is new, run holdfast apply FILE. Otherwise see \"A shard is lost\" in \
             docs/recovery.md.",
        )
    } else if !disputed.is_empty() {
        Warning.problem(
            "disputed_slots",
            format!("several shards claim slots {}", ranges(&disputed)),
            "Restore the network between them, then see \"Held keys\" in docs/recovery.md.",
        )
    } else if !unowned.is_empty() {
        Warning.problem(
            "handover",
            format!("slots {} are between two shards", ranges(&unowned)),
            "This normally takes milliseconds. If it lasts, see \"Slots\" in docs/recovery.md.",
        )
    } else {
        return None;
    })
}

/// Reports the data nodes that do not send clients to the shards that serve the slots.
fn routing(view: &View<'_>) -> Option<Problem> {
    let migrating = migrating(view);
    let is_covered = view.cluster.served_slots().len() == SlotSet::full().len();
    let is_wrong = |report: &NodeReport| {
        let routes: BTreeMap<_, _> = report.known().map(|it| (&it.id, &it.slots)).collect();
        let misses = |shard: &&Shard| {
            let routed = shard
                .data_members()
                .filter_map(|it| routes.get(&it.id).copied());
            let mut missing = shard.slots.clone();
            missing.subtract(&SlotSet::from_ranges(routed.flatten().copied()));
            missing.subtract(&migrating);
            shard.primary.is_some() && !missing.is_empty()
        };
        is_covered && !report.is_routing || view.shards.iter().any(misses)
    };
    let routes = |it: &NodeReport| !it.me.is_witness && it.condition != Condition::Loading;
    let names = list_members(view, |it| routes(it) && is_wrong(it));
    (!names.is_empty()).then(|| {
        Warning.problem(
            "wrong_routing",
            format!("clients are rejected or redirected wrongly by {names}"),
            "This passes within seconds of a change. If it lasts, check the network, or replace \
             the node: holdfast node replace OLD --with NEW",
        )
    })
}

fn links(view: &View<'_>) -> Option<Problem> {
    let members: BTreeMap<_, _> = members(view).map(|it| (it.0.id(), it)).collect();
    let peers = members.values().flat_map(|(_, report)| &report.peers);
    let cut = peers
        .filter(|it| !it.is_connected)
        .filter_map(|it| members.get(it.id.as_str()));
    let names: BTreeSet<_> = cut.map(|(node, _)| &node.name).collect();
    (!names.is_empty()).then(|| {
        Warning.problem(
            "bus_link",
            format!("some nodes have no link to {}", list(names)),
            "This passes within seconds of a restart. If it lasts, check the bus ports, and run \
             CLUSTER MEET for nodes whose address has changed.",
        )
    })
}

fn server(view: &View<'_>) -> Vec<Problem> {
    let (cluster, mut problems) = (view.cluster, Vec::new());
    match view.shards.len() {
        0 => problems.push(Critical.problem(
            "not_formed",
            "no data node answers as a member of the server",
            "Start all nodes with the same durable-nodes, cluster-name, password and TLS. If disks \
             were lost, see \"A durable server\" in docs/recovery.md.",
        )),
        1 => {}
        count => problems.push(Warning.problem(
            "split_server",
            format!("the nodes form {count} servers with separate data"),
            "Decide which data to keep. Stop the other nodes, move their directories away and \
             start them empty.",
        )),
    }
    let absent = cluster.absent();
    if !absent.is_empty() {
        problems.push(Warning.problem(
            "node_missing",
            format!("no member answers at {}", list(absent)),
            "Start every node that durable-nodes lists.",
        ));
    }
    let listed = members(view).filter(|(node, _)| Unlisted::of(view, node.id()).is_none());
    let lists = listed.map(|(_, it)| BTreeSet::from_iter(&it.durable_nodes));
    if lists.collect::<BTreeSet<_>>().len() > 1 {
        problems.push(Warning.problem(
            "node_lists_differ",
            "the nodes differ in durable-nodes",
            "Set the same list on all nodes, or finish holdfast node replace OLD --with NEW",
        ));
    }
    problems
}

/// A difference is a risk if it can lock clients out, or if a failover would change the setting.
fn settings(view: &View<'_>) -> Option<Problem> {
    let found = differences(members(view).map(|(node, _)| node));
    let splits = |difference: &Difference<'_>, shard: &Shard| {
        let is_member = |it: &&Node| !it.peer.is_witness && shard.member(it.id()).is_some();
        let groups = difference.groups.iter().map(|(_, nodes)| nodes);
        groups.filter(|it| it.iter().any(is_member)).count() > 1
    };
    let is_risk =
        |it: &Difference<'_>| it.is_user() || view.shards.iter().any(|shard| splits(it, shard));
    let names = found
        .iter()
        .map(|it| if it.is_user() { "ACL users" } else { it.name });
    let names: BTreeSet<_> = names.collect();
    (!names.is_empty()).then(|| {
        Severity::warning_if(found.iter().any(is_risk)).problem(
            "settings_differ",
            format!("the nodes differ in {}", list(names)),
            "Compare them: holdfast config diff",
        )
    })
}

fn notes(view: &View<'_>) -> Vec<Problem> {
    let (cluster, mut notes) = (view.cluster, Vec::new());
    // The old nodes of a migration are removed, not upgraded.
    let has_durable = cluster.reports().any(|it| it.me.is_durable);
    let staying = cluster
        .reports()
        .filter(|it| it.me.is_durable == has_durable);
    // Git abbreviates a commit to at least seven digits.
    let versions = staying.map(|it| {
        let commit = it.commit.as_ref().and_then(|it| it.get(..7));
        (&it.version, commit, it.is_derived)
    });
    if versions.collect::<BTreeSet<_>>().len() > 1 {
        notes.push(Note.problem(
            "mixed_versions",
            "the nodes run different versions",
            "Install one version everywhere, then: holdfast restart --exec CMD",
        ));
    }
    let derived = list_members(view, |it| it.is_derived);
    if !derived.is_empty() {
        notes.push(Note.problem(
            "partly_checked",
            format!("disks and settings were not checked on {derived}"),
            "Only a current version of Holdfast reports them.",
        ));
    }
    let plain = view
        .shards
        .iter()
        .filter(|it| !it.is_durable && it.primary.is_some());
    let plain = list(plain.map(|shard| view.subject(shard)));
    if !plain.is_empty() {
        notes.push(Note.problem(
            "not_durable",
            format!("{plain} can lose acknowledged writes if a node fails"),
            "To prevent that, use 'durability quorum'. See docs/durable-server.md.",
        ));
    }
    let hosts: BTreeSet<_> = cluster.nodes.values().map(|node| &node.peer.ip).collect();
    if cluster.nodes.len() > 1 && hosts.len() == 1 {
        notes.push(Note.problem(
            "one_host",
            "all nodes run on one host",
            "In production, put the voters of each shard on three hosts.",
        ));
    }
    notes
}
