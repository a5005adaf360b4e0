//! Replaces this node's copy of the [ordered](super::order) map with a later one.

use super::{Entry, Map, Order, SharedSettings, Subject, local_users};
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
pub(super) fn replace(shared: &mut SharedSettings, map: Map) -> Vec<Vec<u8>> {
    let own = &shared.state.map;
    let may_miss_deletions = own.is_ordered()
        && own.is_far_behind(&map)
        && !local_users::unlisted(shared, own).is_empty();
    let state = &mut shared.state;
    let old = std::mem::replace(&mut state.map, map);
    let lineage = |map: &Map| map.order().map(|it| it.lineage);
    // Without a horizon, the map has never had the keys that it lacks.
    let is_joining = lineage(&old) != lineage(&state.map) && state.map.horizon().is_none();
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
