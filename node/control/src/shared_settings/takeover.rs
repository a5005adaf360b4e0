//! Makes the shard that owns slot 0 the one that orders changes. One procedure converts a merged
//! map, moves the role, and replaces a lost or rebuilt shard.
//!
//! 1. The primary surveys all nodes, and stops if the next step would fail or it no longer leads.
//! 2. It has the primary of every other shard commit a fence, and then fetches each node's map.
//! 3. It commits the latest map with the next epoch, unless its own log was fenced meanwhile.
//!
//! A fenced log takes no more changes, so step 2 finds all committed ones. Of two shards that take
//! over at once, each fences the other before its step 3, so at most one stays active. After a crash,
//! the next primary starts again.
//!
//! A merged map is closed before step 2, which then also needs a majority of each shard. A merged
//! change is acknowledged by such a majority, with open maps, so one of its nodes supplies it.
//!
//! The bus may not know the shard of a node that is down. Each primary therefore lists the nodes that
//! its answer *covers*: those of its shard, witnesses and plain nodes.
//!
//! A primary also lists the data nodes that it knows, because the new owner may not know them all.
//! Gossip spreads only the reachable ones, so a silent node is listed with its shard. Other members
//! list those of the ordering shard, which may have been silent since before any primary joined.
//!
//! ```text
//! description  SHARD ; VOTER... ; NODE[=SHARD]... ; COVERED...  from a primary
//!              ; ; NODE[=SHARD]... ;                            from another member
//!              none                                             from a node without a shard
//! ```

use super::Replicator;
use super::exchange::{EXCHANGE_LIMIT, Exchanges, Session};
use super::wire::Kind;
use crate::bus::node_links::View;
use holdfast_executor::requests::CloseMergedSettings;
use holdfast_executor::settings::{LogView, Proposal};
use holdfast_ids::{NodeId, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

const NO_SHARD: &str = "none";

fn list(nodes: impl Iterator<Item = NodeId>) -> String {
    Vec::from_iter(nodes.map(|it| it.to_string())).join(" ")
}

fn nodes_in(list: &str) -> BTreeSet<NodeId> {
    list.split(' ')
        .filter_map(|it| NodeId::parse(it.as_bytes()))
        .collect()
}

fn silence(node: &NodeId, shard: &ShardId) -> String {
    format!(
        "shard {shard} of node {node} does not respond. Start its nodes, or CLUSTER FORGET them"
    )
}

/// What this node knows about the shards of the other nodes.
struct Placement {
    view: Arc<View>,
    /// The shard that has last ordered changes.
    ordering: Option<ShardId>,
}

impl Placement {
    /// Returns whether `shard` must answer for its nodes, even if another shard still lists them.
    fn is_required(&self, shard: &ShardId) -> bool {
        self.view.owners.contains(shard) && !self.is_plain(shard) || self.ordering == Some(*shard)
    }

    /// Returns whether `shard` has no log with changes. The mode of its silent nodes may be unknown.
    fn is_plain(&self, shard: &ShardId) -> bool {
        self.view.plain_owners.contains(shard) && self.ordering != Some(*shard)
    }

    /// Returns the nodes that are not data nodes of any shard but `own`, whose log has `members`.
    fn covered(&self, own: ShardId, members: &[NodeId]) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::from_iter(self.view.others.iter().chain(members).copied());
        nodes.retain(|node| {
            let shard = self.view.shards.get(node);
            shard.is_none_or(|it| *it == own || members.contains(node) && !self.is_required(it))
        });
        nodes
    }

    /// Lists the data nodes of all shards, or only those of the ordering shard.
    fn list_data_nodes(&self, all: bool) -> String {
        let entry = |(node, shard): (&NodeId, &ShardId)| match self.view.reachable.contains(node) {
            true => node.to_string(),
            false => format!("{node}={shard}"),
        };
        let nodes = self.view.shards.iter();
        let nodes = nodes.filter(|it| all || self.ordering == Some(*it.1));
        Vec::from_iter(nodes.map(entry)).join(" ")
    }

    /// Returns the silent nodes in another node's `list` that this node does not know.
    ///
    /// # Errors
    /// Returns a reachable node that this node has yet to learn of.
    fn unknown_in(&self, list: &str) -> Result<Vec<(NodeId, ShardId)>, NodeId> {
        let entries = list.split(' ').filter_map(|entry| {
            let (node, shard) = entry.split_once('=').unwrap_or((entry, ""));
            let node = NodeId::parse(node.as_bytes())?;
            let is_known = node == self.view.me || self.view.others.contains(&node);
            let shard = ShardId::parse(shard.as_bytes());
            (!is_known).then(|| shard.map(|it| (node, it)).ok_or(node))
        });
        entries.collect()
    }

    /// Returns whether `node`, last seen in `shard`, may be a data node of a shard that has not
    /// `answered`.
    fn is_missing(
        &self,
        (node, shard): &(NodeId, ShardId),
        answered: &BTreeSet<ShardId>,
        covered: &BTreeSet<NodeId>,
    ) -> bool {
        // A reachable node announces its shard itself.
        let is_covered = covered.contains(node) && !self.view.reachable.contains(node);
        let is_settled = answered.contains(shard) || self.is_plain(shard);
        !is_settled && (self.is_required(shard) || !is_covered)
    }
}

