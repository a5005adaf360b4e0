//! Replaces this node's copy of the [ordered](super::order) map with a later one.

use super::{Entry, Map, Order, SharedSettings, Subject, local_users, node_login};
use crate::executor::Executor;
use holdfast_ids::NodeId;

/// A node that has not joined counts versions from 0. Later ones are at least the Unix time in
/// milliseconds.
const EARLY_VERSIONS: u64 = 1 << 32;

/// Returns whether a map at `new` supersedes this node's.
pub(super) fn accepts(ex: &Executor, new: Order) -> bool {
    let SharedSettings {
        state, standing, ..
    } = &ex.shared_settings;
    // When two systems meet, the one that keeps slot 0 keeps its users.
    let is_of_system = standing.first_shard == Some(new.shard) || !standing.is_attached;
    match state.map.order() {
        Some(own) if own.lineage == new.lineage => own < new,
        Some(own) => is_of_system && (own.shard != new.shard || own < new),
        None => is_of_system || state.map.is_closed() || ex.core.finalized.is_complete(),
    }
}

/// Returns whether `map` has only changes from before node `me` joined, which no other node has seen.
fn is_private(map: &Map, me: NodeId) -> bool {
    let is_early = |key: &Vec<u8>| match Subject::of(key) {
        Subject::User(_) | Subject::Directive => {
            map.get(key).is_some_and(|it| it.version < EARLY_VERSIONS)
        }
        _ => true,
    };
    // An exchange adds the other node's key.
    let login = node_login(me).into_bytes();
    !map.is_ordered() && map.node_keys().all(|it| *it.0 == login) && map.keys().all(is_early)
}

/// Makes `map` this node's copy. Returns the keys that have to be applied.
pub(super) fn replace(shared: &mut SharedSettings, map: Map, is_server: bool) -> Vec<Vec<u8>> {
    let own = &shared.state.map;
    let may_miss_deletions = own.is_ordered()
        && own.is_far_behind(&map)
        && !local_users::unlisted(shared, own).is_empty();
    let state = &mut shared.state;
    let old = std::mem::replace(&mut state.map, map);
    let lineage = |map: &Map| map.order().map(|it| it.lineage);
    let was_private = is_private(&old, shared.standing.me);
    // The new map cannot have deleted a key that was private, or any key if it has no horizon.
    let is_joining =
        lineage(&old) != lineage(&state.map) && (was_private || state.map.horizon().is_none());
    // A server takes over a node's own changes, but not those of the node's previous system.
    state.is_early_local |= is_server && is_joining && !was_private;
    if old.is_ordered() && !old.is_blank() && lineage(&old) != lineage(&state.map) {
        tracing::warn!(
            "The owner of slot 0 comes from another cluster, whose users and settings now apply. \
             Check ACL LIST on each node"
        );
    } else if may_miss_deletions {
        tracing::warn!(
            "Deleted users were forgotten while this node was out of contact, so it may keep a \
             deleted user that only its own files declare. Check ACL LIST"
        );
    }
    let keys = state.map.differences(&old);
    for key in keys.iter().filter(|key| state.map.get(key).is_none()) {
        match Subject::of(key) {
            Subject::User(_) | Subject::Directive if is_joining => {
                state
                    .early
                    .put(key.clone(), Entry::unversioned(old.effective(key)));
            }
            // The files must not bring back a user whose deletion is forgotten.
            Subject::User(name) if name != b"default" && state.files.value(key).is_some() => {
                state.early.put(key.clone(), Entry::default());
                shared.upkeep.renewals.insert(key.clone());
            }
            Subject::User(name) if name != b"default" => state.files.remove(key),
            _ => {}
        }
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::super::map::user_key;
    use super::*;

    fn ordered(lineage: u64) -> Map {
        let mut map = Map::default();
        map.set_order(Order {
            lineage,
            epoch: 1,
            shard: Default::default(),
            revision: 1,
            id: 0,
        });
        map
    }

    /// Returns whether a server's node keeps a user of its map `old`, and whether only for itself.
    fn join(mut old: Map, new: Map) -> (bool, bool) {
        let (mut shared, key) = (SharedSettings::default(), user_key(b"app"));
        let entry = || Entry::unversioned(Some(b"on".into()));
        old.put(key.clone(), entry());
        shared.state.files.put(key.clone(), entry());
        shared.state.map = old;
        replace(&mut shared, new, true);
        let state = &shared.state;
        (state.early.value(&key).is_some(), state.is_early_local)
    }

    #[test]
    fn a_joining_node_publishes_only_the_changes_that_it_made_alone() {
        let mut forgetful = ordered(1);
        (0..2).for_each(|_| forgetful.forget_deletions(&Map::default()));
        let with_key_of = |login: &str| {
            let mut map = Map::default();
            map.put(login.into(), Entry::unversioned(Some(b"hash".into())));
            map
        };
        let merged = with_key_of("node other");
        let attached = with_key_of(&node_login(SharedSettings::default().standing.me));
        assert_eq!(join(attached, forgetful.clone()), (true, false));
        assert_eq!(join(Map::default(), ordered(1)), (true, false));
        assert_eq!(join(Map::default(), forgetful.clone()), (true, false));
        // The map of a lone member, fetched for a join that was never completed.
        let mut fetched = Map::default();
        let entry = Entry {
            version: 1_700_000_000_000,
            ..Entry::default()
        };
        fetched.put(user_key(b"app"), entry);
        assert_eq!(join(fetched, forgetful.clone()), (false, false));
        assert_eq!(join(ordered(2), ordered(1)), (true, true));
        assert_eq!(join(merged.clone(), ordered(1)), (true, true));
        assert_eq!(join(merged, forgetful), (false, false));
    }
}
