//! Authenticates the connections between durable nodes on the cluster port. See
//! `docs/internals/bus.md`.
//!
//! - `proxies`: the tunnels through which proxies log in.
//! - `state`: the tickets, and whether the bus is closed.
//! - `tunnel`: connections to another node's client interface.
//!
//! The handshake is in [`holdfast_raft_log::node_channel`].

#[cfg(not(madsim))]
mod proxies;
mod state;
mod tunnel;

pub(super) use state::{Facts, Reason, Stance};

use crate::bus::NodeLinks;
use holdfast_cluster_bus::Bus;
use holdfast_executor::mailbox::ExecutorHandle;
use holdfast_ids::NodeId;
use holdfast_raft_log::disk::Disk;
use holdfast_raft_log::node_channel::{
    self, Claim, Key, Keyring, NodeChannel, NodeFailure, Proof, Service,
};
use holdfast_raft_log::{RaftServer, Transport, checksummed, spawn};
use holdfast_shard::finalized::Finalized;
use state::State;
use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tracing::{info, warn};

const FILE: &str = "bus";
const FILE_MAX: u64 = 4 << 20;
/// Minimum interval between two writes of the file, and the delay after a failed one.
const SAVE_PAUSE: Duration = Duration::from_millis(100);
const SAVE_RETRY: Duration = Duration::from_secs(5);
/// Minimum interval between log messages about the same kind of refusal.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of shards whose secrets a witness offers to one node.
const SHARD_PROOFS_MAX: usize = 3;

/// The kinds of refusal, each of which has its own rate limit in the log.
#[derive(Clone, Copy)]
pub(super) enum Refusal {
    Unauthenticated,
    #[cfg_attr(madsim, allow(dead_code))]
    Incoming,
    Outgoing,
}

/// What a [`Guard`] uses of its node.
pub(crate) struct GuardParts {
    pub links: NodeLinks,
    pub server: RaftServer,
    #[cfg_attr(madsim, allow(dead_code))]
    pub executor: ExecutorHandle,
    pub finalized: Finalized,
}

pub(crate) struct Guard {
    node: GuardParts,
    me: Mutex<NodeId>,
    state: Mutex<State>,
    unsaved: Notify,
    logged: Mutex<[Option<Instant>; 3]>,
}

