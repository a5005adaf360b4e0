//! The state of each node, and what to do about it.

use super::Severity::{self, Note, Warning};
use super::conditions::{NETWORK, explain};
use super::unlisted::Unlisted;
use super::{NodeStatus, Problem, Role, State, View, list, percent, tiering};
use crate::Condition;
use crate::Reported::Known;
use crate::cluster::{Node, Shard, is_denial};
use crate::reachability::{is_at_maxclients, overloaded_primary};
use crate::report::{NodeReport, split_address};

/// The usage at which memory or a disk counts as nearly full.
pub(super) const FULL_PERCENT: u64 = 90;
/// A nearly full disk is no risk while it has this much space, plus room for two snapshots.
const DISK_RESERVE_BYTES: u64 = 2 << 30;
/// A clock that is further from the time of its shard is reported, as the server log does.
const CLOCK_ERROR_MAX_MS: u64 = 500;

pub(super) const LOGIN_REMEDY: &str = "Check --user and --password, or HOLDFAST_PASSWORD. The user must be allowed to run HOLDFAST \
     REPORT on every node.";

pub(super) const MAXCLIENTS_REMEDY: &str =
    "Connected clients may still be served. Raise maxclients and the limit on open files.";

pub(super) fn describe(view: &View<'_>) -> Vec<NodeStatus> {
    let mut nodes = Vec::from_iter(view.cluster.nodes.values().map(|it| describe_one(view, it)));
    nodes.sort_by_cached_key(|node| {
        let is_member = |it: &&Shard| it.member(&node.id).is_some();
        let shard = view.shards.iter().position(is_member);
        let group = (shard.is_none(), node.role == Role::Witness, shard);
        (group, node.role, node.name.clone())
    });
    nodes
}

fn describe_one(view: &View<'_>, node: &Node) -> NodeStatus {
    let id = node.id();
    let shards: Vec<&Shard> = view.shards_of(id).collect();
    let role = match shards.first().map(|shard| shard.primary.as_deref()) {
        _ if node.peer.is_witness => Role::Witness,
        None => Role::Spare,
        Some(Some(primary)) if primary == id => Role::Primary,
        Some(None) if node.peer.is_primary && !node.answers() => Role::Primary,
        Some(_) => Role::Replica,
    };
    let state = state(view, node, &shards);
    let reports = view.cluster.reports();
    let silences = reports.filter_map(|it| it.peer(id)?.silent_ms);
    let led = shards.iter().filter(|shard| shard.primary.is_some());
    let report = node.report.as_ref();
    let usage = report.map(|report| &report.usage);
    NodeStatus {
        id: id.into(),
        name: node.name.clone(),
        hostname: node.peer.hostname.clone(),
        shards: shards.iter().map(|shard| shard.name().into()).collect(),
        role,
        zone: node.peer.zone.clone(),
        down_ms: (state == Condition::Down).then(|| silences.min()).flatten(),
        state,
        lag: led.filter_map(|shard| shard.member(id)?.lag).max(),
        memory_percent: usage.filter(|_| role != Role::Witness).and_then(|it| {
            percent(it.counted_bytes(), it.maxmemory_bytes)
                .max(percent(it.memory_bytes, it.system_memory_bytes))
                .max(percent(it.memory_bytes, it.memory_limit_bytes))
        }),
        tiering_percent: usage
            .and_then(|it| it.tiering.as_ref())
            .and_then(|it| percent(it.live_bytes, it.capacity_bytes)),
        disk_percent: usage.and_then(|it| {
            let used = it.disk_bytes.saturating_sub(it.disk_available_bytes);
            percent(used, it.disk_bytes)
        }),
        version: report.map(|it| it.version.clone()).unwrap_or_default(),
        commit: report.and_then(|it| it.commit.clone()).unwrap_or_default(),
        usage: usage.cloned(),
    }
}

