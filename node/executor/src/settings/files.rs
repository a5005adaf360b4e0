//! Reconciles this node's files with the [replicated map](crate::settings): an edit is a
//! change like a command, and everything else in the files yields to the map.

use super::apply::publish_settings;
use super::changes::record_user;
use super::file_io::{self, Contents, Reads, Target, Write};
use super::rollback::check_reversible;
use super::{drafts, merged};
use crate::acl;
use crate::acl::{Access, read_users};
use crate::connection::ConnId;
use crate::core::Core;
use crate::executor::Executor;
use crate::settings::SharedSettings;
use crate::settings::apply::replicated_directive;
use crate::settings::{Entry, Intent, Map, Parts, Reading, Rules, Subject, UserChange, values_of};
use holdfast_acl::{Consequences, Users};
use holdfast_config::{Config, DIRECTIVES};
use std::collections::{BTreeMap, BTreeSet};
use tracing::{info, warn};

const DEFAULT_USER: &[u8] = b"user default";

/// What a restart would read.
#[derive(Clone)]
pub(crate) struct Files {
    pub config: Config,
    pub values: Map,
}

fn is_user(key: &[u8]) -> bool {
    matches!(Subject::of(key), Subject::User(_))
}

pub(crate) fn is_open(rules: Option<&Vec<u8>>) -> bool {
    rules.is_some_and(|it| it.starts_with(b"on nopass "))
}

/// Returns the change that a user's declaration makes to its `current` rules, if any.
fn change_by(
    map: &Map,
    name: &[u8],
    reading: &Reading,
    current: Option<Vec<u8>>,
    is_load: bool,
) -> Option<UserChange> {
    let after = reading.apply(current.as_ref(), &map.retired_passwords(name), is_load);
    // One node's files must not open all nodes.
    if name == b"default" && is_open(after.as_ref()) && !is_open(current.as_ref()) {
        warn!(
            "This node's files have no password for the default user, which therefore stays \
             unchanged. To remove its password, run ACL SETUSER default nopass"
        );
        return None;
    }
    let passwords = |it: &Option<Vec<u8>>| it.as_deref().map(|it| Rules::parse(it).passwords);
    let is_outdated = match is_load {
        true => after != reading.value,
        false => reading.replaces_passwords() && passwords(&after) != passwords(&reading.value),
    };
    if is_outdated {
        warn!(
            "This node's files are outdated for user '{}', and do not restore access that has been \
             revoked. Update them, or use ACL SETUSER to grant it again",
            String::from_utf8_lossy(name)
        );
    }
    let intent = Intent {
        is_from_file: true,
        replaces_passwords: reading.replaces_passwords()
            && passwords(&after) != passwords(&current),
        ..Intent::default()
    };
    (after != current).then(|| UserChange {
        before: current,
        after,
        intent,
        ..UserChange::default()
    })
}

/// Returns the default user as the previous release reads it, if that may differ. There, an ACL
/// file hides `requirepass`, and each line of `requirepass-file` is one password.
fn previous_default_user(core: &Core, config: &Config, files: &Contents) -> Option<Vec<u8>> {
    let mut users = Users::new(core.table, false);
    if !config.get("aclfile").is_empty() {
        let is_hidden = !config.default_passwords().is_empty()
            && !read_users(core, config, &files.acl(core).ok()?, &mut users)
                .ok()?
                .has_default;
        return is_hidden.then(|| users.default_user().describe());
    }
    let lines = Some(config.password_file_lines()).filter(|it| !it.is_empty())?;
    users.set_default_passwords(core.table, lines);
    let is_declared = config.users().iter().any(|it| it[0] == b"default");
    (!is_declared).then(|| users.default_user().describe())
}

/// Warns if the replicated default user has a comment that the `previous` release has read as a
/// password. Removing it here could undo the changes that this node has missed.
fn warn_of_comments(ex: &Executor, previous: &[u8]) {
    let current = ex.shared_settings.state.map.effective(DEFAULT_USER);
    let current = Rules::parse(&current.unwrap_or_default()).passwords;
    let declared = Rules::parse(&ex.access.users.default_user().describe()).passwords;
    let previous = Rules::parse(previous).passwords;
    if (current.iter()).any(|it| previous.contains(it) && !declared.contains(it)) {
        warn!(
            "A comment in requirepass-file is still a valid password, because an earlier release \
             has replicated it. Remove it with ACL SETUSER default '<LINE'"
        );
    }
}

