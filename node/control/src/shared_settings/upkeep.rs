//! Commits the changes that no client waits for: node keys, edits of files and early changes.

use super::Replicator;
use super::exchange::{EXCHANGE_LIMIT, Exchanges};
use super::turns::Turn;
use super::wire::Kind;
use holdfast_executor::requests::{ConcludeDraft, DraftUpkeep};
use holdfast_executor::settings::node_login;
use holdfast_ids::NodeId;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The hashes of node keys.
type Keys = Vec<(NodeId, Vec<u8>)>;

impl Replicator {
    /// Returns the reachable nodes whose keys the map lacks.
    fn keyless(&self) -> BTreeSet<NodeId> {
        let (view, map) = (self.links.settings_view(), self.map());
        let mut nodes = &self.peers(&view) & &view.reachable;
        nodes.retain(|node| map.value(node_login(*node).as_bytes()).is_none());
        nodes
    }

    async fn key_of(self: Arc<Self>, node: NodeId) -> io::Result<(NodeId, Vec<u8>)> {
        // With the map, the node saves its key.
        let mut session = self.clone().open(node).await?;
        let hash = self.ask(&mut session, Kind::Key, "").await;
        Ok((node, hash.map_err(io::Error::other)?.into()))
    }

    /// Has the members of this node's shards register its key, if that replaces a lost one. The node
    /// may have no other login for the primary.
    fn offer_new_key(self: &Arc<Self>) {
        let (view, state) = (self.links.settings_view(), &self.feed.latest().state);
        let hash = state.key_hash();
        if state
            .map
            .value(node_login(view.me).as_bytes())
            .is_none_or(|it| *it == hash)
        {
            return;
        }
        let offer = |node| {
            let (this, hash) = (self.clone(), String::from_utf8_lossy(&hash).into_owned());
            async move {
                let mut session = this.connect(node).await?;
                this.ask(&mut session, Kind::Key, &hash)
                    .await
                    .map_err(io::Error::other)
            }
        };
        Exchanges::start(EXCHANGE_LIMIT, self.members(&view).into_iter().map(offer));
    }

    pub(super) async fn collect_keys(self: &Arc<Self>) -> Keys {
        let requests = self
            .keyless()
            .into_iter()
            .map(|node| self.clone().key_of(node));
        Exchanges::start(EXCHANGE_LIMIT, requests).all().await
    }

    pub(super) async fn commit_upkeep(
        self: &Arc<Self>,
        turn: Result<Turn, String>,
        keys: Keys,
    ) -> Result<(), String> {
        let _drafting = self.drafting.lock().await;
        if turn.is_err() {
            // A draft whose client has left would delay `ACL SAVE` for the whole outage.
            let undone = self.executor.run(ConcludeDraft(false)).await;
            undone.map_err(|it| it.to_string())?;
        }
        let turn = turn?;
        let drafted = self.executor.run(DraftUpkeep(keys)).await;
        match drafted.and(self.commit_draft(turn).await) {
            Ok(true) => Ok(()),
            _ => Err("A change of users or settings was not committed in time".into()),
        }
    }

    /// Commits what is due. The primary also registers new nodes' keys.
    pub(super) async fn upkeep(self: Arc<Self>) -> Result<(), String> {
        let Some(order) = self.map().order() else {
            return Ok(());
        };
        // A client's draft needs no upkeep once it is concluded.
        drop(self.drafting.lock().await);
        let mut keys = Keys::from_iter(std::mem::take(&mut self.progress().offered_keys));
        let mut is_due = self.feed.needs_upkeep.load(Relaxed) || !keys.is_empty();
        // With keys, nodes authenticate all their links, which an open system does not need.
        let needs_keys = !self.map().is_blank() || self.links.has_password() == Some(true);
        let collects = needs_keys && self.leads(order.shard);
        if collects {
            keys.extend(self.collect_keys().await);
            let own = node_login(self.links.settings_view().me);
            is_due |= !keys.is_empty() || self.map().value(own.as_bytes()).is_none();
        }
        if is_due {
            self.offer_new_key();
            self.commit_upkeep(self.await_turn().await, keys).await?;
        }
        match collects.then(|| self.keyless().pop_first()).flatten() {
            Some(node) => Err(format!(
                "Cannot exchange users and settings with node {node}"
            )),
            None => Ok(()),
        }
    }
}
