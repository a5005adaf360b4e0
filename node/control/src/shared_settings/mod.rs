//! Saves the replicated users and directives, and exchanges them with the other nodes. The executor
//! owns and applies them. See `docs/internals/settings.md`.
//!
//! - `changes`: takes a client's command through the log to all reachable nodes.
//! - `turns`: finds the primary that orders changes.
//! - `upkeep`: commits the changes that no client waits for.
//! - `primary`: commits changes in this node's shard.
//! - `takeover`: makes this node's shard the one that orders changes.
//! - `merged`: replaces `changes` until the map is converted.
//! - `repair`: updates nodes that have missed a change.
//! - `exchange`, `wire`: both sides of a connection between two nodes.
//! - `file`: this node's saved copy.

mod changes;
mod exchange;
mod file;
mod merged;
mod primary;
mod repair;
mod takeover;
#[cfg(all(test, not(madsim)))]
mod tests;
mod turns;
mod upkeep;
mod wire;

use crate::bus::node_links::{NodeLinks, SharedSettings, View};
use crate::error::ControlError;
use crate::settings::Env;
use file::SettingsFile;
use holdfast_executor::mailbox::ExecutorHandle;
use holdfast_executor::requests::{RefreshConfig, RestoreSettings, SetSettingsStanding};
use holdfast_executor::settings::{Arrival, Digest, Feed, Map, Standing};
use holdfast_ids::{NodeId, ShardId};
use holdfast_raft_log::{Group, RaftServer, spawn};
use holdfast_shard::finalized::Finalized;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::timeout;

/// How long a change waits for the node's configuration files, which may be on a stalled volume.
const FILES_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Default)]
struct Progress {
    /// Whether this node's logs are open, so that their members are known.
    is_started: bool,
    has_caught_up: bool,
    /// Whether this node is sending a change to all others, which a repair would duplicate.
    is_spreading: bool,
    /// The digest of each node's map at the last exchange with it.
    digests: BTreeMap<NodeId, Digest>,
    /// The editions whose digests other nodes have received.
    editions: wire::Editions,
    /// The hashes of the new keys that other nodes have asked this one to register.
    offered_keys: BTreeMap<NodeId, Vec<u8>>,
}

pub(crate) struct Replicator {
    feed: Arc<Feed>,
    executor: ExecutorHandle,
    server: RaftServer,
    links: NodeLinks,
    /// The length of `durable-nodes` at startup, or 0 in a cluster.
    server_nodes: usize,
    file: tokio::sync::Mutex<SettingsFile>,
    /// What the executor was last told.
    standing: tokio::sync::Mutex<Standing>,
    progress: Mutex<Progress>,
    finalized: Finalized,
    /// On a primary, held for the node that may change the settings next. It prevents only conflicts.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// Held from the execution of this node's changes until their draft is concluded.
    drafting: tokio::sync::Mutex<()>,
    /// Signals that the map or the nodes may have changed.
    polled: tokio::sync::watch::Sender<()>,
}

impl Replicator {
    /// Queues the saved settings for the executor, which applies them before it accepts clients.
    pub async fn restore(
        env: &Env,
        server: &RaftServer,
        links: &NodeLinks,
    ) -> Result<Arc<Replicator>, ControlError> {
        let Env {
            config,
            disk,
            executor,
            ..
        } = env;
        let (file, state) =
            SettingsFile::open(disk.clone(), config.raft_dir().join("settings")).await?;
        let feed = Arc::new(Feed::default());
        executor
            .begin_now(RestoreSettings(feed.clone(), state))
            .await
            .map(drop)?;
        let replicator = Arc::new(Replicator {
            feed,
            executor: executor.clone(),
            server: server.clone(),
            links: links.clone(),
            server_nodes: config.server_nodes().len(),
            file: tokio::sync::Mutex::new(file),
            standing: Default::default(),
            progress: Mutex::default(),
            finalized: env.finalized.clone(),
            turn: Arc::default(),
            drafting: Default::default(),
            polled: Default::default(),
        });
        links.set_replicator(Arc::<Replicator>::downgrade(&replicator));
        spawn(replicator.clone().serve_changes());
        Ok(replicator)
    }