fn state(view: &View<'_>, node: &Node, shards: &[&Shard]) -> State {
    let (cluster, id) = (view.cluster, node.id());
    let unready = |condition| State::Unready(Known(condition));
    let mut led = shards.iter().filter(|shard| shard.primary.is_some());
    let Some(report) = &node.report else {
        let is_counted = |it: &&Shard| {
            it.member(id)
                .is_some_and(|it| it.condition != Condition::Down)
        };
        let is_followed =
            |it: &&Shard| overloaded_primary(cluster, it).is_some_and(|it| it.id() == id);
        return match cluster.errors.get(&node.name) {
            Some(error) if is_denial(error) => State::Denied,
            Some(error) if error.starts_with("BUSY") => unready(Condition::Busy),
            Some(error) if error.starts_with("LOADING") => unready(Condition::Loading),
            _ if is_at_maxclients(cluster, &node.name) => State::Unreachable,
            _ if node.peer.is_connected && led.any(is_counted) => State::Unreachable,
            _ if shards.iter().any(is_followed) => State::Unreachable,
            _ => unready(Condition::Down),
        };
    };
    let mut seen = led.map(|it| cluster.condition(it, id));
    match &report.condition {
        _ if Unlisted::of(view, id).is_some_and(|it| it.is_surplus) => unready(Condition::Unlisted),
        Known(Condition::Ready | Condition::Joining) if shards.is_empty() && view.is_cluster => {
            State::Unused
        }
        Known(Condition::Ready) if shards.is_empty() => unready(Condition::Joining),
        Known(own @ (Condition::Ready | Condition::DamagedValues | Condition::Diverged)) => {
            match seen
                .find(|it| *it != Condition::Ready && *it != Condition::Diverged && *it != *own)
            {
                Some(Known(Condition::Down)) => State::Isolated,
                Some(condition) => State::Unready(condition),
                None if *own != Condition::Ready => unready(*own),
                None => State::Up,
            }
        }
        condition => State::Unready(condition.clone()),
    }
}

pub(super) fn problems(view: &View<'_>, node: &NodeStatus) -> Vec<Problem> {
    let unlisted = Unlisted::of(view, &node.id).map(|it| it.problem(&node.name));
    let is_explained = unlisted.is_some() && node.state == Condition::Unlisted;
    let mut found = Vec::from_iter(unlisted);
    found.extend(availability(view, node).filter(|_| !is_explained));
    if let Some(report) = view.cluster.report(&node.id) {
        found.extend(tiering::problem(node, report));
        found.extend(memory(view, node, report));
        found.extend(resources(node, report));
        found.extend(report.is_replication_stopped.then(|| {
            Warning.problem(
                "replication_stopped",
                format!(
                    "{} receives nothing from the server that it replicates",
                    node.name
                ),
                "Its server log has the cause. Outside a cluster, run REPLICAOF again if the \
                 source has a new primary.",
            )
        }));
    }
    let shard = node.shards.first().filter(|_| node.shards.len() == 1);
    for problem in &mut found {
        (problem.shard, problem.node) = (shard.cloned(), Some(node.name.clone()));
    }
    found
}

fn availability(view: &View<'_>, node: &NodeStatus) -> Option<Problem> {
    let name = &node.name;
    let witness = view.cluster.report(&node.id).filter(|it| it.me.is_witness);
    let mut logs = witness.into_iter().flat_map(|it| &it.logs);
    if view.is_cluster
        && node.state == Condition::NoQuorum
        && let Some(log) = logs.find(|it| !it.is_removed && view.cluster.shard(&it.shard).is_none())
    {
        return Some(Warning.problem(
            "node_not_ready",
            format!("{name} keeps the log of a shard that was removed or lost"),
            format!(
                "It may be the last copy. To delete it, send the node HOLDFAST LEAVE {}",
                log.shard
            ),
        ));
    }
    let not_ready = |(text, remedy): (&str, &str)| {
        Warning.problem("node_not_ready", format!("{name} {text}"), remedy)
    };
    let lacks_primary = view.shards_of(&node.id).any(|it| it.primary.is_none());
    Some(match &node.state {
        State::Up => return None,
        // The problem of the whole cluster or shard already explains these states.
        State::Unused | State::Unready(Known(Condition::Joining)) if view.shards.is_empty() => {
            return None;
        }
        State::Unready(Known(Condition::NoQuorum)) if lacks_primary => return None,
        State::Unready(Known(Condition::Diverged)) => return None,
        State::Unreachable if is_at_maxclients(view.cluster, name) => Warning.problem(
            "node_unreachable",
            view.cluster.silence(name),
            MAXCLIENTS_REMEDY,
        ),
        State::Unreachable if node.role == Role::Primary => return None,
        State::Unready(Known(Condition::Down)) => down(view, node),
        State::Unready(condition) => not_ready(explain(condition)),
        State::Denied => not_ready(("rejects the login", LOGIN_REMEDY)),
        State::Isolated => not_ready(("runs, but its primary does not reach it", NETWORK)),
        State::Unreachable => Warning.problem(
            "node_unreachable",
            view.cluster.silence(name),
            "Its primary still counts on it. It has just failed, or is not reachable from here.",
        ),
        State::Unused
            if view.cluster.nodes[&node.id].reports(|it| !it.me.is_durable)
                && view.cluster.reports().any(|it| it.me.is_durable) =>
        {
            Note.problem(
                "node_unused",
                format!("{name} is not durable, and belongs to no shard"),
                "If it is an old node of a migration, a rollback needs it. Keep it running until \
                 holdfast migrate --finish removes it.",
            )
        }
        State::Unused => Note.problem(
            "node_unused",
            format!("{name} belongs to no shard"),
            format!("Run holdfast node add {name} --shard ID, or holdfast node remove {name}"),
        ),
    })
}

