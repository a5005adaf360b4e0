//! The users and directives that a standby takes from its source.
//!
//! The source sends the values that are in effect, because its map lacks those from its files. The
//! standby commits the differences as a [draft](super::drafts) of its own map, so the sites share
//! neither revisions nor node keys. This also reverts the edits of a standby's files.

use super::apply::replicated_directive;
use super::changes::{record_user, revoke_removed_nodes};
use super::config_command::set_directives;
use super::{Entry, LONG_AGO, Map, Rules, Subject, UserChange, Verb};
use super::{drafts, shared_directives, user_key, values_of};
use crate::executor::Executor;
use holdfast_acl::{PasswordHash, User};
use holdfast_config::{DIRECTIVES, is_replicated};

/// The key under which the source names its [`node_user`].
const NODE_USER: &[u8] = b"primaryuser";
/// Limits the executor's pause for one draft. The next round continues.
const CHANGES_MAX: usize = 1000;

pub(super) const REFUSED: &str =
    "READONLY A standby takes its users and this setting from its source. Change them there";

/// Returns whether a directive depends on a site's machines, zones or number of nodes.
fn is_local(name: &[u8]) -> bool {
    let prefixes = ["durability-", "ext-storage-", "min-replicas-"];
    name == b"maxmemory" || prefixes.iter().any(|it| name.starts_with(it.as_bytes()))
}

/// Returns the user that is reserved for this site's nodes.
fn node_user(ex: &Executor) -> Option<&[u8]> {
    let name = ex.core.config.get("primaryuser");
    (!["", "default"].contains(&name)).then_some(name.as_bytes())
}

/// Returns whether a shared change is one that only the source may make.
pub(super) fn refuses(ex: &Executor, verb: Verb, argv: &[&[u8]]) -> bool {
    ex.shared_settings.is_following
        && ex.shared_settings.state.map.is_ordered()
        && match verb {
            Verb::SetUser => node_user(ex) != Some(argv[2]),
            Verb::SetConfig => !shared_directives(argv)
                .iter()
                .all(|it| is_local(it.as_bytes())),
            Verb::DeleteUsers | Verb::LoadUsers => true,
            Verb::Fetch | Verb::Confirm | Verb::Save => false,
        }
}

/// Notes the site's role for this turn. A transaction may have drafted changes in the former role.
pub(super) fn set_following(ex: &mut Executor, is_following: bool) {
    if std::mem::replace(&mut ex.shared_settings.is_following, is_following) != is_following {
        drafts::conclude(ex, false);
    }
}

pub(super) fn note_problem(ex: &mut Executor, why: Option<String>) {
    let problem = why.map(|it| format!("Cannot take the source's users and settings: {it}"));
    if let Some(text) = &problem
        && problem != ex.shared_settings.follow_problem
    {
        tracing::warn!("{text}");
    }
    ex.shared_settings.follow_problem = problem;
}

/// A user's version is the identifier of its last deletion. Proxies and vouchers use that to tell a
/// new user from a changed one, so it must be equal at both sites.
fn values(ex: &Executor) -> Map {
    let mut values = values_of(&ex.core.config, &ex.access.users);
    for user in ex.access.users.iter() {
        if let version @ 1.. = ex.access.users.last_deletion(user.name()) {
            let key = user_key(user.name());
            let entry = Entry::unversioned(values.value(&key).cloned());
            values.put(key, Entry { version, ..entry });
        }
    }
    let own = node_user(ex).map(user_key);
    values.retain(|key| !is_local(key) && own.as_deref() != Some(key));
    values
}

/// Returns a number that is equal on both sites if the standby has the source's values, or `None`
/// while a change is in flight.
pub fn followed_digest(ex: &Executor) -> Option<u64> {
    if !ex.are_settings_settled() {
        return None;
    }
    let hash = |key: &[u8], value: &[u8]| {
        let hash = PasswordHash::of(&[key, value].join(&b'\n'));
        u64::from_le_bytes(std::array::from_fn(|i| hash.as_bytes()[i]))
    };
    let of_user = |user: &User| {
        let mut key = user_key(user.name());
        key.extend(ex.access.users.last_deletion(user.name()).to_le_bytes());
        hash(&key, &user.describe())
    };
    let (users, cache) = (&ex.access.users, &ex.shared_settings.users_digest);
    let mut sum = match cache.get() {
        Some((version, sum)) if version == ex.access.version() => sum,
        _ => users.iter().fold(0, |sum, it| sum ^ of_user(it)),
    };
    cache.set(Some((ex.access.version(), sum)));
    if let Some((_, user)) = node_user(ex).and_then(|name| users.find(name)) {
        sum ^= of_user(user);
    }
    for it in DIRECTIVES.iter().filter(|it| is_replicated(it.name)) {
        let value = ex.core.config.get(it.name);
        if value != it.default && !is_local(it.name.as_bytes()) {
            sum ^= hash(it.name.as_bytes(), value.as_bytes());
        }
    }
    Some(sum)
}