/// Adds the edits since the last start to the map. Called at startup, before it is applied.
pub(super) fn take_edits(ex: &mut Executor) {
    let values = values_of(&ex.core.config, &ex.access.users);
    // It is not an edit that this release reads other passwords from the same files.
    if let Some(previous) =
        previous_default_user(&ex.core, &ex.core.config, &ex.shared_settings.io.contents)
    {
        let files = &mut ex.shared_settings.state.files;
        let declared = values.value(DEFAULT_USER);
        let is_previous = |it: &Entry| match ex.core.config.get("aclfile") {
            "" => it.value.as_ref() == Some(&previous) && declared != Some(&previous),
            _ => it.commands.is_empty() && is_open(it.value.as_ref()),
        };
        if files.get(DEFAULT_USER).is_some_and(is_previous) {
            files.note_written(DEFAULT_USER, declared);
        }
        warn_of_comments(ex, &previous);
    }
    let noted = ex.shared_settings.state.files.keys();
    let keys: BTreeSet<_> = noted.chain(values.keys()).cloned().collect();
    for key in keys {
        let is_replicating = acl::replicates_settings(ex);
        let state = &mut ex.shared_settings.state;
        let was_declared = state.files.value(&key).is_some();
        let unread = state.files.clone();
        let reading = state.files.read(&key, values.value(&key), Parts::ALL);
        if reading.edited.is_empty() {
            if let Subject::User(name) = Subject::of(&key)
                && was_declared
                && reading.value.is_none()
                && state.map.effective(&key).is_some()
            {
                warn!(
                    "User '{}' is no longer in this node's file, but still exists, because a \
                     command created it. To delete it, run ACL DELUSER",
                    String::from_utf8_lossy(name)
                );
            }
            continue;
        }
        state.early.remove(&key);
        if !is_replicating || state.map.get(&key).is_none() {
            continue;
        }
        if ex.core.config.yes("witness") && key.starts_with(b"maxmemory") {
            // A limit that suits a node without data would make the data nodes evict theirs.
            let shown = String::from_utf8_lossy(&key);
            info!("'{shown}' was edited on a witness, which does not change other nodes");
        } else if state.map.is_closed() {
            state.files = unread;
            ex.shared_settings.upkeep.edits.insert(key, reading.value);
        } else {
            take_edit(ex, key, &reading);
        }
    }
    (ex.shared_settings).note_for_rollback(&ex.core, &ex.core.config, &values, |_| true);
}

/// Applies the edits of users to this node, whose files must not have to wait for another shard.
pub(super) fn apply_edited_users(ex: &mut Executor) {
    let mut all = Consequences::default();
    for (key, value) in ex.shared_settings.upkeep.edits.clone() {
        let state = &ex.shared_settings.state;
        let reading = state.files.clone().read(&key, value.as_ref(), Parts::ALL);
        if let Subject::User(name) = Subject::of(&key)
            && let Some(change) = change_by(&state.map, name, &reading, state.value(&key), false)
        {
            drafts::set_user(ex, name, change.after.as_deref(), &mut all);
        }
    }
    ex.access.after_users_change(&mut ex.core, None, &all);
}

pub(super) fn take_edit(ex: &mut Executor, key: Vec<u8>, reading: &Reading) {
    let map = &mut ex.shared_settings.state.map;
    let (current, shown) = (map.effective(&key), String::from_utf8_lossy(&key));
    if let Subject::User(name) = Subject::of(&key) {
        let Some(change) = change_by(map, name, reading, current, false) else {
            return;
        };
        if map.is_ordered() {
            drafts::set_user(
                ex,
                name,
                change.after.as_deref(),
                &mut Consequences::default(),
            );
            record_user(ex, name, change);
        } else {
            merged::share_user(ex, name, change);
        }
    } else {
        let default = || Some(replicated_directive(&key)?.default.into());
        let entry = Entry {
            version: ex.core.now.unix_ms(),
            ..Entry::unversioned(reading.value.clone().or_else(default))
        };
        if entry.value == current {
            return;
        }
        match map.is_ordered() {
            true => drafts::record(ex, key.clone(), None, entry),
            false => map.put(key.clone(), entry),
        }
    }
    info!("'{shown}' was edited in this node's files, which changes it on all nodes");
}

