//! How nodes that want to join may log in. The executor shares that with the control thread.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// How nodes that want to join this one's shard may log in. Users who may not replicate are not in it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Logins(pub BTreeMap<Vec<u8>, Login>);

/// The present [`Logins`], for other threads too: who has changed a password can rely on it once that is answered.
#[derive(Clone, Debug, Default)]
pub struct SharedLogins(Arc<Mutex<Logins>>);

impl SharedLogins {
    /// How this user logs in. `None`: not at all.
    pub fn of(&self, user: &[u8]) -> Option<Login> {
        self.lock().0.get(user).cloned()
    }

    /// Whether the executor has not said yet who there is. A default user always is.
    pub fn are_unknown(&self) -> bool {
        self.lock().0.is_empty()
    }

    /// From now on these.
    pub fn replace(&self, logins: Logins) {
        *self.lock() = logins;
    }

    fn lock(&self) -> MutexGuard<'_, Logins> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// How one user logs in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Login {
    Free,
    /// With one that has one of these SHA-256 hashes.
    Passwords(Vec<[u8; 32]>),
}
