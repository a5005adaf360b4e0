//! The merge of release 1.0, which nodes use until their map is [ordered](super::order).
//!
//! Each node changes its own map, and the entry with the highest version wins. `stamps` lets a
//! revocation win over concurrent changes. `horizon` and `checkpoints` bound the map, and `missed`
//! detects when that may have lost a revocation. Of two concurrent changes of permissions, one is lost.
//!
//! The functions in this file are the whole interface. None has any effect on an ordered map.

mod checkpoints;
mod horizon;
mod missed;
#[cfg(test)]
mod models;
mod stamps;
#[cfg(test)]
mod tests;

use super::map::{FIRST_VERSION, users_of};
use super::{Entry, Map, SharedSettings, Subject, UserChange, node_login, user_key};
use crate::core::host::Now;
use crate::executor::Executor;
use tracing::warn;

/// Merges another node's map into this node's. Returns the keys that have to be applied.
pub(super) fn receive(ex: &mut Executor, map: &Map) -> Vec<Vec<u8>> {
    let shared = &mut ex.shared_settings;
    let old = shared.state.map.clone();
    shared.state.map.receive(map.clone());
    // Earlier releases send the forgotten revocations again with every map.
    if ex.core.finalized.reaches_1_0() || old.floor() != map.floor() {
        shared.warn_of_missed_revocations(&old, map);
    }
    let (new, keys) = (&shared.state.map, shared.state.map.differences(&old));
    let users = Vec::from_iter(users_of(&keys).into_iter().map(user_key));
    warn_of_lost_access(&old, new, users.iter());
    shared.keep_needed_tombstones(&old);
    keys
}

/// Returns whether a revocation takes nothing away yet. A checkpoint that arrives active stands for
/// missed revocations.
pub(super) fn is_dormant(map: &Map, name: &[u8], revocation: &Entry) -> bool {
    revocation.is_checkpoint() && !map.is_active(name, revocation)
}

/// Returns a map with the values that are in effect, and a version that none of its entries exceeds.
pub(super) fn convert(old: &Map) -> (Map, u64) {
    let (mut new, mut highest) = (old.clone(), FIRST_VERSION);
    for (key, entry) in old.0.iter() {
        highest = highest.max(entry.version);
        match Subject::of(key) {
            Subject::User(_) if entry.value.is_some() => {
                let value = old.effective(key);
                let entry = Entry {
                    version: entry.version,
                    has_grace: entry.has_grace && value == entry.value,
                    commands: commands_of(entry),
                    value,
                };
                new.0.insert(key.clone(), entry.into());
            }
            Subject::Revocation(_) if entry.is_checkpoint() => new.remove(key),
            _ => {}
        }
    }
    (new, highest)
}

/// Returns whether the conversion of `own` has missed one of its changes.
pub(super) fn is_missed(own: &Map, converted: &Map) -> bool {
    let differs = |key: &Vec<u8>| {
        matches!(Subject::of(key), Subject::User(_) | Subject::Directive)
            && converted
                .get(key)
                .is_none_or(|it| it.value != value(own, key))
    };
    !own.is_ordered() && own.keys().any(differs)
}

/// Returns the value of a key, without what concurrent changes have revoked.
pub(super) fn value(map: &Map, key: &[u8]) -> Option<Vec<u8>> {
    map.without_pending(key)
}

/// Returns the digests in [`Entry::commands`].
pub(super) fn commands_of(entry: &Entry) -> Vec<u32> {
    entry.split_commands().0.into()
}

/// Returns whether a user's entry comes from a release that records no revocations.
pub(super) fn lacks_revocations(map: &Map, user: &Entry) -> bool {
    !map.is_ordered() && !user.has_stamped()
}

/// Lets the map forget old deletions, if it has many.
pub(super) fn compact(shared: &mut SharedSettings, is_convenient: bool) {
    let map = &mut shared.state.map;
    if !map.is_closed() && shared.sizes.needs_compaction(map, is_convenient) {
        let old = map.clone();
        map.compact();
        shared.keep_needed_tombstones(&old);
        let state = &mut shared.state;
        state.settled.retain(|key| state.map.get(key).is_some());
    }
}