impl Replicator {
    fn placement(&self) -> Placement {
        Placement {
            view: self.links.settings_view(),
            ordering: self.map().order().map(|it| it.shard),
        }
    }

    pub(super) fn describe_shard(&self, log: Option<LogView>) -> String {
        let (groups, placement) = (self.groups(), self.placement());
        let known = |all| match self.is_cluster() {
            true => placement.list_data_nodes(all),
            false => String::new(),
        };
        match groups
            .iter()
            .find(|it| log.is_some_and(|log| log.shard == it.shard()))
        {
            None if groups.is_empty() => NO_SHARD.into(),
            None => format!(";;{};", known(false)),
            Some(group) => {
                let voters = group.status().members.into_iter().filter(|it| it.voter);
                let known = known(true);
                let covered = placement.covered(group.shard(), &group.member_names());
                format!(
                    "{};{};{known};{}",
                    group.shard(),
                    list(voters.map(|it| it.member.name)),
                    list(covered.into_iter())
                )
            }
        }
    }

    /// Returns the other data nodes of a cluster.
    fn data_nodes(&self) -> BTreeMap<NodeId, ShardId> {
        match self.is_cluster() {
            true => self.links.settings_view().shards.clone(),
            false => BTreeMap::new(),
        }
    }

    async fn survey(self: Arc<Self>, node: NodeId) -> io::Result<(Session, String)> {
        let mut session = self.clone().open(node).await?;
        let text = self.ask(&mut session, Kind::Survey, "").await;
        Ok((session, text.map_err(io::Error::other)?))
    }

    async fn fence(
        self: Arc<Self>,
        mut session: Session,
        own: ShardId,
    ) -> io::Result<(Session, String)> {
        // With a closed map, the node reads its log even after the fence.
        session = self.clone().push(session).await?;
        let text = self
            .ask(&mut session, Kind::Fence, &own.to_string())
            .await
            .map_err(io::Error::other)?;
        Ok((self.sync(session).await?, text))
    }

