//! Makes revoked access win over concurrent changes of a user, without clocks.
//!
//! A change writes the whole user under `user NAME`, and the highest version wins. For each thing
//! that it takes away, it also writes a *revocation*:
//!
//! ```text
//! key      revoked NAME TAG    the tag stands for the process and the thing
//! version  that of the change that made it
//! value    STAMP THING         the stamp is the highest version of a change that has seen it
//! commands FLAG WRITER         1 if a command made it, rather than a file, and the process
//! ```
//!
//! Each change stamps all revocations of its user that the node has. The winning entry has the
//! highest version of all changes, so it has seen a revocation exactly if the stamp equals its
//! version. Otherwise the revocation is *pending*, and [`Map::effective`] subtracts it from the
//! entry. The next change starts from that result, and may deliberately grant the access again.
//!
//! These are ordinary entries, so the merge stays a maximum per key, and the effective user is a
//! function of the map. Releases without revocations store and forward them. Their own changes
//! stamp nothing, and are taken as they are.

use crate::settings::map::{Entry, FIRST_VERSION, Map, Subject, TAG_DIGITS, user_key};
use crate::settings::revocations::{Revoked, UserChange, stamped};
use crate::settings::rules::Rules;
use holdfast_acl::PasswordHash;
use std::sync::Arc;

/// The bits below this are random, so that concurrent changes have different versions.
const STEP: u64 = 1 << 22;
/// A change that takes something away advances the version by multiples of this. It then normally
/// wins whole, with the password or the new user that came with it. Safety does not depend on that.
pub(super) const LEAP: u64 = STEP << 6;

impl Revoked {
    fn leaps(&self) -> u64 {
        match self {
            Revoked::User => 32,
            Revoked::Password(_) => 4,
            Revoked::Enabled | Revoked::Open | Revoked::AllBut(_) => 1,
            Revoked::Checkpoint(_) => 0,
        }
    }
}

impl Entry {
    /// Returns whether this change of a user has stamped the revocations that it has seen. Such an
    /// entry repeats its version after its commands, which other releases do not keep up.
    pub(super) fn has_stamped(&self) -> bool {
        self.version >= FIRST_VERSION && self.commands.last() == Some(&(self.version as u32))
    }

    /// Returns the [`writer_id`] of the process that made this revocation.
    pub(super) fn writer(&self) -> u32 {
        self.commands.get(1).copied().unwrap_or(0)
    }

    pub(super) fn is_checkpoint(&self) -> bool {
        let mut words = self.value.iter().flat_map(|it| it.split(|c| *c == b' '));
        words.nth(1) == Some(b"checkpoint")
    }
}

/// Identifies a process without revealing its secret number.
pub(super) fn writer_id(writer: u64) -> u32 {
    let [a, b, c, d, ..] = *PasswordHash::of(&writer.to_le_bytes()).as_bytes();
    u32::from_le_bytes([a, b, c, d])
}

impl Map {
    /// Returns whether the user's entry was written without knowledge of a revocation.
    fn is_pending(&self, name: &[u8], stamp: u64) -> bool {
        let user = self.get(&user_key(name));
        user.is_some_and(|it| it.has_stamped() && it.version != stamp)
    }

    fn pending(&self, name: &[u8]) -> Vec<Revoked> {
        let all = self.revocations(name);
        let pending = all.filter(|(_, entry, stamp, _)| {
            self.is_pending(name, *stamp) && (!entry.is_checkpoint() || self.is_active(name, entry))
        });
        pending.map(|(.., revoked)| revoked).collect()
    }

    /// Returns the keys of the revocations that take the same thing from a user as `key` does.
    pub(super) fn equal_revocations(
        &self,
        name: &[u8],
        key: &[u8],
    ) -> impl Iterator<Item = &Vec<u8>> {
        let thing = self.get(key).and_then(Revoked::decode).map(|it| it.1);
        let equal = self
            .revocations(name)
            .filter(move |it| Some(&it.3) == thing.as_ref());
        equal.map(|it| it.0)
    }

