//! Tells an operator's edits of a node's files from text that is merely there.
//!
//! For each key, [`State::files`](super::State::files) has the value that the node read last, and
//! digests of all values that are *known*: the operator's latest, and those that `CONFIG REWRITE`
//! and `ACL SAVE` have written since. Only an unknown value is an edit, so neither a rewrite nor
//! restoring the file from before it is one. A user has three parts, which are edited separately.

use super::map::{Entry, Map, Subject};
use super::rules::Rules;
use holdfast_acl::PasswordHash;

/// Limits the digests per key. The oldest, which are the operator's, and the latest are kept.
const KNOWN_MAX: usize = 64;

/// A set of the parts of a value. The lowest two bits of a digest are the number of its part.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Parts(u8);

/// A directive's value, or the absence of a user.
const WHOLE: u32 = 0;
const ENABLED: u32 = 1;
const PASSWORDS: u32 = 2;
const PERMISSIONS: u32 = 3;

fn digests(key: &[u8], value: Option<&Vec<u8>>) -> Vec<u32> {
    let digest = |part: u32, text: &[u8]| {
        let [a, b, c, d, ..] = *PasswordHash::of(text).as_bytes();
        (u32::from_le_bytes([a, b, c, d]) & !3) | part
    };
    match (Subject::of(key), value) {
        (_, None) => vec![WHOLE],
        (Subject::User(_), Some(value)) => {
            let mut rules = Rules::parse(value);
            rules.passwords.sort();
            let passwords = format!("{} {}", rules.is_open, rules.passwords.join(" "));
            vec![
                digest(ENABLED, &[rules.is_on.into()]),
                digest(PASSWORDS, passwords.as_bytes()),
                digest(PERMISSIONS, &rules.permissions),
            ]
        }
        (_, Some(value)) => vec![digest(WHOLE, value)],
    }
}

impl Parts {
    pub const ALL: Parts = Parts(0b1111);

    fn of(digests: impl Iterator<Item = u32>) -> Parts {
        Parts(digests.fold(0, |all, it| all | (1 << (it & 3))))
    }

    /// Returns the parts in which two values of a key differ.
    pub fn between(key: &[u8], old: Option<&Vec<u8>>, new: Option<&Vec<u8>>) -> Parts {
        if old.is_none() || new.is_none() || Subject::of(key) == Subject::Directive {
            return Parts::ALL;
        }
        let old = digests(key, old);
        Parts::of(digests(key, new).into_iter().filter(|it| !old.contains(it)))
    }

    pub fn add(&mut self, other: Parts) {
        self.0 |= other.0;
    }

    fn has(self, digest: u32) -> bool {
        self.0 & (1 << (digest & 3)) != 0
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }
}

/// The value of a key in the files, compared with what the node knew.
#[derive(Debug)]
pub(crate) struct Reading {
    pub value: Option<Vec<u8>>,
    pub edited: Parts,
    /// The passwords that were in the files before, and so are no part of an edit.
    old_passwords: Vec<String>,
}

impl Reading {
    /// Returns a reading in which every part counts as edited.
    pub fn of_new_file(value: Option<&Vec<u8>>) -> Reading {
        Reading {
            value: value.cloned(),
            edited: Parts::ALL,
            old_passwords: Vec::new(),
        }
    }

    /// Applies the edited parts to the `current` rules of a user. `ACL LOAD` also applies the other
    /// parts, as far as they do not restore a login. Neither adds a `retired` password.
    pub fn apply(
        &self,
        current: Option<&Vec<u8>>,
        retired: &[String],
        is_load: bool,
    ) -> Option<Vec<u8>> {
        let Some(file) = self.value.as_deref().map(Rules::parse) else {
            return current
                .filter(|_| !is_load && self.edited.is_empty())
                .cloned();
        };
        let Some(mut rules) = current.map(|it| Rules::parse(it)) else {
            // Only a new password brings a deleted user back, and without the earlier ones.
            let mut rules = file.clone();
            let is_new = |it: &String| !retired.contains(it) && !self.old_passwords.contains(it);
            rules.passwords.retain(is_new);
            let is_usable = file.passwords.is_empty() || !rules.passwords.is_empty();
            return (self.edited.has(PASSWORDS) && is_usable).then(|| rules.describe());
        };
        if self.edited.has(ENABLED) || is_load && !file.is_on {
            rules.is_on = file.is_on;
        }
        let is_edited = self.edited.has(PASSWORDS);
        if is_edited || is_load && !file.is_open {
            let is_new =
                |hash| is_edited && !self.old_passwords.contains(hash) && !retired.contains(hash);
            let valid = file.passwords.iter();
            let valid =
                valid.filter(|it| rules.is_open || rules.passwords.contains(it) || is_new(*it));
            let valid: Vec<String> = valid.cloned().collect();
            if !valid.is_empty() || file.passwords.is_empty() && is_edited {
                (rules.is_open, rules.passwords) = (file.is_open, valid);
            }
        }
        if self.edited.has(PERMISSIONS) || is_load {
            rules.permissions = file.permissions;
        }
        Some(rules.describe())
    }

    pub fn replaces_passwords(&self) -> bool {
        self.edited.has(PASSWORDS)
    }
}

impl Map {
    fn known(&self, key: &[u8]) -> Vec<u32> {
        match self.get(key) {
            Some(entry) if !entry.commands.is_empty() => entry.commands.clone(),
            // Earlier releases keep only the value.
            _ => digests(key, self.value(key)),
        }
    }

    fn set_known(&mut self, key: &[u8], value: Option<Vec<u8>>, mut known: Vec<u32>) {
        if known.len() > KNOWN_MAX {
            known.drain(3..3 + known.len() - KNOWN_MAX);
        }
        if known == [WHOLE] {
            self.0.remove(key);
        } else {
            let entry = Entry {
                value,
                commands: known,
                ..Entry::default()
            };
            self.0.insert(key.into(), entry.into());
        }
    }

    /// Records `parts` of the value that the files have for a key, and returns what was edited.
    pub(crate) fn read(&mut self, key: &[u8], value: Option<&Vec<u8>>, parts: Parts) -> Reading {
        let (mut known, mut new) = (self.known(key), digests(key, value));
        new.retain(|it| parts.has(*it) && !known.contains(it));
        let edited = Parts::of(new.iter().copied());
        if !edited.is_empty() {
            known.retain(|it| !edited.has(WHOLE) && !edited.has(*it) && it & 3 != WHOLE);
        }
        let old = self.value(key).cloned();
        let old_passwords = old
            .as_deref()
            .map(Rules::parse)
            .unwrap_or_default()
            .passwords;
        let latest = if parts.has(PASSWORDS) {
            value.cloned()
        } else {
            old
        };
        self.set_known(key, latest, [known, new].concat());
        Reading {
            value: value.cloned(),
            edited,
            old_passwords,
        }
    }

    /// Makes the removal of a user that is now in the files count as an edit.
    pub(crate) fn forget_absence(&mut self, key: &[u8]) {
        if let Some(value) = self.value(key).cloned() {
            let mut known = self.known(key);
            known.retain(|it| *it != WHOLE);
            self.set_known(key, Some(value), known);
        }
    }

    /// Records a value that this node has written to its files.
    pub(crate) fn note_written(&mut self, key: &[u8], value: Option<&Vec<u8>>) {
        let (known, mut new) = (self.known(key), digests(key, value));
        new.retain(|it| !known.contains(it));
        self.set_known(key, value.cloned(), [known, new].concat());
    }
}