fn down(view: &View<'_>, node: &NodeStatus) -> Problem {
    let name = &node.name;
    let shards: Vec<_> = view.shards_of(&node.id).collect();
    let text = match view.cluster.errors.get(name) {
        Some(error) => format!("{name} is down ({error})"),
        None if split_address(name).is_some() => format!("{name} is down"),
        None if node.role == Role::Witness => {
            format!("witness {name} is down, and its address is unknown or used by another node")
        }
        None => format!("node {name} is down, and its address is unknown or used by another node"),
    };
    let is_voter = shards.iter().any(|shard| shard.has_voter(&node.id));
    if !view.is_cluster && !is_voter {
        return Note.problem(
            "node_down",
            text,
            "It has no vote. Start it unless it was replaced.",
        );
    }
    // If no member of a shard answers, its witness appears to belong to no shard.
    let is_unknown = |it: &&Shard| it.is_durable && it.log.shard.is_empty() && !it.slots.is_empty();
    let may_be_needed = shards.is_empty() && view.shards.iter().any(is_unknown);
    let remedy = if !shards.is_empty() && shards.iter().all(|it| view.may_be_removed(it)) {
        "Start it, unless its shard was removed.".into()
    } else if may_be_needed || shards.iter().any(|it| it.primary.is_none()) {
        "Start it, and keep its directory: it may have the only copy of some writes.".into()
    } else if shards.iter().any(|shard| shard.is_durable) {
        match view.is_cluster && split_address(name).is_none() {
            true => format!(
                "If it was restarted with an empty directory, it is a new node. Run holdfast node \
                 replace {name} --with ADDRESS, where ADDRESS can be the one that it had."
            ),
            false => format!("Start it. If it is lost: holdfast node replace {name} --with NEW"),
        }
    } else {
        format!("Start it. If it is lost or no longer needed: holdfast node remove {name}")
    };
    Warning.problem("node_down", text, remedy)
}

fn memory(view: &View<'_>, node: &NodeStatus, report: &NodeReport) -> Option<Problem> {
    let usage = &report.usage;
    let used = |bytes, limit| percent(bytes, limit).filter(|it| *it >= FULL_PERCENT);
    let (severity, used, limit, remedy) = match used(usage.memory_bytes, usage.system_memory_bytes)
    {
        Some(used) => (Warning, used, "the machine's memory", "Add memory"),
        None if report.is_overfull_standby() => {
            let text = format!(
                "{} has more data than its maxmemory or host allows",
                node.name
            );
            let remedy = "Raise that limit, or it will evict keys or refuse writes as the source.";
            return Some(Warning.problem("low_memory", text, remedy));
        }
        // A cache is meant to be full, so only what it cannot evict is a risk.
        None if node.role == Role::Witness
            || report.is_cache() && usage.evictable_bytes.is_none() =>
        {
            return None;
        }
        // With tiering, only what cannot spill is a risk.
        None if usage.active_tiering().is_some() || usage.cold_bytes > 0 => {
            let used = used(
                usage.after_evictions(usage.unspillable_bytes),
                usage.maxmemory_bytes,
            )?;
            let limit = "maxmemory for keys and values that cannot spill";
            (Warning, used, limit, "Raise maxmemory")
        }
        None => {
            let severity = Severity::warning_if(!report.is_derived);
            let used = used(usage.unevictable_bytes(), usage.maxmemory_bytes)?;
            (severity, used, "maxmemory", "Raise maxmemory")
        }
    };
    let other = match view.is_cluster {
        true => "run holdfast rebalance --by memory, or holdfast shard add ADDRESS...",
        false => "or delete keys.",
    };
    let text = format!("{} uses {used}% of {limit}", node.name);
    Some(severity.problem("low_memory", text, format!("{remedy}, {other}")))
}

