//! Keeps track of the passwords in a node's files while commands change the real ones.
//!
//! `requirepass` and `primaryauth` keep their startup values during a rotation, so the files may be
//! more recent than they are, or both may be outdated. An emptied node needs a current one to join.

use super::file_io::refresh_config;
use crate::acl;
use crate::acl::directive_for;
use crate::core::control::ToControl;
use crate::executor::Executor;
use crate::settings::files::{Files, is_open};
use crate::settings::{Rules, user_key};
use holdfast_acl::PasswordHash;
use holdfast_config::{Config, DIRECTIVES, lookup, split_args};
use tokio::sync::oneshot;

const PASSWORDS: [&str; 2] = ["requirepass", "primaryauth"];
/// Reports read the files at most this often.
const CHECK_INTERVAL_MS: u64 = 1000;

fn words(line: &str) -> Vec<String> {
    split_args(line.trim()).unwrap_or_default()
}

fn is_directive(word: &str, name: &str) -> bool {
    lookup(word).is_some_and(|id| DIRECTIVES[id].name == name)
}

fn declares_default_user(line: &str) -> bool {
    match &words(line)[..] {
        [first, name, ..] => first.eq_ignore_ascii_case("user") && name == "default",
        _ => false,
    }
}

/// Returns the user whose password the directive `name` holds.
fn user_of<'a>(config: &'a Config, name: &str) -> &'a [u8] {
    match config.get("primaryuser") {
        user if name == "primaryauth" && !user.is_empty() => user.as_bytes(),
        _ => b"default",
    }
}

/// Remembers a password that a client has presented, if the files may need it.
pub(crate) fn note_password(ex: &mut Executor, user: &[u8], password: &[u8]) {
    let is_needed = |name: &&str| user_of(&ex.core.config, name) == user;
    if is_user_replicated(ex, user)
        && PASSWORDS.iter().any(is_needed)
        && let Ok(password) = std::str::from_utf8(password)
        && ex.access.enforces(user, password)
    {
        let seen = &mut ex.shared_settings.seen_passwords;
        seen.insert(user.into(), password.into());
    }
}

/// Returns whether this node accepts one of the passwords with which the map lets nodes log in.
pub(super) fn shares_password(ex: &Executor) -> bool {
    let name = user_of(&ex.core.config, "primaryauth");
    let shared = ex.shared_settings.state.map.effective(&user_key(name));
    let hashes = Rules::parse(&shared.unwrap_or_default()).passwords;
    let own = ex.access.users.find(name).map(|it| it.1.passwords());
    own.into_iter()
        .flatten()
        .any(|it| hashes.contains(&it.to_hex()))
}

fn is_user_replicated(ex: &Executor, user: &[u8]) -> bool {
    let (shared, key) = (&ex.shared_settings, user_key(user));
    acl::replicates_settings(ex)
        && (shared.state.change(&key).is_some() || shared.drafts.has_changed(&key))
}

/// Returns whether `CONFIG SET` has changed a directive since the file was written.
fn is_unsaved(ex: &Executor, name: &str) -> bool {
    let saved = ex.reporting.saved_values.get(name);
    saved.is_some_and(|it| it != ex.core.config.get(name))
}

/// Returns the directives and the `user` lines with which to rewrite the file `old`.
pub(super) fn credentials_to_write(
    ex: &Executor,
    old: &str,
    files: Option<&Files>,
) -> (Config, Vec<String>) {
    let mut config = ex.core.config.clone();
    // A file that has been deleted is written in full.
    if !acl::replicates_settings(ex) || old.is_empty() {
        let users = ex.access.user_lines(&ex.core, &config);
        return (config, users);
    }
    let has_password = match files {
        Some(files) => !is_open(files.values.value(b"user default")),
        None => !config.default_passwords().is_empty(),
    };
    for name in PASSWORDS {
        let may_add = name == "requirepass" && !has_password;
        let named = files.map_or(&ex.core.config, |it| &it.config).get(name);
        let value = password_to_write(ex, old, name, may_add && named.is_empty());
        config.note(name, value);
    }
    let mut users = ex.access.user_lines(&ex.core, &config);
    // The map has the default user, and a new line would override later edits of the password.
    // It is needed only if the file would otherwise let anyone in.
    let is_protected = has_password || !config.default_passwords().is_empty();
    if (is_protected || ex.access.needs_no_login()) && !old.lines().any(declares_default_user) {
        users.retain(|line| !declares_default_user(line));
    }
    (config, users)
}

