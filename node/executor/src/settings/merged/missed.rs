//! Detects the merges in which a revocation may miss a user, because its name was forgotten.
//!
//! The [horizon](super::horizon)'s entry has a checksum of all revocations that it has dropped, as
//! its only command digest. A node that was in contact drops the same ones when it receives that
//! entry. If the sums differ, one side may never have had a revocation that is now gone.
//!
//! A forgotten name looks like an unused one, so failing closed would delete all new users. The
//! result is therefore only logged.

use crate::settings::map::{HORIZON, Map, Subject, user_key};
use holdfast_acl::PasswordHash;
use std::collections::BTreeSet;

impl Map {
    /// Returns the checksum of the revocations that this map has forgotten, including those that it
    /// forgets when `other` turns it into `merged`.
    pub(super) fn forgotten_checksum(&self, other: &Map, merged: &Map) -> u32 {
        let keys = self.differences(merged);
        let digests = keys.iter().filter_map(|key| {
            let user = match Subject::of(key) {
                Subject::Revocation(name) if name != b"default" => user_key(name),
                _ => return None,
            };
            let version = self.get(key)?.version;
            let is_forgotten = Some(version) <= merged.forgotten(&user)
                || Some(self.created(&user)?) <= other.forgotten(&user);
            is_forgotten.then(|| {
                let text = [&key[..], &version.to_le_bytes()[..]].concat();
                let [a, b, c, d, ..] = *PasswordHash::of(&text).as_bytes();
                u32::from_le_bytes([a, b, c, d])
            })
        });
        let earlier = self.get(HORIZON).and_then(|it| it.commands.first());
        digests.fold(earlier.copied().unwrap_or(0), u32::wrapping_add)
    }

    /// Returns the users that a revocation may have missed when this map and `other` became
    /// `merged`, or `None` if no revocation was missed. The set lacks the users that only other
    /// nodes know, so it can be empty. `files` has the values in this node's files.
    pub(super) fn missed_users(
        &self,
        other: &Map,
        merged: &Map,
        files: &Map,
    ) -> Option<BTreeSet<String>> {
        let own_sum = self.forgotten_checksum(other, merged);
        let other_sum = other.forgotten_checksum(self, merged);
        if own_sum == other_sum {
            return None;
        }
        let sides = [(self, own_sum), (other, other_sum)];
        let is_exposed = |key: &[u8]| match merged.created(key) {
            None => other_sum != 0 && files.value(key).is_some(),
            created => {
                merged.effective(key).is_some()
                    && (sides.iter()).any(|(map, sum)| *sum != 0 && map.created(key) != created)
            }
        };
        let keys = merged.keys().chain(files.keys());
        let names = BTreeSet::from_iter(keys.filter_map(|key| match Subject::of(key) {
            Subject::User(name) if name != b"default" && is_exposed(key) => {
                Some(String::from_utf8_lossy(name).into_owned())
            }
            _ => None,
        }));
        let has_new_node = (sides.iter()).any(|(map, sum)| *sum == 0 && map.get(HORIZON).is_none());
        (!has_new_node || !names.is_empty()).then_some(names)
    }
}
