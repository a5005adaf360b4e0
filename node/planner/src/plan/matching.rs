//! Pairs the shards of a shape with the observed ones, and rejects shapes that contradict the nodes.

use crate::cluster::{Cluster, Node, Shard};
use crate::report::NodeReport;
use crate::shape::{Shape, ShardShape};
use std::cmp::Reverse;
use std::collections::BTreeSet;

pub(super) struct Matched<'a> {
    pub shape: &'a Shape,
    pub cluster: &'a Cluster,
    pub shards: Vec<Wanted<'a>>,
    /// The IDs of the nodes that have met the cluster.
    pub joined: BTreeSet<&'a str>,
    /// The IDs of the nodes that the shape keeps.
    pub kept: BTreeSet<&'a str>,
}

/// Describes a shard with neither a primary nor slots. A node that was down while its shard was
/// dissolved keeps a log that can never elect one. It may also be the last copy of a lost shard, so
/// only the operator can discard it.
fn suspected_remnant(cluster: &Cluster, shard: &Shard) -> Option<String> {
    let mut nodes = shard.data_members().map(|it| &cluster.nodes[&it.id]);
    let is_suspect = shard.primary.is_none() && shard.slots.is_empty();
    let Node { name, .. } = nodes.find(|node| is_suspect && node.answers())?;
    Some(format!(
        "shard {} has no primary and no slots. If it was removed while {name} was down, stop that \
         node and move its directory away",
        shard.name()
    ))
}

/// A shard of the shape.
pub(super) struct Wanted<'a> {
    pub shape: &'a ShardShape,
    /// The listed nodes that are known, data nodes first.
    pub nodes: Vec<&'a Node>,
    /// A listed name that belongs to no known node.
    pub unknown: Option<&'a str>,
    /// The existing shard that the nodes should be members of.
    pub home: Option<&'a Shard>,
}

