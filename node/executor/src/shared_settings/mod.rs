//! Users and directives that all nodes of a durable server or cluster share.
//!
//! The executor owns the replicated [`Map`] and applies it. The control thread saves it and
//! exchanges it with other nodes. See `docs/internals/settings.md`.

mod map;
mod state;

pub(crate) use map::{Entry, Subject};
pub use map::{MAP_BYTES_MAX, Map, node_login, user_key};
pub(crate) use state::values_of;
pub use state::{Snapshot, State};

use crate::connection::OwnedArgv;
use crate::core::control::DeferredToken;
use holdfast_ids::NodeId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;

/// The commands that change shared settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verb {
    SetUser,
    DeleteUsers,
    LoadUsers,
    SetConfig,
}

/// A command that waits until this node has fetched the latest settings from a quorum.
pub struct Change {
    pub token: DeferredToken,
    pub(crate) verb: Verb,
    pub(crate) argv: OwnedArgv,
}

/// The result of a [`Change`].
#[derive(Default)]
pub struct Outcome {
    pub reply: Vec<u8>,
    /// Whether the client has removed its own access, and must be closed after the reply.
    pub closes: bool,
}

/// Which durable node this process first saw with slots.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Arrival {
    /// None so far.
    #[default]
    Undecided,
    /// This node.
    Founder,
    /// Another node.
    Joiner,
}

/// This node's place in the system, as the control thread sees it.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Standing {
    pub me: NodeId,
    /// Whether the node belongs to a server or cluster, possibly as its only member.
    pub is_attached: bool,
    pub arrival: Arrival,
    /// Whether the node has fetched the changes from before its start, or found no node to ask.
    pub has_caught_up: bool,
    /// All other nodes that it knows.
    pub others: BTreeSet<NodeId>,
}

/// Passes snapshots and commands from the executor to the control thread.
#[derive(Default)]
pub struct Feed {
    latest: Mutex<Arc<Snapshot>>,
    changes: Mutex<VecDeque<Change>>,
    /// Notified for each new snapshot.
    pub updated: Notify,
    /// Notified for each new [`Change`].
    pub requested: Notify,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Feed {
    pub fn latest(&self) -> Arc<Snapshot> {
        lock(&self.latest).clone()
    }

    pub fn take_changes(&self) -> VecDeque<Change> {
        std::mem::take(&mut lock(&self.changes))
    }

    pub(crate) fn waiting(&self) -> usize {
        lock(&self.changes).len()
    }

    pub(crate) fn request(&self, change: Change) {
        lock(&self.changes).push_back(change);
        self.requested.notify_one();
    }
}

/// The executor's part of the shared settings.
#[derive(Default)]
pub(crate) struct SharedSettings {
    /// `None` unless this is a node of a durable server or durable cluster.
    pub feed: Option<Arc<Feed>>,
    pub state: State,
    pub standing: Standing,
    /// The password directives that `CONFIG SET` has changed since the last `CONFIG REWRITE`, with
    /// the lines that the configuration file had for them at that time.
    pub unsaved_passwords: BTreeMap<&'static str, Vec<String>>,
}

impl SharedSettings {
    /// Returns whether this node has restarted, and has yet to ask for the changes that it missed.
    pub fn may_be_outdated(&self) -> bool {
        !self.standing.has_caught_up && !self.state.map.is_empty()
    }

    /// Hands the state to the control thread, if it has changed.
    pub fn publish(&mut self) {
        let Some(feed) = &self.feed else { return };
        self.state.map.trim();
        let latest = feed.latest();
        if latest.state != self.state {
            let snapshot = Snapshot::new(latest.generation + 1, self.state.clone());
            *lock(&feed.latest) = Arc::new(snapshot);
            feed.updated.notify_one();
        }
    }
}
