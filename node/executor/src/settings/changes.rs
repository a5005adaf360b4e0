//! Executes the commands that change users or directives, and records their results in the
//! [replicated map](crate::settings).

use super::apply::{apply_all_settings, publish_settings};
use super::file_waits::release_replies;
use super::files::load_acl_file;
use super::late_logins::note_author;
use super::passwords::note_password;
use super::scope::replication_switch;
use super::sizes::Sizes;
use super::transactions::finish_fetch;
use super::{CONVERTING, drafts, followed, merged};
use crate::acl::refusal::Caller;
use crate::acl::{Access, USER_GONE};
use crate::connection::deferred_transaction::SavedOn;
use crate::connection::{Close, ConnId, State};
use crate::core::Core;
use crate::core::control::DeferredToken;
use crate::executor::Executor;
use crate::settings::acl_command as acl;
use crate::settings::config_command as config;
use crate::settings::{
    Change, Entry, Intent, MAP_BYTES_MAX, Outcome, SharedSettings, UNCERTAIN, UNRECORDED,
    UserChange, Verb, node_login, shared_directives, user_key,
};
use holdfast_acl::PasswordHash;
use holdfast_resp::write;
use std::collections::BTreeSet;

/// How many different commands per user are recognized when they are repeated.
const COMMANDS_MAX: usize = 8;
/// Limits the commands that wait for the control thread. Their clients may have disconnected.
const WAITING_MAX: usize = 10_000;
/// How many deletions of one command are recorded before the size of the map is checked.
const DELETIONS_PER_CHECK: usize = 1000;

const NOT_JOINED: &str =
    "LOADING This node has not joined its server, so it cannot revoke access; nothing was changed";

/// Returns whether a command deletes or disables a user, or names a password to remove.
fn revokes(verb: Verb, argv: &[&[u8]]) -> bool {
    let removes =
        |rule: &&[u8]| matches!(rule, [b'<' | b'!', ..]) || rule.eq_ignore_ascii_case(b"off");
    verb == Verb::DeleteUsers || verb == Verb::SetUser && argv[3..].iter().any(removes)
}

fn command_digest(argv: &[&[u8]]) -> u32 {
    let [a, b, c, d, ..] = *PasswordHash::of(&argv[2..].join(&b' ')).as_bytes();
    u32::from_le_bytes([a, b, c, d])
}

/// Like [`UNCERTAIN`], for a transaction that is not safe to repeat.
const UNCERTAIN_WITH_WRITES: &[u8] = b"-UNCERTAIN The transaction was executed, but its change of \
    users or settings is not saved. Repeat only that change; its writes may have taken effect\r\n";
/// Like [`UNRECORDED`], for a transaction that is not safe to repeat.
const UNRECORDED_WITH_WRITES: &[u8] = b"-UNCERTAIN The transaction was executed, but this node \
    could not record the written file in its data directory. Repeat only ACL SAVE or \
    CONFIG REWRITE; the other commands may have taken effect\r\n";

fn is_shared(ex: &Executor, verb: Verb, argv: &[&[u8]]) -> bool {
    let is_replicating = crate::acl::replicates_settings(ex);
    if verb != Verb::SetConfig {
        return is_replicating;
    }
    // The command's own value decides whether its other directives need a draft.
    let switch = replication_switch(argv).filter(|_| ex.shared_settings.state.map.is_ordered());
    switch.unwrap_or(is_replicating) && !shared_directives(argv).is_empty()
}

/// Handles a client's command. One that concerns all nodes goes through the control thread,
/// except in a transaction, which is atomic: `EXEC` waits for the quorum before and after it.
pub(super) fn change_settings(ex: &mut Executor, id: ConnId, verb: Verb, argv: &[&[u8]]) {
    let is_shared = is_shared(ex, verb, argv);
    if let Some(feed) = ex.shared_settings.feed.as_ref().filter(|_| is_shared) {
        if feed.waiting() >= WAITING_MAX {
            return ex
                .core
                .reply_error(id, "TRYAGAIN Too many changes of settings are waiting");
        }
        if !ex.core.is_executing_transaction() {
            let token = ex.core.await_answer(id);
            let argv = argv.iter().map(|word| (*word).into()).collect();
            return feed.request(Change { token, verb, argv });
        }
    }
    match run_change(ex, id, verb, argv) {
        Ok(reply) => {
            if is_shared {
                ex.core.current.note_settings(SavedOn::Quorum);
            }
            ex.core.out(id).extend_from_slice(&reply);
        }
        Err(error) => ex.core.reply_error(id, &error),
    }
}

