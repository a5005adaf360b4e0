//! Merges the nodes' reports into one view. A durable or standalone server has a single shard.
//!
//! A node is the authority on itself, and a serving primary on its shard. Other nodes' reports only
//! fill in for those that are missing.

use crate::announced::Announced;
use crate::differences::unify_users;
use crate::lock::Operation;
use crate::remnants::Remnants;
use crate::report::{LogReport, Member, NodeReport, Peer, SettingsRole};
use crate::report::{join_address, listed_address, slot_set, split_address};
use crate::{Condition, Observation, Reported};
use holdfast_ids::SlotSet;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// The length of an abbreviated node or shard ID.
const SHORT_ID_LEN: usize = 8;

#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// By ID. Includes the nodes that the operator has named, even if they have not joined.
    pub nodes: BTreeMap<String, Node>,
    /// Ordered by their first slot, followed by the shards without slots. A new data node is the
    /// only member of a shard of its own.
    pub shards: Vec<Shard>,
    /// The ID of the node at each known address.
    pub addresses: BTreeMap<String, String>,
    /// Why an address did not answer.
    pub errors: BTreeMap<String, String>,
    pub announced: Announced,
    /// The addresses of nodes that were down while their shard was removed, and still have its log.
    /// Their reports are ignored, and `nodes` omits them and the former members of their shard.
    pub orphans: BTreeSet<String>,
    /// The addresses that the operator has named.
    pub seeds: Vec<String>,
    /// The estimated memory of each slot, if the driver has measured it. Otherwise empty.
    pub slot_bytes: Vec<u64>,
}

#[derive(Clone, Debug, Default)]
pub struct Node {
    /// The node's address, or its abbreviated ID if it has no address of its own.
    pub name: String,
    pub peer: Peer,
    /// `None` if the node did not answer.
    pub report: Option<NodeReport>,
}

#[derive(Clone, Debug, Default)]
pub struct Shard {
    pub id: String,
    pub is_durable: bool,
    /// The ID of the node that has answered as the serving primary.
    pub primary: Option<String>,
    pub slots: SlotSet,
    /// The most authoritative report. If there is none, the members are taken from the cluster bus.
    pub log: LogReport,
}

/// Abbreviates a node or shard ID.
pub fn short_id(id: &str) -> &str {
    id.get(..SHORT_ID_LEN).unwrap_or(id)
}

/// Returns the ID of the plain shard that has taken its slots back from the durable shard `id`.
pub(crate) fn plain_shard_id(id: &str) -> String {
    format!("p{id}")
}

/// Returns whether `error` is a rejected login. Such an error can contain a user name.
pub(crate) fn is_denial(error: &str) -> bool {
    ["NOAUTH", "WRONGPASS", "NOPERM", "ERR AUTH"]
        .iter()
        .any(|code| error.contains(code))
}

fn is_abbreviation(text: &str, id: &str) -> bool {
    text == id || text.len() >= SHORT_ID_LEN && id.starts_with(text)
}

impl Node {
    pub fn id(&self) -> &str {
        &self.peer.id
    }

    /// Returns `false` if the node's address is unknown or used by another node.
    pub fn has_address(&self) -> bool {
        split_address(&self.name).is_some()
    }

    pub fn answers(&self) -> bool {
        self.report.is_some()
    }

    /// Returns whether the node answers, with a report for which `holds` is true.
    pub fn reports(&self, holds: impl FnOnce(&NodeReport) -> bool) -> bool {
        self.report.as_ref().is_some_and(holds)
    }

    /// Returns whether the node is in its `durability-preferred-zone`.
    pub fn is_preferred(&self) -> bool {
        !self.peer.zone.is_empty() && self.reports(|it| it.preferred_zone == self.peer.zone)
    }

    pub fn has_hung_disk(&self) -> bool {
        self.reports(|it| it.condition == Condition::DiskHung)
    }
}