    /// Checks that no shard outside `answers` can have a change.
    fn check_answers(&self, log: LogView, answers: &[(Session, String)]) -> Result<(), String> {
        let (placement, own) = (self.placement(), self.describe_shard(Some(log)));
        let view = &placement.view;
        let answers = answers.iter().filter(|it| !it.0.abstains());
        let mut texts = BTreeMap::from_iter(answers.clone().map(|it| (it.0.node, it.1.as_str())));
        texts.insert(view.me, &own);
        let saved = answers.filter(|it| it.0.confirms()).map(|it| it.0.node);
        let saved = BTreeSet::from_iter(saved.chain([view.me]));
        let (mut shards, mut covered) = (BTreeSet::new(), BTreeSet::new());
        // Each data node and its shard, with a node that knows it.
        let mut nodes = BTreeMap::from_iter(self.data_nodes().into_iter().map(|it| (it, view.me)));
        for (sender, text) in &texts {
            let [shard, voters, known, covers] = Vec::from_iter(text.split(';'))[..] else {
                continue;
            };
            let voters = nodes_in(voters);
            let lacks_majority = !shard.is_empty() && (&voters & &saved).len() * 2 <= voters.len();
            if lacks_majority && !self.map().is_ordered() {
                return Err(format!("a majority of shard {shard} has not saved them"));
            }
            let unknown = placement.unknown_in(known).map_err(|node| {
                format!("its primary does not know node {node}, as node {sender} does")
            })?;
            nodes.extend(unknown.into_iter().map(|it| (it, *sender)));
            shards.extend(ShardId::parse(shard.as_bytes()));
            covered.extend(nodes_in(covers));
        }
        let missing = nodes.iter().find(|(it, _)| {
            placement.is_missing(it, &shards, &covered) && texts.get(&it.0) != Some(&NO_SHARD)
        });
        missing.map_or(Ok(()), |((node, shard), at)| {
            Err(format!("{} at node {at}", silence(node, shard)))
        })
    }

    async fn try_take_over(self: &Arc<Self>, log: LogView) -> Result<LogView, String> {
        let view = self.links.settings_view();
        // A new order would replace the users of the cluster whose lost slots this shard is taking.
        if self.is_cluster() && view.may_join && !self.map().is_closed() {
            return Err("the cluster is still being formed. Assign all slots".into());
        }
        let reachable = view
            .reachable
            .iter()
            .filter_map(|node| view.shards.get(node));
        let reachable = BTreeSet::from_iter(reachable.chain([&log.shard]));
        let placement = self.placement();
        if let Some((node, shard)) = self
            .data_nodes()
            .iter()
            .find(|it| placement.is_required(it.1) && !reachable.contains(it.1))
        {
            return Err(silence(node, shard));
        }
        let surveys = self
            .peers(&view)
            .into_iter()
            .map(|node| self.clone().survey(node));
        let answers = Exchanges::start(2 * EXCHANGE_LIMIT, surveys).all().await;
        self.check_answers(log, &answers)?;
        // A deposed primary's log also lacks the latest map, but it must not fence its successor.
        let confirmed = self.commit(Proposal::Barrier).await;
        let confirmed = confirmed.ok_or("its primary has no quorum")?;
        if confirmed.order.is_some() {
            return Ok(confirmed);
        }

        self.executor
            .run(CloseMergedSettings())
            .await
            .map_err(|it| it.to_string())?;
        let fences = answers
            .into_iter()
            .map(|it| self.clone().fence(it.0, log.shard));
        let fencing = Exchanges::start(3 * self.time_limit(), fences);
        if !self.map().is_ordered() && !self.save().await {
            return Err("its primary cannot save them".into());
        }
        let answers = fencing.all().await;
        self.check_answers(log, &answers)?;

        let log = self
            .commit(Proposal::TakeOver {
                sequence: log.sequence,
            })
            .await;
        let log = log.ok_or("its log has not committed them")?;
        tracing::info!(
            "Shard {} now orders the changes of users and settings",
            log.shard
        );
        let pushes = answers.into_iter().map(|it| self.clone().push(it.0));
        // The other nodes should know that they need this shard before it takes a change.
        Exchanges::start(EXCHANGE_LIMIT / 2, pushes).all().await;
        Ok(log)
    }