impl<'a> Wanted<'a> {
    fn new(shape: &'a ShardShape, cluster: &'a Cluster) -> Result<Wanted<'a>, String> {
        if shape.nodes.is_empty() {
            return Err("a shard needs at least one data node".into());
        }
        let mut wanted = Wanted {
            shape,
            nodes: Vec::new(),
            unknown: None,
            home: None,
        };
        for (index, name) in shape.members().enumerate() {
            let is_witness = index >= shape.nodes.len();
            // The cluster bus may not know that a silent node is a witness.
            let is_identified = |it: &&Node| !is_witness || it.peer.is_witness || it.answers();
            let Some(node) = cluster.find(name).filter(is_identified) else {
                wanted.unknown.get_or_insert(name);
                continue;
            };
            if wanted.lists(node.id()) {
                return Err(format!("{name} is listed twice"));
            }
            if let Some(report) = &node.report {
                check_role(name, report, is_witness)?;
            }
            wanted.nodes.push(node);
        }
        let shards_of = |node: &'a Node| cluster.shards_of(node.id()).map(move |it| (node, it));
        let mut homes: Vec<_> = wanted.data_nodes().flat_map(shards_of).collect();
        homes.sort_by_key(|(_, it)| Reverse((cluster.has_data(it), it.log.members.len())));
        if let Some(&(first, home)) = homes.first() {
            let mut others = homes.iter();
            if let Some(&(other, shard)) =
                others.find(|(_, it)| it.id != home.id && cluster.has_data(it))
            {
                let mut both = [home, shard].into_iter();
                let advice = both.find_map(|it| suspected_remnant(cluster, it));
                let advice = advice.map_or(String::new(), |it| format!(": {it}"));
                return Err(format!(
                    "{} and {} cannot be in one shard, because each has slots or keys of its \
                     own{advice}",
                    first.name, other.name
                ));
            }
            wanted.home = Some(home);
        }
        Ok(wanted)
    }

    pub fn lists(&self, id: &str) -> bool {
        self.nodes.iter().any(|node| node.id() == id)
    }

    pub fn data_nodes(&self) -> impl Iterator<Item = &'a Node> {
        self.nodes.iter().copied().filter(|it| !it.peer.is_witness)
    }

    /// Names the shard in a message.
    pub fn name(&self) -> String {
        format!("the shard of {}", self.shape.nodes[0])
    }

    /// Returns the shard and its primary, or the reason why there is none.
    pub fn primary(&self, cluster: &'a Cluster) -> Result<(&'a Shard, &'a Node), String> {
        let found = self
            .home
            .and_then(|home| Some((home, cluster.primary(home)?)));
        found.ok_or_else(|| {
            let advice = self.home.map_or("", |home| recovery(cluster, home));
            format!("{} has no primary{advice}", self.name())
        })
    }

    /// Like [`Wanted::primary`], but also requires all listed nodes to be ready voters. With
    /// `may_be_down`, voters that do not answer are exempt.
    pub fn complete(
        &self,
        cluster: &'a Cluster,
        may_be_down: bool,
    ) -> Result<(&'a Shard, &'a Node), String> {
        self.complete_except(cluster, may_be_down, |_| false)
    }

    pub fn complete_except(
        &self,
        cluster: &'a Cluster,
        may_be_down: bool,
        is_exempt: impl Fn(&'a Node) -> bool,
    ) -> Result<(&'a Shard, &'a Node), String> {
        if let Some(name) = self.unknown {
            return Err(cluster.silence(name));
        }
        let (home, primary) = self.primary(cluster)?;
        for node in self.nodes.iter().filter(|it| !is_exempt(it)) {
            let (id, name) = (node.id(), &node.name);
            match (node.answers(), home.member(id)) {
                (false, Some(member)) if may_be_down && member.is_voter => {}
                (false, _) => return Err(cluster.silence(name)),
                (true, None) => return Err(format!("{name} has not joined its shard")),
                // A node that is alone in a shard without slots reports that it is joining.
                (true, Some(_)) if id == primary.id() || cluster.is_ready_voter(home, id) => {}
                (true, Some(_)) => return Err(cluster.not_ready(home, id)),
            }
        }
        Ok((home, primary))
    }

    /// Checks that no listed node is changing its shard. An interrupted command with another goal
    /// may have started to remove one, which remains a ready voter until the removal commits.
    pub fn none_leaving(&self) -> Result<(), String> {
        let mut nodes = self.nodes.iter();
        match nodes.find(|node| node.reports(|it| it.is_leaving)) {
            Some(node) => Err(format!("{} is changing its shard", node.name)),
            None => Ok(()),
        }
    }
}

pub(super) fn check_witness(
    name: &str,
    report: &NodeReport,
    is_witness: bool,
) -> Result<(), String> {
    match (report.me.is_witness, is_witness) {
        (true, false) => Err(format!(
            "{name} should be a data node, but runs with 'witness yes'"
        )),
        (false, true) => Err(format!(
            "{name} should be a witness: start it with 'witness yes'"
        )),
        _ => Ok(()),
    }
}

/// Checks that the release of the node `name` can join the cluster of the node `anchor`.
pub(super) fn check_release(
    name: &str,
    report: &NodeReport,
    anchor: &str,
    ours: &NodeReport,
) -> Result<(), String> {
    match ours.me.is_durable
        && ours.is_finalized == Some(true)
        && report.has_finalized(ours.format_level).is_none()
    {
        true => Err(format!(
            "{name} runs an earlier release, which cannot read the formats that {anchor} uses. \
             Upgrade {name}"
        )),
        false => Ok(()),
    }
}

fn check_role(name: &str, report: &NodeReport, is_witness: bool) -> Result<(), String> {
    if !report.me.is_durable {
        return Err(format!(
            "{name} is not a Holdfast node with 'durability quorum'"
        ));
    }
    if !report.is_cluster {
        return Err(format!("{name} does not run with 'cluster-enabled yes'"));
    }
    check_witness(name, report, is_witness)
}