    /// Returns the value of a key. For a user, the pending revocations are subtracted.
    pub(super) fn without_pending(&self, key: &[u8]) -> Option<Vec<u8>> {
        let value = self.value(key)?;
        let Subject::User(name) = Subject::of(key) else {
            return Some(value.clone());
        };
        let (mut rules, pending) = (Rules::parse(value), self.pending(name));
        if pending.is_empty() {
            return Some(value.clone());
        }
        let had_credentials = rules.has_credentials();
        let mut replacements = Vec::new();
        for revoked in &pending {
            match revoked {
                Revoked::User => return None,
                Revoked::Enabled => rules.is_on = false,
                Revoked::Open => rules.is_open = false,
                Revoked::Password(hash) => rules.passwords.retain(|it| it != hash),
                Revoked::AllBut(kept) => replacements.push(kept),
                Revoked::Checkpoint(_) => {
                    (rules.is_on, rules.is_open) = (false, false);
                    rules.passwords.clear();
                }
            }
        }
        let shares =
            |rules: &Rules, kept: &[String]| rules.passwords.iter().any(|it| kept.contains(it));
        let (mut is_replacement, mut was_cleared, mut has_forgotten) = (false, false, false);
        for (_, entry, stamp, revoked) in self.revocations(name) {
            has_forgotten |= entry.is_checkpoint() && self.is_active(name, entry);
            was_cleared |= revoked == Revoked::User || revoked == Revoked::AllBut(Vec::new());
            is_replacement |= !self.is_pending(name, stamp)
                && matches!(revoked, Revoked::AllBut(kept) if shares(&rules, &kept));
        }
        let mut new = replacements.iter().copied().flatten();
        let new = new.find(|it| !self.has_revoked(name, it));
        // Of two concurrent replacements of all passwords, one must remain.
        let is_default = name == b"default";
        let may_lose_all = !is_replacement && new.is_some() && !(is_default && has_forgotten);
        for kept in &replacements {
            rules.is_open = false;
            if may_lose_all || kept.is_empty() || shares(&rules, kept) {
                rules.passwords.retain(|it| kept.contains(it));
            }
        }
        // The new password may predate a deletion, a removal of all passwords, or its own
        // forgotten revocation.
        let may_restore =
            !was_cleared || is_default && replacements.iter().all(|kept| !kept.is_empty());
        if had_credentials && !rules.has_credentials() && may_restore && !has_forgotten {
            rules.passwords.extend(new.cloned());
        }
        Some(rules.describe())
    }

    /// Records a change of a user, and returns the keys of its revocations. `writer` is a secret
    /// random number of this process, and `random` a fresh one.
    pub(super) fn change_user(
        &mut self,
        name: &[u8],
        change: UserChange,
        writer: u64,
        random: u64,
    ) -> Vec<Vec<u8>> {
        let (key, revoked) = (user_key(name), change.revoked());
        // Counting the pending ones lets a change win over those that have seen fewer.
        let leaps: u64 = revoked
            .iter()
            .chain(&self.pending(name))
            .map(Revoked::leaps)
            .sum();
        let removes_password = revoked.iter().any(|it| matches!(it, Revoked::Password(_)));
        let replaces = change.intent.replaces_passwords && removes_password;
        let leaps = match change.intent.is_from_file && change.after.is_some() {
            // An edit may be older than it looks, so a command that removes a password outranks it.
            true => leaps.min(4),
            false => leaps + 8 * u64::from(replaces) + u64::from(change.intent.narrows),
        };
        let previous = self.get(&key).map_or(0, |it| it.version).max(self.floor());
        let step = STEP + leaps * LEAP + random % STEP;
        let version = (previous - previous % STEP).saturating_add(step);
        let seen = self.revocations(name);
        let mut entries: Vec<_> = seen
            .map(|(key, old, _, revoked)| (key.clone(), stamped(old, version, &revoked)))
            .collect();
        let new = Entry {
            version,
            has_grace: change.has_grace,
            commands: vec![u32::from(!change.intent.is_from_file), writer_id(writer)],
            ..Entry::default()
        };
        let is_continued = change.before.is_some() && change.after.is_some();
        let entry = Entry {
            version,
            value: change.after,
            has_grace: change.has_grace,
            commands: [change.commands, self.trailer(&key, version, is_continued)].concat(),
        };
        entries.push((key, Arc::new(entry)));
        for (key, entry) in entries {
            self.0.insert(key, entry);
        }
        let keys = revoked
            .iter()
            .map(|it| self.add_revocation(name, writer, &new, it));
        let keys = keys.collect();
        if revoked == [Revoked::User] {
            // The previous deletion is no longer needed.
            self.drop_covered_of(name);
        }
        keys
    }

    /// Adds `entry` with `revoked` as its value, and returns its key.
    pub(super) fn add_revocation(
        &mut self,
        name: &[u8],
        writer: u64,
        entry: &Entry,
        revoked: &Revoked,
    ) -> Vec<u8> {
        // Keys appear in logs, and must not allow guessing a password.
        let tag = PasswordHash::of(format!("{writer} {}", revoked.encode()).as_bytes()).to_hex();
        let key = [b"revoked ", name, b" ", &tag.as_bytes()[..TAG_DIGITS]].concat();
        self.0
            .insert(key.clone(), stamped(entry, entry.version, revoked));
        key
    }
}
