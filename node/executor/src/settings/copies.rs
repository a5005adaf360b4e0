//! Replaces this node's copy of the [ordered](super::order) map with a later one.

use super::{Entry, Map, Order, SharedSettings, Subject, local_users, node_login};
use crate::executor::Executor;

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

/// Makes `map` this node's copy. Returns the keys that have to be applied.
pub(super) fn replace(shared: &mut SharedSettings, map: Map, is_server: bool) -> Vec<Vec<u8>> {
    let own = &shared.state.map;
    let may_miss_deletions = own.is_ordered()
        && own.is_far_behind(&map)
        && !local_users::unlisted(shared, own).is_empty();
    let state = &mut shared.state;
    let old = std::mem::replace(&mut state.map, map);
    let lineage = |map: &Map| map.order().map(|it| it.lineage);
    let is_joining = lineage(&old) != lineage(&state.map);
    // An exchange adds the other node's key.
    let login = node_login(shared.standing.me).into_bytes();
    let was_private = old.node_keys().all(|it| *it.0 == login);
    if old.is_ordered() && !old.is_blank() && is_joining {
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
    let (keys, was_local) = (state.map.differences(&old), state.is_early_local);
    for key in keys.iter().filter(|key| state.map.get(key).is_none()) {
        let is_own = !old.is_ordered() && state.settled.get(key).is_some();
        // A map with a horizon may have forgotten the deletion of any key that it has ever had.
        let is_new = state.map.horizon().is_none() || is_own && was_private;
        match Subject::of(key) {
            Subject::User(_) | Subject::Directive if is_joining && is_new => {
                // A server takes over a node's own changes, but not those of its previous system.
                state.is_early_local |= is_server && !is_own;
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
    if state.is_early_local && !was_local {
        tracing::warn!(
            "The users and settings that this node had before it joined apply only to it. \
             Repeat the commands that all nodes need"
        );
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
    fn join(mut old: Map, is_own: bool, new: &Map) -> (bool, bool) {
        let (mut shared, key) = (SharedSettings::default(), user_key(b"app"));
        let entry = || Entry::unversioned(Some(b"on".into()));
        old.put(key.clone(), entry());
        shared.state.files.put(key.clone(), entry());
        shared.state.map = old;
        if is_own {
            shared.state.mark_settled(&key, None);
        }
        replace(&mut shared, new.clone(), true);
        let state = &shared.state;
        (state.early.value(&key).is_some(), state.is_early_local)
    }

    #[test]
    fn a_joining_node_publishes_only_the_changes_that_it_made_alone() {
        let (published, local, dropped) = ((true, false), (true, true), (false, false));
        let (complete, mut forgetful) = (ordered(1), ordered(1));
        (0..2).for_each(|_| forgetful.forget_deletions(&Map::default()));
        let with_key_of = |login: &str| {
            let mut map = Map::default();
            map.put(login.into(), Entry::unversioned(Some(b"hash".into())));
            map
        };
        let attached = with_key_of(&node_login(SharedSettings::default().standing.me));
        for alone in [Map::default(), attached] {
            assert_eq!(join(alone.clone(), true, &complete), published);
            assert_eq!(join(alone, true, &forgetful), published);
        }
        let merged = with_key_of("node other");
        assert_eq!(join(merged.clone(), true, &complete), published);
        assert_eq!(join(merged.clone(), true, &forgetful), dropped);
        // A founder has no key until a second node has joined.
        for fetched in [Map::default(), merged] {
            assert_eq!(join(fetched.clone(), false, &complete), local);
            assert_eq!(join(fetched, false, &forgetful), dropped);
        }
        assert_eq!(join(ordered(2), true, &complete), local);
    }

    #[test]
    fn a_joining_node_reports_only_the_changes_that_lose_their_effect() {
        let entry = |value: &str| Entry::unversioned(Some(value.into()));
        let (mut shared, mut new) = (SharedSettings::default(), ordered(1));
        for (name, theirs) in [("kept", None), ("equal", Some("on")), ("lost", Some("off"))] {
            let [early, settled] = ["early", "settled"].map(|it| format!("user {it}-{name}"));
            shared.state.early.put(early.clone().into(), entry("on"));
            shared.state.map.put(settled.clone().into(), entry("on"));
            shared.state.mark_settled(settled.as_bytes(), None);
            if let Some(value) = theirs {
                new.put(early.into(), entry(value));
                new.put(settled.into(), entry(value));
            }
        }
        let unshared = shared.state.unshared_changes(&new);
        replace(&mut shared, new, true);
        assert_eq!(
            shared.state.overridden(&unshared),
            [b"user early-lost".as_slice(), b"user settled-lost"]
        );
        // A later change of a shared key is an ordinary one.
        let unshared = shared.state.unshared_changes(&ordered(1));
        assert!(unshared.get(b"user settled-equal").is_none());
    }
}