    /// Starts exchanging settings, and waits for the changes that this node has missed. Call it
    /// once the node's logs are open.
    pub async fn start(self: Arc<Self>) {
        // The executor has restored the saved settings by the time that it responds.
        self.update_standing().await;
        self.progress().is_started = true;
        spawn(self.clone().accept(self.server.settings()));
        self.clone().catch_up().await;
        self.progress().has_caught_up = true;
        self.update_standing().await;
        spawn(self.clone().keep_doing(Self::review_role));
        spawn(self.clone().keep_doing(Self::upkeep));
        spawn(self.repair());
    }

    fn map(&self) -> Map {
        self.feed.latest().state.map.clone()
    }

    /// Returns the shard that should order the changes.
    fn first_shard(&self) -> Option<ShardId> {
        match self.is_cluster() {
            true => self.links.settings_view().first_shard,
            false => self.groups().first().map(Group::shard),
        }
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_cluster(&self) -> bool {
        self.server_nodes == 0
    }

    /// Returns the logs that this node still belongs to.
    fn groups(&self) -> Vec<Group> {
        let mut groups = self.server.groups();
        groups.retain(|group| !group.is_stopping() && !group.removed().get());
        groups
    }

    /// Returns the other members of this node's logs.
    fn members(&self, view: &View) -> BTreeSet<NodeId> {
        let groups = self.groups();
        let names = groups.iter().flat_map(Group::member_names);
        names.filter(|node| *node != view.me).collect()
    }

    /// Returns the nodes to send settings to. The bus of a durable server can also list nodes that
    /// it has not admitted.
    fn peers(&self, view: &View) -> BTreeSet<NodeId> {
        let mut peers = self.members(view);
        if self.is_cluster() {
            peers.extend(&view.reachable);
        }
        peers
    }

    /// Updates the executor's view of this node's place in the system. Returns whether the node has
    /// joined one.
    async fn update_standing(&self) -> bool {
        let mut told = self.standing.lock().await;
        let view = self.links.settings_view();
        let mut others = self.members(&view);
        let has_members = !others.is_empty();
        others.extend(&view.others);
        self.progress()
            .digests
            .retain(|node, _| others.contains(node));
        let has_met = told.is_attached
            || !self.progress().digests.is_empty()
            || !self.feed.latest().state.map.is_empty();
        let is_attached = has_members
            || match self.is_cluster() {
                true => view.has_slots || has_met && !others.is_empty(),
                false => self.server_nodes == 1,
            };
        let standing = Standing {
            me: view.me,
            is_attached,
            // Any node of a durable server publishes its early changes, as in a merged map.
            arrival: match self.is_cluster() {
                true => view.arrival,
                false => Arrival::Founder,
            },
            first_shard: self.first_shard(),
            has_caught_up: self.progress().has_caught_up,
            others,
        };
        // A node that leaves its cluster takes the current passwords from its files.
        if told.is_attached
            && !is_attached
            && let Ok(Some(read)) = self.executor.run_now(RefreshConfig()).await
        {
            let _ = timeout(FILES_TIMEOUT, read).await;
        }
        if *told != standing {
            // Fails only if the process is shutting down.
            let _ = self
                .executor
                .run_now(SetSettingsStanding(standing.clone()))
                .await;
            if told.is_attached && !is_attached {
                // Differences from these would lack the ages that the node has just discarded.
                self.progress().editions = Default::default();
            }
            *told = standing;
        }
        is_attached
    }

    /// Returns whether the current settings are on disk, after saving them if necessary.
    async fn save(self: &Arc<Self>) -> bool {
        // A separate task keeps the writes in order even if the caller times out.
        let this = self.clone();
        let saving = spawn(async move {
            let mut file = this.file.lock().await;
            this.await_files().await;
            file.save(this.feed.latest()).await
        });
        saving.await.unwrap_or(false)
    }

    /// Waits briefly for the record of the edits that a change has superseded, so that both are
    /// saved together.
    async fn await_files(&self) {
        let mut is_reading = self.feed.is_reading_files.subscribe();
        if timeout(FILES_TIMEOUT, is_reading.wait_for(|it| !it))
            .await
            .is_err()
        {
            self.feed.is_reading_files.send_replace(false);
        }
    }
}

impl SharedSettings for Replicator {
    fn feed(&self) -> &Feed {
        &self.feed
    }

    fn prepare_join(
        self: Arc<Self>,
        shard: ShardId,
        via: &[NodeId],
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(self.fetch(shard, via.to_vec()))
    }
}
