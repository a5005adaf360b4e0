//! The shard's part in a standby relationship, as other features see it.

use super::Core;
use crate::connection::ConnId;
use holdfast_standby::{Pairing, Role};

impl Core {
    /// Returns the committed pairing.
    pub fn pairing(&self) -> Option<&Pairing> {
        self.shard.journal.quorum()?.replica().pairing()
    }

    /// Returns whether the shard is paired and not a source, or this node has proposed that.
    #[inline]
    pub fn is_standby(&self) -> bool {
        self.shard.leadership.is_standby()
    }

    pub(crate) fn is_fenced(&self) -> bool {
        self.pairing()
            .is_some_and(|it| matches!(it.role, Role::Fenced { .. }))
    }

    /// Returns whether the shard is a mirror without a complete copy.
    pub(crate) fn is_standby_incomplete(&self) -> bool {
        self.pairing().is_some_and(|it| it.role.is_incomplete())
    }

    /// Returns whether a connection has logged in with a key that the pairing accepts.
    pub(crate) fn is_standby_link(&self, id: ConnId) -> bool {
        let key = self.conns.get(id).and_then(|c| c.auth.link_key());
        self.pairing()
            .is_some_and(|it| it.keys().any(|it| Some(it.id) == key))
    }
}