/// Executes a command that has waited for a quorum, unless the settings that were merged
/// meanwhile have closed its client or taken its permission.
pub(crate) fn execute_change(ex: &mut Executor, change: &Change) -> Outcome {
    let (id, mut outcome) = (change.token.conn, Outcome::default());
    if change.is_executed() || !awaits_change(&ex.core, change.token) {
        return outcome;
    }
    let close = ex.core.conns[id].close;
    let argv: Vec<&[u8]> = change.argv.iter().map(|word| &word[..]).collect();
    let result = run_change(ex, id, change.verb, &argv);
    ex.hide_drafts();
    match result {
        Ok(reply) => outcome.reply = reply,
        Err(error) => write::error(&mut outcome.reply, error.as_bytes()),
    }
    // A client that has deleted its own user stays connected until it has the reply.
    if let Some(c) = ex.core.conns.get_mut(id)
        && c.close == Close::AfterReplies
    {
        (c.close, outcome.closes) = (close, true);
    }
    outcome
}

/// Replies to a command that went through the control thread.
pub(crate) fn finish_change(ex: &mut Executor, token: DeferredToken, outcome: &Outcome) {
    if finish_fetch(&mut ex.core, token, &outcome.reply) {
        return;
    }
    let (mut reply, mut closes) = (&outcome.reply[..], outcome.closes);
    let is_awaited = awaits_change(&ex.core, token);
    if is_awaited && ex.shared_settings.drafts.remove_client(token.conn) {
        reply = UNCERTAIN;
    }
    if let Some((on, has_lost_access)) = ex.shared_settings.confirming.remove(&token.seq) {
        let shared = &mut ex.shared_settings;
        if is_awaited && shared.awaits_writes(token.conn) {
            if reply.is_empty() {
                // The change is committed, and the files that have waited for it come next.
                let (verb, argv) = (Verb::Save, Vec::new());
                shared
                    .confirming
                    .insert(token.seq, (SavedOn::ThisNode, has_lost_access));
                shared.hold_for_writes(Change { token, verb, argv });
                return release_replies(ex);
            }
            shared.forget_writes(token.conn);
        }
        if is_awaited
            && !reply.is_empty()
            && let Some(whole) = &mut ex.core.conns[token.conn].in_turn
        {
            whole.lost = Some(match on {
                SavedOn::ThisNode if whole.depends.wrote => UNRECORDED_WITH_WRITES,
                SavedOn::Quorum if whole.depends.wrote => UNCERTAIN_WITH_WRITES,
                SavedOn::ThisNode => UNRECORDED,
                SavedOn::Quorum => UNCERTAIN,
            });
        }
        (reply, closes) = (&[], has_lost_access);
    }
    if closes && is_awaited {
        ex.core.close_client(token.conn, Close::AfterReplies);
    }
    ex.on_deferred_reply(token.conn, token.seq, reply);
}

fn awaits_change(core: &Core, token: DeferredToken) -> bool {
    let client = core.conns.get(token.conn).filter(|c| c.close != Close::Now);
    client.is_some_and(|c| matches!(c.state, State::Deferred(seq) if seq == token.seq))
}