impl Shard {
    pub fn name(&self) -> &str {
        short_id(&self.id)
    }

    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.log.members.iter()
    }

    pub fn member(&self, id: &str) -> Option<&Member> {
        self.log.members.iter().find(|member| member.id == id)
    }

    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.log.members.iter().filter(|member| member.is_voter)
    }

    pub fn has_voter(&self, id: &str) -> bool {
        self.member(id).is_some_and(|it| it.is_voter)
    }

    pub fn data_members(&self) -> impl Iterator<Item = &Member> {
        self.log.members.iter().filter(|member| !member.is_witness)
    }
}

impl Cluster {
    pub fn new(observation: &Observation) -> Cluster {
        let all = Cluster::merge(observation, &Remnants::default());
        let remnants = Remnants::of(&all);
        match remnants.orphans.is_empty() {
            true => all,
            false => Cluster::merge(observation, &remnants),
        }
    }

    fn merge(observation: &Observation, remnants: &Remnants<'_>) -> Cluster {
        let mut cluster = Cluster {
            seeds: observation.seeds.clone(),
            ..Cluster::default()
        };
        cluster.add_nodes(observation, remnants);
        unify_users(&mut cluster.nodes);
        cluster.add_logged_shards();
        cluster.drop_superseded_nodes();
        cluster.add_gossiped_shards();
        cluster.add_gossiped_slots();
        let first_slot = |shard: &Shard| shard.slots.iter().next().unwrap_or(u16::MAX);
        cluster.shards.sort_by_cached_key(first_slot);
        cluster
    }

    fn add_nodes(&mut self, observation: &Observation, remnants: &Remnants<'_>) {
        let Remnants { orphans, hidden } = remnants;
        let mut reports = observation.reports();
        reports.retain(|(_, report)| !orphans.contains(&*report.me.id));
        self.announced = Announced::check(observation, &reports);
        for (address, probe) in &observation.probes {
            match &probe.report {
                Ok(report) if orphans.contains(&*report.me.id) => {
                    self.orphans.insert(address.clone());
                    continue;
                }
                Ok(report) => self.addresses.insert(address.clone(), report.me.id.clone()),
                Err(error) => self.errors.insert(address.clone(), error.clone()),
            };
        }
        for &(address, report) in &reports {
            let mut peer = report.me.clone();
            // A node learns its own address late, and may still report its previous one.
            let mut views = reports.iter().filter_map(|(_, other)| other.peer(&peer.id));
            match views.find(|view| view.is_connected && !view.ip.is_empty()) {
                Some(view) => peer.ip.clone_from(&view.ip),
                None if peer.ip.is_empty() => peer.ip.clone_from(&observation.probes[address].ip),
                None => {}
            }
            self.add_node(Some(address), peer, Some(report), observation.is_tls);
        }
        let peers = reports.iter().flat_map(|(_, report)| &report.peers);
        let peers = peers.filter(|it| !hidden.contains(&*it.id));
        let mut silent: Vec<_> = peers.filter(|it| self.report(&it.id).is_none()).collect();
        let silence_ms = |it: &Peer| it.silent_ms.unwrap_or(u64::MAX);
        silent.sort_by_key(|it| (!it.is_connected, it.ip.is_empty(), silence_ms(it)));
        for peer in silent {
            self.add_node(None, peer.clone(), None, observation.is_tls);
        }
        for (address, probe) in &observation.probes {
            let resolved = split_address(address).map(|(_, port)| join_address(&probe.ip, port));
            let node = resolved.and_then(|resolved| self.find(&resolved));
            if let Some(id) = node.filter(|it| !it.answers()).map(|it| it.peer.id.clone()) {
                self.addresses.entry(address.clone()).or_insert(id);
            }
        }
    }