impl<'a> Matched<'a> {
    /// # Errors
    /// Returns the reason why no sequence of steps leads to the shape.
    pub fn new(shape: &'a Shape, cluster: &'a Cluster) -> Result<Matched<'a>, String> {
        if shape.shards.is_empty() {
            return Err("a cluster needs at least one durable shard".into());
        }
        let shards = shape.shards.iter().map(|it| Wanted::new(it, cluster));
        let named = shape.members().chain(&shape.spares);
        let named: Vec<&Node> = named.filter_map(|name| cluster.find(name)).collect();
        let mut matched = Matched {
            shape,
            cluster,
            shards: shards.collect::<Result<_, _>>()?,
            joined: BTreeSet::new(),
            kept: named.iter().map(|node| node.id()).collect(),
        };
        matched.check_distinct()?;
        let reports = named
            .iter()
            .filter_map(|it| Some((*it, it.report.as_ref()?)));
        let anchor = reports.min_by_key(|(_, it)| Reverse((knows_slots(it), it.peers.len())));
        if let Some((anchor, report)) = anchor {
            matched.joined = cluster.component(anchor.id());
            matched.check_newcomers(&anchor.name, report)?;
            let mut others = cluster
                .reports()
                .filter(|it| !matched.joined.contains(&*it.me.id));
            if let Some(other) = others.find(|it| !knows_slots(report) && knows_slots(it)) {
                let name = cluster.name(&other.me.id);
                return Err(format!(
                    "no listed node answers as a member of the cluster of {name}"
                ));
            }
        }
        matched.keep_latecomers()?;
        Ok(matched)
    }

    /// Checks that no data node or existing shard appears in two shards of the shape.
    fn check_distinct(&self) -> Result<(), String> {
        for (index, shard) in self.shards.iter().enumerate() {
            for other in &self.shards[..index] {
                if let Some(node) = shard.data_nodes().find(|node| other.lists(node.id())) {
                    return Err(format!("{} is listed in two shards", node.name));
                }
                if let (Some(home), Some(other_home)) = (shard.home, other.home)
                    && home.id == other_home.id
                {
                    let mut nodes = shard.data_nodes();
                    let node = nodes.find(|node| home.member(node.id()).is_some());
                    return Err(format!(
                        "{} belongs to {}. Remove it from there first",
                        node.map_or(&shard.shape.nodes[0], |node| &node.name),
                        other.name()
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks that the nodes that have not met the cluster of the node `anchor` can join it.
    fn check_newcomers(&self, anchor: &str, ours: &NodeReport) -> Result<(), String> {
        let is_new = |node: &&Node| !self.joined.contains(node.id());
        for node in self.listed().filter(is_new) {
            let (name, Some(report)) = (&node.name, &node.report) else {
                continue;
            };
            if report.usage.keys + report.usage.definitions > 0 {
                return Err(format!(
                    "{name} has data of its own, and is not in the cluster of {anchor}. A new node \
                     must be empty"
                ));
            }
            let knows_strangers = report.peers.iter().any(|it| !self.kept.contains(&*it.id));
            if knows_slots(report) || knows_strangers {
                return Err(format!("{name} and {anchor} belong to different clusters"));
            }
            check_release(name, report, anchor, ours)?;
            if !ours.is_derived && report.cluster_name != ours.cluster_name {
                return Err(format!(
                    "'cluster-name' is '{}' on {name}, but '{}' on {anchor}",
                    report.cluster_name, ours.cluster_name
                ));
            }
            if let [Some(new), Some(old)] = [report, ours].map(|it| it.settings.get("tls-cluster"))
                && new != old
            {
                return Err(format!(
                    "'tls-cluster' is '{new}' on {name}, but '{old}' on {anchor}"
                ));
            }
        }
        Ok(())
    }

    /// Keeps the nodes that have met the cluster since the shape was pinned. The shape omits them,
    /// but the operator has not asked to remove them.
    fn keep_latecomers(&mut self) -> Result<(), String> {
        let (cluster, Some(removals)) = (self.cluster, &self.shape.removals) else {
            return Ok(());
        };
        for node in cluster.running() {
            let id = node.id();
            if !self.joined.contains(id) || self.kept.contains(id) || removals.contains(id) {
                continue;
            }
            if cluster.shards_of(id).any(|it| cluster.is_in_use(it)) {
                return Err(format!(
                    "{} has joined a shard since the plan was made",
                    node.name
                ));
            }
            self.kept.insert(id);
        }
        Ok(())
    }

    /// Returns the known members of all shards of the shape.
    pub fn listed(&self) -> impl Iterator<Item = &'a Node> {
        self.shards.iter().flat_map(|it| it.nodes.iter().copied())
    }

    pub fn wanted(&self, shard: &Shard) -> Option<&Wanted<'a>> {
        let mut shards = self.shards.iter();
        shards.find(|it| it.home.is_some_and(|home| home.id == shard.id))
    }

    /// Returns the nodes that have met the cluster.
    pub fn joined_nodes(&self) -> impl Iterator<Item = &'a Node> {
        let nodes = self.cluster.nodes.values();
        nodes.filter(|it| self.joined.contains(it.id()))
    }

    /// Returns the cluster's existing shards.
    pub fn existing(&self) -> impl Iterator<Item = &'a Shard> {
        let has_joined = |it: &&Shard| it.data_members().any(|it| self.joined.contains(&*it.id));
        self.cluster.shards.iter().filter(has_joined)
    }

    /// Returns the durable shards that the shape omits.
    pub fn omitted(&self) -> impl Iterator<Item = &'a Shard> {
        let is_omitted = |it: &&Shard| it.data_members().all(|it| !self.kept.contains(&*it.id));
        self.existing()
            .filter(|it| it.is_durable)
            .filter(is_omitted)
    }

    /// Checks that every listed name belongs to a known node. Otherwise, a node that seems to be
    /// omitted may be listed under that name.
    pub fn all_known(&self) -> Result<(), String> {
        let unknown = self.shards.iter().find_map(|it| it.unknown);
        unknown.map_or(Ok(()), |name| Err(self.cluster.silence(name)))
    }

    /// Checks that all named nodes answer. Before founding, a silent one may have the cluster.
    pub fn all_answer(&self) -> Result<(), String> {
        self.all_answer_except(|_| false)
    }

    pub fn all_answer_except(&self, is_exempt: impl Fn(&Node) -> bool) -> Result<(), String> {
        let cluster = self.cluster;
        let is_settled = |node: &Node| node.answers() || is_exempt(node);
        let mut names = self.shape.members().chain(&cluster.seeds);
        let silent = names.find(|name| !cluster.find(name).is_some_and(is_settled));
        silent.map_or(Ok(()), |name| Err(cluster.silence(name)))
    }

    /// Checks that every shard with data has a primary.
    pub fn all_led(&self) -> Result<(), String> {
        let is_unled = |it: &&Shard| it.primary.is_none() && self.cluster.has_data(it);
        let unled = self.existing().find(is_unled);
        unled.map_or(Ok(()), |it| Err(self.no_primary(it)))
    }

    /// Describes a shard without a primary.
    pub fn no_primary(&self, shard: &Shard) -> String {
        let (id, advice) = (shard.name(), recovery(self.cluster, shard));
        suspected_remnant(self.cluster, shard)
            .unwrap_or_else(|| format!("shard {id} has no primary{advice}"))
    }

    /// Returns whether any node has data, or knows of an assigned slot.
    pub fn is_founded(&self) -> bool {
        let cluster = self.cluster;
        cluster.reports().any(knows_slots) || cluster.shards.iter().any(|it| cluster.has_data(it))
    }
}

/// Returns the advice to append to a message about a shard without a primary. It is empty if an
/// election may succeed, or no data is affected.
fn recovery(cluster: &Cluster, shard: &Shard) -> &'static str {
    let answers = |id: &str| cluster.report(id).is_some();
    let answering = shard.voters().filter(|it| answers(&it.id)).count();
    if !cluster.has_data(shard) {
        ""
    } else if !shard.data_members().any(|it| answers(&it.id)) {
        ". Start its nodes. If their disks are lost, see \"A shard is lost\" in docs/recovery.md"
    } else if shard.is_durable && answering * 2 <= shard.voters().count() {
        ". Start its nodes. If their disks are lost, see \"A majority is lost\" in docs/recovery.md"
    } else {
        ""
    }
}

fn knows_slots(report: &NodeReport) -> bool {
    report.known().any(|it| !it.slots.is_empty())
        || report.logs.iter().any(|log| !log.slots.is_empty())
}