fn run_change(
    ex: &mut Executor,
    id: ConnId,
    verb: Verb,
    argv: &[&[u8]],
) -> Result<Vec<u8>, String> {
    // The node may replace a lost one, whose server would then override the change.
    if crate::acl::replicates_settings(ex)
        && ex.core.settings.mode.is_durable_server()
        && !ex.shared_settings.standing.is_attached
        && revokes(verb, argv)
    {
        return Err(NOT_JOINED.into());
    }
    let (is_shared, map) = (is_shared(ex, verb, argv), &ex.shared_settings.state.map);
    if is_shared && map.is_closed() && !map.is_ordered() {
        return Err(CONVERTING.into());
    }
    if is_shared {
        ex.show_drafts();
    }
    if ex.shared_settings.feed.is_some() {
        check_permission(ex, id, argv)?;
    }
    if is_shared && followed::refuses(ex, verb, argv) {
        return Err(followed::REFUSED.into());
    }
    let mut reply = b"+OK\r\n".to_vec();
    match verb {
        Verb::SetUser => {
            check_room(ex, argv)?;
            set_and_record_user(ex, id, argv)?;
        }
        Verb::DeleteUsers => {
            check_room(ex, argv).or_else(|full| {
                let exists = |name: &&[u8]| ex.access.users.find(name).is_some();
                argv[2..].iter().all(exists).then_some(()).ok_or(full)
            })?;
            let users = Vec::from_iter(
                argv[2..]
                    .iter()
                    .map(|name| (name, describe_user(&ex.access, name))),
            );
            reply.clear();
            write::int(&mut reply, acl::delete_users(ex, id, &argv[2..])?);
            // A user that is unknown here may exist in another node's file.
            for users in users.chunks(DELETIONS_PER_CHECK) {
                for (name, before) in users.iter().cloned() {
                    record_user(
                        ex,
                        name,
                        UserChange {
                            before,
                            ..UserChange::default()
                        },
                    );
                }
                drafts::compact(&mut ex.shared_settings, false);
                merged::compact(&mut ex.shared_settings, false);
            }
        }
        Verb::LoadUsers => load_acl_file(ex, id).map_err(|it| format!("ERR {it}"))?,
        Verb::SetConfig => set_and_record_directives(ex, id, argv)?,
        Verb::Fetch | Verb::Confirm | Verb::Save => {}
    }
    if verb != Verb::SetConfig || shared_directives(argv).contains(&"requirepass") {
        revoke_removed_nodes(ex);
    }
    if is_shared {
        ex.shared_settings
            .drafts
            .add_client(id, ex.core.conns[id].close);
    }
    note_author(ex, id);
    publish_settings(ex);
    Ok(reply)
}

/// Checks that the changes since the command's arrival, even drafted ones, still permit it.
fn check_permission(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) -> Result<(), String> {
    if ex.access.users.get(ex.core.conns[id].auth.user()).is_none() {
        return Err(USER_GONE.into());
    }
    let caller = match ex.core.is_executing_transaction() {
        true => Caller::Exec,
        false => Caller::Client,
    };
    let entry = ex.core.table.find(argv);
    entry
        .map_or(Ok(()), |it| ex.permits(caller, id, it, argv))
        .map_err(|it| it.for_client())
}

fn check_room(ex: &mut Executor, argv: &[&[u8]]) -> Result<(), String> {
    let added: usize = argv.iter().map(|word| word.len()).sum();
    let SharedSettings {
        state,
        sizes,
        drafts,
        ..
    } = &mut ex.shared_settings;
    // The deletions among the early changes are never forgotten.
    let early = Sizes::default().bytes(&state.early, true)
        + state.early.keys().map(Vec::len).sum::<usize>();
    let shared = sizes.bytes(drafts.latest(&state.map), ex.core.finalized.reaches_1_0());
    match crate::acl::replicates_settings(ex) && shared + early + added > MAP_BYTES_MAX {
        true => Err(format!(
            "ERR Replicated users and settings are limited to {MAP_BYTES_MAX} bytes"
        )),
        false => Ok(()),
    }
}

fn describe_user(access: &Access, name: &[u8]) -> Option<Vec<u8>> {
    access.users.find(name).map(|(_, it)| it.describe())
}

fn set_and_record_user(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) -> Result<(), String> {
    let (name, rules, digest) = (argv[2], &argv[3..], command_digest(argv));
    let (before, mut commands) = (
        describe_user(&ex.access, name),
        ex.shared_settings.commands_of(name),
    );
    acl::set_user(ex, id, argv, commands.contains(&digest))?;
    commands.retain(|it| *it != digest);
    commands.insert(0, digest);
    commands.truncate(COMMANDS_MAX);
    let change = UserChange {
        before,
        after: describe_user(&ex.access, name),
        intent: Intent::of(rules),
        has_grace: false,
        commands,
    };
    record_user(ex, name, change);
    for password in rules.iter().filter_map(|it| it.strip_prefix(b">")) {
        note_password(ex, name, password);
    }
    Ok(())
}