    /// Adds a node unless it is known already. Nodes that were added earlier keep their addresses.
    fn add_node(&mut self, at: Option<&str>, peer: Peer, report: Option<&NodeReport>, tls: bool) {
        if self.nodes.contains_key(&peer.id) {
            return;
        }
        let mut name = at.map(str::to_owned);
        for address in peer.addresses(tls) {
            let owner = self.addresses.entry(address.clone());
            if *owner.or_insert_with(|| peer.id.clone()) == peer.id {
                name.get_or_insert(address);
            }
        }
        let name = name.unwrap_or_else(|| short_id(&peer.id).to_owned());
        let node = Node {
            name,
            peer,
            report: report.cloned(),
        };
        self.nodes.insert(node.peer.id.clone(), node);
    }

    /// Adds the shards of which an answering node keeps a log.
    fn add_logged_shards(&mut self) {
        let logs = self
            .reports()
            .flat_map(|it| it.logs.iter().map(move |log| (it, log)));
        let mut logs: Vec<_> = logs
            .filter(|(_, log)| !log.is_removed && !log.members.is_empty())
            .collect();
        logs.sort_by_key(|(node, log)| (log.is_serving, !node.me.is_witness, log.term));
        let best: BTreeMap<_, _> = logs.into_iter().map(|it| (&it.1.shard, it)).collect();
        let shard = |(node, log): (&NodeReport, &LogReport)| Shard {
            id: log.shard.clone(),
            is_durable: true,
            primary: log.is_serving.then(|| node.me.id.clone()),
            slots: slot_set(&log.slots),
            log: log.clone(),
        };
        let mut shards: Vec<Shard> = best.into_values().map(shard).collect();
        // A witness can keep the log of a shard whose data nodes have all left or been forgotten.
        shards.retain(|shard| {
            let mut nodes = shard.data_members().filter_map(|it| self.nodes.get(&it.id));
            let has_left = |it: &Node| it.reports(|it| it.log(&shard.id).is_none());
            shard.primary.is_some() || !nodes.all(has_left)
        });
        for shard in &shards {
            for member in &shard.log.members {
                let peer = Peer {
                    id: member.id.clone(),
                    shard: shard.id.clone(),
                    is_witness: member.is_witness,
                    is_durable: true,
                    ..Peer::default()
                };
                self.add_node(None, peer, None, false);
                // The cluster bus may not know what kind of node a silent member is.
                if let Some(node) = self.nodes.get_mut(&member.id).filter(|it| !it.answers()) {
                    node.peer.is_durable = true;
                    node.peer.is_witness |= member.is_witness;
                }
            }
        }
        self.shards = shards;
    }

    /// Drops the former nodes of a durable server whose address or host name belongs to a running
    /// node. The bus still lists them after a rebuild, but they are not members and cannot return.
    fn drop_superseded_nodes(&mut self) {
        if !self.is_server() || self.shards.iter().all(|it| it.primary.is_none()) {
            return;
        }
        let is_taken = |old: &Peer| {
            let place = (&old.hostname, old.port, old.tls_port);
            let mut running = self.reports().map(|it| &it.me);
            !old.hostname.is_empty()
                && running.any(|it| (&it.hostname, it.port, it.tls_port) == place)
        };
        let superseded: Vec<String> = self
            .nodes
            .values()
            .filter(|it| !it.answers() && self.shards_of(it.id()).next().is_none())
            .filter(|it| !it.has_address() || is_taken(&it.peer))
            .map(|it| it.peer.id.clone())
            .collect();
        self.nodes.retain(|id, _| !superseded.contains(id));
        self.addresses.retain(|_, id| !superseded.contains(id));
    }