/// Encodes the values for a standby, with password hashes. Returns `None` while a change is in flight.
pub(crate) fn followed_text(ex: &Executor) -> Option<String> {
    ex.are_settings_settled().then(|| {
        let (mut values, user) = (values(ex), node_user(ex).map(Vec::from));
        values.put(NODE_USER.into(), Entry::unversioned(user));
        values.encode()
    })
}

/// Drafts the differences from the source's [`followed_text`]. A value that this site cannot take
/// is an error, but does not hold back the others.
///
/// The source may have revoked access at any time since `equal_ms`, so the logins since then are
/// [late](super::late_logins).
pub(super) fn draft(ex: &mut Executor, text: &str, equal_ms: Option<u64>) -> Result<(), String> {
    let wanted = Map::decode(text.lines()).filter(|it| it.value(b"user default").is_some());
    let mut wanted = wanted.ok_or("the source has sent malformed settings")?;
    if !ex.shared_settings.is_following || !ex.shared_settings.state.map.is_ordered() {
        return Err("the shard that orders the settings is not a standby".into());
    }
    let their_user = wanted.value(NODE_USER).cloned();
    wanted.retain(|key| key != NODE_USER && !is_local(key));
    ex.show_drafts();
    let (own, mut result, mut changes) = (values(ex), Ok(()), 0);
    for key in wanted.differences(&own) {
        let (before, after) = (own.value(&key).cloned(), wanted.value(&key).cloned());
        let taken = match Subject::of(&key) {
            _ if changes == CHANGES_MAX => break,
            Subject::User(name) => {
                let change = UserChange {
                    before,
                    after,
                    ..UserChange::default()
                };
                let deletion = wanted.get(&key).map_or(0, |it| it.version);
                take_user(ex, name, change, deletion, their_user.as_deref())
            }
            _ => take_directive(ex, &key, after),
        };
        changes += usize::from(taken.is_ok());
        result = result.and(taken.map_err(|why| format!("'{}': {why}", key.escape_ascii())));
    }
    if changes > 0 {
        revoke_removed_nodes(ex);
        drafts::open(ex).backdated_ms = Some(equal_ms.map_or(LONG_AGO, |it| it as i64));
    }
    ex.hide_drafts();
    result
}

fn take_user(
    ex: &mut Executor,
    name: &[u8],
    mut change: UserChange,
    deletion: u64,
    their_user: Option<&[u8]>,
) -> Result<(), String> {
    let rights = |rules: &Option<Vec<u8>>| {
        rules
            .as_deref()
            .map(Rules::parse)
            .map(|it| (it.is_on, it.permissions))
    };
    let may_restrict_nodes = name == b"default"
        && node_user(ex).is_none()
        && their_user.is_some()
        && rights(&change.before) != rights(&change.after);
    if may_restrict_nodes || [node_user(ex), their_user].contains(&Some(name)) {
        return Err("only one site's nodes act as it. Give both the same primaryuser".into());
    }
    match &change.after {
        Some(rules) => {
            let replaced = ex.access.users.replace(ex.core.table, name, rules);
            replaced.map_err(|it| String::from_utf8_lossy(&it).into_owned())?;
            // The table learns of a deletion in the map only when the user is created again.
            let recorded = drafts::open(ex).map.deletions(name).into_iter().max();
            let known = ex.access.users.last_deletion(name);
            if known != deletion || recorded.is_some_and(|it| it != deletion) {
                drafts::set_user(ex, name, None, &mut Default::default());
                let before = change.before.take();
                record_user(
                    ex,
                    name,
                    UserChange {
                        before,
                        ..UserChange::default()
                    },
                );
                drafts::open(ex).map.adopt_deletion(name, deletion);
                drafts::set_user(ex, name, Some(rules), &mut Default::default());
            }
        }
        None => drafts::set_user(ex, name, None, &mut Default::default()),
    }
    record_user(ex, name, change);
    Ok(())
}

fn take_directive(ex: &mut Executor, key: &[u8], value: Option<Vec<u8>>) -> Result<(), String> {
    let it = replicated_directive(key).ok_or("this version does not replicate it")?;
    let before = ex.core.config.get(it.name).as_bytes().to_vec();
    let value = value.unwrap_or_else(|| it.default.into());
    set_directives(ex, &[(it.name, &String::from_utf8_lossy(&value))], None)?;
    drafts::record(
        ex,
        key.into(),
        Some(before),
        Entry::unversioned(Some(value)),
    );
    Ok(())
}
