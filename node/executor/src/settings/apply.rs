//! Applies the [replicated map](crate::settings) to this node.

use super::file_io::Reads;
use super::files::{apply_edited_users, read_superseded_edits, take_edits};
use super::late_logins::{close_late_logins, warn_of_late_changes};
use super::passwords::{adopt_passwords, shares_password};
use super::{copies, drafts, merged, upkeep};
use crate::acl;
use crate::acl::may_run;
use crate::executor::Executor;
use crate::settings::config_command::set_directives;
use crate::settings::{
    Feed, GRACE_MS, LONG_AGO, Received, Revoked, Rules, SharedSettings, Standing, State, Subject,
    node_login, user_key,
};
use holdfast_acl::{Consequences, PasswordHash, User};
use holdfast_config::{DIRECTIVES, Directive, is_replicated, lookup};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tracing::{info, warn};

pub(crate) fn replicated_directive(key: &[u8]) -> Option<&'static Directive> {
    let id = lookup(std::str::from_utf8(key).ok()?)?;
    Some(&DIRECTIVES[id]).filter(|it| is_replicated(it.name))
}

/// What a merge has revealed about the past of one user.
#[derive(Clone, Copy, Default)]
pub(super) struct News {
    /// The user was deleted, even if it exists again.
    was_deleted: bool,
    /// The monotonic time of the earliest revocation.
    revoked_at_ms: Option<i64>,
}

/// Applies the saved state, except where the configuration files were edited. Called at
/// startup, before any client is accepted.
pub(crate) fn restore_settings(ex: &mut Executor, feed: Arc<Feed>, mut state: State) {
    ex.shared_settings.feed = Some(feed);
    if state.node_key.is_empty() {
        let seeds = [(); 4].map(|()| format!("{:016x}", ex.core.host.seed()));
        state.node_key = seeds.concat();
    }
    ex.shared_settings.writer = ex.core.host.seed();
    ex.shared_settings.state = state;
    take_edits(ex);
    apply_all_settings(ex);
    apply_edited_users(ex);
    ex.access.end_grace();
    if acl::replicates_settings(ex) {
        ex.access.warn_of_unused_passwords(&ex.core.config);
    }
    publish_settings(ex);
}

/// Takes in a map from another node or from the log, as far as it is newer than this node's.
pub(crate) fn merge_settings(ex: &mut Executor, Received { map, ages }: Received) {
    let old = ex.shared_settings.state.map.clone();
    let (is_far_behind, mut is_applied) = (old.is_far_behind(&map), false);
    let backdated_ms = ex.shared_settings.drafts.backdating_of(&map);
    let unshared = ex.shared_settings.state.unshared_changes(&map);
    let keys = match map.order() {
        None if !old.is_ordered() => merged::receive(ex, &map),
        Some(order) if copies::accepts(ex, order) => {
            is_applied = drafts::settle(ex, &map);
            let is_server = ex.core.settings.mode.is_durable_server();
            copies::replace(&mut ex.shared_settings, map, is_server)
        }
        _ => return,
    };
    if !is_applied {
        for key in ex.shared_settings.state.overridden(&unshared) {
            let key = String::from_utf8_lossy(key);
            warn!("The other nodes' users and settings override this node's change of '{key}'");
        }
    }
    let (shared, now_ms) = (&mut ex.shared_settings, ex.core.now.mono_ms() as i64);
    let new = &shared.state.map;
    let mut changed: BTreeMap<Vec<u8>, News> = BTreeMap::new();
    for key in &keys {
        let Subject::Revocation(name) = Subject::of(key) else {
            changed.entry(key.clone()).or_default().was_deleted |= is_far_behind;
            continue;
        };
        let Some(entry) = new.get(key) else { continue };
        let news = changed.entry(user_key(name)).or_default();
        if old.get(key).is_some_and(|it| it.version == entry.version)
            || merged::is_dormant(new, name, entry)
        {
            continue;
        }
        news.was_deleted |= matches!(Revoked::decode(entry), Some((_, Revoked::User)));
        let age_ms = ages.get(key).and_then(|it| i64::try_from(*it).ok());
        let at_ms = backdated_ms.unwrap_or(age_ms.map_or(LONG_AGO, |it| now_ms - it));
        if backdated_ms.is_some() {
            close_late_logins(&mut ex.core, &mut ex.access, name, at_ms);
        }
        shared.revoked_at.insert(key.clone(), at_ms);
        news.revoked_at_ms = Some(at_ms.min(news.revoked_at_ms.unwrap_or(i64::MAX)));
    }
    // Dropping a tombstone changes nothing, and a directive keeps its last value.
    let was_user = |key: &[u8]| Subject::of(key) != Subject::Directive && old.value(key).is_some();
    changed.retain(|key, _| !is_applied && (new.get(key).is_some() || was_user(key)));
    apply_settings(ex, changed);
    publish_settings(ex);
    super::file_waits::write_postponed(ex);
}

