//! Memory accounting for connections, and shrinking of their input buffers.

use super::tracking::ClientTracking;
use super::{Close, Connection, OwnedArgv};

/// Approximate overhead of a watched key or subscription, excluding the key or channel name.
const NODE_BYTES: usize = 64;

/// Approximate overhead of a `CLIENT TRACKING` prefix, excluding its bytes.
const PREFIX_BYTES: usize = 24;

impl Connection {
    /// Returns this client's memory usage in bytes: buffers, queued commands, watched keys and
    /// subscriptions.
    pub(crate) fn memory(&self) -> usize {
        let query = self.out.elsewhere_query().map_or(0, |(_, n)| n);
        self.own_memory() + query + self.out.blobs.bytes() + self.out.in_flight()
    }

    /// Like [`Connection::memory`], without shared strings and the data that an I/O thread holds.
    pub(super) fn own_memory(&self) -> usize {
        let subscriptions = self.subs.as_ref().map_or(0, |s| {
            s.channels.len() + s.patterns.len() + s.shard_channels.len()
        });
        let multi = self
            .transaction
            .multi()
            .map_or(0, |m| m.bytes + m.queue.len() * size_of::<OwnedArgv>());
        let tracking = self.tracking.as_ref().map_or(0, |t| {
            let prefixes = t.prefixes.as_ref().map_or(0, |p| p.len());
            size_of::<ClientTracking>() + prefixes * PREFIX_BYTES
        });
        let in_turn = self.in_turn.as_ref().map_or(0, |it| it.bytes());
        size_of::<Connection>()
            + self.identity.bytes()
            + tracking
            + in_turn
            + self.argv_bytes()
            + self.input.capacity()
            + self.out.room()
            + multi
            + (self.watched_keys() + subscriptions) * NODE_BYTES
    }

    /// Returns whether the client may be evicted to enforce `maxmemory-clients`.
    pub(crate) fn is_evictable(&self) -> bool {
        !self.options.no_evict()
            && !self.role.is_replica()
            && !self.role.is_import_link()
            && self.close != Close::Now
    }

    /// Returns the number of bytes received but not yet executed.
    pub fn unexecuted_bytes(&self) -> usize {
        self.input.unexecuted_bytes()
    }

    /// Returns the length of the query buffer, or of the I/O thread's query buffer if that is not
    /// empty.
    pub(crate) fn query_len(&self) -> usize {
        match self.out.elsewhere_query() {
            Some((len, _)) if len > 0 => len,
            _ => self.input.reported_len(),
        }
    }

    /// Returns the unused capacity of the query buffer, the large-argument buffers and the I/O
    /// thread's query buffer.
    pub(crate) fn query_free(&self) -> usize {
        let elsewhere = self.out.elsewhere_query();
        self.input.spare_capacity()
            + elsewhere.map_or(0, |(len, capacity)| capacity.saturating_sub(len))
    }
}