/// Returns the file's own value of a password directive, unless `CONFIG SET` or an argument has
/// replaced it. A retired password gives way to the current one, if a client has presented it.
fn password_to_write(ex: &Executor, old: &str, name: &str, may_add: bool) -> String {
    let (config, shared) = (&ex.core.config, &ex.shared_settings);
    let mut arguments = config
        .command_line()
        .iter()
        .filter_map(|it| it.strip_prefix("--"));
    let in_line = |line| match &words(line)[..] {
        [first, value] if is_directive(first, name) => Some(value.clone()),
        _ => None,
    };
    let value = match is_unsaved(ex, name) || arguments.any(|it| is_directive(it, name)) {
        true => config.get(name).to_owned(),
        false => old.lines().rev().find_map(in_line).unwrap_or_default(),
    };
    let (user, hash) = (user_of(config, name), PasswordHash::of(value.as_bytes()));
    // Any other password that does not work yet may have been put there ahead of a rotation.
    let is_retired = match value.is_empty() {
        true => may_add,
        false => {
            value == config.get(name) && !is_unsaved(ex, name)
                || shared.state.map.has_revoked(user, &hash.to_hex())
        }
    };
    let current = shared.seen_passwords.get(user);
    match current.filter(|it| ex.access.enforces(user, it)) {
        Some(current) if is_retired && !ex.access.enforces(user, &value) => current.clone(),
        _ => value,
    }
}

/// Replaces the retired passwords of the running configuration by current ones, from the files
/// or from a client. A node that leaves its cluster loses its key, and needs them to join again.
pub(super) fn adopt_passwords(ex: &mut Executor) {
    let files = ex.shared_settings.io.contents.config.clone();
    for name in PASSWORDS {
        let (old, user) = (ex.core.config.get(name), user_of(&ex.core.config, name));
        let is_retired = !(old.is_empty() && name == "primaryauth")
            && is_user_replicated(ex, user)
            && !ex.access.enforces(user, old);
        let seen = ex.shared_settings.seen_passwords.get(user);
        let mut known = (files.iter().map(|it| it.get(name))).chain(seen.map(String::as_str));
        let current = known.find(|it| is_retired && ex.access.enforces(user, it));
        if let Some(new) = current.map(String::from) {
            replace_password(ex, name, new);
        }
    }
}

/// Sets a password directive without changing any user.
pub(super) fn replace_password(ex: &mut Executor, name: &'static str, new: String) {
    let old = ex.core.config.get(name);
    (ex.reporting.saved_values.entry(name)).or_insert_with(|| old.into());
    ex.core.config.note(name, new.clone());
    ex.core.control.send(ToControl::Config(vec![(name, new)]));
}

/// Returns whether this cluster node has no login for the client ports of the others, which slot
/// migration uses. Once a command has changed its user, it logs in with its key.
pub(crate) fn lacks_primaryauth(ex: &Executor) -> bool {
    let config = &ex.core.config;
    ex.core.settings.mode.is_cluster()
        && config.get("primaryauth").is_empty()
        && config.get("tls-auth-clients-user") == "off"
        && !ex.access.needs_no_login()
        && !is_user_replicated(ex, user_of(config, "primaryauth"))
}

/// Returns the directives in `config` whose password does not work.
fn stale_in(ex: &Executor, config: &Config) -> Vec<String> {
    let is_stale = |name: &&str| {
        let (user, password) = (user_of(config, name), config.get(name));
        let passwords = match *name {
            "requirepass" => config.default_passwords(),
            _ => vec![password],
        };
        // Until a command changes its user, `primaryauth` may be meant for another server.
        !password.is_empty()
            && (*name == "requirepass" || is_user_replicated(ex, user))
            && passwords.iter().any(|it| !ex.access.enforces(user, it))
    };
    let names = PASSWORDS.into_iter().filter(is_stale);
    Vec::from_iter(names.map(|name| directive_for(config, name)))
}

/// Returns whether the files, which may have been updated since the start, have to be consulted.
fn are_in_doubt(ex: &Executor) -> bool {
    PASSWORDS.iter().any(|name| is_unsaved(ex, name)) || !stale_in(ex, &ex.core.config).is_empty()
}

/// Starts reading the files for [`stale_passwords`], if that is necessary and due.
pub(super) fn check_passwords(ex: &mut Executor) -> Option<oneshot::Receiver<()>> {
    let now_ms = ex.core.now.mono_ms();
    if now_ms < ex.shared_settings.next_password_check_ms || !are_in_doubt(ex) {
        return None;
    }
    ex.shared_settings.next_password_check_ms = now_ms + CHECK_INTERVAL_MS;
    refresh_config(ex)
}

/// Returns the directives in this node's arguments or files, as last read, whose password does not
/// work.
pub(crate) fn stale_passwords(ex: &Executor) -> Vec<String> {
    let saved = ex.shared_settings.io.contents.config.as_ref();
    stale_in(
        ex,
        saved
            .filter(|_| are_in_doubt(ex))
            .unwrap_or(&ex.core.config),
    )
}