pub(crate) fn set_settings_standing(ex: &mut Executor, standing: Standing) {
    // After `CLUSTER RESET`, the node must not carry these settings into another cluster.
    if ex.core.settings.mode.is_cluster()
        && ex.shared_settings.standing.is_attached
        && !standing.is_attached
    {
        drafts::undo(ex);
        ex.shared_settings.postponed.clear();
        ex.shared_settings.upkeep = Default::default();
        adopt_passwords(ex);
        ex.shared_settings.log.left = ex.shared_settings.state.map.order().map(|it| it.lineage);
        ex.shared_settings.state.leave_cluster();
        // The versions of one writer must not start again.
        ex.shared_settings.writer = ex.core.host.seed();
        ex.shared_settings.authors.clear();
    }
    ex.shared_settings.standing = standing;
    publish_settings(ex);
}

/// Registers this node's key, admits the other nodes' keys, and hands the state to the control
/// thread. An ordered map gets the key through [`upkeep`] instead.
pub(super) fn publish_settings(ex: &mut Executor) {
    merged::compact(&mut ex.shared_settings, ex.core.finalized.reaches_1_0());
    let superseded = ex.shared_settings.changed_parts();
    let SharedSettings { state, upkeep, .. } = &mut ex.shared_settings;
    for (key, parts) in &superseded {
        if let Some(edit) = upkeep.edits.get(key)
            && !state
                .files
                .read(key, edit.as_ref(), *parts)
                .edited
                .is_empty()
            && state.value(key) != *edit
        {
            let key = String::from_utf8_lossy(key);
            warn!("A change that this node had missed overrides the edit of '{key}' in its files");
        }
    }
    let reads = Reads::for_record(ex);
    let reads_files = reads.config && !superseded.is_empty();
    if let Some(feed) = ex.shared_settings.feed.as_ref().filter(|_| reads_files) {
        feed.is_reading_files.send_replace(true);
    }
    let is_replicating = acl::replicates_settings(ex);
    let admits_all = is_replicating || shares_password(ex);
    let shared = &mut ex.shared_settings;
    shared
        .state
        .settle_early_changes(shared.standing.arrival, is_replicating);
    if is_replicating {
        merged::register_key(shared, !ex.access.needs_no_login(), ex.core.now);
    }
    let map = &shared.state.map;
    // A node with its own users still receives the map, whose keys must not bypass its password. It
    // needs the same password as the map, or keeps those that it had admitted while it required one.
    let (own, logins) = (node_login(shared.standing.me), ex.access.shared_logins());
    let is_admitted = |login: &[u8]| {
        admits_all
            || !ex.core.finalized.is_complete()
            || login == own.as_bytes()
            || !ex.access.needs_no_login() && logins.of(login).is_some()
    };
    let keys = map
        .node_keys()
        .filter(|it| is_admitted(it.0))
        .filter_map(|(login, hash)| Some((login.clone(), PasswordHash::from_hex(hash)?)));
    let keys = keys.collect();
    ex.access.set_node_keys(&ex.core, keys);
    shared.publish(ex.core.now);
    upkeep::announce(ex);
    warn_of_lockout(ex);
    if reads_files {
        read_superseded_edits(ex, reads, superseded);
    }
}

/// Logs the recovery steps when no remaining user can log in and change users. A restart alone
/// does not restore access, because the change is saved.
fn warn_of_lockout(ex: &mut Executor) {
    let needs_password =
        ex.access.directory.is_none() && ex.core.config.get("tls-auth-clients-user") == "off";
    let is_administrator = |user: &User| {
        user.is_enabled()
            && (!needs_password || user.needs_no_password() || !user.passwords().is_empty())
            && may_run(&ex.core, user, 0, &[b"ACL", b"SETUSER"])
    };
    let (users, mut found) = (&ex.access.users, None);
    let is_at_risk =
        acl::replicates_settings(ex) && ex.shared_settings.state.changed_keys().next().is_some();
    if is_at_risk {
        let former = users.find(&ex.shared_settings.administrator).map(|it| it.1);
        found = former
            .into_iter()
            .chain(users.iter())
            .find(|it| is_administrator(it));
    }
    ex.shared_settings.administrator = found.map(User::name).unwrap_or_default().into();
    let is_locked_out = is_at_risk && found.is_none();
    if is_locked_out && !ex.shared_settings.is_locked_out {
        warn!(
            "No user can log in and run ACL SETUSER. Correct this on a connection that is still \
             open. Otherwise add 'user NEW-NAME on >PASSWORD ~* &* +@all' to one node's \
             configuration or ACL file, restart that node, and log in there"
        );
    }
    ex.shared_settings.is_locked_out = is_locked_out;
}

