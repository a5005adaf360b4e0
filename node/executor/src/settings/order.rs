//! A map whose changes one shard's log has ordered.
//!
//! ```text
//! key      order
//! version  the revision of the last change
//! value    LINEAGE EPOCH SHARD ID
//! ```
//!
//! Without a value, this entry marks a [merged](super::merged) map that is about to be converted.

use super::local_users;
use super::map::{Entry, HORIZON, Map, ORDER, Subject, TAG_DIGITS, user_key};
use super::revocations::{Revoked, UserChange, keys_of, stamped};
use holdfast_ids::ShardId;

/// How many revocations of a user are kept. A rotation of its password makes one.
const REVOCATIONS_MAX: usize = 64;

/// A map's place in the order of changes. Only places of one lineage are comparable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Order {
    /// Chosen at random by the conversion.
    pub lineage: u64,
    /// Increases whenever a shard takes over.
    pub epoch: u64,
    /// The shard that orders the changes of this epoch.
    pub shard: ShardId,
    pub revision: u64,
    /// A random number that distinguishes competing proposals for a revision.
    pub id: u64,
}

impl Map {
    /// Returns whether only a log may change the users and directives.
    pub fn is_closed(&self) -> bool {
        self.get(ORDER).is_some()
    }

    pub fn is_ordered(&self) -> bool {
        self.value(ORDER).is_some()
    }

    /// Returns whether the map has no users, directives or node keys.
    pub fn is_blank(&self) -> bool {
        self.keys().all(|key| key == ORDER)
    }

    pub fn order(&self) -> Option<Order> {
        let mut words = str::from_utf8(self.value(ORDER)?).ok()?.split(' ');
        Some(Order {
            lineage: words.next()?.parse().ok()?,
            epoch: words.next()?.parse().ok()?,
            shard: ShardId::parse(words.next()?.as_bytes())?,
            id: words.next()?.parse().ok()?,
            revision: self.get(ORDER)?.version,
        })
    }

    pub(super) fn set_order(&mut self, order: Order) {
        let Order {
            lineage,
            epoch,
            shard,
            revision,
            id,
        } = order;
        let mut entry = Entry::unversioned(Some(format!("{lineage} {epoch} {shard} {id}").into()));
        entry.version = revision;
        self.0.insert(ORDER.into(), entry.into());
    }

    /// Gives `entry` the next revision, and returns that.
    pub(super) fn append(&mut self, key: Vec<u8>, entry: Entry) -> u64 {
        let mut order = self.get(ORDER).cloned().unwrap_or_default();
        let version = order.version.saturating_add(1);
        order.version = version;
        self.0.insert(ORDER.into(), order.into());
        self.0.insert(key, Entry { version, ..entry }.into());
        version
    }

    /// Appends a change of a user, with its revocations.
    pub(super) fn append_user(&mut self, name: &[u8], change: UserChange) {
        let (lost, has_grace) = (change.revoked(), change.has_grace);
        let is_repeat = change.after.is_some() && change.before == change.after;
        let user = Entry {
            version: 0,
            value: change.after,
            has_grace,
            commands: change.commands,
        };
        let revocation = Entry {
            version: self.append(user_key(name), user),
            value: None,
            has_grace,
            commands: vec![u32::from(!change.intent.is_from_file)],
        };
        for revoked in lost {
            // Logins between a revocation and its repetition are late.
            if !is_repeat || !self.revocations(name).any(|it| it.3 == revoked) {
                let key = self.key_for(name, &revoked);
                self.0.insert(key, stamped(&revocation, 0, &revoked));
            }
        }
    }

    /// Returns the key for a new revocation: that of one which it supersedes, or of the oldest.
    fn key_for(&self, name: &[u8], revoked: &Revoked) -> Vec<u8> {
        let all = Vec::from_iter(self.revocations(name));
        let superseded = all.iter().find(|it| {
            it.3 == *revoked || matches!((&it.3, revoked), (Revoked::AllBut(_), Revoked::AllBut(_)))
        });
        let oldest = all
            .iter()
            .filter(|it| it.3 != Revoked::User)
            .min_by_key(|it| it.1.version);
        match superseded.or(oldest.filter(|_| all.len() >= REVOCATIONS_MAX)) {
            Some((key, ..)) => key.to_vec(),
            None => [
                keys_of(name).start,
                format!("{:0TAG_DIGITS$x}", all.len()).into(),
            ]
            .concat(),
        }
    }

    /// Drops the tombstones from before the previous call, except for [`local_users`] and the users
    /// in `files`.
    pub(super) fn forget_deletions(&mut self, files: &Map) {
        let (old, horizon) = (self.clone(), self.get(HORIZON).map(|it| it.version));
        self.append(
            HORIZON.into(),
            Entry::unversioned(horizon.map(|it| it.to_string().into())),
        );
        let listed = local_users::listed(&old);
        for (key, entry) in old.0.iter() {
            if entry.value.is_none()
                && Some(entry.version) <= horizon
                && key != HORIZON
                && files.value(key).is_none()
                && !listed.contains(&local_users::digest(key))
            {
                self.remove(key);
                if let Subject::User(name) = Subject::of(key) {
                    old.revocations(name).for_each(|it| self.remove(it.0));
                }
            }
        }
    }
}
