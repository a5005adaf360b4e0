//! The changes that this node has executed, and that the log has yet to commit.
//!
//! Like a write, a change is executed first and logged afterwards, because a transaction cannot
//! wait between its commands. Its result is a *draft* of the next map, which is neither saved nor
//! copied. The log accepts a draft only as the direct successor of the map from which it started.
//! If any other map arrives first, the draft is undone, and its clients get `UNCERTAIN`.
//!
//! A draft grants nothing. Its users are in the table only while a change or the rest of its
//! transaction executes, and all other clients see the committed ones.

use super::apply::{merge_settings, publish_settings, replicated_directive};
use super::config_command::set_directives;
use super::late_logins::{close_late_logins, now_ms};
use super::{
    Entry, Map, Order, Parts, Received, SharedSettings, Subject, UserChange, merged, user_key,
};
use crate::connection::{Close, ConnId};
use crate::executor::Executor;
use holdfast_acl::{Consequences, Overlay};
use std::collections::{BTreeMap, BTreeSet};

/// Values by key. `None` stands for an absent user.
pub(super) type Values = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

#[derive(Default)]
pub(super) struct Draft {
    pub map: Map,
    /// What the changes have read in this node's files. It counts as known only after the commit.
    pub read: Values,
    /// The changed keys, with the former values of directives.
    before: Values,
    users: Overlay,
    /// The former value of `requirepass`, which the map has only as the default user's hash.
    password: Option<String>,
    clients: BTreeSet<ConnId>,
    /// The clients that have removed their own access, and are closed after their replies.
    leaving: BTreeSet<ConnId>,
    began_ms: i64,
    /// The monotonic time from which the revocations count, if that precedes the commit.
    pub backdated_ms: Option<i64>,
}

#[derive(Default)]
pub(super) struct Drafts {
    proposed: Option<Draft>,
    /// Takes further changes, on top of `proposed`.
    open: Option<Draft>,
    /// The clients whose changes of a merged map are not acknowledged yet.
    merging: BTreeSet<ConnId>,
    /// The clients whose changes were undone.
    undone: BTreeSet<ConnId>,
}

impl Drafts {
    fn newest_first(&self) -> impl Iterator<Item = &Draft> {
        self.open.iter().chain(&self.proposed)
    }

    /// Returns the map on which the next change builds.
    pub fn latest<'a>(&'a self, committed: &'a Map) -> &'a Map {
        self.newest_first().next().map_or(committed, |it| &it.map)
    }

    /// Returns [`Draft::backdated_ms`] if `next` is the proposed draft.
    pub fn backdating_of(&self, next: &Map) -> Option<i64> {
        let draft = self.proposed.as_ref()?;
        (draft.backdated_ms).filter(|_| draft.map.order() == next.order())
    }

    pub fn has_changed(&self, key: &[u8]) -> bool {
        self.newest_first().any(|it| it.before.contains_key(key))
    }

    pub fn is_empty(&self) -> bool {
        self.newest_first().next().is_none()
    }

    pub fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Notes the value that `requirepass` had before the change that has just been recorded.
    pub fn keep_password(&mut self, old: &[u8]) {
        if let Some(draft) = &mut self.open {
            (draft.password).get_or_insert_with(|| String::from_utf8_lossy(old).into());
        }
    }

    /// Notes that a client's reply depends on the changes so far.
    pub fn add_client(&mut self, id: ConnId, close: Close) {
        let Some(draft) = self.open.as_mut().or(self.proposed.as_mut()) else {
            self.merging.insert(id);
            return;
        };
        draft.clients.insert(id);
        if close == Close::AfterReplies {
            draft.leaving.insert(id);
        }
    }

    /// Forgets a client, and returns whether one of its changes was undone.
    pub fn remove_client(&mut self, id: ConnId) -> bool {
        for draft in self.open.iter_mut().chain(&mut self.proposed) {
            draft.clients.remove(&id);
            draft.leaving.remove(&id);
        }
        self.merging.remove(&id);
        self.undone.remove(&id)
    }
}

impl Executor {
    /// Puts the drafts' users into the table, and makes further changes of it part of the open draft.
    pub(super) fn show_drafts(&mut self) {
        let (shared, users) = (&mut self.shared_settings, &mut self.access.users);
        if users.has_overlay() || !shared.state.map.is_ordered() {
            return;
        }
        if let Some(draft) = &mut shared.drafts.proposed {
            users.swap(&mut draft.users);
        }
        let open = shared.drafts.open.as_mut();
        users.put_overlay(
            open.map(|it| std::mem::take(&mut it.users))
                .unwrap_or_default(),
        );
    }

    /// Lets a transaction that continues see its earlier changes.
    pub(crate) fn show_drafts_of(&mut self, id: ConnId) {
        let is_author = |it: &Draft| it.clients.contains(&id);
        if self.shared_settings.drafts.newest_first().any(is_author) {
            self.show_drafts();
        }
    }

    /// Composes a file with the drafts' users, because it is written after their commit.
    pub(super) fn with_drafts<T>(&mut self, compose: impl FnOnce(&mut Executor) -> T) -> T {
        if self.shared_settings.drafts.is_empty() || self.access.users.has_overlay() {
            return compose(self);
        }
        self.show_drafts();
        let file = compose(self);
        self.hide_drafts();
        file
    }

