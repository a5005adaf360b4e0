//! The shard's part in a standby relationship, as other features see it.

use super::Core;
use crate::connection::ConnId;
use holdfast_standby::Pairing;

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

    /// Returns a bit in which a paired shard differs from its peer.
    pub(crate) fn cursor_site(&self) -> Option<bool> {
        Some(self.pairing()?.peer < self.shard.journal.slots()?.shard())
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
