//! An ACL user as `ACL LIST` describes it, in a form that Holdfast, Valkey and Redis share.

use std::collections::BTreeSet;

/// The commands that nodes send to each other as the default user.
const NODE_COMMANDS: [&[u8]; 7] = [
    b"client",
    b"cluster",
    b"holdfast",
    b"info",
    b"ping",
    b"psync",
    b"replconf",
];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    pub(super) is_on: bool,
    needs_no_password: bool,
    /// Each starts with `#`.
    hashes: BTreeSet<Vec<u8>>,
    /// The other rules, in order. A selector is one rule.
    pub(super) permissions: Vec<Vec<u8>>,
}

impl User {
    pub(super) fn parse<'a>(words: impl Iterator<Item = &'a [u8]>) -> User {
        let mut user = User::default();
        // All databases are the default, and earlier versions lack the rule.
        for word in words.filter(|word| *word != b"alldbs") {
            let last = user.permissions.last_mut();
            // Selectors come last.
            if let Some(selector) = last.filter(|it| it.starts_with(b"("))
                && !word.starts_with(b"(")
            {
                selector.push(b' ');
                selector.extend(word);
                continue;
            }
            match word {
                b"on" => user.is_on = true,
                b"nopass" => user.needs_no_password = true,
                [b'#', ..] => _ = user.hashes.insert(word.to_vec()),
                b"" | b"off" | b"resetchannels" => {}
                b"sanitize-payload" | b"skip-sanitize-payload" => {}
                _ => user.permissions.push(word.to_vec()),
            }
        }
        user
    }

    /// Returns the rules that create this user, whatever `acl-pubsub-default` is.
    pub(super) fn rules(&self) -> Vec<&[u8]> {
        let mut rules: Vec<&[u8]> = vec![if self.is_on { b"on" } else { b"off" }];
        rules.extend(self.needs_no_password.then_some(&b"nopass"[..]));
        rules.extend(self.hashes.iter().map(Vec::as_slice));
        rules.push(b"resetchannels");
        rules.extend(self.permissions.iter().map(Vec::as_slice));
        rules
    }

    pub(super) fn has_password(&self) -> bool {
        !self.hashes.is_empty()
    }

    pub(super) fn is_open(&self) -> bool {
        self.is_on && self.needs_no_password
    }

    /// Returns whether `other` accepts every login that this user accepts.
    pub(super) fn can_log_in_as(&self, other: Option<&User>) -> bool {
        !self.is_on
            || other.is_some_and(|it| {
                it.is_on
                    && (it.needs_no_password || !self.needs_no_password)
                    && self.hashes.is_subset(&it.hashes)
            })
    }

    /// Returns `source`, but with this user's permissions if nodes could not work with its own.
    pub(super) fn closed_like(&self, source: &User) -> User {
        let has = |rule: &[u8]| source.permissions.iter().any(|it| it == rule);
        let hinders_nodes = |rule: &Vec<u8>| match &rule[..] {
            [b'-', b'@', ..] => true,
            [b'-', name @ ..] => NODE_COMMANDS.iter().any(|it| name.starts_with(it)),
            rule => rule.starts_with(b"db=") || rule == b"resetdbs",
        };
        let mut user = source.clone();
        if !has(b"+@all") || !has(b"~*") || source.permissions.iter().any(hinders_nodes) {
            user.permissions.clone_from(&self.permissions);
        }
        user
    }

    /// Adds the passwords of `source`, unless they would gain rights here or end `nopass`.
    pub(super) fn with_passwords_of(&self, source: &User) -> Option<User> {
        let mut user = self.clone();
        user.hashes.extend(source.hashes.iter().cloned());
        (source.is_on && !self.needs_no_password && self.permissions == source.permissions)
            .then_some(user)
    }
}
