//! A server's users and replicated directives, which neither RDB files nor replication carry.
//!
//! An archive stores them as lines of a configuration file, but without quoting:
//!
//! ```text
//! maxmemory-policy volatile-lru
//! user shop on #<SHA-256 of a password> resetchannels ~shop:* +@all
//! ```

#[cfg(test)]
mod tests;
mod transfer;
mod user;

use super::peer::{Peer, PeerError};
use super::reply;
use holdfast_executor::config::{DIRECTIVES, Support, is_replicated, lookup};
use std::collections::BTreeMap;
pub use transfer::{Recipient, Transfer};
use user::User;

/// The user that nodes act as, and that a client without a user name gets.
pub const DEFAULT_USER: &[u8] = b"default";

/// Limits that suit only some machines or numbers of nodes. Elsewhere they stop writes or evict.
pub const LIMITS: [&str; 4] = [
    "durability-min-voters",
    "ext-storage-capacity",
    "maxmemory",
    "min-replicas-to-write",
];

/// Prefixes of directives whose defaults differ in Redis, so that a value is no sign of a choice.
const FOREIGN_DEFAULTS: [&str; 2] = ["lazyfree-", "search-"];

/// Maximum number of users named in a message.
const NAMED_MAX: usize = 10;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// Empty if they are unknown, since a server always has the default user.
    pub users: BTreeMap<Vec<u8>, User>,
    /// By main name, those that are not at their default.
    pub directives: BTreeMap<String, String>,
    /// The server's error for `ACL LIST`.
    pub refusal: Option<String>,
}

impl Settings {
    /// Queries a Holdfast, Valkey or Redis node.
    ///
    /// # Errors
    /// Fails if it does not respond.
    pub fn read(peer: &mut Peer) -> Result<Settings, PeerError> {
        let mut all = peer.directives("*")?;
        if !all.iter().any(|(name, _)| name == "durability") {
            all.retain(|(name, _)| !FOREIGN_DEFAULTS.iter().any(|it| name.starts_with(it)));
        }
        Settings::read_users(peer, all)
    }