    /// Adds plain shards, and durable shards of which no member has answered.
    fn add_gossiped_shards(&mut self) {
        let mut shards = BTreeMap::new();
        for Node { peer, report, .. } in self.nodes.values() {
            let is_member = self.shards_of(&peer.id).next().is_some();
            let has_log = peer.is_durable && report.is_some();
            // Plain nodes that have taken the slots back from a durable shard keep its ID.
            let is_plain_owner = |it: &NodeReport| {
                !it.me.is_durable && it.me.shard == peer.shard && !it.me.slots.is_empty()
            };
            let id = match self.shard(&peer.shard) {
                None => peer.shard.clone(),
                Some(_) if !peer.is_durable && self.reports().any(is_plain_owner) => {
                    plain_shard_id(&peer.shard)
                }
                Some(_) => continue,
            };
            if peer.is_witness || is_member || has_log {
                continue;
            }
            let shard = shards.entry(id.clone()).or_insert_with(|| Shard {
                id,
                ..Shard::default()
            });
            shard.is_durable |= peer.is_durable;
            if peer.is_primary && report.is_some() && shard.slots.is_empty() {
                shard.primary = Some(peer.id.clone());
                shard.slots = slot_set(&peer.slots);
            }
            shard.log.members.push(Member {
                id: peer.id.clone(),
                is_voter: peer.is_durable,
                condition: report
                    .as_ref()
                    .map_or(Condition::Down.into(), |it| it.condition.clone()),
                ..Member::default()
            });
        }
        self.shards.extend(shards.into_values());
    }

    /// Gives each shard without a primary the slots for which any node redirects clients to it.
    fn add_gossiped_slots(&mut self) {
        let served = self.served_slots();
        let mut shards = std::mem::take(&mut self.shards);
        for shard in shards.iter_mut().filter(|shard| shard.primary.is_none()) {
            for peer in self.reports().flat_map(|report| &report.peers) {
                if !peer.slots.is_empty() && shard.member(&peer.id).is_some() {
                    shard.slots.extend(&slot_set(&peer.slots));
                }
            }
            shard.slots.subtract(&served);
        }
        self.shards = shards;
    }

