//! Lists in the [ordered](super::order) map the users that nodes have from elsewhere, such as files.
//!
//! A node keeps such a user until it receives its deletion, however long it is out of contact. The
//! map therefore never forgets those deletions. [`LOCAL_USERS`] has digests of the names, whose
//! collisions only keep a further deletion.

use super::map::LOCAL_USERS;
use super::{Entry, Map, SharedSettings, Subject, drafts};
use crate::executor::Executor;
use holdfast_acl::PasswordHash;
use std::collections::BTreeSet;

/// Limits the list, which never shrinks, to about 1 MiB of text.
const LISTED_MAX: usize = 100_000;

pub(super) fn digest(key: &[u8]) -> u32 {
    let [a, b, c, d, ..] = *PasswordHash::of(key).as_bytes();
    u32::from_le_bytes([a, b, c, d])
}

pub(super) fn listed(map: &Map) -> BTreeSet<u32> {
    let entry = map.get(LOCAL_USERS).into_iter();
    entry.flat_map(|it| &it.commands).copied().collect()
}

/// Returns the digests of this node's users that `map` neither has nor lists.
pub(super) fn unlisted(shared: &SharedSettings, map: &Map) -> Vec<u32> {
    let (listed, mut own) = (listed(map), BTreeSet::new());
    for source in [&shared.state.files, &shared.state.early] {
        for key in source.keys() {
            if matches!(Subject::of(key), Subject::User(name) if name != b"default")
                && source.value(key).is_some()
                && map.get(key).is_none()
            {
                own.insert(digest(key));
            }
        }
    }
    own.difference(&listed).copied().collect()
}

/// Returns whether this node has users to list. It gains none while it replicates one lineage.
pub(super) fn are_due(shared: &mut SharedSettings) -> bool {
    let map = &shared.state.map;
    let lineage = map.order().map(|it| it.lineage);
    if lineage.is_none() || lineage == shared.upkeep.listed_in {
        return false;
    }
    let is_due = listed(map).len() < LISTED_MAX && !unlisted(shared, map).is_empty();
    shared.upkeep.listed_in = lineage.filter(|_| !is_due);
    is_due
}

/// Drafts the addition of this node's users to the list in `latest`.
pub(super) fn list(ex: &mut Executor, latest: &Map) {
    if are_due(&mut ex.shared_settings) {
        let all = listed(latest)
            .into_iter()
            .chain(unlisted(&ex.shared_settings, latest));
        let entry = Entry {
            commands: all.take(LISTED_MAX).collect(),
            ..Entry::unversioned(Some(Vec::new()))
        };
        drafts::open(ex).map.append(LOCAL_USERS.into(), entry);
    }
}