/// Executes `ACL LOAD`.
pub(super) fn load_acl_file(ex: &mut Executor, id: ConnId) -> Result<(), String> {
    let mut users = ex.access.users.clone();
    let (text, is_on_disk) = match ex.shared_settings.io.postponed.get(&Target::Acl) {
        Some(write) => (write.text.clone(), false),
        None => (ex.shared_settings.io.contents.acl(&ex.core)?, true),
    };
    let loaded = read_users(&ex.core, &ex.core.config, &text, &mut users)?;
    let old = values_of(&ex.core.config, &ex.access.users);
    let new = values_of(&ex.core.config, &users);
    for key in &new.differences(&old) {
        check_reversible(&ex.core, new.value(key).map_or(&[][..], Vec::as_slice))?;
    }
    let (is_replicating, mut all) = (acl::replicates_settings(ex), Consequences::default());
    if !is_replicating {
        (ex.access.users, all) = (users, loaded.consequences);
    }
    let noted = ex.shared_settings.state.files.keys();
    let keys = old.keys().chain(new.keys()).chain(noted);
    let is_durable = ex.shared_settings.feed.is_some();
    for key in &keys
        .filter(|_| is_durable)
        .cloned()
        .collect::<BTreeSet<_>>()
    {
        let name = match Subject::of(key) {
            Subject::User(name) if name != b"default" || loaded.has_default => name,
            _ => continue,
        };
        let (state, current) = (&mut ex.shared_settings.state, old.value(key).cloned());
        let mut files = state.files.clone();
        let mut reading = files.read(key, new.value(key), Parts::ALL);
        if !is_replicating || !state.map.is_ordered() {
            state.files = files;
        } else if is_on_disk {
            drafts::open(ex)
                .read
                .insert(key.clone(), reading.value.clone());
        }
        let shared = &ex.shared_settings;
        if !is_replicating || shared.state.change(key).is_none() && !shared.drafts.has_changed(key)
        {
            reading = Reading::of_new_file(new.value(key));
        }
        if is_replicating {
            load_user(ex, name, &reading, current, &mut all);
        } else if current.is_some() && reading.value.is_none() {
            record_user(ex, name, UserChange::default());
        }
    }
    (ex.shared_settings).note_for_rollback(&ex.core, &ex.core.config, &new, is_user);
    ex.access.after_users_change(&mut ex.core, Some(id), &all);
    ex.access.warn_of_unused_passwords(&ex.core.config);
    Ok(())
}

fn load_user(
    ex: &mut Executor,
    name: &[u8],
    reading: &Reading,
    current: Option<Vec<u8>>,
    all: &mut Consequences,
) {
    let map = ex
        .shared_settings
        .drafts
        .latest(&ex.shared_settings.state.map);
    if let Some(change) = change_by(map, name, reading, current, true) {
        drafts::set_user(ex, name, change.after.as_deref(), all);
        record_user(ex, name, change);
    }
}

/// Reads what the files say about the values that have just changed. Otherwise the next start
/// would take an earlier edit for the latest change, and could restore a retired password.
pub(super) fn read_superseded_edits(
    ex: &mut Executor,
    reads: Reads,
    changed: BTreeMap<Vec<u8>, Parts>,
) {
    file_io::request(ex, |batch| {
        batch.reads.add(reads);
        for (key, parts) in changed {
            batch.superseded.entry(key).or_default().add(parts);
        }
    });
}

/// Completes [`read_superseded_edits`].
pub(super) fn discard_superseded_edits(ex: &mut Executor, changed: &BTreeMap<Vec<u8>, Parts>) {
    if changed.is_empty() {
        return;
    }
    let shared = &mut ex.shared_settings;
    if let Some(Files { config, values }) = shared.read_files(&ex.core) {
        for (key, parts) in changed {
            (shared.state.files).read(key, values.value(key), *parts);
            if let Some(edit) = shared.upkeep.edits.get_mut(key) {
                *edit = values.value(key).cloned();
            }
        }
        shared.note_for_rollback(&ex.core, &config, &values, |key| changed.contains_key(key));
        shared.publish(ex.core.now);
    }
    if let Some(feed) = &shared.feed
        && (shared.io.next.as_ref()).is_none_or(|it| it.superseded.is_empty())
    {
        feed.is_reading_files.send_replace(false);
    }
}

/// Records the users that `ACL SAVE` has written.
pub(super) fn note_saved_users(ex: &mut Executor, write: &Write) {
    ex.shared_settings.io.contents.acl = Some(Ok(write.text.clone()));
    note_written(ex, &write.config, &write.values, is_user);
    // Deleting a saved user's line must revoke its access, as it does with `ACL LOAD`.
    let SharedSettings { state, upkeep, .. } = &mut ex.shared_settings;
    for key in write
        .values
        .keys()
        .filter(|key| is_user(key) && !upkeep.edits.contains_key(*key))
    {
        state.files.forget_absence(key);
    }
    publish_settings(ex);
}

