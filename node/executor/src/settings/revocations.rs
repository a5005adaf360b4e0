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

use super::checkpoints::Seen;
use super::map::{Entry, Map, Subject, TAG_DIGITS, user_key};
use super::rules::Rules;
use holdfast_acl::{PasswordHash, User};
use holdfast_raft_log::injected_bugs::injected;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

/// Logical versions start above any Unix time in milliseconds.
pub(crate) const FIRST_VERSION: u64 = 1 << 50;
/// The bits below this are random, so that concurrent changes have different versions.
const STEP: u64 = 1 << 22;
/// A change that takes something away advances the version by multiples of this. It then normally
/// wins whole, with the password or the new user that came with it. Safety does not depend on that.
pub(crate) const LEAP: u64 = STEP << 6;

/// What a revocation takes away.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Revoked {
    User,
    /// The flag `on`.
    Enabled,
    /// The flag `nopass`.
    Open,
    Password(String),
    /// `nopass`, and all passwords except these.
    AllBut(Vec<String>),
    /// Nothing, or all access once it is active. See [`super::checkpoints`].
    Checkpoint(Seen),
}

impl Revoked {
    fn encode(&self) -> String {
        match self {
            Revoked::User => "user".into(),
            Revoked::Enabled => "on".into(),
            Revoked::Open => "nopass".into(),
            Revoked::Password(hash) => format!("password {hash}"),
            Revoked::AllBut(hashes) => format!("all-but {}", hashes.join(" ")),
            Revoked::Checkpoint(seen) => {
                let words = seen.iter().map(|(id, version)| format!("{id}:{version}"));
                format!("checkpoint {}", Vec::from_iter(words).join(" "))
            }
        }
    }

    /// Returns the stamp and the thing in a revocation's entry.
    pub fn decode(entry: &Entry) -> Option<(u64, Revoked)> {
        let text = std::str::from_utf8(entry.value.as_ref()?).ok()?;
        let mut words = text.split_whitespace();
        let stamp = u64::from_str_radix(words.next()?, 16).ok()?;
        let revoked = match words.next()? {
            "user" => Revoked::User,
            "on" => Revoked::Enabled,
            "nopass" => Revoked::Open,
            "password" => Revoked::Password(words.next()?.into()),
            "all-but" => Revoked::AllBut(words.map(String::from).collect()),
            "checkpoint" => {
                let pair = |word: &str| {
                    let (id, version) = word.split_once(':')?;
                    id.parse().ok().zip(version.parse().ok())
                };
                Revoked::Checkpoint(words.map(pair).collect::<Option<_>>()?)
            }
            _ => return None,
        };
        Some((stamp, revoked))
    }

    fn leaps(&self) -> u64 {
        match self {
            Revoked::User => 32,
            Revoked::Password(_) => 4,
            Revoked::Enabled | Revoked::Open | Revoked::AllBut(_) => 1,
            Revoked::Checkpoint(_) => 0,
        }
    }
}

/// What a command orders removed, whether or not this node's copy of the user has it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Intent {
    pub disables: bool,
    pub replaces_passwords: bool,
    /// The hashes of the passwords that it names.
    pub removes: Vec<String>,
    pub narrows: bool,
    /// Whether the change comes from a file, so that a later edit may undo it.
    pub is_from_file: bool,
}

impl Intent {
    pub fn of(rules: &[&[u8]]) -> Intent {
        let has = |words: &[&str]| {
            let is = |rule: &[u8]| {
                words
                    .iter()
                    .any(|it| rule.eq_ignore_ascii_case(it.as_bytes()))
            };
            rules.iter().any(|rule| is(rule))
        };
        let resets = [
            "resetkeys",
            "resetchannels",
            "resetdbs",
            "clearselectors",
            "nocommands",
        ];
        let removed = |rule: &&[u8]| match rule {
            [b'<', password @ ..] => Some(PasswordHash::of(password).to_hex()),
            [b'!', hash @ ..] => Some(String::from_utf8_lossy(hash).into_owned()),
            _ => None,
        };
        Intent {
            removes: rules.iter().filter_map(removed).collect(),
            disables: has(&["off", "reset"]),
            replaces_passwords: has(&["resetpass", "nopass", "reset"]),
            narrows: has(&resets) || rules.iter().any(|rule| rule.starts_with(b"-")),
            is_from_file: false,
        }
    }
}

/// A change of one user. `None` means that the user does not exist.
#[derive(Clone, Debug, Default)]
pub(crate) struct UserChange {
    pub before: Option<Vec<u8>>,
    pub after: Option<Vec<u8>>,
    pub intent: Intent,
    /// See [`Entry::has_grace`].
    pub has_grace: bool,
    /// See [`Entry::commands`].
    pub commands: Vec<u32>,
}