    /// Like [`Settings::read`], if the node's directives are known.
    pub fn read_users(
        peer: &mut Peer,
        directives: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Settings, PeerError> {
        let mut settings = Settings::default();
        for (name, value) in directives {
            settings.add_directive(&name, value);
        }
        match peer.call(&["ACL", "LIST"]) {
            Ok(list) => reply::words(&list)
                .iter()
                .for_each(|it| settings.add_line(it)),
            // Other errors, such as `NOAUTH` and `BUSY`, say nothing about this user's rights.
            Err(PeerError::Refused(reason))
                if reason.starts_with("NOPERM") || reason.starts_with("ERR") =>
            {
                settings.refusal = Some(reason);
            }
            Err(error) => return Err(error),
        }
        Ok(settings)
    }

    /// Adds a directive if it is replicated and not at its default.
    pub fn add_directive(&mut self, name: &str, value: String) {
        if let Some(it) = lookup(name).map(|id| &DIRECTIVES[id])
            && is_replicated(it.name)
            && matches!(it.support, Support::Acts)
            && value != it.default
            && !value.contains('\n')
        {
            self.directives.insert(it.name.to_owned(), value);
        }
    }

    fn add_line(&mut self, line: &[u8]) {
        let mut words = line.split(|byte| *byte == b' ');
        if line.starts_with(b"user ") {
            let name = words.nth(1).unwrap_or_default();
            self.users.insert(name.to_vec(), User::parse(words));
        } else if let Some((name, value)) = String::from_utf8_lossy(line).split_once(' ') {
            self.add_directive(name, value.to_owned());
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut text = Vec::new();
        for (name, value) in &self.directives {
            text.extend(format!("{name} {value}\n").into_bytes());
        }
        for (name, user) in &self.users {
            text.extend([&b"user "[..], name, b" ", &user.rules().join(&b' '), b"\n"].concat());
        }
        text
    }

    /// The inverse of [`Settings::encode`]. Directives that are not replicated are ignored.
    pub fn decode(text: &[u8]) -> Settings {
        let mut settings = Settings::default();
        (text.split(|byte| *byte == b'\n')).for_each(|line| settings.add_line(line));
        settings
    }

    pub fn is_empty(&self) -> bool {
        self.users.is_empty() && self.directives.is_empty()
    }

    pub fn has_password_hashes(&self) -> bool {
        self.users.values().any(User::has_password)
    }

    /// Returns whether anyone can use the server without a login.
    pub fn is_open(&self) -> bool {
        self.users.get(DEFAULT_USER).is_some_and(User::is_open)
    }

    /// Adds the entries of `other`, which replace those of the same name.
    pub fn extend(&mut self, other: &Settings) {
        self.users.extend(other.users.clone());
        self.directives.extend(other.directives.clone());
    }

    /// Returns the entries that `other` lacks, or has with another value.
    pub fn without(&self, other: &Settings) -> Settings {
        let mut rest = self.clone();
        (rest.users).retain(|name, user| other.users.get(name) != Some(user));
        (rest.directives).retain(|name, value| other.directives.get(name) != Some(value));
        rest
    }

    /// Returns the changes that give a node with these settings those of `source`. Nothing is
    /// deleted, and only with `overwrites` do the node's own users and directives yield.
    ///
    /// The default user and `login` keep what the nodes and the tool depend on. An open default
    /// user changes only if `may_close`.
    fn changes_for(
        &self,
        source: &Settings,
        login: &[u8],
        overwrites: bool,
        may_close: bool,
    ) -> Settings {
        let mut wanted = Settings::default();
        for (name, value) in &source.directives {
            if overwrites || !self.directives.contains_key(name) {
                wanted.directives.insert(name.clone(), value.clone());
            }
        }
        for (name, user) in source.users.iter().filter(|_| self.refusal.is_none()) {
            let user = match self.users.get(name) {
                None => Some(user.clone()),
                Some(own) if name == DEFAULT_USER && own.is_open() => {
                    may_close.then(|| own.closed_like(user))
                }
                Some(_) if !overwrites => None,
                Some(own) if name == DEFAULT_USER || name == login => own.with_passwords_of(user),
                Some(_) => Some(user.clone()),
            };
            wanted.users.extend(user.map(|it| (name.clone(), it)));
        }
        wanted.without(self)
    }

    /// Returns the users that can log in here, but not with all their passwords on `other`.
    pub fn logins_refused_by<'a>(&'a self, other: &'a Settings) -> impl Iterator<Item = &'a [u8]> {
        let users = self.users.iter();
        users
            .filter(|(name, user)| !user.can_log_in_as(other.users.get(*name)))
            .map(|(name, _)| &name[..])
    }

    /// Describes the restrictions of the default user that `changes` omit, if there are any.
    pub fn omitted_restrictions(&self, changes: &Settings) -> Option<String> {
        let (own, new) = (
            self.users.get(DEFAULT_USER)?,
            changes.users.get(DEFAULT_USER)?,
        );
        let rules = |user: &User| user.permissions.join(&b' ').escape_ascii().to_string();
        (new.is_on && own.permissions != new.permissions).then(|| {
            format!(
                "the restrictions of the user 'default', because nodes act as that user. It has \
                 '{}' instead of '{}'. Set primaryuser and primaryauth on every node, then \
                 run ACL SETUSER default",
                rules(new),
                rules(own)
            )
        })
    }

    /// Names the entries for a message, without their passwords.
    pub fn describe(&self) -> String {
        let names = self.users.keys().take(NAMED_MAX);
        let mut parts = Vec::from_iter(names.map(|it| format!("user '{}'", it.escape_ascii())));
        if self.users.len() > NAMED_MAX {
            parts.push(format!("{} more users", self.users.len() - NAMED_MAX));
        }
        let directives = self.directives.iter();
        parts.extend(directives.map(|(name, value)| format!("{name} {}", value.escape_debug())));
        parts.join(", ")
    }
}