    /// Restores the committed users. This must happen before any other client is served.
    pub(crate) fn hide_drafts(&mut self) {
        let Some(users) = self.access.users.take_overlay() else {
            return;
        };
        if !users.is_empty() {
            open(self).users = users;
        }
        if let Some(draft) = &mut self.shared_settings.drafts.proposed {
            self.access.users.swap(&mut draft.users);
        }
    }
}

/// Returns the draft that takes the next change. The map must be ordered.
pub(super) fn open(ex: &mut Executor) -> &mut Draft {
    let SharedSettings { drafts, state, .. } = &mut ex.shared_settings;
    let (map, began_ms) = (drafts.latest(&state.map).clone(), now_ms(&ex.core));
    drafts.open.get_or_insert_with(|| Draft {
        map,
        began_ms,
        ..Draft::default()
    })
}

/// Records a change of a directive or of a node's key.
pub(super) fn record(ex: &mut Executor, key: Vec<u8>, before: Option<Vec<u8>>, entry: Entry) {
    let draft = open(ex);
    draft.before.entry(key.clone()).or_insert(before);
    draft.map.append(key, entry);
}

pub(super) fn record_user(ex: &mut Executor, name: &[u8], change: UserChange) {
    let (draft, exists) = (open(ex), change.after.is_some());
    draft.before.insert(user_key(name), None);
    draft.map.append_user(name, change);
    if exists {
        let deletions = draft.map.deletions(name);
        ex.access.users.set_deletions(name, deletions);
    }
}

/// Lets the open draft forget old deletions, if it has many.
pub(super) fn compact(shared: &mut SharedSettings, is_convenient: bool) {
    if let Some(draft) = &mut shared.drafts.open
        && shared.sizes.needs_compaction(&draft.map, is_convenient)
    {
        draft.map.forget_deletions(&shared.state.files);
    }
}

/// Closes the open draft. Returns the [`Order::id`] of its base in one line, and its differences.
/// The previous proposal must have been [concluded](conclude).
pub(super) fn propose(ex: &mut Executor) -> Option<String> {
    let shared = &mut ex.shared_settings;
    compact(shared, true);
    let draft = shared.drafts.proposed.insert(shared.drafts.open.take()?);
    let (base, last) = (shared.state.map.order()?, draft.map.order()?);
    let revision = last.revision.max(base.revision.saturating_add(1));
    draft.map.set_order(Order {
        revision,
        id: ex.core.host.seed(),
        ..base
    });
    Some(format!(
        "{}\n{}",
        base.id,
        draft.map.encode_since(&shared.state.map, |_| None)
    ))
}

/// Handles the result of a proposal. A draft is also undone if its result is unknown: the node then
/// receives it like any other, should it have been committed.
pub(super) fn conclude(ex: &mut Executor, is_committed: bool) {
    let shared = &ex.shared_settings;
    if !is_committed {
        undo(ex);
        publish_settings(ex);
    } else if let Some(draft) = &shared.drafts.proposed {
        merge_settings(ex, Received::fresh(draft.map.clone(), &shared.state.map));
    }
}

/// Prepares for the next committed map. Returns whether it is this node's draft, now in effect.
pub(super) fn settle(ex: &mut Executor, next: &Map) -> bool {
    let SharedSettings {
        drafts,
        state,
        upkeep,
        ..
    } = &mut ex.shared_settings;
    if let Some(mut draft) = drafts.proposed.take_if(|it| it.map.order() == next.order()) {
        for (key, value) in draft.read {
            state.files.read(&key, value.as_ref(), Parts::ALL);
            upkeep.edits.remove(&key);
        }
        ex.access.users.swap(&mut draft.users);
        let all = ex.access.users.supersede(draft.users);
        let is_leaving = |id| draft.leaving.contains(&id);
        ex.access
            .close_affected(&mut ex.core, None, &all, is_leaving);
        return true;
    }
    if merged::is_missed(&state.map, next) {
        drafts.undone.append(&mut drafts.merging);
    }
    undo(ex);
    false
}

/// Discards all drafts, and restores the directives. A transaction may have logged in with its own.
pub(super) fn undo(ex: &mut Executor) {
    super::file_waits::cancel_postponed(&mut ex.shared_settings.io);
    let drafts = &mut ex.shared_settings.drafts;
    for draft in drafts.open.take().into_iter().chain(drafts.proposed.take()) {
        ex.shared_settings.drafts.undone.extend(draft.clients);
        if let Some(password) = draft.password {
            super::passwords::replace_password(ex, "requirepass", password);
        }
        let all = ex.access.users.supersede(draft.users);
        for (key, value) in draft.before {
            if let Subject::User(name) = Subject::of(&key) {
                close_late_logins(&mut ex.core, &mut ex.access, name, draft.began_ms - 1);
            } else if let Some((it, value)) = replicated_directive(&key).zip(value)
                && let Err(error) =
                    set_directives(ex, &[(it.name, &String::from_utf8_lossy(&value))], None)
            {
                tracing::warn!("Cannot undo the uncommitted change of {}: {error}", it.name);
            }
        }
        ex.access.after_users_change(&mut ex.core, None, &all);
    }
}

/// Gives a user rules that this node has described, or deletes it.
pub(super) fn set_user(
    ex: &mut Executor,
    name: &[u8],
    rules: Option<&[u8]>,
    all: &mut Consequences,
) {
    let users = &mut ex.access.users;
    match rules {
        Some(rules) => {
            let replaced = users.replace(ex.core.table, name, rules);
            all.narrowed.extend(replaced.unwrap_or_default().narrowed);
        }
        None => all.gone.extend(users.delete(name)),
    }
}
