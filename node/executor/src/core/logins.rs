//! Credentials with which joining nodes may authenticate. The executor shares them with the control
//! thread.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The credentials, by user name, that nodes may use to join this node's shard. Excludes users
/// without permission to replicate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Logins(pub BTreeMap<Vec<u8>, Login>);

/// The current [`Logins`], shared between threads so that a password change is in effect everywhere
/// by the time it is acknowledged.
#[derive(Clone, Debug, Default)]
pub struct SharedLogins(Arc<Mutex<Logins>>);

impl SharedLogins {
    /// Returns the credentials of `user`, or `None` if that user may not log in.
    pub fn of(&self, user: &[u8]) -> Option<Login> {
        self.lock().0.get(user).cloned()
    }

    /// Returns whether the executor has yet to publish the users. Once it has, there is always a
    /// default user.
    pub fn are_unknown(&self) -> bool {
        self.lock().0.is_empty()
    }

    /// Replaces all credentials.
    pub fn replace(&self, logins: Logins) {
        *self.lock() = logins;
    }

    /// Replaces or removes the credentials of some users, in one step.
    pub(crate) fn update(&self, changed: Vec<(Vec<u8>, Option<Login>)>) {
        let mut logins = self.lock();
        for (name, login) in changed {
            match login {
                Some(login) => logins.0.insert(name, login),
                None => logins.0.remove(&name),
            };
        }
    }

    fn lock(&self) -> MutexGuard<'_, Logins> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The authentication requirement of one user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Login {
    Free,
    /// Requires a password with one of these SHA-256 hashes.
    Passwords(Vec<[u8; 32]>),
}