/// Records what `CONFIG REWRITE` has changed in the files. They are read again, because
/// arguments and includes override the main file.
pub(super) fn note_rewritten_file(ex: &mut Executor, current: &Map, before: Option<&Files>) {
    ex.shared_settings.next_password_check_ms = 0;
    if let Some(Files { config, values }) = ex.shared_settings.read_files(&ex.core) {
        note_written(ex, &config, &values, |key| match before {
            Some(before) => before.values.value(key) != values.value(key),
            None => current.value(key) == values.value(key),
        });
    }
}

fn note_written(
    ex: &mut Executor,
    config: &Config,
    values: &Map,
    is_written: impl Fn(&[u8]) -> bool,
) {
    if ex.shared_settings.feed.is_none() {
        return;
    }
    let SharedSettings { state, upkeep, .. } = &mut ex.shared_settings;
    let mut keys: BTreeSet<_> = state.files.keys().chain(values.keys()).cloned().collect();
    // An edit remains one until it is committed.
    keys.retain(|key| !upkeep.edits.contains_key(key));
    for key in keys.iter().filter(|key| is_written(key)) {
        match state.change(key) {
            Some(_) => state.files.note_written(key, values.value(key)),
            // Without a replicated value, no earlier text is worth knowing.
            None => drop(state.files.read(key, values.value(key), Parts::ALL)),
        }
    }
    (ex.shared_settings).note_for_rollback(&ex.core, config, values, is_written);
    publish_settings(ex);
}

impl SharedSettings {
    /// Updates [`super::State::previous_files`] for the keys that have just been recorded. `config`
    /// and `values` are the contents of the files. The previous release records users whole.
    fn note_for_rollback(
        &mut self,
        core: &Core,
        config: &Config,
        values: &Map,
        is_recorded: impl Fn(&[u8]) -> bool,
    ) {
        let (own, previous) = (&self.state.files, &mut self.state.previous_files);
        previous.retain(|key| !is_recorded(key));
        if core.finalized.reaches_1_0() {
            return;
        }
        let keys = own.keys().chain(values.keys()).filter(|it| is_recorded(it));
        for key in BTreeSet::from_iter(keys) {
            let value = (key == DEFAULT_USER)
                .then(|| previous_default_user(core, config, &self.io.contents));
            let value = value.flatten().or_else(|| values.value(key).cloned());
            if value.as_ref() != own.value(key) {
                previous.put(key.clone(), Entry::unversioned(value));
            }
        }
    }

    /// Returns the parts of values that have changed since the last snapshot.
    pub(super) fn changed_parts(&self) -> BTreeMap<Vec<u8>, Parts> {
        let published = self.feed.as_ref().map(|it| it.latest());
        let Some(published) = published.filter(|it| it.generation > 0) else {
            return BTreeMap::new();
        };
        let (old, new) = (&published.state, &self.state);
        let mut keys = new.map.differences(&old.map);
        keys.extend(new.early.differences(&old.early));
        let changed = keys.iter().filter_map(|key| {
            let before = match old.change(key) {
                Some(_) => old.value(key),
                None => old.files.value(key).cloned(),
            };
            let after = new.change(key).map(|_| new.value(key))?;
            let is_relevant = match Subject::of(key) {
                // Creating many users must not read the files for each one.
                Subject::User(_) => {
                    old.change(key).is_some() || before.is_some() || after.is_none()
                }
                Subject::Directive => true,
                Subject::Revocation(_) | Subject::Header | Subject::Node => false,
            };
            is_relevant.then(|| {
                (
                    key.clone(),
                    Parts::between(key, before.as_ref(), after.as_ref()),
                )
            })
        });
        changed.filter(|(_, parts)| !parts.is_empty()).collect()
    }

    /// Returns what a restart would find in the files, as last read, or `None` on a plain node.
    pub(super) fn read_files(&mut self, core: &Core) -> Option<Files> {
        self.feed.as_ref()?;
        let config = self.io.contents.config.clone()?;
        let has_acl_file = !core.config.get("aclfile").is_empty();
        let text = match has_acl_file {
            true => self.io.contents.acl(core).ok()?,
            false => Vec::new(),
        };
        // Each change of an existing user reads the files, which have rarely been edited.
        if let Some((old, old_text)) = &self.parsed_files
            && *old_text == text
            && old.config.users() == config.users()
            && old.config.default_passwords() == config.default_passwords()
            && DIRECTIVES
                .iter()
                .all(|it| old.config.get(it.name) == config.get(it.name))
        {
            let values = old.values.clone();
            return Some(Files { config, values });
        }
        let mut users = Access::of(&config, core.table).ok()?.users;
        if has_acl_file {
            read_users(core, &config, &text, &mut users).ok()?;
        }
        let values = values_of(&config, &users);
        let files = Files { config, values };
        self.parsed_files = Some((files.clone(), text));
        Some(files)
    }
}
