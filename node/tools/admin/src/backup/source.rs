//! Finds the shards of the server or cluster that is backed up.

use super::Error;
use crate::common::command_line::parse_place;
use crate::common::log_client::LogClient;
use crate::common::observer::{Observer, explain_silence};
use holdfast_archive::{Catalog, ChainState, Kind, Writer};
use holdfast_client::Target;
use holdfast_feed::LogInfo;
use holdfast_ids::{SLOTS, ShardId, SlotSet};
use holdfast_planner::cluster::{Cluster, Node, Shard};
use std::collections::{BTreeMap, BTreeSet};

pub struct Source {
    observer: Observer,
    seeds: Vec<String>,
    /// The nodes and slot owners of the last complete observation. The seeds can be removed from
    /// the cluster, and a node's address can pass to a node of another cluster.
    addresses: Vec<String>,
    owners: BTreeSet<String>,
}

/// One observation, in which at least one shard serves slots.
pub struct Topology {
    pub is_cluster: bool,
    pub shards: Vec<SourceShard>,
    /// Names a node that rejects the login.
    rejection: Option<String>,
}

pub struct SourceShard {
    pub id: ShardId,
    pub is_durable: bool,
    /// The slots that its primary serves.
    pub slots: SlotSet,
    pub has_primary: bool,
    /// False for a lone empty node, which may be about to join another shard.
    pub is_in_use: bool,
    pub is_tiered: bool,
    /// Includes cold values.
    pub memory_bytes: u64,
    /// The addresses of the data nodes that have answered, if only to reject the login. The primary
    /// comes first.
    pub nodes: Vec<Target>,
    /// The primary's directives and the digests of its users, if it reports them.
    pub settings: BTreeMap<String, String>,
}

impl Source {
    pub fn new(observer: Observer, seeds: Vec<String>) -> Source {
        Source {
            observer,
            seeds,
            addresses: Vec::new(),
            owners: BTreeSet::new(),
        }
    }

    /// # Errors
    /// [`Error::Node`] if no node answers, [`Error::NotReady`] if no shard serves slots, and
    /// [`Error::Failed`] if retrying is unlikely to help.
    pub fn observe(&mut self) -> Result<Topology, Error> {
        let others = self.addresses.iter().filter(|it| !self.seeds.contains(it));
        let seeds: Vec<_> = self.seeds.iter().chain(others).cloned().collect();
        let cluster = self.observer.observe(&seeds);
        let owners = cluster
            .shards
            .iter()
            .filter(|it| !served(&cluster, it).is_empty());
        let anchor = owners.clone().find(|it| self.owners.contains(&it.id));
        let anchor = anchor.or_else(|| owners.clone().next());
        let Some(primary) = anchor.and_then(|it| cluster.primary(it)) else {
            return Err(self.explain(&cluster));
        };
        let nodes = cluster.component(primary.id());
        let is_linked = |it: &&Shard| it.data_members().any(|it| nodes.contains(&*it.id));
        if self.owners.is_empty() && !owners.clone().all(|it| is_linked(&it)) {
            return Err(Error::NotReady(
                "the nodes do not form one server or cluster".into(),
            ));
        }
        let shards = cluster.shards.iter().filter(is_linked);
        let topology = Topology {
            is_cluster: primary.report.as_ref().is_some_and(|it| it.is_cluster),
            shards: shards
                .filter_map(|it| self.describe(&cluster, it))
                .collect(),
            rejection: rejection(&cluster),
        };
        if topology.check_complete().is_ok() {
            let nodes = nodes.iter().filter_map(|id| cluster.nodes.get(*id));
            self.addresses = nodes
                .filter(|it| it.has_address())
                .map(|it| it.name.clone())
                .collect();
            self.owners = owners.filter(is_linked).map(|it| it.id.clone()).collect();
        }
        Ok(topology)
    }

    fn explain(&self, cluster: &Cluster) -> Error {
        let (seed, rejection) = (&self.seeds[0], rejection(cluster));
        match cluster.reports().next() {
            None if cluster.is_denied(seed) => Error::Failed(explain_silence(cluster, seed)),
            None => holdfast_client::ClientError::Io(cluster.silence(seed)).into(),
            Some(_) if rejection.is_some() => Error::NotReady(rejection.unwrap_or_default()),
            Some(node) if node.is_cluster => Error::NotReady(format!(
                "no shard serves any slots. If {seed} has left the cluster, name another member"
            )),
            Some(node) if node.me.is_durable => Error::NotReady("the server has no primary".into()),
            Some(_) => Error::Failed(format!("{seed} is a replica: back up its primary")),
        }
    }