fn set_and_record_directives(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) -> Result<(), String> {
    let (names, was_replicating) = (shared_directives(argv), crate::acl::replicates_settings(ex));
    if !names.is_empty() {
        check_room(ex, argv)?;
    }
    let before = describe_user(&ex.access, b"default");
    let values = Vec::from_iter(
        names
            .into_iter()
            .map(|name| (name, ex.core.config.get(name).as_bytes().to_vec())),
    );
    config::set_for_client(ex, id, argv)?;
    for (name, old) in values {
        if name == "requirepass" {
            let change = UserChange {
                before: before.clone(),
                after: describe_user(&ex.access, b"default"),
                intent: Intent::of(&[b"resetpass"]),
                has_grace: true,
                commands: ex.shared_settings.commands_of(b"default"),
            };
            record_user(ex, b"default", change);
            if crate::acl::replicates_settings(ex) {
                ex.shared_settings.drafts.keep_password(&old);
            }
        } else {
            let value = Some(ex.core.config.get(name).into());
            record_setting(ex, name.into(), Some(old), Entry::unversioned(value));
        }
    }
    if !was_replicating {
        apply_all_settings(ex);
    }
    Ok(())
}

/// Records a change that a command has made to a user on this node.
pub(super) fn record_user(ex: &mut Executor, name: &[u8], change: UserChange) {
    if name == b"default" {
        ex.access.end_grace();
    }
    let (shared, key) = (&ex.shared_settings, user_key(name));
    if crate::acl::replicates_settings(ex) && shared.state.map.is_ordered() {
        return drafts::record_user(ex, name, change);
    }
    if crate::acl::replicates_settings(ex) && merged::takes_user(shared, &key) {
        return merged::share_user(ex, name, change);
    }
    // A node that has yet to join must not keep an identifier that the others will never learn.
    if change.after.is_none() && shared.feed.is_some() && !crate::acl::replicates_settings(ex) {
        let deletion = ex.core.host.seed();
        ex.access.users.set_deletions(name, vec![deletion]);
    }
    let entry = Entry {
        version: 0,
        value: change.after,
        has_grace: change.has_grace,
        commands: change.commands,
    };
    record_setting(ex, key, change.before, entry);
}

/// Revokes the keys of nodes that have left, so that a new password also locks those out. A
/// node that is revoked by mistake registers its key again.
pub(super) fn revoke_removed_nodes(ex: &mut Executor) {
    let (map, standing) = (&ex.shared_settings.state.map, &ex.shared_settings.standing);
    let known = standing.others.iter().chain([&standing.me]);
    let known: BTreeSet<Vec<u8>> = known.map(|node| node_login(*node).into()).collect();
    let removed = map
        .node_keys()
        .map(|(login, _)| login)
        .filter(|login| !known.contains(*login));
    for login in removed.cloned().collect::<Vec<_>>() {
        record_setting(ex, login, None, Entry::default());
    }
}

/// Records a change that a command has made on this node, without revocations.
fn record_setting(ex: &mut Executor, key: Vec<u8>, before: Option<Vec<u8>>, entry: Entry) {
    if crate::acl::replicates_settings(ex) {
        match ex.shared_settings.state.map.is_ordered() {
            true => drafts::record(ex, key, before, entry),
            false => merged::record(ex, key, entry),
        }
    }
}

impl SharedSettings {
    /// Returns the digests of the latest `ACL SETUSER` commands for a user.
    fn commands_of(&self, name: &[u8]) -> Vec<u32> {
        let map = self.drafts.latest(&self.state.map);
        match map.get(&user_key(name)) {
            Some(entry) if map.is_ordered() => entry.commands.clone(),
            entry => entry.map(merged::commands_of).unwrap_or_default(),
        }
    }
}
