//! Records what each user has recently lost. That ends late logins, tells a new user from a deleted
//! one of the same name, and keeps files from restoring a retired password.
//!
//! ```text
//! key      revoked NAME TAG
//! version  that of the change that made it
//! value    STAMP THING       only the [merge](super::merged) uses the stamp
//! commands FLAG              1 if a command made it, rather than a file
//! ```
//!
//! On a standby, the value of a deletion can end with the identifier that it has at the source.

use super::map::{Entry, Map};
use super::rules::Rules;
use holdfast_acl::{PasswordHash, User};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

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
    /// Occurs only in a [merged](super::merged) map.
    Checkpoint(BTreeMap<u32, u64>),
}

impl Revoked {
    pub fn encode(&self) -> String {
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
    pub fn revoked(&self) -> Vec<Revoked> {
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

/// Returns the range of the keys of a user's revocations.
pub(super) fn keys_of(name: &[u8]) -> Range<Vec<u8>> {
    [b"revoked ", name, b" "].concat()..[b"revoked ", name, b"!"].concat()
}

pub(super) fn stamped(entry: &Entry, stamp: u64, revoked: &Revoked) -> Arc<Entry> {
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

    /// Returns an identifier for each deletion of a user.
    pub(crate) fn deletions(&self, name: &[u8]) -> Vec<u64> {
        let all = self.revocations(name).filter(|it| it.3 == Revoked::User);
        let adopted = |entry: &Entry| -> Option<u64> {
            str::from_utf8(entry.value.as_ref()?)
                .ok()?
                .split(' ')
                .nth(2)?
                .parse()
                .ok()
        };
        all.map(|(_, entry, ..)| adopted(entry).unwrap_or(entry.version))
            .collect()
    }

    /// Gives a user's recorded deletion another site's identifier, which is 0 if that knows none.
    pub(super) fn adopt_deletion(&mut self, name: &[u8], mut id: u64) {
        if let Some(mut order) = self.order() {
            // This site's later deletions must not repeat the identifier.
            order.revision = order.revision.max(id);
            self.set_order(order);
        }
        let old = self.clone();
        for (key, entry, stamp, _) in old.revocations(name).filter(|it| it.3 == Revoked::User) {
            // The next deletion supersedes only the first.
            let value = Some(format!("{stamp:016x} user {}", std::mem::take(&mut id)).into());
            self.0.insert(
                key.clone(),
                Arc::new(Entry {
                    value,
                    ..entry.clone()
                }),
            );
        }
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
}