/// Adds the hash of this node's key, once the node may need it to log in.
pub(super) fn register_key(shared: &mut SharedSettings, has_password: bool, now: Now) {
    let (state, standing) = (&mut shared.state, &shared.standing);
    if state.map.is_ordered() || !standing.is_attached || state.map.is_blank() && !has_password {
        return;
    }
    let login = node_login(standing.me).into_bytes();
    let entry = Entry {
        version: now.unix_ms(),
        ..Entry::unversioned(Some(state.key_hash()))
    };
    if state.map.value(&login) != entry.value.as_ref() {
        state.map.put(login, entry);
    }
}

/// Adds a local change to the map. A node that has not joined yet must not override the system:
/// its changes get the lowest version, and in a cluster they are kept out of the map.
pub(super) fn record(ex: &mut Executor, key: Vec<u8>, mut entry: Entry) {
    let SharedSettings {
        state, standing, ..
    } = &mut ex.shared_settings;
    if standing.is_attached {
        entry.version = ex.core.now.unix_ms();
        state.map.put(key, entry);
    } else if ex.core.settings.mode.is_durable_server() {
        state.mark_settled(&key, entry.value.as_ref());
        state.map.put(key, entry);
    } else {
        state.early.put(key, entry);
    }
}

/// Returns whether [`share_user`] applies, because the node has joined or has fetched this user.
pub(super) fn takes_user(shared: &SharedSettings, key: &[u8]) -> bool {
    shared.standing.is_attached || shared.state.map.get(key).is_some_and(Entry::has_stamped)
}

/// Adds a change of a user to the map, with the revocations that it implies.
pub(super) fn share_user(ex: &mut Executor, name: &[u8], change: UserChange) {
    let (shared, exists) = (&mut ex.shared_settings, change.after.is_some());
    let (is_repeat, now) = (exists && change.before == change.after, ex.core.now);
    let random = ex.core.host.seed();
    for key in (shared.state.map).change_user(name, change, shared.writer, random) {
        // Logins between a revocation and its repetition are late.
        let earlier = shared.state.map.equal_revocations(name, &key);
        let earlier = earlier.filter_map(|it| shared.time_of(it, now)).max();
        let at_ms = earlier
            .filter(|_| is_repeat)
            .unwrap_or(now.mono_ms() as i64);
        shared.revoked_at.insert(key, at_ms);
    }
    let map = &mut shared.state.map;
    let interval = map.checkpoint_interval(ex.core.finalized.reaches_1_0());
    map.add_checkpoint(name, shared.writer, interval);
    if exists {
        (ex.access.users).set_deletions(name, shared.state.map.deletions(name));
    }
}

/// Logs the users that a merge has left with less access than their latest change gave them.
fn warn_of_lost_access<'a>(old: &Map, new: &Map, keys: impl Iterator<Item = &'a Vec<u8>>) {
    for key in keys {
        let value = new.effective(key);
        if (new.get(key).is_none() || value.as_ref() != new.value(key))
            && value != old.effective(key)
        {
            warn!(
                "'{}' has lost access that another node may have revoked while the nodes were out \
                 of contact. Check it with ACL GETUSER",
                String::from_utf8_lossy(key)
            );
        }
    }
}

impl SharedSettings {
    /// Logs the users that may have kept revoked access in the merge of `old` and `other`.
    fn warn_of_missed_revocations(&self, old: &Map, other: &Map) {
        // A node that is joining, or knows only its own key, has not been out of contact.
        let files = match self.standing.is_attached && old.node_keys().count() != 1 {
            true => &self.state.files,
            false => &Map::default(),
        };
        let Some(names) = old.missed_users(other, &self.state.map, files) else {
            return;
        };
        warn!(
            "Deleted users were forgotten while nodes were out of contact, so a revocation from \
             that time may have missed a user that is new or only declared in a file. Check ACL \
             LIST on each node"
        );
        for name in names {
            warn!(
                "User '{name}' may have kept access that was revoked while nodes were out of \
                 contact. Check it with ACL GETUSER"
            );
        }
    }

    /// Records again the forgotten deletions of users that this node's files would bring back.
    fn keep_needed_tombstones(&mut self, old: &Map) {
        let (state, is_attached) = (&mut self.state, self.standing.is_attached);
        let mut forgotten = old.differences(&state.map);
        forgotten.retain(|key| is_attached && state.map.get(key).is_none());
        for key in forgotten {
            match state.files.value(&key) {
                Some(_) => state.map.renew_tombstone(&key),
                None => state.files.remove(&key),
            }
        }
    }
}
