//! Users and directives that all nodes of a durable server or cluster share.
//!
//! The executor owns the replicated [`Map`] and applies it. The control thread saves it and
//! exchanges it with other nodes. See `docs/internals/settings.md`.

pub(crate) mod acl_command;
mod apply;
mod certificates;
mod changes;
mod comparable;
pub(crate) mod config_command;
mod copies;
mod drafts;
mod edits;
mod file_io;
mod file_waits;
mod files;
mod followed;
mod late_logins;
mod local_users;
mod log;
mod map;
mod merged;
mod order;
mod passwords;
pub(crate) mod requests;
mod revocations;
mod rollback;
mod rules;
mod scope;
mod sizes;
mod snapshot;
mod state;
mod transactions;
mod upkeep;

pub(crate) use apply::{merge_settings, restore_settings, set_settings_standing};
pub(crate) use changes::{execute_change, finish_change};
pub(crate) use comparable::comparable_settings;
pub(crate) use file_io::collect_file_results;
pub(crate) use file_waits::await_files;
pub use followed::followed_digest;
pub(crate) use followed::followed_text;
pub(crate) use late_logins::{close_logins, now_ms, revoked_at_ms};
pub(crate) use passwords::{lacks_primaryauth, note_password, stale_passwords};
pub(crate) use transactions::fetch_settings;

pub use crate::memory::footprint::Footprint;
pub(crate) use edits::{Parts, Reading};
pub use holdfast_shard::tree::Tree;
pub use log::{LogView, Proposal};
pub(crate) use map::{Entry, Subject};
pub use map::{MAP_BYTES_MAX, Map, Received, node_login, user_key};
pub use order::Order;
pub(crate) use revocations::{Intent, Revoked, UserChange};
pub(crate) use rules::Rules;
pub(crate) use scope::{is_shared_change, shared_directives};
pub use snapshot::{Digest, Edition, Snapshot};
pub use state::State;
pub(crate) use state::values_of;

use crate::connection::OwnedArgv;
use crate::connection::auth::Login;
use crate::connection::deferred_transaction::SavedOn;
use crate::core::control::DeferredToken;
use crate::core::host::Now;
use holdfast_acl::UserId;
use holdfast_ids::{NodeId, ShardId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{Notify, watch};

/// How long the other nodes still accept the previous password after `CONFIG SET requirepass`, so
/// that a script which sets it on each node in turn can log in.
pub(crate) const GRACE_MS: i64 = 60_000;
/// The time of a revocation that has arrived without its age.
pub(crate) const LONG_AGO: i64 = i64::MIN;

/// The commands that change shared settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verb {
    SetUser,
    DeleteUsers,
    LoadUsers,
    SetConfig,
    /// A transaction that will make changes, and first waits for the settings of a quorum.
    Fetch,
    /// A transaction that has made its changes, and whose reply waits until a quorum has them.
    Confirm,
    /// A command that has written this node's files, and whose reply waits until that is recorded.
    Save,
}

/// A command that waits until this node has fetched the latest settings from a quorum.
#[derive(Clone)]
pub struct Change {
    pub token: DeferredToken,
    pub(crate) verb: Verb,
    pub(crate) argv: OwnedArgv,
}

impl Change {
    /// Returns whether the change is in effect on this node already.
    pub fn is_executed(&self) -> bool {
        self.verb == Verb::Confirm
    }

    /// Returns whether there is nothing to execute or save.
    pub fn only_fetches(&self) -> bool {
        self.verb == Verb::Fetch
    }

    /// Returns whether a node's [`Footprint`] may rule the change out.
    pub fn needs_footprints(&self, is_tiered: bool) -> bool {
        if self.verb != Verb::SetConfig {
            return is_tiered && self.only_fetches();
        }
        let argv: Vec<&[u8]> = self.argv.iter().map(|word| &word[..]).collect();
        let names = shared_directives(&argv);
        names.contains(&"ext-storage-enabled") || is_tiered && names.contains(&"maxmemory")
    }

    /// Returns whether only this node has to save its settings.
    pub fn is_local(&self) -> bool {
        self.verb == Verb::Save
    }
}

/// The reply if a change has been executed, but has not reached a quorum.
pub const UNCERTAIN: &[u8] = b"-UNCERTAIN The change may take effect, but a quorum has not \
    confirmed it. Repeat the command\r\n";

/// The error for a change between the end of the merge and the start of the order.
pub const CONVERTING: &str = "TRYAGAIN Users and settings are being converted; nothing was changed";