impl UserChange {
    fn revoked(&self) -> Vec<Revoked> {
        let Some(after) = self.after.as_deref().map(Rules::parse) else {
            return vec![Revoked::User];
        };
        let before = self.before.as_deref().map(Rules::parse).unwrap_or_default();
        let mut removed = BTreeSet::from_iter(before.passwords);
        removed.extend(self.intent.removes.iter().cloned());
        removed.retain(|it| !after.passwords.contains(it));
        let mut revoked: Vec<_> = removed.into_iter().map(Revoked::Password).collect();
        if !after.is_open && (before.is_open || self.intent.replaces_passwords) {
            revoked.push(Revoked::AllBut(after.passwords));
        } else if !after.is_open && !revoked.is_empty() {
            // A concurrent `nopass` would accept the removed password.
            revoked.push(Revoked::Open);
        }
        if !after.is_on && (before.is_on || self.intent.disables) {
            revoked.push(Revoked::Enabled);
        }
        revoked
    }
}

impl Entry {
    /// Returns whether this change of a user has stamped the revocations that it has seen. Such an
    /// entry repeats its version after its commands, which other releases do not keep up.
    pub(crate) fn has_stamped(&self) -> bool {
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

/// Returns the range of the keys of a user's revocations.
pub(super) fn keys_of(name: &[u8]) -> Range<Vec<u8>> {
    [b"revoked ", name, b" "].concat()..[b"revoked ", name, b"!"].concat()
}

fn stamped(entry: &Entry, stamp: u64, revoked: &Revoked) -> Arc<Entry> {
    Arc::new(Entry {
        value: Some(format!("{stamp:016x} {}", revoked.encode()).into()),
        ..entry.clone()
    })
}

impl Map {
    /// Returns the key, the entry, the stamp and the thing of each revocation of a user.
    pub(super) fn revocations(
        &self,
        name: &[u8],
    ) -> impl Iterator<Item = (&Vec<u8>, &Entry, u64, Revoked)> {
        self.0.range(keys_of(name)).filter_map(|(key, entry)| {
            let (stamp, revoked) = Revoked::decode(entry)?;
            Some((key, &**entry, stamp, revoked))
        })
    }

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
    pub(crate) fn equal_revocations(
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

    /// Returns an identifier for each deletion of a user.
    pub(crate) fn deletions(&self, name: &[u8]) -> Vec<u64> {
        let all = self.revocations(name).filter(|it| it.3 == Revoked::User);
        all.map(|(_, entry, ..)| entry.version).collect()
    }

    /// Returns whether the user has ever lost the password with this hash.
    pub(crate) fn has_revoked(&self, name: &[u8], hash: &str) -> bool {
        let mut all = self.revocations(name);
        all.any(|(.., revoked)| matches!(revoked, Revoked::Password(it) if it == hash))
    }

    /// Returns the hashes of the passwords that commands have removed from a user.
    pub(crate) fn retired_passwords(&self, name: &[u8]) -> Vec<String> {
        let hashes = self
            .revocations(name)
            .filter_map(|(_, entry, _, revoked)| match revoked {
                Revoked::Password(hash) if entry.commands.first() == Some(&1) => Some(hash),
                _ => None,
            });
        hashes.collect()
    }

    /// Returns the key and the entry of the latest revocation that ends an invalid login. A
    /// replacement of all passwords counts only if `is_replaceable`.
    pub(crate) fn revocation_of(
        &self,
        user: &User,
        password: Option<&PasswordHash>,
        is_replaceable: bool,
    ) -> Option<(&Vec<u8>, &Entry)> {
        let hash = password.map(PasswordHash::to_hex);
        let ends = |revoked: &Revoked| match revoked {
            Revoked::Enabled => !user.is_enabled(),
            Revoked::Password(it) => hash.as_ref() == Some(it),
            Revoked::AllBut(_) => is_replaceable,
            Revoked::User | Revoked::Open | Revoked::Checkpoint(_) => false,
        };
        let all = self.revocations(user.name()).filter(|it| ends(&it.3));
        all.map(|it| (it.0, it.1)).max_by_key(|it| it.1.version)
    }

    /// Returns the value of a key. For a user, the pending revocations are subtracted.
    pub(crate) fn effective(&self, key: &[u8]) -> Option<Vec<u8>> {
        let value = self.value(key)?;
        let Subject::User(name) = Subject::of(key) else {
            return Some(value.clone());
        };
        let (mut rules, pending) = (Rules::parse(value), self.pending(name));
        if pending.is_empty() || injected("revocation_forgotten") {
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
    pub(crate) fn change_user(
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
        let leaps = match injected("revocation_forgotten") {
            true => 0,
            // An edit may be older than it looks, so a command that removes a password outranks it.
            false if change.intent.is_from_file && change.after.is_some() => leaps.min(4),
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