    fn describe(&self, cluster: &Cluster, shard: &Shard) -> Option<SourceShard> {
        let login = self.observer.login();
        let primary = cluster.primary(shard);
        let members = shard
            .data_members()
            .filter_map(|it| cluster.nodes.get(&it.id));
        let mut addresses = Vec::new();
        let is_up = |it: &&Node| it.answers() || cluster.is_denied(&it.name);
        for Node { name, peer, .. } in primary.into_iter().chain(members).filter(is_up) {
            // `name` may be a load balancer, which leads to another node next time.
            for address in [name.clone()]
                .into_iter()
                .chain(peer.addresses(login.tls.is_some()))
            {
                if !addresses.contains(&address) {
                    addresses.push(address);
                }
            }
        }
        let places = addresses.iter().filter_map(|it| parse_place(it).ok());
        let slots = served(cluster, shard);
        // The observer invents an ID for some plain shards. That of a plain server is its
        // replication ID, which the backup's own `SYNC` can change.
        let is_stable = shard.is_durable || !cluster.is_server();
        let id = shard.id.parse().ok().filter(|_| is_stable);
        Some(SourceShard {
            id: id.or_else(|| primary?.id().parse().ok())?,
            is_durable: shard.is_durable,
            has_primary: primary.is_some(),
            is_tiered: primary
                .and_then(|it| it.report.as_ref())
                .is_some_and(|it| it.usage.cold_bytes > 0),
            is_in_use: !slots.is_empty() || cluster.has_data(shard) || shard.log.members.len() > 1,
            memory_bytes: primary
                .and_then(|it| it.report.as_ref())
                .map_or(0, |it| it.usage.memory_bytes + it.usage.cold_bytes),
            nodes: places.map(|place| login.at(place.into())).collect(),
            slots,
            settings: primary
                .and_then(|it| Some(it.report.as_ref()?.settings.clone()))
                .unwrap_or_default(),
        })
    }
}

fn rejection(cluster: &Cluster) -> Option<String> {
    let name = cluster.errors.keys().find(|it| cluster.is_denied(it))?;
    Some(cluster.silence(name))
}

fn served(cluster: &Cluster, shard: &Shard) -> SlotSet {
    match cluster.primary(shard).and_then(|it| it.report.as_ref()) {
        Some(primary) if primary.is_cluster => shard.slots.clone(),
        Some(_) => SlotSet::full(),
        None => SlotSet::new(),
    }
}

impl Topology {
    /// Returns the shards that serve slots.
    pub fn owners(&self) -> impl Iterator<Item = &SourceShard> {
        self.shards.iter().filter(|it| !it.slots.is_empty())
    }

    /// Returns the shards whose logs can be read.
    pub fn logs(&self) -> impl Iterator<Item = &SourceShard> {
        (self.shards.iter()).filter(|it| it.is_durable && it.has_primary)
    }

    pub fn is_durable(&self) -> bool {
        self.owners().all(|it| it.is_durable)
    }

    /// Open connections outlast a change of the password, so only a new node may show it.
    pub fn check_logins(&self) -> Result<(), Error> {
        self.rejection.as_ref().map_or(Ok(()), |text| {
            let text = text.trim_end_matches('.');
            Err(Error::NotReady(format!(
                "{text}. Give the backup the current password"
            )))
        })
    }

    pub fn check_complete(&self) -> Result<(), Error> {
        let mut missing = SlotSet::full();
        self.owners().for_each(|it| missing.subtract(&it.slots));
        let Some(slot) = missing.iter().next() else {
            return Ok(());
        };
        self.check_logins()?;
        Err(Error::NotReady(format!(
            "{} of {SLOTS} slots are moving or have no reachable primary, such as slot {slot}",
            missing.len()
        )))
    }

    /// Refuses the archive of another cluster, and claims one that has no backup yet.
    pub fn claim(&self, writer: &Writer) -> Result<(), Error> {
        if let Some(reason) = writer.view(|catalog| self.mismatch(catalog)) {
            self.check_complete()?;
            return Err(Error::Failed(format!(
                "the archive belongs to another server or cluster: {reason}. Use another \
                 destination"
            )));
        }
        // An observation can be older than what a shard's connection has reported.
        if self.is_cluster || writer.view(|it| it.chains.is_empty()) {
            writer.set_cluster(self.is_cluster);
        }
        Ok(())
    }

    /// A plain server has no lasting identity, so only backups of durable shards are compared.
    /// A durable server keeps its shard when it becomes a cluster.
    fn mismatch(&self, catalog: &Catalog) -> Option<&'static str> {
        let is_known = |id| catalog.chains.iter().any(|it| it.shard == id);
        let has_identity = catalog.backups.iter().any(|it| it.kind != Kind::Plain);
        if has_identity {
            let is_foreign = !self.shards.iter().any(|it| is_known(it.id));
            return is_foreign.then_some("the two have no shard in common");
        }
        let is_foreign = !catalog.backups.is_empty() && catalog.is_cluster != self.is_cluster;
        is_foreign.then_some("only one of the two has cluster mode enabled")
    }
}

/// Returns the shards and IDs of the chains that `--follow` extends.
pub fn followed_chains(catalog: &Catalog) -> Vec<(ShardId, u64)> {
    let chains = catalog
        .chains
        .iter()
        .filter(|it| it.state == ChainState::Following);
    chains.map(|it| (it.shard, it.id)).collect()
}

/// Connects to the node that confirms that it is the shard's primary.
pub fn connect(shard: ShardId, nodes: &[Target]) -> Result<(LogClient, LogInfo), Error> {
    let mut first_error = None;
    for node in nodes {
        match LogClient::connect(node).and_then(|mut client| Ok((client.info()?, client))) {
            Ok((info, client)) if info.is_primary && info.last.shard == shard => {
                return Ok((client, info));
            }
            Ok(_) => {}
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.map_or_else(
        || Error::NotReady("no primary is reachable".into()),
        Error::Node,
    ))
}