/// The reply if a file has been written, but the node's record of its contents has not.
pub const UNRECORDED: &[u8] = b"-UNCERTAIN The file was written, but this node could not record \
    that in its data directory. Repeat the command\r\n";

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
    /// The durable shard that owns slot 0.
    pub first_shard: Option<ShardId>,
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
    /// Set while the files are read after a change. The snapshot that follows has their record.
    pub is_reading_files: watch::Sender<bool>,
    /// Whether the node has changes to commit for which no client may be waiting.
    pub needs_upkeep: AtomicBool,
    obstacle: Mutex<Option<String>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Feed {
    pub fn latest(&self) -> Arc<Snapshot> {
        lock(&self.latest).clone()
    }

    /// Records for the node's report why its shard cannot take over the order of changes.
    pub fn set_obstacle(&self, why: Option<String>) {
        *lock(&self.obstacle) = why;
    }

    pub fn take_changes(&self) -> VecDeque<Change> {
        std::mem::take(&mut lock(&self.changes))
    }

    /// Takes only the changes that transactions have executed.
    pub fn take_executed(&self) -> VecDeque<Change> {
        let mut changes = lock(&self.changes);
        let (executed, rest) = changes.drain(..).partition(Change::is_executed);
        *changes = rest;
        executed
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
    sizes: sizes::Sizes,
    drafts: drafts::Drafts,
    upkeep: upkeep::Upkeep,
    /// What the node has received about its users during `replicate-settings no`.
    postponed: BTreeMap<Vec<u8>, apply::News>,
    pub log: log::Log,
    pub standing: Standing,
    /// Whether the site was a standby at this node's latest turn. A witness has no other way to know.
    is_following: bool,
    /// Why this node, as a standby's primary, cannot take the source's values.
    pub follow_problem: Option<String>,
    /// The users' part of [`followed_digest`], after the version of the users that it describes.
    users_digest: std::cell::Cell<Option<(u64, u64)>>,
    /// The figures of the other nodes, during a turn that needs them.
    pub footprints: Vec<(NodeId, Footprint)>,
    /// A random number that distinguishes this process's revocations from all others.
    pub writer: u64,
    /// The monotonic time in milliseconds at which each revocation was made, if that is known. It
    /// is negative if that was before this node's clock started.
    pub revoked_at: Tree<i64>,
    /// For each user, the login with which it has last changed users or settings on this node, with
    /// the time of that change.
    pub authors: BTreeMap<UserId, Login>,
    /// The replies that wait until the settings are saved, and whether their clients must then be
    /// closed.
    pub confirming: BTreeMap<u64, (SavedOn, bool)>,
    /// Whether the node has logged that no user may change its users.
    pub is_locked_out: bool,
    /// The user that was last found able to change users.
    administrator: Vec<u8>,
    /// For the users with which nodes log in, the password that a client has presented last.
    /// `CONFIG REWRITE` needs it, because the map has only hashes.
    pub seen_passwords: BTreeMap<Vec<u8>, String>,
    /// The monotonic time before which reports do not read the configured passwords again.
    pub next_password_check_ms: u64,
    pub io: file_io::FileIo,
    /// The latest result of `read_files`, and the ACL file from which it came.
    parsed_files: Option<(files::Files, Vec<u8>)>,
}

impl SharedSettings {
    /// Returns whether this node has restarted, and has yet to ask for the changes that it missed.
    pub fn may_be_outdated(&self) -> bool {
        !self.standing.has_caught_up && !self.state.map.is_blank()
    }

    /// Returns the monotonic time of a revocation. A saved time is converted only when it is
    /// needed, because a wrong clock is corrected some time after the start.
    pub fn time_of(&self, key: &[u8], now: Now) -> Option<i64> {
        self.revoked_at.get(key).copied().or_else(|| {
            let age_ms = (now.unix_ms()).checked_sub(*self.state.revoked_unix_ms.get(key)?)?;
            Some(now.mono_ms() as i64 - age_ms as i64)
        })
    }

    /// Hands the state to the control thread, if it has changed.
    pub fn publish(&mut self, now: Now) {
        let Some(feed) = &self.feed else { return };
        let latest = feed.latest();
        if latest.state != self.state {
            let timed = self.revoked_at.differences(&latest.revoked_at);
            for key in &timed {
                self.state.revoked_unix_ms.remove(key);
            }
            for key in timed
                .iter()
                .chain(&self.state.map.differences(&latest.state.map))
            {
                if self.state.map.get(key).is_none() {
                    self.revoked_at.remove(key);
                    self.state.revoked_unix_ms.remove(key);
                }
            }
            let snapshot = latest.next(self.state.clone(), self.revoked_at.clone(), now);
            *lock(&feed.latest) = Arc::new(snapshot);
            feed.updated.notify_one();
        }
    }
}