    /// Takes over if that is due, and returns the new state of the log. The caller has the turn.
    pub(super) async fn take_over(self: &Arc<Self>, log: LogView) -> Result<LogView, String> {
        // A shard that has returned its slots to Valkey keeps the role.
        let is_due =
            self.first_shard() == Some(log.shard) || self.links.settings_view().is_first_plain;
        if log.order.is_some() || !log.is_eligible || !is_due {
            return Ok(log);
        }
        let failed = |why| {
            format!(
                "Shard {} cannot take over users and settings: {why}",
                log.shard
            )
        };
        let result = self.try_take_over(log).await.map_err(failed);
        self.feed.set_obstacle(result.clone().err());
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId([1; 20]);
    const ANSWERING: ShardId = ShardId([2; 20]);
    const OWNER: ShardId = ShardId([3; 20]);
    const ORDERING: ShardId = ShardId([4; 20]);
    /// A placeholder, or a shard without slots.
    const OTHER: ShardId = ShardId([5; 20]);

    fn placement(shard: Option<ShardId>) -> Placement {
        let view = View {
            others: [NODE].into(),
            shards: BTreeMap::from_iter(shard.map(|it| (NODE, it))),
            owners: [OWNER].into(),
            ..View::default()
        };
        Placement {
            view: Arc::new(view),
            ordering: Some(ORDERING),
        }
    }

    /// `here` and `there` are the node's shard as this node and the answering primary know it.
    fn is_missing(here: ShardId, there: Option<ShardId>, members: &[NodeId]) -> bool {
        let covered = placement(there).covered(ANSWERING, members);
        placement(Some(here)).is_missing(&(NODE, here), &[ANSWERING].into(), &covered)
    }

    #[test]
    fn a_primary_answers_for_a_silent_node_whose_shard_is_unknown() {
        assert!(!is_missing(OTHER, Some(ANSWERING), &[NODE]), "a replica");
        assert!(!is_missing(OTHER, Some(OTHER), &[NODE]), "a new member");
        assert!(!is_missing(OTHER, Some(ANSWERING), &[]), "a former member");
        assert!(!is_missing(OTHER, None, &[]), "a witness or a plain node");
    }

    #[test]
    fn a_node_that_may_have_another_shard_is_awaited() {
        assert!(is_missing(OTHER, Some(OTHER), &[]));
        for shard in [OWNER, ORDERING] {
            assert!(is_missing(shard, Some(ANSWERING), &[NODE]));
            assert!(is_missing(OTHER, Some(shard), &[NODE]));
        }
        let mut here = placement(Some(OTHER));
        Arc::make_mut(&mut here.view).reachable.insert(NODE);
        assert!(here.is_missing(&(NODE, OTHER), &[ANSWERING].into(), &[NODE].into()));
    }

    #[test]
    fn a_silent_node_of_a_plain_shard_is_awaited_only_if_that_shard_has_the_role() {
        for (shard, expected) in [(OWNER, false), (ORDERING, true)] {
            let mut here = placement(Some(shard));
            Arc::make_mut(&mut here.view).plain_owners.insert(shard);
            assert_eq!(here.is_required(&shard), expected);
            let is_missing = here.is_missing(&(NODE, shard), &[ANSWERING].into(), &[].into());
            assert_eq!(is_missing, expected);
        }
    }

    #[test]
    fn a_replica_lists_only_the_ordering_shard() {
        assert_eq!(placement(Some(OWNER)).list_data_nodes(false), "");
        let listed = placement(Some(ORDERING)).list_data_nodes(false);
        assert_eq!(listed, format!("{NODE}={ORDERING}"));
    }

    #[test]
    fn only_a_reachable_node_must_be_known() {
        let mut here = placement(None);
        let mut there = placement(Some(ANSWERING));
        assert_eq!(here.unknown_in(&there.list_data_nodes(true)), Ok(vec![]));

        Arc::make_mut(&mut here.view).others.clear();
        let silent = vec![(NODE, ANSWERING)];
        assert_eq!(here.unknown_in(&there.list_data_nodes(true)), Ok(silent));

        Arc::make_mut(&mut there.view).reachable.insert(NODE);
        assert_eq!(here.unknown_in(&there.list_data_nodes(true)), Err(NODE));
    }
}