    /// Returns the cluster as if the nodes with a hung disk were down. They answer, but cannot
    /// complete a step. A primary is exempt until it has handed over.
    pub(crate) fn with_hung_nodes_down(&self) -> Cow<'_, Cluster> {
        let mut cluster = Cow::Borrowed(self);
        for (id, node) in self.nodes.iter().filter(|(_, it)| it.has_hung_disk()) {
            let leads = |it: &Shard| it.primary.as_ref() == Some(id);
            if self.shards.iter().any(|it| leads(it) && self.is_in_use(it)) {
                continue;
            }
            let (cluster, mut node) = (cluster.to_mut(), node.clone());
            (node.report, node.peer.is_connected) = (None, false);
            cluster.nodes.insert(id.clone(), node);
            for (address, _) in self.addresses.iter().filter(|it| it.1 == id) {
                cluster
                    .errors
                    .insert(address.clone(), Condition::DiskHung.name().into());
            }
            for shard in &mut cluster.shards {
                shard.primary.take_if(|it| it == id);
                for member in shard.log.members.iter_mut().filter(|it| it.id == *id) {
                    member.condition = Condition::Down.into();
                }
            }
        }
        cluster
    }

    /// Returns the slots of the shards that have a primary.
    pub fn served_slots(&self) -> SlotSet {
        let mut served = SlotSet::new();
        for shard in self.shards.iter().filter(|shard| shard.primary.is_some()) {
            served.extend(&shard.slots);
        }
        served
    }

    pub fn reports(&self) -> impl Iterator<Item = &NodeReport> {
        self.nodes.values().filter_map(|node| node.report.as_ref())
    }

    /// Returns the latest holder of the role that any node knows.
    pub(crate) fn settings_role(&self) -> Option<&SettingsRole> {
        let roles = self.reports().filter_map(|it| it.settings_role.as_ref());
        roles.max_by_key(|it| it.epoch)
    }

    pub(crate) fn reports_mut(&mut self) -> impl Iterator<Item = &mut NodeReport> {
        self.nodes.values_mut().flat_map(|node| &mut node.report)
    }

    /// Returns the nodes that answer.
    pub fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values().filter(|node| node.answers())
    }

    /// Returns the shards that have slots.
    pub fn owners(&self) -> impl Iterator<Item = &Shard> {
        self.shards.iter().filter(|shard| !shard.slots.is_empty())
    }

    /// Returns the [name](Node::name) of the node with this ID.
    pub fn name<'a>(&'a self, id: &'a str) -> &'a str {
        self.nodes.get(id).map_or(short_id(id), |it| &it.name)
    }

    pub fn report(&self, id: &str) -> Option<&NodeReport> {
        self.nodes.get(id)?.report.as_ref()
    }

    /// Returns whether this is a durable or standalone server, as opposed to a cluster.
    pub fn is_server(&self) -> bool {
        self.reports().all(|report| !report.is_cluster)
    }

    /// Finds a node by address or by its ID, which may be abbreviated.
    pub fn find(&self, name: &str) -> Option<&Node> {
        match self.addresses.get(name) {
            Some(id) => self.nodes.get(id),
            None => self
                .nodes
                .values()
                .find(|it| is_abbreviation(name, it.id())),
        }
    }

    /// Finds the node that an entry of `durable-nodes` refers to.
    pub(crate) fn find_listed(&self, entry: &str) -> Option<&Node> {
        let has_tls_address = |node: &&Node| {
            let address = node.peer.tls_address_for(entry);
            address.is_some_and(|it| self.addresses.get(&it) == Some(&node.peer.id))
        };
        let by_tls = || self.nodes.values().find(has_tls_address);
        self.find(listed_address(entry)).or_else(by_tls)
    }

    /// Like [`Cluster::find`], for a node that must answer.
    ///
    /// # Errors
    /// Says why it does not.
    pub fn find_running(&self, name: &str) -> Result<(&Node, &NodeReport), String> {
        let found = self
            .find(name)
            .and_then(|it| Some((it, it.report.as_ref()?)));
        found.ok_or_else(|| self.silence(name))
    }

    /// Finds a shard by its ID, which may be abbreviated.
    pub fn shard(&self, id: &str) -> Option<&Shard> {
        self.shards.iter().find(|it| is_abbreviation(id, &it.id))
    }

    /// Returns the shards of which a node is a member.
    pub fn shards_of<'a>(&'a self, id: &'a str) -> impl Iterator<Item = &'a Shard> {
        self.shards.iter().filter(move |it| it.member(id).is_some())
    }

    pub fn primary(&self, shard: &Shard) -> Option<&Node> {
        self.nodes.get(shard.primary.as_ref()?)
    }

    pub fn primary_report(&self, shard: &Shard) -> Option<&NodeReport> {
        self.report(shard.primary.as_ref()?)
    }

    /// Returns whether a node votes in any shard.
    pub fn votes(&self, id: &str) -> bool {
        self.shards.iter().any(|shard| shard.has_voter(id))
    }

    /// Returns the number of keys on the shard's primary, or else the most on any data node.
    pub fn keys(&self, shard: &Shard) -> u64 {
        let counts = |it: &&Member| shard.primary.as_ref().is_none_or(|id| *id == it.id);
        let reports = shard
            .data_members()
            .filter(counts)
            .filter_map(|it| self.report(&it.id));
        reports.map(|it| it.usage.keys).max().unwrap_or(0)
    }

    /// Returns whether the shard has slots or keys, or is receiving some.
    pub fn has_data(&self, shard: &Shard) -> bool {
        let log = &shard.log;
        !shard.slots.is_empty()
            || self.keys(shard) + log.held_keys > 0
            || !log.migrations.is_empty()
            || !log.open_slots.is_empty()
            || log.upstream.is_some()
    }

    /// Returns `false` for the shard of its own that an unused data node has.
    pub fn is_in_use(&self, shard: &Shard) -> bool {
        shard.log.members.len() > 1 || self.has_data(shard) || shard.log.is_mirrored.is_some()
    }

    /// Returns a member's condition. It is ready only if it says so itself and its shard agrees,
    /// because the shard takes seconds to notice a crash or restart.
    pub fn condition(&self, shard: &Shard, id: &str) -> Reported {
        let (Some(member), Some(report)) = (shard.member(id), self.report(id)) else {
            return Condition::Down.into();
        };
        // The overall condition of a witness includes its other shards.
        let log = report.log(&shard.id).filter(|_| member.is_witness);
        let own = log.and_then(|log| log.members.iter().find(|it| it.id == id));
        match own.map_or(&report.condition, |it| &it.condition) {
            // A node whose data differs still votes, and can take over.
            Reported::Known(Condition::Ready | Condition::DamagedValues | Condition::Diverged) => {
                member.condition.clone()
            }
            other => other.clone(),
        }
    }

    /// Returns whether a node votes in the shard and could take over now.
    pub fn is_ready_voter(&self, shard: &Shard, id: &str) -> bool {
        shard.has_voter(id) && self.condition(shard, id) == Condition::Ready
    }

    /// Returns the shard's data nodes that could take over now, which can include the primary.
    pub fn successors<'a>(&'a self, shard: &'a Shard) -> impl Iterator<Item = &'a Node> {
        let nodes = shard.data_members().map(|it| &self.nodes[&it.id]);
        nodes.filter(|it| self.is_ready_voter(shard, it.id()))
    }

    /// Returns a message that names the condition of a member that is not ready.
    pub fn not_ready(&self, shard: &Shard, id: &str) -> String {
        let (name, condition) = (self.name(id), self.condition(shard, id));
        format!("{name} is not ready ({})", condition.name())
    }

    /// Returns the IDs of the nodes that are linked to `id` on the cluster bus, in either direction
    /// and through any number of other nodes. This includes `id`.
    pub fn component<'a>(&'a self, id: &'a str) -> BTreeSet<&'a str> {
        let mut found = BTreeSet::from([id]);
        loop {
            let before = found.len();
            for report in self.reports() {
                let known = report.known().map(|it| it.id.as_str());
                if known.clone().any(|id| found.contains(id)) {
                    found.extend(known);
                }
            }
            if found.len() == before {
                return found;
            }
        }
    }

    /// Returns the addresses in a server's `durable-nodes` that belong to no known node. If there
    /// are as many nodes as entries, the observer merely knows them by other addresses.
    pub fn absent(&self) -> BTreeSet<&str> {
        let lists = self
            .reports()
            .filter(|it| !it.is_cluster)
            .map(|it| &it.durable_nodes);
        let entries = lists.filter(|it| it.len() > self.nodes.len()).flatten();
        let unknown = entries.filter(|entry| self.find_listed(entry).is_none());
        unknown.map(|entry| listed_address(entry)).collect()
    }

    /// Returns the latest operation that any node knows of.
    pub fn operation(&self) -> Option<&Operation> {
        let operations = self.reports().filter_map(|it| it.operation.as_ref());
        operations.max_by_key(|it| (it.serial, it.is_finished, it.lease_ms))
    }

    pub fn running_operation(&self) -> Option<&Operation> {
        self.operation().filter(|it| it.is_running())
    }

    /// Returns whether the node called `name` runs, but has rejected the login.
    pub fn is_denied(&self, name: &str) -> bool {
        self.errors.get(name).is_some_and(|error| is_denial(error))
    }

    /// Returns a message that says why the node called `name` has no report.
    pub fn silence(&self, name: &str) -> String {
        if self.orphans.contains(name) {
            return format!(
                "{name} has the log of a shard that is not in this cluster. If that shard was \
                 removed while the node was down, stop the node and move its directory away"
            );
        }
        match self.errors.get(name) {
            Some(error) if is_denial(error) => format!("{name} rejects the login: {error}"),
            Some(error) if error == Condition::DiskHung.name() => format!("{name} has a hung disk"),
            Some(error) => format!("{name} does not answer: {error}"),
            None => format!("{name} does not answer"),
        }
    }
}
