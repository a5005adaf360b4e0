//! The user that a connection acts as.

use crate::core::directory::Inquiry;
use holdfast_acl::{PasswordHash, UserId};

/// A connection's authentication state. It starts unauthenticated, as the default user.
#[derive(Debug)]
pub struct Auth {
    user: UserId,
    /// Whether the client is authenticated.
    authenticated: bool,
    /// Whether the client has ever been authenticated.
    was_authenticated: bool,
    /// With replicated users, the password of the login and its monotonic time in milliseconds.
    /// An LDAP login has no password here.
    pub(crate) login: Option<Box<(Option<PasswordHash>, u64)>>,
    /// The LDAP login in progress.
    pub(crate) inquiry: Option<Box<Inquiry>>,
}

impl Default for Auth {
    fn default() -> Auth {
        Auth {
            user: UserId::DEFAULT,
            authenticated: false,
            was_authenticated: false,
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

    pub(crate) fn log_in(&mut self, user: UserId) {
        (self.user, self.authenticated, self.was_authenticated) = (user, true, true);
        self.login = None;
    }

    /// Returns to the default user, and stays authenticated only if `authenticated` is set.
    pub(crate) fn reset(&mut self, authenticated: bool) {
        (self.user, self.authenticated) = (UserId::DEFAULT, authenticated);
        self.login = None;
    }

    /// Changes the user without authentication. For connections that execute commands on behalf of
    /// another client: the pseudo-connection that scripts use, and those that represent clients of
    /// other nodes.
    pub(crate) fn act_as(&mut self, user: UserId) {
        self.user = user;
    }
}