impl std::fmt::Debug for Guard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Guard")
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Guard {
    /// Reads the saved state from `dir`, and keeps it up to date there.
    pub async fn start(
        node: GuardParts,
        bus: &Bus,
        disk: Arc<dyn Disk>,
        dir: PathBuf,
    ) -> io::Result<Arc<Guard>> {
        let (path, mut saved) = (dir.join(FILE), None);
        if checksummed::exists(&*disk, &path).await? {
            let text = checksummed::read(&*disk, &path, FILE_MAX).await;
            saved = text.ok().and_then(|text| State::decode(&text));
            if saved.is_none() {
                let path = path.display();
                warn!("{path} is damaged. The cluster bus is open until nodes have authenticated");
            }
        }
        let mut state = saved.unwrap_or_else(|| State::new(rand::random()));
        state.set_new(!state.is_closed && (state.is_new || bus.node_count() == 1));
        let guard = Arc::new(Guard {
            node,
            me: Mutex::new(bus.my_id()),
            state: Mutex::new(state),
            unsaved: Notify::new(),
            logged: Mutex::default(),
        });
        spawn(guard.clone().save(disk, dir));
        Ok(guard)
    }

    /// Writes the file in the background, because the bus must not wait for the disk. A node that
    /// loses the latest tickets in a crash authenticates with a password or a shard's secret again.
    async fn save(self: Arc<Self>, disk: Arc<dyn Disk>, dir: PathBuf) {
        let (path, mut has_failed) = (dir.join(FILE), false);
        loop {
            if !has_failed {
                self.unsaved.notified().await;
            }
            let text = lock(&self.state).encode();
            let saved = match disk.create_dir_all(&dir).await {
                Ok(()) => checksummed::replace(&*disk, &path, text.into()).await,
                failed => failed,
            };
            if let (Err(error), false) = (&saved, has_failed) {
                warn!("Cannot save {}: {error}", path.display());
            }
            has_failed = saved.is_err();
            tokio::time::sleep(if has_failed { SAVE_RETRY } else { SAVE_PAUSE }).await;
        }
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = lock(&self.state);
        change(&mut state);
        if std::mem::take(&mut state.is_unsaved) {
            self.unsaved.notify_one();
        }
    }

    pub(super) fn set_me(&self, me: NodeId) {
        *lock(&self.me) = me;
    }

    /// Whether connections without authentication are refused.
    pub fn is_closed(&self) -> bool {
        lock(&self.state).is_closed
    }

    /// Whether this node has started alone and has yet to join.
    pub(super) fn is_new(&self) -> bool {
        lock(&self.state).is_new
    }

    pub(super) fn stance(&self) -> Stance {
        lock(&self.state).stance
    }

    pub(super) fn reason(&self) -> Option<Reason> {
        lock(&self.state).reason
    }

    pub(super) fn has_ticket(&self, node: NodeId) -> bool {
        lock(&self.state).ticket(node).is_some()
    }

    /// Whether this node has anything to authenticate with.
    pub(super) fn may_authenticate(&self) -> bool {
        self.is_closed()
            || lock(&self.state).has_tickets()
            || self.node.links.has_password() == Some(true)
            || !self.node.links.passwords().is_empty()
    }

    /// Whether this node's files have a current password, which a new node could verify.
    pub(super) fn knows_password(&self) -> bool {
        let key_login = holdfast_executor::settings::node_login(self.me());
        let mut logins = self.node.links.passwords().into_iter();
        logins.any(|it| it.user != key_login)
    }

    /// Records that a node no longer accepts its ticket, for example after a rollback.
    pub(super) fn drop_ticket(&self, node: NodeId) {
        if self.has_ticket(node) {
            self.change(|state| state.set_ticket(node, None));
        }
    }

    pub(super) fn invite(&self, node: NodeId) {
        if self.has_password() {
            self.change(|state| state.invite(node));
        }
    }

    fn has_other_members(&self) -> bool {
        let groups = self.node.server.groups();
        groups.iter().any(|group| group.member_names().len() > 1)
    }

    /// Opens or closes the bus. `observe` adds what the bus knows.
    pub(super) fn review(&self, observe: impl FnOnce(&mut Facts)) {
        let Some(has_password) = self.node.links.has_password() else {
            return;
        };
        let mut facts = Facts {
            now_ms: 0,
            is_finalized: self.node.finalized.reaches_1_0(),
            has_password,
            is_in_service: self.is_new() && self.has_other_members(),
            nodes: Default::default(),
            unauthenticated: Vec::new(),
            stances: Vec::new(),
        };
        observe(&mut facts);
        let was_closed = self.is_closed();
        self.change(|state| state.review(&facts));
        if self.is_closed() && !was_closed {
            info!("The cluster bus now accepts only nodes that authenticate");
        }
    }

    pub(super) fn log_refusal(&self, kind: Refusal, message: impl Display) {
        if super::is_due(&mut lock(&self.logged)[kind as usize], LOG_INTERVAL) {
            warn!("{message}");
        }
    }

    fn keep_ticket(&self, channel: &NodeChannel) {
        if channel.peer != self.me() {
            self.change(|state| state.set_ticket(channel.peer, Some(channel.ticket)));
        }
    }

    /// Authenticates a connection that this node has opened.
    pub(super) async fn call(
        &self,
        stream: Transport,
        service: Service,
    ) -> Result<NodeChannel, NodeFailure> {
        let called = node_channel::call(stream, self, service).await;
        called.inspect(|channel| self.keep_ticket(channel))
    }

    /// Authenticates a connection from another node.
    #[cfg(not(madsim))]
    pub(super) async fn answer(
        &self,
        call: node_channel::IncomingCall,
        from: std::net::IpAddr,
    ) -> Result<NodeChannel, NodeFailure> {
        let answered = call.answer(self).await;
        if let Err(why @ NodeFailure::WrongPassword) = &answered
            && self.is_closed()
        {
            let message = format_args!("Refused a cluster bus connection from {from}: {why}");
            self.log_refusal(Refusal::Incoming, message);
        }
        answered.inspect(|channel| self.keep_ticket(channel))
    }
}

impl Keyring for Guard {
    fn me(&self) -> NodeId {
        *lock(&self.me)
    }

    fn has_password(&self) -> bool {
        self.node.links.has_password() != Some(false)
    }

    /// Passwords come last, because an impostor can test guesses against their proofs.
    fn proofs(&self, peer: NodeId) -> Vec<Proof> {
        let ticket = match peer == self.me() {
            true => Some(self.issue_ticket(peer)),
            false => lock(&self.state).ticket(peer),
        };
        let GuardParts { server, links, .. } = &self.node;
        let mut groups = server.groups();
        groups.sort_by_key(|group| !group.has_member(peer));
        let shards = groups.iter().take(SHARD_PROOFS_MAX).filter_map(|group| {
            let shard = group.shard();
            Some(Proof::Shard(shard, server.shard_key(&shard)?))
        });
        let passwords = links.passwords().into_iter().map(Proof::Password);
        let ticket = ticket.map(Proof::Ticket).into_iter();
        ticket.chain(shards).chain(passwords).collect()
    }

    fn keys(&self, peer: NodeId, claim: &Claim) -> Vec<Key> {
        match claim {
            Claim::Ticket if peer == self.me() || lock(&self.state).honors(peer) => {
                vec![self.issue_ticket(peer)]
            }
            Claim::Ticket => Vec::new(),
            Claim::Shard(shard) => self.node.server.shard_key(shard).into_iter().collect(),
            Claim::Password(user) => self.node.links.password_hashes(user),
        }
    }

    fn issue_ticket(&self, peer: NodeId) -> Key {
        lock(&self.state).issue(peer)
    }
}
