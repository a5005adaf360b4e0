//! The health of a cluster or server, as `holdfast status` and the status page show it.
//!
//! The page needs no login, so a [`Status`] holds no keys, setting values, digests or user names.
//! Its strings come from the nodes, and must be escaped for display. The JSON form is a public
//! interface: fields can be added, but not renamed.

mod conditions;
mod copies;
mod failover;
mod hosts;
mod nodes;
mod settings_role;
mod shards;
mod standby;
mod system;
#[cfg(test)]
mod tests;
mod tiering;
mod unlisted;

use crate::cluster::{Cluster, Shard, short_id};
use crate::report::{Ranges, StandbyLink, Usage};
use crate::{Condition, Reported};
use holdfast_ids::SLOTS;
use serde::Serialize;
use std::cmp::Reverse;

pub use standby::StandbyStatus;

/// The number of names or ranges that a message lists.
const LISTED_MAX: usize = 4;

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Status {
    pub verdict: Verdict,
    /// One line that explains the verdict.
    pub headline: String,
    pub is_cluster: bool,
    pub slots_served: usize,
    /// Ordered by their first slot. An empty node that has joined no shard is not listed as one.
    pub shards: Vec<ShardStatus>,
    /// Data nodes by shard with the primary first, then witnesses, then nodes without a shard.
    pub nodes: Vec<NodeStatus>,
    pub migrations: Vec<MigrationStatus>,
    /// The name of the shard that orders the changes of users and settings, if one does.
    pub settings_shard: Option<String>,
    /// `None` unless this site has a standby, or is one.
    pub standby: Option<StandbyStatus>,
    /// The running or interrupted operation.
    pub operation: Option<OperationStatus>,
    /// The most severe first.
    pub problems: Vec<Problem>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    Healthy,
    AtRisk,
    /// Some data is unavailable, or no node has confirmed that it is available.
    NotServing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Does not affect the verdict.
    Note,
    /// Implies [`Verdict::AtRisk`].
    Warning,
    /// Implies [`Verdict::NotServing`].
    Critical,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Problem {
    pub severity: Severity,
    /// A stable name for scripts, such as `node_down`.
    pub kind: &'static str,
    /// The name of the affected shard, if there is exactly one.
    pub shard: Option<String>,
    /// The name of the affected node, if there is exactly one.
    pub node: Option<String>,
    /// A clause without a final period.
    pub message: String,
    /// Sentences, of which the last may end in a command.
    pub remedy: String,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ShardStatus {
    pub id: String,
    /// The abbreviated ID.
    pub name: String,
    pub verdict: Verdict,
    pub is_durable: bool,
    pub is_serving: bool,
    /// The name of the primary.
    pub primary: Option<String>,
    /// The names of all members, including witnesses.
    pub nodes: Vec<String>,
    pub slots: usize,
    pub ranges: Ranges,
    /// `None` if no data node answers.
    pub keys: Option<u64>,
    /// How many more nodes can fail. `None` unless the shard is durable and serving.
    pub can_lose: Option<usize>,
    /// Whether it would keep serving now without any one zone. `None` if it has no zones.
    pub survives_zone_loss: Option<bool>,
    /// The lag of its slowest archive. `None` if it has no archive or no primary.
    pub archive_lag_ms: Option<u64>,
    pub standby: Option<StandbyLink>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    Primary,
    Replica,
    Witness,
    /// A data node that belongs to no shard.
    Spare,
}

/// A node's condition, or what only the other nodes or the observer can tell about it.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(into = "String")]
pub enum State {
    Up,
    /// It belongs to no shard.
    Unused,
    /// Only its peers reach it.
    Unreachable,
    /// It rejects the login.
    Denied,
    /// It runs, but its primary does not reach it.
    Isolated,
    Unready(Reported),
}

impl From<State> for String {
    fn from(state: State) -> String {
        match state {
            State::Up => "up".into(),
            State::Unused => "unused".into(),
            State::Unreachable => "unreachable".into(),
            State::Denied => "denied".into(),
            State::Isolated => "isolated".into(),
            State::Unready(condition) => condition.into(),
        }
    }
}

impl PartialEq<Condition> for State {
    fn eq(&self, other: &Condition) -> bool {
        matches!(self, State::Unready(it) if it == other)
    }
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct NodeStatus {
    pub id: String,
    /// The address, or else the abbreviated ID.
    pub name: String,
    /// `cluster-announce-hostname`, or empty.
    pub hostname: String,
    /// The names of its shards. Only a witness has several.
    pub shards: Vec<String>,
    pub role: Role,
    /// Empty if unknown.
    pub zone: String,
    pub state: State,
    /// If it is down, the time since any node received a message from it.
    pub down_ms: Option<u64>,
    /// The number of committed entries that it lacks.
    pub lag: Option<u64>,
    /// The used share of `maxmemory` as eviction counts it, or of the host's limit if greater.
    pub memory_percent: Option<u64>,
    /// The used share of the capacity for cold values. `None` without tiering.
    pub tiering_percent: Option<u64>,
    pub disk_percent: Option<u64>,
    /// Empty if it does not answer.
    pub version: String,
    /// Empty if it is unknown.
    pub commit: String,
    /// `None` if it does not answer.
    pub usage: Option<Usage>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct MigrationStatus {
    /// The names of the shards.
    pub from: String,
    pub to: String,
    pub slots: usize,
    pub ranges: Ranges,
    pub keys_sent: u64,
    pub keys_total: u64,
    /// `None` if the source has not reported a total.
    pub percent: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct OperationStatus {
    /// The command, such as `shard remove 10.0.0.1:6379`.
    pub task: String,
    /// `false` if it was interrupted.
    pub is_running: bool,
}

impl Status {
    pub fn of(cluster: &Cluster) -> Status {
        let view = View::new(cluster);
        let nodes = nodes::describe(&view);
        let operation = system::operation(cluster);
        let mut problems = system::silence(cluster);
        if problems.is_empty() {
            problems.extend(system::formation(&view));
            problems.extend(shards::problems(&view));
            problems.extend(nodes.iter().flat_map(|node| nodes::problems(&view, node)));
            problems.extend(system::problems(&view, operation.as_ref()));
            problems.extend(settings_role::problem(&view));
            problems.extend(hosts::overcommitted(cluster));
            problems.extend(failover::problems(&view));
        }
        if operation.as_ref().is_some_and(|it| it.is_running) {
            // The operation is about to use or remove these, and their remedies would undo it.
            problems.retain(|it| !["no_slots", "node_unused"].contains(&it.kind));
        }
        problems.sort_by_key(|problem| Reverse(problem.severity));
        let describe = |shard: &&Shard| shards::describe(&view, shard, &problems);
        let shards = Vec::from_iter(view.shards.iter().map(describe));
        let served = shards.iter().filter(|it| it.is_serving).map(|it| it.slots);
        let role = cluster.settings_role().filter(|it| !it.is_merged());
        let mut status = Status {
            verdict: Verdict::of(problems.iter()),
            headline: String::new(),
            is_cluster: view.is_cluster,
            slots_served: served.sum::<usize>().min(SLOTS.into()),
            standby: standby::of_site(&shards),
            shards,
            nodes,
            migrations: system::migrations(cluster),
            settings_shard: role.map(|it| short_id(&it.shard).into()),
            operation,
            problems,
        };
        status.headline = status.summary();
        status
    }

    /// Returns whether a wait for health is over. Some warnings do not prolong it, because the
    /// nodes are ready, and only a change of the configuration ends them.
    pub fn is_settled(&self) -> bool {
        let lasting = [
            hosts::OVERCOMMITTED,
            failover::NO_FAILOVER,
            failover::ADDRESS_UNREACHABLE,
        ];
        let awaited = self
            .problems
            .iter()
            .filter(|it| !lasting.contains(&it.kind));
        Verdict::of(awaited) == Verdict::Healthy
    }

    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("a status has only string keys")
    }

    fn summary(&self) -> String {
        let is_standby = self.standby.as_ref().is_some_and(|it| it.role != "source");
        let served = match self.slots_served {
            _ if is_standby && self.verdict == Verdict::Healthy => {
                "the standby follows its source".into()
            }
            _ if !self.is_cluster => "the server is serving".into(),
            slots if slots == usize::from(SLOTS) => format!("all {SLOTS} slots are served"),
            slots => format!("{slots} of {SLOTS} slots are served"),
        };
        let owners = self.shards.iter().filter(|shard| shard.slots > 0);
        let can_lose = owners.map(|shard| shard.can_lose).min().flatten();
        match (self.verdict, can_lose) {
            (Verdict::Healthy, None | Some(0)) => served,
            (Verdict::Healthy, Some(1)) => format!("{served}; any one node can fail"),
            (Verdict::Healthy, Some(count)) => format!("{served}; any {count} nodes can fail"),
            _ if is_standby || self.slots_served == 0 || !self.is_cluster => {
                self.problems[0].message.clone()
            }
            _ => format!("{served}; {}", self.problems[0].message),
        }
    }
}

/// The kind of problem of a shard that serves only reads.
pub const WRITES_REJECTED: &str = "writes_rejected";
/// The kind of problem of a shard that rejects writes until it is copied from the other site.
pub const STANDBY_FENCED: &str = "standby_fenced";
/// The kind of the problem whose node answers `HOLDFAST DIFFERENCES`.
pub const COPIES_DIFFER: &str = "copies_differ";

impl Verdict {
    fn of<'a>(problems: impl Iterator<Item = &'a Problem>) -> Verdict {
        match problems.map(|problem| problem.severity).max() {
            None | Some(Severity::Note) => Verdict::Healthy,
            Some(Severity::Warning) => Verdict::AtRisk,
            Some(Severity::Critical) => Verdict::NotServing,
        }
    }
}

impl Severity {
    fn problem(
        self,
        kind: &'static str,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Problem {
        Problem {
            severity: self,
            kind,
            shard: None,
            node: None,
            message: message.into(),
            remedy: remedy.into(),
        }
    }

    fn warning_if(is_risk: bool) -> Severity {
        if is_risk {
            Severity::Warning
        } else {
            Severity::Note
        }
    }
}

/// A cluster without the shards that consist of one empty node.
struct View<'a> {
    cluster: &'a Cluster,
    is_cluster: bool,
    shards: Vec<&'a Shard>,
}

impl<'a> View<'a> {
    fn new(cluster: &'a Cluster) -> View<'a> {
        let is_cluster = !cluster.is_server();
        let is_used = |shard: &&Shard| match &shard.log.members[..] {
            [_] if is_cluster => cluster.has_data(shard),
            [only] => cluster.report(&only.id).is_some_and(|it| {
                it.usage.keys > 0
                    || it.durable_nodes.is_empty()
                    || it.condition != Condition::Joining
            }),
            // A server's bus can still list nodes that have been replaced.
            _ => is_cluster || !shard.log.shard.is_empty() || !shard.is_durable,
        };
        View {
            cluster,
            is_cluster,
            shards: cluster.shards.iter().filter(is_used).collect(),
        }
    }

    fn shards_of(&self, id: &str) -> impl Iterator<Item = &'a Shard> {
        self.shards
            .iter()
            .copied()
            .filter(move |it| it.member(id).is_some())
    }

    /// Returns whether the shard has no primary while other shards serve all slots.
    fn may_be_removed(&self, shard: &Shard) -> bool {
        self.is_cluster
            && shard.is_durable
            && shard.primary.is_none()
            && self.cluster.served_slots().len() == usize::from(SLOTS)
    }

    /// Returns how messages refer to a shard.
    fn subject(&self, shard: &Shard) -> String {
        match self.is_cluster || self.shards.len() > 1 {
            true => format!("shard {}", shard.name()),
            false => "the server".into(),
        }
    }
}

fn percent(part: u64, whole: u64) -> Option<u64> {
    part.saturating_mul(100).checked_div(whole)
}

/// Joins the first few items, and counts the others.
pub fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    let mut items = items.into_iter().map(|it| it.to_string());
    let first = Vec::from_iter(items.by_ref().take(LISTED_MAX));
    match items.count() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}
