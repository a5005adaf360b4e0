//! The changes of an [ordered](super::order) map that a node makes without a command.

use super::drafts::{self, Values};
use super::files::take_edit;
use super::{Arrival, Entry, Parts, SharedSettings, Subject, local_users, node_login};
use crate::acl;
use crate::executor::Executor;
use holdfast_ids::NodeId;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;

#[derive(Default)]
pub(super) struct Upkeep {
    /// The edits that this node found in its files at startup. Until they are committed, each start
    /// finds them again.
    pub edits: Values,
    /// The users in this node's files whose deletions the map has forgotten.
    pub renewals: BTreeSet<Vec<u8>>,
    /// The lineage whose map lists all of this node's [`local_users`].
    pub listed_in: Option<u64>,
}

/// Returns the early changes that belong in the map.
fn unpublished(shared: &SharedSettings) -> impl Iterator<Item = &Vec<u8>> {
    let is_founder = shared.standing.arrival == Arrival::Founder && !shared.state.is_early_local;
    let own = shared.state.early.keys().take_while(move |_| is_founder);
    own.chain(&shared.upkeep.renewals)
}

/// Tells the control thread whether [`perform`] has work. It collects missing node keys itself.
pub(super) fn announce(ex: &mut Executor) {
    let is_replicating = acl::replicates_settings(ex);
    let shared = &mut ex.shared_settings;
    shared
        .upkeep
        .renewals
        .retain(|key| shared.state.early.get(key).is_some());
    if !is_replicating {
        shared.upkeep.listed_in = None;
    }
    // A blank map stays blank, because its first change makes the nodes authenticate their links.
    let lists_users =
        is_replicating && !shared.state.map.is_blank() && local_users::are_due(shared);
    let key = shared
        .state
        .map
        .value(node_login(shared.standing.me).as_bytes());
    let is_due = key.is_some_and(|it| *it != shared.state.key_hash())
        || shared.drafts.is_open()
        || lists_users
        || is_replicating
            && (!shared.upkeep.edits.is_empty() || unpublished(shared).next().is_some());
    if let Some(feed) = &shared.feed {
        feed.needs_upkeep.store(is_due, Relaxed);
    }
}

/// Drafts the outstanding changes, and registers the hashes of this node's key and of `keys`.
pub(super) fn perform(ex: &mut Executor, mut keys: Vec<(NodeId, Vec<u8>)>) {
    let shared = &ex.shared_settings;
    if !shared.state.map.is_ordered() {
        return;
    }
    let latest = shared.drafts.latest(&shared.state.map).clone();
    keys.push((shared.standing.me, shared.state.key_hash()));
    for (node, hash) in keys {
        let login = node_login(node).into_bytes();
        if latest.value(&login) != Some(&hash) {
            drafts::record(ex, login, None, Entry::unversioned(Some(hash)));
        }
    }
    if !acl::replicates_settings(ex) {
        return;
    }
    local_users::list(ex, &latest);
    for key in BTreeSet::from_iter(unpublished(&ex.shared_settings).cloned()) {
        let entry = ex.shared_settings.state.early.get(&key).cloned();
        if let Some(entry) = entry.filter(|_| latest.get(&key).is_none()) {
            drafts::open(ex).map.append(key, entry);
        }
    }
    ex.show_drafts();
    for (key, value) in ex.shared_settings.upkeep.edits.clone() {
        // A command that has arrived since the start supersedes the edit.
        let reading =
            (ex.shared_settings.state.files.clone()).read(&key, value.as_ref(), Parts::ALL);
        if !reading.edited.is_empty() && !ex.shared_settings.drafts.has_changed(&key) {
            take_edit(ex, key.clone(), &reading);
        }
        // This node has applied the edit at startup, and must not keep what the map does not get.
        if let (Subject::User(name), Some(entry)) = (Subject::of(&key), latest.get(&key))
            && !ex.shared_settings.drafts.has_changed(&key)
        {
            drafts::set_user(ex, name, entry.value.as_deref(), &mut Default::default());
        }
        drafts::open(ex).read.entry(key).or_insert(value);
    }
    ex.hide_drafts();
}
