//! What a connection takes of memory, and how it gives some back.

use super::{Close, Connection};

/// About what a watched key or a subscription takes beside the key or channel itself.
const NODE_BYTES: usize = 64;

/// About what a prefix of `CLIENT TRACKING` takes beside itself.
const PREFIX_BYTES: usize = 24;

impl Connection {
    /// Bytes that this client takes: its buffers, what it has queued, watches and listens to.
    pub(crate) fn memory(&self) -> usize {
        let subscriptions = self.subs.as_ref().map_or(0, |s| {
            s.channels.len() + s.patterns.len() + s.shard_channels.len()
        });
        let multi = self.transaction.multi().map_or(0, |m| {
            m.bytes + m.queue.len() * size_of::<crate::connection::choices::OwnedArgv>()
        });
        let tracking = self.tracking.as_ref().map_or(0, |t| {
            let prefixes = t.prefixes.as_ref().map_or(0, |p| p.len());
            size_of::<crate::connection::tracking::ClientTracking>() + prefixes * PREFIX_BYTES
        });
        let in_turn = self.in_turn.as_ref().map_or(0, |it| it.bytes());
        size_of::<Connection>()
            + tracking
            + in_turn
            + self.argv_bytes()
            + self.query_capacity()
            + self.out.room()
            + self.out.blobs.bytes()
            + self.out.in_flight()
            + multi
            + (self.watched_keys() + subscriptions) * NODE_BYTES
    }

    /// Whether it is closed when clients take too much.
    pub(crate) fn is_evictable(&self) -> bool {
        !self.options.no_evict()
            && !self.role.is_replica()
            && !self.role.is_import_link()
            && self.close != Close::Now
    }

    /// Bytes that have come and wait to be executed.
    pub fn unexecuted_bytes(&self) -> usize {
        self.input.unexecuted_bytes()
    }

    /// Length of the query buffer, or of an I/O thread's.
    pub(crate) fn query_len(&self) -> usize {
        match self.out.elsewhere_query() {
            Some((len, _)) if len > 0 => len,
            _ => self.input.reported_len(),
        }
    }

    /// Room in the query buffer, for large arguments, and in the buffer of an I/O thread.
    pub(crate) fn query_free(&self) -> usize {
        let elsewhere = self.out.elsewhere_query();
        self.input.spare_capacity()
            + elsewhere.map_or(0, |(len, capacity)| capacity.saturating_sub(len))
    }

    /// What the query buffer takes.
    pub(crate) fn query_capacity(&self) -> usize {
        let elsewhere = self.out.elsewhere_query().map_or(0, |(_, n)| n);
        self.input.capacity() + elsewhere
    }
}