pub(super) fn apply_all_settings(ex: &mut Executor) {
    ex.hide_drafts();
    let shared = &ex.shared_settings;
    // An edited directive applies at once, because the node may need it to start.
    let is_edited = |key: &[u8]| {
        Subject::of(key) == Subject::Directive && shared.upkeep.edits.contains_key(key)
    };
    let mut keys: BTreeSet<_> = shared.state.changed_keys().cloned().collect();
    keys.retain(|key| !is_edited(key) && !shared.drafts.has_changed(key));
    let mut changed = BTreeMap::from_iter(keys.into_iter().map(|key| (key, News::default())));
    changed.append(&mut ex.shared_settings.postponed);
    apply_settings(ex, changed);
}

/// Keeps the news about this node's users until it has `replicate-settings yes` again.
fn postpone(ex: &mut Executor, changed: BTreeMap<Vec<u8>, News>) {
    for (key, news) in changed {
        if matches!(Subject::of(&key), Subject::User(name) if ex.access.users.find(name).is_some())
        {
            let all = ex.shared_settings.postponed.entry(key).or_default();
            all.was_deleted |= news.was_deleted;
            all.revoked_at_ms = all.revoked_at_ms.or(news.revoked_at_ms);
        }
    }
}

fn apply_settings(ex: &mut Executor, changed: BTreeMap<Vec<u8>, News>) {
    if !acl::replicates_settings(ex) {
        return postpone(ex, changed);
    }
    if changed.is_empty() {
        return;
    }
    let mut consequences = Consequences::default();
    for (key, news) in &changed {
        let applied = match Subject::of(key) {
            Subject::User(name) => {
                let former = ex.access.users.find(name).map(|it| it.0);
                let applied = apply_user(ex, name, *news, &mut consequences);
                if let Some((user, at_ms)) = former.zip(news.revoked_at_ms) {
                    warn_of_late_changes(ex, user, name, at_ms);
                }
                applied
            }
            Subject::Directive => apply_directive(ex, key),
            Subject::Revocation(_) | Subject::Header | Subject::Node => Ok(()),
        };
        if let Err(error) = applied {
            let key = String::from_utf8_lossy(key);
            warn!("Cannot apply the replicated setting '{key}' on this node: {error}");
        }
    }
    ex.access
        .after_users_change(&mut ex.core, None, &consequences);
}

fn apply_user(
    ex: &mut Executor,
    name: &[u8],
    news: News,
    all: &mut Consequences,
) -> Result<(), String> {
    let (table, users) = (ex.core.table, &mut ex.access.users);
    let (state, key) = (&ex.shared_settings.state, user_key(name));
    let rules = state.value(&key);
    if news.was_deleted || rules.is_none() {
        all.gone.extend(users.delete(name));
    }
    let (Some(rules), Some(entry)) = (rules, state.change(&key)) else {
        return Ok(());
    };
    let passwords = users.default_user().passwords().to_vec();
    let applied = users.replace(table, name, &rules);
    // This node may lack a command that the rules name. Revoked logins must end nevertheless,
    // and new ones must not get the old permissions.
    if let (Err(_), Some((_, user))) = (&applied, users.find(name)) {
        let (mut logins, new) = (Rules::parse(&user.describe()), Rules::parse(&rules));
        logins.is_on &= new.is_on;
        logins.is_open &= new.is_open;
        logins.passwords.retain(|it| new.passwords.contains(it));
        let replaced = users.replace(table, name, &logins.describe());
        debug_assert!(replaced.is_ok(), "the permissions come from this node");
    }
    let applied = applied.map(|it| all.narrowed.extend(it.narrowed));
    users.set_deletions(name, state.map.deletions(name));
    let has_grace = entry.has_grace && entry.value.as_ref() == Some(&rules);
    let grace_ms = if has_grace { GRACE_MS } else { 0 };
    let now_ms = ex.core.now.mono_ms() as i64;
    // Earlier releases record no revocations, so their changes count from their arrival.
    let revoked_at_ms =
        (news.revoked_at_ms).or(merged::lacks_revocations(&state.map, entry).then_some(now_ms));
    let until_ms = revoked_at_ms.map(|it| it + grace_ms);
    if name == b"default" && (!has_grace || passwords != users.default_user().passwords()) {
        match until_ms.filter(|it| has_grace && *it > now_ms) {
            Some(until_ms) => ex.access.begin_grace(passwords, until_ms as u64),
            None => ex.access.end_grace(),
        }
    }
    if let Some(until_ms) = until_ms {
        close_late_logins(&mut ex.core, &mut ex.access, name, until_ms);
    }
    applied.map_err(|error| String::from_utf8_lossy(&error).into_owned())
}

fn apply_directive(ex: &mut Executor, key: &[u8]) -> Result<(), String> {
    let name = replicated_directive(key)
        .ok_or("this version does not replicate it")?
        .name;
    let value = ex.shared_settings.state.value(key).unwrap_or_default();
    let value = String::from_utf8_lossy(&value);
    if ex.core.config.get(name) != value {
        set_directives(ex, &[(name, &value)], None)?;
        info!("Applied the replicated setting {name} '{value}'");
    }
    Ok(())
}
