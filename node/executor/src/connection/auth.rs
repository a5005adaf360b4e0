//! The user that a connection acts as.

use crate::connection::directory::Inquiry;
use holdfast_acl::{PasswordHash, User, UserId};

/// How and when a client has logged in, which decides whether a revocation ends the login.
///
/// ```text
/// flags (1 byte) | at_ms (8 bytes) | password hash, or zeros (32 bytes)
/// ```
///
/// The flags are 1, plus 2 with a password, plus 4 for `was_open`. In a message, `at_ms` is relative
/// to the time of sending.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Login {
    /// `None` if the LDAP directory has verified the password.
    pub password: Option<PasswordHash>,
    /// Whether the user needed no password.
    pub was_open: bool,
    /// The monotonic time, which is negative if it precedes this node's clock.
    pub at_ms: i64,
}

impl Login {
    pub const BYTES: usize = 41;

    pub fn is_valid_for(&self, user: &User) -> bool {
        let is_current = |hash| user.passwords().contains(hash);
        user.is_enabled()
            && (user.needs_no_password() || self.password.as_ref().is_none_or(is_current))
    }

    pub fn shifted(mut self, by_ms: i64) -> Login {
        self.at_ms = self.at_ms.saturating_add(by_ms);
        self
    }

    pub fn encode(login: Option<&Login>, out: &mut Vec<u8>) {
        let Some(it) = login else {
            return out.extend_from_slice(&[0; Login::BYTES]);
        };
        out.push(1 | u8::from(it.password.is_some()) << 1 | u8::from(it.was_open) << 2);
        out.extend_from_slice(&it.at_ms.to_le_bytes());
        out.extend_from_slice(it.password.as_ref().map_or(&[0; 32], |it| it.as_bytes()));
    }

    /// Returns the login, if there is one, and the bytes after it.
    pub fn decode(bytes: &[u8]) -> Option<(Login, &[u8])> {
        let (flags, rest) = bytes.split_first().filter(|it| it.0 & 1 != 0)?;
        let (at_ms, rest) = rest.split_first_chunk()?;
        let (hash, rest) = rest.split_first_chunk()?;
        let login = Login {
            password: (flags & 2 != 0).then(|| PasswordHash::from_bytes(*hash)),
            was_open: flags & 4 != 0,
            at_ms: i64::from_le_bytes(*at_ms),
        };
        Some((login, rest))
    }
}

/// A connection's authentication state. It starts unauthenticated, as the default user.
#[derive(Debug)]
pub struct Auth {
    user: UserId,
    /// Whether the client is authenticated.
    authenticated: bool,
    /// Whether the client has ever been authenticated.
    was_authenticated: bool,
    /// The ID of the key with which a standby link has logged in.
    link_key: Option<u64>,
    /// Recorded only where users are replicated.
    pub(crate) login: Option<Box<Login>>,
    /// The LDAP login in progress.
    pub(crate) inquiry: Option<Box<Inquiry>>,
}

impl Default for Auth {
    fn default() -> Auth {
        Auth {
            user: UserId::DEFAULT,
            authenticated: false,
            was_authenticated: false,
            link_key: None,
            login: None,
            inquiry: None,
        }
    }
}

impl Auth {
    /// The user whose permissions apply.
    #[inline]
    pub fn user(&self) -> UserId {
        self.user
    }

    #[inline]
    pub fn is_authenticated(&self) -> bool {
        self.authenticated
    }

    /// Whether the client has ever logged in. A client that has not is subject to a much smaller
    /// output buffer limit.
    pub(crate) fn was_authenticated(&self) -> bool {
        self.was_authenticated
    }

    pub(crate) fn link_key(&self) -> Option<u64> {
        self.link_key
    }

    /// Whether requests may exceed the size limits for unauthenticated clients.
    #[inline]
    pub(crate) fn may_send_large(&self) -> bool {
        self.authenticated || self.link_key.is_some()
    }

    pub(crate) fn log_in_as_link(&mut self, key: u64) {
        (self.link_key, self.was_authenticated) = (Some(key), true);
    }

    pub(crate) fn log_in(&mut self, user: UserId) {
        (self.user, self.authenticated, self.was_authenticated) = (user, true, true);
        (self.login, self.link_key) = (None, None);
    }

    /// Returns to the default user, and stays authenticated only if `authenticated` is set.
    pub(crate) fn reset(&mut self, authenticated: bool) {
        (self.user, self.authenticated) = (UserId::DEFAULT, authenticated);
        (self.login, self.link_key) = (None, None);
    }

    /// Changes the user without authentication. For connections that execute commands on behalf of
    /// another client: the pseudo-connection that scripts use, and those that represent clients of
    /// other nodes.
    pub(crate) fn act_as(&mut self, user: UserId) {
        self.user = user;
    }
}