/// Checks the node's memory limit, passwords, clock, disk, directory and databases.
fn resources(node: &NodeStatus, report: &NodeReport) -> Vec<Problem> {
    let (name, usage, mut found) = (&node.name, &report.usage, Vec::new());
    let (limit, has_data) = (usage.memory_limit_bytes, node.role != Role::Witness);
    let [max_mib, resident_mib, limit_mib] =
        [usage.maxmemory_bytes, usage.resident_bytes, limit].map(|it| it >> 20);
    if has_data && limit > 0 && usage.maxmemory_bytes > limit {
        found.push(Warning.problem(
            "maxmemory_above_limit",
            format!(
                "maxmemory is {max_mib} MiB on {name}, whose container or machine has only \
                 {limit_mib} MiB"
            ),
            "The node evicts or refuses writes earlier. Add memory, or run CONFIG SET maxmemory 75%",
        ));
    }
    // Only a cache evicts before it runs out of room.
    let room = (usage.memory_room_bytes)
        .filter(|_| has_data && (usage.maxmemory_bytes == 0 || !report.is_cache()));
    if limit > 0 && usage.resident_bytes > limit - limit / 10
        || room.is_some_and(|it| it < limit / 20)
    {
        found.push(Warning.problem(
            "memory_near_limit",
            format!(
                "{name} occupies {resident_mib} of the {limit_mib} MiB of its container or machine"
            ),
            "The node refuses writes near the limit. Add memory or lower maxmemory; MEMORY DOCTOR \
             names other causes",
        ));
    }
    let stale = list(&report.stale_passwords);
    if !stale.is_empty() {
        found.push(Warning.problem(
            "stale_password",
            format!("the password in {stale} of {name} no longer works"),
            "Put the current password in the node's files. It needs them to join after a loss of \
             its disk.",
        ));
    }
    if let Some(error) = &report.tls_files_error {
        found.push(Warning.problem(
            "tls_files_unusable",
            format!("the changed TLS files of {name} would not work after a restart: {error}"),
            "Correct the files. All nodes must trust a new CA before one uses its certificates.",
        ));
    }
    if report.strands_proxy() {
        found.push(Warning.problem(
            "proxy_without_tls",
            format!("a proxy is connected to {name} without TLS, but needs TLS to reconnect"),
            "Restart the proxies with --tls and the nodes' TLS ports, before any node restarts.",
        ));
    }
    if has_data && report.lacks_primaryauth {
        found.push(Note.problem(
            "missing_primaryauth",
            format!("{name} has no primaryauth, so it cannot move slots to other nodes"),
            "Set primaryauth to the cluster's password, with CONFIG SET and in the node's files.",
        ));
    }
    let error_ms = report.clock_error_ms;
    if error_ms.unsigned_abs() > CLOCK_ERROR_MAX_MS {
        let side = if error_ms > 0 { "ahead of" } else { "behind" };
        let seconds = error_ms.unsigned_abs() as f64 / 1000.0;
        found.push(Warning.problem(
            "wrong_clock",
            format!("the clock of {name} is {seconds:.1} s {side} the other voters"),
            "Correct it, for example with NTP. A second wrong clock can make keys expire early. If \
             only two voters respond, either may be wrong, and new TTLs last that much longer.",
        ));
    }
    if let Some(used @ FULL_PERCENT..) = node
        .disk_percent
        .filter(|_| node.state != Condition::DiskFull)
    {
        let spare = usage
            .disk_available_bytes
            .saturating_sub(DISK_RESERVE_BYTES);
        let severity = Severity::warning_if(spare / 2 <= usage.dataset_bytes);
        found.push(severity.problem(
            "low_disk",
            format!("the disk of {name} is {used}% full"),
            "Free disk space. Logs also grow while another node of the shard is down.",
        ));
    }
    if report.lacks_directory {
        found.push(Warning.problem(
            "ldap_unavailable",
            format!("LDAP users cannot log in at {name}"),
            "INFO ldap on that node shows the cause.",
        ));
    }
    if report.databases_in_use > report.databases {
        let (needed, directive) = (report.databases_in_use, report.databases_directive());
        let last = needed - 1;
        found.push(Warning.problem(
            "hidden_keys",
            format!("{name} has keys in database {last}, which clients cannot select"),
            format!("Restart it with '{directive} {needed}' or more."),
        ));
    }
    found
}
